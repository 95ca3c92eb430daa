"""The linear flow between two events of a node: `v(t + s) = exp(A s) v(t)`.

A run needs `exp(A s)` millions of times, with another s each time. So it is written once as a sum of *modes*, constant
matrices with a scalar function of s each:

    exp(A s) = sum over the eigenvalues e of A:  exp(e s) (P_e + s N_e + ...)

Raw eigenvectors do not give these matrices, because DADAO's A has a double eigenvalue 0. Instead, A is balanced, close
eigenvalues are put into one cluster, and each cluster gets its spectral projector P. At the start of a run the modes
are compared with the matrix exponential by repeated squaring. If they are not accurate, as for a nearly defective A,
the run uses squaring.

Nothing corrects the error of a sum that the flow conserves, such as DADAO's `sum z = 0` or the mean of gossip. So
errors must not always have the same sign. The modes therefore have more digits than a double, and the sum is taken for
`exp(A s) - 1`, which is exactly 0 for what does not move.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import pairwise, permutations
from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from fedsim.api.pointers import address_of, function_at
from fedsim.system.kernels import addressable_kernel, inner_kernel

Matrix = NDArray[np.float64]
Complex = NDArray[np.complex128]
Precise = Any  # an array of `np.clongdouble`

SQUARING_ACCURACY = 1e-9
"""Modes that differ by more from the squared exponential are not used."""
_CHECKED_TIMES = (1e-6, 1e-2, 0.3, 1.0, 3.0, 10.0, 30.0)
_CLUSTER_TOLERANCES = (1e-12, 1e-10, 1e-8, 1e-6, 1e-4)
_TAYLOR_TERMS = 14
# Up to these relative sizes, the imaginary part of an eigenvalue and a power of a matrix count as rounding errors.
_NEGLIGIBLE_IMAGINARY_PART = 1e-14
_NEGLIGIBLE_POWER = 1e-13
_unsigned = np.uint64


@dataclass(frozen=True, eq=False)
class Flow:
    """`exp(A t)` of one generator A `[k, k]`.

    Attributes:
        is_still: whether A = 0, so that nothing flows.
        pattern: bool `[k, k]`, where `exp(A t)` can differ from 0: which variable depends on which.
        compiled: the numbers from which `write_flow` evaluates `exp(A t)`.
    """

    is_still: bool
    pattern: NDArray[np.bool_]
    compiled: CompiledFlow

    @staticmethod
    def of(generator: Matrix) -> Flow:
        """Return the flow of a generator."""
        return _flow_of(np.ascontiguousarray(generator, dtype=np.float64).tobytes(), len(generator))

    def at(self, t: float) -> Matrix:
        """Return `exp(A t)`, `[k, k]`, identical bit for bit to the matrix that compiled events use."""
        return _evaluate(self.compiled, t)


class CompiledFlow(NamedTuple):
    """A flow as flat arrays. `_write_flow` describes their contents.

    Attributes:
        address: address of `_write_flow`, by which other kernels call it.
        sizes: int64, k, the number of eigenvalues (0 for squaring), and the number of powers of t for each.
        numbers: float64, the eigenvalues and their modes, or the inputs and the working memory of squaring.
    """

    address: int
    sizes: NDArray[np.int64]
    numbers: NDArray[np.float64]


@lru_cache(maxsize=32)
def _flow_of(entries: bytes, k: int) -> Flow:
    """Choose how to compute `exp(A t)`: by modes if they are accurate, or else by squaring. A's bytes are the key."""
    from scipy.linalg import matrix_balance

    generator = np.frombuffer(entries).reshape(k, k)
    # An entry (i, j) can only differ from 0 if it is on the diagonal, or if nonzero entries of A lead from i to j.
    pattern = np.eye(k, dtype=bool) | (generator != 0.0)
    for _ in range(k):
        pattern = pattern @ pattern

    # `balanced = D^-1 A D` has rows and columns of similar sizes. The diagonal of D, `scale`, has powers of two.
    balanced, (scale, _) = matrix_balance(generator, permute=False, separate=True)
    balanced = np.ascontiguousarray(balanced)
    squaring = _packed([k, 0], [balanced, scale, np.zeros(3 * k * k)])
    if not generator.any():
        return Flow(is_still=True, pattern=pattern, compiled=squaring)

    # Try several tolerances for merging close eigenvalues.
    candidates = [_modes(balanced, scale, pattern, tolerance) for tolerance in _CLUSTER_TOLERANCES]
    errors = [math.inf if modes is None else _largest_error(modes, squaring, scale) for modes in candidates]
    best = candidates[int(np.argmin(errors))]
    if best is None or min(errors) > SQUARING_ACCURACY:
        best = squaring
    return Flow(is_still=False, pattern=pattern, compiled=best)


