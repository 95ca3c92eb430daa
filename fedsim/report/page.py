"""Writes the report of a run or a study as one self-contained HTML file.

Jinja renders all text, so the answer and the tables need no JavaScript. `page.js` draws the numbers of `data.py`.
"""

from __future__ import annotations

import base64
import hashlib
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from jinja2 import Environment, PackageLoader, StrictUndefined

from fedsim.columns import column_of
from fedsim.errors import InputError, advice_to_install, counted
from fedsim.files import UNNAMED, writing
from fedsim.report import comparison, pictures, protected, reproduce, runs, sources, sweeps
from fedsim.report.data import page_data
from fedsim.report.parts import Table, capitalised
from fedsim.report.runs import all_finished, subject
from fedsim.results.answer import Answer, answer
from fedsim.results.comparison.choices import claim_of, default_metric
from fedsim.results.comparison.curves import final_quartiles, outcome_summary
from fedsim.results.comparison.grouping import RunsByVariant
from fedsim.results.comparison.notes import notes_of, overlap_notes
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.section import texts
from fedsim.results.comparison.tables import spread_text
from fedsim.results.folder import OWNERS_PAGE, PAGE, write_whole
from fedsim.results.labels import Labels, labelled
from fedsim.results.ownership import refuse_as_output, refuse_unsafe_folder
from fedsim.results.protected import protects
from fedsim.results.result import Result, StudyResult, load, with_runs
from fedsim.results.result_line import STOPPED_EARLY, course_of, outcome_sentence, state_of, verdicts_of

FILE = PAGE


def write(
    folder: str | Path, out: str | Path | None = None, labels: Labels | None = None, metrics: bool = False
) -> Path:
    """Write a report of the results of `fedsim run` or `fedsim sweep`. The runs need not be finished.

    Args:
        out: the file (default `report.html` in the folder).
        labels: other names for variants, as in `plot`.
        metrics: whether the page of a run that protects its data has the exact metrics, and so is not private.
            Its default file is `report-not-private.html`.

    Returns:
        The path of the report.

    Raises:
        InputError: the folder is neither a run nor a study.
    """
    result = load(folder)
    if out is None:
        refuse_unsafe_folder(result.folder)
    reveals_records = metrics and protects(result)
    file = Path(out) if out else result.folder / (OWNERS_PAGE if reveals_records else FILE)
    if reveals_records and file.resolve() == (result.folder / FILE).resolve():
        raise InputError(f"{file}: this page may be shared, so it must not have exact metrics. Give another name")
    refuse_as_output(file, [result])
    text = html(result, labels, metrics)
    with writing(file):
        file.parent.mkdir(parents=True, exist_ok=True)
        write_whole(file, text)
    return file


def html(result: Result | StudyResult, labels: Labels | None = None, metrics: bool = False) -> str:
    """Return the page. It does not depend on the date or the machine, so equal folders give equal pages."""
    result = with_runs(result)
    if not labels and {run.variant for run in result.runs} == {UNNAMED}:
        labels = {UNNAMED: _name_of(result)}
    result = labelled([result], labels)[0]
    if protects(result) and not metrics:
        return _templates().get_template("protected.html").render(**protected.contents(result)) + "\n"
    study_answer = answer(result)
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


def no_data(folder: Path) -> dict[str, Any]:
    """Return the data of a page which says that the folder has no results yet."""
    headline = _Headline("", f"There are no results in {folder} yet.")
    top = _macros().top(name=folder.name, status="waiting", look="open", headlines=[headline], claim="", standing="")
    # The script expects all of these keys.
    numbers = {"metrics": [], "costs": [], "columns": {}, "views": [], "tuning": None, "pool": []}
    return {**numbers, "name": folder.name, "hasEnded": False, "html": {"top": str(top)}}


