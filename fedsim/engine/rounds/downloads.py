"""Notes if sampled clients of a custom algorithm read more of the server's state than they have been sent.

A `Shared` field costs nothing by itself. If all clients take part in every round, each of them can compute it from the
answers so far. A client that has skipped rounds cannot, so it must receive the field.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from fedsim.engine.states import parts_of


class Downloads:
    """The shared vectors that one round reads before an upload, and the numbers that it sends to a client.

    Args:
        state: the state before the round.
        least: the number of parameters that a model sends. Shorter fields are left out.
        of_server: the fields that only the server uses, whenever they are read.
    """

    def __init__(self, state: Any, least: int, of_server: tuple[str, ...]) -> None:
        self._class: Any = type(state)
        # The address, the version and the size of each shared tensor of at least `least` numbers that clients may need.
        self._vectors = {}
        for name, value, is_rows in parts_of(state):
            is_vector = not is_rows and isinstance(value, torch.Tensor) and value.numel() >= least
            if is_vector and name not in of_server:
                self._vectors[name] = (value.data_ptr(), value._version, value.numel())
        self._least = least
        self._read: set[str] = set()
        self._needed: set[str] = set()
        self._received = 0

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Record the fields that are read from any state of this class. The states themselves stay as they are."""
        if not self._vectors or "__getattribute__" in vars(self._class):
            yield
            return
        plain = self._class.__getattribute__

        def recording(state: Any, name: str) -> Any:
            self._read.add(name)
            return plain(state, name)

        self._class.__getattribute__ = recording
        try:
            yield
        finally:
            del self._class.__getattribute__

    @contextmanager
    def answering(self, is_upload: bool) -> Iterator[None]:
        """Return the context of a request. Fields read before an upload count as needed by the clients.

        Fields that the server's function reads during the request do not count.
        """
        before = set(self._read)
        if is_upload:
            self._needed |= before
        yield
        self._read = before

    def receive(self, answer: Any) -> None:
        """Count the numbers in the answer to one client."""
        if isinstance(answer, torch.Tensor):
            self._received += answer.shape[1:].numel()
        elif isinstance(answer, tuple):
            for part in answer:
                self.receive(part)

    def unsent(self, state: Any) -> list[str]:
        """Return the changed fields that clients have read, if they exceed the downloads by a model or more."""
        sizes = {}
        for name in sorted(self._needed & self._vectors.keys()):
            address, version, size = self._vectors[name]
            value = getattr(state, name, None)
            # A field has changed if it is another tensor, or if torch's version counter shows a change in place.
            if isinstance(value, torch.Tensor) and (value.data_ptr(), value._version) != (address, version):
                sizes[name] = size
        if sum(sizes.values()) < self._received + self._least:
            return []
        return list(sizes)
