"""Layers that stay with their node: they are trained like the others, but never sent.

These numbers are the last ones of a model. A feature removes them from every part of a message that is a model or a
gradient, and adds them to the answer again. Only the remaining numbers are sent and counted. In the answer, a node
finds its own local numbers, as if it had no neighbours. So algorithms train local layers with a node's own gradients,
without additional code.

A part is a model if it has the shape of one, unless the request declares otherwise (`models`). Programs for versions up
to 0.3.0 join their parts with `torch.cat`. The width of the result does not say where its models are, so the feature
records the parts of these calls.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakTensorKeyDictionary

from fedsim.api.requests import Attacked, Collect, Gather, Mix, Route, Serve, Sum, WithValues
from fedsim.components.registry import comes_with_fedsim
from fedsim.compression.packets import WrappedPacket
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.network.parts import answered_together
from fedsim.engine.network.request_rows import dense
from fedsim.errors import RunError, Unsupported


class _ColumnRange(NamedTuple):
    """Consecutive columns of a tensor in a message. The first `n_sent` are sent, and the others are local layers."""

    width: int
    n_sent: int


ColumnRanges = Sequence[_ColumnRange]  # empty for a tensor that is sent as it is


class _Concatenations(TorchFunctionMode):
    """Records the widths of the tensors that `torch.cat` puts next to each other, by the result."""

    def __init__(self) -> None:
        super().__init__()
        self.widths = WeakTensorKeyDictionary()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run a torch function. If it joins tensors side by side, remember their widths under the result.

        When the result is sent as a message, the widths show which of its columns are models.
        """
        result = func(*args, **(kwargs or {}))
        if func in (torch.cat, torch.concat, torch.hstack) and args and result.dim() == 2:
            widths = [part.shape[-1] for part in args[0]]
            is_joined_side_by_side = sum(widths) == result.shape[1]
            if is_joined_side_by_side:
                self.widths[result] = widths
        return result


