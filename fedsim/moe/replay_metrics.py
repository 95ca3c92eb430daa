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
        """Unpack the mean of the vectors that the hosts report, for the routing problem `s`.

        Each host reports only its own part, so n times the mean restores all biases and the totals. `SUMS` names the
        totals over tokens. `first_bias` is the bias of host 0, and `optimum` the largest total score under balanced
        loads.
        """
        self.s = s
        n = s.n
        size = s.layers * s.experts
        total = mean * n
        # The vector has the biases of all hosts, the loads, the sums over tokens, and last the optimum.
        parts = np.split(total, np.cumsum([n * size, size, len(SUMS) * s.layers]))
        self.bias = parts[0].reshape(n, s.layers, s.experts)
        self.first_bias = self.bias[0]
        self.loads = np.round(parts[1]).reshape(s.layers, s.experts)
        self.sums: dict[str, NDArray[np.float64]] = dict(zip(SUMS, parts[2].reshape(len(SUMS), s.layers), strict=True))
        # Every host reports the same optimum, so it is read from the mean and not from the total.
        self.optimum = float(mean[-1])

    def metric(self, name: str, multiply: bool = False) -> float:
        """Return one metric by its name.

        `score_ratio` divides the score that was kept after dropping tokens by the optimum. Maxvio is the largest load
        over the mean load, minus 1. Only `maxvio_global` routes tokens anew, and needs `multiply`: whether the rule
        selects by `scores * (1 + bias)`. `self.bias` has the biases of all hosts, `first_bias` those of host 0, and
        `self.s` is the problem.
        """
        if name in self.sums:
            return self._metric_of_sum(name)
        match name:
            case "score_ratio":
                return float(self.sums["kept"].sum() / self.optimum)
            case "lagrangian":
                return self._lagrangian()
            case "gap":
                return self._dual_value() - self.optimum
            case "maxvio_global":
                return self._maxvio_of_held_out(multiply)
            case "maxvio_floor":
                return theory.sampling_floor(self.s.tokens, self.s.experts, self.s.top_k)
            case _:
                return theory.balance_metric(name, self.loads, self.first_bias, self.bias)

    def _metric_of_sum(self, name: str) -> float:
        """Return a sum over tokens as a metric.

        The gates and the auxiliary loss (aux) are averaged over tokens and layers. `dropped` is a share of all
        selections, of which each token makes `top_k` in each layer. Other sums stay totals.
        """
        problem = self.s
        by_layer = self.sums[name]
        if name in ("gate", "aux"):
            return float(by_layer.mean() / problem.tokens)
        if name == "dropped":
            return float(by_layer.sum() / (problem.tokens * problem.top_k * problem.layers))
        return float(by_layer.sum())

    def _lagrangian(self) -> float:
        target_load = self.s.tokens * self.s.top_k / self.s.experts
        return float(self.sums["biased"].sum() - target_load * self.first_bias.sum())

    def _dual_value(self) -> float:
        layers = zip(self.sums["biased"], self.first_bias, strict=True)
        return sum(dual_value(biased, bias, self.s.tokens, self.s.top_k) for biased, bias in layers)

    def _maxvio_of_held_out(self, multiply: bool) -> float:
        """Return the largest load over the mean load, minus 1, on tokens that represent the whole stream.

        The tokens are routed with the current bias of host 0, which all hosts share. With `multiply`, experts are
        selected by `scores * (1 + bias)` instead of `scores + bias`.
        """
        problem = self.s
        layers = zip(problem.held_out, self.first_bias, strict=True)
        loads = np.stack([problem.select(scores, bias, multiply).loads for scores, bias in layers])
        return theory.load_metrics(loads.astype(float), problem.n)["maxvio"]
