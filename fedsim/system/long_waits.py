"""Tells the user what a long preparation computes, and how to avoid it."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from fedsim.files import RANKS
from fedsim.system.compilation import COMPILATION

LONG_SECONDS = 3.0  # of computation. Waiting for other programs, or for the compiler, does not count.
# These generators of networkx try every pair of nodes.
PAIRWISE_GENERATORS = ("erdos_renyi", "gnp_random", "binomial")


@contextmanager
def announced_if_slow(what: str, remedy: str) -> Iterator[None]:
    """Tell the user `what` is being computed and how to skip it, once the block has used `LONG_SECONDS` of CPU time.

    A background thread checks the time, and prints at most one line on standard error.
    """
    done = threading.Event()

    def cpu_seconds_without_compilation() -> float:
        return time.process_time() - COMPILATION.seconds

    def watch(cpu_seconds_at_start: float) -> None:
        seconds_between_checks = LONG_SECONDS / 3
        while not done.wait(seconds_between_checks):
            if COMPILATION.active:
                continue
            cpu_seconds_used = cpu_seconds_without_compilation() - cpu_seconds_at_start
            if cpu_seconds_used > LONG_SECONDS:
                print(f"fedsim: computing {what}. To skip this, {remedy}", file=sys.stderr, flush=True)
                return

    # Launchers store the rank of a process in one of these environment variables. Only one process should print.
    is_rank_zero = all(os.environ.get(name, "0") == "0" for name in RANKS)
    if is_rank_zero:
        threading.Thread(target=watch, args=(cpu_seconds_without_compilation(),), daemon=True).start()
    try:
        yield
    finally:
        done.set()


def announced_if_slow_graph(section: Mapping[str, Any]) -> AbstractContextManager[None]:
    """Tell the user if the generator in the section `topology` takes long, and name a faster one if there is one."""
    kind = section.get("kind")
    if kind is None:
        return nullcontext()
    remedy = "use fewer nodes or edges, or read the graph from a file"
    if kind.removesuffix("_graph") in PAIRWISE_GENERATORS:
        remedy = "set topology.kind=fast_gnp_random_graph, which has the same distribution and does not try all pairs"
    return announced_if_slow(f"the graph {kind}", remedy)