class _ServerWithoutLayers:
    """The server function of a `Serve` or `Collect`, for messages without local numbers.

    A part of its result is treated like the uploaded part of the same shape, preferably at the same place.

    Attributes:
        column_ranges: the ranges of each uploaded part.
        matching_uploads: for each part of the result, the place of this uploaded part, or None if there is none.
    """

    def __init__(self, request: Any, column_ranges: Sequence[ColumnRanges]) -> None:
        self._request = request
        uploaded_tensors = _parts(request.v)
        self._upload_shapes = [dense(tensor).shape[1:] for tensor in uploaded_tensors]
        self.column_ranges = column_ranges
        # This will have an entry for each tensor of the server's result: the index of an upload of its shape, or None.
        self.matching_uploads: list[int | None] = []

    def compute(self, uploads: Any, *client_ids: Any) -> Any:
        """Call the algorithm's server function on whole models, and cut the local layers from its result.

        Args:
            uploads: a tensor or a tuple of tensors, without the local layers.
            client_ids: for a `Serve`, one array with the ids of the clients. A `Collect` passes nothing.
        """
        server_function = self._request.of
        result = server_function(self._with_zeros_as_local_layers(uploads), *client_ids)
        if isinstance(self._request, Collect):
            return self._cut_collect_result(result)
        # The function of a `Serve` returns a row for each client (or None), and what the server keeps to itself.
        replies, server_memory = result
        if replies is None:
            return None, server_memory
        return self._cut_serve_replies(replies), server_memory

    def _with_zeros_as_local_layers(self, uploads: Any) -> Any:
        """Return the uploads, a tensor or a tuple of tensors, with zeros in the columns that were not sent."""
        pairs = zip(_parts(uploads), self.column_ranges, strict=True)
        return _packed_like(uploads, [_with_gaps_filled(upload, ranges, own=None) for upload, ranges in pairs])

    def _cut_collect_result(self, result: Any) -> Any:
        """Cut the local layers from the result of a `Collect`: a vector, or a tuple of vectors."""
        # Cutting works on matrices, so each vector becomes a matrix with a single row, and then a vector again.
        matrices = [vector[None] for vector in _parts(result)]
        short_vectors = [matrix[0] for matrix in self._match_and_cut(matrices)]
        return _packed_like(result, short_vectors)

    def _cut_serve_replies(self, replies: Any) -> Any:
        """Cut the local layers from the replies of a `Serve`: rows, or a tuple of such parts."""
        return _packed_like(replies, self._match_and_cut(_parts(replies)))

    def _match_and_cut(self, results: Sequence[Any]) -> list[Any]:
        """Return the tensors of the server's result without their local layers, and set `matching_uploads`.

        An upload of the same shape shows which columns of a tensor are local layers. Without one, nothing is cut.
        """
        self.matching_uploads = [self._matching_upload(tensor, place) for place, tensor in enumerate(results)]
        pairs = zip(results, self.ranges_of_result(), strict=True)
        return [_without_local_layers(tensor, ranges) for tensor, ranges in pairs]

    def ranges_of_result(self) -> list[ColumnRanges]:
        """Return for each tensor of the result the column ranges of its matching upload. Call it after `compute`."""
        nothing_is_cut = ()
        return [nothing_is_cut if index is None else self.column_ranges[index] for index in self.matching_uploads]

    def in_order_of_result(self, uploads: Sequence[torch.Tensor]) -> list[torch.Tensor | None]:
        """Return for each tensor of the result its match among these `uploads`, or None. Call it after `compute`."""
        return [None if index is None else uploads[index] for index in self.matching_uploads]

    def _matching_upload(self, tensor: Any, preferred_index: int) -> int | None:
        """Return the index of an uploaded tensor whose rows have the same shape, or None if there is none."""
        same_shape_indices = [i for i, shape in enumerate(self._upload_shapes) if shape == dense(tensor).shape[1:]]
        if not same_shape_indices:
            return None
        return preferred_index if preferred_index in same_shape_indices else same_shape_indices[0]


