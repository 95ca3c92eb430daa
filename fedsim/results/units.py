"""Converts points of black boxes to the user's units. Earlier versions saved them relative to the box."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedsim.results.folder import RunFolder

if TYPE_CHECKING:
    from pathlib import Path

    from numpy.typing import NDArray


def from_unit_box(folder: Path, points: NDArray[np.float64]) -> NDArray[np.float64]:
    """Convert points `[..., dim]` from the unit box to the user's units. Without a box, they stay unchanged."""
    problem = RunFolder(folder).read_run().get("problem", {})
    # A standard test function records its box as "real_box". Other runs may have recorded "lower" and "upper".
    low, high = problem.get("real_box") or (problem.get("lower"), problem.get("upper"))
    if low is None or high is None:
        return points
    inside_unit_box = points.clip(0.0, 1.0)  # so that the result lies within the user's bounds
    return np.asarray(low) + (np.asarray(high) - np.asarray(low)) * inside_unit_box
