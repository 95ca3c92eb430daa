"""The processes of a user's script: their connection, their meetings outside of a method, and their end.

Ranks must be at the same place of the script when they call `eval`, for example. A meeting therefore has a name, and a
barrier that cannot be confused with a message of a method. If another rank is in an exchange instead, the job's watch
names both places, and ends the job.
"""

from __future__ import annotations

import atexit
import math
import pickle
import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from fedsim.errors import FedsimError, RunError
from fedsim.parallel import collectives
from fedsim.parallel.torchrun import has_process_group
from fedsim.parallel.transport import Transport, pickled

UNEQUAL_LOADERS = "if the loaders differ in length, use optimizer.batches(loader)"

_job: Job | None = None


def joined(timeout: float) -> Job:
    """Connect this process to the other ranks, and return their `Job`. Later calls reuse it.

    If the script has created a process group of torch, its ranks are used, even without a launcher. This also starts a
    watch that ends the job if the ranks are deadlocked for `timeout` seconds.
    """
    global _job
    transport = collectives.connected("torch" if has_process_group() else "auto", timeout)
    if _job is None or _job.transport is not transport:
        _job = Job(transport)
    collectives.watch_script(timeout)
    return _job


def _wait_for_all_ranks(transport: Transport, meeting_name: str) -> None:
    """Wait until all ranks call this. There is no time limit, since a script may be busy for any time."""
    # A watch looks for deadlocks. These two lines tell it that this rank waits, and which name to show in its errors.
    transport.next_request(meeting_name)
    transport.waiting = True
    # Despite its name, `leaves_with_all` is only a barrier. It is separate from the messages of the method.
    transport.leaves_with_all(math.inf)
    transport.waiting = False


class Job:
    """The processes that train together.

    Attributes:
        transport: their connection.
        pause_gossip: if an asynchronous method exists, the function with which it stops before a meeting of this name.
    """

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        # An asynchronous optimiser sets this. `meet` calls it with the meeting's name, to stop the background messages.
        self.pause_gossip: Callable[[str], None] | None = None
        if transport.size > 1:
            atexit.register(self._leave)

    def meet(self, place: str, value: Any = None) -> list[Any]:
        """Wait until all ranks call this, and return the `value` of each rank.

        `place` describes this point of the script, such as "optimizer.eval()". It must be the same on all ranks.

        Raises:
            RunError: another rank is at another meeting.
        """
        if self.pause_gossip is not None:
            self.pause_gossip(place)  # An asynchronous method must first stop its background messages.
        transport = self.transport
        if transport.size > 1:
            _wait_for_all_ranks(transport, place)
        places, values = zip(*transport.gather_objects((place, value)), strict=True)
        refuse_different_places(places)
        return list(values)

    def collect(self, place: str, value: Any, receives: bool) -> list[Any] | None:
        """Meet as `meet` does, but send the values, which may be large, only to the ranks that set `receives`."""
        message = pickled(value)
        reports = self.meet(place, (message.nbytes, receives))
        others = [rank for rank in range(self.transport.size) if rank != self.transport.rank]
        sends = {rank: message for rank in others if reports[rank][1]}
        received = {rank: np.empty(reports[rank][0], np.uint8) for rank in others if receives}
        if others:
            self.transport.exchange(sends, received)
        if not receives:
            return None
        return [pickle.loads(received.pop(rank).data) if rank in others else value for rank in range(len(reports))]

    def _leave(self) -> None:
        """Wait for the other ranks when the script exits.

        If this rank has ended too early, the ranks then report an error, instead of waiting for ever.
        """
        if self.transport.kind == "torch" and not has_process_group():
            # The script has destroyed its process group, so no message can be sent. A rank that still waits for this
            # one loses its connection, and reports that.
            collectives.leave_alone()
            return
        # Python sets `sys.last_value` after an uncaught error. In that case, `collectives` ends the job.
        if getattr(sys, "last_value", None) is not None:
            return
        try:
            # This text appears in the error if other ranks are elsewhere, so it has advice on the usual cause.
            self.meet(f"the end of the script ({UNEQUAL_LOADERS})")
        except FedsimError as error:
            collectives.end(error)


def refuse_different_places(places: tuple[str, ...] | list[str]) -> None:
    """Raise an error that names the place of every rank, unless all are equal."""
    if len(set(places)) > 1:
        listed = "; ".join(f"rank {rank} at {place}" for rank, place in enumerate(places))
        raise RunError(f"optimizer: the ranks are at different places of the script: {listed}")
