"""Transfers and losses of one-way messages on a cluster. An *arc* is an edge with a direction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedsim.cluster.gossip import as_chain
from fedsim.cluster.wiring import Wiring
from fedsim.engine.streams import pair, purpose
from fedsim.system.kernels import njit
from fedsim.topology.physical_network import NO_LINK

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedsim.cluster.platform import Platform

LOST_MESSAGE = purpose("lost message")


class Transfer(NamedTuple):
    """The seconds at which a message starts, its arc is free, and its first and last byte reach an idle receiver."""

    begin: float
    end: float
    first_byte: float
    last_byte: float


class Arcs:
    """The links of a cluster, as the messages of some arcs reserve them.

    Args:
        ends: `[arcs, 2]`, the sender and the receiver of each arc.
    """

    def __init__(self, platform: Platform, ends: NDArray[np.int64], seed: int) -> None:
        wiring = Wiring(platform)
        routes = wiring.between(ends[:, 0].copy(), ends[:, 1].copy())
        self._ends = ends
        self._seed = np.uint64(seed)
        self._paths = [[link for link in path if link != NO_LINK] for path in routes.path.tolist()]
        self._latencies: list[float] = (routes.sender_latency + routes.further_latency).tolist()
        self._speeds: list[float] = wiring.speeds.tolist()
        self._loss = as_chain(platform.loss) if platform.loss else None
        self._link_free_at = [0.0] * len(self._speeds)
        self._n_sent = [0] * len(ends)
        self._is_in_burst = [False] * len(ends)

    def transfer(self, arc: int, t: float, size: int) -> Transfer:
        """Reserve the links for a message of `size` bytes that is sent at time t, by the rule of `gossip.py`.

        Each link carries one message at a time. The links of a route work in parallel, and the message has arrived
        when the last one has finished. The receiver's link is left to `download`.
        """
        upload, download, *site_links = self._paths[arc]
        latency = self._latencies[arc]
        free_at = self._link_free_at
        begin = max(t, free_at[upload])
        end = free_at[upload] = begin + size / self._speeds[upload]
        for link in site_links:
            free_at[link] = max(begin, free_at[link]) + size / self._speeds[link]
            end = max(end, free_at[link])
        end = max(end, begin + size / self._speeds[download])
        return Transfer(begin, end, begin + latency, end + latency)

    def download(self, arc: int, t: float, size: int) -> tuple[float, float]:
        """Queue a message, whose first byte arrives at time t, at its receiver's link.

        Returns:
            The time at which the download ends, and the time from which a message over this arc would not wait for it.
        """
        _, link, *_ = self._paths[arc]
        end = self._link_free_at[link] = max(t, self._link_free_at[link]) + size / self._speeds[link]
        return end, end - self._latencies[arc]

    def loses_next(self, arc: int) -> bool:
        """Sample whether the next message of an arc gets lost. Each message is one step of the arc's Markov chain."""
        loss = self._loss
        if loss is None:
            return False
        if self._n_sent[arc] == 0:  # The chain starts in its stationary distribution.
            chance_of_burst = loss.chance_to_turn_bad / (loss.chance_to_turn_bad + loss.chance_to_recover)
        elif self._is_in_burst[arc]:
            chance_of_burst = 1 - loss.chance_to_recover
        else:
            chance_of_burst = loss.chance_to_turn_bad
        failure_draw, burst_draw = _draws(self._seed, self._ends, arc, self._n_sent[arc])
        self._n_sent[arc] += 1
        self._is_in_burst[arc] = burst_draw < chance_of_burst
        return failure_draw < (loss.failure_chance_if_bad if self._is_in_burst[arc] else loss.failure_chance_if_good)

    def save(self) -> tuple[Any, ...]:
        return self._link_free_at, self._n_sent, self._is_in_burst

    def load(self, saved: tuple[Any, ...]) -> None:
        self._link_free_at, self._n_sent, self._is_in_burst = saved


@njit(cache=True)
def _draws(seed, ends, arc, n_earlier):  # pragma: no cover - compiled
    """Return two uniform numbers for a message. They depend on its two nodes, and not on the other arcs."""
    return pair(seed, LOST_MESSAGE, ends[arc, 0], n_earlier, ends[arc, 1])
