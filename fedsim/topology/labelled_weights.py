"""Mixing matrices whose rows and columns have labels, as in a table or a frame of pandas."""

from __future__ import annotations

import base64
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError, few
from fedsim.formats.text import whole_names

if TYPE_CHECKING:
    from fedsim.topology.topology import Topology

Labels = Sequence[str] | None
MOST_LISTED_ENTRIES = 1000  # Copying, checking and saving a longer list would take more time than a short run.
_ENTRY = np.dtype([("row", "<i4"), ("column", "<i4"), ("weight", "<f8")])


def in_order_of_nodes(matrix: Any, rows: Labels, columns: Labels, topology: Topology) -> tuple[Any, list[str]]:
    """Return a matrix `[n, n]` over node numbers, and a note if its labels could also have been positions.

    Labels that are the names of the nodes are matched by name. Otherwise, they must count from 0 or 1, and say nothing.
    A side without names has the order of the other one.

    Raises:
        InputError: the labels are neither, or only one side may be a plain numbering.
    """
    named_sides = [
        (labels, nodes) for labels in (rows, columns) if labels and (nodes := nodes_of(labels, topology)) is not None
    ]
    names = set(topology.names)
    for labels in (rows, columns):
        if labels is None or is_numbering(labels) or nodes_of(labels, topology) is not None:
            continue
        # Next to the names, the other side may have titles such as R's V1, V2, ...
        if not named_sides or names & set(labels):
            unknown = [label for label in labels if label not in names]
            fault = f"{unknown[0]!r}, which is no node" if unknown else f"{few(labels)}, which are not the nodes"
            raise InputError(f"it names {fault} of {topology.name!r}")
    if not named_sides:
        return matrix, []

    orders = [np.argsort(nodes) for _, nodes in named_sides]
    # pandas and R number a side that has no labels, but a sorted side looks the same.
    if (orders[0] != orders[-1]).any() and any(is_numbering(labels) for labels, _ in named_sides):
        raise InputError(
            f"its rows have the labels {few(named_sides[0][0])}, and its columns {few(named_sides[1][0])}, so one side"
            " may have names or positions. Give both sides the same labels in the same order"
        )
    labels, nodes = named_sides[0]
    may_be_positions = is_numbering(sorted(labels, key=lambda label: (len(label), label)))
    notes = []
    if may_be_positions and (nodes != np.arange(topology.n)).any():
        notes.append(
            f"mixing: the labels {few(labels)} are matched with the names of the nodes, which the graph lists in the"
            f" order {few(topology.names)}. If they are positions in that order, give the matrix without labels"
        )
    return matrix[orders[0]][:, orders[-1]], notes


def nodes_of(labels: Labels, topology: Topology) -> NDArray[np.int64] | None:
    """Return the node number of each label, or None unless the labels are the names of all nodes."""
    if labels is None or len(labels) != topology.n:
        return None
    spelling = whole_names(labels)
    names = [spelling[label] for label in labels]
    number_of = {name: node for node, name in enumerate(topology.names_in(set(names)))}
    return np.array([number_of[name] for name in names]) if number_of.keys() == set(names) else None


def is_numbering(labels: Sequence[str]) -> bool:
    """Return whether labels only count from 0 or 1."""
    spelling = whole_names(labels)
    numbers = [spelling[label] for label in labels]
    return any(numbers == [str(first + place) for place in range(len(labels))] for first in (0, 1))


def labels_of_frame(matrix: Any) -> tuple[list[str], list[str]] | None:
    """Return the labels of the rows and of the columns of a frame, or None for other objects."""
    pandas = sys.modules.get("pandas")
    if pandas is None or not isinstance(matrix, pandas.DataFrame):
        return None
    return list(map(str, matrix.index.tolist())), list(map(str, matrix.columns.tolist()))


def numbers_of_frame(frame: Any) -> NDArray[np.float64]:
    """Return the weights in a frame. A missing one means that there is no edge, as an empty cell of a file does."""
    try:
        return np.where(frame.isna(), 0.0, frame.to_numpy(np.float64, na_value=np.nan))
    except TypeError, ValueError:
        raise InputError("mixing: the frame has cells that are no numbers. Make the nodes' names its index") from None


def as_section(matrix: Any) -> Any:
    """Return a frame or a sparse matrix as the plain data of `sections.Entries`. Other objects stay as they are."""
    labels = labels_of_frame(matrix)
    is_sparse_tensor = str(getattr(matrix, "layout", "")).startswith("torch.sparse")
    if not (labels or is_sparse_tensor or hasattr(matrix, "tocoo")):
        return matrix
    from scipy.sparse import coo_array

    if labels:
        matrix = numbers_of_frame(matrix)
    elif is_sparse_tensor:
        stored = matrix.to_sparse_coo().coalesce()
        matrix = coo_array((stored.values().numpy(force=True), stored.indices().numpy(force=True)), stored.shape)
    sparse: Any = coo_array(matrix.tocsr() if hasattr(matrix, "tocsr") else matrix)
    table = np.rec.fromarrays([sparse.row, sparse.col, sparse.data], dtype=_ENTRY)
    is_long = len(table) > MOST_LISTED_ENTRIES
    entries = base64.b64encode(table.tobytes()).decode() if is_long else list(map(list, table.tolist()))
    rows, columns = labels or (None, None)
    return {"shape": list(sparse.shape), "entries": entries, "rows": rows, "columns": columns}


def arrays_of_entries(entries: Sequence[tuple[int, int, float]] | str) -> Sequence[NDArray[Any]]:
    """Return the rows, the columns and the weights in the `entries` of `as_section`, or raise a ValueError."""
    if not isinstance(entries, str):
        return list(np.array(entries, np.float64).reshape(-1, 3).T)
    table = np.frombuffer(base64.b64decode(entries, validate=True), _ENTRY)
    return table["row"], table["column"], table["weight"]
