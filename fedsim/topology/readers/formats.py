"""Readers for graph formats of other programs: GML, JSON, arrays, spreadsheets, and those that networkx reads."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Callable, Hashable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.errors import InputError, quoted
from fedsim.formats.spreadsheets import first_sheet
from fedsim.formats.text import Row, decoded, separator
from fedsim.topology.readers.edge_lists import of_table
from fedsim.topology.readers.listed import ListedGraph
from fedsim.topology.readers.matrices import of_matrix
from fedsim.topology.topology import as_number

if TYPE_CHECKING:
    import networkx as nx

NETWORKX = {
    ".multiline_adjlist": "read_multiline_adjlist",
    **dict.fromkeys((".leda", ".gw"), "read_leda"),
    ".g6": "read_graph6",
    ".s6": "read_sparse6",
    **dict.fromkeys((".dot", ".gv"), "nx_pydot.read_dot"),
}
JSON_HELP = "Give 'nodes' and 'links', as D3 and networkx do"


_Nodes = dict[Hashable, dict[str, Any]]  # attributes by node
_Edge = tuple[Any, Any, dict[str, Any]]  # source, target and attributes


def of_networkx(file: str, graph: nx.Graph, form: str) -> ListedGraph:
    """Return the nodes and edges of a networkx graph. `form` names the file's format in messages, such as "GML"."""
    edges = list(graph.edges(data=True))
    nodes = dict(graph.nodes(data=True))
    is_undirected = not graph.is_directed()
    return listed_graph(file, nodes, edges, two_way=[is_undirected] * len(edges), form=form)


def listed_graph(
    file: str,
    nodes: dict[Any, dict[str, Any]],
    edges: Sequence[tuple[Any, Any, dict[str, Any]]],
    two_way: Sequence[bool],
    **more: Any,
) -> ListedGraph:
    """Return a graph from its nodes and edges with attributes. The attribute `label` or `name` is a node's name.

    `two_way` says for each edge whether it can be used in both directions. `more` has further fields of the result.
    """
    node_numbers = {node: number for number, node in enumerate(nodes)}
    for u, v, _ in edges:
        for end in (u, v):
            if end not in node_numbers:
                raise InputError(f"topology {file!r}: an edge names {end!r}, which is no node")
    return ListedGraph(
        file,
        list(nodes),
        np.array([(node_numbers[u], node_numbers[v]) for u, v, _ in edges], dtype=np.int64).reshape(-1, 2),
        titles=_titles(list(nodes.values())),
        directed=not all(two_way),
        two_way=np.array(two_way, dtype=bool),
        attributes=_attribute_columns(edges),
        layout=_layout(list(nodes.values())),
        coordinates=_coordinates(list(nodes.values())),
        **more,
    )


def _attribute_columns(edges: Sequence[_Edge]) -> dict[str, list[Any]]:
    """Return the values of each attribute, one per edge. The value is None if the edge lacks the attribute."""
    keys = dict.fromkeys(key for _, _, data in edges for key in data)
    # Some formats store an edge's ends, or the container of its attributes, under these keys.
    names = [key for key in keys if key not in ("source", "target", "data")]
    return {str(name): [data.get(name) for _, _, data in edges] for name in names}


def _titles(nodes: list[dict[str, Any]]) -> list[Any] | None:
    """Return the `label` of each node, or else its `name`, or None if no node has either."""
    for key in ("label", "name"):
        titles = [data.get(key) for data in nodes]
        if any(title not in (None, "") for title in titles):
            return titles
    return None


def _layout(nodes: list[dict[str, Any]]) -> np.ndarray | None:
    """Return the coordinates `[n, 2]` of the nodes in a figure or on a map, or None unless all nodes have them.

    A node's attribute `pos` has priority. The other nodes all use `Longitude` and `Latitude`, or else `x` and `y`.
    """
    for x_key, y_key in (("Longitude", "Latitude"), ("x", "y")):
        # A missing coordinate is None here, and NaN in the array.
        pairs = [data.get("pos") or (data.get(x_key), data.get(y_key)) for data in nodes]
        try:
            positions = np.array(pairs, dtype=np.float64)
        except (TypeError, ValueError):
            continue
        if positions.shape == (len(nodes), 2) and np.isfinite(positions).all():
            return positions
    return None


