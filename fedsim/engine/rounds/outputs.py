"""The output models of synchronous algorithms, and the metrics of their states. Observing does not change a run."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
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
from fedsim.engine.sums import total
from fedsim.errors import RunError

if TYPE_CHECKING:
    from fedsim.engine.feature import Run
    from fedsim.engine.streams import Streams

FIRST_OBSERVATION_BATCH = 1 << 30  # number of the first batch that fine-tuning samples


def _is_servers_model(x: torch.Tensor, state: Any) -> bool:
    """Return whether x is a single shared row of the state, possibly expanded to several nodes."""
    is_one_row = len(x) == 1 or x.stride(0) == 0
    return states.is_shared(x, state) and is_one_row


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
        self._has_custom_algorithm = not comes_with_fedsim(run.algorithm)
        self._has_no_custom_code = comes_with_fedsim(run.problem) and not self._has_custom_algorithm
        self._has_state_metrics = type(run.algorithm).state_metrics is not SyncAlgorithm.state_metrics
        self._row_bytes = run.problem.dim * run.start.element_size()
        self._uncounted_oracles = [self._uncounted_oracle(oracle.nodes) for oracle in run.oracles]

    def _uncounted_oracle(self, nodes: NDArray[np.int64]) -> BlockOracle:
        """Return an oracle that does not add to the counts of the run."""
        f = BlockOracle(self._run.problem, nodes, self._streams, Counts())
        f.hooks = STANDALONE
        return f

    def models(self, blocks: Sequence[Any], k: int, name: str | None = None) -> Models:
        """Return every node's model with its buffers, `[rows, dim + buffers]`.

        If all nodes have the server's model, the result is one row, expanded to all of them. Large models, and those on
        a device, stay in their blocks.

        Args:
            blocks: the state of each block of nodes.
            k: the latest round, whose step sizes apply.
            name: which of the algorithm's named models, if it has any; None: the one that each node uses.
        """
        models = self._models(blocks, self._run.algorithm._for_output_models(k), name)
        self._undo_changes_to_modules()
        return models

    def _undo_changes_to_modules(self) -> None:
        """Undo the changes that an observation's gradients have made to the Python attributes of torch modules."""
        node_states = self._run.problem.node_states
        if node_states is not None:
            node_states.undo()

    def _models(self, blocks: Sequence[Any], algorithm: SyncAlgorithm, name: str | None) -> Models:
        """Return the models with this name, or for None those that the nodes use."""
        functions_by_name = algorithm.models()
        if not functions_by_name:  # The algorithm has no named models to choose from.
            return self._default_models(blocks, algorithm)
        if name is not None:
            return self._computed_models(blocks, functions_by_name[name])
        field = self._field_to_read_directly(algorithm)
        if not field:
            return self._computed_models(blocks, algorithm.local_model)
        return self._models_from_field(blocks, algorithm, field)

    def _models_from_field(self, blocks: Sequence[Any], algorithm: SyncAlgorithm, field: str) -> Models:
        """Return the models that a field of the state stores, without computing them by `local_model`."""
        stored_models = getattr(blocks[0], field)
        choose = getattr(algorithm, "_model_choice", None)
        if choose is not None:
            # The field has several models of the server, `[1, models, dim + buffers]`, from which the clients choose.
            return self._chosen_models(blocks, candidates=stored_models[0], choose=choose)
        if not isinstance(stored_models, ClientRows):
            # The field is the server's only model.
            return self._models_of_server(stored_models)
        # The field has a row for each client. The method may replace some columns of all rows, such as a linear head.
        replacements = algorithm._replaced_columns(blocks[0], self._uncounted_oracles[0])  # type: ignore[attr-defined]
        return self._models_of_clients(stored_models.blocks(), replacements)

    def _field_to_read_directly(self, algorithm: SyncAlgorithm) -> str | None:
        """Return the field of the state that holds large models, if a built-in method names one. This saves a copy."""
        if self._has_no_custom_code and are_large(self._run.layout.rows, self._row_bytes):
            return getattr(algorithm, "_model_field", None)
        return None

    def _chosen_models(self, blocks: Sequence[Any], candidates: torch.Tensor, choose: Model) -> Models:
        """Return the models of clients that each use one of the server's models, such as that of their cluster.

        Args:
            candidates: the server's models, `[models, dim + buffers]`.
            choose: returns the number of each client's model, `[rows]`.
        """
        choices = [choose(state, oracle) for _, state, oracle in self._states_by_range(blocks)]
        return selected(candidates.cpu(), torch.cat(choices).tolist())

    def _computed_models(self, blocks: Sequence[Any], compute: Model) -> Models:
        """Return the models that a function of the algorithm computes from the state. It may communicate, or train."""
        if iscoroutinefunction(compute):
            # An `async` function may communicate. It returns parameters, to which the stored buffers are added.
            return self._with_buffers_and_layers(self._models_of_coroutine(blocks, compute))
        # A plain function may train, and so change buffers. The result already contains them.
        return self._trained_models(blocks, compute)

    def _models_of_clients(self, rows: list[torch.Tensor], replacements: list[tuple[slice, torch.Tensor]]) -> Models:
        """Return the clients' models, built from their stored rows without a copy to the device.

        Args:
            rows: the blocks of a field of the state, with or without buffers (such as running statistics).
            replacements: pairs (columns, values). These columns get the same values in the models of all clients.
        """
        if not replacements and not self._needs_buffers_or_layers(rows[0]):
            return self._as_models(rows)
        replacements_on_cpu = [(columns, values.cpu()) for columns, values in replacements]

        def whole_models(stored_rows: torch.Tensor, full_width_rows: torch.Tensor) -> torch.Tensor:
            """Append any buffers that the stored rows lack, and then apply the replacements.

            `full_width_rows` are as wide as a whole model, `[parameters | buffers]`, and end in the clients' buffers.
            """
            n_stored_columns = stored_rows.shape[1]
            missing_buffers = full_width_rows[:, n_stored_columns:]
            models = torch.cat([stored_rows, missing_buffers], dim=1)
            for columns, values in replacements_on_cpu:
                models[:, columns] = values
            return models

        # `combined` only calls `whole_models` when models are read, and passes it their rows of both sources.
        sources = [RowBlocks(rows), self._stored_layers_and_buffers()]
        return combined(sources, whole_models, self._row_bytes)

    def _default_models(self, blocks: Sequence[Any], algorithm: SyncAlgorithm) -> Models:
        """Return the models of an algorithm without named models: from `final_model`, or else from `local_model`."""
        overrides_final_model = type(algorithm).final_model is not SyncAlgorithm.final_model
        if overrides_final_model:
            return self._with_buffers_and_layers(self._models_of_coroutine(blocks, algorithm.final_model))
        return self._local_models(blocks, algorithm)

    def _local_models(self, blocks: Sequence[Any], algorithm: SyncAlgorithm) -> Models:
        """Return the results of `local_model`, with buffers. To save memory, it is called for some nodes at a time."""
        parts = []
        for _rows, state, oracle in self._states_by_range(blocks):
            x = algorithm.local_model(state, oracle)
            has_server = algorithm.plays_in_cohorts
            uses_servers_model = has_server and states.is_shared(x, blocks[0])  # x is a shared field of the state.
            if uses_servers_model:
                return self._models_of_server(x.detach())  # All other clients use it too.
            parts.append(self._on_observing_device(x.detach() if x.requires_grad else x))
        return self._with_buffers_and_layers(parts)

    def _trained_models(self, blocks: Sequence[Any], compute_models: Model) -> Models:
        """Return the results of `compute_models` with their buffers, computed for some nodes at a time.

        The function may fine-tune, so its oracle has copies of the nodes' personal layers and buffers. If it returns
        the server's model, all nodes use that model, and no further calls are made.
        """
        parts = []
        layers_and_buffers = self._stored_layers_and_buffers()
        for rows, state, block_oracle in self._states_by_range(blocks):
            stored_rows = layers_and_buffers.between(rows.start, rows.stop)
            oracle = self._fine_tuning_oracle(block_oracle.nodes, stored_rows)
            x = compute_models(state, oracle).detach()
            self._check_model_shape(x, stored_rows)
            # `state` may only be a view, so the test looks for the server's model in the original state.
            if _is_servers_model(x, blocks[0]):
                return self._models_of_server(x)
            # Fine-tuning has left its buffers in the oracle.
            parts.append(self._on_observing_device(self._with_trained_buffers(x, oracle)))
        return self._as_models(parts)

    def _with_trained_buffers(self, x: torch.Tensor, oracle: BlockOracle) -> torch.Tensor:
        """Return one row `[parameters | buffers]` for each node of the oracle. A single row x is repeated for all.

        If x has only parameters, the oracle's buffers are appended, as fine-tuning has left them.
        """
        n_parameters = self._run.problem.dim
        if x.shape[1] == n_parameters:
            return oracle.whole(x)  # This both repeats and appends.
        return x.expand(len(oracle.nodes), -1)

    def _on_observing_device(self, models: torch.Tensor) -> torch.Tensor:
        """Return the models of a server's clients on the CPU, and those of other nodes where they are.

        Call it for each range of clients as soon as it is computed, because a device may not have room for all.
        """
        return moved(models, "cpu") if self._run.algorithm.plays_in_cohorts else models

    def _stored_layers_and_buffers(self) -> RowBlocks:
        """Return a model for each node that is zero, except for the node's personal layers and buffers."""
        problem = self._run.problem
        zeros = repeated(torch.zeros(1, problem.dim, dtype=problem.dtype), self._run.layout.rows)
        return in_blocks(self._features.complete(zeros))

    def _fine_tuning_oracle(self, nodes: NDArray[np.int64], whole_models: torch.Tensor) -> BlockOracle:
        """Return an oracle whose work is not counted, with the buffers and personal layers of `whole_models`.

        A row of `whole_models` is `[common parameters | personal layers | buffers]`. Only oracles of a server's clients
        store personal layers. Other nodes keep them in their own models.
        """
        problem = self._run.problem
        device = self._run.start.device
        oracle = self._uncounted_oracle(nodes)
        # The counter `draws` determines the next minibatch. Every observation starts it at the same number, which
        # training never reaches.
        oracle.draws = FIRST_OBSERVATION_BATCH
        oracle.buffers = moved(whole_models[:, problem.dim :], device)
        are_clients_of_server = self._run.algorithm.plays_in_cohorts
        if problem.local_dim and are_clients_of_server:
            personal_columns = slice(problem.dim - problem.local_dim, problem.dim)
            oracle.layers = moved(whole_models[:, personal_columns], device)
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

    def _states_by_range(self, blocks: Sequence[Any]) -> Iterator[tuple[slice, Any, BlockOracle]]:
        """Divide this rank's nodes into consecutive ranges. Return an iterator of (range, its state, its oracle)."""
        has_server = self._run.algorithm.plays_in_cohorts
        if has_server and are_large(self._run.layout.rows, self._row_bytes):
            # A single state holds all clients, and their models together would need too much memory.
            return self._ranges_of_few_clients(blocks[0])
        return self._one_range_per_block(blocks)

    def _ranges_of_few_clients(self, state_of_all: Any) -> Iterator[tuple[slice, Any, BlockOracle]]:
        """Cut the state of all clients into small ranges of clients. Yield (range, its state, its oracle)."""
        layout = self._run.layout
        needs_copies = self._has_custom_algorithm  # A custom algorithm could change the state in place.
        for rows, state in pieces_of_clients(state_of_all, layout.rows, self._row_bytes, copies=needs_copies):
            yield rows, state, self._uncounted_oracle(layout.nodes[rows])

    def _one_range_per_block(self, blocks: Sequence[Any]) -> Iterator[tuple[slice, Any, BlockOracle]]:
        """Yield (range of rows, state, oracle) for each block of nodes. `blocks` has their states."""
        begin = 0
        for state, oracle in zip(self._states_with_tensors(blocks), self._uncounted_oracles, strict=True):
            end = begin + len(oracle.nodes)
            yield slice(begin, end), state, oracle
            begin = end

    def _models_of_server(self, x: torch.Tensor) -> Models:
        """Return the models of nodes that all use the first row of x, with their buffers and personal layers."""
        needs_copy = not self._has_no_custom_code  # Custom code could change the row in place.
        rows = repeated(x[:1].to("cpu", copy=needs_copy), self._run.layout.rows)
        return self._features.complete(rows) if self._needs_buffers_or_layers(x) else rows

    def _needs_buffers_or_layers(self, x: torch.Tensor) -> bool:
        """Return whether features must still add the nodes' buffers or personal layers to the rows x.

        Rows that already end in buffers count as whole models.
        """
        problem = self._run.problem
        is_whole = problem.buffers and x.shape[1] == problem.dim + problem.buffers
        some_feature_completes_models = bool(self._features.hooks.complete)
        return some_feature_completes_models and not is_whole

    def _with_buffers_and_layers(self, parts: list[torch.Tensor]) -> Models:
        """Return the models of all nodes, given their parameters by block. Features add buffers and personal layers."""
        if self._needs_buffers_or_layers(parts[0]):
            parameters = self._on_observing_device(joined(parts))
            whole_models = self._features.complete(parameters)
            parts = list(in_blocks(whole_models).blocks)
        return self._as_models(parts)

    def _as_models(self, parts: list[torch.Tensor]) -> Models:
        """Combine the models of all blocks into one tensor, or keep them as `RowBlocks` if a copy would be costly."""
        parts = [self._on_observing_device(part) for part in parts]
        has_custom_problem = not comes_with_fedsim(self._run.problem)
        if has_custom_problem:
            # Its metrics could change the models, so they always get a copy, as one tensor.
            return torch.cat(parts).cpu()
        is_copy_costly = not parts[0].is_cpu or are_large(self._run.layout.rows, self._row_bytes)
        if is_copy_costly:
            return RowBlocks(parts)
        if self._has_custom_algorithm:
            return torch.cat(parts)  # Its next round could change the models, so they are copied.
        return joined(parts)  # This avoids a copy where possible.

    def _models_of_coroutine(self, blocks: Sequence[Any], model: Callable[[Any, Any], Any]) -> list[torch.Tensor]:
        """Return the models of each block from an algorithm's method that may communicate.

        The messages only serve the observation, so they must neither be counted nor take simulated time.
        """
        run = self._run
        pairs = zip(self._states_with_tensors(blocks), self._uncounted_oracles, strict=True)
        with run.costs.only(()):  # The messages are charged to no count.
            models = drive([model(s, f) for s, f in pairs], run.network)
        self._features.call("discard_steps")  # Features forget the messages that they have just recorded.
        return models

    def metrics(self, blocks: Sequence[Any], k: int) -> dict[str, float | None]:
        """Return the means over all nodes of the algorithm's own metrics, with the step sizes of round k."""
        if not self._has_state_metrics:
            return {}
        algorithm = self._run.algorithm.in_round(k)
        pairs = zip(self._states_with_tensors(blocks), self._uncounted_oracles, strict=True)
        by_block = [algorithm.state_metrics(s, f) for s, f in pairs]
        # A metric may have computed gradients, which can change attributes of the problem's torch modules.
        self._undo_changes_to_modules()
        return {name: self._mean_over_nodes([metrics[name] for metrics in by_block]) for name in by_block[0]}

    def _mean_over_nodes(self, by_block: Sequence[torch.Tensor | None]) -> float | None:
        """Return the mean of a metric over the nodes of all ranks, or None if no block has a value."""
        pairs = zip(by_block, self._uncounted_oracles, strict=True)
        # A shared quantity has one number for all rows.
        values = [value.reshape(-1).expand(len(oracle.nodes)) for value, oracle in pairs if value is not None]
        if not values:
            return None
        column = torch.cat(values).cpu().double()[:, None]
        return float(total(column, self._run.layout)[0]) / self._run.layout.n

    def _states_with_tensors(self, blocks: Sequence[Any]) -> Sequence[Any]:
        """Return the state of each block in a form whose fields are tensors, as algorithms expect.

        The engine stores the rows of a server's clients compactly, and not as tensors. A `View` builds the tensor of a
        field when the field is read.
        """
        if self._run.algorithm.plays_in_cohorts:
            rows = np.arange(self._run.layout.rows)
            return [states.View(s, rows, copies=self._has_custom_algorithm) for s in blocks]
        if self._has_custom_algorithm:
            return [copy(s) for s in blocks]  # An assignment such as `s.x = ...` must not reach the next round.
        return blocks
