"""Writes the report of a run or a study as one self-contained HTML file.

Jinja renders all text, so the answer and the tables need no JavaScript. `page.js` draws the numbers of `data.py`.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Sequence
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from jinja2 import Environment, PackageLoader, StrictUndefined

from fedsim.columns import column_of
from fedsim.errors import InputError
from fedsim.files import writing
from fedsim.report import comparison, pictures, reproduce, runs, sources, sweeps
from fedsim.report.data import page_data
from fedsim.report.parts import Table
from fedsim.report.runs import all_finished, subject
from fedsim.results.answer import Answer, answer
from fedsim.results.comparison.choices import notes_of, overlap_notes
from fedsim.results.comparison.conclusion import Verdict
from fedsim.results.comparison.curves import Spread, final_quartiles, outcome_summary
from fedsim.results.comparison.grouping import RunsByVariant
from fedsim.results.comparison.tables import spread_text, texts
from fedsim.results.folder import write_whole
from fedsim.results.ownership import refuse_unsafe_folder
from fedsim.results.result import ENDED_STATUSES, Result, StudyResult, load, with_runs

FILE = "report.html"


class _Headline(NamedTuple):
    """The conclusion of one panel, as the top of the page shows it."""

    panel_title: str
    sentence: str
    second_sentence: str = ""


def write(folder: str | Path, out: str | Path | None = None) -> Path:
    """Write a report of the results of `fedsim run` or `fedsim sweep`. The runs need not be finished.

    Args:
        out: the file (default `report.html` in the folder).

    Returns:
        The path of the report.

    Raises:
        InputError: the folder is neither a run nor a study.
    """
    result = load(folder)
    if out is None:
        refuse_unsafe_folder(result.folder)
    file = Path(out) if out else result.folder / FILE
    text = html(result)
    with writing(file):
        file.parent.mkdir(parents=True, exist_ok=True)
        write_whole(file, text)
    return file


def html(result: Result | StudyResult) -> str:
    """Return the page. It does not depend on the date or the machine, so equal folders give equal pages."""
    study_answer = answer(with_runs(result))
    return page_of(live_data(study_answer, details_of(study_answer)))


def page_of(data: dict[str, Any], live: str = "") -> str:
    """Return the whole page as HTML.

    Args:
        data: the numbers for the page's script, and the rendered fragments of HTML under the key "html".
        live: where updates come from: "server", "notebook", or an empty text for a file without updates.
    """
    scripts = [_bokeh(), (Path(__file__).parent / "page.js").read_text(encoding="utf-8")]
    # The page's content security policy only allows scripts with these hashes.
    digests = [hashlib.sha256(script.encode()).digest() for script in scripts]
    hashes = [f"'sha256-{base64.b64encode(digest).decode()}'" for digest in digests]
    # The fragments are inserted into the page itself, so the script needs no second copy.
    script_data = data | {"html": {}}
    variables = {"data": script_data, "fragments": data["html"], "scripts": scripts, "hashes": hashes}
    return _templates().get_template("page.html").render(**variables, live=live) + "\n"


@cache
def _templates() -> Environment:
    loader = PackageLoader("fedsim.report", ".")
    return Environment(loader=loader, autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True)


def _macros() -> Any:
    """Return the macros of `answer.html`, each of which renders one section of the page."""
    return _templates().get_template("answer.html").module


@cache
def _bokeh() -> str:
    """Return the scripts of BokehJS, with their licence. Importing the Python package would take seconds.

    Raises:
        InputError: Bokeh is not installed.
    """
    package = find_spec("bokeh")
    if package is None or package.origin is None:
        raise InputError("report: the page needs Bokeh. Install it with `pip install bokeh`")
    folder = Path(package.origin).parent / "server" / "static" / "js"
    text = "\n".join((folder / name).read_text(encoding="utf-8") for name in ("bokeh.min.js", "bokeh-api.min.js"))
    # The text goes into a `<script>` element, in which the HTML parser would react to these two sequences.
    return text.replace("</script", r"<\/script").replace("<!--", r"<\!--")


def no_data(folder: Path) -> dict[str, Any]:
    """Return the data of a page which says that the folder has no results yet."""
    headline = _Headline(panel_title="", sentence=f"There are no results in {folder} yet.")
    top_of_page = _macros().top(
        name=folder.name,
        status="waiting",
        fine=False,  # styles the status as still open
        headlines=[headline],
        claim="",
        standing="",  # no sentence on the progress of the runs
    )
    # The script expects all of these keys. "pool" is the list of the arrays of all curves.
    empty_numbers = {"metrics": [], "costs": [], "columns": {}, "views": [], "tuning": None, "pool": []}
    return {**empty_numbers, "name": folder.name, "hasEnded": False, "html": {"top": str(top_of_page)}}


def live_data(study_answer: Answer, details: str) -> dict[str, Any]:
    """Return the parts of the page that change while a study runs: its numbers, and sections of HTML.

    Args:
        study_answer: the comparison of the study's final runs.
        details: the HTML of the sections that the page shows on request, below everything else.
    """
    result = study_answer.result
    tuning = result.tuning
    all_runs = [*(tuning.runs if tuning else []), *result.runs]
    has_ended = bool(result.runs) and all(run.status in ENDED_STATUSES for run in all_runs)

    # The curves show the final runs. Until those have observations, they show the best runs of the tuning instead.
    answer_of_curves, notes_on_curves = _drawn_answer(study_answer)
    swept_study = _swept_study(result)  # the runs that try several values of some parameters, or None
    numbers = page_data(answer_of_curves, swept_study, select=result.facts.get("select") or {})

    sections = {
        "top": _top(study_answer, all_runs, has_ended),
        **_middle_sections(study_answer, notes_on_curves, has_sweep=bool(swept_study)),
        "rest": details,
    }
    html_by_section = {name: str(text) for name, text in sections.items()}
    return {**numbers, "name": _name_of(result), "hasEnded": has_ended, "html": html_by_section}


def _middle_sections(study_answer: Answer, notes: list[str], has_sweep: bool) -> dict[str, str]:
    """Return the HTML of the overview, the notes, the warnings and the selected parameters. Some may be empty."""
    macros = _macros()
    result = study_answer.result
    stopped_runs = [run for run in result.runs if run.status not in ("waiting", "running")]
    failures_table = runs.not_finished(stopped_runs)
    overview = _overview_section(study_answer)
    notes_section = macros.notes([*dict.fromkeys([*notes, *notes_of(result), *overlap_notes(result)])])
    privacy_lines, privacy_tables = sources.privacy(result)
    return {
        "overview": overview,
        "notes": notes_section,
        "warnings": macros.warnings(failures_table, privacy_lines, privacy_tables),
        "choices": _choices_section(result) if has_sweep else "",
    }


def _overview_section(study_answer: Answer) -> str:
    """Return the HTML that summarises all panels. It is empty unless there are several."""
    if len(study_answer.views) <= 1:
        return ""
    sentences = map(_with_unicode_signs, study_answer.sentences)
    return _macros().overview(_overview(study_answer), sentences)


def _choices_section(result: Result | StudyResult) -> str:
    """Return the HTML of the parameters that a tuning has selected. It is empty for a single run."""
    if not isinstance(result, StudyResult):
        return ""
    table, lines = sweeps.choices(result)
    return _macros().choices(table, lines)


def _name_of(result: Result | StudyResult) -> str:
    return result.facts.get("name") or result.folder.name


def _drawn_answer(study_answer: Answer) -> tuple[Answer, list[str]]:
    """Return the comparison that the page draws, and notes on it.

    This is usually `study_answer`. But a tuned study first tries parameters, and only then runs the best ones again.
    Until these final runs have observations, the page compares the best parameters (cells) of the tuning so far.
    """
    result = study_answer.result
    tuning = result.tuning
    if tuning and not study_answer.has_observations and "select" in result.facts:
        select = result.facts["select"]
        seeds = ", ".join(map(str, select["seeds"]))
        note = f"The tuning is not finished. These are the best cells so far, on the tuning seeds ({seeds})."
        return answer(sweeps.best_so_far(tuning, select)), [note]
    # `Answer.notes` would also say that tables only show the best variants, but the page shows all.
    return study_answer, [*study_answer.seed_notes, *study_answer.caveats]


def _top(study_answer: Answer, all_runs: list[Result], has_ended: bool) -> str:
    """Return the HTML at the top of the page, which names the study and gives its status and its answer.

    `all_runs` has the runs of the tuning, followed by the reported runs.
    """
    result = study_answer.result
    progress_sentence = _status_sentence(result)
    short_status = all_runs[0].outcome if len(all_runs) == 1 else f"{len(all_runs)} runs: {outcome_summary(all_runs)}"
    return _macros().top(
        name=_name_of(result),
        status=short_status,  # a label next to the name
        fine=all_finished(result.runs),  # If this is false, the label is highlighted.
        headlines=_headlines(study_answer, has_ended, progress_sentence),
        claim=_claim(result),  # the user's text under the scenario's key `claim`
        standing="" if has_ended else progress_sentence,  # a line on the progress, below the headlines
        subject=subject(all_runs),  # a line that names the methods, problems and graphs
    )


def _overview(study_answer: Answer) -> Table:
    """Return the answer of each variant in all panels."""
    heads, rows = study_answer.overview()
    cells = [[name, *map(spread_text, row)] for name, row in rows]
    return Table(_with_unicode_signs(str(study_answer.question)), heads, cells)


def _single_answer(study_answer: Answer, runs_by_variant: RunsByVariant) -> str:
    """Return the headline of a panel without a comparison: the result of its first variant.

    The result is the answer to the study's question.
    """
    name, its_runs = next(iter(runs_by_variant.items()))
    prefix = f"{name}: " if len(runs_by_variant) > 1 else ""  # A lone variant needs no name.
    question = study_answer.question
    if not question.is_final:  # The question is about a target or a budget.
        question_text = _with_unicode_signs(str(question))
        return f"{prefix}{question_text}: {_median_text(question.spread(its_runs))}"
    final_values = final_quartiles(its_runs, study_answer.metric)
    if isinstance(final_values, str):  # This text says why there are no final values. It always gets the name.
        return f"{name}: {final_values}"
    return prefix + _final_value_sentence(study_answer, its_runs, final_values)


def _final_value_sentence(study_answer: Answer, variant_runs: Sequence[Result], final_values: Spread) -> str:
    """Return a text such as "Final loss: 0.1, after 500 rounds", with the medians over a variant's runs."""
    median_value = _median_text(final_values)
    median_cost = _median_text(final_quartiles(variant_runs, study_answer.cost))
    metric_label = column_of(study_answer.metric).label
    cost_label = column_of(study_answer.cost).label
    return f"Final {metric_label}: {median_value}, after {median_cost} {cost_label}"


