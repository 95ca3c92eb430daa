"""Attacks on messages and on records, further test sets, and predictions that a method defines."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from support.cases import in_turn, without_trials
from torch import nn
from torch.nn.functional import cross_entropy

import fedsim
from fedsim.algorithms.fedavg import FedAvg
from fedsim.errors import InputError

RNG = np.random.default_rng(0)
X, Y = RNG.standard_normal((60, 1, 3, 3)), np.arange(60) % 3
STEPS = {"local_steps": 2, "optimiser": {"kind": "sgd", "step": 0.3}}
FEDAVG = {"kind": "fedavg", **STEPS}


def model(*middle):
    torch.manual_seed(0)
    return nn.Sequential(nn.Flatten(), nn.Linear(9, 4), *middle, nn.Linear(4, 3)).double()


def run(folder, algorithm=FEDAVG, x=X, y=Y, network=None, keys=None, **sections):
    """Run three rounds on four clients with ten records each."""
    partition = {"kind": "listed", "records": np.arange(40).reshape(4, 10).tolist()}
    problem = fedsim.Network(
        network or model(), (x[:40], y[:40]), test=(X[40:], Y[40:]), partition=partition, **(keys or {})
    )
    sections = {"topology": {"kind": "server", "n": 4}, "schedule": {"horizon": 3}, "record": {"every": 3}} | sections
    return fedsim.run(problem=problem, algorithm=algorithm, folder=folder, **sections)


def vector(result):
    return nn.utils.parameters_to_vector(result.model().parameters())


def negated(inputs, labels, rng):
    return -inputs, labels


def first_five(inputs, labels, rng):
    return inputs[:5], labels[:5]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["flip_labels", "backdoor", "custom"])
def test_an_attack_on_records_equals_a_run_on_changed_records(tmp_path, kind):
    """Only the attacker's training records change, and the success of a backdoor is that of a plain evaluation."""
    x, y = X.copy(), Y.copy()
    if kind == "flip_labels":
        records = {"kind": kind}
        y[10:20] = 2 - y[10:20]
    elif kind == "backdoor":
        records = {"kind": kind, "share": 1, "size": 2, "target": 1}
        x[10:20, :, 1:, 1:], y[10:20] = X[:40].max(), 1
    else:
        records = {"kind": negated}
        x[10:20] *= -1
    attacked = run(tmp_path / "a", adversary={"nodes": [1], "records": records})
    assert torch.allclose(vector(attacked), vector(run(tmp_path / "b", x=x, y=y)), rtol=0, atol=1e-14)
    if kind == "backdoor":
        triggered = X[40:][Y[40:] != 1]
        triggered[:, :, 1:, 1:] = X[:40].max()
        success = (attacked.model()(torch.from_numpy(triggered)).argmax(1) == 1).double().mean()
        assert attacked.metrics["test_backdoor_accuracy"].iloc[-1] == pytest.approx(float(success))


@pytest.mark.slow
def test_a_further_test_set_has_all_scores(tmp_path):
    """A function makes it from the test records, and may change their number."""
    record = {"tests": {"few": {"kind": first_five}}, "metrics": ["test_few_loss", "test_few_f1", "test_loss"]}
    result = run(tmp_path, record=record)
    outputs, labels = result.model()(torch.from_numpy(X[40:])).detach(), torch.from_numpy(Y[40:])
    last = result.metrics.iloc[-1]
    assert last["test_few_loss"] == pytest.approx(float(cross_entropy(outputs[:5], labels[:5])))
    assert last["test_loss"] == pytest.approx(float(cross_entropy(outputs, labels)))


@pytest.mark.parametrize(
    ("records", "message"),
    [
        ({"kind": "backdoor", "target": 3}, "Use a class from 0 to 2"),
        ({"kind": "backdoor", "features": [9]}, "Use numbers from 0 to 8"),
        ({"kind": "flip_labels", "target": 1}, "belong to the kind backdoor"),
        ({"kind": first_five}, "Return the shapes that it gets"),
    ],
)
def test_unusable_changes_of_records_are_rejected(tmp_path, records, message):
    with pytest.raises(InputError, match=message):
        run(tmp_path, adversary={"nodes": [1], "records": records})


def test_a_problem_without_records_rejects_an_attack_on_them():
    scenario = {"topology": {"kind": "server", "n": 4}, "problem": {"kind": "quadratic", "dim": 2}, "algorithm": FEDAVG}
    with pytest.raises(InputError, match="does not get its records from fedsim"):
        fedsim.run(scenario, schedule={"horizon": 1}, adversary={"nodes": 1, "records": {"kind": "flip_labels"}})


def by_receiver(honest, own, strength, round, receiver):
    return own + strength * (round + 1) * receiver


