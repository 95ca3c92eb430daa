"""Values for each node that have labels, as in a Series of pandas. A scenario stores `{labels: ..., values: ...}`."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Mapping
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.errors import InputError, few
from fedsim.topology.labelled_weights import is_numbering, nodes_of

if TYPE_CHECKING:
    from fedsim.topology.topology import Topology


def series_as_data(value: Any) -> Any:
    """Return a Series or the rows of a frame with their labels, or as a list if they have pandas' default index."""
    pandas = sys.modules.get("pandas")
    if pandas is None or not isinstance(value, pandas.Series | pandas.DataFrame):
        return value
    index, values = value.index, value.to_numpy().tolist()
    if isinstance(index, pandas.RangeIndex) and (index.start, index.step, index.name) == (0, 1, None):
        return values
    return {"labels": list(map(str, index.tolist())), "values": values}


def series_as_mapping(value: Any) -> Any:
    """Return a Series as a dictionary by its labels. Any other value stays."""
    pandas = sys.modules.get("pandas")
    return value.to_dict() if pandas and isinstance(value, pandas.Series) else value


def notes_on_default_index(key: str, given: Any, topology: Topology) -> list[str]:
    """Return a note if a Series is read by position, although its index would name the nodes in another order."""
    values = series_as_data(given)
    if values is given or has_labels(values):
        return []
    nodes = nodes_of([str(place) for place in range(len(values))], topology)
    moved = [] if nodes is None else np.flatnonzero(nodes != np.arange(len(nodes))).tolist()
    if not moved:
        return []
    return [
        f"{key}: a Series with the default index is read by position, so its entry {moved[0]} goes to the node"
        f" {topology.names[moved[0]]!r}. To match it by name, use series.rename_axis('node')"
    ]


def has_labels(value: Any) -> bool:
    """Return whether a value is the stored form of a Series with labels."""
    if not isinstance(value, Mapping) or value.keys() != {"labels", "values"}:
        return False
    return all(isinstance(part, list) for part in value.values()) and len(value["labels"]) == len(value["values"])


def by_node_number(key: str, given: Any, topology: Topology) -> tuple[Any, list[str]]:
    """Return values with labels as a list in the order of the nodes, and notes. Other values stay as they are.

    Raises:
        InputError: the labels are neither the names of the nodes nor those of their clients.
    """
    if not has_labels(given):
        return given, []
    labels, values = list(map(str, given["labels"])), given["values"]
    nodes = nodes_of(labels, topology)
    if nodes is not None:
        return [values[place] for place in np.argsort(nodes)], []

    counts = Counter(labels)
    names = dict.fromkeys(topology.names_in(counts))
    has_names = topology.labels is not None or topology.clients is not None
    is_unrelated = names.keys().isdisjoint(labels)
    # A filtered frame keeps the numbers of its rows.
    ascends = all(map(str.isdecimal, labels)) and all(a < b for a, b in pairwise(map(int, labels)))
    only_has_order = is_numbering(labels) or (ascends and len(labels) == topology.n)
    if (is_unrelated and only_has_order) if has_names else (is_unrelated or only_has_order):
        return values, [f"{key}: the labels {few(labels)} are not the names of the nodes, so only their order counts"]
    faults = {
        "lacks": [name for name in names if name not in counts],
        "has the unknown labels": [label for label in counts if label not in names],
        "repeats": [label for label, count in counts.items() if count > 1],
    }
    fault = ", and ".join(f"{verb} {few(listed)}" for verb, listed in faults.items() if listed)
    raise InputError(f"{key}: its index {fault}. Name each node once, or give a list in the order of the nodes")
