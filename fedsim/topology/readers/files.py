"""Reader for graph files. It finds the file, detects its format, and reads the YAML format of fedsim itself."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable
from pathlib import Path, PurePath
from typing import Any

import numpy as np

from fedsim.components.parse import read_yaml
from fedsim.errors import InputError, did_you_mean
from fedsim.formats.compressed import COMPRESSION_SUFFIXES, decompressed
from fedsim.formats.text import UTF16, Row, decoded, utf8
from fedsim.topology.generators import generate
from fedsim.topology.readers import edge_lists, formats, json_graphs, markup, text_formats
from fedsim.topology.readers.listed import ListedGraph, as_topology
from fedsim.topology.search_path import find, folders
from fedsim.topology.sections import GraphFile
from fedsim.topology.topology import Order, Topology

YAML_KEYS = (
    "name",
    "description",
    "source",
    "kind",
    "n",
    "nodes",
    "edges",
    "positions",
    "costs",
    "rates",
    "order",
)


Reader = Callable[[str, bytes, GraphFile], ListedGraph]


def read(options: GraphFile, base: Path, is_order_given: bool = False) -> Topology:
    """Read a graph file. The content determines its format, or else the file extension.

    - `.txt .edges .edgelist .csv .tsv`: one edge per line, a matrix, or lists of neighbours (`edge_lists.edge_list`).
    - `.graph` (METIS), `.net` (Pajek), `.graphml .gml .gexf`, `.sif .gdf .tgf .vna .dl .lgl`.
    - `.json` files of D3, Cytoscape, Gephi and networkx.
    - `.npy .npz .mtx .mat`: adjacency matrices.
    - Spreadsheets, and further formats that networkx reads (see `READERS`).
    - `.yaml`: either `kind` with its parameters (random graphs without `seed` use seed 0), or `nodes` or `n` with
      `edges` and optionally `positions` and `costs`.

    A YAML file may also have `name` and `order`. `options.name` overrides the file's name. `options.order` only applies
    if the user has set it (`is_order_given`) and the file has no order. If both set different orders, a note says so.

    All formats except YAML can be compressed (`.gz .bz2 .xz .zip`).

    Duplicate edges are merged, and self-loops are removed. The `notes` of the topology report this and other decisions.

    Raises:
        InputError: the file does not exist, or the graph is unsuitable. The message explains the reason, and names the
            key that solves the problem.
    """
    path = find(options.file, base)
    if path is None:
        raise InputError(
            f"topology: no file {options.file!r} (looked in {', '.join(map(str, folders(base)))})"
            f"{_hint_on_similar_files(options.file, base)}"
        )
    if path.suffix.lower() in (".yaml", ".yml"):
        _refuse_keys_unsupported_in_yaml(path, options)
        users_order = options.order if is_order_given else None
        return _topology_of_yaml(path, options.name, users_order)
    file, data = _name_and_content(path)
    return as_topology(_read(file, data, options), options.name or PurePath(file).stem, options)


def _refuse_keys_unsupported_in_yaml(path: Path, options: GraphFile) -> None:
    """Raise an error if an option that only concerns other formats differs from its default."""
    if options != GraphFile(options.file, options.name, options.order, spanning_tree=options.spanning_tree):
        keys = "file, name, order and spanning_tree"
        raise InputError(f"topology {path.name!r}: graph files in YAML only support the keys {keys}")


def listed(path: Path, header: bool | None = None, matrix: bool | None = None) -> ListedGraph:
    """Return the nodes and edges as a graph file lists them, with directions and attributes."""
    if path.suffix.lower() in (".yaml", ".yml"):
        graph = _topology_of_yaml(path, name=path.stem, order="given")  # The nodes are not reordered.
        return ListedGraph(path.name, graph.names, graph.edges, directed=False)
    file_name, content = _name_and_content(path)
    return _read(file_name, content, GraphFile(path.name, header=header, matrix=matrix))


def _name_and_content(path: Path) -> tuple[str, bytes]:
    """Return the name and the content of a file, after decompression."""
    if path.suffix.lower() in ADVICE_ON_UNSUPPORTED:
        raise InputError(
            f"topology {path.name!r}: fedsim cannot read this format. {_conversion_advice(path.suffix.lower())}"
        )
    return decompressed(path.name, path.read_bytes(), f"topology {path.name!r}")


def _read(file: str, data: bytes, options: GraphFile) -> ListedGraph:
    """Read a file with the reader for its first bytes or its ending. Every failure becomes an InputError."""
    ending = PurePath(file).suffix.lower()
    reader, is_known_format = _choose_reader(file, data, ending)
    try:
        return reader(file, data, options)
    except InputError as error:
        if is_known_format:
            raise InputError(str(error)) from None
        known = ", ".join(sorted(READERS))
        raise InputError(f"{error} (unknown ending {ending!r}, read as a table; known are {known})") from None
    except ImportError as error:
        package = _missing_package(error)
        raise InputError(
            f"topology {file!r}: its reader needs {package}: pip install {package}. {_conversion_advice(ending)}"
        ) from None
    except Exception as error:  # readers raise many types of exceptions for damaged files
        raise InputError(f"topology {file!r}: cannot be read as {ending}: {error or repr(error)}") from None


def _choose_reader(file: str, data: bytes, ending: str) -> tuple[Reader, bool]:
    """Return the reader of a file, and whether its format is known from its first bytes or its ending.

    A file of an unknown format is read as a text table.

    Raises:
        InputError: the file would be read as a text table, but is binary.
    """
    start = _start_as_utf8(data)
    for signature, reader in READER_BY_SIGNATURE:
        if signature.match(start):
            return reader, True
    reader = READERS.get(ending, _table)
    may_read_text_table = reader in TABLES
    if may_read_text_table and b"\0" in start:
        raise InputError(f"topology {file!r}: the file contains bytes that are no text. {_conversion_advice(ending)}")
    return reader, ending in READERS


def _start_as_utf8(data: bytes) -> bytes:
    """Return the beginning of a file in UTF-8, so that patterns can recognise its format."""
    start = data[:10_000]
    if data.startswith(UTF16):
        return start.decode("utf-16", "ignore").encode()
    return utf8(start).lstrip()


def _missing_package(error: ImportError) -> str:
    """Return the name of the package that could not be imported. pandas only names it in the message."""
    if error.name:
        return error.name
    # Take the first word in the message that has single quotes, or that is `openpyxl` or `pyarrow`.
    mention = re.search(r"'\w+'|openpyxl|pyarrow", str(error))
    return mention[0].strip("'") if mention else "another package"


def _conversion_advice(ending: str) -> str:
    """Return advice on how to convert a file that fedsim cannot read."""
    return ADVICE_ON_UNSUPPORTED.get(ending) or ADVICE_WITHOUT_PACKAGE.get(
        ending, "Save the graph as GraphML or as a list of edges"
    )


def load_yaml(path: Path) -> dict[str, Any]:
    """Read a YAML file that contains one mapping."""
    content, lines = read_yaml(path)
    duplicate_keys = lines.repeated_keys
    if duplicate_keys:
        nested_keys, line = duplicate_keys[0]
        raise InputError(f"{path}:{line}: {'.'.join(nested_keys)}: is given twice; keep one")
    return content


def quoted(name: Hashable) -> str:
    """Return a node's name as written in a text table, with quotes if necessary."""
    text = str(name)
    is_one_word = re.fullmatch(r'[^\s,;#"]+', text)  # not empty, and without blanks, separators, `#` and quotes
    starts_like_comment_or_dictionary = text.startswith(("%", "{"))
    if is_one_word and not starts_like_comment_or_dictionary:
        return text
    return '"' + text.replace('"', '""') + '"'


