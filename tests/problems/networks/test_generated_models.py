"""Generated models, losses and data sets give the numbers of a plain loop. `generated.py` runs larger samples."""

import os
import subprocess
from pathlib import Path

import pytest
from problems.networks.generated import case_of, compare
from support.launching import command, needs_mpi


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(k, marks=pytest.mark.long) for k in range(3, 30))])
def test_a_generated_model_trains_as_in_plain_torch(seed, tmp_path):
    """Parameters, test loss and accuracy agree to 1e-9, and the user's module stays unchanged."""
    assert compare(case_of(seed), tmp_path) in ("plain loop", "shortcuts", "repeated", "stopped by a late write")


@pytest.mark.slow
@needs_mpi
@pytest.mark.long
def test_generated_models_train_as_in_plain_torch_on_two_ranks(tmp_path):
    """The attributes of a client follow it to the rank that runs it, and are part of a checkpoint."""
    path = os.pathsep.join([str(Path(__file__).parents[2]), *filter(None, [os.environ.get("PYTHONPATH")])])
    arguments = "-m", "problems.networks.generated", "--first", 30, "--count", 21, "--ranks", "--folder", tmp_path
    options = {"capture_output": True, "text": True, "timeout": 500, "env": {**os.environ, "PYTHONPATH": path}}
    done = subprocess.run(command("mpi", 2, *arguments), **options)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "plain loop" in done.stdout
