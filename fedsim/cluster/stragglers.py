"""By how much longer than usual a gradient takes: the same for rounds and events."""

from __future__ import annotations

import math

import numpy as np

from fedsim.engine.streams import normal, purpose, uniform
from fedsim.system.kernels import njit

STRAGGLER = purpose("straggler")


@njit
def slowdown_factor(seed, node, gradient_index, jitter, probability, straggler_factor):  # pragma: no cover - compiled
    """Return the random factor by which one gradient of a node takes longer than usual.

    With `jitter`, the factor is log-normal, and `jitter` is the standard deviation of its logarithm. Otherwise the node
    straggles with this `probability`, and the factor is then `straggler_factor`.
    """
    # The 0 selects the first random number for this node and gradient.
    if jitter > 0.0:
        return math.exp(jitter * normal(seed, STRAGGLER, node, gradient_index, 0))
    if probability > 0.0 and uniform(seed, STRAGGLER, node, gradient_index, 0) < probability:
        return straggler_factor
    return 1.0


@njit(cache=True)
def mean_slowdowns(
    seed, nodes, n_earlier, gradients, jitter, probability, straggler_factor
):  # pragma: no cover - compiled
    """Return, for each of the `nodes`, the mean `slowdown_factor` of its next gradients.

    Args:
        n_earlier: `[n]`, the number of earlier gradients of every node of the cluster, by node number.
        gradients: `[len(nodes)]`, the number of next gradients of each of the `nodes`.
        jitter, probability, straggler_factor: the distribution of the factor, as in `slowdown_factor`.
    """
    means = np.empty(len(nodes))
    for place in range(len(nodes)):
        node = nodes[place]
        total = 0.0
        n_done = n_earlier[node]
        n_next = gradients[place]
        for gradient_index in range(n_done, n_done + n_next):
            total += slowdown_factor(seed, node, gradient_index, jitter, probability, straggler_factor)
        means[place] = total / n_next
    return means


@njit(cache=True)
def count_finished(
    seconds_available, usual_seconds, seed, nodes, n_earlier, n_planned, jitter, probability, straggler_factor
):  # pragma: no cover - compiled
    """Return how many gradients each of the `nodes` finishes before a deadline. All arrays are `[len(nodes)]`.

    Args:
        seconds_available: the time from the start of the node's computation to the deadline.
        usual_seconds: the time of one gradient, which a random `slowdown_factor` multiplies.
        n_earlier: the number of the node's earlier gradients, which selects the random numbers.
        n_planned: the number of gradients that the node would compute without a deadline.
        jitter, probability, straggler_factor: the distribution of the factor, as in `slowdown_factor`.
    """
    done = np.zeros(len(nodes), np.int64)
    for place in range(len(nodes)):
        node = nodes[place]
        # The margin lets a gradient count if it ends exactly at the deadline, whatever the rounding.
        seconds_left = seconds_available[place] * (1.0 + 1e-12)
        while done[place] < n_planned[place]:
            seconds_left -= usual_seconds[place] * slowdown_factor(
                seed, node, n_earlier[place] + done[place], jitter, probability, straggler_factor
            )
            if seconds_left < 0.0:
                break
            done[place] += 1
    return done
