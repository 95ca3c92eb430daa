"""The state of a trained module that its `state_dict` does not list, and that a new instance may therefore lack."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch.nn.utils.prune import BasePruningMethod
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm

from fedsim.errors import few
from fedsim.system.attributes import Attributes, name_of
from fedsim.system.modules import as_row

MOST_NUMBERS = 1 << 20  # of a tensor that enter its fingerprint
TOLERANCE = 1e-5  # Another machine may round a computed constant differently.


@dataclass(frozen=True)
class UnlistedState:
    """The facts that a folder stores on this state. Attributes have names such as `model.layer.scale`.

    Attributes:
        buffers: the non-persistent buffers that training changes, as entries of `Problem.tensors`. The saved vectors
            have their values.
        changed: the names of the Python attributes that training has changed.
        constants: the fingerprint of each other tensor or array, by name.
    """

    buffers: Sequence[Mapping[str, Any]] = ()
    changed: Sequence[str] = ()
    constants: Mapping[str, Sequence[float]] = field(default_factory=dict)

    @classmethod
    def of(cls, module: torch.nn.Module, buffers: Sequence[Mapping[str, Any]], changed: Sequence[str]) -> UnlistedState:
        derived = set(_derived_attributes(module))
        varying = {*changed, *derived, *(f"model.{entry['name']}" for entry in buffers)}
        constants = {name: value for name, value in _fingerprints(module).items() if name not in varying}
        return cls(buffers, [name for name in changed if name not in derived], constants)

    @property
    def trained(self) -> list[str]:
        """The names of the attributes and buffers that training has changed."""
        return [*self.changed, *(f"model.{entry['name']}" for entry in self.buffers)]

    def notes_on(self, module: torch.nn.Module) -> list[str]:
        """Return a note if a new instance has other constants than the trained module."""
        own = _fingerprints(module) if self.constants else {}
        different = [
            name
            for name, (projection, norm) in self.constants.items()
            if name not in own or not np.allclose(own[name], [projection, norm], rtol=0, atol=TOLERANCE * norm)
        ]
        if not different:
            return []
        return [
            f"this network has other values of {few(different)} than the trained one, so its scores may differ from"
            " the run's. Create it with the same random numbers, or train it with persistent buffers for these values"
        ]


def _derived_attributes(module: torch.nn.Module) -> Iterator[str]:
    """Yield the names of the attributes that torch and transformers set themselves when the module is called."""
    for path, owner in Attributes({"model": module}, largest_array=0).objects.items():
        if isinstance(owner, torch.nn.Module):
            for hook in owner._forward_pre_hooks.values():
                if isinstance(hook, WeightNorm | SpectralNorm):
                    yield name_of((path, hook.name))
                elif isinstance(hook, BasePruningMethod):
                    yield name_of((path, hook._tensor_name))
        elif any(base.__module__ == "transformers.configuration_utils" for base in type(owner).__mro__):
            yield name_of((path, "problem_type"))  # It follows from the labels, and only selects the loss.


def _fingerprints(module: torch.nn.Module) -> dict[str, list[float]]:
    """Return a fixed projection and the norm of each dense tensor or array that the `state_dict` does not list."""
    listed = {id(value) for value in module.state_dict(keep_vars=True).values()}
    fingerprints = {}
    for path, value in Attributes({"model": module}, largest_array=0).objects.items():
        if isinstance(value, np.ndarray) and value.dtype.kind in "fiub":
            # Subclasses have their own arithmetic: `*` is the matrix product for a `numpy.matrix`.
            numbers = np.asarray(value).flat[:: 1 + value.size // MOST_NUMBERS].astype(np.float64)
        elif type(value) is torch.Tensor and id(value) not in listed and _is_plain(value):
            row = as_row(value.detach())
            numbers = row[:: 1 + len(row) // MOST_NUMBERS].cpu().double().numpy()
        else:
            continue
        # Masks have infinite entries, or the lowest number of their type.
        numbers = np.nan_to_num(numbers).clip(-1e30, 1e30)
        projection = float((numbers * np.cos(np.arange(len(numbers)))).sum())
        fingerprints[name_of((path, ""))] = [projection, math.sqrt(np.square(numbers).sum())]
    return fingerprints


def _is_plain(tensor: torch.Tensor) -> bool:
    return tensor.layout == torch.strided and not (tensor.is_meta or tensor.is_quantized or tensor.is_nested)
