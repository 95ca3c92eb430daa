"""The first cells of a search suit the units of a black box, its estimator, and private noise."""

from dataclasses import dataclass

import numpy as np
import pytest

import fedsim
from fedsim.problems.black_boxes.base import BlackBox
from fedsim.report.page import html
from fedsim.scenario.load import load_study
from fedsim.study.plan import fitted_to_problem
from fedsim.study.searches.surrogate_search import next_cell

pytestmark = pytest.mark.slow

CODE = """
from pathlib import Path

def f(x, node):
    with Path(__file__).with_name("calls").open("a") as file:
        file.write(".")
    return {factor} * float(((x - 1 - node) ** 2).sum())
"""
PLAIN = {"plain": {"algorithm": {"kind": "fedzo", "optimiser": {"kind": "sgd"}}}}


def task(folder, factor, **sections):
    folder.mkdir(exist_ok=True)
    (folder / "box.py").write_text(CODE.format(factor=factor))
    (folder / "calls").write_text("")
    return {
        "topology": {"kind": "server", "n": 2},
        "problem": {"kind": "function", "function": f"{folder}/box.py:f", "dim": 3, "lower": -4, "upper": 4},
        "baselines": ["fd_sgd", "fedzo"],
        "select": {"metric": "loss", "trials": 1},
        "schedule": {"horizon": 2},
    } | sections


def n_calls(folder):
    return len((folder / "calls").read_text())


@pytest.mark.parametrize("factor", [1e-3, 1e6])
def test_plain_steps_follow_the_units_of_the_values(tmp_path, factor):
    """Adam's steps do not. All variants share eight queries, whose points and values are logged."""
    study = fitted_to_problem(load_study(task(tmp_path, factor, variants=PLAIN)), tmp_path / "study")
    (log,) = study.source["survey"]["queries"]
    assert n_calls(tmp_path) == 8
    assert log["values"] == pytest.approx(factor * ((np.array(log["x"]) - 1) ** 2).sum(axis=1))
    assert study.axes["fd_sgd"]["algorithm.step"].start == pytest.approx(0.01 / factor)
    assert study.axes["plain"]["algorithm.optimiser.step"].start == pytest.approx(0.01 / factor)
    assert study.axes["fedzo"]["algorithm.optimiser.step"].start == 0.01


@pytest.mark.long
def test_only_a_new_study_that_needs_the_scale_measures_it(tmp_path, capsys):
    """A check, a repeated command and Adam alone make no query. Changed code is measured again."""
    scenario = task(tmp_path, 1e6)
    fitted_to_problem(load_study(scenario | {"baselines": ["fedzo"]}), tmp_path / "study")
    fitted_to_problem(load_study(scenario))
    assert n_calls(tmp_path) == 0
    study = fedsim.run(scenario, folder=tmp_path / "study")
    assert "8 further queries of node 0 gave L = 1e+08" in capsys.readouterr().err
    before = n_calls(tmp_path)
    assert fedsim.run(scenario, folder=study.folder).digest == fedsim.resume(study.folder).digest == study.digest
    assert n_calls(tmp_path) == before
    changed = fitted_to_problem(load_study(task(tmp_path, 10)), study.folder)
    assert changed.source["survey"]["queries"][0]["L"] == 1000


@pytest.mark.parametrize("factor", ["0", "1 / 0"])
def test_a_constant_or_failing_function_keeps_the_default(tmp_path, factor):
    study = fitted_to_problem(load_study(task(tmp_path, factor)), tmp_path / "study")
    assert study.axes["fd_sgd"]["algorithm.step"].start == 0.1


class Steep(BlackBox):
    def evaluate(self, points, node):
        return 1e5 * points[:, 0]


@dataclass(frozen=True)
class Custom(fedsim.SyncAlgorithm):
    eta: fedsim.StepSize = 1.0

    async def start(self, x0, f, rng): ...

    async def round(self, s, k, f, rng): ...


def test_custom_classes_and_composite_terms_get_the_scale(tmp_path):
    """A uniform number has the deviation 0.29, and 40 * 29,000 / sqrt(2) is nearest to a million."""
    scenario = task(tmp_path, 1e4, algorithm=Custom(), baselines=[])
    for problem in Steep(2, 2), scenario["problem"] | {"composite": {"kind": "l1", "weight": 1e12}}:
        (axes,) = fitted_to_problem(load_study(scenario | {"problem": problem}), tmp_path / "study").axes.values()
        assert axes["algorithm.eta"].start == 1e-6


def test_more_directions_get_larger_steps_and_never_exceed_the_coordinates():
    scenario = {
        "topology": {"kind": "server", "n": 2},
        "problem": {"kind": "synthetic_quadratic", "dim": 40},
        "algorithm": {"kind": "fd_sgd", "estimator": {"kind": "coordinate"}},
        "baselines": [],
        "select": {"metric": "loss"},
        "schedule": {"horizon": 2},
    }
    (axes,) = fitted_to_problem(load_study(scenario)).axes.values()
    assert axes["algorithm.estimator.directions"].high == 40
    history = []
    for _ in range(12):
        cell = next_cell(axes, history)
        history.append((cell, [abs(np.log(cell["algorithm.step"] / 0.07))]))
    spread = [(cell["algorithm.step"], cell["algorithm.estimator.directions"]) for cell, _ in history[6:]]
    assert np.corrcoef(np.log(spread).T)[0, 1] > 0.5


def test_a_private_search_starts_with_a_decay_and_without_differences():
    scenario = {
        "topology": {"kind": "ring", "n": 3},
        "problem": {"kind": "shared_curvature", "dim": 2, "records": 30},
        "privacy": {"epsilon": 3, "delta": 1e-5, "trust": "local"},
        "baselines": ["diff2_gossip"],
        "select": {"metric": "loss"},
        "schedule": {"horizon": 10},
    }
    first = next_cell(load_study(scenario).axes["diff2_gossip"], [])
    assert (first["algorithm.eta.decay"], first["algorithm.restart_period"]) == ("cosine", 1)


def test_stored_baselines_only_run_on_the_reported_seeds(tmp_path):
    """A study of nothing else has no trial, and still has its page and resumes."""
    scenario = task(tmp_path, 1, baselines={"tuned": {"fd_sgd": {"algorithm.step": 0.003}}}, seeds=2)
    study = fedsim.run(scenario, folder=tmp_path / "study")
    assert [(run.seed, run.settings["algorithm"]["step"]) for run in study.cells] == [(0, 0.003), (1, 0.003)]
    assert "queries" not in study.facts["source"]["survey"]
    assert ">stored<" in html(study)
    assert fedsim.resume(study.folder).digest == study.digest
