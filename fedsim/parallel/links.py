"""Transfer of rows between the accelerators of several processes, and assignment of accelerators to processes."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable

import numpy as np
import torch

from fedsim.errors import InputError
from fedsim.parallel.transport import Links, Tensors, Transport, as_bytes


class ThroughHost:
    """Copies rows to host memory and back. The job's transport transfers the bytes."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def start(self, sends: Tensors, receives: Tensors) -> Callable[[], None]:
        """Copy and send rows. Received rows are copied to the device when the caller waits for them."""
        buffers = {peer: np.empty(t.nbytes, np.uint8) for peer, t in receives.items()}
        wait = self._transport.start({peer: as_bytes(_as_host_array(t)) for peer, t in sends.items()}, buffers)

        def finish() -> None:
            wait()
            for peer, tensor in receives.items():
                tensor.copy_(_bytes_as_rows_like(tensor, buffers[peer]))

        return finish

    def all_reduce(self, mine: torch.Tensor) -> None:
        return None

    def all_to_all(self, rows: torch.Tensor, lengths: list[int], expected: list[int]) -> torch.Tensor:
        """Send the next `lengths[r]` rows to each rank r. Return the `expected[r]` rows from each, in rank order."""
        row_bytes = rows.shape[1:].numel() * rows.element_size()
        bytes_to_send = [n_rows * row_bytes for n_rows in lengths]
        bytes_to_receive = [n_rows * row_bytes for n_rows in expected]
        received = self._transport.all_to_all(as_bytes(_as_host_array(rows)), bytes_to_send, bytes_to_receive)
        return _bytes_as_rows_like(rows, received).to(rows.device)


def own_device(devices: int, transport: Transport, name: Callable[[int], str]) -> tuple[int, bool]:
    """Return the number of this process's device, and whether every process of the job has a separate device.

    Processes of a host use its devices in turn.

    Args:
        devices: the number of devices that this process sees.
        name: function that returns a name for device number i, unique on this host.
    """
    host = socket.gethostname()
    hosts_of_lower_ranks = transport.gather_objects(host)[: transport.rank]
    rank_within_host = hosts_of_lower_ranks.count(host)
    device_number = rank_within_host % devices
    devices_by_rank = transport.gather_objects((_host_of_nccl(), name(device_number)))
    are_distinct = len(set(devices_by_rank)) == len(devices_by_rank)
    return device_number, are_distinct


def links_between(device: torch.device, transport: Transport) -> Links | None:
    """Return an object that transfers tensors between the processes' devices, or None for the CPU.

    All processes call this. If the transport cannot link the devices directly, tensors are copied through host memory.

    Raises:
        InputError: the processes have different types of devices, which send different messages.
    """
    # Processes may number the same GPU differently, so its UUID identifies it if torch provides one.
    identity = device
    if device.type == "cuda":
        identity = getattr(torch.cuda.get_device_properties(device), "uuid", device)
    types, devices = zip(*transport.gather_objects((device.type, (_host_of_nccl(), str(identity)))), strict=True)
    if len(set(types)) > 1:
        listed = " and ".join(f"{kind} on rank {types.index(kind)}" for kind in dict.fromkeys(types))
        raise InputError(f"model: got the devices {listed}. Use the same type of device on all ranks")
    if device.type == "cpu":
        return None
    are_distinct = len(set(devices)) == len(devices)
    return transport.links(str(device), are_distinct) or ThroughHost(transport)


def _host_of_nccl() -> tuple[str, str | None]:
    """Return this process's host as NCCL sees it. Processes with different `NCCL_HOSTID` may share a GPU."""
    return socket.gethostname(), os.environ.get("NCCL_HOSTID")


def _as_host_array(tensor: torch.Tensor) -> np.ndarray:
    return np.ascontiguousarray(tensor.detach().cpu().numpy())


def _bytes_as_rows_like(template: torch.Tensor, raw: np.ndarray) -> torch.Tensor:
    """Return bytes as rows with the type and row shape of `template`. The number of bytes sets the number of rows."""
    if not len(raw):
        return template[:0].cpu()
    return torch.frombuffer(raw, dtype=template.dtype).reshape(-1, *template.shape[1:])
