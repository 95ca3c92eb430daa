"""Optimal mixing weights: the interior-point method against cvxpy, its limits, and the advice to use `sdp`."""

import tracemalloc

import cvxpy as cp
import networkx as nx
import numpy as np
import pytest

import fedsim
from fedsim.errors import InputError
from fedsim.topology import optimal_weights
from fedsim.topology.changing import split_into_matchings
from fedsim.topology.mixing import build_mixing, mixing_matrix

pytestmark = pytest.mark.slow
GRAPHS = [nx.barabasi_albert_graph(14, 2, seed=1), nx.lollipop_graph(5, 4), nx.star_graph(7), nx.complete_graph(4)]
RUN = {"problem": {"kind": "quadratic", "dim": 2, "condition": 10}, "schedule": {"horizon": 1}}


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSIM_CACHE", str(tmp_path / "cache"))


def laplacian_of(topology, weights):
    incidence = np.subtract(*np.eye(topology.n)[topology.edges.T])
    return incidence.T @ (np.diag if isinstance(weights, np.ndarray) else cp.diag)(weights) @ incidence


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("kind", ["fdla", "fastest_mixing", "sdp"])
def test_the_interior_point_method_finds_the_gap_of_cvxpy(graph, kind, monkeypatch):
    """The reference has the floor of `sdp` as a constraint, and scales nothing."""
    monkeypatch.setattr(optimal_weights, "CVXPY_NODES", 0)
    topology = fedsim.Topology.from_networkx(graph)
    identity, norm = np.eye(topology.n), cp.Variable()
    best = identity - laplacian_of(topology, cp.Variable(topology.m))
    deviation = best - 1 / topology.n
    further = {"fdla": [], "fastest_mixing": [best >= 0], "sdp": [best >> -identity / 3]}[kind]
    cp.Problem(cp.Minimize(norm), [deviation << norm * identity, deviation >> -norm * identity, *further]).solve(
        "CLARABEL"
    )

    W = mixing_matrix(topology, kind).toarray()
    assert 1 - np.linalg.norm(W - 1 / topology.n, 2) == pytest.approx(1 - norm.value, rel=2e-4)
    assert kind != "fastest_mixing" or W.min() >= 0
    assert kind != "sdp" or np.linalg.eigvalsh(W)[0] >= -1 / 3 - 1e-12


@pytest.mark.parametrize("graph", GRAPHS[:2])
@pytest.mark.parametrize("budget", [0.1, 0.6, 1.0])
def test_the_chances_of_matcha_give_the_connectivity_of_cvxpy(graph, budget):
    """They also keep the budget."""
    topology = fedsim.Topology.from_networkx(graph)
    masks = np.array(split_into_matchings(topology))
    p, centring = cp.Variable(len(masks)), np.eye(topology.n) - 1 / topology.n
    connectivity = cp.lambda_min(laplacian_of(topology, masks.T @ p) + 100 * (np.eye(topology.n) - centring))
    best = cp.Problem(cp.Maximize(connectivity), [p >= 0, p <= 1, cp.mean(p) <= budget]).solve("CLARABEL")

    chances = optimal_weights.matching_chances(topology, masks, budget)
    assert np.linalg.eigvalsh(laplacian_of(topology, chances @ masks))[1] == pytest.approx(best, rel=2e-4)
    assert 0 <= chances.min() <= chances.max() <= 1
    assert chances.mean() <= budget


def test_a_long_path_gets_the_known_optimum_and_matcha_contracts():
    """On a path, the weights 1/2 are the fastest. Both graphs exceed 60 nodes."""
    W = mixing_matrix(fedsim.Topology.from_networkx(nx.path_graph(80)), "fastest_mixing").toarray()
    assert 1 - np.linalg.eigvalsh(W)[-2] == pytest.approx(1 - np.cos(np.pi / 80), rel=2e-4)
    topology = fedsim.Topology.from_networkx(nx.random_regular_graph(6, 70, seed=1))
    assert build_mixing({"kind": "matcha"}, topology).contraction < 0.85


def test_a_solver_that_stops_early_raises_an_error(monkeypatch):
    """Weights without a certificate are not called optimal."""
    monkeypatch.setattr(optimal_weights, "STEPS", 2)
    with pytest.raises(InputError, match="stopped the SDP"):
        mixing_matrix(fedsim.Topology.from_networkx(GRAPHS[0]), "sdp")


@pytest.mark.parametrize("kind", ["sdp", "fdla", "fastest_mixing", "matcha"])
@pytest.mark.parametrize("graph", [nx.cycle_graph(1501), nx.complete_graph(111)], ids=["nodes", "edges"])
def test_too_large_graphs_are_rejected_before_any_dense_matrix(kind, graph):
    """One such matrix would take 18 MB."""
    topology = fedsim.Topology.from_networkx(graph)
    tracemalloc.start()
    try:
        with pytest.raises(InputError, match=r"at most 1,500 nodes and 6,000 edges[.] Use (metropolis|matchings)"):
            build_mixing({"kind": kind}, topology)
        assert tracemalloc.get_traced_memory()[1] < 5e6
    finally:
        tracemalloc.stop()


@pytest.mark.long
@pytest.mark.parametrize(
    "sections",
    [
        {"mixing": {"kind": "sdp"}, "algorithm": {"kind": "dgd", "eta": 0.01}},
        {"mixing": {"kind": "matcha"}, "algorithm": {"kind": "dgd", "eta": 0.01}},
        {"rates": {"kind": "sdp", "solver": "interior_point"}, "algorithm": {"kind": "dadao"}},
    ],
)
def test_a_slow_sdp_names_its_graph_and_is_solved_once(sections, monkeypatch, capsys):
    """The second check finds the result in the cache."""
    monkeypatch.setattr("fedsim.system.long_waits.LONG_SECONDS", 0.003)
    for is_announced in True, False:
        fedsim.check(RUN | sections, topology=nx.random_regular_graph(4, 90, seed=1))
        assert ("by an SDP, for 90 nodes and 180 edges" in capsys.readouterr().err) == is_announced


@pytest.mark.parametrize(("order", "power"), [("atc", 2), ("semi_atc", 1), ("diging", 0)])
def test_check_recommends_sdp_exactly_if_a_negative_eigenvalue_makes_the_step_unstable(order, power):
    """The reference is the iteration matrix of the model and its tracker in this mode, with the curvature L = 10."""
    graph = nx.cycle_graph(10)
    low = -0.96  # the smallest eigenvalue with these weights
    W = np.eye(10) - 0.49 * nx.laplacian_matrix(graph).toarray()
    advised = []
    for eta in 0.00005, 0.0001, 0.007, 0.009:
        pull = 10 * eta * low**power
        is_unstable = abs(np.linalg.eigvals([[low, -pull], [low - 1, low - pull]])).max() > 1
        algorithm = {"kind": "dproxsgt", "eta": eta, "order": order}
        advised.append("mixing.kind=sdp" in str(fedsim.check(RUN, topology=graph, mixing=W, algorithm=algorithm)))
        assert advised[-1] == is_unstable
    assert set(advised) == {True, False}
