"""Federated averaging with two levels of servers, which are nodes of a graph."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Self

import numpy as np
import torch

from fedsim import InputError, Route, Rows, Sampling, StepSize, SyncAlgorithm
from fedsim.api.algorithm import Draws, Oracle, Provenance, Setting
from fedsim.api.ranges import Count
from fedsim.api.requests import Routed


@dataclass
class State:
    """The model of each node."""

    x: Rows


def totals(received: Routed) -> torch.Tensor:
    """Return the sum of the items that each row has received, `[rows, dim]`."""
    return torch.stack([items.sum(dim=0) for items in received.by_row()])


async def answered(received: Routed, v: torch.Tensor) -> torch.Tensor:
    """Send each row of v to the nodes from which it has received an item, and return the items that arrive."""
    rows = np.repeat(np.arange(len(v)), np.diff(received.offsets))
    return (await Route(v[rows], received.source, rows)).values


@dataclass(frozen=True)
class HierarchicalFedAvg(SyncAlgorithm):
    """Federated averaging with edge servers, which average their groups often, and a cloud, which averages rarely.

    Use it if links within groups are cheaper than those between them. Consecutive nodes form a group, whose first node
    is also its edge server. Node 0 is also the cloud. The topology needs edges from all nodes to their edge servers,
    and from these to node 0, as in `complete`. Every round has local steps and a mean within each group. In every
    `every`-th round, the mean is that of all nodes.

    Attributes:
        eta: step size, a number or a schedule.
        group: number of nodes in a group. The last group may be smaller.
        local_steps: number of gradient steps of a client in a round.
        every: number of rounds from one mean at the cloud to the next.
        batch: sampling of records for stochastic gradients, such as `{size: 8}`. By default, gradients use all records.

    Reference: Liu, Zhang, Song & Letaief, *Client-Edge-Cloud Hierarchical Federated Learning*, ICC 2020.

    Checked against an independent NumPy program, and against the authors' code, on a tiny problem with full batches.
    fedsim has no sampling of clients and no momentum, and needs a graph.

    Differences from the authors' code: that code weights the models by their numbers of records, whereas
    `problem.weights` scales the gradients in fedsim. Both agree for clients of equal size.
    """

    kind: ClassVar[str] = "hierarchical_fedavg"
    paper: ClassVar[str] = "Liu et al., ICC 2020"
    provenance: ClassVar[Provenance] = "reconstruction"
    needs: ClassVar[tuple[str, ...]] = ("gradient", "laplacian", "no local layers", "no statistics")

    eta: StepSize
    group: Count
    local_steps: Count = 1
    every: Count = 2
    batch: Sampling | None = None

    def resolve(self, setting: Setting) -> Self:
        nodes = np.arange(1, setting.n)
        servers = np.where(nodes % self.group, nodes - nodes % self.group, 0)
        missing = nodes[~np.isin(servers * setting.n + nodes, setting.edges @ [setting.n, 1])]
        if len(missing):
            raise InputError(f"topology: node {missing[0]} has no edge to its server. Use a graph such as complete")
        return super().resolve(setting)

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> State:
        return State(x0)

    async def round(self, s: State, k: int, f: Oracle, rng: Draws) -> State:
        x = s.x
        servers = f.nodes - f.nodes % self.group
        for _ in range(self.local_steps):
            g = f.gradient(x, self.batch, rng)
            x = x - self.eta * g
        at_edge = await Route(x, servers, np.arange(len(x)))
        sums = totals(at_edge)
        means = sums / torch.from_numpy(np.minimum(self.group, f.n - servers))[:, None].to(x)
        if (k + 1) % self.every == 0:
            rows = np.flatnonzero(f.nodes == servers)
            at_cloud = await Route(sums[rows], np.zeros_like(rows), rows)
            means[rows] = await answered(at_cloud, totals(at_cloud) / f.n)
        return State(await answered(at_edge, means))
