"""Copies and fields of frozen dataclasses."""

from __future__ import annotations

import copy
from dataclasses import MISSING, fields
from typing import Any


def with_fields[T](value: T, /, **changes: Any) -> T:
    """Return a copy with changed fields, also those that the constructor does not accept (`init=False`).

    `dataclasses.replace` would call the constructor, which checks and converts all other fields again.
    """
    twin = copy.copy(value)
    for name, change in changes.items():
        object.__setattr__(twin, name, change)
    return twin


def field_values(instance: Any) -> dict[str, Any]:
    """Return the fields of a dataclass that have a value, by name. Unlike `dataclasses.asdict`, it copies nothing."""
    values = ((field.name, getattr(instance, field.name, MISSING)) for field in fields(instance))
    return {name: value for name, value in values if value is not MISSING}
