"""EF21 and DIANA: gradient descent at a server that receives compressed changes of the clients' gradients."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, Self

import numpy as np
import torch

from fedsim.algorithms.federated import WithServer
from fedsim.algorithms.steps import quality_constants
from fedsim.api.algorithm import Auto, Constant, Draws, Oracle, Sampling, Setting
from fedsim.api.ranges import Share
from fedsim.api.requests import Packet, Rows, Shared
from fedsim.api.rows import elementwise
from fedsim.api.step_sizes import StepSize
from fedsim.compression.compressors import Compression, RandomK, TopK, compressed
from fedsim.errors import InputError

LARGEST = TopK(ratio=0.1)
DRAWN = RandomK(ratio=0.1, unbiased=True)


@dataclass
class KnownState:
    """State of the server.

    Attributes:
        x: the server's model.
        known: the server's estimate of each client's gradient.
        mean: weighted mean of these estimates.
    """

    x: Shared
    known: Rows
    mean: Shared


@dataclass(frozen=True, kw_only=True)
class CompressedGradients(WithServer):
    """Base of methods in which every client sends `Q(grad f_i(x) - known_i)`.

    The server keeps its estimate for clients that skip a round.

    Attributes:
        eta: step size, a number or a schedule.
        batch: sampling of records for stochastic gradients, such as `{size: 8}`. By default, gradients use all records.
    """

    eta: StepSize
    batch: Sampling | None = None
    compress: Compression
    _sizes: tuple[int, ...] = field(default=(), init=False, repr=False)

    def resolve(self, setting: Setting) -> Self:
        """Store the sizes of the model's tensors. Raise an error for problems without gradients."""
        setting.require(self.kind, "gradient")
        return super().resolve(setting).derived(_sizes=tuple(setting.tensor_sizes))

    def constants(self, setting: Setting) -> tuple[Constant, ...]:
        """Return the step and the quality of the compressor."""
        return (Constant("eta", self.eta, "from the scenario"), *quality_constants(self.compress.quality(self._sizes)))

    def news(self, s: KnownState, f: Oracle, rng: Draws) -> Packet:
        """Return the clients' messages: their gradients at `s.x` minus the estimates `s.known`, compressed."""
        g = f.own(f.gradient(s.x, self.batch, rng))  # `own` removes the clients' weights, which the server applies
        change = elementwise(torch.sub, g, s.known)
        return compressed(self.compress, change, rng, "compress", self._sizes)


@dataclass(frozen=True, kw_only=True)
class EF21(CompressedGradients):
    """EF21: gradient descent at a server with biased compression, such as top-k.

    Use it to save upload bandwidth. The server keeps an estimate G_i of every client's gradient. Clients send the
    compressed change, and the compression error shrinks to 0:

        x <- x - eta mean_i G_i;   G_i <- G_i + C(grad f_i(x) - G_i);   G_i = grad f_i(x_0) at first, sent whole

    The clients send their first gradients uncompressed.

    Attributes:
        compress: compressor, which must be a contraction, such as `{kind: top_k, ratio: 0.1}`. The default keeps the
            largest 10 % of the entries.

    The option `participants` works as in `fedavg`.

    Reference: Richtarik, Sokolov & Fatkhullin, *EF21: a new, simpler, theoretically better, and practically faster
    error feedback*, NeurIPS 2021.
    """

    kind: ClassVar[str] = "ef21"
    paper: ClassVar[str] = "Richtarik, Sokolov & Fatkhullin, NeurIPS 2021"

    compress: Compression = LARGEST

    def resolve(self, setting: Setting) -> Self:
        """Raise an error for compressors that are not contractions."""
        resolved = super().resolve(setting)
        if resolved.compress.quality(resolved._sizes).delta is None:
            raise InputError(
                "algorithm.compress: ef21 needs a contraction, and this unbiased compressor can make vectors "
                "longer. Use top_k, or the method diana"
            )
        return resolved

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> KnownState:
        """Start the server's estimates at the clients' uncompressed gradients."""
        x = await self.begin(x0, f)  # the server's first point, `[1, dim]`
        is_training = self._training_clients(f.n)
        # `f.gradient` multiplies each client's gradient by its weight in the objective. `self.mean` would apply that
        # weight a second time, so `f.own` divides by it.
        g = f.own(f.gradient(x, self.batch, rng, is_training))
        return KnownState(x=x, known=g, mean=await self.mean(g, f))

    def _training_clients(self, n_clients: int) -> np.ndarray | None:
        """Return a mask of the clients that train, or None if all do. The last `_n_unseen` clients never train."""
        if not self._n_unseen:
            return None
        return np.arange(n_clients) < n_clients - self._n_unseen

    async def round(self, s: KnownState, k: int, f: Oracle, rng: Draws) -> KnownState:
        """Take the server's step, then correct its estimates of the clients' gradients by compressed changes."""
        # `_after_step` moves the server's point to `x - eta * s.mean`. At that point, `news` computes each client's
        # message `C(grad f_i(x) - G_i)`, where the estimates G_i are `s.known`.
        compressed_changes = self.news(self._after_step(s), f, rng)
        mean_change = await self.mean(compressed_changes, f)
        new_estimates = elementwise(torch.add, s.known, compressed_changes.dense)
        # The mean only covers the participants, so it counts with their share of all clients.
        new_mean_estimate = elementwise(torch.add, s.mean, self.share(f) * mean_change)
        # Computing the new point twice saves memory. The engine runs the round for blocks of clients, and each block
        # would otherwise hold a copy of it while it waits for the mean.
        x = self._after_step(s).x
        return KnownState(x=x, known=new_estimates, mean=new_mean_estimate)

    def _after_step(self, s: KnownState) -> KnownState:
        """Return the state after the server's step along its mean estimate."""
        x = elementwise(torch.sub, s.x, self.eta * s.mean)
        return KnownState(x=x, known=s.known, mean=s.mean)


