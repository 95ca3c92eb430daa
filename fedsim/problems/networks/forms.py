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


def _class_names_of(data: Data) -> tuple[Any, ...]:
    """Return the names of the classes by their number, or an empty tuple if the labels are just numbers."""
    if data.class_names:  # The data set states the names explicitly.
        return data.class_names
    if data.label_values is not None:  # The labels are integers of a pandas frame.
        return ()
    # Otherwise the distinct labels serve as names, unless they only count 0, 1, ...
    distinct_labels = data.classes
    are_just_numbers = all(_is_unnamed_class(number, text) for number, text in enumerate(distinct_labels))
    return () if are_just_numbers else distinct_labels


def _is_unnamed_class(number: int, label_text: str) -> bool:
    """Return whether a class is labelled with its own number, or stands for a label that the loss ignores.

    An ignored label, such as -100, forms an extra class after the real ones, which only partitions use. A negative
    label of class 0, as in the classes -1 and 1, is therefore a real name.
    """
    is_ignored_label = number > 0 and label_text.startswith("-")
    return label_text == str(number) or is_ignored_label


def _is_binary_cross_entropy(function: Any) -> bool:
    return function in BINARY or type(function) in BINARY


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
        run = self.step(model, users_step)
        read_batch = self.feed(self._data, CPU)
        return run(*read_batch(record_numbers))

    def step(self, model: torch.nn.Module, function: Any) -> Step:
        return CustomStep(model, function, self._mixed_precision)

    def feed(self, table: Data, device: torch.device) -> Feed:
        return AsGiven(table, self._collate, self._input_dtype, device)

    def plain_loop_reason(self, model: torch.nn.Module, feed: Feed) -> str:
        return "it has a custom step"


