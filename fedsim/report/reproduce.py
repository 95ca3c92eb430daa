"""The commands that reproduce a result, and the scenarios that they run."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

from fedsim.errors import shell_word
from fedsim.results.comparison.section import one_line
from fedsim.results.folder import SCENARIO, RunFolder
from fedsim.results.inputs import of_kind
from fedsim.results.ownership import object_sections_by_variant
from fedsim.results.result import Result

if TYPE_CHECKING:
    from fedsim.results.result import StudyResult

MAX_LISTED_COMMANDS = 12  # runs up to which every command is printed; for more runs, a shell loop is printed
MAX_SHOWN_SCENARIOS = 24  # scenarios that are printed in full
ON_OBJECTS = (
    "These runs have Python objects, which their folders do not contain. To repeat them, run their script again."
)


@dataclass(frozen=True)
class Instructions:
    """Instructions to reproduce a result.

    Attributes:
        place: the folder in which the commands run.
        commands: pairs of a description and the command lines.
        notes: conditions and limits of reproducing the result.
        files: names and contents of the scenarios, so that no other file is needed.
    """

    place: str = ""
    commands: list[tuple[str, list[str]]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    files: list[tuple[str, str]] = field(default_factory=list)


def instructions(result: Result | StudyResult) -> Instructions:
    """Return the commands, notes and scenario files with which a reader can reproduce a run or a study."""
    runs = result.runs
    scenarios = _scenarios_of_runs(result)
    if any(object_sections_by_variant(result if runs else result.tuning or result).values()):
        return Instructions(notes=[ON_OBJECTS, *_notes(runs)], files=scenarios)

    root = Path(result.folder.resolve().name)
    commands = []
    if not isinstance(result, Result):
        line = f"fedsim run {shell_word(root)} --folder {shell_word(f'{root}-again')}"
        commands.append(("The whole study, tuning included" if result.tuning else "The whole study", [line]))
    real_time_runs = [run for run in runs if _is_live(run)]
    simulated_runs = [run for run in runs if run not in real_time_runs]
    if simulated_runs:
        in_one_process = _commands_for_runs(result, simulated_runs, "fedsim run", f"{root}-alone")
        commands.append(("Each run separately, in one process", in_one_process))
    has_two_nodes = all(run.facts.get("topology", {}).get("n", 2) > 1 for run in simulated_runs)
    if simulated_runs and has_two_nodes and sys.platform != "win32":
        with_mpi = _commands_for_runs(result, simulated_runs, "mpirun -n 2 fedsim run", f"{root}-mpi")
        commands.append(("With two MPI processes", with_mpi))
    if real_time_runs:
        replays = [
            f"fedsim replay {shell_word(root / run.folder.relative_to(result.folder))}" for run in real_time_runs
        ]
        commands.append(
            ("Live runs depend on real time. Their recorded traces reproduce the results bit for bit", replays)
        )
    place = str(result.folder.resolve().parent)
    return Instructions(place, commands, _notes(runs), [*_study_scenario_files(result), *scenarios])


def _is_live(run: Result) -> bool:
    """Return whether the saved scenario of a run uses real clocks."""
    # Parsing all scenarios of a large study takes seconds, and few of them contain this word.
    if not (run.folder / SCENARIO).exists() or "live" not in run.scenario:
        return False
    return run.settings.get("schedule", {}).get("kind") == "live"


def _scenarios_of_runs(result: Result | StudyResult) -> list[tuple[str, str]]:
    """Return the relative path and the text of the saved scenarios of the first `MAX_SHOWN_SCENARIOS` runs."""
    shown = result.runs[:MAX_SHOWN_SCENARIOS]
    saved = [run for run in shown if (run.folder / SCENARIO).exists() or RunFolder(run.folder).is_in_table]
    return [(str(run.folder.relative_to(result.folder) / SCENARIO), run.scenario) for run in saved]


def _override_text(value: Any) -> str:
    """Return a value as it is written after `KEY=` on the command line: as one line of YAML."""
    if isinstance(value, str):
        return value
    # The large width prevents line breaks. After a single number, YAML adds a line with `...`, which is dropped.
    return yaml.safe_dump(value, default_flow_style=True, width=10**6).split("\n")[0]


def _study_scenario_files(result: Result | StudyResult) -> list[tuple[str, str]]:
    """Return the name and the text of a sweep's scenario, for readers who only have the page."""
    source = result.facts.get("source")
    if not source:
        return []
    overrides = [f"{key}={_override_text(value)}" for key, value in source["overrides"].items()]
    words = ["fedsim", "sweep", "study.yaml", *overrides, *["--short"] * source["short"]]
    comment = f"# Without the results, save this file, and run: {one_line(' '.join(map(shell_word, words)))}"
    return [("study.yaml", f"{comment}\n{yaml.safe_dump(source['source'], sort_keys=False, allow_unicode=True)}")]


def _commands_for_runs(result: Result | StudyResult, runs: list[Result], command: str, target: str) -> list[str]:
    """Return shell lines that repeat the runs in the folder `target`: one for each run, or one loop for many."""
    root = Path(result.folder.resolve().name)
    are_all_runs = len(runs) == len(result.runs)  # The loop cannot leave out a folder, such as that of a live run.
    is_in_table = [RunFolder(run.folder).is_in_table for run in runs]
    prefers_loop = len(runs) > MAX_LISTED_COMMANDS and sys.platform != "win32"  # cmd cannot run this loop.
    if prefers_loop and are_all_runs and not any(is_in_table):
        folder = f'{shell_word(target)}/"$(basename "$(dirname "$s")")"'
        return [f'for s in {shell_word(root)}/*/{SCENARIO}; do {command} "$s" --folder {folder}; done']
    lines = []
    for run, is_row in zip(runs, is_in_table, strict=True):
        name = run.folder.relative_to(result.folder)
        source = root / name if is_row else root / name / SCENARIO
        lines.append(f"{command} {shell_word(source)} --folder {shell_word(target / name)}")
    return lines


def _notes(runs: list[Result]) -> list[str]:
    """Return the notes on what a repetition of these runs needs."""
    libraries = runs[0].facts.get("versions", {}) if runs else {}
    versions = " ".join(f"{name} {version}" for name, version in libraries.items())
    in_brackets = f" ({versions})" if versions else ""
    notes = [
        f"Digests are equal if the instruction set and the versions of the libraries are the same{in_brackets}."
        " They do not depend on the block size or the number of processes. `--json` prints them."
    ]
    if len(runs) > MAX_SHOWN_SCENARIOS:
        notes.append(
            f"The scenarios of the first {MAX_SHOWN_SCENARIOS} runs are printed below. "
            "The folders of the runs contain all of them."
        )
    file_names = sorted({name for run in runs for name in of_kind(run.facts["inputs"], "file", "node_file")})
    is_protected = any(run.facts.get("protects") for run in runs)
    if file_names and not is_protected:
        folders = ", ".join(dict.fromkeys(run.facts["base"] for run in runs))
        notes.append(
            f"The scenarios refer to files in {folders}: {', '.join(file_names)}. To share the results, send these"
            " files, too. Put them into a folder above the copied results, or next to a scenario copied from this page."
        )
    if is_protected:
        notes.append(
            "The privacy noise came from the operating system's entropy. Private runs cannot be reproduced bit for bit."
        )
    return notes