def _packed(sizes: list[int], arrays: list[Any]) -> CompiledFlow:
    numbers = np.concatenate([np.ravel(array) for array in arrays], dtype=np.float64)
    return CompiledFlow(address_of(_write_flow, _SIGNATURE), np.array(sizes, np.int64), numbers)


def _evaluate(flow: CompiledFlow, t: float) -> Matrix:
    k = int(flow.sizes[0])
    out = np.empty(k * k)
    _write_flow(flow.sizes, flow.numbers, t, out, 0)
    return out.reshape(k, k)


def _largest_error(flow: CompiledFlow, reference: CompiledFlow, scale: NDArray[np.float64]) -> float:
    """Return the largest error of the balanced `D^-1 exp(A t) D` at some times, relative if entries exceed 1."""
    balancing_factors = scale[None, :] / scale[:, None]
    worst = 0.0
    for t in _CHECKED_TIMES:
        exact = _evaluate(reference, t) * balancing_factors
        approximate = _evaluate(flow, t) * balancing_factors
        error = float(np.abs(approximate - exact).max() / max(1.0, np.abs(exact).max()))
        # `max` would ignore an error that is nan.
        worst = max(worst, error) if math.isfinite(error) else math.inf
    return worst


# Finding the modes


def _modes(
    balanced: Matrix, scale: NDArray[np.float64], pattern: NDArray[np.bool_], tolerance: float
) -> CompiledFlow | None:
    """Return `exp(A t)` as a sum of terms `exp(eigenvalue t) t^j M`, or None if the clusters cannot be separated.

    Eigenvalues within the relative `tolerance` form a cluster, and count as one, at its centre.
    """
    eigenvalues = np.linalg.eigvals(balanced).astype(np.complex128)
    spectral_radius = float(np.abs(eigenvalues).max())
    reach = tolerance * spectral_radius
    clusters = _clusters(eigenvalues, reach)
    try:
        spaces = _invariant_spaces(balanced, eigenvalues, clusters)
    except np.linalg.LinAlgError:
        return None

    centres, n_powers, modes = [], [], []
    for members, (basis, dual_basis, block) in zip(clusters, spaces, strict=True):
        centre = _without_rounding_errors(complex(np.mean(eigenvalues[members])), reach, spectral_radius)
        if centre.imag < 0.0:  # Its conjugate stands for both.
            continue
        if centre != 0j:
            # The block has just these eigenvalues, so its trace gives their mean with more digits. It stays real.
            mean = complex(np.trace(block) / len(block))
            centre = complex(mean.real, mean.imag if centre.imag else 0.0)
        terms = _terms(basis, dual_basis, block, centre, spectral_radius)
        centres.append((centre.real, centre.imag))
        n_powers.append(len(terms))
        for term in terms:
            # A complex term T and its conjugate add up to `2 Re(T) cos - 2 Im(T) sin`.
            modes += [term.real] if centre.imag == 0.0 else [2 * term.real, -2 * term.imag]

    # Undo the balancing, `D M D^-1`, and remove the rounding errors outside the pattern.
    factors = np.where(pattern, scale[:, None] / scale[None, :], 0.0)
    return _packed([len(balanced), len(centres), *n_powers], [centres, *(mode * factors for mode in modes)])


def _clusters(eigenvalues: Complex, reach: float) -> list[list[int]]:
    """Return the indices of each cluster. Every eigenvalue within the distance `reach` of a member belongs to it."""
    unassigned = set(range(len(eigenvalues)))
    clusters = []
    while unassigned:
        members = [unassigned.pop()]
        # The list grows during this loop, so neighbours of neighbours join, too.
        for member in members:
            near = [j for j in unassigned if abs(eigenvalues[j] - eigenvalues[member]) <= reach]
            members += near
            unassigned -= set(near)
        clusters.append(members)
    return clusters


def _without_rounding_errors(centre: complex, reach: float, spectral_radius: float) -> complex:
    """Make the centre of a cluster of eigenvalues exactly real or 0 if it nearly is."""
    # The conjugate of the centre is `2 |imag|` away. If both belong to one cluster, its true centre is real.
    if abs(centre.imag) <= reach / 2 or abs(centre.imag) <= _NEGLIGIBLE_IMAGINARY_PART * abs(centre):
        centre = complex(centre.real, 0.0)
    # Computed eigenvalues have errors of a few roundings of the largest one.
    return 0j if abs(centre) <= 16 * np.finfo(float).eps * spectral_radius else centre


