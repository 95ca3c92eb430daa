"""Challenges the tuned values of a method with random cells. It shares no code with the open search.

Half of the cells are up to 256 times larger or smaller than the selected one in each number, and half up to 4 times.
The best ones then meet the selected cell on new seeds, so that luck counts for neither side.
"""

import math
from statistics import median_low
from typing import Any, NamedTuple

import numpy as np

import fedsim
from benchmarks.baselines import moved
from fedsim.runtime.build import prepare
from fedsim.runtime.observing.gauge import observations
from fedsim.scenario.load import Study, load_study
from fedsim.scenario.scenario import Scenario

OCTAVES = (8.0, 2.0)
N_FINALISTS = 3
NEW_SEEDS = range(1000, 1005)
HOPELESS_GROWTH = 1e12

Cell = dict[str, Any]


class Score(NamedTuple):
    """The cost to the target, which is infinite without one, and the last error."""

    cost: float = math.inf
    error: float = math.inf


def score(study: Study, run: Scenario, objects: dict[str, Any], cap: float = math.inf) -> Score:
    """Compute a run without a folder, until it reaches the study's target or its cost exceeds `cap`."""
    select = study.select
    assert select
    assert not select.highest
    metric = select.compared_metric
    errors = []
    try:
        prepared = prepare(run, objects)
        for row in observations(prepared, prepared.runner()):
            if row[metric] is None:
                continue
            errors.append(row[metric])
            cost = row[str(select.cost)] if select.goal else 0
            if select.goal and errors[-1] <= select.goal.value:
                return Score(cost, errors[-1])
            if cost > cap or errors[-1] > HOPELESS_GROWTH * errors[0]:
                break
    except fedsim.FedsimError:
        return Score()
    return Score(error=errors[-1])


def gain(own: Score, best: Score) -> float:
    """Return the share by which the best score lowers the cost to the target, or else the error."""
    if best == own:  # Also if both have failed.
        return 0.0
    return 1 - (best.cost / own.cost if best.cost < math.inf else best.error / own.error)


def challenge(study: Study, method: str, selected: Cell, n_cells: int) -> tuple[float, Cell]:
    """Return the gain of the best random cell, and this cell."""
    source: dict[str, Any] = {
        **study.source,
        "overrides": {"baselines": [method] if method in study.baselines["kinds"] else []},
    }
    source["survey"] = {"scales": source["survey"]["scales"]}
    of_method = load_study(**source)
    objects: dict[str, Any] = {}

    def score_of(cell: Cell, seed: int, cap: float = math.inf) -> Score:
        runs = of_method.trials_of(method, [cell], [seed])
        return score(study, runs[0], objects, cap) if runs else Score()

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
    cost_to_beat, _ = score_of(selected, tuning_seed)
    finalists = [selected, *sorted(cells, key=lambda cell: score_of(cell, tuning_seed, cost_to_beat))[:N_FINALISTS]]

    medians = [median_low(score_of(cell, seed) for seed in NEW_SEEDS) for cell in finalists]
    return round(gain(medians[0], min(medians)), 3), finalists[medians.index(min(medians))]
