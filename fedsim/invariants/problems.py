"""Checks of problems: invariants, gradients, constants and optimum."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from copy import deepcopy
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import Sampling
from fedsim.api.problem import CompiledObjective, Minibatch, Problem, goal_of, private_dim, refuse_undeclared
from fedsim.columns import Counts
from fedsim.engine.features.order import STANDALONE
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.sampling import draw
from fedsim.engine.streams import Streams
from fedsim.errors import Unsupported
from fedsim.invariants.report import Report, no_global_generators, no_own_generators
from fedsim.problems.build import build

BLOCKS = (1, 2, 3, 7)
ROUNDING_TOLERANCE = 1e-9  # relative tolerance between two ways to compute the same numbers
ROUNDING_UNITS = 1000  # smallest tolerance, in multiples of the machine precision of the problem
POWER_STEPS = 30
_PROX_STEP = 0.3  # step size with which the checks call `prox`
_DIFFERENCE_TOLERANCE = 1e-5  # relative tolerance between a derivative and its central difference
NODES = 11  # by default
DEFAULT_PROBLEM = {
    "kind": "ridge",
    "l2": 0.1,
    "data": {"kind": "synthetic_regression", "samples": 10, "dim": 7, "heterogeneity": 1.0},
    "partition": {"kind": "dirichlet_sizes", "alpha": 5.0, "min_size": 5},
}
Rows = Callable[[NDArray[np.int64]], torch.Tensor]
Call = Callable[[torch.Tensor, NDArray[np.int64], Minibatch | None], object]


@no_own_generators()
def check_problem(problem: Problem, seed: int) -> Report:
    """Check a problem; see `fedsim.testing.check`."""
    refuse_undeclared(problem)  # if it lacks a required attribute, such as `n` or `dim`
    subject = _Subject(problem, seed)
    report = Report(f"problem {problem.kind}: {problem.n} nodes, dim {problem.dim}")
    _refuse_writes(subject)
    report.held.append("the functions do not change their arguments")
    _check_loss_at_shared_point(subject)
    with no_global_generators(seed=1):
        reference = {name: compute(subject.all_nodes).clone() for name, compute in subject.quantities().items()}
    _check_with_other_generators(subject, reference)
    report.held.append("the global random generators are neither used nor moved")
    _check_in_blocks(subject, reference)
    report.held.append(f"{', '.join(reference)} have the same bits in any block and order of rows")
    if problem.has_gradient:
        # Each check returns a sentence about what holds, or None if it does not apply.
        sentences = [check(subject) for check in GRADIENT_CHECKS]
        report.held += [sentence for sentence in sentences if sentence]
    return report


def _check_with_other_generators(subject: _Subject, reference: dict[str, torch.Tensor]) -> None:
    """Check that gradients, losses and so on are bit-identical to `reference` if the global generators are reseeded."""
    all_nodes = subject.all_nodes
    how = "when global generators are in another state"
    with no_global_generators(seed=2):  # any seed but that of the reference
        for name, compute in subject.quantities().items():
            _assert_same_bits(name, got=compute(all_nodes), expected=reference[name], nodes=all_nodes, how=how)


def _check_in_blocks(subject: _Subject, reference: dict[str, torch.Tensor]) -> None:
    """Check that every quantity has the bits of the reference if it is computed for only some nodes at a time."""
    for nodes in subject.blocks():
        for name, compute in subject.quantities().items():
            expected = reference[name][torch.from_numpy(nodes)]
            _assert_same_bits(name, compute(nodes), expected, nodes, f"in the block of nodes {nodes}")


def check_rows(problem: Problem, x: torch.Tensor) -> None:
    """Check that gradients of the first nodes at `x [rows, dim]` are identical in blocks of 1, 2, 3 and all rows."""
    streams = Streams(0)
    nodes = np.arange(len(x))

    def gradient(chosen: NDArray[np.int64]) -> torch.Tensor:
        return BlockOracle(problem, chosen, streams, Counts()).gradient(x[torch.from_numpy(chosen)])

    of_all_rows = gradient(nodes)
    for size in BLOCKS[:3]:
        for begin in range(0, len(nodes), size):
            block = nodes[begin : begin + size]
            got = gradient(block)
            expected = of_all_rows[torch.from_numpy(block)]
            _assert_same_bits("gradient", got, expected, nodes=block, how=f"in the block of nodes {block}")


def default_problem(n: int = NODES) -> Problem:
    """Return a small problem that supports all algorithms. It has records, L, mu, an optimum and dual gradients."""
    return build(DEFAULT_PROBLEM, n, 1, Path())


class _Subject:
    """A problem with points, directions and minibatches for the checks."""

    def __init__(self, problem: Problem, seed: int) -> None:
        """Draw random points, and a first minibatch of 3 records for each node. Compute the gradients there.

        Raises:
            AssertionError: the gradients have the wrong shape or type.
        """
        self.problem = problem
        self._streams = Streams(seed)
        self.all_nodes = np.arange(problem.n, dtype=np.int64)
        self.x = self._normal("x")  # a random point for each node
        self.random_vectors = self._normal("y")  # a second one, which also serves as a direction
        self._rng = self._streams.shared("blocks", 0)  # splits the nodes into random blocks
        self.gradients_at_x = self._checked_gradients() if problem.has_gradient else torch.zeros_like(self.x)
        has_records = problem.records.min() > 0
        if has_records:
            self.minibatch = draw(
                Sampling(size=3), self._streams.seed, nodes=self.all_nodes, steps=0, records=problem.records
            )
        else:
            self.minibatch = None
        self.has_dual = self._dual_exists()

    def tolerance(self, for_float64: float = ROUNDING_TOLERANCE) -> float:
        """Return a relative tolerance, which is widened if the problem computes with fewer digits."""
        return max(for_float64, ROUNDING_UNITS * torch.finfo(self.problem.dtype).eps)

    def _checked_gradients(self) -> torch.Tensor:
        """Return the gradients of all nodes at x. Raise AssertionError if their shape or type is wrong."""
        gradients = self.gradient(self.all_nodes)
        if gradients.shape != self.x.shape or gradients.dtype != self.problem.dtype:
            raise AssertionError(
                f"the gradient has shape {tuple(gradients.shape)} and type {gradients.dtype};"
                f" {tuple(self.x.shape)} and {self.problem.dtype} are needed (n, dim and dtype of the problem)"
            )
        return gradients

    def _normal(self, what: str) -> torch.Tensor:
        return torch.from_numpy(self._streams.normal(what, self.all_nodes, 0, self.problem.dim)).to(self.problem.dtype)

    def _oracle(self, nodes: NDArray[np.int64]) -> BlockOracle:
        oracle = BlockOracle(self.problem, nodes.copy(), self._streams, Counts())
        oracle.hooks = STANDALONE
        return oracle

    def gradient(self, nodes: NDArray[np.int64], x: torch.Tensor | None = None) -> torch.Tensor:
        return self._oracle(nodes).gradient((self.x if x is None else x)[torch.from_numpy(nodes)])

    def minibatch_gradient(self, nodes: NDArray[np.int64]) -> torch.Tensor:
        assert self.minibatch is not None
        batch = Minibatch(self.minibatch.indices[nodes], self.minibatch.weights[nodes])
        return self._oracle(nodes).gradient(self.x[torch.from_numpy(nodes)], batch)

    def hessian_product(self, nodes: NDArray[np.int64]) -> torch.Tensor:
        return self._oracle(nodes).hessian_product(self.x[nodes], self.random_vectors[nodes])

    def dual_gradient(self, nodes: NDArray[np.int64]) -> torch.Tensor:
        return self._oracle(nodes).dual_gradient(self.gradients_at_x[torch.from_numpy(nodes)])

    def loss(self, nodes: NDArray[np.int64]) -> torch.Tensor:
        """Return the loss of these nodes at their rows of `self.x`, `[nodes]`."""
        # In a run, the oracle duplicates a single row before it calls the problem. The check does the same.
        padded_nodes = np.repeat(nodes, 2) if len(nodes) == 1 else nodes
        return self.problem.loss(self.x[torch.from_numpy(padded_nodes)], padded_nodes)[: len(nodes)]

    def values(self, nodes: NDArray[np.int64]) -> torch.Tensor:
        """Return the function values of these nodes at three points each."""
        points = torch.stack([self.x, self.random_vectors, self.x], dim=1)  # [n, 3, dim]
        return self._oracle(nodes).query(points[torch.from_numpy(nodes)])

    def prox(self, nodes: NDArray[np.int64]) -> torch.Tensor:
        return self.problem.prox(self.x[torch.from_numpy(nodes)], _PROX_STEP)

    def quantities(self) -> dict[str, Rows]:
        """Return by name what the problem can compute, each as a function that gives one row for each given node."""
        functions: dict[str, Rows] = {"loss": self.loss, "prox": self.prox}
        if goal_of(self.problem) != "equilibrium":
            functions["values"] = self.values
        if self.problem.has_hessian:
            functions["Hessian product"] = self.hessian_product
        if self.problem.has_gradient:
            functions["gradient"] = self.gradient
            if self.minibatch is not None:
                functions["minibatch gradient"] = self.minibatch_gradient
        if self.has_dual:
            functions["dual gradient"] = self.dual_gradient
        return functions

    def blocks(self) -> Iterator[NDArray[np.int64]]:
        """Yield the groups of nodes that the checks compute together.

        First, the nodes are divided into consecutive blocks of each size in `BLOCKS`. Then they are shuffled a few
        times, and cut at random places.
        """
        for size in BLOCKS:
            yield from (self.all_nodes[begin : begin + size] for begin in range(0, len(self.all_nodes), size))
        n_shuffles = 3
        for _ in range(n_shuffles):
            yield from self._random_blocks()

    def _random_blocks(self) -> list[NDArray[np.int64]]:
        """Shuffle the nodes, cut them at a few random places, and return the parts that are not empty."""
        shuffled = self._rng.permutation(self.all_nodes)
        n_cuts = 3
        cuts = np.sort(self._rng.integers(1, len(shuffled), n_cuts)) if len(shuffled) > 1 else []
        return [part for part in np.split(shuffled, cuts) if len(part)]

    def _dual_exists(self) -> bool:
        if not self.problem.has_gradient:
            return False
        try:
            self.dual_gradient(self.all_nodes)
        except Unsupported:
            return False
        return True


def _refuse_writes(subject: _Subject) -> None:
    """Raise an error if a call modifies its points, nodes or minibatch, because other code may still need them."""
    for name, call in _supported_calls(subject).items():
        # The call gets copies, which are then compared with the originals.
        x = subject.x.clone()
        nodes = subject.all_nodes.copy()
        batch = deepcopy(subject.minibatch)
        call(x, nodes, batch)

        _assert_unchanged(name, "the point", after=x.numpy(), before=subject.x.numpy())
        _assert_unchanged(name, "the node numbers", after=nodes, before=subject.all_nodes)
        if batch is not None and subject.minibatch is not None:
            _assert_unchanged(name, "the minibatch", after=batch.weights, before=subject.minibatch.weights)
            _assert_unchanged(name, "the minibatch's records", after=batch.indices, before=subject.minibatch.indices)


def _assert_unchanged(name: str, what: str, after: NDArray, before: NDArray) -> None:
    """Raise AssertionError if the problem's method `name` has modified the argument that `what` describes."""
    if not np.array_equal(after, before):
        raise AssertionError(f"{name} modified {what} it was given; others may still need it")


