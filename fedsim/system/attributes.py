"""The Python state of an object: its attributes, and the containers, arrays and generators that they reach."""

from __future__ import annotations

import math
import random
import sys
from collections import deque
from copy import deepcopy
from itertools import chain, starmap
from operator import is_
from types import FunctionType, MemberDescriptorType, MethodType
from typing import Any, NamedTuple

import numpy as np
import torch

from fedsim.system.modules import ATOMS, LONGEST, DetachedCopies, copy_on_write, has_attributes, is_unwritten

State = dict[tuple[str, str], Any]
"""Changed values by the path of their owner and the name of the attribute. The name is empty for a whole content."""
REMOVED = ...  # the value of an attribute that was deleted

WHOLE_CONTENT = ""  # stands in place of an attribute's name if a whole list or array has changed
GENERATORS = torch.Generator, np.random.Generator, np.random.RandomState, random.Random
HOOKS = "_forward_hooks", "_forward_pre_hooks"
_TORCH_DICT_NAMES = "_parameters", "_buffers", "_modules"
# Recurrent layers compute these lists again when they need them.
_DERIVED = "_flat_weights", "_flat_weight_refs"
# The search skips the attributes that torch gives to every module, except for forward hooks and one set of names.
_UNWATCHED = frozenset((*vars(torch.nn.Module()), *_DERIVED)) - {*HOOKS, "_non_persistent_buffers_set"}