class LocalLayers(Feature):
    """Local layers of nodes that keep their own models."""

    name: ClassVar[str] = "local_layers"

    def join(self, run: Run) -> None:
        """Attach this feature to a run.

        The feature must find the models in each message, because it cuts their local layers before they are sent.
        """
        self._run = run
        self._model_range = _ColumnRange(width=run.problem.dim, n_sent=run.problem.dim - run.problem.local_dim)
        # A custom algorithm may concatenate several tensors. Its calls of `torch.cat` show where each model begins.
        self._concatenations = _Concatenations()
        # This becomes true if a tensor is wider than a model, and fedsim has to guess that it has several models.
        self._has_guessed_parts = False
        # The network usually concatenates a tuple of tensors. Turn that off, because each tensor must be cut first.
        run.network.joins_parts = False

    def playing(self, step: int) -> AbstractContextManager[Any]:
        """Return a context that records a custom algorithm's calls of `torch.cat`, to find the models in messages."""
        return nullcontext() if comes_with_fedsim(self._run.algorithm) else self._concatenations

    def notes(self) -> Sequence[str]:
        """Return a warning if fedsim had to guess that a long message consists of several whole models."""
        if not self._has_guessed_parts:
            return ()
        return (
            "problem.local: a message is as long as several models, and fedsim has taken it for these. To declare its"
            " parts, send a tuple, as in `await Mean((x, u))`",
        )

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Cut the local layers from the requests, pass the rest on, and put the layers back into the answers.

        Raises:
            Unsupported: the request does not support local layers.
        """
        first = requests[0]
        if not isinstance(first, WithValues):  # The request has no message from which to cut anything.
            return pass_on(requests)
        column_ranges = self._column_ranges(first)
        if not any(column_ranges):  # No tensor of the message holds a model, so there is nothing to cut.
            return _pass_on_joining_tuples(requests, pass_on)

        self._refuse_unsupported(first)
        if isinstance(first, Serve | Collect):  # A function at the server needs whole models.
            return self._through_server(requests, column_ranges, pass_on)
        shortened = [self._shortened(request, column_ranges) for request in requests]
        short_answers = _pass_on_joining_tuples(shortened, pass_on)
        pairs = zip(short_answers, requests, strict=True)
        return [self._completed_answer(answer, request, column_ranges) for answer, request in pairs]

    def _completed_answer(self, answer: Any, request: Any, column_ranges: Sequence[ColumnRanges]) -> Any:
        """Put the local layers, which were cut from a block's request before sending, back into its answer.

        `column_ranges` says for each tensor of the request which columns were sent, and which were cut.
        """
        if isinstance(request, Gather | Route):
            # A node receives several models, and adds its own local layers to each of them.
            return self._with_layers_of_receivers(answer, request, column_ranges)
        own_rows = _uncut_rows(request)
        if isinstance(request, Attacked):
            # This request sends nothing. Each node gets its own row back, perhaps forged, and keeps its local layers.
            return _with_layers_from(own_rows, answer, column_ranges)
        # The answer is a sum or an average of the rows of several nodes.
        return self._completed_aggregate(answer, column_ranges, own_rows)

    def _refuse_unsupported(self, request: Any) -> None:
        if isinstance(request, Sum):
            raise Unsupported(
                "problem.local: this algorithm adds up models, and personal layers have no sum. Remove problem.local,"
                " or use a method that averages them, such as fedavg. In a custom method, await Mean instead of Sum"
            )
        if isinstance(request, Mix) and request.matrix == "laplacian":
            raise Unsupported(
                "problem.local: this algorithm uses the graph's Laplacian, which does not support local layers. Use"
                " decentralized_sgd, gradient_tracking or another algorithm that mixes whole models"
            )

    def _column_ranges(self, request: Any) -> list[ColumnRanges]:
        """Find the models in a request's message, and return the ranges of columns for each of its tensors.

        If a model has 100 columns, and the last 10 are local layers, then a tensor gives:

            one model                  [(width=100, n_sent=90)]
            two models side by side    [(width=100, n_sent=90), (width=100, n_sent=90)]
            no model                   []
        """
        # 1. The request may declare which tensors are models.
        declared_flags = request.models
        if declared_flags is not None:
            self._check_declared_models(request)
            return self._ranges_from_flags(are_models=declared_flags)
        # 2. A single tensor that is wider than a model may contain models side by side.
        message = request.v
        model_width = self._model_range.width
        is_one_long_tensor = not isinstance(message, tuple) and dense(message).shape[1:].numel() > model_width
        if is_one_long_tensor:
            return [self._ranges_of_long_tensor(request)]
        # 3. Otherwise, every tensor with the shape of a model counts as one.
        return self._ranges_from_flags(are_models=self._have_model_shape(message))

    def _have_model_shape(self, message: Any) -> list[bool]:
        """Return for each tensor of a message whether its rows are as long as one model."""
        return [dense(tensor).shape[1:] == (self._model_range.width,) for tensor in _parts(message)]

    def _check_declared_models(self, request: Any) -> None:
        """Raise RunError if a tensor is flagged as a model, but does not have the shape of one.

        `request.models` has a Boolean flag for each tensor of the message.
        """
        dim = self._model_range.width
        for is_declared, has_model_shape in zip(request.models, self._have_model_shape(request.v), strict=True):
            if is_declared and not has_model_shape:
                raise RunError(f"{type(request).__name__}: models names a part that does not have {dim} columns")

    def _ranges_from_flags(self, are_models: Sequence[bool]) -> list[ColumnRanges]:
        """Return the column ranges of a message whose tensors are each either one whole model or no model."""
        return [[self._model_range] if is_model else [] for is_model in are_models]

    def _ranges_of_long_tensor(self, request: Any) -> ColumnRanges:
        """Divide a message that is longer than a model into ranges of columns.

        A range that is a model is sent without its local layers. Any other range is sent completely.
        """
        dim = self._model_range.width
        # If the tensor is a result of `torch.cat`, the recorded widths of its parts show which of them are models.
        widths = self._concatenations.widths.get(dense(request.v)) or []
        if dim in widths:
            return [self._model_range if width == dim else _ColumnRange(width=width, n_sent=width) for width in widths]
        # Otherwise, fedsim guesses that the tensor consists of whole models.
        n_models, leftover = divmod(dense(request.v).shape[1], dim)
        if leftover or not n_models:
            what = type(request).__name__
            raise Unsupported(
                f"problem.local: {what} got {dense(request.v).shape[1]} numbers for each node, and it is not known"
                f" which of them are models of {dim} parameters. Send a tuple of parts, as in `await {what}((x, u))`"
            )
        self._has_guessed_parts = True
        return [self._model_range] * n_models

    def _shortened(self, request: Any, column_ranges: Sequence[ColumnRanges]) -> Any:
        """Return the request with the local layers cut from its message, and from its `copies` if it has any."""
        other_changes = {}
        if request.copies is not None:
            other_changes["copies"] = _without_local_layers(request.copies, column_ranges[0])
        parts = [
            _without_local_layers(part, ranges) for part, ranges in zip(_parts(request.v), column_ranges, strict=True)
        ]
        return replace(request, v=_packed_like(request.v, parts), **other_changes)

    def _completed_aggregate(
        self, answer: Any, column_ranges: Sequence[ColumnRanges], own: Sequence[torch.Tensor | None]
    ) -> Any:
        """Add local layers to an answer that combines several nodes' messages, such as a mean or a server's reply.

        `ServerLayers` overrides this method to insert zeros in all cases.

        Args:
            answer: a tensor or a tuple of tensors, without the local layers.
            column_ranges: for each tensor, which columns were sent and which are local layers.
            own: for each tensor, the nodes' own uncut rows, from which the local layers are copied (None: zeros).
        """
        return _with_layers_from(own, answer, column_ranges)

    def _with_layers_of_receivers(self, answer: Any, request: Any, column_ranges: Sequence[ColumnRanges]) -> Any:
        """Return the answer to `Gather` or `Route`, with the receiver's own local layers added to each received model.

        For each tensor of the message, the answer has `values`, with a row for each received model, and `offsets`,
        which say who has received these rows.
        """
        received_parts = _parts(answer)
        receiver_of_each_model = _receiving_rows(received_parts[0].offsets)  # All tensors have the same offsets.
        # Like `values`, these have a row for each received model. The row is the whole model of its receiver.
        own_models_by_tensor = _models_of_receivers(request, receiver_of_each_model)
        completed = []
        for received, ranges, own_models in zip(received_parts, column_ranges, own_models_by_tensor, strict=True):
            with_own_layers = _with_gaps_filled(received.values, ranges, own=own_models)
            completed.append(replace(received, values=with_own_layers))
        return _packed_like(answer, completed)

    def _through_server(self, requests: list[Any], column_ranges: Sequence[ColumnRanges], pass_on: PassOn) -> list[Any]:
        """Answer each block's `Serve` or `Collect`, without sending local layers in either direction.

        `column_ranges` says for each tensor of the message which of its columns are sent.
        """
        server = _ServerWithoutLayers(requests[0], column_ranges)
        # The algorithm's server function (`of`) expects whole models, so `server.compute` takes its place.
        shortened = [replace(self._shortened(request, column_ranges), of=server.compute) for request in requests]
        pairs = zip(_pass_on_joining_tuples(shortened, pass_on), requests, strict=True)
        if isinstance(requests[0], Collect):
            return [self._completed_reply(reply, request, server) for reply, request in pairs]
        # The answer to a `Serve` also has the server's memory.
        return [(self._completed_reply(reply, request, server), memory) for (reply, memory), request in pairs]

    def _completed_reply(self, reply: Any, request: Any, server: _ServerWithoutLayers) -> Any:
        """Put a block's own local layers into a reply that `server` has computed. A missing reply stays None.

        `request` has the block's uploads, still with their local layers. Each tensor of the reply takes its local
        layers from the upload of the same shape.
        """
        if reply is None:
            return None
        own_rows = server.in_order_of_result(uploads=_uncut_rows(request))
        return self._completed_aggregate(reply, server.ranges_of_result(), own_rows)


class ServerLayers(LocalLayers):
    """Local layers of a server's clients. The server has zeros in their places, and so have its answers."""

    name: ClassVar[str] = "server_layers"

    def _refuse_unsupported(self, request: Any) -> None:
        """Accept every request that clients can make."""

    def _completed_aggregate(
        self, answer: Any, column_ranges: Sequence[ColumnRanges], own: Sequence[torch.Tensor | None]
    ) -> Any:
        """Insert zeros in place of the local layers, because the answer comes from the server, which has none."""
        return super()._completed_aggregate(answer, column_ranges, [None] * len(own))


