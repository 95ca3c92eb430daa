"""Model buffers: numbers that models change themselves during training, such as running statistics of batch norm.

Training changes these buffers independently of the algorithm. They are sent with the last exchange of a round, and
averaged in the same way: over the neighbours, or over the clients of a sum. So every algorithm supports them without
additional code, and their bytes are counted. Local buffers (`problem.local`) stay with their node.

`Serve` and `Route` may pass a model from node to node several times in a round, so the buffers go with each of them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.requests import Collect, Mean, Mix, OfRows, Route, Serve, Sum
from fedsim.api.rows import alike, repeated
from fedsim.components.registry import comes_with_fedsim
from fedsim.engine.client_rows import ClientRows, Kept, zeros
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.network.request_rows import dense
from fedsim.engine.row_blocks import Models, are_large, deferred
from fedsim.engine.streams import START

if TYPE_CHECKING:
    from fedsim.engine.cohort import Cohort
    from fedsim.engine.oracle import BlockOracle


BUFFERS = "model buffers"  # their name in a saved state
NOTHING = torch.empty(0, 0)


class _Offer(NamedTuple):
    """The buffers of each block before and after a `Serve`. Only later steps show whether clients needed new ones."""

    before: list[torch.Tensor]
    given: list[torch.Tensor]


def _median(rows: torch.Tensor) -> torch.Tensor:
    """Return the median of every buffer. Unlike some robust rules, it cannot make a variance negative."""
    return rows.median(dim=0).values


class _Averaged(Feature):
    """Remembers the last exchange of a round, to average buffers in the same way."""

    def join(self, run: Run) -> None:
        self._run = run
        is_shared = run.algorithm.communicates and run.algorithm.shares_buffers
        if is_shared:
            self._n_sent = run.problem.buffers - run.problem.local_buffers
        else:
            self._n_sent = 0
        self._oracles = run.oracles
        self._pass_on: PassOn = run.network.respond
        self._is_training = False
        self._forget_exchanges(())

    def begin_round(self, k: int) -> None:
        self._forget_exchanges(self._oracles)

    def _forget_exchanges(self, oracles: Sequence[BlockOracle]) -> None:
        """Forget the exchanges of the last round."""
        self._averaging_requests: list[Any] = []
        self._is_served = False
        self._received = [oracle.buffers for oracle in oracles]
        self._offer: _Offer | None = None

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Pass requests on. Send the buffers with a `Route` at once, and remember other exchanges for later."""
        first = requests[0]
        if not self._n_sent or not isinstance(first, OfRows | Route):
            return pass_on(requests)
        self._pass_on = pass_on
        self._settle_offer()
        answers = pass_on(requests)
        if isinstance(first, Route):
            self._send_with_route(requests)
        else:
            self._remember_exchange(requests)
        return answers

    def _remember_exchange(self, requests: list[Any]) -> None:
        """Keep requests without values that will average the buffers over the same nodes, with the same weights."""
        first = requests[0]
        self._is_served = isinstance(first, Serve)
        if isinstance(first, Collect | Serve) and self._run.algorithm.aggregates_robustly:
            self._averaging_requests = [Collect(NOTHING, _median) for _ in requests]
        elif isinstance(first, Serve) and self._is_training:
            self._make_offer()
        elif isinstance(first, Collect | Serve):
            self._averaging_requests = [Mean(NOTHING) for _ in requests]
        elif isinstance(first, Sum | Mean):
            self._averaging_requests = [Mean(NOTHING, request.weight, request.rows) for request in requests]
        else:
            self._averaging_requests = [Mix(NOTHING, "row", rows=first.rows) for _ in requests]

    @contextmanager
    def playing(self, step: int) -> Iterator[None]:
        self._is_training = step != START
        try:
            yield
        finally:
            self._is_training = False

    def _make_offer(self) -> None:
        """Give all clients the mean buffers of those that have trained since they last received any."""
        network = self._run.network
        buffers = [oracle.buffers for oracle in self._oracles]
        # A client that has trained has the weight 1, and all others have 0.
        weights = [(now != before).any(dim=1).to(now) for now, before in zip(buffers, self._received, strict=True)]
        trained_here = sum(int(weight.sum()) for weight in weights)
        trained, clients = self._run.total(np.array([trained_here, len(network.nodes)]))
        # A plain mean does if all clients or none have trained, or if absent ones are left out anyway.
        is_plain = trained in (0, clients) or network.here is not None
        self._averaging_requests = [Mean(NOTHING, None if is_plain else weight) for weight in weights]
        if trained:
            sum_of_trained = network.total(torch.cat(buffers)[:, : self._n_sent] * torch.cat(weights)[:, None])
            mean = sum_of_trained / int(trained)
            self._receive([mean[None]] * len(buffers))
            self._offer = _Offer(buffers, [oracle.buffers for oracle in self._oracles])

    def _settle_offer(self) -> None:
        """Count the offered buffers if a client has trained with them. Otherwise, take them back."""
        offer = self._offer
        self._offer = None
        if offer is None:
            return
        # Training replaces the tensor of buffers, so a block has trained if it no longer holds the offered tensor.
        has_trained = any(f.buffers is not offered for f, offered in zip(self._oracles, offer.given, strict=True))
        if self._run.total(np.array([int(has_trained)]))[0]:
            self._send(self._averaging_requests, offer.before)
            self._received = offer.given
            self._averaging_requests = [Mean(NOTHING) for _ in self._averaging_requests]
        else:
            for oracle, buffers in zip(self._oracles, offer.before, strict=True):
                oracle.buffers = buffers

    def _send_with_route(self, requests: list[Route]) -> None:
        """Send the buffers with items that are long enough for a model. A node takes the mean of those that it gets."""
        if not self._is_training or not self._can_carry_model(requests[0].v):
            return
        items = [oracle.buffers[request.source] for oracle, request in zip(self._oracles, requests, strict=True)]
        self._is_served = False
        answers = self._send(requests, items)
        means = [self._means_of_received(oracle, answer) for oracle, answer in zip(self._oracles, answers, strict=True)]
        self._receive(means)

    def _can_carry_model(self, items: Any) -> bool:
        """Return whether each item of a `Route` is at least as long as a model without its personal layers."""
        problem = self._run.problem
        return dense(items).shape[1:].numel() >= problem.dim - problem.local_dim

    def _means_of_received(self, oracle: BlockOracle, received: Any) -> torch.Tensor:
        """Return the mean of the buffers that each node of a block has received. Without any, it keeps its own."""
        means = []
        for own, rows in zip(oracle.buffers[:, : self._n_sent], received.by_row(), strict=True):
            means.append(reduce(torch.add, rows) / len(rows) if len(rows) else own)
        return torch.stack(means)

    def _receive(self, means: Sequence[torch.Tensor]) -> None:
        """Replace the buffers that are sent, block by block."""
        for oracle, mean in zip(self._oracles, means, strict=True):
            mean = mean.expand(len(oracle.nodes), -1)
            oracle.buffers = torch.cat([mean, oracle.buffers[:, self._n_sent :]], dim=1)

    def _average(self) -> list[torch.Tensor] | None:
        """Return the averages of the buffers that are sent; None if the round had no exchange."""
        self._settle_offer()
        if not self._averaging_requests:
            return None
        return self._send(self._averaging_requests, [oracle.buffers for oracle in self._oracles])

    def _send(self, like: Sequence[Any], buffers: Sequence[torch.Tensor]) -> list[Any]:
        """Return the answers to requests with the buffers of each block.

        They extend messages that have been counted before. So they cost their bytes, and no further message.
        """
        sent = [rows[:, : self._n_sent].contiguous() for rows in buffers]
        requests = [replace(request, v=v) for request, v in zip(like, sent, strict=True)]
        # `Serve` may have no message in one direction, so the clock cannot make its messages longer.
        self._run.extends_messages = not self._is_served
        with self._run.costs.only(("bytes", "bytes_up", "bytes_down")):
            answers = self._pass_on(requests)
        self._run.extends_messages = False
        return answers


