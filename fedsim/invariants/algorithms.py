"""Checks of algorithms, by running them in all ways that must give the same results."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from typing import Any

import networkx as nx
import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import Algorithm, EventAlgorithm, ServerAlgorithm, SyncAlgorithm
from fedsim.api.frozen import field_values
from fedsim.api.problem import Problem
from fedsim.api.requests import Gathered, Request, Routed
from fedsim.certify.answer import at_once
from fedsim.engine.events.run import gradients_taken
from fedsim.engine.features.buffers import BUFFERS
from fedsim.engine.runner import Runner
from fedsim.engine.streams import RoundDraws, Streams
from fedsim.errors import InputError, RunError
from fedsim.invariants.report import Report, generators, no_own_generators
from fedsim.topology.topology import Topology

BLOCKS = (1, 2, 3, 7)
State = dict[str, NDArray]
Argument = torch.Tensor | dict[str, torch.Tensor]
HINT = "; a row may read other rows through requests only, and its result may not depend on how many share a call"


class _Play:
    """Creates runs of one algorithm on one problem, in the same way as a scenario does.

    Attributes:
        apart: whether nodes start from different points with very different norms. From a common point, the checks
            could not detect a row that reads another row, because both are equal.
    """

    def __init__(self, algorithm: Algorithm, problem: Problem, topology: Topology | None, seed: int) -> None:
        wheel = Topology.from_networkx(nx.wheel_graph(problem.n) if problem.n > 3 else nx.path_graph(problem.n))
        if algorithm.pools_records:
            # The engine moves the records to one node, and only a run on all nodes shows whether rows are independent.
            algorithm = algorithm.derived(pools_records=False)
        self.server = isinstance(algorithm, ServerAlgorithm)
        usual = Topology.server(problem.n) if self.server else wheel
        self.objects = {"topology": topology or usual, "problem": problem, "algorithm": algorithm}
        self.rounds = isinstance(algorithm, SyncAlgorithm)
        self._seed = seed
        self._shared: dict[str, Any] = {}
        self.apart = True

    def runner(self, **engine: Any) -> Runner:
        from fedsim.runtime.build import prepare
        from fedsim.scenario.load import load_study

        scenario = {
            **self.objects,
            "seed": self._seed,
            "start": {"kind": "normal" if self.apart else "common_normal"},
            "schedule": {"kind": "rounds" if self.rounds else "cluster" if self.server else "poisson", "horizon": 1},
            # In a job with several processes, each process checks the class separately.
            "engine": {"transport": "local", **engine},
        }
        if self.server:
            compute = {"gradient_seconds": 0.1, "speed": {"lognormal": 0.5}}
            scenario["cluster"] = {"compute": compute, "links": {"upload": 100}}
        prepared = prepare(load_study(scenario).runs[0], self._shared)
        self.prepared = prepared
        self.nodes = prepared.layout.nodes
        made = prepared.runner()
        if self.rounds:
            generators = made.feature("global_generators")  # pyright: ignore[reportAttributeAccessIssue]
            if generators is not None:
                generators.is_active = False
            network: Any = made._network  # pyright: ignore[reportAttributeAccessIssue]
            watch = vars(made)["_watch"] = _Watched(network.answer)
            network.answer = watch.answer
        x0: Any = vars(made)["_x0"]
        if self.apart:
            x0.mul_(torch.from_numpy(_sizes(len(self.nodes))[self.nodes]))
        before = x0.clone()
        with no_own_generators(), _one_law():
            made.start()
        if _bits(x0) != _bits(before):
            raise AssertionError("start modified the points x0 that it was given; they are read-only")
        return made

    def states(self, length: int, **engine: Any) -> list[State]:
        """Simulate up to `length`. Return state, output and counts at the start and after every unit of length."""
        made = self.runner(**engine)
        found = []
        for until in range(length + 1):
            with no_own_generators(), _one_law():
                made.advance(until)
            found.append(_state(made))
        return found


def _sizes(n: int) -> NDArray[np.float64]:
    """Return factors from 0.01 to 10, `[n, 1]`, so that conditions on the rows of a block have different results."""
    return 10.0 ** np.linspace(-2.0, 1.0, n)[np.random.default_rng(0).permutation(n), None]


@contextmanager
def _one_law() -> Iterator[None]:
    """Explain the error if blocks send different requests: the control flow depends on rows."""
    try:
        yield
    except RunError as error:
        if "blocks disagree" not in str(error):
            raise
        raise AssertionError(str(error)) from error


def check_algorithm(
    algorithm: Algorithm, problem: Problem, topology: Topology | None, length: int, seed: int
) -> Report:
    """Run an algorithm up to `length` in all ways that must give identical results. See `fedsim.testing.check`."""
    play = _Play(algorithm, problem, topology, seed)
    report = Report(f"algorithm {algorithm.called} on {problem.kind}")
    with generators(1):
        try:
            whole = play.states(length)
        except InputError:  # the algorithm may need a common initial model
            play.apart = False
            whole = play.states(length)
    if isinstance(algorithm, SyncAlgorithm):
        _check_blocks(play, whole, report, length)
        _check_states(play, report)
    elif isinstance(algorithm, EventAlgorithm):
        check_functions(algorithm, problem, seed, problem.n)
        functions = "start, flow, point, gradient, message, gossip and local_model"
        report.held.append(
            f"{functions} give identical results in any block of rows, and do not change their arguments"
        )
    elif not play.server:
        _check_players(play, whole, report, length)
    with generators(2):
        _same(play, whole, play.states(length), "if the global random generators are in another state")
    report.held.append("the global random generators are not used")
    straight = play.runner()
    straight.advance(length)
    _same(play, whole[-1:], [_state(straight)], "if the run is not observed")
    _same(play, whole[-1:], [_state(_resumed(play, length))], "if the run is saved half way and resumed")
    report.held.append("observing, saving and resuming do not change the result")
    proved = at_once(play.prepared)
    report.certificate = "" if proved is None else proved.text()
    return report


def _check_blocks(play: _Play, whole: list[State], report: Report, length: int) -> None:
    for block in BLOCKS:
        how = f"in blocks of {block} rows than in one of all rows{HINT}"
        _same(play, whole, play.states(length, block=block), how)
    _same_from_one_point(play, length, f"in blocks of 1 row{HINT}", block=1)
    report.held.append(f"blocks of {', '.join(map(str, BLOCKS))} and all rows give identical results and counts")
    report.held.append("rounds do not change the answers to requests")


def _check_players(play: _Play, whole: list[State], report: Report, length: int) -> None:
    how = "by the plain loop than by the fast player"
    _same(play, whole, play.states(length, player="plain"), how)
    _same_from_one_point(play, length, how, player="plain")
    report.held.append("the plain loop and the fast runner give identical results and counts")


def _same_from_one_point(play: _Play, length: int, how: str, **engine: Any) -> None:
    """Repeat a comparison with a common start, from which some algorithms omit an exchange."""
    if play.apart:
        play.apart = False
        _same(play, play.states(length), play.states(length, **engine), how)
        play.apart = True


def _check_states(play: _Play, report: Report) -> None:
    """Check that rounds do not modify the previous state, which is needed if a round exceeds a budget."""
    runner: Any = play.runner()
    for until in (1, 2):
        # Rounds may delete fields of the state, but not modify their values.
        before = [copy(state) for state in runner._states]
        bits = runner.save()
        runner.advance(until)
        runner._states, after = before, runner._states
        for name, value in runner.save().items():
            # The buffers and personal layers of a network are saved like fields, but belong to the engine.
            if name.startswith("state.") and name != f"state.{BUFFERS}" and value.tobytes() != bits[name].tobytes():
                raise AssertionError(f"{name[6:]} of the state that round {until - 1} was given was modified in place")
        runner._states = after
    report.held.append("rounds do not change the state that they receive")


def check_rounds(algorithm: SyncAlgorithm, problem: Problem, rounds: int) -> None:
    """Check that some rounds give identical results for any block size."""
    play = _Play(algorithm, problem, None, 0)
    whole = play.states(rounds)
    for block in BLOCKS[:3]:
        how = f"in blocks of {block} rows than in one of all rows"
        _same(play, whole, play.states(rounds, block=block), how)


def check_functions(algorithm: EventAlgorithm, problem: Problem, seed: int, rows: int) -> None:
    """Check that each function of the algorithm gives identical results for any block size."""
    draws = RoundDraws(Streams(seed), np.arange(rows), 0)
    sizes = torch.from_numpy(_sizes(rows))

    def drawn(name: str) -> torch.Tensor:
        return (sizes * draws.normal(name, problem.dim)).to(problem.dtype)

    v = {name: drawn(name) for name in algorithm.variables}
    x0 = drawn("start")
    g = drawn("gradient")
    other = drawn("message")
    mean = drawn("mean")[:1]
    time = draws.uniform("elapsed", 1)
    count = draws.integers("count", 1, 100)
    calls: dict[str, tuple[Argument, ...]] = {
        "start": (x0, *({"gradient": g, "mean_gradient": mean}[taken] for taken in gradients_taken(algorithm))),
        "flow": (v, time),
        "point": (v,),
        "gradient": (v, g, count),
        "message": (v,),
        "gossip": (v, g, other),
        "local_model": (v,),
    }
    for name, arguments in calls.items():
        whole = _called(algorithm, name, arguments, slice(None))
        for block in BLOCKS:
            for begin in range(0, rows, block):
                chosen = slice(begin, begin + block)
                for part, value in _called(algorithm, name, arguments, chosen).items():
                    if value.tobytes() != whole[part][chosen].tobytes():
                        raise AssertionError(f"{name}: {part} of node {begin} is different in blocks of {block}{HINT}")


def _called(
    algorithm: EventAlgorithm, name: str, arguments: tuple[Argument, ...], rows: slice
) -> dict[str, NDArray[Any]]:
    """Return the result of a function for some rows. Raise an error if it modifies its arguments."""
    given = [_part(argument, rows) for argument in arguments]
    tensors = [tensor for part in given for tensor in (part.values() if isinstance(part, dict) else [part])]
    before = [_bits(tensor) for tensor in tensors]
    with no_own_generators():
        value = getattr(algorithm, name)(*given)
    parts = value if isinstance(value, dict) else {name: value}
    found = {part: tensor.detach().contiguous().numpy().copy() for part, tensor in parts.items()}
    if [_bits(tensor) for tensor in tensors] != before:
        raise AssertionError(
            f"{name} modified what it was given; state, sent values and answers are read-only, return new ones"
        )
    return found


def _part(argument: Argument, rows: slice) -> Argument:
    """Return copies of some rows. An argument with a single row, such as a mean, is used for all rows."""
    if isinstance(argument, dict):
        return {name: value[rows].clone() for name, value in argument.items()}
    if len(argument) > 1:
        return argument[rows].clone()
    return argument.clone()


def _resumed(play: _Play, length: int) -> Runner:
    first, second = play.runner(), play.runner()
    first.advance(length // 2)
    second.load(first.save())
    second.advance(length)
    return second


def _state(runner: Runner) -> State:
    state = {name: np.array(value) for name, value in runner.final().items()}
    watch = vars(runner).get("_watch")
    if isinstance(watch, _Watched):
        watch.refuse_modified()
    counts = {f"count of {name}": np.array([value]) for name, value in runner.counts.as_dict().items()}
    return {**state, "output": runner.outputs().numpy().copy(), **counts}


def _same(play: _Play, expected: list[State], got: list[State], how: str) -> None:
    unit = "round" if play.rounds else "time"
    for now, (one, other) in enumerate(zip(expected, got, strict=True)):
        for name, value in one.items():
            if value.tobytes() != other[name].tobytes():
                if len(expected) > 1:
                    when = f"after {unit} {now}"
                else:
                    when = "at the end"
                raise AssertionError(f"{_difference(name, value, other[name], play.nodes)} {when} {how}")


def _difference(name: str, one: NDArray, other: NDArray, nodes: NDArray[np.int64]) -> str:
    if one.shape != other.shape:
        return f"{name} has shape {other.shape} instead of {one.shape}"
    if name.startswith("count of "):
        return f"the {name} is {other[0]} instead of {one[0]}"
    rows = [row for row in range(len(one)) if one[row].tobytes() != other[row].tobytes()]
    if len(one) == len(nodes):
        where = f" of node {nodes[rows[0]]}"
    else:
        where = ""
    size = float(np.abs(one[rows[0]].astype(float) - other[rows[0]].astype(float)).max())
    return f"{name}{where} is different (by {size:.2g}, {len(rows)} of {len(one)} rows)"


class _Watched:
    """Detects modified results of requests, whether torch or other code has modified them."""

    def __init__(self, answer: Callable[[list[Request]], list[Any]]) -> None:
        self._answer = answer
        self._given: list[tuple[str, torch.Tensor | NDArray[Any], int, bytes]] = []

    def answer(self, requests: list[Request]) -> list[Any]:
        self.refuse_modified()
        answers = self._answer(requests)
        what = type(requests[0]).__name__
        self._given = [(what, part, _version(part), _bits(part)) for each in answers for part in _parts(each)]
        return answers

    def refuse_modified(self) -> None:
        for what, part, version, bits in self._given:
            if (_version(part), _bits(part)) != (version, bits):
                raise AssertionError(
                    f"the answer to {what} was modified in place; answers are read-only, other rows may share them"
                )


def _parts(answer: Any) -> list[torch.Tensor | NDArray[Any]]:
    """Return the arrays in the result of a request."""
    if isinstance(answer, torch.Tensor):
        return [answer]
    if isinstance(answer, tuple):
        return [part for each in answer for part in _parts(each)]
    if not isinstance(answer, Gathered | Routed):
        return []
    return list(field_values(answer).values())


def _version(array: torch.Tensor | NDArray[Any]) -> int:
    """Return how often torch has modified a tensor."""
    return array._version if isinstance(array, torch.Tensor) else 0


def _bits(array: torch.Tensor | NDArray[Any]) -> bytes:
    return (array.detach().cpu().contiguous().numpy() if isinstance(array, torch.Tensor) else array).tobytes()
