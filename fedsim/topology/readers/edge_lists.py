"""Reader for graphs in text tables: lists of edges (SNAP, KONECT, Gephi and others), matrices, lists of neighbours."""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise, takewhile
from math import isnan
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.formats.text import ERRORS, Row, decoded, refuse_surplus, rows, whole_names
from fedsim.topology.readers import matrices
from fedsim.topology.readers.listed import ListedGraph, check_stated_node_count, graph_of_named_edges
from fedsim.topology.readers.whole_numbers import (
    NumberTable,
    distinct_numbers,
    edges_as_indices,
    read,
    with_isolated_nodes,
)
from fedsim.topology.topology import as_number, largest_part

BIPARTITE = re.compile(r"^%\s*bip\b")  # bipartite graphs of KONECT, in which both sides are numbered from 1
# Files of CAIDA have | as their separator. In other files, names may contain this character.
PIPES = re.compile(r"(?:#.*\n|\s*\n)*[^\s|,;]+\|[^\s|,;]+(\||\n|$)")

SOURCE_TARGET_NAMES = (
    "source target", "src dst", "src dest", "from to", "tail head", "start end", "begin end", "origin destination",
    "sender receiver", "parent child", "follower followee", "citing cited", "left right", "subject object",
    "init term", "von nach", "de a", "u v",
)  # fmt: skip
"""Names of the two columns with the nodes of an edge. Names that differ only in 1 and 2, or a and b, also count."""

SOURCES, TARGETS = ({pair.split()[side] for pair in SOURCE_TARGET_NAMES} for side in (0, 1))
COUNTER_PAIRS = ("12", "01", "ab", "ij", "uv", "xy")  # characters in which the names of the two columns may differ
NODE_WORDS = re.compile(r"nodes?|vert(ex|ices)|ids?|names?|labels?|stations?|[^a-z0-9]+")  # ignored, as in `source_id`
NODE_TABLE = ("label", "name", "title", "x", "lat", "latitude", "lon", "longitude")  # second column of a node table
_USUAL_EDGE_LIST_WIDTH = 3  # Most lists of edges have two nodes and at most one weight in each row.

# Cells that cannot be node names: empty cells, arrows, or parts of tuples.
NO_NODE = re.compile(rf"\W*|NaN|nan|n/a|N/A|[\[(][^\])]*|{'|'.join(map(re.escape, ERRORS))}")
ID_COLUMN_NAMES = (
    "",
    "unnamed: 0",
    "id",
    "index",
    "no",
    "no.",
    "nr",
    "nr.",
    "#",
    "edge",
    "edge_id",
    "edgeid",
    "fid",
    "key",
)


@dataclass(frozen=True)
class _Header:
    """The header of an edge list: the column names, or the number of nodes."""

    n_rows: int = 0
    columns: Sequence[str] = ()
    n_nodes: int | None = None


def of_bytes(file: str, data: bytes, header: bool | None = None, matrix: bool | None = None) -> ListedGraph:
    """Read a text table, as `edge_list` does. Large lists of whole numbers are read with a faster method.

    `header` and `matrix` say whether the table has a header, and whether it is a matrix (None: detect it).
    """
    # Files of the KONECT collection start with a comment such as "% bip", for a bipartite graph. The fast reader cannot
    # tell the two sides of such a graph apart.
    may_be_numbers = not matrix and not BIPARTITE.match(data[:20].decode("latin-1"))
    table = read(data) if may_be_numbers else None  # None unless the file is a large table of whole numbers
    if table:
        graph = _of_numbers(file, table, header, is_konect_file=data.startswith(b"%"))
        if graph:
            return graph
    return edge_list(file, decoded(data, file), header, matrix)


def edge_list(file: str, text: str, header: bool | None = None, matrix: bool | None = None) -> ListedGraph:
    """Read a text table with one edge per line, an adjacency matrix, or one node and its neighbours per line.

    In a list of edges, each line contains two nodes and optionally attributes of the edge. A third column without a
    name is the attribute `weight`. The first line may contain the column names (`source,target`) or the numbers of
    nodes and edges (`10 15`).

    Args:
        file: name of the file in messages.
        text: content of the file.
        header: whether the first line is a header (None: detect it).
        matrix: whether the table is an adjacency matrix (None: detect it).

    Raises:
        InputError: the table has another form, or is ambiguous.
    """
    piped = bool(PIPES.match(text))
    table = rows(file, text, "|" if piped else "", keep_empty=True)
    return of_table(
        file, table, header, matrix, is_konect_file=text.startswith("%"), bipartite=bool(BIPARTITE.match(text))
    )


def of_table(
    file: str,
    all_rows: Sequence[Row],
    header: bool | None = None,
    matrix: bool | None = None,
    is_konect_file: bool = False,
    bipartite: bool = False,
) -> ListedGraph:
    """Return the graph in the rows of a table: an adjacency matrix, lists of neighbours, or a list of edges.

    Args:
        file: name of the file in messages.
        all_rows: all rows with their line numbers, including empty rows and cells.
        header: whether the first line is a header (None: detect it).
        matrix: whether the table is an adjacency matrix (None: detect it).
        is_konect_file: whether the file is from the KONECT collection, whose further columns are no costs.
        bipartite: whether the two columns number two separate sets of nodes.
    """
    trimmed_rows = without_empty_ends(all_rows)
    if not trimmed_rows:
        raise InputError(f"topology {file!r}: at least 2 nodes are needed, and the file is empty")
    may_be_matrix = matrix is not False
    if may_be_matrix:
        adjacency = _detect_matrix(file, all_rows, trimmed_rows, header_setting=header, matrix_setting=matrix)
        if adjacency:
            return matrices.of_text(file, adjacency)
    return _of_list(file, trimmed_rows, header_setting=header, is_konect_file=is_konect_file, bipartite=bipartite)


