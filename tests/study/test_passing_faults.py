"""A fault of the machine is never the result of a run."""

import errno
import itertools
import pickle
import random
import threading
from concurrent.futures import Future

import pytest
import torch

import fedsim
from fedsim.engine.rounds.run import Rounds
from fedsim.errors import RunError
from fedsim.parallel import machine
from fedsim.results.folder import RunFolder
from fedsim.study.execution import worker_pool
from fedsim.study.execution.pending import simulate_folder

BASE = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "decentralized_sgd"},
    "schedule": {"horizon": 6},
}
GRID = BASE | {"sweep": {"algorithm.eta": [0.001, 0.01, 0.05]}, "select": {"metric": "distance", "seeds": 1}}
SEARCH = BASE | {
    "topology": {"file": "graph.txt"},
    "sweep": {"algorithm.eta": {"log_uniform": [0.001, 10]}},
    "select": {"metric": "distance", "seeds": 1, "trials": 6, "generation": 3, "halving": {"round": [2]}},
}
FAULTS = {
    "memory": MemoryError,
    "memory of the GPU": lambda: torch.OutOfMemoryError("CUDA out of memory"),
    "GPU": lambda: RuntimeError("CUDA error: uncorrectable ECC error encountered"),
    "full disk": lambda: OSError(errno.ENOSPC, "No space left on device"),
    "lost mount": lambda: OSError(errno.ESTALE, "Stale file handle"),
}


class Inline:
    """An executor that calls each task at once. It loses a task if `is_lost()`."""

    def __init__(self, is_lost=lambda: False):
        self.is_lost = is_lost
        self.sizes = []

    def submit(self, function, *arguments):
        future = Future()
        self.sizes.append(len(pickle.dumps(arguments)))
        try:
            if self.is_lost():
                raise ConnectionError("the host is down")
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future


@pytest.fixture(autouse=True)
def in_this_process(monkeypatch, tmp_path):
    def play(folders, ended, until, families):
        for folder in folders:
            simulate_folder(folder, until=until)
            ended(folder)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedsim.study.execution.driver.play_all", play)


def failing(patch, owner, name, is_due, fault):
    """Let a method raise a fault whenever `is_due(self)`."""
    method = getattr(owner, name)

    def call(self, *arguments, **options):
        if is_due(self):
            raise fault()
        return method(self, *arguments, **options)

    patch.setattr(owner, name, call)


@pytest.mark.parametrize(
    ("fault", "executor"),
    [
        pytest.param(fault, executor, marks=[pytest.mark.slow] * ((row + column) % 2))
        for row, fault in enumerate(FAULTS)
        for column, executor in enumerate([None, Inline()])
    ],
)
def test_nothing_is_selected_while_a_run_is_missing(fault, executor, monkeypatch):
    """The best cell fails on this machine. The command fails, the folder says so, and the next command selects it."""
    with monkeypatch.context() as patch:
        failing(patch, Rounds, "advance", lambda runner: runner._algorithm.eta == 0.05, FAULTS[fault])
        with pytest.raises(RunError, match=r"1 (of 3 runs are missing|runs made no progress)"):
            fedsim.sweep(GRID, folder="study", executor=executor)
    incomplete = fedsim.load("study")
    assert (incomplete.status, incomplete.facts["select"]["choices"]) == ("interrupted", [])
    assert any("1 of 3 runs are interrupted" in note for note in fedsim.compare("study/tuning").attrs["notes"])
    (choice,) = fedsim.sweep(GRID, folder="study", executor=executor).facts["select"]["choices"]
    assert choice["cell"] == {"algorithm.eta": 0.05}


@pytest.mark.slow
def test_an_unknown_error_only_counts_if_it_repeats(monkeypatch):
    """After a single one, the cell has its result."""
    calls = itertools.count()
    failing(monkeypatch, Rounds, "advance", lambda _: next(calls) == 17, lambda: KeyError("rare"))
    assert {run.status for run in fedsim.sweep(GRID, folder="study").cells} == {"finished"}


def outcome(study):
    runs = [(run.facts["cell"], run.status, run.facts.get("pruned_at"), run.digest) for run in study.cells]
    return runs, study.facts["select"]["choices"], study.digest


