"""Baselines for smooth convex problems, compared with their formulas in NumPy."""

from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
import torch
from support.cases import in_turn
from support.common_problem import BEST, CENTRES, DIM, RING, A, B, H, N, answers, distance, gradient, player, rounds_to
from support.runs import prepared_run

import fedsim
from fedsim.algorithms.admm import ADMM, DLM, LTADMM
from fedsim.algorithms.clipped_gossip import ClippedGossip
from fedsim.algorithms.directed import AB, SGP, PushDIGing
from fedsim.algorithms.dproxsgt import GradientTracking
from fedsim.algorithms.extra import NIDS, ExactDiffusion, Extra
from fedsim.algorithms.lead import LEAD, stable_gamma
from fedsim.algorithms.local_steps import KGT, LED, ProxSkip
from fedsim.algorithms.momentum import DecentLaM, QGDSGDm
from fedsim.algorithms.optimisers import SGD
from fedsim.algorithms.sgd import DecentralizedSGD
from fedsim.algorithms.variance_reduction import SAGA, SARAH, SVRG
from fedsim.api.problem import Problem
from fedsim.compression import Identity
from fedsim.data.table import Data
from fedsim.errors import InputError
from fedsim.problems.analytic.least_squares import LeastSquares
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.problems.composite import L1
from fedsim.problems.regularised import Regularised
from fedsim.topology.mixing import mixing_matrix
from fedsim.topology.topology import Topology

# squared distance after 100 rounds on the ring, first round below 1e-20: formulas in NumPy
REFERENCE = {
    "decentralized_sgd, mix_first": (DecentralizedSGD(0.1, order="mix_first"), 2.856932e-1, None),
    "decentralized_sgd": (DecentralizedSGD(0.1), 1.658204e-1, None),
    "extra": (Extra(0.1), 5.153238e-9, 291),
    "exact_diffusion": (ExactDiffusion(0.1), 7.215372e-9, 306),
    "nids": (NIDS(0.1), 7.774784e-9, 306),
    "gradient_tracking, diging": (GradientTracking(0.1, order="diging"), 2.271708e-4, 797),
    "gradient_tracking, semi_atc": (GradientTracking(0.1, order="semi_atc"), 1.607498e-4, 756),
    "gradient_tracking": (GradientTracking(0.1), 1.135628e-4, 719),
    "dlm": (DLM(0.1, penalty=0.5), 5.034797e-7, 435),
    "lt_admm": (LTADMM(0.1), 1.587863e-5, 476),
    "admm": (ADMM(0.5), None, 232),
    "led": (LED(0.02), 1.652384e-9, 251),
    "k_gt": (KGT(0.02), 1.512905e-4, 765),
    "proxskip": (ProxSkip(0.05, probability=1.0), None, 491),
    "lead": (LEAD(0.1), None, 305),
}
START = np.tile(np.sin(np.arange(DIM, dtype=float)), (N, 1))
LOLLIPOP = Topology.from_networkx(nx.lollipop_graph(5, 7), "lollipop")
COMPLETE = Topology.from_networkx(nx.complete_graph(N), "complete")
# 12 nodes in a circle that point one way, and three more edges: nodes 0 and 4 send to more than they hear
UNBALANCED = nx.DiGraph([(i, (i + 1) % 12) for i in range(12)] + [(0, 3), (0, 6), (4, 9)])
ONE_WAY = Topology.from_networkx(UNBALANCED, "D")


@pytest.mark.slow
@pytest.mark.parametrize("name", REFERENCE)
def test_a_method_has_its_reference_numbers(name):
    """Six digits after 100 rounds, and as many rounds to 1e-20 as the formula takes."""
    algorithm, after_100, rounds = REFERENCE[name]
    made = player(algorithm)
    made.advance(100)
    assert after_100 is None or distance(answers(made)) == pytest.approx(after_100, rel=1e-6)
    assert rounds is None or rounds_to(made) == pytest.approx(rounds, abs=1)


def after(algorithm, topology=RING, rounds=50, start=START, problem=None):
    """Return all answers after some rounds."""
    made = player(algorithm, topology, start, problem)
    made.advance(rounds)
    return answers(made)


def suda(a, b_squared, c, eta=0.1, rounds=50):
    """Return the iterates of `x+ = A (C x - eta g) - d; d+ = d + B^2 x+`, the form of many exact methods."""
    x, d = START, np.zeros_like(START)
    for _ in range(rounds):
        x = a @ (c @ x - eta * gradient(x)) - d
        d = d + b_squared @ x
    return x


