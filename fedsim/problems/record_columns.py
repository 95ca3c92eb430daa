"""Compiled loops over the records of many nodes. Arrays have a column for each record, so that the loops are long.

Node i has the columns `ends[i] : ends[i + 1]`, and no bit of its results depends on the other nodes. A record's
gradient `s a'`, or its difference `s a' - old_s old_a'`, is never stored. Its norm and its sum still read the very same
numbers, so clipping bounds it in spite of any rounding.
"""

from __future__ import annotations

import numpy as np

from fedsim.system.kernels import inner_kernel, njit

TILE = 1024  # records whose results stay in the first-level cache


@njit(cache=True)
def products(weights, biases, columns, ends):  # pragma: no cover - compiled
    """Return each node's `weights [nodes, outputs, inputs]` times its `columns [inputs, m]`, plus its `biases`."""
    out = np.empty((weights.shape[1], columns.shape[1]), columns.dtype)
    for node in range(len(weights)):
        for begin in range(ends[node], ends[node + 1], TILE):
            # Unsigned indices need no test for negative values, which would prevent vector instructions.
            first = np.uint64(begin)
            end = np.uint64(min(begin + TILE, ends[node + 1]))
            for o in range(len(out)):
                bias = biases[node, o]
                for j in range(first, end):
                    out[o, j] = bias
                for i in range(len(columns)):
                    weight = weights[node, o, i]
                    for j in range(first, end):
                        out[o, j] += weight * columns[i, j]
    return out


@inner_kernel(fastmath=False)
def _entry(s, a, old_s, old_a, o, i, j):  # pragma: no cover - compiled
    """Return an entry of record j's gradient, minus that at an earlier point unless `old_s` is None."""
    if old_s is None:
        return np.float64(s[o, j] * a[i, j])
    return np.float64(s[o, j] * a[i, j] - old_s[o, j] * old_a[i, j])


@njit(cache=True)
def add_squared_norms(s, a, old_s, old_a, totals):  # pragma: no cover - compiled
    """Add the squared norm of each record's gradient to `totals`, float64 `[m]`."""
    for begin in range(0, len(totals), TILE):
        for o in range(len(s)):
            for i in range(len(a)):
                for j in range(np.uint64(begin), np.uint64(min(begin + TILE, len(totals)))):
                    entry = _entry(s, a, old_s, old_a, o, i, j)
                    totals[j] += entry * entry


# The compiler may reorder a sum for vector instructions. Its order then depends only on the node's number of records.
@njit(cache=True, fastmath={"reassoc"})
def weighted_sums(s, a, old_s, old_a, weights, ends):  # pragma: no cover - compiled
    """Return each node's sum of its records' gradients with `weights [m]`, float64 `[nodes, outputs * inputs]`.

    A record of weight 0 is left out, even if its gradient is not finite.
    """
    out = np.zeros((len(ends) - 1, len(s) * len(a)))
    for node in range(len(out)):
        for begin in range(ends[node], ends[node + 1], TILE):
            for o in range(len(s)):
                for i in range(len(a)):
                    total = 0.0
                    for j in range(np.uint64(begin), np.uint64(min(begin + TILE, ends[node + 1]))):
                        term = weights[j] * _entry(s, a, old_s, old_a, o, i, j)
                        total += term if weights[j] != 0 else 0.0
                    out[node, o * len(a) + i] += total
    return out
