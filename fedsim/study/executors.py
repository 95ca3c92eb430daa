"""Simulates the runs of a sweep on an executor in the style of `concurrent.futures`, such as Dask's or submitit's.

A task only names folders. Results are read from these, and their locks prevent duplicate work. A task can therefore be
lost or repeated at any time: the next one continues from the last checkpoint. The worker's side is in `task.py`.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from fedsim import __version__
from fedsim.errors import InputError, RunError
from fedsim.files import user
from fedsim.parallel.collectives import connected
from fedsim.parallel.signals import stopped_on_sigterm
from fedsim.results.folder import RunFolder
from fedsim.study.pending import PAUSE_SECONDS, State, Until, claim, is_settled
from fedsim.study.shipment import Shipment, shipped
from fedsim.study.task import FORWARDED_VARIABLES, TASK_FILE, Task, advance, token_in
from fedsim.system.locks import can_lock, is_abandoned

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario

# Default number of jobs on submitit. Each of them spends some seconds on imports, and waits in the queue.
DEFAULT_JOBS = 100
MOST_AT_ONCE = 100_000  # jobs that submitit may run at the same time, which is no limit in practice
# Attempts in a row that neither end a run nor save a checkpoint, after which a sweep gives up.
_MOST_FRUITLESS_ATTEMPTS = 2
_POLL_SECONDS = 0.02  # between two questions whether a task is done
# Slurm's reasons for a full queue, such as AssocMaxSubmitJobLimit. Its general text also covers permanent reasons.
_FULL_QUEUE = re.compile(r"\w*(Max|Grp)Submit\w+|submission failed: Resource temporarily unavailable")
# These limits only count the jobs of this user. Some clusters set them to 0 for jobs without an account.
_LIMITS_OF_USER = ("AssocMaxSubmitJobLimit", "QOSMaxSubmitJobPerUserLimit")
QUEUE_PAUSE_SECONDS, _LONGEST_QUEUE_PAUSE = 5.0, 60.0


class _FullQueue(RunError):
    """The executor has no room for these tasks now."""


class Executor(Protocol):
    """Anything that calls a function in another process. `submit` returns an object with the method `result()`."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any) -> Any: ...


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
        objects = {
            str(folder.resolve()): {name: vars(run.provided)[name] for name in run.objects}
            for folder, run in runs.items()
        }
        message = "stopped by a signal; the tasks on the executor were cancelled"
        with stopped_on_sigterm(message), shipped(waiting[0].parent, objects) as shipment:
            _Batches(self, waiting, until, shipment, ended).submit_until_ended()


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

    # `["cpus_per_task=2", "exclusive"]` becomes `{"cpus-per-task": "2", "exclusive": True}`.
    options: dict[str, Any] = {}
    for setting in settings:
        key, equals, value = setting.partition("=")
        options[key.replace("_", "-")] = value if equals else True
    # submitit has its own parameters for three options. It passes the remaining ones to sbatch.
    executor.update_parameters(
        job_name=options.pop("job-name", "fedsim"),
        time=options.pop("time", 60),
        signal_delay_s=options.pop("signal-delay-s", 90),
        # fedsim limits the number of jobs itself. By default, submitit would run at most 256 of them at once.
        array_parallelism=MOST_AT_ONCE,
        additional_parameters=options,
    )
    return executor


