"""The step, a function of a model and a batch that returns the loss. It is the user's function, or the default one."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple, Protocol, runtime_checkable

import torch
from torch.func import functional_call
from torch.utils.checkpoint import checkpoint

from fedsim.errors import InputError, RunError
from fedsim.problems.networks.losses import Loss
from fedsim.problems.networks.reader import Reader, field_of, loss_and_scores_in, rnn_backward_context, scores_in
from fedsim.system.generators import seeded

Fetch = Callable[[torch.Tensor], tuple[Any, Any]]
Tensors = Mapping[str, torch.Tensor]


class Outcome(NamedTuple):
    """The result of a step.

    Attributes:
        loss: the loss of the batch, without axes.
        outputs, labels: what scores such as the accuracy compare, or None.
        count: the weight of the loss among the batches of an evaluation, or None for the number of records.
    """

    loss: torch.Tensor
    outputs: Any = None
    labels: Any = None
    count: Any = None


@runtime_checkable
class AfterStep(Protocol):
    """A layer that updates its buffers after every step of the optimiser, such as `LoadBalancer`."""

    def after_step(self) -> None:
        """Update the buffers from the records that this process has passed through the layer."""
        ...


class Step(ABC):
    """The loss of a model on a batch, which is a pair of inputs and labels.

    Attributes:
        model: the module.
        function: the user's code apart from the module.
        is_mean_over_records: whether the loss of a batch is known to be the mean of the losses of its records.
        joins_parts: whether `in_parts` is available.
        loss_needs_forward_pass: whether the outputs alone do not give the loss, so that `loss_of` cannot compute it.
        has_returned_count: whether a custom step has returned a `count` so far.
    """

    is_mean_over_records = joins_parts = has_returned_count = False
    loss_needs_forward_pass = True

    def __init__(self, model: torch.nn.Module, function: Any) -> None:
        self.model = model
        self.function = function
        self._layers_with_after_step = [part for part in model.modules() if hasattr(part, "after_step")]

    @abstractmethod
    def __call__(self, inputs: Any, labels: Any) -> Outcome:
        """Pass a batch through the model."""

    @abstractmethod
    def outputs(self, inputs: Any, tensors: Tensors | None = None) -> Any:
        """Return the outputs for some inputs, optionally with other parameters and buffers."""

    @abstractmethod
    def loss_of(self, outputs: Any, labels: Any) -> torch.Tensor:
        """Return the loss of a batch with these outputs, or that of each record if `is_mean_over_records`."""

    def labelled_shares(self, labels: torch.Tensor) -> torch.Tensor:
        """Return the weight of each record in a mean, float64 `[m]`, from the labels that are known beforehand."""
        return torch.ones(len(labels), dtype=torch.float64, device=labels.device)

    def weighted(self, inputs: Any, labels: Any, weights: torch.Tensor) -> torch.Tensor:
        """Return the sum of the records' losses with these `weights`. This needs `is_mean_over_records`."""
        raise NotImplementedError

    def in_parts(self, fetch: Fetch, parts: Sequence[torch.Tensor]) -> Outcome:
        """Return the outcome of a batch. The model reads one part at a time, and the loss gets the joined outputs."""
        raise NotImplementedError

    def loss_at(self, tensors: Tensors, inputs: Any, labels: Any) -> torch.Tensor:
        """Return the loss of a batch with other parameters."""
        return _call_with_tensors(self.model, tensors, lambda: self(inputs, labels).loss)

    def after_step(self) -> None:
        """Let layers that are in training mode update their buffers."""
        for layer in self._layers_with_after_step:
            if layer.training and isinstance(layer, AfterStep):
                layer.after_step()


def _checked_outcome(result: Any) -> Outcome:
    """Return the result of a user's step as an Outcome. It must be a loss, or a dictionary with the known keys."""
    fields: dict[str, Any] = dict(result) if isinstance(result, Mapping) else {"loss": result}
    loss = fields.get("loss")
    if not isinstance(loss, torch.Tensor) or loss.dim() > 0:
        got = f"has the shape {list(loss.shape)}" if isinstance(loss, torch.Tensor) else f"is {type(loss).__name__}"
        raise InputError(
            f"problem.step: its loss {got}. Return a tensor without axes, or a dictionary with such a loss, and "
            "optionally outputs, labels and count"
        )
    unknown = [key for key in fields if key not in Outcome._fields]
    if unknown:
        raise InputError(
            f"problem.step: it returned the key {unknown[0]!r}. Use loss, outputs, labels and count, and define "
            "further metrics in record.scores"
        )
    return Outcome(**fields)