def _of_list(
    file: str, rows: list[Row], header_setting: bool | None, *, is_konect_file: bool, bipartite: bool
) -> ListedGraph:
    """Return the graph of a table that is no matrix. Each row is a node with its neighbours, or else one edge.

    `header_setting` is the user's answer to whether there is a header, or None to detect it.
    """
    rows = _with_missing_corner_cell(rows)  # In files from R, the header has no cell above the row numbers.
    found_header = _detect_header(file, rows, header_setting)
    header_cells = [fields for _, fields in rows[: found_header.n_rows]]
    is_header_guessed = header_setting is None
    notes = _header_note(file, header_cells) if is_header_guessed else ()
    data_rows = rows[found_header.n_rows :]

    may_list_neighbours = not found_header.columns  # Only lists of edges have column names.
    if may_list_neighbours:
        graph = _try_as_neighbour_lists(file, data_rows)
        if graph is not None:
            return replace(graph, notes=notes)
    graph = _of_edge_rows(
        file, data_rows, found_header, header_setting, is_konect_file=is_konect_file, bipartite=bipartite
    )
    return replace(graph, notes=notes)


def _of_edge_rows(
    file: str, body: list[Row], header: _Header, header_setting: bool | None, *, is_konect_file: bool, bipartite: bool
) -> ListedGraph:
    """Return the graph of the rows below a header, each of which is one edge.

    `header` is what the file has, and `header_setting` is the user's option of that name.
    """
    columns = header.columns
    _refuse_other_tables(file, body, header, is_konect_file)
    source_column, target_column = _node_columns(file, [name.lower() for name in columns], body, header_setting)
    if columns:
        _refuse_uneven_rows(file, body, columns, last_node_column=max(source_column, target_column))
    node_pairs = _named_ends(file, body, source_column, target_column)
    if bipartite:
        # Both sides are numbered from 1, so the nodes of one side need other names.
        node_pairs = [(left, f"right {right}") for left, right in node_pairs]
    attributes = _attributes(file, body, columns, (source_column, target_column))
    default_cost_attribute = _default_cost_attribute(body, columns, attributes, is_konect_file)
    lines = [number for number, _ in body]
    format_description = _describe_format(columns, source_column, target_column)
    return graph_of_named_edges(
        file,
        node_pairs,
        header.n_nodes,
        attributes=attributes,
        usual_cost=default_cost_attribute,
        lines=lines,
        form=format_description,
    )


def _default_cost_attribute(
    body: list[Row], columns: Sequence[str], attributes: Container[str], is_konect_file: bool
) -> str:
    """Return the attribute that gives the edges' costs by default. If the file lacks it, all edges cost the same.

    As a rule, only an attribute named "cost" gives costs. The exception is a table of plain rows such as `a b 2.5`,
    whose third column is the attribute "weight". Files of the KONECT collection have such rows, but no costs in them.
    """
    may_use_weights = not columns and not is_konect_file and "cost" not in attributes
    if may_use_weights and all(len(fields) <= 3 for _, fields in body):
        return "weight"
    return "cost"


def _refuse_uneven_rows(file: str, table: Sequence[Row], columns: Sequence[str], last_node_column: int) -> None:
    """Raise an error if a row has more cells than the header, or is too short to name both nodes of an edge."""
    for number, fields in table:
        refuse_surplus(f"{file}:{number}", fields, columns)
        if len(fields) <= last_node_column:
            raise InputError(f"{file}:{number}: two nodes are needed, got {', '.join(fields)}. Complete the edge")


def _named_ends(file: str, table: Sequence[Row], source: int, target: int) -> list[tuple[str, str]]:
    """Return the names of the two nodes of each edge, given their columns. A name such as 1.0 may become 1.

    Raises:
        InputError: a cell cannot be a node, because it is empty, an arrow or `NaN`, for example.
    """
    label_of_cell = whole_names(name for _, fields in table for name in (fields[source], fields[target]))
    invalid_cells = {name for name in label_of_cell if NO_NODE.fullmatch(name)}
    ends = []
    for number, fields in table:
        u, v = fields[source], fields[target]
        if u in invalid_cells or v in invalid_cells:
            name = u if u in invalid_cells else v
            raise InputError(f"{file}:{number}: two nodes are needed, and one is {name!r}; complete the edge")
        ends.append((label_of_cell[u], label_of_cell[v]))
    return ends


def without_empty_ends(table: Iterable[Row]) -> list[Row]:
    """Return the table without empty rows and without empty last columns, which spreadsheets add."""
    filled_rows = [(number, cells) for number, cells in table if any(cells)]
    n_used_columns = max((place + 1 for _, cells in filled_rows for place, cell in enumerate(cells) if cell), default=0)
    return [(number, cells[:n_used_columns]) for number, cells in filled_rows]


def _with_missing_corner_cell(table: list[Row]) -> list[Row]:
    """Return the table with an empty cell above the row numbers, if it lacks this cell as files from R do.

    For example, the header `from to` above the rows `1 a b` and `2 b c` becomes `"" from to`.
    """
    first_row, *other_rows = (cells for _, cells in table)
    first_column = [cells[0] for cells in other_rows]
    has_row_numbers = first_column == [str(number) for number in range(1, len(other_rows) + 1)]
    lacks_one_name = {len(cells) for cells in other_rows} == {len(first_row) + 1}
    if has_row_numbers and lacks_one_name and len(first_row) > 1 and not _are_numbers(first_row):
        line_number = table[0][0]
        return [(line_number, ["", *first_row]), *table[1:]]
    return table


def _detect_matrix(
    file: str,
    all_rows: Sequence[Row],
    trimmed_rows: list[Row],
    header_setting: bool | None,
    matrix_setting: bool | None,
) -> matrices.TextMatrix | None:
    """Return the adjacency matrix in a table, or None if the table is a list of edges.

    Args:
        file: name of the file in messages.
        all_rows: the whole table.
        trimmed_rows: the table without empty rows, and without empty columns at its right end.
        header_setting: the user's option `header` (None: detect it).
        matrix_setting: True if the user demands a matrix, or None to detect it. With False, this is not called.

    Raises:
        InputError: the table could be either, or the user sets `matrix: true` and the table is not a matrix.
    """
    all_cells = [cells for _, cells in all_rows]
    if matrix_setting:
        return _demanded_matrix(file, all_cells, trimmed_rows, header_setting)
    candidate = matrices.find(file, all_cells, header_setting, accepts_2x2=False)
    if candidate is None:
        return None
    if candidate.has_names_on_both_sides:
        return candidate
    # A list of edges may be square by chance. The column names decide, and then the numbers.
    if _has_columns_of_edges(candidate, trimmed_rows):
        return None
    return candidate if _is_rather_matrix(file, candidate, trimmed_rows, header_setting) else None


