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
from fedsim.engine.communication.request_rows import dense
from fedsim.engine.states import parts_of
from fedsim.errors import Unsupported

Matrix = NDArray[np.float64]
OperatorKind = Literal["gradient", "subgradient", "W", "laplacian", "mean", "error"]
N_FIRST_ROUNDS = 2  # number of first rounds that may differ, for example because a method needs past gradients
# The rounds that are checked with random values, and the size of these values.
CHECK_SCALE_BY_ROUND = {N_FIRST_ROUNDS: 1.0, N_FIRST_ROUNDS + 1: 1e-5, N_FIRST_ROUNDS + 7: 1e7}
TOLERANCE = 1e-9
# Largest number of vectors. A round that makes one call for each coordinate needs more vectors than there are
# coordinates, for any number of them.
MAX_WIDTH = 512
_FIRST_WIDTH = 32  # length of the unit vectors in the first attempt


class Operator(NamedTuple):
    """A result that is not a linear combination of known vectors.

    - `gradient` and `subgradient` (of the composite term): `value` is the gradient at the point `argument`.
    - `W`, `laplacian` and `mean`: `value` is the result of this communication with the input `argument`.
    - `error`: `value` is the error that a compressor adds to `argument`, with
      `||value||^2 <= (1 - delta) ||argument||^2`.
    """

    kind: OperatorKind
    argument: Any
    value: Any
    delta: Any = 1.0

    def in_coordinates(self, old_from_new: Any) -> Operator:
        """Return the operator with its argument and value as rows over new coordinates."""
        return self._replace(argument=self.argument @ old_from_new, value=self.value @ old_from_new)

    def in_floats(self) -> Operator:
        """Return the operator in floating point."""
        return Operator(self.kind, self.argument.astype(float), self.value.astype(float), float(self.delta))


@dataclass(frozen=True, eq=False)
class Recursion:
    """The coefficients of one or several rounds, over `d` parts of the state and `r` results of operators.

    Attributes:
        is_shared: bool `[d]`, which parts of the state are equal on all nodes.
        transition: `[d', d + r]`, the state after these rounds.
        output: `[d + r]`, the model of a node after these rounds.
        operators: the operators in the order of their use, with rows `[d + r]`.
    """

    is_shared: NDArray[np.bool_]
    transition: Matrix
    output: Matrix
    operators: tuple[Operator, ...]

    @property
    def n_states(self) -> int:
        """Number of parts of the state before these rounds."""
        return len(self.is_shared)


def extract(
    algorithm: SyncAlgorithm, problem: Problem, other_nodes: Sequence[int] = (), common_start: bool = False
) -> tuple[Recursion, Recursion]:
    """Return an algorithm as two linear recursions: its start and first rounds together, and each later round.

    One node is simulated with a separate unit vector for each unknown: a part of the state, a gradient or a message.
    The entries of every computed vector are then its coefficients.

    Args:
        algorithm: the algorithm, with all parameters resolved.
        problem: the problem. It determines the number of nodes and records, and whether there is a composite term. This
            term can be any convex function.
        other_nodes: nodes that may compute differently from node 0, for example because they have more neighbours.
        common_start: whether all nodes start from the same point.

    Raises:
        Unsupported: the rounds are not a linear recursion, or use an operation without a known inequality. The message
            names it.
    """
    compressors = {name: v for name, v in field_values(algorithm).items() if isinstance(v, Compressor)}
    algorithm = algorithm.derived(**{name: _RecordingCompressor(v, problem.dim) for name, v in compressors.items()})

    # The length of the unit vectors doubles until there is a coordinate for each unknown.
    width = _FIRST_WIDTH
    while True:
        try:
            return _extract_at_width(algorithm, problem, other_nodes, common_start, width)
        except _TooNarrow:
            width *= 2
            if width > MAX_WIDTH:
                raise Unsupported(
                    f"certify: {algorithm.called}: its first rounds use more than {MAX_WIDTH} vectors, or a number that"
                    " grows with the dimension. Certificates need few gradients and messages in a round"
                ) from None
        except Unsupported as error:
            raise Unsupported(f"certify: {algorithm.called}: {error}") from error
        except Exception as error:  # The algorithm's own code failed on the simulated node.
            raise Unsupported(
                f"certify: {algorithm.called}: one row of unit vectors gives {type(error).__name__}: {error}"
            ) from error


