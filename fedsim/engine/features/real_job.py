"""Notes for a job of several processes whose links are busier, or whose nodes wait longer, than a simulation says."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import ClassVar

import numpy as np

from fedsim.components.registry import comes_with_fedsim
from fedsim.compression.compressors import Compressor
from fedsim.engine.communication.halo import Ints
from fedsim.engine.feature import Feature, Run

# An exchange may send so many bytes of headers and lengths to each other rank, which no simulation counts.
HEADER_ALLOWANCE = 128


class RealJob(Feature):
    """Compares the sent bytes with the counted ones, from the end of the first round to that of the latest one.

    The start and the first round are left out, because they may send whole models once.

    Args:
        bytes_of_method: returns the bytes that this process has sent for the method. By default, all bytes count,
            including those of metrics and checkpoints.
    """

    name: ClassVar[str] = "real_job"

    def __init__(self, bytes_of_method: Callable[[], int] | None = None) -> None:
        self._bytes_of_method = bytes_of_method
        self._has_delay = False
        self._n_begun_rounds = 0
        # These are the sent bytes, the counted bytes, and the number of exchanges.
        self._first = self._latest = (0, 0, 0)

    def join(self, run: Run) -> None:
        self._run = run
        if comes_with_fedsim(run.algorithm):
            compressors = [value for value in vars(run.algorithm).values() if isinstance(value, Compressor)]
            run.network.has_built_in_packets = all(map(comes_with_fedsim, compressors))

    def summed(self, up: Ints, sizes: Ints, down: Ints, size: int, behind: int) -> None:
        self._has_delay |= behind > 0

    def begin_round(self, k: int) -> None:
        self._n_begun_rounds += 1

    def end_round(self) -> None:
        transport = self._run.layout.transport
        sent = transport.bytes_sent if self._bytes_of_method is None else self._bytes_of_method()
        self._latest = sent, self._run.counts.bytes, transport.calls
        if self._n_begun_rounds <= 1:
            self._first = self._latest

    def notes(self) -> Sequence[str]:
        """Return the notes on the whole job. All ranks call this."""
        return list(self._notes_by_topic(self._run.total(np.subtract(self._latest, self._first)), "the job").values())

    def own_notes(self) -> dict[str, str]:
        """Return the notes on this process by their topic, without a message."""
        return self._notes_by_topic(np.subtract(self._latest, self._first), "this process")

    def _notes_by_topic(self, traffic: Ints, sender: str) -> dict[str, str]:
        layout = self._run.layout
        sent, counted, n_exchanges = traffic.tolist()
        notes = {}
        if self._has_delay and layout.size > 1:
            notes["delay"] = (
                "algorithm.delay: real processes wait for every message, so the delay overlaps nothing with training."
                " It only saves simulated time. To predict a real job, set delay: 0"
            )
        headers = HEADER_ALLOWANCE * n_exchanges * (layout.size - 1)
        if layout.size == layout.n and 0 < 2 * counted < sent - headers:
            notes["bytes"] = (
                f"after its first round, {sender} has sent {sent:,} bytes, {sent / counted:.1f} times the {counted:,}"
                " counted bytes, so slow links need longer than predicted. A message to a server is sent to every"
                " process, and a custom Packed message needs self_contained=True to be sent as its parts"
            )
            if self._bytes_of_method is None:
                notes["bytes"] += ". Metrics and checkpoints send whole models, so try a larger record.every"
        return notes
