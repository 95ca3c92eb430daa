"""The server answers each client differently.

`reply, memory = await Serve(v, server)` passes the uploads to your function `server(uploads, nodes)`. `nodes` are the
participating clients in ascending order, and `uploads` are their rows. The function returns `(replies, memory)`:

- `v`: rows or a packet (encoding.py). With `None`, the clients send nothing.
- `replies`: rows or a packet, with one row for each of `nodes`, or one row for all. With `None`, the server sends
  nothing.
- `reply`: the replies for the rows of this block, `[rows, length]`.
- `memory`: any value. It costs nothing, so only the server may use it. Keep it in `Shared` fields, which may have any
  shape.

Every message counts at its own length, and a row of a packet with the length 0 is not sent, in either direction. Its
client is still one of `nodes`, and the receiver gets what `decode` computes from zeros. The function runs once in
every process. It may use its arguments, parameters, shared values and `rng.shared`, but no rows of the block.

Here, the server pulls each client towards the mean of the others. It remembers what it has sent to each client, and
answers only if this has changed enough.
"""

from dataclasses import dataclass

from fedsim import Rows, Serve, Shared, SyncAlgorithm
from fedsim.compression import Packed
from trial import last_row


@dataclass
class State:
    x: Rows
    target: Rows
    told: Shared


@dataclass(frozen=True)
class Pulled(SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0, x0.new_zeros(x0.shape), x0.new_zeros(f.n, x0.shape[1]))

    async def round(self, s, k, f, rng):
        def server(uploads, nodes):
            change = (uploads.sum(dim=0) - uploads) / (len(nodes) - 1) - s.told[nodes]
            replies = Packed(lambda v: v, (change, change.norm(dim=1, keepdim=True) > 0.05))
            told = s.told.clone()
            told[nodes] += replies.dense
            return replies, told

        x = s.x - 0.1 * (f.gradient(s.x) + s.x - s.target)
        change, told = await Serve(x, server)
        return State(x, s.target + change, told)


row = last_row(Pulled())
assert row.bytes_up == 20 * 6 * 32
assert row.bytes_down == (row.messages - 20 * 6) * 32 < row.bytes_up