def _extract_at_width(
    algorithm: SyncAlgorithm, problem: Problem, other_nodes: Sequence[int], common_start: bool, width: int
) -> tuple[Recursion, Recursion]:
    """Do the work of `extract` with vectors of length `width`, or raise `_TooNarrow`."""
    # The start and the first rounds. Their only initial state is x0.
    tape: Any = _Tape(width, problem)
    x0 = tape.new_unknowns(1)
    state = tape.run(algorithm.start(x0, tape, tape.draws))
    for k in range(N_FIRST_ROUNDS):
        state = tape.run(algorithm.round(state, k, tape, tape.draws))
    first = tape.recursion(algorithm, state, is_shared=np.array([common_start]))

    later = _recorded_round(algorithm, state, N_FIRST_ROUNDS, _Tape(width, problem))

    # The later round must predict what further rounds, and other nodes, compute from random vectors.
    def predicts(k: int, scale: float, node: int) -> bool:
        check = _Tape(width, problem, random_scale=scale, node=node)
        simulated = _recorded_round(algorithm, state, k, check)
        return _predicts_simulation(later, simulated, random_inputs=torch.cat(check.issued_vectors).numpy())

    if not all(predicts(k, scale, node=0) for k, scale in CHECK_SCALE_BY_ROUND.items()):
        raise Unsupported(
            "its rounds are not one linear recursion. Remove decaying steps, clipping, Adam and similar settings"
        )
    if not all(predicts(N_FIRST_ROUNDS, 1.0, node) for node in other_nodes):
        raise Unsupported(
            "it depends on the number of neighbours, which differs between the nodes. Use a regular "
            "graph, such as a ring"
        )
    return first, later


def _recorded_round(algorithm: SyncAlgorithm, state: Any, k: int, tape: Any) -> Recursion:
    """Run round k on a copy of `state` whose vectors are unknowns, and return what the tape has recorded."""
    if algorithm.plays_in_cohorts and tape.run(algorithm.cohort(k, tape.n, tape.draws)) is not None:
        raise Unsupported("only some nodes take part in a round. Certificates need all nodes")

    # A field of the state may hold several vectors, and `is_shared` has an entry for each.
    unknowns_by_field = {}
    is_shared = []
    for name, value, is_per_node in parts_of(state):
        if isinstance(value, torch.Tensor) and value.numel():
            unknowns_by_field[name] = tape.new_unknowns_like(value)
            is_shared += [not is_per_node] * tape.count_vectors(value)
    unknown_state = dataclasses.replace(state, **unknowns_by_field)
    new_state = tape.run(algorithm.round(unknown_state, k, tape, tape.draws))

    # A field that is no tensor acts as a coefficient.
    for (name, old, _), (_, new, _) in zip(parts_of(state), parts_of(new_state), strict=True):
        if not isinstance(old, torch.Tensor) and old != new:
            raise Unsupported(f"{name} changes from round to round. Certificates need constant coefficients")
    return tape.recursion(algorithm, new_state, np.array(is_shared))


def _predicts_simulation(recursion: Recursion, simulated: Recursion, random_inputs: Matrix) -> bool:
    """Return whether the coefficients in `recursion` reproduce a round that was simulated on random vectors.

    These vectors are the rows of `random_inputs`. For example, if `recursion.output` is `[1, -2]`, then
    `simulated.output` must be the vector `random_inputs[0] - 2 * random_inputs[1]`.
    """
    if [operator.kind for operator in recursion.operators] != [operator.kind for operator in simulated.operators]:
        return False
    tolerance = TOLERANCE * np.abs(random_inputs).max()
    for coefficients, actual in zip(_computed_arrays(recursion), _computed_arrays(simulated), strict=True):
        if coefficients.shape[-1] != len(random_inputs):  # The simulated round had another number of inputs.
            return False
        predicted = coefficients @ random_inputs
        if not np.allclose(predicted, actual, rtol=0, atol=tolerance):
            return False
    return True


