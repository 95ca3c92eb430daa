"""Simulates the runs of a sweep on an executor in the style of `concurrent.futures`, such as Dask's or submitit's.

A task only names folders. Results are read from these, and their locks prevent duplicate work. A task can therefore be
lost or repeated at any time: the next one continues from the last checkpoint.
"""

from __future__ import annotations

import os
import platform
import signal
import sys
import threading
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from fedsim import __version__
from fedsim.components.trust import RESTRICTIONS_VARIABLE
from fedsim.errors import InputError, RunError, Stopped
from fedsim.parallel.collectives import connected
from fedsim.parallel.machine import prepare
from fedsim.parallel.signals import stopped_on_sigterm
from fedsim.results.folder import RUN, RunFolder
from fedsim.runtime.user_hooks import HOOKS_ENV_VARIABLE
from fedsim.study.pending import PAUSE_SECONDS, State, Until, claim, is_settled, simulate_folder
from fedsim.study.shipment import Shipment, shipped
from fedsim.study.worker_pool import MOST_CACHED_OBJECTS
from fedsim.system.locks import can_lock, is_abandoned

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario

# Default number of jobs on submitit. Each of them spends some seconds on imports, and waits in the queue.
DEFAULT_JOBS = 100
MOST_AT_ONCE = 100_000  # jobs that submitit may run at the same time, which is no limit in practice
# Attempts in a row that neither end a run nor save a checkpoint, after which a sweep gives up.
_MOST_FRUITLESS_ATTEMPTS = 2
# These tell a worker the user's hooks, and which code a copied folder may run.
FORWARDED_VARIABLES = (HOOKS_ENV_VARIABLE, RESTRICTIONS_VARIABLE)
# Runs share global random generators, so the threads of one worker take turns.
_ONE_AT_A_TIME = threading.Lock()
# The problems, topologies and rates that a worker keeps for the next tasks of a sweep, by the sweep's token.
_cache_by_sweep: dict[str, dict[str, Any]] = {}


class Executor(Protocol):
    """Anything that calls a function in another process. `submit` returns an object with the method `result()`."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any) -> Any: ...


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
        token: distinguishes repeated tasks, which Dask would otherwise answer from its cache.
    """

    folders: tuple[str, ...]
    until: Until | None
    shipment: Shipment
    environment: Mapping[str, str]
    version: str
    sweep: str
    token: str


