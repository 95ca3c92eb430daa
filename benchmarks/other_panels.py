"""Lets a method try its own tuned values from the other panels of a task.

A search can settle in a poor valley without any sign of it. The other panels have searched similar problems.
"""

import math
from statistics import median_low
from typing import Any

from benchmarks.random_cells import DECIDING_SEEDS, NEW_SEEDS, Cell, Score, gain, score
from fedsim.scenario.load import load_study


def better_offer(
    panel: dict[str, Any], method: str, selected: Cell, offers: list[Cell], least_gain: float
) -> Cell | None:
    """Return the best offer if it gains this share on both sets of new seeds. `panel` is a task with one panel."""
    variants = {name: variant for name, variant in panel.get("variants", {}).items() if name == method} or None
    objects: dict[str, Any] = {}

    def median_score(cell: Cell, seeds: range, cap: float = math.inf) -> Score:
        study = load_study(panel | {"variants": variants, "baselines": {"tuned": {method: cell}}, "seeds": [*seeds]})
        assert len(study.runs) == len(seeds)
        return median_low(score(study, run, objects, cap) for run in study.runs)

    offers = [offer for offer in offers if offer != selected]
    if not offers:
        return None
    for seeds in (NEW_SEEDS, DECIDING_SEEDS):
        own = median_score(selected, seeds)
        scores = [median_score(offer, seeds, (1 - least_gain) * own.cost) for offer in offers]
        if gain(own, min(own, *scores)) <= least_gain:
            return None
        offers = [offers[scores.index(min(scores))]]
    return offers[0]
