"""A custom step defines how a model trains, with every kind of record and of method."""

import copy
import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence

import fedsim
from fedsim.algorithms.fedavg import FedAvg
from fedsim.algorithms.optimisers import SGD as PlainSGD
from fedsim.cli.models import export
from fedsim.errors import RunError
from fedsim.problems.networks import loop
from fedsim.problems.networks.local_model import LocalModel
from fedsim.problems.networks.single_records import MappedRecords
from fedsim.problems.networks.steps import CustomStep

DRAWS = torch.Generator().manual_seed(0)
X = torch.randn(48, 4, generator=DRAWS, dtype=torch.float64)
Y = X[:, :3].argmax(1)
SGD = {"kind": "sgd", "step": 0.3}
FEDAVG = {"kind": "fedavg", "local_steps": 1, "optimiser": SGD}
LOCAL = {"local_steps": 2, "optimiser": SGD, "batch": {"size": 4}}


def mlp(outputs=3):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, outputs)).double()


def step(model, batch):
    scores = model(batch[0])
    return {"loss": F.cross_entropy(scores, batch[1]), "outputs": scores, "labels": batch[1]}


def run(folder, problem, algorithm=FEDAVG, n=2, rounds=3, **sections):
    sections = {"topology": {"kind": "server", "n": n}, "schedule": {"horizon": rounds}, **sections}
    return fedsim.run(problem=problem, algorithm=algorithm, folder=folder, **sections)


def trained(model, loss_of, steps=3):
    """Return a copy after steps of plain torch. FedAvg gives this model if all clients have the same records."""
    model = copy.deepcopy(model)
    optimiser = torch.optim.SGD(model.parameters(), SGD["step"])
    for _ in range(steps):
        optimiser.zero_grad()
        loss_of(model).backward()
        optimiser.step()
    return model


def assert_same(model, other):
    torch.testing.assert_close(model.state_dict(), other.state_dict(), rtol=0, atol=1e-12)


