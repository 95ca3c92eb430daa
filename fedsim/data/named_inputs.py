"""Records with several named inputs, such as token numbers and their attention mask."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch

from fedsim.errors import InputError

EXACT = 1 << 24  # float32 represents all whole numbers up to this one exactly


class NamedInput(NamedTuple):
    """One input of a record: its name in the network's `forward`, its shape, and the kind of its numbers."""

    name: str
    shape: tuple[int, ...]
    whole: bool
    is_mask: bool = False


class Accepted(NamedTuple):
    """The arguments of a network's `forward`: their names, and whether it takes any others (`**kwargs`)."""

    names: tuple[str, ...]
    is_open: bool = False


def described(inputs: Mapping[str, torch.Tensor]) -> tuple[NamedInput, ...]:
    """Return the names, shapes and types of inputs `[N, ...]`."""
    return tuple(
        NamedInput(name, tuple(a.shape[1:]), not a.is_floating_point(), a.dtype == torch.bool)
        for name, a in inputs.items()
    )


def packed(inputs: Mapping[str, torch.Tensor], like: Sequence[NamedInput]) -> torch.Tensor:
    """Return the inputs `[N, ...]` of some records side by side in one tensor `[N, width]`.

    Raises:
        InputError: the inputs do not fit `like`, or they mix real numbers with whole numbers that are too large for
            float32.
    """
    for name, shape, whole, is_mask in like:
        if name in inputs:
            found = list(inputs[name].shape[1:])
        else:
            found = "missing"
        if found != list(shape):
            raise InputError(
                f"data: input {name!r} of a record has the shape {found}, but that of the first one "
                f'{list(shape)}. Pad or crop them (a tokenizer does this with padding="max_length", '
                "truncation=True)"
            )
        if whole and not is_mask and not all(one.whole for one in like) and int(inputs[name].abs().max()) > EXACT:
            raise InputError(
                f"data: input {name!r} has whole numbers above {EXACT}, which cannot be stored exactly together with"
                " inputs of real numbers. Use smaller numbers"
            )
    counts = {name: len(a) for name, a in inputs.items()}
    if len(set(counts.values())) > 1:
        every = ", ".join(f"{count} of {name}" for name, count in counts.items())
        raise InputError(f"data: {every}. Give the same number of records for each input")
    parts = (inputs[one.name].long() if one.is_mask else inputs[one.name] for one in like)
    return torch.cat([part.reshape(len(part), math.prod(part.shape[1:])) for part in parts], dim=1)


def apart(a: torch.Tensor, inputs: Sequence[NamedInput]) -> dict[str, torch.Tensor]:
    """Split a tensor `[m, width]` into the inputs `[m, ...]`, by name. This is the inverse of `packed`."""
    parts = a.split([math.prod(one.shape) for one in inputs], dim=1)
    typed = (
        part.bool() if one.is_mask else part.long() if one.whole else part
        for one, part in zip(inputs, parts, strict=True)
    )
    return {one.name: part.reshape(len(a), *one.shape) for one, part in zip(inputs, typed, strict=True)}
