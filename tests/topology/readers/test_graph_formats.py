"""Each format gives the right graph. Other files are rejected, and the message says what to do."""

import bz2
import io
import json
import lzma
import tarfile
import zipfile

import numpy as np
import pandas as pd
import pytest

from fedsim.errors import InputError
from fedsim.topology.build import build
from fedsim.topology.mixing import build_mixing
from fedsim.topology.readers import formats, text_formats

HOUSE = [(0, 1), (1, 2), (2, 3), (0, 3), (1, 3), (3, 4)]  # 5 nodes; node 4 has one neighbour
NAMES = ["Oslo", "Riga", "Bern", "Rome", "Kyiv"]


def matrix(link: str, none: str, diagonal: str = "0", between: str = ",") -> list[str]:
    """The rows of the house's adjacency matrix."""
    linked = {*HOUSE, *((v, u) for u, v in HOUSE)}
    cells = [[diagonal if u == v else link if (u, v) in linked else none for v in range(5)] for u in range(5)]
    return [between.join(row) for row in cells]


def named(rows: list[str], corner: str = ",", between: str = ",") -> list[str]:
    return [corner + between.join(NAMES), *(f"{name}{between}{row}" for name, row in zip(NAMES, rows, strict=True))]


def half(rows: list[str], empty: str = "") -> list[str]:
    return [",".join([*row.split(",")[:place], *[empty] * (5 - place)]) for place, row in enumerate(rows)]


def weights() -> np.ndarray:
    """Metropolis weights of the house, computed, so that they are symmetric up to rounding alone."""
    W = np.zeros((5, 5))
    degrees = np.bincount(np.ravel(HOUSE))
    for u, v in HOUSE:
        W[u, v] = 1 / (1 + max(degrees[u], degrees[v]))
        W[v, u] = np.nextafter(W[u, v], 1)
    return W + np.diag(1 - W.sum(axis=1))


def text(rows: list[str]) -> bytes:
    return ("\n".join(rows) + "\n").encode()


def saved(array: np.ndarray, **how) -> bytes:
    file = io.StringIO()
    np.savetxt(file, array, **how)
    return file.getvalue().encode()


def zipped(**files: bytes) -> bytes:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(name.replace("_", "."), content)
    return packed.getvalue()


def pairs(between: str = " ", first: int = 0, last: str = "") -> list[str]:
    return [f"{u + first}{between}{v + first}{last}" for u, v in HOUSE]


def cities(between: str, relation: str = "") -> list[str]:
    return [f"{NAMES[u]}{between}{relation}{NAMES[v]}" for u, v in HOUSE]


def neighbours(first: int = 0, mark: str = "") -> list[str]:
    near = [[v for edge in HOUSE for v in edge if u in edge and v != u] for u in range(5)]
    return [" ".join([f"{u + first}{mark}", *(str(v + first) for v in others)]) for u, others in enumerate(near)]


GROUPED = """<?xml version="1.0"?><graphml xmlns="http://graphml.graphdrawing.org/xmlns">
<key id="d0" for="edge" attr.name="weight"><default>2.5</default></key>
<graph edgedefault="undirected"><node id="0"/><node id="g"><graph id="g:" edgedefault="undirected">
<node id="1"/><node id="2"/><node id="3"/>{inner}</graph></node><node id="4"/>{outer}</graph></graphml>"""


def grouped() -> bytes:
    edges = [f'<edge source="{u}" target="{v}"/>' for u, v in HOUSE]
    return GROUPED.format(inner=edges[1], outer="".join(edges[:1] + edges[2:])).encode()


GEPHI = """<gexf xmlns="http://www.gephi.org/gexf"><graph defaultedgetype="directed">
<attributes class="node"><attribute id="0" title="size" type="double"/></attributes>
<nodes>{nodes}</nodes><edges>{edges}</edges></graph></gexf>"""