@dataclass(frozen=True, kw_only=True)
class DIANA(CompressedGradients):
    """DIANA: gradient descent at a server with unbiased compression, such as random-k or QSGD.

    Use it to save upload bandwidth. Server and clients keep an estimate h_i of every client's gradient. As these
    estimates become exact, the noise of the compression shrinks to 0:

        q_i = Q(grad f_i(x) - h_i);   x <- x - eta mean_i (h_i + q_i);   h_i <- h_i + alpha q_i;   h_i = 0 at first

    Attributes:
        compress: compressor, which must be unbiased. The default keeps a random 10 % of the entries.
        alpha: step size of the estimates h_i. By default (`auto`), it is `1 / (1 + omega)`, where omega is the variance
            factor of the compressor.

    The options `eta`, `batch` and `participants` work as in `ef21`.

    Reference: Mishchenko, Gorbunov, Takac & Richtarik, *Distributed learning with compressed gradient differences*,
    Optimization Methods and Software, 2024 (arXiv 1901.09269).
    """

    kind: ClassVar[str] = "diana"
    paper: ClassVar[str] = "Mishchenko et al., Optimization Methods and Software 2024"

    compress: Compression = DRAWN
    alpha: Share | Auto = "auto"

    def resolve(self, setting: Setting) -> Self:
        """Compute alpha from the compressor. Raise an error for biased compressors."""
        resolved = super().resolve(setting)
        omega = resolved.compress.quality(resolved._sizes).omega
        if omega is None:
            raise InputError(
                "algorithm.compress: diana needs an unbiased compressor. Use qsgd, natural, or random_k with "
                "unbiased: true, or the method ef21 for biased ones"
            )
        if self.alpha != "auto":
            return resolved
        return resolved.derived(alpha=1 / (1 + omega))

    def constants(self, setting: Setting) -> tuple[Constant, ...]:
        """Return the constants of the base class, and alpha."""
        return (*super().constants(setting), Constant("alpha", float(self.alpha), "given, or 1 / (1 + omega)"))

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> KnownState:
        """Start with estimates of 0."""
        zero = torch.zeros_like(x0[:1])
        return KnownState(x=await self.begin(x0, f), known=zero.expand_as(x0), mean=zero)

    async def round(self, s: KnownState, k: int, f: Oracle, rng: Draws) -> KnownState:
        """Take the server's step, and correct its estimates of the clients' gradients by compressed differences."""
        estimates = s.known  # h_i
        mean_estimate = s.mean  # over all clients
        compressed_differences = self.news(s, f, rng)  # q_i = Q(gradient - h_i)
        alpha = float(self.alpha)
        mean_difference = await self.mean(compressed_differences, f)  # over the participants

        # Only the participants change their h_i. If they have half of the total weight, their share is 0.5, and the
        # mean of all h_i moves half as far as the mean of theirs.
        new_mean_estimate = mean_estimate + alpha * self.share(f) * mean_difference
        # The step needs no such factor, because the participants' mean difference estimates that of all clients.
        x = s.x - self.eta * (mean_estimate + mean_difference)
        return KnownState(x=x, known=estimates + alpha * compressed_differences.dense, mean=new_mean_estimate)
