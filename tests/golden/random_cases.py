"""Random scenarios from the search for combinations, as cases that the code of any commit can run."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any


def random_cases(count: int) -> dict[str, list[dict[str, Any]]]:
    """Return the scenarios 0 to `count - 1` of the search, by name.

    Many of them combine keys that do not fit together. So each is followed by forms with fewer of its changes, of which
    the first valid one runs.
    """
    sys.path.insert(0, str(Path(__file__).parents[1]))
    from search.explore import draft_of
    from search.scenarios import Draft

    cases = {}
    for number in range(count):
        if draft := draft_of(number):
            lengths = range(len(draft.changes), -1, -1)
            cases[f"scenario {number}"] = [Draft(draft.plain, draft.changes[:n]).scenario() for n in lengths]
    return cases