@pytest.mark.parametrize("graph", [RING, LOLLIPOP], ids=lambda graph: graph.name)
def test_exact_methods_equal_their_common_primal_dual_form(graph):
    """They are one recursion with other matrices, on graphs of any degrees."""
    w, one = mixing_matrix(graph).toarray(), np.eye(N)
    lazy, apart = (one + w) / 2, (one - w) @ (one - w)
    forms = (
        (Extra(0.1), (one, one - lazy, lazy)),
        (ExactDiffusion(0.1), (lazy, one - lazy, one)),
        (GradientTracking(0.1), (w @ w, apart, one)),
        (GradientTracking(0.1, order="semi_atc"), (w, apart, w)),
        (GradientTracking(0.1, order="diging"), (one, apart, w @ w)),
    )
    for method, matrices in forms:
        assert np.abs(after(method, graph) - suda(*matrices)).max() < 1e-12


@pytest.mark.slow
def test_special_cases_are_each_other():
    """One local step, no momentum, no compression, matrices that do both: what papers call special cases is equal."""
    starts = np.sin(np.arange(N * DIM, dtype=float)).reshape(N, DIM)
    degrees = np.full(N, 2.0)
    loop = np.eye(N) - 2 * 0.1 * 0.5 * (np.diag(degrees) - nx.to_numpy_array(nx.cycle_graph(N)))
    x, d = starts, np.zeros_like(starts)
    for _ in range(50):
        x, d = loop @ x - 0.1 * gradient(x) - d, d + (x - loop @ x) / 2
    pairs = (
        (ProxSkip(0.1, probability=1.0), ExactDiffusion(0.1)),
        (LED(0.1, local_steps=1), ExactDiffusion(0.1, lazy=False), COMPLETE),
        (SGP(0.1), DecentralizedSGD(0.1)),
        (PushDIGing(0.1), GradientTracking(0.1, order="semi_atc")),
        (DecentLaM(0.1, momentum=0.0), DecentralizedSGD(0.1)),
        (QGDSGDm(0.1, momentum=0.0), DecentralizedSGD(0.1)),
        (ClippedGossip(0.1, radius=1e9), DecentralizedSGD(0.1)),
    )
    for one, other, *graph in pairs:
        assert np.abs(after(one, *graph) - after(other, *graph)).max() < 1e-12
    assert np.abs(after(DLM(0.1, penalty=0.5), start=starts) - x).max() < 1e-12
    assert np.abs(after(LEAD(0.1, compress=Identity()), rounds=49) - after(NIDS(0.1), rounds=50)).max() < 1e-12


def test_admm_with_local_steps_is_its_loop_over_edges():
    """One model and two sums per node give what a variable and a message per edge give, for any relaxation."""
    eta, beta, rho, a, tau = 0.1, 0.07, 0.5, 0.3, 3
    edges = [(i, j) for i, j in LOLLIPOP.edges.tolist()]
    z = {edge: np.zeros(DIM) for i, j in edges for edge in ((i, j), (j, i))}
    x, degrees = START.copy(), LOLLIPOP.degrees
    for _ in range(30):
        s = np.array([sum(z[i, j] for j in range(N) if (i, j) in z) for i in range(N)])
        u = x
        for _ in range(tau):
            u = u - eta * gradient(u) - beta * (rho * degrees[:, None] * x - s)
        x = u
        z = {(i, j): (1 - a) * z[i, j] - a * (z[j, i] - 2 * rho * x[j]) for i, j in z}
    method = LTADMM(eta, local_steps=tau, dual_step=beta, penalty=rho, relaxation=a)
    assert np.abs(after(method, LOLLIPOP, 30) - x).max() < 1e-12


@pytest.mark.slow
def test_momentum_stops_where_it_should():
    """Plain momentum has the bias of a larger step, and DecentLaM and quasi-global momentum have other biases."""
    plain = DecentralizedSGD(0.01, optimiser=SGD(momentum=0.9))
    runs = (plain, 400), (DecentLaM(0.01), 400), (QGDSGDm(0.01), 1500)
    found = [distance(after(method, rounds=rounds, start=None)) for method, rounds in runs]
    assert found == pytest.approx([1.658189e-1, 4.383727e-3, 4.383727e-3], rel=1e-5)


