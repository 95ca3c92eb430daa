"""Sweeps: cells equal single runs, are reused, and continue after a kill. Variants are tuned on separate seeds."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import yaml
from filelock import FileLock
from support.forked import interpreter
from typer.testing import CliRunner

import fedsim
from fedsim.cli.main import app
from fedsim.errors import InputError, RunError
from fedsim.report.page import html
from fedsim.scenario.load import load_study
from fedsim.study.execution.driver import simulate
from fedsim.study.execution.pending import simulate_folder, write_pending_run
from fedsim.study.execution.worker_pool import free_cores, play_all
from fedsim.study.sweep import counts, numbered
from fedsim.system.locks import LOCK

BASE = {
    "name": "swept",
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "logistic", "data": {"kind": "breast_cancer", "normalise": "columns"}, "l2": 0.1},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.1},
    "schedule": {"horizon": 12},
    "record": {"every": 4},
}
GRID = BASE | {"sweep": {"algorithm.eta": [0.05, 0.5, 1e40]}}
TUNED = BASE | {
    "seeds": [0, 1],
    "variants": {"D-PSGD": {}, "tracking": {"algorithm.kind": "gradient_tracking"}},
    "sweep": {"algorithm.eta": [0.02, 0.2, 2.0]},
    "select": {"metric": "loss", "seeds": [7, 8, 9]},
}


@pytest.fixture(scope="module", autouse=True)
def one_worker():
    """A worker takes seconds to import: this process is the one; the tests that are about several ask for them."""

    def play(folders, ended, until, families):
        if free_cores() > 1:
            return play_all(folders, ended, until, families)
        shared = {}
        for folder in folders:
            simulate_folder(folder, shared=shared, until=until)
            ended(folder)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedsim.study.execution.driver.play_all", play)
        yield


@pytest.fixture(scope="module")
def tuned(tmp_path_factory):
    """The tuned study, played once."""
    return fedsim.sweep(TUNED, folder=tmp_path_factory.mktemp("tuned") / "out")


def times(study):
    return {run.folder.name: (run.folder / "run.json").stat().st_mtime_ns for run in study.runs}


@pytest.mark.slow
def test_a_cell_equals_the_lone_run_with_its_values(tmp_path):
    """Every cell has the digest of `fedsim run` with the same overrides; the cell that diverges is a result, too."""
    study = fedsim.sweep(GRID, folder=tmp_path / "sweep")
    assert [run.variant for run in study.runs] == ["eta=0.05", "eta=0.5", "eta=1e+40"]
    assert [run.facts["cell"] for run in study.runs] == [{"algorithm.eta": eta} for eta in (0.05, 0.5, 1e40)]
    for run, eta in zip(study.runs[:2], (0.05, 0.5), strict=True):
        alone = fedsim.run(BASE, overrides={"algorithm.eta": eta}, folder=tmp_path / f"alone{eta}")
        assert run.digest == alone.digest
    assert study.metrics.groupby("algorithm.eta")["round"].max()[[0.05, 0.5]].tolist() == [12, 12]
    assert study.runs[2].status == "failed"
    assert study.runs[2].facts["diverged"]
    assert counts(study) == "3 in all: 2 finished, 1 diverged"


@pytest.mark.slow
def test_what_has_ended_is_kept_and_only_what_is_new_is_played(tmp_path):
    """Called again, no run is touched; with a value more, that one alone is played; with other metrics, all are."""
    first = times(fedsim.sweep(GRID, folder=tmp_path))
    assert times(fedsim.sweep(GRID, folder=tmp_path)) == first
    wider = times(fedsim.sweep(GRID, overrides={"sweep.algorithm.eta": [0.05, 0.5, 0.1]}, folder=tmp_path))
    kept = {name: stamp for name, stamp in first.items() if "eta-1e40" not in name}
    assert {name: wider[name] for name in kept} == kept
    assert len(wider) == 3
    other = times(fedsim.sweep(GRID, overrides={"record.every": 2}, folder=tmp_path))
    assert not set(other) & set(first)


@pytest.mark.slow
def test_a_study_without_a_grid_takes_another_method_without_playing_the_others_again(tmp_path):
    """Variants and seeds are cells, too: one is added, one left out, and only the runs of the new one are played."""
    methods = {kind: {"algorithm": {"kind": kind, "eta": 0.05}} for kind in ("extra", "nids", "decentralized_sgd")}
    study = lambda *kinds: BASE | {"seeds": 2, "variants": {kind: methods[kind] for kind in kinds}}
    first = times(fedsim.sweep(study("extra", "nids"), folder=tmp_path))
    second = fedsim.sweep(study("decentralized_sgd", "extra"), folder=tmp_path)
    assert [run.variant for run in second.runs] == ["decentralized_sgd"] * 2 + ["extra"] * 2
    assert len(times(second).items() & first.items()) == 2
    assert fedsim.resume(tmp_path).digest == second.digest
    assert 'id="sweep"' not in html(second)


def test_content_decides_what_is_the_same(tmp_path):
    """Keys differ with anything that results depend on, a data file's content included, and with nothing else."""
    (tmp_path / "data.csv").write_text("a,b,y\n1,2,3\n3,1,2\n2,2,1\n1,5,2\n")
    own = BASE | {"problem": {"kind": "least_squares", "data": {"kind": "csv", "file": "data.csv", "label": "y"}}}
    own |= {"topology": {"kind": "path", "n": 2}}
    key = lambda *overrides: load_study(own, overrides=overrides, base=tmp_path).runs[0].key()
    same = key()
    assert all(key(o) == same for o in ("engine.block=2", "engine.transport=local", "claim=x", "checkpoint.every=2"))
    changed = [key(o) for o in ("seed=1", "algorithm.eta=0.2", "record.every=2", "stop.gradients=9", "data_seed=3")]
    (tmp_path / "data.csv").write_text("a,b,y\n1,2,3\n3,1,2\n2,2,1\n1,5,3\n")
    assert len({same, key(), *changed}) == 7


