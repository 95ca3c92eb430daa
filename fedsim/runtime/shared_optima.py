"""Lets the worker processes of a study compute the optimum of a large problem once, through a temporary folder."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import numpy as np
import torch
from filelock import FileLock

from fedsim.api.problem import Problem, optimum_of
from fedsim.files import whole

FOLDER_VARIABLE = "FEDSIM_OPTIMA"


@contextmanager
def sharing_optima() -> Iterator[None]:
    """Share the optima in this context. The folder ends with it, so no later study finds the optimum of older data."""
    with ExitStack() as stack:
        if FOLDER_VARIABLE not in os.environ:
            with suppress(OSError):  # Each process then computes its own.
                folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
                os.environ[FOLDER_VARIABLE] = stack.enter_context(folder)
                stack.callback(os.environ.pop, FOLDER_VARIABLE, None)
        yield


def shared_optimum(problem: Problem, key: str) -> torch.Tensor | None:
    """Return the optimum of a problem. If another process is computing the one with this `key`, wait for it."""
    folder = os.environ.get(FOLDER_VARIABLE, "")
    # An executor's worker may outlive the study whose variable it has inherited. The lock would restore that folder.
    if key and os.path.isdir(folder):
        file = Path(folder, hashlib.sha256(key.encode()).hexdigest())
        with suppress(OSError), FileLock(file.with_suffix(".lock")):
            if file.exists():
                return torch.from_numpy(np.load(file))
            if (optimum := optimum_of(problem)) is not None:
                with whole(file) as target:
                    np.save(target, optimum.numpy(force=True))
            return optimum
    return optimum_of(problem)
