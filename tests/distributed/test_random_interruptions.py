"""Jobs with default settings resume exactly after signals at random moments. This file is also their script."""

import itertools
import os
import random
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest
from support.launching import command, needs_mpi
from support.postponed_cases import BASE, POSTPONED, SERVER, everything

import fedsim
from fedsim.errors import Stopped
from fedsim.formats import npz
from fedsim.parallel.collectives import connected
from fedsim.runtime.job_advancer import JobAdvancer

CASES = {name: POSTPONED[name] for name in ("dadao", "cdproxsgt", "fzoos", "diff2", "balancing")}
CASES["scaffold"] = {"topology": SERVER, "algorithm": {"kind": "scaffold", "lr": 0.01, "participants": 1}}


def scenario(case):
    return BASE | CASES[case] | {"schedule": {"horizon": 100 if case == "fzoos" else 250}}


@needs_mpi
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("case", CASES)
def test_five_interruptions_change_no_result(tmp_path, case):
    """Each time, one rank gets SIGTERM or SIGKILL, and the job resumes with any launcher and number of ranks."""
    rng = random.Random(case)
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "OMP_NUM_THREADS": "1"}
    for name in rng.sample(["SIGTERM"] * 3 + ["SIGKILL"] * 2, 5):
        size = rng.choice([2, 3])
        arguments = map(str, (case, name, rng.randrange(size), rng.randrange(20), rng.uniform(0, 0.003)))
        launch = [*command(rng.choice(["mpi", "torch"]), size, __file__), *arguments]
        done = subprocess.run(launch, cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert (done.returncode == 0) == (name == "SIGTERM"), done.stderr[-3000:]
        assert (tmp_path / "signalled").exists(), done.stderr[-3000:]
        assert fedsim.load(tmp_path / "job").status != "finished"
        (tmp_path / "signalled").unlink()
    fedsim.resume(tmp_path / "job")
    fedsim.run(scenario(case), folder=tmp_path / "whole")
    assert everything(tmp_path / "job") == everything(tmp_path / "whole")


def run_until_signal(case, name, rank, n_observations, delay):
    numbers = itertools.count()

    def advance(advancer, *arguments, original=JobAdvancer.advance):
        if next(numbers) == int(n_observations) and connected().rank == int(rank):
            Path("signalled").touch()
            threading.Timer(float(delay), os.kill, (os.getpid(), getattr(signal, name))).start()
        return original(advancer, *arguments)

    JobAdvancer.advance = advance
    npz.PIECE_BYTES = 100 if case != "fzoos" else 10_000
    with suppress(Stopped):
        if connected().broadcast_object(Path("job").exists()):
            fedsim.resume("job")
        else:
            fedsim.run(scenario(case), folder="job")


if __name__ == "__main__":
    run_until_signal(*sys.argv[1:])
