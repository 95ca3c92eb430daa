"""The part of this process in a job: whether it prints, and what it reports if a run ends early."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from fedsim.errors import Diverged, InputError, RunError, folder_of, shell_word
from fedsim.results.folder import RUN, continuation, to_json


@contextmanager
def summary_on_error(as_json: bool) -> Iterator[None]:
    """Pass on an error or an interruption of the run inside this context, with what is known about its results.

    With `as_json`, rank 0 first prints the JSON summary of the failed run. Ctrl-C becomes a `RunError` that contains
    the folder of the results, if there are any. Otherwise, typer would reduce it to an exit code.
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
        if as_json and is_rank_zero():
            print_summary(folder)
        if isinstance(error, KeyboardInterrupt) and has_results(folder):
            interrupted = RunError("interrupted")
            interrupted.folder = folder  # type: ignore[attr-defined]
            raise interrupted from error
        raise


def results_folder_hint(error: BaseException) -> str:
    """Return the lines to append to an error message, which say where the run's results are and what to do next.

    For a diverged run, they have the folder and the command for a report. For another failure or an interruption, they
    have the folder and the command to resume. The text is empty for bad input, or if no run was written.
    """
    folder = folder_of(error)
    if isinstance(error, InputError) or folder is None or not Path(folder).exists():
        return ""
    if isinstance(error, Diverged):
        return f"\nresults  {folder}\nreport   fedsim report {shell_word(folder)}"
    resume_hint = continuation(Path(folder))
    if not resume_hint:  # The folder contains no run or study.
        return ""
    return f"\nresults  {folder}; {resume_hint}"


def leave_job(error: BaseException | None) -> None:
    """End this process's part in a job of several processes. `error` is the reason, or None for a regular end."""
    # A command that has not imported this module is in no job, and need not wait for the import.
    if "fedsim.parallel.collectives" in sys.modules:
        sys.modules["fedsim.parallel.collectives"].end(error)


def is_rank_zero() -> bool:
    """Return whether this process prints the output: it is rank 0 of its job, or the only process."""
    collectives = sys.modules.get("fedsim.parallel.collectives")  # Light commands do not import it.
    return collectives is None or collectives.leads()
