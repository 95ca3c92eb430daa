"""Markdown tables of keys, for the generated pages."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import groupby
from typing import Any, get_args, get_origin, get_type_hints

from fedsim.cli.keys import Key, keys_of_section, text_of

# Number of words from which on the descriptions that a kind shares with an earlier one give way to a link.
MANY_WORDS = 35
FOR_PRIVACY = "**Required with `privacy`**"


def row(*cells: str) -> str:
    """Return a line of a table."""
    return f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |"


def table(keys: Iterable[Key], name: Callable[[Key], str] = lambda key: f"`{key.name}`") -> list[str]:
    """Return a table of keys, followed by an empty line. Neighbours that only differ in their `name` share a row."""
    keys = list(keys)
    if not keys:
        return ["No keys.", ""]
    lines = [row("key", "default", "values", "meaning"), "|---|---|---|---|"]
    for (default, values, meaning), alike in groupby(keys, lambda key: (key.default, key.values, key.meaning)):
        shown = {"": "required", "null": "not set"}.get(default, f"`{default}`")
        lines.append(row(", ".join(map(name, alike)), shown, linked(values), meaning))
    return [*lines, ""]


def linked(values: str) -> str:
    """Replace references to commands, and the forms of a schedule, in the values of a key by links to pages."""
    schedule = r"list of number >= 0(, auto)? or \{kind: constant [^}]*\}"
    values = re.sub(f", {schedule}", r"\1 or [schedule](../guide/scenarios.md#schedules)", values)
    return re.sub(r"see `fedsim list (\w+)`", r"see [\1](../reference/\1.md)", values)


def remark_on_default(key: Key) -> str:
    """Return the words that follow the name of a key in a sentence: its default, or that it is required."""
    if key.meaning.endswith(FOR_PRIVACY):
        return " (required with `privacy`)"
    return {"": " (required)", "null": ""}.get(key.default, f" (default `{key.default}`)")


def without_repetitions(keys_by_kind: dict[str, list[Key]], address: str) -> dict[str, tuple[list[Key], list[str]]]:
    """Return for each kind the keys that it describes itself, and the lines that refer to an earlier kind for the rest.

    `address` is the target of the link, with `{}` for the kind.
    """
    result: dict[str, tuple[list[Key], list[str]]] = {}
    for kind, keys in keys_by_kind.items():
        shared = {earlier: [key for key in keys if key in own] for earlier, (own, _) in result.items()}
        source = max(shared, key=lambda earlier: _words(shared[earlier]), default="")
        if not source or _words(shared[source]) < MANY_WORDS:
            result[kind] = keys, []
            continue
        names = ", ".join(f"`{key.name}`{remark_on_default(key)}" for key in shared[source])
        line = f"As in [{source}]({address.format(source)}): {names}."
        result[kind] = [key for key in keys if key not in shared[source]], [line, ""]
    return result


def _words(keys: list[Key]) -> int:
    return sum(len(key.meaning.split()) for key in keys)


def summary(cls: Any) -> str:
    """Return the first paragraph of a docstring."""
    return " ".join(text_of(cls).partition("\n\n")[0].split())


def sections_in(hint: Any) -> list[type]:
    """Return the classes of the sections that a key accepts."""
    hint = getattr(hint, "__value__", hint)
    if isinstance(hint, type) and hasattr(hint, "__dataclass_fields__") and hint.__module__.startswith("fedsim."):
        return [hint]
    parts = get_args(hint)[:1] if get_origin(hint) is not None and hasattr(hint, "__metadata__") else get_args(hint)
    return [inner for part in parts for inner in sections_in(part)]


@dataclass(frozen=True)
class Group:
    """Keys that several kinds have in common.

    Attributes:
        kinds: names of these kinds.
        keys: the keys, with the same default, values and meaning for all of them.
    """

    kinds: tuple[str, ...]
    keys: list[Key]


def groups(classes: dict[str, type], least: int) -> list[Group]:
    """Return the groups of common keys, from the largest number of kinds to the smallest.

    A group saves the rows that its keys would have in the tables of the other kinds. Groups that save fewer than
    `least` rows are left out.
    """
    kinds: dict[Key, list[str]] = {}
    for kind, cls in classes.items():
        for key in keys_of_section(cls):
            kinds.setdefault(key, []).append(kind)
    together: dict[tuple[str, ...], list[Key]] = {}
    for key, names in kinds.items():
        together.setdefault(tuple(names), []).append(key)
    found = [Group(names, keys) for names, keys in together.items() if (len(names) - 1) * len(keys) >= least]
    return sorted(found, key=lambda group: -len(group.kinds))


def types_of(cls: type) -> dict[str, Any]:
    """Return the annotations of a class by name."""
    return get_type_hints(cls, include_extras=True)
