"""Failed exchanges and unavailable nodes in each round, sampled from the run's random streams.

The method does not influence them, so two methods with the same seed have the same failures. An exchange fails in both
directions, which preserves the mean of the models if the weights are symmetric.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.cluster.sections import Bursts
from fedsim.engine.streams import Streams
from fedsim.topology.spectral import is_symmetric
from fedsim.topology.topology import Topology, edge_numbers
from fedsim.topology.weights import WeightSequence

if TYPE_CHECKING:
    from fedsim.cluster.sections import Cluster

Mask = NDArray[np.bool_]
SAMPLED_ROUNDS = 10  # rounds whose weights stand for a sequence that does not repeat


class Outages:
    """Edges or nodes that fail in each round.

    Args:
        what: the purpose of the random stream.
        count: the number of edges or nodes.
        given: the fraction that fails, sampled independently in every round, or `Bursts`, a Markov chain with a good
            and a bad state (Gilbert and Elliott).
    """

    def __init__(self, what: str, count: int, given: float | Bursts, seed: int) -> None:
        self._what = what
        self._things = np.arange(count)
        self._given = given
        self._streams = Streams(seed)
        self._round = -1
        self._bad = np.zeros(count, bool)

    def at(self, k: int) -> Mask:
        """Return the edges or nodes that fail in round k, bool `[count]`."""
        if isinstance(self._given, Bursts):
            self._advance_chains(self._given, k)
            probability = np.where(self._bad, self._given.bad, self._given.good)
        else:
            probability = self._given
        return self._drawn(k)[:, 0] < probability

    def _advance_chains(self, bursts: Bursts, k: int) -> None:
        """Bring the good or bad state of each edge or node to round k. For an earlier round, start again."""
        if k < self._round:
            self._round = -1
        while self._round < k:
            self._round += 1
            # The first state is sampled from the stationary distribution of the Markov chain.
            if self._round == 0:
                chance_of_bad = bursts.p / (bursts.p + bursts.r)
            else:
                chance_of_bad = np.where(self._bad, 1.0 - bursts.r, bursts.p)
            self._bad = self._drawn(self._round)[:, 1] < chance_of_bad

    def _drawn(self, k: int) -> NDArray[np.float64]:
        return self._streams.uniform(self._what, self._things, k, 2)


def with_faults(mixing: WeightSequence, cluster: Cluster, topology: Topology, seed: int) -> WeightSequence:
    """Return the weights of every round without the failed exchanges and the nodes that miss the round.

    Nodes that are unavailable because of `churn` depend on the time. They are removed when the round is simulated.
    """
    if not (cluster.loss or cluster.offline or cluster.churn):
        return mixing
    lost = Outages("lost exchange", topology.m, cluster.loss or 0.0, seed)
    offline = Outages("offline", topology.n, cluster.offline or 0.0, seed)

    def at(k: int):
        failed, away = lost.at(k), offline.at(k)

        def used(receivers: NDArray[np.int64], senders: NDArray[np.int64]) -> Mask:
            edge = edge_numbers(topology.edges, topology.n, receivers, senders)  # -1: a node's own weight
            return ~(failed[edge] | away[receivers] | away[senders])

        return mixing.at(k).only(used)

    # Failures can change the mean of the models if the weights without any failure are not symmetric.
    intact = (mixing.at(k).W for k in range(mixing.period or SAMPLED_ROUNDS))
    return WeightSequence(at, None, may_lose_mean=any(W is not None and not is_symmetric(W) for W in intact))
