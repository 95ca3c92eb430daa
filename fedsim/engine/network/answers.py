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
    NUMPY_DTYPES,
    dense,
    describe,
    lengths,
    lengths_of,
    refuse_disagreement,
    refuse_misfit,
    rows_for_receivers,
    served,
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

# If the parts of a tuple have this many columns, a separate message for each costs less than copying them into one.
LONG_PART = 1 << 16
# `Gather` takes its neighbours and their weights from the matrix of this name, which is the row-stochastic one.
_MATRIX_OF_GATHER = "row"


@lru_cache(16)
def same_size(width: int) -> NDArray[np.int64]:
    """Return the array `[width]`, for messages that all have `width` bytes.

    The cache returns the same object for the same width. Features recognise a repeated exchange by its `id`.
    """
    return np.array([width])


def _summable(values: torch.Tensor) -> torch.Tensor:
    """Return truth values and integers as int64, and 16-bit reals as float32. Their types may not hold their sum."""
    if values.dtype in (torch.float16, torch.bfloat16):
        return values.float()
    return values if values.is_floating_point() or values.is_complex() else values.long()


def _contributing_rows(weight: torch.Tensor | None, mask: NDArray[np.bool_] | None) -> NDArray[np.bool_] | None:
    """Return a mask of the rows that enter a sum: those in `mask` with a nonzero weight. None means all rows.

    Rows of weight 0 must be left out, because their values may be NaN.
    """
    if weight is None or bool(weight.all()):
        return mask
    has_weight = weight.cpu().numpy() != 0
    return has_weight if mask is None else mask & has_weight


def _sends_tuple(request: Any) -> bool:
    """Return whether a request's message is a tuple of tensors."""
    return isinstance(getattr(request, "v", None), tuple)


def _has_long_rows(part: Any, dtype: torch.dtype) -> bool:
    """Return whether a part of a message is a matrix of this type with at least `LONG_PART` columns."""
    return isinstance(part, torch.Tensor) and part.dtype == dtype and part.ndim == 2 and part.shape[1] >= LONG_PART


def _messages_and_bytes(sizes: NDArray | None) -> tuple[int, int]:
    """Return the number of messages that are not empty, and their total size. None stands for no messages."""
    if sizes is None:
        return 0, 0
    return int(np.count_nonzero(sizes)), int(sizes.sum())


def _only_among(present: NDArray[np.bool_], requests: list[Any]) -> list[Any]:
    """Return the requests with the absent nodes removed from their mask of participating rows."""
    mask = requests[0].rows
    taking_part = present if mask is None else mask & present
    return [replace(request, rows=taking_part) for request in requests]


def _bytes_of_result(result: torch.Tensor, request: Any) -> int:
    """Return the bytes of the message in which a server sends the result of a `Sum` or `Mean` with a single part."""
    size_function = request.length  # An algorithm provides it if it compresses the result.
    if size_function is not None:
        return size_function(result)
    # The result is counted in the type of the messages, even if the sum was computed in another one.
    return result.numel() * dense(request.v).element_size()


