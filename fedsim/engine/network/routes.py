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
from fedsim.engine.network.halo import HEADER, header, refuse_other_request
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
        # For each row, the index of its node among this rank's node numbers in ascending order.
        self._source_index_of_row = np.argsort(np.argsort(layout.nodes))
        self._sources = [np.sort(layout.topology.order[a:b]) for a, b in pairwise(layout.ranges)]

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
        to, source = self._addresses(requests, len(values))
        # `table` counts the items, and `sizes` their bytes, both as `[destinations, sources]`.
        order, table = sorted_items(to, source, self._layout.n, self._layout.rows)
        if isinstance(requests[0].v, torch.Tensor):
            sizes = table * _width(values)
        else:
            sizes = np.zeros_like(table)
            np.add.at(sizes, (to, source), np.concatenate([lengths_of(r.v) for r in requests]))
        self._charge(sizes, listeners)
        if self._layout.size > 1:
            received_items, received_counts, source_nodes = self._across(values, order, table)
            return self._split_by_block(received_items, received_counts, source_nodes)
        # In a single process, delivering the items only means sorting them by destination.
        received_items = values if order is None else self._taken(values, order)
        return self._split_by_block(received_items, table, np.sort(self._layout.nodes))

    def _taken(self, values: torch.Tensor, order: Ints) -> torch.Tensor:
        return taken(values, order)

    def _addresses(self, requests: list[Any], items: int) -> tuple[Ints, Ints]:
        """Check the destination and the source of each item in the `Route` requests, and return both as indices.

        A destination becomes its position in the stored order of all nodes. A source, given as a row of its block,
        becomes its index among this process's nodes, sorted by node number. `items` is the number of items.
        """
        to = np.concatenate([r.to for r in requests]).astype(np.int64)
        source = np.concatenate([r.source + rows.start for r, rows in zip(requests, self._blocks, strict=True)])
        for r, rows in zip(requests, self._blocks, strict=True):
            _refuse_outside("source", np.asarray(r.source), rows.stop - rows.start, "rows in its block")
        _refuse_outside("to", to, self._layout.n, "nodes")
        if not len(to) == len(source) == items:
            raise RunError(
                f"Route: got {items} items, {len(to)} destinations and {len(source)} sources. Use equal numbers"
            )
        return self._layout.topology.position[to], self._source_index_of_row[source]

    def _across(self, values: torch.Tensor, order: Ints | None, table: Ints) -> tuple[torch.Tensor, Ints, Ints]:
        """Send items to the ranks of their destinations, and receive the items for this rank's nodes.

        Args:
            values: the items to send, one in each row.
            order: the indices that sort the items by destination and source; None if they are sorted.
            table: the number of items to send, `[destinations, own sources]`.

        Returns:
            The received items, sorted by destination and source; their counts `[own rows, sources]`; and the node
            numbers of the sources, which are all n nodes.
        """
        incoming_counts_by_rank = self._tables(table, _width(values))
        bounds = [int(table[:first_node].sum()) for first_node in self._layout.ranges]  # of the items for each rank
        if order is None:
            items, counts = self._exchange_sorted(values, bounds, incoming_counts_by_rank)
        else:
            items, counts = self._exchange_unsorted(values, order, bounds, incoming_counts_by_rank)
        return items, counts, np.sort(np.concatenate(self._sources))

    def _exchange_sorted(self, items: torch.Tensor, bounds: list[int], tables: list[Ints]) -> tuple[torch.Tensor, Ints]:
        """Send each rank its range of the items, as they are. Return the received ones in order, with their counts."""
        item_order, counts = merged(tables, np.argsort(np.concatenate(self._sources)))
        arrived = self._all_to_all(items, np.diff(bounds), [table.sum() for table in tables])
        return (arrived if item_order is None else taken(arrived, item_order)), counts

    def _exchange_unsorted(
        self, items: torch.Tensor, send_order: Ints, bounds: list[int], incoming_counts_by_rank: list[Ints]
    ) -> tuple[torch.Tensor, Ints]:
        """Exchange items between ranks. Return this rank's items, sorted by destination and source, and their counts.

        Rank r gets the range `bounds[r]:bounds[r + 1]` of `items[send_order]`. Items that stay on this rank are copied
        once, directly to their final place.
        """
        rank = self._layout.rank
        # Work out how to sort the items, if those from other ranks come first, and those that stay come last.
        ranks = [peer for peer in range(self._layout.size) if peer != rank] + [rank]
        source_nodes = np.concatenate([self._sources[r] for r in ranks])
        final_order, counts = merged([incoming_counts_by_rank[r] for r in ranks], np.argsort(source_nodes))

        n_sent = np.diff(bounds)
        n_received = [incoming.sum() for incoming in incoming_counts_by_rank]
        n_sent[rank] = n_received[rank] = 0
        staying = slice(bounds[rank], bounds[rank + 1])
        arrived = self._all_to_all(taken(items, np.delete(send_order, staying)), n_sent, n_received)

        # Sort the memory addresses of the items, and only then copy the items.
        staying_addresses = addresses_of(items.numpy())[send_order[staying]]
        addresses = np.concatenate([addresses_of(arrived.numpy()), staying_addresses])
        if final_order is not None:
            addresses = addresses[final_order]
        return rows_at(addresses, items), counts

    def _all_to_all(self, items: torch.Tensor, n_sent: Iterable[Any], n_received: Iterable[Any]) -> torch.Tensor:
        """Send the given numbers of consecutive items to the ranks, and return those that arrive, rank by rank."""
        width = _width(items)
        sent_bytes = [width * int(count) for count in n_sent]
        received_bytes = [width * int(count) for count in n_received]
        received = self._layout.transport.all_to_all(as_bytes(items.numpy()), sent_bytes, received_bytes)
        return torch.from_numpy(received.view(items.numpy().dtype).reshape(-1, *items.shape[1:]))

    def _tables(self, table: Ints, width: int) -> list[Ints]:
        """Tell all ranks how many items they will get. Return how many items this rank will get from each rank.

        Each returned table of counts has a row for each node of this rank, and a column for each node of the sender.

        Args:
            table: the number of items that this rank sends, `[position of the destination, own source]`.
            width: the bytes of an item. It goes into the header, by which ranks check that they agree.
        """
        layout = self._layout
        head = header(layout.transport, width)
        # A message is the header and a table, all as int64. The transport counts in bytes.
        messages = [np.concatenate([head.view(np.int64), table[a:b].ravel()]) for a, b in pairwise(layout.ranges)]
        sent_bytes = [message.nbytes for message in messages]
        received_words = [HEADER + layout.rows * len(sources) for sources in self._sources]
        received_bytes = [8 * n_words for n_words in received_words]
        received = layout.transport.all_to_all(as_bytes(np.concatenate(messages)), sent_bytes, received_bytes)
        tables = []
        for rank, message in enumerate(np.split(received, np.cumsum(received_bytes)[:-1])):
            refuse_other_request(layout.transport, rank, message[: head.nbytes], head)
            tables.append(message[head.nbytes :].view(np.int64).reshape(layout.rows, -1))
        return tables

    def _split_by_block(self, values: torch.Tensor, table: Ints, nodes: Ints) -> list[Routed]:
        """Split the received items, which are sorted by receiving row and then by source, into one answer per block.

        `table [rows, sources]` counts the items of each such pair. `nodes [sources]` has the sources' node numbers.
        """
        per_row = table.sum(axis=1)
        offsets = np.concatenate([[0], np.cumsum(per_row)])
        source_of_pair = np.tile(nodes, len(table))
        source = np.repeat(source_of_pair, table.ravel())  # of each item
        answers = []
        for rows in self._blocks:
            begin = offsets[rows.start]
            end = offsets[rows.stop]
            answers.append(Routed(values[begin:end], offsets[rows.start : rows.stop + 1] - begin, source[begin:end]))
        return answers

    def _charge(self, sizes: Ints, listeners: Called) -> None:
        """Count the messages, and report their ends and sizes to the callbacks `listeners`.

        `sizes` has the bytes for each destination and source. Its rows are all nodes in their stored order (position).
        Its columns are this rank's nodes, by ascending node number.
        """
        topology = self._layout.topology
        node_of_column = np.sort(self._layout.nodes)
        remote = sizes.copy()
        # Items that a node sends to itself are no messages.
        remote[topology.position[node_of_column], np.arange(len(node_of_column))] = 0
        pairs = int(np.count_nonzero(remote))
        self._counts.charge(messages=pairs, communications=pairs, bytes=int(remote.sum()))
        for listener in listeners:
            positions, columns = np.nonzero(remote)
            senders = node_of_column[columns]
            receivers = topology.order[positions]
            listener((senders, receivers), remote[positions, columns])
        # Counts are summed over ranks.
        if self._layout.rank == 0:
            self._counts.charge(exchanges=1)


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


