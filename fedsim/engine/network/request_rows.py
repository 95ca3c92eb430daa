"""Checks and properties of a request's rows: their values, their lengths in bytes, and whether they fit the block."""

from __future__ import annotations

import zlib
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.requests import Packet, Request
from fedsim.errors import RunError

# A lookup is faster than asking an empty tensor for its NumPy type.
NUMPY = {torch.float64: np.float64, torch.float32: np.float32}


def dense(v: torch.Tensor | Packet) -> torch.Tensor:
    """Return the values with which all nodes compute: the rows themselves, or the decoded rows of a packet."""
    return v if isinstance(v, torch.Tensor) else v.dense


def refuse_misfit(request: Any, rows: int, n: int) -> None:
    """Check the shapes and types of a request.

    Compiled code does not check them. It would read beyond the end of an array, or compute something else silently.

    Raises:
        RunError: the request does not fit. The message contains the actual and the expected shape or type.
    """
    v, weight, mask = request.v, getattr(request, "weight", None), getattr(request, "rows", None)
    values = v if isinstance(v, torch.Tensor) else getattr(v, "dense", None)
    what = type(request).__name__
    if values is None:
        raise RunError(f"{what} got {type(v).__name__}. Give it a torch tensor or a packet")
    if values.dim() != 2 or len(values) != rows:
        raise RunError(
            f"{what} got the shape {tuple(values.shape)}. Give it [rows, dim], with the {rows} rows of this block"
        )
    if what == "Mix" and values.dtype not in NUMPY:
        raise RunError(f"Mix got {values.dtype}. Give it float64 or float32; Sum and Gather accept other types, too")
    if weight is not None and tuple(weight.shape) != (rows,):
        raise RunError(f"{what} got weights of shape {tuple(weight.shape)}. Give it one weight for each row, ({rows},)")
    if weight is not None and not values.is_floating_point() and bool((weight != weight.to(values.dtype)).any()):
        raise RunError(
            f"{what} of {values.dtype} got weights that are not integers. Convert the values with v.double()"
        )
    if request.behind < 0:
        raise RunError(f"{what} got behind={request.behind}. Give it a number of gradients, 0 or more")
    if mask is not None and (mask.dtype != np.bool_ or mask.shape != (n,)):
        raise RunError(
            f"{what} got rows of type {mask.dtype} and shape {mask.shape}. Give it a boolean mask of all nodes, ({n},)"
        )


def visible(request: Any) -> torch.Tensor:
    """Return the rows that neighbours receive: those of the request, or the public copies that its packet updates."""
    copies = getattr(request, "copies", None)
    return dense(request.v) if copies is None else copies


def lengths(requests: list[Any]) -> NDArray[np.int64]:
    """Return the bytes that each row takes in a message, int64 `[rows]`."""
    sent = [r.v for r in requests]
    sizes = [np.full(len(v), v[:1].nbytes) if isinstance(v, torch.Tensor) else v.lengths() for v in sent]
    return np.concatenate(sizes).astype(np.int64)


def describe(request: Request) -> str:
    """Describe the kind of a request. All blocks and ranks must make the same kind of request at the same time."""
    v, matrix = getattr(request, "v", None), getattr(request, "matrix", "")
    parts = [f"{type(request).__name__}{f'[{matrix}]' if matrix else ''}"]
    if v is not None:
        packed = "" if isinstance(v, torch.Tensor) else " packed"
        parts.append(f"of {tuple(dense(v).shape[1:])} {str(dense(v).dtype).removeprefix('torch.')}{packed}")
    if getattr(request, "copies", None) is not None:
        parts.append(f"onto copies {getattr(request, 'name', '')!r}")
    if getattr(request, "weight", None) is not None:
        parts.append("with weights")
    if request.behind:
        parts.append(f"behind {request.behind} gradients")
    mask = getattr(request, "rows", None)
    if mask is not None:
        parts.append(f"over {int(np.count_nonzero(mask))} nodes (mask {zlib.crc32(np.packbits(mask).tobytes()):08x})")
    return " ".join(parts)


def refuse_disagreement(requests: list[Any]) -> None:
    """Check that all blocks make the same request.

    Raises:
        RunError: the message names the blocks and their requests.
    """
    kinds = [describe(request) for request in requests]
    for block, kind in enumerate(kinds):
        if kind != kinds[0]:
            raise RunError(
                f"blocks disagree on the next request: block 0 asks for {kinds[0]}, block {block} for {kind}."
                " Control flow may depend on the round and on shared values, but not on rows"
            )
