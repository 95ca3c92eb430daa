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
- Signs of life arrive, but the progress stays the same and the rank does not wait for others: it is stuck. While it
  builds its inputs, it may wait for a file that another rank prepares, so it is only stuck if no rank works.
  Outside the rounds, it may also wait for a download or a server. It then only prints a warning, unless the user has
  set the timeout.
- All ranks wait for each other, or two of them wait in different requests: an algorithm made them disagree.

Rank 0 also checks its own progress, and the other ranks watch their connection to it. The connections also
carry the polls of `meetings.py`, and the reports of `departures.py`.
"""

from __future__ import annotations

import contextlib
import faulthandler
import math
import os
import selectors
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from fedsim.parallel.departures import Departures
from fedsim.parallel.meetings import Meetings
from fedsim.parallel.sockets import is_within_host, meet, receive_exactly
from fedsim.parallel.transport import print_last_message
from fedsim.system.compilation import COMPILATION

if TYPE_CHECKING:
    from fedsim.parallel.transport import Transport

# The fields of `_Heartbeat`, with the length of its text.
HEADER = struct.Struct("<cq??qi")
ALIVE = b"a"
FAILED = b"f"
DIVERGED = b"d"  # a failure because the run has diverged
RAISED = b"r"  # describes the exception that will end the job
BYE = b"b"
POLL = b"p"
LEFT = b"l"
MAX_TEXT_BYTES = 4096  # largest length of the text of a message
_STANDARD_ERROR = 2
_SECONDS_TO_BE_ENDED = 5.0  # how long a rank waits for rank 0 to end the job, after it has reported a failure
_SECONDS_FOR_RANK_0 = 1.0  # how long a rank waits for rank 0 to meet the same exception, and to close its files


class Watch:
    """The part of one rank in the watch.

    Args:
        transport: transport of a job with at least two processes. All processes create their watch at the same time.
        timeout: seconds without a sign of life after which a rank counts as failed.
        clocks_of_commands: the caller keeps a clock of each open command here. They show progress between phases.

    Attributes:
        on_failure: function that is called with the error message before the job ends, for example to write the result.
            Rank 0 calls it. If rank 0 has failed, the other ranks do.
        on_exception: function that rank 0 calls after `on_failure`, if any rank has called `describe_exception`.
        read_progress: returns a number that changes while this rank works. It is None between phases.
        is_strict: whether the user has set the timeout, so that it also ends a rank that blocks outside the rounds.
        host_suffix: host of this rank for messages, ` (NAME)`. It is empty on the host of rank 0.
        meetings: lets the ranks agree on where they meet. None if some rank cannot reach rank 0.
        departures: keeps the ranks in step after an exception. It is None in the same case.
    """

    def __init__(self, transport: Transport, timeout: float, clocks_of_commands: list[Callable[[], int]]) -> None:
        self._transport = transport
        self._clocks_of_commands = clocks_of_commands
        self.set_timeout(timeout)
        self._host_name = socket.gethostname()
        self._launcher_pid = os.getppid()
        self.on_failure: Callable[[str, bool], None] = lambda message, has_diverged: None
        self.on_exception: Callable[[str], None] = lambda description: None
        self._exception = ""
        self.read_progress: Callable[[], int] | None = None
        self.is_strict = False
        self._may_block = False
        self._blocked_since = time.monotonic()  # infinite after the warning
        self._is_finished = False
        self._lock = threading.Lock()

        self._n_phases = 0
        self._signs_of_work: tuple[int, ...] = ()
        self._progress = 0  # the number of heartbeats at which these signs had changed
        self._last_progress_at = time.monotonic()  # the last time at which this rank made progress or waited
        self._last_work_at = time.monotonic()  # the last time at which any rank made progress, and did not wait

        # Rank 0 detects deadlocks with these two.
        self._n_communications_seen = 0  # `transport.calls` at the last check
        self._last_activity = time.monotonic()  # the last time at which any rank computed or made progress

        self._peers = self._connect()
        reaches_all = transport.broadcast_object(len(self._peers) == transport.size - 1)
        self.meetings = Meetings(transport, partial(self._send_to_peers, POLL)) if reaches_all else None
        send_departure = partial(self._send_to_peers, LEFT)
        self.departures = Departures(transport.rank, transport.size, send_departure) if reaches_all else None
        # The only peer of another rank is rank 0, if it could be reached.
        is_remote = transport.rank != 0 and any(peer.host != self._host_name for peer in self._peers.values())
        self.host_suffix = f" ({self._host_name})" if is_remote else ""
        self._thread = threading.Thread(target=self._watch, name="fedsim watch", daemon=True)
        self._thread.start()

    def set_timeout(self, timeout: float) -> None:
        """Set the seconds without a sign of life after which a rank counts as failed."""
        self._timeout = timeout
        self._heartbeat_seconds = min(1.0, timeout / 4)

    @contextlib.contextmanager
    def phase(self, read_progress: Callable[[], int], may_block: bool = True) -> Iterator[None]:
        """Measure the progress of this rank by another function within the context."""
        outer = self.read_progress, self._may_block
        self.read_progress = read_progress
        self._may_block = may_block
        self._n_phases += 1
        try:
            yield
        finally:
            self.read_progress, self._may_block = outer

    def describe_exception(self, description: str) -> None:
        """Pass a text to `on_exception` of rank 0, which may be the only rank that sees the folder of the run."""
        if self._transport.rank == 0:
            self._exception = description
        else:
            time.sleep(_SECONDS_FOR_RANK_0)
            self._send_to_peers(RAISED, description.encode()[:MAX_TEXT_BYTES])

    def fail(self, message: str, has_diverged: bool = False) -> None:
        """Have rank 0 end the job with this message.

        Normally, this call does not return. If it does, the caller must end the job by other means.
        """
        if self._transport.rank == 0:
            self._end_job(message, culprit=None, has_diverged=has_diverged)  # aborts all processes
        is_connected = bool(self._peers)  # False if rank 0 could not be reached by TCP, or has left
        if is_connected:
            self._send_to_peers(DIVERGED if has_diverged else FAILED, message.encode()[:MAX_TEXT_BYTES])
            # Rank 0 ends this process. If rank 0 has exited, the watch of this process reports it.
            time.sleep(_SECONDS_TO_BE_ENDED)

    def close(self) -> None:
        """Announce the end, so that no rank counts as failed. Stop the thread before the interpreter shuts down."""
        self._is_finished = True
        self._send_to_peers(BYE)
        for peer in list(self._peers.values()):
            with contextlib.suppress(OSError):
                peer.connection.shutdown(socket.SHUT_RD)  # wakes the thread
        self._thread.join(5.0)

    def _connect(self) -> dict[int, _Peer]:
        """Connect rank 0 with all others, and print once which of them it cannot reach. Return the peers by rank."""
        is_leader = self._transport.rank == 0
        wanted_ranks = range(1, self._transport.size) if is_leader else [0]
        reached = meet(self._transport, wanted_ranks)
        missing = ", ".join(str(rank) for rank in wanted_ranks if rank not in reached)
        if missing and is_leader:
            print(
                f"fedsim: rank {missing} cannot reach rank 0 by TCP, so fedsim cannot watch it, and all ranks wait for"
                " each other about twice a second",
                file=sys.stderr,
            )
        return {
            rank: _Peer(rank, connection, process_id, host_name)
            for rank, (connection, process_id, host_name) in reached.items()
        }

    def _watch(self) -> None:
        """The loop of the thread: send heartbeats, read those of the peers, and look for failures."""
        selector = selectors.DefaultSelector()
        for peer in self._peers.values():
            peer.connection.settimeout(2.0)
            selector.register(peer.connection, selectors.EVENT_READ, peer)

        next_heartbeat_at = 0.0
        last_pass = time.monotonic()
        while self._peers and not self._is_finished:
            if time.monotonic() >= next_heartbeat_at:
                next_heartbeat_at = time.monotonic() + self._heartbeat_seconds
                self._update_progress()
                if self.meetings:
                    self.meetings.on_heartbeat(peer.n_quiet for peer in self._peers.values())
                self._send_to_peers(ALIVE, _request_as_bytes(self._transport.request))

            for key, _ in selector.select(self._heartbeat_seconds / 2):
                peer = key.data
                if not self._read_heartbeat(peer):
                    selector.unregister(peer.connection)
                    del self._peers[peer.rank]

            # A pass only takes this long if the process was suspended, for example on a closed laptop.
            now = time.monotonic()
            if now - last_pass > self._timeout / 2:
                self._restart_timeouts(now)
            last_pass = now

            for peer in list(self._peers.values()):
                self._end_job_if_unresponsive(peer)
            if self._transport.rank == 0:
                if now - self._last_progress_at > self._timeout + self._heartbeat_seconds:
                    self._end_job(self._stuck_message("rank 0"), culprit=None)
                self._end_job_if_deadlocked()
                self._end_job_if_out_of_step()
            # The processes of torchrun do not end with it.
            has_lost_torchrun = self._transport.kind == "torch" and os.getppid() != self._launcher_pid
            if has_lost_torchrun and not self._is_finished:
                self.fail(f"the launcher of rank {self._transport.rank} has exited (killed)")

    def _update_progress(self) -> None:
        """Count progress if this rank has worked since its last heartbeat, or is in a phase without a time limit."""
        read_progress = self.read_progress
        is_waiting = self._transport.waiting
        piece = self.meetings.piece if self.meetings else 0
        clocks = [read_progress] if read_progress else [*self._clocks_of_commands]
        signs = self._transport.calls, piece, self._n_phases, *(clock() for clock in clocks)
        is_unlimited = COMPILATION.active or not (clocks or is_waiting)
        has_progressed = is_unlimited or signs != self._signs_of_work
        self._signs_of_work = signs
        if has_progressed or is_waiting:
            self._blocked_since = time.monotonic()
        elif not self.is_strict and (self._may_block or read_progress is None):
            self._warn_if_blocked()
            has_progressed = True
        self._progress += has_progressed
        if has_progressed or is_waiting:
            self._last_progress_at = time.monotonic()
        if has_progressed and not is_waiting:
            self._last_work_at = time.monotonic()
        if read_progress is None:
            self._last_progress_at = max(self._last_progress_at, self._last_work_at)

    def _warn_if_blocked(self) -> None:
        """Say once where this rank is, if it has made no progress within the timeout."""
        if time.monotonic() - self._blocked_since <= self._timeout:
            return
        self._blocked_since = math.inf
        warning = (
            f"fedsim: rank {self._transport.rank}{self.host_suffix} seems stuck for {self._timeout:g} s, and the job"
            " keeps waiting. To end such jobs, set engine.timeout. The last of these threads shows its place:\n"
        )
        # The trials before a run hide `sys.stderr`.
        with contextlib.suppress(OSError):
            os.write(_STANDARD_ERROR, warning.encode())
            faulthandler.dump_traceback(_STANDARD_ERROR)

    def _restart_timeouts(self, now: float) -> None:
        """Restart all timeouts, because no rank is responsible for the time in which this process was suspended."""
        self._last_activity = self._last_progress_at = self._blocked_since = now
        for peer in self._peers.values():
            peer.last_heartbeat_at = peer.last_progress_at = now

    def _read_heartbeat(self, peer: _Peer) -> bool:
        """Read one heartbeat and act on it. Return False if the peer has left."""
        try:
            heartbeat = _receive_heartbeat(peer.connection)
        except OSError, struct.error:
            if not self._is_finished:
                # Give the launcher time to end the job itself.
                time.sleep(self._heartbeat_seconds / 4)
                self._end_job(f"{peer.name} has exited (it was killed, or its host is down)", culprit=peer)
            return False

        now = time.monotonic()
        has_progressed = heartbeat.progress != peer.progress
        # A peer is not stuck if it makes progress, or only waits for other ranks.
        if has_progressed or heartbeat.is_waiting:
            peer.last_progress_at = now
        if has_progressed and not heartbeat.is_waiting:
            self._last_work_at = now
        if heartbeat.is_between_phases:
            peer.last_progress_at = max(peer.last_progress_at, self._last_work_at)
        # There is no deadlock if the peer makes progress, or is computing.
        if has_progressed or not heartbeat.is_waiting:
            self._last_activity = now
        peer.progress = heartbeat.progress
        peer.last_heartbeat_at = now
        peer.n_quiet = heartbeat.n_quiet
        peer.is_waiting = heartbeat.is_waiting

        is_leader = self._transport.rank == 0
        if self.meetings and not is_leader:
            self.meetings.n_quiet_on_all = heartbeat.n_quiet
        if self.meetings and heartbeat.kind == POLL:
            self.meetings.receive(heartbeat.text)
        elif self.departures and heartbeat.kind == LEFT:
            self.departures.receive(peer.rank, heartbeat.text)
        elif heartbeat.kind == ALIVE:
            peer.request = heartbeat.text
            if is_leader and heartbeat.is_waiting:
                self._end_job_if_requests_differ(peer)
        elif heartbeat.kind == RAISED:
            self._exception = heartbeat.text
        elif heartbeat.kind in (FAILED, DIVERGED):
            if is_leader:
                self._end_job(heartbeat.text, culprit=None, has_diverged=heartbeat.kind == DIVERGED)
            else:
                os._exit(1)  # The peer is rank 0, which prints why the job ends.
        return heartbeat.kind != BYE

    def _end_job_if_requests_differ(self, peer: _Peer) -> None:
        """On rank 0, end the job if a waiting peer is in another communication than rank 0, since both would hang.

        All ranks must make the same requests in the same order, so requests with the same number must be equal.
        """
        own_number, own_request = self._transport.request
        peer_number, _, peer_request = peer.request.partition(" ")
        have_same_number = peer_number == str(own_number)
        if have_same_number and own_request and peer_request != own_request:
            message = (
                f"ranks disagree on the next request: rank 0 asks for {own_request}, {peer.name} for {peer_request}"
                f" (request {own_number})"
            )
            self._end_job(message, culprit=None)

    def _end_job_if_unresponsive(self, peer: _Peer) -> None:
        """End the job if a peer has been silent for too long, or has sent heartbeats without any progress."""
        silent_seconds = time.monotonic() - peer.last_heartbeat_at
        # Measure only up to the last heartbeat, because the peer may have made progress since then.
        seconds_without_progress = peer.last_heartbeat_at - peer.last_progress_at
        if silent_seconds > self._timeout:
            self._end_job(
                f"{peer.name} has not answered for {self._timeout:g} s (it is stopped, or its host is down)", peer
            )
        elif self._transport.rank == 0 and seconds_without_progress > self._timeout:
            self._end_job(self._stuck_message(peer.name), peer)

    def _stuck_message(self, rank_name: str) -> str:
        return (
            f"{rank_name} made no progress for {self._timeout:g} s and is not blocked in communication."
            " If its work takes that long, increase engine.timeout"
        )

    def _end_job_if_deadlocked(self) -> None:
        """On rank 0, end the job if no rank has been active within the timeout, so that all wait for each other.

        This only happens if an algorithm made the ranks disagree.
        """
        # Record the activity of this rank. `_read_heartbeat` records that of the others.
        now = time.monotonic()
        n_communications = self._transport.calls
        is_active = n_communications != self._n_communications_seen or not self._transport.waiting
        if is_active or self.read_progress is None:
            self._n_communications_seen = n_communications
            self._last_activity = now

        if now - self._last_activity > self._timeout:
            others = [f"{p.name} in request {p.request}" for p in self._peers.values()]
            own_request_text = _request_as_bytes(self._transport.request).decode()
            self._end_job(
                f"all ranks wait for each other: rank 0 in request {own_request_text}, {', '.join(others)}",
                culprit=None,
            )

    def _end_job_if_out_of_step(self) -> None:
        waiting_ranks = [peer.rank for peer in self._peers.values() if peer.is_waiting] + [0] * self._transport.waiting
        if self.departures and (failure := self.departures.unshared_failure(waiting_ranks)):
            self._end_job(f"{failure}. The other ranks wait for this one, so the job cannot continue", culprit=None)

    def _end_job(self, message: str, culprit: _Peer | None, has_diverged: bool = False) -> None:
        """Report a failure once, and end the job. `culprit` is the peer that has exited or hangs, if there is one."""
        if self._is_finished:
            return
        self._is_finished = True
        prefixed_message = f"fedsim: {message}"

        def record() -> None:
            with contextlib.suppress(Exception):
                self.on_failure(message, has_diverged)
                if self._exception:
                    self.on_exception(self._exception)

        # The disk on which a rank is stuck may block this record, too.
        recorder = threading.Thread(target=record, daemon=True)
        try:
            recorder.start()
            recorder.join(self._timeout / 2)
        except RuntimeError:  # An interpreter that is exiting starts no threads.
            record()
        # A stopped process only reacts to SIGKILL. Containers may share a host name, so the connection must be within
        # one host, too.
        if culprit is not None and culprit.host == self._host_name and culprit.is_on_this_host:
            with contextlib.suppress(OSError):
                os.kill(culprit.process, signal.SIGKILL)
        if self._transport.rank == 0:
            self._send_to_peers(FAILED)
            self._transport.abort(prefixed_message)
        elif culprit is not None:
            # Other ranks normally leave the end to rank 0. But here their only peer, rank 0 itself, has failed.
            print_last_message(prefixed_message)
            os._exit(1)

    def _send_to_peers(self, kind: bytes, text: bytes = b"") -> None:
        """Send a heartbeat, a failure or a goodbye to all peers that can still be reached."""
        with self._lock:
            n_quiet = 0
            if self.meetings:
                n_quiet = self.meetings.n_quiet if self._transport.rank else self.meetings.n_quiet_on_all
            flags = self._transport.waiting, self.read_progress is None
            message = HEADER.pack(kind, self._progress, *flags, n_quiet, len(text)) + text
            for peer in list(self._peers.values()):
                with contextlib.suppress(OSError):
                    peer.connection.sendall(message)


class _Peer:
    """The other end of a connection, and the time of its last sign of life."""

    def __init__(self, rank: int, connection: socket.socket, process: int, host: str) -> None:
        self.rank = rank
        self.connection = connection
        self.process = process
        self.host = host
        self.is_on_this_host = is_within_host(connection)
        self.name = f"rank {rank}" + (f" ({host})" if host != socket.gethostname() else "")
        self.request = ""  # the number and the description of its algorithm's last request
        self.progress = -1  # its last reported counter; the first report always differs from this value
        self.is_waiting = False
        self.n_quiet = 0  # see `Meetings`
        self.last_heartbeat_at = time.monotonic()
        self.last_progress_at = time.monotonic()  # the last time at which it made progress or waited for others


class _Heartbeat(NamedTuple):
    """A message between the watches of two ranks. Its text is the sender's request, a failure or a poll."""

    kind: bytes
    progress: int
    is_waiting: bool
    is_between_phases: bool
    n_quiet: int
    text: str


def _receive_heartbeat(connection: socket.socket) -> _Heartbeat:
    """Return the next heartbeat on a connection. Raise OSError if the connection has closed."""
    kind, progress, is_waiting, is_between_phases, n_quiet, length = HEADER.unpack(
        receive_exactly(connection, HEADER.size)
    )
    text = receive_exactly(connection, length).decode(errors="replace") if 0 < length <= MAX_TEXT_BYTES else ""
    return _Heartbeat(kind, progress, is_waiting, is_between_phases, n_quiet, text)


def _request_as_bytes(request: tuple[int, str]) -> bytes:
    number, description = request
    return f"{number} {description}".encode()[:MAX_TEXT_BYTES]
