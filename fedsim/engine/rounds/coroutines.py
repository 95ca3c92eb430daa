"""Runs the coroutines of all blocks in turn, from one request to the next.

An algorithm's round is an `async def` that awaits requests. There is no event loop: every block receives its answer,
and runs until its next request or its end. All blocks must make the same request, and the network answers it for all
rows at once.
"""

from __future__ import annotations

from collections.abc import Coroutine, Generator, Sequence
from types import CoroutineType
from typing import TYPE_CHECKING, Any

from fedsim.engine.bounds import Spent
from fedsim.errors import InputError, RunError

if TYPE_CHECKING:
    from fedsim.engine.network.answers import LocalNetwork

Block = Coroutine[Any, Any, Any]
# The concrete type comes first, because it is the fastest to test.
AWAITING = CoroutineType, Coroutine, Generator


def drive(blocks: Sequence[Block], network: LocalNetwork) -> list[Any]:
    """Return the results of all blocks.

    Raises:
        RunError: the blocks make different requests.
        Spent: a budget ended, for all blocks at the same point.
        InputError: a method of the user's algorithm is not a coroutine.
    """
    if blocks and not isinstance(blocks[0], AWAITING):
        raise InputError(f"{type(blocks[0]).__name__} returned by start or round. Define them by `async def`")
    if len(blocks) == 1:
        return [drive_one(blocks[0], network)]
    answers: list[Any] = [None] * len(blocks)
    while True:
        requests: list[Any] = []
        results: list[Any] = []
        budget_ends: list[Spent] = []
        for block, answer in zip(blocks, answers, strict=True):
            try:
                requests.append(block.send(answer))
            except StopIteration as end:
                results.append(end.value)
            except Spent as end:
                budget_ends.append(end)
            except BaseException:
                # Python would warn of the blocks that have not started.
                for other in blocks:
                    other.close()
                raise
        if len(budget_ends) == len(blocks):
            raise budget_ends[0]
        if not requests:
            return results
        if results:
            raise RunError(
                f"blocks disagree: {len(results)} of {len(blocks)} finished while others still made requests."
                " Control flow may depend on the round and on shared values, but not on rows"
            )
        answers = network.answer(requests)


def drive_one(block: Block, network: LocalNetwork) -> Any:
    """Return the result of a single block."""
    answer = None
    try:
        while True:
            answer = network.answer([block.send(answer)])[0]
    except StopIteration as end:
        return end.value
