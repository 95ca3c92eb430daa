"""Extraction of the linear recursion of a synchronous algorithm, by simulating one node with unit vectors.

Part j of the state is the unit vector e_j. Every gradient and every result of communication is a further unit vector.
Then all vectors that the algorithm computes contain their coefficients in the recursion.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import Sampling, SyncAlgorithm
from fedsim.api.frozen import field_values
from fedsim.api.problem import Pass, Problem
from fedsim.api.requests import Mean, Mix, Sum
from fedsim.compression.compressors import Compressor, Quality
from fedsim.compression.packets import Body, DensePacket
from fedsim.engine.network.request_rows import dense
from fedsim.engine.states import parts_of
from fedsim.errors import Unsupported

Matrix = NDArray[np.float64]
SETTLED = 2  # number of first rounds that may differ, for example because a method needs past gradients
TRIED = {SETTLED: 1.0, SETTLED + 1: 1e-5, SETTLED + 7: 1e7}  # rounds that are checked with random values of this size
TOLERANCE = 1e-9
# Largest number of vectors. A round that makes one call for each coordinate needs more vectors than there are
# coordinates, for any number of them.
WIDEST = 512


class Operator(NamedTuple):
    """A result that is not a linear combination of known vectors.

    - `gradient` and `subgradient` (of the composite term): `value` is the gradient at the point `argument`.
    - `W`, `laplacian` and `mean`: `value` is the result of this communication with the input `argument`.
    - `error`: `value` is the error that a compressor adds to `argument`, with
      `||value||^2 <= (1 - delta) ||argument||^2`.
    """

    kind: Literal["gradient", "subgradient", "W", "laplacian", "mean", "error"]
    argument: Any
    value: Any
    delta: Any = 1.0

    def over(self, old: Any) -> Operator:
        """Return the operator in new coordinates. `old` maps the new coordinates to the current ones."""
        return self._replace(argument=self.argument @ old, value=self.value @ old)

    def rounded(self) -> Operator:
        """Return the operator in floating point."""
        return Operator(self.kind, self.argument.astype(float), self.value.astype(float), float(self.delta))


@dataclass(frozen=True, eq=False)
class Recursion:
    """The coefficients of one or several rounds, over `d` parts of the state and `r` results of operators.

    Attributes:
        shared: bool `[d]`, which parts of the state are equal on all nodes.
        next: `[d', d + r]`, the state after these rounds.
        output: `[d + r]`, the model of a node after these rounds.
        operators: the operators in the order of their use, with rows `[d + r]`.
    """

    shared: NDArray[np.bool_]
    next: Matrix
    output: Matrix
    operators: tuple[Operator, ...]


def extract(
    algorithm: SyncAlgorithm, problem: Problem, others: Sequence[int] = (), common_start: bool = False
) -> tuple[Recursion, Recursion]:
    """Return the recursion from x0 to the end of the first rounds, and the recursion of every later round.

    One node is simulated with a separate unit vector for each unknown: a part of the state, a gradient or a message.
    The entries of every computed vector are then its coefficients. `width` is the length of these vectors.

    Args:
        algorithm: the algorithm, with all parameters resolved.
        problem: the problem. It determines the number of nodes and records, and whether there is a composite term. This
            term can be any convex function.
        others: nodes that may compute differently from node 0, for example because they have more neighbours.
        common_start: whether all nodes start from the same point.

    Raises:
        Unsupported: the rounds are not a linear recursion, or use an operation without a known inequality. The message
            names it.
    """
    algorithm = _with_probes(algorithm)  # Its compressors now only record their errors.
    # The width doubles until there is a coordinate for each unknown.
    width = 32
    while True:
        try:
            return _extract(algorithm, problem, others, common_start, width)
        except _TooNarrow:
            width *= 2
            if width > WIDEST:
                raise Unsupported(
                    f"certify: {algorithm.called}: its first rounds use more than {WIDEST} vectors, or a number that"
                    " grows with the dimension. Certificates need few gradients and messages in a round"
                ) from None
        except Exception as error:
            if isinstance(error, Unsupported):
                where = ""
            else:
                # The algorithm's own code failed on the simulated node.
                where = f"one row of unit vectors gives {type(error).__name__}: "
            name = algorithm.called
            raise Unsupported(f"certify: {name}: {where}{error}") from error


def _extract(
    algorithm: SyncAlgorithm, problem: Problem, others: Sequence[int], common_start: bool, width: int
) -> tuple[Recursion, Recursion]:
    """Return the recursion of the first `SETTLED` rounds together, and that of each later round.

    A tape stands in for the oracle and the network, and records their use on vectors of length `width`. `tape.play`
    runs a coroutine. The later recursion is then checked on random vectors: in the rounds that `TRIED` lists, and on
    the nodes `others`.
    """
    tape: Any = _Tape(width, problem)
    state = tape.play(algorithm.start(tape.fresh(1), tape, tape.draws))
    for k in range(SETTLED):
        state = tape.play(algorithm.round(state, k, tape, tape.draws))
    first = tape.recursion(algorithm, state, np.array([common_start]))
    later = _one_round(algorithm, state, SETTLED, _Tape(width, problem))

    def follows_recursion(k: int, size: float, node: int = 0) -> bool:
        """Return whether round k of a node follows `later`, on random vectors of this size."""
        tape = _Tape(width, problem, size, node)
        return _agree(later, _one_round(algorithm, state, k, tape), torch.cat(tape.given).numpy())

    for k, size in TRIED.items():
        if not follows_recursion(k, size):
            raise Unsupported(
                "its rounds are not one linear recursion. Remove decaying steps, clipping, Adam and similar settings"
            )
    if not all(follows_recursion(SETTLED, 1.0, node) for node in others):
        raise Unsupported(
            "it depends on the number of neighbours, which differs between the nodes. Use a regular "
            "graph, such as a ring"
        )
    return first, later


def _one_round(algorithm: SyncAlgorithm, state: Any, k: int, tape: Any) -> Recursion:
    """Simulate round k from a state of fresh unknowns, and return what the tape has recorded.

    `tape.fresh` makes the unknowns, which are vectors of length `tape.width`. `tape.play` runs a coroutine of the
    algorithm.
    """
    if algorithm.plays_in_cohorts and tape.play(algorithm.cohort(k, tape.n, tape.draws)) is not None:
        raise Unsupported("only some nodes take part in a round. Certificates need all nodes")
    # Replace each tensor of the state by new vectors, and note which of them all nodes share.
    before = {}
    shared = []
    for name, value, is_per_node in parts_of(state):
        if isinstance(value, torch.Tensor) and value.numel():
            n_vectors = value.numel() // tape.width
            before[name] = tape.fresh(n_vectors).reshape(value.shape)
            shared += [not is_per_node] * n_vectors
    after = tape.play(algorithm.round(dataclasses.replace(state, **before), k, tape, tape.draws))
    # Fields that are no tensors are coefficients of the recursion, so a round must not change them.
    for (name, value, _), (_, new, _) in zip(parts_of(state), parts_of(after), strict=True):
        if name not in before and not isinstance(value, torch.Tensor) and value != new:
            raise Unsupported(f"{name} changes from round to round. Certificates need constant coefficients")
    return tape.recursion(algorithm, after, np.array(shared))


def _agree(recursion: Recursion, found: Recursion, given: Matrix) -> bool:
    """Return whether the coefficients of `recursion` predict the results of a round on random vectors.

    `given` has these vectors as rows: one for each part of the state and each result of an operator. `found` has the
    layout of a recursion, but holds the vectors that the round computed.
    """

    def is_close(coefficients: Matrix, values: Matrix) -> bool:
        tolerance = TOLERANCE * np.abs(given).max()
        has_one_per_vector = coefficients.shape[-1] == len(given)
        return has_one_per_vector and np.allclose(coefficients @ given, values, rtol=0, atol=tolerance)

    if [operator.kind for operator in recursion.operators] != [operator.kind for operator in found.operators]:
        return False
    compared = [(recursion.next, found.next), (recursion.output, found.output)]
    for expected, simulated in zip(recursion.operators, found.operators, strict=True):
        compared += [(expected.argument, simulated.argument), (expected.value, simulated.value)]
    return all(is_close(coefficients, values) for coefficients, values in compared)


class _TooNarrow(Exception):
    """The round needs more unit vectors than there are coordinates."""


class _NoDraws:
    """Replacement for the random streams. Only compressors may use it, because just the size of their error matters."""

    def __init__(self, tape: _Tape) -> None:
        self.tape = tape

    def new_name(self, is_shared: bool = False) -> str:
        return "certified"

    def section(self) -> AbstractContextManager[None]:
        return nullcontext()

    def __getattr__(self, name: str) -> Any:
        raise Unsupported("it uses random numbers. Certificates need deterministic methods")


class _Tape:
    """Oracle and network for one simulated node. They return new vectors and record all operators.

    The new vectors are the unit vectors, in order, or random vectors if `size` is set. `given` contains all of them,
    with the shape `[1, width]` each.
    """

    def __init__(self, width: int, problem: Problem, size: float | None = None, node: int = 0) -> None:
        """Set up the stand-in for the oracle and the network of one node, with vectors of length `width`.

        Without `size`, the tape hands out unit vectors, to find the coefficients. With `size`, it hands out random
        vectors of that standard deviation, to check them. Algorithms read the public attributes as those of a plain
        oracle.
        """
        self.width = width
        self.n = problem.n
        self.has_composite = problem.has_composite
        self.nodes = np.array([node])
        self.cohort = self.server = self.remark = None
        self.trained = ()
        self.share = 1.0
        self.draws = _NoDraws(self)
        self.dim = width
        self.may_overwrite = self.has_custom_problem = False
        # With unequal shares, `weights` stays unset, so `__getattr__` rejects a method that reads it.
        if np.ptp(problem.shares) < 1e-12:
            self.weights = None
        # If a round depends on the number of records, the two simulations differ, and the method is rejected.
        self.records = np.array([problem.records.min() if size is None else problem.records.max()])
        self.given: list[torch.Tensor] = []
        # Without a size, new vectors are unit vectors. Otherwise they are random, with this standard deviation.
        self._random_scale = size
        self._rng = np.random.default_rng(0)
        # The kind, argument, value and delta of each recorded `Operator`.
        self._operators: list[tuple[Any, torch.Tensor, torch.Tensor, float]] = []

    def __getattr__(self, name: str) -> Any:
        raise Unsupported(f"it uses {name} of its oracle, which has no known inequality")

    def fresh(self, parts: int) -> torch.Tensor:
        """Return `parts` new vectors side by side, `[1, parts * width]`, and add them to the list `given`.

        The vectors are random if the tape has a `_random_scale`. Otherwise they are the next unused unit vectors.
        """
        for _ in range(parts):
            if self._random_scale is not None:
                self.given.append(torch.from_numpy(self._random_scale * self._rng.standard_normal((1, self.width))))
            elif len(self.given) < self.width:
                self.given.append(torch.from_numpy(np.eye(1, self.width, len(self.given))))
            else:
                raise _TooNarrow
        return torch.cat(self.given[len(self.given) - parts :], dim=1)

    def note(self, kind: str, argument: torch.Tensor, value: torch.Tensor, delta: float = 1.0) -> None:
        """Record operators, one for each part of a stacked argument."""
        pairs = zip(argument.reshape(-1, self.width), value.reshape(-1, self.width), strict=True)
        self._operators += [(kind, a.clone(), v.clone(), delta) for a, v in pairs]

    def recursion(self, algorithm: SyncAlgorithm, state: Any, shared: NDArray[np.bool_]) -> Recursion:
        """Return the final state, the model and the recorded operators of the simulation, as a `Recursion`.

        With unit vectors, entry j is the coefficient of the j-th vector that the tape has `given` out, and unused
        entries are cut off. Random vectors keep all `width` entries. `shared` marks the parts of the initial state that
        are equal on all nodes. The tape stands in for the oracle.
        """
        columns = len(self.given) if self._random_scale is None else self.width
        tensors = [v for _, v, _ in parts_of(state) if isinstance(v, torch.Tensor)]
        rows = torch.cat([v.reshape(-1, self.width) for v in tensors if v.numel()])
        output = algorithm.local_model(state, self)  # type: ignore[arg-type]
        operators = [
            Operator(kind, argument.numpy()[:columns], value.numpy()[:columns], detail)
            for kind, argument, value, detail in self._operators
        ]
        return Recursion(shared, rows.numpy()[:, :columns], output.numpy()[0, :columns], tuple(operators))

    # The following methods replace those that algorithms call.

    def gradient(self, x: torch.Tensor, batch: Sampling | None = None, rng: Any = None, rows: Any = None) -> Any:
        """Return a fresh unknown vector in place of the gradient, and record that it is the gradient at x."""
        if batch is not None:
            raise Unsupported("its gradients use random batches. Remove batch")
        g = self.fresh(1)
        self.note("gradient", x, g)
        return g

    def take_pass(self) -> Pass:
        return Pass()

    def dual_gradient(self, s: torch.Tensor) -> torch.Tensor:
        """Return a new vector as the point at which the gradient is s."""
        x = self.fresh(1)
        self.note("gradient", x, s)
        return x

    def local_prox(self, v: torch.Tensor, step: torch.Tensor | float) -> torch.Tensor:
        """Return `v - step g`, where g is the gradient at this point."""
        g = self.fresh(1)
        self.note("gradient", v - step * g, g)
        return v - step * g

    def prox(self, v: torch.Tensor, step: float) -> torch.Tensor:
        """Return the prox of v as `v - step g`, with a fresh unknown vector g.

        Nothing is solved. The tape only records that g is a subgradient at the returned point.
        """
        if not self.has_composite:
            return v
        g = self.fresh(1)
        self.note("subgradient", v - step * g, g)
        return v - step * g

    def inside(self, x: torch.Tensor) -> torch.Tensor:
        """Return x unchanged, because there are no bounds."""
        return x

    def with_layers(self, x: torch.Tensor) -> torch.Tensor:
        """Return x unchanged, because there are no private layers."""
        return x

    travelling = with_layers

    def keep_layers(self, x: torch.Tensor) -> None:
        """Do nothing, because there are no private layers."""

    def own(self, v: torch.Tensor) -> torch.Tensor:
        """Return v unchanged, because all nodes have the same weight."""
        assert self.weights is None
        return v

    def first(self, count: int) -> _Tape:
        """Return this object, because there is only one row."""
        return self

    def sample(self, sampling: Sampling | None, rng: Any) -> Sampling | None:
        """Return the sampling unchanged. `gradient` rejects it if it is not None."""
        return sampling

    def play(self, block: Coroutine[Any, Any, Any]) -> Any:
        """Run the start or a round of an algorithm to its end, and return its result."""
        answer = None
        try:
            while True:
                answer = self.answer(block.send(answer))
        except StopIteration as end:
            return end.value

    def answer(self, request: Any) -> Any:
        """Answer a communication request with fresh unknown vectors, and record what they stand for.

        `request.v` is the message. It must consist of whole vectors of length `width`. A sum is recorded as a mean, so
        its result is multiplied by n.
        """
        message: Any = getattr(request, "v", None)
        if isinstance(request, Mix | Sum | Mean) and isinstance(message, tuple):
            return tuple(self.answer(dataclasses.replace(request, v=part)) for part in message)
        kind, sent = _operator_of(request)
        if sent.numel() % self.width:
            raise Unsupported("it sends single numbers in addition to vectors, which certificates do not support")
        # Each vector of the result is a new unknown, and `note` records the message from which it arises.
        result = self.fresh(sent.numel() // self.width).reshape(sent.shape)
        self.note(kind, sent, result)
        return self.n * result if isinstance(request, Sum) else result


def _operator_of(request: Any) -> tuple[str, torch.Tensor]:
    """Return the kind of operator that a communication request applies, and the vectors that it sends.

    Raises:
        Unsupported: no inequality is known for this request.
    """
    message: Any = getattr(request, "v", None)
    if isinstance(request, Mix):
        sent = dense(message if request.copies is None else request.copies)
        if request.matrix not in ("W", "laplacian"):
            raise Unsupported(f"it mixes with {request.matrix!r}. Certificates support W and laplacian")
        return request.matrix, sent
    if not isinstance(request, Sum | Mean):
        raise Unsupported(f"it uses {type(request).__name__}. Certificates support Mix, Sum and Mean")
    if request.weight is not None or request.rows is not None:
        raise Unsupported("its server selects or weights nodes. Certificates need equal means over all nodes")
    return "mean", dense(message)


class _Compressor(Compressor):
    """Replacement for a compressor, which adds a new vector as the error."""

    kind = "certified"

    def __init__(self, real: Compressor) -> None:
        self._real = real

    def quality(self, sizes: Sequence[int]) -> Quality:
        return self._real.quality(sizes)

    def compress(self, v: torch.Tensor, rng: Any, purpose: str, sizes: Sequence[int]) -> Body:
        """Return v plus an unknown error, and record the bound `|error|^2 <= (1 - delta) |v|^2`.

        omega is the relative variance of an unbiased compressor. `rng` is a stand-in that gives access to the recording
        tape. A packet holds the vector that arrives (`dense`), and the numbers that count as sent (`values`).
        """
        delta, omega = self.quality(sizes)
        if delta is None and omega is not None:
            delta = 1.0 - omega
        if delta is None or delta <= 0:
            raise Unsupported("its compressor is no contraction. Use more levels, or scaled: true")
        if delta == 1.0:
            return DensePacket(v, v)
        error = rng.tape.fresh(v.numel() // rng.tape.width)
        rng.tape.note("error", v, error, delta)
        return DensePacket(v + error, v)


def _with_probes(algorithm: SyncAlgorithm) -> SyncAlgorithm:
    """Return the algorithm with replacements for its compressors."""
    values = field_values(algorithm)
    return algorithm.derived(**{name: _Compressor(v) for name, v in values.items() if isinstance(v, Compressor)})
