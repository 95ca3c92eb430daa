"""Transport of a job with a single process."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection

from fedsim.parallel.transport import PLAIN, Bytes, Transport


class LocalTransport(Transport):
    """The transport of a single process, which has no peers."""

    kind = "local"
    rank = 0
    size = 1

    def start(self, sends: dict[int, Bytes], receives: dict[int, Bytes], channel: int = PLAIN) -> Callable[[], None]:
        """Do nothing; there are no peers."""
        return lambda: None

    def start_any(
        self, sends: dict[int, Bytes], sources: Collection[int], channel: int = PLAIN
    ) -> Callable[[], dict[int, Bytes]]:
        return dict

    def all_gather(self, mine: Bytes) -> list[Bytes]:
        return [mine]

    def all_to_all(self, sends: Bytes, lengths: list[int], expected: list[int]) -> Bytes:
        return sends

    def broadcast(self, buffer: Bytes | None) -> Bytes:
        assert buffer is not None
        return buffer

    def abort(self, message: str) -> None:
        """Print the message and exit."""
        sys.exit(message)

    def leaves_with_all(self, seconds: float) -> bool:
        """Return at once, because there are no other processes."""
        return True

    def close(self) -> None:
        """Do nothing."""
