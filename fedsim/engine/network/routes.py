"""All-to-all transfer of items between nodes. Items arrive sorted by destination, source and place in the source."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.requests import Routed
from fedsim.engine.feature_calls import Called
from fedsim.engine.network.halo import header, refuse_other_request
from fedsim.engine.network.request_rows import dense, lengths_of
from fedsim.engine.network.row_addresses import addresses_of, copy_rows
from fedsim.errors import RunError
from fedsim.parallel.transport import as_bytes
from fedsim.system.kernels import njit
from fedsim.topology.topology import edge_numbers

if TYPE_CHECKING:
    from fedsim.columns import Account
    from fedsim.parallel.layout import Layout

Ints = NDArray[np.int64]


class Routes:
    """Sorts items by destination, sends them to the ranks of their destinations, and sorts the received ones.

    Every rank receives two messages: the numbers of items for each pair of nodes, and the items.
    """

    def __init__(self, layout: Layout, blocks: Sequence[slice], counts: Account) -> None:
        self._layout = layout
        self._blocks = blocks
        self._counts = counts
        nodes_by_rank = [layout.topology.order[begin:end] for begin, end in pairwise(layout.ranges)]
        self._sorted_nodes_by_rank = [np.sort(nodes) for nodes in nodes_by_rank]
        # Sources are indexed by ascending node number. Rows with the nodes 7, 2, 5 have the source indices 2, 0, 1.
        row_of_source = np.argsort(layout.nodes)
        self._source_index_of_row = np.argsort(row_of_source)

    def answer(self, requests: list[Any], listeners: Called = ()) -> list[Routed]:
        """Deliver the items of all `Route` requests, and return those that each block receives.

        `listeners` are callbacks of features. Each gets the senders and receivers of all messages, and their sizes.

        Raises:
            RunError: a destination or a source does not exist, or ranks make different requests.
        """
        if len(requests) == 1:
            values = dense(requests[0].v)
        else:
            values = torch.cat([dense(r.v) for r in requests])
        values = values.detach().contiguous()
        to, source = self._destinations_and_sources(requests, len(values))
        # `order` is None if the items are sorted already. `item_counts` is `[destinations, sources]`.
        order, item_counts = sorted_items(to, source, self._layout.n, self._layout.rows)
        self._charge(_bytes_by_pair(requests, to, source, item_counts, _item_bytes(values)), listeners)
        if self._layout.size > 1:
            received_items, received_counts, source_nodes = self._exchange_across_ranks(values, order, item_counts)
            return self._split_by_block(received_items, received_counts, source_nodes)
        # In a single process, delivering the items only means sorting them by destination.
        received_items = values if order is None else self._in_order(values, order)
        return self._split_by_block(received_items, item_counts, np.sort(self._layout.nodes))

    def _in_order(self, values: torch.Tensor, order: Ints) -> torch.Tensor:
        return taken(values, order)

    def _destinations_and_sources(self, requests: list[Any], n_items: int) -> tuple[Ints, Ints]:
        """Check the `Route` requests, and return an index for each item's destination and one for its source.

        A destination is indexed in the stored order of all nodes. A source is indexed in the ascending list of this
        rank's node numbers.
        """
        destination_nodes = np.concatenate([request.to for request in requests]).astype(np.int64)
        # A request counts its sources from the first row of its block.
        pairs = zip(requests, self._blocks, strict=True)
        source_rows = np.concatenate([request.source + block.start for request, block in pairs])
        self._refuse_wrong_addresses(requests, destination_nodes, n_sources=len(source_rows), n_items=n_items)
        return self._layout.topology.position[destination_nodes], self._source_index_of_row[source_rows]

    def _refuse_wrong_addresses(
        self, requests: list[Any], destination_nodes: Ints, n_sources: int, n_items: int
    ) -> None:
        """Raise RunError unless every item of the `Route` requests has one existing source and destination."""
        for request, block in zip(requests, self._blocks, strict=True):
            _refuse_outside("source", np.asarray(request.source), block.stop - block.start, "rows in its block")
        _refuse_outside("to", destination_nodes, self._layout.n, "nodes")
        if not len(destination_nodes) == n_sources == n_items:
            raise RunError(
                f"Route: got {n_items} items, {len(destination_nodes)} destinations and {n_sources} sources."
                " Use equal numbers"
            )

    def _exchange_across_ranks(
        self, values: torch.Tensor, order: Ints | None, outgoing_counts: Ints
    ) -> tuple[torch.Tensor, Ints, Ints]:
        """Send items to the ranks of their destinations, and receive the items for this rank's nodes.

        Args:
            values: the items to send, one in each row.
            order: the indices that sort the items by destination and source; None if they are sorted.
            outgoing_counts: the number of items to send, `[destinations, own sources]`.

        Returns:
            The received items, sorted by destination and source; their counts `[own rows, sources]`; and the node
            numbers of the sources, which are all n nodes.
        """
        incoming_counts_by_rank = self._exchange_counts(outgoing_counts, _item_bytes(values))
        # Each rank holds one range of the destinations. So rank r gets the sorted items `bounds[r]:bounds[r + 1]`.
        bounds = [int(outgoing_counts[:first_destination].sum()) for first_destination in self._layout.ranges]
        if order is None:
            items, counts = self._exchange_sorted(values, bounds, incoming_counts_by_rank)
        else:
            items, counts = self._sort_and_exchange(values, order, bounds, incoming_counts_by_rank)
        all_node_numbers = np.sort(np.concatenate(self._sorted_nodes_by_rank))
        return items, counts, all_node_numbers

    def _exchange_sorted(
        self, items: torch.Tensor, bounds: list[int], incoming_counts_by_rank: list[Ints]
    ) -> tuple[torch.Tensor, Ints]:
        """Send each rank its range of the items, as they are. Return the received ones in order, with their counts."""
        item_order, counts = merged(incoming_counts_by_rank, np.argsort(np.concatenate(self._sorted_nodes_by_rank)))
        arrived = self._all_to_all(items, np.diff(bounds), [incoming.sum() for incoming in incoming_counts_by_rank])
        return (arrived if item_order is None else taken(arrived, item_order)), counts

    def _sort_and_exchange(
        self, items: torch.Tensor, send_order: Ints, bounds: list[int], incoming_counts_by_rank: list[Ints]
    ) -> tuple[torch.Tensor, Ints]:
        """Exchange items between ranks, and return this rank's items, sorted by destination and source.

        The second result counts them, `[this rank's nodes, all sources]`. Items that stay on this rank are copied once,
        directly to their final place.

        Args:
            send_order, bounds: rank r gets the range `bounds[r]:bounds[r + 1]` of `items[send_order]`.
            incoming_counts_by_rank: the numbers of items from each rank, `[this rank's nodes, the sender's nodes]`.
        """
        rank = self._layout.rank
        final_order, counts = self._sorting_of_received_items(incoming_counts_by_rank)

        n_sent = np.diff(bounds)
        n_received = [incoming.sum() for incoming in incoming_counts_by_rank]
        n_sent[rank] = n_received[rank] = 0
        staying = slice(bounds[rank], bounds[rank + 1])
        arrived = self._all_to_all(taken(items, np.delete(send_order, staying)), n_sent, n_received)

        # Sort the memory addresses of the items, and only then copy the items.
        staying_addresses = addresses_of(items.numpy())[send_order[staying]]
        addresses = np.concatenate([addresses_of(arrived.numpy()), staying_addresses])
        if final_order is not None:  # Otherwise they are sorted already.
            addresses = addresses[final_order]
        return rows_at(addresses, like=items), counts

    def _sorting_of_received_items(self, incoming_counts_by_rank: list[Ints]) -> tuple[Ints | None, Ints]:
        """Return the indices that sort received items by destination and source, and the number for each pair.

        In the unsorted input, the items from other ranks come first, rank by rank, and those from this rank come last.
        The indices are None if no item has to move. The numbers are `[this rank's nodes, all sources]`.
        """
        own_rank = self._layout.rank
        ranks = [peer for peer in range(self._layout.size) if peer != own_rank] + [own_rank]
        source_nodes = np.concatenate([self._sorted_nodes_by_rank[rank] for rank in ranks])
        return merged([incoming_counts_by_rank[rank] for rank in ranks], np.argsort(source_nodes))

    def _all_to_all(self, items: torch.Tensor, n_sent: Iterable[Any], n_received: Iterable[Any]) -> torch.Tensor:
        """Send the given numbers of consecutive items to the ranks, and return those that arrive, rank by rank."""
        width = _item_bytes(items)
        sent_bytes = [width * int(count) for count in n_sent]
        received_bytes = [width * int(count) for count in n_received]
        received = self._layout.transport.all_to_all(as_bytes(items.numpy()), sent_bytes, received_bytes)
        return torch.from_numpy(received.view(items.numpy().dtype).reshape(-1, *items.shape[1:]))

    def _exchange_counts(self, sent_counts: Ints, item_bytes: int) -> list[Ints]:
        """Tell all ranks how many items they will get. Return how many items this rank will get from each rank.

        Args:
            sent_counts: the numbers of items to send, with a row for every receiving node (in the stored order of all
                nodes), and a column for each sending node of this rank.
            item_bytes: goes into the header of each message, by which ranks check that they make the same request.

        Returns:
            For each sending rank, the counts `[nodes of this rank, nodes of the sender]`.
        """
        layout = self._layout
        own_header = header(layout.transport, item_bytes)
        messages = [
            np.concatenate([own_header.view(np.int64), sent_counts[begin:end].ravel()])
            for begin, end in pairwise(layout.ranges)
        ]
        # A message is the header and the counts, all as int64. The transport counts in bytes, 8 for each.
        send_sizes = [message.nbytes for message in messages]
        receive_sizes = [own_header.nbytes + 8 * layout.rows * len(sources) for sources in self._sorted_nodes_by_rank]
        received = layout.transport.all_to_all(as_bytes(np.concatenate(messages)), send_sizes, receive_sizes)
        received_messages = np.split(received, np.cumsum(receive_sizes)[:-1])
        return [self._unpack_counts(message, rank, own_header) for rank, message in enumerate(received_messages)]

    def _unpack_counts(self, message: NDArray[np.uint8], sender: int, own_header: NDArray[np.uint8]) -> Ints:
        """Check the header of another rank's message, and return the counts behind it, with a row for each own node."""
        refuse_other_request(self._layout.transport, sender, message[: own_header.nbytes], own_header)
        return message[own_header.nbytes :].view(np.int64).reshape(self._layout.rows, -1)

    def _split_by_block(self, values: torch.Tensor, item_counts: Ints, source_nodes: Ints) -> list[Routed]:
        """Split the received items, which are sorted by receiving row and then by source, into one answer per block.

        `item_counts [rows, sources]` has the number of items of each such pair.
        """
        n_items_by_row = item_counts.sum(axis=1)
        offsets = np.concatenate([[0], np.cumsum(n_items_by_row)])
        source_of_pair = np.tile(source_nodes, len(item_counts))
        source_of_item = np.repeat(source_of_pair, item_counts.ravel())
        answers = []
        for rows in self._blocks:
            begin = offsets[rows.start]
            end = offsets[rows.stop]
            answers.append(
                Routed(values[begin:end], offsets[rows.start : rows.stop + 1] - begin, source_of_item[begin:end])
            )
        return answers

    def _charge(self, sizes: Ints, listeners: Called) -> None:
        """Count the messages, and report their ends and sizes to the callbacks `listeners`.

        `sizes` has the bytes for each destination and source. Its rows are all nodes in their stored order (position).
        Its columns are this rank's nodes, by ascending node number.
        """
        topology = self._layout.topology
        node_of_column = np.sort(self._layout.nodes)
        bytes_between_nodes = sizes.copy()
        # Items that a node sends to itself are no messages.
        bytes_between_nodes[topology.position[node_of_column], np.arange(len(node_of_column))] = 0
        n_messages = int(np.count_nonzero(bytes_between_nodes))
        self._counts.charge(messages=n_messages, communications=n_messages, bytes=int(bytes_between_nodes.sum()))
        for listener in listeners:
            receiver_positions, columns = np.nonzero(bytes_between_nodes)
            senders = node_of_column[columns]
            receivers = topology.order[receiver_positions]
            listener((senders, receivers), bytes_between_nodes[receiver_positions, columns])
        # The whole request is one exchange. Counts are summed over ranks, so only one rank counts it.
        if self._layout.rank == 0:
            self._counts.charge(exchanges=1)


