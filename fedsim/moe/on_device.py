"""Selection of experts for scores on any device. Only the loads leave an accelerator."""

from __future__ import annotations

import torch

from fedsim.moe.selection import Floats, Ints, select


def selected(
    scores: torch.Tensor, bias: Floats, top_k: int, groups: int = 1, limited: int = 1, multiply: bool = False
) -> tuple[torch.Tensor, Ints]:
    """Return each token's K best experts `[T, K]` on the device of the scores, and the experts' loads `[E]`.

    Experts are ranked by `scores + bias`, or with `multiply` by `scores * (1 + bias)`. A token may only use its
    `limited` best groups of experts. The CPU uses compiled code, and other devices use torch.
    """
    if scores.is_cpu:
        cpu_result = select(scores.detach().numpy(), bias, top_k, groups, limited, multiply)
        return torch.from_numpy(cpu_result.experts), cpu_result.loads
    experts = by_sorting(scores.detach(), torch.from_numpy(bias).to(scores.device), top_k, groups, limited, multiply)
    slots = experts.flatten()
    loads = slots.new_zeros(len(bias)).index_add_(0, slots, torch.ones_like(slots))
    return experts, loads.numpy(force=True)


def by_sorting(
    scores: torch.Tensor, bias: torch.Tensor, top_k: int, groups: int, limited: int, multiply: bool
) -> torch.Tensor:
    """Return each token's best experts `[tokens, top_k]`, computed by torch.

    Args:
        scores: `[tokens, experts]`.
        groups: the number of equal groups of experts.
        limited: the number of groups that a token may use.
        multiply: whether to rank by `scores * (1 + bias)` instead of `scores + bias`.
    """
    biased = scores.double() * (1.0 + bias) if multiply else scores.double() + bias
    if groups > limited:
        # A group scores the sum of its two best experts, and only the `limited` best groups stay open.
        grouped = biased.view(len(biased), groups, -1)
        group_scores = grouped.topk(min(2, grouped.shape[2]), dim=2).values.sum(dim=2)
        best_groups = _indices_of_largest(group_scores, limited)
        is_excluded = torch.ones_like(group_scores, dtype=torch.bool).scatter_(1, best_groups, False)
        biased = grouped.masked_fill(is_excluded[..., None], -torch.inf).flatten(1)
    return _indices_of_largest(biased, top_k)


def _indices_of_largest(values: torch.Tensor, count: int) -> torch.Tensor:
    """Return the places of the largest values of each row. Unlike `topk`, this prefers the first of equal ones."""
    return values.argsort(dim=1, descending=True, stable=True)[:, :count].contiguous()
