"""Finds the nodes that a user has selected by name or by number."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from fedsim.errors import InputError, did_you_mean, few


def select_nodes(
    key: str, written: Iterable[int | str], clients: Sequence[str], nodes: Sequence[str], advice: str = ""
) -> list[int]:
    """Return the position of each selected node, given the names of the clients (or none) and of the graph's nodes.

    A text is the name of a client, or else of a node, or else a position. `"#2"` is always a position.

    Raises:
        InputError: there is no such node, or a number is the name of one node and the position or name of another.
    """
    sites = clients or nodes
    readings = clients, nodes, map(str, range(len(sites))), (f"#{position}" for position in range(len(sites)))
    node_by_reading = [{name: node for node, name in enumerate(names)} for names in readings]
    selected = []
    for entry in written:
        name = str(entry)
        meant = dict.fromkeys(each[name] for each in node_by_reading if name in each)
        if not meant:
            hint = did_you_mean(name, [site for site in sites if not site.isdecimal()])
            raise InputError(f"{key}: node {name!r} does not exist{hint}. {advice}Use one of {few(sites)}")
        node, *others = meant
        if others and not isinstance(entry, str):
            raise InputError(
                f"{key}: the number {name} could be the site {sites[node]!r} (position {node}) or the site"
                f" {sites[others[0]]!r} (position {others[0]}). Write its name as a text, with the quotes:"
                f' "{sites[node]}" or "{sites[others[0]]}"'
            )
        selected.append(node)
    return selected
