"""The processes of a user's script: their connection, their meetings outside of a method, and their end.

Ranks must be at the same place of the script when they call `eval`, for example. A meeting therefore has a name, and a
barrier that cannot be confused with a message of a method. If another rank is in an exchange instead, the job's watch
names both places, and ends the job.
"""

from __future__ import annotations

import atexit
import math
import sys
from collections.abc import Callable
from typing import Any

from fedsim.errors import FedsimError, RunError
from fedsim.parallel import collectives
from fedsim.parallel.torchrun import has_process_group
from fedsim.parallel.transport import Transport

UNEQUAL_LOADERS = "if the loaders differ in length, use optimizer.batches(loader)"

_job: Job | None = None


def joined(timeout: float) -> Job:
    """Return the job of this process. A process group of the user counts, even without a launcher."""
    global _job
    transport = collectives.connected("torch" if has_process_group() else "auto", timeout)
    if _job is None or _job.transport is not transport:
        _job = Job(transport)
    collectives.watch_script(timeout)
    return _job


class Job:
    """The processes that train together.

    Attributes:
        transport: their connection.
        pause_gossip: if an asynchronous method exists, the function with which it stops before a meeting of this name.
    """

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self.pause_gossip: Callable[[str], None] | None = None
        if transport.size > 1:
            atexit.register(self._leave)

    def meet(self, place: str, value: Any = None) -> list[Any]:
        """Return the values of all ranks, which must be at the same place.

        Raises:
            RunError: another rank is at another meeting.
        """
        if self.pause_gossip is not None:
            self.pause_gossip(place)
        transport = self.transport
        if transport.size > 1:
            # The ranks first wait for each other without a time limit, since a script may be busy for any time.
            transport.next_request(place)
            transport.waiting = True
            transport.leaves_with_all(math.inf)
            transport.waiting = False
        places, values = zip(*transport.gather_objects((place, value)), strict=True)
        refuse_different_places(places)
        return list(values)

    def _leave(self) -> None:
        """Meet at the end of the script, so that a rank that leaves too early does not let the others wait."""
        if self.transport.kind == "torch" and not has_process_group():
            # A rank that still waits for this one loses its connection, and reports that.
            collectives.leave_alone()
            return
        # After an error, `collectives` ends the job.
        if getattr(sys, "last_value", None) is not None:
            return
        try:
            self.meet(f"the end of the script ({UNEQUAL_LOADERS})")
        except FedsimError as error:
            collectives.end(error)


def refuse_different_places(places: tuple[str, ...] | list[str]) -> None:
    """Raise an error that names the place of every rank, unless all are equal."""
    if len(set(places)) > 1:
        listed = "; ".join(f"rank {rank} at {place}" for rank, place in enumerate(places))
        raise RunError(f"optimizer: the ranks are at different places of the script: {listed}")
