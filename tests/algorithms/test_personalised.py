"""Personalised methods: reference values, independent loops with batch norm, and custom losses and statistics."""

import copy
import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pytest
import torch
from support.cases import without_trials
from support.launching import launch, with_horizon
from torch import nn
from torch.nn import functional as F

import fedsim
from fedsim.algorithms.fedavg import FedAvg
from fedsim.algorithms.federated import ServerState

STEP, STEPS, ROUNDS = 0.2, 3, 3


def records(i):
    j, d = torch.arange(6 + 2 * i, dtype=torch.float64)[:, None], torch.arange(4, dtype=torch.float64)
    labels = (i + (j[:, 0] % 3 == 0).long()) % 3
    return torch.sin(1 + 3 * i + 0.7 * j * (d + 1) + d) + 0.5 * (d == labels[:, None]), labels


def network(factor=1, norm=False):
    model = nn.Sequential()
    model.body, model.head = nn.Sequential(nn.Linear(4, 5), nn.Tanh()), nn.Linear(5, 3)
    values = torch.tensor([0.5 * math.sin(factor * p * p) for p in range(1, 44)], dtype=torch.float64)
    nn.utils.vector_to_parameters(values, model.double().parameters())
    if norm:
        model.body.insert(1, nn.BatchNorm1d(5).double())
    return model


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def run(
    folder, algorithm, norm=False, local=(), metrics=("own_test_loss", "server.own_test_loss"), every=ROUNDS, **sections
):
    clients = [{"train": records(i), "test": records(i)} for i in range(4)]
    steps = {"local_steps": STEPS, "optimiser": {"kind": "sgd", "step": STEP}}
    sections = {"topology": {"kind": "server", "n": 4}, "schedule": {"horizon": ROUNDS}, **sections}
    if isinstance(algorithm, dict) and algorithm["kind"] != "dfedavg":
        algorithm = {**steps, **algorithm}
    problem = fedsim.Network(network(norm=norm), clients=clients, local=local)
    record = {"metrics": list(metrics), "every": every}
    return fedsim.run(problem=problem, algorithm=algorithm, record=record, folder=folder, **sections)


