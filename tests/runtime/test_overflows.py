"""The metrics of a diverging run overflow without NumPy's warnings, which are errors in all tests."""

import math
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from support.runs import prepared_run

import fedsim
from fedsim.runtime.observing.gauge import observer_of
from fedsim.runtime.observing.scores import Scores

LARGEST = sys.float_info.max
SCENARIO = {
    "topology": {"kind": "ring", "n": 12},
    "algorithm": {"kind": "dproxsgt", "eta": 0.1},
    "schedule": {"horizon": 5},
}
REGRESSION = {
    "kind": "least_squares",
    "data": {"kind": "synthetic_regression", "dim": 3, "samples": 12},
    "partition": {"kind": "iid", "held_out": 0.25},
}
CLASSES = {"data": {"kind": "synthetic_classification", "dim": 3, "samples": 12}}


def prepared(problem, *metrics):
    return prepared_run(SCENARIO | {"problem": problem, "record": {"metrics": [*metrics]}})


def metric_at(coordinate, problem, name):
    """Return a metric if all nodes have the model `(coordinate, ..., coordinate)`."""
    p = prepared(problem, name)
    return observer_of(p)(torch.full((12, p.problem.dim), coordinate, dtype=torch.float64))[name]


def test_a_run_with_held_out_records_only_reports_its_divergence(tmp_path):
    """The models grow beyond the square root of the largest number between two observations."""
    sections = {"algorithm": {"kind": "dgd", "eta": 1e35}, "record": {"every": 5}}
    with pytest.raises(fedsim.Diverged):
        fedsim.run(SCENARIO | sections, problem=REGRESSION, folder=tmp_path)


@pytest.mark.parametrize("kind", ["logistic", "nonconvex_logistic", "multinomial"])
def test_a_classifier_with_infinite_parameters_has_the_worst_loss(kind):
    """Its outputs are sums of infinities with both signs."""
    assert metric_at(math.inf, REGRESSION | CLASSES | {"kind": kind}, "test_loss") == math.inf


@pytest.mark.parametrize("suffix", ["", "worst"])
def test_the_mean_of_finite_scores_may_be_infinite(suffix):
    """The worst tenth of twelve nodes has two of them."""
    p = prepared(REGRESSION, "loss")
    scores = Scores(p.problem, p.layout, {}, Path())
    losses = torch.full((12,), LARGEST, dtype=torch.float64)
    assert scores.summary("own_test_loss", suffix, losses, np.ones(12, bool)) == math.inf


def test_a_finite_loss_and_a_finite_composite_term_may_add_up_to_infinity():
    """The term alone is just below the largest number."""
    composite = {"kind": "l1", "weight": LARGEST / 3e152 * (1 - 1e-12)}
    assert math.isfinite(metric_at(1e152, REGRESSION, "loss"))
    assert metric_at(1e152, REGRESSION | {"composite": composite}, "loss") == math.inf


def test_a_custom_score_keeps_its_warnings(tmp_path):
    """They may show an error in the user's code."""
    record = {"scores": {"root": lambda outputs, labels: np.sqrt(np.float64(-1))}, "metrics": ["own_test_root"]}
    with pytest.warns(RuntimeWarning, match="invalid value encountered in sqrt"):
        fedsim.run(SCENARIO, problem=REGRESSION, record=record, folder=tmp_path)