@dataclass(frozen=True)
class Workers:
    """An executor, and the largest number of tasks that it gets at once. By default, every run is a task."""

    executor: Executor
    jobs: int | None = None
    _sweep: str = field(default_factory=lambda: uuid.uuid4().hex, init=False)

    def __post_init__(self) -> None:
        if isinstance(self.executor, ThreadPoolExecutor):
            raise InputError("executor: threads would share the random generators of runs. Use ProcessPoolExecutor")
        if not callable(getattr(self.executor, "submit", None)):
            raise InputError(f"executor: got {type(self.executor).__name__}. Give an object with the method submit")
        if self.jobs is not None and not (isinstance(self.jobs, int) and self.jobs > 0):
            raise InputError(f"jobs: got {self.jobs!r}. Use a whole number of at least 1")
        if connected().size > 1:
            raise InputError("executor: this process is one of a job of several. Start it without a launcher")

    def play_all(self, runs: Mapping[Path, Scenario], until: Until | None, ended: Callable[[Path], None]) -> None:
        """Simulate the runs of these folders. Tasks are submitted again as long as that leads to progress.

        Raises:
            Stopped: this process has received SIGTERM. The tasks have been cancelled.
            RunError: the executor accepts no task, or two attempts in a row neither ended a run nor saved a checkpoint.
        """
        if not runs:
            return
        waiting = list(runs)
        # Failed runs are tried again, since the cause of their error may have been corrected.
        for folder in waiting:
            _update_if_unlocked(folder, if_status_in=("failed",), status="waiting")
        objects = {str(folder.resolve()): _objects_of(run) for folder, run in runs.items()}
        message = "stopped by a signal; the tasks on the executor were cancelled"
        with stopped_on_sigterm(message), shipped(waiting[0].parent, objects) as shipment:
            self._submit_until_ended(waiting, until, shipment, ended)

    def _submit_until_ended(
        self, waiting: list[Path], until: Until | None, shipment: Shipment, on_ended: Callable[[Path], None]
    ) -> None:
        """Submit the waiting runs that no other command has locked, wait for them, and repeat until none is left.

        A run leaves `waiting` when it has ended, or has reached the budget `until`. The `shipment` carries the user's
        code and Python objects to the workers.
        """
        remove_ended_from_waiting = partial(_remove_and_report_ended, waiting, until, on_ended)
        fruitless_attempts = 0
        while waiting:
            free = _recover_free_runs(waiting)
            if not free:
                # Other processes hold the remaining runs, or have just ended them.
                time.sleep(PAUSE_SECONDS)
                remove_ended_from_waiting()
                continue
            seconds_by_run_before = _checkpointed_seconds(waiting)
            futures = self._submit_attempt(free, until, shipment)
            task_errors = _wait_for(futures, remove_ended_from_waiting)
            # An ended run removes a key from this dictionary, and a new checkpoint changes a value. Both are progress.
            has_progressed = _checkpointed_seconds(waiting) != seconds_by_run_before
            fruitless_attempts = 0 if has_progressed else fruitless_attempts + 1
            if fruitless_attempts == _MOST_FRUITLESS_ATTEMPTS:
                raise _mark_killed_and_describe(waiting, task_errors)

    def _submit_attempt(self, folders: Sequence[Path], until: Until | None, shipment: Shipment) -> list[Any]:
        """Clear the earlier errors of these runs, and submit them, the untried ones first. Return the futures."""
        ordered = _untried_first(folders)
        _clear_earlier_errors(ordered)
        return self._submit(ordered, until, shipment)

    def _submit(self, folders: Sequence[Path], until: Until | None, shipment: Shipment) -> list[Any]:
        """Submit the runs of these folders as tasks, one for each job of the executor, and return their futures.

        The `shipment` has the user's code and Python objects.
        """
        executor: Any = self.executor
        is_submitit = _is_of_submitit(executor)
        default_jobs = DEFAULT_JOBS if is_submitit else len(folders)
        jobs = min(self.jobs or default_jobs, len(folders))
        tasks = self._tasks(folders, jobs, until, shipment)
        try:
            # In `batch()`, submitit collects the tasks, and submits them as one job array.
            with executor.batch() if is_submitit else nullcontext():
                return [executor.submit(advance, task) for task in tasks]
        except Exception as error:
            raise RunError(
                f"executor: it accepts no tasks ({type(error).__name__}: {str(error).strip()}). Correct this, or"
                f" use fewer than {jobs} jobs (--jobs). Then repeat the sweep, which keeps all results and checkpoints"
            ) from error

    def _tasks(self, folders: Sequence[Path], jobs: int, until: Until | None, shipment: Shipment) -> list[Task]:
        """Return one task for each job. A unique token keeps Dask from answering a repeated task from its cache."""
        environment = {name: os.environ[name] for name in FORWARDED_VARIABLES if name in os.environ}
        return [
            Task(share, until, shipment, environment, version=__version__, sweep=self._sweep, token=uuid.uuid4().hex)
            for share in _shares_of_tasks(folders, jobs)
        ]


def _is_of_submitit(executor: Executor) -> bool:
    """Return whether an executor is one of submitit's, without importing this optional package."""
    submitit = sys.modules.get("submitit")
    return submitit is not None and isinstance(executor, submitit.Executor)


