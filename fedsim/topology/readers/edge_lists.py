"""Reader for graphs in text tables: lists of edges (SNAP, KONECT, Gephi and others), matrices, lists of neighbours."""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise, takewhile
from math import isnan
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.formats.text import ERRORS, Row, decoded, refuse_surplus, rows, whole_names
from fedsim.topology.readers import matrices
from fedsim.topology.readers.listed import ListedGraph, of_names, refuse_count
from fedsim.topology.readers.whole_numbers import NumberTable, distinct, places, read, with_others
from fedsim.topology.topology import as_number, largest_part

BIPARTITE = re.compile(r"^%\s*bip\b")  # bipartite graphs of KONECT, in which both sides are numbered from 1
# Files of CAIDA have | as their separator. In other files, names may contain this character.
PIPES = re.compile(r"(?:#.*\n|\s*\n)*[^\s|,;]+\|[^\s|,;]+(\||\n|$)")

PAIRS = (
    "source target", "src dst", "src dest", "from to", "tail head", "start end", "begin end", "origin destination",
    "sender receiver", "parent child", "follower followee", "citing cited", "left right", "subject object",
    "init term", "von nach", "de a", "u v",
)  # fmt: skip
"""Names of the two columns with the nodes of an edge. Names that differ only in 1 and 2, or a and b, also count."""

SOURCES, TARGETS = ({pair.split()[side] for pair in PAIRS} for side in (0, 1))
TWINS = ("12", "01", "ab", "ij", "uv", "xy")  # characters in which the names of the two columns may differ
NODE_WORDS = re.compile(r"nodes?|vert(ex|ices)|ids?|names?|labels?|stations?|[^a-z0-9]+")  # ignored, as in `source_id`
NODE_TABLE = ("label", "name", "title", "x", "lat", "latitude", "lon", "longitude")  # second column of a node table

# Cells that cannot be node names: empty cells, arrows, or parts of tuples.
NO_NODE = re.compile(rf"\W*|NaN|nan|n/a|N/A|[\[(][^\])]*|{'|'.join(map(re.escape, ERRORS))}")
INDEX = ("", "unnamed: 0", "id", "index", "no", "no.", "nr", "nr.", "#", "edge", "edge_id", "edgeid", "fid", "key")


@dataclass(frozen=True)
class _Header:
    """The header of an edge list: the column names, or the number of nodes."""

    rows: int = 0
    columns: Sequence[str] = ()
    nodes: int | None = None


def of_bytes(file: str, data: bytes, header: bool | None = None, matrix: bool | None = None) -> ListedGraph:
    """Read a text table, as `edge_list` does. Large lists of whole numbers are read with a faster method."""
    may_be_numbers = not matrix and not BIPARTITE.match(data[:20].decode("latin-1"))
    table = read(data) if may_be_numbers else None
    if table:
        graph = _of_numbers(file, table, header, konect=data.startswith(b"%"))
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
    return of_table(file, table, header, matrix, text.startswith("%"), bool(BIPARTITE.match(text)))


def of_table(
    file: str,
    full: Sequence[Row],
    header: bool | None = None,
    matrix: bool | None = None,
    konect: bool = False,
    bipartite: bool = False,
) -> ListedGraph:
    """Return the graph in the rows of a table, which may end in empty cells. For the forms, see `edge_list`."""
    table = without_empty_ends(full)
    if not table:
        raise InputError(f"topology {file!r}: at least 2 nodes are needed, and the file is empty")
    # Try the meanings in this order: a matrix, lists of neighbours, and a list of edges.
    if matrix is not False:
        square = _matrix(file, [cells for _, cells in full], table, header, matrix)
        if square:
            return matrices.of_text(file, square)
    table = _with_corner(table)
    head = _header(file, table, header)
    notes = () if header else _header_note(file, [fields for _, fields in table[: head.rows]])
    body = table[head.rows :]
    graph = None if head.columns else _neighbours(file, body)
    if graph is None:
        graph = _of_edge_rows(file, body, head, header, konect=konect, bipartite=bipartite)
    return replace(graph, notes=notes)


