"""Non-blocking TCP connections between the ranks of a live run, for gossip and for mailboxes."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from fedsim.errors import RunError, Unavailable
from fedsim.parallel.sockets import is_within_host, meet

if TYPE_CHECKING:
    from fedsim.parallel.transport import Transport

# Bytes of a connection's buffer within a host, so that it fits into a cache. Linux would use far larger buffers.
BUFFER = 1 << 19
_MOST_BUFFERS = 1024  # The system accepts no more in one call.


def refuse_windows(n_ranks: int) -> None:
    """Raise an error if several ranks would need `sendmsg` and `poll`, which Windows lacks."""
    if n_ranks > 1 and sys.platform == "win32":
        raise Unavailable(
            "schedule.kind: on Windows, a live run cannot have several processes. Use one process, WSL, or a simulated"
            " cluster"
        )


def connect(transport: Transport, peers: list[int]) -> dict[int, socket.socket]:
    """Return a connection to each of these ranks. All ranks call this."""
    connections = {peer: end.connection for peer, end in meet(transport, peers).items()}
    if missing := [peer for peer in peers if peer not in connections]:
        raise RunError(
            f"rank {transport.rank} and rank {missing[0]} cannot reach each other by TCP, which a live run needs."
            " Open the ports between their hosts"
        )
    for connection in connections.values():
        if is_within_host(connection):
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER)
        connection.setblocking(False)
    return connections


def send_part(connection: socket.socket, unsent: list[memoryview], rank: int) -> int:
    """Send as much as the connection to `rank` accepts now, remove it from `unsent`, and return its bytes."""
    try:
        n_sent = rest = connection.sendmsg(unsent[:_MOST_BUFFERS])
    except BlockingIOError:
        return 0
    except OSError as error:
        raise _unreachable(rank, error) from error
    while unsent and rest >= len(unsent[0]):
        rest -= len(unsent.pop(0))
    if rest:
        unsent[0] = unsent[0][rest:]
    return n_sent


def receive_part(read_into: Callable[[memoryview], int | None], buffer: memoryview, rank: int) -> int:
    """Read the bytes that have arrived from `rank` into the start of a buffer, and return their number."""
    try:
        n_received = read_into(buffer)
    except OSError as error:
        raise _unreachable(rank, error) from error
    if n_received == 0:
        raise RunError(f"rank {rank} exited during a run in real time")
    return n_received or 0


def _unreachable(rank: int, error: OSError) -> RunError:
    return RunError(f"rank {rank} cannot be reached any more: {error}")
