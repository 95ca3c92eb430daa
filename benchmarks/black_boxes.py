"""FZooS with `preset: few_queries` against Optuna: `python -m benchmarks.black_boxes [OBJECTIVE ...]`.

A cell is the median over five seeds of the mean objective at the reported point, after 50, 200 and 1,000 calls for
each site. Optuna evaluates every point on all sites, and reports its best trial. FZooS reports its last point, and the
form for graphs the mean point of a ring. Noisy objectives are averaged over 20 fresh calls for each site.

The preset was chosen on `tree`, `ridge` and `seir` with other seeds. The other objectives played no part in this.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from statistics import median

import numpy as np
import optuna

import fedsim
from benchmarks import black_box_objectives as objectives

N_SEEDS = 5
N_REPEATS = 20
SAMPLERS = {"random": optuna.samplers.RandomSampler, "tpe": optuna.samplers.TPESampler}
TOPOLOGIES = {"fzoos": "server", "fzoos_gossip": "ring"}


def mean_over_sites(name: str, point: Sequence[float], rng: np.random.Generator) -> float:
    function = getattr(objectives, name)
    noise = (rng,) if name in objectives.NOISY else ()
    return float(np.mean([function(np.array(point, float), site, *noise) for site in range(objectives.SITES[name])]))


def true_value(name: str, point: Sequence[float]) -> float:
    rng = np.random.default_rng(12345)
    n_repeats = N_REPEATS if name in objectives.NOISY else 1
    return float(np.mean([mean_over_sites(name, point, rng) for _ in range(n_repeats)]))


def points_of_optuna(name: str, sampler: str, budgets: Sequence[int], seed: int) -> list[list[float]]:
    rng = np.random.default_rng(seed)

    def objective(trial: optuna.Trial) -> float:
        point = []
        for key, (low, high, log, integer) in objectives.SPACES[name].items():
            suggest = trial.suggest_int if integer else trial.suggest_float
            point.append(suggest(key, low, high, log=log))
        return mean_over_sites(name, point, rng)

    study = optuna.create_study(sampler=SAMPLERS[sampler](seed=seed))
    study.optimize(objective, n_trials=max(budgets))
    best_trials = [min(study.trials[:budget], key=lambda trial: trial.value) for budget in budgets]
    return [list(trial.params.values()) for trial in best_trials]


def points_of_fedsim(name: str, kind: str, budgets: Sequence[int], seed: int) -> list[list[float]]:
    """Return the point after the last complete round of each budget. A smaller budget only cuts the run short."""
    space = objectives.SPACES[name]
    n = objectives.SITES[name]
    rows = fedsim.run(
        topology={"kind": TOPOLOGIES[kind], "n": n},
        problem={
            "kind": "function",
            "function": f"{objectives.__name__}:{name}",
            "names": list(space),
            "lower": [axis.low for axis in space.values()],
            "upper": [axis.high for axis in space.values()],
            "log": [key for key, axis in space.items() if axis.log],
            "integer": [key for key, axis in space.items() if axis.integer],
        },
        algorithm={"kind": kind, "preset": "few_queries"},
        schedule={"horizon": 1000},
        stop={"queries": max(budgets) * n},
        record={"metrics": ["x.*"], "every": 1},
        seed=seed,
    ).metrics
    points = rows[[f"x.{key}" for key in space]]
    return [points[rows["queries"] <= budget * n].iloc[-1].tolist() for budget in budgets]


def main() -> None:
    """Print a line for each objective and method."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("objectives", nargs="*", default=list(objectives.SPACES))
    parser.add_argument("--calls", nargs="+", type=int, default=[50, 200, 1000])
    parser.add_argument("--methods", nargs="+", choices=[*SAMPLERS, *TOPOLOGIES], default=[*SAMPLERS, *TOPOLOGIES])
    options = parser.parse_args()
    optuna.logging.set_verbosity(optuna.logging.ERROR)

    print(f"{'calls for each site':22}", *(f"{budget:>8}" for budget in options.calls))
    for name in options.objectives:
        for method in options.methods:
            search = points_of_optuna if method in SAMPLERS else points_of_fedsim
            points_by_seed = [search(name, method, options.calls, seed) for seed in range(N_SEEDS)]
            medians = [median(true_value(name, x) for x in points) for points in zip(*points_by_seed, strict=True)]
            print(f"{name:8} {method:13}", *(f"{value:8.4f}" for value in medians), flush=True)


if __name__ == "__main__":
    main()
