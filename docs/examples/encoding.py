"""I have my own encoding.

`Packed(decode, *parts)` is a message that consists of the arrays `parts`, `[rows, ...]` each. Receivers compute with
`decode(*parts)`, which is also its attribute `dense`. Every request accepts it in place of rows.

- a tensor: the size of its type for each number, so convert it to the type that you send.
- a boolean tensor: one bit for each entry.
- `Bits(integers, width)`: `width` bits for each entry, which must be from 0 to `2**width - 1`.
- `(values, mask)`: only the values inside the mask; `decode` gets 0 for the others. If receivers do not know the
  mask, add it as a part.

The processes of a real job exchange the decoded rows, which are only short if they have many zeros, few different
values or few digits. With `Packed(decode, *parts, self_contained=True)`, they exchange the parts. `decode` must then
have no side effects, and compute each row from that row of the parts alone, for any number of rows.

A `Compressor` makes an encoding available to every method with the key `compress`, as `{kind: "file.py:Largest"}`.
`quality` returns its constants, or None for each one that does not exist: `delta` if it is a contraction, and `omega`
if it is unbiased. This one sends the largest entry in float32, and its position in two bits.

The second class shows `length`, which sets the bytes of the download of `Sum` or `Mean`, as a function of the result.
A random compressor takes its numbers from `rng.uniform(purpose, count)`. The built-in ones are classes of
`fedsim.compression`, such as `TopK(ratio=0.1)`. `packet.lengths()` returns the bytes of each row. `top_k` sends its
values, and their positions in the shorter of two forms: one bit for each coordinate, or the gaps between the
positions, with one byte for a gap below 128 and two below 16,384.

In `Mix` and `Gather`, a packet with the length 0 costs no bytes, but it counts as a message and takes the latency,
because the neighbours wait for it. To leave a node out, use `rows`.
"""

from dataclasses import dataclass

import torch

from fedsim import Mean, Rows, Serve, SyncAlgorithm
from fedsim.compression import Bits, Compression, Compressor, Packed, Quality, compressed, compressed_by_server
from trial import last_row


@dataclass(frozen=True)
class Largest(Compressor):
    kind = "largest"

    def quality(self, sizes):
        return Quality(delta=1 / sum(sizes), omega=None)

    def compress(self, v, rng, purpose, sizes):
        def decode(place, value):
            return torch.zeros_like(v).scatter(1, place, value.to(v))

        place = v.abs().argmax(dim=1, keepdim=True)
        return Packed(decode, Bits(place, (v.shape[1] - 1).bit_length()), v.gather(1, place).float())


@dataclass
class State:
    x: Rows


@dataclass(frozen=True)
class BothWays(SyncAlgorithm):
    compress: Compression

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        def server(uploads, nodes):
            return compressed_by_server(self.compress, uploads.mean(dim=0, keepdim=True), rng), None

        step, _ = await Serve(compressed(self.compress, f.gradient(s.x), rng), server)
        return State(s.x - 0.1 * step)


@dataclass(frozen=True)
class ShortMean(BothWays):
    async def round(self, s, k, f, rng):
        mean = await Mean(f.gradient(s.x), length=lambda mean: 2 * mean.numel())
        return State(s.x - 0.1 * mean.half().to(mean))


row = last_row(BothWays(Largest()))
assert (row.bytes_up, row.bytes_down) == (20 * 6 * (1 + 4), 20 * 6 * (1 + 4))
row = last_row(ShortMean(Largest()))
assert (row.bytes_up, row.bytes_down) == (20 * 6 * 32, 20 * 6 * 8)
