"""Records the frames of a run. They only read the models, so they affect neither the state nor the counts."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.errors import RunError
from fedsim.results.frames import Frames, read_frames
from fedsim.runtime.observing.observation import Frame

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray

    from fedsim.engine.row_blocks import Models
    from fedsim.engine.runner import Runner
    from fedsim.runtime.observing.metrics import Observer
    from fedsim.runtime.observing.observation import Observation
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
    """Return how many observations a run of a sweep will make after its start. Return 0 for any other run.

    With this number, the run spreads its limited number of frames over the whole horizon at once. It then takes no
    frames that it would have to drop later. `every` is the interval of observations.
    """
    is_in_sweep = bool(p.scenario.cell)
    if not is_in_sweep:
        return 0
    if p.scenario.stop:  # The run may end early, so the number is unknown.
        return 0
    return float(p.scenario.horizon) // every


# The round or time of a frame, the logarithms of the nodes' errors, and the traffic of the edges.
_StoredFrame = tuple[float, "NDArray[Any]", "NDArray[Any]"]
# The traffic of the edges, and the errors of the nodes.
_Collected = tuple["NDArray[np.float64]", "NDArray[np.float64]"]


def _read_earlier_frames(folder: Path, n_observed: int) -> dict[int, _StoredFrame]:
    """Read the frames of a run's first `n_observed` observations, and return them by the number of the observation."""
    saved = read_frames(folder)
    if not saved:
        return {}
    frames = {}
    for index, observation in enumerate(saved.rows):  # Each observation is one row in the table of metrics.
        if observation < n_observed:
            frames[int(observation)] = (saved.clock[index], saved.log_error[index], saved.bytes[index])
    return frames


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
        is_resumed = n_observed > 0
        every = float(p.scenario.record.get("every", 1.0))

        # These attributes decide which observations get a frame.
        has_lost_traffic = is_resumed and traffic is None  # Such a checkpoint cannot continue the frames.
        self._max_frames = 0 if has_lost_traffic else most_frames(p)  # 0 switches frames off.
        self._stride = 1  # Every `_stride`-th observation gets a frame.
        self._n_planned_observations = _planned_observations(p, every)
        self._n_observed = n_observed
        # This is the round or time of the latest observation. Observations are made at 0, every, 2 every, and so on.
        self._last_clock = (n_observed - 1) * every if is_resumed else -math.inf

        # These attributes serve to store and write the frames.
        self._frame_by_observation: dict[int, _StoredFrame] = {}  # by the number of the observation
        self._last_stored_stride = 0  # the stride of the frame that was stored last, or 0 before the first one
        self._written_at = time.monotonic()
        self._collected_early: _Collected | None = None  # for the observation that is being made
        self._noted: dict[float, tuple[int, int, NDArray]] = {}  # number, stride and traffic, by the target of a row
        self._traffic_offset = np.zeros(1)  # added to the bytes of every edge; a resumed run has one value per edge
        if self._max_frames and traffic is not None:
            self._resume(n_observed, traffic)

    def _resume(self, n_observed: int, saved_traffic: NDArray) -> None:
        """Restore the edges' byte counts and the frames, as they were after `n_observed` observations."""
        # From now on, an edge's traffic is its saved value plus the bytes that the runner counts after this moment.
        already_counted = self._traffic()
        self._traffic_offset = saved_traffic - already_counted
        if self._prepared.layout.rank == 0:  # Only this rank stores frames.
            self._frame_by_observation = _read_earlier_frames(self._folder, n_observed)

    @property
    def is_active(self) -> bool:
        """Whether the run has frames."""
        return self._max_frames > 0

    @contextmanager
    def collecting(self, x: Models, mean: torch.Tensor | None) -> Iterator[None]:
        """Send the numbers for the coming `take` to rank 0 during a collective, so that they need no further delay."""
        if self._observer.now == self._last_clock or self._n_observed % self._next_stride():
            yield
            return
        wait = self._start_collecting([(self._runner.traffic(), self._observer.errors(x, mean))])
        yield
        (self._collected_early,) = wait()

    def take(self, observation: Observation) -> None:
        """Count an observation, and give every `stride`-th one a frame. Only rank 0 gets it."""
        if self._count(observation):
            observation.frame = self._frame_of(observation.models)

    def note(self, observation: Observation) -> None:
        """Do the part of `take` that needs the runner, but no other rank. `completing` does the rest."""
        if self.is_active and self._count(observation):
            self._noted[observation.target] = self._n_observed - 1, self._stride, self._runner.traffic().copy()

    @contextmanager
    def completing(self, observations: Sequence[Observation], means: Sequence[torch.Tensor | None]) -> Iterator[None]:
        """Give noted observations their frames, whose numbers are sent during a collective."""
        framed, own = [], []
        for seen, mean in zip(observations, means, strict=True):
            if seen.target in self._noted:
                number, stride, traffic = self._noted.pop(seen.target)
                framed.append((seen, number, stride))
                own.append((traffic, self._observer.errors(seen.models, mean)))
        wait = self._start_collecting(own)
        yield
        for (seen, number, stride), collected in zip(framed, wait(), strict=True):
            seen.frame = self._as_frame(number, stride, seen.now, collected)

    def _count(self, observation: Observation) -> bool:
        """Count an observation, and return whether it gets a frame."""
        # A run may be observed twice at the same round or time, if a limit allows no further step. This counts once.
        if observation.now == self._last_clock:
            return False
        number = self._n_observed
        self._stride = self._next_stride()
        self._n_observed += 1
        self._last_clock = observation.now
        return number % self._stride == 0

    def _next_stride(self) -> int:
        """Return the stride at the next observation."""
        # Double the stride until all frames fit: those up to now, or up to the horizon if the run has planned for it.
        # Besides one frame per full stride, there is one for the start, and a spare one for the end of the run.
        stride = self._stride
        while max(self._n_observed, self._n_planned_observations) // stride + 2 > self._max_frames:
            stride *= 2
        return stride

    def keep(self, observation: Observation) -> None:
        """Store the frame of a recorded observation, if it has one."""
        if observation.frame:
            self._store(observation.frame)

    def _store(self, frame: Frame) -> None:
        """Store a frame, and rewrite the file from time to time."""
        # A frame may be stored some time after it was taken, so its own stride counts, and not the current one.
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
        if self.is_active and not has_frame_already and (frame := self._frame_of(self._runner.models())):
            self._store(frame)

    def write_and_get_state(self) -> dict[str, NDArray[Any]]:
        """Write the frames, and return what a checkpoint needs to continue them."""
        self.write()
        return {TRAFFIC: self._traffic()} if self._max_frames else {}

    def _traffic(self) -> NDArray[np.float64]:
        """Return the bytes that each edge has carried since the run first started. Only rank 0 gets those of all."""
        ((traffic, _),) = self._start_collecting([(self._runner.traffic(), np.empty(0))])()
        return traffic

    def _start_collecting(self, own: Sequence[_Collected]) -> Callable[[], list[_Collected]]:
        """Send this rank's numbers for some frames. Return a function that waits, and gives rank 0 those of all."""
        layout = self._prepared.layout
        collected = [(self._traffic_offset + traffic, errors) for traffic, errors in own]
        if layout.size == 1 or not own:
            return lambda: collected
        message = [(errors, np.flatnonzero(traffic), traffic[traffic != 0]) for traffic, errors in own]
        wait = layout.transport.start_gather_on_root(message)

        def finish() -> list[_Collected]:
            for index, by_rank in enumerate(zip(*wait() or (), strict=True)):
                traffic, _ = collected[index]
                for _, edges, n_bytes in by_rank[1:]:
                    traffic[edges] += n_bytes
                collected[index] = traffic, np.concatenate([errors for errors, _, _ in by_rank])
            return collected

        return finish

    def _frame_of(self, x: Models) -> Frame | None:
        """Return the nodes' errors and the edges' traffic at the latest observation. Only rank 0 gets them."""
        collected = self._collected_early
        self._collected_early = None
        if collected is None:
            (collected,) = self._start_collecting([(self._runner.traffic(), self._observer.errors(x))])()
        return self._as_frame(self._n_observed - 1, self._stride, self._last_clock, collected)

    def _as_frame(self, number: int, stride: int, clock: float, collected: _Collected) -> Frame | None:
        """Return a frame on rank 0. Its numbers have little precision, to keep the file small."""
        if self._prepared.layout.rank > 0:
            return None
        traffic, errors = collected
        with np.errstate(all="ignore"):
            log_error = np.log10(errors[self._prepared.topology.position]).astype(np.float16)
            return Frame(number, stride, clock, log_error, traffic.astype(np.float32))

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
