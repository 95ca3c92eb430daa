"""One panel of a figure: a line and a band for each variant, the theoretical bound, and the limits of the axes."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from numpy.typing import NDArray

from fedsim.columns import CLOCKS, COUNTS, column_of
from fedsim.results.comparison.curves import (
    band,
    broke_off,
    has_log_axis,
    initial_size,
    known_values,
    lacks_cost,
    observed,
    rounding_level,
)
from fedsim.results.figures.figure import Look, as_label
from fedsim.results.result import guarantee_in

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from fedsim.results.comparison.grouping import RunsByVariant
    from fedsim.results.comparison.question import Question
    from fedsim.results.result import Result

LOG_AXIS_COST_RATIO = 10  # If costs differ by more than this factor, their axis is logarithmic.
MAX_FULLY_MARKED_POINTS = 12  # largest number of observations with one marker each
N_MARKERS = 7  # number of markers on lines with more observations
BLOW_UP_FACTOR = 1e4  # largest growth of a metric, relative to its start, that is shown
# The line of a target or a budget. References are dashed or dotted, and the lines of variants have markers.
MARK_STYLE: dict[str, Any] = {"color": "black", "linewidth": 0.6, "linestyle": (0, (9, 2, 1, 2, 1, 2)), "zorder": 1}


@dataclass(frozen=True)
class Reference:
    """A reference line: the theoretical guarantee, or the error floor caused by sampling."""

    label: str
    style: Literal["--", ":"]
    colour: str
    costs: NDArray[np.float64]
    values: NDArray[np.float64]


@dataclass(frozen=True)
class Panel:
    """The content of a panel.

    Attributes:
        runs_by_variant: the runs of each variant.
        looks: colour, marker and dashes of every variant in the figure.
        metric: name of the metric.
        cost: name of the cost.
        log_metric: whether the axis of the metric is logarithmic.
        log_cost: whether the axis of the cost is logarithmic.
        largest_cost: the largest cost in the figure.
        narrow: whether the panel is too narrow for long numbers on its axis.
        theory: whether to draw theoretical bounds.
        study_question: the question of the study. A line marks its budget or target.
    """

    runs_by_variant: RunsByVariant
    looks: dict[str, Look]
    metric: str
    cost: str
    log_metric: bool = False
    log_cost: bool = False
    largest_cost: float = 0.0
    narrow: bool = False
    theory: bool = False
    study_question: Question | None = None

    def draw(self, axis: Axes) -> None:
        """Draw all lines, and choose the scales of the axes."""
        for name, runs in self.runs_by_variant.items():
            draw_line(axis, observed(runs), self.metric, self.cost, label_of(name, runs), self.looks[name])
        for line in self.references():
            axis.plot(line.costs, line.values, line.style, color=line.colour, linewidth=1.0, label=line.label)
        for label, value in self.marks().items():
            draw_mark = axis.axhline if label == "target" else axis.axvline
            draw_mark(value, label=label, **MARK_STYLE)
        if self.log_metric:
            axis.set_yscale("log")
        if self.log_cost:
            self._use_logarithmic_costs(axis)
        self._set_cost_ticks(axis)
        axis.grid(True, which="major", alpha=0.25, linewidth=0.6)

    def marks(self) -> dict[str, float]:
        """Return the study's budget or target by its label, if the panel has its axis."""
        question = self.study_question
        if question and question.budget is not None and question.cost == self.cost:
            return {"budget": question.budget}
        if question and question.target is not None and question.metric == self.metric:
            return {"target": question.target}
        return {}

    def _use_logarithmic_costs(self, axis: Axes) -> None:
        """Make the axis of the cost logarithmic, and let it begin just before the first observation after the start."""
        # Hide the point at cost 0. By default, matplotlib would draw a long constant line to it.
        axis.set_xscale("log", nonpositive="mask")
        # Row 0 is the start. It is skipped, since the tiny cost of an initial message would take most of the axis.
        costs_by_run = [run.column(self.cost) for runs in self.runs_by_variant.values() for run in observed(runs)]
        costs_in_row_1 = [float(costs[1]) for costs in costs_by_run if len(costs) > 1 and costs[1] != 0]
        if costs_in_row_1:
            margin_factor = 1.2
            axis.set_xlim(left=min(costs_in_row_1) / margin_factor)

    def _set_cost_ticks(self, axis: Axes) -> None:
        """Place few ticks on a linear axis of the cost, and write large costs as 1k or 1M."""
        from matplotlib.ticker import EngFormatter, MaxNLocator

        if not self.log_cost:
            is_count = column_of(self.cost).name in (*COUNTS, "round")
            most_intervals = 4 if self.narrow else 6
            axis.xaxis.set_major_locator(MaxNLocator(most_intervals, steps=[1, 2, 2.5, 5, 10], integer=is_count))
        abbreviated_from = 1e3 if self.narrow else 1e4
        if self.largest_cost >= abbreviated_from:
            axis.xaxis.set_major_formatter(EngFormatter(sep=""))

    def references(self) -> list[Reference]:
        """Return the reference lines: each variant's theoretical bound, and the floor if it was recorded.

        The floor is the error that remains because of sampling. It is in the column `METRIC_floor`.
        """
        observed_by_variant = {}
        for name, runs in self.runs_by_variant.items():
            if runs_with_observations := observed(runs):
                observed_by_variant[name] = runs_with_observations
        bounds = self._bound_lines(observed_by_variant) if self.theory else []
        return [*bounds, *self._floor_lines(observed_by_variant)]

    def _bound_lines(self, runs_by_variant: RunsByVariant) -> list[Reference]:
        """Return a line for each variant that has a theoretical bound on the metric."""
        lines = [
            guarantee_line(runs, self.metric, self.cost, self.looks[name].colour)
            for name, runs in runs_by_variant.items()
        ]
        return [line for line in lines if line is not None]

    def _floor_lines(self, runs_by_variant: RunsByVariant) -> list[Reference]:
        """Return a line for the metric's floor, which is the error that random sampling alone causes.

        A run may record the floor in a column such as `maxvio_floor`. The panel's first run stands for all. If it has
        no such column, the list is empty.
        """
        first_run = next((runs[0] for runs in runs_by_variant.values()), None)
        floor_column = f"{self.metric}_floor"
        if first_run is None or not first_run.has(floor_column):
            return []
        costs = first_run.column(self.cost)
        floor = first_run.column(floor_column)
        return [Reference(label="floor", style=":", colour="grey", costs=costs, values=floor)]


