"""Counts the queries of SciPy's COBYQA on `suite/query-time`: `python -m benchmarks.central_solver`.

The solver runs at the server, and pays one query of each client for a value of their mean. It needs SciPy 1.14.
"""

import math
from statistics import median

import numpy as np
import torch
from scipy.optimize import OptimizeResult, minimize

from fedsim.problems.black_boxes.base import BlackBox
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study

RADII = (0.05, 0.1, 0.2, 0.4)  # of the first trust region
MOST_VALUES = 200


def queries_to_target(problem: BlackBox, target: float, radius: float, seed: int) -> float:
    """Return the queries after which the solver's best point has this suboptimality, or infinity."""
    nodes = np.arange(problem.n)
    random = np.random.default_rng(seed)

    def exact(x: np.ndarray) -> float:
        return float(problem.loss(torch.tensor(x)[None], nodes).mean())

    def noisy(x: np.ndarray) -> float:
        return exact(x) + random.normal(0, problem.noise, problem.n).mean()

    goal = exact(np.asarray(problem.optimum())) + target

    def stop_at_goal(intermediate_result: OptimizeResult) -> None:
        if exact(intermediate_result.x) <= goal:
            raise StopIteration

    start = problem.start(nodes)[0].numpy()
    options = {"initial_tr_radius": radius, "maxfev": MOST_VALUES}
    bounds = [(0, 1)] * problem.dim
    result = minimize(noisy, start, method="COBYQA", bounds=bounds, callback=stop_at_goal, options=options)
    return problem.n * result.nfev if exact(result.x) <= goal else math.inf


def main() -> None:
    study = load_study("suite/query-time")
    problem = prepare(study.runs[0]).problem
    assert isinstance(problem, BlackBox)
    assert study.select
    assert study.select.goal
    target = study.select.goal.value
    tuning = study.tunings[0]

    def queries(radius: float, seeds: tuple[int, ...]) -> float:
        return median(queries_to_target(problem, target, radius, seed) for seed in seeds)

    radius = min(RADII, key=lambda radius: queries(radius, tuning.seeds))
    print(f"COBYQA with the radius {radius}: {queries(radius, tuning.reported)} queries to the suboptimality {target}")


if __name__ == "__main__":
    main()