def _median_text(quartiles_or_reason: Spread) -> str:
    """Return the median as a text, or the reason why there is none."""
    median_text, _ = texts(quartiles_or_reason)
    return median_text


def _headlines(study_answer: Answer, has_ended: bool, status_sentence: str) -> list[_Headline]:
    """Return a headline for each panel that has a conclusion, or else a single one about the status."""
    headlines = []
    for panel in study_answer.views:
        if panel.verdict:
            sentence, second_sentence = _verdict_sentences(panel.verdict, study_answer.cost)
            headlines.append(_Headline(panel.title, sentence, second_sentence))
        elif has_ended:
            # The panel has a single variant, or its variants cannot be compared (see `verdicts`). The first is shown.
            headlines.append(_Headline(panel.title, f"{_single_answer(study_answer, panel.lines)}."))
    if headlines:
        return headlines
    sentence = status_sentence if has_ended else "There is no answer until all runs have ended."
    return [_Headline(panel_title="", sentence=sentence)]


def _verdict_sentences(verdict: Verdict, cost_column: str) -> tuple[str, str]:
    """Return the headline of a comparison, and a second sentence with the rest, which may be empty.

    The headline is usually the verdict's answer. A verdict may also compare the costs of reaching a common value of the
    metric, measured in `cost_column`. This comparison becomes the headline if the best variants end equally well, or if
    the cost is a time, so that it says which variant is fastest.
    """
    answer_text = _with_unicode_signs(verdict.answer)
    costs_text = _with_unicode_signs(verdict.costs)  # empty if costs were not compared
    cost_is_time = "seconds" in cost_column
    if costs_text and (verdict.is_tie or cost_is_time):
        headline, detail = costs_text, answer_text
    else:
        headline, detail = answer_text, costs_text
    # `verdict.others` has clauses on further variants, each of which begins with a semicolon.
    on_other_variants = verdict.others.removeprefix("; ")
    clauses = [clause for clause in (detail, on_other_variants) if clause]
    second_sentence = f"{'; '.join(clauses)}." if clauses else ""
    return f"{headline}.", second_sentence