def _supported_calls(subject: _Subject) -> dict[str, Call]:
    """Return the methods that the problem supports by name, each as a function of points, nodes and a minibatch."""
    calls: dict[str, Call] = {
        "values": lambda x, nodes, _: subject.problem.values(x[:, None], nodes),
        "loss": lambda x, nodes, _: subject.problem.loss(x, nodes),
        "prox": lambda x, _, __: subject.problem.prox(x, _PROX_STEP),
        "composite": lambda x, _, __: subject.problem.composite(x),
    }
    if subject.problem.has_gradient:
        calls["gradient"] = lambda x, nodes, _: subject.problem.gradient(x, nodes)
        if subject.minibatch is not None:
            calls["gradient of a minibatch"] = subject.problem.gradient
    if subject.has_dual:
        calls["dual_gradient"] = lambda x, nodes, _: subject.problem.dual_gradient(x, nodes)
    return calls


def _check_loss_at_shared_point(subject: _Subject) -> None:
    """Check that the loss accepts one point `[1, dim]` for all nodes, and treats it like n copies `[n, dim]`."""
    x = subject.x[:1].contiguous()
    what = "the loss at a point that all nodes share, x [1, dim]"
    expected = subject.problem.loss(x.expand(len(subject.all_nodes), -1).contiguous(), subject.all_nodes)
    try:
        got = subject.problem.loss(x, subject.all_nodes)
    except (IndexError, RuntimeError, ValueError) as error:
        raise AssertionError(f"{what}: {error}") from error
    if got.shape != expected.shape:
        raise AssertionError(f"{what} has shape {tuple(got.shape)}, {tuple(expected.shape)} needed")
    failure_text = f"{what} differs from the loss at copies of this point"
    _assert_close(failure_text, got, expected, subject.tolerance(), scale=_row_magnitudes(expected))


