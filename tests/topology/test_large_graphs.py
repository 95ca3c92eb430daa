"""Large graphs get constants near the true ones, on the safe side, and keep their weights exactly."""

import networkx as nx
import numpy as np
import pytest
from scipy import sparse
from scipy.sparse.linalg import ArpackNoConvergence, eigsh

import fedsim
from fedsim.topology import spectral
from fedsim.topology.mixing import build_mixing

SMALL = {"problem": {"kind": "quadratic", "dim": 2}, "algorithm": {"kind": "dadao"}, "schedule": {"horizon": 1}}


@pytest.fixture
def _all_graphs_are_large(monkeypatch):
    for limit in "DENSE", "FACTORED", "_FACTORISATION_WORK":
        monkeypatch.setattr(spectral, limit, 0)
    monkeypatch.setattr(spectral, "_EDGES_AT_ONCE", 100)


@pytest.mark.usefixtures("_all_graphs_are_large")
@pytest.mark.parametrize(
    "graph",
    [nx.random_regular_graph(8, 120, seed=1), nx.ring_of_cliques(6, 8), nx.barabasi_albert_graph(100, 3, seed=1)],
)
def test_estimates_are_slightly_above_the_constants_of_a_dense_inverse(graph):
    """The rates differ, and one is 0."""
    topology = fedsim.Topology.from_networkx(graph)
    rates = np.random.default_rng(0).uniform(0.002, 0.009, topology.m)
    rates[0] = 0
    incidence = np.subtract(*np.eye(topology.n)[topology.edges.T])
    inverse = np.linalg.pinv(incidence.T * rates @ incidence, 1e-10)
    chi = spectral.chi(topology, rates)
    assert 1 < chi.chi1 / np.linalg.norm(inverse, 2) < 1.03
    assert 1 <= 2 * chi.chi2 / np.diag(incidence @ inverse @ incidence.T)[1:].max() <= 1.1


@pytest.mark.slow
def test_an_expander_of_12000_nodes_gets_the_rate_that_it_needs():
    """By Foster's theorem, the mean resistance of its edges is 1/2, so it needs at least sqrt(1 / (2 lambda_2))."""
    graph = nx.random_regular_graph(4, 12_000, seed=0)
    lambda_2 = 4 - min(eigsh(nx.adjacency_matrix(graph).astype(float), 2, which="LA", tol=1e-4)[0])
    (rate,) = set(fedsim.gossip_rates(graph, kind="uniform").rates.values())
    assert 1 < rate * np.sqrt(2 * lambda_2) < 1.1


@pytest.mark.slow
@pytest.mark.usefixtures("_all_graphs_are_large")
def test_every_result_says_that_it_has_only_bounds(monkeypatch, tmp_path):
    """The Lanczos method does not converge here."""

    def give_up(*_):
        raise ArpackNoConvergence("", [], [])

    monkeypatch.setattr(spectral, "_lanczos", give_up)
    graph = nx.lollipop_graph(4, 2)
    rates = fedsim.gossip_rates(graph, kind="uniform")
    run = fedsim.run(SMALL, topology=graph, rates=rates, folder=tmp_path)
    assert "only upper bounds" in rates.notes[0]
    assert "only upper bounds" in str(run)


@pytest.mark.slow
def test_the_folder_has_a_large_sparse_matrix_exactly_and_on_one_line(tmp_path):
    """The matrix is not symmetric, so swapped rows and columns would show."""
    n = 400
    matrix = sparse.diags_array([1 / 7, 2 / 7, 4 / 7, 1 / 7, 2 / 7], offsets=[1 - n, -1, 0, 1, n - 1], shape=(n, n))
    ring = fedsim.Topology.from_networkx(nx.cycle_graph(n))
    algorithm = {"kind": "decentralized_sgd", "eta": 0.1}
    run = fedsim.run(SMALL, topology=ring, mixing={"matrix": matrix}, algorithm=algorithm, folder=tmp_path)
    assert run.scenario.count("\n") < 100
    assert not (matrix != build_mixing(run.settings["mixing"], ring).at(0).W).nnz
