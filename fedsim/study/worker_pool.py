"""Runs in parallel: one worker process per free core, which imports once and simulates one run after another."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import astuple, dataclass, field
from itertools import chain
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import IO, Any, NamedTuple

from fedsim.errors import RunError, Stopped
from fedsim.parallel.machine import free_cores, prepare, visible_gpus
from fedsim.parallel.signals import stopped_on_sigterm
from fedsim.results.folder import RunFolder
from fedsim.results.result import Result
from fedsim.study.forks import Fork, may_fork
from fedsim.study.pending import State, Until, Waiting, claim, is_settled
from fedsim.study.shipment import Shipment, shipped
from fedsim.study.siblings import Family
from fedsim.system.processes import GROUP, pipes_to_parent

LONG_WAIT_SECONDS = 20.0
"""Seconds of remaining work from which new processes are worth their start, which takes a few seconds each."""
# Number of problems, topologies and rates that a worker keeps for its next runs.
MOST_CACHED_OBJECTS = 8

Worker = subprocess.Popen[bytes] | Fork
Ended = Callable[[Path], None]
Families = Mapping[Path, Sequence[Path]]


def should_parallelise(seconds: float, n_done: int, n_waiting: int) -> bool:
    """Return whether several processes would save time, given that the `n_done` finished runs took `seconds`."""
    if n_done <= 0 or n_waiting <= 1 or free_cores() <= 1:
        return False
    remaining_seconds = seconds / n_done * n_waiting
    return remaining_seconds > LONG_WAIT_SECONDS


class Pool(ExitStack):
    """Workers that stay alive between calls of `play_all`, with what they have built, until this context ends."""

    def __init__(self) -> None:
        super().__init__()
        self.idle: list[Worker] = []
        self._gpus: dict[Worker, str] = {}

    def start_worker(self, gpus: Sequence[str]) -> Worker:
        """Start a worker on the least used of the `gpus`, and return it. The worker sees no other GPU."""
        gpus_of_live_workers = [gpu for worker, gpu in self._gpus.items() if worker.returncode is None]
        gpu = min(gpus, key=gpus_of_live_workers.count, default="")  # empty if the runs use no GPU
        worker = self.enter_context(_worker(gpu))
        self._gpus[worker] = gpu
        return worker


def play_all(
    folders: Sequence[Path],
    ended: Ended | None = None,
    until: Until | None = None,
    families: Families | None = None,
    pool: Pool | None = None,
) -> None:
    """Simulate the pending runs in these folders, up to `until`. The `run.json` of each run contains its outcome.

    If the machine ends a run, for example because memory is short, the run is repeated alone after all others. After
    SIGTERM or Ctrl-C, all workers save a checkpoint and exit before this function returns.

    Args:
        folders: the folders of the runs.
        ended: function that is called with the folder of each run that has ended.
        until: the budget at which the runs pause, if any.
        families: for each run, the similar runs whose rounds can be computed together with it. A worker that does so
            gets the other runs of this family next.
        pool: workers to use and to keep for the next call (default: new ones). They are only stopped if a run must be
            repeated.

    Raises:
        Stopped: this process has received SIGTERM.
        RunError: the workers of some runs were killed twice. The other runs have ended.
    """
    lost = _attempt_runs(folders, ended, until, families or {}, existing_pool=pool)
    if lost and pool:
        # Stop the idle workers, because the repetition may need their memory.
        pool.close()
        pool.idle.clear()
    lost_again = _attempt_runs(lost, ended, until, families={}, n_workers=1, is_last_attempt=True)
    _raise_if_killed(lost_again, n_runs=len(folders))


def _raise_if_killed(lost_twice: Sequence[Path], n_runs: int) -> None:
    """Raise a `RunError` if the workers of some of these runs were killed in the last attempt."""
    killed = [folder for folder in lost_twice if RunFolder(folder).read_run()["status"] == "killed"]
    if killed:
        raise RunError(
            f"{len(killed)} of {n_runs} runs were killed twice, the second time while no other run was active"
            f" ({killed[0].name}: {RunFolder(killed[0]).read_run()['error']}). The others have ended."
            " `fedsim resume` repeats these"
        )


def _next_run(
    waiting: Waiting[Path],
    families: Families,
    own_family: Sequence[Path],
    families_of_other_workers: Iterable[Sequence[Path]],
) -> tuple[Path, Sequence[Path]]:
    """Take the next run for a worker. Return it with its family: the runs that the worker may compute together.

    A family is reserved for its worker. In order of preference, the worker gets:

    1. a run of its `own_family`, which it keeps;
    2. a run that is not reserved, whose waiting relatives in `families` become its new family;
    3. a run that another worker has reserved, which it simulates alone.
    """
    reserved_by_others = set(chain.from_iterable(families_of_other_workers))
    folder = waiting.take(preferred=own_family, avoided=reserved_by_others)
    if folder in reserved_by_others:
        return folder, [folder]
    if folder in own_family:
        return folder, own_family
    waiting_siblings = [other for other in families.get(folder, ()) if other in waiting]
    return folder, [folder, *waiting_siblings]


def _attempt_runs(
    folders: Sequence[Path],
    on_ended: Ended | None,
    until: Until | None,
    families: Families,
    *,
    existing_pool: Pool | None = None,
    n_workers: int | None = None,
    is_last_attempt: bool = False,
) -> list[Path]:
    """Simulate the runs in worker processes, and return the folders of those that were left without a result.

    Args:
        on_ended: called with the folder of each run that needs no further attempt.
        until: the budget at which the runs pause, if any.
        families: for each run, the similar runs whose rounds can be computed together with it.
        existing_pool: workers that stay alive after this call. By default, new ones are started and stopped.
        n_workers: the number of workers. By default, each run gets one, up to the limit of the machine.
        is_last_attempt: whether `on_ended` is also called for the runs without a result.
    """
    if not folders:
        return []
    gpus = _gpus_for(folders)
    if n_workers is None:
        n_workers = min(_most_workers(gpus), len(folders))
    # The workers read the user's code from a temporary file in this folder. They need no Python objects.
    folder_for_code = folders[0].parent
    # `nullcontext` leaves an existing pool open at the end, whereas a new one is closed.
    pool_context = nullcontext(existing_pool) if existing_pool else Pool()
    with (
        stopped_on_sigterm("stopped by a signal, after a checkpoint of every active run"),
        shipped(folder_for_code, objects={}) as users_code,
        pool_context as pool,
    ):
        _start_missing_workers(pool, n_workers, gpus)
        dispatcher = _Dispatcher(Waiting(folders), pool, gpus, families, until, users_code)
        lost = dispatcher.attempt_all(on_ended, is_last_attempt)
    return lost


def _start_missing_workers(pool: Pool, n_workers: int, gpus: Sequence[str]) -> None:
    """Start workers until the pool has at least `n_workers` idle ones."""
    n_missing = max(0, n_workers - len(pool.idle))
    pool.idle += [pool.start_worker(gpus) for _ in range(n_missing)]


class _Request(NamedTuple):
    """A run for a worker to simulate. It is sent as one line with a JSON list."""

    folder: str
    until: Any  # None, or a cost and its amount at which the run pauses
    similar_folders: list[str]  # the runs that the worker may compute together
    code_file_and_hash: Sequence[str]  # the user's code


class Answer(NamedTuple):
    """A worker's reply to a request. If it computes similar runs together, it gets the rest of their family next."""

    worker: Worker
    state: State
    computes_runs_together: bool


