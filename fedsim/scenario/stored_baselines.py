"""Reads `baselines.tuned`: the values of an earlier tuning, with which a study only has to tune the user's method."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from fedsim.scenario.variants import Variant

EXAMPLE = "{tuned: {nids: {algorithm.eta: 0.1}}, unsettled: [nids]}"
ON_STORED_VALUES = "the baselines have stored values. If you have changed the task, tune them again with baselines=all"
ON_CHANGED_TASK = "the baselines were tuned for another task. Tune them again with baselines=all, or list some of them"
# These keys do not change which values are best.
_NOT_OF_TASK = ("name", "claim", "question", "seeds", "baselines", "record", "keep", "checkpoint", "engine", "short")
_EFFORT = ("trials", "seeds", "per_seed", "curves")  # keys of `select`


class Stored(NamedTuple):
    """The cell of each tuning of a method in one panel, and whether its search had not settled."""

    cells: Sequence[Mapping[str, Any]]
    is_unsettled: bool


def is_store(section: Any) -> bool:
    """Return whether the section `baselines` has stored values."""
    return isinstance(section, Mapping) and "tuned" in section


def is_valid_store(section: Mapping[str, Any]) -> bool:
    """Return whether every panel has cells for each of its methods, and lists some of these as `unsettled`."""
    if section.keys() - {"tuned", "unsettled", "except", "task"} or not isinstance(section.get("except", []), list):
        return False
    if isinstance(section["tuned"], list):
        has_reports = all(
            isinstance(panel, Mapping) and isinstance(panel.get("report"), Mapping) for panel in section["tuned"]
        )
        if "unsettled" in section or not has_reports:
            return False
    for panel in _panels(section):
        cells, unsettled = panel.get("values"), panel.get("unsettled", [])
        if panel.keys() - {"report", "values", "unsettled"}:
            return False
        if not isinstance(cells, Mapping) or not isinstance(unsettled, list):
            return False
        if not all(map(_are_cells, cells.values())) or not all(name in list(cells) for name in unsettled):
            return False
    return True


def _are_cells(values: Any) -> bool:
    """Return whether a method has one cell with dotted keys, or a list of cells that all have the same ones."""
    cells = _as_list(values)
    if not cells or not all(isinstance(cell, Mapping) and cell.keys() == cells[0].keys() for cell in cells):
        return False
    return all("." in str(key) for key in cells[0])


def _as_list(values: Any) -> list[Any]:
    return values if isinstance(values, list) else [values]


def _panels(section: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the panels of a store. One without `report` holds for all reported values."""
    if isinstance(section["tuned"], list):
        return section["tuned"]
    return [{"values": section["tuned"], "unsettled": section.get("unsettled", [])}]


def stored_names(section: Any) -> list[str]:
    """Return the methods and variants that have values in the section `baselines`. An invalid section has none."""
    if not (is_store(section) and is_valid_store(section)):
        return []
    return [*dict.fromkeys(name for panel in _panels(section) for name in panel["values"])]


def stored_for(variant: Variant) -> Stored | None:
    """Return the stored values of a baseline for its reported values, or None if it must be tuned."""
    if not variant.baseline or variant.is_tuned_per_seed or not is_store(variant.sections.get("baselines")):
        return None
    name = variant.method_name
    for panel in _panels(variant.sections["baselines"]):
        if panel.get("report", variant.reported) == variant.reported and name in panel["values"]:
            return Stored(_as_list(panel["values"][name]), name in panel.get("unsettled", ()))
    return None


def task_digest(sections: Mapping[str, Any]) -> str:
    """Return a short hash of the settings for which baselines are tuned.

    `sections` are those of the scenario, without the user's method. Each panel names its own reported values, so only
    the keys of `report` count.
    """
    task = {key: value for key, value in sections.items() if key not in _NOT_OF_TASK and value not in (None, {})}
    if isinstance(task.get("report"), Mapping):
        task["report"] = [*task["report"]]
    if isinstance(task.get("select"), Mapping):
        task["select"] = {key: value for key, value in task["select"].items() if key not in _EFFORT}
    text = json.dumps(_with_text_keys(task), sort_keys=True, default=repr)
    return f"x{hashlib.sha256(text.encode()).hexdigest()[:10]}"  # The letter keeps YAML from reading a number.


def _with_text_keys(value: Any) -> Any:
    """Return nested sections in the form that they have in `study.json`, so that a resumed study has the same hash."""
    if isinstance(value, Mapping):
        return {str(key): _with_text_keys(child) for key, child in value.items()}
    return value


def with_warning_on_task(variant: Variant, digest: str) -> Variant:
    """Return a variant with a warning if it has stored values, unless these are for the task with this digest."""
    section = variant.sections["baselines"] if stored_for(variant) else None
    if section is None or section.get("task") == digest:
        return variant
    return replace(variant, warnings=(*variant.warnings, ON_CHANGED_TASK if "task" in section else ON_STORED_VALUES))
