"""Between observations, the ranks of a real job only wait for their neighbours. This file is also the job's script."""

import json
import os
import signal
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from support.cases import without_trials
from support.launching import command, needs_mpi

import fedsim
from fedsim.errors import Stopped
from fedsim.parallel import leads
from fedsim.parallel.collectives import connected
from fedsim.runtime.job_advancer import JobAdvancer
from fedsim.runtime.play import Simulation

N = 4
PAUSE = 3  # the round in which node 0 waits for the other end of the path


@dataclass
class State:
    x: fedsim.Rows
    step: fedsim.Shared


@dataclass(frozen=True)
class Pausing(fedsim.SyncAlgorithm):
    """In a job, node 0 pauses until the last node is as far ahead as the path allows. Then `event` happens."""

    event: str = ""

    async def start(self, x0, f, rng):
        return State(x0, 0.01)

    async def round(self, s, k, f, rng):
        is_real = len(f.nodes) == 1
        if is_real and f.nodes[0] == N - 1 and k < 40:
            Path(f"began-{self.event}-{k}").touch()
        if is_real and f.nodes[0] == 0 and k == PAUSE and self.event not in ("route", "seconds"):
            wait_for(Path(f"began-{self.event}-{PAUSE + N - 2}"))
            if self.event == "signal":
                signal.raise_signal(signal.SIGTERM)
        x = s.x - s.step * f.gradient(s.x)
        if self.event == "overflow" and k == PAUSE:
            x[f.nodes == 0] = float("inf")
        if self.event == "route":
            senders = np.flatnonzero(f.nodes + 1 < N)
            await fedsim.Route(x[senders], to=f.nodes[senders] + 1, source=senders)
            return State(x, s.step)
        differs = is_real and {"differs": k >= PAUSE, "differed": k == PAUSE}.get(self.event)
        return State(await fedsim.Mix(x), 0.01 + 0.01 * int(f.nodes[0]) if differs else 0.01)


def wait_for(file):
    deadline = time.monotonic() + 60
    while not file.exists():
        assert time.monotonic() < deadline, "the last rank has waited for the first one"
        time.sleep(0.01)


def scenario(algorithm, **sections):
    return {
        "topology": {"kind": "path", "n": N, "order": "given"},
        "problem": {"kind": "quadratic", "dim": 3, "shape": "diagonal"},
        "algorithm": algorithm,
        "schedule": {"horizon": 40},
        "record": {"every": 40},
    } | sections


@without_trials
def outcome(folder, algorithm, **sections):
    """Run a scenario, and return the error or the digest, with the totals."""
    try:
        result = fedsim.run(**scenario(algorithm, **sections), folder=folder)
    except (fedsim.FedsimError, Stopped) as error:
        connected().barrier()
        return str(error), fedsim.load(folder).facts["totals"]
    return result.digest, result.facts["totals"]


def resumed_just_before_an_observation(folder):
    """Return the times of a run that is resumed from its checkpoint at 0.3, which is less than 3 * 0.1."""

    def interrupt(simulation, is_optional, save=Simulation._save):
        save(simulation, is_optional)
        raise Stopped

    sections = {"schedule": {"horizon": 2}, "record": {"every": 0.1}, "checkpoint": {"every": 0.3}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Simulation, "_save", interrupt)
        outcome(folder, {"kind": "dadao"}, **sections)
    return fedsim.resume(folder).metrics["time"].tolist()


