"""Tables against hand-made results: medians, quartiles, pairs; what was not reached, diverged or ended early."""

import io
import itertools
import math
import shutil
import subprocess
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.written_results import run, study
from typer.testing import CliRunner

import fedsim
from fedsim.cli.main import app
from fedsim.errors import InputError
from fedsim.results.compare import signed_rank
from fedsim.results.comparison.choices import question_of
from fedsim.results.comparison.curves import quartiles, reaching_row
from fedsim.results.comparison.tables import has_ranking, latex, markdown, written


def test_costs_to_a_value_are_medians_and_quartiles_of_what_was_paid(tmp_path):
    """Three runs pay 20, 30 and 50 bytes: median 30, quartiles 25 and 40, by hand."""
    runs = [("A", 0, [9, 5, 1]), ("A", 1, [9, 5, 4, 1]), ("A", 2, [9, 8, 7, 6, 5, 1])]
    row = study(tmp_path, runs).compare(to=("loss", 1)).loc["A"]
    assert (row["runs"], row["reached"], row["diverged"]) == (3, 3, 0)
    assert (row["bytes"], row["bytes_q1"], row["bytes_q3"]) == (30, 25, 40)
    assert row["wall_seconds"] == 1.5


def test_a_value_counts_from_where_it_is_kept(tmp_path):
    """A loss that dips under the goal and rises again has reached it only when it stays."""
    row = study(tmp_path, [("A", 0, [9, 0.5, 3, 0.9, 0.8])]).compare(to=("loss", 1)).loc["A"]
    assert row["bytes"] == 30


def test_the_goal_that_nobody_named_is_not_where_runs_begin(tmp_path):
    """The goal is a power of ten that all reach, or the worst final value, to two digits, if a run starts below it."""
    far = study(tmp_path / "far", [("A", 0, [5.0, 0.3, 0.03])])
    near = study(tmp_path / "near", [("A", 0, [0.9, 0.8, 0.6789])])
    assert far.compare().attrs["goal"] == 0.1
    assert near.compare().attrs["goal"] == 0.68
    assert near.compare().loc["A", "bytes"] == 20


def test_a_variant_that_ends_no_better_than_it_began_has_no_say_in_the_goal(tmp_path):
    """The goal of the other variants is used. A variant that got worse has not reached it, and no saving is stated."""
    found = study(tmp_path, [("good", 0, [9, 3, 0.4]), ("fair", 0, [9, 6, 0.8]), ("wild", 0, [9, 50, 400])])
    frame = found.compare()
    assert frame.attrs["goal"] == 1
    assert frame["reached"].tolist() == [1, 1, 0]


def test_a_variant_that_ends_worse_has_no_say_where_no_power_of_ten_lies_between(tmp_path):
    """Losses fall from 0.69 to 0.61 and 0.2; one rises to 3.9: the goal is 0.61, not 3.9, where all were at no cost."""
    runs = [("A", 0, [0.69, 0.65, 0.2]), ("B", 0, [0.69, 0.66, 0.61]), ("noise", 0, [0.69, 2.0, 3.9])]
    frame = study(tmp_path, runs).compare()
    assert frame.attrs["goal"] == 0.61
    assert frame["bytes"].fillna(-1).to_list() == [20, 20, -1]


def test_without_a_level_that_costs_anything_values_at_the_end_are_shown(tmp_path):
    """A common start has consensus 0, and losses may be negative. The goal is then the last common observation."""
    for name, metric, values in (("up", "consensus", [0.0, 0.3, 0.2]), ("below", "loss", [1.0, -2.0, -3.0])):
        runs = [("A", 0, values, {"metric": metric}), ("B", 0, [*values, values[-1] / 2], {"metric": metric})]
        frame = study(tmp_path / name, runs).compare()
        assert frame.attrs["question"] == "value at round = 2"
        assert frame.loc["A", metric] == frame.loc["B", metric] == values[-1]


