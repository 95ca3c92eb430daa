"""Graphs and mixing weights are read as their authors mean them."""

from itertools import permutations

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch
from scipy import linalg, sparse

import fedsim
from fedsim.topology.build import build
from fedsim.topology.mixing import build_mixing
from fedsim.topology.readers import networks
from fedsim.topology.sections import NetworkFiles
from fedsim.topology.topology import Topology
from fedsim.topology.weights import checked

PAIRS = [*permutations(["Bern", "Graz", "Lyon", "Oslo"], 2), ("Bern", "Rome"), ("Rome", "Graz")]
GRAPH = nx.Graph([(3, 1), (3, 2), (1, 2), (4, 1), (4, 2), (4, 3)])  # The order of the nodes is 3, 1, 2, 4.
WEIGHTS = np.array([[7, 1, 1, 1], [1, 2, 3, 4], [1, 4, 4, 1], [1, 3, 2, 4]]) / 10
FRAME = pd.DataFrame(WEIGHTS, index=[1, 2, 3, 4], columns=[1, 2, 3, 4])
EXPECTED = FRAME.loc[list(GRAPH), list(GRAPH)].to_numpy()


def write_table(folder, header, row):
    """Write one row for each pair of cities. `a` and `b` are kinds of machines, and `k` counts the rows."""
    values = [{"u": u, "v": v, "k": k, "a": "xy"[k % 2], "b": "xy"[k // 2 % 2]} for k, (u, v) in enumerate(PAIRS)]
    (folder / "t.csv").write_text("\n".join([header, *(row.format(**value) for value in values)]))


@pytest.mark.parametrize(
    ("header", "row", "note"),
    [
        ("src_region,src_tier,dst_region,dst_tier,rtt", "{u},{a},{v},{a},1.5", None),
        ("src_tier,src_region,dst_tier,dst_region", "{a},{u},{b},{v}", "rather than src_tier and dst_tier"),
        ("DestCity,Carrier,OriginCity", "{v},{a},{u}", None),
        ("srcip,srcport,dstip,dstport", "{u},1{k},{v},2{k}", "rather than srcport and dstport"),
        ("day,probe,region_from,region_to", "2024-01-02,{a},{u},{v}", None),
        ("city_a,kind,size,city_b", "{u},{a},3,{v}", None),
        ("user,friend,start_date,end_date,n", "{u},{v},2024-01-02,2024-02-03,1", None),
        ("user,friend,src_port,dst_port", "{u},{v},{k},1", "because they come first"),
        ("city,neighbour,km", "{u},{v},1{k}", None),
        ("city,neighbour,carrier,km", "{u},{v},{a},1{k}", "because they come first"),
    ],
)
def test_the_names_of_columns_give_the_ends(header, row, note, tmp_path):
    """The edges keep their directions, and a note says if other columns might be meant."""
    write_table(tmp_path, header, row)
    topology = build({"file": "t.csv", "directed": True}, tmp_path)
    assert {(topology.label(u), topology.label(v)) for u, v in topology.directions} == set(PAIRS)
    guesses = [text for text in topology.notes if "for the ends" in text]
    assert [note in guess for guess in guesses] == ([True] if note else [])


@pytest.mark.parametrize(
    ("header", "row", "n"),
    [
        ("user,friend,from_country,to_country", "{u},{v},C{a},C{b}", 5),
        ("host,peer,start_state,end_state", "H{u},H{v},S{b},S0", 5),
        ("hour,minute,from_country,to_country", "{k},{v},C{a},C{b}", 2),
    ],
)
def test_a_pair_that_describes_the_first_columns_does_not_replace_them(header, row, n, tmp_path):
    """Users stay the nodes if a table adds their countries. Unrelated numbers in the first columns are no nodes."""
    edges = [(1, 2), (2, 3), (3, 4), (4, 5), (5, 1), (1, 3)]
    lines = [row.format(u=u, v=v, a=u % 2, b=v % 2, k=k) for k, (u, v) in enumerate(edges)]
    (tmp_path / "t.csv").write_text("\n".join([header, *lines]))
    topology = build({"file": "t.csv"}, tmp_path)
    assert topology.n == n
    assert any("for the ends" in note for note in topology.notes)


def test_a_network_says_which_ends_it_has_guessed(tmp_path):
    """`cluster.network` reads its file as a topology does."""
    write_table(tmp_path, "city,neighbour,carrier,rtt_ms", "{u},{v},{a},1{k}")
    network = networks.read(NetworkFiles(file="t.csv", mbit=100), tmp_path, "cluster.network")
    assert any("'city' and 'neighbour' for the ends" in note for note in network.notes)


@pytest.mark.parametrize(
    ("frame", "options", "has_note"),
    [
        (FRAME, {}, True),
        (FRAME.loc[[4, 2, 3, 1], [2, 1, 4, 3]], {}, True),
        (FRAME.loc[list(GRAPH), list(GRAPH)], {}, False),
        (FRAME.loc[[2, 1, 4, 3], [2, 1, 4, 3]], {"index": False}, True),
        (FRAME.loc[[2, 1, 4, 3], [2, 1, 4, 3]], {"header": False}, True),
        (FRAME.rename(index=float, columns=float), {}, True),
        (FRAME.reset_index(drop=True), {}, True),
        (FRAME.add_prefix("V"), {}, True),
        (pd.DataFrame(EXPECTED), {}, False),
    ],
)
def test_labels_that_are_names_are_matched_by_name(frame, options, has_note, tmp_path):
    """This holds for numbers in any order, and on either side. Other numbers from 0 are positions."""
    frame.to_csv(tmp_path / "w.csv", **options)
    sequence = build_mixing({"file": "w.csv"}, Topology.from_networkx(GRAPH), tmp_path)
    assert np.array_equal(sequence.at(0).W.toarray(), EXPECTED)
    assert bool(sequence.notes) == has_note


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mixing", "has_note"),
    [
        ({"matrix": FRAME}, True),
        ({"kind": lambda k, topology: FRAME}, True),
        ({"matrix": sparse.csr_matrix(EXPECTED)}, False),
        ({"matrix": torch.tensor(EXPECTED).to_sparse()}, False),
        ({"matrix": sparse.dok_array(EXPECTED.astype(np.float32))}, False),
    ],
)
def test_frames_and_sparse_matrices_mix_as_their_numbers_say(mixing, has_note, tmp_path):
    """The folder has the matrix, so that the run can be extended."""
    centres = np.array([[1.0], [2.0], [4.0], [8.0]])
    run = {"problem": {"kind": "quadratic", "centres": centres}, "algorithm": {"kind": "decentralized_sgd", "eta": 1.0}}
    result = fedsim.run(topology=GRAPH, mixing=mixing, schedule={"horizon": 1}, folder=tmp_path, **run)
    np.testing.assert_allclose([result.model(f"#{node}") for node in range(4)], EXPECTED @ centres, rtol=1e-6)
    assert any("matched with the names" in note for note in result.facts["notes"]) == has_note
    if "matrix" in mixing:
        assert fedsim.resume(tmp_path, overrides={"schedule.horizon": 2}, topology=GRAPH).last("round") == 2


@pytest.mark.parametrize("side", ["index", "columns"])
def test_a_default_numbering_is_not_taken_for_names_in_another_order(side, tmp_path):
    """If only one side of a frame has got the names 2, 0, 3, 1, the 0, 1, 2, 3 of the other one may be positions."""
    names = [2, 0, 3, 1]
    pd.DataFrame(WEIGHTS, **{side: names}).to_csv(tmp_path / "w.csv")
    with pytest.raises(fedsim.InputError, match="Give both sides the same labels"):
        build_mixing({"file": "w.csv"}, Topology.from_networkx(nx.complete_graph(names)), tmp_path)


def test_a_frame_with_a_wrong_name_is_refused():
    """The message has the key and the name."""
    with pytest.raises(fedsim.InputError, match=r"mixing\.matrix: it names '7'"):
        fedsim.check(
            topology=GRAPH,
            mixing={"matrix": FRAME.rename(columns={4: 7})},
            problem={"kind": "quadratic", "dim": 1},
            algorithm={"kind": "dgd", "eta": 0.1},
            schedule={"horizon": 1},
        )


def exact_weights(kind):
    rng = np.random.default_rng(0)
    if kind == "dense":
        return np.full((300, 300), 1 / 300)
    if kind == "symmetric":
        edges = np.diag(rng.uniform(0.1, 0.5, 199), 1)
        return edges + edges.T + np.diag(1 - (edges + edges.T).sum(axis=1))
    if kind == "rows":
        return rng.dirichlet(np.ones(9), 9)
    if kind == "columns":
        return exact_weights("rows").T
    shares = rng.dirichlet(np.ones(3))
    blocks = [sum(share * np.eye(n)[rng.permutation(n)] for share in shares) for n in (40, 7)]
    return linalg.block_diag(*blocks)


@pytest.mark.parametrize("rounded", [lambda W: W.astype(np.float32), lambda W: W.round(6)], ids=["float32", "digits"])
@pytest.mark.parametrize("kind", ["dense", "symmetric", "rows", "columns", "two parts"])
def test_rounded_weights_get_exact_sums(kind, rounded):
    """The zeros and the symmetry stay, and the entries only change by about their rounding errors."""
    exact = exact_weights(kind)
    weights = checked(sparse.csr_array(rounded(exact)), build({"kind": "complete", "n": len(exact)}))
    assert (weights.row is None, weights.column is None) == (kind == "columns", kind == "rows")
    for matrix, axis in (weights.row, 1), (weights.column, 0):
        if matrix is not None:
            W = matrix.toarray()
            assert abs(W.sum(axis=axis) - 1).max() < 2e-12
            assert abs(W - exact).max() < 1e-5
            assert np.array_equal(W > 0, exact > 0)
            assert np.array_equal(W, W.T) == np.array_equal(exact, exact.T)


def test_wrong_weights_are_not_corrected():
    """Three digits are no rounding that fedsim may undo."""
    with pytest.raises(fedsim.InputError, match=r"sums to 0\.999\. Give weights"):
        checked(sparse.csr_array(np.full((3, 3), 0.333)), build({"kind": "complete", "n": 3}))


@pytest.mark.parametrize("cls", [nx.MultiGraph, nx.MultiDiGraph])
def test_loops_and_repeated_edges_of_networkx_are_left_out(cls):
    """As in a file, a note counts them, and a repeated edge has its lowest cost."""
    graph = cls([(0, 0)])
    graph.add_weighted_edges_from([(0, 1, 5.0), (1, 2, 2.0), (2, 0, 3.0), (0, 1, 4.0), (0, 1, 6.0)], weight="cost")
    topology = Topology.from_networkx(graph)
    assert topology.edges.tolist() == [[0, 1], [0, 2], [1, 2]]
    assert topology.one_way if graph.is_directed() else topology.costs.tolist() == [4, 3, 2]
    assert [note.split(" edges")[0] for note in topology.notes[:2]] == ["1", "2 of 5"]


@pytest.mark.slow
def test_a_slow_random_graph_names_the_fast_generator(monkeypatch, capsys):
    """The line comes while networkx still tries all pairs."""
    monkeypatch.setattr("fedsim.system.long_waits.LONG_SECONDS", 0.01)
    run = {"problem": {"kind": "consensus", "dim": 1}, "algorithm": {"kind": "dgd", "eta": 0.1}}
    fedsim.check(topology={"kind": "erdos_renyi", "n": 2100, "p": 0.01}, schedule={"horizon": 1}, **run)
    assert "topology.kind=fast_gnp_random_graph" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("directed", [True, False])
def test_extra_names_weights_that_are_not_symmetric(directed, tmp_path):
    """No step size may help then."""
    sections = {
        "problem": {"kind": "consensus"},
        "algorithm": {"kind": "extra", "eta": 0.1},
        "schedule": {"horizon": 1},
    }
    run = fedsim.run(sections, topology={"kind": "ring", "n": 5, "directed": directed}, folder=tmp_path)
    assert ("not symmetric" in str(run)) == directed
