"""The communication rates of a networkx graph, for Python programs."""

from __future__ import annotations

import sys
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from numbers import Integral
from typing import TYPE_CHECKING, Any

import yaml

from fedsim.errors import InputError
from fedsim.topology.labelled_values import by_node_number, notes_on_default_index, series_as_data

if TYPE_CHECKING:
    import networkx as nx

Edge = tuple[Hashable, Hashable]


class _RatesByEdge(dict[Edge, float]):
    """A dictionary in which an index finds an edge in both directions."""

    def __missing__(self, edge: Edge) -> float:
        if isinstance(edge, tuple) and edge[::-1] in self:
            return self[edge[1], edge[0]]
        raise KeyError(edge)


# PyYAML looks up the exact type of a value. `add_representer` would detach a dumper from the table of its base class.
for _dumper in (yaml.SafeDumper, yaml.Dumper):
    _dumper.yaml_representers[_RatesByEdge] = _dumper.yaml_representers[dict]


@dataclass(frozen=True)
class GossipRates:
    """The result of `gossip_rates`. Pass it to `fedsim.run` as `rates=`, together with its graph.

    Attributes:
        rates: the exchanges per unit of time on each edge, by the pairs in `graph.edges`. Pruned edges have 0. If you
            change this dictionary, a run uses your values without scaling them. Two opposite edges are one
            link: both have its rate, and it is enough to change one of them.
        chi1: `1 / lambda_2` of the Laplacian of these rates.
        chi2: half their largest effective resistance over an edge.
        gap: the largest share of the communication that other rates could save, which the SDP certifies. It is None
            for other kinds.
        notes: remarks on how the graph was read, and on constants that are not exact. They are printed, too.
    """

    rates: dict[Edge, float]
    chi1: float
    chi2: float
    gap: float | None
    _computed: dict[Edge, float] = field(repr=False)
    _section: dict[str, Any] = field(repr=False)
    notes: tuple[str, ...] = ()

    def as_section(self) -> dict[str, Any]:
        """Return the section `rates` of a scenario with these rates."""
        # A run that scales the unscaled values itself has the same digest as one that computes them.
        if self.rates == self._computed:
            return self._section
        changed = {edge: rate for edge, rate in self.rates.items() if rate != self._computed.get(edge)}
        rates = {(u, v): changed.get((u, v), changed.get((v, u), rate)) for (u, v), rate in self.rates.items()}
        return {"edges": _listed(rates), "scale": "none"}


def gossip_rates(graph: nx.Graph, **keys: Any) -> GossipRates:
    """Return the rates at which the edges of a graph should communicate in asynchronous gossip.

    By default, a semidefinite program (SDP) finds the rates with which DADAO needs the fewest communications.

    Args:
        graph: a connected networkx graph, undirected or with both directions of each edge. The edge attribute `cost`
            is the cost of an exchange.
        keys: the keys of the section `rates`, such as `kind="degree"`, `prune=True` or `scale="none"`. A list of `caps`
            has the order of `graph.nodes`, and a Series is matched by its labels.

    Raises:
        InputError: a key is invalid, an edge has one direction, or the graph is disconnected or too large for the SDP.

    Example:
        >>> import fedsim, networkx as nx
        >>> graph = nx.barbell_graph(4, 0)
        >>> optimal = fedsim.gossip_rates(graph)
        >>> max(optimal.rates, key=lambda edge: optimal.rates[edge])  # the bridge
        (3, 4)
        >>> round(2 * optimal.chi1 * optimal.chi2, 6)
        1.0

        `fedsim.run(topology=graph, rates=optimal, ...)` then uses these rates.
    """
    from fedsim.components.factory import make
    from fedsim.topology import sections
    from fedsim.topology.rates.build import build_rates
    from fedsim.topology.topology import Topology

    if not hasattr(graph, "is_directed"):
        raise InputError(f"gossip_rates: got {type(graph).__name__}. Give a networkx graph")
    topology = Topology.from_networkx(graph)
    if keys.keys().isdisjoint({"kind", "file", "edges"}):
        keys["kind"] = "sdp"
    index_notes = notes_on_default_index("rates.caps", keys.get("caps"), topology)
    keys["caps"], caps_notes = by_node_number("rates.caps", series_as_data(keys.get("caps")), topology)
    keys["edges"] = edges_as_data(keys.get("edges"))
    plain = {key: value.tolist() if hasattr(value, "tolist") else value for key, value in keys.items()}
    section = make(sections.Rates, plain, at=("rates",))
    unscaled = build_rates(section, topology)
    scaled = unscaled if section.scale == "none" else unscaled.theory()

    number_of = {node: number for number, node in enumerate(graph.nodes)}
    place_of = {frozenset(edge): place for place, edge in enumerate(topology.edges.tolist())}
    # A run ignores self-loops.
    places = {(u, v): place_of[frozenset((number_of[u], number_of[v]))] for u, v in graph.edges() if u != v}
    rates = _RatesByEdge({edge: float(scaled.rates[place]) for edge, place in places.items()})

    listed = _listed({edge: unscaled.rates[place] for edge, place in places.items()})
    given_chi = {} if section.chi1 is None else {"chi1": section.chi1, "chi2": section.chi2}
    as_section = {"edges": listed, "scale": section.scale, **given_chi}
    notes = (*topology.notes, *index_notes, *caps_notes, *scaled.chi.notes)
    for note in notes:
        print(f"fedsim: {note}", file=sys.stderr)
    return GossipRates(rates, float(scaled.chi1), float(scaled.chi2), scaled.gap, dict(rates), as_section, notes)


def edges_as_data(edges: Any) -> Any:
    """Return the value of `rates.edges` as `[name, name, rate]` for each edge. Invalid values stay for the check."""
    if hasattr(edges, "items") and all(isinstance(pair, tuple) for pair, _ in edges.items()):
        edges = [(*pair, rate) for pair, rate in _once_for_each_link(edges.items())]
    if not isinstance(edges, Iterable) or isinstance(edges, str) or hasattr(edges, "items") or hasattr(edges, "shape"):
        return edges
    return [[*map(_name_of, row[:2]), *row[2:]] if isinstance(row, list | tuple) else row for row in edges]


def _name_of(node: Any) -> Any:
    """Return a node as a text or a whole number. In a file, a list stands for a tuple."""
    from fedsim.topology.readers.formats import hashable

    is_whole = isinstance(node, Integral) or (isinstance(node, float) and node.is_integer())
    return node if is_whole else str(hashable(node))


def _listed(rates: dict[Edge, Any]) -> list[list[Any]]:
    return [[str(u), str(v), float(rate)] for (u, v), rate in _once_for_each_link(rates.items())]


def _once_for_each_link(rates: Iterable[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
    """Leave out the second direction of an edge if it has the same rate. Different rates stay for the check."""
    kept, rate_by_edge = [], {}
    for edge, rate in rates:
        if edge[::-1] not in rate_by_edge or rate_by_edge[edge[::-1]] != rate:
            kept.append((edge, rate))
            rate_by_edge[edge] = rate
    return kept