def gephi() -> bytes:
    nodes = "".join(f'<node id="{u}"><attvalues><attvalue for="0" value="null"/></attvalues></node>' for u in range(5))
    types = ["", ' type="undirected"', ' type="mutual"'] * 2
    edges = "".join(f'<edge source="{u}" target="{v}"{kind}/>' for (u, v), kind in zip(HOUSE, types, strict=True))
    return GEPHI.format(nodes=nodes, edges=edges).encode()


def cytoscape() -> bytes:
    nodes = "".join(f'<node id="-{u}" label="{name}"><att name="x" value="1"/></node>' for u, name in enumerate(NAMES))
    edges = "".join(f'<edge source="-{u}" target="-{v}"/>' for u, v in HOUSE)
    return f'<?xml version="1.0"?><graph xmlns="http://www.cs.rpi.edu/XGMML">{nodes}{edges}</graph>'.encode()


NODES = [f'{u + 1} "{name}"' for u, name in enumerate(NAMES)]
SIZED = [f"{u + 7} {line.partition(' ')[2]}" for u, line in enumerate(neighbours(1))]

FORMS = {
    # Matrices, whatever their diagonal, symmetry and empty cells.
    "computed.csv": saved(weights(), delimiter=","),
    "computed.txt": saved(weights()),
    "loops.txt": text(matrix("1", "0", "1", " ")),
    "booleans.csv": text(matrix("True", "False", "False")),
    "excel.csv": text(named(matrix("WAHR", "", "").copy())).replace(b"WAHR", b"x"),
    "distances.csv": text(named(matrix("2.5", "inf"))),
    "dashes.csv": text(named(matrix("3", "-", "-"), corner="km,")),
    "nan.csv": text(matrix("0.5", "NaN", "NaN")),
    "half.csv": text(named(half(matrix("2", "0")))),
    "half-of-zeros.csv": text(half(matrix("2", "0"), "0")),
    "r.txt": text(named(matrix("1", "0", between=" "), corner="", between=" ")),
    "beside.csv": text(named(matrix("1", "0"))[1:]),
    "above.csv": text([",".join(NAMES), *matrix("4", "0", "9")]),
    "pandas.csv": text([",0,1,2,3,4", *(f"{u},{row}" for u, row in enumerate(matrix("0.2", "0.0", "0.4")))]),
    "no-index.csv": text(["0,1,2,3,4", *matrix("1", "0")]),
    # Lists whose columns have to be found.
    "numbered.csv": text(["id,start,end", *(f"{place},{pair}" for place, pair in enumerate(pairs(",")))]),
    "towns.csv": text(["Town A,Town B", *cities(",")]),
    "r-edges.txt": text(['"from" "to"', *(f'"{place}" {pair}' for place, pair in enumerate(pairs(), 1))]),
    "as-rel.txt": text(["# <provider>|<customer>|-1", *pairs("|", last="|-1")]),
    "relations.tsv": text(["subject\trelation\tobject",
                           *cities("\t", "links\t")]),
    "signed.csv": text(["rater,rated,sign", *pairs(",", last=",-1")]),
    # Neighbours.
    "neighbours.txt": text(neighbours()),
    "marked.txt": text(neighbours(mark=":")),
    "excel.adjlist": text(["0;1", "1;2", "2;3", "3;4;0;1"]),
    "parents.csv": text(["id,parent_id", "0,1", "1,2", "2,3", "3,4", "3,1", "3,0"]),
    "uneven.txt": text(["0 1 3", "1 2 3", "2 3", "3 4", "4"]),
    # Formats of programs.
    "sized.graph": text(["5 6 100", *SIZED]),
    "network.sif": text(cities(" ", "pp ")),
    "several.sif": text(["0\tpp\t1\t3", "1\tpp\t2\t3", "3\tpp\t2\t4"]),
    "yed.tgf": text([*(f"{u} {name}" for u, name in enumerate(NAMES)), "#", *pairs(last=" road")]),
    "gephi.gdf": text(["nodedef>name VARCHAR,label VARCHAR", *(f"{u},{name}" for u, name in enumerate(NAMES)),
                       "edgedef>node1 VARCHAR,node2 VARCHAR,weight DOUBLE", *pairs(",", last=",1.5")]),
    "netdraw.vna": text(["*node data", "ID size", *(f"{u} 1" for u in range(5)), "*tie data", "from to km",
                         *pairs(last=" 7")]),
    "ucinet.dl": text(["dl n=5 format=fullmatrix", "labels:", *NAMES, "data:", *matrix("1", "0", between=" ")]),
    "ucinet-list.dl": text(["DL n = 5", "format = edgelist1", "data:", *pairs(first=1)]),
    "ucinet-embedded.dl": text(["dl n=5", "labels embedded", "Data:", *named(matrix("1", "0", between=" "), "", " ")]),
    "large.lgl": text(["# 0", "1", "3", "# 1", "2", "3", "# 3", "2", "4"]),
    "project.paj": text(["*Network toy", "*Vertices 5", *NODES, "*Edges", *pairs(first=1), "", "*Partition club",
                         "*Vertices 5", *"12121", "*Vector score", "*Vertices 5", *"98765"]),
    "relation.net": text(["*Vertices 5", *NODES, '*Arcs :1 "road"', *(f"1: {pair} 1" for pair in pairs(first=1))]),
    "backbone.txt": text(["?SNDlib native format; type: network; version: 1.0", "NODES (",
                          *(f"  {name} ( {u}.5 50.0 )" for u, name in enumerate(NAMES)), ")", "LINKS (",
                          *(f"  L{u}{v} ( {NAMES[u]} {NAMES[v]} ) 0.00 ( )" for u, v in HOUSE), ")"]),
    "roads.tntp": text(["<NUMBER OF ZONES> 2", "<END OF METADATA>", "", "~ \tinit_node\tterm_node\tfree flow time\t;",
                        *pairs("\t", last="\t6\t;")]),
    "links.csv": text(["LINK,A,B,a0,a1", *(f"{place},{pair},6,0" for place, pair in enumerate(pairs(",")))]),
    "grouped.graphml": grouped(),
    "mixed.gexf": gephi(),
    "cytoscape.xgmml": cytoscape(),
    # JSON.
    "pairs.json": json.dumps(HOUSE).encode(),
    "neighbours.json": json.dumps({u: [v for a, v in HOUSE if a == u] for u in range(4)}).encode(),
    "text.json": json.dumps({"nodes": NAMES, "links": [[NAMES[u], NAMES[v]] for u, v in HOUSE]}).encode(),
    "links-alone.json": json.dumps({"edges": [{"from": u, "to": v} for u, v in HOUSE]}).encode(),
    "graph.json": json.dumps({"graph": {"nodes": {str(u): {"label": name} for u, name in enumerate(NAMES)},
                              "edges": [{"source": str(u), "target": str(v)} for u, v in HOUSE]}}).encode(),
    # Whatever the ending says.
    "list.data": text(pairs()),
    "really-json.txt": json.dumps({"nodes": [*range(5)], "edges": HOUSE}).encode(),
    "really-pajek.txt": text(["*Vertices 5", *NODES, "*Edges", *pairs(first=1)]),
    # Compressed.
    "packed.csv.zip": zipped(edges_csv=text(pairs(","))),
    "packed.txt.xz": lzma.compress(text(pairs())),
    "packed.txt.bz2": bz2.compress(text(pairs())),
}  # fmt: skip


