"""The common round of federated methods: every method with every common option, against one plain loop."""

import math

import numpy as np
import pytest
import torch
from support.runs import prepared_run
from torch import nn
from torch.nn.functional import cosine_similarity, cross_entropy

import fedsim
from fedsim.algorithms.robust import Bucketing, Bulyan, Median, MultiKrum
from fedsim.errors import InputError

HERE = "algorithms.test_common_round"  # A module is imported once, whereas a file would run for each scenario.
SHARED = {}  # As in a study, runs with the same problem build it only once.
SIZES = (3, 11, 1, 7, 9, 6)
N = len(SIZES)
ROUNDS = 3
RNG = np.random.default_rng(0)
# All records of a client are equal, so the loop needs no batches, whereas the numbers of steps still differ.
INPUTS = torch.from_numpy(RNG.standard_normal((N, 1, 4)))
LABELS = torch.tensor([[0], [1], [2], [1], [0], [0]])
SHAPES = ((4, 4), (4,), (3, 4), (3,))
DIM = 35
START = torch.from_numpy(RNG.normal(0, 0.5, DIM))
CLUSTERS = torch.stack([START, START.flip(0)])
HEAD = torch.arange(DIM) >= 20
HALF = torch.cat([2 * (torch.arange(16) < 8), 2 * (torch.arange(4) < 2), torch.arange(12) % 4 < 2, torch.ones(3)])


def chosen(k, n, rng):
    """Return four of the six clients."""
    return [0, *(1 + (2 * k + np.arange(3)) % 5)]


def network():
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 3)).double()
    nn.utils.vector_to_parameters(START.clone(), model.parameters())
    return model


def normed_network():
    """Return the network with a batch norm on a constant input, whose bias is the personal bias of the outputs."""
    return Normed(network())


class Normed(nn.Module):
    def __init__(self, layers):
        super().__init__()
        self.layers = layers
        self.norm = nn.BatchNorm1d(3).double()
        self.norm.weight.requires_grad_(False)
        self.norm.bias, layers[2].bias = layers[2].bias, None

    def forward(self, inputs):
        outputs = self.layers(inputs)
        return outputs + self.norm(outputs.new_zeros(2, 3))[0]


def client(model, data, rng):
    """Take two plain steps, as a function of the user."""
    optimiser = torch.optim.SGD(model.parameters(), 0.2)
    for _ in range(2):
        optimiser.zero_grad()
        cross_entropy(model(torch.from_numpy(data.features)), torch.from_numpy(data.labels)).backward()
        optimiser.step()
    return model, len(data.labels), {"node": data.node}


METHODS = {
    "fedavg": {},
    "fedprox": {"gamma": 0.5},
    "scaffold": {},
    "fednova": {},
    "feddyn": {"alpha": 0.5},
    "diloco": {"server": {"kind": "sgd", "step": 1}},
    "fedavg_ft": {},
    "ditto": {"gamma": 0.5},
    "pfedme": {"gamma": 0.5, "inner_steps": 2, "inner_step": 0.3},
    "fedper": {},
    "fedbn": {},
    "fedrep": {"personal": 2},
    "moon": {"gamma": 0.5, "head": "2"},
    "fedproto": {"gamma": 0.5, "head": "2"},
    "ifca": {"starts": CLUSTERS.tolist()},
    "fltrust": {},
    "heterofl": {"rates": [1.0, 0.5]},
    "hierarchical_fedavg": {"group": 3},
    "own_client": {"client": client, "report": ["node"]},
}
OPTIONS = {
    "participants": f"{HERE}:chosen",
    "optimiser": {"kind": "sgd", "step": 0.1, "momentum": 0.5},
    "epochs": 1,
    "clip_grad": 0.3,
    "server": {"kind": "sgd", "step": 0.7, "momentum": 0.5},
    "robust": {"kind": "median"},
    "compress": {"kind": "top_k", "k": 9},
}
REJECTED = {
    "fedproto": ("server", "robust", "compress"),
    "fltrust": ("robust",),
    "own_client": ("optimiser", "epochs", "clip_grad"),
    "dp_fedavg": ("participants", "robust", "compress"),
}
PERSONAL = {"fedper": HEAD, "fedrep": HEAD, "fedbn": torch.arange(DIM) >= 32}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """The section of the records."""
    file = tmp_path_factory.mktemp("round") / "records.npz"
    np.savez(file, x=INPUTS[:, 0].numpy().repeat(SIZES, 0), y=LABELS[:, 0].numpy().repeat(SIZES))
    return {"kind": "npz", "file": str(file), "features": "x", "label": "y", "task": "classification"}


