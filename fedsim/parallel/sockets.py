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
ROUTES = Path("/proc/net/route")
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

    In each pair of processes, the higher rank connects to the lower one.
    """
    # All ranks get the secret of rank 0, by which they recognise connections from this job.
    token = transport.broadcast_object(secrets.token_bytes(32))
    host = socket.gethostname()
    is_single_host = _share_loopback_network(transport, host)
    with _listen_on_free_port(loopback_only=is_single_host, backlog=transport.size) as server:
        addresses = [] if is_single_host else _addresses(host)
        port = server.getsockname()[1]
        contacts = transport.gather_objects(_Contact(os.getpid(), host, port, addresses))
        contacts_of_lower_ranks = {rank: contacts[rank] for rank in peers if rank < transport.rank}
        higher_ranks = {rank for rank in peers if rank > transport.rank}
        connections = _connect_to_ranks(contacts_of_lower_ranks, hello=HELLO.pack(token, transport.rank))
        connections |= _accept_ranks(server, higher_ranks, token)
    # Some ranks may still wait for a connection, for up to `REACH` seconds. All must return together, because the
    # caller may start a timeout for messages from its peers.
    transport.barrier()
    for connection in connections.values():
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return {
        rank: Peer(connection, contacts[rank].process, contacts[rank].host) for rank, connection in connections.items()
    }


def _share_loopback_network(transport: Transport, host: str) -> bool:
    """Return whether all processes are on the same loopback network. All of them call this."""
    networks_by_rank = transport.gather_objects(_network(host))
    return len(set(networks_by_rank)) == 1


def _listen_on_free_port(loopback_only: bool, backlog: int) -> socket.socket:
    address = "127.0.0.1" if loopback_only else ""  # "" means all network interfaces
    any_free_port = 0
    return socket.create_server((address, any_free_port), backlog=backlog)


def _connect_to_ranks(contacts: dict[int, _Contact], hello: bytes) -> dict[int, socket.socket]:
    """Connect to these ranks and greet them. Return the connections to those that can be reached."""
    attempts = {rank: _call(hello, contact.host, contact.port, contact.addresses) for rank, contact in contacts.items()}
    return {rank: connection for rank, connection in attempts.items() if connection is not None}


def _network(host: str) -> bytes:
    """Return a name of this process's loopback network. Containers may share a host name, but not this network."""
    try:
        network_namespace = os.readlink("/proc/self/ns/net")  # identifies the network within one machine
        boot_id = Path(BOOT).read_bytes()  # a random number that Linux creates at boot, which identifies the machine
    except OSError:
        return host.encode()  # Without these files of Linux, only the host name is known.
    return f"{host} {network_namespace} ".encode() + boot_id


def _call(hello: bytes, host: str, port: int, addresses: list[str]) -> socket.socket | None:
    """Connect to a process and send it `hello`. Return the connection, or None if the process cannot be reached."""
    first_choice = "127.0.0.1" if host == socket.gethostname() else host
    for address in (first_choice, *addresses):
        with contextlib.suppress(OSError):
            connection = socket.create_connection((address, port), timeout=3.0)
            connection.sendall(hello)
            return connection
    return None


def _accept_ranks(server: socket.socket, missing: set[int], token: bytes) -> dict[int, socket.socket]:
    """Accept connections from the `missing` ranks for at most `REACH` seconds, and return them by rank.

    A rank identifies itself by the job's `token` and its number. It is then removed from `missing`.
    """
    connections = {}
    deadline = time.monotonic() + REACH
    while missing and time.monotonic() < deadline:
        server.settimeout(max(0.01, deadline - time.monotonic()))  # A socket's timeout must be positive to wait.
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
    # A cluster's internal network may have neither names nor a route to other networks.
    of_cards = _addresses_of_network_cards() if sys.platform == "linux" else _addresses_of_default_route()
    addresses = [*_addresses_of_name(host), *of_cards]
    distinct_addresses = dict.fromkeys(addresses)
    return [address for address in distinct_addresses if not address.startswith("127.")]


def _addresses_of_name(host: str) -> list[str]:
    """Return the IPv4 addresses of a host name. The list is empty if the name cannot be resolved."""
    with contextlib.suppress(OSError):
        return [str(socket_address[0]) for *_, socket_address in socket.getaddrinfo(host, None, socket.AF_INET)]
    return []


def _addresses_of_default_route() -> Iterator[str]:
    """Yield the address from which this host would send to other networks, on systems without `ROUTES`."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        # This address is reserved for documentation. Nothing is sent to it, only the route is looked up.
        probe.connect(("203.0.113.1", 9))
        yield probe.getsockname()[0]


def _addresses_of_network_cards() -> Iterator[str]:
    """Yield the first IPv4 address of every network card on Linux, starting with those of the default routes."""
    if sys.platform != "linux":
        return
    import fcntl

    cards = [*_cards_of_default_routes(), *(card for _, card in socket.if_nameindex())]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
        for card in dict.fromkeys(cards):
            # The card may have no address.
            with contextlib.suppress(OSError):
                answer = fcntl.ioctl(asking, SIOCGIFADDR, struct.pack("256s", card.encode()))
                yield socket.inet_ntoa(answer[20:24])  # the place of the address in `struct ifreq`


def _cards_of_default_routes() -> list[str]:
    """Return the network cards that lead to other networks, in the order in which Linux prefers them."""
    try:
        header, *lines = map(str.split, ROUTES.read_text(encoding="utf-8").splitlines())
    except OSError, ValueError:
        return []
    routes = [dict(zip(header, line, strict=False)) for line in lines]
    default_routes = [route for route in routes if route.get("Mask") == "00000000"]
    return [route["Iface"] for route in sorted(default_routes, key=lambda route: int(route["Metric"]))]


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