def _with_layers_from(
    own_rows: Sequence[torch.Tensor | None], answer: Any, column_ranges: Sequence[ColumnRanges]
) -> Any:
    """Put the local layers back into `answer`, a tensor or a tuple of tensors that was sent without them.

    Args:
        own_rows: for each tensor, the nodes' own uncut rows, from which the local layers are copied (None: zeros).
        column_ranges: for each tensor, which columns were sent and which are local layers.
    """
    triples = zip(_parts(answer), column_ranges, own_rows, strict=True)
    return _packed_like(answer, [_with_gaps_filled(tensor, ranges, rows) for tensor, ranges, rows in triples])


def _pass_on_joining_tuples(requests: list[Any], pass_on: PassOn) -> list[Any]:
    """Pass the requests on, and return the answers. Later features and the network only handle single tensors.

    So `answered_together` joins each tuple of tensors before it is sent, and splits it again on arrival. This holds for
    the nodes' messages, and for a server's reply.
    """
    first = requests[0]
    nodes_send_tuple = isinstance(first.v, tuple)
    server_may_send_tuple = isinstance(first, Serve | Collect)
    if nodes_send_tuple or server_may_send_tuple:
        return answered_together(requests, pass_on)
    return pass_on(requests)


def _parts(v: Any) -> tuple[Any, ...]:
    return v if isinstance(v, tuple) else (v,)


