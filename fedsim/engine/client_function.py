"""Custom client training: a user's function that receives a model and records, and returns a model."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils._pytree import tree_map_only

from fedsim.api.problem import Problem
from fedsim.errors import RunError, own_line
from fedsim.problems.held_out import records_of
from fedsim.system.generators import seeded
from fedsim.system.modules import as_row, copied, from_row

if TYPE_CHECKING:
    from fedsim.engine.block import Block


class ClientData(NamedTuple):
    """Data of a client: records `[records, ...]`, their labels (classes as numbers), and the client's number.

    Floating-point numbers have the model's type. If records have several inputs, they are a dictionary. With a
    custom step, they are the inputs of its batch, or the whole batch if this is no pair.
    """

    features: NDArray[Any] | dict[str, NDArray[Any]]
    labels: NDArray[Any]
    node: int


class Worked(NamedTuple):
    """Results of the functions: models `[rows, dim]`, numbers of samples `[rows]`, and metrics `[rows, names]`."""

    rows: torch.Tensor
    samples: torch.Tensor
    metrics: torch.Tensor


EXPECTED_RESULT = "(model, number of samples, metrics)"
Work = Callable[[Any, ClientData | None, np.random.Generator], Any]


def train_rows(oracle: Block, work: Work, x: torch.Tensor, metrics: Sequence[str]) -> Worked:
    """Train the clients of a block with the user's function `work`, starting from the model `x [1, dim]`.

    Return the trained models `[clients, dim]` in the field `rows`, with the numbers of samples and the `metrics` that
    the function reports. The new buffers and personal layers are stored in `oracle`.
    """
    problem = oracle.problem
    nodes = oracle.nodes
    # Each client starts from x, with its own personal layers and buffers (such as running statistics).
    models_with_buffers = torch.cat([oracle.with_layers(x), oracle.buffers.to(x)], dim=1).cpu()
    seeds = oracle.streams.seeds("client", nodes, oracle.next_draws())
    trained = delegate(work, problem, nodes, models_with_buffers, seeds, metrics)
    # Charge simulated time: every client counts as making one pass through the samples that it reports. No gradients
    # are added to the run's counts, because fedsim cannot know how many the user's function has computed.
    n_records = np.ceil(trained.samples.numpy()).astype(np.int64)  # The function may report a fractional number.
    oracle.spend(rows=slice(None), passes=1, records=n_records)

    # A trained row is `[model | buffers]`. The client keeps its buffers and its personal layers.
    oracle.set_buffers(trained.rows[:, problem.dim :].to(oracle.buffers))
    models = trained.rows[:, : problem.dim].to(x.device)
    oracle.keep_layers(models)
    return Worked(rows=models, samples=trained.samples, metrics=trained.metrics)


def delegate(
    work: Work,
    problem: Problem,
    nodes: NDArray[np.int64],
    rows: torch.Tensor,
    seeds: NDArray,
    metric_names: Sequence[str],
) -> Worked:
    """Train each node's model in `rows [nodes, dim + buffers]` with the user's function `work`, one by one.

    The call is `work(model, data, rng) -> model, samples, metrics`. The model is a copy of the problem's module, or a
    vector `[dim]` if the problem has no module. A `state_dict` may be returned in place of a module.

    Args:
        seeds: each node's seed, both for `rng` and for the global generators.
        metric_names: the keys of the metrics to collect.

    Raises:
        RunError: the function failed, or returned a wrong value. The message names the client.
    """
    new_rows = rows.clone()
    samples = torch.zeros(len(rows), dtype=torch.float64)
    metrics_by_client = []
    for row, node in enumerate(nodes.tolist()):
        answer = _train_client(work, problem, node, rows[row], seed=int(seeds[row]))
        model, n_samples, metrics = _as_triple(answer, node)
        # The user's function may have returned anything, so each conversion can fail.
        try:
            new_rows[row] = _model_as_row(problem, model, rows[row])
            samples[row] = _checked_sample_count(n_samples)
            metrics_by_client.append([float(metrics[name]) for name in metric_names])
        except Exception as error:
            hint = f". Return {EXPECTED_RESULT}" if isinstance(error, TypeError) else ""
            raise _client_error(node, f"{type(error).__name__}: {error}{hint}") from error
    metric_table = torch.tensor(metrics_by_client, dtype=torch.float64).reshape(len(rows), len(metric_names))
    return Worked(rows=new_rows, samples=samples, metrics=metric_table)


def _train_client(work: Work, problem: Problem, node: int, row: torch.Tensor, seed: int) -> Any:
    """Call the user's training function `work` for one client, and return its unchecked answer.

    `row` holds the client's parameters and buffers as one vector. An error names the line in the user's code.
    """
    rng = np.random.Generator(np.random.Philox(key=seed))
    # Copying the model may consume random numbers. So the generators are seeded again before the user's function.
    with seeded(seed):
        model = _copy_of_model(problem, row)
        records = _client_data(problem, node)
    try:
        with seeded(seed):
            return work(model, records, rng)
    except Exception as error:
        raise _client_error(node, f"{type(error).__name__}: {error} ({own_line(error)})") from error


def _as_triple(answer: Any, node: int) -> tuple[Any, ...]:
    """Return the answer of a client's function as `(model, number of samples, metrics)`. Metrics are optional."""
    if not isinstance(answer, tuple | list):
        raise _client_error(node, f"returned {type(answer).__name__}. Return {EXPECTED_RESULT}")
    if len(answer) not in (2, 3):
        raise _client_error(node, f"returned {len(answer)} values. Return {EXPECTED_RESULT}")
    return (*answer, {}) if len(answer) == 2 else tuple(answer)


