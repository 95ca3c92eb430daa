"""A LaTeX table shows its question, keeps it with a reference, and has the rows of its frame."""

import pytest
from support.written_results import study

import fedsim
from fedsim.results.comparison.tables import latex, markdown

FINAL = {"metric": "loss", "best": "lowest", "at": "end"}
TARGET = {"metric": "loss", "best": "lowest", "to": "loss=4", "cost": "bytes"}
CURVES = {"A": [9, 6, 5, 1], "B": [9, 4, 4, 4], "C": [9, 8, 3, 2]}


def visible(frame):
    return "\n".join(line for line in latex(frame).splitlines() if not line.startswith("%"))


def three(folder, **facts):
    return study(folder, [(name, seed, curve) for name, curve in CURVES.items() for seed in (0, 1)], **facts)


def test_a_reference_adds_the_ratios_of_the_final_values(tmp_path):
    """The costs to a level, in which the best variant is the last one, stay out of the paper."""
    result = three(tmp_path, question=FINAL)
    frame = fedsim.compare(result, reference="B")
    ranking, ratios = visible(frame).split("final loss: ratio to B on common seeds")
    assert ranking.startswith(visible(fedsim.compare(result)))
    assert r"A & 0.25 \\" in ratios
    assert r"C & 0.5 \\" in ratios
    assert "bytes" not in ranking + ratios
    assert "| A | 0.25 |" in markdown(frame)


@pytest.mark.parametrize(
    ("options", "title"),
    [
        ({"columns": "bytes,gradients"}, r"cost to loss $\le$ 4"),
        ({"reference": "B"}, "Bytes sent to objective"),
        ({"at": "round=2", "columns": "loss,bytes"}, "value at round = 2"),
    ],
)
def test_every_table_shows_its_question(tmp_path, options, title):
    """It precedes the first table."""
    assert title in visible(fedsim.compare(three(tmp_path, question=TARGET), **options)).partition("toprule")[0]


@pytest.mark.parametrize(("question", "title"), [(FINAL, "final loss"), (TARGET, "cost to loss")])
def test_a_trimmed_frame_is_written_as_it_is(tmp_path, question, title):
    """This also holds if the whole frame would become a ranking."""
    text = visible(fedsim.compare(three(tmp_path, question=question)).drop(index="C"))
    assert title in text
    assert [name for name in CURVES if f"\n{name} & " in text] == ["A", "B"]


def test_a_changed_value_is_written(tmp_path):
    """The stored ranking would still have the old one."""
    frame = fedsim.compare(three(tmp_path, question=TARGET))
    frame.loc["A", ["bytes", "bytes_q1", "bytes_q3"]] = 777
    assert "777" in visible(frame)


@pytest.mark.slow
def test_a_trimmed_frame_keeps_published_names_and_the_note_on_untuned_costs(tmp_path):
    """The note is missing if the table only has the tuned cost."""
    result = fedsim.run(
        topology={"kind": "ring", "n": 4},
        problem={"kind": "quadratic", "dim": 3},
        baselines=["extra", "nids", "dgd"],
        select={"to": "distance=0.1", "cost": "communications", "trials": 2},
        schedule={"horizon": 10},
        folder=tmp_path,
    )
    frame = fedsim.compare(result, columns="communications,gradients", reference="extra")
    text = visible(frame[[not name.startswith("nids") for name in frame.index]])
    assert "ratio to EXTRA" in text
    assert "\nDGD" in text
    assert "nids" not in text.partition("bottomrule")[0].lower()
    assert "and equally good values can differ much in other costs." in text
    assert "equally good" not in visible(fedsim.compare(result))


def test_the_notes_are_not_indented(tmp_path):
    """They are as wide as the line, so an indentation would push them into the margin."""
    frame = fedsim.compare(three(tmp_path, question=TARGET), columns="bytes,gradients")
    frame.attrs["notes"] = ["a note"]
    assert r"\noindent\parbox{\linewidth}" in visible(frame)
