"""The defaults of the versions up to 0.14.0 that have changed since. Their stored scenarios may lack these keys."""

from __future__ import annotations

from pathlib import Path
from typing import Any


def with_defaults(sections: dict[str, Any], base: Path) -> dict[str, Any]:
    """Return the sections of one run, with the old value of each changed default that they do not set.

    The sections are not checked yet, and may be or contain Python objects. Other runs share them, so they stay
    unchanged. File names are relative to `base`.
    """
    privacy = sections.get("privacy")
    if isinstance(privacy, dict) and "secure_noise" not in privacy:
        sections = sections | {"privacy": privacy | {"secure_noise": False}}
    return sections
