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

    Other objects in the algorithm, such as its problem, are left out. The key "_changing" has the value of each
    scheduled parameter in every round, unless the run has more than `ROUNDS` rounds.
    """
    plain = _plain(algorithm) if is_dataclass(algorithm) else {}
    schedules = algorithm._changing
    rounds = algorithm._rounds_planned
    if schedules and rounds <= ROUNDS:
        plain["_changing"] = {}
        for name, schedule in schedules.items():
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

    An update of fedsim may have changed defaults or formulas since then. The parameters include the values of schedules
    in every round (key "_changing"), and the noise multipliers of a private run.
    """
    recorded = compute_on_root(lambda: _started(folder), prepared.layout.transport)
    if not recorded:
        return prepared, Started()
    section = prepared.scenario.algorithm or {}
    # Old defaults only apply to keys that the scenario does not set. Recorded parameters take precedence.
    old_defaults = {name: value for name, value in recorded["defaults"].items() if name not in section}
    # The round trip through JSON turns texts such as "inf" back into numbers.
    parameters = {**old_defaults, **from_json(to_json(recorded["parameters"]))}
    algorithm = prepared.algorithm
    if parameters and is_dataclass(algorithm):
        algorithm = _with_schedule(_restored(algorithm, parameters), parameters.get("_changing", {}))
    setting = prepared.setting
    multipliers = recorded["multipliers"]
    if setting.privacy is not None and multipliers:
        setting = replace(setting, privacy=replace(setting.privacy, multipliers=multipliers))
    restored = replace(prepared, algorithm=algorithm, setting=setting)
    return restored, Started(recorded["version"], tuple(recorded["notes"]))


def _started(folder: Path) -> dict[str, Any]:
    """Return the recorded facts about the start of a run, or an empty dictionary if it has not started.

    Parameters come from the newest checkpoint, or else from `run.json`. Version 0.1.0 recorded none, so its runs get
    the defaults of that version. "multipliers" are the noise multipliers of a private run.
    """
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
    """Convert a value to data for JSON, or return the marker `_OBJECT` if that is impossible.

    A dataclass becomes a dictionary of its fields, with the name of its class under the key `CLASS`. A field is left
    out if it is not set, or contains anything that cannot be converted.
    """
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


def _restored_list(present: Any, saved: list[Any]) -> Any:
    """Convert a saved list to the type of the present value, which may be a tuple or a named tuple."""
    has_same_length = isinstance(present, list | tuple) and len(present) == len(saved)
    present_items: Sequence[Any] = present if has_same_length else [None] * len(saved)
    values = [_restored(item, saved_item) for item, saved_item in zip(present_items, saved, strict=True)]
    if not isinstance(present, tuple):
        return values
    return type(present)(*values) if hasattr(present, "_fields") else tuple(values)


def _restored(present: Any, saved: Any) -> Any:
    """Convert a saved value to the type of the present one. An object that was not saved stays unchanged.

    A saved dataclass is a dictionary with the name of its class under the key `CLASS`. If the present value is a
    dataclass, it gets the saved fields. If it is none, an empty object of the saved class is created and gets them.
    Other lists and dictionaries are converted item by item.
    """
    if isinstance(saved, Mapping) and is_dataclass(present) and not isinstance(present, type):
        present = _instance_of_saved_class(present, saved.get(CLASS))
        names = {field.name for field in fields(present)} & saved.keys()
        return with_fields(present, **{name: _restored(getattr(present, name, None), saved[name]) for name in names})
    if isinstance(saved, Mapping) and CLASS in saved:
        fresh = _instance_of_saved_class(None, saved[CLASS])
        return present if fresh is None else _restored(fresh, saved)
    if isinstance(saved, list):
        return _restored_list(present, saved)
    if isinstance(saved, Mapping):
        return _restored_dict(present, saved)
    return saved


def _restored_dict(present: Any, saved: Mapping[str, Any]) -> dict[Any, Any]:
    """Convert the keys and values of a saved dictionary to the types of those in the current one."""
    # JSON turns every key into text, so take the keys of the current dictionary.
    current = {}
    if isinstance(present, Mapping):
        current = {str(key): (key, value) for key, value in present.items()}
    restored = {}
    for name, value in saved.items():
        key, current_value = current.get(name, (name, None))
        restored[key] = _restored(current_value, value)
    return restored


def _instance_of_saved_class(present: Any, name: str | None) -> Any:
    """Return an empty instance of the dataclass `name` ("module:Class") if `present` has another class.

    The classes differ if an update of fedsim has changed a default. `present` is returned if they agree, or if the
    named class is not available. Only classes of fedsim are imported, because a folder must not decide which code runs.
    """
    is_unchanged = name == f"{type(present).__module__}:{type(present).__qualname__}"
    if name is None or is_unchanged or not name.startswith("fedsim."):
        return present
    module, _, qualified = name.partition(":")
    try:
        cls = getattr(import_module(module), qualified)
    except (ImportError, AttributeError):
        return present
    if isinstance(cls, type) and is_dataclass(cls):
        return object.__new__(cls)
    return present


def _with_schedule(algorithm: Any, saved: Mapping[str, Any]) -> Any:
    """Return the algorithm with the saved step sizes of every round.

    `algorithm._changing` has a schedule for each parameter that varies, which is a function of the round.
    """
    if not saved:
        return algorithm
    schedules = {name: _saved_schedule(values, algorithm._changing.get(name)) for name, values in saved.items()}
    return algorithm.derived(_changing=schedules)


def _saved_schedule(values: Sequence[Any], present_schedule: Any) -> Any:
    """Return a function of the round that gives its saved value. The last value holds for all later rounds.

    `present_schedule` is the function that this version would use, or None. It only provides the type of the values.
    """

    def in_round(k: int) -> Any:
        present = present_schedule(k) if present_schedule else None
        return _restored(present, values[min(k, len(values) - 1)])

    return in_round