@dataclass
class _Dispatcher:
    """Gives the waiting runs to the idle workers of a pool.

    Attributes:
        code: the user's code for the workers.
        busy: the run that each worker simulates.
        reserved: the runs that share a stack of rounds in each worker.
        lost: the runs that a worker has left without a result.
    """

    waiting: Waiting[Path]
    pool: Pool
    gpus: Sequence[str]
    families: Families
    until: Until | None
    code: Shipment
    busy: dict[Worker, Path] = field(default_factory=dict)
    reserved: dict[Worker, Sequence[Path]] = field(default_factory=dict)
    lost: list[Path] = field(default_factory=list)
    answers: SimpleQueue[Answer] = field(default_factory=SimpleQueue)

    def attempt_all(self, on_ended: Ended | None, is_last_attempt: bool) -> list[Path]:
        """Let the workers simulate all waiting runs, and return the folders of those that were left without a result.

        `on_ended` is called with the folder of each run that needs no further attempt.
        """
        with _terminate_workers_on_error(self.busy):
            for folder in self.attempted_runs():
                has_result = folder not in self.lost
                if on_ended and (has_result or is_last_attempt):
                    on_ended(folder)
        return self.lost

    def attempted_runs(self) -> Iterator[Path]:
        """Keep all workers busy, and yield each run's folder when its attempt is over, with or without a result.

        A run without a result is added to `lost` first. A run that another command has locked is not yielded, but tried
        again.
        """
        while self.waiting or self.busy:
            while self.waiting and self.pool.idle:
                self._assign_run(self.pool.idle.pop())
            try:
                # The wait has a timeout, because Windows handles Ctrl-C only between waits.
                worker, state, computes_runs_together = self.answers.get(timeout=1.0)
            except Empty:
                continue
            # `_assign_run` has reserved similar runs for this worker, in case it can compute them in one batch. If it
            # does not, other workers may have them.
            if not computes_runs_together:
                del self.reserved[worker]
            folder = self._take_back_run(worker, state)  # This puts a locked run back into `waiting`.
            if state is not State.HELD_BY_OTHER:
                yield folder

    def _assign_run(self, worker: Worker) -> None:
        """Send the next run to an idle worker. A thread puts its answer into the queue.

        The worker also gets the run's family: similar runs that it may compute together, and which are reserved for it.
        """
        last_family = self.reserved.pop(worker, ())
        folder, family = _next_run(self.waiting, self.families, last_family, self.reserved.values())
        self.busy[worker] = folder
        self.reserved[worker] = family
        request = _Request(
            folder=str(folder),
            until=self.until,
            similar_folders=list(map(str, family)),
            code_file_and_hash=astuple(self.code),
        )
        threading.Thread(target=_ask, args=(worker, request, self.answers), daemon=True).start()

    def _take_back_run(self, worker: Worker, state: State) -> Path:
        """Make a worker idle again after its answer, or replace it if it has died. Return the folder of its run.

        `state` says what happened when the worker tried to lock the run:

        - `ACQUIRED`: it has attempted the run. If there is no result, the run is added to `lost`.
        - `HELD_BY_OTHER`: another command holds the lock, so the run returns to `waiting`.
        - `ENDED`: the run had ended before.
        """
        folder = self.busy.pop(worker)
        has_died = worker.returncode is not None
        if has_died:
            _note_death(folder, worker)
            idle_worker = self.pool.start_worker(self.gpus)
        else:
            idle_worker = worker
        was_attempted = state is State.ACQUIRED
        was_left_without_result = was_attempted and not is_settled(folder, self.until)
        if was_left_without_result:
            self.lost.append(folder)
        self.pool.idle.append(idle_worker)
        self.waiting.requeue_if_held(folder, state)
        return folder


