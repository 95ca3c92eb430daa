"""A tuned study gives the same answer wherever it is read."""

import pytest

import fedsim
from fedsim.errors import InputError
from fedsim.scenario.load import load_study

pytestmark = pytest.mark.slow

SERVER = {
    "topology": {"kind": "server", "n": 4},
    "problem": {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "columns"}},
    "baselines": {"tuned": {name: {"algorithm.optimiser.step": 0.2} for name in ("fedavg", "fednova")}},
    "select": {"metric": "loss"},
    "schedule": {"horizon": 4},
}


def test_the_answer_and_compare_agree_on_a_copy_with_a_small_overhead(tmp_path):
    """FedNova has the models of FedAvg here, and sends 3 % more bytes."""
    study = fedsim.run(SERVER, seeds=2, folder=tmp_path)
    assert "same as fedavg" in str(fedsim.answer(study))
    assert "same as fedavg" in str(fedsim.compare(study))
    assert "fednova p" not in str(fedsim.compare(study))
    assert "must also lead by 10 %" in str(fedsim.compare(study, to="loss=0.6", columns="bytes"))


def test_compare_says_if_tuning_runs_lack_the_curve_of_its_target(tmp_path):
    """The note's advice brings the curve back."""
    tuned = SERVER | {"baselines": ["fedavg", "fednova"], "sweep": {"algorithm.lr": [0.2]}}
    lean = fedsim.run(tuned, folder=tmp_path / "lean").tuning
    full = fedsim.run(tuned, record={"every": 1}, overrides=["select.curves=true"], folder=tmp_path / "full").tuning
    assert "upper bounds" in str(fedsim.compare(lean, to="distance=1"))
    assert "upper bounds" in str(fedsim.compare(lean, to="loss=0.6"))
    assert "upper bounds" not in str(fedsim.compare(full, to="distance=1"))


def test_stored_baselines_can_be_left_out():
    """The others keep their values, and a misspelt name is an error."""
    (run,) = load_study(SERVER, overrides=["baselines.except=[fedavg]"]).runs
    assert (run.variant, run.algorithm["optimiser"]["step"]) == ("fednova", 0.2)
    with pytest.raises(InputError, match="did you mean 'fedavg'"):
        load_study(SERVER, overrides=["baselines.except=[fedavh]"])


def test_a_method_does_not_win_because_the_cost_ignores_its_work(tmp_path):
    """ADMM solves local problems exactly, so a budget of gradients would never end it."""
    scenario = SERVER | {"topology": {"kind": "ring", "n": 4}, "algorithm": {"kind": "admm", "penalty": 0.1}}
    scenario["baselines"] = {"tuned": {"extra": {"algorithm.eta": 0.01}}}
    study = fedsim.run(scenario, select={"metric": "loss", "at": {"gradients": 8}}, seeds=2, folder=tmp_path)
    assert fedsim.answer(study).views[0].standings.winner is None
    assert "admm do not record gradients" in str(study)
