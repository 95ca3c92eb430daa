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
    """Search for the problem and network on which a method is slowest. Return its rate and that instance.

    `claim` bounds the curvatures and eigenvalues. `mean` and `rest` are the method's recursions for the nodes' mean and
    for their disagreement. The rate is the factor by which a round changes the distance to the fixed point. If it is
    above 1, the method diverges. The search is random and local, so there may be even slower instances.
    """
    claim = claim.rounded()
    rng = np.random.default_rng(seed)
    results = [_slowest_with(n, claim, mean, rest, rng) for n in NODES]
    best_rate, best = results[0]
    for rate, instance in results[1:]:
        # Prefer the instance with fewer nodes if the rates are equal.
        if rate > best_rate * (1 + 1e-6):
            best_rate, best = rate, instance
    return best_rate, best


def _slowest_with(
    n: int, claim: Claim, mean: Direction, rest: Direction, rng: np.random.Generator
) -> tuple[float, Instances]:
    """Search for the slowest problem and network with n nodes. Return `(rate, instance)`.

    `mean` and `rest` are the method's recursions for the nodes' mean and for their disagreement. Each step keeps the
    `KEPT` slowest instances, and tries equally many random neighbours of each.
    """
    instances = _drawn(claim, n, rng)
    rates = growth(mean, rest, instances)
    for climb in range(CLIMBS):
        slowest = np.argsort(-rates)[:KEPT]
        radius = 0.7**climb  # The changes become ever smaller.
        neighbours = _near(claim, instances[np.repeat(slowest, KEPT)], radius, rng)
        instances = instances[slowest] + neighbours  # concatenates
        rates = np.concatenate([rates[slowest], growth(mean, rest, neighbours)])
    top = int(rates.argmax())
    return float(rates[top]), instances[top : top + 1]


def growth(mean: Direction, rest: Direction, instances: Instances) -> Array:
    """Return the spectral radius `[count]` of a round for each instance (a quadratic problem with a network).

    In the eigenvectors of W, the first component follows the recursion `mean`, and all others follow `rest`. The
    selectors pick each component's variables from the vector of all states and inputs.
    """
    n = instances.curvature.shape[1]
    recursions = [mean] + [rest] * (n - 1)  # one for each eigenvector of W
    selectors = _selectors(recursions)
    n_states = sum(recursion.size for recursion in recursions)

    # The equations give the inputs as a function of the states, which turns a round into one matrix.
    state_coefficients, input_coefficients = np.split(_equations(recursions, selectors, instances), [n_states], axis=2)
    negative_inputs = np.linalg.solve(input_coefficients, state_coefficients)
    following = np.concatenate(
        [recursion.next.astype(float) @ selector for recursion, selector in zip(recursions, selectors, strict=True)]
    )
    step = following[:, :n_states] - following[:, n_states:] @ negative_inputs

    # A `remembered` operator says that one state is always W times another. The method never reaches other states.
    # A round keeps each violation (eigenvalue 1), so subtracting the projector onto the violations removes it.
    for operator in rest.remembered:
        argument, value = _operator_rows([operator] * (n - 1), selectors[1:])
        violations = (value - instances.eigenvalues[:, :, None] * argument)[..., :n_states]
        step = step - np.linalg.pinv(violations) @ violations
    return np.abs(np.linalg.eigvals(step)).max(axis=1)


def _selectors(recursions: list[Direction]) -> list[Array]:
    """Return the rows that select each recursion's states and inputs from a vector of all states, then all inputs."""
    state_counts = [recursion.size for recursion in recursions]
    # `next` has a column for each state and each input.
    input_counts = [recursion.next.shape[1] - recursion.size for recursion in recursions]
    state_ends = np.cumsum([0, *state_counts])
    input_ends = state_ends[-1] + np.cumsum([0, *input_counts])
    unit_rows = np.eye(input_ends[-1])
    selectors = []
    for k in range(len(recursions)):
        state_rows = unit_rows[state_ends[k] : state_ends[k + 1]]
        input_rows = unit_rows[input_ends[k] : input_ends[k + 1]]
        selectors.append(np.vstack([state_rows, input_rows]))
    return selectors


def _equations(recursions: list[Direction], selectors: list[Array], instances: Instances) -> Array:
    """Return the linear equations that all operators satisfy, `[instances, equations, unknowns]`.

    On a quadratic problem, each operator is a matrix: `value - matrix @ argument = 0`. There is one recursion for each
    eigenvector (direction) of W, and its selector picks its variables from all unknowns.
    """
    curvature_matrix = np.swapaxes(instances.basis, 1, 2) @ (instances.curvature[:, :, None] * instances.basis)
    eigenvalue_matrix = instances.eigenvalues[:, :, None] * np.eye(len(recursions) - 1)
    matrix_by_kind = {"gradient": curvature_matrix, "subgradient": 0 * curvature_matrix, "W": eigenvalue_matrix}
    equations = []
    for kind, matrix in matrix_by_kind.items():
        # W leaves the mean unchanged, which has the first recursion.
        directions = slice(1, None) if kind == "W" else slice(None)
        of_kind = [
            [operator for operator in recursion.operators if operator.kind == kind]
            for recursion in recursions[directions]
        ]
        # Take the first operator of all recursions together, then the second, and so on.
        for operators in zip(*of_kind, strict=True):
            argument, value = _operator_rows(operators, selectors[directions])
            is_active = argument.any(axis=1) | value.any(axis=1)  # The input of the others is always 0.
            equations.append((value - matrix @ argument)[:, is_active])
    return np.concatenate(equations, axis=1)


def _operator_rows(operators: Sequence[Operator], selectors: list[Array]) -> tuple[Array, Array]:
    """Stack the arguments of some operators, and their values, as rows over all states and inputs.

    There is one operator for each eigenvector of W. Its selector picks that eigenvector's variables from all of them.
    """
    pairs = list(zip(operators, selectors, strict=True))
    arguments = np.stack([operator.argument.astype(float) @ selector for operator, selector in pairs])
    values = np.stack([operator.value.astype(float) @ selector for operator, selector in pairs])
    return arguments, values


def _drawn(claim: Claim, n: int, rng: np.random.Generator) -> Instances:
    """Return a batch of `DRAWN` random quadratic problems on n nodes, each with a mixing matrix W.

    Half of all curvatures and eigenvalues are at one end of their interval in `claim`. A method with a server has no W,
    so its eigenvalues are just 0.
    """

    def between(low: float, high: float, count: int) -> Array:
        values = rng.choice([low, high], (DRAWN, count))
        return np.where(rng.random((DRAWN, count)) < 0.5, values, rng.uniform(low, high, (DRAWN, count)))

    eigenvalues = between(*claim.spectrum.get("W", (0.0, 0.0)), n - 1)
    curvature = between(claim.mu, claim.L, n)
    eigenvectors = _orthonormal(rng.standard_normal((DRAWN, n, n)))
    return Instances(curvature, eigenvalues, basis=eigenvectors)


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
