"""Reads the graph that autograd has recorded."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch


def graph_nodes(value: torch.Tensor) -> Iterator[Any]:
    """Yield each operation that has led to a tensor once, and each node that accumulates the gradient of a leaf."""
    seen = set()
    pending: list[Any] = [value.grad_fn]
    while pending:
        node = pending.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        pending.extend(earlier for earlier, _ in node.next_functions)
        yield node
