"""Quadratic problems with random or user-defined coefficients, and average consensus."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.problem import Minibatch, Nodes
from fedsim.errors import InputError
from fedsim.problems.analytic.compiled import CompiledProblem
from fedsim.problems.analytic.record_sums import dot
from fedsim.system.kernels import addressable_kernel, njit

VALUES_IN_CACHE = 1 << 16  # number of values that fit into the cache
_MAX_ASYMMETRY = 1e-12  # largest accepted entry of `|A - A'|`, relative to the largest entry of `|A|`


@addressable_kernel
def _gradient(slot, x, indices, weights, reals, ints, scratch, out):  # pragma: no cover - compiled
    """Write `A_i (x - b_i)` to `out`. A quadratic has no records, so `indices` and `weights` are unused.

    `slot` is the position of node i in the caller's list of nodes. The problem is packed into two arrays:

    - `reals` has the matrices of all n nodes, and then their centres. A diagonal matrix only stores its diagonal.
    - `ints` is `[d, n, entries per matrix, node of slot 0, node of slot 1, ...]`.
    """
    d = ints[0]
    n = ints[1]
    matrix_size = ints[2]
    node = ints[3 + slot]
    centre_begin = n * matrix_size + node * d
    for c in range(d):
        scratch[c] = x[c] - reals[centre_begin + c]
    if matrix_size == d:  # the matrices are diagonal
        for c in range(d):
            out[c] = reals[node * d + c] * scratch[c]
    else:
        for c in range(d):
            out[c] = dot(reals, node * matrix_size + c * d, scratch, 0, d)  # row c of A times `x - b`


@addressable_kernel
def _loss(slot, x, _indices, _weights, reals, ints, scratch):  # pragma: no cover - compiled
    """Return `(x - b)' A (x - b) / 2` for the matrix A and centre b of one node.

    `slot` is the node's position in the caller's list of nodes. The problem is packed into two arrays:

    - `reals` has the matrices of all n nodes, and then their centres. A diagonal matrix only stores its diagonal.
    - `ints` is `[d, n, entries per matrix, node of slot 0, node of slot 1, ...]`.
    """
    d = ints[0]
    n = ints[1]
    matrix_size = ints[2]
    node = ints[3 + slot]
    is_diagonal = matrix_size == d
    matrix_begin = node * matrix_size
    centre_begin = n * matrix_size + node * d
    for c in range(d):
        scratch[c] = x[c] - reals[centre_begin + c]
    value = 0.0
    for c in range(d):
        if is_diagonal:
            product = reals[matrix_begin + c] * scratch[c]
        else:
            product = dot(reals, matrix_begin + c * d, scratch, 0, d)  # row c of A times `x - b`
        value += product * scratch[c]
    return 0.5 * value


class Quadratic(CompiledProblem):
    """`f_i(x) = (1/2) (x - b_i)' A_i (x - b_i)`.

    Args:
        curvature: the `A_i`, as diagonals `[n, dim]` or as symmetric matrices `[n, dim, dim]`.
        centre: the `b_i`, `[n, dim]`.
        mu_and_L: smallest and largest eigenvalue of each `A_i`, `[n, 2]`, if they are known.
        backing_array: an array `[2, n, dim]` whose halves are `curvature` and `centre`. It saves a copy of both.

    Raises:
        InputError: the shapes do not fit together, a number is not finite, or an `A_i` is not symmetric and positive
            definite.
    """

    kind = "quadratic"
    _gradient = staticmethod(_gradient)
    _loss = staticmethod(_loss)

    def __init__(
        self,
        curvature: NDArray[np.float64],
        centre: NDArray[np.float64],
        mu_and_L: NDArray[np.float64] | None = None,
        backing_array: NDArray[np.float64] | None = None,
    ) -> None:
        """Check and store the coefficients. The optional arguments save computing eigenvalues, and a copy."""
        self.n, self.dim = centre.shape
        if curvature.shape not in ((self.n, self.dim), (self.n, self.dim, self.dim)):
            raise InputError(f"problem {self.kind}: curvatures {curvature.shape} and centres {centre.shape} do not fit")
        self.diagonal = curvature.ndim == 2
        self._check_finite("curvature", curvature)
        self._check_finite("centre", centre)
        if not self.diagonal:
            self._check_symmetric(curvature)
        self.records = np.zeros(self.n, dtype=np.int64)
        self._scratch_length = self.dim
        self._store_coefficients(curvature, centre, backing_array)
        self._set_constants(self._extreme_eigenvalues(curvature) if mu_and_L is None else mu_and_L)

    def _store_coefficients(
        self, curvature: NDArray[np.float64], centre: NDArray[np.float64], backing_array: NDArray[np.float64] | None
    ) -> None:
        """Pack the problem into `_reals` and `_ints`, the two flat arrays that the compiled functions read.

        `_reals` has the curvatures and then the centres. If both are already the two halves of one `backing_array`,
        that array is used without a copy.
        """
        if backing_array is None:
            self._reals = np.concatenate([curvature.ravel(), centre.ravel()])
        else:
            self._reals = backing_array.reshape(-1)
        self._curvature = self._reals[: curvature.size].reshape(curvature.shape)
        self._centre = self._reals[curvature.size :].reshape(centre.shape)
        entries_per_matrix = curvature[0].size
        header = [self.dim, self.n, entries_per_matrix]
        node_numbers = np.arange(self.n)
        self._ints = np.concatenate([header, node_numbers]).astype(np.int64)

    def _extreme_eigenvalues(self, curvature: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the smallest and the largest eigenvalue of each node's curvature, `[n, 2]`."""
        ascending = np.sort(curvature, axis=1) if self.diagonal else np.linalg.eigvalsh(curvature)
        return np.asarray(ascending[:, [0, -1]], dtype=np.float64)

    def _set_constants(self, extremes: NDArray[np.float64]) -> None:
        """Set mu and L from the smallest and largest eigenvalues `[n, 2]`, which must be positive."""
        smallest, largest = np.ascontiguousarray(extremes.T)
        self.mu = smallest
        self.L = largest
        if not (smallest > 0).all():
            node = int(np.argmin(smallest))
            raise InputError(
                f"problem {self.kind}: the curvature of node {node} has the eigenvalue "
                f"{smallest[node]:g}. All eigenvalues must be positive"
            )

    def hessian_product(
        self, x: torch.Tensor, v: torch.Tensor, nodes: Nodes, batch: Minibatch | None = None
    ) -> torch.Tensor:
        """Return `A_i v_i` for each row. The Hessian of a quadratic does not depend on x."""
        curvatures = self._curvature[nodes]
        directions = self._doubles(v)
        if self.diagonal:
            return torch.from_numpy(curvatures * directions)
        return torch.from_numpy((curvatures * directions[:, None]).sum(axis=2))

    def _check_finite(self, name: str, values: NDArray[np.float64]) -> None:
        """Raise an InputError for the first node whose `values [n, ...]` are not all finite."""
        if not np.isfinite(values).all():
            is_finite_by_node = np.isfinite(values).reshape(self.n, -1).all(axis=1)
            node = int(np.flatnonzero(~is_finite_by_node)[0])
            raise InputError(f"problem {self.kind}: the {name} of node {node} contains NaN or infinity")

    def _check_symmetric(self, matrices: NDArray[np.float64]) -> None:
        """Raise an InputError for the first node whose matrix in `matrices [n, dim, dim]` is not symmetric."""
        asymmetry = np.abs(matrices - matrices.transpose(0, 2, 1)).max(axis=(1, 2))
        is_asymmetric = asymmetry > _MAX_ASYMMETRY * np.abs(matrices).max(axis=(1, 2))
        if is_asymmetric.any():
            node = int(is_asymmetric.argmax())
            raise InputError(f"problem {self.kind}: the curvature of node {node} is not symmetric")

    def optimum(self) -> torch.Tensor:
        """Return the solution of `sum_i A_i (x - b_i) = 0`."""
        a = self._curvature
        b = self._centre
        if self.diagonal:
            return torch.from_numpy((a * b).sum(axis=0) / a.sum(axis=0))
        return torch.from_numpy(np.linalg.solve(a.sum(axis=0), np.einsum("nij,nj->i", a, b)))

    def dual_gradient(self, s: torch.Tensor, nodes: Nodes) -> torch.Tensor:
        """Return `b_i + A_i^{-1} s_i`."""
        curvatures = self._curvature[nodes]
        centre = torch.from_numpy(self._centre[nodes])
        if self.diagonal:
            return centre + s / torch.from_numpy(curvatures)
        inverse = torch.from_numpy(np.stack([np.linalg.inv(a) for a in curvatures]))
        return centre + (inverse * s[:, None, :]).sum(dim=2)

    def local_prox(self, v: torch.Tensor, step: torch.Tensor, nodes: Nodes) -> torch.Tensor:
        """Return each node's proximal point `b + (I + step A)^{-1} (v - b)`, for its centre b and curvature A."""
        curvatures = self._curvature[nodes]
        centre = torch.from_numpy(self._centre[nodes])
        if self.diagonal:
            return centre + (v - centre) / (1 + step * torch.from_numpy(curvatures))
        step_sizes = step.numpy()[:, 0]
        inverses = np.stack(
            [
                np.linalg.inv(np.eye(self.dim) + size * matrix)
                for size, matrix in zip(step_sizes, curvatures, strict=True)
            ]
        )
        return centre + (torch.from_numpy(inverses) * (v - centre)[:, None, :]).sum(dim=2)

    def start(self, nodes: Nodes) -> torch.Tensor | None:
        """Return the minimiser of each node's objective, `[rows, dim]`."""
        return torch.from_numpy(self._centre[nodes].copy())