@pytest.mark.slow
def test_records_of_different_lengths_need_only_collate(tmp_path):
    """With `count`, loss and accuracy are means over all tokens, although the batches have different lengths."""
    texts = [torch.randint(5, (2 + k // 100 + k % 3,), generator=DRAWS) for k in range(300)]
    model = nn.Embedding(5, 5).double()

    def pad(records):
        return pad_sequence(records, True), pad_sequence([(one + 1) % 5 for one in records], True, -100)

    def tagging(model, batch):
        scores = model(batch[0]).transpose(1, 2)
        loss = F.cross_entropy(scores, batch[1])
        return {"loss": loss, "outputs": scores, "labels": batch[1], "count": (batch[1] >= 0).sum()}

    problem = fedsim.Network(model, clients=[texts] * 2, test=texts, step=tagging, collate=pad, task="classes")
    result = run(tmp_path, problem, record={"every": 3, "metrics": ["test_loss", "test_accuracy", "test_auc"]})
    right = trained(model, lambda m: tagging(m, pad(texts))["loss"])
    assert_same(result.model(), right)
    tokens, last = torch.cat(texts), result.metrics.iloc[-1]
    assert last["test_loss"] == pytest.approx(F.cross_entropy(right(tokens), (tokens + 1) % 5).item(), abs=1e-12)
    assert last["test_accuracy"] == (right(tokens).argmax(1) == (tokens + 1) % 5).double().mean()


def padded_texts(count):
    """Return a model, and tokens with labels. The first half of the texts has 1 label each, and the second half 8."""
    torch.manual_seed(0)
    tokens, labels = torch.randint(7, (2, count, 8))
    labels[: count // 2, 1:] = -100
    return nn.Embedding(7, 7).double(), (tokens, labels)


def counting(model, batch):
    scores = model(batch[0]).transpose(1, 2)
    loss = F.cross_entropy(scores, batch[1])
    return {"loss": loss, "outputs": scores, "labels": batch[1], "count": (batch[1] >= 0).sum()}


def test_nodes_are_weighted_by_count_if_the_advice_of_the_note_is_followed(tmp_path):
    """A note says that `samples` counts records. With the totals as weights, the run is that of all tokens together."""
    model, data = padded_texts(20)
    options = {"test": data, "partition": np.arange(20).reshape(2, 10).tolist(), "step": counting}
    by_records = fedsim.Network(model, data, weights="samples", **options).problem(2, 0, tmp_path)
    assert any("by the step's count" in note and "problem.weights" in note for note in by_records.notes)

    by_count = fedsim.Network(model, data, weights=[10, 80], **options)
    result = run(tmp_path, by_count, record={"metrics": ["loss", "test_loss"]})
    assert_same(result.model(), trained(model, lambda m: counting(m, data)["loss"]))
    assert result.last("loss") == pytest.approx(result.last("test_loss"), abs=1e-12)
    assert not any("count" in note for note in result.facts.get("notes", []))


@pytest.mark.slow
def test_the_predictions_of_a_method_are_weighted_by_count(tmp_path):
    """With a method's own `prediction`, the test loss of several batches is also the mean over all tokens."""

    class Predicting(FedAvg):
        def prediction(self, model, inputs):
            return model(inputs)

    model, data = padded_texts(300)
    problem = fedsim.Network(model, data, test=data, step=counting)
    method = Predicting(local_steps=1, optimiser=PlainSGD(step=0.3))
    result = run(tmp_path, problem, method, rounds=1, record={"metrics": ["test_loss"]})
    assert result.last("test_loss") == pytest.approx(counting(result.model(), data)["loss"].item(), abs=1e-12)


@pytest.mark.parametrize(
    ("task", "labels", "loss", "metric", "score"),
    [
        ("binary", (Y > 0).double(), F.binary_cross_entropy_with_logits, "accuracy", lambda o, y: (o > 0) == y),
        ("numbers", X[:, 0].sign(), F.soft_margin_loss, "mae", lambda o, y: (o - y).abs()),
    ],
)
def test_the_task_says_what_outputs_mean(task, labels, loss, metric, score, tmp_path):
    """Logits have an accuracy, and numbers an error, also for labels of -1 and +1."""

    def single(model, batch):
        outputs = model(batch[0])
        return {"loss": loss(outputs[:, 0], batch[1]), "outputs": outputs, "labels": batch[1]}

    problem = fedsim.Network(mlp(1), (X, labels), test=(X, labels), step=single, task=task)
    result = run(tmp_path, problem, record={"metrics": [f"test_{metric}"]})
    assert result.last(f"test_{metric}") == pytest.approx(score(result.model()(X)[:, 0], labels).double().mean().item())


def test_a_step_needs_no_labels_and_may_need_large_batches(tmp_path):
    """Records are single tensors, the loss needs ten of them, and the run records only losses."""

    def hardest(model, batch):
        return (model(batch) - batch).square().sum(1).topk(10)[0].mean()

    result = run(tmp_path, fedsim.Network(mlp(4), clients=[X, X], test=X, step=hardest))
    assert_same(result.model(), trained(mlp(4), lambda m: hardest(m, X)))
    assert not [name for name in result.metrics if "accuracy" in name]


@pytest.mark.parametrize(
    ("records", "label"),
    [
        ((X, Y), None),
        ([{"x": x, "label": y} for x, y in zip(X, Y.tolist(), strict=True)], None),
        ([SimpleNamespace(x=x, kind=y[None]) for x, y in zip(X, Y, strict=True)], "kind"),
        (list(X), lambda record: record[:3].argmax()),
    ],
    ids=["arrays", "dictionaries", "graphs", "function"],
)
def test_partitions_by_label_equal_those_of_the_short_form(records, label):
    """The label is the second item, a key, an attribute, or a function of the record."""
    partition = {"kind": "dirichlet", "alpha": 0.5, "held_out": 0.2, "min_size": 3}
    options = {"step": lambda m, size: m(X[:size]).sum(), "collate": len, "label": label, "partition": partition}
    expected = fedsim.Network(mlp(), (X, Y), partition=partition).problem(3, 0, Path())
    assert (
        fedsim.Network(mlp(), records, **options).problem(3, 0, Path()).facts()["partition"]
        == (expected.facts()["partition"])
    )


@pytest.mark.parametrize(
    "algorithm",
    [
        {"kind": "moon", **LOCAL},
        {"kind": "fedproto", **LOCAL},
        {"kind": "scaffold", **LOCAL},
        pytest.param({"kind": "dp_sgd", "eta": 0.1, "clip_grad": 0.5}, marks=pytest.mark.long),
        {"kind": "fedzo", **LOCAL},
    ],
    ids=lambda algorithm: algorithm["kind"],
)
def test_methods_give_the_same_numbers_with_a_step(algorithm, tmp_path):
    """Custom local losses, gradients of single records and function values use the step."""
    privacy = {"epsilon": 8, "delta": 1e-3, "relation": "zero_out", "secure_noise": False}
    sections = {"privacy": privacy} if algorithm["kind"] == "dp_sgd" else {}
    forms = {"short": {}, "step": {"step": step, "task": "classes"}}
    results = [
        run(tmp_path / name, fedsim.Network(mlp(), (X, Y), test=(X, Y), **options), algorithm, rounds=2, **sections)
        for name, options in forms.items()
    ]
    torch.testing.assert_close(*(result.model(1).state_dict() for result in results), rtol=0, atol=1e-9)
    torch.testing.assert_close(*(result.last("test_accuracy") for result in results))


def test_no_record_influences_the_gradient_of_another():
    """A model that remembers its last batch forgets it between records, with `vmap` and where this fails."""

    class Remembers(nn.Linear):
        last = 0.0

        def forward(self, x):
            outputs, self.last = super().forward(x + self.last), x.detach().mean(0)
            return outputs

    model = Remembers(4, 3).double()
    expected = []
    for x, y in zip(X[:5], Y[:5], strict=True):
        loss = F.cross_entropy(F.linear(x, model.weight, model.bias), y)
        expected.append(torch.cat([g.flatten() for g in torch.autograd.grad(loss, list(model.parameters()))]))
    looking = lambda m, batch: step(m, batch)["loss"] * (1.0 if batch[0].sum() < 1e9 else 2.0)
    for function in (step, looking):
        problem = fedsim.Network(model, clients=[(X, Y)], step=function).problem(1, 0, Path())
        gradients = problem.per_record()
        assert isinstance(gradients, MappedRecords) == (function is step)
        torch.testing.assert_close(gradients.at(0, np.arange(5), problem.initial).gradients, torch.stack(expected))


@pytest.mark.slow
def test_the_plain_loop_has_the_hessian_and_the_batches_of_the_shortcuts(tmp_path):
    """A full gradient does not shift the minibatches, although the plain loop seeds it."""
    problems = [fedsim.Network(mlp(), (X, Y), shortcuts=shortcuts) for shortcuts in (True, False)]
    fast, plain = (one.problem(2, 0, Path()) for one in problems)
    assert "shortcuts is false" in plain.facts()["rows"]
    x, nodes = fast.start(np.arange(2)), np.arange(2)
    torch.testing.assert_close(plain.hessian_product(x, x.sin(), nodes), fast.hessian_product(x, x.sin(), nodes))
    algorithm = {"kind": "scaffold", "option": 1, **LOCAL}
    assert_same(*(run(tmp_path / str(k), one, algorithm).model() for k, one in enumerate(problems)))


def test_a_batch_beyond_the_memory_is_divided_with_a_note(tmp_path, monkeypatch):
    """Its parts add up to the gradient of the whole batch."""
    monkeypatch.setattr(loop, "memory", lambda: 4000)
    sizes = []
    counting = lambda model, batch: (sizes.append(len(batch[0])), step(model, batch))[1]
    result = run(tmp_path, fedsim.Network(mlp(), clients=[(X, Y)] * 2, step=counting))
    assert max(sizes) < 24
    assert "exceeds the memory, and is divided" in str(result.facts["notes"])
    assert_same(result.model(), trained(mlp(), lambda m: step(m, (X, Y))["loss"]))


CODE = """
import torch
from dataclasses import dataclass
from fedsim.data.in_memory import as_records
from fedsim.data.source import Source

WORDS = [{"letters": torch.arange(1 + k % 4) * k % 5, "label": ["dog", "cat"][k % 2]} for k in range(20)]

@dataclass(frozen=True, kw_only=True)
class Words(Source):
    def read(self, around):
        return as_records(WORDS)

def bag():
    torch.manual_seed(0)
    return torch.nn.Embedding(5, 2).double()

def collate(records):
    return [one["letters"] for one in records], torch.tensor([one["label"] == "dog" for one in records]).long()

def step(model, batch):
    scores = torch.stack([model(letters).mean(0) for letters in batch[0]])
    return {"loss": torch.nn.functional.cross_entropy(scores, batch[1]), "outputs": scores, "labels": batch[1]}
"""


@pytest.mark.slow
def test_a_scenario_names_step_collate_and_task(tmp_path):
    """Its source returns the records as they are. They can be held out, and partitioned by label."""
    (tmp_path / "own.py").write_text(CODE)
    own = {}
    exec(CODE, own)
    names = {"model": "bag", "step": "step", "collate": "collate"}
    problem = {"kind": "module", "task": "classes", **{key: f"own.py:{name}" for key, name in names.items()}}
    problem |= {"data": {"kind": "own.py:Words", "held_out": 0.2}, "partition": {"kind": "sorted"}}
    scenario = {"topology": {"kind": "server", "n": 2}, "problem": problem, "algorithm": FEDAVG}
    (tmp_path / "own.yaml").write_text(json.dumps({**scenario, "schedule": {"horizon": 3}}))
    result = fedsim.run(tmp_path / "own.yaml", folder=tmp_path / "run")
    kept = [own["WORDS"][k] for k in np.random.RandomState(0).permutation(20)[4:]]
    assert_same(result.model(), trained(own["bag"](), lambda m: own["step"](m, own["collate"](kept))["loss"]))
    assert result.facts["problem"]["partition"]["counts"][0][3] == 0
    assert "test_accuracy" in result.metrics


@pytest.mark.slow
def test_clients_and_classes_may_have_the_names_of_numbers(tmp_path):
    """A client or class called "nan" or "inf" keeps its name in the stored result."""
    names = np.array(["nan", "inf", "dog"])[Y]
    clients = {"nan": (X[:24], names[:24]), "ann": (X[24:], names[24:])}
    result = run(tmp_path / "run", fedsim.Network(mlp(), clients=clients, local=["2"]), rounds=2)
    assert_same(result.model("nan"), result.model(0))
    assert result.classes == ["dog", "inf", "nan"]


@pytest.mark.slow
def test_a_model_is_exported_by_the_name_of_its_client_with_its_classes(tmp_path):
    """The names are in the order of the outputs."""
    names = np.array(["owl", "cat", "dog"])[Y]
    clients = {"zoe": (X[:24], names[:24]), "ann": (X[24:], names[24:])}
    result = run(tmp_path / "run", fedsim.Network(mlp(), clients=clients, local=["2"]), rounds=20)
    assert_same(result.model("ann"), result.model(1))
    export(result.folder, tmp_path / "zoe.pt", "zoe")
    model = mlp()
    model.load_state_dict(torch.load(tmp_path / "zoe.pt"))
    assert_same(model, result.model(0))
    classes = json.loads((tmp_path / "zoe.pt.classes.json").read_text())
    assert classes == result.classes
    assert (np.array(classes)[model(X[:24]).argmax(1)] == names[:24]).mean() > 0.8
    with pytest.raises(fedsim.InputError, match="node 'zoo' does not exist"):
        result.model("zoo")


RAGGED = [(torch.zeros(1 + k), 0) for k in range(8)]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"task": "classes"}, "Network.task: it needs step"),
        ({"step": step, "loss": "mse_loss"}, "Network.loss: step replaces it"),
        ({"step": step, "task": "class"}, "Network.task: "),
        ({"step": lambda m, b: m(b[0])}, r"its loss has the shape \[4, 3\]"),
        ({"step": lambda m, b: m(b[0]).sum().item()}, "its loss is float"),
        ({"step": lambda m, b: m(b[0]).sum().detach()}, "its loss has no gradient"),
        ({"step": lambda m, b: {**step(m, b), "logits": 1}}, "it returned the key 'logits'"),
        ({"step": lambda m, b: step(m, b)["loss"], "task": "classes"}, "classes needs two tensors"),
        ({"step": step, "task": "binary"}, "Return one output for each label"),
        ({"step": lambda m, b: m(b["x"])}, r"fails with TypeError: .*test_steps.py, line"),
        ({"step": step, "train": RAGGED}, "Give records of different sizes or kinds a collate function"),
        ({"step": step, "train": list(X), "partition": "sorted"}, "'sorted' needs one label for each record"),
        ({"train": RAGGED}, "or use step and collate"),
    ],
)
def test_errors_of_a_step_say_what_to_do(options, words):
    """They are found before the run starts."""
    with pytest.raises(fedsim.InputError, match=words):
        fedsim.Network(mlp(), **{"train": (X, Y), **options}).problem(2, 0, Path())


