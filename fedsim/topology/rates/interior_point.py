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
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedsim.topology.rates.affordable_sets import RateSet
from fedsim.topology.rates.certificate import Answer, lower_bound, weighted_laplacian
from fedsim.topology.rates.surrogate import WARM, certified, minimise
from fedsim.topology.spectral import forms, pseudo_inverse
from fedsim.topology.topology import Topology

Vector = NDArray[np.float64]
Matrix = NDArray[np.float64]
STEPS = 60
STOPPED = "interior_point, stopped before its end"  # after Ctrl-C, the result is the best rates so far
LOG = logging.getLogger(__name__)


def solve(topology: Topology, rates: RateSet, tolerance: float) -> Answer:
    """Return the edge rates that need the least communication, `sqrt(2 chi1 chi2)`, in the constraint set `rates`.

    The solver stops if the certified relative gap is below `tolerance`, the steps no longer make progress, a matrix
    cannot be factorised because of rounding errors, or the user presses Ctrl-C. The returned bound shows the accuracy.
    Every step is reported in the log.
    """
    began = time.perf_counter()
    LOG.info("%d nodes, %d edges: looking for a start", topology.n, topology.m)
    arcs_to_edges = rates.merge
    try:
        point = _start(topology, rates)
    except KeyboardInterrupt:
        # Return equal rates, with a bound that shows their accuracy. The bound needs p-norms of a moderate power.
        equal_arc_rates = np.ones(rates.arcs)
        edge_rates = rates.normalise(arcs_to_edges @ equal_arc_rates)
        return Answer(edge_rates, certified(topology, rates, equal_arc_rates, power=16.0), solver=STOPPED)

    first_arc_rates = point.l
    best = _BestSoFar(edge_rates=arcs_to_edges @ first_arc_rates)
    solver_label = "interior_point"
    try:
        _follow_central_path(point, best, tolerance, began)
    except KeyboardInterrupt:
        solver_label = STOPPED  # The label tells the user and the cache that the result is unfinished.
    return Answer(rates.normalise(best.edge_rates), max(best.bound, point.bound()), solver_label)


@dataclass
class _BestSoFar:
    """The best edge rates and the best certified lower bound so far. They remain if the user presses Ctrl-C."""

    edge_rates: Vector
    bound: float = 0.0


def _follow_central_path(point: _Point, best: _BestSoFar, tolerance: float, began: float) -> None:
    """Take Newton steps and update `best`, until the certified gap is below `tolerance` or the steps fail.

    The cost of rates is the communication that they need, which `required` computes. The certified gap is the relative
    distance of the lowest cost from a proven lower bound. `point.gap` is a cheap estimate of it.
    """
    lowest_cost = required(point.topology, point.set, best.edge_rates)
    n_short_steps = 0
    for step in range(1, STEPS + 1):
        try:
            step_length = point.step()
        except np.linalg.LinAlgError:
            return
        n_short_steps = n_short_steps + 1 if step_length < 1e-3 else 0
        edge_rates = point.set.merge @ point.l  # sums the rates `l` of the arcs of each edge
        cost = required(point.topology, point.set, edge_rates)
        if cost < lowest_cost:
            lowest_cost, best.edge_rates = cost, edge_rates
        LOG.info("step %d, %.0f s: within about %.2g %%", step, time.perf_counter() - began, 100 * point.gap)
        # The certified bound is expensive, so it is only computed near the end.
        if point.gap < 3 * tolerance or n_short_steps > 0:
            best.bound = max(best.bound, point.bound())
            if lowest_cost - best.bound < tolerance * lowest_cost:
                return
        if n_short_steps > 2:
            return


