"""The numbers that the script of the page draws. All statistics are computed here, as for tables and figures."""

from __future__ import annotations

import base64
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.columns import CLOCKS, COSTS, MAIN, column_of
from fedsim.report.parts import text_of
from fedsim.report.sweeps import cell_runs, label_of, method_of
from fedsim.results.answer import Answer, View
from fedsim.results.comparison.choices import own_variants
from fedsim.results.comparison.curves import (
    EDGE,
    Spread,
    band,
    broke_off,
    final_value,
    is_maximised,
    is_positive,
    observed,
)
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.tables import texts
from fedsim.results.comparison.tuning import cell_value
from fedsim.results.figures.panel import is_spread_out, limits, visible_part
from fedsim.results.folder import CLIENTS
from fedsim.results.frames import Frames, read_frames
from fedsim.results.result import ENDED, Result, StudyResult

POINTS = 200  # largest number of points of a curve
ALL_POINTS = 20_000  # the same for one curve of every variant together
COLOURED = 8  # variants that readers can tell apart; the others are grey
DETAILED = 24  # variants with curves for all menus; the others only have the first curve
GRAPHS = 12  # variants whose frames are on the page
METRICS = 12  # entries of the menu of metrics
MOST_CLIENTS = 2000


@dataclass
class _Pool:
    """Lists of numbers in Base64. Equal lists, such as the rounds of all variants, are stored once."""

    lists: list[str] = field(default_factory=list)
    _places: dict[bytes, int] = field(default_factory=dict)

    def add(self, values: NDArray[np.floating]) -> int:
        """Store numbers as little-endian float64, and return their index in `lists`."""
        raw = np.asarray(values, "<f8").tobytes()
        if raw not in self._places:
            self._places[raw] = len(self.lists)
            self.lists.append(base64.b64encode(raw).decode())
        return self._places[raw]


def page_data(said: Answer, swept: StudyResult | None, select: dict[str, Any]) -> dict[str, Any]:
    """Return the data of the page.

    Args:
        said: the answer of the runs that the page shows.
        swept: the study whose cells are drawn against their parameters, if any.
        select: the selection of these cells, as in `study.json`.
    """
    runs = observed(said.result.runs)
    metrics, costs = _menus(said, runs) if runs else ([], [])
    columns = {name: _column([run for run in runs if run.has(name)], name) for name in (*metrics, *costs)}
    if runs:
        columns[said.metric]["higher"] = said.question.highest
    content = _Content(said, metrics, costs, columns, _looks(said))
    views = [content.view(view) for view in said.views]
    data: dict[str, Any] = {"metrics": metrics, "costs": costs, "columns": columns, "views": views}
    if said.question.budget is not None:
        data["budget"] = {"cost": said.cost, "amount": said.question.budget}
    tuning = _tuning(swept, select, said.question, content.looks) if swept else None
    return {**data, "tuning": tuning, "pool": content.pool.lists}