def test_a_loss_on_held_out_records_comes_before_consensus(tmp_path):
    """What a model is for is asked before how far nodes are apart."""
    run(tmp_path / "a", "A", 0, [9.0, 0.5], metric="test_loss")
    frame = pd.read_parquet(tmp_path / "a" / "metrics.parquet")
    frame.insert(1, "consensus", [9.0, 0.5])
    frame.to_parquet(tmp_path / "a" / "metrics.parquet")
    assert fedsim.load(tmp_path / "a").compare().attrs["metric"] == "test_loss"


def test_the_first_question_is_the_test_accuracy_that_all_reach(tmp_path):
    """Whole percent that every run keeps; where none gets better than the best start, the next metric is asked."""
    options = {"metric": "test_accuracy"}
    better = study(tmp_path / "a", [("A", 0, [0.1, 0.5, 0.678], options), ("B", 0, [0.1, 0.9, 0.8], options)]).compare()
    assert (better.attrs["metric"], better.attrs["goal"]) == ("test_accuracy", 0.67)
    assert list(better["bytes"]) == [20, 10]
    level = study(tmp_path / "b", [("A", 0, [0.5, 0.2], options)]).compare()
    assert level.attrs["question"] == "value at round = 1"


def test_folders_of_one_name_are_told_apart_and_one_folder_counts_once(tmp_path):
    """`a/out` and `b/out` are two rows, never the median of both; the same folder twice is one."""
    for name, losses in (("a", [9, 1]), ("b", [9, 5, 1])):
        run(tmp_path / name / "out", None, 0, losses)
    folders = [tmp_path / "a" / "out", tmp_path / "b" / "out", tmp_path / "a" / ".." / "a" / "out"]
    frame = fedsim.compare(folders, to=("loss", 1))
    assert frame["runs"].to_dict() == {"a/out: made": 1, "b/out: made": 1}
    assert frame["bytes"].tolist() == [10, 20]


def test_what_is_not_reached_is_said_and_never_a_number(tmp_path):
    """With one of three runs short of the goal there is no median, and the table says one of three."""
    runs = [("A", 0, [9, 1]), ("A", 1, [9, 1]), ("A", 2, [9, 8]), ("B", 0, [9, 1])]
    frame = study(tmp_path, runs).compare(to=("loss", 1))
    assert math.isnan(frame.loc["A", "bytes"])
    assert frame.loc["A", "reached"] == 2
    assert "| A | 3 | not reached (1 of 3) |" in markdown(frame)
    assert "| B | 1 | 1 | 10 | 0.5 | 1 |" in markdown(frame)


def test_a_diverged_run_reaches_nothing_and_is_not_carried_on(tmp_path):
    """The last value of a diverged run is not used for higher costs, and the table says that the run diverged."""
    broken = {"status": "failed", "diverged": True}
    found = study(tmp_path, [("A", 0, [9, 1, 1, 1]), ("A", 1, [9, 0.5], broken), ("B", 0, [], broken)])
    frame = found.compare(at=("bytes", 20))
    assert math.isnan(frame.loc["A", "loss"])
    assert "| A | 2 | diverged (1 of 2) |" in markdown(frame)
    assert "| B | 1 | diverged (1 of 1) |" in markdown(frame)
    assert found.compare(at=("bytes", 10)).loc["A", "loss"] == 0.75
    assert "| A | 2 | not reached (1 of 2, 1 diverged) |" in markdown(found.compare(to=("loss", 1)))


def test_an_observation_without_a_value_is_never_passed_over_in_silence(tmp_path):
    """Where a run diverged it has no value, and where a black box gave none the note says whence the shown one is."""
    gone = {"status": "failed", "diverged": True}
    frame = study(tmp_path, [("A", 0, [9, 5, math.nan], gone), ("B", 0, [9, 5, math.nan])]).compare(at=("bytes", 20))
    assert "| A | 1 | diverged (1 of 1) |" in markdown(frame)
    assert "| B | 1 | 5 |" in markdown(frame)
    (note,) = frame.attrs["notes"]
    assert note == "B: loss has no value at bytes = 20 in 1 of 1 runs; the last known one is used, from bytes = 10"


