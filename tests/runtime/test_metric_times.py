"""Expensive metrics can be recorded less often than others, and fedsim says when that would help."""

import time

import numpy as np
import pytest

import fedsim
from fedsim.cluster.server import ServerEvents
from fedsim.problems.analytic.compiled import CompiledProblem
from fedsim.runtime.observing import metric_times

SECTIONS = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "extra"},
    "schedule": {"horizon": 10},
}


def rounds_with(result, metric):
    return result.metrics["round"][result.metrics[metric].notna()].tolist()


def test_a_metric_has_values_at_its_interval_and_in_the_last_row(tmp_path):
    """These values, all other columns and the digest are those of a run that records everything."""
    full = fedsim.run(SECTIONS, folder=tmp_path / "full")
    rare = fedsim.run(SECTIONS, overrides={"record.intervals": {"loss": 4}}, folder=tmp_path / "rare")
    assert rounds_with(rare, "loss") == [0, 4, 8, 10]
    assert np.array_equal(rare.metrics["loss"].dropna(), full.metrics["loss"][[0, 4, 8, 10]])
    assert np.array_equal(rare.metrics["distance"], full.metrics["distance"])
    assert rare.digest == full.digest
    stopped = {"record.intervals": {"loss": 4}, "stop": {"gradients": 24}}
    assert rounds_with(fedsim.run(SECTIONS, overrides=stopped, folder=tmp_path / "stopped"), "loss") == [0, 4, 6]


@pytest.mark.slow
def test_tables_and_figures_use_the_rows_that_have_a_value(tmp_path):
    """The cost of a value is that of the first row in which it was seen."""
    seldom = {"record": {"intervals": {"loss": 4}}, "variants": {"a": {}, "b": {"algorithm": {"kind": "nids"}}}}
    study = fedsim.run(SECTIONS | seldom, folder=tmp_path / "study")
    reached = study.runs[0].metrics["loss"][4]
    assert study.compare(to=f"loss={reached * (1 + 1e-12)}").loc["a", "gradients"] in (16, 32, 40)
    assert study.compare(at="round=6", columns="loss").loc["a", "loss"] == pytest.approx(reached)
    assert fedsim.plot(study, metric="loss", out=tmp_path / "loss.svg")


@pytest.mark.parametrize(
    ("record", "message"),
    [({"intervals": {"los": 4}}, "'los' is not recorded"), ({"every": 5, "intervals": {"loss": 2}}, "at least")],
)
def test_an_interval_that_would_be_ignored_is_rejected(record, message):
    """That is one of a metric that is not recorded, or a shorter one than that of the observations."""
    with pytest.raises(fedsim.InputError, match=f"record.intervals: .*{message}"):
        fedsim.check(SECTIONS | {"record": record})


@pytest.mark.slow
def test_slow_metrics_are_named_once(tmp_path, monkeypatch, capsys):
    """The advice has the key that cures it."""
    loss = CompiledProblem.loss
    monkeypatch.setattr(CompiledProblem, "loss", lambda *arguments: time.sleep(0.1) or loss(*arguments))
    monkeypatch.setattr(metric_times, "NOTICEABLE_SECONDS", 0.5)
    monkeypatch.setattr(metric_times.MetricTimes, "has_advised", False)
    fedsim.run(SECTIONS, folder=tmp_path)
    assert capsys.readouterr().err.count("record.intervals: {loss: 10}") == 1


def test_a_run_that_ends_early_without_a_reason_has_failed(tmp_path, monkeypatch):
    """If a runner stops advancing, the run is an error of fedsim, and never `finished`."""
    monkeypatch.setattr(ServerEvents, "advance", lambda *_: None)
    sections = SECTIONS | {
        "topology": {"kind": "server", "n": 3},
        "algorithm": {"kind": "fedasync", "optimiser": {"kind": "sgd", "step": 0.01}},
        "cluster": {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 1}},
    }
    with pytest.raises(fedsim.RunError, match="at 0 of 10 without a reason"):
        fedsim.run(sections, folder=tmp_path)
    assert fedsim.load(tmp_path).status == "failed"
