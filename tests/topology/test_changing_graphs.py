"""Graphs whose edges are used in some rounds, or in one direction: who meets whom, what it costs, what is exact."""

import json

import networkx as nx
import numpy as np
import pytest
import torch
from scipy.sparse import csr_array
from support.common_problem import CENTRES, DIM, H, N, distance
from support.threads import in_ranks

import fedsim
from fedsim.algorithms.dproxsgt import GradientTracking
from fedsim.algorithms.extra import ExactDiffusion
from fedsim.api.requests import Gather, Mix
from fedsim.columns import Counts
from fedsim.engine.communication.answers import LocalNetwork
from fedsim.errors import InputError, RunError, Unsupported
from fedsim.parallel.layout import Layout
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.runtime.setting import RunSetting
from fedsim.study.check import as_text, check
from fedsim.topology.build import build
from fedsim.topology.changing import split_into_matchings
from fedsim.topology.mixing import build_mixing, mixing_matrix
from fedsim.topology.topology import Topology
from fedsim.topology.weights import Weights, WeightSequence

# 12 nodes in a circle that point one way, and three more edges: nodes 0 and 4 send to more than they hear
UNBALANCED = nx.DiGraph([(i, (i + 1) % 12) for i in range(12)] + [(0, 3), (0, 6), (4, 9)])


def run(tmp_path, algorithm, topology, rounds=100, **sections):
    """Run a method on the common problem; return the result."""
    return fedsim.run(
        topology=topology,
        problem=Quadratic(H, CENTRES),
        algorithm=algorithm,
        schedule={"horizon": rounds},
        record={"every": rounds},
        folder=tmp_path / "run",
        **sections,
    )


@pytest.mark.parametrize("graph", ["exponential:8", "hypercube:3", "complete:16"])
def test_one_peer_rounds_average_exactly_where_the_nodes_are_a_power_of_two(graph):
    """The product of log2(n) rounds is the mean, though every node heard one other in each."""
    topology = build(graph)
    sequence = build_mixing({"kind": "one_peer"}, topology)
    product = np.eye(topology.n)
    for k in range(sequence.period):
        W = sequence.at(k).W.toarray()
        assert ((W > 0).sum(axis=1) == 2).all()
        product = W @ product
    assert np.abs(product - 1 / topology.n).max() < 1e-15
    assert sequence.contraction == 0


@pytest.mark.parametrize("graph", ["ring:12", "complete:7", "grid:3,4", "star:6"])
@pytest.mark.parametrize("kind", ["matchings", "matcha", "one_peer"])
def test_rounds_use_edges_of_the_topology_and_keep_the_mean(graph, kind):
    """Whatever is switched on: doubly stochastic, on edges only, one neighbour where one is promised; it agrees."""
    topology = build(graph)
    sequence = build_mixing({"kind": kind}, topology)
    edges = {tuple(edge) for edge in topology.edges.tolist()}
    for k in range(8):
        W = sequence.at(k).W.toarray()
        assert np.abs(W.sum(axis=0) - 1).max() + np.abs(W.sum(axis=1) - 1).max() < 1e-14
        heard = (W != 0) & ~np.eye(topology.n, dtype=bool)
        assert edges >= {tuple(sorted(edge)) for edge in np.argwhere(heard).tolist()}
        assert kind == "matcha" or heard.sum(axis=1).max() == 1
    assert 0 <= sequence.contraction < 1


def test_matrices_in_turn_contract_by_the_spectral_radius_of_their_product():
    """Three matrices, none of which connects the nodes alone: the rate a round is the cube root of the product's."""
    path = build("path:7")
    parts = [np.eye(7) for _ in range(3)]
    for u, v in path.edges:
        parts[u % 3][np.ix_([u, v], [u, v])] = [[0.6, 0.4], [0.4, 0.6]]
    sequence = WeightSequence.in_turn([Weights.of(part) for part in parts])
    radii = np.sort(np.abs(np.linalg.eigvals(parts[2] @ parts[1] @ parts[0])))
    assert sequence.contraction == pytest.approx(radii[-2] ** (1 / 3), rel=1e-12)


