"""Graph files as their owners have them: every dress of one graph gives that graph, and what was decided is said."""

import gzip
import json

import networkx as nx
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import fedsim
from fedsim.errors import InputError
from fedsim.study.check import check
from fedsim.topology.build import build

KITE = [(1, 2), (2, 3), (3, 4), (4, 1), (1, 3), (4, 5)]  # 5 nodes, and no edge list of it begins with its sizes
CITIES = ["Aachen", "Bonn", "Celle", "Bonn", "Emden"]  # one name twice


def lines(*rows: str) -> bytes:
    return ("\n".join(rows) + "\n").encode()


def pairs(between: str = " ") -> list[str]:
    return [f"{u}{between}{v}" for u, v in KITE]


def both_ways() -> list[str]:
    return [line for u, v in KITE for line in (f"{u}\t{v}", f"{v}\t{u}")]


def zoo_gml() -> bytes:
    nodes = [f'node [ id {i} label "{city}" Latitude {i}.5 Longitude 7.0 ]' for i, city in enumerate(CITIES, start=1)]
    edges = [f"edge [ source {u} target {v} key 0 LinkSpeedRaw {1e9 * u} ]" for u, v in [*KITE, KITE[0]]]
    return lines("graph [ directed 1", *nodes, *edges, "]")


def by_networkx(write: str, graph: nx.Graph, tmp_path) -> bytes:
    getattr(nx, write)(graph, tmp_path / "written")
    return (tmp_path / "written").read_bytes()


def matrix(between: str, *names: str) -> list[str]:
    ones = {*KITE, *((v, u) for u, v in KITE)}
    return [between.join([*names[u - 1 : u], *(str(int((u, v) in ones)) for v in range(1, 6))]) for u in range(1, 6)]


D3 = {"nodes": [{"name": city} for city in CITIES], "links": [{"source": u - 1, "target": v - 1} for u, v in KITE]}
CYTOSCAPE = {
    "elements": {
        "nodes": [{"data": {"id": str(i)}, "position": {"x": i, "y": 0}} for i in range(1, 6)],
        "edges": [{"data": {"id": f"e{u}{v}", "source": str(u), "target": str(v)}} for u, v in KITE],
    }
}
FORMS = {
    "counted.txt": lines("5 6", *pairs()),
    "counts-above.txt": lines("5", "6", *pairs()),
    "snap.txt": lines("# Nodes: 5 Edges: 12", "# FromNodeId\tToNodeId", *both_ways(), "3\t3"),
    "out.konect": lines("% sym weighted", "% 6 5 5", *(f"{pair}\t1\t1082040961" for pair in pairs())),
    "gephi.csv": lines("Source,Target,Type,Id,Label,timeset,Weight", *(f"{p},Undirected,0,,,1.5" for p in pairs(","))),
    "late.csv": lines("id;source;target", *(f"{i};{p}" for i, p in enumerate(pairs(";")))),
    "excel.csv": ("source\ttarget\r\n" + "\r\n".join(pairs("\t")) + "\r\n\t\r\n").encode("utf-16"),
    "names.csv": lines("from,to", *(f"New {u}, New {v}" for u, v in KITE)),
    "titled.csv": lines("Links, 2026;;", ";;", "Source;Target;km;", *(f"{u};{v};1.250,5;" for u, v in KITE)),
    "bare.csv": lines(*(f"{p};2,5" for p in pairs(";"))),
    "pandas.csv": lines(",a,b", *(f"{i},{u}.0,{v}.0" for i, (u, v) in enumerate(KITE))),
    "numbered.csv": lines("from,to", *(f"Node #{u}, Node #{v}" for u, v in KITE)),
    "matrix.txt": lines(*matrix(" ")),
    "matrix.csv": lines(",A,B,C,D,E", *matrix(",", *"ABCDE")),
    "columns.csv": lines(",E,D,C,B,A", *(f"{row[0]},{row[:1:-1]}" for row in matrix(",", *"ABCDE"))),
    "coloring.col": lines("c a comment", "p edge 5 6", *(f"e {pair}" for pair in pairs())),
    "roads.gr": lines("p sp 5 12", *(f"a {u} {v} 3\na {v} {u} 3" for u, v in KITE)),
    "metis.graph": lines("% neighbours", "5 6", "2 4 3", "1 3", "2 4 1", "3 1 5", "4"),
    "weighted.graph": lines("5 6 1", "2 7 4 7 3 7", "1 7 3 7", "2 7 4 7 1 7", "3 7 1 7 5 7", "4 7"),
    "pajek.net": lines(
        "*Vertices 5", *(f'{i} "{c}"' for i, c in enumerate(CITIES, 1)), "*Edgeslist", "1 2 4 3", "3 2 4", "4 5"
    ),
    "arcs.net": lines("*Vertices 5", "*Arcs", *pairs()),
    "zoo.gml": zoo_gml(),
    "d3.json": json.dumps(D3).encode(),
    "cytoscape.json": json.dumps(CYTOSCAPE).encode(),
    "cytoscape-list.json": json.dumps([*CYTOSCAPE["elements"]["edges"], *CYTOSCAPE["elements"]["nodes"]]).encode(),
    "packed.txt.gz": gzip.compress(lines(*pairs())),
}


