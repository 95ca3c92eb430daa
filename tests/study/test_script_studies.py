"""Studies of a script: its score functions and problems, the workers of its pool, and seeds with equal data."""

import multiprocessing
import os
import signal
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass
from unittest import mock

import numpy as np
import pytest

import fedsim
from fedsim.study.execution import task
from fedsim.study.execution.shipment import Shipment
from fedsim.study.plan import ON_SMALLER_STEPS
from fedsim.study.searches.in_worker import REPORT

TASK = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.1},
    "schedule": {"horizon": 3},
}


@dataclass
class Bowl(fedsim.Problem):
    centre: float = 1.0

    def __post_init__(self):
        self.n, self.dim, self.records = 4, 2, np.ones(4, np.int64)

    def loss(self, x, nodes):
        return (x - self.centre).square().sum(dim=1).expand(len(nodes)) / 2

    def gradient(self, x, nodes, batch=None):
        return x - self.centre


def test_the_fields_of_a_dataclass_problem_can_be_swept(tmp_path):
    """Three steps of 0.1 leave 0.9 ** 3 of the way."""
    study = fedsim.sweep(TASK | {"problem": Bowl()}, sweep={"problem.centre": [1.0, 2.0]}, folder=tmp_path)
    assert [run.last("loss") for run in study.runs] == pytest.approx([0.9**6, 4 * 0.9**6])


@pytest.mark.long
def test_the_score_function_of_a_script_reaches_the_workers(tmp_path):
    """Both the search and its reported run use it."""
    pytest.importorskip("cloudpickle")
    search = {"sweep": {"algorithm.eta": {"around": 0.1}}, "select": {"metric": "loss", "trials": 2}}
    record = {"scores": {"offset": lambda models: 7.0}}
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        study = fedsim.sweep(TASK | search, record=record, folder=tmp_path, executor=pool)
    assert [run.last("offset") for run in study.runs] == [7.0]


def advance_until_sigterm(folder):
    with mock.patch.object(task, "prepare", side_effect=lambda: os.kill(os.getpid(), signal.SIGTERM)):
        return task.advance(task.Task((folder,), None, Shipment(), {}, fedsim.__version__, "sweep", "token"))


@pytest.mark.slow
@pytest.mark.skipif(os.name == "nt", reason="Windows has no SIGTERM that a process can handle")
def test_the_worker_of_a_pool_exits_on_sigterm(tmp_path):
    """From Python 3.12 on, a broken pool sends this signal to its other workers, and waits for them."""
    (tmp_path / REPORT).touch()
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("fork")) as pool:
        assert isinstance(pool.submit(advance_until_sigterm, str(tmp_path)).exception(), BrokenProcessPool)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("partition", "topology", "differs"),
    [
        ({"kind": "column", "column": "site"}, {"kind": "ring", "n": 4}, False),
        ({"kind": "iid"}, {"kind": "ring", "n": 4}, True),
        ({"kind": "column", "column": "site"}, {"kind": "erdos_renyi", "n": 4, "p": 0.85}, True),
    ],
)
def test_a_tuned_step_only_shrinks_if_the_seeds_have_other_data(tmp_path, partition, topology, differs):
    """A partition by a column uses no random numbers. A random graph counts like other data."""
    rows = [f"{np.sin(k)},{'wxyz'[k % 4]},{k % 3 % 2}" for k in range(40)]
    (tmp_path / "table.csv").write_text("\n".join(["a,site,y", *rows]))
    data = {"kind": "csv", "file": str(tmp_path / "table.csv"), "label": "y", "drop": ["site"]}
    sections = {
        "topology": topology,
        "problem": {"kind": "logistic", "l2": 0.1, "data": data, "partition": partition},
        "sweep": {"algorithm.eta": {"around": 0.1}},
        "select": {"metric": "loss", "trials": 2},
    }
    study = fedsim.sweep(TASK | sections, seeds=2, data_seed="each", folder=tmp_path / "study")
    assert (ON_SMALLER_STEPS in study.facts.get("notes", ())) == differs
    tried_steps = {run.settings["algorithm"]["eta"] for run in study.tuning.runs}
    assert (study.runs[0].settings["algorithm"]["eta"] not in tried_steps) == differs
