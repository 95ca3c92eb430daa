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
COLLECTION_ERROR_TYPES = ("list_type", "dict_type", "dataclass_type", "model_attributes_type")
MISSING = "this key is missing"
HINT_BY_OBSOLETE_KEY = {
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
    values = _as_keys(section, spec, at)
    # The kind is usually a name. If a script gives a class or an object instead, `as_data` returns a name for it.
    kind = as_data(values.pop("kind", None))
    if _names_built_component(section, kind, base) and not values:
        return registry.find(section, str(kind), base)  # the script's own object
    # An alias sets some keys itself. For example, `dgd` means `decentralized_sgd` with `order: mix_first`.
    values |= _keys_of_alias(section, str(kind), values, at)
    component_class = class_of_kind(section, kind, base, at)
    return make(component_class, values, base, at)


def _as_keys(section: str, spec: Any, at: Key) -> dict[str, Any]:
    """Return a component's description as a new dictionary. A text is short for `{kind: text}`.

    Some sections also accept a list. For example, `partition: [...]` is short for `{kind: listed, records: [...]}`.
    """
    if isinstance(spec, list | tuple) and section in registry.LISTS:
        kind, key = registry.LISTS[section]
        return {"kind": kind, key: spec}
    if isinstance(spec, str):
        return {"kind": spec}
    if isinstance(spec, Mapping):
        return dict(spec)
    raise refusal([(at, f"got {quoted(spec)}. Write a section with keys")])


def _keys_of_alias(section: str, kind: str, given: Collection[str], at: Key) -> dict[str, Any]:
    """Return the keys that a kind sets if it is an alias. Raise an InputError if the user has `given` one of them."""
    description = registry.describe_alias(section, kind)
    if not description:
        return {}
    keys = registry.ALIASES[section][kind].keys
    reason = f"{kind} is {description}, which already sets this key"
    if repeated := [key for key in keys if key in given]:
        raise refusal([((*at, key), f"{reason}. Remove {key}") for key in repeated])
    return keys


def _names_built_component(section: str, kind: Any, scenario_folder: Path) -> bool:
    """Return whether `kind` is the registry's name for a component that the user's Python script has already built.

    This is true if the script has passed the object `MyCompressor()`, and false for the class `MyCompressor`.
    """
    comes_from_script = str(kind).startswith(registry.OF_SCRIPT)
    # Without a base class for the section, a component cannot be told from other objects.
    has_base_class = section in registry.BASES
    if comes_from_script and has_base_class:
        with suppress(InputError):
            passed_by_script = registry.find(section, kind, scenario_folder)
            return _is_object_of(passed_by_script, registry.base_of(section))
    return False


def _is_object_of(value: Any, base_class: type) -> bool:
    """Return whether a value is an instance of `base_class`, and is no class itself.

    The second condition matters for the base class `Callable`, because classes are callable too.
    """
    return isinstance(value, base_class) and not isinstance(value, type)


def as_data(value: Any, mark: Callable[[Any], str] = lambda value: str(id(value))) -> Any:
    """Convert a value to the dictionaries, lists and scalars that a scenario file could contain.

    Functions, classes and custom components are replaced by generated names, under which the registry finds them again.

    Args:
        value: any value of a section.
        mark: returns the suffix of an object's generated name, which keeps the names of different objects apart.
    """
    if isinstance(value, Mapping):
        return {key: as_data(inner, mark) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [as_data(inner, mark) for inner in value]
    if is_dataclass(value) and not isinstance(value, type):
        if _is_custom_component(value):
            return {"kind": registry.register_script_object(value, mark(value))}
        return _as_section(value, mark)
    if callable(value):  # a function, a class or another callable object
        return registry.register_script_object(value, mark(value))
    return value


def _is_custom_component(value: Any) -> bool:
    """Return whether a dataclass object is a user's component, which extends a class of fedsim or can be called.

    The user's other dataclasses only hold settings.
    """
    extends_fedsim = any(cls.__module__.startswith("fedsim.") for cls in type(value).__mro__)
    return not registry.comes_with_fedsim(value) and (extends_fedsim or callable(value))


def _as_section(value: Any, mark: Callable[[Any], str]) -> dict[str, Any]:
    """Return a dataclass object as a section of a scenario, such as `{"kind": "top_k", "ratio": 0.1, ...}`.

    A function or a custom object in a field is replaced by a generated name. `mark(object)` returns the suffix that
    makes this name unique.
    """
    section = {}
    own_class_attributes = vars(type(value))  # An inherited kind does not count.
    if kind := own_class_attributes.get("kind"):
        section["kind"] = kind
    for key, init_field in zip(_scenario_keys(type(value)), _init_fields(value), strict=True):
        field_value: Any = getattr(value, init_field.name)
        is_unset_option = field_value is None and init_field.default is None
        if is_unset_option:
            continue
        is_array = field_value is not None and hasattr(field_value, "tolist")
        section[key] = field_value.tolist() if is_array else as_data(field_value, mark)  # pyright: ignore[reportOptionalMemberAccess]
    return section


def class_of_kind(section: str, kind: Any, base: Path, at: Key = ()) -> Any:
    """Return the class of a kind. For a custom class, check that it can be used in this section.

    Raises:
        InputError: as `build`.
    """
    path_of_section = at or (section,)
    path_of_kind = (*path_of_section, "kind")
    if not isinstance(kind, str):
        complaint = MISSING if kind is None else f"got {quoted(kind)}. Use a name"
        raise refusal([(path_of_kind, f"{complaint}; known: {', '.join(registry.kinds(section))}")])
    try:
        cls = registry.find(section, kind, base)
    except InputError as error:
        _key, _, message_without_key = str(error).partition(": ")
        raise refusal([(path_of_kind, message_without_key)]) from error.__cause__
    is_custom = ":" in kind
    if is_custom:
        reason = _reason_unusable(cls, registry.base_of(section))
        if reason:
            raise refusal([(path_of_kind, f"{kind} {reason}")])
    return cls


def _reason_unusable(cls: Any, base_class: type) -> str:
    """Return the reason why a custom class cannot be used as a component, or an empty text."""
    if not isinstance(cls, type):
        return "is not a class"
    if not issubclass(cls, base_class):
        reason = f"is not derived from {base_class.__name__} ({base_class.__module__})"
        if abstract := ", ".join(sorted(getattr(base_class, "__abstractmethods__", ()))):
            reason += f". Derive your class from it, and define {abstract} (docs/guide/own-method.md)"
        return reason
    missing = sorted(getattr(cls, "__abstractmethods__", ()))
    if missing:
        return f"does not define {', '.join(missing)}"
    if base_class is not object and not is_dataclass(cls):
        return "is not a dataclass. Add @dataclass(frozen=True) before the class"
    return ""


def make(cls: type, values: Mapping[str, Any], base: Path = Path(), at: Key = ()) -> Any:
    """Return `cls(**values)` with its nested components. Every value is checked against its annotation.

    The values pass through JSON, because pydantic's strict mode for JSON builds dataclasses from dictionaries, but
    accepts no texts or truth values as numbers.

    Args:
        base: folder that contains the files of custom classes.
        at: path of the values in the scenario, for error messages.

    Raises:
        InputError: as `build`.
    """
    from pydantic import ValidationError

    # The adapter expects a list of one item, since pydantic takes no settings for a bare dataclass.
    as_json = json.dumps([_with_whole_numbers(as_data(values))], default=str)
    try:
        component = adapter(cls).validate_json(as_json, context={"base": base})[0]
    except ValidationError as error:
        raise refusal(_mistakes(error, cls, json.loads(as_json), at)) from None
    _restore_functions(component, values)
    return component


def _restore_functions(component: Any, values: Mapping[str, Any]) -> None:
    """Put the functions among `values` back into a component. JSON cannot hold them, so it has got their names."""
    for key, value in values.items():
        if callable(value) and isinstance(getattr(component, key, None), str):
            object.__setattr__(component, key, value)


def build_described_fields(owner: Any, at: Key = ()) -> dict[str, Any]:
    """Build the components that the object `owner` still holds as plain data. Return the new values by field name.

    For example, a script may pass `compress={"kind": "top_k", ...}` to a constructor, or a list as a schedule. `at` is
    the path of the object in the scenario, for error messages.

    Raises:
        InputError: as `build`.
    """
    if not is_dataclass(owner):
        return {}
    values = {argument.name: getattr(owner, argument.name, None) for argument in fields(owner)}
    # A field is either a component with plain data somewhere inside it, or plain data itself.
    rebuilt = _rebuilt_nested_components(values, at)
    newly_built = _components_from_plain_data(owner, values, at)
    return rebuilt | newly_built


def _rebuilt_nested_components(values: Mapping[str, Any], at: Key) -> dict[str, Any]:
    """Apply `build_described_fields` to each component among `values`. Return the changed components by name.

    A changed component is a copy, in which a description such as `{"kind": "top_k"}` has become an object. `at` is the
    path of `values` in the scenario, for error messages.
    """
    copies = {}
    for name, value in values.items():
        is_component = is_dataclass(value) and not isinstance(value, type)
        if not is_component:
            continue
        built_fields = build_described_fields(value, (*at, name))
        if built_fields:
            # Components are frozen, so the built fields are set in a copy.
            copies[name] = copy(value)
            for field_name, built in built_fields.items():
                object.__setattr__(copies[name], field_name, built)
    return copies


def _components_from_plain_data(owner: Any, values: Mapping[str, Any], at: Key) -> dict[str, Any]:
    """Build a component for each field of `owner` that expects one but holds plain data. Return them by name.

    `values` has the fields of `owner`, and `at` is its path of keys, for errors. Plain data is a dictionary such as
    `{"kind": "top_k", ...}`, or a list of numbers, which stands for a schedule.
    """
    plain_data = {
        name: value for name, value in values.items() if isinstance(value, dict) or _is_list_of_numbers(value)
    }
    if not plain_data:
        return {}
    hints = _hints_of(owner)
    to_build = {name: value for name, value in plain_data.items() if _takes_components(hints.get(name))}
    if not to_build:
        return {}
    # `make` can only build whole dataclasses. So it gets a temporary one with just these fields.
    holder_class = _temporary_dataclass({name: hints[name] for name in to_build})
    holder = make(holder_class, to_build, at=at)
    return vars(holder)  # the built fields by name


def _temporary_dataclass(annotation_by_field: Mapping[str, Any]) -> type:
    """Return a new frozen dataclass with these fields, which are the keys that `make` then accepts."""
    return make_dataclass(cls_name="Keys", fields=list(annotation_by_field.items()), frozen=True)


def _is_list_of_numbers(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return bool(value) and all(isinstance(item, Real) for item in value)
    return getattr(value, "ndim", None) == 1


@lru_cache(maxsize=1024)
def _annotations(cls: type) -> dict[str, Any]:
    """Return the evaluated annotations of a class. Evaluating them takes longer than building a component."""
    return get_type_hints(cls, include_extras=True)


def _hints_of(owner: Any) -> dict[str, Any]:
    """Return the annotations of an object's class, or an empty dictionary if they cannot be evaluated."""
    try:
        return _annotations(type(owner))
    except NameError:  # A class that is defined inside a function may use local names in its annotations.
        return {}


def _takes_components(hint: Any) -> bool:
    """Return whether an annotation contains a dataclass or a `Registered(section)`, at any depth."""
    if isinstance(hint, Registered) or any(dataclasses_in(hint)):
        return True
    return any(map(_takes_components, get_args(hint)))


def with_keys(component: Any, changes: Mapping[str, Any], base: Path, at: Key) -> Any:
    """Return a copy of a component with some keys changed. The new values are checked as in a scenario.

    `changes` has the new values by dotted key, such as `{"eta": 0.1, "compress.ratio": 0.5}`.

    Raises:
        InputError: as `build`.
    """
    cls = type(component)
    if not is_dataclass(cls):
        raise refusal([(at, f"{cls.__name__} has no keys that a sweep can change. Sweep over a list of objects")])
    name_by_key = _field_names_by_key(cls)
    outer_keys = dict.fromkeys(dotted.partition(".")[0] for dotted in changes)  # "compress.ratio" gives "compress"
    new_fields = {}
    for key in outer_keys:
        if key not in name_by_key:
            message = f"unknown key{did_you_mean(key, name_by_key)}; known: {', '.join(name_by_key)}"
            raise refusal([((*at, key), message)])
        field_name = name_by_key[key]
        new_fields[field_name] = _changed_field(component, field_name, key, changes, base, at)
    try:
        return replace(component, **new_fields)
    except ValueError as error:
        raise refusal([(at, str(error))]) from error


def _field_names_by_key(cls: type) -> dict[str, str]:
    """Return the Python name of each constructor field of a dataclass, by its key in scenarios."""
    return {key: argument.name for key, argument in zip(_scenario_keys(cls), _init_fields(cls), strict=True)}


def _changed_field(component: Any, name: str, key: str, changes: Mapping[str, Any], base: Path, at: Key) -> Any:
    """Return the new value of one field, which is called `name` in Python and `key` in scenarios.

    For the key `compress`, a change of `compress` replaces the value, and one of `compress.ratio` changes a key in it.
    """
    build_value = _field_builder(type(component), name, key, base, at)
    value = build_value(changes[key]) if key in changes else getattr(component, name)
    prefix = f"{key}."
    inner_changes = {dotted.removeprefix(prefix): new for dotted, new in changes.items() if dotted.startswith(prefix)}
    if not inner_changes:
        return value
    if value is None or "kind" in inner_changes:
        # The inner changes alone describe a new component. Nothing of `value` is kept.
        return build_value(inner_changes)
    return with_keys(value, inner_changes, base, (*at, key))


def _field_builder(cls: type, name: str, key: str, base: Path, at: Key) -> Callable[[Any], Any]:
    """Return a function that checks and builds a value for the field `name` of `cls`, as if a scenario gave it.

    `key` is the field's name in scenarios. It only differs from `name` if the field's annotation has an alias.
    """
    # `make` can only build whole dataclasses. So it gets a temporary one with just this field.
    annotation = _annotations(cls)[name]
    holder_class = _temporary_dataclass({name: annotation})

    def build_value(description: Any) -> Any:
        holder = make(holder_class, {key: description}, base, at)  # `make` takes the keys of scenarios.
        return getattr(holder, name)

    return build_value


@cache
def keys_of(
    function: Callable[..., Any],
    taken: int,
    base: type = object,
    typed: bool = False,
    hidden: frozenset[str] = frozenset(),
) -> type:
    """Return a dataclass whose keys are the parameters of a function, or of a class that is not a component.

    `*args` and `**kwargs` do not become keys.

    Args:
        function: the function or class.
        taken: number of leading parameters that fedsim passes itself.
        base: a dataclass with additional keys.
        typed: whether to check values against the annotations. Custom functions may have types that files lack.
        hidden: names of parameters that are not keys.
    """
    parameters = list(signature(function, eval_str=typed).parameters.values())[taken:]
    keys = []
    for parameter in parameters:
        if parameter.name in hidden or parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        if parameter.default is parameter.empty:
            default = field()
        else:
            default = field(default_factory=partial(copy, parameter.default))
        keys.append((parameter.name, parameter.annotation if typed else Any, default))
    return make_dataclass("Keys", keys, bases=(base,), frozen=True, kw_only=True)


def _with_whole_numbers(value: Any) -> Any:
    """Replace floats such as `1e3` by integers, at any depth. Keys of type `int` and of type `float` accept these."""
    if isinstance(value, Mapping):
        return {key: _with_whole_numbers(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple | range):
        return [_with_whole_numbers(inner) for inner in value]
    if isinstance(value, float):
        # Beyond 2**53, floats cannot represent every integer.
        if value.is_integer() and abs(value) < 2**53:
            return int(value)
        return value
    if hasattr(value, "tolist"):  # an array or a number of NumPy or torch
        return _with_whole_numbers(value.tolist())
    return value


@cache
def adapter(cls: type) -> TypeAdapter[tuple[Any]]:
    """Return a validator for the dataclass `cls` and its nested dataclasses, wrapped in a tuple of one item.

    The tuple is necessary, because pydantic refuses `config` for a bare dataclass.
    """
    from pydantic import ConfigDict, TypeAdapter

    settings = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)
    return TypeAdapter(tuple[cls], config=settings)  # pyright: ignore[reportInvalidTypeForm]


def _mistakes(error: ValidationError, cls: type, given: Any, at: Key) -> list[Mistake]:
    """Convert pydantic's errors for the input `given` to one `(path of a key, message)` for each wrong key.

    `at` is the path in the scenario of the section that should have become a `cls`.
    """
    texts_by_path: dict[Key, list[str]] = {}
    for path_in_section, text in _mistakes_in_section(error, cls, given):
        texts = texts_by_path.setdefault((*at, *path_in_section), [])
        if text not in texts:
            texts.append(text)
    # A key that allows several types may have a message for each of them.
    return [(path, "; or ".join(texts)) for path, texts in texts_by_path.items()]


def _mistakes_in_section(error: ValidationError, cls: type, given: Any) -> Iterator[Mistake]:
    """Yield `(path of a key in cls, message)` for pydantic's errors in the input `given`. A path may repeat."""
    all_items = [dict(item) for item in error.errors()]
    # If a key allows several types, only the errors for those that fit its value best are reported.
    for item in _errors_of_closest_types(all_items, given):
        # A location of pydantic, such as `(0, "eta", "float")`, becomes the keys that the user wrote: `("eta",)`.
        path = _key_path(given, item["loc"], is_missing_key=item["type"] == "missing")
        # If the key holds a section, the error may concern keys inside it, such as its "kind".
        for inner_keys, text in _mistakes_of_item(item, path, cls):
            yield (*path, *inner_keys), text


def _mistakes_of_item(item: dict[str, Any], path: Key, cls: type) -> Sequence[Mistake]:
    """Return `(inner path, message)` for each mistake in one pydantic error, `item`, at the key `path` of `cls`.

    Inner paths continue `path`. An empty one means the key at `path` itself.
    """
    is_raised_by_component = item["type"] == "value_error"
    if not is_raised_by_component:
        return [_translated_error(item, path, cls)]
    cause = item["ctx"]["error"]
    if isinstance(cause, InputError) and cause.mistakes:
        return cause.mistakes
    return [((), str(cause))]


def _errors_of_closest_types(items: list[dict[str, Any]], given: Any) -> list[dict[str, Any]]:
    """Drop those of pydantic's errors that concern a type which the user probably did not mean.

    For a union such as `float | Schedule`, pydantic tries every member type and reports errors for each. Only the
    errors of the types that fit the input `given` best are kept. Errors outside of unions are all kept.
    """
    attempts = [_attempt_of(item, given) for item in items]  # None for an error outside of unions
    distances_by_union = _distances_by_union([attempt for attempt in attempts if attempt is not None])
    kept_items = []
    for item, attempt in zip(items, attempts, strict=True):
        if attempt is None:
            kept_items.append(item)
            continue
        distance_by_member = distances_by_union[attempt.union]
        if distance_by_member[attempt.member] == min(distance_by_member.values()):
            kept_items.append(item)
    return kept_items


# Ranks of how badly a value fits a type, from best to worst. They are the values of `_Attempt.mismatch`.
_SAME_TYPE, _OTHER_SCALAR_TYPE, _OTHER_STRUCTURE = range(3)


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


class _Distance(NamedTuple):
    """How badly the input fits a member type of a union, over all errors for that type. Smaller is closer."""

    worst_mismatch: int = 0
    n_wrong_keys: int = 0


def _distances_by_union(attempts: Sequence[_Attempt]) -> dict[tuple[Any, ...], dict[Any, _Distance]]:
    """Return how badly the input fits each member type of each union, as `distances[union][member]`.

    Each attempt is one error of pydantic for one member type, such as `float` in the union `float | Schedule`. The
    distance of a member combines all its errors.
    """
    distances: dict[tuple[Any, ...], dict[Any, _Distance]] = {}
    for attempt in attempts:
        by_member = distances.setdefault(attempt.union, {})
        so_far = by_member.get(attempt.member, _Distance())
        by_member[attempt.member] = _Distance(
            worst_mismatch=max(so_far.worst_mismatch, attempt.mismatch),
            n_wrong_keys=so_far.n_wrong_keys + int(attempt.is_wrong_key),
        )
    return distances


def _attempt_of(item: dict[str, Any], given: Any) -> _Attempt | None:
    """Describe the pydantic error `item` as a failed attempt to read a value as one member type of a union.

    Return None if the error concerns no union. The caller compares the attempts to find the type that the user meant.
    """
    union_location, member_and_its_keys, value = _split_at_first_type(item, given)
    if not member_and_its_keys:
        return None
    member, *keys_inside_member = member_and_its_keys

    error_type = item["type"]
    # Two measures say how badly the value fits the member. The first is whether its type is wrong as a whole.
    is_type_error = error_type.endswith(("_type", "literal_error"))
    concerns_whole_value = not keys_inside_member
    mismatch = _type_mismatch(error_type, value) if is_type_error and concerns_whole_value else _SAME_TYPE
    # The second is whether the value lacks a key of the member, or has an unknown one.
    is_wrong_key = error_type in ("missing", "unexpected_keyword_argument")
    return _Attempt(union=union_location, member=member, mismatch=mismatch, is_wrong_key=is_wrong_key)


def _type_mismatch(error_type: str, value: Any) -> int:
    """Rank how badly a value of a wrong type fits the type that pydantic expected. A higher rank is worse.

    One scalar in place of another, such as a text for a number, is the smaller mistake. It is worse if the expected or
    the given value is a list or a section.
    """
    expects_collection = error_type in COLLECTION_ERROR_TYPES
    is_collection = isinstance(value, dict | list)
    return _OTHER_STRUCTURE if expects_collection or is_collection else _OTHER_SCALAR_TYPE


def _split_at_first_type(item: dict[str, Any], given: Any) -> tuple[tuple[Any, ...], tuple[Any, ...], Any]:
    """Split the location of the pydantic error `item` before the first name of a type that pydantic has tried.

    Return the keys before that name, the rest of the location, and the value under those keys in the input `given`.
    For the input `[{"eta": "x"}]`, the location `(0, "eta", "float")` gives `(0, "eta")`, `("float",)` and "x".
    """
    # Parts of a location that the input lacks are names of types. The exception is a missing key, which comes last.
    loc = item["loc"][:-1] if item["type"] == "missing" else item["loc"]
    value = given
    n_keys = 0
    while n_keys < len(loc) and _has_entry(value, loc[n_keys]):
        value = value[loc[n_keys]]
        n_keys += 1
    return loc[:n_keys], loc[n_keys:], value


def _has_entry(given: Any, part: str | int) -> bool:
    return (isinstance(given, Mapping) and part in given) or (isinstance(given, list) and isinstance(part, int))


def _key_path(given: Any, loc: Sequence[str | int], is_missing_key: bool) -> Key:
    """Convert the location `loc` of a pydantic error to the path of keys that the user wrote.

    For example, `(0, "eta", "float")` becomes `("eta",)`.

    Args:
        given: the input that pydantic has checked, which is a section wrapped in a list of one item.
        loc: the index in that list, followed by keys and by names of the types that pydantic has tried.
        is_missing_key: whether the last part of `loc` is a required key that the input lacks.
    """
    keys = []
    value = given
    parts = loc[:-1] if is_missing_key else loc
    for part in parts:
        if _has_entry(value, part):  # The other parts are names of types.
            value = value[part]
            keys.append(str(part))
    without_list_index = tuple(keys[1:])
    return (*without_list_index, str(loc[-1])) if is_missing_key else without_list_index


def _translated_error(item: dict[str, Any], path: Key, cls: type) -> Mistake:
    """Translate one pydantic error, `item`, for the key at `path` in the dataclass `cls`.

    Returns:
        The keys to append to `path`, and the message. Only an error in the kind of a section appends one, "kind".
    """
    error_type = item["type"]
    value = item["input"]
    # `make` passes the section to pydantic in a list of one item, so every location starts with the index 0.
    # The rest is `path` with the types that pydantic has tried, such as ("optimiser", "adam", "step").
    path_with_types = item["loc"][1:]
    if error_type == "missing":
        return (), MISSING
    if error_type == "unexpected_keyword_argument":
        return (), _unknown_key_message(path[-1], path_with_types, cls)
    if error_type.startswith("union_tag"):
        return ("kind",), _wrong_kind_message(item, _dataclasses_at(cls, path_with_types))
    is_value_instead_of_section = error_type in ("dataclass_type", "model_attributes_type")
    if is_value_instead_of_section:
        example = _example_section(value, path, [*_dataclasses_at(cls, path_with_types)])
        return (), f"got {quoted(value)}. Write a section with keys{example}"
    return (), _wrong_value_message(item)


def _wrong_kind_message(item: dict[str, Any], section_classes: list[type]) -> str:
    """Return the message for a pydantic error about a section whose kind is missing or unknown."""
    known = [kind for section_class in section_classes for kind in kinds_of(section_class)]
    if item["type"] == "union_tag_not_found":
        return f"{MISSING}; known: {', '.join(known)}"
    kind = str(item["ctx"]["tag"])
    return f"{kind!r} is not known{did_you_mean(kind, known)}; known: {', '.join(known)}"


def _unknown_key_message(key: str, loc: tuple[Any, ...], cls: type) -> str:
    """Return the message for an unknown `key`, which lies at the location `loc` in the dataclass `cls`."""
    # In `lacks`, a class explains why it does not have some options of similar methods.
    is_top_level_key = len(loc) == 1
    if is_top_level_key and key in getattr(cls, "lacks", ()):
        return f"{getattr(cls, 'kind', cls.__name__)} has no such option, because {cls.lacks[key]}. Remove it"
    section_classes = _dataclasses_at(cls, loc[:-1])
    all_keys = [name for section_class in section_classes for name in _scenario_keys(section_class)]
    known = list(dict.fromkeys(all_keys))
    hint = HINT_BY_OBSOLETE_KEY.get(key) or did_you_mean(key, known)
    return f"unknown key{hint}; known: {', '.join(known) or 'none'}"


def _example_section(given: Any, path: Key, classes: list[type]) -> str:
    """Return a hint like ", such as batch: {size: 32}" for a user who gave a single value in place of a section.

    A text is suggested as the kind, and a number as the value of the first key. Otherwise the hint is empty.

    Args:
        given: the single value.
        path: path of the section. It is only empty at the top level, where `given` is never a number.
        classes: the dataclasses that the section may describe.
    """
    if path and isinstance(given, str) and any(map(kinds_of, classes)):
        return f", such as {path[-1]}: {{kind: {given}}}"
    keys = [key for cls in classes for key in _scenario_keys(cls)]
    if isinstance(given, int | float) and keys:
        return f", such as {path[-1]}: {{{keys[0]}: {given}}}"
    return ""


def _wrong_value_message(item: dict[str, Any]) -> str:
    """Return the message for a value of a wrong type, or outside its range."""
    given = item["input"]
    value = json.dumps(given) if isinstance(given, bool) else quoted(given)
    pydantic_message = item["msg"]
    text = f"{pydantic_message[0].lower()}{pydantic_message[1:]} ({value} given)"
    if item["type"] == "literal_error":
        allowed_values = re.findall(r"'([^']*)'", item["ctx"]["expected"])  # from a text like "'a', 'b' or 'c'"
        text += did_you_mean(str(given), allowed_values)
    looks_like_number = isinstance(given, str) and re.match(r"\s*[-+.]*\d", given)
    if looks_like_number and item["type"] in ("int_type", "float_type"):
        text += "; write it without quotes"
    return text


def _scenario_keys(cls: type) -> Iterator[str]:
    """Yield the scenario key of each constructor field of a dataclass: its `Field(alias=...)`, or else its name."""
    hints = _annotations(cls)
    for argument in _init_fields(cls):
        marks = [part for part in get_args(hints[argument.name]) if isinstance(part, FieldInfo)]
        aliases = [mark.alias for mark in marks if mark.alias]
        yield from aliases or [argument.name]


def _init_fields(dataclass_or_object: Any) -> list[Any]:
    """Return the fields that the constructor of a dataclass takes."""
    return [member for member in fields(dataclass_or_object) if member.init]


def _dataclasses_at(cls: type, loc: Sequence[str | int]) -> list[type]:
    """Return the dataclasses that are allowed at the location `loc` of a pydantic error, starting from `cls`.

    A field's name, such as "optimiser", leads to the dataclasses in its annotation. A kind or a class name, such as
    "adam", selects among the current ones. Other parts of `loc`, such as list indices, change nothing.
    """
    classes = [cls]
    for part in loc:
        field_types = [_annotations(candidate).get(str(part)) for candidate in classes]
        classes_of_field = [inner_class for hint in field_types for inner_class in dataclasses_in(hint)]
        named_members = [candidate for candidate in classes if part in (candidate.__name__, *kinds_of(candidate))]
        if classes_of_field:
            classes = classes_of_field
        elif named_members:
            classes = named_members
    return classes


def dataclasses_in(hint: Any) -> Iterator[type]:
    """Yield the dataclasses in an annotation."""
    if isinstance(hint, type) and is_dataclass(hint):
        yield hint
    for part in get_args(getattr(hint, "__value__", hint)):  # `__value__` is the definition of a type alias
        yield from dataclasses_in(part)


@lru_cache(maxsize=1024)
def kinds_of(cls: type) -> tuple[str, ...]:
    """Return the kinds that a dataclass accepts, such as `("sgd",)` for the field `kind: Literal["sgd"]`."""
    annotation = get_type_hints(cls).get("kind")
    kinds: list[str] = []
    for argument in get_args(annotation):
        if isinstance(argument, str):
            kinds.append(argument)
        else:
            # A field that also accepts a custom function has a union, as in `Literal["a"] | str`.
            kinds += [inner for inner in get_args(argument) if isinstance(inner, str)]
    return tuple(kinds)


@dataclass(frozen=True)
class Registered:
    """Marks a key that accepts any registered or custom component: `Annotated[Base, Registered(section)]`.

    In Python, you can also pass an object of the class.
    """

    section: str

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        """Tell pydantic to build the component with the factory."""
        from pydantic_core.core_schema import with_info_plain_validator_function

        return with_info_plain_validator_function(self._build_component)

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        """Return the name of the section, which `fedsim.scenario.schema` replaces by its definition."""
        return {"registered": self.section}

    def _build_component(self, value: Any, info: ValidationInfo) -> Any:
        """Build the component that a value describes. This is pydantic's validator of the key."""
        try:
            return build(self.section, value, (info.context or {}).get("base", Path()))
        except InputError as error:
            # Each path begins with the name of the section. pydantic puts the path of this key in its place.
            raise refusal([(path[1:], text) for path, text in error.mistakes]) from error.__cause__