@pytest.mark.slow
def test_a_killed_sweep_goes_on_and_ends_equal_to_an_unbroken_one(tmp_path, monkeypatch):
    """After SIGKILL in the middle, the same command (and `fedsim resume`) ends with the digest of an unbroken sweep."""
    monkeypatch.setenv("FEDSIM_CORES", "2")
    scenario = TUNED | {"schedule": {"horizon": 100}, "checkpoint": {"every": 20}}
    file = tmp_path / "s.yaml"
    file.write_text(yaml.safe_dump(scenario))
    whole = fedsim.sweep(file, folder=tmp_path / "whole")
    command = [interpreter(), "-m", "fedsim", "sweep", str(file), "--folder", str(tmp_path / "broken"), "--no-plot"]
    job = subprocess.Popen(command, stdout=subprocess.DEVNULL)

    def ended():
        found = (tmp_path / "broken" / "tuning").glob("*/run.json")
        return sum(json.loads(file.read_text())["status"] == "finished" for file in found)

    until = time.monotonic() + 120
    while time.monotonic() < until and not ended():
        time.sleep(0.02)
    job.kill()
    job.wait()
    assert 0 < ended() < 18
    result = fedsim.resume(tmp_path / "broken")
    assert result.digest == whole.digest
    assert result.digest is not None
    assert result.facts["select"] == whole.facts["select"]


