"""Closed forms of spectral quantities for stars, complete graphs, and products of paths and rings, of any size.

All quantities are for rates of 1. The graph is recognised by its generator or by its degrees. References: Chung,
Spectral Graph Theory (1997); Nabli & Oyallon, JMLR 2025, section 3, with values for `P = L / m`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.topology.topology import Topology

Vector = NDArray[np.float64]
MAX_GRID_SIDE = 4000  # longest side of a grid whose resistances are computed with dense cosine tables


def extreme_eigenvalues(topology: Topology) -> tuple[float, float] | None:
    """Return the smallest positive and the largest eigenvalue of the Laplacian, or None if no closed form is known."""
    kind, parameters = _generator_of(topology)
    n = float(topology.n)
    if kind == "complete":
        return n, n
    if kind == "star":
        return (1.0, n) if n > 2 else (2.0, 2.0)
    factors = _factors(kind, parameters)
    if factors is None:
        return None
    # The eigenvalues of a product of graphs are the sums of one eigenvalue of each factor. Each spectrum ascends from
    # 0, so the smallest positive sum takes the second eigenvalue of one factor, and 0 from all others.
    spectra = [_eigenvalues(shape, size) for shape, size in factors if size > 1]
    return float(min(s[1] for s in spectra)), float(sum(s[-1] for s in spectra))


def chi(topology: Topology) -> tuple[float, float] | None:
    """Return `chi1` and `chi2` for rates of 1, or None if no closed form is known.

    chi1 is `1 / lambda_2`, for the smallest positive eigenvalue of the Laplacian. chi2 is half the largest effective
    resistance R of an edge.
    """
    extremes = extreme_eigenvalues(topology)
    if extremes is None:
        return None
    lambda_2, _ = extremes
    chi2 = _half_largest_resistance(topology)
    return None if chi2 is None else (1 / lambda_2, chi2)


def _half_largest_resistance(topology: Topology) -> float | None:
    """Return half the largest effective resistance R of an edge, or None if no closed form is known.

    The graph must be one whose eigenvalues `extreme_eigenvalues` knows.
    """
    kind, parameters = _generator_of(topology)
    if kind in ("star", "path"):  # In a tree, R is 1.
        return 0.5
    if kind in ("ring", "complete", "hypercube"):
        # By symmetry, all edges have the same R. In every connected graph, the R of all edges add up to n - 1.
        return (topology.n - 1) / (2 * topology.m)
    # The only other graphs with known eigenvalues are the torus and the grid.
    sides = _sides(parameters)
    resistances_by_axis = _torus_resistances(sides) if kind == "torus" else _grid_resistances(sides)
    if resistances_by_axis is None:
        return None
    return float(0.5 * max(along_axis.max() for along_axis in resistances_by_axis if along_axis.size))


def resistances(topology: Topology) -> Vector | None:
    """Return the resistance of every edge `[m]` for rates of 1, or None if no closed form is known."""
    kind, _ = _generator_of(topology)
    if kind in ("star", "path"):
        return np.ones(topology.m)
    if kind in ("ring", "complete", "hypercube"):
        return np.full(topology.m, (topology.n - 1) / topology.m)
    return None


def _generator_of(topology: Topology) -> tuple[str, dict[str, Any]]:
    """Return the name and the parameters of a connected graph's generator, or `("", {})` if it is unknown.

    A graph that has not recorded them may be recognised by its degrees.
    """
    n = topology.n
    m = topology.m
    max_degree = int(topology.degrees.max(initial=0))
    if topology.recipe:
        return topology.recipe
    if m == n * (n - 1) // 2:
        return "complete", {"n": n}
    if m == n - 1 and max_degree == n - 1:
        return "star", {"n": n}
    if max_degree == 2:
        return ("ring" if m == n else "path"), {"n": n}
    return "", {}


def _sides(parameters: dict[str, Any]) -> tuple[int, ...]:
    if "sides" in parameters:
        return parameters["sides"]
    return (parameters["rows"], parameters["columns"])


def _factors(kind: str, parameters: dict[str, Any]) -> list[tuple[str, int]] | None:
    """Return the rings and paths whose Cartesian product is the graph, or None if it is no such product."""
    if kind in ("ring", "path"):
        return [(kind, parameters["n"])]
    if kind in ("grid", "torus"):
        shape = "path" if kind == "grid" else "ring"
        return [(shape, side) for side in _sides(parameters)]
    if kind == "hypercube":
        return [("path", 2)] * parameters["dim"]
    return None


def _eigenvalues(shape: str, size: int) -> Vector:
    """Return the eigenvalues of the Laplacian of a ring or a path, in ascending order.

    A ring of two nodes is a single edge.
    """
    k = np.arange(size)
    if shape == "path" or size <= 2:
        return 4 * np.sin(np.pi * k / (2 * size)) ** 2
    return np.sort(4 * np.sin(np.pi * k / size) ** 2)


def _torus_resistances(sides: Sequence[int]) -> list[Vector]:
    """Return the effective resistance of an edge along each axis of a torus, each as an array of one number.

    Axes with a side of 1 have no edges, and are skipped. The resistance along axis d is

        (1/n) sum_{k != 0} |1 - e^{i k_d}|^2 / lambda(k)

    Here, k has one frequency `k_d = 2 pi j / side` for each axis, and `lambda(k)` is its eigenvalue of the Laplacian.
    """
    eigenvalues = _torus_eigenvalues(sides)
    eigenvalues[(0,) * len(sides)] = np.inf  # The sum leaves out k = 0.
    resistances = []
    for axis, side in enumerate(sides):
        if side > 1:
            terms = _along_axis(axis, _squared_chords(side), len(sides)) / eigenvalues
            resistances.append(np.array([terms.mean()]))
    return resistances


def _torus_eigenvalues(sides: Sequence[int]) -> NDArray[np.float64]:
    """Return the eigenvalues of a torus's Laplacian by frequency, as an array of the shape `sides`."""
    # A ring has the eigenvalues `_squared_chords`. A ring of two nodes has one edge instead of two, which halves them.
    ring_eigenvalues = [_squared_chords(side) / 2 if side == 2 else _squared_chords(side) for side in sides]
    # An eigenvalue of the torus is a sum of one eigenvalue of each axis's ring.
    return reduce(np.add.outer, ring_eigenvalues, np.zeros(()))


