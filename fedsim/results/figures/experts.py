"""Plots experts over time: loads as heat maps, biases as lines, the terms of the Lagrangian, and the regret."""

from __future__ import annotations

import math
from functools import reduce
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.columns import column_of
from fedsim.results.comparison.curves import observed, variants
from fedsim.results.figures.figure import (
    COLOURS,
    FORMATS,
    MIN_PANEL_INCHES,
    Drawing,
    Width,
    as_label,
    inches_of,
    legend_shape,
    panels,
    save,
)

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.axes import Axes

    from fedsim.results.result import Result, StudyResult

TERMS = {"gap": "D(p) - OPT", "benefit": "rise: switching benefits", "penalty": "fall: sum of eps (A - L)²"}


def can_draw(result: Result | StudyResult, metric: str) -> bool:
    """Return whether `metric` has a special plot for experts, and the result has recorded the columns for it.

    The plot of the Lagrangian needs its term `benefit`. A metric with one value for each expert, such as `load`, needs
    columns such as `load.0.3`.
    """
    columns = result.runs[0].columns
    if metric == "lagrangian":
        return "benefit" in columns
    if metric == "regret":
        return "regret" in columns
    return metric not in columns and any(c.startswith(f"{metric}.") for c in columns)


def draw(result: Result | StudyResult, metric: str, out: Path | None, width: Width | None = None) -> Drawing:
    """Plot the metric with one panel for each variant. The regret uses all runs, and other metrics the first one.

    The plots of the regret and of the Lagrangian have labelled lines, so they get a legend. The panels of the
    Lagrangian each have their own y axis.
    """
    groups = {name: runs for name, runs in variants(result).items() if can_draw(runs[0], metric)}
    for_paper = width is not None
    rows, columns, inches, height = _arrangement(len(groups), width)
    shares_y = metric != "lagrangian"
    with panels(rows, columns, (inches, height), for_paper, sharex=True, sharey=shares_y) as (figure, axes):
        heat_map = None
        for axis, (name, runs) in zip(axes.flat, groups.items(), strict=False):
            axis.set_title(as_label(name))
            if metric == "load":
                heat_map = _draw_heat_map(axis, runs[0].metrics)
            elif metric == "lagrangian":
                _draw_lagrangian_terms(axis, runs[0].metrics)
            elif metric == "regret":
                _draw_regret(axis, runs)
            else:
                _draw_line_per_expert(axis, runs[0].metrics, metric)
        _label_outer_panels(axes, len(groups), metric)

        # All heat maps have one colour scale, so the last one serves for the colour bar.
        if heat_map is not None:
            figure.colorbar(heat_map, ax=axes, label="load / mean load", extend="max")
        if metric in ("lagrangian", "regret"):
            handles, labels = axes[0][0].get_legend_handles_labels()
            legend_columns, _ = legend_shape(labels, inches, for_paper)
            figure.legend(handles, labels, loc="outside upper center", ncols=legend_columns)
        return save(figure, out or result.folder / "plots" / metric, FORMATS)


def _arrangement(n_panels: int, width: Width | None) -> tuple[int, int, float, float]:
    """Return the rows and columns (at most three) of a figure, and its width and height in inches."""
    screen_panel_width = 3.3
    screen_margin = 0.5
    side_margin = 0.4
    vertical_margin = 0.5
    least_panel_height = 1.3
    height_per_width = 0.72

    most_columns = min(3, n_panels)
    inches = screen_panel_width * most_columns + screen_margin if width is None else inches_of("plot", width)
    room = inches - side_margin
    columns = max(1, min(most_columns, int(room / MIN_PANEL_INCHES)))
    rows = math.ceil(n_panels / columns)
    panel_height = max(least_panel_height, height_per_width * room / columns)
    return rows, columns, inches, panel_height * rows + vertical_margin


def _label_outer_panels(axes: Any, n_panels: int, metric: str) -> None:
    """Label only the left and the lowest panels in `axes [rows, columns]`, and hide the unused ones."""
    from matplotlib.ticker import MaxNLocator

    _, columns = axes.shape
    for place, axis in enumerate(axes.flat[:n_panels]):
        is_leftmost = place % columns == 0
        is_lowest = place + columns >= n_panels
        if not is_leftmost:
            axis.set_ylabel("")
        if is_lowest:
            axis.set_xlabel("round")
            if metric != "regret":  # The regret has a logarithmic axis, which keeps its own ticks.
                axis.xaxis.set_major_locator(MaxNLocator(5, integer=True))
            axis.tick_params(which="both", labelbottom=True)
    for axis in axes.flat[n_panels:]:
        axis.set_visible(False)


