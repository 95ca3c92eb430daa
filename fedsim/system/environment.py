"""The variables of the environment that a run's code names, as parts of its inputs; see `results/inputs.py`.

They may be secrets. So their hashes are in no other hash, and only `run.json` and the mark of a job have them.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping
from typing import Any

_PREFIX = "environment $"
# These tell the processes and the starts of one job apart. The index of an array job selects other work, so it counts.
_OF_LAUNCHERS = re.compile(
    r"((LOCAL|GROUP|NODE|ROLE|PMI|PMIX|OMPI_COMM_WORLD(_LOCAL|_NODE)?|MV2_COMM_WORLD(_LOCAL)?)_)?RANK|MPI_LOCALRANKID"
    r"|SLURM_(PROCID|LOCALID|NODEID|(ARRAY_)?JOB_?ID|STEP_?ID|RESTART_COUNT)|(PBS|LSB)_JOBID|JOB_ID|FEDSIM_JOB"
    r"|TORCHELASTIC_(RUN_ID|RESTART_COUNT)"
)


def part_of_variable(name: str) -> dict[str, str]:
    """Return the part for the present value of a variable, unless a launcher sets it."""
    if _OF_LAUNCHERS.fullmatch(name):
        return {}
    return {_PREFIX + name: hashlib.sha256(ascii([name, os.environ.get(name)]).encode()).hexdigest()[:12]}


def changed_variables(inputs: Mapping[str, Any]) -> list[str]:
    """Return the stored parts whose variables have another value now."""
    stored = {part: hashed for part, hashed in inputs.items() if part.startswith(_PREFIX)}
    return [part for part in stored if part_of_variable(part.removeprefix(_PREFIX)) not in ({}, {part: stored[part]})]
