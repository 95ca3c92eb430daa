"""Shows a progress bar if a terminal is attached."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from fedsim.cli.compilation import compilation_explained, write_to_stderr
from fedsim.columns import column_of
from fedsim.errors import shell_word
from fedsim.system.debuggers import before_debugging

if TYPE_CHECKING:
    from fedsim.runtime.play import Progress


@contextmanager
def shown(wanted: bool, silent: bool = False) -> Iterator[Progress | None]:
    """Yield a callback that shows progress, speed, virtual time and the latest metrics, or None without a terminal.

    Args:
        wanted: whether to show a progress bar.
        silent: whether to hide the message that numerical code is being compiled, too.
    """
    if not (wanted and sys.stderr.isatty()):
        with compilation_explained(None if silent else write_to_stderr):
            yield None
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
        """Move the bar of this name to `now`, and show the latest observation `row` beside it."""
        while self._compilation_tasks:
            self.bar.remove_task(self._compilation_tasks.pop())
        total = None if math.isinf(horizon) else horizon
        if name not in self._task_of_run:
            self._task_of_run[name] = self.bar.add_task(name, total=total, facts="")
        is_sweep = "failed" in row
        facts = _cells(now, horizon, row) if is_sweep else _facts(now, row)
        self.bar.update(self._task_of_run[name], completed=now, total=total, facts=facts)


@contextmanager
def sweep_progress_display(wanted: bool, silent: bool = False) -> Iterator[Progress | None]:
    """Yield a callback that shows the runs of a sweep, and its best points of the grid (cells).

    Without a terminal, it prints lines.

    Args:
        wanted: whether to show the progress. Otherwise, None is yielded.
        silent: whether to hide the message that numerical code is being compiled, too.
    """
    compilation_message_only = shown(wanted=False, silent=silent)
    if not wanted:
        with compilation_message_only:
            yield None
        return
    if not sys.stderr.isatty():
        with compilation_message_only:
            yield _cell_lines()
        return
    display = _SweepDisplay()
    with display.live, before_debugging(display.live.stop), compilation_explained(write_to_stderr):
        yield display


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
        self._hint = f"\nwatch    fedsim watch {shell_word(sweep['folder'])}"
        self(name, 0, sweep["runs"], {"failed": 0})

    def __call__(self, name: str, now: float, total: float, row: dict[str, Any]) -> None:
        """Show that `now` of `total` runs have ended, and the best cell of some variants.

        `row["best"]` maps each variant to its best point of the grid and the value of `row["metric"]` there.
        """
        from rich.console import Group
        from rich.text import Text

        from fedsim.cli.terminal import cell_text, table

        self._bar.update(self._task, completed=now, total=total, description=_cells(now, total, row))
        most_variants = 12  # to fit on the screen
        best = [*row.get("best", {}).items()][:most_variants]
        lines = [[variant, cell_text(cell), f"{value:.3g}"] for variant, (cell, value) in best]
        if lines:
            tables = [Text(), table(["variant", "best so far", row["metric"]], lines, texts=2)]  # two columns of text
        else:
            tables = []
        self.live.update(Group(self._bar, *tables, Text(self._hint)))


def _cell_lines(pause: float = 30.0) -> Progress:
    """Return a callback for logs of batch jobs. It prints progress and remaining time every `pause` seconds."""
    start_time = last_printed = time.perf_counter()
    n_ended_before: float | None = None  # the runs that had already ended at the first call

    def draw(_name: str, n_ended: float, n_runs: float, row: dict[str, Any]) -> None:
        """Print a line if the pause is over. `row["best"]` maps each variant to its best cell and its value."""
        nonlocal last_printed, n_ended_before
        n_ended_before = n_ended if n_ended_before is None else n_ended_before
        clock = time.perf_counter()
        if clock - last_printed >= pause:
            # Runs that had ended before the first call say nothing about the speed.
            seconds_left = (clock - start_time) * (n_runs - n_ended) / max(n_ended - n_ended_before, 1)
            values = ", ".join(f"{value:.3g} ({variant})" for variant, (_cell, value) in row.get("best", {}).items())
            best = f"; best {row['metric']}: {values}" if values else ""
            line = f"{_cells(n_ended, n_runs, row)}; about {seconds_left:.0f} s left{best}"
            print(line, file=sys.stderr, flush=True)
            last_printed = clock

    return draw


def _cells(now: float, total: float, row: dict[str, Any]) -> str:
    failed = f", {row['failed']} failed" if row["failed"] else ""
    return f"{now:.0f} of {total:.0f} runs ended{failed}"


def _facts(now: float, row: dict[str, Any]) -> str:
    """Return virtual time, speed and metrics as text.

    The speed refers to the time of the simulation alone. It is therefore also right for a run that another process has
    simulated, and for a resumed run.
    """
    events = row["gradients"] + row["dual_gradients"] + row["communications"]
    if row["wall_seconds"] > 1e-3:
        speed = f"  {events / row['wall_seconds']:,.0f} events/s"
    else:
        speed = ""
    values = {name: v for name, v in row.items() if isinstance(v, float) and column_of(name).kind == "metric"}
    metrics = [f"{name} {value:.2e}" for name, value in values.items()]
    return f"t={now:g}{speed}  {'  '.join(metrics[:MAX_METRICS])}"


MAX_METRICS = 4  # metrics that fit on a line
