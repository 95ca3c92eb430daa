"""The output models of synchronous algorithms, and the metrics of their states. Observing does not change a run."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import copy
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
from fedsim.engine.row_blocks import Models, RowBlocks, are_large, combined, in_blocks, selected
from fedsim.errors import RunError

if TYPE_CHECKING:
    from fedsim.engine.feature import Run
    from fedsim.engine.streams import Streams

OBSERVED_DRAWS = "observations.draws"
FIRST_OBSERVATION_BATCH = 1 << 30  # number of the first batch that fine-tuning samples, which training never reaches


class Outputs:
    """Computes the models of all nodes from the states of the blocks.

    Args:
        run: the run. Its features must be complete.
        features: the features of the run.
        streams: the random numbers of the run.

    Attributes:
        has_metrics: whether the algorithm defines `state_metrics`.
        may_draw: whether the models or these metrics may call custom code, which may use the global generators.
    """

    def __init__(self, run: Run, features: Features, streams: Streams) -> None:
        self._run = run
        self._features = features
        self._streams = streams
        method = type(run.algorithm)
        self.has_metrics = method.state_metrics is not SyncAlgorithm.state_metrics
        self._has_local_model = method.local_model is not SyncAlgorithm.local_model
        self._has_final_model = method.final_model is not SyncAlgorithm.final_model
        self._has_server = run.algorithm.plays_in_cohorts
        self._has_custom_algorithm = not comes_with_fedsim(run.algorithm)
        self._has_custom_problem = not comes_with_fedsim(run.problem)
        self._has_custom_code = self._has_custom_algorithm or self._has_custom_problem
        # The `state_metrics` of built-in methods only read their state.
        self.may_draw = (
            bool(self._has_local_model or run.algorithm.models())
            or (self._has_final_model and (self._has_custom_algorithm or not run.algorithm._final_model_is_x))
            or (self.has_metrics and self._has_custom_algorithm)
        )
        # Further functions of a custom algorithm could change the models in place while they are observed.
        has_functions = self.has_metrics or run.algorithm.models() or hasattr(run.algorithm, "prediction")
        self._needs_copy = self._has_custom_algorithm and bool(has_functions)
        self._row_bytes = run.problem.dim * run.start.element_size()
        self._are_large = are_large(run.layout.rows, self._row_bytes)
        self._oracles = [self._uncounted_oracle(oracle.nodes) for oracle in run.oracles]

    def models(self, blocks: Sequence[Any], k: int, name: str | None = None) -> Models:
        """Return every node's model with its buffers, `[rows, dim + buffers]`.

        If all nodes have the server's model, the result is one row, expanded to all of them. Large models, and those on
        a device, stay in their blocks. The result may share memory with the state, so read it before the next round.

        Args:
            blocks: the state of each block of nodes.
            k: the latest round, whose step sizes apply.
            name: which of the algorithm's named models, if it has any; None: the one that each node uses.
        """
        algorithm = self._run.algorithm._for_output_models(k)
        if named := algorithm.models():
            # A built-in method may name the field that stores its models, because computing large ones would copy them.
            field = getattr(algorithm, "_model_field", None)
            if name is None and field and self._are_large and not self._has_custom_code:
                models = self._stored_models(blocks, algorithm, field)
            else:
                models = self._computed_models(blocks, algorithm.local_model if name is None else named[name])
        elif self._has_final_model:
            models = self._communicated_models(blocks, algorithm.final_model)
        elif self._has_server:
            models = self._models_of_clients(blocks, algorithm)
        else:
            readable = self._readable(blocks) if self._has_local_model else blocks
            parts = map(algorithm.local_model, readable, self._oracles)
            models = self._completed(list(map(_row_for_each_node, parts, self._oracles)))
        self._undo_changes_to_modules()
        return models

    def metrics(self, blocks: Sequence[Any], k: int) -> dict[str, NDArray]:
        """Return the algorithm's own metrics of each node, with the step sizes of round k, for `complete_means`."""
        layout = self._run.layout
        by_block = list(map(self._run.algorithm.in_round(k).state_metrics, self._readable(blocks), self._oracles))
        self._undo_changes_to_modules()
        names = list(by_block[0])
        if not names:
            return {}
        table = np.zeros((layout.rows, len(names), 2))  # each node's value, and whether it has none
        for column, name in enumerate(names):
            for metrics, rows in zip(by_block, self._run.network.blocks, strict=True):
                if (value := metrics[name]) is None:
                    table[rows, column, 1] = 1
                else:
                    numbers = value if value.dtype is torch.float64 else value.cpu().double()
                    table[rows, column, 0] = numbers.numpy(force=True).reshape(-1)  # A shared number is repeated.
        return {name: table[:, column] for column, name in enumerate(names)}

    def save(self) -> dict[str, NDArray]:
        """Return the number of minibatches that observations have sampled, for a checkpoint."""
        draws = self._oracles[0].draws
        return {OBSERVED_DRAWS: np.array(draws)} if draws else {}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        for oracle in self._oracles:
            oracle.draws = int(saved.get(OBSERVED_DRAWS, 0))

    def _undo_changes_to_modules(self) -> None:
        """Undo the changes that an observation's gradients have made to the Python attributes of torch modules."""
        if self._run.problem.node_states is not None:
            self._run.problem.node_states.undo()

    # The ways in which an algorithm defines its models

    def _models_of_clients(self, blocks: Sequence[Any], algorithm: SyncAlgorithm) -> Models:
        """Return the results of `local_model`. If it returns the server's model, all clients use that one."""
        parts = []
        for _, state, oracle in self._ranges(blocks):
            x = _row_for_each_node(algorithm.local_model(state, oracle), oracle)
            if states.is_shared(x, blocks[0]):
                return self._models_of_server(x)
            parts.append(self._off_device(x))
        return self._completed(parts)

    def _communicated_models(self, blocks: Sequence[Any], compute: Callable[..., Any]) -> Models:
        """Return the models of an `async` function. Its messages are not counted, and take no simulated time."""
        with self._run.costs.only(()):
            parts = drive(list(map(compute, self._readable(blocks), self._oracles)), self._run.network)
        for discard_steps in self._features.hooks.discard_steps:
            discard_steps()
        return self._completed(list(map(_row_for_each_node, parts, self._oracles)))

    def _computed_models(self, blocks: Sequence[Any], compute: Model) -> Models:
        """Return the models that a function computes. A plain one may train, and so change the buffers."""
        if iscoroutinefunction(compute):
            return self._communicated_models(blocks, compute)
        dim = self._run.problem.dim
        layers_and_buffers = self._layers_and_buffers()
        parts = []
        for rows, state, oracle in self._ranges(blocks):
            stored = layers_and_buffers.between(rows.start, rows.stop)
            tuning_oracle = self._fine_tuning_oracle(oracle.nodes, stored)
            x = _row_for_each_node(compute(state, tuning_oracle), oracle)
            if x.shape[1] not in (dim, stored.shape[1]):
                raise RunError(f"algorithm: a model has the shape {list(x.shape)}. Return {dim} parameters in each row")
            if states.is_shared(x, blocks[0]) and (len(x) == 1 or x.stride(0) == 0):
                return self._models_of_server(x)
            whole = tuning_oracle.whole(x) if x.shape[1] == dim else x
            parts.append(self._off_device(whole))
        return self._as_models(parts)

    def _stored_models(self, blocks: Sequence[Any], algorithm: Any, field: str) -> Models:
        """Return the models of a server's clients from a field of the state, without a copy to the device.

        The field stores one of three things:

        1. Several models of the server, `[1, models, dim + buffers]`, of which `_model_choice` gives each client one.
        2. A model for each client. The method may replace some columns in all of them, such as a linear head.
        3. The server's only model.
        """
        stored = getattr(blocks[0], field)
        if choose := getattr(algorithm, "_model_choice", None):
            choices = [choose(state, oracle) for _, state, oracle in self._ranges(blocks)]
            return selected(stored[0].cpu(), torch.cat(choices).tolist())
        if not isinstance(stored, ClientRows):
            return self._models_of_server(stored)

        replaced = [(at, values.cpu()) for at, values in algorithm._replaced_columns(blocks[0], self._oracles[0])]
        rows = stored.blocks()
        if not replaced and not self._lacks_columns(rows[0]):
            return self._as_models(rows)

        def assembled(parameters: torch.Tensor, with_buffers: torch.Tensor) -> torch.Tensor:
            models = torch.cat([parameters, with_buffers[:, parameters.shape[1] :]], dim=1)
            for columns, values in replaced:
                models[:, columns] = values
            return models

        # To save memory, only the rows that are read are assembled.
        return combined([RowBlocks(rows), self._layers_and_buffers()], assembled, self._row_bytes)

    # The arguments of the algorithm's functions

    def _readable(self, blocks: Sequence[Any]) -> Sequence[Any]:
        """Return the state of each block with tensors as fields, and protect it from a custom algorithm."""
        if self._has_server:
            all_clients = np.arange(self._run.layout.rows)
            return [states.View(s, all_clients, copies=self._has_custom_algorithm) for s in blocks]
        # An assignment such as `s.x = ...` must not reach the next round.
        return list(map(copy, blocks)) if self._has_custom_algorithm else blocks

    def _ranges(self, blocks: Sequence[Any]) -> Iterator[tuple[slice, Any, BlockOracle]]:
        """Yield consecutive ranges of this rank's rows, each with its state and its oracle."""
        layout = self._run.layout
        if self._has_server and self._are_large:
            # A single state holds all clients, and their models together would need too much memory.
            for rows, state in pieces_of_clients(blocks[0], layout.rows, self._row_bytes, self._has_custom_algorithm):
                yield rows, state, self._uncounted_oracle(layout.nodes[rows])
            return
        begin = 0
        for state, oracle in zip(self._readable(blocks), self._oracles, strict=True):
            yield slice(begin, begin + len(oracle.nodes)), state, oracle
            begin += len(oracle.nodes)

    def _uncounted_oracle(self, nodes: NDArray[np.int64]) -> BlockOracle:
        oracle = BlockOracle(self._run.problem, nodes, self._streams, Counts())
        oracle.hooks = STANDALONE
        return oracle

    def _fine_tuning_oracle(self, nodes: NDArray[np.int64], models: torch.Tensor) -> BlockOracle:
        """Return an uncounted oracle with the last columns of `models [common parameters | layers | buffers]`."""
        problem = self._run.problem
        device = self._run.start.device
        oracle = self._uncounted_oracle(nodes)
        oracle.draws = FIRST_OBSERVATION_BATCH
        oracle.buffers = moved(models[:, problem.dim :], device)
        # The nodes of a graph keep their personal layers in their own models.
        if problem.local_dim and self._has_server:
            oracle.layers = moved(models[:, problem.dim - problem.local_dim : problem.dim], device)
        return oracle

    # Whole models, with the buffers and personal layers that features store

    def _models_of_server(self, x: torch.Tensor) -> Models:
        """Return the models of nodes that all use the first row of x. Custom code could change it, and gets a copy."""
        models = repeated(x[:1].to("cpu", copy=self._has_custom_code), self._run.layout.rows)
        return self._features.complete(models) if self._lacks_columns(models) else models

    def _layers_and_buffers(self) -> RowBlocks:
        """Return a model for each node that is zero, except for the node's personal layers and buffers."""
        problem = self._run.problem
        zeros = repeated(torch.zeros(1, problem.dim, dtype=problem.dtype), self._run.layout.rows)
        return in_blocks(self._features.complete(zeros))

    def _lacks_columns(self, x: torch.Tensor) -> bool:
        """Return whether features must still add buffers or personal layers. Rows that end in buffers are whole."""
        if not self._features.hooks.complete:
            return False
        problem = self._run.problem
        return not problem.buffers or x.shape[1] != problem.dim + problem.buffers

    def _completed(self, parts: list[torch.Tensor]) -> Models:
        """Return the whole models of all nodes, given their parameters by block."""
        if self._lacks_columns(parts[0]):
            parts = list(in_blocks(self._features.complete(self._off_device(joined(parts)))).blocks)
        return self._as_models(parts)

    def _off_device(self, models: torch.Tensor) -> torch.Tensor:
        """Move the models of a server's clients to the CPU, since a device may not have room for all of them."""
        return moved(models, "cpu") if self._has_server else models

    def _as_models(self, parts: list[torch.Tensor]) -> Models:
        """Combine the models of all blocks into one tensor, or keep them as `RowBlocks` if a copy would be costly."""
        if self._has_server:
            parts = [self._off_device(part) for part in parts]
        if self._has_custom_problem:  # Its metrics could change the models.
            return torch.cat(parts).cpu()
        if self._are_large or not parts[0].is_cpu:
            return RowBlocks(parts)
        return torch.cat(parts) if self._needs_copy else joined(parts)


def _row_for_each_node(x: torch.Tensor, oracle: BlockOracle) -> torch.Tensor:
    """Return the models that a function has computed for a block. A single row stands for all of its nodes."""
    n_rows = len(oracle.nodes)
    if not isinstance(x, torch.Tensor) or x.dim() != 2 or len(x) not in (1, n_rows):
        found = f"has the shape {list(x.shape)}" if isinstance(x, torch.Tensor) else f"is {type(x).__name__}"
        raise RunError(f"algorithm: a model {found}. Return a tensor with a row for each node, or one row for all")
    x = x.detach() if x.requires_grad else x
    return x if len(x) == n_rows else x.expand(n_rows, -1)
