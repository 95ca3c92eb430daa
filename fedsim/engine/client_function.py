"""Custom client training: a user's function that receives a model and records, and returns a model."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils._pytree import tree_map_only

from fedsim.errors import RunError, own_line
from fedsim.system.generators import seeded
from fedsim.system.modules import as_row, copied, from_row

if TYPE_CHECKING:
    from fedsim.api.problem import Problem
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


NEEDED = "(model, number of samples, metrics)"
Work = Callable[[Any, ClientData | None, np.random.Generator], Any]


def train_rows(oracle: Block, work: Work, x: torch.Tensor, metrics: Sequence[str]) -> Worked:
    """Have `work` train the models of a block's rows, which all start at `x [1, dim]`."""
    problem = oracle.problem
    nodes = oracle.nodes
    rows = torch.cat([oracle.with_layers(x), oracle.buffers.to(x)], dim=1).cpu()
    seeds = oracle.streams.seeds("client", nodes, oracle.next_draws())
    done = delegate(work, problem, nodes, rows, seeds, metrics)
    # The work of a user's function is timed, but its gradients are unknown.
    oracle.spend(slice(None), 1, np.ceil(done.samples.numpy()).astype(np.int64))
    oracle.keep_buffers(done.rows[:, problem.dim :].to(oracle.buffers))
    models = done.rows[:, : problem.dim].to(x.device)
    oracle.keep_layers(models)
    return done._replace(rows=models)


def delegate(
    work: Work, problem: Problem, nodes: NDArray[np.int64], rows: torch.Tensor, seeds: NDArray, names: Sequence[str]
) -> Worked:
    """Call `work(model, data, rng) -> model, samples, metrics` for every row `[rows, dim + buffers]`, one by one.

    The model is a copy of the problem's module, or a vector `[dim]` if the problem has no module. The function may also
    return its `state_dict`. Its random numbers follow `seeds [rows]`, both from `rng` and from the global generators.

    Raises:
        RunError: the function failed, or returned a wrong value. The message names the client.
    """
    new_rows = rows.clone()
    samples = torch.zeros(len(rows), dtype=torch.float64)
    metric_rows = []
    for row, node in enumerate(nodes.tolist()):
        rng = np.random.Generator(np.random.Philox(key=int(seeds[row])))
        where = f"algorithm.client: client {node}"
        # The seed is set twice, so that the function gets the same numbers whatever the copy of the model has drawn.
        with seeded(int(seeds[row])):
            arguments = (_model(problem, rows[row]), _records(problem, node))
        try:
            with seeded(int(seeds[row])):
                answer = work(*arguments, rng)
        except Exception as error:
            raise RunError(f"{where}: {type(error).__name__}: {error} ({own_line(error)})") from error
        if not isinstance(answer, tuple | list) or len(answer) not in (2, 3):
            returned = f"{len(answer)} values" if isinstance(answer, tuple | list) else type(answer).__name__
            raise RunError(f"{where}: returned {returned}. Return {NEEDED}")
        try:
            model, count, metrics = (*answer, {}) if len(answer) == 2 else answer
            new_rows[row] = _row(problem, model, rows[row])
            samples[row] = float(count)
            if not 0 <= samples[row] < np.inf:
                raise ValueError(f"{count} samples returned. Return a number of at least 0")
            metric_rows.append([float(metrics[name]) for name in names])
        except Exception as error:
            hint = f". Return {NEEDED}" if isinstance(error, TypeError) else ""
            raise RunError(f"{where}: {type(error).__name__}: {error}{hint}") from error
    metrics = torch.tensor(metric_rows, dtype=torch.float64).reshape(len(rows), len(names))
    return Worked(new_rows, samples, metrics)


def _model(problem: Problem, row: torch.Tensor) -> Any:
    """Return a row as the user's function gets it: a copy of the module with these values, or else a vector."""
    if problem.module is None:
        return row.clone()
    module = copied(problem.module)[0]
    tensors, _ = problem.tensors()
    values = {}
    for tensor in tensors:
        if "begin" in tensor:
            numbers = row[tensor["begin"] : tensor["end"]]
            values[tensor["name"]] = from_row(numbers, tensor["shape"], getattr(torch, tensor["dtype"]))
    module.load_state_dict(values, strict=False)
    return module


def _row(problem: Problem, model: Any, like: torch.Tensor) -> torch.Tensor:
    """Return a model as a row."""
    if isinstance(model, torch.nn.Module):
        state = model.state_dict()
    else:
        state = model
    if not isinstance(state, Mapping):
        return torch.as_tensor(np.asarray(state)).to(like).reshape(like.shape)
    new = like.clone()
    for tensor in problem.tensors()[0]:
        # Tensors without a `begin` have no place in the row.
        if "begin" in tensor:
            new[tensor["begin"] : tensor["end"]] = as_row(torch.as_tensor(state[tensor["name"]]).detach()).to(like)
    return new


def _records(problem: Problem, node: int) -> ClientData | None:
    """Return the records of a node as arrays, or None if the problem has none."""
    data: Any = getattr(problem, "data", None)
    if data is None:
        return None
    if hasattr(problem, "client_records") and not data.vocabulary:
        records = problem.client_records(node)  # type: ignore[attr-defined]
        features, labels = tree_map_only(torch.Tensor, lambda values: values.numpy(force=True), records)
        return ClientData(features, labels, node)
    indices = problem.parts[node]  # type: ignore[attr-defined]
    model_type = torch.empty(0, dtype=problem.dtype).numpy().dtype

    def of_node(column: Any) -> NDArray:
        values = np.asarray(column[indices])
        return values.astype(model_type, copy=False) if values.dtype.kind == "f" else values

    return ClientData(of_node(data.features), of_node(data.labels), node)
