"""Sweeps on executors, and sweeps over the Python objects of a script."""

import gc
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
import torch
from support.forked import interpreter

import fedsim
from fedsim.algorithms.sgd import DecentralizedSGD
from fedsim.errors import InputError, RunError
from fedsim.results.folder import RunFolder
from fedsim.runtime.play import play
from fedsim.scenario.fingerprint import fingerprint

BASE = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.1},
    "schedule": {"horizon": 6},
}
GRID = BASE | {"sweep": {"algorithm.eta": [0.01, 0.02, 0.05]}}


@dataclass
class Inline:
    """An executor that calls each task at once, and loses the first ones."""

    lost: int = 0
    tasks: int = 0

    def submit(self, function, *arguments):
        future, self.tasks = Future(), self.tasks + 1
        if self.tasks <= self.lost:
            future.set_exception(OSError("the host is down"))
        else:
            future.set_result(function(*arguments))
        return future


def network(seed=0, **keys):
    torch.manual_seed(seed)
    x = torch.randn(40, 3)
    return fedsim.Network(torch.nn.Linear(3, 2), (x, (x[:, 0] > 0).long()), **keys)


@pytest.mark.slow
def test_lost_tasks_are_submitted_again_but_not_for_ever(tmp_path):
    """After two attempts without progress, the error gives the executor's reason, and a later call continues."""
    with pytest.raises(RunError, match=r"3 runs made no progress in two attempts.*OSError: the host is down"):
        fedsim.sweep(GRID, folder=tmp_path, executor=Inline(lost=6))
    executor = Inline(lost=2)
    study = fedsim.sweep(GRID, folder=tmp_path, executor=executor, jobs=2)
    assert executor.tasks == 4
    assert study.runs[2].digest == fedsim.run(BASE, overrides=["algorithm.eta=0.05"], folder=tmp_path / "one").digest


class Death(BaseException):
    """Ends a task as a kill does: the run cannot record it."""


class Mortal:
    """An executor that calls each task at once, and reports how it has died."""

    def submit(self, function, *arguments):
        future = Future()
        try:
            future.set_result(function(*arguments))
        except Death as death:
            future.set_exception(OSError(*death.args))
        return future


@pytest.mark.slow
@pytest.mark.parametrize("jobs", [None, 1, 2])
def test_a_killed_run_shows_its_own_reason(tmp_path, monkeypatch, jobs):
    """Two runs kill their tasks in different ways. Neither gets the other's reason, nor that of an earlier call."""
    deaths = {}

    def play_or_die(prepared, folder, *arguments, **options):
        if reason := deaths.get(prepared.scenario.cell["algorithm.eta"]):
            files = RunFolder(folder)
            files.write_run(files.read_run() | {"status": "running"})
            raise Death(reason)
        return play(prepared, folder, *arguments, **options)

    monkeypatch.setattr("fedsim.study.single_run.play", play_or_die)
    for deaths in ({0.02: "no memory", 0.05: "host down"}, {0.02: "preempted", 0.05: "segfault"}):
        with pytest.raises(RunError, match=f"2 runs made no progress.*such as eta-0.02.*: OSError: {deaths[0.02]}"):
            fedsim.sweep(GRID, folder=tmp_path, executor=Mortal(), jobs=jobs)
        runs = fedsim.load(tmp_path).runs
        assert runs[1].facts["error"] == f"its task was lost (OSError: {deaths[0.02]})"
        if jobs == 1 and deaths[0.05] == "segfault":  # The only task never gets past the other run.
            assert "preempted" not in str(runs[2].facts.get("error"))
        else:
            assert runs[2].facts["error"] == f"its task was lost (OSError: {deaths[0.05]})"
        assert runs[0].status == "finished"


@pytest.mark.slow
@pytest.mark.parametrize("jobs", [None, 2])
def test_a_lost_task_is_replaced_while_its_batch_is_active(tmp_path, jobs):
    """The first task stays in the queue until the lost second one has been submitted again."""
    futures, events = [], []

    def end_first_task(event):
        events.append(event)
        if not futures[0].done():
            futures[0].set_result("")

    class Executor:
        def submit(self, function, task):
            futures.append(future := Future())
            if len(futures) == 2:
                future.set_exception(OSError("the host is down"))
            elif len(futures) > 2:
                future.set_result(function(task))
                if len(futures) == (jobs or 3) + 1:
                    end_first_task("replaced")
            return future

    timer = threading.Timer(20, end_first_task, ["gave up"])
    timer.start()
    study = fedsim.sweep(GRID, folder=tmp_path, executor=Executor(), jobs=jobs)
    timer.cancel()
    assert events == ["replaced"]
    assert study.status == "finished"
    assert not list(tmp_path.glob("*/.task"))


