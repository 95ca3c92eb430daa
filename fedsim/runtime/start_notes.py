"""Notes on methods that damage the start of a user's network, whose weights may be pretrained."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

from fedsim.algorithms.cdproxsgt import BEER, CDProxSGT, ChocoSGD
from fedsim.algorithms.ifca import IFCA
from fedsim.algorithms.steps import is_custom
from fedsim.api.rows import squares
from fedsim.problems.build import network_of
from fedsim.runtime.start import start_rows

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared

MOST_NOISE = 0.1  # relative to the norm of the start


def notes_on_start(p: Prepared) -> Iterator[str]:
    """Yield a note if random compression or IFCA's noise moves the nodes far from their common start."""
    method = p.algorithm
    if not isinstance(method, CDProxSGT | ChocoSGD | BEER | IFCA) or is_custom(method.start):
        return
    network = network_of(p.problem)
    if network is None or network.built_in_keys or not p.setting.common_start:
        return
    start = start_rows(p.scenario, p.problem, p.layout)[:1]
    typical_weight = math.sqrt(float(squares(start).sum()) / p.problem.dim)
    if typical_weight == 0:
        return

    if isinstance(method, IFCA):
        if method.starts is None and method.spread > MOST_NOISE * typical_weight:
            yield (
                f"algorithm.spread: with {method.spread:g}, the noise on the initial models has"
                f" {method.spread / typical_weight:.3g} times the norm of the network's weights. If these are"
                f" pretrained, set spread to {MOST_NOISE * typical_weight / 2:.1g} or less"
            )
        return
    sets_copies = method.copies != "zero" or "copies" in (p.scenario.algorithm or {})
    if not sets_copies and method.compress._uses_random_numbers():
        yield (
            f"algorithm.copies: the public copies start at 0, so {method.compress.kind} compresses the initial weights"
            " themselves, and scatters the nodes' models. If the weights are pretrained, set copies: x0"
        )
