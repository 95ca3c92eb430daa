"""Processes started by mpirun, mpiexec or srun, which exchange buffers over MPI."""

from __future__ import annotations

import ctypes
import sys
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.parallel.launchers import mpi_advice
from fedsim.parallel.transport import PLAIN, Bytes, Transport, as_bytes, comes_true, print_last_message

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
    """Split a buffer into pieces that MPI can count. Only the last one is shorter than `PIECE`, and may be empty."""
    if len(buffer) < PIECE:
        return [buffer]
    return [buffer[begin : begin + PIECE] for begin in range(0, len(buffer) + 1, PIECE)]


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

    def start(self, sends: dict[int, Bytes], receives: dict[int, Bytes], channel: int = PLAIN) -> Callable[[], None]:
        """Post all receives, then all sends."""
        requests = [
            self._comm.Irecv(piece, peer, channel) for peer, buffer in receives.items() for piece in _pieces(buffer)
        ]
        requests += self._send(sends, channel)
        return lambda: self._wait(requests)

    def start_any(
        self, sends: dict[int, Bytes], sources: Collection[int], channel: int = PLAIN
    ) -> Callable[[], dict[int, Bytes]]:
        """Post all sends. The function posts each receive when a probe has shown the length of its message."""
        requests = self._send(sends, channel)
        pieces: dict[int, list[Bytes]] = {peer: [] for peer in sources}
        awaited = set(sources)
        status = self._mpi.Status()

        def is_complete() -> bool:
            for peer in tuple(awaited):
                if message := self._comm.Improbe(peer, channel, status):
                    piece = np.empty(status.Get_count(), np.uint8)
                    pieces[peer].append(piece)
                    requests.append(message.Irecv(piece))
                    if len(piece) < PIECE:
                        awaited.remove(peer)
            return not awaited and self._mpi.Request.Testall(requests)

        def wait() -> dict[int, Bytes]:
            self._poll(is_complete)
            return {peer: parts[0] if len(parts) == 1 else np.concatenate(parts) for peer, parts in pieces.items()}

        return wait

    def keep_sending(self) -> None:
        """MPI only works within its calls."""
        self._exit_comm.Iprobe()

    def gather_alike(self, mine: NDArray) -> NDArray:
        if mine.nbytes * self.size > PIECE:
            return super().gather_alike(mine)
        by_rank = np.empty((self.size, *mine.shape), mine.dtype)
        own_bytes = as_bytes(mine)
        self._wait([self._comm.Iallgather(own_bytes, as_bytes(by_rank))])
        self.bytes_sent += own_bytes.nbytes * (self.size - 1)
        return by_rank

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

    def _send(self, sends: dict[int, Bytes], channel: int) -> list[Any]:
        self.bytes_sent += sum(map(len, sends.values()))
        return [self._comm.Isend(piece, peer, channel) for peer, buffer in sends.items() for piece in _pieces(buffer)]

    def _wait(self, requests: list[Any]) -> None:
        self._poll(partial(self._mpi.Request.Testall, requests))

    def _poll(self, is_complete: Callable[[], bool]) -> None:
        """Wait without blocking the core: poll several times in a row, then pause between polls."""
        polls = 0
        self.waiting = True
        while not is_complete():
            polls += 1
            if polls > POLLS_WITHOUT_PAUSE:
                time.sleep(POLL_PAUSE_SECONDS)
        self.calls = self.calls + 1
        self.waiting = False
