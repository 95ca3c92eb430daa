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
from fedsim.engine.communication.request_rows import lengths
from fedsim.engine.feature import Feature, PassOn, Run

if TYPE_CHECKING:
    from fedsim.cluster.clock import ClusterClock
    from fedsim.engine.cohort import Cohort
    from fedsim.engine.oracle import BlockOracle


class Deadline(Feature):
    """Leaves late clients out of a round, from its first sum on."""

    name: ClassVar[str] = "deadline"

    def __init__(self, clock: ClusterClock) -> None:
        self._clock = clock
        self._is_deadline_pending = False

    def join(self, run: Run) -> None:
        self._run = run

    @contextmanager
    def playing(self, step: int) -> Iterator[None]:
        """Return the context of a round, in which the deadline is pending until the clients' first upload.

        The hook's parameter `step` is not needed.
        """
        # The method's start has a negative round, and no deadline. Observations run outside this context.
        self._is_deadline_pending = self._run.round >= 0
        try:
            yield
        finally:
            self._is_deadline_pending = False

    def begin_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort) -> None:
        """Note the clients of this round (the cohort), and the oracles through which they compute."""
        self._oracles = oracles
        self._members = cohort.members
        if self._is_deadline_pending:
            # Methods read `oracle.cohort is None` as a guarantee that all clients take part. But some clients may yet
            # miss the deadline, so always give an explicit list.
            for oracle in oracles:
                oracle.cohort = cohort.members

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Pass the requests on and return their answers. At a round's first upload, first drop the late clients.

        Raises:
            TooFewClients: the algorithm needs more clients than the remaining ones.
        """
        is_first_upload = (
            self._is_deadline_pending and isinstance(requests[0], ToServer) and not self._only_downloads(requests)
        )
        if is_first_upload:
            self._is_deadline_pending = False
            self._drop_late_clients(requests)
        return pass_on(requests)

    def _drop_late_clients(self, uploads: list[Any]) -> None:
        """Leave the clients whose uploads miss the deadline out of the round, and cancel their unfinished work."""
        network = self._run.network
        is_in_time, unfinished_gradients = self._clock.simulate_uploads(network.nodes, lengths(uploads))
        if unfinished_gradients.any():
            self._cancel_computations(unfinished_gradients)
        is_member_in_time = is_in_time[self._members]
        remaining_clients = self._members[is_member_in_time]
        if len(remaining_clients) < self._run.algorithm.min_clients:
            raise TooFewClients
        for oracle in self._oracles:
            oracle.cohort = remaining_clients
        network.here = is_in_time  # the mask of nodes that take part
        network.late = ~is_in_time

    def _only_downloads(self, requests: list[Any]) -> bool:
        """Return whether the requests only fetch the server's value, so that the deadline does not apply to them.

        A method expresses a download as a sum in which all clients have the weight 0, and so send nothing. The deadline
        still applies if any client, on any rank, has already computed or has another weight.
        """
        if requests[0].weight is None:  # Without weights, all clients send.
            return False
        costs = self._run.costs
        has_computed = costs.has_computed("gradients") or costs.has_computed("queries")
        computes_or_sends = has_computed or any(bool(request.weight.any()) for request in requests)
        deadline_applies = self._holds_on_any_rank(computes_or_sends)
        return not deadline_applies

    def _holds_on_any_rank(self, condition: bool) -> bool:
        """Return whether a condition is true on at least one rank. All ranks call this."""
        return bool(self._run.total(np.array([int(condition)]))[0])

    def _cancel_computations(self, unfinished: NDArray[np.int64]) -> None:
        """Cancel the last `unfinished[i]` computations of each node i, which the deadline has cut off.

        A computation is a gradient, or a query of a function value. Its costs are taken back. Cancelled queries are
        also removed from each oracle's log of function values.
        """
        # `cut_off` updates the costs of this rank's nodes. It returns the cancelled amounts `[n]` of each kind of cost.
        cancelled_by_kind = self._run.costs.cut_off(unfinished)
        cancelled_here = cancelled_by_kind.get("queries", np.zeros_like(unfinished))
        # Every rank's log counts the queries of all nodes, so add up the cancelled queries of all ranks.
        cancelled_queries = self._run.total(cancelled_here)
        value_logs = self._run.features.get("function_values")
        if value_logs is not None:
            for oracle in self._oracles:
                value_logs.of(oracle).forget(cancelled_queries, oracle.nodes)
