"""Checks of algorithms, by running them in all ways that must give the same results."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import networkx as nx
import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import Algorithm, EventAlgorithm, ServerAlgorithm, SyncAlgorithm
from fedsim.api.frozen import field_values
from fedsim.api.problem import Problem
from fedsim.api.requests import Gathered, Request, Routed
from fedsim.certify.answer import try_quick_proof
from fedsim.engine.events.run import start_gradient_names
from fedsim.engine.rounds.run import Rounds
from fedsim.engine.runner import Runner
from fedsim.engine.states import parts_of
from fedsim.engine.streams import START, RoundDraws, Streams
from fedsim.errors import BrokenRule, Diverged, InputError, RunError
from fedsim.invariants.report import Report, no_global_generators, no_own_generators
from fedsim.topology.topology import Topology

if TYPE_CHECKING:
    from fedsim.engine.oracle import BlockOracle
    from fedsim.engine.rounds.coroutines import Player
    from fedsim.runtime.prepared import Prepared
    from fedsim.scenario.scenario import Scenario

BLOCKS = (1, 2, 3, 7)
FIRST_STEPS = 4  # that are repeated from a common start
SEEDS = 4  # of the points and counts at which the functions of an asynchronous method are called
Load = Callable[[dict[str, Any]], "Scenario"]
State = dict[str, NDArray]
Argument = torch.Tensor | dict[str, torch.Tensor]
HINT = "; a row may read other rows through requests only, and its result may not depend on how many share a call"


class _Trials:
    """Creates runs of one scenario, in the same way as `run` does, but with other engines and starting points.

    Args:
        load: returns the scenario with these overrides.
        is_strict: whether to reject changes in place, too, which need not affect a result.

    Attributes:
        start_kind: the kind of the starting points, or None for those of the scenario. From a common point, the checks
            could not detect a row that reads another row, because both are equal. With `normal`, nodes therefore start
            from different points with very different norms.
        notes: the notes of the last call of `run`.
    """

    def __init__(self, load: Load, is_strict: bool = True) -> None:
        self._load = load
        self._is_strict = is_strict
        self._built_sections: dict[str, Any] = {}  # lets all trials reuse equal sections of the scenario
        self.start_kind: str | None = None
        self.notes: list[str] = []
        self.prepared = self._prepare(engine={})
        self.nodes = self.prepared.layout.nodes

    def _prepare(self, engine: dict[str, Any]) -> Prepared:
        """Build the scenario for this process alone, with these `engine` options and the current starting points."""
        from fedsim.runtime.build import prepare
        from fedsim.runtime.runners import kind_of

        # In a job with several processes, each process checks the class separately.
        overrides: dict[str, Any] = {f"engine.{key}": value for key, value in {"transport": "local", **engine}.items()}
        if self.start_kind is not None:
            overrides["start"] = {"kind": self.start_kind}
        prepared = prepare(self._load(overrides), self._built_sections)
        if not prepared.algorithm.pools_records:
            return prepared
        # With `pools_records`, the engine moves all records to one node. Only a run on all nodes shows whether rows
        # are independent, so switch it off. This may change which kind of runner the algorithm needs.
        algorithm = prepared.algorithm.derived(pools_records=False)
        return replace(prepared, algorithm=algorithm, kind=kind_of(algorithm, prepared.scenario))

    def start_runner(self, **engine: Any) -> Runner:
        """Create a runner with these `engine` options, prepare it for the checks, and start it.

        Random starting points are first scaled to very different norms, which reveals a node whose result depends on
        other nodes. A start that is not random stays as the scenario defines it.
        """
        self.prepared = self._prepare(engine)
        runner = self.prepared.runner()
        if isinstance(runner, Rounds):
            self._expose_violations(runner)
        starting_points: Any = vars(runner)["_x0"]  # the runner's own tensor, not a copy
        has_random_points = self.start_kind == "normal"  # Each node draws its point from a normal distribution.
        if has_random_points:
            self._scale_rows_in_place(starting_points)
        self._start_and_check(runner, starting_points)
        return runner

    def _scale_rows_in_place(self, points: torch.Tensor) -> None:
        """Give the nodes' points very different norms, which reveals results that depend on other rows."""
        scale_of_each_row = _row_scales(len(self.nodes))[self.nodes]  # [rows, 1]
        points.mul_(torch.from_numpy(scale_of_each_row).to(points))

    def _start_and_check(self, runner: Runner, starting_points: torch.Tensor) -> None:
        """Start a runner. In strict trials, raise AssertionError if that modifies its starting points."""
        before = _bits(starting_points)
        with _broken_rules_as_failures():
            runner.start()
        if self._is_strict and _bits(starting_points) != before:
            raise AssertionError("start modified the points x0 that it was given; they are read-only")

    def _expose_violations(self, rounds: Rounds) -> None:
        """Make a run reveal its use of global random generators and, in strict trials, its writes to its inputs."""
        # Stop the engine from seeding the global generators, because reproducible numbers would hide their use.
        seeding = rounds.feature("global_generators")
        if seeding:
            seeding.is_active = False
        if self._is_strict:
            # Changing a tensor of the state, or one received from the network, in place becomes an error.
            _watch_for_changes(rounds.player)

    def run(self, length: int, **engine: Any) -> list[State]:
        """Return a snapshot of a new run at its start, and after each of `length` rounds or units of time.

        A snapshot has the state, the output and the counts. The list ends early if the run diverges. The run's notes go
        to `self.notes`.
        """
        runner = self.start_runner(**engine)
        states = []
        with suppress(Diverged):
            for until in range(length + 1):
                with _broken_rules_as_failures():
                    runner.advance(until)
                states.append(_snapshot(runner))
        self.notes = runner.notes()
        return states

    def choose_start_and_run(self, starts: Sequence[str | None], length: int) -> list[State]:
        """Return the states of a run from the first usable kind of starting points, which stays in `self.start_kind`.

        A start is usable if the algorithm accepts it and does not diverge. The last start is the fallback. None
        stands for the scenario's own start.
        """
        *preferred_starts, fallback = starts
        for start in preferred_starts:
            self.start_kind = start
            with suppress(InputError):  # The algorithm may reject this start.
                states = self.run(length)
                is_complete = len(states) > length  # A run that does not diverge has `length + 1` states.
                if is_complete:
                    return states
        self.start_kind = fallback
        return self.run(length)


