"""Logic reads the codes of notes, and only matches words in the folders of earlier versions."""

from pathlib import Path

from support.runs import final_result

import fedsim
from fedsim.errors import code_of
from fedsim.results.comparison.notes import caveat_notes, notes_of
from fedsim.results.migrations import current_study
from fedsim.results.note_codes import coded_notes

RING = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic", "dim": 2}, "schedule": {"horizon": 9}}


def test_the_summary_of_seeds_does_not_depend_on_the_words_of_a_note(tmp_path, monkeypatch):
    """The notes in `run.json` stay plain texts."""
    monkeypatch.setattr("fedsim.runtime.play.notes_on_growth", lambda *_: ["the loss rose"])
    study = final_result(fedsim.run, RING, algorithm={"kind": "dgd", "eta": 0.01}, seeds=2, folder=tmp_path)
    (summary,) = notes_of(study)
    assert summary.startswith("run got worse on 2 of 2 seeds (2 counted as diverged). On seed 0, the loss rose")
    assert [type(note) for note in study.runs[0].facts["notes"]] == [str]


def test_a_note_from_before_the_run_keeps_its_code(tmp_path):
    """Tables repeat the note on a method whose messages differ from its paper's."""
    result = fedsim.run(RING, algorithm={"kind": "admm"}, channel={"noise": 0.1}, folder=tmp_path)
    (note,) = caveat_notes(result)
    assert result.facts["note_codes"] == {note: "other messages"}


def test_words_only_count_in_a_folder_without_codes():
    """Such a folder is from version 0.12.0 or earlier."""
    facts = {"notes": ["loss grew from 1 to 90", "see whether the loss grew from the start", "cluster.network: no"]}
    without_codes, with_codes = (current_study(each, Path(), list) for each in (facts, facts | {"note_codes": {}}))
    assert [*map(code_of, coded_notes(without_codes))] == ["got worse", "", "cluster"]
    assert [*map(code_of, coded_notes(with_codes))] == ["", "", ""]
