"""A non-convex problem whose records all have the same Hessian, which is ideal for gradient differences."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import Field

from fedsim.api.per_record import Explicit, Gradients, Signals
from fedsim.api.problem import Minibatch, Nodes, Problem
from fedsim.api.ranges import Count, NonNegativeInt
from fedsim.errors import InputError
from fedsim.problems.parameters import Parameters


@dataclass(frozen=True)
class SharedCurvatureParameters(Parameters):
    """`l(w, b) = sum_j lam_j (w_j^2/2 - 1.5 cos w_j) - b'w`, lam log-spaced from 0.4 down to 0.004: L = 1, nonconvex.

    Records differ only in b, whose norm is at most 1 and about 0.5 on average. The Hessian of every record therefore
    equals that of the objective, and gradient differences of single records are as small as possible.

    Attributes:
        records: total number of records. Record i belongs to node i mod n.
        dim: length of w.
        seed: seed of the records.
    """

    records: Count = 20_000
    dim: Annotated[int, Field(ge=2)] = 50
    seed: NonNegativeInt = 7

    def problem(self, n: int, seed: int, base: Path) -> SharedCurvature:
        """Return the problem for n nodes.

        Raises:
            InputError: there are fewer records than nodes.
        """
        if self.records < n:
            raise InputError(f"problem.records: got {self.records} for {n} nodes. Use at least one for each node")
        return SharedCurvature(n, self.records, self.dim, self.seed)


def _random_records(count: int, curvatures: NDArray[np.float64], rng: np.random.Generator) -> NDArray[np.float64]:
    """Return records b `[count, dim]`: a common mean plus noise, shortened to a norm of at most 1."""
    dim = len(curvatures)
    mean_norm = 0.5
    noise_norm = 0.4  # approximately
    # The mean record has a random direction, whose variance along each coordinate is proportional to the curvature.
    mean = rng.normal(size=dim) * np.sqrt(curvatures)
    mean *= mean_norm / np.linalg.norm(mean)
    b = mean + noise_norm * rng.normal(size=(count, dim)) / np.sqrt(dim)
    b /= np.maximum(np.linalg.norm(b, axis=1, keepdims=True), 1.0)
    return b


class SharedCurvature(Problem):
    """See `SharedCurvatureParameters`."""

    kind = "shared_curvature"

    def __init__(self, n: int, records: int, dim: int, seed: int) -> None:
        """Draw random records, and deal them to the n nodes in turn.

        A record is a vector b in the unit ball. Its loss at the model w is
        `sum_j curvature_j (w_j^2/2 - 1.5 cos w_j) - b'w`.
        """
        self.n = n
        self.dim = dim
        # The second derivative along coordinate j is at most `2.5 curvature_j`, so dividing by 2.5 gives L = 1.
        curvatures = np.logspace(0, -2, dim) / 2.5
        b = _random_records(records, curvatures, np.random.default_rng(seed))
        self.parts = [torch.from_numpy(np.ascontiguousarray(b[node::n])) for node in range(n)]
        self.records = np.array([len(part) for part in self.parts], dtype=np.int64)
        self.L = np.ones(n)
        self._curvatures = torch.from_numpy(curvatures)
        self._means = torch.stack([part.mean(dim=0) for part in self.parts])

    def slope(self, w: torch.Tensor) -> torch.Tensor:
        """Return the part of the gradient that is the same for all records, `[..., dim]`."""
        return self._curvatures * (w + 1.5 * torch.sin(w))

    def gradient(self, x: torch.Tensor, nodes: Nodes, batch: Minibatch | None = None) -> torch.Tensor:
        """Return the mean, or the weighted sum over a minibatch, of the records' gradients `slope(x) - b`.

        A record is a vector b, and `slope(x)` is the same for all records. `_means` has the mean b of each node.
        """
        if batch is None:
            return self.slope(x) - self._means[nodes]
        rows = []
        for row, node in enumerate(nodes.tolist()):
            weight = torch.from_numpy(batch.weights[row])
            batch_records = self.parts[node][torch.from_numpy(batch.indices[row])]
            rows.append(weight.sum() * self.slope(x[row]) - (weight[:, None] * batch_records).sum(dim=0))
        return torch.stack(rows)

    def loss(self, x: torch.Tensor, nodes: Nodes) -> torch.Tensor:
        """Return the mean loss of each node. It is linear in the records b, so it only needs their mean, `_means`."""
        x = x.expand(len(nodes), -1)
        shared = (self._curvatures * (x * x / 2 - 1.5 * torch.cos(x))).sum(dim=1)
        return shared - (self._means[nodes] * x).sum(dim=1)

    def per_record(self) -> SharedCurvatureRecords:
        return SharedCurvatureRecords(self)

    def facts(self) -> dict[str, Any]:
        return {"records": int(self.records.sum())}


class SharedCurvatureRecords:
    """Per-record gradients `slope(w) - b`. Their difference between two points is the same for all records."""

    chunk = 1 << 20

    def __init__(self, problem: SharedCurvature) -> None:
        self._problem = problem

    def at(self, node: int, records: NDArray[np.int64], x: torch.Tensor) -> ShiftedRecords:
        """Return the gradients `slope(x) - b` of these records b, as an object that stores both terms separately."""
        part = self._problem.parts[node]
        # Record numbers are distinct and ascending, so a request of this length is for all records, and needs no copy.
        if len(records) == len(part):
            chosen = part
        else:
            chosen = part[torch.from_numpy(records)]
        return ShiftedRecords(self._problem.slope(x), chosen)


class ShiftedRecords(Gradients):
    """`shared - b_j` for records b `[m, dim]`."""

    def __init__(self, shared: torch.Tensor, b: torch.Tensor) -> None:
        self.shared = shared
        self.b = b

    def _explicit(self) -> Explicit:
        """Return the gradients as stored vectors `[m, dim]`, in which all parameters form one group."""
        group_sizes = [self.b.shape[1]]
        return Explicit(self.shared - self.b, group_sizes)

    def squared_norms(self) -> torch.Tensor:
        return self._explicit().squared_norms()

    def sum(self, weights: torch.Tensor) -> torch.Tensor:
        """Return `sum_j weights[j] (shared - b_j)`. `weights` is `[m, 1]`, because all parameters form one group."""
        return weights.sum() * self.shared - weights[:, 0] @ self.b

    def scaled(self, factors: torch.Tensor) -> Explicit:
        """Return the scaled gradients as stored vectors."""
        return self._explicit().scaled(factors)

    def minus(self, other: ShiftedRecords) -> Same:
        """Return the differences, which are the same for every record."""
        return Same(self.shared - other.shared, len(self.b))


class Same(Signals):
    """The same vector for each of m records."""

    def __init__(self, vector: torch.Tensor, count: int) -> None:
        self._vector = vector
        self._count = count

    def squared_norms(self) -> torch.Tensor:
        return self._vector.square().sum().expand(self._count, 1)

    def sum(self, weights: torch.Tensor) -> torch.Tensor:
        return weights.sum() * self._vector