def _row_scales(n: int) -> NDArray[np.float64]:
    """Return n factors from 0.01 to 10 in a fixed random order, `[n, 1]`.

    If rows are scaled by them, a test such as `norm > 1` holds for some rows of a block and fails for others.
    """
    order = np.random.default_rng(0).permutation(n)
    exponents = np.linspace(-2.0, 1.0, n)[order, None]
    return 10.0**exponents


@contextmanager
def _broken_rules_as_failures() -> Iterator[None]:
    """Raise AssertionError if the algorithm breaks a rule of the engine, or creates its own random generator.

    A failed check is an AssertionError, whereas the engine reports a broken rule as a RunError. Other errors pass.
    """
    try:
        with no_own_generators():
            yield
    except RunError as error:
        is_broken_rule = isinstance(error, BrokenRule) or "blocks disagree" in str(error)
        if not is_broken_rule:
            raise
        raise AssertionError(str(error).removeprefix("algorithm: ")) from error


def default_topology(algorithm: Algorithm | None, n: int) -> Topology:
    """Return the graph on which an algorithm is checked by default: a wheel, or a server for those that need one."""
    if isinstance(algorithm, ServerAlgorithm):
        return Topology.server(n)
    return Topology.from_networkx(nx.wheel_graph(n) if n > 3 else nx.path_graph(n))


