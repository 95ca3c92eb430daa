"""HeteroFL: clients train submodels of different widths."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Literal, Self

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import Field

from fedsim import InputError, Sampling, Serve, Shared, StepSize, SyncAlgorithm
from fedsim.api.algorithm import Draws, Oracle, Provenance, Setting
from fedsim.api.ranges import Count, Share
from fedsim.compression import Packed


@dataclass
class State:
    """The whole model, which only the server has."""

    x: Shared


def factors(shapes: list[list[int]], rate: float) -> torch.Tensor:
    """Return the factor of each parameter in a submodel: 0 outside of it, 1 in its last layer, otherwise 1 / rate."""
    last = max(place for place, shape in enumerate(shapes) if len(shape) > 1)
    parts = [torch.zeros(shape, dtype=torch.float64) for shape in shapes]
    kept = 1
    units = 1
    for place, part in enumerate(parts):
        if part.dim() > 1:
            # After a convolution, a layer may have several inputs for each channel.
            inputs = kept * part.shape[1] // units
            units = len(part)
            kept = units if place == last else math.ceil(rate * units)
            part = part[:, :inputs]
        part[:kept] = 1.0 if place >= last else 1 / rate
    return torch.cat([part.flatten() for part in parts])


@dataclass(frozen=True)
class HeteroFL(SyncAlgorithm):
    """Federated averaging of submodels: every client trains and sends only a share of each hidden layer.

    Use it if clients differ in bandwidth. Client i has the first `ceil(r_i h)` of the h units of each hidden layer, and
    divides their inputs by r_i. The server averages each parameter over the clients that have trained it. The network
    must be a chain of linear or convolutional layers, without norms.

    Attributes:
        eta: step size, a number or a schedule.
        rates: shares r_i of the clients. A list that is shorter than the number of clients is repeated.
        participants: number of clients in a round, by default all.
        order: whether clients participate in `turns`, or are sampled at `random`, as in the paper.
        local_steps: number of gradient steps of a client in a round.
        batch: sampling of records for stochastic gradients, such as `{size: 8}`. By default, gradients use all records.

    Reference: Diao, Ding & Tarokh, *HeteroFL: Computation and Communication Efficient Federated Learning for
    Heterogeneous Clients*, ICLR 2021.

    Checked against an independent NumPy program, and against the authors' code without its clipping, on a tiny problem
    with full batches. If all rates are below 1, fedsim also evaluates the units that no client trains. On a cluster,
    the gradient of a submodel takes the time of the whole model.

    Differences from the authors' code: that code has static batch norm, masks absent labels, and can change the rates
    in every round. It clips gradients at 1, and uses momentum 0.9, weight decay 5e-4 and epochs. No options reproduce
    it.
    """

    kind: ClassVar[str] = "heterofl"
    paper: ClassVar[str] = "Diao, Ding & Tarokh, ICLR 2021"
    provenance: ClassVar[Provenance] = "reconstruction"
    needs: ClassVar[tuple[str, ...]] = ("gradient", "common start", "no statistics")
    goals: ClassVar[tuple[str, ...]] = ("minimum",)

    eta: StepSize
    rates: Annotated[list[Share], Field(min_length=1)]
    participants: Count | None = None
    order: Literal["turns", "random"] = "turns"
    local_steps: Count = 1
    batch: Sampling | None = None
    _factors: Any = field(default=None, init=False, repr=False)

    def resolve(self, setting: Setting) -> Self:
        tensors = setting.problem.tensors()[0]
        shapes = [tensor["shape"] for tensor in tensors]
        is_chain = all(len(tensor["shape"]) > 1 or tensor["name"].endswith("bias") for tensor in tensors)
        if not is_chain or sum(map(math.prod, shapes)) != setting.dim or len(shapes[0]) < 2:
            raise InputError("problem: heterofl needs a network whose layers are all linear or convolutional. Use mlp")
        if max(self.participants or 0, len(self.rates)) > setting.n:
            raise InputError(f"algorithm: got more participants or rates than the {setting.n} clients. Use fewer")
        by_rate = {rate: factors(shapes, rate).to(setting.problem.dtype) for rate in self.rates}
        return super().resolve(setting).derived(_factors=[by_rate[rate] for rate in self.rates])

    async def cohort(self, k: int, n: int, rng: Draws) -> NDArray[np.int64]:
        size = self.participants or n
        if self.order == "turns":
            return (k * size + np.arange(size)) % n
        return rng.shared("clients").permutation(n)[:size]

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> State:
        return State(x0[:1])

    async def round(self, s: State, k: int, f: Oracle, rng: Draws) -> State:
        def of(nodes: NDArray[np.int64]) -> torch.Tensor:
            return torch.stack([self._factors[i % len(self.rates)] for i in (0, *nodes)])[1:].to(s.x)

        def submodels(x: torch.Tensor, nodes: NDArray[np.int64]) -> Packed:
            return Packed(lambda v: v, (x.expand(len(nodes), -1), of(nodes) > 0))

        def combine(uploads: torch.Tensor, nodes: NDArray[np.int64]) -> tuple[None, torch.Tensor]:
            trained = of(nodes) > 0
            return None, torch.where(trained.any(dim=0), (uploads * trained).sum(dim=0) / trained.sum(dim=0), s.x)

        x, _ = await Serve(None, lambda _, nodes: (submodels(s.x, nodes), None))
        factor = of(f.nodes)
        for _ in range(self.local_steps):
            x = x - self.eta * factor * f.gradient(factor * x, self.batch, rng)
        return State((await Serve(submodels(x, f.nodes), combine))[1])
