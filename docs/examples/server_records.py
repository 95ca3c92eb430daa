"""The server has records.

With `Serve(..., at=0)`, node 0 is a part of the server, and its records are the server's records. Its gradients are
counted and timed, but its messages are free. It remains a term of the objective, and every cohort must contain it.
"""

from dataclasses import dataclass

from fedsim import Rows, Serve, SyncAlgorithm
from trial import last_row


@dataclass
class State:
    x: Rows


def agreeing(gradients, nodes):
    """Return the mean of the gradients that agree with that of the server, which is the first one."""
    return gradients[gradients @ gradients[0] >= 0].mean(dim=0, keepdim=True), None


@dataclass(frozen=True)
class Validated(SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        g, _ = await Serve(f.gradient(s.x), agreeing, at=0)
        return State(s.x - 0.1 * g)


row = last_row(Validated(), adversary={"nodes": [5], "strength": 10})
assert (row.gradients, row.bytes) == (20 * 6, 20 * 5 * 2 * 32)
