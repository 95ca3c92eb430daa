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
from fedsim.invariants.own_classes import broken_bits
from fedsim.results.comparison.question import Question
from fedsim.runtime.build import prepare
from fedsim.runtime.play import observer_of
from fedsim.runtime.unused_keys import unused_keys
from fedsim.scenario.selection import overlap_note
from fedsim.scenario.validate import ValidationErrors

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared
    from fedsim.scenario.load import Study
    from fedsim.scenario.scenario import Scenario

T = TypeVar("T")
CLIENT_TIME = (
    "cluster: a call of algorithm.client lasts as long as one gradient over the samples that it returns, for any"
    " number of steps. Consider this when you compare cluster_seconds"
)


def map_variants(study: Study, make: Callable[[Prepared], T], shared: dict[str, Any]) -> list[T]:
    """Prepare the first run of every variant, and return the results of `make` for them.

    Raises:
        InputError: some variants are invalid. The message lists the errors of all variants.
    """
    errors = ValidationErrors()
    results = []
    first_runs = {}
    for run in study.runs:
        first_runs.setdefault(run.variant, run)
    for scenario in first_runs.values():
        with errors.collecting():
            prepared = prepare(scenario, shared)
            observer_of(prepared)
            prepared.runner()
            results.append(make(prepared))
    errors.raise_if_any()
    return results


def refuse_hopeless(study: Study, shared: dict[str, Any], with_notes: bool = False) -> list[str]:
    """Check that every variant has at least one run that can be simulated. Single cells of a grid may fail.

    Args:
        study: study that is about to start.
        shared: cache of the objects that are built from sections, for runs with equal sections.
        with_notes: whether to return the notes on the first valid run of each variant.

    Raises:
        InputError: a variant has no valid run. The message has the error in the first cell of each such variant.
    """
    variants: dict[str | None, dict[str, Scenario]] = {}
    for run in study.tuning or study.runs:
        variants.setdefault(run.of or run.variant, {}).setdefault(repr(run.cell), run)
    errors = ValidationErrors()
    all_notes: list[str] = []
    for cells in variants.values():
        refusals = []
        for scenario in cells.values():
            try:
                prepared = prepare(scenario, shared)
                refuse_unrecorded(study, prepared)
                prepared.runner()
                all_notes += notes(prepared) if with_notes else []
                break
            except InputError as error:
                refusals.append(error)
        else:
            # No cell of this variant is valid.
            value = next(iter(cells.values())).reported_as.get("value")
            if value:
                refusals[0].args = (f"{refusals[0]} (for {value}, see report)",)
            with errors.collecting():
                raise refusals[0]
    errors.raise_if_any()
    return all_notes


def refuse_unrecorded(study: Study, prepared: Prepared) -> None:
    """Check before the tuning starts that a run records the metric and the cost of the question.

    This only covers metrics that every problem has. Algorithms and problems can add others.
    """
    if study.question:
        question = Question.stored(study.question)
        # An open search has added its target to `stop`, whose error would name a key that the user has not written.
        scenario = prepared.scenario
        unstopped = replace(scenario, sections={**scenario.sections, "stop": None})
        recorded = observer_of(replace(prepared, scenario=unstopped)).names
        if column_of(question.metric).of is not None and question.metric not in recorded:
            key = "metric" if question.target is None else "to"
            raise InputError(
                f"select.{key}: {question.metric} is not recorded. Add it to record.metrics, or use {few(recorded)}"
            )
        needed = {"cluster_seconds": "cluster", "epsilon": "privacy"}.get(question.cost)
        if needed and scenario.sections.get(needed) is None:
            raise InputError(f"select: this scenario has no {question.cost}. Add the section {needed}")
    observer_of(prepared)


def notes(p: Prepared) -> list[str]:
    """Return the notes of the algorithm, and a note if results may depend on the number of processes."""
    bound = p.algorithm.guarantee(p.setting)
    # The classes of fedsim are tested, so only custom classes are checked.
    is_ours = all(type(part).__module__.startswith("fedsim.") for part in (p.problem, p.algorithm))
    broken = None if is_ours else broken_bits(p)
    kind = str((p.scenario.algorithm or {}).get("kind"))
    meant = registry.in_full("algorithm", kind)
    lines = [f"{kind} is {meant}"] if meant else []
    lines += [*p.scenario.warnings, *unused_keys(p), *p.topology.notes, *p.problem.notes]
    if score_in(p.scenario.tuned_on):
        overlap = overlap_note(p.scenario.tuned_on, p.problem.facts())
        if overlap:
            lines.append(overlap)
    lines += [*_numbers_of_named_nodes(p), *p.algorithm.notes(p.setting)]
    lines += [*_same_phase(p), *_fixed_graphs_only(p), *_exactly_scaled(p)]
    if p.platform is not None and isinstance(p.algorithm, OwnClient):
        lines.append(CLIENT_TIME)
    if bound is not None and bound.void:
        lines.append(f"no guarantee: {'; '.join(bound.broken)}")
    if broken:
        lines.append(broken)
    return lines


def _fixed_graphs_only(p: Prepared) -> list[str]:
    """Return a warning if a method that is made for a fixed graph has a time-varying mixing matrix."""
    traits = p.algorithm.traits
    # A custom method may have a parameter of this name.
    if not isinstance(traits, Traits) or traits.changing or not p.setting.mixing_changes:
        return []
    return [f"{p.algorithm.called} is made for a fixed mixing matrix, and may not converge with this time-varying one"]


def _exactly_scaled(p: Prepared) -> list[str]:
    """Return a warning if the records of a private run are scaled by statistics of all records."""
    data = (p.scenario.problem or {}).get("data")
    if p.setting.privacy is None or not isinstance(data, Mapping):
        return []
    exact = {"normalise": ("columns", "both", "channels"), "target": ("max",)}
    settings = [f"{key}: {data[key]}" for key, values in exact.items() if data.get(key) in values]
    return [
        f"epsilon does not cover data.{setting}, which scales by exact statistics of all records. Use constants that do"
        " not depend on the data, or normalise: rows for features"
        for setting in settings
    ]


def _numbers_of_named_nodes(p: Prepared) -> list[str]:
    """Return the numbers of named nodes, if the scenario has settings for nodes by number."""
    scenario = p.scenario
    names = p.topology.labels
    if names is None:
        return []
    sections = (
        scenario.problem,
        scenario.start,
        scenario.mixing,
        scenario.schedule,
        scenario.cluster,
        scenario.adversary,
    )
    has_matrix = bool((scenario.mixing or {}).get("file"))
    if not has_matrix and not any(_is_by_node(section, len(names)) for section in sections):
        return []
    first = ", ".join(f"{number} is {name}" for number, name in enumerate(names[:4]))
    return [f"values per node are assigned by number: {first}{', ...' if len(names) > 4 else ''} (run.json names all)"]


def _is_by_node(value: Any, n: int) -> bool:
    if isinstance(value, Mapping):
        return "nodes" in value or any(_is_by_node(part, n) for part in value.values())
    return isinstance(value, list) and len(value) == n


def _same_phase(p: Prepared) -> list[str]:
    """Return a warning if every observation is in the same phase of the algorithm's restarts."""
    if isinstance(p.algorithm, DIFF2GD):
        period = p.algorithm.restart_period
    else:
        period = 1
    every = p.scenario.record["every"]
    if not isinstance(period, int) or period < 2 or every % period:
        return []
    return [
        f"record.every = {every:g} always observes the same phase of a restart period of {period}. Use a value that"
        " is not a multiple of it"
    ]
