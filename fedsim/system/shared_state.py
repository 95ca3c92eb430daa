"""State outside a model that the user's code reaches: global and enclosing variables, and attributes of classes.

Nodes cannot have copies of it, because a script may want to read it afterwards. A run names the parts that change.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from types import FunctionType, MethodType
from typing import Any, NamedTuple

import numpy as np
import torch

from fedsim.errors import is_installed_file
from fedsim.system.attributes import GENERATORS, Attributes
from fedsim.system.modules import ATOMS, CONTAINERS, content_of, globals_of

MAX_WATCHED_BYTES = 1 << 24  # bytes of an array above which it is not watched, because that needs a copy


class Variable(NamedTuple):
    """A variable of the user's code. `scope` is a mapping that has its value under `key`, or the cell of a closure."""

    name: str
    scope: Any
    key: str = ""

    def current_value(self) -> Any:
        return self.scope.get(self.key) if isinstance(self.scope, Mapping) else content_of(self.scope)


class SharedState:
    """Watches the variables that some functions and objects can reach through the user's code.

    Args:
        own: the objects inside the model, by their paths. Every node has separate values of these.
        functions: further functions, or None in their place.
        datasets: Datasets. They may keep caches, so only their random generators count.

    Attributes:
        trial_notes: a note for each variable that has changed before the run.
    """

    def __init__(self, own: Mapping[str, Any], functions: Iterable[Any], datasets: Iterable[Any]) -> None:
        """Take snapshots of the variables outside the model, to warn later if a run changes them.

        The search for these variables starts at `own` (the objects inside the model, by their paths), at the user's
        `functions` and at the `datasets`.
        """
        self.trial_notes: list[str] = []  # notes on what the trial steps before the run have changed
        self._iterator_paths = [path for path, value in own.items() if isinstance(value, Iterator)]
        self._watch_generators_in(datasets)
        # Like the model, a data set may have code that uses global variables.
        search_roots = [*own.values(), *functions, *self._datasets.objects.values()]
        # A variable can change in two ways: it gets another value, or its value is modified.
        self._watch_reassignments(search_roots)
        self._watch_changes_in_place(ids_in_model=set(map(id, own.values())))

    def _watch_generators_in(self, datasets: Iterable[Any]) -> None:
        """Find the objects inside the data sets, and take snapshots that show whether a random generator is used."""
        # The arrays of data sets do not matter here. With a limit of 0 bytes, none of them is copied.
        self._datasets = Attributes({"dataset": list(datasets)}, largest_array=0)

    def _watch_reassignments(self, objects: list[Any]) -> None:
        """Remember each global, enclosing or class variable that the code in `objects` reaches, with its value."""
        self._variables_with_initial_values = [
            (variable, variable.current_value()) for variable in _variables_of(objects)
        ]

    def _watch_changes_in_place(self, ids_in_model: set[int]) -> None:
        """Take snapshots of the contents of the variables whose values are mutable and do not belong to the model."""
        self._mutable_variables: list[tuple[str, Any]] = []
        for variable, value in self._variables_with_initial_values:
            if id(value) in ids_in_model:
                continue
            is_constant_or_code = isinstance(value, (*ATOMS, FunctionType))
            if not is_constant_or_code:
                self._mutable_variables.append((variable.name, value))
        # If a value is a torch module, the numbers in its parameters must be watched, too.
        values = [_with_watchable_parameters(value) for _name, value in self._mutable_variables]
        # Each value is named by its index in `_mutable_variables`, so a change is reported by a path such as "3.cache".
        values_by_index = {str(index): value for index, value in enumerate(values)}
        # The constructor takes the snapshots, and `self._contents.changed()` later compares the values with them.
        self._contents = Attributes(values_by_index, largest_array=MAX_WATCHED_BYTES)

    def later_notes(self) -> list[str]:
        """Return the notes on the variables that only changed after the trials."""
        return [note for note in self._notes() if note not in self.trial_notes]

    def end_trials(self) -> None:
        """Store the notes on what has changed so far in `trial_notes`. `later_notes` does not repeat them."""
        self.trial_notes = self._notes()

    def _notes(self) -> list[str]:
        """Return warnings about state that all nodes share: variables outside the model, and random generators.

        A variable counts if it was reassigned or modified since the start, and a generator if it was used. Iterators in
        the model always count, because nodes cannot have copies of them.
        """
        reassigned = self._reassigned_names()
        has_random_dataset = self._has_used_generator_of_dataset()
        modified, used_generators = self._changed_contents()
        shared_names = [*self._iterator_paths, *reassigned, *modified]
        unseeded_names = ["a Dataset", *used_generators] if has_random_dataset else used_generators
        notes = [
            f"all nodes of a process share {name}, and trials and metrics may change it, too. If it affects the loss, "
            "make it a number or tensor among the model's attributes"
            for name in shared_names
        ]
        notes += [
            f"the random numbers of {name} do not follow the seed, so this run cannot be repeated. Use the global "
            "generators of torch, NumPy or Python"
            for name in unseeded_names
        ]
        return list(dict.fromkeys(notes))  # This removes duplicates.

    def _reassigned_names(self) -> list[str]:
        """Return the names of the watched variables that refer to another object than at the start."""
        return [
            variable.name
            for variable, initial in self._variables_with_initial_values
            if variable.current_value() is not initial
        ]

    def _has_used_generator_of_dataset(self) -> bool:
        """Return whether a random generator inside a data set has drawn numbers since the start."""
        return any(_is_generator(self._datasets, path) for path in self._datasets.changed())

    def _changed_contents(self) -> tuple[list[str], list[str]]:
        """Return two lists of names: variables that were modified in place, and those with a used random generator."""
        modified, used_generators = [], []
        for path in self._contents.changed():
            # A path such as "3.cache" begins with the index of its variable.
            leading_digits = re.split(r"\D", path)[0]
            name, value = self._mutable_variables[int(leading_digits)]
            if _is_generator(self._contents, path):
                used_generators.append(name)
            elif _holds_users_data(value):
                modified.append(name)
        return modified, used_generators


