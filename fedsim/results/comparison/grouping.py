"""Runs by panel and line: the panels of a figure, or the columns of a table, and the variants in each."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.errors import InputError, did_you_mean
from fedsim.results.comparison.curves import EDGE_MARK, grid_edges_by_variant, variants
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


def grouped(command: str, results: Sequence[Result | StudyResult], by: str | None = None) -> dict[str, RunsByVariant]:
    """Return the runs of each variant, in the scenario's order, for each value of `by`.

    Args:
        command: what the errors begin with.
        by: `folder`, or a key or section of the scenario, such as `topology.n` or `topology`, or several with commas
            between them. None: one group, "".

    Returns:
        `{title: {name: runs}}`, with titles such as `n = 8`. A method has the same name in all groups. The name ends
        in a dagger if its tuning has selected the first or last value that it tried, since a better one may exist.

    Raises:
        InputError: no run has the key.
    """
    all_variants = []
    for result in results:
        for name, runs in variants(result).items():
            all_variants.append(_Variant(result, name, runs, is_tuned_to_edge=name in grid_edges_by_variant(result)))
    if by is None:
        return {"": _runs_by_name(all_variants, all_groups=[all_variants])}
    if by == FOLDER:
        return _by_folder(results, all_variants)
    # A study may name a key by which its results are split (`reported_axis`). Each run then records the title of its
    # group and its method under "reported_as".
    if by == reported_axis(results) and all("reported_as" in variant.runs[0].facts for variant in all_variants):
        return _by_reported_value(all_variants)
    return _by_key(command, all_variants, by)


def ungrouped(command: str, results: Sequence[Result | StudyResult]) -> RunsByVariant:
    """Return the runs of all variants, by the names that tables and figures show."""
    (only_group,) = grouped(command, results).values()
    return only_group


def _by_folder(results: Sequence[Result | StudyResult], all_variants: Sequence[_Variant]) -> dict[str, RunsByVariant]:
    """Group variants by the folder of their result, and return `{title: {variant: runs}}`."""
    titles = path_titles([result.folder for result in results])
    groups = {
        titles[result.folder]: [variant for variant in all_variants if variant.source is result] for result in results
    }
    return _named_groups(groups)


def _by_key(command: str, all_variants: Sequence[_Variant], by: str) -> dict[str, RunsByVariant]:
    """Group variants by the value of the scenario key `by`, and return `{title: {variant: runs}}`.

    `command` is the beginning of the error message if no run has the key.
    """
    # Each run is identified by its folder. It has several settings if `by` is a whole section, such as `topology`.
    settings_by_folder = {run.folder: settings_under(run, by) for variant in all_variants for run in variant.runs}
    if not any(settings_by_folder.values()):
        raise _unknown_key(command, all_variants, by)
    title_by_folder = _titles(by, settings_by_folder)
    groups = _split_by_title(all_variants, title_by_folder)
    # The names of the variants need not repeat the values that the title of their group shows.
    values_shown_in_title = {
        title_by_folder[folder]: [exact_text(value) for value in settings.values()]
        for folder, settings in settings_by_folder.items()
    }
    return _named_groups(_shorten_names(groups, values_shown_in_title))


def _unknown_key(command: str, all_variants: Sequence[_Variant], by: str) -> InputError:
    """Return the error for a key that no run has, with a suggestion."""
    known = [
        FOLDER,
        *dict.fromkeys(key for variant in all_variants for key, _ in dotted_items(variant.runs[0].settings)),
    ]
    return InputError(
        f"{command}: no run has the key {by!r}{did_you_mean(by, known)}. Give {FOLDER!r}, or a key of the scenario"
        " such as topology.n."
    )


def _split_by_title(all_variants: Sequence[_Variant], title_by_run: Mapping[Path, str]) -> dict[str, list[_Variant]]:
    """Group variants by the titles of their runs. A variant whose runs have different titles is split."""
    groups: dict[str, list[_Variant]] = {}
    for variant in all_variants:
        for title in dict.fromkeys(title_by_run[run.folder] for run in variant.runs):
            runs = [run for run in variant.runs if title_by_run[run.folder] == title]
            groups.setdefault(title, []).append(replace(variant, runs=runs))
    return groups


def _by_reported_value(all_variants: Sequence[_Variant]) -> dict[str, RunsByVariant]:
    """Group variants as their study reports them, and return `{title: {method: runs}}`.

    A run records its group under `reported_as`, for example `{"value": "n = 8", "method": "EXTRA"}`.
    """
    groups: dict[str, list[_Variant]] = {}
    for variant in all_variants:
        reported_as = variant.runs[0].facts["reported_as"]
        title = reported_as["value"]
        name = reported_as["method"] + _tuned_values_suffix(variant)
        groups.setdefault(title, []).append(replace(variant, name=name))
    return _named_groups(groups)


def _tuned_values_suffix(variant: _Variant) -> str:
    """Return the end of a variant's name that lists the parameters that it tries, or "" outside a tuning.

    In a tuning, each combination of parameters ("cell") is a variant. Its name begins with the name of the variant that
    is being tuned ("of").
    """
    facts = variant.runs[0].facts
    if not (facts.get("is_tuning") and facts.get("cell")):
        return ""
    tuned_variant_name = facts.get("of") or ""
    return variant.name.removeprefix(tuned_variant_name)


def _named_groups(groups: Mapping[str, Sequence[_Variant]]) -> dict[str, RunsByVariant]:
    """Return `{title: {name: runs}}`, in which a variant has the same displayed name in all groups.

    A displayed name ends in a dagger if the tuning chose a value at the edge of its grid (`is_tuned_to_edge`). If this
    holds in one group, the name gets the dagger in all. Otherwise, the variant would have two rows in a table, and two
    colours in a figure.
    """
    names_with_dagger = {variant.name for group in groups.values() for variant in group if variant.is_tuned_to_edge}
    named = {}
    for title, group in groups.items():
        marked = [replace(variant, is_tuned_to_edge=variant.name in names_with_dagger) for variant in group]
        named[title] = _runs_by_name(marked, all_groups=[*groups.values()])
    return named


def reported_axis(results: Sequence[Result | StudyResult]) -> str | None:
    """Return the key, such as `topology.n`, whose values each get a panel or a column in the studies' reports.

    The result is None unless all results have the same key.
    """
    keys = {result.facts.get("reported") for result in results}
    return keys.pop() if len(keys) == 1 else None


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
    for root in (run.settings, run.facts):
        value = _look_up(root, key)
        if value is not None:
            return {name: leaf for name, leaf in dotted_items({key: value}) if not isinstance(leaf, Mapping)}
    return {}


def _look_up(root: Mapping[str, Any], dotted_key: str) -> Any:
    """Return the value of a key such as `topology.n` in nested dictionaries, or None."""
    value: Any = root
    for part in dotted_key.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value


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


def _runs_by_name(group: Sequence[_Variant], all_groups: Sequence[Sequence[_Variant]]) -> RunsByVariant:
    """Return `{name: runs}` for a group of variants, with the names that tables and figures show.

    If any of `all_groups` has a name twice, every name begins with the folder of its result, as in `folder: name`. A
    name ends in a dagger if the tuned parameters are at an edge of their grid.
    """
    has_duplicate_name = any(map(_repeats_a_name, all_groups))
    folder_names = {}
    if has_duplicate_name:
        folder_names = path_titles([variant.source.folder for members in all_groups for variant in members])
    by_name: RunsByVariant = {}
    for variant in group:
        prefix = f"{folder_names[variant.source.folder]}: " if has_duplicate_name else ""
        dagger = EDGE_MARK if variant.is_tuned_to_edge else ""
        by_name.setdefault(prefix + variant.name + dagger, []).extend(variant.runs)
    return by_name


def _repeats_a_name(group: Sequence[_Variant]) -> bool:
    return len({variant.name for variant in group}) < len(group)


def dotted_items(section: Mapping[str, Any], above: str = "") -> Iterator[tuple[str, Any]]:
    """Yield every dotted key with its value. A section comes before its own keys."""
    for key, value in section.items():
        yield f"{above}{key}", value
        if isinstance(value, Mapping):
            yield from dotted_items(value, f"{above}{key}.")


def _titles(grouping_key: str, settings_by_folder: Mapping[Path, FlatSettings]) -> dict[Path, str]:
    """Return the title of each run's group, such as `ring, n = 8`, by the run's folder.

    A title shows the settings that differ between the runs, or all settings if none differs. If this leaves a title
    empty, it is "no topology" for the `grouping_key` "topology".
    """
    titles = distinguishing_titles(list(settings_by_folder.values()), exact_text)
    return {folder: title or f"no {grouping_key}" for folder, title in zip(settings_by_folder, titles, strict=True)}


def exact_text(value: Any) -> str:
    """Return a setting as text. A float has a short form such as `1e+06` if that is exact."""
    if isinstance(value, float):
        six_digit_text = f"{value:g}"
        loses_nothing = float(six_digit_text) == value
        if loses_nothing:
            return six_digit_text
    return value_as_text(value)


def _shorten_names(
    groups: Mapping[str, Sequence[_Variant]], values_by_title: Mapping[str, Sequence[str]]
) -> dict[str, list[_Variant]]:
    """Remove from the names of variants the parts that only repeat the title of their group.

    In the group `n = 8`, whose values are `["8"]`, the name `EXTRA, n=8` becomes `EXTRA`. It is then the same method as
    `EXTRA, n=16` in another group.
    """
    shorter = {}
    for title, group in groups.items():
        # A part that other groups have too belongs to the method, even if it contains this group's value.
        parts_unique_to_group = _parts_only_in(title, groups)
        redundant = {part for part in parts_unique_to_group if _mentions(part, values_by_title[title])}
        shorter[title] = [replace(variant, name=_without_parts(variant.name, redundant)) for variant in group]
    return shorter


def _parts_only_in(title: str, groups: Mapping[str, Sequence[_Variant]]) -> set[str]:
    """Return the parts that all names in the group `title` share, and that no name in another group has."""
    shared = set.intersection(*(_name_parts(variant.name) for variant in groups[title]))
    other_variants = [variant for other, group in groups.items() if other != title for variant in group]
    return shared.difference(*(_name_parts(variant.name) for variant in other_variants))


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
