"""The replies of all clients, from which an interrupted run continues.

The server part of an app cannot be saved while it runs. A resumed run starts it again, and answers its messages from
this file instead of calling the clients.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from fedsim.errors import InputError
from fedsim.files import REPLIES, unwritable
from fedsim.flower.client_calls import Reply

HEAD_SIZE_BYTES = 8  # bytes of the length before each entry's head


class _Entry(NamedTuple):
    """The replies to one exchange, with the hash of the server's messages up to it."""

    request_hash: str
    replies: list[Reply]


class ReplyLog:
    """Replies by the messages that caused them, in the order of the run.

    Args:
        folder: the folder of the run.
        app_fingerprint: fingerprint of the app's code.
        is_resumed: whether to keep the replies of an interrupted run.

    Raises:
        InputError: the code of the app has changed since the run started.
    """

    def __init__(self, folder: Path, app_fingerprint: str, is_resumed: bool) -> None:
        """Open the log for appending. If the run is resumed, first read its complete entries."""
        self._path = folder / REPLIES
        self._n_replayed = 0
        old_log = self._path.read_bytes() if is_resumed and self._path.exists() else b""
        self._logged_entries, n_valid_bytes = _entries(old_log)
        # A log begins with a header: an entry without replies, whose hash is the fingerprint of the app's code.
        has_header = len(self._logged_entries) > 0
        if has_header:
            header = self._logged_entries.pop(0)
            self._refuse_changed_code(header.request_hash, app_fingerprint)

        self._file = self._path.open("r+b" if old_log else "wb")
        # The process may have been killed while it wrote the last entry.
        self._file.truncate(n_valid_bytes)
        self._file.seek(n_valid_bytes)
        if not has_header:
            self.append(request_hash=app_fingerprint, replies=[])

    def _refuse_changed_code(self, logged_fingerprint: str, app_fingerprint: str) -> None:
        """Raise an InputError if the app's code is not the one with which the logged run has started."""
        if logged_fingerprint != app_fingerprint:
            folder = self._path.parent
            raise InputError(
                f"{folder}: the code of the app has changed since this run started. Restore it, or start a new run"
            )

    def replay_next(self, request_hash: str) -> list[Reply] | None:
        """Consume the next entry of the log, and return its replies. Return None if no entry is left.

        Args:
            request_hash: hash of these and all earlier messages.

        Raises:
            InputError: the app sends other messages than before the interruption.
        """
        if self._n_replayed == len(self._logged_entries):
            return None
        recorded_hash, replies = self._logged_entries[self._n_replayed]
        if recorded_hash != request_hash:
            raise InputError(
                f"{self._path.parent}: the app sends other messages than before the interruption, so this run cannot "
                "continue. Start a new run. This happens if the app uses the time or random numbers without a seed"
            )
        self._n_replayed += 1
        return replies

    def append(self, request_hash: str, replies: Sequence[Reply]) -> None:
        """Write an entry with the replies of one exchange. `request_hash` covers all messages up to this exchange.

        An entry has the length of its head, the head as JSON, and then the message and the state of each reply.
        """
        head = json.dumps([request_hash, [_head_fields(reply) for reply in replies]]).encode()
        try:
            self._file.write(len(head).to_bytes(HEAD_SIZE_BYTES, "little") + head)
            for reply in replies:
                self._file.writelines([reply.message, reply.state])
            self._file.flush()
        except OSError as error:
            raise unwritable(self._path, error) from error

    def close(self, finished: bool) -> None:
        """Close the file, and remove it if the run is finished."""
        self._file.close()
        if finished:
            self._path.unlink(missing_ok=True)


def _head_fields(reply: Reply) -> list[int | str | bool]:
    """Return the fields of a reply for the head of an entry, in the order of `Reply`.

    The message and the state are replaced by their lengths. `late` and `seconds` are not logged.
    """
    lengths = len(reply.message), len(reply.state)
    return [*lengths, reply.size, reply.steps, reply.samples, reply.error, reply.is_unanswered]


def _entries(data: bytes) -> tuple[list[_Entry], int]:
    """Return the complete entries of a log, and their total length in bytes. An incomplete last entry is ignored."""
    entries = []
    n_bytes_read = 0
    while (entry_and_end := _read_entry(data, begin=n_bytes_read)) is not None:
        entry, end = entry_and_end
        entries.append(entry)
        n_bytes_read = end
    return entries, n_bytes_read


def _read_entry(data: bytes, begin: int) -> tuple[_Entry, int] | None:
    """Return the entry at the offset `begin` and the offset of its end, or None if it is incomplete.

    An entry has the size of its head in `HEAD_SIZE_BYTES` bytes, the head as JSON, and then each reply's message and
    state.
    """
    head_begin = begin + HEAD_SIZE_BYTES
    head_end = head_begin + int.from_bytes(data[begin:head_begin], "little")
    if head_end > len(data):
        return None
    request_hash, fields_by_reply = json.loads(data[head_begin:head_end])
    replies = []
    position = head_end
    for message_size, state_size, *other_fields in fields_by_reply:
        state_begin = position + message_size
        state_end = state_begin + state_size
        replies.append(Reply(data[position:state_begin], data[state_begin:state_end], *other_fields))
        position = state_end
    if position > len(data):
        return None
    return _Entry(request_hash, replies), position
