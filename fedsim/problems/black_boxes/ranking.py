"""Custom functions that can only rank points, such as the judgement of a person."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from fedsim.api.problem import Nodes
from fedsim.errors import InputError, RunError, Unsupported, quoted
from fedsim.problems.black_boxes.constraints import import_user_function
from fedsim.problems.black_boxes.evaluation import InThisProcess, Query
from fedsim.problems.black_boxes.user_functions import OwnBlackBox, OwnFailures, OwnParameters
from fedsim.system.generators import seeded


@dataclass(frozen=True)
class RankingParameters(OwnParameters):
    """Custom function `rank(points, node)` that returns the numbers of the best points, starting with the best one.

    The argument is float64 `[count, dim]`, in your units. The function may list all points, or only the best ones.
    It may also name `rng` and `round`. There is no loss, so record the coordinates `x.*`. `workers`, `noise` and
    `failures` do not apply.

    Attributes:
        function: `file.py:name` for a file in the scenario's folder, or `package.module:name` for a module that is
            installed or in this folder.
    """

    function: str

    def __post_init__(self) -> None:
        if self.workers > 1 or self.noise or self.failures != OwnFailures():
            raise InputError("a ranking has no single values. Remove workers, noise and failures")

    def problem(self, n: int, seed: int, base: Path) -> Ranking:
        """Return the problem. This imports the function."""
        return Ranking(self, n, base, import_user_function(self.function, "problem.function", base))


def _checked_order(answer: Any, count: int, node: int) -> np.ndarray:
    """Return a client's ranking as an array. It must contain distinct indices of the `count` points.

    The error message calls these indices the "numbers of points".
    """
    order = np.asarray(answer).reshape(-1)
    has_integers = order.dtype.kind in "iu"
    if has_integers and len(order) > 0:
        is_in_range = order.min() >= 0 and order.max() < count
        is_distinct = len(np.unique(order)) == len(order)
        if is_in_range and is_distinct:
            return order
    raise RunError(
        f"problem.function: client {node} returned {quoted(answer)}. Return different numbers of"
        f" points from 0 to {count - 1}, starting with the best one"
    )


class Ranking(OwnBlackBox):
    """Black box whose value at a point is its place among the points of the same call."""

    kind = "ranking"
    only_ranks = True

    def __init__(self, p: RankingParameters, n: int, base: Path, rank: Callable[..., Any]) -> None:
        self._rank = InThisProcess(rank, p.function)
        super().__init__(p, n, base, evaluate=self._rank, code_facts={"function": p.function}, function=rank)

    def values(self, points: torch.Tensor, nodes: Nodes) -> torch.Tensor:
        """Return the rank of each point among those of its node, `[rows, count]`, with 0 for the best.

        The user's function returns the indices of the points, best first. It may list only the best ones, and all
        others then get the rank `count`.
        """
        feasible_points = self.inside(points.double())
        rows, count = points.shape[:2]
        ranks = np.full((rows, count), float(count))
        point_seeds = self.seeds_of(feasible_points, nodes)
        with seeded():  # `seeded` restores the global random generators afterwards
            for row, node in enumerate(nodes.tolist()):
                # One call ranks all points of a node, so it only needs the seed of the first point.
                node_points = self.to_user_units(feasible_points[row].numpy())
                answer = self._rank.call(Query(node_points, node, point_seeds[row, 0], self._round()))
                best_first = _checked_order(answer, count, node)
                ranks[row, best_first] = np.arange(len(best_first))
                self.evaluations += 1
        return torch.from_numpy(ranks)

    def loss(self, x: torch.Tensor, nodes: Nodes) -> torch.Tensor:
        raise Unsupported("problem 'ranking' has no loss, because its function only ranks points")
