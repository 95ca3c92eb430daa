"""Footnotes on a tuning: selected values at an edge of the grid, searches that had not settled, and ties."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from fedsim.scenario.grid import UNSETTLED
from fedsim.scenario.selection import DEFAULT_TRIALS
from fedsim.scenario.tunings import ADVISED_SEEDS

if TYPE_CHECKING:
    from fedsim.results.result import Result, StudyResult

EDGE_MARK = "\N{DAGGER}"


def grid_edges_by_variant(result: Result | StudyResult) -> dict[str, list[str]]:
    """Return the tuned variants whose selected cell is at an edge of the grid, with a description of the edges.

    A search that had not settled counts too. Its list then contains the code `UNSETTLED`.
    """
    choices: list[dict[str, Any]] = result.facts.get("select", {}).get("choices", [])
    return {choice["variant"]: choice["edges"] for choice in choices if choice["edges"]}


def stored_baselines(result: Result | StudyResult) -> set[str | None]:
    """Return the variants whose values come from an earlier tuning, which the settings of `select` cannot change."""
    return set(result.facts.get("baselines", {}).get("stored", ()))


def without_edge_mark(name: str) -> str:
    """Return a variant's name without the dagger that refers to a footnote on its tuning."""
    return name.removesuffix(EDGE_MARK)


def edge_notes(result: Result | StudyResult) -> list[str]:
    """Return footnotes on the tuned variants whose best parameters may lie outside those that were tried.

    A method gets a note if a selected value is at an end of the tried range. One further note lists all methods whose
    search had not settled when it ended.
    """
    # A search with `trials` samples from a range. Any other tuning tries all values of a grid.
    space = "range" if result.facts.get("select", {}).get("trials") else "grid"
    notes = []
    unsettled_by_advice: dict[str, list[str]] = {}
    for doubt, panel_titles in _panels_by_doubt(result).items():
        label = f"{doubt.method} ({'; '.join(panel_titles)})" if any(panel_titles) else doubt.method
        if doubt.is_unsettled:
            unsettled_by_advice.setdefault(doubt.advice, []).append(label)
        if doubt.edges:
            notes.append(f"{EDGE_MARK} {label}: {', '.join(doubt.edges)} of its {space}; the best may lie beyond")
    for advice, labels in unsettled_by_advice.items():
        notes.append(f"{EDGE_MARK} {', '.join(labels)}: the search had not settled; {advice}")
    return notes


class _TuningDoubt(NamedTuple):
    """The reasons why a method may have better parameters than those that its tuning has selected.

    Attributes:
        method: the name of the method.
        edges: a text for each parameter whose selected value is at an end of those tried.
        is_unsettled: whether a search had not settled when it ended.
        advice: what helps an unsettled search.
    """

    method: str
    edges: tuple[str, ...]
    is_unsettled: bool
    advice: str


def _panels_by_doubt(result: Result | StudyResult) -> dict[_TuningDoubt, list[str]]:
    """Return for each doubt about a tuning the titles of the panels that it concerns, such as `n = 8`.

    In a study without panels, the only title is empty.
    """
    run_by_variant = {run.variant: run for run in result.runs}
    stored = stored_baselines(result)
    panel_titles: dict[_TuningDoubt, list[str]] = {}
    select = result.facts.get("select", {})
    noisy = {choice["variant"] for choice in select.get("choices", ()) if choice.get("confirmed_on")}
    for variant, reasons in grid_edges_by_variant(result).items():
        # Without a run, or in a study without panels, the method is the variant itself.
        run = run_by_variant.get(variant)
        reported_as = None if run is None else run.facts.get("reported_as")
        method = reported_as["method"] if reported_as else variant
        panel_title = reported_as["value"] if reported_as else ""
        # Each reason describes an edge of the grid, except for the code that marks an unsettled search.
        edges = tuple(reason for reason in reasons if reason != UNSETTLED)
        advice = "more select.trials may find better values"
        if variant in stored:
            advice = "better values than the stored ones may exist"
        elif variant in noisy and (select.get("trials") or DEFAULT_TRIALS) >= DEFAULT_TRIALS:
            seeds = (
                f"select.seeds: {ADVISED_SEEDS}" if len(select["seeds"]) < ADVISED_SEEDS else "a higher select.seeds"
            )
            advice = f"with noise, {seeds} helps, but more than {DEFAULT_TRIALS} select.trials do not"
        doubt = _TuningDoubt(method, edges, UNSETTLED in reasons, advice)
        panel_titles.setdefault(doubt, []).append(panel_title)
    return panel_titles


def tie_note(choice: dict[str, Any]) -> str:
    """Return a note on the parameters that were as good as those that a tuning selected, or an empty text.

    An example is `SGD: step=0.1; step=0.2 gave the same value; mean over seeds decided`.
    """
    tied_parameters = choice.get("ties", ())
    tie_texts = [", ".join(f"{key}={value}" for key, value in parameters.items()) for parameters in tied_parameters]
    if not tie_texts:
        return ""
    tie_breaker = choice["decided"]
    return f"{choice['variant']}: {'; '.join(tie_texts)} gave the same value; {tie_breaker} decided"
