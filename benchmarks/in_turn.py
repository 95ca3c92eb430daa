"""Measures runs of `fedsim.run` and scripts in turn, so that all of them meet the same load of the machine."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Sequence
from typing import Any

import fedsim

TURNS = 5


def fastest(
    scripts: Sequence[Callable[[], object]],
    rounds: int,
    clock: Callable[[], float] = time.process_time,
    unit: float = 1.0,
    metric: str = "consensus",
    **run: Any,
) -> list[float]:
    """Return the milliseconds of a round of a run, and of a call of each script. The fastest of several turns counts.

    The scripts are called after every observation of the run. A turn of the run includes one observation.

    Args:
        scripts: functions that compute one round.
        rounds: number of rounds of a turn.
        clock: returns seconds.
        unit: virtual time of a round, for asynchronous methods.
        metric: the recorded metric, which should be cheap.
        run: arguments of `fedsim.run`.
    """
    turns: list[list[float]] = []
    start = clock()

    def progress(_name: str, _now: float, _horizon: float, _row: object) -> None:
        nonlocal start
        times = [clock() - start]
        for script in scripts:
            start = clock()
            for _ in range(rounds):
                script()
            times.append(clock() - start)
        turns.append(times)
        start = clock()

    with tempfile.TemporaryDirectory() as folder:
        every = rounds * unit
        sections = {"schedule": {"horizon": TURNS * every}, "record": {"every": every, "metrics": [metric]}}
        fedsim.run(folder=f"{folder}/run", progress=progress, **sections, **run)
    # The first turn is the preparation of the run, and the second one may load compiled code.
    return [1e3 * min(times) / rounds for times in zip(*turns[2:], strict=True)]
