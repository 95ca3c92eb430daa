"""Warnings about settings that a variant, an override or a sweep has replaced."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any

from fedsim.algorithms.spaces import step_key
from fedsim.scenario.learning_rate import class_of, has_key, own_name
from fedsim.scenario.validate import Origin


def section_at(merged: Mapping[str, Any], path: tuple[str, ...]) -> Mapping[str, Any]:
    """Return the section at a path, or an empty one."""
    section: Any = merged
    for key in path:
        section = section.get(key) if isinstance(section, Mapping) else None
    return section if isinstance(section, Mapping) else {}


def still_meaningful(before: Mapping[str, Any], now: Any, base: Path) -> dict[str, Any]:
    """Return the kind of a replaced algorithm, and its keys for which the new method has a different default.

    Defaults with the value `auto` do not count, because every method computes them differently.
    """
    cls = class_of(now, base)
    defaults = {field.name: field.default for field in fields(cls)} if cls else {}
    in_both = {key: value for key, value in before.items() if key in defaults}
    differing = {key: value for key, value in in_both.items() if defaults[key] not in ("auto", value)}
    return {"kind": before.get("kind"), **differing}


def dropped_keys(merged: Mapping[str, Any], origin: Origin, base: Path) -> Iterator[str]:
    """Yield a warning for each section in which a new kind has removed keys that the run does not set again."""
    for path, before in origin.dropped.items():
        now = section_at(merged, path)
        had_values = {key for key, value in before.items() if value is not None}
        lost = had_values - {*now, "kind", "file"}
        # A step size is not lost if the new method has got one under another name.
        if lost and path == ("algorithm",):
            lost -= _renamed_step(before, now, base)
        if lost and now:  # A section that is gone altogether has no new kind to warn about.
            yield (
                f"{now.get('kind') or now.get('file')}: a new {'.'.join(path)}.kind removes the other keys:"
                f" {', '.join(sorted(lost))}. Repeat them in the variant"
            )


def _renamed_step(before: Mapping[str, Any], now: Mapping[str, Any], base: Path) -> set[str | None]:
    """Return the keys that may have held the old method's step size, if the new method has been given one.

    These are the old method's own name for it, `lr`, and `optimiser` if that is plain SGD with only a step. The caller
    subtracts them from the lost keys, so a None among them has no effect.
    """
    old = class_of(before, base)
    new = class_of(now, base)
    if old is None or new is None or not has_key(now, step_key(new) or ""):
        return set()
    optimiser = section_at(before, ("optimiser",))
    has_only_step = optimiser.keys() == {"kind", "step"} and optimiser["kind"] == "sgd"
    return {step_key(old), "lr", "optimiser" if has_only_step else None}


def replaced_by_axes(merged: Mapping[str, Any], origin: Origin, axes: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each override that has no effect, because the sweep replaces its value.

    The override either lies inside a swept section, or is a swept key in `short`, the block for a scenario's short
    version. `origin.changed` has the layer, such as a variant or `short`, that has set each key.
    """
    for path, (layer, _) in origin.changed.items():
        changed_key = ".".join(path)
        for swept_key, values in axes.items():
            if changed_key.startswith(f"{swept_key}."):
                reason = f"since the sweep replaces {swept_key}"
                yield f"{'.'.join(layer)}: {changed_key} has no effect, {reason}. Set it on that axis"
            elif changed_key == swept_key and layer == ("short",):
                short_value = section_at(merged, path[:-1]).get(path[-1])
                if values != (short_value,):
                    advice = f"To keep it, write sweep.{changed_key}: [VALUE] in short"
                    yield f"short: the sweep replaces its value of {changed_key}. {advice}"


def lost_in_sweep(
    variant: str, changes: Mapping[str, Any], common: Any, merged: Mapping[str, Any], base: Path
) -> Iterator[str]:
    """Yield warnings if a variant's sweep replaces common axes, or a common axis replaces a variant's value.

    Keys are compared by `own_name`, so that `lr` equals the method's own name of its step size. For a method without a
    step size, that name is None, and the key is ignored.

    Args:
        variant: name of the variant.
        changes: its overrides.
        common: the section `sweep` of the file.
        merged: all sections of the variant.
        base: folder for relative file names.
    """
    variant_axes = merged.get("sweep")
    if not isinstance(common, Mapping) or not isinstance(variant_axes, Mapping) or not variant_axes:
        return
    own_names = {key: own_name(key, merged.get("algorithm"), base) for key in (*common, *variant_axes, *changes)}
    swept_names = {own_names[key] for key in variant_axes}
    if "sweep" not in changes:
        for key in changes:
            if own_names[key] and own_names[key] in swept_names:
                yield (
                    f"{variant}: the sweep replaces its value of {key}. To keep it, write sweep.{key}: [VALUE] in the"
                    " variant"
                )
    elif lost := [key for key in common if own_names[key] and own_names[key] not in swept_names]:
        yield (
            f"{variant}: its sweep replaces the common one, and so lacks the axes {', '.join(lost)}. To add an axis"
            f" instead, write sweep.{next(iter(variant_axes))}: ... in the variant"
        )
