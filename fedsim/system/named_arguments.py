"""Custom functions ask for facts, such as `rng` and `round`, by the names of their parameters."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from inspect import Parameter
from typing import Any

import numpy as np

from fedsim.errors import InputError
from fedsim.system.annotations import signature

_POSITIONAL = Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD
_VARIADIC = Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD


def requested(function: Callable[..., Any], n_positional: int, offered: Sequence[str], where: str) -> tuple[str, ...]:
    """Return the `offered` facts that a function names after its first `n_positional` arguments, without a default.

    Raises:
        InputError: the function needs another argument. The message starts with `where`.
    """
    names = unfilled(function, n_positional)
    unknown = [name for name in names if name not in offered]
    # A decorator may supply further arguments itself.
    if unknown and not hasattr(function, "__wrapped__"):
        raise InputError(
            f"{where}: fedsim has no value for the function's parameter {unknown[0]!r}. Give it a default, or name one"
            f" of {', '.join(offered)}"
        )
    return tuple(name for name in names if name in offered)


def notes_on_defaults(function: Callable[..., Any], n_positional: int, offered: Sequence[str], where: str) -> list[str]:
    """Return a note for each `offered` fact that a function does not get, because its parameter has a default."""
    return [
        f"{where}: the function's parameter {parameter.name!r} has a default, so fedsim does not fill it. To get the"
        f" run's {parameter.name}, remove the default"
        for parameter in _further_parameters(function, n_positional)
        if parameter.name in offered and parameter.default is not Parameter.empty
    ]


def unfilled(function: Callable[..., Any], n_positional: int) -> list[str]:
    """Return the parameters that would lack a value in a call with `n_positional` arguments."""
    return [p.name for p in _further_parameters(function, n_positional) if p.default is Parameter.empty]


def _further_parameters(function: Callable[..., Any], n_positional: int) -> list[Parameter]:
    try:
        parameters = signature(function, follow_wrapped=False).parameters.values()
        # A decorator or a torch module passes its keywords on.
        if any(parameter.kind is Parameter.VAR_KEYWORD for parameter in parameters):
            parameters = signature(getattr(function, "forward", function)).parameters.values()
    except TypeError, ValueError:  # Compiled functions may have no signature.
        return []
    remaining = [p for place, p in enumerate(parameters) if place >= n_positional or p.kind not in _POSITIONAL]
    return [p for p in remaining if p.kind not in _VARIADIC]


def keywords(names: Sequence[str], key: Sequence[int], **facts: Any) -> dict[str, Any]:
    """Return the facts of these names. `rng` is a NumPy generator that depends only on the `key` of the call."""
    if "rng" in names:
        # NumPy makes the same array of such numbers, but much more slowly.
        is_small = min(key) >= 0 and max(key) < 2**32
        facts["rng"] = np.random.Generator(np.random.PCG64(np.array(key, np.uint32) if is_small else key))
    return {name: facts[name] for name in names}


def call_key(seed: int, purpose: str, *numbers: int) -> tuple[int, ...]:
    """Return the key of a call in the run with this seed. The `numbers`, such as a round, tell the calls apart."""
    return int(seed), zlib.crc32(purpose.encode()), *(int(number) % 2**32 for number in numbers)


def global_seed(key: Sequence[int]) -> int:
    """Return the seed of the global generators for a call."""
    return zlib.crc32(repr(key).encode())
