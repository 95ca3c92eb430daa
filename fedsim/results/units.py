"""Converts the points of a black box to the user's units, if a run has saved them relative to its box."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedsim.results.folder import RunFolder

if TYPE_CHECKING:
    from pathlib import Path

    from numpy.typing import NDArray


def from_unit_box(folder: Path, points: NDArray[np.float64]) -> NDArray[np.float64]:
    """Convert saved points `[..., dim]` to the user's units. Without the fact `unit_box`, they already have these."""
    box = RunFolder(folder).read_run().get("unit_box")
    if box is None:
        return points
    low, high = box
    inside_unit_box = points.clip(0.0, 1.0)  # so that the result lies within the user's bounds
    return np.asarray(low) + (np.asarray(high) - np.asarray(low)) * inside_unit_box