def _checked_sample_count(count: Any) -> float:
    """Return a number of samples as a float. Raise ValueError if it is negative or not finite."""
    samples = float(count)
    if not 0 <= samples < np.inf:
        raise ValueError(f"{count} samples returned. Return a number of at least 0")
    return samples


def _client_error(node: int, reason: str) -> RunError:
    return RunError(f"algorithm.client: client {node}: {reason}")


def _copy_of_model(problem: Problem, row: torch.Tensor) -> Any:
    """Convert a flat model `row [dim + buffers]` to the form that the user's function receives.

    This is a copy of the problem's module with the values of `row`, or a copy of `row` if the problem has no module.
    """
    if problem.module is None:
        return row.clone()
    module, _ = copied(problem.module)
    state_dict = {}
    for entry in _tensors_in_row(problem):
        numbers = row[entry["begin"] : entry["end"]]
        state_dict[entry["name"]] = from_row(numbers, entry["shape"], getattr(torch, entry["dtype"]))
    # The other tensors are the same for all nodes, so the copy already has their values.
    module.load_state_dict(state_dict, strict=False)
    return module


def _tensors_in_row(problem: Problem) -> list[dict[str, Any]]:
    """Describe each tensor that is a part of a flat model: its `name`, `shape`, `dtype`, and columns `begin:end`."""
    entries, _ = problem.tensors()
    return [entry for entry in entries if "begin" in entry]


def _model_as_row(problem: Problem, model: Any, like: torch.Tensor) -> torch.Tensor:
    """Return a module, a `state_dict` or a vector as a row with the shape and type of `like`."""
    values = model.state_dict() if isinstance(model, torch.nn.Module) else model
    if isinstance(values, Mapping):
        return _row_of_state_dict(problem, values, like)
    return torch.as_tensor(np.asarray(values)).to(like).reshape(like.shape)


def _row_of_state_dict(problem: Problem, state_dict: Mapping[str, Any], like: torch.Tensor) -> torch.Tensor:
    """Return a copy of the flat model `like`, with each tensor of a `state_dict` written to its columns."""
    row = like.clone()
    for entry in _tensors_in_row(problem):
        values = torch.as_tensor(state_dict[entry["name"]]).detach()
        row[entry["begin"] : entry["end"]] = as_row(values).to(like)
    return row


def _client_data(problem: Any, node: int) -> ClientData | None:
    """Return the records of a node as NumPy arrays, or None if the problem has no data set."""
    if records_of(problem) is None:
        return None
    data = problem.data
    if hasattr(problem, "client_records") and not data.vocabulary:
        # The problem prepares the records as its model gets them.
        records = problem.client_records(node)
        features, labels = tree_map_only(torch.Tensor, _as_array, records)
    else:
        # Text (the only data with a vocabulary) and the data of other problems come straight from the data set.
        indices = problem.parts[node]
        features = _selected_records(data.features, indices, problem.dtype)
        labels = _selected_records(data.labels, indices, problem.dtype)
    return ClientData(features, labels, node)


def _as_array(values: torch.Tensor) -> NDArray:
    return (values.float() if values.dtype == torch.bfloat16 else values).numpy(force=True)  # NumPy has no bfloat16.


def _selected_records(column: Any, indices: NDArray, model_type: torch.dtype) -> NDArray:
    """Return some records of a column of a data set. Floating-point numbers get the model's type."""
    numpy_type = torch.empty(0, dtype=model_type).numpy().dtype
    values = np.asarray(column[indices])
    return values.astype(numpy_type, copy=False) if values.dtype.kind == "f" else values
