"""Rounds of federated methods, which only run the participating clients.

The costs of a round depend on the number of participating clients, not on the number of all clients. The algorithm
selects them (`cohort`), and then only sees their rows. `cohort.py` sums up their messages, and `client_rows.py` stores
the data of the clients between their rounds.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import checked_members
from fedsim.api.rows import alike
from fedsim.components.registry import comes_with_fedsim
from fedsim.engine.bounds import TooFewClients
from fedsim.engine.cohort import Cohort
from fedsim.engine.rounds.coroutines import Begin, Player, drive_one
from fedsim.engine.states import blocks_of, copies, deduplicate_shared_fields, merged, shared_fields, taken
from fedsim.engine.streams import RoundDraws, Streams
from fedsim.system.annotations import signature

if TYPE_CHECKING:
    from fedsim.api.algorithm import SyncAlgorithm
    from fedsim.engine.feature import Run

# Bytes of one variable in a block. Blocks are larger than those of decentralised methods, because clients take many
# steps between requests.
BLOCK_BYTES = 4 << 20
# At the start, all clients compute. Every block then copies the server's point, so there are at most this many blocks,
# unless they would be smaller than BLOCK_BYTES. Without this limit, 100,000 clients had thousands of blocks.
BLOCKS_AT_START = 8


class _Played(NamedTuple):
    """The state that each block of clients returned in a round, and the block's node numbers."""

    states: Sequence[Any] = ()
    nodes_by_block: Sequence[NDArray[np.int64]] = ()


class Clients:
    """Asks an algorithm for the participating clients of a round, and runs it on their rows.

    Args:
        run: the run. The blocks of clients get their views from its only oracle, and `start` has the initial models.
        player: runs the blocks.
        streams: the random numbers of the run.
        block: rows per block, or "auto".

    Attributes:
        played: the states that the blocks of the last round returned, and their node numbers.
        idle: whether no client has taken part since the run was started or resumed; None before the first round.
    """

    def __init__(self, run: Run, player: Player, streams: Streams, block: int | Literal["auto"]) -> None:
        self._layout = run.layout
        self._network = run.network
        (self._oracle_of_all,) = run.oracles
        self._player = player
        self._streams = streams
        self._x0 = run.start
        self._rows_per_block: int | Literal["auto"] = block
        # Clients that are held out for evaluation have the last numbers, and never train.
        self._n_training_clients = run.layout.n - run.problem.unseen_clients
        self._cohort_needs_state = "s" in signature(run.algorithm.cohort).parameters
        self._is_built_in = comes_with_fedsim(run.algorithm)
        self.idle: bool | None = None
        self.played = _Played()

    def start(self, algorithm: SyncAlgorithm, step: int) -> Any:
        """Run the algorithm's `start` on all clients, with the random numbers of `step`, and return their state."""
        n = self._layout.n
        everybody = Cohort(self._layout, np.arange(n))
        all_bytes = len(everybody.nodes) * self._x0[:1].numel() * self._x0.element_size()
        blocks = self._blocks_of(everybody, max(BLOCK_BYTES, all_bytes // BLOCKS_AT_START))
        if self._n_training_clients < n:  # The others get a state too, but they send and receive nothing.
            self._network.here = np.arange(n) < self._n_training_clients
        try:
            state = self._play(everybody, blocks, None, step, algorithm.start, [self._x0[rows] for rows in blocks])
        finally:
            self._network.here = None
        self._x0 = self._x0[:0].clone()  # Only the type and the length of a row are needed from now on.
        return state

    def round(
        self, algorithm: SyncAlgorithm, state: Any, k: int, here: NDArray[np.bool_] | None, needs_old_state: bool
    ) -> Any:
        """Return the state of all nodes after round k. With too few clients, it stays as it is.

        Args:
            here: a mask `[n]` of the available nodes; None: all.
            needs_old_state: whether `state` may be needed again. Otherwise, clients can reuse its memory.
        """
        # The selection only uses random numbers that all nodes share, so the draws belong to no node.
        n = self._n_training_clients
        draws = RoundDraws(self._streams, np.empty(0, np.int64), k, scope="cohort")
        shared = {"s": shared_fields(state)} if self._cohort_needs_state else {}
        chosen = drive_one(algorithm.cohort(k, n, draws, **shared), self._network)
        members = np.arange(n) if chosen is None else checked_members(chosen, n)
        if here is not None:
            members = members[here[members]]
        self.idle = not len(members) and self.idle is not False
        if len(members) < algorithm.min_clients:
            return state

        # The ranks share the clients' work evenly.
        work = algorithm.work(self._oracle_of_all.problem.records[members])
        cohort = Cohort(self._layout, members, work, shared=True)
        blocks = self._blocks_of(cohort, BLOCK_BYTES)

        def protected(tensor: torch.Tensor) -> torch.Tensor:
            # Clients that have not participated yet share one row, so a write to it would change all of them.
            must_stay_intact = needs_old_state or (tensor.dim() > 0 and alike(tensor))
            return self._player.cloned_if_custom(tensor) if must_stay_intact else tensor

        self.played = _Played()  # Free the last round's states before new ones are computed.
        inputs = copies(taken(state, cohort, blocks), protected)
        self._oracle_of_all.may_overwrite = self._is_built_in and not needs_old_state and len(members) == self._layout.n
        try:
            return self._play(cohort, blocks, state, k, lambda s, f, rng: algorithm.round(s, k, f, rng), inputs)
        except TooFewClients:  # Too many clients were late.
            return state
        finally:
            # A deadline sets these masks of the punctual and the late clients for one round.
            self._network.here = self._network.late = None
            self._oracle_of_all.may_overwrite = False

    def _play(
        self, cohort: Cohort, blocks: Sequence[slice], before: Any, step: int, run_block: Begin, inputs: list[Any]
    ) -> Any:
        """Run the blocks of a cohort, and return the new state of all nodes. At the start, `before` is None."""
        members = cohort.members if len(cohort.members) < self._layout.n else None
        oracles = [self._oracle_of_all.among(cohort.nodes[rows], members) for rows in blocks]
        if before is not None:
            for oracle in oracles:
                oracle.server = getattr(shared_fields(before), "x", None)
        for begin_blocks in self._network.hooks.begin_blocks:
            begin_blocks(oracles, cohort)
        try:
            with self._network.serving(cohort, blocks):
                states = self._player.play(step, run_block, inputs, oracles)
                for end_blocks in self._network.hooks.end_blocks:
                    end_blocks(oracles, cohort)
        finally:
            # Each oracle has counted the minibatches and queries of all nodes, and is discarded after the round.
            self._oracle_of_all.take_over(oracles[0])

        deduplicate_shared_fields(states)
        for oracle in oracles:
            oracle.server = None  # This frees the server's old model.
        self.played = _Played(states, [oracle.nodes for oracle in oracles])
        # Late clients keep their state from before the round.
        return merged(states, before, cohort, changes=self._network.rows_in_time(cohort))

    def _blocks_of(self, cohort: Cohort, block_bytes: int) -> list[slice]:
        least_rows = self._oracle_of_all.problem.rows_at_once()
        return blocks_of(len(cohort.nodes), self._x0, self._rows_per_block, block_bytes, least_rows)
