"""The network of rows on an accelerator: the same requests, counts and order of sums, in torch.

With `engine.device: cuda`, the rows of a synchronous algorithm are on the device of their process. Quantisation, random
draws, private algorithms and events stay on the CPU. Rows are sent between devices by NCCL if every process has its own
device, and otherwise through the hosts' memory. Mixing is one Triton kernel (or several torch operations without
Triton), which adds float32 values in float64, as the CPU does.

Results are not reproducible bit for bit here, so `fedsim verify` refuses a device. They agree with those of the CPU to
the rounding of the state's type, since products and sums may be fused, and global sums of float32 are not taken in
float64. On CPU tensors in float64, this network gives the bits of the CPU's own. Tests use this on machines without an
accelerator.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch

from fedsim.api.requests import Gathered
from fedsim.engine.network.answers import LocalNetwork
from fedsim.engine.network.device_sums import Fused, Passes, can_fuse
from fedsim.engine.network.exchange_plans import Plan
from fedsim.engine.network.halo import Ints
from fedsim.engine.network.request_rows import visible
from fedsim.engine.network.routes import Routes, merged, rows_at
from fedsim.engine.sums import finish, intervals

if TYPE_CHECKING:
    from fedsim.columns import Account
    from fedsim.parallel.layout import Layout
    from fedsim.parallel.transport import Links


class _OnDevice(NamedTuple):
    """A communication plan on the device.

    Attributes:
        inner, outer: weighted sums of the rows that need no ghost, and of the others.
        sent: the rows of this process that every peer needs.
    """

    inner: Passes | Fused
    outer: Passes | Fused
    sent: dict[int, torch.Tensor]


class DeviceNetwork(LocalNetwork):
    """Answers requests of rows on one device.

    Args:
        device: device of this process's rows.
        links: connection to the devices of other processes.
    """

    def __init__(
        self,
        layout: Layout,
        blocks: Sequence[slice],
        matrices: dict[str, Any],
        counts: Account,
        device: torch.device,
        links: Links,
    ) -> None:
        super().__init__(layout, blocks, matrices, counts)
        self._device = device
        self._links = links

    @cached_property
    def _routes(self) -> Routes:
        return DeviceRoutes(self._layout, self._blocks, self._counts, self._links)

    def _there(self, plan: Plan) -> _OnDevice:
        """Return the parts of a plan on the device."""
        if plan.on_device is None:
            rows = np.arange(self._layout.rows)
            inner = plan.inner
            outer = np.concatenate([rows[: inner.start], rows[inner.stop :]])
            kernel = Fused if can_fuse(self._device) else Passes
            sent = {peer: torch.from_numpy(indices).to(self._device) for peer, indices in plan.ghosts.sent.items()}
            plan.on_device = _OnDevice(
                kernel.of(plan.csr, rows[inner], self._device), kernel.of(plan.csr, outer, self._device), sent
            )
        return plan.on_device

    def _mix(self, requests: list[Any], plan: Plan) -> list[torch.Tensor]:
        """Mix the inner rows, which need no ghosts, while the ghosts are on their way, and then the outer ones."""
        parts = self._there(plan)
        everything, wait = self._bring(requests, plan)
        out = torch.empty_like(everything[: self._layout.rows])
        parts.inner.write(out, everything)
        wait()
        parts.outer.write(out, everything)
        if len(self._blocks) == 1:
            return [out]
        return [out[rows] for rows in self._blocks]

    def _gather(self, requests: list[Any], plan: Plan) -> list[Gathered]:
        everything, wait = self._bring(requests, plan)
        wait()
        return self._neighbours(plan, lambda chosen: everything[torch.from_numpy(chosen).to(self._device)])

    def _bring(self, requests: list[Any], plan: Plan) -> tuple[torch.Tensor, Callable[[], None]]:
        """Return this process's rows followed by the ghosts, and a function that waits for the ghosts."""
        values = [visible(r).detach() for r in requests]
        self._charge_edges(requests, values, plan)
        if len(values) > 1:
            local = torch.cat(values)
        else:
            local = values[0].contiguous()
        ghosts = plan.ghosts
        if self._layout.size == 1:
            return local, lambda: None
        # Compressed rows are encoded and decoded on the CPU.
        if not isinstance(requests[0].v, torch.Tensor):
            on_cpu = [value.cpu() for value in values]
            base, addresses = self._addresses(on_cpu)
            far = self._send(requests, on_cpu, base, addresses, plan)
            assert far is not None
            far.finish()
            ghost_rows = rows_at(far.addresses, on_cpu[0]).to(self._device)
            return torch.cat([local, ghost_rows]), lambda: None
        ghosts.compare(local[:1].nbytes)
        everything = local.new_empty(len(local) + len(ghosts.positions), local.shape[1])
        everything[: len(local)] = local
        received = everything[len(local) :]
        sends = {peer: local[rows] for peer, rows in self._there(plan).sent.items()}
        receives = {peer: received[place] for peer, place in ghosts.came.items()}
        return everything, self._links.start(sends, receives)

    def total(self, terms: torch.Tensor) -> torch.Tensor:
        """Return the sum of the rows of all ranks. Each rank first adds its own tiles of the tree of sums."""
        layout = self._layout
        cohort = self._cohort
        # Both branches sum this rank's tiles. Unless `_reduced` returns the total, the ranks gather and add all tiles.
        if cohort is not None:
            levels, roots = cohort.additions
            for into, other in levels:
                terms[into] += terms[other]
            sums = terms[roots]
            reduced = self._reduced(sums)
            if reduced is not None:
                return reduced
            if layout.size > 1:
                sums = torch.cat(self._links.all_gather(sums, cohort.counts()))
            return cohort.whole(sums)
        tiles = [intervals(int(a), int(b), layout.n) for a, b in pairwise(layout.ranges)]
        sums = torch.stack([_tree(terms[_rows(tile, layout)]) for tile in tiles[layout.rank]])
        reduced = self._reduced(sums)
        if reduced is not None:
            return reduced
        if layout.size > 1:
            sums = torch.cat(self._links.all_gather(sums, [len(part) for part in tiles]))
        return finish([tile for part in tiles for tile in part], sums, layout.n).clone()

    def _reduced(self, sums: torch.Tensor) -> torch.Tensor | None:
        """Return the sum of all processes' rows by an all-reduce between the devices, or None without one."""
        if self._layout.size == 1 or self._device.type == "cpu":
            return None
        return self._links.all_reduce(sums.sum(dim=0))