def required(topology: Topology, rates: RateSet, edges: Vector) -> float:
    """Return the communication `sqrt(2 chi1 chi2)` that the edge rates `edges` require in the constraint set `rates`.

    `chi1` is `1 / lambda_2` of the Laplacian. `chi2` is half the largest effective resistance, here over all edges of
    the graph, including those with rate 0.
    """
    laplacian = weighted_laplacian(edges, topology)
    lambda_2 = np.linalg.eigvalsh(laplacian)[1]
    if lambda_2 <= 0:
        return np.inf
    max_resistance = forms(pseudo_inverse(laplacian), topology).max()
    # The rates must be divided by this factor to fit the set exactly, which multiplies chi1 and chi2 by it.
    overload = rates.gauge(edges)
    return float(np.sqrt(max_resistance / lambda_2)) * overload


def _start(topology: Topology, constraints: RateSet) -> _Point:
    """Return a strictly feasible start: a rough minimum of a smoothed objective, mixed with equal rates.

    The variables are the rates of arcs, of which an edge has one or two. `merge` sums them for each edge, and `cover`
    gives the load on each constraint.
    """
    arc_rates, _ = minimise(topology, constraints, powers=WARM, steps=30, certify=False)
    arc_rates = 0.9 * arc_rates + 0.1 * arc_rates.mean()
    edge_rates = constraints.merge @ arc_rates
    laplacian = weighted_laplacian(edge_rates, topology)
    lambda_2 = np.linalg.eigvalsh(laplacian)[1]
    resistances = forms(pseudo_inverse(laplacian), topology)
    max_resistance = resistances.max()
    # After scaling, t lies strictly between the largest resistance and lambda_2. The factors 1.1 leave the slack.
    t = float(np.sqrt(lambda_2 * max_resistance))
    scale = 1.1 * np.sqrt(max_resistance / lambda_2)
    load = ((constraints.cover @ arc_rates) / constraints.caps).max()
    return _Point(topology, constraints, l=scale * arc_rates, t=t, g=1.1 * scale * load)


