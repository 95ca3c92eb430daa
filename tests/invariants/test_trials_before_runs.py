"""The trials of a custom method leave the objects of its run as they are."""

from dataclasses import dataclass, replace

import pytest
from support.runs import prepared_run

from fedsim import Mix, Rows, SyncAlgorithm
from fedsim.invariants import own_classes
from fedsim.parallel.machine import Device


@dataclass
class State:
    x: Rows


@dataclass(frozen=True)
class Descent(SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(await Mix(s.x - 0.01 * f.gradient(s.x)))


@pytest.mark.parametrize(("device", "moves"), [("cpu", {"cpu"}), ("cuda:0", set())])
def test_trials_do_not_take_a_problem_off_its_gpu(monkeypatch, device, moves):
    """Trials run on the CPU. They may use the problem of the run only if it computes there, too."""
    sections = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "dim": 3},
        "schedule": {"horizon": 2},
    }
    prepared = prepared_run(sections | {"algorithm": Descent()})
    devices = set()

    def use(problem, name):
        if problem is prepared.problem:
            devices.add(name)

    monkeypatch.setattr(type(prepared.problem), "use", use)
    monkeypatch.setattr(own_classes, "_is_cheap", lambda _: True)  # The real answer depends on the machine's speed.
    assert own_classes.block_dependence_warning(replace(prepared, device=Device(device))) is None
    assert devices == moves
