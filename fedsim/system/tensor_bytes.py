"""The bytes of a tensor, for hashes and messages."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from numpy.typing import NDArray

NUMBERS_PER_BLOCK = 1 << 20


def tensor_bytes(tensor: torch.Tensor) -> NDArray[np.uint8]:
    """Return the bytes of a dense tensor of any type, in the order of its indices. They may share its memory."""
    numbers = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
    # A contiguous tensor with at most one number may have any stride, but the view of its bytes needs a stride of 1.
    return numbers.as_strided([numbers.numel()], [1]).view(torch.uint8).numpy()


def byte_blocks(tensor: torch.Tensor) -> Iterator[NDArray[np.uint8]]:
    """Yield `tensor_bytes` in small copies. To read a copy-on-write tensor directly would duplicate all of it."""
    tensor = tensor.detach()
    if tensor.numel() <= NUMBERS_PER_BLOCK:
        yield tensor_bytes(tensor.clone())
    elif len(tensor) == 1:
        yield from byte_blocks(tensor[0])
    else:  # To flatten a view would copy it whole.
        for rows in tensor.split(max(1, NUMBERS_PER_BLOCK * len(tensor) // tensor.numel())):
            yield from byte_blocks(rows)
