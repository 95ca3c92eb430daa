"""The global random generators of Python, NumPy and torch follow the run's seed while users' classes compute.

Blocks compute one after another, so these numbers depend on the number of processes. The draws that the engine passes
to algorithms (`rng`) do not.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import ClassVar

import numpy as np

from fedsim.engine.feature import Feature, Run
from fedsim.engine.streams import START
from fedsim.system.generators import seed_global_generators, seeded
from fedsim.system.moment import Moment

SEEDS_PER_CALL = 64  # number of seeds that are computed in one call


class GlobalGenerators(Feature):
    """Seeds the global generators at the start and in every round, and restores them afterwards.

    Attributes:
        is_active: False if somebody else controls the generators.
    """

    name: ClassVar[str] = "global_generators"

    def __init__(self) -> None:
        self.is_active = True

    def join(self, run: Run) -> None:
        self._run = run
        self._first_step = 0
        self._seeds = list[int]()  # a cache with the seeds of the rounds `_first_step`, `_first_step + 1`, ...

    def advancing(self) -> AbstractContextManager[None]:
        """Return a context that restores the global generators when it ends."""
        return seeded() if self.is_active else nullcontext()

    def playing(self, step: int) -> AbstractContextManager[None]:
        """Seed the global generators for the round `step`, and return the context that tells formulas of it."""
        if not self.is_active:
            return nullcontext()
        seed_global_generators(self._seed_of(step))
        return Moment(int(self._run.oracles[0].streams.seed), -1 if step == START else step, n_calls={})

    def _seed_of(self, step: int) -> int:
        """Return this rank's seed for the round `step`. Seeds are computed for `SEEDS_PER_CALL` rounds at once."""
        is_computed = 0 <= step - self._first_step < len(self._seeds)
        if not is_computed:
            # A seed depends on a node and a round. The position of this rank's first node stands for the whole rank.
            nodes = np.full(SEEDS_PER_CALL, self._run.layout.lo)
            steps = step + np.arange(SEEDS_PER_CALL)
            self._first_step = step
            self._seeds = self._run.oracles[0].streams.seeds("global generators", nodes, steps).tolist()
        return self._seeds[step - self._first_step]
