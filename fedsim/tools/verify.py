"""Runs one scenario with several launchers, and checks that digests and metrics are equal."""

from __future__ import annotations

import os
import re
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.errors import InputError
from fedsim.parallel.detect import launcher_sizes
from fedsim.parallel.launchers import command, finished
from fedsim.parallel.signals import stopped_on_sigterm
from fedsim.scenario.own_data import VERIFYING

if TYPE_CHECKING:
    import pandas as pd

    from fedsim.scenario.scenario import Scenario

KINDS = ("local", "mpi", "torch")
NOT_COMPARED = ("wall_seconds",)
SEEDED = "secure noise cannot be repeated, so verify compares runs with seeded noise, and writes no model of them"


@dataclass(frozen=True)
class Launcher:
    """One way to start the scenario: `local`, `mpi:2`, `torch:4`."""

    kind: str
    size: int

    def __str__(self) -> str:
        if self.kind == "local":
            return self.kind
        return f"{self.kind}:{self.size}"


@dataclass(frozen=True)
class Outcome:
    """Result of a launcher: digests by name of the run, and the difference from the first launcher, or None."""

    entry: Launcher
    seconds: float
    digests: dict[str, str]
    difference: str | None


def parse(on: str) -> list[Launcher]:
    """Return the entries of a list such as `local,mpi:2,torch:2`.

    Raises:
        InputError: an entry is wrong. The message shows the right form.
    """
    launchers = [_parse_launcher(text) for text in on.split(",")]
    if len(launchers) < 2:
        raise InputError(f"--on: got {on!r}. Give at least two entries, such as local,mpi:2")
    return launchers


def _parse_launcher(text: str) -> Launcher:
    """Return the entry `local`, `mpi:N` or `torch:N`, or raise an InputError."""
    kind, _, size = text.strip().partition(":")
    if kind == "local" and size in ("", "1"):
        return Launcher(kind, size=1)
    is_mpi_or_torch = kind in KINDS and kind != "local"
    if not is_mpi_or_torch or (size and not size.isdigit()):
        raise InputError(f"--on: got {text!r}. Use local, mpi:N and torch:N, such as local,mpi:2,torch:2")
    if not size or int(size) < 1:
        raise InputError(f"--on: {text!r} needs a number of processes, such as {kind}:2")
    return Launcher(kind, int(size))


def verify(
    scenario: Path,
    on: str,
    overrides: Sequence[str] = (),
    short: bool = False,
    progress: Callable[[Outcome], None] | None = None,
) -> list[Outcome]:
    """Run a scenario once with each launcher, and compare every result with the first.

    The `difference` of an outcome says how its result differs, or why its job has failed.

    Args:
        on: the launchers with their numbers of processes, such as `local,mpi:2,torch:2`.
        progress: function that receives every outcome as soon as it is known.

    Raises:
        InputError: `on` is wrong, the schedule is live, the device is not the CPU, a launcher is missing, or this
            process itself belongs to a job.
    """
    launchers = parse(on)
    runs = _verifiable_runs(scenario, overrides, short)
    arguments = [str(scenario), *overrides, *(["--short"] if short else [])]
    if any(run.protects for run in runs):
        print(f"fedsim: note: {SEEDED}", file=sys.stderr)
        arguments.append("checkpoint={minutes: 0}")
    outcomes: list[Outcome] = []
    with tempfile.TemporaryDirectory(prefix="fedsim-verify-") as scratch:
        for number, launcher in enumerate(launchers):
            outcome = _run_and_compare(launcher, arguments, Path(scratch, str(number)), reference=Path(scratch, "0"))
            outcomes.append(outcome)
            if progress:
                progress(outcome)
            has_reference_failed = number == 0 and outcome.difference
            if has_reference_failed:
                # Without a result of the first launcher, the others cannot be compared.
                break
    return outcomes


def _run_and_compare(launcher: Launcher, arguments: Sequence[str], folder: Path, reference: Path) -> Outcome:
    """Run the scenario into `folder`, and compare it with the results in `reference` unless it is that folder."""
    start_time = time.perf_counter()
    failure = _run_job(launcher, arguments, folder)
    seconds = time.perf_counter() - start_time
    if failure:
        return Outcome(launcher, seconds, digests={}, difference=failure)
    difference = None if folder == reference else _difference(reference, folder)
    return Outcome(launcher, seconds, _digests(folder), difference)


