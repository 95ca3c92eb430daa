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
    new = rows.clone()
    samples = torch.zeros(len(rows), dtype=torch.float64)
    found = []
    for row, node in enumerate(nodes.tolist()):
        rng = np.random.Generator(np.random.Philox(key=int(seeds[row])))
        where = f"algorithm.client: client {node}"
        with seeded(int(seeds[row])):
            given = (_model(problem, rows[row]), _records(problem, node))
        try:
            with seeded(int(seeds[row])):
                answer = work(*given, rng)
        except Exception as error:
            raise RunError(f"{where}: {type(error).__name__}: {error} ({own_line(error)})") from error
        if not isinstance(answer, tuple | list) or len(answer) not in (2, 3):
            if isinstance(answer, tuple | list):
                what = f"{len(answer)} values"
            else:
                what = type(answer).__name__
            raise RunError(f"{where}: returned {what}. Return {NEEDED}")
        try:
            model, count, metrics = (*answer, {}) if len(answer) == 2 else answer
            new[row] = _row(problem, model, rows[row])
            samples[row] = float(count)
            if not 0 <= samples[row] < np.inf:
                raise ValueError(f"{count} samples returned. Return a number of at least 0")
            found.append([float(metrics[name]) for name in names])
        except Exception as error:
            if isinstance(error, TypeError):
                hint = f". Return {NEEDED}"
            else:
                hint = ""
            raise RunError(f"{where}: {type(error).__name__}: {error}{hint}") from error
    metrics = torch.tensor(found, dtype=torch.float64).reshape(len(rows), len(names))
    return Worked(new, samples, metrics)


def _model(problem: Problem, row: torch.Tensor) -> Any:
    if problem.module is None:
        return row.clone()
    module = copied(problem.module)[0]
    tensors, _ = problem.tensors()
    owned = [t for t in tensors if "begin" in t]
    own = {t["name"]: from_row(row[t["begin"] : t["end"]], t["shape"], getattr(torch, t["dtype"])) for t in owned}
    module.load_state_dict(own, strict=False)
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
    for t in problem.tensors()[0]:
        if "begin" in t:
            new[t["begin"] : t["end"]] = as_row(torch.as_tensor(state[t["name"]]).detach()).to(like)
    return new


def _records(problem: Problem, node: int) -> ClientData | None:
    data: Any = getattr(problem, "data", None)
    if data is None:
        return None
    if hasattr(problem, "client_records") and not data.vocabulary:
        records = problem.client_records(node)  # type: ignore[attr-defined]
        features, labels = tree_map_only(torch.Tensor, lambda values: values.numpy(force=True), records)
        return ClientData(features, labels, node)
    own, kind = problem.parts[node], torch.empty(0, dtype=problem.dtype).numpy().dtype  # type: ignore[attr-defined]
    both = (np.asarray(part[own]) for part in (data.features, data.labels))
    features, labels = (part.astype(kind, copy=False) if part.dtype.kind == "f" else part for part in both)
    return ClientData(features, labels, node)
