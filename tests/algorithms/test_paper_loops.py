"""The algorithms equal loops written straight from their papers (`paper_loops`), to 1e-12, on graphs of no paper."""

import math

import numpy as np
import pytest
from scipy.linalg import expm
from support import paper_loops as paper
from support.cases import in_turn
from support.paper_cases import DIM, Case, close

from fedsim.algorithms.a2cid2 import A2CiD2, GossipSGD
from fedsim.algorithms.adom import ADOMPlus
from fedsim.algorithms.continuized import Continuized
from fedsim.algorithms.gossip import AcceleratedGossip, RandomisedGossip
from fedsim.algorithms.msda import MSDA
from fedsim.algorithms.opapc import OPAPC
from fedsim.api.step_sizes import Inverse


@pytest.mark.parametrize(
    ("graph", "more"),
    in_turn(
        ["pair", "lollipop"], [{}, {"momentum": 0.7}, {"decay": (5.0, 0.7)}, {"momentum": 0.7, "decay": (5.0, 0.7)}]
    ),
)
def test_gossip_sgd_and_a2cid2_are_their_loops(graph, more):
    """Plain, with momentum, with steps that shrink, and with both."""
    case = Case(graph, 0.5)
    step, momentum = 0.02, more.get("momentum", 0.0)
    if "decay" in more:
        step = Inverse(first=0.02, offset=5.0, power=0.7)
    x, xt = paper.a2cid2(case.x0, case.grad, case.events, case.chi1, case.chi2, 0.02, **more)
    found = case.play(A2CiD2(step=step, momentum=momentum)).final()
    assert close(case.by_node(found["x"]), x)
    assert close(case.by_node(found["xt"]), xt)
    x, _ = paper.a2cid2(case.x0, case.grad, case.events, 1, 1, 0.02, **more, accelerated=False)
    assert close(case.by_node(case.play(GossipSGD(step=step, momentum=momentum)).final()["x"]), x)


def test_averaging_is_its_loop_and_keeps_the_mean():
    """Randomised and accelerated gossip; the means of x, and of xt, stay where they are."""
    case = Case(gradients=False)
    x, xt = paper.a2cid2(case.x0, case.grad, case.events, case.chi1, case.chi2)
    found = case.play(AcceleratedGossip()).final()
    assert close(case.by_node(found["x"]), x)
    assert close(case.by_node(found["xt"]), xt)
    x, _ = paper.a2cid2(case.x0, case.grad, case.events, 1, 1, accelerated=False)
    assert close(case.by_node(case.play(RandomisedGossip()).final()["x"]), x)
    run = case.play(AcceleratedGossip())
    run.advance(3000)
    assert run.events > 10_000
    assert np.abs(run.outputs().numpy().mean(axis=0) - case.x0.mean(axis=0)).max() < 1e-14


@pytest.mark.slow
@pytest.mark.parametrize("graph", ["lollipop", "K23"])
def test_continuized_is_its_loop(graph):
    """Both variables and the answer, at rates of any total and shape."""
    case = Case(graph, 0.7, gradients=False)
    y, z = paper.continuized(case.n, DIM, case.dual, case.events, case.edges, case.w, case.mu, case.L)
    run = case.play(Continuized(), output="lazy")
    assert close(case.by_node(run.final()["y"]), y)
    assert close(case.by_node(run.final()["z"]), z)
    assert close(case.by_node(run.outputs().numpy()), np.array([case.dual(i, row) for i, row in enumerate(z)]))
    assert run.counts.dual_gradients == 2 * len(case.events)
    run.advance(80)
    flow, state = Continuized().resolve(case.setting).dynamics(case.setting).flow, run.final()
    both = np.stack([state["y"], state["z"]], axis=1)
    both = [expm(flow * (80 - t)) @ v for v, t in zip(both, state["last event"], strict=True)]
    assert np.abs(np.sum(both, axis=0)).max() < 1e-13 * np.abs(both).max()


@pytest.mark.parametrize("graph", ["lollipop", "wheel", "K23", "star9"])
def test_msda_is_its_loop(graph):
    """Chebyshev gossip by eigenvalues instead of the recursion; K |E| activations and n dual gradients a round."""
    case = Case(graph)
    found, counts = case.rounds(MSDA(), 30)
    assert close(found, paper.msda(case.n, DIM, case.dual, case.edges, case.mu, case.L, 30))
    values = np.linalg.eigvalsh(paper.laplacian(case.n, case.edges, np.ones(len(case.edges))))
    K = math.floor(math.sqrt(values[-1] / values[1]) + 1e-6)
    assert (counts.communications, counts.dual_gradients) == (30 * K * len(case.edges), 31 * case.n)
    assert (counts.messages, counts.bytes) == (2 * counts.communications, 16 * DIM * counts.communications)


@pytest.mark.parametrize("graph", ["lollipop", "wheel", "K23", "pair"])
@pytest.mark.parametrize("multi", [False, True])
def test_adom_plus_is_its_loop(graph, multi):
    """With and without multi-consensus; a message holds 2 dim numbers."""
    case = Case(graph)
    found, counts = case.rounds(ADOMPlus(multi), 60)
    assert close(found, paper.adom_plus(case.x0, case.grad, case.edges, case.mu, case.L, 60, multi))
    values = np.linalg.eigvalsh(paper.laplacian(case.n, case.edges, np.ones(len(case.edges))))
    T = math.ceil(values[-1] / values[1] * math.log(2)) if multi else 1
    assert (counts.communications, counts.gradients) == (60 * T * len(case.edges), 60 * case.n)
    assert counts.bytes == 2 * counts.communications * 2 * DIM * 8


@pytest.mark.parametrize("graph", ["lollipop", "wheel", "K23", "star9"])
def test_opapc_is_its_loop(graph):
    """A round has the gossip of MSDA, and one gradient for each node."""
    case = Case(graph)
    found, counts = case.rounds(OPAPC(), 12)
    assert close(found, paper.opapc(case.x0, case.grad, case.edges, case.mu, case.L, 12))
    assert (counts.communications, counts.gradients) == (case.rounds(MSDA(), 12)[1].communications, 12 * case.n)
