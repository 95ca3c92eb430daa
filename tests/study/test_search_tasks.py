"""An executor gets a whole open search as one task, and a repeated study takes its stored outcome."""

import json
import shutil
import threading
from concurrent.futures import Future
from pathlib import Path
from unittest import mock

import pytest
import torch
from support.launching import launch, needs_mpi

import fedsim
from fedsim.errors import Stopped
from fedsim.runtime.play import play
from fedsim.scenario import load
from fedsim.study.searches import in_worker, open_search

pytestmark = pytest.mark.slow

STUDY = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "data_seed": "each",
    "baselines": ["extra", "decentralized_sgd"],
    "select": {"to": "distance=1e-2", "cost": "communications", "trials": 3, "seeds": [7, 8]},
    "schedule": {"horizon": 30},
}
SINGLE = STUDY | {"baselines": ["extra"], "data_seed": 0}
METHOD = """
import importlib
from dataclasses import dataclass

from fedsim.algorithms.sgd import DecentralizedSGD

@dataclass(frozen=True)
class Mine(DecentralizedSGD):
    async def start(self, x0, f, rng):
        return await super().start(x0 + importlib.import_module("shift_" + "of_start").SHIFT, f, rng)
"""


class Death(BaseException):
    """Ends a task as a kill does."""


class Queue:
    """An executor that only does its tasks when the caller waits, and keeps the number of tasks at each wait."""

    def __init__(self):
        self.waits, self._tasks = [], []

    def submit(self, function, task):
        future = Future()
        future.done = self._wait
        self._tasks.append((future, function, task))
        return future

    def _wait(self):
        self.waits += [len(self._tasks)] if self._tasks else []
        while self._tasks:
            future, function, task = self._tasks.pop(0)
            try:
                future.set_result(function(task))
            except Death:
                future.set_exception(OSError("the host is down"))
        return True


@pytest.fixture
def started(monkeypatch):
    """The names of the runs that have started. The test may put an exception under the number of a start."""

    class Starts(list):
        errors = None

    def counted(prepared, folder, *arguments, **options):
        starts.append(folder.name)
        if error := starts.errors.get(len(starts)):
            raise error
        return play(prepared, folder, *arguments, **options)

    starts = Starts()
    starts.errors = {}
    monkeypatch.setattr("fedsim.study.single_run.play", counted)
    return starts


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    return fedsim.run(STUDY, folder=tmp_path_factory.mktemp("alone"))


def outcome(study):
    cells = [(run.folder.name, run.facts["cell"], run.digest) for run in study.cells]
    return cells, study.facts["select"]["choices"], study.digest, study.tuning.digest


@pytest.mark.long
@pytest.mark.parametrize(("jobs", "waits"), [(None, [2, 2]), (1, [1, 1])])
def test_a_study_waits_once_for_its_searches_and_once_for_its_reported_runs(alone, tmp_path, jobs, waits):
    """The progress counts every run, and no file of the tasks stays."""
    queue, calls = Queue(), []
    study = fedsim.sweep(STUDY, folder=tmp_path, executor=queue, jobs=jobs, progress=lambda *call: calls.append(call))
    assert outcome(study) == outcome(alone)
    assert all(choice["confirmed_on"] for choice in study.facts["select"]["choices"][:1])
    assert queue.waits == waits
    assert [call[1] for call in calls] == [*range(1, len(study.cells) + 1)]
    assert calls[-1][2] == len(study.cells)
    assert calls[-1][3]["best"].keys() == {"extra", "decentralized_sgd"}
    assert not [*tmp_path.rglob(".tasks-*"), *tmp_path.rglob(".shipment-*")]


def test_a_killed_task_loses_only_its_current_run(alone, tmp_path, started):
    """Three kills in a row are no reason to give up, since runs have ended in between."""
    started.errors |= {3: Death(), 5: Death(), 7: Death()}
    study = fedsim.sweep(STUDY, folder=tmp_path, executor=Queue(), jobs=1)
    assert outcome(study) == outcome(alone)
    assert len(started) == len(set(started)) + 3


def test_a_run_that_kills_every_task_ends_the_study_with_its_reason(tmp_path, started):
    """The study stays readable, and a later call continues it."""
    started.errors |= dict.fromkeys(range(3, 9), Death())
    with pytest.raises(fedsim.RunError, match=r"2 runs made no progress in two attempts.*OSError: the host is down"):
        fedsim.sweep(SINGLE, folder=tmp_path, executor=Queue())
    assert [run.status for run in fedsim.load(tmp_path).tuning.runs] == ["finished", "finished", "killed", "waiting"]
    started.errors.clear()
    assert fedsim.sweep(SINGLE, folder=tmp_path, executor=Queue()).status == "finished"


