"""The keys that all kinds of a section have, and that stay if an override gives the section a new kind or file.

Keys that describe one particular graph, problem or data set do not stay: `name`, `L`, `mu`, `shape` and `keep_classes`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fedsim.topology.search_path import find

SPANNING_TREE = "topology.spanning_tree"  # the only key that also applies to a graph object
KEYS_INSTEAD_OF_KIND = ("topology.file", "rates.file", "mixing.file", "mixing.matrix")
_OF_GRAPHS = ("order", "spanning_tree")
_KEPT_BY_KEY = {
    "topology.kind": _OF_GRAPHS,
    "topology.file": (*_OF_GRAPHS, "component", "directed", "costs", "header", "matrix"),
    "rates.kind": ("scale", "set", "caps"),
    "rates.file": ("scale",),
    **dict.fromkeys(("mixing.kind", "mixing.file", "mixing.matrix"), ("lazy",)),
    "problem.kind": ("composite",),
    "problem.composite.kind": ("parameters",),
    "problem.data.kind": ("normalise", "bias", "held_out", "validation", "held_out_seed", "target"),
    "problem.partition.kind": ("seed", "held_out", "validation", "unseen", "noise"),
    "algorithm.batch.kind": ("size",),
    "algorithm.optimiser.kind": ("step",),
    "adversary.kind": ("nodes", "strength", "records"),
    "schedule.kind": ("horizon",),
}


def defines_kind(key: str) -> bool:
    """Return whether a dotted key defines the kind of its section, so that a new value removes other keys."""
    return key.endswith(".kind") or key in KEYS_INSTEAD_OF_KIND


def general_keys(key: str) -> tuple[str, ...]:
    """Return the keys of its section that can stay if this dotted key gets a new value."""
    return _KEPT_BY_KEY.get(key, ())


def kept_values(section: dict[str, Any], key: str, value: Any, base: Path) -> dict[str, Any]:
    """Return the part of a section that stays if the dotted `key`, which defines its kind, gets this new value."""
    names = general_keys(key)
    if key == "topology.file":
        file = find(str(value), base)
        if "file" not in section or (file and file.suffix.lower() in (".yaml", ".yml")):
            names = _OF_GRAPHS
    elif key == "topology.kind" and value == "server":
        names = ()
    return {name: kept for name, kept in section.items() if name in names}