def _demanded_matrix(
    file: str, all_cells: matrices.Cells, trimmed_rows: list[Row], header_setting: bool | None
) -> matrices.TextMatrix:
    """Return the adjacency matrix in a table for which the user has set `matrix: true`, or raise an InputError."""
    matrix = matrices.find(file, all_cells, header_setting, accepts_2x2=True)
    if matrix is None:
        widths = " or ".join(map(str, sorted({len(fields) for _, fields in trimmed_rows})))
        raise InputError(
            f"topology {file!r}: matrix: true given, but {len(trimmed_rows)} rows of {widths} cells are no square"
            " matrix of numbers. Remove the key, or save one row and one column for each node"
        )
    return matrix


def _has_columns_of_edges(square: matrices.TextMatrix, table: list[Row]) -> bool:
    """Return whether the headings of a square table, such as `source` and `target`, show that it lists edges.

    `table` has all rows of the file, and `square` is its block of numbers.
    """
    looks_like_matrix = matrices.is_adjacency(square.values)
    is_too_wide_for_edges = len(square.values) > matrices.MAX_EDGE_LIST_WIDTH
    if looks_like_matrix and is_too_wide_for_edges:
        return False

    _, first_row = table[0]
    headings = [name.lower() for name in first_row]
    # Similar names such as `a` and `b`, or `V1` and `V2`, may also head a matrix. So they only count if the numbers do
    # not look like one.
    node_columns = _node_columns_by_name(headings, accepts_similar_names=not looks_like_matrix)
    return node_columns is not None


def _is_rather_matrix(file: str, square: matrices.TextMatrix, table: list[Row], header: bool | None) -> bool:
    """Return whether the numbers of a square table are a matrix, and not a list of edges.

    `header` is the user's setting.

    Raises:
        InputError: the table could be either.
    """
    if _first_columns_may_be_edges(square, table):
        return _is_matrix_despite_valid_edges(file, square.values, header)
    if len(square.values) > _USUAL_EDGE_LIST_WIDTH:
        return True
    # A narrow table may still be a list, for example with repeated edges. So its values must be typical of a matrix,
    # such as symmetric ones.
    return matrices.is_typical(square.values)


def _is_matrix_despite_valid_edges(file: str, values: NDArray[np.float64], header: bool | None) -> bool:
    """Return whether a square table of numbers is a matrix, although its rows would also be valid edges.

    `header` is the user's setting. A "typical" matrix is symmetric, triangular or stochastic, or has a constant
    diagonal, or only zeros and ones.

    Raises:
        InputError: no sign decides, and the table is not too wide for a list of edges.
    """
    n = len(values)
    looks_like_list = n <= _USUAL_EDGE_LIST_WIDTH or _has_fractions_only_after_two_columns(values)
    if header is False:
        return False  # The error below offers this setting as the way to choose the list.
    if looks_like_list and not matrices.is_typical(values):
        return False
    if n > matrices.MAX_EDGE_LIST_WIDTH:
        return True
    raise InputError(
        f"topology {file!r}: {n} rows of {n} numbers may be an adjacency matrix or a list of edges. Add matrix: true if"
        " it is a matrix, or header: false if it is a list"
    )


def _first_columns_may_be_edges(square: matrices.TextMatrix, table: list[Row]) -> bool:
    """Return whether a table that looks like a matrix would give a simple, connected graph if each row were an edge.

    `table` has all rows of the file. `square` is its block of n x n numbers, without any headings and row labels.
    """
    n = len(square.values)
    rows = [cells for _, cells in table]
    has_row_above_numbers = len(rows) > n
    if not has_row_above_numbers:
        return _form_simple_connected_graph(rows, ends=(0, 1))

    # A first row such as `"", a, b, c` above three columns of numbers shows that column 0 has row labels.
    has_row_labels = len(rows[0]) > n
    node_columns = (1, 2) if has_row_labels else (0, 1)
    if square.names:
        rows_below_headings = rows[1:]
        return _form_simple_connected_graph(rows_below_headings, ends=node_columns)
    # Without names, the first row is a title. It is tested as an edge too, so that such a table usually fails the test.
    return _form_simple_connected_graph(rows, ends=node_columns)


def _has_fractions_only_after_two_columns(values: NDArray[np.float64]) -> bool:
    """Return whether two columns of whole numbers are followed by some fractions, like edges with attributes."""
    fractional_parts = values % 1
    return bool(not fractional_parts[:, :2].any() and (fractional_parts > 0).any())


def _form_simple_connected_graph(table: Sequence[Sequence[str]], ends: tuple[int, int] = (0, 1)) -> bool:
    """Return whether two columns can contain the nodes of edges, because these form a simple, connected graph."""
    if any(len(fields) <= max(ends) for fields in table):
        return False
    pairs = [(fields[ends[0]], fields[ends[1]]) for fields in table]
    names = dict.fromkeys(chain.from_iterable(pairs))
    has_loops = any(u == v for u, v in pairs)
    has_repeats = len({frozenset(pair) for pair in pairs}) < len(pairs)
    if has_loops or has_repeats or _are_fractional(names):
        return False
    node_numbers = {name: number for number, name in enumerate(names)}
    edges = np.array([(node_numbers[u], node_numbers[v]) for u, v in pairs])
    return bool(largest_part(len(names), edges, directed=False).all())


def _are_fractional(names: Iterable[str]) -> bool:
    """Return whether all names are numbers and some are not whole numbers, so that they cannot be node names."""
    numbers = [as_number(name) for name in names]
    return not any(map(isnan, numbers)) and not all(number.is_integer() for number in numbers)


