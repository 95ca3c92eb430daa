"""FLTrust: a server with a few records of its own decides how far it trusts each client."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, Self

import torch

from fedsim import InputError, Rows, Sampling, Serve, StepSize, SyncAlgorithm
from fedsim.api.algorithm import Draws, Oracle, Provenance, Setting
from fedsim.api.ranges import Count, Positive


@dataclass
class State:
    """The model of each node."""

    x: Rows


def trusted_mean(changes: torch.Tensor, _: Any) -> tuple[torch.Tensor, None]:
    """Return the mean of the clients' changes, scaled to the length of the server's, which is the first row."""
    changes = changes.nan_to_num(0.0, 0.0, 0.0)
    tiny = torch.finfo(changes.dtype).tiny
    norms = changes.norm(dim=1, keepdim=True)
    units = changes / norms.clamp(min=tiny)
    trust = (units[1:] * units[0]).sum(dim=1, keepdim=True).relu()
    return norms[0] * (trust * units[1:]).sum(dim=0, keepdim=True) / trust.sum().clamp(min=tiny), None


@dataclass(frozen=True)
class FLTrust(SyncAlgorithm):
    """Federated learning that trusts each client as far as its change agrees with that on the server's records.

    Use it against Byzantine clients, if the server has some clean records. Node 0 holds these: its gradients count, and
    its messages are free. With the changes g_i of the models after local training:

        t_i = max(0, cos(g_i, g_0)),   x = x + alpha |g_0| sum_i t_i g_i / |g_i| / sum_i t_i

    Attributes:
        eta: step size, a number or a schedule.
        local_steps: number of gradient steps of a client in a round.
        alpha: step size of the server.
        batch: sampling of records for stochastic gradients, such as `{size: 8}`. By default, gradients use all records.

    Reference: Cao, Fang, Liu & Gong, *FLTrust: Byzantine-robust Federated Learning via Trust Bootstrapping*, NDSS 2021.

    Checked against an independent NumPy program, and against SAFEFL with one local step, on a tiny problem with full
    batches. That library is not by the authors, and adds 1e-9 to each norm. In fedsim, the records of the server remain
    a term of the objective.
    """

    kind: ClassVar[str] = "fltrust"
    paper: ClassVar[str] = "Cao et al., NDSS 2021"
    provenance: ClassVar[Provenance] = "reconstruction"
    needs: ClassVar[tuple[str, ...]] = ("gradient", "common start")

    eta: StepSize
    local_steps: Count = 1
    alpha: Positive = 1.0
    batch: Sampling | None = None

    @property
    def aggregates_robustly(self) -> bool:
        return True

    def resolve(self, setting: Setting) -> Self:
        if setting.adversary is not None and setting.adversary.bad(setting.n)[0]:
            raise InputError("adversary.nodes: node 0 holds the records of the server in fltrust. List other nodes")
        return super().resolve(setting)

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> State:
        return State(x0)

    async def round(self, s: State, k: int, f: Oracle, rng: Draws) -> State:
        x = s.x
        for _ in range(self.local_steps):
            g = f.gradient(x, self.batch, rng)
            x = x - self.eta * g
        change, _ = await Serve(x - s.x, trusted_mean, at=0)
        return State(s.x + self.alpha * change)