@pytest.mark.slow
def test_a_prox_finds_exact_zeros():
    """With l1 both reach the sparse minimiser, the same coordinate exactly 0 at every node."""
    best = np.array([0.24820482, 0.02556967, 0.0, 0.06103381, 0.21104373])
    for method in (NIDS(0.1), Extra(0.1)):
        found = after(method, rounds=600, start=None, problem=Regularised(Quadratic(H, CENTRES), L1(1.0)))
        assert distance(found, best) < 1e-15
        assert (found[:, 2] == 0).all()


@pytest.mark.parametrize(
    ("method", "estimator"),
    in_turn([ExactDiffusion, GradientTracking], [SAGA(), SVRG(), SARAH()]),
    ids=lambda c: c.kind,
)
def test_single_records_are_enough_to_be_exact(method, estimator):
    """Two records a node and round at most, some rounds all of them, end at the minimiser, not around it."""
    data = Data(A.reshape(-1, DIM), B.ravel(), {}, "common", "regression", (), tuple("abcde"))
    ridge = LeastSquares(data, [np.arange(10 * i, 10 * i + 10) for i in range(N)], 0.2)
    made = player(method(0.05, estimator=estimator), problem=ridge)
    assert rounds_to(made, most=1100) is not None
    assert made.counts.samples < 4 * N * made.now


@pytest.mark.slow
def test_pushing_is_exact_where_edges_point_one_way():
    """Weights add up to n, trackers to the gradients; with one of the two matrices tracking ends at a wrong point."""
    for method, rounds, bias in ((SGP(0.05), 200, 5.877e-2), (PushDIGing(0.1), 650, 0.0), (AB(0.03), 800, 0.0)):
        made = player(method, ONE_WAY)
        made.advance(rounds)
        assert distance(answers(made)) == pytest.approx(bias, rel=1e-3, abs=1e-20)
        state = made.final()
        if "v" in state:
            assert state["v"].sum() == pytest.approx(N, abs=1e-12)
        if "y" in state:
            assert np.abs(state["y"].sum(axis=0) - state["g"].sum(axis=0)).max() < 1e-12
    with pytest.raises(InputError, match="sgp, push_diging or ab"):
        player(GradientTracking(0.03), ONE_WAY)


def test_one_mixing_a_round_and_none_where_nothing_is_sent():
    """Twelve edges of a ring are charged a mixing; the first step of NIDS is every node's own, a coin skips others."""
    once = dict.fromkeys((Extra, ExactDiffusion, DLM, PushDIGing, LEAD), 5)
    for method, mixings in {**once, NIDS: 4, AB: 10}.items():
        made = player(method(0.1))
        made.advance(5)
        assert made.counts.communications == 12 * mixings
    assert player(LEAD(0.1), start=START).counts.communications == 12  # its start, which others do not know here
    made = player(ProxSkip(0.1, probability=0.3))
    made.advance(200)
    assert 12 * 40 < made.counts.communications < 12 * 80
    assert made.counts.gradients == 200 * N


def test_clipped_gossip_bounds_what_a_neighbour_can_do():
    """One node that starts a million away moves its neighbours by at most the radius times its weight."""
    starts = np.zeros((N, DIM))
    starts[3] = 1e6
    moved = after(ClippedGossip(1e-9, radius=0.3), rounds=1, start=starts)
    assert np.linalg.norm(moved, axis=1)[[2, 4]] == pytest.approx([0.1, 0.1], rel=1e-5)
    assert np.abs(moved[[0, 6, 9]]).max() < 1e-7


def test_steps_are_the_theorys_unless_given():
    """`auto` is half of the largest step; a matrix that exact diffusion diverges on is rejected by its eigenvalue."""
    largest = float(np.linalg.eigvalsh(H).max())
    assert player(NIDS())._algorithm.eta == pytest.approx(1 / largest)
    assert player(Extra())._algorithm.eta == pytest.approx((1 - 1 / 3) / largest / 2)
    assert player(DLM())._algorithm.eta == pytest.approx(1 / (largest + 4))
    with pytest.raises(InputError, match=r"smallest is -0\.3333"):
        player(ExactDiffusion(lazy=False))


