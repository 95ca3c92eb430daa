"""Random Fourier features, which represent a client's surrogate by M numbers that a server can average.

As in section 4.2 of FZooS, `phi(x)_j = sqrt(2/M) cos(v_j x / l + b_j)`, where the v_j are sampled from the kernel's
spectral density. (The paper's appendix prints the factor `2/sqrt(M)`, but its proof uses `sqrt(2/M)`, like this code.)
The clients only share the random seed. The M * dim numbers v_j are never sent.
"""

from __future__ import annotations

import math
from functools import lru_cache

import numpy as np
import torch

from fedsim.surrogate.kernels import Kernel, Name, lower_gram

# `gradients` reads this many bytes of directions at a time, so that they fit into CPU caches. The number is the same on
# every machine, because the rounding of the sums depends on it.
BYTES_PER_STEP = 3 << 18


def _solve_with_noise(lower: torch.Tensor, values: torch.Tensor, noise: float) -> tuple[torch.Tensor, int]:
    """Return the solution alpha of `(K + noise I) alpha = values`, and how often the noise had to be increased.

    `lower` is the lower triangle of K, and is overwritten. Each failed factorisation multiplies the noise by ten.
    """
    n_noise_increases = 0
    while True:
        lower.diagonal().add_(noise)
        factor, failure = torch.linalg.cholesky_ex(lower)
        if int(failure) == 0:
            return torch.cholesky_solve(values[:, None], factor)[:, 0], n_noise_increases
        if noise == 0.0:
            # Ten times 0 is still 0, so another attempt would fail, too. Least squares also works for a singular K.
            symmetric = lower.tril() + lower.tril(-1).T
            return torch.linalg.lstsq(symmetric, values[:, None], driver="gelsd").solution[:, 0], n_noise_increases
        lower.diagonal().sub_(noise)
        noise *= 10.0
        n_noise_increases += 1


class Features:
    """Random features of one seed.

    Attributes:
        directions: float64 `[M, dim]`, for length scale 1.
        phases: `[M]` in [0, 2 pi).
    """

    def __init__(self, name: Name, count: int, dim: int, seed: int) -> None:
        """Draw `count` random Fourier features on `dim` coordinates, for the kernel called `name`."""
        rng = np.random.Generator(np.random.Philox(key=np.array([seed, 0], dtype=np.uint64)))
        self.directions = torch.from_numpy(Kernel(name, 1.0).frequencies(count, dim, rng))
        self.phases = torch.from_numpy(rng.uniform(0.0, 2.0 * math.pi, count))
        self.amplitude = math.sqrt(2.0 / count)
        bytes_per_direction = 8 * dim
        self._features_per_step = max(1, BYTES_PER_STEP // bytes_per_direction)

    def __call__(self, points: torch.Tensor, scale: float) -> torch.Tensor:
        """Return `phi` of `points [n, dim]` for a length scale, `[n, M]`."""
        return self._cosines(points, scale).mul_(self.amplitude)

    def _cosines(self, points: torch.Tensor, scale: float) -> torch.Tensor:
        return torch.addmm(self.phases, points / scale, self.directions.T).cos_()

    def gradients(self, x: torch.Tensor, scales: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        """Return the gradient of each row's surrogate at `x [k, dim]`, given scales `[k]` and weights `[k, M]`.

        A surrogate is `amplitude * sum_j w_j cos(v_j . x / scale + phase_j)`, with the directions v_j. The result of a
        row does not depend on the other rows, bit for bit.
        """
        sums = torch.zeros_like(x)
        scaled = x / scales[:, None]
        # The outer loop goes over parts of the features, so that each direction is read from memory once for all rows.
        for begin in range(0, len(self.phases), self._features_per_step):
            part = slice(begin, begin + self._features_per_step)
            directions = self.directions[part]
            phases = self.phases[part]
            for row_sum, point, row_weights in zip(sums, scaled, weights, strict=True):
                # In place: row_sum += sum_j w_j sin(v_j . point + phase_j) v_j.
                weighted_sines = torch.addmv(phases, directions, point).sin_().mul_(row_weights[part])
                row_sum.addmv_(directions.T, weighted_sines)
        return sums.mul_(-self.amplitude / scales[:, None])

    def weights(
        self, points: torch.Tensor, values: torch.Tensor, scale: float, noise: float
    ) -> tuple[torch.Tensor, int]:
        """Fit one weight per random feature to the function `values` at `points`, by ridge regression.

        If `noise` is 0 and points coincide, the weights are the least-squares solution with the smallest norm. If a
        point is not finite, neither are the weights.

        Returns:
            The weights `[M]`, and how often `noise` was multiplied by ten because a factorisation failed.
        """
        # With the features `Phi = amplitude * cosines`, the weights are `Phi' alpha`, where alpha solves
        # `(Phi Phi' + noise I) alpha = values`. This dual form is cheaper, as there are fewer points than features.
        cosines = self._cosines(points, scale)  # [points, M]
        gram = lower_gram(cosines, self.amplitude**2)  # Phi Phi'
        if not bool(gram.diagonal().isfinite().all()):
            return torch.full_like(self.phases, math.nan), 0
        alpha, n_noise_increases = _solve_with_noise(gram, values, noise)
        return (alpha @ cosines).mul_(self.amplitude), n_noise_increases


@lru_cache(maxsize=1)
def features(name: Name, count: int, dim: int, seed: int) -> Features:
    """Return the features of a seed. The last ones are cached, because all clients have the same features."""
    return Features(name, count, dim, seed)
