"""A job completes its observations in groups, and has the results of one process. This file is also its script."""

import contextlib
import os
import pickle
import signal
import subprocess
import warnings
from pathlib import Path

import numpy as np
import pytest
import torch
from support import node_cases
from support.launching import command, needs_mpi
from support.postponed_cases import BASE, CASES, DIVERGING, POSTPONED, ROUNDS, Custom, WithMetric, everything
from support.runs import prepared_run

import fedsim
from fedsim.engine.rounds.run import Rounds
from fedsim.errors import Diverged, Stopped
from fedsim.parallel.collectives import connected
from fedsim.results.query_log import read_queries
from fedsim.runtime import job_advancer
from fedsim.runtime.observing import backlog
from fedsim.runtime.play import Simulation
from fedsim.runtime.previews.rank_costs import notes_on_waiting


def run(sections, folder, **options):
    with contextlib.suppress(Diverged, Stopped):
        fedsim.run(**BASE | sections, folder=folder, **options)
    connected().barrier()


def run_all(patch):
    """Run each case. Return the waits of this rank outside the method's own steps, and the sizes of its groups."""
    transport = connected()
    results = {}
    waits, groups = [], []

    def counted(function, sign):
        def call(*arguments):
            before = transport.calls
            value = function(*arguments)
            waits.append(sign * (transport.calls - before))
            return value

        return call

    def case(name, sections, **options):
        waits.clear()
        groups.clear()
        run(sections, name, **options)
        results[name] = sum(waits), [*filter(None, groups)]

    record = Simulation._record
    patch.setattr(Simulation, "_record", lambda self, rows: groups.append(len(rows)) or record(self, rows))
    patch.setattr(Simulation, "run", counted(Simulation.run, 1))
    patch.setattr(job_advancer.JobAdvancer, "_run_piece", counted(job_advancer.JobAdvancer._run_piece, -1))
    # The groups must not depend on the speed of the machine.
    patch.setattr(backlog, "JOB_GROUP_SECONDS", 1e9)
    patch.setattr(backlog, "JOB_METRIC_SECONDS", 1e9)
    patch.setattr(job_advancer, "OLD_ROWS_SECONDS", 1e9)
    for name, sections in CASES.items():
        case(name, sections)
    case("hook", {}, progress=None if transport.rank else lambda *_: None)
    with patch.context() as inner:
        inner.setattr(backlog, "JOB_WAITING_NUMBERS", 5 * 3 * 4)
        case("little memory", {})
    with patch.context() as inner:
        inner.setattr(backlog, "JOB_METRIC_SECONDS", 1e-9 if transport.rank == 2 else 1e9)
        case("slow metrics", {})

    def refuse_round_5(row, problem):
        if row["round"] == 5:
            raise Diverged("too large")

    with patch.context() as inner:
        inner.setattr("fedsim.runtime.play.refuse_diverged_row", refuse_round_5)
        case("diverged black box", CASES["fzoos"])

    # From here on, only rounds take time: round k takes k seconds.
    clock = [0.0]
    signal_rounds = []

    def next_round(runner, original=Rounds._next_round):
        original(runner)
        clock[0] += runner.now
        if transport.rank == 1 and runner.now in signal_rounds:
            signal.raise_signal(signal.SIGTERM)

    patch.setattr(Rounds, "_next_round", next_round)
    patch.setattr(job_advancer, "perf_counter", lambda: clock[0])
    case("timed", {})
    with patch.context() as inner:
        inner.setattr(job_advancer, "OLD_ROWS_SECONDS", 10)
        case("old rows", {"record": {"every": 8}})
    signal_rounds.append(17)
    case("signal", {})
    return results


