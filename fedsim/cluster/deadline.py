"""A server's deadline: clients whose first message of a round comes too late are left out of the round.

The clock of the described cluster knows which clients are late (`fedsim/cluster/clock.py`). Late clients stop computing
at the deadline, so that gradients which they did not finish are not counted. They start the next round with the new
model.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.api.requests import ToServer
from fedsim.engine.bounds import TooFewClients
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.network.request_rows import lengths
from fedsim.errors import Unsupported

if TYPE_CHECKING:
    from fedsim.cluster.clock import ClusterClock
    from fedsim.engine.cohort import Cohort
    from fedsim.engine.oracle import BlockOracle


Ints = NDArray[np.int64]


class Passes(NamedTuple):
    """Passes of some nodes through their records: gradients, function values, or with `forwards` passes of a model."""

    nodes: Ints
    number: int
    records: Ints
    forwards: Ints | None = None


class Deadline(Feature):
    """Leaves late clients out of a round, from its first sum on."""

    name: ClassVar[str] = "deadline"

    def __init__(self, clock: ClusterClock) -> None:
        self._clock = clock
        self._is_waiting = False
        self._passes: list[Passes] = []  # of this round so far

    def join(self, run: Run) -> None:
        self._run = run

    @contextmanager
    def playing(self, step: int) -> Iterator[None]:
        # There is no deadline at the start, nor for requests that only observe the models between two rounds.
        self._is_waiting = self._run.round >= 0
        try:
            yield
        finally:
            self._is_waiting = False
            self._passes = []

    def computed(self, nodes: Ints, gradients: int, records: Ints) -> None:
        if self._is_waiting:
            self._passes.append(Passes(nodes, gradients, records))

    def forwarded(self, forwards: Ints) -> None:
        if self._is_waiting:
            self._passes[-1] = self._passes[-1]._replace(forwards=forwards)

    def begin_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort) -> None:
        self._oracles, self._members, self._work_before = oracles, cohort.members, self._work()
        if self._is_waiting:
            for oracle in oracles:
                oracle.cohort = cohort.members

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Find the clients that are late, when clients first send something to the server.

        Raises:
            TooFewClients: the algorithm needs more clients than the remaining ones.
        """
        if self._is_waiting and isinstance(requests[0], ToServer) and not self._only_downloads(requests):
            self._is_waiting = False
            network = self._run.network
            in_time, unfinished = self._clock.in_time(network.nodes, lengths(requests))
            gradients, records = self._without_forwards(unfinished)
            # A rank knows the passes of its own nodes, but keeps count of the function values of all nodes.
            if unfinished.any():
                gradients = self._run.total(gradients)
            for oracle in self._oracles:
                self._uncount(oracle, gradients, records)
            members = self._members[in_time[self._members]]
            if len(members) < self._run.algorithm.min_clients:
                raise TooFewClients
            for oracle in self._oracles:
                oracle.cohort = members
            network.here = in_time
        return pass_on(requests)

    def _work(self) -> int:
        return self._run.counts.gradients + self._run.counts.queries

    def _only_downloads(self, requests: list[Any]) -> bool:
        """Return whether no client has computed yet, and none sends anything. The deadline is then for a later sum."""
        if requests[0].weight is None:
            return False
        is_active = self._work() > self._work_before or any(bool(request.weight.any()) for request in requests)
        return not self._run.total(np.array([int(is_active)]))[0]

    def _without_forwards(self, unfinished: Ints) -> tuple[Ints, Ints]:
        """Subtract the forward passes among the last `unfinished [n]` passes. Return the others and their records."""
        remaining = unfinished.copy()
        cancelled, planned, records = np.zeros((3, len(unfinished)), np.int64)
        for nodes, number, used, forwards in reversed(self._passes):
            lost = np.minimum(remaining[nodes], number)
            remaining[nodes] -= lost
            if forwards is not None:
                self._run.counts.forwards -= int((forwards * lost // number).sum())
                continue
            cancelled[nodes] += lost
            planned[nodes] += number
            records[nodes] += used
        return cancelled, records - records * (planned - cancelled) // np.maximum(planned, 1)

    def _uncount(self, oracle: BlockOracle, unfinished: Ints, records: Ints) -> None:
        """Subtract gradients and function values that the late nodes of a block did not finish."""
        if oracle.counts.hessian_products:
            raise Unsupported("cluster.deadline: late Hessian products cannot be left out. Remove the deadline")
        values = self._run.features.get("function_values")
        queries = np.zeros(oracle.n, np.int64)
        if values is not None:
            # The block has its own count of this round's values; the feature still has the count before the round.
            block = values.of(oracle)
            queries = np.minimum(unfinished, block.asked - values.asked)
            block.forget(queries, oracle.nodes)
        queries = queries[oracle.nodes]
        computed = unfinished[oracle.nodes]
        records = records[oracle.nodes]
        counts = oracle.counts
        counts.queries -= int(queries.sum())
        # Gradients of users' own client functions are timed but not counted, so there may be none to subtract.
        counts.gradients = max(counts.gradients - int((computed - queries).sum()), 0)
        counts.samples = max(counts.samples - int(records[queries == 0].sum()), 0)
