"""Reads from the annotations of a component's class which keys, kinds and nested sections it has."""

from __future__ import annotations

from annotationlib import Format
from collections.abc import Iterator
from dataclasses import Field, fields, is_dataclass
from typing import Any, get_args, get_type_hints

from pydantic.fields import FieldInfo

from fedsim.system.class_caches import cache_by_class


@cache_by_class
def annotations_of(cls: type, include_extras: bool = True) -> dict[str, Any]:
    """Return the evaluated annotations of a class. Evaluating them takes longer than building a component.

    A type that only a type checker imports stays a forward reference.
    """
    return get_type_hints(cls, include_extras=include_extras, format=Format.FORWARDREF)


def fields_by_key(cls: type) -> dict[str, Field[Any]]:
    """Return the constructor fields of a dataclass by their keys in scenarios: `Field(alias=...)`, or else the name."""
    hints = annotations_of(cls)
    by_key = {}
    for member in fields(cls):
        if member.init:
            aliases = (mark.alias for mark in get_args(hints[member.name]) if isinstance(mark, FieldInfo))
            by_key[next(filter(None, aliases), member.name)] = member
    return by_key


def dataclasses_in(hint: Any) -> Iterator[type]:
    """Yield the dataclasses in an annotation."""
    if isinstance(hint, type) and is_dataclass(hint):
        yield hint
    for part in get_args(getattr(hint, "__value__", hint)):  # `__value__` is the definition of a type alias
        yield from dataclasses_in(part)


@cache_by_class
def kinds_of(cls: type) -> tuple[str, ...]:
    """Return the kinds that a dataclass accepts, such as `("sgd",)` for the field `kind: Literal["sgd"]`."""
    annotation = annotations_of(cls, include_extras=False).get("kind")
    kinds: list[str] = []
    for argument in get_args(annotation):
        if isinstance(argument, str):
            kinds.append(argument)
        else:
            # A field that also accepts a custom function has a union, as in `Literal["a"] | str`.
            kinds += [inner for inner in get_args(argument) if isinstance(inner, str)]
    return tuple(kinds)
