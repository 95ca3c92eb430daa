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

`E` adds up the rates of an edge's one or two arcs, and `M` gives the loads that the caps limit. In the code, `l` is
`arc_rates`, `t` is `threshold`, `g` is `cap_multiple`, `X` is `inverse_slack` and `P` is `laplacian_inverse`. The four
constraints have the prefixes `spectral` (dual `Y`), `resistance` (`p`), `cap` (`y`) and `rate` (`z`).
"""

from __future__ import annotations

import logging
import time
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
LOG = logging.getLogger(__name__)
_INTERRUPTED_SOLVER = "interior_point, stopped before its end"
_BOUNDARY_SHARE = 0.95  # share of the way to the nearest constraint that a step may go
_BACKTRACKING_FACTOR = 0.8  # factor by which a primal step shrinks while it is too long
_SHORTEST_STEP = 1e-12  # length below which a primal step is taken even if it is not safely feasible
_STALLED_STEP = 1e-3  # length below which a step makes no progress
_MAX_STALLED_STEPS = 2  # in a row


def solve(topology: Topology, constraints: RateSet, tolerance: float) -> Answer:
    """Return the edge rates that need the least communication, among those that the constraints allow.

    The solver stops if the certified relative gap is below `tolerance`, the steps no longer make progress, a matrix
    cannot be factorised because of rounding errors, after `STEPS` steps, or if the user presses Ctrl-C. The returned
    bound shows the accuracy. Every step is reported in the log.
    """
    began = time.perf_counter()
    LOG.info("%d nodes, %d edges: looking for a start", topology.n, topology.m)
    try:
        # Start at a rough minimum of a smoothed objective. A share of equal rates keeps every rate away from 0.
        rough_rates, _ = minimise(topology, constraints, powers=WARM_START_POWERS, steps=30, certify=False)
        point = _Point(topology, constraints, 0.9 * rough_rates + 0.1 * rough_rates.mean())
    except KeyboardInterrupt:
        equal_arc_rates = np.ones(constraints.arcs)
        rates = constraints.normalise(constraints.arcs_to_edges @ equal_arc_rates)
        # The bound approximates maxima by p-norms. A large p gives a poor bound so far from the optimum.
        bound = certified_lower_bound(topology, constraints, equal_arc_rates, power=16.0)
        return Answer(rates, bound, solver=_INTERRUPTED_SOLVER, was_interrupted=True)

    best_rates = point.edge_rates()
    best_bound = 0.0
    was_interrupted = False
    try:
        lowest_cost = required_communication(topology, constraints, best_rates)
        n_stalled_steps = 0
        for step in range(1, STEPS + 1):
            try:
                length = point.step()
            except np.linalg.LinAlgError:
                break
            n_stalled_steps = n_stalled_steps + 1 if length < _STALLED_STEP else 0
            rates = point.edge_rates()
            cost = required_communication(topology, constraints, rates)
            if cost < lowest_cost:
                lowest_cost, best_rates = cost, rates
            estimated_gap = point.complementarity() / point.cap_multiple
            LOG.info("step %d, %.0f s: within about %.2g %%", step, time.perf_counter() - began, 100 * estimated_gap)
            # A proven lower bound is expensive. It is only computed when the estimated gap is small, or at a stall.
            if estimated_gap < 3 * tolerance or n_stalled_steps:
                best_bound = max(best_bound, point.bound())
                if lowest_cost - best_bound < tolerance * lowest_cost or n_stalled_steps > _MAX_STALLED_STEPS:
                    break
    except KeyboardInterrupt:
        was_interrupted = True
    return Answer(
        rates=constraints.normalise(best_rates),
        bound=max(best_bound, point.bound()),
        solver=_INTERRUPTED_SOLVER if was_interrupted else "interior_point",
        was_interrupted=was_interrupted,
    )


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


class _Change(NamedTuple):
    """A direction for a `_Point`. Each field is the change of the point's attribute of the same name."""

    arc_rates: Vector
    threshold: float
    cap_multiple: float
    spectral_slack: Matrix
    resistance_slack: Vector
    cap_slack: Vector
    spectral_dual: Matrix
    resistance_dual: Vector
    cap_dual: Vector
    rate_dual: Vector


