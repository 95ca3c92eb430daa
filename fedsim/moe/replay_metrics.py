"""Metrics of `router_replay`, computed from the mean of all hosts' output vectors."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.moe import theory
from fedsim.moe.host_routing import SUM_NAMES
from fedsim.moe.oracle import dual_value

if TYPE_CHECKING:
    from fedsim.moe.router_scores import RouterScores


class View:
    """Parts of the mean of all hosts' output vectors."""

    def __init__(self, mean: NDArray[np.float64], problem: RouterScores) -> None:
        """Unpack the mean of the vectors that the hosts report.

        A vector has four parts: the biases of every host, the loads, the totals over tokens, and the optimum. Each host
        reports its own biases, with 0 for those of other hosts, and the loads and totals of its own tokens.
        """
        self.problem = problem
        n_hosts = problem.n
        n_loads = problem.layers * problem.experts
        biases_end = n_hosts * n_loads  # Each host has one bias for each load.
        loads_end = biases_end + n_loads
        totals_end = loads_end + len(SUM_NAMES) * problem.layers
        sum_over_hosts = mean * n_hosts
        biases = sum_over_hosts[:biases_end]
        loads = sum_over_hosts[biases_end:loads_end]
        totals = sum_over_hosts[loads_end:totals_end]

        self.biases_by_host = biases.reshape(n_hosts, problem.layers, problem.experts)
        self.bias_of_host_0 = self.biases_by_host[0]
        # The loads are whole numbers, but taking the mean may have caused rounding errors.
        self.loads = np.round(loads).reshape(problem.layers, problem.experts)
        totals_by_layer = totals.reshape(len(SUM_NAMES), problem.layers)
        self.sums: dict[str, NDArray[np.float64]] = dict(zip(SUM_NAMES, totals_by_layer, strict=True))
        # The largest total score under balanced loads. Every host reports the same, so it is read from the mean.
        self.optimum = float(mean[-1])

    def metric(self, name: str, multiply: bool = False) -> float:
        """Return one metric by its name.

        - score_ratio: the total score after dropping tokens, divided by the optimum under balanced loads.
        - lagrangian: the total biased score, minus the target load times the sum of the biases.
        - gap: the upper bound of the total score that the current bias proves, minus the optimum.
        - maxvio_global: `max load / mean load - 1` on held-out tokens. With `multiply`, these tokens select their
          experts by `scores * (1 + bias)`.
        - maxvio_floor: the expected `max load / mean load - 1` from random sampling alone.

        Any other name is a total over tokens, or a statistic of the loads or biases.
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
                return theory.sampling_floor(self.problem.tokens, self.problem.experts, self.problem.top_k)
            case _:
                return theory.balance_metric(name, self.loads, self.bias_of_host_0, self.biases_by_host)

    def _metric_of_sum(self, name: str) -> float:
        """Return a sum over tokens as a metric.

        The gates and the auxiliary loss (aux) are averaged over tokens and layers. `dropped` is a share of all
        selections, of which each token makes `top_k` in each layer. Other sums stay totals.
        """
        problem = self.problem
        by_layer = self.sums[name]
        if name in ("gate", "aux"):
            return float(by_layer.mean() / problem.tokens)
        if name == "dropped":
            return float(by_layer.sum() / (problem.tokens * problem.top_k * problem.layers))
        return float(by_layer.sum())

    def _lagrangian(self) -> float:
        """Return the total biased score, minus the target load times the sum of the biases."""
        target_load = self.problem.tokens * self.problem.top_k / self.problem.experts
        return float(self.sums["biased"].sum() - target_load * self.bias_of_host_0.sum())

    def _dual_value(self) -> float:
        """Return the upper bound of the total score under balanced loads that the biases prove, over all layers."""
        layers = zip(self.sums["biased"], self.bias_of_host_0, strict=True)
        return sum(dual_value(biased, bias, self.problem.tokens, self.problem.top_k) for biased, bias in layers)

    def _maxvio_of_held_out(self, multiply: bool) -> float:
        """Return the largest load over the mean load, minus 1, on tokens that represent the whole stream.

        The tokens are routed with the current bias of host 0, which all hosts share. With `multiply`, experts are
        selected by `scores * (1 + bias)` instead of `scores + bias`.
        """
        problem = self.problem
        layers = zip(problem.held_out, self.bias_of_host_0, strict=True)
        loads = np.stack([problem.select(scores, bias, multiply).loads for scores, bias in layers])
        return theory.load_metrics(loads.astype(float), problem.n)["maxvio"]
