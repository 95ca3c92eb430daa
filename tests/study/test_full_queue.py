"""A sweep on an executor whose queue is full at times."""

import os
from concurrent.futures import Future

import pytest

import fedsim
from fedsim.cli.job import results_folder_hint, summary_on_error
from fedsim.study.execution import executors

pytestmark = pytest.mark.slow

STUDY = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "gradient_tracking"},
    "schedule": {"horizon": 2},
    "sweep": {"algorithm.eta": [0.001, 0.01, 0.03]},
}


class Rejecting:
    """Accepts every seventh task."""

    def __init__(self, reason):
        self.reason, self.n_calls = reason, 0

    def submit(self, function, *arguments):
        self.n_calls += 1
        if self.n_calls % 7:
            raise RuntimeError(f"sbatch: error: {self.reason}\nJob violates accounting/QOS policy (job submit limit)")
        future = Future()
        future.set_result(function(*arguments))
        return future


def test_a_sweep_waits_for_room_in_the_queue(monkeypatch, tmp_path, capsys):
    """It says why it waits, and all its runs finish."""
    monkeypatch.setattr(executors, "QUEUE_PAUSE_SECONDS", 0.0)
    result = fedsim.sweep(STUDY, folder=tmp_path, executor=Rejecting("QOSMaxSubmitJobPerUserLimit"))
    assert [run.status for run in result.runs] == ["finished"] * 3
    assert "the queue is full (QOSMaxSubmitJobPerUserLimit)" in capsys.readouterr().err


def test_a_permanent_rejection_is_an_error(tmp_path):
    """Its advice is to submit again, and not to resume on the login node."""
    with pytest.raises(fedsim.RunError, match="accepts no tasks") as raised, summary_on_error(False, is_submitted=True):
        fedsim.sweep(STUDY, folder=tmp_path, executor=Rejecting("AssocMaxWallDurationPerJobLimit"))
    assert results_folder_hint(raised.value).endswith("the same command continues it")


def test_a_refusal_without_any_queued_job_is_an_error(monkeypatch, tmp_path):
    """fedsim waits as long as the user has a job, and then reports Slurm's text."""
    pytest.importorskip("submitit")
    squeue = f"[ -e {tmp_path}/asked ] || echo 17; echo >> {tmp_path}/asked"
    for name, body in {"sbatch": "echo AssocMaxSubmitJobLimit >&2; exit 1", "srun": "", "squeue": squeue}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(executors, "QUEUE_PAUSE_SECONDS", 0.0)
    with pytest.raises(fedsim.RunError, match=r"AssocMaxSubmitJobLimit.*account=NAME"):
        fedsim.sweep(STUDY, folder=tmp_path / "out", executor=executors.slurm_executor([], tmp_path / "logs"))
    assert (tmp_path / "asked").read_text() == "\n\n"
