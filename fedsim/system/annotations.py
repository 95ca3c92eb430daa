"""Reads users' functions and classes, whose annotations may name types that only a type checker imports.

Annotations are evaluated when they are first read. `inspect` then raises a NameError for such names.
"""

from __future__ import annotations

import annotationlib
import inspect
from collections.abc import Callable
from typing import Any


def signature(function: Callable[..., Any], **options: Any) -> inspect.Signature:
    """Return `inspect.signature`, with forward references for undefined names unless `eval_str` is set."""
    if not options.get("eval_str"):
        options["annotation_format"] = annotationlib.Format.FORWARDREF
    return inspect.signature(function, **options)


def own_annotations(cls: type) -> dict[str, Any]:
    """Return the annotations of a class without inherited ones. They are texts if one has an undefined name."""
    try:
        return inspect.get_annotations(cls)
    except NameError:
        return annotationlib.get_annotations(cls, format=annotationlib.Format.STRING)


def advice_on_undefined(name: str) -> str:
    return f"fedsim needs the type {name}, which is not defined at run time. Import it outside of `if TYPE_CHECKING`"
