"""Names of the folders of a study's runs."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace

from fedsim.scenario.scenario import Scenario

_MOST_SLUG_CHARACTERS = 100  # A longer name of a variant is cut off.


def with_folders(runs: list[Scenario], title: str, sweep: bool) -> tuple[Scenario, ...]:
    """Give every run of a study a folder name with variant and seed, and in a sweep with a hash of its content."""
    if len(runs) == 1 and not sweep:
        return (replace(runs[0], folder=title),)
    slugs = _slugs(run.variant for run in runs)
    return tuple(replace(run, folder=_folder(run, slugs[run.variant], sweep)) for run in runs)


def _slugs(variants: Iterable[str | None]) -> dict[str | None, str]:
    """Return the part of a folder's name (slug) for each variant. Equal ones are numbered: `fedavg`, `fedavg-2`."""
    slug_by_variant: dict[str | None, str] = {None: ""}
    used_slugs = {""}
    last_number_by_stem: dict[str, int] = {}
    for variant in variants:
        if variant in slug_by_variant:
            continue
        stem = _slug(str(variant))
        slug = stem
        while slug in used_slugs:
            number = last_number_by_stem.get(stem, 1) + 1  # The slug without a number counts as the first.
            last_number_by_stem[stem] = number
            slug = f"{stem}-{number}"
        slug_by_variant[variant] = slug
        used_slugs.add(slug)
    return slug_by_variant


def _folder(run: Scenario, slug: str, is_sweep: bool) -> str:
    """Return a name such as `fedavg-seed0`. In a sweep, a hash of the run's content follows."""
    name = f"{slug}-seed{run.seed}" if slug else f"seed{run.seed}"
    return f"{name}-{run.key()[:12]}" if is_sweep else name


def _slug(text: str) -> str:
    """Turn a variant's name into a part of a folder's name: "FedAvg, lr=0.1" becomes "fedavg-lr-0.1"."""
    # Otherwise, 1e+06 would become 1e-06.
    without_plus_in_exponents = text.replace("e+", "e")
    # Otherwise, x=-1 would become the same as x=1.
    with_signs = re.sub(r"(?<=[= ])-(?=\d)", "minus-", without_plus_in_exponents)
    hyphenated = re.sub(r"[^A-Za-z0-9.]+", "-", with_signs)
    return hyphenated.strip("-.").lower()[:_MOST_SLUG_CHARACTERS] or "variant"