PFEDME = {"gamma": 2, "inner_steps": 3, "inner_step": 0.1}
# The keys, the mean loss of the clients' models and of the server's model, and the bytes of a round. The values come
# from loops in plain torch.
REFERENCE = {
    "fedavg": ({}, 1.0723493625, 1.0723493625, 2752),
    "fedavg_ft": ({"tune_steps": 2}, 0.9184889759, 1.0723493625, 2752),
    "ditto": ({"gamma": 0.5, "personal": 2}, 0.8531432307, 1.0723493625, 2752),
    "pfedme": ({**PFEDME, "server": {"kind": "sgd", "step": 0.8}}, 0.9362431233, 1.1333577450, 2752),
    "fedper": ({}, 0.8050090804, None, 1600),
    "fedbn": ({}, 0.9802431380, None, 2752),
    "fedrep": ({"personal": 2}, 0.8633639825, None, 1600),
    "moon": ({"gamma": 1, "temperature": 0.5}, 1.0747953934, 1.0747953934, 2752),
    "fedproto": ({"gamma": 1}, 0.7355662938, None, 1152),
    "ifca": ({"starts": [flat(network(1)), flat(network(2))]}, 0.8775040415, None, 4160),
    "dfedavg": ({"eta": STEP, "local_steps": STEPS, "momentum": 0.5}, 0.9641353944, None, 2752),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", REFERENCE)
def test_a_method_gives_its_reference_value(kind, tmp_path):
    """Losses agree to nine digits, bytes exactly, and the saved models of the clients have these losses."""
    keys, own, server, size = REFERENCE[kind]
    local = {"fedper": ["head"], "fedrep": ["head"], "fedbn": ["BatchNorm*"]}.get(kind, ())
    graph = {"topology": {"kind": "ring", "n": 4}} if kind == "dfedavg" else {}
    result = run(tmp_path, {"kind": kind, **keys}, kind == "fedbn", local, **graph)
    last = result.metrics.iloc[-1]
    assert last["own_test_loss"] == pytest.approx(own, abs=1e-10)
    assert server is None or last["server.own_test_loss"] == pytest.approx(server, abs=1e-10)
    assert last["bytes"] == ROUNDS * size
    saved = [F.cross_entropy(result.model(i)(records(i)[0]), records(i)[1]).item() for i in range(4)]
    assert np.mean(saved) == pytest.approx(own, abs=1e-10)


def descend(model, loss, steps=STEPS, step=STEP):
    for _ in range(steps):
        model.train().zero_grad()
        loss().backward()
        torch.optim.SGD(model.parameters(), step).step()


def loss_of(model, i):
    return F.cross_entropy(model(records(i)[0]), records(i)[1])


def distance(model, anchor):
    return sum((p - q.detach()).square().sum() for p, q in zip(model.parameters(), anchor.parameters(), strict=True))


def client_round(kind, i, server, own, prototypes):
    """Return the model that client i sends, and the one that it keeps."""
    sent, (a, b) = copy.deepcopy(server), records(i)
    if kind == "ditto":
        descend(sent, lambda: loss_of(sent, i))
        descend(own, lambda: loss_of(own, i) + 0.25 * distance(own, server))
    elif kind == "pfedme":
        own = copy.deepcopy(server)
        for _ in range(STEPS):
            descend(own, lambda: loss_of(own, i) + distance(own, sent), 3, 0.1)
            descend(sent, lambda: distance(sent, own), 1)
        sent.body[1].load_state_dict(dict(own.body[1].named_buffers()), strict=False)
    elif kind == "moon":

        def loss(others=(server, own)):
            z = sent.body(a)
            cosines = torch.stack([F.cosine_similarity(z, other.eval().body(a).detach()) for other in others], dim=1)
            return F.cross_entropy(sent.head(z), b) + F.cross_entropy(cosines / 0.5, torch.zeros_like(b))

        descend(sent, loss)
        own = sent
    else:

        def loss():
            z = own.body(a)
            return F.cross_entropy(own.head(z), b) + (0 if prototypes is None else F.mse_loss(z, prototypes[b]))

        descend(own, loss)
    return sent, own


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "keys"),
    [("ditto", {"gamma": 0.5}), ("pfedme", PFEDME), ("moon", {}), ("fedproto", {"predict": "nearest"})],
)
def test_every_model_has_its_own_running_statistics(kind, keys, tmp_path):
    """With batch norm, the models equal those of a plain loop. FedProto predicts the nearest prototype."""
    server, own, prototypes = network(norm=True), [network(norm=True) for _ in range(4)], None
    for _ in range(ROUNDS):
        sent, own = zip(*(client_round(kind, i, server, own[i], prototypes) for i in range(4)), strict=True)
        states = [model.state_dict() for model in sent]
        mean = {key: sum((6 + 2 * i) * s[key].double() for i, s in enumerate(states)) / 36 for key in states[0]}
        server.load_state_dict(mean)
        features = [(own[i].eval().body(records(i)[0]).detach(), records(i)[1]) for i in range(4)]
        means = [[z[b == c].mean(0) for z, b in features if (b == c).any()] for c in range(3)]
        prototypes = torch.stack([torch.stack(of_class).mean(0) for of_class in means])
    result, inputs = run(tmp_path, {"kind": kind, **keys}, norm=True), records(3)[0]
    for i in range(4):
        model = (server if kind == "moon" else own[i]).eval()
        expected = -(model.body(inputs)[:, None] - prototypes).square().mean(2) if kind == "fedproto" else model(inputs)
        torch.testing.assert_close(result.model(i)(inputs).softmax(1), expected.softmax(1), rtol=0, atol=1e-10)
    if kind == "fedproto":
        assert result.metrics["bytes"].iloc[-1] == ROUNDS * 1152
    else:
        torch.testing.assert_close(result.model()(inputs), server.eval()(inputs), rtol=0, atol=1e-10)


@dataclass(frozen=True, kw_only=True)
class Proximal(FedAvg):
    kind: ClassVar[str] = "proximal"

    async def round(self, s, k, f, rng):
        def loss(model, inputs, labels, anchor):
            return model.loss(model(inputs), labels) + 0.5 * (model.x - anchor).square().sum()

        x = self.train(s.x, k, f, rng, direction=lambda f, x: self.gradient(f, x, None, loss=loss, given=(s.x,))).x
        return ServerState(*await self.advance(s, k, await self.mean(x, f), f))


@pytest.mark.long
@without_trials
def test_a_custom_loss_has_the_result_and_the_costs_of_a_built_in_one(tmp_path):
    """A proximal term gives FedProx. Passes without a gradient are counted separately."""
    custom = run(tmp_path / "custom", {"kind": f"{__file__}:Proximal"}).metrics.iloc[-1]
    built_in = run(tmp_path / "fedprox", {"kind": "fedprox"}).metrics.iloc[-1]
    assert custom["own_test_loss"] == pytest.approx(built_in["own_test_loss"], abs=1e-14)
    assert [custom[name] for name in ("gradients", "samples", "forwards")] == [built_in["gradients"], 36 * 9, 0]
    assert run(tmp_path / "moon", {"kind": "moon"}).metrics["forwards"].iloc[-1] == 2 * 36 * 9


