"""The output models of synchronous algorithms, and the metrics of their states. Observing does not change a run."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from fedsim.api.algorithm import SyncAlgorithm
from fedsim.api.rows import joined, repeated
from fedsim.columns import Counts
from fedsim.components.registry import comes_with_fedsim
from fedsim.engine import states
from fedsim.engine.features.order import STANDALONE, Features
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.rounds.coroutines import drive
from fedsim.engine.sums import total

if TYPE_CHECKING:
    from fedsim.engine.feature import Run
    from fedsim.engine.streams import Streams


class Outputs:
    """Computes the models of all nodes from the states of the blocks.

    Args:
        run: the run. Its features must be complete.
        features: the features of the run.
        streams: the random numbers of the run.
    """

    def __init__(self, run: Run, features: Features, streams: Streams) -> None:
        self._run = run
        self._features = features
        self._is_builtin_problem = comes_with_fedsim(run.problem)
        self._has_state_metrics = type(run.algorithm).state_metrics is not SyncAlgorithm.state_metrics
        # These oracles do not add to the counts of the run.
        self._oracles = [BlockOracle(run.problem, f.nodes, streams, Counts()) for f in run.oracles]
        for oracle in self._oracles:
            oracle.hooks = STANDALONE

    def models(self, blocks: Sequence[Any]) -> torch.Tensor:
        """Return every node's model with its buffers, `[rows, dim + buffers]`.

        If all nodes have the server's model, the result is one row, expanded to all of them.
        """
        return self._features.complete(self._parameters(blocks))

    def _parameters(self, blocks: Sequence[Any]) -> torch.Tensor:
        algorithm, run = self._run.algorithm, self._run
        pairs = zip(self._views(blocks), self._oracles, strict=True)
        if type(algorithm).final_model is not SyncAlgorithm.final_model:
            # Computing these models needs requests, which do not belong to the run.
            counts = run.counts.as_dict()
            models = drive([algorithm.final_model(s, f) for s, f in pairs], run.network)
            if counts != vars(run.counts):
                run.counts.restore(counts)
            self._features.call("discard_steps")
        else:
            models = [algorithm.local_model(s, f).detach() for s, f in pairs]
            if algorithm.plays_in_cohorts and states.is_shared(models[0], blocks[0]):
                return repeated(models[0][:1].cpu(), run.layout.rows)
        # The metrics of a custom problem could change the models, so they get a copy.
        return (joined(models) if self._is_builtin_problem else torch.cat(models)).cpu()

    def metrics(self, blocks: Sequence[Any]) -> dict[str, float | None]:
        """Return the means over all nodes of the algorithm's own metrics."""
        if not self._has_state_metrics:
            return {}
        algorithm, layout = self._run.algorithm, self._run.layout
        parts = [algorithm.state_metrics(s, f) for s, f in zip(self._views(blocks), self._oracles, strict=True)]
        means: dict[str, float | None] = {}
        for name in parts[0]:
            pairs = zip(parts, self._oracles, strict=True)
            # A shared quantity has one number for all rows.
            values = [value.reshape(-1).expand(len(f.nodes)) for part, f in pairs if (value := part[name]) is not None]
            rows = torch.cat(values).cpu().double()[:, None] if values else None
            means[name] = None if rows is None else float(total(rows, layout)[0]) / layout.n
        return means

    def _views(self, blocks: Sequence[Any]) -> Sequence[Any]:
        """Return the states in the form that algorithms can read."""
        if not self._run.algorithm.plays_in_cohorts:
            return blocks
        rows = np.arange(self._run.layout.rows)
        return [states.View(s, rows) for s in blocks]