def _packed_like(v: Any, parts: Sequence[Any]) -> Any:
    """Return the parts as a tuple if v is one, and otherwise the only part."""
    return tuple(parts) if isinstance(v, tuple) else parts[0]


def _uncut_rows(request: Any) -> list[torch.Tensor]:
    """Return the rows from which the answer to a request takes its local layers, for each tensor of the message."""
    if request.copies is None:
        return [dense(part) for part in _parts(request.v)]
    # The nodes send only compressed changes of `copies`. The answer is a mixture of `copies`, and not of the changes.
    return [request.copies]


def _receiving_rows(offsets: np.ndarray) -> np.ndarray:
    """Return the row that receives each message, if row r gets those from `offsets[r]` up to `offsets[r + 1]`."""
    n_messages_by_row = np.diff(offsets)
    return np.repeat(np.arange(len(n_messages_by_row)), n_messages_by_row)


def _models_of_receivers(request: Gather | Route, receivers: np.ndarray) -> list[torch.Tensor]:
    """Return the own model of each message's receiver, as `[messages, width]` for each tensor of the request.

    `receivers` has the receiving row of each message. If row 3 receives two messages, its model occurs twice.
    """
    if isinstance(request, Gather):
        # Every node sends its own model, so the sent tensors have a row for each node.
        return [dense(sent)[receivers] for sent in _parts(request.v)]
    if request.own is not None:
        # This `Route` provides the own models separately, with a row for each node.
        return [own[receivers] for own in _parts(request.own)]
    # The sent tensors of a `Route` have a row for each message. A node's first message is taken to be its own model.
    first_messages = _first_message_sent_by(receivers, request.source)
    return [dense(sent)[first_messages] for sent in _parts(request.v)]


