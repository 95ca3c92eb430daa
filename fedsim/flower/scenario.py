"""Flower apps as a part of scenarios: the app takes the places of the problem and of the algorithm."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, ClassVar

import numpy as np
import torch
from pydantic import Field

from fedsim.api.algorithm import Algorithm
from fedsim.api.problem import Minibatch, Nodes, Problem
from fedsim.api.ranges import Count
from fedsim.components.factory import make
from fedsim.components.trust import refuse_code
from fedsim.errors import Unsupported
from fedsim.flower.app_folder import AppFolder, read

# Threads cannot wait for much longer.
Timeout = Annotated[float, Field(gt=0, le=1e6)]


@dataclass(frozen=True)
class AppKeys:
    """The data and the model of a Flower app, which is also the algorithm.

    Attributes:
        app: folder of the app.
        config: changes of the app's configuration.
        node_config: further entries of `context.node_config`. In texts, `{node}` is the number of the client.
        processes: number of processes that call clients.
        client_timeout: seconds after which a client without a reply has failed. By default, there is no limit.
    """

    app: str
    config: dict[str, Any] | None = None
    processes: Count = 1
    client_timeout: Timeout | None = None
    node_config: dict[str, bool | int | float | str] | None = None


class FlowerProblem(Problem):
    """The data and the model of a Flower app, which only the app knows."""

    kind = "flower"
    has_gradient = False
    dim = 0

    def __init__(
        self, app: AppFolder, n: int, seed: int, processes: int = 1, client_timeout: float | None = None
    ) -> None:
        self.app = app
        self.n = n
        self.seed = seed
        self.processes = processes
        self.client_timeout = client_timeout
        self.records = np.zeros(n, np.int64)

    @classmethod
    def from_scenario(cls, parameters: Mapping[str, Any], n: int, seed: int, base: Path) -> FlowerProblem:
        """Return the problem for a section with the keys of `AppKeys`."""
        keys = make(AppKeys, parameters, base, at=("problem",))
        refuse_code(keys.app, base)
        app = read(base / keys.app, changes=keys.config or {})
        app = replace(app, node_config=keys.node_config or {})
        return cls(app, n, seed, keys.processes, keys.client_timeout)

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
class FlowerMethod(Algorithm):
    """The method of a Flower app. It has no rounds that fedsim could call, because the app runs them itself."""

    kind: ClassVar[str] = "flower"
    _is_app: ClassVar[bool] = True

    @property
    def tolerates_faults(self) -> bool:
        """The strategy of an app selects its clients, and knows nothing of the failures of a cluster."""
        return False
