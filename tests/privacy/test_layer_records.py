"""Clipping of networks layer by layer, against a plain loop over the records in float64."""

import json
import math
from copy import deepcopy

import numpy as np
import pytest
import torch
from support.launching import cli, launch, needs_mpi
from support.private_cases import CLIPPED, NETWORK, scenario
from support.runs import interrupted_run
from torch import nn
from torch.nn import functional as F

import fedsim
from fedsim.api.per_record import Explicit
from fedsim.api.privacy import Clip
from fedsim.data.table import Data
from fedsim.privacy.clipping import clipped_sum
from fedsim.problems.models.mlp import mlp
from fedsim.problems.models.residual_cnn import ResidualCNN
from fedsim.problems.models.transformer import Transformer
from fedsim.problems.networks.layer_records import LayerRecords
from fedsim.problems.networks.module import ModuleProblem
from fedsim.problems.networks.single_records import MappedRecords, PlainRecords, RandomRecords
from fedsim.problems.record_forms import Factors, joined

M, WIDTH = 5, 32
DTYPES = [torch.float32, torch.float64]


class Net(nn.Module):
    def __init__(self, function, **layers):
        super().__init__()
        self.function = function
        for name, layer in layers.items():
            setattr(self, name, layer)
        self.head = nn.Linear(WIDTH, 3)

    def forward(self, x):
        return self.head(self.function(self, x))


def square():
    return nn.Linear(WIDTH, WIDTH)


def table():
    return nn.Embedding(WIDTH, WIDTH, padding_idx=1)


def perceptron():
    return nn.Sequential(square(), nn.ReLU(inplace=True), square(), nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3))


def frozen():
    model = perceptron()
    model[0].weight.requires_grad = model[2].bias.requires_grad = False
    return model


def tied(function, a):
    model = Net(function, a=a, b=square())
    model.b.weight = model.a.weight
    return model


def flat(*layers):
    return nn.Sequential(*layers, nn.Flatten(), nn.LazyLinear(3))


def recurrent(kind):
    return Net(lambda s, x: s.b(s.a(x))[0][:, -1], a=table(), b=kind(WIDTH, WIDTH, batch_first=True))


def encoder():
    layer = nn.TransformerEncoderLayer(WIDTH, 2, 64, batch_first=True)
    return Net(lambda s, x: s.b(s.a(x)).mean(1), a=table(), b=layer).eval()


def projected_again():
    def function(s, x):
        return F.linear(s.a(x, x, x)[0].mean(1), s.a.out_proj.weight)

    return Net(function, a=nn.MultiheadAttention(WIDTH, 2, batch_first=True))


def images():
    first = nn.Conv2d(2, 4, (3, 2), stride=(2, 1), padding=(1, 2), dilation=(1, 2))
    grouped = nn.Conv2d(4, 8, 3, padding=1, groups=2)
    return flat(first, nn.ReLU(inplace=True), nn.GroupNorm(2, 4), grouped, nn.MaxPool2d(2), nn.Conv2d(8, 32, (2, 3)))


def sounds():
    same = nn.Conv1d(2, 3, 4, padding="same", bias=False)
    circular = nn.Conv1d(3, 2, 3, padding=1, padding_mode="circular")
    return flat(same, nn.BatchNorm1d(3), nn.PReLU(), circular, nn.ConvTranspose1d(2, 2, 3)).eval()