def _computed_arrays(recursion: Recursion) -> list[Matrix]:
    """Return the transition, the output, and the argument and value of each operator."""
    operator_rows = [row for operator in recursion.operators for row in (operator.argument, operator.value)]
    return [recursion.transition, recursion.output, *operator_rows]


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
    """Oracle and network for one simulated node. They answer with new vectors, and record all operators.

    By default, the new vectors are the unit vectors of length `width`, in order, so a computed vector shows how it
    combines the answers. With `random_scale`, they are random with that standard deviation, to check the result.

    Attributes:
        issued_vectors: all new vectors so far, `[1, width]` each.
    """

    def __init__(self, width: int, problem: Problem, random_scale: float | None = None, node: int = 0) -> None:
        self.width = width
        self.draws = _NoDraws(self)
        self.issued_vectors: list[torch.Tensor] = []
        self._random_scale = random_scale
        self._rng = np.random.default_rng(0)
        self._operators: list[Operator] = []

        # Algorithms read these attributes of an oracle. They describe a single node without special features.
        self.n = problem.n
        self.dim = self.width
        self.has_composite = problem.has_composite
        self.nodes = np.array([node])
        self.cohort = None
        self.server = None
        self.remark = None
        self.trained = ()
        self.share = 1.0
        self.may_overwrite = False
        self.has_custom_problem = False
        # An oracle has `weights = None` if all nodes have equal shares. Certificates do not support other weights. So
        # the attribute is then missing on purpose, and reading it raises `Unsupported` in `__getattr__`.
        if np.ptp(problem.shares) < 1e-12:
            self.weights = None
        # One tape extracts the coefficients, and another one checks them on random vectors. The two report different
        # numbers of records, so the check fails if the coefficients depend on that number.
        self.records = np.array([problem.records.min() if random_scale is None else problem.records.max()])

    def __getattr__(self, name: str) -> Any:
        raise Unsupported(f"it uses {name} of its oracle, which has no known inequality")

    def new_unknowns(self, count: int) -> torch.Tensor:
        """Return `count` new vectors side by side, `[1, count * width]`, and add them to `issued_vectors`."""
        n_earlier = len(self.issued_vectors)
        for _ in range(count):
            if self._random_scale is not None:
                vector = self._random_scale * self._rng.standard_normal((1, self.width))
            elif len(self.issued_vectors) < self.width:
                vector = np.eye(1, self.width, k=len(self.issued_vectors))
            else:
                raise _TooNarrow
            self.issued_vectors.append(torch.from_numpy(vector))
        return torch.cat(self.issued_vectors[n_earlier:], dim=1)

    def new_unknowns_like(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a tensor of the same shape, with a new unknown in place of each of its vectors."""
        return self.new_unknowns(self.count_vectors(tensor)).reshape(tensor.shape)

    def count_vectors(self, tensor: torch.Tensor) -> int:
        """Return how many vectors of length `width` lie side by side in a tensor."""
        return tensor.numel() // self.width

    def record_operator(
        self, kind: OperatorKind, argument: torch.Tensor, value: torch.Tensor, delta: float = 1.0
    ) -> None:
        """Record that an operator, such as a gradient or mixing, has mapped `argument` to `value`.

        Both may hold several vectors of length `width` side by side, and each pair becomes one `Operator`. `delta` only
        matters for the error of a compressor, which satisfies `|value|^2 <= (1 - delta) |argument|^2`.
        """
        pairs = zip(argument.reshape(-1, self.width), value.reshape(-1, self.width), strict=True)
        self._operators += [Operator(kind, a.clone(), v.clone(), delta) for a, v in pairs]

    def recursion(self, algorithm: SyncAlgorithm, state: Any, is_shared: NDArray[np.bool_]) -> Recursion:
        """Collect the results of a simulation in a `Recursion`: the final `state`, its model, and all operators.

        `is_shared` marks the parts of the initial state that are equal on all nodes.
        """
        # Each unit vector fills one entry, and the rest is padding: with x and g, `x - 0.1 g` is `[1, -0.1, 0, ...]`.
        n_used = len(self.issued_vectors) if self._random_scale is None else self.width
        tensors = [value for _name, value, _is_per_node in parts_of(state) if isinstance(value, torch.Tensor)]
        state_vectors = torch.cat([tensor.reshape(-1, self.width) for tensor in tensors if tensor.numel()])
        oracle: Any = self  # The tape stands in for the node's oracle.
        model = algorithm.local_model(state, oracle)  # `[1, width]`
        operators = tuple(
            Operator(kind, argument.numpy()[:n_used], value.numpy()[:n_used], delta)
            for kind, argument, value, delta in self._operators
        )
        transition = state_vectors.numpy()[:, :n_used]
        output = model.numpy()[0, :n_used]
        return Recursion(is_shared, transition, output, operators)

    # The network

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run the start or a round of an algorithm to its end, and return its result."""
        reply = None
        try:
            while True:
                request = coroutine.send(reply)
                reply = self._answer(request)
        except StopIteration as end:
            return end.value

    def _answer(self, request: Any) -> Any:
        """Answer a communication request with new unknowns, and record that they are its result."""
        if not isinstance(request, Mix | Sum | Mean):
            raise Unsupported(f"it uses {type(request).__name__}. Certificates support Mix, Sum and Mean")
        message: Any = request.v
        if isinstance(message, tuple):
            return tuple(self._answer(dataclasses.replace(request, v=part)) for part in message)

        if isinstance(request, Mix):
            # With compressed messages, the nodes mix public copies of their vectors, and not the messages themselves.
            sent = dense(message if request.copies is None else request.copies)
            if request.matrix not in ("W", "laplacian"):
                raise Unsupported(f"it mixes with {request.matrix!r}. Certificates support W and laplacian")
            kind = request.matrix
        else:
            if request.weight is not None or request.rows is not None:
                raise Unsupported("its server selects or weights nodes. Certificates need equal means over all nodes")
            sent = dense(message)
            kind = "mean"
        if sent.numel() % self.width:
            raise Unsupported("it sends single numbers in addition to vectors, which certificates do not support")

        result = self.new_unknowns_like(sent)
        self.record_operator(kind, sent, result)
        # A sum is n times the recorded mean.
        return self.n * result if isinstance(request, Sum) else result

    # The oracle

    def gradient(self, x: torch.Tensor, batch: Sampling | None = None, rng: Any = None, rows: Any = None) -> Any:
        """Return a fresh unknown vector in place of the gradient, and record that it is the gradient at x."""
        if batch is not None:
            raise Unsupported("its gradients use random batches. Remove batch")
        g = self.new_unknowns(1)
        self.record_operator("gradient", x, g)
        return g

    def take_pass(self) -> Pass:
        return Pass()

    def dual_gradient(self, s: torch.Tensor) -> torch.Tensor:
        """Return a new vector as the point at which the gradient is s."""
        x = self.new_unknowns(1)
        self.record_operator("gradient", x, s)
        return x

    def local_prox(self, v: torch.Tensor, step: torch.Tensor | float) -> torch.Tensor:
        """Return the prox of the node's function as `v - step g`. The new unknown g is the gradient at this result."""
        g = self.new_unknowns(1)
        self.record_operator("gradient", v - step * g, g)
        return v - step * g

    def prox(self, v: torch.Tensor, step: float) -> torch.Tensor:
        """Return the prox of v as `v - step g`, with a fresh unknown vector g.

        Nothing is solved. The tape only records that g is a subgradient at the returned point.
        """
        if not self.has_composite:
            return v
        g = self.new_unknowns(1)
        point = v - step * g
        self.record_operator("subgradient", argument=point, value=g)
        return point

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

    def own_losses(self) -> AbstractContextManager[None]:
        return nullcontext()

    def first(self, count: int) -> _Tape:
        """Return this object, because there is only one row."""
        return self

    def sample(self, sampling: Sampling | None, rng: Any) -> Sampling | None:
        """Return the sampling unchanged. `gradient` rejects it if it is not None."""
        return sampling


class _RecordingCompressor(Compressor):
    """Replacement for a compressor, which adds a new vector as the error."""

    kind = "certified"
    _is_symbolic = True

    def __init__(self, real: Compressor, model_length: int) -> None:
        self._real = real
        self._model_length = model_length

    def quality(self, sizes: Sequence[int]) -> Quality:
        return self._real.quality(sizes)

    def compress(self, v: torch.Tensor, rng: Any, purpose: str, sizes: Sequence[int]) -> Body:
        """Return a packet of v plus an unknown error, and record the bound `|error|^2 <= (1 - delta) |v|^2`.

        delta is the compressor's contraction factor, or 1 minus its relative variance if it is unbiased.
        """
        tape: _Tape = rng.tape  # `rng` is a stand-in, which knows the tape that records the round.
        # The quality depends on the length that the message has in a real run.
        delta, relative_variance = self.quality(sizes or (tape.count_vectors(v) * self._model_length,))
        if delta is None and relative_variance is not None:
            delta = 1.0 - relative_variance
        if delta is None or delta <= 0:
            raise Unsupported("its compressor is no contraction. Use more levels, or scaled: true")
        if delta == 1.0:  # the compressor is exact
            return DensePacket(v, v)
        # A message may consist of several vectors, and each gets a separate error.
        unknown_error = tape.new_unknowns(tape.count_vectors(v))
        tape.record_operator("error", argument=v, value=unknown_error, delta=delta)
        received = v + unknown_error
        return DensePacket(received, v)  # the second argument only gives the size of the message
