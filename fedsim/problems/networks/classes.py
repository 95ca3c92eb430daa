"""Classes from the outputs of a network. The loss defines them, so fedsim calls it with made-up outputs."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from fedsim.errors import InputError
from fedsim.problems.networks.losses import FAILURES, Loss

Predict = Callable[[Any], torch.Tensor]
PREDICT_ADVICE = "If that is wrong, set problem.predict to a function from the outputs to the classes"
PROBABILITY_TOLERANCE = 1e-3  # Scores may be probabilities if their sum differs from 1 by less than this.


@dataclass(frozen=True)
class Classes:
    """The rule by which outputs predict classes.

    Attributes:
        axis: axis of the outputs that has a score for each class, or None if there is a single score for each label.
        threshold: a single score above this number predicts class 1. It is 0 for logits, and 0.5 for probabilities.
        predict: the user's function from outputs to classes, which replaces this rule.
        note: a sentence for the user if the loss has not settled the rule.
    """

    axis: int | None = None
    threshold: float = 0.0
    predict: Predict | None = None
    note: str = ""

    def __call__(self, output: Any, label: torch.Tensor) -> torch.Tensor:
        """Return the predicted classes, in the shape of the labels.

        The user's function `predict` decides, if given. Otherwise the largest score along the class `axis` wins. A
        binary model has no such axis, and predicts class 1 if its single score exceeds `threshold`.
        """
        if self.predict is not None:
            return torch.as_tensor(self.predict(output), device=label.device).reshape(label.shape).long()
        if self.axis is None:
            return (output > self.threshold).reshape(label.shape).long()
        return output.argmax(dim=self.axis)

    def scores(self, output: torch.Tensor, label: torch.Tensor) -> torch.Tensor | None:
        """Return numbers that rank the records for each class, `[*label.shape, classes]`.

        The result is None if the user's function `predict` gives the classes, because it gives no scores.
        """
        if self.predict is not None:
            return None
        if self.axis is None:
            # A binary model has one score, for class 1. Its negative serves class 0.
            return torch.stack([-output.reshape(label.shape), output.reshape(label.shape)], dim=-1).double()
        scores = output.movedim(self.axis, -1).double()
        if _are_probabilities(scores):
            return scores
        # Logits of different records are only comparable after a normalisation.
        return scores.log_softmax(dim=-1)


def _are_probabilities(scores: torch.Tensor) -> bool:
    """Return whether the scores `[..., classes]` are non-negative, and add up to 1 over the classes."""
    if not (scores >= 0).all():
        return False
    distances_from_one = (scores.sum(dim=-1) - 1).abs()
    return bool((distances_from_one < PROBABILITY_TOLERANCE).all())


def classes_of(output: Any, label: torch.Tensor, loss: Loss, predict: Predict | None) -> Classes | None:
    """Return the rule that turns a model's outputs into predicted classes, or None if there are no classes.

    `output` and `label` are those of an example batch. The user's function `predict` is the rule, if given.

    Raises:
        InputError: `predict` does not return one class for each label.
    """
    if predict is not None:
        _check_predict(predict, output, label)
        return Classes(predict=predict)
    if label.is_floating_point() or not isinstance(output, torch.Tensor):
        return None
    output = output.detach()
    if output.numel() == label.numel():
        return _rule_of_single_score(output, label, loss)
    # Without the axis of the classes, the outputs have the shape of the labels. Axis 0 counts the records.
    axes = [k for k in range(1, output.ndim) if output.shape[:k] + output.shape[k + 1 :] == label.shape]
    return _rule_of_best_axis(axes, output, label, loss) if axes else None


def _check_predict(predict: Predict, output: Any, label: torch.Tensor) -> None:
    """Raise an InputError unless the user's `predict` returns a whole number for each label."""
    try:
        rule = Classes(predict=predict)
        rule(output, label)  # fails unless the predictions can take the shape of the labels
    except FAILURES as error:
        raise InputError(
            f"problem.predict: it must return classes in the shape of the labels, {list(label.shape)}: {error}"
        ) from None
    fractions = torch.as_tensor(predict(output)).double().frac()
    if fractions.nan_to_num().any():
        raise InputError("problem.predict: it returns fractions. Return classes, as with outputs > 0 or argmax")


def _rule_of_single_score(output: torch.Tensor, label: torch.Tensor, loss: Loss) -> Classes:
    """Return the rule for one score per label: threshold 0 for logits, and 0.5 for probabilities.

    The loss shows which of the two it expects, when it is called with made-up scores and labels.
    """

    def loss_at(score: float, true_class: int) -> float:
        return _loss_or_nan(loss, torch.full_like(output, score), torch.full_like(label, true_class))

    # A binary loss rewards a low score for class 0, and a high score for class 1. Both of these scores are valid as
    # logits and as probabilities.
    low, high = 0.1, 0.9
    rewards_low_for_class_0 = loss_at(low, true_class=0) < loss_at(high, true_class=0)
    is_binary_loss = rewards_low_for_class_0 and loss_at(high, true_class=1) < loss_at(low, true_class=1)
    if not is_binary_loss:
        doubt = "the loss does not show whether outputs are logits or probabilities. The accuracy takes them for logits"
        return Classes(note=f"{doubt}. {PREDICT_ADVICE}")

    # As a logit, a negative score predicts class 0 better than the score 0 does. As a probability, it is invalid, so
    # the loss is nan, negative, or no better than at 0.
    takes_logits = 0 <= loss_at(-0.5, true_class=0) < loss_at(0.0, true_class=0)
    return Classes(threshold=0.0 if takes_logits else 0.5)


def _rule_of_best_axis(axes: list[int], output: torch.Tensor, label: torch.Tensor, loss: Loss) -> Classes:
    """Choose which of the candidate `axes` of the output has the class scores, and return a predictor that uses it.

    Made-up scores are placed along each axis. The best axis is that on which scores for the true class lower the loss
    most. If they lower it on none, the last axis is taken.
    """
    if len(axes) == 1:
        return Classes(axis=axes[0])

    n_classes = output.shape[axes[0]]  # All candidate axes have the same length.
    true_classes = torch.randint(n_classes, label.shape, generator=torch.Generator().manual_seed(0))
    wrong_classes = (true_classes + 1) % n_classes

    def loss_of_predicting(classes: torch.Tensor, axis: int) -> float:
        # The favoured class gets 0.9 and the others little, so that the scores serve as logits or as probabilities.
        scores = torch.full_like(output, 0.1 / n_classes).scatter(axis, classes.unsqueeze(axis), 0.9)
        return _loss_or_nan(loss, scores, true_classes)

    # A gain is nan if the loss rejects the scores.
    gains = {axis: loss_of_predicting(wrong_classes, axis) - loss_of_predicting(true_classes, axis) for axis in axes}
    best_axis = max(axes, key=lambda axis: gains[axis])
    if gains[best_axis] > 0:
        class_axis = best_axis
        reason = "as the loss does"
    else:
        class_axis = axes[-1]
        reason = "although the loss does not show this"
    note = (
        f"several axes of the outputs {list(output.shape[1:])} of a record could hold the classes. The accuracy takes "
        f"axis {class_axis} of a batch, {reason}. If that is wrong, set problem.loss, or problem.predict"
    )
    return Classes(axis=class_axis, note=note)


def _loss_or_nan(loss: Loss, output: torch.Tensor, label: torch.Tensor) -> float:
    """Return the loss of made-up outputs, or nan if it does not accept them."""
    try:
        with torch.no_grad(), warnings.catch_warnings(action="ignore"):
            return float(loss(output, label))
    except (*FAILURES, AssertionError):
        return math.nan
