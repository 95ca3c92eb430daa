"""Users' models give the numbers of a plain torch loop, which shares no code with fedsim."""

from pathlib import Path

import numpy as np
import pytest
import torch
from problems.networks.user_models import MODELS, OF_LIBRARIES, Case, N, Net, mlp, numbers
from torch import nn
from torch.nn import functional as F

import fedsim
from fedsim.problems.networks import loop, row_gradients

PARTS = [list(range(0, 4)), list(range(4, 9)), list(range(9, 16)), list(range(16, N))]
ROUNDS, STEPS, STEP = 2, 3, 0.05


def made(case):
    torch.manual_seed(0)
    return case.model().double()


def records_of(case):
    torch.manual_seed(1)
    inputs, labels = case.records()
    wide = lambda v: v.double() if v.is_floating_point() else v
    return inputs if isinstance(inputs, dict) else wide(inputs), wide(labels)


def objective(case, model, records, part):
    inputs, y = records[0], records[1][part]
    x = {key: value[part] for key, value in inputs.items()} if isinstance(inputs, dict) else inputs[part]
    if case.objective is not None:
        return case.objective(model, x, y)
    outputs = model(**x) if isinstance(x, dict) else model(x)
    return (case.loss or F.cross_entropy)(outputs, y), outputs


def optimiser_of(case, model):
    options = {"eps" if key == "epsilon" else key: value for key, value in case.optimiser.items() if key != "kind"}
    return {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW}[case.optimiser["kind"]](
        model.parameters(), STEP, **options
    )


def step(case, model, optimiser, records, part):
    optimiser.zero_grad()
    objective(case, model, records, part)[0].backward()
    optimiser.step()
    case.after_step(model)


def mean(models, weights):
    states, mixed = [model.state_dict() for model in models], {}
    for name, like in states[0].items():
        total = sum(weight * state[name].double() for weight, state in zip(weights, states, strict=True))
        mixed[name] = (total if like.is_floating_point() else total.round()).to(like.dtype)
    return mixed


def plain_fedavg(case, records):
    server, clients = made(case).state_dict(), [made(case) for _ in PARTS]
    for _ in range(ROUNDS):
        for model, part in zip(clients, PARTS, strict=True):
            model.load_state_dict(server)
            optimiser = optimiser_of(case, model)
            for _ in range(STEPS):
                step(case, model, optimiser, records, part)
        server = mean(clients, [len(part) / N for part in PARTS])
    return server


def plain_dsgd(case, records):
    nodes = [made(case) for _ in PARTS]
    optimisers = [optimiser_of(case, model) for model in nodes]
    for _ in range(ROUNDS * STEPS):
        for model, optimiser, part in zip(nodes, optimisers, PARTS, strict=True):
            step(case, model, optimiser, records, part)
        mixed = [mean([nodes[i - 1], nodes[i], nodes[(i + 1) % 4]], [1 / 3] * 3) for i in range(4)]
        for model, state in zip(nodes, mixed, strict=True):
            model.load_state_dict(state)
    return mean(nodes, [1 / 4] * 4)


def network(case, records, **options):
    inputs, labels = records
    if isinstance(inputs, dict):
        records = [{**{key: value[j] for key, value in inputs.items()}, "labels": labels[j], "id": j} for j in range(N)]
    return fedsim.Network(made(case), records, test=records, partition=PARTS, loss=case.loss, **options)


