"""A server with sampled clients.

Declare the server's variables as `Shared`. `cohort` returns the clients of a round, as node numbers or as a mask. The
round then has only their rows, and the other clients keep their `Rows`. A block may have no rows at all.

`Sum` and `Mean` count one upload and one download for each participant. The download stands for the new model, so
clients may read one shared vector for each of these requests. fedsim cannot see which shared values clients read, so
send further ones by `Serve`. Methods with `cohort` support `cluster.offline`, `churn` and `deadline`. To select
clients by the state, write `cohort(self, k, n, rng, s)`, where `s` has the `Shared` fields.
"""

from dataclasses import dataclass

import torch

from fedsim import Mean, Rows, Shared, SyncAlgorithm
from trial import last_row


@dataclass
class State:
    x: Shared
    momentum: Rows


@dataclass(frozen=True)
class LocalMomentum(SyncAlgorithm):
    needs = ("common start",)

    eta: float = 0.05

    async def cohort(self, k, n, rng):
        # With this name, a seed samples the same clients as in the built-in methods.
        return rng.shared("participants").permutation(n)[:2]

    async def start(self, x0, f, rng):
        return State(x0[:1], torch.zeros_like(x0))

    async def round(self, s, k, f, rng):
        x, momentum = s.x.expand(len(f.nodes), -1), s.momentum
        for _ in range(3):
            momentum = 0.5 * momentum + f.gradient(x)
            x = x - self.eta * momentum
        return State(await Mean(x), momentum)


row = last_row(LocalMomentum())
assert (row.gradients, row.bytes_up, row.bytes_down) == (20 * 2 * 3, 20 * 2 * 32, 20 * 2 * 32)
