"""The starting points of the nodes, from the scenario's `start` section."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.rows import repeated, separate
from fedsim.engine.streams import Streams
from fedsim.errors import InputError

if TYPE_CHECKING:
    from fedsim.api.problem import Problem
    from fedsim.parallel.layout import Layout
    from fedsim.scenario.scenario import Scenario


def start_rows(scenario: Scenario, problem: Problem, layout: Layout) -> torch.Tensor:
    """Return the starting points `[rows, dim]` by the scenario's `start` section. A common point is stored once.

    See `fedsim.scenario.sections.Start` for the kinds.
    """
    kind = scenario.start.get("kind", "zeros")
    dtype = problem.dtype
    if kind == "zeros":
        return repeated(torch.zeros((1, problem.dim), dtype=dtype), layout.rows)
    scale = float(scenario.start.get("scale", 1.0))
    streams = Streams(scenario.seed)
    if kind == "normal":
        return torch.from_numpy(streams.normal("start", layout.nodes, 0, problem.dim) * scale).to(dtype)
    if kind == "common_normal":
        one = streams.normal("start", np.zeros(1, np.int64), 0, problem.dim) * scale
        return repeated(torch.from_numpy(one).to(dtype), layout.rows)
    if kind == "problem":
        models = problem.start(layout.nodes[:1] if problem.common_start else layout.nodes)
        if models is None:
            raise InputError(
                f"start.kind: problem {problem.kind!r} does not define a starting point. Use zeros, "
                "normal, common_normal or given"
            )
        if problem.common_start:
            return repeated(models.to(dtype), layout.rows)
        # Custom problems may return a single row for all nodes.
        return separate(models.to(dtype).expand(layout.rows, -1))
    return _given_start(scenario, problem, layout)


def starts_together(scenario: Scenario, problem: Problem) -> bool:
    """Return whether all nodes start from one point."""
    kind = scenario.start.get("kind", "zeros")
    if kind == "given":
        array = _given(scenario)
        return array.ndim < 2 or bool((array == array[:1]).all())
    return kind in ("zeros", "common_normal") or (kind == "problem" and problem.common_start)


def _given(scenario: Scenario) -> NDArray[np.float64]:
    """Return the numbers of `start.value`, which may name a file."""
    value = scenario.start["value"]
    try:
        if isinstance(value, str):
            numbers = np.load(scenario.base / value, allow_pickle=False)
        else:
            numbers = value
        array = np.asarray(numbers).astype(np.float64, casting="same_kind")
    except (OSError, EOFError, ValueError, TypeError) as error:
        raise InputError(f"start.value: {value!r} cannot be read as a .npy file of numbers: {error}") from None
    if not np.isfinite(array).all():
        raise InputError(f"start.value: {np.count_nonzero(~np.isfinite(array))} numbers are not finite")
    return array


def _given_start(scenario: Scenario, problem: Problem, layout: Layout) -> torch.Tensor:
    array = _given(scenario)
    if array.shape == (problem.dim,):
        return repeated(torch.from_numpy(array)[None].to(problem.dtype), layout.rows)
    if array.shape == (layout.n, problem.dim):
        return torch.from_numpy(np.ascontiguousarray(array[layout.nodes])).to(problem.dtype)
    raise InputError(
        f"start.value: got the shape {array.shape}. Use [{problem.dim}], or [{layout.n}, "
        f"{problem.dim}] with one row for each node"
    )
