"""Caches facts about classes without keeping these alive. A user's class may hold large arrays in its closures."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast
from weakref import WeakKeyDictionary

Function = TypeVar("Function", bound=Callable[..., Any])


def cache_by_class(function: Function) -> Function:
    """Cache a function whose first argument is a class, while that exists. Its result must not refer to the class."""
    results_by_class: WeakKeyDictionary[type, dict[Any, Any]] = WeakKeyDictionary()

    @wraps(function)
    def cached(cls: type, *arguments: Any, **options: Any) -> Any:
        key = (*arguments, *options.items())
        try:
            return results_by_class[cls][key]
        except KeyError:
            pass
        result = results_by_class.setdefault(cls, {})[key] = function(cls, *arguments, **options)
        return result

    return cast(Function, cached)
