"""A metric of which each rank of a job has computed a part. The parts of many values then share one collective."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple


class RankPart(NamedTuple):
    """The `own` part of this rank, and the function that computes the metric from the parts of all, in rank order."""

    own: Any
    finish: Callable[[list[Any]], float | None]
