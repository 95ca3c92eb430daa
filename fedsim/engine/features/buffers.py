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
NO_VALUES_YET = torch.empty(0, 0)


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
        """Attach this feature to a run, and find how many of a model's buffer entries are sent to other nodes.

        Buffers are numbers such as running statistics. The problem's `buffers` and `local_buffers` are counts of
        entries.
        """
        self._run = run
        is_shared = run.algorithm.communicates and run.algorithm.shares_buffers
        if is_shared:
            self._n_sent_buffers = run.problem.buffers - run.problem.local_buffers
        else:
            self._n_sent_buffers = 0
        self._oracles = run.oracles
        # This function delivers the requests with buffers. `answer` replaces it by the next step in its own chain.
        self._pass_on: PassOn = run.network.respond
        self._is_training = False
        self._forget_exchanges(())

    def begin_round(self, k: int) -> None:
        self._forget_exchanges(self._oracles)

    def _forget_exchanges(self, oracles: Sequence[BlockOracle]) -> None:
        """Reset the record of how buffers are to be averaged, at the start of a round."""
        self._averaging_requests: list[Any] = []
        self._last_exchange_was_serve = False
        # A client whose buffers later differ from these has trained.
        self._buffers_when_last_received = [oracle.buffers for oracle in oracles]
        self._offer: _Offer | None = None  # mean buffers that clients got on trial, and that are not counted yet

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Pass the algorithm's requests on, and let the models' buffers follow the same path.

        Messages to chosen nodes (`Route`) carry the buffers at once. For exchanges with a row per node (`OfRows`), the
        pattern is remembered, so that the buffers can be averaged in the same way at the end of the round.
        """
        first = requests[0]
        if not self._n_sent_buffers or not isinstance(first, OfRows | Route):
            return pass_on(requests)
        self._pass_on = pass_on  # The buffers are later sent through the same function.
        self._settle_offer()  # Count or take back any mean buffers that clients got on trial.
        answers = pass_on(requests)
        if isinstance(first, Route):
            self._send_with_route(requests)
        else:
            self._remember_exchange(requests)
        return answers

    def _remember_exchange(self, requests: list[Any]) -> None:
        """Prepare the requests that will average the buffers in the same way as this exchange of the algorithm.

        They use the same nodes and weights. The buffers are filled in as their values when they are sent.
        """
        first = requests[0]
        self._last_exchange_was_serve = isinstance(first, Serve)
        if isinstance(first, Collect | Serve) and self._run.algorithm.aggregates_robustly:
            # A server with a robust rule takes the median of the buffers.
            self._averaging_requests = [Collect(NO_VALUES_YET, _median) for _ in requests]
        elif isinstance(first, Serve) and self._is_training:
            # Clients may train with the server's reply in this same round, so they get mean buffers now.
            self._offer_mean_buffers()
        elif isinstance(first, Collect | Serve):
            # Any other function of a server has no weights that could be copied.
            self._averaging_requests = [Mean(NO_VALUES_YET) for _ in requests]
        elif isinstance(first, Sum | Mean):
            self._averaging_requests = [Mean(NO_VALUES_YET, request.weight, request.rows) for request in requests]
        else:
            # Nodes on a graph average with their neighbours.
            self._averaging_requests = [Mix(NO_VALUES_YET, "row", rows=first.rows) for _ in requests]

    @contextmanager
    def playing(self, step: int) -> Iterator[None]:
        """Mark the time in which a round of training runs. `step` is its number, or `START` for the initialisation.

        Buffers are only sent in the middle of a round while this mark is set.
        """
        self._is_training = step != START
        try:
            yield
        finally:
            self._is_training = False

    def _offer_mean_buffers(self) -> None:
        """Give all clients, on trial, the mean buffers of those that have trained since they last received any.

        The transfer is only counted if a client then trains with them. Otherwise `_settle_offer` takes them back.
        """
        network = self._run.network
        buffers = [oracle.buffers for oracle in self._oracles]
        # A client that has trained has the weight 1, and all others have 0.
        weights = [
            (now != before).any(dim=1).to(now)
            for now, before in zip(buffers, self._buffers_when_last_received, strict=True)
        ]
        trained_here = sum(int(weight.sum()) for weight in weights)
        trained, clients = self._run.total(np.array([trained_here, len(network.nodes)]))
        # Weights are not needed if all clients or none have trained, or if the network leaves absent ones out anyway.
        masks_absent_clients = network.here is not None
        is_unweighted = trained in (0, clients) or masks_absent_clients
        self._averaging_requests = [Mean(NO_VALUES_YET, None if is_unweighted else weight) for weight in weights]
        if trained:
            sum_of_trained = network.total(torch.cat(buffers)[:, : self._n_sent_buffers] * torch.cat(weights)[:, None])
            mean = sum_of_trained / int(trained)
            self._receive([mean[None]] * len(buffers))
            self._offer = _Offer(before=buffers, given=[oracle.buffers for oracle in self._oracles])

    def _settle_offer(self) -> None:
        """Decide about the mean buffers that clients got on trial: keep and count them if any client has trained since.

        Otherwise the clients get their old buffers back. `offer.before` has the old buffers, and `offer.given` the
        means.
        """
        offer = self._offer
        self._offer = None
        if offer is None:
            return
        # Training replaces the tensor of buffers, so a block has trained if it no longer holds the offered tensor.
        has_trained = any(f.buffers is not offered for f, offered in zip(self._oracles, offer.given, strict=True))
        if self._run.total(np.array([int(has_trained)]))[0]:
            # The clients have the means already. The transfer is only made to count its costs.
            self._send_buffers(self._averaging_requests, offer.before)
            self._buffers_when_last_received = offer.given
            # The weights of that transfer no longer apply, so the next average is unweighted.
            self._averaging_requests = [Mean(NO_VALUES_YET) for _ in self._averaging_requests]
        else:
            for oracle, buffers in zip(self._oracles, offer.before, strict=True):
                oracle.buffers = buffers

    def _send_with_route(self, requests: list[Route]) -> None:
        """Send each sender's buffers along with its routed messages, if those are long enough to be models.

        A node then takes the mean of the buffers that it has received.
        """
        if not self._is_training or not self._can_carry_model(requests[0].v):
            return
        senders_buffers = [
            oracle.buffers[request.source] for oracle, request in zip(self._oracles, requests, strict=True)
        ]
        self._last_exchange_was_serve = False
        answers = self._send_buffers(requests, senders_buffers)
        means = [self._means_of_received(oracle, answer) for oracle, answer in zip(self._oracles, answers, strict=True)]
        self._receive(means)

    def _can_carry_model(self, items: Any) -> bool:
        """Return whether each item of a `Route` is at least as long as a model without its personal layers."""
        problem = self._run.problem
        return dense(items).shape[1:].numel() >= problem.dim - problem.local_dim

    def _means_of_received(self, oracle: BlockOracle, received: Any) -> torch.Tensor:
        """Return the mean of the buffers that each node of a block has received. Without any, it keeps its own."""
        means = []
        for own, rows in zip(oracle.buffers[:, : self._n_sent_buffers], received.by_row(), strict=True):
            means.append(reduce(torch.add, rows) / len(rows) if len(rows) else own)
        return torch.stack(means)

    def _receive(self, means: Sequence[torch.Tensor]) -> None:
        """Replace the buffers that are sent, block by block."""
        for oracle, mean in zip(self._oracles, means, strict=True):
            mean = mean.expand(len(oracle.nodes), -1)
            oracle.buffers = torch.cat([mean, oracle.buffers[:, self._n_sent_buffers :]], dim=1)

    def _average(self) -> list[torch.Tensor] | None:
        """Average the buffers in the same way as the round's last exchange.

        Return the result by block, or None without one.
        """
        self._settle_offer()  # Count or take back any mean buffers that clients got on trial.
        if not self._averaging_requests:
            return None
        # The stored requests are means or mixing steps, so their answers are the averages.
        return self._send_buffers(self._averaging_requests, [oracle.buffers for oracle in self._oracles])

    def _send_buffers(self, templates: Sequence[Any], buffers: Sequence[torch.Tensor]) -> list[Any]:
        """Send each block's shared buffers as the values of its request in `templates`, and return the answers.

        The buffers ride on messages that have been counted before. So they cost their bytes, and no further message.
        """
        sent = [rows[:, : self._n_sent_buffers].contiguous() for rows in buffers]
        requests = [replace(request, v=v) for request, v in zip(templates, sent, strict=True)]
        # The simulated clock usually times the buffers as a part of the last messages. A `Serve` may have sent nothing
        # in one direction, so after it the buffers are timed separately.
        self._run.extends_messages = not self._last_exchange_was_serve
        with self._run.costs.only(("bytes", "bytes_up", "bytes_down")):
            answers = self._pass_on(requests)
        self._run.extends_messages = False
        return answers


class Buffers(_Averaged):
    """The buffers of nodes that mix with their neighbours. The oracle of each block holds those of its rows."""

    name: ClassVar[str] = "buffers"
    row_names: ClassVar[frozenset[str]] = frozenset([BUFFERS, f"state.{BUFFERS}"])

    def join(self, run: Run) -> None:
        """Attach this feature to a run: give every node the initial buffers, and keep a snapshot to undo a round."""
        super().join(run)
        if run.problem.initial_buffers is not None:
            for oracle in run.oracles:
                oracle.buffers = run.problem.initial_buffers.to(run.start.device).expand(len(oracle.nodes), -1)
        self._before_round = [oracle.buffers for oracle in run.oracles]

    def begin_round(self, k: int) -> None:
        super().begin_round(k)
        self._before_round = [oracle.buffers for oracle in self._oracles]

    def undo_round(self) -> None:
        self._restore(self._before_round)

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
        """Attach this feature to a run, and split the initial buffers between the server and the clients."""
        super().join(run)
        problem = run.problem
        # A client's row holds its personal layers, and then the buffers that are not sent.
        self._personal_layers_dim = problem.local_dim
        self._client_row_length = problem.local_dim + problem.buffers - self._n_sent_buffers
        if problem.initial_buffers is None:
            initial = run.start.new_empty(1, 0)
        else:
            initial = problem.initial_buffers[None].to(run.start.device)
        self._server_buffers = initial[:, : self._n_sent_buffers]
        self._client_rows = self._initial_client_rows(run.start, local_buffers=initial[:, self._n_sent_buffers :])
        self._before_round = self._server_buffers, self._client_rows  # a snapshot, to undo a round
        # Each block's `(buffers, layers)` at the start of a round later show whether training has changed them.
        self._initial_buffers_and_layers: list[tuple[Any, Any]] = []

    def _initial_client_rows(self, x0: torch.Tensor, local_buffers: torch.Tensor) -> ClientRows:
        """Return each client's personal layers from its initial model, followed by the one row of `local_buffers`."""
        layers = x0[:, self._run.problem.dim - self._personal_layers_dim :]
        if alike(x0):
            rows = repeated(torch.cat([layers[:1], local_buffers], dim=1), len(x0))
        else:
            rows = torch.cat([layers, local_buffers.expand(len(x0), -1)], dim=1)
        return ClientRows.of([rows])

    def begin_round(self, k: int) -> None:
        super().begin_round(k)
        self._before_round = self._server_buffers, self._client_rows

    def undo_round(self) -> None:
        self._server_buffers, self._client_rows = self._before_round

    def begin_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort) -> None:
        """Start a round: give the clients the server's buffers, and their own personal layers and local buffers."""
        for oracle in oracles:
            oracle.buffers = self._server_buffers.expand(len(oracle.nodes), -1)
        if self._client_row_length:
            # `take` reads the rows that this rank stores, and `fetched` moves them to the ranks that run their clients.
            self._hand_out_own_rows(oracles, cohort.fetched(self._client_rows.take(cohort.rows)))
        self._oracles = oracles
        self._forget_exchanges(oracles)  # The last round's way of averaging buffers no longer applies.
        self._initial_buffers_and_layers = [(oracle.buffers, oracle.layers) for oracle in oracles]

    def _hand_out_own_rows(self, oracles: Sequence[BlockOracle], rows: torch.Tensor) -> None:
        """Give each block the personal layers and the local buffers of its clients.

        `rows` has a row `[personal layers | local buffers]` for each client, block after block.
        """
        begin = 0
        for oracle in oracles:
            own = rows[begin : begin + len(oracle.nodes)]
            begin += len(oracle.nodes)
            oracle.buffers = torch.cat([oracle.buffers, own[:, self._personal_layers_dim :]], dim=1)
            oracle.layers = own[:, : self._personal_layers_dim] if self._personal_layers_dim else None

    def end_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort | None) -> None:
        """Average the buffers that are sent, and keep the others for the clients' next rounds."""
        assert cohort is not None
        averages = self._average()
        if averages is not None:
            self._server_buffers = averages[0]  # All blocks have received the same average.
        # If clients ran on other ranks than those that store them, all ranks must take part in sending the rows back.
        if self._client_row_length and (self._have_changed(oracles) or cohort.moves):
            new_values = cohort.returned(self._own_rows(oracles))
            self._client_rows = self._client_rows.after(rows=cohort.rows, latest=new_values)

    def _have_changed(self, oracles: Sequence[BlockOracle]) -> bool:
        """Return whether any block has replaced the buffers or layers with which it started the round."""
        pairs = zip(oracles, self._initial_buffers_and_layers, strict=True)
        return any(oracle.buffers is not buffers or oracle.layers is not layers for oracle, (buffers, layers) in pairs)

    def _own_rows(self, oracles: Sequence[BlockOracle]) -> list[torch.Tensor]:
        """Return what the clients of each block keep to themselves: personal layers, then local buffers."""
        local_buffers = [oracle.buffers[:, self._n_sent_buffers :] for oracle in oracles]
        layers = [oracle.layers for oracle in oracles if oracle.layers is not None]
        if not layers:
            return local_buffers
        return [torch.cat(parts, dim=1) for parts in zip(layers, local_buffers, strict=True)]

    def complete(self, x: torch.Tensor) -> Models:
        """Return each client's whole model: `[common parameters | personal layers | server's buffers | local buffers]`.

        The result takes the form that needs the least memory.
        """
        server = self._server_buffers.cpu()
        have_same_parameters = alike(x)
        if have_same_parameters and not self._client_row_length:
            # Clients have nothing of their own, so one row is broadcast to all.
            return repeated(torch.cat([x[:1], server], dim=1), len(x))
        if have_same_parameters and are_large(len(x), x[:1].nbytes) and comes_with_fedsim(self._run.problem):
            # Each model is only assembled when it is read.
            return deferred(self._client_rows.blocks(), partial(self._with_own, x[:1], server), x[:1].nbytes)
        # All models are assembled in one tensor, which the metrics of a custom problem always need.
        return torch.from_numpy(self._whole_models_as_array(x, server.numpy()))

    def _whole_models_as_array(self, x: torch.Tensor, server_buffers: NDArray) -> NDArray:
        """Return the whole models of all clients in one array, which may be stored in a file.

        A model is `[common parameters | personal layers | server's buffers | local buffers]`. The second and the last
        part come from the client's stored row.
        """
        clients = self._client_rows.kept()
        layers_begin = x.shape[1] - self._personal_layers_dim
        sent_begin = x.shape[1]
        local_begin = sent_begin + self._n_sent_buffers
        models = zeros(
            (len(x), local_begin + self._client_row_length - self._personal_layers_dim), server_buffers.dtype
        )
        models[:, :layers_begin] = x[:, :layers_begin].numpy()
        models[:, sent_begin:local_begin] = server_buffers
        # First all clients get the default row, `others`. Then those with the indices `at` get their stored `rows`.
        for rows, values in ((slice(None), clients.others), (clients.at, clients.rows)):
            models[rows, layers_begin:sent_begin] = values[:, : self._personal_layers_dim]
            models[rows, local_begin:] = values[:, self._personal_layers_dim :]
        return models

    def _with_own(self, x: torch.Tensor, server: torch.Tensor, own: torch.Tensor) -> torch.Tensor:
        """Return the whole models of some clients, given the server's model and buffers, and their own rows."""
        parts = (
            x[:, : x.shape[1] - self._personal_layers_dim],
            own[:, : self._personal_layers_dim],
            server,
            own[:, self._personal_layers_dim :],
        )
        return torch.cat([part.expand(len(own), -1) for part in parts], dim=1)

    def fields(self) -> Mapping[str, Kept]:
        """Return the rows `[server's buffers | client's own numbers]` for a checkpoint. Each repeats the server's part.

        Only the clients with the indices `at` have stored `rows`. All the rest share the single default row `others`.
        """
        clients = self._client_rows.kept()
        server = self._server_buffers.cpu().numpy()

        def behind_server(rows: NDArray) -> NDArray:
            return np.concatenate([server.repeat(len(rows), 0), rows], axis=1)

        return {BUFFERS: Kept(clients.at, behind_server(clients.rows), behind_server(clients.others))}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        """Restore the server's buffers and the clients' own numbers from a checkpoint.

        The checkpoint has `rows` for the clients with the indices `at`, and one default row, `others`. Every row begins
        with the server's buffers. They are read from the default row, which exists even if no client has taken part.
        """
        layout = self._run.layout
        device = self._server_buffers.device
        kept = Kept.of_rank(saved, BUFFERS, layout.lo, layout.hi)
        self._server_buffers = torch.from_numpy(kept.others[:, : self._n_sent_buffers].copy()).to(device)
        local = Kept(kept.at, kept.rows[:, self._n_sent_buffers :], kept.others[:, self._n_sent_buffers :])
        self._client_rows = ClientRows.restored(local, layout.rows, device)
