"""By default, a large problem reads all its records in few rows, and computes no slow optimum."""

import math
import os

import numpy as np
import pandas as pd
import pytest
import torch
import yaml
from support.formats import unpack
from support.launching import launch
from support.runs import interrupted_run

import fedsim
from fedsim.problems.analytic.least_squares import LeastSquares
from fedsim.results.migrations import with_defaults_of
from fedsim.runtime.observing import metric_times, metrics
from fedsim.runtime.shared_optima import FOLDER_VARIABLE, shared_optimum, sharing_optima

pytestmark = pytest.mark.slow

DATA = {"kind": "synthetic_regression", "samples": 30, "dim": 4}
TWO = {"slow": {}, "fast": {"algorithm.eta": 0.004}}
TASK = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "ridge", "l2": 0.1, "data": DATA},
    "algorithm": {"kind": "gradient_tracking", "eta": 0.002},
    "schedule": {"horizon": 200},
}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def _large(monkeypatch):
    """Let every problem count as large."""
    monkeypatch.setattr(metric_times, "GROWTH_BY_SIZE", {0: 1.05})
    monkeypatch.setattr(metrics, "SMALL_PROBLEM_SIZE", 0)
    monkeypatch.setattr(metrics, "SLOW_OPTIMUM_SIZE", 0)


def rows_of(run):
    return run.metrics.drop(columns="wall_seconds")


def test_a_large_problem_has_the_same_rows_alone_in_a_job_and_after_a_resume(tmp_path):
    """The loss has a value whenever the round has grown by 2 %. Values and digest are those of a full record."""
    large = TASK | {"problem": {"kind": "ridge", "l2": 0.1, "data": DATA | {"samples": 6000, "dim": 50}}}
    large |= {"algorithm": TASK["algorithm"] | {"batch": {"size": 2}}, "checkpoint": {"every": 70}}
    alone, full = fedsim.run(large, folder="alone"), fedsim.run(large, record={"every": 1})
    due = {0, 200, *(math.ceil(1.02**k) for k in range(268))}
    assert {*alone.metrics.dropna()["round"]} == due
    assert alone.metrics["distance"].notna().all()
    pd.testing.assert_frame_equal(rows_of(alone).dropna(), rows_of(full).loc[sorted(due)])
    assert alone.digest == full.digest

    (tmp_path / "task.yaml").write_text(yaml.safe_dump(large))
    assert launch("mpi", 2, "run", "task.yaml", "--no-plot", "--folder", "job", cwd=tmp_path).returncode == 0
    fedsim.run(large, schedule={"horizon": 153}, folder="short")
    extended = fedsim.resume("short", overrides={"schedule.horizon": 200})
    for other in fedsim.load("job"), extended:
        pd.testing.assert_frame_equal(rows_of(other), rows_of(alone))


@pytest.mark.usefixtures("_large")
@pytest.mark.parametrize(
    "more",
    [
        {"stop": {"loss": 1e-30}},
        {"keep": {"best": "loss"}},
        {"record": {"every": 1}},
        {"progress": lambda *_: None},
        {"variants": TWO, "select": {"to": "loss=1", "cost": "round"}},
        {"seeds": 2, "question": {"to": "loss=1", "cost": "round"}},
    ],
    ids=lambda more: [*more][-1],
)
def test_a_metric_that_somebody_follows_is_in_every_row(more):
    assert fedsim.run(TASK).metrics["loss"].count() < 100
    assert fedsim.run(TASK, **more).runs[0].metrics["loss"].count() == 201


