"""Shows a progress bar if a terminal is attached, and otherwise writes a line of progress every minute."""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from fedsim.cli.compilation import compilation_explained, write_to_stderr
from fedsim.cli.job import is_rank_zero
from fedsim.columns import column_of
from fedsim.errors import printable, shell_word
from fedsim.results.ending import CONVERGENCE_ERROR
from fedsim.system.debuggers import before_debugging

if TYPE_CHECKING:
    from fedsim.runtime.play import Progress

LOG_SECONDS = 60.0  # between two lines of progress without a terminal
MAX_METRICS = 4  # metrics that fit on a line
_MIN_SECONDS_FOR_SPEED = 1e-3  # wall time of a run above which its speed is shown


@contextmanager
def run_progress_display(wanted: bool, silent: bool = False) -> Iterator[Progress | None]:
    """Yield a callback that shows progress, speed, virtual time and the latest metrics, or None.

    Args:
        wanted: whether to show the progress.
        silent: whether to hide the message that numerical code is being compiled, too.
    """
    if not (wanted and sys.stderr.isatty()):
        with _without_terminal(wanted, silent) as log:
            yield log
        return
    display = _RunDisplay()
    with display.bar, before_debugging(display.bar.stop), compilation_explained(display.explain_compilation):
        yield display.draw


class _RunDisplay:
    """A bar for each run, and one while numerical code is compiled."""

    def __init__(self) -> None:
        from rich.console import Console
        from rich.progress import BarColumn, TextColumn, TimeRemainingColumn
        from rich.progress import Progress as Bar

        name = TextColumn("{task.description}", markup=False)
        facts = TextColumn("{task.fields[facts]}", markup=False)
        self.bar = Bar(name, BarColumn(), TimeRemainingColumn(), facts, console=Console(stderr=True), transient=True)
        self._task_of_run: dict[str, Any] = {}
        self._compilation_tasks: list[Any] = []

    def explain_compilation(self, message: str) -> None:
        """Print a message above the bars, and show a bar for the compilation until a run makes progress."""
        write_to_stderr(message)
        self._compilation_tasks.append(self.bar.add_task("compiling", total=None, facts=""))

    def draw(self, name: str, now: float, horizon: float, row: dict[str, Any]) -> None:
        """Move the bar of this name to `now`, and show some facts beside it.

        For a run, `row` is its latest observation. For a sweep, `row` counts the "failed" runs, and `now` counts the
        ended ones.
        """
        while self._compilation_tasks:  # Progress means that the compilation is over.
            self.bar.remove_task(self._compilation_tasks.pop())
        total = None if math.isinf(horizon) else horizon
        if name not in self._task_of_run:
            self._task_of_run[name] = self.bar.add_task(name, total=total, facts="")
        is_sweep = "failed" in row
        facts = _ended_runs_text(now, horizon, row) if is_sweep else _observation_text(now, horizon, row)
        self.bar.update(self._task_of_run[name], completed=now, total=total, facts=facts)


@contextmanager
def sweep_progress_display(wanted: bool, silent: bool = False) -> Iterator[Progress | None]:
    """Yield a callback that shows the runs of a sweep, and its best points of the grid (cells).

    Args:
        wanted: whether to show the progress. Otherwise, None is yielded.
        silent: whether to hide the message that numerical code is being compiled, too.
    """
    if not (wanted and sys.stderr.isatty()):
        with _without_terminal(wanted, silent) as log:
            yield log
        return
    display = _SweepDisplay()
    with display.live, before_debugging(display.live.stop), compilation_explained(write_to_stderr):
        yield display


@contextmanager
def _without_terminal(wanted: bool, silent: bool) -> Iterator[Progress | None]:
    """Yield a callback for a log, if it is `wanted`. Unless `silent`, a line says when numerical code is compiled."""
    log = _Log()
    if wanted:
        threading.Thread(target=log.write_lines, daemon=True).start()
    try:
        with compilation_explained(None if silent else write_to_stderr):
            yield log if wanted else None
    finally:
        log.has_ended.set()