def compare(case, method, folder, tolerance=1e-10):
    records = records_of(case)
    if method == "fedavg":
        algorithm = {"kind": "fedavg", "local_steps": STEPS, "optimiser": {**case.optimiser, "step": STEP}}
        sections = {"topology": {"kind": "server", "n": 4}, "schedule": {"horizon": ROUNDS}}
    else:
        algorithm = {"kind": "decentralized_sgd", "eta": STEP, "optimiser": case.optimiser}
        sections = {"topology": {"kind": "ring", "n": 4}, "schedule": {"horizon": ROUNDS * STEPS}}
    result = fedsim.run(
        problem=network(case, records), algorithm=algorithm, record={"every": 6}, folder=folder, **sections
    )
    model = made(case)
    model.load_state_dict((plain_fedavg if method == "fedavg" else plain_dsgd)(case, records))
    model.eval()
    for name, tensor in result.model().state_dict().items():
        # The biases of a load balancer are float32.
        allowed = tolerance if tensor.dtype == torch.float64 else 1e-6
        torch.testing.assert_close(
            tensor, model.state_dict()[name], rtol=0, atol=allowed, msg=lambda m, n=name: f"{n}: {m}"
        )
    with torch.no_grad():
        loss, outputs = objective(case, model, records, list(range(N)))
    last = result.metrics.iloc[-1]
    assert last["test_loss"] == pytest.approx(float(loss), rel=tolerance)
    if case.predict is None:
        assert "test_accuracy" not in last
    else:
        targets = case.targets(records[1])
        right = (case.predict(outputs) == targets)[targets != -100]
        assert last["test_accuracy"] == pytest.approx(float(right.double().mean()), abs=tolerance)


QUICK = ("linear layers", "convolution", "batch norm", "assigned buffer", "unused layer", "auxiliary loss")


@pytest.mark.parametrize(
    ("name", "method"),
    [
        *(pytest.param(name, "fedavg", marks=[] if name in QUICK else pytest.mark.slow) for name in MODELS),
        *(pytest.param(name, "dsgd", marks=pytest.mark.slow if name in QUICK else pytest.mark.long) for name in MODELS),
    ],
)
def test_a_model_trains_as_in_plain_torch(name, method, tmp_path):
    """Final parameters, buffers, loss and accuracy agree to 1e-10."""
    compare(MODELS[name], method, tmp_path)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
@pytest.mark.parametrize("method", ["fedavg", "dsgd"])
@pytest.mark.parametrize("name", OF_LIBRARIES)
def test_models_of_transformers_and_peft_train_as_in_plain_torch(name, method, tmp_path):
    """They use their own loss, with all its terms, unless the labels are shifted already."""
    compare(OF_LIBRARIES[name], method, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["class weights", "dice", "own loss", "padding 0"])
def test_little_memory_does_not_change_the_result(name, tmp_path, monkeypatch):
    """With room for a single record, batches are divided, and a loss that needs all outputs still gets them."""
    monkeypatch.setattr(row_gradients, "CHUNK_BYTES", 1)
    monkeypatch.setattr(loop, "memory", lambda: 1)
    compare(MODELS[name], "fedavg", tmp_path)


def problem_of(case, **options):
    return network(case, records_of(case), **options).problem(4, 0, Path())


def test_a_loss_that_names_the_model_trains_the_model_of_each_node():
    """A penalty on the user's own module applies to the copies, and leaves this module alone."""
    model, (x, y) = mlp().double(), records_of(MODELS["linear layers"])
    loss = lambda outputs, labels: F.cross_entropy(outputs, labels) + model[0].weight.abs().sum()
    problem = fedsim.Network(model, (x, y), loss=loss).problem(1, 0, Path())
    g = problem.gradient(problem.initial[None], np.arange(1))[0]
    assert model[0].weight.grad is None
    loss(model(x), y).backward()
    torch.testing.assert_close(g, torch.cat([p.grad.flatten() for p in model.parameters()]))


@pytest.mark.parametrize("name", ["reentrant checkpoint", "forward hook", "own loss", "sparse gradients"])
def test_private_methods_get_the_gradients_of_single_records(name):
    """They equal those of `backward()` on one record."""
    case = MODELS[name]
    problem, model = problem_of(case), made(case)
    objective(case, model, records_of(case), [2])[0].backward()
    gradients = problem.per_record().at(0, np.array([2]), problem.initial)
    expected = torch.cat([p.grad.to_dense().flatten() for p in model.parameters() if p.requires_grad])
    torch.testing.assert_close(gradients.sum(torch.ones_like(gradients.squared_norms())), expected)


