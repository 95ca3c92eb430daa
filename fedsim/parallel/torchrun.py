"""Processes started by torchrun: buffers use torch.distributed (gloo), and rows on accelerators use NCCL."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.parallel.transport import Bytes, Links, Tensors, Transport, as_bytes, comes_true, print_last_message

# After a lost connection, the watch has this number of seconds to name the failed process. Then gloo's error is shown.
PATIENCE = 5.0
# gloo and NCCL have separate timeouts. They are long, because the job's watch reports processes that wait too long.
ENDLESS_TIMEOUT = timedelta(days=365)


def has_process_group() -> bool:
    """Return whether this process belongs to a process group, which the user's script may have created."""
    import torch.distributed as dist

    return dist.is_available() and dist.is_initialized()


def _to_send(buffer: Bytes) -> torch.Tensor:
    """Return the buffer as a tensor. torch warns of read-only buffers, although a sent buffer is never modified."""
    return torch.from_numpy(buffer if buffer.flags.writeable else buffer.copy())


class TorchTransport(Transport):
    """A process group of torch.distributed on gloo.

    Args:
        timeout: seconds until all processes must be connected.
    """

    kind = "torch"

    def __init__(self, timeout: float) -> None:
        import torch.distributed as dist

        self._dist: Any = dist
        # By default, gloo listens on an address that other hosts can reach. A single host only needs the loopback "lo".
        is_single_host = os.environ.get("LOCAL_WORLD_SIZE", "") == os.environ.get("WORLD_SIZE")
        if sys.platform == "linux" and is_single_host:
            os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        if not dist.is_initialized():
            dist.init_process_group("gloo", timeout=timedelta(seconds=timeout))
        self._group = dist.new_group(backend="gloo", timeout=ENDLESS_TIMEOUT)
        # The barrier at the exit has its own group, because other ranks may still be in a collective of the first.
        self._exit_group = dist.new_group(backend="gloo", timeout=ENDLESS_TIMEOUT)
        self.rank = dist.get_rank()
        self.size = dist.get_world_size()
        self._links: GroupLinks | None = None

    @contextmanager
    def _waiting_for_others(self) -> Iterator[None]:
        """Mark this process as waiting for others, and count the completed communication in `calls`.

        The heartbeat monitor reads both to detect deadlocks. After a lost connection, the process pauses and stays
        marked as waiting, so that the monitor has time to name the process that has failed.
        """
        self.waiting = True
        try:
            yield
        except RuntimeError:
            time.sleep(PATIENCE)
            raise
        self.calls = self.calls + 1
        self.waiting = False

    def start(self, sends: dict[int, Bytes], receives: dict[int, Bytes]) -> Callable[[], None]:
        """Post all receives, then all sends."""
        works = [
            self._dist.irecv(torch.from_numpy(buffer), src=peer, group=self._group) for peer, buffer in receives.items()
        ]
        for peer, buffer in sends.items():
            works.append(self._dist.isend(_to_send(buffer), dst=peer, group=self._group))
            self.bytes_sent += buffer.nbytes

        def wait() -> None:
            with self._waiting_for_others():
                for work in works:
                    work.wait()

        return wait

    def all_gather(self, mine: Bytes) -> list[Bytes]:
        """Exchange lengths, then buffers padded to the longest."""
        lengths = [torch.zeros(1, dtype=torch.int64) for _ in range(self.size)]
        with self._waiting_for_others():
            self._dist.all_gather(lengths, torch.tensor([mine.nbytes]), group=self._group)
        longest = max(int(length) for length in lengths)
        padded = torch.zeros(longest, dtype=torch.uint8)
        padded[: mine.nbytes] = _to_send(np.ascontiguousarray(mine))
        parts = [torch.empty(longest, dtype=torch.uint8) for _ in range(self.size)]
        with self._waiting_for_others():
            self._dist.all_gather(parts, padded, group=self._group)
        self.bytes_sent += longest * (self.size - 1)
        return [part[: int(length)].numpy() for part, length in zip(parts, lengths, strict=True)]

    def gather_alike(self, mine: NDArray) -> NDArray:
        by_rank = np.empty((self.size, *mine.shape), mine.dtype)
        parts = [torch.from_numpy(part) for part in as_bytes(by_rank).reshape(self.size, mine.nbytes)]
        with self._waiting_for_others():
            self._dist.all_gather(parts, _to_send(as_bytes(mine)), group=self._group)
        self.bytes_sent += mine.nbytes * (self.size - 1)
        return by_rank

    def all_to_all(self, sends: Bytes, lengths: list[int], expected: list[int]) -> Bytes:
        """Send the next `lengths[r]` bytes to each rank r. Return the `expected[r]` bytes from each, in rank order."""
        arrived = torch.empty(sum(expected), dtype=torch.uint8)
        with self._waiting_for_others():
            self._dist.all_to_all_single(arrived, _to_send(sends), expected, lengths, group=self._group)
        self.bytes_sent += sum(lengths) - lengths[self.rank]
        return arrived.numpy()

    def broadcast(self, buffer: Bytes | None) -> Bytes:
        """Send the length, then the buffer."""
        length = torch.tensor([0 if buffer is None else buffer.nbytes])
        with self._waiting_for_others():
            self._dist.broadcast(length, src=0, group=self._group)
        is_sender = self.rank == 0 and buffer is not None
        if is_sender:
            data = torch.from_numpy(np.array(buffer))
        else:
            data = torch.empty(int(length), dtype=torch.uint8)
        with self._waiting_for_others():
            self._dist.broadcast(data, src=0, group=self._group)
        if self.rank == 0:
            self.bytes_sent += data.nbytes * (self.size - 1)
        return data.numpy()

    def links(self, device: str, alone: bool) -> Links | None:
        """Return an object that sends tensors directly between GPUs by NCCL, or None if that is impossible.

        It needs a CUDA device, and `alone`: no two processes share a GPU. All runs of a job use the same object.
        """
        if not (alone and device.startswith("cuda")):
            return None
        if self._links is None:
            group = self._dist.new_group(backend="nccl", timeout=ENDLESS_TIMEOUT)
            self._links = GroupLinks(self, self._dist, group, device)
        return self._links

    def meet(self) -> None:
        """Wait for all processes before a collective of NCCL.

        Without this barrier, a process would wait for the others later, when it reads NCCL's result. That wait is not
        marked as one, so the job's watch would report the process as stuck.
        """
        with self._waiting_for_others():
            self._dist.barrier(group=self._group)

    def abort(self, message: str) -> None:
        """Print the message and end this process at once: torchrun then ends the others."""
        print_last_message(message)
        os._exit(1)

    def leaves_with_all(self, seconds: float) -> bool:
        """Return whether all processes call this within `seconds`. If one exits with an error, torchrun ends all."""
        barrier = self._dist.barrier(group=self._exit_group, async_op=True)
        return comes_true(barrier.is_completed, seconds)

    def close(self) -> None:
        """Wait for all processes and end the group."""
        self.meet()
        self._dist.destroy_process_group()