def test_runs_of_a_variant_may_have_different_metrics(tmp_path):
    """A Flower app may report a metric only sometimes. Then it has no median, and the others have one."""
    metrics = {0: "train.first", 1: "train.second"}
    made = study(tmp_path, [("A", seed, [3, 2, 1], {"metric": name}) for seed, name in metrics.items()])
    table = made.compare(at=("round", 2))
    assert np.isnan(table.loc["A", "train.first"])
    assert table.loc["A", "runs"] == 2


def test_an_unfinished_study_shows_what_its_finished_runs_have(tmp_path):
    """The value of one seed of two is shown, with how many it is from; the waiting one has not missed the goal."""
    waiting = {"status": "waiting"}
    found = study(tmp_path, [("A", 0, [9, 1]), ("A", 1, [], waiting), ("B", 0, [], waiting)])
    assert "| A | 1 of 2 | 1 |" in markdown(found.compare(at=("bytes", 10)))
    assert "| A | 1 of 2 | 1 | 10 |" in markdown(found.compare(to=("loss", 1)))
    assert "| B | 0 of 1 | - |" in markdown(found.compare(to=("loss", 1)))


@pytest.mark.slow
@given(st.lists(st.integers(-4, 4), min_size=1, max_size=8))
def test_p_values_are_the_share_of_signs_that_are_as_extreme(differences):
    """Wilcoxon's test by its definition: of all signs of the ranks, ties sharing theirs, those as far out as these."""
    there = np.array([d for d in differences if d])
    ranks = pd.Series(np.abs(there)).rank().to_numpy()
    sums = [ranks[np.array(signs, bool)].sum() for signs in itertools.product((0, 1), repeat=len(there))]
    own = ranks[there > 0].sum()
    expected = min(1.0, 2 * min(np.mean(np.less_equal(sums, own)), np.mean(np.greater_equal(sums, own))))
    assert signed_rank(np.array(differences) / 3) == pytest.approx(expected)


def test_what_six_seeds_agree_on_has_a_star_and_what_five_do_has_none(tmp_path):
    """B pays half of A's bytes on every seed; LaTeX says below the table what the star means."""
    for seeds, star in ((5, ""), (6, "*")):
        runs = [(name, k, [9] * size + [1]) for name, size in (("A", 4), ("B", 2)) for k in range(seeds)]
        frame = study(tmp_path / str(seeds), runs).compare(to=("loss", 1))
        assert f"| B | {seeds} | 0.5{star} |" in markdown(frame)
        assert ("signed-rank" in latex(frame)) == bool(star)


def test_savings_are_told_in_the_cost_that_the_study_stops_at(tmp_path):
    """A budget of bytes asks who needs fewer of them; without one it is what the figure shows first."""
    found = study(tmp_path, [("A", 0, [9, 1])])
    assert question_of(found).cost == "gradients"
    (tmp_path / "A-0" / "scenario.yaml").write_text("stop: {loss: 0.1, bytes: 100}\n")
    assert question_of(fedsim.load(found.folder)).cost == "bytes"


def test_savings_of_methods_with_unlike_messages_are_told_in_bytes(tmp_path):
    """Fewer communications may be more traffic: only where all send messages of one size are they what counts."""
    found = study(tmp_path, [("A", 0, [9, 1]), ("B", 0, [9, 1])])
    for size, cost in ((5, "communications"), (10, "bytes")):
        for name, of in (("A", 5), ("B", size)):
            frame = pd.read_parquet(tmp_path / f"{name}-0" / "metrics.parquet")
            frame.assign(communications=frame["bytes"] / of).to_parquet(tmp_path / f"{name}-0" / "metrics.parquet")
        assert question_of(fedsim.load(found.folder)).cost == cost


