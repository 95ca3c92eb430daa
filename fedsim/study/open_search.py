"""Tunes all variants with the open search, in generations of one cell for each tuning.

Every cell depends only on the recorded metrics of the earlier ones. The result is therefore the same for any number of
workers, and a restarted search finds its cells again in the folders of its runs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.api.search import Around
from fedsim.columns import CLOCKS
from fedsim.errors import InputError, RunError
from fedsim.results.comparison.curves import broke_off
from fedsim.results.comparison.endings import has_no_round
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.tuning import Choice, choose, score_of
from fedsim.results.result import Result
from fedsim.scenario.grid import (
    UNSETTLED_CAVEAT,
    Axes,
    Cell,
    Choices,
    count_cells,
    count_values,
    edge_descriptions,
    probe_cells,
)
from fedsim.scenario.load import Study, load_study
from fedsim.scenario.run_folders import with_folders
from fedsim.study.capped_trials import cap_of_rival, capped, cost_to_beat, ended_too_early, score_of_capped
from fedsim.study.confirmation import finalists, mean_score, spare_cost
from fedsim.study.octaves import scale_of
from fedsim.study.plan import STEP_SAFETY_FACTOR, step_keys_to_reduce
from fedsim.study.rank_agreement import on_root
from fedsim.study.surrogate_search import next_cell

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario
    from fedsim.scenario.selection import Select
    from fedsim.scenario.tunings import Tuning

# If the last quarter of an unfinished search has gained this much, more trials may find a better cell.
NOTABLE_GAIN = 0.05
LARGEST_SHIFT = 3.0  # factor between the start of a further tuning and that of the first one
INVALID_SCORE = [math.inf] * 3  # score of a cell with a value that the method rejects


@dataclass
class _Search:
    """The search of one tuning: its cells with their scores, their runs, and the cost at which trials end."""

    axes: Axes
    history: list[tuple[Cell, list[float]]] = field(default_factory=list)
    runs: list[Scenario] = field(default_factory=list)
    cap: float = math.inf


def open_search(
    study: Study,
    folder: Path,
    create_folders: Callable[[Study], None],
    simulate_runs: Callable[[Sequence[Scenario]], object],
    on_unused_trials: Callable[[int], None],
) -> tuple[Study, dict[Tuning, Choice]]:
    """Tune every variant with fedsim's own search, which is called open because it needs no fixed ranges.

    It tries one cell (combination of values) after another, until it has converged or has tried `select.trials` cells.
    If the result of the best cell depends on the seed, further tuning seeds then select among the `finalists`.

    Args:
        study: the study.
        folder: folder of the tuning runs.
        create_folders: creates the folders of a study's tuning runs, on rank 0.
        simulate_runs: simulates runs to their end.
        on_unused_trials: told how many trials a search has saved by converging early, for the display of progress.

    Returns:
        The tuned study, and each tuning's choice of a cell. The study has all runs of the search in its field
        `tuning`, and the runs of the chosen cells in its field `runs`.
    """
    select = study.select
    assert select
    assert select.trials
    question = Question.of(select)
    searches = {tuning: _Search(_shifted_axes(study, tuning)) for tuning in study.tunings}
    search_by_seed = {
        (each.variant, seed): searches[each] for each in searches for seed in each.seeds + each.confirming
    }
    choices: dict[Tuning, Choice] = {}  # of the searches that have ended

    def search_of(run: Scenario) -> _Search:
        return search_by_seed[run.parent_variant, run.seed]

    def study_so_far() -> Study:
        return replace(study, tuning=tuple(run for search in searches.values() for run in search.runs))

    def simulate(runs: Sequence[Scenario]) -> None:
        for run in runs:
            search_of(run).runs.append(run)
        on_root(partial(create_folders, study_so_far()))
        simulate_runs(runs)

    # A single stored cell needs no trial.
    for tuning, search in searches.items():
        if tuning.variant in study.baselines.get("stored", ()) and count_cells(search.axes) == 1:
            choices[tuning] = _stored_choice(study, tuning, probe_cells(search.axes)[0])
            on_unused_trials(1)

    while True:
        # Each search proposes its next cell, or ends here if it has converged or has no trials left.
        cells = {}
        for tuning, search in searches.items():
            if tuning in choices:
                continue
            cell = _proposal(question, search)
            if cell is not None and len(search.history) < select.trials:
                cells[tuning] = cell
                continue
            # Only rank 0 reads the results. It sends the choice to the others as plain data.
            name = tuning.variant or study.name
            best = Choice(**on_root(partial(_choice_fields, select, name, search, folder, has_converged=cell is None)))
            if tuning.variant in study.baselines.get("unsettled", ()):
                best = replace(best, edges=[*best.edges, UNSETTLED_CAVEAT])
            choices[tuning] = best
            on_unused_trials(select.n_cells_tried(search.axes) - len(search.history))
        if not cells:
            break

        # The proposed cells are simulated together, and their scores extend the histories.
        proposed = [*_tuning_runs(study, {tuning: [cell] for tuning, cell in cells.items()})]
        short_runs = [capped(question, run, search_of(run).cap) for run in proposed]
        new_runs = [*with_folders(short_runs, study.name, sweep=True)]
        simulate(new_runs)
        repeated = []
        for search in (searches[tuning] for tuning in cells if len(tuning.seeds) > 1):
            short = [k for k, run in enumerate(new_runs) if search_of(run) is search and run.stop != proposed[k].stop]
            folders = {k: folder / new_runs[k].folder for k in short}
            for k in on_root(partial(ended_too_early, question, folders, search.cap)):
                search.runs.remove(new_runs[k])
                new_runs[k] = proposed[k]
                repeated.append(proposed[k])
        if repeated:
            simulate(repeated)
        for tuning, cell in cells.items():
            search = searches[tuning]
            runs = [run for run in new_runs if search_of(run) is search]
            score, search.cap = on_root(partial(_score_and_cap, select, folder, runs, search.cap))
            search.history.append((cell, score))
            # No step size can make a round fit into the budget, but fewer local steps or queries may.
            if len(search.history) == 1 and on_root(partial(_lacks_rounds, question, folder, runs)):
                search.axes = _with_lowest_counts(search.axes)

    # One run of the selected cell shows whether its result depends on the seed. If so, the finalists compete.
    histories = {tuning: search.history for tuning, search in searches.items() if search.history}
    rivals = {tuning: finalists(choices[tuning].cell, history) for tuning, history in histories.items()}
    rivals = {tuning: cells for tuning, cells in rivals.items() if len(cells) > 1}
    if rivals:
        further_runs = [*_tuning_runs(study, {each._replace(seeds=each.confirming): rivals[each] for each in rivals})]
        runs_of = {tuning: [run for run in further_runs if search_of(run) is searches[tuning]] for tuning in rivals}
        simulate([runs[0] for runs in runs_of.values()])
        noisy = [
            tuning
            for tuning in rivals
            if on_root(partial(_depends_on_seed, choices[tuning].cell, searches[tuning].runs, folder))
        ]
        n_seeds = len(study.tunings[0].confirming)
        unbeaten = _race(question, [runs_of[tuning] for tuning in noisy], n_seeds, folder, simulate)
        for tuning in noisy:
            runs = [run for run in unbeaten if search_of(run) is searches[tuning]]
            confirm = partial(_confirmed_fields, select, choices[tuning], searches[tuning], runs, folder)
            choices[tuning] = Choice(**on_root(confirm))
    step_keys = step_keys_to_reduce(study)
    choices = {tuning: _with_smaller_step(choices[tuning], step_keys.get(tuning.variant)) for tuning in searches}

    # A study creates its runs when it is loaded, so it is loaded again with the chosen cells.
    chosen = {tuning: choice.cell for tuning, choice in choices.items()}
    by_variant = {variant: [chosen[each] for each in chosen if each.variant == variant] for variant in study.axes}
    reported_runs = load_study(**study.source, cells=by_variant).selected_runs(chosen)
    if not histories:
        on_root(partial(create_folders, study_so_far()))
    return replace(study_so_far(), runs=tuple(reported_runs)), choices


def _stored_choice(study: Study, tuning: Tuning, cell: Cell) -> Choice:
    """Return the choice of a stored cell, which has no value on the tuning seeds."""
    assert study.select
    return Choice(
        variant=tuning.variant or study.name,
        cell=cell,
        value=math.nan,
        cells=1,
        failed=0,
        edges=[UNSETTLED_CAVEAT] if tuning.variant in study.baselines["unsettled"] else [],
        ties=[],
        decided="",
        judged=study.select.compared_metric,
    )


def _shifted_axes(study: Study, tuning: Tuning) -> Axes:
    """Return the axes of a tuning. In further ones, each start moves by a random factor if the method allows it."""
    axes = study.axes[tuning.variant]
    if not tuning.number:
        return axes
    if stored := study.baselines.get("cells", {}).get(tuning.variant):
        axes = axes | {key: Choices([value]) for key, value in stored[tuning.number].items()}
    octaves = math.log2(LARGEST_SHIFT) * np.random.default_rng(tuning.seeds).uniform(-1, 1, len(axes))
    for (key, axis), shift in zip(axes.items(), octaves.tolist(), strict=True):
        if isinstance(axis, Around):
            scale = scale_of(axis)
            start = min(max(scale.value(scale.clipped(scale.start + shift)), axis.low), axis.high)
            shifted = axes | {key: replace(axis, start=start)}
            if any(_tuning_runs(study, {tuning: probe_cells(shifted)[:1]})):
                axes = shifted
    return axes


def _lacks_rounds(question: Question, folder: Path, runs: Sequence[Scenario]) -> bool:
    return any(has_no_round(Result(folder / run.folder), question.cost, question.budget) for run in runs)


def _with_lowest_counts(axes: Axes) -> Axes:
    counts = {key: axis for key, axis in axes.items() if isinstance(axis, Around) and scale_of(axis).is_whole}
    return axes | {key: replace(axis, start=max(math.ceil(axis.low), 1)) for key, axis in counts.items()}


def _proposal(question: Question, search: _Search) -> Cell | None:
    """Return the next cell of a search. Rank 0 decides, because the linear algebra may differ between hosts."""
    lists = {key: axis for key, axis in search.axes.items() if isinstance(axis, tuple)}

    # A list may have Python objects, which cannot be sent.
    def with_indices() -> Cell | None:
        cell = next_cell(search.axes, search.history, lambda score: question.compares_costs and score[0] == 0)
        return cell and cell | {key: axis.index(cell[key]) for key, axis in lists.items()}

    sent = on_root(with_indices)
    return sent and {key: lists[key][sent[key]] if key in lists else sent[key] for key in search.axes}


def _tuning_runs(study: Study, cells: Mapping[Tuning, Sequence[Cell]]) -> Iterator[Scenario]:
    """Yield the runs that try the cells of each tuning on its seeds, unless its method rejects them."""
    for seeds in dict.fromkeys(tuning.seeds for tuning in cells):
        group = [tuning for tuning in cells if tuning.seeds == seeds]
        proposals = {tuning.variant: cells[tuning] for tuning in group}
        try:
            yield from load_study(**study.source, cells=proposals, tuning_seeds=seeds).tuning
        except InputError:
            # The error does not say whose values were rejected, so each variant is loaded alone.
            if len(group) > 1:
                for tuning in group:
                    yield from _tuning_runs(study, {tuning: cells[tuning]})


def _score_and_cap(select: Select, folder: Path, runs: Sequence[Scenario], cap: float) -> tuple[list[float], float]:
    """Return the score of a cell's finished runs, of which lower is better, and the cost at which later trials end."""
    if not runs:  # The method has rejected the proposed values.
        return INVALID_SCORE, cap
    question = Question.of(select)
    results = [Result(folder / run.folder) for run in runs]
    if not question.compares_costs:
        return score_of(question, results), cap
    scores = [score_of_capped(question, each, cap, runs[0].horizon, select.budget or math.inf) for each in results]
    misses, costs, metrics = zip(*scores, strict=True)
    # The slowest seed bounds the median, and makes it rare that a run must be repeated.
    slowest = max(cost_to_beat(question, each) for each in results)
    return [sum(misses), float(np.median(costs)), float(np.median(metrics))], min(cap, slowest)