@pytest.mark.parametrize("file", FORMS)
def test_every_format_gives_its_own_graph(tmp_path, file: str):
    """A matrix, an edge list, neighbour lists and files of programs give the same graph, with the format's name."""
    (tmp_path / file).write_bytes(FORMS[file])
    topology = build({"file": file, "costs": "none"}, tmp_path)
    order = range(5)
    if topology.labels is not None and {*topology.labels} == {*NAMES}:
        order = [NAMES.index(str(name)) for name in topology.labels]
    edges = {tuple(sorted((order[u], order[v]))) for u, v in topology.edges.tolist()}
    assert (topology.n, edges) == (5, {*HOUSE})
    assert "was read as" in topology.summary


@pytest.mark.parametrize("file", ["ring.xml", "ring.txt"])
def test_links_of_sndlib_are_only_directed_on_request(tmp_path, file):
    """A network of SNDlib does not say whether its links are directed, in either format. Comments are no links."""
    nodes = "".join(f'<node id="{name}"/>' for name in "abc")
    links = "".join(f"<link><source>{u}</source><target>{v}</target></link>" for u, v in ("ab", "bc", "ca"))
    (tmp_path / "ring.xml").write_text(f"<network><nodes>{nodes}</nodes><links>{links}</links></network>")
    lines = ["LINKS ( # links", "L1 ( a b ) 0", "L2 ( b c ) 0", "L3 ( c a ) 0", "#L4 ( a c ) 0", " )"]
    (tmp_path / "ring.txt").write_bytes(text(["?SNDlib native format; type: network; version: 1.0", *lines]))
    undirected = build({"file": file}, tmp_path)
    assert (undirected.m, undirected.arcs, undirected.notes) == (3, None, ())
    assert build({"file": file, "directed": True}, tmp_path).arcs.tolist() == [[0, 1], [1, 2], [2, 0]]


