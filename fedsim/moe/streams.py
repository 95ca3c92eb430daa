"""Sources of router scores: synthetic batches with different workloads, and recordings."""

from __future__ import annotations

import math
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal
from zipfile import BadZipFile

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError

Workload = Literal[
    "balanced", "skew", "hot_experts", "hot_host", "spread_hot", "zero_expert_host", "rotating", "burst", "drift"
]
MOVING_WORKLOADS = ("rotating", "burst", "drift")
ScoreFunc = Literal["sigmoid", "softmax", "sqrtsoftplus"]
INDEX_COLUMNS = ("step", "layer", "token")  # columns of a Parquet table that are not experts


def hosts_of_experts(experts: int, hosts: int) -> NDArray[np.int64]:
    """Return the host of each expert, `[E]`. A host has a range of consecutive experts."""
    return np.arange(experts) * hosts // experts


@lru_cache(maxsize=1)  # Samples have thousands of batches of the same step.
def offsets(workload: Workload, size: float, experts: int, hosts: int, step: int, period: int) -> NDArray[np.float64]:
    """Return the offsets that a workload adds to the experts' logits at a step, `[E]`.

    - skew: the offsets increase linearly from -size to size.
    - drift: they are a cosine over the experts, which makes one turn per period.
    - zero_expert_host: the last host's experts get `-20 * size`, so that they receive no tokens.

    The other workloads add `size` to the preferred experts:

    - balanced: none.
    - hot_experts: the first eighth.
    - hot_host: those of host 0.
    - spread_hot: the first expert of each host.
    - rotating: one eighth, which changes every `period` steps.
    - burst: the first eighth, in the first quarter of each period.
    """
    expert = np.arange(experts)
    host_of_expert = hosts_of_experts(experts, hosts)
    if workload == "skew":
        return size * np.linspace(-1, 1, experts)
    if workload == "drift":
        return size * np.cos(2 * np.pi * (expert / experts - step / period))
    if workload == "zero_expert_host":
        return np.where(host_of_expert == hosts - 1, -20.0 * size, 0.0)
    return size * _preferred_experts(workload, host_of_expert, step, period)