class _Point:
    """A strictly feasible primal point with positive dual variables. `step` performs a Newton step."""

    def __init__(self, topology: Topology, rates: RateSet, l: Vector, t: float, g: float) -> None:
        """Start at the arc rates l, for the constraint set `rates`.

        t is a lower bound of lambda_2 and an upper bound of the resistances. g is the multiple of the set's caps that
        the rates may use, and is minimised.
        """
        self.topology = topology
        self.set = rates
        self.u, self.v = topology.edges.T
        self.l = l
        self.t = t
        self.g = g
        self._evaluate()  # sets the slacks s and q, and X, the inverse of the slack of lambda_2
        # Each dual variable starts on the central path: its product with its slack is mu.
        mu = 1 / (rates.caps / self.q).sum()
        self.Y = mu * self.X  # for lambda_2 >= t
        self.p = mu / self.s  # for resistances <= t
        self.z = mu / l  # for l >= 0
        self.y = mu / self.q  # for loads <= g caps
        self.last_step_length = 1.0

    def _evaluate(self) -> None:
        """Compute the slacks of the constraints, and two pseudo-inverses, from the primal variables.

        These are the arc rates `l`, the bound `t` of lambda_2 and the resistances, and the allowed multiple `g` of the
        caps. `S1` is the slack of `lambda_2 >= t`, `s` that of `resistances <= t`, and `q` that of `loads <= g caps`.
        """
        n = self.topology.n
        edge_rates = self.set.merge @ self.l
        self.lap = weighted_laplacian(edge_rates, self.topology)
        self.P = pseudo_inverse(self.lap)
        self.S1 = self.lap - self.t * (np.eye(n) - 1 / n)
        self.X = pseudo_inverse(self.S1)
        resistances = forms(self.P, self.topology)
        self.s = self.t - resistances
        loads = self.set.cover @ self.l
        self.q = self.g * self.set.caps - loads

    @property
    def complementarity(self) -> float:
        """`<Y, S1> + p.s + z.l + y.q`. This is the duality gap if the dual variables are feasible."""
        return float((self.Y * self.S1).sum() + self.p @ self.s + self.z @ self.l + self.y @ self.q)

    @property
    def gap(self) -> float:
        """Relative duality gap, not certified."""
        return self.complementarity / self.g

    def bound(self) -> float:
        """Return the certified lower bound from the current dual variables."""
        return lower_bound(self.topology, self.set, self.Y, self.p, self.P)

    def step(self) -> float:
        """Move towards the central path; return the smaller of the primal and dual step lengths."""
        # The step aims at a share of the mean product of a slack and its dual variable. The matrix inequality has rank
        # n - 1, and p, z and y have one dual variable for each resistance, arc and cap.
        n_products = self.topology.n - 1 + len(self.p) + len(self.z) + len(self.y)
        centring = min(0.8, max(0.1, 1 - self.last_step_length))  # more centring after short steps
        mu = centring * self.complementarity / n_products
        d = _Direction(self, mu)
        primal = self._primal_step(d)
        dual = self._dual_step(d)
        self.last_step_length = min(primal, dual)
        return self.last_step_length

    def _primal_step(self, d: _Direction) -> float:
        """Move the primal variables along a direction, as far as they stay feasible. Return the length.

        They are the arc rates `l` and the scalars `t` and `g`. The rates, and the slacks `q` (caps), `s` (resistances)
        and `S1` (lambda_2), must stay positive. The step shrinks by a factor of 0.8 until `s` keeps more than 2 % of
        its old value.
        """
        length = min(
            1.0, 0.95 * _longest_step(self.l, d.l), 0.95 * _longest_step(self.q, d.q), 0.95 * _longest_step(self.s, d.s)
        )
        length = min(length, 0.95 * _longest_psd_step(self.S1, d.S1))
        old_l, old_t, old_g = self.l, self.t, self.g
        old_slack = self.s
        # The slack s of the resistances is not linear in the rates, so the step may have to be shortened.
        while True:
            self.l = old_l + length * d.l
            self.t = old_t + length * d.t
            self.g = old_g + length * d.g
            try:
                self._evaluate()
            except np.linalg.LinAlgError:
                # A failed factorisation means that the point is infeasible. A negative slack makes the test below fail.
                self.s = -old_slack
            if (self.s > 0.02 * old_slack).all() or length < 1e-12:
                return length
            length *= 0.8

    def _dual_step(self, d: _Direction) -> float:
        """Move the dual variables along a direction, at most 95 % of the way to their bounds. Return the length."""
        room = min(
            _longest_step(self.z, d.z),
            _longest_step(self.y, d.y),
            _longest_step(self.p, d.p),
            _longest_psd_step(self.Y, d.Y),
        )
        length = min(1.0, 0.95 * room)
        self.Y = self.Y + length * d.Y
        self.p = self.p + length * d.p
        self.z = self.z + length * d.z
        self.y = self.y + length * d.y
        return length