class GroupLinks:
    """Transfers rows between the devices of a process group by NCCL, without copies in host memory.

    Args:
        transport: counts the transferred bytes.
        dist: the module torch.distributed.
        group: the group of all processes.
        device: device of this process.
    """

    def __init__(self, transport: TorchTransport, dist: Any, group: Any, device: str) -> None:
        self._transport = transport
        self._dist = dist
        self._group = group
        # Messages between two processes need a connected group. The first collective operation connects it.
        transport.meet()
        dist.all_reduce(torch.zeros(1).to(device), group=group)

    def start(self, sends: Tensors, receives: Tensors) -> Callable[[], None]:
        """Post all receives and sends at once; see `Links`."""
        ops = [self._dist.P2POp(self._dist.irecv, t, peer, self._group) for peer, t in receives.items()]
        for peer, tensor in sends.items():
            ops.append(self._dist.P2POp(self._dist.isend, tensor.contiguous(), peer, self._group))
            self._transport.bytes_sent += tensor.nbytes
        works = self._dist.batch_isend_irecv(ops) if ops else []

        def wait() -> None:
            for work in works:
                work.wait()

        return wait

    def all_reduce(self, mine: torch.Tensor) -> torch.Tensor:
        """Overwrite a contiguous tensor with the sum; see `Links`."""
        size = self._transport.size
        self._transport.meet()
        self._dist.all_reduce(mine, group=self._group)
        # This is what a rank sends in a ring all-reduce.
        self._transport.bytes_sent += 2 * (size - 1) * mine.nbytes // size
        return mine

    def all_to_all(self, rows: torch.Tensor, lengths: list[int], expected: list[int]) -> torch.Tensor:
        """Send and receive all parts in one collective (`all_to_all_single`); see `Links`."""
        arrived = rows.new_empty(sum(expected), *rows.shape[1:])
        self._transport.meet()
        self._dist.all_to_all_single(arrived, rows.contiguous(), expected, lengths, group=self._group)
        n_rows_to_others = sum(lengths) - lengths[self._transport.rank]
        row_bytes = rows.new_empty(1, *rows.shape[1:]).nbytes
        self._transport.bytes_sent += n_rows_to_others * row_bytes
        return arrived
