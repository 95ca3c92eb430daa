"""The point that a gradient-free method returns: the best one, on a constraint, and in any units of the values."""

import json
import math
from pathlib import Path

import numpy as np
import pytest
import torch
from support.runs import interrupted_run

import fedsim
from fedsim.algorithms.fzoos import FZooS
from fedsim.results.query_log import read_queries

pytestmark = pytest.mark.slow

FEW = {"kind": "fzoos", "preset": "few_queries"}
TARGET = np.array([1.0, 0.6, 0.5])


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def valley(x, node):
    return float((100 * (x[1:] - x[:-1] ** 2) ** 2 + (0.95 + 0.05 * node - x[:-1]) ** 2).sum())


def bowl(x, node):
    return float(((x - TARGET) ** 2).sum())


VALLEY = {"kind": "function", "function": valley, "lower": -5, "upper": 5, "start": [-2, 0.7, 0.5, 2]}


def scenario(problem=VALLEY, algorithm=FEW, rounds=8, n=3, **sections):
    graph = {"kind": "complete" if algorithm["kind"].endswith("gossip") else "server", "n": n}
    return {"topology": graph, "problem": problem, "algorithm": algorithm, "schedule": {"horizon": rounds}} | {
        "record": {"metrics": ["loss"], "every": 1},
        **sections,
    }


@pytest.mark.parametrize(
    "options", [{}, {"repeat_query": True, "length_scale": 0.5}, {"length_scale": "fit_each_call"}]
)
@pytest.mark.parametrize("start", [VALLEY["start"], [0.99, 0.98, 0.96, 0.92]])
def test_the_best_point_is_the_lowest_of_the_same_iterates(options, start):
    """It may be the start. The queries are the same, and each client sends and receives one more number for a point."""
    problem = VALLEY | {"start": start}
    best, last = (fedsim.run(scenario(problem, FEW | options | keys)) for keys in ({}, {"returned": "last"}))
    assert not last.metrics["loss"].is_monotonic_decreasing
    assert best.metrics["loss"].tolist() == last.metrics["loss"].cummin().tolist()
    assert np.mean([valley(best.model(), node) for node in range(3)]) == pytest.approx(best.last("loss"))
    assert read_queries(best.folder)["value"].tolist() == read_queries(last.folder)["value"].tolist()
    assert best.last("bytes") - last.last("bytes") == (8 + 1) * 3 * 2 * 8


def test_the_weights_of_the_clients_decide_the_best_point():
    """Only the last client counts, whose minimum is far from those of the others."""
    problem = {"kind": "function", "function": lambda x, node: float(((x - 0.4 * node) ** 2).sum()), "dim": 2}
    assert fedsim.run(scenario(problem, FEW | {"weights": [0, 0, 1]})).model() == pytest.approx([0.8, 0.8], abs=0.05)


@pytest.mark.filterwarnings("ignore::fedsim.errors.FedsimWarning")
@pytest.mark.parametrize("failures", [{}, {"penalty": -1}])
def test_a_failed_evaluation_never_wins(failures):
    """One client fails near the minimum, and the iterates go there. A low penalty even attracts them."""

    def cliff(x, node):
        return math.nan if node == 1 and x[0] > 0.85 else bowl(x, node)

    problem = {"kind": "function", "function": cliff, "dim": 3, "failures": failures}
    best, last = (
        fedsim.run(scenario(problem, FEW | {"returned": key}, 4, record={"metrics": []})) for key in ("best", "last")
    )
    assert 0.5 < best.model()[0] <= 0.85 < last.model()[0]


@pytest.mark.filterwarnings("ignore::fedsim.errors.FedsimWarning")
def test_a_failed_start_is_no_answer():
    """The first point with a value replaces it."""
    problem = {
        "kind": "function",
        "function": lambda x, node: math.nan if (x == 0.5).all() else bowl(x, node),
        "dim": 3,
    }
    assert bowl(fedsim.run(scenario(problem, record={"metrics": []})).model(), 0) < 0.02


@pytest.mark.parametrize(
    ("options", "sections", "reason"),
    [
        ({"participants": 2}, {}, "only some clients"),
        ({"server_active": 0}, {}, "server_active is 0"),
        (
            {},
            {"cluster": {"compute": {"gradient_seconds": 1}, "links": {"upload": 10}, "offline": 0.3}},
            "cluster with failures",
        ),
    ],
)
def test_without_the_values_of_all_clients_the_preset_keeps_the_last_point(options, sections, reason):
    """Only an explicit `best` is an error."""
    assert fedsim.run(scenario(algorithm=FEW | options, rounds=1, **sections)).facts["parameters"]["returned"] == "last"
    with pytest.raises(fedsim.InputError, match=f"algorithm.returned: .*{reason}"):
        fedsim.run(scenario(algorithm=FEW | options | {"returned": "best"}, **sections))


