"""Short tuning runs are rows of one table, and have the results that they would have in folders."""

import gc
import json
import shutil
import subprocess

import numpy as np
import pytest
import torch
from support.forked import interpreter

import fedsim
from fedsim.algorithms.sgd import DecentralizedSGD
from fedsim.report.page import write
from fedsim.results import journal
from fedsim.results.folder import RunFolder
from fedsim.results.ownership import is_own
from fedsim.results.trials import append, row_of
from fedsim.runtime.user_hooks import hooks
from fedsim.study import study_files
from fedsim.study.execution import driver
from fedsim.study.execution.pending import simulate_folder
from fedsim.study.timeline import timeline

pytestmark = pytest.mark.slow

GRID = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "decentralized_sgd"},
    "schedule": {"horizon": 6},
    "sweep": {"algorithm.eta": [0.01, 0.05]},
    "select": {"metric": "loss"},
}
CLUSTER = {"compute": {"gradient_seconds": 0.01}, "links": {"latency": 0.001, "upload": 100}}
RECORDS = {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "columns"}}
FEDERATED = {
    "topology": {"kind": "server", "n": 4},
    "problem": RECORDS | {"partition": {"kind": "round_robin", "held_out": 0.2}},
    "algorithm": {"kind": "fedavg"},
    "sweep": {"algorithm.lr": [0.01, 0.05]},
}
KINDS = {
    "rounds": {},
    "divergence": {"sweep": {"algorithm.eta": [0.05, 1e60]}},
    "events": {"algorithm": {"kind": "gossip_sgd"}, "sweep": {"algorithm.lr": [0.01, 0.05]}},
    "federated": FEDERATED,
    "cluster": {"cluster": CLUSTER},
    "object": {"algorithm": DecentralizedSGD(eta=0.1)},
}


@pytest.fixture(autouse=True)
def _without_workers(monkeypatch):
    def play(folders, ended, until, *_, **__):
        for folder in folders:
            simulate_folder(folder, until=until)
            ended(folder)

    monkeypatch.setattr(driver, "play_all", play)


def folders_of_trials(study):
    return [path for path in (study.folder / "tuning").iterdir() if path.is_dir()]


def outcome(study):
    runs = [(run.folder.name, run.outcome, run.digest, run.scenario) for run in study.cells]
    metrics = study.tuning.metrics.drop(columns="wall_seconds").to_csv()
    return runs, metrics, study.facts["select"]["choices"], study.digest, study.tuning.digest


@pytest.mark.parametrize("kind", KINDS)
def test_rows_have_the_results_of_folders(kind, tmp_path, monkeypatch):
    """A disk without locks has folders."""
    rows = fedsim.sweep(GRID | KINDS[kind], folder=tmp_path / "rows")
    trial = rows.tuning.runs[0]
    model = trial.model()
    assert not folders_of_trials(rows)
    monkeypatch.setattr(study_files, "can_lock", lambda _: False)
    folders = fedsim.sweep(GRID | KINDS[kind], folder=tmp_path / "folders")
    assert len(folders_of_trials(folders)) == 2
    assert outcome(rows) == outcome(folders)
    assert trial.facts.keys() == folders.tuning.runs[0].facts.keys() - {"metrics_sha256"}
    np.testing.assert_array_equal(model, folders.tuning.runs[0].model())
    if kind == "federated":
        assert trial.clients.equals(folders.tuning.runs[0].clients)


def test_a_trial_keeps_its_model_without_its_objects_and_its_process(tmp_path):
    """With the identity as curvature, six steps of 0.05 from 0 take the mean to (1 - 0.95^6) times the mean centre."""
    problem = {"kind": "quadratic", "centres": [[1.0], [2.0], [4.0], [9.0]]}
    fedsim.sweep(GRID | KINDS["object"] | {"problem": problem}, folder=tmp_path / "study")
    reader = "import sys, fedsim; run = fedsim.load(sys.argv[1]).tuning.runs[1]; print(run.model()[0])"
    printed = subprocess.check_output([interpreter(), "-c", reader, tmp_path / "study"])
    assert float(printed) == pytest.approx(4 * (1 - 0.95**6))
    trial = fedsim.load(tmp_path / "study").tuning.runs[1]
    assert fedsim.run(trial.folder, folder=tmp_path / "copy").model()[0] == float(printed)


