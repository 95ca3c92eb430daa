"""Readers for GraphML, GEXF, XGMML and the XML format of SNDlib. They also read nodes and edges in nested groups."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import PurePath
from typing import Any
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from fedsim.errors import InputError
from fedsim.topology.readers.formats import listed_graph
from fedsim.topology.readers.listed import ListedGraph

Node = dict[str, Any]
Edge = tuple[str, str, dict[str, Any]]

MISSING = ("", "null", "None")


def xml(file: str, data: bytes) -> ListedGraph:
    """Read a graph in GraphML, GEXF, XGMML or the XML format of SNDlib.

    Raises:
        InputError: the XML file has another format, or is incomplete.
    """
    try:
        root = ElementTree.fromstring(data)
    except ElementTree.ParseError as error:
        raise InputError(f"topology {file!r}: cannot be read as {PurePath(file).suffix or 'XML'}: {error}") from None
    for element in root.iter():
        element.tag = _without_namespace(element.tag)
    readers = {"graphml": _graphml, "gexf": _gexf, "network": _sndlib, "graph": _xgmml}
    if root.tag not in readers:
        raise InputError(f"topology {file!r}: <{root.tag}> is no graph format that fedsim reads. Save it as GraphML")
    return readers[root.tag](file, root)


def _without_namespace(tag: Any) -> str:
    return str(tag).rpartition("}")[2]


def _graphml(file: str, root: Element) -> ListedGraph:
    """Return the graph of a GraphML file, with the nodes inside its groups."""
    _check_is_one_plain_graph(file, root)
    # A `key` declares an attribute: its id, its name, and its default for nodes or edges.
    names = {key.get("id"): key.get("attr.name") or key.get("id") or "" for key in root.iter("key")}
    node_defaults = _graphml_defaults(root, names, "node")
    edge_defaults = _graphml_defaults(root, names, "edge")
    nodes = {
        _required_attribute(file, node, "id"): node_defaults | _graphml_attributes(node, names)
        for node in root.iter("node")
    }
    edges = list[Edge]()
    two_way = list[bool]()
    for graph in root.iter("graph"):  # This includes the graphs that are nested in nodes.
        for edge in graph.findall("edge"):
            source, target = _source_and_target(file, edge)
            edges.append((source, target, edge_defaults | _graphml_attributes(edge, names)))
            two_way.append(_is_undirected(edge, graph))
    # A group is a node that contains a nested graph.
    groups = {node.get("id") for node in root.iter("node") if node.find("graph") is not None}
    return _without_groups(file, nodes, edges, two_way, groups, "GraphML")


def _is_undirected(edge: Element, graph: Element) -> bool:
    """Return whether a GraphML edge is undirected, by its own attribute, or else by the default of its graph."""
    own_setting = edge.get("directed")
    if own_setting is None:
        return graph.get("edgedefault") != "directed"
    return own_setting.lower() in ("false", "0")


def _check_is_one_plain_graph(file: str, root: Element) -> None:
    """Raise an error unless a GraphML file has exactly one graph, and no hyperedges."""
    graphs = root.findall("graph")
    if len(graphs) != 1:
        raise InputError(f"topology {file!r}: it holds {len(graphs)} graphs. Give a file of one")
    if root.find(".//hyperedge") is not None:
        raise InputError(f"topology {file!r}: hyperedges join more than two nodes. Replace them by edges")


def _graphml_defaults(root: Element, names: dict[str | None, str], kind: str) -> dict[str, Any]:
    """Return the default attributes of each `node` or `edge` by name. `names` has the name of each key's id."""
    defaults = {}
    for key in root.iter("key"):
        default = key.find("default")
        applies = key.get("for") in (None, "all", kind)
        if applies and default is not None and _text(default):
            defaults[names[key.get("id")]] = _text(default)
    return defaults


