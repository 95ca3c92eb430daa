"""In version 0.17.0, `data.ranges` gave every gap the middle of its range, also without privacy."""

from __future__ import annotations

from typing import Any


def preparation(content: dict[str, Any]) -> dict[str, Any]:
    return {"fills_middle": any(name in content.get("filled", ()) for name in content.get("ranges", ()))} | content


def with_defaults(sections: dict[str, Any]) -> dict[str, Any]:
    return sections | {"fills_middle": True}
