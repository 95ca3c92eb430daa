"""Accelerated mixing has one digest alone, under both launchers, and after a change of the launcher."""

import json

import pytest
from support.launching import launch, needs_mpi, with_horizon

import fedsim

pytestmark = [needs_mpi, pytest.mark.slow]


def test_an_accelerated_run_begins_under_mpi_and_ends_under_torchrun(tmp_path):
    """Rank 0 solves the SDP and chooses the polynomial for all."""
    scenario = {
        "topology": {"kind": "barbell", "clique": 4, "bridge": 2},
        "mixing": {"kind": "sdp", "chebyshev": "auto"},
        "problem": {"kind": "shared_curvature", "records": 500, "dim": 3},
        "algorithm": {"kind": "dproxsgt", "eta": 0.1},
        "schedule": {"horizon": 12},
        "record": {"every": 3},
        "checkpoint": {"every": 6},
    }
    (tmp_path / "s.yaml").write_text(json.dumps(scenario))
    alone = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "alone")
    assert alone.facts["chebyshev"]["degree"] > 2
    folder = tmp_path / "job"
    done = launch("mpi", 3, "run", "s.yaml", "schedule.horizon=9", "--folder", folder, "--no-plot", cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    with_horizon(folder, 9, 12)  # as if killed after its last checkpoint
    done = launch("torch", 2, "resume", folder, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    assert fedsim.load(folder).digest == alone.digest
