"""Records that are easy to detect: each has a separate coordinate, and a gradient that every radius clips."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.per_record import Gradients
from fedsim.api.problem import Minibatch, Nodes, Problem
from fedsim.privacy.standard_units import Units

HUGE, OFFSET = 1e12, 1e6


class Canaries(Problem):
    """`m` canaries in one run of a mechanism, with the workers, sizes and weights of the audited run.

    Canary i is a record of its worker whose gradient is `side_i HUGE (OFFSET + x_i) e_i`. Clipping reduces it to the
    radius, with the sign side_i in a refresh, and the sign side_i sign(x_i - x'_i) in a difference. Since every record
    is clipped separately, canaries in different coordinates are independent attacks on one mechanism. All other records
    have the gradient 0. A canary can also be a whole worker, with the constant gradient `side_i HUGE e_i`.

    Args:
        records, shares: of the audited problem.
        side: `[m]`, +1, -1 or 0 (the record is left out).
        owners: `[m]`, the worker of each canary.
        at_end: whether canaries are the last records of their worker, and not the first.

    Attributes:
        sign: `[m]`, the sign of the last clipped term for canaries on side +1. Observers know it, too.
    """

    kind = "canaries"

    def __init__(
        self,
        records: NDArray[np.int64],
        shares: NDArray[np.float64],
        side: NDArray[np.float64],
        owners: NDArray[np.int64],
        at_end: bool = False,
    ) -> None:
        """Plant one test record (canary) in each coordinate, so that the dimension is the number of canaries.

        Args:
            records: the number of records of each worker.
            shares: the weight of each worker in the objective.
            side: the secret that the attacker must guess, as a factor of each canary's gradient. It is +1 if the canary
                is present, -1 if the opposite record replaces it, and 0 if it is left out.
            owners: the worker of each canary.
            at_end: whether canaries are the last records of their worker, and not the first.
        """
        self.n = len(records)
        self.dim = len(side)
        self.records = records
        self.scale = shares * self.n
        self.side = torch.from_numpy(side)
        self.owners = owners
        self.at_end = at_end
        # This tells the attacker whether a present canary shows as a positive or a negative value. It starts at +1,
        # because a present canary has a positive gradient. Only subtracting two gradients can change the sign.
        # It never depends on `side`, so it does not reveal the secret.
        self.sign = torch.ones(self.dim, dtype=torch.float64)

    def unsigned_gradients(self, x: torch.Tensor) -> torch.Tensor:
        """Return the canaries' gradients before they are multiplied by their sides, `[..., m]`."""
        return HUGE * (OFFSET + x)

    def _canary_gradients(self, x: torch.Tensor) -> torch.Tensor:
        """Return each canary's gradient at x in its own coordinate, `[m]`. It is 0 if the canary is left out."""
        return self.side * self.unsigned_gradients(x)

    def gradient(self, x: torch.Tensor, nodes: Nodes, batch: Minibatch | None = None) -> torch.Tensor:
        """Return the gradients of whole workers, `[rows, m]`: `side * HUGE` at a worker's canaries, and otherwise 0.

        They are constant on purpose, so that their signs stay the same during local steps. Only the gradients of single
        records, which `per_record` gives, depend on x.
        """
        is_owner = torch.from_numpy(self.owners[None] == np.asarray(nodes)[:, None])
        return is_owner * self.side * HUGE

    def loss(self, x: torch.Tensor, nodes: Nodes) -> torch.Tensor:
        """Return 0, because the audit does not use the loss."""
        return x.new_zeros(len(nodes))

    def per_record(self) -> CanaryRecords:
        return CanaryRecords(self)


class CanaryRecords:
    """Per-record gradients of `Canaries`."""

    # This is the chunk size of the published code, so that the audit covers short last chunks.
    chunk = 200

    def __init__(self, problem: Canaries) -> None:
        self._problem = problem
        self._coordinates = [np.flatnonzero(problem.owners == node) for node in range(problem.n)]

    def at(self, node: int, records: NDArray[np.int64], x: torch.Tensor) -> OneCoordinateEach:
        """Return the gradients of these records: a huge entry for a planted record (canary), and 0 for any other.

        This also resets the signs of the node's canaries in `problem.sign` to +1: present ones have positive values.
        """
        is_canary, coordinates = self._coordinates_of(node, records)
        value_by_coordinate = self._problem._canary_gradients(x)
        value_by_record = torch.where(is_canary, value_by_coordinate[coordinates], 0.0)
        # An earlier difference of two gradients may have left other signs.
        owned = self._coordinates[node]
        self._problem.sign[owned] = 1.0
        return OneCoordinateEach(value_by_record, coordinates, self._problem, x, owned)

    def _coordinates_of(self, node: int, records: NDArray[np.int64]) -> tuple[torch.Tensor, torch.Tensor]:
        """Return which of a node's `records` are planted (canaries), and a coordinate for each record.

        A canary's gradient has one non-zero entry, at its coordinate of the model. Other records get coordinate 0.
        """
        canary_coordinates = self._coordinates[node]
        n_canaries = len(canary_coordinates)
        if self._problem.at_end:  # The canaries are the node's last records, instead of its first ones.
            first_canary = int(self._problem.records[node]) - n_canaries
        else:
            first_canary = 0
        canary_number = records - first_canary
        is_canary = (canary_number >= 0) & (canary_number < n_canaries)
        coordinates = np.full(len(records), 0)
        coordinates[is_canary] = canary_coordinates[canary_number[is_canary]]
        return torch.from_numpy(is_canary), torch.from_numpy(coordinates)


class OneCoordinateEach(Gradients):
    """Gradients with one entry each: `values [m]` at `places [m]`, taken at the point `x [dim]`."""

    def __init__(
        self, values: torch.Tensor, places: torch.Tensor, problem: Canaries, x: torch.Tensor, owned: NDArray[np.int64]
    ) -> None:
        """Store the gradients at the model `x`: that of record k is 0, except for `values[k]` at index `places[k]`.

        `owned` are the coordinates of all canaries of the records' node.
        """
        self._values = values
        self._places = places
        self._problem = problem
        self._x = x
        self._owned = owned

    def squared_norms(self) -> torch.Tensor:
        return self._values.square()[:, None]

    def sum(self, weights: torch.Tensor) -> torch.Tensor:
        total = torch.zeros(self._problem.dim, dtype=torch.float64)
        return total.index_add_(0, self._places, weights[:, 0] * self._values)

    def scaled(self, factors: torch.Tensor) -> OneCoordinateEach:
        return OneCoordinateEach(self._values * factors[:, 0], self._places, self._problem, self._x, self._owned)

    def minus(self, other: Any) -> OneCoordinateEach:
        """Return these gradients minus `other`, the gradients of the same records at another point.

        This also sets `problem.sign`, which tells the attacker whether a present canary now has a positive or a
        negative value.
        """
        # A present canary has the gradient `HUGE * (OFFSET + x)`, so the difference is `HUGE * (x - other_x)`.
        # On a graph, other nodes have other points, and so their canaries have other signs.
        self._problem.sign[self._owned] = torch.sign(self._x - other._x)[self._owned]
        return OneCoordinateEach(self._values - other._values, self._places, self._problem, self._x, self._owned)


class CanaryUnits:
    """Stands in for the standard units of a table. A canary's term in a release of the scaling is its gradient at 0.

    Canaries have no columns, so these releases leave their coordinates as they are.
    """

    def __init__(self, units: Units, dim: int) -> None:
        self.rule = units.rule
        self.radius = units.radius
        self.first_scaling = units.first_scaling
        self.n_terms = dim

    def unchanged(self, value: Any, *_: Any) -> Any:
        return value

    terms = gradients = refined = to_given = to_standard = unchanged

    def penalty_gradient(self, problem: Problem, scaling: torch.Tensor, u: torch.Tensor) -> torch.Tensor:
        return problem.regular_gradient(u)