def test_the_complete_folder_outlasts_its_result_and_is_an_ordinary_run(tmp_path):
    """A trial has one such folder, however often the script asks."""
    study = fedsim.sweep(GRID, folder=tmp_path / "study")
    folder = study.tuning.runs[0].complete_folder
    gc.collect()
    assert fedsim.load(folder).metrics.equals(study.tuning.runs[0].metrics)
    assert folder == study.tuning.runs[0].complete_folder


def test_the_model_of_a_trial_has_the_class_of_the_script(tmp_path):
    """It can compute outputs, unlike the bare tensors."""
    records = torch.arange(16.0).reshape(8, 2) / 16, torch.arange(8) % 2
    study = fedsim.sweep(GRID | {"problem": fedsim.Network(torch.nn.Linear(2, 2), records)}, folder=tmp_path)
    assert not folders_of_trials(study)
    assert isinstance(study.tuning.runs[0].model(), torch.nn.Linear)


def test_a_row_without_files_is_computed_again_and_must_have_its_digest(tmp_path):
    """Version 0.7.0 wrote such rows."""
    trial = fedsim.sweep(GRID, folder=tmp_path).tuning.runs[0]
    model = trial.model()
    row = row_of(trial.folder)
    head = {key: value for key, value in json.loads(row.head).items() if key != "files"}
    append(trial.folder.parent, [row._replace(head=json.dumps(head))])
    np.testing.assert_array_equal(fedsim.load(trial.folder).model(), model)
    RunFolder(trial.folder).write_run(trial.facts | {"digest": "0" * 64})
    with pytest.raises(fedsim.InputError, match="digest differs"):
        fedsim.load(trial.folder).model()


def test_the_code_of_a_copied_trial_needs_trust_but_its_model_does_not(tmp_path, monkeypatch):
    """The complete folder is trusted if the study is."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text("from fedsim.algorithms.sgd import DecentralizedSGD as Mine\n")
    original = fedsim.sweep(GRID, algorithm={"kind": "mine.py:Mine"}, folder="original").tuning.runs[0]
    shutil.copytree("original", "copy")
    copy = fedsim.load("copy").tuning.runs[0]
    np.testing.assert_array_equal(copy.model(), original.model())
    assert [is_own(fedsim.load(run.complete_folder)) for run in (original, copy)] == [True, False]
    with pytest.raises(fedsim.InputError, match="--trust"):
        fedsim.run(copy.folder)
    fedsim.resume("copy", trust=True)
    assert fedsim.run(copy.folder).digest == original.digest
    (tmp_path / "mine.py").unlink()
    np.testing.assert_array_equal(fedsim.load(copy.folder).model(), original.model())


def test_commands_accept_the_tuning_and_its_trials(tmp_path):
    """The path of a trial and that of its scenario stand for its row."""
    tuning = fedsim.sweep(GRID, cluster=CLUSTER, folder=tmp_path / "study").tuning
    trial = tuning.runs[1]
    assert len(fedsim.compare(tuning.folder)) == 2
    assert trial.folder.name in write(tuning.folder).read_text(encoding="utf-8")
    assert fedsim.resume(tuning.folder).digest == tuning.digest is not None
    assert fedsim.run(trial.folder, folder=tmp_path / "again").digest == trial.digest
    assert fedsim.run(trial.folder / "scenario.yaml", folder=tmp_path / "alone").digest == trial.digest
    assert timeline(trial.folder, out=tmp_path / "timeline.png")
    slower = fedsim.run(tuning.folder, overrides=["cluster.compute.gradient_seconds=1"], folder=tmp_path / "slower")
    assert slower.runs[1].last("cluster_seconds") > 6 > trial.last("cluster_seconds")


def test_the_page_of_a_tuning_shows_the_scenarios_of_its_rows(tmp_path):
    """They stand where the files of folders would."""
    tuning = fedsim.sweep(GRID, folder=tmp_path / "study").tuning
    page = write(tuning.folder).read_text(encoding="utf-8")
    assert [f"{trial.folder.name}/scenario.yaml" in page for trial in tuning.runs] == [True, True]
    assert "eta: 0.05" in page


@pytest.mark.parametrize("reason", ["checkpoint", "privacy", "hook", "length", "size", "retiming"])
def test_some_trials_keep_their_folders(reason, tmp_path, monkeypatch):
    """These folders have the model. A trial that turns out long also has its earlier rows there."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "hook.py").write_text("def hook(*_): pass\n")
    private = {"kind": "diff2_gd", "restart_period": 2, "clip_grad": 1.0, "clip_diff": 1.0}
    changes = {
        "size": {"problem": {"kind": "quadratic", "centres": [[1.0] * 5000] * 4}},
        "checkpoint": {"checkpoint": {"every": 3}},
        "privacy": FEDERATED | {"algorithm": private, "privacy": {"epsilon": 3, "delta": 1e-5, "trust": "local"}},
        "retiming": {"cluster": CLUSTER, "sweep": {"algorithm.eta": [0.05], "cluster.links.latency": [0.1, 0.2]}},
    }
    if reason == "length":
        monkeypatch.setattr(journal, "LONG_TRIAL_SECONDS", 0.0)
    with hooks(["hook.py:hook"] if reason == "hook" else []):
        trials = fedsim.sweep(
            GRID | changes.get(reason, {}), overrides=["select.curves=true"], folder="study"
        ).tuning.runs
    assert [(trial.folder / "model.npz").exists() for trial in trials] == [True, True]
    assert [trial.observations for trial in trials] == [7, 7]
    assert ("retimed_from" in trials[1].facts) == (reason == "retiming")


