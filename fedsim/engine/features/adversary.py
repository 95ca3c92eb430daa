"""Byzantine nodes: an attack replaces the messages that they send.

The adversary knows the rows of all honest nodes, and its own communication is not counted. Metrics and the optimum that
they refer to leave these nodes out (`fedsim/runtime/observing/metrics.py`).

A forged packet has the length of the one that it replaces, but any values, even those that its encoding cannot express.
So the adversary is at least as strong as a real one.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from numpy.typing import NDArray

from fedsim.api.requests import OfRows, Route, Serve
from fedsim.components import registry
from fedsim.compression.packets import Decoded
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.network.request_rows import visible
from fedsim.engine.sums import tree_sum
from fedsim.errors import RunError, Unsupported

if TYPE_CHECKING:
    from fedsim.api.byzantine import Attack


class Adversary(Feature):
    """Carries out an attack. The file of a custom one is in the folder `base`."""

    name: ClassVar[str] = "adversary"

    def __init__(self, attack: Attack, base: Path = Path()) -> None:
        self._attack = attack
        is_custom = callable(attack.kind) or ":" in attack.kind
        if is_custom:
            self._custom = registry.find("adversary", attack.kind, base)
        else:
            self._custom = None

    def join(self, run: Run) -> None:
        self._network = run.network
        self._is_bad = self._attack.bad(run.layout.n)

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Replace the rows of Byzantine nodes in everything that is sent between nodes or to a server."""
        if isinstance(requests[0], Route):
            return pass_on(self._routed(requests))
        if not isinstance(requests[0], OfRows):
            return pass_on(requests)
        first = requests[0]
        if isinstance(first, Serve) and first.at is not None and self._is_bad[first.at]:
            raise Unsupported(f"adversary.nodes: node {first.at} is a part of the server. List other nodes")
        # A compressed difference updates the copies that neighbours keep, so the attack replaces these.
        values = [visible(request) for request in requests]
        parts: Any = self.replaced(torch.cat(values), self._network.nodes).split([len(v) for v in values])
        if not isinstance(first.v, torch.Tensor):
            parts = [Decoded(part, request.v.lengths()) for part, request in zip(parts, requests, strict=True)]
        plain = {} if first.copies is None else {"copies": None}
        return pass_on([replace(request, v=part, **plain) for request, part in zip(requests, parts, strict=True)])

    def controls(self, node: int) -> bool:
        """Return whether a node is Byzantine."""
        assert isinstance(self._attack.nodes, list)
        return node in self._attack.nodes

    def at_server(self, updates: torch.Tensor, clients: NDArray, n: int) -> torch.Tensor:
        """Return what clients of an asynchronous server send instead of `updates`. They are in ascending order."""
        # Every process has all these rows, so the attack needs no network.
        alone: Any = SimpleNamespace(total=tree_sum, everyone=lambda v: (v.clone(), clients))
        self._network = alone
        self._is_bad = self._attack.bad(n)
        return self.replaced(updates, clients)

    def _routed(self, requests: list[Route]) -> list[Route]:
        """Replace the items of Byzantine nodes. Other attacks than `sign_flip` need one row of every honest node."""
        if self._attack.kind != "sign_flip":
            raise Unsupported("adversary.kind: this algorithm sends messages to chosen nodes. Use sign_flip")
        # Integers announce the number of items or address them, and the receiver could not use other ones.
        if not requests[0].v.is_floating_point():
            return requests
        pairs = zip(requests, self._network.blocks, strict=True)
        return [replace(r, v=self.replaced(r.v, self._network.nodes[rows][r.source])) for r, rows in pairs]

    def _by_function(self, attack: Callable[..., torch.Tensor], v: torch.Tensor, nodes: NDArray) -> torch.Tensor:
        """Return the rows of these nodes after a custom attack, which sees the rows of all ranks."""
        rows, senders = self._network.everyone(v)
        is_bad = torch.from_numpy(self._is_bad[senders])
        if not is_bad.any() or is_bad.all():
            return v
        forged = attack(rows[~is_bad], rows[is_bad], self._attack.strength)
        shape = rows[is_bad].shape
        if not isinstance(forged, torch.Tensor) or forged.shape not in (shape, shape[1:], (1, *shape[1:])):
            raise RunError(f"adversary.kind: the function must return a tensor {list(shape)}, or one row for all")
        rows[is_bad] = forged.to(rows)
        # Absent nodes get any row, because they send nothing.
        return rows[senders.searchsorted(nodes).clip(max=len(rows) - 1)].to(v.device)

    def replaced(self, v: torch.Tensor, nodes: NDArray) -> torch.Tensor:
        """Return the rows that these nodes send instead of `v [rows, dim]`."""
        bad = torch.from_numpy(self._is_bad[nodes])[:, None].to(v.device)
        if self._attack.kind == "sign_flip":
            return torch.where(bad, -self._attack.strength * v, v)
        if self._custom is not None:
            return self._by_function(self._custom, v, nodes)
        total = self._network.total
        honest = float(total((~bad).double())[0])
        if not honest:
            return v
        mean = total(torch.where(bad, 0.0, v)) / honest
        if self._attack.kind == "ipm":
            return torch.where(bad, -self._attack.strength * mean, v)
        deviation = (total(torch.where(bad, 0.0, (v - mean) ** 2)) / honest).sqrt()
        return torch.where(bad, mean - self._attack.strength * deviation, v)
