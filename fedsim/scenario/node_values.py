"""The keys with a value for each node, which a script may give as a Series with the nodes' names.

Only the built graph and problem know these names. So the sections keep the labels, and their components have the values
in the order of the Series until `runtime/build.py` asks for that of the nodes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from fedsim.scenario.provided_objects import Provided, is_network
from fedsim.system.authors import is_of_fedsim
from fedsim.topology.labelled_values import has_labels, series_as_data

KEYS_BY_NODE = (
    *("rates.caps", "schedule.node_rates", "cluster.compute.speed", "cluster.network.sites"),
    *("cluster.links.upload", "cluster.links.download", "cluster.links.latency", "cluster.links.rtt"),
    *("problem.weights", "problem.curvatures", "problem.centres", "problem.values"),
    *("problem.partition", "problem.partition.records", "algorithm.weights", "algorithm.rates"),
)


def labelled_in(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values with labels by their dotted keys, including those that a sweep sets in an object."""
    return {key: value for key, value in _values_in(sections) if has_labels(value)}


def listed_by_node(sections: Mapping[str, Any], n: int) -> list[str]:
    """Return the keys that have a value for each of the n nodes, and no labels."""
    values = {key: series_as_data(value) for key, value in (*_values_in(sections), *_arguments_in(sections))}
    lists = {
        key: value for key, value in values.items() if isinstance(value, list | tuple) or getattr(value, "ndim", 0)
    }
    return [key for key, value in lists.items() if len(value) == n]


def _values_in(sections: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for key in KEYS_BY_NODE:
        value: Any = sections
        for part in key.split("."):
            value = value.changes if isinstance(value, Provided) else value
            value = value.get(part) if isinstance(value, dict) else None
        if value is not None:
            yield key, value


def series_in_objects(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Return the Series that a script has passed to fedsim's own classes, as plain data by dotted key."""
    return {key: data for key, value in _arguments_in(sections) if (data := series_as_data(value)) is not value}


def _arguments_in(sections: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for key in KEYS_BY_NODE:
        section, _, name = key.partition(".")
        given = sections.get(section)
        if isinstance(given, Provided) and name not in given.changes:
            yield key, _argument_of(given.value, name)


def _argument_of(component: Any, name: str) -> Any:
    if is_network(component):
        return component._settings().get(name)
    # A custom field of the same name may mean something else.
    classes = filter(is_of_fedsim, type(component).__mro__)
    is_built_in = any(name in getattr(cls, "__dataclass_fields__", ()) for cls in classes)
    return getattr(component, name) if is_built_in else None
