"""The optimum of problems with a term for each node, and games with a set for each player."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from scipy.optimize import lsq_linear
from support.runs import prepared_run

import fedsim
from fedsim.problems.composite import Term

pytestmark = pytest.mark.slow
N = 4
RING = {"kind": "ring", "n": N}
SLOPE, CAPACITY, PRICE = np.array([1.0, 2.0, 1.5, 3.0]), np.array([1.2, 3.0, 1.5, 3.0]), 12.0


@dataclass(frozen=True)
class Boxes(Term):
    """Node i has the box `|x| <= 5 + i`."""

    def value(self, x, nodes):
        return x.new_zeros(len(x))

    def prox(self, v, step, nodes):
        bound = torch.as_tensor(5.0 + nodes)[:, None]
        return v.clamp(-bound, bound)


def cancer(term, l2):
    data = {"kind": "breast_cancer", "normalise": "columns"}
    problem = {"kind": "logistic", "l2": l2, "data": data, "composite": term}
    sections = {"topology": RING, "algorithm": {"kind": "nids"}, "schedule": {"horizon": 1}}
    return prepared_run({"problem": problem, **sections}).problem


@pytest.mark.long
@pytest.mark.parametrize("l2", [1e-3, 1e-5])
def test_nested_boxes_have_the_optimum_of_the_smallest_one(l2):
    """With the smaller l2, some bounds are active."""
    expected = cancer({"kind": "box", "low": -5, "high": 5}, l2).optimum()
    assert (expected.abs().max() == 5) == (l2 < 1e-3)
    np.testing.assert_allclose(cancer(Boxes(), l2).optimum(), expected, atol=1e-7)


def test_a_search_that_is_too_slow_does_not_blame_the_sets(monkeypatch):
    """All boxes contain 0."""
    monkeypatch.setattr("fedsim.problems.minimiser.MAX_ITERATIONS", 100)
    problem = cancer(Boxes(), 1e-3)
    assert problem.optimum() is None
    assert problem._reason_for_no("optimum") == "the search for it does not converge in time"


class Cournot(fedsim.Problem):
    goal = "equilibrium"
    n = dim = N
    records = np.zeros(N, np.int64)

    def gradient(self, x, nodes, batch=None):
        own = torch.eye(N, dtype=x.dtype)[nodes]
        return own * (torch.from_numpy(SLOPE + 1) * x + x.sum(dim=1, keepdim=True) - PRICE)

    def loss(self, x, nodes):
        return x.new_zeros(len(nodes))


@dataclass(frozen=True)
class Capacities(Term):
    def value(self, x, nodes):
        return x.new_zeros(len(x))

    def prox(self, v, step, nodes):
        is_own = torch.eye(N, dtype=torch.bool)[nodes]
        return torch.where(is_own, v.clamp(min=0).minimum(torch.from_numpy(CAPACITY)), v)


def cournot():
    return Cournot()


def test_firms_with_private_capacities_reach_the_equilibrium(tmp_path):
    """The game has a quadratic potential, and `stationarity` is the residual for the product of the sets."""
    hessian = np.diag(SLOPE + 1) + 1
    root = np.linalg.cholesky(hessian)
    expected = lsq_linear(root.T, np.linalg.solve(root, np.full(N, PRICE)), (0, CAPACITY), method="bvls").x
    assert 0 < (expected == CAPACITY).sum() < N
    result = fedsim.run(
        problem={"kind": cournot, "composite": Capacities()},
        topology=RING,
        algorithm={"kind": "nids", "eta": 0.1},
        schedule={"horizon": 1000},
        record={"every": 500},
        folder=tmp_path,
    )
    np.testing.assert_allclose(result.model(), expected, atol=1e-10)
    assert result.metrics["stationarity"].iloc[0] == pytest.approx(np.square(np.minimum(PRICE / N, CAPACITY)).sum())
    assert max(result.last("stationarity"), result.last("infeasibility")) < 1e-10


def test_a_term_that_names_the_round_is_rejected():
    """Only a formula gets it."""

    class Moving(Boxes):
        def prox(self, v, step, nodes, round):
            return v

    with pytest.raises(fedsim.InputError, match=r"problem\.composite: it has a parameter round"):
        cancer(Moving(), 1)
