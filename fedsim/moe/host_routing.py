"""Routing of one host's tokens in one layer under a balancing rule."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.moe import rules
from fedsim.moe.rules import Balancing
from fedsim.moe.selection import Selected, kept
from fedsim.moe.streams import to_scores

if TYPE_CHECKING:
    from fedsim.moe.router_scores import Batch, RouterScores

# Sums over a host's tokens, in this order: selected scores, the same with biases, benefits of switching, the host's
# part of sum eps (A - L)^2, scores after dropping, dropped slots, gates, regret, auxiliary loss.
SUMS = ("score", "biased", "benefit", "penalty", "kept", "dropped", "gate", "regret", "aux")


class Part:
    """Routing of one host's tokens in one layer."""

    def __init__(
        self, rule: Balancing, s: RouterScores, batch: Batch, node: int, layer: int, bias: NDArray[np.float64]
    ) -> None:
        """Take the scores of one host's tokens in one layer from the batch, and select their experts.

        `s` is the routing problem. `batch.hosts` has the token indices of each host, and `s.records` their numbers.
        """
        token_indices = batch.hosts[node]
        self.rule = rule
        self.s = s
        self.layer = layer
        self.bias = bias
        self.scores = batch.scores[layer][token_indices]
        if batch.logits is None:
            self.logits = None
        else:
            self.logits = batch.logits[layer][token_indices]
        self._routed = len(self.scores)  # number of tokens with at least one expert
        tokens_on_earlier_hosts = int(s.records[:node].sum())
        self.selected = self._select(tokens_on_earlier_hosts)

    def _select(self, first: int) -> Selected:
        """Return the experts under the balancing rule. `first` is the number of tokens on the earlier hosts.

        Some rules select without the scores, or by other values, such as logits. `_selection_of` then computes the
        totals from the real scores. The rule bip gets its bias from an integer program, and mult selects by `scores *
        (1 + bias)`.
        """
        problem = self.s
        scores = self.scores
        match self.rule.bias_rule:
            case "force_balanced":
                return self._selection_of(rules.forced(len(scores), first, problem.experts, problem.top_k, problem.n))
            case "bip":
                return problem.select(
                    scores, rules.integer_programme_bias(scores, problem.top_k, self.rule.rule_rounds)
                )
            case "sinkhorn":
                values = scores if self.logits is None else self.logits
                bias = rules.sinkhorn_bias(values, self.rule.rule_rounds)
                return self._selection_of(problem.select(values, bias).experts)
            case "expert_choice":
                return self._let_experts_choose()
            case "aux_loss":
                return self._selection_of(
                    problem.select(self._shifted_scores(), bias=np.zeros(problem.experts)).experts
                )
            case _:
                return problem.select(scores, self.bias, multiply=self.rule.bias_rule == "mult")

    def _let_experts_choose(self) -> Selected:
        """Return the selection in which each expert takes its best tokens.

        Some tokens may get no expert, so `_routed` is set to the number of those that get one.
        """
        problem = self.s
        is_taken = rules.expert_choice(self.scores, problem.top_k)
        self._routed = int(is_taken.any(axis=1).sum())
        score = float(self.scores[is_taken].sum())
        # Tokens have different numbers of experts, which fit no array `[T, K]`.
        experts_unlisted = np.empty((len(self.scores), 0), np.int64)
        # This rule has no bias, so the biased total equals the plain one.
        return Selected(experts=experts_unlisted, loads=is_taken.sum(axis=0), score=score, biased=score)

    def _selection_of(self, experts: NDArray[np.int64]) -> Selected:
        chosen = np.take_along_axis(self.scores, experts, axis=1).sum()
        loads = np.bincount(experts.ravel(), minlength=self.s.experts)
        return Selected(experts, loads, float(chosen), float(chosen))

    def _shifted_scores(self) -> NDArray[np.float64]:
        assert self.logits is not None
        return to_scores(self.logits + self.bias, self.s.p.score_func)

    def proposal(self) -> NDArray[np.float64]:
        """Return this host's input `[E]` to the next update of the bias. Its meaning depends on the rule.

        For quantile balancing (qb), it is the bias that would balance these tokens. For aux_loss, it is the gradient of
        the auxiliary loss with respect to the bias. The other rules need none, and get zeros.
        """
        problem = self.s
        if self.rule.bias_rule == "qb":
            return rules.quantile_bias(self.scores, self.bias, problem.top_k, self.rule.rule_rounds)
        if self.rule.bias_rule == "aux_loss":
            return _aux_slope(self._shifted_scores(), self.logits, self.bias, self.selected.loads, problem)
        return np.zeros(problem.experts)

    def sums(self, best: NDArray[np.float64] | None) -> dict[str, float]:
        """Return this host's contribution to every sum over tokens.

        `score` and `biased` add up the selected scores without and with biases, and `gate` the gates. `kept` is the
        score that remains after full experts have dropped tokens: without a capacity, all of it. `best` is the best
        fixed bias `[layers, E]`, or None if no regret is recorded.
        """
        selected = self.selected
        sums = {"score": selected.score, "biased": selected.biased, "kept": selected.score, "gate": self._gate_sum()}
        if self.rule.capacity_factor is not None:
            sums["dropped"], sums["kept"] = self._dropped_slots_and_kept_score(self.rule.capacity_factor)
        if self.rule.bias_rule == "aux_loss":
            mean_loss, _ = rules.aux_loss(self._shifted_scores(), selected.loads, self.s.top_k)
            sums["aux"] = mean_loss * len(self.scores)
        if best is not None:
            sums["regret"] = self._regret(best_bias=best[self.layer])
        return sums

    def _gate_sum(self) -> float:
        """Return the sum of all gates. Normalised gates add up to 1 for each token that has an expert."""
        options = self.s.p
        are_normalised = options.route_norm and self.s.top_k > 1
        return options.route_scale * (self._routed if are_normalised else self.selected.score)

    def _dropped_slots_and_kept_score(self, capacity_factor: float) -> tuple[float, float]:
        """Return the number of slots beyond the capacity of their experts, and the total score of the others."""
        experts = self.selected.experts
        capacity = math.ceil(capacity_factor * self.s.top_k * len(self.scores) / self.s.experts)
        fits = kept(experts, self.scores, capacity, self.rule.drop_policy)
        chosen_scores = np.take_along_axis(self.scores, experts, axis=1)
        return float((~fits).sum()), float((chosen_scores * fits).sum())

    def _regret(self, best_bias: NDArray[np.float64]) -> float:
        """Return the dual value of these tokens at the host's bias, minus that at the best fixed bias.

        The dual value is the sum of the selected biased scores, minus the target load times the sum of the biases.
        """
        problem = self.s
        target_load = len(self.scores) * problem.top_k / problem.experts
        at_own_bias = self.selected.biased - target_load * self.bias.sum()
        at_best_bias = problem.select(self.scores, best_bias).biased - target_load * best_bias.sum()
        return at_own_bias - at_best_bias


def _aux_slope(
    scores: NDArray, logits: NDArray | None, bias: NDArray, loads: NDArray[np.int64], problem: RouterScores
) -> NDArray[np.float64]:
    """Return the gradient of the auxiliary loss `E sum_k f_k P_k` with respect to the bias that shifts the logits.

    f_k is expert k's share of all selections, and counts as constant. P_k is its mean score, after each token's scores
    are normalised to the sum 1.
    """
    assert logits is not None
    score_func = problem.p.score_func
    share = problem.experts * loads / (len(scores) * problem.top_k)  # E f
    if score_func == "softmax":
        # Softmax scores are coupled, and already normalised.
        return ((scores * share) - scores * (scores @ share)[:, None]).mean(axis=0)
    # `slope` is the derivative of a score by its own logit.
    if score_func == "sigmoid":
        slope = scores * (1 - scores)
    else:
        # The derivative of sqrt(softplus) is sigmoid / (2 sqrt(softplus)). The sigmoid is computed from tanh.
        slope = 0.5 * (1 + np.tanh((logits + bias) / 2)) / (2 * scores)
    total = scores.sum(axis=1, keepdims=True)
    weighted = (scores @ share)[:, None] / total
    return (slope / total * (share - weighted)).mean(axis=0)