@pytest.mark.slow
def test_a_killed_cell_is_played_again_and_never_taken_for_one_that_diverged(tmp_path, monkeypatch):
    """What was killed once is played again, alone; twice, and the call fails and says so, and the next one plays it."""
    monkeypatch.setenv("FEDSIM_CORES", "2")
    often = tmp_path / "often"
    (tmp_path / "own.py").write_text(
        "import os, pathlib\nfrom dataclasses import dataclass\nfrom fedsim.algorithms.sgd import DecentralizedSGD\n\n"
        f"LEFT = pathlib.Path({str(often)!r})\n\n"
        "@dataclass(frozen=True)\nclass Dies(DecentralizedSGD):\n"
        "    async def round(self, state, k, oracle, draws):\n"
        "        if self.eta == 0.3 and LEFT.read_text():\n"
        "            LEFT.write_text(LEFT.read_text()[1:])\n"
        "            os.kill(os.getpid(), 9)\n"
        "        return await super().round(state, k, oracle, draws)\n"
    )
    file = tmp_path / "s.yaml"
    select = {"metric": "loss", "seeds": [7]}
    scenario = BASE | {"algorithm": {"kind": "own.py:Dies"}, "sweep": {"algorithm.eta": [0.1, 0.3, 0.2]}}
    file.write_text(yaml.safe_dump(scenario | {"select": select}))
    often.write_text("!!!")
    with pytest.raises(RunError, match=r"1 of 3 runs were killed twice, .*SIGKILL.* memory"):
        fedsim.sweep(file, folder=tmp_path / "out")
    tuning = fedsim.load(tmp_path / "out/tuning")
    assert [run.outcome for run in tuning.runs] == ["finished", "killed", "finished"]
    assert fedsim.load(tmp_path / "out").runs == [], "nothing is picked before all cells have ended"
    again = fedsim.sweep(file, folder=tmp_path / "out")  # is killed once more, and played again
    assert again.status == fedsim.load(tmp_path / "out/tuning").status == "finished"
    assert again.facts["select"]["choices"][0]["failed"] == 0


@pytest.mark.long
def test_a_worker_ends_with_its_parent(tmp_path, monkeypatch):
    """When a sweep is killed, its workers save a checkpoint and exit."""
    monkeypatch.setenv("FEDSIM_CORES", "2")
    file = tmp_path / "s.yaml"
    file.write_text(yaml.safe_dump(BASE | {"schedule": {"horizon": 10**8}, "sweep": {"algorithm.eta": [0.1, 0.2]}}))
    command = [interpreter(), "-m", "fedsim", "sweep", str(file), "--folder", str(tmp_path / "out"), "--no-plot"]
    job = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    until = time.monotonic() + 120
    while time.monotonic() < until and len([*tmp_path.glob("out/*/metrics.arrows")]) < 2:
        time.sleep(0.05)
    job.kill()
    job.wait()
    runs = [fedsim.load(path.parent) for path in tmp_path.glob("out/*/run.json")]
    while time.monotonic() < until and not all((run.folder / "checkpoint/manifest.json").exists() for run in runs):
        time.sleep(0.05)
    time.sleep(0.5)
    assert [fedsim.load(run.folder).status for run in runs] == ["interrupted"] * 2


@pytest.mark.slow
def test_an_error_in_ones_own_code_is_kept_with_its_traceback(tmp_path):
    """An exception that is not fedsim's fails its cell, and `run.json` says where it came from; prints do no harm."""
    (tmp_path / "own.py").write_text(
        "print('one word')\nfrom dataclasses import dataclass\nfrom fedsim.algorithms.sgd import DecentralizedSGD\n\n"
        "@dataclass(frozen=True)\nclass Breaks(DecentralizedSGD):\n"
        "    async def round(self, state, k, oracle, draws):\n"
        "        if self.eta > 0.2:\n            raise KeyError('my mistake')\n"
        "        return await super().round(state, k, oracle, draws)\n"
    )
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(BASE | {"algorithm": {"kind": "own.py:Breaks"}}))
    study = fedsim.sweep(tmp_path / "s.yaml", overrides={"sweep.algorithm.eta": [0.1, 0.3]}, folder=tmp_path / "out")
    assert [run.status for run in study.runs] == ["finished", "failed"]
    assert study.runs[1].facts["error"] == f"KeyError: 'my mistake' ({tmp_path / 'own.py'}, line 9)"
    assert any("own.py" in line for line in study.runs[1].facts["traceback"])


