"""Corrects the sums of mixing weights that were rounded, as in single precision or in a table with six digits.

With sums that are off by 1e-8, the mean of the models drifts in every round, and exact methods miss the minimiser.
"""

from __future__ import annotations

from typing import Any

import numpy as np

EXACT = 1e-10  # error of a sum that needs no correction
ROUNDING = 1e-6  # error of a sum that counts as rounding, in addition to that of its entries
ROUNDING_OF_ENTRY = 5e-7  # as in a table with six decimal places
LARGEST_ROUNDING = 1e-3
_MOST_SWEEPS = 20
_CONVERGED = 1e-15
_ROUNDING_OF_SUMS = 1e-12  # in double precision, even for thousands of neighbours


def with_exact_sums(matrix: Any) -> Any:
    """Return a sparse matrix whose rows, columns or both sum to 1, if those of this one do so up to rounding.

    Zeros stay zeros, and a matrix that is symmetric up to rounding becomes symmetric. If there is nothing to correct,
    or the errors are larger, the result is the matrix itself.
    """
    n = matrix.shape[0]
    entries = matrix.tocsr()
    rows = np.repeat(np.arange(n), np.diff(entries.indptr))
    columns = entries.indices
    values = entries.data.astype(np.float64)
    errors = [np.abs(np.bincount(side, values, n) - 1) for side in (rows, columns)]
    sides = []
    needs_correction = False
    for side, error in zip((rows, columns), errors, strict=True):
        allowed = ROUNDING + ROUNDING_OF_ENTRY * np.bincount(side[values != 0], minlength=n)
        if (error <= np.minimum(allowed, LARGEST_ROUNDING)).all():
            sides.append(side)
            needs_correction |= error.max() > EXACT
    if not needs_correction:
        return matrix

    from scipy.sparse import csr_array

    # Scaling rows and columns in turn spreads the correction evenly, but converges slowly on graphs such as rings.
    for _ in range(_MOST_SWEEPS):
        for side in sides:
            values /= np.bincount(side, values, n)[side]
        remaining_error = np.abs(np.bincount(sides[0], values, n) - 1).max()
        if remaining_error <= _CONVERGED:
            break
    corrected = csr_array((values, (rows, columns)), shape=matrix.shape)
    corrected.eliminate_zeros()
    if len(sides) == 1:
        return corrected
    corrected = corrected + _correction_along_tree(corrected)
    has_symmetric_pattern = not ((corrected != 0) != (corrected.T != 0)).nnz
    if has_symmetric_pattern and abs(entries - entries.T).max() <= ROUNDING:
        corrected = (corrected + corrected.T) / 2
    return csr_array(corrected).sorted_indices()


def _correction_along_tree(matrix: Any) -> Any:
    """Return changes of the largest entries of a matrix after which all its rows and columns sum to 1.

    Each entry is an edge between its row and its column. In a spanning forest of this graph, the edge of a leaf makes
    up for the leaf's error, and so passes it on. The errors of the rows and columns of a tree cancel at its root.
    """
    from scipy.sparse import block_array, csr_array
    from scipy.sparse.csgraph import breadth_first_order, connected_components, minimum_spanning_tree

    n = matrix.shape[0]
    missing = 1 - np.concatenate([matrix.sum(axis=1), matrix.sum(axis=0)])
    if np.abs(missing).max() <= _ROUNDING_OF_SUMS:
        return csr_array(matrix.shape)
    forest = minimum_spanning_tree(block_array([[None, -abs(matrix)], [csr_array(matrix.shape), None]], format="csr"))
    # A further vertex 2n joins the roots of all trees, so that one search finds them all.
    _, roots = np.unique(connected_components(forest, directed=False)[1], return_index=True)
    to_roots = csr_array((np.ones(len(roots)), (roots, np.zeros_like(roots))), shape=(2 * n, 1))
    tree = block_array([[forest, to_roots], [None, csr_array((1, 1))]], format="csr")
    order, parents = breadth_first_order(tree, 2 * n, directed=False)
    children = order[1 + len(roots) :]
    for child in children[::-1]:
        missing[parents[child]] -= missing[child]
    ends = np.sort([children, parents[children]], axis=0)
    return csr_array((missing[children], (ends[0], ends[1] - n)), shape=matrix.shape)