@dataclass
class _Content:
    """Collects the data of the views, within limits that keep the page small.

    Attributes:
        said: the answer that the page shows.
        metrics: the menu of metrics, beginning with that of the question.
        costs: the same for costs.
        columns: the label and the axis of each metric and cost.
        looks: the number of each method. Those below `COLOURED` have their own colour.
    """

    said: Answer
    metrics: list[str]
    costs: list[str]
    columns: dict[str, dict[str, Any]]
    looks: dict[str, int]
    pool: _Pool = field(default_factory=_Pool)
    graphs_left: int = GRAPHS

    def view(self, view: View) -> dict[str, Any]:
        """Return the data of a view. Only its first variants show their clients and their graph."""
        variants = []
        for place, (name, runs) in enumerate(view.lines.items()):
            variant = self._variant(view, name, place)
            variant["clients"] = _clients(runs, self.pool) if place < COLOURED else None
            variant["graph"] = self._take_graph(runs, place)
            variants.append(variant)
        return {"title": view.title, "level": view.level, "variants": variants}

    def _variant(self, view: View, name: str, place: int) -> dict[str, Any]:
        """Return the numbers and curves of a variant. A late one without a colour only has those of the question."""
        runs = view.lines[name]
        method = _look_key(name, runs)
        look = self.looks[method]
        is_detailed = place < DETAILED or look < COLOURED
        metrics = self.metrics if is_detailed else self.metrics[:1]
        costs = self.costs if is_detailed else self.costs[:1]
        numbers = _numbers(self.said, view, runs, metrics, costs)
        curves = {metric: self._curves_by_cost(runs, metric, costs) for metric in metrics}
        return {"name": name, "look": look, **numbers, "method": method, "curves": curves}

    def _curves_by_cost(self, runs: Sequence[Result], metric: str, costs: Sequence[str]) -> dict[str, Any]:
        """Return the curves of a metric, with a variant's share of the points that the page may have."""
        n_variants = sum(len(view.lines) for view in self.said.views)
        points = max(20, min(POINTS, ALL_POINTS // n_variants))
        return dict(_curves(runs, metric, costs, self.columns[metric]["log"], points, self.pool))

    def _take_graph(self, runs: Sequence[Result], place: int) -> dict[str, Any] | None:
        """Return the graph of the variant at this place in its view, or None. All views share the limit `GRAPHS`."""
        most_per_view = max(3, GRAPHS // len(self.said.views) // 2)
        if not self.graphs_left or place >= most_per_view:
            return None
        graph = _graph(runs, self.said.cost)
        if graph:
            self.graphs_left -= 1
        return graph


def _menus(said: Answer, runs: Sequence[Result]) -> tuple[list[str], list[str]]:
    """Return the metrics and the costs that the page offers, each beginning with that of the question."""
    recorded = dict.fromkeys(name for run in runs for name in run.columns)
    metrics = [*dict.fromkeys([said.metric, *_metrics(runs, [*recorded])])][:METRICS]

    def has_grown(run: Result, cost: str) -> bool:
        return run.has(cost) and run.column(cost)[-1] > run.column(cost)[0]

    growing_costs = [cost for cost in (*CLOCKS, *COSTS) if any(has_grown(run, cost) for run in runs)]
    costs = [*dict.fromkeys([said.cost, *growing_costs])]
    return metrics, costs


def _look_key(name: str, runs: Sequence[Result]) -> str:
    """Return the name under which a line has its colour. The cells of a tuning have that of their method."""
    return method_of(runs[0]) if runs[0].facts.get("is_tuning") else name.removesuffix(EDGE)


def _looks(said: Answer) -> dict[str, int]:
    """Return the number of each method's colour. Of many methods, the user's own and the best ones get colours."""
    lines = [(_look_key(name, runs), runs[0]) for view in said.views for name, runs in view.lines.items()]
    of_user = own_variants(said.result)[: COLOURED // 2]
    n_methods = len({name for name, _ in lines})
    if n_methods <= COLOURED:
        # Few methods keep the colours that they have in figures, which follow the order of the scenario.
        places = {id(run): k for k, run in enumerate(said.result.runs)}
        lines.sort(key=lambda line: places[id(line[1])])
    else:
        lines.sort(key=lambda line: line[1].variant not in of_user)
    methods = dict.fromkeys(name for name, _ in lines)
    return {name: look for look, name in enumerate(methods)}


def _metrics(runs: Sequence[Result], recorded: Sequence[str]) -> list[str]:
    """Return the metrics that change, the most informative first, without those of single nodes or experts."""
    names = [c for c in recorded if column_of(c).kind in ("metric", "budget") and not c.rpartition(".")[2].isdigit()]
    changing = [c for c in names if any(run.has(c) and len(set(run.column(c))) > 1 for run in runs)]
    return sorted(changing, key=lambda c: MAIN.index(c) if c in MAIN else len(MAIN))


def _column(runs: Sequence[Result], name: str) -> dict[str, Any]:
    """Return the label of a column, its direction, and the scale and limits of its axis."""
    column = column_of(name)
    facts = {"label": column.label, "higher": is_maximised(runs, name)}
    if column.kind not in ("metric", "budget"):
        return {**facts, "log": is_spread_out([run for run in runs if not broke_off(run)], name)}
    has_values = any(not np.isnan(run.column(name)).all() for run in runs)
    is_log = column.kind == "metric" and has_values and is_positive(runs, name)
    return {**facts, "log": is_log, "limits": limits(runs, name) if has_values else (None, None)}


def _numbers(said: Answer, view: View, runs: Sequence[Result], metrics: list[str], costs: list[str]) -> dict[str, Any]:
    """Return the cells of a variant's row for every choice in the menus."""

    def cell(spread: Spread) -> list[Any]:
        """Return the median as a number (None if it is missing or not finite), and the texts of the cell."""
        has_number = not isinstance(spread, str) and math.isfinite(spread[1])
        return [spread[1] if has_number else None, *texts(spread)]

    question = said.question
    cells = {"final": {name: cell(final_value(runs, name)) for name in (*metrics, *costs)}, "toLevel": {}}
    if view.level is not None:
        cells["toLevel"] = {c: cell(replace(question, cost=c, target=view.level).spread(runs)) for c in costs}
    if question.budget is not None:
        cells["atBudget"] = {name: cell(replace(question, metric=name).spread(runs)) for name in metrics}
    return cells


def _curves(
    runs: Sequence[Result], metric: str, costs: Sequence[str], is_log: bool, points: int, pool: _Pool
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield for each cost the line with its band, and the lines of runs that broke off."""

    def stored(*arrays: NDArray[np.float64]) -> list[int]:
        """Add evenly spaced points of these arrays to the pool, and return their numbers in it."""
        count = len(arrays[0])
        if count <= points:
            shown = slice(None)
        else:
            shown = np.linspace(0, count - 1, points).round().astype(int)
        return [pool.add(array[shown]) for array in arrays]

    for cost in costs:
        recorded_runs = [run for run in runs if run.has(metric) and run.has(cost)]
        line = band([run for run in recorded_runs if not broke_off(run)], metric, cost, is_log)
        broken = [stored(*visible_part(run, metric, cost)) for run in recorded_runs if broke_off(run)]
        yield cost, {"line": line and stored(*line), "broken": broken}


def _graph(runs: Sequence[Result], cost: str) -> dict[str, Any] | None:
    """Return the frames of a variant's first run that has some."""
    for run in runs:
        if frames := read_frames(run.folder):
            return _graph_of_run(run, frames, cost) if run.observations else None
    return None


def _graph_of_run(run: Result, frames: Frames, cost: str) -> dict[str, Any]:
    """Return the frames of a run for the page, with the clock and the cost that it shows for each."""
    arrays = {"places": frames.layout(), "edges": frames.edges, "errors": frames.log_error, "bytes": frames.bytes}
    packed = {name: base64.b64encode(array.astype("<f4").tobytes()).decode() for name, array in arrays.items()}
    metric_rows = np.minimum(frames.rows, run.observations - 1)
    if cost == "cluster_seconds":
        # On a cluster, the rounds and the time units of different methods are only comparable in seconds.
        clock, unit = run.column(cost)[metric_rows], "second"
    else:
        clock, unit = frames.clock, "round" if run.has("round") else "time"
    is_count = cost in COSTS and "seconds" not in cost
    shown_cost = cost if is_count else "communications"
    return packed | {
        "clock": clock.tolist(),
        "unit": unit,
        "cost": column_of(shown_cost).label,
        "spent": run.column(shown_cost)[metric_rows].tolist(),
        "names": frames.names.tolist(),
        "byzantine": frames.byzantine.tolist(),
        "span": [float(end) for end in frames.span()],
        "label": frames.label,
        "seed": run.seed,
    }


def _clients(runs: Sequence[Result], pool: _Pool) -> dict[str, Any] | None:
    """Return the final metrics of each client in a variant's first run. A privacy guarantee does not cover them."""
    run = next((run for run in runs if (run.folder / CLIENTS).exists() and not run.facts.get("privacy")), None)
    if run is None:
        return None
    stride = math.ceil(len(run.clients) / MOST_CLIENTS)
    frame = run.clients.iloc[::stride]
    metrics = {}
    for column in map(column_of, frame.columns.drop(["records", "tests"])):
        values = pool.add(frame[column.name].to_numpy(float))
        metrics[column.name] = {"label": column.label, "higher": is_maximised(runs, column.name), "values": values}
    names = {"names": [str(name) for name in frame.index], "records": frame["records"].tolist()}
    return {**names, "metrics": metrics, "seed": run.seed, "count": len(run.clients)}


def _tuning(
    swept: StudyResult, select: dict[str, Any], asked: Question, looks: dict[str, int]
) -> dict[str, Any] | None:
    """Return every cell that has a result, with its median over the seeds."""
    question = Question.stored(select) if select else Question(asked.metric, asked.highest)
    chosen = [(choice["variant"], choice.get("tuned", choice["cell"])) for choice in select.get("choices", ())]
    variants = cell_runs(swept)
    cells = []
    for place, (variant, groups) in enumerate(variants.items()):
        for trial, runs in enumerate(groups, 1):
            cell = runs[0].facts.get("cell")
            if not cell or not all(run.status in ENDED for run in runs):
                continue
            cells.append({
                "variant": variant,
                "method": method_of(runs[0]),
                "look": looks.get(method_of(runs[0]), place),
                "view": runs[0].facts.get("reported_as", {}).get("value", ""),
                "values": {key: v if type(v) in (int, float) else text_of(v) for key, v in cell.items()},
                "trial": trial,
                "value": cell_value(question, runs),
                "pruned": any(run.status == "pruned" for run in runs),
                "selected": (variant, cell) in chosen,
            })  # fmt: skip
    facts = {"label": label_of(question), "higher": question.sign < 0, "isSearch": bool(select.get("trials"))}
    return {**facts, "cells": cells} if cells else None
