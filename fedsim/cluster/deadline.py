"""A server's deadline: clients whose first message of a round comes too late are left out of the round.

The clock of the described cluster knows which clients are late (`fedsim/cluster/clock.py`). Late clients stop computing
at the deadline, so that gradients which they did not finish are not counted. They start the next round with the new
model.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from fedsim.api.requests import ToServer
from fedsim.engine.bounds import TooFewClients
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.network.request_rows import lengths

if TYPE_CHECKING:
    from fedsim.cluster.clock import ClusterClock
    from fedsim.engine.cohort import Cohort
    from fedsim.engine.oracle import BlockOracle


class Deadline(Feature):
    """Leaves late clients out of a round, from its first sum on."""

    name: ClassVar[str] = "deadline"

    def __init__(self, clock: ClusterClock) -> None:
        self._clock = clock
        self._is_waiting = False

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

    def begin_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort) -> None:
        self._oracles = oracles
        self._members = cohort.members
        if self._is_waiting:
            # Any client may be late, so the oracles get a cohort even if all clients take part.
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
            if unfinished.any():
                self._break_off(unfinished)
            members = self._members[in_time[self._members]]
            if len(members) < self._run.algorithm.min_clients:
                raise TooFewClients
            for oracle in self._oracles:
                oracle.cohort = members
            network.here = in_time
        return pass_on(requests)

    def _only_downloads(self, requests: list[Any]) -> bool:
        """Return whether no client has computed yet, and none sends anything. The deadline is then for a later sum."""
        if requests[0].weight is None:
            return False
        costs = self._run.costs
        has_computed = costs.has_computed("gradients") or costs.has_computed("queries")
        is_active = has_computed or any(bool(request.weight.any()) for request in requests)
        return not self._run.total(np.array([int(is_active)]))[0]

    def _break_off(self, unfinished: NDArray[np.int64]) -> None:
        """Leave out the last `unfinished [n]` passes of the late nodes, and forget the function values among them."""
        cancelled = self._run.costs.cut_off(unfinished)
        # A rank knows the passes of its own nodes, but keeps count of the function values of all nodes.
        queries = self._run.total(cancelled.get("queries", np.zeros_like(unfinished)))
        values = self._run.features.get("function_values")
        if values is not None:
            for oracle in self._oracles:
                values.of(oracle).forget(queries, oracle.nodes)
