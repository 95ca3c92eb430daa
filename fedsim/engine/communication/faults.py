"""The random faults of a channel. They only depend on the seed, the arc, the round and the exchange's position in it.

An *arc* is an edge with a direction. Each arc has its own seed, so no fault depends on the graph, the method or the
ranks, and a checkpoint needs no state of a generator.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from fedsim.api.channel import Bursts, Channel
from fedsim.engine.streams import Streams, normal_pair, pair, purpose
from fedsim.system.kernels import njit

Ints = NDArray[np.int64]

LOST = -1  # in place of a delay
_FATE = purpose("channel fate")
_BURST = purpose("channel burst")


class Faults:
    """The faults of the messages in the exchange at a `position` of round k.

    Args:
        senders, receivers: the node numbers at the ends of each message.
    """

    def __init__(self, channel: Channel, seed: int, senders: Ints, receivers: Ints, k: int, position: int) -> None:
        self._channel = channel
        self._seeds = Streams(seed).seeds("channel", senders, receivers)
        self._k = k
        self._position = position

    def delays(self) -> Ints:
        """Return the rounds that each message takes, or `LOST`."""
        drop, delay = self._channel.drop, self._channel.delays
        if isinstance(drop, Bursts):
            drop = np.where(_are_in_burst(self._seeds, self._k, drop.p, drop.r), drop.bad, drop.good)
        for_loss, for_delay = _uniform_pairs(self._seeds, self._k, self._position)
        delays = delay.min + (for_delay * (delay.max - delay.min + 1)).astype(np.int64)
        return np.where(for_loss < drop, LOST, delays)

    def noise(self, messages: Ints, items: Ints, width: int) -> NDArray[np.float64]:
        """Return the noise `[len(messages), width]` of some messages. `items` distinguishes those of one arc."""
        noise = np.empty((len(messages), width))
        stream = purpose(f"channel noise {self._position}")
        _fill_normal(self._seeds[messages], stream, items, self._k, self._channel.noise, noise)
        return noise


@njit(cache=True)
def _uniform_pairs(seeds, k, position):  # pragma: no cover - compiled
    draws = np.empty((2, len(seeds)))
    for arc in range(len(seeds)):
        draws[0, arc], draws[1, arc] = pair(seeds[arc], _FATE, position, k, 0)
    return draws


@njit(cache=True)
def _are_in_burst(seeds, k, p, r):  # pragma: no cover - compiled
    """Return whether the Markov chain of each arc is in its bad state in round k.

    A chain is bad if the round's draw is below p after a good round, or below 1 - r after a bad one. A draw outside of
    these two limits decides without the past, so it suffices to go back to such a round: 1 / (p + r) rounds on average
    for long bursts. The first state is sampled from the stationary distribution.
    """
    is_bad = np.empty(len(seeds), np.bool_)
    low, high = min(p, 1 - r), max(p, 1 - r)
    for arc in range(len(seeds)):
        step = k
        draw, _ = pair(seeds[arc], _BURST, 0, step, 0)
        while step > 0 and low <= draw < high:
            step -= 1
            draw, _ = pair(seeds[arc], _BURST, 0, step, 0)
        was_bad = draw < (low if step else p / (p + r))
        # Each later draw has kept the state, or, if p is the upper limit, has changed it.
        is_bad[arc] = was_bad != (p > 1 - r and (k - step) % 2 == 1)
    return is_bad


@njit(cache=True)
def _fill_normal(seeds, stream, items, k, deviation, out):  # pragma: no cover - compiled
    width = out.shape[1]
    for row in range(len(out)):
        for column in range(0, width, 2):
            first, second = normal_pair(seeds[row], stream, items[row], k, column // 2)
            out[row, column] = deviation * first
            if column + 1 < width:
                out[row, column + 1] = deviation * second
