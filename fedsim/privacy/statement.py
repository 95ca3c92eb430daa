"""Text that explains the privacy guarantee of a result."""

from __future__ import annotations

import math
from typing import Any

from fedsim.columns import rounded_up

MEANING = {
    "replace_one": "is replaced by another one",
    "zero_out": "contributes nothing",
    "add_remove": "is added or removed",
}


def statement(facts: dict[str, Any]) -> list[str]:
    """Return lines for the terminal from the facts of a run or a study. The list is empty if no run is private."""
    privacy = facts.get("privacy")
    if not privacy:
        return []
    is_study = "runs" in privacy
    return _lines_of_study(privacy) if is_study else _lines_of_run(privacy)


def _lines_of_study(privacy: dict[str, Any]) -> list[str]:
    """Return the joint guarantee of a study's private runs, and a warning if it has other runs."""
    guarantee = _guarantee_text(privacy, "epsilon_of_private_runs")
    lines = [f"privacy  {guarantee} for all {privacy['runs']} private runs on the same data together"]
    if "colluding" in privacy:
        lines.append(f"         {weakest_assumptions(privacy)}")
    if privacy["unprotected_runs"]:
        lines.append(
            f"         no guarantee for the whole study, because {privacy['unprotected_runs']} runs are not private"
        )
    return lines


def _lines_of_run(privacy: dict[str, Any]) -> list[str]:
    """Return the guarantee of a run, from whom it protects, and what it does not cover."""
    server = "but not from the server" if math.isinf(privacy["epsilon_server"]) else "including the server"
    protection = f"protects from everyone who receives the models, {server} (trust: {privacy['trust']})"
    if "colluding" in privacy:
        protection = f"{pairwise_protection(privacy['colluding'])} (trust: pairwise, colluding: {privacy['colluding']})"
    return [
        f"privacy  {_guarantee_text(privacy, 'epsilon')}, if one {privacy['unit']} {MEANING[privacy['relation']]}",
        f"         {protection}",
        f"         noise: {privacy['noise']}",
        "         not covered: metrics on the data, and the choice of hyper-parameters",
    ]


def pairwise_protection(colluding: int) -> str:
    """Return the observers from whom `trust: pairwise` protects."""
    if colluding == 0:
        return "protects from an outsider who reads all messages, but no node is protected from another"
    nodes = "one curious node" if colluding == 1 else f"{colluding} colluding nodes"
    return f"protects from any {nodes} that also read{'s' * (colluding == 1)} all messages"


def weakest_assumptions(total: dict[str, Any]) -> str:
    """Return the limits of the joint guarantee of a study that has pairwise noise."""
    limits = f"the weakest trust is {total['trust']}, and the smallest colluding is {total['colluding']}"
    if total["colluding"] == 0:
        limits += ", so no node is protected from another"
    return f"{limits}. The secrets of the edges are simulated"


def _guarantee_text(privacy: dict[str, Any], epsilon_key: str) -> str:
    return f"({rounded_up(privacy[epsilon_key]):.4g}, {privacy['delta']:g})-DP"
