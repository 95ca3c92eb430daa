"""The two ways to say how a model trains: a custom step, or the short form, whose arguments write a default step.

The short form is frozen. It guesses what released versions have documented, and a new kind of model needs `step`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from fedsim.data.batches import Batches, Originals
from fedsim.data.table import Data
from fedsim.errors import InputError, few
from fedsim.problems.networks.classes import Classes, Predict, classes_of
from fedsim.problems.networks.feeds import AsGiven, Collate, Converted, Feed, LabelForm
from fedsim.problems.networks.layout import evaluating
from fedsim.problems.networks.losses import FAILURES, OF_MODEL, Loss, check_output_width, mean_square
from fedsim.problems.networks.objective import settle_loss
from fedsim.problems.networks.proof import why_unproved
from fedsim.problems.networks.reader import Reader, accepted_by
from fedsim.problems.networks.steps import CustomStep, DefaultStep, Step
from fedsim.problems.networks.tasks import TASK_BY_NAME, Task
from fedsim.system.modules import copied

CPU = torch.device("cpu")
EVALUATION_BATCH = 256
N_TRIAL_RECORDS = 4  # records on which the model is tried before a run; a smaller data set repeats its records
BINARY = torch.nn.BCELoss, torch.nn.BCEWithLogitsLoss, F.binary_cross_entropy, F.binary_cross_entropy_with_logits


class Custom(NamedTuple):
    """The arguments `step`, `collate` and `task`."""

    step: Callable[..., Any]
    collate: Collate | None = None
    task: str | None = None


class _Trial(NamedTuple):
    """The result of running copies of the model and the loss on a few records.

    Attributes:
        loss: the copy of the loss, adapted to the model.
        label_form: the form in which it got the labels.
        outputs: the model's scores, such as logits.
        labels: the labels of the records. A column `[N, 1]` is flattened.
        notes: notes for the user.
    """

    loss: Loss
    label_form: LabelForm
    outputs: Any
    labels: torch.Tensor
    notes: list[str]


def _class_names_of(data: Data) -> tuple[Any, ...]:
    """Return the names of the classes by their number, or an empty tuple if the labels are just numbers."""
    if data.class_names:  # The data set states the names explicitly.
        return data.class_names
    # Only a pandas frame with numbers as labels has `label_values`. Such numbers are no names.
    has_numeric_frame_labels = data.label_values is not None
    if has_numeric_frame_labels:
        return ()
    # Otherwise the distinct labels serve as names, unless they only count "0", "1", ...
    label_texts = data.classes
    are_just_numbers = all(_is_unnamed_class(number, text) for number, text in enumerate(label_texts))
    return () if are_just_numbers else label_texts


def _is_unnamed_class(class_index: int, label_text: str) -> bool:
    """Return whether a class has no real name: its label is its index, or a label that the loss ignores."""
    if label_text == str(class_index):
        return True
    # The data list a label that the loss ignores after the real classes, as in ("0", "1", "-100").
    # So a negative label counts as ignored unless it is the first, as in ("-1", "1").
    return class_index > 0 and label_text.startswith("-")


def _is_binary_cross_entropy(function: Any) -> bool:
    return function in BINARY or type(function) in BINARY


def _is_of_user_or_model(loss: Loss) -> bool:
    """Return whether the user has written the loss, or the model computes it itself."""
    return loss.is_of_user or loss.is_computed_by_model


class Form(ABC):
    """Creates the step and the batches of a model.

    Attributes:
        task: the meaning of the step's outputs.
        class_names: the names of the classes by the number of their output, if the data have names.
        notes: conversions and omissions that the user should know.
    """

    task: Task

    def __init__(self, model: torch.nn.Module, data: Data, precision: torch.dtype | None) -> None:
        """Store the data and the number types from which a subclass makes the training step and its batches."""
        self._data = data
        self._mixed_precision = precision
        self._input_dtype = next(p.dtype.to_real() for p in model.parameters() if p.requires_grad)
        self.class_names = _class_names_of(data)
        self.notes: list[str] = []

    @abstractmethod
    def step(self, model: torch.nn.Module, function: Any) -> Step:
        """Return the step of a copy of the model, with the copy of the user's function."""

    @abstractmethod
    def feed(self, table: Data, device: torch.device) -> Feed:
        """Return the batches of the training, test or validation records."""

    @abstractmethod
    def plain_loop_reason(self, model: torch.nn.Module, feed: Feed) -> str | None:
        """Return the reason why no shortcut is allowed, or None."""

    def evaluation_size(self, fitting: int) -> int:
        """Return the batch size for metrics. `fitting` is the number of records that fit into the memory of a call."""
        return EVALUATION_BATCH

    def _create_lazy_layers(self, model: torch.nn.Module, call: Callable[[], Any]) -> None:
        """Give lazy layers their sizes by `call`, which runs the model once."""
        if any(map(torch.nn.parameter.is_lazy, model.parameters())):
            # A failure is ignored here, because the trial of the step reports it later.
            with torch.no_grad(), evaluating(list(model.modules())), suppress(*FAILURES):
                call()


