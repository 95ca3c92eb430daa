"""The key `problem.gradient_noise`. Only oracles add the noise, so metrics and the optimum stay exact."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from fedsim.api.ranges import NonNegativeFloat, Positive
from fedsim.errors import InputError


@dataclass(frozen=True)
class GradientNoise:
    """Independent noise on each coordinate of the gradient of a node's own loss.

    Attributes:
        scale: factor of the noise. For `normal`, it is the standard deviation.
        kind: the standard `normal` distribution, or `student` for Student's t.
        tail: degrees of freedom of `student`. Only moments below this order exist, and 1 gives Cauchy's distribution.
    """

    scale: NonNegativeFloat
    kind: Literal["normal", "student"] = "normal"
    tail: Positive | None = None

    def __post_init__(self) -> None:
        if self.kind == "student" and self.tail is None:
            raise InputError("student needs its degrees of freedom. Set tail, for example to 1.5")
        if self.kind == "normal" and self.tail is not None:
            raise InputError("normal noise has no tail. Remove it, or set kind: student")


def noise_of_key(value: float | GradientNoise) -> GradientNoise | None:
    """Return the noise for a value of the key, or None if its scale is 0."""
    noise = value if isinstance(value, GradientNoise) else GradientNoise(value)
    return noise if noise.scale else None
