"""Optimal communication rates by a primal-dual interior-point method, for graphs too large for a general SDP solver.

The problem is an improved form of Nabli & Oyallon, JMLR 2025, Prop. 7, with the same optimum. The variables are the arc
rates `l` and the scalars `t` and `g`:

    minimise g   subject to   Lap(E l) >= t J,   R_e(E l) <= t for every edge,   M l <= g caps,   l >= 0,

with `J = I - 11^T/n`. The dual variables are `Y` (positive semidefinite), `p`, `y` and `z`. The optimal value is
`g = sqrt(2 chi1 chi2)`, and the optimal rates are `E l / g`. With `X = (Lap - tJ)^+`, `P = Lap^+`, `K_X = B^T X B` and
the slack `s = t - R`, the Newton matrix over edges is

    H = K_X o K_Y + 2 K_P o (B^T P Lap(p) P B) + S diag(p/s) S,   S = K_P o K_P

(`o` is the entrywise product; HKM direction), plus terms for the constraint set. All matrices are dense, so that a step
costs O(m^3 + n^3).

In the code, `l` is `arc_rates`, `t` is `threshold` and `g` is `cap_multiple`. The four constraints have the prefixes
`spectral` (dual `Y`), `resistance` (`p`), `cap` (`y`) and `rate` (`z`).
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.topology.rates.affordable_sets import RateSet
from fedsim.topology.rates.certificate import Answer, lower_bound, weighted_laplacian
from fedsim.topology.rates.surrogate import WARM_START_POWERS, certified_lower_bound, minimise
from fedsim.topology.spectral import edge_quadratic_forms, pseudo_inverse
from fedsim.topology.topology import Topology

Vector = NDArray[np.float64]
Matrix = NDArray[np.float64]
STEPS = 60
_INTERRUPTED_SOLVER = "interior_point, stopped before its end"
LOG = logging.getLogger(__name__)
_BOUNDARY_SHARE = 0.95  # share of the way to the nearest constraint that a step may go
_BACKTRACKING_FACTOR = 0.8  # factor by which a primal step shrinks while it is too long
_SHORTEST_STEP = 1e-12  # length below which a primal step is taken even if it is not safely feasible


def solve(topology: Topology, constraints: RateSet, tolerance: float) -> Answer:
    """Return the edge rates that need the least communication, among those that the constraints allow.

    The communication is `sqrt(largest effective resistance / lambda_2)`, for the Laplacian that is weighted by the edge
    rates. The solver stops if the certified relative gap is below `tolerance`, the steps no longer make progress, a
    matrix cannot be factorised because of rounding errors, or the user presses Ctrl-C. The returned bound shows the
    accuracy. Every step is reported in the log.
    """
    began = time.perf_counter()
    LOG.info("%d nodes, %d edges: looking for a start", topology.n, topology.m)
    try:
        point = _feasible_start(topology, constraints)
    except KeyboardInterrupt:
        return _equal_rates_answer(topology, constraints)
    best = _BestSoFar(point.edge_rates())
    was_interrupted = False
    try:
        _follow_central_path(point, best, tolerance, began)
    except KeyboardInterrupt:
        was_interrupted = True
    return Answer(
        rates=constraints.normalise(best.edge_rates),
        bound=max(best.bound, point.bound()),
        solver=_INTERRUPTED_SOLVER if was_interrupted else "interior_point",
        was_interrupted=was_interrupted,
    )


def _equal_rates_answer(topology: Topology, constraints: RateSet) -> Answer:
    """Return equal rates, with a lower bound that shows their accuracy, for a solver that was stopped at its start."""
    equal_arc_rates = np.ones(constraints.arcs)
    edge_rates = constraints.normalise(constraints.arcs_to_edges @ equal_arc_rates)
    moderate_power = 16.0  # The bound approximates maxima by p-norms with this p. A large p gives a poor bound here.
    bound = certified_lower_bound(topology, constraints, equal_arc_rates, power=moderate_power)
    return Answer(edge_rates, bound, solver=_INTERRUPTED_SOLVER, was_interrupted=True)


@dataclass
class _BestSoFar:
    """The best edge rates and the best certified lower bound so far. They remain if the user presses Ctrl-C."""

    edge_rates: Vector
    bound: float = 0.0


def _follow_central_path(point: _Point, best: _BestSoFar, tolerance: float, began: float) -> None:
    """Move `point` by Newton steps, and record the best rates and the best lower bound in `best`.

    This ends when `best` is provably within the relative `tolerance` of the optimum, when the steps fail or stall, or
    after `STEPS` steps. `began` is the solver's start time, for the log.
    """
    stalled_step_length = 1e-3
    max_stalled_steps = 2  # in a row
    communication_cost = partial(required_communication, point.topology, point.constraints)
    lowest_cost = communication_cost(best.edge_rates)
    n_stalled_steps = 0
    for step in range(1, STEPS + 1):
        try:
            step_length = point.step()
        except np.linalg.LinAlgError:
            return
        n_stalled_steps = n_stalled_steps + 1 if step_length < stalled_step_length else 0
        edge_rates = point.edge_rates()
        cost = communication_cost(edge_rates)
        if cost < lowest_cost:
            lowest_cost, best.edge_rates = cost, edge_rates
        LOG.info("step %d, %.0f s: within about %.2g %%", step, time.perf_counter() - began, 100 * point.estimated_gap)
        # A proven lower bound is expensive. It is only computed when the estimated gap is small, or at a stall.
        if point.estimated_gap < 3 * tolerance or n_stalled_steps > 0:
            best.bound = max(best.bound, point.bound())
            is_proven_accurate = lowest_cost - best.bound < tolerance * lowest_cost
            if is_proven_accurate:
                return
        if n_stalled_steps > max_stalled_steps:
            return


def required_communication(topology: Topology, constraints: RateSet, edge_rates: Vector) -> float:
    """Return the communication that some edge rates require, once they are scaled to fit a constraint set.

    The communication is `sqrt(largest effective resistance / lambda_2)`, also written `sqrt(2 chi1 chi2)`. The largest
    resistance is taken over all edges of the graph, including those with rate 0.
    """
    laplacian = weighted_laplacian(edge_rates, topology)
    lambda_2 = np.linalg.eigvalsh(laplacian)[1]
    if lambda_2 <= 0:
        return np.inf
    resistances = edge_quadratic_forms(pseudo_inverse(laplacian), topology)
    # To fit the set exactly, the rates are divided by this factor. That multiplies the resistances by it and divides
    # lambda_2 by it. So their ratio grows by its square, and the root by the factor itself.
    overload_factor = constraints.largest_relative_load(edge_rates)
    return float(np.sqrt(resistances.max() / lambda_2)) * overload_factor


def _feasible_start(topology: Topology, constraints: RateSet) -> _Point:
    """Return a strictly feasible start: a rough minimum of a smoothed objective, mixed with equal rates.

    Strictly feasible means `resistances < threshold < lambda_2` and `loads < cap_multiple * caps`.
    """
    rough_rates, _ = minimise(topology, constraints, powers=WARM_START_POWERS, steps=30, certify=False)
    arc_rates = 0.9 * rough_rates + 0.1 * rough_rates.mean()  # This keeps every rate away from 0.
    return _strictly_feasible_point(topology, constraints, arc_rates)


def _strictly_feasible_point(topology: Topology, constraints: RateSet, arc_rates: Vector) -> _Point:
    """Return a point with a multiple of these positive rates, whose constraints hold by a margin of 10 %."""
    margin = 1.1
    laplacian = weighted_laplacian(constraints.arcs_to_edges @ arc_rates, topology)
    lambda_2 = np.linalg.eigvalsh(laplacian)[1]
    max_resistance = edge_quadratic_forms(pseudo_inverse(laplacian), topology).max()
    max_load = ((constraints.arcs_to_loads @ arc_rates) / constraints.caps).max()

    # Multiplying the rates by `scale` multiplies lambda_2 and the loads by it, and divides the resistances by it.
    # Afterwards, lambda_2 is `margin * threshold`, and the largest resistance is `threshold / margin`.
    scale = margin * np.sqrt(max_resistance / lambda_2)
    threshold = float(np.sqrt(lambda_2 * max_resistance))
    cap_multiple = margin * scale * max_load
    return _Point(topology, constraints, arc_rates=scale * arc_rates, threshold=threshold, cap_multiple=cap_multiple)


class _Point:
    """A strictly feasible primal point with positive dual variables. `step` performs a Newton step."""

    def __init__(
        self, topology: Topology, constraints: RateSet, arc_rates: Vector, threshold: float, cap_multiple: float
    ) -> None:
        """Start at strictly feasible primal variables, and choose a dual variable for each constraint.

        The problem is to minimise `cap_multiple` subject to `resistances <= threshold <= lambda_2`, `loads <=
        cap_multiple * caps` and `arc_rates >= 0`. The resistances and lambda_2 are those of the Laplacian that is
        weighted by the rates. The slack of a constraint is the difference between its two sides.
        """
        self.topology = topology
        self.constraints = constraints
        self.u, self.v = topology.edges.T  # the two ends of each edge
        self.arc_rates = arc_rates
        self.threshold = threshold
        self.cap_multiple = cap_multiple
        self._update_slacks()  # This sets all slacks that are used below.

        # Each dual variable starts at `mu / slack`. An optimum has `sum(caps * cap_dual) = 1`, so mu is chosen to make
        # `sum(caps * mu / cap_slack) = 1`.
        mu = 1 / (constraints.caps / self.cap_slack).sum()
        self.resistance_dual = mu / self.resistance_slack  # for resistances <= threshold
        self.rate_dual = mu / arc_rates  # for arc_rates >= 0
        self.cap_dual = mu / self.cap_slack  # for loads <= cap_multiple * caps
        # The slack of `lambda_2 >= threshold` is a matrix, so its pseudo-inverse takes the place of `1 / slack`.
        self.spectral_dual = mu * self.inverse_slack
        self.last_step_length = 1.0

    def edge_rates(self) -> Vector:
        """Return the rate of each edge, which is the sum of the rates of its one or two arcs."""
        return self.constraints.arcs_to_edges @ self.arc_rates

    def _update_slacks(self) -> None:
        """Compute the slack of each constraint, which is the difference between its sides, and two pseudo-inverses.

        The constraints are `resistances <= threshold <= lambda_2` and `loads <= cap_multiple * caps`.
        """
        n = self.topology.n
        self.laplacian = weighted_laplacian(self.edge_rates(), self.topology)
        self.laplacian_inverse = pseudo_inverse(self.laplacian)
        # lambda_2 >= threshold holds if this matrix is positive semidefinite. `I - 1/n` projects out the mean.
        self.spectral_slack = self.laplacian - self.threshold * (np.eye(n) - 1 / n)
        self.inverse_slack = pseudo_inverse(self.spectral_slack)
        resistances = edge_quadratic_forms(self.laplacian_inverse, self.topology)
        self.resistance_slack = self.threshold - resistances
        loads = self.constraints.arcs_to_loads @ self.arc_rates
        self.cap_slack = self.cap_multiple * self.constraints.caps - loads

    @property
    def complementarity(self) -> float:
        """The sum of all products of a slack and its dual variable: the duality gap, if the duals are feasible."""
        return float(
            (self.spectral_dual * self.spectral_slack).sum()
            + self.resistance_dual @ self.resistance_slack
            + self.rate_dual @ self.arc_rates
            + self.cap_dual @ self.cap_slack
        )

    @property
    def estimated_gap(self) -> float:
        """Relative duality gap, not certified."""
        return self.complementarity / self.cap_multiple

    def bound(self) -> float:
        """Return the certified lower bound from the current dual variables."""
        return lower_bound(
            self.topology, self.constraints, self.spectral_dual, self.resistance_dual, self.laplacian_inverse
        )

    def step(self) -> float:
        """Move towards the central path; return the smaller of the primal and dual step lengths."""
        # Count the products `slack * dual`. A scalar constraint has one. The slack of `lambda_2 >= threshold` is a
        # matrix of rank n - 1, and counts as n - 1 products.
        n_spectral_products = self.topology.n - 1
        n_products = n_spectral_products + len(self.resistance_dual) + len(self.rate_dual) + len(self.cap_dual)
        # The step aims at the value `mu` for every product, which is 10 % to 80 % of their current mean. After a short
        # step, the target is cautious (80 %). After a full step, it is ambitious (10 %).
        centring = min(0.8, max(0.1, 1 - self.last_step_length))
        mu = centring * self.complementarity / n_products
        direction = _Direction(self, mu)
        primal_length = self._take_primal_step(direction)
        dual_length = self._take_dual_step(direction)
        self.last_step_length = min(primal_length, dual_length)
        return self.last_step_length

    def _take_primal_step(self, change: _Direction) -> float:
        """Move the primal variables along a direction, and return the length of the step.

        The resistances are not linear in the rates. So the step shrinks until each of their slacks keeps 2 % of its old
        value. A step below `_SHORTEST_STEP` is taken in any case, even if it leads to an infeasible point.
        """
        length = self._longest_primal_step(change)
        old_rates = self.arc_rates
        old_threshold = self.threshold
        old_multiple = self.cap_multiple
        old_slack = self.resistance_slack
        while True:
            self.arc_rates = old_rates + length * change.arc_rates
            self.threshold = old_threshold + length * change.threshold
            self.cap_multiple = old_multiple + length * change.cap_multiple
            self._update_slacks_or_mark_infeasible(old_slack)
            is_safely_feasible = (self.resistance_slack > 0.02 * old_slack).all()
            if is_safely_feasible or length < _SHORTEST_STEP:
                return length
            length *= _BACKTRACKING_FACTOR

    def _update_slacks_or_mark_infeasible(self, old_resistance_slack: Vector) -> None:
        """Compute the slacks at a trial point. If that fails, a negative `resistance_slack` marks it infeasible."""
        try:
            self._update_slacks()
        except np.linalg.LinAlgError:
            # A matrix is not positive definite, so the true slacks are unknown.
            self.resistance_slack = -old_resistance_slack

    def _longest_primal_step(self, change: _Direction) -> float:
        """Return the step length, at most 1, that goes 95 % of the way to the nearest linearised constraint."""
        length = min(
            1.0,
            _BOUNDARY_SHARE * _longest_step(self.arc_rates, change.arc_rates),
            _BOUNDARY_SHARE * _longest_step(self.cap_slack, change.cap_slack),
            _BOUNDARY_SHARE * _longest_step(self.resistance_slack, change.resistance_slack),
        )
        return min(length, _BOUNDARY_SHARE * _longest_psd_step(self.spectral_slack, change.spectral_slack))

    def _take_dual_step(self, change: _Direction) -> float:
        """Move the dual variables along a direction, at most 95 % of the way to their bounds. Return the length."""
        room = min(
            _longest_step(self.rate_dual, change.rate_dual),
            _longest_step(self.cap_dual, change.cap_dual),
            _longest_step(self.resistance_dual, change.resistance_dual),
            _longest_psd_step(self.spectral_dual, change.spectral_dual),
        )
        length = min(1.0, _BOUNDARY_SHARE * room)
        self.spectral_dual = self.spectral_dual + length * change.spectral_dual
        self.resistance_dual = self.resistance_dual + length * change.resistance_dual
        self.rate_dual = self.rate_dual + length * change.rate_dual
        self.cap_dual = self.cap_dual + length * change.cap_dual
        return length


class _EliminatedArcs(NamedTuple):
    """The terms that the arc rates leave in Newton's system. A pull is a part of its right side."""

    arc_scales: Vector  # each arc's rate divided by its dual variable
    edge_scales: Vector  # their sums by edge
    loads_per_edge: Matrix  # `[caps, edges]`: the load of an edge's rate, if it is split in proportion to the scales
    caps_block: Matrix  # `[caps, caps]`: a term that couples the dual variables of the caps
    edge_pull: Vector
    caps_pull: Vector


