"""The problem of `heavy-tails.yaml`: a quadratic whose stochastic gradients have Cauchy noise."""

import numpy as np
import torch

from fedsim import Formula


class HeavyTails(Formula):
    """`f(x) = |x - 1|^2 / 2`. Each record adds noise to the gradient, and the noise of all records sums to 0."""

    @classmethod
    def from_scenario(cls, keys, n, seed, base):
        """Return the problem with `dim` parameters, in which each node has 2,000 records."""
        noise = torch.from_numpy(np.random.default_rng(seed).standard_cauchy((n, 1000, keys["dim"])))
        noise = torch.cat([noise, -noise], dim=1)
        return cls(
            lambda i, x: (x - 1) @ (x - 1) / 2 + noise[i] @ x,
            n,
            {"x": keys["dim"]},
            records=[2000] * n,
            metrics={"error": lambda x: (x - 1) @ (x - 1)},
        )