@pytest.mark.parametrize("file", FORMS)
def test_every_form_gives_the_same_graph(tmp_path, file: str):
    """Headers, comments, repeated edges, labels and compression change nothing of the graph."""
    (tmp_path / file).write_bytes(FORMS[file])
    topology = build({"file": file}, tmp_path)
    assert {(u + 1, v + 1) for u, v in topology.edges.tolist()} == {tuple(sorted(edge)) for edge in KITE}


@pytest.mark.parametrize(
    ("ending", "write"),
    [
        ("gexf", "write_gexf"), ("net", "write_pajek"), ("adjlist", "write_adjlist"), ("g6", "write_graph6"),
        ("s6", "write_sparse6"), ("multiline_adjlist", "write_multiline_adjlist"), ("graphml", "write_graphml"),
    ],
)  # fmt: skip
def test_what_networkx_writes_is_read(tmp_path, ending: str, write: str):
    """Every format that networkx reads is one of ours."""
    graph = nx.convert_node_labels_to_integers(nx.Graph(KITE))
    (tmp_path / f"kite.{ending}").write_bytes(by_networkx(write, graph, tmp_path))
    found = build({"file": f"kite.{ending}"}, tmp_path)
    assert nx.is_isomorphic(found.graph, graph)


def test_cities_speeds_and_places_of_a_backbone_are_kept(tmp_path):
    """Names are kept, duplicate names get the id, parallel links are added, and nodes keep their positions."""
    (tmp_path / "zoo.gml").write_bytes(FORMS["zoo.gml"])
    topology = build({"file": "zoo.gml"}, tmp_path)
    assert topology.labels == ("Aachen", "Bonn (2)", "Celle", "Bonn (4)", "Emden")
    assert topology.link_speeds.tolist() == [2e9, 1e9, 4e9, 2e9, 3e9, 4e9]
    assert topology.layout[1].tolist() == [7.0, 2.5]
    assert "1 of 7 edges repeat another one" in topology.notes[0]


def test_a_column_mbit_is_the_speed_of_edges(tmp_path):
    """Under a header of any words, above names as above numbers, a column `mbit` says how fast each edge is."""
    (tmp_path / "racks.csv").write_text("a,b,mbit\nA1,A2,100\nA2,B1,0.2\n")
    topology = build({"file": "racks.csv"}, tmp_path)
    assert topology.labels == ("A1", "A2", "B1")
    assert topology.link_speeds.tolist() == [1e8, 2e5]


def test_weights_are_costs_where_asked_for(tmp_path):
    """A weight may say how near or how far two nodes are: it becomes a cost on request, and the output says how."""
    (tmp_path / "gephi.csv").write_bytes(FORMS["gephi.csv"])
    np.save(tmp_path / "matrix.npy", np.array([[0, 2.5], [2.5, 0]]))
    for file in ("gephi.csv", "matrix.npy"):
        plain = build({"file": file}, tmp_path)
        assert plain.costs is None
        assert "set costs: weight" in plain.notes[-1].lower()
        assert build({"file": file, "costs": "weight"}, tmp_path).costs.max() > 1
    with pytest.raises(InputError, match="did you mean 'Weight'"):
        build({"file": "gephi.csv", "costs": "wieght"}, tmp_path)
    (tmp_path / "mail.txt").write_bytes(lines("1 2 1082040961", "2 3 1082040999", "1 2 1082041000"))
    assert build({"file": "mail.txt"}, tmp_path).costs is None, "a time differs where an edge repeats"