class CustomForm(Form):
    """The user's step on the batches of a DataLoader."""

    def __init__(self, model: torch.nn.Module, custom: Custom, data: Data, precision: torch.dtype | None) -> None:
        """Store the settings of the user's training step, and run the step once if lazy layers need their sizes."""
        super().__init__(model, data, precision)
        self._collate = custom.collate
        self.task = TASK_BY_NAME[custom.task]
        # `Originals` are the user's unconverted records. Converted ones may have renumbered labels.
        if not isinstance(data.features, Originals):
            self.notes += _renumbering_notes(data)
        record_numbers = torch.arange(N_TRIAL_RECORDS) % len(data)
        self._create_lazy_layers(model, lambda: self._run_step(model, custom.step, record_numbers))

    def _run_step(self, model: torch.nn.Module, users_step: Callable[..., Any], record_numbers: torch.Tensor) -> Any:
        """Run the user's step on one batch of training records, on the CPU."""
        # The methods `step` and `feed` run nothing yet. Each returns a callable object.
        run_on_batch = self.step(model, users_step)
        read_batch = self.feed(self._data, CPU)
        batch, labels = read_batch(record_numbers)
        return run_on_batch(batch, labels)

    def step(self, model: torch.nn.Module, function: Any) -> Step:
        return CustomStep(model, function, self._mixed_precision)

    def feed(self, table: Data, device: torch.device) -> Feed:
        return AsGiven(table, self._collate, self._input_dtype, device)

    def plain_loop_reason(self, model: torch.nn.Module, feed: Feed) -> str:
        return "it has a custom step"


