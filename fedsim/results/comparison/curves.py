"""Evaluates curves of runs: values at a given cost, the cost to reach a level, and runs grouped by variant."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.columns import column_of
from fedsim.errors import InputError, did_you_mean

if TYPE_CHECKING:
    import pandas as pd

    from fedsim.results.result import Result, StudyResult

EDGE = "\N{DAGGER}"
LOST = 1e4  # factor by which an ill-conditioned problem may amplify rounding errors
HUGE = 1e100  # largest value that is drawn
FAMILIES = ("load", "bias")  # metrics with one column per expert, which are recorded on request


def variants(result: Result | StudyResult) -> dict[str, list[Result]]:
    """Return the runs of each variant, in the scenario's order."""
    groups: dict[str, list[Result]] = {}
    for run in result.runs:
        groups.setdefault(run.variant, []).append(run)
    return groups


def outcomes(runs: Sequence[Result]) -> str:
    """Return the number of runs with each outcome as text, such as `3 finished, 1 diverged`."""
    states = [run.outcome for run in runs]
    return ", ".join(f"{states.count(state)} {state}" for state in dict.fromkeys(states))


def carried_forward(frame: pd.DataFrame, cost: str, metric: str, grid: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the last `metric` observed up to each cost in `grid`, without interpolation (NaN before the first one)."""
    costs, values = frame[cost].to_numpy(float), frame[metric].to_numpy(float)
    place = np.searchsorted(costs, grid, side="right") - 1
    return np.where(place >= 0, values[np.maximum(place, 0)], np.nan)


def band(runs: Sequence[Result], metric: str, cost: str, logarithmic: bool) -> tuple[NDArray[np.float64], ...] | None:
    """Return costs up to the end of the shortest run, and the lower end, the median and the upper end of the metric.

    The ends are the quartiles, or both of two runs. Straight lines join the observations of a metric, on a logarithmic
    axis if it has one. Counts and the privacy loss are steps. The result is None if no run has a value.
    """
    curves = [(run.column(cost), run.column(metric)) for run in runs]
    curves = [(costs[known], values[known]) for costs, values in curves if (known := ~np.isnan(values)).any()]
    if not curves:
        return None
    grid, values = curves[0][0], [np.clip(own, 1 / HUGE if logarithmic else -HUGE, HUGE) for _, own in curves]
    if len(curves) == 1:
        return grid, values[0], values[0], values[0]
    values = [np.log(own) for own in values] if logarithmic else values
    if not all(np.array_equal(grid, costs) for costs, _ in curves):
        grid = np.unique(np.concatenate([costs for costs, _ in curves]))
        grid = grid[(grid >= max(costs[0] for costs, _ in curves)) & (grid <= min(costs[-1] for costs, _ in curves))]
        is_step = column_of(metric).kind != "metric"
        values = [
            own[np.searchsorted(costs, grid, side="right") - 1] if is_step else np.interp(grid, costs, own)
            for (costs, _), own in zip(curves, values, strict=True)
        ]
    ends = np.quantile(values, [0.25, 0.5, 0.75] if len(curves) > 2 else [0.0, 0.5, 1.0], axis=0)
    return grid, *(np.exp(ends) if logarithmic else ends)


def cost_to_reach(frame: pd.DataFrame, cost: str, metric: str, goal: float) -> float | None:
    """Return the recorded cost from which on `metric` is always at least as good as `goal`, or None if there is none.

    Observations without a value are ignored. They occur if a black box could not be evaluated.
    """
    return _cost_to_reach(frame[cost].to_numpy(float), frame[metric].to_numpy(float), metric, goal)


def reached_at(run: Result, cost: str, metric: str, goal: float) -> float | None:
    """Return `cost_to_reach` for the metrics of a run."""
    return _cost_to_reach(run.column(cost), run.column(metric), metric, goal)


def _cost_to_reach(costs: NDArray[np.float64], values: NDArray[np.float64], metric: str, goal: float) -> float | None:
    costs, values = costs[~np.isnan(values)], values[~np.isnan(values)]
    bad = np.flatnonzero(~(values >= goal if column_of(metric).higher_is_better else values <= goal))
    first = 0 if len(bad) == 0 else int(bad[-1]) + 1
    return None if first >= len(costs) else float(costs[first])


def rounding_level(run: Result, metric: str) -> float:
    """Return the level of a metric below which differences are rounding errors; 0 if its minimum is not zero.

    Exact methods stall there, at a value that depends on the order of sums and not on the method.
    """
    power, values = column_of(metric).rounding, run.column(metric)
    start = np.abs(values[np.isfinite(values) & (values != 0)][:1]).max(
        initial=0.0
    )  # It is 0 while nodes with a common start agree.
    return float(start * (LOST * np.finfo(float).eps) ** power) if power else 0.0


def broke_off(run: Result) -> bool:
    """Return whether a run diverged, failed or was killed, so that its last values must not be extrapolated.

    A run that reached its end has also diverged if the models of its nodes have drifted apart.
    """
    return run.status in ("failed", "killed") or run.outcome == "diverged"


def trained_by(frame: pd.DataFrame, cost: str, amount: float) -> int | None:
    """Return the row of the last observation up to this cost, or None if only the start was observed by then."""
    clock = next((c for c in ("round", "time") if c in frame), None)
    begun = np.arange(len(frame)) > 0 if clock is None else frame[clock].to_numpy(float) > 0
    rows = np.flatnonzero(begun & (frame[cost].to_numpy(float) <= amount))
    return int(rows[-1]) if len(rows) else None


def at_edges(result: Result | StudyResult) -> dict[str, list[str]]:
    """Return the tuned variants whose selected cell is at an edge of the grid, with a description of the edges."""
    choices: list[dict[str, Any]] = result.facts.get("select", {}).get("choices", [])
    return {choice["variant"]: choice["edges"] for choice in choices if choice["edges"]}


def edge_notes(result: Result | StudyResult) -> list[str]:
    """Return the notes below tables and figures: a line for every variant whose cell is at an edge of the grid.

    If a study reports several values of an axis, each method has one line for all of them.
    """
    reported = {run.variant: run.facts.get("reported_as") for run in result.runs}
    places: dict[tuple[str, str], list[str]] = {}
    for name, edges in at_edges(result).items():
        names = reported.get(name) or {"method": name, "value": ""}
        places.setdefault((names["method"], ", ".join(edges)), []).append(names["value"])
    shown = {place: f" ({'; '.join(values)})" if any(values) else "" for place, values in places.items()}
    space = "range" if result.facts.get("select", {}).get("trials") else "grid"
    return [
        f"{EDGE} {name}{values}: {edges} of its {space}; the best may lie beyond"
        for (name, edges), values in shown.items()
    ]


def tie_note(choice: dict[str, Any]) -> str:
    """Return a note on cells that were as good as the selected one, and on what decided between them, if any."""
    ties = [", ".join(f"{key}={value}" for key, value in cell.items()) for cell in choice.get("ties", ())]
    return f"{choice['variant']}: {'; '.join(ties)} gave the same value; {choice['decided']} decided" if ties else ""


def common_goal(runs: Sequence[Result], metric: str) -> float | None:
    """Return the smallest power of ten that every run reaches in the end, or None if a run already starts below it.

    Runs without improvement or without observations are ignored. They do not reach this value.
    """
    ends = improved(runs, metric)
    level = max((rounding_level(run, metric) for run in runs if not run.metrics.empty), default=0.0)
    worst = max(level, *(last for _, last in ends)) if ends else 0.0
    start = min((first for first, _ in ends), default=0.0)
    if not 0 < worst < start:
        return None
    level = 10.0 ** np.ceil(np.log10(worst))
    return float(level) if level < start else None


def improved(runs: Sequence[Result], metric: str) -> list[tuple[float, float]]:
    """Return the first and the last value of each run whose metric improved."""
    sign = -1 if column_of(metric).higher_is_better else 1
    curves = [run.column(metric)[~np.isnan(run.column(metric))] for run in runs]  # The start may have no value.
    return [(float(v[0]), float(v[-1])) for v in curves if len(v) and sign * v[-1] < sign * v[0]]


def default_goal(runs: list[Result], metric: str) -> float | None:
    """Return a value that all improving runs reach, or None if no run improves or the value is not positive."""
    if column_of(metric).higher_is_better:
        ends = improved(runs, metric)
        goal = np.floor(100 * min((last for _, last in ends), default=0.0)) / 100
        return float(goal) if goal > max((first for first, _ in ends), default=0.0) else None
    worst = max((last for _, last in improved(runs, metric)), default=np.nan)
    if not (np.isfinite(worst) and worst > 0):
        return None
    goal = common_goal(runs, metric)
    if goal is not None:
        return goal
    digit = 10.0 ** (np.floor(np.log10(worst)) - 1)  # The runs start near this value, so use two digits.
    return float(f"{np.ceil(worst / digit) * digit:.1e}")


def refuse_missing(command: str, runs: Sequence[Result], column: str) -> None:
    """Raise an error if one of the runs did not record this column."""
    for run in runs:
        if not run.has(column):
            hint = did_you_mean(str(column), names := list(run.metrics.columns))
            if column in FAMILIES:
                hint = f" (to record it, add '{column}.*' to record.metrics)"
            raise InputError(f"{command}: {run.folder} did not record {column!r}{hint}. It has {', '.join(names)}")


def is_positive(runs: Sequence[Result], metric: str) -> bool:
    """Return whether a metric is drawn on a logarithmic axis."""
    if column_of(metric).higher_is_better:
        return False
    return all((run.column(metric) > 0).any() and not (run.column(metric) < 0).any() for run in runs)
