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
        seconds_per_sample = platform.record  # `[n]`
        self._charges_per_sample = bool(seconds_per_sample.any())
        self.late = 0  # number of replies that came after the app's timeout
        self.idle = False  # whether clients have trained without taking any simulated time
        self.has_waited = False  # whether an early reply was held back from an app that polls
        self._begun = 0.0  # when the server has sent its last messages

    @property
    def seconds(self) -> float:
        """The time of the server."""
        return self._clocks.server

    def late_replies(self, exchange: Exchange, replies: Sequence[Reply]) -> NDArray[np.bool_]:
        """Advance the clocks through an exchange, and return which replies miss its timeout, `[messages]`.

        The app continues without the late replies.
        """
        server_time_before = self._clocks.server
        # Messages that the app has sent together may form several exchanges. All of them begin at the same time, so
        # the server's clock is rewound for those that follow the first.
        if not exchange.follows:
            self._begun = server_time_before
        self._clocks.server = self._begun
        arrivals = self._simulate(exchange, replies)

        timeout = math.inf if exchange.timeout is None else exchange.timeout
        is_late = arrivals - self._begun > timeout
        self.late += int(is_late.sum())
        end_of_wait = self._begun + timeout if is_late.any() else self._clocks.server
        self._clocks.server = max(end_of_wait, server_time_before)

        # An app that polls could use an early reply at once, but it gets all replies together. A note reports this.
        spread_of_arrivals = np.ptp(arrivals) if exchange.is_polled else 0.0
        self.has_waited |= bool(spread_of_arrivals)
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
        has_work = samples > 0 if self._charges_per_sample else steps > 0
        if exchange.trains and not has_work.any():
            self.idle = True  # A note tells the user that the training took no simulated time.

        unused = np.zeros(0, np.int64)
        self._clocks.play(Step(ROUND, who=unused, count=unused, size=unused))
        self._clocks.play(Step(DOWN, who=ascending, count=unused, size=download_bytes))
        if has_work.any():
            n_gradients = np.maximum(steps, 1)
            self._clocks.play(
                Step(COMPUTE, who=ascending[has_work], count=n_gradients[has_work], size=samples[has_work])
            )
        self._clocks.play(Step(UP, who=ascending, count=unused, size=upload_bytes))
        return self._clocks.now[clients]
