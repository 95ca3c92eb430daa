"""Converts the corrections of EXTRA, exact diffusion, NIDS, LED and ProxSkip in the checkpoints of version 0.17.0.

They were multiples of the last step size, and are now multiples of the largest one so far. A checkpoint does not know
its method, so it is marked when it is read, and converted when its run resumes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

MARK = "corrections follow the last step"
_CORRECTIONS = ("state.d", "state.y")
_NEXT_TO_MODELS = ("state.half", "state.z")  # Their differences from the models are the corrections.


def marked(arrays: dict[str, Any]) -> dict[str, Any]:
    """Return the arrays of a checkpoint, with the mark if they may have corrections."""
    may_have_corrections = "round" in arrays and not arrays.keys().isdisjoint({*_CORRECTIONS, *_NEXT_TO_MODELS})
    return arrays | {MARK: np.array(True)} if may_have_corrections else arrays


def convert(arrays: dict[str, Any], share_of_peak: Callable[[int], float]) -> None:
    """Convert marked arrays in place. `share_of_peak` gives the share of its corrections that a round applies."""
    if arrays.pop(MARK, None) is None or not 0 < (share := share_of_peak(max(int(arrays["round"][0]) - 1, 0))) < 1:
        return
    for name in arrays.keys() & {*_CORRECTIONS}:
        arrays[name] = arrays[name] / share
    for name in arrays.keys() & {*_NEXT_TO_MODELS}:
        arrays[name] = arrays["state.x"] + (arrays[name] - arrays["state.x"]) / share
