"""Records all parameters with which a run started, so that a later version of fedsim can resume it with them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.api.frozen import with_fields
from fedsim.components.parse import read_yaml
from fedsim.parallel.collectives import compute_on_root
from fedsim.results.folder import RUN, SCENARIO, RunFolder, from_json, to_json
from fedsim.results.versions import has_started, notes_on_continuation, version_of
from fedsim.runtime.first_defaults import first_defaults

if TYPE_CHECKING:
    from fedsim.api.algorithm import Algorithm
    from fedsim.runtime.prepared import Prepared

CLASS = "class"
# Step sizes of more rounds are not recorded one by one. They follow from the scenario.
ROUNDS = 10_000


def parameters_of(algorithm: Algorithm) -> dict[str, Any]:
    """Return all parameters of a resolved algorithm, derived ones included, as plain values for `run.json`.

    Other objects in the algorithm, such as its problem, are left out.
    """
    # The values of a schedule are stored for every round, unless there are too many.
    plain = _plain(algorithm) if is_dataclass(algorithm) else {}
    changing = algorithm._changing
    rounds = algorithm._rounds_planned
    if changing and rounds <= ROUNDS:
        plain["_changing"] = {}
        for name, schedule in changing.items():
            plain["_changing"][name] = [_plain(schedule(k)) for k in range(rounds)]
    return plain


@dataclass(frozen=True)
class Started:
    """The start of a run that is resumed.

    Attributes:
        version: version of fedsim that started the run, or None if it has not started yet.
        notes: notes for the results, if this is another version.
    """

    version: str | None = None
    notes: tuple[str, ...] = ()


def as_started(prepared: Prepared, folder: Path) -> tuple[Prepared, Started]:
    """Return a run with the parameters that it was started with, and facts about its start.

    An update of fedsim may have changed defaults or formulas since then.
    """
    recorded = compute_on_root(lambda: _started(folder), prepared.layout.transport)
    if not recorded:
        return prepared, Started()
    section = prepared.scenario.algorithm or {}
    # Old defaults only apply to keys that the scenario does not set. Recorded parameters take precedence.
    old_defaults = {name: value for name, value in recorded["defaults"].items() if name not in section}
    saved = {**old_defaults, **from_json(to_json(recorded["parameters"]))}
    algorithm = prepared.algorithm
    if saved and is_dataclass(algorithm):
        algorithm = _with_schedule(_restored(algorithm, saved), saved.get("_changing", {}))
    setting = prepared.setting
    multipliers = recorded["multipliers"]
    if setting.privacy is not None and multipliers:
        setting = replace(setting, privacy=replace(setting.privacy, multipliers=multipliers))
    return replace(prepared, algorithm=algorithm, setting=setting), Started(
        recorded["version"], tuple(recorded["notes"])
    )


def _started(folder: Path) -> dict[str, Any]:
    """Return the recorded facts about the start of a run, or an empty dictionary if it has not started."""
    if not (folder / RUN).exists():
        return {}
    files = RunFolder(folder)
    facts = files.read_run()
    if not has_started(facts):
        return {}
    checkpoint = next(iter(files.checkpoints()), {})
    version = version_of(facts)
    return {
        "version": version,
        "notes": notes_on_continuation(facts),
        "parameters": checkpoint.get("parameters") or facts.get("parameters", {}),
        "defaults": first_defaults(read_yaml(folder / SCENARIO)[0], facts) if version == "0.1.0" else {},
        "multipliers": facts.get("privacy", {}).get("multipliers"),
    }


def _plain(value: Any) -> Any:
    """Convert a value to plain data. A dataclass becomes a dictionary with its class, without other objects."""
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, Mapping):
        return {str(key): _plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(inner) for inner in value]
    if not is_dataclass(value) or isinstance(value, type):
        return _OBJECT
    parts = {field.name: _plain(getattr(value, field.name, _OBJECT)) for field in fields(value)}
    return {
        CLASS: f"{type(value).__module__}:{type(value).__qualname__}",
        **{name: part for name, part in parts.items() if not _has_object(part)},
    }


_OBJECT = object()


def _has_object(plain: Any) -> bool:
    """Return whether a result of `_plain` contains an object that it could not convert."""
    if isinstance(plain, Mapping):
        inner = plain.values()
    elif isinstance(plain, list):
        inner = plain
    else:
        inner = ()
    return plain is _OBJECT or any(map(_has_object, inner))


def _restored_list(now: Any, saved: list[Any]) -> Any:
    """Convert a saved list to the type of the current value, which may be a tuple or a named tuple."""
    has_same_length = isinstance(now, list | tuple) and len(now) == len(saved)
    before: Sequence[Any] = now if has_same_length else [None] * len(saved)
    values = [_restored(current, value) for current, value in zip(before, saved, strict=True)]
    if not isinstance(now, tuple):
        return values
    return type(now)(*values) if hasattr(now, "_fields") else tuple(values)


def _restored(now: Any, saved: Any) -> Any:
    """Convert a saved value to the type of the current one. An object that was not saved stays unchanged."""
    if isinstance(saved, Mapping) and is_dataclass(now) and not isinstance(now, type):
        now = _of_class(now, saved.get(CLASS))
        names = {field.name for field in fields(now)} & saved.keys()
        return with_fields(now, **{name: _restored(getattr(now, name, None), saved[name]) for name in names})
    if isinstance(saved, Mapping) and CLASS in saved:
        fresh = _of_class(None, saved[CLASS])
        return now if fresh is None else _restored(fresh, saved)
    if isinstance(saved, list):
        return _restored_list(now, saved)
    if isinstance(saved, Mapping):
        return _restored_dict(now, saved)
    return saved


def _restored_dict(now: Any, saved: Mapping[str, Any]) -> dict[Any, Any]:
    """Convert the keys and values of a saved dictionary to the types of those in the current one."""
    # JSON turns every key into text, so take the keys of the current dictionary.
    current = {}
    if isinstance(now, Mapping):
        current = {str(key): (key, value) for key, value in now.items()}
    restored = {}
    for name, value in saved.items():
        key, current_value = current.get(name, (name, None))
        restored[key] = _restored(current_value, value)
    return restored


def _of_class(now: Any, name: str | None) -> Any:
    """Return `now`, or an empty object of the saved class if a default has changed its class since then.

    Only classes of fedsim are imported, because a folder must not decide which code runs.
    """
    is_unchanged = name == f"{type(now).__module__}:{type(now).__qualname__}"
    if name is None or is_unchanged or not name.startswith("fedsim."):
        return now
    module, _, qualified = name.partition(":")
    try:
        cls = getattr(import_module(module), qualified)
    except (ImportError, AttributeError):
        return now
    if isinstance(cls, type) and is_dataclass(cls):
        return object.__new__(cls)
    return now


def _with_schedule(algorithm: Any, saved: Mapping[str, Any]) -> Any:
    """Return the algorithm with the saved step sizes of every round."""
    if not saved:
        return algorithm

    def table(name: str, values: Sequence[Any]) -> Any:
        fresh = algorithm._changing.get(name)

        def in_round(k: int) -> Any:
            # The current value only provides the type. The last saved value holds for all later rounds.
            current = fresh(k) if fresh else None
            return _restored(current, values[min(k, len(values) - 1)])

        return in_round

    return algorithm.derived(_changing={name: table(name, values) for name, values in saved.items()})