def test_variants_are_picked_on_tuning_seeds_and_report_on_others(tuned):
    """The choice is the smallest median over the tuning runs; reporting runs have the picked cell and other seeds."""
    study, tuning = tuned, fedsim.load(tuned.folder / "tuning")
    assert {run.seed for run in tuning.runs} == {7, 8, 9}
    assert [(run.variant, run.seed) for run in study.runs] == [
        ("D-PSGD", 0),
        ("D-PSGD", 1),
        ("tracking", 0),
        ("tracking", 1),
    ]
    last = tuning.metrics.groupby(["variant", "seed"], sort=False)["loss"].last()
    for choice in study.facts["select"]["choices"]:
        medians = {}
        for eta in (0.02, 0.2, 2.0):
            name = f"{choice['variant']}, eta={eta:g}"
            medians[eta] = sorted(last[name, seed] for seed in (7, 8, 9))[1]
        best = min(medians, key=medians.get)
        assert choice["cell"] == {"algorithm.eta": best}
        assert choice["value"] == medians[best]
        diverged = [run.outcome == "diverged" for run in tuning.runs if run.facts["of"] == choice["variant"]]
        assert (choice["cells"], choice["failed"]) == (3, sum(diverged))
        assert bool(choice["edges"]) == (best != 0.2)
        runs = [run for run in study.runs if run.variant == choice["variant"]]
        assert all(run.facts["cell"] == choice["cell"] for run in runs)


@pytest.mark.long
def test_selection_cannot_see_reporting_seeds(tuned, tmp_path):
    """With other reporting seeds the choice is the same, value for value."""
    other = fedsim.sweep(TUNED | {"seeds": [40, 41, 42]}, folder=tmp_path)
    assert tuned.facts["select"] == other.facts["select"]
    assert {run.seed for run in other.runs} == {40, 41, 42}


@pytest.mark.parametrize("limit", ["1k", None])
def test_a_wrong_limit_beside_a_budget_gets_its_message(limit):
    """The limit is not compared with the budget of `select.at` before it is checked."""
    study = TUNED | {"select": {"metric": "loss", "at": {"gradients": 30}}, "stop": {"gradients": limit}}
    with pytest.raises(InputError, match="Use a number above 0"):
        load_study(study)


@pytest.mark.long
def test_selection_by_what_was_spent_and_by_the_highest(tmp_path):
    """`at` takes the last value observed within the amount; a metric where more is better is maximised."""
    early = TUNED | {"select": {"metric": "loss", "seeds": 2, "at": {"gradients": 30}}}
    study = fedsim.sweep(early, folder=tmp_path / "a")
    tuning = fedsim.load(tmp_path / "a/tuning")
    assert {run.seed for run in tuning.runs} == {2, 3}
    for choice in study.facts["select"]["choices"]:
        name = f"{choice['variant']}, eta={choice['cell']['algorithm.eta']:g}"
        frame = tuning.metrics[(tuning.metrics["variant"] == name) & (tuning.metrics["gradients"] <= 30)]
        assert choice["value"] == frame.groupby("seed")["loss"].last().median()
    worst = fedsim.sweep(
        TUNED | {"select": {"metric": "loss", "best": "highest", "seeds": [7, 8, 9]}}, folder=tmp_path / "c"
    )
    for low, high in zip(study.facts["select"]["choices"], worst.facts["select"]["choices"], strict=True):
        assert high["value"] > low["value"]


@pytest.mark.slow
def test_nothing_is_picked_by_an_untrained_model(tmp_path):
    """Tuning runs are observed at what may be spent, whatever `record.every` says; less than a round is rejected."""
    rarely = TUNED | {"variants": {}, "record": {"every": 12, "metrics": ["loss"]}}
    study = fedsim.sweep(
        rarely | {"select": {"metric": "loss", "seeds": [7], "at": {"samples": 6 * 95 * 3}}}, folder=tmp_path / "a"
    )
    tuning = fedsim.load(tmp_path / "a/tuning")
    assert {run.metrics["round"].iloc[-1] for run in tuning.runs} == {3}
    (choice,) = study.facts["select"]["choices"]
    assert choice["value"] == min(run.metrics["loss"].iloc[-1] for run in tuning.runs)
    with pytest.raises(RunError, match="no cell of swept was observed in training by communications = 3"):
        fedsim.sweep(
            rarely | {"select": {"metric": "loss", "seeds": [7], "at": {"communications": 3}}}, folder=tmp_path / "b"
        )


