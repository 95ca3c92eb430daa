"""Facts that a trainer passes to neither its optimiser nor its callbacks, and that only its running calls show."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from pathlib import Path
from types import FrameType


def running_calls() -> Iterator[tuple[str, FrameType]]:
    """Yield the module's name and the frame of each running call of this thread, starting with the innermost."""
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back):
        yield frame.f_globals.get("__name__", ""), frame


def resumed_checkpoint() -> Path | None:
    """Return the folder from which the calling Trainer of Hugging Face resumes, or None."""
    for module, frame in running_calls():
        # `Trainer.train` replaces the value True of this argument by the latest checkpoint.
        if module == "transformers.trainer" and (folder := frame.f_locals.get("resume_from_checkpoint")):
            return Path(folder)
    return None