@pytest.mark.slow
def test_matcha_has_the_chances_and_the_weight_of_its_paper():
    """A ring is two matchings, each on half of the time; the weight shrinks the expected squared error most."""
    sequence = build_mixing({"kind": "matcha", "budget": 0.5}, build("ring:12"))
    active = np.array([sequence.at(k).W.count_nonzero() - 12 for k in range(2000)]) / 12  # matchings that are on
    assert [np.mean(active == on) for on in (0, 1, 2)] == pytest.approx([0.25, 0.5, 0.25], abs=0.04)
    W = next(sequence.at(k).W for k in range(20) if active[k] == 1)
    assert W.toarray()[W.toarray() > 0][0] == pytest.approx(1 - 0.638, abs=1e-3)
    assert len(split_into_matchings(build("complete:8"))) == 7


@pytest.mark.slow
def test_only_edges_that_are_used_are_charged(tmp_path):
    """One peer: twelve messages a round instead of the whole graph's 72; a gradient step converges as on paper."""
    made = run(
        tmp_path,
        {"kind": "decentralized_sgd", "eta": 0.1},
        {"kind": "exponential", "n": 12},
        3000,
        mixing={"kind": "one_peer"},
    )
    last = made.metrics.iloc[-1]
    assert (last.messages, last.communications, last.bytes) == (36_000, 36_000, 36_000 * 8 * DIM)
    assert last.distance == pytest.approx(1.619e-1, rel=1e-3)


@pytest.mark.parametrize("kind", ["one_peer", "matchings"])
def test_changing_neighbours_have_the_bits_of_one_process_on_any_ranks(kind):
    """In five rounds of mixing and gathering, rows are only sent to the neighbours of this round."""

    def play(transport):
        topology, counts = build("exponential:12"), Counts()
        layout = Layout(topology, transport=transport)
        given = {"W": build_mixing({"kind": kind}, topology)}
        network = LocalNetwork(layout, [slice(0, layout.rows)], given, counts)
        x = torch.from_numpy(layout.nodes[:, None] + np.linspace(0.1, 0.7, 5))
        for k in range(5):
            network.at_round(k)
            (x,) = network.answer([Mix(x)])
            (heard,) = network.answer([Gather(x)])
            own = torch.from_numpy(np.repeat(np.arange(layout.rows), np.diff(heard.offsets)))
            x = x.index_add(0, own, torch.from_numpy(heard.weights)[:, None] * heard.values)
        return x, counts.messages

    alone, messages = play(None)
    for size in (2, 3):
        parts = in_ranks(size, play)
        assert sum(sent for _, sent in parts) == messages
        assert torch.equal(torch.cat([x for x, _ in parts]), alone)


def test_sleeping_nodes_keep_their_value_and_the_mean_stays():
    """A mask leaves nodes out of mixing and gathering: they are not charged, and who misses them weighs itself more."""
    topology, counts = build("ring:6"), Counts()
    layout = Layout(topology)
    network = LocalNetwork(layout, [slice(0, 6)], {"W": mixing_matrix(topology)}, counts)
    x = torch.from_numpy(layout.nodes[:, None].astype(float))
    awake = np.array([True, True, True, False, True, True])
    (mixed,) = network.answer([Mix(x, rows=awake)])
    by_node = mixed[np.argsort(layout.nodes), 0].tolist()
    assert by_node == pytest.approx([2, 1, 5 / 3, 3, 13 / 3, 3])
    assert (counts.communications, counts.messages) == (4, 8)
    (heard,) = network.answer([Gather(x, rows=awake)])
    assert sorted(heard.nodes.tolist()) == [0, 0, 1, 1, 2, 4, 5, 5]
    assert heard.weights == pytest.approx(np.full(8, 1 / 3))


@pytest.mark.parametrize(("algorithm", "rounds"), [(GradientTracking(eta=0.1), 240), (ExactDiffusion(eta=0.1), 239)])
def test_a_balanced_graph_that_points_one_way_needs_no_other_method(tmp_path, algorithm, rounds):
    """On the directed exponential graph the usual methods are exact, at one message per edge."""
    made = run(tmp_path, algorithm, {"kind": "exponential", "n": 12, "directed": True}, rounds)
    assert made.metrics.distance.iloc[-1] < 1e-20
    mixings = made.metrics.exchanges.iloc[-1]
    assert made.metrics.messages.iloc[-1] == 48 * mixings


def test_an_unbalanced_graph_is_refused_to_methods_that_need_the_mean(tmp_path):
    """They would converge to a wrong point without a word; the message names the methods for such graphs."""
    with pytest.raises(InputError, match=r"needs a matrix that preserves the mean.*sgp, push_diging or ab"):
        run(tmp_path, GradientTracking(eta=0.1), Topology.from_networkx(UNBALANCED, "D"))


