"""The option `gossip`: several mixing steps in each exchange, which bring the nodes closer to their mean."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from fedsim.api.algorithm import Auto, Setting
from fedsim.api.requests import Mix

MANY_MIXINGS = 50  # `auto` exceeds this on rings from 26 nodes on


def count_mixings(gossip: int | Auto, setting: Setting, method: str) -> int:
    """Return the number of mixings in an exchange. `auto` is 1 over the spectral gap, rounded up."""
    if gossip != 1:  # Mixing twice with the same random matching has no further effect.
        setting.require(
            f"{method} with several mixings per exchange (gossip: {gossip}, instead of 1)", "repeated mixing"
        )
    if gossip == "auto":
        return math.ceil(1.0 / setting.mixing_gap - 1e-9)  # A rounding error must not add a mixing.
    return gossip


async def mixed(
    message: Any,
    gossip: int | Auto,
    models: Sequence[bool] | None = None,
    starts_at_zero: bool | Sequence[bool] = False,
) -> Any:
    """Average a message with the neighbours, `gossip` times in a row. The other options are those of `Mix`."""
    assert gossip != "auto"  # `resolve` has replaced it by a number.
    for _ in range(gossip):
        message = await Mix(message, models=models, starts_at_zero=starts_at_zero)
    return message


def many_mixings_notes(gossip: int | Auto, setting: Setting) -> tuple[str, ...]:
    """Return a note if the resolved option `gossip` is that of `auto`, and is very large."""
    if int(gossip) <= MANY_MIXINGS or not setting.known_mixing_gap or gossip != count_mixings("auto", setting, ""):
        return ()
    advice = "set mixing.chebyshev: auto or a smaller number" if can_accelerate(setting) else "set a smaller number"
    return (
        f"algorithm.gossip: auto is {gossip:,} mixings in each exchange, because the spectral gap is only"
        f" {setting.mixing_gap:.2g}. To save messages and time, {advice}, or use a better connected graph",
    )


def can_accelerate(setting: Setting) -> bool:
    """Return whether the weights suit `mixing.chebyshev`, which needs the same symmetric matrix in every step."""
    return setting.mixing_eigenvalues is not None
