"""The numbers that the script of the page draws. All statistics are computed here, as for tables and figures."""

from __future__ import annotations

import base64
import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.columns import CLOCKS, COSTS, MAIN, column_of
from fedsim.report.parts import setting_text
from fedsim.report.sweeps import cell_runs, label_of, method_of
from fedsim.results.answer import Answer, View
from fedsim.results.comparison.choices import variants_of_user
from fedsim.results.comparison.curves import (
    Quartiles,
    Spread,
    band,
    broke_off,
    final_quartiles,
    has_log_axis,
    is_maximised,
    observed,
    without_edge_mark,
)
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.tables import texts
from fedsim.results.comparison.tuning import cell_value
from fedsim.results.figures.panel import default_limits, is_spread_out, visible_part
from fedsim.results.folder import CLIENTS
from fedsim.results.frames import Frames, read_frames
from fedsim.results.result import ENDED_STATUSES, Result, StudyResult

MAX_CURVE_POINTS = 200  # largest number of points of a curve
_MIN_CURVE_POINTS = 20  # points that a curve may have, however many variants share `ALL_POINTS`
ALL_POINTS = 20_000  # points that the variants share, for each pair of a metric and a cost
N_COLOURS = 8  # variants that readers can tell apart; the others are grey
MAX_DETAILED_VARIANTS = 24  # variants with curves for all menus; the others only have the first curve
MAX_GRAPHS = 12  # variants whose frames are on the page
MAX_METRICS = 12  # entries of the menu of metrics
MOST_CLIENTS = 2000


@dataclass
class _ArrayPool:
    """Lists of numbers in Base64. Equal lists, such as the rounds of all variants, are stored once."""

    lists: list[str] = field(default_factory=list)
    _index_by_content: dict[bytes, int] = field(default_factory=dict)

    def add(self, values: NDArray[np.floating]) -> int:
        """Store numbers as little-endian float64, and return their index in `lists`."""
        raw = np.asarray(values, "<f8").tobytes()
        if raw not in self._index_by_content:
            self._index_by_content[raw] = len(self.lists)
            self.lists.append(base64.b64encode(raw).decode())
        return self._index_by_content[raw]


def page_data(answer: Answer, swept: StudyResult | None, select: dict[str, Any]) -> dict[str, Any]:
    """Return the data that the script of the page draws: menus, curves, and the results of a tuning.

    Long arrays are stored once in the list "pool", and the other entries refer to them by index.

    Args:
        answer: the comparison of the runs that the page shows, with its question and its panels (views).
        swept: the study of a sweep, if any. The page plots its results against the swept parameters.
        select: the selection of the best parameters, as in `study.json`.
    """
    runs = observed(answer.result.runs)
    metrics, costs = _menus(answer, runs) if runs else ([], [])
    columns = _axis_facts_by_column(answer, runs, names=[*metrics, *costs])
    colour_numbers = _colour_numbers(answer)
    content = _Content(answer, metrics, costs, columns, colour_numbers)
    views = [content.add_view(view) for view in answer.views]
    data: dict[str, Any] = {"metrics": metrics, "costs": costs, "columns": columns, "views": views}
    if answer.question.budget is not None:
        data["budget"] = {"cost": answer.cost, "amount": answer.question.budget}
    tuning = _tuning_data(swept, select, answer.question, colour_numbers) if swept else None
    return {**data, "tuning": tuning, "pool": content.pool.lists}


