"""The `report` section of a scenario: keys whose values are all reported, each with its own tuning.

Every variant of the file becomes one variant for each value. Figures then have a panel and tables a column for each
value.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from fedsim.errors import InputError, printable, quoted
from fedsim.scenario.grid import RANGES, axes_of, distinguishing_titles
from fedsim.scenario.learning_rate import LR, resolve_lr_key
from fedsim.scenario.overrides import apply_in_place
from fedsim.scenario.provided_objects import Provided
from fedsim.scenario.selection import MOST_RUNS
from fedsim.scenario.validate import ValidationErrors
from fedsim.scenario.variants import Variant

UNSWEEPABLE_KEYS = ("name", "claim", "seed", "seeds", "variants", "baselines", "sweep", "report", "select", "short")
NOT_REPORTED = (*UNSWEEPABLE_KEYS, "data_seed")


def reported_keys(parts: Sequence[Variant]) -> str:
    """Return the keys of the section `report` as one text, such as "topology.n,problem.dim", or else an empty text.

    `parts` are the variants of a study. All must have the same section `report`, so the first one is read.
    """
    section = parts[0].sections.get("report")
    if not isinstance(section, Mapping):
        return ""
    return ",".join(map(str, section))


def repeat_for_reported_values(parts: Sequence[Variant], errors: ValidationErrors, base: Path) -> list[Variant]:
    """Repeat every variant in `parts` for each combination of the values that the section `report` lists.

    For example, `report: {topology.n: [8, 16]}` doubles the variants. If the section is empty or invalid, they are
    returned unchanged.
    """
    variants = list(parts)
    section = variants[0].sections.get("report")
    if any(variant.sections.get("report") != section for variant in variants):
        errors.add(("variants",), "report is for all variants. Give it once, outside of the variants")
        return variants
    if not section:
        return variants
    with errors.at("report"):  # This records an `InputError` instead of raising it, and `variants` stays unchanged.
        variants = _expanded(variants, _axes(section, variants, base), errors, base)
    return variants


def _expanded(
    variants: list[Variant], axes: Mapping[str, dict[str, Any]], errors: ValidationErrors, base: Path
) -> list[Variant]:
    """Return each variant once for each combination of reported values, or unchanged if a reported key is invalid."""
    are_keys_valid = _check_reported_keys(variants, [*axes], errors, base)
    if not are_keys_valid:
        return variants
    repeated = []
    for variant in variants:
        repeated += _for_each_combination(variant, axes, replace(errors, origin=variant.origin), base)
    return repeated


def _axes(section: Any, variants: Sequence[Variant], base: Path) -> dict[str, dict[str, Any]]:
    """Read the section `report`, which lists values for which all variants are repeated.

    Each value gets a title for figures: `{topology.n: [8, 16]}` gives {"topology.n": {"n = 8": 8, "n = 16": 16}}.
    """
    if not isinstance(section, Mapping):
        raise InputError(f"got {quoted(section)}. Give keys with lists of values, such as topology.n: [8, 16]")
    axes = {str(key): _values_by_title(str(key), given, variants, base) for key, given in section.items()}
    count = math.prod(map(len, axes.values())) * len(variants)
    if count > MOST_RUNS:
        raise InputError(f"got {count:,} variants times values. Use at most {MOST_RUNS:,}")
    return axes


def _for_each_combination(
    original: Variant, axes: Mapping[str, dict[str, Any]], errors: ValidationErrors, base: Path
) -> Iterator[Variant]:
    """Yield a copy of a variant for each combination of the values in the section `report`.

    `axes` looks like {"topology.n": {"n = 8": 8, "n = 16": 16}}. The variant `fedavg` then first gives `fedavg, n = 8`.
    """
    # A name leaves out the keys with a single value, unless all keys have only one.
    keys_in_name = [key for key, axis in axes.items() if len(axis) > 1] or list(axes)
    titles_of_each_axis = [list(value_by_title) for value_by_title in axes.values()]
    for titles in itertools.product(*titles_of_each_axis):
        title_by_key = dict(zip(axes, titles, strict=True))  # such as {"topology.n": "n = 8"}
        value_by_key = {key: axes[key][title] for key, title in title_by_key.items()}  # such as {"topology.n": 8}
        title = ", ".join(title_by_key[key] for key in keys_in_name)
        yield _with_reported_values(original, value_by_key, title, errors, base)


def _with_reported_values(
    original: Variant, value_by_key: dict[str, Any], title: str, errors: ValidationErrors, base: Path
) -> Variant:
    """Return a copy of a variant in which the reported keys have these values. `title` is appended to its name."""
    sections = dict(original.sections)
    # This writes the values into `sections`. The new origin records that they come from `report`, so that later errors
    # in these keys point to that section.
    new_origin = apply_in_place(sections, value_by_key, block=("report",), errors=errors, base=base).origin
    return replace(
        original,
        variant=f"{original.variant}, {title}" if original.variant else title,
        sections=sections,
        origin=new_origin,
        name_in_file=original.variant,
        reported_title=title,
        reported=value_by_key,
    )


def _check_reported_keys(
    variants: Sequence[Variant], keys: Sequence[str], errors: ValidationErrors, base: Path
) -> bool:
    """Return whether all `keys` of the section `report` are valid, and add an error for each one that is not.

    A key must belong to a section of a run, must not replace the methods of baselines, and must not also be overridden
    or swept in one of the variants.
    """
    n_earlier_errors = len(errors.hint_by_error)
    for key in keys:
        if key.partition(".")[0] in NOT_REPORTED:
            errors.add(("report", key), "cannot be reported. Choose a key of a section, such as topology.n")
        elif key in ("algorithm", "algorithm.kind") and any(variant.baseline for variant in variants):
            errors.add(("report", key), "would replace the methods of the baselines. List your methods as variants")
        else:
            for variant in variants:
                _check_not_overridden(key, variant, errors, base)
                _check_not_swept(key, variant, errors, base)
    return len(errors.hint_by_error) == n_earlier_errors


def _check_not_overridden(reported_key: str, variant: Variant, errors: ValidationErrors, base: Path) -> None:
    """Add an error for each override that a key of the section `report` would replace.

    For example, `report` lists values for `topology`, and an override sets `topology.n`.
    """
    path = _resolved_path(reported_key, variant, base)
    # A key such as `topology.kind` replaces its whole section.
    replaced_path = path[:-1] if len(path) > 1 and path[-1] == "kind" else path
    for changed_path, change in variant.origin.changed.items():
        if _lies_in(changed_path, replaced_path):
            is_from_command_or_script = change.block == ("override",)
            advice = f"Use report.{reported_key}=..." if is_from_command_or_script else "Remove it here, or from report"
            errors.add(change.path_in_file, f"{reported_key} is in report, which gives its values. {advice}")


def _check_not_swept(reported_key: str, variant: Variant, errors: ValidationErrors, base: Path) -> None:
    """Add an error if a key of the section `report`, such as `topology.n`, is swept or lies in a swept section."""
    axes = variant.sections.get("sweep")
    if not isinstance(axes, Mapping):
        return
    reported_path = _resolved_path(reported_key, variant, base)  # such as ("topology", "n")
    for swept_key in axes:
        swept_path = _resolved_path(str(swept_key), variant, base)
        if _lies_in(reported_path, outer=swept_path):
            errors.add(("report", reported_key), "is in sweep as well. Tune over it, or report each value")


def _resolved_path(key: str, part: Variant, base: Path) -> tuple[str, ...]:
    """Return the parts of a dotted key, with the name that the variant's method has for `lr`."""
    name = resolve_lr_key(key, part.sections.get("algorithm"), base) or key
    return tuple(name.split("."))


