"""The section on sweeps: the grid, failed cells, the selected cells, and optima at the edge of the grid."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from fedsim.columns import column_of
from fedsim.report.parts import Table, setting_text, text_of
from fedsim.results.comparison.caveats import EDGE_MARK, edge_notes, tie_note
from fedsim.results.comparison.curves import outcome_summary
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.standings import ranking
from fedsim.results.result import Result, StudyResult, Subset


def axes(study: StudyResult) -> Table | None:
    """Return a table of the swept values, the number of cells and the status of the runs, for each variant."""
    axes_by_variant = study.facts.get("sweep", {}).get("axes", {})
    if not axes_by_variant:
        return None
    keys = list(dict.fromkeys(key for variant_axes in axes_by_variant.values() for key in variant_axes))
    rows = []
    for variant, variant_axes in axes_by_variant.items():
        runs = [run for run in study.runs if _belongs_to(run, variant)]
        n_cells = len({repr(run.facts.get("cell")) for run in runs})
        swept_values = [setting_text(variant_axes.get(key)) for key in keys]
        rows.append([variant, *swept_values, str(n_cells), outcome_summary(runs) or "none"])
    return Table("The grid", ["variant", *keys, "cells", "runs"], rows)


def _belongs_to(run: Result, variant: str) -> bool:
    """Return whether a run of a sweep belongs to a variant.

    A run with swept parameters names the variant that it was made from in the entry "of" of `run.json`.
    """
    has_swept_parameters = "of" in run.facts
    if not has_swept_parameters:
        return run.variant == variant
    parent_variant = run.facts["of"]
    study_has_no_variants = parent_variant is None
    return study_has_no_variants or parent_variant == variant


def choices(study: StudyResult) -> tuple[Table | None, list[str]]:
    """Return a table of the parameters that a tuning selected for each variant, and lines of explanation.

    A "cell" is one combination of swept values. The lines give the criterion, and warn of unequal numbers of cells, of
    optima at the edge of the swept range, and of ties.
    """
    select = study.facts.get("select")
    if not select:
        return None, []
    selections = select.get("choices", [])
    tie_notes = filter(None, map(tie_note, selections))
    lines = [_criterion_line(select), *_effort_lines(study), *edge_notes(study), *tie_notes]
    if not selections:
        return None, [*lines, "No cell has been selected yet, because the tuning has not finished."]
    columns = ["variant", "cell", "value on tuning seeds", "cells", "failed runs", "at the edge"]
    stored = study.facts.get("baselines", {}).get("stored", ())
    rows = [_choice_row(choice, select["metric"], choice["variant"] in stored) for choice in all_choices(select)]
    return Table("Selected cells", columns, rows, text_columns=("cell", "at the edge")), lines


def all_choices(select: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the choice of every tuning. With `select.per_seed`, a variant has several."""
    return [each for choice in select.get("choices", ()) for each in choice.get("per_seed", [choice])]


def _criterion_line(select: dict[str, Any]) -> str:
    """Say by which value and on which seeds the cells were selected."""
    seeds = ", ".join(map(str, select["seeds"]))
    question = Question.stored(select)
    criterion = f"the {'highest' if question.sign < 0 else 'lowest'} {label_of(question)}"
    line = f"For each variant, the cell with {criterion} (median over seeds) was selected."
    if question.compares_costs and any(choice.get("judged") == question.metric for choice in all_choices(select)):
        line += f" If no cell reached the target, the {label_of(replace(question, target=None))} decided."
    further = sorted({seed for choice in select["choices"] for seed in choice.get("confirmed_on", ())})
    if further:
        seeds += f", {', '.join(map(str, further))}"
        line += f" With noise, the mean on the last {len(further)} tuning seeds decided among the best cells."
    if select.get("per_seed"):
        first = f"The first tuning used the seed{'s' * (',' in seeds)} {seeds}"
        return f"{line} {first}. Further tunings, and the results above, have other seeds."
    used = f"seeds {seeds} were" if "," in seeds else f"seed {seeds} was"
    return f"{line} Only the tuning {used} used; the results above come from other seeds."


