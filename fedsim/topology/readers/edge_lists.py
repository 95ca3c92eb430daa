"""Reader for graphs in text tables: lists of edges (SNAP, KONECT, Gephi and others), matrices, lists of neighbours.

`of_table` tries these readings in turn. `headers` finds the header and the columns of a list, and `whole_numbers` is a
fast path for large lists.
"""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from typing import Any

import numpy as np

from fedsim.errors import InputError
from fedsim.formats import text as tables
from fedsim.formats.text import Row
from fedsim.topology.readers import headers, matrices, whole_numbers
from fedsim.topology.readers.headers import Cells, Header
from fedsim.topology.readers.listed import ListedGraph, graph_of_named_edges
from fedsim.topology.topology import largest_part

BIPARTITE = re.compile(r"^%\s*bip\b")  # bipartite graphs of KONECT, in which both sides are numbered from 1
# Files of CAIDA have | as their separator. In other files, names may contain this character.
PIPES = re.compile(r"(?:#.*\n|\s*\n)*[^\s|,;]+\|[^\s|,;]+(\||\n|$)")
COLUMNS_OF_RATES = "u", "v", "rate"  # of the table that `fedsim rates` writes
USUAL_WIDTH = 3  # Most lists of edges have two nodes and at most one weight in each row.


def of_bytes(file: str, data: bytes, header: bool | None = None, matrix: bool | None = None) -> ListedGraph:
    """Read a text table, as `edge_list` does. Large lists of whole numbers are read with a faster method."""
    # The fast reader cannot tell the two sides of a bipartite graph apart.
    may_be_numbers = not matrix and not BIPARTITE.match(data[:20].decode("latin-1"))
    if may_be_numbers and (graph := whole_numbers.edge_list(file, data, header)):
        return graph
    return edge_list(file, tables.decoded(data, file), header, matrix)


def edge_list(file: str, text: str, header: bool | None = None, matrix: bool | None = None) -> ListedGraph:
    """Read a text table with one edge per line, an adjacency matrix, or one node and its neighbours per line.

    In a list of edges, each line contains two nodes and optionally attributes of the edge. A third column without a
    name is the attribute `weight`. The first line may contain the column names (`source,target`) or the numbers of
    nodes and edges (`10 15`). The other arguments and the errors are those of `of_table`.
    """
    rows = tables.rows(file, text, bool(PIPES.match(text)), keep_empty=True)
    return of_table(file, rows, header, matrix, is_konect=text.startswith("%"), bipartite=bool(BIPARTITE.match(text)))


def of_table(
    file: str,
    all_rows: Sequence[Row],
    header: bool | None = None,
    matrix: bool | None = None,
    is_konect: bool = False,
    bipartite: bool = False,
) -> ListedGraph:
    """Return the graph in the rows of a table: an adjacency matrix, lists of neighbours, or a list of edges.

    Args:
        file: name of the file in messages.
        all_rows: all rows with their line numbers, including empty rows and cells.
        header: whether the first line is a header (None: detect it).
        matrix: whether the table is an adjacency matrix (None: detect it).
        is_konect: whether the file is from the KONECT collection, whose further columns are no costs.
        bipartite: whether the two columns number two separate sets of nodes.

    Raises:
        InputError: the table has another form, or is ambiguous.
    """
    # Spreadsheets add empty rows, and empty columns at the end.
    width = max((place + 1 for _, cells in all_rows for place, cell in enumerate(cells) if cell), default=0)
    lines = [number for number, cells in all_rows if any(cells)]
    rows = [cells[:width] for _, cells in all_rows if any(cells)]
    if not rows:
        raise InputError(f"topology {file!r}: at least 2 nodes are needed, and the file is empty")

    if matrix is not False:
        square = matrices.find(file, [cells for _, cells in all_rows], header, accepts_2x2=bool(matrix))
        if square and (matrix or _is_matrix(file, square, rows, header)):
            return matrices.of_text(file, square)
        if matrix:
            widths = " or ".join(map(str, sorted(set(map(len, rows)))))
            raise InputError(
                f"topology {file!r}: matrix: true given, but {len(rows)} rows of {widths} cells are no square matrix of"
                " numbers. Remove the key, or save one row and one column for each node"
            )

    # In files from R, the header has no cell above the row numbers: `from to` stands above `1 a b` and `2 b c`.
    lacks_one_name = len(rows[0]) > 1 and set(map(len, rows[1:])) == {len(rows[0]) + 1}
    if lacks_one_name and not headers.are_numbers(rows[0]):
        has_row_numbers = all(cells[0] == str(number) for number, cells in enumerate(rows[1:], start=1))
        if has_row_numbers:
            rows[0] = ["", *rows[0]]

    head = headers.find_header(file, rows, header)
    notes = headers.header_note(file, rows[: head.n_rows], header)
    del rows[: head.n_rows], lines[: head.n_rows]
    # Only lists of edges have column names.
    graph = None if head.columns else _of_neighbours(file, rows)
    graph = graph or _of_edges(file, rows, lines, head, header, is_konect, bipartite)
    return replace(graph, notes=notes)