def played(data, kind, options, weights="samples", model=None, local=(), **sections):
    """Return the models of the clients after some rounds, or that of the server if `model` says so."""
    records = [part.tolist() for part in np.split(np.arange(sum(SIZES)), np.cumsum(SIZES)[:-1])]
    problem = {"kind": "module", "model": f"{HERE}:network", "data": data, "weights": weights}
    problem |= {"partition": {"kind": "listed", "records": records}, "local": ["2"] if kind in PERSONAL else [*local]}
    if kind == "fedbn":
        problem |= {"model": f"{HERE}:normed_network", "local": ["BatchNorm*"]}
    steps = {"batch": {"size": 4}} if "epochs" in options else {"local_steps": 2}
    steps = {} if kind == "own_client" else {"optimiser": {"kind": "sgd", "step": 0.2}, **steps}
    scenario = {
        "topology": {"kind": "complete" if kind == "hierarchical_fedavg" else "server", "n": N},
        "problem": problem,
        "algorithm": {"kind": kind, **steps, **options},
        "schedule": {"horizon": ROUNDS},
    }
    prepared = prepared_run(scenario | sections, shared=SHARED)
    runner = prepared.runner()
    runner.start()
    runner.advance(ROUNDS)
    return (runner.named_outputs(model) if model else runner.outputs())[prepared.layout.nodes.argsort(), :DIM]


def forward(x, i):
    """Return the outputs and the features of client i's record."""
    a, b, c, d = (part.reshape(shape) for part, shape in zip(x.split([16, 4, 12, 3]), SHAPES, strict=True))
    z = (INPUTS[i] @ a.T + b).tanh()
    return z @ c.T + d, z


def loss(x, i):
    return cross_entropy(forward(x, i)[0], LABELS[i])


def median(rows):
    return torch.stack(list(rows)).quantile(0.5, dim=0)