class Smoothed(nn.Module):
    """A step whose state is a buffer. It freezes a layer after its second call, and needs derivatives."""

    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, model, batch):
        self.calls += model.training
        model[0].requires_grad_(bool(self.calls <= 2) and model[0].weight.requires_grad)
        inputs = batch[0].clone().requires_grad_()
        (slope,) = torch.autograd.grad(F.cross_entropy(model(inputs), batch[1]), inputs)
        return F.cross_entropy(model(batch[0] + 0.1 * slope.sign()), batch[1]) / (1 + float(self.calls))


@pytest.mark.slow
def test_the_state_of_a_step_belongs_to_its_node(tmp_path):
    """The second client does not see the buffer of the first one, nor the layer that this has frozen."""
    problem, own = fedsim.Network(mlp(), clients=[(X, Y)] * 2, step=Smoothed()), Smoothed()
    result = run(tmp_path, problem, {**FEDAVG, "local_steps": 3}, rounds=1)
    assert_same(result.model(), trained(mlp(), lambda m: own(m, (X, Y))))


@pytest.mark.slow
def test_observations_leave_the_attributes_of_nodes_alone(tmp_path):
    """The steps that tune a model for its metrics are forgotten, so the result does not depend on their number."""
    problem = fedsim.Network(mlp(), (X, Y), step=Smoothed(), partition={"kind": "iid", "held_out": 0.2})
    algorithm = {**FEDAVG, "kind": "fedavg_ft", "tune_steps": 2}
    assert len({run(tmp_path / str(k), problem, algorithm, record={"every": k}).digest for k in (1, 3)}) == 1


