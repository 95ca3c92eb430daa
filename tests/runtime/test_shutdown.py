"""Graceful shutdown: a run is cut into pieces of about half a second, not into single rounds."""

import fedsim
from fedsim.engine.rounds.run import Rounds

TINY = {
    "name": "tiny",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "dgd", "eta": 0.01},
    "schedule": {"horizon": 1000},
    "record": {"every": 1000},
}


def test_many_small_rounds_take_few_calls(tmp_path, monkeypatch):
    """A thousand rounds that last some milliseconds in all take fewer than a dozen pieces."""
    calls, advance = [], Rounds.advance
    monkeypatch.setattr(Rounds, "advance", lambda player, until: (calls.append(until), advance(player, until))[1])
    fedsim.run(TINY, folder=tmp_path / "run")
    assert calls[-1] == 1000
    assert len(calls) < 12
