"""Ends a job if one of its processes has exited, is stopped, or makes no progress. The others would wait forever.

Each launcher notices only some of these cases, so fedsim watches the job itself. Every rank has a TCP connection to
rank 0 from the start of the job to its end:

    rank 1 ---+                 every second, in both directions:
    rank 2 ---+--- rank 0       progress, whether the rank waits for others, and its current request
    rank 3 ---+

A separate thread sends these signs of life, so they continue while the rank computes. Rank 0 draws its conclusions from
what it receives, and ends the job with a message that names the rank:

- The connection closes: the process has exited, or its host has.
- No sign of life arrives within the timeout: the process is stopped.
- Signs of life arrive, but the progress stays the same and the rank does not wait for others: it is stuck.
- All ranks wait for each other, or two of them wait in different requests: an algorithm made them disagree.

The other ranks watch their connection to rank 0 in the same way.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from fedsim.parallel.machine import COMPILATION
from fedsim.parallel.sockets import exactly, meet, near
from fedsim.parallel.transport import print_last_message

if TYPE_CHECKING:
    from fedsim.parallel.transport import Transport

SIGN = struct.Struct("<cq?i")  # kind, progress, whether it waits for others, length of the text that follows
ALIVE = b"a"
FAILED = b"f"
BYE = b"b"
MOST = 4096  # bytes of a failure's text


class _Sign(NamedTuple):
    """A message between the watches of two ranks. Its text is the sender's current request, or a failure."""

    kind: bytes
    progress: int
    waits: bool
    text: str


def _receive_sign(connection: socket.socket) -> _Sign:
    """Return the next sign on a connection. Raise OSError if the connection has closed."""
    kind, progress, waits, length = SIGN.unpack(exactly(connection, SIGN.size))
    text = exactly(connection, length).decode(errors="replace") if 0 < length <= MOST else ""
    return _Sign(kind, progress, waits, text)


