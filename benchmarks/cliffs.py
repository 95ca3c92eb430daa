"""The growth of the CPU time of a round and of the set-up, if one size of a scenario is multiplied by ten.

    python -m benchmarks.cliffs                  the whole table
    python -m benchmarks.cliffs dadao fzoos      the cases whose names contain one of these words
    python -m benchmarks.cliffs --json FILE      also append the measurements to a file, one on each line

The axes are nodes (with the same total of records), records of a node (with the same batch), parameters, edges of a
node, rounds (the last tenth of a run against its first tenth), and skew (one node has tenfold records, with the same
total). The time of a round is the difference between two horizons. The set-up is the time before the first round and
after the last observation. A round of DADAO is a unit of time. The modes are `bare` (one cheap metric at the ends),
`metrics` (the defaults, in every round) and `test` (the same with a test set).

`need` is the largest factor by which the arithmetic grows. `!` marks a time that grows over 1.5 times as much, if the
excess matters. Times vary by about 25 %, so a mark is a reason to profile, and no proof. `calls` counts the Python and
C functions that each added node calls in a round. It does not depend on the machine, and `L` marks a loop over nodes.

These marks are known: SAGA's table, test records on the nodes, the accountant of a first run, Poisson batches, whose
draws read every record, unequal nodes, sparse models that outgrow the processor's cache, and the loops of FZooS and
`moe_training` over their nodes.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import itertools
import json
import os
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np
from numba.core import event

import fedsim
from benchmarks.cliff_cases import Case, Section, Size, cases

SECONDS = 0.12  # of the rounds of one measurement
TOLERANCE = 1.5
LOOP_CALLS = 10  # for each added node and round; groups of nodes cause a few
NEGLIGIBLE = {"round": 100e-6, "set-up": 0.25}  # excess seconds that get no mark


@contextlib.contextmanager
def quiet() -> Iterator[str]:
    """Yield an empty folder, and hide what fedsim prints."""
    text = io.StringIO()
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(text), contextlib.redirect_stderr(text):
        yield folder


def timed(scenario: Section, horizon: int, every: int) -> tuple[float, list[float]]:
    """Return the CPU seconds of a run, and those at which it made its observations."""
    moments: list[float] = []
    sections = {"schedule": {"horizon": horizon}, "record": scenario.get("record", {}) | {"every": every}}
    with quiet() as folder:
        start = time.process_time()
        fedsim.run(
            scenario | sections, folder=f"{folder}/run", progress=lambda *_: moments.append(time.process_time() - start)
        )
        return time.process_time() - start, moments


def without_compilation(measure: Callable[[], Any]) -> Any:
    """Return a measurement. Repeat it if numba compiled something."""
    with event.install_recorder("numba:compile") as recorder:
        result = measure()
    return measure() if recorder.buffer else result


def costs(case: Case, size: Size, mode: str) -> dict[str, float]:
    """Return the CPU seconds of a round and of the set-up."""
    scenario, short = case.scenario(size, mode), case.shortest

    def rounds(horizon: int) -> tuple[float, float]:
        total, moments = timed(scenario, horizon, horizon if mode == "bare" else 1)
        return total, moments[-1] - moments[0]

    total, first = rounds(short)
    extra = int(np.clip(SECONDS * short / first, 3, 400))
    second = rounds(short + extra)[1]
    if second - first < SECONDS / 2:  # The ends of the run took most of the first time.
        extra = int(min(extra * SECONDS / max(second - first, SECONDS / 20), 2000))
        second = rounds(short + extra)[1]
    seconds = max(second - first, second / 10) / extra
    return {"round": seconds, "set-up": total - first}


def calls(case: Case, size: Size, mode: str) -> float:
    """Return the number of functions that a round calls."""

    def between_observations(horizon: int) -> int:
        events, counts = itertools.count(), []

        def observed(*_: Any) -> None:
            counts.append(next(events))
            sys.setprofile(lambda *_: next(events))

        scenario = case.scenario(size, mode)
        record = scenario.get("record", {}) | {"every": horizon if mode == "bare" else 1}
        try:
            with quiet() as folder:
                sections = {"schedule": {"horizon": horizon}, "record": record}
                fedsim.run(scenario | sections, folder=f"{folder}/run", progress=observed)
        finally:
            sys.setprofile(None)
        return (counts[-1] - counts[0]) // 2  # A call and its return are two events.

    return between_observations(case.shortest + 1) - between_observations(case.shortest)


def early_and_late(case: Case, mode: str, seconds: float) -> list[dict[str, float]]:
    """Return the costs of a run, and those of the last tenth of a tenfold run."""
    tenth = int(np.clip(SECONDS / 2 / seconds, 5, 400))
    result = []
    for horizon in (tenth, 10 * tenth):
        scenario = case.scenario(case.size, mode)
        total, moments = timed(scenario, horizon, tenth if mode == "bare" else 1)
        last = moments[-2 if mode == "bare" else -1 - tenth]
        result.append({"round": (moments[-1] - last) / tenth, "set-up": total - (moments[-1] - moments[0])})
    return result


def row(name: str, mode: str, axis: str, nodes: int, need: float, base: Section, grown: Section) -> Section:
    """Print a line of the table, and return its numbers. `nodes` is the number at the larger size."""

    def mark(part: str, factor: float) -> str:
        excess = grown[part] - factor * base[part]
        return "!" if grown[part] > TOLERANCE * factor * base[part] and excess > NEGLIGIBLE[part] else " "

    loop = ""
    if "calls" in grown:
        of_node = max(grown["calls"] - base["calls"], 0) / (0.9 * nodes)
        loop = f"{of_node:.0f} {'L' if of_node >= LOOP_CALLS else ' '}"
    print(
        f"{name:<36}{mode:<8}{axis:<11}{base['round'] * 1e6:>9.0f}{grown['round'] * 1e6:>9.0f}"
        f"{grown['round'] / base['round']:>7.1f}{need:>5.0f} {mark('round', need)}"
        f"{grown['round'] / nodes * 1e6:>10.1f}{loop:>8}"
        f"{base['set-up']:>8.2f}{grown['set-up']:>7.2f}{grown['set-up'] / base['set-up']:>7.1f}{mark('set-up', 10)}",
        flush=True,
    )
    return {"name": name, "mode": mode, "axis": axis, "nodes": nodes, "need": need, "base": base, "grown": grown}


def rows_of(case: Case) -> Iterator[Section]:
    """Measure all modes and axes of a case."""
    size = case.size
    warm_up = case.scenario(replace(size, nodes=2 * size.nodes, records=size.records // 2), case.modes[-1])
    if case.algorithm["kind"] == "dadao":  # Short runs would otherwise put off the compilation.
        with contextlib.suppress(fedsim.FedsimError):
            timed(warm_up | {"engine": {"player": "kernel"}}, 2, 1)
    timed(warm_up, 2, 1)
    for mode in case.modes:
        base = without_compilation(partial(costs, case, size, mode))
        for axis in case.axes:
            if axis == "edges" and mode != "bare":
                continue
            if axis == "rounds":
                grown_size, pair = size, early_and_late(case, mode, base["round"])
            else:
                grown_size = size.tenfold(axis)
                pair = [base, without_compilation(partial(costs, case, grown_size, mode))]
            if axis == "nodes":
                sizes = zip(pair, (size, grown_size), strict=True)
                pair = [numbers | {"calls": calls(case, each, mode)} for numbers, each in sizes]
            yield row(case.name, mode, axis, grown_size.nodes, case.need(axis, mode), *pair)


def accountant() -> Iterator[Section]:
    """Measure the mean round of sampled private runs of 1,100 and 1,000 rounds, with an epsilon for each round."""
    case = next(c for c in cases() if c.name == "dp_gossip sampled logistic")
    timed(case.scenario(Size(4), "metrics"), 2, 1)
    pair = []
    for horizon in (1100, 1000):
        total, moments = timed(case.scenario(Size(4), "metrics"), horizon, 1)
        pair.append({"round": (moments[-1] - moments[0]) / horizon, "set-up": total - (moments[-1] - moments[0])})
    yield row("dp_gossip accountant", "metrics", "1100, 1000", 4, 1, *pair)


def sweeps() -> Iterator[Section]:
    """Measure a sweep of 20 and of 200 cells, and the commands that read its folder."""
    from fedsim.cli.main import app

    def command(arguments: list[str]) -> None:
        if app(arguments, standalone_mode=False):
            raise RuntimeError(f"fedsim {arguments[0]} has failed")

    def measure(cells: int) -> dict[str, float]:
        steps = np.geomspace(1e-3, 1e-1, cells).tolist()
        scenario = next(c for c in cases() if c.name == "dproxsgt lasso").scenario(Size(8, 50), "test")
        scenario |= {"schedule": {"horizon": 20}, "sweep": {"algorithm.eta": steps}}
        seconds = {}
        with quiet() as folder:
            for name, step in (
                ("sweep", lambda: fedsim.run(scenario, folder=f"{folder}/run")),
                ("compare", lambda: command(["compare", f"{folder}/run"])),
                ("report", lambda: command(["report", f"{folder}/run"])),
            ):
                start = time.process_time()
                step()
                seconds[name] = time.process_time() - start
        return seconds

    _, small, large = map(measure, (3, 20, 200))
    for name in small:
        factor = large[name] / small[name]
        print(
            f"{name:<44}{'cells':<11}{small[name]:>7.2f} s{large[name]:>7.2f} s{factor:>7.1f}{10:>5}"
            f" {'!' if factor > 10 * TOLERANCE else ''}",
            flush=True,
        )
        yield {"name": name, "axis": "cells", "need": 10, "base": small[name], "grown": large[name]}


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*")
    parser.add_argument("--json", default=os.devnull)
    arguments = parser.parse_args()
    warnings.simplefilter("ignore")
    print(f"{'':<55}{'microseconds of a round':^33}{'for each node':>18}{'seconds of the set-up':>23}")
    print(
        f"{'':<36}{'mode':<8}{'axis':<11}{'base':>9}{'tenfold':>9}{'factor':>7}{'need':>5}{'time':>12}{'calls':>6}  "
        f"{'base':>8}{'tenf.':>7}{'factor':>7}"
    )
    parts = [(c.name, rows_of(c)) for c in cases()]
    parts += [("dp_gossip accountant", accountant()), ("sweep, compare, report", sweeps())]
    has_failed = False
    with open(arguments.json, "a") as file:
        for name, rows in parts:
            if not arguments.words or any(word in name for word in arguments.words):
                try:
                    for numbers in rows:
                        print(json.dumps(numbers), file=file, flush=True)
                except fedsim.FedsimError as error:
                    has_failed = True
                    print(f"{name:<36}failed: {str(error)[:300]}", flush=True)
    print(f"{time.process_time():.0f} CPU seconds in all")
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