def _assert_same_bits(name: str, got: torch.Tensor, expected: torch.Tensor, nodes: NDArray[np.int64], how: str) -> None:
    """Raise AssertionError at the first node whose rows differ. `how` says how `got` was computed."""
    if tuple(got.shape) != tuple(expected.shape):
        raise AssertionError(f"{name} has shape {tuple(got.shape)}, {tuple(expected.shape)} needed, {how}")
    for row, node in enumerate(nodes):
        if got[row].numpy().tobytes() != expected[row].numpy().tobytes():
            largest_difference = float((got[row] - expected[row]).abs().max())
            raise AssertionError(
                f"{name} of node {node} is different (by {largest_difference:.2g}) {how};"
                " the result of a row must not depend on the other rows in the same call"
            )


def _assert_close(
    failure_text: str,
    got: torch.Tensor,
    expected: torch.Tensor,
    tolerance: float,
    scale: torch.Tensor | float,
    nodes: NDArray[np.int64] | None = None,
) -> None:
    """Raise AssertionError if an entry of `got` differs from `expected` by more than `tolerance * scale`, or is nan.

    Both have one row for each of the `nodes` (default: all, in order). `scale` is one number, or one for each row.
    """
    # The tiny term avoids a division by 0. It needs float64, because it would be rounded to 0 in float32.
    divisor = torch.as_tensor(scale, dtype=torch.float64) + 1e-300
    largest_difference_by_node = (got - expected).double().abs().reshape(len(got), -1).amax(dim=1)
    relative_errors = largest_difference_by_node / divisor
    worst_row = int(relative_errors.argmax())
    worst_node = worst_row if nodes is None else int(nodes[worst_row])
    worst_error = float(relative_errors[worst_row])
    if math.isnan(worst_error) or worst_error > tolerance:
        raise AssertionError(f"{failure_text}: node {worst_node} is off by {worst_error:.2g} relative to its size")


