"""Lets a method try values that other searches have found: its own in other panels, and those of private rivals.

A search can settle in a poor valley without any sign of it. A lead would be false if only one method's search had
found a distant valley, such as that of very large decaying steps.
"""

import math
from collections.abc import Mapping
from statistics import median_low
from typing import Any

from benchmarks.random_cells import DECIDING_SEEDS, NEW_SEEDS, Cell, Score, gain, score
from fedsim.scenario.load import load_study

# Private methods contain each other: DIFF2 with the period 1 is private SGD, apart from its tracking.
WITHOUT_DIFFERENCES = {"algorithm.restart_period": 1}


def offers_of_rivals(selected: Cell, axes: Mapping[str, Any], rivals: list[Cell]) -> list[Cell]:
    """Translate the cells of private rivals into a method's own keys, unless one of its lists lacks their value."""
    lists = {key: axis for key, axis in axes.items() if isinstance(axis, tuple)}
    offers = [selected | WITHOUT_DIFFERENCES | rival for rival in rivals]
    offers = [offer for offer in offers if all(offer[key] in axis for key, axis in lists.items())]
    return [{key: offer[key] for key in selected} for offer in offers]


def better_offer(
    panel: dict[str, Any], method: str, selected: Cell, offers: list[Cell], least_gains: tuple[float, float]
) -> Cell | None:
    """Return the best offer if it gains these shares on the two sets of new seeds. `panel` is a task with one panel."""
    variants = {name: variant for name, variant in panel.get("variants", {}).items() if name == method} or None
    objects: dict[str, Any] = {}

    def median_score(cell: Cell, seeds: range, cap: float = math.inf) -> Score:
        study = load_study(panel | {"variants": variants, "baselines": {"tuned": {method: cell}}, "seeds": [*seeds]})
        assert len(study.runs) == len(seeds)
        return median_low(score(study, run, objects, cap) for run in study.runs)

    offers = [offer for offer in offers if offer != selected]
    if not offers:
        return None
    for seeds, least_gain in zip((NEW_SEEDS, DECIDING_SEEDS), least_gains, strict=True):
        own = median_score(selected, seeds)
        scores = [median_score(offer, seeds, (1 - least_gain) * own.cost) for offer in offers]
        if gain(own, min(own, *scores)) <= least_gain:
            return None
        offers = [offers[scores.index(min(scores))]]
    print(f"{method} {panel.get('report', '')} takes {offers[0]}", flush=True)
    return offers[0]