def _choice_fields(select: Select, name: str, search: _Search, folder: Path, has_converged: bool) -> dict[str, Any]:
    """Return the `Choice` of a variant's best cell as plain data, with a caveat if its trials ran out too early."""
    runs = [(dict(run.cell), Result(folder / run.folder)) for run in search.runs]
    try:
        (choice,) = choose(select, {name: runs}, {name: search.axes})
    except RunError:  # No cell has a result, so the first one is chosen, without a value.
        first_cell, _ = runs[0]
        choice = Choice(
            variant=name,
            cell=first_cell,
            value=math.nan,
            cells=len(search.history),
            failed=sum(broke_off(run) for _, run in runs),
            edges=[],
            ties=[],
            decided="",
            judged=select.compared_metric,
        )
    if not has_converged and _needs_more_trials(search):
        # The field `edges` holds all reasons why better values may exist: the edges of ranges, and also this caveat.
        choice = replace(choice, edges=[*choice.edges, UNSETTLED_CAVEAT])
    # A search tries many similar cells near the optimum, so ties are normal, and a note on them would only distract.
    # `decided` names the criterion that has broken a tie.
    return asdict(replace(choice, ties=[], decided=""))


def _depends_on_seed(cell: Cell, runs: Sequence[Scenario], folder: Path) -> bool:
    """Return whether the runs of a cell differ in their final states or their costs."""
    return len({Result(folder / run.folder).digest for run in runs if run.cell == cell}) > 1


