"""Lets private methods try each other's tuned values.

They contain each other: DIFF2 with the period 1 is private SGD, apart from its tracking. A lead would be false
if only one of their searches had found a distant valley, such as that of very large decaying steps.
"""

import math
from functools import partial
from statistics import median
from typing import Any

import fedsim
from benchmarks.random_cells import DECIDING_SEEDS, NEW_SEEDS, Cell
from fedsim.results.result import StudyResult
from fedsim.runtime.build import prepare
from fedsim.runtime.observing.gauge import observations
from fedsim.scenario.load import load_study

WITHOUT_DIFFERENCES = {"algorithm.restart_period": 1}


def better_cells(study: StudyResult, least_gain: float) -> dict[str, Cell]:
    """Return the variants with one tuning whose final error a rival's values lower by this share, on new seeds."""
    source, select = study.facts["source"], study.facts["select"]
    axes = load_study(**source).axes
    objects: dict[str, Any] = {}

    def error(variant: str, cell: Cell, seeds: range = NEW_SEEDS) -> float:
        errors = []
        try:
            for run in load_study(**source, cells={variant: [cell]}, tuning_seeds=seeds).tuning:
                prepared = prepare(run, objects)
                *_, last = observations(prepared, prepared.runner())
                errors.append(last[select["metric"]])
        except fedsim.Diverged:
            return math.inf
        return median(errors)

    better = {}
    for choice in (each for each in select["choices"] if "per_seed" not in each):
        variant, selected = choice["variant"], choice["cell"]
        lists = {key: axis for key, axis in axes[variant].items() if isinstance(axis, tuple)}
        offers = [selected | WITHOUT_DIFFERENCES | rival["cell"] for rival in select["choices"] if rival is not choice]
        offers = [offer for offer in offers if all(offer[key] in axis for key, axis in lists.items())]
        offers = [{key: offer[key] for key in selected} for offer in offers]
        best = min([selected, *offers], key=partial(error, variant)) if offers else selected
        if best is selected:
            continue
        if error(variant, best, DECIDING_SEEDS) < (1 - least_gain) * error(variant, selected, DECIDING_SEEDS):
            better[variant] = best
            print(f"{variant} takes values from rivals: {best}", flush=True)
    return better
