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
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.network.request_rows import dense
from fedsim.engine.row_blocks import Models, are_large, deferred
from fedsim.engine.states import changed_parts
from fedsim.engine.streams import START

if TYPE_CHECKING:
    from fedsim.engine.cohort import Cohort
    from fedsim.engine.oracle import BlockOracle


BUFFERS_FIELD = "model buffers"  # their name in a saved state
NO_VALUES_YET = torch.empty(0, 0)  # placeholder in a planned request, which the buffers replace when it is sent


class _ProvisionalDownload(NamedTuple):
    """The buffers of each block before and after a `Serve`. Only later steps show whether clients needed new ones."""

    before: list[torch.Tensor]
    downloaded: list[torch.Tensor]


def _median(rows: torch.Tensor) -> torch.Tensor:
    """Return the median of every buffer. Unlike some robust rules, it cannot make a variance negative."""
    return rows.median(dim=0).values


class _Averaged(Feature):
    """Averages the buffers at the end of a round, in the same way as the round's last exchange.

    Any exchange may turn out to be the last one. So each of them plans the average anew, as requests without values.
    `_average` sends the latest plan, with the buffers as its values.

    After a `Serve`, clients may train again in the same round. So they get the mean buffers at once, in a provisional
    download. The next exchange or the end of the round counts its bytes if a client has trained, or else undoes it.
    """

    def join(self, run: Run) -> None:
        """Attach this feature to a run, and determine how many of a model's buffers are sent to other nodes."""
        self._run = run
        is_shared = run.algorithm.communicates and run.algorithm.shares_buffers
        self._n_sent_buffers = run.problem.buffers - run.problem.local_buffers if is_shared else 0
        self._oracles = run.oracles
        # This function sends the buffers. At first it is the network itself. The method `answer` replaces it with the
        # rest of the chain of features, so that the buffers take the same way as the algorithm's messages.
        self._pass_on: PassOn = run.network.respond
        self._is_inside_round = False
        self._reset_round_state(oracles=())  # No round has started, so there are no buffers to remember yet.

    def begin_round(self, k: int) -> None:
        self._reset_round_state(self._oracles)

    def _reset_round_state(self, oracles: Sequence[BlockOracle]) -> None:
        """Forget the last round's exchanges, and remember the buffers with which these blocks start a round."""
        self._averaging_requests: list[Any] = []  # for each block, the request that will average its buffers
        # The simulated clock times the buffers as a part of the last exchange's messages, or else as separate messages.
        self._can_extend_last_messages = True
        # A client whose buffers later differ from these has trained. Training replaces tensors, so no copy is needed.
        self._buffers_when_last_received = [oracle.buffers for oracle in oracles]
        self._provisional_download: _ProvisionalDownload | None = None

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Pass the algorithm's requests on, and send the models' buffers in the same way.

        With a `Route`, the buffers are sent at once. After any other exchange, an average over the same nodes is
        planned for the end of the round.
        """
        first = requests[0]
        has_buffers_to_send = self._n_sent_buffers > 0
        # Only exchanges matter: a `Route`, or a request that sends one row for each node (`OfRows`), such as `Mean`.
        if not has_buffers_to_send or not isinstance(first, OfRows | Route):
            return pass_on(requests)
        self._pass_on = pass_on  # Keep it, to send the buffers in the same way, now or at the end of the round.

        self._finish_previous_serve()
        answers = pass_on(requests)
        if isinstance(first, Route):
            self._send_with_route(requests)
        else:
            self._plan_average_like_exchange(requests)
        return answers

    def _plan_average_like_exchange(self, requests: list[Any]) -> None:
        """Plan how to average the buffers if this exchange of the algorithm is the last one of the round."""
        is_serve = isinstance(requests[0], Serve)
        # Extending messages needs both an upload and a download, but a `Serve` can send in one direction only.
        self._can_extend_last_messages = not is_serve
        if is_serve and self._is_inside_round and not self._run.algorithm.aggregates_robustly:
            # Clients may train right after the server's reply, so they cannot wait for the end of the round.
            self._plan_mean_and_download_it_now()
        else:
            self._averaging_requests = self._average_like(requests)

    def _average_like(self, requests: list[Any]) -> list[Any]:
        """Return for each block a request, still without values, that averages over the same nodes as `requests`."""
        first = requests[0]
        if isinstance(first, Sum | Mean):
            return [Mean(NO_VALUES_YET, request.weight, request.rows) for request in requests]
        if isinstance(first, Mix | Gather):
            # An average needs weights that sum to 1 for each node, so it always uses the row-stochastic matrix.
            return [Mix(NO_VALUES_YET, matrix="row", rows=first.rows) for _ in requests]
        # In a `Collect` or `Serve`, a function of the algorithm aggregates, and its weights are unknown.
        if self._run.algorithm.aggregates_robustly:
            return [Collect(NO_VALUES_YET, _median) for _ in requests]
        return [Mean(NO_VALUES_YET) for _ in requests]

    @contextmanager
    def playing(self, step: int) -> Iterator[None]:
        """Set `_is_inside_round` while the algorithm runs round number `step`.

        The initialisation (`step == START`) is no round, and leaves the flag off. Only with the flag on do a `Route`
        and a `Serve` pass buffers on at once.
        """
        self._is_inside_round = step != START
        try:
            yield
        finally:
            self._is_inside_round = False

    def _plan_mean_and_download_it_now(self) -> None:
        """Plan a mean of the buffers. If any clients have trained, also give their mean buffers to all clients now."""
        weights = self._ones_for_trained_clients()
        n_trained_here = sum(int(weight.sum()) for weight in weights)
        n_clients_here = len(self._run.network.nodes)
        n_trained, n_clients = self._run.total(np.array([n_trained_here, n_clients_here]))  # over all ranks

        only_some_have_trained = n_trained not in (0, n_clients)
        all_are_present = self._run.network.here is None  # Otherwise, `here` is the mask of the present clients.
        if only_some_have_trained and all_are_present:
            self._plan_mean_of_trained_clients(weights)
        else:
            self._plan_mean_of_present_clients(n_blocks=len(weights))
        if n_trained:
            self._download_mean_provisionally(weights, int(n_trained))

    def _download_mean_provisionally(self, weights: list[torch.Tensor], n_trained: int) -> None:
        """Give all clients the mean buffers of the `n_trained` clients whose weight is 1. The others have the weight 0.

        No cost is counted. The old and the new buffers are recorded, so that the download can be counted or undone.
        """
        before = [oracle.buffers for oracle in self._oracles]
        sent_columns = slice(None, self._n_sent_buffers)
        # `network.total` adds up the rows of all ranks without counting any messages.
        sum_of_trained = self._run.network.total(torch.cat(before)[:, sent_columns] * torch.cat(weights)[:, None])
        mean = sum_of_trained / n_trained
        self._set_shared_buffers([mean[None]] * len(self._oracles))
        downloaded = [oracle.buffers for oracle in self._oracles]
        self._provisional_download = _ProvisionalDownload(before=before, downloaded=downloaded)

    def _ones_for_trained_clients(self) -> list[torch.Tensor]:
        """Return weights by block: 1 if training has changed a client's buffers since its last download, else 0.

        A client that has missed the deadline gets 0, because the server has not received its buffers.
        """
        is_present = self._run.network.here  # by node number, or None if all are present
        weights = []
        for oracle, received in zip(self._oracles, self._buffers_when_last_received, strict=True):
            has_trained = (oracle.buffers != received).any(dim=1)
            if is_present is not None:
                has_trained &= torch.from_numpy(is_present[oracle.nodes]).to(has_trained.device)
            weights.append(has_trained.to(oracle.buffers))
        return weights

    def _plan_mean_of_trained_clients(self, weights: Sequence[torch.Tensor]) -> None:
        """Plan a mean of the buffers with each block's `weights`: 1 for a client that has trained, and else 0."""
        self._averaging_requests = [Mean(NO_VALUES_YET, weight) for weight in weights]

    def _plan_mean_of_present_clients(self, n_blocks: int) -> None:
        """Plan an unweighted mean of the buffers of all present clients, whether they have trained or not."""
        self._averaging_requests = [Mean(NO_VALUES_YET) for _ in range(n_blocks)]

    def _finish_previous_serve(self) -> None:
        """If the previous exchange was a `Serve` that gave the clients mean buffers, count or undo that download.

        When a server replies, it is not known whether clients will train next, and so need the mean buffers. They get
        them in any case. The download is kept and counted if any client has trained since.
        """
        download = self._provisional_download
        self._provisional_download = None
        if download is None:
            return
        # Training replaces the tensor of buffers, so a block has trained if it no longer holds the downloaded tensor.
        has_trained_here = any(
            oracle.buffers is not downloaded
            for oracle, downloaded in zip(self._oracles, download.downloaded, strict=True)
        )
        n_ranks_that_trained = self._run.total(np.array([int(has_trained_here)]))[0]
        if n_ranks_that_trained:
            self._keep_provisional_download(download)
        else:
            for oracle, old_buffers in zip(self._oracles, download.before, strict=True):
                oracle.buffers = old_buffers

    def _keep_provisional_download(self, download: _ProvisionalDownload) -> None:
        """Count the bytes of a provisional download, because clients have trained with it. Plan the next average."""
        # The network only counts what it sends. So let it average the old buffers, and ignore its answer.
        self._send_buffers(self._averaging_requests, download.before)
        # From now on, a client counts as trained if its buffers differ from the downloaded ones.
        self._buffers_when_last_received = download.downloaded
        # The old plan may be limited to some clients, but others may have trained since.
        self._plan_mean_of_present_clients(n_blocks=len(self._averaging_requests))

    def _send_with_route(self, requests: list[Route]) -> None:
        """Send each sender's buffers along with its routed messages. A node takes the mean of those it receives.

        Buffers belong to a model. So they do not accompany a message that is too short to hold a model.
        """
        if not self._is_inside_round or not self._can_carry_model(requests[0].v):
            return
        # There is an oracle and a request for each block of nodes. `source` has the row that sends each message.
        senders_buffers = [
            oracle.buffers[request.source] for oracle, request in zip(self._oracles, requests, strict=True)
        ]
        self._can_extend_last_messages = True  # The buffers are sent as a part of this route's messages.
        answers = self._send_buffers(requests, senders_buffers)
        means = [self._means_of_received(oracle, answer) for oracle, answer in zip(self._oracles, answers, strict=True)]
        self._set_shared_buffers(means)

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

    def _set_shared_buffers(self, means: Sequence[torch.Tensor]) -> None:
        """Overwrite each block's shared buffers with its entry of `means`, and keep its local buffers.

        An entry has a row for each node of the block, or one row for all.
        """
        for oracle, mean in zip(self._oracles, means, strict=True):
            mean = mean.expand(len(oracle.nodes), -1)
            oracle.buffers = torch.cat([mean, oracle.buffers[:, self._n_sent_buffers :]], dim=1)

    def _average(self) -> list[torch.Tensor] | None:
        """Average the buffers in the same way as the round's last exchange, and return the result by block.

        The result is None if the round had no such exchange.
        """
        self._finish_previous_serve()
        if not self._averaging_requests:
            return None
        # The planned requests, such as `Mean` or `Mix`, are sent with the buffers as their values.
        return self._send_buffers(self._averaging_requests, [oracle.buffers for oracle in self._oracles])

    def _send_buffers(self, requests: Sequence[Any], buffers: Sequence[torch.Tensor]) -> list[Any]:
        """Send each block's shared buffers in the same way as its request, and return the answers.

        Only the bytes are counted, as if the buffers had been appended to the last messages.
        """
        sent = [rows[:, : self._n_sent_buffers].contiguous() for rows in buffers]
        buffer_requests = [replace(request, v=v) for request, v in zip(requests, sent, strict=True)]
        with self._counting_only_bytes():
            return self._pass_on(buffer_requests)

    @contextmanager
    def _counting_only_bytes(self) -> Iterator[None]:
        """Count only the bytes of what is sent in this context, and no further messages."""
        # This flag does not affect the counts. It tells the simulated clock to time the bytes with the last messages.
        self._run.extends_messages = self._can_extend_last_messages
        with self._run.costs.only(("bytes", "bytes_up", "bytes_down")):
            yield
        self._run.extends_messages = False


