"""Search for the fastest convergence rate with a proof, and verification of this proof."""

from __future__ import annotations

import math
from collections.abc import Iterator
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

    def rounded(self) -> Self:
        """Return the same inequalities in floating point."""
        ...


def fastest(inequalities: Inequalities, above: Fraction = SLOWEST, digits: int = DIGITS) -> Fraction | None:
    """Return the largest proved speed, or None if no speed of at least `above` has a proof.

    Args:
        inequalities: the inequalities of the proof.
        above: smallest speed of interest.
        digits: number of digits of the result.
    """
    # The solver works with floats, so a solution only counts after an exact check.
    for speed, theta in reversed(_solutions_by_bisection(inequalities, above, digits)):
        if proves(inequalities, speed, theta):
            return speed
    return None


def _solutions_by_bisection(
    inequalities: Inequalities, above: Fraction, digits: int
) -> list[tuple[Fraction, NDArray[np.float64]]]:
    """Bisect the logarithm of the speed. Return the speeds that the solver met, with their multipliers, in order."""
    rounded = inequalities.rounded()
    solver = Solver()
    theta = _multipliers_for(above, rounded, solver)
    if theta is None:
        return []
    solutions = [(above, theta)]
    low = math.log(above)  # a provable speed
    high = math.log(inequalities.limit)  # an unprovable speed
    while high - low > 10.0**-digits:
        middle = (low + high) / 2
        speed = _rounded_down(math.exp(middle), digits)
        theta = _multipliers_for(speed, rounded, solver)
        if theta is None:
            high = middle
        else:
            low = middle
            solutions.append((speed, theta))
    return solutions


def _multipliers_for(speed: Fraction, rounded: Inequalities, solver: Solver) -> NDArray[np.float64] | None:
    """Return multipliers that satisfy the inequalities at this speed in floating point, or None if none are found."""
    try:
        with np.errstate(over="raise"):
            blocks = _blocks(rounded, float(speed))
    except FloatingPointError:  # for example, if a step size is 1e300
        return None
    return solver.solve(blocks)


def _rounded_down(speed: float, digits: int) -> Fraction:
    """Return a speed, rounded down to some digits."""
    unit = Fraction(10) ** (math.floor(math.log10(speed)) - digits + 1)
    return math.floor(Fraction(speed) / unit) * unit


def _blocks(inequalities: Inequalities, speed: float) -> list[NDArray[np.float64]]:
    """Return the coefficients `[k, m, m]` of each matrix that must be positive definite.

    The k coefficients belong to the bases of all multipliers, one after the other.
    """
    multipliers = list(inequalities.multipliers(speed))
    ends = np.cumsum([0, *(len(multiplier.basis) for multiplier in multipliers)])
    n_coefficients = ends[-1]
    inequality_blocks = [np.zeros((n_coefficients, size, size)) for size in inequalities.sizes]
    cone_blocks = []
    for multiplier, begin, end in zip(multipliers, ends, ends[1:], strict=False):
        basis = multiplier.basis.astype(float)
        for place, form in multiplier.forms.items():
            inequality_blocks[place][begin:end] = form(basis)
        for own_block in _cone_constraints(multiplier.cone, basis):
            block = np.zeros((n_coefficients, *own_block.shape[1:]))
            block[begin:end] = own_block
            cone_blocks.append(block)
    return [*inequality_blocks, *cone_blocks]


def _cone_constraints(cone: str, basis: NDArray[np.float64]) -> list[NDArray[np.float64]]:
    """Return the coefficients `[k, m, m]` of the matrices that are positive definite if a multiplier is in its cone."""
    if cone == "definite":
        return [basis]
    if cone == "positive":
        # Each entry that can differ from 0 is a matrix of size 1.
        entries = basis[:, basis.any(axis=0)].T
        return list(entries[:, :, None, None])
    return []


def proves(inequalities: Inequalities, speed: Fraction, theta: NDArray[np.float64]) -> bool:
    """Return whether the multipliers `theta` prove the speed, in exact arithmetic."""
    inequality_matrices = [zeros(size, size) for size in inequalities.sizes]
    for multiplier in inequalities.multipliers(speed):
        # `theta` has the coefficients of all multipliers, one after the other.
        coefficients = exactly(theta[: len(multiplier.basis)])
        theta = theta[len(multiplier.basis) :]
        matrix = np.tensordot(coefficients, multiplier.basis, axes=1)
        for place, form in multiplier.forms.items():
            inequality_matrices[place] = inequality_matrices[place] + form(matrix)
        if multiplier.cone == "definite" and not positive_definite(matrix):
            return False
        if multiplier.cone == "positive":
            entries = matrix[(multiplier.basis != 0).any(axis=0)]
            if not (entries >= 0).all():
                return False
    return all(map(positive_definite, inequality_matrices))
