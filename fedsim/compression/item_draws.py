"""Random numbers for compressing the items of a `Route`, of which a node may send none, one or several."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import Draws, name_and_numbers
from fedsim.errors import RunError


class ItemDraws:
    """`Draws` with one row for each item. The k-th item of a node gets the k-th of separate streams of this node.

    An item's numbers therefore do not depend on the other nodes of its block.

    Args:
        rng: the random numbers of the block.
        n_items: the number of items.
        source: the row of the block that sends each item. If it is None, every draw is an error.
    """

    def __init__(self, rng: Draws, n_items: int, source: NDArray[np.int64] | None) -> None:
        self._rng = rng
        self._n_items = n_items
        self._source = None if source is None else np.asarray(source, np.int64)
        if self._source is not None and self._source.shape != (n_items,):
            raise RunError(
                f"compressed: source has the shape {self._source.shape} for {n_items} items. Give the row of each"
                " item's sender, as in Route"
            )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._rng, name)

    def uniform(self, purpose: Any = None, count: Any = None, *, dtype: torch.dtype | None = None) -> torch.Tensor:
        return self._by_item(partial(self._rng.uniform, dtype=dtype), *name_and_numbers(purpose, count))

    def normal(self, purpose: Any = None, count: Any = None, *, dtype: torch.dtype | None = None) -> torch.Tensor:
        return self._by_item(partial(self._rng.normal, dtype=dtype), *name_and_numbers(purpose, count))

    def integers(self, purpose: Any = None, count: Any = None, high: Any = None) -> torch.Tensor:
        name, count, high = name_and_numbers(purpose, count, high)
        fractions = self.uniform(name or self._rng.new_name(), count, dtype=torch.float64)
        limits = torch.as_tensor(high, device=fractions.device).reshape(-1, 1)
        return torch.minimum((fractions * limits).long(), limits - 1)

    def _by_item(self, draw: Callable[[str, int], torch.Tensor], name: str | None, count: int) -> torch.Tensor:
        source = self._source
        if source is None:
            raise RunError(
                f"compressed: a random compressor needs the sender of each of these {self._n_items} rows, because they"
                " are not one for each node. Pass source=, as in Route. For a server, use compressed_by_server"
            )
        name = name or self._rng.new_name()
        order = np.argsort(source, kind="stable")
        n_earlier = np.empty_like(source)  # the items of the same sender before each item
        n_earlier[order] = np.arange(len(source)) - np.searchsorted(source[order], source[order])

        # The first items use the plain name, so that one item for each node gets the numbers of a plain call.
        numbers = draw(name, count)[source.tolist()]
        for k in range(1, n_earlier.max(initial=0) + 1):
            items = np.flatnonzero(n_earlier == k)
            numbers[items.tolist()] = draw(f"{name}, item {k}", count)[source[items].tolist()]
        return numbers
