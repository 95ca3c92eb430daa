"""Load balancing without an auxiliary loss, as a torch module for custom training scripts."""

from __future__ import annotations

import warnings
from collections.abc import Collection
from dataclasses import fields
from typing import Any

import torch

from fedsim.api.frozen import field_values
from fedsim.components.factory import make
from fedsim.errors import InputError
from fedsim.moe.model import gates_of, scores_of
from fedsim.moe.rules import LOAD_BASED_RULES, Balancing, notes_on_cap, quantile_bias, refuse_contradictions, updated
from fedsim.moe.selection import refuse_impossible


def _refuse_unsupported(bias_rule: str, given_keys: Collection[str], score_func: str) -> None:
    """Raise an InputError for a rule, a key or a score function that `LoadBalancer` does not have."""
    if bias_rule not in (*LOAD_BASED_RULES, "none", "qb"):
        raise InputError(
            f"LoadBalancer: bias_rule {bias_rule} selects experts within each batch and "
            f"keeps no bias. Use {', '.join(LOAD_BASED_RULES)}, qb or none"
        )
    for key in ("bias_delay", "bias_sync"):
        if key in given_keys:
            raise InputError(f"LoadBalancer: {key} is only available in scenarios. Remove it")
    if score_func not in ("sigmoid", "softmax", "sqrtsoftplus"):
        raise InputError(f"LoadBalancer: got score_func {score_func!r}. Use sigmoid, softmax or sqrtsoftplus")


def _warn_of_ignored_keys(rule: Balancing, given_keys: Collection[str]) -> None:
    """Warn of keys that `LoadBalancer` accepts, but that have no effect."""
    notes = list(notes_on_cap(rule))
    if rule.capacity_factor is not None:
        notes.append("capacity_factor has no effect, because this module drops no tokens. Drop them in your layer")
    if "drop_policy" in given_keys:
        notes.append("drop_policy has no effect, because this module drops no tokens. Remove it")
    for note in notes:
        warnings.warn(f"LoadBalancer: {note}", stacklevel=3)


def _copy_without_padding(scores: torch.Tensor, mask: torch.Tensor | None) -> torch.Tensor:
    """Return a copy of `scores [..., E]` as `[tokens, E]`, without the tokens whose `mask [...]` is 0."""
    by_token = scores.flatten(0, -2)
    return by_token.clone() if mask is None else by_token[mask.flatten().bool()]


def _summed_over_processes(values: torch.Tensor, n_processes: int) -> torch.Tensor:
    """Return the sum of all processes' values. It overwrites `values`."""
    if n_processes > 1:
        torch.distributed.all_reduce(values)
    return values