@pytest.fixture(
    scope="module", params=[pytest.param("mpi", marks=needs_mpi), pytest.param("torch", marks=pytest.mark.long)]
)
def job(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("job")
    node_cases.write(folder)
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "OMP_NUM_THREADS": "1"}
    done = subprocess.run(
        command(request.param, 3, __file__), cwd=folder, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr[-5000:]
    return folder, pickle.loads((folder / "results").read_bytes()), " ".join(done.stderr.split())


pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize("case", CASES)
def test_the_results_are_those_of_one_process_that_observes_at_once(job, monkeypatch, tmp_path, case):
    """They have the same rows, frames, digest, totals and ending, and the same message after a divergence."""
    folder, _, _ = job
    monkeypatch.chdir(folder)
    run(CASES[case], tmp_path, progress=lambda *_: None)
    assert everything(folder / case) == everything(tmp_path)
    assert (fedsim.load(tmp_path).facts["status"] == "failed") == (case in DIVERGING)


@pytest.mark.parametrize("case", POSTPONED)
def test_the_waits_of_observations_do_not_grow_with_their_number(job, case):
    """A group needs a meeting, the mean models, up to three sums of metrics, its frames and its time."""
    _, results, _ = job
    waits, groups = results[case]
    assert len(groups) == (4 if case == "default" else 3)
    assert waits <= 7 * len(groups)


def test_a_declared_custom_method_waits_once_more_for_its_own_column(job):
    """Beyond the waits of a built-in method, each of its three groups needs one sum for `state_metrics`."""
    _, results, _ = job
    assert results["custom"][0] <= results["networkx"][0] + 3


def test_a_target_the_best_model_a_hook_and_an_undeclared_method_get_each_row_at_once(job):
    """The note on waiting names each of them, and no other case has one."""
    _, results, printed = job
    reasons = {"target": "stop.distance", "best model": "keep.best", "hook": "a hook"}
    for case, reason in (reasons | {"error after the divergence": "a custom method"}).items():
        assert {*results[case][1]} == {1}
        assert f"cannot be postponed with {reason}." in printed
    assert printed.count("all processes wait for each other") == 4


class Counting(torch.utils.data.Dataset):
    n_read = 0

    def __len__(self):
        return 4

    def __getitem__(self, index):
        self.n_read += 1
        return torch.full((2,), float(self.n_read)), index % 2


@pytest.mark.parametrize(
    ("sections", "reason"),
    [
        ({"problem": {"kind": "quadratic", "dim": 300_000, "shape": "diagonal"}}, "models that are too large to keep"),
        ({"record": {"scores": {"first": lambda models: models[0, 0]}}}, "record.scores"),
        ({"problem": fedsim.Network("softmax", clients=[Counting() for _ in range(7)])}, "read on demand"),
        ({"stop": {"seconds": 5}}, "stop.seconds"),
        ({"algorithm": Custom()}, "`may_run_ahead = True`"),
        ({"algorithm": WithMetric()}, "the method's own metrics"),
        ({"algorithm": {"kind": "dadao"}, "schedule": {"kind": "live", "horizon": 9}}, "but still every 10 seconds"),
    ],
)
def test_check_names_the_reason_why_observations_cannot_wait(sections, reason):
    (note,) = notes_on_waiting(prepared_run(BASE | sections), 2)
    assert reason in note


def test_memory_and_the_slowest_metrics_of_any_rank_limit_a_group(job):
    _, results, _ = job
    assert max(results["little memory"][1]) == 5
    assert max(results["slow metrics"][1]) == 1


def test_each_row_has_its_measured_time(job):
    """If round k takes k seconds, an interpolation within a group would not give the triangular numbers."""
    folder, results, _ = job
    assert results["timed"][1] == [1, 1, ROUNDS - 1]
    assert fedsim.load(folder / "timed").metrics["wall_seconds"].tolist() == np.arange(ROUNDS + 1).cumsum().tolist()


def test_old_rows_are_recorded_without_waiting_for_the_next_observation(job, tmp_path):
    folder, results, _ = job
    assert results["old rows"][1] == [1] * 6
    run({"record": {"every": 8}}, tmp_path)
    assert everything(folder / "old rows") == everything(tmp_path)


def test_the_checkpoint_after_a_signal_has_all_earlier_rows(job):
    folder, _, _ = job
    assert 17 <= len(fedsim.load(folder / "signal").metrics) <= 20
    fedsim.resume(folder / "signal")
    assert everything(folder / "signal") == everything(folder / "timed")


def test_the_ledger_and_the_log_of_queries_include_the_rounds_after_a_divergence(job):
    folder, _, _ = job
    private = fedsim.load(folder / "private")
    assert private.facts["privacy"]["epsilon"] > private.metrics["epsilon"].iloc[-1]
    assert len(fedsim.load(folder / "diverged black box").metrics) == 6
    assert read_queries(folder / "diverged black box")["round"].max() == 15


if __name__ == "__main__":
    warnings.simplefilter("error", RuntimeWarning)
    with pytest.MonkeyPatch.context() as monkeypatch:
        all_results = run_all(monkeypatch)
    if connected().rank == 0:
        Path("results").write_bytes(pickle.dumps(all_results))
