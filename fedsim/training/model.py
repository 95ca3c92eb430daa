"""The user's model as the row of one node. Only the user's thread calls this module.

The model belongs to the script. This module remembers the values that it has written last, and writes no others over
values that differ from them. It compares all numbers, because a change through `.data` leaves no other trace.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

import torch
from torch.nn.modules.batchnorm import _NormBase

from fedsim.errors import InputError
from fedsim.problems.networks.layout import ModelLayout
from fedsim.system.kernels import njit
from fedsim.system.recycling import Recycler

Place = tuple[int, int]
COMPILED_FROM_SIZE = 1 << 16  # numbers of a tensor from which on a compiled loop compares it
# A new optimiser starts from the weights of rank 0, which lack the other nodes' progress until `eval` is called.
START_AGAIN = "Call optimizer.eval(), and create a new optimiser"


class Gradient(NamedTuple):
    """The result of a backward pass.

    Attributes:
        values: `[dim]`, with 0 for the tensors without a gradient.
        statistics: `[buffers]`, the running statistics after the forward pass.
        missing: begin and end in x of the tensors without a gradient.
    """

    values: torch.Tensor
    statistics: torch.Tensor
    missing: list[Place]


class LoopModel:
    """Copies points into a module's parameters, and reads their gradients.

    Args:
        module: the model. Its trained parameters form x, and the running statistics of its norms are the buffers.
        local: personal layers, as in `problem.local`.

    Attributes:
        layout: the order of the tensors in a row.
        parameter_ranges: begin and end in x of each trained parameter.
        dtype: type of the method's numbers. It is float32 for shorter parameters, which would lose small steps.
        device: the device of the parameters.
        recycler: the memory of gradients, which the method shares.

    Raises:
        InputError: the parameters are no ordinary real tensors on one device.
    """

    def __init__(self, module: torch.nn.Module, local: Sequence[str]) -> None:
        _refuse_unsupported_parameters(module)
        self._module = module
        norms = [(prefix, layer) for prefix, layer in module.named_modules() if isinstance(layer, _NormBase)]
        statistics_names = [name for prefix, norm in norms for name, _ in norm.named_buffers(prefix, recurse=False)]
        self.layout = ModelLayout(module, statistics_names, local)
        self.dtype = torch.promote_types(self.layout.initial.dtype, torch.float32)
        self.device = self.layout.initial.device
        # This is a copy of all parameters, of which only the type is still needed.
        self.layout.initial = torch.empty(0, dtype=self.dtype, device=self.device)
        self.parameter_ranges = list(pairwise(accumulate(self.layout.sizes, initial=0)))
        self.recycler = Recycler()
        self._frozen = [(name, p) for name, p in module.named_parameters() if not p.requires_grad]

        self._written: torch.Tensor | None = None  # None while the method computes its next point
        self._written_statistics = self.layout.read_buffers()
        self._statistics_before_evaluation: torch.Tensor | None = None

    @property
    def statistics_tensors(self) -> list[torch.Tensor]:
        """The buffers of the norm layers."""
        return [self.layout.tensor(name) for name in self.layout.buffer_names]

    @property
    def is_evaluating(self) -> bool:
        """Whether `begin_evaluation` was called last, and not `end_evaluation` or `write`."""
        return self._statistics_before_evaluation is not None

    def follow_device(self) -> bool:
        """Accept it if the script has moved all trained parameters to another device, and return whether it has."""
        device, *others = {parameter.device for parameter in self.layout.trained}
        if others or device == self.device:
            return False
        self.device = device
        self.layout.initial = self.layout.initial.to(device)
        return True

    def parameters(self) -> torch.Tensor:
        """Return the current parameters, `[dim]`."""
        return self.layout.read_parameters().to(self.dtype)

    def statistics(self) -> torch.Tensor:
        """Return the running statistics with which the training continues, `[buffers]`."""
        if self._statistics_before_evaluation is None or self._has_changed_statistics():
            return self.layout.read_buffers()
        return self._statistics_before_evaluation

    def write(self, point: torch.Tensor, statistics: torch.Tensor | None) -> None:
        """Load the point `[dim]`, and the running statistics unless they are None. This ends an evaluation.

        The point must not change until `gradient` is called.
        """
        self._write_parameters(point)
        self._write_statistics(statistics)
        self._statistics_before_evaluation = None

    def expect(self, point: torch.Tensor) -> None:
        """Leave the script's weights in the model, although the method needs its next gradient at `point`."""
        self._written = point
        self._statistics_before_evaluation = None

    def begin_evaluation(self, row: torch.Tensor) -> None:
        """Load a model `[dim + buffers]`, unless the script has changed the weights. Set the statistics aside.

        Raises:
            InputError: the script has changed only some tensors, and the others differ from those of `row`.
        """
        training_statistics = self.statistics()
        are_changed = self.differences()
        if any(are_changed):
            names = self.layout.names
            for name, is_changed, differs_from_row in zip(names, are_changed, self.differences(row), strict=True):
                if differs_from_row and not is_changed:
                    raise InputError(
                        f"optimizer.eval: {names[are_changed.index(True)]} was changed outside the optimiser, but"
                        f" {name} is not yet that of the trained model. Call optimizer.eval() before you change weights"
                    )
        else:
            self._write_parameters(row[: self.layout.dim])
            if not self._has_changed_statistics():
                self._write_statistics(row[self.layout.dim :])
        self._statistics_before_evaluation = training_statistics

    def end_evaluation(self, point: torch.Tensor) -> None:
        """Return to the method's point and to the statistics of the training, unless the script has changed them."""
        if not any(self.differences()):
            self._write_parameters(point)
            if not self._has_changed_statistics():
                self._write_statistics(self._statistics_before_evaluation)
        self.expect(point)

    def differences(self, point: torch.Tensor | None = None) -> list[bool]:
        """Return whether each trained tensor differs from a point. By default, this is the one written last."""
        point = self._written if point is None else point
        if point is None:
            return [False] * len(self.parameter_ranges)
        tensors = zip(self.layout.trained, self.parameter_ranges, self._are_replaced(), strict=True)
        differences = [
            torch.tensor(True, device=parameter.device) if is_replaced else _differ(parameter, point[begin:end])
            for parameter, (begin, end), is_replaced in tensors
        ]
        # A single transfer lets a GPU wait only once.
        return torch.stack(differences).tolist()

    def _are_replaced(self) -> list[bool]:
        """Return whether each trained tensor has left the module, or has another shape."""
        ids = {id(parameter) for parameter in self._module.parameters()}
        shapes = zip(self.layout.trained, self.layout.shapes, strict=True)
        return [id(parameter) not in ids or parameter.shape != shape for parameter, shape in shapes]

    def _has_changed_statistics(self) -> bool:
        return bool(self.layout.buffers and _differ(self.layout.read_buffers(), self._written_statistics))

    @torch.no_grad()
    def _write_parameters(self, point: torch.Tensor) -> None:
        for parameter, (begin, end) in zip(self.layout.trained, self.parameter_ranges, strict=True):
            parameter.copy_(point[begin:end].view(parameter.shape))
        self._written = point

    @torch.no_grad()
    def _write_statistics(self, statistics: torch.Tensor | None) -> None:
        """Load running statistics, with rounded counters. None accepts those of the module."""
        if not self.layout.buffers:
            return
        if statistics is not None:
            tensors = self.statistics_tensors
            for tensor, values in zip(tensors, statistics.split([tensor.numel() for tensor in tensors]), strict=True):
                rounded = values if tensor.is_floating_point() else values.round()
                tensor.copy_(rounded.view(tensor.shape))
        self._written_statistics = self.layout.read_buffers()

    def gradient(self, scale: torch.Tensor | None, is_skipped: bool) -> Gradient:
        """Return the gradient that the backward pass has left in the module, at the point of the last `write`.

        Args:
            scale: the factor by which a GradScaler has multiplied the loss, or None.
            is_skipped: whether all gradients count as missing, because of an overflow.

        Raises:
            InputError: the script has changed the model, so that its gradient belongs to another point.
        """
        self._refuse_changes()
        self._written = None  # The method may now overwrite the point, or free its memory.

        values = self.recycler.empty((self.layout.dim,), self.dtype, self.device)
        missing = []
        for parameter, (begin, end) in zip(self.layout.trained, self.parameter_ranges, strict=True):
            part = values[begin:end].view(parameter.shape)
            if parameter.grad is None or is_skipped:
                part.zero_()
                missing.append((begin, end))
            else:
                gradient = parameter.grad.detach()
                part.copy_(gradient.to_dense() if gradient.is_sparse else gradient)
        if scale is not None and not is_skipped:
            values /= scale.to(values)
        return Gradient(values, self.statistics(), missing)

    def _refuse_changes(self) -> None:
        """Raise an InputError if a parameter was replaced, moved, frozen or unfrozen, or has other values."""
        names = self.layout.names
        for name, parameter, is_replaced in zip(names, self.layout.trained, self._are_replaced(), strict=True):
            if is_replaced or parameter.device != self.device:
                raise InputError(
                    f"model: {name} was moved, replaced or sharded. Do this before you create the optimiser"
                )
            if parameter.dtype.itemsize > self.dtype.itemsize:
                raise InputError(
                    f"model: {name} has become {parameter.dtype}. Convert it before you create the optimiser"
                )
            if not parameter.requires_grad and parameter.grad is None:
                raise InputError(f"model: {name} was trained, and is now frozen. {START_AGAIN}")
        for name, parameter in self._frozen:
            if parameter.requires_grad:
                raise InputError(f"model: {name} was frozen, and is now trained. {START_AGAIN}")
        for name in self.layout.buffer_names:
            if self.layout.tensor(name) is None:
                raise InputError(f"model: {name} was removed. Do this before you create the optimiser")
        are_changed = self.differences()
        if any(are_changed):
            raise InputError(
                f"model: {names[are_changed.index(True)]} was changed outside the optimiser, which would"
                " overwrite this change. Load weights before you create the optimiser, or continue with"
                " optimizer.load_state_dict"
            )