def _lies_in(path: tuple[str, ...], outer: tuple[str, ...]) -> bool:
    return path[: len(outer)] == outer


def _without_swept_keys(key: str, variants: Sequence[Variant], base: Path, value: Any) -> Any:
    """Return `value`, which `report` lists for `key`, without the inner keys that any variant sweeps.

    Take the key `topology` with the value `{kind: ring, n: 8}`. If `topology.n` is swept, the result is `{kind: ring}`.
    If `topology.kind` is swept, the result is None, because a new kind replaces its whole section.
    """
    remaining = value
    for variant in variants:
        algorithm = _algorithm_under_report(variant, key, remaining)
        for swept_key in _swept_keys(variant, algorithm, base):
            if swept_key == f"{key}.kind":
                return None
            remaining = _without_part_replaced_by(swept_key, section=remaining, section_key=key)
    return remaining


def _algorithm_under_report(variant: Variant, key: str, value: Any) -> Any:
    """Return the section `algorithm` that a variant runs if `report` sets `key` to `value`."""
    return value if key == "algorithm" else variant.sections.get("algorithm")


def _without_part_replaced_by(swept_key: str, section: Any, section_key: str) -> Any:
    """Return a section without the part that a sweep over `swept_key` replaces, if it has such a part.

    If `section_key` is `problem`, a swept `problem.dim` removes `dim`. A swept `problem.data.kind` removes all of
    `data`, because a new kind replaces its whole section.
    """
    replaced_part = swept_key.removesuffix(".kind")
    prefix = f"{section_key}."
    if not replaced_part.startswith(prefix):
        return section
    return _without_key(section, replaced_part.removeprefix(prefix))


