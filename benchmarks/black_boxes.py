"""FZooS with `preset: few_queries` against three rivals: `python -m benchmarks.black_boxes [OBJECTIVE ...]`.

A cell is the median over five seeds of the mean objective at the reported point, after 50 and 200 calls for each site.
The rivals are SciPy's COBYQA, CMA-ES (`pip install cma`) and Optuna's TPE. They evaluate every point on all sites, and
report their best one. FZooS reports the best point of its server, and the form for graphs the last mean point of a
ring. Noisy objectives are averaged over 20 fresh calls for each site. TPE is left out above ten parameters.

The preset was chosen on `tree`, `ridge` and `seir` with other seeds. The other objectives played no part in this.
"""

from __future__ import annotations

import argparse
import warnings
from collections.abc import Callable, Sequence
from statistics import median

import numpy as np
import optuna
from scipy.optimize import minimize

import fedsim
from benchmarks import black_box_objectives as objectives
from fedsim.problems.black_boxes.constraints import Box

N_SEEDS = 5
N_REPEATS = 20
RADIUS = 0.2  # of the rivals' first steps, as a share of the box
RIVALS = "cobyqa", "cma", "tpe"
TOPOLOGIES = {"fzoos": "server", "fzoos_gossip": "ring"}


def mean_over_sites(name: str, point: Sequence[float], rng: np.random.Generator) -> float:
    function = getattr(objectives, name)
    noise = (rng,) if name in objectives.NOISY else ()
    return float(np.mean([function(np.array(point, float), site, *noise) for site in range(objectives.SITES[name])]))


def true_value(name: str, point: Sequence[float]) -> float:
    rng = np.random.default_rng(12345)
    n_repeats = N_REPEATS if name in objectives.NOISY else 1
    return float(np.mean([mean_over_sites(name, point, rng) for _ in range(n_repeats)]))


def cobyqa(objective: Callable[[np.ndarray], float], dim: int, budget: int, seed: int) -> None:
    options = {"maxfev": budget, "initial_tr_radius": RADIUS}
    minimize(objective, np.full(dim, 0.5), method="COBYQA", bounds=[(0, 1)] * dim, options=options)


def cma_es(objective: Callable[[np.ndarray], float], dim: int, budget: int, seed: int) -> None:
    with warnings.catch_warnings(action="ignore"):
        import cma  # pyright: ignore[reportMissingImports]

    search = cma.CMAEvolutionStrategy(np.full(dim, 0.5), RADIUS, {"bounds": [0, 1], "seed": seed + 1, "verbose": -9})
    while search.countevals < budget:
        points = search.ask()
        search.tell(points, [objective(point) for point in points])


def points_in_cube(name: str, method: str, budgets: Sequence[int], seed: int) -> list[list[float]]:
    """Return the best point within each budget, of a rival that searches the same unit cube as fedsim."""
    rng = np.random.default_rng(seed)
    low, high, log, integer = map(np.array, zip(*objectives.SPACES[name].values(), strict=True))
    box = Box(low.astype(float), high.astype(float), log, integer)
    trials = []

    def objective(z: np.ndarray) -> float:
        point = box.to_user_units(z).tolist()
        trials.append((mean_over_sites(name, point, rng), point))
        return trials[-1][0]

    (cobyqa if method == "cobyqa" else cma_es)(objective, len(low), max(budgets), seed)
    return [min(trials[:budget])[1] for budget in budgets]


def points_of_tpe(name: str, method: str, budgets: Sequence[int], seed: int) -> list[list[float]]:
    rng = np.random.default_rng(seed)

    def objective(trial: optuna.Trial) -> float:
        point = []
        for key, (low, high, log, integer) in objectives.SPACES[name].items():
            suggest = trial.suggest_int if integer else trial.suggest_float
            point.append(suggest(key, low, high, log=log))
        return mean_over_sites(name, point, rng)

    study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=seed))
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
    parser.add_argument("--calls", nargs="+", type=int, default=[50, 200])
    parser.add_argument("--methods", nargs="+", choices=[*TOPOLOGIES, *RIVALS], default=[*TOPOLOGIES, *RIVALS])
    options = parser.parse_args()
    optuna.logging.set_verbosity(optuna.logging.ERROR)

    print(f"{'calls for each site':22}", *(f"{budget:>8}" for budget in options.calls))
    for name in options.objectives:
        for method in options.methods:
            if method == "tpe" and len(objectives.SPACES[name]) > 10:
                continue
            search = points_of_fedsim if method in TOPOLOGIES else points_of_tpe if method == "tpe" else points_in_cube
            n_seeds = 1 if method == "cobyqa" and name not in objectives.NOISY else N_SEEDS  # It is deterministic.
            points_by_seed = [search(name, method, options.calls, seed) for seed in range(n_seeds)]
            medians = [median(true_value(name, x) for x in points) for points in zip(*points_by_seed, strict=True)]
            print(f"{name:8} {method:13}", *(f"{value:8.4g}" for value in medians), flush=True)


if __name__ == "__main__":
    main()
