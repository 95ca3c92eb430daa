"""Many runs in one process or worker leave nothing behind, and do not repeat work."""

import gc
import weakref
from dataclasses import dataclass

import numpy as np
import pytest
import torch

import fedsim
from fedsim.components import parse, user_code
from fedsim.results.models import _trained_modules
from fedsim.scenario.load import load_study
from fedsim.study.execution.pending import read_run_of_study, write_pending_run

RING = {"topology": {"kind": "ring", "n": 4}, "schedule": {"horizon": 2}}
METHOD = """
from dataclasses import dataclass
from fedsim.algorithms.extra import Extra

calls = []

@dataclass(frozen=True)
class Mine(Extra):
    def count(self):
        calls.append(1)
        return len(calls)

Old = Mine

@dataclass(frozen=True)
class Mine(Extra):
    pass
"""


def test_a_finished_network_leaves_no_weights(tmp_path):
    """The result still returns the trained module, although its class cannot be imported."""

    class Local(torch.nn.Linear):
        pass

    records = np.random.default_rng(0).normal(size=(8, 3)).astype("f4")
    network = fedsim.Network(Local(3, 1), train=(records, records[:, :1]), loss=torch.nn.MSELoss())
    server = {"kind": "server", "n": 2}
    result = fedsim.run(
        RING, topology=server, problem=network, algorithm={"kind": "fedavg", "lr": 0.1}, folder=tmp_path
    )
    assert sum(tensor.numel() for tensor in _trained_modules[tmp_path.resolve()].module._module.parameters()) == 0
    assert type(result.model()) is Local
    assert result.model().weight.shape == (1, 3)


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, {"baselines": [], "select": {"metric": "loss", "trials": 2}}])
def test_the_classes_of_a_run_can_be_freed(tmp_path, more):
    """This holds for a method and its state, also after a tuning."""

    def run():
        @dataclass
        class State:
            x: fedsim.Rows

        @dataclass(frozen=True)
        class Mine(fedsim.SyncAlgorithm):
            eta: fedsim.StepSize = 0.1

            async def start(self, x0, f, rng):
                return State(x0)

            async def round(self, s, k, f, rng):
                return State(await fedsim.Mix(s.x) - self.eta * f.gradient(s.x))

        fedsim.run(RING | more, problem={"kind": "quadratic", "dim": 2}, algorithm=Mine(), folder=tmp_path)
        return weakref.ref(State), weakref.ref(Mine)

    classes = run()
    for _ in range(3):  # The entry of one class may refer to another class.
        gc.collect()
    assert [reference() for reference in classes] == [None, None]


@pytest.fixture
def waiting(tmp_path):
    (tmp_path / "mine.py").write_text(METHOD)
    (tmp_path / "t.csv").write_text("a,y\n" + "".join(f"{k},{k * k}\n" for k in range(8)))
    problem = {"kind": "ridge", "l2": 1, "data": {"kind": "csv", "file": "t.csv", "label": "y"}}
    sections = RING | {"problem": problem, "algorithm": {"kind": "mine.py:Old", "eta": 0.01}}
    (run,) = load_study(sections, base=tmp_path).runs
    write_pending_run(run, tmp_path / "run")
    return run, tmp_path / "run"


def test_the_file_of_a_method_runs_anew_for_each_run_of_a_worker(waiting):
    """No state of its module carries over, although look-ups of its class share one execution."""
    run, folder = waiting
    with user_code.pinning():
        copies = [read_run_of_study(folder) for _ in range(2)]
    assert [copy.key() for copy in copies] == [run.key()] * 2
    assert [copy.make_algorithm().count() for copy in copies] == [1, 1]


def test_a_pattern_takes_the_quick_parser_and_an_alias_does_not(tmp_path, monkeypatch):
    """The slow parser has the limits on aliases."""
    monkeypatch.setattr(parse, "_mapping_in", lambda *_: ({"slow": True}, None))
    assert parse.read_written_yaml(tmp_path, "intervals: {'*': 3.0}") == {"intervals": {"*": 3.0}}
    assert parse.read_written_yaml(tmp_path, "a: &x [1]\nb: *x") == {"slow": True}


def test_all_coordinates_of_an_observation_share_one_conversion(tmp_path, monkeypatch):
    """The metrics `x.*` therefore take linear time, and still follow the point."""
    from fedsim.problems.black_boxes.user_functions import OwnBlackBox

    calls = []
    convert = OwnBlackBox.in_user_units
    monkeypatch.setattr(OwnBlackBox, "in_user_units", lambda self, x: calls.append(1) or convert(self, x))
    problem = {"kind": "function", "function": lambda x, node: float((x**2).sum()), "dim": 40}
    sections = {"topology": {"kind": "server", "n": 2}, "algorithm": {"kind": "fedzo", "local_steps": 1}}
    result = fedsim.run(RING | sections, problem=problem, record={"metrics": ["x.*"]}, folder=tmp_path)
    assert len(calls) < 20
    assert [result.last(f"x.{j}") for j in range(40)] == pytest.approx(result.model().tolist())
    assert result.metrics["x.0"].nunique() == 3
