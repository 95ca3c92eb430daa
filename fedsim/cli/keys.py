"""The keys of a section: their defaults, the values that they accept, and the descriptions in docstrings."""

from __future__ import annotations

import inspect
import re
from collections.abc import Sequence
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic.fields import FieldInfo

from fedsim.api.frozen import field_values
from fedsim.components.declared_keys import annotations_of, kinds_of
from fedsim.components.factory import Registered

WORDS_BY_TYPE = {int: "whole number", float: "number", bool: "true | false", str: "text"}
SYMBOL_BY_BOUND = {"gt": ">", "ge": ">=", "lt": "<", "le": "<="}
# Larger bounds only prevent overflows, and would distract readers.
LARGEST_BOUND = 1e9
# Parts of a docstring with descriptions that do not belong to its text.
DOCSTRING_SECTIONS = re.compile(r"^(?:Attributes|Args|Returns|Raises|Example):\n(?:    .*\n)+\n?", re.MULTILINE)
_ATTRIBUTE_NAMES = r"\w+(?:, \w+)*"  # such as `low, high`
# An entry under `Attributes:` is `names: meaning`, indented by four spaces. It lasts until the next entry or the end.
_ATTRIBUTE_ENTRY = re.compile(
    rf"^    (?P<names>{_ATTRIBUTE_NAMES}): (?P<meaning>.*?)(?=^    {_ATTRIBUTE_NAMES}: |\Z)", re.MULTILINE | re.DOTALL
)


@dataclass(frozen=True)
class Key:
    """A key as users see it.

    Attributes:
        default: value in a scenario without this key, as it is written in YAML. It is empty if the key is required, and
            `null` if the key is not set by default.
        values: the values that the key accepts.
        meaning: description from the docstring of the class that declares the key.
    """

    name: str
    default: str
    values: str
    meaning: str

    @property
    def is_required(self) -> bool:
        return self.default == ""


def keys_of_section(cls: type) -> list[Key]:
    """Return the keys of a section, required ones first. A `kind` with a single value is left out."""
    if not is_dataclass(cls):
        return []
    types = annotations_of(cls)
    meanings = _meanings(cls)
    has_one_kind = len(get_args(types.get("kind"))) == 1  # as in `kind: Literal["sgd"]`

    keys = []
    for field in fields(cls):
        if not field.init or (field.name == "kind" and has_one_kind):
            continue
        meaning = meanings.get(field.name, "")
        # A method that inherits a key but does not support it says so in the key's description.
        if meaning.startswith("not available"):
            continue
        name = _name_in_scenarios(field.name, types[field.name])
        keys.append(Key(name, default_of(field), values_of(types[field.name]), meaning))
    required = [key for key in keys if key.is_required]
    optional = [key for key in keys if not key.is_required]
    return required + optional


def _meanings(cls: type) -> dict[str, str]:
    """Return `{name: description}` from `Attributes:` in the docstrings of a class and its bases. A subclass wins.

    An entry can describe several attributes, as in `low, high: the bounds.`
    """
    meanings = {}
    for base in filter(is_dataclass, reversed(cls.__mro__)):
        docstring = inspect.cleandoc(base.__doc__ or "")
        after_heading = docstring.partition("Attributes:\n")[2]
        attributes_section = after_heading.partition("\n\n")[0]
        for entry in _ATTRIBUTE_ENTRY.finditer(attributes_section):
            for name in entry["names"].split(", "):
                meanings[name] = " ".join(entry["meaning"].split()).rstrip(";.")
    return meanings


def _name_in_scenarios(name: str, type_: Any) -> str:
    """Return the name of a field in scenarios: the pydantic alias in its type, or else its own name.

    An alias allows a key that is a keyword of Python, such as `from`.
    """
    if get_origin(type_) is not Annotated:
        return name
    for mark in get_args(type_)[1:]:
        if isinstance(mark, FieldInfo) and mark.alias:
            return mark.alias
    return name


def text_of(documented: Any) -> str:
    """Return a docstring without its example, and without the descriptions of attributes, arguments and errors."""
    return DOCSTRING_SECTIONS.sub("", (inspect.getdoc(documented) or "") + "\n").strip()


