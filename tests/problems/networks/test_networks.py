"""Custom networks and images: they train as in torch, and the returned model has the reported accuracy."""

import copy
from pathlib import Path
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch
from support.runs import prepared_run
from torch import nn

import fedsim
from fedsim.api.problem import Minibatch, Training
from fedsim.columns import column_of
from fedsim.errors import InputError
from fedsim.results.models import _trained_modules

N = 4


def images(count=96, seed=0):
    """Return grey images of three classes that differ by a bright row, and their labels."""
    rng = np.random.default_rng(seed)
    labels = np.arange(count) % 3
    pixels = rng.normal(size=(count, 1, 8, 8)).astype(np.float32)
    pixels[np.arange(count), 0, labels] += 1.5
    return pixels, labels


def network(seed=0):
    """Return a small convolutional network with batch norm and dropout."""
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        head = nn.Sequential(nn.Flatten(), nn.Dropout(0.2), nn.Linear(4 * 16, 3))
        body = nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.BatchNorm2d(4), nn.ReLU(), nn.AvgPool2d(2))
        return nn.Sequential(body, head)


TRAIN, TEST = images(), images(30, seed=1)
GRAPH = nx.cycle_graph(N)
TRACKING = {"kind": "gradient_tracking", "eta": 0.1, "batch": {"size": 8}}
AVERAGING = {"kind": "fedavg", "epochs": 1, "batch": {"size": 8}, "optimiser": {"kind": "sgd", "step": 0.1}}


def play(folder, problem=None, algorithm=TRACKING, rounds=24, **sections):
    problem = problem or fedsim.Network(network(), TRAIN, test=TEST)
    sections = {"record": {"every": 8}, "schedule": {"horizon": rounds}, **sections}
    return fedsim.run(topology=GRAPH, problem=problem, algorithm=algorithm, folder=folder, **sections)


@pytest.fixture(scope="module")
def result(tmp_path_factory):
    return play(tmp_path_factory.mktemp("networks") / "run", keep={"best": "test_loss"})


def measured(model):
    """Return accuracy and loss on the held-out images, by torch alone."""
    with torch.no_grad():
        output, labels = model(torch.from_numpy(TEST[0])), torch.from_numpy(TEST[1])
    return float((output.argmax(dim=1) == labels).double().mean()), float(nn.functional.cross_entropy(output, labels))


@pytest.mark.slow
def test_the_model_that_comes_back_scores_what_the_run_reported(result):
    """Mean and best model, loaded strictly into the user's class; every node's differs from the mean."""
    last, own = result.metrics.iloc[-1], network(seed=5)
    own.load_state_dict(result.model().state_dict())
    assert measured(own.eval()) == pytest.approx((last["test_accuracy"], last["test_loss"]), rel=1e-5)
    assert last["test_accuracy"] > 0.6
    best = result.model("best")
    assert measured(best)[1] == pytest.approx(result.metrics.test_loss.min(), rel=1e-5)
    assert not torch.equal(result.model(0)[0][0].weight, result.model()[0][0].weight)
    with pytest.raises(InputError, match="nodes 0 to 3"):
        result.model(4)


@pytest.mark.slow
def test_a_model_comes_back_without_its_class(result):
    """Where another process reads the folder, the tensors are there by their names, and computing says what to do."""
    known, expected = dict(_trained_modules), measured(result.model())
    _trained_modules.clear()
    try:
        found = fedsim.load(result.folder).model()
        own = network()
        own.load_state_dict(found.state_dict())
        assert measured(own.eval()) == expected
        with pytest.raises(InputError, match="load this state_dict"):
            found(torch.zeros(1, 1, 8, 8))
    finally:
        _trained_modules.update(known)


@pytest.mark.slow
@pytest.mark.parametrize("model", [{"model": "mlp", "hidden": [5], "activation": "relu"}, {"model": "simple_cnn"}])
def test_a_shipped_model_computes_in_another_process(model, tmp_path):
    """A folder contains everything that is needed to create its module again."""
    problem = {"kind": "module", "data": {"kind": "digits"}, "dtype": "float32", **model}
    step = {"kind": "fedavg", "local_steps": 1, "batch": {"size": 8}, "optimiser": AVERAGING["optimiser"]}
    result = play(tmp_path, problem, step, rounds=1)
    records, trained = torch.rand(2, 64), result.model()
    del _trained_modules[tmp_path.resolve()]
    assert torch.equal(fedsim.load(tmp_path).model()(records), trained(records))


