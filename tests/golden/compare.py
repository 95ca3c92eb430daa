"""What is not the same in two outcomes of a case."""

from __future__ import annotations

import math
import operator
from collections.abc import Mapping
from functools import partial
from typing import Any

Outcome = Mapping[str, Any]


def difference(old: Outcome, new: Outcome, tolerance: Mapping[str, float] | None = None) -> str:
    """Say which parts of `old` (digest, state, counts, ...) differ in `new`, in what, and which agree; "": all do.

    A count that one side does not know is 0 there; metrics that only `new` has are no difference.

    Args:
        old, new: what `play` returned; of `old` some parts will do.
        tolerance: the arguments of `math.isclose` for the metrics. By default, they must be equal.
    """
    trouble = new.get("refused") or new.get("failed")
    if trouble:
        return f"does not play: {trouble}"
    same = partial(math.isclose, **tolerance) if tolerance else operator.eq
    differ, agree = [], []
    for part, before in old.items():
        names = _different(part, before, new.get(part, {}), same)
        if not before and not new.get(part):
            continue  # shipped scenarios leave no checkpoint
        if names:
            differ.append(f"{part} ({', '.join(names)})")
        else:
            agree.append(part)
    return f"differs in {', '.join(differ)}; agrees in {', '.join(agree) or 'nothing'}" if differ else ""


def _different(part: str, old: Any, new: Any, same: Any) -> list[str]:
    if part == "digest":
        return [] if old == new else [f"{old[:8]} -> {new[:8]}"]
    if part == "texts":
        return [f"{old.get(name)!r} -> {new.get(name)!r}" for name in {**old, **new} if old.get(name) != new.get(name)]
    if part in ("state", "tables"):
        return [name for name in {**old, **new} if old.get(name) != new.get(name)]
    if part == "counts":
        pairs, same = {name: (old.get(name, 0), new.get(name, 0)) for name in {**old, **new}}, operator.eq
    else:
        pairs = {name: (value, new.get(name, math.nan)) for name, value in old.items()}
    return [f"{name} {a} -> {b}" for name, (a, b) in pairs.items() if not same(a, b)]
