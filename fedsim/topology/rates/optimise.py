"""Optimal communication rates: choice of the solver, and optional removal of edges with small rates.

All solvers solve the problem in `interior_point`. cvxpy is the reference for small graphs, the interior-point method is
for sparse graphs, and the surrogate is for dense graphs.
"""

from __future__ import annotations

from typing import Literal, get_args

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError, did_you_mean
from fedsim.topology.rates import interior_point, semidefinite, surrogate
from fedsim.topology.rates.affordable_sets import RateSet, rate_set
from fedsim.topology.rates.certificate import Answer
from fedsim.topology.rates.interior_point import required_communication
from fedsim.topology.rates.schemes import SCHEMES
from fedsim.topology.topology import Topology

Vector = NDArray[np.float64]
Solver = Literal["auto", "cvxpy", "interior_point", "surrogate"]
CVXPY_NODES = 20  # number of nodes up to which cvxpy needs less than a second
MAX_QUICK_EDGES = 600  # number of edges up to which the interior-point method needs one or two seconds
MAX_EDGES_IN_MEMORY = 4000  # number of edges up to which the matrices of the interior-point method fit into memory
DENSE_EDGES_PER_NODE = 8  # number of edges per node above which the surrogate is faster
ACCEPTED_GAP = 3e-4  # certified gap below which the result of cvxpy is accepted
_ACCEPTED_SURROGATE_GAP = 5e-3  # certified gap below which the result of the surrogate is accepted
# This limit of the surrogate's steps times n^3 is about 15 minutes on one core, instead of hours for 300 steps.
SURROGATE_WORK_LIMIT = 2e11
NODES = 2000  # largest number of nodes for the SDP


def check_solver(topology: Topology, solver: str) -> None:
    """Raise an error if the solver is unknown or the graph is too large for it.

    No solver takes more than `NODES` nodes. `auto` uses the interior-point method for up to `MAX_EDGES_IN_MEMORY`
    edges. A user who asks for this method may have twice as many.
    """
    names = get_args(Solver)
    if solver not in names:
        raise InputError(f"rates: unknown solver {solver!r}{did_you_mean(solver, names)}; known are {', '.join(names)}")
    if topology.n > NODES:
        raise InputError(
            f"rates of {topology.name!r}: the SDP needs dense {topology.n} x {topology.n} matrices; the limit is "
            f"{NODES} nodes. Use rates: {{kind: metropolis}}, or rates from a file with rates: {{file: ...}}"
        )
    if solver == "interior_point" and topology.m > 2 * MAX_EDGES_IN_MEMORY:
        raise InputError(
            f"rates of {topology.name!r}: the interior point needs dense {topology.m} x {topology.m} matrices; "
            f"the limit is {2 * MAX_EDGES_IN_MEMORY} edges. Use solver: surrogate"
        )


def optimise(topology: Topology, constraints: RateSet, solver: Solver = "auto", prune: bool = False) -> Answer:
    """Return the rates in a constraint set that minimise `sqrt(2 chi1 chi2)`, with their certificate.

    `chi1` is `1 / lambda_2` of the Laplacian, and `chi2` is half the largest effective resistance. The certificate
    is a proven lower bound, and the certified gap is the relative distance from it. `prune` removes edges with small
    rates as long as this helps.

    With `auto`, the solver depends on the graph:

    - up to 20 nodes: cvxpy. The interior-point method follows if cvxpy fails or its certified gap is too large, which
      happens if costs or caps differ by many orders of magnitude.
    - many edges per node: the surrogate. The interior-point method follows if the certified gap is too large and the
      matrices fit into memory.
    - other graphs: the interior-point method.
    """
    from threadpoolctl import threadpool_limits

    check_solver(topology, solver)
    # With one thread, the result does not depend on the number of cores.
    with threadpool_limits(limits=1, user_api="blas"):
        answer = _solve_and_compare_with_rules(topology, constraints, solver)
        if not prune:
            return answer
        return prune_and_resolve(topology, constraints, solver, answer)


