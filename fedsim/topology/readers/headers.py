"""Finds the header of a list of edges, and the two columns that have the nodes."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise, product, takewhile
from math import isnan

from fedsim.errors import InputError, few
from fedsim.formats.text import ERRORS
from fedsim.topology.topology import as_number

Cells = Sequence[Sequence[str]]

SOURCE_TARGET_NAMES = (
    "source target", "src dst", "src dest", "from to", "tail head", "start end", "begin end", "origin destination",
    "sender receiver", "parent child", "follower followee", "citing cited", "left right", "subject object",
    "init term", "von nach", "de a", "u v",
)  # fmt: skip
"""Names of the two columns with the nodes of an edge. Names that differ only in 1 and 2, or a and b, also count."""

SOURCES, TARGETS = ({pair.split()[side] for pair in SOURCE_TARGET_NAMES} for side in (0, 1))
COUNTER_PAIRS = ("12", "01", "ab", "ij", "uv", "xy")  # characters in which the names of the two columns may differ
NODE_WORDS = re.compile(r"nodes?|vert(ex|ices)|ids?|names?|labels?|stations?|[^a-z0-9]+")  # ignored, as in `source_id`
WORDS_OF_NAME = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+")  # as in `src_region`, `SrcRegion` or `region2`
JOINED_PREFIX = re.compile(r"^(src|dst|source|target|from)(?=[a-z]{2})")  # as in `srcip`
MEASURES = {
    "time", "timestamp", "ts", "at", "date", "day", "month", "year", "hour", "lat", "latitude", "lon", "lng",
    "longitude", "x", "y", "bytes", "weight", "cost",
}  # fmt: skip
"""Words that show that columns such as `start_time` and `end_time` describe an edge, and do not have its nodes."""
DATE_OR_TIME = re.compile(r"\d{4}-\d\d-\d\d([T ].*)?|\d\d?[/.]\d\d?[/.]\d{4}( .*)?|\d\d?:\d\d(:[\d.]+)?")
NODE_TABLE = ("label", "name", "title", "x", "lat", "latitude", "lon", "longitude")  # second column of a node table
ID_COLUMN_NAMES = (
    "", "unnamed: 0", "id", "index", "no", "no.", "nr", "nr.", "#", "edge", "edge_id", "edgeid", "fid", "key",
)  # fmt: skip

# Cells that cannot be node names: empty cells, arrows, or parts of tuples.
NO_NODE = re.compile(rf"\W*|NaN|nan|n/a|N/A|[\[(][^\])]*|{'|'.join(map(re.escape, ERRORS))}")


@dataclass(frozen=True)
class Header:
    """The first `n_rows` rows of an edge list, which have the column names or the number of nodes."""

    n_rows: int = 0
    columns: Sequence[str] = ()
    n_nodes: int | None = None


def find_header(file: str, rows: Cells, setting: bool | None) -> Header:
    """Return the header, which is empty if the first rows are edges.

    The user's `setting` is True if there is one, False if there is none, and None to detect it.

    Raises:
        InputError: the first row may be an edge, or count the nodes and edges.
    """
    if setting is False or not rows:
        return Header()

    # The first line may be the number of nodes, and the next one the number of edges.
    if counts := list(takewhile(is_single_count, rows[:2])):
        return Header(n_rows=len(counts), n_nodes=int(counts[0][0]))

    # Rows with one filled cell, such as "Road network", are a title if column names follow.
    if title := list(takewhile(lambda cells: sum(map(bool, cells)) == 1, rows)):
        below = find_header(file, rows[len(title) :], setting)
        return replace(below, n_rows=len(title) + below.n_rows) if below.columns else Header()

    # One line may have both counts, or the column names.
    first, *rest = rows
    if len(first) > 1 and all(cell.isdecimal() for cell in first):
        if setting or (len(first) == 2 and _is_row_of_counts(file, first, rest)):
            return Header(n_rows=1, n_nodes=int(first[0]))
    elif setting or _are_column_names(first, rest):
        return Header(n_rows=1, columns=first)
    return Header()


def header_note(file: str, rows: Cells, setting: bool | None) -> tuple[str, ...]:
    """Return a note if these rows were guessed to be a header, since a wrong guess would drop an edge."""
    is_documented = len(rows) == 1 and {"source", "target"} <= {cell.lower() for cell in rows[0]}
    if not rows or setting is not None or is_documented:
        return ()
    text = " ".join(" ".join(cells) for cells in rows)
    return (f"{file}: its first line ({text}) is read as a header. If it is an edge, set header: false",)


def is_single_count(cells: Sequence[str]) -> bool:
    """Return whether a row consists of one whole number."""
    return len(cells) == 1 and cells[0].isdecimal()


def _are_column_names(first: Sequence[str], rest: Cells) -> bool:
    """Return whether the first row contains column names, given the other rows. Any of three signs is enough."""
    nodes_below = {end for cells in rest for end in cells[:2]}

    # The row has known names such as `source` and `target`, which do not occur as nodes below.
    has_known_names = _is_node_table(first) or node_columns_by_name(first) or paired_columns(first)
    if has_known_names and nodes_below.isdisjoint(first[:2]):
        return True

    # A later column, which all rows have, has a word above its numbers.
    attribute_columns = zip(*(cells[2:] for cells in rest), strict=False)
    for name, values in zip(first[2:], attribute_columns, strict=False):
        if not NO_NODE.fullmatch(name) and not is_number(name) and are_numbers(values):
            return True

    # The row starts with two words, whereas all nodes below are numbers.
    return bool(nodes_below) and not any(map(is_number, first[:2])) and are_numbers(nodes_below)


def _is_row_of_counts(file: str, first: Sequence[str], rest: Cells) -> bool:
    """Collect the facts on a text table from which `are_counts` decides."""
    nodes = {end for cells in rest for end in cells[:2]}
    ids = {int(name) for name in (*nodes, *first) if name.isdecimal()}
    return are_counts(
        file,
        (int(first[0]), int(first[1])),
        n_nodes=len(nodes),
        n_edges=len(rest),
        pair_occurs_below=any(set(cells[:2]) == set(first) for cells in rest),
        would_leave_gap=len(ids) < max(ids) - min(ids) + 1,
        both_are_nodes=nodes.issuperset(first),
    )


def are_counts(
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
    # A file may have a row for each direction.
    counts_fit = stated_nodes >= n_nodes and n_edges in (stated_edges, 2 * stated_edges)
    node_count_is_exact = stated_nodes == n_nodes

    # Edges rarely repeat, and nodes are usually numbered without gaps.
    is_unlikely_edge = pair_occurs_below or would_leave_gap or (node_count_is_exact and not both_are_nodes)
    if counts_fit and is_unlikely_edge:
        return True
    # An edge may fit the counts by chance, and a header may have a wrong number of edges.
    if counts_fit or (node_count_is_exact and would_leave_gap and not pair_occurs_below):
        raise InputError(
            f"{file}: its first line, {stated_nodes} {stated_edges}, may be an edge, or count nodes and edges"
            f" ({n_nodes} and {n_edges} follow): say header: false or header: true"
        )
    return False


def node_columns(file: str, names: Sequence[str], rows: Cells, setting: bool | None) -> tuple[int, int, str]:
    """Return the indices of the two columns with the nodes of edges, and a note if other columns might be meant.

    The column `names` decide, if they are known ones such as `source` and `target`, or a pair such as `src_region` and
    `dst_region`. Otherwise, the nodes are in the first two columns, after one of edge ids. If the user has set `header`
    to either value (`setting`), fedsim trusts that these contain nodes.

    Raises:
        InputError: these columns do not seem to contain nodes.
    """
    if known := node_columns_by_name(names):
        return *known, ""
    if _is_node_table(names):
        raise InputError(
            f"topology {file!r}: this is a table of nodes ({', '.join(names).lower()}). Give the file that lists edges"
        )

    first_cells = [cells[0] for cells in rows]
    may_have_ids = len(names) > 2 and names[0].lower() in ID_COLUMN_NAMES
    has_ids = may_have_ids and len(set(first_cells)) == len(rows) and all(map(str.isdecimal, first_cells))
    source, target = (1, 2) if has_ids else (0, 1)

    width = min(map(len, rows))
    columns = _Columns(names, rows)
    choices = columns.possible_ends(by_order=(source, target)) if width > target else []
    if choices and (choices[0] != (source, target) or choices[0] in paired_columns(names)):
        rivals = [f"{names[first]} and {names[second]}" for first, second in choices[1:]]
        return *choices[0], _note_on_guess(file, names, choices[0], f"rather than {few(rivals)}") if rivals else ""

    if setting is None and width > target:
        pairs = [(cells[source], cells[target]) for cells in rows]
        # Without column names, the test is milder.
        is_doubtful = not may_be_node_pairs(pairs) if names else are_fractional(chain.from_iterable(pairs))
        if is_doubtful:
            raise InputError(
                f"topology {file!r}: {pairs[0][0]!r} and {pairs[0][1]!r} are no two nodes of one edge, so this is no"
                " list of edges. Name the columns of an edge's ends source and target, or add matrix: true if this is"
                " an adjacency matrix"
            )
    if not names and width == 3 and _has_relations_in_middle(rows):
        raise InputError(
            f"topology {file!r}: the second column seems to name relations ({rows[0][1]!r}), not nodes. Add a first"
            " line that names the columns: source relation target"
        )
    n_other_texts = sum(
        columns.is_text(place) for place in range(max(width, len(names))) if place not in (source, target)
    )
    has_rivals = len(choices) > 1 or n_other_texts > 1 or (n_other_texts == 1 and columns.is_text(source))
    note = _note_on_guess(file, names, (source, target), "only because they come first") if has_rivals else ""
    return source, target, note


def _note_on_guess(file: str, names: Sequence[str], ends: tuple[int, int], reason: str) -> str:
    source, target = (repr(names[place]) if names else place + 1 for place in ends)
    return (
        f"{file}: fedsim takes the columns {source} and {target} for the ends of the edges, {reason}. To choose the"
        " columns, name them source and target in the first line"
    )


def paired_columns(names: Sequence[str], accepts_counters: bool = True) -> list[tuple[int, int]]:
    """Return the pairs of columns whose names differ only in a word for the two ends, as `src_city` and `dst_city` do.

    With `accepts_counters`, names such as `city_1` and `city_2` are a pair, too.
    """
    words_by_column = [
        [part for word in WORDS_OF_NAME.findall(name) for part in JOINED_PREFIX.split(word.lower()) if part]
        for name in names
    ]
    directions = {pair for pair in product(SOURCES, TARGETS) if min(map(len, pair)) > 1}
    if accepts_counters:
        directions |= {(pair[0], pair[1]) for pair in COUNTER_PAIRS}

    # Columns can only be a pair if they agree without one of their words.
    marks_by_rest: dict[tuple[str, ...], list[tuple[int, str]]] = {}
    marks = set(chain.from_iterable(directions))
    for place, words in enumerate(words_by_column):
        for position, word in enumerate(words):
            rest = (*words[:position], *words[position + 1 :])
            if word in marks and rest and MEASURES.isdisjoint(rest):
                marks_by_rest.setdefault(rest, []).append((place, word))
    return sorted(
        (source, target)
        for marked in marks_by_rest.values()
        for (source, first_mark), (target, second_mark) in product(marked, marked)
        if (first_mark, second_mark) in directions and source != target
    )


class _Columns:
    """The values in the columns of a list of edges, from which the ends of the edges are chosen."""

    def __init__(self, names: Sequence[str], rows: Cells) -> None:
        self._names = names
        self._rows = rows
        self._values_by_place: dict[int, set[str]] = {}

    def _values(self, place: int) -> set[str]:
        if place not in self._values_by_place:
            self._values_by_place[place] = {cells[place] for cells in self._rows if place < len(cells)} - {""}
        return self._values_by_place[place]

    def is_text(self, place: int) -> bool:
        """Return whether a column has words. Numbers, dates, missing values and dictionaries of networkx are none."""
        return any(
            not (is_number(cell) or NO_NODE.fullmatch(cell) or DATE_OR_TIME.fullmatch(cell) or cell.startswith("{"))
            for cell in self._values(place)
        )

    def possible_ends(self, by_order: tuple[int, int]) -> list[tuple[int, int]]:
        """Return the pairs of columns that may have the ends, the likeliest first, or none if no names form a pair.

        `by_order` are the columns that have them if the names say nothing.
        """
        named = paired_columns(self._names)
        pairs = [pair for pair in named if self._may_be_ends(pair)]
        if not pairs:
            return []
        # Tables name a node before they describe it, unless a later pair tells more nodes apart by their names.
        best = max((pair for pair in pairs if pair == pairs[0] or self.is_text(pair[0])), key=self._n_nodes)
        pairs.sort(key=lambda pair: pair != best)
        if set(by_order) & set(chain.from_iterable(named)) or not self._may_be_ends(by_order):
            return pairs

        # In `user, friend, score_1, score_2`, the pair only describes the edge. Nodes usually occur at both ends.
        if self.is_text(best[0]) and best in paired_columns(self._names, accepts_counters=False):
            is_best = not self._refines(by_order, best)
        else:
            is_as_readable = self.is_text(best[0]) or not self.is_text(by_order[0])
            is_best = is_as_readable and self._share_values(best) and not self._share_values(by_order)
        return [*pairs, by_order] if is_best else [by_order, *pairs]

    def _refines(self, pair: tuple[int, int], other: tuple[int, int]) -> bool:
        """Return whether a pair has the nodes that the other one describes, as in `user, friend, from_city, to_city`.

        It has more values, which occur at both ends. If they are numbers, each always comes with the same description.
        """
        if not self._share_values(pair) or self._n_nodes(pair) <= self._n_nodes(other):
            return False
        full_rows = [cells for cells in self._rows if len(cells) > max(*pair, *other)]
        described = {(cells[pair[side]], cells[other[side]]) for cells in full_rows for side in (0, 1)}
        return self.is_text(pair[0]) or len(described) == len(dict(described))

    def _may_be_ends(self, pair: tuple[int, int]) -> bool:
        ends = [(cells[pair[0]], cells[pair[1]]) for cells in self._rows if len(cells) > max(pair)]
        has_dates = any(all(map(DATE_OR_TIME.fullmatch, self._values(place))) for place in pair)
        return any(u != v for u, v in ends) and not has_dates and may_be_node_pairs(ends)

    def _n_nodes(self, pair: tuple[int, int]) -> int:
        return len(self._values(pair[0]) | self._values(pair[1]))

    def _share_values(self, pair: tuple[int, int]) -> bool:
        return not self._values(pair[0]).isdisjoint(self._values(pair[1]))


def node_columns_by_name(names: Sequence[str], accepts_similar_names: bool = True) -> tuple[int, int] | None:
    """Return the indices of the two columns with the nodes of edges, or None if their names do not show them.

    With `accepts_similar_names`, adjacent names such as `city1` and `city2` among the first three count, too.
    """
    names = [name.lower() for name in names]
    stems = [NODE_WORDS.sub("", name) for name in names]
    for words in (names, stems):
        # Earlier pairs have priority: if a table also has `source` and `target`, its `from` and `to` can be dates.
        for source, target in map(str.split, SOURCE_TARGET_NAMES):
            if source in words and target in words:
                return words.index(source), words.index(target)
        # Mixed pairs, such as `from` and `target`, come second.
        sources = [place for place, word in enumerate(words) if word in SOURCES]
        targets = [place for place, word in enumerate(words) if word in TARGETS]
        if sources and targets and sources[0] != targets[0]:
            return sources[0], targets[0]

    # A table of a tree lists each node with its parent.
    if "id" in names and "parent" in stems:
        return names.index("id"), stems.index("parent")

    # A row with a number is probably data, and `x` and `y` are coordinates.
    if accepts_similar_names and not any(map(is_number, names)):
        for place, (name, other) in enumerate(pairwise(names[:3])):
            if len(name) == len(other) and (name, other) != ("x", "y"):
                differences = [a + b for a, b in zip(name, other, strict=True) if a != b]
                if len(differences) == 1 and differences[0] in COUNTER_PAIRS:
                    return place, place + 1
    return None


def describe_format(names: Sequence[str], source: int, target: int) -> str:
    """Return the description of a list of edges, for messages."""
    if not names:
        return "a list of edges"
    return f"a list of edges between the columns {names[source]!r} and {names[target]!r}"


def _is_node_table(names: Sequence[str]) -> bool:
    """Return whether column names belong to a table of nodes, such as `id, label` or `station_id, lat, lon`."""
    if len(names) < 2 or names[1].lower() not in NODE_TABLE:
        return False
    first = names[0].lower()
    return first in ID_COLUMN_NAMES or not NODE_WORDS.sub("", first)


def _has_relations_in_middle(rows: Cells) -> bool:
    """Return whether the rows are like `Ann knows Bob`: a node, the type of the edge, and the other node."""
    first, second, third = ({cells[place] for cells in rows} for place in range(3))
    # A third column of numbers, or of dictionaries from networkx, has attributes of the edges.
    if all(cell.startswith("{") for cell in third) or are_numbers(third):
        return False
    if second & first:
        return False  # The middle column has nodes, because it shares names with the first.
    # Nodes usually occur at both ends of edges, and there are fewer types of edges than nodes and than rows.
    return bool(third & first) or len(second) < min(len(third), len(rows))


def may_be_node_pairs(rows: Cells) -> bool:
    """Return whether the first two cells of each row can be the nodes of an edge.

    They cannot if a column has fractional numbers, or if one column has only numbers and the other one has words.
    """
    first, second = ({cells[side] for cells in rows} for side in (0, 1))
    return not are_fractional(first) and not are_fractional(second) and are_numbers(first) == are_numbers(second)


def are_fractional(cells: Iterable[str]) -> bool:
    """Return whether all cells are numbers and some are not whole numbers, so that they cannot be node names."""
    numbers = [as_number(cell) for cell in cells]
    return not any(map(isnan, numbers)) and not all(number.is_integer() for number in numbers)


def are_numbers(cells: Iterable[str]) -> bool:
    """Return whether all cells are numbers other than NaN."""
    return all(map(is_number, cells))


def is_number(cell: str) -> bool:
    """Return whether a cell is a number other than NaN."""
    return not isnan(as_number(cell))
