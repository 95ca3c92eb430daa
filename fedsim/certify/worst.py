"""Search for the slowest instance of a method, among quadratic functions of one variable on two or three nodes."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedsim.certify.decomposition import Direction
from fedsim.certify.rounds import Claim

Array = NDArray[np.float64]
NODES = (2, 3)
DRAWN = 400  # random instances
KEPT = 8  # slowest instances, which are improved
CLIMBS = 25  # steps of the local search


@dataclass(frozen=True, eq=False)
class Instances:
    """Several problems and networks with n nodes each.

    Attributes:
        curvature: `[count, n]`, the curvature of every `f_i`.
        eigenvalues: `[count, n - 1]`, the eigenvalues of W, apart from the eigenvalue 1.
        basis: `[count, n, n]`, the orthonormal eigenvectors of W as columns. The first one is constant.
    """

    curvature: Array
    eigenvalues: Array
    basis: Array

    def __getitem__(self, places: NDArray[np.int64] | slice) -> Instances:
        return Instances(self.curvature[places], self.eigenvalues[places], self.basis[places])

    def __add__(self, other: Instances) -> Instances:
        pairs = zip(vars(self).values(), vars(other).values(), strict=True)
        return Instances(*(np.concatenate(pair) for pair in pairs))

    @property
    def mixing(self) -> Array:
        """`[count, n, n]`, the mixing matrices W."""
        values = np.concatenate([np.ones_like(self.eigenvalues[:, :1]), self.eigenvalues], axis=1)
        return (self.basis * values[:, None]) @ np.swapaxes(self.basis, 1, 2)


def worst(claim: Claim, mean: Direction, rest: Direction, seed: int = 0) -> tuple[float, Instances]:
    """Return the slowest rate of the search, and its instance.

    The rate is the factor by which a round changes the distance to the fixed point. If it is above 1, the method
    diverges. The search starts from random instances and makes the slowest ones slower by local changes. There may be
    even slower instances.
    """
    claim = claim.rounded()
    rng = np.random.default_rng(seed)
    best = (0.0, None)
    for n in NODES:
        instances = _drawn(claim, n, rng)
        rates = growth(mean, rest, instances)
        for climb in range(CLIMBS):
            slowest = np.argsort(-rates)[:KEPT]
            neighbours = _near(claim, instances[np.repeat(slowest, KEPT)], 0.7**climb, rng)
            instances = instances[slowest] + neighbours
            rates = np.concatenate([rates[slowest], growth(mean, rest, neighbours)])
        top = int(rates.argmax())
        # Prefer the instance with fewer nodes if the rates are equal.
        if best[1] is None or rates[top] > best[0] * (1 + 1e-6):
            best = float(rates[top]), instances[top : top + 1]
    return best  # type: ignore[return-value]


def growth(mean: Direction, rest: Direction, instances: Instances) -> Array:
    """Return the spectral radius `[count]` of a round for each instance."""
    n = instances.curvature.shape[1]
    sides = [mean] + [rest] * (n - 1)  # one for each eigenvector of W
    # The unknowns are the states of all directions, and then their inputs.
    state_ends = np.cumsum([0, *(side.size for side in sides)])
    input_ends = state_ends[-1] + np.cumsum([0, *(side.next.shape[1] - side.size for side in sides)])
    unit_rows = np.eye(input_ends[-1])
    # For each direction, the rows that select its states and inputs from those of all directions.
    selectors = [
        unit_rows[np.r_[state_ends[k] : state_ends[k + 1], input_ends[k] : input_ends[k + 1]]] for k in range(n)
    ]

    # `value = multiple @ argument` for every operator, over all states and inputs
    curvature_matrix = np.swapaxes(instances.basis, 1, 2) @ (instances.curvature[:, :, None] * instances.basis)
    eigenvalue_matrix = instances.eigenvalues[:, :, None] * np.eye(n - 1)
    system = []
    for kind, multiple, first in (
        ("gradient", curvature_matrix, 0),
        ("subgradient", 0 * curvature_matrix, 0),
        ("W", eigenvalue_matrix, 1),
    ):
        of_kind = [[operator for operator in side.operators if operator.kind == kind] for side in sides[first:]]
        for operators in zip(*of_kind, strict=True):
            pairs = list(zip(operators, selectors[first:], strict=True))
            argument = np.stack([operator.argument.astype(float) @ selector for operator, selector in pairs])
            value = np.stack([operator.value.astype(float) @ selector for operator, selector in pairs])
            is_active = argument.any(axis=1) | value.any(axis=1)  # The input of the others is always 0.
            system.append((value - multiple @ argument)[:, is_active])
    # The equations give the inputs as a function of the states, which turns a round into one matrix.
    state_coefficients, input_coefficients = np.split(np.concatenate(system, axis=1), [state_ends[-1]], axis=2)
    following = np.concatenate(
        [side.next.astype(float) @ selector for side, selector in zip(sides, selectors, strict=True)]
    )
    n_states = state_ends[-1]
    negative_inputs = np.linalg.solve(input_coefficients, state_coefficients)
    step = following[:, :n_states] - following[:, n_states:] @ negative_inputs
    # Remove states that violate a remembered relation, because the method never reaches them.
    for operator in rest.remembered:
        argument = np.stack([operator.argument.astype(float) @ selector for selector in selectors[1:]])
        value = np.stack([operator.value.astype(float) @ selector for selector in selectors[1:]])
        violations = (value - instances.eigenvalues[:, :, None] * argument)[..., : state_ends[-1]]
        step = step - np.linalg.pinv(violations) @ violations
    return np.abs(np.linalg.eigvals(step)).max(axis=1)


def _drawn(claim: Claim, n: int, rng: np.random.Generator) -> Instances:
    """Return random instances. Half of all numbers are at one end of their interval."""

    def between(low: float, high: float, count: int) -> Array:
        values = rng.choice([low, high], (DRAWN, count))
        return np.where(rng.random((DRAWN, count)) < 0.5, values, rng.uniform(low, high, (DRAWN, count)))

    eigenvalues = between(*claim.spectrum.get("W", (0.0, 0.0)), n - 1)
    return Instances(between(claim.mu, claim.L, n), eigenvalues, _orthonormal(rng.standard_normal((DRAWN, n, n))))


def _near(claim: Claim, at: Instances, size: float, rng: np.random.Generator) -> Instances:
    """Return instances that differ a little from the given ones."""

    def moved(values: Array, low: float, high: float) -> Array:
        return np.clip(values + size * (high - low) * rng.standard_normal(values.shape), low, high)

    eigenvalues = moved(at.eigenvalues, *claim.spectrum.get("W", (0.0, 0.0)))
    basis = _orthonormal(at.basis + size * rng.standard_normal(at.basis.shape))
    return Instances(moved(at.curvature, claim.mu, claim.L), eigenvalues, basis)


def _orthonormal(columns: Array) -> Array:
    """Return orthonormal bases whose first vector is constant."""
    columns = columns.copy()
    columns[:, :, 0] = 1.0
    return np.linalg.qr(columns)[0]
