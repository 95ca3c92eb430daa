"""The totals of a diverged run are those of the round or event in which it diverged, whenever fedsim notices it."""

import inspect
import json
import re
import subprocess
from dataclasses import dataclass

import pytest
from support.cases import without_trials
from support.launching import command, needs_mpi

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


@pytest.mark.long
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


CLUSTER = {"compute": {"gradient_seconds": 0.1, "straggler": {"lognormal": 0.3}}, "links": {"upload": 0.1}}
EVENTS = {
    "topology": {"kind": "ring", "n": N},
    "problem": {"kind": "least_squares", "data": {"kind": "diabetes"}},
    "schedule": {"horizon": 60},
    "record": {"metrics": [], "every": 60},
}


def asynchronous(kind, step):
    """Return a scenario that overflows after about ten gradients of a node if `step` is 1e30."""
    if kind == "server":
        algorithm = {"kind": "fedasync", "local_steps": 1, "optimiser": {"kind": "sgd", "step": step}}
        return EVENTS | {"topology": {"kind": "server", "n": N}, "algorithm": algorithm, "cluster": CLUSTER}
    algorithm = {"kind": "gossip_sgd", "step": step, "batch": {"kind": "poisson", "size": 5}}
    return EVENTS | {"algorithm": algorithm} | ({"cluster": CLUSTER} if kind == "cluster" else {})


def diverged(scenario, folder):
    with pytest.raises(fedsim.Diverged, match="not finite") as caught:
        fedsim.run(**scenario, folder=folder)
    time = float(re.search(r"at time ([\d.]*\d)", str(caught.value))[1])
    return time, fedsim.load(folder).facts["totals"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["poisson", "cluster", "server"])
def test_asynchronous_totals_end_at_the_first_event_that_is_not_finite(tmp_path, kind):
    """They equal those of a stable run that ends at this time, whatever the pauses and the player."""
    scenario = asynchronous(kind, 1e30)
    time, totals = diverged(scenario, tmp_path / "diverged")
    stable = asynchronous(kind, 1e-7) | {"schedule": {"horizon": time * (1 + 1e-5)}}
    expected = fedsim.run(**stable, folder=tmp_path / "stable").facts["totals"]
    if kind == "server":  # The model that is not finite is not sent to the next client.
        assert [totals[name] for name in ("gradients", "samples")] == [expected["gradients"], expected["samples"]]
        assert totals["messages"] == expected["messages"] - 1
    else:
        assert totals == expected

    players = ("plain", "waves", "kernel") if kind == "poisson" else ()
    changes = [{"checkpoint": {"every": 0.7}}, *({"engine": {"player": player}} for player in players)]
    for k, sections in enumerate(changes):
        assert diverged(scenario | sections, tmp_path / str(k)) == (time, totals)


@pytest.mark.long
@needs_mpi
def test_asynchronous_totals_do_not_depend_on_the_processes(tmp_path):
    """The processes run beyond the event, because the others wait for their messages."""
    scenarios = {kind: asynchronous(kind, 1e30) for kind in ("poisson", "cluster", "server")}
    scenarios["waves"] = scenarios["poisson"] | {"engine": {"player": "waves"}}
    script = f"""
import contextlib, fedsim
for name, scenario in {scenarios}.items():
    with contextlib.suppress(fedsim.Diverged):
        fedsim.run(**scenario, folder=name)
"""
    (tmp_path / "job.py").write_text(script)
    job = subprocess.run(command("mpi", 2, "job.py"), cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert job.returncode == 0, job.stderr
    for name, scenario in scenarios.items():
        assert fedsim.load(tmp_path / name).facts["totals"] == diverged(scenario, tmp_path / f"one-{name}")[1]
