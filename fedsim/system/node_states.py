"""The Python state of every node's model, and its encoding for other ranks and for checkpoints, without pickle."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.errors import few
from fedsim.system.attributes import HOOKS, Attributes, State, name_of
from fedsim.system.encoding import decoded, encoded
from fedsim.system.shared_state import SharedState

Bytes = NDArray[np.uint8]


class ModelStates(NamedTuple):
    """The encoded attributes of each node's model. A part of the model appears as its path, such as `model.layer`."""

    entries_by_node: dict[int, list[Any]]

    def apply_to(self, model: torch.nn.Module, node: int | None) -> None:
        """Give a copy of the initial model the attributes of a node, or for None those of the common model."""
        if node is None:
            node = min(self.entries_by_node, default=0)
        if entries := self.entries_by_node.get(node):
            target = Attributes({"model": model})
            target.put({(path, name): decoded(value, target.objects) for path, name, value in entries})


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
        self._states_for_undo: dict[int, State] = {}  # states before the changes that `accept` has not yet made final
        self._nodes_to_send: set[int] = set()  # nodes whose new states the other ranks have not received yet
        self._first_node_with_state: int | None = None  # cached; a common model, such as the mean, uses its state
        # These ordered sets name attributes in the notes for the user.
        self._changed_names: dict[str, None] = {}  # attributes that some node has changed
        self._omitted_names: dict[str, None] = {}  # attributes that checkpoints and other ranks do not get
        self.version += 1

    def of(self, node: int | None) -> State:
        """Return the state of a node. None stands for a common model, such as the mean of all nodes.

        A common model uses the state of the lowest-numbered node that has a stored state.
        """
        if node is None:
            if self._first_node_with_state is None:
                self._first_node_with_state = min(self._states, default=0)
            node = self._first_node_with_state
        return self._states.get(node, {})

    def keep(self, node: int, state: State) -> None:
        """Store the state of a node after its step."""
        # An empty state means the initial attributes. It only matters if it replaces a stored state.
        if state or node in self._states:
            # Remember the state before the node's first step since `accept`, to which `undo` returns.
            self._states_for_undo.setdefault(node, self.of(node))
            self._nodes_to_send.add(node)
            self._replace_state(node, state)

    def _replace_state(self, node: int, state: State) -> None:
        """Replace the state of a node. An empty state stands for the initial attributes, and is not stored."""
        if state:
            self._states[node] = state
        else:
            self._states.pop(node, None)
        self._note_changes(state)
        self._first_node_with_state = None  # The cached lowest node with a state may be outdated.
        self.version += 1

    def _note_changes(self, state: State) -> None:
        """Remember the names of the attributes in a state, to tell the user after the run which ones have changed."""
        for key, value in state.items():
            owner_path, _attribute_name = key  # for example, ("model.layer", "counter")
            is_hook = owner_path.endswith(HOOKS)
            # Hooks, and settings that libraries store as text, would clutter the note for the user.
            if not is_hook and not isinstance(value, str):
                self._changed_names[name_of(key)] = None  # The dictionary serves as an ordered set.

    def accept(self) -> None:
        """Make the current states those to which `undo` returns."""
        self._states_for_undo = {}

    def undo(self) -> None:
        """Forget the steps since `accept`."""
        for node, state in self._states_for_undo.items():
            self._nodes_to_send.add(node)
            self._replace_state(node, state)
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
            messages_by_rank = layout.transport.all_gather(self._message_with(self._nodes_to_send))
            for rank, message in enumerate(messages_by_rank):
                if rank != layout.rank:
                    self.load(message)
        self._nodes_to_send = set()

    def snapshot(self) -> ModelStates:
        """Return the current attributes of the nodes' models, without a reference to the trained model."""
        encoder = copy(self)
        encoder._omitted_names = {}  # Encoding adds names, which must not reach the notes of the run.
        paths = self._paths_by_id() if self._states else {}
        entries_by_node = {}
        for node, state in self._states.items():
            of_model = {(path, name): value for (path, name), value in state.items() if path.startswith("model")}
            entries_by_node[node] = encoder._encoded_entries(of_model, paths)
        return ModelStates(entries_by_node)

    def changed_in_model(self) -> list[str]:
        """Return the names of the model's attributes whose value on some node is not the initial one."""
        keys = {key for state in self._states.values() for key in state}
        return sorted({name_of(key) for key in keys if key[0].startswith("model") and not key[0].endswith(HOOKS)})

    def _paths_by_id(self) -> dict[int, str]:
        """Return the path, such as `model.layer`, of each object that the model had at the start, by its id."""
        return {id(value): path for path, value in self.attributes.objects.items()}

    def saved(self) -> Bytes | None:
        """Return all states for a checkpoint, or None if there are none."""
        return self._message_with(self._states) if self._states else None

    def load(self, message: Bytes) -> None:
        """Set the states of the nodes in an encoded message, which comes from a checkpoint or from another rank.

        An entry has the path of an object in the model, the name of its attribute, and the encoded value. The message
        also names the attributes that its sender could not encode.
        """
        objects_by_path = self.attributes.objects
        entries_by_node, omitted_names = json.loads(message.tobytes())
        self._omitted_names |= dict.fromkeys(omitted_names)
        for node, entries in entries_by_node:
            state = {(path, name): decoded(value, objects_by_path) for path, name, value in entries}
            self._replace_state(node, state)

    def _message_with(self, nodes: Iterable[int]) -> Bytes:
        """Return a message for `load` with the states of these nodes.

        It is the JSON list `[pairs of a node and its entries, names of the attributes that were left out]`, as bytes.
        """
        entries_by_node = []
        ordered = sorted(nodes)
        if ordered:
            paths = self._paths_by_id()  # Parts of the initial model are encoded as their paths.
            # This also adds the attributes that it leaves out to `_omitted_names`.
            entries_by_node = [(node, self._encoded_entries(self.of(node), paths)) for node in ordered]
        text = json.dumps([entries_by_node, list(self._omitted_names)])
        return np.frombuffer(text.encode(), np.uint8).copy()

    def _encoded_entries(self, state: State, paths: dict[int, str]) -> list[Any]:
        """Return the entries of a state as lists `[path, name, encoded value]`, to send or save them.

        Entries without an encoding are left out, and noted for the user. If the node has changed its hooks, all entries
        except hooks are left out, too. `paths` has the paths of the initial model's objects, by their ids.
        """
        has_changed_hooks = any(path.endswith(HOOKS) for path, _ in state)
        if has_changed_hooks:
            # Another attribute may claim that a hook is installed, although the receiver does not get that hook.
            return self._encoded_hooks_only(state, paths)
        entries = []
        for (path, name), value in state.items():
            try:
                entries.append([path, name, encoded(value, paths)])
            except TypeError:  # The value has no encoding.
                self._note_omission((path, name))
        return entries

    def _encoded_hooks_only(self, state: State, paths_by_id: dict[int, str]) -> list[Any]:
        """Encode a state whose hooks have changed. Return only those of its hook entries that have an encoding.

        A library may install a new hook, and set a flag in an ordinary attribute to remember this. A new hook has no
        encoding, and a receiver that got only the flag would never install the hook. Any attribute could be this flag,
        so all of them are left out, and noted for the user.
        """
        entries = []
        for (owner_path, name), value in state.items():
            if owner_path.endswith(HOOKS):
                # A hook without an encoding needs no note, since the library installs it again.
                with suppress(TypeError):
                    entries.append([owner_path, name, encoded(value, paths_by_id)])
            else:
                self._note_omission((owner_path, name))
        return entries

    def _note_omission(self, key: tuple[str, str]) -> None:
        """Remember to tell the user that an entry is not sent or saved. The dictionary serves as an ordered set."""
        self._omitted_names[name_of(key)] = None

    def notes(self) -> list[str]:
        """Return the run's notes on these states, and on those that the nodes share."""
        notes = self.shared.later_notes() if self.shared else []
        if self._changed_names:
            notes.append(
                f"every node has separate values of {few(self._changed_names)}, and the mean model uses those of "
                "the lowest node. To average them, use register_buffer"
            )
        if self._omitted_names:
            notes.append(
                f"checkpoints and other processes do not get {few(self._omitted_names)}. If a step needs their earlier "
                "values, store numbers, text, tensors or containers of these"
            )
        return notes
