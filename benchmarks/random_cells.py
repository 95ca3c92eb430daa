"""Challenges the tuned values of a method with random cells. It shares no code with the open search.

Half of the cells are up to 256 times larger or smaller than the selected one in each number, and half up to 4 times.
The best ones then meet the selected cell on new seeds, so that luck counts for neither side.
"""

import math
from statistics import median_low
from typing import Any

import numpy as np

import fedsim
from benchmarks.baselines import moved
from fedsim.runtime.build import prepare
from fedsim.runtime.observing.gauge import observations
from fedsim.scenario.load import Study, load_study

OCTAVES = (8.0, 2.0)
N_FINALISTS = 3
NEW_SEEDS = range(1000, 1005)
HOPELESS_GROWTH = 1e12

Cell = dict[str, Any]


def challenge(study: Study, method: str, selected: Cell, n_cells: int) -> tuple[float, Cell]:
    """Return the share by which a random cell lowers the cost to the target, or else the error, and this cell."""
    select = study.select
    assert select
    assert not select.highest
    metric = select.compared_metric
    source: dict[str, Any] = {
        **study.source,
        "overrides": {"baselines": [method] if method in study.baselines["kinds"] else []},
    }
    source["survey"] = {"scales": source["survey"]["scales"]}
    objects: dict[str, Any] = {}

    def score(cell: Cell, seed: int, cap: float = math.inf) -> tuple[float, float]:
        """Return the cost to the target, which is infinite without one, and the last error."""
        errors = []
        try:
            run = prepare(load_study(**source, cells={method: [cell]}, tuning_seeds=[seed]).tuning[0], objects)
            for row in observations(run, run.runner()):
                if row[metric] is None:
                    continue
                errors.append(row[metric])
                cost = row[str(select.cost)] if select.goal else 0
                if select.goal and errors[-1] <= select.goal.value:
                    return cost, errors[-1]
                if cost > cap or errors[-1] > HOPELESS_GROWTH * errors[0]:
                    break
        except fedsim.FedsimError:
            return math.inf, math.inf
        return math.inf, errors[-1]

    random = np.random.default_rng(0)
    cells = []
    for number in range(n_cells):
        cell = {}
        for key, axis in study.axes[method].items():
            if isinstance(axis, fedsim.Around):
                cell[key] = moved(axis, selected[key] or axis.start, OCTAVES[number % 2] * random.uniform(-1, 1))
            elif isinstance(axis, tuple):
                cell[key] = axis[random.integers(len(axis))]
        cells.append(cell)
    tuning_seed = study.tuning[0].seed
    cost_to_beat, _ = score(selected, tuning_seed)
    finalists = [selected, *sorted(cells, key=lambda cell: score(cell, tuning_seed, cost_to_beat))[:N_FINALISTS]]

    medians = [median_low(score(cell, seed) for seed in NEW_SEEDS) for cell in finalists]
    (cost, error), (best_cost, best_error) = medians[0], min(medians)
    ratio = best_cost / cost if best_cost < math.inf else best_error / error
    return round(1 - ratio, 3), finalists[medians.index(min(medians))]
