"""Detects custom algorithms that compute past the oracle, so that the costs of their runs are too small."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any, ClassVar

import numpy as np

from fedsim.api.problem import Problem, smooth_part
from fedsim.engine.feature import Feature, Run

COSTLY_METHODS = ("gradient", "hessian_product", "dual_gradient", "local_prox", "loss", "values")
ADVICE = "Call the oracle `f` instead, or count the work by f.charge(gradients, samples)"


def _bypasses_oracle(frame: FrameType) -> bool:
    """Return whether the algorithm has called the problem directly. `frame` is the caller of the problem's method.

    The nearest engine module on the call stack decides. For a direct call, it is the one that runs the algorithm's
    coroutines. For a call through the oracle, it is another one.
    """
    while frame.f_back is not None and not frame.f_globals.get("__name__", "").startswith("fedsim.engine."):
        frame = frame.f_back
    return frame.f_globals.get("__name__") == "fedsim.engine.rounds.coroutines"


def _problems_to_watch(problem: Problem) -> list[Problem]:
    """Return the problem and its subproblems, such as the inner one `functions["inner"]` of bilevel optimisation."""
    main_problem = smooth_part(problem)  # A problem with a composite term passes all calls on to it.
    functions = main_problem.functions.values() if isinstance(main_problem.functions, Mapping) else ()
    subproblems = [function for function in functions if isinstance(function, Problem)]
    return [main_problem, *subproblems]


class UncountedWork(Feature):
    """Watches the methods of the problem while the algorithm runs, and notes calls that the oracle has not made."""

    name: ClassVar[str] = "uncounted"

    def join(self, run: Run) -> None:
        self._run = run
        # This set has the names of the costly methods that the algorithm has called directly, without the oracle.
        # It also has "charge" if the algorithm has called `f.charge`.
        self._calls_on_this_rank = set[str]()
        # With a single rank, both attributes are the same set on purpose, so that `notes` sees every call at once.
        # With several ranks, `share` replaces this one by the union of all ranks' sets.
        self._calls_on_any_rank = self._calls_on_this_rank

    def charged(self) -> None:
        self._calls_on_this_rank.add("charge")

    @contextmanager
    def advancing(self) -> Iterator[None]:
        """While the algorithm runs, watch for direct calls of the problem's costly methods, which no oracle counts.

        The engine enters this context whenever it advances the run.
        """
        with ExitStack() as watches:
            for problem in _problems_to_watch(self._run.problem):
                watches.enter_context(self._watching(problem))
            yield

    @contextmanager
    def _watching(self, problem: Problem) -> Iterator[None]:
        """Temporarily wrap the problem's costly methods, so that direct calls by the algorithm are noted.

        The wrappers are set as attributes of the object, and are deleted afterwards. A method that the object already
        overrides by an attribute is left alone.
        """
        attributes = vars(problem)
        watched = [name for name in COSTLY_METHODS if name not in attributes]
        wrappers = {name: self._watcher(name, getattr(problem, name)) for name in watched}
        attributes.update(wrappers)
        try:
            yield
        finally:
            for name in watched:
                del attributes[name]

    def _watcher(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """Return a wrapper of a problem's method that notes its name if the algorithm calls it directly."""

        def call(*arguments: Any, **named: Any) -> Any:
            if _bypasses_oracle(sys._getframe(1)):
                self._calls_on_this_rank.add(name)
            return method(*arguments, **named)

        return call

    def share(self) -> None:
        names = (*COSTLY_METHODS, "charge")
        is_called_here = np.array([name in self._calls_on_this_rank for name in names], np.int64)
        n_calling_ranks = self._run.total(is_called_here)
        self._calls_on_any_rank = {name for name, count in zip(names, n_calling_ranks, strict=True) if count}

    def notes(self) -> Sequence[str]:
        """Return a warning if the algorithm has called the problem directly, instead of the oracle that counts work."""
        names = [f"problem.{name}" for name in COSTLY_METHODS if name in self._calls_on_any_rank]
        # An algorithm that calls `charge` reports the costs of such work itself.
        if "charge" in self._calls_on_any_rank or not names:
            return []
        text = f"the algorithm calls {', '.join(names)} past the oracle, so this work is neither counted nor timed"
        return [f"{text}. {ADVICE}"]