def _bytes_by_pair(requests: list[Any], to: Ints, source: Ints, item_counts: Ints, plain_item_bytes: int) -> Ints:
    """Return the bytes that each source sends to each destination, in the shape of `item_counts`."""
    is_compressed = not isinstance(requests[0].v, torch.Tensor)
    if not is_compressed:
        return item_counts * plain_item_bytes
    item_bytes = np.concatenate([lengths_of(request.v) for request in requests])
    sizes = np.zeros_like(item_counts)
    np.add.at(sizes, (to, source), item_bytes)
    return sizes


def refuse_missing_edges(requests: list[Any], blocks: Sequence[slice], layout: Layout) -> None:
    """Raise a RunError if an item is sent between two nodes that have no edge in this direction."""
    for request, rows in zip(requests, blocks, strict=True):
        to = np.asarray(request.to, np.int64)
        source = np.asarray(request.source, np.int64)
        if len(to) != len(source):
            return  # `Routes` explains this error.
        _refuse_outside("source", source, rows.stop - rows.start, "rows in its block")
        _refuse_outside("to", to, layout.n, "nodes")
        senders = layout.nodes[rows][source]
        missing = np.flatnonzero(~_are_linked(senders, to, layout) & (senders != to))
        if len(missing):
            raise RunError(
                f"Route: there is no edge from node {senders[missing[0]]} to node {to[missing[0]]}. Send along the"
                " edges, with one Route for each step, or use a topology that has this edge, such as complete"
            )


