"""Finds the values that a user's function reads from outside: globals, enclosing variables and modules that it imports.

If the code only uses `args.smoothing` or `options["a"]`, it reads this value, and not the whole object. Any other use
of a name is a use of the whole. A path into a library, such as `wandb.config.target`, counts if it ends at plain data.
Hashes, the copies of modules, the notes on shared state and the watch of lanes all use these rules.
"""

from __future__ import annotations

import dis
import importlib.util
import inspect
import os
import sys
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import lru_cache, partial, reduce
from pathlib import PurePath
from types import CodeType, FunctionType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any, Literal, NamedTuple, cast

import numpy as np

from fedsim.system.authors import is_user_file, is_user_module

# An attribute, an item, a test with `in`, or a call with the constant at the start of its arguments.
Step = tuple[Literal[".", "[]", "in", "()"], Any]
_WHOLE = object()  # stands for a step that would run code
_MOST_ITEMS = 1000  # of plain data in a library


class Read(NamedTuple):
    """One use of a variable.

    Attributes:
        name: the variable with the path that follows it, such as `args.lr`, or a variable of the environment.
        value: the value at the end of the path. Plain data of a library are a copy.
        fetch: returns the present value.
        whole: the content of the variable.
        is_output: whether the code only assigns to it, or appends to it.
    """

    name: str
    value: Any
    fetch: Callable[[], Any]
    scope: Literal["global", "enclosing", "imported", "environment", "attribute"] = "attribute"
    whole: Any = None
    is_output: bool = False


class _Import(NamedTuple):
    """The arguments of `__import__`, and the attributes that lead from its result to a variable."""

    module: str
    names: tuple[str, ...] | None
    level: int
    attributes: tuple[str, ...] = ()


def reads(function: FunctionType) -> list[Read]:
    """Return all uses in a function and in its inner functions, in their order. A built-in name has the value None.

    No property of the user runs. But modules that the function imports may be imported now, since the result must not
    depend on whether it has been called before. Of a library's function, only the enclosing variables count.
    """
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    is_of_user = is_user_module(function.__globals__.get("__name__"))
    all_reads = []
    for source, name, steps in _all_uses(function.__code__):
        if source == "enclosing":
            root = partial(_at, cells[name], ((".", "cell_contents"),))
            all_reads.append(_read("enclosing", name, root, steps, enters_libraries=is_of_user))
        elif is_of_user and isinstance(source, _Import):
            all_reads.append(_read_of_import(source, name, steps, function.__globals__.get("__package__")))
        elif is_of_user:
            read = _read("global", name, partial(function.__globals__.get, name), steps)
            all_reads.append(read._replace(is_output=True) if source == "assigned" else read)
    return all_reads


def own_attributes(owner: Any) -> dict[str, Any]:
    """Return the variables of a module, or what was set on a function, such as the facts of `linear_loss`."""
    return {name: value for name, value in vars(owner).items() if not name.startswith("__")}


def is_module_of_user(value: Any) -> bool:
    """Return whether a value is a module, and belongs to no library."""
    return isinstance(value, ModuleType) and is_user_module(value.__name__)


def _read(
    scope: Any, variable: str, root: Callable[[], Any], steps: Sequence[Step], enters_libraries: bool = True
) -> Read:
    """Follow the steps from a variable, whose content `root` returns."""
    value = whole = root()
    n_steps = 0
    while steps[n_steps:] and (part := _stored_part(value, *steps[n_steps])) is not _WHOLE:
        value, n_steps = part, n_steps + 1
    convert = None
    if enters_libraries and not isinstance(value, list | tuple | str):
        with suppress(Exception):  # Each library has its own errors. The whole object then counts.
            end, n_further = _end_in_library(value, steps[n_steps:])
            if name := _name_in_environment(end, steps[n_steps + n_further :]):
                return Read(f"${name}", os.environ.get(name), partial(os.environ.get, name), "environment", whole)
            if n_further:
                value, n_steps, convert = _plain(end), n_steps + n_further, _plain
    path = steps[:n_steps]
    is_log = type(value) is list and (".", "append") in steps[n_steps : n_steps + 1]
    name = ".".join([variable, *(str(key) for _, key in path)])
    return Read(name, value, (lambda: _at(root(), path, convert)) if path else root, scope, whole, is_log)


