"""Names stay text in Markdown."""

from html import escape

import pytest
from markdown_it import MarkdownIt
from support.written_results import study

import fedsim
from fedsim.results.comparison.caveats import edge_notes
from fedsim.results.comparison.tables import as_markdown, lines_of, written
from fedsim.scenario.grid import UNSETTLED
from fedsim.scenario.stored_baselines import ON_STORED_VALUES

render = MarkdownIt().enable(["table", "strikethrough"]).render
NAMES = [
    "a <ours>",
    "*a*",
    "A* and B*",
    "_a_",
    "__init__",
    "`a`",
    "[a](b)",
    "~~a~~",
    "a &amp; b",
    r"a\|b",
    "a\\",
    "a|b",
]


@pytest.mark.parametrize("name", NAMES)
def test_a_name_is_shown_as_it_is(name):
    """This holds in a cell and in a bold title."""
    assert f"<td>{escape(name)}</td>" in render("\n".join(lines_of(["variant", "loss"], [[name, "1"]])))
    assert render(as_markdown(f"x {name} y", "**")) == f"<p><strong>x {escape(name)} y</strong></p>\n"


def test_ordinary_cells_get_no_backslash():
    """Markdown is also what a log shows."""
    for text in "own_test_f1", "2.5* [1, 3]", "loss <= 0.1", "p < 0.05", "R&D":
        assert as_markdown(text) == text


def test_a_study_shows_its_names_in_all_parts(tmp_path):
    """The conclusion and the notes name variants, too."""
    result = study(tmp_path, [(name, seed, [9, k + seed / 9]) for k, name in enumerate(NAMES[:2]) for seed in range(3)])
    for text in written(fedsim.compare(result)), fedsim.answer(result)._markdown():
        assert "<ours>" not in render(text)
        assert "<em>a</em>" not in render(text)
        assert "a &lt;ours&gt;" in render(text)


def test_stored_baselines_get_no_advice_on_the_tuning(tmp_path):
    """More trials or seeds cannot change stored values."""
    choices = [{"variant": name, "value": 1.0, "edges": [UNSETTLED]} for name in ("mine", "nids")]
    options = {"mine": {}, "nids": {"notes": [ON_STORED_VALUES]}}
    runs = [(name, seed, [9, 5], options[name]) for name in options for seed in range(3)]
    choices.append({"variant": "steady", "value": 2.0, "edges": []})
    runs += [("steady", seed, [9, 2]) for seed in range(3)]
    result = study(tmp_path, runs, select={"metric": "loss", "best": "lowest", "at": "end", "choices": choices})
    assert len(edge_notes(result)) == 2
    caveats = fedsim.answer(result).caveats
    assert sum("nids" in note for note in caveats) >= 2
    assert ["nids" in note for note in caveats if "select." in note] == [False, False]
