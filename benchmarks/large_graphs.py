"""Optimal weights and constants of large graphs: `python -m benchmarks.large_graphs`."""

from __future__ import annotations

import os
import tempfile
import time
from typing import Any

import networkx as nx

import fedsim

PROBLEM = {"kind": "quadratic", "dim": 2, "shape": "diagonal"}


def seconds(graph: nx.Graph, algorithm: dict[str, Any], **sections: Any) -> float:
    """Return the CPU time of a run of one round, or of one unit of time, without any cached solution."""
    with tempfile.TemporaryDirectory() as folder:
        os.environ["FEDSIM_CACHE"] = f"{folder}/cache"
        run = {"problem": PROBLEM, "schedule": {"horizon": 1}, "folder": f"{folder}/run"}
        start = time.process_time()
        fedsim.run(topology=graph, algorithm=algorithm, **run, **sections)
        return time.process_time() - start


def main() -> None:
    dgd = {"kind": "dgd", "eta": 0.01}
    seconds(nx.cycle_graph(4), dgd, mixing={"kind": "fdla"})  # This loads the libraries.
    graphs = {n: nx.barabasi_albert_graph(n, 2, seed=1) for n in (50, 256, 800)}
    of_clarabel = seconds(graphs.pop(50), dgd, mixing={"kind": "fdla"})
    print(f"fdla, 50 nodes, by Clarabel: {of_clarabel:.1f} s")
    for n, graph in graphs.items():
        print(f"fdla, {n} nodes: {seconds(graph, dgd, mixing={'kind': 'fdla'}) / of_clarabel:.2f} times as long")

    for n in 10_000, 30_000, 100_000:
        graph = nx.random_regular_graph(4, n, seed=1)
        baseline = seconds(graph, {"kind": "decentlam", "eta": 0.01})
        print(f"4-regular, {n} nodes, DecentLaM, which computes no constant: {baseline:.1f} s")
        for algorithm in {"kind": "dproxsgt", "eta": 0.01}, {"kind": "admm", "penalty": "auto"}:
            print(f"  {algorithm['kind']}: {seconds(graph, algorithm) / baseline:.1f} times as long")
        start = time.process_time()
        fedsim.gossip_rates(graph, kind="uniform")
        print(f"  chi1 and chi2: {time.process_time() - start:.1f} s")


if __name__ == "__main__":
    main()
