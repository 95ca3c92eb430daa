"""Names of the folders of a study's runs."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable
from dataclasses import replace

from fedsim.scenario.scenario import Scenario


def with_folders(runs: list[Scenario], title: str, sweep: bool) -> tuple[Scenario, ...]:
    """Give every run of a study a folder name with variant and seed, and in a sweep with a hash of its content."""
    if len(runs) == 1 and not sweep:
        return (replace(runs[0], folder=title),)
    slugs = _slugs(run.variant for run in runs)
    return tuple(replace(run, folder=_folder(run, slugs[run.variant], sweep)) for run in runs)


def _slugs(variants: Iterable[str | None]) -> dict[str | None, str]:
    """Return a name for the folders of each variant. Equal names are numbered."""
    slugs: dict[str | None, str] = {None: ""}
    used = {""}
    # For each name that was needed twice, the numbers that are still free.
    numbers: dict[str, itertools.count[int]] = {}
    for variant in variants:
        if variant not in slugs:
            plain = slug = _slug(str(variant))
            while slug in used:
                free_numbers = numbers.setdefault(plain, itertools.count(2))
                slug = f"{plain}-{next(free_numbers)}"
            slugs[variant] = slug
            used.add(slug)
    return slugs


def _folder(run: Scenario, slug: str, is_sweep: bool) -> str:
    """Return a name such as `fedavg-seed0`. In a sweep, a hash of the run's content follows."""
    name = f"{slug}-seed{run.seed}" if slug else f"seed{run.seed}"
    return f"{name}-{run.key()[:12]}" if is_sweep else name


def _slug(text: str) -> str:
    """Turn a variant's name into a part of a folder's name: "FedAvg, lr=0.1" becomes "fedavg-lr-0.1"."""
    # Otherwise, 1e+06 would become 1e-06.
    without_plus_in_exponents = text.replace("e+", "e")
    hyphenated = re.sub(r"[^A-Za-z0-9.]+", "-", without_plus_in_exponents)
    return hyphenated.strip("-.").lower()[:100] or "variant"
