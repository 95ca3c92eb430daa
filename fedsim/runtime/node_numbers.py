"""A note on lists with a value for each node, if the names of the nodes or clients suggest another order."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from fedsim.scenario.node_values import listed_by_node

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared


def notes_on_numbers(p: Prepared) -> Iterator[str]:
    """Yield one note for all lists with an unexpected order."""
    topology = p.topology
    if topology.labels is None and not topology.clients:
        return
    keys = listed_by_node({**p.scenario.sections, **p.scenario.given}, topology.n)
    names = topology.clients or topology.names
    if keys and (places := _first_inversion(names)):
        first, second = places
        yield (
            f"{', '.join(keys)}: values are read by position, and {names[first]!r} (position {first}) precedes"
            f" {names[second]!r} (position {second}). Use this order, or give {{labels: [...], values: [...]}}"
        )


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
