"""Lists the custom code of a scenario, in whichever form a user has passed it.

A section is plain data, plain data with objects in it, or an object. Its code is a text such as `file.py:name`, or a
function, class or object. The keys of sweeps, restarts and `resume` all read `code_in`.

A stored scenario has a name with a hash in place of each object. This hash is no setting: a resumed run gives the
stored name to the object that the script passes for the same key, and compares the objects by other means.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any

from fedsim.components import registry
from fedsim.errors import InputError
from fedsim.scenario.learning_rate import resolve_lr_key
from fedsim.scenario.provided_objects import NamedObjects, Provided, is_network
from fedsim.system.authors import is_of_fedsim

CODE = re.compile(r"(?P<module>.+\.py|\w+(\.\w+)*):[\w.]+")  # the name of a class or function
INLINE_DATA_LENGTH = 100  # A list with at least this many entries is taken for data.
PASS_THE_ORIGINAL = "Pass the original section, and the changes of any variants in `variants`, or start a new run"
_HASH = re.compile(rf"({re.escape(registry.OF_SCRIPT)}[^\s\"]*?)_[0-9a-f]{{8,}}(_\d+)?\b")


def code_in(sections: Any) -> dict[str, str | Provided]:
    """Return by dotted key the texts that name code, and the Python objects. Records and graphs are no code."""
    return {
        key: part
        for key, part in _parts(sections)
        if isinstance(part, Provided)
        or (isinstance(part, str) and (CODE.fullmatch(part) or registry.names_object(part)))
    }


def plain_keys_in(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Return by dotted key the numbers, texts and short lists that fedsim reads from sections of any form."""
    return {
        key: part
        for key, part in _parts(sections)
        if isinstance(part, str | int | float) or (isinstance(part, list) and len(part) < INLINE_DATA_LENGTH)
    }


def names_in(sections: Mapping[str, Any]) -> dict[str, str]:
    """Return by dotted key the names that stand for a script's objects."""
    return {
        key: part for key, part in code_in(sections).items() if isinstance(part, str) and registry.names_object(part)
    }


def _parts(given: Any, key: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each plain value and each object, with its key. The key `x.kind` counts as its short form `x`."""
    value = given.value if isinstance(given, Provided) else given
    inner: Mapping[Any, Any] = {}
    if value is None or isinstance(value, str | int | float):
        yield key, value
    elif isinstance(value, Mapping):
        inner = value
    elif isinstance(value, list | tuple):
        if isinstance(given, Provided):  # arrays
            return
        if len(value) < INLINE_DATA_LENGTH and not all(isinstance(entry, int | float) for entry in value):
            inner = dict(enumerate(value))
        else:
            yield key, list(value)
    elif key != "topology":
        yield key, given if isinstance(given, Provided) else Provided(value)
        inner = _keys_of_object(value, key)
    for name, part in (*inner.items(), *(given.changes.items() if isinstance(given, Provided) else ())):
        yield from _parts(part, key if name == "kind" else f"{key}.{name}".lstrip("."))


def _keys_of_object(value: Any, key: str) -> Mapping[str, Any]:
    """Return the keys that fedsim reads from a network, a method or one of its own components."""
    if is_network(value):
        return value._settings()
    if is_dataclass(value) and not isinstance(value, type) and (is_of_fedsim(type(value)) or key == "algorithm"):
        return {member.name: getattr(value, member.name, None) for member in fields(value) if member.init}
    return {}


# The names of objects in stored scenarios


def without_hashes(text: str) -> str:
    """Return a text in which the names of objects lack their hashes."""
    return _HASH.sub(r"\1", text)


def with_stored_names(value: Any, stored: Any) -> Any:
    """Return sections with the `stored` name of each object whose name only differs from it in the hash."""
    if isinstance(value, Mapping) and isinstance(stored, Mapping):
        return {key: with_stored_names(inner, stored.get(key)) for key, inner in value.items()}
    if not (registry.names_object(value) and registry.names_object(stored)):
        return value
    has_title = stored.startswith(registry.OF_SCRIPT)
    return value if has_title and without_hashes(str(value)) != without_hashes(stored) else stored


def give_stored_names(sections: Mapping[str, Any], stored: Mapping[str, Any]) -> None:
    """Let each name in the `stored` sections stand for the object that has the same key in these `sections`."""
    names = names_in(sections)
    for key, stored_name in names_in(stored).items():
        if key in names:
            registry.SCRIPT_OBJECTS[stored_name] = registry.SCRIPT_OBJECTS[names[key]]


def hand_back(passed: Mapping[str, Any], stored: Mapping[str, Any], base: Path) -> None:
    """Give the objects in the sections or dotted keys that a script has `passed` their `stored` names.

    Raises:
        InputError: one of the passed values is another one than the stored run has.
    """
    before = dict(_parts(stored))
    values = dict(_parts(NamedObjects().with_names(passed)))
    for written_key, value in values.items():
        key = resolve_lr_key(written_key, stored.get("algorithm"), base) or written_key
        first = before.get(key)
        is_completed = key not in before and any(other.startswith(f"{key}.") for other in before)
        if value is not None and not is_completed and with_stored_names(value, first) != first:
            difference = without_hashes(f"got {value!r}, but the run started with {first!r}")
            raise InputError(f"{written_key}: {difference.replace(registry.OF_SCRIPT, '')}. {PASS_THE_ORIGINAL}")
    give_stored_names(values, stored)
