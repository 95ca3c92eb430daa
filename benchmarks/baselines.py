"""How near the open search comes to the best cell: `python -m benchmarks.baselines [TASK ...]`.

For 40 pairs of a method and a task, fedsim tunes the method as a baseline with the default effort. The reference is
the best of 500 cells of a random search in the same space. It shares no code with the open search, and never sees its
cells. Both are judged on the tuning seed, by the cost at which the straight line between two observations of the
logarithm reaches the target. The search is therefore judged by its best cell on this seed, before further seeds
select among its finalists.

The references take about 13 CPU minutes, so `baselines.json` keeps them. Remove it to compute them again.
"""

import json
import math
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

import fedsim
from fedsim.results.comparison.tuning import choose
from fedsim.runtime.build import prepare
from fedsim.runtime.play import observer_of
from fedsim.scenario.load import Study, load_study
from fedsim.study.plan import fitted_to_problem

REFERENCES = Path(__file__).with_suffix(".json")
CELLS = 500
NEAR = 1.1

_random = np.random.default_rng(0)
LOGISTIC = {
    "kind": "logistic",
    "l2": 0.1,
    "data": {"kind": "breast_cancer", "normalise": "columns"},
    "partition": {"kind": "dirichlet", "alpha": 0.5, "min_size": 5},
}
STIFF = {
    "kind": "quadratic",
    "curvatures": (500 * 10 ** _random.uniform(0, 1.3, (12, 4))).round().tolist(),
    "centres": _random.normal(size=(12, 4)).round(2).tolist(),
}
NETWORK = {
    "kind": "module",
    "hidden": [16],
    "data": {"kind": "digits", "normalise": "columns", "held_out": 0.5},
    "partition": {"kind": "dirichlet", "alpha": 0.1, "min_size": 10},
    "weights": "samples",
}
EXACT = ["extra", "nids", "gradient_tracking", "deepstorm", "led", "k_gt", "proxskip", "dlm", "lt_admm", "lead"]
TASKS: dict[str, dict[str, Any]] = {
    "logistic": {
        "topology": {"kind": "ring", "n": 8},
        "problem": LOGISTIC,
        "baselines": [*EXACT, "cdproxsgt", "beer"],
        "select": {"to": "distance=1e-5", "cost": "communications"},
        "schedule": {"horizon": 160},
        "record": {"metrics": ["distance"]},
    },
    "quadratic": {
        "topology": {"kind": "erdos_renyi", "n": 12, "p": 0.35},
        "problem": STIFF,
        "baselines": [*EXACT, "cdproxsgt", "beer"],
        "select": {"to": "distance=1e-5", "cost": "communications"},
        "schedule": {"horizon": 160},
        "record": {"metrics": ["distance"]},
    },
    "minibatches": {
        "topology": {"kind": "ring", "n": 8},
        "problem": LOGISTIC | {"l2": 0.01},
        "algorithm": {"batch": {"size": 16}},
        "baselines": [*EXACT[:3], "led", "decentralized_sgd", "decentlam", "qg_dsgdm", "choco_sgd"],
        "select": {"to": "suboptimality=3e-3", "cost": "communications"},
        "schedule": {"horizon": 160},
        "record": {"metrics": ["suboptimality"]},
    },
    "network": {
        "topology": {"kind": "server", "n": 10},
        "problem": NETWORK,
        "algorithm": {"local_steps": 3, "participants": 5, "batch": {"size": 16}},
        "baselines": ["fedavg", "fedavgm", "diloco", "fedadam", "fedprox", "scaffold", "feddyn", "ef21"],
        "select": {"to": "loss=0.3", "cost": "round"},
        "schedule": {"horizon": 30},
        "record": {"metrics": ["loss"]},
    },
}


