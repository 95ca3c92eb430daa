"""Metrics of `router_replay`, computed from the mean of all hosts' output vectors."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.moe import theory
from fedsim.moe.host_routing import SUMS
from fedsim.moe.oracle import dual_value

if TYPE_CHECKING:
    from fedsim.moe.router_scores import RouterScores


class View:
    """Parts of the mean of all hosts' output vectors."""

    def __init__(self, mean: NDArray[np.float64], s: RouterScores) -> None:
        self.s = s
        n = s.n
        size = s.layers * s.experts
        total = mean * n
        # The vector has the biases of all hosts, the loads, the sums over tokens, and last the optimum.
        parts = np.split(total, np.cumsum([n * size, size, len(SUMS) * s.layers]))
        self.bias = parts[0].reshape(n, s.layers, s.experts)
        self.first_bias = self.bias[0]
        self.loads = np.round(parts[1]).reshape(s.layers, s.experts)
        self.sums = dict(zip(SUMS, parts[2].reshape(len(SUMS), s.layers), strict=True))
        # Every host reports the same optimum, so it is read from the mean and not from the total.
        self.optimum = float(mean[-1])

    def metric(self, name: str, multiply: bool = False) -> float:
        """Return one metric by its name. `multiply` selects experts by scores times 1 + bias."""
        problem = self.s
        if name in ("gate", "aux"):
            return float(self.sums[name].mean() / problem.tokens)
        if name == "dropped":
            return float(self.sums[name].sum() / (problem.tokens * problem.top_k * problem.layers))
        if name in self.sums:
            return float(self.sums[name].sum())
        if name == "score_ratio":
            return float(self.sums["kept"].sum() / self.optimum)
        if name == "lagrangian":
            target = problem.tokens * problem.top_k / problem.experts
            return float(self.sums["biased"].sum() - target * self.first_bias.sum())
        if name == "gap":
            pairs = zip(self.sums["biased"], self.first_bias, strict=True)
            return sum(dual_value(biased, bias, problem.tokens, problem.top_k) for biased, bias in pairs) - self.optimum
        if name == "maxvio_global":
            pairs = zip(problem.held_out, self.first_bias, strict=True)
            loads = np.stack([problem.select(scores, bias, multiply).loads for scores, bias in pairs])
            return theory.load_metrics(loads.astype(float), problem.n)["maxvio"]
        if name == "maxvio_floor":
            return theory.sampling_floor(problem.tokens, problem.experts, problem.top_k)
        return theory.balance_metric(name, self.loads, self.first_bias, self.bias)
