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
from functools import cached_property, lru_cache, partial
from itertools import pairwise, permutations
from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from fedsim.api.pointers import address_of, function_at
from fedsim.system.kernels import addressable_kernel, inner_kernel

Matrix = NDArray[np.float64]
# A basis, its dual basis, and a matrix in that basis. All three are arrays of `np.clongdouble`.
Space = tuple[Any, Any, Any]

SQUARING_ACCURACY = 1e-9
"""Modes that differ by more from the squared exponential are not used."""
_CHECKED_TIMES = (1e-6, 1e-2, 0.3, 1.0, 3.0, 10.0, 30.0)
_CLUSTER_TOLERANCES = (1e-12, 1e-10, 1e-8, 1e-6, 1e-4)
_TAYLOR_TERMS = 14
# Up to these relative sizes, the imaginary part of an eigenvalue and a power of a matrix count as rounding errors.
_NEGLIGIBLE_IMAGINARY_PART = 1e-14
_NEGLIGIBLE_POWER = 1e-13
_unsigned = np.uint64


class FlowTable(NamedTuple):
    """The numbers from which `exp(A t)` is computed.

    Attributes:
        eigenvalue_parts: float64 `[groups, 2]`, real and imaginary part of an eigenvalue (imaginary part >= 0).
        n_powers: int64 `[groups]`, how many powers of t multiply its exponential.
        modes: float64 `[modes * k * k]`, per group and power one matrix, or two (cosine, sine) where the
            imaginary part is positive; empty: `exp(A t)` is found by squaring.
        balanced: float64 `[k, k]`, `D^-1 A D`; zero where nothing flows.
        scale: float64 `[k]`, the diagonal of D (powers of two).
    """

    eigenvalue_parts: Matrix
    n_powers: NDArray[np.int64]
    modes: NDArray[np.float64]
    balanced: Matrix
    scale: NDArray[np.float64]

    def pack(self) -> CompiledFlow:
        """Flatten this table for `exp(A t)` into an array of integers and one of floats, for compiled code.

        The floats depend on how `exp(A t)` is computed. If the table lists eigenvalues, it is a sum over them. If the
        table lists none, repeated squaring is used.
        """
        k = len(self.scale)  # A is `[k, k]`.
        n_powers_by_eigenvalue = self.n_powers
        n_eigenvalues = len(n_powers_by_eigenvalue)
        uses_modes = n_eigenvalues > 0
        if uses_modes:
            # A sum of constant matrices (modes), each times `exp(eigenvalue t) t^j`. Floats: `[eigenvalues | modes]`.
            floats = self.eigenvalue_parts.ravel(), self.modes
        else:
            # Repeated squaring of A, rescaled by a diagonal D. Floats: `[D^-1 A D | diagonal of D | working memory]`.
            working_memory = np.zeros(3 * k * k)
            floats = self.balanced.ravel(), self.scale, working_memory
        integers = np.array([k, n_eigenvalues, *n_powers_by_eigenvalue], np.int64)
        return CompiledFlow(address_of(_write_flow, _SIGNATURE), integers, np.concatenate(floats))


class CompiledFlow(NamedTuple):
    """A `FlowTable` for `write_flow`.

    Attributes:
        address: address of the compiled function, which is the same for all tables.
        sizes: int64 `[2 + groups]`, k, the number of groups, and `n_powers`.
        numbers: float64, all other numbers.
    """

    address: int
    sizes: NDArray[np.int64]
    numbers: NDArray[np.float64]