@pytest.mark.slow
def test_ties_are_told_and_not_left_to_the_order(tmp_path):
    """Accuracies that are equal are decided by a loss, and the result says which cells were as good."""
    data = {"kind": "breast_cancer", "normalise": "columns", "held_out": 0.02}
    scenario = BASE | {
        "problem": BASE["problem"] | {"data": data},
        "record": {"every": 12, "metrics": ["test_loss", "test_accuracy"]},
    }
    scenario |= {"sweep": {"algorithm.eta": [0.02, 0.5, 0.2]}, "select": {"metric": "test_accuracy", "seeds": [7]}}
    (choice,) = fedsim.sweep(scenario, folder=tmp_path).facts["select"]["choices"]
    last = {run.facts["cell"]["algorithm.eta"]: run.metrics.iloc[-1] for run in fedsim.load(tmp_path / "tuning").runs}
    best = max(row["test_accuracy"] for row in last.values())
    tied = {eta: row["test_loss"] for eta, row in last.items() if row["test_accuracy"] == best}
    assert len(tied) > 1, "the case has a tie"
    assert choice["cell"]["algorithm.eta"] == min(tied, key=tied.get)
    assert len(choice["ties"]) == len(tied) - 1
    assert choice["decided"] == "test_loss"


@pytest.mark.slow
def test_diverged_cells_are_never_picked(tmp_path):
    """A cell that diverges on one tuning seed of one does not win, and is counted."""
    scenario = TUNED | {"sweep": {"algorithm.eta": [1e40, 0.2]}, "select": {"metric": "loss", "seeds": [7]}}
    study = fedsim.sweep(scenario, folder=tmp_path)
    assert [c["cell"] for c in study.facts["select"]["choices"]] == [{"algorithm.eta": 0.2}] * 2
    assert [c["failed"] for c in study.facts["select"]["choices"]] == [1, 1]


@pytest.mark.long
def test_cells_one_by_one_as_an_array_job_plays_them(tuned, tmp_path):
    """`--cells` numbers them, `--cell I` plays one; reporting cells wait for tuning; the end is that of one call."""
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(TUNED))
    run = lambda *more: CliRunner().invoke(app, ["sweep", str(tmp_path / "s.yaml"), *more])
    assert run("--cells").output == "tuning 0-17\nreporting 18-21\n"
    folder = ("--folder", str(tmp_path / "out"))
    early = run("--cell", "18", *folder)
    assert isinstance(early.exception, InputError)
    assert "of the tuning, cells 0, 1, 2" in str(early.exception)
    assert "there are cells 0 to 21" in str(run("--cell", "22", *folder).exception)
    begun = fedsim.load(tmp_path / "out")
    assert (begun.status, begun.runs, list(begun.metrics)) == ("waiting", [], ["variant", "seed"])
    for cell in range(22):
        result = run("--cell", str(cell), "--json", *folder)
        facts = json.loads(result.output)
        assert facts["number"] == cell
        assert facts["status"] in ("finished", "diverged")  # D-PSGD with the largest step leaves its nodes apart
    assert fedsim.load(tmp_path / "out").digest == tuned.digest


