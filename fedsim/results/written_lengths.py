"""Restores lengths such as `5 epochs` in a stored scenario. Reports use this, so it must not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def as_written(sections: Any, keys: list[str], text: Any, rounds: Any) -> Any:
    """Undo an item of `epochs.converted_lengths`, unless the length has changed since, as in an extended run."""
    if not keys:
        return text if sections == rounds else sections
    if not isinstance(sections, Mapping) or keys[0] not in sections:
        return sections
    return {**sections, keys[0]: as_written(sections[keys[0]], keys[1:], text, rounds)}