class Buffers(_Averaged):
    """The buffers of nodes that mix with their neighbours. The oracle of each block holds those of its rows."""

    name: ClassVar[str] = "buffers"
    row_names: ClassVar[frozenset[str]] = frozenset([BUFFERS_FIELD, f"state.{BUFFERS_FIELD}"])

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

    Clients start every round with the server's buffers, and keep the local ones to themselves. They also keep their
    personal layers (`oracle.layers`) here, which are the last numbers of a model.
    """

    name: ClassVar[str] = "client_buffers"
    row_names: ClassVar[frozenset[str]] = frozenset([BUFFERS_FIELD])

    def join(self, run: Run) -> None:
        """Attach this feature to a run, and split the initial buffers between the server and the clients.

        The server holds the buffers that are sent. Each client keeps a row `[personal layers | local buffers]`.
        """
        super().join(run)
        problem = run.problem
        n_server_buffers = self._n_sent_buffers
        n_local_buffers = problem.buffers - n_server_buffers
        self._personal_layers_dim = problem.local_dim
        self._client_row_length = self._personal_layers_dim + n_local_buffers

        if problem.initial_buffers is None:
            initial_buffers = run.start.new_empty(1, 0)  # one row without columns
        else:
            initial_buffers = problem.initial_buffers[None].to(run.start.device)
        self._server_buffers = initial_buffers[:, :n_server_buffers]
        self._client_rows = self._initial_client_rows(run.start, local_buffers=initial_buffers[:, n_server_buffers:])
        self._before_round = self._server_buffers, self._client_rows  # a snapshot, to undo a round
        # This has a pair `(buffers, layers)` for each block. Comparing with it shows whether a round has changed them.
        self._buffers_and_layers_before_training: list[tuple[Any, Any]] = []

    @property
    def _has_personal_state(self) -> bool:
        """Whether clients keep personal layers or local buffers."""
        return self._client_row_length > 0

    def _initial_client_rows(self, x0: torch.Tensor, local_buffers: torch.Tensor) -> ClientRows:
        """Return each client's personal layers from its initial model, followed by the one row of `local_buffers`.

        The personal layers are the last columns of `x0`. If all clients start alike, they share one row, to save
        memory.
        """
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
        """Start a round: give the clients the server's buffers, and their own personal layers and local buffers.

        Also forget the last round's exchanges, and remember what the clients start with, to detect changes later.
        """
        for oracle in oracles:
            oracle.buffers = self._server_buffers.expand(len(oracle.nodes), -1)
        if self._has_personal_state:
            self._hand_out_personal_states(oracles, self._fetch_personal_states(cohort))
        self._oracles = oracles
        self._reset_round_state(oracles)
        self._buffers_and_layers_before_training = [(oracle.buffers, oracle.layers) for oracle in oracles]

    def _fetch_personal_states(self, cohort: Cohort) -> torch.Tensor:
        """Return `[personal layers | local buffers]` for each client that this rank runs in this round.

        One rank may store a client's state while another one runs the client. So the ranks exchange states here.
        """
        participants_stored_here = cohort.rows  # indices among this rank's stored states
        return cohort.fetched(self._client_rows.take(participants_stored_here))

    def _hand_out_personal_states(self, oracles: Sequence[BlockOracle], rows: torch.Tensor) -> None:
        """Give each block the personal layers and the local buffers of its clients.

        `rows` has a row `[personal layers | local buffers]` for each client, block after block.
        """
        n_personal = self._personal_layers_dim
        begin = 0
        for oracle in oracles:
            end = begin + len(oracle.nodes)
            local_buffers = rows[begin:end, n_personal:]
            oracle.buffers = torch.cat([oracle.buffers, local_buffers], dim=1)  # They follow the server's buffers.
            oracle.layers = rows[begin:end, :n_personal] if n_personal else None
            begin = end

    def end_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort | None) -> None:
        """End a round: average the server's buffers, and store each client's personal layers and local buffers."""
        assert cohort is not None
        averages = self._average()
        if averages is not None:
            self._server_buffers = averages[0]  # All blocks of clients have received the same average.
        if self._has_personal_state:
            self._store_personal_state(oracles, cohort)

    def _store_personal_state(self, oracles: Sequence[BlockOracle], cohort: Cohort) -> None:
        """Store the personal layers and local buffers of the round's clients (`cohort`), if they have changed.

        Clients that have missed the deadline have not finished their training, so they keep their old ones.
        """
        # If clients ran on other ranks than those that store them, all ranks must send rows back, even unchanged ones.
        must_store = self._have_changed(oracles) or cohort.has_moved_clients
        if not must_store:
            return
        participant_rows = cohort.rows  # the indices of the round's clients in this rank's `_client_rows`
        is_in_time = self._run.network.rows_in_time(cohort)  # a mask of `participant_rows`; None: all are in time
        rows_in_time = participant_rows if is_in_time is None else participant_rows[is_in_time]
        # The ranks exchange states here. This rank gets the new state of each of `rows_in_time`, in the same order.
        states_in_time = changed_parts(self._personal_states(oracles), cohort, is_in_time)
        self._client_rows = self._client_rows.with_rows(rows=rows_in_time, latest=states_in_time)

    def _have_changed(self, oracles: Sequence[BlockOracle]) -> bool:
        """Return whether any block has replaced the buffers or layers with which it started the round."""
        pairs = zip(oracles, self._buffers_and_layers_before_training, strict=True)
        return any(oracle.buffers is not buffers or oracle.layers is not layers for oracle, (buffers, layers) in pairs)

    def _personal_states(self, oracles: Sequence[BlockOracle]) -> list[torch.Tensor]:
        """Return what the clients of each block keep to themselves: personal layers, then local buffers."""
        local_buffers = [oracle.buffers[:, self._n_sent_buffers :] for oracle in oracles]
        # Either all blocks have personal layers, or `layers` is None in all of them.
        personal_layers = [oracle.layers for oracle in oracles if oracle.layers is not None]
        if not personal_layers:
            return local_buffers
        return [torch.cat(parts, dim=1) for parts in zip(personal_layers, local_buffers, strict=True)]

    def complete(self, x: torch.Tensor) -> Models:
        """Return whole models: `[common parameters | personal layers | server's buffers | local buffers]`.

        `x` has a row of parameters for each client. Two cases avoid a full array of all models, to save memory.
        """
        server_buffers = self._server_buffers.cpu()
        have_same_parameters = alike(x)
        if have_same_parameters and not self._has_personal_state:
            # All models are equal, so one row is broadcast to all.
            return repeated(torch.cat([x[:1], server_buffers], dim=1), len(x))

        row_bytes = x[:1].nbytes
        # Large models that differ only in their personal state are assembled on demand. Only the metrics of built-in
        # problems accept such models.
        if have_same_parameters and are_large(len(x), row_bytes) and comes_with_fedsim(self._run.problem):
            assemble_from_personal_state = partial(self._with_personal_state, x[:1], server_buffers)
            return deferred(self._client_rows.blocks(), assemble_from_personal_state, row_bytes)
        return torch.from_numpy(self._whole_models_as_array(x, server_buffers.numpy()))

    def _whole_models_as_array(self, x: torch.Tensor, server_buffers: NDArray) -> NDArray:
        """Return the whole models of all clients in one array, which may be stored in a file.

        A model is `[common parameters | personal layers | server's buffers | local buffers]`. A client's stored row is
        `[personal layers | local buffers]`.
        """
        stored_indices, stored_rows, default_row = self._client_rows.as_saved()
        n_personal = self._personal_layers_dim
        n_local_buffers = self._client_row_length - n_personal
        common_columns = slice(0, x.shape[1] - n_personal)
        personal_columns = slice(common_columns.stop, x.shape[1])
        server_columns = slice(personal_columns.stop, personal_columns.stop + self._n_sent_buffers)
        local_columns = slice(server_columns.stop, server_columns.stop + n_local_buffers)

        models = zeros((len(x), local_columns.stop), server_buffers.dtype)
        models[:, common_columns] = x[:, common_columns].numpy()
        models[:, server_columns] = server_buffers
        # First all clients get the default row.
        models[:, personal_columns] = default_row[:, :n_personal]
        models[:, local_columns] = default_row[:, n_personal:]
        # Then the clients that have a stored row get that instead.
        models[stored_indices, personal_columns] = stored_rows[:, :n_personal]
        models[stored_indices, local_columns] = stored_rows[:, n_personal:]
        return models

    def _with_personal_state(
        self, server_model: torch.Tensor, server_buffers: torch.Tensor, client_rows: torch.Tensor
    ) -> torch.Tensor:
        """Return a whole model for each row of `client_rows`. The server's model and buffers have one row each.

        A row of `client_rows` is `[personal layers | local buffers]`.
        A row of the result is `[common parameters | personal layers | server's buffers | local buffers]`.
        """
        n_personal = self._personal_layers_dim
        common_parameters = server_model[:, : server_model.shape[1] - n_personal]
        personal_layers = client_rows[:, :n_personal]
        local_buffers = client_rows[:, n_personal:]
        parts = common_parameters, personal_layers, server_buffers, local_buffers
        return torch.cat([part.expand(len(client_rows), -1) for part in parts], dim=1)

    def fields(self) -> Mapping[str, Kept]:
        """Return the clients' rows for a checkpoint, with the server's buffers in front of each.

        A client's own row is `[personal layers | local buffers]`. `Kept` is a sparse table: `rows` for the clients with
        the indices `at`, and one default row for all `others`.
        """
        clients = self._client_rows.as_saved()
        server_buffers = self._server_buffers.cpu().numpy()

        def prepend_server_buffers(rows: NDArray) -> NDArray:
            return np.concatenate([server_buffers.repeat(len(rows), 0), rows], axis=1)

        stored_rows = prepend_server_buffers(clients.rows)
        default_row = prepend_server_buffers(clients.others)
        return {BUFFERS_FIELD: Kept(at=clients.at, rows=stored_rows, others=default_row)}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        """Restore the server's buffers, and the clients' personal layers and local buffers, from a checkpoint."""
        layout = self._run.layout
        device = self._server_buffers.device
        # Only some clients have a stored row. All others share the default row.
        client_indices, stored_rows, default_row = Kept.of_rank(saved, BUFFERS_FIELD, layout.lo, layout.hi)
        server_columns = slice(None, self._n_sent_buffers)
        client_columns = slice(self._n_sent_buffers, None)
        # Every row repeats the server's buffers. The default row exists even if no client has taken part.
        self._server_buffers = torch.from_numpy(default_row[:, server_columns].copy()).to(device)
        clients = Kept(client_indices, stored_rows[:, client_columns], default_row[:, client_columns])
        self._client_rows = ClientRows.restored(clients, layout.rows, device)