def _read_of_import(statement: _Import, variable: str, steps: Sequence[Step], package: str | None) -> Read:
    """Of a library, only plain data count. One whose functions are only called is therefore not imported."""
    with suppress(Exception):  # The function may never reach this statement.
        name = importlib.util.resolve_name("." * statement.level + statement.module, package)
        is_of_user = _is_user_package(name.partition(".")[0])
        if is_of_user or name in sys.modules or "()" not in dict(steps):
            module = __import__(name, fromlist=statement.names or ())
            path: list[Step] = [(".", key) for key in statement.attributes]
            if is_of_user:
                return _read("imported", variable, partial(_at, module, path), steps)
            read = _read("imported", module.__name__, lambda: module, (*path, *steps))
            if read.value is not module:
                return read
    return Read(variable, None, lambda: None, "imported")


def _is_user_package(name: str) -> bool:
    if name in sys.modules:
        return is_user_module(name)
    spec: Any = importlib.util.find_spec(name)
    return any(map(is_user_file, spec.submodule_search_locations or [spec.origin]))


def _at(value: Any, path: Sequence[Step], convert: Callable[[Any], Any] | None = None) -> Any:
    """Return the value at the end of a path, or None if there is none."""
    try:
        value = reduce(lambda owner, step: getattr(owner, step[1]) if step[0] == "." else owner[step[1]], path, value)
        return convert(value) if convert else value
    except Exception:
        return None


def _stored_part(value: Any, kind: str, key: Any) -> Any:
    """Return an attribute or an item that is stored as it is, outside of a library's code, or else `_WHOLE`."""
    if kind != ".":
        return value.get(key, _WHOLE) if kind == "[]" and type(value) is dict else _WHOLE
    if isinstance(value, ModuleType):
        return vars(value).get(key, _WHOLE) if is_module_of_user(value) else _WHOLE
    is_library_class = isinstance(value, type) and not is_user_module(value.__module__)
    if is_library_class or isinstance(type(value).__getattribute__, FunctionType):
        return _WHOLE
    stored = inspect.getattr_static(value, key, _WHOLE)
    if isinstance(stored, MemberDescriptorType) and hasattr(type(value), "__slots__"):
        return getattr(value, key, _WHOLE)
    is_bound = hasattr(type(stored), "__get__") and (isinstance(value, type) or hasattr(type(value), key))
    return _WHOLE if is_bound else stored


# Libraries


def _end_in_library(value: Any, steps: Sequence[Step]) -> tuple[Any, int]:
    """Follow attributes and the items of settings, but no method, and no part of an array or a data set."""
    for place, (kind, key) in enumerate(steps):
        is_method = kind == "." and "()" in dict(steps[place + 1 : place + 2])
        if is_method or kind not in (".", "[]") or value is os.environ or hasattr(type(value), "__array__"):
            return value, place
        if (part := _stored_part(value, kind, key)) is not _WHOLE:
            value = part
        elif is_module_of_user(value) or is_user_module((value if isinstance(value, type) else type(value)).__module__):
            return value, place
        elif kind == ".":
            value = getattr(value, key)
        elif isinstance(value, Sequence) or (hasattr(type(value), "keys") and key in value):
            value = cast(Any, value)[key]
        else:
            return value, place
    return value, len(steps)


def _name_in_environment(value: Any, steps: Sequence[Step]) -> str | None:
    match steps:
        case [("[]" | "in", str(name)), *_] | [(".", "get"), ("()", str(name))] if value is os.environ:
            return name
        case [(".", "getenv"), ("()", str(name))] if value is os:
            return name
        case [("()", str(name))] if value is os.getenv:
            return name
    return None


def _plain(value: Any) -> Any:
    """Return a copy of numbers and texts in lists and dictionaries, or raise a TypeError for anything else."""
    if isinstance(value, int | float | complex | str | bytes | PurePath | Enum | None):
        return value
    if isinstance(value, np.ndarray | np.generic) and value.size <= _MOST_ITEMS:
        return _plain(value.tolist())
    if isinstance(value, Namespace | SimpleNamespace):
        return _plain(vars(value))
    # These two belong to the process.
    is_setting = value is not os.environ and value is not sys.path and not hasattr(type(value), "__array__")
    if is_setting and isinstance(value, Sequence) and len(value) <= _MOST_ITEMS:
        return [*map(_plain, value)]
    if is_setting and hasattr(type(value), "keys") and len(keys := [*cast(Any, value).keys()]) <= _MOST_ITEMS:
        return {key: _plain(value[key]) for key in keys}
    raise TypeError(type(value))


