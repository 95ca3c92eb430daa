"""Runs over several processes: resumed on another number of them, and ended by name where something is wrong."""

import json

import pytest
from support.launching import launch, needs_mpi
from support.runs import interrupted_run
from support.studies import ROUNDS

import fedsim


@pytest.mark.slow
@needs_mpi
def test_a_run_resumes_on_another_number_of_processes(tmp_path):
    """Stopped in one process after its checkpoint, resumed on two: the digest of an uninterrupted run.

    What clients keep goes to the process that holds them now, and to the one that trains them.
    """
    one = {**ROUNDS, "variants": {"controlled clients": ROUNDS["variants"]["controlled clients"]}}
    whole = fedsim.run(one, folder=tmp_path / "whole")
    interrupted_run(one, folder=tmp_path / "out", at=9)
    first = tmp_path / "out"
    done = launch("mpi", 2, "resume", first, "--json", cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    assert fedsim.load(first).digest == whole.digest


@pytest.mark.long
@needs_mpi
def test_mistakes_are_printed_once_and_more_ranks_than_nodes_are_refused(tmp_path):
    """Every rank finds a wrong input; one prints it, the job ends with 2. So do more processes than nodes."""
    file = tmp_path / "s.yaml"
    file.write_text(json.dumps(ROUNDS))
    wrong = launch("mpi", 2, "run", file, "schedule.horizon=0", cwd=tmp_path)
    assert wrong.returncode == 2
    assert wrong.stderr.count("schedule.horizon: input should be greater than 0") == 1
    few = launch("mpi", 3, "run", file, "topology={kind: path, n: 2}", cwd=tmp_path)
    assert few.returncode == 2
    assert "3 processes for 2 nodes" in few.stderr


@pytest.mark.long
@needs_mpi
def test_ranks_that_disagree_end_by_name(tmp_path):
    """A rank that asks for something else ends the job with a message that names both sides; nothing hangs."""
    (tmp_path / "mine.py").write_text(
        "from dataclasses import dataclass\nfrom fedsim import Mix, Rows, SyncAlgorithm\n\n\n"
        "@dataclass\nclass State:\n    x: Rows\n\n\n"
        "@dataclass(frozen=True)\nclass Torn(SyncAlgorithm):\n"
        "    async def start(self, x0, f, rng):\n        return State(x0)\n\n"
        "    async def round(self, s, k, f, rng):\n"
        "        return State(await Mix(s.x, 'W' if 0 in f.nodes else 'laplacian'))\n"
    )
    scenario = {k: v for k, v in ROUNDS.items() if k != "variants"} | {
        "algorithm": {"kind": "mine.py:Torn"},
        "engine": {"block": 15},
    }
    (tmp_path / "s.yaml").write_text(json.dumps(scenario))
    done = launch("mpi", 2, "run", "s.yaml", cwd=tmp_path)
    assert done.returncode != 0
    assert "ranks disagree on the next request: rank" in done.stderr
    assert "Mix[" in done.stderr