def test_the_largest_part_is_kept_on_request(tmp_path):
    """`component: largest` leaves the rest out, with its costs and names."""
    (tmp_path / "parts.txt").write_bytes(lines("x y 9", "a b 1", "b c 2", "c a 3"))
    with pytest.raises(InputError, match="component: largest"):
        build("parts.txt", tmp_path)
    topology = build("parts.txt:component=largest", tmp_path)
    assert (topology.labels, topology.costs.tolist()) == (("a", "b", "c"), [1, 3, 2])
    assert "3 of 5 nodes kept" in " ".join(topology.notes)


def test_a_file_that_declares_directions_is_not_silently_undirected(tmp_path):
    """GraphML and matrices say whether edges point one way: a note tells that this is left out, and what keeps it."""
    cycle = nx.cycle_graph(4, create_using=nx.DiGraph)
    nx.write_graphml(cycle, tmp_path / "cycle.graphml")
    np.save(tmp_path / "cycle.npy", nx.to_numpy_array(cycle))
    for file in ("cycle.graphml", "cycle.npy"):
        assert "directed: true" in " ".join(build(file, tmp_path).notes)
        kept = build({"file": file, "directed": True}, tmp_path)
        assert len(kept.arcs) == 4
        assert not kept.notes


def test_directions_are_kept_on_request(tmp_path):
    """With `directed: true`, the topology has directions. Pairwise gossip, which needs both, is rejected."""
    (tmp_path / "cycle.txt").write_bytes(lines("0 1", "1 2", "2 0", "0 3"))
    assert build("cycle.txt", tmp_path).arcs is None
    with pytest.raises(InputError, match="directed edges do not connect"):
        build("cycle.txt:directed=true", tmp_path)
    topology = build("cycle.txt:directed=true,component=largest", tmp_path)
    assert topology.arcs.tolist() == [[0, 1], [1, 2], [2, 0]]
    from fedsim.topology.rates.build import rates_of_kind

    with pytest.raises(InputError, match="some edges are directed"):
        rates_of_kind(topology, "uniform")


