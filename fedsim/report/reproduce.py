"""The commands that reproduce a result, and the scenarios that they run."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

from fedsim.errors import shell_word
from fedsim.results.folder import SCENARIO, RunFolder
from fedsim.results.inputs import of_kind
from fedsim.results.result import Result

if TYPE_CHECKING:
    from fedsim.results.result import StudyResult

MAX_LISTED_COMMANDS = 12  # runs up to which every command is printed; for more runs, a shell loop is printed
MAX_SHOWN_SCENARIOS = 24  # scenarios that are printed in full


@dataclass(frozen=True)
class Instructions:
    """Instructions to reproduce a result.

    Attributes:
        commands: pairs of a description and the command lines.
        notes: conditions and limits of reproducing the result.
        files: names and contents of the scenarios, so that no other file is needed.
    """

    commands: list[tuple[str, list[str]]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    files: list[tuple[str, str]] = field(default_factory=list)


def instructions(result: Result | StudyResult) -> Instructions:
    """Return the commands, notes and scenario files with which a reader can reproduce a run or a study."""
    runs = result.runs
    commands = [] if isinstance(result, Result) else _study_commands(result)
    real_time_runs = [run for run in runs if _is_live(run)]
    simulated_runs = [run for run in runs if run not in real_time_runs]
    if simulated_runs:
        in_one_process = _commands_for_runs(result, simulated_runs, "fedsim run")
        commands.append(("Each run separately, in one process", in_one_process))
    if simulated_runs and sys.platform != "win32":
        with_mpi = _commands_for_runs(result, simulated_runs, "mpirun -n 4 fedsim run")
        commands.append(("With four MPI processes, which gives the same digests", with_mpi))
    if real_time_runs:
        replays = [f"fedsim replay {shell_word(run.folder)}" for run in real_time_runs]
        commands.append(
            ("Live runs depend on real time. Their recorded traces reproduce the results bit for bit", replays)
        )
    return Instructions(commands, _notes(runs), files=[*_study_scenario_files(result), *_scenarios_of_runs(result)])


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


def _study_commands(study: StudyResult) -> list[tuple[str, list[str]]]:
    """Return the command that repeats a whole study, if `study.json` contains its scenario."""
    source = study.facts.get("source")  # the scenario and the options with which the study was started
    if not source:
        return []
    subcommand = "sweep" if "sweep" in study.facts else "run"
    overrides = [f"{key}={_override_text(value)}" for key, value in source["overrides"].items()]
    options = ["--short"] if source["short"] else []
    words = ["fedsim", subcommand, "study.yaml", *overrides, *options, "--folder", "again"]
    line = " ".join(map(shell_word, words))
    return [("The whole study, tuning included (study.yaml is printed below)", [line])]


def _override_text(value: Any) -> str:
    """Return a value as it is written after `KEY=` on the command line: as one line of YAML."""
    if isinstance(value, str):
        return value
    # The large width prevents line breaks. After a single number, YAML adds a line with `...`, which is dropped.
    return yaml.safe_dump(value, default_flow_style=True, width=10**6).split("\n")[0]


def _study_scenario_files(result: Result | StudyResult) -> list[tuple[str, str]]:
    """Return the files (name, text) that repeat a whole study: its scenario, or none if it was not stored."""
    if isinstance(result, Result):
        return []
    scenario = _stored_scenario(result)
    if not scenario:
        return []
    return [("study.yaml", yaml.safe_dump(scenario, sort_keys=False, allow_unicode=True))]


def _stored_scenario(study: StudyResult) -> Any:
    """Return the scenario from which a study was started, or None.

    In `study.json`, the entry "source" has the form `{"source": scenario, "overrides": ...}`.
    """
    scenario_and_overrides = study.facts.get("source") or {}
    return scenario_and_overrides.get("source")


def _commands_for_runs(result: Result | StudyResult, runs: list[Result], command: str) -> list[str]:
    """Return shell lines that repeat the runs: one for each run, or one loop if there are many.

    Each repetition writes to `again/NAME`, where NAME is the name of the original run's folder.
    """
    are_all_runs = len(runs) == len(result.runs)  # The loop cannot leave out a folder, such as that of a live run.
    sources = [run.folder if RunFolder(run.folder).is_in_table else run.folder / SCENARIO for run in runs]
    prefers_loop = len(runs) > MAX_LISTED_COMMANDS and sys.platform != "win32"  # cmd cannot run this loop.
    if prefers_loop and are_all_runs and all(source.name == SCENARIO for source in sources):
        root = shell_word(result.folder)
        run_folder_name = '$(basename "$(dirname "$s")")'  # The shell variable s is the path of a run's scenario.
        loop = f'for s in {root}/*/{SCENARIO}; do {command} "$s" --folder "again/{run_folder_name}"; done'
        return [loop]
    return [
        f"{command} {shell_word(source)} --folder {shell_word(Path('again') / run.folder.name)}"
        for run, source in zip(runs, sources, strict=True)
    ]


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
