"""Prints the result of a run, a study or a sweep."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from fedsim.cli.job import leads
from fedsim.errors import InputError, shell_word
from fedsim.files import writing
from fedsim.results.folder import to_json

LABELS = {".tex": "table", ".html": "page"}


def print_result(result: Any, as_json: bool, pictures: bool) -> None:
    """Print a result, and draw its figures if `pictures`. In a job, only rank 0 does this."""
    if not leads():
        return
    if as_json:
        print(to_json(result.summary()))
        return
    files: list[Path] = []
    if pictures:
        from fedsim.results.plots import preview  # It imports matplotlib and pandas.

        files = preview(result)
        if "baselines" in result.facts:
            from fedsim.report.page import write

            files.append(write(result.folder))
    is_terminal = sys.stdout.isatty()
    is_sweep = "sweep" in result.facts
    if is_sweep and not is_terminal:
        _print_cells(result)
    if len(result.runs) > 1:
        files = _print_comparison(result, files, is_terminal)
    elif not is_terminal:
        last = result.runs[0].summary()["last"]
        print("  ".join(f"{name}={value:.6g}" for name, value in last.items() if value))
    if is_terminal:
        from fedsim.cli import terminal

        (terminal.print_answer if is_sweep or len(result.runs) > 1 else terminal.print_last)(result)
    from fedsim.results.comparison.choices import notes_of, overlap_notes

    notes = [*notes_of(result), *overlap_notes(result)]
    for note in dict.fromkeys(notes):
        print(f"note     {note}")
    from fedsim.privacy.statement import statement

    for line in statement(result.facts):
        print(line)
    print(f"results  {result.folder}")
    for file in files:
        print(f"{LABELS.get(file.suffix, 'figure'):<8} {file}")
    if is_terminal and not any(file.suffix == ".html" for file in files):
        print(f"report   fedsim report {shell_word(result.folder)}")


def _print_comparison(result: Any, files: list[Path], is_terminal: bool) -> list[Path]:
    """Print the table of a study and its conclusion for a pipe. If there are figures, write the table as LaTeX.

    Returns:
        The files, including that of the table.
    """
    # These import pandas, which a single run does not need.
    from fedsim.results.compare import compare
    from fedsim.results.comparison.choices import question_of
    from fedsim.results.comparison.conclusion import conclusion
    from fedsim.results.comparison.tables import markdown, written

    try:
        frame = compare(result)
        if files:
            files = [*files, result.folder / "plots" / "costs.tex"]
            with writing(files[-1]):
                files[-1].write_text(f"{written(frame, 'latex')}\n", encoding="utf-8")
        if not is_terminal:
            print(markdown(frame))
            ending = conclusion(result, question_of(result))
            print(f"\n{ending}" if ending else "")
    except InputError as error:
        print(error)
    return files


def _print_cells(result: Any) -> None:
    from fedsim.results.comparison.curves import tie_note
    from fedsim.scenario.grid import UNSETTLED, written
    from fedsim.study.sweep import counts

    print(counts(result))
    for choice in result.facts.get("select", {}).get("choices", ()):
        cell = ", ".join(f"{key}={written(value)}" for key, value in choice["cell"].items())
        if choice["edges"]:
            where = "" if choice["edges"] == [UNSETTLED] else "at the edge of its grid: "
            edge = f"; {where}{', '.join(choice['edges'])}"
        else:
            edge = ""
        judged = choice.get("judged", result.facts["select"]["metric"])
        print(f"picked for {choice['variant']}: {cell or 'no keys'} ({judged}: {choice['value']:.6g}{edge})")
        if tie_note(choice):
            print(tie_note(choice))
    print()