def _row_magnitudes(rows: torch.Tensor) -> torch.Tensor:
    """Return a scale for the errors of each row, `[rows]`: its largest absolute entry.

    A thousandth of the largest entry of all rows is added, so that a row near 0 does not get a scale near 0.
    """
    sizes = rows.abs().reshape(len(rows), -1).amax(dim=1)
    return sizes + 1e-3 * float(sizes.max())


def _check_derivative(subject: _Subject) -> str | None:
    """Assert that the gradient matches differences of the loss along a random direction.

    Return a description of the passed check, or None if the check does not apply.
    """
    # The operator of an equilibrium is not a gradient.
    if subject.problem.dtype != torch.float64 or goal_of(subject.problem) == "equilibrium":
        return None
    all_nodes = subject.all_nodes
    direction = subject.random_vectors / subject.random_vectors.norm(dim=1, keepdim=True)
    step = 1e-5 * (1 + subject.x.norm(dim=1, keepdim=True))
    loss_ahead = subject.problem.loss(subject.x + step * direction, all_nodes)
    loss_behind = subject.problem.loss(subject.x - step * direction, all_nodes)
    loss_change = loss_ahead - loss_behind
    measured_slope = loss_change / (2 * step[:, 0])
    expected_slope = (subject.gradients_at_x * direction).sum(dim=1)
    # The tolerance is relative to the gradient's norm. The second term avoids a tolerance of 0 for a zero gradient.
    scale = subject.gradients_at_x.norm(dim=1) + loss_change.abs()
    _assert_close("the gradient is not that of the loss", measured_slope, expected_slope, _DIFFERENCE_TOLERANCE, scale)
    return "the gradient is that of the loss (central differences)"