@pytest.mark.slow
def test_private_tuning_is_charged_to_the_study(tmp_path):
    """The study's epsilon covers the tuning runs: trying values on the data spends its privacy, too."""
    private = {
        "name": "private",
        "topology": {"kind": "server", "n": 4},
        "problem": {"kind": "logistic", "data": {"kind": "breast_cancer"}, "l2": 0.1},
        "algorithm": {"kind": "dp_gd", "clip_grad": 1.0},
        "privacy": {"epsilon": 2.0, "delta": 1e-5},
        "schedule": {"horizon": 4},
        "select": {"metric": "loss", "seeds": [5]},
        "sweep": {"algorithm.eta": [0.1, 0.5]},
    }
    study = fedsim.sweep(private, folder=tmp_path)
    assert study.facts["privacy"]["runs"] == 3
    alone = study.runs[0].metrics["epsilon"].iloc[-1]
    assert study.facts["privacy"]["epsilon"] > 1.5 * alone


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"select": {"metric": "loss", "seeds": [1, 2]}}, "the seeds [1] are also used for the reported results"),
        ({"select": {"metric": "loss", "seeds": []}}, "Give at least one seed, and list each seed once"),
        ({"select": {"metric": "loss", "seeds": [5, 5]}}, "Give at least one seed, and list each seed once"),
        ({"select": {"metric": "loss", "seeds": 1, "at": {"bits": 3}}}, "got {'bits': 3.0}. Use end, or one cost"),
        ({"select": {"metric": "loss", "seeds": 1, "bst": 3}}, "select.bst: unknown key (did you mean 'best'?)"),
        ({"select": "loss"}, "got 'loss'. Give metric and seeds"),
        ({"sweep": None, "variants": None}, "there are no cells to select from"),
        ({"sweep": [1, 2]}, "Give dotted keys with lists of values"),
        ({"sweep": {"seeds": [1, 2]}}, "sweep.seeds: cannot be swept"),
        ({"sweep": {"algoritm.eta": [1, 2]}}, "no section 'algoritm' (did you mean 'algorithm'?)"),
        ({"sweep": {"algorithm.etta": [1, 2]}}, "algorithm.etta: unknown key (did you mean 'eta'?)"),
        (
            {"variants": {"A": {}, "B": {"sweep": {"algorithm.eta": [0.1]}}}},
            "different numbers of cells (A: 3, B: 1). Give all the same number, or a reason in select.unequal",
        ),
    ],
)
def test_mistakes_of_a_sweep_are_refused_before_anything_runs(tmp_path, changes, message):
    """Unfair tuning, wrong keys and empty grids are named, and nothing is left behind."""
    with pytest.raises(InputError) as error:
        fedsim.sweep({k: v for k, v in (TUNED | changes).items() if v is not None}, folder=tmp_path / "out")
    assert message in str(error.value)
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_unequal_grids_need_words_that_stay(tmp_path):
    """If a reason is given, variants may have different numbers of cells. The study contains the reason."""
    why = "B has no step size of its own"
    select = {"metric": "loss", "seeds": [7], "unequal": why}
    variants = {"A": {}, "B": {"sweep": {"algorithm.eta": [0.1]}}}
    study = fedsim.sweep(TUNED | {"variants": variants, "select": select}, folder=tmp_path)
    assert study.facts["select"]["unequal"] == why
    assert [c["cells"] for c in study.facts["select"]["choices"]] == [3, 1]


def test_a_sweep_after_a_run_gets_a_numbered_folder(tmp_path, monkeypatch):
    """A second call continues the same one."""
    monkeypatch.chdir(tmp_path)
    fedsim.run(BASE | {"name": "mine"})
    grid = BASE | {"name": "mine", "sweep": {"schedule.horizon": [1]}}
    assert [fedsim.run(grid).folder.name for _ in range(2)] == ["mine-2"] * 2


def test_refusals_of_folders_objects_and_hopeless_grids(tmp_path, monkeypatch):
    """Folders of something else or that this folder is read-only, no axes, and variants without a cell that can run."""
    fedsim.run(BASE, folder=tmp_path / "run")
    with pytest.raises(InputError, match="results that are not a sweep"):
        fedsim.sweep(GRID, folder=tmp_path / "run")
    with pytest.raises(InputError, match=r"nothing to sweep\. Give KEY=a,b,c"):
        fedsim.sweep(BASE, folder=tmp_path / "none")
    hopeless = GRID | {"problem": BASE["problem"] | {"data": {"kind": "digits"}}}
    with pytest.raises(InputError, match="multiclass"):
        fedsim.sweep(hopeless, folder=tmp_path / "hopeless")
    assert not (tmp_path / "hopeless").exists()
    monkeypatch.setattr(os, "access", lambda *asked: False)
    for call in (lambda: fedsim.sweep(GRID, folder=tmp_path / "new"), lambda: fedsim.resume(tmp_path / "run")):
        with pytest.raises(InputError, match="this folder is read-only"):
            call()


@pytest.mark.slow
def test_run_plays_a_scenario_with_a_sweep_too(tmp_path):
    """`fedsim run` of a scenario with `sweep:` gives the same as `fedsim sweep`, and numbers its cells alike."""
    swept = fedsim.sweep(GRID, folder=tmp_path / "a")
    assert fedsim.run(GRID, folder=tmp_path / "b").facts["runs"] == swept.facts["runs"]
    assert numbered(load_study(GRID)) == {"cells": (0, 2)}


