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
        tokens = batch.hosts[node]
        self.rule = rule
        self.s = s
        self.layer = layer
        self.bias = bias
        self.scores = batch.scores[layer][tokens]
        if batch.logits is None:
            self.logits = None
        else:
            self.logits = batch.logits[layer][tokens]
        self._routed = len(self.scores)  # number of tokens with at least one expert
        first = int(s.records[:node].sum())
        self.selected = self._selected(first)

    def _selected(self, first: int) -> Selected:
        """Return the experts under the balancing rule. `first` is the number of tokens on the earlier hosts."""
        rule = self.rule
        s = self.s
        scores = self.scores
        if rule.bias_rule == "force_balanced":
            return self._of(rules.forced(len(scores), first, s.experts, s.top_k, s.n))
        if rule.bias_rule == "bip":
            return s.select(scores, rules.integer_programme_bias(scores, s.top_k, rule.rule_rounds))
        if rule.bias_rule == "sinkhorn":
            base = scores if self.logits is None else self.logits
            return self._of(s.select(base, rules.sinkhorn_bias(base, rule.rule_rounds)).experts)
        if rule.bias_rule == "expert_choice":
            is_taken = rules.expert_choice(scores, s.top_k)
            self._routed = int(is_taken.any(axis=1).sum())
            score = float(scores[is_taken].sum())
            return Selected(np.empty((len(scores), 0), np.int64), is_taken.sum(axis=0), score, score)
        if rule.bias_rule == "aux_loss":
            return self._of(s.select(self._shifted(), np.zeros(s.experts)).experts)
        return s.select(scores, self.bias, multiply=rule.bias_rule == "mult")

    def _of(self, experts: NDArray[np.int64]) -> Selected:
        chosen = np.take_along_axis(self.scores, experts, axis=1).sum()
        loads = np.bincount(experts.ravel(), minlength=self.s.experts)
        return Selected(experts, loads, float(chosen), float(chosen))

    def _shifted(self) -> NDArray[np.float64]:
        assert self.logits is not None
        return to_scores(self.logits + self.bias, self.s.p.score_func)

    def proposal(self) -> NDArray[np.float64]:
        """Return this host's proposal for the next bias (qb), or the gradient with respect to the bias (aux_loss)."""
        if self.rule.bias_rule == "qb":
            return rules.quantile_bias(self.scores, self.bias, self.s.top_k, self.rule.rule_rounds)
        if self.rule.bias_rule == "aux_loss":
            return _aux_slope(self._shifted(), self.logits, self.bias, self.selected.loads, self.s)
        return np.zeros(self.s.experts)

    def sums(self, best: NDArray[np.float64] | None) -> dict[str, float]:
        """Return this host's contribution to every sum over tokens."""
        s = self.s
        selected = self.selected
        values = {"score": selected.score, "biased": selected.biased, "kept": selected.score}
        # Normalised gates add up to 1 for each token that has an expert.
        if s.p.route_norm and s.top_k > 1:
            values["gate"] = s.p.route_scale * self._routed
        else:
            values["gate"] = s.p.route_scale * selected.score
        if self._drops:
            chosen = np.take_along_axis(self.scores, selected.experts, axis=1)
            capacity = math.ceil(self.rule.capacity_factor * s.top_k * len(self.scores) / s.experts)  # type: ignore[operator]
            fits = kept(selected.experts, self.scores, capacity, self.rule.drop_policy)
            values["dropped"] = float((~fits).sum())
            values["kept"] = float((chosen * fits).sum())
        if self.rule.bias_rule == "aux_loss":
            values["aux"] = rules.aux_loss(self._shifted(), selected.loads, s.top_k)[0] * len(self.scores)
        # `best` has the best fixed biases. The regret is the dual value at this host's bias minus that at the best one.
        if best is not None:
            target = len(self.scores) * s.top_k / s.experts
            at_best = s.select(self.scores, best[self.layer])
            dual_value = selected.biased - target * self.bias.sum()
            best_dual_value = at_best.biased - target * best[self.layer].sum()
            values["regret"] = dual_value - best_dual_value
        return values

    @property
    def _drops(self) -> bool:
        return self.rule.capacity_factor is not None


def _aux_slope(
    scores: NDArray, logits: NDArray | None, bias: NDArray, loads: NDArray[np.int64], s: RouterScores
) -> NDArray[np.float64]:
    """Return the gradient of `E sum f_k P_k` with respect to the shift of the logits, for constant f."""
    assert logits is not None
    share = s.experts * loads / (len(scores) * s.top_k)
    # `slope` is the derivative of a score by its own logit. Softmax scores are coupled, and already normalised.
    if s.p.score_func == "sigmoid":
        slope = scores * (1 - scores)
    elif s.p.score_func == "softmax":
        return ((scores * share) - scores * (scores @ share)[:, None]).mean(axis=0)
    else:
        slope = 0.5 * (1 + np.tanh((logits + bias) / 2)) / (2 * scores)
    total = scores.sum(axis=1, keepdims=True)
    weighted = (scores @ share)[:, None] / total
    return (slope / total * (share - weighted)).mean(axis=0)