def check_algorithm(load: Load, length: int, starts: Sequence[str | None]) -> Report:
    """Run a scenario up to `length` in all ways that must give identical results. See `fedsim.testing.check`.

    Args:
        load: takes a dictionary of overrides, and returns the scenario with them.
        length: rounds, or units of time.
        starts: values of `start.kind`, where None keeps the scenario's value. The checks use the first one that the
            algorithm accepts without diverging.
    """
    trials = _Trials(load)
    prepared = trials.prepared
    algorithm = prepared.algorithm
    if not prepared.kind.has_models:
        raise InputError("testing.check: a Flower app has no rules to check. Use fedsim.check")
    with no_global_generators(seed=1):
        reference_states = trials.choose_start_and_run(starts, length)
    report = Report(f"algorithm {algorithm.called} on {prepared.problem.kind}", notes=list(trials.notes))
    unit = "rounds" if prepared.kind.in_rounds else "units of time"
    completed_length = len(reference_states[1:])  # The first state, if there is any, is the start.
    _report_if_diverged(report, completed_length, length, unit)
    report.subject += f", {completed_length} {unit}"

    # The last of `starts` usually puts all nodes at one point. Algorithms may treat that specially, so check it too.
    extra_start_kind = starts[-1]
    _check_ways_to_compute(prepared, trials, reference_states, report, completed_length, extra_start_kind)
    _check_global_generators(trials, reference_states, report, completed_length)
    _check_observing_and_resuming(trials, reference_states[-1], report, completed_length)
    report.certificate = _quick_certificate(trials.prepared)
    return report


def _check_ways_to_compute(
    prepared: Prepared,
    trials: _Trials,
    reference: list[State],
    report: Report,
    length: int,
    extra_start_kind: str | None,
) -> None:
    """Check that the results do not depend on the block size or, for built-in gossip loops, on the choice of loop.

    Algorithms that match none of the three cases below get no such check.

    Args:
        reference: the states of a run with the default options, which has `length` rounds or units of time.
        report: receives a sentence for each check that passes.
        extra_start_kind: a second value of `start.kind`, from which the first steps are compared, too.
    """
    algorithm = prepared.algorithm
    if isinstance(algorithm, SyncAlgorithm):
        _check_blocks(trials, reference, report, length, extra_start_kind)
        # Those runs have also watched for changes to the inputs of rounds, and would have raised an error.
        _report_unchanged_inputs(report)
    elif isinstance(algorithm, EventAlgorithm):  # an asynchronous method that is defined by functions
        _check_event_functions(algorithm, prepared.problem, prepared.scenario.seed, report)
    elif prepared.kind.gossips and prepared.platform is None:
        # This asynchronous method is defined by a table of coefficients. Without a simulated cluster (`platform`), the
        # engine has two loops ("players") for it, a plain and a fast one.
        _check_players(trials, reference, report, length, extra_start_kind)


def _quick_certificate(prepared: Prepared) -> str:
    """Return the text of a quick attempt to prove the method's convergence. It is empty if the question stays open."""
    answer = try_quick_proof(prepared)
    return "" if answer is None else answer.text()


def _report_unchanged_inputs(report: Report) -> None:
    """List that rounds do not modify their inputs. The trial runs would have raised an error otherwise."""
    report.held.append("rounds do not change the answers to requests")
    report.held.append("rounds do not change the state that they receive")


def _report_if_diverged(report: Report, completed: int, length: int, unit: str) -> None:
    """Add a note to the report if a run has diverged after `completed` of its `length` steps.

    Raises:
        Diverged: the run has not completed any step, so nothing can be checked. The note is then the error message.
    """
    if completed < length:
        report.notes.append(
            f"the run diverges after {completed} {unit}. Reduce the step size, or look for a wrong"
            " sign with fedsim.steps"
        )
    if completed == 0:
        note_on_divergence = report.notes[-1]  # It was added above, since a run has a `length` of at least 1.
        raise Diverged(f"testing.check: {note_on_divergence}")


