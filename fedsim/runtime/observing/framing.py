"""Records the frames of a run. They only read the models, so they affect neither the state nor the counts."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedsim.errors import RunError
from fedsim.parallel.collectives import gather_rows
from fedsim.parallel.transport import as_bytes
from fedsim.results.frames import Frames, read_frames

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedsim.engine.row_blocks import Models
    from fedsim.engine.runner import Runner
    from fedsim.runtime.observing.metrics import Observer
    from fedsim.runtime.prepared import Prepared

MOST_FRAMES = 64  # frames of a run
MOST_FRAME_VALUES = 250_000  # errors and byte counts in all frames of a run, which is about 1 MB
SECONDS_BETWEEN_WRITES = 2.0  # seconds between two versions of the file while the run is active
TRAFFIC = "frames.traffic"  # name in checkpoints


def most_frames(p: Prepared) -> int:
    """Return the largest number of frames of a run, or 0 if it has none.

    A frame is a snapshot of each node's error and each edge's traffic, for drawings of the graph. The frames of a run
    are limited in their number and in their total size.
    """
    if not p.scenario.engine.get("frames", True) or p.scenario.is_tuning:
        return 0
    # A guarantee of privacy does not cover single nodes, and traffic can reveal a random sample.
    if p.setting.privacy is not None:
        return 0
    has_models_on_graph = p.kind.has_models and not p.topology.is_server and p.topology.m > 0
    # A method that pools all records on one node does not use its graph.
    if not has_models_on_graph or p.algorithm.pools_records:
        return 0
    values_per_frame = p.topology.n + p.topology.m  # one for each node and each edge
    limit = min(MOST_FRAMES, MOST_FRAME_VALUES // values_per_frame)
    fewest_useful_frames = 3  # the start, the end, and one between them
    return limit if limit >= fewest_useful_frames else 0


def _planned_observations(p: Prepared, every: float) -> float:
    """Return the number of observations for which a run spaces its frames from the start, or 0 if it plans none.

    A run may only keep a limited number of frames. Usually it starts with one for each observation, and drops every
    second frame whenever there are too many. A run of a sweep avoids taking frames that it would drop again, by
    planning for its horizon. It cannot do so if `stop` may end it early. `every` is the interval of observations.
    """
    until_horizon = float(p.scenario.schedule["horizon"]) // every
    is_in_sweep = bool(p.scenario.cell)
    return until_horizon if is_in_sweep and not p.scenario.stop else 0


class Frame(NamedTuple):
    """The errors of the nodes and the traffic of the edges at an observation, with the stride at that time."""

    observation: int
    stride: int
    clock: float
    log_error: NDArray[np.float16]
    traffic: NDArray[np.float32]


# The round or time of a frame, the logarithms of the nodes' errors, and the traffic of the edges.
_StoredFrame = tuple[float, "NDArray[Any]", "NDArray[Any]"]


class Framer:
    """Keeps every `stride`-th observation and the last one. All ranks call it, and rank 0 writes.

    The stride doubles when there would be too many frames. It only depends on the number of observations, so a resumed
    run has the frames of an uninterrupted one. A cell of a sweep without `stop` starts with the stride of its horizon,
    because most of the frames before would be removed again.

    Args:
        n_observed: for a resumed run, the number of earlier observations.
        traffic: for a resumed run, the array `TRAFFIC` of its checkpoint. Without it, the run gets no more frames.
    """

    def __init__(
        self, p: Prepared, observer: Observer, runner: Runner, folder: Path, n_observed: int, traffic: NDArray | None
    ) -> None:
        """Prepare to take frames, which are snapshots of each node's error and each edge's traffic in bytes.

        A resumed run has `n_observed` earlier observations, and the `traffic` of its checkpoint.
        """
        self._prepared = p
        self._observer = observer
        self._runner = runner
        self._folder = folder
        # A checkpoint without the traffic cannot continue the frames.
        has_lost_traffic = n_observed > 0 and traffic is None
        self._max_frames = 0 if has_lost_traffic else most_frames(p)  # 0 switches frames off.
        every = float(p.scenario.record.get("every", 1.0))
        self._n_observed = n_observed
        # This is the round or time of the latest observation. A new run gets a negative one, which precedes its start.
        self._last_clock = (n_observed - 1) * every
        self._stride = 1  # Every `_stride`-th observation gets a frame.
        self._written_at = time.monotonic()
        self._frame_by_observation: dict[int, _StoredFrame] = {}  # by the number of the observation
        self._traffic_offset = np.zeros(1)  # added to the bytes of every edge; a resumed run has one value per edge
        # A frame may be stored some time after it was taken. If its stride differs from that of the previous stored
        # frame, `keep` drops the older frames that no longer fit.
        self._last_stored_stride = 0
        self._n_planned_observations = _planned_observations(p, every)
        if self._max_frames and traffic is not None:
            self._resume(n_observed, traffic)

    def _resume(self, n_observed: int, traffic: NDArray) -> None:
        """Continue from a checkpoint: take over its traffic, and the snapshots (frames) taken before it."""
        # This offset makes `_traffic()` continue from the saved totals, whatever the runner has counted so far.
        self._traffic_offset = traffic - self._traffic()
        saved = read_frames(self._folder) if self._prepared.layout.rank == 0 else None
        if not saved:
            return
        observation_numbers = saved.rows
        snapshots = zip(saved.clock, saved.log_error, saved.bytes, strict=True)
        self._frame_by_observation = {
            int(number): snapshot
            for number, snapshot in zip(observation_numbers, snapshots, strict=True)
            if number < n_observed
        }

    def take(self, x: Models, clock: float) -> Frame | None:
        """Count an observation, and return a snapshot (frame) of the models x if one is due. Only rank 0 gets it.

        Every `stride`-th observation has a frame.
        """
        # A run may be observed twice at the same round or time, if a limit allows no further step. This counts once.
        if clock == self._last_clock:
            return None
        observation = self._n_observed
        self._n_observed += 1
        self._last_clock = clock
        if self._max_frames == 0:
            return None
        # Double the stride until all frames fit: those up to now, or up to the horizon if the run has planned for it.
        last_observation = max(observation, self._n_planned_observations)
        # Besides one frame per full stride, there is one for the start, and a spare one for the end of the run.
        n_extra_frames = 2
        while last_observation // self._stride + n_extra_frames > self._max_frames:
            self._stride *= 2
        return self._frame_of(x) if observation % self._stride == 0 else None

    def keep(self, frame: Frame | None) -> None:
        """Store the snapshot (frame) of a recorded observation, and rewrite the file from time to time."""
        if frame is None:
            return
        if frame.stride != self._last_stored_stride:
            # The stride has grown, so drop the earlier frames that lie between its multiples.
            self._frame_by_observation = {
                observation: kept
                for observation, kept in self._frame_by_observation.items()
                if observation % frame.stride == 0
            }
        self._frame_by_observation[frame.observation] = (frame.clock, frame.log_error, frame.traffic)
        self._last_stored_stride = frame.stride
        if time.monotonic() - self._written_at > SECONDS_BETWEEN_WRITES:
            self.write()

    def add_final_frame(self) -> None:
        """Add the frame of the last observation, if it is missing."""
        last_observation = self._n_observed - 1
        has_frame_already = last_observation % self._stride == 0
        if self._max_frames > 0 and not has_frame_already:
            self.keep(self._frame_of(self._runner.models()))

    def write_and_get_state(self) -> dict[str, NDArray[Any]]:
        """Write the frames, and return what a checkpoint needs to continue them."""
        self.write()
        return {TRAFFIC: self._traffic()} if self._max_frames else {}

    def _traffic(self) -> NDArray[np.float64]:
        """Return the bytes that each edge has carried since the run first started, summed over the ranks."""
        if self._prepared.layout.size == 1:
            return self._traffic_offset + self._runner.traffic()
        buffers_by_rank = self._prepared.layout.transport.all_gather(as_bytes(self._runner.traffic()))
        traffic_by_rank = (buffer.view(np.float64) for buffer in buffers_by_rank)
        return sum(traffic_by_rank, start=self._traffic_offset)

    def _frame_of(self, x: Models) -> Frame | None:
        """Return the nodes' errors and the edges' traffic at the latest observation. Only rank 0 gets them.

        Both are stored with little precision, to keep the file small.
        """
        # All ranks take part in these two calls.
        errors = gather_rows(self._observer.errors(x), self._prepared.layout)
        traffic = self._traffic()
        if errors is None:
            return None
        with np.errstate(all="ignore"):
            row_of_node = self._prepared.topology.position
            log_error = np.log10(errors[row_of_node]).astype(np.float16)
            short_traffic = traffic.astype(np.float32)
        return Frame(
            observation=self._n_observed - 1,
            stride=self._stride,
            clock=self._last_clock,  # the round or time
            log_error=log_error,
            traffic=short_traffic,
        )

    def write(self) -> None:
        """Replace the file of the frames. This needs no other rank.

        Frames are optional, so a failure is ignored. A full disk is reported when the results are written.
        """
        self._written_at = time.monotonic()
        if not self._frame_by_observation:
            return
        frames = self._file_content()
        with suppress(OSError, RunError):
            frames.write(self._folder)

    def _file_content(self) -> Frames:
        """Return the stored frames as arrays, together with the graph that they belong to."""
        topology = self._prepared.topology
        attack = self._prepared.setting.adversary
        clocks, log_errors, traffic = zip(*self._frame_by_observation.values(), strict=True)
        observation_numbers = list(self._frame_by_observation)
        node_coordinates = [] if topology.layout is None else topology.layout
        node_names = [str(name) for name in topology.labels or ()]
        is_byzantine = attack.bad(topology.n) if attack else []
        return Frames(
            rows=np.array(observation_numbers),
            clock=np.array(clocks).astype(float),
            log_error=np.array(log_errors),
            bytes=np.array(traffic),
            edges=topology.edges.astype(np.int32),
            places=np.array(node_coordinates, np.float32),
            names=np.array(node_names, str),
            byzantine=np.flatnonzero(is_byzantine),
            metric="consensus" if self._observer.optimum is None else "distance",
        )