class _EdgeChange(NamedTuple):
    """The change of the edge rates: `constant + threshold change * per_threshold - per_cap_dual @ new cap duals`."""

    constant: Vector
    per_threshold: Vector
    per_cap_dual: Matrix


def _eliminate_arcs(point: _Point, mu: float) -> _EliminatedArcs:
    """Eliminate the arc rates from Newton's system, and return the terms that they leave in the other equations.

    An edge has one or two arcs. E = `arcs_to_edges` adds up their rates, and M = `arcs_to_loads` gives their loads.
    With the new dual variables y of the caps and a multiplier v for each edge, Newton's equation of the arcs is

        arc changes = D (mu / arc_rates - M' y + E' v),   where D = diag(arc_scales).

    Multiplying it by E gives the first line below. Multiplying it by M, and substituting v, gives the second.

        v            = (edge changes - edge_pull) / edge_scales + loads_per_edge' y
        load changes = pull_on_loads + loads_per_edge (edge changes - edge_pull) - caps_block y
    """
    arcs_to_loads, arcs_to_edges = point.constraints.arcs_to_loads, point.constraints.arcs_to_edges
    arc_scales = point.arc_rates / point.rate_dual  # `[arcs]`
    edge_scales = arcs_to_edges @ arc_scales  # `[edges]`, the diagonal of E D E'
    loads_per_edge, caps_block = _load_terms(point.constraints, arc_scales, edge_scales)
    edge_pull = arcs_to_edges @ (arc_scales * (mu / point.arc_rates))  # E D (mu / arc_rates)
    pull_on_loads = arcs_to_loads @ (arc_scales * mu / point.arc_rates)  # M D (mu / arc_rates)
    caps_pull = pull_on_loads - loads_per_edge @ edge_pull  # the constant part of the load changes
    return _EliminatedArcs(arc_scales, edge_scales, loads_per_edge, caps_block, edge_pull, caps_pull)


