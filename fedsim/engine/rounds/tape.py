"""Computes the next rounds of a small run in one compiled call, because calls of torch take longer than its arithmetic.

The method's own `round` runs for every round, on the stand-ins of `stand_ins.py`. So it may branch on the round, on
shared coins and on schedules. The results have the bits of the ordinary way: every operation is one IEEE operation for
each number, and gradients and mixing call the same kernels.

The ordinary loop takes these rounds one by one, counts their work, and applies all its rules. Rounds after the end of
the run are discarded. From the first round that cannot be recorded on, the loop computes all rounds itself.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import is_dataclass, replace
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.frozen import field_values
from fedsim.api.pointers import GRADIENT, address_of
from fedsim.api.requests import Mix
from fedsim.api.rows import alike
from fedsim.components.registry import comes_with_fedsim
from fedsim.engine import states
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.rounds.coroutines import Player
from fedsim.engine.rounds.interpreter import GRADIENTS, MIX, N_INTEGERS, interpret
from fedsim.engine.rounds.stand_ins import NeedsValues, StandIn, Tape

if TYPE_CHECKING:
    from fedsim.api.problem import Minibatch
    from fedsim.engine.feature import Run
    from fedsim.engine.network.exchange_plans import Plan

# Features that need nothing of a round but the counts of its gradients and messages.
FEATURES = {"traffic", "budget", "clock"}
SMALL = 1 << 12  # parameters of all nodes, above which the calls of torch matter too little
N_PLAIN_ROUNDS = 4  # A shorter run would gain nothing.
MOST_ROUNDS = 32  # rounds of one tape
MOST_SECONDS = 0.002  # to compute a tape of several rounds, which is also the most that a run discards
MOST_NUMBERS = 1 << 19  # in the memory of a tape


def can_use_tape(run: Run, features: Collection[str]) -> bool:
    """Return whether a run with these features is small and plain enough for a tape, and has no code of a user."""
    if run.layout.size > 1 or run.algorithm.plays_in_cohorts or run.start.numel() > SMALL:
        return False
    has_plain_problem = comes_with_fedsim(run.problem) and run.problem.is_compiled
    has_plain_engine = FEATURES.issuperset(features) and run.network.repeats_matrices
    return has_plain_problem and has_plain_engine and is_built_in(run.algorithm)


def is_built_in(value: Any) -> bool:
    """Return whether an algorithm and its parameters have no code of a user."""
    if is_dataclass(value):
        return comes_with_fedsim(value) and all(map(is_built_in, field_values(value).values()))
    return not callable(value)


class Played(NamedTuple):
    """The result of a round.

    Attributes:
        state: the new state.
        is_finite: whether its numbers are known to be finite.
        draws: the number of minibatches so far.
        work: calls that count its gradients and messages.
    """

    state: Any
    is_finite: bool
    draws: int
    work: list[Callable[[], None]]


class TapedRounds:
    """Supplies the rounds of one run.

    Attributes:
        n_taken: the number of rounds that the run has taken from tapes.
    """

    def __init__(self, run: Run) -> None:
        self.n_taken = 0
        self._run = run
        self._n_requests = 0
        self._recorder: _Recorder | None = None
        self._ahead = deque[Played]()
        self._next_round = 0  # the number of the first round in `_ahead`
        self._state_before: Any = None  # the state from which that round starts
        self._has_ended = False

    def take(self, k: int, state: Any) -> Played | None:
        """Return round k, which starts from `state`, and count its work. Return None if the run must compute it."""
        self._n_requests += 1
        if self._has_ended or self._n_requests < N_PLAIN_ROUNDS:
            return None
        if self._recorder is None:
            # The first round is computed in both ways. A release of torch that rounds differently then ends the tapes.
            self._recorder = _Recorder(self._run)
            self._ahead += self._recorder.play(k, state)
            self._advance(k)
            return None

        # A round that was undone, or had absent nodes, leaves another state.
        is_same = state is self._state_before if self.n_taken else states.are_identical(state, self._state_before)
        if k != self._next_round or not is_same:
            self._ahead.clear()
        elif not self._ahead:
            self._ahead += self._recorder.play(k, state)
        if played := self._advance(k):
            self._run.oracles[0].draws = played.draws
            for count in played.work:
                count()
            self.n_taken += 1
        return played

    def _advance(self, k: int) -> Played | None:
        """Remove and return round k. If no round is ahead, the tapes end."""
        if not self._ahead:
            self._has_ended = True
            return None
        played = self._ahead.popleft()
        self._next_round = k + 1
        self._state_before = played.state
        return played


class _Recorder:
    """Records rounds and executes them. For the method, it is the network."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._oracle = _RecordingOracle(run.problem, run.layout.nodes, run.oracles[0].streams, run.costs)
        self._oracle.real = run.oracles[0]
        self._player = Player(replace(run, network=self), run.oracles[0].streams)
        self._n_rounds = 2  # of the next tape
        # For each stand-in in the states of a tape: the fields of its state, its name, its place and its width.
        self._unfilled: list[tuple[dict[str, Any], str, int, int]] = []
        self._matrices = np.zeros(0, np.int64), np.zeros(0, np.int64), np.zeros(0)
        self._first_row_of: dict[Plan, int] = {}
        self._objective: tuple[int, NDArray, NDArray, NDArray] | None = None

    def play(self, k: int, state: Any) -> list[Played]:
        """Return some rounds from k on. There are none if round k cannot be recorded."""
        oracle = self._oracle
        tape = oracle.tape = Tape(self._run.layout.n)
        oracle.batches = []
        oracle.n_indices = 0
        oracle.draws = oracle.real.draws
        self._unfilled = []
        rounds = []
        try:
            state = _with_stand_ins(state, tape)
            while len(rounds) < self._n_rounds and tape.size < MOST_NUMBERS // 2:
                rounds.append(self._record(k + len(rounds), state))
                state = states.shallow_copy(rounds[-1].state)  # A round may delete the fields of its input.
        except (NeedsValues, Exception):  # If the method has a fault, the run meets it when it computes this round.
            pass
        finally:
            self._run.network.at_round(k)
        if not rounds or tape.size > MOST_NUMBERS:
            return []

        started = perf_counter()
        memory = self._execute(tape)
        fitting = int(len(rounds) * MOST_SECONDS / max(perf_counter() - started, 1e-6))
        self._n_rounds = max(1, min(fitting, 4 * len(rounds), MOST_ROUNDS))
        for fields, name, place, width in self._unfilled:
            fields[name] = torch.from_numpy(memory[place : place + tape.n * width].reshape(tape.n, width))
        return rounds if np.isfinite(memory).all() else [played._replace(is_finite=False) for played in rounds]

    def _record(self, k: int, state: Any) -> Played:
        """Append round k to the tape. The result still has stand-ins, and assumes that their numbers are finite."""
        oracle = self._oracle
        oracle.work = []
        self._run.network.at_round(k)
        algorithm = self._player.for_round(k)
        [state] = self._player.play(k, lambda s, f, rng: algorithm.round(s, k, f, rng), [state], [oracle])
        fields = vars(state)
        has_tensors = False
        for name, is_per_node in states.state_fields(type(state)).items():
            value = fields[name]
            if type(value) is StandIn and is_per_node:
                self._unfilled.append((fields, name, value.place, value.width))
            elif value is not None and not isinstance(value, int | float):
                if not isinstance(value, torch.Tensor):
                    raise NeedsValues
                has_tensors = True
        return Played(state, not has_tensors, oracle.draws, oracle.work)

    def answer(self, requests: list[Any]) -> list[Any]:
        """Record a plain `Mix`. The parts of a tuple are one message, whose columns have no effect on each other."""
        [request] = requests
        if type(request) is not Mix or request.rows is not None or request.copies is not None:
            raise NeedsValues
        tape = self._oracle.tape
        network = self._run.network
        plan = network.plan_of(request.matrix)
        first_row = self._first_row_of[plan] if plan in self._first_row_of else self._add_matrix(plan)
        answers = []
        width = 0
        for part in request.v if type(request.v) is tuple else [request.v]:
            if type(part) is not StandIn:
                raise NeedsValues
            answers.append(StandIn(tape, part.width))
            tape.operations += MIX, answers[-1].place, part.place, first_row, 0, part.width
            width += part.width
        self._oracle.work.append(partial(network.count_rows, plan, 8 * width))
        return [tuple(answers) if type(request.v) is tuple else answers[0]]

    def _add_matrix(self, plan: Plan) -> int:
        """Append a matrix to those of the interpreter, and return the place of its first offset."""
        offsets, columns, weights = self._matrices
        new_offsets, new_columns, new_weights = plan.csr
        self._first_row_of[plan] = len(offsets)
        self._matrices = (
            np.append(offsets, new_offsets + len(columns)),
            np.append(columns, new_columns),
            np.append(weights, new_weights),
        )
        return len(offsets)

    def _execute(self, tape: Tape) -> NDArray[np.float64]:
        """Compute a tape, and return its memory."""
        problem = self._run.problem
        if self._objective is None:
            compiled = problem.compiled(self._run.layout.nodes)
            assert compiled is not None
            address = address_of(compiled.gradient, GRADIENT)
            self._objective = address, compiled.reals, compiled.ints, np.empty(compiled.scratch)
        memory = np.empty(tape.size)
        for place, values in tape.given:
            memory[place : place + len(values)] = values
        operations = np.array(tape.operations, np.int64).reshape(-1, N_INTEGERS)
        numbers = np.array(tape.numbers, np.float64)
        indices = np.concatenate([np.zeros(0, np.int64), *self._oracle.batches])
        interpret(operations, numbers, indices, memory, tape.n, problem.dim, self._objective, self._matrices)
        return memory