def _check_hessian(subject: _Subject) -> str | None:
    """Assert that the Hessian at `subject.x` times a random direction matches central differences of the gradient.

    Return a description of the passed check, or None if the check does not apply.
    """
    if subject.problem.dtype != torch.float64 or not subject.problem.has_hessian:
        return None
    measured_product = _central_difference_of_gradient(subject, direction=subject.random_vectors)
    # The rounding error of the difference grows with the gradients, so these widen the tolerance.
    scale = _row_magnitudes(measured_product) + 1e-3 * _row_magnitudes(subject.gradients_at_x)
    product = subject.hessian_product(subject.all_nodes)  # also along `subject.random_vectors`
    failure_text = "hessian_product is not the derivative of the gradient"
    _assert_close(failure_text, product, measured_product, _DIFFERENCE_TOLERANCE, scale)
    return "the Hessian product is the derivative of the gradient (central differences)"


def _central_difference_of_gradient(subject: _Subject, direction: torch.Tensor) -> torch.Tensor:
    """Return an estimate of the Hessian at `subject.x` times `direction`, for each node, `[n, dim]`."""
    # `step * direction` has the length `1e-6 * (1 + |x|)`.
    step = 1e-6 * (1 + subject.x.norm(dim=1, keepdim=True)) / direction.norm(dim=1, keepdim=True)
    return (
        subject.gradient(subject.all_nodes, subject.x + step * direction)
        - subject.gradient(subject.all_nodes, subject.x - step * direction)
    ) / (2 * step)


def _check_minibatches(subject: _Subject) -> str | None:
    """Assert that gradients use their minibatch and its weights.

    Return a description of the passed check, or None if the problem has no records.
    """
    if subject.minibatch is None:
        return None

    exact = subject.gradients_at_x
    got = subject.problem.gradient(subject.x, subject.all_nodes, _batch_of_all_records(subject.problem.records))
    _assert_close(
        "a batch of all records is not the exact gradient", got, exact, subject.tolerance(), _row_magnitudes(exact)
    )

    if subject.problem.records.max() > 1:  # Otherwise, the first record is all that a node has.
        _refuse_ignored_batch(subject)
    return "a batch of all records gives the exact gradient, one record another"


def _refuse_ignored_batch(subject: _Subject) -> None:
    """Raise AssertionError if the gradient on the first record alone is the exact gradient on every node."""
    n_nodes = len(subject.all_nodes)
    first_record_batch = Minibatch(indices=np.zeros((n_nodes, 1), np.int64), weights=np.ones((n_nodes, 1)))
    on_first_record = subject.problem.gradient(subject.x, subject.all_nodes, first_record_batch)
    if torch.equal(on_first_record, subject.gradients_at_x):
        raise AssertionError("the gradient on one record is the exact one on every node: `batch` seems to be ignored")