class _Point:
    """A strictly feasible primal point with positive dual variables.

    The slack of a constraint is the difference between its two sides. That of `arc_rates >= 0` is `arc_rates` itself.
    """

    def __init__(self, topology: Topology, constraints: RateSet, arc_rates: Vector) -> None:
        """Start at a multiple of these positive rates, for which the constraints hold by a margin of 10 %."""
        self.topology = topology
        self.constraints = constraints
        self.last_step_length = 1.0

        # Multiplying the rates by `scale` multiplies lambda_2 and the loads by it, and divides the resistances by it.
        # Afterwards, lambda_2 is `margin * threshold`, and the largest resistance is `threshold / margin`.
        margin = 1.1
        laplacian = weighted_laplacian(constraints.arcs_to_edges @ arc_rates, topology)
        lambda_2 = np.linalg.eigvalsh(laplacian)[1]
        max_resistance = edge_quadratic_forms(pseudo_inverse(laplacian), topology).max()
        max_load = ((constraints.arcs_to_loads @ arc_rates) / constraints.caps).max()
        scale = margin * np.sqrt(max_resistance / lambda_2)
        self.arc_rates = scale * arc_rates
        self.threshold = float(np.sqrt(lambda_2 * max_resistance))
        self.cap_multiple = margin * scale * max_load
        self._update_slacks()

        # Each dual variable starts at `mu / slack`. An optimum has `sum(caps * cap_dual) = 1`, which determines mu.
        mu = 1 / (constraints.caps / self.cap_slack).sum()
        self.spectral_dual = mu * self.inverse_slack
        self.resistance_dual = mu / self.resistance_slack
        self.cap_dual = mu / self.cap_slack
        self.rate_dual = mu / self.arc_rates

    def edge_rates(self) -> Vector:
        """Return the rate of each edge, which is the sum of the rates of its one or two arcs."""
        return self.constraints.arcs_to_edges @ self.arc_rates

    def complementarity(self) -> float:
        """Return the sum of all products of a slack and its dual: the duality gap, if the duals are feasible."""
        return float(
            (self.spectral_dual * self.spectral_slack).sum()
            + self.resistance_dual @ self.resistance_slack
            + self.rate_dual @ self.arc_rates
            + self.cap_dual @ self.cap_slack
        )

    def bound(self) -> float:
        """Return the certified lower bound from the current dual variables."""
        return lower_bound(
            self.topology, self.constraints, self.spectral_dual, self.resistance_dual, self.laplacian_inverse
        )

    def step(self) -> float:
        """Make a Newton step towards the central path. Return the smaller of the primal and dual step lengths."""
        # The step aims at the value `mu` for every product `slack * dual`: 80 % of their mean after a short step, and
        # 10 % after a full one. The spectral slack has rank n - 1, and counts as n - 1 products.
        n_products = self.topology.n - 1 + len(self.resistance_dual) + len(self.rate_dual) + len(self.cap_dual)
        centring = min(0.8, max(0.1, 1 - self.last_step_length))
        change = _newton_direction(self, mu=centring * self.complementarity() / n_products)
        primal_length = self._move_primal(change)
        dual_length = self._move_dual(change)
        self.last_step_length = min(primal_length, dual_length)
        return self.last_step_length

    def _update_slacks(self) -> None:
        """Compute the slacks, and the pseudo-inverses P and X, from the primal variables."""
        n = self.topology.n
        laplacian = weighted_laplacian(self.edge_rates(), self.topology)
        self.laplacian_inverse = pseudo_inverse(laplacian)
        self.spectral_slack = laplacian - self.threshold * (np.eye(n) - 1 / n)
        self.inverse_slack = pseudo_inverse(self.spectral_slack)
        self.resistance_slack = self.threshold - edge_quadratic_forms(self.laplacian_inverse, self.topology)
        self.cap_slack = self.cap_multiple * self.constraints.caps - self.constraints.arcs_to_loads @ self.arc_rates

    def _move_primal(self, change: _Change) -> float:
        """Move the primal variables along a direction, and return the length of the step."""
        room = min(
            longest_step(self.arc_rates, change.arc_rates),
            longest_step(self.cap_slack, change.cap_slack),
            longest_step(self.resistance_slack, change.resistance_slack),
            longest_psd_step(self.spectral_slack, change.spectral_slack),
        )
        length = min(1.0, _BOUNDARY_SHARE * room)

        # The resistances are not linear in the rates, so the step shrinks until each of their slacks keeps 2 %.
        old_rates, old_threshold, old_multiple = self.arc_rates, self.threshold, self.cap_multiple
        old_slack = self.resistance_slack
        while True:
            self.arc_rates = old_rates + length * change.arc_rates
            self.threshold = old_threshold + length * change.threshold
            self.cap_multiple = old_multiple + length * change.cap_multiple
            try:
                self._update_slacks()
            except np.linalg.LinAlgError:  # A matrix is not positive definite, so the point is infeasible.
                self.resistance_slack = -old_slack
            if (self.resistance_slack > 0.02 * old_slack).all() or length < _SHORTEST_STEP:
                return length
            length *= _BACKTRACKING_FACTOR

    def _move_dual(self, change: _Change) -> float:
        """Move the dual variables along a direction, and return the length of the step."""
        room = min(
            longest_step(self.rate_dual, change.rate_dual),
            longest_step(self.cap_dual, change.cap_dual),
            longest_step(self.resistance_dual, change.resistance_dual),
            longest_psd_step(self.spectral_dual, change.spectral_dual),
        )
        length = min(1.0, _BOUNDARY_SHARE * room)
        self.spectral_dual = self.spectral_dual + length * change.spectral_dual
        self.resistance_dual = self.resistance_dual + length * change.resistance_dual
        self.rate_dual = self.rate_dual + length * change.rate_dual
        self.cap_dual = self.cap_dual + length * change.cap_dual
        return length


