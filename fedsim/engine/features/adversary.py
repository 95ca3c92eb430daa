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

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.requests import Attacked, Gather, Mix, Route, Serve, ToServer, WithValues
from fedsim.components import registry
from fedsim.compression.derived import Altered
from fedsim.engine.communication.request_rows import dense, rows_for_receivers
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.sums import tree_sum
from fedsim.errors import RunError, Unsupported
from fedsim.system.annotations import signature
from fedsim.system.generators import seeded
from fedsim.system.named_arguments import call_key, global_seed, keywords, requested

if TYPE_CHECKING:
    from fedsim.api.byzantine import Attack

Nodes = NDArray[np.int64]
Mask = NDArray[np.bool_]
CHECKPOINT_PREFIX = "adversary."  # prefix of the last honest messages in a checkpoint
# Uploads count as whole models if they are more than this many times nearer to the server's model than to 0.
_NEARNESS_OF_MODELS = 4
_FACTS = "round", "receiver", "nodes", "last"  # An attack gets these even if its parameter has a default.


class Adversary(Feature):
    """Carries out an attack. The file of a custom one is in the folder `base`."""

    name: ClassVar[str] = "adversary"

    def __init__(self, attack: Attack, base: Path = Path(), seed: int = 0) -> None:
        assert attack.kind is not None
        self._attack = attack
        self._seed = seed
        self._function: Callable[..., torch.Tensor] | None = None  # a custom attack
        self._keywords: list[str] = []  # the facts that it names after its three positional parameters
        if callable(attack.kind) or ":" in attack.kind:
            self._function = function = registry.find("adversary", attack.kind, base)
            self._keywords = [name for name in list(signature(function).parameters)[3:] if name in _FACTS]
            self._keywords += requested(function, 3, (*_FACTS, "rng"), "adversary.kind")
        self._round = -1
        self._request_number = 0  # counts the attacked requests of this round
        self._n_requests_forged_in_advance = 0  # how many of the next requests send values that are already forged
        # The honest messages or their statistics, by `_key`, for later rounds in which no honest node sends.
        self._honest_of_earlier_rounds: dict[str, torch.Tensor] = {}
        self._honest_of_this_round: dict[str, torch.Tensor] = {}
        # The remaining attributes only decide which notes the result gets.
        self._sends_running_statistics = False
        self._custom_algorithm_name: str | None = None
        self._has_forged_whole_models = False
        self._server_model: torch.Tensor | None = None  # in a round of a custom method

    def join(self, run: Run) -> None:
        self._run = run
        self._network = run.network
        self._has_channel = run.features.get("channel") is not None
        self._is_byzantine = self._attack.bad(run.layout.n)
        self._sends_running_statistics = run.problem.buffers > run.problem.local_buffers
        self._custom_algorithm_name = None if registry.comes_with_fedsim(run.algorithm) else run.algorithm.called
        self._sent_dim = run.problem.dim - run.problem.local_dim

    def begin_round(self, k: int) -> None:
        self._round = k
        self._request_number = self._n_requests_forged_in_advance = 0
        self._honest_of_this_round = {}

    def begin_blocks(self, oracles: Sequence[Any], cohort: Any) -> None:
        """Keep the server's model if the algorithm is a custom one, to notice when clients upload whole models."""
        self._server_model = oracles[0].server if self._custom_algorithm_name else None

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

    # The ways in which messages reach the attack

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Replace the rows of Byzantine nodes in everything that is sent between nodes or to a server.

        With the request `Attacked`, an algorithm has its values forged before it sends them. The requests that then
        send these values are not attacked a second time.
        """
        first = requests[0]
        if not isinstance(first, WithValues):
            return pass_on(requests)
        if isinstance(first, Serve) and first.at is not None and self._is_byzantine[first.at]:
            raise Unsupported(f"adversary.nodes: node {first.at} is a part of the server. List other nodes")
        if isinstance(first, Attacked):
            self._n_requests_forged_in_advance = first.covers
        elif self._n_requests_forged_in_advance and not self._run.continues_request:
            self._n_requests_forged_in_advance -= 1
            return pass_on(requests)
        self._request_number += 1
        if isinstance(first, Route):  # A node may send any number of items here, instead of one row.
            return pass_on(self._with_forged_items(requests))

        # The attack forges the vectors that receivers compute with. If nodes send compressed changes of their vectors,
        # it thus forges the whole vectors, and not the changes.
        true_rows = [rows_for_receivers(request) for request in requests]
        if isinstance(first, ToServer) and self._look_like_models(true_rows[0]):
            self._has_forged_whole_models = True
        has_copies = first.copies is not None
        forges_for_each_receiver = "receiver" in self._keywords
        if self._has_channel and isinstance(first, Mix | Gather) and (forges_for_each_receiver or has_copies):
            attack = "for each receiver" if forges_for_each_receiver else "whole copies in place of their changes"
            raise Unsupported(
                f"channel: the adversary forges {attack}, which needs a perfect channel. Remove channel or adversary"
            )
        if forges_for_each_receiver and isinstance(first, Mix | Gather):
            # The network sends one row to all neighbours. So it sends the true rows, and its answers are corrected.
            return self._corrected_for_each_receiver(first, torch.cat(true_rows), answers=pass_on(requests))

        forged = self.replaced(torch.cat(true_rows), self._network.nodes, self._sender_mask(requests))
        # With compression, receivers would use their copies of the true rows. Drop these, so they use the forged ones.
        changes = {} if first.copies is None else {"copies": None}
        return pass_on(_with_values(requests, forged.split([len(rows) for rows in true_rows]), **changes))

    def _look_like_models(self, uploads: torch.Tensor) -> bool:
        """Return whether uploads are much nearer to the server's model than to 0. This only leads to a note."""
        if self._server_model is None or uploads.shape[1] != self._sent_dim:
            return False
        distance_to_server_model = (uploads - self._server_model[:, : self._sent_dim]).norm()
        return bool(_NEARNESS_OF_MODELS * distance_to_server_model < uploads.norm())

    def _sender_mask(self, requests: list[Any]) -> Mask:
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
        # Every process already has all the updates, so nothing is communicated.
        self._network: Any = SimpleNamespace(
            total=tree_sum, gather_rows_by_node=lambda rows, senders: (rows.clone(), senders)
        )
        self._is_byzantine = self._attack.bad(n)
        self.begin_round(version)
        forged = self.replaced(updates, clients, sends=np.ones(len(clients), bool))
        self.end_round()
        return forged

    def replaced(self, v: torch.Tensor, nodes: Nodes, sends: Mask) -> torch.Tensor:
        """Return the messages `v [rows, dim]` of these nodes, with those of Byzantine nodes forged.

        The attack only learns from the rows in the mask `sends`. Other rows are returned too, but are never sent.
        """
        is_byzantine = self._is_byzantine[nodes]
        if self._attack.kind == "sign_flip":
            forged = -self._attack.strength * v
        elif self._function is None:
            forged = self._statistical_attack(v, sends & ~is_byzantine, sends & is_byzantine, self._network.total)
            if forged is None:
                return v
        else:
            messages, senders = self._network.gather_rows_by_node(v[torch.from_numpy(sends)], nodes[sends])
            messages = self._custom_attack(messages, senders, receiver=None)
            if not self._is_byzantine[senders].any():
                return v
            # A node that does not send gets an arbitrary row.
            forged = messages[senders.searchsorted(nodes).clip(max=len(senders) - 1)].to(v.device)
            del messages
        return torch.where(torch.from_numpy(is_byzantine)[:, None].to(v.device), forged, v)

    def _corrected_for_each_receiver(self, request: Mix | Gather, v: torch.Tensor, answers: list[Any]) -> list[Any]:
        """Correct the answers to `Mix` or `Gather` for an attack that sends each receiver a different forgery.

        Args:
            request: the first block's request. The others differ only in their values.
            v: the true messages of this rank's nodes.
            answers: the answer that each block gets if all nodes send their true messages.
        """
        network = self._network
        sends = self._sender_mask([request])
        messages, senders = network.gather_rows_by_node(v[torch.from_numpy(sends)], network.nodes[sends])
        # Later attacks may need these honest messages, even on a rank that has nothing to forge in this round.
        self._remember_honest(messages, senders)

        corrected = []
        for answer, neighbours, block in zip(answers, network.senders(request), network.blocks, strict=True):
            values = (answer.values if isinstance(request, Gather) else answer).clone()
            for row, receiver in enumerate(network.nodes[block].tolist()):
                # `neighbours` lists the block's incoming edges, row after row, with the sender on each.
                edges = np.arange(neighbours.offsets[row], neighbours.offsets[row + 1])
                edges = edges[self._is_byzantine[neighbours.nodes[edges]]]
                if not len(edges):
                    continue
                places = senders.searchsorted(neighbours.nodes[edges])
                forged = self._custom_attack(messages, senders, receiver)[places]
                if isinstance(request, Gather):
                    values[edges] = forged.to(values.device)
                else:
                    changes = torch.from_numpy(neighbours.weights[edges])[:, None] * (forged - messages[places])
                    values[row] += changes.sum(dim=0).to(values)
            corrected.append(replace(answer, values=values) if isinstance(request, Gather) else values)
        return corrected

    def _with_forged_items(self, requests: list[Any]) -> list[Any]:
        """Return `Route` requests in which the items (addressed messages) of Byzantine nodes are forged."""
        items = torch.cat([dense(request.v) for request in requests])
        # Integer items are counts or addresses, which the receiver could not use if they were forged.
        if not items.is_floating_point():
            return requests
        blocks = zip(requests, self._network.blocks, strict=True)
        senders = np.concatenate([self._network.nodes[block][request.source] for request, block in blocks])
        if self._attack.kind == "sign_flip":  # Only this attack needs no knowledge of the other ranks' items.
            forged = self.replaced(items.flatten(1), senders, sends=np.ones(len(senders), bool))
        else:
            receivers = np.concatenate([request.to for request in requests])
            forged = self._forged_items(items.flatten(1), senders, receivers)
        return _with_values(requests, forged.view(items.shape).split([len(request.to) for request in requests]))

    def _forged_items(self, items: torch.Tensor, senders: Nodes, receivers: Nodes) -> torch.Tensor:
        """Return this rank's `items` with the Byzantine ones forged, by an attack that sees the items of all ranks."""
        all_items, all_senders = self._network.gather_rows_by_node(items, senders)
        if not len(all_items):
            return items
        is_byzantine = self._is_byzantine[senders]
        if self._function is None:
            byzantine_among_all = self._is_byzantine[all_senders]
            item = self._statistical_attack(all_items, ~byzantine_among_all, byzantine_among_all, tree_sum)
            assert item is not None
            forged = items.clone()
            forged[torch.from_numpy(is_byzantine)] = item.to(items.device)
            return forged

        places = _places_among(all_senders, senders)
        if "receiver" not in self._keywords:
            return self._custom_attack(all_items, all_senders, receiver=None)[places].to(items.device)
        self._remember_honest(all_items, all_senders)  # The loop may never call the attack, which does this.
        forged = items.clone()
        for receiver in np.unique(receivers[is_byzantine]).tolist():
            to_forge = is_byzantine & (receivers == receiver)
            forged[to_forge] = self._custom_attack(all_items, all_senders, receiver)[places[to_forge]].to(items.device)
        return forged

    # The attacks

    def _statistical_attack(
        self, messages: torch.Tensor, is_honest: Mask, is_byzantine: Mask, total: Callable[[torch.Tensor], torch.Tensor]
    ) -> torch.Tensor | None:
        """Return the one message that all Byzantine nodes send in `ipm` and `alie`, or None if it has no basis.

        The masks mark the rows of `messages` that honest and Byzantine nodes send. `total` adds up rows, and may
        include those of other ranks.
        """
        key = self._key(messages)
        statistics = self._statistics(messages, is_honest, total)
        if statistics is not None:
            self._honest_of_this_round[key] = statistics
        elif key in self._honest_of_earlier_rounds:
            statistics = self._honest_of_earlier_rounds[key]
        else:
            statistics = self._statistics(messages, is_byzantine, total)
        if statistics is None:
            return None
        statistics = statistics.to(messages.device)
        if self._attack.kind == "ipm":
            return -self._attack.strength * statistics[0]
        mean, standard_deviation = statistics
        return mean - self._attack.strength * standard_deviation

    def _statistics(
        self, v: torch.Tensor, counted: Mask, total: Callable[[torch.Tensor], torch.Tensor]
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

    def _custom_attack(self, rows: torch.Tensor, senders: Nodes, receiver: int | None) -> torch.Tensor:
        """Return the messages `rows` of the sorted `senders`, with the Byzantine ones forged by the user's function.

        `receiver` is the node that will get the forgeries, or None if all nodes get the same. The honest messages are
        remembered for later rounds, even if there is nothing to forge.
        """
        assert self._function is not None
        honest = self._remember_honest(rows, senders)
        is_byzantine = self._is_byzantine[senders]
        if not is_byzantine.any():
            return rows

        byzantine = rows[torch.from_numpy(is_byzantine)]
        last = self._honest_of_earlier_rounds.get(self._key(rows))
        if not len(honest):
            honest = byzantine if last is None else last
        facts = {"round": self._round, "receiver": receiver, "nodes": senders[~is_byzantine], "last": last}
        key = call_key(self._seed, "attack", self._round, self._request_number, -1 if receiver is None else receiver)
        named = keywords(self._keywords, key, **facts)
        # The function gets a copy, because it may change its arguments, and the honest rows are needed again.
        with seeded(global_seed(key)):
            forged = self._function(honest.clone(), byzantine, self._attack.strength, **named)
        if isinstance(forged, np.ndarray):
            forged = torch.from_numpy(forged.copy())
        allowed_shapes = byzantine.shape, byzantine.shape[1:], byzantine[:1].shape
        if not isinstance(forged, torch.Tensor) or forged.shape not in allowed_shapes:
            raise RunError(
                f"adversary.kind: the function must return a tensor {list(byzantine.shape)}, or one row for all"
            )
        result = rows.clone()
        result[torch.from_numpy(is_byzantine)] = forged.to(rows)
        return result

    def _remember_honest(self, rows: torch.Tensor, senders: Nodes) -> torch.Tensor:
        """Return the honest ones among the messages `rows` of these senders. If there are any, store them."""
        honest = rows[torch.from_numpy(~self._is_byzantine[senders])]
        if len(honest):
            self._honest_of_this_round[self._key(rows)] = honest
        return honest

    def _key(self, messages: torch.Tensor) -> str:
        """Return what identifies the current request in every round: its number, and the width of its messages."""
        return f"{self._request_number}.{messages.shape[1]}"


def _with_values(requests: list[Any], values: Sequence[Any], **changes: Any) -> list[Any]:
    """Return each block's request with its new `values`, and with the `changes` of other fields.

    If the requests send compressed packets, the new values cost as many bytes as these packets.
    """
    if not isinstance(requests[0].v, torch.Tensor):
        values = [Altered(v, request.v) for v, request in zip(values, requests, strict=True)]
    return [replace(request, v=v, **changes) for request, v in zip(requests, values, strict=True)]


def _places_among(all_senders: Nodes, senders: Nodes) -> NDArray[np.int64]:
    """Return the index of each of this rank's messages in the list of all ranks' messages.

    The arguments have the sender of each message. `all_senders` is sorted, and the messages of one sender keep their
    order. With `all_senders = [0, 2, 5, 5]` and `senders = [5, 2, 5]`, the result is `[2, 1, 3]`.
    """
    order = np.argsort(senders, kind="stable")
    sorted_senders = senders[order]
    n_earlier_of_same_sender = np.arange(len(senders)) - sorted_senders.searchsorted(sorted_senders)
    places = all_senders.searchsorted(senders)
    places[order] += n_earlier_of_same_sender
    return places
