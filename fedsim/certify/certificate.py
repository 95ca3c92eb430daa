"""Search for the fastest convergence rate with a proof, and verification of this proof."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from fractions import Fraction
from typing import ClassVar, Protocol, Self

import numpy as np
from numpy.typing import NDArray

from fedsim.certify.exact import exactly, positive_definite, zeros
from fedsim.certify.inequalities import Multiplier
from fedsim.certify.semidefinite import Solver

DIGITS = 4  # number of digits of a speed
SLOWEST = Fraction(1, 10**6)  # smallest speed for which a proof is searched


class Inequalities(Protocol):
    """The inequalities of a proof: matrices that must be positive definite for some multipliers."""

    limit: ClassVar[float]  # upper limit of speeds

    @property
    def sizes(self) -> tuple[int, ...]:
        """Sizes of the matrices."""
        ...

    def multipliers(self, speed: Fraction | float) -> Iterator[Multiplier]:
        """Yield the multipliers for a given speed, with their terms in the matrices."""
        ...

    def in_floats(self) -> Self:
        """Return the same inequalities in floating point."""
        ...


def fastest(inequalities: Inequalities, above: Fraction = SLOWEST, digits: int = DIGITS) -> Fraction | None:
    """Return the largest speed of convergence that has a proof, or None if no speed of at least `above` has one.

    The speed is the relative decrease of the error, per round or per unit of time.

    Args:
        inequalities: the inequalities of the proof.
        above: smallest speed of interest.
        digits: number of digits of the result.
    """
    slowest_first = _solutions_by_bisection(inequalities, above, digits)
    # The solver works with floats, so its solution only counts after an exact check.
    for speed, solution in reversed(slowest_first):
        if proves(inequalities, speed, solution):
            return speed
    return None


def _solutions_by_bisection(
    inequalities: Inequalities, min_speed: Fraction, digits: int
) -> list[tuple[Fraction, NDArray[np.float64]]]:
    """Search for the largest speed of convergence at which the inequalities have a solution in floats.

    The search bisects the logarithm of the speed, between `min_speed` and `inequalities.limit`. Return a pair
    `(speed, theta)` for each speed that had a solution theta, slowest first.
    """
    float_inequalities = inequalities.in_floats()
    solver = Solver()
    theta = _solution_at(min_speed, float_inequalities, solver)
    if theta is None:
        return []
    solutions = [(min_speed, theta)]
    log_provable = math.log(min_speed)
    log_unprovable = math.log(inequalities.limit)
    while log_unprovable - log_provable > 10.0**-digits:
        log_middle = (log_provable + log_unprovable) / 2
        speed = _rounded_down(math.exp(log_middle), digits)
        theta = _solution_at(speed, float_inequalities, solver)
        if theta is None:
            log_unprovable = log_middle
        else:
            log_provable = log_middle
            solutions.append((speed, theta))
    return solutions


def _solution_at(speed: Fraction, float_inequalities: Inequalities, solver: Solver) -> NDArray[np.float64] | None:
    """Return coefficients theta of the multipliers that prove this speed in floats, or None if none are found."""
    try:
        with np.errstate(over="raise"):
            matrix_blocks = _blocks(float_inequalities, float(speed))
    except FloatingPointError:  # for example, if a step size is 1e300
        return None
    return solver.solve(matrix_blocks)


def _rounded_down(speed: float, digits: int) -> Fraction:
    """Return a speed, rounded down to this number of significant digits: 0.01239 with 3 digits gives 0.0123."""
    exponent_of_first_digit = math.floor(math.log10(speed))
    unit_of_last_digit = Fraction(10) ** (exponent_of_first_digit - digits + 1)
    return math.floor(Fraction(speed) / unit_of_last_digit) * unit_of_last_digit


def _blocks(inequalities: Inequalities, speed: float) -> list[NDArray[np.float64]]:
    """Return the constraints that the solver must satisfy to prove this speed of convergence.

    The solver searches for a vector theta of unknown numbers. Each constraint is a block `[unknowns, m, m]`, which
    demands that the matrix `sum_k theta[k] block[k]` is positive definite.
    """
    multipliers = list(inequalities.multipliers(speed))
    n_unknowns = sum(len(multiplier.basis) for multiplier in multipliers)
    return _inequality_blocks(multipliers, inequalities.sizes, n_unknowns) + _cone_blocks(multipliers, n_unknowns)


def _inequality_blocks(
    multipliers: list[Multiplier], sizes: tuple[int, ...], n_unknowns: int
) -> list[NDArray[np.float64]]:
    """Return a block `[unknowns, size, size]` for each inequality. `block[k]` is the term that `theta[k]` multiplies.

    Each unknown `theta[k]` is the coefficient of one basis matrix of one multiplier.
    """
    blocks = [np.zeros((n_unknowns, size, size)) for size in sizes]
    for multiplier, its_unknowns in _with_slices_of_theta(multipliers):
        basis_matrices = multiplier.basis.astype(float)
        for inequality, term_of in multiplier.forms.items():
            blocks[inequality][its_unknowns] = term_of(basis_matrices)  # one term for each basis matrix
    return blocks


def _cone_blocks(multipliers: list[Multiplier], n_unknowns: int) -> list[NDArray[np.float64]]:
    """Return the blocks `[unknowns, m, m]` for the multipliers' own constraints, such as being positive definite."""
    blocks = []
    for multiplier, its_unknowns in _with_slices_of_theta(multipliers):
        for constraint in _cone_constraints(multiplier.cone, multiplier.basis.astype(float)):
            # The solver needs a matrix for every unknown. Those of the other multipliers are 0.
            block = np.zeros((n_unknowns, *constraint.shape[1:]))
            block[its_unknowns] = constraint
            blocks.append(block)
    return blocks