def _swept_keys(variant: Variant, algorithm: Any, base: Path) -> list[str]:
    """Return the dotted keys that a variant sweeps.

    The step size has two keys: the alias `algorithm.lr`, and the real key of the method in the section `algorithm`,
    such as `algorithm.gamma`. If one of them is swept, the result has both.
    """
    axes = variant.sections.get("sweep")
    if not isinstance(axes, Mapping):
        return []
    keys = [str(key) for key in axes]
    alias_key = LR
    real_key = resolve_lr_key(alias_key, algorithm, base) or alias_key  # A method without a step size has no real key.
    if alias_key in keys or real_key in keys:
        keys += [alias_key, real_key]
    return keys


def _without_key(section: Any, key: str) -> Any:
    """Return a copy of a section without a dotted key."""
    outer, _, inner = key.partition(".")
    if not isinstance(section, Mapping) or outer not in section:
        return section
    if inner:
        return {**section, outer: _without_key(section[outer], inner)}
    return {name: value for name, value in section.items() if name != outer}


def _values_by_title(key: str, given: Any, variants: Sequence[Variant], base: Path) -> dict[str, Any]:
    """Return the values that the section `report` has `given` for `key`, by their titles in figures and tables.

    A value may have inner keys, as `{kind: ring, n: 8}` has. Its title omits those that one of the `variants` sweeps.

    Raises:
        InputError: the values are invalid, or only differ in swept keys, such as two sizes of a ring if n is swept.
    """
    without_swept_keys = partial(_without_swept_keys, key, variants, base)
    titles, values = _titles_and_values(key, given, without_swept_keys)
    # Values are counted by their texts, since sections are not hashable.
    n_distinct = len({repr(value) for value in values})
    n_distinct_under_sweep = len({repr(without_swept_keys(value)) for value in values})
    if n_distinct_under_sweep < n_distinct:
        raise InputError(f"{key}: its values only differ in keys that sweep replaces. Remove these keys from sweep")
    return dict(zip(titles, values, strict=True))


def _titles_and_values(
    key: str, given: Any, without_swept_keys: Callable[[Any], Any]
) -> tuple[list[str], Sequence[Any]]:
    """Return the titles and the values that the section `report` has `given` for `key`.

    They are written as a list, as `{log: [a, b, n]}`, or with names, as in `{small: ..., big: ...}`. Unnamed values get
    titles from their content, from which the function `without_swept_keys` removes the keys that a sweep replaces.
    """
    if isinstance(given, Mapping):
        is_search_range = any(isinstance(given.get(kind), list) for kind in RANGES)
        if is_search_range:
            raise InputError(f"{key}: got {quoted(given)}, a range for a search. List the values, or move it to sweep")
        if not given:
            raise InputError(f"{key}: got no values. Give at least one")
        has_named_values = "log" not in given
        if has_named_values:
            return [printable(str(name)) for name in given], list(given.values())
    values = axes_of({key: given})[key]  # A list and `log` are read as in the section `sweep`.
    assert isinstance(values, tuple)
    last_part_of_key = key.rpartition(".")[2]
    shown_contents = [without_swept_keys(value) for value in values]
    return _distinguishing_titles(last_part_of_key, shown_contents), values


def _distinguishing_titles(key: str, values: Sequence[Any]) -> list[str]:
    """Return a title for each value of `key`, which only shows how the values differ. Equal titles are numbered.

    For example, `{kind: ring, n: 8}` and `{kind: ring, n: 16}` get the titles `n = 8` and `n = 16`.
    """
    flat_values = [dict(_leaves(key, value)) for value in values]  # Each is a dictionary without nesting.
    titles: list[str] = []
    for flat_value, title in zip(flat_values, distinguishing_titles(flat_values), strict=True):
        first_text = next((leaf for leaf in flat_value.values() if isinstance(leaf, str)), key)
        title = printable(title or first_text)
        if title in titles:
            title = f"{title} ({len(titles) + 1})"
        titles.append(title)
    return titles


def _leaves(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the innermost values of a nested value, each with its last key. An object is described by its name."""
    if isinstance(value, Provided):
        described = getattr(value.value, "name", None) or type(value.value).__name__
        yield name, str(described)
    elif isinstance(value, Mapping):
        for key, part in value.items():
            yield from _leaves(str(key), part)
    else:
        yield name, value