class Loop:
    """The methods as their papers state them, client by client. `own` and `mean` are what clients and server keep."""

    def __init__(self, kind, options, weights):
        self.kind, self.options, self.weights = kind, options, weights
        self.step = 0.1 if "optimiser" in options else 0.2
        self.momentum = 0.5 if "optimiser" in options else 0.0
        self.x, self.velocity, self.mean = START, 0 * START, 0 * START
        self.own = [0 * START if kind in ("scaffold", "feddyn", "diloco") else START] * N
        self.errors = [0 * START] * N
        self.clusters, self.prototypes = list(CLUSTERS), {}
        self.velocities = [0 * START] * 2

    def steps(self, i, count=None):
        return (count or 1) * math.ceil(SIZES[i] / 4) if "epochs" in self.options else count or 2

    def gradient(self, x, i, function=loss, only=1):
        x = x.clone().requires_grad_()
        g = only * torch.autograd.grad(function(x, i), x)[0]
        return g * min(1, 0.3 / g.norm()) if "clip_grad" in self.options else g

    def train(self, x, i, direction=None, count=None):
        velocity = self.own[i] if self.kind == "diloco" else 0
        for _ in range(self.steps(i, count)):
            velocity = self.momentum * velocity + (direction(x) if direction else self.gradient(x, i))
            x = x - self.step * velocity
        if self.kind == "diloco":
            self.own[i] = velocity
        return x

    def compressed(self, change):
        if "compress" not in self.options:
            return change
        return change * (change.abs() >= change.abs().topk(9).values[-1])

    def aggregated(self, messages):
        if "robust" in self.options:
            return median(messages.values())
        return sum(self.weights[i] * v for i, v in messages.items()) / sum(self.weights[i] for i in messages)

    def change(self, i):
        """Train client i, and return the change of the server's model."""
        x, own, kind = self.x, self.own[i], self.kind
        if kind in PERSONAL:
            x = torch.where(PERSONAL[kind], own, x)
            if kind == "fedrep":
                x = self.train(x, i, lambda u: self.gradient(u, i, only=HEAD), 2)
            self.own[i] = self.train(x, i, lambda u: self.gradient(u, i, only=~HEAD if kind == "fedrep" else 1))
            return ~PERSONAL[kind] * (self.own[i] - x)
        direction, inner, seen = None, [x], []
        if kind in ("fedprox", "feddyn"):
            direction = lambda u: self.gradient(u, i) + 0.5 * (u - x) - (own if kind == "feddyn" else 0)
        elif kind == "scaffold":

            def direction(u):
                seen.append(self.gradient(u, i))
                return seen[-1] + self.mean - own
        elif kind == "pfedme":

            def direction(u):
                for _ in range(2):
                    inner[0] = inner[0] - 0.3 * (self.gradient(inner[0], i) + 0.5 * (inner[0] - u))
                return 0.5 * (u - inner[0])
        elif kind == "moon":

            def contrastive(u, i):
                cosines = torch.cat([cosine_similarity(forward(u, i)[1], forward(w, i)[1]) for w in (x, own)])
                return loss(u, i) - 0.5 * (cosines / 0.5).log_softmax(0)[0]

            direction = lambda u: self.gradient(u, i, contrastive)
        elif kind == "heterofl" and i % 2:
            direction = lambda u: self.gradient(u, i, lambda u, i: loss(HALF * u, i))
        new = self.train(x, i, direction)
        if kind == "ditto":
            self.own[i] = self.train(own, i, lambda u: self.gradient(u, i) + 0.5 * (u - x))
        elif kind == "scaffold":
            self.own[i] = sum(seen) / len(seen)
        elif kind != "diloco":
            self.own[i] = {"feddyn": own - 0.5 * (new - x), "pfedme": inner[0]}.get(kind, new)
        return new - x

    def round(self, k):
        clients = chosen(k, N, None) if "participants" in self.options else range(N)
        if hasattr(self, self.kind):
            return getattr(self, self.kind)(k, clients)
        before = list(self.own)
        changes = {i: self.change(i) for i in clients}
        share = sum(self.weights[i] for i in clients) / sum(self.weights)
        if self.kind == "fednova":
            lengths = {i: (self.momentum ** np.arange(self.steps(i))).cumsum().sum() for i in clients}
            changes = {i: v / lengths[i] for i, v in changes.items()}
        if self.kind == "diloco":
            changes = {i: v + 0.95 * self.errors[i] for i, v in changes.items()}
            for i, v in changes.items():
                self.errors[i] = v - self.compressed(v)
        sent = {i: self.compressed(v) for i, v in changes.items()}
        change = self.aggregated(sent)
        if self.kind == "fednova":
            change = change * self.aggregated({i: torch.tensor(a, dtype=torch.float64) for i, a in lengths.items()})
        elif self.kind == "scaffold":
            self.mean = self.mean + share * self.aggregated({i: self.compressed(self.own[i] - before[i]) for i in sent})
        elif self.kind == "feddyn":
            self.mean = self.mean - 0.5 * share * change
            change = change - self.mean / 0.5
        elif self.kind == "heterofl":
            wide = {i: v for i, v in sent.items() if i % 2 == 0}
            change = torch.where(HALF > 0, change, self.aggregated(wide))
        elif self.kind == "fltrust":
            trust = {i: cosine_similarity(v, changes[0], dim=0).relu() for i, v in sent.items() if i}
            total = sum(t * sent[i] / sent[i].norm() for i, t in trust.items())
            change = changes[0].norm() * total / max(sum(trust.values()), 1e-300)
        self.velocity = 0.5 * self.velocity + change
        self.x = self.x + (0.7 * self.velocity if "server" in self.options else change)
        return None

    def ifca(self, k, clients):
        self.weights = [1] * N
        best = {i: int(loss(self.clusters[1], i) < loss(self.clusters[0], i)) for i in clients}
        for number, x in enumerate(self.clusters):
            if sent := {i: self.compressed(self.train(x, i) - x) for i in clients if best[i] == number}:
                self.velocities[number] = 0.5 * self.velocities[number] + self.aggregated(sent)
                change = 0.7 * self.velocities[number] if "server" in self.options else self.aggregated(sent)
                self.clusters[number] = x + change

    def hierarchical_fedavg(self, k, clients):
        for group in (range(3), range(3, 6)):
            x = self.own[group[0]]
            if sent := {i: self.compressed(self.train(x, i) - x) for i in group if i in clients}:
                self.own[group[0] : group[0] + 3] = [x + self.aggregated(sent)] * 3
        if k % 2:
            mean = sum(w * x for w, x in zip(self.weights, self.own, strict=True)) / sum(self.weights)
            self.velocity = 0.5 * self.velocity + mean - self.x
            self.x = self.x + 0.7 * self.velocity if "server" in self.options else mean
            self.own = [self.x] * N

    def fedproto(self, k, clients):
        def near(u, i):
            prototype = self.prototypes.get(int(LABELS[i]))
            return loss(u, i) + (0 if prototype is None else 0.5 * (forward(u, i)[1] - prototype).square().mean())

        features = {}
        for i in clients:
            self.own[i] = self.train(self.own[i], i, lambda u, i=i: self.gradient(u, i, near))
            features.setdefault(int(LABELS[i]), []).append(forward(self.own[i], i)[1])
        self.prototypes |= {label: sum(rows) / len(rows) for label, rows in features.items()}

    def model(self, i):
        """Return the model that client i uses, or the server's one if the client tunes it first."""
        if self.kind == "ifca":
            return min(self.clusters, key=lambda x: loss(x, i))
        if self.kind in PERSONAL:
            return torch.where(PERSONAL[self.kind], self.own[i], self.x)
        return self.own[i] if self.kind in ("ditto", "pfedme", "fedproto", "hierarchical_fedavg") else self.x


