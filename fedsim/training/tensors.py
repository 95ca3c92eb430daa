"""The start of a model from that of rank 0, and the tensors of a model that no method sees.

These are its frozen parameters, and its buffers apart from running statistics. If the script changes them, as in a
moving average or a queue, every rank has its own values, which belong to its state.
"""

from __future__ import annotations

import warnings
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch.nn.parallel import DistributedDataParallel

from fedsim.errors import FedsimWarning, InputError, few
from fedsim.problems.networks.layout import is_in_state_dict, slot_of
from fedsim.system.tensor_bytes import tensor_bytes
from fedsim.training.wrappers import checksum

if TYPE_CHECKING:
    from fedsim.training.job import Job
    from fedsim.training.model import LoopModel


def _unwrapped(module: Any) -> torch.nn.Module:
    """Return the module inside DistributedDataParallel and `torch.compile`, which change the names of tensors."""
    while isinstance(module, DistributedDataParallel) or hasattr(module, "_orig_mod"):
        module = module.module if isinstance(module, DistributedDataParallel) else module._orig_mod
    return module


@torch.no_grad()
def copy_from_first_rank(model: LoopModel, job: Job) -> None:
    """Overwrite all parameters and buffers with those of rank 0. All ranks call this.

    Raises:
        InputError: the ranks have different models.
    """
    layout = model.layout
    module = _unwrapped(layout.model)
    # With this attribute, a script tells DistributedDataParallel which tensors belong to their rank.
    ignored = getattr(module, "_ddp_params_and_buffers_to_ignore", ())
    ranges = zip(layout.trained, model.parameter_ranges, strict=True)
    shared_ids = {id(parameter) for parameter, (begin, _) in ranges if begin < layout.dim - layout.local_dim}
    for name, parameter in module.named_parameters():
        if name in ignored and id(parameter) in shared_ids:
            raise InputError(
                f"model: DistributedDataParallel ignores {name}, but the method sends it. List it in local"
            )
    parameters = [parameter for name, parameter in module.named_parameters() if name not in ignored]
    buffers = [buffer for name, buffer in module.named_buffers() if name not in ignored]

    own_parameters = [(tuple(p.shape), p.dtype, p.requires_grad) for p in parameters], layout.sizes
    own_buffers = [(tuple(buffer.shape), buffer.dtype) for buffer in buffers]
    structures = job.meet("a new optimiser", (own_parameters, own_buffers))
    if any(others != own_parameters for others, _ in structures):
        raise InputError("model: the ranks have different parameters. Create the same model on every rank")
    if any(others != own_buffers for _, others in structures):
        raise InputError(
            "model: the ranks have buffers of different shapes, but all start with those of rank 0. Store the data of a"
            " rank in plain attributes"
        )

    transport = job.transport
    for tensor in (*parameters, *buffers):
        if transport.size == 1 or tensor.numel() == 0:
            continue
        if tensor.layout != torch.strided:
            tensor.copy_(transport.broadcast_object(tensor.cpu()))
            continue
        # A tensor travels as bytes, because NumPy lacks some types of torch.
        own_bytes = torch.from_numpy(tensor_bytes(tensor))
        received = torch.from_numpy(transport.broadcast(own_bytes.numpy() if transport.rank == 0 else None))
        if not torch.equal(received, own_bytes):
            _overwrite(tensor, received.view(tensor.dtype).view(tensor.shape))


