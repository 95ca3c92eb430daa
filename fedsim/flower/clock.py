"""The simulated time of a Flower app on a described cluster."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from fedsim.cluster.activity import COMPUTE, DOWN, ROUND, UP, Step
from fedsim.cluster.clock import NodeClocks
from fedsim.cluster.platform import Platform
from fedsim.flower.client_calls import Reply
from fedsim.flower.grid import Exchange


class AppClock:
    """Moves the clocks of the clients and the server with every exchange.

    A step of a torch optimiser takes as long as a gradient (`cluster.compute.gradient_seconds`). With `sample_seconds`,
    a call takes this time for each example that the client reports instead.

    Attributes:
        late: number of replies that came after the app's timeout.
        idle: whether clients have trained without taking any time.
        has_waited: whether the app has polled for replies, and received all at once although some arrived earlier.
    """

    def __init__(self, platform: Platform, seed: int) -> None:
        self._clocks = NodeClocks(platform, seed)
        self._by_samples = bool(platform.record.any())
        self.late = 0
        self.idle = False
        self.has_waited = False
        self._begun = 0.0  # when the server has sent its last messages

    @property
    def seconds(self) -> float:
        """The time of the server."""
        return self._clocks.server

    def late_replies(self, exchange: Exchange, replies: Sequence[Reply]) -> NDArray[np.bool_]:
        """Return which replies come after the timeout, `[messages]`. The app continues without them."""
        server_time_before = self._clocks.server
        # An exchange that follows another one of the same request begins at the same time as that one.
        if not exchange.follows:
            self._begun = server_time_before
        self._clocks.server = self._begun
        arrivals = self._simulate(exchange, replies)

        # If a reply is late, the server stops waiting at the timeout. Its clock never runs backwards.
        limit = math.inf if exchange.timeout is None else exchange.timeout
        is_late = arrivals - self._begun > limit
        if is_late.any():
            self._clocks.server = self._begun + limit
            self.late += int(is_late.sum())
        self._clocks.server = max(self._clocks.server, server_time_before)
        self.has_waited |= exchange.is_polled and bool(np.ptp(arrivals))
        return is_late

    def _simulate(self, exchange: Exchange, replies: Sequence[Reply]) -> NDArray[np.float64]:
        """Move the clocks through download, training and upload. Return the time of each reply, `[messages]`."""
        clients = np.array([call.client for call in exchange.calls], np.int64)
        # The clocks need the clients in ascending order.
        order = np.argsort(clients)
        ascending = clients[order]
        download_bytes = np.array(exchange.sizes, np.int64)[order]
        costs = np.array([(reply.steps, reply.samples, reply.size) for reply in replies], np.int64)
        steps, samples, upload_bytes = costs[order].T.copy()
        has_work = samples > 0 if self._by_samples else steps > 0
        self.idle |= exchange.trains and not has_work.any()

        empty = np.zeros(0, np.int64)
        self._clocks.play(Step(ROUND, empty, empty, empty))
        self._clocks.play(Step(DOWN, ascending, empty, download_bytes))
        if has_work.any():
            self._clocks.play(Step(COMPUTE, ascending[has_work], np.maximum(steps, 1)[has_work], samples[has_work]))
        self._clocks.play(Step(UP, ascending, empty, upload_bytes))
        return self._clocks.now[clients]