@pytest.mark.slow
@pytest.mark.parametrize("block", [1, 3])
def test_statistics_and_dropout_do_not_depend_on_the_block(block, tmp_path):
    """Running statistics and masks follow node and draw: one digest for any block."""
    assert play(tmp_path / "run", rounds=3, engine={"block": block}).digest == play(tmp_path / "whole", rounds=3).digest


@pytest.mark.slow
def test_a_resumed_network_is_an_uninterrupted_one():
    """Running statistics are part of a checkpoint, and so is what dropout draws next."""
    scenario = {"topology": {"kind": "ring", "n": N}, "algorithm": TRACKING, "schedule": {"horizon": 6}}
    prepared = prepared_run({**scenario, "problem": fedsim.Network(network(), TRAIN)})
    whole, part, resumed = (prepared.runner() for _ in range(3))
    for player, until in ((whole, 6), (part, 3), (resumed, 0)):
        player.start()
        player.advance(until)
    resumed.load(part.save())
    resumed.advance(6)
    assert torch.equal(resumed.outputs(), whole.outputs())
    assert resumed.outputs().shape[1] == prepared.problem.dim + 9


def test_a_step_of_a_node_is_a_step_in_torch():
    """Gradient and running statistics of a batch are those of the module in training mode, with the same masks."""
    problem = fedsim.Network(network(), TRAIN).problem(N, 0, None)
    own = np.arange(8)[None]
    training = Training(np.array([7], np.uint64), problem.initial_buffers[None])
    x = problem.start(np.array([2]))
    g = problem.gradient(x, np.array([2]), Minibatch(own, np.full((1, 8), 1 / 8)), training)
    model, records = network(), torch.from_numpy(problem.parts[2][own[0]])
    torch.manual_seed(7)
    output = model(torch.from_numpy(TRAIN[0])[records])
    nn.functional.cross_entropy(output, torch.from_numpy(TRAIN[1])[records]).backward()
    assert torch.allclose(g[0], torch.cat([p.grad.reshape(-1) for p in model.parameters()]), atol=1e-6)
    norm = model[0][1]
    after = torch.cat([norm.running_mean, norm.running_var, norm.num_batches_tracked[None].float()])
    assert torch.allclose(training.buffers[0], after)


def test_what_travels_is_parameters_and_statistics(result):
    """In a ring, a node sends its tracker, its model and 9 numbers of batch norm to 2 neighbours, in float32."""
    parameters = sum(p.numel() for p in network().parameters())
    assert result.metrics["bytes"].iloc[-1] == 24 * N * 2 * 4 * (2 * parameters + 9)
    assert result.metrics["exchanges"].iloc[-1] == 24 * 2


@pytest.mark.slow
def test_local_layers_stay_with_their_node(tmp_path):
    """A personal head is neither sent nor averaged, and still learns; methods that cannot keep it refuse it."""
    problem = fedsim.Network(network(), TRAIN, test=TEST, local=["1.2", "BatchNorm2d"])
    run = play(tmp_path / "run", problem, {**TRACKING, "kind": "decentralized_sgd"}, rounds=4)
    travelling = sum(p.numel() for p in network()[0][0].parameters())
    assert run.metrics["bytes"].iloc[-1] == 4 * N * 2 * 4 * travelling
    first, other, start = run.model(0), run.model(1), network()
    assert (first[1][2].weight - other[1][2].weight).abs().max() > 1e-3
    assert not torch.equal(first[1][2].weight, start[1][2].weight)
    with pytest.raises(InputError, match=r"problem\.local: ef21 always sends whole models"):
        play(tmp_path / "other", problem, {"kind": "ef21", "eta": 0.1})
    with pytest.raises(InputError, match="'heed' is no trained layer"):
        play(tmp_path / "wrong", fedsim.Network(network(), TRAIN, local=["heed"]))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::fedsim.FedsimWarning")