def _invariant_spaces(
    matrix: Matrix, eigenvalues: Complex, clusters: list[list[int]]
) -> list[tuple[Precise, Precise, Precise]]:
    """Return `(basis, dual_basis, block)` for each cluster of eigenvalues of a matrix.

    The columns of `basis` span the cluster's invariant subspace, so that `matrix @ basis == basis @ block`, and
    `dual_basis @ basis` is the identity.
    """
    # Find each cluster's bases separately. Together, they are nearly inverse matrices `[k, k]`.
    pairs = [_bases_of_cluster(matrix, eigenvalues, members) for members in clusters]
    basis = np.hstack([columns for columns, _ in pairs]).astype(np.clongdouble)
    dual_basis = np.vstack([rows for _, rows in pairs]).astype(np.clongdouble)
    parts = [slice(begin, end) for begin, end in pairwise(np.cumsum([0, *map(len, clusters)]))]

    # Refine them in extended precision. They are close from the start, so two rounds are enough.
    precise_matrix = matrix.astype(np.clongdouble)
    identity = np.eye(len(matrix))
    with np.errstate(all="ignore"):
        for _ in range(2):
            # 1. Improve the inverse by Newton's iteration, whose steps square the error.
            for _ in range(2):
                dual_basis = dual_basis @ (2 * identity - basis @ dual_basis)
            # 2. Change the basis slightly, to remove the entries outside the blocks.
            correction = _decoupling_correction(dual_basis @ precise_matrix @ basis, parts)
            if correction is None:
                break  # Some numbers are not finite, and the comparison with squaring will reject the result.
            # The correction C is small, so I - C is almost the inverse of I + C: their product is I - C^2.
            basis = basis @ (identity + correction)
            dual_basis = (identity - correction) @ dual_basis
        blocks = dual_basis @ precise_matrix @ basis
    return [(basis[:, part], dual_basis[part], blocks[part, part]) for part in parts]


def _bases_of_cluster(matrix: Matrix, eigenvalues: Complex, members: list[int]) -> tuple[Any, Any]:
    """Return `basis [k, size]` and `dual_basis [size, k]`, whose product is the spectral projector of a cluster.

    Raises:
        LinAlgError: the cluster cannot be separated from the other eigenvalues.
    """
    from scipy.linalg import schur, solve_sylvester

    outside = np.delete(eigenvalues, members)
    inside = eigenvalues[members]

    def is_in_cluster(value: complex) -> bool:
        """Return whether the nearest of the known eigenvalues is in the cluster. `schur` rounds them differently."""
        return len(outside) == 0 or np.abs(inside - value).min() < np.abs(outside - value).min()

    # `matrix = vectors @ upper @ vectors^H` with `upper = [[P, Q], [0, R]]`, where P belongs to the cluster.
    upper, vectors, size = schur(matrix.astype(complex), output="complex", sort=is_in_cluster)  # pyright: ignore
    if size != len(members):
        raise np.linalg.LinAlgError("clusters overlap")
    # If X solves `P X - X R = Q`, then `[I | X] upper = P [I | X]`. So these rows span the left invariant subspace.
    p, q, r = upper[:size, :size], upper[:size, size:], upper[size:, size:]
    x = solve_sylvester(p, -r, q) if q.size else q
    return vectors[:, :size], np.hstack([np.eye(size), x]) @ vectors.conj().T


def _decoupling_correction(matrix: Any, clusters: list[slice]) -> Any:
    """Return C such that `(I - C) @ matrix @ (I + C)` has no blocks between different clusters, to first order.

    Return None if a block is not finite, because the solver would raise an error.
    """
    from scipy.linalg import solve_sylvester

    correction = np.zeros(matrix.shape, np.clongdouble)
    for a, b in permutations(clusters, 2):
        # With M = matrix, the block C_ab solves M_aa C_ab - C_ab M_bb = -M_ab.
        coefficients = matrix[a, a], -matrix[b, b], -matrix[a, b]
        in_double_precision = [np.asarray(block, np.complex128) for block in coefficients]
        if not all(np.isfinite(block).all() for block in in_double_precision):
            return None
        correction[a, b] = solve_sylvester(*in_double_precision)
    return correction