def selections():
    """Yield each method with all its options, and in the long tests with each of them, and partial participation."""
    for kind in METHODS:
        names = [name for name in OPTIONS if name not in REJECTED.get(kind, ())]
        partly = ["participants"] if "participants" in names else []
        yield pytest.param(kind, names, id=kind)
        for some in ([], *(list(dict.fromkeys([*partly, name])) for name in names)):
            yield pytest.param(kind, some, id="-".join([kind, "with", *some]), marks=pytest.mark.long)


@pytest.mark.parametrize(("kind", "names"), list(selections()))
def test_every_method_has_the_common_options(data, kind, names):
    """With unequal clients, the models after three rounds are those of the plain loop."""
    options = {name: OPTIONS[name] for name in names}
    is_uniform = "robust" in names
    model = "server" if kind == "fedavg_ft" else None
    models = played(data, kind, METHODS[kind] | options, "uniform" if is_uniform else "samples", model)
    loop = Loop(kind, options, [1] * N if is_uniform else SIZES)
    for k in range(ROUNDS):
        loop.round(k)
    difference = float((models - torch.stack([loop.model(i) for i in range(N)])).abs().max())
    assert difference < 1e-12


@pytest.mark.parametrize(("kind", "name"), [(kind, name) for kind, names in REJECTED.items() for name in names])
def test_an_option_without_a_meaning_is_rejected_with_the_reason(data, kind, name):
    """The message names the key and the reason, and does not call the key unknown."""
    with pytest.raises(InputError, match=rf"algorithm\.{name}: .*\b(its?|your) ") as error:
        played(data, kind, METHODS.get(kind, {}) | {name: OPTIONS[name]}, "uniform")
    assert "unknown" not in str(error.value)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ditto", "pfedme"])
def test_both_models_of_a_client_have_their_own_personal_layers(data, kind):
    """The head of the model for the server is never sent, and neither replaces the head of the personal model."""
    loop = Loop(kind, {"participants": None}, SIZES)
    heads = [START] * N
    for k in range(ROUNDS):
        server = loop.x
        changes = {}
        for i in chosen(k, N, None):
            loop.x = torch.where(HEAD, heads[i], server)
            changes[i] = loop.change(i)
            heads[i] = loop.x + changes[i]
        loop.x = server + loop.aggregated(changes)
    options = METHODS[kind] | {"participants": OPTIONS["participants"], "tune_steps": 2}
    expected = {
        None: loop.own,
        "server": [torch.where(HEAD, head, loop.x) for head in heads],
        "tuned": [loop.train(x, i) for i, x in enumerate(loop.own)],
    }
    for name, models in expected.items():
        assert (played(data, kind, options, model=name, local=["2"]) - torch.stack(models)).abs().max() < 1e-12


