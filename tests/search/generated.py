"""The custom method, the network and the records that `methods.py` varies. Scenarios name this file."""

from dataclasses import dataclass

import torch
from torch import nn

from fedsim import Collect, Gather, Mean, Mix, Rows, Serve, SyncAlgorithm


def network(features, outputs):
    return nn.Sequential(nn.Linear(features, 3), nn.Tanh(), nn.Linear(3, outputs))


@dataclass
class State:
    x: Rows
    m: Rows
    noise: Rows


@dataclass(frozen=True)
class OnGraph(SyncAlgorithm):
    """Gossip with momentum. `traits` has the first round and the period of everything else that it does."""

    eta: float
    decay: float | None
    traits: dict[str, list[int]]

    def does(self, trait, k):
        first, period = self.traits.get(trait, (k + 1, 1))
        return k >= first and (k - first) % period == 0

    async def start(self, x0, f, rng):
        return State(x0, torch.zeros_like(x0), x0.new_zeros(len(x0), 3, f.dim))

    async def average(self, x, k):
        if self.does("gather", k):
            heard = await Gather(x)
            rows = zip(x, heard.by_row(), heard.weights_by_row(), strict=True)
            return torch.stack([own + sum(w[:, None] * (others - own)) for own, others, w in rows])
        x = await Mix(x)
        if self.does("answer in place", k):
            x *= 0.95
        return x

    async def round(self, s, k, f, rng):
        eta = self.eta
        if self.does("type", k) and isinstance(self.decay, float):
            eta *= self.decay
        m = torch.zeros_like(s.m) if self.does("restart", k) else s.m
        m = m.mul_(0.5) if self.does("state in place", k) else 0.7 * m
        m = m + f.gradient(s.x)
        noise = torch.zeros_like(s.noise)
        if self.does("draws", k):
            noise[:, 0] = rng.normal(f.dim)
            noise[:, 1] = rng.normal(f.dim)
        x = await self.average(s.x - eta * m + 0.01 * (noise[:, 0] - noise[:, 1]), k)
        if self.does("draws", k):
            noise[:, 2] = rng.normal(f.dim)
        if self.does("view in place", k):
            x = x.clone()
            weights = x[:, :-1]
            weights *= 1 - self.eta
        if self.does("parts", k):
            weight, mean, momentum = await Mean((torch.from_numpy(1.0 + f.nodes).to(x.device), x, m))
            x = (x + mean) / 2
            m = (momentum / weight.to(m)).expand_as(m).clone()
        if self.does("collect", k):
            x = 0.75 * x + 0.25 * await Collect(x, lambda rows: rows.amax(dim=0))
        if self.does("serve", k):
            (others, count), _ = await Serve((x, torch.ones(len(x), dtype=torch.int32).to(x.device)), rotated)
            x = x + (others - x) / count[:, None]
        return State(x + 0.01 * noise[:, 2], m, noise)


def rotated(uploads, nodes):
    """Send every client the model of the one before it, and the number of clients."""
    models, ones = uploads
    return (models.roll(1, 0), ones.sum(dim=0, keepdim=True)), None


@dataclass(frozen=True)
class Sampled(OnGraph):
    """The same at a server, whose three clients of a round keep their models."""

    async def cohort(self, k, n, rng):
        return [k % n, (k + 1) % n, (k + 3) % n]

    async def average(self, x, k):
        return (x + await Mean(x)) / 2
