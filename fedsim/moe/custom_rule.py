"""Custom balancing rules: functions `(error, memory, KEYS...) -> (direction, next memory)`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import Field, WithJsonSchema
from pydantic.json_schema import SkipJsonSchema

from fedsim.components import registry
from fedsim.errors import InputError, quoted
from fedsim.system.annotations import signature

_SECTION = {"type": "object", "properties": {"kind": {"type": "string", "pattern": ":"}}, "required": ["kind"]}
Custom = (
    Annotated[str, Field(pattern=".+:.+")]
    | Annotated[dict[str, Any], WithJsonSchema(_SECTION)]
    | SkipJsonSchema[Callable[..., Any]]
)


def function_of(rule: Any, base: Path, key: str) -> Callable[..., Any]:
    """Return the function of a `Custom` rule with the values of its keys. `key` is its name in errors."""
    keys = dict(rule) if isinstance(rule, Mapping) else {"kind": rule}
    kind = keys.pop("kind", None)
    if not callable(kind) and not (isinstance(kind, str) and ":" in kind):
        raise InputError(f"{key}.kind: got {quoted(kind)}. Use file.py:function, or a built-in rule without a section")
    function = registry.find(key, kind, base)
    if isinstance(function, type) or not callable(function):
        raise InputError(f"{key}: {quoted(kind)} is no function. Define it as (error, memory, KEYS...)")
    try:
        signature(function).bind("error", "memory", **keys)
    except TypeError as error:
        raise InputError(
            f"{key}: the function {signature(function)} cannot be called: {error}. It must take the error, the memory"
            " and the keys next to kind"
        ) from None
    return partial(function, **keys)


def applied(function: Callable[..., Any], error: torch.Tensor, memory: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """Return the directions and the next memories, `[..., E]` each.

    The function gets copies `[E]` for one layer of one host. So a mean or a norm in it cannot mix hosts or layers.
    """
    n_experts = memory.shape[-1]
    results = []
    for row in zip(error.expand_as(memory).reshape(-1, n_experts), memory.reshape(-1, n_experts), strict=True):
        result = function(*(part.clone() for part in row))
        parts = result if isinstance(result, tuple | list) else [result]
        shapes = [list(part.shape) if isinstance(part, torch.Tensor) else type(part).__name__ for part in parts]
        if shapes != [[n_experts]] * 2:
            raise InputError(
                f"bias_rule: the function returned {' and '.join(map(str, shapes))}. Return two tensors of the shape"
                f" [{n_experts}]: the direction and the next memory"
            )
        results.append(torch.stack([part.detach().to(memory) for part in parts]))
    stacked = torch.stack(results, dim=1)
    if not stacked.isfinite().all():
        raise InputError("bias_rule: the function returned nan or inf. Check its divisions, since all errors can be 0")
    return stacked.reshape(2, *memory.shape).unbind()