def _is_matrix(file: str, square: matrices.TextMatrix, rows: Cells, header: bool | None) -> bool:
    """Return whether the `square` block of numbers in these rows is a matrix. A list may be square by chance.

    Raises:
        InputError: no sign decides, and the table is not too wide for a list of edges.
    """
    if square.has_names_on_both_sides:
        return True
    values = square.values
    n = len(values)
    is_too_wide_for_edges = n > matrices.MAX_EDGE_LIST_WIDTH

    # Headings such as `source` and `target` show a list. Similar names such as `a` and `b`, or `V1` and `V2`, may also
    # head a matrix, so they only count if the numbers do not look like one.
    is_adjacency = matrices.is_adjacency(values)
    has_headings_of_edges = headers.node_columns_by_name(rows[0], accepts_similar_names=not is_adjacency)
    if has_headings_of_edges and not (is_adjacency and is_too_wide_for_edges):
        return False

    # Try the rows as edges. A title is tested as an edge too, so that such a table usually fails the test.
    if len(rows) > n:
        source = 1 if len(rows[0]) > n else 0  # The first column may have labels of the rows.
        are_valid_edges = _are_simple_and_connected(rows[1:] if square.names else rows, source)
    else:
        are_valid_edges = _are_simple_and_connected(rows)
    if not are_valid_edges:
        # A narrow table may still be a list, for example with repeated edges.
        return n > USUAL_WIDTH or matrices.is_typical(values)

    # Both readings are possible.
    if header is False:
        return False  # The error below offers this setting as the way to choose the list.
    has_fractional_attributes = not (values[:, :2] % 1).any() and (values % 1 > 0).any()
    if (n <= USUAL_WIDTH or has_fractional_attributes) and not matrices.is_typical(values):
        return False
    if is_too_wide_for_edges:
        return True
    raise InputError(
        f"topology {file!r}: {n} rows of {n} numbers may be an adjacency matrix or a list of edges. Add matrix: true if"
        " it is a matrix, or header: false if it is a list"
    )


def _are_simple_and_connected(rows: Cells, source: int = 0) -> bool:
    """Return whether the column `source` and the next one are the edges of a simple, connected graph."""
    if any(len(cells) < source + 2 for cells in rows):
        return False
    pairs = [(cells[source], cells[source + 1]) for cells in rows]
    node_numbers = {name: number for number, name in enumerate(dict.fromkeys(chain.from_iterable(pairs)))}
    has_loops = any(u == v for u, v in pairs)
    has_repeats = len(set(map(frozenset, pairs))) < len(pairs)
    if has_loops or has_repeats or headers.are_fractional(node_numbers):
        return False
    edges = np.array([(node_numbers[u], node_numbers[v]) for u, v in pairs])
    return bool(largest_part(len(node_numbers), edges, directed=False).all())


def _of_neighbours(file: str, rows: Cells) -> ListedGraph | None:
    """Return the graph of rows `a b c` or `a: b c` with a node and its neighbours, or None if they are no such rows."""
    has_colons = all(cells[0].endswith(":") for cells in rows)
    if has_colons:
        rows = [[cells[0].removesuffix(":"), *cells[1:]] for cells in rows]
    lists = [[cell for cell in cells if cell] for cells in rows]

    # There must be at least three nodes. Each has exactly one row, and no row repeats a name.
    neighbours = {names[0]: set(names[1:]) for names in lists if names}
    if len(neighbours) < max(3, len(lists)) or not all(neighbours.keys() >= others for others in neighbours.values()):
        return None
    if any(len(set(names)) < len(names) for names in lists):
        return None

    # Without colons, each row may also be an edge, with or without a weight. But if all nodes list each other, this is
    # hardly chance, so a third cell is then a neighbour.
    is_mutual = all(node in neighbours[other] for node, others in neighbours.items() for other in others)
    lengths = set(map(len, lists))
    is_too_uneven_for_edges = len(lengths) > 1 and (min(lengths) == 1 or max(lengths) > USUAL_WIDTH)
    if not (has_colons or is_too_uneven_for_edges or (is_mutual and max(lengths) > 2)):
        return None

    ends = [(node, other) for node, *others in lists for other in others]
    if is_mutual:
        # Keep each edge once, at the place of its second listing, but in the direction of the first.
        row_of = {node: row for row, node in enumerate(neighbours)}
        ends = [(other, node) for node, other in ends if row_of[other] < row_of[node]]
    # A self-loop keeps a node without neighbours in the graph.
    ends += [(node, node) for node, others in neighbours.items() if not others]
    return graph_of_named_edges(file, ends, directed=False if is_mutual else None, form="lists of neighbours")