class ShortForm(Form):
    """The default step. It is tried on copies of the model, so that the model's state is not used up.

    Args:
        function: the loss, or the name of the one that fits the labels.
        asked: the user's argument `loss`.
        predict: the user's function from outputs to classes, or None.
        renumbers: whether the whole labels of a frame always become the numbers of their classes.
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
        """Run the model on the trial records to decide on the loss, the form of the labels and the task.

        Args:
            function: the candidate loss: that of the user, or the default for the data.
            asked: the user's argument `loss` as it was given, possibly None.
            renumbers: whether the integer labels of a pandas frame always become 0, 1, ...
        """
        super().__init__(model, data, precision)
        self._users_loss_argument = asked
        self._input_names = data.features.names if isinstance(data.features, Batches) else ()
        # The loss and the form of the labels are provisional. The trials below revise them.
        self._loss = Loss(function, data)
        self._label_form = LabelForm(self._loss.ignored, are_numbers=(asked == "mean_square"))
        self._trial_records = torch.arange(N_TRIAL_RECORDS) % len(data)

        self._create_lazy_layers(model, lambda: self._trial_outputs(model))
        if data.label_values is not None:  # a pandas frame with integer labels
            self._choose_label_numbers(model, data.label_values.astype(np.int64), renumbers)
        output, labels = self._choose_loss(model, function)
        self.task = self._task_of(output, labels, predict, type(model).__name__)

        # The trial's copy of `function` could keep a copy of the model in memory, so `_loss` returns to the original.
        self._loss = self._loss.with_function(function, data)
        self._add_notes(model, renumbers)
        self._joins_parts = self._may_join_parts(model, function) and isinstance(output, torch.Tensor)

    def _add_notes(self, model: torch.nn.Module, is_renumbering_expected: bool) -> None:
        """Note the parts of the model that need attention, and labels that are renumbered unexpectedly."""
        self.notes += self._notes_on_aux_loss()
        self.notes += self._notes_on_unused_inputs(model)
        # The user's own loss may rely on the original label values, so it always gets the note.
        if self._loss.is_of_user or not is_renumbering_expected:
            self.notes += _renumbering_notes(self._data)

    def _trial_outputs(self, model: torch.nn.Module) -> Any:
        """Return the model's outputs for the few records of the trials."""
        read = self._reader(model)
        inputs, _ = self.feed(self._data, CPU)(self._trial_records)
        return read(inputs)

    def _may_join_parts(self, model: torch.nn.Module, loss_function: Any) -> bool:
        """Return whether the model may read a large batch in parts, with one loss on the joined scores of all parts.

        A mean over records needs no joining, because each part can have a separate loss.
        """
        # A loss that refers to the model could read a stored activation, which is only that of the last part.
        is_independent = _is_independent_of_model(loss_function, model)
        needs_joining = not self._loss.is_mean_over_records
        return is_independent and needs_joining and not self._loss.needs_more_than_scores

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
        """Decide whether the loss gets the integer labels of a pandas frame as they are, or renumbered as 0, 1, ...

        `original_labels` are the distinct labels in ascending order. Without `always_renumber`, they are only
        renumbered if the model has too few outputs for them.
        """
        # The ignored label stays as it is: `[-100, 3, 7]` becomes `[-100, 0, 1]`.
        is_ignored = original_labels == self._loss.ignored
        class_labels = original_labels[~is_ignored]
        ranks = np.searchsorted(class_labels, original_labels)
        renumbered_labels = np.where(is_ignored, original_labels, ranks)
        # Start with the original labels, because `_exceeds_outputs` runs the model on a batch with them.
        self._label_form = self._label_form._replace(values=original_labels)
        if np.array_equal(renumbered_labels, original_labels):
            return
        if always_renumber or self._exceeds_outputs(model, class_labels):
            self._label_form = self._label_form._replace(values=renumbered_labels)
            self.class_names = tuple(compress(self._data.classes, ~is_ignored))
            self._note_renumbering(class_labels, is_expected=always_renumber)

    def _note_renumbering(self, labels: Any, is_expected: bool) -> None:
        """Tell the user that the labels have become 0, 1, ..., if that is unexpected or changes regression targets."""
        if not is_expected or self._loss.function is mean_square:
            self.notes.append(
                f"the labels {few(map(str, labels))} count as classes, so the loss gets the numbers 0 to "
                f"{len(labels) - 1} in their place. To keep them, use step"
            )

    def _exceeds_outputs(self, model: torch.nn.Module, labels: Any) -> bool:
        """Return whether some label is outside the range that the model's outputs can predict."""
        if _is_binary_cross_entropy(self._loss.function):
            return bool(labels.min() < 0 or labels.max() > 1)
        try:
            n_outputs = self._count_outputs_of_record(model)
            # A single output predicts the label itself, so any label fits. Otherwise a label indexes the outputs.
            return n_outputs > 1 and bool(labels.min() < 0 or labels.max() >= n_outputs)
        except FAILURES:
            return True  # The model cannot run, so the labels are not known to fit.

    def _count_outputs_of_record(self, model: torch.nn.Module) -> int:
        """Return the number of outputs for one record, from a run of a copy of the model in evaluation mode."""
        with torch.no_grad():
            model_copy, _ = copied(model, share_frozen=True)
            outputs_by_record = self._trial_outputs(model_copy.eval())
            return outputs_by_record[0].numel()

    def _choose_loss(self, model: torch.nn.Module, candidate_loss: Any) -> tuple[Any, torch.Tensor]:
        """Store the loss to train with and the shape of its labels. Return the scores and labels of the trial records.

        The loss is either the candidate, or one that the model computes itself. Labels `[N, 1]` keep their axis if a
        loss of the user or of the model accepts it. Otherwise they become `[N]`.
        """
        may_use_models_loss = self._may_use_models_loss(model)
        tries_axis = self._data.has_label_axis and (self._loss.is_of_user or may_use_models_loss)
        if tries_axis:
            scores_and_labels = self._choose_loss_with_label_axis(model, candidate_loss)
            if scores_and_labels is not None:
                return scores_and_labels
        return self._choose_loss_without_label_axis(model, candidate_loss, has_tried_axis=bool(tries_axis))

    def _may_use_models_loss(self, model: torch.nn.Module) -> bool:
        """Return whether the user asks for the model's own loss, or names no loss for a model that takes labels."""
        if self._users_loss_argument is None:
            return bool(self._reader(model).label_argument)
        return self._users_loss_argument == OF_MODEL

    def _choose_loss_without_label_axis(
        self, model: torch.nn.Module, candidate_loss: Any, has_tried_axis: bool
    ) -> tuple[Any, torch.Tensor]:
        """Choose and store the loss for labels `[N]` instead of `[N, 1]`. Return the trial records' scores and labels.

        The loss is the candidate, or one that the model computes itself. `has_tried_axis` means that labels `[N, 1]`
        have already been tried without success, which the user should know.
        """
        self._label_form = self._label_form._replace(has_axis=False)
        trial_step, read_batch = self._prepare_trial(model, candidate_loss)
        scores, notes = self._configure_loss_of(trial_step, read_batch)
        self._loss = trial_step.loss
        self.notes += notes
        if has_tried_axis and (trial_step.loss.is_of_user or trial_step.loss.is_computed_by_model):
            self.notes.append("the loss does not fit labels [N, 1], so it gets labels [N]. To keep the axis, use step")
        _, labels = read_batch(self._trial_records)
        return scores, labels

    def _choose_loss_with_label_axis(
        self, model: torch.nn.Module, candidate_loss: Any
    ) -> tuple[Any, torch.Tensor] | None:
        """Try to choose and store a loss that gets labels `[N, 1]`. Return the trial records' scores and flat labels.

        Return None if no loss fits such labels. The caller must then reset `_label_form`.
        """
        self._label_form = self._label_form._replace(has_axis=True)
        trial_step, read_batch = self._prepare_trial(model, candidate_loss)
        try:
            scores, notes = self._configure_loss_of(trial_step, read_batch)
        except InputError:
            return None
        # Only a loss of the user or the model keeps the label axis, and only if it does not broadcast it.
        is_of_user_or_model = trial_step.loss.is_of_user or trial_step.loss.is_computed_by_model
        if not is_of_user_or_model or _broadcasts(trial_step, read_batch):
            return None
        self._loss = trial_step.loss
        self.notes += notes
        _, labels = read_batch(self._trial_records)
        return scores, labels[:, 0]

    def _configure_loss_of(self, trial_step: DefaultStep, feed: Feed) -> tuple[Any, list[str]]:
        """Adapt `trial_step.loss` to the model, in place. Return the trial records' scores, and notes for the user."""
        return settle_loss(trial_step.reader, trial_step.loss, self._users_loss_argument, feed, self._trial_records)

    def _prepare_trial(self, model: torch.nn.Module, loss_function: Any) -> tuple[DefaultStep, Feed]:
        """Return a training step on copies of the model and the loss, and a source of batches, for a test run."""
        model_copy, loss_copy = copied(model, loss_function, share_frozen=True)
        step = DefaultStep(self._reader(model_copy), Loss(loss_copy, self._data), joins_parts=False)
        return step, self.feed(self._data, CPU)

    def _task_of(self, output: Any, trial_labels: torch.Tensor, predict: Predict | None, model_name: str) -> Task:
        """Check the model's output for the trial records, complete the loss, and return the prediction task."""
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
        """Return the rule by which outputs predict labels: one-hot labels, classes, or real-valued targets.

        `output` and `labels` belong to the trial records, and `all_labels` to all training records. `predict` is the
        user's function from outputs to classes.
        """
        has_one_output_per_label = isinstance(output, torch.Tensor) and output.numel() == labels.numel()
        predicts_zero_or_one = has_one_output_per_label and _are_zero_or_one(all_labels, self._loss.ignored)
        # Case 1: one-hot labels.
        if predicts_zero_or_one and predict is None and self._has_one_hot(output, labels, all_labels):
            return Task(_with_class_numbers, Classes(axis=1), has_accuracy=not labels.is_floating_point())
        # With one output per label, integer labels count as real numbers, unless they are all 0 or 1.
        is_real_valued = labels.is_floating_point() or (has_one_output_per_label and not predicts_zero_or_one)
        # Case 2: classes, provided that `predict` or the loss shows how to read them from the outputs.
        if predict is not None or not is_real_valued:
            task = self._task_with_accuracy(output, labels, predict, is_real_valued)
            if task is not None:
                return task
        # Case 3: no accuracy. Labels 0.0 and 1.0 may still be two classes, as torch's binary losses need real numbers.
        # So they get a mapping to classes, for scores such as the AUC.
        if predicts_zero_or_one:
            outputs_to_classes = classes_of(output, labels.long(), self._loss, predict=None)
            return Task(self._with_targets, rule=outputs_to_classes, predicts_numbers=is_real_valued)
        # Case 4: no classes at all.
        return Task(self._with_targets, predicts_numbers=is_real_valued)

    def _task_with_accuracy(
        self, output: Any, labels: torch.Tensor, predict: Predict | None, is_real_valued: bool
    ) -> Task | None:
        """Return a classification task, or None if neither `predict` nor the loss shows how outputs map to classes.

        If the labels are real numbers, the scores of regression apply as well.
        """
        outputs_to_classes = classes_of(output, self._loss.targets(labels), self._loss, predict)
        if outputs_to_classes is None:
            return None
        if outputs_to_classes.note:
            self.notes.append(outputs_to_classes.note)
        return Task(self._with_targets, outputs_to_classes, has_accuracy=True, predicts_numbers=is_real_valued)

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
    # A loss module lists its submodules, so it can be asked directly.
    if isinstance(loss_function, torch.nn.Module) and model not in loss_function.modules():
        return True
    # Other references are found by `copied`: it copies a loss that refers to the model, and returns any other as it is.
    # `share_frozen` only saves memory.
    _, loss_for_copy = copied(model, loss_function, share_frozen=True)
    return loss_for_copy is loss_function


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
