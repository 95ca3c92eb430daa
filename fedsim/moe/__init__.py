"""Load balancing for mixtures of experts: selection, balancing rules, exact assignment, score streams and metrics.

A path starts in this package, or else in `fedsim`:

- Why does a replay save other vectors than it observes? See `runtime/observing/padded_models.py`; metrics that compare
  hosts: `OfExtremes` in `system/rank_parts.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fedsim.moe.huggingface import Balancers, balance

__all__ = ["Balancers", "balance"]


def __getattr__(name: str) -> Any:
    # The module is imported on first use, because it needs torch.
    if name not in __all__:
        raise AttributeError(f"module 'fedsim.moe' has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module("fedsim.moe.huggingface"), name)