def live_data(study_answer: Answer, details: str) -> dict[str, Any]:
    """Return the parts of the page that change while a study runs: its numbers, and sections of HTML.

    Args:
        study_answer: the comparison of the study's final runs.
        details: the HTML of the sections that the page shows on request, below everything else.
    """
    macros = _macros()
    result = study_answer.result
    tuning = result.tuning
    name = _name_of(result)
    select = result.facts.get("select") or {}
    swept = _swept_study(result)
    all_runs = [*(tuning.runs if tuning else []), *result.runs]
    has_ended = bool(result.runs) and all(run.ending.has_ended for run in all_runs)

    # The curves show the reported runs. Until those have observations, they show the best cells of the tuning so far.
    if tuning and not study_answer.has_observations and "select" in result.facts:
        seeds = ", ".join(map(str, select["seeds"]))
        notes = [f"The tuning is not finished. These are the best cells so far, on the tuning seeds ({seeds})."]
        numbers = page_data(answer(sweeps.best_so_far(tuning, select)), swept, select)
    else:
        # `Answer.notes` would also say that tables only show the best variants, but the page shows all.
        notes = [*study_answer.seed_notes, *study_answer.caveats]
        numbers = page_data(study_answer, swept, select)

    status_sentence = _status_sentence(result)
    top = macros.top(
        name=name,
        status=_status_of(all_runs),
        look=_look_of_status(result.runs),
        headlines=_headlines(study_answer, has_ended, status_sentence),
        claim=claim_of(result),
        standing="" if has_ended else status_sentence,
        subject=subject(all_runs),
        reveals_records=protects(result),
    )

    # Several panels get an overview, with the answer of each variant in all of them.
    overview = ""
    if len(study_answer.views) > 1:
        heads, rows = study_answer.overview()
        cells = [[variant, *map(spread_text, spreads)] for variant, spreads in rows]
        table = Table(_with_unicode_signs(str(study_answer.question)), heads, cells)
        sentences = map(_with_unicode_signs, (*study_answer.sentences, *study_answer.changes))
        figures = pictures.across_figures(result, table.caption) if has_ended else []
        overview = macros.overview(table, figures, sentences)

    stopped_runs = [run for run in result.runs if run.status not in ("waiting", "running")]
    sections = {
        "top": top,
        "overview": overview,
        "notes": macros.notes([*dict.fromkeys([*notes, *notes_of(result), *overlap_notes(result)])]),
        "warnings": macros.warnings(runs.not_finished(stopped_runs), *sources.privacy(result)),
        "choices": macros.choices(*sweeps.choices(result)) if swept and isinstance(result, StudyResult) else "",
        "rest": details,
    }
    return {**numbers, "name": name, "hasEnded": has_ended, "html": {key: str(text) for key, text in sections.items()}}


def _status_of(runs: list[Result]) -> str:
    if len(runs) != 1:
        return f"{len(runs)} runs: {outcome_summary(runs)}"
    is_at_horizon = state_of(runs[0]) == "finished" and runs[0].ending.cause == "horizon"
    return "finished at its horizon" if is_at_horizon else state_of(runs[0])


def _look_of_status(runs: list[Result]) -> str:
    """Return the status's class of style. Green is only for runs that have converged, or reached their goal."""
    if not all_finished(runs) or STOPPED_EARLY in map(state_of, runs):
        return "open"
    return "" if all(run.ending.cause in ("converged", "goal") for run in runs) else "plain"


def _name_of(result: Result | StudyResult) -> str:
    """Return the name of a result's scenario, or that of its folder if it has none."""
    name = result.facts.get("name") or UNNAMED
    return result.folder.resolve().name if name == UNNAMED else name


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
        "settings": runs.settings({name: runs.written_settings(run) for name, run in first_runs.items()}),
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


class _Headline(NamedTuple):
    """The conclusion of one panel, as the top of the page shows it."""

    panel_title: str
    sentence: str
    second_sentence: str = ""


