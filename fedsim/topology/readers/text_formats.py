"""Readers for special text formats: METIS, Pajek, DIMACS, and those of Cytoscape, Gephi, yEd, UCINET and others.

Each reader takes the file's name, for messages, and its text. A node without an edge gets into the graph by being a key
of the argument `titles` of `graph_of_named_edges`.
"""

from __future__ import annotations

import csv
import re
from dataclasses import replace
from itertools import zip_longest
from operator import methodcaller

import numpy as np

from fedsim.errors import InputError
from fedsim.formats.text import TUPLE, split_names, split_row, with_quoted_tuples
from fedsim.topology.readers.listed import ListedGraph, graph_of_named_edges
from fedsim.topology.readers.matrices import NO_LINK, of_matrix

_GDF_DEFAULT = re.compile(r"\sdefault\s+['\"]?([^'\"]+)", re.IGNORECASE)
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
    edges = list[list[str]]()
    lines = list[int]()
    n_nodes = 0
    for number, line in enumerate(text.split("\n"), start=1):
        words = line.split()
        if len(words) == 2 and words[0].isdecimal():
            words.insert(0, "e")  # In files of the PACE challenges, edges have no letter.
        kind, *fields = words or [""]
        if kind == "p" and len(fields) > 2 and fields[1].isdecimal():
            n_nodes = int(fields[1])
        elif kind in ("e", "a"):
            if len(fields) < 2:
                raise InputError(f"{file}:{number}: two nodes are needed: {line!r}")
            edges.append(fields)
            lines.append(number)
    return graph_of_named_edges(file, _ends(edges), n_nodes, attributes=_weights(edges), lines=lines, form="DIMACS")


def metis(file: str, text: str) -> ListedGraph | None:
    """Read METIS: a header `nodes edges [flags [n_vertex_weights]]`, and then one line for each node.

    Line i belongs to node i, counted from 1: `[size] [vertex weights] neighbour [weight] neighbour [weight] ...`. The
    three digits of `flags` say whether there are sizes, vertex weights and edge weights. The result is None if the text
    has another format.

    Raises:
        InputError: the text is clearly meant as METIS, but an edge is listed at only one of its ends, or the number of
            edges differs from the header.
    """
    # An empty line is a node without neighbours. Such lines may be missing at the end of the file.
    content = "\n".join(line for line in text.split("\n") if not line.lstrip().startswith("%"))
    header, *node_lines = (line.split() for line in content.strip().split("\n"))
    if not 2 <= len(header) <= 4 or not all(field.isdecimal() for field in header):
        return None
    n_nodes, n_edges, *optional = map(int, header)
    flags = optional[0] if optional else 0
    n_vertex_weights = optional[1] if len(optional) > 1 else 1
    if not 0 < len(node_lines) <= n_nodes or flags > 111:
        return None
    n_sizes, has_vertex_weights, has_edge_weights = map(int, f"{flags:03d}")
    first_neighbour = n_sizes + (n_vertex_weights if has_vertex_weights else 0)
    stride = 2 if has_edge_weights else 1

    pairs = list[tuple[int, int]]()
    edges = list[list[str]]()  # Each edge is taken from the line of its lower node.
    for node, fields in enumerate(node_lines, start=1):
        if fields and (len(fields) - first_neighbour) % stride:
            return None
        for place in range(first_neighbour, len(fields), stride):
            name, *weight = fields[place : place + stride]
            if not (name.isdecimal() and 1 <= (neighbour := int(name)) <= n_nodes):
                return None
            pairs.append((node, neighbour))
            if node <= neighbour:
                edges.append([str(node), str(neighbour), *weight])

    has_both_directions = set(pairs) == {(v, u) for u, v in pairs}
    if has_both_directions and len(pairs) == 2 * n_edges:
        return graph_of_named_edges(
            file, _ends(edges), n_nodes, attributes=_weights(edges), directed=False, form="METIS"
        )
    # The edges are faulty. The text is still meant as METIS if it has flags, or if only the number of edges is wrong.
    if optional or (has_both_directions and len(node_lines) == n_nodes):
        n_listed = len({frozenset(pair) for pair in pairs})
        why = "METIS counts each edge once" if has_both_directions else "Each edge must be on the lines of both ends"
        raise InputError(f"{file}: its lines list {n_listed} edges, and the header says {n_edges}. {why}")
    return None  # The text may be a plain list of edges, whose first edge only looks like a header.


