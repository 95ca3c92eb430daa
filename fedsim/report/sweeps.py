"""The section on sweeps: the grid, failed cells, the selected cells, and optima at the edge of the grid."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.columns import MAIN, column_of, recorded_as
from fedsim.report.parts import Picture, Table, number, text_of
from fedsim.report.pictures import embedded
from fedsim.results.comparison.curves import EDGE, edge_notes, outcomes, tie_note, trained_by
from fedsim.results.figures.figure import COLOURS, MARKERS, as_label, panels, save
from fedsim.results.result import Result, StudyResult

if TYPE_CHECKING:
    from matplotlib.axes import Axes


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
    """

    metric: str
    highest: bool
    at: Any

    def value(self, run: Result) -> float:
        """Return the last value that was observed by then, or NaN if there is none."""
        if self.at == "end":
            return float(run.metrics[self.metric].iloc[-1])
        cost, amount = next(iter(self.at.items()))
        run.has(recorded_as(cost))  # This adds a count per node to the metrics.
        row = trained_by(run.metrics, recorded_as(cost), amount)
        return math.nan if row is None else float(run.metrics[self.metric].iloc[row])


def sensitivity(study: StudyResult, metric: str | None, highest: bool | None = None, at: Any = "end") -> list[Picture]:
    """Return a plot of the metric against each swept numerical key, with one line per variant."""
    runs = [run for run in study.runs if run.facts.get("cell") and len(run.metrics)]
    metric = metric or next((m for m in MAIN if any(m in run.metrics for run in runs)), None)
    swept = study.facts.get("sweep", {}).get("axes", {})
    keys = dict.fromkeys(key for own in swept.values() for key, values in own.items() if _numbers(values))
    if metric is None:
        return []
    question = Question(metric, column_of(metric).higher_is_better if highest is None else highest, at)
    found = [_against(swept, runs, key, question) for key in list(keys)[:4]]
    return [picture for picture in found if picture]


def _numbers(values: Sequence[Any] | dict[str, Any]) -> bool:
    if isinstance(values, dict):  # the range of a search
        return True
    return len(values) > 1 and all(isinstance(v, int | float) and not isinstance(v, bool) for v in values)


def _against(swept: dict[str, Any], runs: list[Result], key: str, question: Question) -> Picture | None:
    lines = {name: _line([r for r in runs if r.facts.get("of") in (name, None)], key, question) for name in swept}
    lines = {name: points for name, points in lines.items() if points}
    if not lines:
        return None
    words = [
        f"{name}: {', '.join(f'{number(y)} at {text_of(x)}' for x, y in points)}" for name, points in lines.items()
    ]
    title = f"{question.metric} {_when(question.at)}"
    start = max(float(run.metrics[question.metric].iloc[0]) for run in runs if question.metric in run.metrics)
    top = None if question.highest or not start > 0 else 10 * start
    caption = f"{title} against {key}: median over seeds, best over the other axes. Failed cells are not shown"
    caption += f"; values above {number(top)} (ten times the initial value) are outside the plot." if top else "."
    alt = f"{title} against {key}. {'; '.join(words)}."
    return embedded(lambda file: _draw(file, lines, (key, title), top), alt, caption)


def _line(runs: list[Result], key: str, question: Question) -> list[tuple[float, float]]:
    cells: dict[tuple[float, str], list[float]] = {}
    for run in runs:
        if key in run.facts["cell"] and run.status == "finished" and question.metric in run.metrics:
            place = float(run.facts["cell"][key]), repr(run.facts["cell"])
            cells.setdefault(place, []).append(question.value(run))
    values: dict[float, list[float]] = {}
    for (x, _), ends in cells.items():
        middle = float(np.median(ends))
        if math.isfinite(middle):
            values.setdefault(x, []).append(middle)
    return [(x, max(ys) if question.highest else min(ys)) for x, ys in sorted(values.items())]


def _draw(
    out: Path, lines: dict[str, list[tuple[float, float]]], titles: tuple[str, str], top: float | None
) -> list[Path]:
    with panels(1, 1, (3.9, 3.4)) as (figure, axes):
        axis = axes[0, 0]
        _points(axis, lines, top)
        axis.set_xlabel(titles[0])
        axis.set_ylabel(titles[1])
        figure.legend(loc="outside upper center", ncols=2, frameon=False)
        return save(figure, out)


def _points(axis: Axes, lines: dict[str, list[tuple[float, float]]], top: float | None) -> None:
    for index, (name, points) in enumerate(lines.items()):
        colour, mark = COLOURS[index % len(COLOURS)], MARKERS[index % len(MARKERS)]
        axis.plot(*zip(*points, strict=True), color=colour, marker=mark, markersize=4, label=as_label(name))
    xs, ys = zip(*(point for points in lines.values() for point in points), strict=True)
    if min(xs) > 0 and max(xs) >= 10 * min(xs):
        axis.set_xscale("log")
    if min(ys) > 0 and max(ys) >= 10 * min(ys):
        axis.set_yscale("log")
    if top is not None and min(ys) < top < max(ys):
        shown = [y for y in ys if y <= top]
        axis.set_ylim(min(shown) / 2 if min(shown) > 0 else min(shown), top)
    axis.grid(True, which="major", alpha=0.25, linewidth=0.6)
    axis.spines[["top", "right"]].set_visible(False)
