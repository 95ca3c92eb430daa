"""The answer of each variant against a numeric key of `report`, such as seconds against the spread of stragglers."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.columns import is_share, label_of
from fedsim.errors import InputError, did_you_mean
from fedsim.results.comparison.across import changes_of_winner, numeric_series
from fedsim.results.comparison.caveats import edge_notes, without_edge_mark
from fedsim.results.comparison.choices import is_challenger, question_of
from fedsim.results.comparison.conclusion import judged_panels, question_notes, verdicts
from fedsim.results.comparison.curves import Quartiles, Spread, has_log_axis, observed, with_delta
from fedsim.results.comparison.grouping import exact_text
from fedsim.results.figures.figure import (
    FORMATS,
    STYLES,
    Drawing,
    Look,
    Width,
    as_label,
    inches_of,
    label_in_percent,
    legend_shape,
    panels,
    save,
)
from fedsim.results.summaries import summary_notes

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from fedsim.results.result import Result, StudyResult

MISSED_BAND = (1.03, 1.13)  # the place of variants without an answer, in heights of a panel from its bottom
LOG_SPAN = 20.0  # ratio of the largest value to the smallest from which an axis is logarithmic
MOST_COLUMNS = 3
_DODGE_POINTS = 7  # distance between the marks of variants without an answer
_CAPTION_LETTERS_PER_INCH = 17
_CAPTION_LINE_INCHES = 0.14


def draw_across(
    result: Result | StudyResult,
    key: str,
    out: Path | None,
    width: Width | None,
    shows_notes: bool,
    linear_axes: str = "",
    percent: bool = False,
) -> Drawing:
    """Write the figure, with a panel for each value of the study's other reported keys.

    Raises:
        InputError: the study does not report two or more numbers for this key.
    """
    series_by_key = numeric_series(result)
    if key not in series_by_key:
        keys = list(series_by_key)
        advice = f"Use {' or '.join(keys)}" if keys else f"Run it with report: {{{key}: [...]}}"
        raise InputError(
            f"plot: across: {result.folder} does not report several numbers for {key!r}{did_you_mean(key, keys)}."
            f" {advice}"
        )
    series = series_by_key[key]
    question = question_of(result)
    if percent and not is_share(question.column):
        raise InputError(f"plot: percent: {question.column} is no accuracy or other share. Remove it")
    standings = judged_panels(result, question)
    spreads = {
        title: {without_edge_mark(name): each.spread for name, each in panel.variants.items()}
        for title, panel in standings.items()
    }
    names = dict.fromkeys(name for of_view in spreads.values() for name in of_view)
    variants = [(name, each.runs) for panel in standings.values() for name, each in panel.variants.items()]
    challengers = {without_edge_mark(name) for name, runs in variants if is_challenger(result, runs)}
    looks = {name: Look(index, name in challengers) for index, name in enumerate(names)}
    all_spreads = [spread for of_view in spreads.values() for spread in of_view.values()]
    answers = [value for spread in all_spreads if isinstance(spread, Quartiles) for value in spread]
    has_misses = any(isinstance(spread, str) for spread in all_spreads)
    missed = "missed the target" if question.compares_costs else "no value"

    caption = [*changes_of_winner({key: series}, verdicts(result, standings))]
    if any(panel.has_several_seeds for panel in standings.values()):
        caption.append("lines: medians over runs; bands: quartiles")
    if has_misses:
        caption.append(f"marks in the grey band: {missed} on at least one seed")
    caption += [*question_notes(question, list(standings.values())), *edge_notes(result)]
    caption += summary_notes(result.runs, [question.column])

    is_for_paper = width is not None
    n_columns = min(len(series), MOST_COLUMNS)
    n_rows = math.ceil(len(series) / n_columns)
    inches = {1: 4.6, 2: 7.4}.get(n_columns, 8.2) if width is None else inches_of("plot", width)
    labels = list(map(as_label, names))
    legend_columns, legend_height = legend_shape(labels, inches, is_for_paper)
    letters = max(30, int(inches * _CAPTION_LETTERS_PER_INCH))
    lines = [line for note in caption for line in textwrap.wrap(note, letters)] if shows_notes else []
    height = n_rows * max(1.8, min(3.1, 0.72 * inches / n_columns)) + legend_height + _CAPTION_LINE_INCHES * len(lines)

    with panels(n_rows, n_columns, (inches, height), is_for_paper, sharey=True) as (figure, axes):
        for axis, (title, points) in zip(axes.flat, series.items(), strict=False):
            values = [point.value for point in points]
            _draw_panel(axis, values, [spreads[point.title] for point in points], looks, "x" in linear_axes)
            axis.set_xlabel(as_label(with_delta(key, key, result.runs)))
            axis.set_title(as_label(title), y=MISSED_BAND[1] + 0.08 if has_misses else None)
            if has_misses:
                _draw_band(axis, missed)
        for axis in axes.flat[len(series) :]:
            axis.axis("off")

        is_error = question.compares_costs or has_log_axis(observed(result.runs), question.metric)
        _scale_answers(axes[0, 0], answers, is_error and "y" not in linear_axes)
        if percent:
            label_in_percent(axes[0, 0])
        label = with_delta(label_of(question.column, percent), question.column, result.runs)
        if question.compares_costs:
            label += f" to {question.metric} {exact_text(question.target)}"
        elif question.budget is not None:
            label = with_delta(f"{label} at {question.cost} = {question.budget:g}", question.cost, result.runs)
        for axis in axes[:, 0]:
            axis.set_ylabel(textwrap.fill(as_label(label), 40 if n_columns == 1 else 30))
        figure.legend(axes[0, 0].lines[: len(labels)], labels, loc="outside upper center", ncols=legend_columns)
        if lines:
            figure.supxlabel("\n".join(map(as_label, lines)), fontsize=7.5)
        figure.draw_without_rendering()
        for axis in axes.flat[: len(series)]:
            _hide_crowded_labels(axis)
        return save(figure, out or result.folder / "plots" / f"across-{key}", FORMATS, caption)


def _draw_panel(
    axis: Axes,
    values: Sequence[float],
    spreads: Sequence[Mapping[str, Spread]],
    looks: Mapping[str, Look],
    is_linear: bool,
) -> None:
    """Draw each variant's medians as the first lines of the axes, then the quartiles and the missing answers."""
    from matplotlib.transforms import offset_copy

    no_answer = Quartiles(math.nan, math.nan, math.nan)
    for name, look in looks.items():
        # Equal answers would hide each other if all lines were solid.
        line: dict[str, Any] = look.line | {"linestyle": STYLES[look.index % len(STYLES)]}
        answers = [spread if isinstance(spread := of_value.get(name), Quartiles) else no_answer for of_value in spreads]
        lower, median, upper = np.transpose(answers)
        axis.plot(values, median, **line)
        axis.vlines(values, lower, upper, color=look.colour)
        axis.fill_between(values, lower, upper, color=look.colour, alpha=0.15, linewidth=0)

    for value, of_value in zip(values, spreads, strict=True):
        missing = [name for name, spread in of_value.items() if isinstance(spread, str)]
        for place, name in enumerate(missing):
            shift = _DODGE_POINTS * (place - (len(missing) - 1) / 2)
            in_band = offset_copy(axis.get_xaxis_transform(), axis.get_figure(), x=shift, units="points")  # pyright: ignore[reportArgumentType]
            style: dict[str, Any] = looks[name].line | {"linestyle": "none"}
            axis.plot([value], [np.mean(MISSED_BAND)], transform=in_band, clip_on=False, **style)

    if is_linear:
        axis.set_xscale("linear")
    elif values[0] > 0 and values[-1] >= LOG_SPAN * values[0]:
        axis.set_xscale("log")
    elif values[0] == 0 and len(values) > 2 and values[-1] >= LOG_SPAN * values[1]:
        axis.set_xscale("symlog", linthresh=values[1])
    axis.update_datalim([(values[0], 1.0), (values[-1], 1.0)], updatey=False)
    axis.autoscale_view()
    axis.set_xticks(values, _tick_labels(values))
    axis.set_xticks([], minor=True)