def _with_slices_of_theta(multipliers: Iterable[Multiplier]) -> Iterator[tuple[Multiplier, slice]]:
    """Yield each multiplier with the slice of theta that holds its coefficients, one for each matrix of its basis."""
    begin = 0
    for multiplier in multipliers:
        end = begin + len(multiplier.basis)
        yield multiplier, slice(begin, end)
        begin = end


def _cone_constraints(cone: str, basis: NDArray[np.float64]) -> list[NDArray[np.float64]]:
    """Return the constraints on the multiplier `sum_k theta[k] basis[k]`, as blocks for the solver.

    A block demands that the matrix `sum_k theta[k] block[k]` is positive definite. The cone is "definite" (the
    multiplier is positive definite), "positive" (its entries are positive) or "free" (no constraint).
    """
    if cone == "definite":
        return [basis]
    if cone == "positive":
        # A positive entry is a positive definite 1 x 1 matrix. Entries that are 0 in all basis matrices are exempt.
        used_entries = np.argwhere(basis.any(axis=0))
        return [basis[:, row, column].reshape(-1, 1, 1) for row, column in used_entries]
    return []


def _is_in_cone(value: NDArray, multiplier: Multiplier) -> bool:
    """Return whether a multiplier's value is positive definite, or has no negative entry, if its cone demands that."""
    if multiplier.cone == "definite":
        return positive_definite(value)
    if multiplier.cone == "positive":
        can_be_nonzero = (multiplier.basis != 0).any(axis=0)
        return bool((value[can_be_nonzero] >= 0).all())
    return True


def proves(inequalities: Inequalities, speed: Fraction, theta: NDArray[np.float64]) -> bool:
    """Check in exact arithmetic that the solver's solution `theta` proves this speed of convergence.

    Each multiplier is a combination of its `basis` matrices, with a slice of theta as the coefficients. A proof needs:

    1. Each multiplier is in its cone, which means that it satisfies its own constraint, such as being positive.
    2. The matrix of each inequality is positive definite. It is the sum of the terms that the multipliers add to it.
    """
    inequality_matrices = [zeros(size, size) for size in inequalities.sizes]
    for multiplier, its_unknowns in _with_slices_of_theta(inequalities.multipliers(speed)):
        coefficients = exactly(theta[its_unknowns])
        multiplier_value = np.tensordot(coefficients, multiplier.basis, axes=1)
        if not _is_in_cone(multiplier_value, multiplier):
            return False
        for inequality, term_of in multiplier.forms.items():
            inequality_matrices[inequality] = inequality_matrices[inequality] + term_of(multiplier_value)
    return all(map(positive_definite, inequality_matrices))