KILLED = """
import itertools, json, os, sys, fedsim
from fedsim.results import trials
from fedsim.study.execution import driver
from fedsim.study.execution import pending

driver.play_all = lambda folders, *_, **__: [pending.simulate_folder(folder) for folder in folders]
scenario, folder, moment, n_appends = sys.argv[1:]
append, counter = trials.append, itertools.count(1)

def append_or_die(study_folder, *arguments, **options):
    is_due = next(counter) == int(n_appends)
    if not (is_due and moment == "before"):
        append(study_folder, *arguments, **options)
    if is_due and moment == "within":
        os.truncate(study_folder / trials.TABLE, (study_folder / trials.TABLE).stat().st_size - 100)
    if is_due:
        os.kill(os.getpid(), 9)

trials.append = append_or_die
fedsim.resume(folder) if os.path.exists(folder) else fedsim.run(json.loads(scenario), folder=folder)
"""


def test_a_study_that_is_killed_three_times_gives_the_answer_of_an_uninterrupted_one(tmp_path):
    """It is killed after a line of the table, within one, and before one, and then resumed."""
    scenario = {key: GRID[key] for key in ("topology", "problem")} | {
        "data_seed": "each",
        "baselines": ["extra"],
        "select": {"to": "distance=1e-2", "cost": "communications", "trials": 4},
        "schedule": {"horizon": 60},
    }
    whole = fedsim.run(scenario, folder=tmp_path / "whole")
    assert whole.facts["select"]["choices"][0]["confirmed_on"]
    folder = tmp_path / "killed"
    for moment, n_appends in ("after", 3), ("within", 5), ("before", 7):
        command = [interpreter(), "-c", KILLED, json.dumps(scenario), folder, moment, str(n_appends)]
        assert subprocess.run(command, check=False).returncode not in (0, 1)
        assert fedsim.load(folder).status != "finished"
    resumed = fedsim.resume(folder)
    assert outcome(resumed) == outcome(whole)
    assert str(resumed).replace(str(folder), str(whole.folder)) == str(whole)
