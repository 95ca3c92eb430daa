"""Adds up the bytes that each edge has carried, for the frames of a run."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from fedsim.engine.feature import Feature, Run

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Ints = NDArray[np.int64]
    Ends = tuple[Ints, Ints]

# Number of different patterns of messages whose edges are remembered.
PATTERNS = 16


class Traffic(Feature):
    """The bytes that this rank's nodes have sent over each edge. Messages to other nodes than neighbours are left out.

    Most rounds repeat the senders and receivers of earlier ones, as the same arrays. They only cost an addition.
    """

    name: ClassVar[str] = "traffic"

    def join(self, run: Run) -> None:
        topology = run.layout.topology
        self._n, self._total = topology.n, np.zeros(topology.m)
        keys = self._keys(*topology.edges.T)
        self._order = np.argsort(keys, kind="stable")
        self._sorted = keys[self._order]
        self._round: list[tuple[Ends, Ints]] = []
        # Senders and receivers with their bytes so far, by the address of the pair.
        self._accepted: dict[int, tuple[Ends, Ints]] = {}

    def exchanged(self, ends: Ends, sizes: Ints) -> None:
        self._round.append((ends, sizes))

    def discard_steps(self) -> None:
        self._round.clear()

    def end_round(self) -> None:
        for ends, sizes in self._round:
            before = self._accepted.get(id(ends))
            self._accepted[id(ends)] = ends, sizes if before is None else before[1] + sizes
        self._round.clear()
        if len(self._accepted) > PATTERNS:
            self.total()

    def total(self) -> NDArray[np.float64]:
        """Return the bytes of all accepted rounds, `[m]` in the order of the topology's edges."""
        for ends, sizes in self._accepted.values():
            keys = self._keys(*ends)
            places = np.minimum(np.searchsorted(self._sorted, keys), len(self._sorted) - 1)
            self._total += np.bincount(self._order[places], sizes * (self._sorted[places] == keys), len(self._total))
        self._accepted.clear()
        return self._total

    def _keys(self, first: Ints, second: Ints) -> Ints:
        return np.minimum(first, second).astype(np.int64) * self._n + np.maximum(first, second)
