"""Total privacy cost of several runs on the same data."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from fedsim.errors import InputError, RunError
from fedsim.privacy.ledger import FILE, SECURE_KEY, Entry, Ledger, read, without_incomplete_line
from fedsim.privacy.sampled import Events, total_epsilon

NEIGHBOURS = ("unit", "relation")  # Only releases for the same neighbouring data sets can be composed.
TRUSTS = ("central", "secagg", "pairwise", "local")  # from the weakest guarantee to the strongest


def refuse_mixtures(sections: Iterable[tuple[str, dict[str, Any] | None]]) -> None:
    """Check that all runs of a study have the same kind of privacy guarantee, so that their epsilons are comparable.

    Args:
        sections: name of each run, and its privacy section with defaults, or None.

    Raises:
        InputError: the guarantees differ. The message names the runs and the difference.
    """
    private_runs = [(name, section) for name, section in sections if section is not None]
    if not private_runs:
        return
    first_name, first_section = private_runs[0]
    for name, section in private_runs[1:]:
        for key in (*NEIGHBOURS, "delta"):
            if section[key] != first_section[key]:
                raise InputError(
                    f"privacy.{key}: got {first_section[key]!r} in {first_name}, and {section[key]!r} in {name}. "
                    "The runs of a study need the same guarantee, so that their epsilons can be "
                    "compared and added"
                )


def composed(folders: Sequence[Path], further: Iterable[Path] = ()) -> dict[str, Any] | None:
    """Return the total epsilon of several runs on the same data, or None if no run is private.

    Each run counts with its worst case, the record or worker about which it reveals most. If some runs have no privacy
    section, the study as a whole gives no privacy guarantee. The `further` folders, of runs that the study has
    replaced, count if they have the same unit and relation. The entry `left_out` names the others.
    """
    ledgers = [ledger for ledger in map(_ledger_in, folders) if ledger]
    if not ledgers:
        return None
    # Every run without a usable ledger counts as unprotected, even if its file is only empty.
    n_unprotected = len(folders) - len(ledgers)
    # All runs of a study have the same delta, protected unit and neighbouring relation, so any header will do.
    header, _ = ledgers[0]
    left_out = []
    for folder in further:
        try:
            ledger = _ledger_in(folder)
        except RunError:  # The file is damaged.
            left_out.append(folder.name)
            continue
        if ledger and all(ledger[0][key] == header[key] for key in NEIGHBOURS):
            ledgers.append(ledger)
        elif ledger:
            left_out.append(folder.name)

    trainings = _joint_events(ledgers)
    accuracies = tuple((own["accuracy"].z, 1.0, 1) for own, _ in ledgers if "accuracy" in own)
    # With one common split, a record affects either the models or their accuracies.
    splits = {own.get("split") for own, _ in ledgers}
    parts = (trainings, accuracies) if accuracies and len(splits) == 1 and all(splits) else (trainings + accuracies,)
    epsilon = max(total_epsilon(events, header["delta"], header["relation"]) for events in parts)
    conditions: dict[str, Any] = {
        "trust": min((header.get("trust", TRUSTS[0]) for header, _ in ledgers), key=TRUSTS.index),
        "secure_noise": {entry.key for _, entries in ledgers for entry in entries} == {SECURE_KEY},
    }
    if colluding := [header["colluding"] for header, _ in ledgers if "colluding" in header]:
        conditions["colluding"] = min(colluding)
    return {
        **conditions,
        **({"left_out": left_out} if left_out else {}),
        "unit": header["unit"],
        "relation": header["relation"],
        "delta": header["delta"],
        "runs": len(ledgers),
        "unprotected_runs": n_unprotected,
        "epsilon_of_private_runs": epsilon,
        "epsilon": epsilon if n_unprotected == 0 else math.inf,
        "note": "all runs used the same data: together they spend this",
    }


def _ledger_in(folder: Path) -> tuple[dict[str, Any], list[Entry]] | None:
    text = (folder / FILE).read_text(encoding="utf-8", errors="replace") if (folder / FILE).exists() else ""
    # A ledger without any complete line has no release, and not even a header.
    return read(text) if without_incomplete_line(text) else None


def _joint_events(ledgers: Sequence[tuple[dict[str, Any], list[Entry]]]) -> Events:
    """Return the releases of all runs, counted by their noise multiplier and their sampling rate.

    `ledgers` has the header and the entries of each run. The result is an upper bound: it adds up the worst cases of
    the runs, although they may belong to different workers.
    """
    counts = Counter[tuple[float, float]]()
    for header, entries in ledgers:
        for z, rate, count in _worst_case_releases(header, entries):
            counts[z, rate] += count
    return tuple((z, rate, count) for (z, rate), count in sorted(counts.items()))


def _worst_case_releases(header: dict[str, Any], entries: list[Entry]) -> list[tuple[float, float, int]]:
    """Return releases (noise multiplier, sampling rate, count) that reveal at least as much as any worker of a run."""
    ledger = Ledger(header["delta"], header["relation"], header["exposure"])
    ledger.write(entries)  # This ledger has no file, so it only adds up the entries in memory.
    return ledger.bound()
