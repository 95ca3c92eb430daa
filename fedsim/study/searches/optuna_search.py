"""Searches for good cells in generations. Optuna proposes them, and halving may stop the worse ones early.

Every decision waits for all runs of its step, and depends only on their recorded metrics. The result is therefore the
same for any number of workers, and a restarted search finds its decisions again without a database. Optuna's own
parallel search and its pruners depend on the order in which trials report, so they are not used.
"""

from __future__ import annotations

import hashlib
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from fedsim.errors import InputError, advice_to_install
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.tuning import score_at, score_of
from fedsim.results.folder import read_facts, to_json, write_facts
from fedsim.results.result import Result
from fedsim.scenario.grid import Axes, Axis, Cell, Range, count_cells
from fedsim.scenario.load import Study
from fedsim.study.execution.pending import Until, prune, reopen
from fedsim.study.rank_agreement import on_root
from fedsim.study.searches.trial_budget import TrialBudget

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario
    from fedsim.scenario.selection import Select
    from fedsim.scenario.tunings import Tuning

PROPOSALS = "proposals"  # folder in that of the tuning runs
# One of this many cells continues at each budget of `halving`.
REDUCTION_FACTOR = 3
# If a sampler repeats cells this often, the next cell is random.
MOST_REPEATS = 20

# A cell as Optuna sees it: the number of each choice, and the value of each range.
Point = dict[str, float]


@dataclass
class Trial:
    """A proposed cell of a variant, with one run for each tuning seed.

    Its `score` compares entry by entry, and lower is better. The first entry is the number of budgets that the trial
    did not reach, so that a trial that gets further always beats one that was stopped earlier.
    """

    point: Point
    cell: Cell
    runs: list[Scenario] = field(default_factory=list)
    score: tuple[float, ...] = ()


def search(
    study: Study,
    folder: Path,
    create_folders: Callable[[Study], None],
    simulate_runs: Callable[[Sequence[Scenario], Until | None], object],
    ended: Callable[[Path], None],
) -> tuple[Study, list[Scenario]]:
    """Tune each variant of a study: propose a generation of trials, simulate and score them, and repeat.

    Args:
        study: the study, with `select.trials`.
        folder: folder of the tuning runs.
        create_folders: creates the folders of a study's tuning runs, on rank 0.
        simulate_runs: simulates runs up to a budget, or to their end.
        ended: called with the folder of each run that halving stops.

    Returns:
        The study with all proposed cells, and the tuning runs that halving has not stopped.
    """
    select = study.select
    assert select
    assert select.trials
    trials: dict[Tuning, list[Trial]] = {tuning: [] for tuning in study.tunings}
    cells: dict[str | None, list[Cell]] = {variant: [] for variant in study.axes}
    finalists: list[Scenario] = []
    budgets = {tuning: TrialBudget(select.trials, study.axes[tuning.variant], folder) for tuning in study.tunings}

    while True:
        # Propose the next generation of each tuning that may try more.
        generation: dict[Tuning, list[Trial]] = {}
        for tuning, earlier in trials.items():
            axes = study.axes[tuning.variant]
            count = int(min(select.generation, budgets[tuning].remaining, count_cells(axes) - len(earlier)))
            if count > 0:
                points = on_root(partial(_cached_proposals, folder, select, axes, earlier, count))
                generation[tuning] = [Trial(point, _cell_at(point, axes)) for point in points]
                earlier.extend(generation[tuning])
                cells[tuning.variant] += [
                    new.cell for new in generation[tuning] if new.cell not in cells[tuning.variant]
                ]
        if not generation:
            break

        study = study.with_cells(cells)
        for tuning, new_trials in generation.items():
            runs = [run for run in study.tuning if run.parent_variant == tuning.variant and run.seed in tuning.seeds]
            for trial in new_trials:
                trial.runs = [run for run in runs if run.cell == trial.cell]
        study = replace(study, tuning=tuple(run for each in trials.values() for trial in each for run in trial.runs))
        on_root(partial(create_folders, study))

        proposed = generation
        # At each budget of `halving`, all runs pause, and only the best third of each tuning's trials continues.
        for stage, until in enumerate([*select.budgets, None]):
            alive = [trial for of_tuning in generation.values() for trial in of_tuning]
            runs = [run for trial in alive for run in trial.runs]
            # An earlier search in this folder may have stopped some of these runs.
            on_root(partial(_apply_to_folders, reopen, folder, runs, until))
            simulate_runs(runs, until)
            for trial, score in zip(alive, on_root(partial(_scores, select, folder, alive, until)), strict=True):
                trial.score = (len(select.budgets) - stage, *score)
            if until is None:
                finalists += runs
                break

            generation = {tuning: _best_third(of_tuning) for tuning, of_tuning in generation.items()}
            continuing = {run for of_tuning in generation.values() for trial in of_tuning for run in trial.runs}
            stopped = [run for run in dict.fromkeys(runs) if run not in continuing]  # Equal cells share runs.
            on_root(partial(_apply_to_folders, prune, folder, stopped, until))
            for run in stopped:
                ended(folder / run.folder)
        for tuning, new_trials in proposed.items():
            for trial in new_trials:
                budgets[tuning].spend(trial.runs)
    return study, finalists


