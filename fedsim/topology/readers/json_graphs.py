"""Reader for graphs in JSON. The structure of the content shows its format."""

from __future__ import annotations

import json
from collections.abc import Hashable
from typing import Any

from fedsim.errors import InputError
from fedsim.formats.nesting import parsed_json
from fedsim.topology.readers.edge_lists import of_table
from fedsim.topology.readers.formats import cell_text, hashable, listed_graph, of_networkx
from fedsim.topology.readers.listed import ListedGraph

HELP = "Give 'nodes' and 'links', as D3 and networkx do"
CONTAINERS = ("data", "position", "attributes", "metadata")  # keys under which some programs nest attributes


def read(file: str, data: bytes) -> ListedGraph:
    """Read JSON files of D3, Cytoscape, Gephi and networkx, and lists of edges, lists of neighbours, or a matrix.

    Raises:
        InputError: the file has another structure. The message names the missing part.
    """
    try:
        content = parsed_json(data, f"topology {file!r}")
    except InputError:
        raise
    except ValueError as error:
        raise InputError(f"topology {file!r}: not a JSON node-link graph: {error}") from None

    if isinstance(content, list) and content and all(isinstance(row, list) for row in content):
        # A matrix, or edges such as `[[0, 1], ...]`, are read like a text table.
        return of_table(file, [(number, list(map(cell_text, row))) for number, row in enumerate(content, start=1)])
    if not isinstance(content, dict):
        return _of_links(file, content, directed=False)

    import networkx as nx

    if isinstance(content.get("graph"), dict) and "nodes" in content["graph"]:  # the JSON Graph Format
        content = content["graph"]
    if "adjacency" in content and "nodes" in content:  # the adjacency format of networkx
        return of_networkx(file, nx.adjacency_graph(content), "JSON")
    if "children" in content:  # a nested tree, as in D3 and networkx
        return of_networkx(file, nx.tree_graph(content), "JSON")
    if content and content.keys().isdisjoint({"nodes", "edges", "links", "elements"}):
        return _of_neighbours(file, content)
    # Cytoscape keeps the graph under the key `elements`.
    return _of_links(file, content.get("elements", content), directed=bool(content.get("directed", False)))


def _of_neighbours(file: str, content: dict[str, Any]) -> ListedGraph:
    """Return the graph of `{node: [neighbour, ...]}` or `{node: {neighbour: weight or attributes}}`.

    The graph is undirected if every edge is listed at both of its ends. Otherwise, all edges are directed.
    """
    if not all(isinstance(neighbours, list | dict) for neighbours in content.values()):
        raise InputError(f"topology {file!r}: not a JSON node-link graph. {HELP}")
    edges = []
    for node, neighbours in content.items():
        for neighbour in neighbours:
            if isinstance(neighbour, list | dict):
                raise InputError(f"topology {file!r}: {neighbour!r} is no name of a neighbour of {node!r}. {HELP}")
            value = neighbours[neighbour] if isinstance(neighbours, dict) else {}
            edges.append((node, cell_text(neighbour), value if isinstance(value, dict) else {"weight": value}))
    nodes = {node: {} for node in (*content, *(v for _, v, _ in edges))}
    pairs = {(u, v) for u, v, _ in edges}
    is_undirected = pairs == {(v, u) for u, v in pairs}
    return listed_graph(file, nodes, edges, two_way=[is_undirected] * len(edges), form="JSON with neighbours")


def _of_links(file: str, content: Any, directed: bool) -> ListedGraph:
    """Return the graph of links and optional nodes. The links refer to nodes by id, by name or by index."""
    node_list, links = _nodes_and_links(file, content)
    id_key = next((key for key in ("id", "key") if all(key in node for node in node_list)), None)
    nodes: dict[Hashable, dict[str, Any]] = {
        index if id_key is None else hashable(node[id_key]): node for index, node in enumerate(node_list)
    }
    edges = [
        (_end(file, link, "source", "from"), _end(file, link, "target", "to"), link if isinstance(link, dict) else {})
        for link in links
    ]
    if len(nodes) < len(node_list):
        raise InputError(f"topology {file!r}: {len(node_list) - len(nodes)} nodes have the id of another")

    # Unless the links use the ids, find a key that nodes and links share.
    ends = [end for u, v, _ in edges for end in (u, v)]
    if not nodes:
        nodes = {end: {} for end in ends}
    elif nodes.keys().isdisjoint(ends):
        by_name = {hashable(node.get("name", node.get("label"))): node for node in node_list}
        if edges and len(by_name) == len(nodes) and by_name.keys() >= set(ends):
            nodes = by_name
        else:  # In old versions of D3, links use list indices although nodes have an id.
            id_of_index: dict[Hashable, Hashable] = dict(enumerate(nodes))
            edges = [(id_of_index.get(u, u), id_of_index.get(v, v), link) for u, v, link in edges]
    return listed_graph(file, nodes, edges, [not directed] * len(edges), form="JSON with nodes and links")


def _nodes_and_links(file: str, content: Any) -> tuple[list[dict[str, Any]], list[Any]]:
    """Return the nodes as flat dictionaries, and the links as flat dictionaries or as lists of their ends."""
    if isinstance(content, dict):
        links = content.get("links", content.get("edges"))
        nodes = content.get("nodes", [])
        if isinstance(nodes, dict):
            nodes = [{"id": name, **(data if isinstance(data, dict) else {})} for name, data in nodes.items()]
        if not isinstance(links, list) or not isinstance(nodes, list):
            raise InputError(f"topology {file!r}: not a JSON node-link graph: no list 'links' or 'edges'. {HELP}")
    elif isinstance(content, list) and all(isinstance(item, dict) for item in content):
        # Nodes and links are mixed in one list.
        nodes, links = [], []
        for item in content:
            data = item["data"] if isinstance(item.get("data"), dict) else item
            (links if "source" in data or "from" in data else nodes).append(item)
    else:
        raise InputError(f"topology {file!r}: not a JSON node-link graph. {HELP}")
    flat_nodes = [_flattened(node) if isinstance(node, dict) else {"id": node} for node in nodes]
    return flat_nodes, [_flattened(link) if isinstance(link, dict) else link for link in links]


def _flattened(item: dict[str, Any]) -> dict[str, Any]:
    """Return a node or a link with its nested attributes at the top level."""
    flat = dict(item)
    for name in CONTAINERS:
        if isinstance(item.get(name), dict):
            flat |= item[name]
    return flat


def _end(file: str, link: Any, key: str, synonym: str) -> Hashable:
    """Return the node at the "source" or the "target" of a link, which is a list `[source, target, ...]` or a dict."""
    if isinstance(link, list) and len(link) > 1:
        return hashable(link[0 if key == "source" else 1])
    end = link.get(key, link.get(synonym)) if isinstance(link, dict) else None
    if end is None:
        raise InputError(f"topology {file!r}: the link {json.dumps(link)[:80]} has no {key!r}. Complete it")
    if isinstance(end, dict):
        # After drawing, D3 replaces the identifier by the node itself, which has an `id` or at least an `index`.
        return hashable(end.get("id", end.get("index")))
    return hashable(end)
