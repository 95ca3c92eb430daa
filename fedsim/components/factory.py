"""Builds objects from the sections of a scenario, including nested ones.

A component is a frozen dataclass: its fields are the scenario's keys, and their annotations (pydantic's constraints
included) the allowed values. It declares nested components by type:

    batch: Sampling | None = None                                    # a single kind
    optimiser: Annotated[SGD | Adam, Field(discriminator="kind")]    # several kinds; each has `kind: Literal["sgd"]`
    compress: Annotated[Compressor, Registered("compressor")]        # a name in the registry, or a custom class

Nothing else is necessary: fedsim and the JSON Schema report unknown keys and wrong types at every depth. If a class
raises an `InputError` or `ValueError` in `__post_init__`, it is reported with its key. To make `kind` optional in a
union, give the field `kind` of the default class a default value, and add to the annotation

    BeforeValidator(lambda section: {"kind": "sgd", **section} if isinstance(section, dict) else section)
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field, fields, is_dataclass, make_dataclass, replace
from functools import cache, lru_cache, partial
from inspect import signature
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, get_args, get_type_hints

from pydantic.fields import FieldInfo

from fedsim.components import registry
from fedsim.errors import InputError, Mistake, did_you_mean, quoted, refusal

if TYPE_CHECKING:
    from pydantic import GetCoreSchemaHandler, GetJsonSchemaHandler, TypeAdapter, ValidationError, ValidationInfo
    from pydantic_core import CoreSchema

Key = tuple[str, ...]
# Types of errors for a value that should be a list, a dictionary or a section.
NESTED = ("list_type", "dict_type", "dataclass_type", "model_attributes_type")
MISSING = "this key is missing"
FORMER = {  # hints for keys that earlier versions had
    "decay": "; use a schedule as step size instead: eta: {kind: inverse, from: 0.1, offset: 10, power: 0.5}",
    "tracker": "; it is called order: atc (was mixed), semi_atc (was pre_mix) or diging",
}


def build(section: str, spec: Any, base: Path = Path(), at: Key = ()) -> Any:
    """Build the component that `{kind: ..., its keys}` describes. Its kind alone is enough if all keys have defaults.

    Args:
        section: name of the section in the registry, such as "algorithm".
        spec: the description, or a component, which is returned unchanged.
        base: folder that contains the files of custom classes.
        at: path of the section in the scenario, for error messages (default: its name).

    Raises:
        InputError: contains all errors. Its attribute `mistakes` has the path of each key.
    """
    at = at or (section,)
    if is_dataclass(spec) and not isinstance(spec, type):
        return spec
    if isinstance(spec, list | tuple) and section in registry.LISTS:
        kind, key = registry.LISTS[section]
        spec = {"kind": kind, key: spec}
    if not isinstance(spec, Mapping | str):
        raise refusal([(at, f"got {quoted(spec)}. Write a section with keys")])
    values = {"kind": spec} if isinstance(spec, str) else dict(spec)
    kind = as_data(values.pop("kind", None))
    if _is_object(section, kind, base) and not values:
        return registry.find(section, str(kind), base)
    values |= _keys_of_alias(section, str(kind), values, at)
    return make(chosen(section, kind, base, at), values, base, at)


def _keys_of_alias(section: str, kind: str, given: Collection[str], at: Key) -> dict[str, Any]:
    """Return the keys that a kind sets if it is an alias. Raise an InputError if the user has `given` one of them."""
    description = registry.in_full(section, kind)
    if not description:
        return {}
    keys = registry.ALIASES[section][kind].keys
    reason = f"{kind} is {description}, which already sets this key"
    if repeated := [key for key in keys if key in given]:
        raise refusal([((*at, key), f"{reason}. Remove {key}") for key in repeated])
    return keys


def _is_object(section: str, kind: Any, base: Path) -> bool:
    """Return whether a kind stands for a finished component of a script, and not for a class."""
    if not str(kind).startswith(registry.OF_SCRIPT) or section not in registry.BASES:
        return False
    with suppress(InputError):
        value = registry.find(section, kind, base)
        return isinstance(value, registry.base_of(section)) and not isinstance(value, type)
    return False


def as_data(value: Any, mark: Callable[[Any], str] = lambda value: str(id(value))) -> Any:
    """Return a value as a file would have it. Functions and custom components get names (`registry.name_of`).

    Args:
        value: any value of a section.
        mark: returns a text that distinguishes an object from others.
    """
    if isinstance(value, Mapping):
        return {key: as_data(inner, mark) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [as_data(inner, mark) for inner in value]
    if isinstance(value, type) or not is_dataclass(value):
        return registry.name_of(value, mark(value)) if callable(value) else value
    # A custom component is referred to by its name. Other dataclasses are written as their keys.
    has_base = any(cls.__module__.startswith("fedsim.") for cls in type(value).__mro__)
    if not registry.comes_with_fedsim(value) and (has_base or callable(value)):
        return {"kind": registry.name_of(value, mark(value))}
    return _as_section(value, mark)


def _as_section(value: Any, mark: Callable[[Any], str]) -> dict[str, Any]:
    """Return the kind and the keys of a dataclass as plain data, without optional keys that are not set."""
    keys = {}
    if kind := vars(type(value)).get("kind"):
        keys["kind"] = kind
    for key, argument in zip(_keys(type(value)), _arguments(value), strict=True):
        given: Any = getattr(value, argument.name)
        if given is None and argument.default is None:
            continue
        is_array = given is not None and hasattr(given, "tolist")
        keys[key] = given.tolist() if is_array else as_data(given, mark)  # pyright: ignore[reportOptionalMemberAccess]
    return keys


def chosen(section: str, kind: Any, base: Path, at: Key = ()) -> Any:
    """Return the class of a kind. For a custom class, check that it can be used in this section.

    Raises:
        InputError: as `build`.
    """
    where = (*(at or (section,)), "kind")
    if not isinstance(kind, str):
        problem = MISSING if kind is None else f"got {quoted(kind)}. Use a name"
        raise refusal([(where, f"{problem}; known: {', '.join(registry.kinds(section))}")])
    try:
        cls = registry.find(section, kind, base)
    except InputError as error:
        raise refusal([(where, str(error).partition(": ")[2])]) from error.__cause__
    is_custom = ":" in kind
    if is_custom:
        reason = _unusable(cls, registry.base_of(section))
        if reason:
            raise refusal([(where, f"{kind} {reason}")])
    return cls


def _unusable(cls: Any, base: type) -> str:
    """Return the reason why a custom class cannot be used as a component, or an empty text."""
    if not isinstance(cls, type):
        return "is not a class"
    if not issubclass(cls, base):
        reason = f"is not derived from {base.__name__} ({base.__module__})"
        if abstract := ", ".join(sorted(getattr(base, "__abstractmethods__", ()))):
            reason += f". Derive your class from it, and define {abstract} (docs/guide/own-method.md)"
        return reason
    missing = sorted(getattr(cls, "__abstractmethods__", ()))
    if missing:
        return f"does not define {', '.join(missing)}"
    if base is not object and not is_dataclass(cls):
        return "is not a dataclass. Add @dataclass(frozen=True) before the class"
    return ""


def make(cls: type, values: Mapping[str, Any], base: Path = Path(), at: Key = ()) -> Any:
    """Return `cls(**values)` with its nested components. Every value is checked against its annotation.

    Raises:
        InputError: as `build`.
    """
    from pydantic import ValidationError

    # The values are wrapped in a list, because the adapter validates a tuple with one item.
    as_json = json.dumps([_with_whole_numbers(as_data(values))], default=str)
    try:  # For JSON, pydantic has a strict mode, which does not accept texts or truth values as numbers.
        component = adapter(cls).validate_json(as_json, context={"base": base})[0]
    except ValidationError as error:
        raise refusal(_mistakes(error, cls, json.loads(as_json), at)) from None
    # JSON only had the names of functions, so put the functions themselves back.
    for key, value in values.items():
        if callable(value) and isinstance(getattr(component, key, None), str):
            object.__setattr__(component, key, value)
    return component


def described_in(made: Any, at: Key = ()) -> dict[str, Any]:
    """Build the components and schedules that a Python object contains as dictionaries or lists. Return them by key.

    Raises:
        InputError: as `build`.
    """
    if not is_dataclass(made):
        return {}
    values = {argument.name: getattr(made, argument.name, None) for argument in fields(made)}
    return _completed_components(values, at) | _built_descriptions(made, values, at)


def _completed_components(values: Mapping[str, Any], at: Key) -> dict[str, Any]:
    """Return copies of those components among the values that contain descriptions, with these descriptions built."""
    completed = {}
    for name, value in values.items():
        is_component = is_dataclass(value) and not isinstance(value, type)
        if is_component and (built_parts := described_in(value, (*at, name))):
            # Components are frozen, so the built parts are set in a copy.
            completed[name] = copy(value)
            for key, part in built_parts.items():
                object.__setattr__(completed[name], key, part)
    return completed


def _built_descriptions(owner: Any, values: Mapping[str, Any], at: Key) -> dict[str, Any]:
    """Build those of an object's values that are dictionaries or lists, although their fields take components."""
    described = {name: value for name, value in values.items() if isinstance(value, dict) or _is_list_of_numbers(value)}
    hints = _hints_of(owner, described)
    to_build = {name: value for name, value in described.items() if _takes_components(hints.get(name))}
    if not to_build:
        return {}
    # A class with only these fields lets `make` check and build them.
    keys = make_dataclass("Keys", [(name, hints[name]) for name in to_build], frozen=True)
    return vars(make(keys, to_build, at=at))