def default_limits(runs: Sequence[Result], metric: str) -> tuple[float | None, float | None]:
    """Return `(bottom, top)` of a metric's axis. None leaves a limit automatic.

    If the metric grows by more than `BLOW_UP_FACTOR`, the top is ten times its initial magnitude. If a logarithmic axis
    would show rounding errors, the bottom is their level, rounded down to a power of ten. Zeros at the start, as of the
    consensus error, do not count.
    """
    values = np.concatenate([run.column(metric) for run in runs])
    initial_magnitude = max(abs(float(run.column(metric)[0])) for run in runs)
    has_blown_up = initial_magnitude > 0 and np.nanmax(np.abs(values)) > BLOW_UP_FACTOR * initial_magnitude
    top = 10.0 * initial_magnitude if has_blown_up else None

    if not has_log_axis(runs, metric):
        return None, top
    rounding_error = max(rounding_level(run, metric) for run in runs)
    least = min(float(np.trim_zeros(known_values(run, metric), "f").min()) for run in runs)
    if least < rounding_error:
        return float(10.0 ** np.floor(np.log10(rounding_error))), top
    return (0.8 * least if np.nanmin(values) < least < np.inf else None), top


def is_spread_out(runs: Sequence[Result], cost: str) -> bool:
    """Return whether costs differ by orders of magnitude: a linear axis would hide the cheaper methods."""
    ends = [run.last(cost) for run in runs if not lacks_cost([run], cost)]
    return bool(ends) and min(ends) > 0 and max(ends) > LOG_AXIS_COST_RATIO * min(ends)


def label_of(name: str, runs: Sequence[Result]) -> str:
    """Return a variant's name. If none of its runs can be drawn as a line, their outcomes are added."""
    has_line = any(not broke_off(run) and run.observations for run in runs)
    if has_line:
        return as_label(name)
    outcomes = " and ".join(dict.fromkeys(run.outcome for run in runs))
    return as_label(f"{name} ({outcomes})")


