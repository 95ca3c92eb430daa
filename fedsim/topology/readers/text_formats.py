"""Readers for special text formats: METIS, Pajek, DIMACS, and those of Cytoscape, Gephi, yEd, UCINET and others."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from fedsim.errors import InputError
from fedsim.formats.text import split_row
from fedsim.topology.readers.listed import ListedGraph, of_names
from fedsim.topology.readers.matrices import NO_LINK, of_matrix

Lines = Iterator[tuple[int, list[str]]]


def dimacs(file: str, text: str) -> ListedGraph:
    """Read DIMACS: a line `p KIND nodes edges`, and edges in lines with `e` or `a`. Other lines are ignored."""
    ends = list[tuple[str, str]]()
    weights = list[str | None]()
    lines = list[int]()
    nodes = 0
    for number, line in enumerate(text.split("\n"), start=1):
        kind, *fields = line.split() or [""]
        if kind == "p" and len(fields) > 2 and fields[1].isdecimal():
            nodes = int(fields[1])
        if kind.isdecimal() and len(fields) == 1:
            # In files of the PACE challenges, edges have no letter.
            kind, fields = "e", [kind, *fields]
        if kind in ("e", "a"):
            if len(fields) < 2:
                raise InputError(f"{file}:{number}: two nodes are needed: {line!r}")
            ends.append((fields[0], fields[1]))
            weights.append(fields[2] if len(fields) > 2 else None)
            lines.append(number)
    weighted = {"weight": weights} if any(weights) else {}
    return of_names(file, ends, nodes, attributes=weighted, lines=lines, form="DIMACS")


def metis(file: str, text: str) -> ListedGraph | None:
    """Read METIS: a header `nodes edges`, and then one line with the neighbours of each node.

    The header may have a third number with up to three digits (whether there are vertex sizes, vertex weights and edge
    weights), and the number of vertex weights. The result is None if the text has another format.

    Raises:
        InputError: there is a line for each node, but the neighbours do not form an undirected graph with the number of
            edges in the header.
    """
    lines = [line.split() for line in text.split("\n") if not line.lstrip().startswith("%")]
    while lines and not lines[0]:
        del lines[0]
    while lines and not lines[-1]:
        lines.pop()
    if lines:
        head = [int(field) for field in lines[0] if field.isdecimal()]
    else:
        head = []
    if not 2 <= len(head) <= 4 or len(head) < len(lines[0]) or not 0 < len(lines) - 1 <= head[0]:
        return None
    nodes, edges, flags, count = [*head, *(0, 1)[len(head) - 2 :]]
    skip = flags // 100 % 10 + (count if flags // 10 % 10 else 0)
    step = 2 if flags % 10 else 1
    if any((len(fields) - skip) % step for fields in lines[1:] if fields) or flags > 111:
        return None
    ends = [(node, end) for node, fields in enumerate(lines[1:], start=1) for end in fields[skip::step]]
    if step == 2:
        weights = [weight for fields in lines[1:] for weight in fields[skip + 1 :: step]]
    else:
        weights = []
    if not all(end.isdecimal() and 1 <= int(end) <= nodes for _, end in ends):
        return None
    pairs = [(node, int(end)) for node, end in ends]
    mutual = {*pairs} == {(v, u) for u, v in pairs}
    if len(pairs) != 2 * edges or not mutual:
        if len(head) < 3 and (len(lines) - 1 < nodes or not mutual):
            return None
        found = len({(min(pair), max(pair)) for pair in pairs})
        if mutual:
            why = "METIS counts each edge once"
        else:
            why = "Each edge must be on the lines of both ends"
        raise InputError(f"{file}: its lines list {found} edges, and the header says {edges}. {why}")
    once = [place for place, (u, v) in enumerate(pairs) if u <= v]
    if weights:
        weighted = {"weight": [weights[place] for place in once]}
    else:
        weighted = {}
    named = [(str(pairs[place][0]), str(pairs[place][1])) for place in once]
    return of_names(file, named, nodes, attributes=weighted, directed=False, form="METIS")


def pajek(file: str, text: str) -> ListedGraph:
    """Read a network of Pajek, also from a project file with partitions and vectors, which are ignored.

    The reader of networkx is not used, because it merges vertices with the same label and reads lists of neighbours as
    weights.

    Raises:
        InputError: the file contains no network, or several ones.
    """
    section = ""
    nodes = 0
    first = 0
    networks = 0
    titles = dict[str, str]()
    ends = list[tuple[str, str]]()
    weights = list[str | None]()
    both = list[bool]()
    row = 0
    of_network = True
    for number, line in enumerate(text.split("\n"), start=1):
        bare = line.strip()
        if bare and bare[0] != "%":
            fields = split_row(f"{file}:{number}", bare, None)
        else:
            fields = []
        if fields and fields[0].startswith("*"):
            section = fields[0].lower()
            if section in ("*partition", "*vector", "*permutation", "*cluster", "*hierarchy"):
                of_network = False
            elif section == "*network":
                of_network = True
            elif section == "*vertices" and of_network:
                networks += 1
                sizes = [int(field) for field in fields[1:] if field.isdecimal()]
                nodes = sizes[0] if sizes else 0
                first = sizes[1] if len(sizes) > 1 else 0
            elif section == "*matrix":
                row = 0
            if networks > 1:
                raise InputError(f"{file}:{number}: the file holds several networks. Save one of them as a .net file")
        elif not fields or not of_network:
            continue
        elif section == "*vertices":
            titles[fields[0]] = fields[1] if len(fields) > 1 else fields[0]
        elif section in ("*edges", "*arcs"):
            # The number of a relation may precede the edge, as in `1: 4 5`.
            fields = fields[1:] if fields[0].endswith(":") else fields
            if len(fields) < 2:
                raise InputError(f"{file}:{number}: two nodes are needed: {line!r}")
            ends.append((fields[0], fields[1]))
            weights.append(fields[2] if len(fields) > 2 else None)
            both.append(section == "*edges")
        elif section in ("*edgeslist", "*arcslist"):
            # A minus sign means a negative edge, and is not part of the node's name.
            fields = [field.removeprefix("-") for field in fields]
            ends += [(fields[0], other) for other in fields[1:]]
            weights += [None] * (len(fields) - 1)
            both += [section == "*edgeslist"] * (len(fields) - 1)
        elif section == "*matrix":
            row += 1
            # In a two-mode network, the columns are the nodes of the second type.
            there = [(str(column), weight) for column, weight in enumerate(fields, start=first + 1) if float(weight)]
            ends += [(str(row), column) for column, _ in there]
            weights += [weight for _, weight in there]
            both += [False] * len(there)
    if not networks and not ends:
        raise InputError(f"{file}: no line *Vertices, so this is no network of Pajek")
    found = of_names(file, ends, nodes or None, attributes={"weight": weights} if any(weights) else {}, form="Pajek")
    directed = not all(both) if all(both) or not any(both) else None
    if section == "*matrix" and {(v, u) for u, v in ends} == {*ends}:
        directed = None
    return replace(
        found,
        titles=[titles.get(str(name), name) for name in found.ids],
        directed=directed,
        two_way=np.array(both, dtype=bool),
    )


def tgf(file: str, text: str) -> ListedGraph:
    """Read the Trivial Graph Format of yEd: nodes with labels, a line `#`, and edges with labels."""
    above, _, below = text.partition("\n#")
    nodes = [line.split(maxsplit=1) for line in above.split("\n") if line.strip()]
    edges = [line.split(maxsplit=2) for line in below.split("\n")[1:] if line.strip()]
    if text.startswith("#"):
        nodes = []
        edges = [line.split(maxsplit=2) for line in text.split("\n")[1:] if line.strip()]
    if not edges or any(len(edge) < 2 for edge in edges):
        raise InputError(f"{file}: two nodes are needed on each line below the line '#'")
    titles = {node[0]: " ".join(node[1:]) or node[0] for node in nodes}
    labels = {"label": [edge[2] if len(edge) > 2 else None for edge in edges]}
    return of_names(
        file,
        [(edge[0], edge[1]) for edge in edges],
        titles=titles,
        attributes=labels if any(labels["label"]) else {},
        form="Trivial Graph Format",
    )


def sif(file: str, text: str) -> ListedGraph | None:
    """Read SIF of Cytoscape: lines with a node, a relation and one or more other nodes.

    The result is None if a line has two cells, because then the text has another format.
    """
    between = "\t" if "\t" in text else None
    lines = [[cell.strip() for cell in line.split(between)] for line in text.split("\n") if line.strip()]
    if any(len(cells) == 2 for cells in lines):
        return None
    ends = [(cells[0], other) for cells in lines for other in cells[2:] if other]
    kinds = [cells[1] for cells in lines for other in cells[2:] if other]
    alone = {cells[0]: cells[0] for cells in lines if len(cells) == 1}
    return of_names(file, ends, titles=alone, attributes={"interaction": kinds}, form="SIF")


def gdf(file: str, text: str) -> ListedGraph:
    """Read GDF, the tables of nodes and edges that GUESS and Gephi write."""
    nodes = dict[str, str]()
    edges = list[dict[str, str]]()
    columns = list[str]()
    part = ""
    for row in csv.reader(text.split("\n"), quotechar='"', skipinitialspace=True):
        cells = [cell.strip().strip("'") for cell in row]
        if not any(cells):
            continue
        if mark := re.match(r"(nodedef|edgedef)>\s*", cells[0]):
            part = mark[1]
            cells[0] = cells[0][mark.end() :]
            columns = [cell.split()[0].lower() if cell else "" for cell in cells]
            continue
        record = dict(zip(columns, cells, strict=False))
        if part == "nodedef":
            nodes[cells[0]] = record.get("label") or cells[0]
        else:
            edges.append(record)
    if not edges or not {"node1", "node2"} <= edges[0].keys():
        raise InputError(f"{file}: a line 'edgedef>node1,node2' and edges below it are needed")
    others = [name for name in edges[0] if name not in ("node1", "node2")]
    return of_names(
        file,
        [(edge["node1"], edge["node2"]) for edge in edges],
        titles=nodes,
        attributes={name: [edge.get(name) or None for edge in edges] for name in others},
        form="GDF",
    )


def vna(file: str, text: str) -> ListedGraph:
    """Read VNA of NetDraw: below `*tie data`, a line of column names, and lines with two nodes and tie strengths."""
    part = ""
    tables = dict[str, list[list[str]]]()
    for number, line in enumerate(text.split("\n"), start=1):
        if line.strip().startswith("*"):
            part = " ".join(line.lower().split())
        elif line.strip():
            tables.setdefault(part, []).append(split_row(f"{file}:{number}", line.strip(), None))
    names, *ties = tables.get("*tie data") or [[]]
    if not ties or any(len(tie) < 2 for tie in ties):
        raise InputError(f"{file}: a line '*tie data' and two nodes on each line below it are needed")
    nodes = {row[0]: row[0] for row in tables.get("*node data", [[]])[1:]}
    others = {name: [tie[place] if place < len(tie) else None for tie in ties] for place, name in enumerate(names)}
    attributes = {name: values for name, values in [*others.items()][2:]}
    return of_names(file, [(tie[0], tie[1]) for tie in ties], titles=nodes, attributes=attributes, form="VNA")


def dl(file: str, text: str) -> ListedGraph:
    """Read DL of UCINET: `n=4 format=fullmatrix`, labels, and after `data:` a matrix, edges or neighbours.

    Raises:
        InputError: the data have another format than these three.
    """
    head, *after = re.split(r"\bdata\s*:", text, maxsplit=1, flags=re.IGNORECASE)
    data = "".join(after)
    said = {key.lower(): value.lower() for key, value in re.findall(r"(\w+)\s*=\s*(\w+)", head)}
    form = said.get("format", "fullmatrix")
    n = int(said.get("n", "0"))
    embedded = re.search(r"\blabels\s+embedded\b", head, flags=re.IGNORECASE) is not None
    labels = re.search(r"\blabels\s*:(.*)", head, flags=re.IGNORECASE | re.DOTALL)
    if embedded or not labels:
        names = []
    else:
        names = [one.strip('"') for one in re.findall(r'"[^"]*"|[^\s,"]+', labels[1])]
    lines = [split_row(file, line.strip(), None) for line in data.split("\n") if line.strip()]
    if form == "fullmatrix":
        if embedded:
            names = lines[0]
            lines = [cells[1:] for cells in lines[1:]]
        cells = [cell for line in lines for cell in line]
        if not n or len(cells) != n * n:
            raise InputError(f"{file}: {len(cells)} numbers follow 'data:', and {n} x {n} are needed")
        numbers = [0.0 if cell.lower() in NO_LINK else float(cell) for cell in cells]
        found = of_matrix(file, np.array(numbers).reshape(n, n))
        return replace(found, titles=names or None, form="UCINET DL")
    if form not in ("edgelist1", "nodelist1"):
        raise InputError(f"{file}: format={form} of UCINET is not supported. Save the matrix as CSV")
    ends = [(cells[0], other) for cells in lines for other in (cells[1:2] if form == "edgelist1" else cells[1:])]
    called: Mapping[str, str] = {str(place): name for place, name in enumerate(names, start=1)}
    if form == "edgelist1":
        weights = [cells[2] if len(cells) > 2 else None for cells in lines]
    else:
        weights = []
    weighted = {"weight": weights} if any(weights) else {}
    if names and not {end for pair in ends for end in pair} <= called.keys():
        called = {name: name for name in names}
    return of_names(file, ends, n or None, titles=called or None, attributes=weighted, form="UCINET DL")


def lgl(file: str, text: str) -> ListedGraph:
    """Read LGL of igraph: a line `# node`, and below it the neighbours of this node, optionally with weights."""
    node = ""
    ends = list[tuple[str, str]]()
    weights = list[str | None]()
    for number, line in enumerate(text.split("\n"), start=1):
        fields = line.split()
        if fields and fields[0] == "#" and len(fields) == 2:
            node = fields[1]
        elif fields and node and len(fields) < 3:
            ends.append((node, fields[0]))
            weights.append(fields[1] if len(fields) > 1 else None)
        elif fields:
            raise InputError(f"{file}:{number}: a line '# node', or a neighbour and its weight, is needed: {line!r}")
    return of_names(file, ends, attributes={"weight": weights} if any(weights) else {}, form="LGL")


def tntp(file: str, text: str) -> ListedGraph:
    """Read TNTP, the road networks of the Transportation Networks collection: a table `~ init_node term_node ...`.

    Raises:
        InputError: the file contains trips or flows instead of links.
    """
    table = text.partition("<END OF METADATA>")[2].replace(";", "").replace("~", "", 1)
    names, *links = [line.split() for line in table.split("\n") if line.strip()] or [[]]
    if (
        len(names) < 2
        or not names[1].lower().startswith(("term", "to", "head"))
        or any(len(link) < 2 for link in links)
    ):
        raise InputError(f"{file}: no line '~ init_node term_node'. Give the file of the network, NAME_net.tntp")
    # If column names contain blanks, there are more names than columns. Then only the first two are used.
    if all(len(link) == len(names) for link in links):
        fitting = names
    else:
        fitting = names[:2]
    attributes = {name: [link[place] for link in links] for place, name in enumerate(fitting) if place > 1}
    return of_names(file, [(link[0], link[1]) for link in links], attributes=attributes, form="TNTP")


def sndlib(file: str, text: str) -> ListedGraph:
    """Read the nodes and links of the native format of SNDlib, with the coordinates of the nodes."""
    number = r"\s*([-+.\deE]+)\s*"
    parts = {name: body for name, body in re.findall(r"^(NODES|LINKS) \(\n(.*?)^\)", text, re.MULTILINE | re.DOTALL)}
    nodes = re.findall(rf"^\s*(\S+)\s*\({number}{number}\)", parts.get("NODES", ""), re.MULTILINE)
    links = re.findall(r"^\s*(\S+)\s*\(\s*(\S+)\s+(\S+)\s*\)", parts.get("LINKS", ""), re.MULTILINE)
    if not links:
        raise InputError(f"{file}: no links are listed under 'LINKS ('")
    found = of_names(file, [(u, v) for _, u, v in links], titles={name: name for name, *_ in nodes}, form="SNDlib")
    placed: Mapping[str, Sequence[str]] = {name: place for name, *place in nodes}
    if not all(str(name) in placed for name in found.ids):
        return found
    return replace(found, layout=np.array([placed[str(name)] for name in found.ids], dtype=np.float64))