class _SweepDisplay:
    """A bar with the remaining time, and the best cell of each variant. It appears before anything is imported."""

    def __init__(self) -> None:
        from rich.console import Console
        from rich.live import Live
        from rich.progress import BarColumn, TextColumn, TimeRemainingColumn
        from rich.progress import Progress as Bar

        # Runs may take hours, so the speed is not only that of the last seconds.
        columns = BarColumn(24), TextColumn("{task.description}", markup=False), TimeRemainingColumn()
        self._bar = Bar(*columns, speed_estimate_period=math.inf)
        self._task = self._bar.add_task("checking the scenario", total=None)
        self._hint = ""
        self.live = Live(self._bar, console=Console(stderr=True), transient=True)

    def start(self, name: str, sweep: dict[str, Any]) -> None:
        """Show an empty bar for the runs of a sweep, and the command with which you can watch its folder."""
        self._hint = f"\nwatch    fedsim watch {shell_word(sweep['folder'])}"
        self(name, n_ended=0, n_runs=sweep["runs"], status={"failed": 0})

    def __call__(self, name: str, n_ended: float, n_runs: float, status: dict[str, Any]) -> None:
        """Show how many runs have ended, and the best parameters so far. This is a progress callback."""
        from rich.console import Group
        from rich.text import Text

        self._bar.update(
            self._task, completed=n_ended, total=n_runs, description=_ended_runs_text(n_ended, n_runs, status)
        )
        self.live.update(Group(self._bar, *self._best_so_far(status), Text(self._hint)))

    @staticmethod
    def _best_so_far(status: dict[str, Any]) -> list[Any]:
        """Return a blank line and a table of each variant's best parameters, or nothing if there are none yet."""
        from rich.text import Text

        from fedsim.cli.terminal import table

        most_variants = 12  # to fit on the screen
        best = [*status.get("best", {}).items()][:most_variants]
        if not best:
            return []
        from fedsim.results.comparison.tables import swept_values_text  # This imports pandas.

        lines = [[variant, swept_values_text(parameters), f"{value:.3g}"] for variant, (parameters, value) in best]
        return [Text(), table(["variant", "best so far", status["metric"]], lines, n_text_columns=2)]


class _Log:
    """Keeps the latest progress, and writes it at regular times. That needs a thread, since a run may take hours."""

    def __init__(self) -> None:
        self.has_ended = threading.Event()
        self._latest: tuple[str, float, float, dict[str, Any]] | None = None
        # Runs that had ended before the first call do not count for the speed.
        self._first = 0.0, 0.0  # the time, and the number of ended runs

    def __call__(self, name: str, now: float, total: float, row: dict[str, Any]) -> None:
        """Keep the progress of a run or a sweep, as in `_RunDisplay.draw`."""
        if self._latest is None:
            self._first = time.perf_counter(), now
        self._latest = name, now, total, dict(row)

    def write_lines(self) -> None:
        """Write a line after each `LOG_SECONDS`, until the command has ended."""
        while not self.has_ended.wait(LOG_SECONDS):
            if is_rank_zero():
                # This bypasses the lock of `sys.stderr`, which a worker would inherit if it were forked meanwhile.
                with suppress(OSError):
                    os.write(2, printable(f"progress {self._line()}\n").encode(errors="replace"))

    def _line(self) -> str:
        if self._latest is None:
            return "there is no result yet"
        name, now, total, row = self._latest
        if "failed" not in row:
            share = f" ({now / total:.0%})" if 0 < total < math.inf else ""
            return f"{name}{share}: {_observation_text(now, total, row)}"
        start_time, n_ended_at_start = self._first
        seconds_left = (time.perf_counter() - start_time) * (total - now) / max(now - n_ended_at_start, 1)
        return f"{_ended_runs_text(now, total, row)}; about {seconds_left:.0f} s left{_best_values_text(row)}"


def _best_values_text(status: dict[str, Any]) -> str:
    """Return the best value of each variant of a sweep, such as `; best loss: 0.1 (dgd)`, or an empty text."""
    best_by_variant = status.get("best", {})
    values = ", ".join(f"{value:.3g} ({variant})" for variant, (_parameters, value) in best_by_variant.items())
    return f"; best {status['metric']}: {values}" if values else ""


def _ended_runs_text(n_ended: float, n_runs: float, status: dict[str, Any]) -> str:
    failed = f", {status['failed']} failed" if status["failed"] else ""
    return f"{n_ended:.0f} of {n_runs:.0f} runs ended{failed}"


def _observation_text(now: float, end: float, row: dict[str, Any]) -> str:
    """Return the virtual time `now`, and the speed and the metrics in the observation `row`, as text.

    The speed uses the wall time that the run itself has recorded. So it is also right for a run in another process, and
    for a resumed run.
    """
    events = row["gradients"] + row["dual_gradients"] + row["communications"]
    if row["wall_seconds"] > _MIN_SECONDS_FOR_SPEED:
        speed = f"  {events / row['wall_seconds']:,.0f} events/s"
    else:
        speed = ""
    values = {name: v for name, v in row.items() if isinstance(v, float) and column_of(name).kind == "metric"}
    metrics = [f"{name} {value:.2e}" for name, value in values.items()]
    estimate = f" of about {float(f'{end:.2g}'):,.0f}" if CONVERGENCE_ERROR in row and end < math.inf else ""
    return f"t={now:g}{estimate}{speed}  {'  '.join(metrics[:MAX_METRICS])}"