class CustomStep(Step):
    """The user's function `step(model, batch)`. Its inputs are the whole batch, which fedsim does not interpret."""

    def __init__(self, model: torch.nn.Module, function: Callable[..., Any], precision: torch.dtype | None) -> None:
        super().__init__(model, function)
        device = next(model.parameters()).device.type
        # Without its cache, autocast converts the current parameters at every use.
        self._autocast_context = (
            partial(torch.autocast, device, precision, cache_enabled=False) if precision else nullcontext
        )
        self._rnn_backward_context = rnn_backward_context(model)

    def __call__(self, inputs: Any, labels: Any) -> Outcome:
        """Call the user's step on the batch `inputs`. That contains the labels, so `labels` is unused."""
        try:
            with self._autocast_context(), self._rnn_backward_context():
                result = self.function(self.model, inputs)
        except RuntimeError as error:
            # A loss with derivatives, such as a gradient penalty, fails in an evaluation, where autograd is off.
            needs_autograd = not torch.is_grad_enabled() and "does not require grad" in str(error)
            if not needs_autograd:
                raise
            return self._repeat_with_autograd(inputs, labels)
        if isinstance(result, torch.Tensor) and result.dim() == 0:
            return Outcome(result)
        outcome = _checked_outcome(result)
        self.has_returned_count |= outcome.count is not None
        return outcome

    def _repeat_with_autograd(self, inputs: Any, labels: Any) -> Outcome:
        """Call the step with autograd switched on, and return its outcome with detached tensors."""
        with torch.enable_grad():
            outcome = self(inputs, labels)
        return Outcome(*(part.detach() if isinstance(part, torch.Tensor) else part for part in outcome))

    def outputs(self, inputs: Any, tensors: Tensors | None = None) -> Any:
        return _call_with_tensors(self.model, tensors or {}, lambda: self(inputs, None).outputs)

    def loss_of(self, outputs: Any, labels: Any) -> torch.Tensor:
        raise RunError("loss: only the step knows its loss. Give model.loss the unchanged outputs of model(inputs)")