@pytest.mark.long
@pytest.mark.parametrize("is_queue_full", [False, True])
def test_a_failing_replacement_waits_for_the_next_batch(tmp_path, is_queue_full):
    """It is not submitted over and over, and the active task is not cancelled."""
    active, n_tasks = Future(), []

    class Executor:
        def submit(self, function, task):
            if active.done():
                return Inline().submit(function, task)
            n_tasks.append(1)
            if len(n_tasks) == 1:
                threading.Timer(2, active.set_result, [""]).start()
                return active
            if is_queue_full and len(n_tasks) > 2:
                raise OSError("too many jobs")
            return Inline(lost=1).submit(function, task)

    assert fedsim.sweep(GRID, folder=tmp_path, executor=Executor(), jobs=2).status == "finished"
    assert len(n_tasks) == 3
    assert not active.cancelled()


def test_threads_are_no_executor(tmp_path):
    """They would share the global random generators."""
    with ThreadPoolExecutor() as threads, pytest.raises(InputError, match="Use ProcessPoolExecutor"):
        fedsim.sweep(GRID, folder=tmp_path, executor=threads)


@pytest.mark.long
@pytest.mark.parametrize("executor", [None, Inline()], ids=["here", "executor"])
def test_the_keys_of_objects_are_tuned(tmp_path, executor):
    """Each cell equals the run of objects that were made with its values, also if the variants weigh differently."""
    server = {
        "topology": {"kind": "server", "n": 3},
        "algorithm": {"kind": "fedavg", "optimiser": {"kind": "sgd", "step": 0.1}},
    }
    sections = BASE | {"problem": network(), "variants": {"ring": {"algorithm": DecentralizedSGD(eta=1.0)}}}
    axes = {"algorithm.eta": [0.01, 0.3], "problem.l2": [0.5]}
    sections["variants"] |= {"server": server | {"sweep": {"algorithm.optimiser.step": [0.01, 0.3]}}}
    study = fedsim.sweep(
        **sections, sweep=axes, select={"metric": "loss", "seeds": 1}, folder=tmp_path / "all", executor=executor
    )
    assert study.facts["select"]["choices"][0]["cell"] == {"algorithm.eta": 0.3, "problem.l2": 0.5}
    alone = fedsim.run(BASE, problem=network(l2=0.5), algorithm=DecentralizedSGD(eta=0.3), folder=tmp_path / "ring")
    assert study.runs[0].digest == alone.digest
    server["algorithm"] = {"kind": "fedavg", "optimiser": {"kind": "sgd", "step": 0.3}}
    assert (
        study.runs[1].digest
        == fedsim.run(BASE | server, problem=network(weights="uniform"), folder=tmp_path / "s").digest
    )


@pytest.mark.long
def test_runs_are_reused_only_for_equal_objects(tmp_path):
    """The same network, also a new object or a used one, needs no run. Other data need new runs."""

    def folders(problem):
        return [run.folder for run in fedsim.sweep(GRID, problem=problem, folder=tmp_path).runs]

    used = network()
    first = folders(used)
    assert folders(network()) == folders(used) == first
    assert not set(folders(network(seed=1))) & set(first)
    # Only an unfinished sweep needs its objects.
    run = fedsim.resume(tmp_path).runs[0]
    RunFolder(run.folder).write_run(run.facts | {"status": "interrupted"})
    with pytest.raises(InputError, match=r"repeat its call of fedsim\.sweep"):
        fedsim.resume(tmp_path)


@pytest.mark.slow
def test_a_search_chooses_among_objects(tmp_path):
    """The objects of an axis are numbered in tables."""
    axes = {"problem": [network(l2=3.0), network()], "algorithm.eta": {"uniform": [0.1, 0.2]}}
    select = {"metric": "loss", "seeds": 1, "trials": 4, "generation": 2}
    study = fedsim.sweep(BASE, algorithm=DecentralizedSGD(eta=1.0), sweep=axes, select=select, folder=tmp_path)
    assert study.facts["select"]["choices"][0]["cell"]["problem"] == "Network 2"


