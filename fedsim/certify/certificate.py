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
    rounded = inequalities.rounded()
    solver = Solver()
    solutions = []

    def solves(speed: Fraction) -> bool:
        try:
            with np.errstate(over="raise"):
                blocks = _blocks(rounded, float(speed))
        except FloatingPointError:  # for example, if a step size is 1e300
            return False
        theta = solver.solve(blocks)
        if theta is not None:
            solutions.append((speed, theta))
        return theta is not None

    if not solves(above):
        return None
    # Bisection on the logarithm of the speed.
    low = math.log(above)  # a provable speed
    high = math.log(inequalities.limit)  # an unprovable speed
    while high - low > 10.0**-digits:
        middle = (low + high) / 2
        if solves(_cut(math.exp(middle), digits)):
            low = middle
        else:
            high = middle
    # The solver works with floats, so a solution only counts after an exact check.
    for speed, theta in reversed(solutions):
        if proves(inequalities, speed, theta):
            return speed
    return None


def _cut(speed: float, digits: int) -> Fraction:
    """Return a speed, rounded down to some digits."""
    unit = Fraction(10) ** (math.floor(math.log10(speed)) - digits + 1)
    return math.floor(Fraction(speed) / unit) * unit


def _blocks(inequalities: Inequalities, speed: float) -> list[NDArray[np.float64]]:
    """Return the coefficients `[k, m, m]` of each matrix that must be positive definite.

    The k coefficients belong to the bases of all multipliers, one after the other.
    """
    parts = list(inequalities.multipliers(speed))
    ends = np.cumsum([0, *(len(part.basis) for part in parts)])
    inequality_blocks = [np.zeros((ends[-1], size, size)) for size in inequalities.sizes]
    embedded_cone_blocks = []
    for part, begin, end in zip(parts, ends, ends[1:], strict=False):
        basis = part.basis.astype(float)
        for place, form in part.forms.items():
            inequality_blocks[place][begin:end] = form(basis)
        cone_blocks = []
        if part.cone == "definite":
            cone_blocks = [basis]
        elif part.cone == "positive":
            # Each entry that can differ from 0 is a matrix of size 1.
            entries = basis[:, basis.any(axis=0)].T
            cone_blocks = entries[:, :, None, None]
        for block in cone_blocks:
            embedded_cone_blocks.append(np.zeros((ends[-1], *block.shape[1:])))
            embedded_cone_blocks[-1][begin:end] = block
    return [*inequality_blocks, *embedded_cone_blocks]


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
