"""Federated averaging with two levels of servers, which are nodes of a graph."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, ClassVar, Self

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim import InputError, Route, Rows, Shared, SyncAlgorithm
from fedsim.algorithms.federated import Parts, ServerState, Update, WithEta
from fedsim.algorithms.participation import drawn
from fedsim.algorithms.robust import applied
from fedsim.api.algorithm import Draws, Oracle, Provenance, Setting, checked_members
from fedsim.api.ranges import Count
from fedsim.api.requests import Attacked, Packet, Routed
from fedsim.compression.packets import Decoded

ROUTES = 4  # in a round: to the edge servers, to the cloud, and both ways back


@dataclass
class State:
    """State of hierarchical FedAvg.

    Attributes:
        x: the model of each node's group.
        change: with a robust rule, the row of an edge server has its last result.
        cloud: with `server`, the last model of the cloud.
        moments: state of the cloud's optimiser.
    """

    x: Rows
    change: Rows | None = None
    cloud: Shared | None = None
    moments: Shared | None = None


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

    The other options work as in `fedavg`. `participants` are sampled among all nodes, and the servers work in every
    round. `compress` applies to the messages to the edge servers, and `robust` at these servers, which are honest. A
    group with too few participants keeps its model. `server` is the optimiser of the cloud, which gives each group the
    weight of all its nodes.

    Reference: Liu, Zhang, Song & Letaief, *Client-Edge-Cloud Hierarchical Federated Learning*, ICC 2020.

    Checked against an independent NumPy program, and against the authors' code, on a tiny problem with full batches.
    fedsim needs a graph.
    """

    kind: ClassVar[str] = "hierarchical_fedavg"
    paper: ClassVar[str] = "Liu et al., ICC 2020"
    provenance: ClassVar[Provenance] = "reconstruction"
    needs: ClassVar[tuple[str, ...]] = ("gradient", "laplacian", "no local layers", "no statistics")

    group: Count
    every: Count = 2
    _scales: Any = field(default=None, init=False, repr=False)
    _masses: Any = field(default=None, init=False, repr=False)
    _takes_part: ClassVar[NDArray[np.bool_] | None] = None  # of all nodes in the current round; None: all take part

    # The engine runs all nodes, which send along the edges of the graph.
    cohort = SyncAlgorithm.cohort
    notes = SyncAlgorithm.notes
    constants = SyncAlgorithm.constants

    def resolve(self, setting: Setting) -> Self:
        """Store the weights of the nodes in the objective as `_scales`, and their sum in each group as `_masses`.

        `group` is the size of a group.

        Raises:
            InputError: an edge to a server is missing, or a group is too small for the robust rule. The rule's option
                `bad` is the number of Byzantine clients that it tolerates.
        """
        self._check_edges_to_servers(setting)
        group_starts = np.arange(0, setting.n, self.group)
        last_group_size = setting.n - group_starts[-1]
        if min(last_group_size, self.group) < self.min_clients:
            raise InputError(f"algorithm.robust: the rule needs {self.min_clients} nodes in every group. Reduce bad")
        group_weights = np.add.reduceat(setting.problem.scale, group_starts)
        return super().resolve(setting).derived(_scales=setting.problem.scale, _masses=torch.from_numpy(group_weights))

    def _check_edges_to_servers(self, setting: Setting) -> None:
        """Raise an error unless each node has an edge to its edge server, and each edge server one to node 0."""
        nodes = np.arange(1, setting.n)
        group_starts = nodes - nodes % self.group
        is_edge_server = nodes == group_starts
        servers = np.where(is_edge_server, 0, group_starts)
        # An edge (u, v) is encoded as the number u n + v.
        has_edge = np.isin(servers * setting.n + nodes, setting.edges @ [setting.n, 1])
        if not has_edge.all():
            node = nodes[~has_edge][0]
            raise InputError(f"topology: node {node} has no edge to its server. Use a graph such as complete")

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> State:
        """Start every node at its own point, unless an option needs a model that a server and its clients share.

        That model is the common start, or the mean of the starts (`begin`). If the cloud has an optimiser (`server`),
        the state also keeps the cloud's model and the initial moments of this optimiser (`memory`).
        """
        needs_shared_model = self._sends_changes or self.participants is not None or self.server is not None
        if not needs_shared_model:
            return State(x0)
        x = await self.begin(x0, f)
        cloud = None if self.server is None else x
        return State(x.expand_as(x0).clone(), cloud=cloud, moments=self.memory(x))

    async def round(self, s: State, k: int, f: Oracle, rng: Draws) -> State:
        """Choose the clients, which the engine only does for a single server, and run the common round."""
        chosen = drawn(self.participants, k, f.n, rng, self._base)
        is_client = None if chosen is None else np.isin(np.arange(f.n), checked_members(chosen, f.n))
        return await super(HierarchicalFedAvg, self.derived(_takes_part=is_client)).round(s, k, f, rng)

    def _client_rows(self, f: Oracle) -> NDArray[np.int64]:
        """Return the rows of the participating clients."""
        return np.arange(len(f.nodes)) if self._takes_part is None else np.flatnonzero(self._takes_part[f.nodes])

    def train_clients(self, s: State, k: int, f: Oracle, rng: Draws) -> Update:
        """Train the participating clients, with the custom loss if there is one. All others keep their models."""
        all_take_part = self._takes_part is None
        if all_take_part:
            return super().train_clients(s, k, f, rng)
        rows = self._client_rows(f)
        x = s.x.clone()
        x[rows] = self.with_loss(s, f).train_some(rows, s.x, k, f, rng).x
        return Update(x)

    async def attacked(self, change: torch.Tensor, covers: int = ROUTES) -> torch.Tensor:
        return await Attacked(change, covers, self._takes_part) if self._attacked else change

    async def exchange(self, s: State, message: Parts, f: Oracle) -> tuple[Parts, dict[str, torch.Tensor]]:
        """Send the clients' models, or their changes, to their edge servers, which add them up with their weights.

        Returns:
            The pair of a group's weighted sum of models and its total weight, both in the row of its edge server. Then
            the changed fields of the state: `change` keeps the last results of a robust rule.
        """
        rows = self._client_rows(f)
        sent = await self.sent(message[0], f)  # the only part of the message, after the attack and the compression
        edge_servers = f.nodes - f.nodes % self.group  # the first node of each group
        at_edge = await Route(_weighted(sent, f, rows), edge_servers[rows], rows)
        weights = self._weights_of_senders(at_edge, s, f)
        if self.robust is not None:
            changes, last_results = self._robust_changes(at_edge, s, f)
            return (weights * (s.x + changes), weights), {"change": last_results}
        sums = totals(at_edge)
        if self._sends_changes:
            sums = sums + weights * s.x  # turns the sum of the changes into that of the models
        return (sums, weights), {}

    def _weights_of_senders(self, received: Routed, s: State, f: Oracle) -> torch.Tensor:
        """Return the total weight of the participants of each group, in the row of its edge server, `[rows, 1]`.

        `_scales` has the weight of each node, and `_masses` that of each whole group.
        """
        all_take_part = self._takes_part is None
        if all_take_part:
            group_numbers = f.nodes // self.group  # `group` is the size of a group
            return self._masses[group_numbers, None].to(s.x)
        senders_by_row = np.split(received.source, received.offsets[1:-1])
        return s.x.new_tensor([[self._scales[senders].sum()] for senders in senders_by_row])

    def _robust_changes(self, received: Routed, s: State, f: Oracle) -> tuple[torch.Tensor, torch.Tensor]:
        """Apply the robust rule at each edge server to the changes that it has received. Return two tensors of rows.

        The first has the results of this round, and 0 in rows with too few clients, such as those of ordinary nodes.
        The second has the old result in these rows instead. The rule gets it in the next round.
        """
        assert self.robust is not None
        changes = torch.zeros_like(s.x)
        last = torch.zeros_like(s.x) if s.change is None else s.change.clone()
        for row, sent in enumerate(received.by_row()):
            if len(sent) >= self.min_clients:
                # With a copy of `f.rng`, every edge server gets the same random numbers, whatever its block.
                change = applied(self.robust, sent.cpu(), last[row].cpu(), deepcopy(f.rng))
                changes[row] = last[row] = change.to(s.x.device)
        return changes, last

    def target(self, s: State, received: Parts, f: Oracle) -> tuple[torch.Tensor, dict[str, Any]]:
        """Return the new model of each group, followed by its term in the sum of the cloud, `[rows, 2, dim]`.

        The second result is empty, because no further field of the state changes.
        """
        sums, weights = received
        means = torch.where(weights > 0, sums / weights, s.x)

        all_take_part = self._takes_part is None
        if all_take_part:
            cloud_terms = sums
        else:
            # In the cloud, a group counts with the weight of all its nodes, even if only some took part.
            group_weights = self._masses[f.nodes // self.group, None].to(s.x)
            cloud_terms = group_weights * means
        return torch.stack([means, cloud_terms], dim=1), {}

    async def server_fields(self, s: State, k: int, to: torch.Tensor, f: Oracle) -> dict[str, Any]:
        """Send the models of the edge servers to their groups, and return the changed fields of the state by name.

        In every `every`-th round, the cloud first averages these models. `to` has the model of each group, and that
        model times the group's weight. `s.cloud` is the cloud's last model, or None if it has no optimiser.
        """
        group_models, cloud_terms = to.unbind(dim=1)  # as `target` has stacked them
        server_rows = np.flatnonzero(f.nodes % self.group == 0)  # `group` is the size of a group
        is_cloud_round = (k + 1) % self.every == 0
        if is_cloud_round:
            group_models = group_models.clone()
            group_models[server_rows] = await self._mean_at_cloud(cloud_terms, server_rows)
        x = await self._sent_to_groups(group_models, server_rows, f)
        if not is_cloud_round or s.cloud is None:
            return {"x": x}

        # The server's step needs only the mean, which all nodes now have. So they can compute it in place of the cloud.
        cloud, moments = await self.advance(ServerState(s.cloud, s.moments), k // self.every, x[:1], f)
        return {"x": cloud.expand_as(x).clone(), "cloud": cloud, "moments": moments}

    async def _mean_at_cloud(self, weighted_models: torch.Tensor, server_rows: NDArray[np.int64]) -> torch.Tensor:
        """Send the edge servers' weighted models to the cloud, and return the mean that each of them gets back."""
        cloud_node = np.zeros_like(server_rows)
        at_cloud = await Route(weighted_models[server_rows], cloud_node, server_rows)
        mean = totals(at_cloud) / float(self._masses.sum())
        return await answered(at_cloud, mean)

    async def _sent_to_groups(self, models: torch.Tensor, server_rows: NDArray[np.int64], f: Oracle) -> torch.Tensor:
        """Return the model of each node's edge server. As in FedAvg, only the participants' downloads count."""
        group_size = self.group
        # `members` has the nodes of each group, `[servers, group_size]`. The last group may be smaller.
        members = f.nodes[server_rows, None] + np.arange(group_size)
        exists = members < f.n
        receivers = members[exists]
        sender_rows = np.repeat(server_rows, exists.sum(axis=1))

        items: Any = models[sender_rows]
        if self._takes_part is not None:
            # Messages to nodes that do not take part have a length of 0 bytes.
            model_bytes = f.dim * models.element_size()
            lengths = self._takes_part[receivers] * model_bytes
            items = Decoded(items, lengths)
        return (await Route(items, receivers, sender_rows)).values


def _weighted(sent: torch.Tensor | Packet, f: Oracle, rows: NDArray[np.int64]) -> torch.Tensor | Packet:
    """Return the messages of some rows, multiplied by the weights of their nodes."""
    if isinstance(sent, torch.Tensor):
        return (sent * f.scale.to(sent))[rows]
    return Decoded((sent.dense * f.scale.to(sent.dense))[rows], sent.lengths()[rows])