def test_python_takes_what_the_command_line_takes(tmp_path):
    """A level as a text or a pair, results or their folders, one or several; the same table."""
    found = study(tmp_path, [("A", 0, [9, 5, 3])])
    frame = found.compare(at=("bytes", 10))
    for other in (
        found.compare(at="bytes=10"),
        fedsim.compare(tmp_path, at="bytes=10"),
        fedsim.compare([found], at=["bytes", 10]),
    ):
        pd.testing.assert_frame_equal(other, frame)
    assert str(frame) == markdown(frame)
    assert "<td>A</td>" in str(frame._repr_html_())
    with pytest.raises(InputError, match=r"at: got 'bytes'. Use NAME=NUMBER"):
        found.compare(at="bytes")


def test_a_value_by_a_cost_is_never_that_of_an_untrained_model(tmp_path):
    """By 5 bytes only the start was observed: there is no value, and the table says so."""
    frame = study(tmp_path, [("A", 0, [9, 5, 3]), ("B", 0, [9, 2])]).compare(at=("bytes", 5))
    assert frame["loss"].isna().all()
    assert "| A | 1 | not observed by then (1 of 1) |" in markdown(frame)
    assert "A: the first observation after the start is later than bytes = 5" in frame.attrs["notes"][0]


@pytest.mark.slow
@pytest.mark.parametrize("facts", [{"status": "killed"}, {"status": "failed", "diverged": False}])
def test_a_run_that_was_killed_or_failed_is_not_called_diverged(tmp_path, facts):
    """Tables, notes and figures say what became of it."""
    found = study(tmp_path, [("A", 0, [9, 1, 1]), ("B", 0, [9, 0.5], facts)])
    frame = found.compare(at=("bytes", 20))
    text = markdown(frame) + " ".join(found.plot(metric="loss", against="bytes")[1].read_text().split())
    assert (frame.loc["B", "diverged"], frame.loc["B", "failed"]) == (0, 1)
    assert "failed (1 of 1)" in text
    assert f"({facts['status']})" in text
    assert "diverged" not in text


def test_values_by_a_cost_are_the_last_observed(tmp_path):
    """By 25 bytes, observed at 20 and 30, the value at 20 counts; a run that ended before is said to have."""
    found = study(tmp_path, [("A", 0, [9, 5, 3, 1]), ("B", 0, [9, 2])])
    frame = found.compare(at=("bytes", 25))
    assert frame["loss"].tolist() == [3, 2]
    assert frame["ended"].tolist() == [0, 1]
    assert frame.attrs["notes"] == ["B: 1 of 1 runs ended before bytes = 25; their last values are used"]
    assert "B: 1 of 1 runs ended before" in markdown(frame)


def test_pairs_are_of_equal_seeds(tmp_path):
    """Ratios of costs and differences of values are taken seed by seed, then their median; other seeds are no pairs."""
    runs = [("A", s, [9] * k + [1]) for s, k in ((0, 2), (1, 4), (2, 10))]
    runs += [("B", s, [9] * k + [1]) for s, k in ((0, 1), (1, 1), (7, 1))]
    found = study(tmp_path, runs)
    row = found.compare(to=("loss", 1)).loc["B"]
    assert row["pairs"] == 2
    assert (row["bytes_vs"], row["bytes_vs_q1"], row["bytes_vs_q3"]) == (0.375, 0.3125, 0.4375)
    assert "*ratio to A on common seeds*" in markdown(found.compare(to=("loss", 1)))
    assert found.compare(to=("loss", 1), reference="B").loc["A", "bytes_vs"] == 3.0
    other = found.compare(at=("bytes", 10)).loc["B"]
    assert other["loss_vs"] == -8
    assert "*difference to A on common seeds*" in markdown(found.compare(at=("bytes", 10)))


def test_where_more_is_better_the_goal_is_met_from_below(tmp_path):
    """`--to test_accuracy=0.9` is reached where the accuracy stays at 0.9 or above."""
    found = study(tmp_path, [("A", 0, [0.1, 0.95, 0.8, 0.9, 0.91], {"metric": "test_accuracy"})])
    frame = found.compare(to=("test_accuracy", 0.9))
    assert frame.loc["A", "bytes"] == 30
    assert frame.attrs["question"] == "cost to test_accuracy >= 0.9"


