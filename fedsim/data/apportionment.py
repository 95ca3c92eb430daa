"""Conversion of random shares to whole numbers of records with exact sums, without rejection sampling."""

from __future__ import annotations

import heapq

import numpy as np
from numpy.typing import NDArray


def log_dirichlet(rng: np.random.Generator, alpha: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the logarithm of one Dirichlet sample per row of `alpha` `[rows, k]`. It is finite for every alpha > 0.

    A sample is a normalised vector of Gamma variates. They are computed as `Gamma(a) = Gamma(a + 1) U^(1/a)` (Marsaglia
    and Tsang 2000) in logarithms, which avoids underflow.
    """
    # Beyond these bounds, the samples equal their limits in floating point.
    alpha = np.clip(alpha, 1e-300, 1e15)
    uniform = 1.0 - rng.random(alpha.shape)
    log_gamma = np.log(rng.standard_gamma(alpha + 1.0)) + np.log(uniform) / alpha
    shifted = log_gamma - log_gamma.max(axis=1, keepdims=True)
    return shifted - np.log(np.exp(shifted).sum(axis=1, keepdims=True))


def apportion(total: int, shares: NDArray[np.float64]) -> NDArray[np.int64]:
    """Return whole numbers `[k]` close to `total * shares` with the sum `total` (method of largest remainders)."""
    exact = total * shares
    counts = np.floor(exact).astype(np.int64)
    largest_remainder_first = np.argsort(counts - exact, kind="stable")
    n_missing = total - counts.sum()
    counts[largest_remainder_first[:n_missing]] += 1
    return counts


def with_min_row_sums(counts: NDArray[np.int64], least: int) -> NDArray[np.int64]:
    """Return a copy of `counts [nodes, classes]` in which every node has at least `least` records.

    Records move one at a time, from the largest class of the currently largest node. Each class keeps its total.
    """
    counts = counts.copy()
    sizes = counts.sum(axis=1)
    # The heap has negated sizes, so that `donors[0]` is the largest node.
    donors = [(-int(size), node) for node, size in enumerate(sizes) if size > least]
    heapq.heapify(donors)
    for node in np.flatnonzero(sizes < least):
        for _ in range(least - int(sizes[node])):
            negated_size, donor = donors[0]
            label = int(np.argmax(counts[donor]))
            counts[donor, label] -= 1
            counts[node, label] += 1
            heapq.heapreplace(donors, (negated_size + 1, donor))
    return counts


def draw_classes(
    rng: np.random.Generator, size: int, log_probabilities: NDArray[np.float64], stock: NDArray[np.int64]
) -> NDArray[np.int64]:
    """Sample the classes of `size` records, and return the number of records of each class.

    No class gives more than its `stock` of records. An excess is sampled again from the other classes.
    """
    counts = np.zeros_like(stock)
    while counts.sum() < size:
        available = stock - counts
        log_weights = np.where(available > 0, log_probabilities, -np.inf)
        if log_weights.max() == -np.inf:
            # Only classes of probability 0 have records left, so each of these records is equally likely.
            weights = available / available.sum()
        else:
            weights = np.exp(log_weights - log_weights.max())
        drawn = rng.multinomial(size - counts.sum(), weights / weights.sum())
        counts += np.minimum(drawn, available)
    return counts


def balanced(sizes: NDArray[np.int64], n: int) -> NDArray[np.int64]:
    """Distribute groups of records with these `sizes` over n nodes, and return the node of each group.

    The largest group is assigned first. Each group goes to the node that has the fewest records so far.
    """
    owner = np.empty(len(sizes), dtype=np.int64)
    load_heap = [(0, node) for node in range(n)]
    for group in np.argsort(-sizes, kind="stable"):
        load, node = load_heap[0]
        owner[group] = node
        heapq.heapreplace(load_heap, (load + int(sizes[group]), node))
    return owner