@pytest.mark.parametrize(
    ("topology", "expected"),
    [
        (GRAPH, ["fedavg", "scaffold", "decentralized_sgd", "gradient_tracking", "sgp"]),
        ({"kind": "server", "n": N}, ["fedavg", "scaffold"]),
        (nx.DiGraph([*GRAPH.edges, (3, 0)]), ["fedavg", "scaffold", "sgp"]),
    ],
)
def test_the_refusal_of_local_layers_only_recommends_methods_that_run(topology, expected, tmp_path):
    """A server has no neighbours, and this directed graph has no matrix that preserves the mean."""
    problem = fedsim.Network(network(), TRAIN, local=["1.2", "BatchNorm2d"])
    sections = {"topology": topology, "problem": problem, "schedule": {"horizon": 1}}
    with pytest.raises(InputError, match="always sends whole models") as refusal:
        fedsim.run(algorithm={"kind": "ef21", "eta": 0.1}, folder=tmp_path / "refused", **sections)
    assert str(refusal.value).partition("such as ")[2].split(", ") == expected
    for kind in expected:
        fedsim.run(algorithm={"kind": kind, "lr": 0.1}, folder=tmp_path / kind, **sections)


@pytest.mark.slow
def test_nodes_are_tested_on_records_of_their_own_kind(tmp_path):
    """The accuracy of each node's model on a fifth of its records, which are not used for training."""
    split = {"kind": "sorted", "held_out": 0.2}
    problem = fedsim.Network(network(), TRAIN, partition=split, local=["1.2"])
    run = play(tmp_path / "run", problem, {**TRACKING, "kind": "decentralized_sgd"}, rounds=8)
    data = problem.problem(N, 0, tmp_path).data
    every = []
    for node, own in enumerate(data.own_tests):
        output = run.model(node)(torch.from_numpy(TRAIN[0][own]))
        every.append(float((output.argmax(dim=1).numpy() == TRAIN[1][own]).mean()))
    last = run.metrics.iloc[-1]
    assert last["own_test_accuracy"] == pytest.approx(np.mean(every))
    assert last["own_test_accuracy.worst"] == pytest.approx(min(every))
    assert last["own_test_accuracy.spread"] == pytest.approx(np.std(every))
    assert [len(own) for own in data.own_tests] == [5] * N
    assert run.facts["problem"]["records"] == len(TRAIN[0]) - 5 * N
    assert column_of("own_test_accuracy.worst").higher_is_better
    assert not column_of("own_test_accuracy.spread").higher_is_better


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["choco_sgd", "beer", "lead"])
def test_what_stays_is_neither_compressed_nor_lost(algorithm, tmp_path):
    """With a compressor that keeps all, a compressed method is played as if the head had no neighbours."""
    problem = fedsim.Network(network(), TRAIN, local=["1.2", "BatchNorm2d"])
    method = {"kind": algorithm, "eta": 0.05, "compress": {"kind": "identity"}, "batch": {"size": 8}}
    run = play(tmp_path / "run", problem, method, rounds=3)
    travelling, messages = sum(p.numel() for p in network()[0][0].parameters()), 2 if algorithm == "beer" else 1
    assert run.metrics["bytes"].iloc[-1] == 3 * messages * N * 2 * 4 * travelling
    first, other, start = run.model(0), run.model(1), network()
    assert (first[1][2].weight - other[1][2].weight).abs().max() > 1e-3
    assert not torch.equal(first[1][2].weight, start[1][2].weight)
    few = {**method, "compress": {"kind": "top_k", "ratio": 0.2}}
    if algorithm == "choco_sgd":
        assert play(tmp_path / "few", problem, few, rounds=3).metrics["bytes"].iloc[-1] < run.metrics["bytes"].iloc[-1]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gossip_sgd", "a2cid2"])