def _holds_users_data(value: Any) -> bool:
    """Return whether a value is a container, a module, an array or an object of the user's own class.

    Changes inside other objects of libraries get no note.
    """
    return isinstance(value, (*CONTAINERS, torch.nn.Module, torch.Tensor, np.ndarray)) or _is_custom(type(value))


def _is_generator(attributes: Attributes, path: str) -> bool:
    return isinstance(attributes.objects.get(path), GENERATORS)


def _with_watchable_parameters(value: Any) -> Any:
    """Prepare a value so that `Attributes`, which detects changes, also notices changed parameters of a module.

    `Attributes` ignores the numbers in parameters, but watches those in plain tensors. So a module becomes the pair
    `(module, detached parameters)`. A detached tensor shares its parameter's memory, and thus shows every update that
    is made in place. Other values are returned unchanged.
    """
    if not isinstance(value, torch.nn.Module):
        return value
    return value, [p.detach() for p in value.parameters() if not torch.nn.parameter.is_lazy(p)]


def _is_custom(code: type | FunctionType) -> bool:
    """Return whether a class or a function belongs neither to Python, to fedsim, nor to an installed library."""
    module = str(code.__module__)
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    return module.partition(".")[0] not in (*sys.stdlib_module_names, "fedsim") and not is_installed_file(file)


def _variables_of(values: Iterable[Any]) -> Iterator[Variable]:
    """Yield the global, enclosing and class variables that the user's code in `values` reaches, also indirectly."""
    pending = list(values)
    seen: dict[int, Any] = {}  # It keeps the values alive, so that their ids stay unique.
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen[id(value)] = value
        variables = _direct_variables(value)
        pending += _underlying_objects(value)
        pending += [variable.current_value() for variable in variables]
        yield from variables


def _direct_variables(value: Any) -> list[Variable]:
    """Return the keywords of a `partial`, or the variables that a user's class or function itself holds or names."""
    if isinstance(value, partial):
        return [Variable(name, value.keywords, key=name) for name in value.keywords]
    if not isinstance(value, type | FunctionType) or not _is_custom(value):
        return []
    return _variables_of_class(value) if isinstance(value, type) else _variables_of_function(value)


def _underlying_objects(value: Any) -> list[Any]:
    """Return the objects behind `value` that the search for the user's variables must also visit.

    A method or a `partial` has a function and bound arguments. An instance has classes, which may hold class
    attributes. A class or a function has nothing behind it, since its variables are read directly.
    """
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, partial):
        return [value.func, *value.args]
    if isinstance(value, type | FunctionType):
        return []
    return list(type(value).__mro__)


def _variables_of_class(kind: type) -> list[Variable]:
    """Return the methods and the public attributes of a class."""
    names = [name for name, value in vars(kind).items() if isinstance(value, FunctionType) or name[:1] != "_"]
    return [Variable(f"{kind.__name__}.{name}", vars(kind), key=name) for name in names]


def _variables_of_function(function: FunctionType) -> list[Variable]:
    """Return the enclosing and global variables that a function names."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    enclosing = [Variable(name, cell) for name, cell in cells]
    return enclosing + [Variable(name, function.__globals__, key=name) for name in sorted(globals_of(function))]
