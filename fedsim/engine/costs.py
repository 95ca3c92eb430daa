"""The costs of a round. They are collected while it runs, and `commit` adds those that count to the totals of the run.

Messages count as soon as they are sent. Computations are kept by node, because a deadline may stop a node before it has
finished them. A budget may cancel the whole round. In both cases, the totals of the run never decrease.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.columns import COUNTS, Account, Counts, sum_over

Ints = NDArray[np.int64]

# A cluster's clock times the gradients of a node with their mean number of records, so late nodes keep this mean, too.
AVERAGED = frozenset(["samples"])


class Computation(NamedTuple):
    """Passes of some nodes through their records; see `Account.charge_nodes`."""

    nodes: Ints
    passes: int
    costs: Mapping[str, Ints | int]


class RoundCosts(Account):
    """The costs of this rank's nodes since the last commit."""

    def __init__(self) -> None:
        self._certain: dict[str, int] = {}  # costs that no deadline can change
        self._computations: list[Computation] = []
        self._collected: Collection[str] = frozenset(COUNTS)

    def charge(self, **amounts: int) -> None:
        for name, amount in amounts.items():
            if name in self._collected:
                self._certain[name] = self._certain.get(name, 0) + amount

    def charge_nodes(self, nodes: Ints, passes: int, costs: Mapping[str, Ints | int]) -> None:
        self._computations.append(Computation(nodes, passes, costs))

    @contextmanager
    def only(self, names: Collection[str]) -> Iterator[None]:
        """Return a context in which messages are charged for these counts alone."""
        before = self._collected
        self._collected = names
        try:
            yield
        finally:
            self._collected = before

    def has_computed(self, name: str) -> bool:
        """Return whether a computation of this round has a cost of this name."""
        return any(sum_over(nodes, costs.get(name, 0)) for nodes, _, costs in self._computations)

    def cut_off(self, unfinished: Ints) -> dict[str, Ints]:
        """Leave out the last `unfinished [n]` passes of every node. Return their costs `[n]`, by name."""
        tallies = self._tally_losses(unfinished)
        self._computations = []
        cancelled = {}
        for name, (amounts, lost_amounts, passes, lost_passes) in tallies.items():
            # The costs of an averaged count are spread evenly over all passes of a node, whichever pass caused them.
            if name in AVERAGED:
                finished = amounts * (passes - lost_passes) // np.maximum(passes, 1)
            else:
                finished = amounts - lost_amounts
            self.charge(**{name: int(finished.sum())})
            cancelled[name] = amounts - finished
        return cancelled

    def _tally_losses(self, unfinished: Ints) -> dict[str, Ints]:
        """Add up the computations of every node, given that it loses its last `unfinished [n]` passes.

        Returns:
            For each count, four rows `[n]`: all costs, lost costs, all passes and lost passes.
        """
        still_to_lose = unfinished.copy()
        tallies: dict[str, Ints] = {}
        for nodes, passes, costs in reversed(self._computations):
            lost_passes = np.minimum(still_to_lose[nodes], passes)
            still_to_lose[nodes] -= lost_passes
            for name, amounts in costs.items():
                if name not in tallies:
                    tallies[name] = np.zeros((4, len(unfinished)), np.int64)
                lost_amounts = amounts * lost_passes // passes
                tallies[name][:, nodes] += np.broadcast_arrays(amounts, lost_amounts, passes, lost_passes)
        return tallies

    def cancel(self, kept: Collection[str]) -> None:
        """Leave out all costs, apart from those of the counts `kept`."""
        self._certain = {name: amount for name, amount in self._sums().items() if name in kept}

    def after(self, counts: Counts) -> Counts:
        """Return the totals that a commit to `counts` would give."""
        totals = Counts(**vars(counts))
        totals.charge(**self._sums())
        return totals

    def commit(self, counts: Counts) -> None:
        """Add the costs to the totals of the run, and start anew."""
        counts.charge(**self._sums())
        self._certain = {}

    def _sums(self) -> dict[str, int]:
        """Return all costs by name. No deadline can change them afterwards."""
        sums = self._certain
        for nodes, _, costs in self._computations:
            for name, amounts in costs.items():
                sums[name] = sums.get(name, 0) + sum_over(nodes, amounts)
        self._computations = []
        return sums
