"""Interfaces that transfer bytes and tensors between processes."""

from __future__ import annotations

import pickle
import sys
import time
from collections.abc import Callable, Collection
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    import torch

Bytes = NDArray[np.uint8]

Tensors = dict[int, "torch.Tensor"]

# Messages only match within their channel. Ranks that disagree then wait, instead of misreading a message.
CHANNELS = PLAIN, COLLECTIVE = 0, 1
# Up to this number of ranks, an all-gather takes one step. Each further step multiplies the number by this factor.
FAN_OUT = 16


class Links(Protocol):
    """Transfers tensors between devices. Both ends know their type and shape. Rows are along the first axis."""

    def start(self, sends: Tensors, receives: Tensors) -> Callable[[], None]:
        """Start to send the tensors `sends` and to receive `receives`, by peer. Return a function that waits."""
        ...

    def all_reduce(self, mine: torch.Tensor) -> torch.Tensor | None:
        """Return the sum of all processes' tensors in any order, or None if these links have no faster way to it."""
        ...

    def all_to_all(self, rows: torch.Tensor, lengths: list[int], expected: list[int]) -> torch.Tensor:
        """Send rank r its `lengths[r]` rows; return the `expected[r]` rows that came from rank r, by rank."""
        ...


class Transport(Protocol):
    """Processes numbered 0..size-1 that exchange byte buffers.

    Attributes:
        kind: `local`, `mpi` or `torch`.
        rank: number of this process.
        size: number of processes.
        bytes_sent: bytes that this process has sent so far.
        calls: number of exchanges so far.
        waiting: whether this process is waiting for others now.
        request: number and description of the current request.
    """

    kind: str
    rank: int
    size: int
    bytes_sent: int = 0
    calls: int = 0
    waiting: bool = False
    request: tuple[int, str] = (0, "")

    def next_request(self, description: str) -> None:
        """Set the description of the next request. Messages contain it, and the job's watch shows it in errors."""
        last_number, _ = self.request
        self.request = last_number + 1, description

    def start(self, sends: dict[int, Bytes], receives: dict[int, Bytes], channel: int = PLAIN) -> Callable[[], object]:
        """Start to send a buffer to each peer in `sends`, and to fill those in `receives`. Receives are posted first.

        Both ends know the length. If a buffer's length differs from the peer's, the caller has made an error.

        Returns:
            A function that waits for all transfers. Before it returns, do not change sent buffers or read received
            ones.
        """
        ...

    def start_any(
        self, sends: dict[int, Bytes], sources: Collection[int], channel: int = PLAIN
    ) -> Callable[[], dict[int, Bytes]]:
        """Do the same as `start` for messages whose lengths the receivers do not know.

        Returns:
            A function that waits, and returns the message of each of the `sources`, in their order. Call it before the
            next transfer on this channel starts.
        """
        ...

    def exchange(self, sends: dict[int, Bytes], receives: dict[int, Bytes]) -> None:
        """Send and receive as `start` does, and wait until all transfers are complete."""
        self.start(sends, receives)()

    def exchange_objects(self, sends: dict[int, Any], sources: Collection[int]) -> list[Any]:
        """Send an object to each peer in `sends`, and return that of each of the `sources`."""
        messages = self.start_any({peer: pickled(value) for peer, value in sends.items()}, sources)()
        return [pickle.loads(message.data) for message in messages.values()]

    def keep_sending(self) -> None:
        """Let buffered messages leave while this process waits for something else."""
        return None

    def all_gather(self, mine: Bytes) -> list[Bytes]:
        """Return every process's buffer, in rank order; lengths may differ."""
        if self.size > FAN_OUT:
            lengths = self.gather_alike(np.array(len(mine), np.int64))
            return gathered_in_steps(mine, lengths.tolist(), self)
        others = [rank for rank in range(self.size) if rank != self.rank]
        by_rank = self.start_any(dict.fromkeys(others, mine), others, COLLECTIVE)()
        by_rank[self.rank] = mine.copy()
        return [by_rank[rank] for rank in range(self.size)]

    def all_to_all(self, sends: Bytes, lengths: list[int], expected: list[int]) -> Bytes:
        """Send the next `lengths[r]` bytes of `sends` to each rank r.

        Return one buffer with the `expected[r]` bytes that each rank r has sent to this one, in rank order. Only ranks
        with bytes for each other must meet.
        """
        arrived = np.empty(sum(expected), np.uint8)
        self.start(*parts_of_others(sends, lengths, arrived, expected, self.rank), COLLECTIVE)()
        return arrived

    def broadcast(self, buffer: Bytes | None) -> Bytes:
        """Return the buffer of rank 0 on every process."""
        ...

    def gather(self, mine: NDArray) -> list[NDArray]:
        """Return every process's array, in rank order. The arrays may differ in the length of their first axis."""
        return [part.view(mine.dtype).reshape(-1, *mine.shape[1:]) for part in self.all_gather(as_bytes(mine))]

    def gather_alike(self, mine: NDArray) -> NDArray:
        """Return the arrays of all processes `[size, ...]`, which have the same shape. No lengths need to be sent."""
        parts = gathered_in_steps(as_bytes(mine), [mine.nbytes] * self.size, self)
        return np.concatenate(parts).view(mine.dtype).reshape(self.size, *mine.shape)

    def gather_on_root(self, mine: object) -> list[Any] | None:
        """Return every process's object on rank 0, in rank order. The others receive nothing, and return None."""
        return self.start_gather_on_root(mine)()

    def start_gather_on_root(self, mine: object) -> Callable[[], list[Any] | None]:
        """Start `gather_on_root`, and return a function that waits for it. Only collectives may come between."""
        is_root = self.rank == 0
        wait = self.start_any({}, range(1, self.size)) if is_root else self.start_any({0: pickled(mine)}, ())

        def finish() -> list[Any] | None:
            of_others = [pickle.loads(message.data) for message in wait().values()]
            return [mine, *of_others] if is_root else None

        return finish

    def gather_objects(self, mine: object) -> list[Any]:
        """Return every process's object, in rank order."""
        if self.size > 1:
            return [pickle.loads(part.data) for part in self.all_gather(pickled(mine))]
        return [mine]

    def broadcast_object(self, value: Any) -> Any:
        """Return the object of rank 0 on every process."""
        if self.size == 1:
            return value
        received = self.broadcast(pickled(value) if self.rank == 0 else None)
        return value if self.rank == 0 else pickle.loads(received.data)

    def barrier(self) -> None:
        """Wait until all processes call this."""
        self.gather_alike(np.zeros(1, np.uint8))

    def links(self, device: str, alone: bool) -> Links | None:
        """Return links that transfer rows between accelerators without host memory, or None if there are none.

        Args:
            device: device of this process.
            alone: whether every process has a separate device. All processes call this.
        """
        return None

    def abort(self, message: str) -> None:
        """End the whole job with a message. If there are other processes, this does not return."""
        ...

    def leaves_with_all(self, seconds: float) -> bool:
        """Return whether all processes call this within `seconds`."""
        ...

    def close(self) -> None:
        """Wait for all processes, then close the connections."""
        ...


