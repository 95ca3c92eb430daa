"""Readers for special text formats: METIS, Pajek, DIMACS, and those of Cytoscape, Gephi, yEd, UCINET and others."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from fedsim.errors import InputError
from fedsim.formats.text import split_row
from fedsim.topology.readers.listed import ListedGraph, graph_of_named_edges
from fedsim.topology.readers.matrices import NO_LINK, of_matrix

Lines = Iterator[tuple[int, list[str]]]

_GDF_QUOTED_CELL = re.compile(
    r"""
    (?<![^,\n]) [ \t]*  # the start of a cell
    (?:
        " (?: [^"] | "" )* "  # Single quotes inside double quotes are ordinary text.
        | (?P<single_quoted> ' (?: [^'\n] | '' | (?<=[\w\\])'(?![ \t]*,) )* ' )  # It may have apostrophes: 'Bob's'.
    )
    [ \t]* (?![^,\n])  # the end of the cell
    """,
    re.VERBOSE,
)


def dimacs(file: str, text: str) -> ListedGraph:
    """Read DIMACS: a line `p KIND nodes edges`, and edges in lines with `e` or `a`. Other lines are ignored."""
    ends = list[tuple[str, str]]()
    weights = list[str | None]()
    lines = list[int]()
    n_nodes = 0
    for line_number, line in enumerate(text.split("\n"), start=1):
        kind, fields = _dimacs_kind_and_fields(line)
        if kind == "p" and len(fields) > 2 and fields[1].isdecimal():
            n_nodes = int(fields[1])
        elif kind in ("e", "a"):
            if len(fields) < 2:
                raise InputError(f"{file}:{line_number}: two nodes are needed: {line!r}")
            ends.append((fields[0], fields[1]))
            weights.append(fields[2] if len(fields) > 2 else None)
            lines.append(line_number)
    return graph_of_named_edges(file, ends, n_nodes, attributes=_weight_attribute(weights), lines=lines, form="DIMACS")


def _dimacs_kind_and_fields(line: str) -> tuple[str, list[str]]:
    """Return the letter that starts a line, and the fields after it. An empty line has the kind ""."""
    words = line.split()
    if not words:
        return "", []
    if len(words) == 2 and words[0].isdecimal():
        # In files of the PACE challenges, edges have no letter.
        return "e", words
    return words[0], words[1:]


class _MetisHeader(NamedTuple):
    """The numbers in the first line of a METIS file. `flags` is None if the line has only two."""

    nodes: int
    edges: int
    flags: int | None = None
    vertex_weights: int = 1


def metis(file: str, text: str) -> ListedGraph | None:
    """Read METIS: a header `nodes edges`, and then one line with the neighbours of each node.

    The header may continue with `flags`, which announce sizes and weights. Return None if the text has another format.

    Raises:
        InputError: the text is clearly meant as METIS, but an edge is listed at only one of its ends, or the number of
            edges differs from the header.
    """
    lines = _metis_lines(text)
    head = _metis_header(lines)
    if head is None:
        return None
    node_lines = lines[1:]
    neighbours = _metis_neighbours(node_lines, head)
    if neighbours is None:
        return None
    pairs, weights = neighbours
    has_both_directions = {*pairs} == {(v, u) for u, v in pairs}
    if has_both_directions and len(pairs) == 2 * head.edges:
        return _metis_graph(file, head.nodes, pairs, weights)

    # The edges are faulty. Either of two signs shows that the text is still meant as METIS.
    header_has_flags = head.flags is not None
    is_only_edge_count_wrong = has_both_directions and len(node_lines) == head.nodes
    if header_has_flags or is_only_edge_count_wrong:
        n_listed = len({frozenset(pair) for pair in pairs})
        why = "METIS counts each edge once" if has_both_directions else "Each edge must be on the lines of both ends"
        raise InputError(f"{file}: its lines list {n_listed} edges, and the header says {head.edges}. {why}")
    return None  # The text may be a plain list of edges, whose first edge only looks like a header.


def _metis_graph(file: str, n_nodes: int, pairs: list[tuple[int, int]], weights: list[str | None]) -> ListedGraph:
    """Return the undirected graph of pairs that list each edge in both directions."""
    ends = [(str(u), str(v)) for u, v in pairs if u <= v]
    edge_weights = [weight for (u, v), weight in zip(pairs, weights, strict=True) if u <= v]
    return graph_of_named_edges(
        file, ends, n_nodes, attributes=_weight_attribute(edge_weights), directed=False, form="METIS"
    )


def _metis_lines(text: str) -> list[list[str]]:
    """Return the fields of all lines but comments. Empty lines between others belong to nodes without neighbours."""
    lines = [line.split() for line in text.split("\n") if not line.lstrip().startswith("%")]
    while lines and not lines[0]:
        del lines[0]
    while lines and not lines[-1]:
        lines.pop()
    return lines


def _metis_header(lines: Sequence[Sequence[str]]) -> _MetisHeader | None:
    """Read the first line as `nodes edges [flags [n_vertex_weights]]`. Return None if it is no such header.

    At most one line per node may follow. There can be fewer, since a node without neighbours has an empty line, which
    may be missing at the end of the file.
    """
    if not lines:
        return None
    first_line, *node_lines = lines
    if not 2 <= len(first_line) <= 4 or not all(field.isdecimal() for field in first_line):
        return None
    head = _MetisHeader(*map(int, first_line))
    return head if 0 < len(node_lines) <= head.nodes else None


def _metis_neighbours(
    lines: Sequence[Sequence[str]], head: _MetisHeader
) -> tuple[list[tuple[int, int]], list[str | None]] | None:
    """Return all pairs (node, neighbour) and their weights, or None if the lines do not fit the header.

    Line i belongs to node i, counted from 1: `[size] [vertex weights] neighbour [weight] neighbour [weight] ...`.
    """
    layout = _metis_line_layout(head)
    if layout is None:
        return None
    first_neighbour_place, has_edge_weights = layout
    fields_per_neighbour = 2 if has_edge_weights else 1
    pairs = list[tuple[int, int]]()
    weights = list[str | None]()
    for node, fields in enumerate(lines, start=1):
        if not fields:
            continue  # An empty line is a node without neighbours.
        n_edge_fields = len(fields) - first_neighbour_place
        if has_edge_weights and n_edge_fields % 2 == 1:
            return None  # Neighbours and weights must come in pairs.
        for place in range(first_neighbour_place, len(fields), fields_per_neighbour):
            neighbour = fields[place]
            if not (neighbour.isdecimal() and 1 <= int(neighbour) <= head.nodes):
                return None
            pairs.append((node, int(neighbour)))
            weights.append(fields[place + 1] if has_edge_weights else None)
    return pairs, weights


def _metis_line_layout(head: _MetisHeader) -> tuple[int, bool] | None:
    """Return the number of fields before a line's first neighbour, and whether a weight follows each neighbour.

    The header's flags are three digits, each 0 or 1: whether the lines have a size, vertex weights and edge weights.
    Return None for a number above 111.
    """
    flags = head.flags or 0
    if flags > 111:
        return None
    size_digit, vertex_weights_digit, edge_weights_digit = map(int, f"{flags:03d}")
    n_vertex_weights = head.vertex_weights if vertex_weights_digit else 0
    return size_digit + n_vertex_weights, bool(edge_weights_digit)


def _weight_attribute(weights: list[str | None]) -> dict[str, list[str | None]]:
    """Return the attributes of edges with these weights. A file without any weight has no attribute."""
    return {"weight": weights} if any(weights) else {}


class _Pajek:
    """The network in the lines of a Pajek file that have been read so far."""

    def __init__(self) -> None:
        self.section = ""
        self.n_networks = 0
        self.n_nodes = 0
        self.title_by_node = dict[str, str]()
        self.edges = list[tuple[str, str]]()
        self.weights = list[str | None]()
        self.is_two_way = list[bool]()
        # A project file may also hold data on the nodes, such as partitions. Their line `*Vertices` starts no network.
        self._is_network = True
        self._first_column_node = 1  # the node that the first column of a matrix stands for
        self._matrix_row = 0

    def begin_section(self, fields: list[str]) -> None:
        """Start the section whose header, such as `*Vertices 12`, has these fields."""
        self.section = fields[0].lower()
        if self.section in ("*partition", "*vector", "*permutation", "*cluster", "*hierarchy"):
            self._is_network = False
        elif self.section == "*network":
            self._is_network = True
        elif self.section == "*vertices" and self._is_network:
            self.n_networks += 1
            sizes = [int(field) for field in fields[1:] if field.isdecimal()]
            self.n_nodes = sizes[0] if sizes else 0
            # `*Vertices 5 2` is a bipartite network: its matrix has the nodes 1 and 2 as rows, and 3 to 5 as columns.
            is_bipartite = len(sizes) > 1
            self._first_column_node = sizes[1] + 1 if is_bipartite else 1
        elif self.section == "*matrix":
            self._matrix_row = 0

    def read(self, fields: list[str], where: str, line: str) -> None:
        """Read the `fields` of a line of the current section. Errors quote its place `where`, and the `line` itself."""
        if not self._is_network:
            return
        if self.section == "*vertices":
            self.title_by_node[fields[0]] = fields[1] if len(fields) > 1 else fields[0]
        elif self.section in ("*edges", "*arcs"):
            self._read_edge(fields, where, line)
        elif self.section in ("*edgeslist", "*arcslist"):
            self._read_neighbours(fields)
        elif self.section == "*matrix":
            self._read_matrix_row(fields)

    def _read_edge(self, fields: list[str], where: str, line: str) -> None:
        """Read two nodes and an optional weight. The number of a relation may precede them, as in `1: 4 5`."""
        if fields[0].endswith(":"):
            fields = fields[1:]
        if len(fields) < 2:
            raise InputError(f"{where}: two nodes are needed: {line!r}")
        self._add(*fields[:3])

    def _read_neighbours(self, fields: list[str]) -> None:
        """Read a node and its neighbours. A minus sign means a negative edge, and is not part of a name."""
        node, *neighbours = (field.removeprefix("-") for field in fields)
        for neighbour in neighbours:
            self._add(node, neighbour)

    def _read_matrix_row(self, weights: list[str]) -> None:
        """Read the next row of an adjacency matrix. Row i has the weights of the edges from node i, counted from 1."""
        self._matrix_row += 1
        for target, weight in enumerate(weights, start=self._first_column_node):
            if float(weight) != 0:
                self._add(str(self._matrix_row), str(target), weight)

    def _add(self, source: str, target: str, weight: str | None = None) -> None:
        self.edges.append((source, target))
        self.weights.append(weight)
        self.is_two_way.append(self.section.startswith("*edges"))

    def directed(self) -> bool | None:
        """Return True if all edges are directed, False if all are undirected, and None if the file leaves it open."""
        # A matrix does not declare directions. If each edge has a reverse, it may stand for either kind of graph.
        # Only the type of the last section is stored, so the edges of an earlier matrix simply count as directed.
        ends_with_matrix = self.section == "*matrix"
        if ends_with_matrix and {(v, u) for u, v in self.edges} == set(self.edges):
            return None
        if all(self.is_two_way):
            return False
        if any(self.is_two_way):
            return None  # The file has both directed and undirected edges.
        return True


def pajek(file: str, text: str) -> ListedGraph:
    """Read a network of Pajek, also from a project file with partitions and vectors, which are ignored.

    The reader of networkx is not used, because it merges vertices with the same label and reads lists of neighbours as
    weights.

    Raises:
        InputError: the file contains no network, or several ones.
    """
    network = _read_pajek_lines(file, text)  # raises the error for several networks
    edges = network.edges
    if network.n_networks == 0 and not edges:
        raise InputError(f"{file}: no line *Vertices, so this is no network of Pajek")
    stated_n_nodes = network.n_nodes or None  # None if the file states no count
    listed = graph_of_named_edges(
        file, edges, stated_n_nodes, attributes=_weight_attribute(network.weights), form="Pajek"
    )
    node_labels = [network.title_by_node.get(str(name), name) for name in listed.ids]
    return replace(
        listed, titles=node_labels, directed=network.directed(), two_way=np.array(network.is_two_way, dtype=bool)
    )


def _read_pajek_lines(file: str, text: str) -> _Pajek:
    """Read all lines of a Pajek file but its comments. A second network raises an InputError."""
    network = _Pajek()
    for number, line in enumerate(text.split("\n"), start=1):
        content = line.strip()
        if not content or content.startswith("%"):
            continue
        where = f"{file}:{number}"
        fields = split_row(where, content, delimiter=None)
        if not fields:
            continue
        if fields[0].startswith("*"):
            network.begin_section(fields)
        else:
            network.read(fields, where, line)
        if network.n_networks > 1:
            raise InputError(f"{where}: the file holds several networks. Save one of them as a .net file")
    return network


def tgf(file: str, text: str) -> ListedGraph:
    """Read the Trivial Graph Format of yEd: nodes with labels, a line `#`, and edges with labels."""
    # The added line break lets the search find a line `#` at the very start, too.
    node_section, _, edge_section = f"\n{text}".partition("\n#")
    edge_lines = edge_section.split("\n")[1:]  # without the rest of the line `#`
    nodes = [line.split(maxsplit=1) for line in node_section.split("\n") if line.strip()]  # name [label]
    edges = [line.split(maxsplit=2) for line in edge_lines if line.strip()]  # source target [label]
    if not edges or any(len(edge) < 2 for edge in edges):
        raise InputError(f"{file}: two nodes are needed on each line below the line '#'")
    titles = {name: label[0] if label else name for name, *label in nodes}
    edge_labels = _padded_column(edges, place=2)
    return graph_of_named_edges(
        file,
        [(edge[0], edge[1]) for edge in edges],
        titles=titles,
        attributes={"label": edge_labels} if any(edge_labels) else {},
        form="Trivial Graph Format",
    )


def sif(file: str, text: str) -> ListedGraph | None:
    """Read SIF of Cytoscape: lines with a node, a relation and one or more other nodes.

    The result is None if a line has two cells, because then the text has another format.
    """
    delimiter = "\t" if "\t" in text else None
    lines = [[cell.strip() for cell in line.split(delimiter)] for line in text.split("\n") if line.strip()]
    if any(len(cells) == 2 for cells in lines):
        return None
    ends = [(cells[0], other) for cells in lines for other in cells[2:] if other]
    relations = [cells[1] for cells in lines for other in cells[2:] if other]
    nodes_listed_alone = [cells[0] for cells in lines if len(cells) == 1]
    return _graph_of_nodes_and_edges(file, nodes_listed_alone, ends, attributes={"interaction": relations}, form="SIF")


def _graph_of_nodes_and_edges(
    file: str, nodes: Iterable[str], ends: Sequence[tuple[str, str]], **more: Any
) -> ListedGraph:
    """Return the graph of the edges `ends`. It also contains all `nodes`, even those without an edge.

    `more` has further fields of the result.
    """
    # `titles` maps nodes to the names that are displayed. `graph_of_named_edges` adds all its keys to the graph.
    return graph_of_named_edges(file, ends, titles={name: name for name in nodes}, **more)


def gdf(file: str, text: str) -> ListedGraph:
    """Read GDF, the tables of nodes and edges that GUESS and Gephi write."""
    label_by_node_id, edges = _gdf_tables(text)
    if not edges or not {"node1", "node2"} <= edges[0].keys():
        raise InputError(f"{file}: a line 'edgedef>node1,node2' and edges below it are needed")
    node_pairs = [(edge["node1"], edge["node2"]) for edge in edges]
    attribute_names = [name for name in edges[0] if name not in ("node1", "node2")]
    attributes = {name: [edge.get(name) or None for edge in edges] for name in attribute_names}
    return graph_of_named_edges(file, node_pairs, titles=label_by_node_id, attributes=attributes, form="GDF")


def _gdf_tables(text: str) -> tuple[dict[str, str], list[dict[str, str]]]:
    """Return the two tables of a GDF file: the label of each node by its name, and each edge as `{column: cell}`."""
    label_by_node = dict[str, str]()
    edges = list[dict[str, str]]()
    column_names = list[str]()
    section = ""
    for cells in _gdf_rows(text):
        if header := _gdf_header(cells):
            section, column_names = header
            continue
        record = dict(zip(column_names, cells, strict=False))
        if section == "nodedef":
            node = cells[0]
            label_by_node[node] = record.get("label") or node
        else:
            edges.append(record)
    return label_by_node, edges


def _gdf_rows(text: str) -> list[list[str]]:
    """Return the cells of each row that is not empty, without their quotes. A quoted cell may contain commas."""
    # GDF has single and double quotes, but the CSV reader accepts only one kind. So single-quoted cells get double
    # quotes in addition. The reader removes the double quotes, and `strip("'")` then removes the single ones.
    lines = _GDF_QUOTED_CELL.sub(_in_double_quotes, text).split("\n")
    rows = ([cell.strip().strip("'") for cell in row] for row in csv.reader(lines, skipinitialspace=True))
    return [cells for cells in rows if any(cells)]


def _in_double_quotes(quoted_cell: re.Match[str]) -> str:
    """Put double quotes around a single-quoted cell: `'a, b'` becomes `"'a, b'"`. A double-quoted cell is unchanged."""
    text_with_single_quotes = quoted_cell["single_quoted"]
    if text_with_single_quotes is None:
        return quoted_cell[0]
    escaped_text = text_with_single_quotes.replace('"', '""')  # CSV writes a double quote inside a cell twice.
    return f'"{escaped_text}"'


def _gdf_header(cells: list[str]) -> tuple[str, list[str]] | None:
    """Return the section and the column names if this row starts a table, and otherwise None.

    For example, `nodedef>name VARCHAR,label VARCHAR` gives `("nodedef", ["name", "label"])`.
    """
    prefix = re.match(r"(nodedef|edgedef)>\s*", cells[0])
    if prefix is None:
        return None
    definitions = [cells[0][prefix.end() :], *cells[1:]]
    return prefix[1], [definition.split()[0].lower() if definition else "" for definition in definitions]


def vna(file: str, text: str) -> ListedGraph:
    """Read VNA of NetDraw: below `*tie data`, a line of column names, and lines with two nodes and tie strengths.

    A tie is an edge. The optional section `*node data` lists nodes, with their names in the first column.
    """
    sections = _vna_sections(file, text)
    tie_rows = sections.get("*tie data", [])
    ties = tie_rows[1:]  # The first row of a section has its column names.
    if not ties or any(len(tie) < 2 for tie in ties):
        raise InputError(f"{file}: a line '*tie data' and two nodes on each line below it are needed")
    column_by_name = {name: _padded_column(ties, place) for place, name in enumerate(tie_rows[0])}
    attribute_names = list(column_by_name)[2:]  # The first two columns are the nodes.
    attributes = {name: column_by_name[name] for name in attribute_names}
    nodes = [row[0] for row in sections.get("*node data", [])[1:]]
    ends = [(tie[0], tie[1]) for tie in ties]
    return _graph_of_nodes_and_edges(file, nodes, ends, attributes=attributes, form="VNA")


def _vna_sections(file: str, text: str) -> dict[str, list[list[str]]]:
    """Return the rows of each section of a VNA file, by its heading in lower case, such as `*tie data`."""
    heading = ""
    sections = dict[str, list[list[str]]]()
    for number, line in enumerate(text.split("\n"), start=1):
        if line.strip().startswith("*"):
            heading = " ".join(line.lower().split())
        elif line.strip():
            sections.setdefault(heading, []).append(split_row(f"{file}:{number}", line.strip(), None))
    return sections


def _padded_column(rows: list[list[str]], place: int) -> list[str | None]:
    """Return the cell at this place of each row, or None for a row that is too short."""
    return [row[place] if place < len(row) else None for row in rows]


def dl(file: str, text: str) -> ListedGraph:
    """Read DL of UCINET: `n=4 format=fullmatrix`, labels, and after `data:` a matrix, edges or neighbours.

    Raises:
        InputError: the data have another format than these three.
    """
    head, data = _dl_head_and_data(text)
    settings = {key.lower(): value.lower() for key, value in re.findall(r"(\w+)\s*=\s*(\w+)", head)}
    form = settings.get("format", "fullmatrix")
    n_nodes = int(settings.get("n", "0"))
    labels_are_in_data = re.search(r"\blabels\s+embedded\b", head, flags=re.IGNORECASE) is not None
    labels = [] if labels_are_in_data else _dl_labels(head)
    lines = [split_row(file, line.strip(), delimiter=None) for line in data.split("\n") if line.strip()]

    if form in ("edgelist1", "nodelist1"):
        return _dl_list(file, lines, n_nodes, labels, is_edge_list=form == "edgelist1")
    if form != "fullmatrix":
        raise InputError(f"{file}: format={form} of UCINET is not supported. Save the matrix as CSV")
    if labels_are_in_data:
        # The first row and the first column have the labels.
        return _dl_matrix(file, [cells[1:] for cells in lines[1:]], n_nodes, names=lines[0])
    return _dl_matrix(file, lines, n_nodes, names=labels)


def _dl_head_and_data(text: str) -> tuple[str, str]:
    """Return the text before and after `data:`. Without this word, all of the text is the head."""
    marker = re.search(r"\bdata\s*:", text, flags=re.IGNORECASE)
    if marker is None:
        return text, ""
    return text[: marker.start()], text[marker.end() :]


def _dl_labels(head: str) -> list[str]:
    """Return the names after `labels:` in the head of a DL file. They may be quoted, or separated by commas."""
    labels = re.search(r"\blabels\s*:(.*)", head, flags=re.IGNORECASE | re.DOTALL)
    if labels is None:
        return []
    return [name.strip('"') for name in re.findall(r'"[^"]*"|[^\s,"]+', labels[1])]


def _dl_matrix(file: str, lines: list[list[str]], n: int, names: list[str]) -> ListedGraph:
    """Return the graph of an n x n matrix, whose rows may be broken across lines."""
    cells = [cell for line in lines for cell in line]
    if not n or len(cells) != n * n:
        raise InputError(f"{file}: {len(cells)} numbers follow 'data:', and {n} x {n} are needed")
    numbers = [0.0 if cell.lower() in NO_LINK else float(cell) for cell in cells]
    listed = of_matrix(file, np.array(numbers).reshape(n, n))
    return replace(listed, titles=names or None, form="UCINET DL")


def _dl_list(file: str, lines: list[list[str]], n: int, labels: list[str], is_edge_list: bool) -> ListedGraph:
    """Return the graph of a DL file whose data are lists. Its head gives `n` nodes (0: unknown) and their `labels`.

    In an edge list, each line has two nodes and an optional weight. Otherwise, it has a node and all its neighbours.
    """
    if is_edge_list:
        weight_column = 2
        weights = _padded_column(lines, weight_column)
        node_lists = [cells[:weight_column] for cells in lines]
    else:
        weights = []
        node_lists = lines
    edges = [(nodes[0], neighbour) for nodes in node_lists for neighbour in nodes[1:]]
    label_by_node = _labels_by_reference(labels, edges) if labels else None
    stated_n_nodes = n or None
    return graph_of_named_edges(
        file, edges, stated_n_nodes, titles=label_by_node, attributes=_weight_attribute(weights), form="UCINET DL"
    )


def _labels_by_reference(labels: list[str], ends: list[tuple[str, str]]) -> dict[str, str]:
    """Map the node names that the edges `ends` use to the `labels`.

    For the labels A and B, this is `{"1": "A", "2": "B"}` if the edges use numbers, and else `{"A": "A", "B": "B"}`.
    """
    by_number = {str(number): label for number, label in enumerate(labels, start=1)}
    uses_numbers = all(end in by_number for pair in ends for end in pair)
    return by_number if uses_numbers else {label: label for label in labels}


def lgl(file: str, text: str) -> ListedGraph:
    """Read LGL of igraph: a line `# node`, and below it the neighbours of this node, optionally with weights."""
    node = ""
    headed_nodes = set[str]()
    ends = list[tuple[str, str]]()
    weights = list[str | None]()
    for number, line in enumerate(text.split("\n"), start=1):
        fields = line.split()
        if not fields:
            continue
        if fields[0] == "#" and len(fields) == 2:
            node = fields[1]
            headed_nodes.add(node)
        elif node and len(fields) <= 2:  # a neighbour of the latest node, and an optional weight
            ends.append((node, fields[0]))
            weights.append(fields[1] if len(fields) > 1 else None)
        else:
            raise InputError(f"{file}:{number}: a line '# node', or a neighbour and its weight, is needed: {line!r}")
    nodes_without_edges = headed_nodes.difference(*ends)
    titles = {name: name for name in nodes_without_edges}  # A title adds its node to the graph.
    return graph_of_named_edges(file, ends, titles=titles, attributes=_weight_attribute(weights), form="LGL")


def tntp(file: str, text: str) -> ListedGraph:
    """Read TNTP, the road networks of the Transportation Networks collection: a table `~ init_node term_node ...`.

    Raises:
        InputError: the file contains trips or flows instead of links.
    """
    _metadata, _, table = text.partition("<END OF METADATA>")
    table = table.replace(";", "")  # ends each line
    table = table.replace("~", "", 1)  # begins the line of column names
    rows = [line.split() for line in table.split("\n") if line.strip()]
    names = rows[0] if rows else []
    links = rows[1:]
    # The second column is a link's target, which files call "term_node", "to" or "head".
    has_header = len(names) >= 2 and names[1].lower().startswith(("term", "to", "head"))
    if not has_header or any(len(link) < 2 for link in links):
        raise InputError(f"{file}: no line '~ init_node term_node'. Give the file of the network, NAME_net.tntp")
    ends = [(link[0], link[1]) for link in links]
    return graph_of_named_edges(file, ends, attributes=_tntp_attributes(names, links), form="TNTP")


def _tntp_attributes(names: list[str], links: list[list[str]]) -> dict[str, list[str]]:
    """Return the columns after the two nodes, by name.

    Return none of them if the numbers of names and columns differ, as happens when names contain blanks.
    """
    if any(len(link) != len(names) for link in links):
        return {}
    return {name: [link[place] for link in links] for place, name in enumerate(names[2:], start=2)}


def sndlib(file: str, text: str) -> ListedGraph:
    """Read the nodes and links of the native format of SNDlib, with the coordinates of the nodes."""
    nodes, links = _sndlib_nodes_and_links(text)
    if not links:
        raise InputError(f"{file}: no links are listed under 'LINKS ('")
    coordinates: Mapping[str, Sequence[str]] = {name: [x, y] for name, x, y in nodes}
    ends = [(source, target) for _link_name, source, target in links]
    graph = _graph_of_nodes_and_edges(file, coordinates.keys(), ends, form="SNDlib")
    if not all(str(name) in coordinates for name in graph.ids):
        return graph
    return replace(graph, layout=np.array([coordinates[str(name)] for name in graph.ids], dtype=np.float64))


def _sndlib_nodes_and_links(text: str) -> tuple[list[tuple[str, str, str]], list[tuple[str, str, str]]]:
    """Return the nodes as (name, x, y), and the links as (name, source, target)."""
    section_pattern = r"^\s*(NODES|LINKS)\s*\(\s*\n(.*?)^\s*\)"  # from a line `NODES (` or `LINKS (` to a line `)`
    number_pattern = r"\s*([-+.\deE]+)\s*"
    node_pattern = rf"^\s*(\S+)\s*\({number_pattern}{number_pattern}\)"  # such as `Berlin ( 13.4 52.5 )`
    link_pattern = r"^\s*(\S+)\s*\(\s*(\S+)\s+(\S+)\s*\)"  # such as `L1 ( Berlin Hamburg ) ...`
    without_comments = re.sub(r"#.*", "", text)
    text_by_section = dict(re.findall(section_pattern, without_comments, re.MULTILINE | re.DOTALL))
    nodes = re.findall(node_pattern, text_by_section.get("NODES", ""), re.MULTILINE)
    links = re.findall(link_pattern, text_by_section.get("LINKS", ""), re.MULTILINE)
    return nodes, links
