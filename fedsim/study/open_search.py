"""Tunes all variants with the open search, in generations of one cell for each variant.

Every cell depends only on the recorded metrics of the earlier ones. The result is therefore the same for any number of
workers, and a restarted search finds its cells again in the folders of its runs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.errors import InputError, RunError
from fedsim.results.comparison.curves import broke_off
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.tuning import Choice, choose, score_of
from fedsim.results.result import Result
from fedsim.scenario.grid import UNSETTLED, Axes, Cell, count_values, written
from fedsim.scenario.load import Study, load_study
from fedsim.study.plan import SAFETY, reduced_steps, say
from fedsim.study.rank_agreement import on_root
from fedsim.study.walk import next_cell

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario
    from fedsim.scenario.selection import Select

GAIN = 0.05  # If the last quarter of an unfinished search has gained this much, more trials may find a better cell.
INVALID = [math.inf] * 3  # score of a cell with a value that the method rejects


@dataclass
class _Tuning:
    """The search of one variant: its cells with their scores, and their runs."""

    axes: Axes
    history: list[tuple[Cell, list[float]]] = field(default_factory=list)
    runs: list[Scenario] = field(default_factory=list)


def open_search(
    study: Study,
    folder: Path,
    begin: Callable[[Study], None],
    advance: Callable[[Sequence[Scenario]], None],
    saved: Callable[[int], None],
) -> tuple[Study, list[Choice]]:
    """Search until every variant has converged, or has had `select.trials` cells.

    Args:
        study: the study.
        folder: folder of the tuning runs.
        begin: creates the folders of a study's tuning runs, on rank 0.
        advance: simulates runs to their end.
        saved: called with the number of cells that a converged search does not need.

    Returns:
        The study with all tuning runs and the runs of the selected cells, and the reasons for this selection.
    """
    select = study.select
    assert select
    assert select.trials
    tunings = {variant: _Tuning(axes) for variant, axes in study.axes.items()}
    reduced = reduced_steps(study)
    choices: dict[str | None, Choice] = {}
    while True:
        # Each variant proposes its next cell, or ends its search.
        cells = {}
        for variant, tuning in tunings.items():
            if variant in choices:
                continue
            cell = next_cell(tuning.axes, tuning.history)
            if cell is not None and len(tuning.history) < select.trials:
                cells[variant] = cell
                continue
            name = variant or study.name
            fields = on_root(partial(_choice, select, name, tuning, folder, has_converged=cell is None))
            choice = Choice(**fields)
            choices[variant] = _with_smaller_step(choice, reduced.get(variant))
            saved(select.cells_of(tuning.axes) - len(tuning.history))
            values = ", ".join(
                f"{key.removeprefix('algorithm.')}={written(value)}" for key, value in choice.cell.items()
            )
            say("tuned", f"{len(choices)} of {len(tunings)}: {name} in {choice.cells} cells: {values or 'no keys'}")
        if not cells:
            break
        new_runs = [*_tuning_runs(study, cells)]
        for run in new_runs:
            tunings[run.of].runs.append(run)
        study = replace(study, tuning=tuple(run for tuning in tunings.values() for run in tuning.runs))
        on_root(partial(begin, study))
        advance(new_runs)
        scores = on_root(partial(_scores, select, folder, cells, new_runs))
        for (variant, cell), score in zip(cells.items(), scores, strict=True):
            tunings[variant].history.append((cell, score))
    reported = load_study(**study.source, cells={variant: [choice.cell] for variant, choice in choices.items()})
    return replace(study, runs=reported.runs), [choices[variant] for variant in tunings]


def _tuning_runs(study: Study, cells: Mapping[str | None, Cell]) -> Iterator[Scenario]:
    """Yield the runs of a generation. A cell has none if its method rejects a value."""
    try:
        yield from load_study(**study.source, cells={variant: [cell] for variant, cell in cells.items()}).tuning
    except InputError:
        # The error does not say which cell was rejected, so each one is loaded alone.
        if len(cells) > 1:
            for variant, cell in cells.items():
                yield from _tuning_runs(study, {variant: cell})


def _scores(
    select: Select, folder: Path, cells: Mapping[str | None, Cell], runs: Sequence[Scenario]
) -> list[list[float]]:
    results = [[Result(folder / run.folder) for run in runs if run.of == variant] for variant in cells]
    return [score_of(Question.of(select), own) if own else INVALID for own in results]


def _choice(select: Select, name: str, tuning: _Tuning, folder: Path, has_converged: bool) -> dict[str, Any]:
    """Return the fields of a variant's `Choice`. If all its cells fail, it runs with the first one."""
    runs = [(dict(run.cell), Result(folder / run.folder)) for run in tuning.runs]
    try:
        (choice,) = choose(select, {name: runs}, {name: tuning.axes})
    except RunError:
        failed = sum(broke_off(run) for _, run in runs)
        choice = Choice(
            name,
            runs[0][0],
            math.nan,
            cells=len(tuning.history),
            failed=failed,
            edges=[],
            ties=[],
            decided="",
            judged=select.judged,
        )
    # A search with few trials ends before it has changed every key.
    tried = {key: {repr(cell[key]) for cell, _ in tuning.history} for key in tuning.axes}
    is_complete = all(len(tried[key]) > 1 for key, axis in tuning.axes.items() if count_values(axis) > 1)
    if not has_converged and (not is_complete or _still_gains([score for _, score in tuning.history])):
        choice = replace(choice, edges=[*choice.edges, UNSETTLED])
    # Near the optimum, many cells have the same cost.
    return asdict(replace(choice, ties=[], decided=""))


def _still_gains(scores: Sequence[list[float]]) -> bool:
    """Return whether the last quarter of the trials has clearly improved the best score."""
    if len(scores) < 4:
        return True
    last_quarter = len(scores) // 4
    before = min(scores[:-last_quarter])
    now = min(scores)
    has_target = len(now) > 1
    if has_target and now[0] < before[0]:
        return True  # More seeds reach the target.
    # The cost decides if the target is reached, and otherwise the value of the metric; see `score_of`.
    place = 1 if has_target and math.isfinite(now[1]) else -1
    gain = before[place] - now[place]
    return gain > 0 and gain >= GAIN * abs(before[place])


def _with_smaller_step(choice: Choice, key: str | None) -> Choice:
    if key is None:
        return choice
    return replace(choice, cell={**choice.cell, key: float(f"{SAFETY * choice.cell[key]:.3g}")}, tuned=choice.cell)
