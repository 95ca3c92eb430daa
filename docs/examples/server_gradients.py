"""The server needs several gradients of its records.

The server may need several gradients, for example one for each class. Node 0 then uploads all of them for free, and a
mask keeps the uploads of the clients short. This program also gives node 0 a negligible weight in the objective.
`f.own` removes the weights from the gradients.

`Minibatch(indices, weights)` chooses the records. Both are NumPy arrays `[rows, width]`. The indices count each
node's own records from 0, the weights include the `1 / size` of a mean, and records with the weight 0 cost nothing.
"""

from dataclasses import dataclass, field

import numpy as np
import torch

from fedsim import Minibatch, Rows, Serve, SyncAlgorithm
from fedsim.compression import Packed
from trial import last_row


@dataclass
class State:
    x: Rows


@dataclass(frozen=True)
class ByClass(SyncAlgorithm):
    classes: object = field(default=None, init=False)

    def resolve(self, setting):
        labels = setting.problem.data.labels[setting.problem.parts[0]]
        return super().resolve(setting).derived(classes=[np.flatnonzero(labels == c) for c in np.unique(labels)])

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        def server(uploads, nodes):
            clients, clean = uploads[1:, :dim], uploads[0, dim:].view(-1, dim)
            return torch.cat([clients, clean]).median(dim=0, keepdim=True).values, None

        dim, is_server = s.x.shape[1], np.arange(f.n) == 0
        gradients = [f.gradient(s.x, rows=~is_server)]
        for records in self.classes:
            indices = np.tile(records, (len(s.x), 1))
            batch = Minibatch(indices, np.full(indices.shape, 1 / len(records)))
            gradients.append(f.gradient(s.x, batch, rows=is_server))
        wide = f.own(torch.cat(gradients, dim=1))
        mask = torch.from_numpy(is_server[f.nodes, None] | (np.arange(wide.shape[1]) < dim))
        g, _ = await Serve(Packed(lambda v: v, (wide, mask)), server, at=0)
        return State(s.x - 0.1 * g)


iris = {"kind": "multinomial", "data": {"kind": "iris"}, "weights": [1e-9, 1, 1, 1, 1, 1]}
row = last_row(ByClass(), problem=iris)
assert (row.gradients, row.bytes) == (20 * (5 + 3), 20 * 5 * 2 * 12 * 8)
