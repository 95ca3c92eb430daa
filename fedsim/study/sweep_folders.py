"""Chooses the folder of a sweep that names none. Only sweeps that extend each other share one."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import chain, count
from pathlib import Path
from typing import Any

from fedsim.results.folder import RUN, SWEEP, write_whole
from fedsim.results.result import STUDY, StudyResult
from fedsim.scenario.fingerprint import content
from fedsim.scenario.provided_objects import Provided
from fedsim.study.folder import refuse_unwritable
from fedsim.system.locks import alone

# These keys only add runs, or do not change any.
_FREE = re.compile(r"(seeds|select\.(seeds|per_seed|trials)|claim|question|checkpoint|engine\.(?!device)\w+)(\.|$)")
_AXIS = re.compile(r"(^|\.)(sweep|report)\.")
_COMMON = ""


def default_folder(name: str, source: Mapping[str, Any]) -> str:
    """Return `runs/NAME`, or else the first folder with a number, if it is free or has a sweep of the same task."""
    task = _task_of(source)
    folders = (Path("runs", each) for each in chain([name], (f"{name}-{number}" for number in count(2))))
    return str(next(folder for folder in folders if _takes(folder, task)))


def remember_task(folder: Path, source: Mapping[str, Any]) -> None:
    """Record the latest sweep of a folder. Unlike `study.json`, this covers Python objects."""
    folder.mkdir(parents=True, exist_ok=True)
    task = _task_of(source)
    if _first_claim(folder / SWEEP, task) != task:
        with alone(folder):
            write_whole(folder / SWEEP, json.dumps(task) + "\n")


def has_results_other_than_sweep(root: Path) -> bool:
    return (root / RUN).exists() or ((root / STUDY).exists() and "sweep" not in StudyResult(root).facts)


def _takes(folder: Path, task: Mapping[str, str]) -> bool:
    """Claim a free folder at once, since other sweeps may start at the same time. Else compare its task."""
    if has_results_other_than_sweep(folder):
        return False
    if (folder / STUDY).exists() and not (folder / SWEEP).exists():
        stored = _task_of(StudyResult(folder).facts["source"])
    else:
        if not (folder / SWEEP).exists():
            refuse_unwritable(folder)
            folder.mkdir(parents=True, exist_ok=True)
        stored = _first_claim(folder / SWEEP, task)
    return stored.items() <= task.items() or task.items() <= stored.items()


def _first_claim(file: Path, task: Mapping[str, str]) -> dict[str, str]:
    """Return the first line of a file, to which all sweeps append that find it missing."""
    if not (file.exists() and file.stat().st_size):
        with file.open("a", encoding="utf-8") as opened:
            opened.write(json.dumps(task) + "\n")
    return json.loads(file.read_text(encoding="utf-8").partition("\n")[0])


def _task_of(source: Mapping[str, Any]) -> dict[str, str]:
    """Return a hash of each variant and baseline, and one of all other keys, without the values of axes and seeds."""
    keys_by_owner: dict[str, dict[str, Any]] = defaultdict(dict)
    keys_by_owner[_COMMON]["short"] = source["short"]
    for key, value in dict(_leaves({**source["source"], **source["overrides"]})).items():
        owner = _COMMON
        if match := re.fullmatch(r"(variants\.[^.]*)\.?(.*)", key):
            owner, key = match.groups()
        if key == "baselines" and isinstance(value, list):
            keys_by_owner |= {f"baselines.{name}": {} for name in value}
            value = bool(value)
        is_unused = key.startswith("short.") and not source["short"]
        keys_by_owner[owner] |= {} if is_unused or _FREE.match(key) or key == "sweep" else {key: value}
    return {owner: content(sorted(keys.items())).hash for owner, keys in keys_by_owner.items()}


def _leaves(value: Any, key: str = "") -> Iterator[tuple[str, Any]]:
    if _AXIS.search(key):
        yield key, None
    elif isinstance(value, Mapping) and value:
        for name, inner in value.items():
            step = name.replace(".", ",") if key == "variants" else name
            yield from _leaves(inner, f"{key}.{step}".lstrip("."))
    elif isinstance(value, Provided):
        hashes = [part.hash for part in (*value.contents.values(), *value.bulk.values())]
        yield key, [*hashes, value.weights] if value.weights else hashes
    else:
        yield key, value