@pytest.mark.slow
def test_state_that_nodes_cannot_own_is_named(tmp_path):
    """An outer variable gets a note, and a layer that is unfrozen later stops the run."""
    calls = 0

    def unfreezing(model, batch):
        nonlocal calls
        calls += 1
        model[0].requires_grad_(calls > 30)
        return step(model, batch)

    problem = fedsim.Network(nn.Sequential(mlp(4).requires_grad_(False), mlp()), (X, Y), step=unfreezing)
    assert "share calls" in problem.problem(2, 0, Path()).notes[0]
    with pytest.raises(fedsim.FedsimError, match=r"it has unfrozen 0\.0\.weight"):
        run(tmp_path, problem, rounds=30)


class Counted(nn.Linear):
    """Counts the steps of all its objects, after the trials."""

    steps = 0

    def forward(self, x):
        if self.bias[0] > 0.9:
            Counted.steps += 1
        return super().forward(x)


class Noisy:
    """A Dataset with its own generator."""

    def __init__(self):
        self.rng = np.random.default_rng(0)

    def __len__(self):
        return len(X)

    def __getitem__(self, place):
        return X[place] + self.rng.normal() + torch.randn(4), Y[place]


@pytest.mark.slow
def test_outer_variables_that_change_are_named(tmp_path):
    """This covers containers, teachers, attributes of classes and generators, also if they change late."""
    schedule, constants, rng = {"step": 0}, {"factor": 1}, np.random.default_rng(0)
    teacher, model = mlp(), Counted(4, 3).double()
    nn.init.zeros_(model.bias)

    def advance():
        schedule["step"] += constants["factor"]
        teacher[0].weight.data.mul_(rng.uniform())

    def distilling(model, batch):
        advance()
        return step(model, batch)["loss"] - 2 * model.bias[0]

    problem = fedsim.Network(model, Noisy(), step=distilling, partition={"kind": "iid", "held_out": 0.2})
    notes = run(tmp_path, problem).facts["notes"]
    for text in ("share schedule", "share teacher", "share Counted.steps", "of rng", "of a Dataset", "augmentation"):
        assert sum(text in note for note in notes) == 1, text
    assert "constants" not in str(notes)


