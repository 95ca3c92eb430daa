"""I need second derivatives.

`f.hessian_product(x, v, batch, rng)` returns the derivative of the gradient in the direction v. Each row counts in
the column `hessian_products`, and takes the time of a gradient on a cluster. A whole Hessian takes `dim` products.
Autograd cannot differentiate `f.gradient`. This method approximates Newton's step by five steps of a linear solver.

`quadratic`, `least_squares`, `ridge`, `logistic`, `linear`, `multinomial`, `Formula`, and networks without dropout
and batch norm have exact products. A custom problem defines `hessian_product(x, v, nodes, batch)`. A
`torch.autograd.Function` needs a `backward` that autograd can follow. If it has none, mark it as
`once_differentiable`, so that fedsim rejects the product. Otherwise, torch takes its second derivative for zero. For
`x.norm() ** 2` at 0, it gives NaN, so write `x @ x`.
"""

from dataclasses import dataclass

import torch

from fedsim import Mean, Shared, SyncAlgorithm
from trial import last_row


@dataclass
class State:
    x: Shared


@dataclass(frozen=True)
class Newton(SyncAlgorithm):
    needs = ("hessian", "common start")

    async def start(self, x0, f, rng):
        return State(x0[:1])

    async def round(self, s, k, f, rng):
        g, step = await Mean(f.gradient(s.x)), torch.zeros_like(s.x)
        for _ in range(5):
            step = step + 0.2 * (g - await Mean(f.hessian_product(s.x, step)))
        return State(s.x - step)


row = last_row(Newton())
assert (row.gradients, row.hessian_products, row.bytes) == (20 * 6, 20 * 6 * 5, 20 * 6 * 6 * 2 * 32)
assert row.distance < 1e-12
