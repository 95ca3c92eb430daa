"""Scenarios that come with fedsim, by name: `fedsim run quickstart` works in any folder."""

from __future__ import annotations

import re
from os import PathLike
from pathlib import Path

from fedsim.components.parse import read_yaml
from fedsim.errors import InputError, did_you_mean
from fedsim.files import shipped_folders

SUFFIXES = (".yaml", ".yml")


def shipped() -> dict[str, Path]:
    """Return the scenarios that come with fedsim, by name, such as `quickstart` and `paper/dadao-graphs`."""
    return {
        file.relative_to(folder).with_suffix("").as_posix(): file
        for folder in shipped_folders("scenarios")
        for file in sorted(folder.rglob("*.yaml"))
    }


def summaries(short: bool = False) -> dict[str, str]:
    """Return the first sentence of each scenario's claim, by name. With `short`, return only names, without reading."""
    if short:
        return dict.fromkeys(shipped(), "")
    return {name: _first_sentence_of_claim(file) for name, file in shipped().items()}


def _first_sentence_of_claim(file: Path) -> str:
    """Return the first sentence of the claim in a scenario file, on one line and without its full stop."""
    content, _ = read_yaml(file)
    claim = " ".join(str(content.get("claim", "")).split())
    # A sentence ends at a semicolon, or at a full stop before a capital letter, except after "et al".
    sentences = re.split(r"(?<!et al)\. (?=[A-Z])|; ", claim)
    return sentences[0].rstrip(".")


def located(scenario: str | PathLike[str]) -> Path:
    """Return the file or the folder of results at this path, or else the scenario of fedsim with this name.

    Raises:
        InputError: none of them exists.
    """
    file = Path(scenario)
    holds_results = any((file / name).exists() for name in ("run.json", "study.json"))
    if holds_results or (file.exists() and not file.is_dir()):
        return file
    shipped_by_name = shipped()
    # `scenarios/quickstart.yaml` is the path in a checkout, and works outside it, too.
    name = file.with_suffix("") if file.suffix in SUFFIXES else file
    for candidate in (name.as_posix(), name.as_posix().removeprefix("scenarios/")):
        if candidate in shipped_by_name:
            return shipped_by_name[candidate]
    if file.is_dir():  # A folder without results comes last, so that it does not hide a scenario of the same name.
        return file
    hint = did_you_mean(name.name, shipped_by_name)
    raise InputError(
        f"{scenario}: there is no such file, and no scenario of this name comes with fedsim{hint}. Give the path of a"
        " scenario (.yaml), or a name from `fedsim list scenario`"
    )


def base_of(file: Path) -> Path:
    """Return the folder of a scenario's relative names. The tasks of the suite have no files besides the user's."""
    folder = file.resolve().parent
    is_of_suite = any(folder == (scenarios / "suite").resolve() for scenarios in shipped_folders("scenarios"))
    return Path.cwd() if is_of_suite else folder
