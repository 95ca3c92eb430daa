"""The data of one observation, which the optional parts of a run receive."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from fedsim.engine.row_blocks import Models
    from fedsim.results.ending import Ending


@dataclass(slots=True)
class Observation:
    """One observation of a run.

    Attributes:
        target: the round or time for which it was planned.
        now: the round or time of the run. It is before `target` if a budget has stopped the run.
        row: the metrics and counts, by the names of their columns.
        models: the models of this rank's nodes, `[rows, dim + buffers]`.
        missing: the metrics that are due, but postponed.
        ending: why the run ends here, before its horizon; None: it does not.
        is_last: whether the run ends here.
        facts: the runner's entries for `run.json` at this point, if the observation is postponed.
        frame: the snapshot of the graph, if this observation has one.
        ends_group: False if the next observation is recorded right after this one.
    """

    target: float
    now: float
    row: dict[str, Any]
    models: Models
    missing: Sequence[str]
    ending: Ending | None
    is_last: bool
    facts: Mapping[str, Any] | None = None
    frame: Frame | None = None
    ends_group: bool = True


class Frame(NamedTuple):
    """The errors of the nodes and the traffic of the edges at an observation, with the stride at that time."""

    observation: int
    stride: int
    clock: float
    log_error: NDArray[np.float16]
    traffic: NDArray[np.float32]
