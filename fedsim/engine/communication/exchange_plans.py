"""Communication plans: the rows that this rank needs for a mixing matrix, and those that it sends.

A plan is built when a request first uses the matrix. It is cached as long as the same matrix may occur again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.engine.communication.halo import Csr, Ghosts, Ints
from fedsim.engine.communication.mixing import by_position
from fedsim.errors import Unsupported
from fedsim.parallel.layout import Layout
from fedsim.topology.weights import NAMES, Weights, WeightSequence, without_edges


class Plan:
    """The communication plan of one matrix on this rank.

    Args:
        whole: the matrix over positions.

    Attributes:
        csr: this rank's rows of the matrix. Columns are its own rows, then the ghosts, in ascending position.
        on_device: the same on an accelerator, if the rows are there.
    """

    def __init__(self, layout: Layout, whole: Csr) -> None:
        self._layout = layout
        self._global_matrix = whole  # the matrix with the rows of all ranks
        self.on_device: Any = None  # a copy of the plan, which a network on an accelerator stores here
        # `csr` has only this rank's rows. Its columns are renumbered: this rank's nodes come first, and then their
        # neighbours on other ranks (ghosts). A single process can use the whole matrix as it is.
        self.csr = whole if layout.size == 1 else self.ghost_exchange.local(whole)

    @cached_property
    def ghost_exchange(self) -> Ghosts:
        """The rows of other ranks that this rank's rows need."""
        return Ghosts(self._layout, self._global_matrix)

    @cached_property
    def inner(self) -> slice:
        """The longest range of rows that need no ghost. They are mixed while messages are on their way."""
        return self.ghost_exchange.inner(self.csr)

    @cached_property
    def _message_ends(self) -> tuple[Ints, Ints]:
        """Receivers and senders of all messages between nodes, as indices into the stored order of all nodes."""
        # The matrix is in CSR form. Its rows are the receivers, and its columns are the senders.
        row_offsets, senders, _ = self._global_matrix
        receivers = np.repeat(np.arange(len(row_offsets) - 1), np.diff(row_offsets))
        is_between_nodes = receivers != senders
        return receivers[is_between_nodes], senders[is_between_nodes]

    @cached_property
    def n_pairs(self) -> int:
        """Number of pairs of nodes that exchange messages."""
        receivers, senders = self._message_ends
        # The messages i -> j and j -> i get the same key.
        pair_keys = np.minimum(receivers, senders) * self._layout.n + np.maximum(receivers, senders)
        return len(np.unique(pair_keys))

    @cached_property
    def n_receivers(self) -> Ints:
        """int64 `[rows]`, number of other nodes that receive each row of this rank."""
        _, senders = self._message_ends
        return np.bincount(senders, minlength=self._layout.n)[self._layout.lo : self._layout.hi]

    @cached_property
    def n_messages(self) -> int:
        """Number of rows that this rank's nodes send, each counted once per receiver."""
        return int(self.n_receivers.sum())

    @cached_property
    def outgoing_pairs(self) -> tuple[Ints, Ints]:
        """The node numbers `(senders, receivers)` of all messages that this rank's nodes send.

        The messages are sorted by the sender's position, and then by the receiver's. A position is a node's index in
        the order in which nodes are stored.
        """
        receiver_positions, sender_positions = self._message_ends
        is_outgoing = (sender_positions >= self._layout.lo) & (sender_positions < self._layout.hi)
        outgoing = np.flatnonzero(is_outgoing)
        # The messages are already sorted by receiver, and the stable sort keeps that order for each sender.
        outgoing = outgoing[np.argsort(sender_positions[outgoing], kind="stable")]
        node_at_position = self._layout.topology.order
        senders = node_at_position[sender_positions[outgoing]]
        receivers = node_at_position[receiver_positions[outgoing]]
        return senders, receivers

    @cached_property
    def arcs(self) -> Ints:
        """For each entry of `csr`, n times the receiver's position plus the sender's. These numbers are ascending."""
        layout = self._layout
        offsets, senders, _ = self._global_matrix
        offsets = offsets[layout.lo : layout.hi + 1]
        receivers = np.repeat(np.arange(layout.lo, layout.hi), np.diff(offsets))
        return receivers * layout.n + senders[offsets[0] : offsets[-1]]

    @cached_property
    def is_arc(self) -> NDArray[np.bool_]:
        """Whether each entry of `csr` connects two different nodes."""
        return np.not_equal(*np.divmod(self.arcs, self._layout.n))

    @cached_property
    def neighbours(self) -> Csr:
        """This rank's rows of the matrix in CSR form, without the diagonal."""
        offsets, columns, weights = self.csr
        row_of_entry = np.repeat(np.arange(len(offsets) - 1), np.diff(offsets))
        is_kept = columns != row_of_entry
        # A row's new offset is the number of kept entries before its old offset.
        n_kept_before_entry = np.concatenate([[0], np.cumsum(is_kept)])
        return n_kept_before_entry[offsets], columns[is_kept], weights[is_kept]


