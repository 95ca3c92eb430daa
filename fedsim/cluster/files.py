"""Loads clusters by name or from a file."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from fedsim.cluster.sections import Cluster
from fedsim.components.factory import make
from fedsim.components.parse import read_yaml
from fedsim.errors import InputError, did_you_mean, refusal
from fedsim.files import shipped_folders
from fedsim.formats.text import decoded, records

METADATA_KEYS = ("name", "description", "source")


def shipped() -> dict[str, Path]:
    """Return the clusters that come with fedsim, by name."""
    return {file.stem: file for folder in shipped_folders("clusters") for file in sorted(folder.glob("*.yaml"))}


def summaries() -> dict[str, str]:
    """Return the description of each cluster that comes with fedsim."""
    return {name: read_yaml(file)[0]["description"] for name, file in shipped().items()}


def table(file: Path, key: str, needed: Collection[str]) -> list[tuple[int, dict[str, str]]]:
    """Read a table from a text file, and return `(line number, {column name: cell})` for each row.

    Args:
        key: the scenario key that names the file, for error messages.
        needed: names of required columns. The first line that has them all is the header, or else the very first line.

    Raises:
        InputError: the file cannot be read as a table.
    """
    try:
        data = file.read_bytes()
    except OSError as error:
        raise InputError(f"{key}: {file}: cannot be read: {error.strerror}") from None
    return records(f"{key}: {file}", decoded(data, f"{key}: {file}"), needed)


def cluster_of(section: Mapping[str, Any], base: Path = Path()) -> Cluster:
    """Return the `Cluster` that a scenario's section `cluster` describes.

    If the section has the key `file`, that file supplies the keys which the section lacks. `file` is a path relative to
    the folder `base`, or the name of a cluster that comes with fedsim.

    Raises:
        InputError: a key is wrong, or the file does not exist.
    """
    return make(Cluster, _completed(section, base), base, ("cluster",))


def _completed(section: Mapping[str, Any], base: Path) -> dict[str, Any]:
    """Return a copy of a section without the key `file`. That file supplies the keys which the section lacks.

    Raises:
        InputError: the cluster does not exist.
    """
    if "file" not in section:
        return dict(section)
    file = _find_cluster_file(str(section["file"]), base)
    error_for_other_content = "this file describes no cluster. Write the sections compute: and links:"
    content, _ = read_yaml(file, otherwise=error_for_other_content)
    of_file = {key: value for key, value in content.items() if key not in METADATA_KEYS}
    of_scenario = {key: value for key, value in section.items() if key != "file"}
    return _merged(below=of_file, above=of_scenario)


def _find_cluster_file(name: str, base: Path) -> Path:
    """Return the file of this name in the folder `base`, or else that of a cluster which comes with fedsim."""
    known = shipped()
    candidates = [path for path in (base / name, known.get(name)) if path is not None and path.is_file()]
    if not candidates:
        hint = f"{did_you_mean(name, known)}. Give the path of a file, or one of {', '.join(known)}"
        text = f"found neither a file {name!r} in the scenario's folder nor a cluster of that name{hint}"
        raise refusal([(("cluster", "file"), text)])
    return candidates[0]


def _merged(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two sections, and their subsections too. Keys of `above` take precedence."""
    merged = dict(below)
    for key, value in above.items():
        are_sections = isinstance(value, Mapping) and isinstance(merged.get(key), Mapping)
        merged[key] = _merged(merged[key], value) if are_sections else value
    return merged
