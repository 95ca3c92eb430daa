"""I only have values or rankings.

For `points [rows, count, dim]`, `f.query(points)` returns function values, and `f.rank(points, best)` the place of
each point: the number of better ones, but at most `best`. Both are `[rows, count]`, and cost `count` queries for each
row. For values on a minibatch, add `batch=f.sample(sampling, rng)`. `f.inside(x)` projects onto the box of the
problem. A function of `problem.kind: ranking` only has to rank, as in taste.py.
"""

from dataclasses import dataclass

import torch

from fedsim import Mean, Rows, SyncAlgorithm
from trial import last_row


@dataclass
class State:
    x: Rows


@dataclass(frozen=True)
class Favourites(SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        points = s.x[:, None] + 0.02 * rng.normal(5 * s.x.shape[1]).view(len(s.x), 5, -1)
        best = points[torch.arange(len(points)), f.rank(points).argmin(dim=1)]
        return State(f.inside(await Mean(best)).expand_as(best))


problem = {"kind": "ranking", "function": "taste.py:rank", "dim": 2}
row = last_row(Favourites(), problem=problem, record={"metrics": ["x.*"]})
assert abs(row["x.0"] - 0.3) < 0.03
assert row.queries == 20 * 6 * 5
