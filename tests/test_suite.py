"""The stored values of the suite still give its stored results, and a user's method can challenge them."""

import json
from pathlib import Path

import pytest
import yaml

import fedsim
from fedsim.runtime.build import prepare
from fedsim.runtime.observing.gauge import observations
from fedsim.scenario.load import load_study
from fedsim.scenario.stored_baselines import is_store

ROOT = Path(__file__).parents[1]
SCENARIOS = {file.stem: yaml.safe_load(file.read_text()) for file in sorted(ROOT.glob("scenarios/suite/*.yaml"))}
STORED = [task for task, scenario in SCENARIOS.items() if is_store(scenario.get("baselines"))]
# Other processors round differently. Networks, surrogates and methods that never settle amplify this.
COST_TOLERANCE = 1.1
VALUE_TOLERANCE = 0.3
# FZooS ends in the noise of its queries, where its error fluctuates tenfold, and rounding decides the last value.
# SDP rates, and so some events, depend on the processor. Methods that miss the target there fluctuate twofold.
NOISE_FLOORS = {"black-box": 0.002, "barbell-sdp": 0.0004}
MINE = """
from dataclasses import dataclass
from fedsim.algorithms.extra import NIDS

@dataclass(frozen=True)
class Mine(NIDS):
    pass
"""


def test_the_page_has_exactly_the_tasks_with_stored_values():
    """A task that has not been computed has no results."""
    assert {file.stem for file in ROOT.glob("docs/suite/*.json")} == {*STORED, "bias-or-loss"}


@pytest.mark.long
@pytest.mark.parametrize("task", STORED)
def test_no_baseline_has_become_worse(task):
    """The first seed gives the stored cost or value. After an intended change, run `make suite TASKS=...`."""
    facts = json.loads((ROOT / "docs" / "suite" / f"{task}.json").read_text())
    study = load_study(f"suite/{task}", overrides={"seeds": 1})
    rows = {row["variant"]: row for panel in facts["panels"] for row in panel["rows"].values()}
    assert {run.variant for run in study.runs} == rows.keys()
    assert not study.warnings
    select = study.select
    metric = select.compared_metric.replace("validation_", "test_")
    objects, worse = {}, {}
    for run in study.runs:
        answer, final = rows[run.variant]["replay"]
        if final is None:  # It has diverged.
            continue
        prepared = prepare(run, objects)
        *_, last = observations(prepared, prepared.runner())
        has_cost = select.goal and answer is not None
        value = select.goal.value if has_cost else max(final, NOISE_FLOORS.get(task, final))
        value_limit = value + VALUE_TOLERANCE * abs(value)
        if last[metric] > value_limit or (has_cost and last[select.cost] > COST_TOLERANCE * answer):
            worse[run.variant] = answer, final, last
    assert not worse


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["bias, 0.004", "auxiliary loss, 0.064"])
def test_the_best_strengths_still_balance_a_training(variant):
    """The first seed has its stored loss. MaxVio varies between processors, but exceeds 3 if a rule is too weak."""
    (panel,) = json.loads((ROOT / "docs" / "suite" / "bias-or-loss.json").read_text())["panels"]
    prepared = prepare(next(run for run in load_study("suite/bias-or-loss").runs if run.variant == variant))
    *_, last = observations(prepared, prepared.runner())
    assert last["val_loss"] == pytest.approx(panel["rows"][variant]["replay"][0], rel=0.05)
    assert last["maxvio_global"] < 1


@pytest.mark.slow
def test_one_command_tunes_only_the_method_of_the_user(tmp_path, monkeypatch):
    """Its file is in the working folder, and the baselines keep their values, their compressor and their daggers."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(MINE)
    changes = ["algorithm.kind=mine.py:Mine", "algorithm.lazy=true", "select.trials=3", "seeds=1"]
    study = fedsim.run("suite/sparse", overrides=[*changes, "schedule.horizon=3", "baselines.unsettled=[extra]"])
    mine, *others = study.facts["select"]["choices"]
    assert (mine["variant"], mine["cells"], [*mine["cell"]]) == ("Mine", 3, ["algorithm.eta"])
    assert {choice["variant"]: choice["cell"] for choice in others} == SCENARIOS["sparse"]["baselines"]["tuned"]
    assert {choice["cells"] for choice in others} == {1}
    assert [choice["variant"] for choice in others if choice["edges"]] == ["extra"]
    sections = {run.variant: run.settings["algorithm"] for run in study.runs}
    assert sections["cdproxsgt"]["compress"]["ratio"] == 0.2
    assert "baselines=all" in str(study)


def test_a_missing_class_names_the_folder_in_which_it_was_sought(tmp_path, monkeypatch):
    """For a task of the suite, this is the working directory."""
    monkeypatch.chdir(tmp_path)
    with pytest.raises(fedsim.InputError) as refusal:
        load_study("suite/quadratic", overrides=["algorithm.kind=mine.py:Mine"])
    assert f"there is no such file in {tmp_path}." in str(refusal.value)


@pytest.mark.slow
def test_a_method_without_the_minibatches_of_a_task_gets_a_warning():
    """Its gradients would have no noise."""
    assert "opapc has no key batch" in str(load_study("suite/network", overrides=["algorithm.kind=opapc"]).warnings)


@pytest.mark.slow
def test_the_suite_selects_the_values_that_the_search_of_a_user_finds(tmp_path, monkeypatch):
    """Nothing else changes a panel's values or its daggers."""
    monkeypatch.syspath_prepend(ROOT)
    from benchmarks import suite

    task = {
        "topology": {"kind": "ring", "n": 3},
        "problem": {"kind": "quadratic", "curvatures": [[0.5], [0.4], [0.6]], "centres": [[1.0], [2.0], [4.0]]},
        "select": {"to": "distance=1e-3", "cost": "communications", "budget": 100, "seeds": [100]},
        "baselines": ["extra"],
    }
    (choice,) = fedsim.sweep(task, folder=tmp_path / "user").facts["select"]["choices"]
    panel = suite.tune("tiny", task, {}, tmp_path / "suite")
    assert panel.cells == {"extra": [choice["cell"]]}
    assert bool(panel.unsettled) == bool(choice["edges"])
