"""A run on Poisson clocks leaves out the pauses at which `record.spacing` would do nothing."""

import pytest
from support.private_cases import LOGISTIC
from support.runs import interrupted_run

import fedsim
from fedsim.runtime.observing.spacing import Spacing

RUN = {"topology": {"kind": "ring", "n": 4}, "problem": LOGISTIC, "algorithm": {"kind": "dadao"}, "schedule": {}}
CASES = {
    "gradients": {"stop": {"gradients": 999}},
    "bytes": {"stop": {"bytes": 300_001, "gradients": 900}},
    "samples": {"stop": {"samples": 5000}, "algorithm": {"kind": "dadao", "batch": {"size": 5}}},
    "communications": {"stop": {"distance": 1e-4}, "schedule": {"horizon": 250.5}},
    "time": {"schedule": {"horizon": 250.5}},
}


def rows(result):
    return result.metrics.drop(columns="wall_seconds")


@pytest.mark.slow
@pytest.mark.parametrize("cost", CASES)
def test_fewer_pauses_give_the_same_rows_and_the_same_end(cost, tmp_path, monkeypatch):
    """The reference pauses at every multiple of `record.every`. A resumed run has these rows, too."""
    scenario = RUN | CASES[cost] | {"record": {"every": 0.7, "spacing": {cost: 1.2}}}
    pauses = []
    is_due = Spacing.is_due
    monkeypatch.setattr(Spacing, "is_due", lambda self, now, last: pauses.append(now) or is_due(self, now, last))
    quick = fedsim.run(scenario, folder=tmp_path / "quick")
    n_quick = len(pauses)
    interrupted_run(scenario, checkpoint={"every": 70}, at=quick.metrics.time.iloc[-2], folder=tmp_path / "resumed")
    resumed = fedsim.resume(tmp_path / "resumed")

    pauses.clear()
    monkeypatch.setattr(Spacing, "_end_of_quiet_time", lambda self, now: now)
    plain = fedsim.run(scenario, folder=tmp_path / "plain")
    assert n_quick < len(pauses) / 2
    for result in (quick, resumed):
        assert result.digest == plain.digest
        assert rows(result).equals(rows(plain))