def test_names_with_equal_values_have_a_fixed_order(tmp_path):
    """The numbers of such nodes do not depend on the hashes of texts, which differ between processes."""
    names = ["0" * zeros + "7" for zeros in range(8, -1, -1)]
    (tmp_path / "zeros.txt").write_bytes(text([f"1 {name}" for name in names]))
    assert build({"file": "zeros.txt"}, tmp_path).names == ["1", *names]


def archive() -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as folder:
        folder.addfile(tarfile.TarInfo("ring.mtx"))
    return packed.getvalue()


REJECTED = {
    "either.csv": ("2,1,0,3\n0,2,1,0\n1,3,2,0\n3,0,1,1\n", "matrix: true.*header: false"),
    "labels.csv": (",3,7,9\n3,,2,4\n7,2,,5\n9,4,5,\n", "header: true.*header: false"),
    "word.csv": ("Friends,,,\n,,,\n,A,B,C\na,0,about 1,1\nb,1,0,1\nc,1,1,0\n", "with the cell 'about 1'"),
    "remarks.csv": (",A,B,C,remarks\nA,0,1,1,\nB,1,0,1,new\nC,1,1,0,\n", "without a row for the column 'remarks'"),
    "crosstab.csv": (",a,b,All\na,0,2,2\nb,2,0,2\nAll,2,2,4\n", "'All' holds sums"),
    "two-mode.csv": (",club,choir,team\nAnn,1,0,1\nBob,0,1,1\nCat,1,1,0\nDan,0,0,1\n", "no list of edges"),
    "nodes.csv": ("Id,Label\n1,Ann\n2,Bob\n3,Cat\n", "table of nodes"),
    "named-nodes.csv": ("Id;Label\nann;Ann\nbob;Bob\n", "table of nodes"),
    "places.csv": ("Node,X,Y\n1,50,510\n2,320,510\n3,50,440\n", "table of nodes"),
    "measured.csv": ("width,height,kind\n5.1,3.5,a\n4.9,3.5,b\n5.1,3.0,a\n", "no list of edges"),
    "story.txt": ("It was night\nand all was quiet then\nat last\n", "line has"),
    "friends.txt": ("ann bob cat dan\nbob eve\ncat fay\n", r"line has.*end in \.adjlist"),
    "triples.txt": ("ann knows bob\nbob likes cat\ncat knows dan\n", "source relation target"),
    "twice.graph": ("4 8\n2 4\n1 3\n2 4\n1 3\n", "METIS counts each edge once"),
    "one-sided.graph": ("4 4 0\n2 4\n3\n4\n\n", "lines of both ends"),
    "networks.paj": (
        "*Network a\n*Vertices 2\n*Edges\n1 2\n*Network b\n*Vertices 2\n*Edges\n1 2\n",
        "several networks",
    ),
    "bare.mtx": ("3 3 3\n1 2 1\n2 3 1\n3 1 1\n", "%%MatrixMarket is missing"),
    "half.json": ('{"nodes": [{"id": 1}, {"id": 2}], "links": [{"target": 2}]}', "has no 'source'"),
    "settings.json": ('{"name": "graph", "version": 2}', "Give 'nodes' and 'links'"),
    "page.xml": ("<?xml version='1.0'?><html/>", "Save it as GraphML"),
    "folder.tar.gz": (archive(), "this is an archive"),
    "two.zip": (zipped(a_txt=b"1 2", b_txt=b"1 2"), r"archive of 2 files \(a.txt, b.txt\)"),
    "empty.zip": (zipped(**{"folder/": b""}), "contains no file"),
    "cut.txt.gz": (b"\x1f\x8b\x08\x00\x00", "damaged"),
    "cut.txt.bz2": (bz2.compress(text(pairs()))[:-5], "damaged"),
    "object.pkl": (b"\x80\x04\x95\x00\x00", "networkx.write_graphml"),
    "plain.csv": ("Stadt eins,Stadt zwei\nParis,Lyon\nLyon,Nice\nNice,Paris\n", "header: true"),
    "islands.csv": ("a,b\nc,d\ne,f\ng,h\n", "Check whether this is correct"),
}