def _race(
    question: Question,
    runs_of_searches: Sequence[Sequence[Scenario]],
    n_seeds: int,
    folder: Path,
    simulate: Callable[[Sequence[Scenario]], None],
) -> list[Scenario]:
    """Simulate the finalists on the further seeds, and return the runs of those that may be the best of their search.

    The runs of a search are ordered by cell and then by seed. Its first cell, the leader, has its first run already.
    The others, its rivals, get one seed after another, and each of their runs ends once the rival has lost.
    """
    if not question.compares_costs:  # A last run could make up for any value of a metric.
        simulate([run for runs in runs_of_searches for run in runs[1:]])
        return [run for runs in runs_of_searches for run in runs]
    leaders = {(run.parent_variant, run.seed): run for runs in runs_of_searches for run in runs[:n_seeds]}
    rivals = [list(runs[k : k + n_seeds]) for runs in runs_of_searches for k in range(n_seeds, len(runs), n_seeds)]
    simulate([run for runs in runs_of_searches for run in runs[1:n_seeds]])

    @cache
    def score(run: Scenario) -> list[float]:
        return score_of(question, [Result(folder / run.folder)])

    def spare(rival: Sequence[Scenario], n_ended: int) -> float:
        return spare_cost(
            [score(leaders[run.parent_variant, run.seed]) for run in rival], [*map(score, rival[:n_ended])]
        )

    def cap(rival: Sequence[Scenario], k: int) -> float:
        leader = Result(folder / leaders[rival[k].parent_variant, rival[k].seed].folder)
        return cap_of_rival(question, rival[k], leader, spare(rival, k))

    def was_observed_early(run: Scenario) -> bool:
        if score(run)[0]:
            return False
        result = Result(folder / run.folder)
        # A limit of the clock acts as a horizon, which the runner does not report.
        is_at_horizon = question.cost in CLOCKS and result.last(question.cost) >= run.stop[question.cost]
        return is_at_horizon or "reached_limit" in result.facts

    for k in range(n_seeds):
        if not rivals:
            break
        short_runs = [capped(question, rival[k], on_root(partial(cap, rival, k))) for rival in rivals]
        short_runs = with_folders(short_runs, short_runs[0].name, sweep=True)
        simulate(short_runs)
        # A limit adds an observation. If that shows the target, only the whole run knows when it would have noticed it.
        repeated = []
        for rival, run in zip(rivals, short_runs, strict=True):
            if run.stop != rival[k].stop and on_root(partial(was_observed_early, run)):
                repeated.append(rival[k])
            else:
                rival[k] = run
        if repeated:
            simulate(repeated)
        rivals = [rival for rival in rivals if on_root(partial(spare, rival, k + 1)) >= 0]
    return [run for runs in (leaders.values(), *rivals) for run in runs]