class ShortForm(Form):
    """The default step. It is tried on copies of the model, so that the model's state is not used up.

    Args:
        function: the candidate loss: that of the user, or the name of the default for the data.
        asked: the user's argument `loss` as it was given, possibly None.
        predict: the user's function from outputs to classes, or None.
        renumbers: whether the integer labels of a pandas frame always become 0, 1, ...
    """

    def __init__(
        self,
        model: torch.nn.Module,
        function: Any,
        asked: Any,
        data: Data,
        precision: torch.dtype | None,
        predict: Predict | None,
        renumbers: bool,
    ) -> None:
        """Run the model on a few trial records to decide on the loss, the form of the labels and the task.

        `asked` is the user's argument `loss`, possibly None. `function` is that loss, or else the default for the data.
        The docstring of the class describes the other arguments.
        """
        super().__init__(model, data, precision)
        self._users_loss_argument = asked
        self._input_names = data.features.names if isinstance(data.features, Batches) else ()
        self._trial_records = torch.arange(N_TRIAL_RECORDS) % len(data)
        # The trial runs start from these two, and refine them.
        self._loss = Loss(function, data)
        self._label_form = LabelForm(self._loss.ignored, are_numbers=(asked == "mean_square"))

        self._create_lazy_layers(model, lambda: self._trial_outputs(model))
        if data.label_values is not None:  # a pandas frame with integer labels
            self._choose_label_numbers(model, data.label_values.astype(np.int64), renumbers)
        outputs = self._set_loss_and_task(model, function, predict)
        self._add_notes(model, renumbers)
        # With `_joins_parts`, the model reads a large batch in parts, and the loss gets their joined outputs.
        self._joins_parts = self._should_join_parts(model, function) and isinstance(outputs, torch.Tensor)

    def _set_loss_and_task(self, model: torch.nn.Module, loss_function: Any, predict: Predict | None) -> Any:
        """Set `_loss`, `_label_form` and `task` by a trial run, and return the model's outputs in that run."""
        trial = self._try_loss(model, loss_function)
        self._loss = trial.loss
        self._label_form = trial.label_form
        self.notes += trial.notes
        self.task = self._check_output_and_choose_task(trial.outputs, trial.labels, predict, type(model).__name__)
        # The trial's loss calls a copy of `loss_function`, which could keep a copy of the model in memory. So put the
        # original function back. The other attributes that the trial has set stay.
        self._loss = self._loss.with_function(loss_function, self._data)
        return trial.outputs

    def _add_notes(self, model: torch.nn.Module, is_renumbering_expected: bool) -> None:
        """Add notes for the user on the model's `aux_loss`, its unused inputs, and labels that have become 0, 1, ..."""
        self.notes += self._notes_on_aux_loss()
        self.notes += self._notes_on_unused_inputs(model)
        may_rely_on_original_labels = self._loss.is_of_user
        could_renumbering_surprise = not is_renumbering_expected
        if may_rely_on_original_labels or could_renumbering_surprise:
            self.notes += _renumbering_notes(self._data)  # empty if the labels are unchanged

    def _trial_outputs(self, model: torch.nn.Module) -> Any:
        """Return the model's outputs for the few records of the trials."""
        run_model = self._reader(model)
        return run_model(self._trial_inputs())

    def _trial_inputs(self) -> Any:
        """Return the inputs of the few records of the trials, on the CPU."""
        read_batch = self.feed(self._data, CPU)
        inputs, _ = read_batch(self._trial_records)
        return inputs

    def _should_join_parts(self, model: torch.nn.Module, loss_function: Any) -> bool:
        """Return whether to run the model on a large batch part by part, and the loss once on the joined scores."""
        # Joining only keeps the scores (logits) of the parts, so the loss must need nothing else. It must not read
        # activations that the model stores, or further results such as an `aux_loss`.
        is_possible = _is_independent_of_model(loss_function, model) and not self._loss.needs_more_than_scores
        # A mean over records can be computed for each part separately. Any other loss needs the whole batch.
        is_necessary = not self._loss.is_mean_over_records
        return is_possible and is_necessary

    def step(self, model: torch.nn.Module, function: Any) -> DefaultStep:
        return DefaultStep(self._reader(model), self._loss.with_function(function, self._data), self._joins_parts)

    def feed(self, table: Data, device: torch.device) -> Feed:
        return Converted(table, self._label_form, self._input_dtype, device)

    def plain_loop_reason(self, model: torch.nn.Module, feed: Feed) -> str | None:
        """Return why the model must train in the plain loop, node by node, or None if faster ways are safe.

        Records that are read on demand (`Batches`) state their own reason. The last check inspects the model's
        structure with the inputs of one record.
        """
        if isinstance(self._data.features, Batches):
            return self._data.features.why
        if self._loss.is_computed_by_model or self._loss.aux_loss_factor:
            return "it computes its own loss"
        if not self._loss.is_mean:
            return "its loss is no known mean over records"
        inputs_of_one_record, _ = feed(self._trial_records[:1])
        return why_unproved(model, inputs_of_one_record)

    def evaluation_size(self, fitting: int) -> int:
        return max(EVALUATION_BATCH, fitting)

    def _reader(self, model: torch.nn.Module) -> Reader:
        return Reader(model, self._input_names, self._mixed_precision)

    def _choose_label_numbers(self, model: torch.nn.Module, original_labels: Any, always_renumber: bool) -> None:
        """Store in `_label_form` whether the integer labels of a pandas frame stay as they are, or become 0, 1, ...

        `original_labels` are the distinct labels in ascending order. Without `always_renumber`, they are only
        renumbered if the model has too few outputs for them. Renumbering also sets `class_names`, and may add a note.
        """
        # The ignored label stays as it is: `[-100, 3, 7]` becomes `[-100, 0, 1]`.
        is_ignored = original_labels == self._loss.ignored
        class_labels = original_labels[~is_ignored]
        ranks = np.searchsorted(class_labels, original_labels)
        renumbered_labels = np.where(is_ignored, original_labels, ranks)

        would_change = not np.array_equal(renumbered_labels, original_labels)
        renumbers = would_change and (always_renumber or self._may_exceed_outputs(model, class_labels))
        self._label_form = self._label_form._replace(values=renumbered_labels if renumbers else original_labels)
        if renumbers:
            original_labels_as_text = self._data.classes  # in the same order as `original_labels`
            self.class_names = tuple(compress(original_labels_as_text, ~is_ignored))
            self._note_renumbering(class_labels, is_expected=always_renumber)

    def _note_renumbering(self, labels: Any, is_expected: bool) -> None:
        """Tell the user that the labels have become 0, 1, ..., if that is unexpected or changes regression targets."""
        if not is_expected or self._loss.function is mean_square:
            self.notes.append(
                f"the labels {few(map(str, labels))} count as classes, so the loss gets the numbers 0 to "
                f"{len(labels) - 1} in their place. To keep them, use step"
            )

    def _may_exceed_outputs(self, model: torch.nn.Module, labels: Any) -> bool:
        """Return whether some label is outside the range that the model can predict, or the model fails to run."""
        if _is_binary_cross_entropy(self._loss.function):
            return bool(labels.min() < 0 or labels.max() > 1)
        try:
            n_outputs = self._count_outputs_of_record(model)
            if n_outputs <= 1:  # A single output predicts the label itself, so any label fits.
                return False
            return bool(labels.min() < 0 or labels.max() >= n_outputs)  # A label is the index of an output.
        except FAILURES:
            return True

    def _count_outputs_of_record(self, model: torch.nn.Module) -> int:
        """Return the number of outputs for one record, from a run of a copy of the model in evaluation mode."""
        with torch.no_grad():
            model_copy, _ = copied(model, share_frozen=True)
            outputs_by_record = self._trial_outputs(model_copy.eval())
            return outputs_by_record[0].numel()

    def _try_loss(self, model: torch.nn.Module, loss_function: Any) -> _Trial:
        """Return a trial run of the model and the loss, with the labels in a shape that the loss accepts.

        Labels that were given as a column `[N, 1]` stay so if the user's or the model's own loss accepts them.
        Otherwise they become flat, `[N]`.
        """
        may_use_models_loss = self._may_use_models_loss(model)
        is_users_function = self._loss.is_of_user  # So far, `_loss` only wraps `loss_function`.
        may_keep_column = self._data.has_label_axis and (is_users_function or may_use_models_loss)
        if not may_keep_column:
            return self._try_flat_labels(model, loss_function)

        column_trial = self._try_label_column(model, loss_function)
        if column_trial is not None:
            return column_trial

        # The column does not fit. Tell the user, unless the loss is of torch or fedsim, which always gets flat labels.
        flat_trial = self._try_flat_labels(model, loss_function)
        if not _is_of_user_or_model(flat_trial.loss):
            return flat_trial
        note = "the loss does not fit labels [N, 1], so it gets labels [N]. To keep the axis, use step"
        return flat_trial._replace(notes=[*flat_trial.notes, note])

    def _may_use_models_loss(self, model: torch.nn.Module) -> bool:
        """Return whether the user asks for the model's own loss, or names no loss for a model that takes labels."""
        if self._users_loss_argument is None:
            return bool(self._reader(model).label_argument)
        return self._users_loss_argument == OF_MODEL

    def _try_flat_labels(self, model: torch.nn.Module, loss_function: Any) -> _Trial:
        """Return a trial run in which a column of labels `[N, 1]` becomes `[N]`."""
        label_form = self._label_form._replace(has_axis=False)
        step, read_batch = self._prepare_trial(model, loss_function, label_form)
        outputs, notes = self._run_and_adapt_loss(step, read_batch)  # changes `step.loss`
        _, labels = read_batch(self._trial_records)
        return _Trial(step.loss, label_form, outputs, labels, notes)

    def _try_label_column(self, model: torch.nn.Module, loss_function: Any) -> _Trial | None:
        """Return a trial run in which the loss gets a column of labels `[N, 1]`, or None if it needs flat labels."""
        label_form = self._label_form._replace(has_axis=True)
        step, read_batch = self._prepare_trial(model, loss_function, label_form)
        try:
            outputs, notes = self._run_and_adapt_loss(step, read_batch)  # changes `step.loss`
        except InputError:
            return None
        if not _is_of_user_or_model(step.loss):  # The losses of torch and fedsim always get flat labels.
            return None
        if _broadcasts(step, read_batch):  # The loss would compare every output with every label.
            return None
        _, labels = read_batch(self._trial_records)
        return _Trial(step.loss, label_form, outputs, labels[:, 0], notes)

    def _run_and_adapt_loss(self, step: DefaultStep, feed: Feed) -> tuple[Any, list[str]]:
        """Run the step's model on the trial records, and return its scores and notes for the user.

        This also records in `step.loss` what the run shows, for example that the model computes the loss itself.
        """
        return settle_loss(step.reader, step.loss, self._users_loss_argument, feed, self._trial_records)

    def _prepare_trial(
        self, model: torch.nn.Module, loss_function: Any, label_form: LabelForm
    ) -> tuple[DefaultStep, Feed]:
        """Return a training step on copies of the model and the loss, and a source of batches, for a trial run."""
        model_copy, loss_copy = copied(model, loss_function, share_frozen=True)
        step = DefaultStep(self._reader(model_copy), Loss(loss_copy, self._data), joins_parts=False)
        return step, Converted(self._data, label_form, self._input_dtype, CPU)

    def _check_output_and_choose_task(
        self, output: Any, trial_labels: torch.Tensor, predict: Predict | None, model_name: str
    ) -> Task:
        """Check the model's output for the trial records, and return the task, which says how outputs predict labels.

        The task depends on the padding label that the loss skips. So this first finds it, and stores it in `_loss`.
        """
        training_labels = self.feed(self._data, CPU).labels
        check_output_width(output, trial_labels, self._data, model_name, self._loss)
        self._detect_ignored_label(output, training_labels)
        return self._infer_task(output, trial_labels, training_labels, predict)

    def _detect_ignored_label(self, output: Any, training_labels: torch.Tensor) -> None:
        """Let the loss find and store the padding label that it skips. A loss inside the model cannot be probed."""
        if not self._loss.is_computed_by_model:
            n_sufficient_labels = 2**20
            stride = 1 + training_labels.numel() // n_sufficient_labels
            self._loss.detect_ignored_label(output, training_labels[::stride])

    def _infer_task(self, output: Any, labels: torch.Tensor, all_labels: torch.Tensor, predict: Predict | None) -> Task:
        """Return the task, which says whether the outputs predict classes or real numbers.

        `output` and `labels` belong to the trial records, and `all_labels` to all training records. `predict` is the
        user's function from outputs to classes.
        """
        has_one_output_per_label = isinstance(output, torch.Tensor) and output.numel() == labels.numel()
        if has_one_output_per_label and _are_zero_or_one(all_labels, self._loss.ignored):
            return self._task_for_zeros_and_ones(output, labels, all_labels, predict)

        # A single output cannot rate several classes, so it predicts even an integer label as a number.
        is_real_valued = labels.is_floating_point() or has_one_output_per_label
        # Real-valued labels only have classes if the user's `predict` defines them.
        may_have_classes = predict is not None or not is_real_valued
        rule = self._rule_for_accuracy(output, labels, predict) if may_have_classes else None
        return self._task_on_targets(rule, has_accuracy=rule is not None, predicts_numbers=is_real_valued)

    def _task_for_zeros_and_ones(
        self, output: Any, labels: torch.Tensor, all_labels: torch.Tensor, predict: Predict | None
    ) -> Task:
        """Return the task of a model with one output for each label, if every label is 0 or 1.

        Such labels are one-hot, or stand for two classes. `output` and `labels` belong to the trial records, and
        `all_labels` to all training records. `predict` is the user's function from outputs to classes.
        """
        is_real_valued = labels.is_floating_point()
        if predict is None and self._has_one_hot(output, labels, all_labels):
            # By default, a run only records the accuracy if the labels are integers.
            return Task(prepare_for_scores=_with_class_numbers, rule=Classes(axis=1), has_accuracy=not is_real_valued)

        # Integer labels are classes, and so are any labels for which the user has given `predict`.
        if predict is not None or not is_real_valued:
            rule = self._rule_for_accuracy(output, labels, predict)
            return self._task_on_targets(rule, has_accuracy=True, predicts_numbers=is_real_valued)

        # The floats 0.0 and 1.0 may be quantities, or classes for one of torch's binary losses. The task allows metrics
        # of both kinds, such as the AUC, but a run does not record the accuracy by default.
        rule = classes_of(output, labels.long(), self._loss, predict=None)
        return self._task_on_targets(rule, has_accuracy=False, predicts_numbers=True)

    def _rule_for_accuracy(self, output: Any, labels: torch.Tensor, predict: Predict | None) -> Classes | None:
        """Return the rule that maps the outputs to classes, or None if the outputs are no scores for these labels.

        The user's function `predict` is that rule. Otherwise it is inferred from the loss, and any doubt about it is
        added to `notes`.
        """
        rule = classes_of(output, self._loss.targets(labels), self._loss, predict)
        if rule is not None and rule.note:
            self.notes.append(rule.note)
        return rule

    def _task_on_targets(self, rule: Classes | None, has_accuracy: bool, predicts_numbers: bool) -> Task:
        """Return a task whose metrics compare the outputs with the same labels as the loss does."""
        return Task(self._with_targets, rule, has_accuracy=has_accuracy, predicts_numbers=predicts_numbers)

    def _with_targets(self, outputs: Any, labels: torch.Tensor) -> tuple[Any, torch.Tensor]:
        """Return the outputs, and the labels that the loss compares them with. A column `[m, 1]` becomes `[m]`."""
        return outputs, self._loss.targets(labels[:, 0] if self._label_form.has_axis else labels)

    def _has_one_hot(self, output: torch.Tensor, labels: torch.Tensor, all_labels: torch.Tensor) -> bool:
        """Return whether the labels, which are known to be 0 or 1, are one-hot."""
        # Binary cross-entropy asks a separate question for each class.
        if _is_binary_cross_entropy(self._loss.function):
            return False
        has_columns = all_labels.dim() > 1 and all_labels.shape[1] > 1
        if not has_columns or output.shape != labels.shape:
            return False
        return bool((all_labels.sum(dim=1) == 1).all())

    def _notes_on_aux_loss(self) -> Iterator[str]:
        """Yield a note on whether the `aux_loss` that a model returns counts in the loss."""
        if self._loss.aux_loss_factor:
            yield f"the loss includes the model's aux_loss, with the factor {self._loss.aux_loss_factor:g}"
        elif self._loss.model_returns_aux_loss and not self._loss.gets_whole_result:
            yield "the model returns an aux_loss, which the loss leaves out. To add it, use step"

    def _notes_on_unused_inputs(self, model: torch.nn.Module) -> Iterator[str]:
        """Yield a note if the data leave out keys that the model accepts as inputs."""
        unused = [key for key in self._data.left_out if key in accepted_by(model).names]
        if unused:
            yield f"the model accepts {few(unused)}, which the data leave out. Pass these keys to as_data as `accepted`"