class LoadBalancer(torch.nn.Module):
    """Selects experts by biased scores, and adjusts the biases so that all experts have the same load.

        balancer = fedsim.LoadBalancer(64, top_k=6, bias_update_rate=1e-3)
        experts, gates = balancer(x @ router)     # in the layer: who computes a token, and with which weight
        optimizer.step()
        balancer.update()                         # after every step of the optimiser

    The bias only affects the selection of experts, not their gates. It therefore has no gradient. It is a float32
    buffer, even if the model is in half precision, because half precision would round its small steps to 0. Loads are
    added up over micro-batches, and over the processes of `torch.distributed`, until you call `update`. In `eval()`
    mode, nothing is counted. Inside a `fedsim.Network`, every node updates its biases after each of its steps.

    Args:
        num_experts: number of experts, E.
        top_k: number of experts for each token, K.
        score_func: function that computes scores from logits: sigmoid, softmax or sqrtsoftplus.
        groups: number of groups of equal size into which the experts are divided.
        limited: number of groups from which a token can select its experts: those whose two best biased scores have the
            largest sum (DeepSeek-V3).
        shared: number of experts that every token uses in addition to its K experts, with gate 1. Their numbers are E,
            E + 1, ...
        route_norm: divide the gates of a token by their sum (if K > 1).
        route_scale: factor of the gates after this normalisation.
        rule: keys of `algorithm` in scenarios with experts: bias_rule (none, sign, prop, tanh, mult or qb),
            bias_update_rate, bias_schedule, error_unit, center_bias, bias_cap, ...
            (`fedsim list algorithm router_replay`).

    Attributes:
        bias: float32 `[E]`.
        counts: number of tokens for each expert since the last update, int64 `[E]`.
        loads: loads that the last update used, added up over all processes, int64 `[E]`.
        steps: number of updates so far.

    Raises:
        InputError: numbers or keys that contradict each other.

    Reference: Wang et al., *Auxiliary-loss-free load balancing strategy for mixture-of-experts*, arXiv 2408.15664,
    Algorithm 1.
    """

    bias: torch.Tensor
    velocity: torch.Tensor
    loads: torch.Tensor
    steps: torch.Tensor

    def __init__(
        self,
        num_experts: int,
        top_k: int,
        *,
        score_func: str = "sigmoid",
        groups: int = 1,
        limited: int = 1,
        shared: int = 0,
        route_norm: bool = True,
        route_scale: float = 1.0,
        **rule: Any,
    ) -> None:
        """Check the options, and start with biases of 0.

        Args:
            limited: the number of groups from which a token selects its `top_k` experts.
            shared: the number of further experts that every token uses.
            rule: the options of the balancing rule.
        """
        super().__init__()
        self.rule: Balancing = make(Balancing, rule, at=("LoadBalancer",))
        refuse_contradictions(self.rule)  # options of the rule that contradict each other
        refuse_impossible(num_experts, top_k, groups, limited)  # sizes that allow no selection
        _refuse_unsupported(self.rule.bias_rule, given_keys=rule, score_func=score_func)
        _warn_of_ignored_keys(self.rule, given_keys=rule)
        self.top_k = top_k
        self.score_func = score_func
        self.groups = groups
        self.limited = limited
        self.shared = shared
        self.route_norm = route_norm
        self.route_scale = route_scale
        self._scores: torch.Tensor | None = None  # of the last micro-batch, for quantile balancing (qb)

        self.register_buffer("bias", torch.zeros(num_experts))
        self.register_buffer("velocity", torch.zeros(num_experts))
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))
        # This is no buffer, because DistributedDataParallel overwrites buffers with those of rank 0 in every pass.
        self.counts = torch.zeros(num_experts, dtype=torch.int64)
        self.register_buffer("loads", torch.zeros(num_experts, dtype=torch.int64), persistent=False)

    def forward(self, logits: torch.Tensor, mask: torch.Tensor | None = None) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the experts (int64) and gates of every token, `[..., K + shared]` each, for its logits `[..., E]`.

        Args:
            mask: `[...]`, 0 or False for padding. Padding has experts, but does not count as load. None means no
                padding.
        """
        self._check_shapes(logits, mask)
        float_logits = logits.float()  # in half precision, different experts could have equal scores
        experts = self._select_and_count(float_logits, mask)
        gates = gates_of(self._scores_of_chosen(float_logits, experts), self.route_norm, self.route_scale)
        if self.shared:
            experts, gates = self._with_shared_experts(experts, gates)
        return experts, gates.to(logits.dtype)

    def _check_shapes(self, logits: torch.Tensor, mask: torch.Tensor | None) -> None:
        """Raise an InputError unless the mask has a value for each token, and each token a logit for each expert."""
        if mask is not None and mask.shape != logits.shape[:-1]:
            raise InputError(
                f"LoadBalancer: the mask has shape {list(mask.shape)}, and there are tokens {list(logits.shape[:-1])}."
                " Give one value for each token."
            )
        if logits.shape[-1] != len(self.bias):
            raise InputError(f"LoadBalancer: got logits of {logits.shape[-1]} experts, but it has {len(self.bias)}")

    def _select_and_count(self, logits: torch.Tensor, mask: torch.Tensor | None) -> torch.Tensor:
        """Return the experts `[..., K]` of the tokens. In training, also count them for the next update."""
        with torch.no_grad():
            # torch's own sigmoid takes one step, whereas that of `scores_of` takes several.
            scores = logits.sigmoid() if self.score_func == "sigmoid" else scores_of(logits, self.score_func)
            if self.training and self.rule.bias_rule == "qb":
                self._scores = _copy_without_padding(scores, mask)  # Quantile balancing also needs the scores.
            experts = self._top_experts(scores)  # This overwrites `scores`.
            if self.training:
                self._count_tokens(experts, mask)
        return experts

    def _count_tokens(self, experts: torch.Tensor, mask: torch.Tensor | None) -> None:
        """Add 1 to the counts of each token's experts `[..., K]`, except for padding."""
        if self.counts.device != experts.device:  # FSDP and Accelerate move buffers without calling `_apply`.
            self._move_counts(experts.device)
        if mask is None:
            increments = torch.ones((), dtype=torch.int64, device=experts.device)
        else:
            increments = mask.bool().long()[..., None]
        self.counts.scatter_add_(0, experts.flatten(), increments.expand(experts.shape).flatten())

    def _scores_of_chosen(self, logits: torch.Tensor, experts: torch.Tensor) -> torch.Tensor:
        """Return the differentiable scores `[..., K]` of the chosen experts. Leaving out the others saves memory."""
        chosen_logits = logits.gather(-1, experts)
        if self.score_func == "softmax":  # Its denominator needs the logits of all experts.
            return (chosen_logits - logits.logsumexp(dim=-1, keepdim=True)).exp()
        return scores_of(chosen_logits, self.score_func)

    def _with_shared_experts(self, experts: torch.Tensor, gates: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Append the shared experts, with the gate 1, to the experts and gates of every token."""
        token_shape = experts.shape[:-1]
        n_routed = len(self.bias)
        shared_experts = torch.arange(n_routed, n_routed + self.shared, device=experts.device).expand(*token_shape, -1)
        shared_gates = gates.new_ones(*token_shape, self.shared)
        return torch.cat([experts, shared_experts], dim=-1), torch.cat([gates, shared_gates], dim=-1)

    def _top_experts(self, scores: torch.Tensor) -> torch.Tensor:
        """Return each token's experts with the largest biased scores, within its best groups if these are limited.

        The rule "mult" multiplies the scores by `1 + bias`, and the other rules add the bias. Both overwrite `scores`.
        """
        biased = scores.mul_(1 + self.bias) if self.rule.bias_rule == "mult" else scores.add_(self.bias)
        n_groups_per_token = self.limited
        if n_groups_per_token < self.groups:
            biased = self._only_best_groups(biased)
        return biased.topk(self.top_k, dim=-1).indices

    def _only_best_groups(self, scores: torch.Tensor) -> torch.Tensor:
        """Return the scores `[..., experts]` with -inf outside each token's best groups of experts.

        A group's score is the sum of its two best scores.
        """
        n_groups_per_token = self.limited
        grouped = scores.unflatten(-1, (self.groups, -1))  # `[..., groups, experts per group]`
        group_scores = grouped.topk(min(2, grouped.shape[-1]), dim=-1).values.sum(dim=-1)
        best_groups = group_scores.topk(n_groups_per_token, dim=-1).indices
        is_excluded = torch.ones_like(group_scores, dtype=torch.bool).scatter(-1, best_groups, False)
        return grouped.masked_fill(is_excluded[..., None], -torch.inf).flatten(-2)

    def update(self) -> None:
        """Update the biases from the loads since the last update. All processes of a job must call it together."""
        self._update(across_processes=torch.distributed.is_available() and torch.distributed.is_initialized())

    def after_step(self) -> None:
        """Update the biases from the loads of this process alone. `fedsim.Network` calls it after every gradient."""
        self._update(across_processes=False)

    @torch.no_grad()
    def _update(self, across_processes: bool) -> None:
        """Turn the counts into loads, optionally summed over all processes, and update the biases."""
        self.loads.copy_(self.counts)
        self.counts.zero_()
        if across_processes:
            torch.distributed.all_reduce(self.loads)
        self.steps += 1
        if self._scores is not None:  # Only quantile balancing stores scores. The other rules use the loads.
            self._follow_quantiles(n_processes=torch.distributed.get_world_size() if across_processes else 1)
        else:
            self._follow_loads()

    def _follow_loads(self) -> None:
        """Update the biases and their momentum from the loads. If no token was counted, they stay as they are."""
        if not bool(self.loads.any()):
            return
        bias, velocity = updated(self.rule, self.bias, self.velocity, self.loads, self.top_k, int(self.steps))
        self.bias.copy_(bias)
        self.velocity.copy_(velocity)

    def _follow_quantiles(self, n_processes: int) -> None:
        """Move the biases towards those that would have balanced the stored scores, averaged over the processes.

        The biases only change if the schedule has an update in this step. The stored scores are always discarded.
        """
        sum_of_targets = _summed_over_processes(self._balancing_bias(), n_processes)
        if self._is_update_scheduled():
            old_weight = self.rule.ema
            self.bias.copy_(old_weight * self.bias + (1 - old_weight) * sum_of_targets / n_processes)
        self._scores = None

    def _balancing_bias(self) -> torch.Tensor:
        """Return the biases that would have balanced the stored scores. Without tokens, these are the current ones."""
        assert self._scores is not None
        bias = self.bias.cpu().numpy()
        if len(self._scores):
            bias = quantile_bias(self._scores.cpu().numpy(), bias, self.top_k, rounds=self.rule.rule_rounds)
        return torch.from_numpy(bias).to(self.bias)

    def _is_update_scheduled(self) -> bool:
        """Return whether this step updates the biases. The schedule gives all other steps the rate 0."""
        return self.rule.rate(int(self.steps)) > 0

    @property
    def maxvio(self) -> float:
        """Largest load divided by the mean load, minus 1, at the last update (0 means perfect balance)."""
        mean = float(self.loads.sum()) / len(self.loads)
        return float(self.loads.max()) / mean - 1 if mean else 0.0

    def _apply(self, fn: Any, recurse: bool = True) -> LoadBalancer:
        """Convert the module's tensors with `fn`, but keep the data type of `bias` and `velocity`.

        torch calls this method in `to`, `half` and the like. Half precision would round the biases' small steps to 0.
        """
        before = {"bias": self.bias, "velocity": self.velocity}
        super()._apply(fn, recurse)
        for name, old in before.items():
            new = self.get_buffer(name)
            # Undo a change of type, but follow a change of device. A meta tensor has no values to restore.
            if new.dtype != old.dtype and not old.is_meta:
                setattr(self, name, old.to(new.device))
        self._move_counts(self.bias.device)
        return self

    def _move_counts(self, device: torch.device) -> None:
        self.counts = torch.zeros_like(self.counts, device=device) if self.counts.is_meta else self.counts.to(device)

    def extra_repr(self) -> str:
        """Return the description for `print(model)`."""
        values = field_values(self.rule)
        defaults = field_values(Balancing())
        changed = [f"{f.name}={values[f.name]}" for f in fields(Balancing) if values[f.name] != defaults[f.name]]
        return ", ".join([f"{len(self.bias)} experts, top {self.top_k}, {self.score_func}", *changed])