def _confirmed_fields(
    select: Select, choice: Choice, search: _Search, further_runs: Sequence[Scenario], folder: Path
) -> dict[str, Any]:
    """Return as plain data the `Choice` of the finalist that is best on the further seeds alone."""
    runs = [(dict(run.cell), Result(folder / run.folder)) for run in further_runs]
    scores: dict[str, list[list[float]]] = {}
    for cell, run in runs:
        scores.setdefault(repr(cell), []).append(score_of(Question.of(select), [run]))
    lowest = min(map(mean_score, scores.values()))
    best_runs = [(cell, run) for cell, run in runs if mean_score(scores[repr(cell)]) == lowest]
    try:
        (best,) = choose(select, {choice.variant: best_runs}, {choice.variant: search.axes})
    except RunError:  # No finalist has a result.
        return asdict(choice)
    edges = edge_descriptions(best.cell, search.axes, [cell for cell, _ in search.history])
    edges += [caveat for caveat in choice.edges if caveat == UNSETTLED_CAVEAT]
    seeds = sorted({run.seed for run in further_runs})
    return asdict(
        replace(choice, cell=best.cell, value=best.value, judged=best.judged, edges=edges, confirmed_on=seeds)
    )


def _needs_more_trials(search: _Search) -> bool:
    """Return whether a search has not yet changed every key, or has clearly improved in its last quarter of trials.

    A score is `[metric]`, or, if there is a target, `[seeds that miss it, cost to reach it, metric]`. Scores compare
    entry by entry, and lower is better.
    """
    for key, axis in search.axes.items():
        tried_values = {repr(cell[key]) for cell, _ in search.history}
        if count_values(axis) > 1 and len(tried_values) <= 1:
            return True

    scores = [score for _, score in search.history]
    n_recent_trials = len(scores) // 4
    if n_recent_trials == 0:
        return True  # There are too few trials to tell.
    earlier_best = min(scores[:-n_recent_trials])
    best = min(scores)

    has_target = len(best) > 1
    if has_target:
        earlier_misses, earlier_cost, _ = earlier_best
        misses, cost, _ = best
        if misses < earlier_misses:
            return True
        if math.isfinite(cost):
            return _is_clear_gain(earlier_cost, cost)
    # Without a target, or while its cost is infinite, the metric decides.
    return _is_clear_gain(earlier_best[-1], best[-1])


def _is_clear_gain(before: float, now: float) -> bool:
    """Return whether a value has fallen by at least the share `NOTABLE_GAIN` of its earlier magnitude."""
    gain = before - now
    return gain > 0 and gain >= NOTABLE_GAIN * abs(before)


def _with_smaller_step(choice: Choice, key: str | None) -> Choice:
    """Return the choice with its step size, the value of `key`, multiplied by `STEP_SAFETY_FACTOR`.

    A tuned step size may diverge on other data. Only the variants with this risk have a key, and other choices are
    returned unchanged. The field `tuned` keeps the cell as it was tuned.
    """
    if key is None:
        return choice
    smaller_step = float(f"{STEP_SAFETY_FACTOR * choice.cell[key]:.3g}")  # rounded to three digits
    return replace(choice, cell={**choice.cell, key: smaller_step}, tuned=choice.cell)
