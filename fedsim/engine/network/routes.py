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
from fedsim.engine.network.halo import HEADER, header, refuse_another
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
        self._rank_of_row = np.argsort(np.argsort(layout.nodes))
        self._sources = [np.sort(layout.topology.order[a:b]) for a, b in pairwise(layout.ranges)]

    def answer(self, requests: list[Any], listeners: Called = ()) -> list[Routed]:
        """Return each block's items. `listeners` receive the size of every message between two nodes (`exchanged`).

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
            return self._blockwise(*self._across(values, order, table))
        ordered = values if order is None else self._taken(values, order)
        return self._blockwise(ordered, table, np.sort(self._layout.nodes))

    def _taken(self, values: torch.Tensor, order: Ints) -> torch.Tensor:
        return taken(values, order)

    def _addresses(self, requests: list[Any], items: int) -> tuple[Ints, Ints]:
        """Return the positions of the destinations, and the sources as indices of this rank's node numbers."""
        to = np.concatenate([r.to for r in requests]).astype(np.int64)
        source = np.concatenate([r.source + rows.start for r, rows in zip(requests, self._blocks, strict=True)])
        for r, rows in zip(requests, self._blocks, strict=True):
            _refuse_outside("source", np.asarray(r.source), rows.stop - rows.start, "rows in its block")
        _refuse_outside("to", to, self._layout.n, "nodes")
        if not len(to) == len(source) == items:
            raise RunError(
                f"Route: got {items} items, {len(to)} destinations and {len(source)} sources. Use equal numbers"
            )
        return self._layout.topology.position[to], self._rank_of_row[source]

    def _across(self, values: torch.Tensor, order: Ints | None, table: Ints) -> tuple[torch.Tensor, Ints, Ints]:
        """Return the items of this rank's nodes, ordered, with their counts `[rows, n]` and all node numbers.

        `order` sorts the items to send (None: they are sorted), and `table` counts them by destination and source.
        """
        tables = self._tables(table, _width(values))
        bounds = [int(table[:first_node].sum()) for first_node in self._layout.ranges]  # of the items for each rank
        if order is None:
            items, counts = self._exchange_sorted(values, bounds, tables)
        else:
            items, counts = self._exchange_unsorted(values, order, bounds, tables)
        return items, counts, np.sort(np.concatenate(self._sources))

    def _exchange_sorted(self, items: torch.Tensor, bounds: list[int], tables: list[Ints]) -> tuple[torch.Tensor, Ints]:
        """Send each rank its range of the items, as they are. Return the received ones in order, with their counts."""
        item_order, counts = merged(tables, np.argsort(np.concatenate(self._sources)))
        arrived = self._all_to_all(items, np.diff(bounds), [table.sum() for table in tables])
        return (arrived if item_order is None else taken(arrived, item_order)), counts

    def _exchange_unsorted(
        self, items: torch.Tensor, order: Ints, bounds: list[int], tables: list[Ints]
    ) -> tuple[torch.Tensor, Ints]:
        """Send each other rank its range of `items[order]`. Return this rank's items in order, with their counts.

        Items that stay on this rank are copied once, directly to their final place.
        """
        rank = self._layout.rank
        # `places` below has the received items first, and then those that stayed.
        ranks = [peer for peer in range(self._layout.size) if peer != rank] + [rank]
        sources = np.concatenate([self._sources[r] for r in ranks])
        item_order, counts = merged([tables[r] for r in ranks], np.argsort(sources))
        n_sent, n_received = np.diff(bounds), [table.sum() for table in tables]
        n_sent[rank] = n_received[rank] = 0
        staying = slice(bounds[rank], bounds[rank + 1])
        arrived = self._all_to_all(taken(items, np.delete(order, staying)), n_sent, n_received)
        places = np.concatenate([addresses_of(arrived.numpy()), addresses_of(items.numpy())[order[staying]]])
        if item_order is not None:
            places = places[item_order]
        return rows_at(places, items), counts

    def _all_to_all(self, items: torch.Tensor, n_sent: Iterable[Any], n_received: Iterable[Any]) -> torch.Tensor:
        """Send the given numbers of consecutive items to the ranks, and return those that arrive, rank by rank."""
        width = _width(items)
        sent_bytes = [width * int(count) for count in n_sent]
        received_bytes = [width * int(count) for count in n_received]
        received = self._layout.transport.all_to_all(as_bytes(items.numpy()), sent_bytes, received_bytes)
        return torch.from_numpy(received.view(items.numpy().dtype).reshape(-1, *items.shape[1:]))

    def _tables(self, table: Ints, width: int) -> list[Ints]:
        """Exchange the numbers of items. Return, for every rank, those that it sends here: `[own rows, its rows]`.

        Args:
            table: the items of this rank, `[position of the destination, own source]`.
            width: the bytes of an item. It goes into the header, by which ranks check that they agree.
        """
        layout = self._layout
        head = header(layout.transport, width)
        # A message is the header and a table, all as int64. The transport counts in bytes.
        messages = [np.concatenate([head.view(np.int64), table[a:b].ravel()]) for a, b in pairwise(layout.ranges)]
        sent_bytes = [message.nbytes for message in messages]
        received_bytes = [8 * (HEADER + layout.rows * len(sources)) for sources in self._sources]
        received = layout.transport.all_to_all(as_bytes(np.concatenate(messages)), sent_bytes, received_bytes)
        tables = []
        for rank, message in enumerate(np.split(received, np.cumsum(received_bytes)[:-1])):
            refuse_another(layout.transport, rank, message[: head.nbytes], head)
            tables.append(message[head.nbytes :].view(np.int64).reshape(layout.rows, -1))
        return tables

    def _blockwise(self, values: torch.Tensor, table: Ints, nodes: Ints) -> list[Routed]:
        """Split the sorted items into blocks. The shapes are `table [rows, sources]` and `nodes [sources]`."""
        per_row = table.sum(axis=1)
        offsets = np.concatenate([[0], np.cumsum(per_row)])
        source = np.repeat(np.tile(nodes, len(table)), table.ravel())
        answers = []
        for rows in self._blocks:
            begin = offsets[rows.start]
            end = offsets[rows.stop]
            answers.append(Routed(values[begin:end], offsets[rows.start : rows.stop + 1] - begin, source[begin:end]))
        return answers

    def _charge(self, sizes: Ints, listeners: Called) -> None:
        """Count the messages, given their bytes `[destinations, sources]`."""
        nodes = np.sort(self._layout.nodes)
        remote = sizes.copy()
        # Items that a node sends to itself are no messages.
        remote[self._layout.topology.position[nodes], np.arange(len(nodes))] = 0
        pairs = int(np.count_nonzero(remote))
        self._counts.charge(messages=pairs, communications=pairs, bytes=int(remote.sum()))
        for note in listeners:
            target, source = np.nonzero(remote)
            ends = nodes[source], self._layout.topology.order[target]
            note(ends, remote[target, source])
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
    """Return the order by (destination, source, place), and the counts `[destinations, sources]`.

    The order is None if the items are already sorted.
    """
    table = np.zeros((destinations, sources), np.int64)
    order = np.empty(len(to), np.int64)
    moved = _counting_sort(to, source, table, order)
    return (order if moved else None), table


@njit(cache=True)
def _counting_sort(to, source, table, order):  # pragma: no cover - compiled
    """Count the items by receiver and source in `table`, and write their sorted `order`. Return whether it is new."""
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
    """Return the order that sorts arrivals (by rank, then destination, then source) by destination and source.

    Args:
        tables: counts of each rank, `[rows, its sources]`.
        by_node: positions of all sources (one rank after the other), by ascending node number.

    Returns:
        The order, or None if the items are already sorted, and the counts `[rows, sources]` by ascending node number.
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
    return np.arange(n_items) + np.repeat(old_starts - new_starts, group_sizes), counts


def _group_starts(tables: list[Ints]) -> tuple[list[Ints], int]:
    """Return the first place of each group of items that the tables count in turn, and the number of all items."""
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