def _of_edge_rows(
    file: str, body: list[Row], head: _Header, header: bool | None, *, konect: bool, bipartite: bool
) -> ListedGraph:
    """Return the graph of the rows below a header, each of which is one edge. `header` is the user's key."""
    _refuse_other_tables(file, body, head, konect)
    source, target = _ends(file, [name.lower() for name in head.columns], body, header)
    if head.columns:
        _refuse_uneven_rows(file, body, head.columns, last_end=max(source, target))
    ends = _named_ends(file, body, source, target)
    if bipartite:
        # Both sides are numbered from 1, so the nodes of one side need other names.
        ends = [(left, f"right {right}") for left, right in ends]
    # In a bare list with three columns, the third one can only be meant as the cost.
    is_bare = not head.columns and not konect and all(len(fields) <= 3 for _, fields in body)
    attributes = _attributes(file, body, head.columns, (source, target))
    usual_cost = "weight" if is_bare and "cost" not in attributes else "cost"
    lines = [number for number, _ in body]
    form = _form(head.columns, source, target)
    return of_names(file, ends, head.nodes, attributes=attributes, usual_cost=usual_cost, lines=lines, form=form)


def _refuse_uneven_rows(file: str, table: Sequence[Row], columns: Sequence[str], last_end: int) -> None:
    """Raise an error if a row has more cells than the header, or ends before the column `last_end`."""
    for number, fields in table:
        refuse_surplus(f"{file}:{number}", fields, columns)
        if len(fields) <= last_end:
            raise InputError(f"{file}:{number}: two nodes are needed, got {', '.join(fields)}. Complete the edge")


def _named_ends(file: str, table: Sequence[Row], source: int, target: int) -> list[tuple[str, str]]:
    """Return the names of the two nodes of each edge, given their columns."""
    names = whole_names(name for _, fields in table for name in (fields[source], fields[target]))
    placeholders = {name for name in names if NO_NODE.fullmatch(name)}
    ends = []
    for number, fields in table:
        u, v = fields[source], fields[target]
        if u in placeholders or v in placeholders:
            name = u if u in placeholders else v
            raise InputError(f"{file}:{number}: two nodes are needed, and one is {name!r}; complete the edge")
        ends.append((names[u], names[v]))
    return ends


def without_empty_ends(table: Iterable[Row]) -> list[Row]:
    """Return the table without empty rows and without empty last columns, which spreadsheets add."""
    filled = [row for row in table if any(row[1])]
    used = max((place + 1 for _, cells in filled for place, cell in enumerate(cells) if cell), default=0)
    return [(number, cells[:used]) for number, cells in filled]


def _with_corner(table: list[Row]) -> list[Row]:
    """Return the table with an empty name for the column of row labels. Files from R do not contain this cell."""
    first_row, *other_rows = (cells for _, cells in table)
    labels = [cells[0] for cells in other_rows]
    is_numbered_from_one = labels == [str(place + 1) for place in range(len(other_rows))]
    lacks_one_name = {*map(len, other_rows)} == {len(first_row) + 1}
    if is_numbered_from_one and lacks_one_name and len(first_row) > 1 and not _are_numbers(first_row):
        line_number = table[0][0]
        return [(line_number, ["", *first_row]), *table[1:]]
    return table


def _matrix(
    file: str, cells: matrices.Cells, table: list[Row], header: bool | None, wanted: bool | None
) -> matrices.TextMatrix | None:
    """Return the adjacency matrix in a table, or None if the table is a list of edges.

    Raises:
        InputError: the table could be either, or the user sets `matrix: true` and the table is not a matrix.
    """
    square = matrices.find(file, cells, header, always=bool(wanted))
    if wanted and square is None:
        widths = " or ".join(map(str, sorted({len(fields) for _, fields in table})))
        raise InputError(
            f"topology {file!r}: matrix: true given, but {len(table)} rows of {widths} cells are no square matrix of"
            " numbers. Remove the key, or save one row and one column for each node"
        )
    if wanted or square is None or square.certain:
        return square
    if _has_columns_of_edges(square, table) or not _is_rather_matrix(file, square, table, header):
        return None
    return square


def _has_columns_of_edges(square: matrices.TextMatrix, table: list[Row]) -> bool:
    """Return whether the first row of a square table names the two ends of edges."""
    # The columns of a matrix can have such names, too: V1, V2, V3 (as in R), or the letters from a to z.
    is_adjacency = matrices.is_adjacency(square.values)
    if is_adjacency and len(square.values) > matrices.SMALL:
        return False
    _, headings = table[0]
    # Above a typical matrix, names such as `a` and `b` are no evidence, so only the usual names of ends count.
    return _known_ends([name.lower() for name in headings], twins=not is_adjacency) is not None


