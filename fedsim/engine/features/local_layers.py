"""Layers that stay with their node: they are trained like the others, but never sent.

These numbers are the last ones of a model. A feature removes them from every request that contains models or gradients,
and adds them to the answer again. Only the remaining numbers are sent and counted. In the answer, a node finds its own
local numbers, as if it had no neighbours. So algorithms train local layers with a node's own gradients, without
additional code.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, ClassVar

import torch

from fedsim.api.requests import Collect, Mean, Mix, OfRows, Route, Serve
from fedsim.compression.packets import WrappedPacket
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.network.request_rows import dense, visible
from fedsim.errors import Unsupported


class LocalLayers(Feature):
    """Local layers of nodes that mix with their neighbours."""

    name: ClassVar[str] = "local_layers"

    def join(self, run: Run) -> None:
        self._dim = run.problem.dim
        self._sent_dim = run.problem.dim - run.problem.local_dim

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Return the answers for the numbers that are sent, completed by the local ones.

        Raises:
            Unsupported: the request does not support local layers.
        """
        first = requests[0]
        v = first.v if isinstance(first, OfRows | Route) else None
        # Short rows, such as weights or losses, are neither models nor gradients.
        if v is not None and not isinstance(v, WrappedPacket) and dense(v).shape[1] < self._dim:
            return pass_on(requests)
        if isinstance(first, Serve):
            return self._served(requests, pass_on)
        if not self._is_supported(first):
            is_laplacian = isinstance(first, Mix) and first.matrix == "laplacian"
            if is_laplacian:
                what = "uses the graph's Laplacian"
            else:
                what = f"makes a {type(first).__name__} request"
            raise Unsupported(
                f"problem.local: this algorithm {what}, which does not support local layers. Use decentralized_sgd,"
                " gradient_tracking or another algorithm that mixes whole models"
            )
        answers = pass_on([self._shortened(request) for request in requests])
        return [self._completed(answer, visible(request)) for answer, request in zip(answers, requests, strict=True)]

    def _served(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Answer `Serve`. The server sees zeros in the places of the local numbers, and does not send these."""
        first = requests[0]
        widths = []

        def server(uploads: torch.Tensor, nodes: Any) -> tuple[torch.Tensor | None, Any]:
            replies, memory = first.of(self._padded(uploads, first.v), nodes)
            if replies is None:
                return None, memory
            widths.append(_uncompressed(replies).shape[1])
            return self._cut(replies) if widths == [first.v.shape[1]] else replies, memory

        answers = pass_on([replace(r, v=self._cut(_uncompressed(r.v)), of=server) for r in requests])
        if widths != [first.v.shape[1]]:
            return answers
        return [(self._completed(reply, r.v), memory) for (reply, memory), r in zip(answers, requests, strict=True)]

    def _padded(self, answer: torch.Tensor, v: torch.Tensor) -> torch.Tensor:
        """Return the answer with zeros in the places of the local numbers."""
        widths = [part.shape[1] for part in self._vectors(v)]
        answers = answer.split([min(width, self._sent_dim) for width in widths], dim=1)
        pairs = zip(answers, widths, strict=True)
        return torch.cat([torch.nn.functional.pad(part, (0, width - part.shape[1])) for part, width in pairs], dim=1)

    def _is_supported(self, request: Any) -> bool:
        return isinstance(request, Mean) or (isinstance(request, Mix) and request.matrix != "laplacian")

    def _shortened(self, request: Any) -> Any:
        """Return the request without the local numbers."""
        if isinstance(request.v, torch.Tensor):
            return replace(request, v=self._cut(request.v))
        # The packet only contains numbers that are sent, so it is already short.
        if not isinstance(request.v, WrappedPacket):
            _uncompressed(request.v)
        copies = request.copies
        return replace(request, v=request.v.packet, **({} if copies is None else {"copies": self._cut(copies)}))

    def _vectors(self, v: torch.Tensor) -> list[torch.Tensor]:
        """Return the models or gradients in the rows, of which there may be several, and the rest of the rows."""
        return list(v.split(self._dim, dim=1))

    def _cut(self, v: torch.Tensor) -> torch.Tensor:
        return torch.cat([part[:, : self._sent_dim] for part in self._vectors(v)], dim=1)

    def _completed(self, answer: torch.Tensor, v: torch.Tensor) -> torch.Tensor:
        """Return the answer with each node's local numbers of `v` in their places."""
        vectors = self._vectors(v)
        widths = [min(part.shape[1], self._sent_dim) for part in vectors]
        answers = answer.expand(len(v), -1).split(widths, dim=1)
        pairs = zip(answers, vectors, strict=True)
        return torch.cat([part for sent, own in pairs for part in (sent, own[:, self._sent_dim :])], dim=1)


class ServerLayers(LocalLayers):
    """Local layers of a server's clients. The server has zeros in their places."""

    name: ClassVar[str] = "server_layers"

    def _is_supported(self, request: Any) -> bool:
        return isinstance(request, Mean | Collect)

    def _shortened(self, request: Any) -> Any:
        shortened = super()._shortened(request)
        if not isinstance(request, Collect):
            return shortened
        v = dense(request.v)
        return replace(shortened, of=lambda rows: self._cut(request.of(self._completed(rows, v))[None])[0])

    def _completed(self, answer: torch.Tensor, v: torch.Tensor) -> torch.Tensor:
        return self._padded(answer, v)


def _uncompressed(v: Any) -> torch.Tensor:
    """Return the rows of a message, or raise `Unsupported` if it is a packet, from which nothing can be removed."""
    if not isinstance(v, torch.Tensor):
        raise Unsupported(
            "problem.local: this algorithm encodes whole models, which would send the local layers. Remove them, or"
            " encode only the numbers before them"
        )
    return v