def _load_terms(constraints: RateSet, arc_scales: Vector, edge_scales: Vector) -> tuple[Matrix, Matrix]:
    """Return two dense blocks of Newton's system, `loads_per_edge [caps, edges]` and `caps_block [caps, caps]`.

    With the sparse matrices M = `arcs_to_loads` and E = `arcs_to_edges`, and with D = `diag(arc_scales)`, they are

        loads_per_edge = M D E' diag(1 / edge_scales)
        caps_block     = M D M' - loads_per_edge diag(edge_scales) loads_per_edge'     (a Schur complement)
    """
    # All these products are sparse. `matrix * vector` scales the columns, like `matrix @ diag(vector)`.
    scaled_loads = constraints.arcs_to_loads * arc_scales  # M D
    loads_per_edge = (scaled_loads @ constraints.arcs_to_edges.T) / edge_scales
    coupling_by_arcs = scaled_loads @ constraints.arcs_to_loads.T
    coupling_by_edges = (loads_per_edge * edge_scales) @ loads_per_edge.T
    caps_block = coupling_by_arcs.toarray() - coupling_by_edges  # Dense minus sparse is dense.
    return loads_per_edge.toarray(), caps_block


def _eliminate_edges(
    newton_matrix: Matrix, barrier_gradient: Vector, threshold_column: Vector, arcs: _EliminatedArcs
) -> _EdgeChange:
    """Express the change dw of the edge rates by the other unknowns of Newton's system. Overwrite `newton_matrix`.

    These unknowns are the change dt of the threshold, and the new dual variables y of the caps. Newton's equation of
    the edges is

        (newton_matrix + diag(1 / edge_scales)) dw
            = (edge_pull / edge_scales + barrier_gradient) + threshold_column dt - loads_per_edge' y.

    Solving it for each of the three terms on the right gives `dw = constant + per_threshold dt - per_cap_dual y`.
    """
    from scipy.linalg import cho_factor, cho_solve

    newton_matrix[np.diag_indices(len(newton_matrix))] += 1 / arcs.edge_scales
    factor = cho_factor(newton_matrix, lower=False, overwrite_a=True, check_finite=False)
    constant_side = arcs.edge_pull / arcs.edge_scales + barrier_gradient
    right_sides = [constant_side, threshold_column, arcs.loads_per_edge.T]
    solved = cho_solve(factor, np.column_stack(right_sides), check_finite=False)
    return _EdgeChange(constant=solved[:, 0], per_threshold=solved[:, 1], per_cap_dual=solved[:, 2:])