def _cell_at(point: Point, axes: Axes) -> Cell:
    """Return the swept values at a point of Optuna. For an axis that lists its values, the point has an index."""
    return {key: axis[int(point[key])] if isinstance(axis, tuple) else point[key] for key, axis in axes.items()}


def _apply_to_folders(change: Callable[[Path, Any], None], folder: Path, runs: Sequence[Scenario], until: Any) -> None:
    for run in runs:
        change(folder / run.folder, until)


def _scores(select: Select, folder: Path, trials: Sequence[Trial], until: Until | None) -> list[Sequence[float]]:
    """Score each trial by its metric at the budget `until`, or without one by what `select` compares at the end."""
    scores = []
    for trial in trials:
        results = [Result(folder / run.folder) for run in trial.runs]
        scores.append(score_at(select, results, *until) if until else score_of(Question.of(select), results))
    return scores


def _best_third(trials: Sequence[Trial]) -> list[Trial]:
    """Return the best trials in their original order. The earlier one wins a tie."""
    best_first = sorted(range(len(trials)), key=lambda number: trials[number].score)
    return [trials[number] for number in sorted(best_first[: math.ceil(len(trials) / REDUCTION_FACTOR)])]


def _cached_proposals(folder: Path, select: Select, axes: Axes, trials: Sequence[Trial], count: int) -> list[Point]:
    """Return the next `count` points after the earlier `trials`.

    They are cached in a file, so that an update of Optuna cannot change a started search.
    """
    # The sampler only needs ranks, which also exist for trials that have diverged or were stopped early.
    sorted_scores = sorted(trial.score for trial in trials)
    history = [(trial.point, sorted_scores.index(trial.score)) for trial in trials]

    # The name of the file is a hash of all inputs. Of a list, Optuna only sees the length.
    space = {key: len(axis) if isinstance(axis, tuple) else axis for key, axis in axes.items()}
    inputs = to_json([repr(space), history, count, select.sampler, select.search_seed])
    file = folder / PROPOSALS / f"{len(history)}-{hashlib.sha256(inputs.encode()).hexdigest()[:16]}.json"
    if not file.exists():
        points = _proposals(select, axes, history, count) if axes else [{}]
        file.parent.mkdir(parents=True, exist_ok=True)
        write_facts(file, {"points": points})
    return read_facts(file, ("points",))["points"]


def _proposals(select: Select, axes: Axes, history: Sequence[tuple[Point, int]], count: int) -> list[Point]:
    """Return `count` points that are not in `history`, which has ranks. Equal arguments give equal points."""
    with quiet_optuna() as optuna:
        space = {key: _distribution(optuna, axis) for key, axis in axes.items()}
        # Each generation gets a new seed. The large factor keeps the seeds of different searches apart.
        seed = (select.search_seed * 100_003 + len(history)) % 2**32
        uses_tpe = select.sampler == "tpe" and bool(history)
        if uses_tpe:
            # The first generation serves as the start-up trials. `constant_liar` keeps the new points apart.
            tpe = optuna.samplers.TPESampler(seed=seed, n_startup_trials=0, multivariate=True, constant_liar=True)
            study = optuna.create_study(sampler=tpe)
            for point, rank in history:
                study.add_trial(optuna.trial.create_trial(params=point, distributions=space, value=rank))
            allowed_repeats = MOST_REPEATS
        else:
            # The Sobol sequence restarts with the same seed, so it first proposes the tried points again.
            sobol = optuna.samplers.QMCSampler(scramble=True, seed=select.search_seed, warn_independent_sampling=False)
            study = optuna.create_study(sampler=sobol)
            allowed_repeats = MOST_REPEATS + len(history)
        random_study = optuna.create_study(sampler=optuna.samplers.RandomSampler(seed))

        points = [point for point, _ in history]
        n_repeats = 0
        while len(points) < len(history) + count:
            if n_repeats > allowed_repeats:
                # A random point is not rounded, since all rounded ones may have been tried.
                point = dict(random_study.ask(space).params)
            else:
                trial = study.ask(space)
                if not uses_tpe:
                    # The Sobol sampler only learns the search space from finished trials. Their value is a dummy.
                    study.tell(trial, 0.0)
                point = dict(trial.params)
                point |= {key: axis.rounded(point[key]) for key, axis in axes.items() if isinstance(axis, Range)}
            if point in points:
                n_repeats += 1
            else:
                n_repeats = 0
                points.append(point)
        return points[len(history) :]


def _distribution(optuna: ModuleType, axis: Axis) -> Any:
    """Return Optuna's distribution for an axis. For a list of values, it draws an index into the list."""
    if isinstance(axis, tuple):
        return optuna.distributions.CategoricalDistribution(range(len(axis)))
    assert isinstance(axis, Range)
    if axis.kind == "integers":
        return optuna.distributions.IntDistribution(int(axis.low), int(axis.high))
    return optuna.distributions.FloatDistribution(axis.low, axis.high, log=axis.kind == "log_uniform")


@contextmanager
def quiet_optuna() -> Iterator[ModuleType]:
    """Yield Optuna without its log of trials.

    Raises:
        InputError: it is not installed.
    """
    try:
        import optuna
    except ImportError:
        raise InputError(f"select.trials: a search needs Optuna. {advice_to_install('tune')}") from None
    level = optuna.logging.get_verbosity()
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", optuna.exceptions.ExperimentalWarning)
            yield optuna
    finally:
        optuna.logging.set_verbosity(level)
