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
        cover: sparse `[K, A]`, contribution of each arc to each constraint.
        merge: sparse `[m, A]` of ones, the edge of each arc.
    """

    kind: SetKind
    costs: Vector
    caps: Vector
    cover: Sparse
    merge: Sparse

    @property
    def arcs(self) -> int:
        """Number of arcs A."""
        return self.cover.shape[1]

    def gauge(self, rates: Vector) -> float:
        """Return the smallest `g` such that `rates` are in `g` times the set."""
        arcs = self.split(rates)
        return float(((self.cover @ arcs) / self.caps).max())

    def split(self, rates: Vector) -> Vector:
        """Split the rate of each edge among its arcs, such that the most loaded node is loaded as little as possible.

        Only `node_rate` has two arcs per edge, one for each end that can start the exchange. `merge` sums arcs to
        edges, and `cover` gives the load of each node. The "gauge" is the largest ratio of a load to its limit in
        `caps`.
        """
        if self.kind != "node_rate":
            return rates
        # The linear program needs some positive cost, and a moderate size. The message only names the size.
        if not self.costs.any() or len(rates) > 200_000:
            raise InputError(f"set node_rate: the limit is 200,000 edges, got {len(rates)}; use set node_bandwidth")
        from scipy.optimize import linprog
        from scipy.sparse import csr_array, hstack

        # The unknowns are the rates of the arcs, followed by the gauge.
        gauge = csr_array(-self.caps[:, None])
        solution = linprog(
            np.concatenate([np.zeros(self.arcs), [1.0]]),
            A_ub=hstack([self.cover, gauge]),
            b_ub=np.zeros(len(self.caps)),
            A_eq=hstack([self.merge, csr_array((len(rates), 1))]),
            b_eq=rates,
            method="highs",
        )
        return np.maximum(solution.x[:-1], 0)

    def normalise(self, rates: Vector) -> Vector:
        """Return the largest multiple of `rates` that is in the set."""
        return rates / self.gauge(rates)

    def support(self, values: Vector) -> float:
        """Return an upper bound of `max {values . w : w in the set}`, which is exact up to rounding errors.

        The kinds `total` and `node_rate` have a closed form. For `node_bandwidth`, the dual linear program is solved,
        and its solution is made feasible.
        """
        per_cost = values / self.costs
        if self.kind == "total":
            return float(self.caps[0] * per_cost.max())
        if self.kind == "node_rate":
            # Each node spends its whole cap on its best arc. Every edge has two arcs, one for each end.
            best = np.zeros(len(self.caps))
            # `cover` has an entry for each arc (column), in the row of the node that pays for it.
            paying_nodes = self.cover.tocoo().row
            arc_values = np.concatenate([per_cost, per_cost])
            np.maximum.at(best, paying_nodes, arc_values[self.cover.tocoo().col])
            return float(self.caps @ best)
        return self._bandwidth_support(per_cost)

    def _bandwidth_support(self, per_cost: Vector) -> float:
        """Return the largest total value of rates that respect each node's cap.

        `per_cost` is each edge's value per cost. By duality, the result is the minimum of `caps . y` over prices `y >=
        0` of the nodes, subject to `y_i + y_j >= per_cost` for each edge (i, j). `cover` is positive where a node is an
        end of an edge.
        """
        from scipy.optimize import linprog

        incidence = (self.cover > 0).astype(float)
        solution = linprog(self.caps, A_ub=-incidence.T.tocsr(), b_ub=-per_cost, method="highs")
        y = np.maximum(solution.x, 0)
        # Raising all entries by half the largest violation makes y feasible despite the solver's tolerance.
        violation = max(0.0, float((per_cost - incidence.T @ y).max()))
        return float(self.caps @ (y + violation / 2))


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
    cover, merge = _matrices(kind, topology, costs)
    return RateSet(kind, costs, _caps(topology, cover.shape[0], caps), cover, merge)


def _caps(topology: Topology, count: int, given: float | Vector | None) -> Vector:
    """Return `count` positive caps from one number or a list. By default, they are 1."""
    try:
        caps = np.asarray(1.0 if given is None else given, dtype=float)
    except (TypeError, ValueError):
        raise InputError(f"rates of {topology.name!r}: caps must be numbers, got {given!r}") from None
    if caps.ndim > 1 or (caps.ndim == 1 and len(caps) != count):
        raise InputError(f"rates of {topology.name!r}: caps must be one number or {count}, got shape {caps.shape}")
    if not (np.isfinite(caps).all() and (caps > 0).all()):
        raise InputError(f"rates of {topology.name!r}: caps must be positive numbers, got {given!r}")
    return np.broadcast_to(caps, (count,)).astype(float)


def _matrices(kind: SetKind, topology: Topology, costs: Vector) -> tuple[Sparse, Sparse]:
    """Return the matrices `cover` and `merge` of a constraint set.

    Both multiply the rates of the arcs. `cover` gives the load on each constraint, and `merge` gives the rates of the
    edges.
    """
    from scipy.sparse import coo_array, csr_array, eye_array, hstack

    identity = eye_array(topology.m, format="csr")
    if kind == "total":
        return csr_array(costs[None, :]), identity
    merge: Sparse
    if kind == "node_rate":
        merge = hstack([identity, identity], format="csr")
    else:
        merge = identity
    # With `node_rate`, an edge has two arcs, and each end pays for its own. Otherwise, both ends pay for one arc.
    n_arcs = merge.shape[1]
    paying_nodes = np.concatenate(topology.edges.T)  # all first ends, and then all second ends
    paid_arcs = np.arange(2 * topology.m) % n_arcs  # With one arc per edge, the numbers start again at the second ends.
    cover = coo_array((np.tile(costs, 2), (paying_nodes, paid_arcs)), shape=(topology.n, n_arcs)).tocsr()
    return cover, merge
