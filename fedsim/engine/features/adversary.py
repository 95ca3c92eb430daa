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
from inspect import signature
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.requests import Attacked, Gather, Mean, Mix, Route, Serve, Sum, ToServer, WithValues
from fedsim.components import registry
from fedsim.compression.packets import Decoded
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.network.request_rows import dense, visible
from fedsim.engine.sums import tree_sum
from fedsim.errors import RunError, Unsupported

if TYPE_CHECKING:
    from fedsim.api.byzantine import Attack

Nodes = NDArray[np.int64]
SAVED = "adversary."  # prefix of the last honest messages in a checkpoint


class Adversary(Feature):
    """Carries out an attack. The file of a custom one is in the folder `base`."""

    name: ClassVar[str] = "adversary"

    def __init__(self, attack: Attack, base: Path = Path()) -> None:
        self._attack = attack
        self._function: Callable[..., torch.Tensor] | None = None
        assert attack.kind is not None
        if callable(attack.kind) or ":" in attack.kind:
            self._function = registry.find("adversary", attack.kind, base)
        # The first three parameters of a custom attack may have any names.
        self._wanted = [] if self._function is None else list(signature(self._function).parameters)[3:]
        self._round = -1
        self._requests = 0  # that were attacked in this round
        self._covered = 0  # number of following requests whose values have been attacked already
        # What the attack needs of the last honest messages, by the place of their request in a round and their length.
        self._known: dict[str, torch.Tensor] = {}
        self._seen: dict[str, torch.Tensor] = {}  # the same for the current round
        self._has_statistics = False
        self._custom_method: str | None = None
        self._forges_uploads = False
        self._server: torch.Tensor | None = None  # the server's model in a round of a custom method

    def join(self, run: Run) -> None:
        self._network = run.network
        self._is_bad = self._attack.bad(run.layout.n)
        self._has_statistics = run.problem.buffers > run.problem.local_buffers
        self._custom_method = None if registry.comes_with_fedsim(run.algorithm) else run.algorithm.called
        self._dim = run.problem.dim - run.problem.local_dim

    def begin_round(self, k: int) -> None:
        self._round = k
        self._requests = self._covered = 0
        self._seen = {}

    def begin_blocks(self, oracles: Sequence[Any], cohort: Any) -> None:
        self._server = oracles[0].server if self._custom_method else None

    def _look_like_models(self, uploads: torch.Tensor) -> bool:
        """Return whether uploads are much nearer to the server's model than to 0. This only leads to a note."""
        if self._server is None or uploads.shape[1] != self._dim:
            return False
        return bool(4 * (uploads - self._server[:, : self._dim]).norm() < uploads.norm())

    def end_round(self) -> None:
        self._server = None
        self._known |= self._seen

    def save(self) -> Mapping[str, NDArray]:
        return {SAVED + place: rows.numpy(force=True) for place, rows in self._known.items()}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        ours = {name.removeprefix(SAVED): rows for name, rows in saved.items() if name.startswith(SAVED)}
        self._known = {place: torch.from_numpy(rows.copy()) for place, rows in ours.items()}

    def notes(self) -> Sequence[str]:
        notes = []
        if self._has_statistics:
            notes += ["adversary: the attack forges parameters, but not the running statistics that are sent with them"]
        if self._forges_uploads and self._custom_method:
            notes += [
                f"adversary: the attack forges the messages of {self._custom_method} as they are sent. If these are"
                " models, it is far stronger than in fedavg, where it forges their changes. To declare this, write"
                " `change = await Attacked(change)` before the request"
            ]
        return notes

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Replace the rows of Byzantine nodes in everything that is sent between nodes or to a server."""
        first = requests[0]
        if not isinstance(first, WithValues):
            return pass_on(requests)
        if isinstance(first, Serve) and first.at is not None and self._is_bad[first.at]:
            raise Unsupported(f"adversary.nodes: node {first.at} is a part of the server. List other nodes")
        # `Attacked` has already forged the values of the next `covers` requests.
        if self._covered and not isinstance(first, Attacked):
            self._covered -= 1
            return pass_on(requests)
        self._covered = first.covers if isinstance(first, Attacked) else 0
        self._requests += 1
        if isinstance(first, Route):
            return pass_on(self._routed(requests))
        # A compressed difference updates the copies that neighbours keep, so the attack replaces these.
        values = [visible(request) for request in requests]
        if isinstance(first, ToServer) and self._look_like_models(values[0]):
            self._forges_uploads = True
        if isinstance(first, Mix | Gather) and "receiver" in self._wanted:
            return self._by_receiver(first, torch.cat(values), pass_on(requests))
        forged = self.replaced(torch.cat(values), self._network.nodes, self._sending(requests))
        parts: Any = forged.split([len(v) for v in values])
        if not isinstance(first.v, torch.Tensor):
            parts = [Decoded(part, request.v.lengths()) for part, request in zip(parts, requests, strict=True)]
        without_copies = {} if first.copies is None else {"copies": None}
        return pass_on(
            [replace(request, v=part, **without_copies) for request, part in zip(requests, parts, strict=True)]
        )

    def _sending(self, requests: list[Any]) -> NDArray[np.bool_]:
        """Return which rows send a message to the server. On a graph, the adversary also knows the others."""
        first = requests[0]
        nodes = self._network.nodes
        if not isinstance(first, Sum | Mean | Attacked):
            return np.ones(len(nodes), bool)
        sends = np.ones(len(nodes), bool) if first.rows is None else first.rows[nodes]
        if first.weight is None:
            return sends
        return sends & (torch.cat([request.weight for request in requests]) != 0).cpu().numpy()

    def controls(self, node: int) -> bool:
        """Return whether a node is Byzantine."""
        assert isinstance(self._attack.nodes, list)
        return node in self._attack.nodes

    def at_server(self, updates: torch.Tensor, clients: Nodes, n: int, version: int) -> torch.Tensor:
        """Return the messages that clients of an asynchronous server send for `updates`, in ascending order."""
        # Every process has all these rows, so the attack needs no network.
        alone: Any = SimpleNamespace(total=tree_sum, everyone=lambda v, nodes: (v.clone(), nodes))
        self._network = alone
        self._is_bad = self._attack.bad(n)
        self.begin_round(version)
        forged = self.replaced(updates, clients, np.ones(len(clients), bool))
        self.end_round()
        return forged

    def replaced(self, v: torch.Tensor, nodes: Nodes, sends: NDArray[np.bool_]) -> torch.Tensor:
        """Return the rows that these nodes send instead of `v [rows, dim]`. Rows outside `sends` are no messages."""
        is_bad = self._is_bad[nodes]
        bad = torch.from_numpy(is_bad)[:, None].to(v.device)
        if self._attack.kind == "sign_flip":
            return torch.where(bad, -self._attack.strength * v, v)
        if self._function is not None:
            rows, senders = self._network.everyone(v[torch.from_numpy(sends)], nodes[sends])
            forged = self._by_function(rows, senders, None)
            if forged is rows:
                return v
            # Absent nodes get any row, because they send nothing.
            places = senders.searchsorted(nodes).clip(max=len(rows) - 1)
            return torch.where(bad, forged[places].to(v.device), v)
        honest = self._statistics(v, sends & ~is_bad, self._network.total)
        known = self._recalled(honest, v)
        # Without any honest message so far, the Byzantine nodes use the statistics of their own rows.
        # All ranks take the same branch, because statistics are sums over all of them.
        if known is None:
            known = self._statistics(v, sends & is_bad, self._network.total)
        if known is None:
            return v
        return torch.where(bad, self._from_statistics(known.to(v.device)), v)

    def _statistics(
        self, v: torch.Tensor, counted: NDArray[np.bool_], total: Callable[[torch.Tensor], torch.Tensor]
    ) -> torch.Tensor | None:
        """Return the mean of some rows, for `alie` followed by their standard deviation, or None without such rows."""
        mask = torch.from_numpy(counted)[:, None].to(v.device)
        count = float(total(mask.double())[0])
        if not count:
            return None
        mean = total(torch.where(mask, v, 0.0)) / count
        if self._attack.kind == "ipm":
            return mean[None]
        return torch.stack([mean, (total(torch.where(mask, (v - mean) ** 2, 0.0)) / count).sqrt()])

    def _from_statistics(self, statistics: torch.Tensor) -> torch.Tensor:
        if self._attack.kind == "ipm":
            return -self._attack.strength * statistics[0]
        return statistics[0] - self._attack.strength * statistics[1]

    def _place(self, v: torch.Tensor) -> str:
        return f"{self._requests}.{v.shape[1]}"

    def _recalled(self, honest: torch.Tensor | None, v: torch.Tensor) -> torch.Tensor | None:
        """Store and return `honest`. If it is None, return what an earlier round stored for the same request."""
        if honest is None:
            return self._known.get(self._place(v))
        self._seen[self._place(v)] = honest
        return honest

    def _by_function(self, rows: torch.Tensor, senders: Nodes, receiver: int | None) -> torch.Tensor:
        """Return the messages of all nodes after a custom attack, or `rows` itself if none of them is Byzantine."""
        # `rows` are the messages of `senders`, who are sorted by node.
        assert self._function is not None
        is_bad = self._is_bad[senders]
        bad = torch.from_numpy(is_bad)
        byzantine = rows[bad]
        honest = self._recalled(None if is_bad.all() else rows[~bad], rows)
        if not len(byzantine):
            return rows
        facts = {
            "round": self._round,
            "receiver": receiver,
            "nodes": senders[~is_bad],
            "last": self._known.get(self._place(rows)),
        }
        # The function may change its arguments, but the honest rows are needed again.
        known_rows = (byzantine if honest is None else honest).clone()
        keywords = {name: facts[name] for name in self._wanted if name in facts}
        forged = self._function(known_rows, byzantine, self._attack.strength, **keywords)
        allowed_shapes = (byzantine.shape, byzantine.shape[1:], byzantine[:1].shape)
        if not isinstance(forged, torch.Tensor) or forged.shape not in allowed_shapes:
            raise RunError(
                f"adversary.kind: the function must return a tensor {list(byzantine.shape)}, or one row for all"
            )
        result = rows.clone()
        result[bad] = forged.to(rows)
        return result

    def _remember(self, rows: torch.Tensor, senders: Nodes) -> None:
        """Store the honest ones among the messages of these senders, if there are any."""
        honest = rows[torch.from_numpy(~self._is_bad[senders])]
        self._recalled(honest if len(honest) else None, rows)

    def _by_receiver(self, request: Mix | Gather, v: torch.Tensor, answers: list[Any]) -> list[Any]:
        """Return the honest answers with the messages that the attack forges for each receiver."""
        rows, senders = self._network.everyone(v)
        # A rank without a Byzantine neighbour must remember the same honest messages as the others.
        self._remember(rows, senders)
        results = []
        by_block = zip(answers, self._network.senders(request), self._network.blocks, strict=True)
        for answer, neighbours, block in by_block:
            values = (answer.values if isinstance(request, Gather) else answer).clone()
            for row, receiver in enumerate(self._network.nodes[block].tolist()):
                edges = np.arange(neighbours.offsets[row], neighbours.offsets[row + 1])
                # Only the edges from Byzantine neighbours change.
                edges = edges[self._is_bad[neighbours.nodes[edges]]]
                if not len(edges):
                    continue
                places = senders.searchsorted(neighbours.nodes[edges])
                forged = self._by_function(rows, senders, receiver)[places]
                if isinstance(request, Gather):
                    values[edges] = forged.to(values.device)
                else:
                    # The honest mixture is corrected by the weighted differences of the forged messages.
                    changes = torch.from_numpy(neighbours.weights[edges])[:, None] * (forged - rows[places])
                    values[row] += changes.sum(dim=0).to(values)
            results.append(replace(answer, values=values) if isinstance(request, Gather) else values)
        return results

    def _routed(self, requests: list[Any]) -> list[Any]:
        """Replace the items of Byzantine nodes. The honest messages are the items of all other nodes."""
        items = torch.cat([dense(request.v) for request in requests])
        # Integers announce the number of items or address them, and the receiver could not use other ones.
        if not items.is_floating_point():
            return requests
        pairs = zip(requests, self._network.blocks, strict=True)
        nodes = np.concatenate([self._network.nodes[rows][request.source] for request, rows in pairs])
        if self._attack.kind == "sign_flip":
            forged = self.replaced(items.flatten(1), nodes, np.ones(len(nodes), bool))
        else:
            forged = self._forged_items(items.flatten(1), nodes, np.concatenate([request.to for request in requests]))
        parts: Any = forged.view(items.shape).split([len(request.to) for request in requests])
        if not isinstance(requests[0].v, torch.Tensor):
            parts = [Decoded(part, request.v.lengths()) for part, request in zip(parts, requests, strict=True)]
        return [replace(request, v=part) for request, part in zip(requests, parts, strict=True)]

    def _forged_items(self, items: torch.Tensor, nodes: Nodes, receivers: Nodes) -> torch.Tensor:
        """Return this rank's items after an attack that needs the items of all ranks."""
        rows, senders = self._network.everyone(items, nodes)
        is_bad = self._is_bad[nodes]
        if not len(rows):
            return items
        forged = items.clone()
        if self._function is None:
            known = self._recalled(self._statistics(rows, ~self._is_bad[senders], tree_sum), rows)
            if known is None:  # No honest node has ever sent an item.
                known = self._statistics(rows, self._is_bad[senders], tree_sum)
            assert known is not None
            forged[torch.from_numpy(is_bad)] = self._from_statistics(known).to(items.device)
            return forged
        # The items of a node keep their order among those of all ranks. So the place of an item in `rows` is that of
        # its node's first item, plus the number of earlier items of this node.
        order = np.argsort(nodes, kind="stable")
        earlier_of_node = np.arange(len(nodes)) - nodes[order].searchsorted(nodes[order])
        places = senders.searchsorted(nodes) + earlier_of_node[np.argsort(order)]
        if "receiver" not in self._wanted:
            return self._by_function(rows, senders, None)[places].to(items.device)
        self._remember(rows, senders)
        for receiver in np.unique(receivers[is_bad]).tolist():
            chosen = is_bad & (receivers == receiver)
            forged[chosen] = self._by_function(rows, senders, receiver)[places[chosen]].to(items.device)
        return forged
