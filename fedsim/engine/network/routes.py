"""All-to-all transfer of items between nodes. Items arrive sorted by destination, source and place in the source."""

from __future__ import annotations

from collections.abc import Sequence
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

        Items that stay on this rank but had to be sorted are copied once, directly to their final place. The others are
        packed, sent, and then put in place.
        """
        layout = self._layout
        width = _width(values)
        nodes = np.concatenate(self._sources)
        tables = self._tables(table, width)
        bounds = [int(table[:first_node].sum()) for first_node in layout.ranges]  # of the items for each rank
        # If the items must be reordered anyway, those for this rank are read where they are, and are not sent.
        is_transported = np.ones(layout.size, bool)
        is_transported[layout.rank] = order is None
        # Order of the ranks in `places` below: first the received items, then those that stayed.
        ranks = [*np.flatnonzero(is_transported), *np.flatnonzero(~is_transported)]
        sources = np.concatenate([self._sources[rank] for rank in ranks])
        item_order, counts = merged([tables[rank] for rank in ranks], np.argsort(sources))
        send = [
            width * int(count) if is_sent else 0 for count, is_sent in zip(np.diff(bounds), is_transported, strict=True)
        ]
        receive = [
            width * int(of_rank.sum()) if is_sent else 0
            for of_rank, is_sent in zip(tables, is_transported, strict=True)
        ]
        staying = slice(bounds[layout.rank], bounds[layout.rank + 1])
        if order is None:
            packed = values
        else:
            packed = taken(values, np.delete(order, staying))
        raw = layout.transport.all_to_all(as_bytes(packed.numpy()), send, receive)
        arrived = torch.from_numpy(raw.view(values.numpy().dtype).reshape(-1, *values.shape[1:]))
        if order is None:
            ordered = arrived if item_order is None else taken(arrived, item_order)
            return ordered, counts, np.sort(nodes)
        places = np.concatenate([addresses_of(arrived.numpy()), addresses_of(values.numpy())[order[staying]]])
        if item_order is not None:
            places = places[item_order]
        return rows_at(places, values), counts, np.sort(nodes)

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
    topology = layout.topology
    n = layout.n
    for request, rows in zip(requests, blocks, strict=True):
        to = np.asarray(request.to, np.int64)
        source = np.asarray(request.source, np.int64)
        if len(to) != len(source):
            return  # `Routes` explains this error.
        _refuse_outside("source", source, rows.stop - rows.start, "rows in its block")
        _refuse_outside("to", to, n, "nodes")
        senders = layout.nodes[rows][source]
        if topology.arcs is not None and topology.one_way:
            # A pair of nodes is encoded as one number.
            linked = np.isin(senders * n + to, topology.arcs[:, 0] * n + topology.arcs[:, 1])
        elif topology.m:
            linked = edge_numbers(topology.edges, n, senders, to) >= 0
        else:
            linked = np.zeros(len(to), bool)
        missing = np.flatnonzero(~linked & (senders != to))
        if len(missing):
            raise RunError(
                f"Route: there is no edge from node {senders[missing[0]]} to node {to[missing[0]]}. Send along the"
                " edges, with one Route for each step, or use a topology that has this edge, such as complete"
            )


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
    starts_by_rank = []
    n_items = 0
    for table in tables:
        offsets = np.cumsum(np.concatenate([[0], table.ravel()]))
        starts_by_rank.append(n_items + offsets[:-1].reshape(table.shape))
        n_items += int(offsets[-1])
    counts = np.concatenate(tables, axis=1)[:, by_node]
    # From here on, the groups are in the wanted order.
    group_sizes = counts.ravel()
    old_starts = np.concatenate(starts_by_rank, axis=1)[:, by_node].ravel()
    if (np.diff(old_starts[group_sizes > 0]) > 0).all():
        return None, counts
    new_starts = np.cumsum(group_sizes) - group_sizes
    return np.arange(n_items) + np.repeat(old_starts - new_starts, group_sizes), counts


def _width(values: torch.Tensor) -> int:
    return values.shape[1:].numel() * values.element_size()


def _refuse_outside(name: str, numbers: Ints, count: int, what: str) -> None:
    if len(numbers) and not (numbers.min() >= 0 and numbers.max() < count):
        bad = numbers[(numbers < 0) | (numbers >= count)][0]
        raise RunError(f"Route: got {name} {bad}, but there are {count} {what}, numbered from 0")