def _tick_labels(values: Sequence[float]) -> list[str]:
    """Return short values as they are, and long ones with three digits, or with enough to tell them apart."""
    digits = next(digits for digits in range(3, 18) if len({f"{value:.{digits}g}" for value in values}) == len(values))
    rounded = [value if float(f"{value:.6g}") == value else float(f"{value:.{digits}g}") for value in values]
    return list(map(exact_text, rounded))


def _hide_crowded_labels(axis: Axes) -> None:
    """Hide each label of the horizontal axis that would touch the previous one. Its tick stays."""
    free_from = -math.inf
    for label in axis.get_xticklabels():
        box = label.get_window_extent()
        if box.x0 < free_from:
            label.set_visible(False)
        else:
            free_from = box.x1 + box.height / 3


def _draw_band(axis: Axes, label: str) -> None:
    """Draw the band for missing answers. It is above the panel, so that its marks have no value on the axis."""
    from matplotlib.patches import Rectangle

    bottom, top = MISSED_BAND
    axis.add_artist(Rectangle((0, bottom), 1, top - bottom, transform=axis.transAxes, color="0.92", clip_on=False))
    axis.text(0, top, label, transform=axis.transAxes, va="bottom", color="0.35", fontsize="small")


def _scale_answers(axis: Axes, answers: Sequence[float], is_error: bool) -> None:
    """Make the vertical axis logarithmic if costs or errors have a wide range."""
    finite = [answer for answer in answers if math.isfinite(answer)]
    if not finite:
        axis.set_yticks([])
    elif is_error and min(finite) > 0 and max(finite) >= LOG_SPAN * min(finite):
        axis.set_yscale("log")
