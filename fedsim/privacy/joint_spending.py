"""Total privacy cost of several runs on the same data."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from fedsim.errors import InputError
from fedsim.privacy.ledger import FILE, Ledger, read, whole
from fedsim.privacy.sampled import total_epsilon

SAME = ("unit", "relation", "delta")


def refuse_mixtures(sections: Iterable[tuple[str, dict[str, Any] | None]]) -> None:
    """Check that all runs of a study have the same kind of privacy guarantee, so that their epsilons are comparable.

    Args:
        sections: name of each run, and its privacy section with defaults, or None.

    Raises:
        InputError: the guarantees differ. The message names the runs and the difference.
    """
    private_runs = [(name, section) for name, section in sections if section is not None]
    for name, section in private_runs[1:]:
        for key in SAME:
            first_name, first_section = private_runs[0]
            if section[key] != first_section[key]:
                raise InputError(
                    f"privacy.{key}: got {first_section[key]!r} in {first_name}, and {section[key]!r} in {name}. "
                    "The runs of a study need the same guarantee, so that their epsilons can be "
                    "compared and added"
                )


def composed(folders: Sequence[Path]) -> dict[str, Any] | None:
    """Return the total epsilon of all private runs, for the record or worker that each run exposes most.

    The result is None if no run is private. If some runs have no privacy section, the study as a whole gives no privacy
    guarantee.
    """
    texts = [(folder / FILE).read_text(encoding="utf-8") for folder in folders if (folder / FILE).exists()]
    ledgers = [read(text) for text in texts if whole(text)]  # an empty ledger means that the run had no release
    if not ledgers:
        return None
    first_header = ledgers[0][0]
    # Releases are counted by their noise multiplier and their sampling rate.
    counts = Counter[tuple[float, float]]()
    for header, entries in ledgers:
        ledger = Ledger(header["delta"], header["relation"], header["exposure"])
        ledger.write(entries)
        # The most exposed workers can differ between runs, so the sum is an upper bound.
        for z, rate, count in ledger.bound():
            counts[z, rate] += count
    all_events = tuple((z, rate, count) for (z, rate), count in sorted(counts.items()))
    spent = total_epsilon(all_events, first_header["delta"], first_header["relation"])
    return {
        "unit": first_header["unit"],
        "relation": first_header["relation"],
        "delta": first_header["delta"],
        "runs": len(ledgers),
        "unprotected_runs": len(folders) - len(ledgers),
        "epsilon_of_private_runs": spent,
        "epsilon": spent if len(ledgers) == len(folders) else math.inf,
        "note": "all runs used the same data: together they spend this, at the same delta",
    }
