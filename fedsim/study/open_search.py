"""Tunes all variants with the open search, in generations of one cell for each variant.

Every cell depends only on the recorded metrics of the earlier ones. The result is therefore the same for any number of
workers, and a restarted search finds its cells again in the folders of its runs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.errors import InputError, RunError
from fedsim.results.comparison.curves import broke_off
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.tuning import Choice, choose, score_of
from fedsim.results.result import Result
from fedsim.scenario.grid import UNSETTLED_CAVEAT, Axes, Cell, count_values, value_as_text
from fedsim.scenario.load import Study, load_study
from fedsim.study.plan import STEP_SAFETY_FACTOR, say, step_keys_to_reduce
from fedsim.study.rank_agreement import on_root
from fedsim.study.walk import next_cell

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario
    from fedsim.scenario.selection import Select

# If the last quarter of an unfinished search has gained this much, more trials may find a better cell.
NOTABLE_GAIN = 0.05
INVALID_SCORE = [math.inf] * 3  # score of a cell with a value that the method rejects


@dataclass
class _VariantSearch:
    """The search of one variant: its cells with their scores, and their runs."""

    axes: Axes
    history: list[tuple[Cell, list[float]]] = field(default_factory=list)
    runs: list[Scenario] = field(default_factory=list)


def open_search(
    study: Study,
    folder: Path,
    create_folders: Callable[[Study], None],
    simulate_runs: Callable[[Sequence[Scenario]], object],
    on_unused_trials: Callable[[int], None],
) -> tuple[Study, list[Choice]]:
    """Tune every variant with fedsim's own search, which is called open because it needs no fixed ranges.

    It tries one cell (combination of values) after another, until it has converged or has tried `select.trials` cells.

    Args:
        study: the study.
        folder: folder of the tuning runs.
        create_folders: creates the folders of a study's tuning runs, on rank 0.
        simulate_runs: simulates runs to their end.
        on_unused_trials: told how many trials a variant has saved by converging early, for the display of progress.

    Returns:
        The tuned study, and each variant's choice of a cell. The study has all runs of the search in its field
        `tuning`, and the runs of the chosen cells in its field `runs`.
    """
    tunings = {variant: _VariantSearch(axes) for variant, axes in study.axes.items()}
    search = _Search(study, folder, tunings, step_keys_to_reduce(study), on_unused_trials)
    while cells := search.propose_cells():
        new_runs = search.add_runs(cells)
        on_root(partial(create_folders, search.study))
        simulate_runs(new_runs)
        search.record_scores(cells, new_runs)
    tuned_study = replace(study, tuning=search.study.tuning, runs=_runs_of_chosen_cells(study, search.choices))
    return tuned_study, [search.choices[variant] for variant in tunings]


def _runs_of_chosen_cells(study: Study, choices: Mapping[str | None, Choice]) -> tuple[Scenario, ...]:
    """Return the runs whose results are reported: those with the values that were chosen for each variant."""
    chosen_cells = {variant: [choice.cell] for variant, choice in choices.items()}
    # A study creates its runs when it is loaded, so it is loaded again.
    return load_study(**study.source, cells=chosen_cells).runs


@dataclass
class _Search:
    """The open search of all variants.

    Attributes:
        study: the study with the tuning runs so far.
        folder: folder of these runs.
        step_key_by_variant: for some variants, the key of the step size that is reduced after the tuning.
        on_unused_trials: called with the number of cells that a converged search does not need.
        choices: the selected cells of the variants whose search has ended.
    """

    study: Study
    folder: Path
    tunings: dict[str | None, _VariantSearch]
    step_key_by_variant: dict[str | None, str]
    on_unused_trials: Callable[[int], None]
    choices: dict[str | None, Choice] = field(default_factory=dict)

    @property
    def select(self) -> Select:
        assert self.study.select
        return self.study.select

    def propose_cells(self) -> dict[str | None, Cell]:
        """Return the next swept values to try for each variant whose search continues.

        A variant's search ends here if it has converged, or has no trials left.
        """
        assert self.select.trials
        cells = {}
        for variant, tuning in self.tunings.items():
            has_ended = variant in self.choices
            if has_ended:
                continue
            cell = next_cell(tuning.axes, tuning.history)
            if cell is not None and len(tuning.history) < self.select.trials:
                cells[variant] = cell
            else:
                self._end_variant(variant, has_converged=cell is None)
        return cells

    def _end_variant(self, variant: str | None, has_converged: bool) -> None:
        """Select the best values that the search has found for a variant, and tell the user."""
        tuning = self.tunings[variant]
        name = variant or self.study.name
        # Only rank 0 reads the results. It sends the choice to the others as plain data.
        choice_fields = on_root(partial(_choice_fields, self.select, name, tuning, self.folder, has_converged))
        best_trial = Choice(**choice_fields)
        # A tuned step size may diverge on other data. The variants with this risk are in `step_key_by_variant`, and
        # their final runs get a smaller one. For the others, the key is None, and nothing changes.
        step_key = self.step_key_by_variant.get(variant)
        self.choices[variant] = _with_smaller_step(best_trial, step_key)
        max_trials = self.select.n_cells_tried(tuning.axes)  # the number that was planned
        n_trials_made = len(tuning.history)
        self.on_unused_trials(max_trials - n_trials_made)
        # The user is told the values as they were tried.
        self._report_end(name, best_values=best_trial.cell, n_compared_cells=best_trial.cells)

    def _report_end(self, name: str, best_values: Mapping[str, Any], n_compared_cells: int) -> None:
        """Print a line on a variant whose search has ended, such as "2 of 5: fedavg in 14 cells: lr=0.1"."""
        values_as_text = ", ".join(
            f"{key.removeprefix('algorithm.')}={value_as_text(value)}" for key, value in best_values.items()
        )
        progress = f"{len(self.choices)} of {len(self.tunings)}"
        say("tuned", f"{progress}: {name} in {n_compared_cells} cells: {values_as_text or 'no keys'}")

    def add_runs(self, cells: Mapping[str | None, Cell]) -> list[Scenario]:
        """Add the tuning runs of each variant's new cell to the study, and return them."""
        new_runs = list(_tuning_runs(self.study, cells))
        for run in new_runs:
            self.tunings[run.parent_variant].runs.append(run)
        all_runs = tuple(run for tuning in self.tunings.values() for run in tuning.runs)
        self.study = replace(self.study, tuning=all_runs)
        return new_runs

    def record_scores(self, cells: Mapping[str | None, Cell], runs: Sequence[Scenario]) -> None:
        """Add each variant's new cell to its history, with the score of its finished runs."""
        scores = on_root(partial(_scores, self.select, self.folder, cells, runs))
        for (variant, cell), score in zip(cells.items(), scores, strict=True):
            self.tunings[variant].history.append((cell, score))


