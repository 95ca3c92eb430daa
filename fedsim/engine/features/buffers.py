"""Model buffers: numbers that models change themselves during training, such as running statistics of batch norm.

Training changes these buffers independently of the algorithm. They are sent with the last exchange of a round, and
averaged in the same way: over the neighbours, or over the clients of a sum. So every algorithm supports them without
additional code, and their bytes are counted. Local buffers (`problem.local`) stay with their node.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.requests import Collect, Mean, Mix, OfRows, Route, Serve, Sum
from fedsim.api.rows import alike, repeated
from fedsim.engine.client_rows import ClientRows, Kept, zeros
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.errors import Unsupported

if TYPE_CHECKING:
    from fedsim.engine.cohort import Cohort
    from fedsim.engine.oracle import BlockOracle


BUFFERS = "model buffers"  # their name in a saved state
NOTHING = torch.empty(0, 0)


class _Averaged(Feature):
    """Remembers the last exchange of a round, to average buffers in the same way."""

    def join(self, run: Run) -> None:
        self._run = run
        is_shared = run.algorithm.communicates and run.algorithm.shares_buffers
        if is_shared:
            self._sent = run.problem.buffers - run.problem.local_buffers
        else:
            self._sent = 0
        self._last: list[Any] = []
        self._extends = True
        self._pass_on: PassOn = run.network.respond

    def begin_round(self, k: int) -> None:
        self._last = []

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Remember which nodes take part in an exchange, and with which weights, but not what they send."""
        first = requests[0]
        if self._sent and isinstance(first, Route):
            raise Unsupported("problem.model: Route cannot average running statistics. Use group or layer norm")
        if self._sent and isinstance(first, OfRows):
            self._pass_on = pass_on
            # `Serve` may have no message in one direction, so the clock cannot make its messages longer.
            self._extends = not isinstance(first, Serve)
            if isinstance(first, Sum | Mean):
                self._last = [Mean(NOTHING, request.weight, request.rows) for request in requests]
            else:
                mixing = Mix(NOTHING, "row", rows=first.rows)
                self._last = [Mean(NOTHING) if isinstance(first, Collect | Serve) else mixing for _ in requests]
        return pass_on(requests)

    def _average(self, oracles: Sequence[BlockOracle]) -> list[torch.Tensor] | None:
        """Return the averages of the buffers that are sent; None if the round had no exchange.

        They extend messages that have been counted before. So they cost their bytes, and no further message.
        """
        if not self._last:
            return None
        sent = [oracle.buffers[:, : self._sent].contiguous() for oracle in oracles]
        requests = [replace(request, v=v) for request, v in zip(self._last, sent, strict=True)]
        counts = self._run.counts
        before = counts.as_dict()
        self._run.extends_messages = self._extends
        answers = self._pass_on(requests)
        self._run.extends_messages = False
        bytes_sent = {name: count for name, count in counts.as_dict().items() if name.startswith("bytes")}
        counts.restore(before | bytes_sent)
        return answers


class Buffers(_Averaged):
    """The buffers of nodes that mix with their neighbours. The oracle of each block holds those of its rows."""

    name: ClassVar[str] = "buffers"
    row_names: ClassVar[frozenset[str]] = frozenset([BUFFERS, f"state.{BUFFERS}"])

    def join(self, run: Run) -> None:
        super().join(run)
        self._oracles = run.oracles
        if run.problem.initial_buffers is not None:
            for oracle in run.oracles:
                oracle.buffers = run.problem.initial_buffers.to(run.start.device).expand(len(oracle.nodes), -1)
        self._accepted = [oracle.buffers for oracle in run.oracles]

    def begin_round(self, k: int) -> None:
        super().begin_round(k)
        self._accepted = [oracle.buffers for oracle in self._oracles]

    def undo_round(self) -> None:
        self._restore(self._accepted)

    def _restore(self, buffers: Sequence[torch.Tensor]) -> None:
        for oracle, rows in zip(self._oracles, buffers, strict=True):
            oracle.buffers = rows

    def end_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort | None) -> None:
        for oracle, mean in zip(oracles, self._average(oracles) or (), strict=False):
            mean = mean.expand(len(oracle.nodes), -1)
            oracle.buffers = torch.cat([mean, oracle.buffers[:, self._sent :]], dim=1)

    def complete(self, x: torch.Tensor) -> torch.Tensor:
        return torch.cat([x, self._rows()], dim=1)

    def fields(self) -> Mapping[str, NDArray]:
        return {BUFFERS: self._rows().numpy()}

    def _rows(self) -> torch.Tensor:
        return torch.cat([oracle.buffers for oracle in self._oracles]).cpu()

    def load(self, saved: Mapping[str, NDArray]) -> None:
        rows = np.ascontiguousarray(saved[f"state.{BUFFERS}"])
        whole = torch.from_numpy(rows).to(self._oracles[0].buffers)
        self._restore(whole.split([len(oracle.nodes) for oracle in self._oracles]))


