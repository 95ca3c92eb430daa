"""The global random generators of Python, NumPy and torch follow the run's seed while users' classes compute.

Blocks compute one after another, so these numbers depend on the number of processes. The draws that the engine passes
to algorithms (`rng`) do not.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from pathlib import Path
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from fedsim.components.generators import follow, seeded
from fedsim.engine.feature import Feature, Run


class GlobalGenerators(Feature):
    """Seeds the global generators at the start and in every round, and restores them at the end of the run.

    Restoring them takes longer than a small round, so a run with a folder does it only once.

    Attributes:
        is_active: False if somebody else controls the generators.
    """

    name: ClassVar[str] = "global_generators"

    def __init__(self) -> None:
        self.is_active = True
        self._until_close: ExitStack | None = None

    def join(self, run: Run) -> None:
        self._run = run

    def advancing(self) -> AbstractContextManager[None]:
        return seeded() if self.is_active and self._until_close is None else nullcontext()

    def open(self, folder: Path, again: bool, saved: Mapping[str, NDArray], observed: Callable[[str], float]) -> None:
        self._until_close = ExitStack()
        self._until_close.enter_context(seeded())

    def close(self) -> None:
        if self._until_close is not None:
            self._until_close.close()
            self._until_close = None

    def playing(self, step: int) -> AbstractContextManager[None]:
        if self.is_active:
            first, steps = np.array([self._run.layout.lo]), np.array([step])
            follow(int(self._run.oracles[0].streams.seeds("global generators", first, steps)[0]))
        return nullcontext()
