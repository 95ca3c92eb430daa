"""Optimisers of the server, which take steps towards the clients' mean."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import torch
from pydantic import AfterValidator, Field

from fedsim.algorithms.optimisers import SGD, Moments, with_step
from fedsim.api.ranges import Fraction, Positive
from fedsim.api.rows import PART, empty_rows, parts
from fedsim.api.step_sizes import StepSize


@dataclass(frozen=True)
class Adaptive:
    """Adaptive server optimisers of FedOpt, which take steps along `D = mean - x`.

        m = beta1 m + (1 - beta1) D
        adagrad  v = v + D^2
        adam     v = beta2 v + (1 - beta2) D^2
        yogi     v = v - (1 - beta2) D^2 sign(v - D^2)
        x = x + step m / (sqrt(v) + tau)                 m = 0, v = tau^2 at first

    There is no bias correction, unlike in the `adam` of local steps. `FedAvg` describes the differences from Flower.

    Attributes:
        kind: rule for v.
        step: step size, a number or a schedule.
        beta1: decay factor of m.
        beta2: decay factor of v, for adam and yogi.
        tau: number that is added to the denominator, for stability.

    Reference: Reddi et al., *Adaptive federated optimization*, ICLR 2021, Algorithm 2.
    """

    kind: Literal["adagrad", "adam", "yogi"]
    step: StepSize
    beta1: Fraction = 0.9
    beta2: Fraction = 0.99
    tau: Positive = 1e-3

    def start(self, x: torch.Tensor) -> Moments:
        """Return the initial m and v, `[1, 2, dim]`."""
        return torch.stack([torch.zeros_like(x), torch.full_like(x, self.tau**2)], dim=1)

    def __call__(self, x: torch.Tensor, g: torch.Tensor, moments: Moments, k: int) -> tuple[torch.Tensor, Moments]:
        """Return the server's next point `[1, dim]` and the new moments. g is x minus the mean of the clients."""
        assert moments is not None
        # g is -D in the formulas above. So m has the opposite sign here, and the step is subtracted.
        m, v = moments[:, 0], moments[:, 1]
        square = g * g
        m = self.beta1 * m + (1.0 - self.beta1) * g
        if self.kind == "adagrad":
            v = v + square
        elif self.kind == "adam":
            v = self.beta2 * v + (1.0 - self.beta2) * square
        else:  # yogi
            v = v - (1.0 - self.beta2) * square * torch.sign(v - square)
        return x - self.step * m / (v.sqrt() + self.tau), torch.stack([m, v], dim=1)


def moved_towards(
    optimiser: SGD | Adaptive, x: torch.Tensor, to: torch.Tensor, moments: Moments, k: int, reuse: bool = False
) -> tuple[torch.Tensor, Moments]:
    """Return the server's next point and the new moments, after step k from x towards `to`, both `[1, dim]`.

    With `reuse`, the next point may overwrite `to`.
    """
    if x.shape[1] <= PART:
        return optimiser(x, x - to, moments, k)
    # A large model takes its step in slices of columns, which need little temporary memory.
    new_x = to if reuse else empty_rows(x)
    new_moments = None if moments is None else empty_rows(moments)
    for columns in parts(x):
        moments_before = None if moments is None else moments[..., columns]  # plain SGD has no moments
        new_x[:, columns], moments_after = optimiser(x[:, columns], x[:, columns] - to[:, columns], moments_before, k)
        if new_moments is not None and moments_after is not None:
            new_moments[..., columns] = moments_after
    return new_x, new_moments


ServerOptimiser = Annotated[SGD | Adaptive, Field(discriminator="kind"), AfterValidator(with_step)]
"""`{kind: sgd, step: 1, momentum: 0.9}` (FedAvgM, optionally with `nesterov`), adagrad, adam or yogi."""