@dataclass
class _Batches:
    """Submits runs in batches of tasks. While a batch lasts, a task that returns without all results is replaced.

    Attributes:
        workers: the executor.
        waiting: the runs that have neither ended nor reached the budget `until`.
        until: the budget at which runs pause, if any.
        shipment: the user's code and Python objects.
        on_ended: called with the folder of each run that leaves `waiting`.
        tasks: all tasks so far, by their tokens.
    """

    workers: Workers
    waiting: list[Path]
    until: Until | None
    shipment: Shipment
    on_ended: Callable[[Path], None]
    tasks: dict[str, _Submitted] = field(default_factory=dict)

    def submit_until_ended(self) -> None:
        """Submit the waiting runs that no other command has locked, wait for them, and repeat until none is left."""
        n_fruitless_batches = 0
        while self.waiting:
            free = _recover_free_runs(self.waiting)
            if not free:
                # Other processes hold the remaining runs, or have just ended them.
                time.sleep(PAUSE_SECONDS)
                self._report_ended_runs()
                continue
            before = _checkpointed_seconds(self.waiting)
            default_jobs = DEFAULT_JOBS if _is_of_submitit(self.workers.executor) else len(free)
            self._wait_for(self._submit_when_possible(free, self.workers.jobs or default_jobs))
            # An ended run removes a key from this dictionary, and a new checkpoint changes a value. Both are progress.
            n_fruitless_batches = n_fruitless_batches + 1 if _checkpointed_seconds(self.waiting) == before else 0
            if n_fruitless_batches == _MOST_FRUITLESS_ATTEMPTS:
                raise self._give_up()

    def _submit_when_possible(self, folders: Sequence[Path], jobs: int) -> list[_Submitted]:
        """Submit these runs in as many tasks as fit into the queue. If none does, wait until one has room."""
        n_tasks = most_tasks = min(jobs, len(folders))
        n_pauses = 0
        while True:
            # The queue is read first, because a job may leave it right after a refusal.
            is_only_job = n_pauses and n_tasks == 1 and _is_of_submitit(self.workers.executor) and _has_no_slurm_jobs()
            try:
                return self._submit(folders, n_tasks)
            except _FullQueue as reason:
                if is_only_job and str(reason) in _LIMITS_OF_USER:
                    refusal = str(reason.__cause__).strip()
                    raise RunError(
                        f"executor: Slurm accepts no job, although you have none queued ({refusal})."
                        " Set an account that may submit jobs, as with --slurm account=NAME"
                    ) from reason
                # Slurm rejects an array as a whole. But first, the jobs of the last batch get time to leave the queue.
                if n_pauses and n_tasks > 1:
                    n_tasks = 2 * n_tasks // 3
                    continue
                if not n_pauses:
                    print(
                        f"fedsim: the queue is full ({reason}). fedsim waits until it has room for a job, and submits"
                        " fewer jobs if necessary. If this lasts, check the account of the jobs",
                        file=sys.stderr,
                    )
                n_pauses += 1
                time.sleep(min(n_pauses * QUEUE_PAUSE_SECONDS, _LONGEST_QUEUE_PAUSE))
                n_tasks = most_tasks

    def _submit(self, folders: Sequence[Path], jobs: int) -> list[_Submitted]:
        """Clear the earlier errors of these runs, and submit them in at most `jobs` tasks."""
        # A run that was already tried may kill its worker again, and hold up the rest.
        folders = sorted(folders, key=_was_tried)
        for folder in folders:
            _update_if_unlocked(folder, if_status_in=("interrupted", "failed"), error=None)

        shares = _shares_of_tasks(folders, min(jobs, len(folders)))
        paths = {folder: str(folder.resolve()) for folder in folders}
        environment = {name: os.environ[name] for name in FORWARDED_VARIABLES if name in os.environ}
        executor: Any = self.workers.executor
        submitted = []
        try:
            # In `batch()`, submitit collects the tasks, and submits them as one job array.
            with executor.batch() if _is_of_submitit(executor) else nullcontext():
                for share in shares:
                    names = tuple(paths[folder] for folder in share)
                    token = uuid.uuid4().hex
                    task = Task(names, self.until, self.shipment, environment, __version__, self.workers._sweep, token)
                    submitted.append(_Submitted(executor.submit(advance, task), share, token))
        except Exception as error:
            full_queue = _FULL_QUEUE.search(str(error))
            if not full_queue:
                raise RunError(
                    f"executor: it accepts no tasks ({type(error).__name__}: {str(error).strip()}). Correct this, and"
                    " repeat the sweep, which keeps all results and checkpoints"
                ) from error
            # Other executors keep the tasks that they have accepted. The next batch gets the remaining runs.
            if _is_of_submitit(executor) or not submitted:
                raise _FullQueue(full_queue[0]) from error
        self.tasks |= {task.token: task for task in submitted}
        return submitted

    def _wait_for(self, active: list[_Submitted]) -> None:
        """Wait until all tasks of a batch have returned or all runs have ended. Cancel the tasks that remain."""
        returned: list[_Submitted] = []
        pause = PAUSE_SECONDS
        try:
            while active and self.waiting:
                deadline = time.monotonic() + pause
                newly_returned = {task: None for task in active if task.wait(deadline)}
                active = [task for task in active if task not in newly_returned]
                returned += newly_returned

                start = time.monotonic()
                self._report_ended_runs()
                if active:
                    active += self._replace(returned)
                # The disk may be shared with a whole cluster, so at most about a tenth of the time is spent on it.
                pause = max(PAUSE_SECONDS, 10 * (time.monotonic() - start))
        finally:
            # Tasks that have just finished their last run need a moment to return.
            deadline = time.monotonic() + PAUSE_SECONDS
            for task in active:
                if not task.wait(deadline):
                    task.cancel()

    def _replace(self, returned: list[_Submitted]) -> list[_Submitted]:
        """Submit the unfinished runs of the `returned` tasks again, and return the new tasks.

        A task only stays in `returned` while other processes, such as its dying worker, lock its unfinished runs. A
        replacement that has made no progress is not replaced in turn: its runs wait for the next batch.
        """
        waiting = set(self.waiting)
        unfinished = list(dict.fromkeys(folder for task in returned for folder in task.folders if folder in waiting))
        seconds = _checkpointed_seconds(unfinished)

        def deserves_replacement(task: _Submitted) -> bool:
            if waiting.isdisjoint(task.folders):
                return False
            before = task.checkpoints
            return before is None or any(seconds.get(folder) != before[folder] for folder in task.folders)

        returned[:] = filter(deserves_replacement, returned)
        replacements = []
        # An error, as from a full queue, must not end the active tasks. The next batch deals with it.
        with suppress(RunError):
            listed = {folder for task in returned for folder in task.folders}
            free = _recover_free_runs([folder for folder in unfinished if folder in listed])
            free_set = set(free)
            n_returned = len(returned)
            returned[:] = [task for task in returned if free_set.isdisjoint(task.folders)]
            if free:
                replacements = self._submit(free, jobs=n_returned - len(returned))
        for task in replacements:
            task.checkpoints = seconds
        return replacements

    def _report_ended_runs(self) -> None:
        for folder in [folder for folder in self.waiting if _is_settled_and_unlocked(folder, self.until)]:
            self.waiting.remove(folder)
            self.on_ended(folder)

    def _give_up(self) -> RunError:
        """Mark the waiting runs whose tasks were lost as killed, each with its own reason. Return the error to raise.

        A task may list many runs. Its end only concerns the run that it was simulating, or else its first one.
        """
        token_by_run = {folder: token_in(folder) for folder in self.waiting}
        task_by_first_run = {task.folders[0]: task for task in self.tasks.values()}
        reasons = {}
        for folder in self.waiting:
            facts = RunFolder(folder).read_run()
            ended_in_run = self.tasks.get(token_by_run[folder])
            first_task = task_by_first_run.get(folder)
            if facts["status"] in ("interrupted", "failed") and facts.get("error"):
                reasons[folder] = facts["error"]
                continue
            if ended_in_run:
                reasons[folder] = ended_in_run.error or "its time ended before the first checkpoint"
            elif first_task and first_task.error and first_task.token not in token_by_run.values():
                reasons[folder] = first_task.error
            else:
                continue
            # A run that no task has started stays waiting.
            statuses = ("running", "interrupted", "killed", *(["waiting"] if ended_in_run else []))
            _update_if_unlocked(folder, statuses, status="killed", error=f"its task was lost ({reasons[folder]})")

        example, reason = next(iter(reasons.items()), (self.waiting[0], "no task has reached it"))
        return RunError(
            f"{len(self.waiting)} runs made no progress in two attempts, such as {example.name}: {reason}\nThe others"
            " have ended. Repeat the sweep to try these again"
        )