def _solve_and_compare_with_rules(topology: Topology, constraints: RateSet, solver: str) -> Answer:
    """Return the solver's rates, unless a simple rule needs no more communication (as on edge-transitive graphs)."""
    if solver == "auto":
        answer = _solve_by_graph_size(topology, constraints)
    else:
        answer = _solve_with(solver, topology, constraints)
    rates_by_rule = {name: constraints.normalise(rule(topology)) for name, rule in SCHEMES.items()}
    cost_by_rule = {name: required_communication(topology, constraints, rates) for name, rates in rates_by_rule.items()}
    best_rule = min(cost_by_rule, key=lambda name: cost_by_rule[name])
    solver_cost = required_communication(topology, constraints, answer.rates)
    solver_is_better = solver_cost * (1 + 1e-9) < cost_by_rule[best_rule]  # by more than rounding errors
    if solver_is_better:
        return answer
    return answer._replace(rates=rates_by_rule[best_rule], solver=f"{answer.solver}, equal to {best_rule}")


def _solve_by_graph_size(topology: Topology, constraints: RateSet) -> Answer:
    """Return the best rates within the constraints, from the solvers that suit the graph's size.

    Graphs with few nodes use cvxpy. Sparse graphs use the interior-point method, if its matrices fit into memory. All
    others use the faster, approximate surrogate. If its result may be 0.5 % or more from the optimum, and memory
    allows, the interior-point method runs as well.
    """
    if topology.n <= CVXPY_NODES:
        return _solve_small_graph(topology, constraints)
    is_dense = topology.m > max(MAX_QUICK_EDGES, DENSE_EDGES_PER_NODE * topology.n)
    interior_point_fits = topology.m <= MAX_EDGES_IN_MEMORY
    if interior_point_fits and not is_dense:
        return _solve_with("interior_point", topology, constraints)
    answer = _solve_with("surrogate", topology, constraints)
    if not interior_point_fits or _certified_gap(topology, constraints, answer) < _ACCEPTED_SURROGATE_GAP:
        return answer
    return _improved_by_interior_point(topology, constraints, answer)


def _solve_small_graph(topology: Topology, constraints: RateSet) -> Answer:
    """Return the best rates within the constraints, as cvxpy finds them.

    The interior-point method takes over if cvxpy fails, or if the gap between its result and its proven lower bound is
    too large.
    """
    try:
        answer = _solve_with("cvxpy", topology, constraints)
    except InputError:  # This is how a failure of cvxpy's solver, Clarabel, is reported.
        return _solve_with("interior_point", topology, constraints)
    if _certified_gap(topology, constraints, answer) < ACCEPTED_GAP:
        return answer
    return _improved_by_interior_point(topology, constraints, answer)


def _certified_gap(topology: Topology, constraints: RateSet, answer: Answer) -> float:
    return 1 - answer.bound / required_communication(topology, constraints, answer.rates)


def _improved_by_interior_point(topology: Topology, constraints: RateSet, first: Answer) -> Answer:
    """Run the interior-point method after the first solver, and return the better rates and the better bound."""
    second = _solve_with("interior_point", topology, constraints)
    better = min((first, second), key=lambda a: required_communication(topology, constraints, a.rates))
    return Answer(
        rates=better.rates,
        bound=max(first.bound, second.bound),
        solver=f"{first.solver}, then {second.solver}",
        was_interrupted=second.was_interrupted,
    )


def _solve_with(solver: str, topology: Topology, constraints: RateSet) -> Answer:
    """Return the best rates within `constraints`, by the solver "cvxpy", "interior_point" or "surrogate"."""
    if solver == "cvxpy":
        return semidefinite.solve(topology, constraints)
    if solver == "interior_point":
        return interior_point.solve(topology, constraints, _tolerance(topology))
    return _solve_by_surrogate(topology, constraints)


def _solve_by_surrogate(topology: Topology, constraints: RateSet) -> Answer:
    """Return the rates within `constraints` that minimise a smoothed objective, with 20 to 300 steps per stage."""
    affordable_steps = int(SURROGATE_WORK_LIMIT / topology.n**3)  # A step costs about n^3.
    steps = max(20, min(300, affordable_steps))
    arc_rates, lower_bound_of_optimum = surrogate.minimise(topology, constraints, steps=steps)
    edge_rates = constraints.arcs_to_edges @ arc_rates
    return Answer(constraints.normalise(edge_rates), lower_bound_of_optimum, "surrogate")


def _tolerance(topology: Topology) -> float:
    """Return the certified relative gap at which the interior-point method stops.

    Larger graphs get a looser tolerance, because each of their steps takes seconds.
    """
    is_small = topology.m <= MAX_QUICK_EDGES and topology.n <= 300
    if is_small:
        return 2e-5
    is_medium = topology.m <= 1500
    return 1e-3 if is_medium else 4e-3