def _is_independent_of_model(loss_function: Any, model: torch.nn.Module) -> bool:
    """Return whether a loss has no reference to the model."""
    # This is a quick answer for a loss module that does not contain the model. All other losses take the test below.
    if isinstance(loss_function, torch.nn.Module) and model not in loss_function.modules():
        return True
    # `copied` copies a loss along with the model only if it refers to the model, for example in a closure. Otherwise it
    # returns the same object. The copy of the model is discarded, and `share_frozen` only saves memory.
    _, loss_for_copy = copied(model, loss_function, share_frozen=True)
    is_left_uncopied = loss_for_copy is loss_function
    return is_left_uncopied


def _are_zero_or_one(labels: torch.Tensor, ignored: int) -> bool:
    return bool(((labels == 0) | (labels == 1) | (labels == ignored)).all())


def _with_class_numbers(outputs: Any, one_hot_labels: torch.Tensor) -> tuple[Any, torch.Tensor]:
    return outputs, one_hot_labels.argmax(dim=1)


def _renumbering_notes(data: Data) -> list[str]:
    """Return a note if a file's numeric labels, such as 3 and 7, reach the loss renumbered as 0, 1, ...

    `data.classes` has the original labels as text.
    """
    has_label_column = bool(data.label)
    keeps_original_numbers = data.label_values is not None  # as for a pandas frame, which gets its own note
    if keeps_original_numbers or not has_label_column:
        return []
    try:
        values = [float(name) for name in data.classes]
    except ValueError:  # The labels are names.
        return []
    is_numbered_from_zero = values == list(range(len(values)))
    if is_numbered_from_zero:
        return []
    return [
        f"the labels {few(data.classes)} count as classes, so the loss gets the numbers 0 to {len(values) - 1} in "
        "their place. To keep them, set data.task: regression"
    ]