def _coordinates(nodes: list[dict[str, Any]]) -> dict[int, tuple[float, float]]:
    """Return longitude and latitude by the index of each node that has them.

    Attributes called `x` and `y` are ignored on purpose, because their unit is unknown.
    """
    coordinates = {}
    for place, data in enumerate(nodes):
        values = {str(name).lower(): value for name, value in data.items()}
        longitude = as_number(values.get("longitude", values.get("lon")))
        latitude = as_number(values.get("latitude", values.get("lat")))
        if np.isfinite([longitude, latitude]).all():
            coordinates[place] = longitude, latitude
    return coordinates


def by_networkx(reader: str) -> Callable[[str, bytes], ListedGraph]:
    """Return a function that reads a file with networkx. `reader` is a name such as `nx_pydot.read_dot`."""

    def read(file: str, data: bytes) -> ListedGraph:
        import networkx as nx

        needs_text = reader.startswith("nx_pydot")
        stream = io.StringIO(data.decode()) if needs_text else io.BytesIO(data)
        read_graph = attrgetter(reader)(nx)
        graph: Any = read_graph(stream)
        if isinstance(graph, list):
            raise InputError(f"topology {file!r}: it holds {len(graph)} graphs; give a file of one")
        _, _, format_name = reader.rpartition("read_")
        return of_networkx(file, graph, format_name)

    return read


def adjlist(file: str, data: bytes) -> ListedGraph:
    """Read lines with a node and its neighbours, separated by blanks, semicolons, tabs or commas."""
    import networkx as nx

    lines = [line for line in decoded(data, file).split("\n") if line.strip() and not line.startswith("#")]
    delimiter = separator(lines[:1000])
    tab_separated_lines = []
    for line in lines:
        names = [cell.strip().removesuffix(":") for cell in line.split(delimiter)]  # `a: b c` equals `a b c`.
        tab_separated_lines.append("\t".join(name for name in names if name))
    return of_networkx(file, nx.parse_adjlist(tab_separated_lines, delimiter="\t"), "lists of neighbours")


def gml(file: str, data: bytes) -> ListedGraph:
    """Read GML in UTF-8 or ISO 8859-1.

    Labels may repeat, and parallel edges are accepted even if the file does not declare a multigraph.
    """
    import networkx as nx

    try:
        text = data.decode()
    except UnicodeDecodeError:
        text = data.decode("latin-1")
    # networkx refuses parallel edges with the same `key`. So the keys are removed, but quoted text is kept.
    quoted_text_or_edge_key = r'("[^"]*")|\bkey\s+\d+'
    text = re.sub(quoted_text_or_edge_key, r"\1", text)
    # networkx only accepts parallel edges in a graph that is declared as a multigraph.
    text = re.sub(r"\bgraph\s*\[", "graph [ multigraph 1 ", text, count=1)
    return of_networkx(file, nx.parse_gml(text, label="id"), "GML")


def json_graph(file: str, data: bytes) -> ListedGraph:
    """Read JSON files of D3, Cytoscape, Gephi and networkx, and lists of edges, lists of neighbours, or a matrix.

    Links refer to nodes by `id`, or by their index in the list of nodes.

    Raises:
        InputError: the file has another structure. The message names the missing part.
    """
    try:
        content = json.loads(data)
    except ValueError as error:
        raise InputError(f"topology {file!r}: not a JSON node-link graph: {error}") from None
    if isinstance(content, list) and content and all(isinstance(row, list) for row in content):
        return _of_rows(file, content)  # a matrix, or edges such as `[[0, 1], ...]`
    if not isinstance(content, dict):  # a bare list of links
        return _of_links(file, content, directed=False)
    if isinstance(content.get("graph"), dict) and "nodes" in content["graph"]:  # the JSON Graph Format
        return _of_json_object(file, content["graph"])
    return _of_json_object(file, content)


def _of_json_object(file: str, content: dict[str, Any]) -> ListedGraph:
    """Return the graph of a JSON object, whose keys show its format."""
    import networkx as nx

    if "adjacency" in content and "nodes" in content:  # the adjacency format of networkx
        return of_networkx(file, nx.adjacency_graph(content), "JSON")
    if "children" in content:  # a nested tree, as in D3 and networkx
        return of_networkx(file, nx.tree_graph(content), "JSON")
    has_node_link_keys = bool({"nodes", "edges", "links", "elements"} & content.keys())
    if content and not has_node_link_keys:  # lists of neighbours, such as `{"a": ["b", "c"], ...}`
        return _of_neighbours(file, content)
    return _of_links(file, content, directed=bool(content.get("directed", False)))


