"""Checks sections that several runs share, and builds their objects, only once."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

T = TypeVar("T")


@dataclass(frozen=True)
class CheckedSection:
    """A section after validation. Its errors, if any, have been reported.

    Attributes:
        values: its keys and values, including defaults.
        component: the object that it describes, or None if it has errors.
        code: hashes of the files behind its names `file.py:Class`.
        modules: hashes of the user's modules that it names, or that its code imports.
        files: the files that it refers to.
    """

    values: dict[str, Any]
    component: Any
    code: dict[str, str]
    modules: dict[str, str]
    files: tuple[str, ...]


class SharedSections:
    """Caches the result for the last section of each name.

    The cells of a sweep are made one after another and share the sections that they do not change, as the same
    dictionaries. Sections are therefore compared by identity, which is fast for long sections, too.
    """

    def __init__(self) -> None:
        self._last: dict[str, tuple[tuple[Any, ...], Any]] = {}

    def once(self, name: str, inputs: tuple[Any, ...], make: Callable[[], T]) -> T:
        """Return the result of `make`, or the cached one if the section's last `inputs` were the very same objects."""
        last_inputs, result = self._last.get(name, ((), None))  # A new section has no inputs and no result yet.
        has_same_length = len(last_inputs) == len(inputs)
        is_cached = has_same_length and all(old is new for old, new in zip(last_inputs, inputs, strict=True))
        if not is_cached:
            result = make()
            self._last[name] = inputs, result
        return result  # pyright: ignore[reportReturnType]