def pajek(file: str, text: str) -> ListedGraph:
    """Read a network of Pajek, also from a project file with partitions and vectors, which are ignored.

    The reader of networkx is not used, because it merges vertices with the same label and reads lists of neighbours as
    weights.

    Raises:
        InputError: the file contains no network, or several ones.
    """
    network = _Pajek()
    for number, line in enumerate(text.split("\n"), start=1):
        content = line.strip()
        if content and not content.startswith("%"):
            where = f"{file}:{number}"
            if fields := split_row(where, content, delimiter=None):
                network.read(fields, where, line)
    if network.n_nodes is None and not network.edges:
        raise InputError(f"{file}: no line *Vertices, so this is no network of Pajek")

    ends = _ends(network.edges)
    listed = graph_of_named_edges(file, ends, network.n_nodes or None, attributes=_weights(network.edges), form="Pajek")
    if network.section == "*matrix" and set(ends) == {(v, u) for u, v in ends}:
        # A symmetric matrix may stand for either kind of graph. Those in earlier sections simply count as directed.
        directed = None
    elif all(network.is_two_way):
        directed = False
    else:
        directed = None if any(network.is_two_way) else True
    titles = [network.title_by_node.get(str(name), name) for name in listed.ids]
    return replace(listed, titles=titles, directed=directed, two_way=np.array(network.is_two_way, dtype=bool))


class _Pajek:
    """The network in the lines of a Pajek file that have been read so far."""

    def __init__(self) -> None:
        self.section = ""
        self.n_nodes: int | None = None  # None before the line `*Vertices`
        self.title_by_node = dict[str, str]()
        self.edges = list[list[str]]()  # source, target and an optional weight
        self.is_two_way = list[bool]()
        # A project file may also hold data on the nodes, such as partitions. Their line `*Vertices` starts no network.
        self._is_network = True
        self._first_column_node = 1  # the node that the first column of a matrix stands for
        self._matrix_row = 0

    def read(self, fields: list[str], where: str, line: str) -> None:
        """Read the `fields` of the next line. Errors quote its place `where`, and the `line` itself."""
        if fields[0].startswith("*"):
            self._begin_section(fields, where)
        elif not self._is_network:
            return
        elif self.section == "*vertices":
            self.title_by_node[fields[0]] = fields[1] if len(fields) > 1 else fields[0]
        elif self.section in ("*edges", "*arcs"):
            # The number of a relation may precede the edge, as in `1: 4 5`.
            edge = fields[1:] if fields[0].endswith(":") else fields
            if len(edge) < 2:
                raise InputError(f"{where}: two nodes are needed: {line!r}")
            self._add(edge[:3])
        elif self.section in ("*edgeslist", "*arcslist"):
            # A minus sign means a negative edge, and is not part of a name.
            node, *neighbours = (field.removeprefix("-") for field in fields)
            for neighbour in neighbours:
                self._add([node, neighbour])
        elif self.section == "*matrix":
            self._matrix_row += 1
            for target, weight in enumerate(fields, start=self._first_column_node):
                if float(weight) != 0:
                    self._add([str(self._matrix_row), str(target), weight])

    def _begin_section(self, fields: list[str], where: str) -> None:
        """Start the section whose header, such as `*Vertices 12`, has these fields."""
        self.section = fields[0].lower()
        if self.section in ("*partition", "*vector", "*permutation", "*cluster", "*hierarchy"):
            self._is_network = False
        elif self.section == "*network":
            self._is_network = True
        elif self.section == "*vertices" and self._is_network:
            if self.n_nodes is not None:
                raise InputError(f"{where}: the file holds several networks. Save one of them as a .net file")
            sizes = [int(field) for field in fields[1:] if field.isdecimal()]
            self.n_nodes = sizes[0] if sizes else 0
            # `*Vertices 5 2` is a bipartite network: its matrix has the nodes 1 and 2 as rows, and 3 to 5 as columns.
            self._first_column_node = sizes[1] + 1 if len(sizes) > 1 else 1
        elif self.section == "*matrix":
            self._matrix_row = 0

    def _add(self, edge: list[str]) -> None:
        self.edges.append(edge)
        self.is_two_way.append(self.section.startswith("*edges"))