def _check_event_functions(algorithm: EventAlgorithm, problem: Problem, first_seed: int, report: Report) -> None:
    """Check the functions of an asynchronous method at the random points of several seeds."""
    for seed in range(first_seed, first_seed + SEEDS):
        check_functions(algorithm, problem, seed, problem.n)
    functions = "start, flow, point, gradient, message, gossip and local_model"
    report.held.append(f"{functions} give identical results in any block of rows, and do not change their arguments")


def _check_global_generators(trials: _Trials, reference: list[State], report: Report, length: int) -> None:
    """Check that a run gives the reference states again if the global generators have another seed."""
    with no_global_generators(seed=2):
        states = trials.run(length)
        _assert_same_states(trials, reference, states, how="if the global random generators are in another state")
    report.held.append("the global random generators are not used")


def _check_observing_and_resuming(trials: _Trials, final: State, report: Report, length: int) -> None:
    """Check that a run reaches the same final state without observations, and when it is saved and resumed."""
    unobserved = trials.start_runner()
    unobserved.advance(length)
    unobserved.finish()
    _assert_same_states(trials, [final], [_snapshot(unobserved)], how="if the run is not observed")

    final_after_resuming = _snapshot(_run_with_interruptions(trials, length))
    _assert_same_states(trials, [final], [final_after_resuming], how="if the run is saved and resumed")
    report.held.append("observing, saving and resuming do not change the result")


def _check_blocks(
    trials: _Trials, reference: list[State], report: Report, length: int, extra_start_kind: str | None
) -> None:
    """Check that computing a few nodes at a time gives the same states as computing all at once.

    Args:
        reference: the states of a run that has computed all nodes at once for `length` rounds.
        extra_start_kind: other starting points, from which the first steps are compared again. It is a value of
            `start.kind`. None selects the starting points that the scenario defines.
    """
    for block in BLOCKS:
        end_of_error_message = f"in blocks of {block} rows than in one of all rows{HINT}"
        _assert_same_states(trials, reference, trials.run(length, block=block), end_of_error_message)
    # From the other starting points, only blocks of 1 row are compared with all rows.
    _compare_first_steps_from(extra_start_kind, trials, length, how=f"in blocks of 1 row{HINT}", block=1)
    report.held.append(f"blocks of {', '.join(map(str, BLOCKS))} and all rows give identical results and counts")


def _check_players(
    trials: _Trials, reference: list[State], report: Report, length: int, extra_start_kind: str | None
) -> None:
    """Check that the engine's two gossip loops, the plain one and the fast one, give the same states.

    The option `engine.player` selects the loop. Texts for the user also call the fast loop "player" or "runner".

    Args:
        reference: the states of a run of the fast loop for `length` units of time.
        extra_start_kind: other starting points, from which the first steps are compared again. It is a value of
            `start.kind`. None selects the starting points that the scenario defines.
    """
    end_of_error_message = "by the plain loop than by the fast player"
    _assert_same_states(trials, reference, trials.run(length, player="plain"), end_of_error_message)
    _compare_first_steps_from(extra_start_kind, trials, length, end_of_error_message, player="plain")
    report.held.append("the plain loop and the fast runner give identical results and counts")


def _compare_first_steps_from(start_kind: str | None, trials: _Trials, length: int, how: str, **engine: Any) -> None:
    """Make two short runs with other starting points, with and without the `engine` options, and compare their states.

    The main comparison usually starts each node at a different point. It then misses cases such as an algorithm that
    skips an exchange if all nodes are equal. So `start_kind` is usually one that starts all nodes at one point.

    Args:
        start_kind: the value of `start.kind` for both runs, or None for the scenario's own.
        length: the runs have this number of steps, but at most `FIRST_STEPS`.
        how: the end of the error message, which describes the options.
    """
    main_start_kind = trials.start_kind
    if start_kind == main_start_kind:
        return  # The main comparison has covered this start.
    n_steps = min(length, FIRST_STEPS)
    trials.start_kind = start_kind  # only for the next two runs
    with_defaults = trials.run(n_steps)
    with_options = trials.run(n_steps, **engine)
    _assert_same_states(trials, with_defaults, with_options, how)
    trials.start_kind = main_start_kind