def _broadcasts(step: Step, feed: Feed) -> bool:
    """Return whether a step compares every output with every label, by broadcasting `[m]` against `[m, 1]`.

    The step must do so for two batch sizes m, because another axis may happen to have the length of one of them.
    """
    for batch_size in (4, 5):
        with torch.no_grad(), _BroadcastWatch(batch_size) as watch:
            step(*feed(torch.arange(batch_size) % len(feed.labels)))
        if not watch.has_broadcast:
            return False
    return True


class _BroadcastWatch(TorchFunctionMode):
    """Notices operations that combine a tensor `[m]` with one of the shape `[m, 1]`."""

    def __init__(self, count: int) -> None:
        super().__init__()
        self._batch_size = count
        self.has_broadcast = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation, and notice if it accidentally broadcasts tensors `[m]` and `[m, 1]` to `[m, m]`."""
        result = func(*args, **(kwargs or {}))
        m = self._batch_size
        shapes = {tuple(one.shape) for one in args if isinstance(one, torch.Tensor)}
        is_loss = getattr(func, "__name__", "").endswith("_loss")
        has_row_and_column = shapes >= {(m,), (m, 1)}
        # A loss function reduces its result, which hides the shape `[m, m]`.
        if has_row_and_column and (is_loss or getattr(result, "shape", None) == (m, m)):
            self.has_broadcast = True
        return result