def _are_linked(senders: Ints, receivers: Ints, layout: Layout) -> NDArray[np.bool_]:
    """Return for each pair of nodes whether the topology has an edge from the sender to the receiver."""
    topology, n = layout.topology, layout.n
    if topology.arcs is not None and topology.one_way:
        # A pair of nodes is encoded as one number.
        tails, heads = topology.arcs.T
        return np.isin(senders * n + receivers, tails * n + heads)
    if not topology.m:
        return np.zeros(len(receivers), bool)
    return edge_numbers(topology.edges, n, senders, receivers) >= 0


def taken(values: torch.Tensor, order: Ints) -> torch.Tensor:
    """Return `values[order]`."""
    return rows_at(addresses_of(values.numpy())[order], values)


def rows_at(addresses: Ints, like: torch.Tensor) -> torch.Tensor:
    """Return the rows at these addresses, with the shape of the rows of `like`."""
    # Memory of NumPy is faster here than that of torch, because NumPy requests huge pages.
    rows = np.empty((len(addresses), *like.shape[1:]), like.numpy().dtype)
    copy_rows(addresses, _item_bytes(like), rows.ctypes.data)
    return torch.from_numpy(rows)


def sorted_items(to: Ints, source: Ints, n_destinations: int, n_sources: int) -> tuple[Ints | None, Ints]:
    """Return the indices that sort items by destination and source, and the number of items of each such pair.

    Item i travels from `source[i]` to `to[i]`. The sort is stable. The indices are None if the items are already
    sorted.
    """
    counts = np.zeros((n_destinations, n_sources), np.int64)
    order = np.empty(len(to), np.int64)
    moved = _counting_sort(to, source, counts, order)
    return (order if moved else None), counts