def tgf(file: str, text: str) -> ListedGraph:
    """Read the Trivial Graph Format of yEd: nodes with labels, a line `#`, and edges with labels."""
    # The added line break lets the search find a line `#` at the very start, too.
    node_section, _, edge_section = f"\n{text}".partition("\n#")
    edge_lines = edge_section.split("\n")[1:]  # without the rest of the line `#`
    nodes = [split_names(line, most=1) for line in node_section.split("\n") if line.strip()]  # name [label]
    edges = [split_names(line, most=2) for line in edge_lines if line.strip()]  # source target [label]
    if not edges or any(len(edge) < 2 for edge in edges):
        raise InputError(f"{file}: two nodes are needed on each line below the line '#'")
    titles = {name: label[0] if label else name for name, *label in nodes}
    attributes = _weights(edges, name="label")
    return graph_of_named_edges(file, _ends(edges), titles=titles, attributes=attributes, form="Trivial Graph Format")


def sif(file: str, text: str) -> ListedGraph | None:
    """Read SIF of Cytoscape: lines with a node, a relation and one or more other nodes.

    The result is None if a line has two cells, because then the text has another format.
    """
    split = methodcaller("split", "\t") if "\t" in text else split_names
    lines = [[cell.strip() for cell in split(line)] for line in text.split("\n") if line.strip()]
    if any(len(cells) == 2 for cells in lines):
        return None
    ends = [(cells[0], other) for cells in lines for other in cells[2:] if other]
    relations = [cells[1] for cells in lines for other in cells[2:] if other]
    lone_nodes = {cells[0]: cells[0] for cells in lines if len(cells) == 1}
    return graph_of_named_edges(file, ends, titles=lone_nodes, attributes={"interaction": relations}, form="SIF")


def gdf(file: str, text: str) -> ListedGraph:
    """Read GDF of GUESS and Gephi: two tables with headers such as `nodedef>name VARCHAR,label VARCHAR`."""
    titles = dict[str, str]()
    edges = list[dict[str, str]]()
    columns, defaults = list[str](), list[str]()
    section = ""
    for cells in _gdf_rows(text):
        if header := re.match(r"(nodedef|edgedef)>\s*", cells[0]):
            section = header[1]
            definitions = [cells[0][header.end() :], *cells[1:]]
            columns = [definition.split()[0].lower() if definition else "" for definition in definitions]
            defaults = [match[1] if (match := _GDF_DEFAULT.search(one)) else "" for one in definitions]
            continue
        filled = (cell or default for cell, default in zip_longest(cells, defaults, fillvalue=""))
        record = dict(zip(columns, filled, strict=False))
        if section == "nodedef":
            titles[cells[0]] = record.get("label") or cells[0]
        else:
            edges.append(record)

    if not edges or not all(edge.get("node1") and edge.get("node2") for edge in edges):
        raise InputError(f"{file}: a line 'edgedef>node1,node2' and edges below it are needed")
    ends = [(edge["node1"], edge["node2"]) for edge in edges]
    attribute_names = [name for name in edges[0] if name not in ("node1", "node2")]
    attributes = {name: [edge.get(name) or None for edge in edges] for name in attribute_names}
    return graph_of_named_edges(file, ends, titles=titles, attributes=attributes, form="GDF")


