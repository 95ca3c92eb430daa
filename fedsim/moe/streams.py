"""Sources of router scores: synthetic batches with different workloads, and recordings."""

from __future__ import annotations

import math
from functools import lru_cache
from pathlib import Path
from typing import Literal
from zipfile import BadZipFile

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError

Workload = Literal[
    "balanced", "skew", "hot_experts", "hot_host", "spread_hot", "zero_expert_host", "rotating", "burst", "drift"
]
MOVING = ("rotating", "burst", "drift")
ScoreFunc = Literal["sigmoid", "softmax", "sqrtsoftplus"]
KEYS = ("step", "layer", "token")  # columns of a Parquet table that are not experts


@lru_cache(maxsize=1)  # Samples have thousands of batches of the same step.
def offsets(workload: Workload, size: float, experts: int, hosts: int, step: int, period: int) -> NDArray[np.float64]:
    """Return the offsets that a workload adds to the experts' logits at a step, `[E]`.

    `skew`: increases linearly from -size to size. `hot_experts`: the first eighth of the experts is preferred.
    `hot_host`: the experts of host 0 are preferred. `spread_hot`: the first expert of each host is preferred.
    `zero_expert_host`: the experts of the last host receive no tokens (-20 size). `rotating`: the preferred eighth
    changes every `period` steps. `burst`: the first eighth is preferred in the first quarter of each period. `drift`: a
    cosine over the experts, which makes one turn per period.
    """
    expert = np.arange(experts)
    host = expert * hosts // experts
    eighth = max(1, experts // 8)
    blocks = math.ceil(experts / eighth)
    if workload == "skew":
        return size * np.linspace(-1, 1, experts)
    if workload == "drift":
        return size * np.cos(2 * np.pi * (expert / experts - step / period))
    if workload == "zero_expert_host":
        return np.where(host == hosts - 1, -20.0 * size, 0.0)
    hot = {
        "balanced": np.zeros(experts, bool),
        "hot_experts": expert < eighth,
        "hot_host": host == 0,
        "spread_hot": np.concatenate([[True], np.diff(host) > 0]),
        "rotating": (expert // eighth) == (step // period) % blocks,
        "burst": (expert < eighth) & (step % period < max(1, period // 4)),
    }[workload]
    return size * hot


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
    if file.suffix == ".parquet":
        array = _from_parquet(file)
    else:
        array = _from_numpy(file)
    if array.ndim not in (2, 3, 4) or 0 in array.shape:
        raise InputError(
            f"problem.file: {file}: got the shape {array.shape}. Use [tokens, experts], [layers, "
            "tokens, experts] or [steps, layers, tokens, experts]"
        )
    if array.dtype.kind != "f" or array.dtype.itemsize > 8:
        raise InputError(f"problem.file: {file}: got {array.dtype}. Use float16, float32 or float64 scores")
    bad = np.argwhere(~np.isfinite(array))
    if len(bad):
        place = tuple(bad[0].tolist())
        raise InputError(
            f"problem.file: {file}: scores must be finite; {len(bad)} are not, the first at {list(place)}"
            f" ({array[place]})"
        )
    four_axes = (1,) * (4 - array.ndim) + array.shape
    dtype = np.float32 if array.dtype.itemsize < 8 else np.float64
    return np.ascontiguousarray(array.reshape(four_axes), dtype=dtype)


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
    experts = [name for name in table.column_names if name not in KEYS]
    for name in experts:
        if not pa.types.is_floating(table.schema.field(name).type) or table[name].null_count:
            raise InputError(
                f"problem.file: {file}: column {name!r} is {table.schema.field(name).type} with"
                f" {table[name].null_count} nulls. Except for {', '.join(KEYS)}, every column must have the scores of"
                " an expert, as floats"
            )
    if not experts or not table.num_rows:
        raise InputError(
            f"problem.file: {file}: got {table.num_rows} rows and {len(experts)} columns of experts. "
            "Give at least one of each"
        )
    # A missing key has the same value in all rows.
    keys = [table[key].to_numpy() if key in table.column_names else np.zeros(table.num_rows) for key in KEYS]
    step, layer, token = keys
    pairs, counts = np.unique(np.stack([step, layer], axis=1), axis=0, return_counts=True)
    steps = len(np.unique(step))
    layers = len(np.unique(layer))
    if len(set(counts)) > 1 or len(pairs) != steps * layers:
        raise InputError(
            f"problem.file: {file}: has {len(pairs)} pairs (step, layer) with {sorted(set(counts.tolist()))} tokens."
            f" Give all {steps} x {layers} pairs, each with the same number of tokens"
        )
    values = np.stack([table[name].to_numpy() for name in experts], axis=1)
    return values[np.lexsort((token, layer, step))].reshape(steps, layers, counts[0], len(experts))
