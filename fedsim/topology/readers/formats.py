"""Readers for graph formats that a library parses: GML and others of networkx, arrays, and spreadsheets."""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Hashable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.errors import InputError, quoted
from fedsim.formats.spreadsheets import first_sheet
from fedsim.formats.text import Row, decoded, separator_of_names, split_names, without_comment
from fedsim.topology.readers.listed import ListedGraph
from fedsim.topology.readers.matrices import of_matrix
from fedsim.topology.topology import as_number

if TYPE_CHECKING:
    import networkx as nx

NETWORKX = {
    **dict.fromkeys((".leda", ".gw"), "read_leda"),
    ".g6": "read_graph6",
    ".s6": "read_sparse6",
    **dict.fromkeys((".dot", ".gv"), "nx_pydot.read_dot"),
}


# Graphs with attributes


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

    lines = [line for line in _uncommented_lines(file, data) if line.strip()]
    delimiter = separator_of_names(lines)
    tab_separated_lines = []
    for line in lines:
        names = [cell.removesuffix(":") for cell in split_names(line, delimiter)]  # `a: b c` equals `a b c`.
        tab_separated_lines.append("\t".join(name for name in names if name))
    return of_networkx(file, nx.parse_adjlist(tab_separated_lines, "\0", "\t"), "lists of neighbours")


def multiline_adjlist(file: str, data: bytes) -> ListedGraph:
    """Read lines with a node and its degree, each followed by a line for every neighbour and its attributes."""
    import networkx as nx

    lines = ("\t".join(split_names(line, most=1)) for line in _uncommented_lines(file, data))
    return of_networkx(file, nx.parse_multiline_adjlist(filter(None, lines), "\0", "\t"), "multiline_adjlist")


def _uncommented_lines(file: str, data: bytes) -> list[str]:
    """Return the lines without comments. networkx must not look for them, since it would cut the name `site#1`."""
    return [without_comment(line) for line in decoded(data, file).split("\n") if not line.startswith("#")]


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


def of_networkx(file: str, graph: nx.Graph, form: str) -> ListedGraph:
    """Return the nodes and edges of a networkx graph. `form` names the file's format in messages, such as "GML"."""
    edges = list(graph.edges(data=True))
    return listed_graph(file, dict(graph.nodes(data=True)), edges, [not graph.is_directed()] * len(edges), form=form)


def listed_graph(
    file: str,
    nodes: dict[Any, dict[str, Any]],
    edges: Sequence[tuple[Any, Any, dict[str, Any]]],
    two_way: Sequence[bool],
    **more: Any,
) -> ListedGraph:
    """Return a graph from its nodes and its edges (source, target, attributes).

    `two_way` says for each edge whether it can be used in both directions. `more` has further fields of the result.
    """
    node_numbers = {node: number for number, node in enumerate(nodes)}
    for u, v, _ in edges:
        for end in (u, v):
            if end not in node_numbers:
                raise InputError(f"topology {file!r}: an edge names {end!r}, which is no node")

    # Some formats store an edge's ends, or the container of its attributes, among the attributes.
    keys = dict.fromkeys(key for _, _, data in edges for key in data if key not in ("source", "target", "data"))
    return ListedGraph(
        file,
        list(nodes),
        np.array([(node_numbers[u], node_numbers[v]) for u, v, _ in edges], dtype=np.int64).reshape(-1, 2),
        titles=_titles(list(nodes.values())),
        directed=not all(two_way),
        two_way=np.array(two_way, dtype=bool),
        attributes={str(key): [data.get(key) for _, _, data in edges] for key in keys},
        layout=_layout(list(nodes.values())),
        coordinates=_coordinates(list(nodes.values())),
        **more,
    )


def hashable(name: Any) -> Hashable:
    """Return a node's name from a file. Lists become tuples, because networkx saves tuples as lists."""
    if isinstance(name, dict | set):
        raise InputError(f"topology: got {quoted(name)} as the name of a node. Use a number or a text")
    if not isinstance(name, list):
        return name
    return tuple(map(hashable, name))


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
        except TypeError, ValueError:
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


# Arrays