def test_a_backward_pass_inside_the_step_is_not_part_of_the_gradient(tmp_path, monkeypatch):
    """Adversarial training equals plain torch, also for a model whose gradients are collected tensor by tensor."""
    monkeypatch.setattr(loop, "MANY_PARAMETERS", 1)

    def adversarial(model, batch):
        inputs = batch[0].clone().requires_grad_()
        F.cross_entropy(model(inputs), batch[1]).backward()
        model.zero_grad()
        return F.cross_entropy(model(batch[0] + 0.1 * inputs.grad.sign()), batch[1])

    result = run(tmp_path, fedsim.Network(mlp(), clients=[(X, Y)] * 2, step=adversarial))
    assert_same(result.model(), trained(mlp(), lambda model: adversarial(model, (X, Y))))


def test_a_step_that_ends_the_evaluation_mode_gets_a_note():
    """Its metrics would otherwise use dropout without a word."""
    problem = fedsim.Network(mlp(), (X, Y), step=lambda model, batch: step(model.train(), batch))
    assert "the step calls model.train()" in problem.problem(2, 0, Path()).notes[0]


def test_lazy_layers_follow_the_seed():
    """Seeds give them different initial weights, as they do for other layers."""
    problem = fedsim.Network(lambda: nn.LazyLinear(3).double(), (X, Y), step=step)
    first, again, other = (problem.problem(2, seed, Path()).initial for seed in (1, 1, 2))
    assert torch.equal(first, again)
    assert not torch.equal(first, other)


