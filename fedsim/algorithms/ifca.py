"""Clustered federated learning: the server has several models, and every client uses one of them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Self

import torch

from fedsim.algorithms.personalised import Personalised
from fedsim.api.algorithm import Draws, Model, Oracle, Provenance, Setting
from fedsim.api.ranges import Count, Finite, Positive
from fedsim.api.requests import Collect, Shared
from fedsim.errors import InputError


@dataclass
class ClusterState:
    """The models of the clusters with their running statistics, `[1, clusters, dim + buffers]`."""

    models: Shared


def total_loss(model: Any, inputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    """Return the sum of the losses of some records."""
    return model.loss(model(inputs), labels).sum()


@dataclass(frozen=True, kw_only=True)
class IFCA(Personalised):
    """IFCA: every client trains the one among the server's models that has the lowest loss on its training records.

    Use it if the clients form a few groups with similar data. The server takes the unweighted mean of each cluster, and
    an empty cluster keeps its model. A client receives all models, and sends one with the number of its cluster.

        j_i = argmin_j f_i(w_j);   x_i: local steps on f_i from w_(j_i);   w_j = mean of the x_i with j_i = j

    Attributes:
        clusters: number of models.
        spread: standard deviation of the noise that separates the initial models from the common start.
        starts: the initial models, `[clusters][dim]`, instead of random ones.

    The other options work as in `fedavg`, except for `server` and `safeguard`.

    Reference: Ghosh, Chung, Yin & Ramchandran, *An efficient framework for clustered federated learning*, NeurIPS 2020,
    with model averaging.

    Checked against the authors' program for MNIST, on a tiny problem with full batches. fedsim lacks the averaging of
    gradients, which their synthetic study uses.

    Differences from the authors' code: that code initialises the models independently (see `starts`), and assigns
    clients by their test loss in an evaluation.
    """

    kind: ClassVar[str] = "ifca"
    paper: ClassVar[str] = "Ghosh, Chung, Yin & Ramchandran, NeurIPS 2020"
    provenance: ClassVar[Provenance] = "reconstruction"
    shares_buffers: ClassVar[bool] = False
    scalars: ClassVar[int] = 1
    scalars_are: ClassVar[str] = "number of the cluster"

    clusters: Count = 2
    spread: Positive = 0.1
    starts: list[list[Finite]] | None = None
    server: None = field(default=None, init=False)
    safeguard: bool = field(default=False, init=False)

    def resolve(self, setting: Setting) -> Self:
        """Raise an error if the problem is no network, or if `starts` has the wrong shape."""
        setting.problem.mask(["*"], "algorithm")
        if self.starts is not None and [len(start) for start in self.starts] != [setting.dim] * self.clusters:
            raise InputError(f"algorithm.starts: wrong shape. Give {self.clusters} lists of {setting.dim} numbers each")
        return super().resolve(setting)

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> ClusterState:
        x = await self.begin(x0, f)
        noise = torch.from_numpy(rng.shared("clusters").normal(0, self.spread, (self.clusters, x.shape[1]))).to(x)
        if self.starts is None:
            starts = x + noise
        else:
            starts = x.new_tensor(self.starts)
        return ClusterState(torch.cat([starts, f.initial_buffers.to(x).expand(self.clusters, -1)], dim=1)[None])

    def chosen(self, s: ClusterState, f: Oracle) -> torch.Tensor:
        """Return the cluster of each client, `[rows]`."""
        return torch.stack([f.statistic(total_loss, model[None]) for model in s.models[0]]).argmin(0)

    async def round(self, s: ClusterState, k: int, f: Oracle, rng: Draws) -> ClusterState:
        def means(rows: torch.Tensor) -> torch.Tensor:
            groups = [rows[rows[:, -1] == number, :-1] for number in range(self.clusters)]
            return torch.stack([g.mean(0) if len(g) else w.to(g) for g, w in zip(groups, s.models[0], strict=True)])

        chosen = self.chosen(s, f)
        x = self.train(s.models[0, chosen], k, f, rng).x
        return ClusterState(await Collect(torch.cat([x, chosen[:, None].to(x)], dim=1), means))

    def local_model(self, s: ClusterState, f: Oracle) -> torch.Tensor:
        return s.models[0, self.chosen(s, f)]

    def models(self) -> Mapping[str, Model]:
        return {"tuned": super().models()["tuned"]}
