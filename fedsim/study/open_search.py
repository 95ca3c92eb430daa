"""Tunes all variants with the open search, in generations of one cell for each variant.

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

from fedsim.errors import InputError, RunError
from fedsim.results.comparison.curves import broke_off
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.tuning import Choice, choose, score_of
from fedsim.results.result import Result
from fedsim.scenario.grid import UNSETTLED_CAVEAT, Axes, Cell, count_values, edge_descriptions, value_as_text
from fedsim.scenario.load import Study, load_study
from fedsim.scenario.run_folders import with_folders
from fedsim.study.capped_trials import cap_of_rival, capped, cost_to_beat, score_of_capped
from fedsim.study.confirmation import finalists, further_seeds, mean_score, spare_cost
from fedsim.study.plan import STEP_SAFETY_FACTOR, say, step_keys_to_reduce
from fedsim.study.rank_agreement import on_root
from fedsim.study.surrogate_search import next_cell

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario
    from fedsim.scenario.selection import Select

# If the last quarter of an unfinished search has gained this much, more trials may find a better cell.
NOTABLE_GAIN = 0.05
INVALID_SCORE = [math.inf] * 3  # score of a cell with a value that the method rejects


@dataclass
class _VariantSearch:
    """The search of one variant: its cells with their scores, their runs, and the cost at which trials end."""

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
) -> tuple[Study, list[Choice]]:
    """Tune every variant with fedsim's own search, which is called open because it needs no fixed ranges.

    It tries one cell (combination of values) after another, until it has converged or has tried `select.trials` cells.
    If the result of the best cell depends on the seed, further tuning seeds then select among the `finalists`.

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
    select = study.select
    assert select
    assert select.trials
    searches = {variant: _VariantSearch(axes) for variant, axes in study.axes.items()}
    tuned = searches.keys() - study.baselines.get("stored", ())
    step_key_by_variant = step_keys_to_reduce(study)
    choices: dict[str | None, Choice] = {}  # of the variants whose search has ended

    question = Question.of(select)
    seeds = further_seeds({run.seed for run in study.tuning}, {run.seed for run in study.runs})

    def study_so_far() -> Study:
        tuning = tuple(run for search in searches.values() for run in search.runs)
        return replace(study, tuning=tuning, confirmation_seeds=seeds)

    def simulate(runs: Sequence[Scenario]) -> None:
        for run in runs:
            searches[run.parent_variant].runs.append(run)
        on_root(partial(create_folders, study_so_far()))
        simulate_runs(runs)

    while True:
        # Each variant proposes its next cell, or ends here if it has converged or has no trials left.
        cells = {}
        for variant, search in searches.items():
            if variant in choices:
                continue
            cell = _proposal(question, search)
            if cell is not None and len(search.history) < select.trials:
                cells[variant] = cell
                continue
            # Only rank 0 reads the results. It sends the choice to the others as plain data.
            name = variant or study.name
            best = Choice(**on_root(partial(_choice_fields, select, name, search, folder, has_converged=cell is None)))
            if variant in study.baselines.get("unsettled", ()):
                best = replace(best, edges=[*best.edges, UNSETTLED_CAVEAT])
            choices[variant] = best
            on_unused_trials(select.n_cells_tried(search.axes) - len(search.history))
            if variant in tuned:
                progress = f"{len(tuned.intersection(choices))} of {len(tuned)}"
                say("tuned", f"{progress}: {name} in {best.cells} cells: {_as_text(best.cell)}")
        if not cells:
            break

        # The proposed cells are simulated together, and their scores extend the histories.
        trials = [capped(question, run, searches[run.parent_variant].cap) for run in _tuning_runs(study, cells)]
        new_runs = with_folders(trials, study.name, sweep=True)
        simulate(new_runs)
        for variant, cell in cells.items():
            search = searches[variant]
            runs = [run for run in new_runs if run.parent_variant == variant]
            score, search.cap = on_root(partial(_score_and_cap, select, folder, runs, search.cap))
            search.history.append((cell, score))

    # One run of the selected cell shows whether its result depends on the seed. If so, the finalists compete.
    rivals = {variant: finalists(choices[variant].cell, search.history) for variant, search in searches.items()}
    rivals = {variant: cells for variant, cells in rivals.items() if len(cells) > 1}
    if rivals:
        further_runs = load_study(**study.source, cells=rivals, tuning_seeds=seeds).tuning
        runs_of = {variant: [run for run in further_runs if run.parent_variant == variant] for variant in rivals}
        simulate([runs[0] for runs in runs_of.values()])
        noisy = [
            variant
            for variant in rivals
            if on_root(partial(_depends_on_seed, choices[variant].cell, searches[variant].runs, folder))
        ]
        unbeaten = _race(question, [runs_of[variant] for variant in noisy], len(seeds), folder, simulate)
        for variant in noisy:
            runs = [run for run in unbeaten if run.parent_variant == variant]
            confirm = partial(_confirmed_fields, select, choices[variant], searches[variant], runs, folder)
            choices[variant] = best = Choice(**on_root(confirm))
            say("selected", f"{best.variant} on {len(seeds)} further seeds: {_as_text(best.cell)}")
    choices = {variant: _with_smaller_step(best, step_key_by_variant.get(variant)) for variant, best in choices.items()}

    # A study creates its runs when it is loaded, so it is loaded again with the chosen cells.
    chosen_cells = {variant: [choice.cell] for variant, choice in choices.items()}
    reported_runs = load_study(**study.source, cells=chosen_cells).runs
    return replace(study_so_far(), runs=reported_runs), [choices[variant] for variant in searches]


