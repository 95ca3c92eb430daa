"""Graceful shutdown: a run is cut into pieces of about half a second, not into single rounds."""

import signal

import pytest

import fedsim
from fedsim.engine.rounds.run import Rounds
from fedsim.errors import Stopped
from fedsim.parallel.signals import handled_by

TINY = {
    "name": "tiny",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "dgd", "eta": 0.01},
    "schedule": {"horizon": 1000},
    "record": {"every": 1000},
}


@pytest.mark.slow
def test_many_small_rounds_take_few_calls(tmp_path, monkeypatch):
    """A thousand rounds that last some milliseconds in all take fewer than a dozen pieces."""
    calls, advance = [], Rounds.advance
    monkeypatch.setattr(Rounds, "advance", lambda player, until: (calls.append(until), advance(player, until))[1])
    fedsim.run(TINY, folder=tmp_path / "run")
    assert calls[-1] == 1000
    assert len(calls) < 12


def test_a_signal_is_seen_before_the_next_observation(tmp_path):
    """Quick rounds do not postpone it past further observations, which may take minutes each."""

    def interrupt(run, now, horizon, row):
        if now == 6:
            signal.raise_signal(signal.SIGTERM)

    ring = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic"}, "algorithm": {"kind": "extra"}}
    with pytest.raises(Stopped):
        fedsim.run(ring, schedule={"horizon": 40}, record={"every": 2}, folder=tmp_path, progress=interrupt)
    assert fedsim.load(tmp_path).metrics["round"].tolist() == [0, 2, 4, 6]


@pytest.mark.slow
def test_a_signal_at_the_last_observation_is_passed_on(tmp_path):
    """The run finishes, and the caller still gets the Ctrl-C, so that a loop over many runs ends."""

    def interrupt(run, now, horizon, row):
        if now == horizon:
            signal.raise_signal(signal.SIGINT)

    # A process that a shell has started in the background ignores SIGINT.
    with handled_by(signal.default_int_handler, signal.SIGINT), pytest.raises(KeyboardInterrupt):
        fedsim.run(TINY, folder=tmp_path, progress=interrupt)
    assert fedsim.load(tmp_path).facts["status"] == "finished"