def check_rounds(algorithm: SyncAlgorithm, problem: Problem, rounds: int, blocks: Sequence[int] = BLOCKS[:3]) -> None:
    """Check that some rounds give identical results in blocks of these sizes."""
    from fedsim.scenario.load import load_study

    scenario = {"topology": default_topology(algorithm, problem.n), "problem": problem, "algorithm": algorithm}
    # A scenario needs a horizon, but the trials advance their runners by `rounds` regardless of it.
    scenario |= {"schedule": {"horizon": 1}}
    trials = _Trials(lambda overrides: load_study(scenario, overrides=overrides).runs[0], is_strict=False)
    # Prefer a random starting point for each node, and fall back to one random point for all.
    reference = trials.choose_start_and_run(("normal", "common_normal"), rounds)
    for block in blocks:
        end_of_error_message = f"in blocks of {block} rows than in one of all rows"
        _assert_same_states(trials, reference, trials.run(rounds, block=block), end_of_error_message)


def check_functions(algorithm: EventAlgorithm, problem: Problem, seed: int, rows: int) -> None:
    """Check that each function of the algorithm gives identical results for any block size."""
    for name, arguments in _random_arguments(algorithm, problem, seed, rows).items():
        _check_function(algorithm, name, arguments, rows)


def _random_arguments(
    algorithm: EventAlgorithm, problem: Problem, seed: int, rows: int
) -> dict[str, tuple[Argument, ...]]:
    """Return random positional arguments for each method of an asynchronous algorithm, by the name of the method.

    The rows have very different magnitudes.
    """
    draws = RoundDraws(Streams(seed), np.arange(rows), 0)
    magnitudes = torch.from_numpy(_row_scales(rows))

    def drawn(name: str) -> torch.Tensor:
        return (magnitudes * draws.normal(name, problem.dim)).to(problem.dtype)

    variables = {name: drawn(name) for name in algorithm.variables}
    x0 = drawn("start")
    gradient = drawn("gradient")
    own_message = gradient  # Any random rows will do.
    received_message = drawn("message")
    mean_gradient = drawn("mean")[:1]
    elapsed_time = draws.uniform("elapsed", count=1)
    n_earlier_gradients = draws.integers("count", count=1, high=100)
    # `start` only gets those of these two arguments that the algorithm asks for.
    optional_at_start = {"gradient": gradient, "mean_gradient": mean_gradient}
    return {
        "start": (x0, *(optional_at_start[name] for name in start_gradient_names(algorithm))),
        "flow": (variables, elapsed_time),
        "point": (variables,),
        "gradient": (variables, gradient, n_earlier_gradients),
        "message": (variables,),
        "gossip": (variables, own_message, received_message),
        "local_model": (variables,),
    }


def _check_function(algorithm: EventAlgorithm, name: str, arguments: tuple[Argument, ...], n_rows: int) -> None:
    """Check that the function of this name gives the same bits for small blocks as for all rows together."""
    results_of_all_rows = _call_on_rows(algorithm, name, arguments, rows=slice(None))
    for block_size in BLOCKS:
        for begin in range(0, n_rows, block_size):
            block = slice(begin, begin + block_size)
            results_of_block = _call_on_rows(algorithm, name, arguments, rows=block)
            for result_name, value in results_of_block.items():
                expected = results_of_all_rows[result_name][block]
                if value.tobytes() != expected.tobytes():
                    raise AssertionError(
                        f"{name}: {result_name} of node {begin} is different in blocks of {block_size}{HINT}"
                    )


