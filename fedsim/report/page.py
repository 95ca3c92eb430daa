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
from fedsim.report.data import DETAILED, page_data
from fedsim.results.answer import Answer, answer, final_value, texts
from fedsim.results.comparison.curves import edge_notes, outcomes
from fedsim.results.folder import write_whole
from fedsim.results.ownership import refuse_traps
from fedsim.results.result import ENDED, Result, StudyResult, Subset, load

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


def html(result: Result | StudyResult | None, live: str = "", data: dict[str, Any] | None = None) -> str:
    """Return the page. It does not depend on the date or the machine, so equal folders give equal pages.

    Args:
        result: the run or study. Without one, the page only has the parts that follow from `data`.
        live: where updates come from: `server`, `notebook`, or nowhere.
        data: the result of `live_data`, if it is known.
    """
    said = result and answer(result)
    scripts = [_bokeh(), (Path(__file__).parent / "page.js").read_text(encoding="utf-8")]
    hashes = [f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'" for text in scripts]
    variables = {"data": data or live_data(result, Path(), said), "details": said and contents(said)}
    return _templates().get_template("page.html").render(**variables, live=live, scripts=scripts, hashes=hashes) + "\n"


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


def live_data(result: Result | StudyResult | None, folder: Path, said: Answer | None = None) -> dict[str, Any]:
    """Return the parts of the page that change while a study runs: its numbers, and some fragments of HTML.

    Args:
        result: the run or study, or None if its folder does not exist yet.
        folder: this folder.
        said: the answer of the result, if it is known.
    """
    fragments: Any = _templates().get_template("answer.html").module
    if result is None:
        top = fragments.top(folder.name, "waiting", False, [("", f"There are no results in {folder} yet.", "")], "", "")
        nothing = {"metrics": [], "costs": [], "columns": {}, "views": [], "tuning": None, "pool": []}
        return {**nothing, "name": folder.name, "hasEnded": False, "html": {"top": str(top)}}
    said, tuning = said or answer(result), result.tuning
    everything, name = [*(tuning.runs if tuning else []), *result.runs], result.facts.get("name") or result.folder.name
    has_ended = bool(result.runs) and all(run.status in ENDED for run in everything)
    standing, fine = runs.standing(result.runs)
    if tuning:
        standing += f" Tuning: {runs.standing(tuning.runs)[0]}"
    # Until the first reported run has started, the tuning runs are shown.
    shown = answer(tuning) if tuning and not said.views else said
    swept = _swept(result)
    data = page_data(shown, swept, result.facts.get("select") or {})
    status = f"{len(everything)} runs: {outcomes(everything)}" if len(everything) != 1 else everything[0].outcome
    headlines = _headlines(said, has_ended, standing)
    broken = runs.not_finished([run for run in result.runs if run.status not in ("waiting", "running")])
    parts = {
        "top": fragments.top(name, status, fine, headlines, _claim(result), "" if has_ended else standing),
        "notes": fragments.notes([*shown.notes[:1], *edge_notes(result)]),
        "warnings": fragments.warnings(broken, *sources.privacy(result)),
        "choices": fragments.choices(*sweeps.choices(result)) if swept and isinstance(result, StudyResult) else "",
    }
    return {**data, "name": name, "hasEnded": has_ended, "html": {place: str(text) for place, text in parts.items()}}


def _headlines(said: Answer, has_ended: bool, standing: str) -> list[tuple[str, str, str]]:
    """Return the title, the headline and a second sentence of each view. If final values are equal, costs decide."""
    lines = []
    for view in said.views:
        verdict, (name, own) = view.verdict, next(iter(view.lines.items()))
        if verdict:
            first, second = (
                verdict.final + verdict.left_out,
                verdict.costs.replace(" <= ", " ≤ ").replace(" >= ", " ≥ "),
            )
            first, second = (
                (second, first) if second and (verdict.is_tie or "seconds" in said.cost) else (first, second)
            )
            lines.append((view.title, f"{first}.", second and f"{second}."))
        elif has_ended and isinstance(final := final_value(own, said.metric), tuple):
            spent = f"{texts(final_value(own, said.cost))[0]} {column_of(said.cost).label}"
            lines.append((view.title, f"Final {column_of(said.metric).label}: {texts(final)[0]}, after {spent}.", ""))
        elif has_ended:
            lines.append((view.title, f"{name}: {final_value(own, said.metric)}.", ""))
    return lines or [("", standing if has_ended else "There is no answer until all runs have ended.", "")]


def contents(said: Answer) -> dict[str, Any]:
    """Return the variables of the sections that the page shows on request."""
    result, tuning, swept = said.result, said.result.tuning, _swept(said.result)
    everything = [*result.runs, *(tuning.runs if tuning else [])]
    # Tables with a row or a column for each variant are limited to the best ones. Nobody reads a thousand of them.
    best = {id(run) for view in said.views for own in [*view.lines.values()][:DETAILED] for run in own}
    is_large = any(len(view.lines) > DETAILED for view in said.views)
    part = Subset(result.folder, tuple(run for run in result.runs if id(run) in best), result) if is_large else result
    first = runs.first_of_each(part)
    scenarios = {name: run.settings for name, run in first.items()}
    compared, why_not = comparison.comparisons(part) if result.runs else ([], [])
    graphs, no_graphs = pictures.topologies(scenarios, first)
    standing = runs.standing(result.runs)[0]
    return {
        "sentence": f"{standing} Tuning: {runs.standing(tuning.runs)[0]}" if tuning else standing,
        "limit": f"These tables show the best {DETAILED} variants. `fedsim compare` shows all." if is_large else "",
        "figures": pictures.families(part, said.metric),
        "compared": compared,
        "compared_notes": why_not,
        "costs": runs.costs(result),
        "axes": swept and sweeps.axes(swept),
        "unfinished_cells": tuning and runs.not_finished(tuning.runs, "Tuning runs that did not finish"),
        "settings": runs.settings(scenarios),
        "graphs": graphs,
        "graph_notes": no_graphs,
        "partitions": pictures.partitions(first),
        "constants": runs.constants(part),
        "sources": sources.sources(part),
        "machine": runs.machine(everything),
        "listed": runs.listed(everything),
        "digest": result.digest,
        "tuning_digest": tuning.digest if tuning else None,
        "is_study": len(everything) > 1,
        "again": reproduce.again(result),
    }


def _claim(result: Result | StudyResult) -> str:
    return result.facts.get("claim") or next((run.settings.get("claim", "") for run in result.runs), "")


def _swept(result: Result | StudyResult) -> StudyResult | None:
    """Return the study that has the cells of a sweep: the tuning, or the result itself. None if nothing was swept."""
    swept = result.tuning or result
    return (
        swept if isinstance(swept, StudyResult) and any(swept.facts.get("sweep", {}).get("axes", {}).values()) else None
    )
