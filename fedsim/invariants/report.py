"""Report of a check, and guards that detect random numbers from other sources than the engine's streams."""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import torch

from fedsim.system.generators import generator_states, seeded


@dataclass
class Report:
    """Results of a check: the invariants that hold, and the proven convergence rate of an algorithm. `print` it."""

    subject: str
    held: list[str] = field(default_factory=list)
    certificate: str = ""
    notes: list[str] = field(default_factory=list)
    others: list[Report] = field(default_factory=list)  # of further variants of a scenario

    def __str__(self) -> str:
        if self.certificate:
            proved = [f"  {self.certificate}. `fedsim certify` can prove more"]
        else:
            proved = []
        held = [f"  holds: {sentence}" for sentence in self.held]
        notes = [f"  note: {note}" for note in self.notes]
        return "\n".join([self.subject, *held, *notes, *proved, *map(str, self.others)])


@contextmanager
def no_global_generators(seed: int) -> Iterator[None]:
    """Seed the global generators of Python, NumPy and torch, check that they are not used, and restore them."""
    with seeded(seed):
        seeded_states = generator_states()
        yield
        for name, state in generator_states().items():
            if state != seeded_states[name]:
                raise AssertionError(
                    f"the global generator of {name} was used. Use `rng` (or `Streams`), which has a seed for each node"
                )


@contextmanager
def no_own_generators() -> Iterator[None]:
    """Raise AssertionError if code within the context creates a random generator, which would ignore the run's seed.

    The constructors of generators are replaced by guards. A library that is imported within the context may still
    create generators. It may also keep a reference to a guard, so the guards do nothing once the context has ended.
    """
    constructors = [(np.random, "default_rng"), (np.random, "RandomState"), (torch, "Generator"), (random, "Random")]
    originals = [getattr(module, name) for module, name in constructors]
    is_active = True

    def refuse(called: str) -> None:
        if is_active and not _is_importing():
            raise AssertionError(
                f"{called} was called, but its numbers do not depend on the seed of the run. Use `rng` (or `Streams`)"
            )

    try:
        for (module, name), original in zip(constructors, originals, strict=True):
            guard = _checked_before_calls(original, check=partial(refuse, f"{module.__name__}.{name}"))
            setattr(module, name, guard)
        yield
    finally:
        is_active = False
        for (module, name), original in zip(constructors, originals, strict=True):
            setattr(module, name, original)


def _checked_before_calls(original: Any, check: Callable[[], None]) -> Any:
    """Return a substitute for a function or a class, which runs `check` before every call."""

    def call(*args: Any, **kwargs: Any) -> Any:
        check()
        return original(*args, **kwargs)

    def new(cls: Any, *args: Any, **kwargs: Any) -> Any:
        check()
        return original.__new__(cls, *args, **kwargs)

    if not isinstance(original, type):
        return call
    # A class must be replaced by a class, because libraries derive from it.
    return type(original.__name__, (original,), {"__new__": new})


def _is_importing() -> bool:
    """Return whether a module is being imported, which is so if Python's import machinery is on the call stack."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_filename.startswith("<frozen importlib"):
            return True
        frame = frame.f_back
    return False