VECTOR, TOKENS = (WIDTH,), None
# Each case has a model, the shape of a record, and the first letters of the forms of its trained matrices.
CASES = {
    "perceptron": (perceptron, VECTOR, "FFW"),
    "frozen": (frozen, VECTOR, "FW"),
    "personal": (perceptron, VECTOR, "FWF"),
    "positions": (lambda: flat(square(), nn.ReLU(inplace=True), square()), (3, WIDTH), "FFW"),
    "twice": (lambda: Net(lambda s, x: s.a(s.a(x).tanh()), a=square()), VECTOR, "FW"),
    "tied": (lambda: tied(lambda s, x: s.b(s.a(x).tanh()), square()), VECTOR, "FW"),
    "outside": (lambda: Net(lambda s, x: s.b(s.a(x) @ s.a.weight) * s.b.bias, a=square(), b=square()), VECTOR, "WFW"),
    "own input": (lambda: Net(lambda s, x: x * s.a(s.a.bias), a=square()), VECTOR, "FW"),
    "unused": (lambda: Net(lambda s, x: [s.a(x), x][1], a=square(), b=square()), VECTOR, "RRW"),
    "table twice": (lambda: Net(lambda s, x: s.a(x).mean(1) * s.a(x[:, 0]), a=table()), TOKENS, "RW"),
    "tied table": (lambda: tied(lambda s, x: s.b(s.a(x).mean(1)), table()), TOKENS, "WW"),
    "lstm": (lambda: recurrent(nn.LSTM), TOKENS, "RWWW"),
    "rnn": (lambda: recurrent(nn.RNN), TOKENS, "RWWW"),
    "encoder": (encoder, TOKENS, "RWWFFW"),
    "projected again": (projected_again, (3, WIDTH), "WWW"),
    "images": (images, (2, 7, 6), "WWFW"),
    "sounds": (sounds, (2, 7), "WWWW"),
    "volumes": (lambda: flat(nn.Conv3d(1, 2, (1, 2, 3), padding="valid")), (1, 3, 4, 5), "WW"),
    "many patches": (lambda: flat(nn.Conv2d(2, 2, 7, padding=3), nn.AvgPool2d(7)), (2, 28, 28), "WW"),
    "built-in cnn": (lambda: ResidualCNN(64, 3, widths=[2]), (64,), "WWWW"),
    "built-in transformer": (lambda: flat(Transformer(4, 4, layers=1)), TOKENS, "RRFFFFWW"),
}


def problem_of(model, inputs, labels, loss="cross_entropy", **options):
    task, classes = ("regression", ()) if labels.is_floating_point() else ("multiclass", ("a", "b", "c"))
    data = Data(inputs.numpy(), labels.numpy(), {}, "made", task, classes, ())
    return ModuleProblem(model, data, [np.arange(len(inputs))], loss, dtype=None, **options)


def case(name, dtype):
    torch.manual_seed(0)
    make, shape, _ = CASES[name]
    # With three tokens at four positions, every record repeats one, and most have the padding token.
    inputs = torch.randn(M, *shape, dtype=dtype) if shape else torch.randint(3, (M, 4))
    model = make().to(dtype)
    model(inputs)
    return model, inputs, torch.arange(M) % 3


def plain_gradients(model, names, x, inputs, labels):
    """Return the gradients `[records, size]` of each layer."""
    model = deepcopy(model).double()
    tensors = [model.get_parameter(name) for name in names]
    nn.utils.vector_to_parameters(x.double(), tensors)
    rows = []
    for record, label in zip(inputs.double() if inputs.is_floating_point() else inputs, labels, strict=True):
        loss = F.cross_entropy(model(record[None]), label[None])
        rows.append(torch.autograd.grad(loss, tensors, materialize_grads=True))
    layers = {}
    for name, of_records in zip(names, zip(*rows, strict=True), strict=True):
        layers.setdefault(name.rpartition(".")[0], []).append(torch.stack(of_records).flatten(1))
    return [torch.cat(parts, dim=1) for parts in layers.values()]


def plain_terms(new, old, clip):
    def cut(layers, radius):
        groups = layers if clip.per_layer else [torch.cat(layers, dim=1)]
        return [g * (radius / len(groups) ** 0.5 / g.norm(dim=1, keepdim=True)).clamp(max=1) for g in groups]

    if old is not None:
        inner = clip.inner or math.inf
        new = [a - b for a, b in zip(cut(new, inner), cut(old, inner), strict=True)]
    return torch.cat(cut(new, clip.radius), dim=1)


def contributions(gradients, x, clip, before=None):
    """Return what each record adds in a pass over all of them, `[records, dim]`."""
    return torch.stack([clipped_sum(gradients, 0, np.arange(M), one, x, clip, before) for one in np.eye(M)]).double()