@pytest.mark.long
def test_fine_tuning_does_not_change_the_run(tmp_path):
    """The digest is that of FedAvg, and the last metrics do not depend on the earlier observations."""
    keys, names = {"batch": {"size": 3}}, ["own_test_loss", "tuned.own_test_loss"]
    often = run(tmp_path / "often", {"kind": "fedavg_ft", **keys}, norm=True, metrics=names, every=1)
    plain = run(tmp_path / "plain", {"kind": "fedavg", **keys}, norm=True)
    assert often.digest == plain.digest
    assert often.metrics[names[0]].tolist() == often.metrics[names[1]].tolist()
    assert often.metrics[names[0]].iloc[-1] < plain.metrics[names[0]].iloc[-1]


@pytest.mark.parametrize(
    ("algorithm", "words"),
    [
        ({"kind": "fedper"}, r"needs personal layers .* local: \['head'\]"),
        ({"kind": "fedbn"}, r"local: \['BatchNorm\*'\]"),
        ({"kind": "moon", "head": "heed"}, r"algorithm\.head: the model has no layer 'heed' .*did you mean 'head'"),
        ({"kind": "ditto", "tune_layers": ["x"]}, r"algorithm\.tune_layers: 'x' is no trained layer"),
        ({"kind": "ifca", "starts": [[1.0]]}, "Give 2 lists of 43 numbers"),
        ({"kind": "ifca", "safeguard": True}, "safeguard"),
        ({"kind": "fedproto", "server": {"kind": "sgd", "step": 1}}, "server"),
    ],
)
def test_settings_that_a_method_cannot_use_are_rejected(algorithm, words, tmp_path):
    """The message shows what to write."""
    with pytest.raises(fedsim.FedsimError, match=words):
        run(tmp_path, algorithm)


STUDY = """
name: personal
topology: {kind: server, n: 5}
problem:
  kind: module
  model: "model.py:make"
  data: {kind: synthetic_classification, samples: 24, dim: 4, classes: 3}
  partition: {kind: dirichlet, alpha: 1, min_size: 12, held_out: 0.2, validation: 0.2, unseen: 1}
algorithm: {kind: fedavg, optimiser: {kind: sgd, step: 0.1}}
schedule: {horizon: 4}
checkpoint: {every: 2}
record: {every: 2, metrics: [loss, pooled_test_auc, own_validation_f1.worst, tuned.own_test_loss.unseen]}
variants:
"""
MODEL = """
from torch import nn

def make():
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Dropout(0.1), nn.Linear(5, 3))
"""


@pytest.mark.slow
@pytest.mark.long
def test_results_do_not_depend_on_blocks_processes_and_interruptions(tmp_path):
    """With epochs, dropout, batch norm, pooled scores, an unseen client and a process without participants."""
    same = "epochs: 1, participants: 2, batch: {size: 4, kind: full_batches}, optimiser: {kind: sgd, step: 0.1}"
    kinds = "ditto", "pfedme", "moon", "fedproto", "ifca", "fedavg_ft"
    variants = "".join(f"  {kind}: {{algorithm: {{kind: {kind}, {same}}}}}\n" for kind in kinds)
    variants += f"  fedrep: {{algorithm: {{kind: fedrep, personal: 1, {same}}}, problem.local: ['3']}}\n"
    (tmp_path / "model.py").write_text(MODEL)
    (tmp_path / "study.yaml").write_text(STUDY + variants)
    done = launch("torch", 3, "run", "study.yaml", "--folder", "three", "--no-plot", cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    whole = fedsim.run(tmp_path / "study.yaml", folder=tmp_path / "one")
    cut = fedsim.run(tmp_path / "study.yaml", engine={"block": 1}, schedule={"horizon": 2}, folder=tmp_path / "cut")
    for one, three, short in zip(whole.runs, fedsim.load(tmp_path / "three").runs, cut.runs, strict=True):
        with_horizon(short.folder, 2, 4)
        for other in (three, fedsim.resume(short.folder)):
            assert other.digest == one.digest, one.variant
            assert other.metrics.drop(columns="wall_seconds").equals(one.metrics.drop(columns="wall_seconds"))
