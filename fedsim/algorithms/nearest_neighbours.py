"""Nearest-neighbour mixing: a robust rule that prepares the rows for another one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import torch

from fedsim.algorithms.robust import Robust, applied, needed_clients
from fedsim.api.algorithm import Draws
from fedsim.api.ranges import Count


@dataclass(frozen=True)
class NearestNeighbours:
    """Nearest-neighbour mixing: replaces every row by the mean of its n - bad nearest rows, then applies another rule.

    The nearest rows include the row itself. Use it if the data of the clients differ, which weakens the other rules.

    Attributes:
        bad: largest number of Byzantine clients to tolerate.
        then: the rule for the mixed rows, such as `{kind: trimmed, bad: 1}`.

    Reference: Allouah, Farhadkhani, Guerraoui, Gupta, Pinot & Stephan, *Fixing by Mixing: A Recipe for Optimal
    Byzantine ML under Heterogeneity*, AISTATS 2023. Checked against an independent NumPy program, whose mixing agrees
    with the library ByzFL.
    """

    bad: Count
    then: Robust
    kind: Literal["nearest_neighbours"] = "nearest_neighbours"

    @property
    def needed(self) -> int:
        """Smallest number of participating clients."""
        return max(self.bad + 1, needed_clients(self.then))

    def __call__(self, v: torch.Tensor, last: torch.Tensor | None, rng: Draws | None = None) -> torch.Tensor:
        """Replace each row of `v [clients, dim]` by the mean of its nearest rows, and aggregate these means.

        `bad` is the number of Byzantine clients to tolerate, and so the number of rows that each mean leaves out. The
        robust rule `then` aggregates. It gets `last`, the result of the round before.
        """
        n_nearest = len(v) - self.bad
        means = []
        for row in v:
            squared_distances = ((v - row) ** 2).sum(dim=1)
            # Sorting puts NaN last, so a client with such values is far from all others.
            nearest = squared_distances.argsort(stable=True)[:n_nearest]
            means.append(v[nearest].mean(dim=0))
        return applied(self.then, torch.stack(means), last, rng)