def _graphml_attributes(element: Element, names: dict[str | None, str]) -> dict[str, Any]:
    """Return the attributes of a node or an edge by name. `names` has the name of each key's id.

    The editor yEd stores a drawing as XML inside `<data>`. Only its first label and its coordinates are read.
    """
    attributes = dict[str, Any]()
    for data in element.findall("data"):
        name = names.get(data.get("key"), data.get("key") or "")
        has_child_elements = len(data) > 0
        if has_child_elements:
            attributes |= _label_and_position(data)
        elif _text(data) not in MISSING:
            attributes[name] = _text(data)
    return attributes


def _label_and_position(drawing: Element) -> dict[str, Any]:
    """Return the attributes `label`, `x` and `y` from a drawing of yEd, as far as it has them."""
    attributes = dict[str, Any]()
    labels = [_text(label) for label in (*drawing.iter("NodeLabel"), *drawing.iter("EdgeLabel"))]
    if any(labels):
        attributes["label"] = next(label for label in labels if label)
    geometry = next(drawing.iter("Geometry"), None)
    if geometry is not None:
        attributes |= {"x": geometry.get("x"), "y": geometry.get("y")}
    return attributes


def _text(element: Element) -> str:
    return (element.text or "").strip()


def _gexf(file: str, root: Element) -> ListedGraph:
    """Return the graph of a GEXF file, with the nodes inside its groups."""
    graph = root.find("graph")
    if graph is None:
        raise InputError(f"topology {file!r}: no <graph> in this GEXF file")
    names, defaults = _gexf_declarations(graph)
    nodes = {
        _required_attribute(file, node, "id"): _gexf_node(node, names, defaults.get("node", {}))
        for node in graph.iter("node")
    }
    # A group is a node that contains other nodes.
    groups = {node.get("id") for node in graph.iter("node") if node.find("nodes") is not None}
    edges = list[Edge]()
    two_way = list[bool]()
    for edge in graph.iter("edge"):
        source, target = _source_and_target(file, edge)
        edges.append((source, target, _gexf_edge(edge, names, defaults.get("edge", {}))))
        edge_type = edge.get("type", graph.get("defaultedgetype", "undirected"))
        two_way.append(edge_type in ("undirected", "mutual"))
    return _without_groups(file, nodes, edges, two_way, groups, "GEXF")


def _gexf_declarations(graph: Element) -> tuple[dict[str | None, str], dict[str, dict[str, Any]]]:
    """Return the names and the default values of the attributes that a GEXF file declares.

    For example, the names are `{"node0": "size", "edge0": "cost"}`, and the defaults `{"edge": {"cost": "1"}}`. The key
    of a name is the class followed by the id, because nodes and edges number their attributes separately.
    """
    names = dict[str | None, str]()
    defaults = dict[str, dict[str, Any]]()
    for attributes in graph.iter("attributes"):
        attribute_class = attributes.get("class", "node")
        for attribute in attributes.findall("attribute"):
            attribute_id = attribute.get("id", "")
            name = attribute.get("title") or attribute_id
            names[attribute_class + attribute_id] = name
            default = attribute.find("default")
            if default is not None and _text(default) not in MISSING:
                defaults.setdefault(attribute_class, {})[name] = _text(default)
    return names, defaults


def _gexf_node(node: Element, names: dict[str | None, str], defaults: dict[str, Any]) -> Node:
    """Return the attributes of a node of GEXF by name, including its position and its label."""
    values = dict(defaults)
    position = node.find("position")
    if position is not None:
        values |= {"x": position.get("x"), "y": position.get("y")}
    values |= _gexf_attributes(node, "node", names)
    if node.get("label"):
        values["label"] = node.get("label")
    return values