@pytest.mark.slow
def test_a_pick_that_reports_one_run_prints_it(tmp_path):
    """One variant on one seed: the command ends with the run's result."""
    file = tmp_path / "s.yaml"
    file.write_text(yaml.safe_dump(BASE | {"sweep": {"algorithm.eta": [0.1, 0.2]}, "select": TUNED["select"]}))
    done = CliRunner().invoke(app, ["sweep", str(file), "--folder", str(tmp_path / "out"), "--no-plot"])
    assert done.exit_code == 0, done.exception
    assert "12 rounds;" in done.stdout


def test_runs_of_another_command_are_left_to_it_and_waited_for(tmp_path):
    """A run that another process holds is tried again after all others, and is neither failed nor simulated twice."""
    runs = load_study(GRID | {"sweep": {"algorithm.eta": [0.05, 0.1]}}).runs
    cells = [(run, tmp_path / run.folder) for run in runs]
    for cell in cells:
        write_pending_run(*cell)
    held = FileLock(cells[0][1] / LOCK)
    held.acquire()
    order = []

    def ended(folder):
        order.append(folder)
        if len(order) == 1:
            held.release()

    assert simulate(cells, ended) == []
    assert order == [cells[1][1], cells[0][1]]
    assert [fedsim.load(folder).status for folder in order] == ["finished"] * 2


@pytest.mark.long
def test_two_commands_share_one_study(tmp_path):
    """Two `sweep` on one new folder, and two `resume` on one study: all end with exit code 0 and the whole table."""
    study = BASE | {"schedule": {"horizon": 500}, "seeds": 4}
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(study))

    def stop(name, now, horizon, row):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fedsim.run(study, folder=tmp_path / "study", progress=stop)
    for arguments in (["sweep", "s.yaml", "--folder", "cells", "--no-plot"], ["resume", "study"]):
        command = [interpreter(), "-m", "fedsim", *arguments]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        jobs = [subprocess.Popen(command, cwd=tmp_path, **pipes) for _ in range(2)]
        printed = [job.communicate() for job in jobs]
        assert [job.returncode for job in jobs] == [0, 0], printed
        assert printed[0][0] == printed[1][0]
    assert fedsim.load(tmp_path / "cells").digest == fedsim.load(tmp_path / "study").digest


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.slow)])
def test_a_signal_leaves_a_sweep_that_goes_on(tmp_path, number):
    """Ctrl-C and a scheduler's SIGTERM end the workers at a checkpoint, none is left, and --json says what there is."""
    scenario = GRID | {
        "schedule": {"horizon": 2_000_000},
        "record": {"every": 100},
        "sweep": {"algorithm.eta": [0.1, 0.2]},
        "select": {"metric": "loss", "seeds": [7], "curves": True},  # The first rows show that the trials run.
    }
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(scenario))
    # A shell has its jobs in the background ignore Ctrl-C: this one hears it wherever the tests are run.
    heard = "import signal as s; s.signal(s.SIGINT, s.default_int_handler); from fedsim.__main__ import main; main()"
    command = [interpreter(), "-c", heard, "sweep", "s.yaml", "--folder", str(tmp_path / "out"), "--json"]
    with (tmp_path / "said").open("w") as said:
        job = subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=said)
    until = time.monotonic() + 120
    while time.monotonic() < until and not [*tmp_path.glob("out/tuning/*/metrics.arrows")]:
        time.sleep(0.02)
    time.sleep(0.5)
    os.kill(job.pid, number)
    printed, _ = job.communicate(timeout=60)
    assert (job.returncode, json.loads(printed)["status"]) == (1, "interrupted")
    assert f"`fedsim resume {tmp_path / 'out'}` continues" in (tmp_path / "said").read_text()
    study = fedsim.load(tmp_path / "out" / "tuning")
    states = [run.status for run in study.runs]
    assert "interrupted" in states
    assert all((run.folder / "checkpoint").exists() for run in study.runs if run.status == "interrupted")