def _proposal(question: Question, search: _VariantSearch) -> Cell | None:
    """Return the next cell of a search. Rank 0 decides, because the linear algebra may differ between hosts."""
    lists = {key: axis for key, axis in search.axes.items() if isinstance(axis, tuple)}

    # A list may have Python objects, which cannot be sent.
    def with_indices() -> Cell | None:
        cell = next_cell(search.axes, search.history, lambda score: question.compares_costs and score[0] == 0)
        return cell and cell | {key: axis.index(cell[key]) for key, axis in lists.items()}

    sent = on_root(with_indices)
    return sent and {key: lists[key][sent[key]] if key in lists else sent[key] for key in search.axes}


def _tuning_runs(study: Study, cells: Mapping[str | None, Cell]) -> Iterator[Scenario]:
    """Yield the runs that try the next swept values (`cells`) of each variant, unless its method rejects them."""
    proposals = {variant: [cell] for variant, cell in cells.items()}
    try:
        yield from load_study(**study.source, cells=proposals).tuning
    except InputError:
        if len(cells) <= 1:
            return  # Its method has rejected the values, so they get no runs.
        # The error does not say whose values were rejected, so each variant is loaded alone.
        for variant, cell in cells.items():
            yield from _tuning_runs(study, {variant: cell})


def _score_and_cap(select: Select, folder: Path, runs: Sequence[Scenario], cap: float) -> tuple[list[float], float]:
    """Return the score of a cell's finished runs, of which lower is better, and the cost at which later trials end."""
    if not runs:  # The method has rejected the proposed values.
        return INVALID_SCORE, cap
    question = Question.of(select)
    results = [Result(folder / run.folder) for run in runs]
    # With several seeds, one slow run does not decide the median.
    if len(runs) > 1 or not question.compares_costs:
        return score_of(question, results), cap
    score = score_of_capped(question, results[0], cap, runs[0].horizon, select.budget or math.inf)
    return score, min(cap, cost_to_beat(question, results[0]))


def _choice_fields(
    select: Select, name: str, search: _VariantSearch, folder: Path, has_converged: bool
) -> dict[str, Any]:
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
    runs_of_variants: Sequence[Sequence[Scenario]],
    n_seeds: int,
    folder: Path,
    simulate: Callable[[Sequence[Scenario]], None],
) -> list[Scenario]:
    """Simulate the finalists on the further seeds, and return the runs of those that may be the best of their variant.

    The runs of a variant are ordered by cell and then by seed. Its first cell, the leader, has its first run already.
    The others, its rivals, get one seed after another, and each of their runs ends once the rival has lost.
    """
    if not question.compares_costs:  # A last run could make up for any value of a metric.
        simulate([run for runs in runs_of_variants for run in runs[1:]])
        return [run for runs in runs_of_variants for run in runs]
    leaders = {runs[0].parent_variant: runs[:n_seeds] for runs in runs_of_variants}
    rivals = [list(runs[k : k + n_seeds]) for runs in runs_of_variants for k in range(n_seeds, len(runs), n_seeds)]
    simulate([run for runs in leaders.values() for run in runs[1:]])

    @cache
    def score(run: Scenario) -> list[float]:
        return score_of(question, [Result(folder / run.folder)])

    def spare(rival: Sequence[Scenario], n_ended: int) -> float:
        return spare_cost([*map(score, leaders[rival[0].parent_variant])], [*map(score, rival[:n_ended])])

    def cap(rival: Sequence[Scenario], k: int) -> float:
        leader = Result(folder / leaders[rival[0].parent_variant][k].folder)
        return cap_of_rival(question, rival[k], leader, spare(rival, k))

    def was_observed_early(run: Scenario) -> bool:
        return not score(run)[0] and "reached_limit" in Result(folder / run.folder).facts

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
    return [run for runs in (*leaders.values(), *rivals) for run in runs]


def _confirmed_fields(
    select: Select, choice: Choice, search: _VariantSearch, further_runs: Sequence[Scenario], folder: Path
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


def _needs_more_trials(search: _VariantSearch) -> bool:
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


def _as_text(cell: Cell) -> str:
    """Return the values of a cell for the line of progress, such as `lr=0.1, momentum=0.9`."""
    texts = [f"{key.removeprefix('algorithm.')}={value_as_text(value)}" for key, value in cell.items()]
    return ", ".join(texts) or "no keys"
