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
        model_size: the number of parameters that a model sends. Shorter fields are left out.
        server_only_fields: the fields that only the server uses, whenever they are read.
    """

    def __init__(self, state: Any, model_size: int, server_only_fields: tuple[str, ...]) -> None:
        self._state_class: Any = type(state)
        # The address, the version and the size of each shared tensor that has at least the size of a model.
        self._shared_vectors = {}
        for name, value, is_rows in parts_of(state):
            is_vector = not is_rows and isinstance(value, torch.Tensor) and value.numel() >= model_size
            if is_vector and name not in server_only_fields:
                self._shared_vectors[name] = (value.data_ptr(), value._version, value.numel())
        self._model_size = model_size
        self._fields_read: set[str] = set()
        self._fields_needed_by_clients: set[str] = set()
        self._n_numbers_received = 0

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Record which fields are read from any object of the state's class, by patching its `__getattribute__`.

        The states themselves stay as they are. Nothing is recorded if no shared field is as large as a model, or if the
        class defines its own `__getattribute__`, which the patch would destroy.
        """
        if not self._shared_vectors or "__getattribute__" in vars(self._state_class):
            yield
            return
        plain = self._state_class.__getattribute__

        def recording(state: Any, name: str) -> Any:
            self._fields_read.add(name)
            return plain(state, name)

        self._state_class.__getattribute__ = recording
        try:
            yield
        finally:
            del self._state_class.__getattribute__

    @contextmanager
    def answering(self, is_upload: bool) -> Iterator[None]:
        """Wrap the answer to a request, and track which fields of the state the clients need.

        What the algorithm reads before an upload may enter the clients' messages, so the clients must have downloaded
        it. What the server's function reads during the request stays on the server, and is forgotten.
        """
        read_before_request = set(self._fields_read)
        if is_upload:
            self._fields_needed_by_clients |= read_before_request
        yield
        self._fields_read = read_before_request

    def receive(self, answer: Any) -> None:
        """Count the numbers in the answer to one client."""
        if isinstance(answer, torch.Tensor):
            self._n_numbers_received += answer.shape[1:].numel()
        elif isinstance(answer, tuple):
            for part in answer:
                self.receive(part)

    def unsent(self, state: Any) -> list[str]:
        """Return the names of shared fields that clients have used in this round, but apparently have not received.

        Only fields that the round has changed count. They are reported if their total size exceeds the numbers that a
        client has received by at least the size of one model.
        """
        sizes = {}
        for name in sorted(self._fields_needed_by_clients & self._shared_vectors.keys()):
            address, version, size = self._shared_vectors[name]
            value = getattr(state, name, None)
            # A field has changed if it is another tensor, or if torch's version counter shows a change in place.
            if isinstance(value, torch.Tensor) and (value.data_ptr(), value._version) != (address, version):
                sizes[name] = size
        if sum(sizes.values()) < self._n_numbers_received + self._model_size:
            return []
        return list(sizes)
