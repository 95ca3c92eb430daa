"""The simulated time of a Flower app on a described cluster."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from fedsim.cluster.activity import COMPUTE, DOWN, ROUND, UP, Step
from fedsim.cluster.clock import NodeClocks
from fedsim.cluster.platform import Platform
from fedsim.flower.client_calls import Reply
from fedsim.flower.grid import Exchange


def _round_boundary() -> Step:
    """Return the step that separates two rounds. It involves no nodes."""
    nothing = np.zeros(0, np.int64)
    return Step(ROUND, nodes=nothing, count=nothing, size=nothing)


def _transfer(direction: int, clients: NDArray[np.int64], n_bytes: NDArray[np.int64]) -> Step:
    """Return the step in which each client sends (`UP`) or receives (`DOWN`) its bytes, and computes nothing."""
    no_gradients = np.zeros(0, np.int64)
    return Step(direction, nodes=clients, count=no_gradients, size=n_bytes)


class AppClock:
    """Moves the clocks of the clients and the server with every exchange.

    A step of a torch optimiser takes as long as a gradient (`cluster.compute.gradient_seconds`). With `sample_seconds`,
    a call takes this time for each example that the client reports instead.

    Attributes:
        n_late_replies: number of replies that came after the app's timeout.
        has_trained_in_no_time: whether clients have trained without taking any time.
        has_held_back_replies: whether an app that polls has received all replies at once, though some came earlier.
    """

    def __init__(self, platform: Platform, seed: int) -> None:
        self._clocks = NodeClocks(platform, seed)
        self._charges_per_sample = bool(platform.record_seconds.any())
        self.n_late_replies = 0
        self.has_trained_in_no_time = False
        self.has_held_back_replies = False
        self._sending_time = 0.0  # when the server has sent its last messages

    @property
    def seconds(self) -> float:
        """The time of the server."""
        return self._clocks.server_time

    def advance_and_find_late(self, exchange: Exchange, replies: Sequence[Reply]) -> NDArray[np.bool_]:
        """Advance the clocks through an exchange, and return which replies miss their timeouts, `[messages]`.

        The app continues without the late replies.
        """
        end_of_earlier_exchanges = self._clocks.server_time
        # An exchange that was sent together with the previous one runs in parallel to it, so the clock is rewound.
        self._set_server_to_sending_time(was_sent_with_previous=exchange.is_sent_with_previous)
        arrivals = self._simulate(exchange, replies)
        is_late = self._apply_timeouts(arrivals, np.array(exchange.timeouts))
        # The server continues when both this exchange and the earlier ones have ended.
        self._clocks.server_time = max(self._clocks.server_time, end_of_earlier_exchanges)
        if exchange.is_polled:  # The app wants to fetch each reply as soon as it arrives.
            # fedsim only delivers all replies together. If this delays some, the flag adds a note to the result.
            arrive_at_different_times = bool(np.ptp(arrivals))
            self.has_held_back_replies |= arrive_at_different_times
        return is_late

    def _set_server_to_sending_time(self, was_sent_with_previous: bool) -> None:
        """Store in `_sending_time` when the next exchange begins, and set the server's clock to that time.

        Messages that the app has sent together may form several exchanges. All of them begin at the same time, so the
        clock is rewound for all but the first.
        """
        if not was_sent_with_previous:
            self._sending_time = self._clocks.server_time
        self._clocks.server_time = self._sending_time

    def _apply_timeouts(self, arrivals: NDArray[np.float64], timeouts: NDArray[np.float64]) -> NDArray[np.bool_]:
        """Count and return which replies arrive too late. The server waits for each one until its timeout at most."""
        is_late = arrivals - self._sending_time > timeouts
        self.n_late_replies += int(is_late.sum())
        if is_late.any():
            self._clocks.server_time = float(np.where(is_late, self._sending_time + timeouts, arrivals).max())
        return is_late

    def _simulate(self, exchange: Exchange, replies: Sequence[Reply]) -> NDArray[np.float64]:
        """Simulate an exchange as a new round of the clocks: download, training and upload.

        Return when each reply arrives, `[messages]`. If the training takes no time, set `has_trained_in_no_time`.
        """
        clients = np.array([call.client for call in exchange.calls], np.int64)
        # The clocks need the clients in ascending order.
        order = np.argsort(clients)
        sorted_clients = clients[order]
        download_bytes = np.array(exchange.sizes, np.int64)[order]
        upload_bytes = np.array([reply.size for reply in replies], np.int64)[order]
        computation = self._computation(sorted_clients, [replies[index] for index in order.tolist()])
        if exchange.trains and computation is None:
            self.has_trained_in_no_time = True  # A note tells the user that the training took no simulated time.

        self._clocks.play(_round_boundary())  # This ends the clocks' previous round, and starts the new one.
        self._clocks.play(_transfer(DOWN, sorted_clients, download_bytes))
        if computation is not None:
            self._clocks.play(computation)
        self._clocks.play(_transfer(UP, sorted_clients, upload_bytes))
        return self._clocks.now[clients]

    def _computation(self, clients: NDArray[np.int64], replies: Sequence[Reply]) -> Step | None:
        """Return the step in which the clients compute their `replies`, or None if none has work that takes time."""
        optimiser_steps = np.array([reply.steps for reply in replies], np.int64)
        samples = np.array([reply.samples for reply in replies], np.int64)
        # The cluster charges time either for the reported examples or for the steps of optimisers.
        has_work = samples > 0 if self._charges_per_sample else optimiser_steps > 0
        if not has_work.any():
            return None
        n_gradients = np.maximum(optimiser_steps, 1)  # A client may report samples without any step of an optimiser.
        return Step(COMPUTE, nodes=clients[has_work], count=n_gradients[has_work], size=samples[has_work])
