"""Searches with Optuna: their result depends neither on the workers nor on interruptions."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
from support.forked import interpreter

import fedsim
from fedsim.errors import InputError
from fedsim.scenario.grid import Range, edge_descriptions, from_command_line
from fedsim.scenario.load import load_study

SEARCH = {
    "name": "searched",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "decentralized_sgd"},
    "schedule": {"horizon": 9},
    "variants": {"D-SGD": {}, "tracking": {"algorithm.kind": "gradient_tracking"}},
    "sweep": {"algorithm.eta": {"log_uniform": [0.001, 10]}, "start.kind": ["normal", "common_normal"]},
    "select": {"metric": "distance", "seeds": 1, "trials": 8, "generation": 4, "halving": {"round": [2, 4]}},
}

DASK_WORKER = """
import asyncio, sys
from distributed import Worker

async def serve():
    async with Worker(sys.argv[1], nthreads=1, host="127.0.0.1", dashboard=False) as worker:
        await worker.finished()

asyncio.run(serve())
"""


@pytest.fixture(scope="module", autouse=True)
def in_this_process():
    """New workers for every step of a search take seconds. With `FEDSIM_CORES=2`, the tests start them."""
    from fedsim.study.execution.pending import simulate_folder
    from fedsim.study.execution.worker_pool import free_cores, play_all

    def play(folders, ended, until, families):
        if free_cores() > 1:
            return play_all(folders, ended, until, families)
        for folder in folders:
            simulate_folder(folder, until=until)
            ended(folder)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedsim.study.execution.driver.play_all", play)
        yield


def outcome(study):
    """Return all proposals, statuses, digests and choices."""
    runs = [(run.facts["cell"], run.status, run.facts.get("pruned_at"), run.digest) for run in study.cells]
    return runs, study.facts["select"]["choices"], study.digest


def selecting(**keys):
    return SEARCH | {"select": SEARCH["select"] | keys}


@pytest.fixture(scope="module")
def searched(tmp_path_factory, in_this_process):
    return fedsim.sweep(SEARCH, folder=tmp_path_factory.mktemp("search"))


@pytest.mark.slow
def test_every_variant_has_the_same_budget_and_the_best_third_continues(searched):
    """Of four cells, the two best at round 2 reach round 4, and the best of these ends like an ordinary run."""
    assert searched.status == searched.tuning.status == "finished"
    for choice in searched.facts["select"]["choices"]:
        runs = [run for run in searched.tuning.runs if run.facts["of"] == choice["variant"]]
        assert choice["cells"] == len({repr(run.facts["cell"]) for run in runs}) == 8
        for generation in (runs[:4], runs[4:]):
            by_value = sorted(generation, key=lambda run: run.metrics["distance"][2])
            assert [run.facts.get("pruned_at") for run in by_value[2:]] == [{"round": 2}] * 2
            best, second = sorted(by_value[:2], key=lambda run: run.metrics["distance"][4])
            assert (best.status, second.status, len(second.metrics)) == ("finished", "pruned", 5)
            assert not (second.folder / "checkpoint").exists()
        finished = [run for run in runs if run.status == "finished"]
        assert choice["cell"] == min(finished, key=lambda run: run.metrics["distance"].iloc[-1]).facts["cell"]
    assert fedsim.run(best.folder / "scenario.yaml", folder=searched.folder / "alone").digest == best.digest


def test_a_repeated_search_needs_neither_runs_nor_optuna(searched, monkeypatch):
    """Proposals are saved, and pruned runs do not continue."""

    def times_of_writing():
        files = [*searched.folder.rglob("run.json"), searched.folder / "tuning" / "trials.jsonl"]
        return {file: file.stat().st_mtime_ns for file in files}

    before = outcome(searched), times_of_writing()
    monkeypatch.setitem(sys.modules, "optuna", None)
    calls = []
    again = fedsim.sweep(SEARCH, folder=searched.folder, progress=lambda *call: calls.append(call))
    assert (outcome(again), times_of_writing()) == before
    assert calls[-1][:3] == ("cells", 18, 18)
    assert calls[-1][3]["best"] == {c["variant"]: (c["cell"], c["value"]) for c in again.facts["select"]["choices"]}
    with pytest.raises(InputError, match="a search needs Optuna"):
        fedsim.sweep(SEARCH, folder=searched.folder.with_name("without"))


@pytest.mark.long
def test_the_sampler_moves_towards_good_values_and_pruned_runs_can_return(tmp_path):
    """The second generation has step sizes beyond the best one of the first. Without halving, all cells end."""
    one = SEARCH | {"variants": None, "sweep": {"algorithm.eta": {"log_uniform": [1e-6, 0.1]}}}
    select = {"metric": "distance", "seeds": 1, "trials": 6, "generation": 6}
    fedsim.sweep(one | {"select": select | {"halving": {"gradients_per_node": [2]}}}, folder=tmp_path)
    study = fedsim.sweep(one | {"select": select | {"trials": 12}}, folder=tmp_path)
    steps = [run.facts["cell"]["algorithm.eta"] for run in study.tuning.runs]
    assert {run.status for run in study.tuning.runs} == {"finished"}
    assert sum(step > max(steps[:6]) for step in steps[6:]) >= 2


@pytest.mark.slow
def test_a_small_space_is_tried_completely_and_once(tmp_path):
    """No cell is proposed twice, also if there are more trials than cells."""
    select = {"to": "distance=1e-2", "cost": "round", "seeds": 1, "trials": 20, "generation": 4}
    axes = {"algorithm.eta": [0.01, 0.1], "problem.dim": {"integers": [2, 4]}}
    study = fedsim.sweep(SEARCH | {"variants": None, "sweep": axes, "select": select}, folder=tmp_path)
    assert sorted(tuple(run.facts["cell"].values()) for run in study.tuning.runs) == [
        (eta, dim) for eta in (0.01, 0.1) for dim in (2, 3, 4)
    ]


def test_values_near_the_end_of_a_range_are_marked():
    """The outer 5 % count, on the scale of the range. Narrow ranges keep more digits."""
    axes = {"eta": Range("log_uniform", 0.001, 10)}
    assert [edge_descriptions({"eta": eta}, axes) for eta in (0.0015, 0.002, 7.0)] == [
        ["eta near its lower end 0.001"], [], ["eta near its upper end 10"]
    ]  # fmt: skip
    assert Range("uniform", 0.999, 0.9999).rounded(0.99912345) == 0.999123
    assert from_command_line(["a.b=log_uniform:0.1,1"]) == ([], {"a.b": {"log_uniform": [0.1, 1]}})


@pytest.mark.parametrize(
    ("scenario", "message"),
    [
        (SEARCH | {"select": {"metric": "loss", "seeds": 1}}, "is a range, which needs a search"),
        (selecting(trials=None), "select.generation: is for a search"),
        (selecting(halving={"round": [4, 2]}), "increasing budgets"),
        (selecting(halving={"round": [9]}), "runs end at round = 9"),
        (selecting(metric=None, to="distance=1", cost="round"), "select.halving: does not go with to"),
        (selecting(at={"seconds": 1}), "real seconds cannot be repeated"),
        (SEARCH | {"sweep": {"algorithm.eta": {"uniform": [1, 0]}}}, "Give a lower and a higher number"),
        (SEARCH | {"sweep": {"algorithm.eta": {"log_uniform": [0, 1]}}}, "Give numbers above 0"),
        (SEARCH | {"sweep": {"algorithm.eta": {"uniform": [-1, 3]}}}, "greater than 0"),
        (SEARCH | {"sweep": {"algorithm.etta": {"uniform": [1, 3]}}}, "did you mean 'eta'"),
        (SEARCH | {"report": {"topology.n": {"integers": [3, 5]}}}, "a range for a search"),
    ],
)
def test_wrong_searches_are_errors_before_the_first_run(scenario, message):
    """The ends of each range are checked, too."""
    with pytest.raises(InputError, match=message):
        load_study(scenario)


def test_the_cells_of_a_search_have_no_numbers(tmp_path):
    """`--cell` names the other ways to a cluster."""
    with pytest.raises(InputError, match="--on slurm"):
        fedsim.sweep(SEARCH, folder=tmp_path, cell=0)


@pytest.mark.slow
@pytest.mark.long
def test_two_workers_give_the_same_search(searched, tmp_path, monkeypatch):
    """The built-in pool pauses and continues runs in any of its processes."""
    monkeypatch.setenv("FEDSIM_CORES", "2")
    assert outcome(fedsim.sweep(SEARCH, folder=tmp_path)) == outcome(searched)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_dask_gives_the_same_search_although_a_worker_is_killed(searched, tmp_path):
    """The cluster is real, and listens on the loopback address."""
    from distributed import Client, LocalCluster

    local = {"host": "127.0.0.1", "dashboard_address": None, "scheduler_kwargs": {"dashboard": False}}
    with ExitStack() as on_exit:
        cluster = on_exit.enter_context(LocalCluster(n_workers=0, **local))
        client = on_exit.enter_context(Client(cluster))
        for _ in range(2):
            worker = subprocess.Popen([interpreter(), "-c", DASK_WORKER, cluster.scheduler_address])
            on_exit.enter_context(worker)
            on_exit.callback(worker.kill)
        client.wait_for_workers(2, timeout=100)
        victim = next(iter(client.run(os.getpid).values()))

        def kill(name, ended, total, row):
            if ended == 1:
                os.kill(victim, signal.SIGKILL)

        study = fedsim.sweep(SEARCH, folder=tmp_path, executor=client, progress=kill)
        assert victim not in client.run(os.getpid).values()
    assert outcome(study) == outcome(searched)


IN_ONE_PROCESS = """
import json, sys, fedsim, fedsim.study.execution.driver as driver
from fedsim.study.execution.pending import simulate_folder
driver.play_all = lambda folders, ended, until, _: [simulate_folder(folder, until=until) for folder in folders]
fedsim.sweep(json.loads(sys.argv[1]), folder=sys.argv[2])
"""


@pytest.mark.slow
def test_three_kills_do_not_change_the_search(searched, tmp_path):
    """The process is killed in the first step, after the first halving, and in the second generation."""
    for started in (3, 8, 12):
        with subprocess.Popen([interpreter(), "-c", IN_ONE_PROCESS, json.dumps(SEARCH), tmp_path]) as process:
            while len(list(tmp_path.glob("tuning/*/metrics.*"))) < started:
                assert process.poll() is None
                time.sleep(0.002)
            process.kill()
        time.sleep(0.2)
        assert fedsim.load(tmp_path).status != "finished"
    assert outcome(fedsim.resume(tmp_path)) == outcome(searched)