def _try_as_neighbour_lists(file: str, table: Sequence[Row]) -> ListedGraph | None:
    """Return the graph of rows that contain a node and its neighbours, or None if the rows mean something else.

    A row is `a b c` or `a: b c`. Every node must have its own row.
    """
    has_colons = all(fields[0].endswith(":") for _, fields in table)
    rows = [_names_in_row(fields, has_colons) for _, fields in table]
    neighbours = _neighbours_by_node(rows)
    if neighbours is None:
        return None
    is_mutual = _list_each_other(neighbours)
    # Without colons, each row may also be one edge.
    names_per_row = {len(names) for names in rows}
    if not has_colons and _row_lengths_suggest_edges(names_per_row, is_mutual):
        return None
    return _graph_of_neighbours(file, rows, is_mutual)


def _names_in_row(fields: Sequence[str], has_colon: bool) -> list[str]:
    """Return the cells of a row that are not empty. With `has_colon`, the first loses its final colon."""
    cells = [fields[0].removesuffix(":"), *fields[1:]] if has_colon else fields
    return [cell for cell in cells if cell]


def _graph_of_neighbours(file: str, rows: list[list[str]], is_mutual: bool) -> ListedGraph:
    """Return the graph of rows with a node and its neighbours. If `is_mutual`, both ends list each edge."""
    ends = [(node, other) for node, *others in rows for other in others]
    if is_mutual:
        ends = _first_listings(ends)
    # A self-loop keeps a node without neighbours in the graph.
    ends += [(node, node) for node, *others in rows if not others]
    directed = False if is_mutual else None  # None: the file does not say whether edges are directed.
    return graph_of_named_edges(file, ends, directed=directed, form="lists of neighbours")


def _list_each_other(neighbours: dict[str, set[str]]) -> bool:
    """Return whether every node is listed by each of its neighbours, and no node lists itself."""
    return all(node in neighbours[other] and node != other for node, others in neighbours.items() for other in others)


