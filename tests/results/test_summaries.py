"""Summaries such as `test_accuracy.last10`, against pandas, and the default question of tables."""

import numpy as np
import pandas as pd
import pytest
from support.launching import cli

import fedsim
from fedsim.report.data import page_data
from fedsim.results.answer import answer
from fedsim.results.comparison.tables import latex
from fedsim.scenario.load import load_study

pytestmark = pytest.mark.slow

NOISY = {
    "topology": {"kind": "server", "n": 8},
    "problem": {
        "kind": "multinomial",
        "l2": 0.001,
        "data": {"kind": "digits", "normalise": "columns", "held_out": 0.3, "validation": 0.2},
    },
    "algorithm": {"kind": "fedavg", "local_steps": 1, "batch": {"size": 2}, "participants": 2, "lr": 1.0},
    "schedule": {"horizon": 25},
    "record": {"metrics": ["test_accuracy", "validation_accuracy", "loss"]},
}
VARIANTS = {"slow": {"algorithm.lr": 1e-3, "algorithm.participants": 1}, "fast": {"algorithm.participants": 8}}


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    return fedsim.run(NOISY | {"variants": VARIANTS, "seeds": 3}, folder=tmp_path_factory.mktemp("summaries"))


def by_pandas(rows, name):
    metric, _, summary = name.partition(".")
    trained = rows.iloc[1:]
    if summary == "validated":
        judge = trained[metric.replace("test", "validation")]
        return [trained[metric][judge.iloc[: k + 1].idxmax()] for k in range(len(trained))]
    if summary == "best_so_far":
        return list(trained[metric].cummin() if metric == "loss" else trained[metric].cummax())
    return list(trained[metric].rolling(int(summary.removeprefix("last")), min_periods=1).mean())


@pytest.mark.parametrize(
    "name",
    ["test_accuracy.last10", "loss.last3", "test_accuracy.best_so_far", "loss.best_so_far", "test_accuracy.validated"],
)
def test_a_summary_equals_pandas_and_changes_no_frame(study, name):
    """The untrained start enters no later value."""
    for run in study.runs:
        np.testing.assert_allclose(run.column(name)[1:], by_pandas(run.metrics, name), rtol=1e-12)
        assert run.has(name)
        assert name not in run.metrics


def test_derived_columns_need_no_call_of_has(study):
    run = fedsim.load(study.runs[0].folder)
    assert run.last("gradients_per_node") == run.last("gradients") / 8
    assert run.has("epochs")
    assert not {"epochs", "gradients_per_node"} & {*run.columns}
    with pytest.raises(KeyError, match=r"has no column 'los'\. It has round"):
        run.last("los")


def test_columns_of_metrics_have_final_values(study):
    expected = study.metrics.query("round == 25").groupby("variant")["test_accuracy"]
    frame = fedsim.compare(study, columns="test_accuracy,bytes", mean=True, percent=True)
    pd.testing.assert_series_equal(frame["test_accuracy_mean"].sort_index(), expected.mean(), check_names=False)
    slow, fast = (f"{100 * expected.mean()[name]:.2f} $\\pm$ {100 * expected.std()[name]:.2f}" for name in VARIANTS)
    assert rf"fast & \textbf{{{fast}}}" in latex(frame)
    assert f"slow & {slow}" in latex(frame)


@pytest.mark.parametrize(
    "options", [[], ["--mean"], ["--format", "latex"], ["--format", "csv"], ["--json"], ["--to", "loss=3"]]
)
def test_a_best_test_score_has_its_note_in_every_form(study, options):
    done = cli("compare", study.folder, "--columns", "test_accuracy.best_so_far", *options, cwd=study.folder)
    assert "too optimistic" in done.stdout + done.stderr


def test_a_figure_and_the_page_have_summaries(study, tmp_path):
    name = "test_accuracy.best_so_far"
    drawing = fedsim.plot(study, metric=name, against="round", percent=True, out=tmp_path / "best.png")
    axis = drawing.figure.axes[0]
    assert axis.get_ylabel() == "test accuracy, best so far (%)"
    assert axis.yaxis.get_major_formatter()(0.85, 0) == "85"
    assert any("too optimistic" in note for note in drawing.notes)
    columns = page_data(answer(study), None, {})["columns"]
    assert {"test_accuracy.last10", "test_accuracy.validated", "epochs"} <= columns.keys()
    assert "too optimistic" in columns[name]["notes"][0]


def test_percent_needs_a_share(study):
    with pytest.raises(fedsim.InputError, match="percent: the table has no accuracy"):
        fedsim.compare(study, columns="loss", percent=True)
    with pytest.raises(fedsim.InputError, match="percent: loss is no accuracy"):
        fedsim.plot(study, metric="loss", percent=True)


@pytest.mark.parametrize(
    ("metric", "reported"),
    [
        ("validation_accuracy.last10", "test_accuracy.last10"),
        ("validation_accuracy.best_so_far", "test_accuracy.validated"),
        ("test_accuracy.validated", "test_accuracy.validated"),
        ("loss.last3", "loss.last3"),
    ],
)
def test_a_tuning_by_a_summary_reads_whole_curves(tmp_path, metric, reported):
    """The value of the selected cell is that of a plain run with all rows."""
    study = fedsim.run(
        NOISY | {"sweep": {"algorithm.lr": [0.1, 1.0]}, "select": {"metric": metric}}, folder=tmp_path / "study"
    )
    (choice,) = study.facts["select"]["choices"]
    plain = fedsim.run(NOISY | {"seed": 1, "data_seed": 0}, overrides=choice["cell"], folder=tmp_path / "plain")
    assert choice["value"] == pytest.approx(by_pandas(plain.metrics, metric)[-1], rel=1e-12)
    assert answer(study).metric == reported


@pytest.mark.parametrize(
    "sections",
    [{"stop": {"loss.last10": 1}}, {"keep": {"best": "loss.last10"}}, {"record": {"metrics": ["loss.last10"]}}],
)
def test_a_running_run_has_no_summaries(sections):
    with pytest.raises(fedsim.InputError, match=r"loss\.last10 is a summary, which fedsim only computes after the run"):
        load_study(NOISY | sections)


def test_a_tuning_by_a_validated_score_needs_its_validation_score(tmp_path):
    tuning = {"sweep": {"algorithm.lr": [0.1, 1.0]}, "select": {"metric": "test_accuracy.validated"}}
    with pytest.raises(fedsim.InputError, match=r"Add validation_accuracy to record\.metrics"):
        fedsim.run(NOISY | tuning | {"record": {"metrics": ["test_accuracy"]}}, folder=tmp_path)


def test_the_answer_the_table_and_the_page_share_their_level(tmp_path):
    """The third variant ends lower than the two that tie. A level that fedsim has chosen is no target."""
    variants = {"a": {}, "b": {"algorithm.lr": 0.11}, "slow": {"algorithm.lr": 0.002, "algorithm.participants": 1}}
    study = fedsim.run(NOISY | {"variants": variants, "seeds": 3}, overrides={"algorithm.lr": 0.1}, folder=tmp_path)
    reply, frame = answer(study), fedsim.compare(study)
    page = page_data(reply, None, {})
    assert frame.attrs["goal"] == reply.views[0].level == page["views"][0]["level"]
    assert f"{frame.attrs['goal']:g}" in str(reply)
    assert "target" not in f"{reply} {frame} {page['levelName']}"