def _has_no_slurm_jobs() -> bool:
    """Return whether Slurm confirms that this user has no job in any partition."""
    command = ["squeue", "--noheader", "--all", "--user", str(user())]
    try:
        return not subprocess.run(command, capture_output=True, timeout=60, check=True).stdout.strip()
    except (OSError, subprocess.SubprocessError):
        return False


class _Submitted:
    """A task on the executor.

    Attributes:
        folders: its runs, in the order in which it tries them.
        token: that of its `Task`.
        checkpoints: for the replacement of another task, the `_checkpointed_seconds` at its submission.
        error: why the task was lost, or why its worker was unsuitable.
    """

    def __init__(self, future: Any, folders: Sequence[Path], token: str) -> None:
        self.folders = folders
        self.token = token
        self.checkpoints: Mapping[Path, float] | None = None
        self.error = ""
        self._future = future
        # `result()` blocks if a future has no `done()`, and with submitit even for some seconds after a lost job.
        self._reader = threading.Thread(target=self._read_result, daemon=True)

    def _read_result(self) -> None:
        try:
            self.error = self._future.result()
        except BaseException as error:  # Every executor has its own errors for lost workers.
            self.error = f"{type(error).__name__}: {str(error).strip()}"

    def wait(self, deadline: float) -> bool:
        """Wait for the task until `time.monotonic()` reaches the deadline. Return whether the task has returned."""
        if self._reader.ident is None:
            while hasattr(self._future, "done") and not self._future.done():
                if time.monotonic() >= deadline:
                    return False
                time.sleep(_POLL_SECONDS)
            self._reader.start()
        self._reader.join(max(deadline - time.monotonic(), 0))
        return not self._reader.is_alive()

    def cancel(self) -> None:
        with suppress(Exception):
            self._future.cancel()


