"""The user's model as the row of one node. Only the user's thread calls this module."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

import torch
from torch.nn.modules.batchnorm import _NormBase

from fedsim.errors import InputError
from fedsim.problems.networks.layout import ModelLayout
from fedsim.system.kernels import njit
from fedsim.system.recycling import Recycler
from fedsim.training.job import Job
from fedsim.training.wrappers import Wrappers

Place = tuple[int, int]
COMPILED_FROM_SIZE = 1 << 16  # numbers of a tensor from which on a compiled loop compares it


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
        self.layout = ModelLayout(module, _names_of_running_statistics(module), local)
        self.dtype = torch.promote_types(self.layout.initial.dtype, torch.float32)
        self.device = self.layout.initial.device
        self._free_copy_of_parameters()
        self.parameter_ranges = list(pairwise(accumulate(self.layout.sizes, initial=0)))
        self._frozen = [(name, p) for name, p in module.named_parameters() if not p.requires_grad]

        # `_loaded_point` is the flat vector of parameters at which the method waits for a gradient. If there is none,
        # it is the empty tensor `_no_point`.
        self._no_point = torch.empty(0, dtype=self.dtype, device=self.device)
        self._loaded_point = self._no_point
        # An evaluation overwrites the module's running statistics. Meanwhile, those of the training are kept here.
        self._statistics_before_evaluation: torch.Tensor | None = None
        self.recycler = Recycler()  # reuses the memory of gradients
        self._suspend_ddp_averaging()

    def _free_copy_of_parameters(self) -> None:
        """Replace `layout.initial`, a copy of all parameters, by an empty tensor. Only its type is still needed."""
        self.layout.initial = torch.empty(0, dtype=self.dtype, device=self.device)

    def _suspend_ddp_averaging(self) -> None:
        """Stop torch's DistributedDataParallel from averaging the parameters' gradients while this object lives."""
        self._ddp_wrappers = Wrappers(self.layout.trained)  # This switches the averaging off until `close` is called.
        finaliser = weakref.finalize(self, self._ddp_wrappers.close)  # runs when this object is garbage-collected
        finaliser.atexit = False

    @torch.no_grad()
    def take_weights_of_first_rank(self, job: Job) -> None:
        """Overwrite all parameters and running statistics with those of rank 0. All ranks call this.

        Raises:
            InputError: the ranks have different models.
        """
        tensors = [*self._module.parameters(), *self._statistics_tensors]
        tensor_properties = [(tuple(tensor.shape), tensor.dtype, tensor.requires_grad) for tensor in tensors]
        own_structure = (tensor_properties, self.layout.sizes)
        structure_by_rank = job.meet("a new optimiser", own_structure)
        if any(structure != own_structure for structure in structure_by_rank):
            raise InputError("model: the ranks have different parameters. Create the same model on every rank")
        if job.transport.size == 1:
            return
        for tensor in tensors:
            if tensor.numel() > 0:
                _copy_from_first_rank(tensor, job)

    @property
    def _statistics_tensors(self) -> list[torch.Tensor]:
        return [self.layout.tensor(name) for name in self.layout.buffer_names]

    def parameters(self) -> torch.Tensor:
        """Return the current parameters, `[dim]`."""
        return self.layout.read_parameters().to(self.dtype)

    def statistics(self) -> torch.Tensor:
        """Return the running statistics with which the training continues, `[buffers]`."""
        if self._statistics_before_evaluation is not None:
            return self._statistics_before_evaluation  # The module has those of the evaluated model.
        return self.layout.read_buffers()

    @property
    def is_evaluating(self) -> bool:
        """Whether the module has the model of `load_for_evaluation`, and not a point of the method."""
        return self._statistics_before_evaluation is not None

    def load_for_evaluation(self, row: torch.Tensor) -> None:
        """Load a whole model for an evaluation: `row` has its `dim` parameters, and then its running statistics.

        The running statistics of the training are set aside, so that `statistics` still returns them.
        """
        training_statistics = self.statistics()
        with torch.no_grad():
            self._write_parameters(row[: self.layout.dim])
            self._write_statistics(row[self.layout.dim :])
        self._loaded_point = self._no_point  # The method expects no gradient at these parameters.
        self._statistics_before_evaluation = training_statistics

    @torch.no_grad()
    def write(self, point: torch.Tensor, statistics: torch.Tensor | None) -> None:
        """Copy the flat vector `point [dim]` into the module's parameters. This ends an evaluation.

        `statistics [buffers]`, unless None, replaces the running statistics of the norm layers. The point must not
        change until the next call, because `gradient` compares the parameters with it.
        """
        self._write_parameters(point)
        self._loaded_point = point
        self._statistics_before_evaluation = None
        if statistics is not None:
            self._write_statistics(statistics)

    def _write_parameters(self, point: torch.Tensor) -> None:
        """Copy the flat vector `point [dim]` into the module's trained parameters."""
        for parameter, (begin, end) in zip(self.layout.trained, self.parameter_ranges, strict=True):
            parameter.copy_(point[begin:end].view(parameter.shape))

    def _write_statistics(self, statistics: torch.Tensor) -> None:
        """Copy the running statistics `[buffers]` into the module. Counters among them are rounded."""
        if len(statistics) == 0:
            return
        tensors = self._statistics_tensors
        for tensor, values in zip(tensors, statistics.split([tensor.numel() for tensor in tensors]), strict=True):
            rounded = values if tensor.is_floating_point() else values.round()
            tensor.copy_(rounded.view(tensor.shape))

    def gradient(self, scale: torch.Tensor | None, is_skipped: bool) -> Gradient:
        """Return the gradient that the backward pass has left in the module, at the point of the last `write`.

        Args:
            scale: the factor by which a GradScaler has multiplied the loss, or None.
            is_skipped: whether all gradients count as missing, because of an overflow.

        Raises:
            InputError: the script has changed the model, so that its gradient belongs to another point.
        """
        # A trainer may have let DistributedDataParallel average gradients again. Stop that before the next pass.
        self._ddp_wrappers.switch_off_averaging()
        self._refuse_replaced_parameters()
        self._refuse_changed_values()
        # The point of `write` was only kept for the last check. An empty tensor replaces it, so that it can be freed.
        self._loaded_point = self._no_point
        values, missing = self._flat_gradient(is_skipped)
        if scale is not None and not is_skipped:
            values /= scale.to(values)
        return Gradient(values, self.statistics(), missing)

    def _flat_gradient(self, is_skipped: bool) -> tuple[torch.Tensor, list[tuple[int, int]]]:
        """Return the parameters' gradients as one vector, and the ranges `(begin, end)` in it that have no gradient.

        These ranges are filled with zeros. With `is_skipped`, all gradients count as missing.
        """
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
        return values, missing

    def _refuse_replaced_parameters(self) -> None:
        """Raise an InputError if a parameter was replaced, moved, frozen or unfrozen since the start."""
        layout = self.layout
        for number, (name, parameter) in enumerate(zip(layout.names, layout.trained, strict=True)):
            is_same_kind = parameter.device == self.device and parameter.shape == layout.shapes[number]
            if layout.tensor(name) is not parameter or not is_same_kind:
                raise InputError(
                    f"model: {name} was moved, replaced or sharded. Do this before you create the optimiser"
                )
            if not parameter.requires_grad and parameter.grad is None:
                raise InputError(f"model: {name} was trained, and is now frozen. Create a new optimiser")
        for name, parameter in self._frozen:
            if parameter.requires_grad:
                raise InputError(f"model: {name} was frozen, and is now trained. Create a new optimiser")

    def _refuse_changed_values(self) -> None:
        """Raise an InputError if the script has changed a parameter since `write` loaded the point.

        This compares all values, because a change through `.data` leaves no other trace.
        """
        differences = [
            _differ(parameter.detach().reshape(-1), self._loaded_point[begin:end])
            for parameter, (begin, end) in zip(self.layout.trained, self.parameter_ranges, strict=True)
        ]
        # A single transfer lets a GPU wait only once.
        are_changed = torch.stack(differences).tolist()
        if any(are_changed):
            raise InputError(
                f"model: {self.layout.names[are_changed.index(True)]} was changed outside the optimiser, which would"
                " overwrite this change. Load weights before you create the optimiser, or continue with"
                " optimizer.load_state_dict"
            )


