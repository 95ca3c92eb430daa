"""Communication rates of a topology: from a simple rule, from a semidefinite program (SDP), or from a file."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.components.factory import make
from fedsim.errors import InputError, did_you_mean
from fedsim.system.long_waits import announced_if_slow
from fedsim.topology import sections
from fedsim.topology.rates import cache
from fedsim.topology.rates.affordable_sets import RateSet, SetKind, rate_set
from fedsim.topology.rates.certificate import Answer
from fedsim.topology.rates.files import rates_of_list, read_rates
from fedsim.topology.rates.optimise import Solver, check_solver, optimise
from fedsim.topology.rates.schemes import SCHEMES
from fedsim.topology.spectral import Chi, chi
from fedsim.topology.topology import Topology

Vector = NDArray[np.float64]
KINDS = (*SCHEMES, "sdp")


@dataclass(frozen=True, eq=False)
class Rates:
    """Communication rates of the edges, normalised to the budget of a constraint set, and their properties.

    Attributes:
        kind: `uniform`, `metropolis`, `degree`, `sdp`, `sdp_pruned`, `file` or `listed`.
        set: the constraint set to which the rates are normalised (`none` for given rates).
        rates: float64 `[m]`, exchanges per unit of time on each edge. 0 for removed edges.
        chi: `chi1` and `chi2` of the Laplacian of the rates.
        costs: float64 `[m]`, the cost of one exchange on each edge.
        bound: certified lower bound of `sqrt(2 chi1 chi2)` over the set, for the remaining edges (None: not available).
        solver: name of the solver or rule.
        seconds: computing time of the solver.
        cached: whether the rates were read from the cache.
    """

    kind: str
    set: str
    rates: Vector
    chi: Chi
    costs: Vector
    bound: float | None = None
    solver: str = "formula"
    seconds: float = 0.0
    cached: bool = False

    @property
    def chi1(self) -> float:
        """`1 / lambda_2` of the Laplacian of the rates."""
        return self.chi.chi1

    @property
    def chi2(self) -> float:
        """Half the largest effective resistance over the edges with a positive rate."""
        return self.chi.chi2

    @property
    def edges(self) -> int:
        """Number of edges with a positive rate."""
        return int(np.count_nonzero(self.rates))

    @property
    def communications(self) -> float:
        """Total number of exchanges per unit of time, after scaling to `2 chi1 chi2 = 1`."""
        return self.chi.communications * float(self.rates.sum())

    @property
    def cost(self) -> float:
        """Total cost per unit of time, after scaling to `2 chi1 chi2 = 1`."""
        return self.chi.communications * float(self.costs @ self.rates)

    @property
    def slowdown(self) -> float:
        """Factor, at least 1, by which the nodes must slow their gradients to stay within the communication budget.

        With one gradient per unit of time, convergence needs the rates multiplied by `sqrt(2 chi1 chi2)`. The rates
        already use the whole budget, so the gradients must become slower by this factor instead.
        """
        needed_factor = self.chi.communications  # sqrt(2 chi1 chi2)
        return max(1.0, needed_factor)

    @property
    def gap(self) -> float | None:
        """The largest share of `sqrt(2 chi1 chi2)` that optimal rates could save, or None if this is unknown.

        For example, if these rates achieve 10, and it is proven that no rates get below 9, the gap is 0.1.
        """
        if self.bound is None:
            return None
        achieved = self.chi.communications  # sqrt(2 chi1 chi2), of which `self.bound` is a lower bound
        return max(0.0, 1 - self.bound / achieved)

    def as_plain(self) -> dict[str, Any]:
        """Return the rates as plain values and lists. `from_plain` restores them exactly."""
        plain = {**vars(self), "rates": self.rates.tolist(), "costs": self.costs.tolist()}
        return {**plain, "chi": [float(self.chi1), float(self.chi2), bool(self.chi.exact)]}

    @classmethod
    def from_plain(cls, plain: Mapping[str, Any]) -> Rates:
        """Return the rates from the result of `as_plain`."""
        arrays = {name: np.array(plain[name], dtype=np.float64) for name in ("rates", "costs")}
        return cls(**{**plain, **arrays, "chi": Chi(*plain["chi"])})

    def scaled(self, factor: float) -> Rates:
        """Return `factor` times the rates."""
        bound = None if self.bound is None else self.bound / factor
        return replace(self, rates=self.rates * factor, chi=self.chi.scaled(factor), bound=bound)

    def theory(self) -> Rates:
        """Return the rates scaled to `2 chi1 chi2 = 1`, as the analysis of DADAO requires."""
        return self.scaled(self.chi.communications)


def build_rates(spec: Mapping[str, Any] | sections.Rates, topology: Topology, base: Path | None = None) -> Rates:
    """Return the rates for the `rates` section of a scenario. The key `scale` is not applied here.

    Args:
        spec: the section, with the keys of `fedsim.topology.sections.Rates`.
        topology: the graph.
        base: folder of relative file names (default: the current folder).

    Raises:
        InputError: a key or name is unknown, keys contradict each other, or the rates are unsuitable.
    """
    section = spec if isinstance(spec, sections.Rates) else make(sections.Rates, spec, at=("rates",))
    given_chi = None
    if section.chi1 is not None and section.chi2 is not None:
        given_chi = Chi(section.chi1, section.chi2, exact=False)
    if section.file is not None or section.edges is not None:
        return _given_rates(section, topology, base, given_chi)
    caps = np.array(section.caps, dtype=np.float64) if isinstance(section.caps, list) else section.caps
    kind = section.kind or "uniform"
    return rates_of_kind(
        topology, kind, section.set, caps, solver=section.solver, prune=section.prune, chi_given=given_chi
    )


def _given_rates(section: sections.Rates, topology: Topology, base: Path | None, given_chi: Chi | None) -> Rates:
    """Return the rates in a file or a list. They are not normalised to any constraint set."""
    _refuse_directed(topology)
    file = section.file
    rates = rates_of_list(section.edges or [], topology) if file is None else read_rates(file, topology, base)
    costs = np.ones(topology.m) if topology.costs is None else topology.costs
    constants = _given_or_computed_chi(topology, rates, given_chi)
    kind = "listed" if file is None else "file"
    return Rates(kind, set="none", rates=rates, chi=constants, costs=costs, solver=file or kind)


def _refuse_directed(topology: Topology) -> None:
    if topology.one_way:
        raise InputError(
            f"rates of {topology.name!r}: some edges are directed, but exchanges need both "
            "directions. Use an undirected graph"
        )


def rates_of_kind(
    topology: Topology,
    kind: str = "sdp",
    set: SetKind = "total",
    caps: float | Vector | None = None,
    solver: Solver = "auto",
    prune: bool = False,
    chi_given: Chi | None = None,
) -> Rates:
    """Return the communication rates of a topology's edges, normalised to the budget of a constraint set.

    Args:
        topology: a connected graph. Each exchange counts with its cost in `topology.costs`.
        kind: `uniform`, `metropolis` (`1/(1 + max degree)`), `degree` (`1/d_i + 1/d_j`), or `sdp` (optimal).
        set: the constraint: `total` (the sum over all edges), `node_rate` (the exchanges that each node starts) or
            `node_bandwidth` (the exchanges that each node takes part in).
        caps: the total budget, or the bound of each node (default 1).
        solver: solver for `sdp`. `auto` chooses it by the size of the graph, and the result contains its name.
        prune: for `sdp`, remove edges with small rates and solve again, as long as this improves the result.
        chi_given: `chi1` (`1 / lambda_2` of the Laplacian) and `chi2` (half the largest effective resistance) of the
            normalised rates, if they should not be computed.

    Raises:
        InputError: a name is unknown, the topology is a server or a directed graph, or it is too large for the SDP.
    """
    _refuse_directed(topology)
    constraint_set = rate_set(topology, set, caps)
    if kind != "sdp":
        rule = SCHEMES.get(kind)
        if rule is None:
            raise InputError(f"rates: unknown kind {kind!r}{did_you_mean(kind, KINDS)}; known are {', '.join(KINDS)}")
        rates = constraint_set.normalise(rule(topology))
        return Rates(kind, set, rates, _given_or_computed_chi(topology, rates, chi_given), constraint_set.costs)
    return _optimal_rates(topology, constraint_set, solver, prune)


def _optimal_rates(topology: Topology, constraints: RateSet, solver: Solver, prune: bool) -> Rates:
    """Return the optimal rates, from the cache if they were computed before."""
    check_solver(topology, solver)
    cache_key = (topology.n, topology.edges, constraints.costs, constraints.caps, constraints.kind, solver, prune)
    solution = cache.load("rates", cache_key)
    was_cached = solution is not None
    if solution is None:
        began = time.perf_counter()
        what = f"optimal rates by an SDP, for {topology.n:,} nodes and {topology.m:,} edges"
        with announced_if_slow(what, "use a rule such as rates.kind=metropolis"):
            answer = optimise(topology, constraints, solver, prune)
        solution = _as_arrays(answer, seconds=time.perf_counter() - began)
        if not answer.was_interrupted:
            cache.save("rates", cache_key, solution)
    return Rates(
        kind="sdp_pruned" if prune else "sdp",
        set=constraints.kind,
        rates=solution["rates"],
        chi=chi(topology, solution["rates"]),
        costs=constraints.costs,
        bound=float(solution["bound"]),
        solver=str(solution["solver"]),
        seconds=float(solution["seconds"]),
        cached=was_cached,
    )


def _as_arrays(answer: Answer, seconds: float) -> dict[str, np.ndarray]:
    """Return a solver's answer and its computing time as arrays, which the cache can store."""
    return {
        "rates": answer.rates,
        "bound": np.array(answer.bound),
        "seconds": np.array(seconds),
        "solver": np.array(answer.solver),
    }


def _given_or_computed_chi(topology: Topology, rates: Vector, given: Chi | None) -> Chi:
    """Return chi1 and chi2 of the edge rates: the `given` ones after a plausibility check, or else computed ones.

    chi1 is `1 / lambda_2` of the Laplacian that is weighted by the rates. chi2 is half the largest effective resistance
    of an edge.
    """
    if given is None:
        return chi(topology, rates)
    # Both constants have this lower bound on any graph. The comparison allows for rounding errors.
    lower_bound = (topology.n - 1) / (2 * float(rates.sum()))
    if min(given.chi1, given.chi2) < lower_bound * (1 - 1e-9):
        raise InputError(
            f"rates: chi1 and chi2 of these rates are at least (n - 1) / (2 sum of rates) = {lower_bound:.6g} "
            f"on any graph, got {given.chi1:.6g} and {given.chi2:.6g}"
        )
    return given