def values_of(type_: Any) -> str:
    """Describe the values that a key accepts, such as `number > 0 or auto`."""
    type_ = _resolve_alias(type_)
    if members := _union_members(type_):
        return _union_text(members)

    origin = get_origin(type_)
    arguments = get_args(type_)
    if origin is Annotated:
        inner, *marks = arguments
        if sections := [mark.section for mark in marks if isinstance(mark, Registered)]:
            return f"see `fedsim list {sections[0]}`"
        bounds = _bounds(marks)
        return f"{values_of(inner)} {bounds}" if bounds else values_of(inner)
    if origin is Literal:
        return " | ".join(map(str, arguments))
    if origin in (list, tuple, Sequence):
        # Lists of lists, at any depth, are a "nested list of number".
        entries = values_of(arguments[0])
        is_nested = entries.startswith(("list", "nested"))
        return f"nested {entries.removeprefix('nested ')}" if is_nested else f"list of {entries}"
    if origin is dict:
        return "section"
    if origin:
        return "function"  # The remaining generic type is `Callable[...]`.

    if is_dataclass(type_) and isinstance(type_, type):
        kind_names = kinds_of(type_)
        return _kinds_text(kind_names) if kind_names else "section"
    name = getattr(type_, "__name__", str(type_))
    return WORDS_BY_TYPE.get(type_, name)


def _resolve_alias(type_: Any) -> Any:
    """Return the type behind an alias that a `type` statement has defined. Other types are returned unchanged."""
    return getattr(type_, "__value__", type_)


def _union_members(type_: Any) -> list[Any]:
    """Return the members of a possibly nested union apart from None, or an empty list for other types."""
    type_ = _resolve_alias(type_)
    if get_origin(type_) is Annotated:
        inner = get_args(type_)[0]
    else:
        inner = type_
    if get_origin(inner) not in (Union, UnionType):
        return []
    members = []
    for part in get_args(inner):
        if part is not type(None):
            members += _union_members(part) or [part]
    return members


def _union_text(types: list[Any]) -> str:
    """Describe the members of a union, such as `number, auto | none or {kind: ring | torus}`.

    Plain types come first, then all literal values, and last the dataclasses that a `kind` key selects.
    """
    literal_values = [word for member in types if get_origin(member) is Literal for word in get_args(member)]
    kind_names = [kind for member in types for kind in _kinds(member)]
    plain_types = [member for member in types if get_origin(member) is not Literal and not _kinds(member)]
    texts = list(dict.fromkeys(map(values_of, plain_types)))
    if literal_values:
        texts.append(" | ".join(map(str, literal_values)))
    if kind_names:
        texts.append(_kinds_text(kind_names))
    if len(texts) < 2:
        return "".join(texts)
    return f"{', '.join(texts[:-1])} or {texts[-1]}"


def _kinds(type_: Any) -> tuple[str, ...]:
    """Return the values of the key `kind` that select this dataclass. Other types have none."""
    if isinstance(type_, type) and is_dataclass(type_):
        return kinds_of(type_)
    return ()


def _kinds_text(kind_names: Sequence[str]) -> str:
    """Describe a section by the values of its key `kind`, such as `{kind: ring | torus}`."""
    return f"{{kind: {' | '.join(kind_names)}}}"


def _bounds(marks: list[Any]) -> str:
    """Return the bounds of a number, such as `>= 1, < 10`, or an empty text.

    `marks` are the extras of an `Annotated` type: constraints, or pydantic fields that contain some.
    """
    constraints = []
    for mark in marks:
        constraints += mark.metadata if isinstance(mark, FieldInfo) else [mark]
    texts = []
    for name, sign in SYMBOL_BY_BOUND.items():
        for constraint in constraints:
            if hasattr(constraint, name) and getattr(constraint, name) < LARGEST_BOUND:
                texts.append(f"{sign} {getattr(constraint, name):g}")
    return ", ".join(texts)


def default_of(field: Field[Any]) -> str:
    """Return a key's default as it is written in a scenario, or an empty text if the key is required."""
    if field.default_factory is MISSING:
        value = field.default
    else:
        value = field.default_factory()
    return "" if value is MISSING else _as_inline_yaml(value)


def _as_inline_yaml(value: Any) -> str:
    """Return a value as it is written in a YAML file, on one line."""
    if is_dataclass(value):
        value = _kind_and_changed_keys(value)
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {_as_inline_yaml(inner)}" for key, inner in value.items()) + "}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_as_inline_yaml, value))}]"
    if value is None:
        return "null"
    if isinstance(value, bool):
        return str(value).lower()
    return str(value)


def _kind_and_changed_keys(component: Any) -> dict[str, Any]:
    """Return a dataclass as a section: its kind, if it has one, and the keys that differ from their defaults."""
    values = field_values(component)
    changed = {field.name: values[field.name] for field in fields(component) if values[field.name] != field.default}
    kind = getattr(component, "kind", None)
    return changed if kind is None else {"kind": kind, **changed}