def _hint_on_similar_files(file: str, base: Path) -> str:
    known = (*READERS, *COMPRESSION_SUFFIXES, ".yaml", ".yml")
    names = {p.name for folder in folders(base) if folder.is_dir() for p in folder.iterdir() if p.suffix in known}
    return did_you_mean(file, names)


def _topology_of_yaml(path: Path, name: str | None, order: Order | None) -> Topology:
    """Return the graph in a YAML file, which either names a generator or lists the edges.

    `name` and `order` come from the scenario, and are None if it lacks them. The order in the file has priority,
    because the rows of stored checkpoints follow it.
    """
    content = load_yaml(path)
    title = name or str(content.get("name", path.stem))
    node_order = content.get("order", order or GraphFile.order)  # `GraphFile.order` is the default.
    topology = _topology_of_content(path, content, title, node_order)
    if order is None or order == node_order:
        return topology
    note = f"topology.order has no effect, because {path.name} sets order: {node_order}. Remove one of them"
    return topology.with_details(notes=(*topology.notes, note))


def _topology_of_content(path: Path, content: dict[str, Any], title: str, node_order: Order) -> Topology:
    """Return the graph that the keys of a YAML file describe, with this name and this order of the nodes."""
    if "kind" in content:
        section = {k: v for k, v in content.items() if k not in ("description", "source", "kind")}
        return generate(str(content["kind"]), {**section, "order": node_order, "name": title})
    for key in content:
        if key not in YAML_KEYS:
            raise InputError(f"{path}: unknown key {key!r}{did_you_mean(str(key), YAML_KEYS)}")
    labels, pairs = listed_edges(path, content)
    return Topology.from_edges(
        title,
        len(labels),
        np.asarray(pairs, dtype=np.int64),
        order=node_order,
        labels=tuple(labels) if "nodes" in content else None,
        costs=content.get("costs"),
        layout=_layout(path, content, len(labels)),
    )


