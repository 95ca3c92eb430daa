"""Losses of single records: `(output [m, ...], labels [m, ...]) -> [m]`."""

from __future__ import annotations

from collections.abc import Callable, Collection
from copy import copy
from functools import partial
from inspect import signature
from typing import Any, Literal

import torch

from fedsim.data.table import IGNORED, Data
from fedsim.errors import InputError, did_you_mean

PerRecord = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
Target = Literal["classes", "numbers", "characters"]


def cross_entropy(output: torch.Tensor, label: torch.Tensor) -> torch.Tensor:
    """Return `-log softmax(output)[label]`; output `[m, classes]`."""
    return output.logsumexp(dim=1) - output.gather(1, label[:, None])[:, 0]


def cross_entropy_slope(output: torch.Tensor, label: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Return the gradient of `sum(weights * cross_entropy)` with respect to the output `[..., classes]`.

    The result is identical to that of autograd.
    """
    slope = (output - output.logsumexp(dim=-1, keepdim=True)).exp_().mul_(weights[..., None])
    return slope.scatter_add_(-1, label[..., None], -weights[..., None])


def mean_square(output: torch.Tensor, label: torch.Tensor) -> torch.Tensor:
    """Return `(output - label)^2`; output `[m, 1]` or `[m]`."""
    return (output.reshape(label.shape) - label) ** 2


def next_character(output: torch.Tensor, label: torch.Tensor) -> torch.Tensor:
    """Return the mean over positions of `-log softmax(output)[label]`; output `[m, positions, characters]`."""
    return (output.logsumexp(dim=2) - output.gather(2, label[:, :, None])[:, :, 0]).mean(dim=1)


def _by_places(output: torch.Tensor, label: torch.Tensor) -> torch.Tensor:
    """Return `-log softmax(output)[label]` of every position, 0 if it is ignored; output `[m, positions, classes]`."""
    return torch.nn.functional.cross_entropy(output.transpose(1, 2), label, reduction="none")


LOSSES: dict[str, PerRecord] = {
    "cross_entropy": cross_entropy,
    "mean_square": mean_square,
    "next_character": next_character,
}


def per_record(loss: str | PerRecord, data: Data) -> PerRecord:
    """Return a function for the losses of single records, from the name of a loss or a function.

    Losses of torch (`torch.nn.functional`, or modules) would average over the records. fedsim therefore sets their
    option `reduction="none"`, and averages the losses of each record over the positions that have a label. The returned
    function then has the attribute `averages_places`, so that records with few labels get less weight in a minibatch.

    Raises:
        InputError: the argument is not a loss, its name is unknown, or the loss does not fit the labels.
    """
    if not (isinstance(loss, str) or callable(loss)) or isinstance(loss, type):
        raise InputError(
            f"problem.loss: got {loss!r}. Give a name, a function, or an object such as torch.nn.MSELoss()"
        )
    some = any(part is not None and _lacks_labels(part) for part in (data, data.held_out))
    if isinstance(loss, torch.nn.Module):
        own = copy(loss)
        own.reduction = "none"  # type: ignore[assignment]
        return _averaged(own, some) if hasattr(loss, "reduction") else loss
    if not isinstance(loss, str):
        function: Callable[..., torch.Tensor] = loss
        return _averaged(partial(function, reduction="none"), some) if "reduction" in _parameters(loss) else loss
    if loss == "cross_entropy" and target(data) == "characters" and not data.vocabulary:
        return per_record(torch.nn.functional.cross_entropy, data)  # torch expects the classes on the second axis
    if loss in LOSSES:
        refuse_misfit(loss, data)
        return _averaged(_by_places, some) if some and loss == "next_character" else LOSSES[loss]
    of_torch = getattr(torch.nn.functional, loss, None)
    if of_torch is None or "reduction" not in _parameters(of_torch):
        raise InputError(
            f"problem.loss: {loss!r} is not known{did_you_mean(loss, LOSSES)}. Use "
            f"{', '.join(LOSSES)}, a loss of torch.nn.functional, or a custom function as "
            "package.module:function or file.py:function"
        )
    return per_record(of_torch, data)


def _lacks_labels(data: Data) -> bool:
    return data.labels.ndim > 1 and data.labels.dtype.kind == "i" and bool((data.labels == IGNORED).any())


def labelled_shares(label: torch.Tensor) -> torch.Tensor:
    """Return the share of positions with a label in each record, float64 `[m]`."""
    return (label != IGNORED).flatten(1).double().mean(dim=1)


def _parameters(function: Callable[..., Any]) -> Collection[str]:
    try:
        return signature(function).parameters
    except ValueError:  # functions in C have no signature
        return ()


def _averaged(loss: Callable[..., torch.Tensor], some: bool) -> PerRecord:
    """Return a function that averages a loss over the positions of each record.

    `some` is true if some positions have no label. If labels are numbers, the outputs get the shape of the labels.
    """

    def losses(output: torch.Tensor, label: torch.Tensor) -> torch.Tensor:
        counts = label != IGNORED if some else None
        if output.numel() == label.numel():
            # Regression losses do not support ignored labels.
            known = label if counts is None else label.where(counts, 0)
            output, label = output.reshape(label.shape), known.to(output)
        found = loss(output, label)
        if counts is not None:
            found = found.where(counts, 0) if found.shape == counts.shape else found
            return found.reshape(len(found), -1).sum(dim=1) / counts.flatten(1).sum(dim=1).clamp(min=1)
        return found.reshape(len(found), -1).mean(dim=1) if found.dim() else found

    losses.averages_places = some  # type: ignore[attr-defined]
    return losses


def predicted(output: torch.Tensor, label: torch.Tensor) -> torch.Tensor | None:
    """Return the predicted classes, in the shape of the labels, or None if the model does not predict classes.

    The scores of the classes are on the last axis, or on the second axis as in the losses of torch. A single score
    predicts class 1 if it is positive.
    """
    if label.is_floating_point():
        return None
    if output.dim() == label.dim() + 1 and output.shape[1] > 1:
        return output.argmax(dim=-1 if output.shape[:-1] == label.shape else 1)
    return (output > 0).reshape(label.shape).long() if output.numel() == label.numel() else None


def refuse_width(output: torch.Tensor, label: torch.Tensor, data: Data, model: str, loss: PerRecord) -> None:
    """Check that the model has one output for each class of the data. Other losses may use a single output.

    Raises:
        InputError: the numbers differ. The message contains both.
    """
    if loss is cross_entropy and output.dim() == 2 and output.shape[1] == 1 < len(data.classes):
        raise InputError(
            f"problem.loss: cross_entropy needs a score for each class, and {model} returns a single one. Use "
            "binary_cross_entropy_with_logits, or change the number of outputs"
        )
    if label.dim() == 1 and output.dim() == 2 and data.classes and 1 < output.shape[1] != len(data.classes):
        raise InputError(
            f"problem.model: {model} returns {output.shape[1]} scores for each record, but data "
            f"{data.name!r} has {len(data.classes)} classes. Change the number of outputs "
            "(problem.arguments)"
        )


def default(data: Data) -> str:
    """Return the default loss for the data."""
    if data.vocabulary or (data.labels.ndim == 2 and data.task != "regression"):
        return "next_character"
    if data.task == "regression":
        return "mean_square" if data.labels.ndim == 1 else "mse_loss"
    return "cross_entropy"


def target(data: Data) -> Target:
    """Return what a model predicts for these data: classes, numbers or text."""
    if data.vocabulary or (data.labels.ndim > 1 and data.task != "regression"):
        return "characters"
    return "numbers" if data.task == "regression" else "classes"


def tokens_per_record(data: Data) -> int:
    """Return the number of tokens or characters that a model predicts in a record, or 0 if records are no sequences."""
    if data.vocabulary:
        return data.features.shape[1] - 1
    return data.labels.shape[1] if default(data) == "next_character" else 0


def refuse_misfit(loss: str, data: Data) -> None:
    """Check that a named loss fits the labels of the data.

    Raises:
        InputError: the loss needs classes, numbers or text, and the data have other labels.
    """
    needs: dict[str, Target] = {"cross_entropy": "classes", "mean_square": "numbers", "next_character": "characters"}
    has = target(data)
    if needs.get(loss, has) != has and (loss, has) != ("mean_square", "classes"):
        raise InputError(
            f"problem module: {loss} needs {needs[loss]}, data {data.name!r} has {has}; use {default(data)}"
        )