class Consensus(Quadratic):
    """Average consensus, `f_i(x) = ||x - b_i||^2 / 2`. The optimum is the mean of the `b_i`, `[n, dim]`."""

    kind = "consensus"

    def __init__(self, values: NDArray[np.float64]) -> None:
        """Set up `f_i(x) = |x - values[i]|^2 / 2`, a quadratic with curvature 1 and centre `values[i]`."""
        buffer = np.empty((2, *values.shape))
        curvature = buffer[0]
        centre = buffer[1]
        curvature[:] = 1.0
        centre[:] = values
        mu_and_L_by_node = np.ones((len(values), 2))
        super().__init__(curvature, centre, mu_and_L=mu_and_L_by_node, backing_array=buffer)


@njit(cache=True)
def _continue_shuffle(values, last, draws):  # pragma: no cover - compiled
    """Continue a Fisher-Yates shuffle of `values[: last + 1]` until the draws run out, and return the new `last`.

    `draws` has random 32-bit integers. As in NumPy, the low bits of a draw give a candidate index, which is rejected if
    it is too large. If the largest index is 5, three bits are used, and the candidates 6 and 7 are rejected.

    The accepted indices overwrite the start of `draws`. Writing never overtakes reading.
    """
    mask = 2 ** int(np.log2(last) + 1) - 1  # as many ones as `last` has binary digits
    n_accepted = 0
    # First, collect the accepted indices in `draws[:n_accepted]`. Booleans count as 0 or 1, to avoid branches.
    for draw in draws:
        largest_index = last - n_accepted
        # Drop a bit of the mask once it is unnecessary: 0b111 becomes 0b11 when the largest index is 3.
        n_spare_bits = (mask >> 1) >= largest_index  # 0 or 1
        mask >>= n_spare_bits
        # Store the candidate in the next free place. If it is rejected, the place stays free for the next candidate.
        draws[n_accepted] = draw & mask
        one_if_accepted = draws[n_accepted] <= largest_index
        n_accepted += one_if_accepted
    # Then swap. In a separate loop without branches, the processor fetches the memory of many swaps at once.
    for k in range(n_accepted):
        values[last - k], values[draws[k]] = values[draws[k]], values[last - k]
    return last - n_accepted