@dataclass
class _Content:
    """Collects the data of the views, within limits that keep the page small.

    Attributes:
        answer: the answer that the page shows.
        metrics: the menu of metrics, beginning with that of the question.
        costs: the same for costs.
        columns: the label and the axis of each metric and cost.
        colour_number_by_method: the number of each method. Those below `N_COLOURS` have their own colour.
    """

    answer: Answer
    metrics: list[str]
    costs: list[str]
    columns: dict[str, dict[str, Any]]
    colour_number_by_method: dict[str, int]
    pool: _ArrayPool = field(default_factory=_ArrayPool)
    graphs_left: int = MAX_GRAPHS

    def add_view(self, view: View) -> dict[str, Any]:
        """Add the arrays of a panel to the pool, and return its title and the numbers and curves of each variant.

        To keep the page small, only the first variants get the metrics of their clients and a drawing of their graph.
        """
        variants = []
        for place, (name, runs) in enumerate(view.lines.items()):
            variant = self._variant(view, name, place)
            shows_clients = place < N_COLOURS  # as many variants as there are colours
            variant["clients"] = _client_data(runs, self.pool) if shows_clients else None
            variant["graph"] = self._take_graph(runs, place)
            variants.append(variant)
        return {"title": view.title, "level": view.level, "variants": variants}

    def _variant(self, view: View, name: str, place: int) -> dict[str, Any]:
        """Return the numbers and curves of a variant, which has this `place` in the ranking of its panel (`view`).

        To keep the page small, a variant that is ranked low and drawn in grey only gets the main metric and the main
        cost, which come first in their menus.
        """
        runs = view.lines[name]
        method = _method_of_curve(name, runs)
        colour_number = self.colour_number_by_method[method]
        has_own_colour = colour_number < N_COLOURS
        is_detailed = place < MAX_DETAILED_VARIANTS or has_own_colour
        metrics = self.metrics if is_detailed else self.metrics[:1]
        costs = self.costs if is_detailed else self.costs[:1]
        numbers = _table_row(self.answer, view, runs, metrics, costs)
        curves = {metric: self._curves_by_cost(runs, metric, costs) for metric in metrics}
        return {"name": name, "look": colour_number, **numbers, "method": method, "curves": curves}

    def _curves_by_cost(self, runs: Sequence[Result], metric: str, costs: Sequence[str]) -> dict[str, Any]:
        """Return a variant's curves of one metric against each cost. The more variants, the fewer points each has."""
        n_variants = sum(len(view.lines) for view in self.answer.views)
        max_points = max(_MIN_CURVE_POINTS, min(MAX_CURVE_POINTS, ALL_POINTS // n_variants))
        is_log = self.columns[metric]["log"]
        return {cost: _store_curves(runs, metric, cost, is_log, max_points, self.pool) for cost in costs}

    def _take_graph(self, runs: Sequence[Result], place: int) -> dict[str, Any] | None:
        """Return the animated graph of a variant, and count it in `graphs_left`.

        Only the best variants get a graph, to keep the page small. `place` is the variant's rank in its panel, from 0.
        The result is None for the other variants, and for one without recorded frames.
        """
        # A panel may use half of its equal share of `MAX_GRAPHS`, or three graphs if that is more.
        equal_share_of_panel = MAX_GRAPHS // len(self.answer.views)
        max_graphs_of_panel = max(3, equal_share_of_panel // 2)
        if not self.graphs_left or place >= max_graphs_of_panel:
            return None
        graph = _animation_data(runs, self.answer.cost)
        if graph:
            self.graphs_left -= 1
        return graph


def _axis_facts_by_column(answer: Answer, runs: Sequence[Result], names: list[str]) -> dict[str, dict[str, Any]]:
    """Return the label, the direction and the axis of each metric and cost in `names`."""
    columns = {name: _axis_facts([run for run in runs if run.has(name)], name) for name in names}
    if runs:
        # For the main metric, the question overrides the default direction.
        columns[answer.metric]["higher"] = answer.question.highest
    return columns


def _menus(answer: Answer, runs: Sequence[Result]) -> tuple[list[str], list[str]]:
    """Return the metrics and the costs that the page offers, each beginning with that of the question."""
    recorded = list(dict.fromkeys(name for run in runs for name in run.columns))
    metrics = list(dict.fromkeys([answer.metric, *_changing_metrics(runs, recorded)]))

    def has_grown(run: Result, cost: str) -> bool:
        return run.has(cost) and run.column(cost)[-1] > run.column(cost)[0]

    growing_costs = [cost for cost in (*CLOCKS, *COSTS) if any(has_grown(run, cost) for run in runs)]
    costs = list(dict.fromkeys([answer.cost, *growing_costs]))
    return metrics[:MAX_METRICS], costs


def _method_of_curve(name: str, runs: Sequence[Result]) -> str:
    """Return the method to which a variant's curve belongs. Curves of the same method have the same colour.

    In a tuning, all parameter values of a method share the method's name. Otherwise, each variant counts as a method.
    Its `name` is returned without the dagger that refers to a footnote.
    """
    return method_of(runs[0]) if runs[0].facts.get("is_tuning") else without_edge_mark(name)


class _Curve(NamedTuple):
    """A curve of the page, by the method whose colour it has, and by the first of its runs."""

    method: str
    first_run: Result


def _colour_numbers(answer: Answer) -> dict[str, int]:
    """Number the methods from 0. The first `N_COLOURS` get a colour of their own, and the others are grey."""
    curves = []
    for view in answer.views:
        curves += [_Curve(_method_of_curve(name, runs), runs[0]) for name, runs in view.lines.items()]
    n_methods = len({curve.method for curve in curves})
    if n_methods <= N_COLOURS:
        ordered_methods = _in_scenario_order(curves, answer.result)
    else:
        # The colours do not suffice, so they go to the user's methods and then to the first curves. These are the
        # best ones, since the curves of a view are sorted by their results.
        ordered_methods = _own_methods_first(curves, answer.result)
    distinct_methods = dict.fromkeys(ordered_methods)
    return {method: number for number, method in enumerate(distinct_methods)}


def _in_scenario_order(curves: list[_Curve], result: Result | StudyResult) -> list[str]:
    """Return the methods of the curves in the scenario's order, which the colours of figures follow too."""
    place_by_run_id = {id(run): place for place, run in enumerate(result.runs)}
    ordered = sorted(curves, key=lambda curve: place_by_run_id[id(curve.first_run)])
    return [curve.method for curve in ordered]


def _own_methods_first(curves: list[_Curve], result: Result | StudyResult) -> list[str]:
    """Return the methods of the curves, with the user's methods moved in front of the baselines.

    At most `N_COLOURS // 2` of the user's variants are moved, which leaves colours for the baselines.
    """
    of_user = variants_of_user(result)[: N_COLOURS // 2]
    own_methods = [method for method, run in curves if run.variant in of_user]
    other_methods = [method for method, run in curves if run.variant not in of_user]
    return own_methods + other_methods


def _changing_metrics(runs: Sequence[Result], recorded: Sequence[str]) -> list[str]:
    """Return the `recorded` metrics that change during some run, without those of single nodes or experts.

    The metrics in `MAIN` come first, in that order. A privacy budget counts as a metric.
    """
    changing = []
    for name in recorded:
        is_of_one_node_or_expert = name.rpartition(".")[2].isdigit()  # The name ends with a number, as in `NAME.0.3`.
        if column_of(name).kind not in ("metric", "budget") or is_of_one_node_or_expert:
            continue
        if any(run.has(name) and len(set(run.column(name))) > 1 for run in runs):
            changing.append(name)
    return sorted(changing, key=lambda name: MAIN.index(name) if name in MAIN else len(MAIN))


def _axis_facts(runs: Sequence[Result], name: str) -> dict[str, Any]:
    """Return the label of a column, whether higher is better, and whether its axis is logarithmic.

    Metrics and privacy budgets are drawn on the vertical axis, and also get its limits. Costs are drawn horizontally.
    """
    column = column_of(name)
    facts = {"label": column.label, "higher": is_maximised(runs, name)}
    is_cost = column.kind not in ("metric", "budget")
    if is_cost:
        intact_runs = [run for run in runs if not broke_off(run)]
        return {**facts, "log": is_spread_out(intact_runs, name)}
    has_values = any(not np.isnan(run.column(name)).all() for run in runs)
    is_log = column.kind == "metric" and has_values and has_log_axis(runs, name)
    limits = default_limits(runs, name) if has_values else (None, None)
    return {**facts, "log": is_log, "limits": limits}


def _table_row(
    answer: Answer, view: View, runs: Sequence[Result], metrics: list[str], costs: list[str]
) -> dict[str, Any]:
    """Return the cells of a variant's row in the table, for every choice in the menus.

    "final" has the values at the end of the runs. "toLevel" has the costs until the main metric reaches the target
    `view.level`, if there is one. "atBudget" has the metrics at the question's budget, if there is one. A view never
    has both a target and a budget.
    """
    question = answer.question
    final_values = {name: _table_cell(final_quartiles(runs, name)) for name in (*metrics, *costs)}
    cells = {"final": final_values, "toLevel": {}}
    if view.level is not None:
        cells["toLevel"] = {cost: _cost_to_target_cell(question, runs, cost, target=view.level) for cost in costs}
    if question.budget is not None:
        cells["atBudget"] = {metric: _metric_at_budget_cell(question, runs, metric) for metric in metrics}
    return cells


def _cost_to_target_cell(question: Question, runs: Sequence[Result], cost: str, target: float) -> list[Any]:
    """Return the cell that says how much of `cost` the runs need until the question's metric reaches `target`."""
    cost_to_target = replace(question, cost=cost, target=target)
    return _table_cell(cost_to_target.spread(runs))


def _metric_at_budget_cell(question: Question, runs: Sequence[Result], metric: str) -> list[Any]:
    """Return the cell with the value of `metric` that the runs have when they have spent the question's budget."""
    metric_at_budget = replace(question, metric=metric)
    return _table_cell(metric_at_budget.spread(runs))


def _table_cell(spread: Spread) -> list[Any]:
    """Return the median, its text and the text of the quartiles. A missing or non-finite median is None."""
    median = spread.median if isinstance(spread, Quartiles) and math.isfinite(spread.median) else None
    median_text, quartiles_text = texts(spread)
    return [median, median_text, quartiles_text]


def _store_curves(
    runs: Sequence[Result], metric: str, cost: str, is_log: bool, max_points: int, pool: _ArrayPool
) -> dict[str, Any]:
    """Store the curves of a metric against a cost in `pool`. Return each curve as the indices of its arrays there.

    - "line" has the costs, lower ends, medians and upper ends of the band over the runs, or None if it has no values.
    - "broken" has a separate curve for each run that diverged, failed or was killed. The band leaves these runs out.
    """
    recorded_runs = [run for run in runs if run.has(metric) and run.has(cost)]
    intact_runs = [run for run in recorded_runs if not broke_off(run)]
    broken_runs = [run for run in recorded_runs if broke_off(run)]
    band_arrays = band(intact_runs, metric, cost, is_log)
    broken_curves = [_store_thinned(visible_part(run, metric, cost), max_points, pool) for run in broken_runs]
    line = None if band_arrays is None else _store_thinned(band_arrays, max_points, pool)
    return {"line": line, "broken": broken_curves}


def _store_thinned(arrays: Sequence[NDArray[np.float64]], max_points: int, pool: _ArrayPool) -> list[int]:
    """Thin arrays of equal length to at most `max_points` values, store them in `pool`, and return their indices."""
    count = len(arrays[0])
    if count <= max_points:
        shown = slice(None)
    else:
        shown = np.linspace(0, count - 1, max_points).round().astype(int)
    return [pool.add(array[shown]) for array in arrays]


def _animation_data(runs: Sequence[Result], cost: str) -> dict[str, Any] | None:
    """Return the data of the animated graph for a variant's first run that has frames, or None.

    Frames are snapshots of the nodes' errors and the edges' traffic. Each is labelled with an observed cost, so the
    result is also None if this run has no observations yet.
    """
    for run in runs:
        if frames := read_frames(run.folder):
            return _graph_of_run(run, frames, cost) if run.observations else None
    return None


def _graph_of_run(run: Result, frames: Frames, cost: str) -> dict[str, Any]:
    """Return the data with which the page animates the network of a run.

    `frames` are snapshots of the nodes' errors and the edges' traffic. Each is labelled with a time and a count, such
    as the bytes sent so far. The count is the page's main `cost`, or the communications if that cost is no count.
    """
    encoded_arrays = _encoded_arrays(frames)
    # Each frame belongs to a row of the table of metrics. If the table lacks this row, its last one is used.
    metric_rows = np.minimum(frames.rows, run.observations - 1)
    times, time_unit = _frame_times(run, frames, cost, metric_rows)
    counted_cost = _counted_cost(cost)
    return encoded_arrays | {
        "clock": times.tolist(),
        "unit": time_unit,
        "cost": column_of(counted_cost).label,  # the name of the count
        "spent": run.column(counted_cost)[metric_rows].tolist(),  # the count at each frame
        "names": frames.names.tolist(),
        "byzantine": frames.byzantine.tolist(),
        "span": [float(end) for end in frames.span()],  # the ends of the colour scale
        "label": frames.label,
        "seed": run.seed,
    }


def _encoded_arrays(frames: Frames) -> dict[str, str]:
    """Return the nodes' coordinates and errors, the edges and their traffic as little-endian float32 in Base64."""
    arrays = {"places": frames.layout(), "edges": frames.edges, "errors": frames.log_error, "bytes": frames.bytes}
    return {name: base64.b64encode(array.astype("<f4").tobytes()).decode() for name, array in arrays.items()}


def _frame_times(run: Result, frames: Frames, cost: str, metric_rows: np.ndarray) -> tuple[np.ndarray, str]:
    """Return the time of each snapshot, and its unit. `metric_rows` has their rows in the table of metrics."""
    if cost == "cluster_seconds":
        # On a cluster, the rounds and the time units of different methods are only comparable in seconds.
        return run.column(cost)[metric_rows], "second"
    return frames.clock, "round" if run.has("round") else "time"


def _counted_cost(cost: str) -> str:
    """Return the cost to show next to a clock: `cost` if it is a count and no time, and otherwise communications."""
    is_count = cost in COSTS and "seconds" not in cost
    return cost if is_count else "communications"


def _client_data(runs: Sequence[Result], pool: _ArrayPool) -> dict[str, Any] | None:
    """Return the final metrics of each client in a variant's first run that has them, or None.

    Private runs are skipped, because their privacy guarantee does not cover these metrics.
    """
    run = next((run for run in runs if (run.folder / CLIENTS).exists() and not run.facts.get("privacy")), None)
    if run is None:
        return None
    stride = math.ceil(len(run.clients) / MOST_CLIENTS)  # The page shows at most `MOST_CLIENTS`, evenly spaced.
    shown_clients = run.clients.iloc[::stride]  # a table with one row for each client

    metrics = {}
    metric_names = shown_clients.columns.drop(["records", "tests"])  # These two columns only count records.
    for column in map(column_of, metric_names):
        pool_index = pool.add(shown_clients[column.name].to_numpy(float))
        metrics[column.name] = {"label": column.label, "higher": is_maximised(runs, column.name), "values": pool_index}
    return {
        "names": [str(name) for name in shown_clients.index],
        "records": shown_clients["records"].tolist(),
        "metrics": metrics,
        "seed": run.seed,
        "count": len(run.clients),
    }


def _tuning_data(
    swept: StudyResult, select: dict[str, Any], page_question: Question, colour_numbers: dict[str, int]
) -> dict[str, Any] | None:
    """Return the data for the plot of a sweep's results against its parameters, or None if there are no results yet.

    The plot has an entry for each cell, a combination of swept values, whose runs have all ended. Its value is the
    median of the criterion in `select`. Without one, the criterion is the final value of the page's metric.
    """
    criterion = Question.stored(select) if select else page_question.about_final_value()
    entries = _entries_of_ended_cells(swept, criterion, _chosen_parameters(select), colour_numbers)
    higher_is_better = criterion.sign < 0
    facts = {"label": label_of(criterion), "higher": higher_is_better, "isSearch": bool(select.get("trials"))}
    return {**facts, "cells": entries} if entries else None


def _entries_of_ended_cells(
    swept: StudyResult, criterion: Question, chosen: list[tuple[str, dict[str, Any]]], colour_numbers: dict[str, int]
) -> list[dict[str, Any]]:
    """Describe each combination of swept values (cell) whose runs have all ended.

    `chosen` has the pairs (variant, swept values) that the tuning has selected.
    """
    entries = []
    for variant_number, (variant, runs_by_cell) in enumerate(cell_runs(swept).items()):
        for cell_number, runs in enumerate(runs_by_cell, start=1):
            swept_values = runs[0].facts.get("cell")
            if not swept_values or not all(run.status in ENDED_STATUSES for run in runs):
                continue
            # A method without a curve on the page has no colour yet, and gets the number of its variant.
            colour_number = colour_numbers.get(method_of(runs[0]), variant_number)
            entry = _cell_entry(variant, runs, criterion, colour_number=colour_number, trial=cell_number)
            entries.append(entry | {"selected": (variant, swept_values) in chosen})
    return entries


def _chosen_parameters(select: dict[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    """Return a pair (variant, swept parameters of its best tuning run) for each choice that a tuning has made."""
    # "cell" has the parameters of the reported runs. If those of the best tuning run differ, "tuned" has them.
    return [(choice["variant"], choice.get("tuned", choice["cell"])) for choice in select.get("choices", ())]


def _cell_entry(
    variant: str, runs: list[Result], criterion: Question, colour_number: int, trial: int
) -> dict[str, Any]:
    """Describe one combination of swept parameters, given its runs, with the keys that `page.js` reads."""
    facts = runs[0].facts
    panel_title = facts.get("reported_as", {}).get("value", "")  # A panel shows one value of the reported setting.
    parameters = {key: v if type(v) in (int, float) else setting_text(v) for key, v in facts["cell"].items()}
    return {
        "variant": variant,
        "method": method_of(runs[0]),
        "look": colour_number,
        "view": panel_title,
        "values": parameters,
        "trial": trial,
        "value": cell_value(criterion, runs),  # the median result of the runs
        "pruned": any(run.status == "pruned" for run in runs),
    }
