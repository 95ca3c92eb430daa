"""Custom methods with mailboxes, whose results show lost, doubled, reordered or changed messages."""

import os
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

import fedsim
from fedsim.compression import Bits, Packed


@dataclass
class Tracking:
    x: torch.Tensor
    z: torch.Tensor
    g: torch.Tensor
    heard: dict
    told: torch.Tensor


@dataclass(frozen=True)
class PushPull(fedsim.MailboxAlgorithm):
    """Sends the changes of its model, and shares of the gradients' sum. It is only exact with every message."""

    eta: fedsim.StepSize
    k: int = 0
    hanging_node: int = -1

    def start(self, x0, node, f, rng):
        if "LEAVES_PROCESS_NUMBER" in os.environ:
            Path(f"node-{node.number}").write_text(str(os.getpid()))
        g = f.gradient(x0)
        return Tracking(x0, g, g, {j: torch.zeros_like(x0) for j in node.senders}, torch.zeros_like(x0))

    def _message_and_value(self, v):
        if not self.k:
            return v, v
        places = v.abs().topk(self.k, dim=1).indices
        values = v.gather(1, places).float()
        packet = Packed(lambda p, a: torch.zeros_like(v).scatter(1, p, a.to(v)), Bits(places, 16), values)
        return packet, packet.dense

    def wake(self, s, node, f, rng):
        if node.number == self.hanging_node and node.time > 30:
            time.sleep(100)
        for j, (step, share) in node.inbox:
            s.heard[j] += step
            s.z += share
        x = s.x + 0.5 * sum(node.row[j] * (heard - s.told) for j, heard in s.heard.items()) - self.eta * s.z
        g = f.gradient(x)
        z = kept = s.z + g - s.g
        step, told = self._message_and_value(x - s.told)
        for j in node.receivers:
            share, sent = self._message_and_value(0.5 * node.column[j] * z)
            node.send((step, share), to=j)
            kept = kept - sent
        return Tracking(x, kept, g, s.heard, s.told + told)


@dataclass
class Visited:
    x: torch.Tensor
    visits: int = 0
    luggage: tuple = ()


@dataclass(frozen=True)
class Walk(fedsim.MailboxAlgorithm):
    """A token with values of unusual types makes 40 visits around a ring. The other nodes wait."""

    def start(self, x0, node, f, rng):
        if node.number == 0:
            x = x0 + torch.arange(x0.shape[1])
            tensors = x.bfloat16(), x[:, :0], x.sum(), x > 0, x.expand(3, -1).T, (1j * x).conj()
            node.send((x0, 1, (True, np.float32(1.5), 2**70, -0.0, float("inf"), (), tensors)), to=0)
        node.wait()
        return Visited(x0)

    def wake(self, s, node, f, rng):
        ((_, (x, n_visits, luggage)),) = node.inbox
        x = x - 0.02 * f.gradient(x) + 0.01 * torch.randn_like(x)
        if n_visits < 40:
            node.send((x, n_visits + 1, luggage), to=(node.number + 1) % f.n)
        node.wait()
        return Visited(x, s.visits + 1, luggage)


@dataclass
class Counted:
    x: torch.Tensor
    n_sent: int = 0
    last_read: int = 0
    fullest_inbox: int = 0


@dataclass(frozen=True)
class Flood(fedsim.MailboxAlgorithm):
    """Two nodes send each other numbered messages of 256 kB, and check their order."""

    n_at_once: int = 1

    def start(self, x0, node, f, rng):
        return Counted(x0)

    def wake(self, s, node, f, rng):
        s.fullest_inbox = max(s.fullest_inbox, len(node.inbox))
        for _, (number, v) in node.inbox:
            assert number > s.last_read if self.newest_only else number == s.last_read + 1
            assert v[0] == v[-1] == number
            s.last_read = number
        for _ in range(self.n_at_once):
            s.n_sent += 1
            node.send((s.n_sent, torch.full((1 << 16,), s.n_sent, dtype=torch.float32)))
        f.gradient(s.x)
        return s


@dataclass(frozen=True)
class NewestFlood(Flood):
    newest_only = True