@pytest.mark.parametrize(
    ("axes", "message"),
    [
        ({"algorithm.etta": [1]}, "did you mean 'eta'"),
        ({"algorithm.eta": [-1]}, "greater than 0"),
        ({"problem.l3": [1]}, "problem.l3: unknown key"),
    ],
)
def test_wrong_keys_of_objects_are_errors(tmp_path, axes, message):
    """Their values are checked like those of a file."""
    with pytest.raises(InputError, match=message):
        fedsim.sweep(BASE, problem=network(), algorithm=DecentralizedSGD(eta=1.0), sweep=axes, folder=tmp_path)


def test_fingerprints_see_code_and_what_it_uses():
    """A class of a notebook keeps its hash when its cell runs again, unless its code or a global value has changed."""

    def of(factor, operator="*"):
        cell = {"__name__": "__main__", "np": np}
        code = f"F = {factor}\nclass A:\n def __init__(self): super().__init__(); self.s = {{'a', 'b'}}\n"
        exec(code + f" def f(self, x): return [np.abs(y) {operator} F for y in x]", cell)
        return fingerprint(cell["A"]())

    assert of(2) == of(2) != of(3) != of(3, "+")
    assert fingerprint(sys.stdout) != fingerprint(sys.stdout)


SCRIPT = """
import sys, torch, fedsim
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

def main():
    class Net(torch.nn.Linear):
        def forward(self, x):
            return super().forward(x).tanh()

    torch.manual_seed(0)
    x = torch.randn(40, 3)
    problem = fedsim.Network(Net(3, 2), (x, (x[:, 0] > 0).long()))
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        study = fedsim.sweep(%r, problem=problem, folder=sys.argv[1], executor=pool if sys.argv[1] == "pool" else None)
    print(study.digest, [run.folder.name for run in study.runs])

if __name__ == "__main__":
    main()
"""


@pytest.mark.long
def test_a_class_of_a_script_reaches_other_processes(tmp_path):
    """A process pool gives the digests of one process, and another call of the script finds the same folders."""
    (tmp_path / "script.py").write_text(SCRIPT % GRID)
    lines = [[sys.executable, "script.py", "pool"], [interpreter(), "script.py", "here"]]
    pool, here = (subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, check=True) for line in lines)
    assert pool.stdout == here.stdout
    assert "None" not in pool.stdout


HOOK = """
import os, signal
from pathlib import Path

def hook(run, now, horizon, row):
    log = Path(__file__).with_name("seen.txt")
    with log.open("a") as file:
        print(now, file=file)
    if now == 3 and len(log.read_text().split()) == 4:
        os.kill(os.getpid(), signal.SIGUSR2)
"""


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_job_of_submitit_continues_after_its_time_limit(tmp_path, monkeypatch):
    """The signal that announces the limit saves a checkpoint, from which the next job continues with the hooks."""
    import submitit

    from fedsim.runtime.user_hooks import hooks

    monkeypatch.chdir(tmp_path)
    Path("signals.py").write_text(HOOK)
    scenario = BASE | {"schedule": {"horizon": 300}, "sweep": {"algorithm.eta": [0.01]}}
    with hooks(["signals.py:hook"]):
        study = fedsim.sweep(scenario, folder="out", executor=submitit.LocalExecutor("logs"))
    assert len(list(Path("logs").glob("*_result.pkl"))) == 2
    assert [float(now) for now in Path("seen.txt").read_text().split()] == list(range(301))
    assert study.digest == fedsim.sweep(scenario, folder="here", executor=Inline()).digest
    assert signal.getsignal(signal.SIGUSR2) == signal.SIG_DFL
    assert "FEDSIM_HOOKS" not in os.environ
    gc.collect()  # submitit never waits for its processes, and the warning about them would fail a later test.


def test_fingerprints_see_the_values_in_functions_that_a_package_makes(monkeypatch):
    """Functions with one name differ by the numbers in their closures and defaults."""
    package = ModuleType("installed_package")
    monkeypatch.setitem(sys.modules, package.__name__, package)
    exec("def make(a, b): return lambda x, b=b: a * x + b", vars(package))
    hashes = [fingerprint(package.make(a, b)) for a, b in [(0.1, 2), (0.1, 2), (0.5, 2), (0.1, 3)]]
    assert hashes[0] == hashes[1]
    assert len(set(hashes)) == 3


def test_fingerprints_see_the_code_of_cached_functions(monkeypatch):
    """The hash depends on the body of a script's cached function, and not on the content of its cache."""

    def of(factor, n_calls=0):
        script = ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", script)
        exec(f"import functools\n@functools.cache\ndef helper(x): return {factor} * x", vars(script))
        for x in range(n_calls):
            script.helper(x)
        return fingerprint(script.helper)

    assert of(2) == of(2, n_calls=3) != of(3)
