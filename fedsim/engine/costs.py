"""The costs of a round. They are collected while it runs, and `commit` adds those that count to the totals of the run.

Messages count as soon as they are sent. Computations are kept by node, because a deadline may stop a node before it has
finished them. A budget may cancel the whole round. In both cases, the totals of the run never decrease.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.columns import COUNTS, Account, Counts, sum_over

Ints = NDArray[np.int64]

# Costs that a deadline spreads evenly over a node's passes. A cluster's clock does the same: it computes the duration
# of each gradient of a node from their mean number of records.
AVERAGED_COSTS = frozenset(["samples"])


# Passes of some nodes through their records: the arguments of `Account.charge_nodes`.
Computation = tuple[Ints, int, Mapping[str, Ints | int]]


class _Tally(NamedTuple):
    """One kind of cost in a round, `[n]` by node: its total, the passes that caused it, and their cancelled parts."""

    amounts: Ints
    cancelled_amounts: Ints
    passes: Ints
    cancelled_passes: Ints


def _empty_tally(n_nodes: int) -> _Tally:
    """Return a tally in which every field is an array of zeros, with one entry for each node."""
    zeros_by_field = np.zeros((len(_Tally._fields), n_nodes), np.int64)
    return _Tally(*zeros_by_field)


def _finished_amounts(name: str, tally: _Tally) -> Ints:
    """Return the part of the cost `name` that each node has finished before a deadline, `[n]`.

    Work is measured in passes, such as one gradient. The deadline cancels a node's last passes.
    """
    if name in AVERAGED_COSTS:
        # The simulated clock treats all passes of a node as equally large, so these costs do the same: a node that has
        # finished 3 of 4 passes keeps 3/4 of its amount.
        finished_passes = tally.passes - tally.cancelled_passes
        all_passes = np.maximum(tally.passes, 1)  # An idle node must not cause a division by 0.
        return tally.amounts * finished_passes // all_passes
    return tally.amounts - tally.cancelled_amounts


class RoundCosts(Account):
    """The costs of this rank's nodes since the last commit."""

    def __init__(self) -> None:
        self._settled_costs: dict[str, int] = {}  # costs that no deadline can change
        self._computations: list[Computation] = []
        self._ignored: Collection[str] = ()

    def charge(self, **amounts: int) -> None:
        settled = self._settled_costs
        for name, amount in amounts.items():
            if name not in self._ignored:
                settled[name] = settled.get(name, 0) + amount

    def charge_nodes(self, nodes: Ints, passes: int, costs: Mapping[str, Ints | int]) -> None:
        self._computations.append((nodes, passes, costs))

    @contextmanager
    def only(self, names: Collection[str]) -> Iterator[None]:
        """Within this context, let `charge` add only to the counters in `names`, and ignore all other amounts."""
        before = self._ignored
        self._ignored = frozenset(COUNTS).difference(names)
        try:
            yield
        finally:
            self._ignored = before

    @property
    def is_observing(self) -> bool:
        """Whether nothing is counted at present, because the requests only compute the output models."""
        return len(self._ignored) == len(COUNTS)

    def has_computed(self, name: str) -> bool:
        """Return whether any computation recorded in this round has a nonzero cost `name`, such as `gradients`."""
        return any(sum_over(nodes, costs.get(name, 0)) for nodes, _, costs in self._computations)

    def cut_off(self, unfinished: Ints) -> dict[str, Ints]:
        """Close the recorded computations at a deadline: charge their finished work, and cancel the rest.

        Work is measured in passes, such as one gradient. Node i has not finished its last `unfinished[i]` passes.
        Return the cancelled costs `[n]`, by name.
        """
        tallies = self._tallies_by_cost(unfinished)
        self._computations = []
        cancelled = {}
        for name, tally in tallies.items():
            finished = _finished_amounts(name, tally)
            self.charge(**{name: int(finished.sum())})
            cancelled[name] = tally.amounts - finished
        return cancelled

    def _tallies_by_cost(self, unfinished: Ints) -> dict[str, _Tally]:
        """Return a tally for each kind of cost: what every node has spent, and how much of it a deadline cancels.

        Work is measured in passes, such as one gradient. The last `unfinished[i]` passes of node i are cancelled.

        For example, a node has read 128 samples in 4 passes, and 1 pass is unfinished. Its entries in the tally of
        "samples" are `amounts=128, cancelled_amounts=32, passes=4, cancelled_passes=1`.
        """
        still_to_cancel = unfinished.copy()
        tallies: dict[str, _Tally] = {}
        # The deadline cancels a node's latest computations first.
        for nodes, n_passes, amounts_by_cost in reversed(self._computations):
            n_cancelled = np.minimum(still_to_cancel[nodes], n_passes)
            still_to_cancel[nodes] -= n_cancelled
            for name, spent in amounts_by_cost.items():
                if name not in tallies:
                    tallies[name] = _empty_tally(n_nodes=len(unfinished))
                tally = tallies[name]
                tally.amounts[nodes] += spent
                # All passes of one computation are taken to cost the same.
                tally.cancelled_amounts[nodes] += spent * n_cancelled // n_passes
                tally.passes[nodes] += n_passes
                tally.cancelled_passes[nodes] += n_cancelled
        return tallies

    def cancel(self, kept: Collection[str]) -> None:
        """Discard the costs of a cancelled round, except those whose names are in `kept`."""
        self._settled_costs = {name: amount for name, amount in self._settle().items() if name in kept}

    def after(self, counts: Counts, names: Iterable[str] = COUNTS) -> dict[str, int]:
        """Return the totals of these names that a commit to `counts` would give."""
        settled = self._settle()
        return {name: getattr(counts, name) + settled.get(name, 0) for name in names}

    def commit(self, counts: Counts) -> None:
        """Add the costs to the totals of the run, and start anew."""
        counts.charge(**self._settle())
        self._settled_costs = {}

    def _settle(self) -> dict[str, int]:
        """Move the costs of all recorded computations into the settled costs, and return those by name.

        The records by node are dropped, so `cut_off` can no longer cancel them for a node that misses a deadline.
        """
        settled = self._settled_costs
        for nodes, _, costs in self._computations:
            for name, amounts in costs.items():
                settled[name] = settled.get(name, 0) + sum_over(nodes, amounts)
        self._computations = []
        return settled