@pytest.mark.long
@given(
    n=st.integers(2, 7),
    seed=st.integers(0, 10_000),
    first=st.integers(0, 1),
    counted=st.booleans(),
    twice=st.booleans(),
)
def test_no_first_line_gives_another_graph_without_a_word(tmp_path_factory, n, seed, first, counted, twice):
    """Any connected graph, written with its sizes above or without, is read as itself, or `header` is named."""
    rng = np.random.default_rng(seed)
    tree = [(int(rng.integers(0, node)), node) for node in range(1, n)]
    edges = nx.Graph([*tree, *(rng.choice(n, 2, replace=False).tolist() for _ in range(n // 2))]).edges()
    rows = [tuple(rng.permutation([u + first, v + first]).tolist()) for u, v in edges]
    rows = [rows[i] for i in rng.permutation(len(rows))]
    rows += [(v, u) for u, v in rows] if twice else []
    file = tmp_path_factory.mktemp("graphs") / "any.txt"
    file.write_bytes(lines(*([f"{n} {len(edges)}"] if counted else []), *(f"{u} {v}" for u, v in rows)))
    wanted = {tuple(sorted(edge)) for edge in edges}
    try:
        found = build({"file": file.name}, file.parent)
    except InputError as refusal:
        said, read = str(refusal), None
    else:
        said, read = " ".join(found.notes), set(map(tuple, found.edges.tolist()))
    assert read == wanted or "header: false" in said
    found = build({"file": file.name, "header": counted}, file.parent)
    assert set(map(tuple, found.edges.tolist())) == wanted


def test_an_edge_without_an_end_is_named(tmp_path):
    """An empty cell is no node."""
    (tmp_path / "a.csv").write_text("source,target\n1,2\n,3\n")
    with pytest.raises(InputError, match=r"a\.csv:3: two nodes are needed, and one is ''"):
        build({"file": "a.csv"}, tmp_path)


def test_a_column_of_a_matrix_that_is_no_node_is_named(tmp_path):
    """Sums at the end of the rows of an adjacency matrix are not read as edges."""
    (tmp_path / "a.csv").write_text(",a,b,c,total\na,0,1,1,2\nb,1,0,0,1\nc,1,0,0,1\n")
    with pytest.raises(InputError, match=r"a\.csv: an adjacency matrix without a row for the column 'total'"):
        build({"file": "a.csv"}, tmp_path)


@pytest.mark.slow
def test_numbers_of_named_nodes_are_said_where_values_go_by_number(tmp_path):
    """Nodes of an edge list are numbered by name. Values per node use these numbers, and run.json has the names."""
    (tmp_path / "cities.edges").write_text("Zurich Bern\nBern Athens\n")
    given = {"topology": {"file": str(tmp_path / "cities.edges")}, "algorithm": {"kind": "extra"}}
    drawn = {"kind": "quadratic", "dim": 1}
    each = {**drawn, "curvatures": [1.0, 2.0, 3.0], "centres": [[0.0], [1.0], [2.0]]}
    result = fedsim.run({**given, "problem": each, "schedule": {"horizon": 1}}, folder=tmp_path / "run")
    assert "0 is Athens, 1 is Bern, 2 is Zurich" in " ".join(result.facts["notes"])
    assert result.facts["topology"]["nodes"] == ["Athens", "Bern", "Zurich"]
    assert "Athens" not in " ".join(check({**given, "problem": drawn, "schedule": {"horizon": 1}})[0]["warnings"])


@pytest.mark.parametrize("names", ["V1,V2,V3,V4,V5,V6,V7", "a,b,c,d,e,f,g", "u,v,w,x,y,z,t"])
@pytest.mark.parametrize("numbered", [False, True])
def test_columns_of_a_matrix_may_have_names_like_the_ends_of_edges(tmp_path, names: str, numbered: bool):
    """R names the columns V1, V2, ..., and writes row numbers into the first column."""
    rows = [",".join("1" if abs(u - v) == 1 else "0" for u in range(7)) for v in range(7)]
    table = (
        [f",{names}", *(f"{place},{row}" for place, row in enumerate(rows, start=1))] if numbered else [names, *rows]
    )
    (tmp_path / "a.csv").write_bytes(lines(*table))
    assert build({"file": "a.csv"}, tmp_path).edges.tolist() == [[k, k + 1] for k in range(6)]


def test_source_and_target_have_priority_over_other_pairs_of_names(tmp_path):
    """Here, `from` and `to` are the years of an edge."""
    (tmp_path / "a.csv").write_bytes(lines("from,to,source,target", "1990,1995,0,1", "1991,1995,1,2", "1990,1994,2,3"))
    assert build({"file": "a.csv"}, tmp_path).edges.tolist() == [[0, 1], [1, 2], [2, 3]]


def test_four_edges_with_two_attributes_are_no_matrix(tmp_path):
    (tmp_path / "a.csv").write_bytes(lines("2,5,5,5.20", "3,2,3,3.09", "1,2,7,0.80", "3,4,8,5.56"))
    assert build({"file": "a.csv"}, tmp_path).m == 4


@pytest.mark.parametrize("graph", ["kind: ring\nn: 6", "n: 6\nedges: [[0, 3], [3, 1], [1, 5], [5, 2], [2, 4]]"])
@pytest.mark.parametrize(("in_file", "in_section"), [("rcm", "given"), ("given", "rcm")])
def test_a_section_replaces_the_name_of_a_yaml_file_but_not_its_order(graph, in_file, in_section, tmp_path):
    """Stored checkpoints have the order of the file. A note says that the section's order has no effect."""
    (tmp_path / "g.yaml").write_text(f"{graph}\nname: B\norder: {in_file}\n")
    for keys, name in (({"name": "A", "order": in_section}, "A"), ({}, "B")):
        topology = build({"file": "g.yaml", **keys}, tmp_path)
        assert topology.name == name
        assert (topology.position.tolist() == list(range(6))) == (in_file == "given")
        assert any("topology.order has no effect" in note for note in topology.notes) == bool(keys)


@pytest.mark.parametrize("column", ["cost", "Cost"])
def test_a_repeated_edge_has_its_lowest_cost_in_any_spelling_of_the_column(tmp_path, column):
    """A capital letter does not turn the column into a guess."""
    (tmp_path / "links.csv").write_text(f"source,target,{column}\na,b,2\nb,a,3\nb,c,5\n")
    assert build({"file": "links.csv"}, tmp_path).costs.tolist() == [2, 5]


@pytest.mark.parametrize(
    ("header", "advice"),
    [("cost_ms,sign", "set costs: cost_ms next"), ("cost_ms,price", "cost_ms, price. To use one")],
)
def test_unused_columns_of_positive_numbers_have_one_note(tmp_path, header, advice):
    """It names the key that makes them costs. A column with other values cannot be one."""
    last = -1 if "sign" in header else 3
    (tmp_path / "links.csv").write_text(f"source,target,{header}\nA,B,1,1\nB,C,50,{last}\n")
    (note,) = [note for note in build({"file": "links.csv"}, tmp_path).notes if "as their cost" in note]
    assert advice in note
