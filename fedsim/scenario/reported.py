"""The `report` section of a scenario: keys whose values are all reported, each with its own tuning.

Every variant of the file becomes one variant for each value. Figures then have a panel and tables a column for each
value.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedsim.errors import InputError, printable, quoted
from fedsim.scenario.general_keys import general_keys, parts_of
from fedsim.scenario.grid import RANGES, axes_of, distinguishing_titles
from fedsim.scenario.learning_rate import LR, resolve_lr_key
from fedsim.scenario.provided_objects import Provided
from fedsim.scenario.selection import MOST_RUNS
from fedsim.scenario.validate import ValidationErrors
from fedsim.scenario.variants import Variant

UNSWEEPABLE_KEYS = (
    "name",
    "claim",
    "seed",
    "seeds",
    "variants",
    "baselines",
    "sweep",
    "report",
    "select",
    "question",
    "short",
)
NOT_REPORTED = (*UNSWEEPABLE_KEYS, "data_seed")
_LONGEST_TITLE = 120


def repeat_for_reported_values(variants: list[Variant], errors: ValidationErrors, base: Path) -> list[Variant]:
    """Repeat every variant for each combination of the values that the section `report` lists.

    With `report: {topology.n: [8, 16]}`, the variant `fedavg` becomes `fedavg, n = 8` and `fedavg, n = 16`. If the
    section is empty or invalid, the variants are returned unchanged.
    """
    section = variants[0].sections.get("report")
    if any(variant.sections.get("report") != section for variant in variants):
        errors.add(("variants",), "report is for all variants. Give it once, outside of the variants")
        return variants
    axes = {}
    if section:
        with errors.at("report"):
            axes = _read_axes(section, variants, base)
    n_earlier_errors = len(errors.hint_by_error)
    for key in axes:
        _check_key(key, variants, errors, base)
    if not axes or len(errors.hint_by_error) > n_earlier_errors:
        return variants

    # A name leaves out the keys with a single value, unless all keys have only one.
    keys_in_name = [key for key, axis in axes.items() if len(axis) > 1] or list(axes)
    repeated = []
    for variant, titles in itertools.product(variants, itertools.product(*axes.values())):
        title_by_key = dict(zip(axes, titles, strict=True))
        values = {key: axes[key][title] for key, title in title_by_key.items()}
        title = ", ".join(title_by_key[key] for key in keys_in_name)
        repeated.append(
            replace(
                variant.with_overrides(values, ("report",), errors, base),
                variant=f"{variant.variant}, {title}" if variant.variant else title,
                name_in_file=variant.variant,
                reported_title=title,
                reported=values,
                reported_titles={key: title_by_key[key] for key in keys_in_name},
            )
        )
    return repeated


def reported_keys(variants: Sequence[Variant]) -> str:
    """Return the keys of the variants' section `report` as one text, such as "topology.n,problem.dim", or else ""."""
    section = variants[0].sections.get("report")
    return ",".join(map(str, section)) if isinstance(section, Mapping) else ""


def _check_key(key: str, variants: Sequence[Variant], errors: ValidationErrors, base: Path) -> None:
    """Add errors if a key cannot be reported, or if a variant also overrides or sweeps it."""
    if key.partition(".")[0] in NOT_REPORTED:
        errors.add(("report", key), "cannot be reported. Choose a key of a section, such as topology.n")
        return
    if key in ("algorithm", "algorithm.kind") and any(variant.baseline for variant in variants):
        errors.add(("report", key), "would replace the methods of the baselines. List your methods as variants")
        return
    for variant in variants:
        path = _resolved_path(key, variant, base)

        # The reported values would replace an override inside them. A kind replaces most of its section.
        replaced = path[:-1] if key.endswith(".kind") else path
        kept = [(*replaced, name) for name in (("spanning_tree",) if key == "topology" else general_keys(key))]
        for changed_path, change in variant.origin.changed.items():
            if _lies_in(changed_path, replaced) and not any(_lies_in(changed_path, inner) for inner in kept):
                advice = f"Use report.{key}=..." if change.block == ("override",) else "Remove it here, or from report"
                errors.add(change.path_in_file, f"{key} is in report, which gives its values. {advice}")

        if any(_lies_in(path, _resolved_path(swept_key, variant, base)) for swept_key in _swept_keys(variant)):
            errors.add(("report", key), "is in sweep as well. Tune over it, or report each value")


def _resolved_path(key: str, variant: Variant, base: Path) -> tuple[str, ...]:
    """Return the parts of a dotted key, with the name that the variant's method has for `lr`."""
    return tuple(parts_of(resolve_lr_key(key, variant.sections.get("algorithm"), base) or key))


