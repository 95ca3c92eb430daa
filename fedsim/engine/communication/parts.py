"""Requests with several parts, such as `Mean((x, u))`. The parts form one message, and the answer is split again."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from numpy.typing import NDArray

from fedsim.api.requests import Attacked, Collect, Gather, Mean, Packet, Route, Serve, Sum
from fedsim.compression.derived import Coded
from fedsim.compression.packets import Decoded, framed, numbers, raw, unframed
from fedsim.engine.communication.request_rows import dense, lengths_of
from fedsim.errors import RunError

Part = torch.Tensor | Packet


class _Form(NamedTuple):
    """The shape of one row of a part, and its type."""

    shape: torch.Size
    dtype: torch.dtype


def answered_together(requests: list[Any], answer: Callable[[list[Any]], list[Any]]) -> list[Any]:
    """Answer requests with several parts: join each tuple into one message, call `answer`, and split the results.

    The message of `Serve` or `Collect` may also be a single tensor, since their server can still return a tuple.

    Args:
        requests: the request of each block.
        answer: answers requests with a single tensor or packet.
    """
    first = requests[0]
    forms = _forms_of_parts(first.v)
    if forms is not None:  # The message is a tuple.
        # `request.models` marks which tensors of the tuple are models, so it does not apply to the joined message.
        name = type(first).__name__
        requests = [replace(request, v=_joined(request.v, name), models=None, _parts=forms) for request in requests]

    # The network only looks for the server's function, and for the size of its reply, in the first request.
    if isinstance(first, Serve):
        server = _TupleServer(first.of, upload_forms=forms)
        answers = answer([replace(requests[0], of=server.serve), *requests[1:]])
        return [(_split(reply, server.reply_forms), server_memory) for reply, server_memory in answers]
    if isinstance(first, Collect):
        server = _TupleServer(first.of, upload_forms=forms)
        answers = answer([replace(requests[0], of=server.collect), *requests[1:]])
        return [_split(reply, server.reply_forms) for reply in answers]

    assert forms is not None  # Other requests only get here with a tuple.
    if first.copies is not None:  # This option of `Mix` only works for a message that is a single packet.
        raise RunError("Mix: got copies for a message with several parts. Use one request for each packet")
    if isinstance(first, Gather | Route):
        return [_split_received(received, forms) for received in answer(requests)]

    answer_forms = _forms_of_answer(first, forms)
    if isinstance(first, Sum | Mean):
        # The joined tensor does not show the true bytes of the reply. A sum has the size of the sent parts: int8 values
        # cost one byte each, although their sum is returned as int64. A mean has the size of the answer.
        reply_forms = forms if isinstance(first, Sum) else answer_forms
        reply_bytes = _reply_bytes_function(first.length, reply_forms)
        requests = [replace(requests[0], length=reply_bytes), *requests[1:]]
    return [_split(joined, answer_forms) for joined in answer(requests)]


def _forms_of_parts(v: Any) -> list[_Form] | None:
    """Return the shape of a row and the type of each tensor in a tuple, or None if the message is no tuple."""
    if not isinstance(v, tuple):
        return None
    return [_Form(dense(part).shape[1:], dense(part).dtype) for part in v]


def _joined(parts: Sequence[Part], request_name: str) -> Part:
    """Flatten the rows of tensors or packets, and put them side by side: `[rows, total length]`.

    Plain tensors of one type give a plain tensor. For packets or mixed types, its size would not be the size of the
    message. The result is then a packet, in which each part keeps its encoding.
    """
    tensors = [dense(part) for part in parts]
    if any(not tensor.dim() or len(tensor) != len(tensors[0]) for tensor in tensors):
        shapes = ", ".join(str(tuple(tensor.shape)) for tensor in tensors)
        raise RunError(f"{request_name} got parts of the shapes {shapes}. Give them the same number of rows")
    matrices = [tensor.reshape(len(tensor), tensor.shape[1:].numel()) for tensor in tensors]
    has_one_type = len({tensor.dtype for tensor in tensors}) == 1
    # Double precision holds the numbers of the other types without loss.
    joined = torch.cat(matrices if has_one_type else [matrix.double() for matrix in matrices], dim=1)
    if has_one_type and all(isinstance(part, torch.Tensor) for part in parts):
        return joined

    def encode(row: int) -> bytes:
        return framed(raw(part[row]) if isinstance(part, torch.Tensor) else part.encode(row) for part in parts)

    def decode(body: bytes) -> NDArray:
        rows = [
            numbers(entry, part.dtype) if isinstance(part, torch.Tensor) else torch.tensor(part.decode(entry))
            for part, entry in zip(parts, unframed(body), strict=True)
        ]
        return torch.cat([row.flatten().to(joined.dtype) for row in rows]).numpy()

    return Coded(joined, lengths_of(tuple(parts)), encode, decode)


def _split(rows: Any, forms: Sequence[_Form] | None) -> Any:
    """Undo `_joined`: cut `rows [rows, length]` into a tuple of parts. If `forms` is None, return `rows` unchanged."""
    if forms is None:
        return rows
    columns = rows.split([form.shape.numel() for form in forms], dim=1)
    # Each part is a copy, so that changing it in place does not affect the others.
    parts = [part.to(form.dtype, copy=True) for part, form in zip(columns, forms, strict=True)]
    return tuple(part.reshape(len(part), *form.shape) for part, form in zip(parts, forms, strict=True))


def _forms_of_answer(request: Any, sent_forms: Sequence[_Form]) -> Sequence[_Form]:
    """Return the shape and type of each part of the answer. Integers and truth values may need another type."""
    if isinstance(request, Attacked):  # This request only replaces values.
        return sent_forms
    wider_type = torch.int64 if isinstance(request, Sum) else torch.float64  # `Mean` and `Mix` compute averages.
    return [form if form.dtype.is_floating_point else _Form(form.shape, wider_type) for form in sent_forms]


def _split_received(received: Any, forms: Sequence[_Form]) -> tuple[Any, ...]:
    """Split the answer to `Gather` or `Route` into one such answer for each part of the message."""
    return tuple(replace(received, values=part) for part in _split(received.values, forms))


def _reply_bytes_function(
    declared: Callable[[Any], int] | None, forms: Sequence[_Form]
) -> Callable[[torch.Tensor], int]:
    """Return a function that gives the bytes of the server's reply, given the joined reply.

    `declared` is the algorithm's own function for this (`request.length`), which expects the separate parts. Without
    one, every part counts with its shape and type in `forms`.
    """
    if declared is None:
        return lambda _: sum(form.shape.numel() * form.dtype.itemsize for form in forms)
    return lambda result: declared(_split(result, forms))


class _TupleServer:
    """Adapts a server function that takes and returns tuples of tensors to a network that sends single tensors.

    The network calls `serve` or `collect`, which join the function's reply.

    Attributes:
        reply_forms: the shape and type of each tensor of the replies, once they are joined; None if they are no tuple.
    """

    def __init__(self, server_function: Callable[..., Any], upload_forms: Sequence[_Form] | None) -> None:
        self._server_function = server_function
        self._upload_forms = upload_forms
        self.reply_forms: list[_Form] | None = None

    def serve(self, uploads: Any, nodes: Any) -> Any:
        """Split the uploads into their tensors, call the algorithm's server function, and join its replies."""
        result = self._server_function(_split(uploads, self._upload_forms), nodes)
        is_pair = isinstance(result, tuple) and len(result) == 2
        if not is_pair:
            return result  # The network raises its error for anything but `(replies, memory)`.
        replies, memory = result
        if not isinstance(replies, tuple):
            return result  # There is nothing to join.
        self.reply_forms = _forms_of_parts(replies)
        # Each tensor has a row for every client, or one row for all. To be joined, they need equally many rows.
        n_rows = max(len(dense(part)) for part in replies)
        broadcast_replies = [_repeated_for_clients(part, n_rows) for part in replies]
        return _joined(broadcast_replies, request_name="Serve"), memory

    def collect(self, uploads: torch.Tensor) -> torch.Tensor:
        """Split the uploads into their tensors, call the algorithm's server function, and join its result vectors."""
        result = self._server_function(_split(uploads, self._upload_forms))
        if not isinstance(result, tuple):
            return result  # There is nothing to join.
        # `_joined` needs tensors with rows, so each vector becomes a matrix with one row.
        matrices = tuple(vector[None] for vector in result)
        self.reply_forms = _forms_of_parts(matrices)
        joined_matrix = dense(_joined(matrices, request_name="Collect"))
        return joined_matrix[0]  # The network expects a vector.


def _repeated_for_clients(part: Part, rows: int) -> Part:
    """Repeat a reply of a single row `rows` times, once for each client. Other replies stay as they are.

    A compressed reply becomes `Decoded`: plain values that are still counted with their compressed length.
    """
    values = dense(part)
    if len(values) != 1:
        return part
    repeated_rows = values.expand(rows, *values.shape[1:])
    return repeated_rows if isinstance(part, torch.Tensor) else Decoded(repeated_rows, part.lengths().repeat(rows))