def _terms(
    basis: Precise, dual_basis: Precise, block: Precise, centre: complex, spectral_radius: float
) -> list[Precise]:
    """Return the matrices `basis @ (block - centre)^j @ dual_basis / j!`, which multiply `exp(centre t) t^j`."""
    identity = np.eye(len(block))
    terms = [basis @ dual_basis]
    power_over_factorial = identity
    nonzero_radius = max(spectral_radius, np.finfo(float).tiny)
    for j in range(1, len(block)):
        power_over_factorial = power_over_factorial @ (block - centre * identity) / j
        # Once a power is as small as a rounding error, it and all higher powers count as 0.
        if np.abs(power_over_factorial).max() <= _NEGLIGIBLE_POWER * nonzero_radius**j:
            break
        terms.append(basis @ power_over_factorial @ dual_basis)
    return terms


# Compiled evaluation

# Functions that allocate nothing are compiled without numba's reference counting, which would cost more than the sums
# that they compute. Places in arrays are unsigned: the compiler then knows that none is negative, and vectorises loops.
lean: Any = partial(inner_kernel, _nrt=False, error_model="numpy")

_vector = types.Array(types.float64, 1, "C")
_counts = types.Array(types.int64, 1, "C")
_SIGNATURE = types.void(_counts, _vector, types.float64, _vector, types.int64)
_flow_at = function_at(_SIGNATURE)


@lean
def write_flow(flow, t, out, at):  # pragma: no cover - compiled
    """Write `exp(A t)` row by row into `out[at : at + k * k]`. `flow` is a `CompiledFlow`."""
    _flow_at(flow.address)(flow.sizes, flow.numbers, t, out, at)


@addressable_kernel(_nrt=False, error_model="numpy")
def _write_flow(sizes, numbers, t, out, at):  # pragma: no cover - compiled
    """Write the matrix `exp(A t)` row by row into `out[at : at + k * k]`.

        exp(A t) = I + sum over the eigenvalues e of A, and over j = 0, 1, ...:  c_j M_j
        c_0 = exp(e t) - 1
        c_j = exp(e t) t^j    for j >= 1

    The M_j are constant real matrices (modes). Subtracting 1 in c_0 avoids rounding errors in what does not change. A
    pair of conjugate eigenvalues is listed once, and has two modes for each j: one for Re c_j and one for Im c_j.

    Args:
        sizes: `[k | number of eigenvalues | number of powers j for each eigenvalue]`.
        numbers: `[real and imaginary part of each eigenvalue | all modes]`. If no eigenvalues are listed, it is the
            input of `_write_by_squaring` instead.
    """
    k, n_eigenvalues = sizes[0], sizes[1]
    n_entries = k * k
    if n_eigenvalues == 0:
        _write_by_squaring(numbers, k, t, out, at)
        return
    for i in range(n_entries):
        out[_unsigned(at) + _unsigned(i)] = 0.0
    mode_at = 2 * n_eigenvalues  # The modes follow the eigenvalues in `numbers`, in the order in which they are used.
    for index in range(n_eigenvalues):
        re_e = numbers[2 * index]
        im_e = numbers[2 * index + 1]
        # 1. Compute c_0 = magnitude (cos a + i sin a) - 1, with magnitude = exp(re_e t) and the angle a = im_e t.
        # The coefficient c_j of the current j is always in `c_if_real` if e is real, and else in `re_c` and `im_c`.
        c_if_real = math.expm1(re_e * t) if re_e != 0.0 else 0.0  # magnitude - 1
        magnitude = 1.0 + c_if_real
        # Half angles avoid the cancellation in cos a - 1:
        #     cos a = 1 - 2 sin_half^2 = cos_half^2 - sin_half^2
        #     sin a = 2 sin_half cos_half
        half_angle = im_e * t / 2.0
        if half_angle != 0.0:
            sin_half = math.sin(half_angle)
            cos_half = math.cos(half_angle)
        else:
            sin_half, cos_half = 0.0, 1.0
        re_c = c_if_real - 2.0 * sin_half * sin_half * magnitude  # (magnitude - 1) + magnitude (cos a - 1)
        im_c = 2.0 * sin_half * cos_half * magnitude  # magnitude sin a
        for _j in range(sizes[2 + index]):  # the powers j of this eigenvalue
            # 2. out += c_j M_j. Each call adds a coefficient times one mode, which has `n_entries` numbers.
            if im_e == 0.0:
                add_scaled(out, at, c_if_real, numbers, mode_at, n_entries)
                mode_at += n_entries
            else:
                add_scaled(out, at, re_c, numbers, mode_at, n_entries)
                add_scaled(out, at, im_c, numbers, mode_at + n_entries, n_entries)
                mode_at += 2 * n_entries
            # 3. For the next j, compute c_j = magnitude (cos a + i sin a), with magnitude = exp(re_e t) t^j.
            magnitude *= t
            c_if_real = magnitude
            re_c = magnitude * (cos_half * cos_half - sin_half * sin_half)  # magnitude cos a
            im_c = im_c * t  # magnitude sin a
    for i in range(k):
        out[_unsigned(at) + _unsigned(i * k + i)] += 1.0  # the I of the formula