def _edge_changes(edges: _EdgeChange, threshold_change: float, new_cap_dual: Vector) -> Vector:
    """Return the change of the edge rates, once the two unknowns on which it depends are known."""
    return edges.constant - edges.per_cap_dual @ new_cap_dual + threshold_change * edges.per_threshold


class _Direction:
    """Newton's direction for complementarity products equal to `mu`.

    An attribute with the name of a variable is its change: `self.threshold` is the change of `point.threshold`.
    """

    def __init__(self, point: _Point, mu: float) -> None:
        """Compute Newton's change of each variable and slack of `point`, which aims at `slack * dual = mu`.

        Each change gets the name of its variable: `self.threshold` is the change of `point.threshold`.
        """
        self.point = point
        self.mu = mu
        transfer_resistances = _edge_pair_forms(point.laplacian_inverse, point)  # `[edges, edges]`
        # The resistance of the edge e falls with the rate of the edge f at the slope `transfer_resistances[e, f]^2`.
        self.resistance_slopes = transfer_resistances**2
        edge_changes, arc_changes, threshold_change, cap_multiple_change, new_cap_dual = self._solve_newton_system(
            transfer_resistances
        )
        self.arc_rates = arc_changes
        self.threshold = threshold_change
        self.cap_multiple = cap_multiple_change

        # The remaining changes follow for one constraint at a time. The first is lambda_2 >= threshold.
        self.spectral_slack, self.spectral_dual = self._spectral_changes(edge_changes, threshold_change)
        # resistances <= threshold
        self.resistance_slack, self.resistance_dual = self._resistance_changes(edge_changes, threshold_change)
        # arc_rates >= 0, so the rates are their own slack
        self.rate_dual = _dual_change(point.rate_dual, point.arc_rates, arc_changes, mu)
        # loads <= cap_multiple * caps
        load_changes = point.constraints.arcs_to_loads @ arc_changes
        self.cap_slack = cap_multiple_change * point.constraints.caps - load_changes
        self.cap_dual = new_cap_dual - point.cap_dual

    def _solve_newton_system(self, transfer_resistances: Matrix) -> tuple[Vector, Vector, float, float, Vector]:
        """Return the changes of edge rates, arc rates, `threshold` and `cap_multiple`, and the new `cap_dual`.

        These five are the unknowns of Newton's linear system, which is solved by block elimination.
        """
        threshold_column, threshold_diagonal = self._threshold_coefficients()
        barrier_gradient = self._barrier_gradient()
        newton_matrix = self._newton_matrix(transfer_resistances)

        # Eliminate the arc rates, and then the edge rates. This leaves a small system for the other three unknowns.
        arcs = _eliminate_arcs(self.point, self.mu)
        edges = _eliminate_edges(newton_matrix, barrier_gradient, threshold_column, arcs)
        new_cap_dual, threshold_change, cap_multiple_change = self._solve_reduced_system(
            arcs, edges, threshold_column, threshold_diagonal
        )

        # Substitute back, in the opposite order.
        edge_changes = _edge_changes(edges, threshold_change, new_cap_dual)
        arc_changes = self._change_of_arc_rates(edge_changes, arcs, new_cap_dual)
        return edge_changes, arc_changes, threshold_change, cap_multiple_change, new_cap_dual

    def _threshold_coefficients(self) -> tuple[Vector, float]:
        """Return the column `[edges]` and the diagonal entry with which the threshold enters Newton's system.

        Each constraint on the threshold contributes its ratio `dual / slack`. That of `lambda_2 >= threshold` is a
        matrix. With the vector b_e that is +1 and -1 at the ends of the edge e, the results are

            column[e] = b_e' spectral_ratio b_e - (resistance_slopes @ resistance_ratios)[e]
            diagonal  = trace(spectral_ratio) + sum(resistance_ratios)

        The two signs in the column differ because a higher threshold tightens one constraint and loosens the other.
        """
        point = self.point
        spectral_ratio = point.inverse_slack @ point.spectral_dual  # `[n, n]`
        resistance_ratios = point.resistance_dual / point.resistance_slack  # `[edges]`
        # `edge_quadratic_forms` needs a symmetric matrix. The symmetric part has the same quadratic forms.
        spectral_column = edge_quadratic_forms(_symmetric_part(spectral_ratio), point.topology)
        diagonal = float(np.trace(spectral_ratio) + resistance_ratios.sum())
        column = spectral_column - self.resistance_slopes @ resistance_ratios
        return column, diagonal

    def _barrier_gradient(self) -> Vector:
        """Return the gradient of `mu * (log det(spectral_slack) + sum(log(resistance_slack)))` in the edge rates.

        This barrier belongs to the constraints `lambda_2 >= threshold` and `resistances <= threshold`.
        """
        point = self.point
        # `inverse_slack` is the pseudo-inverse X of `spectral_slack`. The edge (u, v) gets `X_uu + X_vv - 2 X_uv`.
        spectral_part = edge_quadratic_forms(point.inverse_slack, point.topology)
        # `resistance_slopes [edges, edges]` says how fast each slack grows with each edge's rate.
        resistance_part = self.resistance_slopes @ (1 / point.resistance_slack)
        return self.mu * (spectral_part + resistance_part)

    def _newton_matrix(self, transfer_resistances: Matrix) -> Matrix:
        """Return the matrix `[edges, edges]` with which the changes of the edge rates enter Newton's system.

        Two terms come from `resistances <= threshold`, and one from `lambda_2 >= threshold`. Only the upper triangle
        is valid, because the Cholesky factorisation reads no more.
        """
        matrix = self._resistance_slope_term()
        matrix += self._resistance_curvature_term(transfer_resistances)
        matrix += self._spectral_term()
        return matrix

    def _resistance_slope_term(self) -> Matrix:
        """Return the upper triangle of `S diag(resistance_dual / resistance_slack) S'`, for S = `resistance_slopes`."""
        root_of_diagonal = np.sqrt(self.point.resistance_dual / self.point.resistance_slack)
        return _upper_gram_matrix(self.resistance_slopes * root_of_diagonal)

    def _resistance_curvature_term(self, transfer_resistances: Matrix) -> Matrix:
        """Return the Hessian of `resistance_dual . resistances` in the edge rates.

        Its entry (e, f) is `2 (b_e' P Lap(resistance_dual) P b_f) transfer_resistances[e, f]`. P is the pseudo-inverse
        of the Laplacian, and b_e is +1 and -1 at the ends of the edge e.
        """
        point = self.point
        inverse = point.laplacian_inverse
        term = 2 * _edge_pair_forms(
            inverse @ weighted_laplacian(point.resistance_dual, point.topology) @ inverse, point
        )
        term *= transfer_resistances  # in place, to save memory
        return term

    def _spectral_term(self) -> Matrix:
        """Return the part of Newton's matrix that comes from `lambda_2 >= threshold`.

        Its entry (e, f) is `(b_e' inverse_slack b_f) (b_e' spectral_dual b_f)`. b_e is +1 and -1 at the ends of edge e.
        """
        term = _edge_pair_forms(self.point.inverse_slack, self.point)
        term *= _edge_pair_forms(self.point.spectral_dual, self.point)  # in place, to save memory
        return term

    def _change_of_arc_rates(self, edge_changes: Vector, arcs: _EliminatedArcs, new_cap_dual: Vector) -> Vector:
        """Split the change of each edge's rate among its one or two arcs, and return the arcs' changes.

        By Newton's equation, an arc changes by `arc_scale * (mu / rate - price + multiplier)`. Its price is the cost of
        its loads at the dual variables `new_cap_dual`. The multiplier is the same for the arcs of an edge.
        """
        constraints = self.point.constraints
        arc_prices = constraints.arcs_to_loads.T @ new_cap_dual
        edge_multipliers = self._edge_multipliers(edge_changes, arcs, arc_prices)
        arc_multipliers = constraints.arcs_to_edges.T @ edge_multipliers  # Each arc gets that of its edge.
        return arcs.arc_scales * (self.mu / self.point.arc_rates - arc_prices + arc_multipliers)

    def _edge_multipliers(self, edge_changes: Vector, arcs: _EliminatedArcs, arc_prices: Vector) -> Vector:
        """Return the multiplier of each edge for which the changes of its arcs add up to the edge's change.

        The second line is the sum of the first over the arcs of an edge, term by term. It is solved for the multiplier.

            arc_change  = arc_scale * mu / rate  -  arc_scale * price  +  arc_scale  * multiplier
            edge_change = edge_pull              -  summed_prices      +  edge_scale * multiplier
        """
        summed_prices = self.point.constraints.arcs_to_edges @ (arcs.arc_scales * arc_prices)
        return (edge_changes - arcs.edge_pull + summed_prices) / arcs.edge_scales

    def _solve_reduced_system(
        self, arcs: _EliminatedArcs, edges: _EdgeChange, threshold_column: Vector, threshold_diagonal: float
    ) -> tuple[Vector, float, float]:
        """Solve the part of Newton's system that remains after the rates are eliminated, and return y, dt and dg.

        y has the new dual variables of the caps. dt and dg are the changes of `threshold` and `cap_multiple`.

            block y    + border dt + caps dg = side_of_caps
            border . y + corner dt           = side_of_threshold
            caps . y                         = 1
        """
        block, border, side_of_caps = self._equations_of_caps(arcs, edges)
        corner, side_of_threshold = self._equation_of_threshold(edges, threshold_column, threshold_diagonal)
        matrix = self._reduced_matrix(block, border, corner)
        del block  # It is dense, `[caps, caps]`.
        right_side = np.concatenate([side_of_caps, [side_of_threshold, 1.0]])
        solution = np.asarray(np.linalg.solve(matrix, right_side), np.float64)
        new_cap_dual = solution[:-2]
        threshold_change, cap_multiple_change = solution[-2:].tolist()
        return new_cap_dual, threshold_change, cap_multiple_change

    def _equations_of_caps(self, arcs: _EliminatedArcs, edges: _EdgeChange) -> tuple[Matrix, Vector, Vector]:
        """Return the coefficients of y and of dt, and the right side, in the linearised `cap_slack * cap_dual = mu`.

        y is the new `cap_dual`. dt, dg and dw are the changes of `threshold`, `cap_multiple` and the edge rates. The
        code substitutes the second line into the first:

            (diag(cap_slack / cap_dual) + caps_block) y + caps dg - loads_per_edge dw = mu / cap_dual + caps_pull
            dw = edges.constant + edges.per_threshold dt - edges.per_cap_dual y
        """
        point = self.point
        loads_per_edge = arcs.loads_per_edge
        of_y = np.diag(point.cap_slack / point.cap_dual) + arcs.caps_block + loads_per_edge @ edges.per_cap_dual
        of_dt = -(loads_per_edge @ edges.per_threshold)
        right_side = self.mu / point.cap_dual + arcs.caps_pull + loads_per_edge @ edges.constant
        return of_y, of_dt, right_side

    def _equation_of_threshold(self, edges: _EdgeChange, column: Vector, diagonal: float) -> tuple[float, float]:
        """Return the coefficient of the threshold's change dt, and the right side, in its optimality condition.

        The code substitutes the second line, the change dw of the edge rates, into the first:

            column . dw - diagonal dt = threshold_pull
            dw = edges.constant + edges.per_threshold dt - edges.per_cap_dual y

        The coefficient of y, the new `cap_dual`, is left out. The symmetric system has it in the equations of the caps.
        """
        point = self.point
        of_dt = float(column @ edges.per_threshold - diagonal)
        # `threshold_pull` is the derivative of the logarithmic barriers in the threshold.
        threshold_pull = self.mu * (np.trace(point.inverse_slack) - (1 / point.resistance_slack).sum())
        right_side = float(threshold_pull - column @ edges.constant)
        return of_dt, right_side

    def _reduced_matrix(self, block: Matrix, border: Vector, corner: float) -> Matrix:
        """Assemble the symmetric matrix of Newton's system that remains after the rates are eliminated.

        `caps` is the vector of the constraint set's limits. Each row is shown with its unknown:

            [ block     border  caps ]   one dual variable for each cap
            [ border^T  corner  0    ]   threshold
            [ caps^T    0       0    ]   cap_multiple
        """
        n_caps = len(block)
        threshold_index = n_caps
        multiple_index = n_caps + 1
        matrix = np.zeros((n_caps + 2, n_caps + 2))
        matrix[:n_caps, :n_caps] = block
        matrix[:n_caps, threshold_index] = matrix[threshold_index, :n_caps] = border
        matrix[threshold_index, threshold_index] = corner
        matrix[:n_caps, multiple_index] = matrix[multiple_index, :n_caps] = self.point.constraints.caps
        return matrix

    def _spectral_changes(self, edge_changes: Vector, threshold_change: float) -> tuple[Matrix, Matrix]:
        """Return the changes of the slack and of the dual variable of `lambda_2 >= threshold`. Both are `[n, n]`."""
        point = self.point
        n = point.topology.n
        # The slack is `Laplacian - threshold * (I - 1/n)`, which is linear in the rates and the threshold.
        slack_change = weighted_laplacian(edge_changes, point.topology) - threshold_change * (np.eye(n) - 1 / n)
        # For numbers, `slack * dual = mu` needs the change `mu / slack - dual - slack_change * dual / slack`. For
        # matrices, `inverse_slack` replaces the division. The last term is made symmetric, as the dual must stay so.
        last_term = point.inverse_slack @ slack_change @ point.spectral_dual
        dual_change = self.mu * point.inverse_slack - point.spectral_dual - _symmetric_part(last_term)
        return slack_change, dual_change

    def _resistance_changes(self, edge_changes: Vector, threshold_change: float) -> tuple[Vector, Vector]:
        """Return the changes of the slacks and of the dual variables of `resistances <= threshold`, to first order."""
        point = self.point
        fall_of_resistances = self.resistance_slopes @ edge_changes  # Higher rates lower the resistances.
        slack_change = threshold_change + fall_of_resistances
        return slack_change, _dual_change(point.resistance_dual, point.resistance_slack, slack_change, self.mu)


