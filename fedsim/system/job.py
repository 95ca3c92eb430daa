"""Says which job this process belongs to, and which of the job's starts it is."""

from __future__ import annotations

import os
import platform
import uuid
from collections.abc import Mapping

Starts = Mapping[str, str]
"""The names of a job, each with the label of its current start. Slurm, torchrun and the user may each give one."""

FIRST = "0"
_SLURM = "Slurm job "
_NAMED = "FEDSIM_JOB "
_PROCESS = uuid.uuid4().hex


def own_starts() -> dict[str, str]:
    """Return the `Starts` of this process. They are empty unless it may be started again."""
    env = os.environ
    starts = {}
    if name := env.get("FEDSIM_JOB"):
        # Nobody counts the starts, so each process is a new one. Containers repeat its number, and forks its token.
        starts[f"{_NAMED}{name}"] = f"{_PROCESS} {os.getpid()}"
    if number := env.get("SLURM_JOB_ID"):
        start = env.get("SLURM_RESTART_COUNT") or FIRST
        # A job that a requeued one has submitted inherits its count, and may have the same after its own requeue.
        if start != FIRST and (time := env.get("SLURM_JOB_START_TIME")):
            start += f" at {time}"
        starts[f"{_SLURM}{number} {env.get('SLURM_CLUSTER_NAME', '')}"] = start
    if "TORCHELASTIC_RUN_ID" in env and env.get("TORCHELASTIC_MAX_RESTARTS") != "0":
        # Many jobs share one id, such as the default "none". But each torchrun creates a folder with a random name for
        # the error files of all its attempts, unless the user has switched its logs off.
        launcher = env.get("TORCHELASTIC_ERROR_FILE", "").rpartition("attempt_")[0] or os.getppid()
        name = f"torchrun {env['TORCHELASTIC_RUN_ID']} {platform.node()} {launcher}"
        starts[name] = env.get("TORCHELASTIC_RESTART_COUNT") or FIRST
    return starts


def restarted_since(earlier: Starts, now: Starts) -> list[str]:
    """Return the names under which `now` is a later start of the same job. The earlier processes have then ended."""
    return [name for name, start in now.items() if start != FIRST and earlier.get(name, start) != start]


def has_slurm_requeued() -> bool:
    """Return whether this process belongs to a job that Slurm has requeued. All its processes see the same count."""
    return any(name.startswith(_SLURM) and start != FIRST for name, start in own_starts().items())


def is_requeued_by_slurm(earlier: Starts, now: Starts) -> bool:
    """Return whether `now` is a later start of a job that Slurm has requeued, even after a restart by torchrun."""
    was_requeued = any(name.startswith(_SLURM) and name in earlier and now[name] != FIRST for name in now)
    # Under `FEDSIM_JOB`, the next command of a batch script would count as a later start, too.
    return was_requeued and any(not name.startswith(_NAMED) for name in restarted_since(earlier, now))