SBATCH = """#!/usr/bin/env bash
# Plays the tasks of an array at once, in this process.
for a in "$@"; do case "$a" in
  --array=*) r="${a#--array=}"; r="${r%%%*}" ;;
  --wrap) wrapped=1 ;;
  --*) ;;
  *) if [[ "${wrapped:-}" == 1 ]]; then bash -c "$a" > /dev/null; exit; fi; rest+=("$a") ;;
esac; done
for ((i = ${r%-*}; i <= ${r#*-}; i++)); do SLURM_ARRAY_TASK_ID=$i bash "${rest[@]}" > /dev/null; done
echo 17
"""


@pytest.mark.slow
@pytest.mark.long
def test_the_array_script_plays_a_whole_study(tmp_path):
    """`launch/slurm-array.sh` submits tuning, reporting and the end, in this order, to the digest of one call."""
    (tmp_path / "sbatch").write_text(SBATCH)
    (tmp_path / "sbatch").chmod(0o755)
    small = {
        **TUNED,
        "variants": None,
        "sweep": {"algorithm.eta": [0.02, 0.2]},
        "select": {"metric": "loss", "seeds": 1},
    }
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(small))
    script = Path(__file__).parents[2] / "launch" / "slurm-array.sh"
    paths = os.pathsep.join([str(tmp_path), str(Path(sys.executable).parent), os.environ["PATH"]])
    command = [str(script), "s.yaml", "--folder", "out"]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | {"PATH": paths}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[:2] == ["tuning: job 17, cells 0-1", "reporting: job 17, cells 2-3"]
    assert fedsim.load(tmp_path / "out").digest == fedsim.sweep(small, folder=tmp_path / "whole").digest


KILLS_ONCE = """
import os, pathlib, signal, sys

def hook(run, now, horizon, row):
    with open("workers.txt", "a") as file:
        print(pathlib.Path("/proc/self/cmdline").read_text().count("worker_pool"), os.getpid(), file=file)
    if not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux copies processes")
def test_workers_of_the_command_line_are_copies_of_it(tmp_path):
    """They start no new interpreter, one that is killed is replaced, and the results are those of a script."""
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(GRID))
    (tmp_path / "kills.py").write_text(KILLS_ONCE)
    command = [
        sys.executable,
        "-m",
        "fedsim",
        "sweep",
        "s.yaml",
        "--folder",
        "out",
        "--no-plot",
        "--hook",
        "kills.py:hook",
    ]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | {"FEDSIM_CORES": "2"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    started, workers = zip(*map(str.split, (tmp_path / "workers.txt").read_text().splitlines()), strict=True)
    assert set(started) == {"0"}
    assert len(set(workers)) >= 3
    assert fedsim.load(tmp_path / "out").digest == fedsim.sweep(GRID, folder=tmp_path / "script").digest


def test_an_override_of_a_swept_key_replaces_its_axis():
    """It is never ignored. Other overrides leave the axis, as does an axis that the overrides give themselves."""
    ring = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic"}, "schedule": {"horizon": 2}}
    scenario = {**ring, "algorithm": {"kind": "extra"}, "sweep": {"algorithm.eta": [0.1, 0.2]}}

    def steps(*overrides):
        return [run.algorithm["eta"] for run in load_study(scenario, overrides=overrides).runs]

    assert steps("algorithm.eta=0.05") == [0.05]
    assert steps("schedule.horizon=3") == [0.1, 0.2]
    assert steps("algorithm.eta=0.05", "sweep.algorithm.eta=0.3,0.4") == [0.3, 0.4]


@pytest.mark.slow
def test_the_runs_of_a_tuning_are_compared_at_its_goal(tmp_path):
    """Their table shows why a cell was selected."""
    ring = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic"}, "schedule": {"horizon": 60}}
    select = {"to": "distance=0.0123", "cost": "communications", "seeds": 1}
    study = fedsim.sweep(
        ring, algorithm={"kind": "extra"}, sweep={"algorithm.eta": [0.02, 0.05]}, select=select, folder=tmp_path
    )
    assert fedsim.compare(study.tuning).equals(fedsim.compare(study.tuning, to="distance=0.0123"))
