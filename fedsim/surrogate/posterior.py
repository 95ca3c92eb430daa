"""Gaussian process of one client: the gradient of the posterior mean, and its uncertainty.

The formulas are from FZooS, section 4.1 (Shu, Lin, Dai & Low, arXiv 2308.04077). The code processes one client at a
time. On a CPU, this is as fast as batched calls, because the matrices of one client stay in the cache. The result of a
client is then identical bit for bit, independent of the other clients on the same process.
"""

from __future__ import annotations

import torch

from fedsim.surrogate.kernels import Kernel, lower_squared_distances, squared_distances

LARGEST_NOISE = 1.0  # as much noise as signal: beyond it, the kernel no longer explains the data


class Posterior:
    """Factorisation of `K + noise I` for one client's points, which can be extended by new points.

    Args:
        kernel: kernel of the process, which has prior mean 0 and variance 1.
        noise: variance of the noise of the values, in their units.

    Attributes:
        noise: the noise in use. It is multiplied by ten until the matrix is numerically positive definite.
        n_noise_increases: number of these multiplications.
    """

    def __init__(self, kernel: Kernel, noise: float) -> None:
        self.kernel = kernel
        self.noise = noise
        self.n_noise_increases = 0  # how often a failed factorisation has multiplied the noise by ten
        self.factor: torch.Tensor | None = None  # the lower Cholesky factor of `K + noise I`
        self._relative_points = torch.empty(0)  # the data points minus the point x of `condition`

    def condition(self, points: torch.Tensor, x: torch.Tensor, n_unchanged: int = 0) -> None:
        """Store `points [n, dim]` relative to `x [dim]`, and update the Cholesky factor for them.

        The first `n_unchanged` points must be the same as in the last call. Their factor is extended if possible.
        """
        self._relative_points = points - x
        self._squared_norms = (self._relative_points * self._relative_points).sum(dim=1)
        if n_unchanged and self.factor is not None:
            was_extended = self._try_to_extend_factor(n_unchanged)
            if was_extended:
                return
        # Compute a new Cholesky factor from the lower triangle of the squared distances between the points.
        self.factor = self.factorise(lower_squared_distances(self._relative_points, self._squared_norms))

    def factorise(self, squares: torch.Tensor) -> torch.Tensor:
        """Return the Cholesky factor of `K + noise I`, given the squared distances between the points.

        Only the lower triangle of `squares` is used, and it is overwritten. While the factorisation fails, the noise
        grows tenfold until it reaches `LARGEST_NOISE`. `self.n_noise_increases` counts these increases.
        """
        k = self.kernel.value(squares)
        while True:
            k.fill_diagonal_(1.0 + self.noise)
            factor, info = torch.linalg.cholesky_ex(k)
            if int(info) == 0 or not self.noise < LARGEST_NOISE:  # also stops if the noise is nan
                return factor
            self.noise *= 10.0
            self.n_noise_increases += 1

    def _try_to_extend_factor(self, n_old: int) -> bool:
        """Extend the Cholesky factor of the first `n_old` points to all points, in O(n^2).

        Return False if this fails and a new factorisation is necessary.
        """
        assert self.factor is not None
        old = self._relative_points[:n_old]
        new = self._relative_points[n_old:]
        if not len(new):
            return True
        # With the old factor L, the new one is [[L, 0], [lower_left, corner]]. Its blocks follow from
        # `L lower_left' = cross` and `lower_left lower_left' + corner corner' = among_new`.
        cross = self.kernel.value(squared_distances(old, new))
        lower_left_transposed = torch.linalg.solve_triangular(self.factor, cross, upper=False)
        among_new = self.kernel.value(squared_distances(new, new).fill_diagonal_(0.0))
        among_new.fill_diagonal_(1.0 + self.noise)  # the prior variance plus the noise
        corner, info = torch.linalg.cholesky_ex(among_new - lower_left_transposed.T @ lower_left_transposed)
        if int(info):
            return False
        n = len(self._relative_points)
        factor = torch.zeros((n, n), dtype=self._relative_points.dtype)
        factor[:n_old, :n_old] = self.factor
        factor[n_old:, :n_old] = lower_left_transposed.T
        factor[n_old:, n_old:] = corner
        self.factor = factor
        return True

    def weights(self, values: torch.Tensor) -> torch.Tensor:
        """Return `alpha = (K + noise I)^-1 values` `[n]`."""
        assert self.factor is not None
        return torch.cholesky_solve(values[:, None], self.factor)[:, 0]

    def gradient(self, alpha: torch.Tensor) -> torch.Tensor:
        """Return the gradient `[dim]` of the posterior mean at x, the point that was last passed to `self.condition`.

        That call has stored the differences `x_t - x` to the data points x_t, and their squared norms. The gradient is
        `sum_t alpha_t q_t (x_t - x)`, where q_t is the kernel's slope between x and x_t.

        Args:
            alpha: the result of `self.weights(values)`, `[n]`.
        """
        return (self.kernel.slope(self._squared_norms) * alpha) @ self._relative_points

    def gradient_uncertainty(self, offsets: torch.Tensor) -> torch.Tensor:
        """Return how uncertain the gradient is at each of m candidates: the trace of its covariance, `[m]`.

        `offsets [m, dim]` are the candidates relative to the point x of `condition`. The largest eigenvalue would be
        useless here: with fewer data points than dimensions, it equals the prior variance for all candidates.
        """
        explained = self._explained_gradient_variance(offsets)
        prior_trace = self.kernel.gradient_variance * offsets.shape[1]
        return (prior_trace - explained).clamp(0.0, prior_trace)

    def _explained_gradient_variance(self, offsets: torch.Tensor) -> torch.Tensor:
        """Return by how much the n data points reduce the trace of the gradient's covariance at each offset, `[m]`.

        For an offset o, this is `sum_jk w_j w_k inverse_jk (o - z_j) . (o - z_k)`. The z_j are the relative data
        points, and w_j is the kernel's slope between o and z_j. Multiplied out, the sum takes O(m n (dim + n)).
        """
        assert self.factor is not None
        z = self._relative_points  # [n, dim]
        inverse = torch.cholesky_inverse(self.factor)  # (K + noise I)^-1, [n, n]
        w = self.kernel.slope(squared_distances(offsets, z))  # [m, n]
        o_dot_z = offsets @ z.T  # [m, n]
        # (o - z_j) . (o - z_k) = o . o - o . z_j - o . z_k + z_j . z_k. The two middle terms have the same sum, because
        # `inverse` is symmetric.
        sum_with_o_o = (offsets * offsets).sum(dim=1) * _double_sum(w, inverse, w)
        sum_with_o_z = _double_sum(w * o_dot_z, inverse, w)
        sum_with_z_z = _double_sum(w, inverse * (z @ z.T), w)
        return sum_with_o_o - 2.0 * sum_with_o_z + sum_with_z_z


def _double_sum(a: torch.Tensor, matrix: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    """Return `sum_jk a_j matrix_jk b_k` for each row of `a [m, n]` and the same row of `b [m, n]`, `[m]`."""
    return ((a @ matrix) * b).sum(dim=1)


def log_likelihood(kernel: Kernel, lower_squares: torch.Tensor, values: torch.Tensor, noise: float) -> float:
    """Return the log marginal likelihood of `values [n]`, without its constant.

    `lower_squares` is the lower triangle of the squared distances between their points.
    """
    factor = Posterior(kernel, noise).factorise(lower_squares.clone())
    whitened_values = torch.linalg.solve_triangular(factor, values[:, None], upper=False)
    return -0.5 * float((whitened_values * whitened_values).sum()) - float(factor.diagonal().log().sum())
