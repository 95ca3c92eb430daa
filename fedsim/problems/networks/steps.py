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
from fedsim.problems.networks.reader import Reader, differentiable, field_of, loss_and_scores_in, scores_in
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
        by_records: whether the loss of a batch is known to be the mean of the losses of its records.
        joins_parts: whether `in_parts` is available.
        needs_pass: whether the loss needs more of a forward pass than its outputs, so that `loss_of` is no substitute.
    """

    by_records = joins_parts = False
    needs_pass = True

    def __init__(self, model: torch.nn.Module, function: Any) -> None:
        self.model = model
        self.function = function
        self._updated = [part for part in model.modules() if hasattr(part, "after_step")]

    @abstractmethod
    def __call__(self, inputs: Any, labels: Any) -> Outcome:
        """Pass a batch through the model."""

    @abstractmethod
    def outputs(self, inputs: Any, tensors: Tensors | None = None) -> Any:
        """Return the outputs for some inputs, optionally with other parameters and buffers."""

    @abstractmethod
    def loss_of(self, outputs: Any, labels: Any) -> torch.Tensor:
        """Return the loss of a batch with these outputs, or that of each record if `by_records`."""

    def amounts(self, labels: torch.Tensor) -> torch.Tensor:
        """Return the weight of each record in a mean, float64 `[m]`, from the labels that are known beforehand."""
        return torch.ones(len(labels), dtype=torch.float64, device=labels.device)

    def weighted(self, inputs: Any, labels: Any, weights: torch.Tensor) -> torch.Tensor:
        """Return the sum of the records' losses with these `weights`. This needs `by_records`."""
        raise NotImplementedError

    def in_parts(self, fetch: Fetch, parts: Sequence[torch.Tensor]) -> Outcome:
        """Return the outcome of a batch of which the model reads one part at a time, and the loss all outputs."""
        raise NotImplementedError

    def loss_at(self, tensors: Tensors, inputs: Any, labels: Any) -> torch.Tensor:
        """Return the loss of a batch with other parameters."""
        return _with_tensors(self.model, tensors, lambda: self(inputs, labels).loss)

    def after_step(self) -> None:
        """Let layers that are in training mode update their buffers."""
        for layer in self._updated:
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
        self._differentiable = differentiable(model)

    def __call__(self, inputs: Any, labels: Any) -> Outcome:
        try:
            with self._autocast_context(), self._differentiable():
                result = self.function(self.model, inputs)
        except RuntimeError as error:
            needs_gradients = not torch.is_grad_enabled() and "does not require grad" in str(error)
            if not needs_gradients:
                raise
            # A loss with derivatives, such as a gradient penalty, needs them in an evaluation, too.
            with torch.enable_grad():
                outcome = self(inputs, labels)
            return Outcome(*(part.detach() if isinstance(part, torch.Tensor) else part for part in outcome))
        return _checked_outcome(result)

    def outputs(self, inputs: Any, tensors: Tensors | None = None) -> Any:
        return _with_tensors(self.model, tensors or {}, lambda: self(inputs, None).outputs)

    def loss_of(self, outputs: Any, labels: Any) -> torch.Tensor:
        raise RunError("loss: only the step knows its loss. Give model.loss the unchanged outputs of model(inputs)")