def _overwrite(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """Copy values into a tensor, also if it is an expanded view, to which torch cannot write."""
    if tensor.layout == torch.strided and 0 in tensor.stride():
        tensor.data = values.to(tensor, copy=True)
    else:
        tensor.copy_(values)


class OtherTensors:
    """Saves and restores the tensors of a model that its method does not see.

    Frozen parameters may be most of a model, so they are only saved if they have changed.
    """

    def __init__(self, model: LoopModel) -> None:
        self._model = model
        self._module = _unwrapped(model.layout.model)
        parameters = self._module.named_parameters()
        self._initial_sums: dict[str, int | None] = {name: checksum(p) for name, p in parameters if not p.requires_grad}

    def by_name(self) -> dict[str, torch.Tensor]:
        """Return the tensors themselves, without reading them."""
        statistics_ids = set(map(id, self._model.statistics_tensors))
        buffers = {name: buffer for name, buffer in self._module.named_buffers() if id(buffer) not in statistics_ids}
        return buffers | {name: p for name, p in self._module.named_parameters() if name in self._initial_sums}

    def save(self, skipped: Collection[str] = ()) -> dict[str, torch.Tensor]:
        """Return copies on the CPU, by name."""
        return {
            name: tensor.detach().to("cpu", copy=True)
            for name, tensor in self.by_name().items()
            if name not in skipped and (name not in self._initial_sums or checksum(tensor) != self._initial_sums[name])
        }

    @torch.no_grad()
    def load(self, saved: Mapping[str, torch.Tensor]) -> None:
        """Restore the result of `save`."""
        unknown = []
        for name, values in saved.items():
            try:
                tensors_of_layer, key = slot_of(self._module, name)
                tensor = tensors_of_layer[key]
            except KeyError:
                unknown.append(name)
                continue
            if tensor is not None and tensor.shape == values.shape:
                _overwrite(tensor, values)
            elif is_in_state_dict(self._module, name):  # Other buffers of varying size are caches.
                tensors_of_layer[key] = values.to(self._model.device, copy=True)
            if name in self._initial_sums:
                self._initial_sums[name] = None
        if unknown:
            warnings.warn(
                f"optimizer.load_state_dict: the model lacks {few(unknown)}, which the state has",
                FedsimWarning,
                stacklevel=3,
            )


class Snapshots:
    """Keeps the result of `OtherTensors.save` at the end of the last round, without reading the constant tensors.

    torch counts the changes of a tensor, except those through `.data`. To find tensors that change in this way, all are
    read for the snapshots number 1, 2, 4, 8 and so on, and for every checkpoint.
    """

    def __init__(self, tensors: OtherTensors) -> None:
        self._tensors = tensors
        self._n_taken = 0
        self._saved: dict[str, torch.Tensor] = {}
        self._versions: dict[str, tuple[torch.Tensor, int]] = {}
        self._changing = set[str]()
        self._skipped = set[str]()

    def take(self, reads_all: bool = False) -> None:
        """Remember the current values."""
        self._n_taken += 1
        reads_all |= self._n_taken.bit_count() == 1
        self._skipped = set() if reads_all else self._untouched() - self._changing
        copies = self._tensors.save(self._skipped)
        if self._n_taken > 1:
            self._changing.update(self._newly_changed(copies))
        self._saved = {name: values for name, values in self._saved.items() if name in self._skipped} | copies
        self._versions = {name: (t, _version(t)) for name, t in self._tensors.by_name().items()}

    def checked(self, current: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Return the snapshot. Warn if the `current` result of `save` shows a change that it may have missed."""
        assumed_constant = self._skipped & self._untouched()
        if missed := [name for name in self._newly_changed(current) if name in assumed_constant]:
            warnings.warn(
                f"FedsimCallback: {few(missed)} has begun to change through .data, so this checkpoint has its current"
                " value instead of that after the last round. Change it under torch.no_grad() instead",
                FedsimWarning,
                stacklevel=1,
            )
            self._changing.update(missed)
            self._saved |= {name: current[name] for name in missed}
        return dict(self._saved)

    def _untouched(self) -> set[str]:
        tensors = self._tensors.by_name()
        return {
            name
            for name, (tensor, version) in self._versions.items()
            if tensors.get(name) is tensor and _version(tensor) == version
        }

    def _newly_changed(self, copies: Mapping[str, torch.Tensor]) -> list[str]:
        return [
            name
            for name, values in copies.items()
            if name not in self._changing
            and not (name in self._saved and torch.equal(values.to_dense(), self._saved[name].to_dense()))
        ]


def _version(tensor: torch.Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version
