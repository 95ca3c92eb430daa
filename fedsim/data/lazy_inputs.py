"""Inputs of a torch Dataset that are read only when they are needed."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch

from fedsim.errors import InputError
from fedsim.system.generators import seeded


def stacked(inputs: Iterable[torch.Tensor], places: Sequence[int], like: Sequence[int] | None = None) -> torch.Tensor:
    """Return the inputs of several records as one tensor.

    Args:
        inputs: one tensor for each record.
        places: the record numbers, for messages.
        like: expected shape of an input (default: the shape of the first one).

    Raises:
        InputError: an input has another shape. The message names the first such record.
    """
    every = list(inputs)
    like = list(every[0].shape if every and like is None else like or ())
    for place, one in zip(places, every, strict=True):
        if list(one.shape) != like:
            raise InputError(
                f"data: the input of record {place} has the shape {list(one.shape)}, but that of record 0 {like}. "
                "Resize or crop them in the Dataset"
            )
    return torch.stack(every)


class Items:
    """The inputs `[N, ...]` of a Dataset. You can index them by record numbers, like a tensor.

    Transforms may use the random generators of torch, NumPy and Python. All of them are seeded from the current state
    of torch's generator, so that the inputs are reproducible.

    Args:
        read: function from a record number to the input of this record, as a tensor.
        count: number of records N.
        device: device of the returned tensors.
        dtype: type of the returned tensors (default: the type that `read` returns).

    Attributes:
        shape: `[N, ...]`.
        dtype: type of the returned tensors.
        device: device of the returned tensors.
        draws: whether the inputs are random, so that the same record gives different inputs.
    """

    def __init__(self, read: Any, count: int, device: torch.device | str = "cpu", dtype: Any = None) -> None:
        self._read = read
        self.device = torch.device(device)
        first, again = (self._seeded(seed) for seed in (0, 1))
        self.dtype = dtype or first.dtype
        self.shape = (count, *first.shape)
        self.draws = not torch.equal(first, again)

    def _seeded(self, seed: int) -> torch.Tensor:
        with seeded(seed), _following_torch():
            return self._read(0)

    def __len__(self) -> int:
        return self.shape[0]

    def to(self, device: torch.device | str, dtype: torch.dtype) -> Items:
        """Return the same inputs with another device and type."""
        return Items(self._read, len(self), device, dtype)

    def __getitem__(self, places: torch.Tensor | slice) -> torch.Tensor:
        """Return the inputs of some records, with the shape `[*places.shape, ...]`."""
        if isinstance(places, slice):
            places = torch.arange(*places.indices(len(self)))
        with _following_torch():
            numbers = places.reshape(-1).tolist()
            found = stacked(map(self._read, numbers), numbers, self.shape[1:])
        return found.reshape(*places.shape, *self.shape[1:]).to(self.device, self.dtype)


def _following_torch() -> AbstractContextManager[None]:
    """Seed the generators of Python and NumPy from that of torch within a `with` block, then restore their states."""
    return seeded(int(torch.randint(2**32, ())), with_torch=False)