def _divided(total: torch.Tensor, total_weight: float, request: Mean) -> torch.Tensor:
    """Return the mean, given the sum and the total weight. A sum of real numbers is divided in place."""
    if total_weight == 0.0:
        raise RunError(
            f"{describe(request)}: no node takes part with a positive weight. Check problem.weights, or"
            " the numbers of samples that algorithm.client returns"
        )
    return total.div_(total_weight) if total.is_floating_point() else total.double() / total_weight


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
        late: bool `[n]` by node number, clients that have missed this round's deadline; None: no deadline has passed.
        hooks: the features that receive requests or messages.
        routes_anywhere: whether `Route` may connect nodes that have no edge.
        joins_parts: whether the parts of a message are joined before the features see it. Otherwise, one of them does.
        has_built_in_method: whether the requests come from one of fedsim's own methods.
        dtype: the type of the models.
    """

    def __init__(self, layout: Layout, blocks: Sequence[slice], matrices: dict[str, Any], counts: Account) -> None:
        self._layout = layout
        self._blocks = blocks
        self._counts = counts
        self._plans = Plans(layout, matrices)
        self._row_numbers = np.arange(layout.rows, dtype=np.int64)
        # This caches each row's offset in bytes. The key is the latest row length, which most requests repeat.
        self._row_offsets_by_stride: dict[int, NDArray[np.int64]] = {}
        self._cohort: Cohort | None = None
        self.nodes = layout.nodes
        self.here: NDArray[np.bool_] | None = None  # mask of the nodes that take part in this round; None: all
        self.late: NDArray[np.bool_] | None = None
        self.hooks: FeatureCalls = NO_HOOKS
        self.routes_anywhere = True  # whether `Route` may connect nodes that have no edge
        self.joins_parts = True  # whether a tuple of tensors is joined into one before `hooks.answer` gets it
        self.has_built_in_method = False
        self.dtype = torch.float64
        self._restart_request_numbers()

    def _restart_request_numbers(self) -> None:
        """Reset the number and the description of the latest request, which ranks compare to detect disagreement."""
        n_requests_so_far = 0
        no_description = ""
        self._layout.transport.request = n_requests_so_far, no_description

    @cached_property
    def _routes(self) -> Routes:
        return Routes(self._layout, self._blocks, self._counts)

    @contextmanager
    def serving(self, cohort: Cohort, blocks: Sequence[slice]) -> Iterator[None]:
        """Restrict communication to the clients in `cohort`, for the duration of a `with` statement.

        `blocks` are the ranges of rows into which these clients are divided.
        """
        before = self._blocks, self.nodes
        self._blocks = blocks
        self.nodes = cohort.nodes
        self._cohort = cohort
        try:
            yield
        finally:
            (self._blocks, self.nodes) = before
            self._cohort = None

    def rows_in_time(self, cohort: Cohort) -> NDArray[np.bool_] | None:
        """Return a mask of the entries of `cohort.rows` whose clients have met the deadline; None: all have."""
        if self.late is None:
            return None
        clients = self._layout.nodes[cohort.rows]
        return ~self.late[clients]

    @property
    def blocks(self) -> Sequence[slice]:
        """The rows of each block."""
        return self._blocks

    def answer(self, requests: list[Any]) -> list[Any]:
        """Return each block's answer to its request. Requests pass through the run's features, and then `respond`.

        A message or a server's reply may be a tuple of tensors. `answered_together(requests, f)` joins each tuple into
        one tensor, calls `f`, and splits the answers again.

        Raises:
            RunError: blocks make different requests, or a request does not fit its block.
        """
        first = requests[0]
        if isinstance(first, Serve) and first.v is None:
            # Nothing is uploaded, so the features have no message to act on. The server's reply may still be a tuple.
            return answered_together(requests, self.respond)

        # If any features act on requests, `hooks.answer` calls them in turn, and the last one calls `respond`.
        features_then_respond = self.hooks.answer or self.respond
        if isinstance(first, WithValues):  # The request has a message.
            self._check_requests(requests)
            may_have_tuples = isinstance(first.v, tuple) or isinstance(first, Serve | Collect)
            if may_have_tuples and self._must_join_tuples(first):
                return answered_together(requests, features_then_respond)
        return features_then_respond(requests)

    def _must_join_tuples(self, request: Any) -> bool:
        """Return whether the network must join the tuples of a request into single tensors before it answers."""
        if not self.joins_parts:  # A feature joins them instead.
            return False
        return not self._sums_parts_separately(request)

    def _sums_parts_separately(self, request: Any) -> bool:
        """Return whether to sum each tensor of a tuple separately, which avoids copying large models into one tensor.

        Columns are summed independently, so the result is the same.
        """
        if not isinstance(request, Sum | Mean) or not isinstance(request.v, tuple):
            return False
        if self.hooks.answer:  # Features expect a joined message.
            return False
        if not self.has_built_in_method:  # A custom method may change its block's answer in place.
            return False
        if request.length is not None:  # The bytes of a compressed result are only counted for a single tensor.
            return False
        return all(_has_long_rows(part, self.dtype) for part in request.v)

    def _check_requests(self, requests: list[Any]) -> None:
        """Raise RunError unless each request fits its block, all have one type, and all or none send a tuple."""
        for request, rows in zip(requests, self._blocks, strict=True):
            refuse_misfit(request, rows.stop - rows.start, self._layout.n)
        if len(requests) > 1:
            forms = {(type(request), _sends_tuple(request)) for request in requests}
            if len(forms) > 1:
                refuse_disagreement(requests)

    def respond(self, requests: list[Any]) -> list[Any]:
        """Answer each block's request by the network alone, without features, and count the communication."""
        if isinstance(requests[0], Attacked):  # This request sends nothing. It only lets an adversary change values.
            return [request.v for request in requests]
        requested_nodes = requests[0].rows  # the mask of the nodes that the algorithm wants to take part
        # Some of these nodes may be absent from this round. `here` is the mask of the present ones.
        if self.here is not None and isinstance(requests[0], Mix | Gather | Sum | Mean):
            requests = _only_among(self.here, requests)
        if len(requests) > 1:
            refuse_disagreement(requests)
        if self._layout.size > 1:
            # Messages carry this description, so that a rank notices if another one makes a different request.
            self._layout.transport.next_request(describe(requests[0]))
        if isinstance(requests[0], Mix | Gather | Route):
            return self._respond_between_nodes(requests)
        if isinstance(requests[0], Sum | Mean):
            # Clients that have missed the deadline are absent too, but their download of the result must be counted.
            n_late_clients = self._n_late_among(requested_nodes)
            return self._sum(requests, n_late_clients)
        return self._respond_with_server_function(requests)

    def _respond_between_nodes(self, requests: list[Any]) -> list[Any]:
        """Answer `Mix`, `Gather` or `Route`.

        The first two need a plan, which lists the rows that this rank sends and receives for a mixing matrix.
        """
        first = requests[0]
        are_clients_of_server = self._cohort is not None
        if are_clients_of_server:
            raise Unsupported(f"{describe(first)}: clients communicate with the server only; use Sum, Mean or Serve")
        if isinstance(first, Mix):
            return self._mix(requests, self._plan(first))
        if isinstance(first, Gather):
            return self._gather(requests, self._plans.of(_MATRIX_OF_GATHER, participants=first.rows))
        return self._route(requests)

    def _respond_with_server_function(self, requests: list[Any]) -> list[Any]:
        """Answer `Serve` or `Collect`, whose function `of` runs on the server. Raise Unsupported for other requests."""
        first = requests[0]
        if isinstance(first, Serve):
            return self._serve(requests, first)
        if isinstance(first, Collect):
            return self._collect(requests, first.of)
        raise Unsupported(f"request {type(first).__name__} is not answered by this engine")

    def at_round(self, k: int) -> None:
        """Use the matrices of round k from now on."""
        self._plans.at_round(k)

    def _plan(self, request: Mix) -> Plan:
        """Return the communication plan for the request's matrix and its participating nodes."""
        sends_differences = request.copies is not None  # Receivers add them to their copies of the senders' models.
        may_miss_nodes = request.rows is not None
        if sends_differences and (self._plans.has_changing_matrix or may_miss_nodes):
            raise Unsupported(
                "compressed differences need the same neighbours in every round, because a node that misses a round has"
                " outdated copies of its neighbours. Use a fixed mixing matrix, and let all nodes participate"
            )
        return self._plans.of(request.matrix, request.rows)

    def _mix(self, requests: list[Any], plan: Plan) -> list[torch.Tensor]:
        """Return each block's weighted sums over its nodes' neighbours, and count the messages."""
        values = [rows_for_receivers(request).contiguous() for request in requests]
        self._charge_edges(requests, values, plan)
        mixed = torch.from_numpy(self._exchange_and_mix(requests, values, plan))
        if len(self._blocks) == 1:
            return [mixed]
        return [mixed[rows] for rows in self._blocks]

    def _exchange_and_mix(self, requests: list[Any], values: list[torch.Tensor], plan: Plan) -> NDArray:
        """Exchange rows with other ranks, and return this rank's rows of the mixing matrix times all rows.

        To avoid copies, the kernel reads each row where it is, at the memory address `base` plus the row's offset.
        """
        base, own_offsets = self._base_and_row_offsets(values)
        mixed = empty_array((self._layout.rows, *values[0].shape[1:]), NUMPY_DTYPES[values[0].dtype])
        incoming = self._start_exchange(requests, values, base, own_offsets, plan)
        if incoming is None:  # There are no other ranks.
            first_row = 0
            mix_rows(first_row, *plan.csr, base, own_offsets, mixed)
            return mixed

        received_offsets = incoming.addresses - base
        all_offsets = np.concatenate([own_offsets, received_offsets])

        def mix_range(start: int, stop: int) -> None:
            mix_rows(start, *plan.csr, base, all_offsets, mixed[start:stop])

        # The inner rows need nothing from other ranks, so they are mixed while the messages are on their way.
        mix_range(plan.inner.start, plan.inner.stop)
        incoming.finish()
        mix_range(0, plan.inner.start)
        mix_range(plan.inner.stop, len(mixed))
        return mixed

    def _start_exchange(
        self, requests: list[Any], values: list[torch.Tensor], base: int, row_offsets: NDArray[np.int64], plan: Plan
    ) -> Underway | None:
        """Start to exchange rows with other ranks. Return a handle to wait for theirs, or None for a single process.

        `values` has the rows of each block. Row i of this rank lies at the memory address `base + row_offsets[i]`.
        """
        if self._layout.size == 1:
            return None
        exchange = plan.ghost_exchange
        first_block = values[0]
        is_compressed = not isinstance(requests[0].v, torch.Tensor)
        if not is_compressed:
            return exchange.send(base + row_offsets, like=first_block[0].detach().numpy())

        packets = [request.v for request in requests]
        if requests[0].copies is None:  # Each packet is a compressed row.
            return exchange.send_packed(packets, self._blocks)

        # Receivers keep a copy of each sender's model, and each packet is a change of that copy.
        return exchange.send_copies(
            name=requests[0].name,
            own_row_addresses=base + row_offsets,
            like=first_block[0].detach().numpy(),
            packets=packets,
            blocks=self._blocks,
        )

    def forget_remote_copies(self) -> None:
        """Remove the copies of other ranks' rows after the state was replaced. The next exchange sends new ones."""
        self._plans.forget_remote_copies()

    def _base_and_row_offsets(self, values: list[torch.Tensor]) -> tuple[int, NDArray[np.int64]]:
        """Return `(base, offsets)` such that row i of this rank starts at the memory address `base + offsets[i]`.

        `values` has a contiguous tensor for each block. The addresses are only valid while these tensors exist.
        """
        stride = values[0].stride(0) * values[0].element_size()
        # Only the offsets of the latest row length are cached, because most requests repeat it.
        if stride not in self._row_offsets_by_stride:
            self._row_offsets_by_stride = {stride: self._row_numbers * stride}
        row_offsets = self._row_offsets_by_stride[stride]
        if len(values) == 1:
            return values[0].data_ptr(), row_offsets
        # Separate blocks have no common base, so their offsets are absolute addresses.
        return 0, np.concatenate([v.data_ptr() + row_offsets[: len(v)] for v in values])

    def _gather(self, requests: list[Any], plan: Plan) -> list[Gathered]:
        """Return the rows of each node's neighbours, by block, and count the messages."""
        messages = [dense(request.v).detach().contiguous() for request in requests]
        self._charge_edges(requests, messages, plan)
        base, own_offsets = self._base_and_row_offsets(messages)
        incoming = self._start_exchange(requests, messages, base, own_offsets, plan)

        # List the memory address of every available row: first this rank's rows, and then those from other ranks.
        row_addresses = base + own_offsets
        if incoming is not None:
            incoming.finish()
            row_addresses = np.concatenate([row_addresses, incoming.addresses])

        def copy_of_rows(indices_in_list: NDArray[np.int64]) -> torch.Tensor:
            return rows_at(row_addresses[indices_in_list], like=messages[0])

        return self._neighbours(plan, rows_of=copy_of_rows)

    def _neighbours(self, plan: Plan, rows_of: Callable[[NDArray[np.int64]], torch.Tensor]) -> list[Gathered]:
        """Return the values, node numbers and weights of every node's neighbours, for each block of nodes.

        `plan.neighbours` is a sparse matrix in CSR form. Its columns are this rank's nodes, followed by their
        neighbours on other ranks (ghosts). `rows_of` returns the values of the nodes in some of these columns.
        """
        offsets, columns, weights = plan.neighbours
        node_of_column = np.concatenate([self._layout.nodes, plan.ghost_exchange.nodes])
        answers = []
        for block in self._blocks:
            entries = slice(offsets[block.start], offsets[block.stop])
            block_columns = columns[entries]
            block_offsets = offsets[block.start : block.stop + 1] - entries.start
            neighbour_values = rows_of(block_columns)
            neighbour_nodes = node_of_column[block_columns]
            edge_weights = weights[entries].astype(NUMPY_DTYPES[self.dtype])
            answers.append(Gathered(neighbour_values, block_offsets, neighbour_nodes, edge_weights))
        return answers

    def senders(self, request: Mix | Gather) -> list[Gathered]:
        """Return, for each block, the neighbours that send to each of its nodes in this request. Nothing is sent.

        Only `offsets`, `nodes` and `weights` of each result are meaningful. Its `values` are placeholders.
        """
        masks = [mask for mask in (request.rows, self.here) if mask is not None]
        participants = np.logical_and.reduce(masks) if masks else None
        matrix_name = request.matrix or _MATRIX_OF_GATHER  # Only a `Mix` names its matrix.
        plan = self._plans.of(matrix_name, participants)

        def placeholder_values(neighbour_indices: NDArray[np.int64]) -> torch.Tensor:
            """Return an arbitrary number for each neighbour, in place of the row that it would send."""
            return torch.from_numpy(neighbour_indices)

        return self._neighbours(plan, rows_of=placeholder_values)

    def _sum(self, requests: list[Any], n_late_clients: int) -> list[Any]:
        """Compute the weighted sum or mean `[1, dim]` of the participating rows, and count its costs.

        Every block gets the same result. A message that is a tuple gets a tuple of results. This rank's
        `n_late_clients` have missed the deadline, and only download the result.
        """
        first = requests[0]
        weight = None if first.weight is None else _summable(torch.cat([request.weight for request in requests]))
        # `first.rows` marks the participants among all nodes (None: all). Take the entries of this rank's nodes.
        own_participants = None if first.rows is None else first.rows[self.nodes]

        def sum_or_mean(part_by_block: Sequence[Any]) -> torch.Tensor:
            total = self._weighted_total([_summable(dense(v)) for v in part_by_block], weight, own_participants)
            if not isinstance(first, Mean):
                return total
            return _divided(total, self._total_weight(weight, own_participants, first.rows), request=first)

        message_by_block = [request.v for request in requests]
        if _sends_tuple(first):
            result = tuple(sum_or_mean(part_by_block) for part_by_block in zip(*message_by_block, strict=True))
            # A tuple only gets here if its result is sent as it is, without compression or a change of type.
            result_bytes = sum(part.nbytes for part in result)
        else:
            result = sum_or_mean(message_by_block)
            result_bytes = _bytes_of_result(result, request=first)
        self._charge_sum(requests, weight, own_participants, result_bytes, n_late_clients)
        return [result] * len(requests)

    def _weighted_total(
        self, values: list[torch.Tensor], weight: torch.Tensor | None, mask: NDArray[np.bool_] | None
    ) -> torch.Tensor:
        """Return the sum `[1, dim]` over all ranks of the blocks' rows that are in the mask, times their weights."""
        is_plain_sum = weight is None and mask is None
        has_one_node_per_rank = self._layout.size > 1 and self._layout.size == self._layout.n
        if is_plain_sum and has_one_node_per_rank and self._can_sum_without_copy(values):
            # This shortcut passes the rank's only row on as it is, whereas the general way copies it.
            return self.total(values[0])[None]
        return self._weighted_total_in_chunks(values, weight, mask)

    def _weighted_total_in_chunks(
        self, values: list[torch.Tensor], weight: torch.Tensor | None, mask: NDArray[np.bool_] | None
    ) -> torch.Tensor:
        """Return the weighted sum of the rows in `mask` over all ranks. `values` has a tensor for each block.

        The sum takes a few columns at a time, so that the weighted copies stay small.
        """
        contributes = _contributing_rows(weight, mask)

        def sum_chunk(chunk_by_block: Sequence[torch.Tensor]) -> torch.Tensor:
            return self.total(weighted(chunk_by_block, weight, contributes))

        # `sum_columns` derives the width of a chunk from a number of rows. All ranks must cut at the same columns, so
        # they all pass the average.
        n_nodes = self._layout.n if self._cohort is None else len(self._cohort.members)
        average_rows_per_rank = max(1, n_nodes // self._layout.size)
        return sum_columns(values, sum_chunk, average_rows_per_rank)

    def _can_sum_without_copy(self, values: list[torch.Tensor]) -> bool:
        """Return whether `total` can take `values[0]` as it is: a matrix on the CPU that `total` will not change.

        The caller has one node per rank, so there is only this block. In a round of sampled clients (a cohort), `total`
        adds the rows up in place, and would overwrite them.
        """
        return self._cohort is None and values[0].is_cpu and values[0].ndim == 2

    def _collect(self, requests: list[Any], server_function: Callable[[torch.Tensor], Any]) -> list[torch.Tensor]:
        """Apply the server's function to the uploads of all nodes, and give every block the same result.

        The messages and bytes are counted like those of a sum.
        """
        values = torch.cat([dense(request.v) for request in requests])
        uploads_of_all_ranks, _ = self.gather_rows_by_node(values)
        answer = server_function(uploads_of_all_ranks)[None].to(values.device)
        is_present = None if self.here is None else self.here[self.nodes]
        n_late = self._n_late_among(None)  # `Collect` has no mask, so all late clients download its result.
        self._charge_sum(requests, weight=None, participants=is_present, result_bytes=answer.nbytes, n_late=n_late)
        return [answer] * len(requests)

    def _serve(self, requests: list[Any], first: Serve) -> list[tuple[torch.Tensor | None, Any]]:
        """Run the server's function on the uploads of all ranks. Return each block's replies and the server's memory.

        Every message is counted, except those of the node `first.at`, which hosts the server.
        """
        if first.v is None:
            # Nothing is uploaded, but the server must know the participating clients. So placeholders are gathered.
            _, clients = self.gather_rows_by_node(torch.zeros(len(self.nodes), 1))
            replies, memory = served(first, uploads=None, clients=clients)
            bytes_up = None
        else:
            own_uploads = torch.cat([dense(request.v) for request in requests])
            all_uploads, clients = self.gather_rows_by_node(own_uploads)
            replies, memory = served(first, uploads=all_uploads.to(own_uploads.device), clients=clients)
            bytes_up = lengths(requests)

        if replies is None:
            answers, bytes_down = [None] * len(requests), None
        else:
            answers, bytes_down = self._replies_by_block(replies, clients)
        self._charge_serving(bytes_up, bytes_down, clients, host=first.at)
        return [(answer, memory) for answer in answers]

    def _replies_by_block(self, replies: Any, clients: NDArray[np.int64]) -> tuple[list[torch.Tensor], NDArray]:
        """Return each block's rows of the server's replies, and the bytes of the reply to each of this rank's nodes.

        `clients` are the sorted numbers of the participating nodes of all ranks. `replies` has a row for each of them.
        """
        reply_rows = dense(replies)
        # A node that is absent gets any valid row, because the engine discards its new state.
        reply_index_of_node = np.searchsorted(clients, self.nodes).clip(max=len(reply_rows) - 1)
        replies_by_block = [reply_rows[reply_index_of_node[block]] for block in self._blocks]
        return replies_by_block, lengths_of(replies)[reply_index_of_node]

    def _charge_serving(self, up: NDArray | None, down: NDArray | None, clients: NDArray, host: int | None) -> None:
        """Count the messages between a server and its clients.

        Args:
            up, down: the bytes that each of this rank's nodes would send and receive; None: no step in this direction.
            clients: the participating nodes of all ranks. Only their messages count.
            host: the node that hosts the server, if any. It sends and receives nothing.
        """
        is_client = np.isin(self.nodes, clients)
        is_host = self.nodes == host
        client_bytes_up = None if up is None else np.where(is_host, 0, up)[is_client]
        client_bytes_down = None if down is None else np.where(is_host, 0, down)[is_client]
        n_up, total_up = _messages_and_bytes(client_bytes_up)
        n_down, total_down = _messages_and_bytes(client_bytes_down)
        self._counts.charge_sum(n_up, n_down, total_up, total_down)
        for listener in self.hooks.served:
            listener(client_bytes_up, client_bytes_down, self.nodes[is_client])
        if self._layout.rank == 0:  # Counts are summed over ranks, so only one rank counts the exchanges.
            n_directions = sum(sizes is not None for sizes in (up, down))
            self._counts.charge(exchanges=n_directions)

    def gather_rows_by_node(
        self, values: torch.Tensor, nodes: NDArray[np.int64] | None = None
    ) -> tuple[torch.Tensor, NDArray[np.int64]]:
        """Gather the rows of all ranks on the CPU, sorted by node. Return them with their node numbers.

        No cost is counted. Nodes that are absent in this round are left out. `nodes` has the node of each row of
        `values`. By default, there is one row for each node.
        """
        rows = values.detach().cpu()
        nodes = self.nodes if nodes is None else nodes
        if self._layout.size > 1:
            rows, nodes = self._of_all_ranks(rows, nodes)
        order = np.argsort(nodes, kind="stable")
        if self.here is not None:
            is_present = self.here[nodes]
            order = order[is_present[order]]
        return rows[torch.from_numpy(order)], nodes[order]

    def _of_all_ranks(self, rows: torch.Tensor, nodes: NDArray[np.int64]) -> tuple[torch.Tensor, NDArray[np.int64]]:
        """Return the rows and the node numbers that all ranks pass in, one rank after the other."""
        gather = self._layout.transport.all_gather
        array = np.ascontiguousarray(rows.numpy())
        all_nodes = np.concatenate([part.view(np.int64) for part in gather(as_bytes(nodes))])
        rows_by_rank = [part.view(array.dtype).reshape(-1, array.shape[1]) for part in gather(as_bytes(array))]
        return torch.from_numpy(np.concatenate(rows_by_rank)), all_nodes

    def _route(self, requests: list[Any]) -> list[Any]:
        """Deliver the items of `Route`. If they may only travel along edges, check first that these edges exist."""
        if not self.routes_anywhere:
            may_have_absent_nodes = self.here is not None
            if self._plans.has_changing_matrix or may_have_absent_nodes:
                raise Unsupported("Route needs a fixed graph. Remove failures and time-varying mixing, or use Gather")
            refuse_missing_edges(requests, self._blocks, self._layout)
        return self._routes.answer(requests, self.hooks.exchanged)

    def total(self, terms: torch.Tensor) -> torch.Tensor:
        """Return the sum over the rows of all ranks, without counting it. The terms of a cohort are overwritten."""
        return self._cpu_total(terms)

    def _cpu_total(self, terms: torch.Tensor) -> torch.Tensor:
        """Return the sum over the rows of all ranks, for terms on the CPU.

        This is separate from `total` because a `DeviceNetwork` overrides that, but still sums weights on the CPU.
        """
        if self._cohort is not None:
            return self._cohort.total(terms)
        return global_sum(terms, self._layout)

    def participants(self, rows: NDArray[np.bool_] | None) -> int:
        """Return how many of this round's nodes, on all ranks, are in the mask `rows [n]` (None: all nodes)."""
        if self._cohort is None:
            return self._layout.n if rows is None else int(np.count_nonzero(rows))
        members = self._cohort.members
        return len(members) if rows is None else int(np.count_nonzero(rows[members]))

    def _total_weight(
        self,
        weight: torch.Tensor | None,
        mask_of_own_rows: NDArray[np.bool_] | None,
        mask_of_all_nodes: NDArray[np.bool_] | None,
    ) -> float:
        """Return the denominator of a mean. Both masks mark the participants (None: all).

        Without weights, each rank counts the participants among all nodes. Otherwise, the ranks add up the weights of
        their own rows.
        """
        if weight is None:
            return float(self.participants(mask_of_all_nodes))
        weight = weight.cpu()
        if mask_of_own_rows is None:
            present_weights = weight.clone()  # The sum over a cohort overwrites its terms.
        else:
            present_weights = torch.where(torch.from_numpy(mask_of_own_rows), weight, torch.zeros_like(weight))
        return float(self._cpu_total(present_weights[:, None])[0])

    def _charge_edges(self, requests: list[Any], values: list[torch.Tensor], plan: Plan) -> None:
        """Count one message for every pair of neighbours and direction, and report the messages to the features."""
        row_bytes = values[0].nbytes // values[0].shape[0]
        uncompressed_bytes = plan.n_messages * row_bytes
        is_compressed = not isinstance(requests[0].v, torch.Tensor)
        if is_compressed:
            sizes = lengths(requests)  # one for each row
            sent_bytes = int((plan.n_receivers * sizes).sum())
            for listener in self.hooks.compressed:
                listener(sent_bytes, uncompressed_bytes)
        else:
            sizes = same_size(row_bytes)  # a single one for all rows
            sent_bytes = uncompressed_bytes
        self._report_exchange(plan, sizes)
        self._counts.charge(messages=plan.n_messages, bytes=sent_bytes)
        # Counts are added up over ranks, so only one rank counts what all of them do together.
        if self._layout.rank == 0:
            self._counts.charge(communications=plan.n_pairs, exchanges=1)

    def _report_exchange(self, plan: Plan, row_sizes: NDArray) -> None:
        """Tell the listening features the senders, receivers and bytes of this rank's messages along edges.

        `row_sizes` has the bytes of each row, or a single number if all rows are equally long. In that case, the
        listeners also get a single number.
        """
        for listener in self.hooks.exchanged:
            senders_and_receivers = plan.outgoing_pairs  # two arrays, with an entry for each message
            message_sizes = row_sizes if len(row_sizes) == 1 else np.repeat(row_sizes, plan.n_receivers)
            listener(senders_and_receivers, message_sizes)

    def _charge_sum(
        self,
        requests: list[Any],
        weight: torch.Tensor | None,
        participants: NDArray[np.bool_] | None,
        result_bytes: int,
        n_late: int,
    ) -> None:
        """Count this rank's uploads to the server and its downloads of the result, and report them to the features.

        Args:
            weight: the weight of each of this rank's rows, or None. Rows with the weight 0 upload nothing.
            participants: a mask of this rank's rows (None: all). They all download the result.
            result_bytes: the size of the result.
            n_late: the number of this rank's clients that missed the deadline. They download the result before their
                next round. This is counted now, but it takes no time in this round, so no feature is told of it.
        """
        bytes_by_row = lengths(requests)
        is_participant = np.ones(len(bytes_by_row), bool) if participants is None else participants
        is_uploader = is_participant if weight is None else is_participant & (weight.cpu().numpy() != 0)
        bytes_by_upload = bytes_by_row[is_uploader]
        bytes_up = int(bytes_by_upload.sum())

        reply_bytes = result_bytes
        if requests[0].forward:
            # Compressed uploads can together be smaller than their sum. The server then forwards them instead.
            bytes_up_of_all_ranks = reduce_counts({"up": bytes_up}, self._layout)["up"]
            reply_bytes = int(min(bytes_up_of_all_ranks, result_bytes))
        n_downloads = int(is_participant.sum()) + n_late
        bytes_down = n_downloads * reply_bytes

        self._counts.charge_sum(len(bytes_by_upload), n_downloads, bytes_up, bytes_down)
        for listener in self.hooks.summed:
            receivers_now = self.nodes[is_participant]
            gradients_while_waiting = requests[0].behind
            listener(self.nodes[is_uploader], bytes_by_upload, receivers_now, reply_bytes, gradients_while_waiting)
        if self._layout.rank == 0:  # Counts are summed over ranks, so only one rank counts the exchanges.
            # All uploads together are one exchange, and all downloads are another.
            self._counts.charge(exchanges=2)

    def _n_late_among(self, requested_nodes: NDArray[np.bool_] | None) -> int:
        """Return the number of this rank's late clients in a mask `[n]` (None: all nodes).

        They are left out of a sum, but they download its result before their next round.
        """
        if self.late is None:
            return 0
        is_late = self.late if requested_nodes is None else self.late & requested_nodes
        return int(is_late[self.nodes].sum())
