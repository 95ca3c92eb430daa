"""Runs by panel and line: the panels of a figure, or the columns of a table, and the variants in each."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.errors import InputError, did_you_mean
from fedsim.results.comparison.curves import EDGE, at_edges, variants

if TYPE_CHECKING:
    from fedsim.results.result import Result, StudyResult

FOLDER = "folder"
SEPARATOR = re.compile(r"(, |: )")

Lines = dict[str, list["Result"]]
Leaves = dict[str, Any]


@dataclass(frozen=True)
class _Line:
    """The runs of a variant that belong to one group."""

    source: Result | StudyResult
    name: str
    runs: list[Result]
    at_edge: bool


def grouped(command: str, results: Sequence[Result | StudyResult], by: str | None = None) -> dict[str, Lines]:
    """Return the runs of each variant, in the scenario's order, for each value of `by`.

    Args:
        command: what the errors begin with.
        by: `folder`, or a key or section of the scenario, such as `topology.n` or `topology`, or several with commas
            between them. None: one group, "".

    Returns:
        Titles such as `n = 8`, and for each the variants. The same method has the same name in all of them. A name
        ends in a dagger if the tuning has selected the first or last value that it tried, so that a better may exist.

    Raises:
        InputError: no run has the key.
    """
    variant_lines = []
    for result in results:
        variant_lines += [
            _Line(result, name, runs, name in at_edges(result)) for name, runs in variants(result).items()
        ]
    if by is None:
        return {"": _runs_by_name(variant_lines)}
    if by == FOLDER:
        titles = path_titles([result.folder for result in results])
        groups = {
            titles[result.folder]: [line for line in variant_lines if line.source is result] for result in results
        }
        return _named_groups(groups)
    # If the study itself reports its variants by this key, its runs have recorded their group and their method.
    if by == reported_axis(results) and all("reported_as" in line.runs[0].facts for line in variant_lines):
        return _by_reported_value(variant_lines)
    return _by_key(command, variant_lines, by)


def _by_key(command: str, lines: Sequence[_Line], by: str) -> dict[str, Lines]:
    """Group variants by the value of the scenario key `by`, and return `{title: {variant: runs}}`.

    A `_Line` is a variant with its runs. It is split if its runs differ in the key. The key may be a section of the
    scenario, so each run has a dictionary of settings.
    """
    values = {run.folder: value_of(run, by) for line in lines for run in line.runs}
    if not any(values.values()):
        known = [FOLDER, *dict.fromkeys(key for line in lines for key, _ in nested(line.runs[0].settings))]
        raise InputError(
            f"{command}: no run has the key {by!r}{did_you_mean(by, known)}. Give {FOLDER!r}, or a key of the scenario"
            " such as topology.n."
        )
    titles = _titles(by, values)
    groups: dict[str, list[_Line]] = {}
    for line in lines:
        for title in dict.fromkeys(titles[run.folder] for run in line.runs):
            runs = [run for run in line.runs if titles[run.folder] == title]
            groups.setdefault(title, []).append(replace(line, runs=runs))
    # The names of the variants need not repeat the values that the title of their group shows.
    values_by_title = {titles[folder]: [*map(_text, settings.values())] for folder, settings in values.items()}
    return _named_groups(_shorten_names(groups, values_by_title))


def _by_reported_value(lines: Sequence[_Line]) -> dict[str, Lines]:
    """Group variants as their study reports them, and return `{title: {method: runs}}`.

    A study may report each method for several values of a key. The entry `reported_as` in `run.json` then has the title
    of the run's value and the name of its method. A tuning run also keeps the tried parameters (its cell) in its name.
    """
    groups: dict[str, list[_Line]] = {}
    for line in lines:
        names = line.runs[0].facts["reported_as"]
        groups.setdefault(names["value"], []).append(replace(line, name=names["method"] + _cell_of(line)))
    return _named_groups(groups)


def _cell_of(line: _Line) -> str:
    """Return the end of a tuning run's name, which has the values of its cell."""
    facts = line.runs[0].facts
    return line.name.removeprefix(facts.get("of") or "") if facts.get("is_tuning") and facts.get("cell") else ""


def _named_groups(groups: Mapping[str, Sequence[_Line]]) -> dict[str, Lines]:
    """Return `{title: {name: runs}}` for groups of variants, with the same name for a method in all groups.

    `at_edge` means that the tuned parameters are at an edge of those tried. The name then gets a dagger, which refers
    to a footnote. If one group needs the dagger, all get it, so that the method has one row in a table and one colour
    in a figure.
    """
    at_any_edge = {line.name for lines in groups.values() for line in lines if line.at_edge}
    named = {}
    for title, lines in groups.items():
        marked = [replace(line, at_edge=line.name in at_any_edge) for line in lines]
        named[title] = _runs_by_name(marked, groups=[*groups.values()])
    return named


def reported_axis(results: Sequence[Result | StudyResult]) -> str | None:
    """Return the key that a study reports its variants for, as `reported` in `study.json` has it: panels and columns.

    None if there is none, or if the results differ in it.
    """
    keys = {result.facts.get("reported") for result in results}
    return keys.pop() if len(keys) == 1 else None


