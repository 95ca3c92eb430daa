"""Converts inputs and labels to tensors, for networks without a custom step."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.errors import InputError

Inputs = torch.Tensor | dict[str, torch.Tensor]
Labels = torch.Tensor | NDArray[np.str_]


def as_inputs(given: Any) -> Inputs:
    """Return the inputs of one or of all records: a tensor, or tensors by name."""
    if isinstance(given, Mapping):
        return {name: _input(value, keeps_masks=True) for name, value in given.items()}
    return _input(given, keeps_masks=False)


def _input(given: Any, keeps_masks: bool) -> torch.Tensor:
    """Return an input as a tensor. For PIL images, the colour channels become the first axis, as in torch."""
    if isinstance(given, torch.Tensor):
        inputs = given.detach().cpu()
    else:
        try:
            array = np.asarray(given.toarray() if hasattr(given, "toarray") else given)  # SciPy's sparse ones
        except ValueError:
            raise InputError(
                "data: an input consists of parts with different shapes. Join them to one tensor (torch.cat), "
                "or use step"
            ) from None
        if getattr(given, "mode", None) == "P":
            warnings.warn(
                "data: an image has a palette, so the model gets the numbers of its colours. Call convert('RGB')",
                stacklevel=1,
            )
        if hasattr(given, "getbands"):
            array = array[None] if array.ndim == 2 else array.transpose(2, 0, 1)
        if array.dtype.kind not in "fiubc":
            raise InputError(
                f"data: the inputs are of type {type(given).__name__}, but networks need numbers. Convert texts to"
                " tokens first, with the same number for each record, or use step and collate"
            )
        inputs = _tensor(np.ascontiguousarray(array))
    if inputs.layout != torch.strided:
        inputs = inputs.to_dense()
    if inputs.dtype == torch.uint8:
        return inputs.float().div_(255)
    if inputs.dtype == torch.bfloat16:
        return inputs.float()  # NumPy does not have this type.
    if inputs.is_floating_point() or inputs.is_complex() or (keeps_masks and inputs.dtype == torch.bool):
        return inputs
    return inputs.long()


def stacked(inputs: Sequence[Inputs], places: Sequence[int], first: Inputs, what: str = "the input") -> Inputs:
    """Return the inputs of several records, which have the numbers `places`, as one batch.

    Raises:
        InputError: an input has another form than that of the `first` record.
    """
    for place, one in zip(places, inputs, strict=True):
        if _form(one) != _form(first):
            raise InputError(
                f"data: {what} of record {place} has {_form(one)}, but that of record 0 {_form(first)}. "
                f"{_advice(one, first)}"
            )
    untyped_inputs: Any = inputs
    if isinstance(first, torch.Tensor):
        return torch.stack(untyped_inputs)
    named: Any = {
        name: stacked([one[name] for one in untyped_inputs], places, first[name], repr(name)) for name in first
    }
    return named


def _form(inputs: Inputs) -> str:
    return f"the shape {list(inputs.shape)}" if isinstance(inputs, torch.Tensor) else f"the keys {sorted(inputs)}"


def _advice(one: Any, first: Any) -> str:
    """Return the remedy for two inputs whose forms differ."""
    if isinstance(one, dict) or isinstance(first, dict):
        return "Give all records the same keys"
    if one.dim() == 3 and one.shape[1:] == first.shape[1:]:
        return "Convert all images to the same colours, as with convert('RGB')"
    return "Pad, resize or crop them in the Dataset, or use step and collate"


def as_labels(given: Any) -> Labels:
    """Return the labels of some records: int64, float64 or text."""
    if not isinstance(given, torch.Tensor):
        try:
            are_tensors = isinstance(given, list | tuple) and len(given) and isinstance(given[0], torch.Tensor)
            if are_tensors:
                given = torch.stack(list(map(torch.as_tensor, given)))
            else:
                given = np.asarray(given)
        except (ValueError, RuntimeError):
            raise InputError("data: the labels have different lengths. Use step and collate") from None
    if isinstance(given, np.ndarray):
        if given.dtype.kind not in "fiub":
            values = list(given)
            if all(isinstance(value, str) for value in values):
                return np.array(values, np.str_)
            if not all(isinstance(value, Real) for value in values):
                kinds = dict.fromkeys(type(value).__name__ for value in values)
                raise InputError(
                    f"data: the labels contain {' and '.join(kinds)}. Use numbers or text, without missing values, "
                    "or use step"
                )
            given = np.array(values)
        given = _tensor(np.ascontiguousarray(given))
    if given.is_complex():
        raise InputError("data: the labels are complex numbers. Use step")
    labels = given.detach().cpu()
    return labels.double() if labels.is_floating_point() else labels.long()


def _tensor(array: NDArray[Any]) -> torch.Tensor:
    """Return an array as a tensor without a copy.

    torch warns if the array is read-only. The warning is suppressed, because fedsim does not write to the tensor.
    """
    if array.flags.writeable:
        return torch.from_numpy(array)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The given NumPy array is not writable")
        return torch.from_numpy(array)