class Buffers(_Averaged):
    """The buffers of nodes that mix with their neighbours. The oracle of each block holds those of its rows."""

    name: ClassVar[str] = "buffers"
    row_names: ClassVar[frozenset[str]] = frozenset([BUFFERS, f"state.{BUFFERS}"])

    def join(self, run: Run) -> None:
        super().join(run)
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
        if means := self._average():
            self._receive(means)

    def complete(self, x: torch.Tensor) -> torch.Tensor:
        return torch.cat([x, self._rows().to(x.device)], dim=1)

    def fields(self) -> Mapping[str, NDArray]:
        return {BUFFERS: self._rows().numpy(force=True)}

    def _rows(self) -> torch.Tensor:
        return torch.cat([oracle.buffers for oracle in self._oracles])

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
        # A client's row holds its personal layers, and then the buffers that are not sent.
        self._local_dim = problem.local_dim
        self._n_personal = problem.local_dim + problem.buffers - self._n_sent
        if problem.initial_buffers is None:
            initial = run.start.new_empty(1, 0)
        else:
            initial = problem.initial_buffers[None].to(run.start.device)
        self._server = initial[:, : self._n_sent]
        self._clients = self._initial_client_rows(run.start, local_buffers=initial[:, self._n_sent :])
        self._accepted = self._server, self._clients
        self._handed_out: list[tuple[Any, Any]] = []

    def _initial_client_rows(self, x0: torch.Tensor, local_buffers: torch.Tensor) -> ClientRows:
        """Return each client's personal layers from its initial model, followed by the one row of `local_buffers`."""
        layers = x0[:, self._run.problem.dim - self._local_dim :]
        if alike(x0):
            rows = repeated(torch.cat([layers[:1], local_buffers], dim=1), len(x0))
        else:
            rows = torch.cat([layers, local_buffers.expand(len(x0), -1)], dim=1)
        return ClientRows.of([rows])

    def begin_round(self, k: int) -> None:
        super().begin_round(k)
        self._accepted = self._server, self._clients

    def undo_round(self) -> None:
        self._server, self._clients = self._accepted

    def begin_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort) -> None:
        """Give the clients the buffers and layers with which they start the round."""
        for oracle in oracles:
            oracle.buffers = self._server.expand(len(oracle.nodes), -1)
        if self._n_personal:
            self._hand_out_own_rows(oracles, cohort.fetched(self._clients.take(cohort.rows)))
        self._oracles = oracles
        self._forget_exchanges(oracles)
        self._handed_out = [(oracle.buffers, oracle.layers) for oracle in oracles]

    def _hand_out_own_rows(self, oracles: Sequence[BlockOracle], rows: torch.Tensor) -> None:
        """Give each block the personal layers and the local buffers of its clients, from the rows of all blocks."""
        begin = 0
        for oracle in oracles:
            own = rows[begin : begin + len(oracle.nodes)]
            begin += len(oracle.nodes)
            oracle.buffers = torch.cat([oracle.buffers, own[:, self._local_dim :]], dim=1)
            oracle.layers = own[:, : self._local_dim] if self._local_dim else None

    def end_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort | None) -> None:
        """Average the buffers that are sent, and keep the others for the clients' next rounds."""
        assert cohort is not None
        averages = self._average()
        if averages is not None:
            self._server = averages[0]
        if self._n_personal and (self._have_changed(oracles) or cohort.moves):
            self._clients = self._clients.after(cohort.rows, cohort.returned(self._own_rows(oracles)))

    def _have_changed(self, oracles: Sequence[BlockOracle]) -> bool:
        """Return whether any block has replaced the buffers or layers with which it started the round."""
        pairs = zip(oracles, self._handed_out, strict=True)
        return any(oracle.buffers is not buffers or oracle.layers is not layers for oracle, (buffers, layers) in pairs)

    def _own_rows(self, oracles: Sequence[BlockOracle]) -> list[torch.Tensor]:
        """Return what the clients of each block keep to themselves: personal layers, then local buffers."""
        local_buffers = [oracle.buffers[:, self._n_sent :] for oracle in oracles]
        layers = [oracle.layers for oracle in oracles if oracle.layers is not None]
        if not layers:
            return local_buffers
        return [torch.cat(parts, dim=1) for parts in zip(layers, local_buffers, strict=True)]

    def complete(self, x: torch.Tensor) -> Models:
        """Return whole models: common parameters, personal layers, sent buffers, and the client's own buffers."""
        server = self._server.cpu()
        # One row stands for all clients if they have nothing of their own.
        if alike(x) and not self._n_personal:
            return repeated(torch.cat([x[:1], server], dim=1), len(x))
        # The metrics of a custom problem need one tensor.
        if alike(x) and are_large(len(x), x[:1].nbytes) and comes_with_fedsim(self._run.problem):
            return deferred(self._clients.blocks(), partial(self._with_own, x[:1], server), x[:1].nbytes)
        return torch.from_numpy(self._whole_models_as_array(x, server.numpy()))

    def _whole_models_as_array(self, x: torch.Tensor, server_buffers: NDArray) -> NDArray:
        """Return the whole models of all clients in one array, which may be stored in a file."""
        clients = self._clients.kept()
        layers_begin = x.shape[1] - self._local_dim
        sent_begin = x.shape[1]
        local_begin = sent_begin + self._n_sent
        models = zeros((len(x), local_begin + self._n_personal - self._local_dim), server_buffers.dtype)
        models[:, :layers_begin] = x[:, :layers_begin].numpy()
        models[:, sent_begin:local_begin] = server_buffers
        # First all clients get the initial values, and then those that have taken part get their own ones.
        for rows, values in ((slice(None), clients.others), (clients.at, clients.rows)):
            models[rows, layers_begin:sent_begin] = values[:, : self._local_dim]
            models[rows, local_begin:] = values[:, self._local_dim :]
        return models

    def _with_own(self, x: torch.Tensor, server: torch.Tensor, own: torch.Tensor) -> torch.Tensor:
        """Return the whole models of some clients, given the server's model and buffers, and their own rows."""
        parts = x[:, : x.shape[1] - self._local_dim], own[:, : self._local_dim], server, own[:, self._local_dim :]
        return torch.cat([part.expand(len(own), -1) for part in parts], dim=1)

    def fields(self) -> Mapping[str, Kept]:
        """Return the server's buffers, followed by each client's own row, for a checkpoint."""
        clients = self._clients.kept()
        server = self._server.cpu().numpy()

        def behind_server(rows: NDArray) -> NDArray:
            return np.concatenate([server.repeat(len(rows), 0), rows], axis=1)

        return {BUFFERS: Kept(clients.at, behind_server(clients.rows), behind_server(clients.others))}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        """Split the rows that `fields` returned into the server's buffers and the clients' own numbers."""
        layout = self._run.layout
        device = self._server.device
        kept = Kept.of_rank(saved, BUFFERS, layout.lo, layout.hi)
        self._server = torch.from_numpy(kept.others[:, : self._n_sent].copy()).to(device)
        local = Kept(kept.at, kept.rows[:, self._n_sent :], kept.others[:, self._n_sent :])
        self._clients = ClientRows.restored(local, layout.rows, device)