def test_layers_and_statistics_stay_with_their_node_by_events(kind, tmp_path):
    """Asynchronous methods exchange the rest alone, in waves and one event after another, to the same bits."""
    problem, method = fedsim.Network(network(), TRAIN, local=["1.2", "BatchNorm2d"]), {"kind": kind, "step": 0.05}
    runs = [
        play(tmp_path / player, problem, {**method, "batch": {"size": 8}}, rounds=4, engine={"player": player})
        for player in ("waves", "plain")
    ]
    assert runs[0].digest == runs[1].digest
    last, travelling = runs[0].metrics.iloc[-1], sum(p.numel() for p in network()[0][0].parameters())
    assert last["bytes"] == 2 * 4 * travelling * last["communications"] > 0
    first, other, start = runs[0].model(0), runs[0].model(1), network()
    assert (first[1][2].weight - other[1][2].weight).abs().max() > 1e-3
    assert not torch.equal(first[0][1].running_mean, other[0][1].running_mean)
    assert not torch.equal(first[0][1].running_mean, start[0][1].running_mean)


class Adapted(nn.Module):
    """A frozen linear layer with a trained adapter of low rank, which is 0 at first (LoRA)."""

    def __init__(self, frozen, rank=2):
        super().__init__()
        self.frozen = frozen.requires_grad_(False)
        self.down = nn.Linear(frozen.in_features, rank, bias=False)
        self.up = nn.Linear(rank, frozen.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x):
        """Return the outputs of both for x."""
        return self.frozen(x) + self.up(self.down(x))


class Classifier(nn.Module):
    """Tokens and their mask, a layer of attention with adapters, and a new head on a frozen body; made like those of
    transformers, with an object around the scores and another way where nothing is masked."""

    def __init__(self, width=16):
        super().__init__()
        self.tokens, self.norm = nn.Embedding(10, width), nn.LayerNorm(width)
        self.requires_grad_(False)
        self.query, self.key, self.value = (Adapted(nn.Linear(width, width)) for _ in range(3))
        self.head = nn.Linear(width, 2)

    def forward(self, input_ids, attention_mask):
        """Return scores `[m, 2]` of sequences `[m, places]`."""
        x, mask = self.norm(self.tokens(input_ids)), attention_mask[:, None].bool()
        mask = None if mask.all() else mask
        attended = nn.functional.scaled_dot_product_attention(self.query(x), self.key(x), self.value(x), mask)
        read = attention_mask[:, :, None]
        return SimpleNamespace(logits=self.head(((x + attended) * read).sum(dim=1) / read.sum(dim=1)))


def sentences():
    """Return tokens of which some are padding, and whether most of the others are small."""
    rng = np.random.default_rng(0)
    tokens, mask = rng.integers(0, 10, (320, 8)), (np.arange(8) < rng.integers(5, 9, (320, 1))).astype(int)
    return {"input_ids": tokens, "attention_mask": mask}, ((tokens < 5) * mask).mean(axis=1) > mask.mean(axis=1) / 2


@pytest.mark.long
def test_adapters_of_a_transformer_are_all_that_is_trained_and_sent(tmp_path):
    """On 4 nodes a node's row is its adapters and head; the frozen body exists once, on disk, too, and comes back."""
    records = inputs, labels = sentences()
    torch.manual_seed(0)
    model, nodes = Classifier(), 4
    trained = sum(p.numel() for p in model.parameters() if p.requires_grad)
    given = {
        "topology": nx.cycle_graph(nodes),
        "problem": fedsim.Network(model, records),
        "algorithm": {"kind": "decentralized_sgd", "eta": 0.05, "optimiser": {"kind": "adam"}, "batch": {"size": 32}},
        "record": {"every": 40},
    }
    run = fedsim.run(given, schedule={"horizon": 40}, folder=tmp_path / "run")
    beside = fedsim.run(given, schedule={"horizon": 1}, folder=tmp_path / "beside")
    assert (run.folder / "frozen.npz").samefile(beside.folder / "frozen.npz")
    assert run.facts["problem"]["dim"] == trained == 3 * 2 * 2 * 16 + 2 * 17
    assert run.metrics["bytes"].iloc[-1] == 40 * nodes * 2 * 4 * trained
    assert run.metrics["accuracy"].iloc[-1] > 0.85 > run.metrics["accuracy"].iloc[0] + 0.2
    found = run.model()
    for name, before in model.named_parameters():
        assert torch.equal(found.get_parameter(name), before) != before.requires_grad, name
    with torch.no_grad():
        scores = found(**{name: torch.from_numpy(values) for name, values in inputs.items()}).logits
    right = (scores.argmax(dim=1).numpy() == labels).mean()
    assert abs(right - run.metrics["accuracy"].iloc[-1]) < 1e-6
    with pytest.raises(InputError, match=r"'up' is no trained layer of the model \(did you mean '\*\.up'\?\)"):
        fedsim.Network(model, records, local=["up"]).problem(2, 0, Path())


