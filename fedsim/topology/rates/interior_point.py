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
    """Minimise `sqrt(2 chi1 chi2)` over the constraint set.

    The solver stops if the certified relative gap is below `tolerance`, the steps no longer make progress, a matrix
    cannot be factorised because of rounding errors, or the user presses Ctrl-C. The returned bound shows the accuracy.
    Every step is reported in the log.
    """
    began = time.perf_counter()
    LOG.info("%d nodes, %d edges: looking for a start", topology.n, topology.m)
    try:
        point = _start(topology, rates)
    except KeyboardInterrupt:  # return equal rates, with a bound that shows their accuracy
        edge_rates = rates.merge @ np.ones(rates.arcs)
        return Answer(rates.normalise(edge_rates), certified(topology, rates, np.ones(rates.arcs), 16.0), STOPPED)
    best = _BestSoFar(rates.merge @ point.l)
    name = "interior_point"
    try:
        _follow_central_path(point, best, tolerance, began)
    except KeyboardInterrupt:
        name = STOPPED
    return Answer(rates.normalise(best.edge_rates), max(best.bound, point.bound()), name)


@dataclass
class _BestSoFar:
    """The best edge rates and the best certified lower bound so far. They remain if the user presses Ctrl-C."""

    edge_rates: Vector
    bound: float = 0.0


def _follow_central_path(point: _Point, best: _BestSoFar, tolerance: float, began: float) -> None:
    """Take Newton steps and update `best`, until the certified gap is below `tolerance` or the steps fail."""
    lowest_cost = required(point.topology, point.set, best.edge_rates)
    n_short_steps = 0
    for step in range(1, STEPS + 1):
        try:
            step_length = point.step()
        except np.linalg.LinAlgError:
            return
        n_short_steps = n_short_steps + 1 if step_length < 1e-3 else 0
        edge_rates = point.set.merge @ point.l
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
    """Return `sqrt(2 chi1 chi2)` of edge rates after scaling them to the constraint set.

    Here, `chi2` is the maximum over all edges of the graph, including those with rate 0.
    """
    laplacian = weighted_laplacian(edges, topology)
    lambda_2 = np.linalg.eigvalsh(laplacian)[1]
    if lambda_2 <= 0:
        return np.inf
    max_resistance = forms(pseudo_inverse(laplacian), topology).max()
    return float(np.sqrt(max_resistance / lambda_2)) * rates.gauge(edges)


def _start(topology: Topology, rates: RateSet) -> _Point:
    """Return a strictly feasible start: the result of a few surrogate steps, mixed with equal rates."""
    arc_rates = minimise(topology, rates, WARM, steps=30, certify=False)[0]
    arc_rates = 0.9 * arc_rates + 0.1 * arc_rates.mean()
    edge_rates = rates.merge @ arc_rates
    laplacian = weighted_laplacian(edge_rates, topology)
    lambda_2 = np.linalg.eigvalsh(laplacian)[1]
    max_resistance = forms(pseudo_inverse(laplacian), topology).max()
    # After scaling, t lies strictly between the largest resistance and lambda_2. The factors 1.1 leave the slack.
    scale = 1.1 * np.sqrt(max_resistance / lambda_2)
    load = ((rates.cover @ arc_rates) / rates.caps).max()
    return _Point(topology, rates, scale * arc_rates, float(np.sqrt(lambda_2 * max_resistance)), 1.1 * scale * load)


