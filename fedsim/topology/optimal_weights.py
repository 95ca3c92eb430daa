"""Optimal mixing weights: the choice of the solver, its limits, and the cache.

cvxpy solves small graphs, as in all releases. Optimal weights are not unique, so another solver would change results.
All other graphs get a primal-dual interior-point method. Each of its problems is `maximise t` over x and t, with the
edge weights `w = E x`, `J = I - 11^T/n`, and the constraints

    Lap(w) - t J >= 0,      (2 - t) J - Lap(w) >= 0  (not for MATCHA),      A x <= b.

The primal and the dual point stay feasible, so the sum of `slack * dual` certifies the distance from the optimum. A
step costs `O(m^3 + n^3)`. A general solver needs `O(n^6)`, since it factorises matrices over pairs of entries.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.system.long_waits import announced_if_slow
from fedsim.topology.rates import cache, semidefinite
from fedsim.topology.rates.certificate import weighted_laplacian
from fedsim.topology.rates.interior_point import (
    STEPS,
    edge_pair_forms,
    longest_psd_step,
    longest_step,
    symmetric_part,
)
from fedsim.topology.rates.schemes import metropolis
from fedsim.topology.spectral import edge_quadratic_forms, pseudo_inverse
from fedsim.topology.topology import Topology
from fedsim.topology.weights import Agree

Vector = NDArray[np.float64]
Matrix = NDArray[np.float64]
Sparse = Any  # a scipy.sparse.csr_array
CVXPY_NODES = 60
MOST_NODES, MOST_EDGES = 1500, 6000  # Together, they take a few minutes on one core.
FLOOR = -1 / 3  # With no eigenvalue below it, tracking is stable at all steps at which gradient descent is.
_TOLERANCE = 1e-4  # certified relative distance from the largest gap at which the method stops
_ACCEPTED_DISTANCE = 1e-2  # the same if rounding errors allow no further step
_BOUNDARY_SHARE = 0.9  # share of the way to the nearest constraint that a step may go


def is_solvable(topology: Topology) -> bool:
    """Return whether a graph is small enough for optimal weights."""
    return topology.n <= MOST_NODES and topology.m <= MOST_EDGES


def solved(
    kind: str, topology: Topology, solve: Callable[[], dict[str, Any]], agree: Agree, *options: float
) -> dict[str, NDArray[Any]]:
    """Return the arrays that `solve` computes for a kind of `mixing` with these options, from the cache if possible.

    A solver's result may differ between machines, so `agree` gives all processes that of one.

    Raises:
        InputError: the graph is too large, or the solver fails.
    """
    from threadpoolctl import threadpool_limits

    graph = f"{topology.n:,} nodes and {topology.m:,} edges"
    remedy = "matchings" if kind == "matcha" else "metropolis"
    if not is_solvable(topology):
        raise InputError(
            f"mixing.kind: got {kind} for {graph}, but the solver takes at most {MOST_NODES:,} nodes and"
            f" {MOST_EDGES:,} edges. Use {remedy}, or give the weights in mixing.file"
        )

    def from_cache_or_solver() -> dict[str, Any]:
        key = (topology.n, topology.edges, kind, *options)
        arrays = cache.load("mixing", key)
        if arrays is None:
            announcement = announced_if_slow(f"the weights {kind} by an SDP, for {graph}", f"set mixing.kind={remedy}")
            # With one thread, the result does not depend on the number of cores.
            with announcement, threadpool_limits(limits=1, user_api="blas"):
                arrays = {name: np.asarray(value) for name, value in solve().items()}
            cache.save("mixing", key, arrays)
        return {name: array.tolist() for name, array in arrays.items()}

    return {name: np.asarray(values) for name, values in agree(from_cache_or_solver).items()}


def fdla(topology: Topology) -> Vector:
    """Return the weights `[m]` of the fastest linear averaging (Xiao & Boyd, 2004, eq. 17). They can be negative."""
    solver = semidefinite.fastest_averaging if topology.n <= CVXPY_NODES else fastest_averaging
    return solver(topology, nonnegative=False)


def fastest_mixing(topology: Topology) -> Vector:
    """Return the edge weights `[m]` of the fastest mixing Markov chain, `W >= 0` (Boyd, Diaconis & Xiao, 2004)."""
    solver = semidefinite.fastest_averaging if topology.n <= CVXPY_NODES else fastest_averaging
    return solver(topology, nonnegative=True)


def sdp(topology: Topology) -> Vector:
    """Return the weights `[m]` with the largest spectral gap among those whose eigenvalues are at least -1/3.

    Those of fdla have the best ratio of the Laplacian's extreme eigenvalues, so it suffices to scale them.
    """
    weights = fastest_averaging(topology, nonnegative=False)
    largest = np.linalg.eigvalsh(weighted_laplacian(weights, topology))[-1]
    return weights * min(1.0, (1 - FLOOR) / largest)


def fastest_averaging(topology: Topology, nonnegative: bool) -> Vector:
    """Solve the problem of `semidefinite.fastest_averaging` by the interior-point method."""
    from scipy.sparse import csr_array, eye_array, vstack

    n, m = topology.n, topology.m
    identity: Sparse = eye_array(m, format="csr")
    A, b, duals = csr_array((0, m)), np.zeros(0), np.zeros(0)
    if nonnegative:
        A = vstack([-identity, semidefinite.incidence_matrix(topology)], format="csr")
        b = np.r_[np.zeros(m), np.ones(n)]
        duals = np.r_[np.full(m, 2 / n), np.full(n, 1 / n)]  # They cancel: `A^T duals = 0`.
    return _largest_gap(topology, identity, metropolis(topology) / 2, A, b, duals, signs=(1, -1))


def matching_chances(topology: Topology, masks: NDArray[np.bool_], budget: float) -> Vector:
    """Solve the problem of `semidefinite.matching_chances` by the interior-point method, for masks `[parts, m]`."""
    from scipy.sparse import csr_array

    k = len(masks)
    A = csr_array(np.vstack([-np.eye(k), np.eye(k), np.ones(k)]))
    b = np.r_[np.zeros(k), np.ones(k), budget * k]
    # At the first Y, each edge of a matching has the slope `2 / (n - 1)`, which `A^T duals` must equal in the sum.
    duals = np.r_[np.full(k, 2.0), 1 + 2 * masks.sum(axis=1) / (topology.n - 1), 1.0]
    return _largest_gap(topology, csr_array(masks.T, dtype=float), np.full(k, budget / 2), A, b, duals, signs=(1,))


def _largest_gap(
    topology: Topology, E: Sparse, x: Vector, A: Sparse, b: Vector, z: Vector, signs: tuple[int, ...]
) -> Vector:
    """Return the best x, from a strictly feasible x and duals z of `A x <= b`.

    Each of the `signs` is that of `Lap(w)` in one matrix inequality.
    """
    program = _Program(topology, E, A, b, signs, J=np.eye(topology.n) - 1 / topology.n)
    point = _Point(x, -1.0, [program.J / (len(signs) * (topology.n - 1)) for _ in signs], z)
    with suppress(np.linalg.LinAlgError):  # Rounding errors allow no further step.
        for _ in range(STEPS):
            if program.distance(point) < _TOLERANCE * point.t:
                break
            point = program.step(point)
    if not program.distance(point) < _ACCEPTED_DISTANCE * point.t:
        raise InputError(f"mixing.kind: rounding errors have stopped the SDP of {topology.name!r}. Use another kind")
    return point.x


class _Point(NamedTuple):
    """The variables, and the duals of the matrix inequalities (Y) and of the linear ones (z)."""

    x: Vector
    t: float
    Y: list[Matrix]
    z: Vector


class _Program(NamedTuple):
    """A problem in the notation of this module."""

    topology: Topology
    E: Sparse
    A: Sparse
    b: Vector
    signs: tuple[int, ...]
    J: Matrix

    def slacks(self, point: _Point) -> tuple[list[Matrix], Vector]:
        """Return the slacks S of the matrix inequalities, and s of the linear ones."""
        laplacian = weighted_laplacian(self.E @ point.x, self.topology)
        return [sign * laplacian + (1 - sign - point.t) * self.J for sign in self.signs], self.b - self.A @ point.x

    def distance(self, point: _Point) -> float:
        """Return the duality gap, which bounds the distance of t from its optimum."""
        S, s = self.slacks(point)
        return float(sum(map(np.vdot, S, point.Y)) + s @ point.z)

    def step(self, point: _Point) -> _Point:
        """Return the next point, along the HKM direction with Mehrotra's predictor and corrector."""
        from scipy.linalg import cho_factor, cho_solve

        topology, E, A, _, signs, J = self
        x, t, Y, z = point
        S, s = self.slacks(point)
        X = [pseudo_inverse(slack) for slack in S]

        def slopes(matrices: list[Matrix]) -> Vector:
            """Return the gradient in x of the sum of `<S, matrix>` over the inequalities."""
            return E.T @ edge_quadratic_forms(np.tensordot(signs, matrices, 1), topology)

        # The Newton matrix has a row for each entry of x, and one for t.
        H: Any = sum(edge_pair_forms(P, topology) * edge_pair_forms(Q, topology) for P, Q in zip(X, Y, strict=True))
        H = E.T @ (E.T @ H).T
        H += (A.T * (z / s) @ A).toarray()
        XY = [symmetric_part(P @ Q) for P, Q in zip(X, Y, strict=True)]
        column = -slopes(XY)
        H = np.block([[H, column[:, None]], [column, sum(map(np.trace, XY))]])
        factor = cho_factor(H.T, overwrite_a=True, check_finite=False)

        def direction(aims: list[Matrix], aim: Vector) -> tuple[_Point, list[Matrix], Vector, float, float]:
            """Return the changes of the point and the slacks, and the primal and the dual step length.

            The aims are the desired products `slack * dual`, divided by the slacks.
            """
            right_side = np.r_[slopes(aims) - A.T @ aim, 1 - sum(map(np.trace, aims))]
            change: Any = cho_solve(factor, right_side, check_finite=False)
            dx, dt = change[:-1], float(change[-1])
            d_laplacian = weighted_laplacian(E @ dx, topology)
            dS = [sign * d_laplacian - dt * J for sign in signs]
            ds = -A @ dx
            dY = [M - Q - symmetric_part(P @ D @ Q) for M, P, D, Q in zip(aims, X, dS, Y, strict=True)]
            dz = aim - z - z / s * ds
            primal = min(1.0, _BOUNDARY_SHARE * min(longest_step(s, ds), *map(longest_psd_step, S, dS)))
            dual = min(1.0, _BOUNDARY_SHARE * min(longest_step(z, dz), *map(longest_psd_step, Y, dY)))
            return _Point(dx, dt, dY, dz), dS, ds, primal, dual

        # The predictor aims at the optimum. The farther it gets, the lower is the aim mu of the corrector.
        d, dS, ds, primal, dual = direction([0 * J for _ in signs], 0 * z)
        n_products = len(signs) * (topology.n - 1) + len(z)
        mu = max(0.02, (1 - min(primal, dual)) ** 2) * self.distance(point) / n_products
        aims = [mu * P - symmetric_part(P @ D @ C) for P, D, C in zip(X, dS, d.Y, strict=True)]
        d, _, _, primal, dual = direction(aims, (mu - ds * d.z) / s)
        new_Y = [J @ (Q + dual * C) @ J for Q, C in zip(Y, d.Y, strict=True)]  # Rounding must not add a mean.
        return _Point(x + primal * d.x, t + primal * d.t, new_Y, z + dual * d.z)