# The byte code


@lru_cache(maxsize=1024)
def _all_uses(code: CodeType) -> list[tuple[Any, str, tuple[Step, ...]]]:
    """Return the source and the name of each variable that a function loads, with the steps that follow at once."""
    uses = list(_uses(code, dict.fromkeys(code.co_freevars, "enclosing")))
    # `super()` and `locals()` read variables without loading them.
    loaded = {name for source, name, _ in uses if source == "enclosing"}
    return uses + [("enclosing", name, ()) for name in code.co_freevars if name not in loaded]


def _uses(code: CodeType, outer_sources: Mapping[str, Any]) -> Iterator[tuple[Any, str, tuple[Step, ...]]]:
    instructions = [each for each in dis.get_instructions(code) if each.opname not in ("EXTENDED_ARG", "NOP")]
    sources = {name: outer_sources[name] for name in code.co_freevars if name in outer_sources}
    sources |= _imports(instructions)
    cells = {*code.co_freevars, *code.co_cellvars}
    for place, instruction in enumerate(instructions):
        operation = instruction.opname
        if operation == "STORE_GLOBAL":
            yield "assigned", instruction.argval, ()
        if "LOAD" not in operation:
            continue
        # Since Python 3.13, one instruction may have two variables. The steps belong to the second.
        is_pair = "FAST" in operation and isinstance(instruction.argval, tuple)
        name: Any = instruction.argval[1] if is_pair else instruction.argval
        if is_pair and operation.startswith("LOAD") and (first := instruction.argval[0]) in sources.keys() - cells:
            yield sources[first], first, ()
        if operation == "LOAD_GLOBAL" or (operation == "LOAD_NAME" and not name.startswith("__")):
            yield "global", name, _steps(instructions, place)
        elif ("DEREF" in operation or ("FAST" in operation and name not in cells)) and name in sources:
            yield sources[name], name, _steps(instructions, place)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _uses(constant, sources)


def _steps(instructions: Sequence[dis.Instruction], start: int) -> tuple[Step, ...]:
    """Return the steps that follow the instruction which loads a variable, one from another."""
    steps: list[Step] = []
    place = start
    while True:
        last, first, second = (*instructions[place : place + 3], instructions[-1])[:3]
        is_item = second.opname == "BINARY_SUBSCR" or (second.opname, second.argrepr) == ("BINARY_OP", "[]")
        # The lowest bit of these two instructions announces a call.
        if last.opname in ("LOAD_ATTR", "LOAD_GLOBAL") and (last.arg or 0) & 1 and first.opname != "LOAD_ATTR":
            return *steps, ("()", _constant(first))
        if first.opname == "PUSH_NULL":
            return *steps, ("()", _constant(second))
        if first.opname == "CONTAINS_OP":
            return *steps, ("in", _constant(instructions[start - 1]))
        if first.opname == "LOAD_ATTR":
            steps.append((".", first.argval))
            place += 1
        elif is_item and isinstance(_constant(first), str | int):
            steps.append(("[]", first.argval))
            place += 2
        else:
            return tuple(steps)


def _constant(instruction: dis.Instruction) -> Any:
    return instruction.argval if instruction.opname in ("LOAD_CONST", "LOAD_SMALL_INT") else None


def _imports(instructions: Sequence[dis.Instruction]) -> dict[str, _Import]:
    """Return the import that each local variable has its value from."""
    imports = {}
    statement = current = None
    for place, instruction in enumerate(instructions):
        if instruction.opname == "IMPORT_NAME":
            level, names = (constant.argval for constant in instructions[place - 2 : place])
            statement = current = _Import(instruction.argval, names, level)
        elif instruction.opname == "IMPORT_FROM" and (start := current or statement):
            current = start._replace(attributes=(*start.attributes, instruction.argval))
        elif instruction.opname.startswith("STORE") and current:
            imports[instruction.argval[0] if isinstance(instruction.argval, tuple) else instruction.argval] = current
            current = None
    return imports
