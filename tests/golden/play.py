"""Plays scenarios with the fedsim that is on the path, through its public interface alone: old commits play them, too.

`python play.py CASES.json OUTCOMES.json` writes what came out; without the second file (other ranks) it only plays.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
import traceback
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

import fedsim

Outcome = dict[str, Any]


def play(cases: Mapping[str, Any], folder: Path, read: bool = True) -> dict[str, Outcome]:
    """Play each case in a folder of its own and return what came out, by name.

    Args:
        cases: scenarios; a list holds spellings of one, of which the first that is accepted is played; a text is a
            file, whose short form is played.
        folder: where the results go.
        read: whether to look at the results; only one process of a job does.
    """
    return {name: _played(case, folder / str(place), read) for place, (name, case) in enumerate(cases.items())}


def _played(case: Any, folder: Path, read: bool) -> Outcome:
    refusals = []
    for place, scenario in enumerate(case if isinstance(case, list) else [case]):
        try:
            result = fedsim.run(scenario, short=isinstance(scenario, str), folder=folder / str(place))
            outcome = _outcome(result) if read else {}
        except fedsim.InputError as error:
            refusals.append(_text(error, folder))
            continue
        except fedsim.Diverged as error:
            outcome = {"digest": "diverged", "texts": {"error": _text(error, folder)}}
        except Exception as error:  # the others are worth playing
            where = traceback.extract_tb(error.__traceback__)[-1]
            text = f"{type(error).__name__}: {error} ({Path(where.filename).name}:{where.lineno})"
            return {"failed": " ".join(text.split())}
        texts = {f"error of form {number}": refusal for number, refusal in enumerate(refusals)}
        return outcome | {"texts": outcome.get("texts", {}) | texts}
    return {"refused": " / ".join(refusals)}


def _text(error: Exception, folder: Path) -> str:
    """Return a message in one line, without the temporary folder in which the code and the results lie."""
    return " ".join(str(error).replace(str(folder.parents[1]), "...").split())


def _outcome(result: Any) -> Outcome:
    """Return digest, hashes of the last checkpoint's real numbers, counts and metrics of a run, or of a study."""
    outcome: Outcome = {"digest": result.digest, "state": {}, "counts": {}, "metrics": {}, "tables": {}}
    for run in result.runs:
        # In a sweep, a folder's name ends with a hash, which includes the version of fedsim.
        label = f"{re.sub('-[0-9a-f]{12}$', '', run.folder.name)}: " if len(result.runs) > 1 else ""
        totals, last = run.facts["totals"], run.metrics.iloc[-1].dropna()
        metrics = {name: float(value) for name, value in last.items() if name not in (*totals, "wall_seconds")}
        for part, found in (("state", _state(run.folder)), ("counts", totals), ("metrics", metrics)):
            outcome[part] |= {label + name: value for name, value in found.items()}
        rows = run.metrics.drop(columns="wall_seconds").to_csv(float_format=repr)
        outcome["tables"][label + "all rows"] = hashlib.sha256(rows.encode()).hexdigest()
    return outcome


def _state(folder: Path) -> dict[str, str]:
    """Return type and hash of each array of real numbers in a run's checkpoint; the others are counts."""
    found = {}
    for file in (folder / "checkpoint").glob("*.npz"):
        with np.load(file) as arrays:
            found |= {
                n: f"{a.dtype} {hashlib.sha256(a.tobytes()).hexdigest()}"
                for n, a in arrays.items()
                if a.dtype.kind == "f"
            }
    return found


if __name__ == "__main__":
    given, *written = map(Path, sys.argv[1:])
    expected = Path(os.environ["PYTHONPATH"])
    assert Path(fedsim.__file__).is_relative_to(expected), f"{fedsim.__file__} is on the path before {expected}"
    outcomes = play(json.loads(given.read_text()), given.with_suffix(""), read=bool(written))
    for file in written:
        file.write_text(json.dumps(outcomes))