def _squared_chords(side: int) -> Vector:
    """Return `|1 - e^{i k}|^2` for the frequencies `k = 2 pi j / side`, with j = 0, ..., side - 1."""
    return 4 * np.sin(np.pi * np.arange(side) / side) ** 2


def _along_axis(axis: int, values: Vector, dims: int) -> NDArray[np.float64]:
    """Return a vector as an array with `dims` axes, all of length 1 apart from `axis`, for broadcasting."""
    return np.expand_dims(values, tuple(d for d in range(dims) if d != axis))


def _grid_resistances(sides: Sequence[int]) -> list[Vector] | None:
    """Return the resistances of all edges of a grid, computed from its cosine eigenvectors.

    The result has one array for the vertical and one for the horizontal edges. It is None if the grid is too large, or
    is not two-dimensional.
    """
    if len(sides) != 2 or max(sides) > MAX_GRID_SIDE:
        return None
    height, width = sides
    eigenvalues = np.add.outer(_eigenvalues("path", height), _eigenvalues("path", width))
    eigenvalues[0, 0] = np.inf  # The constant eigenvector does not count.
    # At the node (i, j), the eigenvector for `eigenvalues[a, b]` has the entry `down[i, a] * across[j, b]`.
    down = _path_eigenvectors(height)
    across = _path_eigenvectors(width)
    # The resistance of an edge is the sum over the eigenvectors of (difference of its ends)^2 / eigenvalue. For the
    # vertical edge from (i, j) to (i + 1, j), this is a product of three matrices:
    #     sum_ab (down[i + 1, a] - down[i, a])^2 * (1 / eigenvalues[a, b]) * across[j, b]^2
    vertical = (np.diff(down, axis=0) ** 2) @ (1 / eigenvalues) @ (across**2).T  # [height - 1, width]
    # For a horizontal edge, the difference is taken in `across` instead.
    horizontal = (down**2) @ (1 / eigenvalues) @ (np.diff(across, axis=0) ** 2).T  # [height, width - 1]
    return [vertical, horizontal]


def _path_eigenvectors(size: int) -> NDArray[np.float64]:
    """Return the orthonormal eigenvectors of a path as columns, `[size, size]`."""
    j = np.arange(size)[:, None]
    k = np.arange(size)[None, :]
    norm = np.where(k == 0, 1 / size, 2 / size)
    return np.sqrt(norm) * np.cos(np.pi * k * (2 * j + 1) / (2 * size))
