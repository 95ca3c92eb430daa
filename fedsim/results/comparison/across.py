"""Orders the panels of a study by a numeric key of `report`, and says where the winner changes along it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from fedsim.results.comparison.grouping import exact_text, grouped, reported_axis, settings_under
from fedsim.scenario.grid import distinguishing_titles

if TYPE_CHECKING:
    from fedsim.results.comparison.conclusion import Verdict
    from fedsim.results.result import Result, StudyResult


class Point(NamedTuple):
    """A value of the key, and the title of its panel."""

    value: float
    title: str


Series = dict[str, list[Point]]
"""Points in ascending order, by a title for the values of the study's other reported keys."""


def numeric_series(result: Result | StudyResult) -> dict[str, Series]:
    """Return the series along each key of `report` that has at least two values, all of which are numbers."""
    reported = reported_axis([result])
    if not reported or not result.runs:
        return {}
    keys = reported.split(",")
    panels = grouped("answer", [result], by=reported)
    first_runs = {title: next(iter(panel.values()))[0] for title, panel in panels.items()}
    by_key = {}
    for key in keys:
        values = [_number_of(run, key) for run in first_runs.values()]
        numbers = [value for value in values if value is not None]
        if len(numbers) < len(values) or len(set(numbers)) < 2:
            continue
        others = _titles_of_other_keys(list(first_runs.values()), keys, key)
        series: Series = {}
        for other, number, title in zip(others, numbers, panels, strict=True):
            series.setdefault(other, []).append(Point(number, title))
        # In folders without titles, Python objects have no settings that could tell their panels apart.
        if all(len({point.value for point in points}) == len(points) for points in series.values()):
            by_key[key] = {other: sorted(points) for other, points in series.items()}
    return by_key


def _titles_of_other_keys(runs: Sequence[Result], keys: Sequence[str], key: str) -> list[str]:
    """Return the title of each run's panel, without the part for one of the reported keys."""
    recorded = [run.facts.get("reported_as", {}).get("titles", {}) for run in runs]
    if all(recorded):
        return [", ".join(title for name, title in titles.items() if name != key) for titles in recorded]
    # Runs have no titles if only one key has several values.
    other_keys = ",".join(other for other in keys if other != key)
    others = [settings_under(run, other_keys) if other_keys else {} for run in runs]
    others = [{name: value for name, value in settings.items() if name != key} for settings in others]
    return distinguishing_titles(others, exact_text)


def _number_of(run: Result, key: str) -> float | None:
    return run.facts.get("reported_as", {}).get("numbers", {}).get(key)


def changes_of_winner(series_by_key: Mapping[str, Series], verdicts: Mapping[str, Verdict]) -> Iterator[str]:
    """Yield for each series a sentence on its winners, and one on the variants that are only ahead, if it has any."""
    for key, series in series_by_key.items():
        for others, points in series.items():
            judged = [(point.value, verdicts[point.title]) for point in points if point.title in verdicts]
            findings = []
            if decided := [(value, verdict.winner) for value, verdict in judged if verdict.winner]:
                findings.append(_finding(key, decided, len(points)))
            values_by_leader: dict[str, list[str]] = {}
            for value, verdict in judged:
                if verdict.ahead:
                    values_by_leader.setdefault(verdict.ahead, []).append(exact_text(value))
            if leads := [f"{name} is ahead at {', '.join(values)}" for name, values in values_by_leader.items()]:
                findings.append(f"along {key}, with these tuned values, {', and '.join(leads)}")
            for finding in findings:
                yield f"With {others}, {finding}." if others else f"{finding[0].upper()}{finding[1:]}."


def _finding(key: str, decided: Sequence[tuple[float, str]], n_values: int) -> str:
    changes = [
        f"from {before} to {after} between {exact_text(low)} and {exact_text(high)}"
        for (low, before), (high, after) in pairwise(decided)
        if before != after
    ]
    if changes:
        return f"along {key}, the winner changes {', and '.join(changes)}"
    _, winner = decided[0]
    if len(decided) == n_values:
        return f"along {key}, {winner} wins at every value"
    values = ", ".join(exact_text(value) for value, _ in decided)
    return f"along {key}, {winner} wins at {values}, and the other values have no clear winner"