@pytest.mark.long
def test_a_search_with_random_faults_ends_like_an_undisturbed_one(tmp_path, monkeypatch):
    """Each kind of fault comes at seeded moments, and the command is repeated until it succeeds."""
    graph = tmp_path / "graph.txt"
    graph.write_text("0 1\n1 2\n2 3\n3 0\n")
    expected = outcome(fedsim.sweep(SEARCH, folder="undisturbed"))
    for seed, kind in enumerate([*FAULTS, "disk at any file", "missing file", "lost job"]):
        chance = random.Random(seed)
        happened = []

        def is_due(_=None, rate=0.5 if kind == "lost job" else 0.2, chance=chance, happened=happened):
            is_now = len(happened) < 5 and chance.random() < rate
            happened += [True] * is_now
            return is_now

        def remove_file(_, is_due=is_due):
            if is_due() and graph.exists():
                graph.rename("away")

        with monkeypatch.context() as patch:
            if kind in FAULTS:
                failing(patch, Rounds, "advance", is_due, FAULTS[kind])
            if kind == "disk at any file":
                failing(patch, RunFolder, "write_run", is_due, FAULTS["full disk"])
            if kind == "missing file":
                failing(patch, Rounds, "advance", remove_file, None)
            executor = Inline(is_due) if kind == "lost job" else None
            for _ in range(6):
                try:
                    study = fedsim.sweep(SEARCH, folder=kind, executor=executor)
                    break
                except fedsim.FedsimError:
                    study = None
                finally:
                    if not graph.exists():
                        (tmp_path / "away").rename(graph)
        assert happened, kind
        assert outcome(study) == expected, kind


@pytest.mark.slow
def test_a_sweep_for_gpus_is_submitted_without_one(monkeypatch):
    """The submitter never asks for a device. A worker without one leaves its runs missing."""
    problem = {"kind": "module", "model": "softmax", "data": {"kind": "iris"}}
    scenario = GRID | {"problem": problem, "engine": {"device": "cuda"}, "select": {"metric": "loss", "seeds": 1}}
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    executor = Inline()
    with pytest.raises(RunError, match="finds no CUDA device"):
        fedsim.sweep(scenario, folder="study", executor=executor)
    assert len(executor.sizes) == 6
    with pytest.raises(fedsim.InputError, match="finds no CUDA device"):
        fedsim.sweep(scenario, folder="local")


def test_workers_take_the_visible_gpus_in_turn(monkeypatch):
    """By default, there is one for each GPU, and a new one takes the GPU of a lost one."""

    class Worker:
        returncode = None

        def __init__(self, gpu):
            self.gpu = gpu

        def __enter__(self):
            return self

        def __exit__(self, *_):
            pass

    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5,2,7")
    monkeypatch.delenv("FEDSIM_CORES")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 3)
    monkeypatch.setattr(worker_pool, "free_cores", lambda: 64)
    monkeypatch.setattr(worker_pool, "_worker", Worker)
    gpus = machine.visible_gpus()
    assert worker_pool._most_workers(gpus) == 3
    pool = worker_pool.Pool()
    workers = [pool.start_worker(gpus) for _ in range(3)]
    workers[1].returncode = -9
    assert [worker.gpu for worker in (*workers, pool.start_worker(gpus))] == ["5", "2", "7", "2"]


@pytest.mark.long
def test_objects_are_written_once_and_waiting_jobs_are_cancelled():
    """The first job simulates all runs. The second one never starts, and the tasks are small."""

    class Busy(Inline):
        waiting = Future()

        def submit(self, function, *arguments):
            return self.waiting if self.sizes else super().submit(function, *arguments)

    x = torch.randn(400, 50)
    problem = fedsim.Network(torch.nn.Linear(50, 2), (x, (x[:, 0] > 0).long()))
    executor = Busy()
    timer = threading.Timer(60, executor.waiting.set_result, [""])
    timer.start()
    axes = {"algorithm.eta": [0.01, 0.02, 0.03]}
    study = fedsim.sweep(BASE, problem=problem, sweep=axes, folder="study", executor=executor, jobs=2)
    timer.cancel()
    assert study.status == "finished"
    assert executor.waiting.cancelled()
    assert executor.sizes[0] < x.nbytes / 20