def _of_links(file: str, content: Any, directed: bool) -> ListedGraph:
    """Return the graph of a list of links, and of an optional list of nodes."""
    nodes, links = _nodes_and_links(file, content)
    nodes_by_id = _by_id(nodes)
    edges = [_edge_of(file, link) for link in links]
    if len(nodes_by_id) < len(nodes):
        raise InputError(f"topology {file!r}: {len(nodes) - len(nodes_by_id)} nodes have the id of another")
    # Links may refer to nodes by id, by name or by index. The graph needs one kind of key for both nodes and edges.
    nodes_by_key, edges_by_key = _matched_to_ends(nodes_by_id, edges)
    two_way = [not directed] * len(edges)
    return listed_graph(file, nodes_by_key, edges_by_key, two_way, form="JSON with nodes and links")


def _edge_of(file: str, link: Any) -> _Edge:
    """Return the source, the target and the attributes of a link, which is a dictionary or a list of two nodes."""
    attributes = link if isinstance(link, dict) else {}
    return _end_of_link(file, link, "source", "from"), _end_of_link(file, link, "target", "to"), attributes


def _matched_to_ends(nodes_by_id: _Nodes, edges: list[_Edge]) -> tuple[_Nodes, list[_Edge]]:
    """Return nodes and edges that use the same keys. The edges may refer to nodes by id, by name or by index."""
    ends = [end for u, v, _ in edges for end in (u, v)]
    if not nodes_by_id:
        # The file has no list of nodes, so the edges define them.
        return {end: {} for end in ends}, edges
    edges_use_ids = any(end in nodes_by_id for end in ends)
    if edges_use_ids:
        return nodes_by_id, edges
    nodes_by_name = {hashable(node.get("name", node.get("label"))): node for node in nodes_by_id.values()}
    names_are_unique = len(nodes_by_name) == len(nodes_by_id)
    edges_use_names = bool(edges) and names_are_unique and nodes_by_name.keys() >= set(ends)
    if edges_use_names:
        return nodes_by_name, edges
    # In old versions of D3, links use list indices although nodes have an id.
    id_of_index: dict[Hashable, Hashable] = dict(enumerate(nodes_by_id))
    return nodes_by_id, [(id_of_index.get(u, u), id_of_index.get(v, v), link) for u, v, link in edges]


def _by_id(nodes: list[dict[str, Any]]) -> dict[Hashable, dict[str, Any]]:
    """Return nodes by their `id` or `key`, or by their index if some have none."""
    for key in ("id", "key"):
        if all(key in node for node in nodes):
            return {hashable(node[key]): node for node in nodes}
    return dict(enumerate(nodes))


def _of_rows(file: str, content: list[list[Any]]) -> ListedGraph:
    """Return the graph of a list of lists, which is read like a text table."""
    return of_table(file, [(place + 1, [_cell_text(cell) for cell in row]) for place, row in enumerate(content)])


def _cell_text(value: Any) -> str:
    return "" if value is None else str(value)


def _of_neighbours(file: str, content: dict[str, Any]) -> ListedGraph:
    """Return the graph of `{node: [neighbour, ...]}` or `{node: {neighbour: weight or attributes}}`.

    The graph is undirected if every edge is listed at both of its ends. Otherwise, all edges are directed.
    """
    if not all(isinstance(others, list | dict) for others in content.values()):
        raise InputError(f"topology {file!r}: not a JSON node-link graph. {JSON_HELP}")
    edges = [edge for node, others in content.items() for edge in _edges_from(file, node, others)]
    neighbours = [v for _, v, _ in edges]
    nodes = {node: {} for node in (*content, *neighbours)}
    pairs = {(u, v) for u, v, _ in edges}
    is_undirected = pairs == {(v, u) for u, v in pairs}
    return listed_graph(file, nodes, edges, two_way=[is_undirected] * len(edges), form="JSON with neighbours")


def _edges_from(file: str, node: str, neighbours: list[Any] | dict[str, Any]) -> list[_Edge]:
    """Return the edges to a node's neighbours. A dictionary maps each one to its weight or its attributes."""
    edges = []
    for neighbour in neighbours:
        if isinstance(neighbour, list | dict):
            raise InputError(f"topology {file!r}: {neighbour!r} is no name of a neighbour of {node!r}. {JSON_HELP}")
        value = neighbours[neighbour] if isinstance(neighbours, dict) else {}
        attributes = value if isinstance(value, dict) else {"weight": value}
        edges.append((node, _cell_text(neighbour), attributes))
    return edges