@pytest.mark.parametrize("file", REJECTED)
def test_what_is_no_graph_is_rejected_with_a_way_out(tmp_path, file: str):
    """Another kind of table, text or archive never becomes a list of edges."""
    content, words = REJECTED[file]
    (tmp_path / file).write_bytes(content if isinstance(content, bytes) else content.encode())
    with pytest.raises(InputError, match=words):
        build({"file": file}, tmp_path)


def test_keys_decide_between_a_matrix_and_a_list(tmp_path):
    """A small table that may be both becomes what the keys say."""
    (tmp_path / "either.csv").write_text(REJECTED["either.csv"][0])
    as_matrix = build({"file": "either.csv", "matrix": True, "costs": "none"}, tmp_path)
    as_list = build({"file": "either.csv", "header": False, "costs": "none"}, tmp_path)
    assert (as_matrix.m, as_list.m) == (5, 4)
    (tmp_path / "labels.csv").write_text(REJECTED["labels.csv"][0])
    assert build({"file": "labels.csv", "header": True}, tmp_path).labels == ("3", "7", "9")
    assert build({"file": "labels.csv", "header": False}, tmp_path).n == 4
    (tmp_path / "list.csv").write_text("0,1\n1,2\n2,3\n")
    with pytest.raises(InputError, match="no square matrix"):
        build({"file": "list.csv", "matrix": True}, tmp_path)


def test_names_that_differ_in_spelling_alone_are_noted(tmp_path):
    """A typing error creates a new node, which a note mentions."""
    (tmp_path / "slip.csv").write_text("from,to\nBonn,Celle\nCelle,Emden\nEmden,BONN\n")
    assert "'BONN' and 'Bonn' are two nodes" in " ".join(build({"file": "slip.csv"}, tmp_path).notes)


def test_mixed_edges_keep_their_directions(tmp_path):
    """Of a graph with both kinds of edges, `directed: true` takes the undirected ones both ways."""
    edges = '<edge source="0" target="1"/><edge source="1" target="2"/><edge source="2" target="0" type="undirected"/>'
    nodes = "".join(f'<node id="{u}"/>' for u in range(3))
    (tmp_path / "mixed.gexf").write_text(GEPHI.format(nodes=nodes, edges=edges))
    topology = build({"file": "mixed.gexf", "directed": True}, tmp_path)
    assert topology.arcs.tolist() == [[0, 1], [0, 2], [1, 2], [2, 0]]


