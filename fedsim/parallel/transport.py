"""Interfaces that transfer bytes and tensors between processes."""

from __future__ import annotations

import pickle
import sys
import time
from collections.abc import Callable
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    import torch

Bytes = NDArray[np.uint8]

Tensors = dict[int, "torch.Tensor"]
Rows = TypeVar("Rows", Bytes, "torch.Tensor")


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

    def start(self, sends: dict[int, Bytes], receives: dict[int, Bytes]) -> Callable[[], None]:
        """Start to send a buffer to each peer in `sends`, and to fill those in `receives`. Receives are posted first.

        Both ends know the length. If a buffer's length differs from the peer's, the caller has made an error.

        Returns:
            A function that waits for all transfers. Before it returns, do not change sent buffers or read received
            ones.
        """
        ...

    def exchange(self, sends: dict[int, Bytes], receives: dict[int, Bytes]) -> None:
        """Send and receive as `start` does, and wait until all transfers are complete."""
        self.start(sends, receives)()

    def all_gather(self, mine: Bytes) -> list[Bytes]:
        """Return every process's buffer, in rank order; lengths may differ."""
        ...

    def all_to_all(self, sends: Bytes, lengths: list[int], expected: list[int]) -> Bytes:
        """Send the next `lengths[r]` bytes of `sends` to each rank r.

        Return one buffer with the `expected[r]` bytes that each rank r has sent to this one, in rank order.
        """
        ...

    def all_to_some(self, sends: Bytes, lengths: list[int], expected: list[int]) -> Bytes:
        """Do the same as `all_to_all`, by messages, so that only ranks with bytes for each other must meet."""
        arrived = np.empty(sum(expected), np.uint8)
        self.exchange(*parts_of_others(sends, lengths, arrived, expected, self.rank))
        return arrived

    def broadcast(self, buffer: Bytes | None) -> Bytes:
        """Return the buffer of rank 0 on every process."""
        ...

    def gather(self, mine: NDArray) -> list[NDArray]:
        """Return every process's array, in rank order. The arrays may differ in the length of their first axis."""
        return [part.view(mine.dtype).reshape(-1, *mine.shape[1:]) for part in self.all_gather(as_bytes(mine))]

    def gather_alike(self, mine: NDArray) -> NDArray:
        """Return the arrays of all processes `[size, ...]`, which have the same shape. No lengths need to be sent."""
        return np.concatenate(self.all_gather(as_bytes(mine))).view(mine.dtype).reshape(self.size, *mine.shape)

    def gather_on_root(self, mine: object) -> list[Any] | None:
        """Return every process's object on rank 0, in rank order. The others receive nothing, and return None."""
        if self.rank > 0:
            message = pickled(mine)
            self.exchange({0: as_bytes(np.array([message.nbytes], np.int64))}, {})
            self.exchange({0: message}, {})
            return None
        lengths = {rank: np.empty(8, np.uint8) for rank in range(1, self.size)}
        self.exchange({}, lengths)
        messages = {rank: np.empty(length.view(np.int64)[0], np.uint8) for rank, length in lengths.items()}
        self.exchange({}, messages)
        return [mine, *(pickle.loads(message.data) for message in messages.values())]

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


def as_bytes(array: NDArray) -> Bytes:
    """Return a contiguous array's memory as bytes, without a copy."""
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)


def parts_of_others(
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