def _gdf_rows(text: str) -> list[list[str]]:
    """Return the cells of each row that is not empty, without their quotes. A quoted cell may contain commas."""

    # GDF has single and double quotes, but the CSV reader accepts only one kind. So single-quoted cells get double
    # quotes in addition. The reader removes the double quotes, and `strip("'")` then removes the single ones.
    def in_double_quotes(cell: re.Match[str]) -> str:
        if cell["single_quoted"] is None:
            return cell[0]
        return '"' + cell["single_quoted"].replace('"', '""') + '"'

    lines = _GDF_QUOTED_CELL.sub(in_double_quotes, text).split("\n")
    reader = csv.reader(map(with_quoted_tuples, lines), skipinitialspace=True)
    rows = ([cell.strip().strip("'") for cell in row] for row in reader)
    return [cells for cells in rows if any(cells)]


def vna(file: str, text: str) -> ListedGraph:
    """Read VNA of NetDraw: below `*tie data`, a line of column names, and lines with two nodes and tie strengths.

    A tie is an edge. The optional section `*node data` lists nodes, with their names in the first column.
    """
    heading = ""
    sections = dict[str, list[list[str]]]()
    for number, line in enumerate(text.split("\n"), start=1):
        if line.strip().startswith("*"):
            heading = " ".join(line.lower().split())
        elif line.strip():
            sections.setdefault(heading, []).append(split_row(f"{file}:{number}", line.strip(), None))

    names, *ties = sections.get("*tie data", [[]])
    if not ties or any(len(tie) < 2 for tie in ties):
        raise InputError(f"{file}: a line '*tie data' and two nodes on each line below it are needed")
    columns = {name: _padded_column(ties, place) for place, name in enumerate(names)}
    attributes = dict(list(columns.items())[2:])
    nodes = {row[0]: row[0] for row in sections.get("*node data", [])[1:]}
    return graph_of_named_edges(file, _ends(ties), titles=nodes, attributes=attributes, form="VNA")


def dl(file: str, text: str) -> ListedGraph:
    """Read DL of UCINET: `n=4 format=fullmatrix`, labels, and after `data:` a matrix, edges or neighbours.

    Raises:
        InputError: the data have another format than these three.
    """
    head, *data = re.split(r"\bdata\s*:", text, maxsplit=1, flags=re.IGNORECASE)
    settings = {key.lower(): value.lower() for key, value in re.findall(r"(\w+)\s*=\s*(\w+)", head)}
    form = settings.get("format", "fullmatrix")
    n = int(settings.get("n", "0"))
    are_labels_embedded = re.search(r"\blabels\s+embedded\b", head, flags=re.IGNORECASE)
    label_list = re.search(r"\blabels\s*:(.*)", head, flags=re.IGNORECASE | re.DOTALL)
    labels = []
    if label_list and not are_labels_embedded:
        labels = [name.strip('"') for name in re.findall(rf'"[^"]*"|{TUPLE}|[^\s,"]+', label_list[1])]
    lines = [split_row(file, line.strip(), delimiter=None) for line in "".join(data).split("\n") if line.strip()]

    if form == "fullmatrix":
        if are_labels_embedded:  # in the first row and the first column
            labels = lines[0]
            lines = [cells[1:] for cells in lines[1:]]
        cells = [cell for line in lines for cell in line]  # A row may be broken across lines.
        if not n or len(cells) != n * n:
            raise InputError(f"{file}: {len(cells)} numbers follow 'data:', and {n} x {n} are needed")
        numbers = [0.0 if cell.lower() in NO_LINK else float(cell) for cell in cells]
        return replace(of_matrix(file, np.array(numbers).reshape(n, n)), titles=labels or None, form="UCINET DL")

    if form == "edgelist1":  # two nodes and an optional weight
        attributes = _weights(lines)
        lines = [cells[:2] for cells in lines]
    elif form == "nodelist1":  # a node and all its neighbours
        attributes = {}
    else:
        raise InputError(f"{file}: format={form} of UCINET is not supported. Save the matrix as CSV")
    ends = [(nodes[0], neighbour) for nodes in lines for neighbour in nodes[1:]]
    # The edges name the nodes by their numbers, or by their labels.
    titles = {str(number): label for number, label in enumerate(labels, start=1)}
    if not all(end in titles for pair in ends for end in pair):
        titles = {label: label for label in labels}
    return graph_of_named_edges(file, ends, n or None, titles=titles, attributes=attributes, form="UCINET DL")