def _headlines(study_answer: Answer, has_ended: bool, status_sentence: str) -> list[_Headline]:
    """Return a headline for each panel that has a conclusion, or else a single one about the status."""
    runs = study_answer.result.runs
    if len(runs) == 1 and runs[0].outcome not in ("finished", "waiting", "running"):
        outcome, _, reason = outcome_sentence(runs[0]).partition(": ")
        return [_Headline("", f"{capitalised(outcome)}.", reason and f"{capitalised(reason)}.")]
    headlines = []
    for panel in study_answer.views:
        if verdict := panel.verdict:
            first, second = verdict.answer, [verdict.answer_caveat, verdict.costs]
            # The costs lead if the best variants end equally well, or if they are times, and so say who is fastest.
            if verdict.costs and (verdict.is_tie or "seconds" in study_answer.cost):
                first, second = verdict.costs, [verdict.answer, verdict.answer_caveat]
            rest = ". ".join(filter(None, (*second, verdict.others, verdict.caveats)))
            headlines.append(_Headline(panel.title, f"{first}.", f"{rest}." if rest else ""))
        elif has_ended:
            # The panel has a single variant, or its variants cannot be compared (see `verdicts`).
            first, *others = (f"{sentence}." for sentence in _result_sentences(study_answer, panel.lines))
            headlines.append(_Headline(panel.title, first, " ".join(others)))
    if headlines:
        return headlines
    return [_Headline("", status_sentence if has_ended else "There is no answer until all runs have ended.")]


def _result_sentences(study_answer: Answer, runs_by_variant: RunsByVariant) -> list[str]:
    """Return the sentences on a panel without a comparison. Those on a single run begin with its ending."""
    run, *others = study_answer.result.runs
    verdicts = [] if others else [capitalised(_with_unicode_signs(text)) for text in verdicts_of(run)]
    if verdicts and state_of(run) != "finished":
        return [*verdicts, f"The metric {course_of(run, default_metric([run]))}"]
    return [_first_result(study_answer.question, runs_by_variant), *verdicts]


def _first_result(question: Question, runs_by_variant: RunsByVariant) -> str:
    """Return the answer of a panel's first variant, such as "Final objective: 0.1, after 500 gradients"."""
    name, its_runs = next(iter(runs_by_variant.items()))
    prefix = f"{name}: " if len(runs_by_variant) > 1 else ""
    if not question.is_final:
        value, _ = texts(question.spread(its_runs))
        return f"{prefix}{_with_unicode_signs(str(question))}: {value}"
    final_values = final_quartiles(its_runs, question.metric)
    if isinstance(final_values, str):  # This says why there are none, and always gets the name.
        return f"{name}: {final_values}"
    value, _ = texts(final_values)
    cost, _ = texts(final_quartiles(its_runs, question.cost))
    return f"{prefix}Final {column_of(question.metric).label}: {value}, after {cost} {column_of(question.cost).label}"


def _status_sentence(result: Result | StudyResult) -> str:
    """Return a sentence about the status of the runs, and one about those of the tuning."""
    tuning = result.tuning
    if tuning and not result.runs:
        return f"The tuning has had {counted(len(tuning.runs), 'run')} so far: {outcome_summary(tuning.runs)}."
    sentence = runs.status_sentence(result.runs)
    if not tuning:
        return sentence
    of_tuning = runs.status_sentence(tuning.runs)
    return f"{sentence} Tuning: {of_tuning}"


def _swept_study(result: Result | StudyResult) -> StudyResult | None:
    """Return the study that has the cells of a sweep: the tuning, or the result itself. None if nothing was swept."""
    swept = result.tuning or result
    if not isinstance(swept, StudyResult):
        return None
    axes_by_variant = swept.facts.get("sweep", {}).get("axes", {})  # An axis is a swept key with its values.
    return swept if any(axes_by_variant.values()) else None


def _with_unicode_signs(text: str) -> str:
    return text.replace(" <= ", " ≤ ").replace(" >= ", " ≥ ")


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
        raise InputError(f"report: the page needs Bokeh. {advice_to_install()}")
    folder = Path(package.origin).parent / "server" / "static" / "js"
    text = "\n".join((folder / name).read_text(encoding="utf-8") for name in ("bokeh.min.js", "bokeh-api.min.js"))
    # The text goes into a `<script>` element, in which the HTML parser would react to these two sequences.
    return text.replace("</script", r"<\/script").replace("<!--", r"<\!--")