def _nodes_and_links(file: str, content: Any) -> tuple[list[dict[str, Any]], list[Any]]:
    """Return the nodes and the links of a JSON graph, with their nested attributes moved to the top level.

    Each node is a dictionary. A link is a dictionary, or a list of its ends.
    """
    # Cytoscape keeps the graph under the key `elements`.
    graph = content.get("elements", content) if isinstance(content, dict) else content
    if isinstance(graph, dict):
        nodes, links = _node_and_link_lists(file, graph)
    elif isinstance(graph, list) and all(isinstance(item, dict) for item in graph):
        # Nodes and links are mixed in one list.
        nodes = [item for item in graph if not _is_link(item)]
        links = [item for item in graph if _is_link(item)]
    else:
        raise InputError(f"topology {file!r}: not a JSON node-link graph. {JSON_HELP}")
    nodes = [_with_nested_attributes(node) if isinstance(node, dict) else {"id": node} for node in nodes]
    links = [_with_nested_attributes(link) if isinstance(link, dict) else link for link in links]
    return nodes, links


def _node_and_link_lists(file: str, content: dict[str, Any]) -> tuple[list[Any], list[Any]]:
    """Return the nodes and the links of a JSON object. The nodes may be a mapping from their identifiers."""
    links = content.get("links", content.get("edges"))
    nodes = content.get("nodes", [])
    if isinstance(nodes, dict):
        nodes = [{"id": name, **(data if isinstance(data, dict) else {})} for name, data in nodes.items()]
    if not isinstance(links, list) or not isinstance(nodes, list):
        raise InputError(f"topology {file!r}: not a JSON node-link graph: no list 'links' or 'edges'. {JSON_HELP}")
    return nodes, links


def _is_link(item: dict[str, Any]) -> bool:
    data = item["data"] if isinstance(item.get("data"), dict) else item
    return "source" in data or "from" in data


def _with_nested_attributes(item: dict[str, Any]) -> dict[str, Any]:
    """Return a node or a link with the attributes that some programs nest in it."""
    flat = dict(item)
    for name in ("data", "position", "attributes", "metadata"):
        if isinstance(item.get(name), dict):
            flat |= item[name]
    return flat


def _end_of_link(file: str, link: Any, key: str, other_key: str) -> Any:
    """Return the node at one end of a link. `key` is "source" or "target", and `other_key` is its synonym.

    A link is a list `[source, target, ...]`, or a dictionary with one of these keys.
    """
    if isinstance(link, list) and len(link) > 1:
        return hashable(link[0 if key == "source" else 1])

    end = link.get(key, link.get(other_key)) if isinstance(link, dict) else None
    if end is None:
        raise InputError(f"topology {file!r}: the link {json.dumps(link)[:80]} has no {key!r}. Complete it")
    if isinstance(end, dict):
        # After drawing, D3 replaces the identifier by the node itself, which has an `id` or at least an `index`.
        return hashable(end.get("id", end.get("index")))
    return hashable(end)


def hashable(name: Any) -> Hashable:
    """Return a node's name from a file. Lists become tuples, because networkx saves tuples as lists."""
    if isinstance(name, dict | set):
        raise InputError(f"topology: got {quoted(name)} as the name of a node. Use a number or a text")
    if not isinstance(name, list):
        return name
    return tuple(map(hashable, name))


def matrix(file: str, data: bytes) -> ListedGraph:
    """Read an adjacency matrix from `.npy` or `.npz` of NumPy, sparse `.npz` of scipy, Matrix Market, or MATLAB `.mat`.

    The entries are weights. An array of whole numbers with two columns or two rows is read as a list of edges.
    """
    content = array(file, data)
    if not _is_edge_array(content):
        return of_matrix(file, content)
    has_one_row_per_edge = content.shape[1] == 2
    return _of_edge_array(file, content if has_one_row_per_edge else content.T)


def _is_edge_array(content: Any) -> bool:
    """Return whether this is a dense array of whole numbers `[edges, 2]` or `[2, edges]`. A 2 x 2 array is a matrix."""
    are_integers = isinstance(content, np.ndarray) and content.dtype.kind in "iu"
    return are_integers and content.ndim == 2 and 2 in content.shape and content.shape != (2, 2)


def _of_edge_array(file: str, ends: np.ndarray) -> ListedGraph:
    """Return the graph of an array of whole numbers `[edges, 2]`.

    The numbers are indices of nodes if none is negative, and at least half of those from 0 to the largest occur.
    Otherwise, they are only names, and there is no node for a number that does not occur.
    """
    distinct, index_of_end = np.unique(ends, return_inverse=True)
    n_up_to_largest = int(distinct[-1]) + 1
    are_indices = distinct[0] >= 0 and n_up_to_largest <= 2 * len(distinct)
    if are_indices:
        return ListedGraph(file, range(n_up_to_largest), ends.astype(np.int64))
    return ListedGraph(file, distinct.tolist(), index_of_end.reshape(-1, 2))


