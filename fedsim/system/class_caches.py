"""Caches facts about classes without keeping these alive. A user's class may hold large arrays in its closures."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, lru_cache, wraps
from typing import Any, cast
from weakref import WeakKeyDictionary

from fedsim.system.authors import is_of_fedsim

RECENT_CUSTOM = 16


def cache_by_class[Function: Callable[..., Any]](function: Function) -> Function:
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


def cache_recent_custom[Function: Callable[..., Any]](function: Function) -> Function:
    """Cache a function whose result refers to its first argument. Of classes that are not fedsim's, few stay cached."""
    of_built_in = cache(function)
    of_custom = lru_cache(RECENT_CUSTOM)(function)

    @wraps(function)
    def cached(code: Any, *arguments: Any, **options: Any) -> Any:
        return (of_built_in if is_of_fedsim(code) else of_custom)(code, *arguments, **options)

    return cast(Function, cached)
