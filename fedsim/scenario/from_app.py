"""The scenario that `fedsim flower` writes for an app and the options of the command."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fedsim.flower.app_folder import flat, read, read_toml
from fedsim.scenario.apps import APP_KIND
from fedsim.scenario.overrides import parse_overrides

CLIENTS = 10  # if neither the user nor the app gives a number


def _read_config(texts: Sequence[str]) -> dict[str, Any]:
    """Return the keys that texts KEY=VALUE and TOML files set. Later ones have priority."""
    changes: dict[str, Any] = {}
    for text in texts:
        is_file = text.endswith(".toml") and "=" not in text
        if is_file:
            changes |= flat(read_toml(Path(text), "problem.config"))
        else:
            changes |= parse_overrides([text])
    return changes


def scenario_of(
    app: Path,
    config: Sequence[str],
    clients: int | None,
    seed: int,
    processes: int = 1,
    client_timeout: float | None = None,
) -> dict[str, Any]:
    """Return the scenario that runs an app.

    Args:
        app: the folder of the app.
        config: changes of its configuration, as KEY=VALUE or as TOML files. Later ones have priority.
        clients: number of clients. None: the number in the app's project file, or 10.
        seed: seed of the run.
        processes: number of processes that call clients.
        client_timeout: seconds after which a client without a reply has failed, or None.
    """
    changes = _read_config(config)
    options: dict[str, Any] = {"processes": processes} if processes > 1 else {}
    if client_timeout is not None:
        options["client_timeout"] = client_timeout
    app_folder = read(app, changes)
    return {
        "name": app_folder.name,
        "seed": seed,
        "topology": {"kind": "server", "n": clients or app_folder.clients or CLIENTS},
        "problem": {
            "kind": APP_KIND,
            "app": str(app.resolve()),
            "config": changes,
            **options,
        },
    }