def _is_rather_matrix(file: str, square: matrices.TextMatrix, table: list[Row], header: bool | None) -> bool:
    """Return whether the numbers of a square table are a matrix, and not a list of edges.

    Raises:
        InputError: they could be either.
    """
    values = square.values
    n = len(values)
    has_header = len(table) > n
    body = table[1:] if square.names and has_header else table
    _, first_cells = table[0]
    has_row_labels = has_header and len(first_cells) > n
    first_column = 1 if has_row_labels else 0
    # A table that cannot be a list is a matrix, unless it is tiny and does not look like one either.
    if not _may_be_list([fields for _, fields in body], (first_column, first_column + 1)):
        return n > 3 or matrices.is_typical(values)
    # If the first two columns have no fractions, those in other columns are attributes of edges.
    has_attributes = not (values[:, :2] % 1).any() and (values % 1 > 0).any()
    looks_like_list = n < 4 or has_attributes
    if header is False or (looks_like_list and not matrices.is_typical(values)):
        return False
    if n > matrices.SMALL:
        return True
    raise InputError(
        f"topology {file!r}: {n} rows of {n} numbers may be an adjacency matrix or a list of edges. Add matrix: true if"
        " it is a matrix, or header: false if it is a list"
    )


def _may_be_list(table: Sequence[Sequence[str]], ends: tuple[int, int] = (0, 1)) -> bool:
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


def _neighbours(file: str, table: Sequence[Row]) -> ListedGraph | None:
    """Return the graph of rows that contain a node and its neighbours, or None if the rows have another meaning.

    Every node must have a separate row. If all rows have the same length, the neighbours must list each other.
    """
    rows = [fields for _, fields in table]
    has_colons = all(fields[0].endswith(":") for fields in rows)
    if has_colons:
        rows = [[node.removesuffix(":"), *others] for node, *others in rows]
    rows = [[cell for cell in fields if cell] for fields in rows]
    neighbours = _neighbours_by_node(rows)
    if neighbours is None:
        return None
    is_mutual = _list_each_other(neighbours)
    if not has_colons and _has_lengths_of_edges({*map(len, rows)}, is_mutual):
        return None
    ends = [(node, other) for node, *others in rows for other in others]
    if is_mutual:
        ends = _first_listings(ends)
    # A loop keeps a node without neighbours in the graph.
    ends += [(node, node) for node, others in neighbours.items() if not others]
    return of_names(file, ends, directed=False if is_mutual else None, form="lists of neighbours")


def _list_each_other(neighbours: dict[str, set[str]]) -> bool:
    """Return whether every node is listed by each of its neighbours, and no node lists itself."""
    return all(node in neighbours[other] and node != other for node, others in neighbours.items() for other in others)