def gathered_in_steps(mine: Bytes, lengths: list[int], transport: Transport) -> list[Bytes]:
    """Return the buffers of all ranks, which have these `lengths`, by Bruck's all-gather.

    A rank holds the buffers of the ranks that follow it in a circle. In each step, it appends those that up to
    `FAN_OUT - 1` others hold. It receives each buffer once, as in a ring, but in logarithmically many steps.
    """
    rank, size = transport.rank, transport.size
    starts = [0, *accumulate(lengths[rank:] + lengths[:rank])]
    held = np.empty(starts[-1], np.uint8)
    held[: len(mine)] = mine
    n_held = 1
    while n_held < size:
        sends, receives = {}, {}
        for distance in range(n_held, min(FAN_OUT * n_held, size), n_held):
            count = min(n_held, size - distance)
            sends[(rank - distance) % size] = held[: starts[count]]
            receives[(rank + distance) % size] = held[starts[distance] : starts[distance + count]]
        transport.start(sends, receives, COLLECTIVE)()
        n_held *= FAN_OUT
    parts = [held[begin:end] for begin, end in pairwise(starts)]
    return parts[size - rank :] + parts[: size - rank]


def as_bytes(array: NDArray) -> Bytes:
    """Return a contiguous array's memory as bytes, without a copy."""
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)


def parts_of_others[Rows: (Bytes, "torch.Tensor")](
    sends: Rows, lengths: list[int], arrived: Rows, expected: list[int], rank: int
) -> tuple[dict[int, Rows], dict[int, Rows]]:
    """Split the buffers of an all-to-all by rank, and leave out empty parts. The part of `rank` itself is copied."""

    def parts_by_rank(buffer: Any, counts: list[int]) -> dict[int, Any]:
        ranges = pairwise([0, *accumulate(counts)])
        return {peer: buffer[begin:end] for peer, (begin, end) in enumerate(ranges) if end > begin}

    outgoing = parts_by_rank(sends, lengths)
    incoming = parts_by_rank(arrived, expected)
    if rank in incoming:
        incoming.pop(rank)[:] = outgoing.pop(rank)
    return outgoing, incoming


def pickled(value: object) -> Bytes:
    """Return an object as bytes for another process of the job."""
    return np.frombuffer(pickle.dumps(value, protocol=5), np.uint8)


def comes_true(test: Callable[[], bool], seconds: float) -> bool:
    """Return whether a test succeeds within `seconds`."""
    end = time.monotonic() + seconds
    pause = 0.0005
    while not test():
        if time.monotonic() > end:
            return False
        time.sleep(pause)
        pause = min(2 * pause, 0.01)
    return True


def print_last_message(message: str) -> None:
    """Print why the job ends, on the real standard error.

    Another thread may have replaced `sys.stderr` by a buffer, as torch does while it formats a traceback.
    """
    print(message, file=sys.__stderr__, flush=True)