def listed_edges(path: Path, content: dict[str, Any]) -> tuple[list[Hashable], list[tuple[int, int]]]:
    """Return the nodes of a YAML file, and its edges as pairs of indices in the list of nodes."""
    nodes = content.get("nodes")
    edges = content.get("edges")
    if nodes is None and isinstance(content.get("n"), int):
        nodes = list(range(content["n"]))
    if not isinstance(nodes, list) or not isinstance(edges, list):
        raise InputError(f"{path}: give 'kind', or a list 'edges' with 'nodes' (a list of names) or 'n' (a number)")
    labels = [formats.hashable(node) for node in nodes]
    number = {label: i for i, label in enumerate(labels)}
    pairs = []
    for edge in edges:
        if isinstance(edge, list):
            ends = [number.get(formats.hashable(end)) for end in edge]
        else:
            ends = []
        if len(ends) != 2 or None in ends:
            raise InputError(f"{path}: edge {edge!r} must be a pair of known nodes")
        pairs.append((ends[0], ends[1]))
    return labels, pairs


def _layout(path: Path, content: dict[str, Any], n: int) -> np.ndarray | None:
    """Return the `positions` of a YAML file as `[n, 2]`, or None if it has none."""
    if "positions" not in content:
        return None
    complaint = f"{path}: positions must be {n} pairs of numbers"
    try:
        layout = np.asarray(content["positions"], dtype=float)
    except TypeError, ValueError:
        raise InputError(complaint) from None
    if layout.shape != (n, 2):
        raise InputError(complaint)
    return layout


def _table(file: str, data: bytes, options: GraphFile) -> ListedGraph:
    return edge_lists.of_bytes(file, data, options.header, options.matrix)


def _text_or_table(reader: Callable[[str, str], ListedGraph | None]) -> Reader:
    """Return a reader for a text format. If the text does not have this format, it is read as a plain table."""

    def read(file: str, data: bytes, options: GraphFile) -> ListedGraph:
        # These two keys are only for tables, so they say that the file is one.
        is_table = options.header is not None or options.matrix is not None
        graph = None if is_table else reader(file, decoded(data, file))
        return _table(file, data, options) if graph is None else graph

    return read


def _reader_of_text(reader: Callable[[str, str], ListedGraph]) -> Reader:
    return _reader_without_options(lambda file, data: reader(file, decoded(data, file)))


def _reader_without_options(reader: Callable[[str, bytes], ListedGraph], as_utf8: bool = True) -> Reader:
    """Turn a function of a file's name and bytes into a `Reader`, for a format that has no options.

    With `as_utf8`, the bytes are converted to UTF-8 first.
    """

    def read(file: str, data: bytes, options: GraphFile) -> ListedGraph:
        """Read the file, or raise an error if the user has set an option that only applies to text tables."""
        # `matrix: true` is accepted, because some of these formats do contain a matrix.
        if options.header is not None or options.matrix is False:
            key = "header" if options.header is not None else "matrix"
            raise InputError(f"topology {file!r}: {key} is for lists of edges and matrices as text")
        return reader(file, utf8(data) if as_utf8 else data)

    return read


def _reader_of_cells(reader: Callable[[str, bytes], list[Row]]) -> Reader:
    """Return a reader for a format that consists of rows of cells, which are interpreted like a text table."""

    def read(file: str, data: bytes, options: GraphFile) -> ListedGraph:
        return edge_lists.of_table(file, reader(file, data), options.header, options.matrix)

    return read