def _first_listings(ends: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return each edge once, in the direction in which it is listed first."""
    # In reverse order, the earlier listing overwrites the later one.
    by_nodes = {frozenset(pair): pair for pair in reversed(ends)}
    return list(reversed(by_nodes.values()))


def _neighbours_by_node(lists: Sequence[Sequence[str]]) -> dict[str, set[str]] | None:
    """Return the other cells of each row by its first one. None: a node has no row or several, or repeats in a row."""
    neighbours = {fields[0]: {*fields[1:]} for fields in lists if fields}
    all_have_a_row = neighbours.keys() >= {*chain.from_iterable(neighbours.values())}
    if len(neighbours) < len(lists) or len(neighbours) < 3 or not all_have_a_row:
        return None
    if any(len({*fields}) < len(fields) for fields in lists):
        return None
    return neighbours


def _has_lengths_of_edges(lengths: set[int], mutual: bool) -> bool:
    """Return whether rows of these lengths are rather edges, given whether their nodes would list each other."""
    uneven = len(lengths) > 1 and (min(lengths) == 1 or max(lengths) > 3)
    return not uneven and not (mutual and max(lengths) > 2)


def _refuse_other_tables(file: str, table: Sequence[Row], head: _Header, konect: bool) -> None:
    """Raise an error if the rows are not a list of edges.

    Raises:
        InputError: the message explains what the table may contain, and how to correct it.
    """
    if not table:
        raise InputError(f"topology {file!r}: the file has a header and no edges")
    for number, fields in table:
        if len(fields) < 2:
            raise InputError(
                f"{file}:{number}: two nodes are needed, got {fields[0]!r} (lists of neighbours end in .adjlist)"
            )
    if head.columns or any(fields[-1].startswith("{") for _, fields in table):
        return
    width = len(table[0][1])
    if any(len(fields) != width for _, fields in table):
        _refuse_several_widths(file, table)
    elif not konect and width > 3 and not _may_be_ends([fields[:2] for _, fields in table]):
        raise InputError(
            f"topology {file!r}: a table of {width} columns without names is no known graph format. Add a"
            " first line that names the columns, with source and target for the two ends of an edge"
        )


def _refuse_several_widths(file: str, table: Sequence[Row]) -> None:
    """Raise an error for rows of unequal length, unless they are edges of which only some have a weight."""
    rows = [fields for _, fields in table]
    widths = Counter(map(len, rows))
    # If all cells were nodes, the table could be a list of neighbours.
    has_only_nodes = {*chain.from_iterable(rows)} <= {fields[0] for fields in rows}
    weights = [fields[2] for fields in rows if len(fields) > 2]
    if widths.keys() == {2, 3} and not has_only_nodes and _are_numbers(weights):
        return
    usual_width = widths.most_common(1)[0][0]
    number, fields = next((number, fields) for number, fields in table if len(fields) != usual_width)
    advice = "Write two nodes on each line, and put double quotes around names with blanks"
    as_neighbours = [(node, other) for node, *others in rows for other in set(others) if other]
    if _may_be_list(as_neighbours):
        advice = "If each line lists a node and its neighbours, rename the file to end in .adjlist"
    raise InputError(
        f"{file}:{number}: this line has {len(fields)} cells, and most lines have {usual_width}, so this is no list of"
        f" edges. {advice}"
    )


def _may_be_ends(pairs: Sequence[Sequence[str]]) -> bool:
    """Return whether two columns can contain nodes: no fractions, and either numbers or words in both columns."""
    first, second = ({pair[side] for pair in pairs} for side in (0, 1))
    return not _are_fractional(first) and not _are_fractional(second) and _are_numbers(first) == _are_numbers(second)


def _known_ends(columns: Sequence[str], twins: bool = True) -> tuple[int, int] | None:
    """Return the indices of the two columns with the nodes of edges, according to the column names.

    With `twins`, adjacent columns such as `city1` and `city2` count, too.
    """
    stems = [NODE_WORDS.sub("", name) for name in columns]
    ends = _usual_ends(columns) or _usual_ends(stems)
    if ends:
        return ends
    if "id" in columns and "parent" in stems:
        return columns.index("id"), stems.index("parent")
    if not twins or any(map(_is_number, columns)):
        return None
    # Do not accept coordinates `x` and `y`, or later columns.
    for place, (name, twin) in enumerate(pairwise(columns[:3])):
        differing = [a + b for a, b in zip(name, twin, strict=False) if a != b]
        differs_in_one_letter = len(name) == len(twin) and len(differing) == 1
        if differs_in_one_letter and differing[0] in TWINS and (name, twin) != ("x", "y"):
            return place, place + 1
    return None


def _usual_ends(names: Sequence[str]) -> tuple[int, int] | None:
    """Return the indices of a source and a target that are named as in `PAIRS`."""
    # Earlier pairs have priority: if a table also has `source` and `target`, its `from` and `to` can be dates.
    for source, target in map(str.split, PAIRS):
        if source in names and target in names:
            return names.index(source), names.index(target)
    sources = [place for place, name in enumerate(names) if name in SOURCES]
    targets = [place for place, name in enumerate(names) if name in TARGETS]
    if sources and targets and sources[0] != targets[0]:
        return sources[0], targets[0]
    return None


def _is_node_table(columns: Sequence[str]) -> bool:
    """Return whether column names belong to a table of nodes, with their labels or coordinates."""
    first = columns[0] if columns else ""
    return len(columns) > 1 and columns[1] in NODE_TABLE and (first in INDEX or not NODE_WORDS.sub("", first))


def _ends(file: str, columns: Sequence[str], table: Sequence[Row], header: bool | None) -> tuple[int, int]:
    """Return the indices of the columns with the nodes of edges: those with known names, or the first two.

    Raises:
        InputError: the first two columns cannot contain nodes, or the choice is ambiguous.
    """
    known = _known_ends(columns)
    if known is not None:
        return known
    if _is_node_table(columns):
        raise InputError(
            f"topology {file!r}: this is a table of nodes ({', '.join(columns)}). Give the file that lists edges"
        )
    rows = [fields for _, fields in table]
    width = min(map(len, rows))
    source = 1 if _numbers_its_edges(columns, rows) else 0
    target = source + 1
    if header is None and width > target:
        _refuse_doubtful_ends(file, columns, [fields[source : target + 1] for fields in rows])
    if not columns and width == 3 and _has_relations_in_middle(rows):
        raise InputError(
            f"topology {file!r}: the second column seems to name relations ({rows[0][1]!r}), not nodes. Add a first"
            " line that names the columns: source relation target"
        )
    return source, target


def _numbers_its_edges(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> bool:
    """Return whether the first column has a name such as `id`, and a different whole number in each row."""
    if len(columns) <= 2 or columns[0] not in INDEX:
        return False
    labels = [fields[0] for fields in rows]
    return len(set(labels)) == len(labels) and all(map(str.isdecimal, labels))


def _refuse_doubtful_ends(file: str, columns: Sequence[str], pairs: Sequence[Sequence[str]]) -> None:
    """Raise an error if two columns cannot be nodes, and unknown column names or fractions confirm the doubt."""
    has_contrary_signs = bool(columns) or _are_fractional(chain(*pairs))
    if has_contrary_signs and not _may_be_ends(pairs):
        first_pair = pairs[0]
        raise InputError(
            f"topology {file!r}: {first_pair[0]!r} and {first_pair[1]!r} are no two nodes of one edge, so this is no"
            " list of edges. Name the columns of an edge's ends source and target, or add matrix: true if this is an"
            " adjacency matrix"
        )


def _has_relations_in_middle(lists: Sequence[Sequence[str]]) -> bool:
    """Return whether the first and third columns contain the nodes, and the second one the type of relation."""
    first, second, third = ({fields[place] for fields in lists} for place in range(3))
    if all(fields[2].startswith("{") for fields in lists) or _are_numbers(third):
        return False
    if second & first:
        return False
    # Nodes usually occur at both ends of edges, and there are fewer types of relations than nodes.
    return bool(third & first) or len(second) < min(len(third), len(lists))


def _attributes(file: str, table: list[Row], columns: Sequence[str], ends: tuple[int, int]) -> dict[str, list[Any]]:
    """Return the attributes of the edges: the other columns, or the dictionaries that networkx writes.

    Missing values are None.
    """
    has_dictionaries = any(fields[-1].startswith("{") for _, fields in table)
    if has_dictionaries:
        dictionaries = [_dictionary(f"{file}:{number}", fields[2:]) for number, fields in table]
        names = dict.fromkeys(chain.from_iterable(dictionaries))
        return {name: [dictionary.get(name) for dictionary in dictionaries] for name in names}
    width = max((len(fields) for _, fields in table), default=0)
    padded = [fields + [""] * (width - len(fields)) for _, fields in table]
    other_places = [place for place in range(width) if place not in ends]
    return {_attribute_name(columns, place): [fields[place] or None for fields in padded] for place in other_places}


def _attribute_name(columns: Sequence[str], place: int) -> str:
    """Return the name of a column of an edge list. If the header does not name the third one, it is `weight`."""
    if place < len(columns):
        return columns[place]
    return "weight" if place == 2 else f"column {place + 1}"


def _dictionary(where: str, fields: list[str]) -> dict[str, Any]:
    """Return the attributes of an edge from the dictionary that networkx writes behind its nodes."""
    try:
        attributes = ast.literal_eval(fields[0]) if fields else {}
    except (ValueError, SyntaxError, RecursionError, MemoryError):
        attributes = None
    if not isinstance(attributes, dict):
        raise InputError(f"{where}: cannot read the attributes {fields[0]!r}")
    return {str(name): value for name, value in attributes.items()}


def _header(file: str, table: list[Row], wanted: bool | None) -> _Header:
    """Return the header, which is empty if the first rows are edges. `wanted` is the user's key `header`."""
    if wanted is False or not table:
        return _Header()
    # The first line may be the number of nodes, and the next one the number of edges.
    lines = [cells for _, cells in table]
    count_lines = list(takewhile(lambda cells: len(cells) == 1 and cells[0].isdecimal(), lines[:2]))
    if count_lines:
        return _Header(rows=len(count_lines), nodes=int(count_lines[0][0]))
    # The lines of a title have only one cell that is not empty.
    n_title_rows = len(list(takewhile(lambda cells: sum(map(bool, cells)) == 1, lines)))
    if n_title_rows == 0:
        return _one_line_header(file, lines, wanted)
    below_title = _header(file, table[n_title_rows:], wanted)
    return replace(below_title, rows=n_title_rows + below_title.rows) if below_title.columns else _Header()


def _one_line_header(file: str, lines: list[list[str]], wanted: bool | None) -> _Header:
    """Return the first line as the counts of nodes and edges, or as column names. An edge gives an empty header."""
    first_row, *other_rows = lines
    has_only_numbers = len(first_row) > 1 and all(field.isdecimal() for field in first_row)
    if has_only_numbers:
        is_counts = wanted or (len(first_row) == 2 and _is_row_of_counts(file, first_row, other_rows))
        return _Header(rows=1, nodes=int(first_row[0])) if is_counts else _Header()
    if wanted or _names_columns(first_row, other_rows):
        return _Header(rows=1, columns=first_row)
    return _Header()


def _names_columns(first: list[str], rest: list[list[str]]) -> bool:
    """Return whether a row contains column names.

    Its cells are known column names that are not nodes, or one of them is a word above a column of numbers.
    """
    ends = {end for fields in rest for end in fields[:2]}
    names = [name.lower() for name in first]
    has_known_names = _is_node_table(names) or _known_ends(names) is not None
    if has_known_names and ends.isdisjoint(first[:2]):
        return True
    other_columns = zip(*(fields[2:] for fields in rest), strict=False)
    for name, values in zip(first[2:], other_columns, strict=False):
        if not NO_NODE.fullmatch(name) and not _is_number(name) and _are_numbers(values):
            return True
    # Otherwise, the row is a header if it starts with two words, whereas all nodes below are numbers.
    return bool(ends) and not any(map(_is_number, first[:2])) and _are_numbers(ends)


def _are_numbers(cells: Iterable[str]) -> bool:
    return all(map(_is_number, cells))


def _is_row_of_counts(file: str, first: list[str], rest: list[list[str]]) -> bool:
    """Return whether a row of two numbers contains the numbers of nodes and edges, and is not an edge.

    Raises:
        InputError: both are possible.
    """
    names = {end for fields in rest for end in fields[:2]}
    numbers = {int(name) for name in (*names, *first) if name.isdecimal()}
    return _counts_others(
        file,
        (int(first[0]), int(first[1])),
        names=len(names),
        edges=len(rest),
        repeats=frozenset(first) in {frozenset(fields[:2]) for fields in rest},
        # If the row were an edge, the node numbers would have a gap.
        gap=max(numbers) - min(numbers) >= len(numbers),
        known=names.issuperset(first),
    )


def _counts_others(
    file: str, first: tuple[int, int], names: int, edges: int, repeats: bool, gap: bool, known: bool
) -> bool:
    """Return whether the first row of numbers contains the numbers of nodes and edges in the other rows.

    Args:
        file: name of the file in messages.
        first: the two numbers in the first row.
        names: number of nodes in the other rows.
        edges: number of other rows.
        repeats: whether another row contains the same pair.
        gap: whether the node numbers would have a gap if the first row were an edge.
        known: whether both numbers also occur as nodes in the other rows.

    Raises:
        InputError: the first row could also be an edge.
    """
    stated_nodes, stated_edges = first
    # Some files list every edge in both directions.
    counts_fit = stated_nodes >= names and edges in (stated_edges, 2 * stated_edges)
    # A pair that repeats is hardly an edge. Otherwise, the counts need more evidence than that they fit.
    if repeats:
        return counts_fit
    node_count_is_exact = stated_nodes == names
    has_further_evidence = gap or (node_count_is_exact and not known)
    if counts_fit and has_further_evidence:
        return True
    if counts_fit or (node_count_is_exact and gap):
        raise InputError(
            f"{file}: its first line, {stated_nodes} {stated_edges}, may be an edge, or count nodes and edges ({names}"
            f" and {edges} follow): say header: false or header: true"
        )
    return False


def _of_numbers(file: str, table: NumberTable, header: bool | None, konect: bool) -> ListedGraph | None:
    """Return the graph of a large list of whole numbers, with the same result as `of_table`.

    The result is None in unclear cases, which `of_table` must decide.
    """
    head = _header_of_numbers(table, header)
    if head is None or _may_start_with_row_numbers(table, head.columns):
        return None
    columns, names = table.columns, head.columns
    n_nodes, header_lines, first_line = head.nodes, table.above, table.line
    if _begins_with_counts(file, table, header):
        header_lines = [[str(column[0]) for column in columns]]
        n_nodes = int(columns[0][0])
        columns = [column[1:] for column in columns]
        first_line += 1

    source, target = _known_ends([name.lower() for name in names]) or (0, 1)
    ids, edges = _ids_and_edges(file, (columns[source], columns[target]), n_nodes)
    attribute_columns = [place for place in range(len(columns)) if place not in (source, target)]
    return ListedGraph(
        file,
        ids,
        edges,
        attributes={names[place] if names else "weight": columns[place] for place in attribute_columns},
        usual_cost="cost" if names or konect else "weight",
        lines=range(first_line, first_line + len(edges)),
        notes=() if header else _header_note(file, header_lines),
        form=_form(names, source, target),
    )


def _may_start_with_row_numbers(table: NumberTable, names: Sequence[str]) -> bool:
    """Return whether the first of three or more columns may number the edges, instead of containing nodes."""
    if len(table.columns) <= 2:
        return False
    has_unknown_names = bool(names) and _known_ends([name.lower() for name in names]) is None
    first_column = table.columns[0]
    return has_unknown_names or len(np.unique(first_column)) == len(first_column)


def _ids_and_edges(
    file: str, ends: tuple[NDArray[Any], NDArray[Any]], n_nodes: int | None
) -> tuple[Sequence[Any], NDArray[Any]]:
    """Return the ids of the nodes, and the edges as indices in them. `n_nodes` is the header's count, if it has one."""
    numbers = distinct(ends)
    refuse_count(file, n_nodes, len(numbers))
    if n_nodes is not None:
        numbers = with_others(numbers, n_nodes)
    are_consecutive_from_zero = numbers[0] == 0 and numbers[-1] == len(numbers) - 1
    ids = range(len(numbers)) if are_consecutive_from_zero else list(map(str, numbers.tolist()))
    return ids, places(numbers, ends)


def _header_of_numbers(table: NumberTable, header: bool | None) -> _Header | None:
    """Return the meaning of the lines above the numbers, which are counts or names; None if it is unclear."""
    above = table.above
    if not above:
        return _Header()
    if header is False or len(above) > 2:
        return None
    if all(len(cells) == 1 and cells[0].isdecimal() for cells in above):
        return _Header(len(above), nodes=int(above[0][0]))
    names = above[0]
    if len(above) > 1 or len(names) != len(table.columns):
        return None
    if names[0].lower() in INDEX or any(map(_is_number, names)):
        return None
    return _Header(1, columns=names)


def _begins_with_counts(file: str, table: NumberTable, header: bool | None) -> bool:
    """Return whether the first row of numbers contains the numbers of nodes and edges."""
    if table.above or header is False:
        return False
    if header:
        return True
    first = (int(table.columns[0][0]), int(table.columns[1][0]))
    return len(table.columns) == 2 and _first_counts(file, first, [column[1:] for column in table.columns])


def _is_number(cell: str) -> bool:
    return not isnan(as_number(cell))


def _first_counts(file: str, first: tuple[int, int], rest: Sequence[NDArray[np.int64]]) -> bool:
    """Return whether the first row has the numbers of nodes and edges, given the two columns of the other rows."""
    a, b = first
    sources, targets = rest
    names = distinct(rest)
    n_new_names = len({a, b}) - int(np.isin(names, first).sum())
    is_same = (sources == a) & (targets == b)
    is_reversed = (sources == b) & (targets == a)
    span = max(a, b, int(names[-1])) - min(a, b, int(names[0]))
    return _counts_others(
        file,
        first,
        names=len(names),
        edges=len(sources),
        repeats=bool((is_same | is_reversed).any()),
        gap=span >= len(names) + n_new_names,
        known=n_new_names == 0,
    )


def _header_note(file: str, rows: Sequence[Sequence[str]]) -> tuple[str, ...]:
    """Return a note that these rows were read as a header, or nothing if there are none."""
    text = " ".join(" ".join(cells) for cells in rows)
    if not rows:
        return ()
    return (f"{file}: its first line ({text}) is read as a header. If it is an edge, set header: false",)


def _form(columns: Sequence[str], source: int, target: int) -> str:
    """Return the description of a list of edges, for messages."""
    if columns:
        between = f" between the columns {columns[source]!r} and {columns[target]!r}"
    else:
        between = ""
    return f"a list of edges{between}"