@pytest.mark.long
def test_long_cells_keep_their_seeds_in_separate_tasks(alone, tmp_path, monkeypatch):
    """Both searches return, and each of their cells then has two tasks."""
    monkeypatch.setattr(in_worker, "LONG_CELL_SECONDS", 1e-4)
    queue = Queue()
    assert outcome(fedsim.sweep(STUDY, folder=tmp_path, executor=queue)) == outcome(alone)
    assert queue.waits[:3] == [2, 2, 4]


class Threads:
    """An executor that cannot cancel its tasks. They take turns, as in a worker with several threads."""

    def __init__(self):
        self.threads, self.has_two_tasks = [], threading.Event()

    def submit(self, function, task):
        future = Future()
        future.set_running_or_notify_cancel()
        self.threads.append(threading.Thread(target=lambda: future.set_result(function(task)), daemon=True))
        self.threads[-1].start()
        if len(self.threads) == 2:
            self.has_two_tasks.set()
        return future


def test_the_second_seed_is_submitted_while_the_first_one_is_active(tmp_path, monkeypatch):
    """A run of hours would otherwise hold up the other seeds of its cell."""
    executor, waits = Threads(), []

    def long(*arguments, **options):
        waits.append(executor.has_two_tasks.wait(60))
        return play(*arguments, **options)

    monkeypatch.setattr("fedsim.study.single_run.play", long)
    monkeypatch.setattr(in_worker, "LONG_CELL_SECONDS", 0.05)
    study = fedsim.sweep(SINGLE, overrides=["select.trials=1"], folder=tmp_path, executor=executor)
    assert (waits, study.status) == ([True] * 3, "finished")


def test_a_task_starts_no_further_run_after_its_command_has_stopped(tmp_path, monkeypatch):
    """The command is stopped during the third run."""
    executor, has_stopped, starts = Threads(), threading.Event(), []

    def slow(*arguments, **options):
        starts.append(1)
        assert len(starts) < 3 or has_stopped.wait(60)
        return play(*arguments, **options)

    def stop(*_):
        if len(starts) == 3:
            raise Stopped

    monkeypatch.setattr("fedsim.study.single_run.play", slow)
    monkeypatch.setattr("fedsim.study.searches.handover._SearchWork._report_trials", stop)
    with pytest.raises(Stopped):
        fedsim.sweep(SINGLE, folder=tmp_path, executor=executor)
    has_stopped.set()
    executor.threads[0].join(60)
    assert len(starts) == 3


def test_an_error_of_the_question_reaches_the_caller_from_a_task(tmp_path):
    """Only the results show that the metric is missing."""
    with pytest.raises(fedsim.InputError, match="did not record 'speed'"):
        fedsim.sweep(SINGLE, select={"metric": "speed", "trials": 2}, folder=tmp_path, executor=Queue())


def test_searches_on_other_clusters_share_their_runs_in_one_task(tmp_path, started):
    """The trials of the second panel are those of the first one, with new times."""
    cluster = {"compute": {"gradient_seconds": 0.01}, "links": {"upload": 100}}
    panels = {"cluster": cluster, "report": {"cluster.links.upload": [1, 100]}}
    study = fedsim.sweep(SINGLE | panels, overrides=["select.seeds=1"], folder=tmp_path, executor=Queue())
    assert 2 * len(started) == len(study.cells)


@pytest.mark.long
def test_a_repeated_study_loads_no_cell_and_proposes_none(alone, tmp_path, started):
    """It does so again if a stored outcome is damaged, or if the question has changed."""
    shutil.copytree(alone.folder, tmp_path / "study")
    queue = Queue()

    def n_proposals(**changes):
        with mock.patch.object(open_search, "next_cell", wraps=open_search.next_cell) as propose:
            study = fedsim.sweep(STUDY, folder=tmp_path / "study", executor=queue, **changes)
        assert changes or outcome(study) == outcome(alone)
        return propose.call_count

    with mock.patch.object(load, "variants_of", wraps=load.variants_of) as read:
        assert (n_proposals(), queue.waits) == (0, [])
    assert read.call_count == 4  # Variants and template are read before and after the survey of the problem.
    next(tmp_path.glob("study/tuning/searches/*")).write_text("{")
    assert (n_proposals() > 0, started) == (True, [])
    assert n_proposals(seeds=2) == 0
    assert n_proposals(select=STUDY["select"] | {"trials": 2}) > 0


