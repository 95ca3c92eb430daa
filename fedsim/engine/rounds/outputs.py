"""The output models of synchronous algorithms, and the metrics of their states. Observing does not change a run."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from copy import copy
from functools import partial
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


def _assembled_models(
    stored_rows: torch.Tensor, rows_with_buffers: torch.Tensor, replacements: list[tuple[slice, torch.Tensor]]
) -> torch.Tensor:
    """Return the whole models `[parameters | buffers]` of some clients.

    Args:
        stored_rows: their parameters, with or without buffers behind them.
        rows_with_buffers: rows of the width of a whole model. Their last columns supply any missing buffers.
        replacements: pairs (columns, values). These columns get the same values in all models.
    """
    n_stored_columns = stored_rows.shape[1]
    missing_buffers = rows_with_buffers[:, n_stored_columns:]
    models = torch.cat([stored_rows, missing_buffers], dim=1)
    for columns, values in replacements:
        models[:, columns] = values
    return models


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
        self._has_custom_code = not comes_with_fedsim(run.problem) or self._has_custom_algorithm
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
        """Return each node's model. If the algorithm has named models, `name` selects one (None: the one in use)."""
        functions_by_name = algorithm.models()
        if not functions_by_name:
            return self._default_models(blocks, algorithm)
        if name is None:
            return self._models_in_use(blocks, algorithm)
        return self._computed_models(blocks, functions_by_name[name])

    def _models_in_use(self, blocks: Sequence[Any], algorithm: SyncAlgorithm) -> Models:
        """Return the results of `local_model`, for an algorithm that also has named models.

        A built-in method may already store these results in the field of its state that `_model_field` names. Large
        models are read from there, because computing them would copy them.
        """
        # Custom code gets no such shortcut. It could override `local_model`, or change the stored models.
        wants_stored_models = not self._has_custom_code and are_large(self._run.layout.rows, self._row_bytes)
        field = getattr(algorithm, "_model_field", None) if wants_stored_models else None
        if field:
            return self._models_from_field(blocks, algorithm, field)
        return self._computed_models(blocks, algorithm.local_model)

    def _models_from_field(self, blocks: Sequence[Any], algorithm: SyncAlgorithm, field: str) -> Models:
        """Return the models of a server's clients from a field of the state. The field stores one of three things:

        1. Several models of the server, `[1, models, dim + buffers]`, if the method has a function `_model_choice`
           that chooses one for each client.
        2. A model for each client. The method may replace some columns in all of them, such as a linear head.
        3. The server's only model.
        """
        state = blocks[0]  # A single state holds the server and all its clients.
        stored_models = getattr(state, field)
        choose = getattr(algorithm, "_model_choice", None)
        if choose is not None:
            return self._chosen_models(blocks, candidates=stored_models[0], choose=choose)
        if isinstance(stored_models, ClientRows):
            replacements = algorithm._replaced_columns(state, self._uncounted_oracles[0])  # type: ignore[attr-defined]
            tensors_of_rows = stored_models.blocks()
            return self._models_of_clients(tensors_of_rows, replacements)
        return self._models_of_server(stored_models)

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
            rows: the clients' rows, in several tensors. They have all parameters, including any personal layers, but
                may lack the buffers (such as running statistics).
            replacements: pairs (columns, values). These columns get the same values in the models of all clients.
        """
        if not replacements and not self._needs_buffers_or_layers(rows[0]):
            return self._as_models(rows)  # The rows already are whole models.
        replacements_on_cpu = [(columns, values.cpu()) for columns, values in replacements]
        assemble = partial(_assembled_models, replacements=replacements_on_cpu)
        stored_rows = RowBlocks(rows)
        rows_with_buffers = self._stored_layers_and_buffers()
        # To save memory, `combined` calls `assemble(stored_rows, rows_with_buffers)` only on the rows that are read.
        return combined([stored_rows, rows_with_buffers], assemble, self._row_bytes)

    def _default_models(self, blocks: Sequence[Any], algorithm: SyncAlgorithm) -> Models:
        """Return the models of an algorithm without named models: from `final_model`, or else from `local_model`."""
        overrides_final_model = type(algorithm).final_model is not SyncAlgorithm.final_model
        if overrides_final_model:
            return self._with_buffers_and_layers(self._models_of_coroutine(blocks, algorithm.final_model))
        return self._local_models(blocks, algorithm)

    def _local_models(self, blocks: Sequence[Any], algorithm: SyncAlgorithm) -> Models:
        """Return the results of `local_model`, with buffers. To save memory, it is called for some nodes at a time.

        If it returns the server's model, all clients use that model, so the results for other clients are not needed.
        """
        has_server = algorithm.plays_in_cohorts
        original_state = blocks[0]  # The server's model is one of its shared fields.
        parts = []
        for _rows, state_of_range, oracle in self._states_by_range(blocks):
            x = algorithm.local_model(state_of_range, oracle)
            is_servers_model = has_server and states.is_shared(x, original_state)
            if is_servers_model:
                return self._models_of_server(x.detach())
            parts.append(self._on_observing_device(x.detach() if x.requires_grad else x))
        return self._with_buffers_and_layers(parts)

    def _trained_models(self, blocks: Sequence[Any], compute_models: Model) -> Models:
        """Return the results of `compute_models` with their buffers, computed for some nodes at a time.

        If it returns the server's model, all nodes use that model, and no further calls are made.
        """
        original_state = blocks[0]  # The server's model is one of its shared fields.
        layers_and_buffers = self._stored_layers_and_buffers()
        parts = []
        for rows, state_of_range, oracle_of_range in self._states_by_range(blocks):
            # The function may fine-tune, so it gets a new oracle with the nodes' personal layers and buffers.
            stored_rows = layers_and_buffers.between(rows.start, rows.stop)
            tuning_oracle = self._fine_tuning_oracle(oracle_of_range.nodes, stored_rows)
            x = compute_models(state_of_range, tuning_oracle).detach()

            n_nodes, dim_with_buffers = stored_rows.shape
            self._check_model_shape(x, n_nodes, dim_with_buffers)
            if _is_servers_model(x, original_state):
                return self._models_of_server(x)
            parts.append(self._on_observing_device(self._with_trained_buffers(x, tuning_oracle)))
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
        """Move models to the CPU if the algorithm has a server. Otherwise, leave them where they are.

        A device may not have room for the models of all clients. So call this as soon as some of them are computed.
        """
        has_server = self._run.algorithm.plays_in_cohorts
        return moved(models, "cpu") if has_server else models

    def _stored_layers_and_buffers(self) -> RowBlocks:
        """Return a model for each node that is zero, except for the node's personal layers and buffers."""
        problem = self._run.problem
        zero_parameters = repeated(torch.zeros(1, problem.dim, dtype=problem.dtype), self._run.layout.rows)
        # The run's features store the personal layers and buffers. `complete` adds them to any parameters.
        with_layers_and_buffers = self._features.complete(zero_parameters)
        return in_blocks(with_layers_and_buffers)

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

    def _check_model_shape(self, x: torch.Tensor, n_nodes: int, dim_with_buffers: int) -> None:
        """Raise RunError unless x has one row or one for each node, of parameters with or without buffers."""
        dim = self._run.problem.dim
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
        # Custom code could change the server's model in place, so it gets a copy.
        server_model = x[:1].to("cpu", copy=self._has_custom_code)
        models = repeated(server_model, self._run.layout.rows)
        if self._needs_buffers_or_layers(models):
            return self._features.complete(models)
        return models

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
            return RowBlocks(parts)  # These are only read until the next round, so they need no copy.
        return self._as_one_tensor(parts)

    def _as_one_tensor(self, parts: list[torch.Tensor]) -> torch.Tensor:
        """Concatenate the models of all blocks. For a built-in algorithm, the result may share their memory."""
        if self._has_custom_algorithm:
            return torch.cat(parts)  # Its next round could change the parts in place, so they are copied.
        return joined(parts)  # Unlike `torch.cat`, this returns a view if the parts follow each other in memory.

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
        has_server = self._run.algorithm.plays_in_cohorts
        if has_server:
            all_clients = np.arange(self._run.layout.rows)
            # A custom algorithm could change the tensors in place, so its view returns copies of the clients' rows.
            return [states.View(s, all_clients, copies=self._has_custom_algorithm) for s in blocks]
        if self._has_custom_algorithm:
            return [copy(s) for s in blocks]  # An assignment such as `s.x = ...` must not reach the next round.
        return blocks
