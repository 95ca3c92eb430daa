"""Outside the rounds, the watch only ends a blocked rank if the user has set a timeout."""

import subprocess
import sys
import threading
import time

import pytest

import fedsim
from fedsim.parallel.cpu_use import clock_with_helpers
from fedsim.results.ownership import saved_scenario
from fedsim.tools import doctor

TINY = {
    "topology": {"kind": "ring", "n": 3},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "nids"},
    "schedule": {"horizon": 1},
}


@pytest.mark.parametrize("engine", [{}, {"timeout": 120}])
def test_a_saved_run_knows_whether_its_timeout_was_set(tmp_path, engine):
    """Both scenarios are saved with the same number."""
    assert saved_scenario(fedsim.run(TINY, engine=engine, folder=tmp_path)).sets_timeout == bool(engine)


@pytest.mark.skipif(sys.platform != "linux", reason="these clocks need Linux")
def test_a_slow_worker_thread_is_progress():
    """It uses far less than a tenth of a core, as a download does."""
    clock, readings = clock_with_helpers(), []

    def download():
        for _ in range(5):
            time.sleep(0.03)
            readings.append(clock())

    worker = threading.Thread(target=download, daemon=False)
    worker.start()
    worker.join()
    assert len(set(readings)) == 5


def test_the_doctor_calls_a_timeout_a_timeout(monkeypatch):
    """A slow machine is no broken installation."""

    def too_slow(command, seconds):
        raise subprocess.TimeoutExpired(command, seconds)

    monkeypatch.setattr(doctor, "finished", too_slow)
    assert doctor._job_failure("torch").startswith("timeout")