def test_the_preset_keeps_the_last_point_of_a_function_that_names_the_round():
    """Its level may rise, so that an early point has the lowest value. An explicit `best` stays."""
    problem = {"kind": "function", "function": lambda x, node, round: bowl(x, node) + round, "dim": 3}
    formula = fedsim.Formula(lambda node, x, round: (x**2).sum() + round, 3, {"x": 3})
    for objective, keys, expected in (
        (problem, {}, "last"),
        (formula, {}, "last"),
        (problem, {"returned": "best"}, "best"),
    ):
        run = fedsim.run(scenario(algorithm=FEW | keys, rounds=1) | {"problem": objective})
        assert run.facts["parameters"]["returned"] == expected


def test_objects_keep_an_explicit_last_and_graphs_refuse_best():
    """The preset only replaces a missing value."""
    for keys, expected in [({}, "best"), ({"returned": "last"}, "last")]:
        run = fedsim.run(scenario(rounds=1), algorithm=FZooS(preset="few_queries", **keys))
        assert run.facts["parameters"]["returned"] == expected
    with pytest.raises(fedsim.InputError, match="no common point"):
        fedsim.run(scenario(algorithm=FEW | {"kind": "fzoos_gossip", "returned": "best"}))


def test_a_resumed_run_keeps_its_best_point():
    """No later point is as good as its start."""
    sections = scenario(VALLEY | {"function": f"{__file__}:valley", "start": [1, 1, 1, 1]}, rounds=4)
    Path("s.yaml").write_text(json.dumps(sections | {"checkpoint": {"every": 1}}))
    interrupted_run("s.yaml", at=2, folder="run")
    resumed = fedsim.resume("run")
    assert resumed.digest == fedsim.run(sections).digest
    assert resumed.model() == pytest.approx([1, 1, 1, 1])


@pytest.mark.parametrize("kind", ["fzoos", "fzoos_gossip"])
def test_the_units_of_the_values_do_not_matter_to_the_preset(kind):
    """Factors of 1e-10 and 1e10 lead to the same point."""
    points = []
    for factor in (1, 1e-10, 1e10):
        problem = VALLEY | {"function": lambda x, node, factor=factor: factor * valley(x, node)}
        points.append(fedsim.run(scenario(problem, FEW | {"kind": kind})).model())
    assert np.abs(points[0] - VALLEY["start"]).max() > 1
    np.testing.assert_allclose(points[1:], [points[0]] * 2, atol=0.01)


def onto_ball(x):
    return x * min(1.0, 0.6 / np.linalg.norm(x)) if x.any() else x


def ranked(points, node):
    return np.argsort([bowl(x, node) for x in points])


# Both are active at the start, where all slopes have the same sign. Each comes with its minimiser.
CONSTRAINTS = {
    "linear": ({"kind": "linear", "matrix": [[1, 1, 1]], "upper": [1]}, TARGET - (TARGET.sum() - 1) / 3),
    "ball": ({"kind": "projection", "function": onto_ball}, 0.6 * TARGET / np.linalg.norm(TARGET)),
}
FEW_DIRECTIONS = {"estimator": {"kind": "gaussian", "directions": 6}, "local_steps": 3, "lr": 0.004}
OPTIONS = {
    "fzoos": ({"preset": "few_queries"}, 20),
    "fzoos_gossip": ({"preset": "few_queries"}, 20),
    **dict.fromkeys(("fedzo", "fedzo_gossip", "fedprox_zo", "scaffold_zo"), (FEW_DIRECTIONS, 50)),
    "fd_sgd": ({"step": 0.05, "estimator": {"kind": "coordinate"}}, 60),
    "decomfl": ({"eta": 0.006, "mu": 0.001, "directions": 8}, 200),
    "zo_rank_sgd": ({"eta": 0.01, "mu": 0.005, "m": 6, "k": 3}, 100),
    "cbo": ({"alpha": 1e4, "dt": 0.1, "sigma": 2.5}, 60),
}


