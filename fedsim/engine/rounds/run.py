"""Runs synchronous algorithms, round by round.

The rows of a process are cut into blocks. A round of an algorithm is a coroutine that every block runs up to its next
request; `coroutines.py` runs them, and the network answers. Blocks only matter for speed: one block of all rows is
stacked-array code, one row per block is the program of a single node, and blocks of one or two megabytes per variable
are fastest. The block size does not change the result, not even in the last bit.

Features do everything else in a round (clocks, budgets, noise, buffers, ...), see `feature.py`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import SyncAlgorithm
from fedsim.api.problem import Problem
from fedsim.columns import Counts
from fedsim.components.registry import comes_with_fedsim
from fedsim.engine import states
from fedsim.engine.bounds import Spent, exceeded_at_start
from fedsim.engine.client_rows import Kept
from fedsim.engine.costs import RoundCosts
from fedsim.engine.feature import Feature, Run
from fedsim.engine.features.order import Features
from fedsim.engine.network.accelerator import DeviceNetwork
from fedsim.engine.network.answers import LocalNetwork
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.rounds.clients import Clients
from fedsim.engine.rounds.coroutines import Player
from fedsim.engine.rounds.outputs import Outputs
from fedsim.engine.rounds.per_cell import is_built_in
from fedsim.engine.rounds.rules import CheckedPlayer
from fedsim.engine.rounds.stack import N_TRIAL_ROUNDS, SMALL, Played, Siblings, Stack, play_together
from fedsim.engine.rounds.state_blocks import fields_in_blocks
from fedsim.engine.row_blocks import Models, RowBlocks, as_tensor
from fedsim.engine.runner import Runner
from fedsim.engine.sampling import check
from fedsim.engine.streams import START, Streams
from fedsim.parallel.collectives import reduce_counts
from fedsim.parallel.layout import Layout

if TYPE_CHECKING:
    from fedsim.parallel.transport import Links

# Features that need nothing of a round but its counts and exchanges, which a stack keeps.
STACKABLE_FEATURES = {"traffic", "budget"}
# The smallest number of rows per block that "auto" chooses.
_MIN_AUTO_BLOCK_ROWS = 2


class Rounds(Runner):
    """Runs a `SyncAlgorithm`.

    Args:
        algorithm: the resolved algorithm.
        problem: the objectives of the nodes.
        layout: the rows of this process.
        matrices: sparse `[n, n]` over node numbers: "W" (or a `WeightSequence`), "laplacian".
        x0: `[rows, dim]`, initial models in position order.
        seed: of minibatches and all other random numbers.
        block: rows per block, or "auto".
        stop: the scenario's conditions, with the bounds of all nodes together.
        links: connections between the devices of all processes; None: the rows are on the CPU.
        features: features that the scenario asks for. Features that the problem or `stop` needs join by themselves.
        siblings: other cells of a sweep, with which this run may share its rounds (see `stack.py`).
        oracle: the class through which blocks compute.

    Attributes:
        player: runs the blocks, and checks those of a custom algorithm.
        reached_limit: the bound that ended the run. The state is that of the last round within it. Function values of
            the next round stay counted if it had requested some (with earlier messages, as far as other bounds allow).
    """

    def __init__(
        self,
        algorithm: SyncAlgorithm,
        problem: Problem,
        layout: Layout,
        matrices: dict[str, Any],
        x0: torch.Tensor,
        seed: int,
        block: int | Literal["auto"] = "auto",
        stop: Mapping[str, float] | None = None,
        links: Links | None = None,
        features: Iterable[Feature] = (),
        siblings: Siblings | None = None,
        oracle: type[BlockOracle] = BlockOracle,
    ) -> None:
        """Set up the blocks, the network and the features of a run. The class docstring describes the arguments."""
        self.counts = Counts()
        self._costs = RoundCosts()
        self._algorithm = algorithm
        self._layout = layout
        self._x0 = x0
        self._streams = Streams(seed)
        if algorithm.declared_batch is not None:
            check(algorithm.declared_batch, problem)

        # Each block of nodes computes through its own oracle, and all blocks communicate through one network.
        self._blocks = self._make_blocks(problem, block)
        self._network = self._make_network(matrices, links, problem.dtype)
        nodes_by_block = [layout.nodes[rows] for rows in self._blocks]
        self._oracles = [oracle(problem, block_nodes, self._streams, self._costs) for block_nodes in nodes_by_block]
        self._run = Run(
            algorithm, problem, layout, self.counts, self._costs, self._network, self._oracles, x0, stop or {}
        )

        # The player runs the algorithm on all blocks. For a custom algorithm, it also checks the rules.
        player_class = Player if comes_with_fedsim(algorithm) else CheckedPlayer
        self.player = player_class(self._run, self._streams)
        has_server = algorithm.plays_in_cohorts
        self._clients = Clients(self._run, self.player, self._streams, block) if has_server else None
        self._features = Features(self._run, features)
        self._hooks = self._features.hooks
        self._outputs = Outputs(self._run, self._features, self._streams)

        self._states: list[Any] = []  # one state for each block, from `start` on
        self._round = 0
        self._open_contexts: ExitStack | None = None  # the features' contexts, between `open` and `close`

        # A run computes its rounds alone, unless it can join a stack, which computes several runs of a sweep at once.
        self._init_without_stack()
        if self._is_stackable(problem, block, links) and siblings:
            self._join_stack(siblings, problem, matrices, seed)

    def _init_without_stack(self) -> None:
        """Set the state of a run that computes its rounds alone, and not together with other runs of a sweep."""
        self._siblings: Siblings | None = None
        self._n_runs_in_stack = 0
        self._has_adopted_a_round = False
        self._is_known_finite = False

    def _is_stackable(self, problem: Problem, block: int | Literal["auto"], links: Links | None) -> bool:
        """Return whether this run is small and plain enough to be computed together with other runs of a sweep.

        Neither the problem, nor the algorithm, nor any of its parameters may contain code of a user.
        """
        is_on_cpu = links is None  # Links connect devices.
        if self._layout.size > 1 or not is_on_cpu:
            return False
        has_server = self._algorithm.plays_in_cohorts
        if has_server or block != "auto" or self._x0.numel() > SMALL:
            return False
        has_compiled_built_in_problem = comes_with_fedsim(problem) and problem.is_compiled
        has_only_supported_features = STACKABLE_FEATURES.issuperset(self._features.names)
        return has_compiled_built_in_problem and has_only_supported_features and is_built_in(self._algorithm)

    def _join_stack(self, siblings: Siblings, problem: Problem, matrices: dict[str, Any], seed: int) -> None:
        """Share rounds with the other runs of a sweep. The first run creates the stack, which computes them all."""
        self._siblings = siblings
        if not siblings.stack:
            rounds = play_together(siblings.algorithms, problem, self._layout, matrices, self._x0.clone(), seed)
            siblings.stack = Stack(rounds)

    def _make_blocks(self, problem: Problem, block: int | Literal["auto"]) -> list[slice]:
        """Return the rows of each block, given the wanted number of rows per block."""
        has_server = self._algorithm.plays_in_cohorts
        if has_server:
            # This block only stores the clients. In each round, `Clients` divides up the work of the participants.
            return [slice(0, self._layout.rows)]
        least_rows = max(_MIN_AUTO_BLOCK_ROWS, problem.rows_at_once())
        return states.blocks_of(self._layout.rows, self._x0, block, problem.block_bytes, least_rows)

    def _make_network(self, matrices: dict[str, Any], links: Links | None, dtype: torch.dtype) -> LocalNetwork:
        """Return the network that answers the blocks: between devices if there are links, and otherwise on the CPU."""
        if links is None:
            network = LocalNetwork(self._layout, self._blocks, matrices, self._costs)
        else:
            network = DeviceNetwork(self._layout, self._blocks, matrices, self._costs, self._x0.device, links)
        network.routes_anywhere = self._algorithm.routes_anywhere
        network.has_built_in_method = comes_with_fedsim(self._algorithm)
        network.dtype = dtype
        return network

    def feature(self, name: str) -> Any:
        """Return a feature of this run by its name; None if the run does not use it."""
        return self._features.get(name)

    @property
    def now(self) -> float:
        """Number of completed rounds."""
        return float(self._round)

    @property
    def row_names(self) -> frozenset[str]:
        """The names of all arrays that have one row for each node, in results and in checkpoints."""
        is_per_node_by_field = states.state_fields(type(self._states[0]))
        names_in_results = [name for name, is_per_node in is_per_node_by_field.items() if is_per_node]
        # With a server, a checkpoint only stores the rows of clients that have participated, and not one for each node.
        checkpoint_has_all_rows = self._clients is None
        names_in_checkpoints = [f"state.{name}" for name in names_in_results] if checkpoint_has_all_rows else []
        return self._features.row_names.union(names_in_results, names_in_checkpoints)

    @property
    def may_run_ahead(self) -> bool:
        """Whether further rounds may run before the metrics of an observation have been computed.

        If those metrics show a divergence, the result must end at that observation. But the facts and logs of features
        would already include the further rounds. So the answer is True only if no feature records any.
        """
        return not (self._hooks.facts or self._hooks.logs)

    def start(self) -> None:
        """Create the algorithm's first state. The messages and gradients that this takes are counted.

        Raises:
            InputError: the start alone exceeds a bound of `stop`.
        """
        try:
            # Features treat the start as a round with the number `START`, so it runs in the same contexts as a round.
            with self._features.advancing(), self._features.playing(START):
                self._states = self._start_states()
        except Spent as interruption:
            raise exceeded_at_start(interruption.bound, interruption.limit) from None
        self._accept_start()
        self._check_bounds_after_start()

    def _accept_start(self) -> None:
        """Add the costs of the start to the run's totals, free spare memory, and check that the state has a model."""
        self._costs.commit(self.counts)
        self._free_initial_models()
        states.deduplicate_shared_fields(self._states)
        field_names = states.state_fields(type(self._states[0]))
        states.refuse_missing_model(field_names, self._algorithm)
        # Features have no separate hook for the end of the start. They finish it as they finish a round.
        self._features.call("end_round")

    def _free_initial_models(self) -> None:
        """Replace the initial models by an empty tensor. Only their type and device are needed from now on."""
        self._x0 = self._run.start = self._x0[:0].clone()

    def _check_bounds_after_start(self) -> None:
        """Raise an InputError if the start has exceeded a bound of `stop`, such as a budget of gradients.

        A bound that is reached exactly is allowed. Its name goes to `self.reached_limit`, so that no round follows.
        """
        bound = self._features.reached_bound()
        if bound and bound.exceeded:
            raise exceeded_at_start(bound.name, self._run.stop.get(bound.name))
        self.reached_limit = None if bound is None else bound.name

    def _start_states(self) -> list[Any]:
        """Run `algorithm.start`, and return the first state of each block of nodes.

        The start borrows the step sizes of round 0. But it has its own random numbers, which `START` selects.
        """
        algorithm = self._algorithm.in_round(0)
        if self._clients:
            # With a server, a single state holds all clients.
            return [self._clients.start(algorithm, START)]
        x0_by_block = [self._x0[rows] for rows in self._blocks]
        # The player calls `algorithm.start` once for each block, with that block's initial models and oracle.
        return self.player.play(START, algorithm.start, x0_by_block, self._oracles)

    def advance(self, until: float) -> None:
        """Run rounds up to number `until`, or until a limit of the run is used up (`self.reached_limit`).

        Raises:
            Diverged: a row is no longer finite.
        """
        with self._features_active():
            while self._round + 1 <= until and not self.reached_limit:
                self._next_round()
        # A state that was copied from a joint computation of several runs may already be known to be finite.
        if not self._is_known_finite:
            self._refuse_divergence()

    def _features_active(self) -> AbstractContextManager[Any]:
        """Return the context that the features need around rounds, unless `open` has entered it for the whole run."""
        is_already_entered = self._open_contexts is not None
        return nullcontext() if is_already_entered else self._features.advancing()

    def _refuse_divergence(self) -> None:
        """Raise Diverged if a value of the state is not finite. With a server, check the last round's clients only."""
        clients_of_server = self._clients
        if clients_of_server:
            block_states, nodes_by_block = clients_of_server.played  # those of the last round
        else:
            block_states = self._states
            nodes_by_block = [oracle.nodes for oracle in self._oracles]
        states.refuse_divergence(block_states, nodes_by_block, self._round)

    def _next_round(self) -> None:
        """Try the next round, and count it as completed unless it exceeds a limit of the run.

        If it does, `_try_round` has already restored the old state.
        """
        k = self._run.round = self._round
        hooks = self._hooks
        self._network.at_round(k)
        for begin_round in hooks.begin_round:
            begin_round(k)
        try:
            is_within_limits = self._try_round(k)
        finally:
            # The totals of a run that fails include the work of its last round.
            self._costs.commit(self.counts)
        if not is_within_limits:
            return
        states.deduplicate_shared_fields(self._states)
        self._round += 1
        for end_round in hooks.end_round:
            end_round()

    def _try_round(self, k: int) -> bool:
        """Run round k, and return whether it stays within the limits of the run.

        There are two kinds of limit. Some interrupt the round by raising `Spent`. Others, such as a budget of bytes,
        are checked when the round has ended or was interrupted. If one of these is exceeded, the round is undone.
        """
        checks_limits_afterwards = bool(self._hooks.check_bounds)
        # Without such a check, nothing is undone. Keep no reference then, so that the round can free the old states.
        states_for_undo = self._states if checks_limits_afterwards else None
        try:
            self._copy_or_play_round(k)
        except Spent as interruption:
            self._stop_after_interruption(interruption, states_for_undo)
            return False

        if states_for_undo is None:
            return True
        is_undone = self._undo_if_exceeded(states_for_undo)
        return not is_undone

    def _stop_after_interruption(self, interruption: Spent, states_for_undo: list[Any] | None) -> None:
        """End the run because a limit has interrupted a round. That round has produced no new state.

        `states_for_undo` are the states before the round, or None if the run has no limit that can undo a round.
        """
        # Features forget the steps that they have recorded in the unfinished round.
        self._features.call("discard_steps")
        # The costs of the unfinished round stay counted, unless they exceed another limit, such as a budget of bytes.
        if states_for_undo is not None:
            self._undo_if_exceeded(states_for_undo)
        self.reached_limit = interruption.bound  # the name of the interrupting limit
        self.reason = interruption.reason

    def _copy_or_play_round(self, k: int) -> None:
        """Compute round k, or copy its result from a joint computation with other runs of a sweep (`_siblings`).

        The first `N_TRIAL_ROUNDS` are always computed alone. Before the first copy, their result is used to verify the
        joint computation.
        """
        if self._siblings is not None and k >= N_TRIAL_ROUNDS:
            was_copied = self._copy_round_from_stack(k, self._siblings)
            if was_copied:
                return
        with self._features.playing(k):
            self._play_round(k)

    def _copy_round_from_stack(self, k: int, siblings: Siblings) -> bool:
        """Copy the result of round k from the stack, which computes several runs of a sweep (siblings) at once.

        Return whether this has worked. It fails if the stack cannot compute the round, or if its earlier results differ
        from this run's own. The run then leaves the stack permanently.
        """
        stack = siblings.stack
        assert stack is not None
        run_index = siblings.cell
        begun = time.perf_counter()
        result = stack.after(k)  # The first run that asks for round k computes it here, for all runs.
        if result is None or not self._can_trust_stack(stack, run_index, k):
            self._siblings = None
            self._is_known_finite = False  # From now on, this run must check its own values.
            return False
        self._adopt_round(result, run_index)
        self._correct_reported_time(measured_seconds=time.perf_counter() - begun, share_seconds=result.seconds)
        return True

    def _correct_reported_time(self, measured_seconds: float, share_seconds: float) -> None:
        """Let this run report its equal share of a round that several runs use, instead of the time that it has taken.

        The reported time of a run is its measured time plus `self.shared_seconds`. If one run computes a round for four
        runs in 8 ms, each share is 2 ms. The correction is -6 ms for that run, and about +2 ms for each of the others.
        """
        self.shared_seconds += share_seconds - measured_seconds

    def _can_trust_stack(self, stack: Stack, run_index: int, k: int) -> bool:
        """Return whether this run may take the result of round k from `stack`, instead of computing it.

        The stack computes several runs of a sweep at once. Its costs, random draws and state after round k - 1 must be
        identical to those of this run. They are only compared before the first round that the run takes.
        """
        if self._has_adopted_a_round:
            return True
        previous = stack.after(k - 1)
        assert previous is not None  # The stack has already computed round k.
        has_same_costs = previous.counts == vars(self.counts)
        has_same_draws = previous.draws == self._oracles[0].draws
        return has_same_costs and has_same_draws and states.are_identical(previous.states[run_index], self._states[0])

    def _adopt_round(self, result: Played, run_index: int) -> None:
        """Take over this run's state, costs and messages from a round that was computed for several runs at once."""
        (oracle,) = self._oracles
        self._states = [result.states[run_index]]
        # `draws` counts the minibatches so far. If the run later continues alone, its sampling resumes from this count.
        oracle.draws = result.draws
        self._has_adopted_a_round = True
        self._n_runs_in_stack = len(result.states)
        self._is_known_finite = result.is_finite
        self._costs.charge(**result.costs)
        for record_exchange in self._hooks.exchanged:
            for senders_and_receivers, message_sizes in result.exchanges:
                record_exchange(senders_and_receivers, message_sizes)

    def _play_round(self, k: int) -> None:
        """Run round k with the nodes that are available. The others keep their state."""
        algorithm = self.player.for_round(k)
        has_feature_that_excludes_nodes = bool(self._hooks.present)
        # This is a mask `[n]` of the available nodes, or None if all are available.
        is_present = self._features.present() if has_feature_that_excludes_nodes else None
        needs_old_state = self._may_undo_round() or is_present is not None

        if self._clients:
            # With a server, a single state holds all clients. `Clients` selects the participants, and runs only them.
            self._states = [self._clients.round(algorithm, self._states[0], k, is_present, needs_old_state)]
        else:
            self._play_blocks(algorithm, k, is_present, needs_old_state)

    def _may_undo_round(self) -> bool:
        """Return whether a round may exceed a limit or be interrupted, so that the old state is needed again."""
        checks_limits_afterwards = bool(self._hooks.check_bounds)
        feature_may_interrupt = bool(self._hooks.answer)  # Such a feature answers requests, as the privacy guard does.
        has_query_budget = "queries" in self._run.stop
        return checks_limits_afterwards or feature_may_interrupt or has_query_budget

    def _play_blocks(
        self, algorithm: SyncAlgorithm, k: int, present: NDArray[np.bool_] | None, needs_old_state: bool
    ) -> None:
        """Run round k on all blocks of nodes, for the nodes in the mask `present` (None: all).

        With `needs_old_state`, the old states stay intact. The caller always sets it if there is a mask, because absent
        nodes keep their old rows.
        """
        if needs_old_state:
            old_states = self._states
            inputs = self._copy_states()
        else:
            old_states = []
            inputs = self._release_states()
        self._set_present_nodes(present)
        try:
            self._states = self.player.play(k, lambda s, f, rng: algorithm.round(s, k, f, rng), inputs, self._oracles)
            for notify_feature in self._hooks.end_blocks:
                notify_feature(self._oracles, None)  # There is no cohort of clients.
        finally:
            self._set_present_nodes(None)  # Observations concern all nodes, even if a limit interrupts the round.
        if present is not None:
            self._restore_absent_nodes(old_states, present)

    def _copy_states(self) -> list[Any]:
        """Return copies of the states for an algorithm, which may delete their fields to free memory."""
        return states.copies(self._states, of_tensor=self.player.cloned_if_custom)

    def _release_states(self) -> list[Any]:
        """Return the states and forget them, so that they are freed as soon as the algorithm drops them."""
        released = self._states
        self._states = []
        return released

    def _restore_absent_nodes(self, old_states: list[Any], present: NDArray[np.bool_]) -> None:
        """Give the nodes outside the mask `present [n]` their rows of `old_states` back."""
        blocks = zip(self._states, old_states, self._oracles, strict=True)
        self._states = [
            states.with_absent_nodes_unchanged(new, old, present[oracle.nodes]) for new, old, oracle in blocks
        ]
        self.player.watch_replaced(self._states)

    def _set_present_nodes(self, is_present: NDArray[np.bool_] | None) -> None:
        """Let only some nodes compute and communicate, bool `[n]`; None: all of them."""
        for part in (self._network, *self._oracles):
            part.here = is_present

    def _undo_if_exceeded(self, old_states: list[Any]) -> bool:
        """Restore `old_states` if the round has exceeded a limit of the run. Return whether the round was undone.

        A limit that is reached exactly leaves the round valid. `self.reached_limit` gets the name of any reached or
        exceeded limit, which ends the run.
        """
        limit = self._features.reached_bound()
        self.reached_limit = None if limit is None else limit.name
        if limit is None or not limit.exceeded:
            return False
        # Features drop what they have recorded in this round, and return to their own earlier state.
        self._features.call("discard_steps")
        self._states = old_states  # A round never modifies these states, it only replaces them.
        self._features.call("undo_round")
        self._network.forget_remote_copies()
        # Function values stay counted, because they have been evaluated.
        self._costs.cancel(kept=["queries"])
        return True

    def finish(self) -> None:
        self.player.refuse_ignored_options()

    @property
    def _latest_round(self) -> int:
        """The round that has produced the state. The start has the step sizes of round 0."""
        return max(0, self._round - 1)

    def outputs(self) -> torch.Tensor:
        """Return every node's model with its buffers, `[rows, dim + buffers]`; see `Outputs.models`."""
        return as_tensor(self.models())

    def named_outputs(self, name: str) -> torch.Tensor:
        return as_tensor(self.models(name))

    def models(self, name: str | None = None) -> Models:
        return self._outputs.models(self._states, self._latest_round, name)

    def state_metrics(self) -> dict[str, float | None]:
        """Return the columns of features, and the means over all nodes of the algorithm's own metrics.

        All ranks call this together. They also use the occasion to tell each other which rules a custom algorithm has
        violated. That does not affect the metrics, but lets `notes` report the violations of all ranks.
        """
        self.player.share_findings()
        return self._features.merged("columns") | self._outputs.metrics(self._states, self._latest_round)

    def traffic(self) -> NDArray[np.float64]:
        return self.feature("traffic").total()

    def facts(self) -> dict[str, Any]:
        of_stack = {"stacked_cells": self._n_runs_in_stack} if self._n_runs_in_stack else {}
        return self._features.merged("facts") | of_stack

    local_facts = facts

    def open(self, folder: Path, again: bool, saved: Mapping[str, NDArray], observed: Callable[[str], float]) -> None:
        """Let the features open their files in the run's folder, and enter their contexts until `close`.

        Args:
            again: whether the run is resumed.
            saved: the arrays of the checkpoint.
            observed: returns the value that the metrics have already recorded in a column.
        """
        self._features.call("open", folder, again, saved, observed)
        # Entering the contexts takes longer than a small round, so it is done once here, and not in every `advance`.
        self._open_contexts = ExitStack()
        self._open_contexts.enter_context(self._features.advancing())

    def logs(self, finished: bool) -> dict[str, Mapping[str, NDArray]]:
        return self._features.merged("logs", finished)

    def close(self) -> None:
        contexts = self._open_contexts
        self._open_contexts = None
        # `open` has entered the contexts. The `with` only exits them, even if closing a feature fails.
        with contexts or nullcontext():
            self._features.call("close")

    def notes(self) -> list[str]:
        """Return notes for readers of the result."""
        notes = [note for notes_of_feature in self._hooks.notes for note in notes_of_feature()]
        notes += self.player.notes()
        limit_name = self.reached_limit
        if limit_name and not self._round:
            notes += [f"the run ended before its first round, because of the limit of {limit_name}. Raise this limit"]
        # Private methods have `min_clients` 0. They get no such note, since their sample of clients must stay secret.
        if self._clients is not None and self._clients.idle and self._algorithm.min_clients:
            notes += [
                "no client took part in any round since the run was started or resumed; see algorithm.participants"
            ]
        return notes

    def final(self) -> dict[str, NDArray]:
        """Return the state's fields: rows `[rows, ...]`, shared values `[1, ...]`."""
        # A `Kept` only stores the rows of clients that have participated. `whole` fills in the others.
        return {name: v.whole(self._layout.rows) if isinstance(v, Kept) else v for name, v in self.fields().items()}

    @property
    def first_state(self) -> Any:
        """The state of the first block, as the engine stores it."""
        return self._states[0]

    def fields(self) -> dict[str, NDArray | Kept]:
        return states.fields_of(self._states) | self._features.merged("fields")

    def hashed_fields(self) -> dict[str, NDArray | Kept | RowBlocks]:
        return fields_in_blocks(self._states, self._layout.rows) | self._features.merged("fields")

    def save(self) -> dict[str, NDArray]:
        """Return the arrays of a checkpoint. All ranks call this."""
        # For a federated method, `saved_fields` calls this function to collect the clients' rows from all ranks.
        gather_clients = partial(states.clients_of_all_ranks, layout=self._layout)
        saved = states.saved_fields(self.fields(), state=self._states[0], saved_clients=gather_clients)
        # The entry "round" is a pair: the numbers of rounds and of sampled minibatches (`draws`, equal in all oracles).
        saved["round"] = np.array([self._round, self._oracles[0].draws])

        saved |= self._features.save()
        # The player checks whether a custom algorithm follows the engine's rules, and saves its findings.
        saved |= self.player.save()
        counts_of_all_ranks = reduce_counts(self.counts.as_dict(), self._layout)
        return saved | {f"count.{name}": np.array(count) for name, count in counts_of_all_ranks.items()}

    def load(self, saved: dict[str, NDArray]) -> None:
        """Continue from the arrays of a checkpoint."""
        self._network.forget_remote_copies()
        round_and_minibatches = saved["round"]  # Both counts share one entry.
        self._round, n_minibatches = (int(number) for number in round_and_minibatches)
        self._load_counts(saved)
        for oracle in self._oracles:
            oracle.draws = n_minibatches
        self._load_states(saved)
        self._features.load(saved)
        self.player.load(saved)
        self._stop_if_limit_reached()

    def _load_counts(self, saved: dict[str, NDArray]) -> None:
        """Restore the costs of the run. Counts are added up over ranks, so rank 0 continues with those of all."""
        counts = {name.removeprefix("count."): int(count) for name, count in saved.items() if name.startswith("count.")}
        self.counts.restore(counts if self._layout.rank == 0 else {})

    def _load_states(self, saved: dict[str, NDArray]) -> None:
        """Replace the initial state of each block of nodes by its state in a checkpoint."""
        self._states = [
            states.restored(initial_state, saved, rows, self._layout, self._x0.device)
            for initial_state, rows in zip(self._states, self._blocks, strict=True)
        ]

    def _stop_if_limit_reached(self) -> None:
        """If a limit of the run is used up, store its name in `self.reached_limit`, which prevents further rounds.

        Trying one more round and undoing it would not be harmless: its privacy budget and its queries would stay spent.
        """
        limit = self._features.reached_bound()
        self.reached_limit = None if limit is None else limit.name