def matrix(file: str, data: bytes) -> ListedGraph:
    """Read an adjacency matrix from `.npy` or `.npz` of NumPy, sparse `.npz` of scipy, Matrix Market, or MATLAB `.mat`.

    The entries are weights. A dense array of whole numbers `[edges, 2]` or `[2, edges]` is a list of edges, unless it
    is 2 x 2.
    """
    content = array(file, data)
    are_integers = isinstance(content, np.ndarray) and content.dtype.kind in "iu"
    if not (are_integers and content.ndim == 2 and content.shape.count(2) == 1):
        return of_matrix(file, content)

    # The numbers are indices of nodes if none is negative, and at least half of those from 0 to the largest occur.
    # Otherwise, they are only names, and there is no node for a number that does not occur.
    ends = content if content.shape[1] == 2 else content.T
    distinct, index_of_end = np.unique(ends, return_inverse=True)
    n_up_to_largest = int(distinct[-1]) + 1
    if distinct[0] >= 0 and n_up_to_largest <= 2 * len(distinct):
        return ListedGraph(file, range(n_up_to_largest), ends.astype(np.int64))
    return ListedGraph(file, distinct.tolist(), index_of_end.reshape(-1, 2))


def array(file: str, data: bytes) -> Any:
    """Return the only array or sparse matrix in a file of Matrix Market, MATLAB, SciPy or NumPy.

    Raises:
        InputError: the file cannot be read. The message names the missing part, or explains how to save the file.
    """
    from scipy import io as scipy_io

    is_matrix_market = data.startswith(b"%%MatrixMarket")
    if file.lower().endswith(".mtx") and not is_matrix_market:
        raise InputError(
            f"topology {file!r}: the line %%MatrixMarket is missing. Write it above the others, as in"
            " '%%MatrixMarket matrix coordinate real symmetric'"
        )
    try:
        if is_matrix_market:
            # SciPy's reader crashes the process at a null byte, and if a damaged last line has no end.
            if b"\0" in data:
                raise ValueError("it contains a null byte")
            return scipy_io.mmread(io.BytesIO(data + b"\n"))
        if data.startswith(b"MATLAB") or file.lower().endswith(".mat"):
            return _of_matlab(file, scipy_io.loadmat(io.BytesIO(data)))
        if data.startswith(b"PK"):
            return _of_archive(file, data)
        return np.load(io.BytesIO(data), allow_pickle=False)
    except (ValueError, OSError, KeyError, EOFError, NotImplementedError) as error:
        reason = "it holds Python objects; save numbers" if "allow_pickle" in str(error) else error
        raise InputError(f"topology {file!r}: not an adjacency matrix (an array of numbers): {reason}") from None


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
        # Entries such as `__header__` are no arrays, and SciPy reads a struct as a structured array.
        shape = getattr(value, "shape", ())
        struct_fields = value.dtype.names if hasattr(value, "dtype") else None
        if "A" in (struct_fields or ()):
            squares[f"{name}.A"] = value["A"].item()
        elif len(shape) == 2 and shape[0] == shape[1] > 1:
            squares[name] = value
    if len(squares) != 1:
        names = ", ".join(squares or [name for name in content if not name.startswith("__")])
        raise InputError(f"topology {file!r}: one square matrix is needed, and it holds {names}. Save one variable")
    return next(iter(squares.values()))


# Tables, whose rows are then read like those of a text


def spreadsheet(file: str, data: bytes) -> list[Row]:
    """Return the rows of the first sheet of an Excel file as text.

    Raises:
        ImportError: pandas needs another package to read the file.
    """
    rows = first_sheet(data, f"topology {file!r}", dtype=str).to_numpy().tolist()
    return [(number, [cell_text(cell).strip() for cell in row]) for number, row in enumerate(rows, start=1)]


def parquet(file: str, data: bytes) -> list[Row]:
    """Return the rows of a Parquet file as text. Row 1 has the column names."""
    import pandas as pd

    frame = pd.read_parquet(io.BytesIO(data))
    cells = frame.to_numpy(dtype=object, copy=True)
    cells[frame.isna().to_numpy(dtype=bool)] = None
    rows = [list(map(str, frame.columns)), *(list(map(cell_text, row)) for row in cells.tolist())]
    return list(enumerate(rows, start=1))


def cell_text(value: Any) -> str:
    """Return a value as the cell of a text table, which is empty for None."""
    return "" if value is None else str(value)
