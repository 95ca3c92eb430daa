"""Prints the result of a run, a study or a sweep."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from fedsim.cli.job import is_rank_zero
from fedsim.columns import column_of, with_guarantee_kept, without_unused_costs
from fedsim.errors import InputError, few, shell_word
from fedsim.files import writing
from fedsim.results.folder import RUN, to_json
from fedsim.system.wrapping import labelled, wrapped

LABEL_BY_SUFFIX = {".tex": "table", ".html": "page"}


def print_result(result: Any, as_json: bool, with_figures: bool) -> None:
    """Print a result, and optionally draw its figures. In a job, only rank 0 does this."""
    if not is_rank_zero():
        return
    if as_json:
        print(to_json(result.summary()))
        return
    from fedsim.parallel.collectives import connected

    files = _write_files(result) if with_figures else []
    n_processes = connected().size
    if n_processes > 1 and "algorithm" in result.facts:
        print(f"{result.facts['algorithm']} on {n_processes} processes, digest {result.digest}")
    if sys.stdout.isatty():
        _print_for_terminal(result, files)
    else:
        _print_for_pipe(result, files)


def _print_for_terminal(result: Any, files: list[Path]) -> None:
    """Print a result for a terminal.

    A single run gets its last values, notes and files. A study, which has several runs, gets notes, files and its
    answer. A sweep is a study that also gets the numbers of its runs.
    """
    from fedsim.cli import terminal
    from fedsim.results.comparison.curves import tie_note
    from fedsim.study.sweep import counts

    is_sweep = "sweep" in result.facts
    is_study = is_sweep or len(result.runs) > 1
    if not is_study:
        terminal.print_last(result)
    choices = result.facts.get("select", {}).get("choices", ())
    tie_notes = (note for choice in choices if (note := tie_note(choice)))
    _print_notes(result, further=tie_notes)
    if is_sweep:
        print(counts(result))
    _print_main_files(result.folder, files)
    if is_study:
        terminal.print_answer(result)


def _print_main_files(folder: Path, files: list[Path]) -> None:
    """Print the folder, one file of each kind, and the command for a report if none was written."""
    print(f"results  {folder}")
    for label in ("table", "page", "figure"):
        files_with_label = [file for file in files if _label_of(file) == label]
        if files_with_label:
            # There may be several figures, in several formats. Only the first is shown.
            print(f"{label:<8} {files_with_label[0]}")
    if not any(file.suffix == ".html" for file in files):
        print(f"report   fedsim report {shell_word(folder)}")


def _label_of(file: Path) -> str:
    """Return the word that is printed before a file: "table", "page" or "figure"."""
    return LABEL_BY_SUFFIX.get(file.suffix, "figure")


def _write_files(result: Any) -> list[Path]:
    """Write the figures, page and table of a result, as far as it has them, and return the files.

    Only a study with baselines gets a page. The table compares several runs. It is left out if there is no figure or
    page, which happens when no run has recorded an observation.
    """
    from fedsim.results.plots import preview  # This imports matplotlib.

    files = preview(result)
    if "baselines" in result.facts:
        from fedsim.report.page import write

        files.append(write(result.folder))
    if files and len(result.runs) > 1:
        files += _write_table(result)
    return files


def _write_table(result: Any) -> list[Path]:
    """Write the LaTeX table of a study and return its file, or print why there is none and return no file."""
    # These import pandas.
    from fedsim.results.compare import compare
    from fedsim.results.comparison.tables import written

    try:
        text = written(compare(result), "latex")
    except InputError as error:
        print(labelled("note", f"there is no table: {error}", sys.stdout))
        return []
    file = result.folder / "plots" / "costs.tex"
    with writing(file):
        file.write_text(f"{text}\n", encoding="utf-8")
    return [file]


def _print_notes(result: Any, further: Iterable[str] = ()) -> None:
    """Print the notes of a result, each only once, and then its privacy guarantee."""
    from fedsim.privacy.statement import statement
    from fedsim.results.comparison.choices import notes_of, overlap_notes

    for note in dict.fromkeys([*notes_of(result), *overlap_notes(result), *_stale_notes(result), *further]):
        print(labelled("note", note, sys.stdout))
    for line in statement(result.facts):
        print(wrapped(line, sys.stdout))


def _stale_notes(result: Any) -> list[str]:
    """Return a note if a study's folder has runs of earlier commands, which a reader could take for its results."""
    is_study = "runs" in result.facts
    if not is_study:
        return []
    runs_in_folder = {file.parent.name for file in result.folder.glob(f"*/{RUN}")}
    stale = sorted(runs_in_folder - set(result.facts["runs"]))
    return [f"these runs are from earlier commands, and no part of the results: {few(stale)}"] if stale else []


