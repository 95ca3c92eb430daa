"""The output models of synchronous algorithms, and the metrics of their states. Observing does not change a run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from fedsim.api.algorithm import Model, SyncAlgorithm
from fedsim.api.rows import joined, repeated
from fedsim.columns import Counts
from fedsim.components.registry import comes_with_fedsim
from fedsim.engine import states
from fedsim.engine.features.order import STANDALONE, Features
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.rounds.coroutines import drive
from fedsim.engine.sums import total
from fedsim.errors import RunError

if TYPE_CHECKING:
    from fedsim.engine.feature import Run
    from fedsim.engine.streams import Streams

OBSERVATION = 1 << 30  # number of the first batch that fine-tuning samples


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
        self._streams = streams
        self._is_built_in = comes_with_fedsim(run.problem) and comes_with_fedsim(run.algorithm)
        self._has_state_metrics = type(run.algorithm).state_metrics is not SyncAlgorithm.state_metrics
        # These oracles do not add to the counts of the run.
        self._oracles = [BlockOracle(run.problem, f.nodes, streams, Counts()) for f in run.oracles]
        for oracle in self._oracles:
            oracle.hooks = STANDALONE

    def models(self, blocks: Sequence[Any], name: str | None = None) -> torch.Tensor:
        """Return every node's model with its buffers, `[rows, dim + buffers]`: the one that it uses, or a named one.

        If all nodes have the server's model, the result is one row, expanded to all of them.
        """
        algorithm = self._run.algorithm
        problem = self._run.problem
        if named := algorithm.models():
            model = algorithm.local_model if name is None else named[name]
            if iscoroutinefunction(model):
                return self._features.complete(torch.cat(self._requested(blocks, model)).cpu())
            models = self._computed(blocks, model)
            if problem.node_states is not None:
                problem.node_states.undo()
            return models
        x = self._parameters(blocks)
        if problem.buffers and x.shape[1] == problem.dim + problem.buffers:
            return x
        return self._features.complete(x)

    def _computed(self, blocks: Sequence[Any], model: Model) -> torch.Tensor:
        """Return models that may train during the observation, on copies of the nodes' layers and buffers."""
        problem = self._run.problem
        rows = self._run.layout.rows
        device = self._run.start.device
        parts = []
        stored = self._features.complete(repeated(torch.zeros(1, problem.dim, dtype=problem.dtype), rows))
        sizes = [len(f.nodes) for f in self._oracles]
        for s, before, own in zip(self._views(blocks), self._oracles, stored.split(sizes), strict=True):
            # A new oracle samples the same batches in every observation, and other ones than the training.
            f = BlockOracle(problem, before.nodes, self._streams, Counts())
            f.hooks = STANDALONE
            f.draws = OBSERVATION
            f.buffers = own[:, problem.dim :].to(device)
            if problem.local_dim and self._run.algorithm.plays_in_cohorts:
                f.layers = own[:, problem.dim - problem.local_dim : problem.dim].to(device)
            x = model(s, f).detach()
            if x.dim() != 2 or len(x) not in (1, len(own)) or x.shape[1] not in (problem.dim, own.shape[1]):
                raise RunError(
                    f"algorithm: a model has the shape {list(x.shape)}. Return {problem.dim} parameters for each node, "
                    "or one row for all"
                )
            if states.is_shared(x, blocks[0]) and (len(x) == 1 or x.stride(0) == 0):
                x = repeated(x[:1].to("cpu", copy=not self._is_built_in), rows)
                if x.shape[1] == problem.dim:
                    return self._features.complete(x)
                return x
            parts.append((f.whole(x) if x.shape[1] == problem.dim else x.expand(len(own), -1)).cpu())
        return torch.cat(parts)

    def _requested(self, blocks: Sequence[Any], model: Callable[[Any, Any], Any]) -> list[torch.Tensor]:
        """Return the models of each block from a coroutine. Its requests do not belong to the run."""
        run = self._run
        pairs = zip(self._views(blocks), self._oracles, strict=True)
        with run.costs.only(()):
            models = drive([model(s, f) for s, f in pairs], run.network)
        self._features.call("discard_steps")
        return models

    def _parameters(self, blocks: Sequence[Any]) -> torch.Tensor:
        algorithm = self._run.algorithm
        run = self._run
        pairs = zip(self._views(blocks), self._oracles, strict=True)
        if type(algorithm).final_model is not SyncAlgorithm.final_model:
            models = self._requested(blocks, algorithm.final_model)
        else:
            models = [x.detach() if (x := algorithm.local_model(s, f)).requires_grad else x for s, f in pairs]
            if algorithm.plays_in_cohorts and states.is_shared(models[0], blocks[0]):
                return repeated(models[0][:1].to("cpu", copy=not self._is_built_in), run.layout.rows)
        # The metrics of a custom problem, or the next round of a custom algorithm, could change the models.
        if self._is_built_in:
            x = joined(models)
        else:
            x = torch.cat(models)
        return x if x.is_cpu else x.cpu()

    def metrics(self, blocks: Sequence[Any]) -> dict[str, float | None]:
        """Return the means over all nodes of the algorithm's own metrics."""
        if not self._has_state_metrics:
            return {}
        algorithm = self._run.algorithm
        layout = self._run.layout
        parts = [algorithm.state_metrics(s, f) for s, f in zip(self._views(blocks), self._oracles, strict=True)]
        means: dict[str, float | None] = {}
        for name in parts[0]:
            pairs = zip(parts, self._oracles, strict=True)
            # A shared quantity has one number for all rows.
            values = [value.reshape(-1).expand(len(f.nodes)) for part, f in pairs if (value := part[name]) is not None]
            if values:
                rows = torch.cat(values).cpu().double()[:, None]
            else:
                rows = None
            if rows is None:
                means[name] = None
            else:
                means[name] = float(total(rows, layout)[0]) / layout.n
        return means

    def _views(self, blocks: Sequence[Any]) -> Sequence[Any]:
        """Return the states in the form that algorithms can read."""
        if not self._run.algorithm.plays_in_cohorts:
            return blocks
        rows = np.arange(self._run.layout.rows)
        return [states.View(s, rows) for s in blocks]