@dataclass(frozen=True, eq=False)
class Flow:
    """`exp(A t)` of one generator A `[k, k]`.

    Attributes:
        generator: A.
        is_still: whether A = 0, so that nothing flows.
        table: the numbers from which compiled code evaluates `exp(A t)`.
        pattern: bool `[k, k]`, where `exp(A t)` can differ from 0: which variable depends on which.
    """

    generator: Matrix
    is_still: bool
    pattern: NDArray[np.bool_]
    table: FlowTable

    @classmethod
    def of(cls, generator: Matrix) -> Flow:
        """Return the flow of a generator. The docstring of the module explains how its modes are found."""
        return cls._of_bytes(np.ascontiguousarray(generator, dtype=np.float64).tobytes(), len(generator))

    @classmethod
    @lru_cache(maxsize=32)
    def _of_bytes(cls, entries: bytes, k: int) -> Flow:
        """Prepare the fast evaluation of `exp(A t)` for the matrix A `[k, k]`, the generator of the flow.

        A is given as bytes, to be a cache key.
        """
        from scipy.linalg import matrix_balance

        matrix = np.frombuffer(entries).reshape(k, k)
        balanced, (scale, _) = matrix_balance(matrix, permute=False, separate=True)
        pattern = _nonzero_pattern(matrix)
        # Repeated squaring always works. A sum over the eigenvalues is faster, and is chosen if it is accurate.
        squaring_table = _table_for_squaring(np.ascontiguousarray(balanced), np.ascontiguousarray(scale))
        is_still = not matrix.any()
        # If A is 0, nothing changes between events, so a faster method is not needed.
        table = squaring_table if is_still else _best_table(squaring_table, pattern)
        return cls(matrix, is_still, pattern, table)

    def at(self, t: float) -> Matrix:
        """Return `exp(A t)`, `[k, k]`, identical bit for bit to the matrix that compiled events use."""
        return _evaluate(self.compiled, t)

    @cached_property
    def compiled(self) -> CompiledFlow:
        """The table for compiled code."""
        return self.table.pack()


def _best_table(squaring_table: FlowTable, pattern: NDArray[np.bool_]) -> FlowTable:
    """Choose how to compute `exp(A t)`: as a fast sum over A's eigenvalues if that is accurate, or else by squaring.

    Sums are tried for several tolerances of merging close eigenvalues. Each is compared with `squaring_table`, which
    uses repeated squaring. `pattern` marks the entries of `exp(A t)` that can differ from 0.
    """
    candidates = [_table_of_modes(squaring_table, pattern, tolerance) for tolerance in _CLUSTER_TOLERANCES]
    errors = [math.inf if table is None else _largest_error(table, squaring_table) for table in candidates]
    best = candidates[int(np.argmin(errors))]
    if best is None or min(errors) > SQUARING_ACCURACY:
        return squaring_table
    return best


def _evaluate(flow: CompiledFlow, t: float) -> Matrix:
    """Return the matrix `exp(A t)`, `[k, k]`, from the packed integers (`sizes`) and floats (`numbers`) of A."""
    k = int(flow.sizes[0])
    out = np.empty(k * k)
    offset_in_out = 0
    _write_flow(flow.sizes, flow.numbers, t, out, offset_in_out)
    return out.reshape(k, k)


def _largest_error(table: FlowTable, reference: FlowTable) -> float:
    """Return the largest error of `exp(A t)` from `table`, compared with `reference`, over some test times t.

    The error is relative if entries exceed 1. Both matrices are first balanced: rescaled as `D^-1 exp(A t) D`, with the
    diagonal D = `reference.scale` that gives the rows and columns of A similar sizes.
    """
    worst = 0.0
    balancing_factors = reference.scale[None, :] / reference.scale[:, None]  # scale[j] / scale[i] for entry (i, j)
    packed_table = table.pack()
    packed_reference = reference.pack()
    for t in _CHECKED_TIMES:
        exact = _evaluate(packed_reference, t) * balancing_factors
        approximate = _evaluate(packed_table, t) * balancing_factors
        error = float(np.abs(approximate - exact).max() / max(1.0, np.abs(exact).max()))
        # `max` would ignore an error that is nan.
        worst = max(worst, error) if math.isfinite(error) else math.inf
    return worst


def _table_for_squaring(balanced: Matrix, scale: NDArray[np.float64]) -> FlowTable:
    """Return a table without modes, for which `exp(A t)` is computed by repeated squaring."""
    return FlowTable(
        eigenvalue_parts=np.zeros((0, 2)),
        n_powers=np.zeros(0, np.int64),
        modes=np.zeros(0),
        balanced=balanced,
        scale=scale,
    )


def _nonzero_pattern(generator: Matrix) -> NDArray[np.bool_]:
    """Return a mask `[k, k]` of the entries at which some power of A, and hence `exp(A t)`, can differ from 0.

    These are the diagonal, and each (i, j) for which nonzero entries of A form a path from i to j.
    """
    reached = np.eye(len(generator), dtype=bool) | (generator != 0.0)
    for _ in range(len(generator)):
        reached_by_two_paths = (reached.astype(int) @ reached.astype(int)) > 0  # from i to some l, and from l to j
        reached = reached | reached_by_two_paths
    return reached


