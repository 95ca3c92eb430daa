"""By how much longer than usual a gradient takes: the same for rounds and events."""

from __future__ import annotations

import math

import numpy as np

from fedsim.engine.streams import normal, purpose, uniform
from fedsim.system.kernels import njit

STRAGGLER = purpose("straggler")


@njit
def factor(seed, node, count, jitter, probability, multiple):  # pragma: no cover - compiled
    """Return the factor of a node's gradient number `count`; see `fedsim.cluster.platform.Platform`."""
    if jitter > 0.0:
        return math.exp(jitter * normal(seed, STRAGGLER, node, count, 0))
    if probability > 0.0 and uniform(seed, STRAGGLER, node, count, 0) < probability:
        return multiple
    return 1.0


@njit(cache=True)
def factors(seed, nodes, before, gradients, jitter, probability, multiple):  # pragma: no cover - compiled
    """Return the mean factor of the next `gradients` of each node, `[nodes]`; it has taken `before[node]`."""
    means = np.empty(len(nodes))
    for place in range(len(nodes)):
        node = nodes[place]
        total = 0.0
        for count in range(before[node], before[node] + gradients[place]):
            total += factor(seed, node, count, jitter, probability, multiple)
        means[place] = total / gradients[place]
    return means


@njit(cache=True)
def finished(time, usual, seed, nodes, before, gradients, jitter, probability, multiple):  # pragma: no cover - compiled
    """Return the number of its `gradients` that each node finishes within `time [nodes]` s, at `usual` s each."""
    done = np.zeros(len(nodes), np.int64)
    for place in range(len(nodes)):
        node = nodes[place]
        # The margin lets a gradient count if it ends exactly at the deadline, whatever the rounding.
        seconds_left = time[place] * (1.0 + 1e-12)
        while done[place] < gradients[place]:
            seconds_left -= usual[place] * factor(
                seed, node, before[place] + done[place], jitter, probability, multiple
            )
            if seconds_left < 0.0:
                break
            done[place] += 1
    return done
