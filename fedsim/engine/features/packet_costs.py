"""Statistics of compressed messages: how long they are compared with the same values without compression."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from fedsim.engine.feature import Feature, Run
from fedsim.errors import FedsimWarning
from fedsim.parallel.collectives import reduce_counts


@dataclass
class CompressionStats:
    """Lengths of compressed messages in bytes.

    Attributes:
        packed: bytes of all packets that were sent along edges.
        dense: the length of the same values without compression.
        excess: additional bytes of packets that were longer than dense values, summed over these requests.
    """

    packed: int = 0
    dense: int = 0
    excess: int = 0

    def add(self, packed: int, dense: int) -> None:
        """Add the messages of one request."""
        self.packed += packed
        self.dense += dense
        self.excess += max(0, packed - dense)


class PacketStatistics(Feature):
    """Records the compression ratio of a run, and warns if compression makes messages longer."""

    name: ClassVar[str] = "packets"
    saved_as: ClassVar[str] = "packets."

    def __init__(self) -> None:
        self.stats = CompressionStats()  # this rank's bytes so far
        self._stats_before_round = CompressionStats()  # a snapshot, to undo a round
        # Sums over all ranks at the last `share`. A failing rank reports them without communicating.
        self._recorded_stats = CompressionStats()
        self._has_warned_of_long_packets = False

    def join(self, run: Run) -> None:
        self._layout = run.layout

    def compressed(self, sent: int, dense: int) -> None:
        self.stats.add(sent, dense)

    def begin_round(self, k: int) -> None:
        self._stats_before_round = CompressionStats(**vars(self.stats))

    def undo_round(self) -> None:
        self.stats = self._stats_before_round

    def columns(self) -> Mapping[str, float]:
        """Warn of long packets when the run is observed. This feature adds no column to the metrics."""
        if self._layout.size == 1:
            self.share()
        else:  # The observations of a job send nothing for this, so rank 0 judges by its own packets until the end.
            self._warn_once_of_long_packets(self.stats)
        return {}

    def share(self) -> None:
        self._recorded_stats = self._stats_of_all_ranks()  # The method `facts` later reports these totals.
        self._warn_once_of_long_packets(self._recorded_stats)

    def _warn_once_of_long_packets(self, total: CompressionStats) -> None:
        """Warn on rank 0 when a `total` first shows packets longer than their uncompressed values."""
        has_long_packets = total.excess > 0
        if self._has_warned_of_long_packets or not has_long_packets:
            return
        if self._layout.rank == 0:
            ratio = total.packed / total.dense
            warnings.warn(
                "some compressed messages are longer than without compression (the total so far has"
                f" {ratio:.3g} times the uncompressed length). Keep fewer values, or send them in a shorter type",
                FedsimWarning,
                stacklevel=3,
            )
        self._has_warned_of_long_packets = True

    def facts(self) -> Mapping[str, Any]:
        """Return the compressed bytes divided by the uncompressed bytes, or nothing if no packet was sent."""
        compressed_bytes = self._recorded_stats.packed
        uncompressed_bytes = self._recorded_stats.dense
        if not uncompressed_bytes:
            return {}
        return {"compression_ratio": compressed_bytes / uncompressed_bytes}

    def _stats_of_all_ranks(self) -> CompressionStats:
        """Return the statistics of all ranks, which all call this."""
        return CompressionStats(**reduce_counts(vars(self.stats), self._layout))

    def save(self) -> Mapping[str, NDArray]:
        return {f"{self.saved_as}{name}": np.array(value) for name, value in vars(self._stats_of_all_ranks()).items()}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        self.stats = CompressionStats()
        # Statistics are added up over ranks, so rank 0 continues with those of all.
        if self._layout.rank == 0:
            names = [name for name in saved if name.startswith(self.saved_as)]
            self.stats = CompressionStats(**{name.removeprefix(self.saved_as): int(saved[name]) for name in names})