class DefaultStep(Step):
    """The model reads the inputs, and a loss compares its result with the labels, unless the model has its own loss."""

    def __init__(self, read: Reader, loss: Loss, joins_parts: bool) -> None:
        """Combine a model, which `read` calls, with a loss.

        With `joins_parts`, the model may read a large batch in parts, whose outputs are joined for the loss.
        """
        super().__init__(read.model, loss.function)
        self.read = read
        self.loss = loss
        self.by_records = loss.by_records  # whether the loss of a batch is the mean of the losses of its records
        self.joins_parts = joins_parts
        model_computes_loss = loss.is_computed_by_model
        model_adds_term = loss.auxiliary
        loss_reads_whole_model_result = loss.gets_whole_result
        # In these cases, the outputs alone do not give the loss. It needs the forward pass.
        self.needs_pass = bool(model_computes_loss or model_adds_term or loss_reads_whole_model_result)

    def __call__(self, inputs: Any, labels: Any) -> Outcome:
        """Pass a batch through the model, and return its loss, scores and labels.

        `count` is the weight of the batch in an evaluation. None stands for its number of records.
        """
        count = None
        if self.loss.skips_ignored_labels:
            labelled_share_by_record = self.loss.amounts(labels)
            count = labelled_share_by_record.sum()
        if self.loss.is_computed_by_model:
            loss, scores = self._models_own_loss(inputs, labels)
        else:
            model_result = self.read.result(inputs)
            loss, scores = self._loss_of_result(model_result, labels)
        return Outcome(loss, scores, labels, count=count)

    def _models_own_loss(self, inputs: Any, labels: Any) -> tuple[torch.Tensor, Any]:
        """Call the model, and return the mean of the loss that it computes itself, and its scores.

        `if_labelled` replaces the loss by 0 if all labels of the batch are ignored.
        """
        call_model = self.read.result
        model_takes_labels = bool(self.read.label_argument)
        result = call_model(inputs, labels if model_takes_labels else None)
        value, scores = loss_and_scores_in(result)
        assert value is not None
        return self.loss.if_labelled(value.mean(), labels), scores

    def _loss_of_result(self, result: Any, labels: Any) -> tuple[torch.Tensor, Any]:
        """Return the loss of a model's result, with its `aux_loss` if this counts, and its scores."""
        loss = self.loss
        scores = scores_in(result)
        gets_whole_result = loss.gets_whole_result and not isinstance(result, torch.Tensor)
        value = loss(result if gets_whole_result else scores, labels)
        auxiliary_term = field_of(result, "aux_loss") if loss.auxiliary else None
        if auxiliary_term is not None:
            value = value + loss.auxiliary * auxiliary_term
        return value, scores

    def outputs(self, inputs: Any, tensors: Tensors | None = None) -> Any:
        return self.read(inputs, tensors)

    def loss_of(self, outputs: Any, labels: Any) -> torch.Tensor:
        if self.by_records and not self.loss.skips_ignored_labels:
            return self.loss.per_record(outputs, labels)
        return self.loss(outputs, self.loss.targets(labels) if self.loss.shifts_labels else labels)

    def amounts(self, labels: torch.Tensor) -> torch.Tensor:
        return self.loss.amounts(labels)

    def weighted(self, inputs: Any, labels: Any, weights: torch.Tensor) -> torch.Tensor:
        by_label = weights * self.amounts(labels).to(weights)
        factor = weights.sum() / by_label.sum().clamp(min=torch.finfo(weights.dtype).eps ** 2)
        return factor * (by_label * self.loss.per_record(self.read(inputs), labels)).sum()

    def in_parts(self, fetch: Fetch, parts: Sequence[torch.Tensor]) -> Outcome:
        """Pass a large batch through the model one part at a time, and compute the loss of the joined outputs.

        Each of the `parts` has record numbers, which `fetch` turns into inputs and labels.
        """

        def forward(part: torch.Tensor, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
            # The backward pass repeats this call, and needs the same dropout and the same records.
            with seeded(seed):
                inputs, labels = fetch(part)
                model_outputs = self.read(inputs)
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
        weight_of_batch = self.amounts(labels).sum()
        return Outcome(loss, outputs, labels, count=weight_of_batch)


class _Call(torch.nn.Module):
    """A module that contains a model, and whose forward pass is any function."""

    def __init__(self, model: torch.nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, function: Callable[[], Any]) -> Any:
        return function()


def _with_tensors(model: torch.nn.Module, tensors: Tensors, function: Callable[[], Any]) -> Any:
    """Call a function while the model has other parameters and buffers."""
    named = {f"model.{name}": tensor for name, tensor in tensors.items()}
    return functional_call(_Call(model), named, (function,), tie_weights=False)
