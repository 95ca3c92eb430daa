"""Tells the user's own data from public ones, which decides the default of `privacy.secure_noise`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from fedsim.system.authors import is_of_fedsim

# `fedsim verify` sets this variable for its jobs. Their noise is then seeded, and they save no model.
VERIFYING = "FEDSIM_VERIFYING"
INLINE_DATA = "centres", "curvatures", "values"  # keys of `problem`


def has_own_data(section: Mapping[str, Any] | None, options: Any) -> bool:
    """Return whether a section `problem` with these options has data of the user. None stands for an object."""
    if section is None or ":" in str(section.get("kind")):
        return True
    if section.get("kind") == "test_function":  # Its `function` only names a built-in one.
        return False
    if source := getattr(options, "data", None):
        return not (is_of_fedsim(type(source)) and source._is_public)
    has_own_text = section.get("corpus", "python_docs") != "python_docs"
    return has_own_text or any(section.get(key) is not None for key in (*INLINE_DATA, "file", "function", "command"))


def is_verifying() -> bool:
    return VERIFYING in os.environ