@pytest.mark.slow
def test_gradients_of_single_records_need_no_vmap():
    """Of a network that looks at values as it goes they are taken one after another, and their mean is the gradient.

    What is frozen lies in the memory of the network that was given.
    """
    torch.manual_seed(0)
    model = Classifier()
    problem = fedsim.Network(model, sentences(), dtype="float32").problem(4, 0, Path())
    x, node = problem.initial + 0.1, np.array([2])
    single = problem.per_record().at(2, np.arange(problem.records[2]), x)
    mean = single.sum(
        torch.full((problem.records[2], 1), 1 / problem.records[2]).expand(-1, len(single.squared_norms()[0]))
    )
    torch.testing.assert_close(mean, problem.gradient(x[None], node)[0])
    assert torch._C._data_address(problem.module.tokens.weight) == torch._C._data_address(model.tokens.weight)


class Halved(nn.Module):
    """A frozen body in half precision below a head in full."""

    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Embedding(6, 4, dtype=torch.bfloat16).requires_grad_(False), nn.Linear(4, 2)

    def forward(self, tokens):
        return self.head(self.body(tokens).float().mean(dim=1)).bfloat16()


@pytest.mark.slow
def test_frozen_weights_in_half_precision_stay_so(tmp_path):
    """Next to frozen weights of another type, nodes train in float32, and the folder has both types."""
    model, records = Halved(), (np.arange(48).reshape(12, 4) % 6, np.arange(12) % 2)
    run = play(tmp_path / "run", fedsim.Network(model, records), rounds=1)
    found = run.model()
    assert run.facts["problem"]["dtype"] == "float32"
    assert found.body.weight.dtype == torch.bfloat16
    assert torch.equal(found.body.weight, model.body.weight)
    whole = fedsim.Network(model, records, dtype="float32").problem(2, 0, Path())
    assert {p.dtype for p in whole.module.parameters()} == {torch.float32}
    assert model.body.weight.dtype == torch.bfloat16
    with pytest.raises(InputError, match=r"the trained parameters are bfloat16 and float32.* set dtype"):
        fedsim.Network(Halved().requires_grad_(), records).problem(2, 0, Path())


def test_places_without_a_label_do_not_count():
    """Labels of -100, as torch has them, enter neither accuracy nor loss, the means over all other places."""
    rng = np.random.default_rng(0)
    tokens, labels = rng.integers(0, 6, (12, 5)), rng.integers(0, 6, (12, 5))
    labels[rng.random((12, 5)) < 0.4] = -100
    labels[:, 0] = 1
    model = nn.Embedding(6, 6)
    problem = fedsim.Network(model, (tokens, labels), test=(tokens, labels)).problem(2, 0, Path())
    scores, truth = model(torch.from_numpy(tokens)).detach(), torch.from_numpy(labels)
    loss = nn.functional.cross_entropy(scores.flatten(0, 1), truth.flatten())
    right = (scores.argmax(dim=2) == truth).sum() / (truth >= 0).sum()
    scored = [problem.metrics()[name](problem.initial[None]) for name in ("test_loss", "test_accuracy")]
    assert scored == pytest.approx([float(loss), float(right)])
    with pytest.raises(InputError, match=r"label at every position\. Use dirichlet_sizes"):
        fedsim.Network(model, (tokens, labels), partition={"kind": "dirichlet", "alpha": 1}).problem(2, 0, Path())