LIKE_FEDAVG = {
    "fedprox": {"gamma": 0},
    "scaffold": {"gamma": 0},
    "fednova": {},
    "diloco": {"server": {"kind": "sgd", "step": 1}},
    "fedavg_ft": {},
    "ditto": {},
    "moon": {"gamma": 0, "head": "2"},
    "heterofl": {"rates": [1.0]},
    "ifca": {"clusters": 1, "starts": [START.tolist()]},
    "hierarchical_fedavg": {"group": N},
}
RULES = {
    "median": {},
    "trimmed": {"bad": 1},
    "krum": {"bad": 1},
    "multi_krum": {"bad": 1},
    "geometric_median": {},
    "clipping": {"radius": 0.1},
    "nearest_neighbours": {"bad": 1, "then": {"kind": "median"}},
    "bucketing": {"then": {"kind": "median"}},
}
COMPRESSORS = {"top_k": {"k": 9}, "random_k": {"k": 9}, "qsgd": {"levels": 4}}
SITUATIONS = {
    **{kind: ({}, "samples", {"kind": kind, "strength": 2}) for kind in ("sign_flip", "alie", "ipm")},
    "flip_labels": ({}, "samples", {"records": {"kind": "flip_labels"}}),
    "weights": ({}, [1.0, 2.0, 0.5, 4.0, 1.0, 3.0], None),
    "participants": ({"participants": 3, "batch": {"size": 2}}, "samples", {"kind": "alie"}),
    **{kind: ({"robust": {"kind": kind, **keys}}, "uniform", {"kind": "alie"}) for kind, keys in RULES.items()},
    **{kind: ({"compress": {"kind": kind, **keys}}, "samples", {"kind": "ipm"}) for kind, keys in COMPRESSORS.items()},
}


@pytest.mark.parametrize(
    "situation", [pytest.param(name, marks=() if name == "sign_flip" else pytest.mark.slow) for name in SITUATIONS]
)
def test_methods_that_reduce_to_fedavg_equal_it(data, situation):
    """Attacks, rules, weights and compressors mean the same, however a method encodes its messages."""
    options, weights, attack = SITUATIONS[situation]
    sections = {"adversary": {"nodes": [1], **attack}} if attack else {}
    differences = {}
    for kind, own in LIKE_FEDAVG.items():
        # DiLoCo feeds the errors of its compressor back, and IFCA gives all clients the same weight.
        if "compress" in options and kind == "diloco":
            continue
        # HeteroFL samples its clients differently.
        if "participants" in options and kind == "heterofl":
            continue
        given = (options, "uniform" if kind == "ifca" else weights)
        if kind in ("fedprox", "ifca", "hierarchical_fedavg"):
            expected = played(data, "fedavg", *given, **sections)
        model = "server" if kind in ("fedavg_ft", "ditto") else None
        models = played(data, kind, own | options, given[1], model, **sections)
        differences[kind] = float((models - expected).abs().max())
    assert {kind: size for kind, size in differences.items() if not size < 1e-10} == {}


def test_rules_give_the_numbers_of_public_libraries():
    """Multi-Krum and Bulyan equal Flower 1.42, and Multi-Krum and bucketing equal ByzFL."""
    v = torch.from_numpy(np.random.default_rng(0).standard_normal((11, 3)))
    v[-2:] += 2

    class Order:
        fresh = shared = lambda self, name: self
        permutation = staticmethod(lambda n: [4, 9, 2, 10, 6, 1, 7, 8, 3, 0, 5])

    multi_krum = [0.35654306251821744, 0.1526587444585992, 0.1492843822671736]
    for result, numbers in (
        (MultiKrum(2)(v, None), multi_krum),
        (MultiKrum(2, nearest=8)(v, None), multi_krum),
        (Bulyan(2)(v, None), [0.21408695820685528, -0.19125397956384607, 0.09146212377089802]),
        (Bucketing(Median())(v, None, Order()), [-0.15579014910637168, -0.016084594861043078, 0.22870225543899403]),
    ):
        assert result.tolist() == pytest.approx(numbers, abs=1e-15)


