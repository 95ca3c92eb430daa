"""Panels and columns: runs by folder, or by any part of their scenario."""

import json
import math

import pandas as pd
import pytest
from support.written_results import conclusion, study

import fedsim
from fedsim.errors import InputError
from fedsim.results.comparison.grouping import grouped
from fedsim.results.comparison.tables import as_json, markdown, written


@pytest.fixture
def rings(tmp_path):
    """Two studies of one name on graphs of 8 and 16 nodes."""
    found = []
    for n in (8, 16):
        found.append(study(tmp_path / f"ring{n}", [("A", 0, [9, 1]), ("B", 0, [9] * (n // 4) + [1])]))
        for run in found[-1].runs:
            (run.folder / "scenario.yaml").write_text(f"topology: {{kind: ring, n: {n}}}\nproblem: {{kind: ridge}}\n")
    return found


def test_a_group_is_a_folder_a_key_or_a_section(rings):
    """The same methods have the same names in all groups; titles say what differs."""
    for by, titles in (
        ("folder", ["ring8", "ring16"]),
        ("topology.n", ["n = 8", "n = 16"]),
        ("topology", ["n = 8", "n = 16"]),
    ):
        groups = grouped("plot", rings, by)
        assert list(groups) == titles
        assert [list(lines) for lines in groups.values()] == [["A", "B"]] * 2
    assert list(grouped("plot", rings, "problem.kind")) == ["ridge"]
    assert list(grouped("plot", rings)[""]) == ["ring8: A", "ring8: B", "ring16: A", "ring16: B"]


def test_what_the_title_says_is_left_out_of_names(tmp_path):
    """`A, n=8` and `A, n=16` are one method; `LED, 5 local steps` keeps its steps."""
    names = ["A, n=8", "LED, 5 local steps, n=8", "A, n=16", "LED, 5 local steps, n=16"]
    found = study(tmp_path, [(name, 0, [9, 1]) for name in names])
    for run in found.runs:
        (run.folder / "scenario.yaml").write_text(f"topology: {{n: {run.variant.rpartition('=')[2]}}}\n")
    groups = grouped("plot", [found], "topology.n")
    assert {title: list(lines) for title, lines in groups.items()} == {
        "n = 8": ["A", "LED, 5 local steps"],
        "n = 16": ["A", "LED, 5 local steps"],
    }


def test_an_unknown_key_is_refused(rings):
    """The error names the closest key that the scenarios have."""
    with pytest.raises(InputError, match=r"no run has the key 'topology.m' \(did you mean 'topology.n'\?\)"):
        grouped("plot", rings, "topology.m")


def test_a_pivot_has_a_column_for_each_value(rings):
    """Markdown, LaTeX, JSON and the frame have variants as rows and graphs as columns."""
    frame = fedsim.compare(rings, to="loss=1", columns="bytes,round", pivot="topology.n")
    assert "| variant | bytes, n = 8 | bytes, n = 16 | round, n = 8 | round, n = 16 |" in markdown(frame)
    assert "| B | 20 | 40 | 2 | 4 |" in markdown(frame)
    assert frame["bytes"].unstack().loc["B"].to_dict() == {"n = 8": 20, "n = 16": 40}
    assert r"\cmidrule(lr){2-3}\cmidrule(lr){4-5}" in written(frame, "latex")
    assert '"n = 16": {' in as_json(frame)


@pytest.mark.slow
def test_methods_look_the_same_in_all_panels(rings, tmp_path):
    """One legend names each method once, although the second panel lacks the first method."""
    rings[1].facts["runs"].pop(0)
    drawn = fedsim.plot(rings, against="bytes", panels="folder", width="column", out=tmp_path / "f.svg", ylim="0.5,")
    first, second = ({line.get_label(): line.get_color() for line in axis.get_lines()} for axis in drawn.figure.axes)
    assert first["B"] == second["B"] != first["A"]
    assert [text.get_text() for text in drawn.figure.legends[0].get_texts()] == ["A", "B"]
    assert [axis.get_title() for axis in drawn.figure.axes] == ["ring8", "ring16"]
    assert drawn.figure.axes[0].get_ylim()[0] == drawn.figure.axes[1].get_ylim()[0] == 0.5


@pytest.mark.slow
def test_a_study_that_reports_an_axis_is_shown_by_it(tmp_path):
    """`reported` in study.json gives panels, columns and a sentence for each value, unless another way is asked for."""
    runs = [(f"{name}, n={n}", 0, [9, end * n]) for n in (1, 2) for name, end in (("A", 1), ("B", 2))]
    found = study(tmp_path, runs, reported="topology.n")
    for run in found.runs:
        (run.folder / "scenario.yaml").write_text(f"topology: {{n: {run.variant[-1]}}}\n")
    assert found.compare(at="round=1")["loss"].unstack().to_dict() == {
        "n = 1": {"A": 1, "B": 2},
        "n = 2": {"A": 2, "B": 4},
    }
    assert list(found.compare(at="round=1", pivot="").index) == [run.variant for run in found.runs]
    assert conclusion(found, "loss", "bytes").splitlines() == [
        "n = 1: By the final loss, A has the lowest value (1), followed by B (2). This rests on one seed",
        "n = 2: By the final loss, A has the lowest value (2), followed by B (4). This rests on one seed",
    ]
    drawn = found.plot(metric="loss", against="bytes", out=tmp_path / "f.png")
    assert [axis.get_title() for axis in drawn.figure.axes] == ["n = 1", "n = 2"]


@pytest.mark.parametrize("index", [["A"], pd.MultiIndex.from_tuples([("A", "n = 8")])])
def test_json_has_exact_numbers(index):
    """Small numbers keep all digits, infinity is a text as in `run.json`, and a missing value is null."""
    frame = pd.DataFrame({"loss": 3e-12 / 7, "epsilon": math.inf, "bytes": math.nan, "runs": 2}, index=index)
    row = json.loads(as_json(frame))["A"]
    assert row.get("n = 8", row) == {"loss": 3e-12 / 7, "epsilon": "inf", "bytes": None, "runs": 2}


def test_close_values_get_separate_groups(rings):
    """A title has as many digits as its value."""
    for result, momentum in zip(rings, (0.9999999, 0.99999999), strict=True):
        for run in result.runs:
            (run.folder / "scenario.yaml").write_text(f"algorithm: {{momentum: {momentum}}}\n")
    assert list(grouped("plot", rings, "algorithm.momentum")) == ["momentum = 0.9999999", "momentum = 0.99999999"]
