"""Finds the values that a user's function reads from outside: globals, enclosing variables and modules that it imports.

If the code only uses `args.smoothing` or `options["a"]`, it reads this value, and not the whole object. Any other use
of a name is a use of the whole. All hashes of functions share these rules.
"""

from __future__ import annotations

import dis
import importlib.util
import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, reduce
from pathlib import Path
from types import CodeType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Literal, NamedTuple

from fedsim.components import user_code
from fedsim.system.authors import is_user_module

Step = tuple[Literal[".", "[]"], Any]  # an attribute or an item
LOG = "log"  # stands for a list to which a function appends, without reading it
_WHOLE = object()  # stands for a step that would run code


class Read(NamedTuple):
    """One use of a variable. The steps of `path` lead from its `whole` content to the `value` that counts."""

    scope: Literal["global", "enclosing", "imported"]
    name: str
    whole: Any
    path: tuple[Step, ...]
    value: Any


class _Import(NamedTuple):
    """The arguments of `__import__`, and the attributes that lead from its result to a variable."""

    module: str
    names: tuple[str, ...] | None
    level: int
    attributes: tuple[str, ...] = ()


def reads(function: FunctionType) -> list[Read]:
    """Return all uses in a function and in its inner functions, in their order. A built-in name has the value None.

    No property runs. But modules of the user that the function imports are imported now, since the result must not
    depend on whether it has been called before.
    """
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    all_reads = []
    for source, name, steps in _all_uses(function.__code__):
        whole = None
        if source == "global":
            whole = function.__globals__.get(name)
        elif source == "enclosing":
            with suppress(ValueError):  # The variable has no value yet.
                whole = cells[name].cell_contents
        else:
            whole = _imported(source, function.__globals__)

        value, path = whole, ()
        while steps[len(path) :] and (part := _part(value, *steps[len(path)])) is not _WHOLE:
            value, path = part, steps[: len(path) + 1]
        if type(value) is list and steps[len(path) :] == ((".", "append"),):
            value = LOG
        all_reads.append(Read("imported" if isinstance(source, _Import) else source, name, whole, path, value))
    return all_reads


def own_attributes(owner: Any) -> dict[str, Any]:
    """Return the variables of a module, or what was set on a function, such as the facts of `linear_loss`."""
    return {name: value for name, value in vars(owner).items() if not name.startswith("__")}


def is_module_of_user(value: Any) -> bool:
    """Return whether a value is a module, and belongs to no library."""
    return isinstance(value, ModuleType) and is_user_module(value.__name__)


def _part(value: Any, kind: str, key: Any) -> Any:
    """Return an attribute or an item that is stored as it is, or else `_WHOLE`."""
    if kind == "[]":
        return value.get(key, _WHOLE) if type(value) is dict and isinstance(key, str | int) else _WHOLE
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


def _imported(statement: _Import, global_values: dict[str, Any]) -> Any:
    """Return the value that an import gives its variable, or None if it fails or names a library."""
    with suppress(Exception):  # The function may never reach this statement.
        module = importlib.util.resolve_name("." * statement.level + statement.module, global_values.get("__package__"))
        candidates = [module, *(f"{module}.{name}" for name in statement.names or ())]  # A package may have no file.
        if user_code.hashes_of(candidates, Path.cwd()):
            return reduce(getattr, statement.attributes, __import__(module, fromlist=statement.names or ()))
    return None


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
        if "LOAD" not in operation:
            continue
        # Since Python 3.13, one instruction may have two variables. The steps belong to the second.
        is_pair = "FAST" in operation and isinstance(instruction.argval, tuple)
        name: Any = instruction.argval[1] if is_pair else instruction.argval
        if is_pair and operation.startswith("LOAD") and (first := instruction.argval[0]) in sources.keys() - cells:
            yield sources[first], first, ()
        if operation == "LOAD_GLOBAL" or (operation == "LOAD_NAME" and not name.startswith("__")):
            yield "global", name, _steps(instructions, place + 1)
        elif ("DEREF" in operation or ("FAST" in operation and name not in cells)) and name in sources:
            yield sources[name], name, _steps(instructions, place + 1)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _uses(constant, sources)


def _steps(instructions: Sequence[dis.Instruction], place: int) -> tuple[Step, ...]:
    """Return the attributes and constant items that the instructions from this place on take, one from another."""
    first, second = (*instructions[place : place + 2], None)[:2]
    if first and first.opname in ("LOAD_ATTR", "LOAD_METHOD"):
        return (".", first.argval), *_steps(instructions, place + 1)
    is_item = second and (second.opname == "BINARY_SUBSCR" or (second.opname, second.argrepr) == ("BINARY_OP", "[]"))
    if first and is_item and first.opname in ("LOAD_CONST", "LOAD_SMALL_INT"):
        return ("[]", first.argval), *_steps(instructions, place + 2)
    return ()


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
