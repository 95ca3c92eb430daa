"""Metrics on training records, and the objects with which a run is resumed."""

from contextlib import nullcontext
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset, random_split

import fedsim
from fedsim.algorithms.sgd import DecentralizedSGD

pytestmark = pytest.mark.slow
INPUTS = torch.from_numpy(np.random.default_rng(0).normal(size=(60, 4)))
LABELS = (INPUTS[:, 0] + INPUTS[:, 1] ** 2 > 1).long()
SIZES = [10, 20, 30]
CLIENTS = list(zip(INPUTS.split(SIZES), LABELS.split(SIZES), strict=True))
USUAL = {"topology": {"kind": "server", "n": 3}, "schedule": {"horizon": 3}}
STEPS = {"local_steps": 2, "lr": 0.5}


def model(activation=nn.Tanh):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), activation(), nn.Linear(5, 2)).double()


@pytest.mark.parametrize("kind", ["fedper", "ditto"])
def test_personal_models_are_scored_on_their_training_records(kind, tmp_path):
    """By default, `own_loss` is the objective of the clients' models, and `own_accuracy` their mean accuracy."""
    problem = fedsim.Network(model(), clients=CLIENTS, local=["3"], weights="samples")
    result = fedsim.run(**USUAL, problem=problem, algorithm={"kind": kind, **STEPS}, folder=tmp_path)
    pairs = [(result.model(node).eval()(a), b) for node, (a, b) in enumerate(CLIENTS)]
    losses = [nn.functional.cross_entropy(*pair).item() for pair in pairs]
    assert result.last("own_loss") == pytest.approx(np.average(losses, weights=SIZES), rel=1e-12)
    assert result.last("own_accuracy") == pytest.approx(np.mean([(z.argmax(1) == b).double().mean() for z, b in pairs]))


def test_summaries_of_training_metrics(tmp_path):
    """A node's `own_loss` has its penalties but not its weight, and the worst accuracy is the lowest."""
    parts = [list(range(30, 60)), list(range(10)), list(range(10, 30))]
    a, signs = INPUTS.numpy(), 2 * LABELS.numpy() - 1
    keys = {"l2": 0.1, "weights": "samples", "composite": {"kind": "l1", "weight": 0.01}}
    result = fedsim.run(
        **USUAL | {"topology": {"kind": "path", "n": 3}},
        problem={"kind": "logistic", "data": (a, signs), "partition": parts, **keys},
        algorithm={"kind": "dproxsgt", "eta": 0.5},
        record={"metrics": ["own_loss.*", "own_accuracy.worst", "server.own_loss", "loss"]},
        folder=tmp_path,
    )
    margins = [signs[part] * (a[part] @ result.model(node)) for node, part in enumerate(parts)]
    x = result.model(0)
    expected = np.log1p(np.exp(-margins[0])).mean() + 0.05 * x @ x + 0.01 * abs(x).sum()
    assert result.last("own_loss.0") == pytest.approx(expected, rel=1e-12)
    assert result.last("own_accuracy.worst") == min((margin > 0).mean() for margin in margins)
    assert result.last("server.own_loss") == pytest.approx(result.last("loss"), rel=1e-12)


def test_a_star_stands_for_all_nodes_after_any_model_and_score(tmp_path):
    """`own_test_f1.*` and `server.own_loss.*` record the same columns as the list of all nodes."""
    problem = {"kind": "logistic", "l2": 0.1, "data": (INPUTS.numpy(), 2 * LABELS.numpy() - 1)}
    problem["partition"] = {"kind": "iid", "held_out": 0.4}
    bases = ["own_test_f1", "server.own_loss", "server.own_test_accuracy", "node_test_f1"]
    listed = [f"{base}.{node}" for base in bases for node in range(3)]
    starred, plain = (
        fedsim.run(
            **USUAL, problem=problem, algorithm={"kind": "fedavg", **STEPS}, record={"metrics": names}, folder=folder
        ).metrics.drop(columns="wall_seconds")
        for names, folder in (([f"{base}.*" for base in bases], tmp_path / "starred"), (listed, tmp_path / "plain"))
    )
    assert list(starred)[1 : len(listed) + 1] == listed
    assert starred.equals(plain)


@dataclass(frozen=True)
class Reporting(DecentralizedSGD):
    def state_metrics(self, s, f):
        return {"own_loss": torch.full((len(s.x),), 7.0)}


def test_a_users_metric_of_the_same_name_wins(tmp_path):
    """A method's quantity and a function of the models replace `own_loss` and `own_accuracy`."""
    result = fedsim.run(
        **USUAL | {"topology": {"kind": "ring", "n": 3}},
        problem=fedsim.Network(model(), clients=CLIENTS, local=["3"]),
        algorithm=Reporting(eta=0.1),
        record={"scores": {"own_accuracy": lambda models: 8}},
        folder=tmp_path,
    )
    assert (result.last("own_loss"), result.last("own_accuracy")) == (7, 8)


def test_the_worst_node_of_a_custom_metric(tmp_path):
    """The worst accuracy is the lowest. A metric whose direction is unknown gets a note."""

    class Scored(fedsim.Formula):
        def own_metrics(self):
            return dict.fromkeys(("own_accuracy", "hits"), lambda x, nodes: torch.tensor(nodes + 1.0))

    problem = Scored(lambda node, x: x @ x, 3, {"x": 2})
    result = fedsim.run(**USUAL, problem=problem, algorithm={"kind": "fedavg", **STEPS}, folder=tmp_path)
    assert result.last("own_accuracy.worst") == 1
    assert [note.split()[0] for note in result.facts["notes"] if ".worst" in note] == ["hits.worst"]


def test_the_accuracy_leaves_out_attackers(tmp_path):
    """Flipped labels of a Byzantine client do not count in `accuracy`."""
    result = fedsim.run(
        **USUAL,
        problem=fedsim.Network(model(), clients=CLIENTS),
        algorithm={"kind": "fedavg", **STEPS},
        adversary={"nodes": [0], "records": {"kind": "flip_labels"}},
        folder=tmp_path,
    )
    assert result.last("accuracy") == (result.model().eval()(INPUTS[10:]).argmax(1) == LABELS[10:]).double().mean()


def step(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def network(split=0, activation=nn.Tanh, test_factor=1, **keys):
    train, _ = random_split(TensorDataset(INPUTS, LABELS), [45, 15], torch.manual_seed(split))
    return fedsim.Network(model(activation), train, test=(test_factor * INPUTS, LABELS), **keys)


@pytest.mark.parametrize(
    ("common", "change", "parts"),
    [
        ({}, {}, None),
        ({}, {"test_factor": 2}, "the records"),
        ({"step": step}, {}, None),
        ({"step": step}, {"split": 1}, "the records"),
        ({}, {"activation": nn.ReLU}, "the code of problem.model"),
        ({"loss": nn.CrossEntropyLoss()}, {"loss": nn.CrossEntropyLoss(label_smoothing=0.1)}, "losses or gradients"),
    ],
)
def test_a_resumed_run_names_its_changed_objects(common, change, parts, tmp_path):
    """The error names the changed part."""
    fedsim.run(
        **USUAL, problem=network(**common), algorithm={"kind": "fedavg", **STEPS}, checkpoint={}, folder=tmp_path
    )
    problem = network(**common | change)
    with pytest.raises(fedsim.InputError, match=parts) if parts else nullcontext():
        fedsim.resume(tmp_path, problem=problem, overrides={"schedule.horizon": 4})