def test_an_optimum_at_the_edge_of_its_grid_is_flagged(tmp_path):
    """The variant carries a dagger, and a line below says on which axis and at which end."""
    choice = {"variant": "A", "cell": {"a.eta": 1}, "edges": ["a.eta at its upper end 1"]}
    other = {"variant": "B", "cell": {"a.eta": 1}, "edges": []}
    found = study(tmp_path, [("A", 0, [9, 1]), ("B", 0, [9, 1])], select={"choices": [choice, other]})
    text = markdown(found.compare(to=("loss", 1)))
    assert "| A\N{DAGGER} | 1 |" in text
    assert "| B | 1 |" in text
    assert "- \N{DAGGER} A: a.eta at its upper end 1 of its grid; the best may lie beyond" in text
    assert "A$\\dag$" in latex(found.compare(to=("loss", 1))) or r"A\dag{}" in latex(found.compare(to=("loss", 1)))


def test_a_variant_at_the_edge_in_one_column_has_one_row(tmp_path):
    """Of two tuned studies, one picks a cell at the edge of the grid: both values are in the row with the dagger."""
    picks = {name: {"choices": [{"variant": "A", "edges": edges}]} for name, edges in {"x": ["eta"], "y": []}.items()}
    studies = [study(tmp_path / name, [("A", 0, [9, 5, 1])], select=select) for name, select in picks.items()]
    frame = fedsim.compare(studies, pivot="folder")
    assert [*frame.index] == [("A\N{DAGGER}", "x"), ("A\N{DAGGER}", "y")]


def test_a_variant_of_two_studies_has_one_row_for_each(tmp_path):
    """Both studies report n = 8, and one of them n = 16, too: its values are in one row."""
    line = lambda value: (f"A, {value}", 0, [9, 5, 1], {"reported_as": {"method": "A", "value": f"n = {value}"}})
    runs = {"x": [line(8), line(16)], "y": [line(8)]}
    frame = fedsim.compare([study(tmp_path / name, own, reported="topology.n") for name, own in runs.items()])
    assert [*frame.index] == [("x: A", "n = 8"), ("y: A", "n = 8"), ("x: A", "n = 16")]


def test_runs_that_are_not_over_are_said_to_be_so(tmp_path):
    """A table of an interrupted study says how many runs it still lacks."""
    runs = [("A", 0, [9, 1]), ("A", 1, [9, 1], {"status": "interrupted"}), ("A", 2, [], {"status": "waiting"})]
    notes = study(tmp_path, runs).compare(to=("loss", 1)).attrs["notes"]
    assert notes == [f"{tmp_path}: 1 of 3 runs are interrupted", f"{tmp_path}: 1 of 3 runs are waiting"]


def test_csv_has_every_column_and_latex_compiles(tmp_path):
    """CSV reads back to the frame's numbers; LaTeX is booktabs with escaped text (compiled where there is a LaTeX)."""
    runs = [("50 % of_it & <more>", s, [9] * (s + 1) + [1]) for s in range(3)] + [("B^2", 0, [9, 1])]
    frame = study(tmp_path, runs).compare(to=("loss", 1))
    back = pd.read_csv(io.StringIO(written(frame, "csv")), index_col="variant")
    assert back.loc["50 % of_it & <more>", "bytes_q3"] == frame.loc["50 % of_it & <more>", "bytes_q3"] == 25
    text = written(frame, "latex")
    assert text.count(r"\toprule") == text.count(r"\bottomrule") == text.count(r"\begin{tabular}{") == 1
    assert r"50 \% of\_it \& $<$more$>$ & " in text
    assert r"B\textasciicircum{}2" in text
    if shutil.which("pdflatex"):
        document = r"\documentclass{article}\usepackage{booktabs}\begin{document}" + text + r"\end{document}"
        (tmp_path / "t.tex").write_text(document)
        subprocess.run(["pdflatex", "-halt-on-error", "t.tex"], cwd=tmp_path, check=True, capture_output=True)


