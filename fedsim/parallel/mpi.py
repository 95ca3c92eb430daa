"""Processes started by mpirun, mpiexec or srun, which exchange buffers over MPI."""

from __future__ import annotations

import ctypes
import sys
import time
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.parallel.launchers import mpi_advice
from fedsim.parallel.transport import Bytes, Transport, as_bytes, comes_true, parts_of_others, print_last_message

# Seconds between polls. Busy waiting would take CPU time from the peer process.
POLL_PAUSE_SECONDS = 20e-6
POLLS_WITHOUT_PAUSE = 200  # polls without a pause before the first pause
# Largest number of bytes in one call of MPI, which counts in 32 bits.
PIECE = 1 << 30
PR_SET_TIMERSLACK, SLACK = 29, 1000  # of Linux's prctl; nanoseconds


def _wake_promptly() -> None:
    """Make short pauses precise: by default, Linux adds up to 50 microseconds to each."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_TIMERSLACK, SLACK, 0, 0, 0)


def _pieces(buffer: Bytes) -> list[Bytes]:
    """Split a buffer into pieces that MPI can count. An empty buffer gives one empty piece."""
    if len(buffer) <= PIECE:
        return [buffer]
    return [buffer[begin : begin + PIECE] for begin in range(0, len(buffer), PIECE)]


class MpiTransport(Transport):
    """MPI transport on a duplicate of COMM_WORLD, so that its messages do not mix with those of the user's MPI code."""

    kind = "mpi"

    def __init__(self) -> None:
        try:
            from mpi4py import MPI
        except (ImportError, RuntimeError) as error:
            raise InputError(
                f"an MPI launcher started this process, but mpi4py cannot be loaded ({error}). {mpi_advice()}"
            ) from error
        self._mpi: Any = MPI
        self._comm = MPI.COMM_WORLD.Dup()
        self.rank = self._comm.Get_rank()
        self.size = self._comm.Get_size()
        _wake_promptly()
        # This communicator is only used to leave the job, so that no other message interferes after an error.
        self._exit_comm = self._comm.Dup()

    def start(self, sends: dict[int, Bytes], receives: dict[int, Bytes], tag: int = 0) -> Callable[[], None]:
        """Post all receives, then all sends. Only messages with the same tag match."""
        requests = [
            self._comm.Irecv(piece, peer, tag) for peer, received in receives.items() for piece in _pieces(received)
        ]
        for peer, buffer in sends.items():
            requests += [self._comm.Isend(piece, peer, tag) for piece in _pieces(buffer)]
            self.bytes_sent += buffer.nbytes
        return lambda: self._wait(requests)

    def all_gather(self, mine: Bytes) -> list[Bytes]:
        """Return the buffers of all ranks. The ranks exchange their lengths first."""
        lengths = np.zeros(self.size, np.int64)
        self._wait([self._comm.Iallgather(np.array([mine.nbytes], np.int64), lengths)])

        # The buffers of the ranks are views of one array, which MPI fills in a single call if it can.
        offsets = np.concatenate([[0], np.cumsum(lengths)])
        everything = np.empty(int(offsets[-1]), np.uint8)
        buffers = [everything[a:b] for a, b in pairwise(offsets.tolist())]
        is_too_large_for_one_call = len(everything) > PIECE  # MPI counts bytes in 32 bits.
        if is_too_large_for_one_call:
            self._gather_by_messages(mine, buffers)
        else:
            self._gather_in_one_call(mine, everything, lengths=lengths.tolist(), starts=offsets[:-1].tolist())
        return buffers

    def gather_alike(self, mine: NDArray) -> NDArray:
        if mine.nbytes * self.size > PIECE:
            return super().gather_alike(mine)
        by_rank = np.empty((self.size, *mine.shape), mine.dtype)
        own_bytes = as_bytes(mine)
        self._wait([self._comm.Iallgather(own_bytes, as_bytes(by_rank))])
        self.bytes_sent += own_bytes.nbytes * (self.size - 1)
        return by_rank

    def _gather_in_one_call(self, mine: Bytes, everything: Bytes, lengths: list[int], starts: list[int]) -> None:
        """Write the `lengths[r]` bytes of each rank r to `everything`, at the position `starts[r]`."""
        self._wait([self._comm.Iallgatherv([mine, self._mpi.BYTE], [everything, lengths, starts, self._mpi.BYTE])])
        self.bytes_sent += mine.nbytes * (self.size - 1)

    def _gather_by_messages(self, mine: Bytes, buffers: list[Bytes]) -> None:
        """Fill each rank's buffer by separate messages. `exchange` splits long ones, and counts the sent bytes."""
        others = [rank for rank in range(self.size) if rank != self.rank]
        self.exchange(dict.fromkeys(others, mine), {rank: buffers[rank] for rank in others})
        buffers[self.rank][:] = mine

    def all_to_all(self, sends: Bytes, lengths: list[int], expected: list[int]) -> Bytes:
        """Send the next `lengths[r]` bytes to each rank r. Return the `expected[r]` bytes from each, in rank order.

        Each part is a separate message, because MPI's own all-to-all has 32-bit counts, which large parts would
        overflow.
        """
        arrived = np.empty(sum(expected), np.uint8)
        # The tag keeps these apart from ordinary messages, which use 0.
        self.start(*parts_of_others(sends, lengths, arrived, expected, self.rank), tag=1)()
        return arrived

    all_to_some = all_to_all

    def broadcast(self, buffer: Bytes | None) -> Bytes:
        """Return rank 0's buffer on every rank. The other ranks pass None, and first receive its length."""
        length = np.array([0 if buffer is None else buffer.nbytes], np.int64)
        self._wait([self._comm.Ibcast(length)])
        if self.rank == 0 and buffer is not None:
            data = buffer
        else:
            data = np.empty(int(length[0]), np.uint8)
        for piece in _pieces(data):
            self._wait([self._comm.Ibcast([piece, self._mpi.BYTE])])
        if self.rank == 0:
            self.bytes_sent += data.nbytes * (self.size - 1)
        return data

    def abort(self, message: str) -> None:
        """Print the message once, and end all processes of the job."""
        print_last_message(message)
        self._comm.Abort(1)

    def leaves_with_all(self, seconds: float) -> bool:
        """Wait for the others for a limited time, because they may not have found the same error."""
        return comes_true(self._exit_comm.Ibarrier().Test, seconds)

    def close(self) -> None:
        """Wait for all processes and free the communicator."""
        self._wait([self._comm.Ibarrier()])
        self._comm.Free()

    def _wait(self, requests: list[Any]) -> None:
        """Wait without blocking the core: poll several times in a row, then pause between polls."""
        polls = 0
        self.waiting = True
        while not self._mpi.Request.Testall(requests):
            polls += 1
            if polls > POLLS_WITHOUT_PAUSE:
                time.sleep(POLL_PAUSE_SECONDS)
        self.calls = self.calls + 1
        self.waiting = False