def lgl(file: str, text: str) -> ListedGraph:
    """Read LGL of igraph: a line `# node`, and below it the neighbours of this node, optionally with weights."""
    node = ""
    headed_nodes = set[str]()
    edges = list[list[str]]()
    for number, line in enumerate(text.split("\n"), start=1):
        fields = split_names(line)
        if not fields:
            continue
        if fields[0] == "#" and len(fields) == 2:
            node = fields[1]
            headed_nodes.add(node)
        elif node and len(fields) <= 2:
            edges.append([node, *fields])
        else:
            raise InputError(f"{file}:{number}: a line '# node', or a neighbour and its weight, is needed: {line!r}")
    ends = _ends(edges)
    lone_nodes = {name: name for name in headed_nodes.difference(*ends)}
    return graph_of_named_edges(file, ends, titles=lone_nodes, attributes=_weights(edges), form="LGL")


def tntp(file: str, text: str) -> ListedGraph:
    """Read TNTP, the road networks of the Transportation Networks collection: a table `~ init_node term_node ...`.

    Raises:
        InputError: the file contains trips or flows instead of links.
    """
    _metadata, _, table = text.partition("<END OF METADATA>")
    table = table.replace(";", "")  # ends each line
    table = table.replace("~", "", 1)  # begins the line of column names
    names, *links = [split_names(line) for line in table.split("\n") if line.strip()] or [[]]
    # The second column is a link's target, which files call "term_node", "to" or "head".
    has_header = len(names) >= 2 and names[1].lower().startswith(("term", "to", "head"))
    if not has_header or any(len(link) < 2 for link in links):
        raise InputError(f"{file}: no line '~ init_node term_node'. Give the file of the network, NAME_net.tntp")
    attributes = {}
    # If names contain blanks, there are more names than columns, and they cannot be assigned.
    if all(len(link) == len(names) for link in links):
        attributes = {name: _padded_column(links, place) for place, name in enumerate(names[2:], start=2)}
    return graph_of_named_edges(file, _ends(links), attributes=attributes, form="TNTP")


def sndlib(file: str, text: str) -> ListedGraph:
    """Read the nodes and links of the native format of SNDlib, with the coordinates of the nodes."""
    section = r"^\s*(NODES|LINKS)\s*\(\s*\n(.*?)^\s*\)"  # from a line `NODES (` or `LINKS (` to a line `)`
    number = r"\s*([-+.\deE]+)\s*"
    node = rf"^\s*(\S+)\s*\({number}{number}\)"  # such as `Berlin ( 13.4 52.5 )`
    link = r"^\s*\S+\s*\(\s*(\S+)\s+(\S+)\s*\)"  # such as `L1 ( Berlin Hamburg ) ...`
    without_comments = re.sub(r"#.*", "", text)
    sections = dict(re.findall(section, without_comments, re.MULTILINE | re.DOTALL))
    coordinates = {name: (x, y) for name, x, y in re.findall(node, sections.get("NODES", ""), re.MULTILINE)}
    ends = re.findall(link, sections.get("LINKS", ""), re.MULTILINE)
    if not ends:
        raise InputError(f"{file}: no links are listed under 'LINKS ('")
    graph = graph_of_named_edges(file, ends, titles={name: name for name in coordinates}, form="SNDlib")
    if not all(str(name) in coordinates for name in graph.ids):
        return graph
    return replace(graph, layout=np.array([coordinates[str(name)] for name in graph.ids], dtype=np.float64))


def _ends(edges: list[list[str]]) -> list[tuple[str, str]]:
    """Return the two nodes of each row `source target ...`."""
    return [(edge[0], edge[1]) for edge in edges]


def _weights(edges: list[list[str]], name: str = "weight") -> dict[str, list[str | None]]:
    """Return the attributes of rows `source target [weight]`. If no row has a weight, there is no attribute."""
    weights = _padded_column(edges, 2)
    return {name: weights} if any(weights) else {}


def _padded_column(rows: list[list[str]], place: int) -> list[str | None]:
    """Return the cell at this place of each row, or None for a row that is too short."""
    return [row[place] if place < len(row) else None for row in rows]
