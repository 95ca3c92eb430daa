"""How often a tuned method beats its own copy: `python -m benchmarks.copies [TASK ...] [--copies 4]`.

The copies only differ in the step size at which their searches start, so every winner is false. Each copy gets a tuning
for each of five seeds. All these tunings then run on all five seeds, and fedsim judges pairs from this pool:

- "test alone" and "one tuning" compare two tunings of different copies, without and with the rules for tuned values.
- "per seed" compares two copies, whose five tunings are assigned to the five seeds at random.

Pairs share their tunings, so a share has only the precision of about ten independent pairs.
"""

import argparse
import contextlib
import io
import tempfile
from itertools import combinations, product
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

import fedsim
from fedsim.results.comparison.curves import variants
from fedsim.results.comparison.origins import origins_of
from fedsim.results.comparison.standings import judge
from fedsim.scenario.grid import UNSETTLED

N_SEEDS = 5
N_ASSIGNMENTS = 30
DATA = {"kind": "synthetic_classification", "samples": 200, "dim": 5, "heterogeneity": 0.5, "normalise": "rows"}
LOGISTIC = {"kind": "logistic", "l2": 0.01, "data": DATA}
RIDGE = {"kind": "ridge", "l2": 0.05, "data": {"kind": "synthetic_regression", "samples": 6, "dim": 8}}
PRIVATE = {"privacy": {"epsilon": 3, "delta": 1e-5, "trust": "local"}}
BATCH = {"batch": {"size": 4}}


def task(problem: Any, algorithm: Any, start: float, horizon: int, target: float | None = None) -> dict[str, Any]:
    """Return a study of the cost to a target, or else of the final value."""
    select = {"to": {"suboptimality": target}, "cost": "communications"} if target else {"metric": "suboptimality"}
    return {
        "topology": {"kind": "ring", "n": 6},
        "problem": problem,
        "algorithm": algorithm,
        "sweep": {"algorithm.lr": {"around": start}},
        "select": select,
        "schedule": {"horizon": horizon},
        "record": {"every": 1 if target else horizon, "metrics": ["suboptimality"]},
        "seeds": N_SEEDS,
    }


TASKS = {
    "cost": task(RIDGE, {"kind": "dlm"}, 0.1, 200, target=1e-7),
    "cost-one-number": task(RIDGE, {"kind": "extra"}, 0.1, 200, target=1e-7),
    "cost-minibatch": task(LOGISTIC, {"kind": "qg_dsgdm", **BATCH}, 2.0, 100, target=2e-3),
    "cost-private": task(LOGISTIC, {"kind": "dp_gossip"}, 4.0, 30, target=4e-3) | PRIVATE,
    "value": task(RIDGE, {"kind": "decentlam"}, 0.1, 30),
    "value-minibatch": task(LOGISTIC, {"kind": "qg_dsgdm", **BATCH}, 2.0, 30),
    "value-private": task(LOGISTIC, {"kind": "dp_gossip"}, 4.0, 20) | PRIVATE,
}


def false_winners(scenario: dict[str, Any], n_copies: int, folder: Path) -> tuple[float, float, float]:
    """Return the shares of pairs with a winner: by the test alone, after one tuning, and with one for each seed."""
    algorithm = scenario["algorithm"]
    start = scenario["sweep"]["algorithm.lr"]["around"]
    common = {key: section for key, section in scenario.items() if key not in ("algorithm", "sweep")}
    copies = {
        f"copy {k}": {"algorithm": algorithm, "sweep.algorithm.lr": {"around": start * factor}}
        for k, factor in enumerate(np.geomspace(1 / 3, 3, n_copies).tolist())
    }
    tuned = fedsim.run(common, variants=copies, baselines=[], overrides=["select.per_seed=true"], folder=folder / "a")

    tunings = {
        f"{choice['variant']}.{k}": tuning
        for choice in tuned.facts["select"]["choices"]
        for k, tuning in enumerate(choice["per_seed"])
    }
    stored = {
        "tuned": {name: tuning["cell"] for name, tuning in tunings.items()},
        "unsettled": [name for name, tuning in tunings.items() if UNSETTLED in tuning["edges"]],
    }
    methods = {name: {"algorithm": algorithm} for name in tunings}
    pool = fedsim.run(common, variants=methods, baselines=stored, folder=folder / "b")
    runs = variants(pool)
    origins = origins_of(tuned) | origins_of(pool)
    question = fedsim.answer(tuned).question

    rng = np.random.default_rng(0)
    by_test, once, per_seed = [], [], []
    for pair in combinations(copies, 2):
        for names in product(*([f"{copy}.{k}" for k in range(N_SEEDS)] for copy in pair)):
            standings = judge(question, {name: runs[name] for name in names}, origins=origins)
            by_test.append(bool(standings.winner or standings.ahead))
            once.append(bool(standings.winner))
        for _ in range(N_ASSIGNMENTS):
            mixed = {
                copy: [runs[f"{copy}.{k}"][seed] for seed, k in enumerate(rng.permutation(N_SEEDS))] for copy in pair
            }
            per_seed.append(bool(judge(question, mixed, origins=origins).winner))
    return fmean(by_test), fmean(once), fmean(per_seed)


def main() -> None:
    """Print the shares of false winners."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", nargs="*", default=list(TASKS), metavar="TASK")
    parser.add_argument("--copies", type=int, default=4)
    parser.add_argument("--folder", type=Path, help="keeps the runs, so that another call reuses them")
    options = parser.parse_args()
    print(f"{'task':<18}{'test alone':>12}{'one tuning':>12}{'per seed':>12}")
    for name in options.tasks:
        with tempfile.TemporaryDirectory() as temporary, contextlib.redirect_stderr(io.StringIO()):
            shares = false_winners(TASKS[name], options.copies, Path(options.folder or temporary, name))
        print(f"{name:<18}" + "".join(f"{share:12.0%}" for share in shares), flush=True)


if __name__ == "__main__":
    main()