class _Direction:
    """Newton's direction for complementarity products equal to `mu`."""

    def __init__(self, at: _Point, mu: float) -> None:
        """Compute the change of each variable and slack of the point `at`, and store it under the same name.

        At the point, `P` is the pseudo-inverse of the Laplacian. `X` is that of the slack of `lambda_2 >= t`, whose
        dual variable is `Y`. `s` is the slack of `resistances <= t`, whose dual variable is `p`. `forms(M)` gives `M_uu
        + M_vv - 2 M_uv` for each edge (u, v). The caps are the limits of the constraint set.
        """
        self.at = at
        self.mu = mu
        XY = at.X @ at.Y
        # S is the derivative of the resistances' slacks by the edge rates. With the caps left aside, Newton's system
        # for the change w of these rates has the matrix H, the right side g0, and the column h that couples w with t.
        K_P = _gram(at.P, at)
        self.S = K_P**2
        # kappa is the part of h that comes from lambda_2, and tau is the coefficient that couples t with itself.
        self.kappa = forms(0.5 * (XY + XY.T), at.topology)
        self.tau = float(np.trace(XY) + (at.p / at.s).sum())
        self.h = self.kappa - self.S @ (at.p / at.s)
        self.g0 = mu * (forms(at.X, at.topology) + self.S @ (1 / at.s))
        self._solve(self._newton_matrix(K_P))
        self._recover_eliminated()

    def _newton_matrix(self, K_P: Matrix) -> Matrix:
        """Return the matrix H of Newton's system over the edges. The argument `K_P` is overwritten.

            H = S diag(p / s) S + 2 K_P o K_(P Lap(p) P) + K_X o K_Y

        Here, `o` is the entrywise product, `K_M = B^T M B` for the incidence matrix B, and `S = K_P o K_P`. P is the
        Laplacian's pseudo-inverse. s and p are the slack and the dual variable of the resistances, and X and Y the
        inverse slack and the dual variable of lambda_2. H is built in place, so that at most three matrices over pairs
        of edges are in memory.
        """
        from scipy.linalg import get_blas_funcs

        at = self.at
        (syrk,) = get_blas_funcs(("syrk",), (K_P,))
        # The routine syrk computes only the upper triangle, which is all that the Cholesky factorisation reads.
        H = syrk(1.0, (self.S * np.sqrt(at.p / at.s)).T, trans=1, lower=0)
        K_P *= 2 * _gram(at.P @ weighted_laplacian(at.p, at.topology) @ at.P, at)
        H += K_P
        K_X = _gram(at.X, at)
        K_X *= _gram(at.Y, at)
        H += K_X
        return H

    def _solve(self, H: Matrix) -> None:
        """Solve Newton's system for the changes of the rates (`l` by arc, `w` by edge), of `t` and `g`, and of `y`.

        `merge` sums arcs to edges, and `cover` gives the loads that the caps limit. `y` and `q` are the dual variables
        and slacks of the caps, and `z` is the dual variable of `l >= 0`. After the arcs are eliminated, the edges
        satisfy

            (H + diag(1 / delta)) w = barrier_pull / delta + g0 + t h - C^T dual,

        where `dual` is the new `y`. A Cholesky factorisation eliminates w, which leaves a small system for `dual`, t
        and g.
        """
        from scipy.linalg import cho_factor, cho_solve

        at, mu = self.at, self.mu
        cover, merge = at.set.cover, at.set.merge
        # The arcs are eliminated first, since their block is diagonal. This leaves a system over the edges.
        D = at.l / at.z
        delta = merge @ D
        C = ((cover * D) @ merge.T) / delta
        caps_with_caps = ((cover * D) @ cover.T).toarray() - (C * delta) @ C.T
        C = C.toarray()
        barrier_pull = merge @ (D * (mu / at.l))
        caps_pull = cover @ (D * mu / at.l) - C @ barrier_pull
        H[np.diag_indices(len(H))] += 1 / delta
        factor = cho_factor(H, lower=False, overwrite_a=True, check_finite=False)
        solved = cho_solve(factor, np.column_stack([barrier_pull / delta + self.g0, self.h, C.T]), check_finite=False)
        w_constant = solved[:, 0]
        w_per_t = solved[:, 1]
        w_per_dual = solved[:, 2:]

        caps_block = np.diag(at.q / at.y) + caps_with_caps + C @ w_per_dual
        reduced_matrix = self._reduced_matrix(
            caps_block, caps_with_t=-(C @ w_per_t), t_with_t=self.h @ w_per_t - self.tau
        )
        trace = mu * (np.trace(at.X) - (1 / at.s).sum())
        right_side = np.concatenate([mu / at.y + caps_pull + C @ w_constant, [trace - self.h @ w_constant, 1.0]])
        solution = np.linalg.solve(reduced_matrix, right_side)
        dual = solution[:-2]
        self.t, self.g = solution[-2:].tolist()

        # Substitute back for the steps of the edges and the arcs.
        self.w = w_constant - w_per_dual @ dual + self.t * w_per_t
        edge_multipliers = (self.w - barrier_pull + merge @ (D * (cover.T @ dual))) / delta
        self.l = D * (mu / at.l - cover.T @ dual + merge.T @ edge_multipliers)
        self.y = dual - at.y

    def _reduced_matrix(self, caps_block: Matrix, caps_with_t: Vector, t_with_t: float) -> Matrix:
        """Assemble the symmetric matrix of Newton's system that remains after the rates are eliminated.

        Its unknowns are one dual variable for each cap (a limit of the constraint set), the bound t of lambda_2, and
        the objective g. The constraints are `loads <= g caps`, so the caps themselves couple their dual variables with
        g.
        """
        n_caps = len(caps_block)
        t, g = n_caps, n_caps + 1  # the indices of these unknowns
        matrix = np.zeros((n_caps + 2, n_caps + 2))
        matrix[:n_caps, :n_caps] = caps_block
        matrix[:n_caps, t] = matrix[t, :n_caps] = caps_with_t
        matrix[t, t] = t_with_t
        matrix[:n_caps, g] = matrix[g, :n_caps] = self.at.set.caps
        return matrix

    def _recover_eliminated(self) -> None:
        """Compute the changes of the slacks and dual variables from those of the rates (`w`, `l`), `t` and `g`.

        `at.x` is the current value of a variable x, and `self.x` is its change. Each dual variable follows from the
        linearised equation `slack * dual = mu`.
        """
        at = self.at
        mu = self.mu
        n = self.at.topology.n
        # lambda_2 >= t has the slack S1, whose inverse is X, and the dual variable Y.
        self.S1 = weighted_laplacian(self.w, at.topology) - self.t * (np.eye(n) - 1 / n)
        effect_of_slack = at.X @ self.S1 @ at.Y
        self.Y = mu * at.X - at.Y - 0.5 * (effect_of_slack + effect_of_slack.T)
        # resistances <= t has the slack s, whose derivative by the edge rates is S, and the dual variable p.
        self.s = self.t + self.S @ self.w
        self.p = mu / at.s - at.p - (at.p / at.s) * self.s
        # l >= 0 has the dual variable z.
        self.z = mu / at.l - at.z - (at.z / at.l) * self.l
        # loads <= g caps has the slack q.
        self.q = self.g * at.set.caps - at.set.cover @ self.l


