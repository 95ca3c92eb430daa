"""Failed exchanges and unavailable nodes in each round, sampled from the run's random streams.

The method does not influence them, so two methods with the same seed have the same failures. An exchange fails in both
directions, which preserves the mean of the models if the weights are symmetric.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.cluster.sections import Bursts
from fedsim.engine.streams import Streams
from fedsim.topology.spectral import is_symmetric
from fedsim.topology.topology import Topology, edge_numbers
from fedsim.topology.weights import Weights, WeightSequence

if TYPE_CHECKING:
    from fedsim.cluster.sections import Cluster

Mask = NDArray[np.bool_]
SAMPLED_ROUNDS = 10  # rounds whose weights stand for a sequence that does not repeat


FAILURE_DRAW, STATE_DRAW = range(2)  # the two random numbers of an edge or node in a round


class Outages:
    """Edges or nodes that fail in each round.

    Args:
        stream_name: the purpose of the random stream.
        count: the number of edges or nodes.
        failure_model: the fraction that fails, sampled independently in every round, or `Bursts`, a Markov chain with
            a good and a bad state (Gilbert and Elliott).
    """

    def __init__(self, stream_name: str, count: int, failure_model: float | Bursts, seed: int) -> None:
        self._stream_name = stream_name
        self._indices = np.arange(count)
        self._failure_model = failure_model
        self._streams = Streams(seed)
        self._round = -1
        self._is_in_bad_state = np.zeros(count, bool)

    def at(self, k: int) -> Mask:
        """Return the edges or nodes that fail in round k, bool `[count]`."""
        if isinstance(self._failure_model, Bursts):
            self._advance_chains(self._failure_model, k)
            probability = np.where(self._is_in_bad_state, self._failure_model.bad, self._failure_model.good)
        else:
            probability = self._failure_model
        return self._uniform_draws(k)[:, FAILURE_DRAW] < probability

    def _advance_chains(self, bursts: Bursts, k: int) -> None:
        """Advance the Markov chain of each edge or node, so that `_is_in_bad_state` has its state in round k."""
        chance_to_turn_bad, chance_to_recover = bursts.p, bursts.r
        # A chain cannot run backwards, so it starts again to reach an earlier round.
        if k < self._round:
            self._round = -1
        while self._round < k:
            self._round += 1
            # The first state is sampled from the stationary distribution of the Markov chain.
            if self._round == 0:
                chance_of_bad = chance_to_turn_bad / (chance_to_turn_bad + chance_to_recover)
            else:
                chance_of_bad = np.where(self._is_in_bad_state, 1.0 - chance_to_recover, chance_to_turn_bad)
            self._is_in_bad_state = self._uniform_draws(self._round)[:, STATE_DRAW] < chance_of_bad

    def _uniform_draws(self, k: int) -> NDArray[np.float64]:
        """Return the random numbers of round k, `[count, 2]`, in the columns `FAILURE_DRAW` and `STATE_DRAW`."""
        return self._streams.uniform(self._stream_name, self._indices, k, count=2)


def with_faults(mixing: WeightSequence, cluster: Cluster, topology: Topology, seed: int) -> WeightSequence:
    """Return mixing weights from which each round's failed exchanges and offline nodes are removed.

    If the cluster has faults of any kind, the result is marked as a sequence that never repeats (`period=None`).
    """
    # For `churn`, this function only marks the sequence. Absent nodes are removed later, when the time is known.
    has_faults = cluster.loss or cluster.offline or cluster.churn
    if not has_faults:
        return mixing
    lost_exchanges = Outages("lost exchange", topology.m, cluster.loss or 0.0, seed)
    offline_nodes = Outages("offline", topology.n, cluster.offline or 0.0, seed)

    def working(k: int, weights: Weights) -> Weights:
        """Return the weights of round k, without the edges that fail or that have an offline end."""
        is_working = partial(_is_working, topology, lost_exchanges.at(k), offline_nodes.at(k))
        return weights.only(is_working)

    return replace(mixing.changed(working), period=None, may_lose_mean=_is_asymmetric(mixing))


def _is_working(
    topology: Topology,
    is_edge_lost: Mask,
    is_node_offline: Mask,
    receivers: NDArray[np.int64],
    senders: NDArray[np.int64],
) -> Mask:
    """Return for each pair of a receiver and a sender whether their edge works and both are online.

    The result for a node with itself has no meaning, since such a pair has no edge (number -1). That is harmless,
    because a node's own mixing weight is never removed.
    """
    edge = edge_numbers(topology.edges, topology.n, receivers, senders)
    return ~(is_edge_lost[edge] | is_node_offline[receivers] | is_node_offline[senders])


def _is_asymmetric(mixing: WeightSequence) -> bool:
    """Return whether some round's mixing matrix is not symmetric, so that failures can change the models' mean."""
    matrices = (mixing.at(k).W for k in range(mixing.period or SAMPLED_ROUNDS))
    return any(W is not None and not is_symmetric(W) for W in matrices)