@njit(cache=True)
def _counting_sort(to, source, table, order):  # pragma: no cover - compiled
    """Count the items by receiver and source in `table`, and write the indices that sort them to `order`.

    Return whether any item moves, which means that the items were not sorted already.
    """
    for i in range(len(to)):
        table[to[i], source[i]] += 1
    # `slot` is the next free place in `order` for each pair of receiver and source.
    slot = np.empty_like(table)
    total = 0
    for receiver in range(table.shape[0]):
        for sender in range(table.shape[1]):
            slot[receiver, sender] = total
            total += table[receiver, sender]
    moved = False
    for i in range(len(to)):
        place = slot[to[i], source[i]]
        order[place] = i
        slot[to[i], source[i]] += 1
        moved |= place != i
    return moved


def merged(counts_by_rank: list[Ints], source_order: Ints) -> tuple[Ints | None, Ints]:
    """Return the indices that sort the items from all ranks by destination, and then by source node.

    The items arrive one rank after the other. Those of each rank are already sorted in this way. For example, let node
    0 on rank 0 and node 1 on rank 1 each send one item to A and one to B. The items arrive as `[0A, 0B, 1A, 1B]`, and
    the indices `[0, 2, 1, 3]` sort them into `[0A, 1A, 0B, 1B]`.

    Args:
        counts_by_rank: for each sending rank, how many items it sends, `[destinations, its sources]`.
        source_order: the `argsort` of the node numbers of all sources, which are listed rank by rank.

    Returns:
        The indices, or None if the items are already sorted, and the counts `[destinations, sorted sources]`.
    """
    # The items with one destination and source form a group, which stays together.
    starts_by_rank, n_items = _group_starts(counts_by_rank)
    counts = np.concatenate(counts_by_rank, axis=1)[:, source_order]
    # From here on, the groups are in the wanted order.
    group_sizes = counts.ravel()
    old_starts = np.concatenate(starts_by_rank, axis=1)[:, source_order].ravel()
    is_sorted = (np.diff(old_starts[group_sizes > 0]) > 0).all()
    if is_sorted:
        return None, counts
    new_starts = np.cumsum(group_sizes) - group_sizes
    # All items of a group move by the same distance, so an item's old index is its new index plus this shift.
    shift_by_item = np.repeat(old_starts - new_starts, group_sizes)
    return np.arange(n_items) + shift_by_item, counts


def _group_starts(tables: list[Ints]) -> tuple[list[Ints], int]:
    """Return the index at which each group of items starts, in the shapes of the tables, and the number of items.

    Each entry of a table is the size of one group. The groups follow each other row by row, and table by table.
    """
    starts_by_table = []
    n_items = 0
    for table in tables:
        offsets = np.cumsum(np.concatenate([[0], table.ravel()]))
        starts_by_table.append(n_items + offsets[:-1].reshape(table.shape))
        n_items += int(offsets[-1])
    return starts_by_table, n_items


def _item_bytes(values: torch.Tensor) -> int:
    return values.shape[1:].numel() * values.element_size()


def _refuse_outside(name: str, numbers: Ints, count: int, what: str) -> None:
    if len(numbers) and not (numbers.min() >= 0 and numbers.max() < count):
        bad = numbers[(numbers < 0) | (numbers >= count)][0]
        raise RunError(f"Route: got {name} {bad}, but there are {count} {what}, numbered from 0")