def _call_on_rows(
    algorithm: EventAlgorithm, name: str, arguments: tuple[Argument, ...], rows: slice
) -> dict[str, NDArray[Any]]:
    """Call the algorithm's method `name` on copies of some rows. Raise an error if it modifies its arguments.

    Return its results as arrays by their names. A single result has the name of the method.
    """
    inputs = [_copy_of_rows(argument, rows) for argument in arguments]
    input_tensors = _tensors_in(inputs)
    before = [_bits(tensor) for tensor in input_tensors]

    with no_own_generators():
        returned = getattr(algorithm, name)(*inputs)
    tensor_by_name = returned if isinstance(returned, dict) else {name: returned}
    arrays = {key: tensor.detach().contiguous().numpy().copy() for key, tensor in tensor_by_name.items()}

    if [_bits(tensor) for tensor in input_tensors] != before:
        raise AssertionError(
            f"{name} modified what it was given; state, sent values and answers are read-only, return new ones"
        )
    return arrays


def _tensors_in(arguments: list[Argument]) -> list[torch.Tensor]:
    """Return all tensors among the arguments, including those in dictionaries."""
    tensors: list[torch.Tensor] = []
    for argument in arguments:
        if isinstance(argument, dict):
            tensors.extend(argument.values())
        else:
            tensors.append(argument)
    return tensors


def _copy_of_rows(argument: Argument, rows: slice) -> Argument:
    """Return copies of some rows. An argument with a single row, such as a mean, is used for all rows."""
    if isinstance(argument, dict):
        return {name: value[rows].clone() for name, value in argument.items()}
    if len(argument) > 1:
        return argument[rows].clone()
    return argument.clone()