def _effort_lines(study: StudyResult) -> list[str]:
    """Return at most one line on how many combinations of parameters ("cells") the tuning tried.

    There is no line for the usual case, a fixed list with the same number of cells for every variant.
    """
    select = study.facts["select"]
    is_open_search = study.facts.get("sweep", {}).get("open")  # Such a search chooses its cells as it runs.
    if is_open_search:
        return [f"Every search had at most {select['trials']} cells, and ended earlier if it had converged."]
    cell_counts = {choice["cells"] for choice in select.get("choices", [])}
    reason_for_unequal_counts = select.get("unequal")  # from the scenario
    if len(cell_counts) > 1 or reason_for_unequal_counts:
        return [f"Variants had different numbers of cells. Reason: {reason_for_unequal_counts or 'not given'}"]
    return []


def _choice_row(choice: dict[str, Any], metric: str, is_stored: bool = False) -> list[str]:
    """Return the row of a variant in the table of selected cells. A cell is one combination of swept values."""
    # A dagger marks a selected cell that lies at the boundary of the swept values.
    boundaries = choice["edges"]
    dagger = EDGE_MARK if boundaries else ""
    selected_cell = dict(choice["cell"])
    for key, tuned in (choice.get("tuned") or {}).items():  # The chart marks the tuned cell.
        if (used := selected_cell[key]) != tuned:
            selected_cell[key] = f"{setting_text(used)} ({used / tuned:.2g} times the tuned {setting_text(tuned)})"
    n_tried_cells = choice["cells"]
    criterion = choice.get("judged", metric)  # the metric, or the cost to reach a target
    return [
        choice["variant"] + dagger + (f", seed {choice['seed']}" if "seed" in choice else ""),
        setting_text(selected_cell),
        "stored" if is_stored and n_tried_cells == 1 else f"{criterion}: {text_of(float(choice['value']))}",
        str(n_tried_cells),
        str(choice["failed"]),
        "; ".join(boundaries) or "no",
    ]


def left_out(result: Result | StudyResult) -> Table | None:
    """Return a table of the methods that are not among the baselines, with the reasons."""
    rows = [list(row) for row in result.facts.get("baselines", {}).get("left_out", {}).items()]
    return Table("Methods that do not apply", ["method", "reason"], rows, prose=True) if rows else None


def label_of(question: Question) -> str:
    """Return the value by which cells are compared, in words."""
    cost = column_of(question.cost).label
    if question.target is not None:
        return f"{cost} to {question.metric} = {question.target:g}"
    when = "the end" if question.budget is None else f"{setting_text(question.budget)} {cost}"
    return f"{column_of(question.metric).label} at {when}"


def method_of(run: Result) -> str:
    """Return the bare name of a run's method, without the values of swept parameters.

    If a study compares its methods at each value of a setting, such as the number of nodes, the name of a variant
    includes that value too. The bare name is then stored under "reported_as".
    """
    facts = run.facts
    if "reported_as" in facts:
        return facts["reported_as"]["method"]
    return _variant_of(run)


def _variant_of(run: Result) -> str:
    """Return the name of a run's variant without its swept values."""
    has_swept_values = bool(run.facts.get("cell"))
    if not has_swept_values:
        return run.variant
    # "of" names the variant that the run was made from. If the study has no variants, its own name is used.
    return run.facts.get("of") or run.facts["name"]


def cell_runs(swept: StudyResult) -> dict[str, list[list[Result]]]:
    """Return the runs of each cell, by variant."""
    variants: dict[str, dict[str, list[Result]]] = {}
    for run in swept.runs:
        cells = variants.setdefault(_variant_of(run), {})
        cell_key = repr(run.facts.get("cell"))
        cells.setdefault(cell_key, []).append(run)
    return {variant: list(cells.values()) for variant, cells in variants.items()}


def best_so_far(tuning: StudyResult, select: dict[str, Any]) -> StudyResult:
    """Return the runs of each variant's best finished cell in a tuning, or of its first cell if none has finished."""
    question = Question.stored(select)
    best_runs = []
    for cells in cell_runs(tuning).values():
        finished = [runs for runs in cells if all(run.status == "finished" for run in runs)]
        candidates = finished or cells[:1]
        # `ranking` sorts named groups of runs, so each cell gets its number as a name.
        runs_by_name = {str(k): runs for k, runs in enumerate(candidates)}
        best_name = ranking(question, runs_by_name)[0]
        best_runs += runs_by_name[best_name]
    return Subset(tuning.folder, tuple(best_runs), tuning)
