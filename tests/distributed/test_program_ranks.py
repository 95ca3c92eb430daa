"""Terms for each node give one digest alone, on workers, under both launchers, and after a resume."""

import json

import pytest
from search.scenarios import WITH_NODE_TERMS
from support.launching import launch, needs_mpi, with_horizon
from support.programs import dispatch

import fedsim

pytestmark = pytest.mark.slow
COMMON = {"topology": {"kind": "ring", "n": 5}, "schedule": {"horizon": 12}, "record": {"every": 3}}


@needs_mpi
@pytest.mark.parametrize("problem", WITH_NODE_TERMS, ids=["dispatch", "polytopes", "balls"])
def test_a_run_begins_under_mpi_and_ends_under_torchrun(problem, tmp_path):
    """The metrics have the same bits, too."""
    has_data = problem["kind"] == "ridge"
    problem = problem | {"data": {"kind": "synthetic_regression", "dim": 3}} if has_data else problem
    scenario = COMMON | {"problem": problem, "algorithm": {"kind": "nids" if has_data else "admm"}}
    (tmp_path / "s.yaml").write_text(json.dumps(scenario | {"checkpoint": {"every": 6}}))
    alone = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "alone")
    folder = tmp_path / "job"
    done = launch("mpi", 3, "run", "s.yaml", "schedule.horizon=9", "--folder", folder, "--no-plot", cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    with_horizon(folder, 9, 12)  # as if killed after its last checkpoint
    done = launch("torch", 2, "resume", folder, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    job = fedsim.load(folder)
    assert job.digest == alone.digest
    for name in "loss", "infeasibility", "suboptimality", "distance":
        assert job.last(name) == alone.last(name)


@pytest.mark.long
@needs_mpi
@pytest.mark.parametrize("problem", [WITH_NODE_TERMS[0]["kind"].replace("dispatch", "links"), "quadratic"])
def test_relaxed_admm_has_one_digest_under_both_launchers(problem, tmp_path):
    """Messages are lost and late, and the penalties adapt before and after the resume."""
    scenario = COMMON | {"problem": {"kind": problem}, "algorithm": {"kind": "relaxed_admm"}}
    scenario |= {"schedule": {"horizon": 24}, "checkpoint": {"every": 6}, "channel": {"drop": 0.2, "delay": 1}}
    (tmp_path / "s.yaml").write_text(json.dumps(scenario))
    alone = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "alone")
    folder = tmp_path / "job"
    done = launch("mpi", 3, "run", "s.yaml", "schedule.horizon=12", "--folder", folder, "--no-plot", cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    with_horizon(folder, 12, 24)
    done = launch("torch", 2, "resume", folder, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    job = fedsim.load(folder)
    assert (job.digest, job.last("distance")) == (alone.digest, alone.last("distance"))


def test_workers_solve_a_program_object_like_the_script(tmp_path, monkeypatch):
    """Its function is a closure."""
    monkeypatch.setenv("FEDSIM_CORES", "2")
    monkeypatch.setattr("fedsim.study.execution.worker_pool.LONG_WAIT_SECONDS", 0.0)
    sections = COMMON | {"problem": dispatch(5), "algorithm": {"kind": "admm"}}
    study = fedsim.sweep(**sections, sweep={"algorithm.penalty": [1.0, 0.3]}, folder=tmp_path / "study")
    alone = fedsim.run(**sections | {"algorithm": {"kind": "admm", "penalty": 0.3}}, folder=tmp_path / "alone")
    assert alone.last("suboptimality") in [run.last("suboptimality") for run in study.runs]