@pytest.mark.filterwarnings("ignore:Using padding='same'")
@pytest.mark.parametrize("dtype", [torch.float32, pytest.param(torch.float64, marks=pytest.mark.long)], ids=str)
@pytest.mark.parametrize("name", CASES)
@pytest.mark.slow
def test_each_record_contributes_its_clipped_gradient(name, dtype):
    """Each matrix has its cheapest form. No term exceeds its radius, even if rounding makes most of a difference."""
    model, inputs, labels = case(name, dtype)
    problem = problem_of(model, inputs, labels, local=["0"] if name == "personal" else [])
    gradients, names = problem.per_record(), problem.tensor_names
    assert isinstance(gradients, LayerRecords)
    x, y = (problem.initial + 0.05 * torch.randn(problem.dim, dtype=dtype) for _ in range(2))
    forms = [type(form).__name__[0] for layer in gradients.at(0, np.arange(M), x).forms for form in layer]
    assert "".join(f for f, n in zip(forms, names, strict=True) if model.get_parameter(n).dim() > 1) == CASES[name][2]

    new, old = (plain_gradients(model, names, point, inputs, labels) for point in (x, y))
    median = float(torch.cat(new, dim=1).norm(dim=1).median())
    tolerance = 1e-4 if dtype == torch.float32 else 1e-11
    for clip, before in ((Clip(median), None), (Clip(0.3), y), (Clip(0.3, per_layer=True, inner=0.7), y)):
        terms = contributions(gradients, x, clip, before)
        expected = plain_terms(new, None if before is None else old, clip)
        assert (terms - expected).norm(dim=1).max() < tolerance * clip.radius
        assert terms.norm(dim=1).max() <= clip.radius * (1 + 1e-14)

    radius = torch.finfo(dtype).eps / 100
    longest = contributions(gradients, x, Clip(radius), x.nextafter(y)).norm(dim=1).max()
    assert 0.999 * radius < longest <= radius * (1 + 1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("per_layer", [False, True])
def test_huge_inputs_are_clipped_or_left_out(per_layer):
    """A record counts as in float64 if float32 can hold its squared norm. Otherwise it changes no other record."""
    model, inputs, labels = case("positions", torch.float32)
    inputs *= torch.tensor([1e30, 1, 1e6, 1e12, 1e16])[:, None, None]
    labels = model(inputs).argmin(1)
    problem = problem_of(model, inputs, labels)
    gradients, x, clip = problem.per_record(), problem.initial, Clip(0.03, per_layer)
    assert isinstance(gradients, LayerRecords)
    new, old = (plain_gradients(model, problem.tensor_names, point, inputs, labels) for point in (x, 0.7 * x))
    for before in (None, 0.7 * x):
        terms = contributions(gradients, x, clip, before)
        expected = plain_terms(new, None if before is None else old, clip)
        assert not terms[0].any()
        assert (terms - expected)[1:].norm(dim=1).max() < 1e-4 * clip.radius
        assert terms.norm(dim=1).max() <= clip.radius


@pytest.mark.slow
def test_a_record_alone_in_its_chunk_keeps_the_earlier_point():
    """A learned query is a layer's input. Its earlier value counts in a difference, also after the next pass."""

    def pooled(s, x):
        return ((s.a(s.query) @ x.transpose(1, 2)).softmax(-1) @ x).flatten(1)

    _, inputs, labels = case("positions", torch.float64)
    model = Net(pooled, a=square(), query=nn.Parameter(torch.randn(1, WIDTH))).double()
    problem = problem_of(model, inputs, labels)
    gradients, x, clip = problem.per_record(), problem.initial, Clip(0.3)
    assert isinstance(gradients, LayerRecords)
    new, old = (plain_gradients(model, problem.tensor_names, point, inputs, labels) for point in (x, 0.7 * x))
    total = clipped_sum(gradients, 0, np.arange(M), np.ones(M), x, clip, 0.7 * x, chunk=M - 1)
    assert (total - plain_terms(new, old, clip).sum(dim=0)).norm() < 1e-11


def influence_of_first_record(problem, x, radius, before=None):
    """Return the change of a node's clipped sum by its first record."""
    gradients, records = problem.per_record(), np.arange(problem.records[0])
    assert not isinstance(gradients, PlainRecords)
    with_it, without = (
        clipped_sum(gradients, 0, records, 1.0 * (records >= k), x, Clip(radius), before) for k in (0, 1)
    )
    return (with_it - without).double()


@pytest.mark.slow
@pytest.mark.parametrize("size", [3.0, 1e3, 1e6])
def test_positions_that_cancel_leave_their_true_gradient(size):
    """Two positions with opposite signals and nearly equal inputs are neither clipped too little nor too much."""
    torch.manual_seed(1)
    model = Net(lambda s, x: s.a(x[:, 0]) - s.a(x[:, 1]), a=nn.Linear(WIDTH, WIDTH, bias=False))
    inputs, labels = torch.randn(60, 2, WIDTH), torch.arange(60) % 3
    inputs[0] += size
    nn.init.zeros_(model.a.weight)  # The forward pass is then exact.
    problem = problem_of(model, inputs, labels)
    exact = plain_gradients(model, problem.tensor_names, problem.initial, inputs[:1], labels[:1])
    influence = influence_of_first_record(problem, problem.initial, 0.3)
    assert (influence - plain_terms(exact, None, Clip(0.3))).norm() < 1e-5
    assert influence.norm() <= 0.3


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "size"), [(torch.float32, 2.0**30), (torch.float64, 2.0**60)], ids=str)
@pytest.mark.parametrize("activation", ["relu", "softplus"])
def test_a_difference_that_cancels_rounds_no_other_record_away(activation, dtype, size):
    """A huge record switches units on, and is then classified correctly. Both terms of its difference are huge."""
    model = mlp(1, 16, [16], 0, activation).to(dtype)
    inputs = torch.ones(200, 1, dtype=dtype)
    inputs[0] = size
    problem = problem_of(model, inputs, (torch.arange(200) > 0).long())
    x = torch.zeros(problem.dim, dtype=dtype)
    x[:16] = 1
    x[32:48] = 0.01
    before = torch.cat([-x[:16], x[16:]])
    influence = influence_of_first_record(problem, x, 0.3, before)
    assert float(influence.norm()) == pytest.approx(0.3, rel=1e-3)