def array(file: str, data: bytes) -> Any:
    """Return the array or sparse matrix in a file that contains only one.

    Raises:
        InputError: the file cannot be read. The message names the missing part, or explains how to save the file.
    """
    if file.lower().endswith(".mtx") and not data.startswith(b"%%MatrixMarket"):
        raise InputError(
            f"topology {file!r}: the line %%MatrixMarket is missing. Write it above the others, as in"
            " '%%MatrixMarket matrix coordinate real symmetric'"
        )
    try:
        return _load_array(file, data)
    except (ValueError, OSError, KeyError, EOFError, NotImplementedError) as error:
        reason = "it holds Python objects; save numbers" if "allow_pickle" in str(error) else error
        raise InputError(f"topology {file!r}: not an adjacency matrix (an array of numbers): {reason}") from None


def _load_array(file: str, data: bytes) -> Any:
    """Read a file of Matrix Market, MATLAB, SciPy or NumPy. Its first bytes show the format."""
    from scipy import io as scipy_io

    if data.startswith(b"%%MatrixMarket"):
        # SciPy's reader crashes the process at a null byte, and if a damaged last line has no end.
        if b"\0" in data:
            raise ValueError("it contains a null byte")
        return scipy_io.mmread(io.BytesIO(data + b"\n"))
    if data.startswith(b"MATLAB") or file.lower().endswith(".mat"):
        return _of_matlab(file, scipy_io.loadmat(io.BytesIO(data)))
    is_zip_archive = data.startswith(b"PK")
    return _of_archive(file, data) if is_zip_archive else np.load(io.BytesIO(data), allow_pickle=False)


def _of_archive(file: str, data: bytes) -> Any:
    """Return the sparse matrix of SciPy, or the only array of NumPy, in an NPZ archive."""
    from scipy.sparse import load_npz

    archive = np.load(io.BytesIO(data), allow_pickle=False)
    # SciPy's `save_npz` always writes arrays with both of these names.
    is_sparse_matrix = "format" in archive.files and "data" in archive.files
    if is_sparse_matrix:
        return load_npz(io.BytesIO(data))
    if len(archive.files) != 1:
        raise ValueError(f"it holds the arrays {', '.join(archive.files)}; save one")
    if file.lower().endswith(".npy"):
        raise ValueError("it is an archive, and no plain array; give it the ending .npz")
    return archive[archive.files[0]]


def _of_matlab(file: str, content: dict[str, Any]) -> Any:
    """Return the square matrix among the variables of a MATLAB file. Files of SuiteSparse have it in `Problem.A`."""
    squares = dict[str, Any]()
    for name, value in content.items():
        shape = getattr(value, "shape", ())  # Entries such as `__header__` are no arrays.
        if "A" in _struct_fields(value):
            squares[f"{name}.A"] = value["A"].item()
        elif len(shape) == 2 and shape[0] == shape[1] > 1:
            squares[name] = value
    if len(squares) != 1:
        variables = [name for name in content if not name.startswith("__")]
        names = ", ".join(squares or variables)
        raise InputError(f"topology {file!r}: one square matrix is needed, and it holds {names}. Save one variable")
    return next(iter(squares.values()))


def _struct_fields(value: Any) -> tuple[str, ...]:
    """Return the field names of a MATLAB struct, which SciPy reads as a structured array. Other values have none."""
    dtype = getattr(value, "dtype", None)
    return getattr(dtype, "names", None) or ()


def spreadsheet(file: str, data: bytes) -> list[Row]:
    """Return the rows of the first sheet of an Excel file as text.

    Raises:
        ImportError: pandas needs another package to read the file.
    """
    frame = first_sheet(data, f"topology {file!r}", dtype=str)
    return [
        (place + 1, [_cell_text(cell).strip() for cell in row]) for place, row in enumerate(frame.to_numpy().tolist())
    ]


def parquet(file: str, data: bytes) -> list[Row]:
    """Return the rows of a Parquet file as `(row number, cells as text)`. Row 1 has the column names."""
    import pandas as pd

    frame = pd.read_parquet(io.BytesIO(data))
    rows = [[str(name) for name in frame.columns]]
    cells = frame.to_numpy(dtype=object, copy=True)
    cells[frame.isna().to_numpy(dtype=bool)] = None
    rows += [[_cell_text(cell) for cell in row] for row in cells.tolist()]
    return list(enumerate(rows, start=1))
