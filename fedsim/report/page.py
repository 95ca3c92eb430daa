"""Writes the report of a run or a study as one self-contained HTML file.

Jinja renders all text, so the answer and the tables need no JavaScript. `page.js` draws the numbers of `data.py`.
"""

from __future__ import annotations

import base64
import hashlib
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined

from fedsim.columns import column_of
from fedsim.errors import InputError
from fedsim.files import writing
from fedsim.report import comparison, pictures, reproduce, runs, sources, sweeps
from fedsim.report.data import page_data
from fedsim.report.parts import Table
from fedsim.results.answer import Answer, answer
from fedsim.results.comparison.choices import notes_of, overlap_notes
from fedsim.results.comparison.conclusion import Verdict
from fedsim.results.comparison.curves import final_value, outcomes
from fedsim.results.comparison.tables import texts
from fedsim.results.folder import write_whole
from fedsim.results.ownership import refuse_traps
from fedsim.results.result import ENDED, Result, StudyResult, load, with_runs

FILE = "report.html"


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
        refuse_traps(result.folder)
    file = Path(out) if out else result.folder / FILE
    text = html(result)
    with writing(file):
        file.parent.mkdir(parents=True, exist_ok=True)
        write_whole(file, text)
    return file


def html(result: Result | StudyResult) -> str:
    """Return the page. It does not depend on the date or the machine, so equal folders give equal pages."""
    said = answer(with_runs(result))
    return page_of(live_data(said, details_of(said)))


def page_of(data: dict[str, Any], live: str = "") -> str:
    """Return the page that shows the result of `live_data`. Updates come from `live`: a `server` or a `notebook`."""
    scripts = [_bokeh(), (Path(__file__).parent / "page.js").read_text(encoding="utf-8")]
    # The page's content security policy only allows scripts with these hashes.
    digests = [hashlib.sha256(script.encode()).digest() for script in scripts]
    hashes = [f"'sha256-{base64.b64encode(digest).decode()}'" for digest in digests]
    variables = {"data": data | {"html": {}}, "fragments": data["html"], "scripts": scripts, "hashes": hashes}
    return _templates().get_template("page.html").render(**variables, live=live) + "\n"


@cache
def _templates() -> Environment:
    loader = PackageLoader("fedsim.report", ".")
    return Environment(loader=loader, autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True)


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
    return text.replace("</script", r"<\/script").replace("<!--", r"<\!--")


def no_data(folder: Path) -> dict[str, Any]:
    """Return the data of a page which says that the folder has no results yet."""
    fragments: Any = _templates().get_template("answer.html").module
    top = fragments.top(folder.name, "waiting", False, [("", f"There are no results in {folder} yet.", "")], "", "")
    nothing = {"metrics": [], "costs": [], "columns": {}, "views": [], "tuning": None, "pool": []}
    return {**nothing, "name": folder.name, "hasEnded": False, "html": {"top": str(top)}}


def live_data(said: Answer, details: str) -> dict[str, Any]:
    """Return the parts of the page that change while a study runs: its numbers, and fragments of HTML."""
    fragments: Any = _templates().get_template("answer.html").module
    result = said.result
    tuning = result.tuning
    all_runs = [*(tuning.runs if tuning else []), *result.runs]
    has_ended = bool(result.runs) and all(run.status in ENDED for run in all_runs)
    shown_answer, notes = _shown_answer(said)
    swept = _swept(result)
    data = page_data(shown_answer, swept, result.facts.get("select") or {})
    broken = runs.not_finished([run for run in result.runs if run.status not in ("waiting", "running")])
    has_panels = len(said.views) > 1
    parts = {
        "top": _top(said, all_runs, has_ended),
        "overview": fragments.overview(_overview(said), map(_with_signs, said.sentences)) if has_panels else "",
        "notes": fragments.notes([*notes, *notes_of(result), *overlap_notes(result)]),
        "warnings": fragments.warnings(broken, *sources.privacy(result)),
        "choices": fragments.choices(*sweeps.choices(result)) if swept and isinstance(result, StudyResult) else "",
        "rest": details,
    }
    texts_by_place = {place: str(text) for place, text in parts.items()}
    return {**data, "name": _name_of(result), "hasEnded": has_ended, "html": texts_by_place}


def _name_of(result: Result | StudyResult) -> str:
    return result.facts.get("name") or result.folder.name


def _shown_answer(said: Answer) -> tuple[Answer, list[str]]:
    """Return the answer to draw, and notes on it. During a tuning, it is that of the best cells so far."""
    result = said.result
    tuning = result.tuning
    if tuning and not said.views and "select" in result.facts:
        select = result.facts["select"]
        seeds = ", ".join(map(str, select["seeds"]))
        note = f"The tuning is not finished. These are the best cells so far, on the tuning seeds ({seeds})."
        return answer(sweeps.best_so_far(tuning, select)), [note]
    return said, [*said.notes[:1], *said.caveats]


