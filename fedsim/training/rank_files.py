"""A file for the state of each rank, in a checkpoint of Hugging Face's Trainer.

The Trainer loads its `optimizer.pt` onto the device of every rank. So that file only refers to the others.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any
from uuid import uuid4

import torch

from fedsim.system.callers import resumed_checkpoint

KEY = "rank files"


def written(states: list[dict[str, Any]], folder: Path) -> dict[str, Any]:
    """Write the state of each rank to the folder, and return a small state that refers to these files."""
    # Without a Trainer, the files are looked up at this path, where a later job may have replaced them.
    reference = {"folder": str(folder.resolve()), "ranks": len(states), "id": uuid4().hex}
    for rank, state in enumerate(states):
        torch.save(state | {"id": reference["id"]}, _path(folder, rank))
    return {"state": {}, "param_groups": states[0]["param_groups"], KEY: reference}


def read(reference: dict[str, Any], rank: int) -> dict[str, Any] | str:
    """Return the state of a rank on the CPU, or the reason why it cannot be read."""
    # A further rank reads the last state, which shows that the number of processes differs.
    path = _path(resumed_checkpoint() or Path(reference["folder"]), min(rank, reference["ranks"] - 1))
    if not path.is_file():
        return f"{path} is missing"
    state = torch.load(path, map_location="cpu", weights_only=True)
    return state if state.get("id") == reference["id"] else f"{path} belongs to another checkpoint"


def _path(folder: Path, rank: int) -> Path:
    return folder / f"fedsim-rank-{rank}.pt"