def test_an_attack_sends_each_neighbour_another_message():
    """On a ring, decentralised SGD equals a loop in which node 0 adds a term of round and receiver."""
    centres = np.arange(4.0)[:, None]
    steps = fedsim.steps(
        topology={"kind": "ring", "n": 4},
        problem={"kind": "quadratic", "curvatures": [[1.0]] * 4, "centres": centres.tolist()},
        algorithm=Gossip(),
        mixing={"kind": "metropolis"},
        start={"kind": "given", "value": [1.0]},
        adversary={"nodes": [0], "kind": by_receiver, "strength": 0.5},
        schedule={"horizon": 3},
    )
    x = np.ones((4, 1))
    for k in range(3):
        x = x - 0.1 * (x - centres)
        x = (x + np.roll(x, 1, 0) + np.roll(x, -1, 0) + 0.5 * (k + 1) * np.array([[0], [1], [0], [3]])) / 3
    assert np.allclose([*steps][-1].state.x, x)


@dataclass
class State:
    x: fedsim.Rows


class Gossip(fedsim.SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(await fedsim.Mix(s.x - 0.1 * f.gradient(s.x)))


@pytest.mark.parametrize(("kind", "layer"), in_turn(["fedavg", "fedavg_ft", "scaffold", "fltrust"], ["2", "3"]))
def test_batch_norm_and_personal_layers_work_under_attack(tmp_path, kind, layer):
    """A defence keeps the loss small, although one client sends a thousand times its negative change."""
    algorithm = {**FEDAVG, "kind": kind, **({} if kind == "fltrust" else {"robust": {"kind": "median"}})}
    # Layer 2 is the batch norm, and layer 3 is the head.
    keys = {"local": [layer], "weights": "uniform"}
    attack = {"nodes": [1], "strength": 1000}
    result = run(tmp_path, algorithm, network=model(nn.BatchNorm1d(4)), keys=keys, adversary=attack)
    assert result.metrics["loss"].iloc[-1] < 1.5


@dataclass(frozen=True, kw_only=True)
class Proximal(FedAvg):
    def loss(self, model, inputs, labels, server):
        return model.loss(model(inputs), labels) + 0.25 * (model.x - server).square().sum()


@pytest.mark.long
def test_a_local_loss_needs_no_round(tmp_path):
    """A proximal term in the method `loss` gives FedProx, with the common options."""
    options = STEPS | {"participants": 3, "server": {"kind": "sgd", "step": 0.5}}
    expected = run(tmp_path / "a", {"kind": "fedprox", "gamma": 0.5, **options})
    assert torch.allclose(vector(run(tmp_path / "b", Proximal(**options))), vector(expected), rtol=0, atol=1e-14)


@dataclass(frozen=True, kw_only=True)
class Ensemble(FedAvg):
    def models(self):
        return {"half": lambda s, f: s.x / 2}

    def prediction(self, model, inputs, half):
        return (model(inputs) + model(inputs, at=half)) / 2


@pytest.mark.slow
@without_trials
def test_a_method_defines_its_predictions(tmp_path):
    """Scores are those of the mean outputs of two models, except for a model that the metric names."""
    metrics = ["test_loss", "node_test_loss", "test_accuracy", "server.test_loss"]
    result = run(tmp_path, Ensemble(**STEPS), record={"metrics": metrics})
    whole, half = result.model(), model()
    nn.utils.vector_to_parameters(vector(result) / 2, half.parameters())
    inputs, labels = torch.from_numpy(X[40:]), torch.from_numpy(Y[40:])
    with torch.no_grad():
        outputs = (whole(inputs) + half(inputs)) / 2
        loss, alone = cross_entropy(outputs, labels), cross_entropy(whole(inputs), labels)
    expected = [loss, loss, (outputs.argmax(1) == labels).double().mean(), alone]
    assert result.metrics[metrics].iloc[-1].tolist() == pytest.approx([float(value) for value in expected])


@dataclass(frozen=True, kw_only=True)
class Halved(FedAvg):
    def target(self, s, received, f):
        return s.x + received[0] / 2, {}


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"robust": {"kind": "bucketing", "then": {"kind": "median"}}}])
@without_trials
def test_a_custom_server_always_receives_changes(tmp_path, options):
    """Half of the received change is a server step of 0.5, with or without options that need changes."""
    keys = {"weights": "uniform"}
    expected = run(tmp_path / "a", FEDAVG | options | {"server": {"kind": "sgd", "step": 0.5}}, keys=keys)
    result = run(tmp_path / "b", Halved(**STEPS, **options), keys=keys)
    assert torch.allclose(vector(result), vector(expected), rtol=0, atol=1e-14)
