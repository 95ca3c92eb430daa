"""The short form of scenarios for Flower apps, `problem: {kind: flower, app: FOLDER}`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedsim.components.code_folder import PROJECT, sha256_of_code
from fedsim.scenario.validate import ValidationErrors

APP_KIND = "flower"
PROBLEM_CLASS, METHOD_CLASS, KEYS_CLASS = (
    f"fedsim.flower.scenario:{name}" for name in ("FlowerProblem", "FlowerMethod", "AppKeys")
)
# An app decides itself when it ends. This is only a limit.
MOST_ROUNDS = 1_000_000


def code_of_app(problem: Mapping[str, Any] | None, base: Path) -> str:
    """Return the SHA-256 of a Flower app's code and configuration. For other problems, it is an empty text."""
    if problem is None or problem.get("kind") != PROBLEM_CLASS:
        return ""
    folder = base / problem["app"]
    if not (folder / PROJECT).is_file():
        return ""
    return sha256_of_code(folder)


def complete_flower_app(merged: Mapping[str, Any], errors: ValidationErrors) -> dict[str, Any]:
    """Return the sections of a run, completed if they describe a Flower app. The app is also the algorithm.

    The short kind `flower` (`APP_KIND`) is replaced by the classes of the app's problem and method. Applying this
    function to its own result changes nothing.
    """
    problem = merged.get("problem")
    if not isinstance(problem, Mapping) or problem.get("kind") not in (APP_KIND, PROBLEM_CLASS):
        return dict(merged)
    algorithm = merged.get("algorithm")
    if algorithm is not None and algorithm != {"kind": METHOD_CLASS}:
        errors.add(("algorithm",), "a Flower app has its own algorithm. Remove this section")
    return {
        "schedule": {"horizon": MOST_ROUNDS},
        **merged,
        "problem": {**problem, "kind": PROBLEM_CLASS},
        "algorithm": {"kind": METHOD_CLASS},
    }