def _gpus_for(folders: Sequence[Path]) -> list[str]:
    """Return the GPUs that the workers of these runs take in turn. There are none if all runs use the CPU."""
    gpus = visible_gpus()
    if gpus and any(Result(folder).settings["engine"]["device"] != "cpu" for folder in folders):
        return gpus
    return []


def _most_workers(gpus: Sequence[str]) -> int:
    """Return the largest number of workers: one for each free core, but at most one for each GPU if the runs use GPUs.

    If the user sets the environment variable `FEDSIM_CORES`, `free_cores` returns its value, and GPUs set no limit.
    """
    if gpus and "FEDSIM_CORES" not in os.environ:
        return min(len(gpus), free_cores())
    return free_cores()


@contextmanager
def _terminate_workers_on_error(busy: Mapping[Worker, Path]) -> Iterator[None]:
    """On any exception, ask all busy workers at once to stop, so that each has the most time for its checkpoint."""
    try:
        yield
    except BaseException:
        for worker in busy:
            _stop(worker)
        raise


def main() -> None:
    """Run a worker: for each `_Request` on standard input, simulate its run, and print one line as the answer.

    A request also names the run's family: similar runs that may be computed in one batch. The answer has two integers:
    the `State` of the run, and 1 if the worker uses such a batch, or else 0.
    """
    # `_lines_of_parent` reads `requests` in a thread. This is a duplicate of the standard input, because Windows cannot
    # load libraries while a thread reads the original.
    requests, answers = pipes_to_parent()
    cached_objects = dict[str, Any]()
    family = Family([], cached_objects)  # empty until the first request
    prepare()  # This fixes the settings of the process, such as its number of threads.
    for line in _lines_of_parent(requests):
        if len(cached_objects) > MOST_CACHED_OBJECTS:
            cached_objects.clear()  # The worker keeps only a few problems, topologies and rates for its next runs.
        request = _Request(*json.loads(line))
        if request.similar_folders != family.folders:
            family.close()
            family = Family(request.similar_folders, cached_objects)
        try:
            state = _simulate_request(request, family)
        except Stopped:
            return
        answers.write(b"%d %d\n" % (state, family.computes_runs_together))
        answers.flush()


