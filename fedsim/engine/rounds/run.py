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
from contextlib import ExitStack, nullcontext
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
from fedsim.engine.rounds.stack import SMALL, TRIAL, Played, Siblings, Stack, play_together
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
WITH_STACKS = {"traffic", "budget"}


class Rounds(Runner):
    """Runs a `SyncAlgorithm`.

    Args:
        algorithm: the resolved algorithm. problem: the objectives of the nodes. layout: the rows of this process.
        matrices: sparse `[n, n]` over node numbers: "W" (or a `WeightSequence`), "laplacian".
        x0: `[rows, dim]`, initial models in position order. seed: of minibatches and all other random numbers.
        block: rows per block, or "auto". stop: the scenario's conditions, with the bounds of all nodes together.
        links: connections between the devices of all processes; None: the rows are on the CPU.
        features: features that the scenario asks for. Features that the problem or `stop` needs join by themselves.
        siblings: other cells of a sweep, with which this run may share its rounds (see `stack.py`).
        oracle: the class through which blocks compute.

    Attributes:
        player: runs the blocks, and checks those of a custom algorithm.
        spent: the bound that ended the run. The state is that of the last round within it. Function values of the next
            round stay counted if it had requested some (with earlier messages, as far as other bounds allow).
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
        by_cohort = algorithm.plays_in_cohorts
        self._blocks = self._make_blocks(problem, block)
        self._network = self._make_network(matrices, links, problem.dtype)
        nodes = [layout.nodes[rows] for rows in self._blocks]
        self._oracles = [oracle(problem, part, self._streams, self._costs) for part in nodes]
        self._run = Run(
            algorithm, problem, layout, self.counts, self._costs, self._network, self._oracles, x0, stop or {}
        )
        # The player runs the algorithm on all blocks. For a custom algorithm, it also checks the rules.
        player_class = Player if comes_with_fedsim(algorithm) else CheckedPlayer
        self.player = player_class(self._run, self._streams)
        self._clients = Clients(self._run, self.player, self._streams, block) if by_cohort else None
        self._features = Features(self._run, features)
        self._hooks = self._features.hooks
        self._outputs = Outputs(self._run, self._features, self._streams)
        self._states: list[Any] = []
        self._round = 0
        self._open_contexts: ExitStack | None = None  # the features' contexts, between `open` and `close`
        # Small runs of a sweep (siblings) may be computed together, as further rows of one run (a stack). This needs
        # `is_built_in`: neither the algorithm nor any of its parameters may contain code of a user.
        is_small = layout.size == 1 and links is None and not by_cohort and block == "auto" and x0.numel() <= SMALL
        is_plain = comes_with_fedsim(problem) and problem.is_compiled and WITH_STACKS.issuperset(self._features.names)
        self._siblings = siblings if is_small and is_plain and is_built_in(algorithm) else None
        if self._siblings and not self._siblings.stack:
            rounds = play_together(self._siblings.algorithms, problem, layout, matrices, x0.clone(), seed)
            self._siblings.stack = Stack(rounds)
        self._n_stacked_cells = 0
        self._is_known_finite = False

    def _make_blocks(self, problem: Problem, block: int | Literal["auto"]) -> list[slice]:
        """Return the rows of each block, given the wanted number of rows per block."""
        # Federated methods keep all clients in one block. `Clients` forms the blocks of each round's participants.
        if self._algorithm.plays_in_cohorts:
            return [slice(0, self._layout.rows)]
        least_rows = max(2, problem.rows_at_once())
        return states.blocks_of(self._layout.rows, self._x0, block, problem.block_bytes, least_rows)

    def _make_network(self, matrices: dict[str, Any], links: Links | None, dtype: torch.dtype) -> LocalNetwork:
        """Return the network that answers the blocks: between devices if there are links, and otherwise on the CPU."""
        if links is None:
            network = LocalNetwork(self._layout, self._blocks, matrices, self._costs)
        else:
            network = DeviceNetwork(self._layout, self._blocks, matrices, self._costs, self._x0.device, links)
        network.routes_anywhere = self._algorithm.routes_anywhere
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
        """The names of all arrays that have one row for each node, in results and in checkpoints.

        A field of the state has its bare name in results, and the prefix "state." in checkpoints.
        """
        names = [name for name, is_rows in states.state_fields(type(self._states[0])).items() if is_rows]
        # Checkpoints leave out the clients that never participated, so those arrays lack a row for each node.
        if self._clients:
            checkpoint_names = []
        else:
            checkpoint_names = [f"state.{name}" for name in names]
        return self._features.row_names.union(names, checkpoint_names)

    @property
    def may_run_ahead(self) -> bool:
        return not (self._hooks.facts or self._hooks.logs)

    def start(self) -> None:
        """Run the algorithm's start. Its requests and gradients are counted.

        A limit of `stop` can interrupt the start by raising `Spent`, or be found exceeded afterwards. Both are errors.
        A limit that is reached exactly is allowed. Its name goes to `self.spent`, so that no round follows.

        Raises:
            InputError: the start alone exceeds a bound of `stop`.
        """
        try:
            # Features have one context around any number of steps, and one around each single step.
            with self._features.advancing(), self._features.playing(START):
                self._states = self._start_states()
        except Spent as end:
            raise exceeded_at_start(end.bound, end.limit) from None
        self._costs.commit(self.counts)
        # Free the initial models. Only their type and device are needed from now on.
        self._x0 = self._run.start = self._x0[:0].clone()
        states.share(self._states)
        states.refuse_missing_model(states.state_fields(type(self._states[0])), self._algorithm)
        self._features.call("end_round")
        bound = self._features.reached_bound()
        if bound and bound.exceeded:
            raise exceeded_at_start(bound.name, self._run.stop.get(bound.name))
        self.spent = None if bound is None else bound.name

    def _start_states(self) -> list[Any]:
        algorithm = self._algorithm.in_round(0)
        if self._clients:
            return [self._clients.start(algorithm, START)]
        points = [self._x0[rows] for rows in self._blocks]
        return self.player.play(START, algorithm.start, points, self._oracles)

    def advance(self, until: float) -> None:
        """Run rounds up to number `until`, or until a limit of the run is used up (`self.spent`).

        Raises:
            Diverged: a row is no longer finite.
        """
        # After `open`, the features' contexts are already entered.
        with self._features.advancing() if self._open_contexts is None else nullcontext():
            while self._round + 1 <= until and not self.spent:
                self._next_round()
        # A round that was computed together with other runs of a sweep may have been checked there.
        if self._is_known_finite:
            return
        if self._clients:
            block_states, nodes_by_block = self._clients.played
        else:
            block_states, nodes_by_block = self._states, [f.nodes for f in self._oracles]
        states.refuse_divergence(block_states, nodes_by_block, self._round)

    def _next_round(self) -> None:
        """Try the next round, and count it as completed unless it exceeds a limit of the run.

        If it does, `_try_round` has already restored the old state.
        """
        k = self._run.round = self._round
        hooks = self._hooks
        self._network.at_round(k)
        for begin in hooks.begin_round:
            begin(k)
        try:
            is_within_limits = self._try_round(k)
        finally:
            # The totals of a run that fails include the work of its last round.
            self._costs.commit(self.counts)
        if not is_within_limits:
            return
        states.share(self._states)  # All blocks now refer to one copy of each shared field.
        self._round += 1
        for accept in hooks.end_round:
            accept()

    def _try_round(self, k: int) -> bool:
        """Run round k, and return whether the limits of the run allow it.

        Small runs of a sweep (siblings) may be computed together, as one stack. This run then copies its round from
        there, if it can, and otherwise computes the round itself.
        """
        has_bounds = bool(self._hooks.check_bounds)
        # A round is undone if it exceeds a bound. States are never modified, only replaced.
        before = self._states if has_bounds else []
        try:
            # The first `TRIAL` rounds are computed alone, so that the run can compare them with those of the stack.
            was_copied = False
            if self._siblings is not None and k >= TRIAL:
                was_copied = self._copy_round_from_stack(k, self._siblings)
            if not was_copied:
                with self._features.playing(k):
                    self._play_round(k)
        except Spent as end:
            self._features.call("discard_steps")
            self._undo_if_exceeded(before)
            self.spent = end.bound
            self.reason = end.reason
            return False
        is_undone = has_bounds and self._undo_if_exceeded(before)
        return not is_undone

    def _copy_round_from_stack(self, k: int, siblings: Siblings) -> bool:
        """Copy round k from the stack, which computes several runs of a sweep (siblings) at once.

        `siblings.cell` is this run's index among them. Return False if this run must continue alone.
        """
        assert siblings.stack is not None
        begun = time.perf_counter()
        played = siblings.stack.after(k)  # the result of round k, computed now unless a sibling has needed it before
        if played is None or not self._can_trust_stack(siblings.stack, siblings.cell, k):
            self._siblings = None
            self._is_known_finite = False  # From now on, this run must check its own values.
            return False
        self._adopt_round(played, siblings.cell)
        # The run is charged its share of the stack's time, instead of the time that this call took.
        self.shared_seconds += played.seconds - (time.perf_counter() - begun)
        return True

    def _can_trust_stack(self, stack: Stack, cell: int, k: int) -> bool:
        """Return whether the stack, which computes several runs at once, agrees with this run before round k.

        `cell` is this run's index in the stack. Costs, random draws and state must be identical. They are only compared
        before the first round that this run copies.
        """
        has_copied_a_round = self._n_stacked_cells > 0  # The first copied round sets this number.
        if has_copied_a_round:
            return True
        before = stack.after(k - 1)
        assert before is not None
        has_same_costs = before.counts == vars(self.counts)
        has_same_draws = before.draws == self._oracles[0].draws
        return has_same_costs and has_same_draws and states.are_identical(before.states[cell], self._states[0])

    def _adopt_round(self, played: Played, cell: int) -> None:
        """Take over the state, the costs and the exchanges of a round that was computed for several runs at once.

        `cell` is this run's index among these runs of a sweep.
        """
        (oracle,) = self._oracles
        self._states = [played.states[cell]]
        oracle.draws = played.draws  # the number of minibatches so far, from which this run could continue alone
        self._n_stacked_cells = len(played.states)  # for the result's facts
        self._is_known_finite = played.is_finite
        self._costs.charge(**played.costs)
        for note in self._hooks.exchanged:
            for ends, sizes in played.exchanges:
                note(ends, sizes)

    def _play_round(self, k: int) -> None:
        """Run round k with the nodes that are available. The others keep their state."""
        algorithm = self.player.for_round(k)
        is_present = self._features.present() if self._hooks.present else None
        # The old state is needed again if the round exceeds a limit, or is interrupted: by a feature that answers
        # requests, such as the privacy guard, or by the end of the budget of queries.
        can_be_undone = bool(self._hooks.check_bounds or self._hooks.answer) or "queries" in self._run.stop
        needs_old_state = can_be_undone or is_present is not None
        if self._clients:
            self._states = [self._clients.round(algorithm, self._states[0], k, is_present, needs_old_state)]
        else:
            self._play_blocks(algorithm, k, is_present, needs_old_state)

    def _play_blocks(self, algorithm: SyncAlgorithm, k: int, here: NDArray[np.bool_] | None, needs_old: bool) -> None:
        """Run round k on all blocks, for the nodes in the mask `here` (None: all).

        With `needs_old`, the old states stay intact, and a custom algorithm gets copies of their tensors. The caller
        always sets it if there is a mask, because absent nodes keep their old rows.
        """
        # Algorithms may delete fields of the state that they get, to free memory.
        before = self._states
        if needs_old:
            inputs = states.copies(before, self.player.kept_safe)
        else:
            # Only `inputs` refers to the old states now, so they are freed as soon as the algorithm drops them.
            inputs = before
            before = self._states = []
        self._let_take_part(here)
        self._states = self.player.play(k, lambda s, f, rng: algorithm.round(s, k, f, rng), inputs, self._oracles)
        for finish in self._hooks.end_blocks:
            finish(self._oracles, None)  # There is no cohort of clients.
        self._let_take_part(None)
        if here is not None:
            # Absent nodes get their old rows back.
            parts = zip(self._states, before, self._oracles, strict=True)
            self._states = [states.stay(new, old, here[f.nodes]) for new, old, f in parts]

    def _let_take_part(self, here: NDArray[np.bool_] | None) -> None:
        """Let only some nodes compute and communicate, bool `[n]`; None: all of them."""
        for part in (self._network, *self._oracles):
            part.here = here

    def _undo_if_exceeded(self, state: list[Any]) -> bool:
        """If the round has exceeded a limit of the run, restore `state`, the state before it. Return whether it has.

        A limit that is reached exactly leaves the round valid. In both cases, `self.spent` gets the name of the limit,
        which ends the run.
        """
        bound = self._features.reached_bound()
        self.spent = None if bound is None else bound.name
        if bound is None or not bound.exceeded:
            return False
        # Features drop what they have recorded in this round, and return to their own earlier state.
        self._features.call("discard_steps")
        self._states = state
        self._features.call("undo_round")
        self._network.forget()  # Its copies of other ranks' rows are outdated.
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
        """Return the columns of features, and the means over all nodes of the algorithm's own metrics."""
        self.player.compare_processes(self._states[0])
        return self._features.merged("columns") | self._outputs.metrics(self._states, self._latest_round)

    def traffic(self) -> NDArray[np.float64]:
        return self.feature("traffic").total()

    def facts(self) -> dict[str, Any]:
        return self._features.merged("facts") | (
            {"stacked_cells": self._n_stacked_cells} if self._n_stacked_cells else {}
        )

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
        with contexts or nullcontext():
            self._features.call("close")

    def notes(self) -> list[str]:
        """Return notes for readers of the result."""
        notes = [note for of_feature in self._hooks.notes for note in of_feature()] + self.player.notes()
        limit_name = self.spent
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
        """Return the arrays of a checkpoint. All ranks call this.

        They hold the state, the data of the features and of the rule checks (`player`), and the counts of all ranks.
        The entry "round" has two numbers: the round, and the minibatches drawn so far.
        """
        saved_clients = partial(states.clients_of_all_ranks, layout=self._layout)
        saved = states.saved_fields(self.fields(), self.first_state, saved_clients)
        saved["round"] = np.array([self._round, self._oracles[0].draws])
        saved |= self._features.save() | self.player.save()
        counts = reduce_counts(self.counts.as_dict(), self._layout)
        return saved | {f"count.{name}": np.array(count) for name, count in counts.items()}

    def load(self, saved: dict[str, NDArray]) -> None:
        """Continue from the arrays of a checkpoint."""
        self._network.forget()  # Its copies of other ranks' rows belong to the old state.
        self._round, draws = (int(number) for number in saved["round"])
        # Counts are added up over ranks, so rank 0 continues with those of all.
        counts = {name.removeprefix("count."): int(count) for name, count in saved.items() if name.startswith("count.")}
        self.counts.restore(counts if self._layout.rank == 0 else {})
        for oracle in self._oracles:
            oracle.draws = draws
        blocks = zip(self._states, self._blocks, strict=True)
        self._states = [states.restored(state, saved, rows, self._layout, self._x0.device) for state, rows in blocks]
        self._features.load(saved)
        self.player.load(saved)
        # If the checkpoint has already reached a limit, store the limit's name, which prevents further rounds. Such a
        # round would be undone, but the privacy budget and the queries that it uses would stay spent.
        bound = self._features.reached_bound()
        self.spent = None if bound is None else bound.name
