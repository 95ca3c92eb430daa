"""Byzantine nodes: an attack replaces the messages that they send.

The adversary knows the messages of all honest nodes, and its own communication is not counted. If no honest node sends,
it uses the last honest messages of the same request, and before there are any, the true messages of its own nodes.
Metrics and the optimum that they refer to leave the Byzantine nodes out (`fedsim/runtime/observing/metrics.py`).

An algorithm can declare what is attacked (`Attacked`), as the common federated round does for the change of the model.
Otherwise, the attack replaces every message as it is sent. A forged packet then has the length of the one that it
replaces, but any values, even those that its encoding cannot express. So the adversary is at least as strong as a real
one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from inspect import signature
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.requests import Attacked, Gather, Mix, Route, Serve, ToServer, WithValues
from fedsim.components import registry
from fedsim.compression.packets import Decoded
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.network.request_rows import dense, rows_for_receivers
from fedsim.engine.sums import tree_sum
from fedsim.errors import RunError, Unsupported

if TYPE_CHECKING:
    from fedsim.api.byzantine import Attack

Nodes = NDArray[np.int64]
CHECKPOINT_PREFIX = "adversary."  # prefix of the last honest messages in a checkpoint
# Uploads count as whole models if they are more than this many times nearer to the server's model than to 0.
_NEARNESS_OF_MODELS = 4


class _Forgery(NamedTuple):
    """The forged and the true messages that the node in one row of a block gets over some edges."""

    row: int
    edges: NDArray[np.int64]
    forged: torch.Tensor
    true: torch.Tensor


def _gathered_with(forgeries: Iterator[_Forgery], honest_answer: Any) -> Any:
    """Return the answer to a `Gather`, with forged messages in place of the true ones."""
    values = honest_answer.values.clone()
    for forgery in forgeries:
        values[forgery.edges] = forgery.forged.to(values.device)
    return replace(honest_answer, values=values)


def _mixed_with(forgeries: Iterator[_Forgery], honest_mixture: torch.Tensor, edge_weights: NDArray) -> torch.Tensor:
    """Return the answer to a `Mix`, corrected by the weighted differences between forged and true messages."""
    mixture = honest_mixture.clone()
    for forgery in forgeries:
        changes = torch.from_numpy(edge_weights[forgery.edges])[:, None] * (forgery.forged - forgery.true)
        mixture[forgery.row] += changes.sum(dim=0).to(mixture)
    return mixture


def _with_values(requests: list[Any], values: Sequence[Any], **changes: Any) -> list[Any]:
    """Return each block's request with its new `values`, and with the `changes` of other fields.

    If the requests send compressed packets, the new values cost as many bytes as these packets.
    """
    if not isinstance(requests[0].v, torch.Tensor):
        values = [Decoded(v, request.v.lengths()) for v, request in zip(values, requests, strict=True)]
    return [replace(request, v=v, **changes) for request, v in zip(requests, values, strict=True)]


def _check_forged_shape(forged: Any, byzantine: torch.Tensor) -> None:
    """Raise RunError unless a custom attack has returned a row for each Byzantine message, or one for all."""
    allowed_shapes = (byzantine.shape, byzantine.shape[1:], byzantine[:1].shape)
    if not isinstance(forged, torch.Tensor) or forged.shape not in allowed_shapes:
        raise RunError(f"adversary.kind: the function must return a tensor {list(byzantine.shape)}, or one row for all")


def _message_index_of(nodes: Nodes, senders: Nodes) -> NDArray[np.int64]:
    """Return the index of each node in the sorted list `senders`. A node that is not in it gets some valid index."""
    last_index = len(senders) - 1
    return senders.searchsorted(nodes).clip(max=last_index)


def _places_among(all_senders: Nodes, senders: Nodes) -> NDArray[np.int64]:
    """Return the index of each of this rank's messages in the list of all ranks' messages.

    The arguments have the sender of each message. `all_senders` is sorted, and the messages of one sender keep their
    order. With `all_senders = [0, 2, 5, 5]` and `senders = [5, 2, 5]`, the result is `[2, 1, 3]`.
    """
    first_place_of_sender = all_senders.searchsorted(senders)
    return first_place_of_sender + _n_earlier_occurrences(senders)


def _n_earlier_occurrences(nodes: Nodes) -> NDArray[np.int64]:
    """Return for each entry how often its node occurs earlier in the list: `[5, 2, 5]` gives `[0, 0, 1]`."""
    order = np.argsort(nodes, kind="stable")
    sorted_nodes = nodes[order]
    # Sorting puts equal nodes into one group. The count of an entry is its distance from the start of its group.
    group_starts = sorted_nodes.searchsorted(sorted_nodes)
    sorted_counts = np.arange(len(nodes)) - group_starts
    counts = np.empty(len(nodes), np.int64)
    counts[order] = sorted_counts  # Undo the sorting.
    return counts


def _requested_facts(custom_attack: Callable[..., torch.Tensor]) -> list[str]:
    """Return the facts, such as `round`, that an attack names as parameters after its three positional ones."""
    return list(signature(custom_attack).parameters)[3:]


def _network_without_communication() -> Any:
    """Return a stand-in for the network, which sums and gathers only the rows that it is given."""
    return SimpleNamespace(total=tree_sum, gather_rows_by_node=lambda rows, senders: (rows.clone(), senders))


class Adversary(Feature):
    """Carries out an attack. The file of a custom one is in the folder `base`."""

    name: ClassVar[str] = "adversary"

    def __init__(self, attack: Attack, base: Path = Path()) -> None:
        self._attack = attack
        self._custom_attack: Callable[..., torch.Tensor] | None = None
        assert attack.kind is not None
        if callable(attack.kind) or ":" in attack.kind:  # a custom function, or its name as `file.py:function`
            self._custom_attack = registry.find("adversary", attack.kind, base)
        self._attack_keywords = [] if self._custom_attack is None else _requested_facts(self._custom_attack)
        self._round = -1
        self._request_number = 0  # counts the attacked requests of this round
        self._n_requests_forged_in_advance = 0  # how many of the next requests send values that are already forged
        # If no honest node sends, the attack uses earlier honest messages, or their statistics.
        # Their key is the text "<number of the request in its round>.<length of a message>".
        self._honest_of_earlier_rounds: dict[str, torch.Tensor] = {}
        self._honest_of_this_round: dict[str, torch.Tensor] = {}  # the same for the current round
        # The remaining attributes only decide which notes the result gets.
        self._sends_running_statistics = False
        self._custom_algorithm_name: str | None = None  # the name of the algorithm, if a user has written it
        self._has_forged_whole_models = False
        self._server_model: torch.Tensor | None = None  # the server's model in a round of a custom method

    def join(self, run: Run) -> None:
        """Attach the adversary to a run: find the Byzantine nodes, and collect facts for the result's notes."""
        self._network = run.network
        self._is_byzantine = self._attack.bad(run.layout.n)
        n_sent_buffers = run.problem.buffers - run.problem.local_buffers  # such as the statistics of batch norm
        self._sends_running_statistics = n_sent_buffers > 0
        is_built_in = registry.comes_with_fedsim(run.algorithm)
        self._custom_algorithm_name = None if is_built_in else run.algorithm.called
        n_personal_parameters = run.problem.local_dim
        self._sent_dim = run.problem.dim - n_personal_parameters

    def begin_round(self, k: int) -> None:
        self._round = k
        self._request_number = self._n_requests_forged_in_advance = 0
        self._honest_of_this_round = {}

    def begin_blocks(self, oracles: Sequence[Any], cohort: Any) -> None:
        """Keep the server's model if the algorithm is a custom one, to notice when clients upload whole models."""
        self._server_model = oracles[0].server if self._custom_algorithm_name else None

    def _look_like_models(self, uploads: torch.Tensor) -> bool:
        """Return whether uploads are much nearer to the server's model than to 0. This only leads to a note."""
        if self._server_model is None or uploads.shape[1] != self._sent_dim:
            return False
        distance_to_server_model = (uploads - self._server_model[:, : self._sent_dim]).norm()
        return bool(_NEARNESS_OF_MODELS * distance_to_server_model < uploads.norm())

    def end_round(self) -> None:
        self._server_model = None
        self._honest_of_earlier_rounds |= self._honest_of_this_round

    def save(self) -> Mapping[str, NDArray]:
        return {CHECKPOINT_PREFIX + key: rows.numpy(force=True) for key, rows in self._honest_of_earlier_rounds.items()}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        self._honest_of_earlier_rounds = {
            name.removeprefix(CHECKPOINT_PREFIX): torch.from_numpy(rows.copy())
            for name, rows in saved.items()
            if name.startswith(CHECKPOINT_PREFIX)
        }

    def notes(self) -> Sequence[str]:
        """Return notes for the result if the attack is weaker or stronger than a user may expect.

        It is weaker if models send running statistics, which are not forged. It is stronger if a custom algorithm
        uploads whole models instead of their changes.
        """
        notes = []
        if self._sends_running_statistics:
            notes += ["adversary: the attack forges parameters, but not the running statistics that are sent with them"]
        if self._has_forged_whole_models and self._custom_algorithm_name:
            notes += [
                f"adversary: the attack forges the messages of {self._custom_algorithm_name} as they are sent. If these"
                " are models, it is far stronger than in fedavg, where it forges their changes. To declare this, write"
                " `change = await Attacked(change)` before the request"
            ]
        return notes

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Replace the rows of Byzantine nodes in everything that is sent between nodes or to a server.

        With the request `Attacked`, an algorithm has its values forged before it sends them. The requests that then
        send these values are not attacked a second time.
        """
        first = requests[0]
        if not isinstance(first, WithValues):
            return pass_on(requests)
        self._refuse_byzantine_server(first)
        if isinstance(first, Attacked):
            self._n_requests_forged_in_advance = first.covers
            return self._answer_with_attack(requests, pass_on)
        if self._n_requests_forged_in_advance:
            self._n_requests_forged_in_advance -= 1
            return pass_on(requests)
        return self._answer_with_attack(requests, pass_on)

    def _answer_with_attack(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Forge the messages of the Byzantine nodes in these requests, and return the answers."""
        self._request_number += 1
        if isinstance(requests[0], Route):  # A node may send any number of items here, instead of one row.
            return pass_on(self._with_forged_items(requests))
        return self._answer_with_forged_rows(requests, pass_on)

    def _refuse_byzantine_server(self, request: WithValues) -> None:
        """Raise Unsupported if a Byzantine node would be the server of this request."""
        if isinstance(request, Serve) and request.at is not None and self._is_byzantine[request.at]:
            raise Unsupported(f"adversary.nodes: node {request.at} is a part of the server. List other nodes")

    def _answer_with_forged_rows(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Answer requests that have one row for each node, with forged rows in place of the Byzantine ones."""
        first = requests[0]
        # The attack forges the vectors that receivers compute with. If nodes send compressed changes of their vectors,
        # it thus forges the whole vectors, and not the changes.
        true_rows = [rows_for_receivers(request) for request in requests]
        self._note_upload_of_models(first, true_rows[0])

        attack_differs_by_receiver = "receiver" in self._attack_keywords
        if attack_differs_by_receiver and isinstance(first, Mix | Gather):
            # The network sends one row to all neighbours. So it sends the true rows, and its answers are corrected.
            return self._corrected_for_each_receiver(first, torch.cat(true_rows), answers=pass_on(requests))

        return self._pass_on_forged(requests, true_rows, pass_on)

    def _note_upload_of_models(self, request: Any, rows: torch.Tensor) -> None:
        """Record if a request uploads whole models. The result then gets a note that the attack is unusually strong."""
        if isinstance(request, ToServer) and self._look_like_models(rows):
            self._has_forged_whole_models = True

    def _pass_on_forged(self, requests: list[Any], true_rows: list[torch.Tensor], pass_on: PassOn) -> list[Any]:
        """Forge the Byzantine rows, alike for all receivers. Pass the requests on, and return the answers."""
        forged = self.replaced(torch.cat(true_rows), self._network.nodes, self._sender_mask(requests))
        forged_by_block = forged.split([len(rows) for rows in true_rows])
        if requests[0].copies is None:
            return pass_on(_with_values(requests, forged_by_block))
        # With compression, receivers would use their copies of the true rows. Drop these, so they use the forged ones.
        return pass_on(_with_values(requests, forged_by_block, copies=None))

    def _sender_mask(self, requests: list[Any]) -> NDArray[np.bool_]:
        """Return a mask of this rank's nodes that send a message, which the adversary therefore knows.

        Nodes send nothing if they are absent in this round, are outside the request's mask, or have the weight 0.
        """
        first = requests[0]
        nodes = self._network.nodes
        sends = np.ones(len(nodes), bool)
        for takes_part in (self._network.here, first.rows):  # masks over the nodes of all ranks
            if takes_part is not None:
                sends &= takes_part[nodes]
        if first.weight is not None:
            weights = torch.cat([request.weight for request in requests])
            sends &= (weights != 0).cpu().numpy()
        return sends

    def controls(self, node: int) -> bool:
        """Return whether a node is Byzantine."""
        assert isinstance(self._attack.nodes, list)
        return node in self._attack.nodes

    def at_server(self, updates: torch.Tensor, clients: Nodes, n: int, version: int) -> torch.Tensor:
        """Return the `updates` that an asynchronous server has received, with the Byzantine ones forged.

        An asynchronous run has no rounds, so each call acts as one round.

        Args:
            updates, clients: a row for each client that has sent, and the sorted ids of these clients.
            n: the number of all clients.
            version: the version of the server's model. The attack takes it as the number of the round.
        """
        self._network = _network_without_communication()  # Every process already has all the updates.
        self._is_byzantine = self._attack.bad(n)
        self.begin_round(version)
        all_clients_send = np.ones(len(clients), bool)
        forged = self.replaced(updates, clients, sends=all_clients_send)
        self.end_round()
        return forged

    def replaced(self, v: torch.Tensor, nodes: Nodes, sends: NDArray[np.bool_]) -> torch.Tensor:
        """Return the messages `v [rows, dim]` of these nodes, with those of Byzantine nodes forged.

        The attack only learns from the rows in the mask `sends`. Other rows are returned too, but are never sent.
        """
        if self._attack.kind == "sign_flip":
            forged = -self._attack.strength * v
        elif self._custom_attack is not None:
            forged = self._rows_of_custom_attack(v, nodes, sends)  # a row for each node
        else:
            forged = self._row_of_statistical_attack(v, nodes, sends)  # one row for all Byzantine nodes
        if forged is None:  # There is nothing to forge, or no message to base a forgery on.
            return v
        is_byzantine = torch.from_numpy(self._is_byzantine[nodes])[:, None].to(v.device)
        return torch.where(is_byzantine, forged, v)

    def _rows_of_custom_attack(self, v: torch.Tensor, nodes: Nodes, sends: NDArray[np.bool_]) -> torch.Tensor | None:
        """Return the messages `v` of this rank's `nodes` after the user's attack, or None if no Byzantine node sends.

        The mask `sends` marks the nodes that send. The others get an arbitrary row, which no other node will receive.
        """
        # The attack gets the sent messages of all ranks, sorted by sender.
        all_messages, all_senders = self._network.gather_rows_by_node(v[torch.from_numpy(sends)], nodes[sends])
        if not self._is_byzantine[all_senders].any():
            self._remember_honest_messages(all_messages, all_senders)  # The attack may need them in a later round.
            return None
        attacked_messages = self._apply_custom_attack(all_messages, all_senders, receiver=None)
        return attacked_messages[_message_index_of(nodes, all_senders)].to(v.device)

    def _row_of_statistical_attack(
        self, v: torch.Tensor, nodes: Nodes, sends: NDArray[np.bool_]
    ) -> torch.Tensor | None:
        """Return the one row that all Byzantine nodes send in the attacks `ipm` and `alie`, or None if it has no basis.

        `v` has a row for each of this rank's `nodes`. The mask `sends` marks those that send, whether honest or not.
        """
        is_byzantine = self._is_byzantine[nodes]
        # The network sums over all ranks, so all of them get the same statistics.
        statistics = self._statistics_for_attack(
            v, is_honest=sends & ~is_byzantine, is_byzantine=sends & is_byzantine, total=self._network.total
        )
        if statistics is None:  # No node sends, and no honest one has sent in earlier rounds.
            return None
        return self._forged_from_statistics(statistics.to(v.device))

    def _statistics_for_attack(
        self,
        messages: torch.Tensor,
        is_honest: NDArray[np.bool_],
        is_byzantine: NDArray[np.bool_],
        total: Callable[[torch.Tensor], torch.Tensor],
    ) -> torch.Tensor | None:
        """Return the mean (for `alie` also the standard deviation) from which the attack forges its message.

        The masks mark the rows of `messages` that honest and Byzantine nodes send. `total` adds up rows. The result is
        None if both masks are empty and no earlier round had honest messages.
        """
        # 1. Use the honest messages of this round, and remember their statistics.
        of_honest_nodes = self._statistics(messages, is_honest, total)
        key = self._key_of_request(messages)
        if of_honest_nodes is not None:
            self._honest_of_this_round[key] = of_honest_nodes
            return of_honest_nodes
        # 2. No honest node sends. Use the same request of an earlier round, which `end_round` has stored.
        if key in self._honest_of_earlier_rounds:
            return self._honest_of_earlier_rounds[key]
        # 3. No honest node has ever sent. Use the true messages of the Byzantine nodes.
        return self._statistics(messages, is_byzantine, total)

    def _statistics(
        self, v: torch.Tensor, counted: NDArray[np.bool_], total: Callable[[torch.Tensor], torch.Tensor]
    ) -> torch.Tensor | None:
        """Return the statistics of the rows of `v` in the mask `counted` that the attack needs, or None without rows.

        Inner product manipulation (`ipm`) needs the mean, `[1, dim]`. "A little is enough" (`alie`) needs the mean and
        the standard deviation, `[2, dim]`. `total` adds up rows, and may include those of other ranks.
        """
        mask = torch.from_numpy(counted)[:, None].to(v.device)
        count = float(total(mask.double())[0])
        if not count:
            return None
        mean = total(torch.where(mask, v, 0.0)) / count
        if self._attack.kind == "ipm":
            return mean[None]
        sum_of_squared_deviations = total(torch.where(mask, (v - mean) ** 2, 0.0))
        standard_deviation = (sum_of_squared_deviations / count).sqrt()
        return torch.stack([mean, standard_deviation])

    def _forged_from_statistics(self, statistics: torch.Tensor) -> torch.Tensor:
        """Return the message that the attack `ipm` or `alie` forges from the result of `_statistics`."""
        if self._attack.kind == "ipm":
            (mean,) = statistics
            return -self._attack.strength * mean
        mean, standard_deviation = statistics
        return mean - self._attack.strength * standard_deviation

    def _key_of_request(self, v: torch.Tensor) -> str:
        """Return the key under which the honest messages of the current request are stored.

        The key is the same in every round: the request's number in its round, and the width of its messages `v`.
        """
        return f"{self._request_number}.{v.shape[1]}"

    def _apply_custom_attack(self, rows: torch.Tensor, senders: Nodes, receiver: int | None) -> torch.Tensor:
        """Return the messages `rows` of the sorted `senders`, with the Byzantine ones forged by the user's function.

        `receiver` is the node that will get the forgeries, or None if all nodes get the same. The honest messages are
        remembered for later rounds, even if there is nothing to forge.
        """
        assert self._custom_attack is not None
        latest_honest_rows = self._remember_honest_messages(rows, senders)
        is_byzantine = self._is_byzantine[senders]
        if not is_byzantine.any():
            return rows

        byzantine_rows = rows[torch.from_numpy(is_byzantine)]
        # If no honest node has ever sent, the Byzantine nodes only know their own true messages.
        known_rows = byzantine_rows if latest_honest_rows is None else latest_honest_rows
        keywords = self._requested_keywords(rows, honest_senders=senders[~is_byzantine], receiver=receiver)
        # The function gets a copy, because it may change its arguments, and the honest rows are needed again.
        forged = self._custom_attack(known_rows.clone(), byzantine_rows, self._attack.strength, **keywords)
        _check_forged_shape(forged, byzantine_rows)
        result = rows.clone()
        result[torch.from_numpy(is_byzantine)] = forged.to(rows)
        return result

    def _requested_keywords(self, rows: torch.Tensor, honest_senders: Nodes, receiver: int | None) -> dict[str, Any]:
        """Return the facts that the user's attack on the messages `rows` asks for by the names of its parameters."""
        earlier_honest_rows = self._honest_of_earlier_rounds.get(self._key_of_request(rows))
        facts = {"round": self._round, "receiver": receiver, "nodes": honest_senders, "last": earlier_honest_rows}
        return {name: facts[name] for name in self._attack_keywords if name in facts}

    def _remember_honest_messages(self, rows: torch.Tensor, senders: Nodes) -> torch.Tensor | None:
        """Store the honest ones among the messages `rows` of these senders for later rounds, and return them.

        If no sender is honest, return those of an earlier round instead, or None if there have never been any.
        """
        honest = rows[torch.from_numpy(~self._is_byzantine[senders])]
        key = self._key_of_request(rows)
        if not len(honest):
            return self._honest_of_earlier_rounds.get(key)
        self._honest_of_this_round[key] = honest  # `end_round` copies it to `_honest_of_earlier_rounds`.
        return honest

    def _corrected_for_each_receiver(self, request: Mix | Gather, v: torch.Tensor, answers: list[Any]) -> list[Any]:
        """Correct the answers to `Mix` or `Gather` for an attack that sends each receiver a different forgery.

        Args:
            request: the first block's request. The others differ only in their values.
            v: the true messages of this rank's nodes.
            answers: the answer that each block gets if all nodes send their true messages.
        """
        sends = self._sender_mask([request])
        sent_rows = v[torch.from_numpy(sends)]
        all_messages, all_senders = self._network.gather_rows_by_node(sent_rows, self._network.nodes[sends])
        # Later attacks may need these honest messages, even on a rank that has nothing to forge in this round.
        self._remember_honest_messages(all_messages, all_senders)

        corrected_answers = []
        neighbours_by_block = self._network.senders(request)
        for answer, neighbours, block in zip(answers, neighbours_by_block, self._network.blocks, strict=True):
            forgeries = self._forgeries(all_messages, all_senders, neighbours, receivers=self._network.nodes[block])
            if isinstance(request, Gather):
                corrected_answers.append(_gathered_with(forgeries, answer))
            else:
                corrected_answers.append(_mixed_with(forgeries, answer, neighbours.weights))
        return corrected_answers

    def _forgeries(
        self, messages: torch.Tensor, senders: Nodes, neighbours: Any, receivers: Nodes
    ) -> Iterator[_Forgery]:
        """Run the attack for each of a block's nodes that has Byzantine neighbours, and yield what that node receives.

        Args:
            messages, senders: the true messages of all ranks, and the sender of each, sorted by sender.
            neighbours: the block's incoming edges. `neighbours.nodes[e]` is the sender on edge e.
            receivers: the node in each row of the block.
        """
        for row, receiver in enumerate(receivers.tolist()):
            edges = self._edges_from_byzantine_nodes(neighbours, row)
            if not len(edges):
                continue
            byzantine_neighbours = neighbours.nodes[edges]
            their_message_indices = senders.searchsorted(byzantine_neighbours)
            forged = self._apply_custom_attack(messages, senders, receiver)[their_message_indices]
            yield _Forgery(row, edges, forged, true=messages[their_message_indices])

    def _edges_from_byzantine_nodes(self, neighbours: Any, row: int) -> NDArray[np.int64]:
        """Return the numbers of the edges that lead from a Byzantine node to the node in this row of a block.

        `neighbours` lists the block's incoming edges, row after row.
        """
        incoming_edges = np.arange(neighbours.offsets[row], neighbours.offsets[row + 1])
        senders = neighbours.nodes[incoming_edges]
        return incoming_edges[self._is_byzantine[senders]]

    def _with_forged_items(self, requests: list[Any]) -> list[Any]:
        """Return `Route` requests in which the items (addressed messages) of Byzantine nodes are forged."""
        items = torch.cat([dense(request.v) for request in requests])
        # Integer items are counts or addresses, which the receiver could not use if they were forged.
        if not items.is_floating_point():
            return requests
        senders = self._senders_of_items(requests)
        flat_items = items.flatten(1)
        if self._attack.kind == "sign_flip":  # Only this attack needs no knowledge of the other ranks' items.
            forged = self.replaced(flat_items, senders, sends=np.ones(len(senders), bool))
        else:
            receivers = np.concatenate([request.to for request in requests])
            forged = self._gather_and_forge(flat_items, senders, receivers)
        n_items_by_block = [len(request.to) for request in requests]
        forged_by_block = forged.view(items.shape).split(n_items_by_block)
        return _with_values(requests, forged_by_block)

    def _senders_of_items(self, requests: list[Route]) -> Nodes:
        """Return the node that sends each item, block after block."""
        senders_by_block = []
        for request, block in zip(requests, self._network.blocks, strict=True):
            nodes_of_block = self._network.nodes[block]
            senders_by_block.append(nodes_of_block[request.source])  # `source` has the row that sends each item.
        return np.concatenate(senders_by_block)

    def _gather_and_forge(self, items: torch.Tensor, own_senders: Nodes, receivers: Nodes) -> torch.Tensor:
        """Return this rank's `items`, messages from `own_senders` to `receivers`, with the Byzantine ones forged.

        The attack sees the items of all ranks, so they are gathered first.
        """
        all_items, all_senders = self._network.gather_rows_by_node(items, own_senders)
        if not len(all_items):
            return items
        if self._custom_attack is not None:
            return self._items_of_custom_attack(items, own_senders, receivers, all_items, all_senders)
        # Any other attack computes one item for all Byzantine nodes, from statistics of the honest items.
        is_byzantine = torch.from_numpy(self._is_byzantine[own_senders])
        forged = items.clone()
        forged[is_byzantine] = self._item_of_statistical_attack(all_items, all_senders).to(items.device)
        return forged

    def _items_of_custom_attack(
        self, items: torch.Tensor, own_senders: Nodes, receivers: Nodes, all_items: torch.Tensor, all_senders: Nodes
    ) -> torch.Tensor:
        """Return this rank's `items` of a `Route`, with the Byzantine ones forged by the user's function.

        Args:
            items, own_senders, receivers: this rank's messages, and the sender and the receiver of each.
            all_items, all_senders: the messages of all ranks, which the function gets, and their sorted senders.
        """
        places_in_all_items = _places_among(all_senders, own_senders)

        def after_attack(selection: slice | NDArray[np.bool_], receiver: int | None) -> torch.Tensor:
            """Return `items[selection]` as they are after an attack on `all_items`."""
            places = places_in_all_items[selection]
            return self._apply_custom_attack(all_items, all_senders, receiver)[places].to(items.device)

        attack_differs_by_receiver = "receiver" in self._attack_keywords
        if not attack_differs_by_receiver:
            return after_attack(selection=slice(None), receiver=None)

        # Later rounds may need the honest items. `after_attack` stores them, but the loop below may never call it.
        self._remember_honest_messages(all_items, all_senders)
        is_byzantine = self._is_byzantine[own_senders]
        forged = items.clone()
        for receiver in np.unique(receivers[is_byzantine]).tolist():
            to_forge = is_byzantine & (receivers == receiver)
            forged[to_forge] = after_attack(to_forge, receiver)
        return forged

    def _item_of_statistical_attack(self, items: torch.Tensor, senders: Nodes) -> torch.Tensor:
        """Return the one item that all Byzantine nodes send in a `Route`, under the attacks `ipm` and `alie`.

        `items` has the true items of all ranks, at least one, and `senders` has the sender of each.
        """
        is_byzantine = self._is_byzantine[senders]
        statistics = self._statistics_for_attack(
            items, is_honest=~is_byzantine, is_byzantine=is_byzantine, total=tree_sum
        )
        assert statistics is not None  # There is at least one item.
        return self._forged_from_statistics(statistics)
