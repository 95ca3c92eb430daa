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

_OF_TABLE = (
    ". A start refers to the prepared columns of a table and to its intercept, as result.model() does. For the raw"
    " columns, set data.bias: false, or else data.normalise: none and data.drop_redundant: false. A private run may"
    " also need data.gap_features: false"
)


def start_rows(scenario: Scenario, problem: Problem, layout: Layout) -> torch.Tensor:
    """Return the starting points `[rows, dim]` by the scenario's `start` section. A common point is stored once.

    See `fedsim.scenario.sections.Start` for the kinds.
    """
    kind = scenario.start.get("kind", "zeros")
    if kind == "zeros":
        return repeated(torch.zeros((1, problem.dim), dtype=problem.dtype), layout.rows)
    if kind == "normal":
        return _normal_points(scenario, problem, layout.nodes)
    if kind == "common_normal":
        of_node_zero = _normal_points(scenario, problem, np.zeros(1, np.int64))
        return repeated(of_node_zero, layout.rows)
    if kind == "problem":
        return _start_of_problem(problem, layout)
    return _given_start(scenario, problem, layout)


def _normal_points(scenario: Scenario, problem: Problem, nodes: NDArray[np.int64]) -> torch.Tensor:
    """Return a normally distributed point for each of these nodes, multiplied by `start.scale`."""
    scale = float(scenario.start.get("scale", 1.0))
    points = Streams(scenario.seed).normal("start", nodes, 0, problem.dim) * scale
    return torch.from_numpy(points).to(problem.dtype)


def _start_of_problem(problem: Problem, layout: Layout) -> torch.Tensor:
    """Return the starting points `[rows, dim]` that the problem defines itself."""
    models = problem.start(layout.nodes[:1] if problem.common_start else layout.nodes)
    if models is None:
        raise InputError(
            f"start.kind: problem {problem.kind!r} does not define a starting point. Use zeros, "
            "normal, common_normal or given"
        )
    if problem.common_start:
        return repeated(models.to(problem.dtype), layout.rows)  # All rows share the memory of this one point.
    # Even without `common_start`, a custom problem may return a single row for all nodes.
    row_per_node = models.to(problem.dtype).expand(layout.rows, -1)
    return separate(row_per_node)  # Each row gets its own memory, so that it can change without the others.


def starts_together(scenario: Scenario, problem: Problem) -> bool:
    """Return whether all nodes start from one point."""
    kind = scenario.start.get("kind", "zeros")
    if kind == "given":
        array = _read_start_value(scenario)
        is_single_point = array.ndim < 2  # Otherwise, each node has a row.
        return is_single_point or bool((array == array[:1]).all())
    return kind in ("zeros", "common_normal") or (kind == "problem" and problem.common_start)


def _read_start_value(scenario: Scenario) -> NDArray[np.float64]:
    """Return the numbers of `start.value`, which may name a file."""
    value = scenario.start["value"]
    try:
        if isinstance(value, str):
            numbers = np.load(scenario.base / value, allow_pickle=False)
        else:
            numbers = value
        array = np.asarray(numbers).astype(np.float64, casting="same_kind")
    except (OSError, EOFError, ValueError, TypeError) as error:
        if not isinstance(value, str):
            raise InputError("start.value: its rows have different lengths. Give each node a whole model") from None
        raise InputError(f"start.value: {value!r} cannot be read as a .npy file of numbers: {error}") from None
    if not np.isfinite(array).all():
        raise InputError(f"start.value: {np.count_nonzero(~np.isfinite(array))} numbers are not finite")
    return array


def _given_start(scenario: Scenario, problem: Problem, layout: Layout) -> torch.Tensor:
    """Return the starting points `[rows, dim]` from `start.value`: one point for all nodes, or one for each."""
    array = _read_start_value(scenario)
    if array.shape == (problem.dim,):
        return repeated(torch.from_numpy(array)[None].to(problem.dtype), layout.rows)
    if array.shape == (layout.n, problem.dim):
        return torch.from_numpy(np.ascontiguousarray(array[layout.nodes])).to(problem.dtype)
    defaults = scenario.problem_defaults
    is_prepared = defaults.get("data.bias") or defaults.get("data.normalise") == "auto"
    raise InputError(
        f"start.value: got the shape {array.shape}. Use [{problem.dim}], or [{layout.n}, "
        f"{problem.dim}] with one row for each node{_OF_TABLE if is_prepared else ''}"
    )
