"""`asy_sonata` on real processes: the CPU time of a wake, and the time to a target with a slow process.

    mpirun -n 2 python -m benchmarks.live_mailboxes wake
    mpirun -n 4 python -m benchmarks.live_mailboxes slow

The baseline of a wake is a plain script with mpi4py and torch. All cases take turns, and the median counts.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import torch
from mpi4py import MPI

import fedsim
from benchmarks.mailboxes import DIM, RIDGE
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study

WORLD = MPI.COMM_WORLD
SECONDS = 0.5  # of a turn
TARGET = 1e-6
STEPS = {"asy_sonata": 0.3, "gradient_tracking": 0.07}  # tuned on a simulated cluster


def plain_wake_seconds(n: int) -> float:
    """Run the method on a ring that two processes share, and return the CPU time of a wake."""
    peer = 1 - WORLD.rank
    own = range(WORLD.rank * n // 2, (WORLD.rank + 1) * n // 2)
    A, b = torch.randn(40, DIM, dtype=torch.float64), torch.randn(40, dtype=torch.float64)
    zero = torch.zeros(DIM, dtype=torch.float64)
    neighbours = {i: sorted({(i - 1) % n, (i + 1) % n}) for i in own}
    w = 1 / (len(neighbours[own[0]]) + 1)
    states = {i: (zero, -A.T @ b / 40, -A.T @ b / 40, zero, dict.fromkeys(neighbours[i], (zero, zero))) for i in own}
    inboxes: dict[int, dict[int, Any]] = {i: {} for i in own}
    pending, status = [], MPI.Status()
    n_wakes = n_sent = n_received = 0

    def receive() -> None:
        nonlocal n_received
        while WORLD.Iprobe(source=peer, status=status):
            buffer = np.empty((2, DIM))
            WORLD.Recv(buffer, source=peer, tag=status.tag)
            n_received += 1
            message = torch.from_numpy(buffer)
            inboxes[status.tag % n][status.tag // n] = message[0], message[1]

    WORLD.Barrier()
    end, cpu_before = time.perf_counter() + SECONDS, time.process_time()
    while time.perf_counter() < end:
        for i in own:
            receive()
            x, z, g, rho, heard = states[i]
            v = x - 0.001 * z
            for j, (v_j, r_j) in inboxes[i].items():
                z = z + (r_j - heard[j][1])
                heard[j] = v_j, r_j
            inboxes[i].clear()
            x = w * v
            for v_j, _ in heard.values():
                x = x + w * v_j
            new_g = A.T @ (A @ x - b) / 40 + x
            z = z + (new_g - g)
            rho = rho + z
            for j in neighbours[i]:
                if j in inboxes:
                    inboxes[j][i] = v, w * rho
                else:
                    buffer = torch.cat((v, w * rho)).numpy()
                    pending.append((WORLD.Isend(buffer, peer, i * n + j), buffer))
                    n_sent += 1
            while pending and pending[0][0].Test():
                pending.pop(0)
            states[i] = x, w * z, new_g, rho, heard
            n_wakes += 1
    seconds = time.process_time() - cpu_before
    n_expected = WORLD.alltoall([n_sent, n_sent])[peer]
    while n_received < n_expected:
        receive()
    MPI.Request.Waitall([request for request, _ in pending])
    return seconds / n_wakes


def compare_wakes() -> None:
    for n in (2, 8):
        topology = {"kind": "ring" if n > 2 else "path", "n": n, "order": "given"}
        schedule = {"kind": "live", "horizon": 100, "unit": SECONDS}
        sections = {"topology": topology, "problem": RIDGE, "algorithm": {"kind": "asy_sonata", "eta": 0.001}}
        runner = prepare(load_study(sections | {"schedule": schedule}).runs[0]).runner()
        runner.start()
        turns = []
        for _ in range(9):
            plain = plain_wake_seconds(n)
            n_before, cpu_before = runner.counts.gradients, time.process_time()
            runner.advance(runner.now + 1)
            live = (time.process_time() - cpu_before) / (runner.counts.gradients - n_before)
            turns.append((1e6 * live, 1e6 * plain, live / plain))
        runner.close()
        if WORLD.rank == 0:
            live, plain, ratio = np.median(turns, axis=0)
            print(f"{n} nodes: fedsim {live:.0f} us, plain script {plain:.0f} us, ratio {ratio:.2f}")


def seconds_to_target(kind: str, slowness: int, folder: str) -> float:
    """Return the time of a ring of 8 nodes with gradients of 5 ms, interpolated between its last observations."""
    is_live = kind == "asy_sonata"
    metrics = fedsim.run(
        topology={"kind": "ring", "n": 8, "order": "given"},
        problem=RIDGE,
        algorithm={"kind": kind, "eta": STEPS[kind]},
        schedule={"horizon": 1500, "kind": "live" if is_live else "rounds"},
        record={"every": 20 if is_live else 2, "metrics": ["distance"]},
        stop={"distance": TARGET},
        engine={"gradient_seconds": 0.005, "slow": {1: slowness}},
        folder=folder,
    ).metrics[-2:]
    return float(np.interp(-np.log(TARGET), -np.log(metrics["distance"]), metrics["wall_seconds"], right=np.inf))


def compare_slow_ranks() -> None:
    with tempfile.TemporaryDirectory() as own_folder:
        folder = WORLD.bcast(own_folder)
        cases = [(kind, slowness) for kind in STEPS for slowness in (1, 5, 20)]
        turns = [
            [seconds_to_target(*case, f"{folder}/{turn}-{k}") for k, case in enumerate(cases)] for turn in range(3)
        ]
        WORLD.Barrier()
    for (kind, slowness), seconds in zip(cases, np.median(turns, axis=0), strict=True):
        if WORLD.rank == 0:
            print(f"{kind:<18} one process {slowness:>2} times slower: {seconds:5.2f} s")


if __name__ == "__main__":
    {"wake": compare_wakes, "slow": compare_slow_ranks}[sys.argv[1]]()
