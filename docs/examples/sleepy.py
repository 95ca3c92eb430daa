"""Nodes sleep, and compress their messages.

The participating nodes are a mask that is sampled from `rng.shared`, so all nodes know it. Requests and gradients
accept this mask. The other nodes cost nothing, and keep their value in a mixing.

`self.compress.quality(setting.tensor_sizes)` returns the compressor's constants (encoding.py).
"""

from dataclasses import dataclass

from fedsim import Mix, Rows, StepSize, SyncAlgorithm
from fedsim.compression import QSGD, Compression, compressed

FINE = QSGD(levels=16)


@dataclass
class State:
    x: Rows


@dataclass(frozen=True)
class Sleepy(SyncAlgorithm):
    """Decentralized SGD in which every node is awake in most rounds, and sends compressed steps."""

    eta: StepSize
    awake: float = 0.8
    compress: Compression = FINE

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        awake = rng.shared().random(f.n) < self.awake
        step = self.eta * f.gradient(s.x, None, rng, awake)
        packet = compressed(self.compress, step, rng)
        return State(await Mix(s.x, rows=awake) - await Mix(packet, rows=awake))


if __name__ == "__main__":
    import fedsim.testing

    print(fedsim.testing.check(Sleepy(eta=0.05)))
