"""Defaults from theory converge on ill-conditioned quadratics, and accelerated methods gain a square root."""

import math
from itertools import islice

import numpy as np
import pytest
from support.runs import prepared_run

pytestmark = pytest.mark.slow

N = 6
GRAPHS = {
    "path": {"kind": "path", "n": N},
    "star": {"kind": "star", "n": N},
    "barbell": {"kind": "barbell", "clique": N // 2},
}
ACCELERATED = ["dadao", "continuized", "msda", "opapc", pytest.param("adom_plus", marks=pytest.mark.long)]
PLAIN = ["extra", "exact_diffusion", "nids", "proxskip", "admm", "dlm"]


def errors(kind, graph, condition, stride):
    """Yield the time and the squared distance from the optimum, relative to that of the point 0."""
    random = np.random.default_rng(0)
    # All nodes share the flattest and the steepest direction, so their mean is as ill-conditioned as each of them.
    curvatures = np.c_[np.ones(N), condition ** random.uniform(size=N), np.full(N, condition)]
    centres = 1 + random.normal(size=(N, 3))
    optimum = (curvatures * centres).sum(0) / curvatures.sum(0)
    problem = {"kind": "quadratic", "curvatures": curvatures.tolist(), "centres": centres.tolist()}
    scenario = {"topology": GRAPHS[graph], "problem": problem, "algorithm": {"kind": kind}}
    runner = prepared_run(scenario | {"schedule": {"horizon": 1000 * stride}}).runner()
    runner.start()
    for now in range(stride, 1000 * stride, stride):
        runner.advance(now)
        yield now, np.mean((runner.outputs().numpy() - optimum) ** 2) / np.mean(optimum**2)


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("kind", ACCELERATED)
def test_the_cost_of_an_accelerated_method_grows_about_as_the_square_root(kind, graph):
    """A hundredfold condition number costs 10 times as much, and a logarithm for the overshoot, instead of 100."""

    def time_to_target(condition):
        curve = errors(kind, graph, condition, stride=math.isqrt(condition) // 2)
        return next(now for now, error in curve if error < 1e-3)

    assert 5 < time_to_target(10_000) / time_to_target(100) < 30


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("kind", PLAIN)
def test_a_plain_method_does_not_diverge_with_its_defaults(kind, graph):
    """After a transient, the distance is below that of the start, and still falls."""
    for condition in (100, 10_000):
        (_, early), _, (_, late) = islice(errors(kind, graph, condition, stride=400), 3)
        assert late < max(min(early, 1), 1e-20)
