"""A problem's metrics and its solution never disappear without a word."""

from unittest import mock

import numpy as np
import pytest
import torch

import fedsim

pytestmark = pytest.mark.filterwarnings("ignore::fedsim.FedsimWarning")

L1 = {"kind": "l1", "weight": 0.01}


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(problem, **record):
    sections = {"topology": {"kind": "ring", "n": 3}, "algorithm": {"kind": "dproxsgt", "eta": 0.1}}
    return fedsim.run(problem=problem, schedule={"horizon": 2}, record=record, **sections)


def section(keys, **arguments):
    return {"kind": lambda: fedsim.Formula(lambda node, x: (x - node) @ (x - node), 3, {"x": 2}, **arguments), **keys}


@pytest.mark.parametrize(
    ("name", "keys", "arguments", "is_own"),
    [
        ("relative_error", {}, {"solution": torch.ones(2)}, False),
        ("relative_error", {}, {}, True),
        ("suboptimality", {}, {"solution": torch.ones(2), "maximised": ["x"]}, True),
        ("loss", {}, {}, False),
        ("gradients", {}, {}, False),
        ("nonzeros", {"composite": L1}, {}, False),
    ],
)
def test_a_metric_only_has_a_built_in_name_if_that_metric_cannot_exist(name, keys, arguments, is_own):
    """Otherwise, it is an error."""
    problem = section(keys, metrics={name: lambda x: 0.25}, **arguments)
    if is_own:
        assert run(problem).last(name) == 0.25
    else:
        with pytest.raises(fedsim.InputError, match=f"its metric {name!r} has the name of a built-in column"):
            run(problem)


@pytest.mark.parametrize(("keys", "maximised"), [({}, []), ({"L": 2, "mu": 2}, ["x"])])
def test_the_error_on_the_distance_says_that_a_term_discards_the_solution(keys, maximised):
    """It does not claim that the problem has none."""
    problem = section({"composite": L1, **keys}, solution=torch.ones(2), maximised=maximised)
    with pytest.raises(fedsim.InputError, match=r"problem\.composite, which therefore discards it") as caught:
        run(problem, metrics=["distance"])
    assert "no known solution" not in str(caught.value)


@pytest.mark.slow
def test_a_loss_with_a_kink_does_not_search_for_an_optimum():
    """`problem.L` does not make it smooth."""
    data = np.random.default_rng(0).normal(size=(30, 2)), np.arange(30) % 2
    with mock.patch("fedsim.problems.regularised.minimiser", side_effect=AssertionError):
        result = run({"kind": "linear", "loss": "hinge", "l2": 0.05, "L": 2, "data": data, "composite": L1})
    assert not result.has("distance")
