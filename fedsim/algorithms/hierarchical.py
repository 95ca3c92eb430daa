"""Federated averaging with two levels of servers, which are nodes of a graph."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, ClassVar, Self

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim import InputError, Route, Rows, Shared, SyncAlgorithm
from fedsim.algorithms.aggregation import Parts
from fedsim.algorithms.federated import ServerState, Update
from fedsim.algorithms.on_gradients import WithEta
from fedsim.algorithms.participation import drawn
from fedsim.algorithms.robust import applied
from fedsim.api.algorithm import Draws, Oracle, Provenance, Setting, checked_members
from fedsim.api.ranges import Count
from fedsim.api.requests import Attacked, Packet, Routed
from fedsim.compression.derived import Coded
from fedsim.compression.packets import Decoded, numbers, raw

ROUTES = 4  # in a round: to the edge servers, to the cloud, and both ways back
CLOUD = 0  # the node that is also the cloud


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
    _node_weights: Any = field(default=None, init=False, repr=False)
    _group_weights: Any = field(default=None, init=False, repr=False)
    _takes_part: ClassVar[NDArray[np.bool_] | None] = None  # of all nodes in the current round; None: all take part

    # The engine runs all nodes, which send along the edges of the graph.
    cohort = SyncAlgorithm.cohort
    notes = SyncAlgorithm.notes
    constants = SyncAlgorithm.constants

    def resolve(self, setting: Setting) -> Self:
        """Store the weights of the nodes in the objective, and their sum in each group of `self.group` nodes.

        Raises:
            InputError: an edge to a server is missing, or a group is too small for the robust rule.
        """
        # Every node but the cloud needs an edge to the server above it.
        nodes = np.arange(1, setting.n)
        edge_servers = self._edge_servers_of(nodes)
        server_above = np.where(nodes == edge_servers, CLOUD, edge_servers)
        # An edge (u, v) with u < v is encoded as the number u n + v.
        needed_edges = server_above * setting.n + nodes
        existing_edges = setting.edges[:, 0] * setting.n + setting.edges[:, 1]
        has_edge = np.isin(needed_edges, existing_edges)
        if not has_edge.all():
            node = nodes[~has_edge][0]
            raise InputError(f"topology: node {node} has no edge to its server. Use a graph such as complete")

        group_starts = np.arange(0, setting.n, self.group)
        last_group_size = setting.n - group_starts[-1]
        if min(last_group_size, self.group) < self.min_clients:
            raise InputError(f"algorithm.robust: the rule needs {self.min_clients} nodes in every group. Reduce bad")

        node_weights = setting.problem.scale
        group_weights = np.add.reduceat(node_weights, group_starts)
        resolved = super().resolve(setting)
        return resolved.derived(_node_weights=node_weights, _group_weights=torch.from_numpy(group_weights))

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> State:
        """Start every node at its own point, unless an option needs a model that all nodes share."""
        cloud_has_optimiser = self.server is not None
        needs_shared_model = self._sends_changes or self.participants is not None or cloud_has_optimiser
        if not needs_shared_model:
            return State(x0)
        shared_start = await self.begin(x0, f)  # the common start, or the mean of the starts
        cloud_model = shared_start if cloud_has_optimiser else None
        initial_moments = self.memory(shared_start)  # of the cloud's optimiser, or None
        return State(shared_start.expand_as(x0).clone(), cloud=cloud_model, moments=initial_moments)

    async def round(self, s: State, k: int, f: Oracle, rng: Draws) -> State:
        """Sample the participating clients, and run the round of the base class with them.

        The engine cannot select them through `cohort`, because it only does that for a single server. Instead, the
        round runs on a copy of this algorithm, whose `_takes_part` tells all its stages who takes part.
        """
        chosen = drawn(self.participants, k, f.n, rng, self._base)
        takes_part = None if chosen is None else np.isin(np.arange(f.n), checked_members(chosen, f.n))
        with_participants = self.derived(_takes_part=takes_part)
        # This is `super().round`, but with the copy as `self`.
        return await super(HierarchicalFedAvg, with_participants).round(s, k, f, rng)

    # The stages of a round, in the order in which the base class calls them

    def train_clients(self, s: State, k: int, f: Oracle, rng: Draws) -> Update:
        """Train the participating clients. All others keep their models."""
        if self._takes_part is None:
            return super().train_clients(s, k, f, rng)
        rows = self._client_rows(f)
        x = s.x.clone()
        trainer = self.with_loss(s, f)  # uses the custom loss if there is one, as `super().train_clients` does
        x[rows] = trainer.train_some(rows, s.x, k, f, rng).x
        return Update(x)

    async def attacked(self, change: torch.Tensor, covers: int = ROUTES) -> torch.Tensor:
        """Forge the changes of Byzantine participants. The engine does not attack the next `covers` routes again."""
        return await Attacked(change, covers, self._takes_part) if self._attacked else change

    async def exchange(self, s: State, message: Parts, f: Oracle) -> tuple[Parts, dict[str, torch.Tensor]]:
        """Send the clients' models, or their changes, to their edge servers, which add them up with their weights.

        The result is `((weighted sums of models, total weights), changed fields of the state)`. A group's sum and
        weight are in the row of its edge server.
        """
        rows = self._client_rows(f)
        # `sent` only attacks and compresses, whereas `Route` sends. Further parts of a message are not used.
        uploads = await self.sent(message[0], f)
        edge_servers = self._edge_servers_of(f.nodes[rows])
        received = await Route(_weighted_messages(uploads, f, rows), to=edge_servers, source=rows)

        # An edge server has received `w_i model_i` or `w_i change_i` from each participant i. It needs `sum_i w_i`.
        if self._takes_part is None:
            total_weights = self._weights_of_whole_groups(f).to(s.x)
        else:
            weights = np.zeros((len(f.nodes), 1))
            for row, items in _items_of_receivers(received):
                weights[row] = self._node_weights[received.source[items]].sum()
            total_weights = torch.from_numpy(weights).to(s.x)

        if self.robust is not None:
            # Every client counts as having made the change that the rule returns.
            changes, latest_changes = self._robust_changes(received, s, f)
            return (total_weights * (s.x + changes), total_weights), {"change": latest_changes}
        model_sums = totals(received)
        if self._sends_changes:
            # As model_i = change_i + x, the sum still lacks (sum_i w_i) x.
            model_sums = model_sums + total_weights * s.x
        return (model_sums, total_weights), {}

    def _robust_changes(self, received: Routed, s: State, f: Oracle) -> tuple[torch.Tensor, torch.Tensor]:
        """Apply the robust rule at each edge server to the changes that it has received, if they are enough.

        Returns:
            The results of this round, which are 0 with too few clients, and the latest results from any round, from
            which the rule may start in the next one. Both are `[rows, dim]`.
        """
        assert self.robust is not None
        results_now = torch.zeros_like(s.x)
        latest_results = torch.zeros_like(s.x) if s.change is None else s.change.clone()
        for row, items in _items_of_receivers(received):
            client_changes = received.values[items]
            if len(client_changes) >= self.min_clients:
                previous_result = latest_results[row].cpu()
                # With a copy of `f.rng`, every edge server gets the same random numbers, whatever its block.
                result = applied(self.robust, client_changes.cpu(), previous_result, deepcopy(f.rng))
                results_now[row] = latest_results[row] = result.to(s.x.device)
        return results_now, latest_results

    def target(self, s: State, received: Parts, f: Oracle) -> tuple[torch.Tensor, dict[str, Any]]:
        """Return each group's new model in two forms, stacked as `[rows, 2, dim]`, and no changed state fields.

        `server_fields` gets this tensor. It sends the first form, the plain model, to the group. It sends the second
        form, the model times the weight of the whole group, to the cloud. Only the rows of the edge servers matter.
        """
        weighted_sums, participant_weights = received  # both are sums over the participants of a group
        has_participants = participant_weights > 0
        models = torch.where(has_participants, weighted_sums / participant_weights, s.x)
        if self._takes_part is None:
            weighted_models = weighted_sums  # the participants are the whole group
        else:
            weighted_models = self._weights_of_whole_groups(f).to(s.x) * models
        return torch.stack([models, weighted_models], dim=1), {}

    async def server_fields(self, s: State, k: int, to: torch.Tensor, f: Oracle) -> dict[str, Any]:
        """Send the models of the edge servers to their groups, and return the new state fields by name.

        Once in `self.every` rounds, the cloud first replaces the model of every edge server by the mean of all groups.

        `to [rows, 2, dim]` comes from `target`. The row of an edge server has its group's model, and that model times
        the group's weight. The other rows are not used.
        """
        models, weighted_models = to.unbind(dim=1)
        server_rows = np.flatnonzero(f.nodes % self.group == 0)
        is_cloud_round = (k + 1) % self.every == 0
        if is_cloud_round:
            models = models.clone()
            models[server_rows] = await self._mean_at_cloud(weighted_models, server_rows)
        x = await self._send_to_groups(models, server_rows, f)

        # The cloud only keeps a model, `s.cloud`, if it has an optimiser.
        if not is_cloud_round or s.cloud is None:
            return {"x": x}
        # A real cloud would take its step before it sends. Here, the nodes compute that step from the mean that they
        # all have received, which gives the same model with messages of the same size.
        cloud, moments = await self.advance(ServerState(s.cloud, s.moments), k // self.every, x[:1], f)
        return {"x": cloud.expand_as(x).clone(), "cloud": cloud, "moments": moments}

    async def _mean_at_cloud(self, weighted_models: torch.Tensor, server_rows: NDArray[np.int64]) -> torch.Tensor:
        """Send the edge servers' weighted models to the cloud, and return the mean that each of them gets back."""
        received = await Route(weighted_models[server_rows], to=np.full_like(server_rows, CLOUD), source=server_rows)
        # The cloud's row has the mean, and all other rows are 0.
        means = totals(received) / float(self._group_weights.sum())
        return await answered(received, means)

    async def _send_to_groups(self, models: torch.Tensor, server_rows: NDArray[np.int64], f: Oracle) -> torch.Tensor:
        """Let each edge server send its row of `models` to all nodes of its group. Return the model of each node."""
        members = f.nodes[server_rows, None] + np.arange(self.group)  # [servers, group]
        exists = members < f.n  # the last group may be smaller
        receivers = members[exists]
        sender_rows = np.repeat(server_rows, exists.sum(axis=1))

        downloads: torch.Tensor | Packet = models[sender_rows]
        if self._takes_part is not None:
            # Every node gets its model. But as in FedAvg, only the participants' downloads count.
            model_bytes = f.dim * models.element_size()
            downloads = Decoded(downloads, lengths=self._takes_part[receivers] * model_bytes)
        received = await Route(downloads, to=receivers, source=sender_rows)
        return received.values  # `[rows, dim]`, because each node has received exactly one model

    # Groups and participants

    def _edge_servers_of(self, nodes: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the first node of each node's group."""
        return nodes - nodes % self.group

    def _weights_of_whole_groups(self, f: Oracle) -> torch.Tensor:
        """Return for each node the total weight of all nodes in its group, `[rows, 1]`."""
        return self._group_weights[f.nodes // self.group, None]

    def _client_rows(self, f: Oracle) -> NDArray[np.int64]:
        """Return the rows of the participating clients."""
        return np.arange(len(f.nodes)) if self._takes_part is None else np.flatnonzero(self._takes_part[f.nodes])


def _weighted_messages(sent: torch.Tensor | Packet, f: Oracle, rows: NDArray[np.int64]) -> torch.Tensor | Packet:
    """Return the messages of some rows, multiplied by the weights of their nodes."""
    if isinstance(sent, torch.Tensor):
        return (sent * f.scale.to(sent))[rows]
    weights = f.scale.to(sent.dense)

    def encode(item: int) -> bytes:
        return raw(weights[rows[item]]) + sent.encode(int(rows[item]))

    def decode(body: bytes) -> NDArray:
        weight = numbers(body[: weights.itemsize], weights.dtype)
        return (torch.tensor(sent.decode(body[weights.itemsize :])) * weight).numpy()

    return Coded((sent.dense * weights)[rows], sent.lengths()[rows], encode, decode)


def totals(received: Routed) -> torch.Tensor:
    """Return the sum of the items that each row has received, `[rows, dim]`."""
    n_rows = len(received.offsets) - 1
    sums = received.values.new_zeros(n_rows, *received.values.shape[1:])
    for row, items in _items_of_receivers(received):
        sums[row] = received.values[items].sum(dim=0)
    return sums


async def answered(received: Routed, v: torch.Tensor) -> torch.Tensor:
    """Let every node reply to each item that it has received, with its own row of v. Return the replies that arrive."""
    n_items_by_row = np.diff(received.offsets)
    # Each item gets one reply. If three nodes have received 2, 0 and 1 items, the replying rows are [0, 0, 2].
    replying_rows = np.repeat(np.arange(len(v)), n_items_by_row)
    replies = await Route(v[replying_rows], to=received.source, source=replying_rows)
    return replies.values


def _items_of_receivers(received: Routed) -> Iterator[tuple[int, slice]]:
    """Yield each row that has received items, with their range. Only servers receive any, so most rows are skipped."""
    offsets = received.offsets
    for row in np.flatnonzero(np.diff(offsets)).tolist():
        yield row, slice(offsets[row], offsets[row + 1])