def _simulate_request(request: _Request, family: Family) -> State:
    """Load the user's code that a request names, simulate the requested run, and return the run's state."""
    pause_at = request.until and tuple(request.until)  # None, or (cost, amount), which JSON has turned into a list
    users_code = Shipment(*request.code_file_and_hash)
    with users_code.opened():
        return family.simulate(request.folder, pause_at)


def _lines_of_parent(pipe: IO[bytes]) -> Iterator[bytes]:
    """Yield the lines that the parent process writes into a pipe.

    The pipe closes if the parent exits. This process then sends itself SIGTERM, upon which an active run saves a
    checkpoint and stops.
    """
    lines: SimpleQueue[bytes | None] = SimpleQueue()

    def read() -> None:
        """Queue all lines, and None as the mark of their end. Then stop the active run, which SIGTERM does."""
        for line in pipe:
            lines.put(line)
        lines.put(None)
        signal.raise_signal(signal.SIGTERM)

    threading.Thread(target=read, daemon=True).start()
    while (line := lines.get()) is not None:
        yield line


def _note_death(folder: Path, worker: Worker) -> None:
    """Write how the process of a run ended, unless another command has locked the run in the meantime."""
    error = f"its process {_cause_of_death(worker.wait())}"
    files = RunFolder(folder)
    with claim(folder) as state:
        if state is State.ACQUIRED:
            files.write_run({**files.read_run(), "status": "killed", "error": error})


def _cause_of_death(exit_code: int) -> str:
    """Return the words for how a process has ended. A negative code is the signal that has killed it."""
    if exit_code >= 0:
        return f"ended with code {exit_code}"
    name = signal.Signals(-exit_code).name
    hint = ", possibly because memory ran out" if name == "SIGKILL" else ""
    return f"was killed ({name}){hint}"


@contextmanager
def _worker(gpu: str) -> Iterator[Worker]:
    """Start a worker process, and stop it at the end. If `gpu` is not empty, the worker only sees this GPU."""
    # `may_fork` is false on a machine with GPUs, so a fork needs no `gpu`.
    process = Fork(main) if may_fork() else _start_interpreter(gpu)
    with process as worker:
        try:
            yield worker
        finally:
            _stop(worker)
            worker.wait()


def _start_interpreter(gpu: str) -> subprocess.Popen[bytes]:
    """Start a worker in a new Python interpreter. If `gpu` is not empty, the worker only sees this GPU."""
    environment = os.environ | ({"CUDA_VISIBLE_DEVICES": gpu} if gpu else {})
    return subprocess.Popen(
        [sys.executable, "-m", "fedsim.study.worker_pool"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=environment,
        start_new_session=True,  # keeps Ctrl-C away from the worker
        creationflags=GROUP,  # does the same on Windows
    )


def _stop(worker: Worker) -> None:
    """Ask a worker to save a checkpoint and exit, by closing its input. Windows has no suitable signal."""
    assert worker.stdin
    # The worker may have exited before it has read everything.
    with suppress(OSError):
        worker.stdin.close()


def _ask(worker: Worker, request: _Request, answers: SimpleQueue[Answer]) -> None:
    """Send a run to a worker process, wait for its answer, and put the answer into the queue."""
    assert worker.stdin
    assert worker.stdout
    # The worker may have been killed between two runs, or asked to stop.
    with suppress(OSError, ValueError):
        worker.stdin.write(json.dumps(request).encode() + b"\n")
        worker.stdin.flush()
    line = worker.stdout.readline()
    has_died = not line  # Only a closed pipe gives not even a line break.
    if has_died:
        worker.wait()  # This sets its `returncode`, by which the dispatcher notices the death.
    answers.put(_parse_answer(worker, line))


def _parse_answer(worker: Worker, line: bytes) -> Answer:
    """Return the answer in a line of two integers that a worker has printed. The line is empty if the worker died."""
    if not line.strip():
        # The worker may have died before or after the end of its run. The state `ACQUIRED` means "attempted", and makes
        # the dispatcher look for a result in the run's folder.
        return Answer(worker, State.ACQUIRED, computes_runs_together=False)
    state, computes_runs_together = map(int, line.split())
    return Answer(worker, State(state), bool(computes_runs_together))


if __name__ == "__main__":
    main()