def test_a_prox_of_own_data_is_what_it_says():
    """In closed form and by gradients alone, for steps that differ by node."""
    problem, step = Quadratic(H, CENTRES), torch.linspace(0.1, 5, N, dtype=torch.float64)[:, None]
    v, nodes = torch.from_numpy(START), np.arange(N)
    for found in (problem.local_prox(v, step, nodes), Problem.local_prox(problem, v, step, nodes)):
        assert (problem.gradient(found, nodes) + (found - v) / step).abs().max() < 1e-13


def test_an_alias_says_its_order(tmp_path):
    """`dgd` and `atc` are one method. The run records the order that the name implies, and rejects another one."""
    scenario = {
        "topology": {"kind": "ring", "n": 5},
        "problem": {"kind": "consensus", "dim": 2},
        "algorithm": {"kind": "dgd", "eta": 0.1},
        "schedule": {"horizon": 3},
    }
    made = fedsim.run(scenario, folder=tmp_path / "out")
    assert made.facts["algorithm"] == "decentralized_sgd"
    assert made.facts["parameters"]["order"] == "mix_first"
    assert not made.facts["notes"]
    with pytest.raises(InputError, match=r"algorithm\.order: dgd is .*\. Remove order"):
        fedsim.run(scenario, overrides=["algorithm.order=step_first"], folder=tmp_path / "no")


def test_figures_may_show_what_papers_show(tmp_path):
    """f - f* and relative errors are recorded when asked for; both are 0 at the minimiser."""
    made = fedsim.run(
        topology={"kind": "ring", "n": N},
        problem=Quadratic(H, CENTRES),
        algorithm=NIDS(0.1),
        schedule={"horizon": 350},
        record={"every": 50, "metrics": ["distance", "relative_error", "suboptimality", "loss"]},
        folder=tmp_path / "out",
    ).metrics
    squares = made.relative_error.to_numpy() ** 2 * (BEST @ BEST)
    assert squares == pytest.approx(made.distance.to_numpy())
    assert made.suboptimality[1] == pytest.approx(made.loss[1] - made.loss[7])
    assert made.suboptimality[7] < 1e-14


def test_the_problem_is_the_one_that_numbers_are_known_for():
    """Its minimiser to the digits that are given."""
    assert pytest.approx([0.95602475, 0.89667194, 0.69432875, 0.97685756, 1.08589467], abs=1e-8) == BEST


@pytest.mark.parametrize(
    ("sections", "has_bound"),
    [
        ({"topology": {"kind": "server", "n": 4}}, True),
        ({"topology": {"kind": "ring", "n": 4}}, True),
        ({"topology": {"kind": "ring", "n": 4}, "mixing": {"kind": "matchings"}}, False),
    ],
)
def test_proxskip_bounds_its_step_with_a_server_or_a_fixed_matrix(sections, has_bound):
    """The bound is 2 / L. Its proof does not cover time-varying mixing."""
    method = {"kind": "proxskip", "eta": 0.01, "probability": 0.5}
    scenario = sections | {"problem": {"kind": "quadratic", "dim": 3}, "algorithm": method, "schedule": {"horizon": 1}}
    prepared = prepared_run(scenario)
    expected = 2 / prepared.problem.L.max() if has_bound else None
    assert prepared.algorithm.largest_step(prepared.setting) == expected


@pytest.mark.parametrize("eta", [0.2, 1.2], ids=["limited by convexity", "limited by compression"])
def test_the_dual_step_of_lead_is_the_largest_that_its_theorem_allows(eta):
    """The two bounds of Liu et al. (ICLR 2021), for a coarse compressor and a strongly convex problem."""
    C, mu, beta = 4, 0.5, 1.25
    q = mu * eta * (2 - mu * eta)
    setting = SimpleNamespace(mu=mu, mixing_eigenvalues=(1 - beta, 0.9))
    assert stable_gamma(C, eta, setting) == pytest.approx(min(2 / ((3 * C + 1) * beta), 2 * q / ((2 - q) * C * beta)))


@pytest.mark.slow
@pytest.mark.parametrize(("eta", "origin"), [("auto", "by default half"), (0.0123, "from the scenario")])
def test_check_says_where_a_step_size_comes_from(eta, origin):
    """A given step size is not called half of the bound from theory."""
    ring = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic"}, "schedule": {"horizon": 1}}
    (facts,) = fedsim.check(ring, algorithm={"kind": "extra", "eta": eta})
    assert origin in str(facts["constants"][0])
