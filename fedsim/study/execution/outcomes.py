"""Decides whether the error of a run is a result, or belongs to the machine, so that the run is still missing.

A run of a study that the machine has ended counts as interrupted. Every reader of results knows that status as
incomplete, and every command continues such a run.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path

from fedsim.errors import FedsimError, InputError, Unavailable, Unsuccessful, own_line
from fedsim.results.facts import RunFacts, has_started
from fedsim.results.folder import RunFolder
from fedsim.results.result import STUDY, TUNING, StudyResult
from fedsim.scenario.validate import TOO_LARGE_PHRASES

MACHINE_ERRORS = (OSError, MemoryError, ImportError, Unavailable)
# torch reports these failures as plain runtime errors.
GPU_ERROR_PHRASES = ("CUDA error", "CUDA driver", "CUBLAS_STATUS", "CUDNN_STATUS", "NCCL", "DataLoader worker")


def is_machine_fault(error: BaseException) -> bool:
    """Return whether the machine is to blame for an error, so that the run might succeed elsewhere or later."""
    if isinstance(error, Unsuccessful):
        return False
    return any(_is_machine_error(cause) or _has_message_of_machine_error(cause) for cause in _causes(error))


def _is_machine_error(error: BaseException) -> bool:
    return isinstance(error, MACHINE_ERRORS) or type(error).__name__ == "OutOfMemoryError"


def _has_message_of_machine_error(error: BaseException) -> bool:
    """Return whether a general error, as NumPy and torch raise them, has words about memory or the GPU."""
    is_of_library = isinstance(error, RuntimeError | ValueError) and not isinstance(error, FedsimError)
    return is_of_library and any(words in str(error) for words in (*TOO_LARGE_PHRASES, *GPU_ERROR_PHRASES))


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error, then the error that led to it, and so on."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def note_failure(folder: Path, error: Exception) -> None:
    """Write into `run.json` why a run has failed, with a traceback if the error is not one of fedsim's."""
    files = RunFolder(folder)
    facts = files.read_run()
    is_unexpected = not isinstance(error, FedsimError)
    error_text = f"{type(error).__name__}: {error}" if is_unexpected else str(error)
    # A run that fails after its start writes the status "failed" itself.
    was_refused = isinstance(error, InputError) and (facts["status"] != "failed" or facts.get("refused", False))
    if is_machine_fault(error):
        # With this status, a later command continues the run.
        facts |= {"status": "interrupted", "error": error_text}
    elif was_refused and not _is_in_sweep(folder):
        # The run proceeds once the cause is corrected.
        facts |= {"status": "interrupted" if has_started(facts) else "waiting", "error": error_text, "refused": False}
    else:
        # The machine is not to blame, so the study accepts the failure as the result of this run (`is_result`).
        facts |= {"status": "failed", "error": error_text, "is_result": True, "refused": was_refused}
        if not (was_refused or isinstance(error, Unsuccessful)):
            facts |= facts_of_exception(error)
    if is_unexpected:
        facts["traceback"] = traceback.format_exception(error)
    files.write_run(facts)


def _is_in_sweep(folder: Path) -> bool:
    """Return whether a run belongs to a sweep, which must end without a refused cell. Its next command tries again."""
    return folder.parent.name == TUNING or (
        (folder.parent / STUDY).exists() and "sweep" in StudyResult(folder.parent).facts
    )


def facts_of_exception(error: Exception) -> RunFacts:
    """Return the entries of `run.json` on an exception. Messages may quote values, so class and place identify it."""
    name, place = type(error).__name__, own_line(error)
    text = str(error) if isinstance(error, FedsimError) else f"{name}: {error} ({place})"
    return {"error": text, "exception": f"{name} in {place}"}


def has_failed_by_own_fault(folder: Path) -> bool:
    """Return whether a run has ended with an error that does not belong to the machine."""
    facts = RunFolder(folder).read_run()
    return facts["status"] == "failed" and bool(facts.get("is_result"))


def missing_runs_message(missing: Sequence[Path], n_runs: int) -> str:
    """Return the message of a command after which some of its runs are still missing."""
    facts = RunFolder(missing[0]).read_run()
    reason = facts.get("error") or f"it is {facts['status']}"
    return (
        f"{len(missing)} of {n_runs} runs are missing, so the study is incomplete. The first is {missing[0].name}:"
        f" {reason}\nThe others have ended. Repeat the command to try these again"
    )
