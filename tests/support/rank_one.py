"""A custom method for 101 * 103 parameters, whose short messages decode to dense rows."""

from dataclasses import dataclass

from fedsim import Mean, Rows, SyncAlgorithm
from fedsim.compression import Packed


@dataclass
class State:
    x: Rows


@dataclass(frozen=True)
class RankOne(SyncAlgorithm):
    self_contained: bool

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        g = f.gradient(s.x)
        packet = Packed(
            lambda u, v: (u[:, :, None] * v[:, None]).flatten(1),
            s.x[:, :101],
            s.x[:, :103] + g[:, :103],
            self_contained=self.self_contained,
        )
        mean, share = await Mean((packet, g[:, :1] > 0), forward=True)
        return State(s.x - mean * (1 + share.float()))
