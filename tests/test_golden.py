"""Final counts and metrics of small runs are those in `golden/golden.json`, whatever has been rewritten since."""

import json
import re

import pytest
from golden.cases import CASES, tolerance
from golden.compare import difference
from golden.play import play
from support.kinds import assert_covered

import fedsim


def test_every_algorithm_has_a_case(request):
    """For a registered algorithm without a case in `golden/cases.py`, the error asks for one."""
    spellings = [case for cases in CASES.values() for case in (cases if isinstance(cases, list) else [cases])]
    place = "tests/golden/cases.py, and run `python -m tests.golden --update CASE`"
    assert_covered("algorithm", {case["algorithm"]["kind"] for case in spellings}, place)
    stored = json.loads((request.path.parent / "golden" / "golden.json").read_text())["cases"]
    for name in CASES:
        assert name in stored, f"run `python -m tests.golden --update {name}`"


@pytest.fixture(scope="module")
def played(tmp_path_factory):
    """Return the folder of all cases, and what came out of each."""
    folder = tmp_path_factory.mktemp("golden")
    return folder, play(CASES, folder)


@pytest.mark.timeout(1800)  # it compiles every kernel where a checkout is new
def test_numbers_are_those_of_the_repository(played, request):
    """No algorithm's counts have moved, nor its metrics by more than their precision explains."""
    golden = json.loads((request.path.parent / "golden" / "golden.json").read_text())
    moved = []
    for name, outcome in played[1].items():
        text = difference(golden["cases"].get(name, {"counts": {}}), outcome, tolerance(name))
        moved += [f"{name}: {text}"] if text else []
    hint = "if that is meant, run `python -m tests.golden --update CASE`"
    assert not moved, "\n".join(moved) + f"\nagainst numbers made with {golden['made with']}; {hint}"


def test_notes_agree_with_what_was_counted(played):
    """Only methods that computed no gradients have a note about it, and no method warns of its defaults."""
    for run in [fedsim.load(file.parent) for file in played[0].rglob("run.json")]:
        notes, totals = "\n".join(run.facts["notes"]), run.facts["totals"]
        averages = run.facts["algorithm"] in ("randomised_gossip", "accelerated_gossip")
        assert ("takes no gradients" in notes) == (averages and run.facts["problem"]["kind"] != "consensus"), notes
        assert averages <= (totals["gradients"] == 0)
        assert not re.search("diverge|drift apart|tear", notes), f"{run.facts['algorithm']}: {notes}"