def shuffle(values: NDArray[np.float64], rng: np.random.Generator) -> None:
    """Do the same as `rng.shuffle(values)`, but several times as fast if the values do not fit into the cache.

    This is a Fisher-Yates shuffle from the end, and `values[: last + 1]` is still unshuffled. Random integers are drawn
    in batches. Each gives one swap, unless it is rejected as too large for an index. NumPy shuffles the rest once it
    fits into the cache.
    """
    last = len(values) - 1
    while last > VALUES_IN_CACHE:
        last = _continue_shuffle(values, last, rng.integers(2**32, size=VALUES_IN_CACHE, dtype=np.uint32))
    rng.shuffle(values[: last + 1])


def random_quadratic(
    n: int, dim: int, condition: float, heterogeneity: float, diagonal: bool, rng: np.random.Generator
) -> Quadratic:
    """Return quadratics whose eigenvalues are log-spaced from 1 to `condition` on every node.

    Each node has them in its own random order if `diagonal` is set, and otherwise in its own random orthonormal basis.
    `heterogeneity` is the standard deviation of the random centres.
    """
    if diagonal and dim > 1:
        return _random_diagonal_quadratic(n, np.geomspace(1.0, condition, dim), heterogeneity, rng)
    centre = rng.standard_normal((n, dim))
    centre *= heterogeneity
    if dim == 1:
        # A node has only one eigenvalue, so the log-spaced values are spread over the nodes instead.
        curvature_by_node = rng.permutation(np.geomspace(1.0, condition, n))
        return Quadratic(curvature_by_node[:, None], centre)
    eigenvalues = np.geomspace(1.0, condition, dim)
    return Quadratic(_in_random_bases(eigenvalues, n, rng), centre, mu_and_L=_mu_and_L_by_node(eigenvalues, n))


def _random_diagonal_quadratic(
    n: int, eigenvalues: NDArray[np.float64], heterogeneity: float, rng: np.random.Generator
) -> Quadratic:
    """Return quadratics with random centres, in which each node has the eigenvalues in its own random order."""
    # Both arrays are filled in place as the halves of one buffer, which `Quadratic` keeps instead of copying them.
    buffer = np.empty((2, n, len(eigenvalues)))
    diagonals, centre = buffer
    rng.standard_normal(out=centre)
    centre *= heterogeneity
    diagonals[:] = eigenvalues
    for row in diagonals:
        shuffle(row, rng)
    return Quadratic(diagonals, centre, mu_and_L=_mu_and_L_by_node(eigenvalues, n), backing_array=buffer)


def _mu_and_L_by_node(eigenvalues: NDArray[np.float64], n: int) -> NDArray[np.float64]:
    """Return `[n, 2]`, with the first and the last of these ascending eigenvalues in every row."""
    return np.repeat([[eigenvalues[0], eigenvalues[-1]]], n, axis=0)


def _in_random_bases(eigenvalues: NDArray[np.float64], n: int, rng: np.random.Generator) -> NDArray[np.float64]:
    """Return n symmetric matrices with these eigenvalues, each with its own random orthonormal eigenvectors."""
    dim = len(eigenvalues)
    basis = np.linalg.qr(rng.standard_normal((n, dim, dim)))[0]
    matrices = np.einsum("nik,k,njk->nij", basis, eigenvalues, basis)
    return (matrices + matrices.transpose(0, 2, 1)) / 2  # removes the asymmetry from rounding