def _of_edges(
    file: str, rows: Cells, lines: list[int], head: Header, header: bool | None, is_konect: bool, bipartite: bool
) -> ListedGraph:
    """Return the graph of the `rows` below `head`, each of which is one edge. `lines` are their line numbers."""
    # Check the shape of the table, and find the columns of the nodes.
    if not rows:
        raise InputError(f"topology {file!r}: the file has a header and no edges")
    for line, cells in zip(lines, rows, strict=True):
        if len(cells) < 2:
            raise InputError(
                f"{file}:{line}: two nodes are needed, got {cells[0]!r} (lists of neighbours end in .adjlist)"
            )
    has_dictionaries = any(cells[-1].startswith("{") for cells in rows)  # attributes, as networkx writes them
    if not head.columns and not has_dictionaries:
        _check_unnamed_columns(file, rows, lines, is_konect)
    source, target, note_on_ends = headers.node_columns(file, head.columns, rows, header)
    if head.columns:
        for line, cells in zip(lines, rows, strict=True):
            tables.refuse_surplus(f"{file}:{line}", cells, head.columns)
            if len(cells) <= max(source, target):
                raise InputError(f"{file}:{line}: two nodes are needed, got {', '.join(cells)}. Complete the edge")

    # Read the nodes. A name such as 1.0 may become 1.
    spelling = tables.whole_names(name for cells in rows for name in (cells[source], cells[target]))
    invalid = {name for name in spelling if headers.NO_NODE.fullmatch(name)}
    if tuple(head.columns) == COLUMNS_OF_RATES:  # Any text is a name, and may be protected from spreadsheets.
        invalid &= {""}
        spelling |= {name: name[1:] for name in spelling if name[1:] and tables.no_formula(name[1:]) == name}
    ends = []
    for line, cells in zip(lines, rows, strict=True):
        u, v = cells[source], cells[target]
        if u in invalid or v in invalid:
            name = u if u in invalid else v
            raise InputError(f"{file}:{line}: two nodes are needed, and one is {name!r}; complete the edge")
        ends.append((spelling[u], f"right {spelling[v]}" if bipartite else spelling[v]))

    # Read the attributes. Missing values are None.
    width = max(map(len, rows))
    attributes = dict[str, list[Any]]()
    if has_dictionaries:
        dictionaries = [_dictionary(f"{file}:{line}", cells) for line, cells in zip(lines, rows, strict=True)]
        for name in dict.fromkeys(chain.from_iterable(dictionaries)):
            attributes[name] = [dictionary.get(name) for dictionary in dictionaries]
    else:
        for place in sorted(set(range(width)) - {source, target}):
            default_name = "weight" if place == 2 else f"column {place + 1}"
            name = head.columns[place] if place < len(head.columns) else default_name
            attributes[name] = [cells[place] or None if place < len(cells) else None for cells in rows]

    # By default, only an attribute named "cost" gives costs. The exception is a table of plain rows such as `a b 2.5`.
    weights_are_costs = not head.columns and not is_konect and "cost" not in attributes and width <= USUAL_WIDTH
    return graph_of_named_edges(
        file,
        ends,
        head.n_nodes,
        attributes=attributes,
        usual_cost="weight" if weights_are_costs else "cost",
        lines=lines,
        notes_on_ends=(note_on_ends,) if note_on_ends else (),
        form=headers.describe_format(head.columns, source, target),
    )


def _check_unnamed_columns(file: str, rows: Cells, lines: list[int], is_konect: bool) -> None:
    """Raise an error if rows without column names are too wide or too uneven to be edges."""
    widths = Counter(map(len, rows))
    ((usual_width, _),) = widths.most_common(1)
    if len(widths) == 1:
        # Files of the KONECT collection often have more than three unnamed columns.
        if usual_width > USUAL_WIDTH and not is_konect and not headers.may_be_node_pairs(rows):
            raise InputError(
                f"topology {file!r}: a table of {usual_width} columns without names is no known graph format. Add a"
                " first line that names the columns, with source and target for the two ends of an edge"
            )
        return

    # Only some edges may have a weight. But if every cell starts a row, a third cell may be a neighbour instead.
    every_cell_starts_row = {cells[0] for cells in rows}.issuperset(chain.from_iterable(rows))
    third_cells = (cells[2] for cells in rows if len(cells) > 2)
    if widths.keys() == {2, 3} and not every_cell_starts_row and headers.are_numbers(third_cells):
        return

    if _are_simple_and_connected([(node, other) for node, *others in rows for other in set(others) if other]):
        advice = "If each line lists a node and its neighbours, rename the file to end in .adjlist"
    else:
        advice = "Write two nodes on each line, and put double quotes around names with blanks"
    line, cells = next((line, cells) for line, cells in zip(lines, rows, strict=True) if len(cells) != usual_width)
    raise InputError(
        f"{file}:{line}: this line has {len(cells)} cells, and most lines have {usual_width}, so this is no list of"
        f" edges. {advice}"
    )


def _dictionary(where: str, cells: Sequence[str]) -> dict[str, Any]:
    """Return the attributes in a row such as `a b {'weight': 2}`."""
    try:
        attributes = ast.literal_eval(cells[2]) if len(cells) > 2 else {}
    except ValueError, SyntaxError, RecursionError, MemoryError:
        attributes = None
    if not isinstance(attributes, dict):
        raise InputError(f"{where}: cannot read the attributes {cells[2]!r}")
    return {str(name): value for name, value in attributes.items()}