def as_json(outcomes: Sequence[Outcome]) -> dict[str, Any]:
    """Return the outcomes as JSON values."""
    return {
        "same": all(outcome.difference is None for outcome in outcomes),
        "entries": [
            {"on": str(o.entry), "seconds": o.seconds, "digests": o.digests, "difference": o.difference}
            for o in outcomes
        ],
    }


def _verifiable_runs(scenario: Path, overrides: Sequence[str], short: bool) -> Sequence[Scenario]:
    """Return the runs. Raise an InputError if this process belongs to a job, or if they cannot be equal bit for bit."""
    from fedsim.results.saved_scenarios import load_scenario

    enclosing_launchers = launcher_sizes()
    if enclosing_launchers:
        raise InputError(
            f"verify starts jobs itself. Run it without {'torchrun' if 'torch' in enclosing_launchers else 'mpirun'}"
        )
    runs = load_scenario(scenario, overrides=overrides, short=short).runs
    for run in runs:
        if run.schedule.get("kind") == "live":
            raise InputError(
                "verify compares results bit for bit, and every run in real time is different. Use `fedsim replay RUN`"
            )
        if run.engine["device"] != "cpu":
            raise InputError(
                f"verify compares results bit for bit, which engine.device: {run.engine['device']} "
                "does not guarantee. Use engine.device=cpu, or compare two runs with `fedsim compare`"
            )
    return runs


def _run_job(launcher: Launcher, arguments: Sequence[str], folder: Path) -> str | None:
    """Run the scenario into a folder. Return the reason if it fails, or None."""
    command_line = [*command(launcher.kind, launcher.size), "-m", "fedsim", "run", *arguments]
    with stopped_on_sigterm("stopped by a signal, together with the active job"):
        process = finished([*command_line, "--folder", str(folder), "--json"], env=os.environ | {VERIFYING: "1"})
    if process.returncode == 0:
        return None
    return f"the job ended with {process.returncode}: {_error_summary(process.stderr)}"


def _error_summary(stderr: str) -> str:
    """Return fedsim's messages in a job's error output as one line. If there are none, use the last three lines."""
    # A message begins with "fedsim: ", possibly after a stray NUL character, and continues on indented lines.
    messages = re.findall(r"^\0?(fedsim: .*(?:\n  \S.*)*)", stderr, re.MULTILINE)
    if not messages:
        messages = stderr.splitlines()[-3:]
    single_lines = [" ".join(message.split()) for message in messages]
    return " / ".join(single_lines)


def _digests(folder: Path) -> dict[str, str]:
    """Return the digest of each run by the name of its folder. A single run has the name "run"."""
    from fedsim.results.result import load

    return {run.folder.name if run.folder != folder else "run": str(run.digest) for run in load(folder).runs}


def _difference(first: Path, other: Path) -> str | None:
    """Return the first difference between two results: run, row and columns. None: they are equal."""
    from fedsim.results.result import load

    for first_run, other_run in zip(load(first).runs, load(other).runs, strict=True):
        # The runs of a study have subfolders, which the message names. A single run needs no name.
        prefix = f"{first_run.folder.name}: " if first_run.folder != first else ""
        difference = _first_different_row(first_run.metrics, other_run.metrics)
        if difference:
            return prefix + difference
        if first_run.digest != other_run.digest:
            return f"{prefix}all metrics are equal, the digests are not: {first_run.digest} and {other_run.digest}"
    return None


def _first_different_row(a: pd.DataFrame, b: pd.DataFrame) -> str | None:
    """Return the first difference between two tables of metrics as text, or None if they are equal."""
    if list(a) != list(b) or len(a) != len(b):
        return f"{len(a)} rows of {', '.join(a)} against {len(b)} rows of {', '.join(b)}"
    columns = [name for name in a if name not in NOT_COMPARED]
    clock = next(name for name in ("time", "round") if name in a)  # the column by which the message locates a row
    values_a = {name: a[name].tolist() for name in columns}
    values_b = {name: b[name].tolist() for name in columns}
    for row in range(len(a)):
        # The values are compared as texts, so that NaN equals NaN.
        different = [name for name in columns if repr(values_a[name][row]) != repr(values_b[name][row])]
        if different:
            parts = [f"{name} {values_a[name][row]!r} against {values_b[name][row]!r}" for name in different]
            return f"first difference at {clock} {values_a[clock][row]:g}: {'; '.join(parts)}"
    return None