def test_a_tiny_signal_with_a_huge_input_keeps_its_weight():
    """The weighted signal would be rounded up to the smallest number of float32, which is 1.75 times as large."""
    form = Factors(torch.full((1, 1, 1), 1e-30), torch.full((1, 1, 1), 1e37))
    assert float(form.sum(torch.tensor([8e-16], dtype=torch.float64))) == pytest.approx(8e-9, rel=1e-6, abs=0)


def test_a_difference_includes_the_changed_inputs_of_any_use():
    """A layer first gets the records, and then its own outputs. Only the former are equal at both points."""
    torch.manual_seed(0)
    records, *values = torch.randn(7, M, 1, WIDTH)
    new, old = (joined([Factors(a, records, True), Factors(b, c)]) for a, b, c in (values[:3], values[3:]))
    assert isinstance(new, Factors)
    assert torch.allclose(new.minus(old).whole(), new.whole() - old.whole(), atol=1e-5)


@pytest.mark.parametrize(("m", "expected"), [(0, []), (1, [1]), (4, [2, 2]), (5, [2, 3])])
def test_too_few_last_records_join_the_chunk_before_them(m, expected):
    """Each record still counts once."""
    sizes = []

    class InPairs:
        chunk = least_chunk = 2

        def at(self, node, records, x):
            sizes.append(len(records))
            return Explicit(torch.eye(M).double()[records], [M])

    total = clipped_sum(InPairs(), 0, np.arange(m), np.ones(m), torch.zeros(M).double(), Clip(0.5))
    assert sizes == expected
    assert total.tolist() == [0.5] * m + [0] * (M - m)


def test_norms_are_measured_again_after_a_record_is_left_out():
    """A second pass may round differently, which can change a difference of nearly equal points by any factor."""

    class Rounding:
        chunk = 3

        def at(self, node, records, x):
            values = torch.tensor([[math.nan], [2.0], [3.0]], dtype=torch.float64)[records]
            return Explicit(values if 0 in records else 7 * values, [1])

    total = clipped_sum(Rounding(), 0, np.arange(3), np.array([0.1, 0.2, 0.4]), torch.zeros(1).double(), Clip(0.5))
    assert float(total) == pytest.approx(0.3)


def test_the_way_is_chosen_without_reading_a_record():
    """Ranks with different records decide alike: tokens on which any trial would fail do not change the choice."""
    problem = problem_of(*case("table twice", torch.float32))
    chunk = problem.per_record().chunk
    problem._gradient_engine.feed.inputs.fill_(10 * WIDTH)
    assert isinstance(problem.per_record(), LayerRecords)
    assert problem.per_record().chunk == chunk


@pytest.mark.slow
def test_a_model_that_fails_on_made_up_records_is_still_batched():
    """Its tokens start at 1, so the token 0 vetoes the pass by layers, but not `vmap` over the whole step."""
    _, tokens, labels = case("table twice", torch.float32)
    model = Net(lambda s, x: s.a(x - 1).mean(1), a=table())
    problem = problem_of(model, tokens + 1, labels)
    gradients, x, clip = problem.per_record(), problem.initial, Clip(0.3)
    assert isinstance(gradients, MappedRecords)
    expected = plain_terms(plain_gradients(model, problem.tensor_names, x, tokens + 1, labels), None, clip)
    assert (contributions(gradients, x, clip) - expected).norm() < 1e-4