def _tuning_runs(study: Study, cells: Mapping[str | None, Cell]) -> Iterator[Scenario]:
    """Yield the runs that try the next swept values (`cells`) of each variant, unless its method rejects them."""
    proposals = {variant: [cell] for variant, cell in cells.items()}
    try:
        yield from load_study(**study.source, cells=proposals).tuning
    except InputError:
        is_single_variant = len(cells) <= 1
        if is_single_variant:
            return  # Its method has rejected the values, so they get no runs.
        # The error does not say whose values were rejected, so each variant is loaded alone.
        for variant, cell in cells.items():
            yield from _tuning_runs(study, {variant: cell})


def _scores(
    select: Select, folder: Path, variants: Iterable[str | None], runs: Sequence[Scenario]
) -> list[list[float]]:
    """Return one score for each variant, computed from its finished runs among `runs`. Lower is better."""
    scores = []
    for variant in variants:
        results = [Result(folder / run.folder) for run in runs if run.parent_variant == variant]
        if results:
            scores.append(score_of(Question.of(select), results))
        else:
            # The variant has no runs, because its method has rejected the proposed values. It gets the worst score.
            scores.append(INVALID_SCORE)
    return scores


def _choice_fields(
    select: Select, name: str, tuning: _VariantSearch, folder: Path, has_converged: bool
) -> dict[str, Any]:
    """Return a variant's `Choice` as plain data, with a caveat if its search has run out of trials too early."""
    choice = _best_cell_as_choice(select, name, tuning, folder)
    if not has_converged and _needs_more_trials(tuning):
        # The field `edges` holds all reasons why better values may exist: the edges of ranges, and also this caveat.
        reasons_for_doubt = [*choice.edges, UNSETTLED_CAVEAT]
        choice = replace(choice, edges=reasons_for_doubt)
    # A search tries many similar cells near the optimum, so ties are normal, and a note on them would only distract.
    # `decided` names the criterion that has broken a tie.
    without_ties = replace(choice, ties=[], decided="")
    return asdict(without_ties)