def _preferred_experts(workload: Workload, host_of_expert: NDArray[np.int64], step: int, period: int) -> NDArray:
    """Return which experts a workload prefers at a step, bool `[E]`."""
    experts = len(host_of_expert)
    block_size = max(1, experts // 8)  # A block is an eighth of the experts.
    block = np.arange(experts) // block_size
    n_blocks = math.ceil(experts / block_size)
    is_burst = step % period < max(1, period // 4)  # the first quarter of a period
    return {
        "balanced": np.zeros(experts, bool),
        "hot_experts": block == 0,
        "hot_host": host_of_expert == 0,
        "spread_hot": np.concatenate([[True], np.diff(host_of_expert) > 0]),  # the first expert of each host
        "rotating": block == (step // period) % n_blocks,
        "burst": (block == 0) & is_burst,
    }[workload]


def to_scores(logits: NDArray, score_func: ScoreFunc) -> NDArray:
    """Return the scores for logits `[..., E]`."""
    if score_func == "sigmoid":
        with np.errstate(over="ignore"):  # exp(710) overflows, and the score is correctly 0
            return 1 / (1 + np.exp(-logits))
    if score_func == "softmax":
        weights = np.exp(logits - logits.max(axis=-1, keepdims=True))
        return weights / weights.sum(axis=-1, keepdims=True)
    return np.sqrt(np.logaddexp(0.0, logits))


def recorded(file: Path) -> NDArray:
    """Return recorded scores as `[steps, layers, tokens, E]` from .npy, .npz (`scores`) or Parquet.

    Arrays have the shape [tokens, experts], [layers, tokens, experts] or [steps, layers, tokens, experts]. A Parquet
    table has one column per expert, in their order, and one row per token. If there are several steps or layers, it
    also has the columns `step` and `layer`, and the same number of tokens for each of them. The optional column `token`
    determines the order of the tokens.

    Raises:
        InputError: the file does not exist or is not readable, its shape is wrong, or its values are not finite.
    """
    if not file.is_file():
        raise InputError(f"problem.file: there is no file {file}. Give a .npy, .npz or .parquet file of router scores")
    if file.suffix not in (".npy", ".npz", ".parquet"):
        raise InputError(f"problem.file: {file.name}: use a .npy, .npz or .parquet file")
    array = _from_parquet(file) if file.suffix == ".parquet" else _from_numpy(file)
    _check_scores(array, file)
    four_axes = (1,) * (4 - array.ndim) + array.shape  # Missing axes of steps and layers get the length 1.
    dtype = np.float32 if array.dtype.itemsize < 8 else np.float64  # float16 becomes float32.
    return np.ascontiguousarray(array.reshape(four_axes), dtype=dtype)


def expert_names(file: Path) -> tuple[str, ...]:
    """Return the names of the experts in a file that `recorded` has read. Only Parquet tables have any."""
    if file.suffix != ".parquet":
        return ()
    import pyarrow.parquet as pq

    return tuple(name for name in pq.read_schema(file).names if name not in INDEX_COLUMNS)


def _check_scores(array: NDArray, file: Path) -> None:
    """Raise an InputError unless the array of a file has two to four axes of finite floats."""
    if array.ndim not in (2, 3, 4) or 0 in array.shape:
        raise InputError(
            f"problem.file: {file}: got the shape {array.shape}. Use [tokens, experts], [layers, "
            "tokens, experts] or [steps, layers, tokens, experts]"
        )
    if array.dtype.kind != "f" or array.dtype.itemsize > 8:
        raise InputError(f"problem.file: {file}: got {array.dtype}. Use float16, float32 or float64 scores")
    not_finite = np.argwhere(~np.isfinite(array))
    if len(not_finite):
        place = tuple(not_finite[0].tolist())
        raise InputError(
            f"problem.file: {file}: scores must be finite; {len(not_finite)} are not, the first at {list(place)}"
            f" ({array[place]})"
        )


def _from_numpy(file: Path) -> NDArray:
    """Return the array of a .npy file, or the array `scores` of a .npz file."""
    try:
        content = np.load(file, allow_pickle=False)
        if isinstance(content, np.ndarray):
            return content
        with content:
            if "scores" in content.files:
                return content["scores"]
    except (OSError, ValueError, EOFError, BadZipFile) as error:
        raise InputError(f"problem.file: {file}: not a readable {file.suffix} of numbers ({error})") from error
    raise InputError(f"problem.file: {file}: there is no array 'scores', only {', '.join(content.files)}")


def _from_parquet(file: Path) -> NDArray:
    """Return the scores `[steps, layers, tokens, experts]` of a table with one row for each token."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        table = pq.read_table(file)
    except (OSError, pa.ArrowException) as error:
        raise InputError(f"problem.file: {file}: not a readable Parquet file ({error})") from error
    experts = _expert_columns(table, file)
    step, layer, token = (_index_column(table, name) for name in INDEX_COLUMNS)
    shape = _steps_layers_and_tokens(step, layer, file)
    scores = np.stack([table[name].to_numpy() for name in experts], axis=1)
    order = np.lexsort((token, layer, step))  # by step, then by layer, then by token
    return scores[order].reshape(*shape, len(experts))


def _index_column(table: Any, name: str) -> NDArray:
    """Return the column `step`, `layer` or `token` of a Parquet table. A missing one counts as 0 in all rows."""
    return table[name].to_numpy() if name in table.column_names else np.zeros(table.num_rows)


def _expert_columns(table: Any, file: Path) -> list[str]:
    """Return the names of the experts' columns in a Parquet table. There must be some, and they must be floats."""
    import pyarrow as pa

    names = [name for name in table.column_names if name not in INDEX_COLUMNS]
    for name in names:
        kind = table.schema.field(name).type
        if not pa.types.is_floating(kind) or table[name].null_count:
            raise InputError(
                f"problem.file: {file}: column {name!r} is {kind} with {table[name].null_count} nulls. Except for"
                f" {', '.join(INDEX_COLUMNS)}, every column must have the scores of an expert, as floats"
            )
    if not names or not table.num_rows:
        raise InputError(
            f"problem.file: {file}: got {table.num_rows} rows and {len(names)} columns of experts. "
            "Give at least one of each"
        )
    return names


def _steps_layers_and_tokens(step_column: NDArray, layer_column: NDArray, file: Path) -> tuple[int, int, int]:
    """Count the steps, the layers, and the tokens per layer and step, in a table with one row for each token.

    Raise an InputError unless every layer of every step has equally many tokens.
    """
    pairs, tokens_by_pair = np.unique(np.stack([step_column, layer_column], axis=1), axis=0, return_counts=True)
    n_steps = len(np.unique(step_column))
    n_layers = len(np.unique(layer_column))
    do_token_counts_differ = len(set(tokens_by_pair)) > 1
    is_pair_missing = len(pairs) != n_steps * n_layers
    if do_token_counts_differ or is_pair_missing:
        token_counts = sorted(set(tokens_by_pair.tolist()))
        raise InputError(
            f"problem.file: {file}: has {len(pairs)} pairs (step, layer) with {token_counts} tokens."
            f" Give all {n_steps} x {n_layers} pairs, each with the same number of tokens"
        )
    return n_steps, n_layers, int(tokens_by_pair[0])
