"""Rounds of federated methods, which only run the participating clients.

The costs of a round depend on the number of participating clients, not on the number of all clients. The algorithm
selects them (`cohort`), and then only sees their rows. `cohort.py` sums up their messages, and `client_rows.py` stores
the data of the clients between their rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from inspect import signature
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

if TYPE_CHECKING:
    from fedsim.api.algorithm import SyncAlgorithm
    from fedsim.engine.feature import Run
    from fedsim.engine.oracle import BlockOracle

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
        self._oracle_of_all = run.oracles[0]  # A run with clients has a single oracle, for all nodes of this rank.
        self._player = player
        self._streams = streams
        self._x0 = run.start
        # Clients that are held out for evaluation have the last numbers, and never train.
        self._n_training_clients = run.layout.n - run.problem.unseen_clients
        # An algorithm's `cohort` method may have a parameter `s`, through which it gets the state's shared fields.
        self._cohort_needs_state = "s" in signature(run.algorithm.cohort).parameters
        self._rows_per_block: int | Literal["auto"] = block
        self.idle: bool | None = None  # whether all rounds so far had no client; None before the first round
        self.played = _Played()

    def start(self, algorithm: SyncAlgorithm, step: int) -> Any:
        """Run the algorithm's `start` on all clients, and return the state of all nodes before round 0.

        `step` is the index that selects the random numbers of the start, as the round's number does later.
        Clients that are held out for evaluation get a state too, but they send and receive nothing.
        """
        everybody = Cohort(self._layout, np.arange(self._layout.n))

        def initial_models_by_block(blocks: Sequence[slice]) -> list[torch.Tensor]:
            return [self._x0[rows] for rows in blocks]

        has_held_out_clients = self._n_training_clients < self._layout.n
        if has_held_out_clients:
            is_training_client = np.arange(self._layout.n) < self._n_training_clients
            self._network.here = is_training_client  # Only the nodes in this mask send and receive.
        try:
            state = self._play(
                everybody, before=None, step=step, inputs_by_block=initial_models_by_block, run_block=algorithm.start
            )
        finally:
            self._network.here = None
        self._x0 = self._x0[:0].clone()  # Only the type and the length of a row are needed from now on.
        return state

    def round(
        self,
        algorithm: SyncAlgorithm,
        state: Any,
        k: int,
        here: NDArray[np.bool_] | None = None,
        needs_old_state: bool = True,
    ) -> Any:
        """Return the state of all nodes after round k. Only nodes of the mask `here [n]` participate (None: all).

        If fewer than `algorithm.min_clients` take part, the state stays as it is.

        Args:
            needs_old_state: whether `state` may be needed again. Otherwise, clients can reuse its memory.
        """
        sampled = self._sample_clients(algorithm, state, k)
        members = sampled if here is None else sampled[here[sampled]]
        self._update_idle(n_clients=len(members))
        if len(members) < algorithm.min_clients:
            return state

        work = algorithm.work(self._oracle_of_all.problem.records[members])
        cohort = Cohort(self._layout, members, work, shared=True)  # The ranks share the clients' work evenly.
        try:
            return self._play_round(algorithm, state, k, cohort, needs_old_state)
        except TooFewClients:  # Too many clients were late, so the round changes nothing.
            return state

    def _play_round(self, algorithm: SyncAlgorithm, state: Any, k: int, cohort: Cohort, needs_old_state: bool) -> Any:
        """Run round k on the clients of a cohort, and return the new state of all nodes.

        `needs_old_state` says whether the caller may read `state` after the round, for example to undo it.
        """

        # `_play` divides the clients into blocks. It gets their states from the first function, and runs the second.
        def states_of_blocks(blocks: Sequence[slice]) -> list[Any]:
            return self._protected_states(state, cohort, needs_old_state, blocks)

        def run_block(block_state: Any, oracle: BlockOracle, draws: RoundDraws) -> Any:
            return algorithm.round(block_state, k, oracle, draws)

        try:
            # Only built-in algorithms may reuse the memory of the old state, and only if all clients replace theirs.
            is_state_replaced = not needs_old_state and len(cohort.members) == self._layout.n
            self._oracle_of_all.may_overwrite = is_state_replaced and comes_with_fedsim(algorithm)
            return self._play(cohort, before=state, step=k, inputs_by_block=states_of_blocks, run_block=run_block)
        finally:
            # If the round has a deadline, `cluster/deadline.py` sets these masks of the punctual and the late clients.
            # They must not apply to the next round.
            self._network.here = self._network.late = None
            self._oracle_of_all.may_overwrite = False

    def _update_idle(self, n_clients: int) -> None:
        """Set `idle` to whether all rounds so far had no client, including this one with `n_clients`."""
        is_first_round = self.idle is None
        self.idle = n_clients == 0 and (is_first_round or self.idle)

    def _protected_states(
        self, state: Any, cohort: Cohort, needs_old_state: bool, blocks: Sequence[slice]
    ) -> list[Any]:
        """Return the state of each block of clients, as the input of a round.

        A custom algorithm could change its input in place, so it gets copies of the tensors that must stay intact.

        Args:
            needs_old_state: whether the caller may read `state` after the round, for example to undo it.
        """

        def protected(tensor: torch.Tensor) -> torch.Tensor:
            # `alike` tests whether all rows are the same memory, as after `expand`. Clients that have not participated
            # yet share a row in this way, so a write to it would change all of them.
            rows_share_memory = tensor.dim() > 0 and alike(tensor)
            must_stay_intact = needs_old_state or rows_share_memory
            return self._player.cloned_if_custom(tensor) if must_stay_intact else tensor

        # Cut each block's rows out of the state of all nodes. Then replace every tensor t in them by `protected(t)`.
        states_by_block = taken(state, cohort, blocks)
        return copies(states_by_block, of_tensor=protected)

    def _sample_clients(self, algorithm: SyncAlgorithm, state: Any, k: int) -> NDArray[np.int64]:
        """Return the clients that the algorithm selects for round k."""
        n = self._n_training_clients
        # The selection only uses random numbers that all nodes share, so the draws belong to no node.
        draws = RoundDraws(self._streams, nodes=np.empty(0, np.int64), step=k, scope="cohort")
        # `algorithm.cohort` only gets the state's shared fields if it has a parameter `s` for them.
        optional_arguments = {"s": shared_fields(state)} if self._cohort_needs_state else {}
        coroutine = algorithm.cohort(k, n, draws, **optional_arguments)
        chosen = drive_one(coroutine, self._network)  # answers its requests until it returns
        return np.arange(n) if chosen is None else checked_members(chosen, n)

    def _play(
        self,
        cohort: Cohort,
        before: Any,
        step: int,
        inputs_by_block: Callable[[Sequence[slice]], list[Any]],
        run_block: Begin,
    ) -> Any:
        """Run the clients of a cohort, and return the state of all nodes. `self.played` gets the blocks' new states.

        Args:
            before: the state before the round; None: this is the start.
            step: the number of the round, or `START`. It selects the random numbers.
            inputs_by_block: returns each block's state or initial models, given the blocks' rows in the cohort.
            run_block: the algorithm's start or round. It gets a block's input, its oracle and its random draws.

        Raises:
            TooFewClients: too many clients were late.
        """
        self.played = _Played()  # Free the last round's states before new ones are computed.
        is_start = before is None
        block_bytes = self._block_bytes_at_start(cohort) if is_start else BLOCK_BYTES
        blocks = self._blocks_of(cohort, block_bytes)
        oracles = self._prepare_oracles(cohort, blocks, before)
        try:
            with self._network.serving(cohort, blocks):
                states = self._player.play(step, run_block, inputs_by_block(blocks), oracles)
                for notify_feature in self._network.hooks.end_blocks:
                    notify_feature(oracles, cohort)
        finally:
            # Save the counts of minibatches and of queries, because the blocks' oracles are discarded after the round.
            # Each of them has counted for all nodes, so the counts of the first one are complete.
            self._oracle_of_all.take_over(oracles[0])

        self._free_copies_and_old_model(states, oracles)
        self.played = _Played(states, nodes_by_block=[oracle.nodes for oracle in oracles])
        # Only the clients in this mask change their state. Late clients keep the one from before the round.
        punctual_mask = self._network.rows_in_time(cohort)
        return merged(states, before, cohort, changes=punctual_mask)

    @staticmethod
    def _free_copies_and_old_model(states: list[Any], oracles: Sequence[BlockOracle]) -> None:
        """Let all blocks refer to one copy of each shared field, and drop the server's model from before the round."""
        deduplicate_shared_fields(states)
        for oracle in oracles:
            oracle.server = None

    def _block_bytes_at_start(self, cohort: Cohort) -> int:
        """Return the wanted bytes of one variable in a block, for the algorithm's `start`.

        `start` runs on all clients, and every block copies the server's point. To limit these copies, blocks grow
        beyond the usual `BLOCK_BYTES` if there would be more than `BLOCKS_AT_START` of them.
        """
        row_bytes = self._x0[:1].numel() * self._x0.element_size()
        bytes_of_all_rows = len(cohort.nodes) * row_bytes
        return max(BLOCK_BYTES, bytes_of_all_rows // BLOCKS_AT_START)

    def _blocks_of(self, cohort: Cohort, block_bytes: int) -> list[slice]:
        least_rows = self._oracle_of_all.problem.rows_at_once()
        return blocks_of(len(cohort.nodes), self._x0, self._rows_per_block, block_bytes, least_rows)

    def _prepare_oracles(self, cohort: Cohort, blocks: Sequence[slice], state: Any) -> list[BlockOracle]:
        """Return an oracle for each block of the cohort's clients, restricted to the nodes of that block.

        In a round, each oracle also gets the server's model, which is the shared field `x` of `state`. At the start,
        `state` is None.
        """
        members = cohort.members if len(cohort.members) < self._layout.n else None  # None: all clients take part
        oracles = [self._oracle_of_all.among(cohort.nodes[rows], members) for rows in blocks]
        if state is not None:
            for oracle in oracles:
                oracle.server = getattr(shared_fields(state), "x", None)
        for prepare in self._network.hooks.begin_blocks:
            prepare(oracles, cohort)
        return oracles
