"""l2 leaves out intercepts if `penalise_bias` is false, as scikit-learn does."""

from pathlib import Path

import numpy as np
import pytest
import torch
from sklearn.linear_model import LogisticRegression, Ridge
from torch import nn

import fedsim
from fedsim import testing
from fedsim.errors import InputError
from fedsim.problems.build import OnArrays

RNG = np.random.default_rng(0)
FEATURES = RNG.normal(3, 1, (40, 2))
AMOUNTS = FEATURES @ [1, 2] + 50 + 0.1 * RNG.normal(size=40)
RARE = (FEATURES[:, 0] > 3.7).astype(int)
CLASSES = np.digitize(FEATURES[:, 0], [2.5, 3.5])
PARTS = [list(range(15)), list(range(15, 40))]


def problem(kind, labels, penalise_bias=False, **section):
    """Return a problem of two nodes on records with an intercept."""
    data = (FEATURES, labels, {"bias": True})
    given = {"kind": kind, "data": data, "weights": "samples"}
    return OnArrays({**given, "penalise_bias": penalise_bias, **section}).problem(2, 0, Path())


def test_optima_are_those_of_scikit_learn():
    """Ridge and logistic regression have scikit-learn's coefficients and intercepts; by default l2 is on these, too."""
    m, l2 = len(FEATURES), 0.1
    ridge = Ridge(alpha=m * l2 / 2, tol=1e-12).fit(FEATURES, AMOUNTS)
    found = problem("ridge", AMOUNTS, l2=l2).optimum()
    assert found.numpy() == pytest.approx([*ridge.coef_, ridge.intercept_], rel=1e-6)
    assert float(problem("ridge", AMOUNTS, True, l2=l2).optimum()[2]) < 40
    # Weights set the strength of the penalty, whose own argument depends on the version of scikit-learn.
    logistic = LogisticRegression(tol=1e-10, max_iter=10_000).fit(FEATURES, RARE, np.full(m, 1 / (m * l2)))
    found = problem("logistic", RARE, l2=l2).optimum()
    assert found.numpy() == pytest.approx([*logistic.coef_[0], *logistic.intercept_], rel=1e-4)


def hessian(p, node, x):
    """Return the Hessian of a node's objective by differences of gradients."""
    nodes, step = np.full(p.dim, node), 1e-4 * torch.eye(p.dim, dtype=torch.float64)
    return (p.gradient(x + step, nodes) - p.gradient(x - step, nodes)) / 2e-4


@pytest.mark.parametrize(
    ("kind", "labels", "weight"),
    [
        ("ridge", AMOUNTS, "l2"),
        ("logistic", RARE, "l2"),
        ("multinomial", CLASSES, "l2"),
        ("nonconvex_logistic", RARE, "penalty"),
    ],
)
def test_gradients_and_constants_follow(kind, labels, weight):
    """The compiled gradient is that of the loss, L and mu bound the curvature, and the intercept feels no penalty."""
    p, without = (problem(kind, labels, **{weight: value}) for value in (0.3, 1e-300))
    testing.check(p)
    x = torch.from_numpy(np.random.default_rng(1).normal(size=(2, p.dim)))
    nodes, of_intercept = np.arange(2), slice(2, None, 3)
    changes = p.gradient(x, nodes) - without.gradient(x, nodes)
    # A common shift of the intercepts of several classes changes no probability, and l2 removes it.
    of_shift = 0.3 * x[:, of_intercept].mean(1, keepdim=True) * (kind == "multinomial")
    assert torch.allclose(changes[:, of_intercept], of_shift, rtol=1e-12, atol=0)
    assert changes[:, :2].all()
    for node in range(2):
        curvature = torch.linalg.eigvalsh(hessian(p, node, torch.zeros(p.dim, dtype=torch.float64)))
        assert float(curvature[-1]) <= p.L[node] * (1 + 1e-6)
        assert p.mu is None or p.mu[node] <= float(curvature[0]) + 1e-6
    if kind == "ridge":
        assert p.mu[0] == pytest.approx(float(torch.linalg.eigvalsh(hessian(p, 0, x[0]))[0]), rel=1e-5)
        s = torch.ones(2, p.dim, dtype=torch.float64)
        assert torch.allclose(p.gradient(p.dual_gradient(s, nodes), nodes), s)


@pytest.mark.slow
def test_biases_of_networks_may_be_left_out():
    """Parameters called bias are without l2, in the loss, in gradients and in private methods."""
    data = torch.from_numpy(FEATURES), torch.from_numpy(RARE)
    model = nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 2)).double()
    with_l2, free, without = (
        fedsim.Network(model, data, partition=PARTS, **given).problem(2, 0, Path())
        for given in ({"l2": 0.3}, {"l2": 0.3, "penalise_bias": False}, {})
    )
    x, nodes = with_l2.start(np.arange(2)), np.arange(2)
    is_bias = torch.tensor([0.0] * 6 + [1.0] * 3 + [0.0] * 6 + [1.0] * 2, dtype=torch.float64)
    expected = 0.3 * x * (1 - is_bias)
    assert torch.allclose(free.gradient(x, nodes) - without.gradient(x, nodes), expected)
    assert torch.equal(free.regular_gradient(x), expected)
    assert torch.allclose(free.loss(x, nodes) - without.loss(x, nodes), (expected * x).sum(dim=1) / 2)
    assert "scikit-learn" in free.intercept
    assert "penalise_bias: false leaves" in with_l2.intercept


def test_there_must_be_an_intercept():
    """Without one, `penalise_bias: false` has nothing to leave out."""
    with pytest.raises(InputError, match=r"problem\.penalise_bias: .* Set data\.bias: true"):
        OnArrays({"kind": "ridge", "l2": 1, "data": (FEATURES, AMOUNTS), "penalise_bias": False}).problem(2, 0, Path())
