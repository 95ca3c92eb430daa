"""Search for the slowest instance of a method, among quadratic functions of one variable on two or three nodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedsim.certify.decomposition import Direction
from fedsim.certify.recursion import Operator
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
    (best_rate, best), *with_more_nodes = [_slowest_with(n, claim, mean, rest, rng) for n in NODES]
    for rate, instance in with_more_nodes:
        # Prefer the instance with fewer nodes if the rates are equal.
        if rate > best_rate * (1 + 1e-6):
            best_rate, best = rate, instance
    return best_rate, best


def _slowest_with(
    n: int, claim: Claim, mean: Direction, rest: Direction, rng: np.random.Generator
) -> tuple[float, Instances]:
    """Search among n nodes by ever smaller changes of the slowest instances. Return the slowest, after its rate."""
    instances = _drawn(claim, n, rng)
    rates = growth(mean, rest, instances)
    for climb in range(CLIMBS):
        slowest = np.argsort(-rates)[:KEPT]
        neighbours = _near(claim, instances[np.repeat(slowest, KEPT)], 0.7**climb, rng)
        instances = instances[slowest] + neighbours
        rates = np.concatenate([rates[slowest], growth(mean, rest, neighbours)])
    top = int(rates.argmax())
    return float(rates[top]), instances[top : top + 1]


def growth(mean: Direction, rest: Direction, instances: Instances) -> Array:
    """Return the spectral radius `[count]` of a round for each instance."""
    n = instances.curvature.shape[1]
    sides = [mean] + [rest] * (n - 1)  # one for each eigenvector of W
    selectors = _selectors(sides)
    n_states = sum(side.size for side in sides)

    # The equations give the inputs as a function of the states, which turns a round into one matrix.
    state_coefficients, input_coefficients = np.split(_equations(sides, selectors, instances), [n_states], axis=2)
    negative_inputs = np.linalg.solve(input_coefficients, state_coefficients)
    following = np.concatenate(
        [side.next.astype(float) @ selector for side, selector in zip(sides, selectors, strict=True)]
    )
    step = following[:, :n_states] - following[:, n_states:] @ negative_inputs

    # Remove states that violate a remembered relation, because the method never reaches them.
    for operator in rest.remembered:
        argument, value = _operator_rows([operator] * (n - 1), selectors[1:])
        violations = (value - instances.eigenvalues[:, :, None] * argument)[..., :n_states]
        step = step - np.linalg.pinv(violations) @ violations
    return np.abs(np.linalg.eigvals(step)).max(axis=1)


def _selectors(sides: list[Direction]) -> list[Array]:
    """Return the rows that select each direction's states and inputs from a vector of all states, then all inputs."""
    state_ends = np.cumsum([0, *(side.size for side in sides)])
    input_ends = state_ends[-1] + np.cumsum([0, *(side.next.shape[1] - side.size for side in sides)])
    unit_rows = np.eye(input_ends[-1])
    selectors = []
    for k in range(len(sides)):
        state_rows = unit_rows[state_ends[k] : state_ends[k + 1]]
        input_rows = unit_rows[input_ends[k] : input_ends[k + 1]]
        selectors.append(np.vstack([state_rows, input_rows]))
    return selectors


def _equations(sides: list[Direction], selectors: list[Array], instances: Instances) -> Array:
    """Return the rows of `value - multiple @ argument = 0` for all operators, `[instances, equations, unknowns]`."""
    curvature_matrix = np.swapaxes(instances.basis, 1, 2) @ (instances.curvature[:, :, None] * instances.basis)
    eigenvalue_matrix = instances.eigenvalues[:, :, None] * np.eye(len(sides) - 1)
    multiples = {"gradient": curvature_matrix, "subgradient": 0 * curvature_matrix, "W": eigenvalue_matrix}
    equations = []
    for kind, multiple in multiples.items():
        # W leaves the mean unchanged, which is the first direction.
        directions = slice(1, None) if kind == "W" else slice(None)
        of_kind = [[operator for operator in side.operators if operator.kind == kind] for side in sides[directions]]
        for operators in zip(*of_kind, strict=True):
            argument, value = _operator_rows(operators, selectors[directions])
            is_active = argument.any(axis=1) | value.any(axis=1)  # The input of the others is always 0.
            equations.append((value - multiple @ argument)[:, is_active])
    return np.concatenate(equations, axis=1)


def _operator_rows(operators: Sequence[Operator], selectors: list[Array]) -> tuple[Array, Array]:
    """Return the arguments and the values of one operator in each direction, as rows over all unknowns."""
    pairs = list(zip(operators, selectors, strict=True))
    arguments = np.stack([operator.argument.astype(float) @ selector for operator, selector in pairs])
    values = np.stack([operator.value.astype(float) @ selector for operator, selector in pairs])
    return arguments, values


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
