"""The Python state of every node's model, and its encoding for other ranks and for checkpoints, without pickle."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.errors import few
from fedsim.system.attributes import HOOKS, REMOVED, Attributes, State, name_of
from fedsim.system.shared_state import SharedState

Bytes = NDArray[np.uint8]
SEQUENCES: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset, torch.Size)}
MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}


class NodeStates:
    """The attributes of a model that each node's steps have changed. Every rank has the states of all nodes.

    Attributes:
        attributes: the attributes of the model that computes for all nodes.
        viewer: the node whose model is being evaluated, or None for a common model.
        version: a number that changes whenever a state changes.
        shared: the variables outside the model, if they are watched.
    """

    shared: SharedState | None = None

    def __init__(self, attributes: Attributes) -> None:
        self.attributes = attributes
        self.viewer: int | None = None
        self.version = 0
        self.clear()

    def clear(self) -> None:
        """Give all nodes the initial state, for a new run."""
        self._states: dict[int, State] = {}
        self._accepted: dict[int, State] = {}  # earlier states of the nodes that have changed since `accept`
        self._unshared: set[int] = set()
        self._lowest: int | None = None
        self._changed_names: dict[str, None] = {}
        self._unsent_names: dict[str, None] = {}
        self.version += 1

    def of(self, node: int | None) -> State:
        """Return the state of a node. A common model (None) has that of the lowest node that has any."""
        if node is None:
            if self._lowest is None:
                self._lowest = min(self._states, default=0)
            node = self._lowest
        return self._states.get(node, {})

    def keep(self, node: int, state: State) -> None:
        """Store the state of a node after its step."""
        if state or node in self._states:
            self._accepted.setdefault(node, self.of(node))
            self._unshared.add(node)
            self._set(node, state)

    def _set(self, node: int, state: State) -> None:
        """Replace the state of a node, and remember the names of its attributes for the note."""
        if state:
            self._states[node] = state
        else:
            self._states.pop(node, None)
        for key, value in state.items():
            path, _ = key
            # Libraries install hooks and note settings as text, which would only clutter the note.
            if not path.endswith(HOOKS) and not isinstance(value, str):
                self._changed_names[name_of(key)] = None
        self._lowest = None
        self.version += 1

    def accept(self) -> None:
        """Make the current states those to which `undo` returns."""
        self._accepted = {}

    def undo(self) -> None:
        """Forget the steps since `accept`."""
        for node, state in self._accepted.items():
            self._unshared.add(node)
            self._set(node, state)
        self.accept()

    @contextmanager
    def viewing(self, node: int | None) -> Iterator[None]:
        """Let evaluations in this context use the state of a node."""
        self.viewer = node
        try:
            yield
        finally:
            self.viewer = None

    def share(self, layout: Any) -> None:
        """Send the changed states to the other ranks of a run's `layout`, and receive theirs. All ranks call this."""
        if layout.size > 1:
            for rank, message in enumerate(layout.transport.all_gather(self._encoded(self._unshared))):
                if rank != layout.rank:
                    self.load(message)
        self._unshared = set()

    def snapshot(self) -> NodeStates:
        """Return a copy that later runs on the same problem leave alone."""
        twin = copy(self)
        twin._states = dict(self._states)
        twin._unsent_names = {}
        return twin

    def apply_to(self, model: torch.nn.Module, node: int | None) -> None:
        """Give a copy of the initial model the attributes of a node, or those of the common model."""
        attributes = Attributes({"model": model})
        of_model = {(path, name): value for (path, name), value in self.of(node).items() if path.startswith("model")}
        # Encoding replaces objects of the trained model by their paths, and decoding finds those of the copy.
        paths = {id(value): path for path, value in self.attributes.objects.items()}
        entries = self._entries(of_model, paths)
        attributes.put({(path, name): _decoded(value, attributes.objects) for path, name, value in entries})

    def saved(self) -> Bytes | None:
        """Return all states for a checkpoint, or None if there are none."""
        return self._encoded(self._states) if self._states else None

    def load(self, encoded: Bytes) -> None:
        """Set the states that `saved` or another rank has encoded."""
        objects = self.attributes.objects
        nodes, unsent = json.loads(encoded.tobytes())
        self._unsent_names |= dict.fromkeys(unsent)
        for node, entries in nodes:
            self._set(node, {(path, name): _decoded(value, objects) for path, name, value in entries})

    def _encoded(self, nodes: Iterable[int]) -> Bytes:
        """Return the states of these nodes, and the names that could not be encoded, as the bytes of JSON."""
        entries = []
        ordered = sorted(nodes)
        if ordered:
            paths = {id(value): path for path, value in self.attributes.objects.items()}
            entries = [(node, self._entries(self.of(node), paths)) for node in ordered]
        text = json.dumps([entries, list(self._unsent_names)])
        return np.frombuffer(text.encode(), np.uint8).copy()

    def _entries(self, state: State, paths: dict[int, str]) -> list[Any]:
        """Return `[path, name, encoded value]` for each entry of a state, and remember those without an encoding."""
        # Libraries install hooks in their first pass, and set a flag. Without its hooks, a model must lose the flag.
        has_hooks = any(path.endswith(HOOKS) for path, _ in state)
        entries = []
        for key, value in state.items():
            path, name = key
            is_hook = path.endswith(HOOKS)
            if has_hooks and not is_hook:
                self._unsent_names[name_of(key)] = None
                continue
            try:
                entries.append([path, name, _encoded(value, paths)])
            except TypeError:
                if not is_hook:
                    self._unsent_names[name_of(key)] = None
        return entries

    def notes(self) -> list[str]:
        """Return the run's notes on these states, and on those that the nodes share."""
        notes = self.shared.later_notes() if self.shared else []
        if self._changed_names:
            notes.append(
                f"every node has separate values of {few(self._changed_names)}, and the mean model uses those of "
                "the lowest node. To average them, use register_buffer"
            )
        if self._unsent_names:
            notes.append(
                f"checkpoints and other processes do not get {few(self._unsent_names)}. If a step needs their earlier "
                "values, store numbers, text, tensors or containers of these"
            )
        return notes