@pytest.mark.long
@pytest.mark.usefixtures("_large")
def test_a_slow_optimum_is_only_computed_on_request():
    assert not fedsim.run(TASK).has("distance")
    assert any("List it in record.metrics" in warning for warning in fedsim.check(TASK)[0]["warnings"])
    for more in (
        {"record": {"metrics": ["distance"]}},
        {"stop": {"distance": 1e-9}},
        {"keep": {"best": "distance"}},
        {"variants": TWO, "select": {"to": "distance=1", "cost": "round"}},
        {"sweep": {"algorithm.eta": [0.001, 0.002]}, "select": {"metric": "distance"}},
    ):
        assert "List it" not in str(fedsim.check(TASK, **more))
        if "sweep" not in more:  # Its workers would not count the problem as large.
            assert fedsim.run(TASK, **more).runs[0].has("distance")


@pytest.mark.usefixtures("_large")
def test_a_resumed_study_keeps_the_metric_of_its_question():
    interrupted_run(TASK, at=3, variants=TWO, select={"to": "distance=1", "cost": "round"}, folder="study")
    assert all(run.has("distance") for run in fedsim.resume("study").runs)


@pytest.mark.usefixtures("_large")
def test_a_stored_run_keeps_its_columns_and_intervals(tmp_path):
    folder = unpack("0.15.0/interrupted/rounds", tmp_path / "rounds")
    assert fedsim.resume(folder).metrics[["distance", "loss"]].notna().all(axis=None)
    assert with_defaults_of(1, TASK, tmp_path)["record"] == {"every": 1.0}


def test_the_processes_of_a_study_share_an_optimum(monkeypatch):
    """Each call stands for another process. The folder ends with the study."""
    calls = []
    monkeypatch.setattr(LeastSquares, "optimum", lambda _: calls.append(1) or torch.tensor([1 / 3]).double())
    problem = object.__new__(LeastSquares)
    with sharing_optima():
        first, again, _ = (shared_optimum(problem, key) for key in ("a", "a", "b"))
    assert torch.equal(first, again)
    assert len(calls) == 2
    with sharing_optima():
        shared_optimum(problem, "a")
    assert len(calls) == 3


def test_a_worker_that_outlives_its_study_keeps_no_optimum(monkeypatch):
    """An executor's process has inherited the variable of the first study, and the user then changes the data."""
    with sharing_optima():
        folder = os.environ[FOLDER_VARIABLE]
    monkeypatch.setenv(FOLDER_VARIABLE, folder)
    problem = object.__new__(LeastSquares)
    for value in 1.0, 2.0:
        monkeypatch.setattr(LeastSquares, "optimum", lambda _, value=value: torch.tensor([value]))
        assert shared_optimum(problem, "a").item() == value
    assert not os.path.exists(folder)


@pytest.mark.long
def test_the_workers_of_a_sweep_use_the_optimum_of_their_own_problem():
    """The cells differ in their penalty, and the seeds in their data."""
    large = TASK | {"problem": {"kind": "ridge", "l2": 0.1, "data": DATA | {"samples": 22_000, "dim": 50}}}
    large |= {"schedule": {"horizon": 1}}
    study = fedsim.sweep(large | {"sweep": {"problem.l2": [0.1, 1.0]}, "seeds": 2, "data_seed": "each"})
    distances = [run.metrics["distance"][0] for run in study.runs]
    assert len({*distances}) == 4
    alone = fedsim.run(study.runs[-1].folder / "scenario.yaml")
    assert np.isclose(distances[-1], alone.metrics["distance"][0], rtol=1e-10)


def test_the_probe_takes_the_nodes_of_a_vectorised_formula_together():
    def calls_of_run(n):
        centres, calls = torch.linspace(-1, 1, n, dtype=torch.float64), []

        def value(node, x):
            calls.append(None)
            return torch.cosh(x - centres[node]).sum()

        formula = fedsim.Formula(value, n, {"x": 4}, vectorised=True)
        fedsim.run(TASK, topology={"kind": "ring", "n": n}, problem=formula, schedule={"horizon": 1})
        return len(calls)

    # The check of the vectorised form calls the function once for each node.
    assert calls_of_run(200) - calls_of_run(50) <= 2 * 150
