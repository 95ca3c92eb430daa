"""Reads which runs a variant consists of: its axes, the selection among its cells, and its seeds.

An axis has the values of one swept key, and a cell has one value of each axis. fedsim's own search, also called the
open or built-in search, tunes baselines and `around` axes. Unlike a search with Optuna, it needs no fixed ranges.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fedsim.algorithms.spaces import is_real, step_key
from fedsim.api.search import Around
from fedsim.components.factory import make
from fedsim.errors import did_you_mean, few, quoted
from fedsim.scenario.grid import Axes, Axis, Range, axes_of, count_cells, count_values
from fedsim.scenario.learning_rate import algorithm_class, resolve_lr_key
from fedsim.scenario.reported import UNSWEEPABLE_KEYS
from fedsim.scenario.selection import DEFAULT_TRIALS, MOST_RUNS, SEARCH_ONLY_KEYS, DefaultQuestion, Select, tuning_seeds
from fedsim.scenario.stored_baselines import stored_for
from fedsim.scenario.tunings import Tuning, tunings_of
from fedsim.scenario.validate import ValidationErrors
from fedsim.scenario.variants import Variant

NO_QUESTION = "a search needs a question. Add select, such as {metric: loss}"
VALID_SEED = "a whole number of at least 0 and below 2^64"


@dataclass(frozen=True)
class VariantPlan:
    """The runs of one variant: the cells of its axes times its seeds.

    Attributes:
        variant: its sections.
        axes: the swept values.
        select: how one of its cells is selected.
        seeds: seeds of the reported runs.
        tunings: the selections of a cell, with their seeds.
        skipped_lr_keys: the axes of the step size, if the method has none.
        budget: the cost and the amount of `select.budget`. It also applies if there is nothing to select.
    """

    variant: Variant
    axes: Axes
    select: Select | None
    seeds: Sequence[int]
    tunings: Sequence[Tuning]
    skipped_lr_keys: Sequence[str]
    budget: tuple[str, float] | None

    @property
    def name(self) -> str | None:
        """The name of the variant. The only variant of a scenario may have none."""
        return self.variant.variant

    @property
    def tuning_seeds(self) -> list[int]:
        return [seed for tuning in self.tunings for seed in tuning.seeds]

    @property
    def n_cells(self) -> int:
        return self.select.n_cells_tried(self.axes) if self.select else int(count_cells(self.axes))

    @property
    def n_seeds(self) -> int:
        """The number of reported seeds, or of tuning seeds if there are more."""
        return max(len(self.seeds), len(self.tuning_seeds))


def plan_of(variant: Variant, uses_builtin_search: bool, errors: ValidationErrors, base: Path) -> VariantPlan:
    """Read the keys `sweep`, `select` and `seeds` of a variant. Invalid ones add `errors`, and count as missing."""
    sections = variant.sections
    variant_errors = replace(errors, origin=variant.origin)

    # A method without a step size skips the axis `lr`. If the method is swept, too, each run decides for itself.
    axes = read_axes(sections, variant_errors)
    algorithm = sections.get("algorithm")
    skipped_lr_keys = []
    if not axes.keys() & {"algorithm", "algorithm.kind"}:
        skipped_lr_keys = [key for key in axes if resolve_lr_key(key, algorithm, base) is None]
    axes = {
        key: _with_float_start(key, axis, algorithm, base) for key, axis in axes.items() if key not in skipped_lr_keys
    }

    # A grid can only try listed values. Ranges and `around` axes need a search.
    select = _read_select(sections, uses_builtin_search, variant_errors)
    unlisted_key = next((key for key, axis in axes.items() if not isinstance(axis, tuple)), None)
    if unlisted_key is not None and not (select and select.trials):
        # An invalid `select` has been reported. It may describe a search, so a second error could mislead.
        if select is not None or sections.get("select") is None:
            of_range = "is a range, which needs a search. Set select.trials, or list the values of a grid"
            text = of_range if isinstance(axes[unlisted_key], Range) else NO_QUESTION
            variant_errors.add(("sweep", unlisted_key), text)
        axes = {}

    seeds = _read_seeds(sections, variant_errors)
    n_stored = len(stored.cells) if (stored := stored_for(variant)) else 0
    if 1 < n_stored < len(seeds):
        # Seeds that shared a tuning would not be independent.
        warning = (
            f"{variant.baseline} has stored values for {n_stored} seeds, so all {len(seeds)} get those of the first"
        )
        variant = replace(variant, warnings=(*variant.warnings, warning))
    tunings = []
    if select:
        with errors.at("select", "seeds"):
            per_seed = n_stored >= len(seeds) or (variant.is_tuned_per_seed and count_cells(axes) > 1)
            tunings = tunings_of(variant.variant, tuning_seeds(select, seeds), seeds, per_seed)
    budget = (str(select.cost), select.budget) if select and select.budget else None
    return VariantPlan(variant, axes, select, seeds, tunings, skipped_lr_keys, budget)


def read_axes(sections: Mapping[str, Any], errors: ValidationErrors) -> Axes:
    """Return the axes of the section `sweep`, and add errors for invalid ones."""
    section = sections.get("sweep")
    if not section:
        return {}
    if not isinstance(section, Mapping):
        errors.add(("sweep",), f"got {quoted(section)}. Give dotted keys with lists of values")
        return {}
    axes = {}
    with errors.at("sweep"):
        axes = axes_of(section)
    for key in axes:
        if key.partition(".")[0] in UNSWEEPABLE_KEYS:
            errors.add(("sweep", key), "cannot be swept. Use keys of sections; for several seeds, use seeds")
    return axes


def _with_float_start(key: str, axis: Axis, algorithm: Any, base: Path) -> Axis:
    """Turn the integer start of an axis such as `{around: 1}` into 1.0 if the swept parameter is a float."""
    if not (isinstance(axis, Around) and isinstance(axis.start, int) and key.startswith("algorithm.")):
        return axis
    cls = algorithm_class(algorithm, base)
    parameter = str(resolve_lr_key(key, algorithm, base)).partition(".")[2]
    if cls and (parameter == step_key(cls) or is_real(cls, parameter)):
        return replace(axis, start=float(axis.start))
    return axis


def _read_select(sections: Mapping[str, Any], uses_builtin_search: bool, errors: ValidationErrors) -> Select | None:
    """Return the section `select`, or None if it is missing or has errors."""
    section = sections.get("select")
    if section is None:
        return None
    if not isinstance(section, Mapping):
        errors.add(("select",), f"got {quoted(section)}. Give metric and seeds, such as {{metric: loss, seeds: 3}}")
        return None
    if uses_builtin_search:
        for key in SEARCH_ONLY_KEYS:
            if key != "trials" and section.get(key) is not None:
                text = "is for Optuna, but `baselines` and `around` use the open search. Remove it"
                errors.add(("select", key), text)
        if section.get("trials") is None:
            section = {**section, "trials": DEFAULT_TRIALS}
    with errors.collecting():
        return make(Select, section, at=("select",)).with_scores(sections.get("record"))
    return None


def read_question(variants: Sequence[Variant], errors: ValidationErrors) -> dict[str, Any]:
    """Return the section `question` as plain data. The result is empty if it is missing or has errors."""
    sections = variants[0].sections
    section = sections.get("question")
    errors = replace(errors, origin=variants[0].origin)
    if any(variant.sections.get("question") != section for variant in variants):
        errors.add(("variants",), "question applies to all variants. Give it once, outside of the variants")
    elif isinstance(section, Mapping):
        with errors.collecting():
            return make(DefaultQuestion, section, at=("question",)).as_facts(sections.get("record"))
    elif section is not None:
        examples = "{metric: loss} or {to: distance=1e-6, cost: bytes}"
        errors.add(("question",), f"got {quoted(section)}. Give a section, such as {examples}")
    return {}


def _read_seeds(sections: Mapping[str, Any], errors: ValidationErrors) -> list[int]:
    """Return the seeds of the reported runs. `seeds` is a list, or the number of seeds from `seed` on."""
    first = sections.get("seed", 0)
    if not is_seed(first):
        errors.add(("seed",), f"got {quoted(first)}. Use {VALID_SEED}")
        first = 0

    seeds = sections.get("seeds", 1)
    if isinstance(seeds, list) and len(seeds) > MOST_RUNS:
        mistake = f"got {len(seeds):,} seeds. Use at most {MOST_RUNS:,}"
    elif isinstance(seeds, list) and seeds and all(map(is_seed, seeds)):
        distinct = list(dict.fromkeys(seeds))
        if len(distinct) < len(seeds):
            errors.add(("seeds",), f"got {quoted(seeds)}, in which a seed occurs twice. List each seed once")
        return distinct
    elif isinstance(seeds, int) and not isinstance(seeds, bool) and 1 <= seeds <= MOST_RUNS:
        if is_seed(first + seeds - 1):
            return list(range(first, first + seeds))
        mistake = f"got {seeds} seeds from {first} on. The last one must be {VALID_SEED}"
    else:
        mistake = f"got {quoted(seeds)}. Use a number of seeds (1 to {MOST_RUNS:,}) or a list of seeds"
    errors.add(("seeds",), mistake)
    return [first]


def is_seed(value: Any) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and 0 <= value < 2**64


def check_tuning_is_fair(plans: Sequence[VariantPlan], uses_builtin_search: bool, errors: ValidationErrors) -> None:
    """Add errors unless all variants have the same section `select`, and equally many cells to select from."""
    select = plans[0].select
    if any(plan.select != select for plan in plans):
        errors.add(("variants",), "select applies to all variants. Give it once, outside of the variants")
    # fedsim's own search gives all variants the same limit, and ends earlier only if it has converged.
    if select is None or uses_builtin_search:
        return
    if len(plans) == 1 and not plans[0].axes:
        errors.add(("select",), "there are no cells to select from. Add a sweep section, or baselines")

    # A method without a step size skips the axis `lr`, and may therefore have fewer cells.
    counts = {plan.name: select.n_cells_tried(plan.axes) for plan in plans if not plan.skipped_lr_keys}
    if len(set(counts.values())) > 1 and not select.unequal:
        each = ", ".join(f"{name}: {count}" for name, count in counts.items())
        advice = "Give all the same number, or a reason in select.unequal"
        errors.add(("select",), f"the variants have different numbers of cells ({each}). {advice}")


def check_per_seed(plans: Sequence[VariantPlan], is_tuned: bool, errors: ValidationErrors) -> None:
    """Add an error if `select.per_seed` has no effect, or names an unknown method."""
    per_seed = plans[0].select and plans[0].select.per_seed
    errors = replace(errors, origin=plans[0].variant.origin)
    if per_seed and not is_tuned:
        errors.add(("select", "per_seed"), "this study tunes nothing. Remove the key, or add baselines or a sweep")
    methods = [*dict.fromkeys(filter(None, (plan.variant.method_name for plan in plans)))]
    for name in per_seed if isinstance(per_seed, list) else ():
        if name not in methods:
            advice = f"Use true, or a list of {few(methods)}" if methods else "Use true"
            errors.add(
                ("select", "per_seed"), f"the study has no method {name!r}{did_you_mean(name, methods)}. {advice}"
            )


def refuse_long_study(plans: Sequence[VariantPlan], errors: ValidationErrors) -> None:
    """Raise the errors so far if there are too many runs, before any is made."""
    count = sum(plan.n_cells * plan.n_seeds for plan in plans)
    if count <= MOST_RUNS:
        return
    largest = max(plans, key=lambda plan: plan.n_cells)
    factors = {}
    if largest.axes:
        # A search tries a number of cells, and no whole grid.
        is_search = largest.select and largest.select.trials
        sizes = [largest.n_cells] if is_search else map(count_values, largest.axes.values())
        factors["sweep"] = " x ".join(f"{size:,}" for size in sizes) + " cells"
    if largest.n_seeds > 1:
        factors["seeds"] = f"{largest.n_seeds:,} seeds"
    if len(plans) > 1:
        factors["variants"] = f"{len(plans):,} variants"
    blamed_key = next(iter(factors))
    errors.add(
        (blamed_key,),
        f"{', '.join(factors.values())} are {count:,} runs, but at most {MOST_RUNS:,} are possible."
        " Use fewer values, or several scenarios",
    )
    errors.raise_if_any()
