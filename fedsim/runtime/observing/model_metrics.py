"""The functions in `record.scores` that see the models of all nodes."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch

from fedsim.columns import ENORMOUS, MAIN, column_of
from fedsim.engine.row_blocks import Models, as_tensor
from fedsim.errors import InputError, RunError, own_line
from fedsim.parallel.collectives import gather_rows
from fedsim.system.generators import seeded
from fedsim.system.memory import memory
from fedsim.system.named_arguments import keywords, notes_on_defaults, requested, unfilled

if TYPE_CHECKING:
    from fedsim.api.problem import Problem
    from fedsim.parallel.layout import Layout

OFFERED = "models", "round", "time"
COPIES = 3  # the gathered models, the function's argument, and one result of its size


def is_model_metric(function: Any) -> bool:
    """Return whether a function asks for `models`. One with another second argument is a score of predictions."""
    names = unfilled(function, 0)
    return "models" in names and (len(names) != 2 or set(names) <= set(OFFERED))


class ModelMetric:
    """A function of `models [n, dim]`, and optionally of `round` or `time`. Rank 0 computes it for all ranks.

    Args:
        best: the direction that the scenario declares, if any.

    Attributes:
        note: a sentence for the user if the function has had no finite value, and otherwise empty.
        notes_on_defaults: sentences on the parameters that the function does not get, because they have a default.

    Raises:
        InputError: the name is taken, the function needs other arguments, or the models do not fit into memory.
    """

    def __init__(
        self, name: str, function: Callable[..., Any], best: str | None, problem: Problem, layout: Layout
    ) -> None:
        self._where = f"record.scores.{name}"
        self._function = function
        self._names = requested(function, 0, OFFERED, self._where)
        self.notes_on_defaults = notes_on_defaults(function, 0, OFFERED, self._where)
        self._problem = problem
        self._layout = layout
        self.note = ""

        column = column_of(name)
        is_reversed = name in MAIN and best is not None and column.higher_is_better != (best == "highest")
        if column.kind != "metric" or column.of or is_reversed or name in ("seconds", "test_perplexity"):
            raise InputError(f"{self._where}: fedsim has another column of this name. Choose a name such as my_{name}")
        if not name.isidentifier():
            raise InputError(f"{self._where}: this cannot be the name of a column. Use letters, digits and underscores")
        needed = COPIES * problem.n * problem.dim * problem.dtype.itemsize
        if needed > memory():
            raise InputError(
                f"{self._where}: the function needs {needed / 1e9:,.1f} GB of memory for {problem.n:,} models of"
                f" {problem.dim:,} parameters, but this process may use {memory() / 1e9:,.1f} GB. Remove it, or use"
                " fewer nodes"
            )

    def __call__(self, x: Models, now: float) -> float | None:
        """Return the value at this round or time, or None if it is undefined. x has the models of this rank."""
        layout = self._layout
        rows = gather_rows(as_tensor(x)[:, : self._problem.dim].numpy(force=True), layout)
        value = None
        if rows is not None:
            value = self._value(torch.from_numpy(rows[layout.topology.position]), now)
            # A ratio may be 0 / 0 at the start. But if the models have diverged, the value must end the run.
            if not math.isfinite(value) and torch.from_numpy(rows).square().sum().item() < ENORMOUS:
                self.note = f"{self._where}: some values are not finite, and their cells are empty"
                value = None
        return layout.transport.broadcast_object(value) if layout.size > 1 else value

    def _value(self, models: torch.Tensor, now: float) -> float:
        in_user_units = self._problem.in_user_units(models)
        models = models if in_user_units is None else in_user_units
        try:
            with seeded(0):
                value = self._function(**keywords(self._names, (), models=models, round=int(now), time=now))
        except Exception as error:
            raise RunError(f"{self._where}: {type(error).__name__}: {error} ({own_line(error)})") from error
        try:
            return float(value.item() if hasattr(value, "item") else value)
        except TypeError, ValueError, RuntimeError:
            got = f"the shape {list(value.shape)}" if hasattr(value, "shape") else type(value).__name__
            raise RunError(f"{self._where}: got {got}. Return one number, or nan if it is undefined") from None