def rows_at(places: Ints, like: torch.Tensor) -> torch.Tensor:
    """Return the rows at these addresses, with the shape of the rows of `like`."""
    # Memory of NumPy is faster here than that of torch, because NumPy requests huge pages.
    made = np.empty((len(places), *like.shape[1:]), like.numpy().dtype)
    copy_rows(places, _width(like), made.ctypes.data)
    return torch.from_numpy(made)


def sorted_items(to: Ints, source: Ints, destinations: int, sources: int) -> tuple[Ints | None, Ints]:
    """Return the indices that sort items by destination and source, and the number of items of each such pair.

    Item i travels from `source[i]` to `to[i]`. `destinations` and `sources` are the numbers of possible ends, and so
    the shape of the counts. The sort is stable. The indices are None if the items are already sorted.
    """
    table = np.zeros((destinations, sources), np.int64)
    order = np.empty(len(to), np.int64)
    moved = _counting_sort(to, source, table, order)
    return (order if moved else None), table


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


def merged(tables: list[Ints], by_node: Ints) -> tuple[Ints | None, Ints]:
    """Return the indices that sort the items from all ranks by destination, and then by source node.

    The items arrive one rank after the other. Those of each rank are already sorted in this way.

    Args:
        tables: for each sending rank, the numbers of its items, `[destinations, its sources]`.
        by_node: the indices that sort the columns of all tables, side by side, by the node number of the source.

    Returns:
        The indices, or None if the items are already sorted, and the counts `[destinations, sorted sources]`.
    """
    # The items with one destination and source form a group, which stays together.
    starts_by_rank, n_items = _group_starts(tables)
    counts = np.concatenate(tables, axis=1)[:, by_node]
    # From here on, the groups are in the wanted order.
    group_sizes = counts.ravel()
    old_starts = np.concatenate(starts_by_rank, axis=1)[:, by_node].ravel()
    if (np.diff(old_starts[group_sizes > 0]) > 0).all():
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


def _width(values: torch.Tensor) -> int:
    return values.shape[1:].numel() * values.element_size()


def _refuse_outside(name: str, numbers: Ints, count: int, what: str) -> None:
    if len(numbers) and not (numbers.min() >= 0 and numbers.max() < count):
        bad = numbers[(numbers < 0) | (numbers >= count)][0]
        raise RunError(f"Route: got {name} {bad}, but there are {count} {what}, numbered from 0")
