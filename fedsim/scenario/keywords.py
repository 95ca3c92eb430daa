"""The sections of a scenario as keyword arguments, which editors complete and type checkers verify."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

Section = Mapping[str, Any] | None


class Settings(TypedDict, total=False):
    """The sections besides `topology`, `problem` and `algorithm`. None removes a section of the scenario."""

    name: str | None
    claim: str | None
    seed: Any
    data_seed: Any
    seeds: Any
    rates: Any  # a section, or the result of `gossip_rates`
    mixing: Any  # a section, or a matrix
    start: Any  # a section, or an array
    schedule: Section
    privacy: Section
    cluster: Section
    stop: Section
    record: Section
    adversary: Section
    channel: Section
    keep: Section
    checkpoint: Section
    engine: Section
    variants: Section
    baselines: str | Sequence[str] | Section
    sweep: Section
    report: Section
    select: Section
    question: Section


class Sections(Settings, total=False):
    """All sections. The last three may be Python objects."""

    topology: Any
    problem: Any
    algorithm: Any