def _encoded(value: Any, paths: dict[int, str]) -> Any:
    """Return a value as JSON data. Objects that the model had at the start are given by their `paths`.

    Raises:
        TypeError: the value has no encoding.
    """
    kind = type(value)
    if value is None or kind in (bool, int, float, str):
        return value
    if value is REMOVED:
        return ["removed"]
    if id(value) in paths:
        return ["known", paths[id(value)]]
    if isinstance(value, torch.Tensor) and not value.requires_grad and value.layout == torch.strided:
        return _encoded_tensor(value)
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufcU":
        return ["array", b64encode(value.tobytes()).decode(), value.dtype.str, value.shape, kind is np.ndarray]
    return _encoded_container(value, paths)


def _encoded_tensor(tensor: torch.Tensor) -> list[Any]:
    """Return a tensor as JSON data: a tag, its bytes in base 64, its type, its shape and the kind of its device."""
    flat = tensor.cpu().contiguous().reshape(-1).clone()
    text = b64encode(flat.view(torch.uint8).numpy().data).decode()
    return ["tensor", text, str(tensor.dtype).removeprefix("torch."), tensor.shape, tensor.device.type]


def _encoded_container(value: Any, paths: dict[int, str]) -> Any:
    """Return a container as a list of its type's name and its items. A mapping alternates keys and values."""
    kind = type(value)
    if kind is SimpleNamespace:
        return ["namespace", _encoded(vars(value), paths)]
    if kind is deque:
        return ["deque", _encoded(list(value), paths), value.maxlen]
    if kind in SEQUENCES.values():
        return [kind.__name__, *(_encoded(item, paths) for item in value)]
    if kind in MAPPINGS.values():
        return [kind.__name__, *(_encoded(part, paths) for item in value.items() for part in item)]
    raise TypeError(kind.__name__)


def _tensor_of_bytes(raw: bytes, shape: list[int], dtype: torch.dtype) -> torch.Tensor:
    tensor = torch.empty(shape, dtype=dtype)
    tensor.view(-1).view(torch.uint8).copy_(torch.tensor(np.frombuffer(raw, np.uint8)))
    return tensor


def _decoded(data: Any, objects: dict[str, Any]) -> Any:
    """Return the value that `_encoded` has encoded."""
    match data:
        case ["removed"]:
            return REMOVED
        case ["known", path]:
            return objects[path]
        case ["tensor", text, dtype, shape, device]:
            return _tensor_of_bytes(b64decode(text), shape, getattr(torch, dtype)).to(device)
        case ["array", text, dtype, shape, is_array]:
            array = np.frombuffer(b64decode(text), dtype).reshape(shape).copy()
            return array if is_array else array[()]
        case ["namespace", attributes]:
            return SimpleNamespace(**_decoded(attributes, objects))
        case ["deque", items, length]:
            return deque(_decoded(items, objects), length)
        case [kind, *encoded]:
            items = [_decoded(item, objects) for item in encoded]
            if kind in SEQUENCES:
                return SEQUENCES[kind](items)
            return MAPPINGS[kind](dict(zip(items[::2], items[1::2], strict=True)))
    return data
