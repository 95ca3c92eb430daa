"""Checks the first run of every variant before a study starts, and collects the notes on a run."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from fedsim.algorithms.diff2 import DIFF2GD
from fedsim.algorithms.own_client import OwnClient
from fedsim.api.traits import Traits
from fedsim.columns import column_of, score_in
from fedsim.components import registry
from fedsim.errors import InputError, few
from fedsim.invariants.own_classes import block_dependence_warning
from fedsim.results.comparison.question import Question
from fedsim.runtime.build import prepare
from fedsim.runtime.pairs import notes_on_pairs
from fedsim.runtime.play import observer_of
from fedsim.runtime.unused_keys import unused_keys
from fedsim.scenario.selection import overlap_note
from fedsim.scenario.validate import ValidationErrors

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared
    from fedsim.scenario.load import Study
    from fedsim.scenario.scenario import Scenario

T = TypeVar("T")
# These keys of the section `data`, with these values, scale by statistics of all records.
SCALING_BY_STATISTICS = {"normalise": ("columns", "both", "channels"), "target": ("max",)}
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
    first_runs: dict[str | None, Scenario] = {}
    for run in study.runs:
        first_runs.setdefault(run.variant, run)
    errors = ValidationErrors()
    results = []
    for first_run in first_runs.values():
        with errors.collecting():
            prepared = prepare(first_run, shared)
            # The observer and the runner are only built because this checks their settings.
            observer_of(prepared)
            prepared.runner()
            results.append(make(prepared))
    errors.raise_if_any()
    return results


def check_variants_can_run(study: Study, shared: dict[str, Any], with_notes: bool = False) -> list[str]:
    """Check that every variant has at least one run that can be simulated. Single cells of a grid may fail.

    Args:
        study: study that is about to start.
        shared: cache of the objects that are built from sections, for runs with equal sections.
        with_notes: whether to return the notes on the first valid run of each variant.

    Raises:
        InputError: a variant has no valid run. The message has the error in the first cell of each such variant.
    """
    # In a sweep, `run.variant` also names the cell, and `parent_variant` is the variant that the user wrote.
    cells_by_variant: dict[str | None, dict[str, Scenario]] = {}
    for run in study.tuning or study.runs:
        cells_by_variant.setdefault(run.parent_variant or run.variant, {}).setdefault(repr(run.cell), run)

    errors = ValidationErrors()
    all_notes: list[str] = []
    for first_run_by_cell in cells_by_variant.values():
        with errors.collecting():
            all_notes += _try_until_valid(study, list(first_run_by_cell.values()), shared, with_notes)
    errors.raise_if_any()
    return all_notes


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
            prepared.runner()  # Building the runner checks its settings.
            return notes(prepared) if with_notes else []
        except InputError as error:
            refusals.append(error)
    first_refusal = refusals[0]
    # With the section `report`, the variant stands for one value of a key, such as "n = 8". The error names it.
    if value := cells[0].reported_as.get("value"):
        first_refusal.args = (f"{first_refusal} (for {value}, see report)",)
    raise first_refusal


def check_question_is_recorded(study: Study, prepared: Prepared) -> None:
    """Raise an error before the tuning starts if a run would not record what is needed to select the best values."""
    if study.question:
        question = Question.stored(study.question)
        # A search may have copied its target into `stop`. An error there would name a key that the user never set.
        without_stop = replace(prepared.scenario, sections={**prepared.scenario.sections, "stop": None})
        recorded = observer_of(replace(prepared, scenario=without_stop)).names
        # Only fedsim's own metrics are checked, and not those that an algorithm or a problem adds.
        if column_of(question.metric).of is not None and question.metric not in recorded:
            key = "metric" if question.target is None else "to"
            raise InputError(
                f"select.{key}: {question.metric} is not recorded. Add it to record.metrics, or use {few(recorded)}"
            )
        needed_section = {"cluster_seconds": "cluster", "epsilon": "privacy"}.get(question.cost)
        if needed_section and prepared.scenario.sections.get(needed_section) is None:
            raise InputError(f"select: this scenario has no {question.cost}. Add the section {needed_section}")
    observer_of(prepared)  # Building it checks what the run records.


def notes(prepared: Prepared) -> list[str]:
    """Return all notes and warnings on a run: on its scenario, graph, problem and algorithm."""
    scenario, problem, algorithm, setting = prepared.scenario, prepared.problem, prepared.algorithm, prepared.setting
    guarantee = algorithm.guarantee(setting)
    # The results of a custom class may depend on the number of processes. The classes of fedsim are tested.
    is_built_in = all(type(part).__module__.startswith("fedsim.") for part in (problem, algorithm))
    note_on_processes = None if is_built_in else block_dependence_warning(prepared)

    lines = []
    kind = str((scenario.algorithm or {}).get("kind"))
    if meaning := registry.describe_alias("algorithm", kind):
        lines.append(f"{kind} is {meaning}")
    lines += [*scenario.warnings, *unused_keys(prepared), *prepared.topology.notes, *problem.notes]
    # The score of a tuning may be computed on records that include the test records.
    if score_in(scenario.tuned_on) and (overlap := overlap_note(scenario.tuned_on, problem.facts())):
        lines.append(overlap)
    lines += [*notes_on_pairs(prepared), *algorithm.notes(setting)]

    period = algorithm.restart_period if isinstance(algorithm, DIFF2GD) else None
    if isinstance(period, int) and period >= 2 and scenario.record["every"] % period == 0:
        lines.append(
            f"record.every = {scenario.record['every']:g} always observes the same phase of a restart period of"
            f" {period}. Use a value that is not a multiple of it"
        )

    # In a custom method, `traits` may be a parameter with another meaning.
    if isinstance(algorithm.traits, Traits) and not algorithm.traits.changing and setting.mixing_changes:
        lines.append(
            f"{algorithm.called} is made for a fixed mixing matrix, and may not converge with this time-varying one"
        )

    data = (scenario.problem or {}).get("data")
    if setting.privacy is not None and isinstance(data, Mapping):
        lines += [
            f"epsilon does not cover data.{key}: {data[key]}, which scales by exact statistics of all records. Use"
            " constants that do not depend on the data, or normalise: rows for features"
            for key, values in SCALING_BY_STATISTICS.items()
            if data.get(key) in values
        ]

    if prepared.platform is not None and isinstance(algorithm, OwnClient):
        lines.append(NOTE_ON_CLIENT_TIME)
    if guarantee is not None and guarantee.void:
        lines.append(f"no guarantee: {'; '.join(guarantee.broken)}")
    if note_on_processes:
        lines.append(note_on_processes)
    return lines
