"""Notes on keys that reach nodes by a number, if the names of the nodes or clients suggest another reading."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fedsim.cluster.platform import numbers_of
from fedsim.scenario.node_values import listed_by_node

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared
    from fedsim.topology.topology import Topology


def notes_on_numbers(p: Prepared) -> Iterator[str]:
    """Yield a note for each selection of nodes that is ambiguous, and one for all lists with an unexpected order."""
    topology = p.topology
    if topology.labels is None and not topology.clients:
        return
    attackers = (p.scenario.adversary or {}).get("nodes")
    if isinstance(attackers, list):
        yield from _note_on_selection("adversary.nodes", attackers, attackers, topology)
    for key, written in _selections("cluster", p.scenario.cluster):
        yield from _note_on_selection(key, written, numbers_of(key, written, topology), topology)

    keys = listed_by_node({**p.scenario.sections, **p.scenario.given}, topology.n)
    names = topology.clients or topology.names
    if keys and (places := _first_inversion(names)):
        first, second = places
        yield (
            f"{', '.join(keys)}: values are read by position, and {names[first]!r} (position {first}) precedes"
            f" {names[second]!r} (position {second}). Use this order, or give {{labels: [...], values: [...]}}"
        )


def _selections(key: str, section: Any) -> Iterator[tuple[str, list[Any]]]:
    """Yield each key `nodes` in a section, with the nodes as they are written."""
    for name, value in section.items() if isinstance(section, Mapping) else ():
        if name == "nodes" and value:
            yield f"{key}.nodes", list(value)
        else:
            yield from _selections(f"{key}.{name}", value)


def _note_on_selection(key: str, written: Sequence[Any], taken: Sequence[int], topology: Topology) -> Iterator[str]:
    """Yield a note on the first entry that means another node as a name or as a position."""
    names = topology.clients or topology.names
    readings = names, topology.names, map(str, range(topology.n))
    node_by_reading = [{name: node for node, name in enumerate(reading)} for reading in readings]
    for text, node in zip(map(str, written), taken, strict=True):
        others = [nodes[text] for nodes in node_by_reading if nodes.get(text, node) != node]
        if others and node < topology.n:
            yield (
                f"{key}: {text} selects the site {names[node]!r} (position {node}), and not the site"
                f" {names[others[0]]!r} (position {others[0]})"
            )
            return


def _first_inversion(names: Sequence[str]) -> tuple[int, int] | None:
    """Return the positions of two names that differ only in their numbers, and have the larger number first."""
    numbered: dict[tuple[str, ...], list[tuple[list[int], int]]] = {}
    for position, name in enumerate(names):
        parts = re.split(r"(\d{1,100})", name)
        numbered.setdefault(tuple(parts[::2]), []).append(([int(part) for part in parts[1::2]], position))
    for entries in numbered.values():
        for (_, position), (_, expected) in zip(entries, sorted(entries), strict=True):
            if position != expected:
                return position, expected
    return None
