"""Runs a method that trains one model on the records of all nodes.

Every process does all of the work, because the single model cannot be divided. So nothing is sent, and the result is
the same on any layout. Only process 0 counts the costs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import torch

from fedsim.api.rows import repeated
from fedsim.columns import Counts
from fedsim.engine.limits import Limits
from fedsim.engine.rounds.run import Rounds
from fedsim.engine.runner import Runner
from fedsim.parallel.layout import Layout
from fedsim.parallel.links import ThroughHost
from fedsim.topology.topology import Topology

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedsim.api.algorithm import SyncAlgorithm
    from fedsim.api.problem import Problem
    from fedsim.engine.feature import Feature

SINGLE_NODE = Topology.server(1)


class PooledRounds(Runner):
    """Rounds of a single node, whose model represents all nodes.

    Args:
        algorithm: the resolved algorithm.
        problem: the pooled records, with one node.
        layout: distribution of all nodes over the processes.
        x0: `[1, dim]`, the initial model.
        seed: seed of all random numbers.
        stop: the scenario's conditions.
        features: features of the single node.
    """

    def __init__(
        self,
        algorithm: SyncAlgorithm,
        problem: Problem,
        layout: Layout,
        x0: torch.Tensor,
        seed: int,
        stop: Mapping[str, float] | None = None,
        features: Iterable[Feature] = (),
    ) -> None:
        """Prepare the rounds of one node that has all records. Every process runs them on its own."""
        single_process_layout = Layout(SINGLE_NODE)
        self._n_rows = layout.rows
        self._is_first_rank = layout.rank == 0
        if x0.device.type == "cpu":
            links = None
        else:
            # A run on an accelerator needs links between devices, even if nothing is sent. These use host memory.
            links = ThroughHost(single_process_layout.transport)
        self._rounds = Rounds(
            algorithm,
            problem,
            single_process_layout,
            matrices={},
            x0=x0,
            seed=seed,
            stop=stop,
            links=links,
            features=features,
        )

    def feature(self, name: str) -> Any:
        """Return a feature of the single node by its name; None if the run does not use it."""
        return self._rounds.feature(name)

    @property
    def counts(self) -> Counts:  # pyright: ignore
        """The costs of the single node. Counts are summed over processes."""
        return self._rounds.counts if self._is_first_rank else Counts()

    @property
    def limits(self) -> Limits:  # pyright: ignore
        return self._rounds.limits

    @property
    def reason(self) -> str | None:  # pyright: ignore
        return self._rounds.reason

    @property
    def now(self) -> float:
        return self._rounds.now

    @property
    def row_names(self) -> frozenset[str]:
        """No array has a row for each node."""
        return frozenset()

    @property
    def first_state(self) -> Any:
        """The state of the single node, as the engine stores it."""
        return self._rounds.first_state

    def start(self) -> None:
        self._rounds.start()

    def advance(self, until: float) -> None:
        self._rounds.advance(until)

    def outputs(self) -> torch.Tensor:
        return repeated(self._rounds.outputs(), self._n_rows)

    def state_metrics(self) -> Mapping[str, float | None]:
        return self._rounds.state_metrics()

    def facts(self) -> dict[str, Any]:
        return self._rounds.facts()

    def notes(self) -> list[str]:
        return self._rounds.notes()

    def save(self) -> dict[str, NDArray]:
        return self._rounds.save()

    def load(self, saved: dict[str, NDArray]) -> None:
        self._rounds.load(saved)

    def final(self) -> dict[str, NDArray]:
        return self._rounds.final()

    def close(self) -> None:
        self._rounds.close()
