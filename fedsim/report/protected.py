"""The page of results that protect their data: guarantee, model, costs and settings."""

from __future__ import annotations

from typing import Any

from fedsim.errors import InputError
from fedsim.privacy.statement import in_plain_words, statement
from fedsim.report import runs, sources
from fedsim.report.parts import Table, text_of
from fedsim.results.preparation_file import read_fitted
from fedsim.results.privacy_total import total_around
from fedsim.results.protected import covered_facts, covered_settings
from fedsim.results.result import Result, StudyResult

MOST_PARAMETERS = 200  # of a model whose numbers the page lists


def contents(result: Result | StudyResult) -> dict[str, Any]:
    """Return the variables of the template `protected.html`. They show the first run of each variant."""
    first_runs = runs.first_run_by_variant(result)
    protecting = {name: run for name, run in first_runs.items() if run.facts.get("protects")}
    costs = {name: covered_facts(run)["costs"] for name, run in protecting.items()}
    _, guarantees = sources.privacy(result)
    sections = {
        "Privacy": guarantees,
        "Model": _by_variant("Final model", {name: _model(run) for name, run in protecting.items()}),
        "Costs": _by_variant("Totals over all nodes", costs),
        "Settings": runs.settings({name: covered_settings(run) for name, run in first_runs.items()}),
    }
    name = result.facts.get("name") or result.folder.name
    lines = statement(result.facts, total_around(result) if isinstance(result, Result) else None)
    return {"name": name, "statement": lines, "explanation": in_plain_words(result.facts), "sections": sections}


def _model(run: Result) -> dict[str, Any]:
    """Return the size and the covered accuracy of a finished run's model, and its numbers if they are few."""
    if run.status != "finished":
        return {}
    size = run.facts["problem"]["dim"]
    facts = {"parameters": size}
    if score := run.facts.get("covered_accuracy"):
        facts |= {"covered accuracy": score["value"], "deviation of its noise": score["deviation"]}
    if size > MOST_PARAMETERS:
        return facts | {"numbers": "see fedsim export"}
    if coefficients := _by_column(run):
        return facts | coefficients
    from fedsim.results.models import read_vector  # This imports torch.

    vector = read_vector(run.complete_folder, "mean").tolist()
    return facts | {f"x[{place}]": number for place, number in enumerate(vector)}


def _by_column(run: Result) -> dict[str, Any]:
    """Return the coefficients of a linear model in the units of its columns, if the guarantee covers these."""
    fitted = read_fitted(run.complete_folder)
    if fitted is None or fitted.uncovered or not fitted.preparation.columns:
        return {}
    try:
        table: Any = run.coefficients()
    except InputError:  # The model is not linear in these columns.
        return {}
    if table.ndim == 1:
        return {f"coefficient of {name}": value for name, value in table.items()}
    return {f"coefficient of {name}, for {label}": value for (name, label), value in table.stack().items()}


def _by_variant(caption: str, columns: dict[str, dict[str, Any]]) -> list[Table]:
    keys = dict.fromkeys(key for column in columns.values() for key in column)
    rows = [[key, *(text_of(column.get(key)) for column in columns.values())] for key in keys]
    return [Table(caption, ["", *columns], rows)] if rows else []