def test_a_mixing_matrix_is_read_as_the_graph_is(tmp_path):
    """The names of rows and columns determine the order of the weights."""
    (tmp_path / "edges.csv").write_bytes(text(["from,to", *cities(",")]))
    topology = build({"file": "edges.csv"}, tmp_path)
    rows = [",".join(map(repr, row.tolist())) for row in weights()]
    (tmp_path / "named.csv").write_bytes(text(named(rows)))
    W = build_mixing({"file": "named.csv"}, topology, tmp_path).at(0).W.toarray()
    order = [NAMES.index(str(name)) for name in topology.labels]
    np.testing.assert_array_equal(W, weights()[np.ix_(order, order)])
    (tmp_path / "strange.csv").write_bytes(text(named(rows)).replace(b"Oslo", b"Bonn"))
    with pytest.raises(InputError, match="'Bonn', which is no node"):
        build_mixing({"file": "strange.csv"}, topology, tmp_path)


@pytest.mark.parametrize("name", ["data", "format", "adjacency"])
def test_the_only_array_of_an_archive_may_have_any_name(tmp_path, name: str):
    """An NPZ file with one dense matrix is read, even if the array has a name that SciPy uses for sparse matrices."""
    np.savez(tmp_path / "dense.npz", **{name: 1 - np.eye(3)})  # pyright: ignore[reportArgumentType]
    assert build({"file": "dense.npz"}, tmp_path).m == 3


@pytest.mark.parametrize(
    ("dtype", "value"), [("Int64", 7), ("Float64", 0.5), ("float64", 0.5), ("string", "a"), ("object", [1, 2])]
)
def test_a_parquet_edge_list_may_have_empty_cells(tmp_path, dtype: str, value):
    """A missing value in a Parquet file is an empty cell, whatever the type of its column."""
    remarks = pd.Series([value, None, value], dtype=dtype)
    pd.DataFrame({"source": [0, 1, 2], "target": [1, 2, 0], "remark": remarks}).to_parquet(tmp_path / "edges.parquet")
    assert build({"file": "edges.parquet"}, tmp_path).m == 3
    assert formats.parquet("edges.parquet", (tmp_path / "edges.parquet").read_bytes())[2] == (3, ["1", "2", ""])


@pytest.mark.parametrize(
    ("cell", "label"),
    [
        ("'Well, this is'", "Well, this is"),
        (" 'Bob's, or Ann's' ", "Bob's, or Ann's"),
        ('\'say "a", "b"\'', 'say "a", "b"'),
        ("\"a,'b,c',d\"", "a,'b,c',d"),
        ("O'Brien", "O'Brien"),
        ("'s-Hertogenbosch", "s-Hertogenbosch"),
    ],
)
def test_quoted_cells_of_gdf_may_contain_commas(cell: str, label: str):
    """A comma inside single or double quotes belongs to its GDF cell, so the later columns do not shift."""
    content = f"nodedef>name,label\na,{cell}\nb,B\nedgedef>node1,node2,label,weight\na,b,{cell},'2.5'\n"
    graph = text_formats.gdf("guess.gdf", content)
    assert (graph.titles, graph.attributes) == ([label, "B"], {"label": [label], "weight": ["2.5"]})


@pytest.mark.parametrize("false", ["false", "0"])
def test_graphml_has_two_words_for_an_undirected_edge(tmp_path, false: str):
    """The attribute `directed` is a truth value of XML."""
    nodes = "".join(f'<node id="{u}"/>' for u in range(3))
    edges = (
        f'<edge source="0" target="1"/><edge source="1" target="2"/><edge source="2" target="0" directed="{false}"/>'
    )
    (tmp_path / "mixed.graphml").write_text(f'<graphml><graph edgedefault="directed">{nodes}{edges}</graph></graphml>')
    topology = build({"file": "mixed.graphml", "directed": True}, tmp_path)
    assert topology.arcs.tolist() == [[0, 1], [0, 2], [1, 2], [2, 0]]


def test_a_node_of_lgl_may_have_no_neighbours():
    """It belongs to the graph, as in other formats."""
    graph = text_formats.lgl("lonely.lgl", "# a\nb\n# c\n")
    assert (list(graph.ids), graph.edges.tolist()) == (["a", "b", "c"], [[0, 1]])
