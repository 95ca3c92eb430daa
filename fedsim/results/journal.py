"""Writes the status, the metrics and the checkpoints of an active run. In a job, rank 0 does this."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.files import unwritable
from fedsim.results.folder import RUN, RunFolder
from fedsim.results.note_codes import with_note_codes
from fedsim.results.protected import close_to_others
from fedsim.results.recorder import Recorder, metrics_hash, read_metrics
from fedsim.system.locks import holding

if TYPE_CHECKING:
    from fedsim.formats.npz import Pieces
    from fedsim.results.facts import RunFacts
    from fedsim.scenario.scenario import Scenario

LOCK_WAIT_SECONDS = 1.0  # seconds to wait for a process that only checks the lock of a folder
LONG_TRIAL_SECONDS = 5.0  # From then on, a trial has a folder, whose metrics can be watched.


class InUse(InputError):
    """Another process simulates the run of this folder."""


class Journal:
    """The files of one active run.

    Args:
        root: the folder of the run.
        scenario: the scenario of the run.
        again: whether to continue an interrupted run, whose files are kept.
        inputs: hashes of inputs that affect the results but are not in the folder. Checkpoints are only valid for them.
        needs_folder: whether a trial leaves the table at once. Otherwise, it does so at a checkpoint, or if it is long
            or large.

    Attributes:
        is_in_table: whether the run appends its facts, its metrics and its files to the table when it ends.
    """

    def __init__(
        self, root: Path, scenario: Scenario, again: bool, inputs: Mapping[str, str], needs_folder: bool = True
    ) -> None:
        """Create and lock the folder of a run. For a new run, write `scenario.yaml` and `run.json`."""
        self._input_hashes = {"scenario": scenario.digest(), **inputs}
        self._files = _create_folder(root)
        if scenario.protects:
            close_to_others(root)
        self._ended = False
        self._status_lock = threading.Lock()
        self._recorder: Recorder | None = None
        self._version_and_parameters: dict[str, Any] = {}
        # Checkpoints that the scenario has not asked for are removed at the end. A sweep may have thousands of runs.
        self._drops_checkpoints = scenario.checkpoint is None
        self._folder_lock = _lock_folder(root)
        self._facts_at_start: RunFacts = {}
        self.is_in_table = again and not needs_folder and self._files.is_in_table
        if not self.is_in_table:
            self._write_first_files(scenario, again)

    def _write_first_files(self, scenario: Scenario, again: bool) -> None:
        """Write the files that let a run be read and resumed even if it is killed. On failure, unlock the folder."""
        try:
            with self._reporting_write_errors():
                if again:
                    self._files.leave_table()
                else:
                    self._files.write_pending(scenario)
        except BaseException:
            self._folder_lock.close()
            raise

    def read_checkpoint(self) -> dict[str, NDArray | Pieces] | None:
        """Return the arrays of the last intact checkpoint, with `journal.rows` and `journal.wall_seconds`, or None."""
        checkpoint = self._files.load_checkpoint(self._input_hashes)
        if checkpoint is None:
            return None
        arrays, facts = checkpoint
        return {
            **arrays,
            "journal.rows": np.array(facts["rows"]),
            "journal.wall_seconds": np.array(facts["wall_seconds"]),
        }

    def largest(self, column: str) -> float:
        """Return the largest value of a column that the run has recorded; 0 if there is none."""
        metrics = read_metrics(self._files.path)
        if column in metrics.column_names:
            values = metrics[column].to_pylist()
        else:
            values = []
        return max((value for value in values if value is not None), default=0.0)

    def begin(self, facts: RunFacts, rows: int) -> None:
        """Start recording: keep the first `rows` rows of the metrics, and write `facts` to `run.json`.

        The caller has set the status in `facts` to "running".
        """
        self._version_and_parameters = {"version": facts["versions"]["fedsim"], "parameters": facts["parameters"]}
        facts = with_note_codes(facts)
        with self._reporting_write_errors():
            self._recorder = Recorder(self._files.path, keep=rows, is_in_memory=self.is_in_table)
            if self.is_in_table:
                self._facts_at_start = facts
            else:
                self._files.write_run(facts)

    def _leave_table(self) -> None:
        """Write the files that the run would have by now, if it had had a folder from its start."""
        assert self._recorder is not None
        self._files.leave_table()
        self.is_in_table = False
        self._files.write_run(self._facts_at_start)
        self._recorder.leave_memory()

    def observe(self, row: dict[str, Any], is_last: bool = True) -> None:
        """Write one row of metrics, unless it repeats the previous one because a budget allowed no further step.

        Args:
            row: the value of each column.
            is_last: whether to flush the file, so that readers see the rows. Pass False if more rows follow at once.
        """
        assert self._recorder is not None
        try:
            if self._recorder.needs_new_columns(row):
                # A checkpoint contains a hash of the earlier rows, which new columns make invalid.
                self._files.remove_checkpoints()
                self._recorder.add_columns(row)
            if not self._recorder.ends_with(row):
                self._recorder.append(row)
            if self.is_in_table and row["wall_seconds"] > LONG_TRIAL_SECONDS:
                self._leave_table()
            if is_last:
                self._recorder.flush()
        except OSError as error:
            raise unwritable(self._files.path, error) from error

    def checkpoint(
        self, arrays: Mapping[str, NDArray | Pieces], wall: float, solutions: Callable[[], Mapping[str, Any]] = dict
    ) -> None:
        """Save the whole state together with the length of the metrics, and the `solutions` of solvers."""
        assert self._recorder is not None
        with self._reporting_write_errors():
            if self.is_in_table:
                self._leave_table()
            self._files.write_solutions(solutions)
            # With the number of rows and their hash, a resumed run can check that the recorded metrics are intact.
            progress = {"rows": len(self._recorder), "metrics": self._recorder.rows_hash, "wall_seconds": wall}
            self._files.save_checkpoint(arrays, {**progress, **self._input_hashes, **self._version_and_parameters})

    @property
    def recorded(self) -> Recorder:
        """The recorded metrics, also those before the run was resumed."""
        assert self._recorder is not None
        return self._recorder

    def note(self, facts: RunFacts) -> None:
        """Write the status of a run that is about to be ended because one of its processes is lost.

        A run that has already ended keeps its status: then, the other processes have exited normally.
        """
        with self._status_lock:
            if not self._ended:
                self._files.write_run(with_note_codes(facts))

    def end(self, facts: RunFacts) -> None:
        """Close the metrics and write how the run ended."""
        with self._reporting_write_errors():
            try:
                if self._recorder is not None:
                    if self.is_in_table and not self._files.fits_into_row:
                        self._leave_table()
                    self._recorder.close()
                    facts = facts | metrics_hash(self._files.path)
            finally:
                self._write_final_status(with_note_codes(facts))

    def _write_final_status(self, facts: RunFacts) -> None:
        """Write the last `run.json`, remove the default checkpoints of a finished run, and unlock the folder."""
        with self._status_lock:
            self._ended = True
            try:
                if self.is_in_table:
                    self._files.pack(facts, self._recorder.columns() if self._recorder else {})
                    return
                self._files.write_run(facts)
                if facts["status"] == "finished" and self._drops_checkpoints:
                    self._files.remove_checkpoints()
            finally:
                self._folder_lock.close()  # Another process may now resume the run.

    @contextmanager
    def _reporting_write_errors(self) -> Iterator[None]:
        """Report errors of the file system as a folder that cannot be written."""
        try:
            yield
        except OSError as error:
            raise unwritable(self._files.path, error) from error


def note_lost_writer(folder: Path, facts: RunFacts) -> None:
    """Record the failure of a run in `run.json` from another rank, after rank 0, which normally writes it, has died.

    `facts` has the new status and its details. Nothing is written if the file is not accessible from here, or if the
    run already has a final status.
    """
    if (folder / RUN).exists():
        files = RunFolder(folder)
        before = files.read_run()
        if before["status"] == "running":
            files.write_run(before | facts)


def _create_folder(root: Path) -> RunFolder:
    """Return the folder of a run, and create it if necessary."""
    try:
        return RunFolder.create(root)
    except OSError as error:
        raise InputError(f"{root}: this folder cannot be created ({error.strerror}). Choose another one") from error


def _lock_folder(root: Path) -> ExitStack:
    """Lock the folder of an active run. The operating system releases the lock when this process ends.

    Raises:
        InUse: another process simulates this run, and both would write to the same files.
    """
    held = ExitStack()
    try:
        is_held = held.enter_context(holding(root, LOCK_WAIT_SECONDS))
    except OSError as error:
        raise unwritable(root, error) from error
    if not is_held:
        held.close()
        raise InUse(f"{root}: another process is simulating this run. Wait until it ends")
    return held