@pytest.mark.slow
@given(st.lists(st.floats(-1e6, 1e6), min_size=1, max_size=20))
def test_quartiles_are_those_of_numpy(values):
    """They are equal bit for bit."""
    assert list(quartiles(values)) == np.quantile(values, [0.25, 0.5, 0.75]).tolist()


@pytest.mark.slow
@given(st.lists(st.floats(0, 2), min_size=1, max_size=20))
def test_a_goal_is_reached_where_all_that_follows_is_within(losses):
    """The cost is the first from which every later value is at most the goal; none where the last one is above."""
    expected = next((k for k in range(len(losses)) if all(v <= 1 for v in losses[k:])), None)
    # An observation without a value says nothing.
    for values in (losses, [*losses, math.nan]):
        assert reaching_row(SimpleNamespace(column={"loss": np.array(values)}.get), "loss", 1.0, False) == expected


@pytest.mark.slow
def test_the_command_writes_each_format(tmp_path):
    """`--format` and `--out` write what Python's `compare` gives; a wrong format is rejected."""
    study(tmp_path / "s", [("A", 0, [9, 1]), ("B", 0, [9, 9, 1])])
    call = lambda *more: CliRunner().invoke(app, ["compare", str(tmp_path / "s"), "--to", "loss=1", *more])
    assert "| A | 1 | 1 | 10 |" in call().output
    assert call("--format", "csv", "--out", str(tmp_path / "t.csv")).output.strip() == str(tmp_path / "t.csv")
    assert pd.read_csv(tmp_path / "t.csv", index_col=0).loc["B", "bytes"] == 20
    assert r"\midrule" in call("--format", "latex").output
    assert "markdown, csv or latex" in str(call("--format", "html").exception)


@pytest.mark.parametrize(
    ("question", "message"),
    [
        ({"to": ("los", 1)}, "did not record 'los' (did you mean 'loss'?)"),
        ({"at": ("byte", 1)}, "did not record 'byte' (did you mean 'bytes'?)"),
        ({"to": ("loss", 1), "at": ("bytes", 1)}, "got both --to"),
        ({"to": ("loss", 1), "reference": "C"}, "there is no variant 'C'. Use one of A, B"),
    ],
)
def test_questions_without_an_answer_are_refused(tmp_path, question, message):
    """A column that is not there, both questions at once, or an unknown reference is named."""
    found = study(tmp_path, [("A", 0, [9, 1]), ("B", 0, [9, 1])])
    with pytest.raises(InputError) as error:
        found.compare(**question)
    assert message in str(error.value)


def test_privacy_loss_is_unknown_before_the_first_observation(tmp_path):
    """A private run that waits, or was rejected, is not listed with an infinite epsilon."""
    runs = [("A", 0, [0, 1, 2], {"metric": "epsilon"}), ("B", 0, [], {"status": "waiting"}), ("C", 0, [9, 5, 1])]
    frame = study(tmp_path, runs).compare(at="round=2")
    assert frame["epsilon"].fillna(-1).tolist() == [2, -1, math.inf]


def test_seeds_that_change_nothing_are_told(tmp_path):
    """Three seeds of a run in which nothing is drawn are one result, not a median of three."""
    runs = [("still", seed, [3, 2, 1], {"digest": "a"}) for seed in range(3)]
    runs += [("drawn", seed, [3, 2, 1], {"digest": f"{seed}"}) for seed in range(3)]
    notes = fedsim.compare(study(tmp_path / "s", runs)).attrs["notes"]
    assert notes == ["still: its 3 seeds gave identical runs, since nothing in them is random"]
    ranking = fedsim.compare(tmp_path / "s", to="loss=1.5", columns=["bytes"])
    assert has_ranking(ranking)
    assert "still: its 3 seeds gave identical runs" in latex(ranking)