@pytest.mark.slow
def test_missing_labels_do_not_count(tmp_path):
    """A node without any label has not diverged, and scores of numbers leave out the labels that are nan."""
    clients = [(X[:4], torch.full((4,), -100)), (X[4:8], Y[4:8])]
    result = run(tmp_path / "classes", fedsim.Network(mlp(), clients=clients, step=step, task="classes"))
    assert result.metrics.loss[0] == pytest.approx(F.cross_entropy(mlp()(X[4:8]), Y[4:8]).item() / 2)
    labels = X[:, :2].masked_fill(X[:, 2:] > 0.5, torch.nan)

    def masked(model, batch):
        outputs, counts = model(batch[0]), ~batch[1].isnan()
        return {"loss": F.mse_loss(outputs[counts], batch[1][counts]), "outputs": outputs, "labels": batch[1]}

    problem = fedsim.Network(mlp(2), (X, labels), test=(X, labels), step=masked, task="numbers")
    result = run(tmp_path / "numbers", problem, record={"metrics": ["test_mae"]})
    assert result.last("test_mae") == pytest.approx((result.model()(X) - labels).abs().nanmean(dim=0).mean().item())


def test_a_model_may_have_extra_state(tmp_path):
    """Its `state_dict` has an entry that is no tensor."""

    class Versioned(nn.Linear):
        def get_extra_state(self):
            return {"version": 1}

        def set_extra_state(self, state):
            assert state == {"version": 1}

    model = Versioned(4, 3).double()
    result = run(tmp_path, fedsim.Network(model, clients=[(X, Y)] * 2, step=step))
    assert_same(result.model(), trained(model, lambda one: step(one, (X, Y))["loss"]))


