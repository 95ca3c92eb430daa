"""HeteroFL: clients train submodels of different widths."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Literal, Self

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import Field

from fedsim import InputError, Problem, Serve
from fedsim.algorithms.federated import ServerState, Update, WithEta
from fedsim.algorithms.robust import applied
from fedsim.api.algorithm import Draws, Oracle, Provenance, Setting
from fedsim.api.ranges import Share
from fedsim.compression import Packed, compressed
from fedsim.compression.packets import Decoded

NO_CHAIN = "problem: heterofl needs a network that is a chain of linear or convolutional layers. Use mlp"


def weights_in_order(problem: Problem) -> list[str]:
    """Return the names of the weights, in the order in which they act on a record.

    Raises:
        InputError: a weight does not depend on all earlier ones, so that the layers form no chain.
    """
    # For each weight, the smallest set of weights that meet in an operation with it. In a chain, these are the
    # weight itself and all before it.
    needed: dict[str, frozenset[str]] = {}

    def trace(model: Any, inputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        names = {id(tensor): name for name, tensor in model.tensors.items() if tensor.dim() > 1}
        weights_by_operation: dict[Any, frozenset[str]] = {None: frozenset()}

        def weights_of(operation: Any) -> frozenset[str]:
            """Return the weights on which the result of an operation of the backward graph depends."""
            if operation not in weights_by_operation:
                name = names.get(id(getattr(operation, "variable", None)))
                sources = [weights_of(source) for source, _ in operation.next_functions]
                weights = frozenset([name] if name else []).union(*sources)
                weights_by_operation[operation] = weights
                if len(sources) > 1:
                    for weight in weights:
                        needed[weight] = min(needed.get(weight, weights), weights, key=len)
            return weights_by_operation[operation]

        with torch.enable_grad():
            weights_of(model.loss(model(inputs), labels).grad_fn)
        return torch.zeros(())

    # One record of the first node is enough to build the backward graph.
    first = np.zeros(1, np.int64)
    problem.statistic(trace, torch.zeros(1, problem.dim, dtype=problem.dtype), first, (), records=1)
    order = sorted(needed, key=lambda weight: len(needed[weight]))
    # In a chain, each weight needs exactly itself and all weights before it.
    if any(needed[weight] != set(order[: place + 1]) for place, weight in enumerate(order)):
        raise InputError(NO_CHAIN)
    return order


def factors(shapes: dict[str, list[int]], order: list[str], rate: float) -> torch.Tensor:
    """Return the factor of each parameter in a submodel: 0 outside of it, 1 in its last layer, otherwise 1 / rate.

    Raises:
        InputError: the shapes of the layers do not chain, or a tensor is no weight or bias of one of them.
    """
    parts = {name: torch.zeros(shape, dtype=torch.float64) for name, shape in shapes.items()}
    unused = set(parts)
    kept_units = units = 1  # outputs of the previous layer: those in the submodel, and all
    for weight in order:
        outputs, inputs, *_ = shapes[weight]
        # After a convolution, a layer may have several inputs for each channel.
        if inputs % units:
            raise InputError(NO_CHAIN)
        kept_inputs = kept_units * inputs // units
        units = outputs
        is_last = weight == order[-1]
        # Without rounding, 0.55 * 100 would be above 55.
        kept_units = units if is_last else math.ceil(round(rate * units, 9))
        factor = 1.0 if is_last else 1 / rate
        parts[weight][:kept_units, :kept_inputs] = factor
        bias = weight.removesuffix("weight") + "bias"
        if bias in parts:
            parts[bias][:kept_units] = factor
        unused -= {weight, bias}
    if unused:
        raise InputError(NO_CHAIN)
    return torch.cat([part.flatten() for part in parts.values()])


@dataclass(frozen=True, kw_only=True)
class HeteroFL(WithEta):
    """Federated averaging of submodels: every client trains and sends only a share of each hidden layer.

    Use it if clients differ in bandwidth. Client i has the first `ceil(r_i h)` of the h units of each hidden layer, and
    divides their inputs by r_i. The server averages each parameter over the clients that have trained it. The network
    must be a chain of linear or convolutional layers, without norms.

    Attributes:
        rates: shares r_i of the clients. A list that is shorter than the number of clients is repeated.
        order: whether a number of `participants` take part in `turns`, or are sampled at `random`, as in the paper.

    The other options work as in `fedavg`. A robust rule applies to each group of parameters that the same clients have
    trained, if these are enough for it.

    Reference: Diao, Ding & Tarokh, *HeteroFL: Computation and Communication Efficient Federated Learning for
    Heterogeneous Clients*, ICLR 2021.

    Checked against an independent NumPy program, and against the authors' code without its clipping, on a tiny problem
    with full batches. If all rates are below 1, fedsim also evaluates the units that no client trains. On a cluster,
    the gradient of a submodel takes the time of the whole model.

    Differences from the authors' code: that code has static batch norm, masks absent labels, and can change the rates
    in every round. It uses `clip_grad: 1`, `epochs`, and an `optimiser` with momentum 0.9 and weight decay 5e-4.
    """

    kind: ClassVar[str] = "heterofl"
    paper: ClassVar[str] = "Diao, Ding & Tarokh, ICLR 2021"
    provenance: ClassVar[Provenance] = "reconstruction"
    needs: ClassVar[tuple[str, ...]] = ("gradient", "common start", "no statistics")
    goals: ClassVar[tuple[str, ...]] = ("minimum",)

    rates: Annotated[list[Share], Field(min_length=1)]
    order: Literal["turns", "random"] = "turns"
    _factors: Any = field(default=None, init=False, repr=False)
    _weights: Any = field(default=None, init=False, repr=False)

    def resolve(self, setting: Setting) -> Self:
        """Compute the submodel of each rate. Raise an error if the layers form no chain, or for too many rates."""
        shapes = {tensor["name"]: tensor["shape"] for tensor in setting.problem.tensors()[0]}
        if sum(map(math.prod, shapes.values())) != setting.dim:
            raise InputError(NO_CHAIN)
        if len(self.rates) > setting.n:
            raise InputError(f"algorithm.rates: got more rates than the {setting.n} clients. Use fewer")
        order = weights_in_order(setting.problem)
        by_rate = {rate: factors(shapes, order, rate).to(setting.problem.dtype) for rate in self.rates}
        weights = torch.from_numpy(setting.problem.scale)
        return super().resolve(setting).derived(_factors=[by_rate[rate] for rate in self.rates], _weights=weights)

    async def cohort(self, k: int, n: int, rng: Draws) -> NDArray[Any] | None:
        size = self.participants
        if not isinstance(size, int):
            return await super().cohort(k, n, rng)
        if self.order == "turns":
            return (k * size + np.arange(size)) % n
        return rng.shared("clients").permutation(n)[:size]

    def factors_of(self, nodes: NDArray[np.int64], like: torch.Tensor) -> torch.Tensor:
        """Return the factors of the submodels of these nodes, `[nodes, dim]`."""
        return torch.stack([self._factors[node % len(self.rates)] for node in (0, *nodes)])[1:].to(like)

    def submodels(self, x: torch.Tensor, nodes: NDArray[np.int64]) -> Packed:
        """Return the messages with the parts of x that these nodes have."""
        return Packed(lambda v: v, (x.expand(len(nodes), -1), self.factors_of(nodes, x) > 0))

    async def round(self, s: ServerState, k: int, f: Oracle, rng: Draws) -> ServerState:
        """Send every client its submodel, then run the common round."""
        await Serve(None, lambda _, nodes: (self.submodels(s.x, nodes), None))
        return await super().round(s, k, f, rng)

    def train_clients(self, s: ServerState, k: int, f: Oracle, rng: Draws) -> Update:
        factors = self.factors_of(f.nodes, s.x)

        def direction(f: Oracle, x: torch.Tensor) -> torch.Tensor:
            factor = factors[: len(x)]
            g = f.own(f.gradient(factor * x, self.batch, rng, **self._loss))
            # The penalty applies to x, and not to the scaled `factor * x`, so its gradient is replaced.
            return self.limited(factor * (g - f.regular_gradient(factor * x)) + f.regular_gradient(x), f)

        return Update(self.train(self.submodels(s.x, f.nodes).dense, k, f, rng, direction=direction).x)

    def packed(self, change: torch.Tensor, f: Oracle, purpose: str = "change") -> Decoded:
        """Return the changes, each compressed as a vector of the parameters of its submodel."""
        assert self.compress is not None
        assert f.rng is not None
        stream_name = f.rng.fresh(purpose)
        values = torch.zeros_like(change)
        lengths = np.zeros(len(change), np.int64)
        # The clients have the rates in turn. Each pass compresses all rows, and keeps those of one rate.
        for rate_index, factor in enumerate(self._factors):
            in_submodel = (factor > 0).to(change.device)
            sizes = [int(part.sum()) for part in in_submodel.split(self._sizes)]
            packet = compressed(self.compress, change[:, in_submodel], f.rng, stream_name, sizes)
            has_rate = f.nodes % len(self.rates) == rate_index
            entries = torch.from_numpy(has_rate).to(change.device)[:, None] & in_submodel
            values[entries] = packet.dense[has_rate].flatten()
            lengths[has_rate] = packet.lengths()[has_rate]
        return Decoded(values, lengths)

    async def exchange(self, s: ServerState, message: tuple[torch.Tensor, ...], f: Oracle) -> tuple[tuple, dict]:
        """Return the mean of each parameter over the clients that have trained it."""

        def combine(uploads: torch.Tensor, nodes: NDArray[np.int64]) -> tuple[None, torch.Tensor]:
            trained = self.factors_of(nodes, s.x) > 0
            if self.robust is not None:
                return None, self._robust_mean(uploads, trained, s, f)
            weights = trained * self._weights[nodes, None].to(s.x)
            mean = (uploads * weights).sum(dim=0) / weights.sum(dim=0)
            unchanged = 0 * s.x if self._sends_changes else s.x
            return None, torch.where(weights.any(dim=0), mean, unchanged)

        sent = await self.sent(self.submodels(message[0], f.nodes).dense, f)
        if isinstance(sent, torch.Tensor):
            sent = self.submodels(sent, f.nodes)
        _, mean = await Serve(sent, combine)
        memory = {} if self.robust is None else {"change": mean}
        return (mean,), memory

    def _robust_mean(self, changes: torch.Tensor, trained: torch.Tensor, s: ServerState, f: Oracle) -> torch.Tensor:
        """Apply the robust rule to each parameter, over the clients that have trained it.

        `changes` and the mask `trained` are `[clients, dim]`. Parameters with too few clients get the change 0.
        """
        assert self.robust is not None
        assert s.change is not None
        changes = changes.cpu()
        trained = trained.cpu()
        mean = torch.zeros_like(changes[:1])
        # The submodels are nested, so parameters with the same number of clients have the same clients.
        counts = trained.sum(dim=0)
        for count in counts[counts >= self.min_clients].unique().tolist():
            group = counts == count
            is_member = trained[:, group][:, 0]
            rows = changes[is_member][:, group]
            mean[0, group] = applied(self.robust, rows, s.change[0].cpu()[group], f.rng)
        return mean.to(s.x.device)