def _is_of_submitit(executor: Executor) -> bool:
    """Return whether an executor is one of submitit's, without importing this optional package."""
    submitit = sys.modules.get("submitit")
    return submitit is not None and isinstance(executor, submitit.Executor)


def _shares_of_tasks(folders: list[Path], jobs: int) -> list[list[Path]]:
    """Return the runs of each task, where `jobs` is the number of tasks.

    With fewer tasks than runs, every task lists all runs, from a different starting point, and locks prevent duplicate
    work. With one task per run, or on a disk without locks, the runs are dealt out in turn.
    """
    if jobs == len(folders) or not can_lock(folders[0].parent):
        return [folders[k::jobs] for k in range(jobs)]
    # With 4 runs and 2 tasks, the orders are 0, 1, 2, 3 and 2, 3, 0, 1.
    starts = [k * len(folders) // jobs for k in range(jobs)]
    return [folders[start:] + folders[:start] for start in starts]


def _was_tried(folder: Path) -> bool:
    return RunFolder(folder).read_run()["status"] != "waiting" or (folder / TASK_FILE).exists()


def _is_settled_and_unlocked(folder: Path, until: Until | None) -> bool:
    """Return whether a run has its result, and its worker has written its last file and released the lock."""
    return RunFolder(folder).read_run()["status"] != "running" and is_settled(folder, until) and is_abandoned(folder)


def _recover_free_runs(folders: Sequence[Path]) -> list[Path]:
    """Return the runs that have not ended, and that no process has locked.

    If such a run is still marked as running, it has lost its worker, and is marked as interrupted.
    """
    return [folder for folder in folders if _update_if_unlocked(folder, ("running",), status="interrupted")]


def _update_if_unlocked(folder: Path, if_status_in: Sequence[str], **facts: Any) -> bool:
    """Write `facts` into the `run.json` of a free run, if its status is one of `if_status_in`.

    A run is free if it has not ended, and no other process has locked it. Return whether it is free, even if its
    status is another one and nothing was written.
    """
    with claim(folder) as state:
        if state is not State.ACQUIRED:
            return False
        files = RunFolder(folder)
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
