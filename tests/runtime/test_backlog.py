"""Observations that wait for their metrics give the results of observations that are recorded at once."""

import contextlib

import numpy as np
import pytest

import fedsim
from fedsim.errors import Diverged
from fedsim.results.frames import read_frames
from fedsim.runtime.observing import backlog
from fedsim.runtime.observing.metrics import Observer

DATA = {"kind": "breast_cancer", "normalise": "columns", "held_out": 0.25}
BASE = {
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "logistic", "l2": 0.1, "data": DATA},
    "algorithm": {"kind": "gradient_tracking", "eta": 0.2, "batch": {"size": 4}},
    "schedule": {"horizon": 70},
}
SGD = {"kind": "sgd", "step": 0.1}
QUADRATIC = {"kind": "quadratic", "dim": 4}
SHORT = {"schedule": {"horizon": 20}}
CASES = {
    "default": {},
    "other metrics": SHORT | {"record": {"metrics": ["suboptimality", "stationarity", "relative_error", "test_f1"]}},
    "intervals": {"record": {"intervals": {"loss": 8}}, "stop": {"gradients": 200}},
    "composite": {
        **SHORT,
        "problem": BASE["problem"] | {"composite": {"kind": "l1", "weight": 0.01}},
        "algorithm": {"kind": "extra"},
    },
    "server": {
        **SHORT,
        "topology": {"kind": "server", "n": 6},
        "algorithm": {"kind": "fedavg", "participants": 3, "optimiser": SGD},
    },
    "byzantine": {
        **SHORT,
        "algorithm": {"kind": "decentralized_sgd", "eta": 0.1},
        "adversary": {"nodes": [4], "kind": "ipm"},
    },
    "stop": {"problem": QUADRATIC, "algorithm": {"kind": "extra"}, "stop": {"distance": 1e-2}},
    "best model": {"keep": {"best": "loss"}, "checkpoint": {"every": 25}},
    "huge metrics": {"problem": QUADRATIC, "algorithm": {"kind": "extra", "eta": 30}},
    "infinite state": {"problem": QUADRATIC, "algorithm": {"kind": "extra", "eta": 1e20}},
    # The length of these packets depends on the values, and so the ratio of a run depends on where it ends.
    "compressed": {
        "problem": QUADRATIC | {"dim": 600, "shape": "diagonal"},
        "algorithm": {"kind": "choco_sgd", "eta": 1e3, "gamma": 0.1, "compress": {"kind": "top_k", "k": 3}},
    },
}


def everything(scenario, folder, **options):
    with contextlib.suppress(Diverged):
        fedsim.run(scenario, folder=folder, **options)
    run = fedsim.load(folder)
    facts = {
        name: run.facts.get(name) for name in ("status", "error", "digest", "stopped_by", "totals", "compression_ratio")
    }
    saved = read_frames(folder)
    frames = saved and {name: np.asarray(value).tobytes() for name, value in vars(saved).items()}
    models = [run.model(which).tolist() for which in ("mean", "best") if "keep" in scenario]
    return facts, run.metrics.drop(columns="wall_seconds").map(repr).to_dict(), frames, models


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_groups_of_observations_change_no_result(tmp_path, monkeypatch, case):
    """Table, frames, saved models, costs and the reason for the end are those of a run that a hook watches."""
    sizes, metrics_of_observations = [], Observer.metrics_of_observations
    monkeypatch.setattr(backlog, "MOST_WAIT_SECONDS", 1000.0)
    monkeypatch.setattr(
        Observer,
        "metrics_of_observations",
        lambda o, xs, names: sizes.append(len(xs)) or metrics_of_observations(o, xs, names),
    )
    at_once = everything(BASE | CASES[case], tmp_path / "watched", progress=lambda *_: None)
    assert not sizes
    assert everything(BASE | CASES[case], tmp_path / "grouped") == at_once
    assert max(sizes) > 1
    assert (at_once[0]["status"] == "failed") == (case in ("huge metrics", "infinite state", "compressed"))