def draw_line(axis: Axes, runs: Sequence[Result], metric: str, cost: str, label: str, look: Look) -> None:
    """Draw the median over runs and a band between their quartiles. For two runs, the band is between both.

    Straight lines join the observations. Counts and the privacy loss are drawn as steps. A run that diverged or failed
    is drawn separately. A baseline that does not have this cost is a horizontal line at its final value.
    """
    for run in filter(broke_off, runs):
        _draw_broken_off(axis, run, metric, cost, look)
    has_steps = _is_count_or_privacy_loss(metric)
    logarithmic = has_log_axis(runs, metric)
    healthy_runs = [run for run in runs if not broke_off(run)]
    if lacks_cost(healthy_runs, cost):
        final_value = float(np.median([run.last(metric) for run in healthy_runs]))
        axis.axhline(final_value, label=label, **look.line)
        return
    median_band = band(healthy_runs, metric, cost, logarithmic)
    if median_band is None:
        axis.plot([], [], label=label, **look.line)  # only an entry in the legend
        return
    costs, lower, median, upper = median_band
    n_visible_points = _n_above_rounding_errors(median, runs, metric) if logarithmic else len(costs)
    marker_start_and_spacing = _marked_points(n_visible_points, look)
    line_style = "steps-post" if has_steps else "default"
    axis.plot(costs, median, markevery=marker_start_and_spacing, label=label, drawstyle=line_style, **look.line)
    if len(healthy_runs) > 1:
        band_style: Any = "post" if has_steps else None
        axis.fill_between(costs, lower, upper, color=look.colour, alpha=0.18, linewidth=0, step=band_style)


def _is_count_or_privacy_loss(column: str) -> bool:
    """Return whether a column is something that a run spends, and not a metric of its models."""
    return column_of(column).kind != "metric"


def _n_above_rounding_errors(curve: NDArray[np.float64], runs: Sequence[Result], metric: str) -> int:
    """Count the points of a curve that a logarithmic axis shows. It hides values that are only rounding errors."""
    lowest_visible = max(rounding_level(run, metric) for run in runs)
    return int((curve >= lowest_visible).sum())


def _marked_points(n_points: int, look: Look) -> tuple[int, int]:
    """Return the first point of a line that gets a marker, and the number of points from one marker to the next."""
    spacing = 1 if n_points <= MAX_FULLY_MARKED_POINTS else n_points // N_MARKERS
    # The first marker depends on the variant, so that markers alternate if lines coincide.
    shift_per_variant = next(points for points in itertools.count(3) if math.gcd(points, spacing) == 1)
    first_point = (look.index * shift_per_variant) % spacing
    return first_point, spacing


def visible_part(run: Result, metric: str, cost: str) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return costs and values of a run that diverged or failed, without the values that are too large to draw."""
    costs = run.column(cost)
    values = run.column(metric)
    seen = np.abs(values) <= BLOW_UP_FACTOR * initial_size(run, metric)
    return costs[seen], values[seen]


def _draw_broken_off(axis: Axes, run: Result, metric: str, cost: str, look: Look) -> None:
    """Draw a run that diverged or failed, with a cross at its last visible value if it diverged."""
    costs, values = visible_part(run, metric, cost)
    axis.plot(costs, values, color=look.colour, linestyle=look.line["linestyle"], linewidth=0.8, alpha=0.6)
    if len(costs) and run.outcome == "diverged":
        axis.plot(costs[-1:], values[-1:], marker="x", markersize=6, color=look.colour)


def guarantee_line(runs: Sequence[Result], metric: str, cost: str, colour: str) -> Reference | None:
    """Return the theoretical bound `prefactor * initial value * exp(-rate * time)` as a dashed line.

    If its assumptions are violated, the line is dotted and has no prefactor, so that it only shows the slope. The
    result is None if some run has no bound on this metric.
    """
    guarantees = [guarantee_in(run.facts) for run in runs]
    bounds = [guarantee for guarantee in guarantees if guarantee and guarantee["metric"] == metric]
    some_run_lacks_bound = len(bounds) < len(runs)
    if some_run_lacks_bound:
        return None
    time_column = next(filter(runs[0].has, CLOCKS))  # "round" or "time"
    time = runs[0].column(time_column)
    # Runs with different data have different bounds. The weakest value of each constant gives a bound for all of them.
    initial_value = max(float(run.column(metric)[0]) for run in runs)
    violates_assumptions = any(bound["broken"] for bound in bounds)
    prefactor = max(bound["prefactor"] for bound in bounds)
    rate = min(bound["rate"] for bound in bounds)
    costs = runs[0].column(cost)
    decay = np.exp(-rate * time)
    assumed = runs[0].facts.get("assumed")
    caveat = f" for the given {' and '.join(assumed)}" if assumed else ""
    if violates_assumptions:
        return Reference(f"theoretical rate{caveat}", ":", colour, costs, initial_value * decay)
    return Reference(f"guarantee{caveat}", "--", colour, costs, prefactor * initial_value * decay)