@pytest.mark.parametrize("name", ["dice", "class weights", "centred in training", "embedding with max_norm"])
def test_private_methods_reject_what_has_no_gradients_of_single_records(name):
    """The message gives the reason."""
    with pytest.raises(
        fedsim.FedsimError, match=r"clipping needs gradients of single records, but the (loss|output|model)"
    ):
        problem_of(MODELS[name]).per_record()


def test_what_cannot_be_known_is_noted():
    """An unclear class axis names the argument that settles it."""
    case = MODELS["square images"]
    assert "problem.predict" in problem_of(case).notes[0]
    settled = problem_of(case, predict=lambda outputs: outputs.argmax(3))
    x, y = records_of(case)
    assert not [note for note in settled.notes if "predict" in note]
    assert settled.metrics()["accuracy"](settled.initial[None]) == (made(case)(x).argmax(3) == y).double().mean()


def test_a_buffer_that_changes_unexpectedly_stops_the_run():
    """It would otherwise leak from one node to the next."""

    def late(m, x):
        if m.head.bias.sum() > 50:
            m.shift += 1
        return m.head(x + m.shift)

    problem = problem_of(Case(lambda: Net(late, {"shift": torch.zeros(4)}, head=nn.Linear(4, 3))))
    with pytest.raises(fedsim.FedsimError, match="it changed its buffer shift"):
        problem.gradient(problem.initial[None] + 100, np.arange(1))


def test_lazy_layers_and_ignored_records_work():
    """A lazy layer gets its size from the records, and a record with the label -1 does not count."""
    x, y = numbers()()
    y[::4], loss = -1, nn.CrossEntropyLoss(ignore_index=-1)
    problem = fedsim.Network(nn.LazyLinear(3), (x, y), test=(x, y), loss=loss).problem(2, 0, Path())
    outputs = problem.module(x).detach()
    expected = [float(loss(outputs, y)), float((outputs.argmax(1) == y)[y >= 0].double().mean())]
    scored = [problem.metrics()[name](problem.initial[None]) for name in ("test_loss", "test_accuracy")]
    assert scored == pytest.approx(expected)


def test_muon_trains_fused_experts_and_lists_its_tensors(tmp_path):
    """Each expert is a matrix. The last layer is the last one that the model uses, wherever it is defined."""
    forward = lambda m, x: m.head(torch.einsum("ne,nd,edh->nh", m.router(x).softmax(1), x, m.experts))
    model = Net(forward, head=nn.Linear(5, 3), router=nn.Linear(4, 2), experts=nn.Parameter(torch.randn(2, 4, 5)))
    algorithm = {"kind": "fedavg", "local_steps": 1, "optimiser": {"kind": "muon"}}
    sections = {"topology": {"kind": "server", "n": 1}, "schedule": {"horizon": 1}}
    result = fedsim.run(problem=fedsim.Network(model, numbers()()), algorithm=algorithm, folder=tmp_path, **sections)
    assert "3 matrices in experts, router.weight;" in str(result.constants)
    lengths = torch.linalg.svdvals(result.model().experts - model.experts)[:, 0] / (0.01 * 0.2 * 5**0.5)
    assert ((lengths > 0.6) & (lengths < 1.3)).all()


def test_labels_that_copy_the_inputs_need_a_model_that_shifts_them():
    """Any other model would learn to copy its input."""
    tokens = torch.arange(40).reshape(8, 5) % 7
    with pytest.raises(fedsim.InputError, match=r"labels are identical to the inputs.* labels \[:, 1:\]"):
        fedsim.Network(nn.Embedding(7, 7), (tokens, tokens.where(tokens > 2, -100))).problem(2, 0, Path())
