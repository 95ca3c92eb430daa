"""The global random generators around the rows of a custom problem."""

import random
from dataclasses import dataclass

import numpy as np
import pytest
import torch

import fedsim
from fedsim.algorithms.dproxsgt import DProxSGT
from fedsim.engine.rounds.run import Rounds
from fedsim.system import generators


def noise():
    return random.random() + np.random.normal() + float(torch.rand(()))  # noqa: NPY002


class Noisy(fedsim.Problem):
    """Every function draws from all global generators."""

    n, dim, records = 4, 2, np.zeros(4, np.int64)

    def gradient(self, x, nodes, batch=None):
        return x - 1 + noise()

    def loss(self, x, nodes):
        return (x - 1).square().sum(dim=1).expand(len(nodes)) + noise()

    def prox(self, v, step):
        return v + step * noise()


@dataclass(frozen=True)
class Reporting(DProxSGT):
    def state_metrics(self, s, f):
        return {"drawn": s.x[:, 0] * 0 + noise()}


def run(folder, algorithm, **options):
    ring = {"kind": "ring", "n": 4}
    return fedsim.run(
        topology=ring, problem=Noisy(), algorithm=algorithm, schedule={"horizon": 5}, folder=folder, **options
    )


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("has_hook", [False, True])
@pytest.mark.parametrize("method", [DProxSGT(eta=0.1), DProxSGT(eta=0.1, final="prox"), Reporting(eta=0.1)])
def test_nobody_notices_that_a_row_leaves_the_generators_changed(tmp_path, monkeypatch, method, has_hook):
    """Rows, saved models, and the draws of a hook and of the caller equal those of a run that always restores."""

    def seen(name):
        drawn = []
        with generators.seeded(3):
            result = run(tmp_path / name, method, progress=(lambda *_: drawn.append(noise())) if has_hook else None)
            drawn.append(noise())
        models = {file.name: file.read_bytes() for file in result.folder.rglob("*.np[yz]")}
        assert models
        return result.digest, result.metrics.drop(columns="wall_seconds").to_csv(), models, drawn

    usual = seen("usual")
    monkeypatch.setattr(Rounds, "replaces_generators", False)
    assert usual == seen("restoring")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_further_rows_save_no_states_of_generators(tmp_path, monkeypatch):
    """A run with a row in every round saves them as often as one with two rows."""
    calls, restorer = [], generators._restorer
    monkeypatch.setattr(generators, "_restorer", lambda with_torch: calls.append(1) or restorer(with_torch))
    counts = []
    for place, every in enumerate([5, 5, 1]):  # The first run also checks the class.
        calls.clear()
        run(tmp_path / str(place), DProxSGT(eta=0.1), record={"every": every})
        counts.append(len(calls))
    assert counts[1] == counts[2]