def _newton_direction(point: _Point, mu: float) -> _Change:
    """Return Newton's direction that aims at `slack * dual = mu` for every constraint."""
    n = point.topology.n
    transfer_resistances = edge_pair_forms(point.laplacian_inverse, point.topology)  # K_P
    slopes = transfer_resistances**2  # S: the resistance of the edge e falls with the rate of f at `slopes[e, f]`
    hessian = _newton_matrix(point, transfer_resistances, slopes)
    edge_rates, arc_rates, threshold, cap_multiple, new_cap_dual = _solve_newton_system(point, mu, hessian, slopes)
    del hessian

    # The changes of the slacks and the other duals follow from linearising each constraint, and `slack * dual = mu`.
    def dual_change(dual: Vector, slack: Vector, slack_change: Vector) -> Vector:
        return mu / slack - dual - (dual / slack) * slack_change

    resistance_slack = threshold + slopes @ edge_rates
    spectral_slack = weighted_laplacian(edge_rates, point.topology) - threshold * (np.eye(n) - 1 / n)
    # For matrices, X replaces the division by the slack. The last term is made symmetric, as the dual must stay so.
    last_term = symmetric_part(point.inverse_slack @ spectral_slack @ point.spectral_dual)
    return _Change(
        arc_rates=arc_rates,
        threshold=threshold,
        cap_multiple=cap_multiple,
        spectral_slack=spectral_slack,
        resistance_slack=resistance_slack,
        cap_slack=cap_multiple * point.constraints.caps - point.constraints.arcs_to_loads @ arc_rates,
        spectral_dual=mu * point.inverse_slack - point.spectral_dual - last_term,
        resistance_dual=dual_change(point.resistance_dual, point.resistance_slack, resistance_slack),
        cap_dual=new_cap_dual - point.cap_dual,
        rate_dual=dual_change(point.rate_dual, point.arc_rates, arc_rates),
    )


