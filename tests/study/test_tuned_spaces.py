"""The default search has the keys that decide whether a method converges, and how it divides its work."""

import networkx as nx
import pytest

import fedsim
from fedsim.scenario.load import load_study
from fedsim.study.plan import fitted_to_problem

PROBLEM = {"kind": "quadratic", "dim": 3, "condition": 10}
TO_TARGET = {"to": "distance=1e-4", "cost": "communications"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "baselines", "trials"),
    [
        ({"kind": "torus", "rows": 4, "columns": 4}, ["led"], 1),
        (nx.cycle_graph(8, nx.DiGraph), ["extra", "exact_diffusion", "nids", "proxskip", "lead"], 1),
        (nx.cycle_graph(8, nx.DiGraph), ["led"], 64),  # Its stable steps are a narrow range next to the first one.
    ],
)
def test_lazy_weights_keep_tuned_methods_from_diverging(tmp_path, topology, baselines, trials):
    """These methods diverge on these graphs with every step size, unless the search gives them lazy weights."""
    sections = {"select": TO_TARGET | {"trials": trials}, "schedule": {"horizon": 150}, "record": {"every": 150}}
    study = fedsim.run(topology=topology, problem=PROBLEM, baselines=baselines, **sections, folder=tmp_path / "out")
    assert all(run.last("distance") < 0.1 * run.column("distance")[0] for run in study.runs)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "select", "is_tuned"),
    [
        ({}, TO_TARGET, True),
        ({"node_rates": {"lognormal": 1.0}}, {"metric": "loss", "at": {"bytes": 1000}}, True),
        ({"node_rates": 2.0}, TO_TARGET, False),
        ({}, TO_TARGET | {"cost": "time"}, False),
        ({}, {"metric": "loss"}, False),
    ],
)
def test_the_ratio_is_tuned_unless_it_is_given_or_free(schedule, select, is_tuned):
    """Methods with clocks for gradients search the ratio last, if the question has a cost other than their clock."""
    task = {"topology": {"kind": "ring", "n": 4}, "problem": PROBLEM, "baselines": ["dadao", "a2cid2", "continuized"]}
    axes = fitted_to_problem(load_study(task | {"schedule": {"horizon": 5, **schedule}, "select": select})).axes
    assert [list(keys)[-1] == "schedule.ratio" for keys in axes.values()] == [is_tuned, is_tuned, False]


@pytest.mark.slow
def test_tuned_dadao_finds_a_shorter_unit(tmp_path):
    """In simulated seconds, the search finds a cell that is about as fast as a quarter of the default unit."""
    task = {
        "topology": {"kind": "grid", "rows": 3, "columns": 3},
        "problem": {"kind": "least_squares", "data": {"kind": "dadao_regression"}},
        "cluster": {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 1000, "latency": 0.0001}},
        "record": {"every": 10, "metrics": ["distance"]},
        "stop": {"distance": 1e-4},
    }
    by_hand = fedsim.run(
        task, algorithm={"kind": "dadao"}, schedule={"horizon": 600, "unit": 0.025}, folder=tmp_path / "a"
    )
    select = {"to": "distance=1e-4", "cost": "cluster_seconds", "trials": 40, "budget": 30}
    (tuned,) = fedsim.run(task, baselines=["dadao"], select=select, folder=tmp_path / "b").runs
    assert tuned.last("distance") <= 1e-4
    assert tuned.last("cluster_seconds") <= 1.5 * by_hand.last("cluster_seconds")
