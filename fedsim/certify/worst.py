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
    largest_factor, slowest = _slowest_instance(_JointRound(mean, disagreement, fewest_nodes), assumptions, rng)
    for n in larger_node_counts:
        factor, instance = _slowest_instance(_JointRound(mean, disagreement, n), assumptions, rng)
        if factor > largest_factor * _MIN_SLOWDOWN:
            largest_factor, slowest = factor, instance
    return largest_factor, slowest


def _slowest_instance(
    joint: _JointRound, assumptions: Assumptions, rng: np.random.Generator
) -> tuple[float, Instances]:
    """Search among the instances with `joint.n` nodes, and return `(factor, instance)`.

    Each step keeps the `N_KEPT` slowest instances, and tries `N_KEPT` random neighbours of each.
    """
    instances = _random_instances(assumptions, joint.n, rng)
    factors = joint.spectral_radii(instances)
    for climb in range(N_CLIMBS):
        slowest = np.argsort(-factors)[:N_KEPT]
        centres = instances[np.repeat(slowest, N_KEPT)]
        neighbours = _random_neighbours(assumptions, centres, _RADIUS_DECAY**climb, rng)
        instances = instances[slowest].followed_by(neighbours)
        factors = np.concatenate([factors[slowest], joint.spectral_radii(neighbours)])
    top = int(factors.argmax())
    return float(factors[top]), instances[top : top + 1]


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


class _JointRound:
    """One round of a method on all n nodes, in the basis of the eigenvectors of the mixing matrix W.

    The nodes' mean lies along the first eigenvector. Each of the other n - 1 gets a copy of the recursion of the
    disagreement. The variables are `[states, inputs]`, where inputs are the results of operators, such as gradients.
    Every quantity is a row of coefficients over these variables. An operator's `argument` and `value` have a row for
    each eigenvector.

    Attributes:
        transition: `[states, variables]`, the states after the round.
        gradients: the gradients of the round, with n rows.
        subgradients: the subgradients of the composite term, with n rows.
        mixings: the products with W. They have n - 1 rows, because W leaves the constant eigenvector unchanged.
        tied_pairs: pairs of states with `value = W argument` in every run, also with n - 1 rows.
    """

    def __init__(self, mean: ExactRecursion, disagreement: ExactRecursion, n: int) -> None:
        recursions = [mean] + [disagreement] * (n - 1)
        selectors = _selectors(recursions)

        def along_all_eigenvectors(kind: str) -> list[Operator]:
            pairs = zip(_operators_of_kind(mean, kind), _operators_of_kind(disagreement, kind), strict=True)
            return [_stacked([of_mean] + [of_disagreement] * (n - 1), selectors) for of_mean, of_disagreement in pairs]

        def along_disagreement(operators: Sequence[Operator]) -> list[Operator]:
            return [_stacked([operator] * (n - 1), selectors[1:]) for operator in operators]

        self.n = n
        pairs = zip(recursions, selectors, strict=True)
        self.transition = np.concatenate([part.transition.astype(float) @ selector for part, selector in pairs])
        self.gradients = along_all_eigenvectors("gradient")
        self.subgradients = along_all_eigenvectors("subgradient")
        self.mixings = along_disagreement(_operators_of_kind(disagreement, "W"))
        self.tied_pairs = along_disagreement(disagreement.tied_pairs)

    def spectral_radii(self, instances: Instances) -> Array:
        """Return the spectral radius of the round on each instance, `[count]`."""
        n_states = len(self.transition)

        # On an instance, every operator is a matrix. The functions are quadratic, there is no composite term, and W is
        # diagonal in this basis.
        hessian = np.swapaxes(instances.basis, 1, 2) @ (instances.curvature[:, :, None] * instances.basis)
        diagonal_w = instances.eigenvalues[:, :, None] * np.eye(self.n - 1)
        equations = [
            *(_equations_of_operator(gradient, hessian) for gradient in self.gradients),
            *(_equations_of_operator(subgradient, 0 * hessian) for subgradient in self.subgradients),
            *(_equations_of_operator(mixing, diagonal_w) for mixing in self.mixings),
        ]

        # The equations are `C states + D inputs = 0`, which eliminates the inputs from `next = A states + B inputs`.
        C, D = np.split(np.concatenate(equations, axis=1), [n_states], axis=2)
        A, B = np.split(self.transition, [n_states], axis=1)
        round_matrix = A - B @ np.linalg.solve(D, C)  # [count, states, states]

        # Every real run satisfies `v = W u` for a tied pair. In any other state, a round keeps the violation `v - W u`.
        # That is a false eigenvalue 1, which would hide convergence, so it is replaced by 0.
        for pair in self.tied_pairs:
            # The remaining columns belong to inputs, and are 0.
            violation = (pair.value - instances.eigenvalues[:, :, None] * pair.argument)[..., :n_states]
            # `violating_part @ x` is the shortest vector with the same violation as x, and as `round_matrix @ x`.
            violating_part = np.linalg.pinv(violation) @ violation
            round_matrix = round_matrix - violating_part
        return np.abs(np.linalg.eigvals(round_matrix)).max(axis=1)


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


def _equations_of_operator(operator: Operator, matrix: Array) -> Array:
    """Return the coefficients of the equations `operator.value - matrix @ operator.argument = 0`.

    `value` and `argument` are `[k, variables]`, with a row of coefficients for each of their k components. `matrix` is
    `[instances, k, k]`, and the result is `[instances, at most k, variables]`.
    """
    equations = operator.value - matrix @ operator.argument
    # If both rows of a component are 0, its value is known to be 0. It is then no variable, and needs no equation.
    has_variable = operator.argument.any(axis=1) | operator.value.any(axis=1)
    return equations[:, has_variable]