class Attributes:
    """Watches everything that some objects reach through attributes and containers, and can undo its changes.

    The values in the parameters and buffers of the root `model` are not watched, only which tensors they are.

    Args:
        roots: the objects by name.
        largest_array: the numbers in other tensors and arrays are only watched if these have fewer bytes than this.

    Attributes:
        objects: all objects that existed at the start, by a path such as `model.layer.cache`.
    """

    def __init__(self, roots: dict[str, Any], largest_array: float = math.inf) -> None:
        self._largest_array = largest_array
        self.objects: dict[str, Any] = {}
        self._object_by_id: dict[int, Any] = {}
        # Three kinds of objects can change. Each kind is stored by path.
        self._attribute_dicts: dict[str, dict[Any, Any]] = {}  # dictionaries of attributes, such as `vars(module)`
        self._containers: dict[str, Any] = {}  # other dictionaries, lists, deques and sets
        self._compared_by_value: dict[str, Any] = {}  # arrays, generators, and attributes such as slots

        model = roots.get("model")
        if isinstance(model, torch.nn.Module):
            # `_watch` skips registered objects, so of these tensors only `requires_grad` is watched.
            for path, tensor in chain(model.named_parameters("model"), model.named_buffers("model")):
                self._register_if_new(tensor, path)
            self._compared_by_value["model.requires_grad"] = _Fields([(p, "requires_grad") for p in model.parameters()])
        self._waiting = list(roots.items())  # A subclass adds further roots during the search.
        for name, root in self._waiting:
            self._watch(root, name)

        self._watched_by_path = self._attribute_dicts | self._containers | self._compared_by_value
        self._initial_snapshots = {path: _snapshot(watched) for path, watched in self._watched_by_path.items()}
        self._identity_check = _IdentityCheck([*self._attribute_dicts.values(), *self._containers.values()])

    def changed(self) -> list[str]:
        """Return the paths, such as `model.layer.cache`, of the objects that have changed since their snapshots."""
        paths = [
            path
            for path, value in self._compared_by_value.items()
            if not _matches_snapshot(value, self._initial_snapshots[path])
        ]
        # The other objects are dictionaries, lists and sets. They are only compared one by one if a quick test fails.
        if self._identity_check.is_unchanged():
            return paths
        collections_by_path = chain(self._attribute_dicts.items(), self._containers.items())
        return paths + [
            path for path, items in collections_by_path if not _matches_snapshot(items, self._initial_snapshots[path])
        ]

    @property
    def copied_arrays(self) -> list[Any]:
        """The snapshots of arrays and tensors."""
        return [each for each in self._initial_snapshots.values() if isinstance(each, torch.Tensor | np.ndarray)]

    def take(self) -> State:
        """Undo all changes since the start, and return them in a form that `put` can apply again.

        Changed attributes get one entry each. A changed container, array or generator gets one for its whole content.
        """
        state: State = {}
        for path in self.changed():
            watched = self._watched_by_path[path]
            initial = self._initial_snapshots[path]
            if path in self._attribute_dicts:
                state |= _changed_attributes(path, watched, initial)
            else:
                state[path, WHOLE_CONTENT] = _snapshot(watched)
            _restore_snapshot(watched, initial)
        # The state may refer to new objects that later steps could still modify, so these are copied.
        return self._copy_of_state(state)

    def restore(self) -> None:
        """Undo all changes since the start."""
        for path in self.changed():
            _restore_snapshot(self._watched_by_path[path], self._initial_snapshots[path])

    def put(self, state: State) -> None:
        """Apply the changes that `take` has returned. Later changes do not affect `state`.

        `state` maps `(path of an object, name of its attribute)` to the new value.
        """
        for (path, name), value in self._copy_of_state(state).items():
            if name == WHOLE_CONTENT:
                _restore_snapshot(self._watched_by_path[path], value)
                continue
            attributes = self._attribute_dicts[path]  # the object's `__dict__`, or a similar dictionary
            if value is REMOVED:
                del attributes[name]
            else:
                attributes[name] = value

    def _copy_of_state(self, state: State) -> State:
        """Return a copy of a state, so that later changes of its values do not affect the original.

        The watched objects themselves are not copied. A state with only immutable values needs no copy.
        """
        if all(isinstance(value, ATOMS) for value in state.values()):
            return state
        # With the watched objects in its memo, `deepcopy` refers to them instead of copying them.
        memo = dict(self._object_by_id)
        copies = dict(state)
        with DetachedCopies():
            for key, value in state.items():
                try:
                    copies[key] = deepcopy(value, memo)
                except TypeError, RuntimeError:
                    continue  # Files and iterators cannot be copied, so both states share them.
        return copies

    def _register_if_new(self, value: Any, path: str) -> bool:
        """Register an object under its path. Return False for plain values, and for objects that are known."""
        if isinstance(value, ATOMS) or id(value) in self._object_by_id:
            return False
        self.objects[path] = self._object_by_id[id(value)] = value
        return True

    def _watch(self, value: Any, path: str) -> None:
        """Register a value and everything that it contains, each with the path that leads to it."""
        is_new = self._register_if_new(value, path)
        if not is_new or isinstance(value, FunctionType | MethodType):
            return
        if isinstance(value, torch.nn.Module):
            self._watch_module(value, path)
        elif isinstance(value, torch.Tensor | np.ndarray):
            if _is_writable(value) and value.nbytes < self._largest_array:
                self._compared_by_value[path] = value
        elif isinstance(value, GENERATORS):
            self._compared_by_value[path] = value
        elif isinstance(value, dict | list | deque | set | tuple):
            self._watch_container(value, path)
        else:
            self._watch_attributes(value, path)

    def _watch_container(self, container: Any, path: str) -> None:
        """Register a container if it can change, and its items unless it is a set or very long."""
        if not isinstance(container, tuple):
            self._containers[path] = container
        if len(container) > LONGEST or isinstance(container, set):
            return
        items = container.values() if isinstance(container, dict) else container
        for place, item in enumerate(items):
            self._watch(item, f"{path}[{place}]")

    def _watch_attributes(self, owner: Any, path: str) -> None:
        """Start to watch an object's attributes, and search their values for further objects to watch.

        An object stores them in its `__dict__`, in `__slots__`, or in both.
        """
        has_dictionary = has_attributes(owner)
        if slots := _slots_of(owner):
            path_of_slots = f"{path}.__slots__" if has_dictionary else path  # Each watched part needs its own path.
            self._compared_by_value[path_of_slots] = _Fields([(owner, name) for name in slots])
            for name in slots:
                self._watch(getattr(owner, name, None), f"{path}.{name}")
        if has_dictionary:
            self._attribute_dicts[path] = vars(owner)
            for name, value in vars(owner).items():
                self._watch(value, f"{path}.{name}")

    def _watch_module(self, module: torch.nn.Module, path: str) -> None:
        """Watch a module's attributes, and search them, its buffers and its submodules for further objects to watch."""
        self._attribute_dicts[path] = vars(module)
        # These dictionaries show parameters, buffers and submodules that are added, replaced or removed.
        for name in _TORCH_DICT_NAMES:
            entries = getattr(module, name)
            # TorchScript keeps them outside of Python, and has no real dictionaries.
            if isinstance(entries, dict):
                self._attribute_dicts[f"{path}.{name}"] = entries
        for name, member in (*vars(module).items(), *module._buffers.items(), *module._modules.items()):
            if name not in _UNWATCHED:
                self._watch(member, f"{path}.{name}")


def name_of(key: tuple[str, str]) -> str:
    """Return a key `(path of an object, attribute name)` as the dotted name that a user would write.

    Torch's internal dictionaries are left out: `("model._buffers", "mean")` becomes `model.mean`. An empty attribute
    name stands for the whole object.
    """
    path, name = key
    for table in _TORCH_DICT_NAMES:
        path = path.removesuffix(f".{table}")
    return f"{path}.{name}" if name else path


def _changed_attributes(path: str, table: dict[str, Any], initial: dict[str, Any]) -> State:
    """Return the attributes of the table at a path that are new, replaced or `REMOVED` since the start."""
    changes: State = {}
    for name in table | initial:
        value = table.get(name, REMOVED)
        if name not in _DERIVED and value is not initial.get(name, REMOVED):
            changes[path, name] = value
    return changes