def _best_cell_as_choice(select: Select, name: str, tuning: _VariantSearch, folder: Path) -> Choice:
    """Return the best cell of the variant `name`, or its first one if all trials have failed."""
    runs = [(dict(run.cell), Result(folder / run.folder)) for run in tuning.runs]
    try:
        (choice,) = choose(select, {name: runs}, {name: tuning.axes})
    except RunError:  # No cell has a result.
        return _first_cell_as_choice(select, name, runs, n_cells=len(tuning.history))
    return choice


def _first_cell_as_choice(select: Select, name: str, runs: Sequence[tuple[Cell, Result]], n_cells: int) -> Choice:
    """Return the choice of a variant in which no cell has a result: its first cell, without a value."""
    first_cell, _ = runs[0]
    n_failed = sum(broke_off(run) for _, run in runs)
    return Choice(
        variant=name,
        cell=first_cell,
        value=math.nan,
        cells=n_cells,
        failed=n_failed,
        edges=[],
        ties=[],
        decided="",
        judged=select.compared_metric,
    )


def _needs_more_trials(tuning: _VariantSearch) -> bool:
    """Return whether a search has not yet changed every key, or has clearly improved in its last trials."""
    return _has_unvaried_key(tuning) or _still_gains([score for _, score in tuning.history])


def _has_unvaried_key(tuning: _VariantSearch) -> bool:
    """Return whether a key with several possible values has had the same one in all trials."""
    for key, axis in tuning.axes.items():
        tried_values = {repr(cell[key]) for cell, _ in tuning.history}
        if count_values(axis) > 1 and len(tried_values) <= 1:
            return True
    return False


def _still_gains(scores: Sequence[list[float]]) -> bool:
    """Return whether the last quarter of the trials has clearly improved the best score.

    A score is `[metric]`, or, if there is a target, `[seeds that miss it, cost to reach it, metric]`. Scores compare
    entry by entry, and lower is better.
    """
    n_recent_trials = len(scores) // 4
    if n_recent_trials == 0:
        return True  # There are too few trials to tell.
    earlier_best = min(scores[:-n_recent_trials])
    best = min(scores)
    has_target = len(best) > 1
    if has_target:
        return _is_clear_gain_towards_target(earlier_best, best)
    return _is_clear_gain(earlier_best[-1], best[-1])


def _is_clear_gain_towards_target(earlier_score: list[float], score: list[float]) -> bool:
    """Return whether fewer seeds miss the target, or the cost to reach it has clearly fallen.

    While this cost is infinite, the metric is compared instead.
    """
    earlier_misses, earlier_cost, earlier_metric = earlier_score
    misses, cost, metric = score
    if misses < earlier_misses:
        return True
    if math.isfinite(cost):
        return _is_clear_gain(earlier_cost, cost)
    return _is_clear_gain(earlier_metric, metric)


def _is_clear_gain(before: float, now: float) -> bool:
    """Return whether a value has fallen by at least the share `NOTABLE_GAIN` of its earlier magnitude."""
    gain = before - now
    return gain > 0 and gain >= NOTABLE_GAIN * abs(before)


def _with_smaller_step(choice: Choice, key: str | None) -> Choice:
    """Return the choice with its step size, the value of `key`, multiplied by `STEP_SAFETY_FACTOR`.

    The field `tuned` keeps the cell as it was tuned. Without a key, the choice is returned unchanged.
    """
    if key is None:
        return choice
    smaller_step = float(f"{STEP_SAFETY_FACTOR * choice.cell[key]:.3g}")  # rounded to three digits
    return replace(choice, cell={**choice.cell, key: smaller_step}, tuned=choice.cell)