@pytest.mark.long
@pytest.mark.parametrize("executor", [None, Queue()], ids=["here", "executor"])
def test_no_outcome_outlasts_a_file_that_custom_code_loads(tmp_path, monkeypatch, executor):
    """All trials are repeated, although their names stay."""
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(METHOD)
    task = SINGLE | {"baselines": [], "algorithm": {"kind": "mine.py:Mine"}, "select": {"metric": "loss", "trials": 2}}

    def digests(shift):
        Path("shift_of_start.py").write_text(f"SHIFT = {shift}\n")
        return {run.digest for run in fedsim.sweep(task, folder="study", executor=executor).cells}

    assert digests(1).isdisjoint(digests(20))


@pytest.mark.long
@pytest.mark.parametrize("executor", [None, Queue()], ids=["here", "executor"])
def test_no_outcome_keeps_a_failed_trial(tmp_path, started, executor):
    """`resume` and a repeated call try it again, and then have the result of a study without the error."""
    started.errors |= {3: RuntimeError("no answer"), 4: RuntimeError("no answer")}
    failed = fedsim.sweep(SINGLE, folder=tmp_path / "study", executor=executor)
    assert [run.outcome for run in failed.tuning.runs].count("failed") == 1
    again = fedsim.sweep(SINGLE, folder=failed.folder, executor=executor) if executor else fedsim.resume(failed.folder)
    assert outcome(again) == outcome(fedsim.run(SINGLE, folder=tmp_path / "plain"))


@pytest.mark.long
def test_a_search_with_the_objects_of_a_script_is_one_task_and_builds_each_problem_once(tmp_path):
    """Its runs have the data seeds 7 and 8, and the reported one 0. The command builds each once, to compare them."""

    class Net(torch.nn.Linear):
        def forward(self, x):
            return super().forward(x).tanh()

    torch.manual_seed(0)
    x = torch.randn(40, 3)
    task = SINGLE | {"problem": fedsim.Network(Net(3, 2), (x, (x[:, 0] > 0).long())), "data_seed": "each"}
    task |= {"select": {"metric": "loss", "trials": 3, "seeds": [7, 8], "curves": False}, "schedule": {"horizon": 2}}
    queue = Queue()
    with (
        mock.patch.object(open_search, "finalists", lambda selected, _: [selected]),
        mock.patch.object(fedsim.Network, "problem", autospec=True, side_effect=fedsim.Network.problem) as build,
    ):
        study = fedsim.sweep(task, folder=tmp_path / "queue", executor=queue)
        assert [call.args[2] for call in build.call_args_list] == [7, 8, 7, 8, 0, 0]
        assert outcome(study) == outcome(fedsim.run(task, folder=tmp_path / "here"))
    assert queue.waits == [1, 1]


@pytest.mark.long
def test_workers_give_the_same_search(alone, tmp_path, monkeypatch):
    """Two local workers share the runs of each batch."""
    monkeypatch.setenv("FEDSIM_CORES", "2")
    assert outcome(fedsim.run(STUDY, folder=tmp_path)) == outcome(alone)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_dask_gives_the_same_search(alone, tmp_path):
    """The cluster is real, and listens on the loopback address."""
    from distributed import Client

    local = {"host": "127.0.0.1", "dashboard_address": None, "scheduler_kwargs": {"dashboard": False}}
    with Client(n_workers=1, threads_per_worker=1, **local) as client:
        assert outcome(fedsim.sweep(STUDY, folder=tmp_path, executor=client)) == outcome(alone)


@pytest.mark.long
@needs_mpi
def test_two_ranks_give_the_same_search(alone, tmp_path):
    """The second job takes the stored outcomes."""
    (tmp_path / "run.yaml").write_text(json.dumps(STUDY))
    for _ in range(2):
        done = launch("mpi", 2, "sweep", "run.yaml", "--folder", tmp_path / "two", "--no-plot", cwd=tmp_path)
        assert done.returncode == 0, done.stderr[-3000:]
        assert outcome(fedsim.load(tmp_path / "two")) == outcome(alone)


@pytest.mark.long
def test_a_study_with_custom_code_repeats_removed_trials(tmp_path, monkeypatch):
    """Neither the stored outcome nor the earlier list of trials may rely on them."""
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(METHOD)
    Path("shift_of_start.py").write_text("SHIFT = 1\n")
    task = SINGLE | {"baselines": [], "algorithm": {"kind": "mine.py:Mine"}, "select": {"metric": "loss", "trials": 2}}
    first = outcome(fedsim.sweep(task, folder="study"))
    Path("study/tuning/trials.jsonl").unlink()
    assert outcome(fedsim.sweep(task, folder="study")) == first