class Plans:
    """The plans of all matrices that requests may use.

    Args:
        given: matrices by name. `W` is a sparse matrix `[n, n]` over node numbers or a `WeightSequence`, which also
            gives `row` and `column`. Any other may be a function that returns the matrix.
    """

    def __init__(self, layout: Layout, given: Mapping[str, Any]) -> None:
        self._layout = layout
        self._matrices_by_name = dict(given)
        if "W" in given and not isinstance(given["W"], WeightSequence):
            # A fixed mixing matrix becomes a sequence that repeats this one matrix in every round.
            self._matrices_by_name["W"] = WeightSequence.in_turn([Weights.of(given["W"])])
        # The mixing matrix repeats after so many rounds: 1 means that it is fixed, and None that it has no period.
        self._period = self._matrices_by_name["W"].period if "W" in given else 1
        self._round = 0
        self.changes_within_round = "W" in given and self._matrices_by_name["W"].of_exchange is not None
        self._exchange = -1  # the number of the round's latest exchange
        # A key is the name of a matrix, with the round within its period, or with the mask of participants as bytes.
        self._plans_of_run: dict[tuple[str, int | bytes], Plan] = {}
        # Plans that are only used in this round, as the matrix or the participating nodes change.
        self._plans_of_round: dict[tuple[str, int | bytes], Plan] = {}

    def at_round(self, k: int) -> None:
        """Use the matrices of round k from now on."""
        if k != self._round:
            self._plans_of_round.clear()
        self._round = k
        self._exchange = -1

    def next_exchange(self) -> None:
        """Use the matrices of the round's next exchange from now on, if `changes_within_round`."""
        self._exchange += 1
        self._plans_of_round.clear()

    def of(self, name: str, participants: NDArray[np.bool_] | None = None) -> Plan:
        """Return the cached plan of a matrix in this round: which rows this rank sends, receives and mixes.

        `participants` is a mask `[n]` of the participating nodes (None: all).

        Raises:
            Unsupported: the scenario has no such matrix.
        """
        period = self._period if name in NAMES else 1
        if participants is not None:  # Other nodes may participate in the next round.
            cache, key = self._plans_of_round, (name, participants.tobytes())
        elif period is None:
            cache, key = self._plans_of_round, (name, b"")
        else:  # The same matrix will occur again.
            cache, key = self._plans_of_run, (name, self._round % period)
        if key not in cache:
            matrix_over_positions = by_position(self._matrix(name, participants), self._layout.topology)
            cache[key] = Plan(self._layout, matrix_over_positions)
        return cache[key]

    @property
    def has_changing_matrix(self) -> bool:
        """Whether the mixing matrix changes between rounds."""
        return "W" in self._matrices_by_name and self._matrices_by_name["W"].changes

    def forget_remote_copies(self) -> None:
        """Remove all plans, together with their copies of other ranks' rows."""
        self._plans_of_run.clear()
        self._plans_of_round.clear()

    def _matrix(self, name: str, participants: NDArray[np.bool_] | None) -> Any:
        """Return this round's matrix of a name, without the edges of nodes outside the mask `participants`."""
        if name in NAMES and "W" in self._matrices_by_name:
            return self._mixing_matrix(name, participants)
        if name not in self._matrices_by_name:
            available = ", ".join(self._matrices_by_name) or "none: without edges there are Sum, Mean and Collect"
            raise Unsupported(f"this scenario has no matrix {name!r} for Mix or Gather (it has {available})")
        given = self._matrices_by_name[name]
        matrix: Any = given() if callable(given) else given
        if participants is None:
            return matrix
        return without_edges(matrix, _both_ends_participate(participants), weight_goes_to="receiver")

    def _mixing_matrix(self, normalisation: str, participants: NDArray[np.bool_] | None) -> Any:
        """Return this round's mixing matrix, without the edges of nodes outside the mask `participants`.

        `normalisation` says what must sum to 1: each row ("row"), each column ("column"), or both ("W").
        """
        # The scenario's weights are stored under the key "W". They provide all three normalisations, where these exist.
        weight_sequence = self._matrices_by_name["W"]
        if self.changes_within_round:
            weights = weight_sequence.of_exchange(self._round, max(0, self._exchange))
        else:
            weights = weight_sequence.at(self._round)
        if participants is not None:
            weights = weights.only(_both_ends_participate(participants))
        matrix = weights.named(normalisation)
        if matrix is None:
            is_doubly_stochastic = normalisation == "W"
            sums = "rows and columns" if is_doubly_stochastic else f"{normalisation}s"
            purposes = {"row": "to average received values", "column": "to split sent values"}
            possible = [f"matrix={name!r} {why}" for name, why in purposes.items() if weights.named(name) is not None]
            if is_doubly_stochastic:
                advice = "The edges are directed, or some nodes skip the round and the weights are not symmetric. Use"
            else:
                advice = "Remove the section mixing, so that fedsim computes both kinds of weights, or use"
            raise Unsupported(
                f"Mix and Gather need weights whose {sums} sum to 1, but those of round {self._round} do not. {advice}"
                f" {', or '.join(possible)}"
            )
        return matrix


def _both_ends_participate(participants: NDArray[np.bool_]) -> Callable[[Ints, Ints], NDArray[np.bool_]]:
    """Return a function that tests for edges whether both their ends participate."""
    return lambda receivers, senders: participants[receivers] & participants[senders]