def _symmetric_part(matrix: Matrix) -> Matrix:
    return 0.5 * (matrix + matrix.T)


def _upper_gram_matrix(factor: Matrix) -> Matrix:
    """Return `factor @ factor.T`, of which only the upper triangle is computed."""
    from scipy.linalg import get_blas_funcs

    (syrk,) = get_blas_funcs(("syrk",), (factor,))
    # With `trans=1`, `syrk` returns `a.T @ a`, so `a = factor.T` gives the wanted product. BLAS needs Fortran order,
    # which the transpose of an array in C order has without a copy.
    return syrk(1.0, factor.T, trans=1, lower=0)


def _dual_change(dual: Vector, slack: Vector, slack_change: Vector, mu: float) -> Vector:
    """Return the change of a dual variable that gives `slack * dual = mu`, to first order."""
    return mu / slack - dual - (dual / slack) * slack_change


def _edge_pair_forms(matrix: Matrix, point: _Point) -> Matrix:
    """Return `b_e' matrix b_f` for all pairs of edges `[m, m]`. `b_e` is +1 and -1 at the ends of the edge e."""
    nodes_by_edges = (matrix[point.u] - matrix[point.v]).T
    return nodes_by_edges[point.u] - nodes_by_edges[point.v]


def _longest_step(x: Vector, dx: Vector) -> float:
    """Return the largest step length for which `x` stays positive."""
    shrinking = dx < 0
    if not shrinking.any():
        return np.inf
    return float((-x[shrinking] / dx[shrinking]).min())


