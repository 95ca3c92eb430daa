"""Requests with several parts, such as `Mean((x, u))`. The parts form one message, and the answer is split again."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch

from fedsim.api.requests import Attacked, Collect, Gather, Mean, Packet, Route, Serve, Sum
from fedsim.compression.packets import Decoded
from fedsim.engine.network.request_rows import dense, lengths_of
from fedsim.errors import RunError

Part = torch.Tensor | Packet


class _Form(NamedTuple):
    """The shape of one row of a part, and its type."""

    shape: torch.Size
    dtype: torch.dtype


def answered_together(requests: list[Any], answer: Callable[[list[Any]], list[Any]]) -> list[Any]:
    """Return the answers to requests whose values, or whose server's results, may be tuples.

    Args:
        requests: the request of each block.
        answer: answers requests with a single tensor or packet.
    """
    first = requests[0]
    forms = _forms(first.v)
    if forms is not None:
        requests = [replace(request, v=_joined(request.v, type(first).__name__), models=None) for request in requests]
    if isinstance(first, Serve):
        return _served(requests, forms, answer)
    if isinstance(first, Collect):
        return _collected(requests, forms, answer)
    assert forms is not None
    return _split_answers(requests, forms, answer)


def _split_answers(requests: list[Any], forms: Sequence[_Form], answer: Callable[[list[Any]], list[Any]]) -> list[Any]:
    """Answer requests with joined parts and without a server function. Split each answer into parts again."""
    first = requests[0]
    if first.copies is not None:
        raise RunError("Mix: got copies for a message with several parts. Use one request for each packet")
    if isinstance(first, Gather | Route):
        return [_split_received(received, forms) for received in answer(requests)]
    is_average = not isinstance(first, Sum | Attacked)
    if is_average:
        forms = _with_integers_as(torch.float64, forms)
    if isinstance(first, Sum | Mean):
        requests[0] = replace(first, length=_length(first.length, forms))
    # Sums of integers need a wide type. This follows `_length`, so that the costs are not those of int64.
    if isinstance(first, Sum):
        forms = _with_integers_as(torch.int64, forms)
    return [_split(joined, forms) for joined in answer(requests)]


def _split_received(received: Any, forms: Sequence[_Form]) -> tuple[Any, ...]:
    return tuple(replace(received, values=part) for part in _split(received.values, forms))


def _with_integers_as(dtype: torch.dtype, forms: Sequence[_Form]) -> list[_Form]:
    """Return the forms with another type for integers and truth values."""
    return [form if form.dtype.is_floating_point else _Form(form.shape, dtype) for form in forms]


def _length(declared: Callable[[Any], int] | None, forms: Sequence[_Form]) -> Callable[[torch.Tensor], int]:
    """Return the function for the bytes of the server's message, in which every part has its own type."""
    if declared is None:
        return lambda _: sum(form.shape.numel() * form.dtype.itemsize for form in forms)
    return lambda result: declared(_split(result, forms))


def _served(requests: list[Any], forms: Sequence[_Form] | None, answer: Callable[[list[Any]], list[Any]]) -> list[Any]:
    """Return the answers to `Serve`, whose function gets the separate parts, and may reply with several."""
    function = requests[0].of
    reply_forms = None

    def server(uploads: Any, nodes: Any) -> Any:
        nonlocal reply_forms
        result = function(_split(uploads, forms), nodes)
        # The network explains results that are no pair.
        is_pair = isinstance(result, tuple) and len(result) == 2
        if not is_pair or not isinstance(result[0], tuple):
            return result
        replies, memory = result
        reply_forms = _forms(replies)
        rows = max(len(dense(part)) for part in replies)
        return _joined([_for_all(part, rows) for part in replies], "Serve"), memory

    answers = answer([replace(requests[0], of=server), *requests[1:]])
    return [(_split(reply, reply_forms), memory) for reply, memory in answers]


def _collected(
    requests: list[Any], forms: Sequence[_Form] | None, answer: Callable[[list[Any]], list[Any]]
) -> list[Any]:
    """Return the answers to `Collect`, whose function gets the separate parts, and may return several vectors."""
    function = requests[0].of
    result_forms = None

    def server(rows: torch.Tensor) -> torch.Tensor:
        nonlocal result_forms
        result = function(_split(rows, forms))
        if not isinstance(result, tuple):
            return result
        parts = tuple(part[None] for part in result)
        result_forms = _forms(parts)
        return dense(_joined(parts, "Collect"))[0]

    answers = answer([replace(requests[0], of=server), *requests[1:]])
    return [_split(one, result_forms) for one in answers]


def _for_all(part: Part, rows: int) -> Part:
    """Return a reply that may have one row for all clients with one row for each."""
    values = dense(part)
    if len(values) != 1:
        return part
    repeated_rows = values.expand(rows, *values.shape[1:])
    return repeated_rows if isinstance(part, torch.Tensor) else Decoded(repeated_rows, part.lengths().repeat(rows))


def _forms(v: Any) -> list[_Form] | None:
    if not isinstance(v, tuple):
        return None
    return [_Form(dense(part).shape[1:], dense(part).dtype) for part in v]


def _joined(parts: Sequence[Part], what: str) -> Part:
    """Return the parts next to each other, `[rows, length]`. Each one keeps its cost in bytes."""
    values = [dense(part) for part in parts]
    if any(not part.dim() or len(part) != len(values[0]) for part in values):
        shapes = ", ".join(str(tuple(part.shape)) for part in values)
        raise RunError(f"{what} got parts of the shapes {shapes}. Give them the same number of rows")
    columns = [part.reshape(len(part), part.shape[1:].numel()) for part in values]
    has_one_type = len({part.dtype for part in values}) == 1
    # Double precision holds the numbers of the other types without loss.
    joined = torch.cat(columns if has_one_type else [part.double() for part in columns], dim=1)
    if has_one_type and all(isinstance(part, torch.Tensor) for part in parts):
        return joined
    return Decoded(joined, np.sum([lengths_of(part) for part in parts], axis=0))


def _split(rows: Any, forms: Sequence[_Form] | None) -> Any:
    """Return the parts of `rows [rows, length]` in their shapes and types. Without forms, there are no parts."""
    if forms is None:
        return rows
    columns = rows.split([form.shape.numel() for form in forms], dim=1)
    # Separate copies let a change in place of one part leave the others alone.
    parts = [part.to(form.dtype, copy=True) for part, form in zip(columns, forms, strict=True)]
    return tuple(part.reshape(len(part), *form.shape) for part, form in zip(parts, forms, strict=True))