class ClientBuffers(_Averaged):
    """The buffers of a server's clients.

    Clients start every round with the server's buffers, and keep the local ones to themselves. They also keep their
    local layers here, which are the last numbers of a model.
    """

    name: ClassVar[str] = "client_buffers"
    row_names: ClassVar[frozenset[str]] = frozenset([BUFFERS])

    def join(self, run: Run) -> None:
        super().join(run)
        problem = run.problem
        x0 = run.start
        self._layers = problem.local_dim
        self._stay = problem.local_dim + problem.buffers - self._sent
        if problem.initial_buffers is None:
            first = x0.new_empty(1, 0)
        else:
            first = problem.initial_buffers[None].to(x0.device)
        self._server = first[:, : self._sent]
        local = first[:, self._sent :]
        layers = x0[:, problem.dim - self._layers :]
        if alike(x0):
            rows = repeated(torch.cat([layers[:1], local], dim=1), len(x0))
        else:
            rows = torch.cat([layers, local.expand(len(x0), -1)], dim=1)
        self._clients = ClientRows.of([rows])
        self._accepted = self._server, self._clients
        self._handed_out: list[tuple[Any, Any]] = []

    def begin_round(self, k: int) -> None:
        super().begin_round(k)
        self._accepted = self._server, self._clients

    def undo_round(self) -> None:
        self._server, self._clients = self._accepted

    def begin_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort) -> None:
        """Give the clients the buffers and layers with which they start the round."""
        if self._stay:
            rows = cohort.fetched(self._clients.take(cohort.rows))
        else:
            rows = None
        for oracle in oracles:
            oracle.buffers = self._server.expand(len(oracle.nodes), -1)
            if rows is not None:
                block = rows[: len(oracle.nodes)]
                rows = rows[len(oracle.nodes) :]
                oracle.buffers = torch.cat([oracle.buffers, block[:, self._layers :]], dim=1)
                oracle.layers = block[:, : self._layers] if self._layers else None
        self._handed_out = [(oracle.buffers, oracle.layers) for oracle in oracles]

    def end_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort | None) -> None:
        """Average the buffers that are sent, and keep the others for the clients' next rounds."""
        assert cohort is not None
        averages = self._average(oracles)
        self._server = self._server if averages is None else averages[0]
        pairs = zip(oracles, self._handed_out, strict=True)
        has_changed = any(f.buffers is not buffers or f.layers is not layers for f, (buffers, layers) in pairs)
        if self._stay and (has_changed or cohort.moves):
            rows = [oracle.buffers[:, self._sent :] for oracle in oracles]
            layers = [oracle.layers for oracle in oracles if oracle.layers is not None]
            if layers:
                rows = [torch.cat(parts, dim=1) for parts in zip(layers, rows, strict=True)]
            self._clients = self._clients.after(cohort.rows, cohort.returned(rows))

    def complete(self, x: torch.Tensor) -> torch.Tensor:
        server = self._server.cpu()
        # One row stands for all clients if they have nothing of their own.
        if alike(x) and not self._stay:
            return repeated(torch.cat([x[:1], server], dim=1), len(x))
        clients = self._clients.kept()
        server = server.numpy()
        common = x.shape[1] - self._layers
        models = zeros((len(x), x.shape[1] + self._sent + self._stay - self._layers), server.dtype)
        models[:, :common] = x[:, :common].numpy()
        models[:, x.shape[1] : x.shape[1] + self._sent] = server
        for rows, values in ((slice(None), clients.others), (clients.at, clients.rows)):
            models[rows, common : x.shape[1]] = values[:, : self._layers]
            models[rows, x.shape[1] + self._sent :] = values[:, self._layers :]
        return torch.from_numpy(models)

    def fields(self) -> Mapping[str, Kept]:
        clients = self._clients.kept()
        server = self._server.cpu().numpy()
        rows, others = (np.concatenate([server.repeat(len(a), 0), a], axis=1) for a in (clients.rows, clients.others))
        return {BUFFERS: Kept(clients.at, rows, others)}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        layout = self._run.layout
        device = self._server.device
        kept = Kept.of_rank(saved, BUFFERS, layout.lo, layout.hi)
        self._server = torch.from_numpy(kept.others[:, : self._sent].copy()).to(device)
        local = Kept(kept.at, kept.rows[:, self._sent :], kept.others[:, self._sent :])
        self._clients = ClientRows.restored(local, layout.rows, device)
