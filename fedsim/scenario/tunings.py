"""The seeds of a variant's tunings. By default it has one, and with `select.per_seed` one for each reported seed."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count, islice
from typing import NamedTuple

LEAST_CONFIRMING_SEEDS = 4
MOST_FINALISTS = 5  # cells that run on these seeds
ADVISED_SEEDS = 3  # tuning seeds for results with noise


class Tuning(NamedTuple):
    """One selection of a cell.

    Attributes:
        variant: the name of the variant.
        number: its place among the variant's tunings, from 0.
        seeds: the seeds of its trials.
        confirming: the further seeds on which the open search decides among its best cells.
        reported: the seeds of the reported runs that get its cell.
    """

    variant: str | None
    number: int
    seeds: tuple[int, ...]
    confirming: tuple[int, ...]
    reported: tuple[int, ...]


def tunings_of(variant: str | None, seeds: Sequence[int], reported: Sequence[int], per_seed: bool) -> list[Tuning]:
    """Return tunings that share no seed. The first one has these `seeds`, and its runs do not depend on `per_seed`."""
    used = {*seeds, *reported}
    later = (seed % 2**64 for seed in count(max(seeds) + 1))
    unused = (seed for seed in later if seed not in used)
    tunings = []
    for number, group in enumerate([(seed,) for seed in reported] if per_seed else [tuple(reported)]):
        of_trials = tuple(islice(unused, len(seeds)) if number else seeds)
        confirming = tuple(islice(unused, max(LEAST_CONFIRMING_SEEDS, len(seeds))))
        tunings.append(Tuning(variant, number, of_trials, confirming, group))
    return tunings
