"""Applies the optimiser of a method as torch would: every tensor has its own options, and counts its own steps.

The optimisers of `fedsim.algorithms.optimisers` still compute each step. They get one run of adjacent tensors with
equal options at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Any

import torch

from fedsim.algorithms.optimisers import SGD, Adam, Missing, Moments, Muon, warmed_up
from fedsim.api.frozen import with_fields

FieldsByTensor = Callable[[Any, Any], list[dict[str, Any]]]


class GroupedUpdate:
    """Replaces the methods `start` and `__call__` of an optimiser.

    torch computes Adam's bias correction from a tensor's number of steps, and the current `betas`. These numbers are
    the last entries of the moments, so that a method keeps, resets and saves them together with the two means.

    Args:
        optimiser: the optimiser of the method.
        ranges: begin and end in x of each trained tensor.
        is_built_in: whether the method is one of fedsim, which does not look into the moments.

    Attributes:
        overwrites: whether every step may overwrite its point and its moments.
    """

    def __init__(self, optimiser: SGD | Adam | Muon, ranges: Sequence[tuple[int, int]], is_built_in: bool) -> None:
        self._optimiser = optimiser
        self._class: Any = type(optimiser)
        self._ranges = ranges
        self._dim = ranges[-1][1]
        # A custom method may rely on moments with the width of x, so its numbers of steps get a row of their own.
        self._shape_of_adam = (2, self._dim + len(ranges)) if is_built_in else (3, self._dim)
        self.overwrites = False

    def members(self, fields_by_tensor: FieldsByTensor) -> dict[str, Callable[..., Any]]:
        """Return the two methods. `fields_by_tensor(optimiser, step)` gives the current options of each tensor."""

        def start(optimiser: Any, x: torch.Tensor) -> Moments:
            if x.shape != (1, self._dim):
                return self._class.start(optimiser, x)
            if isinstance(optimiser, Adam):
                return x.new_zeros(1, *self._shape_of_adam)
            # The groups may differ in their momentum. `_stepped` adds a buffer if one needs it.
            momentum = (vars(self._optimiser) | vars(optimiser))["momentum"]
            return self._class.start(with_fields(optimiser, momentum=momentum), x)

        def call(
            optimiser: Any,
            x: torch.Tensor,
            g: torch.Tensor,
            moments: Moments = None,
            k: Any = 0,
            step: Any = None,
            reuse: bool = False,
            missing: Missing | None = None,
        ) -> tuple[torch.Tensor, Moments]:
            if x.shape != (1, self._dim):  # A custom method may also optimise other vectors.
                return self._class.__call__(optimiser, x, g, moments, k, step, reuse, missing)
            fields = fields_by_tensor(optimiser, step)
            return self._stepped(optimiser, fields, x, g, moments, int(k), reuse or self.overwrites, missing or {})

        return {"start": start, "__call__": call}

    def _stepped(
        self,
        optimiser: Any,
        fields: list[dict[str, Any]],
        x: torch.Tensor,
        g: torch.Tensor,
        moments: Moments,
        k: int,
        reuse: bool,
        missing: Missing,
    ) -> tuple[torch.Tensor, Moments]:
        """Return the point and the moments after step number k. `fields` has the options of each tensor."""
        is_sgd = isinstance(optimiser, SGD)
        warm_up_steps = getattr(optimiser, "warm_up_steps", 0)
        if is_sgd and moments is None and any(options.get("momentum") for options in fields):
            moments = torch.zeros_like(x)[:, None]  # A scheduler has switched the momentum on.
        is_uniform = all(options == fields[0] for options in fields)
        if is_uniform and is_sgd and (moments is None or fields[0].get("momentum", True)):
            return self._class.__call__(with_fields(optimiser, **fields[0]), x, g, moments, k, None, reuse, missing)

        if not reuse:
            x = x.clone()
            moments = None if moments is None else moments.clone(memory_format=torch.contiguous_format)
        # A tensor without a gradient stays as it is, unless the method has added a term of its own to g.
        takes_step = [place not in missing or bool(g[:, place[0] : place[1]].any()) for place in self._ranges]
        step_numbers = [k] * len(fields)
        if isinstance(optimiser, Adam):
            assert moments is not None
            counts = moments[0, -1, -len(fields) :]
            step_numbers = counts.round().long().tolist()
            counts += torch.tensor(takes_step).to(counts)

        tensors = zip(self._ranges, fields, step_numbers, takes_step, strict=True)
        for (options, step_number, is_stepping), run in groupby(tensors, key=lambda tensor: tensor[1:]):
            if is_stepping:
                places = [place for place, *_ in run]
                rule = with_fields(optimiser, **options)
                if warm_up_steps:  # The warm-up counts the steps of the method, and not those of a tensor.
                    rule = with_fields(rule, step=warmed_up(options["step"], warm_up_steps, k, x), warm_up_steps=0)
                self._step_columns(rule, places[0][0], places[-1][1], x, g, moments, step_number)
        return x, moments

    def _step_columns(
        self, rule: Any, begin: int, end: int, x: torch.Tensor, g: torch.Tensor, moments: Moments, k: int
    ) -> None:
        """Take a step in the columns `begin:end`, in place. The rule gets them as if they were the whole model."""
        if not isinstance(rule, SGD):
            rule = with_fields(rule, _biases=tuple((first - begin, last - begin) for first, last in rule._biases))
        parts: list[torch.Tensor] = []
        if isinstance(rule, Muon):
            # The mean gradients of all parameters are followed by the mean squares of those outside of matrices.
            assert moments is not None
            first, last = (
                self._dim + column - sum(height * width for start, height, width in rule._matrices if start < column)
                for column in (begin, end)
            )
            parts = [moments] if end - begin == self._dim else [moments[:, :, begin:end], moments[:, :, first:last]]
            matrices = tuple((start - begin, *shape) for start, *shape in rule._matrices if begin <= start < end)
            rule = with_fields(rule, _matrices=matrices)
        elif moments is not None and (isinstance(rule, Adam) or rule.momentum):
            parts = [moments[:, :2, begin:end]]

        point = x[:, begin:end]
        own_moments = torch.cat(parts, dim=2) if len(parts) > 1 else parts[0] if parts else None
        new_point, _ = self._class.__call__(rule, point, g[:, begin:end], own_moments, k, None, True, {})
        if new_point.data_ptr() != point.data_ptr():
            point.copy_(new_point)
        if own_moments is not None and len(parts) > 1:
            for part, values in zip(parts, own_moments.split([part.shape[2] for part in parts], dim=2), strict=True):
                part.copy_(values)
