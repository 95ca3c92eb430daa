"""Metrics of `router_replay`, computed from the hosts' output vectors."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.data.holding import has_all_records
from fedsim.moe import theory
from fedsim.moe.host_routing import SUM_NAMES
from fedsim.moe.oracle import dual_value
from fedsim.system.rank_parts import OfExtremes, RankPart

if TYPE_CHECKING:
    from fedsim.moe.router_scores import RouterScores


def metrics_of_all_biases(problem: RouterScores) -> dict[str, OfExtremes]:
    """Return the largest difference of the biases between hosts (`bias_spread`) and between experts (`bias_range`)."""

    def biases(terms: NDArray) -> NDArray:
        return terms[:, problem.dim : 2 * problem.dim] * problem.n

    def ranges(terms: NDArray) -> NDArray:
        return np.ptp(biases(terms).reshape(-1, problem.layers, problem.experts), axis=2)

    return {
        "bias_spread": OfExtremes(biases, lambda lowest, highest: float((highest - lowest).max())),
        "bias_range": OfExtremes(ranges, lambda _, highest: float(highest.max())),
    }


class View:
    """Parts of the mean of all hosts' output vectors."""

    def __init__(self, mean: NDArray[np.float64], problem: RouterScores) -> None:
        """Unpack the mean of the vectors that the hosts report.

        A host's vector has five parts, in this order:

        - its biases `[layers, E]` if it is host 0, and otherwise zeros.
        - its biases, for `metrics_of_all_biases` and the saved models.
        - loads `[layers, E]` of its own tokens.
        - totals `[SUM_NAMES, layers]` over its own tokens.
        - the optimum, a single number.
        """
        self.problem = problem
        sum_over_hosts = mean[:-1] * problem.n  # without the optimum
        of_host_0, _, loads = sum_over_hosts[: 3 * problem.dim].reshape(3, problem.layers, problem.experts)
        totals = sum_over_hosts[3 * problem.dim :]

        self.bias_of_host_0 = of_host_0
        # The loads are whole numbers, but taking the mean may have caused rounding errors.
        self.loads = np.round(loads)
        totals_by_layer = totals.reshape(len(SUM_NAMES), problem.layers)
        self.sums: dict[str, NDArray[np.float64]] = dict(zip(SUM_NAMES, totals_by_layer, strict=True))
        # The largest total score under balanced loads. Every host reports the same, so it is read from the mean.
        self.optimum = float(mean[-1])

    def metric(self, name: str, multiply: bool = False) -> Any:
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
                return theory.balance_metric(name, self.loads, self.bias_of_host_0, self.problem.n)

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
        """Return the dual value at the current biases, added up over the layers.

        No assignment with balanced loads has a higher total score than this.
        """
        biased_total_by_layer = self.sums["biased"]  # the sum of `score + bias` over the selected experts of all tokens
        layers = zip(biased_total_by_layer, self.bias_of_host_0, strict=True)
        return sum(dual_value(total, bias, self.problem.tokens, self.problem.top_k) for total, bias in layers)

    def _maxvio_of_held_out(self, multiply: bool) -> float | RankPart:
        """Return the largest load over the mean load, minus 1, on tokens that represent the whole stream.

        The tokens are routed with the current bias of host 0, which all hosts share. With `multiply`, experts are
        selected by `scores * (1 + bias)` instead of `scores + bias`.
        """
        problem = self.problem
        layers = zip(problem.held_out, self.bias_of_host_0, strict=True)
        loads = np.stack([problem.select(scores, bias, multiply).loads for scores, bias in layers])

        def finish(by_rank: list[NDArray]) -> float:
            return theory.load_metrics(np.sum(by_rank, axis=0).astype(float), problem.n)["maxvio"]

        return finish([loads]) if has_all_records(problem) else RankPart(loads, finish)
