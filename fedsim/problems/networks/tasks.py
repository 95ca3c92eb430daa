"""The meaning of the outputs of a step, and the predictions that follow from the outcomes of some batches."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from fedsim.api.problem import Predictions
from fedsim.data.table import IGNORED
from fedsim.errors import InputError
from fedsim.problems.networks.classes import Classes
from fedsim.problems.networks.steps import Outcome

Pair = tuple[Any, Any]


@dataclass(frozen=True)
class Task:
    """The meaning of outputs and labels.

    Attributes:
        prepare_for_scores: function of the outputs and labels of a step that returns them as scores need them. Labels
            that do not count become -100.
        rule: how outputs predict classes, or None if they do not.
        has_accuracy: whether runs record the accuracy by default.
        predicts_numbers: whether the outputs predict real numbers.
    """

    prepare_for_scores: Callable[[Any, Any], Pair]
    rule: Classes | None = None
    has_accuracy: bool = False
    predicts_numbers: bool = False

    @property
    def output_kinds(self) -> tuple[str, ...]:
        """The kinds of outputs that metrics can use. If none of these applies, the only kind is `loss`.

        - `classes`: predicted classes, which `rule` computes from the outputs.
        - `scores`: a rating of each class, such as its logit.
        - `numbers`: predictions of real values.
        """
        kinds = []
        if self.rule is not None:
            kinds.append("classes")
            # fedsim's own rules read the outputs as ratings of classes. With a user's `predict`, they may be anything.
            is_built_in_rule = self.rule.predict is None
            if is_built_in_rule:
                kinds.append("scores")
        if self.predicts_numbers:
            kinds.append("numbers")
        return tuple(kinds) if kinds else ("loss",)

    def has_no_label(self, labels: Any) -> bool:
        """Return whether all labels of a batch are marked as missing. They must come from `prepare_for_scores`."""
        predicts_classes = self.rule is not None
        if predicts_classes:  # A missing class is marked by `IGNORED` (-100).
            return bool((labels == IGNORED).all())
        if self.predicts_numbers:  # A missing real number is marked by nan.
            return bool(labels.isnan().all())
        return False  # Other tasks have no known mark.


def _require_tensors(task: str, outputs: Any, labels: Any) -> tuple[torch.Tensor, torch.Tensor]:
    if not (isinstance(outputs, torch.Tensor) and isinstance(labels, torch.Tensor)):
        raise InputError(
            f"problem.task: {task} needs two tensors, but the step returns {type(outputs).__name__} as outputs and "
            f"{type(labels).__name__} as labels. Return {{'loss': ..., 'outputs': ..., 'labels': ...}}"
        )
    return outputs, labels


def _misfit_error(task: str, outputs: torch.Tensor, labels: torch.Tensor, advice: str) -> InputError:
    return InputError(
        f"problem.task: got {task}, but the step returns outputs {list(outputs.shape)} and labels {list(labels.shape)}"
        f" of the type {str(labels.dtype).removeprefix('torch.')}. {advice}"
    )


def _prepare_classes(outputs: Any, labels: Any) -> Pair:
    """Return the outputs as `[labels, classes]`, and the labels as a flat vector of class numbers.

    A record may have many labels, such as one for each token. Flattening lets batches with records of different lengths
    be joined. Negative labels become `IGNORED`.
    """
    outputs, labels = _require_tensors("classes", outputs, labels)
    if labels.shape == outputs.shape and labels.dim() > 1:
        labels = labels.argmax(dim=1)  # one-hot labels, or probabilities
    # The shapes must be `[records, classes, ...]` for the outputs, and `[records, ...]` for the labels.
    has_class_axis = outputs.dim() > 1 and outputs.shape[1] > 1
    shapes_fit = has_class_axis and outputs[:, 0].shape == labels.shape
    if not shapes_fit or labels.is_floating_point():
        advice = "Return the scores of the classes on axis 1, and the numbers of the right classes without this axis"
        raise _misfit_error("classes", outputs, labels, advice)
    labels = labels.reshape(-1).long()
    n_classes = outputs.shape[1]
    scores_by_label = outputs.movedim(1, -1).reshape(-1, n_classes)
    return scores_by_label, labels.masked_fill(labels < 0, IGNORED)


def _in_same_shape(task: str, outputs: Any, labels: Any) -> tuple[torch.Tensor, torch.Tensor]:
    """Return outputs and labels in one shape with at least one axis. Labels `[m, 1]` become `[m]`."""
    outputs, labels = _require_tensors(task, outputs, labels)
    if outputs.squeeze().shape != labels.squeeze().shape:
        raise _misfit_error(task, outputs, labels, "Return one output for each label")
    is_column = labels.shape[1:] == (1,)
    if is_column:
        labels = labels[:, 0]
    labels = torch.atleast_1d(labels)
    return outputs.reshape(labels.shape), labels


def _prepare_binary(outputs: Any, labels: Any) -> Pair:
    """Return the outputs and the integer labels of a task with two classes, in the same shape.

    Each label must be 0, 1, or the marker of a missing label, `IGNORED` (-100). A nan becomes this marker.
    """
    outputs, labels = _in_same_shape("binary", outputs, labels)
    labels = labels.double().nan_to_num(IGNORED)
    if not ((labels == 0) | (labels == 1) | (labels == IGNORED)).all():
        raise _misfit_error(
            "binary", outputs, labels, "Return the labels 0 and 1, and -100 for those that do not count"
        )
    return outputs, labels.long()


def _prepare_numbers(outputs: Any, labels: Any) -> Pair:
    outputs, labels = _in_same_shape("numbers", outputs, labels)
    return outputs, labels.double()


def _with_record_axis(outputs: Any, labels: Any) -> Pair:
    """Return outputs and labels with a first axis for the records.

    A step that calls `squeeze()` loses this axis if its batch has only one record. It is then added again.
    """
    if not (isinstance(outputs, torch.Tensor) and isinstance(labels, torch.Tensor)):
        return outputs, labels
    if not labels.dim():
        labels = labels[None]
    is_one_record = labels.shape == (1,)
    # The squeezed outputs of one record are a scalar or `[classes]`. The shape `[1]` already has the axis.
    lacks_record_axis = outputs.dim() < 2 and outputs.shape != (1,)
    if is_one_record and lacks_record_axis:
        outputs = outputs[None]
    return outputs, labels


TASK_BY_NAME: dict[str | None, Task] = {
    "classes": Task(_prepare_classes, Classes(axis=1), has_accuracy=True),
    "binary": Task(_prepare_binary, Classes(), has_accuracy=True),
    "numbers": Task(_prepare_numbers, predicts_numbers=True),
    None: Task(_with_record_axis),
}
"""The tasks of a custom step, by name."""


class Answers:
    """Collects the results of a model batch by batch, and joins them to one `Predictions`.

    The result of a batch is an `Outcome`, with its loss, the model's raw outputs, and the true labels.
    """

    def __init__(self, task: Task, with_outputs: bool = False) -> None:
        """Start an empty collection. It keeps the raw outputs only if `with_outputs` is true.

        `task` says how the outputs predict classes, if they do.
        """
        self._task = task
        self._with_outputs = with_outputs
        self._outputs: list[torch.Tensor] = []
        self._labels: list[torch.Tensor] = []
        self._predicted_classes: list[torch.Tensor] = []
        self._weighted_loss_sum = self._total_weight = 0.0

    def add(self, outcome: Outcome) -> None:
        """Add the loss and the predictions of a batch. `outcome.count`, the weight of its loss, must not be None."""
        outputs, labels = self._task.prepare_for_scores(outcome.outputs, outcome.labels)
        predicts_classes = self._task.rule is not None
        keeps_predictions = predicts_classes or self._with_outputs
        # Only a tensor with axes can have a label for each record. A custom step may return no labels at all.
        if keeps_predictions and _has_axes(labels):
            self._keep_predictions(outputs, labels)
        self._add_loss(float(outcome.loss), weight=float(outcome.count), labels=labels)

    def _add_loss(self, loss: float, weight: float, labels: Any) -> None:
        """Add the loss of a batch to the weighted mean, unless the batch has no weight or no label."""
        # The mean over no label is nan in torch. Such a batch has no loss, but its model has not diverged.
        is_undefined = math.isnan(loss) and self._task.has_no_label(labels)
        if weight and not is_undefined:
            self._weighted_loss_sum += weight * loss
            self._total_weight += weight

    def _keep_predictions(self, outputs: Any, labels: torch.Tensor) -> None:
        """Keep on the CPU a batch's labels, its predicted classes if there are any, and its outputs if wanted."""
        self._labels.append(labels.cpu())
        if self._task.rule is not None:
            self._predicted_classes.append(self._task.rule(outputs, labels).cpu())
        if self._with_outputs and _has_axes(outputs):
            full_precision = outputs.float() if outputs.dtype == torch.bfloat16 else outputs
            self._outputs.append(full_precision.cpu())

    @property
    def loss(self) -> float:
        """The mean loss, or 0 if no label counts."""
        return self._weighted_loss_sum / self._total_weight if self._total_weight else 0.0

    def predictions(self) -> Predictions:
        """Return the outputs, labels, predicted classes and scores of the classes for all batches together.

        The losses of single records are unknown. So every record gets the mean loss and an equal weight, which gives
        the right weighted mean.
        """
        # The result has one loss for each label. If no labels were kept, a dummy label lets it report the mean loss.
        labels = _joined(self._labels) if self._labels else torch.zeros(1)
        outputs = _joined(self._outputs) if self._outputs else None
        classification_rule = self._task.rule
        scores = None
        if classification_rule is not None and outputs is not None:
            scores = classification_rule.scores(outputs, labels)
        losses, weights = self._equal_losses_and_weights(n_records=len(labels))
        predicted_classes = _joined(self._predicted_classes) if self._predicted_classes else None
        return Predictions(outputs, labels, classes=predicted_classes, scores=scores, losses=losses, weights=weights)

    def _equal_losses_and_weights(self, n_records: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Give each record the mean loss, which alone is known, and an equal share of the total weight."""
        losses = torch.full((n_records,), self.loss, dtype=torch.float64)
        weights = torch.full_like(losses, self._total_weight / max(n_records, 1))
        return losses, weights


def _has_axes(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.dim() > 0


def _joined(parts: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the rows of all parts, or all their numbers if the parts have different shapes."""
    if len({part.shape[1:] for part in parts}) > 1:
        return torch.cat([part.reshape(-1) for part in parts])
    return parts[0] if len(parts) == 1 else torch.cat(list(parts))
