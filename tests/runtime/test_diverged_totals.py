"""The totals of a diverged run are those of the round in which it diverged, whenever fedsim notices it."""

import inspect
import json
import subprocess
from dataclasses import dataclass

import pytest
from cases import without_trials
from launching import command, needs_mpi

import fedsim
from fedsim.runtime import shutdown

N = 6


@dataclass
class State:
    x: fedsim.Rows
    spare: fedsim.Rows


@dataclass(frozen=True)
class Overflowing(fedsim.SyncAlgorithm):
    """Its fifth round makes a field of the last node infinite, which no metric shows."""

    async def start(self, x0, f, rng):
        return State(x0, 0 * x0)

    async def round(self, s, k, f, rng):
        spare = s.spare.clone()
        if k == 4:
            spare[f.nodes == N - 1] = float("inf")
        return State(await fedsim.Mix(s.x - 0.01 * f.gradient(s.x)), spare)


SCENARIO = {
    "topology": {"kind": "ring", "n": N},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": Overflowing(),
    "schedule": {"horizon": 200},
}
FIVE_ROUNDS = {"gradients": 5 * N, "communications": 5 * N, "bytes": 5 * 2 * N * 3 * 8}


@without_trials
@pytest.mark.parametrize(
    "sections",
    [{}, {"record": {"every": 50}}, {"record": {"every": 50}, "checkpoint": {"every": 7}}, {"engine": {"block": 2}}],
)
@pytest.mark.parametrize("piece_seconds", [0.0, 100.0])
def test_totals_end_at_the_first_round_that_is_not_finite(tmp_path, monkeypatch, sections, piece_seconds):
    """Neither the observations, nor the checkpoints, nor the speed of the machine change the totals or the message."""
    monkeypatch.setattr(shutdown, "PIECE_SECONDS", piece_seconds)
    with pytest.raises(fedsim.Diverged, match="spare of node 5 is no longer finite after round 5"):
        fedsim.run(**SCENARIO, **sections, folder=tmp_path)
    assert FIVE_ROUNDS.items() <= fedsim.load(tmp_path).facts["totals"].items()


@pytest.mark.slow
@needs_mpi
def test_a_job_reports_the_totals_of_all_its_processes(tmp_path):
    """Only one process diverges, between two observations."""
    classes = "\n".join(map(inspect.getsource, (State, Overflowing)))
    (tmp_path / "mine.py").write_text(f"from dataclasses import dataclass\nimport fedsim\nN = {N}\n{classes}")
    changes = {"algorithm": {"kind": "mine.py:Overflowing"}, "record": {"every": 50}}
    (tmp_path / "s.yaml").write_text(json.dumps(SCENARIO | changes))
    line = command("mpi", 2, "-m", "fedsim", "run", "s.yaml", "--folder", "out")
    job = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert "spare of node 5 is no longer finite after round 5" in job.stderr
    assert FIVE_ROUNDS.items() <= fedsim.load(tmp_path / "out").facts["totals"].items()
