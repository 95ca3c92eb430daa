"""Confirms the result of a search on further seeds, since the best of many noisy trials is partly the luckiest one."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from itertools import count, islice

from fedsim.scenario.grid import Cell

N_BEST_CELLS = 3
LEAST_SEEDS = 4


def further_seeds(tuning: Collection[int], reported: Collection[int]) -> list[int]:
    """Return the unused seeds after those of the search: at least `LEAST_SEEDS`, and as many as it had."""
    later = (seed % 2**64 for seed in count(max(tuning) + 1))
    unused = (seed for seed in later if seed not in reported and seed not in tuning)
    return list(islice(unused, max(LEAST_SEEDS, len(tuning))))


def finalists(selected: Cell, history: Sequence[tuple[Cell, list[float]]]) -> list[Cell]:
    """Return the cells to confirm: the selected and the next best ones, the best early one, and the start.

    The best cells are often neighbours that share their luck, or diverge together. The early ones differ from them.
    """

    def best_first(trials: Sequence[tuple[Cell, list[float]]]) -> list[Cell]:
        return [cell for cell, score in sorted(trials, key=lambda trial: trial[1]) if math.isfinite(score[-1])]

    next_best = [cell for cell in best_first(history) if cell != selected][: N_BEST_CELLS - 1]
    cells = [selected, *next_best, *best_first(history[: len(history) // 3])[:1], *best_first(history[:1])]
    return list({repr(cell): cell for cell in cells}.values())