def test_a_perceptron_with_its_own_forward_gets_no_formula():
    """Its structure decides, because no trial would reach the bound of this clamp."""

    class Clamped(nn.Sequential):
        def forward(self, x):
            return super().forward(x.clamp(max=100))

    _, inputs, labels = case("perceptron", torch.float32)
    assert isinstance(problem_of(Clamped(nn.Linear(WIDTH, 3)), inputs, labels).per_record(), LayerRecords)


@pytest.mark.slow
def test_a_model_without_a_proof_keeps_whole_gradients():
    """A hook could use a weight in any way."""
    model, inputs, labels = case("perceptron", torch.float32)
    model[0].register_forward_hook(lambda layer, _, output: output * layer.bias)
    assert isinstance(problem_of(model, inputs, labels).per_record(), PlainRecords)


@pytest.mark.slow
def test_an_audit_of_diff2_with_a_relu_network_finds_no_violation(tmp_path):
    """It magnifies the gradients of the network's own records."""
    network = {**NETWORK, "activation": "relu", "hidden": [16, 16], "dtype": "float32"}
    fedsim.run(scenario(CLIPPED, network, {"epsilon": 2.0}, n=2, rounds=4), folder=tmp_path / "run")
    audit = cli("audit", tmp_path / "run", "--trials", "200", cwd=tmp_path)
    assert audit.returncode == 0, audit.stdout + audit.stderr


@needs_mpi
@pytest.mark.long
@pytest.mark.slow
def test_a_private_cnn_has_one_digest_alone_after_a_resume_and_in_a_job(tmp_path):
    """Its three nodes gossip, and each needs several chunks."""
    network = {"kind": "module", "model": "residual_cnn", "data": {"kind": "digits"}, "dtype": "float32"}
    privacy = {"epsilon": 2.0, "trust": "local"}
    content = scenario({**CLIPPED, "kind": "diff2_gossip"}, network, privacy, rounds=3)
    content |= {"topology": {"kind": "ring", "n": 3}, "record": {"metrics": ["consensus"]}, "checkpoint": {"every": 1}}
    alone = fedsim.run(content, folder=tmp_path / "alone")
    interrupted_run(content, at=2, folder=tmp_path / "resumed")
    assert fedsim.resume(tmp_path / "resumed").digest == alone.digest
    (tmp_path / "s.yaml").write_text(json.dumps(content))
    job = launch("mpi", 2, "run", tmp_path / "s.yaml", "--folder", tmp_path / "job", "--no-plot", cwd=tmp_path)
    assert job.returncode == 0, job.stderr
    assert fedsim.load(tmp_path / "job").digest == alone.digest


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layers", "way"),
    [
        ([nn.Dropout(0.3), nn.Identity()], LayerRecords),
        ([nn.Dropout(0.5, inplace=True), nn.Dropout(0.2, inplace=True)], LayerRecords),
        ([nn.Dropout(0.0), nn.Dropout(0.4)], LayerRecords),
        ([nn.Dropout(0.3), nn.Sequential(nn.Unflatten(1, (8, 4)), nn.Dropout1d(0.5), nn.Flatten())], RandomRecords),
    ],
    ids=["inputs", "in place", "hidden", "channels"],
)
def test_dropout_has_the_mask_of_a_pass_over_the_record_alone(layers, way):
    """A record's seed decides its masks, at both points of a difference. Only plain dropout takes one pass."""
    torch.manual_seed(0)
    model = nn.Sequential(layers[0], nn.Linear(WIDTH, WIDTH), layers[1], nn.Tanh(), nn.Linear(WIDTH, 3)).double()
    inputs, labels, seeds = torch.randn(M, WIDTH).double(), torch.arange(M) % 3, 2**62 + 977 * np.arange(M)
    problem = problem_of(model, inputs.clone(), labels)
    assert type(problem.per_record()) is way
    gradients = problem.per_record().with_seeds(seeds)
    x, y = (problem.initial + 0.05 * torch.randn(problem.dim).double() for _ in range(2))

    def alone(point):
        rows = []
        for i, seed in enumerate(seeds):
            torch.manual_seed(seed)
            rows.append(plain_gradients(model, problem.tensor_names, point, inputs[[i]], labels[[i]]))
        return [torch.cat(layer) for layer in zip(*rows, strict=True)]

    for before, old in (None, None), (y, alone(y)):
        expected = plain_terms(alone(x), old, Clip(0.3))
        assert (contributions(gradients, x, Clip(0.3), before) - expected).abs().max() < 1e-11
        of_two = clipped_sum(gradients, 0, np.array([3, 1]), np.ones(2), x, Clip(0.3), before)
        assert (of_two - expected[3] - expected[1]).abs().max() < 1e-11
