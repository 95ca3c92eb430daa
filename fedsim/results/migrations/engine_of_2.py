"""The section `engine` in format 2, whose runs never used TF32."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def with_full_precision(sections: dict[str, Any]) -> dict[str, Any]:
    engine = sections.get("engine")
    if not isinstance(engine, Mapping) or engine.get("device") != "cuda":
        return sections
    return sections | {"engine": {"tf32": False, **engine}}
