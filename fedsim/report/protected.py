"""The page of results that protect their data: guarantee, model, costs and settings."""

from __future__ import annotations

from collections import Counter
from typing import Any

from fedsim.errors import InputError
from fedsim.privacy.statement import in_plain_words, statement
from fedsim.report import runs, sources
from fedsim.report.parts import Table, text_of
from fedsim.results.comparison.curves import variants
from fedsim.results.ending import OUTCOMES
from fedsim.results.preparation_file import Fitted, read_fitted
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
    texts = {"statement": lines, "explanation": in_plain_words(result.facts), "failures": _failures(result)}
    return {"name": name, "sections": sections, **texts}


def _failures(result: Result | StudyResult) -> list[str]:
    """Return a sentence on each variant with runs that have not finished. Their messages may reveal records."""
    sentences = []
    for name, its_runs in variants(result).items():
        for outcome, count in Counter(run.outcome for run in its_runs if run.outcome != "finished").items():
            words = OUTCOMES[outcome]
            if len(its_runs) > 1:
                sentences.append(f"{name}: {count} of {len(its_runs)} runs {words.of_several}.")
            else:
                of_variant = f"of {name} " * (len(result.runs) > 1)
                sentences.append(f"The run {of_variant}{words.of_one}, so its model is left out.")
    return sentences


def _model(run: Result) -> dict[str, Any]:
    """Return the size and the covered accuracy of a finished run's model, and its numbers if they are few."""
    if run.outcome != "finished":
        return {}
    size = run.facts["problem"]["dim"]
    facts = {"parameters": size}
    if score := run.facts.get("covered_accuracy"):
        facts |= {"covered accuracy": score["value"], "deviation of its noise": score["deviation"]}
    if size > MOST_PARAMETERS:
        return facts | {"numbers": "see fedsim export"}
    fitted = read_fitted(run.complete_folder)
    if fitted and not fitted.uncovered:
        if coefficients := _by_column(run, fitted):
            return facts | coefficients | _on_gaps(fitted)
        facts |= _on_gaps(fitted)
    from fedsim.results.models import read_vector  # This imports torch.

    vector = read_vector(run.complete_folder, "mean").tolist()
    return facts | {f"x[{place}]": number for place, number in enumerate(vector)}


def _on_gaps(fitted: Fitted) -> dict[str, Any]:
    """Return the value that a missing number counts as in each column, and the inputs that have no coefficient."""
    preparation = fitted.preparation
    values = preparation.gap_means
    if preparation.fills_middle and not (values or preparation.gap_features):
        values = {name: preparation.raw_value(name, 0) for name in preparation.ranges}
    facts: dict[str, Any] = {f"value of a gap in {name}": value for name, value in values.items()}
    if preparation.gap_features and not preparation.marked:
        facts["further inputs, which only mark gaps"] = len(preparation.ranges)
    return facts


def _by_column(run: Result, fitted: Fitted) -> dict[str, Any]:
    """Return the coefficients of a linear model in the units of its columns."""
    try:
        table: Any = run.coefficients()
    except InputError:  # The model is not linear in these columns.
        return {}
    table = table.set_axis([*(f"coefficient of {name}" for name in table.index[:-1]), "intercept"])
    target = fitted.preparation.label or "the label"
    if table.ndim > 1:
        by_class = {f"{name}, for {label}": value for (name, label), value in table.stack().items()}
        return {"output": f"a score for each class of {target}", **by_class}
    if fitted.outputs.classes is None:
        return dict(table.items())
    score = "the log-odds" if fitted.outputs.scores == "logits" else "a score"
    return {"output": f"{score} that {target} is {1 if table.name is None else table.name}", **table}


def _by_variant(caption: str, columns: dict[str, dict[str, Any]]) -> list[Table]:
    keys = dict.fromkeys(key for column in columns.values() for key in column)
    rows = [[key, *(text_of(column.get(key)) for column in columns.values())] for key in keys]
    return [Table(caption, ["", *columns], rows)] if rows else []