def prune_and_resolve(topology: Topology, constraints: RateSet, solver: Solver, answer: Answer) -> Answer:
    """Improve `answer` by removing the edges with the smallest rates and solving again, as long as this helps.

    It can help because the SDP takes `chi2` as the maximum over all edges, even those with almost zero rates (Nabli &
    Oyallon, JMLR 2025, section 4). Removed edges no longer count in this maximum.

    At first, each attempt removes 15 % of the edges. An attempt without success halves this share. The returned rates
    `[m]` are 0 for removed edges, and the certified lower bound is that for the remaining edges. If Ctrl-C stops a
    solver, no further attempt is made, and the answer says so.
    """
    if answer.was_interrupted:
        return answer
    kept_edges = np.arange(topology.m)
    best = answer
    lowest_communication = required_communication(topology, constraints, best.rates)
    share_to_remove = 0.15
    while share_to_remove * len(kept_edges) >= 1:
        trial_edges = _without_smallest_rates(topology, kept_edges, best.rates[kept_edges], share_to_remove)
        is_nothing_removable = len(trial_edges) == len(kept_edges)
        if is_nothing_removable:
            share_to_remove /= 2
            continue
        trial, trial_communication = _solve_on_edges(topology, constraints, solver, trial_edges)
        if trial.was_interrupted:
            return best._replace(solver=trial.solver, was_interrupted=True)
        is_no_real_gain = trial_communication >= lowest_communication * (1 - 1e-6)
        if is_no_real_gain:
            share_to_remove /= 2
            continue
        kept_edges = trial_edges
        best = trial
        lowest_communication = trial_communication
    return best


def _solve_on_edges(
    topology: Topology, constraints: RateSet, solver: Solver, kept: NDArray[np.int64]
) -> tuple[Answer, float]:
    """Solve the problem for the subgraph with the edge indices `kept`. Return the answer and its `sqrt(2 chi1 chi2)`.

    The answer has rates `[m]` for the whole graph, which are 0 on all other edges.
    """
    subgraph = _subgraph(topology, kept)
    subgraph_constraints = rate_set(subgraph, constraints.kind, constraints.caps)
    answer = _solve_and_compare_with_rules(subgraph, subgraph_constraints, solver)
    communication = required_communication(subgraph, subgraph_constraints, answer.rates)
    rates = np.zeros(topology.m)
    rates[kept] = answer.rates
    return answer._replace(rates=rates), communication


def _subgraph(topology: Topology, kept: NDArray[np.int64]) -> Topology:
    costs = None if topology.costs is None else topology.costs[kept]
    name = f"{topology.name} ({len(kept)} edges)"
    return Topology(name, topology.n, topology.edges[kept], topology.order, costs=costs)


def _without_smallest_rates(
    topology: Topology, kept: NDArray[np.int64], rates: Vector, share: float
) -> NDArray[np.int64]:
    """Return the edge indices `kept` without the `share` of them that has the smallest rates.

    `rates` has one entry for each of `kept`. A maximum spanning tree always remains, so that the graph stays connected.
    """
    is_protected = _spanning_tree(topology, kept, rates)
    removable_rates = np.sort(rates[~is_protected])
    n_wanted = int(share * len(kept))
    if n_wanted < 1 or not len(removable_rates):
        return kept
    n_removed = min(n_wanted, len(removable_rates))
    largest_removed_rate = removable_rates[n_removed - 1]
    limit = largest_removed_rate * (1 + 1e-3)  # Rates that are equal up to 0.1 % are removed together.
    return kept[is_protected | (rates > limit)]


def _spanning_tree(topology: Topology, kept: NDArray[np.int64], rates: Vector) -> NDArray[np.bool_]:
    """Return which of the kept edges belong to a maximum spanning tree, with the rates as weights."""
    from scipy.sparse import coo_array
    from scipy.sparse.csgraph import minimum_spanning_tree

    u, v = topology.edges[kept].T.astype(np.int32)  # older versions of scipy accept only int32 here
    # The largest rate has rank 1, so a minimum tree of the ranks is a maximum tree of the rates. All ranks differ, so
    # the weights in the result identify its edges.
    ranks = np.empty(len(kept))
    ranks[np.argsort(-rates, kind="stable")] = np.arange(1, len(kept) + 1)
    tree = minimum_spanning_tree(coo_array((ranks, (u, v)), shape=(topology.n, topology.n)).tocsr())
    return np.isin(ranks, tree.data)
