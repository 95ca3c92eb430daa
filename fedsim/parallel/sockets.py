"""TCP connections between the processes of a job. The launcher distributes their addresses and a secret token."""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import struct
import sys
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from fedsim.parallel.transport import Transport

HELLO = struct.Struct("<32si")  # token, rank
# Request of Linux for the IPv4 address of a network card.
SIOCGIFADDR = 0x8915
BOOT = "/proc/sys/kernel/random/boot_id"  # differs between machines
REACH = 10.0  # seconds until all connections must be open


class Peer(NamedTuple):
    """The other end of a connection, the number of its process, and the name of its host."""

    connection: socket.socket
    process: int
    host: str


class _Contact(NamedTuple):
    """The number of a process, and where it listens."""

    process: int
    host: str
    port: int
    addresses: list[str]


def meet(transport: Transport, peers: Collection[int]) -> dict[int, Peer]:
    """Return connections to those of `peers` that can be reached, by rank. All processes of the job call this.

    Every process listens, and in each pair the higher rank connects to the lower one. If all of them are on one host,
    they listen on the loopback address only.
    """
    token = transport.broadcast_object(secrets.token_bytes(32))
    host = socket.gethostname()
    is_local = len(set(transport.gather_objects(_network(host)))) == 1
    with socket.create_server(("127.0.0.1" if is_local else "", 0), backlog=transport.size) as server:
        addresses = [] if is_local else _addresses(host)
        contacts = transport.gather_objects(_Contact(os.getpid(), host, server.getsockname()[1], addresses))
        lower_ranks = {rank: contacts[rank] for rank in peers if rank < transport.rank}
        connections = _call_all(lower_ranks, hello=HELLO.pack(token, transport.rank))
        connections |= _accept_ranks(server, {rank for rank in peers if rank > transport.rank}, token)
    # No process continues, and becomes silent, while another one still listens.
    transport.barrier()
    for connection in connections.values():
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return {rank: Peer(end, contacts[rank].process, contacts[rank].host) for rank, end in connections.items()}


def _call_all(contacts: dict[int, _Contact], hello: bytes) -> dict[int, socket.socket]:
    """Connect to these ranks and greet them. Return the connections to those that can be reached."""
    attempts = {rank: _call(hello, contact.host, contact.port, contact.addresses) for rank, contact in contacts.items()}
    return {rank: connection for rank, connection in attempts.items() if connection is not None}


def _network(host: str) -> bytes:
    """Return a name of this process's loopback network. Containers may share a host name, but not this network."""
    with contextlib.suppress(OSError):
        return f"{host} {os.readlink('/proc/self/ns/net')} ".encode() + Path(BOOT).read_bytes()
    return host.encode()


def _call(hello: bytes, host: str, port: int, addresses: list[str]) -> socket.socket | None:
    """Connect to a process by the name of its host, or by one of its addresses. None: it cannot be reached."""
    for place in ("127.0.0.1" if host == socket.gethostname() else host, *addresses):
        with contextlib.suppress(OSError):
            connection = socket.create_connection((place, port), timeout=3.0)
            connection.sendall(hello)
            return connection
    return None


def _accept_ranks(server: socket.socket, missing: set[int], token: bytes) -> dict[int, socket.socket]:
    """Return connections to the ranks that connect in time."""
    connections = {}
    end = time.monotonic() + REACH
    while missing and time.monotonic() < end:
        server.settimeout(max(0.01, end - time.monotonic()))
        with contextlib.suppress(OSError):
            connection, _ = server.accept()
            connection.settimeout(2.0)
            received_token, rank = HELLO.unpack(receive_exactly(connection, HELLO.size))
            if secrets.compare_digest(received_token, token) and rank in missing:
                connections[rank] = connection
                missing.discard(rank)
            else:
                # The connection has no valid token, or does not belong to a rank of this job.
                connection.close()
    return connections


def _addresses(host: str) -> list[str]:
    """Return this host's IPv4 addresses without loopback, from its name, its routes and its network cards."""
    addresses: dict[str, None] = {}
    with contextlib.suppress(OSError):
        addresses |= dict.fromkeys(str(info[4][0]) for info in socket.getaddrinfo(host, None, socket.AF_INET))
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        # This is an address for documentation. Nothing is sent to it, only the route is looked up.
        probe.connect(("203.0.113.1", 9))
        addresses[probe.getsockname()[0]] = None
    # A cluster's internal network may have neither names nor a route to other networks.
    addresses |= dict.fromkeys(_addresses_of_network_cards())
    return [address for address in addresses if not address.startswith("127.")]


def _addresses_of_network_cards() -> Iterator[str]:
    """Yield the first IPv4 address of every network card, on Linux."""
    if sys.platform != "linux":
        return
    import fcntl

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
        for _, card in socket.if_nameindex():
            # The card may have no address.
            with contextlib.suppress(OSError):
                answer = fcntl.ioctl(asking, SIOCGIFADDR, struct.pack("256s", card.encode()))
                yield socket.inet_ntoa(answer[20:24])  # the place of the address in `struct ifreq`


def is_within_host(connection: socket.socket) -> bool:
    """Return whether both ends are on one host. Host names do not show this, because containers may share them."""
    return connection.getpeername()[0] == connection.getsockname()[0]


def receive_exactly(connection: socket.socket, size: int) -> bytes:
    """Receive exactly `size` bytes. Raise ConnectionError if the other end closes before."""
    parts = bytearray()
    while len(parts) < size:
        part = connection.recv(size - len(parts))
        if not part:
            raise ConnectionError("closed")
        parts += part
    return bytes(parts)