@lean
def add_scaled(out, at, factor, values, start, size):  # pragma: no cover - compiled
    """Compute `out[at : at + size] += factor * values[start : start + size]`."""
    for i in range(size):
        out[_unsigned(at) + _unsigned(i)] += factor * values[_unsigned(start) + _unsigned(i)]


@lean
def _write_by_squaring(numbers, k, t, out, at):  # pragma: no cover - compiled
    """Write `exp(A t)` to `out[at:]` by scaling and squaring.

    The code uses the balanced matrix B = D^-1 A D, where the diagonal matrix D gives rows and columns similar sizes.
    For a small step X = B t / 2^doublings, it computes F = exp(X) - I, because `exp(X)` itself would lose digits.

    `numbers` is `[B | diagonal of D | X | F | P]`, where P holds a matrix product. X, F and P are working memory. Each
    name that ends in `_at` is an offset in this array.
    """
    b_at = np.int64(0)  # For a plain 0, which has another type, numba would compile the helpers again.
    d_at = b_at + k * k
    x_at = d_at + k
    f_at = x_at + k * k
    p_at = x_at + 2 * k * k
    # 1. Choose the step X from the norm of B t, which is its largest sum of absolute values in a row.
    norm = 0.0
    for i in range(k):
        row_sum = 0.0
        for j in range(k):
            row_sum += abs(numbers[b_at + i * k + j] * t)
        norm = max(norm, row_sum)
    # The step is halved until its norm is at most 1/2, where the series converges quickly.
    if norm > 0.0:
        doublings = max(0, math.ceil(math.log2(2.0 * norm)))
    else:
        doublings = 0
    # `_combine(numbers, k, z_at, p, u_at, q, w_at)` computes Z = p U + q W. To scale a single matrix, q is 0.
    _combine(numbers, k, x_at, t / 2.0**doublings, b_at, 0.0, b_at)  # X = (t / 2^doublings) B + 0 B
    # 2. Sum the Taylor series F = X + X^2/2! + X^3/3! + ... from its last term to its first (Horner's scheme).
    # With three terms, F would be X/3, then (X F + X)/2, and then (X F + X)/1.
    _combine(numbers, k, f_at, 1.0 / _TAYLOR_TERMS, x_at, 0.0, x_at)  # F = X / _TAYLOR_TERMS + 0 X
    for term in range(_TAYLOR_TERMS - 1, 0, -1):
        _multiply_matrices(numbers, k, x_at, f_at, p_at)  # P = X F
        _combine(numbers, k, f_at, 1.0 / term, p_at, 1.0 / term, x_at)  # F = P / term + X / term
    # 3. Double the step until it is B t.
    for _ in range(doublings):
        _multiply_matrices(numbers, k, f_at, f_at, p_at)  # P = F F
        _combine(numbers, k, f_at, 2.0, f_at, 1.0, p_at)  # F = 2 F + P, which is (I + F)^2 - I
    # 4. Undo the balancing: exp(A t) = I + D F D^-1.
    for i in range(k):
        for j in range(k):
            factor = numbers[d_at + i] / numbers[d_at + j]
            out[at + i * k + j] = (1.0 if i == j else 0.0) + numbers[f_at + i * k + j] * factor


@lean
def _combine(numbers, k, out_at, p, a_at, q, b_at):  # pragma: no cover - compiled
    """Compute `out = p a + q b` for matrices `[k, k]` at the offsets `out_at`, `a_at` and `b_at` of `numbers`."""
    for i in range(k * k):
        numbers[out_at + i] = p * numbers[a_at + i] + q * numbers[b_at + i]


@lean
def _multiply_matrices(numbers, k, left_at, right_at, product_at):  # pragma: no cover - compiled
    """Multiply two matrices `[k, k]`, which lie row by row in the flat array `numbers`.

    The factors start at the offsets `left_at` and `right_at`. The product is written at the offset `product_at`.
    """
    for i in range(k):
        for j in range(k):
            total = 0.0
            for l in range(k):
                total += numbers[left_at + i * k + l] * numbers[right_at + l * k + j]
            numbers[product_at + i * k + j] = total
