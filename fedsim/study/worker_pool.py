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
from dataclasses import astuple
from functools import partial
from itertools import chain
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import IO, Any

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

LONG = 20.0
"""Seconds of remaining work from which new processes are worth their start, which takes a few seconds each."""
# Number of problems, topologies and rates that a worker keeps for its next runs.
KEPT = 8

Worker = subprocess.Popen[bytes] | Fork
Ended = Callable[[Path], None]
Families = Mapping[Path, Sequence[Path]]
Answer = tuple[Worker, State, bool]  # The last value says whether the worker has a stack for the run's family.


def should_parallelise(seconds: float, done: int, waiting: int) -> bool:
    """Return whether several processes would save time, judging by the duration of the finished runs."""
    return done > 0 and waiting > 1 and free_cores() > 1 and seconds / done * waiting > LONG


class Pool(ExitStack):
    """Workers that stay alive between calls of `play_all`, with what they have built, until this context ends."""

    def __init__(self) -> None:
        super().__init__()
        self.idle: list[Worker] = []
        self._gpus: dict[Worker, str] = {}

    def started(self, gpus: Sequence[str]) -> Worker:
        """Return a new worker. It only sees the one of these GPUs that has the fewest workers."""
        used = [gpu for worker, gpu in self._gpus.items() if worker.returncode is None]
        gpu = min(gpus, key=used.count, default="")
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
    SIGTERM or Ctrl-C, all workers save a checkpoint and exit before this function returns. If a worker has a
    stack for the rounds of one of the `families`, it gets the other runs of this family next.

    Raises:
        Stopped: this process has received SIGTERM.
        RunError: the workers of some runs were killed twice. The other runs have ended.
    """
    lost = _play_in_parallel(folders, ended, until, families or {}, final=False, kept=pool)
    if lost and pool:
        # Idle workers hold memory, which the repetition may need.
        pool.close()
        pool.idle.clear()
    lost = _play_in_parallel(lost, ended, until, {}, final=True)
    lost = [folder for folder in lost if RunFolder(folder).read_run()["status"] == "killed"]
    if lost:
        raise RunError(
            f"{len(lost)} of {len(folders)} runs were killed twice, the second time while no other run was active"
            f" ({lost[0].name}: {RunFolder(lost[0]).read_run()['error']}). The others have ended."
            " `fedsim resume` repeats these"
        )


def _next_run(
    waiting: Waiting[Path], families: Families, family: Sequence[Path], other_families: Iterable[Sequence[Path]]
) -> tuple[Path, Sequence[Path]]:
    """Take the next run for a worker, preferably of its last `family`. Return it with those that share its stack."""
    of_others = set(chain.from_iterable(other_families))
    folder = waiting.take(family, of_others)
    # A run of another worker's family is simulated alone. A run of a new family brings its waiting siblings.
    if folder in of_others:
        return folder, [folder]
    if folder in family:
        return folder, family
    return folder, [folder, *(other for other in families.get(folder, ()) if other in waiting)]


def _play_in_parallel(
    folders: Sequence[Path],
    ended: Ended | None,
    until: Until | None,
    families: Families,
    final: bool,
    kept: Pool | None = None,
) -> list[Path]:
    """Return the folders of the runs that are still missing. The `final` attempt has one worker, and ends them all."""
    if not folders:
        return []
    gpus = _gpus_for(folders)
    count = 1 if final else min(_most_workers(gpus), len(folders))
    waiting = Waiting(folders)
    busy = dict[Worker, Path]()
    lost = list[Path]()
    answers = SimpleQueue[Answer]()
    reserved = dict[Worker, Sequence[Path]]()  # the runs that share a stack of rounds in each worker
    message = "stopped by a signal, after a checkpoint of every active run"
    with (
        stopped_on_sigterm(message),
        shipped(folders[0].parent, {}) as code,
        nullcontext(kept) if kept else Pool() as pool,
        _terminate_workers_on_error(busy),
    ):
        free = pool.idle
        free += [pool.started(gpus) for _ in range(count - len(free))]
        # Give a run to every free worker, then handle one answer. A worker that has died is replaced.
        while waiting or busy:
            while waiting and free:
                worker = free.pop()
                folder, family = _next_run(waiting, families, reserved.pop(worker, ()), reserved.values())
                busy[worker] = folder
                reserved[worker] = family
                question = [str(folder), until, list(map(str, family)), astuple(code)]
                threading.Thread(target=_ask, args=(worker, question, answers), daemon=True).start()
            try:
                worker, state, has_stack = answers.get(timeout=1.0)  # Windows handles Ctrl-C between two waits only
            except Empty:
                continue
            folder = busy.pop(worker)
            if not has_stack:
                del reserved[worker]
            if worker.returncode is not None:
                _note_death(folder, worker)
                worker = pool.started(gpus)
            if state is State.FREE and not is_settled(folder, until):
                lost.append(folder)
            free.append(worker)
            waiting.note(folder, state)
            # A lost run is only reported as ended after its final attempt.
            if ended and state is not State.HELD and (final or folder not in lost):
                ended(folder)
    return lost


def _gpus_for(folders: Sequence[Path]) -> list[str]:
    """Return the GPUs that the workers of these runs take in turn. There are none if all runs use the CPU."""
    gpus = visible_gpus()
    if gpus and any(Result(folder).settings["engine"]["device"] != "cpu" for folder in folders):
        return gpus
    return []


def _most_workers(gpus: Sequence[str]) -> int:
    if gpus and "FEDSIM_CORES" not in os.environ:
        return min(len(gpus), free_cores())
    return free_cores()


@contextmanager
def _terminate_workers_on_error(busy: Mapping[Worker, Path]) -> Iterator[None]:
    """If this process must stop, stop all workers at the same time, so that each has as much time as possible."""
    try:
        yield
    except BaseException:
        for worker in busy:
            _stop(worker)
        raise


def main() -> None:
    """Run a worker: read folders line by line from standard input, simulate their runs, and print each `State`."""
    # On Windows, libraries cannot be loaded while a thread reads the standard input itself.
    questions, answers = pipes_to_parent()
    shared = dict[str, Any]()
    family = Family([], shared)
    prepare()
    for line in _lines_of_parent(questions):
        if len(shared) > KEPT:
            shared.clear()
        folder, until, folders, code = json.loads(line)
        if folders != family.folders:
            family.close()
            family = Family(folders, shared)
        try:
            with Shipment(*code).opened():
                # JSON has turned the pair `until` into a list.
                state = family.simulate(folder, until and tuple(until))
        except Stopped:
            return
        answers.write(b"%d %d\n" % (state, family.has_stack))
        answers.flush()


def _lines_of_parent(pipe: IO[bytes]) -> Iterator[bytes]:
    """Yield the lines of a pipe. If the parent process exits, it closes, and the run ends at a checkpoint."""
    lines: SimpleQueue[bytes | None] = SimpleQueue()

    def read() -> None:
        for line in pipe:
            lines.put(line)
        lines.put(None)
        signal.raise_signal(signal.SIGTERM)

    threading.Thread(target=read, daemon=True).start()
    while (line := lines.get()) is not None:
        yield line


def _note_death(folder: Path, worker: Worker) -> None:
    """Write how the process of a run ended, unless another command has locked the run in the meantime."""
    code = worker.wait()
    signal_name = signal.Signals(-code).name if code < 0 else ""
    if signal_name:
        how = f"was killed ({signal_name})"
    else:
        how = f"ended with code {code}"
    if signal_name == "SIGKILL":
        memory_hint = ", possibly because memory ran out"
    else:
        memory_hint = ""
    files = RunFolder(folder)
    with claim(folder) as state:
        if state is State.FREE:
            files.write_run({**files.read_run(), "status": "killed", "error": f"its process {how}{memory_hint}"})


@contextmanager
def _worker(gpu: str) -> Iterator[Worker]:
    """Start a worker process, and stop it at the end. If `gpu` is not empty, a new interpreter only sees this GPU."""
    start = partial(subprocess.Popen, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
    command = [sys.executable, "-m", "fedsim.study.worker_pool"]
    environment = os.environ | ({"CUDA_VISIBLE_DEVICES": gpu} if gpu else {})
    with Fork(main) if may_fork() else start(command, env=environment, creationflags=GROUP) as worker:
        try:
            yield worker
        finally:
            _stop(worker)
            worker.wait()


def _stop(worker: Worker) -> None:
    """Ask a worker to save a checkpoint and exit, by closing its input. Windows has no suitable signal."""
    assert worker.stdin
    # The worker may have exited before it has read everything.
    with suppress(OSError):
        worker.stdin.close()


def _ask(worker: Worker, question: list[Any], answers: SimpleQueue[Answer]) -> None:
    """Let a worker simulate the run of a folder, and put its answer into the queue. A killed worker does not answer."""
    assert worker.stdin
    assert worker.stdout
    # The worker may have been killed between two runs, or asked to stop.
    with suppress(OSError, ValueError):
        worker.stdin.write(json.dumps(question).encode() + b"\n")
        worker.stdin.flush()
    answer = worker.stdout.readline()
    if not answer:
        worker.wait()
    # A worker that has died leaves its run free.
    state, has_stack = map(int, answer.split() or (State.FREE, False))
    answers.put((worker, State(state), bool(has_stack)))


if __name__ == "__main__":
    main()