_xml = _reader_without_options(markup.xml, as_utf8=False)  # XML files specify their encoding
_matrix = _reader_without_options(formats.matrix, as_utf8=False)
_pajek = _reader_of_text(text_formats.pajek)
_gml = _reader_without_options(formats.gml)
_json = _reader_without_options(json_graphs.read)
_dimacs, _gdf, _vna, _dl = map(
    _reader_of_text, (text_formats.dimacs, text_formats.gdf, text_formats.vna, text_formats.dl)
)
TABLES = (_table, _metis := _text_or_table(text_formats.metis), _sif := _text_or_table(text_formats.sif))
READERS: dict[str, Reader] = {
    **dict.fromkeys((".txt", ".edges", ".edgelist", ".csv", ".tsv", ".col", ".gr"), _table),
    **dict.fromkeys((".graph", ".metis"), _metis),
    **dict.fromkeys((".net", ".paj"), _pajek),
    **dict.fromkeys((".graphml", ".xml", ".gexf", ".xgmml"), _xml),
    **dict.fromkeys((".npy", ".npz", ".mtx", ".mat"), _matrix),
    ".gml": _gml,
    ".adjlist": _reader_without_options(formats.adjlist),
    ".multiline_adjlist": _reader_without_options(formats.multiline_adjlist),
    ".json": _json,
    ".sif": _sif,
    ".gdf": _gdf,
    ".vna": _vna,
    ".dl": _dl,
    ".tgf": _reader_of_text(text_formats.tgf),
    ".lgl": _reader_of_text(text_formats.lgl),
    ".xlsx": _reader_of_cells(formats.spreadsheet),
    ".parquet": _reader_of_cells(formats.parquet),
    **{ending: _reader_without_options(formats.by_networkx(reader)) for ending, reader in formats.NETWORKX.items()},
}

READER_BY_SIGNATURE: list[tuple[re.Pattern[bytes], Reader]] = [
    (re.compile(sign, re.IGNORECASE), reader)
    for sign, reader in (
        (rb"%%MatrixMarket|\x93NUMPY|MATLAB 5", _matrix),
        (rb"<\?xml|<graphml|<gexf|<!--", _xml),
        (rb"(?:[%#][^\n]*\n|\s*\n)*\s*\*(vertices|network)\b", _pajek),
        (rb"(?:#[^\n]*\n|\s*\n)*\s*(?:(?:creator|version|comment)\b[^\n]*\n\s*)*graph\s*\[", _gml),
        (rb"\{\s*(\"|\})|\[\s*\{\s*\"", _json),
        (rb"nodedef>", _gdf),
        (rb"\*(node data|node properties|tie data)", _vna),
        (rb"dl\s+n\s*=|dl\s*\n", _dl),
        (rb"(?:c\b[^\n]*\n|\s*\n)*p\s+\S+\s+\d+\s+\d+", _dimacs),
        (rb"\?SNDlib native format", _reader_of_text(text_formats.sndlib)),
        (rb"<NUMBER OF (ZONES|NODES|LINKS)>", _reader_of_text(text_formats.tntp)),
    )
]
"""Patterns for the beginning of files in some formats. They have priority over the file extension."""

ADVICE_ON_UNSUPPORTED = {
    ".xls": "Save the sheet as CSV UTF-8 in Excel",
    ".ods": "Save the sheet as CSV in LibreOffice",
    **dict.fromkeys(
        (".pickle", ".pkl", ".gpickle"), "Load it in Python and save it: networkx.write_graphml(graph, FILE)"
    ),
    **dict.fromkeys((".rds", ".rda", ".rdata"), "Save it in R: igraph::write_graph(graph, FILE, 'graphml')"),
    **dict.fromkeys((".cys", ".nnf"), "Export the network from Cytoscape as GraphML"),
    ".gephi": "Export the graph from Gephi as GEXF",
    **dict.fromkeys((".h5", ".hdf5"), "Save the adjacency matrix in Python: numpy.save(FILE, matrix)"),
}
"""Formats that fedsim cannot read, and how to convert them."""

ADVICE_WITHOUT_PACKAGE = {
    ".xlsx": "Or save the sheet as CSV UTF-8",
    ".parquet": "Or save the table as CSV",
    **dict.fromkeys((".dot", ".gv"), "Or convert it with Graphviz: gv2gml graph.dot > graph.gml"),
}
"""Alternatives if the Python package for a format is missing."""