def _newton_matrix(point: _Point, transfer_resistances: Matrix, slopes: Matrix) -> Matrix:
    """Return the matrix H `[edges, edges]`. Only its upper triangle is valid, since the factorisation reads no more.

    Such matrices take most of the memory, so the terms are computed in place, one at a time.
    """
    from scipy.linalg import get_blas_funcs

    topology = point.topology

    # S diag(p/s) S. BLAS needs Fortran order, which the transpose has without a copy, and `trans=1` undoes it.
    (syrk,) = get_blas_funcs(("syrk",), (slopes,))
    matrix = syrk(1.0, (slopes * np.sqrt(point.resistance_dual / point.resistance_slack)).T, trans=1, lower=0)

    # 2 K_P o (B^T P Lap(p) P B), the Hessian of `p . resistances`
    inverse = point.laplacian_inverse
    term = 2 * edge_pair_forms(inverse @ weighted_laplacian(point.resistance_dual, topology) @ inverse, topology)
    term *= transfer_resistances
    matrix += term
    del term

    # K_X o K_Y
    term = edge_pair_forms(point.inverse_slack, topology)
    term *= edge_pair_forms(point.spectral_dual, topology)
    matrix += term
    return matrix


def _solve_newton_system(
    point: _Point, mu: float, hessian: Matrix, slopes: Matrix
) -> tuple[Vector, Vector, float, float, Vector]:
    """Solve Newton's linear system by block elimination. This overwrites `hessian`, which is H.

    Return the changes dw of the edge rates, dl of the arc rates, dt of the threshold and dg of the cap multiple, and
    the new dual variables y of the caps.
    """
    from scipy.linalg import cho_factor, cho_solve

    topology = point.topology
    E, M, caps = point.constraints.arcs_to_edges, point.constraints.arcs_to_loads, point.constraints.caps

    # 1. The gradient of the barrier `mu (log det(spectral_slack) + sum(log(resistance_slack)))` in the edge rates, and
    # minus its derivative in the threshold.
    inverse_slacks = 1 / point.resistance_slack
    edge_gradient = mu * (edge_quadratic_forms(point.inverse_slack, topology) + slopes @ inverse_slacks)
    threshold_pull = mu * (np.trace(point.inverse_slack) - inverse_slacks.sum())

    # 2. The threshold has the equation `column . dw - diagonal dt = threshold_pull`. Each of its two constraints
    # contributes its `dual / slack`. Their signs in the column differ, as a higher threshold tightens only one of them.
    spectral_ratio = point.inverse_slack @ point.spectral_dual
    resistance_ratios = point.resistance_dual / point.resistance_slack
    column = edge_quadratic_forms(symmetric_part(spectral_ratio), topology) - slopes @ resistance_ratios
    diagonal = float(np.trace(spectral_ratio) + resistance_ratios.sum())
    del spectral_ratio

    # 3. Eliminate the arcs. With D = diag(arc_scales) and a multiplier v for each edge, their equation is
    #     dl = D (mu / l - M' y + E' v).
    # Multiplying it by E gives the first line below. Multiplying it by M, and substituting v, gives the second.
    #     v    = (dw - edge_pull) / edge_scales + loads' y
    #     M dl = caps_pull + loads dw - caps_block y
    arc_scales = point.arc_rates / point.rate_dual
    edge_scales = E @ arc_scales  # the diagonal of E D E'
    scaled_loads = M * arc_scales  # M D, sparse
    loads = (scaled_loads @ E.T) / edge_scales  # `[caps, edges]`
    caps_block = (scaled_loads @ M.T).toarray() - (loads * edge_scales) @ loads.T  # a dense Schur complement
    loads = loads.toarray()
    edge_pull = E @ (arc_scales * (mu / point.arc_rates))
    caps_pull = M @ (arc_scales * mu / point.arc_rates) - loads @ edge_pull

    # 4. Eliminate the edges. Their equation is
    #     (H + diag(1 / edge_scales)) dw = (edge_pull / edge_scales + edge_gradient) + column dt - loads' y.
    # Solving it for each of the three terms on the right gives `dw = constant + per_dt dt - per_y y`.
    hessian[np.diag_indices(len(hessian))] += 1 / edge_scales
    factor = cho_factor(hessian, lower=False, overwrite_a=True, check_finite=False)
    constant_side = edge_pull / edge_scales + edge_gradient
    solved = cho_solve(factor, np.column_stack([constant_side, column, loads.T]), check_finite=False)
    constant, per_dt, per_y = solved[:, 0], solved[:, 1], solved[:, 2:]

    # 5. Substituting dw leaves a small symmetric system in (y, dt, dg). Its rows are
    #     (diag(cap_slack / cap_dual) + caps_block) y + caps dg - loads dw = mu / cap_dual + caps_pull,
    # the equation of the threshold, and `caps . y = 1`.
    k = len(caps)
    matrix = np.zeros((k + 2, k + 2))
    matrix[:k, :k] = np.diag(point.cap_slack / point.cap_dual) + caps_block + loads @ per_y
    matrix[:k, k] = matrix[k, :k] = -(loads @ per_dt)
    matrix[k, k] = column @ per_dt - diagonal
    matrix[:k, k + 1] = matrix[k + 1, :k] = caps
    side_of_caps = mu / point.cap_dual + caps_pull + loads @ constant
    right_side = np.concatenate([side_of_caps, [threshold_pull - column @ constant, 1.0]])
    solution = np.asarray(np.linalg.solve(matrix, right_side), np.float64)
    y = solution[:k]
    dt, dg = solution[k:].tolist()

    # 6. Substitute back. The multiplier v makes the changes of an edge's arcs add up to that of the edge.
    dw = constant - per_y @ y + dt * per_dt
    prices = M.T @ y
    v = (dw - edge_pull + E @ (arc_scales * prices)) / edge_scales
    dl = arc_scales * (mu / point.arc_rates - prices + E.T @ v)
    return dw, dl, dt, dg, y