def _differ(tensor: torch.Tensor, written: torch.Tensor) -> torch.Tensor:
    """Return whether a tensor differs from the flat values that were written into it, as a tensor.

    Written entries that are nan are ignored, since they mean that the method has diverged, which it reports itself.
    """
    tensor = tensor.detach().reshape(-1)
    written = written.to(tensor)
    if tensor.is_cpu and tensor.numel() >= COMPILED_FROM_SIZE and tensor.dtype in (torch.float32, torch.float64):
        return torch.tensor(_count_differences(tensor.numpy(), written.contiguous().numpy()) > 0)
    return ((tensor != written) & (written == written)).any()


@njit(cache=True)
def _count_differences(values, written):  # pragma: no cover - compiled
    """Count the different entries where `written` is not nan, in a single pass. `torch.equal` is not vectorised."""
    count = 0
    for k in range(len(values)):
        count += (values[k] != written[k]) & (written[k] == written[k])
    return count


def _refuse_unsupported_parameters(module: torch.nn.Module) -> None:
    """Raise an error if the trained parameters are lazy, sharded or complex, or are on several devices."""
    trained = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    for name, parameter in trained.items():
        if torch.nn.parameter.is_lazy(parameter):
            raise InputError(f"model: {name} has no shape yet. Call the model once before you create the optimiser")
        # A DTensor has `placements`, and FSDP marks its flat parameters with `_is_flat_param`.
        is_sharded = hasattr(parameter, "placements") or hasattr(parameter, "_is_flat_param")
        if is_sharded or parameter.is_complex():
            raise InputError(f"model: {name} is sharded or complex. Give every process a whole model of real numbers")
    devices = sorted({str(parameter.device) for parameter in trained.values()})
    if len(devices) > 1:
        raise InputError(f"model: its parameters are on {' and '.join(devices)}. Move it to one device")