def test_a_given_matrix_that_keeps_no_mean_is_named_as_the_reason():
    """On an undirected graph it is the matrix that is at fault, not the directions of edges."""
    topology = build("complete:2")
    setting = RunSetting(Quadratic(H[:2], CENTRES[:2]), topology, mixing=csr_array([[0.5, 0.5], [0.2, 0.8]]))
    with pytest.raises(InputError, match="the columns of the given one do not sum to 1"):
        setting.require("extra", "mixing")


@pytest.mark.slow
def test_a_users_function_says_who_meets(tmp_path):
    """`mine.py:f` gives every round's matrix; one that does not fit the topology is rejected."""
    (tmp_path / "mine.py").write_text(
        "import numpy as np\n\n\ndef pairs(k, topology):\n    W = np.eye(topology.n)\n"
        "    for i in range(k % 2, topology.n - 1, 2):\n        W[i : i + 2, i : i + 2] = 0.5\n    return W\n\n\n"
        "def wrong(k, topology):\n    return np.full((topology.n, topology.n), 1 / topology.n)\n"
    )
    scenario = {
        "topology": {"kind": "path", "n": 5},
        "mixing": {"kind": "mine.py:pairs"},
        "problem": {"kind": "consensus", "dim": 2},
        "algorithm": {"kind": "decentralized_sgd", "eta": 0.05},
        "schedule": {"horizon": 4},
    }
    (tmp_path / "s.yaml").write_text(json.dumps(scenario))
    assert fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "out").metrics.communications.iloc[-1] == 8
    with pytest.raises(InputError, match="share no edge"):
        fedsim.run(tmp_path / "s.yaml", overrides=["mixing.kind=mine.py:wrong"], folder=tmp_path / "no")


def test_what_a_changing_graph_cannot_carry_is_refused(tmp_path):
    """Public copies go stale with a neighbour that is not heard; the Laplacian is that of the whole graph."""
    sections = {"topology": {"kind": "ring", "n": 12}, "mixing": {"kind": "matchings"}, "rounds": 5}
    for algorithm, words in (
        ({"kind": "choco_sgd", "eta": 0.1}, "the same neighbours"),
        ({"kind": "msda"}, "uses the graph's Laplacian"),
    ):
        with pytest.raises((InputError, Unsupported, RunError), match=words):
            run(tmp_path / str(algorithm), algorithm, **sections)


def test_distance_is_that_of_the_common_problem():
    """The problem's start is as far from its optimum as the formulas say."""
    assert distance(np.zeros((N, DIM))) == pytest.approx(4.3335142245)


def test_check_says_after_how_many_rounds_the_average_is_exact():
    """One-peer exponential graphs of 8 nodes need 3 rounds; of 12 nodes they only come closer in each round."""
    for n, words in ((8, "3 rounds give all nodes the exact average"), (12, "each round multiplies the distance")):
        given = {
            "topology": {"kind": "exponential", "n": n, "directed": True},
            "mixing": {"kind": "one_peer"},
            "problem": {"kind": "quadratic", "dim": 1},
            "algorithm": {"kind": "dgd", "eta": 0.05},
            "schedule": {"horizon": 3},
        }
        text = as_text(check(given)[0])
        assert words in text
        assert "directed edges between" in text


@pytest.mark.slow
def test_the_contraction_of_a_large_ring_with_one_peer_is_exact():
    """Two matchings of a ring in turn contract by cos(2 pi / n) in each round."""
    sequence = build_mixing({"kind": "one_peer"}, build("ring:1000"))
    assert 1 - sequence.contraction == pytest.approx(1 - np.cos(2 * np.pi / 1000), rel=1e-6)


def test_the_contraction_of_a_large_exponential_graph_is_exact():
    """The matrices are circulant, so the eigenvalues of their product follow from the Fourier transform."""
    n, period = 600, 10
    sequence = build_mixing({"kind": "one_peer"}, build({"kind": "exponential", "n": n, "directed": True}))
    factors = np.abs(np.cos(np.pi * np.outer(np.arange(1, n), 2 ** np.arange(period)) / n))
    assert sequence.contraction == pytest.approx(factors.prod(axis=1).max() ** (1 / period), rel=1e-8)
