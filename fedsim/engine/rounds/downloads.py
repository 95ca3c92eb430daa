"""Notes if sampled clients of a custom algorithm read more of the server's state than they have been sent.

A `Shared` field costs nothing by itself. If all clients take part in every round, each of them can compute it from the
answers so far. A client that has skipped rounds cannot, so it must receive the field.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from fedsim.engine.states import parts_of


class _Fingerprint(NamedTuple):
    """The memory address of a tensor, and torch's count of its changes in place. Any update changes one of them."""

    address: int
    version: int

    @classmethod
    def of(cls, tensor: torch.Tensor) -> _Fingerprint:
        return cls(tensor.data_ptr(), tensor._version)


class Downloads:
    """The shared vectors that one round reads before an upload, and the numbers that it sends to a client.

    Args:
        state: the state before the round.
        model_size: the number of parameters that a model sends. Shorter fields are left out.
        server_only_fields: the fields that only the server uses, whenever they are read.
    """

    def __init__(self, state: Any, model_size: int, server_only_fields: tuple[str, ...]) -> None:
        """Remember the state's large shared tensors before a round, to detect later which of them have changed."""
        self._state_class: Any = type(state)
        self._fingerprint_by_field: dict[str, _Fingerprint] = {}
        self._sizes: dict[str, int] = {}
        for name, value, has_row_per_node in parts_of(state):
            is_shared_tensor = not has_row_per_node and isinstance(value, torch.Tensor)
            if is_shared_tensor and value.numel() >= model_size and name not in server_only_fields:
                self._fingerprint_by_field[name] = _Fingerprint.of(value)
                self._sizes[name] = value.numel()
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
        if not self._fingerprint_by_field or "__getattribute__" in vars(self._state_class):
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

    def count_received(self, answer: Any) -> None:
        """Count the numbers that one client receives in an answer: one row of each tensor `[clients, ...]`.

        Anything but a tensor or a tuple of them, such as None for no reply, counts as 0.
        """
        if isinstance(answer, torch.Tensor):
            self._n_numbers_received += answer.shape[1:].numel()
        elif isinstance(answer, tuple):
            for part in answer:
                self.count_received(part)

    def unsent_fields(self, state: Any) -> list[str]:
        """Return the names of shared fields that clients have used in this round, but may not have received.

        A client must download each field that it uses and that the round changes (`state` is the new state). Downloads
        carry no names, so only the total sizes can be compared. The result is therefore all these fields, or none.
        """
        # Only shared fields that are at least as large as a model are tracked, and have a fingerprint.
        tracked_fields = self._fingerprint_by_field.keys()
        used_fields = sorted(self._fields_needed_by_clients & tracked_fields)
        fields_to_download = [name for name in used_fields if self._has_changed(state, name)]
        n_numbers_needed = sum(self._sizes[name] for name in fields_to_download)
        n_numbers_missing = n_numbers_needed - self._n_numbers_received
        may_lack_whole_field = n_numbers_missing >= self._model_size  # No tracked field is smaller than that.
        return fields_to_download if may_lack_whole_field else []

    def _has_changed(self, new_state: Any, name: str) -> bool:
        """Return whether the round has replaced a large shared field by another tensor, or has changed it in place."""
        value = getattr(new_state, name, None)
        return isinstance(value, torch.Tensor) and _Fingerprint.of(value) != self._fingerprint_by_field[name]