def _is_list_of_numbers(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return bool(value) and all(isinstance(item, Real) for item in value)
    return getattr(value, "ndim", None) == 1


@lru_cache(maxsize=1024)
def _annotations(cls: type) -> dict[str, Any]:
    """Return the evaluated annotations of a class. Evaluating them takes longer than building a component."""
    return get_type_hints(cls, include_extras=True)


def _hints_of(made: Any, names: Collection[str]) -> dict[str, Any]:
    """Return the annotations of an object, if any are needed. A class in a function may use unknown names in them."""
    with suppress(NameError):
        return _annotations(type(made)) if names else {}
    return {}


def _takes_components(hint: Any) -> bool:
    """Return whether an annotation contains a dataclass, or the mark of registered components."""
    if isinstance(hint, Registered) or any(dataclasses_in(hint)):
        return True
    return any(map(_takes_components, get_args(hint)))


def with_keys(component: Any, changes: Mapping[str, Any], base: Path, at: Key) -> Any:
    """Return a copy of a Python object with other values of its dotted keys, which are checked as in a scenario.

    Raises:
        InputError: as `build`.
    """
    cls = type(component)
    if not is_dataclass(cls):
        raise refusal([(at, f"{cls.__name__} has no keys that a sweep can change. Sweep over a list of objects")])
    field_of_key = {key: argument.name for key, argument in zip(_keys(cls), _arguments(cls), strict=True)}
    values = {}
    for key in dict.fromkeys(dotted.partition(".")[0] for dotted in changes):
        if key not in field_of_key:
            message = f"unknown key{did_you_mean(key, field_of_key)}; known: {', '.join(field_of_key)}"
            raise refusal([((*at, key), message)])
        name = field_of_key[key]
        values[name] = _changed_field(component, name, key, changes, base, at)
    try:
        return replace(component, **values)
    except ValueError as error:
        raise refusal([(at, str(error))]) from error


def _changed_field(component: Any, name: str, key: str, changes: Mapping[str, Any], base: Path, at: Key) -> Any:
    """Return the field `name` of a component after the changes of its `key`, and of the dotted keys inside it."""
    # A class with only this field lets `make` check and build its value.
    holder = make_dataclass("Keys", [(name, _annotations(type(component))[name])], frozen=True)

    def built(description: Any) -> Any:
        return getattr(make(holder, {key: description}, base, at), name)

    value = built(changes[key]) if key in changes else getattr(component, name)
    prefix = f"{key}."
    inner_changes = {dotted.removeprefix(prefix): new for dotted, new in changes.items() if dotted.startswith(prefix)}
    if not inner_changes:
        return value
    needs_new_component = value is None or "kind" in inner_changes
    if needs_new_component:
        return built(inner_changes)
    return with_keys(value, inner_changes, base, (*at, key))


@cache
def keys_of(
    function: Callable[..., Any],
    taken: int,
    base: type = object,
    typed: bool = False,
    hidden: frozenset[str] = frozenset(),
) -> type:
    """Return a dataclass whose keys are the parameters of a function, or of a class that is not a component.

    Args:
        function: the function or class.
        taken: number of leading parameters that fedsim passes itself.
        base: a dataclass with additional keys.
        typed: whether to check values against the annotations. Custom functions may have types that files lack.
        hidden: names of parameters that are not keys.
    """
    wanted = list(signature(function, eval_str=typed).parameters.values())[taken:]
    keys = []
    for p in wanted:
        if p.name in hidden:
            continue
        if p.default is p.empty:
            default = field()
        else:
            default = field(default_factory=partial(copy, p.default))
        keys.append((p.name, p.annotation if typed else Any, default))
    return make_dataclass("Keys", keys, bases=(base,), frozen=True, kw_only=True)


def _with_whole_numbers(value: Any) -> Any:
    """Convert whole floats to integers, which are valid for both types. `1e3` can then be used as a size."""
    if isinstance(value, Mapping):
        return {key: _with_whole_numbers(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple | range):
        return [_with_whole_numbers(inner) for inner in value]
    if isinstance(value, float):
        if value.is_integer() and abs(value) < 2**53:
            return int(value)
        return value
    # Values of NumPy and torch become those of Python.
    if not hasattr(value, "tolist"):
        return value
    return _with_whole_numbers(value.tolist())


@cache
def adapter(cls: type) -> TypeAdapter[tuple[Any]]:
    """Return a validator for a dataclass and its nested dataclasses."""
    from pydantic import ConfigDict, TypeAdapter

    settings = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)
    return TypeAdapter(tuple[cls], config=settings)  # pyright: ignore[reportInvalidTypeForm]


def _mistakes(error: ValidationError, cls: type, given: Any, at: Key) -> list[Mistake]:
    """Return the errors of pydantic by key."""
    # The inner dictionaries serve as ordered sets of messages.
    texts_by_key: dict[Key, dict[str, None]] = {}
    for item in _closest([dict(item) for item in error.errors()], given):
        path = _path(given, item["loc"], item["type"] == "missing")
        if item["type"] == "value_error":  # raised by the component or by a nested one
            cause: Any = item["ctx"]["error"]  # pyright: ignore[reportTypedDictNotRequiredAccess]
            raised = [((), str(cause))]
            if isinstance(cause, InputError) and cause.mistakes:
                raised = cause.mistakes
        else:
            raised = [_described(item, path, cls)]
        for inner, text in raised:
            texts_by_key.setdefault((*at, *path, *inner), {})[text] = None
    return [(path, "; or ".join(texts)) for path, texts in texts_by_key.items()]


def _closest(items: list[dict[str, Any]], given: Any) -> list[dict[str, Any]]:
    """Return the relevant errors. If several types are allowed, these are the errors for the most similar type."""
    attempts = [_attempt_of(item, given) for item in items]
    # For each union and each of its types, the distance of the value: its worst mismatch, and its wrong keys.
    distances: dict[tuple[Any, ...], dict[Any, tuple[int, int]]] = {}
    for attempt in filter(None, attempts):
        by_member = distances.setdefault(attempt.union, {})
        mismatch, wrong_keys = by_member.get(attempt.member, (0, 0))
        by_member[attempt.member] = max(mismatch, attempt.mismatch), wrong_keys + attempt.is_wrong_key

    def is_closest(attempt: _Attempt) -> bool:
        by_member = distances[attempt.union]
        return by_member[attempt.member] == min(by_member.values())

    return [item for item, attempt in zip(items, attempts, strict=True) if attempt is None or is_closest(attempt)]


class _Attempt(NamedTuple):
    """An error of pydantic for one of the types of a union.

    Attributes:
        union: the location of the union.
        member: the type that was tried.
        mismatch: 0 if the value has this type, 1 if it is another plain value, and 2 if it has another structure.
        is_wrong_key: whether the error is a missing or an unknown key.
    """

    union: tuple[Any, ...]
    member: Any
    mismatch: int
    is_wrong_key: bool


def _attempt_of(item: dict[str, Any], given: Any) -> _Attempt | None:
    """Return which type of which union an error of pydantic concerns, or None if it lies in no union."""
    error_type = item["type"]
    loc = item["loc"][:-1] if error_type == "missing" else item["loc"]
    depth, value = _follow(given, loc)
    if depth == len(loc):
        return None
    # The first part of the location that is no key of the input names a type of a union.
    has_other_type = len(loc) == depth + 1 and error_type.endswith(("_type", "literal_error"))
    mismatch = 0
    if has_other_type:
        mismatch = 2 if error_type in NESTED or isinstance(value, dict | list) else 1
    is_wrong_key = error_type in ("missing", "unexpected_keyword_argument")
    return _Attempt(union=loc[:depth], member=loc[depth], mismatch=mismatch, is_wrong_key=is_wrong_key)


def _follow(value: Any, loc: Sequence[str | int]) -> tuple[int, Any]:
    """Follow a location into a nested value as far as it exists. Return the number of steps, and the value there."""
    depth = 0
    while depth < len(loc) and _holds(value, loc[depth]):
        value = value[loc[depth]]
        depth += 1
    return depth, value


def _holds(given: Any, part: str | int) -> bool:
    return (isinstance(given, Mapping) and part in given) or (isinstance(given, list) and isinstance(part, int))


def _path(given: Any, loc: Sequence[str | int], missing: bool) -> Key:
    """Return the keys of a location. pydantic's locations also contain the types that it has tried."""
    path = []
    existing = loc[:-1] if missing else loc
    for part in existing:
        if _holds(given, part):
            given = given[part]
            path.append(str(part))
    # The first part is the index in the list into which `make` has put the values.
    if not missing:
        return tuple(path[1:])
    return (*path[1:], str(loc[-1]))


def _described(item: dict[str, Any], path: Key, cls: type) -> Mistake:
    """Return the position of an error relative to `path`, and its message."""
    error_type = item["type"]
    value = item["input"]
    loc = item["loc"][1:]
    if error_type == "missing":
        return (), MISSING
    if error_type == "unexpected_keyword_argument":
        return (), _unknown_key_message(path[-1], loc, cls)
    if error_type.startswith("union_tag"):
        known = [kind for section_class in _dataclasses_at(cls, loc) for kind in kinds_of(section_class)]
        if error_type == "union_tag_not_found":
            return ("kind",), f"{MISSING}; known: {', '.join(known)}"
        tag = str(item["ctx"]["tag"])
        return ("kind",), f"{tag!r} is not known{did_you_mean(tag, known)}; known: {', '.join(known)}"
    if error_type in ("dataclass_type", "model_attributes_type"):
        example = _example_section(value, path, [*_dataclasses_at(cls, loc)])
        return (), f"got {quoted(value)}. Write a section with keys{example}"
    return (), _wrong_value_message(item)


def _unknown_key_message(key: str, loc: tuple[Any, ...], cls: type) -> str:
    """Return the message for a key that a section does not have, with a reason or the keys that it has."""
    if len(loc) == 1 and key in getattr(cls, "lacks", ()):
        return f"{getattr(cls, 'kind', cls.__name__)} has no such option, because {cls.lacks[key]}. Remove it"
    known = list(dict.fromkeys(name for one in _dataclasses_at(cls, loc[:-1]) for name in _keys(one)))
    hint = FORMER.get(key) or did_you_mean(key, known)
    return f"unknown key{hint}; known: {', '.join(known) or 'none'}"


def _example_section(given: Any, path: Key, classes: list[type]) -> str:
    """Return the end of a sentence that shows a section around a single value, or an empty string."""
    if path and isinstance(given, str) and any(map(kinds_of, classes)):
        return f", such as {path[-1]}: {{kind: {given}}}"
    keys = [key for one in classes for key in _keys(one)]
    if isinstance(given, int | float) and keys:
        return f", such as {path[-1]}: {{{keys[0]}: {given}}}"
    return ""


def _wrong_value_message(item: dict[str, Any]) -> str:
    """Return the message for a value of a wrong type, or outside its range."""
    given = item["input"]
    value = json.dumps(given) if isinstance(given, bool) else quoted(given)
    text = f"{item['msg'][0].lower()}{item['msg'][1:]} ({value} given)"
    if item["type"] == "literal_error":
        text += did_you_mean(str(given), re.findall(r"'([^']*)'", item["ctx"]["expected"]))
    looks_like_number = isinstance(given, str) and re.match(r"\s*[-+.]*\d", given)
    if looks_like_number and item["type"] in ("int_type", "float_type"):
        text += "; write it without quotes"
    return text


def _keys(cls: type) -> Iterator[str]:
    """Yield the keys of a dataclass with their names in scenarios."""
    hints = _annotations(cls)
    for argument in _arguments(cls):
        marks = [part for part in get_args(hints[argument.name]) if isinstance(part, FieldInfo)]
        aliases = [mark.alias for mark in marks if mark.alias]
        yield from aliases or [argument.name]


def _arguments(dataclass_or_object: Any) -> list[Any]:
    """Return the fields that the constructor of a dataclass takes."""
    return [one for one in fields(dataclass_or_object) if one.init]


def _dataclasses_at(cls: type, loc: Sequence[str | int]) -> list[type]:
    """Return the dataclasses to which the last key of a location may refer."""
    classes = [cls]
    for part in loc:
        hints = [_annotations(candidate).get(str(part)) for candidate in classes]
        inner = [inner_class for hint in hints for inner_class in dataclasses_in(hint)]
        # In a union, the location also has the name or the kind of the member.
        members = [candidate for candidate in classes if part in (candidate.__name__, *kinds_of(candidate))]
        classes = inner or members or classes
    return classes


def dataclasses_in(hint: Any) -> Iterator[type]:
    """Yield the dataclasses in an annotation."""
    if isinstance(hint, type) and is_dataclass(hint):
        yield hint
    for part in get_args(getattr(hint, "__value__", hint)):  # `__value__` is the definition of a type alias
        yield from dataclasses_in(part)


def kinds_of(cls: type) -> tuple[str, ...]:
    """Return the kinds of a dataclass in a union, which its field `kind` lists."""
    kinds = get_args(get_type_hints(cls).get("kind"))
    # The field may also accept the name of a custom function.
    return tuple(kind for part in kinds for kind in (get_args(part) or [part]) if isinstance(kind, str))


@dataclass(frozen=True)
class Registered:
    """Marks a key that accepts any registered or custom component: `Annotated[Base, Registered(section)]`.

    In Python, you can also pass an object of the class.
    """

    section: str

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        """Tell pydantic to build the component with the factory."""
        from pydantic_core.core_schema import with_info_plain_validator_function

        return with_info_plain_validator_function(self._made)

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        """Return the name of the section, which `fedsim.scenario.schema` replaces by its definition."""
        return {"registered": self.section}

    def _made(self, value: Any, info: ValidationInfo) -> Any:
        """Build the component that a value describes. This is pydantic's validator of the key."""
        try:
            return build(self.section, value, (info.context or {}).get("base", Path()))
        except InputError as error:  # pydantic adds the path of this key.
            raise refusal([(path[1:], text) for path, text in error.mistakes]) from error.__cause__