def _batch_of_all_records(n_records: NDArray[np.int64]) -> Minibatch:
    """Return a minibatch with all records of each node, equally weighted. Shorter rows are padded with weight 0."""
    record_numbers = np.arange(n_records.max())[None]
    is_record = record_numbers < n_records[:, None]
    indices = np.where(is_record, record_numbers, 0)
    weights = np.where(is_record, 1.0 / n_records[:, None], 0.0)
    return Minibatch(indices, weights)


def _check_compiled_gradient(subject: _Subject) -> str | None:
    """Assert that the compiled gradient on all records equals the usual gradient.

    Return a description of the passed check, or None if the problem has no compiled gradient.
    """
    # A compiled gradient identifies a node by its slot, which is its index in `nodes`. Reverse the nodes and leave one
    # out, so that the check notices if a slot is mistaken for a node's number.
    n_checked = max(1, len(subject.all_nodes) - 1)
    nodes = subject.all_nodes[::-1][:n_checked].copy()
    objective = subject.problem.compiled(nodes)
    if objective is None:
        return None
    got = _compiled_gradients(subject, objective, nodes)
    expected = subject.gradients_at_x[torch.from_numpy(nodes)]
    scale = _row_magnitudes(expected)
    _assert_close("the compiled gradient is another one", got, expected, subject.tolerance(), scale, nodes)
    return "the compiled gradient equals the gradient"


def _compiled_gradients(subject: _Subject, objective: CompiledObjective, nodes: NDArray[np.int64]) -> torch.Tensor:
    """Return the exact gradients at `subject.x`, `[nodes, dim]`, from the `objective` compiled for these nodes."""
    scratch = np.empty(max(1, objective.scratch))
    gradients = np.empty((len(nodes), subject.problem.dim))
    # Empty indices and weights stand for all records.
    no_indices = np.empty(0, np.int64)
    no_weights = np.empty(0)
    for slot, node in enumerate(nodes):
        x = subject.x[int(node)].numpy()
        out = gradients[slot]
        # `reals` and `ints` are the problem's data. The gradient is written to `out`.
        objective.gradient(slot, x, no_indices, no_weights, objective.reals, objective.ints, scratch, out)
    return torch.from_numpy(gradients)


def _check_constants(subject: _Subject) -> str | None:
    """Assert that L and mu bound the curvature near the points `subject.x`, in the steepest and flattest directions.

    Power iterations find both directions. Return a description of the passed check, or None if the problem has no L.
    """
    if subject.problem.L is None:
        return None
    L = torch.from_numpy(np.asarray(subject.problem.L, dtype=np.float64))
    mu = None if subject.problem.mu is None else torch.from_numpy(np.asarray(subject.problem.mu, dtype=np.float64))

    def towards_steepest(step: torch.Tensor, gradient_change: torch.Tensor) -> torch.Tensor:
        """Return about `Hessian @ step`. The steepest direction has the largest eigenvalue of the Hessian."""
        return gradient_change

    def towards_flattest(step: torch.Tensor, gradient_change: torch.Tensor) -> torch.Tensor:
        """Return about `(L - Hessian) @ step`. The flattest direction has the largest eigenvalue of this matrix."""
        return L[:, None] * step - gradient_change

    _check_along_power_iteration(subject, L, mu, next_direction=towards_steepest)
    if mu is not None:
        _check_along_power_iteration(subject, L, mu, next_direction=towards_flattest)
    return "L and mu bound the change of the gradient, along the steepest and flattest directions found"


def _check_along_power_iteration(
    subject: _Subject, L: torch.Tensor, mu: torch.Tensor | None, next_direction: Callable[..., torch.Tensor]
) -> None:
    """Check that L and mu bound the change of the gradient along each step of a power iteration.

    All steps start at `subject.x` and have the same length. The first one leads to another random point.
    `next_direction(step, gradient_change)` gives the direction of the next step.
    """
    step = subject.x - subject.random_vectors
    step_length = step.norm(dim=1, keepdim=True)
    for _ in range(POWER_STEPS):
        gradient_change = subject.gradients_at_x - subject.gradient(subject.all_nodes, subject.x - step)
        _assert_curvature_within_bounds(step, gradient_change, L, mu, subject.tolerance())
        direction = next_direction(step, gradient_change).to(step.dtype)
        direction_length = direction.norm(dim=1, keepdim=True)
        # A node whose direction is 0 keeps its step.
        step = torch.where(direction_length > 0, direction * (step_length / direction_length), step)


