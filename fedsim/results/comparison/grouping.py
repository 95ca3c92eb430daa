"""Runs by panel and line: the panels of a figure, or the columns of a table, and the variants in each."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.errors import InputError, did_you_mean
from fedsim.results.comparison.caveats import EDGE_MARK, grid_edges_by_variant
from fedsim.results.comparison.curves import variants
from fedsim.scenario.general_keys import parts_of
from fedsim.scenario.grid import distinguishing_titles, value_as_text

if TYPE_CHECKING:
    from fedsim.results.result import Result, StudyResult

FOLDER = "folder"
SEPARATOR = re.compile(r"(, |: )")

RunsByVariant = dict[str, list["Result"]]
FlatSettings = dict[str, Any]


@dataclass(frozen=True)
class _Variant:
    """The runs of a variant that belong to one group."""

    source: Result | StudyResult
    name: str
    runs: list[Result]
    is_tuned_to_edge: bool


def grouped(
    command: str, results: Sequence[Result | StudyResult], by: str | None = None, marks_namesakes: bool = True
) -> dict[str, RunsByVariant]:
    """Return the runs of each variant, in the scenario's order, for each value of `by`.

    Args:
        command: what the errors begin with.
        by: `folder`, or a key or section of the scenario, such as `topology.n` or `topology`, or several with commas
            between them. None: one group, "".
        marks_namesakes: whether a method with a dagger has it in all groups, as a common legend or row needs.

    Returns:
        `{title: {name: runs}}`, with titles such as `n = 8`. A method has the same name in all groups. The name ends
        in a dagger if its tuning has selected the first or last value that it tried, since a better one may exist.

    Raises:
        InputError: no run has the key.
    """
    all_variants = [
        _Variant(result, name, runs, is_tuned_to_edge=name in grid_edges_by_variant(result))
        for result in results
        for name, runs in variants(result).items()
    ]
    if by is None:
        return _named({"": all_variants}, marks_namesakes=False)

    groups: dict[str, list[_Variant]] = {}
    if by == FOLDER:
        titles = path_titles([result.folder for result in results])
        for result in results:
            groups[titles[result.folder]] = [variant for variant in all_variants if variant.source is result]
    elif by == reported_axis(results) and all("reported_as" in variant.runs[0].facts for variant in all_variants):
        # The study is split by this key. A run then records its group, as in `{"value": "n = 8", "method": "EXTRA"}`.
        for variant in all_variants:
            facts = variant.runs[0].facts
            name = facts["reported_as"]["method"]
            if facts.get("is_tuning") and facts.get("cell"):
                # Each cell of a tuning is a variant. Its name is that of the tuned variant, followed by its values.
                name += variant.name.removeprefix(facts.get("of") or "")
            groups.setdefault(facts["reported_as"]["value"], []).append(replace(variant, name=name))
    else:
        groups = _by_key(command, all_variants, by)
    return _named(groups, marks_namesakes)


def ungrouped(command: str, results: Sequence[Result | StudyResult]) -> RunsByVariant:
    """Return the runs of all variants, by the names that tables and figures show."""
    (only_group,) = grouped(command, results).values()
    return only_group


def reported_axis(results: Sequence[Result | StudyResult]) -> str | None:
    """Return the key, such as `topology.n`, whose values each get a panel or a column in the studies' reports.

    The result is None unless all results have the same key.
    """
    keys = {result.facts.get("reported") for result in results}
    return keys.pop() if len(keys) == 1 else None


def _by_key(command: str, all_variants: Sequence[_Variant], by: str) -> dict[str, list[_Variant]]:
    """Group variants by the value of a key or a section of the scenario. A variant whose runs differ in it is split."""
    settings_by_folder = {run.folder: settings_under(run, by) for variant in all_variants for run in variant.runs}
    if not any(settings_by_folder.values()):
        keys = dict.fromkeys(key for variant in all_variants for key, _ in dotted_items(variant.runs[0].settings))
        raise InputError(
            f"{command}: no run has the key {by!r}{did_you_mean(by, [FOLDER, *keys])}. Give {FOLDER!r}, or a key of the"
            " scenario such as topology.n."
        )

    # A title, such as `ring, n = 8`, shows the settings that differ between the runs, or all settings if none differs.
    titles = distinguishing_titles(list(settings_by_folder.values()), exact_text)
    title_of = {folder: title or f"no {by}" for folder, title in zip(settings_by_folder, titles, strict=True)}
    groups: dict[str, list[_Variant]] = {}
    for variant in all_variants:
        for title in dict.fromkeys(title_of[run.folder] for run in variant.runs):
            runs = [run for run in variant.runs if title_of[run.folder] == title]
            groups.setdefault(title, []).append(replace(variant, runs=runs))

    # Remove the parts of names that only repeat their title. In the group `n = 8`, the name `EXTRA, n=8` becomes
    # `EXTRA`, and so is the same method as `EXTRA, n=16` in another group.
    settings_by_title = {title_of[folder]: settings for folder, settings in settings_by_folder.items()}
    shortened = {}
    for title, group in groups.items():
        shared_parts = set.intersection(*(_name_parts(variant.name) for variant in group))
        # A part that other groups have too belongs to the method, even if it contains this group's value.
        other_parts = (_name_parts(variant.name) for other in groups if other != title for variant in groups[other])
        values = [exact_text(value) for value in settings_by_title[title].values()]
        redundant = {part for part in shared_parts.difference(*other_parts) if _mentions(part, values)}
        shortened[title] = [replace(variant, name=_without_parts(variant.name, redundant)) for variant in group]
    return shortened


def _named(groups: Mapping[str, Sequence[_Variant]], marks_namesakes: bool) -> dict[str, RunsByVariant]:
    """Return `{title: {name: runs}}`, with the names that tables and figures show.

    If any group has a name twice, every name begins with the folder of its result, as in `folder: name`. A name ends in
    a dagger if the variant `is_tuned_to_edge`. With `marks_namesakes`, it does so in all groups. Otherwise, a method
    would have two rows in a table, and two colours in a figure.
    """
    all_variants = [variant for group in groups.values() for variant in group]
    names_at_edge = {variant.name for variant in all_variants if variant.is_tuned_to_edge}
    repeats_a_name = any(len({variant.name for variant in group}) < len(group) for group in groups.values())
    folder_titles = path_titles([variant.source.folder for variant in all_variants]) if repeats_a_name else {}

    named: dict[str, RunsByVariant] = {title: {} for title in groups}
    for title, group in groups.items():
        for variant in group:
            prefix = f"{folder_titles[variant.source.folder]}: " if repeats_a_name else ""
            has_dagger = variant.name in names_at_edge if marks_namesakes else variant.is_tuned_to_edge
            name = prefix + variant.name + (EDGE_MARK if has_dagger else "")
            named[title].setdefault(name, []).extend(variant.runs)
    return named


def path_titles(folders: Iterable[Path]) -> dict[Path, str]:
    """Return for each folder the end of its path, with just enough parts to distinguish all folders."""
    absolute_paths = {folder: folder.resolve() for folder in folders}
    n_distinct_folders = len(set(absolute_paths.values()))
    max_parts = max((len(path.parts) for path in absolute_paths.values()), default=1)
    titles: dict[Path, str] = {}
    for n_parts in range(1, max_parts + 1):
        titles = {folder: "/".join(path.parts[-n_parts:]) for folder, path in absolute_paths.items()}
        are_distinct = len(set(titles.values())) == n_distinct_folders
        if are_distinct:
            break
    return titles


def settings_under(run: Result, key: str) -> FlatSettings:
    """Look up a key in the run's scenario, or else in `run.json`, and return the settings there as a flat dictionary.

    For example, "topology" gives `{"topology.kind": "ring", "topology.n": 8}`, and an unknown key gives `{}`. Several
    keys may be joined by commas.
    """
    if "," in key:
        merged: FlatSettings = {}
        for single_key in key.split(","):
            merged |= settings_under(run, single_key.strip())
        return merged
    value: Any
    for value in (run.settings, run.facts):
        for part in parts_of(key):
            value = value.get(part) if isinstance(value, Mapping) else None
        if value is not None:
            return {name: leaf for name, leaf in dotted_items({key: value}) if not isinstance(leaf, Mapping)}
    return {}


def dotted_items(section: Mapping[str, Any], above: str = "") -> Iterator[tuple[str, Any]]:
    """Yield every dotted key with its value. A section comes before its own keys."""
    for key, value in section.items():
        yield f"{above}{key}", value
        if isinstance(value, Mapping):
            yield from dotted_items(value, f"{above}{key}.")


def exact_text(value: Any) -> str:
    """Return a setting as text. A float has a short form such as `1e+06` if that is exact."""
    if isinstance(value, float) and float(f"{value:g}") == value:
        return f"{value:g}"
    return value_as_text(value)


def _name_parts(name: str) -> set[str]:
    """Return the texts between the commas and colons of a name."""
    return set(SEPARATOR.split(name)[::2])  # The odd places have the separators.


def _mentions(text: str, values: Sequence[str]) -> bool:
    """Return whether a text contains one of the values as a whole word or number."""
    patterns = [rf"(?<![\w.]){re.escape(value)}(?![\w.])" for value in values if value]
    return any(re.search(pattern, text) for pattern in patterns)


def _without_parts(name: str, redundant: set[str]) -> str:
    """Remove parts from a name, unless nothing would remain: `EXTRA, n=8` without `n=8` is `EXTRA`."""
    pieces = SEPARATOR.split(name)  # such as ["EXTRA", ", ", "n=8"]
    parts = pieces[::2]
    separators_before = ["", *pieces[1::2]]
    kept_pieces = []
    for separator, part in zip(separators_before, parts, strict=True):
        if part not in redundant:
            kept_pieces += [separator, part]
    if not kept_pieces:
        return name
    return "".join(kept_pieces[1:])  # The first remaining part needs no separator.