def _rows(tile: tuple[int, int], layout: Layout) -> slice:
    height, index = tile
    return slice((index << height) - layout.lo, min((index + 1) << height, layout.n) - layout.lo)


def _tree(values: torch.Tensor) -> torch.Tensor:
    """Return the sum of the rows of one interval, added along its tree."""
    while len(values) > 1:
        n_paired = len(values) // 2 * 2
        values = torch.cat([values[0:n_paired:2] + values[1:n_paired:2], values[n_paired:]])
    return values[0]


class DeviceRoutes(Routes):
    """Routes items on a device. The CPU computes how many items each node receives."""

    def __init__(self, layout: Layout, blocks: Sequence[slice], counts: Account, links: Links) -> None:
        super().__init__(layout, blocks, counts)
        self._links = links

    def _taken(self, values: torch.Tensor, order: Ints) -> torch.Tensor:
        return values[torch.from_numpy(order).to(values.device)]

    def _across(self, values: torch.Tensor, order: Ints | None, table: Ints) -> tuple[torch.Tensor, Ints, Ints]:
        """Return the items of this rank's nodes, ordered, with their counts `[rows, n]` and all node numbers."""
        layout = self._layout
        nodes = np.concatenate(self._sources)
        tables = self._tables(table, values.new_empty(1, *values.shape[1:]).nbytes)
        item_order, counts = merged(tables, np.argsort(nodes))
        n_sent = [int(table[a:b].sum()) for a, b in pairwise(layout.ranges)]
        packed = values if order is None else self._taken(values, order)
        arrived = self._links.all_to_all(packed, n_sent, [int(t.sum()) for t in tables])
        if item_order is not None:
            arrived = self._taken(arrived, item_order)
        return arrived, counts, np.sort(nodes)