@pytest.mark.parametrize("loss", [None, nn.MSELoss()])
def test_outputs_and_labels_of_unlike_shapes_are_refused(loss):
    """Neither is one of four outputs compared with an amount, nor, as torch does it, every output with every label."""
    with pytest.raises(InputError, match=r"cannot compare outputs \[4, 4\] of 4 records with their labels \[4\]"):
        fedsim.Network(nn.Linear(3, 4), (torch.zeros(8, 3), torch.rand(8)), loss=loss).problem(2, 0, Path())


@pytest.mark.parametrize(
    ("model", "sections", "words"),
    [
        (
            network,
            {"algorithm": {"kind": "dp_sgd", "eta": 0.1, "clip_grad": 1.0}},
            r"but 0\.1 \(BatchNorm2d\) uses statistics.* Call model\.eval\(\)",
        ),
        (
            lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 2)),
            {},
            "there is a label 2, and classes are numbered from 0",
        ),
    ],
)
def test_what_a_network_cannot_do_is_refused_by_name(model, sections, words, tmp_path):
    """Before anything runs: gradients of single records with batch norm, and more classes than outputs."""
    with pytest.raises(fedsim.FedsimError, match=words):
        play(tmp_path / "run", fedsim.Network(model, TRAIN), **sections)


def test_the_column_that_says_whose_records_they_are_is_no_input():
    """A frame is split by it, and the model reads the other columns."""
    frame = pd.DataFrame({"a": [0.0, 1.0, 2.0], "client": ["y", "x", "y"], "label": [0, 1, 1]})
    by_client = {"kind": "column", "column": "client"}
    problem = fedsim.Network(nn.Linear(1, 2), frame, label="label", partition=by_client).problem(2, 0, Path())
    assert (problem.dim, problem.records.tolist()) == (4, [1, 2])


@pytest.mark.slow
def test_batch_norm_refuses_a_node_with_one_record():
    """It is named before anything runs; where a record has several places, batch norm can train on it alone."""
    parts = [[0], range(1, 50), range(50, 96)]
    flat = nn.Sequential(nn.Flatten(), nn.Linear(64, 3), nn.BatchNorm1d(3))
    with pytest.raises(InputError, match="node 0 has 1 record, and batch norm cannot train on a single one"):
        fedsim.Network(flat, TRAIN, partition=parts).problem(3, 0, Path())
    places = nn.Sequential(nn.BatchNorm2d(1), nn.Flatten(), nn.Linear(64, 3))
    assert fedsim.Network(places, TRAIN, partition=parts).problem(3, 0, Path()).records[0] == 1


@pytest.mark.slow
def test_every_place_with_a_label_weighs_the_same():
    """Loss, gradients on minibatches and tests are torch's where some places, or whole records, have no label."""
    draws = torch.Generator().manual_seed(0)
    inputs, labels = torch.randn(9, 5, 2, generator=draws), torch.randint(3, (9, 5), generator=draws)
    labels[0], labels[1, 1:], labels[2, :2], labels[8] = -100, -100, -100, -100
    test = inputs[:3] + 1, labels[:3]
    torch.manual_seed(0)
    model, parts = nn.Linear(2, 3), [[0, 1, 2, 3, 4], [5, 6, 7], [8]]
    p = fedsim.Network(model, (inputs, labels), test=test, partition=parts, dtype="float64").problem(3, 0, Path())
    model = copy.deepcopy(model).double()

    def expected(records, a=inputs, b=labels):
        loss = nn.functional.cross_entropy(model(a[records].double()).flatten(0, 1), b[records].flatten())
        slopes = torch.autograd.grad(loss, list(model.parameters()))
        return loss.item(), torch.cat([slope.reshape(-1) for slope in slopes])

    x, nodes = p.start(np.arange(3)), np.arange(3)
    pooled = fedsim.Network(model, (inputs, labels), partition=parts, weights="samples").problem(3, 0, Path())
    assert float(pooled.loss(x, nodes).mean()) == pytest.approx(expected(range(9))[0])
    whole = [expected(part) for part in parts[:2]]
    scale = 1.5  # of two nodes with labels among three
    assert p.scale.tolist() == [scale, scale, 0]
    assert p.loss(x, nodes).tolist() == pytest.approx([scale * whole[0][0], scale * whole[1][0], 0])
    assert torch.allclose(p.gradient(x, nodes)[:2], scale * torch.stack([slope for _, slope in whole]))
    batch = Minibatch(np.array([[0, 1, 3], [0, 2, 0]]), np.array([[1 / 3, 1 / 3, 1 / 3], [0.5, 0.5, 0.0]]))
    drawn = torch.stack([expected([0, 1, 3])[1], expected([5, 7])[1]])
    assert torch.allclose(p.gradient(x[:2], nodes[:2], batch), scale * drawn)
    unlabelled = Minibatch(np.zeros((2, 1), np.int64), np.ones((2, 1)))
    assert not p.gradient(x[:2], np.array([0, 2]), unlabelled).any()
    assert p.metrics()["test_loss"](x[:1]) == pytest.approx(expected([0, 1, 2], *test)[0])
    assert any("nodes without any label" in note for note in p.notes)
    records, own = (
        p.per_record(),
        nn.functional.cross_entropy(model(inputs[1:3].double()).transpose(1, 2), labels[1:3], reduction="none"),
    )
    mean = own.sum(dim=1) / (labels[1:3] != -100).sum(dim=1)
    slopes = [torch.autograd.grad(one, list(model.parameters()), retain_graph=True) for one in mean]
    each = records.at(0, np.array([1, 2]), x[0])
    each = each.sum(torch.ones_like(each.squared_norms()))
    assert torch.allclose(each, sum(torch.cat([s.reshape(-1) for s in slope]) for slope in slopes)), "private methods"


