"""Eight federated methods that change the local step of FedAvg, as users write them."""

from dataclasses import dataclass

from fedsim import Rows, Shared
from fedsim.algorithms.fedavg import FedAvg, FedDyn
from fedsim.algorithms.federated import Update
from fedsim.api.rows import unit

# ruff: noqa: RUF012


def in_turns(k, n, rng):
    return [(k + step) % n for step in (0, 1, 3)]


@dataclass(frozen=True, kw_only=True)
class SAM(FedAvg):
    rho: float = 0.1

    def direction(self, s, x, local):
        return local.gradient(x + self.rho * unit(local.gradient(x)))


@dataclass(frozen=True, kw_only=True)
class FedCM(FedAvg):
    alpha: float = 0.3
    variables = {"delta": Shared}

    def direction(self, s, x, local):
        return self.alpha * local.gradient(x) + (1 - self.alpha) * s.delta

    def train_clients(self, s, k, f, rng):
        trained = self.train(s.x, k, f, rng)
        return Update(trained.x, extra=(trained.steps.to(s.x),))

    def target(self, s, received, f):
        return s.x + received[0], {"delta": -received[0] / (self.optimiser.step * received[1])}


@dataclass(frozen=True, kw_only=True)
class MoFedSAM(FedCM):
    rho: float = 0.1

    def direction(self, s, x, local):
        g = local.gradient(x + self.rho * unit(local.gradient(x)))
        return self.alpha * g + (1 - self.alpha) * s.delta


@dataclass(frozen=True, kw_only=True)
class FedLESAM(FedAvg):
    rho: float = 0.1
    variables = {"old": Rows}

    def direction(self, s, x, local):
        return local.gradient(x + self.rho * unit(s.old - s.x))

    def train_clients(self, s, k, f, rng):
        return Update(self.train(s.x, k, f, rng).x, kept={"old": s.x.expand_as(s.old)})


@dataclass(frozen=True, kw_only=True)
class FedSpeed(FedDyn):
    alpha: float = 0.2
    rho: float = 0.1

    def direction(self, s, x, local):
        return local.gradient(x + self.rho * unit(local.gradient(x)))


@dataclass(frozen=True, kw_only=True)
class FedSMOO(FedDyn):
    alpha: float = 0.2
    rho: float = 0.1
    variables = {"mu": Rows, "s": Shared}
    are_changes = (True, False)

    def direction(self, s, x, local):
        e = self.rho * unit(local.gradient(x) - s.mu - s.s)
        return local.gradient(x + e), {"mu": s.mu + e - s.s}

    def message(self, s, update, f):
        return update.x - s.x, update.kept["mu"]

    def target(self, s, received, f):
        x, fields = super().target(s, received, f)
        return x, fields | {"s": self.rho * unit(received[1])}


@dataclass(frozen=True, kw_only=True)
class FedACG(FedAvg):
    momentum: float = 0.85
    beta: float = 0.1
    variables = {"m": Shared}

    def direction(self, s, x, local):
        return local.gradient(x) + self.beta * (x - local.start)

    def train_clients(self, s, k, f, rng):
        return Update(self.train(s.x + self.momentum * s.m, k, f, rng).x)

    def target(self, s, received, f):
        return s.x + received[0], {"m": received[0]}


@dataclass(frozen=True, kw_only=True)
class FedAdamW(FedAvg):
    variables = {"m": Shared, "v": Shared, "delta": Shared}
    are_changes = (True, False)

    def direction(self, s, x, local):
        g = local.gradient(x)
        m, v = 0.9 * s.m + 0.1 * g, 0.999 * s.v + 0.001 * g**2
        root = (v / (1 - 0.999 ** (local.k * self.local_steps + local.t + 1))).sqrt() + 1e-8
        return m / (1 - 0.9 ** (local.t + 1)) / root + 0.5 * s.delta + 0.01 * x, {"m": m, "v": v}

    def train_clients(self, s, k, f, rng):
        trained = self.train(s.x, k, f, rng)
        return Update(trained.x, extra=(trained.state.v,))

    def target(self, s, received, f):
        return s.x + received[0], {"v": received[1], "delta": -received[0] / (self.optimiser.step * self.local_steps)}