def _lies_in(path: tuple[str, ...], outer: tuple[str, ...]) -> bool:
    return path[: len(outer)] == outer


def _swept_keys(variant: Variant) -> list[str]:
    axes = variant.sections.get("sweep")
    return [str(key) for key in axes] if isinstance(axes, Mapping) else []


def _read_axes(section: Any, variants: Sequence[Variant], base: Path) -> dict[str, dict[str, Any]]:
    """Return the values of each key by their titles: `{"topology.n": {"n = 8": 8, "n = 16": 16}}`."""
    if not isinstance(section, Mapping):
        raise InputError(f"got {quoted(section)}. Give keys with lists of values, such as topology.n: [8, 16]")
    axes = {str(key): _values_by_title(str(key), given, variants, base) for key, given in section.items()}
    count = math.prod(map(len, axes.values())) * len(variants)
    if count > MOST_RUNS:
        raise InputError(f"got {count:,} variants times values. Use at most {MOST_RUNS:,}")
    return axes


def _values_by_title(key: str, given: Any, variants: Sequence[Variant], base: Path) -> dict[str, Any]:
    """Read the values of a key: a list, `{log: [a, b, n]}`, or values with names, as in `{small: ..., big: ...}`."""
    if isinstance(given, Mapping):
        if len(given) == 1 and any(isinstance(given.get(kind), list) for kind in RANGES):
            raise InputError(f"{key}: got {quoted(given)}, a range for a search. List the values, or move it to sweep")
        if not given:
            raise InputError(f"{key}: got no values. Give at least one")
    has_names = isinstance(given, Mapping) and not (len(given) == 1 and isinstance(given.get("log"), list))
    values = tuple(given.values()) if has_names else axes_of({key: given})[key]
    assert isinstance(values, tuple)

    # What a sweep replaces cannot tell values apart, such as the sizes of two rings if n is swept.
    unswept = [_without_swept_keys(key, value, variants, base) for value in values]
    if len(set(map(repr, unswept))) < len(set(map(repr, values))):
        raise InputError(f"{key}: its values only differ in keys that sweep replaces. Remove these keys from sweep")
    if has_names:
        return {printable(str(name)): value for name, value in given.items()}

    # `{kind: ring, n: 8}` and `{kind: ring, n: 16}` get the titles `n = 8` and `n = 16`. Equal titles are numbered.
    last_key = parts_of(key)[-1]
    all_leaves = [dict(_leaves(last_key, value)) for value in unswept]
    titles = []
    for leaves, title in zip(all_leaves, distinguishing_titles(all_leaves, are_dotted=False), strict=True):
        first_text = next((leaf for leaf in leaves.values() if isinstance(leaf, str)), last_key)
        title = printable(title or first_text)
        if len(title) > _LONGEST_TITLE:  # It lists data, such as the rates of all edges.
            title = f"{last_key} {len(titles) + 1}"
        titles.append(f"{title} ({len(titles) + 1})" if title in titles else title)
    return dict(zip(titles, values, strict=True))


def _without_swept_keys(key: str, value: Any, variants: Sequence[Variant], base: Path) -> Any:
    """Return `value`, which `report` lists for `key`, without the inner keys that any variant sweeps.

    Take the key `topology` with the value `{kind: ring, n: 8}`. If `topology.n` is swept, the result is `{kind: ring}`.
    If `topology.kind` is swept, the result is None, because a new kind replaces its whole section.
    """
    for variant in variants:
        # The step size has two keys: `algorithm.lr`, and the method's own, such as `algorithm.gamma`.
        swept_keys = _swept_keys(variant)
        algorithm = value if key == "algorithm" else variant.sections.get("algorithm")
        step_keys = [LR, resolve_lr_key(LR, algorithm, base) or LR] if swept_keys else []
        if any(step_key in swept_keys for step_key in step_keys):
            swept_keys += step_keys

        for swept_key in swept_keys:
            if swept_key == f"{key}.kind":
                return None
            if swept_key.startswith(f"{key}."):
                value = _without_key(value, swept_key.removesuffix(".kind").removeprefix(f"{key}."))
    return value


def _without_key(section: Any, key: str) -> Any:
    """Return a copy of a section without a dotted key."""
    outer, _, inner = key.partition(".")
    if isinstance(section, Mapping) and key in section:  # the name of a column
        outer, inner = key, ""
    if not isinstance(section, Mapping) or outer not in section:
        return section
    if inner:
        return {**section, outer: _without_key(section[outer], inner)}
    return {name: value for name, value in section.items() if name != outer}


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
