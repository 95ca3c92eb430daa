"""Flower apps as a part of scenarios: the app takes the places of the problem and of the algorithm."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import numpy as np
import torch
from pydantic import Field

from fedsim.api.algorithm import Draws, Oracle, SyncAlgorithm
from fedsim.api.problem import Minibatch, Nodes, Problem
from fedsim.api.ranges import Count
from fedsim.components.factory import make
from fedsim.errors import InputError, Unsupported
from fedsim.flower.app_folder import AppFolder, read
from fedsim.scenario.apps import KIND
from fedsim.scenario.overrides import parsed

if TYPE_CHECKING:
    from fedsim.engine.runner import Runner
    from fedsim.runtime.build import Prepared

CLIENTS = 10  # if neither the user nor the app gives a number
# Threads cannot wait for much longer.
Timeout = Annotated[float, Field(gt=0, le=1e6)]
# Sections of a scenario that describe parts of a method. An app has its own.
NOT_FOR_APPS = ("adversary", "keep", "mixing", "privacy")


@dataclass(frozen=True)
class AppKeys:
    """The data and the model of a Flower app, which is also the algorithm.

    Attributes:
        app: folder of the app.
        config: changes of the app's configuration.
        processes: number of processes that call clients.
        client_timeout: seconds after which a client without a reply has failed. By default, there is no limit.
    """

    app: str
    config: dict[str, Any] | None = None
    processes: Count = 1
    client_timeout: Timeout | None = None


class FlowerProblem(Problem):
    """The data and the model of a Flower app, which only the app knows."""

    kind = "flower"
    has_gradient = False
    dim = 0

    def __init__(
        self, app: AppFolder, n: int, seed: int, processes: int = 1, client_timeout: float | None = None
    ) -> None:
        self.app, self.n, self.seed = app, n, seed
        self.processes, self.client_timeout = processes, client_timeout
        self.records = np.zeros(n, np.int64)

    @property
    def evaluations(self) -> int:  # pyright: ignore[reportIncompatibleVariableOverride]
        """A number that always grows. Clients may train for longer than a rank may be without progress."""
        return int(time.monotonic())

    @classmethod
    def from_scenario(cls, parameters: Mapping[str, Any], n: int, seed: int, base: Path) -> FlowerProblem:
        """Return the problem for a section with the keys of `AppKeys`."""
        keys = make(AppKeys, parameters, base, at=("problem",))
        return cls(read(base / keys.app, keys.config or {}), n, seed, keys.processes, keys.client_timeout)

    def gradient(self, x: torch.Tensor, nodes: Nodes, batch: Minibatch | None = None) -> torch.Tensor:
        raise Unsupported(
            "problem: only the Flower app knows its gradients. Use `fedsim flower` to run it, and set "
            "cluster.compute.gradient_seconds to a number"
        )

    def loss(self, x: torch.Tensor, nodes: Nodes) -> torch.Tensor:
        raise Unsupported(
            "record.metrics: only the Flower app can evaluate its model, and its metrics are always recorded. Remove "
            "this key"
        )


@dataclass(frozen=True, kw_only=True)
class FlowerMethod(SyncAlgorithm):
    """The method of a Flower app."""

    kind: ClassVar[str] = "flower"

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> Any:
        raise NotImplementedError

    async def round(self, s: Any, k: int, f: Oracle, rng: Draws) -> Any:
        raise NotImplementedError

    def metrics(self, setting: Any) -> Mapping[str, Any]:
        """Return no metrics. Those of the app are recorded instead."""
        return {}

    def app_player(self, run: Prepared) -> Runner:
        """Return the player of a run. It takes the place of fedsim's own rounds."""
        problem = run.problem
        if not isinstance(problem, FlowerProblem):
            raise InputError("algorithm.kind: flower only runs Flower apps. Use `fedsim flower`")
        if not run.topology.is_server:
            raise InputError("topology.kind: a Flower app has a server. Use {kind: server, n: ...}")
        for section in NOT_FOR_APPS:
            if section in run.scenario.sections or getattr(run.scenario, section, None):
                raise InputError(f"{section}: a Flower app does not support this section. Remove it")
        # These import flwr.
        from fedsim.flower.clock import AppClock
        from fedsim.flower.runner import AppRunner

        seed = run.scenario.seed
        clock = None if run.platform is None else AppClock(run.platform, run.topology, seed)
        limits = problem.processes, problem.client_timeout
        return AppRunner(problem.app, run.layout, seed, problem.seed, *limits, clock)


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
        config: changes of its configuration, as KEY=VALUE.
        clients: number of clients. None: the number in the app's project file, or 10.
        seed: seed of the run.
        processes: number of processes that call clients.
        client_timeout: seconds after which a client without a reply has failed, or None.
    """
    changes = parsed(config)
    options = {"processes": processes} if processes > 1 else {}
    options |= {} if client_timeout is None else {"client_timeout": client_timeout}
    app_folder = read(app, changes)
    return {
        "name": app_folder.name,
        "seed": seed,
        "topology": {"kind": "server", "n": clients or app_folder.clients or CLIENTS},
        "problem": {
            "kind": KIND,
            "app": str(app.resolve()),
            "config": changes,
            **options,
        },
    }
