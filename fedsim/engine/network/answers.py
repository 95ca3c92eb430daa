"""Answers the requests of algorithms, and counts what the messages would cost between hosts.

A request such as `Mix(v)` comes from every block of rows at the same time. The network computes the answer for all rows
of this process at once. Rows of other processes arrive in messages, and are read where they were received.
`accelerator.py` has the same network for rows on a GPU.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.requests import Attacked, Collect, Gather, Gathered, Mean, Mix, Route, Serve, Sum, WithValues
from fedsim.columns import Account
from fedsim.engine.feature_calls import NO_HOOKS, FeatureCalls
from fedsim.engine.network.exchange_plans import Plan, Plans
from fedsim.engine.network.halo import Underway
from fedsim.engine.network.mixing import mix_rows
from fedsim.engine.network.parts import answered_together
from fedsim.engine.network.request_rows import (
    NUMPY,
    dense,
    describe,
    lengths,
    lengths_of,
    refuse_disagreement,
    refuse_misfit,
    served,
    visible,
)
from fedsim.engine.network.routes import Routes, refuse_missing_edges, rows_at
from fedsim.engine.sums import sum_columns, weighted
from fedsim.engine.sums import total as global_sum
from fedsim.errors import RunError, Unsupported
from fedsim.parallel.collectives import reduce_counts
from fedsim.parallel.layout import Layout
from fedsim.parallel.transport import as_bytes
from fedsim.system.recycling import empty_array

if TYPE_CHECKING:
    from fedsim.engine.cohort import Cohort


@lru_cache(16)
def same_size(width: int) -> NDArray[np.int64]:
    """Return the length of equal messages, `[1]`. Features recognise a repeated exchange by this object."""
    return np.array([width])


def _summable(values: torch.Tensor) -> torch.Tensor:
    """Return truth values and integers as int64, and 16-bit reals as float32. Their types may not hold their sum."""
    if values.dtype in (torch.float16, torch.bfloat16):
        return values.float()
    return values if values.is_floating_point() or values.is_complex() else values.long()


def _senders(weight: torch.Tensor | None, mask: NDArray[np.bool_] | None) -> NDArray[np.bool_] | None:
    """Return the mask of a sum without the rows of weight 0, whose values may be NaN. None stands for all rows."""
    if weight is None or bool(weight.all()):
        return mask
    has_weight = weight.cpu().numpy() != 0
    return has_weight if mask is None else mask & has_weight


class LocalNetwork:
    """The network of the rows of one process.

    Args:
        layout: distribution of the nodes over the ranks.
        blocks: the rows of each block, in order.
        matrices: sparse `[n, n]` over node numbers, by the name that `Mix` uses; `W` may be a `WeightSequence`.
        counts: receives the costs of this rank's nodes. The sum over all ranks is the total.

    Attributes:
        nodes: int64, the node of each row, block after block.
        here: bool `[n]` by node number, nodes that participate in this round; None: all of them.
        hooks: the features that receive requests or messages.
        routes_anywhere: whether `Route` may connect nodes that have no edge.
        joins_parts: whether the parts of a message are joined before the features see it. Otherwise, one of them does.
        dtype: the type of the models.
    """

    def __init__(self, layout: Layout, blocks: Sequence[slice], matrices: dict[str, Any], counts: Account) -> None:
        self._layout = layout
        self._blocks = blocks
        self._counts = counts
        self._plans = Plans(layout, matrices)
        self._row_numbers = np.arange(layout.rows, dtype=np.int64)
        # Bytes from the first row to every row, for the row length of the last request: most requests repeat it.
        self._steps: dict[int, NDArray[np.int64]] = {}
        self._cohort: Cohort | None = None
        self.nodes = layout.nodes
        self.here: NDArray[np.bool_] | None = None
        self.hooks: FeatureCalls = NO_HOOKS
        self.routes_anywhere = True
        self.joins_parts = True
        self.dtype = torch.float64
        # Ranks compare the numbers of their requests, which start from 1 in every run.
        layout.transport.request = 0, ""

    @cached_property
    def _routes(self) -> Routes:
        return Routes(self._layout, self._blocks, self._counts)

    @contextmanager
    def serving(self, cohort: Cohort, blocks: Sequence[slice]) -> Iterator[None]:
        """Answer the blocks of some clients only. Inside, the network behaves as if there were no other nodes."""
        before = self._blocks, self.nodes
        self._blocks = blocks
        self.nodes = cohort.nodes
        self._cohort = cohort
        try:
            yield
        finally:
            (self._blocks, self.nodes) = before
            self._cohort = None

    @property
    def blocks(self) -> Sequence[slice]:
        """The rows of each block."""
        return self._blocks

    def answer(self, requests: list[Any]) -> list[Any]:
        """Return each block's answer to its request. Features see the requests first.

        Raises:
            RunError: blocks make different requests, or a request does not fit its block.
        """
        first = requests[0]
        answer = self.hooks.answer or self.respond
        # Features act on the messages of nodes, and a download has none.
        if isinstance(first, Serve) and first.v is None:
            return answered_together(requests, self.respond)
        if not isinstance(first, WithValues):
            return answer(requests)
        for request, rows in zip(requests, self._blocks, strict=True):
            refuse_misfit(request, rows.stop - rows.start, self._layout.n)
        if len(requests) > 1:
            forms = {(type(request), isinstance(getattr(request, "v", None), tuple)) for request in requests}
            if len(forms) > 1:
                refuse_disagreement(requests)
        if self.joins_parts and (isinstance(first.v, tuple) or isinstance(first, Serve | Collect)):
            return answered_together(requests, answer)
        return answer(requests)

    def respond(self, requests: list[Any]) -> list[Any]:
        """Return the network's own answers, after all features have seen the requests."""
        if isinstance(requests[0], Attacked):
            return [request.v for request in requests]
        # Absent nodes are removed from the mask of participating rows.
        if self.here is not None and isinstance(requests[0], Mix | Gather | Sum | Mean):
            if requests[0].rows is None:
                taking_part = self.here
            else:
                taking_part = requests[0].rows & self.here
            requests = [replace(request, rows=taking_part) for request in requests]
        if len(requests) > 1:
            refuse_disagreement(requests)
        first = requests[0]
        if self._layout.size > 1:
            self._layout.transport.next_request(describe(first))
        if isinstance(first, Sum | Mean):
            return self._sum(requests, mean=isinstance(first, Mean))
        if isinstance(first, Serve):
            return self._serve(requests, first)
        if isinstance(first, Collect):
            return self._collect(requests, first.of)
        if isinstance(first, Mix | Gather | Route) and self._cohort is not None:
            raise Unsupported(f"{describe(first)}: clients communicate with the server only; use Sum, Mean or Serve")
        if isinstance(first, Mix):
            return self._mix(requests, self._plan(first))
        if isinstance(first, Gather):
            return self._gather(requests, self._plans.of("row", first.rows))
        if isinstance(first, Route):
            return self._route(requests)
        raise Unsupported(f"request {type(first).__name__} is not answered by this engine")

    def at_round(self, k: int) -> None:
        """Use the matrices of round k from now on."""
        self._plans.at_round(k)

    def _plan(self, request: Mix) -> Plan:
        if request.copies is not None and (self._plans.change or request.rows is not None):
            raise Unsupported(
                "compressed differences need the same neighbours in every round, because a node that misses a round has"
                " outdated copies of its neighbours. Use a fixed mixing matrix, and let all nodes participate"
            )
        return self._plans.of(request.matrix, request.rows)

    def _mix(self, requests: list[Any], plan: Plan) -> list[torch.Tensor]:
        offsets, columns, weights = plan.csr
        values = [visible(r).contiguous() for r in requests]
        self._charge_edges(requests, values, plan)
        base, addresses = self._addresses(values)
        mixed = empty_array((self._layout.rows, *values[0].shape[1:]), NUMPY[values[0].dtype])
        ghosts = self._send(requests, values, base, addresses, plan)
        if ghosts is None:
            mix_rows(0, offsets, columns, weights, base, addresses, mixed)
        else:
            # Rows that need no message are mixed while the messages are on their way.
            addresses = np.concatenate([addresses, ghosts.addresses - base])
            inner = plan.inner
            mix_rows(inner.start, offsets, columns, weights, base, addresses, mixed[inner])
            ghosts.finish()
            mix_rows(0, offsets, columns, weights, base, addresses, mixed[: inner.start])
            mix_rows(inner.stop, offsets, columns, weights, base, addresses, mixed[inner.stop :])
        out = torch.from_numpy(mixed)
        if len(self._blocks) == 1:
            return [out]
        return [out[rows] for rows in self._blocks]

    def _send(
        self, requests: list[Any], values: list[torch.Tensor], base: int, addresses: NDArray[np.int64], plan: Plan
    ) -> Underway | None:
        """Send the rows that other ranks need. The values are stored at `base + addresses`."""
        if self._layout.size == 1:
            return None
        if isinstance(requests[0].v, torch.Tensor):
            return plan.ghosts.send(base + addresses, values[0][0].detach().numpy())
        packets = [r.v for r in requests]
        if requests[0].copies is None:
            return plan.ghosts.send_packed(packets, self._blocks)
        like = values[0][0].detach().numpy()
        return plan.ghosts.send_copies(requests[0].name, base + addresses, like, packets, self._blocks)

    def forget(self) -> None:
        """Remove the copies of other ranks' rows after the state was replaced. The next exchange sends new ones."""
        self._plans.forget()

    def _addresses(self, values: list[torch.Tensor]) -> tuple[int, NDArray[np.int64]]:
        """Return the address of every row, as a base and offsets. `values` are contiguous and stay in memory."""
        stride = values[0].stride(0) * values[0].element_size()
        if stride not in self._steps:
            self._steps = {stride: self._row_numbers * stride}
        steps = self._steps[stride]
        if len(values) == 1:
            return values[0].data_ptr(), steps
        return 0, np.concatenate([v.data_ptr() + steps[: len(v)] for v in values])

    def _gather(self, requests: list[Any], plan: Plan) -> list[Gathered]:
        values = [dense(r.v).detach().contiguous() for r in requests]
        self._charge_edges(requests, values, plan)
        base, addresses = self._addresses(values)
        ghosts = self._send(requests, values, base, addresses, plan)
        if ghosts is not None:
            ghosts.finish()
            addresses = np.concatenate([addresses, ghosts.addresses - base])
        return self._neighbours(plan, lambda chosen: rows_at(base + addresses[chosen], values[0]))

    def _neighbours(self, plan: Plan, rows_of: Callable[[NDArray[np.int64]], torch.Tensor]) -> list[Gathered]:
        """Return each block's neighbours. `rows_of` selects rows from this rank's rows, followed by the ghosts."""
        offsets, columns, weights = plan.neighbours
        nodes = np.concatenate([self._layout.nodes, plan.ghosts.nodes])
        answers = []
        for rows in self._blocks:
            begin = offsets[rows.start]
            end = offsets[rows.stop]
            chosen = columns[begin:end]
            block_offsets = offsets[rows.start : rows.stop + 1] - begin
            answers.append(
                Gathered(rows_of(chosen), block_offsets, nodes[chosen], weights[begin:end].astype(NUMPY[self.dtype]))
            )
        return answers

    def senders(self, request: Mix | Gather) -> list[Gathered]:
        """Return the neighbours from which the rows of each block receive in a request, without their values."""
        masks = [mask for mask in (request.rows, self.here) if mask is not None]
        rows = np.logical_and.reduce(masks) if masks else None
        return self._neighbours(self._plans.of(request.matrix or "row", rows), torch.from_numpy)

    def _sum(self, requests: list[Any], mean: bool) -> list[torch.Tensor]:
        """Return the weighted sum or mean `[1, dim]` of the participating rows for each block, and count it."""
        values = [_summable(dense(r.v)) for r in requests]
        if requests[0].weight is None:
            weight = None
        else:
            weight = _summable(torch.cat([r.weight for r in requests]))
        if requests[0].rows is None:
            mask = None
        else:
            mask = requests[0].rows[self.nodes]
        has_one_node_per_rank = 1 < self._layout.size == self._layout.n
        # A rank's only row needs no weighted copy.
        if weight is None and mask is None and has_one_node_per_rank and self._sums_in_place(values):
            total = self.total(values[0])[None]
        else:
            n_nodes = self._layout.n if self._cohort is None else len(self._cohort.members)
            rows_per_rank = max(1, n_nodes // self._layout.size)
            senders = _senders(weight, mask)
            total = sum_columns(values, lambda part: self.total(weighted(part, weight, senders)), rows_per_rank)
        # The answer is counted in the type of the messages, even if the sum was computed in another one.
        total_bytes = total.numel() * dense(requests[0].v).element_size()
        if mean:
            mass = self._mass(weight, mask, requests[0].rows)
            if mass == 0.0:
                raise RunError(
                    f"{describe(requests[0])}: no node takes part with a positive weight. Check problem.weights, or"
                    " the numbers of samples that algorithm.client returns"
                )
            if total.is_floating_point():
                total = total.div_(mass)
            else:
                total = total.double() / mass
        length = requests[0].length
        self._charge_sum(requests, weight, mask, total_bytes if length is None else length(total))
        return [total] * len(requests)

    def _sums_in_place(self, values: list[torch.Tensor]) -> bool:
        """Return whether `total` can read the only row of each rank without a copy. A cohort would overwrite it."""
        return self._cohort is None and values[0].is_cpu and values[0].ndim == 2

    def _collect(self, requests: list[Any], of: Callable[[torch.Tensor], Any]) -> list[torch.Tensor]:
        """Return the server's function of all uploaded rows for each block. It costs as much as a sum."""
        values = torch.cat([dense(r.v) for r in requests])
        uploads, _ = self.everyone(values)
        answer = of(uploads)[None].to(values.device)
        mask = None if self.here is None else self.here[self.nodes]
        self._charge_sum(requests, None, mask, answer.nbytes)
        return [answer] * len(requests)

    def _serve(self, requests: list[Any], first: Serve) -> list[tuple[torch.Tensor | None, Any]]:
        """Return the replies to each block with the memory of the server, and count every message."""
        if first.v is None:
            sent = torch.zeros(len(self.nodes), 1)
        else:
            sent = torch.cat([dense(r.v) for r in requests])
        uploads, clients = self.everyone(sent)
        replies, memory = served(first, None if first.v is None else uploads.to(sent.device), clients)
        present = np.isin(self.nodes, clients)
        # A node that hosts the server sends and receives nothing. `up` and `down` are bytes by present node.
        is_remote = self.nodes != first.at
        if first.v is None:
            up = None
        else:
            up = (lengths(requests) * is_remote)[present]
        answers = [None] * len(requests)
        down = None
        if replies is not None:
            values = dense(replies)
            # Absent nodes get any row, because the engine discards their new state.
            place = np.searchsorted(clients, self.nodes).clip(max=len(values) - 1)
            answers = [values[place[rows]] for rows in self._blocks]
            down = (lengths_of(replies)[place] * is_remote)[present]
        bytes_up = np.zeros(0, np.int64) if up is None else up
        bytes_down = np.zeros(0, np.int64) if down is None else down
        messages = int(np.count_nonzero(bytes_up)), int(np.count_nonzero(bytes_down))
        self._counts.charge_sum(*messages, int(bytes_up.sum()), int(bytes_down.sum()))
        for note in self.hooks.served:
            note(up, down, self.nodes[present])
        if self._layout.rank == 0:
            directions = sum(of_direction is not None for of_direction in (up, down))
            self._counts.charge(exchanges=directions)
        return [(answer, memory) for answer in answers]

    def everyone(
        self, values: torch.Tensor, nodes: NDArray[np.int64] | None = None
    ) -> tuple[torch.Tensor, NDArray[np.int64]]:
        """Return the rows of the participating nodes of all ranks on the CPU, and their ascending numbers, for free.

        `nodes` has the node of each row of `values`. By default, there is one row for each node.
        """
        rows = values.detach().cpu()
        nodes = self.nodes if nodes is None else nodes
        if self._layout.size > 1:
            gather = self._layout.transport.all_gather
            array = np.ascontiguousarray(rows.numpy())
            nodes = np.concatenate([part.view(np.int64) for part in gather(as_bytes(nodes))])
            parts = [part.view(array.dtype).reshape(-1, array.shape[1]) for part in gather(as_bytes(array))]
            rows = torch.from_numpy(np.concatenate(parts))
        order = np.argsort(nodes, kind="stable")
        if self.here is not None:
            order = order[self.here[nodes[order]]]
        return rows[torch.from_numpy(order)], nodes[order]

    def _route(self, requests: list[Any]) -> list[Any]:
        if not self.routes_anywhere:
            if self._plans.change or self.here is not None:
                raise Unsupported("Route needs a fixed graph. Remove failures and time-varying mixing, or use Gather")
            refuse_missing_edges(requests, self._blocks, self._layout)
        return self._routes.answer(requests, self.hooks.exchanged)

    def total(self, terms: torch.Tensor) -> torch.Tensor:
        """Return the sum over the rows of all ranks, without counting it. The terms of a cohort are overwritten."""
        return self._cpu_total(terms)

    def _cpu_total(self, terms: torch.Tensor) -> torch.Tensor:
        if self._cohort is not None:
            return self._cohort.total(terms)
        return global_sum(terms, self._layout)

    def participants(self, rows: NDArray[np.bool_] | None) -> int:
        """Return the number of this round's nodes, on all ranks, that are in the mask `rows [n]`. None has all."""
        if self._cohort is None:
            return self._layout.n if rows is None else int(np.count_nonzero(rows))
        members = self._cohort.members
        return len(members) if rows is None else int(np.count_nonzero(rows[members]))

    def _mass(
        self, weight: torch.Tensor | None, mask: NDArray[np.bool_] | None, rows: NDArray[np.bool_] | None
    ) -> float:
        """Return the denominator of a mean. `rows` masks all nodes, and `mask` the rows of this rank."""
        if weight is None:
            return float(self.participants(rows))
        weight = weight.cpu()
        if mask is None:
            present_weights = weight.clone()
        else:
            present_weights = torch.where(torch.from_numpy(mask), weight, torch.zeros_like(weight))
        return float(self._cpu_total(present_weights[:, None])[0])

    def _charge_edges(self, requests: list[Any], values: list[torch.Tensor], plan: Plan) -> None:
        """Count one message for every pair of neighbours and direction."""
        row_bytes = values[0].nbytes // values[0].shape[0]
        if isinstance(requests[0].v, torch.Tensor):
            sizes = same_size(row_bytes)
            sent_bytes = plan.messages * row_bytes
        else:
            sizes = lengths(requests)
            sent_bytes = int((plan.receivers * sizes).sum())
            for note in self.hooks.compressed:
                note(sent_bytes, plan.messages * row_bytes)
        for note in self.hooks.exchanged:
            note(plan.told, sizes if len(sizes) == 1 else np.repeat(sizes, plan.receivers))
        self._counts.charge(messages=plan.messages, bytes=sent_bytes)
        # Counts are added up over ranks, so only one rank counts what all of them do together.
        if self._layout.rank == 0:
            self._counts.charge(communications=plan.pairs, exchanges=1)

    def _charge_sum(
        self,
        requests: list[Any],
        weight: torch.Tensor | None,
        mask: NDArray[np.bool_] | None,
        size: int,
    ) -> None:
        """Count a message to the server from every node with a weight above 0, and `size` bytes to all participants."""
        sizes = lengths(requests)
        taking_part = np.ones(len(sizes), bool) if mask is None else mask
        if weight is None:
            sending = taking_part
        else:
            sending = taking_part & (weight.cpu().numpy() != 0)
        n_up = int(sending.sum())
        n_down = int(taking_part.sum())
        # Late clients receive the answer as well, before their next round.
        if self._cohort is not None and self.here is not None:
            n_down = len(sizes)
        sizes_up = sizes[sending]
        size_down = size
        if requests[0].forward:
            # The server passes on all packets instead of their sum, if they are shorter.
            size_down = int(min(reduce_counts({"up": int(sizes_up.sum())}, self._layout)["up"], size))
        self._counts.charge_sum(n_up, n_down, int(sizes_up.sum()), n_down * size_down)
        for note in self.hooks.summed:
            note(self.nodes[sending], sizes_up, self.nodes[taking_part], size_down, requests[0].behind)
        if self._layout.rank == 0:
            self._counts.charge(exchanges=2)