@pytest.mark.slow
@pytest.mark.parametrize("situation", ["alie", "ipm", "median", "clipping", "top_k"])
def test_allreduce_sgd_equals_one_local_step(data, situation):
    """Its attacks, rules and compressors act as those of FedAvg do."""
    options, _, attack = SITUATIONS[situation]
    sections = {"adversary": {"nodes": [1], **attack}}
    expected = played(data, "fedavg", options | {"local_steps": 1}, "uniform", **sections)
    sections["algorithm"] = {"kind": "allreduce_sgd", "eta": 0.2, **options}
    assert (played(data, "", {}, "uniform", **sections) - expected).abs().max() < 1e-10


@pytest.mark.slow
def test_private_averaging_without_noise_has_the_common_options(data):
    """Without the section `privacy`, `dp_fedavg` is the loop of FedAvg."""
    options = {name: value for name, value in OPTIONS.items() if name not in REJECTED["dp_fedavg"]}
    loop = Loop("fedavg", options, [1] * N)
    for k in range(ROUNDS):
        loop.round(k)
    assert (played(data, "dp_fedavg", options, "uniform") - loop.x).abs().max() < 1e-12


def test_an_attack_without_honest_clients_uses_their_last_messages(data):
    """After one round of client 0, the attacker sends twice the opposite of that change in each round."""
    options = {"participants": lambda k, n, rng: [min(k, 1)]}
    models = played(data, "fedavg", options, adversary={"nodes": [1], "kind": "ipm", "strength": 2})
    assert (models - (START - 3 * Loop("fedavg", {}, SIZES).change(0))).abs().max() < 1e-12


class Backwards(nn.Module):
    """The network of the other tests, which creates its output layer first."""

    def __init__(self):
        super().__init__()
        hidden, _, self.head = network()
        self.hidden = hidden

    def forward(self, inputs):
        return self.head(self.hidden(inputs).tanh())


def test_heterofl_follows_the_forward_pass_and_counts_the_penalty_once(data):
    """The order of `__init__` does not matter, and `l2` shrinks a trained weight as in a whole model."""
    records = np.split(np.arange(sum(SIZES)), np.cumsum(SIZES)[:-1])
    partition = {"kind": "listed", "records": [part.tolist() for part in records]}
    problem = {"kind": "module", "model": f"{HERE}:Backwards", "data": data, "partition": partition}
    models = played(data, "heterofl", {"rates": [0.5]}, problem=problem | {"l2": 0.1, "weights": "uniform"})
    loop, x = Loop("heterofl", {}, [1] * N), START

    def direction(u, i):
        return loop.gradient(u, i, lambda u, i: loss(HALF * u, i)) + 0.1 * u * (HALF > 0)

    for _ in range(ROUNDS):
        x = sum(loop.train(x, i, lambda u, i=i: direction(u, i)) for i in range(N)) / N
    assert (models - x.roll(15)).abs().max() < 1e-12


@pytest.mark.slow
def test_fedbuff_compresses_and_aggregates_robustly(tmp_path):
    """A compressor that keeps everything changes no model, and the median withstands an attack that ruins the mean."""
    scenario = {
        "topology": {"kind": "server", "n": N},
        "problem": {"kind": "quadratic", "dim": 4},
        "cluster": {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 1}},
        "schedule": {"horizon": 12},
        "record": {"metrics": ["distance"], "every": 12},
    }
    method = {"kind": "fedbuff", "buffer": 5, "local_steps": 1, "optimiser": {"kind": "sgd", "step": 0.02}}
    attack = {"adversary": {"nodes": [1], "strength": 20}}
    cases = [({}, {}), *(({"compress": {"kind": "top_k", "k": k}}, {}) for k in (4, 1))]
    cases += [({"robust": {"kind": "median"}}, attack)]
    plain, whole, sparse, defended = (
        fedsim.run(scenario | sections, algorithm=method | options, folder=tmp_path / str(number)).metrics.iloc[-1]
        for number, (options, sections) in enumerate(cases)
    )
    assert whole["distance"] == pytest.approx(plain["distance"], rel=1e-9)
    assert sparse["bytes"] < plain["bytes"]
    with pytest.raises(fedsim.Diverged, match="Byzantine") as attacked:
        fedsim.run(scenario | attack, algorithm=method, folder=tmp_path / "attacked")
    assert defended["distance"] < fedsim.load(attacked.value.folder).last("distance") / 10


