"""Measures the machines and links of a job, and writes them as a `cluster` section."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from itertools import permutations
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.cluster.platform import Platform
from fedsim.cluster.sites import MEGABIT
from fedsim.cluster.wiring import Wiring
from fedsim.errors import InputError
from fedsim.parallel.transport import Bytes, Transport, as_bytes

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout

Reals = NDArray[np.float64]
LARGE_MESSAGE_BYTES = 1 << 21  # bytes of a message that measures the bandwidth
SMALL_MESSAGE_BYTES = 64  # bytes of a message that measures the latency


def calibrate(scenario: str | Path, overrides: Sequence[str] = ()) -> dict[str, Any]:
    """Measure the `cluster` section of this job, with one node on each process. All processes call this.

    First, links are measured pair by pair, which finds slow hosts. Then all neighbours exchange messages at the same
    time, as in a round. If this takes longer than the speeds of the pairs predict, the speeds of all links are reduced
    by the same factor.

    Raises:
        InputError: there is only one process, or the processes do not have one node each.
    """
    from fedsim.parallel.collectives import connected
    from fedsim.parallel.machine import prepare as prepare_machine
    from fedsim.results.saved_scenarios import load_scenario
    from fedsim.runtime.build import gradient_seconds, prepare

    prepare_machine()
    transport = connected()
    prepared = prepare(load_scenario(scenario, overrides=overrides).runs[0])
    if transport.size < 2 or prepared.topology.n != transport.size:
        raise InputError(
            f"calibrate: got {transport.size} processes for {prepared.topology.n} nodes. Start one process "
            "for each node, with mpirun or torchrun"
        )
    rank_of_node = prepared.topology.position  # Each process has one node, so a node's position is its rank.

    # A gradient's time is that of the fastest node, and the speeds of all nodes are relative to it.
    own_seconds = gradient_seconds(prepared.scenario, prepared.problem, prepared.algorithm, prepared.layout)
    seconds = _gather_by_rank(transport, own_seconds)[rank_of_node]
    compute = {"gradient_seconds": float(seconds.min()), "speed": (seconds.min() / seconds).round(4).tolist()}

    # A pair is only as fast as its slower side, so a node's fastest pair is the best estimate of its own speed.
    speeds = _pairwise_speeds(transport)  # by sending and receiving rank
    upload = speeds.max(axis=1)[rank_of_node]
    download = speeds.max(axis=0)[rank_of_node]

    # A message must be large, so that its time shows the bandwidth and not the latency.
    message_bytes = max(LARGE_MESSAGE_BYTES, prepared.problem.dim * prepared.problem.dtype.itemsize)
    share_of_speed = _share_under_load(transport, prepared.layout, upload, download, message_bytes)
    links = {
        "upload": (upload * share_of_speed / MEGABIT).round(3).tolist(),
        "download": (download * share_of_speed / MEGABIT).round(3).tolist(),
        "latency": round(_latency(transport), 7),
    }
    return {"compute": compute, "links": links}


def _pairwise_speeds(transport: Transport) -> Reals:
    """Return the speed between each pair of processes, measured separately, in bytes/s, `[size, size]`."""
    speeds = np.zeros((transport.size, transport.size))
    for source, target in permutations(range(transport.size), 2):
        buffer = np.zeros(LARGE_MESSAGE_BYTES, np.uint8)
        sends = {target: buffer} if transport.rank == source else {}
        receives = {source: buffer} if transport.rank == target else {}
        speeds[source, target] = LARGE_MESSAGE_BYTES / _exchange_seconds(transport, sends, receives)
    return speeds


def _share_under_load(transport: Transport, layout: Layout, upload: Reals, download: Reals, size: int) -> float:
    """Return the fraction of the links' speed that remains if all neighbours send `size` bytes at the same time.

    `upload` and `download` have the speed of each node without this load. The fraction is the time that these speeds
    predict, divided by the measured time, but at most 1.
    """
    sources, targets = _directed_links(layout)
    own_node = layout.topology.order[transport.rank]
    neighbour_nodes = targets[sources == own_node]
    rank_of_node = layout.topology.position  # Each process has one node, so a node's position is its rank.
    peer_ranks = [int(rank_of_node[node]) for node in neighbour_nodes]
    message = np.zeros(size, np.uint8)
    sends = dict.fromkeys(peer_ranks, message)
    receives = {peer: np.zeros(size, np.uint8) for peer in peer_ranks}

    predicted = _predicted_seconds(sources, targets, upload, download, size)
    measured = _exchange_seconds(transport, sends, receives, times=6, average=np.mean)
    return min(1.0, predicted / measured)


def _directed_links(layout: Layout) -> NDArray[np.int64]:
    """Return the sending and the receiving nodes of both directions of every edge, `[2, links]`."""
    edges = layout.topology.edges
    if not len(edges):
        # The clients of a server have no edges, so the processes form a ring.
        nodes = layout.topology.order
        node_and_next = np.stack([nodes, np.roll(nodes, -1)], axis=1)
        edges = np.unique(np.sort(node_and_next), axis=0)  # A ring of two nodes would have its edge twice.
    reversed_edges = edges[:, ::-1]
    return np.concatenate([edges, reversed_edges]).T.copy()


def _predicted_seconds(
    source: NDArray[np.int64], target: NDArray[np.int64], upload: Reals, download: Reals, size: int
) -> float:
    """Return how long a cluster with these speeds `[n]` takes if each source sends `size` bytes to its target."""
    zeros = np.zeros(len(upload))
    wiring = Wiring(
        Platform(gradient_seconds=zeros, record_seconds=zeros, upload=upload, download=download, latency=zeros)
    )
    links = wiring.between(source, target)
    message_bytes = np.full(len(source), size)
    # All nodes are ready at time 0, and no link is busy.
    ready_times = zeros.copy()
    finish_times = wiring.send(links, message_bytes, ready_times, wiring.initial_free_times())
    return float(finish_times.max())


def _latency(transport: Transport) -> float:
    """Return the seconds in which every process sends a small message to the next one in a ring."""
    next_rank = (transport.rank + 1) % transport.size
    previous_rank = (transport.rank - 1) % transport.size
    sends = {next_rank: np.zeros(SMALL_MESSAGE_BYTES, np.uint8)}
    receives = {previous_rank: np.zeros(SMALL_MESSAGE_BYTES, np.uint8)}
    return _exchange_seconds(transport, sends, receives, times=20)


def _exchange_seconds(
    transport: Transport,
    sends: dict[int, Bytes],
    receives: dict[int, Bytes],
    times: int = 3,
    average: Callable[[list[float]], Any] = np.median,
) -> float:
    """Return the seconds that the slowest process needs for an exchange, averaged over repetitions after a warm-up.

    `sends` and `receives` have this process's messages by the rank of the peer. All processes call this, even if they
    have no messages.
    """
    durations = []
    for _ in range(times + 1):
        # This is a barrier, so that all processes start together.
        transport.all_gather(np.zeros(1, np.uint8))
        start = time.perf_counter()
        if sends or receives:
            transport.exchange(sends, receives)
        seconds_by_rank = _gather_by_rank(transport, time.perf_counter() - start)
        durations.append(float(seconds_by_rank.max()))
    return float(average(durations[1:]))


def _gather_by_rank(transport: Transport, own_seconds: float) -> Reals:
    """Return the durations that all processes pass to this function, in the order of their ranks."""
    bytes_by_rank = transport.all_gather(as_bytes(np.array([own_seconds])))
    return np.concatenate([part.view(np.float64) for part in bytes_by_rank])