class _Point:
    """A strictly feasible primal point with positive dual variables. `step` performs a Newton step."""

    def __init__(self, topology: Topology, rates: RateSet, l: Vector, t: float, g: float) -> None:
        """Start at the arc rates l, the bound t of lambda_2 and the resistances, and the gauge g."""
        self.topology = topology
        self.set = rates
        self.u, self.v = topology.edges.T
        self.l = l
        self.t = t
        self.g = g
        self._evaluate()
        # Each dual variable starts on the central path: its product with its slack is mu.
        mu = 1 / (rates.caps / self.q).sum()
        self.Y = mu * self.X
        self.p = mu / self.s
        self.z = mu / l
        self.y = mu / self.q
        self.last_step_length = 1.0

    def _evaluate(self) -> None:
        """Compute the slacks and inverses at (l, t, g).

        `S1` is the slack of `lambda_2 >= t`, `s` that of `resistance <= t`, and `q` that of the caps.
        """
        n = self.topology.n
        self.lap = weighted_laplacian(self.set.merge @ self.l, self.topology)
        self.P = pseudo_inverse(self.lap)
        self.S1 = self.lap - self.t * (np.eye(n) - 1 / n)
        self.X = pseudo_inverse(self.S1)
        self.s = self.t - forms(self.P, self.topology)
        self.q = self.g * self.set.caps - self.set.cover @ self.l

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
        # `size` is the number of products of a slack and its dual variable. The step aims at a share of their mean.
        size = self.topology.n - 1 + len(self.p) + len(self.z) + len(self.y)
        centring = min(0.8, max(0.1, 1 - self.last_step_length))  # more centring after short steps
        mu = centring * self.complementarity / size
        d = _Direction(self, mu)
        primal = self._primal_step(d)
        dual = self._dual_step(d)
        self.last_step_length = min(primal, dual)
        return self.last_step_length

    def _primal_step(self, d: _Direction) -> float:
        """Move the primal variables along a direction, as far as they stay feasible. Return the length."""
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
                # A negative slack marks the point as infeasible.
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
        """Compute the change of each variable and slack of the point, which is stored under the same name."""
        self.at = at
        self.mu = mu
        XY = at.X @ at.Y
        # S is the derivative of the resistances' slacks by the edge rates. With the caps left aside, Newton's system
        # for the change w of these rates has the matrix H, the right side g0, and the column h that couples w with t.
        K_P = _gram(at.P, at)
        self.S = K_P**2
        self.kappa = forms(0.5 * (XY + XY.T), at.topology)
        self.tau = float(np.trace(XY) + (at.p / at.s).sum())
        self.h = self.kappa - self.S @ (at.p / at.s)
        self.g0 = mu * (forms(at.X, at.topology) + self.S @ (1 / at.s))
        self._solve(self._newton_matrix(K_P))
        self._recover_eliminated()

    def _newton_matrix(self, K_P: Matrix) -> Matrix:
        """Return `H`. It is built in place, so that at most three matrices over pairs of edges are in memory."""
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
        """Eliminate the edges by a Cholesky factorisation, then solve for `t`, `g` and the dual variables of caps."""
        from scipy.linalg import cho_factor, cho_solve

        at, mu = self.at, self.mu
        cover, merge = at.set.cover, at.set.merge
        # The arcs are eliminated first, since their block is diagonal. This leaves a system over the edges.
        D = at.l / at.z
        delta = merge @ D
        C = ((cover * D) @ merge.T) / delta
        N = ((cover * D) @ cover.T).toarray() - (C * delta) @ C.T
        C = C.toarray()
        barrier_pull = merge @ (D * (mu / at.l))
        u0 = cover @ (D * mu / at.l) - C @ barrier_pull
        H[np.diag_indices(len(H))] += 1 / delta
        factor = cho_factor(H, lower=False, overwrite_a=True, check_finite=False)
        solved = cho_solve(factor, np.column_stack([barrier_pull / delta + self.g0, self.h, C.T]), check_finite=False)
        r, h, c = solved[:, 0], solved[:, 1], solved[:, 2:]

        caps_block = np.diag(at.q / at.y) + N + C @ c
        reduced_matrix = self._reduced_matrix(caps_block, caps_with_t=-(C @ h), t_with_t=self.h @ h - self.tau)
        trace = mu * (np.trace(at.X) - (1 / at.s).sum())
        right_side = np.concatenate([mu / at.y + u0 + C @ r, [trace - self.h @ r, 1.0]])
        solution = np.linalg.solve(reduced_matrix, right_side)
        dual = solution[:-2]
        self.t, self.g = solution[-2:].tolist()

        # Substitute back for the steps of the edges and the arcs.
        self.w = r - c @ dual + self.t * h
        lam = (self.w - barrier_pull + merge @ (D * (cover.T @ dual))) / delta
        self.l = D * (mu / at.l - cover.T @ dual + merge.T @ lam)
        self.y = dual - at.y

    def _reduced_matrix(self, caps_block: Matrix, caps_with_t: Vector, t_with_t: float) -> Matrix:
        """Assemble the symmetric matrix of the last unknowns: the dual variables of the caps, then t, then g."""
        n_caps = len(caps_block)
        t, g = n_caps, n_caps + 1
        matrix = np.zeros((n_caps + 2, n_caps + 2))
        matrix[:n_caps, :n_caps] = caps_block
        matrix[:n_caps, t] = matrix[t, :n_caps] = caps_with_t
        matrix[t, t] = t_with_t
        matrix[:n_caps, g] = matrix[g, :n_caps] = self.at.set.caps
        return matrix

    def _recover_eliminated(self) -> None:
        """Compute the directions of the eliminated variables."""
        at = self.at
        mu = self.mu
        n = self.at.topology.n
        self.S1 = weighted_laplacian(self.w, at.topology) - self.t * (np.eye(n) - 1 / n)
        bent = at.X @ self.S1 @ at.Y
        self.Y = mu * at.X - at.Y - 0.5 * (bent + bent.T)
        self.s = self.t + self.S @ self.w
        self.p = mu / at.s - at.p - (at.p / at.s) * self.s
        self.z = mu / at.l - at.z - (at.z / at.l) * self.l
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
