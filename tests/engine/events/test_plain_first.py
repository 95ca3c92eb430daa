"""Runs that start with simple code, because their fast player is not compiled yet."""

from __future__ import annotations

import numpy as np
import pytest
from support.event_cases import events, random_squares, ring, three_variables

import fedsim
from fedsim.api.algorithm import Sampling
from fedsim.engine.events import plain_first
from fedsim.engine.events.plain_first import EVENTS, PlainFirst
from fedsim.engine.events.waves import PASS_WITH_GRADIENT


@pytest.mark.parametrize("sampling", [None, Sampling(2, "epoch")])
def test_a_run_that_switches_players_gives_identical_results(monkeypatch, tmp_path, sampling):
    """State, counts and time do not depend on the event at which the compiled player takes over."""
    sizes: dict[str, list[int]] = {"plain": [], "compiled": []}

    def noted(name, play):
        return lambda batch: sizes[name].append(len(batch.time)) or play(batch)

    def start(_kernel, plain, compiled, _n_events):
        return PlainFirst(noted("plain", plain()), lambda: noted("compiled", compiled()), tmp_path / "note")

    problem, table = random_squares(5, 3), three_variables()
    whole = events(table, problem, ring(5), player="kernel", sampling=sampling)
    monkeypatch.setattr("fedsim.engine.events.run.plain_first", start)
    switching = events(table, problem, ring(5), sampling=sampling)
    for until, patience in ((20.0, 9e9), (60.0, 0.0), (70.0, 0.0)):
        monkeypatch.setattr(plain_first, "SWITCH_AFTER_SECONDS", patience)
        for run in (whole, switching):
            run.advance(until)
    # The second call switches after `EVENTS` events, in the middle of its batch.
    assert len(sizes["compiled"]) == 2
    assert sizes["plain"][-1] == EVENTS
    assert whole.counts == switching.counts
    assert all(np.array_equal(a, b) for a, b in zip(whole.state, switching.state, strict=True))


def test_simple_code_is_for_kernels_that_are_not_in_the_cache(monkeypatch, tmp_path):
    """A short run starts with simple code only without a current kernel, and until all runs have spent 10 s in it."""

    class Kernel:
        """A function that numba has not compiled in this process."""

        signatures: tuple[()] = ()
        py_func = staticmethod(PASS_WITH_GRADIENT.py_func)
        stats = type("Stats", (), {"cache_path": str(tmp_path)})

    def is_simple(n_events=1000) -> bool:
        return isinstance(plain_first.plain_first(Kernel, lambda: None, lambda: None, n_events), PlainFirst)

    monkeypatch.setattr(plain_first, "is_saved", lambda _kernel, first_argument: True)
    assert not is_simple()
    monkeypatch.setattr(plain_first, "is_saved", lambda _kernel, first_argument: False)
    assert is_simple()
    assert not is_simple(n_events=100_000)
    for _ in range(4):
        assert is_simple()
        plain_first.plain_first(Kernel, lambda: None, lambda: None)._compile_if_run_is_long(2.6)
    assert not is_simple()


def test_a_run_expects_about_the_events_that_it_has(monkeypatch):
    """The number that decides when to compile is within 10 % of the run's gradients and exchanges."""
    expected = []
    monkeypatch.setattr("fedsim.engine.events.run.plain_first", lambda _k, plain, _c, n: expected.append(n) or plain())
    result = fedsim.run(
        topology={"kind": "ring", "n": 5},
        problem={"kind": "least_squares", "data": {"kind": "synthetic_regression", "samples": 20, "dim": 2}},
        algorithm={"kind": "dadao"},
        schedule={"horizon": 80},
        record={"every": 80},
    )
    assert expected[-1] == pytest.approx(result.last("gradients") + result.last("communications"), rel=0.1)
