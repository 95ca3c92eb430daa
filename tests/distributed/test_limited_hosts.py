"""Comparison of a prediction with a real job: three virtual hosts with links of 50 Mbit/s."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import fedsim
from fedsim.study.check import check

SCRIPT = Path(__file__).parents[2] / "launch" / "limited-hosts.sh"
JOB = {
    "topology": {"kind": "ring", "n": 3},
    "problem": {"kind": "quadratic", "dim": 300_000, "shape": "diagonal"},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.1},
    "schedule": {"horizon": 10},
    "record": {"every": 10, "metrics": ["consensus"]},
    "engine": {"gradient_seconds": 0.2},
}


@pytest.mark.slow
@pytest.mark.skipif("FEDSIM_VIRTUAL_HOSTS" not in os.environ, reason="runs on request: set FEDSIM_VIRTUAL_HOSTS=1")
@pytest.mark.skipif(os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")), reason="makes hosts as root")
def test_a_job_takes_what_was_predicted(tmp_path):
    """Calibrated, predicted, played: `check` counts the limited links, and no job beats what they allow."""
    (tmp_path / "job.yaml").write_text(json.dumps(JOB))

    def on_hosts(*command):
        environment = {**os.environ, "PYTHON": sys.executable}
        call = [SCRIPT, "3", "50", *command]
        done = subprocess.run(call, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=280)
        assert done.returncode == 0, done.stderr[-3000:]

    on_hosts("calibrate", "job.yaml", "--out", "hosts.yaml")
    overrides = [f"cluster.file={tmp_path / 'hosts.yaml'}"]
    predicted = check(tmp_path / "job.yaml", overrides=overrides)[0]["cluster"]["horizon_seconds"]
    on_hosts("run", "job.yaml", *overrides, "--folder", "out", "--no-plot", "--no-progress")
    last = fedsim.load(tmp_path / "out").metrics.iloc[-1]
    assert last.cluster_seconds == pytest.approx(predicted, rel=1e-9)
    # Each host sends two vectors of 2.4 MB a round. Load may delay the job, nothing may speed it up.
    on_the_links = 10 * 2 * 300_000 * 8 / (50e6 / 8)
    assert predicted > 0.9 * on_the_links
    assert last.wall_seconds > 0.9 * on_the_links
