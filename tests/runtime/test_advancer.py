"""The pieces by which a single process advances its runner."""

import itertools
import math
from types import SimpleNamespace

from fedsim.runtime import shutdown


def test_tiny_pieces_do_not_stall_at_a_rounding_error(monkeypatch, tmp_path):
    """After a resume just before an observation, the first pieces are far shorter than the time so far."""
    clock = itertools.chain([0.0], itertools.count(1.0, 1e-4))
    monkeypatch.setattr(shutdown, "perf_counter", lambda: next(clock))
    p = SimpleNamespace(kind=SimpleNamespace(in_rounds=False), scenario=SimpleNamespace(stop=None))
    for start in 0.3, 0.6, 0.7, 1.2:
        runner = SimpleNamespace(now=start, seconds_per_unit=None, shared_seconds=0.0, grain=0.0)
        runner.advance = lambda until, runner=runner: setattr(runner, "now", until)
        advancer = shutdown.Advancer(p, runner, tmp_path, 0.0, lambda: False)
        advancer.advance(math.nextafter(start, 2))
        advancer.advance(2.0)
        assert runner.now == 2.0