def _table_of_modes(table: FlowTable, pattern: NDArray[np.bool_], tolerance: float) -> FlowTable | None:
    """Return a copy of `table` that computes `exp(A t)` as a sum of terms `exp(eigenvalue t) t^j M`.

    Close eigenvalues form a cluster, and count as one. The result is None if the clusters cannot be separated.

    The constant matrices M (modes) are listed by eigenvalue, and then by the power j. A real eigenvalue has one mode
    for each power. A pair of conjugate eigenvalues is listed once, and has two: one for the cosine, one for the sine.

    Args:
        table: supplies the rescaled matrix `D^-1 A D` (`balanced`) and the diagonal of D (`scale`).
        pattern: marks the entries of `exp(A t)` that can differ from 0.
        tolerance: the distance within a cluster, relative to the largest eigenvalue.
    """
    eigenvalues = np.linalg.eigvals(table.balanced).astype(np.complex128)
    terms_by_eigenvalue = _terms_by_eigenvalue(table.balanced, eigenvalues, tolerance)
    if terms_by_eigenvalue is None:
        return None

    eigenvalue_parts = []
    n_powers = []
    modes = []
    for eigenvalue, term_by_power in terms_by_eigenvalue:
        eigenvalue_parts.append((eigenvalue.real, eigenvalue.imag))
        n_powers.append(len(term_by_power))
        modes += [_undo_rescaling(mode, table.scale, pattern) for mode in _real_modes(term_by_power, eigenvalue)]
    return table._replace(
        eigenvalue_parts=np.array(eigenvalue_parts, dtype=np.float64).reshape(-1, 2),
        n_powers=np.array(n_powers, dtype=np.int64),
        modes=np.array(modes, dtype=np.float64).ravel(),
    )


def _undo_rescaling(matrix: Any, scale: NDArray[np.float64], pattern: NDArray[np.bool_]) -> Any:
    """Return `D @ matrix @ D^-1` for `D = diag(scale)`, with zeros outside the mask `pattern`."""
    factors = scale[:, None] / scale[None, :]  # Entry (i, j) is multiplied by scale[i] / scale[j].
    return matrix * np.where(pattern, factors, 0.0)


def _terms_by_eigenvalue(
    matrix: Matrix, eigenvalues: NDArray[np.complex128], tolerance: float
) -> list[tuple[complex, list[Any]]] | None:
    """Return pairs `(e, terms)` of an eigenvalue and its matrices in the sum for `exp(matrix t)`.

    `terms[j]` multiplies `exp(e t) t^j`. Of two conjugate eigenvalues, only the one above the real axis is listed.

    Eigenvalues within the relative `tolerance` form a cluster, and count as one, at its centre. The result is None if
    the invariant subspaces of the clusters cannot be separated.
    """
    clusters = _clusters(eigenvalues, tolerance)
    estimated_centres = [centre for centre, _ in clusters]
    indices_by_cluster = [indices for _, indices in clusters]
    try:
        spaces = _invariant_spaces(matrix, eigenvalues, indices_by_cluster)
    except np.linalg.LinAlgError:
        return None

    result = []
    # `basis` spans a cluster's subspace, `dual_basis` is its left inverse, and `block` is `matrix` on that subspace.
    for estimate, (basis, dual_basis, block) in zip(estimated_centres, spaces, strict=True):
        if estimate.imag < 0.0:  # The conjugate eigenvalue stands for both.
            continue
        centre = _refined_centre(estimate, block)
        terms = _terms(basis, dual_basis, block, centre, spectral_radius=float(np.abs(eigenvalues).max()))
        result.append((centre, terms))
    return result


def _refined_centre(estimate: complex, block: Any) -> complex:
    """Return the mean of a group of close eigenvalues, more accurately than the rough mean `estimate`.

    `block` is a small square matrix with just these eigenvalues, so its trace is their sum. If `estimate` is exactly 0
    or exactly real, so is the result.
    """
    if estimate == 0j:
        return 0j  # without a negative zero
    mean = complex(np.trace(block) / len(block))
    return complex(mean.real, mean.imag if estimate.imag else 0.0)


def _real_modes(terms: list[Any], eigenvalue: complex) -> list[Any]:
    """Return real matrices that replace the complex `terms` of an eigenvalue.

    A real eigenvalue gets one matrix per term. A complex one also stands for its conjugate, and gets two per term: the
    coefficients of the cosine and of the sine of `eigenvalue.imag * t`.
    """
    if eigenvalue.imag == 0.0:
        return [term.real for term in terms]
    modes = []
    for term in terms:
        # A term T and its conjugate add up to 2 Re(T) cos - 2 Im(T) sin.
        modes += [2 * term.real, -2 * term.imag]
    return modes