def _first_message_sent_by(rows: np.ndarray, sender_of_message: np.ndarray) -> np.ndarray:
    """Return the index of the first message that each of these rows sends. Raise Unsupported if one sends none."""
    senders, first_message_by_sender = np.unique(sender_of_message, return_index=True)
    if not np.isin(rows, senders).all():
        raise Unsupported(
            "problem.local: a node receives a model by Route and sends none, so its own personal layers are not known."
            " Pass the rows that have them, as in Route(v, to, source, own=x)"
        )
    return first_message_by_sender[senders.searchsorted(rows)]


def _without_local_layers(message: Any, column_ranges: ColumnRanges) -> Any:
    """Return a tensor or a compressed packet without the columns of the local layers, which are never sent."""
    if not column_ranges:
        return message
    if not isinstance(message, torch.Tensor):
        return _packet_without_local_layers(message, column_ranges)
    segments = message.split([columns.width for columns in column_ranges], dim=1)
    kept = [segment[:, : columns.n_sent] for segment, columns in zip(segments, column_ranges, strict=True)]
    return torch.cat(kept, dim=1)


def _packet_without_local_layers(message: Any, column_ranges: ColumnRanges) -> Any:
    """Return a compressed message without the columns of the local layers.

    The message must be a `WrappedPacket`: whole models, and a packet that encodes only their sent columns.
    """
    _refuse_encoded_local_layers(message, column_ranges)
    whole_models, short_packet = message.dense, message.packet
    if whole_models.is_cpu:
        return short_packet
    # The packet's decoded values are on the CPU, but the nodes need them on the device of their models.
    values_on_device = _without_local_layers(whole_models, column_ranges)
    return WrappedPacket(dense=values_on_device, packet=short_packet)


def _refuse_encoded_local_layers(message: Any, column_ranges: ColumnRanges) -> None:
    """Raise Unsupported unless a compressed message wraps a packet that encodes only the sent columns."""
    if isinstance(message, WrappedPacket):
        n_encoded = message.packet.dense.shape[1]
        n_sent = sum(columns.n_sent for columns in column_ranges)
        if n_encoded == n_sent:
            return
    raise Unsupported(
        "problem.local: this algorithm encodes whole models, which would send the local layers. Remove them, or"
        " pass setting.tensor_sizes to `compressed` in a custom method"
    )


def _with_gaps_filled(answer: torch.Tensor, column_ranges: ColumnRanges, own: torch.Tensor | None) -> torch.Tensor:
    """Widen an answer by the local layers, which were not sent. They are copied from `own`, or are zeros if it is None.

    For one range with `width=3` and `n_sent=2`, the answer `[a, b]` and the own row `[x, y, z]` give `[a, b, z]`. An
    answer with a single row is repeated for all rows of `own`.
    """
    if not column_ranges:
        return answer
    widths = [column_range.width for column_range in column_ranges]
    if own is None:
        own = answer.new_zeros(len(answer), sum(widths))
    sent_widths = [column_range.n_sent for column_range in column_ranges]
    received_by_range = answer.expand(len(own), -1).split(sent_widths, dim=1)
    own_by_range = own.split(widths, dim=1)
    segments = []
    for received, own_segment, n_sent in zip(received_by_range, own_by_range, sent_widths, strict=True):
        local_layers = own_segment[:, n_sent:]
        segments += [received, local_layers]
    return torch.cat(segments, dim=1)
