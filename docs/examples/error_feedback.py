"""Compression with error feedback.

This is CHOCO-SGD, with the public copies (docs/guide/own-method.md) of the core's example.
"""

from dataclasses import dataclass

import torch

from fedsim import Mix, Rows, SyncAlgorithm
from fedsim.compression import Compression, TopK, compressed
from trial import last_row


@dataclass
class State:
    x: Rows
    public: Rows


@dataclass(frozen=True)
class Feedback(SyncAlgorithm):
    compress: Compression

    async def start(self, x0, f, rng):
        return State(x0, torch.zeros_like(x0))

    async def round(self, s, k, f, rng):
        x = s.x - 0.02 * f.gradient(s.x)
        packet = compressed(self.compress, x - s.public, rng)
        public = s.public + packet.dense
        return State(x + 0.5 * (await Mix(packet, copies=public) - public), public)


row = last_row(Feedback(TopK(k=1)), rounds=100, topology={"kind": "ring", "n": 6})
assert row.distance < 0.01
assert row.bytes == 100 * 6 * 2 * (8 + 1)