class DefaultStep(Step):
    """The model reads the inputs, and a loss compares its result with the labels, unless the model has its own loss."""

    def __init__(self, reader: Reader, loss: Loss, joins_parts: bool) -> None:
        """Combine a model, which `reader` calls, with a loss.

        With `joins_parts`, the model may read a large batch in parts, whose outputs are joined for the loss.
        """
        super().__init__(reader.model, loss.function)
        self.reader = reader
        self.loss = loss
        self.is_mean_over_records = loss.is_mean_over_records
        self.joins_parts = joins_parts
        self.loss_needs_forward_pass = loss.needs_more_than_scores

    def __call__(self, inputs: Any, labels: Any) -> Outcome:
        """Run the model on a batch. Return its loss, scores and labels, and its weight in an evaluation (`count`).

        If some labels are ignored, the weight is a fractional number of records: a record in which half of the labels
        count adds 0.5. Otherwise `count` is None, which stands for the number of records.
        """
        count = None
        if self.loss.skips_ignored_labels:
            labelled_share_by_record = self.loss.labelled_shares(labels)
            count = labelled_share_by_record.sum()
        if self.loss.is_computed_by_model:
            loss, scores = self._models_own_loss(inputs, labels)
        else:
            model_result = self.reader.result(inputs)
            loss, scores = self._loss_of_result(model_result, labels)
        return Outcome(loss, scores, labels, count=count)

    def _models_own_loss(self, inputs: Any, labels: Any) -> tuple[torch.Tensor, Any]:
        """Call the model, and return the mean of the loss that it computes itself, and its scores."""
        model_takes_labels = bool(self.reader.label_argument)
        result = self.reader.result(inputs, labels if model_takes_labels else None)
        value, scores = loss_and_scores_in(result)
        assert value is not None
        return self.loss.zero_if_unlabelled(value.mean(), labels), scores

    def _loss_of_result(self, result: Any, labels: Any) -> tuple[torch.Tensor, Any]:
        """Return the loss of a model's result, with its `aux_loss` if this counts, and its scores."""
        loss_function = self.loss
        scores = scores_in(result)
        gets_whole_result = loss_function.gets_whole_result and not isinstance(result, torch.Tensor)
        loss = loss_function(result if gets_whole_result else scores, labels)
        auxiliary_term = field_of(result, "aux_loss") if loss_function.aux_loss_factor else None
        if auxiliary_term is not None:
            loss = loss + loss_function.aux_loss_factor * auxiliary_term
        return loss, scores

    def outputs(self, inputs: Any, tensors: Tensors | None = None) -> Any:
        return self.reader(inputs, tensors)

    def loss_of(self, outputs: Any, labels: Any) -> torch.Tensor:
        """Return the loss for the outputs of m records.

        The result is `[m]`, with a loss for each record, if the batch's loss is their mean with equal weights.
        Otherwise it is the batch's loss, a single number.
        """
        if self.loss.shifts_labels:
            return self.loss.of_next_tokens(outputs, labels)
        # If the loss skips some labels, such as padding, a record with fewer real labels has a smaller weight.
        has_equal_weights = not self.loss.skips_ignored_labels
        if self.is_mean_over_records and has_equal_weights:
            return self.loss.per_record(outputs, labels)
        return self.loss(outputs, labels)

    def labelled_shares(self, labels: torch.Tensor) -> torch.Tensor:
        return self.loss.labelled_shares(labels)

    def weighted(self, inputs: Any, labels: Any, weights: torch.Tensor) -> torch.Tensor:
        """Return the weighted sum of the records' losses, in which records with more labels count more.

        Each weight is multiplied by the share of the record's positions that have a label. The products are then scaled
        so that they have the same sum as `weights`.
        """
        label_weights = weights * self.labelled_shares(labels).to(weights)
        min_divisor = torch.finfo(weights.dtype).eps ** 2  # avoids a division by 0 in a batch without labels
        normalisation = weights.sum() / label_weights.sum().clamp(min=min_divisor)
        record_losses = self.loss.per_record(self.reader(inputs), labels)
        return normalisation * (label_weights * record_losses).sum()

    def in_parts(self, fetch: Fetch, parts: Sequence[torch.Tensor]) -> Outcome:
        """Pass a large batch through the model one part at a time, and compute the loss of the joined outputs.

        Each of the `parts` has record numbers, which `fetch` turns into inputs and labels.
        """

        def forward(part: torch.Tensor, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
            # The backward pass repeats this call, and needs the same dropout and the same records.
            with seeded(seed):
                inputs, labels = fetch(part)
                model_outputs = self.reader(inputs)
                return model_outputs, labels

        # To save memory, `checkpoint` drops the activations of a part, and computes them again in the backward pass.
        forward_part: Any = partial(checkpoint, forward, use_reentrant=False) if torch.is_grad_enabled() else forward
        seeds = torch.randint(1 << 31, (len(parts),)).tolist()
        result_by_part = (forward_part(part, seed) for part, seed in zip(parts, seeds, strict=True))
        outputs_by_part, labels_by_part = zip(*result_by_part, strict=True)
        outputs = torch.cat(outputs_by_part)
        labels = torch.cat(labels_by_part)
        del outputs_by_part, labels_by_part  # frees their memory before the loss is computed
        loss = self.loss(outputs, labels)
        weight_of_batch = self.labelled_shares(labels).sum()
        return Outcome(loss, outputs, labels, count=weight_of_batch)


class _Call(torch.nn.Module):
    """A module that contains a model, and whose forward pass is any function."""

    def __init__(self, model: torch.nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, function: Callable[[], Any]) -> Any:
        return function()


def _call_with_tensors(model: torch.nn.Module, tensors: Tensors, function: Callable[[], Any]) -> Any:
    """Return `function()`, called while `tensors` replace the model's parameters and buffers of the same names."""
    # `functional_call` only calls modules, so `_Call` wraps the model and runs the function as its forward pass.
    named = {f"model.{name}": tensor for name, tensor in tensors.items()}
    return functional_call(_Call(model), named, (function,), tie_weights=False)
