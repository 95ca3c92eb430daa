"""Converts inputs and labels to tensors, for networks without a custom step."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.errors import FedsimWarning, InputError

Inputs = torch.Tensor | dict[str, torch.Tensor]
Labels = torch.Tensor | NDArray[np.str_]


def as_inputs(given: Any) -> Inputs:
    """Return the inputs of one or of all records: a tensor, or tensors by name.

    Named inputs of booleans keep their type, because they may be masks. A single input of booleans becomes int64.
    """
    if isinstance(given, Mapping):
        return {name: _input_tensor(value, keeps_booleans=True) for name, value in given.items()}
    return _input_tensor(given, keeps_booleans=False)


def array_type_of(inputs: Any) -> str:
    """Return "bytes", "whole" or "real" for an array or a tensor. `as_inputs` treats these types differently."""
    name = str(inputs.dtype if hasattr(inputs, "dtype") else np.asarray(inputs).dtype).removeprefix("torch.")
    if name == "uint8":
        return "bytes"
    return "whole" if name.startswith(("int", "uint", "bool")) else "real"


def _input_tensor(given: Any, keeps_booleans: bool) -> torch.Tensor:
    """Return an input as a dense tensor. Bytes are scaled to [0, 1], and other whole numbers become int64.

    Booleans become int64 too, unless `keeps_booleans` is set.
    """
    if isinstance(given, torch.Tensor):
        inputs = given.detach().cpu()
    else:
        inputs = _tensor_without_copy(np.ascontiguousarray(_input_array(given)))
    is_sparse = inputs.layout != torch.strided
    if is_sparse:
        inputs = inputs.to_dense()
    if inputs.dtype == torch.uint8:
        return inputs.float().div_(255)
    if inputs.dtype == torch.bfloat16:
        return inputs.float()  # NumPy does not have this type.
    stays_boolean = keeps_booleans and inputs.dtype == torch.bool
    if inputs.is_floating_point() or inputs.is_complex() or stays_boolean:
        return inputs
    return inputs.long()


def _input_array(given: Any) -> NDArray[Any]:
    """Return an input that is no tensor as an array of numbers. A PIL image gets the axes (channel, row, column)."""
    is_scipy_sparse = hasattr(given, "toarray")
    try:
        array = np.asarray(given.toarray() if is_scipy_sparse else given)
    except ValueError:
        raise InputError(
            "data: an input consists of parts with different shapes. Join them to one tensor (torch.cat), or use step"
        ) from None
    _warn_of_palette(given)
    is_pil_image = hasattr(given, "getbands")
    if is_pil_image:
        # torch expects the colour channels on the first axis.
        array = array[None] if array.ndim == 2 else array.transpose(2, 0, 1)
    is_numeric = array.dtype.kind in "fiubc"  # float, integer, unsigned, boolean or complex
    if not is_numeric:
        raise InputError(
            f"data: the inputs are of type {type(given).__name__}, but networks need numbers. Convert texts to"
            " tokens first, with the same number for each record, or use step and collate"
        )
    return array


def _warn_of_palette(given: Any) -> None:
    """Warn if an input is a PIL image with a palette (mode P)."""
    if getattr(given, "mode", None) == "P":
        warnings.warn(
            "data: an image has a palette, so the model gets the numbers of its colours. Call convert('RGB')",
            FedsimWarning,
            stacklevel=1,
        )


def stacked(inputs: Sequence[Inputs], record_numbers: Sequence[int], first: Inputs, what: str = "the input") -> Inputs:
    """Stack the inputs of several records to one batch. Dictionaries of inputs are stacked key by key.

    `first` is the input of record 0 of the data set. `record_numbers` and `what` only appear in the error message.

    Raises:
        InputError: an input has another shape or other keys than `first`.
    """
    for number, record in zip(record_numbers, inputs, strict=True):
        if _describe_form(record) != _describe_form(first):
            raise InputError(
                f"data: {what} of record {number} has {_describe_form(record)}, but that of record 0 "
                f"{_describe_form(first)}. {_advice_on_mismatch(record, first)}"
            )
    untyped_inputs: Any = inputs  # The type checker cannot know that all inputs have the type of `first`.
    if isinstance(first, torch.Tensor):
        return torch.stack(untyped_inputs)
    batch_by_name: Any = {}
    for name in first:
        tensors = [record[name] for record in untyped_inputs]
        batch_by_name[name] = stacked(tensors, record_numbers, first[name], what=repr(name))
    return batch_by_name


def _describe_form(inputs: Inputs) -> str:
    return f"the shape {list(inputs.shape)}" if isinstance(inputs, torch.Tensor) else f"the keys {sorted(inputs)}"


def _advice_on_mismatch(differing: Any, reference: Any) -> str:
    """Return the remedy for an input whose keys or shape differ from those of the reference input."""
    if isinstance(differing, dict) or isinstance(reference, dict):
        return "Give all records the same keys"
    # Images have the shape [channels, height, width].
    only_channels_differ = differing.dim() == 3 and differing.shape[1:] == reference.shape[1:]
    if only_channels_differ:
        return "Convert all images to the same colours, as with convert('RGB')"
    return "Pad, resize or crop them in the Dataset, or use step and collate"


def as_labels(given: Any) -> Labels:
    """Return the labels of some records: int64, float64 or text."""
    labels = given if isinstance(given, torch.Tensor) else _joined_labels(given)
    if isinstance(labels, np.ndarray):
        holds_text_or_objects = labels.dtype.kind not in "fiub"  # no floats, integers or booleans
        if holds_text_or_objects:
            return _labels_from_objects(list(labels))
        return _as_numeric_labels(_tensor_without_copy(np.ascontiguousarray(labels)))
    return _as_numeric_labels(labels)


def _labels_from_objects(values: list[Any]) -> Labels:
    """Return labels that are all text as an array of text, and labels that are all real numbers as a tensor."""
    if all(isinstance(value, str) for value in values):
        return np.array(values, np.str_)
    if all(isinstance(value, Real) for value in values):
        return _as_numeric_labels(_tensor_without_copy(np.ascontiguousarray(np.array(values))))
    kinds = dict.fromkeys(type(value).__name__ for value in values)
    # `step` is the option of a network for a custom training step, which takes any labels.
    raise InputError(
        f"data: the labels contain {' and '.join(kinds)}. Use numbers or text, without missing values, or use step"
    )


def _as_numeric_labels(labels: torch.Tensor) -> torch.Tensor:
    """Return the labels on the CPU: floats as float64, and integers and booleans as int64."""
    if labels.is_complex():
        raise InputError("data: the labels are complex numbers. Use step")
    labels = labels.detach().cpu()
    return labels.double() if labels.is_floating_point() else labels.long()


def _joined_labels(given: Any) -> torch.Tensor | NDArray[Any]:
    """Return a list of tensors as one tensor, and other labels as an array."""
    try:
        if isinstance(given, list | tuple) and given and isinstance(given[0], torch.Tensor):
            return torch.stack([torch.as_tensor(label) for label in given])
        return np.asarray(given)
    except ValueError, RuntimeError:
        raise InputError("data: the labels have different lengths. Use step and collate") from None


def _tensor_without_copy(array: NDArray[Any]) -> torch.Tensor:
    """Return an array as a tensor without a copy.

    torch warns if the array is read-only. The warning is suppressed, because fedsim does not write to the tensor.
    """
    if array.flags.writeable:
        return torch.from_numpy(array)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The given NumPy array is not writable")
        return torch.from_numpy(array)