def _gram(matrix: Matrix, at: _Point) -> Matrix:
    """Return `B^T matrix B` over pairs of edges `[m, m]`."""
    half = matrix[at.u] - matrix[at.v]
    across = half.T
    return across[at.u] - across[at.v]


def _longest_step(x: Vector, dx: Vector) -> float:
    """Return the largest step length for which `x` stays positive."""
    shrinking = dx < 0
    if not shrinking.any():
        return np.inf
    return float((-x[shrinking] / dx[shrinking]).min())


def _longest_psd_step(matrix: Matrix, change: Matrix) -> float:
    """Return the largest step length for which a matrix stays positive semidefinite on vectors with sum 0."""
    from scipy.linalg import cholesky, eigh, solve_triangular

    n = len(matrix)
    # Adding a constant to all entries makes the matrix positive definite, and does not affect vectors with sum 0.
    shift = np.trace(matrix) / n / n
    lower = cholesky(matrix + shift, lower=True, check_finite=False)
    # The smallest eigenvalue of `lower^-1 change lower^-T` limits the step.
    half = solve_triangular(lower, change, lower=True, check_finite=False)
    relative_change = solve_triangular(lower, half.T, lower=True, check_finite=False)
    smallest = eigh(relative_change, eigvals_only=True, subset_by_index=(0, 0))[0]
    return -1 / smallest if smallest < 0 else np.inf
