"""Simple rules for communication rates. The constraint set determines their scale."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from fedsim.topology.topology import Topology

Vector = NDArray[np.float64]


def uniform(topology: Topology) -> Vector:
    """The same rate on every edge."""
    return np.ones(topology.m)


def metropolis(topology: Topology) -> Vector:
    """`1 / (1 + max(d_i, d_j))`."""
    return 1 / (1 + topology.degrees[topology.edges].max(axis=1))


def degree(topology: Topology) -> Vector:
    """`1 / d_i + 1 / d_j`: every node starts exchanges at the same rate, each with a random neighbour."""
    return (1 / topology.degrees[topology.edges]).sum(axis=1)


SCHEMES: dict[str, Callable[[Topology], Vector]] = {f.__name__: f for f in (uniform, metropolis, degree)}
