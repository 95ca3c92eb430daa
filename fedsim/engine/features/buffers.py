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

from fedsim.api.requests import Collect, Gather, Mean, Mix, OfRows, Route, Serve, Sum
from fedsim.api.rows import alike, repeated
from fedsim.components.registry import comes_with_fedsim
from fedsim.engine.client_rows import ClientRows, Kept, zeros
from fedsim.engine.communication.request_rows import dense
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.row_blocks import Models, are_large, deferred
from fedsim.engine.states import changed_parts
from fedsim.engine.streams import START

if TYPE_CHECKING:
    from fedsim.engine.cohort import Cohort
    from fedsim.engine.oracle import BlockOracle


BUFFERS_FIELD = "model buffers"  # their name in a saved state
NO_VALUES_YET = torch.empty(0, 0)  # placeholder in a planned request, which the buffers replace when it is sent


class _Averaged(Feature):
    """Averages the buffers at the end of a round, in the same way as the round's last exchange.

    Any exchange may turn out to be the last one. So each of them plans the average anew, as requests without values.
    `_average` sends the latest plan, with the buffers as its values.

    After a `Serve`, clients may train again in the same round. So they get the mean buffers at once, in a provisional
    download. The next exchange or the end of the round counts its bytes if a client has trained, or else undoes it.
    """

    def join(self, run: Run) -> None:
        self._run = run
        self._oracles = run.oracles
        is_shared = run.algorithm.communicates and run.algorithm.shares_buffers
        self._n_sent = run.problem.buffers - run.problem.local_buffers if is_shared else 0  # the first buffers
        # `answer` replaces this by the rest of the chain of features, so that buffers take the way of other messages.
        self._pass_on: PassOn = run.network.respond
        self._is_inside_round = False
        self._reset_round_state(oracles=())

    def begin_round(self, k: int) -> None:
        self._reset_round_state(self._oracles)

    def _reset_round_state(self, oracles: Sequence[BlockOracle]) -> None:
        """Forget the last round's exchanges, and remember the buffers with which these blocks start a round."""
        self._plan: list[Any] = []  # for each block, the request that will average its buffers
        # The simulated clock times the buffers as a part of the last exchange's messages, or else as separate messages.
        self._can_extend_last_messages = True
        # A client whose buffers later differ from these has trained. Training replaces tensors, so no copy is needed.
        self._last_received = [oracle.buffers for oracle in oracles]
        self._provisional_download: _ProvisionalDownload | None = None

    @contextmanager
    def playing(self, step: int) -> Iterator[None]:
        """Mark the time in which a round runs. At the start, a `Route` and a `Serve` do not pass buffers on at once."""
        self._is_inside_round = step != START
        try:
            yield
        finally:
            self._is_inside_round = False

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Pass the algorithm's requests on, and send the models' buffers in the same way.

        With a `Route`, the buffers are sent at once. After any other exchange, an average over the same nodes is
        planned for the end of the round.
        """
        first = requests[0]
        if not self._n_sent or not isinstance(first, OfRows | Route):
            return pass_on(requests)
        self._pass_on = pass_on
        self._finish_previous_serve()
        answers = pass_on(requests)
        if isinstance(first, Route):
            self._send_with_route(requests)
            return answers

        # Extending messages needs both an upload and a download, but a `Serve` can send in one direction only.
        self._can_extend_last_messages = not isinstance(first, Serve)
        if isinstance(first, Sum | Mean):
            self._plan = [Mean(NO_VALUES_YET, request.weight, request.rows) for request in requests]
        elif isinstance(first, Mix | Gather):
            # An average needs weights that sum to 1 for each node, so it always uses the row-stochastic matrix.
            self._plan = [Mix(NO_VALUES_YET, matrix="row", rows=first.rows) for _ in requests]
        # In a `Collect` or `Serve`, a function of the algorithm aggregates, and its weights are unknown.
        elif self._run.algorithm.aggregates_robustly:
            self._plan = [Collect(NO_VALUES_YET, _median) for _ in requests]
        elif isinstance(first, Serve) and self._is_inside_round:
            self._download_provisionally()
        else:
            self._plan = [Mean(NO_VALUES_YET) for _ in requests]
        return answers

    def _download_provisionally(self) -> None:
        """Plan the mean after a `Serve`, and give all clients the mean buffers of those that have trained, for free."""
        # A client has the weight 1 if it has trained since its last download, and has not missed the deadline.
        network = self._run.network
        weights = []
        for oracle, received in zip(self._oracles, self._last_received, strict=True):
            has_trained = (oracle.buffers != received).any(dim=1)
            if network.here is not None:
                has_trained &= torch.from_numpy(network.here[oracle.nodes]).to(has_trained.device)
            weights.append(has_trained.to(oracle.buffers))
        n_trained_here = sum(int(weight.sum()) for weight in weights)
        n_trained, n_clients = self._run.total(np.array([n_trained_here, len(network.nodes)]))

        # The plan covers all present clients, unless all are present and only some have trained.
        needs_weights = network.here is None and n_trained not in (0, n_clients)
        self._plan = [Mean(NO_VALUES_YET, weight if needs_weights else None) for weight in weights]
        if n_trained:
            before = [oracle.buffers for oracle in self._oracles]
            mean = network.total(torch.cat(before)[:, : self._n_sent] * torch.cat(weights)[:, None]) / int(n_trained)
            self._set_shared_buffers([mean[None]] * len(self._oracles))
            self._provisional_download = _ProvisionalDownload(before, [oracle.buffers for oracle in self._oracles])

    def _finish_previous_serve(self) -> None:
        """If there is a provisional download, count its bytes if any client has trained since, or else undo it."""
        download, self._provisional_download = self._provisional_download, None
        if download is None:
            return
        pairs = zip(self._oracles, download.downloaded, strict=True)
        has_trained_here = any(oracle.buffers is not downloaded for oracle, downloaded in pairs)
        if not self._run.total(np.array([int(has_trained_here)]))[0]:
            self._restore(download.before)
            return
        # The network only counts what it sends. So let it average the old buffers, and ignore its answer.
        self._send(self._plan, download.before)
        self._last_received = download.downloaded
        # The old plan may be limited to some clients, but others may have trained since.
        self._plan = [Mean(NO_VALUES_YET) for _ in self._plan]

    def _send_with_route(self, requests: list[Any]) -> None:
        """Send each sender's buffers along with its routed messages. A node takes the mean of those it receives.

        Buffers belong to a model. So they do not accompany a message that is too short to hold a model.
        """
        problem = self._run.problem
        if not self._is_inside_round or dense(requests[0].v).shape[1:].numel() < problem.dim - problem.local_dim:
            return
        self._can_extend_last_messages = True
        sent = [oracle.buffers[request.source] for oracle, request in zip(self._oracles, requests, strict=True)]
        means = []
        for oracle, received in zip(self._oracles, self._send(requests, sent), strict=True):
            pairs = zip(oracle.buffers[:, : self._n_sent], received.by_row(), strict=True)
            means.append(
                torch.stack([reduce(torch.add, rows) / len(rows) if len(rows) else own for own, rows in pairs])
            )
        self._set_shared_buffers(means)

    def _average(self) -> list[torch.Tensor] | None:
        """Send the planned requests, and return the average buffers by block, or None if there was no exchange."""
        self._finish_previous_serve()
        return self._send(self._plan, [oracle.buffers for oracle in self._oracles]) if self._plan else None

    def _send(self, requests: Sequence[Any], buffers: Sequence[torch.Tensor]) -> list[Any]:
        """Send each block's shared buffers in the same way as its request, and return the answers.

        Only the bytes are counted, as if the buffers had been appended to the last messages.
        """
        pairs = zip(requests, buffers, strict=True)
        with_buffers = [replace(request, v=rows[:, : self._n_sent].contiguous()) for request, rows in pairs]
        self._run.extends_messages = self._can_extend_last_messages
        with self._run.costs.only(("bytes", "bytes_up", "bytes_down")):
            answers = self._pass_on(with_buffers)
        self._run.extends_messages = False
        return answers

    def _set_shared_buffers(self, means: Sequence[torch.Tensor]) -> None:
        """Overwrite each block's shared buffers with its entry of `means`, and keep its local buffers.

        An entry has a row for each node of the block, or one row for all.
        """
        for oracle, mean in zip(self._oracles, means, strict=True):
            mean = mean.expand(len(oracle.nodes), -1)
            oracle.buffers = torch.cat([mean, oracle.buffers[:, self._n_sent :]], dim=1)

    def _restore(self, buffers: Sequence[torch.Tensor]) -> None:
        for oracle, rows in zip(self._oracles, buffers, strict=True):
            oracle.buffers = rows


class _ProvisionalDownload(NamedTuple):
    """The buffers of each block before and after a `Serve`. Only later steps show whether clients needed new ones."""

    before: list[torch.Tensor]
    downloaded: list[torch.Tensor]


def _median(rows: torch.Tensor) -> torch.Tensor:
    """Return the median of every buffer. Unlike some robust rules, it cannot make a variance negative."""
    return rows.median(dim=0).values


class Buffers(_Averaged):
    """The buffers of nodes that mix with their neighbours. The oracle of each block holds those of its rows."""

    name: ClassVar[str] = "buffers"
    row_names: ClassVar[frozenset[str]] = frozenset([BUFFERS_FIELD, f"state.{BUFFERS_FIELD}"])

    def join(self, run: Run) -> None:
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

    def end_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort | None) -> None:
        if means := self._average():
            self._set_shared_buffers(means)

    def complete(self, x: torch.Tensor) -> torch.Tensor:
        return torch.cat([x, self._buffers_of_all_blocks().to(x.device)], dim=1)

    def fields(self) -> Mapping[str, NDArray]:
        return {BUFFERS_FIELD: self._buffers_of_all_blocks().numpy(force=True)}

    def _buffers_of_all_blocks(self) -> torch.Tensor:
        return torch.cat([oracle.buffers for oracle in self._oracles])

    def load(self, saved: Mapping[str, NDArray]) -> None:
        rows = np.ascontiguousarray(saved[f"state.{BUFFERS_FIELD}"])
        whole = torch.from_numpy(rows).to(self._oracles[0].buffers)
        self._restore(whole.split([len(oracle.nodes) for oracle in self._oracles]))


class ClientBuffers(_Averaged):
    """The buffers of a server's clients.

    Clients start every round with the server's buffers, which are those that are sent. They keep the local ones to
    themselves, and also their personal layers (`oracle.layers`), which are the last numbers of a model:

        a client's stored row    [personal layers | local buffers]
        its whole model          [common parameters | personal layers | server's buffers | local buffers]
    """

    name: ClassVar[str] = "client_buffers"
    row_names: ClassVar[frozenset[str]] = frozenset([BUFFERS_FIELD])

    def join(self, run: Run) -> None:
        super().join(run)
        problem, x0 = run.problem, run.start
        self._n_layers = problem.local_dim
        self._n_local = problem.buffers - self._n_sent
        self._has_personal_state = self._n_layers + self._n_local > 0

        initial = x0.new_empty(1, 0) if problem.initial_buffers is None else problem.initial_buffers[None].to(x0.device)
        self._server_buffers = initial[:, : self._n_sent]
        layers, local_buffers = x0[:, problem.dim - self._n_layers :], initial[:, self._n_sent :]
        if alike(x0):  # The clients share one row, to save memory.
            rows = repeated(torch.cat([layers[:1], local_buffers], dim=1), len(x0))
        else:
            rows = torch.cat([layers, local_buffers.expand(len(x0), -1)], dim=1)
        self._client_rows = ClientRows.of([rows])
        self._before_round = self._server_buffers, self._client_rows
        self._handed_out: list[tuple[Any, Any]] = []  # the buffers and the layers with which each block has started

    def begin_round(self, k: int) -> None:
        super().begin_round(k)
        self._before_round = self._server_buffers, self._client_rows

    def undo_round(self) -> None:
        self._server_buffers, self._client_rows = self._before_round

    def begin_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort) -> None:
        """Give the clients the server's buffers, and their own personal layers and local buffers."""
        for oracle in oracles:
            oracle.buffers = self._server_buffers.expand(len(oracle.nodes), -1)
        if self._has_personal_state:
            # One rank may store a client's row while another one runs the client.
            rows = cohort.fetched(self._client_rows.take(cohort.rows))
            begin = 0
            for oracle in oracles:
                end = begin + len(oracle.nodes)
                oracle.buffers = torch.cat([oracle.buffers, rows[begin:end, self._n_layers :]], dim=1)
                oracle.layers = rows[begin:end, : self._n_layers] if self._n_layers else None
                begin = end
        self._oracles = oracles
        self._reset_round_state(oracles)
        self._handed_out = [(oracle.buffers, oracle.layers) for oracle in oracles]

    def end_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort | None) -> None:
        """End a round: average the server's buffers, and store each client's personal layers and local buffers."""
        assert cohort is not None
        averages = self._average()
        if averages is not None:
            self._server_buffers = averages[0]  # All blocks have received the same average.
        if not self._has_personal_state:
            return
        pairs = zip(oracles, self._handed_out, strict=True)
        has_changed = any(f.buffers is not buffers or f.layers is not layers for f, (buffers, layers) in pairs)
        # If clients ran on other ranks than those that store them, all ranks must send rows back, even unchanged ones.
        if not (has_changed or cohort.has_moved_clients):
            return

        # Clients that have missed the deadline have not finished their training, so they keep their old rows.
        is_in_time = self._run.network.rows_in_time(cohort)
        latest = changed_parts([self._personal_state(oracle) for oracle in oracles], cohort, is_in_time)
        rows = cohort.rows if is_in_time is None else cohort.rows[is_in_time]
        self._client_rows = self._client_rows.with_rows(rows=rows, latest=latest)

    def _personal_state(self, oracle: BlockOracle) -> torch.Tensor:
        """Return the rows to store for the clients of a block."""
        local_buffers = oracle.buffers[:, self._n_sent :]
        return local_buffers if oracle.layers is None else torch.cat([oracle.layers, local_buffers], dim=1)

    def complete(self, x: torch.Tensor) -> Models:
        """Return the clients' whole models, given their parameters x. If possible, they are not stored in one array."""
        server_buffers = self._server_buffers.cpu()
        if alike(x) and not self._has_personal_state:
            return repeated(torch.cat([x[:1], server_buffers], dim=1), len(x))

        # Large models that differ only in their personal state are assembled on demand. Only the metrics of built-in
        # problems accept such models.
        row_bytes = x[:1].nbytes
        if alike(x) and are_large(len(x), row_bytes) and comes_with_fedsim(self._run.problem):
            assemble = partial(self._with_personal_state, x[:1], server_buffers)
            return deferred(self._client_rows.blocks(), assemble, row_bytes)

        # The array may be stored in a file. Clients without a stored row have the default row.
        dim = x.shape[1]
        n_common = dim - self._n_layers
        local_begin = dim + self._n_sent
        stored_indices, stored_rows, default_row = self._client_rows.as_saved()
        models = zeros((len(x), local_begin + self._n_local), server_buffers.numpy().dtype)
        models[:, :n_common] = x[:, :n_common].numpy()
        models[:, dim:local_begin] = server_buffers.numpy()
        for clients, rows in (slice(None), default_row), (stored_indices, stored_rows):
            models[clients, n_common:dim] = rows[:, : self._n_layers]
            models[clients, local_begin:] = rows[:, self._n_layers :]
        return torch.from_numpy(models)

    def _with_personal_state(
        self, server_model: torch.Tensor, server_buffers: torch.Tensor, client_rows: torch.Tensor
    ) -> torch.Tensor:
        """Return a whole model for each of the clients' stored rows. The server's model and buffers have one row."""
        common = server_model[:, : server_model.shape[1] - self._n_layers]
        parts = common, client_rows[:, : self._n_layers], server_buffers, client_rows[:, self._n_layers :]
        return torch.cat([part.expand(len(client_rows), -1) for part in parts], dim=1)

    def fields(self) -> Mapping[str, Kept]:
        """Return the clients' stored rows and their default row for a checkpoint, each after the server's buffers."""
        clients = self._client_rows.as_saved()
        server_buffers = self._server_buffers.cpu().numpy()

        def prefixed(rows: NDArray) -> NDArray:
            return np.concatenate([server_buffers.repeat(len(rows), 0), rows], axis=1)

        return {BUFFERS_FIELD: Kept(at=clients.at, rows=prefixed(clients.rows), others=prefixed(clients.others))}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        layout = self._run.layout
        device = self._server_buffers.device
        stored_indices, stored_rows, default_row = Kept.of_rank(saved, BUFFERS_FIELD, layout.lo, layout.hi)
        # The default row exists even if no client has taken part.
        self._server_buffers = torch.from_numpy(default_row[:, : self._n_sent].copy()).to(device)
        clients = Kept(stored_indices, stored_rows[:, self._n_sent :], default_row[:, self._n_sent :])
        self._client_rows = ClientRows.restored(clients, layout.rows, device)
