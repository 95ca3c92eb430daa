"""Whole runs with a file for each node, on ranks that are forks of one process and count their bytes and waits.

    python -m support.imitated_job FOLDER 4,64 [CASE ...]

It prints JSON with the largest costs of any rank, by size, case and phase.
"""

import contextlib
import gc
import json
import multiprocessing
import os
import queue
import sys
import threading
from collections import Counter, defaultdict, deque
from multiprocessing.connection import wait
from pathlib import Path

import numpy as np

import fedsim
from fedsim.parallel import collectives, detect
from fedsim.parallel.transport import COLLECTIVE, PLAIN
from fedsim.runtime import job_advancer
from fedsim.runtime.observing import backlog
from fedsim.runtime.play import Simulation
from support.node_cases import METHODS, PRIVATE
from support.threads import ThreadTransport

FEATURES, ROUNDS = 100, 10
LOGISTIC = {"kind": "logistic", "l2": 0.01, "data": {"kind": "npz", "file": "{node}.npz"}}
SGT = {"kind": "dproxsgt", "eta": 0.01}
CASES = {
    "dadao": {"algorithm": {"kind": "dadao"}, "schedule": {"horizon": 0.25}, "record": {"every": 0.025}},
    "cdproxsgt": METHODS["cdproxsgt"] | {"problem": LOGISTIC | {"composite": {"kind": "l1", "weight": 1e-3}}},
    "fzoos": {
        "problem": {"kind": "synthetic_quadratic", "dim": 2},
        "algorithm": {"kind": "fzoos_gossip", "features": 10, "gossip": 1, "local_steps": 1},
    },
    "diff2": PRIVATE | {"algorithm": PRIVATE["algorithm"] | {"gossip": 1}},
    "balancing": {
        "problem": {"kind": "router_scores", "file": "{node}.npy"},
        "algorithm": {"kind": "router_replay", "bias_rule": "sign", "bias_sync": "gossip", "oracle": "none"},
    },
    "logistic": {},
    "ridge": {"problem": LOGISTIC | {"kind": "ridge", "data": LOGISTIC["data"] | {"task": "regression"}}},
    "table": {
        "problem": LOGISTIC | {"data": {"kind": "csv", "file": "{node}.csv", "label": "y", "normalise": "columns"}}
    },
}


class ForkTransport(ThreadTransport):
    """A rank with a single inbox. `costs` has its waits and its sent and received bytes in each phase."""

    def __init__(self, rank, inboxes):
        super().__init__(rank, inboxes)
        self._inbox = queue.SimpleQueue()
        self._arrived = defaultdict(deque)
        self.costs = defaultdict(Counter)
        self.phase = "start"
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self):
        """Keep the pipe empty, so that no sender waits for the computations of this rank."""
        while True:
            self._inbox.put(self._mail[self.rank].get())

    def start_any(self, sends, sources, channel=PLAIN):
        for peer, buffer in sends.items():
            self._mail[peer].put(((self.rank, channel), buffer.tobytes()))
            self.costs[self.phase]["sent"] += buffer.nbytes
        self.calls += 1
        self.costs[self.phase]["waits"] += 1
        return lambda: {peer: self._next((peer, channel)) for peer in sources}

    def _next(self, wanted):
        self.waiting = True
        while not self._arrived[wanted]:
            source, message = self._inbox.get()
            self._arrived[source].append(message)
        self.waiting = False
        message = np.frombuffer(self._arrived[wanted].popleft(), np.uint8).copy()
        self.costs[self.phase]["received"] += message.nbytes
        return message

    def broadcast(self, buffer):
        """Pass the buffer down a binary tree, as the libraries do."""
        if self.rank:
            buffer = self._next(((self.rank - 1) // 2, COLLECTIVE))
        self.start_any(dict.fromkeys(range(self.size)[2 * self.rank + 1 : 2 * self.rank + 3], buffer), (), COLLECTIVE)
        return buffer

    def abort(self, message):
        print(message, file=sys.stderr, flush=True)
        os._exit(1)


def write(n):
    for node in range(n):
        rng = np.random.default_rng(node)
        X = rng.normal(size=(120, FEATURES)) / 10
        y = (10 * X[:, 0] + rng.normal(size=len(X)) > 0).astype(int)
        np.savez(f"{node}.npz", X=X, y=y)
        header = ",".join([*(f"x{column}" for column in range(FEATURES)), "y"])
        np.savetxt(f"{node}.csv", np.column_stack([X, y]), "%.4g", ",", header=header, comments="")
        np.save(f"{node}.npy", rng.random((ROUNDS, 2, 20, 50)))


def run(case, n, folder):
    usual = {"problem": LOGISTIC, "algorithm": SGT, "schedule": {"horizon": ROUNDS}, "engine": {"timeout": 900}}
    return fedsim.run(topology={"kind": "ring", "n": n}, **usual | CASES[case], folder=folder)


def run_rank(rank, inboxes, cases):
    transport = ForkTransport(rank, inboxes)

    def in_phase(function, phase, afterwards):
        def call(*arguments):
            transport.phase = phase
            value = function(*arguments)
            transport.phase = afterwards
            return value

        return call

    Simulation.run = in_phase(Simulation.run, "observations", "end")
    job_advancer.JobAdvancer._run_piece = in_phase(job_advancer.JobAdvancer._run_piece, "rounds", "observations")
    # The meetings must not depend on the speed of the machine.
    backlog.JOB_GROUP_SECONDS = backlog.JOB_METRIC_SECONDS = job_advancer.OLD_ROWS_SECONDS = 1e9
    collectives._transport = None
    detect.connect = lambda *_: transport
    collectives.connected(timeout=900)
    for case in cases:
        transport.phase = "start"
        transport.costs.clear()
        run(case, transport.size, f"{case}-{transport.size}")
        Path(f"{case}-{transport.size}-{rank}.json").write_text(json.dumps(transport.costs))
    transport.barrier()
    collectives.leave_alone()


def largest_costs(size, cases):
    context = multiprocessing.get_context("fork")
    inboxes = [context.SimpleQueue() for _ in range(size)]
    ranks = [context.Process(target=run_rank, args=(rank, inboxes, cases)) for rank in range(size)]
    with contextlib.ExitStack() as stack:
        for process in ranks:
            process.start()
            stack.callback(process.kill)
        while running := [process.sentinel for process in ranks if process.is_alive()]:
            wait(running)
            assert not any(process.exitcode for process in ranks)
    costs = {case: defaultdict(Counter) for case in cases}
    for case in cases:
        for rank in range(size):
            for phase, counts in json.loads(Path(f"{case}-{size}-{rank}.json").read_text()).items():
                costs[case][phase] |= Counter(counts)
    return costs


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    sizes = [*map(int, sys.argv[2].split(","))]
    names = sys.argv[3:] or [*CASES]
    detect.allow_open_files(2 * max(sizes))
    write(max(sizes))
    # The forks inherit the imports and the compiled functions of these runs.
    for name in names:
        run(name, max(sizes), f"{name}-alone")
    gc.freeze()  # A collection would make each fork copy the pages of all objects.
    print(json.dumps({size: largest_costs(size, names) for size in sizes}))