@pytest.mark.parametrize("shape", CONSTRAINTS)
@pytest.mark.parametrize("kind", OPTIONS)
def test_every_method_moves_along_a_constraint_to_its_optimum(kind, shape):
    """It closes nineteen twentieths of the gap."""
    constraints, minimiser = CONSTRAINTS[shape]
    options, rounds = OPTIONS[kind]
    problem = {"kind": "function", "function": bowl, "dim": 3, "constraints": constraints}
    if kind == "zo_rank_sgd":
        problem |= {"kind": "ranking", "function": ranked}
    start = np.full(3, 1 / 3 if shape == "linear" else 0.6 / math.sqrt(3))
    n = 20 if kind == "cbo" else 2
    run = fedsim.run(scenario(problem | {"start": start}, {"kind": kind, **options}, rounds, n, record={"metrics": []}))
    gap, first_gap = (bowl(x, 0) - bowl(minimiser, 0) for x in (run.model(), start))
    assert -1e-9 < gap < first_gap / 20


def test_a_projection_that_rounds_does_not_stall_a_method():
    """Short steps return to the grid, so they do not show which constraints are active."""
    constraints = {"kind": "projection", "function": lambda x: np.round(x / 0.05) * 0.05}
    run = fedsim.run(scenario({"kind": "function", "function": bowl, "dim": 3, "constraints": constraints}))
    assert run.last("loss") < 0.02


@pytest.mark.parametrize("key", ["integer", "log"])
def test_a_mask_is_no_list_of_coordinates(key):
    """The error has the right spelling. A list without a repeated entry names coordinates."""
    problem = {"kind": "function", "function": lambda x, node: float(x.sum()), "lower": 1, "upper": 5}
    for keys, spelling in [({"dim": 4}, "2, 3"), ({"names": list("abcd")}, "c, d")]:
        with pytest.raises(fedsim.InputError, match=rf"problem.{key}: .* mask.*{key}: \[{spelling}\]"):
            fedsim.run(scenario(problem | keys | {key: [0, 0, 1, 1]}))
    assert fedsim.run(scenario(problem | {"dim": 2, key: [0, 1]}, rounds=1)).status == "finished"


@pytest.mark.long
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("has_gradients", [True, False])
def test_a_function_has_the_gradient_mode_of_the_caller(workers, has_gradients):
    """This holds for queries and metrics, also in separate processes."""
    Path("mode.py").write_text("import torch\ndef mode(x, node): return float(torch.is_grad_enabled())\n")
    problem = {"kind": "function", "function": "mode.py:mode", "dim": 1, "workers": workers}
    with torch.set_grad_enabled(has_gradients):
        run = fedsim.run(scenario(problem, rounds=1, n=1))
    assert {*read_queries(run.folder)["value"], *run.metrics["loss"]} == {float(has_gradients)}


TRAINING = """
import torch
from fedsim.problems.black_boxes.base import BlackBox

def trained(x, node=0):
    w = torch.rand(1, requires_grad=True)
    for _ in range(int(4 * x[0])):  # The first points need no gradient.
        ((w - 1) ** 2).sum().backward()
        w.data -= 0.25 * w.grad
    return (w.item() - 1) ** 2 + float(x[1] - 0.5) ** 2

def project(x):
    return x.clip(0, 0.3 + trained([0.5, 0.5]) / 100)

def rank(points, node):
    return torch.tensor([trained(x) for x in points]).argsort()

def plain(x, node):
    return float((x**2).sum())

class Box(BlackBox):
    def evaluate(self, points, node):
        return torch.tensor([trained(x) for x in points], dtype=torch.float64)

def box(n):
    return Box(n, 2)
"""
FUNCTION = {"kind": "function", "function": "training.py:trained", "dim": 2, "start": [0.245, 0.1]}
PROJECTED = {"function": "training.py:plain", "constraints": {"kind": "projection", "function": "training.py:project"}}


@pytest.mark.long
@pytest.mark.parametrize(
    "problem",
    [
        FUNCTION,
        FUNCTION | {"workers": 2},
        FUNCTION | PROJECTED,
        FUNCTION | {"kind": "ranking", "function": "training.py:rank"},
        {"kind": "training.py:box"},
    ],
)
def test_a_function_that_trains_works_under_no_grad(problem):
    """The run has the digest and the counts of a script without `no_grad`."""
    Path("training.py").write_text(TRAINING)
    method = {"kind": "fedzo", "local_steps": 2}
    if problem["kind"] == "ranking":
        method = {"kind": "zo_rank_sgd", "lr": 0.05, "mu": 0.01, "m": 4, "k": 2}
    sections = {"topology": {"kind": "server", "n": 2}, "problem": problem, "algorithm": method}
    plain = fedsim.run(sections, schedule={"horizon": 8})
    with torch.no_grad():
        result = fedsim.run(sections, schedule={"horizon": 8})
    assert (result.digest, result.facts["totals"]) == (plain.digest, plain.facts["totals"])
    assert not result.facts["totals"].get("failures")
