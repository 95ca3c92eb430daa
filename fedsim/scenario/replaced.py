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
    """Return the keys of a replaced algorithm that the new method has, too, and for which it uses another value.

    Defaults with the value `auto` do not count, because every method computes them differently.
    """
    cls = class_of(now, base)
    defaults = {field.name: field.default for field in fields(cls)} if cls else {}
    # A key that the new method lacks gets its own value as the default, and is therefore left out.
    meaningful = {key: value for key, value in before.items() if defaults.get(key, value) not in ("auto", value)}
    return {"kind": before.get("kind"), **meaningful}


def dropped_keys(merged: Mapping[str, Any], origin: Origin, base: Path) -> Iterator[str]:
    """Yield a warning for each section in which a new kind has removed keys that the run does not set again."""
    for path, before in origin.dropped.items():
        now = section_at(merged, path)
        lost = {key for key, value in before.items() if key not in (*now, "kind", "file") and value is not None}
        if lost and path == ("algorithm",):
            lost -= _renamed_step(before, now, base)
        if lost and now:
            yield (
                f"{now.get('kind') or now.get('file')}: a new {'.'.join(path)}.kind removes the other keys:"
                f" {', '.join(sorted(lost))}. Repeat them in the variant"
            )


def _renamed_step(before: Mapping[str, Any], now: Mapping[str, Any], base: Path) -> set[str | None]:
    """Return the key of the old method's step size, if the new method has got one under its own name."""
    old = class_of(before, base)
    new = class_of(now, base)
    if old is None or new is None or not has_key(now, step_key(new) or ""):
        return set()
    optimiser = section_at(before, ("optimiser",))
    has_only_step = optimiser.keys() == {"kind", "step"} and optimiser["kind"] == "sgd"
    return {step_key(old), "lr", "optimiser" if has_only_step else None}


def replaced_by_axes(merged: Mapping[str, Any], origin: Origin, axes: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each changed key that lies in a swept section, and for each swept key that `short` sets."""
    for path, (where, _) in origin.changed.items():
        key = ".".join(path)
        for axis, values in axes.items():
            if key.startswith(f"{axis}."):
                yield f"{'.'.join(where)}: {key} has no effect, since the sweep replaces {axis}. Set it on that axis"
            elif key == axis and where == ("short",):
                short_value = section_at(merged, path[:-1]).get(path[-1])
                if values != (short_value,):
                    advice = f"To keep it, write sweep.{key}: [VALUE] in short"
                    yield f"short: the sweep replaces its value of {key}. {advice}"


def lost_in_sweep(
    variant: str, changes: Mapping[str, Any], common: Any, merged: Mapping[str, Any], base: Path
) -> Iterator[str]:
    """Yield warnings if a variant's sweep replaces common axes, or if a common axis replaces a value of the variant.

    Args:
        variant: name of the variant.
        changes: its overrides.
        common: the section `sweep` of the file.
        merged: all sections of the variant.
        base: folder for relative file names.
    """
    axes = merged.get("sweep")
    if not isinstance(common, Mapping) or not isinstance(axes, Mapping) or not axes:
        return
    names = {key: own_name(key, merged.get("algorithm"), base) for key in (*common, *axes, *changes)}
    swept = {names[key] for key in axes}
    if "sweep" not in changes:
        for key in changes:
            if names[key] and names[key] in swept:
                yield (
                    f"{variant}: the sweep replaces its value of {key}. To keep it, write sweep.{key}: [VALUE] in the"
                    " variant"
                )
    elif lost := [key for key in common if names[key] and names[key] not in swept]:
        yield (
            f"{variant}: its sweep replaces the common one, and so lacks the axes {', '.join(lost)}. To add an axis"
            f" instead, write sweep.{next(iter(axes))}: ... in the variant"
        )
