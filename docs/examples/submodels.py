"""Clients receive different parts of the model.

With sampled clients, begin the round with a download, `Serve(None, ...)`, and end it with an upload without replies.
Here, even clients train the two largest parameters of the server's model, and odd clients all four. The clients do
not know the mask, so the download contains it. The server knows it, so the upload does not.

For a network, `f.part("0.weight")` returns the slice of x that belongs to a tensor. `setting.problem.tensor_names`
lists the names, and `setting.problem.tensors()[0]` has a dictionary for each, with the keys `"name"` and `"shape"`.
"""

from dataclasses import dataclass

import torch

from fedsim import Serve, Shared, SyncAlgorithm
from fedsim.compression import Packed
from trial import last_row


@dataclass
class State:
    x: Shared


@dataclass(frozen=True)
class Submodels(SyncAlgorithm):
    needs = ("common start",)

    async def cohort(self, k, n, rng):
        return [2 * k % n, (2 * k + 1) % n]

    async def start(self, x0, f, rng):
        return State(x0[:1])

    async def round(self, s, k, f, rng):
        def masks(nodes):
            places = s.x.abs().argsort(descending=True, stable=True).argsort()
            return places < torch.from_numpy(2 + 2 * (nodes % 2))[:, None]

        def download(_, nodes):
            mask = masks(nodes)
            return Packed(lambda m, v: torch.cat([m.to(v), v], 1), mask, (s.x.expand(len(nodes), -1), mask)), None

        def combine(uploads, nodes):
            count = masks(nodes).sum(dim=0)
            return None, torch.where(count > 0, uploads.sum(dim=0) / count, s.x)

        reply, _ = await Serve(None, download)
        mask, x = reply.chunk(2, dim=1)
        x = x - 0.1 * mask * f.gradient(x)
        _, x = await Serve(Packed(lambda v: v, (x, mask > 0)), combine)
        return State(x)


row = last_row(Submodels())
assert (row.bytes_down, row.bytes_up) == (20 * (1 + 16 + 1 + 32), 20 * (16 + 32))
