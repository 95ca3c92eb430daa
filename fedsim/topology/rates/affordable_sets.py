"""Constraint sets for communication rates (Nabli & Oyallon, JMLR 2025, section 4: C1, C2, C3).

Each set is `{w = E l : M l <= caps, l >= 0}`, with the rates `l` of arcs. For C1 and C3, an arc is an edge. For C2,
each edge has two arcs, one for each node that can start the exchange.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, get_args

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError, did_you_mean
from fedsim.topology.topology import Topology

Vector = NDArray[np.float64]
Sparse = Any  # a scipy.sparse.csr_array; scipy has no type annotations
SetKind = Literal["total", "node_rate", "node_bandwidth"]


@dataclass(frozen=True, eq=False)
class RateSet:
    """A constraint set for the rates.

    Attributes:
        kind: `total` (C1: all edges share one budget), `node_rate` (C2: a bound on the exchanges that each node
            starts) or `node_bandwidth` (C3: a bound on the exchanges that each node takes part in).
        costs: float64 `[m]`, cost of one exchange on each edge.
        caps: float64 `[K]`, the total budget (K = 1), or one bound per node (K = n).
        arcs_to_loads: sparse `[K, A]`, contribution of each arc to each constraint.
        arcs_to_edges: sparse `[m, A]` of ones, the edge of each arc.
    """

    kind: SetKind
    costs: Vector
    caps: Vector
    arcs_to_loads: Sparse
    arcs_to_edges: Sparse

    @property
    def arcs(self) -> int:
        """Number of arcs A."""
        return self.arcs_to_loads.shape[1]

    def largest_relative_load(self, rates: Vector) -> float:
        """Return the largest ratio of a load to its cap, for edge rates `[m]`. Up to 1, they fit the set."""
        arc_rates = self.split(rates)
        return float(((self.arcs_to_loads @ arc_rates) / self.caps).max())

    def split(self, rates: Vector) -> Vector:
        """Return the rates of the arcs, given the `rates [m]` of the edges.

        For the kind `node_rate`, an edge has two arcs, one for each end that can start an exchange. Its rate is split
        between them so that the largest relative load is as small as possible. For other kinds, an arc is an edge.
        """
        if self.kind != "node_rate":
            return rates
        if not self.costs.any():
            raise InputError("set node_rate: no edge has a cost, so no node has a load. Give the edges positive costs")
        if len(rates) > 200_000:  # The linear program would take too long.
            raise InputError(f"set node_rate: the limit is 200,000 edges, got {len(rates)}; use set node_bandwidth")
        return self._least_loaded_split(rates)

    def _least_loaded_split(self, edge_rates: Vector) -> Vector:
        """Return the rates x of the two directions (arcs) of all edges, by a linear program over x >= 0 and g.

        minimise g   subject to   arcs_to_loads x <= g caps   and   arcs_to_edges x = edge_rates
        """
        from scipy.optimize import linprog
        from scipy.sparse import csr_array, hstack

        # The unknowns are x followed by g, so each matrix gets a last column for g.
        only_g = np.concatenate([np.zeros(self.arcs), [1.0]])
        minus_caps = csr_array(-self.caps[:, None])
        zero_column = csr_array((len(edge_rates), 1))
        solution = linprog(
            only_g,
            A_ub=hstack([self.arcs_to_loads, minus_caps]),
            b_ub=np.zeros(len(self.caps)),
            A_eq=hstack([self.arcs_to_edges, zero_column]),
            b_eq=edge_rates,
            method="highs",
        )
        arc_rates = solution.x[:-1]
        return np.maximum(arc_rates, 0)

    def normalise(self, rates: Vector) -> Vector:
        """Return the largest multiple of `rates` that is in the set."""
        return rates / self.largest_relative_load(rates)

    def support(self, values: Vector) -> float:
        """Return an upper bound of `values . w` over all edge rates w in the set. It is tight up to rounding errors."""
        per_cost = values / self.costs
        if self.kind == "total":
            return float(self.caps[0] * per_cost.max())  # The whole budget goes to the best edge.
        if self.kind == "node_rate":
            return self._node_rate_support(per_cost)
        return self._bandwidth_support(per_cost)

    def _node_rate_support(self, gain_per_cost: Vector) -> float:
        """Return the largest total gain of any rates within the nodes' budgets `caps`: the set's support function.

        At best, each node spends its whole budget on its edge with the largest `gain_per_cost`.
        """
        # Either end of an edge can start an exchange, and then pays for it. These two directions are the edge's arcs.
        entries = self.arcs_to_loads.tocoo()  # one entry per arc, at (paying node, arc)
        paying_nodes, arcs = entries.row, entries.col
        # With m edges, the arcs k and m + k belong to edge k.
        edges = arcs % len(gain_per_cost)
        best_gain_of_node = np.zeros(len(self.caps))
        np.maximum.at(best_gain_of_node, paying_nodes, gain_per_cost[edges])
        return float(self.caps @ best_gain_of_node)

    def _bandwidth_support(self, per_cost: Vector) -> float:
        """Return the maximum of `per_cost . x` over amounts x >= 0 on the edges, whose sum at node i is <= `caps[i]`.

        The code solves the dual program, which has the same optimum. It has a price for each node:

            minimise caps . prices   subject to   prices >= 0,   prices[i] + prices[j] >= per_cost for each edge (i, j)
        """
        from scipy.optimize import linprog

        incidence = (self.arcs_to_loads > 0).astype(float)  # `[nodes, edges]`: 1 where the node is an end of the edge
        solution = linprog(self.caps, A_ub=-incidence.T.tocsr(), b_ub=-per_cost, method="highs")
        prices = np.maximum(solution.x, 0)
        # The solver may violate constraints slightly. Adding half the largest violation at both ends repairs each edge.
        violation = max(0.0, float((per_cost - incidence.T @ prices).max()))
        return float(self.caps @ (prices + violation / 2))


def rate_set(topology: Topology, kind: SetKind = "total", caps: float | Vector | None = None) -> RateSet:
    """Return a constraint set for the rates of a topology's edges.

    Args:
        topology: the graph. Each exchange counts with its cost in `topology.costs`.
        kind: the type of set (see `RateSet`).
        caps: the budget for `total`, or the bound of each node: one number, or one per node (default 1).

    Raises:
        InputError: the kind is unknown, a cap is not positive, their number is wrong, or the topology is a server.
    """
    if kind not in get_args(SetKind):
        names = get_args(SetKind)
        raise InputError(f"rates: unknown set {kind!r}{did_you_mean(kind, names)}; known are {', '.join(names)}")
    if topology.is_server:
        raise InputError(f"rates of {topology.name!r}: a server has no edges, so no gossip rates")
    if topology.costs is None:
        costs = np.ones(topology.m)
    else:
        costs = topology.costs
    arcs_to_loads, arcs_to_edges = _arcs_to_loads_and_edges(kind, topology, costs)
    return RateSet(kind, costs, _checked_caps(topology, arcs_to_loads.shape[0], caps), arcs_to_loads, arcs_to_edges)


def _checked_caps(topology: Topology, count: int, given: float | Vector | None) -> Vector:
    """Return `count` positive caps from one number or a list. By default, they are 1."""
    try:
        caps = np.asarray(1.0 if given is None else given, dtype=float)
    except TypeError, ValueError:
        raise InputError(f"rates of {topology.name!r}: caps must be numbers, got {given!r}") from None
    if caps.ndim > 1 or (caps.ndim == 1 and len(caps) != count):
        raise InputError(f"rates of {topology.name!r}: caps must be one number or {count}, got shape {caps.shape}")
    if not (np.isfinite(caps).all() and (caps > 0).all()):
        raise InputError(f"rates of {topology.name!r}: caps must be positive numbers, got {given!r}")
    return np.broadcast_to(caps, (count,)).astype(float)


def _arcs_to_loads_and_edges(kind: SetKind, topology: Topology, costs: Vector) -> tuple[Sparse, Sparse]:
    """Return the matrices `arcs_to_loads [caps, arcs]` and `arcs_to_edges [m, arcs]` of a `RateSet`.

    An arc is one variable of the set. Multiplied by the rates of the arcs, the matrices give the load on each cap, and
    the rate of each edge.
    """
    from scipy.sparse import coo_array, csr_array, eye_array, hstack

    m = topology.m
    identity = eye_array(m, format="csr")
    if kind == "total":
        # Each edge has one arc, and all share one budget.
        return csr_array(costs[None, :]), identity
    paying_nodes = np.concatenate(topology.edges.T)  # all first ends, and then all second ends
    to_edge_rates: Sparse
    if kind == "node_rate":
        # Each edge has two arcs, and each end pays for its own.
        to_edge_rates = hstack([identity, identity], format="csr")
        paid_arcs = np.arange(2 * m)
    else:
        # With `node_bandwidth`, each edge has one arc, for which both ends pay.
        to_edge_rates = identity
        paid_arcs = np.tile(np.arange(m), 2)
    shape = (topology.n, to_edge_rates.shape[1])
    to_loads = coo_array((np.tile(costs, 2), (paying_nodes, paid_arcs)), shape=shape).tocsr()
    return to_loads, to_edge_rates