def edge_pair_forms(matrix: Matrix, topology: Topology) -> Matrix:
    """Return `K = B^T matrix B`, `[edges, edges]`. The column of an edge in B is +1 and -1 at its ends."""
    u, v = topology.edges.T
    nodes_by_edges = (matrix[u] - matrix[v]).T
    return nodes_by_edges[u] - nodes_by_edges[v]


def symmetric_part(matrix: Matrix) -> Matrix:
    return 0.5 * (matrix + matrix.T)


def longest_step(x: Vector, dx: Vector) -> float:
    """Return the largest step length for which `x` stays positive."""
    shrinking = dx < 0
    if not shrinking.any():
        return np.inf
    return float((-x[shrinking] / dx[shrinking]).min())


def longest_psd_step(matrix: Matrix, change: Matrix) -> float:
    """Return the largest t for which `matrix + t * change` is positive semidefinite on vectors with sum 0.

    Like Laplacians, both matrices map the vector of ones to 0. On vectors with sum 0, `matrix` is positive definite.
    """
    from scipy.linalg import cholesky, eigh, solve_triangular

    # Adding a number to all entries has no effect on vectors with sum 0, but makes the matrix invertible.
    n = len(matrix)
    mean_eigenvalue = np.trace(matrix) / n
    lower = cholesky(matrix + mean_eigenvalue / n, lower=True, check_finite=False)
    # With `matrix = L L'`, the condition is `I + t L^-1 change L^-T >= 0`. It ends at `1 + t * eigenvalue = 0`.
    half_divided = solve_triangular(lower, change, lower=True, check_finite=False)
    relative_change = solve_triangular(lower, half_divided.T, lower=True, check_finite=False)
    smallest_eigenvalue = eigh(relative_change, eigvals_only=True, subset_by_index=(0, 0))[0]
    return -1 / smallest_eigenvalue if smallest_eigenvalue < 0 else np.inf
