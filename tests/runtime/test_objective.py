"""The recorded objective, if nodes are left out or a constraint is violated."""

import math

import numpy as np
import pytest
import torch
from support.runs import prepared_run

import fedsim
from fedsim.runtime.observing.metrics import Observer

PROBLEM = {"kind": "logistic", "l2": 0.5, "data": {"kind": "breast_cancer", "normalise": "columns"}}
SCENARIO = {
    "topology": {"kind": "server", "n": 3},
    "algorithm": {"kind": "allreduce_sgd", "lr": 0.1},
    "schedule": {"horizon": 2},
}


def observer_without_last_node(**keys):
    """Return an observer of a problem whose nodes have the weights 1, 2 and 9, and whose last node is Byzantine."""
    sections = {"problem": PROBLEM | {"weights": [1, 2, 9]} | keys, "adversary": {"nodes": [2], "kind": "sign_flip"}}
    prepared = prepared_run(SCENARIO | sections)
    attack = prepared.scenario.components["adversary"].drawn(3, np.random.default_rng(0))
    names = ["loss", "stationarity", "suboptimality"]
    return prepared.problem, Observer(prepared.problem, prepared.layout, names, attack=attack)


def test_the_weights_of_the_counted_nodes_add_up_to_one():
    """At zero, the logistic loss is ln 2, and the gradient is the weighted mean over the honest nodes."""
    problem, observer = observer_without_last_node()
    zeros = torch.zeros(3, problem.dim, dtype=torch.float64)
    gradients = problem.gradient(zeros, np.arange(3)).numpy() / problem.scale[:, None]
    values = observer(zeros)
    assert values["loss"] == pytest.approx(math.log(2))
    assert values["stationarity"] == pytest.approx((((gradients[0] + 2 * gradients[1]) / 3) ** 2).sum())


def test_the_optimum_minimises_the_recorded_objective():
    """The composite term has the same weight in the optimum as in the objective of the honest nodes."""
    problem, observer = observer_without_last_node(composite={"kind": "l1", "weight": 0.05})
    x = observer.optimum.expand(3, -1).contiguous()
    gradients = problem.gradient(x, np.arange(3)).numpy() / problem.scale[:, None]
    gradient = (gradients[0] + 2 * gradients[1]) / 3
    signs = np.sign(x[0].numpy())
    # The last coordinate may be an intercept without a penalty.
    is_active = signs[:-1] != 0
    assert is_active.any()
    assert gradient[:-1][is_active] == pytest.approx(-0.05 * signs[:-1][is_active])
    assert observer(x)["stationarity"] < 1e-20


@pytest.mark.parametrize("metric", ["suboptimality", "server.loss"])
def test_a_start_outside_of_a_constraint_is_no_divergence(metric, tmp_path):
    """Every metric that contains the objective is infinite there."""
    sections = {
        "problem": {"kind": "quadratic", "dim": 3, "composite": {"kind": "box", "low": 1, "high": 2}},
        "record": {"metrics": [metric], "every": 1},
    }
    result = fedsim.run(SCENARIO | sections, folder=tmp_path / "out")
    assert result.status == "finished"
    assert result.column(metric)[0] == math.inf


def test_the_stationarity_of_the_server_alone_uses_and_records_the_step(tmp_path):
    """Its values are those of a run that also records the stationarity of the mean model."""
    problem = {"kind": "quadratic", "dim": 3, "composite": {"kind": "box", "low": 1, "high": 2}}

    def run(name, **record):
        return fedsim.run(SCENARIO | {"problem": problem, "record": {"every": 1, **record}}, folder=tmp_path / name)

    alone = run("alone", metrics=["server.stationarity"], step=0.03)
    both = run("both", metrics=["stationarity", "server.stationarity"], step=0.03)
    default = run("default", metrics=["server.stationarity"])
    assert alone.facts["stationarity_step"] == 0.03 != default.facts["stationarity_step"]
    assert list(alone.column("server.stationarity")) == list(both.column("server.stationarity"))
    assert alone.column("server.stationarity")[0] != default.column("server.stationarity")[0]
