"""Checks the first run of every variant before a study starts, and collects the notes on a run."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from fedsim.algorithms.diff2 import DIFF2GD
from fedsim.algorithms.own_client import OwnClient
from fedsim.api.traits import Traits
from fedsim.columns import column_of, score_in
from fedsim.components import registry
from fedsim.data.notes import Note
from fedsim.data.readers.categories import remarks_on_spellings
from fedsim.errors import InputError, few
from fedsim.invariants.own_classes import block_dependence_warning
from fedsim.problems.build import network_of, notes_on_uncovered_preparation
from fedsim.problems.held_out import records_of
from fedsim.results.comparison.question import Question
from fedsim.runtime.advice.advisor import findings_at_start
from fedsim.runtime.advice.methods import has_advised_nu
from fedsim.runtime.advice.tables import notes_on_weights
from fedsim.runtime.build import prepare
from fedsim.runtime.channel_notes import notes_on_channel
from fedsim.runtime.node_data import notes_on_holding
from fedsim.runtime.node_numbers import notes_on_numbers
from fedsim.runtime.observing.scores import Scores
from fedsim.runtime.pacing import pacing_notes
from fedsim.runtime.pairs import notes_on_pairs
from fedsim.runtime.play import observer_of
from fedsim.runtime.previews.rank_costs import notes_on_waiting
from fedsim.runtime.previews.sizes import notes_on_size
from fedsim.runtime.previews.state_memory import (
    fills_memory,
    notes_on_state,
    refuse_large_state,
    state_size,
)
from fedsim.runtime.start_notes import notes_on_start
from fedsim.runtime.unused_keys import unused_keys
from fedsim.runtime.user_hooks import Progress
from fedsim.scenario.selection import overlap_note
from fedsim.scenario.validate import ValidationErrors
from fedsim.system.named_arguments import notes_on_defaults

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared
    from fedsim.scenario.load import Study
    from fedsim.scenario.scenario import Scenario

T = TypeVar("T")
FEW_ROUNDS = 5  # A budget of queries that allows fewer rounds gets a note.
NOTE_ON_CLIENT_TIME = (
    "cluster: a call of algorithm.client lasts as long as one gradient over the samples that it returns, for any"
    " number of steps. Consider this when you compare cluster_seconds"
)


def map_variants(study: Study, make: Callable[[Prepared], T], shared: dict[str, Any]) -> list[T]:
    """Prepare the first run of every variant, call `make` with each prepared run, and return the results.

    `shared` is a cache of built objects, such as problems, which runs with equal settings reuse.

    Raises:
        InputError: some variants are invalid. The message lists the errors of all variants.
    """
    errors = ValidationErrors()
    results = []
    for first_run in _first_run_of_each_variant(study):
        with errors.collecting():
            prepared = prepare(first_run, shared)
            # The observer and the runner are only built because this checks their settings.
            observer_of(prepared)
            if not fills_memory(prepared, state_size(prepared)):
                prepared.runner()
            results.append(make(prepared))
    errors.raise_if_any()
    return results


def _first_run_of_each_variant(study: Study) -> list[Scenario]:
    first_runs: dict[str | None, Scenario] = {}
    for run in study.runs:
        first_runs.setdefault(run.variant, run)
    return list(first_runs.values())


def check_variants_can_run(study: Study, shared: dict[str, Any], with_notes: bool = False) -> list[str]:
    """Check that every variant has at least one run that can be simulated. Single cells of a grid may fail.

    Args:
        study: study that is about to start.
        shared: cache of the objects that are built from sections, for runs with equal sections.
        with_notes: whether to return the notes on the first valid run of each variant.

    Raises:
        InputError: a variant has no valid run. The message has the error in the first cell of each such variant.
    """
    errors = ValidationErrors()
    all_notes: list[str] = []
    for cells in _one_run_per_cell(study):
        with errors.collecting():
            all_notes += _try_until_valid(study, cells, shared, with_notes)
    errors.raise_if_any()
    return all_notes


def _one_run_per_cell(study: Study) -> list[list[Scenario]]:
    """Return a list of runs for each variant: the first run of each of its cells (combinations of swept values).

    In a study that tunes, these are tuning runs.
    """
    runs_by_variant: dict[str | None, dict[str, Scenario]] = {}
    for run in study.tuning or study.runs:
        # In a sweep, `run.variant` also names the cell, and `parent_variant` is the variant that the user wrote.
        first_run_by_cell = runs_by_variant.setdefault(run.parent_variant or run.variant, {})
        first_run_by_cell.setdefault(repr(run.cell), run)
    return [list(first_run_by_cell.values()) for first_run_by_cell in runs_by_variant.values()]


def _try_until_valid(study: Study, cells: list[Scenario], object_cache: dict[str, Any], with_notes: bool) -> list[str]:
    """Prepare the runs in `cells` until one is valid. Return its notes, or an empty list without `with_notes`.

    Raises:
        InputError: no run is valid. The error is that of the first one.
    """
    refusals = []
    for scenario in cells:
        try:
            prepared = prepare(scenario, object_cache)
            check_question_is_recorded(study, prepared)
            size = state_size(prepared)
            if not study.is_sweep:  # The runs of a sweep may be simulated on other machines.
                refuse_large_state(prepared, size)
            prepared.runner()  # Building the runner checks its settings.
            return [*notes_at_start(prepared), *notes_on_state(prepared, size)] if with_notes else []
        except InputError as error:
            refusals.append(error)
    first_refusal = refusals[0]
    # With the section `report`, the variant stands for one value of a key, such as "n = 8". The error names it.
    if value := cells[0].reported_as.get("value"):
        first_refusal.args = (f"{first_refusal} (for {value}, see report)",)
    raise first_refusal


def check_question_is_recorded(study: Study, prepared: Prepared) -> None:
    """Raise an error before the tuning starts if a run would not record what is needed to select the best values.

    A default question is no error. The answer drops it, and says so.
    """
    if study.question and not study.question.get("is_default"):
        question = Question.stored(study.question)
        _check_metric_is_recorded(question, prepared)
        _check_cost_is_recorded(question, prepared)
    _check_record_settings(prepared)


def _check_cost_is_recorded(question: Question, prepared: Prepared) -> None:
    """Raise an error if the scenario lacks the section that measures the cost `question.cost`."""
    needed_section = {"cluster_seconds": "cluster", "epsilon": "privacy"}.get(question.cost)
    if needed_section and prepared.scenario.sections.get(needed_section) is None:
        raise InputError(f"select: this scenario has no {question.cost}. Add the section {needed_section}")


def _check_record_settings(prepared: Prepared) -> None:
    """Raise an error if the settings of what a run records are invalid. Building the run's observer checks them."""
    observer_of(prepared)


