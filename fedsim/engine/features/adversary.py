"""Byzantine nodes: an attack replaces the messages that they send.

The adversary knows the rows of all honest nodes, and its own communication is not counted. Metrics and the optimum that
they refer to leave these nodes out (`fedsim/runtime/metrics.py`).
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from numpy.typing import NDArray

from fedsim.api.requests import Collect, Gather, Mean, Mix, Sum
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.errors import Unsupported

if TYPE_CHECKING:
    from fedsim.api.byzantine import Attack


class Adversary(Feature):
    """Carries out an attack."""

    name: ClassVar[str] = "adversary"

    def __init__(self, attack: Attack) -> None:
        self._attack = attack

    def join(self, run: Run) -> None:
        self._network = run.network
        self._is_bad = self._attack.bad(run.layout.n)

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Replace the rows of Byzantine nodes in everything that is sent between nodes or to a server."""
        if not isinstance(requests[0], Mix | Gather | Sum | Mean | Collect):
            return pass_on(requests)
        if not isinstance(requests[0].v, torch.Tensor):
            raise Unsupported("adversary: attacks do not support compressed messages. Remove the compression")
        sent = self.replaced(torch.cat([request.v for request in requests]), self._network.nodes)
        parts = sent.split([len(request.v) for request in requests])
        return pass_on([replace(request, v=part) for request, part in zip(requests, parts, strict=True)])

    def replaced(self, v: torch.Tensor, nodes: NDArray) -> torch.Tensor:
        """Return the rows that these nodes send instead of `v [rows, dim]`."""
        bad = torch.from_numpy(self._is_bad[nodes])[:, None].to(v.device)
        if self._attack.kind == "sign_flip":
            return torch.where(bad, -self._attack.strength * v, v)
        total = self._network.total
        honest = float(total((~bad).double())[0])
        if not honest:
            return v
        mean = total(torch.where(bad, 0.0, v)) / honest
        if self._attack.kind == "ipm":
            return torch.where(bad, -self._attack.strength * mean, v)
        deviation = (total(torch.where(bad, 0.0, (v - mean) ** 2)) / honest).sqrt()
        return torch.where(bad, mean - self._attack.strength * deviation, v)