def _clusters(eigenvalues: NDArray[np.complex128], tolerance: float) -> list[tuple[complex, list[int]]]:
    """Group the eigenvalues that are closer than a relative tolerance. Return each group's centre and indices."""
    largest = float(np.abs(eigenvalues).max())
    reach = tolerance * largest
    unassigned = set(range(len(eigenvalues)))
    clusters = []
    while unassigned:
        members = _pop_cluster(unassigned, eigenvalues, reach)
        mean = complex(np.mean(eigenvalues[members]))
        clusters.append((_without_rounding_errors(mean, reach, largest), members))
    return clusters


def _pop_cluster(unassigned: set[int], eigenvalues: NDArray[np.complex128], reach: float) -> list[int]:
    """Remove one cluster from the set `unassigned` of indices into `eigenvalues`, and return its indices.

    The cluster starts with any one eigenvalue. Every eigenvalue within the distance `reach` of a member joins it.
    """
    members = [unassigned.pop()]
    # The list grows during this loop, so neighbours of neighbours join, too.
    for member in members:
        near = [j for j in unassigned if abs(eigenvalues[j] - eigenvalues[member]) <= reach]
        members += near
        unassigned -= set(near)
    return members


def _without_rounding_errors(centre: complex, reach: float, largest: float) -> complex:
    """Make the centre of a cluster of eigenvalues exactly real or 0 if it nearly is.

    Eigenvalues within the distance `reach` belong to one cluster. `largest` is the largest absolute eigenvalue.
    """
    # The conjugate of the centre is `2 |imag|` away. If both belong to one cluster, its true centre is real.
    is_conjugate_within_reach = abs(centre.imag) <= reach / 2
    is_imaginary_part_rounding = abs(centre.imag) <= _NEGLIGIBLE_IMAGINARY_PART * abs(centre)
    if is_conjugate_within_reach or is_imaginary_part_rounding:
        centre = complex(centre.real, 0.0)
    # Computed eigenvalues have errors of a few roundings of the largest one.
    is_nearly_zero = abs(centre) <= 16 * np.finfo(float).eps * largest
    return 0j if is_nearly_zero else centre


def _invariant_spaces(matrix: Matrix, eigenvalues: NDArray[np.complex128], clusters: list[list[int]]) -> list[Space]:
    """Return `(basis, dual_basis, block)` for each cluster of eigenvalues of a matrix.

    A cluster is a list of indices into `eigenvalues`. The columns of `basis` span its invariant subspace, so that
    `matrix @ basis == basis @ block`, and `dual_basis @ basis` is the identity. Each cluster's bases are found
    separately. Then all of them are refined together in extended precision.
    """
    pairs = [_bases_of_cluster(matrix, eigenvalues, members) for members in clusters]
    rough_basis = np.hstack([basis for basis, _ in pairs])  # `[k, k]`, with a range of columns for each cluster
    rough_dual_basis = np.vstack([dual_basis for _, dual_basis in pairs])  # `[k, k]`, with the same ranges of rows
    cluster_bounds = np.cumsum([0, *map(len, clusters)])
    cluster_slices = [slice(begin, end) for begin, end in pairwise(cluster_bounds)]
    with np.errstate(all="ignore"):
        full_basis, full_dual_basis, block_diagonal = _refined(matrix, rough_basis, rough_dual_basis, cluster_slices)
    return [(full_basis[:, part], full_dual_basis[part], block_diagonal[part, part]) for part in cluster_slices]


def _bases_of_cluster(matrix: Matrix, eigenvalues: NDArray[np.complex128], members: list[int]) -> tuple[Any, Any]:
    """Return `basis [k, size]` and `dual_basis [size, k]` for the cluster `eigenvalues[members]` of a matrix `[k, k]`.

    `basis` spans the cluster's invariant subspace, and `basis @ dual_basis` is the spectral projector onto it.

    Raises:
        LinAlgError: the cluster cannot be separated from the other eigenvalues.
    """
    from scipy.linalg import schur

    outside = np.delete(eigenvalues, members)
    inside = eigenvalues[members]

    def is_in_cluster(value: complex) -> bool:
        """Return whether the nearest of the known eigenvalues is in the cluster. `schur` rounds them differently."""
        return len(outside) == 0 or np.abs(inside - value).min() < np.abs(outside - value).min()

    # `matrix = schur_vectors @ upper @ schur_vectors^H`, where the block `upper[:size, :size]` belongs to the cluster.
    upper, schur_vectors, size = schur(matrix.astype(complex), output="complex", sort=is_in_cluster)  # pyright: ignore
    if size != len(members):
        raise np.linalg.LinAlgError("clusters overlap")
    basis = schur_vectors[:, :size]
    dual_basis = _dual_basis_of_first_block(upper, size) @ schur_vectors.conj().T
    return basis, dual_basis


