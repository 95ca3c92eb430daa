"""Counts the random clusters with slow or distant links on which DADAO diverges with its default settings.

    python -m benchmarks.slow_gossip [--first 0] [--count 100]

A run converges if its squared distance falls by the factor 1e6. The exit code is 1 if some run does not.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections import Counter
from typing import Any

import networkx as nx
import numpy as np

import fedsim

DIM = 5
GOAL = 1e-6


def random_scenario(number: int) -> dict[str, Any]:
    """Return a graph of 4 to 30 nodes, its rates, a quadratic problem, and a cluster with gradients of 0.1 s."""
    rng = np.random.default_rng(number)
    n = int(rng.integers(4, 31))
    graphs = [
        nx.star_graph(n - 1),
        nx.complete_graph(n),
        nx.cycle_graph(n),
        nx.path_graph(n),
        nx.wheel_graph(n),
        nx.ladder_graph(n // 2),
        nx.barbell_graph(n // 2, 0),
        nx.barabasi_albert_graph(n, 1, seed=number),
        nx.barabasi_albert_graph(n, 2, seed=number),
        nx.complete_bipartite_graph(2, n - 2),
    ]
    graph = graphs[number % len(graphs)]

    def seconds_by_node(least: float, most: float) -> np.ndarray:
        """Return equal values, log-normal ones, or equal ones with an outlier."""
        median = math.exp(rng.uniform(math.log(least), math.log(most)))
        is_outlier = np.arange(len(graph)) == rng.integers(len(graph))
        factors = [np.ones(len(graph)), rng.lognormal(0, 1, len(graph)), np.where(is_outlier, 30.0, 1.0)]
        return median * factors[rng.integers(len(factors))]

    megabits = 64e-6 * DIM
    links = {"latency": seconds_by_node(1e-3, 0.1).tolist(), "upload": (megabits / seconds_by_node(1e-5, 0.1)).tolist()}
    speed = rng.lognormal(0, rng.choice([0, 0.5]), len(graph)).tolist()
    condition = float(rng.choice([3, 10, 100, 300]))
    return {
        "seed": number,
        "topology": graph,
        "rates": {"kind": str(rng.choice(["uniform", "degree", "sdp"]))},
        "problem": {"kind": "quadratic", "dim": DIM, "condition": condition},
        "algorithm": {"kind": "dadao"},
        "cluster": {"compute": {"gradient_seconds": 0.1, "speed": speed}, "links": links},
        "schedule": {"horizon": round(500 * math.sqrt(condition))},
        "record": {"every": 25, "metrics": ["distance"]},
    }


def outcome_of(scenario: dict[str, Any]) -> str:
    """Return whether a run has converged, has diverged, or is undecided at its horizon."""
    distances = []
    try:
        for step in fedsim.steps(scenario):
            distances.append(step.metrics["distance"])
            if distances[-1] < GOAL * distances[0]:
                return "converged"
    except fedsim.Diverged:
        return "diverged"
    return "diverged" if distances[-1] > distances[0] else "undecided"


def main() -> None:
    """Print the clusters that do not converge, and the totals."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--count", type=int, default=100)
    options = parser.parse_args()
    totals = Counter[str]()
    for number in range(options.first, options.first + options.count):
        outcome = outcome_of(random_scenario(number))
        totals[outcome] += 1
        if outcome != "converged":
            print(f"cluster {number}: {outcome}", flush=True)
    print(dict(totals))
    sys.exit(totals["converged"] < options.count)


if __name__ == "__main__":
    main()
