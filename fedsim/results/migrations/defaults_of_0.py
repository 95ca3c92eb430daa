"""The defaults of the versions up to 0.14.0 that have changed since. Their stored scenarios may lack these keys."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedsim.results.migrations.methods_of_1 import Method

_FILE_KINDS = ("csv", "parquet", "npz", "libsvm")
_ALGORITHM_KEYS = {
    **{kind: {"equalise_speeds": False} for kind in ("gossip_sgd", "a2cid2")},
    **{kind: {"copies": "zero"} for kind in ("cdproxsgt", "choco_sgd", "beer")},
    **{kind: {"noise_level": 0.0} for kind in ("fzoos", "fzoos_gossip")},
    "ifca": {"spread": 0.1},
}


def with_defaults(sections: dict[str, Any], base: Path) -> dict[str, Any]:
    """Return the sections of one run, with the old value of each changed default that they do not set.

    The sections are not checked yet, and may be or contain Python objects. Other runs share them, so they stay
    unchanged. File names are relative to `base`.
    """
    privacy = sections.get("privacy")
    if isinstance(privacy, dict) and "secure_noise" not in privacy:
        sections = sections | {"privacy": privacy | {"secure_noise": False}}
    # These replace the defaults of a table, which had none.
    sections = sections | {"problem_defaults": _problem_defaults(sections.get("problem"))}
    if "algorithm" in sections:
        sections["algorithm"] = _with_algorithm_defaults(sections["algorithm"], base)
    if isinstance(attack := sections.get("adversary"), Mapping):
        sections["adversary"] = _with_positions(attack, below=math.inf)
    if n_nodes := _number_of_unnamed_nodes(sections.get("topology")):
        sections |= {key: _with_positions(sections[key], n_nodes) for key in ("cluster", "schedule") if key in sections}
    return sections


def _with_algorithm_defaults(section: Any, base: Path) -> Any:
    """Return the section or the object of a method, also of a custom subclass, without the later value `auto`."""
    method = Method.of(section, base)
    keys = {key: value for name in method.names for key, value in _ALGORITHM_KEYS.get(name, {}).items()}
    if not isinstance(section, Mapping):
        given = getattr(section, "value", None)
        keys = {key: value for key, value in keys.items() if getattr(given, key, None) == "auto"}
        is_object = not isinstance(given, type)
        return replace(section, value=section.value.derived(**keys)) if keys and is_object else section
    keys = {key: value for key, value in keys.items() if method.own.get(key, "auto") == "auto"}
    if isinstance(count := section.get("participants"), float) and count.is_integer():
        section = {**section, "participants": int(count)}
    return keys | dict(section)


def _problem_defaults(problem: Any) -> dict[str, Any]:
    """Return the dotted keys that a section or a `Network` needs to keep its problem."""
    keys = getattr(getattr(problem, "value", None), "_constructor_arguments", problem)
    if not isinstance(keys, Mapping):
        return {}
    defaults: dict[str, Any] = {}
    data, term = keys.get("data"), keys.get("composite")
    is_file = isinstance(data, Mapping) and data.get("kind") in _FILE_KINDS and "allow" not in data
    if is_file or (keys is problem and hasattr(data, "value")):  # The latter has the arrays of a script.
        defaults["data.allow"] = ["total_row", "mixed_column", "trained_tests"]
    if keys.get("kind") == "router_scores" and keys.get("file") and "file_holds" not in keys:
        defaults["file_holds"] = "scores"
    term = {"kind": term} if isinstance(term, str) else term
    covers_all = (
        isinstance(term, Mapping) and "parameters" not in term and term.get("kind") not in ("by_column", "none")
    )
    if covers_all and (keys.get("penalise_bias") is False or keys.get("kind") == "least_squares"):
        defaults["composite"] = {**term, "parameters": ["*"]}  # pyright: ignore
    return defaults


def _number_of_unnamed_nodes(topology: Any) -> float:
    """Return 0 if the nodes of a graph may have names, or else their number, which is infinite if it is unknown."""
    if hasattr(topology, "value"):
        return topology.value.n if topology.value.labels is None else 0
    if not isinstance(topology, Mapping) or topology.keys() & {"file", "nodes", "edges", "network"}:
        return 0
    return topology["n"] if isinstance(topology.get("n"), int) else math.inf


def _with_positions(section: Any, below: float) -> Any:
    """Mark the numbers under each key `nodes` as positions. They did not select the clients with such names."""

    def marked(node: Any) -> Any:
        return f"#{node}" if str(node).isdecimal() and int(node) < below else node

    if not isinstance(section, Mapping):
        return section
    changed = {key: _with_positions(value, below) for key, value in section.items()}
    if isinstance(nodes := section.get("nodes"), Mapping):
        changed["nodes"] = {marked(node): value for node, value in nodes.items()}
    elif isinstance(nodes, list):
        changed["nodes"] = [*map(marked, nodes)]
    return changed
