"""The section on sweeps: the grid, failed cells, the selected cells, and optima at the edge of the grid."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from fedsim.columns import column_of, recorded_as
from fedsim.report.parts import Table, text_of
from fedsim.results.comparison.curves import EDGE, broke_off, edge_notes, outcomes, reached_at, tie_note, trained_by
from fedsim.results.result import Result, StudyResult


def axes(study: StudyResult) -> Table | None:
    """Return a table of the swept values, the number of cells and the status of the runs, for each variant."""
    swept = study.facts.get("sweep", {}).get("axes", {})
    if not swept:
        return None
    keys = list(dict.fromkeys(key for own in swept.values() for key in own))
    rows = []
    for variant, own in swept.items():
        # Runs of a variant without axes have no entry `of`, and that of a study without variants is None.
        runs = [run for run in study.runs if run.facts.get("of", run.variant) in (variant, None)]
        cells = len({repr(run.facts.get("cell")) for run in runs})
        rows.append([variant, *(text_of(own.get(key)) for key in keys), str(cells), outcomes(runs) or "none"])
    return Table("The grid", ["variant", *keys, "cells", "runs"], rows)


def choices(study: StudyResult) -> tuple[Table | None, list[str]]:
    """Return a table of the cell selected for each variant, and lines about the criterion and its limits."""
    select = study.facts.get("select")
    if not select:
        return None, []
    picked = select.get("choices", [])
    seeds = ", ".join(map(str, select["seeds"]))
    way = f"the {select['best']} {select['metric']} {_when(select['at'])}"
    if select.get("to"):
        way = f"the fewest {select['cost']} to {select['to']}"
    lines = [
        f"For each variant, the cell with {way} (median over seeds) was selected. Only the tuning seeds {seeds} were"
        " used; the results above come from other seeds."
    ]
    counts = {choice["cells"] for choice in picked}
    if len(counts) > 1 or select.get("unequal"):
        lines.append(f"Variants had different numbers of cells. Reason: {select.get('unequal') or 'not given'}")
    lines += [*edge_notes(study), *(line for c in picked if (line := tie_note(c)))]
    if not picked:
        return None, [*lines, "No cell has been selected yet, because the tuning has not finished."]
    rows = [
        [
            c["variant"] + (EDGE if c["edges"] else ""),
            text_of(c["cell"]),
            f"{c.get('judged', select['metric'])}: {text_of(float(c['value']))}",
            str(c["cells"]),
            str(c["failed"]),
            "; ".join(c["edges"]) or "no",
        ]
        for c in picked
    ]
    columns = ["variant", "cell", "value on tuning seeds", "cells", "failed runs", "at the edge"]
    return Table("Selected cells", columns, rows), lines


def _when(at: Any) -> str:
    return "at the end" if at == "end" else " and ".join(f"at {text_of(amount)} {cost}" for cost, amount in at.items())


@dataclass(frozen=True)
class Question:
    """The value of a cell that is plotted.

    Attributes:
        metric: name of the metric.
        highest: whether higher values are better.
        at: `end`, or the cost at which the metric is read.
        goal: a cost and a level of the metric, if the cost to reach this level is plotted instead.
    """

    metric: str
    highest: bool
    at: Any
    goal: tuple[str, float] | None = None

    @classmethod
    def of(cls, select: dict[str, Any], metric: str) -> Question:
        """Return the question of a selection, as in `study.json`. Without one, it is the final value of `metric`."""
        if not select:
            return cls(metric, column_of(metric).higher_is_better, "end")
        if select.get("to"):
            return cls(select["metric"], False, "end", (recorded_as(select["cost"]), float(select["to"].split("=")[1])))
        return cls(select["metric"], select["best"] == "highest", select["at"])

    @property
    def label(self) -> str:
        """The value in words."""
        if self.goal:
            return f"{column_of(self.goal[0]).label} to {self.metric} = {self.goal[1]:g}"
        return f"{column_of(self.metric).label} {_when(self.at)}"

    def value(self, run: Result) -> float:
        """Return the last value that was observed by then, or NaN if there is none."""
        if broke_off(run) or not run.has(self.metric):
            return math.nan
        if self.goal:
            reached = run.has(self.goal[0]) and reached_at(run, self.goal[0], self.metric, self.goal[1])
            return math.nan if reached is None else float(reached)
        if self.at == "end":
            return float(run.column(self.metric)[-1])
        cost, amount = next(iter(self.at.items()))
        row = trained_by(run.metrics, recorded_as(cost), amount) if run.has(recorded_as(cost)) else None
        return math.nan if row is None else float(run.column(self.metric)[row])

    def median(self, runs: Sequence[Result]) -> float:
        """Return the median over runs. A run without a value counts as the worst one."""
        worst = -math.inf if self.highest else math.inf
        return statistics.median(worst if math.isnan(value) else value for value in map(self.value, runs))