def _assert_curvature_within_bounds(
    step: torch.Tensor, gradient_change: torch.Tensor, L: torch.Tensor, mu: torch.Tensor | None, tolerance: float
) -> None:
    """Raise an error if a node's gradient changes along a step by more than L allows, or by less than mu needs."""
    step_length = step.norm(dim=1)
    ratio_to_L = gradient_change.norm(dim=1) / step_length / L
    if float(ratio_to_L.max()) > 1 + tolerance:
        raise AssertionError(
            f"L of node {int(ratio_to_L.argmax())} is too small: its gradient changes {ratio_to_L.max():.6g} L"
        )
    if mu is not None:
        excess_curvature = (gradient_change * step).sum(dim=1) / step_length**2 - mu
        if float((excess_curvature / L).min()) < -tolerance:
            raise AssertionError(
                f"mu of node {int(excess_curvature.argmin())} is too large, by {-excess_curvature.min():.3g}"
            )


def _check_optimum(subject: _Subject) -> str | None:
    """Assert that a proximal gradient step does not move the problem's optimum.

    Return a description of the passed check, or None if the optimum is unknown or the problem is bilevel.
    """
    optimum = subject.problem.optimum()
    if optimum is None or goal_of(subject.problem) == "bilevel":
        return None
    x = optimum.expand(subject.problem.n, -1).contiguous()
    gradients = subject.problem.gradient(x, subject.all_nodes)
    if subject.problem.L is None:
        step = 1.0
    else:
        step = 1.0 / float(np.mean(subject.problem.L))
    direction = _averaged_in_common_coordinates(gradients, subject.problem)
    moved = subject.problem.prox(x - step * direction, step)

    # The error is measured relative to the sizes of the gradient step and of the optimum.
    scale = step * float(_row_magnitudes(gradients).max()) + float(optimum.abs().max())
    failure_text = "the optimum is not one: a proximal gradient step moves it"
    _assert_close(failure_text, got=moved, expected=x, tolerance=subject.tolerance(for_float64=1e-8), scale=scale)
    return "the optimum is a fixed point of the proximal gradient step"


def _averaged_in_common_coordinates(gradients: torch.Tensor, problem: Problem) -> torch.Tensor:
    """Return the nodes' gradients `[n, dim]`, with the mean over all nodes in the coordinates that they share.

    These are the first coordinates. An equilibrium may also have private ones at the end, which stay as they are.
    """
    n_common = problem.dim - private_dim(problem)
    mean_common_gradient = gradients[:, :n_common].mean(dim=0).expand(problem.n, -1)
    private_gradients = gradients[:, n_common:]
    return torch.cat([mean_common_gradient, private_gradients], dim=1)


def _check_dual_gradient(subject: _Subject) -> str | None:
    """Assert that `dual_gradient(gradient(x))` is x, at the random points `subject.x`.

    Return a description of the passed check, or None if the problem has no dual gradient.
    """
    if not subject.has_dual:
        return None
    # The subject has stored the gradients at x, and this method applies the problem's dual gradient to them.
    recovered_x = subject.dual_gradient(subject.all_nodes)
    _assert_close(
        "dual_gradient is not the inverse of gradient",
        got=recovered_x,
        expected=subject.x,
        tolerance=subject.tolerance(for_float64=1e-7),
        scale=_row_magnitudes(subject.x),
    )
    return "the dual gradient is the inverse of the gradient"


GRADIENT_CHECKS = (
    _check_derivative,
    _check_hessian,
    _check_minibatches,
    _check_compiled_gradient,
    _check_constants,
    _check_optimum,
    _check_dual_gradient,
)