def _shares_of_tasks(folders: Sequence[Path], jobs: int) -> list[tuple[str, ...]]:
    """Return the runs of each task, where `jobs` is the number of tasks.

    With fewer tasks than runs, every task lists all runs, from a different starting point, and locks prevent duplicate
    work. With one task per run, or on a disk without locks, the runs are dealt out in turn.
    """
    names = tuple(str(folder.resolve()) for folder in folders)
    if jobs == len(names) or not can_lock(folders[0]):
        return [names[k::jobs] for k in range(jobs)]
    # With 4 runs and 2 tasks, the orders are 0, 1, 2, 3 and 2, 3, 0, 1.
    starts = [k * len(names) // jobs for k in range(jobs)]
    return [names[start:] + names[:start] for start in starts]


def _remove_and_report_ended(waiting: list[Path], until: Until | None, on_ended: Callable[[Path], None]) -> bool:
    """Remove the runs that have ended from `waiting`, and report them. Return whether none is left."""
    settled = [folder for folder in waiting if _is_settled_and_unlocked(folder, until)]
    for folder in settled:
        waiting.remove(folder)
        on_ended(folder)
    return not waiting


def _untried_first(folders: Sequence[Path]) -> list[Path]:
    """Return the untried runs first. A run that was already tried may kill its worker again, and hold up the rest."""

    def was_tried(folder: Path) -> bool:
        return RunFolder(folder).read_run()["status"] != "waiting"

    return sorted(folders, key=was_tried)


def _clear_earlier_errors(folders: Sequence[Path]) -> None:
    for folder in folders:
        _update_if_unlocked(folder, if_status_in=("interrupted", "failed"), error=None)


def _objects_of(run: Scenario) -> dict[str, Any]:
    return {name: vars(run.provided)[name] for name in run.objects}


def _wait_for(futures: Sequence[Any], report_ended_runs: Callable[[], bool]) -> list[str]:
    """Wait until all tasks have returned or all runs have ended, and return the errors of the tasks.

    `report_ended_runs` is called from time to time, and returns whether all runs have ended. Tasks that still run after
    the wait are cancelled.
    """
    errors: list[str] = []
    # `future.result()` blocks, so a thread waits for it, while this one watches the folders.
    waiter = threading.Thread(target=_gather_errors, args=(futures, errors), daemon=True)
    waiter.start()
    try:
        _report_while_alive(waiter, report_ended_runs)
    finally:
        # Tasks that have just finished their last run need a moment to return.
        waiter.join(PAUSE_SECONDS)
        if waiter.is_alive():
            _cancel_all(futures)
    report_ended_runs()
    return list(errors)  # This is a copy, since the thread may still append errors.


def _cancel_all(futures: Sequence[Any]) -> None:
    for future in futures:
        with suppress(Exception):
            future.cancel()


def _gather_errors(futures: Sequence[Any], errors: list[str]) -> None:
    """Wait for each task, and append the reason to `errors` if it was lost or its worker was unsuitable."""
    for future in futures:
        try:
            if reason := future.result():
                errors.append(reason)
        except BaseException as error:  # Every executor has its own errors for lost workers.
            errors.append(f"{type(error).__name__}: {str(error).strip()}")


def _report_while_alive(waiter: threading.Thread, report_ended_runs: Callable[[], bool]) -> None:
    """Call `report_ended_runs` from time to time, until all runs have ended, or the thread `waiter` has."""
    reading_seconds = 0.0
    while waiter.is_alive():
        # The disk may be shared with a whole cluster, so at most about a tenth of the time is spent on reading it.
        pause_seconds = max(PAUSE_SECONDS, 10 * reading_seconds)
        waiter.join(pause_seconds)
        start_time = time.perf_counter()
        have_all_ended = report_ended_runs()
        if have_all_ended:
            return
        reading_seconds = time.perf_counter() - start_time


def _is_settled_and_unlocked(folder: Path, until: Until | None) -> bool:
    """Return whether a run has its result, and its worker has written all files."""
    status = RunFolder(folder).read_run()["status"]
    has_result = status != "running" and is_settled(folder, until)
    if not has_result:
        return False
    is_unlocked = is_abandoned(folder)  # A worker holds the lock until it has written its last file.
    return is_unlocked


def _recover_free_runs(folders: Sequence[Path]) -> list[Path]:
    """Return the runs that have not ended, and that no process has locked.

    If such a run is still marked as running, it has lost its worker, and is marked as interrupted.
    """
    free = []
    for folder in folders:
        is_free = _update_if_unlocked(folder, if_status_in=("running",), status="interrupted")
        if is_free:
            free.append(folder)
    return free


def _update_if_unlocked(folder: Path, if_status_in: Sequence[str], **facts: Any) -> bool:
    """Write `facts` into the `run.json` of a free run, if its status is one of `if_status_in`.

    A run is free if it has not ended, and no other process has locked it. Return whether it is free, even if its
    status is another one and nothing was written.
    """
    with claim(folder) as state:
        files = RunFolder(folder)
        is_free = state is State.ACQUIRED
        if not is_free:
            return False
        old_facts = files.read_run()
        if old_facts["status"] in if_status_in:
            files.write_run({**old_facts, **facts})
        return True


def _checkpointed_seconds(folders: Sequence[Path]) -> dict[Path, float]:
    """Return the seconds of computation in the last checkpoint of each run."""
    return {
        folder: max((checkpoint["wall_seconds"] for checkpoint in RunFolder(folder).checkpoints()), default=0.0)
        for folder in folders
    }


def _mark_killed_and_describe(folders: Sequence[Path], task_errors: Sequence[str]) -> RunError:
    """Give up on runs that made no progress in two attempts, and return the error to raise.

    The first run serves as the example in the message. `task_errors` are the errors that the executor has reported.
    """
    example = folders[0]
    reason = _reason_for_no_progress(example, task_errors)
    # A run that has recorded no error was ended from outside, together with its task. It gets the example's reason.
    killed_runs = [folder for folder in folders if not _recorded_error(folder)]
    for folder in killed_runs:
        _mark_killed(folder, reason)
    return RunError(
        f"{len(folders)} runs made no progress in two attempts, such as {example.name}: {reason}\nThe others have"
        " ended. Repeat the sweep to try these again"
    )


def _reason_for_no_progress(folder: Path, task_errors: Sequence[str]) -> str:
    """Return the error that a run has recorded, or else the first one that the executor has reported, or a guess."""
    if error := _recorded_error(folder):
        return error
    return task_errors[0] if task_errors else "its time ended before the first checkpoint"


def _recorded_error(folder: Path) -> str | None:
    return RunFolder(folder).read_run().get("error")


def _mark_killed(folder: Path, reason: str) -> None:
    """Record that the task of a running or interrupted run was lost, unless another process has taken the run."""
    _update_if_unlocked(
        folder, if_status_in=("running", "interrupted"), status="killed", error=f"its task was lost ({reason})"
    )


def _object_cache_of(sweep: str) -> dict[str, Any]:
    """Return the problems and topologies that this worker has built for a sweep. Those of other sweeps are dropped."""
    if sweep not in _cache_by_sweep:
        _cache_by_sweep.clear()
    return _cache_by_sweep.setdefault(sweep, {})


def advance(task: Task) -> str:
    """Simulate the runs of a task in this worker. Return the reason if this worker is unsuitable, or an empty text."""
    if task.version != __version__:
        return f"a worker on {platform.node()} has fedsim {__version__}. Install {task.version} there"
    if not Path(task.folders[0], RUN).exists():
        return f"a worker on {platform.node()} cannot read {task.folders[0]}. Choose a folder on a shared disk"
    with _ONE_AT_A_TIME, suppress(Stopped), stopped_on_sigterm("stopped"):
        _set_up_worker(task)
        prepare()
        object_cache = _object_cache_of(task.sweep)
        with task.shipment.opened() as objects_by_folder:
            for folder in task.folders:
                _simulate_in_worker(Path(folder), objects_by_folder.get(folder, {}), object_cache, task.until)
    return ""


def _simulate_in_worker(
    folder: Path, objects: Mapping[str, Any], object_cache: dict[str, Any], until: Until | None
) -> None:
    """Simulate the run in `folder` with the script's Python `objects`, unless it has already recorded an error."""
    if len(object_cache) > MOST_CACHED_OBJECTS:
        object_cache.clear()
    facts = RunFolder(folder).read_run()
    has_recorded_error = facts["status"] in ("failed", "interrupted") and facts.get("error")
    if has_recorded_error:
        # Other tasks may list this run, too, and would all repeat it. The submitting process decides on a retry.
        return
    # The cache identifies objects by address, which a later task may reuse. So runs with objects bypass it.
    simulate_folder(folder, shared={} if objects else object_cache, until=until, objects=objects)


def _set_up_worker(task: Task) -> None:
    """Prepare this worker for a task: set its environment variables, and handle the time limit of submitit."""
    if "SUBMITIT_EXECUTOR" in os.environ and threading.current_thread() is threading.main_thread():
        # submitit announces the time limit with SIGUSR2. As SIGTERM, it makes the run save a checkpoint and stop.
        signal.signal(signal.SIGUSR2, lambda *_: signal.raise_signal(signal.SIGTERM))
    # The values of an earlier task must not stay.
    for name in FORWARDED_VARIABLES:
        os.environ.pop(name, None)
    os.environ.update(task.environment)


def slurm_executor(settings: Sequence[str], logs: Path) -> Executor:
    """Return an executor that submits Slurm jobs with these options of `sbatch`, each as `KEY=VALUE` or `KEY`.

    Raises:
        InputError: submitit or Slurm is not installed.
    """
    try:
        import submitit
    except ImportError:
        raise InputError("--on slurm: this needs submitit. Install fedsim with the extra `slurm`") from None
    try:
        executor = submitit.SlurmExecutor(logs)
    except RuntimeError:
        raise InputError("--on slurm: srun was not found. Start the command on a login node of the cluster") from None
    sbatch_options = _parse_sbatch_options(settings)
    # submitit has its own parameters for three options. It passes the remaining ones to sbatch.
    job_name = sbatch_options.pop("job-name", "fedsim")
    time_limit = sbatch_options.pop("time", 60)
    signal_delay = sbatch_options.pop("signal-delay-s", 90)
    executor.update_parameters(
        job_name=job_name,
        time=time_limit,
        signal_delay_s=signal_delay,
        # fedsim limits the number of jobs itself. By default, submitit would run at most 256 of them at once.
        array_parallelism=MOST_AT_ONCE,
        additional_parameters=sbatch_options,
    )
    return executor


def _parse_sbatch_options(settings: Sequence[str]) -> dict[str, Any]:
    """Turn `["cpus_per_task=2", "exclusive"]` into `{"cpus-per-task": "2", "exclusive": True}`."""
    options: dict[str, Any] = {}
    for setting in settings:
        key, equals, value = setting.partition("=")
        options[key.replace("_", "-")] = value if equals else True
    return options
