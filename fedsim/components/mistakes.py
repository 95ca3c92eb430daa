"""Translates pydantic's errors into messages about the keys that the user wrote.

pydantic checks a section inside a list of one item. The location of an error therefore starts with the index 0, and
continues with keys and with the names of the types that pydantic has tried: `(0, "optimiser", "adam", "step")`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fedsim.components.declared_keys import annotations_of, dataclasses_in, fields_by_key, kinds_of
from fedsim.components.parse import is_number
from fedsim.errors import Coded, InputError, Mistake, code_of, did_you_mean, quoted

if TYPE_CHECKING:
    from pydantic import ValidationError

Key = tuple[str, ...]
MISSING = Coded("this key is missing", "missing")
HINT_BY_OBSOLETE_KEY = {
    "decay": "; use a schedule as step size instead: eta: {kind: inverse, from: 0.1, offset: 10, power: 0.5}",
    "tracker": "; it is called order: atc (was mixed), semi_atc (was pre_mix) or diging",
}
HINT_ON_OFFSETS = (
    "; add the offset as a column, such as log_years for the logarithm of an exposure, and fix its coefficient with"
    " problem.composite: {kind: by_column, low: {log_years: 1}, high: {log_years: 1}}"
)
# Types of errors for a value that should be a section, and for one that should be any collection.
_EXPECTS_SECTION = ("dataclass_type", "model_attributes_type")
_EXPECTS_COLLECTION = ("list_type", "dict_type", *_EXPECTS_SECTION)
_PATTERNS_OF_CUSTOM_CODE = (".+:.+", r".:[A-Za-z_]\w*$")
# How badly a value fits a type, from best to worst. A text in place of a number is a smaller mistake than a list.
_SAME_TYPE, _OTHER_SCALAR_TYPE, _OTHER_STRUCTURE = range(3)


def mistakes_in(error: ValidationError, cls: type, given: Any, at: Key) -> list[Mistake]:
    """Return one `(path, message)` for each wrong key.

    Args:
        error: the errors of pydantic.
        cls: the dataclass that the section should have become.
        given: the input of pydantic, which is the section in a list.
        at: path of the section in the scenario.
    """
    texts_by_path: dict[Key, list[str]] = {}
    for item in _errors_of_closest_types(error.errors(), given):
        path = _key_path(item, given)
        for inner_keys, text in _translated(item, path, cls, at):
            texts = texts_by_path.setdefault((*at, *path, *inner_keys), [])
            if text not in texts:
                texts.append(text)
    # A key that allows several types may have a message for each of them.
    return [(path, Coded("; or ".join(texts), code_of(texts[0]))) for path, texts in texts_by_path.items()]


def _errors_of_closest_types(items: Sequence[Mapping[str, Any]], given: Any) -> list[Mapping[str, Any]]:
    """Drop the errors that concern a type which the user probably did not mean.

    For a union such as `float | Schedule`, pydantic reports errors for every member. The distance of the input from a
    member is its worst mismatch of types, and then its number of missing or unknown keys. The closest members remain.
    """
    distances: dict[tuple[Any, ...], dict[Any, tuple[int, int]]] = {}  # by the location of a union, and by member
    attempts = []  # for each error, the distances of its union and its member; None outside of unions
    for item in items:
        # The first part of the location that the input lacks is the name of a member.
        location = _location(item)
        value, n_keys = given, 0
        while n_keys < len(location) and _has_entry(value, location[n_keys]):
            value = value[location[n_keys]]
            n_keys += 1
        if n_keys == len(location):
            attempts.append(None)
            continue
        member, *keys_inside_member = location[n_keys:]

        is_other_type = item["type"].endswith(("_type", "literal_error")) or _expects_custom_code(item)
        if keys_inside_member or not is_other_type:
            mismatch = _SAME_TYPE
        elif item["type"] in _EXPECTS_COLLECTION or isinstance(value, dict | list):
            mismatch = _OTHER_STRUCTURE
        else:
            mismatch = _OTHER_SCALAR_TYPE
        is_wrong_key = item["type"] in ("missing", "unexpected_keyword_argument")

        by_member = distances.setdefault(location[:n_keys], {})
        worst_mismatch, n_wrong_keys = by_member.get(member, (_SAME_TYPE, 0))
        by_member[member] = max(worst_mismatch, mismatch), n_wrong_keys + is_wrong_key
        attempts.append((by_member, member))

    closest = []
    for item, attempt in zip(items, attempts, strict=True):
        if attempt is not None:
            by_member, member = attempt
            if by_member[member] > min(by_member.values()):
                continue
        closest.append(item)
    return closest


def _expects_custom_code(item: Mapping[str, Any]) -> bool:
    return item["type"] == "string_pattern_mismatch" and item["ctx"]["pattern"] in _PATTERNS_OF_CUSTOM_CODE


def _key_path(item: Mapping[str, Any], given: Any) -> Key:
    """Return the keys of an error as the user wrote them: the location `(0, "eta", "float")` becomes `("eta",)`."""
    keys = []
    value = given
    for part in _location(item):
        if _has_entry(value, part):
            value = value[part]
            keys.append(str(part))
    if item["type"] == "missing":
        keys.append(str(item["loc"][-1]))
    return tuple(keys[1:])


def _location(item: Mapping[str, Any]) -> tuple[Any, ...]:
    """Return the location of an error without a missing key, so that all parts which the input lacks are types."""
    return item["loc"][:-1] if item["type"] == "missing" else item["loc"]


def _has_entry(given: Any, part: str | int) -> bool:
    return (isinstance(given, Mapping) and part in given) or (isinstance(given, list) and isinstance(part, int))


def _translated(item: Mapping[str, Any], path: Key, cls: type, at: Key) -> Sequence[Mistake]:
    """Return the messages for one error at the key `path` of `cls`, each with the inner keys that continue `path`."""
    error_type, value, location = item["type"], item["input"], item["loc"][1:]
    if error_type == "value_error":  # The component itself has raised it.
        cause = item["ctx"]["error"]
        return cause.mistakes if isinstance(cause, InputError) and cause.mistakes else [((), str(cause))]
    if error_type.startswith("union_tag"):
        known = [kind for section in _dataclasses_at(cls, location) for kind in kinds_of(section)]
        if error_type == "union_tag_not_found":
            complaint = MISSING
        else:
            kind = str(item["ctx"]["tag"])
            complaint = f"{kind!r} is not known{did_you_mean(kind, known)}"
        return [(("kind",), Coded(f"{complaint}; known: {', '.join(known)}", code_of(complaint)))]

    if error_type == "missing":
        text = MISSING
    elif error_type == "unexpected_keyword_argument":
        text = _unknown_key(path[-1], location, cls, at)
    elif error_type in _EXPECTS_SECTION:
        example = _example_section(value, path, _dataclasses_at(cls, location))
        text = f"got {quoted(value)}. Write a section with keys{example}"
    else:
        text = _wrong_value(item)
    return [((), text)]


def _unknown_key(key: str, location: tuple[Any, ...], cls: type, at: Key) -> str:
    # In `lacks`, a class explains why it does not have some options of similar methods.
    if len(location) == 1 and key in getattr(cls, "lacks", ()):
        return f"{getattr(cls, 'kind', cls.__name__)} has no such option, because {cls.lacks[key]}. Remove it"
    sections = _dataclasses_at(cls, location[:-1])
    known = list(dict.fromkeys(name for section in sections for name in fields_by_key(section)))
    hint = HINT_BY_OBSOLETE_KEY.get(key) or did_you_mean(key, known)
    if key in ("offset", "exposure") and (at[:1] == ("problem",) or "bias" in known):
        hint = HINT_ON_OFFSETS
    return Coded(f"unknown key{hint}; known: {', '.join(known) or 'none'}", "unknown key")


def _example_section(value: Any, path: Key, classes: list[type]) -> str:
    """Return a hint like ", such as batch: {size: 32}" for a single value in place of a section, or an empty text.

    A text is suggested as the kind, and a number as the value of the first key.
    """
    if path and isinstance(value, str) and any(map(kinds_of, classes)):
        return f", such as {path[-1]}: {{kind: {value}}}"
    keys = [key for cls in classes for key in fields_by_key(cls)]
    if isinstance(value, int | float) and keys:
        return f", such as {path[-1]}: {{{keys[0]}: {value}}}"
    return ""


def _wrong_value(item: Mapping[str, Any]) -> str:
    """Return the message for a value of a wrong type, or outside its range."""
    value, message = item["input"], item["msg"]
    if _expects_custom_code(item):
        message = "input should name custom code, as in file.py:function"
    shown = json.dumps(value) if isinstance(value, bool) else quoted(value)
    text = f"{message[0].lower()}{message[1:]} ({shown} given)"
    if item["type"] == "literal_error":
        allowed_values = re.findall(r"'([^']*)'", item["ctx"]["expected"])  # from a text like "'a', 'b' or 'c'"
        text += did_you_mean(str(value), allowed_values)
    looks_like_number = isinstance(value, str) and re.match(r"\s*[-+.]*\d", value)
    if looks_like_number and item["type"] in ("int_type", "float_type"):
        text += _advice_on_number(str(value))
    return text


def _advice_on_number(text: str) -> str:
    """Return advice for a text in place of a number. Scenarios keep `1_000` as text, since it may be a name."""
    if is_number(text.strip()):
        return "; write it without quotes"
    if is_number(digits := text.replace("_", "")):
        return f"; write it as {digits}"
    return "; write a plain number, such as 1000, 0.5 or 1e-3"


def _dataclasses_at(cls: type, location: Sequence[str | int]) -> list[type]:
    """Return the dataclasses that are allowed at a location, starting from `cls`.

    A field's name, such as "optimiser", leads to the dataclasses in its annotation. A kind or a class name, such as
    "adam", selects among the current ones. Other parts, such as list indices, change nothing.
    """
    classes = [cls]
    for part in location:
        hints = [annotations_of(candidate).get(str(part)) for candidate in classes]
        of_field = [inner for hint in hints for inner in dataclasses_in(hint)]
        named = [candidate for candidate in classes if part in (candidate.__name__, *kinds_of(candidate))]
        classes = of_field or named or classes
    return classes
