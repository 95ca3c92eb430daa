"""The unit of time of a live run follows slow links, and recovers from a pause."""

import time

import numpy as np
import pytest
from support.runs import prepared_run

from fedsim.live.unit import Recovery

LIVE = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "dadao"},
    "schedule": {"kind": "live", "horizon": 1000},
}


def started(unit=1.0):
    runner = prepared_run(LIVE).runner()
    runner._measure_seconds_per_unit = lambda: (np.array([unit]), np.array([0.0]))
    runner.start()
    return runner


def units_after(runner, needs):
    """Return the unit after each window of ten units, whose exchanges need these seconds for one unit."""
    units = []
    for needed in needs:
        achieved = min(1, runner.seconds_per_unit / needed)
        runner._now += 10
        runner._adapt_unit(1000 * achieved, 1000, 10 * needed * achieved)
        units.append(runner.seconds_per_unit)
    return units


@pytest.mark.parametrize(
    ("needs", "units"),
    [
        pytest.param([0.7, 50, 0.7, 0.7], [1, 4, 1, 1], id="a pause"),
        pytest.param([50, 50, 0.1], [4, 16, 1], id="a long pause"),
        pytest.param([3, 3, 2.5, 1.2], [3, 3, 3, 3], id="slow links"),
        pytest.param([3, 50, 2.8, 2.8], [3, 12, 3, 3], id="a pause on slow links"),
    ],
)
def test_the_unit_grows_at_once_and_only_returns_if_the_exchanges_fit(needs, units):
    """A note remains if it has not returned."""
    runner = started()
    assert units_after(runner, needs) == pytest.approx(units)
    assert runner.total_stretch == pytest.approx(units[-1])
    assert ["grown by the factor 3 " in note for note in runner.notes()] == [True] * (units[-1] > 1)


def test_a_run_that_is_resumed_after_a_pause_recovers_too():
    first, resumed = started(), started()
    units_after(first, [50])
    resumed.load(first.save())
    assert units_after(resumed, [2, 0.5]) == [4, 1]


def test_returns_that_fail_become_rare():
    """If the measured time misses the cause, few of 1,000 windows have the short unit."""
    recovery = Recovery()
    recovery.leave(1.0)
    n_failed = 0
    for _ in range(1000):
        if recovery.unit_after(2.0, busy_seconds=0.1) == 1:
            recovery.leave(1.0)
            n_failed += 1
    assert n_failed == 9


def test_the_busy_time_includes_the_waits_for_answers():
    """A partner that sleeps uses no CPU time, but occupies the node that has made the offer."""
    gossip = started()._gossip
    accept = gossip._accept
    gossip._accept = lambda *arguments: time.sleep(0.01) or accept(*arguments)
    gossip._now = lambda: 0.0
    for _ in range(3):
        gossip._tick(0)
    assert gossip.busy_seconds >= 0.03
    gossip.restart_timing()
    assert gossip.busy_seconds == 0