def _gexf_edge(edge: Element, names: dict[str | None, str], defaults: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of an edge of GEXF by name, including its weight."""
    values = defaults | _gexf_attributes(edge, "edge", names)
    if edge.get("weight"):
        values["weight"] = edge.get("weight")
    return values


def _gexf_attributes(element: Element, kind: str, names: dict[str | None, str]) -> dict[str, Any]:
    """Return the attributes of a node or an edge of GEXF by name.

    `kind` is "node" or "edge". `names` maps the kind followed by an attribute's id, such as "node0", to its name.
    """
    attributes = {}
    for attvalue in element.findall("attvalues/attvalue"):
        # GEXF versions before 1.2 use `id` instead of `for`.
        attribute_id = attvalue.get("for") or attvalue.get("id") or ""
        if attvalue.get("value") not in (None, *MISSING):
            attributes[names.get(kind + attribute_id, attribute_id)] = attvalue.get("value")
    return attributes


def _without_groups(
    file: str, nodes: dict[str, Node], edges: list[Edge], two_way: list[bool], groups: Iterable[str | None], form: str
) -> ListedGraph:
    """Return the graph without its mere groups, and delete them from `nodes`. A note reports their number.

    A group is a node that contains other nodes, and `groups` has their ids. A mere group is not an end of any edge.
    The nodes inside it stay in the graph.
    """
    edge_ends = {end for edge in edges for end in edge[:2]}
    mere_groups = [group for group in groups if group in nodes and group not in edge_ends]
    for group in mere_groups:
        del nodes[str(group)]
    if mere_groups:
        notes = (f"{file}: {len(mere_groups)} groups of nodes are left out. The nodes in them stay in the graph",)
    else:
        notes = ()
    return listed_graph(file, nodes, edges, two_way, form=form, notes=notes)


def _xgmml(file: str, root: Element) -> ListedGraph:
    """Read a graph of Cytoscape: `<node id label>` and `<edge source target>` with attributes `<att name value>`."""
    nodes = dict[str, Node]()
    groups = set[str | None]()
    for node in root.iter("node"):
        is_reference = node.get("id") is None  # A group lists its members as elements `<node>` without an id.
        if is_reference:
            continue
        nodes[str(node.get("id"))] = {**_xgmml_attributes(node), "label": node.get("label") or node.get("name")}
        is_group = node.find("att/graph") is not None  # A group is a node that contains a graph.
        if is_group:
            groups.add(node.get("id"))
    edges: list[Edge] = [
        (*_source_and_target(file, edge), _xgmml_attributes(edge))
        for edge in root.iter("edge")
        if edge.get("source") is not None
    ]
    directed = root.get("directed") == "1"
    return _without_groups(file, nodes, edges, [not directed] * len(edges), groups, "XGMML")


def _xgmml_attributes(element: Element) -> dict[str, Any]:
    values = {one.get("name") or "": one.get("value") for one in element.findall("att") if one.get("value")}
    return {name: value for name, value in values.items() if name not in ("", "source", "target")}


def _sndlib(file: str, root: Element) -> ListedGraph:
    """Read a graph of SNDlib: `<node id>` with coordinates, and `<link>` with `<source>` and `<target>`."""
    nodes: dict[str, Node] = {_required_attribute(file, node, "id"): _x_and_y(node) for node in root.iter("node")}
    # An edge is (source, target, attributes), and no attributes are read.
    edges: list[Edge] = [
        (_end_of_link(file, link, "source"), _end_of_link(file, link, "target"), {}) for link in root.iter("link")
    ]
    # Whether links are directed is not part of a network in SNDlib, but of a separate model file. As in the native
    # format, the key `directed` decides: with it, a link leads from its source to its target.
    return replace(listed_graph(file, nodes, edges, two_way=[False] * len(edges), form="SNDlib"), directed=None)


def _x_and_y(node: Element) -> Node:
    """Return the texts of the elements `<x>` and `<y>` inside a node, by their tags."""
    return {tag: _text(element) for tag in ("x", "y") for element in node.iter(tag)}


def _end_of_link(file: str, link: Element, end: str) -> str:
    """Return the node at one end of a link of SNDlib. `end` is `source` or `target`."""
    element = link.find(end)
    if element is None:
        raise InputError(f"topology {file!r}: a <link> has no <{end}>")
    return _text(element)


def _source_and_target(file: str, edge: Element) -> tuple[str, str]:
    """Return the ids of the two nodes of an `<edge>`, which it must have as XML attributes."""
    return _required_attribute(file, edge, "source"), _required_attribute(file, edge, "target")


def _required_attribute(file: str, element: Element, name: str) -> str:
    """Return an XML attribute that the element must have."""
    value = element.get(name)
    if value is None:
        raise InputError(f"topology {file!r}: a <{element.tag}> has no {name}")
    return value