def _top(said: Answer, all_runs: list[Result], has_ended: bool) -> str:
    """Return the HTML at the top of the page: name, status, headlines, claim and progress."""
    fragments: Any = _templates().get_template("answer.html").module
    result = said.result
    standing = _standing(result)
    _, is_fine = runs.standing(result.runs)
    status = all_runs[0].outcome if len(all_runs) == 1 else f"{len(all_runs)} runs: {outcomes(all_runs)}"
    headlines = _headlines(said, has_ended, standing)
    progress = "" if has_ended else standing
    return fragments.top(_name_of(result), status, is_fine, headlines, _claim(result), progress, runs.subject(all_runs))


def _overview(said: Answer) -> Table:
    """Return the answer of each variant in all panels."""
    heads, rows = said.overview()
    cells = [[name, *(" ".join(texts(spread)).strip() for spread in row)] for name, row in rows]
    return Table(_with_signs(str(said.question)), heads, cells)


def _single_answer(said: Answer, name: str, its_runs: list[Result]) -> str:
    """Return the result of a variant that has nothing to be compared with."""
    question = said.question
    if not question.is_final:
        median, *_ = texts(question.spread(its_runs))
        return f"{_with_signs(str(question))}: {median}"
    final = final_value(its_runs, said.metric)
    if not isinstance(final, tuple):
        return f"{name}: {final}"
    median, *_ = texts(final)
    spent, *_ = texts(final_value(its_runs, said.cost))
    return f"Final {column_of(said.metric).label}: {median}, after {spent} {column_of(said.cost).label}"


def _headlines(said: Answer, has_ended: bool, standing: str) -> list[tuple[str, str, str]]:
    """Return the title, the headline and a second sentence of each view."""
    headlines = []
    for view in said.views:
        if view.verdict:
            headlines.append((view.title, *_verdict_sentences(view.verdict, said.cost)))
        elif has_ended:
            name, its_runs = next(iter(view.lines.items()))
            headlines.append((view.title, f"{_single_answer(said, name, its_runs)}.", ""))
    if headlines:
        return headlines
    return [("", standing if has_ended else "There is no answer until all runs have ended.", "")]


def _verdict_sentences(verdict: Verdict, cost: str) -> tuple[str, str]:
    """Return a headline and a second sentence. Costs come first if they are seconds, or if final values are equal."""
    on_values = _with_signs(verdict.answer)
    on_costs = _with_signs(verdict.costs)
    costs_decide = on_costs and (verdict.is_tie or "seconds" in cost)
    headline, detail = (on_costs, on_values) if costs_decide else (on_values, on_costs)
    clauses = [clause for clause in (detail, verdict.others.removeprefix("; ")) if clause]
    second_sentence = f"{'; '.join(clauses)}." if clauses else ""
    return f"{headline}.", second_sentence


def _with_signs(text: str) -> str:
    return text.replace(" <= ", " ≤ ").replace(" >= ", " ≥ ")


def details_of(said: Answer, with_figures: bool = True) -> str:
    """Return the sections that the page shows on request. Their figures of graphs and experts may take seconds."""
    return _templates().get_template("details.html").render(details=contents(said, with_figures))


def contents(said: Answer, with_figures: bool = True) -> dict[str, Any]:
    """Return the variables of these sections."""
    result = said.result
    tuning = said.result.tuning
    swept = _swept(said.result)
    all_runs = [*result.runs, *(tuning.runs if tuning else [])]
    first_runs = runs.first_of_each(result)
    if result.runs:
        compared, compared_notes = comparison.comparisons(result)
    else:
        compared, compared_notes = [], []
    graphs, no_graphs = pictures.topologies(first_runs) if with_figures else ([], [])
    return {
        "sentence": _standing(result),
        "figures": with_figures and pictures.families(result),
        "compared": compared,
        "compared_notes": compared_notes,
        "costs": runs.costs(result),
        "axes": swept and sweeps.axes(swept),
        "left_out": sweeps.left_out(result),
        "unfinished_cells": tuning and runs.not_finished(tuning.runs, "Tuning runs that did not finish"),
        "settings": runs.settings(first_runs),
        "graphs": graphs,
        "graph_notes": no_graphs,
        "partitions": pictures.partitions(first_runs),
        "constants": runs.constants(result),
        "sources": sources.sources(result),
        "machine": runs.machine(all_runs),
        "listed": runs.listed(all_runs),
        "digest": result.digest,
        "tuning_digest": tuning.digest if tuning else None,
        "is_study": len(all_runs) > 1,
        "again": reproduce.again(result),
    }


def _standing(result: Result | StudyResult) -> str:
    """Return a sentence about the status of the runs, and one about those of the tuning."""
    tuning = result.tuning
    if tuning and not result.runs:
        return f"The tuning has had {len(tuning.runs)} runs so far: {outcomes(tuning.runs)}."
    sentence, _ = runs.standing(result.runs)
    if not tuning:
        return sentence
    of_tuning, _ = runs.standing(tuning.runs)
    return f"{sentence} Tuning: {of_tuning}"


def _claim(result: Result | StudyResult) -> str:
    return result.facts.get("claim") or next((run.settings.get("claim", "") for run in result.runs), "")


def _swept(result: Result | StudyResult) -> StudyResult | None:
    """Return the study that has the cells of a sweep: the tuning, or the result itself. None if nothing was swept."""
    swept = result.tuning or result
    if isinstance(swept, StudyResult) and any(swept.facts.get("sweep", {}).get("axes", {}).values()):
        return swept
    return None
