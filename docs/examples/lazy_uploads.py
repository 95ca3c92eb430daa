"""Clients send only sometimes.

In `Sum(v, weight)` and `Mean(v, weight)`, a row with the weight 0 sends nothing. Each client may decide from its own
data. All clients still receive the result. If all weights are 0, `Sum` returns zeros, and `Mean` is an error. Here, a
client sends its gradient only if it has changed enough.

For triggered downloads, see the next example, and on a graph, `Route` (token_walk.py).
"""

from dataclasses import dataclass

import torch

from fedsim import Rows, Shared, Sum, SyncAlgorithm
from fedsim.api.rows import squares
from trial import last_row


@dataclass
class State:
    x: Shared
    total: Shared
    sent: Rows
    uploads: Rows


@dataclass(frozen=True)
class Lazy(SyncAlgorithm):
    needs = ("common start",)

    async def start(self, x0, f, rng):
        return State(x0[:1], torch.zeros_like(x0[:1]), torch.zeros_like(x0), x0.new_zeros(len(x0)))

    async def round(self, s, k, f, rng):
        change = f.gradient(s.x) - s.sent
        sends = (squares(change) > 0.01).to(change)
        total = s.total + await Sum(change, weight=sends)
        return State(s.x - 0.1 * total / f.n, total, s.sent + sends[:, None] * change, s.uploads + sends)

    def state_metrics(self, s, f):
        return {"uploads": s.uploads}


row = last_row(Lazy())
assert row.bytes_up == round(6 * row.uploads) * 32 < row.bytes_down == 20 * 6 * 32
