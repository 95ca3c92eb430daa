"""Federated averaging with two levels of servers, which are nodes of a graph."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, ClassVar, Self

import numpy as np
import torch

from fedsim import InputError, Route, Rows, SyncAlgorithm
from fedsim.algorithms.federated import WithEta
from fedsim.algorithms.robust import applied
from fedsim.api.algorithm import Draws, Oracle, Provenance, Setting
from fedsim.api.ranges import Count
from fedsim.api.requests import Routed


@dataclass
class State:
    """The model of each node. With a robust rule, the row of an edge server in `change` has its last result."""

    x: Rows
    change: Rows | None = None


def totals(received: Routed) -> torch.Tensor:
    """Return the sum of the items that each row has received, `[rows, dim]`."""
    return torch.stack([items.sum(dim=0) for items in received.by_row()])


async def answered(received: Routed, v: torch.Tensor) -> torch.Tensor:
    """Send each row of v to the nodes from which it has received an item, and return the items that arrive."""
    rows = np.repeat(np.arange(len(v)), np.diff(received.offsets))
    return (await Route(v[rows], received.source, rows)).values


@dataclass(frozen=True, kw_only=True)
class HierarchicalFedAvg(WithEta):
    """Federated averaging with edge servers, which average their groups often, and a cloud, which averages rarely.

    Use it if links within groups are cheaper than those between them. Consecutive nodes form a group, whose first node
    is also its edge server. Node 0 is also the cloud. The topology needs edges from all nodes to their edge servers,
    and from these to node 0, as in `complete`. Every round has local steps and a mean within each group. In every
    `every`-th round, the mean is that of all nodes.

    Attributes:
        group: number of nodes in a group. The last group may be smaller.
        every: number of rounds from one mean at the cloud to the next.

    Local training, weights and attacks work as in `fedavg`. A robust rule applies at the edge servers, and the servers
    themselves are honest.

    Reference: Liu, Zhang, Song & Letaief, *Client-Edge-Cloud Hierarchical Federated Learning*, ICC 2020.

    Checked against an independent NumPy program, and against the authors' code, on a tiny problem with full batches.
    fedsim has no sampling of clients, and needs a graph.
    """

    kind: ClassVar[str] = "hierarchical_fedavg"
    paper: ClassVar[str] = "Liu et al., ICC 2020"
    provenance: ClassVar[Provenance] = "reconstruction"
    needs: ClassVar[tuple[str, ...]] = ("gradient", "laplacian", "no local layers", "no statistics")
    lacks: ClassVar[Mapping[str, str]] = {
        "participants": "its servers are nodes, which must take part in every round",
        "server": "it has no common model between the rounds of the cloud",
        "compress": "messages to chosen nodes cannot be packets",
    }

    group: Count
    every: Count = 2
    participants: None = field(default=None, init=False)
    server: None = field(default=None, init=False)
    compress: None = field(default=None, init=False)
    _masses: Any = field(default=None, init=False, repr=False)

    # All nodes take part, and send along the edges of the graph.
    cohort = SyncAlgorithm.cohort
    notes = SyncAlgorithm.notes
    constants = SyncAlgorithm.constants

    def resolve(self, setting: Setting) -> Self:
        nodes = np.arange(1, setting.n)
        servers = np.where(nodes % self.group, nodes - nodes % self.group, 0)
        missing = nodes[~np.isin(servers * setting.n + nodes, setting.edges @ [setting.n, 1])]
        if len(missing):
            raise InputError(f"topology: node {missing[0]} has no edge to its server. Use a graph such as complete")
        firsts = np.arange(0, setting.n, self.group)
        if setting.n - firsts[-1] < self.min_clients or self.group < self.min_clients:
            raise InputError(f"algorithm.robust: the rule needs {self.min_clients} nodes in every group. Reduce bad")
        masses = np.add.reduceat(setting.problem.scale, firsts)
        return super().resolve(setting).derived(_masses=torch.from_numpy(masses))

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> State:
        return State(x0)

    async def round(self, s: State, k: int, f: Oracle, rng: Draws) -> State:
        has_cloud = (k + 1) % self.every == 0
        servers = f.nodes - f.nodes % self.group
        masses = self._masses[f.nodes // self.group, None].to(s.x)
        x = self.train_clients(s, k, f, rng).x
        if self._attacked:
            x = s.x + await self.attacked(x - s.x, covers=4 if has_cloud else 2)
        at_edge = await Route(x * f.scale.to(x), servers, np.arange(len(x)))
        change = None if self.robust is None else self._robust_changes(at_edge, s, rng)
        sums = totals(at_edge) if change is None else masses * (s.x + change)
        # A group without any weight keeps its model.
        means = torch.where(masses > 0, sums / masses, s.x)
        if has_cloud:
            rows = np.flatnonzero(f.nodes == servers)
            at_cloud = await Route(sums[rows], np.zeros_like(rows), rows)
            means[rows] = await answered(at_cloud, totals(at_cloud) / float(self._masses.sum()))
        return State(await answered(at_edge, means), change)

    def _robust_changes(self, received: Routed, s: State, rng: Draws) -> torch.Tensor:
        """Return the result of the robust rule for every edge server, and 0 for all other nodes."""
        assert self.robust is not None
        changes = torch.zeros_like(s.x)
        last = changes if s.change is None else s.change
        # Every edge server gets the same random numbers, whatever its block.
        for row, models in enumerate(received.by_row()):
            if len(models):
                change = applied(self.robust, (models - s.x[row]).cpu(), last[row].cpu(), deepcopy(rng))
                changes[row] = change.to(s.x.device)
        return changes
