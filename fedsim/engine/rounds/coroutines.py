"""Runs the coroutines of all blocks in turn, from one request to the next.

An algorithm's round is an `async def` that awaits requests. There is no event loop: every block receives its answer,
and runs until its next request or its end. All blocks must make the same request, and the network answers it for all
rows at once.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from types import CoroutineType
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.engine.bounds import Spent
from fedsim.engine.states import deduplicate_shared_fields, shallow_copy
from fedsim.engine.streams import RoundDraws, Streams
from fedsim.errors import BrokenRule, InputError

if TYPE_CHECKING:
    from fedsim.api.algorithm import SyncAlgorithm
    from fedsim.engine.communication.answers import LocalNetwork
    from fedsim.engine.feature import Run
    from fedsim.engine.oracle import BlockOracle

Block = Coroutine[Any, Any, Any]
Begin = Callable[..., Block]  # returns the coroutine of a block, given its state or x0, its oracle and its draws
OnResult = Callable[[Sequence[Any]], None]
# The concrete type comes first, because it is the fastest to test.
COROUTINE_TYPES = CoroutineType, Coroutine, Generator
SAME_FLOW = "Control flow may depend on the round and on shared values, but not on rows"


class Player:
    """Runs the start or a round on all blocks. `rules.py` has a subclass that checks custom algorithms.

    Attributes:
        postpones_comparison: whether the caller compares the `checksum` of all ranks, so that rounds need not.
        checksum: of the shared fields of all rounds that have not been compared.
    """

    postpones_comparison = False
    checksum = 0

    def __init__(self, run: Run, streams: Streams) -> None:
        self._run = run
        self._streams = streams
        self._device = run.start.device
        self._dtype = run.problem.dtype
        self._draws_by_block: Sequence[RoundDraws] = ()

    def play(self, step: int, start_or_round: Begin, inputs: list[Any], oracles: Sequence[BlockOracle]) -> list[Any]:
        """Run the start or one round on all blocks, and return the new state of each block.

        Args:
            step: the number of the round, or `START`. It selects the random numbers.
            start_or_round: the algorithm's start or round. It gets a block's input, its oracle and its random draws.
            inputs: each block's input: its state or initial models. The list is emptied, to free the old states.
        """
        return drive(self._coroutines(step, start_or_round, inputs, oracles), self, _free_shared_copies)

    def _coroutines(
        self, step: int, start_or_round: Begin, inputs: list[Any], oracles: Sequence[BlockOracle]
    ) -> list[Block]:
        """Return the coroutine of each block, with the random numbers of this step. See `play` for the arguments."""
        draws_by_block = []
        for oracle in oracles:
            oracle.rng = self._draws(oracle.nodes, step)
            oracle.trained = ()
            draws_by_block.append(oracle.rng)
        self._draws_by_block = draws_by_block
        coroutines = list(map(start_or_round, inputs, oracles, draws_by_block))
        inputs.clear()
        return coroutines

    def answer(self, requests: list[Any]) -> list[Any]:
        """Return the network's answer to each block."""
        answers = self._run.network.answer(requests)
        for draws in self._draws_by_block:
            draws.n_requests += 1
        return answers

    def _draws(self, nodes: NDArray[np.int64], step: int) -> RoundDraws:
        return RoundDraws(self._streams, nodes, step, self._device, self._dtype)

    def cloned_if_custom(self, tensor: torch.Tensor) -> torch.Tensor:
        """Protect a tensor that the engine needs again from changes in place by the algorithm.

        Built-in methods make no such changes, so they get the tensor itself. `CheckedPlayer` returns a copy.
        """
        return tensor

    def copies(self, states: Sequence[Any]) -> list[Any]:
        """Return inputs for a round that leave these states intact."""
        return [shallow_copy(state) for state in states]

    def watch_replaced(self, states: Sequence[Any]) -> None:
        """Report that the engine has replaced the last round's states by these. Only `CheckedPlayer` needs to know."""

    def for_round(self, k: int) -> SyncAlgorithm:
        """Return the algorithm that runs round k."""
        return self._run.algorithm.in_round(k)

    def refuse_ignored_options(self) -> None:
        """Check at the end of a run that its rounds have applied all options. All ranks call this."""

    def compare_ranks(self, state: Any) -> None:
        """Report shared fields that differ between the ranks, whose checksums differ. All ranks call this."""

    def share_findings(self) -> None:
        """Combine the findings of all ranks, which all call this."""

    def notes(self) -> list[str]:
        """Return notes for readers of the result."""
        return []

    def save(self) -> dict[str, NDArray]:
        """Return the arrays that a checkpoint needs."""
        return {}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        """Continue from a checkpoint."""


def _free_shared_copies(finished_states: Sequence[Any]) -> None:
    """Let the latest finished block use the shared fields of the first one.

    With one node in each block, all copies of a server's model would take as much memory as a variable of all nodes.
    """
    deduplicate_shared_fields([finished_states[0], finished_states[-1]])


def drive(blocks: Sequence[Block], network: LocalNetwork | Player, on_result: OnResult | None = None) -> list[Any]:
    """Run the coroutine of each block to its end, let `network` answer their requests, and return their results.

    Args:
        on_result: gets the results so far whenever one of several blocks has finished.

    Raises:
        RunError: the blocks make different requests.
        Spent: a budget ended, for all blocks at the same point.
        InputError: a method of the user's algorithm is not a coroutine.
    """
    if blocks and not isinstance(blocks[0], COROUTINE_TYPES):
        raise InputError(f"{type(blocks[0]).__name__} returned by start or round. Define them by `async def`")
    answers: list[Any] = [None] * len(blocks)
    while True:
        requests = []
        results = []
        budget_ends = []
        for index, block in enumerate(blocks):
            try:
                requests.append(block.send(answers[index]))
            except StopIteration as end:
                results.append(end.value)
                if on_result and len(blocks) > 1:
                    on_result(results)
            except Spent as end:
                budget_ends.append(end)
            except BaseException:
                # Python would warn that the coroutines which have not started were never awaited.
                for other in blocks:
                    other.close()
                raise

        if budget_ends:
            if len(budget_ends) == len(blocks):
                raise budget_ends[0]
            raise BrokenRule(
                f"blocks disagree: the budget ended for only {len(budget_ends)} of {len(blocks)}. {SAME_FLOW}"
            )
        if not requests:
            return results
        if results:
            raise BrokenRule(
                f"blocks disagree: {len(results)} of {len(blocks)} finished while others still made requests."
                f" {SAME_FLOW}"
            )
        del answers  # The next ones may need their memory.
        answers = network.answer(requests)


def drive_one(block: Block, network: LocalNetwork | Player) -> Any:
    """Run a single coroutine as `drive` does, and return its result."""
    return drive([block], network)[0]
