"""The script of the guide runs under both launchers."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from support.launching import command, needs_mpi

PAGE = Path(__file__).parents[2] / "docs" / "guide" / "training-loop.md"


@pytest.mark.slow
@needs_mpi
def test_the_changed_script_reaches_its_loss_under_torchrun_and_mpirun(tmp_path):
    """Both launchers give the same loss in the same epoch."""
    (changes,) = re.findall(r"^```diff\n(.*?)^```", PAGE.read_text(), re.M | re.S)
    (tmp_path / "train.py").write_text("\n".join(line[1:] for line in changes.splitlines() if line[:1] != "-"))
    options = {"cwd": tmp_path, "capture_output": True, "text": True, "env": os.environ | {"OMP_NUM_THREADS": "1"}}
    results = []
    for launcher in ("torch", "mpi"):
        job = subprocess.run(command(launcher, 2, "train.py"), timeout=200, **options)
        assert job.returncode == 0, job.stderr[-3000:]
        results += re.findall(r"loss (\S+) after (\d+) epochs", job.stdout)
    assert results[0] == results[1]
    assert float(results[0][0]) < 0.05