def _print_for_pipe(result: Any, files: list[Path]) -> None:
    """Print a result as plain text: a sweep's selected parameters, the values, notes, files and conclusion."""
    conclusion = ""
    if "sweep" in result.facts:
        _print_sweep_selection(result)
    if len(result.runs) > 1:
        conclusion = _print_table_and_get_conclusion(result)
    else:
        last = without_unused_costs(result.runs[0].summary()["last"])
        print("  ".join(f"{name}={_piped_text(name, value)}" for name, value in last.items()))
    _print_notes(result)
    print(f"results  {result.folder}")
    for file in files:
        print(f"{_label_of(file):<8} {file}")
    if conclusion:
        print(f"\n{conclusion}")


def _piped_text(name: str, value: float) -> str:
    """Return a value of the column `name`: a count with all its digits, and any other with six significant ones."""
    is_count = column_of(name).kind != "metric" and float(value).is_integer()
    if is_count:
        return str(int(value))
    shown_value = with_guarantee_kept(name, value, digits=6)  # This rounds a privacy loss up, and leaves other values.
    return f"{shown_value:.6g}"


def _print_table_and_get_conclusion(result: Any) -> str:
    """Print the table of a study, and return its conclusion. If that fails, print why and return an empty text."""
    # These import pandas, which a single run does not need.
    from fedsim.results.compare import compare
    from fedsim.results.comparison.choices import question_of
    from fedsim.results.comparison.conclusion import conclusion
    from fedsim.results.comparison.tables import markdown

    try:
        print(f"{markdown(compare(result))}\n")
        return conclusion(result, question_of(result))
    except InputError as error:
        print(error)
        return ""


def _print_sweep_selection(result: Any) -> None:
    """Print the numbers of the runs of a sweep, and the selected cell of each variant."""
    from fedsim.results.comparison.curves import tie_note
    from fedsim.study.sweep import counts

    print(counts(result))
    select = result.facts.get("select", {})
    for choice in select.get("choices", ()):
        print(_choice_line(choice, select["metric"]))
        if note := tie_note(choice):
            print(note)
    print()


def _choice_line(choice: dict[str, Any], metric: str) -> str:
    """Return a line with the parameters that a sweep has selected for a variant, their value, and caveats.

    `choice` has the key "judged" if another metric than `metric` has decided. It has the key "tuned" if the step size
    was reduced after the selection.
    """
    from fedsim.scenario.grid import UNSETTLED_CAVEAT, value_as_text

    parameters = ", ".join(f"{key}={value_as_text(value)}" for key, value in choice["cell"].items())
    deciding_metric = choice.get("judged", metric)
    was_step_size_reduced_later = "tuned" in choice
    # Besides keys, "edges" may contain the fixed text for a search that had not settled.
    keys_at_edge = [entry for entry in choice["edges"] if entry != UNSETTLED_CAVEAT]
    is_search_unsettled = UNSETTLED_CAVEAT in choice["edges"]

    remarks = f"{deciding_metric}: {choice['value']:.6g}"
    if was_step_size_reduced_later:
        remarks += ", before the step size was reduced"
    if keys_at_edge:
        remarks += f"; at the edge of its grid: {', '.join(keys_at_edge)}"
    if is_search_unsettled:
        remarks += f"; {UNSETTLED_CAVEAT}"
    return f"picked for {choice['variant']}: {parameters or 'no keys'} ({remarks})"
