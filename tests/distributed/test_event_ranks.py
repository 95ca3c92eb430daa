"""Poisson events over several processes: resumed anywhere, and divergence found at the same event."""

import json

import pytest
from support.launching import launch, needs_mpi, with_horizon
from support.studies import EVENTS

import fedsim


@needs_mpi
@pytest.mark.slow
@pytest.mark.parametrize(("name", "first", "second"), [("geometric", 3, 1), ("momentum", 1, 3)])
def test_events_resume_on_another_number_of_processes(tmp_path, name, first, second):
    """Stopped on three processes, resumed in one, and the other way round: the digest of an uninterrupted run."""
    one = {**EVENTS, "variants": {name: EVENTS["variants"][name]}}
    (tmp_path / "s.yaml").write_text(json.dumps(one))
    whole = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "whole")
    folder = tmp_path / "out"
    done = launch("mpi", first, "run", "s.yaml", "schedule.horizon=9", "--folder", folder, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    with_horizon(folder, 9, 12)  # as if killed after the checkpoint at 6
    done = launch("mpi", second, "resume", folder, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    assert fedsim.load(folder).digest == whole.digest


@needs_mpi
@pytest.mark.long
def test_divergence_is_found_at_the_same_event_by_every_number_of_processes(tmp_path):
    """A step size far too large ends the run with one message that names the event, wherever its node is."""
    wrong = {k: v for k, v in EVENTS.items() if k != "variants"} | {
        "algorithm": {"kind": "gossip_sgd", "step": 1e200},
        "record": {"every": 12},
    }
    (tmp_path / "s.yaml").write_text(json.dumps(wrong))
    said = []
    for size in (1, 3):
        done = launch("mpi", size, "run", "s.yaml", "--folder", tmp_path / f"out{size}", cwd=tmp_path)
        assert done.returncode == 1
        said.append(next(line for line in done.stderr.splitlines() if "not finite" in line).partition("event ")[2])
        assert fedsim.load(tmp_path / f"out{size}").status == "failed"
    assert said[0].partition(":")[0] == said[1].partition(":")[0]
