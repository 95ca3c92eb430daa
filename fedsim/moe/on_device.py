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
    all_choices = experts.flatten()
    # Each choice adds 1 to the load of its expert.
    loads = all_choices.new_zeros(len(bias)).index_add_(0, all_choices, torch.ones_like(all_choices))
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
        biased = _only_best_groups(biased, n_groups=groups, groups_per_token=limited)
    return _indices_of_largest(biased, top_k)


def _only_best_groups(scores: torch.Tensor, n_groups: int, groups_per_token: int) -> torch.Tensor:
    """Return the scores `[tokens, experts]` with -inf outside each token's best groups of experts.

    A group's score is the sum of its two best scores.
    """
    grouped = scores.view(len(scores), n_groups, -1)  # `[tokens, groups, experts per group]`
    group_size = grouped.shape[2]
    group_scores = grouped.topk(min(2, group_size), dim=2).values.sum(dim=2)
    best_groups = _indices_of_largest(group_scores, groups_per_token)
    is_excluded = torch.ones_like(group_scores, dtype=torch.bool).scatter_(1, best_groups, False)
    return grouped.masked_fill(is_excluded[..., None], -torch.inf).flatten(1)


def _indices_of_largest(values: torch.Tensor, count: int) -> torch.Tensor:
    """Return the places of the largest values of each row. Unlike `topk`, this prefers the first of equal ones."""
    return values.argsort(dim=1, descending=True, stable=True)[:, :count].contiguous()
