"""Checks sections that several runs share, and builds their objects, only once."""

from __future__ import annotations

import operator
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
        if name in self._last:
            last_inputs, last_result = self._last[name]
            if len(last_inputs) == len(inputs) and all(map(operator.is_, last_inputs, inputs)):
                return last_result
        result = make()
        self._last[name] = inputs, result
        return result
