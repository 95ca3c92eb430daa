"""The bytes of a tensor, for hashes and messages."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray


def tensor_bytes(tensor: torch.Tensor) -> NDArray[np.uint8]:
    """Return the bytes of a dense tensor of any type, in the order of its indices. They may share its memory."""
    numbers = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
    # A contiguous tensor with at most one number may have any stride, but the view of its bytes needs a stride of 1.
    return numbers.as_strided([numbers.numel()], [1]).view(torch.uint8).numpy()
