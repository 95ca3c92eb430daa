"""`select.per_seed` gives each reported seed a separate tuning."""

import json
import re
import shlex
from unittest import mock

import pytest
from support.launching import launch, needs_mpi

import fedsim
from fedsim.scenario.load import load_study

TASK = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "samples": 8, "dim": 3}},
    "select": {"metric": "distance", "trials": 3},
    "schedule": {"horizon": 8},
    "seeds": 3,
}
COPIES = {
    name: {"algorithm.kind": "extra", "sweep.algorithm.eta": {"around": start}}
    for name, start in (("A, long", 0.02), ("B", 1e-5))
}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDSIM_CORES", "1")


@pytest.mark.long
def test_the_printed_command_reuses_the_first_tuning_and_shifts_the_others():
    """No two tunings share a seed or a start, and each reported run has the cell of its own tuning."""
    once = fedsim.run(TASK, variants=COPIES, folder="a study")
    answer = fedsim.answer(once)
    assert (answer.views[0].winner, answer.views[0].ahead) == (None, "A, long")
    retimed = fedsim.run("a study", overrides=["cluster.file=phones", "cluster.compute.gradient_seconds=1"])
    assert fedsim.answer(retimed).views[0].ahead == "A, long"

    with mock.patch("fedsim.results.comparison.retuning.__version__", "later"):
        assert "run all of it again in a new folder" in str(answer)

    count, command = re.search(r"about (\d+) further runs:\nfedsim resume (.*)", str(answer)).groups()
    earlier = {run.folder: run.last("wall_seconds") for run in once.tuning.runs}
    folder, override = shlex.split(command)
    study = fedsim.resume(folder, overrides=[override])
    now = {run.folder: run.last("wall_seconds") for run in study.tuning.runs}
    assert earlier.items() < now.items()
    assert len(now) - len(earlier) + 4 == pytest.approx(int(count), rel=0.3)
    assert "the ratio of B to A, long is" in str(fedsim.answer(study))
    assert "fedsim resume" not in str(fedsim.answer(study))

    tunings = study.facts["select"]["choices"][0]["per_seed"]
    assert [(each["seed"], each["seeds"]) for each in tunings] == [(0, [3]), (1, [8]), (2, [13])]
    assert [run.settings["algorithm"]["eta"] for run in study.runs[:3]] == [
        each["cell"]["algorithm.eta"] for each in tunings
    ]
    starts = {
        next(run for run in study.tuning.runs if run.seed == seed).settings["algorithm"]["eta"] for seed in (3, 8, 13)
    }
    assert len(starts) == 3
    assert all(0.02 / 3 <= start <= 0.06 for start in starts)
    assert fedsim.resume(folder).digest == study.digest


@pytest.mark.slow
@pytest.mark.parametrize(("axis", "trials"), [([0.1, 0.15, 0.22, 0.4], None), ({"log_uniform": [0.1, 0.4]}, 4)])
def test_grids_and_ranges_select_on_the_seeds_of_each_tuning(axis, trials):
    """Each reported seed gets the step with the lowest distance on its own tuning seed."""
    study = fedsim.run(
        TASK | {"select": {"metric": "distance", "trials": trials, "per_seed": True}, "seeds": 4},
        algorithm={"kind": "decentralized_sgd", "batch": {"size": 1}},
        sweep={"algorithm.eta": axis},
    )
    trials = [[run for run in study.tuning.runs if run.seed == seed] for seed in (4, 9, 14, 19)]
    best = [min(runs, key=lambda run: run.last("distance")).settings["algorithm"]["eta"] for runs in trials]
    assert [run.settings["algorithm"]["eta"] for run in study.runs] == best
    assert len(set(best)) > 1
    assert len(study.tuning.runs) == 16


@pytest.mark.slow
def test_only_the_listed_stored_baselines_are_tuned_again():
    """The study records the origin of each method's values."""
    stored = {"extra": {"algorithm.eta": 1e-6}, "dlm": {"algorithm.eta": 0.01, "algorithm.penalty": 1.0}}
    study = fedsim.run(TASK, baselines={"tuned": stored, "unsettled": ["dlm"]}, overrides=["select.per_seed=[extra]"])
    steps = [run.settings["algorithm"]["eta"] for run in study.runs]
    assert min(steps[:3]) > 1e-3
    assert steps[3:] == [0.01] * 3
    facts = {name: {key for key, value in origin.items() if value} for name, origin in study.facts["tuned"].items()}
    assert facts["dlm"] == {"by_search", "several_numbers", "unsettled"}
    assert facts["extra"] - {"unsettled"} == {"by_search", "per_seed"}


@pytest.mark.slow
def test_a_start_is_not_shifted_to_a_value_that_the_method_rejects():
    """The axis does not say that gamma is at most 1."""
    select = {"metric": "distance", "trials": 1, "per_seed": True}
    sweep = {"algorithm.eta": {"around": 0.01}, "algorithm.gamma": {"around": 1.0}}
    study = fedsim.run(TASK | {"select": select, "seeds": 6}, algorithm={"kind": "choco_sgd"}, sweep=sweep)
    gammas = [run.settings["algorithm"]["gamma"] for run in study.runs[1:]]
    assert min(gammas) < max(gammas) == 1


@pytest.mark.slow
@needs_mpi
def test_ranks_and_an_interruption_do_not_change_the_cells(tmp_path):
    """The interruption comes while the Gaussian process proposes the cells."""
    task = TASK | {"baselines": ["dlm"], "select": {"metric": "distance", "trials": 14, "per_seed": True}, "seeds": 2}
    (tmp_path / "s.yaml").write_text(json.dumps(task))
    done = launch("mpi", 2, "run", "s.yaml", "--folder", "job", "--no-plot", cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]

    def interrupt(_name, n_ended, *_):
        if n_ended == 23:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fedsim.sweep("s.yaml", folder="alone", progress=interrupt)
    alone, in_job = fedsim.resume("alone"), fedsim.load("job")
    assert [run.facts["cell"] for run in alone.cells] == [run.facts["cell"] for run in in_job.cells]
    assert alone.digest == in_job.digest


@pytest.mark.parametrize(
    ("variants", "value", "message"),
    [
        (COPIES, "[b]", "select.per_seed: the study has no method 'b'"),
        ({name: {"algorithm.kind": name} for name in ("extra", "nids")}, "true", "per_seed: this study tunes nothing"),
    ],
)
def test_the_key_is_never_ignored(variants, value, message):
    """It needs a tuning, and names of methods."""
    with pytest.raises(fedsim.InputError, match=message):
        load_study(TASK | {"variants": variants}, overrides=[f"select.per_seed={value}"])


def test_replaced_runs_count_towards_the_privacy_and_a_lost_key_is_noticed(capsys):
    """Two trials and three reported runs were made. Other keys than `per_seed` need the scenario."""
    task = TASK | {"topology": {"kind": "server", "n": 2}, "privacy": {"epsilon": 3, "delta": 1e-5}, "seeds": 2}
    task |= {"baselines": ["dp_gd"], "select": {"metric": "loss", "trials": 1}}
    fedsim.run(task, folder="out")
    with pytest.raises(fedsim.InputError, match=r"select\.seeds: resuming a sweep cannot change"):
        fedsim.resume("out", overrides=["select.per_seed=true", "select.seeds=3"])
    assert fedsim.resume("out", overrides=["select.per_seed=true"]).facts["privacy"]["runs"] == 5
    fedsim.run(task, folder="out")
    assert "add select.per_seed" in capsys.readouterr().err