def _run_with_interruptions(trials: _Trials, length: int) -> Runner:
    """Return a run that was saved and resumed after half of its length, and again before its last step."""
    runner = trials.start_runner()
    checkpoint_times = dict.fromkeys((length // 2, length - 1))  # in this order, without a duplicate
    for until in checkpoint_times:
        runner.advance(until)
        saved = {name: np.array(array) for name, array in runner.save().items()}
        runner = trials.start_runner()
        runner.load(saved)
    runner.advance(length)
    return runner


def _snapshot(runner: Runner) -> State:
    """Return copies of the variables, the output and the counts of a runner.

    Also compute the metrics, to test that observing a run does not change it.
    """
    state = {name: np.array(value) for name, value in runner.final().items()}
    counts = {f"count of {name}": np.array([value]) for name, value in runner.counts.as_dict().items()}
    output = runner.outputs().numpy().copy()
    # If computing the metrics changes the run, its later states differ from those of an unobserved run.
    runner.state_metrics()
    return {**state, "output": output, **counts}


def _assert_same_states(trials: _Trials, expected: list[State], actual: list[State], how: str) -> None:
    """Raise AssertionError at the first difference between the states of two runs.

    Each list has a state for every step, or only the final one. `actual` is shorter if that run has diverged. `how`
    ends the error message, as in "if the run is not observed".
    """
    unit = "round" if trials.prepared.kind.in_rounds else "time"
    for step, (expected_state, actual_state) in enumerate(zip(expected, actual, strict=False)):
        for name, value in expected_state.items():
            if value.tobytes() != actual_state[name].tobytes():
                when = f"after {unit} {step}" if len(expected) > 1 else "at the end"
                difference = _describe_difference(name, value, actual_state[name], trials.nodes)
                raise AssertionError(f"{difference} {when} {how}")
    if len(actual) < len(expected):
        raise AssertionError(f"the run diverges in {unit} {len(actual)} {how}")


def _describe_difference(name: str, expected: NDArray, actual: NDArray, nodes: NDArray[np.int64]) -> str:
    """Return a sentence on how two arrays differ: in their shape, or else in their first differing row.

    An array whose name begins with "count of " holds a single number, such as that of the messages.
    """
    if expected.shape != actual.shape:
        return f"{name} has shape {actual.shape} instead of {expected.shape}"
    if name.startswith("count of "):
        return f"the {name} is {actual[0]} instead of {expected[0]}"
    differing_rows = [row for row in range(len(expected)) if expected[row].tobytes() != actual[row].tobytes()]
    first_row = differing_rows[0]
    if len(expected) == len(nodes):
        where = f" of node {nodes[first_row]}"
    else:
        where = ""
    largest_difference = float(np.abs(expected[first_row].astype(float) - actual[first_row].astype(float)).max())
    return f"{name}{where} is different (by {largest_difference:.2g}, {len(differing_rows)} of {len(expected)} rows)"


def _watch_for_changes(player: Player) -> None:
    """Replace two methods of a player, so that it raises AssertionError if a round modifies a state or an answer."""
    watch = _ChangeWatch(player)
    vars(player).update(play=watch.play, answer=watch.answer)


class _WatchedArray(NamedTuple):
    """An array, with its version counter and its content at the time when the watch began."""

    name: str
    array: torch.Tensor | NDArray[Any]
    version: int
    bits: bytes


class _ChangeWatch:
    """Wraps the methods of a player, to detect changes in place of states and answers.

    The version counters of torch are not enough, because they miss changes that are made through NumPy.
    """

    def __init__(self, player: Player) -> None:
        self._play = player.play
        self._answer = player.answer
        self._watched: list[_WatchedArray] = []

    def answer(self, requests: list[Request]) -> list[Any]:
        """Return the player's answers, and watch them until the end of the step."""
        answers = self._answer(requests)
        for answer in answers:
            self._watch(f"the answer to {type(requests[0]).__name__}", answer)
        return answers

    def play(self, step: int, step_function: Any, inputs: list[Any], oracles: Sequence[BlockOracle]) -> list[Any]:
        """Run a step with the engine's own `play`. Raise AssertionError if the algorithm modifies its inputs.

        This method takes snapshots of the input states. During the step, `self.answer` adds snapshots of the network's
        answers. All snapshots are compared with their tensors at the end.

        Args:
            step: number of the round, or `START` for the creation of the first states.
            step_function: the algorithm's start or round, which is passed on unchanged.
            inputs: the argument of `step_function` for each block of rows. In a round, this is the block's state.
            oracles: the oracle of each block. They must not reuse the memory of the watched tensors.
        """
        self._watched.clear()
        for oracle in oracles:
            oracle.may_overwrite = False
        if step != START:
            self._watch_states(inputs)
        states = self._play(step, step_function, inputs, oracles)
        self._refuse_changes("at the start" if step == START else f"in round {step}")
        return states

    def _watch_states(self, states: list[Any]) -> None:
        for state in states:
            for name, value, _ in parts_of(state):
                self._watch(f"{type(state).__name__}.{name}", value)

    def _watch(self, name: str, value: Any) -> None:
        self._watched.extend(_WatchedArray(name, array, _version(array), _bits(array)) for array in _arrays_in(value))

    def _refuse_changes(self, when: str) -> None:
        for name, array, version, bits in self._watched:
            if (_version(array), _bits(array)) != (version, bits):
                raise AssertionError(f"{name} was modified in place {when}; states and answers are read-only")


def _arrays_in(answer: Any) -> list[torch.Tensor | NDArray[Any]]:
    """Return the arrays in a part of a state, or in the answer to a request. Other kinds of values give none."""
    if isinstance(answer, torch.Tensor):
        return [answer]
    if isinstance(answer, tuple):
        return [array for item in answer for array in _arrays_in(item)]
    if isinstance(answer, Gathered | Routed):
        return list(field_values(answer).values())
    return []


def _version(array: torch.Tensor | NDArray[Any]) -> int:
    """Return the number of times that torch has modified a tensor."""
    return array._version if isinstance(array, torch.Tensor) else 0


def _bits(array: torch.Tensor | NDArray[Any]) -> bytes:
    return (array.detach().cpu().contiguous().numpy() if isinstance(array, torch.Tensor) else array).tobytes()
