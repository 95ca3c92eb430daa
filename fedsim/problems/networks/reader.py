"""Calls of a network: convert records to its named inputs, and its result to a tensor of scores."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch.func import functional_call

from fedsim.data.named_inputs import NamedInput, apart

HALF = torch.float16, torch.bfloat16


class Reader:
    """A module as a function of records `[m, ...]` to its output `[m, ...]`.

    Args:
        model: a module with one input tensor, or with several named ones. If it returns an object, as in the library
            transformers, the output is the field `logits`.
        inputs: names of the inputs, if there are several. Records `[m, width]` then contain them side by side.
        precision: data type of the computations that need little precision, as chosen by `torch.autocast`. None: all
            computations use the data type of the parameters.

    Attributes:
        recurrent: whether the module has GRU layers that are compiled for one model at a time. If this is set to false,
            torch computes them.
    """

    def __init__(
        self, model: torch.nn.Module, inputs: Sequence[NamedInput] = (), precision: torch.dtype | None = None
    ) -> None:
        self.model, self._inputs, self.precision = model, inputs, precision
        self._device = next(model.parameters(), torch.empty(0)).device.type
        self.recurrent = precision is None and any(isinstance(part, torch.nn.GRU) for part in model.modules())

    def __call__(self, a: torch.Tensor, parameters: Mapping[str, torch.Tensor] | None = None) -> torch.Tensor:
        """Return the output of the module for the records `a`, optionally with other `parameters`."""
        positional, named = ((), apart(a, self._inputs)) if self._inputs else ((a,), {})
        with self._layers(is_functional=parameters is not None):
            if parameters is None:
                output = self.model(*positional, **named)
            else:
                output = functional_call(self.model, dict(parameters), positional, named, tie_weights=False)
        scores = output if isinstance(output, torch.Tensor) else getattr(output, "logits", output)
        return scores.float() if getattr(scores, "dtype", None) in HALF else scores  # losses need more precision

    def _layers(self, is_functional: bool) -> AbstractContextManager[Any]:
        """Return the context in which the module computes its layers."""
        if self.precision is not None:
            # Cached copies of the parameters would need memory, and hardly save time.
            return torch.autocast(self._device, self.precision, cache_enabled=False)
        if not self.recurrent or is_functional:
            return nullcontext()
        from fedsim.problems.networks.gru import CompiledGRU

        return CompiledGRU()
