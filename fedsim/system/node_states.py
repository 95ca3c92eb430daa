"""The Python state of every node's model, and its encoding for other ranks and for checkpoints, without pickle."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.errors import few
from fedsim.system.attributes import HOOKS, Attributes, State, name_of
from fedsim.system.encoding import decoded, encoded
from fedsim.system.shared_state import SharedState

Bytes = NDArray[np.uint8]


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
        self.viewer: int | None = None  # the node whose model is being evaluated, or None for a common model
        self.version = 0  # It grows whenever a state changes.
        # `clear` creates the remaining attributes, including the dictionary of the states.
        self.clear()

    def clear(self) -> None:
        """Forget all changes, for a new run. A node without a stored state has the model's initial attributes."""
        self._states: dict[int, State] = {}
        self._accepted: dict[int, State] = {}  # earlier states of the nodes that have changed since `accept`
        self._unshared: set[int] = set()  # nodes whose new states the other ranks have not received yet
        self._lowest: int | None = None  # the lowest node that has a state, cached by `of`
        # These ordered sets name attributes in the notes for the user.
        self._changed_names: dict[str, None] = {}  # attributes that some node has changed
        self._unsent_names: dict[str, None] = {}  # attributes that checkpoints and other ranks do not get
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
        # An empty state means the initial attributes. It only matters if it replaces a stored state.
        if state or node in self._states:
            # Remember the state before the node's first step since `accept`, to which `undo` returns.
            self._accepted.setdefault(node, self.of(node))
            self._unshared.add(node)  # The other ranks need the new state.
            self._set(node, state)

    def _set(self, node: int, state: State) -> None:
        """Replace the state of a node, and remember which attributes it changes, so that `notes` can tell the user.

        The keys of a state are pairs `(path of the owner, name of the attribute)`.
        """
        if state:
            self._states[node] = state
        else:
            self._states.pop(node, None)
        for key, value in state.items():
            path, _ = key
            # Libraries install hooks and store settings as text, which would only clutter the message.
            if not path.endswith(HOOKS) and not isinstance(value, str):
                self._changed_names[name_of(key)] = None
        self._lowest = None  # The cached lowest node with a state may be outdated.
        self.version += 1

    def accept(self) -> None:
        """Make the current states those to which `undo` returns."""
        self._accepted = {}

    def undo(self) -> None:
        """Forget the steps since `accept`."""
        for node, state in self._accepted.items():
            self._unshared.add(node)  # The other ranks need the restored state, too.
            self._set(node, state)
        # The restored states are the starting point for the next `undo`.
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
        """Set the attributes of `model` to those of a node, or of the common model if `node` is None.

        `model` must be a copy of the initial model.
        """
        target = Attributes({"model": model})
        model_state = {(path, name): value for (path, name), value in self.of(node).items() if path.startswith("model")}

        # The values may refer to parts of the trained model. They are encoded with paths in place of these parts, and
        # then decoded with the parts that the target has at the same paths.
        path_by_id = {id(value): path for path, value in self.attributes.objects.items()}
        encoded_entries = self._entries(model_state, path_by_id)
        target.put({(path, name): decoded(value, target.objects) for path, name, value in encoded_entries})

    def saved(self) -> Bytes | None:
        """Return all states for a checkpoint, or None if there are none."""
        return self._encoded(self._states) if self._states else None

    def load(self, message: Bytes) -> None:
        """Set the states of the nodes in an encoded message, which comes from a checkpoint or from another rank.

        An entry has the path of an object in the model, the name of its attribute, and the encoded value. The message
        also names the attributes that its sender could not encode.
        """
        objects_by_path = self.attributes.objects
        nodes, unencoded_names = json.loads(message.tobytes())
        self._unsent_names |= dict.fromkeys(unencoded_names)
        for node, entries in nodes:
            self._set(node, {(path, name): decoded(value, objects_by_path) for path, name, value in entries})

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
        # A library may install hooks in its first pass, and set an attribute to remember that it has done so. New hooks
        # cannot be encoded, and a receiver that got only that attribute would never install them. So if hooks have
        # changed, all other entries are left out. Lost hooks are not reported, since the library installs them again.
        has_hooks = any(path.endswith(HOOKS) for path, _ in state)
        entries = []
        for key, value in state.items():
            path, name = key
            is_hook = path.endswith(HOOKS)
            if has_hooks and not is_hook:
                self._unsent_names[name_of(key)] = None
                continue
            try:
                entries.append([path, name, encoded(value, paths)])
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