def _names_of_running_statistics(module: torch.nn.Module) -> list[str]:
    """Return the full names of the buffers of a module's batch and instance norms."""
    names = []
    for prefix, layer in module.named_modules():
        if isinstance(layer, _NormBase):
            names += [name for name, _ in layer.named_buffers(prefix, recurse=False)]
    return names


def _copy_from_first_rank(tensor: torch.Tensor, job: Job) -> None:
    """Overwrite a tensor with that of rank 0. It travels as bytes, because NumPy lacks some types of torch."""
    transport = job.transport
    own_bytes = tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy()
    received = torch.from_numpy(transport.broadcast(own_bytes if transport.rank == 0 else None))
    tensor.copy_(received.view(tensor.dtype).view(tensor.shape))


def _differ(parameter: torch.Tensor, loaded: torch.Tensor) -> torch.Tensor:
    """Return whether a parameter differs from the values that were loaded into it, as a tensor.

    Loaded entries that are nan are ignored, since they mean that the method has diverged, which it reports itself.
    """
    loaded = loaded.to(parameter)
    if (
        parameter.is_cpu
        and parameter.numel() >= COMPILED_FROM_SIZE
        and parameter.dtype in (torch.float32, torch.float64)
    ):
        return torch.tensor(_count_differences(parameter.numpy(), loaded.contiguous().numpy()) > 0)
    # `loaded == loaded` is false for nan, so these entries never count as changed.
    return ((parameter != loaded) & (loaded == loaded)).any()


@njit(cache=True)
def _count_differences(parameter, loaded):  # pragma: no cover - compiled
    """Return the number of different entries, apart from those where `loaded` is nan (and so differs from itself).

    This takes a single pass, which `torch.equal` does not vectorise.
    """
    count = 0
    for k in range(len(parameter)):
        count += (parameter[k] != loaded[k]) & (loaded[k] == loaded[k])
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