def _with_unicode_signs(text: str) -> str:
    return text.replace(" <= ", " ≤ ").replace(" >= ", " ≥ ")


def details_of(study_answer: Answer, with_figures: bool = True) -> str:
    """Return the sections that the page shows on request. Their figures of graphs and experts may take seconds."""
    return _templates().get_template("details.html").render(details=contents(study_answer, with_figures))


def contents(study_answer: Answer, with_figures: bool = True) -> dict[str, Any]:
    """Return the variables of the template `details.html`, which has the sections that the page shows on request.

    The template leaves out a part whose value is False, None or empty. "again" has the commands that reproduce the
    result.
    """
    result = study_answer.result
    tuning = result.tuning
    swept = _swept_study(result)
    all_runs = [*result.runs, *(tuning.runs if tuning else [])]
    first_runs = runs.first_run_by_variant(result)
    if result.runs:
        compared, compared_notes = comparison.comparisons(result)
    else:
        compared, compared_notes = [], []
    graphs, graph_notes = pictures.topologies(first_runs) if with_figures else ([], [])
    return {
        "sentence": _status_sentence(result),
        "figures": pictures.expert_figures(result) if with_figures else False,
        "compared": compared,
        "compared_notes": compared_notes,
        "costs": runs.costs(result),
        "axes": sweeps.axes(swept) if swept else None,  # the swept values
        "left_out": sweeps.left_out(result),  # the methods that do not apply
        "unfinished_cells": tuning and runs.not_finished(tuning.runs, "Tuning runs that did not finish"),
        "settings": runs.settings(first_runs),
        "graphs": graphs,
        "graph_notes": graph_notes,
        "partitions": pictures.partitions(first_runs),
        "constants": runs.constants(result),
        "sources": sources.sources(result),
        "machine": runs.machine(all_runs),
        "listed": runs.digest_table(all_runs),
        "digest": result.digest,
        "tuning_digest": tuning.digest if tuning else None,
        "is_study": len(all_runs) > 1,
        "again": reproduce.instructions(result),
    }


def _status_sentence(result: Result | StudyResult) -> str:
    """Return a sentence about the status of the runs, and one about those of the tuning."""
    tuning = result.tuning
    if tuning and not result.runs:
        return f"The tuning has had {len(tuning.runs)} runs so far: {outcome_summary(tuning.runs)}."
    sentence = runs.status_sentence(result.runs)
    if not tuning:
        return sentence
    of_tuning = runs.status_sentence(tuning.runs)
    return f"{sentence} Tuning: {of_tuning}"


def _claim(result: Result | StudyResult) -> str:
    """Return the text of `claim` in the scenario of the study, or else in that of its first run. It may be empty."""
    return result.facts.get("claim") or next((run.settings.get("claim", "") for run in result.runs), "")


def _swept_study(result: Result | StudyResult) -> StudyResult | None:
    """Return the study that has the cells of a sweep: the tuning, or the result itself. None if nothing was swept."""
    swept = result.tuning or result
    if not isinstance(swept, StudyResult):
        return None
    axes_by_variant = swept.facts.get("sweep", {}).get("axes", {})  # An axis is a swept key with its values.
    return swept if any(axes_by_variant.values()) else None