class Watch:
    """The part of one rank in the watch.

    Args:
        transport: transport of a job with at least two processes. All processes create their watch at the same time.
        timeout: seconds without a sign of life after which a rank counts as failed.

    Attributes:
        on_failure: function that is called with the error message before the job ends, for example to write the result.
            Rank 0 calls it. If rank 0 has failed, the other ranks do.
        playing: whether missing progress counts as a failure. This is not the case while fedsim compiles or solves,
            which may take long.
        host: host of this rank for messages, ` (NAME)`. It is empty on the host of rank 0.
    """

    def __init__(self, transport: Transport, timeout: float) -> None:
        self._transport = transport
        self._timeout = timeout
        self._host = socket.gethostname()
        self._sign_interval = min(1.0, timeout / 4)
        self._parent = os.getppid()
        self.on_failure: Callable[[str], None] = lambda message: None
        self.playing = False
        self._done = False
        self._lock = threading.Lock()
        # Number of signs of life that were sent while a kernel was compiled.
        self._compiled = 0
        self._moved: Callable[[], int] = lambda: 0
        # On rank 0: its number of calls, and the last time at which a rank was not waiting.
        self._calls = 0
        self._last_activity = time.monotonic()
        self._peers = self._connect()
        elsewhere = transport.rank > 0 and any(peer.host != self._host for peer in self._peers.values())
        self.host = f" ({self._host})" if elsewhere else ""
        self._thread = threading.Thread(target=self._watch, name="fedsim watch", daemon=True)
        self._thread.start()

    def heed(self, timeout: float) -> None:
        """Set the seconds without a sign of life after which a rank counts as failed."""
        self._timeout = timeout
        self._sign_interval = min(1.0, timeout / 4)

    def begin(self, timeout: float, on_failure: Callable[[str], None], moved: Callable[[], int]) -> None:
        """Treat missing progress as a failure from now on. `moved` returns a number that grows with the progress."""
        now = time.monotonic()
        for peer in list(self._peers.values()):
            peer.moved = now
        self.heed(timeout)
        self.on_failure = on_failure
        self._moved = moved
        self.playing = True

    def fail(self, message: str) -> None:
        """Have rank 0 end the job with this message. Return only if rank 0 cannot be reached."""
        if self._transport.rank == 0:
            self._end_job(message, None)
        if self._peers:
            self._tell(FAILED, message.encode()[:MOST])
            # Rank 0 ends this process. If rank 0 has exited, the watch of this process reports it.
            time.sleep(5.0)

    def close(self) -> None:
        """Announce the end, so that no rank counts as failed. Stop the thread before the interpreter shuts down."""
        self._done = True
        self._tell(BYE)
        for peer in list(self._peers.values()):
            with contextlib.suppress(OSError):
                peer.connection.shutdown(socket.SHUT_RD)  # wakes the thread
        self._thread.join(5.0)

    def _connect(self) -> dict[int, _Peer]:
        """Connect rank 0 with all others, and print once which of them it cannot reach."""
        rank = self._transport.rank
        size = self._transport.size
        wanted = range(1, size) if rank == 0 else [0]
        reached = meet(self._transport, wanted)
        missing = ", ".join(str(peer) for peer in wanted if peer not in reached)
        if missing and rank == 0:
            print(f"fedsim: rank {missing} cannot reach rank 0 by TCP, so fedsim cannot watch it", file=sys.stderr)
        return {peer: _Peer(peer, *end) for peer, end in reached.items()}

    def _watch(self) -> None:
        """The loop of the thread: send signs of life, read those of the peers, and judge them."""
        selector = self._selector_of_peers()
        next_sign = 0.0
        last_pass = time.monotonic()
        while self._peers and not self._done:
            if time.monotonic() >= next_sign:
                next_sign = time.monotonic() + self._sign_interval
                self._tell(ALIVE, _request_as_bytes(self._transport.request))
            self._read_arriving_signs(selector)
            now = time.monotonic()
            # This process was suspended, for example on a closed laptop, and others may have been, too.
            if now - last_pass > self._timeout / 2:
                self._restart_timeouts(now)
            last_pass = now
            self._look_for_failures()

    def _selector_of_peers(self) -> selectors.BaseSelector:
        """Return a selector that shows which peers have sent something. No read from them takes more than 2 seconds."""
        selector = selectors.DefaultSelector()
        for peer in self._peers.values():
            peer.connection.settimeout(2.0)
            selector.register(peer.connection, selectors.EVENT_READ, peer)
        return selector

    def _read_arriving_signs(self, selector: selectors.BaseSelector) -> None:
        """Wait briefly for signs and read them. Stop watching the peers that have left."""
        for key, _ in selector.select(self._sign_interval / 2):
            peer = key.data
            is_open = self._read(peer)
            if not is_open or peer.said_bye:
                selector.unregister(peer.connection)
                del self._peers[peer.rank]

    def _look_for_failures(self) -> None:
        """End the job if a peer has failed, if all ranks wait for each other, or if the launcher has exited."""
        for peer in list(self._peers.values()):
            self._judge(peer)
        if self._transport.rank == 0:
            self._end_job_if_deadlocked()
        # The processes of torchrun do not end with it.
        has_lost_torchrun = self._transport.kind == "torch" and os.getppid() != self._parent
        if has_lost_torchrun and not self._done:
            self.fail(f"the launcher of rank {self._transport.rank} has exited (killed)")

    def _restart_timeouts(self, now: float) -> None:
        """Restart all timeouts, because no rank is responsible for the time in which this process was suspended."""
        self._last_activity = now
        for peer in self._peers.values():
            peer.seen = peer.moved = now

    def _read(self, peer: _Peer) -> bool:
        """Read one sign of life and act on it. Return whether the connection is still open."""
        try:
            sign = _receive_sign(peer.connection)
        except (OSError, struct.error):
            if not self._done:
                # Give the launcher time to end the job itself.
                time.sleep(self._sign_interval / 4)
                self._end_job(f"{peer.name} has exited (it was killed, or its host is down)", peer)
            return False
        self._record_sign(peer, sign)
        is_leader = self._transport.rank == 0
        if sign.kind == FAILED:
            if not is_leader:
                os._exit(1)  # rank 0 has said why the job ends
            self._end_job(sign.text, None)
        elif sign.kind == ALIVE and sign.waits and is_leader:
            self._compare(peer, sign.text)
        return True

    def _record_sign(self, peer: _Peer, sign: _Sign) -> None:
        """Store what a peer reports, and restart the timeouts for the failures that this rules out."""
        now = time.monotonic()
        # Outside the rounds, missing progress is no failure.
        counts_as_progress = sign.progress != peer.progress or not self.playing
        if counts_as_progress or sign.waits:
            peer.moved = now  # The peer is not stuck.
        if counts_as_progress or not sign.waits:
            self._last_activity = now  # There is no deadlock.
        if sign.kind == ALIVE:
            peer.request = sign.text
        peer.progress = sign.progress
        peer.seen = now
        peer.said_bye = sign.kind == BYE

    def _compare(self, peer: _Peer, text: str) -> None:
        """End the job if a waiting rank makes another request than rank 0 under the same number."""
        number, asked = self._transport.request
        peer_number, _, peer_request = text.partition(" ")
        if asked and peer_number == str(number) and peer_request != asked:
            self._end_job(
                f"ranks disagree on the next request: rank 0 asks for {asked}, {peer.name} for {peer_request} (request"
                f" {number})",
                None,
            )

    def _judge(self, peer: _Peer) -> None:
        """End the job if a peer has been silent for too long, or has sent signs of life without any progress."""
        now = time.monotonic()
        if now - peer.seen > self._timeout:
            self._end_job(
                f"{peer.name} has not answered for {self._timeout:g} s (it is stopped, or its host is down)", peer
            )
        # The peer's own signs of life, and not the present time, must show that it has made no progress.
        elif self._transport.rank == 0 and self.playing and peer.seen - peer.moved > self._timeout:
            self._end_job(
                f"{peer.name} made no progress for {self._timeout:g} s and is not blocked in communication."
                " If its work takes that long, increase engine.timeout",
                peer,
            )

    def _end_job_if_deadlocked(self) -> None:
        """End a job in which all ranks wait for each other. This only happens if an algorithm made them disagree."""
        now = time.monotonic()
        calls = self._transport.calls
        if calls != self._calls or not self._transport.waiting or not self.playing:
            self._calls = calls
            self._last_activity = now
        if now - self._last_activity > self._timeout:
            others = [f"{p.name} in request {p.request}" for p in self._peers.values()]
            first = _request_as_bytes(self._transport.request).decode()
            self._end_job(f"all ranks wait for each other: rank 0 in request {first}, {', '.join(others)}", None)

    def _end_job(self, message: str, culprit: _Peer | None) -> None:
        """Record the failure, kill the culprit if it is on this host, and end all ranks, or else this one."""
        if self._done:
            return
        self._done = True
        full = f"fedsim: {message}"
        with contextlib.suppress(Exception):
            self.on_failure(message)
        if culprit is not None and culprit.host == self._host and culprit.near:
            with contextlib.suppress(OSError):
                # A stopped process does not react to other signals.
                os.kill(culprit.process, signal.SIGKILL)
        if self._transport.rank == 0:
            self._tell(FAILED)
            self._transport.abort(full)
        elif culprit is not None:
            print_last_message(full)
            os._exit(1)

    def _tell(self, kind: bytes, text: bytes = b"") -> None:
        """Send a sign to all peers that can still be reached."""
        with self._lock:
            transport = self._transport
            # Compiling kernels may take minutes without other progress.
            self._compiled += COMPILATION.active
            progress = transport.calls + self._compiled + self._moved()
            for peer in list(self._peers.values()):
                with contextlib.suppress(OSError):
                    peer.connection.sendall(SIGN.pack(kind, progress, transport.waiting, len(text)) + text)


class _Peer:
    """The other end of a connection, and the time of its last sign of life."""

    def __init__(self, rank: int, connection: socket.socket, process: int, host: str) -> None:
        self.rank = rank
        self.connection = connection
        self.process = process
        self.host = host
        self.near = near(connection)
        self.name = f"rank {rank}" + (f" ({host})" if host != socket.gethostname() else "")
        self.request = ""
        self.progress = -1
        self.seen = time.monotonic()
        self.moved = time.monotonic()
        self.said_bye = False


def _request_as_bytes(request: tuple[int, str]) -> bytes:
    return f"{request[0]} {request[1]}".encode()[:MOST]