def _first_listings(ends: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return each edge once, in the direction of its first listing, and at the position of its last one.

    For example, `a-b, a-c, c-a, b-a` gives `a-c, a-b`.
    """
    edge_by_nodes: dict[frozenset[str], tuple[str, str]] = {}
    for pair in ends:
        nodes = frozenset(pair)
        # Removing an edge and inserting it again moves it to the end.
        first_listing = edge_by_nodes.pop(nodes, pair)
        edge_by_nodes[nodes] = first_listing
    return list(edge_by_nodes.values())


def _neighbours_by_node(lists: Sequence[Sequence[str]]) -> dict[str, set[str]] | None:
    """Read each row as a node followed by its neighbours, and return the neighbours of each node.

    Return None if the rows do not fit this reading, or if there are fewer than three nodes.
    """
    neighbours = {fields[0]: set(fields[1:]) for fields in lists if fields}
    has_empty_or_repeated_row = len(neighbours) < len(lists)
    every_neighbour_has_row = neighbours.keys() >= set(chain.from_iterable(neighbours.values()))
    if has_empty_or_repeated_row or len(neighbours) < 3 or not every_neighbour_has_row:
        return None
    some_row_repeats_name = any(len(set(fields)) < len(fields) for fields in lists)
    return None if some_row_repeats_name else neighbours


def _row_lengths_suggest_edges(lengths: set[int], is_mutual: bool) -> bool:
    """Return whether rows with these numbers of cells are more likely edges than lists of neighbours.

    `is_mutual` says whether each node would be listed by all its neighbours, if the rows were such lists.
    """
    # Rows of edges only differ in length if some have a weight. They then have two or three cells.
    too_uneven_for_edges = len(lengths) > 1 and (min(lengths) == 1 or max(lengths) > 3)
    if too_uneven_for_edges:
        return False
    if max(lengths) <= 2:
        return True
    # A third cell is a weight or a neighbour. If all nodes list each other, this is hardly chance: it is a neighbour.
    return not is_mutual


def _refuse_other_tables(file: str, table: Sequence[Row], head: _Header, is_konect_file: bool) -> None:
    """Raise an InputError with advice if the rows below the header `head` are not a list of edges."""
    if not table:
        raise InputError(f"topology {file!r}: the file has a header and no edges")
    for number, fields in table:
        if len(fields) < 2:
            raise InputError(
                f"{file}:{number}: two nodes are needed, got {fields[0]!r} (lists of neighbours end in .adjlist)"
            )
    # Any number of cells is fine if the columns have names, or if rows end in attributes.
    if not head.columns and not _has_attribute_dictionaries(table):
        _check_unnamed_columns(file, table, is_konect_file)


def _has_attribute_dictionaries(table: Sequence[Row]) -> bool:
    """Return whether some row ends in attributes `{...}`, as networkx writes them."""
    return any(fields[-1].startswith("{") for _, fields in table)


def _check_unnamed_columns(file: str, table: Sequence[Row], is_konect_file: bool) -> None:
    """Raise an error if rows without column names are too uneven or too wide to be edges."""
    _, first_fields = table[0]
    width = len(first_fields)
    # Files of the KONECT collection often have more than three unnamed columns.
    is_unusually_wide = width > 3 and not is_konect_file
    if any(len(fields) != width for _, fields in table):
        _refuse_several_widths(file, table)
    elif is_unusually_wide and not _may_be_node_pairs([fields[:2] for _, fields in table]):
        raise InputError(
            f"topology {file!r}: a table of {width} columns without names is no known graph format. Add a"
            " first line that names the columns, with source and target for the two ends of an edge"
        )


def _refuse_several_widths(file: str, table: Sequence[Row]) -> None:
    """Raise an error for a table whose rows are known to differ in length, unless only some edges have a weight."""
    rows = [fields for _, fields in table]
    if _has_optional_weights(rows):
        return
    usual_width = Counter(map(len, rows)).most_common(1)[0][0]
    number, fields = next((number, fields) for number, fields in table if len(fields) != usual_width)
    raise InputError(
        f"{file}:{number}: this line has {len(fields)} cells, and most lines have {usual_width}, so this is no list of"
        f" edges. {_advice_on_uneven_rows(rows)}"
    )


def _has_optional_weights(rows: Sequence[Sequence[str]]) -> bool:
    """Return whether the rows are edges of which only some have a third cell, which is a number."""
    row_starts = {fields[0] for fields in rows}
    all_cells = chain.from_iterable(rows)
    # In lists of neighbours, every cell is a node that starts its own row. A third cell is then no weight.
    may_be_neighbour_lists = row_starts.issuperset(all_cells)
    if may_be_neighbour_lists:
        return False
    third_cells = [fields[2] for fields in rows if len(fields) > 2]
    return set(map(len, rows)) == {2, 3} and _are_numbers(third_cells)


def _advice_on_uneven_rows(rows: Sequence[Sequence[str]]) -> str:
    """Return advice for rows of different lengths, depending on whether they make a graph as lists of neighbours."""
    edges_to_neighbours = [(node, other) for node, *others in rows for other in set(others) if other]
    if _form_simple_connected_graph(edges_to_neighbours):
        return "If each line lists a node and its neighbours, rename the file to end in .adjlist"
    return "Write two nodes on each line, and put double quotes around names with blanks"


def _may_be_node_pairs(pairs: Sequence[Sequence[str]]) -> bool:
    """Return whether pairs of cells can be the two nodes of edges.

    They cannot if a column has fractional numbers, or if one column has only numbers and the other one has words.
    """
    first, second = ({pair[side] for pair in pairs} for side in (0, 1))
    if _are_fractional(first) or _are_fractional(second):
        return False
    return _are_numbers(first) == _are_numbers(second)


def _node_columns_by_name(columns: Sequence[str], accepts_similar_names: bool = True) -> tuple[int, int] | None:
    """Return the indices of the two columns with the nodes of edges, or None if their names do not show them.

    With `accepts_similar_names`, adjacent names such as `city1` and `city2` among the first three count, too.
    """
    stems = [_without_node_words(name) for name in columns]  # For example, `source_id` becomes `source`.
    ends = _columns_with_usual_names(columns) or _columns_with_usual_names(stems)
    if ends:
        return ends
    # A table of a tree lists each node with its parent.
    if "id" in columns and "parent" in stems:
        return columns.index("id"), stems.index("parent")
    if not accepts_similar_names:
        return None
    if any(map(_is_number, columns)):
        return None  # A row with a number is probably data, and not a header.
    for place, (name, next_name) in enumerate(pairwise(columns[:3])):
        if _differ_only_in_counter(name, next_name):
            return place, place + 1
    return None


def _without_node_words(name: str) -> str:
    """Return a lower-case column name without punctuation, and without general words such as `node` and `id`."""
    return NODE_WORDS.sub("", name)


def _differ_only_in_counter(name: str, other: str) -> bool:
    """Return whether two column names differ only in a character that counts them, like `city1` and `city2`."""
    are_coordinates = (name, other) == ("x", "y")
    if are_coordinates or len(name) != len(other):
        return False
    differences = [a + b for a, b in zip(name, other, strict=True) if a != b]
    return len(differences) == 1 and differences[0] in COUNTER_PAIRS


def _columns_with_usual_names(names: Sequence[str]) -> tuple[int, int] | None:
    """Return the indices of the source and the target column if they have usual names, and otherwise None.

    A matching pair such as `from` and `to` is preferred to a mixed one such as `from` and `target`.
    """
    # Earlier pairs have priority: if a table also has `source` and `target`, its `from` and `to` can be dates.
    for source, target in map(str.split, SOURCE_TARGET_NAMES):
        if source in names and target in names:
            return names.index(source), names.index(target)
    sources = [place for place, name in enumerate(names) if name in SOURCES]
    targets = [place for place, name in enumerate(names) if name in TARGETS]
    if sources and targets and sources[0] != targets[0]:
        return sources[0], targets[0]
    return None


def _is_node_table(columns: Sequence[str]) -> bool:
    """Return whether column names belong to a table of nodes, such as `id, label` or `node, lat, lon`."""
    if len(columns) < 2:
        return False
    first, second = columns[:2]
    second_describes_nodes = second in NODE_TABLE  # names such as `label` and `lat`
    return second_describes_nodes and _is_name_of_ids(first)


def _is_name_of_ids(name: str) -> bool:
    """Return whether a column name such as `index`, `node` or `station_id` only says that the column has ids."""
    return name in ID_COLUMN_NAMES or _without_node_words(name) == ""


def _node_columns(file: str, columns: Sequence[str], table: Sequence[Row], header: bool | None) -> tuple[int, int]:
    """Return the indices of the two columns with the nodes of edges.

    Known names such as `source` and `target` decide. Otherwise, the columns are guessed from their position. `header`
    is the user's setting.

    Raises:
        InputError: the first two columns cannot contain nodes, or the choice is ambiguous.
    """
    known = _node_columns_by_name(columns)
    if known is not None:
        return known
    if _is_node_table(columns):
        raise InputError(
            f"topology {file!r}: this is a table of nodes ({', '.join(columns)}). Give the file that lists edges"
        )
    # If the user has set `header`, to either value, fedsim trusts that the guessed columns contain nodes.
    return _guessed_node_columns(file, columns, [fields for _, fields in table], checks_cells=header is None)


def _guessed_node_columns(
    file: str, column_names: Sequence[str], rows: Sequence[Sequence[str]], checks_cells: bool
) -> tuple[int, int]:
    """Return the indices of the columns with the two nodes of each edge: (0, 1), or (1, 2) after a column of edge ids.

    This is for files whose `column_names` do not show these columns, or that have no column names.

    Raises:
        InputError: `checks_cells` is true, and the cells of these columns do not look like nodes. Or the file has three
            unnamed columns that look like `source relation target`.
    """
    has_column_names = bool(column_names)
    width = min(map(len, rows))
    source = 1 if _has_edge_id_column(column_names, rows) else 0
    target = source + 1
    all_rows_have_both_columns = width > target
    if checks_cells and all_rows_have_both_columns:
        pairs = [[fields[source], fields[target]] for fields in rows]
        _refuse_doubtful_node_pairs(file, pairs, has_column_names)
    if not has_column_names and width == 3 and _has_relations_in_middle(rows):
        raise InputError(
            f"topology {file!r}: the second column seems to name relations ({rows[0][1]!r}), not nodes. Add a first"
            " line that names the columns: source relation target"
        )
    return source, target


def _has_edge_id_column(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> bool:
    """Return whether the first column has a name such as `id`, and a different whole number in each row."""
    if len(columns) <= 2 or columns[0] not in ID_COLUMN_NAMES:
        return False
    labels = [fields[0] for fields in rows]
    return len(set(labels)) == len(labels) and all(map(str.isdecimal, labels))


def _refuse_doubtful_node_pairs(file: str, pairs: Sequence[Sequence[str]], has_column_names: bool) -> None:
    """Raise an error if the two cells that should be the nodes of each edge look like other data."""
    if has_column_names:
        # A column with numbers such as 0.5 is doubtful, and so is a column of numbers next to one of words.
        is_doubtful = not _may_be_node_pairs(pairs)
    else:
        # The test is milder: the cells are only doubtful if all of them are numbers, and some are not whole.
        is_doubtful = _are_fractional(chain(*pairs))
    if is_doubtful:
        first_pair = pairs[0]
        raise InputError(
            f"topology {file!r}: {first_pair[0]!r} and {first_pair[1]!r} are no two nodes of one edge, so this is no"
            " list of edges. Name the columns of an edge's ends source and target, or add matrix: true if this is an"
            " adjacency matrix"
        )


def _has_relations_in_middle(rows: Sequence[Sequence[str]]) -> bool:
    """Return whether the rows are like `Ann knows Bob`: a node, the type of the edge, and the other node."""
    first, second, third = ({fields[place] for fields in rows} for place in range(3))
    # A third column of numbers, or of dictionaries from networkx, has attributes of the edges.
    if all(fields[2].startswith("{") for fields in rows) or _are_numbers(third):
        return False
    if second & first:
        return False  # The middle column has nodes, because it shares names with the first.

    # Nodes usually occur at both ends of edges, and there are fewer types of edges than nodes and than rows.
    outer_columns_share_names = bool(third & first)
    middle_has_few_values = len(second) < len(third) and len(second) < len(rows)
    return outer_columns_share_names or middle_has_few_values


def _attributes(file: str, table: list[Row], columns: Sequence[str], ends: tuple[int, int]) -> dict[str, list[Any]]:
    """Return the attributes of the edges: the other columns, or the dictionaries that networkx writes.

    Missing values are None.
    """
    if _has_attribute_dictionaries(table):
        return _attributes_of_dictionaries(file, table)
    width = max((len(fields) for _, fields in table), default=0)
    padded = [fields + [""] * (width - len(fields)) for _, fields in table]
    other_places = [place for place in range(width) if place not in ends]
    return {_attribute_name(columns, place): [fields[place] or None for fields in padded] for place in other_places}


def _attributes_of_dictionaries(file: str, table: list[Row]) -> dict[str, list[Any]]:
    """Return one value per edge for each key in rows such as `a b {'weight': 2}`. Missing values are None."""
    dictionaries = [_parse_attributes(f"{file}:{number}", fields[2:]) for number, fields in table]
    names = dict.fromkeys(chain.from_iterable(dictionaries))
    return {name: [dictionary.get(name) for dictionary in dictionaries] for name in names}


def _attribute_name(columns: Sequence[str], place: int) -> str:
    """Return the name of a column of an edge list. If the header does not name the third one, it is `weight`."""
    if place < len(columns):
        return columns[place]
    return "weight" if place == 2 else f"column {place + 1}"


def _parse_attributes(where: str, fields: list[str]) -> dict[str, Any]:
    """Return the attributes of an edge from the dictionary that networkx writes behind its nodes."""
    try:
        attributes = ast.literal_eval(fields[0]) if fields else {}
    except (ValueError, SyntaxError, RecursionError, MemoryError):
        attributes = None
    if not isinstance(attributes, dict):
        raise InputError(f"{where}: cannot read the attributes {fields[0]!r}")
    return {str(name): value for name, value in attributes.items()}


def _detect_header(file: str, table: list[Row], header_setting: bool | None) -> _Header:
    """Return the header, which is empty if the first rows are edges.

    The user's `header_setting` is True if there is one, False if there is none, and None to detect it.
    """
    if header_setting is False or not table:
        return _Header()

    # The first line may be the number of nodes, and the next one the number of edges.
    lines = [cells for _, cells in table]
    count_lines = list(takewhile(_is_single_count, lines[:2]))
    if count_lines:
        return _Header(n_rows=len(count_lines), n_nodes=int(count_lines[0][0]))

    # A title, such as "Road network", may stand above the column names.
    n_title_rows = len(list(takewhile(_may_be_title, lines)))
    if n_title_rows == 0:
        return _one_line_header(file, lines, must_be_header=bool(header_setting))

    # Without column names below them, these rows are no title, and the table has no header.
    below_title = _detect_header(file, table[n_title_rows:], header_setting)
    if not below_title.columns:
        return _Header()
    return replace(below_title, n_rows=n_title_rows + below_title.n_rows)


def _is_single_count(cells: Sequence[str]) -> bool:
    """Return whether a row consists of one whole number."""
    return len(cells) == 1 and cells[0].isdecimal()


def _may_be_title(cells: Sequence[str]) -> bool:
    """Return whether a row has exactly one cell that is not empty."""
    return sum(map(bool, cells)) == 1


def _one_line_header(file: str, lines: list[list[str]], must_be_header: bool) -> _Header:
    """Return the header in the first line: the counts of nodes and edges, or column names.

    If the first line is an edge instead, the result is an empty `_Header()`. The other lines decide this, unless the
    user has declared a header (`must_be_header`).
    """
    first_row, *other_rows = lines
    has_only_numbers = len(first_row) > 1 and all(field.isdecimal() for field in first_row)
    if has_only_numbers:
        is_counts = must_be_header or (len(first_row) == 2 and _is_row_of_counts(file, first_row, other_rows))
        return _Header(n_rows=1, n_nodes=int(first_row[0])) if is_counts else _Header()
    if must_be_header or _is_header_row(first_row, other_rows):
        return _Header(n_rows=1, columns=first_row)
    return _Header()


def _is_header_row(first: list[str], rest: list[list[str]]) -> bool:
    """Return whether the first row contains column names, given the other rows. Any of three signs is enough."""
    nodes_below = {end for fields in rest for end in fields[:2]}
    first_ends = first[:2]
    # The row has known names such as `source` and `target`, which do not occur as nodes below.
    names = [name.lower() for name in first]
    has_known_names = _is_node_table(names) or _node_columns_by_name(names) is not None
    if has_known_names and nodes_below.isdisjoint(first_ends):
        return True
    if _names_a_numeric_attribute(first, rest):
        return True
    # The row starts with two words, whereas all nodes below are numbers.
    return bool(nodes_below) and not any(map(_is_number, first_ends)) and _are_numbers(nodes_below)


def _names_a_numeric_attribute(first: list[str], rest: list[list[str]]) -> bool:
    """Return whether a column after the second has a word in the `first` row, and numbers in the `rest` of the rows."""
    attribute_columns = zip(*(fields[2:] for fields in rest), strict=False)  # only the columns that all rows have
    for name, values in zip(first[2:], attribute_columns, strict=False):
        is_placeholder = bool(NO_NODE.fullmatch(name))  # such as an empty cell or NaN
        is_word = not (is_placeholder or _is_number(name))
        if is_word and _are_numbers(values):
            return True
    return False


def _are_numbers(cells: Iterable[str]) -> bool:
    return all(map(_is_number, cells))


def _is_row_of_counts(file: str, first: list[str], rest: list[list[str]]) -> bool:
    """Return whether the `first` row is a size header, such as `10 15` for 10 nodes and 15 edges, and not an edge.

    `rest` has the other rows. This function collects facts about them, from which `_decide_whether_counts` decides.

    Raises:
        InputError: both are possible.
    """
    listed_nodes = {end for fields in rest for end in fields[:2]}
    listed_edges = {frozenset(fields[:2]) for fields in rest}
    ids_if_edge = {int(name) for name in (*listed_nodes, *first) if name.isdecimal()}  # if `first` were an edge
    return _decide_whether_counts(
        file,
        (int(first[0]), int(first[1])),
        n_nodes=len(listed_nodes),
        n_edges=len(rest),
        pair_occurs_below=frozenset(first) in listed_edges,
        would_leave_gap=_has_gap(min(ids_if_edge), max(ids_if_edge), n_ids=len(ids_if_edge)),
        both_are_nodes=listed_nodes.issuperset(first),
    )


def _has_gap(lowest: int, highest: int, n_ids: int) -> bool:
    """Return whether `n_ids` distinct whole numbers from `lowest` to `highest` skip a number, as 1, 2, 4 do."""
    return n_ids < highest - lowest + 1


def _decide_whether_counts(
    file: str,
    first: tuple[int, int],
    n_nodes: int,
    n_edges: int,
    pair_occurs_below: bool,
    would_leave_gap: bool,
    both_are_nodes: bool,
) -> bool:
    """Return whether the first row is a size header, such as `10 15` for 10 nodes and 15 edges, and not an edge.

    It is a header if its counts fit the other rows, and it is unlikely as an edge. For example, `10 15` is a header
    above 15 edges between the nodes 0 to 9, since the nodes 10 and 15 occur nowhere else.

    Args:
        file: name of the file in messages.
        first: the two numbers in the first row.
        n_nodes: number of nodes in the other rows.
        n_edges: number of other rows.
        pair_occurs_below: whether another row contains the same pair.
        would_leave_gap: whether the node numbers would have a gap if the first row were an edge.
        both_are_nodes: whether both numbers also occur as nodes in the other rows.

    Raises:
        InputError: the first row could also be an edge.
    """
    stated_nodes, stated_edges = first
    edge_count_fits = n_edges in (stated_edges, 2 * stated_edges)  # A file may have a row for each direction.
    counts_fit = stated_nodes >= n_nodes and edge_count_fits
    node_count_is_exact = stated_nodes == n_nodes

    # Edges rarely repeat, and nodes are usually numbered without gaps.
    is_unlikely_edge = pair_occurs_below or would_leave_gap or (node_count_is_exact and not both_are_nodes)
    if counts_fit and is_unlikely_edge:
        return True
    if counts_fit:
        # An edge may fit the counts by chance.
        raise _edge_or_counts_error(file, first, n_nodes, n_edges)
    may_be_header_with_wrong_edge_count = node_count_is_exact and would_leave_gap and not pair_occurs_below
    if may_be_header_with_wrong_edge_count:
        raise _edge_or_counts_error(file, first, n_nodes, n_edges)
    return False


def _edge_or_counts_error(file: str, first: tuple[int, int], n_nodes: int, n_edges: int) -> InputError:
    """Return the error for a `first` row that may be an edge, or may count the nodes and edges of the other rows."""
    stated_nodes, stated_edges = first
    return InputError(
        f"{file}: its first line, {stated_nodes} {stated_edges}, may be an edge, or count nodes and edges"
        f" ({n_nodes} and {n_edges} follow): say header: false or header: true"
    )


def _of_numbers(file: str, table: NumberTable, header_setting: bool | None, is_konect_file: bool) -> ListedGraph | None:
    """Return the graph of a large list of whole numbers, with the same result as `of_table`.

    The result is None in unclear cases, which `of_table` must decide. `header_setting` is the user's answer to whether
    there is a header, or None to detect it.
    """
    header = _header_of_numbers(table, header_setting)
    if header is None:
        return None  # It is unclear what the lines above the numbers mean.
    if _may_start_with_row_numbers(table, header.columns):
        return None  # It is unclear whether the first column contains nodes, or only numbers the edges.

    if _begins_with_counts(file, table, header_setting):
        # The first row of numbers is the header, such as `10 15` for 10 nodes and 15 edges.
        n_nodes = int(table.columns[0][0])
        edge_table = _with_first_row_as_header(table)
    else:
        n_nodes = header.n_nodes
        edge_table = table
    header_lines = edge_table.above
    is_header_guessed = header_setting is None  # A wrong guess would drop an edge, so a note reports it.
    notes = _header_note(file, header_lines) if is_header_guessed else ()
    return _of_number_columns(file, edge_table, header.columns, n_nodes, is_konect_file=is_konect_file, notes=notes)


def _of_number_columns(
    file: str,
    table: NumberTable,
    column_names: Sequence[str],
    n_nodes: int | None,
    *,
    is_konect_file: bool,
    notes: tuple[str, ...],
) -> ListedGraph:
    """Return the graph of two or three columns of whole numbers, in which every row is an edge.

    `column_names` and `n_nodes` come from the header. They are empty and None if it does not state them.
    """
    columns = table.columns
    named_node_columns = _node_columns_by_name([name.lower() for name in column_names])
    source, target = named_node_columns or (0, 1)
    ids, edges = _ids_and_edges(file, (columns[source], columns[target]), n_nodes)
    attributes = {}
    for place, values in enumerate(columns):
        if place not in (source, target):
            name = column_names[place] if column_names else "weight"
            attributes[name] = values
    # By default, an unnamed third column gives the costs, except in files of the KONECT collection. In all other cases,
    # the edges only have costs if a column is named "cost".
    weights_are_costs = not column_names and not is_konect_file
    return ListedGraph(
        file,
        ids,
        edges,
        attributes=attributes,
        usual_cost="weight" if weights_are_costs else "cost",
        lines=range(table.line, table.line + len(edges)),
        notes=notes,
        form=_describe_format(column_names, source, target),
    )


def _with_first_row_as_header(table: NumberTable) -> NumberTable:
    """Return a table of numbers whose first row has become the line above the numbers."""
    first_row = [str(column[0]) for column in table.columns]
    return NumberTable(above=[first_row], line=table.line + 1, columns=[column[1:] for column in table.columns])


def _may_start_with_row_numbers(table: NumberTable, names: Sequence[str]) -> bool:
    """Return whether the first of three or more columns may number the edges, instead of containing nodes.

    It may if it never repeats a value. It also may if there are column `names`, but none like `source` and `target`.
    """
    if len(table.columns) <= 2:
        return False

    has_unknown_names = bool(names) and _node_columns_by_name([name.lower() for name in names]) is None
    first_column = table.columns[0]
    never_repeats = len(np.unique(first_column)) == len(first_column)
    return has_unknown_names or never_repeats


def _ids_and_edges(
    file: str, ends: tuple[NDArray[Any], NDArray[Any]], n_nodes: int | None
) -> tuple[Sequence[Any], NDArray[Any]]:
    """Return the names (ids) of the nodes, and the edges as pairs of indices into these names.

    `ends` are the two columns of node numbers. `n_nodes` is the header's count, if it has one. A count that contradicts
    the edges raises an error.
    """
    node_numbers = distinct_numbers(ends)
    check_stated_node_count(file, n_nodes, len(node_numbers))
    if n_nodes is not None:
        node_numbers = with_isolated_nodes(node_numbers, n_nodes)
    # Names are texts, unless each equals its index. A range then saves one string per node.
    numbers_are_indices = node_numbers[0] == 0 and node_numbers[-1] == len(node_numbers) - 1
    names = range(len(node_numbers)) if numbers_are_indices else list(map(str, node_numbers.tolist()))
    edges_by_index = edges_as_indices(node_numbers, ends)
    return names, edges_by_index


def _header_of_numbers(table: NumberTable, header: bool | None) -> _Header | None:
    """Return the header in the lines above a table's numbers, or None to leave the file to the general reader.

    Three forms are accepted: no line; one or two lines with a count each, the first that of the nodes (`10`); or one
    line that names every column (`source target`). `header` is False if the user says that there is no header.
    """
    lines = table.above
    if not lines:
        return _Header()
    if header is False or len(lines) > 2:
        return None
    if all(map(_is_single_count, lines)):
        return _Header(n_rows=len(lines), n_nodes=int(lines[0][0]))
    names = lines[0]
    is_one_name_per_column = len(lines) == 1 and len(names) == len(table.columns)
    if not is_one_name_per_column:
        return None
    may_begin_with_edge_ids = names[0].lower() in ID_COLUMN_NAMES
    if may_begin_with_edge_ids or any(map(_is_number, names)):
        return None
    return _Header(n_rows=1, columns=names)


def _begins_with_counts(file: str, table: NumberTable, header: bool | None) -> bool:
    """Return whether the first row of numbers contains the numbers of nodes and edges, instead of an edge.

    It does not if there is already a header above the numbers (`table.above`). Otherwise, the user's setting `header`
    decides, and if that is None, the other rows do.
    """
    if table.above or header is False:
        return False
    if header:
        return True
    if len(table.columns) != 2:
        return False
    left, right = table.columns
    return _is_pair_of_counts(file, first=(int(left[0]), int(right[0])), rest=[left[1:], right[1:]])


def _is_number(cell: str) -> bool:
    return not isnan(as_number(cell))


def _is_pair_of_counts(file: str, first: tuple[int, int], rest: Sequence[NDArray[np.int64]]) -> bool:
    """Return whether the `first` row is a size header, such as `10 15` for 10 nodes and 15 edges, and not an edge.

    `rest` has the two columns of the other rows. This function collects facts about them, from which
    `_decide_whether_counts` decides.
    """
    a, b = first
    sources, targets = rest
    listed_ids = distinct_numbers(rest)  # the nodes of the other rows, sorted
    is_same = (sources == a) & (targets == b)
    is_reversed = (sources == b) & (targets == a)

    # These would be the added nodes, and the lowest and highest of all nodes, if the first row were an edge.
    new_ids = {node for node in first if node not in listed_ids}
    lowest_id = min(a, b, int(listed_ids[0]))
    highest_id = max(a, b, int(listed_ids[-1]))
    return _decide_whether_counts(
        file,
        first,
        n_nodes=len(listed_ids),
        n_edges=len(sources),
        pair_occurs_below=bool((is_same | is_reversed).any()),
        would_leave_gap=_has_gap(lowest_id, highest_id, n_ids=len(listed_ids) + len(new_ids)),
        both_are_nodes=not new_ids,
    )


def _header_note(file: str, rows: Sequence[Sequence[str]]) -> tuple[str, ...]:
    """Return a note that these rows were read as a header, or nothing if there are none."""
    if not rows:
        return ()
    text = " ".join(" ".join(cells) for cells in rows)
    return (f"{file}: its first line ({text}) is read as a header. If it is an edge, set header: false",)


def _describe_format(columns: Sequence[str], source: int, target: int) -> str:
    """Return the description of a list of edges, for messages."""
    if columns:
        between = f" between the columns {columns[source]!r} and {columns[target]!r}"
    else:
        between = ""
    return f"a list of edges{between}"