def _draw_heat_map(axis: Axes, frame: pd.DataFrame) -> Any:
    """Plot the loads over time, relative to the mean of their layer, with one row per expert. White is the mean."""
    from matplotlib.colors import TwoSlopeNorm

    loads = _expert_columns(frame, "load")
    layers = [column.split(".")[1] for column in loads]  # The columns are called `load.LAYER.EXPERT`.
    values = loads.to_numpy(float).T.copy()  # `[experts, observations]`
    for layer in set(layers):
        in_layer = np.array([name == layer for name in layers])
        mean_loads = values[in_layer].mean(axis=0)
        values[in_layer] /= np.maximum(mean_loads, 1e-12)  # The floor avoids a division by zero.

    time = frame["round"].to_numpy(float)
    expert_rows = np.arange(len(values))
    colour_scale = TwoSlopeNorm(vcenter=1.0, vmin=0.0, vmax=3.0)  # in multiples of the mean load
    heat_map = axis.pcolormesh(time, expert_rows, values, cmap="RdBu_r", norm=colour_scale, rasterized=True)
    # A line separates the experts of two layers.
    for row in range(1, len(layers)):
        if layers[row] != layers[row - 1]:
            axis.axhline(row - 0.5, color="black", linewidth=0.8)
    axis.set_ylabel("expert" if len(set(layers)) == 1 else "experts of each layer")
    return heat_map


def _draw_lagrangian_terms(axis: Axes, frame: pd.DataFrame) -> None:
    """Plot the terms of the Lagrangian on a logarithmic axis, without the start."""
    later = frame.iloc[1:]
    for place, (column, title) in enumerate(TERMS.items()):
        if column in later:
            seen = later[column].where(later[column] > 1e-9)  # Smaller values are rounding errors.
            axis.plot(later["round"], seen, color=COLOURS[place], label=as_label(title), linewidth=1.1)
    axis.set_yscale("log")
    axis.grid(True, alpha=0.25, linewidth=0.6)


def _draw_line_per_expert(axis: Axes, frame: pd.DataFrame, name: str) -> None:
    """Plot a metric that has one column for each expert, such as the bias, as one line per expert."""
    import matplotlib

    expert_columns = _expert_columns(frame, name)
    shades = np.linspace(0.15, 0.9, max(2, expert_columns.shape[1]))
    colours = matplotlib.colormaps["viridis"](shades)
    for place, column_name in enumerate(expert_columns):
        axis.plot(frame["round"], expert_columns[column_name], color=colours[place], linewidth=0.9)
    axis.set_ylabel(column_of(name).label)
    axis.grid(True, alpha=0.25, linewidth=0.6)


def _expert_columns(frame: pd.DataFrame, name: str) -> pd.DataFrame:
    """Return the columns `NAME.*` of a metric that has one value for each expert."""
    return frame.loc[:, [str(c).startswith(f"{name}.") for c in frame]]


def _draw_regret(axis: Axes, runs: list[Result]) -> None:
    """Plot the median and the range of the regret over seeds, and the growth that theory predicts.

    Only the rounds that all seeds have observed are shown. The predicted curve starts on the measured median, after the
    first tenth of the observations.
    """
    runs = observed(runs)
    rounds = reduce(np.intersect1d, [run.column("round") for run in runs])
    rows_by_run = [np.searchsorted(run.column("round"), rounds) for run in runs]
    regrets = np.array([run.column("regret")[rows] for run, rows in zip(runs, rows_by_run, strict=True)])

    steps = rounds + 1  # A logarithmic axis cannot show round 0.
    median = np.median(regrets, axis=0)
    axis.plot(steps, median, color=COLOURS[0], label="measured (median, range over seeds)")
    if len(runs) > 1:
        axis.fill_between(steps, regrets.min(axis=0), regrets.max(axis=0), color=COLOURS[0], alpha=0.18, linewidth=0)

    growth_law = next((constant for constant in runs[0].constants if constant["name"] == "regret"), None)
    if growth_law:
        anchor_row = len(steps) // 10
        predicted = predicted_regret_curve(growth_law, steps[anchor_row:], median[anchor_row])
        axis.plot(steps[anchor_row:], predicted, "--", color=COLOURS[1], label="predicted")
    axis.set_ylabel("regret")
    axis.set_xscale("log")
    axis.grid(True, alpha=0.25, linewidth=0.6)


def predicted_regret_curve(law: dict[str, Any], steps: np.ndarray, start: float) -> np.ndarray:
    """Return the regret that theory predicts at the step counts `steps`, beginning with the value `start`.

    `law["formula"]` is the text "predicted growth per SHAPE", where N is the number of steps. For the shape `N^power`,
    `law["value"]` is the exponent. For `ln N`, `sqrt N` and `N`, it is the factor in front of the shape.
    """
    shape = law["formula"].removeprefix("predicted growth per ")
    if shape == "N^power":
        exponent = law["value"]
        return start * (steps / steps[0]) ** exponent
    factor = law["value"]
    function_by_shape = {"ln N": np.log, "sqrt N": np.sqrt, "N": np.asarray}  # The last one is the identity.
    shape_values = function_by_shape[shape](steps)
    return start + factor * (shape_values - shape_values[0])
