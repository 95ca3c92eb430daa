"""Search for the slowest instance of a method, among quadratic functions of one variable on two or three nodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedsim.certify.decomposition import ExactRecursion
from fedsim.certify.recursion import Operator
from fedsim.certify.rounds import Assumptions

Array = NDArray[np.float64]
NODE_COUNTS = (2, 3)
N_DRAWN = 400  # random instances
N_KEPT = 8  # slowest instances, which are improved
N_CLIMBS = 25  # steps of the local search
_RADIUS_DECAY = 0.7  # factor by which each step of the local search shrinks its random changes
_MIN_SLOWDOWN = 1 + 1e-6  # ratio by which an instance must be slower to replace one with fewer nodes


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

    def followed_by(self, other: Instances) -> Instances:
        pairs = zip(vars(self).values(), vars(other).values(), strict=True)
        return Instances(*(np.concatenate(pair) for pair in pairs))

    @property
    def mixing(self) -> Array:
        """`[count, n, n]`, the mixing matrices W."""
        values = np.concatenate([np.ones_like(self.eigenvalues[:, :1]), self.eigenvalues], axis=1)
        return (self.basis * values[:, None]) @ np.swapaxes(self.basis, 1, 2)


def worst(
    assumptions: Assumptions, mean: ExactRecursion, disagreement: ExactRecursion, seed: int = 0
) -> tuple[float, Instances]:
    """Search for the problem and network on which a method is slowest. Return `(factor, instance)`.

    A round multiplies the distance to the fixed point by `factor`, so larger is slower, and above 1 the method
    diverges. `assumptions` bounds the curvatures and eigenvalues. `mean` and `disagreement` are the method's recursions
    for the nodes' mean and for their disagreement. The search is random and local, so there may be even slower
    instances.
    """
    assumptions = assumptions.in_floats()
    rng = np.random.default_rng(seed)
    fewest_nodes, *larger_node_counts = NODE_COUNTS
    largest_factor, slowest = _slowest_with(fewest_nodes, assumptions, mean, disagreement, rng)
    for n in larger_node_counts:
        factor, instance = _slowest_with(n, assumptions, mean, disagreement, rng)
        if factor > largest_factor * _MIN_SLOWDOWN:
            largest_factor, slowest = factor, instance
    return largest_factor, slowest


def _slowest_with(
    n: int, assumptions: Assumptions, mean: ExactRecursion, disagreement: ExactRecursion, rng: np.random.Generator
) -> tuple[float, Instances]:
    """Search for the slowest problem and network with n nodes. Return `(rate, instance)`.

    `mean` and `disagreement` are the method's recursions for the nodes' mean and for their disagreement. Each step
    keeps the `N_KEPT` slowest instances, and tries `N_KEPT` random neighbours of each.
    """
    instances = _random_instances(assumptions, n, rng)
    rates = spectral_radii(mean, disagreement, instances)
    for climb in range(N_CLIMBS):
        slowest = np.argsort(-rates)[:N_KEPT]
        radius = _RADIUS_DECAY**climb
        origin_of_neighbour = np.repeat(slowest, N_KEPT)
        neighbours = _random_neighbours(assumptions, instances[origin_of_neighbour], radius, rng)
        instances = instances[slowest].followed_by(neighbours)
        rates = np.concatenate([rates[slowest], spectral_radii(mean, disagreement, neighbours)])
    top = int(rates.argmax())
    return float(rates[top]), instances[top : top + 1]


def spectral_radii(mean: ExactRecursion, disagreement: ExactRecursion, instances: Instances) -> Array:
    """Return the spectral radius `[count]` of a round for each instance (a quadratic problem with a network).

    `mean` and `disagreement` are the method's linear recursions for the nodes' mean and for their disagreement. The
    mean lies along the first eigenvector of the mixing matrix W, and the disagreement along the others.
    """
    n = instances.curvature.shape[1]
    recursions = [mean] + [disagreement] * (n - 1)  # one for each eigenvector of W
    selectors = _selectors(recursions)  # Each one picks a recursion's variables from those of all recursions.
    round_matrix = _round_matrix(recursions, selectors, instances)
    disagreement_selectors = selectors[1:]
    # A tied pair is two variables u and v of the method that satisfy `v = W u` in every run. The matrix also acts on
    # state vectors that violate this. A violation never shrinks, so it would add a false eigenvalue 1.
    for tied_pair in disagreement.tied_pairs:
        round_matrix = _with_violations_removed(round_matrix, tied_pair, disagreement_selectors, instances)
    return np.abs(np.linalg.eigvals(round_matrix)).max(axis=1)


def _round_matrix(recursions: list[ExactRecursion], selectors: list[Array], instances: Instances) -> Array:
    """Return the matrix that maps the states before a round to those after it, `[instances, states, states]`.

    The next states depend on the states and on the inputs, such as gradients. For a quadratic problem, the inputs are
    linear in the states, and can be eliminated. A selector picks a recursion's variables from `[states, inputs]`.
    """
    n_states = sum(recursion.n_states for recursion in recursions)
    # The operators give the equations `C states + D inputs = 0`, so `inputs = -D^-1 C states`.
    equations = _equations(recursions, selectors, instances)
    C, D = np.split(equations, [n_states], axis=2)
    # The recursions give `next states = A states + B inputs`.
    transitions = [
        recursion.transition.astype(float) @ selector for recursion, selector in zip(recursions, selectors, strict=True)
    ]
    A, B = np.split(np.concatenate(transitions), [n_states], axis=1)
    return A - B @ np.linalg.solve(D, C)


def _with_violations_removed(
    round_matrix: Array, relation: Operator, selectors: list[Array], instances: Instances
) -> Array:
    """Return the matrix of a round, in the same shape, with the eigenvalue 0 for violations of a relation.

    Every run satisfies `relation.value = W @ relation.argument`. But a round would keep a violation unchanged, and this
    eigenvalue 1 would hide convergence. `selectors` pick the variables of each eigenvector of the mixing matrix W,
    apart from the constant one.
    """
    n_states = round_matrix.shape[-1]
    # Write both sides of the relation as rows of coefficients, once for each eigenvector.
    relation_by_eigenvector = [relation] * len(selectors)
    argument, value = _operator_rows(relation_by_eigenvector, selectors)
    # Along an eigenvector, W multiplies by its eigenvalue. The relation only involves states, and no inputs.
    mixed_argument = instances.eigenvalues[:, :, None] * argument
    violations = (value - mixed_argument)[..., :n_states]  # [instances, eigenvectors, states]
    projector_onto_violations = np.linalg.pinv(violations) @ violations  # [instances, states, states]
    # A round keeps violations: `violations @ round_matrix = violations`. The projector does the same, so the difference
    # maps them to 0. It changes nothing for states without a violation, which the projector maps to 0.
    return round_matrix - projector_onto_violations


def _selectors(recursions: list[ExactRecursion]) -> list[Array]:
    """Return for each recursion the 0/1 matrix that picks its own variables from a joint vector.

    The joint vector is `[states of recursion 0, of 1, ... | inputs of recursion 0, of 1, ...]`. Inputs are the results
    of operators, such as gradients.
    """
    state_counts = [recursion.n_states for recursion in recursions]
    input_counts = [recursion.n_inputs for recursion in recursions]
    state_offsets = np.cumsum([0, *state_counts])
    input_offsets = state_offsets[-1] + np.cumsum([0, *input_counts])
    unit_rows = np.eye(input_offsets[-1])
    selectors = []
    for k in range(len(recursions)):
        state_rows = unit_rows[state_offsets[k] : state_offsets[k + 1]]
        input_rows = unit_rows[input_offsets[k] : input_offsets[k + 1]]
        selectors.append(np.vstack([state_rows, input_rows]))
    return selectors


def _equations(recursions: list[ExactRecursion], selectors: list[Array], instances: Instances) -> Array:
    """Return the linear equations that a round's gradients and mixing satisfy, `[instances, equations, unknowns]`.

    All vectors are written in the eigenbasis of the mixing matrix W. Each of the n eigenvectors has a recursion, and a
    selector that picks the recursion's variables from all unknowns. The first eigenvector is the nodes' mean.
    """
    # The problem is quadratic, so a gradient multiplies by `basis' diag(curvature) basis`, and subgradients are 0.
    diagonal_times_basis = instances.curvature[:, :, None] * instances.basis
    curvature_matrix = np.swapaxes(instances.basis, 1, 2) @ diagonal_times_basis  # [instances, n, n]
    # W leaves the mean unchanged, so only the other n - 1 eigenvectors need equations for mixing.
    n_mixed = len(recursions) - 1
    eigenvalue_matrix = instances.eigenvalues[:, :, None] * np.eye(n_mixed)  # diagonal, [instances, n - 1, n - 1]
    equations = [
        *_equations_of_kind("gradient", curvature_matrix, recursions, selectors),
        *_equations_of_kind("subgradient", 0 * curvature_matrix, recursions, selectors),
        *_equations_of_kind("W", eigenvalue_matrix, recursions[1:], selectors[1:]),
    ]
    return np.concatenate(equations, axis=1)


def _equations_of_kind(
    kind: str, matrix: Array, recursions: list[ExactRecursion], selectors: list[Array]
) -> list[Array]:
    """Return the equations `value - matrix @ argument = 0` for each operator of one kind, such as "gradient".

    Args:
        kind: the kind of operator.
        matrix: `[instances, k, k]`, the operator as a matrix, in a basis of k eigenvectors of the network.
        recursions: one for each eigenvector. They all list the same operators in the same order.
        selectors: for each recursion, the matrix that picks its variables from all unknowns.

    Returns:
        An array `[instances, at most k, unknowns]` for each operator.
    """
    operators_by_eigenvector = [
        [operator for operator in recursion.operators if operator.kind == kind] for recursion in recursions
    ]
    equations = []
    # Take the first operator of all k recursions together, then the second, and so on.
    for k_versions_of_operator in zip(*operators_by_eigenvector, strict=True):
        argument, value = _operator_rows(k_versions_of_operator, selectors)  # `[k, unknowns]` each
        # An eigenvector along which both are always 0 needs no equation.
        is_used = argument.any(axis=1) | value.any(axis=1)  # `[k]`
        residuals = value - matrix @ argument  # `[instances, k, unknowns]`
        equations.append(residuals[:, is_used])
    return equations


def _operator_rows(operators: Sequence[Operator], selectors: list[Array]) -> tuple[Array, Array]:
    """Return the arguments and the values of k operators as rows over the global unknowns, each `[k, unknowns]`.

    An operator, such as a gradient, stores both as coefficients of local variables. For example, `[1, -2]` means the
    first variable minus twice the second. Its selector, `[local variables, unknowns]`, places them among the global
    unknowns.
    """
    pairs = list(zip(operators, selectors, strict=True))
    arguments = np.stack([operator.argument.astype(float) @ selector for operator, selector in pairs])
    values = np.stack([operator.value.astype(float) @ selector for operator, selector in pairs])
    return arguments, values


def _random_instances(assumptions: Assumptions, n: int, rng: np.random.Generator) -> Instances:
    """Return a batch of `N_DRAWN` random quadratic problems on n nodes, each with a mixing matrix W.

    Half of all curvatures and eigenvalues are at one end of their interval in `assumptions`. A method with a server has
    no W, so its eigenvalues are just 0.
    """

    def between(low: float, high: float, count: int) -> Array:
        shape = (N_DRAWN, count)
        ends = rng.choice([low, high], shape)
        is_at_end = rng.random(shape) < 0.5
        return np.where(is_at_end, ends, rng.uniform(low, high, shape))

    # The remaining eigenvalue is always 1, and belongs to the constant vector.
    eigenvalues = between(*assumptions.spectrum.get("W", (0.0, 0.0)), n - 1)
    curvature = between(assumptions.mu, assumptions.L, n)
    eigenvectors = _bases_with_constant_vector(rng.standard_normal((N_DRAWN, n, n)))
    return Instances(curvature, eigenvalues, basis=eigenvectors)


def _random_neighbours(
    assumptions: Assumptions, centres: Instances, radius: float, rng: np.random.Generator
) -> Instances:
    """Return a random neighbour of each of the `centres`, which are quadratic problems with mixing matrices.

    `radius` is the standard deviation of the noise, relative to the range that `assumptions` allow.
    """

    def moved(values: Array, low: float, high: float) -> Array:
        return np.clip(values + radius * (high - low) * rng.standard_normal(values.shape), low, high)

    lowest, highest = assumptions.spectrum.get("W", (0.0, 0.0))  # a method with a server has no mixing matrix W
    eigenvalues = moved(centres.eigenvalues, lowest, highest)
    basis = _bases_with_constant_vector(centres.basis + radius * rng.standard_normal(centres.basis.shape))
    return Instances(moved(centres.curvature, assumptions.mu, assumptions.L), eigenvalues, basis)


def _bases_with_constant_vector(columns: Array) -> Array:
    """Return orthonormal bases whose first vector is constant."""
    columns = columns.copy()
    columns[:, :, 0] = 1.0
    return np.linalg.qr(columns)[0]