def run_all():
    """Run each case. Return its outcome, and the collectives that this rank has made within its pieces."""
    transport = connected()
    calls = []
    results = {}

    def counted(function):
        return lambda *arguments: calls.append(function.__name__) or function(*arguments)

    def start_any(sends, sources, *channel, start=transport.start_any):
        calls.extend("beyond the neighbours" for peer in sources if abs(peer - transport.rank) > 1)
        return start(sends, sources, *channel)

    def advance(advancer, until, meets, advance=JobAdvancer.advance):
        with pytest.MonkeyPatch.context() as patch:
            for name in ("all_gather", "gather_alike", "broadcast"):
                patch.setattr(transport, name, counted(getattr(transport, name)))
            patch.setattr(transport, "start_any", start_any)
            return advance(advancer, until, meets)

    cases = {event: (Pausing(event), {}) for event in ("none", "route", "signal", "overflow", "differs", "differed")}
    cases["dadao"] = {"kind": "dadao"}, {}
    cases["saved dadao"] = {"kind": "dadao"}, {"checkpoint": {"minutes": 1e-12}}
    cases["seconds"] = Pausing("seconds"), {"schedule": {"horizon": 10**7}, "record": {"every": 10**7}}
    cases["seconds"][1]["stop"] = {"seconds": 1}
    cases["default"] = {"kind": "extra"}, {"record": {}}
    cases["target"] = {"kind": "extra"}, {"record": {}, "stop": {"distance": 1e-3}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(JobAdvancer, "advance", advance)
        patch.setattr(leads, "CATCH_UP_SECONDS", 1e6)  # A rank that pauses would hold the others back.
        for name, (algorithm, sections) in cases.items():
            calls.clear()
            results[name] = *outcome(name, algorithm, **sections), len(calls)
    results["resumed"] = resumed_just_before_an_observation("resumed")
    return results


@pytest.fixture(
    scope="module", params=[pytest.param("mpi", marks=needs_mpi), pytest.param("torch", marks=pytest.mark.long)]
)
def job(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("job")
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "OMP_NUM_THREADS": "1"}
    done = subprocess.run(
        command(request.param, N, __file__), cwd=folder, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr[-5000:]
    return folder, json.loads((folder / "results.json").read_text()), done.stderr


pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("case", "algorithm"), [("none", Pausing()), ("route", Pausing("route")), ("dadao", {"kind": "dadao"})]
)
def test_the_only_collective_is_that_of_the_observation(job, tmp_path, case, algorithm):
    """The last node runs ahead while the first one pauses, and the result is that of one process."""
    _, results, _ = job
    assert results[case] == [*outcome(tmp_path, algorithm), 1]


@without_trials
def test_a_signal_on_one_rank_stops_all_after_the_round_of_the_leading_one(job, tmp_path):
    """The checkpoint resumes to the state of an uninterrupted run."""
    folder, results, _ = job
    assert "a checkpoint was saved" in results["signal"][0]
    assert not (folder / f"began-signal-{PAUSE + N + 1}").exists()
    whole = fedsim.run(**scenario(Pausing()), folder=tmp_path)
    # Unlike the job, pytest has rewritten the assertions in this file.
    resumed = fedsim.resume(folder / "signal", algorithm=Pausing("signal"), accept_changes=True)
    assert resumed.metrics["distance"].tolist() == whole.metrics["distance"].tolist()


def test_a_divergence_has_the_round_and_the_totals_of_one_process(job, tmp_path):
    """The other ranks are some rounds ahead by then, but do not continue to the observation."""
    folder, results, _ = job
    message, totals = outcome(tmp_path, Pausing("overflow"))
    assert f"no longer finite after round {PAUSE + 1}" in message
    assert results["overflow"][:2] == [message, totals]
    assert not (folder / f"began-overflow-{PAUSE + N + 1}").exists()


def test_shared_fields_are_compared_at_the_next_meeting(job):
    folder, results, _ = job
    assert "State.step differs between processes" in results["differs"][0]
    assert any("has differed between processes" in note for note in fedsim.load(folder / "differed").facts["notes"])


def test_the_clock_of_rank_0_calls_meetings(job):
    """Timed checkpoints change no result, and a limit of seconds ends the run long before its observation."""
    folder, results, _ = job
    assert results["saved dadao"][:2] == results["dadao"][:2]
    assert results["saved dadao"][2] > 1
    last = fedsim.load(folder / "seconds").metrics.iloc[-1]
    assert last["wall_seconds"] >= 1
    assert last["round"] < 10**7


def test_a_run_resumes_from_a_checkpoint_that_is_a_rounding_error_before_an_observation(job, tmp_path):
    """A share of that distance would be too short to advance the time, in a job and in one process."""
    _, results, _ = job
    assert results["resumed"] == resumed_just_before_an_observation(tmp_path) == [k * 0.1 for k in range(21)]


def test_only_the_job_with_a_target_says_that_it_meets_in_every_round(job):
    _, _, printed = job
    assert printed.count("record.every: all processes wait for each other") == 1
    assert "postponed with stop.distance" in " ".join(printed.split())


if __name__ == "__main__":
    all_results = run_all()
    if connected().rank == 0:
        Path("results.json").write_text(json.dumps(all_results))
