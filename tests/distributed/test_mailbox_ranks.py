"""Nodes with mailboxes have one digest alone, under both launchers, and after a kill."""

import json

import pytest
from support.launching import launch, needs_mpi, with_horizon

import fedsim

SCENARIO = {
    "name": "mail",
    "topology": {"kind": "exponential", "n": 7, "directed": True},
    "problem": {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "samples": 9, "dim": 3}},
    "algorithm": {"kind": "asy_sonata", "eta": 0.02, "batch": {"size": 2}},
    "start": {"kind": "normal"},
    "cluster": {
        "compute": {"gradient_seconds": 1, "speed": {"lognormal": 0.5}, "straggler": {"lognormal": 0.3}},
        "links": {"upload": 0.001, "latency": 1.5},
        "loss": {"p": 0.2, "r": 0.4},
        "churn": {"up": 8, "down": 2},
    },
    "schedule": {"horizon": 12},
    "record": {"every": 3},
    "checkpoint": {"every": 6},
}


@needs_mpi
@pytest.mark.slow
def test_a_run_begins_under_mpirun_and_ends_under_torchrun(tmp_path):
    """It has the digest and the metrics of one process, and the job says that its processes do not help."""
    (tmp_path / "s.yaml").write_text(json.dumps(SCENARIO))
    alone = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "alone")
    folder = tmp_path / "job"
    done = launch("mpi", 3, "run", "s.yaml", "schedule.horizon=9", "--folder", folder, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    assert "save neither time nor memory" in done.stdout + done.stderr
    with_horizon(folder, 9, 12)  # as if killed after its last checkpoint
    done = launch("torch", 2, "resume", folder, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    job = fedsim.load(folder)
    assert job.digest == alone.digest
    assert job.metrics.drop(columns="wall_seconds").equals(alone.metrics.drop(columns="wall_seconds"))
    assert not alone.facts["notes"]
