"""Search for the slowest instance of a method, among quadratic functions of one variable on two or three nodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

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
        # In a near tie, the instance with fewer nodes stays.
        is_clearly_slower = factor > largest_factor * _MIN_SLOWDOWN
        if is_clearly_slower:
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

    `mean` and `disagreement` are the method's linear recursions for the nodes' mean and for their disagreement.
    """
    n_nodes = instances.curvature.shape[1]
    joint = _joint_round(mean, disagreement, n_nodes)
    round_matrix = _round_matrix(joint, instances)
    # Some methods keep two variables tied by `v = W u`. States that violate this never occur, and must not count.
    for tied_pair in joint.tied_pairs:
        round_matrix = _with_violations_removed(round_matrix, tied_pair, instances)
    return np.abs(np.linalg.eigvals(round_matrix)).max(axis=1)


class _JointRound(NamedTuple):
    """One round of a method on all n nodes, in the basis of the eigenvectors of the mixing matrix W.

    Its variables are `[states, inputs]`, where inputs are the results of operators, such as gradients. Every quantity
    is a row of coefficients over these variables. An operator's `argument` and `value` have a row for each eigenvector.

    Attributes:
        transition: `[states, variables]`, the states after the round.
        gradients: the gradients of the round, with n rows.
        subgradients: the subgradients of the composite term, with n rows.
        mixings: the products with W. They have n - 1 rows, because W leaves the constant eigenvector unchanged.
        tied_pairs: pairs of states with `value = W argument` in every run, also with n - 1 rows.
    """

    transition: Array
    gradients: list[Operator]
    subgradients: list[Operator]
    mixings: list[Operator]
    tied_pairs: list[Operator]


def _joint_round(mean: ExactRecursion, disagreement: ExactRecursion, n: int) -> _JointRound:
    """Combine the recursions of the nodes' mean and of their disagreement into one round on n nodes.

    The mean lies along the first eigenvector of the mixing matrix W. Each of the other n - 1 eigenvectors gets a copy
    of the recursion of the disagreement.
    """
    recursions = [mean] + [disagreement] * (n - 1)
    selectors = _selectors(recursions)  # `row @ selector` pads a row of one recursion to the variables of all.

    def along_all_eigenvectors(kind: str) -> list[Operator]:
        pairs = zip(_operators_of_kind(mean, kind), _operators_of_kind(disagreement, kind), strict=True)
        return [_stacked([of_mean] + [of_disagreement] * (n - 1), selectors) for of_mean, of_disagreement in pairs]

    def along_disagreement(operators: Sequence[Operator]) -> list[Operator]:
        return [_stacked([operator] * (n - 1), selectors[1:]) for operator in operators]

    transitions = [
        recursion.transition.astype(float) @ selector for recursion, selector in zip(recursions, selectors, strict=True)
    ]
    return _JointRound(
        transition=np.concatenate(transitions),
        gradients=along_all_eigenvectors("gradient"),
        subgradients=along_all_eigenvectors("subgradient"),
        mixings=along_disagreement(_operators_of_kind(disagreement, "W")),
        tied_pairs=along_disagreement(disagreement.tied_pairs),
    )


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


def _operators_of_kind(recursion: ExactRecursion, kind: str) -> list[Operator]:
    return [operator for operator in recursion.operators if operator.kind == kind]


def _stacked(operators: list[Operator], selectors: list[Array]) -> Operator:
    """Join operators of one kind into one, whose `argument` and `value` have a row of coefficients for each of them.

    Each operator only has coefficients for some of the variables. Its selector is a 0/1 matrix that inserts zeros for
    the other variables. For example, `[1, -2]` may become `[0, 1, 0, -2]`.
    """
    padded = [
        operator.in_floats().in_coordinates(selector) for operator, selector in zip(operators, selectors, strict=True)
    ]
    arguments = np.stack([operator.argument for operator in padded])
    values = np.stack([operator.value for operator in padded])
    return Operator(operators[0].kind, arguments, values)


