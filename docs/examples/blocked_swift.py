"""Compression without rounds.

This is SWIFT with compressed messages. Both ends of each arc keep a copy of the sender's model, and a message has the
compressed difference to it. One lost or replaced message would separate the two copies for ever, and the method would
converge to a wrong point. So the class numbers its messages, and raises an error at a gap. Do not set `newest_only`,
or allow losses in `traits`.

A node waits for its busy links. After its first message, each one has 8 bytes for its number, and 9 for one entry
with its index.
"""

from dataclasses import dataclass

import torch

from fedsim import MailboxAlgorithm, RunError, Sampling, StepSize
from fedsim.compression import Compression, TopK, compressed


@dataclass
class State:
    x: torch.Tensor
    of_senders: dict
    at_receivers: dict
    n_received: dict
    n_sent: int = 0


@dataclass(frozen=True)
class BlockedSwift(MailboxAlgorithm):
    eta: StepSize
    compress: Compression = TopK(ratio=0.1)
    batch: Sampling | None = None

    def start(self, x0, node, f, rng):
        # The nodes may start at different points, so the first message has the whole model.
        node.send((0, x0))
        return State(x0, {}, {j: x0.clone() for j in node.receivers}, dict.fromkeys(node.senders, 0), 1)

    def wake(self, s, node, f, rng):
        for j, (number, change) in node.inbox:
            if number != s.n_received[j]:
                raise RunError(f"node {node.number} lacks message {s.n_received[j]} of node {j}")
            s.n_received[j] += 1
            s.of_senders[j] = s.of_senders.get(j, 0) + change
        x = sum(weight * s.of_senders.get(j, s.x) for j, weight in node.row.items())
        s.x = x - self.eta * f.gradient(x, self.batch, rng)
        for j, copy in s.at_receivers.items():
            packet = compressed(self.compress.contraction(), s.x - copy, rng)
            copy += packet.dense
            node.send((s.n_sent, packet), to=j)
        s.n_sent += 1
        return s


if __name__ == "__main__":
    from trial import last_row

    row = last_row(BlockedSwift(eta=0.02), rounds=300, topology={"kind": "ring", "n": 6})
    assert row.distance < 0.01
    assert row.bytes == 12 * (8 + 32) + (row.messages - 12) * (8 + 9)