def _recorded_metrics(prepared: Prepared) -> Sequence[str]:
    """Return the names of the metrics that a run records, without checking its section `stop`.

    A search may have copied its target into `stop`. An error about that would name a key that the user has not written.
    """
    without_stop = replace(prepared.scenario, sections={**prepared.scenario.sections, "stop": None})
    return observer_of(replace(prepared, scenario=without_stop)).names


def _check_metric_is_recorded(question: Question, prepared: Prepared) -> None:
    """Raise an error if the study compares a built-in metric that the run does not record.

    Metrics that an algorithm or a problem adds are not checked.
    """
    recorded = _recorded_metrics(prepared)
    built_in_function = column_of(question.metric).of  # fedsim's function that computes this metric, or None
    is_built_in = built_in_function is not None
    if is_built_in and question.metric not in recorded:
        # The user has named the metric in `select.to` if there is a target value, and otherwise in `select.metric`.
        key = "metric" if question.target is None else "to"
        raise InputError(
            f"select.{key}: {question.metric} is not recorded. Add it to record.metrics, or use {few(recorded)}"
        )


def notes(prepared: Prepared) -> list[str]:
    """Return all notes and warnings on a run: on its scenario, graph, problem and algorithm."""
    guarantee = prepared.algorithm.guarantee(prepared.setting)
    note_on_processes = _warning_on_custom_classes(prepared)
    network = network_of(prepared.problem)
    lines = [
        *prepared.scenario.warnings,
        *unused_keys(prepared),
        *prepared.topology.notes,
        *(prepared.rates.chi.notes if prepared.rates else ()),
        *(prepared.setting.weights.notes if prepared.setting.weights else ()),
        *(str(note) if prepared.setting.privacy is None else Note.of(note).discreet for note in prepared.problem.notes),
        *(network.notes_on_metric_batches() if network and not prepared.scenario.record.get("batch") else ()),
        *notes_on_holding(prepared.problem),
        *notes_on_weights(prepared),
        *_notes_on_spellings(prepared),
        *_notes_on_defaults(prepared),
        *_tuning_on_test_records(prepared),
        *notes_on_pairs(prepared),
        *notes_on_numbers(prepared),
        *prepared.algorithm.notes(prepared.setting),
        *_notes_on_query_budget(prepared),
        *notes_on_start(prepared),
        *notes_on_channel(prepared),
        *pacing_notes(prepared),
        *_warning_on_restart_phase(prepared),
        *_warning_on_changing_graph(prepared),
        *(notes_on_uncovered_preparation(prepared.problem) if prepared.setting.privacy is not None else ()),
    ]
    if prepared.platform is not None and isinstance(prepared.algorithm, OwnClient):
        lines.append(NOTE_ON_CLIENT_TIME)
    if guarantee is not None and guarantee.void and not has_advised_nu(prepared):
        failed_assumptions = "; ".join(guarantee.broken)
        lines.append(f"no guarantee: {failed_assumptions}")
    if note_on_processes:
        lines.append(note_on_processes)
    return lines