def _dual_basis_of_first_block(upper: Any, size: int) -> Any:
    """Return the rows `[I | X]`, `[size, k]`, that span the left invariant subspace of the block `upper[:size, :size]`.

    For the triangular matrix `upper = [[P, Q], [0, R]]`, X solves `P X - X R = Q`. Then `[I | X] upper = P [I | X]`.
    """
    from scipy.linalg import solve_sylvester

    p, q, r = upper[:size, :size], upper[:size, size:], upper[size:, size:]
    if 0 < size < len(upper):
        x = solve_sylvester(p, -r, q)
    else:
        x = q  # Q is empty, so there is nothing to solve.
    return np.hstack([np.eye(size), x])


def _refined(balanced: Matrix, basis: Any, dual_basis: Any, clusters: list[slice]) -> Space:
    """Refine a change of basis in extended precision. Return `(basis, dual_basis, dual_basis @ balanced @ basis)`.

    All matrices are `[k, k]`. The refinement alternates between two aims:

    1. `dual_basis` is the inverse of `basis`.
    2. The product is block diagonal, with a block for each of the `clusters` of eigenvalues.

    Both nearly hold from the start, so two rounds are enough.
    """
    matrix = balanced.astype(np.clongdouble)
    identity = np.eye(len(balanced))
    basis = basis.astype(np.clongdouble)
    dual_basis = dual_basis.astype(np.clongdouble)
    for _ in range(2):
        # 1. Improve the inverse.
        dual_basis = _refined_inverse(basis, rough_inverse=dual_basis)
        # 2. Change the basis slightly, to remove the entries outside the blocks.
        transformed = dual_basis @ matrix @ basis
        correction = _decoupling_correction(transformed, clusters)
        if correction is None:
            # Some numbers are not finite. The test of accuracy in `_best_table` rejects this result.
            return basis, dual_basis, transformed
        # The correction C is small, so I - C is almost the inverse of I + C: their product is I - C^2.
        basis = basis @ (identity + correction)
        dual_basis = (identity - correction) @ dual_basis
    return basis, dual_basis, dual_basis @ matrix @ basis


def _refined_inverse(matrix: Any, rough_inverse: Any) -> Any:
    """Improve an approximate inverse X of a matrix M by two steps of Newton's iteration, `X <- X (2 I - M X)`.

    Each step squares the error `I - M X`.
    """
    identity = np.eye(len(matrix))
    inverse = rough_inverse
    for _ in range(2):
        inverse = inverse @ (2 * identity - matrix @ inverse)
    return inverse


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


def _terms(basis: Any, dual_basis: Any, block: Any, centre: complex, spectral_radius: float) -> list[Any]:
    """Return the matrices that multiply `exp(centre t) t^j` in `exp(A t)`, for j = 0, 1, ...

    Matrix j is `basis @ (block - centre)^j @ dual_basis / j!`.

    Args:
        basis: `[k, size]`, spans the invariant subspace of a cluster of close eigenvalues of A.
        dual_basis: `[size, k]`, a left inverse of `basis`.
        block: `[size, size]`, `dual_basis @ A @ basis`.
        centre: the mean of the cluster's eigenvalues.
        spectral_radius: the largest absolute eigenvalue of A.
    """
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


# Functions that allocate nothing are compiled without numba's reference counting, which would cost more than the sums
# that they compute. Places in arrays are unsigned: the compiler then knows that none is negative, and vectorises loops.
lean: Any = partial(inner_kernel, _nrt=False, error_model="numpy")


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


_vector = types.Array(types.float64, 1, "C")
_counts = types.Array(types.int64, 1, "C")
_SIGNATURE = types.void(_counts, _vector, types.float64, _vector, types.int64)
_flow_at = function_at(_SIGNATURE)


@lean
def write_flow(flow, t, out, at):  # pragma: no cover - compiled
    """Write `exp(A t)` row by row into `out[at : at + k * k]`. `flow` is a `CompiledFlow`."""
    _flow_at(flow.address)(flow.sizes, flow.numbers, t, out, at)
