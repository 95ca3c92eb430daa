"""A round of the five methods against plain scripts: `python -m benchmarks.five_methods [NAME ...]`.

Each case is a scenario of `scenarios/paper`, with its own metrics, at its size and with tenfold nodes. These share the
same records, except for DADAO and FZooS. The time of a round is the difference between a long and a short run, in CPU
seconds. The fastest of several turns counts. The baselines are in `plain_methods.py`. DIFF2 needs `fedsim data get
california_housing`.
"""

from __future__ import annotations

import os

os.environ["OMP_NUM_THREADS"] = "1"

import argparse
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import yaml

import fedsim
from benchmarks import plain_methods

PAPER = Path(__file__).parent.parent / "scenarios" / "paper"
WITHOUT_METRICS = {"every": 10_000, "metrics": ["consensus"]}
Scenario = dict[str, Any]


class Case(NamedTuple):
    """A scenario, the horizons of a short and a long run, and its script as a function of the long run's metrics."""

    scenario: Scenario
    short: int
    long: int
    script: Callable[[Any], Iterator[Any]]
    rounds_of_script: int | None = None


def shipped(name: str, **sections: Any) -> Scenario:
    """Return a single run of a paper's scenario, with some sections replaced."""
    scenario = yaml.safe_load((PAPER / f"{name}.yaml").read_text())
    of_study = "claim", "question", "seeds", "variants", "short", "sweep", "select", "stop"
    return {key: value for key, value in scenario.items() if key not in of_study} | sections


def dadao(n: int) -> Case:
    columns = 5 if n == 20 else 20
    scenario = shipped("dadao-graphs", topology={"kind": "grid", "rows": n // columns, "columns": columns})
    long = 324 if n == 20 else 44

    def script(metrics: Any) -> Iterator[Any]:
        return plain_methods.dadao(n, metrics["communications"].iloc[-1] / long)

    return Case(scenario | {"engine": {"player": "kernel"}}, 4, long, script, rounds_of_script=400 // n)


def dproxsgt(n: int) -> Case:
    scenario = shipped("dproxsgt-ring20", topology={"kind": "ring", "n": n})
    return Case(scenario, 50, 50 + 20_000 // n, lambda _: plain_methods.dproxsgt(n))


def large_table(n: int) -> Case:
    """Return ten epochs of large batches on a table with the features and classes of covtype."""
    scenario = shipped("dproxsgt-ring20", topology={"kind": "ring", "n": n}, record=WITHOUT_METRICS)
    scenario["problem"]["data"] = {"kind": "synthetic_classification", "samples": 200_000 // n, "dim": 54, "classes": 7}
    size = scenario["algorithm"]["batch"]["size"] = 20_000 // n
    return Case(scenario, 10, 110, lambda _: plain_methods.dproxsgt(n, 200_000, 54, 7, every=0, batch_size=size))


def cdproxsgt(n: int) -> Case:
    scenario = shipped("cdproxsgt-digits", topology={"kind": "ring", "n": n})
    scenario["algorithm"]["compress"] = {"kind": "top_k", "ratio": 0.3, "scope": "tensor"}
    return Case(scenario, 20, 20 + 20 * max(5, 100 // n), lambda _: plain_methods.cdproxsgt(n))


def lenet(n: int, compresses: bool) -> Case:
    scenario = shipped("dproxsgt-fashion", topology={"kind": "ring", "n": n}, record=WITHOUT_METRICS)
    if compresses:
        variants = yaml.safe_load((PAPER / "cdproxsgt-fashion.yaml").read_text())["variants"]
        scenario["algorithm"] = variants["CDProxSGT"]["algorithm"]
        del scenario["problem"]["composite"]
    scenario["problem"]["data"] = {"kind": "synthetic_classification", "samples": 2000 // n, "dim": 784, "classes": 10}
    del scenario["problem"]["partition"]
    return Case(scenario, 2, 2 + 400 // n, lambda _: plain_methods.lenet(n, 2000, compresses))


def fzoos(n: int) -> Case:
    """Return whole runs, because a round grows with the history."""
    scenario = shipped("fzoos-quadratic-c5", topology={"kind": "server", "n": n})
    return Case(scenario, 0, 5 if n == 5 else 2, lambda _: plain_methods.fzoos(n))


def diff2(n: int) -> Case:
    algorithm = {"kind": "diff2_gd", "eta": 0.0625, "restart_period": 20, "clip_diff": 10, "clip_grad": 3}
    scenario = shipped("diff2-california", topology={"kind": "server", "n": n}, algorithm=algorithm)
    return Case(scenario, 25, 225, lambda _: plain_methods.diff2())


def balancing(n: int) -> Case:
    scenario = shipped("router-granite", topology={"kind": "server", "n": n})
    scenario["algorithm"]["bias_update_rate"] = 1e-3
    scenario["problem"]["file"] = str(PAPER / "granite-logits.npz")
    return Case(scenario, 10, 1510, lambda _: plain_methods.balancing())


CASES: dict[str, tuple[Callable[[int], Case], int]] = {
    "dadao": (dadao, 20),
    "dproxsgt": (dproxsgt, 20),
    "dproxsgt-large": (large_table, 20),
    "cdproxsgt": (cdproxsgt, 5),
    "dproxsgt-lenet": (partial(lenet, compresses=False), 5),
    "cdproxsgt-lenet": (partial(lenet, compresses=True), 5),
    "fzoos": (fzoos, 5),
    "diff2": (diff2, 10),
    "balancing": (balancing, 8),
}


def timed(scenario: Scenario, horizon: int) -> tuple[float, Any]:
    """Return the CPU seconds of a run, and its metrics."""
    with TemporaryDirectory() as folder:
        start = time.process_time()
        result = fedsim.run(scenario | {"schedule": {"horizon": horizon}}, folder=f"{folder}/run")
        return time.process_time() - start, result.metrics


def round_times(case: Case) -> tuple[float, float]:
    """Return the CPU seconds of a round of fedsim, and of the script."""
    timed(case.scenario, max(case.short, 1))  # compiles
    rounds = case.long - case.short
    rounds_of_script = case.rounds_of_script or rounds
    turns = []
    for _ in range(3 if case.short else 1):
        of_short = timed(case.scenario, case.short)[0] if case.short else 0.0
        of_long, metrics = timed(case.scenario, case.long)
        script = case.script(metrics)
        for _ in range(min(case.short, 1)):  # The first round also creates the data.
            next(script)
        start = time.process_time()
        for _ in range(rounds_of_script):
            next(script)
        turns.append((of_short, of_long, time.process_time() - start))
    of_short, of_long, of_script = map(min, zip(*turns, strict=True))
    return (of_long - of_short) / rounds, of_script / rounds_of_script


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(CASES))
    names = parser.parse_args().names or list(CASES)
    if unknown := set(names) - set(CASES):
        parser.error(f"unknown cases: {', '.join(sorted(unknown))}")
    print("| case | nodes | ms of a round | ms of the script | ratio |\n|---|---|---|---|---|")
    for name in names:
        case_of, nodes = CASES[name]
        for n in (nodes, 10 * nodes):
            own, plain = round_times(case_of(n))
            print(f"| {name} | {n} | {own * 1e3:.2f} | {plain * 1e3:.2f} | {own / plain:.2f} |", flush=True)


if __name__ == "__main__":
    main()
