"""Properties of a module: can rows be computed together, and does training use random numbers or change buffers?

`torch.func.vmap` computes all rows of a call together. The result of a row is only independent of the other rows if
torch computes all operations in the same way for any number of rows. fedsim determines this once, from the operations
of a tiny gradient. The answer depends on the module, and never on the machine or the block.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from fedsim.components.generators import seeded, states
from fedsim.errors import InputError
from fedsim.problems.networks.reader import Reader

PerRecord = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]

_STEADY = """
abs add addmm alias all amax amin any arange argmax as_strided baddbmm bitwise_and bitwise_not bitwise_or bmm
broadcast_to cat clamp clamp_max clamp_min clone constant_pad_nd contiguous copy cos cumsum detach diagonal div dot
embedding embedding_dense_backward empty empty_like eq erf exp expand expm1 fill flatten full full_like gather ge gt
index index_put index_select le lift_fresh linspace log log1p logical_and logical_not logical_or logsumexp lt
masked_fill max maximum mean min minimum mm movedim mul mv ne neg new_empty new_empty_strided new_full new_ones
new_zeros ones ones_like permute reciprocal relu repeat reshape rsqrt rsub scalar_tensor scatter scatter_add select
select_backward sgn sign sin slice slice_backward split split_with_sizes sqrt square squeeze stack sub sum t tanh
tanh_backward threshold threshold_backward transpose tril triu unbind unsqueeze view where zero zeros zeros_like
_local_scalar_dense _log_softmax _log_softmax_backward_data _reshape_alias _softmax _softmax_backward_data _to_copy
_unsafe_view native_layer_norm native_layer_norm_backward
"""
KEEPS_BITS = frozenset(_STEADY.split())
"""Operations of aten for which tests have shown that the result of a row does not depend on the other rows."""
SHARED_MATRIX = frozenset({"mm", "addmm", "mv", "addmv", "dot"})
"""Operations that vmap uses for products if all rows share a factor. If they do not, vmap uses `bmm`."""


@dataclass(frozen=True)
class BatchSupport:
    """Properties of a module's gradient.

    Attributes:
        alone: reason for computing the rows one after another, or None if they are computed together.
        record_bytes: estimated memory for each record while a gradient is computed.
    """

    alone: str | None
    record_bytes: int


@dataclass(frozen=True)
class SideEffects:
    """Side effects of a module during training.

    Attributes:
        draws: whether the module uses random numbers (dropout).
        changes: names of the buffers that the module changes (batch norm).
    """

    draws: bool
    changes: tuple[str, ...]

    @property
    def any(self) -> bool:
        """Whether the module behaves differently in training and in evaluation mode."""
        return self.draws or bool(self.changes)


def side_effects(
    read: Reader, per_record: PerRecord, records: torch.Tensor, labels: torch.Tensor
) -> tuple[SideEffects, torch.Tensor]:
    """Return the side effects of a module for some records, in its current mode, and its output.

    The module itself stays unchanged.

    Raises:
        InputError: the module fails on these records, or its loss is not one number per record.
    """
    model = read.model
    before = {name: b.clone() for name, b in model.named_buffers()}
    with torch.no_grad(), seeded():
        before_reading = states()
        try:
            output = read(records)
        except (RuntimeError, IndexError, ValueError, TypeError) as error:
            raise InputError(
                f"problem.model: {type(model).__name__} cannot be computed for {len(records)} records of shape"
                f" {tuple(records.shape[1:])}: {error}{_about_inputs(records)}"
            ) from None
        _refuse_misfit(per_record, output, labels)
        draws = states() != before_reading
    changes = tuple(name for name, b in model.named_buffers() if not torch.equal(b, before[name]))
    for name, buffer in model.named_buffers():
        if name in changes:
            buffer.copy_(before[name])
    return SideEffects(draws, changes), output


def _refuse_misfit(per_record: PerRecord, output: torch.Tensor, labels: torch.Tensor) -> None:
    """Check that the loss returns one number for each record.

    Raises:
        InputError: it does not. The message contains the shapes and possible solutions.
    """
    m = len(labels)
    if not isinstance(output, torch.Tensor):
        raise InputError(
            f"problem.model: it returns {type(output).__name__}. Return a tensor [records, ...], or "
            "an object with a tensor `logits`"
        )
    try:
        with warnings.catch_warnings():  # torch only warns if it broadcasts outputs and labels against each other
            warnings.filterwarnings("error", "Using a target size")
            shape = tuple(getattr(per_record(output, labels), "shape", ()))
    except (RuntimeError, IndexError, ValueError, TypeError, UserWarning) as error:
        raise InputError(
            f"problem.loss: it cannot compare outputs {list(output.shape)} of {m} records with their labels"
            f" {list(labels.shape)}: {error}{_about_labels(output, labels)}"
        ) from None
    if shape != (m,):
        raise InputError(
            f"problem.loss: the loss of {m} records has the shape {list(shape)}. Return [{m}], one "
            "loss for each record, and not their mean (reduction='none')"
        )


def _about_inputs(records: torch.Tensor) -> str:
    whole = not records.is_floating_point()
    return "; whole numbers stay so, as tokens: where they are amounts, give them as floats" if whole else ""


def _about_labels(output: torch.Tensor, labels: torch.Tensor) -> str:
    """Return a hint on the likely error in the labels."""
    if labels.is_floating_point():
        classes = output.numel() > labels.numel() and torch.equal(labels, labels.round())
        return "; labels that are floats are amounts: give classes as whole numbers" if classes else ""
    if output.numel() == len(labels):
        return "; for one score of two classes there is loss: binary_cross_entropy_with_logits"
    if output.shape == labels.shape:
        return "; where they are one-hot, give labels.argmax(1)"
    most = int(labels.max())
    return f"; there is a label {most}, and classes are numbered from 0" if most >= output.shape[-1] else ""


@contextmanager
def evaluating(model: torch.nn.Module) -> Iterator[None]:
    """Put a module into evaluation mode: no dropout, and running statistics instead of those of the batch."""
    training = [module for module in model.modules() if module.training]
    model.eval()
    try:
        yield
    finally:
        for module in training:
            module.training = True


class Operations(TorchDispatchMode):
    """Context manager that records the names of all torch operations, and the total size of their results."""

    def __init__(self) -> None:
        super().__init__()
        self.names: set[str] = set()
        self.elements = 0

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Return False. Otherwise torch would import its compiler, which takes two seconds."""
        return False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run the operation and record it."""
        found = func(*args, **(kwargs or {}))
        self.names.add(_name(func, args))
        for value in found if isinstance(found, tuple | list) else [found]:
            if isinstance(value, torch.Tensor):
                self.elements += value.numel()
        return found


def _name(func: Any, args: Any) -> str:
    """Return the name of an operation without its variant. Powers with the exponents 1, 2 and 3 count as products."""
    name = func.overloadpacket.__name__
    if name == "pow" and len(args) > 1 and args[1] in (1, 2, 3):
        return "mul"
    return name.removesuffix("_") if not name.startswith("__") else name
