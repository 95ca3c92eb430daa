"""The part of this process in a job: whether it prints, and what it reports if a run ends early."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from fedsim.errors import FedsimError, InputError, RunError, Unsuccessful, folder_of, printable, shell_word
from fedsim.results.advice import command
from fedsim.results.folder import RUN, continuation, to_json


@contextmanager
def summary_on_error(as_json: bool, is_submitted: bool = False) -> Iterator[None]:
    """Pass on an error or an interruption of the run inside this context, with what is known about its results.

    With `as_json`, rank 0 first prints the JSON summary of the failed run. Ctrl-C becomes a `RunError` that contains
    the folder of the results, if there are any. Otherwise, typer would reduce it to an exit code.

    `is_submitted` says that a scheduler computes the runs. The error gets this attribute, for its advice.
    """
    from fedsim.results.result import STUDY, load

    def print_summary(folder: Path) -> None:
        with suppress(InputError):  # The run ended before it wrote any results.
            print(to_json(load(folder).summary()))

    def has_results(folder: Path) -> bool:
        return any((folder / name).exists() for name in (RUN, STUDY))

    try:
        yield
    except BaseException as error:
        folder = folder_of(error)
        if folder is None or isinstance(error, InputError):  # There are no results to report.
            raise
        vars(error)["is_submitted"] = is_submitted
        if as_json and is_rank_zero() and not vars(error).get("has_printed_result"):
            print_summary(folder)
        if isinstance(error, KeyboardInterrupt) and has_results(folder):
            interrupted = RunError("interrupted")
            vars(interrupted).update(folder=folder, is_submitted=is_submitted)
            raise interrupted from error
        raise


@contextmanager
def with_advised_command(arguments: Sequence[str]) -> Iterator[None]:
    """Give an error with advice the attribute `advised`: lines with `fedsim run`, these arguments and the advice."""
    try:
        yield
    except FedsimError as error:
        vars(error)["advised"] = advised_lines(arguments, error.advice)
        raise


def advised_lines(arguments: Sequence[str], advice: Mapping[str, Any]) -> list[str]:
    """Return the last lines of an output: the command that applies the advice, if there is any."""
    return ["", "To apply this advice:", printable(command(arguments, advice))] if arguments and advice else []


def results_folder_hint(error: BaseException) -> str:
    """Return the lines to append to an error message, which say where the run's results are and what to do next.

    For an unsuccessful run, they have the folder and the command for a report. For another failure or an interruption,
    they have the folder and the command to resume. The text is empty for bad input, if no run was written, and if the
    result has been printed with these lines.
    """
    folder = folder_of(error)
    if isinstance(error, InputError) or folder is None or not Path(folder).exists():
        return ""
    if vars(error).get("has_printed_result"):
        return ""
    if isinstance(error, Unsuccessful):
        return f"\nsaved    {folder}\nreport   fedsim report {shell_word(folder)}"
    resume_hint = continuation(Path(folder))
    if not resume_hint:  # The folder contains no run or study.
        return ""
    # A plain `fedsim resume` would compute on the login node.
    if getattr(error, "is_submitted", False):
        resume_hint = "the same command continues it"
    elif "SLURM_JOB_ID" in os.environ:
        resume_hint = f"in another Slurm job, {resume_hint}"
    return f"\nsaved    {folder}; {resume_hint}"


def tell_torchrun(message: str) -> None:
    """Let torchrun show this message at the end of its report, which follows the output of a failed process."""
    if file := os.environ.get("TORCHELASTIC_ERROR_FILE"):
        details = {"py_callstack": message, "timestamp": str(int(time.time()))}
        with suppress(OSError):
            Path(file).write_text(to_json({"message": {"message": message, "extraInfo": details}}), encoding="utf-8")


def leave_job(error: BaseException | None) -> None:
    """End this process's part in a job of several processes. `error` is the reason, or None for a regular end."""
    # A command that has not imported this module is in no job, and need not wait for the import.
    if "fedsim.parallel.collectives" in sys.modules:
        sys.modules["fedsim.parallel.collectives"].end(error)


def is_rank_zero() -> bool:
    """Return whether this process prints the output: it is rank 0 of its job, or the only process."""
    collectives = sys.modules.get("fedsim.parallel.collectives")  # Light commands do not import it.
    return collectives is None or collectives.leads()