def _longest_psd_step(matrix: Matrix, change: Matrix) -> float:
    """Return the largest t for which `matrix + t * change` is positive semidefinite on vectors with sum 0.

    Like Laplacians, both matrices map the vector of ones to 0. On vectors with sum 0, `matrix` is positive definite.
    """
    from scipy.linalg import eigh

    # With `matrix = L L'`, the condition is `I + t * relative_change >= 0`. It ends at `1 + t * eigenvalue = 0`.
    relative_change = _divided_on_both_sides(change, _cholesky_on_zero_sums(matrix))  # L^-1 change L^-T
    smallest_eigenvalue = eigh(relative_change, eigvals_only=True, subset_by_index=(0, 0))[0]
    return -1 / smallest_eigenvalue if smallest_eigenvalue < 0 else np.inf


def _cholesky_on_zero_sums(matrix: Matrix) -> Matrix:
    """Return a lower triangular L for which `L L'` acts like `matrix` on vectors with sum 0.

    `matrix` is positive definite on these vectors, but maps the vector of ones to 0. So it is singular itself.
    """
    from scipy.linalg import cholesky

    n = len(matrix)
    mean_eigenvalue = np.trace(matrix) / n
    # A number that is added to all entries has no effect on vectors with sum 0. Adding this one raises the eigenvalue
    # of the vector of ones from 0 to `mean_eigenvalue`.
    return cholesky(matrix + mean_eigenvalue / n, lower=True, check_finite=False)


def _divided_on_both_sides(symmetric: Matrix, lower: Matrix) -> Matrix:
    """Return `lower^-1 symmetric lower^-T`, for a symmetric and a lower triangular matrix."""
    from scipy.linalg import solve_triangular

    divided_on_left = solve_triangular(lower, symmetric, lower=True, check_finite=False)  # lower^-1 symmetric
    divided_on_right = divided_on_left.T  # symmetric lower^-T, because `symmetric` is its own transpose
    return solve_triangular(lower, divided_on_right, lower=True, check_finite=False)
