"""A script may catch the exception of a run. Its job then continues in step, or ends with the cause."""

import os
import subprocess

import pytest
from support.launching import command, needs_mpi

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", [pytest.param("mpi", marks=needs_mpi), "torch"])]

SCRIPT = """
import sys
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import fedsim
from fedsim.parallel import departures
from fedsim.parallel.collectives import connected

departures.SECONDS_TO_FOLLOW = 2.0


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Failing(fedsim.SyncAlgorithm):
    nodes: tuple[int, ...] = ()

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        if f.n == 4 and k == 20 and set(self.nodes) & set(f.nodes.tolist()):
            raise ValueError("boom")
        return State(await fedsim.Mix(s.x + 0.01 * rng.normal("noise", s.x.shape[1])))


def run(name, nodes=(), **sections):
    graph = {"kind": "ring", "n": 4, "order": "given"}
    try:
        result = fedsim.run(topology=graph, problem={"kind": "quadratic", "dim": 3}, algorithm=Failing(nodes),
                            schedule={"horizon": 30}, folder=name, **sections)
        outcome = result.digest
    except (ImportError, ValueError) as error:
        outcome = repr(error)
    Path(f"{name} {connected().rank}").write_text(outcome)


run("before")
if sys.argv[1] == "alone":
    run("failed", nodes=(3,))
else:
    with mock.patch.dict(sys.modules, {"cvxpy": None}):
        run("unsolved", mixing={"kind": "matcha"})
    run("failed", nodes=(0, 3))
run("after")
"""


def job(kind, folder, argument):
    (folder / "script.py").write_text(SCRIPT)
    line = command(kind, 2, "script.py", argument)
    return subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=100, env=os.environ)


@pytest.mark.long
def test_a_job_continues_after_exceptions_that_all_ranks_get(kind, tmp_path):
    """The ImportError of rank 0, which solves for the weights alone, reaches the other rank, too."""
    done = job(kind, tmp_path, "together")
    assert done.returncode == 0, done.stderr[-3000:]
    for rank in (0, 1):
        assert "cvxpy" in (tmp_path / f"unsolved {rank}").read_text()
        assert (tmp_path / f"failed {rank}").read_text() == "ValueError('boom')"
        assert (tmp_path / f"after {rank}").read_text() == (tmp_path / "before 0").read_text()


@pytest.mark.long
def test_a_job_ends_if_one_rank_catches_an_exception_alone(kind, tmp_path):
    """The message has the rank and its exception, and no later run starts."""
    done = job(kind, tmp_path, "alone")
    assert done.returncode != 0
    assert "rank 1 of 2: ValueError: boom. The other ranks wait for this one" in done.stderr
    assert not list(tmp_path.glob("after*"))