def _warning_on_custom_classes(prepared: Prepared) -> str | None:
    """Return `block_dependence_warning`, which a study computes once for each variant, and not for each of its runs.

    A swept choice, whole number or zero may select other code, and so has its own check. So has the selected cell.
    """
    run = prepared.scenario
    choices = {key: bool(value) if isinstance(value, float) else value for key, value in run.cell.items()}
    subject = repr((run.parent_variant if run.cell else run.variant, choices, run.is_tuning))
    if subject not in prepared.findings:
        prepared.findings[subject] = block_dependence_warning(prepared)
    return prepared.findings[subject]


def notes_at_start(prepared: Prepared, progress: Progress | None = None) -> list[str]:
    """Return the notes of a run, each once, and the warnings that only matter before it and that its folder omits."""
    lines = [*notes(prepared), *map(str, findings_at_start(prepared)), *notes_on_size(prepared)]
    if prepared.scenario.curves == "none" and not prepared.is_repeatable:
        lines.append(
            f"select.curves: trials keep the curve of {prepared.scenario.tuned_on}, because a tie could not repeat them"
            " freely. This applies to private runs, black boxes, GPUs, real time, checkpoint and hooks"
        )
    if prepared.layout.size > 1:
        lines += notes_on_waiting(prepared, progress=progress)
    if prepared.scenario.start.get("kind", "zeros") == "zeros" and prepared.problem.kind == "module":
        lines.append("start: hidden layers cannot be trained from zeros. Use start: {kind: problem}")
    return list(dict.fromkeys(lines))


def _notes_on_query_budget(p: Prepared) -> list[str]:
    """Return a note if `stop.queries` ends a gradient-free method within its first rounds, and before its horizon."""
    budget = (p.scenario.stop or {}).get("queries")
    if budget is None or (costs := p.algorithm.query_costs(p.setting)) is None:
        return []
    of_round = costs.per_round * costs.participants
    n_rounds = int(max(0, budget - costs.at_start) // of_round)
    if n_rounds >= min(FEW_ROUNDS, p.scenario.horizon):
        return []
    allowed = {0: "no complete round", 1: "only 1 round"}.get(n_rounds, f"only {n_rounds} rounds")
    of_start = f", after {costs.at_start:g} at the start" if costs.at_start > 0 else ""
    return [
        f"stop.queries: {budget:g} queries of all clients together allow {allowed} of {p.algorithm.called}. A round"
        f" takes {costs.per_round:g} from each participant and {of_round:g} in total{of_start}. Raise stop.queries to"
        f" at least {math.ceil(costs.at_start + FEW_ROUNDS * of_round)}, or {costs.remedy}"
    ]


def _notes_on_spellings(p: Prepared) -> list[str]:
    """Return notes on classes and clients whose names differ only in letter case, whatever the source of the data."""
    records = records_of(p.problem)
    if records is None:
        return []
    data = records.data
    return [*remarks_on_spellings(data.classes, "classes"), *remarks_on_spellings(data.node_names, "clients")]


def _notes_on_defaults(p: Prepared) -> list[str]:
    """Return notes on the parameters of a custom attack or metric that fedsim does not fill."""
    scenario = p.scenario
    lines = []
    attack = scenario.components.get("adversary")
    if attack and attack.kind and (callable(attack.kind) or ":" in attack.kind):
        function = registry.find("adversary", attack.kind, scenario.base)
        lines += notes_on_defaults(function, 3, ["rng"], "adversary.kind")  # It gets the other facts in any case.
    if custom := scenario.record.get("scores"):
        with scenario.origin.with_source_location("record"):
            scores = Scores(p.problem, p.layout, custom, scenario.base, scenario.score_functions)
        lines += [note for metric in scores.of_models.values() for note in metric.notes_on_defaults]
    return lines


def _tuning_on_test_records(prepared: Prepared) -> list[str]:
    """Return a warning if the study is tuned by a score that is computed on records that include the test records."""
    metric = prepared.scenario.tuned_on
    is_score = score_in(metric) is not None
    if not is_score:
        return []
    warning = overlap_note(metric, prepared.problem.facts())
    return [warning] if warning else []


def _warning_on_changing_graph(p: Prepared) -> list[str]:
    """Return a warning if a method that is made for a fixed graph has a time-varying mixing matrix."""
    traits = p.algorithm.traits
    # In a custom method, `traits` may be a parameter with another meaning.
    if not isinstance(traits, Traits):
        return []
    supports_changing_mixing = traits.changing
    if supports_changing_mixing or not p.setting.mixing_changes:
        return []
    return [f"{p.algorithm.called} is made for a fixed mixing matrix, and may not converge with this time-varying one"]


def _warning_on_restart_phase(p: Prepared) -> list[str]:
    """Return a warning if every observation is in the same phase of the algorithm's restarts."""
    if not isinstance(p.algorithm, DIFF2GD):
        return []
    period = p.algorithm.restart_period
    every = p.scenario.record["every"]
    has_restarts = isinstance(period, int) and period >= 2
    if not has_restarts or every % period != 0:
        return []
    return [
        f"record.every = {every:g} always observes the same phase of a restart period of {period}. Use a value that"
        " is not a multiple of it"
    ]
