"""Random numbers for the functions of an `EventAlgorithm` that name a parameter `rng`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.engine.streams import START, RoundDraws, Streams
from fedsim.system.named_arguments import unfilled

if TYPE_CHECKING:
    import torch

    from fedsim.api.algorithm import EventAlgorithm

# The functions that may name `rng`, with the number of their positional arguments.
_N_ARGUMENTS = {"start": 1, "flow": 2, "point": 1, "gradient": 3, "message": 1, "gossip": 3}


class EventDraws:
    """Gives an event the `Draws` of its node and its time.

    The time identifies an event on every rank, and needs no counter in a checkpoint. Both ends of an exchange have the
    same time, and so the same `rng.shared`.

    Args:
        nodes: the node number of each row.
    """

    def __init__(self, algorithm: EventAlgorithm, seed: int, nodes: NDArray[np.int64], dtype: torch.dtype) -> None:
        self._seed = int(seed)
        self._nodes = nodes
        self._dtype = dtype
        self._takers = {name for name, n in _N_ARGUMENTS.items() if "rng" in unfilled(getattr(algorithm, name), n)}

    def keywords(self, function: str, rows: slice | NDArray[np.bool_], time: float) -> dict[str, RoundDraws]:
        """Return the argument `rng` for a call of this function on some rows, or nothing if it does not name one."""
        if function not in self._takers:
            return {}
        bits_of_time = int(np.float64(time).view(np.uint64))
        streams = Streams(self._seed ^ bits_of_time)
        return {"rng": RoundDraws(streams, self._nodes[rows], START, dtype=self._dtype, scope=function)}
