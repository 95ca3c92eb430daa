"""Do two versions of fedsim compute the same numbers?

Plays small cases of every algorithm by the code of both, compares digests, final states, counts and
metrics, and ends with 1 where any differ.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path
from textwrap import shorten
from typing import Any

from .cases import CASES, ON_TWO_RANKS, tolerance
from .commits import git, outcomes, processor, tree_of
from .compare import difference
from .random_cases import random_cases

GOLDEN = Path(__file__).with_name("golden.json")


def main() -> int:
    """Return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.golden", description=__doc__)
    parser.add_argument("old", nargs="?", help="a commit (default: where this branch left main)")
    parser.add_argument("new", nargs="?", help="a later one (default: the working tree as it is)")
    parser.add_argument("--shipped", action="store_true", help="play the short forms of all shipped scenarios instead")
    parser.add_argument("--random", type=int, metavar="N", help="play N random scenarios of the search instead")
    parser.add_argument(
        "--update", nargs="*", metavar="CASE", help="only write the numbers of these cases, or of all, to golden.json"
    )
    given = parser.parse_args()
    if given.update is not None:
        if unknown := [name for name in given.update if name not in CASES]:
            parser.error(f"--update: tests/golden/cases.py has no case {unknown[0]!r}")
        return _update(given.update)
    old, new = tree_of(given.old or git("merge-base", "HEAD", "main").decode().strip()), tree_of(given.new)
    if old == new:
        print("both have the same code; name an older commit")
        return 0
    if given.random:
        jobs = {1: random_cases(given.random)}
        return _report(outcomes(old, jobs), outcomes(new, jobs), with_texts=True)
    play = _shipped if given.shipped else _cases
    return _report(play(old), play(new))


def _cases(tree: str) -> dict[str, Any]:
    return outcomes(tree, {1: CASES, 2: {f"{name}, 2 ranks": CASES[name] for name in ON_TWO_RANKS}})


def _shipped(tree: str) -> dict[str, Any]:
    """Play a tree's own scenarios, but those on real clocks, which never end in the same numbers twice."""
    found = git("grep", "--files-without-match", "kind: live", tree, "--", "scenarios/*.yaml").decode().split()
    files = [file.partition(":")[2] for file in found]
    return outcomes(tree, {1: {file: file for file in files}})


def _report(old: Mapping[str, Any], new: Mapping[str, Any], with_texts: bool = False) -> int:
    """Print a line for each case that differs or cannot be compared; return 1 if any differs, or none agrees."""
    agree, differ, others = 0, 0, 0
    missing = {"refused": "there is no such case"}
    for name in {**old, **new}:
        before, after = old.get(name, missing), new.get(name, missing)
        trouble = before.get("refused") or before.get("failed")
        before = {part: value for part, value in before.items() if with_texts or part != "texts"}
        text = "" if trouble else difference(before, after)
        if trouble:
            print(shorten(f"{name}: not compared, since the older version does not play it: {trouble}", 200))
            others += 1
        elif text:
            print(f"{name}: {text}")
            differ += 1
        else:
            agree += 1
    print(f"{agree} cases agree, {differ} differ" + (f", {others} not compared" if others else ""))
    return int(differ > 0 or agree == 0)


def _update(names: list[str]) -> int:
    """Write the working tree's last counts and metrics of these cases, by default of all, and say what moved."""
    stored = json.loads(GOLDEN.read_text()) if GOLDEN.exists() else {}
    old = stored.get("cases", {})
    new = outcomes(tree_of(None), {1: {name: CASES[name] for name in names or CASES}})
    for name, outcome in new.items():
        text = difference(old[name], outcome, tolerance(name)) if name in old else difference({}, outcome) or "new"
        if text:
            print(f"{name}: {text}")
    if not all("digest" in outcome for outcome in new.values()):
        print(f"{GOLDEN.name} is left as it is: every case must play")
        return 1
    made = {"torch": version("torch"), "processor": processor()}
    kept = {
        name: {"counts": {n: count for n, count in outcome["counts"].items() if count}, "metrics": outcome["metrics"]}
        for name, outcome in new.items()
    }
    if names:  # The other cases keep their numbers and their origin.
        made = stored.get("made with", made)
        kept = old | kept
    GOLDEN.write_text(json.dumps({"made with": made, "cases": kept}, indent=1) + "\n")
    print(f"{GOLDEN.name} is written. If old numbers have moved, say why under 'Changed results' in CHANGELOG.md")
    return 0


if __name__ == "__main__":
    sys.exit(main())