def _with_stand_ins(state: Any, tape: Tape) -> Any:
    """Return a copy of a state with stand-ins for its plain rows."""
    copy = states.shallow_copy(state)
    for name, value, is_per_node in states.parts_of(state):
        has_rows = is_per_node and isinstance(value, torch.Tensor) and value.ndim == 2 and not alike(value)
        if has_rows and value.dtype is torch.float64:
            vars(copy)[name] = tape.rows_of(value)
    return copy


class _RecordingOracle(BlockOracle):
    """Records gradients.

    Attributes:
        real: the oracle of the run, which counts the gradients of the rounds that the run takes.
        batches: the `n_indices` indices of all minibatches on the tape.
    """

    real: BlockOracle
    tape: Tape
    work: list[Callable[[], None]]
    batches: list[NDArray[np.int64]]
    n_indices: int

    def spend(self, rows: NDArray[np.int64] | slice, passes: int, records: NDArray[np.int64], **costs: Any) -> None:
        if costs.keys() != {"gradients", "samples"}:
            raise NeedsValues
        self.work.append(partial(self.real.spend, rows, passes, records, **costs))

    def charge(self, gradients: int = 0, samples: int = 0) -> None:
        raise NeedsValues

    def _uncounted_gradient(self, x: Any, chosen: NDArray[np.int64] | slice, batch: Minibatch | None) -> Any:
        if type(x) is not StandIn:
            return super()._uncounted_gradient(x, chosen, batch)
        tape = self.tape
        gradients = StandIn(tape, x.width)
        if batch is None:
            tape.operations += GRADIENTS, gradients.place, x.place, 0, 0, 0
            return gradients
        if len(batch.indices) != tape.n:
            raise NeedsValues
        weights = tape.stored(batch.weights)
        tape.operations += GRADIENTS, gradients.place, x.place, self.n_indices, weights.place, weights.width
        self.batches.append(batch.indices.ravel())
        self.n_indices += batch.indices.size
        return gradients