@pytest.mark.parametrize("has_step", [False, True])
def test_two_float_labels_of_a_frame_keep_their_values(has_step, tmp_path):
    """A hinge loss gets -1 and +1, and not the numbers of their classes."""
    signs = X[:, 0].sign()
    frame = pd.DataFrame(X.numpy()).rename(columns=str).assign(y=signs.numpy())

    def hinge(outputs, labels):
        return (1 - outputs[:, 0] * labels).relu().mean()

    form = {"step": lambda model, batch: hinge(model(batch[0]), batch[1])} if has_step else {"loss": hinge}
    result = run(tmp_path, fedsim.Network(mlp(1), clients=[frame] * 2, label="y", **form))
    assert_same(result.model(), trained(mlp(1), lambda model: hinge(model(X), signs)))


@pytest.mark.slow
def test_renumbered_labels_of_a_file_get_a_note(tmp_path):
    """The labels -1 and +1 of a table are classes, so a custom loss gets 0 and 1."""
    pd.DataFrame({"a": X[:, 1].numpy(), "y": X[:, 0].sign().numpy()}).to_csv(tmp_path / "signs.csv", index=False)
    data = {"kind": "csv", "file": str(tmp_path / "signs.csv"), "label": "y"}
    problem = {"kind": "module", "model": "torch.nn:Linear", "arguments": {"in_features": 1, "out_features": 2}}
    assert "the loss gets the numbers 0 to 1" in str(run(tmp_path / "run", {**problem, "data": data}).facts["notes"])


def test_partitions_use_the_labels_that_the_records_have():
    """A Dataset merges classes, and its attribute `targets` still has the original ones."""

    class Merged(Noisy):
        targets = (0, *Y[2:].tolist(), 1)

        def __getitem__(self, place):
            return super().__getitem__(place)[0], self.targets[place] % 2

    problem = fedsim.Network(mlp(), Merged()).problem(2, 0, Path())
    assert problem.facts()["partition"]["header"] == ["node", "records", "0", "1"]


def test_pixels_do_not_move_without_their_labels():
    """`crop_and_flip` is rejected for segmentation, and a custom augmentation gets a note."""
    images = X.reshape(12, 1, 4, 4)
    arguments = nn.Conv2d(1, 2, 1).double(), (images, (images[:, 0] > 0).long())
    with pytest.raises(fedsim.InputError, match="not their labels"):
        fedsim.Network(*arguments, augment="crop_and_flip").problem(2, 0, Path())
    assert "changes only the inputs" in str(fedsim.Network(*arguments, augment=torch.abs).problem(2, 0, Path()).notes)


def test_the_loss_of_a_step_rejects_other_labels_than_those_of_the_batch():
    """A step reads its labels from the batch, so `model.loss` cannot use pseudo-labels."""
    network = mlp()
    with_step = SimpleNamespace(step=CustomStep(network, step, None), layout=None)
    batch = (X, Y)
    model = LocalModel(with_step, torch.zeros(0), batch=(batch, Y), batch_size=len(Y))
    outputs = model(batch)
    assert model.loss(outputs, Y.clone())[0] == F.cross_entropy(network(X), Y)
    with pytest.raises(RunError, match="labels differ from those of the batch"):
        model.loss(outputs, (Y + 1) % 3)