class Judge:
    """Scores the cells of a task without writing any folder."""

    def __init__(self, study: Study) -> None:
        self.study = study
        self._shared: dict[str, Any] = {}

    def score(self, method: str, cell: dict[str, Any], cap: float = math.inf) -> tuple[float, float]:
        """Return the cost to reach the target, and the last value. A run ends early if its cost exceeds `cap`."""
        assert self.study.select
        metric, target = self.study.select.goal or ("", 0.0)
        try:
            run = prepare(self.study.with_cells({method: [cell]}).tuning[0], self._shared)
            observer: Any = observer_of(run)
            runner = run.runner()
            observer.model_by_name = runner.named_outputs
            runner.start()
            first = value = observer(runner.outputs())[metric]
            spent = 0.0
            for now in range(1, run.setting.rounds + 1):
                spent_before = spent
                value_before = value
                runner.advance(now)
                value = observer(runner.outputs())[metric]
                spent = vars(runner.counts).get(str(self.study.select.cost), now)
                if not value < 1e4 * first:
                    return math.inf, math.inf
                if value <= target:
                    share = math.log(value_before / target) / math.log(value_before / max(value, 1e-300))
                    return spent_before + share * (spent - spent_before), value
                if spent > cap:
                    break
        except fedsim.FedsimError:
            return math.inf, math.inf
        return math.inf, value


def moved(axis: fedsim.Around, value: float, octaves: float) -> float:
    """Return a valid value that is some octaves away from another one."""
    value = 1 - (1 - value) * 2**octaves if axis.momentum else value * 2**octaves
    value = min(max(value, axis.low), axis.high)
    return round(value) if isinstance(axis.start, int) else float(value)


def reference(judge: Judge, method: str) -> tuple[float, dict[str, Any]]:
    """Sample 6 octaves around the start, and then ever smaller neighbourhoods of the best cell."""
    random = np.random.default_rng(1)
    axes: Any = judge.study.axes[method]
    start = {key: axis[0] if isinstance(axis, tuple) else axis.start for key, axis in axes.items()}
    best = start
    lowest = math.inf, math.inf
    for share in np.linspace(-0.5, 1, CELLS):
        centre = start if share < 0 else best
        width = 6.0 if share < 0 else 2 * 0.02**share
        cell = dict(centre)
        for key, axis in axes.items():
            if not isinstance(axis, tuple):
                cell[key] = moved(axis, centre[key], width * random.uniform(-1, 1))
            elif width > 0.7:
                cell[key] = axis[random.integers(len(axis))]
        score = judge.score(method, cell, cap=lowest[0])
        if score < lowest:
            best = cell
            lowest = score
    return lowest[0], best


def references(task: str, judge: Judge) -> dict[str, Any]:
    """Return the reference of each method, from the file if it is there."""
    known = json.loads(REFERENCES.read_text()) if REFERENCES.exists() else {}
    for method in TASKS[task]["baselines"]:
        if method not in known.setdefault(task, {}):
            cost, cell = reference(judge, method)
            known[task][method] = {"cost": cost, "cell": cell}
            REFERENCES.write_text(json.dumps(known, indent=1) + "\n")
    return known[task]


def main(tasks: list[str]) -> None:
    ratios = []
    for task in tasks:
        judge = Judge(fitted_to_problem(load_study(TASKS[task])))
        best = references(task, judge)
        with tempfile.TemporaryDirectory() as folder:
            study = fedsim.sweep(TASKS[task], folder=folder)
            trials: dict[str, list[Any]] = {}
            for run in study.cells:
                if run.seed in study.facts["select"]["seeds"]:
                    trials.setdefault(run.facts["of"], []).append((run.facts["cell"], run))
            assert judge.study.select
            choices = [*map(vars, choose(judge.study.select, trials, judge.study.axes))]
        for choice in choices:
            method = choice["variant"]
            cost, _ = judge.score(method, choice["cell"])
            ratios.append(cost / best[method]["cost"])
            print(f"{task:<12}{method:<18}{choice['cells']:>3} cells {cost:8.1f} {ratios[-1]:5.2f}", flush=True)
    print(f"{sum(ratio <= NEAR for ratio in ratios)} of {len(ratios)} pairs are within 10 % of the reference")


if __name__ == "__main__":
    main(sys.argv[1:] or [*TASKS])