def _slots_of(value: Any) -> list[str]:
    """Return the names of the filled slots of an object, except for those from classes of the standard library.

    The list is empty for an object of a library whose `__dict__` is not watched either.
    """
    if hasattr(value, "__dict__") and not has_attributes(value):
        return []
    classes = [cls for cls in type(value).__mro__ if cls.__module__.partition(".")[0] not in sys.stdlib_module_names]
    if not any("__slots__" in vars(cls) for cls in classes):
        return []
    slots = []
    for cls in classes:
        # Python represents each slot by a member descriptor in its class.
        slots += [name for name, member in vars(cls).items() if isinstance(member, MemberDescriptorType)]
    return [name for name in slots if hasattr(value, name)]


def _is_writable(array: Any) -> bool:
    """Return whether a snapshot of an array or tensor can be written back in place, as plain values in memory."""
    if isinstance(array, np.ndarray):
        return array.flags.writeable and not array.dtype.hasobject and not isinstance(array, np.memmap)
    return array.layout == torch.strided and not array.requires_grad


# Snapshots. `_snapshot`, `_matches_snapshot` and `_restore_snapshot` each have a case for every kind of object.


class _Fields(NamedTuple):
    """Attributes that are in no dictionary, as pairs of an object and a name."""

    pairs: list[tuple[Any, str]]


class _IdentityCheck:
    """A quick test, without a loop in Python, of whether dictionaries, lists and sets still hold the same objects."""

    def __init__(self, collections: list[Any]) -> None:
        """Remember the length and the items of each collection. The items of a dictionary are its values."""
        self._collections = collections
        self._initial_lengths = list(map(len, collections))
        non_empty = filter(len, collections)
        # These views always show the current items.
        self._live_views = [items.values() if isinstance(items, dict) else items for items in non_empty]
        self._initial_items = list(chain.from_iterable(self._live_views))

    def is_unchanged(self) -> bool:
        """Return whether every collection has its initial length and the very same items."""
        if list(map(len, self._collections)) != self._initial_lengths:
            return False
        current_items = chain.from_iterable(self._live_views)
        return all(map(is_, current_items, self._initial_items))


def _snapshot(watched: Any) -> Any:
    """Return a snapshot of what a container, an array or a generator holds now."""
    if isinstance(watched, _Fields):
        return [getattr(owner, name) for owner, name in watched.pairs]
    if isinstance(watched, torch.Tensor):
        return copy_on_write(watched)
    if isinstance(watched, np.ndarray):
        return watched.copy()
    if isinstance(watched, np.random.Generator):
        return watched.bit_generator.state
    if isinstance(watched, random.Random):
        return watched.getstate()
    if isinstance(watched, torch.Generator | np.random.RandomState):
        return watched.get_state()
    return dict(watched) if isinstance(watched, dict) else list(watched)


def _matches_snapshot(current: Any, snapshot: Any) -> bool:
    """Return whether an object still equals its snapshot. The items of containers are compared by identity."""
    if isinstance(current, _Fields):
        # This tests `getattr(owner, name) is old_value` for all fields, without a slow loop in Python.
        current_values = starmap(getattr, current.pairs)
        return all(map(is_, current_values, snapshot))
    if isinstance(current, torch.Tensor):
        # A copy-on-write snapshot also marks the original tensor, and any write removes that mark. If `is_unwritten`
        # still finds it, the numbers need no comparison.
        if is_unwritten(current) and current.shape == snapshot.shape:
            return True
        return torch.equal(current, snapshot)
    if isinstance(current, np.ndarray):
        return _are_equal(current, snapshot)
    if isinstance(current, GENERATORS):
        return _are_equal(_snapshot(current), snapshot)
    if len(current) != len(snapshot):
        return False
    if isinstance(current, dict):
        return all(map(is_, current.values(), snapshot.values())) and list(current) == list(snapshot)
    return all(map(is_, current, snapshot))


def _restore_snapshot(watched: Any, content: Any) -> None:
    """Give an object the content of a snapshot, in place. This is the inverse of `_snapshot`."""
    if isinstance(watched, _Fields):
        for (owner, name), value in zip(watched.pairs, content, strict=True):
            if getattr(owner, name) is not value:
                setattr(owner, name, value)
    elif isinstance(watched, torch.Tensor):
        # The tensor keeps its memory unless the shape changes.
        if watched.shape == content.shape:
            watched.copy_(content)
        else:
            watched.data = content.clone()
    elif isinstance(watched, np.ndarray):
        watched[...] = content
    elif isinstance(watched, np.random.Generator):
        watched.bit_generator.state = content
    elif isinstance(watched, random.Random):
        watched.setstate(content)
    elif isinstance(watched, torch.Generator | np.random.RandomState):
        watched.set_state(content)
    elif isinstance(watched, dict | set):
        watched.clear()
        watched.update(content)
    else:
        watched.clear()
        watched.extend(content)


def _are_equal(one: Any, other: Any) -> bool:
    """Return whether two snapshots of arrays or generators are equal, bit for bit."""
    if isinstance(one, dict):
        return all(map(_are_equal, one.values(), other.values()))
    if isinstance(one, tuple):
        return all(map(_are_equal, one, other))
    if isinstance(one, np.ndarray | torch.Tensor):
        return np.asarray(one).tobytes() == np.asarray(other).tobytes()
    return one == other
