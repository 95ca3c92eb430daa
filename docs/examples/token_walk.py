"""Nodes send to chosen neighbours.

`await Route(v, to, source)` sends the items `v [items, length]` from the rows `source` of this block to the nodes
`to`. Both are NumPy arrays `[items]`, and the items may be a packet. Every row decides by itself, and may send
nothing. The answer, a `Routed` of `fedsim.api.requests`, has `values`, the node numbers `source`, and `by_row()`,
which returns one tensor `[received, length]` for each row. Items are in the order of their senders' numbers. All
items between two nodes form one message, and those that a node sends to itself are free.

Each message needs an edge of the topology, and the graph must be fixed. A channel (docs/reference/channel.md) can
lose messages. For absences, write a `MailboxAlgorithm` (docs/guide/asynchronous-methods.md). `setting.edges` lists
the edges, and `rng.shared` can select one that all nodes know. Nodes have the numbers (docs/guide/graphs.md) of their
clients. Here, a model walks around a ring.

To compress the items, pass their rows, as in `Route(compressed(compressor, v, rng, source=rows), to, rows)`. A random
compressor then takes separate numbers for each item from its sender.

Running statistics go with every item that is as long as a model. With `problem.local`, a received model has the
personal layers of the receiver's row of `own`. If all nodes can reach each other directly, whatever the topology, set
`routes_anywhere = True` in your class.
"""

from dataclasses import dataclass

import numpy as np
import torch

from fedsim import Route, Rows, SyncAlgorithm
from trial import last_row


@dataclass
class State:
    x: Rows


@dataclass(frozen=True)
class Walk(SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        has_token = np.arange(f.n) == k % f.n
        x = s.x - 0.1 * f.gradient(s.x, rows=has_token)
        rows = np.flatnonzero(has_token[f.nodes])
        received = await Route(x[rows], (f.nodes[rows] + 1) % f.n, rows, own=x)
        return State(torch.stack([items[0] if len(items) else old for old, items in zip(x, received.by_row())]))


row = last_row(Walk(), topology={"kind": "ring", "n": 6})
assert (row.gradients, row.messages, row.bytes) == (20, 20, 20 * 32)
