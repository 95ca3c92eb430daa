"""The task that an executor's worker receives: some runs of a sweep, which it simulates one after another."""

from __future__ import annotations

import os
import platform
import signal
import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedsim import __version__
from fedsim.components.trust import RESTRICTIONS_VARIABLE
from fedsim.errors import Stopped
from fedsim.parallel.machine import prepare
from fedsim.parallel.signals import stopped_on_sigterm
from fedsim.results.folder import RunFolder
from fedsim.runtime.build import trim
from fedsim.runtime.user_hooks import HOOKS_ENV_VARIABLE
from fedsim.study.pending import State, Until, claim, simulate_claimed
from fedsim.study.shipment import Shipment

# This file in a run's folder has the token of the task that simulates the run. It stays if the task ends meanwhile.
TASK_FILE = ".task"
# These tell a worker the user's hooks, and which code a copied folder may run.
FORWARDED_VARIABLES = (HOOKS_ENV_VARIABLE, RESTRICTIONS_VARIABLE)
# Runs share global random generators, so the threads of one worker take turns.
_ONE_AT_A_TIME = threading.Lock()
# The problems, topologies and rates that a worker keeps for the next tasks of a sweep, by the sweep's token.
_cache_by_sweep: dict[str, dict[str, Any]] = {}


@dataclass(frozen=True)
class Task:
    """The runs that a worker tries one after another. It skips those that other workers have taken.

    Attributes:
        folders: absolute paths of the runs.
        until: the budget at which runs pause, if any.
        shipment: the user's code, and the Python objects of the runs.
        environment: the variables with the hooks that the command has named, and the code that a copied folder may run.
        version: the version of fedsim that has submitted the task.
        sweep: distinguishes sweeps, between which files may have changed.
        token: identifies the task. Without it, Dask would answer a repeated task from its cache.
    """

    folders: tuple[str, ...]
    until: Until | None
    shipment: Shipment
    environment: Mapping[str, str]
    version: str
    sweep: str
    token: str


def advance(task: Task) -> str:
    """Simulate the runs of a task in this worker. Return the reason if this worker is unsuitable, or an empty text."""
    if task.version != __version__:
        return f"a worker on {platform.node()} has fedsim {__version__}. Install {task.version} there"
    if not RunFolder(Path(task.folders[0])).has_run:
        return f"a worker on {platform.node()} cannot read {task.folders[0]}. Choose a folder on a shared disk"
    with _ONE_AT_A_TIME, suppress(Stopped), stopped_on_sigterm("stopped"):
        # submitit announces the time limit with SIGUSR2. As SIGTERM, it makes the run save a checkpoint and stop.
        if "SUBMITIT_EXECUTOR" in os.environ and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGUSR2, lambda *_: signal.raise_signal(signal.SIGTERM))

        # The variables of an earlier task must not stay, nor the objects of another sweep.
        for name in FORWARDED_VARIABLES:
            os.environ.pop(name, None)
        os.environ.update(task.environment)
        prepare()
        if task.sweep not in _cache_by_sweep:
            _cache_by_sweep.clear()
        object_cache = _cache_by_sweep.setdefault(task.sweep, {})

        with task.shipment.opened() as objects_by_folder:
            for folder in task.folders:
                _simulate(Path(folder), objects_by_folder.get(folder, {}), object_cache, task)
    return ""


def _simulate(folder: Path, objects: Mapping[str, Any], object_cache: dict[str, Any], task: Task) -> None:
    """Simulate the run in `folder` with the script's Python `objects`, unless it has already recorded an error."""
    trim(object_cache)
    facts = RunFolder(folder).read_run()
    if facts["status"] in ("failed", "interrupted") and facts.get("error"):
        # Other tasks may list this run, too, and would all repeat it. The submitting process decides on a retry.
        return
    with claim(folder, task.until) as state:
        if state is State.ACQUIRED:
            with suppress(OSError):  # The run itself reports a full disk.
                (folder / TASK_FILE).write_text(task.token, encoding="utf-8")
            # The cache identifies objects by address, which a later task may reuse. So runs with objects bypass it.
            simulate_claimed(folder, shared={} if objects else object_cache, until=task.until, objects=objects)
            (folder / TASK_FILE).unlink(missing_ok=True)


def token_in(folder: Path) -> str:
    """Return the token of the task that was simulating a run when it ended, or an empty text."""
    with suppress(FileNotFoundError):
        return (folder / TASK_FILE).read_text(encoding="utf-8")
    return ""