def _round_matrix(joint: _JointRound, instances: Instances) -> Array:
    """Return the matrix that maps the states before a round to those after it, `[instances, states, states]`.

    The next states depend on the states and on the inputs, such as gradients. For a quadratic problem, the inputs are
    linear in the states, and can be eliminated.
    """
    n_states = len(joint.transition)
    # The operators give the equations `C states + D inputs = 0`, so `inputs = -D^-1 C states`.
    C, D = np.split(_equations(joint, instances), [n_states], axis=2)
    # The method gives `next states = A states + B inputs`.
    A, B = np.split(joint.transition, [n_states], axis=1)
    return A - B @ np.linalg.solve(D, C)


def _equations(joint: _JointRound, instances: Instances) -> Array:
    """Return the linear equations that determine the inputs of a round (gradients and mixed vectors) from its states.

    The result is `[instances, equations, variables]`, and each row means `row @ [states, inputs] = 0`. All vectors are
    written in the basis of the eigenvectors of the mixing matrix W.
    """
    # The problem is quadratic: `gradient = hessian @ point`, with `hessian = basis' diag(curvature) basis`.
    diagonal_times_basis = instances.curvature[:, :, None] * instances.basis
    hessian = np.swapaxes(instances.basis, 1, 2) @ diagonal_times_basis  # [instances, n, n]
    # It has no composite term: `subgradient = 0 @ point`.
    zero_matrix = 0 * hessian
    # In this basis, W is diagonal: `mixed vector = diag(eigenvalues) @ message`.
    n_eigenvalues = instances.eigenvalues.shape[1]
    diagonal_w = instances.eigenvalues[:, :, None] * np.eye(n_eigenvalues)
    equations = [
        *(_equations_of_operator(gradient, hessian) for gradient in joint.gradients),
        *(_equations_of_operator(subgradient, zero_matrix) for subgradient in joint.subgradients),
        *(_equations_of_operator(mixing, diagonal_w) for mixing in joint.mixings),
    ]
    return np.concatenate(equations, axis=1)


def _equations_of_operator(operator: Operator, matrix: Array) -> Array:
    """Return the coefficients of the equations `operator.value - matrix @ operator.argument = 0`.

    `value` and `argument` are `[k, variables]`, with a row of coefficients for each of their k components. `matrix` is
    `[instances, k, k]`, and the result is `[instances, at most k, variables]`.
    """
    equations = operator.value - matrix @ operator.argument
    # If both rows of a component are 0, its value is known to be 0. It is then no variable, and needs no equation.
    has_variable = operator.argument.any(axis=1) | operator.value.any(axis=1)
    return equations[:, has_variable]


def _with_violations_removed(round_matrix: Array, tied_pair: Operator, instances: Instances) -> Array:
    """Return the matrix of a round, changed so that its results always satisfy `v = W u` for a tied pair (u, v).

    Every real run satisfies this relation. For any other state, a round keeps the violation `v - W u` unchanged. That
    would be a false eigenvalue 1, which hides convergence. The returned matrix has the eigenvalue 0 in its place.
    """
    n_states = round_matrix.shape[-1]
    u, v = tied_pair.argument, tied_pair.value  # Each has a row of coefficients for each eigenvector of W.
    w_times_u = instances.eigenvalues[:, :, None] * u
    # `violation @ x` is `v - W u` in the state x. The remaining columns belong to inputs, and are 0.
    violation = (v - w_times_u)[..., :n_states]  # [instances, eigenvectors, states]
    # `violating_part @ x` is the shortest vector with the same violation as x. It is 0 for the states of a real run.
    violating_part = np.linalg.pinv(violation) @ violation  # [instances, states, states]
    # `round_matrix @ x` has this violation too, so the difference has none.
    return round_matrix - violating_part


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
