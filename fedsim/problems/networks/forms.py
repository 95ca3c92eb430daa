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


def _is_unnamed_class(class_index: int, label_text: str) -> bool:
    """Return whether the label of a class is no real name: it is the class's index, or a label that the loss ignores.

    The labels "0", "1", "-100" are all unnamed. The labels "-1", "1" start with a real name.
    """
    # The data list an ignored label after the real classes, so it never has the index 0.
    is_ignored_label = class_index > 0 and label_text.startswith("-")
    return label_text == str(class_index) or is_ignored_label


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

        The docstring of the class describes the arguments.
        """
        super().__init__(model, data, precision)
        self._users_loss_argument = asked
        self._input_names = data.features.names if isinstance(data.features, Batches) else ()
        # These two are first guesses. `_choose_label_numbers` and `_choose_loss` below replace them.
        self._loss = Loss(function, data)
        self._label_form = LabelForm(self._loss.ignored, are_numbers=(asked == "mean_square"))
        self._trial_records = torch.arange(N_TRIAL_RECORDS) % len(data)

        self._create_lazy_layers(model, lambda: self._trial_outputs(model))
        if data.label_values is not None:  # a pandas frame with integer labels
            self._choose_label_numbers(model, data.label_values.astype(np.int64), renumbers)
        output, labels = self._choose_loss(model, function)
        self.task = self._check_output_and_choose_task(output, labels, predict, type(model).__name__)

        # `_choose_loss` has tried copies of the model and of `function`. Keep its findings, but return to the original
        # function, because the copy could keep the copied model in memory.
        self._loss = self._loss.with_function(function, data)
        self._add_notes(model, renumbers)
        # With `_joins_parts`, the model reads a large batch in parts, and the loss gets their joined outputs.
        self._joins_parts = self._should_join_parts(model, function) and isinstance(output, torch.Tensor)

    def _add_notes(self, model: torch.nn.Module, always_renumbers: bool) -> None:
        """Add notes for the user on the model's `aux_loss`, its unused inputs, and labels that have become 0, 1, ...

        `always_renumbers` says that labels are renumbered as a rule, which by itself needs no note.
        """
        self.notes += self._notes_on_aux_loss()
        self.notes += self._notes_on_unused_inputs(model)
        # A loss that the user has written may rely on the original labels, so it needs the note even then.
        if self._loss.is_of_user or not always_renumbers:
            self.notes += _renumbering_notes(self._data)  # empty if the labels are unchanged

    def _trial_outputs(self, model: torch.nn.Module) -> Any:
        """Return the model's outputs for the few records of the trials."""
        read = self._reader(model)
        inputs, _ = self.feed(self._data, CPU)(self._trial_records)
        return read(inputs)

    def _should_join_parts(self, model: torch.nn.Module, loss_function: Any) -> bool:
        """Return whether the loss should get the concatenated outputs if the model reads a large batch in parts."""
        # A loss that refers to the model could read a stored activation, which is only that of the last part.
        if not _is_independent_of_model(loss_function, model):
            return False
        # Joining is unnecessary for a mean over records, because each part can have a separate loss.
        if self._loss.is_mean_over_records:
            return False
        # Only the scores (logits) are joined. The rest of the model's result, such as an `aux_loss`, would be lost.
        return not self._loss.needs_more_than_scores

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
        # `values[k]` is the label that the loss gets for the k-th distinct label of the frame. The original labels come
        # first, because `_may_exceed_outputs` runs the model on a batch with them.
        self._label_form = self._label_form._replace(values=original_labels)
        if np.array_equal(renumbered_labels, original_labels):
            return
        if always_renumber or self._may_exceed_outputs(model, class_labels):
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

    def _choose_loss(self, model: torch.nn.Module, candidate_loss: Any) -> tuple[Any, torch.Tensor]:
        """Set `_loss` and `_label_form` by a trial run. Return the model's outputs and the labels of that run.

        `_loss` becomes `candidate_loss` (the user's, or the default), unless the model computes a loss itself.
        """
        may_use_models_loss = self._may_use_models_loss(model)
        # The user's or the model's loss may expect a column of labels `[N, 1]` as it is. Other losses get `[N]`.
        tries_column = self._data.has_label_axis and (self._loss.is_of_user or may_use_models_loss)
        if tries_column:
            scores_and_labels = self._set_loss_for_label_column(model, candidate_loss)
            if scores_and_labels is not None:
                return scores_and_labels

        scores_and_labels = self._set_loss_for_flat_labels(model, candidate_loss)
        if tries_column and _is_of_user_or_model(self._loss):
            self.notes.append("the loss does not fit labels [N, 1], so it gets labels [N]. To keep the axis, use step")
        return scores_and_labels

    def _may_use_models_loss(self, model: torch.nn.Module) -> bool:
        """Return whether the user asks for the model's own loss, or names no loss for a model that takes labels."""
        if self._users_loss_argument is None:
            return bool(self._reader(model).label_argument)
        return self._users_loss_argument == OF_MODEL

    def _set_loss_for_flat_labels(self, model: torch.nn.Module, candidate_loss: Any) -> tuple[Any, torch.Tensor]:
        """Set `_loss` and `_label_form` by a trial run in which a column of labels `[N, 1]` becomes `[N]`.

        `_loss` becomes the candidate, unless the model computes a loss itself. The trial may add to `notes`.

        Returns:
            The model's outputs and the labels of the trial records, from which the caller infers the task.
        """
        self._label_form = self._label_form._replace(has_axis=False)
        trial_step, read_batch = self._prepare_trial(model, candidate_loss)
        scores, notes = self._adapt_loss_in_place(trial_step, read_batch)
        self._loss = trial_step.loss
        self.notes += notes
        _, labels = read_batch(self._trial_records)
        return scores, labels

    def _set_loss_for_label_column(
        self, model: torch.nn.Module, candidate_loss: Any
    ) -> tuple[Any, torch.Tensor] | None:
        """Set `_loss` and `_label_form` by a trial run in which the loss gets a column of labels `[N, 1]`.

        Returns:
            The model's outputs and the flat labels `[N]` of the trial records. None means that the loss needs flat
            labels, so the caller must continue with `_set_loss_for_flat_labels`.
        """
        self._label_form = self._label_form._replace(has_axis=True)
        trial_step, read_batch = self._prepare_trial(model, candidate_loss)
        try:
            scores, notes = self._adapt_loss_in_place(trial_step, read_batch)
        except InputError:
            return None
        if not _is_of_user_or_model(trial_step.loss):  # The losses of torch and fedsim always get flat labels.
            return None
        if _broadcasts(trial_step, read_batch):  # The loss would compare every output with every label.
            return None
        self._loss = trial_step.loss
        self.notes += notes
        _, labels = read_batch(self._trial_records)
        return scores, labels[:, 0]

    def _adapt_loss_in_place(self, trial_step: DefaultStep, feed: Feed) -> tuple[Any, list[str]]:
        """Adapt `trial_step.loss` to the model, in place. Return the trial records' scores, and notes for the user."""
        return settle_loss(trial_step.reader, trial_step.loss, self._users_loss_argument, feed, self._trial_records)

    def _prepare_trial(self, model: torch.nn.Module, loss_function: Any) -> tuple[DefaultStep, Feed]:
        """Return a training step on copies of the model and the loss, and a source of batches, for a test run."""
        model_copy, loss_copy = copied(model, loss_function, share_frozen=True)
        step = DefaultStep(self._reader(model_copy), Loss(loss_copy, self._data), joins_parts=False)
        return step, self.feed(self._data, CPU)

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
        classification = self._task_with_accuracy(output, labels, predict, is_real_valued)
        if classification is not None:
            return classification
        return Task(prepare_for_scores=self._with_targets, predicts_numbers=is_real_valued)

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
        classification = self._task_with_accuracy(output, labels, predict, is_real_valued)
        if classification is not None:
            return classification
        # The labels 0.0 and 1.0 may be quantities, so a run records no accuracy by default. They may also be classes,
        # as torch's binary losses need floats. So they get a rule for classes, which metrics such as the AUC need.
        outputs_to_classes = classes_of(output, labels.long(), self._loss, predict=None)
        return Task(prepare_for_scores=self._with_targets, rule=outputs_to_classes, predicts_numbers=is_real_valued)

    def _task_with_accuracy(
        self, output: Any, labels: torch.Tensor, predict: Predict | None, is_real_valued: bool
    ) -> Task | None:
        """Return a task that records the accuracy, or None if it is unknown how the outputs map to classes.

        The user's function `predict` gives that mapping. Otherwise it is inferred from the loss, and any doubt about it
        is added to `notes`. With real-valued labels, the task also allows the metrics of regression.
        """
        if is_real_valued and predict is None:
            return None
        outputs_to_classes = classes_of(output, self._loss.targets(labels), self._loss, predict)
        if outputs_to_classes is None:
            return None
        if outputs_to_classes.note:
            self.notes.append(outputs_to_classes.note)
        return Task(
            prepare_for_scores=self._with_targets,
            rule=outputs_to_classes,
            has_accuracy=True,
            predicts_numbers=is_real_valued,
        )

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