def value_of(run: Result, key: str) -> Leaves:
    """Return the value of a key of the run's scenario, or else of `run.json`, by the dotted keys of its leaves.

    Several keys have commas between them.
    """
    if "," in key:
        return {name: leaf for part in key.split(",") for name, leaf in value_of(run, part.strip()).items()}
    for root in (run.settings, run.facts):
        value: Any = root
        for part in key.split("."):
            value = value.get(part) if isinstance(value, Mapping) else None
        if value is not None:
            return {name: leaf for name, leaf in nested({key: value}) if not isinstance(leaf, Mapping)}
    return {}


def path_titles(folders: Iterable[Path]) -> dict[Path, str]:
    """Return each folder's name, with as many of the folders above as tell it from the others."""
    places = {folder: folder.resolve() for folder in folders}
    titles: dict[Path, str] = {}
    for depth in range(1, max((len(path.parts) for path in places.values()), default=1) + 1):
        titles = {folder: "/".join(path.parts[-depth:]) for folder, path in places.items()}
        if len(set(titles.values())) == len(set(places.values())):
            break
    return titles


def _runs_by_name(lines: Sequence[_Line], groups: Sequence[Sequence[_Line]] = ()) -> Lines:
    """Return the runs of each variant in `lines`, by the name that tables and figures show.

    `groups` are all groups of the table or figure; by default, `lines` is the only one. If any group has a name twice,
    every name begins with the folder of its result, as in `folder: name`. A dagger (`EDGE`) follows if the tuned
    parameters are at an edge of their grid.
    """
    groups = groups or [lines]
    repeated = any(len({line.name for line in group}) < len(group) for group in groups)
    if repeated:
        titles = path_titles([line.source.folder for group in groups for line in group])
    else:
        titles = {}
    by_name: Lines = {}
    for line in lines:
        before = f"{titles[line.source.folder]}: " if titles else ""
        mark = EDGE if line.at_edge else ""
        by_name.setdefault(before + line.name + mark, []).extend(line.runs)
    return by_name


def nested(section: Mapping[str, Any], above: str = "") -> Iterator[tuple[str, Any]]:
    """Yield every dotted key with its value. A section comes before its own keys."""
    for key, value in section.items():
        yield f"{above}{key}", value
        if isinstance(value, Mapping):
            yield from nested(value, f"{above}{key}.")


def _titles(by: str, values: Mapping[Path, Leaves]) -> dict[Path, str]:
    """Return a title for each run from the settings that differ between the runs, or from all if none differs."""
    names = list(dict.fromkeys(name for leaves in values.values() for name in leaves))
    differing = [name for name in names if len({repr(leaves.get(name)) for leaves in values.values()}) > 1]
    shown = differing or names
    return {folder: _title(leaves, shown) or f"no {by}" for folder, leaves in values.items()}


def _title(settings: Leaves, shown_keys: Sequence[str]) -> str:
    """Return a title such as `ring, n = 8` from some of the settings, which have dotted keys such as `topology.n`.

    A string stands alone. Any other value follows the last part of its key.
    """
    parts = []
    for key in shown_keys:
        value = settings.get(key)
        if isinstance(value, str):
            parts.append(value)
        elif value is not None:
            short_key = key.rpartition(".")[2]
            parts.append(f"{short_key} = {_text(value)}")
    return ", ".join(parts)


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if isinstance(value, float) else str(value)


def _shorten_names(
    groups: Mapping[str, Sequence[_Line]], values_by_title: Mapping[str, Sequence[str]]
) -> dict[str, list[_Line]]:
    """Remove from the names of variants the parts that only repeat the title of their group.

    In the group `n = 8`, whose values are `["8"]`, the name `EXTRA, n=8` becomes `EXTRA`. It is then the same method as
    `EXTRA, n=16` in another group.
    """
    shorter = {}
    for title, lines in groups.items():
        parts_unique_to_group = _parts_only_in(title, groups)
        redundant = {part for part in parts_unique_to_group if _mentions(part, values_by_title[title])}
        shorter[title] = [replace(line, name=_without(line.name, redundant)) for line in lines]
    return shorter


def _parts_only_in(title: str, groups: Mapping[str, Sequence[_Line]]) -> set[str]:
    """Return the parts that all names in the group `title` share, and that no name in another group has."""
    shared = set.intersection(*(_name_parts(line.name) for line in groups[title]))
    other_lines = [line for other, lines in groups.items() if other != title for line in lines]
    return shared.difference(*(_name_parts(line.name) for line in other_lines))


def _name_parts(name: str) -> set[str]:
    """Return the texts between the commas and colons of a name."""
    return set(SEPARATOR.split(name)[::2])  # The odd places have the separators.


def _mentions(text: str, values: Sequence[str]) -> bool:
    """Return whether a text contains one of the values as a whole word or number."""
    patterns = [rf"(?<![\w.]){re.escape(value)}(?![\w.])" for value in values if value]
    return any(re.search(pattern, text) for pattern in patterns)


def _without(name: str, redundant: set[str]) -> str:
    """Return a name without some of its parts and their separators, unless nothing would remain."""
    pieces = SEPARATOR.split(name)  # texts, with a separator between two
    kept_places = [place for place in range(0, len(pieces), 2) if pieces[place] not in redundant]
    if not kept_places:
        return name
    first, *later = kept_places
    return pieces[first] + "".join(pieces[place - 1] + pieces[place] for place in later)