def test_at_most_all_clients_work_at_the_same_time(tmp_path):
    """A `concurrency` of all clients is the default, and a larger one is an error."""

    def run(concurrency):
        return fedsim.run(
            topology={"kind": "server", "n": 3},
            problem={"kind": "quadratic", "dim": 2},
            algorithm={"kind": "fedasync", "concurrency": concurrency, "optimiser": {"kind": "sgd", "step": 0.02}},
            cluster={"compute": {"gradient_seconds": 0.1}, "links": {"upload": 1}},
            schedule={"horizon": 3},
            folder=tmp_path / str(concurrency),
        )

    assert run(3).digest == run(None).digest
    with pytest.raises(fedsim.InputError, match="concurrency: got 4, but there are only 3 clients"):
        run(4)


def test_unseen_clients_cannot_be_participants():
    """Of 5 clients, 2 never train, so a round can have 3."""
    data = {"kind": "synthetic_classification", "samples": 8, "dim": 3}
    scenario = {
        "topology": {"kind": "server", "n": 5},
        "problem": {"kind": "logistic", "data": data, "partition": {"kind": "iid", "held_out": 0.3, "unseen": 2}},
        "algorithm": {"kind": "fedavg", "participants": 4, "lr": 0.1},
        "schedule": {"horizon": 1},
    }
    with pytest.raises(fedsim.InputError, match="participants: got 4, but there are only 3 clients"):
        fedsim.check(scenario)


def with_unseen_clients(algorithm, n_unseen, **sections):
    """Return a prepared run of three clients that train, and of `n_unseen` further ones."""
    n = 3 + n_unseen
    clients = [(INPUTS[i].expand(4, -1), LABELS[i].expand(4)) for i in range(n)]
    problem = fedsim.Network(network(), clients=clients, partition={"unseen": n_unseen} if n_unseen else None)
    scenario = {"topology": {"kind": "server", "n": n}, "problem": problem, "schedule": {"horizon": 3}}
    return prepared_run({**scenario, "algorithm": algorithm, **sections})


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ef21", "scaffold_zo"])
def test_unseen_clients_change_neither_the_model_nor_the_costs(kind):
    """They are no part of the first mean of EF21, and their `weights` do not lower the share of the participants."""
    runs = []
    for n_unseen in (0, 2):
        weighted = {"weights": [1, 2, 3, 4, 5][: 3 + n_unseen], "local_steps": 2, "option": 2}
        run = with_unseen_clients({"kind": kind, **({"eta": 0.3} if kind == "ef21" else weighted)}, n_unseen).runner()
        run.start()
        run.advance(3)
        runs.append(run)
    np.testing.assert_allclose(runs[1].outputs()[0], runs[0].outputs()[0], rtol=1e-12)
    assert runs[1].counts.as_dict() == runs[0].counts.as_dict()


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        ({"kind": "fedavg", "lr": 0.1, "robust": {"kind": "trimmed", "bad": 2}}, "needs 5 clients .* only 3 take"),
        ({"kind": "decomfl", "eta": 0.1, "mu": 0.1, "participants": 4}, "got 4 for 3 clients"),
        ({"kind": "fltrust", "eta": 0.1, "participants": 3}, "no client in fltrust. Use at most 2"),
    ],
    ids=["robust", "decomfl", "fltrust"],
)
def test_unseen_clients_do_not_count_for_the_clients_that_a_round_needs(algorithm, message):
    """Three of five clients train, which is too few for these options."""
    with pytest.raises(InputError, match=message):
        with_unseen_clients(algorithm, n_unseen=2)
