"""The output models of synchronous algorithms, and the metrics of their states. Observing does not change a run."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import Model, SyncAlgorithm
from fedsim.api.rows import joined, moved, repeated
from fedsim.columns import Counts
from fedsim.components.registry import comes_with_fedsim
from fedsim.engine import states
from fedsim.engine.client_rows import ClientRows
from fedsim.engine.features.order import STANDALONE, Features
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.rounds.coroutines import drive
from fedsim.engine.rounds.state_blocks import pieces_of_clients
from fedsim.engine.row_blocks import Models, RowBlocks, are_large, in_blocks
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
        self._row_bytes = run.problem.dim * run.start.element_size()
        self._oracles = [self._oracle_of(f.nodes) for f in run.oracles]

    def _oracle_of(self, nodes: NDArray[np.int64]) -> BlockOracle:
        """Return an oracle that does not add to the counts of the run."""
        f = BlockOracle(self._run.problem, nodes, self._streams, Counts())
        f.hooks = STANDALONE
        return f

    def models(self, blocks: Sequence[Any], k: int, name: str | None = None) -> Models:
        """Return every node's model with its buffers, `[rows, dim + buffers]`: the one that it uses, or a named one.

        If all nodes have the server's model, the result is one row, expanded to all of them. Large models, and those on
        a device, stay in their blocks. `k` is the latest round, whose step sizes apply.
        """
        algorithm = self._run.algorithm
        if not algorithm._tunes_with_largest_step:
            algorithm = algorithm.in_round(k)
        problem = self._run.problem
        named = algorithm.models()
        if not named:
            return self._default_models(blocks, algorithm)
        # A built-in method may say that a field holds its models, which can then be read without a copy.
        field = getattr(algorithm, "_model_field", None) if name is None and self._is_built_in else None
        if field and are_large(self._run.layout.rows, self._row_bytes):
            return self._models_in_field(getattr(blocks[0], field))
        model = algorithm.local_model if name is None else named[name]
        if iscoroutinefunction(model):
            return self._completed(self._models_of_coroutine(blocks, model))
        models = self._trained_models(blocks, model)
        if problem.node_states is not None:
            problem.node_states.undo()
        return models

    def _models_in_field(self, field: ClientRows | torch.Tensor) -> Models:
        """Return the models in a field of the state. A call of `local_model` would copy each one from the device."""
        return self._as_models(field.blocks()) if isinstance(field, ClientRows) else self._models_of_server(field)

    def _default_models(self, blocks: Sequence[Any], algorithm: SyncAlgorithm) -> Models:
        """Return the models of an algorithm that names no further ones."""
        if type(algorithm).final_model is not SyncAlgorithm.final_model:
            return self._completed(self._models_of_coroutine(blocks, algorithm.final_model))
        parts = []
        for _, s, f in self._pieces(blocks):
            x = algorithm.local_model(s, f)
            if algorithm.plays_in_cohorts and states.is_shared(x, blocks[0]):
                return self._models_of_server(x.detach())
            parts.append(x.detach() if x.requires_grad else x)
        return self._completed(parts)

    def _trained_models(self, blocks: Sequence[Any], model: Model) -> Models:
        """Return models that may train during the observation, on copies of the nodes' layers and buffers."""
        problem = self._run.problem
        parts = []
        # Completing zeros gives the personal layers and the buffers of all nodes.
        zeros = repeated(torch.zeros(1, problem.dim, dtype=problem.dtype), self._run.layout.rows)
        stored = in_blocks(self._features.complete(zeros))
        for rows, s, block_oracle in self._pieces(blocks):
            stored_rows = stored.between(rows.start, rows.stop)
            f = self._observing_oracle(block_oracle.nodes, stored_rows)
            x = model(s, f).detach()
            self._check_model_shape(x, stored_rows)
            is_one_row = len(x) == 1 or x.stride(0) == 0
            if states.is_shared(x, blocks[0]) and is_one_row:
                return self._models_of_server(x)
            parts.append(f.whole(x) if x.shape[1] == problem.dim else x.expand(len(stored_rows), -1))
        return self._as_models(parts)

    def _observing_oracle(self, nodes: NDArray[np.int64], whole_models: torch.Tensor) -> BlockOracle:
        """Return an uncounted oracle with the buffers and the personal layers in these nodes' whole models."""
        problem = self._run.problem
        device = self._run.start.device
        oracle = self._oracle_of(nodes)
        # It samples the same batches in every observation, and other ones than the training.
        oracle.draws = OBSERVATION
        oracle.buffers = whole_models[:, problem.dim :].to(device)
        if problem.local_dim and self._run.algorithm.plays_in_cohorts:
            oracle.layers = whole_models[:, problem.dim - problem.local_dim : problem.dim].to(device)
        return oracle

    def _check_model_shape(self, x: torch.Tensor, whole_models: torch.Tensor) -> None:
        """Raise RunError unless x has one row or one for each node, of parameters with or without buffers."""
        dim = self._run.problem.dim
        n_nodes, dim_with_buffers = whole_models.shape
        has_rows = x.dim() == 2 and len(x) in (1, n_nodes)
        if not has_rows or x.shape[1] not in (dim, dim_with_buffers):
            raise RunError(
                f"algorithm: a model has the shape {list(x.shape)}. Return {dim} parameters for each node, "
                "or one row for all"
            )

    def _pieces(self, blocks: Sequence[Any]) -> Iterator[tuple[slice, Any, BlockOracle]]:
        """Yield ranges of this rank's rows, each with its state and an oracle."""
        run = self._run
        if run.algorithm.plays_in_cohorts and are_large(run.layout.rows, self._row_bytes):
            copies = not comes_with_fedsim(run.algorithm)
            for rows, s in pieces_of_clients(blocks[0], run.layout.rows, self._row_bytes, copies):
                yield rows, s, self._oracle_of(run.layout.nodes[rows])
            return
        begin = 0
        for s, f in zip(self._views(blocks), self._oracles, strict=True):
            yield slice(begin, begin + len(f.nodes)), s, f
            begin += len(f.nodes)

    def _models_of_server(self, x: torch.Tensor) -> Models:
        """Return the models of nodes that all use the first row of x."""
        rows = repeated(x[:1].to("cpu", copy=not self._is_built_in), self._run.layout.rows)
        return self._features.complete(rows) if self._lacks_buffers(x) else rows

    def _lacks_buffers(self, x: torch.Tensor) -> bool:
        """Return whether features must complete these rows."""
        problem = self._run.problem
        is_whole = problem.buffers and x.shape[1] == problem.dim + problem.buffers
        return bool(self._features.hooks.complete) and not is_whole

    def _completed(self, parts: list[torch.Tensor]) -> Models:
        """Return the whole models of all nodes, given their parameters by block."""
        if self._lacks_buffers(parts[0]):
            x = joined(parts)
            whole = self._features.complete(x.cpu() if self._run.algorithm.plays_in_cohorts else x)
            parts = list(in_blocks(whole).blocks)
        return self._as_models(parts)

    def _as_models(self, parts: list[torch.Tensor]) -> Models:
        """Return the models of all nodes, given by block."""
        if self._run.algorithm.plays_in_cohorts:
            parts = [moved(part, "cpu") for part in parts]
        # The metrics of a custom problem could change the models.
        if not comes_with_fedsim(self._run.problem):
            return torch.cat(parts).cpu()
        if not parts[0].is_cpu or are_large(self._run.layout.rows, self._row_bytes):
            return RowBlocks(parts)
        # The next round of a custom algorithm could change the models, too, so `cat` copies them.
        return joined(parts) if self._is_built_in else torch.cat(parts)

    def _models_of_coroutine(self, blocks: Sequence[Any], model: Callable[[Any, Any], Any]) -> list[torch.Tensor]:
        """Return the models of each block from a coroutine. Its requests do not belong to the run."""
        run = self._run
        pairs = zip(self._views(blocks), self._oracles, strict=True)
        with run.costs.only(()):
            models = drive([model(s, f) for s, f in pairs], run.network)
        self._features.call("discard_steps")
        return models

    def metrics(self, blocks: Sequence[Any], k: int) -> dict[str, float | None]:
        """Return the means over all nodes of the algorithm's own metrics, with the step sizes of round k."""
        if not self._has_state_metrics:
            return {}
        algorithm = self._run.algorithm.in_round(k)
        by_block = [algorithm.state_metrics(s, f) for s, f in zip(self._views(blocks), self._oracles, strict=True)]
        return {name: self._mean_over_nodes([metrics[name] for metrics in by_block]) for name in by_block[0]}

    def _mean_over_nodes(self, by_block: Sequence[torch.Tensor | None]) -> float | None:
        """Return the mean of a metric over the nodes of all ranks, or None if no block has a value."""
        pairs = zip(by_block, self._oracles, strict=True)
        # A shared quantity has one number for all rows.
        values = [value.reshape(-1).expand(len(oracle.nodes)) for value, oracle in pairs if value is not None]
        if not values:
            return None
        column = torch.cat(values).cpu().double()[:, None]
        return float(total(column, self._run.layout)[0]) / self._run.layout.n

    def _views(self, blocks: Sequence[Any]) -> Sequence[Any]:
        """Return the states in the form that algorithms can read."""
        if not self._run.algorithm.plays_in_cohorts:
            return blocks
        rows = np.arange(self._run.layout.rows)
        return [states.View(s, rows) for s in blocks]