def test_weights_can_be_an_array_if_labels_are_missing():
    """An array of weights works like a list, also with labels of -100."""
    inputs, labels = torch.randn(4, 3, 2), torch.tensor([[0, 1, -100]] * 4)
    p = fedsim.Network(nn.Linear(2, 2), (inputs, labels), weights=np.array([1.0, 3.0])).problem(2, 0, Path())
    assert p.scale.tolist() == [0.5, 1.5]


def test_networks_that_cannot_be_trained_are_reported():
    """One score does not suffice for two classes, and a network needs trained parameters."""
    inputs, labels = torch.randn(40, 3), torch.arange(40) // 39
    with pytest.raises(InputError, match="Linear returns a single one"):
        fedsim.Network(nn.Linear(3, 1), (inputs, labels)).problem(1, 0, Path())
    for model in (nn.Flatten(), nn.Linear(2, 2).requires_grad_(False)):
        with pytest.raises(InputError, match="no trainable parameters"):
            fedsim.Network(model, (inputs[:, :2], labels), mixed_precision="bfloat16").problem(1, 0, Path())


def test_losses_of_numbers_leave_out_places_without_a_label():
    """Several yes-or-no answers a record, some unknown: binary cross-entropy does not take -100 for an amount."""
    inputs, labels = torch.randn(6, 2), torch.arange(18).reshape(6, 3) % 2
    labels[0, 1:] = -100
    model, loss = nn.Linear(2, 3).double(), "binary_cross_entropy_with_logits"
    p = fedsim.Network(model, (inputs, labels), loss=loss).problem(1, 0, Path())
    known = labels != -100
    output = model(inputs.double())[known]
    expected = nn.functional.binary_cross_entropy_with_logits(output, labels[known].double())
    assert float(p.loss(p.start(np.arange(1)), np.arange(1))) == pytest.approx(expected.item())


@pytest.mark.slow
def test_allreduce_sgd_keeps_local_layers_apart(tmp_path):
    """Averaging gradients before the step equals averaging models after it, and every node has its own last layer."""
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 4), nn.Linear(4, 3)).double()
    ends = []
    for order in ("mean_first", "prox_first"):
        result = fedsim.run(
            topology=nx.path_graph(2),
            problem=fedsim.Network(copy.deepcopy(model), TRAIN, local=["2"]),
            algorithm={"kind": "allreduce_sgd", "eta": 0.1, "order": order},
            schedule={"horizon": 3},
            folder=tmp_path / order,
        )
        ends.append([[*result.model(node).parameters()] for node in range(2)])
    torch.testing.assert_close(*ends)
    (first, second), _ = ends
    assert torch.equal(first[0], second[0])
    assert not torch.equal(first[2], second[2])
