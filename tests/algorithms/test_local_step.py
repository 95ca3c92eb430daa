"""Subclasses of FedAvg with `direction` and `variables`, against plain torch loops."""

import ast
import copy
import json
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from support import local_steps as papers
from support.launching import launch, needs_mpi
from support.runs import interrupted_run
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import fedsim
from fedsim import Rows, Shared
from fedsim.algorithms.dfedavg import DFedAvg
from fedsim.algorithms.dp_fedavg import DPFedAvg
from fedsim.algorithms.fedavg import FedAvg, FedSAM, Scaffold
from fedsim.algorithms.optimisers import SGD
from fedsim.algorithms.personalised import Ditto
from fedsim.engine.sampling import draw
from fedsim.engine.streams import Streams

# ruff: noqa: RUF012

SIZES = np.array([8, 16, 4, 20, 12])
ETA, RHO, ROUNDS = 0.05, 0.1, 4
BATCH = fedsim.Sampling(4, "epoch")
RNG = np.random.default_rng(0)
CLIENTS = [
    (torch.from_numpy(RNG.normal(i, 1, (n, 3))), torch.from_numpy(RNG.integers(2, size=n))) for i, n in enumerate(SIZES)
]
START = torch.from_numpy(RNG.normal(0, 0.5, 30))
SMALL = {
    "topology": {"kind": "server", "n": 6},
    "problem": {"kind": "quadratic", "dim": 5},
    "schedule": {"horizon": 3},
}
STEPS = {"optimiser": SGD(step=ETA), "local_steps": 2}


def network():
    model = nn.Sequential(nn.Linear(3, 4, bias=False), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2)).double()
    vector_to_parameters(START.clone(), model.parameters())
    return model


def unit(v):
    return v / v.norm() if v.norm() else v


class Loop:
    """A server with its clients. Each paper's rule is a function of one client's `gradient`."""

    def __init__(self, name):
        self.name, self.model, self.x = name, network(), START.clone()
        self.server = dict.fromkeys(("delta", "h", "s", "m", "v"), 0 * START)
        self.own = [dict.fromkeys(("old", "h", "mu"), 0 * START) for _ in SIZES]
        self.n_gradients = 0

    def direction(self, gradient, y, own, k, t):
        name, server, x = self.name, self.server, self.x
        if name == "FedLESAM":
            return gradient(y + RHO * unit(own["old"] - x))
        g = gradient(y)
        if name == "FedACG":
            return g + 0.1 * (y - (x + 0.85 * server["m"]))
        if name == "FedAdamW":
            own["m"], own["v"] = 0.9 * own["m"] + 0.1 * g, 0.999 * own["v"] + 0.001 * g * g
            root = (own["v"] / (1 - 0.999 ** (3 * k + t + 1))).sqrt() + 1e-8
            return own["m"] / (1 - 0.9 ** (t + 1)) / root + 0.5 * server["delta"] + 0.01 * y
        if name == "FedSMOO":
            e = RHO * unit(g - own["mu"] - server["s"])
            own["mu"] = own["mu"] + e - server["s"]
            g = gradient(y + e)
        elif name != "FedCM":
            g = gradient(y + RHO * unit(g))
        if name in ("FedCM", "MoFedSAM"):
            return 0.3 * g + 0.7 * server["delta"]
        return g - own["h"] + 0.2 * (y - x) if name in ("FedSpeed", "FedSMOO") else g

    def train(self, i, k):
        model, own = copy.deepcopy(self.model), self.own[i]
        own["m"], own["v"] = 0 * START, self.server["v"]
        y = self.x + 0.85 * self.server["m"]
        n_steps = 3 if self.name == "FedAdamW" else SIZES[i] // 4
        for t in range(n_steps):
            chosen = draw(BATCH, Streams(0).seed, np.array([i]), int(k * n_steps + t), SIZES).indices[0]
            statistics = []

            def gradient(point, chosen=chosen, statistics=statistics):
                vector_to_parameters(point.clone(), model.parameters())
                loss = cross_entropy(model(CLIENTS[i][0][chosen]), CLIENTS[i][1][chosen])
                statistics.append((model[1].running_mean.clone(), model[1].running_var.clone()))
                self.n_gradients += 1
                return parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()]))

            y = y - ETA * self.direction(gradient, y, own, k, t)
            model[1].running_mean, model[1].running_var = statistics[0]
        own["old"], own["h"] = self.x, own["h"] - 0.2 * (y - self.x)
        return y, n_steps, own["mu"], own["v"], model[1].running_mean, model[1].running_var

    def round(self, k):
        cohort = papers.in_turns(k, len(SIZES), None)
        weights = SIZES[cohort] / SIZES[cohort].sum()
        results = zip(*(self.train(i, k) for i in cohort), strict=True)
        y, n_steps, mu, v, *statistics = (
            sum(w * part for w, part in zip(weights.tolist(), parts, strict=True)) for parts in results
        )
        self.model[1].running_mean, self.model[1].running_var = statistics
        change, server = y - self.x, self.server
        server |= {"delta": -change / (ETA * n_steps), "s": RHO * unit(mu), "v": v}
        if self.name == "FedACG":
            server["m"] = change
        if self.name in ("FedSpeed", "FedSMOO"):
            server["h"] = server["h"] - 0.2 * SIZES[cohort].sum() / SIZES.sum() * change
            y = y - server["h"] / 0.2
        self.x = y


NAMES = ("SAM", "FedCM", "MoFedSAM", "FedLESAM", "FedSpeed", "FedSMOO", "FedACG", "FedAdamW")


@pytest.mark.slow
@pytest.mark.parametrize("name", [*NAMES, "fedsam"])
def test_a_paper_equals_its_torch_loop(name, tmp_path):
    """The clients are unsorted and unequal, three of five take part, and the network has batch norm."""
    loop = Loop(name)
    for k in range(ROUNDS):
        loop.round(k)
    keys = {"local_steps": 3} if name == "FedAdamW" else {"epochs": 1}
    keys |= {"rho": RHO} if name == "fedsam" else {}
    cls = getattr(papers, name, FedSAM)
    algorithm = cls(batch=BATCH, optimiser=SGD(step=ETA), participants=f"{papers.__file__}:in_turns", **keys)
    result = fedsim.run(
        topology={"kind": "server", "n": len(SIZES)},
        problem=fedsim.Network(network(), clients=CLIENTS),
        algorithm=algorithm,
        schedule={"horizon": ROUNDS},
        folder=tmp_path / "run",
    )
    model = result.model()
    torch.testing.assert_close(parameters_to_vector(model.parameters()).detach(), loop.x, rtol=0, atol=1e-12)
    torch.testing.assert_close(model[1].running_var, loop.model[1].running_var, rtol=0, atol=1e-12)
    assert result.last("gradients") == loop.n_gradients


def test_no_paper_needs_more_than_14_lines():
    """Blank lines and imports do not count."""
    lines = Path(papers.__file__).read_text().splitlines()
    classes = [node for node in ast.parse("\n".join(lines)).body if isinstance(node, ast.ClassDef)]
    lengths = {cls.name: sum(map(bool, lines[cls.lineno - 2 : cls.end_lineno])) for cls in classes}
    assert lengths.keys() == set(NAMES)
    assert max(lengths.values()) <= 14


@dataclass(frozen=True, kw_only=True)
class Twice(FedAvg):
    def direction(self, s, x, local):
        local.gradient(x)
        return local.gradient(x)


def with_dropout():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.5), nn.Linear(4, 2)).double()


@pytest.mark.slow
@pytest.mark.parametrize("batch", [None, fedsim.Sampling(4)])
@pytest.mark.parametrize("has_network", [False, True])
def test_a_second_gradient_repeats_the_first(batch, has_network):
    """It has the same batch, dropout and noise, and changes neither the running statistics nor `train_loss`."""
    metric = "train_loss" if has_network else "loss"
    noisy = {"kind": "logistic", "data": {"kind": "breast_cancer", "normalise": "rows"}, "gradient_noise": 0.1}
    runs = [
        fedsim.run(
            topology={"kind": "server", "n": len(SIZES)},
            problem=fedsim.Network(with_dropout(), clients=CLIENTS) if has_network else noisy,
            algorithm=cls(batch=batch, participants=3, **STEPS),
            schedule={"horizon": 3},
            record={"metrics": [metric, "loss"][: 1 + has_network]},
        )
        for cls in (FedAvg, Twice)
    ]
    for column in (metric, "loss"):
        np.testing.assert_array_equal(*(run.column(column) for run in runs))
    assert runs[1].last("gradients") == 2 * runs[0].last("gradients")


@dataclass(frozen=True, kw_only=True)
class Drifting(Scaffold):
    variables = {"h": Shared}

    def direction(self, s, x, local):
        return local.gradient(x) + s.h

    def target(self, s, received, f):
        x, fields = super().target(s, received, f)
        return x, fields | {"h": 0.1 * received[0]}


@pytest.mark.parametrize(("cls", "n_vectors"), [(papers.SAM, 1), (papers.FedCM, 2), (papers.FedSMOO, 2), (Drifting, 3)])
def test_sampled_clients_download_the_vectors_that_they_read(cls, n_vectors):
    """FedSMOO's second vector is the reply to its second upload, and SCAFFOLD's is its control variate."""
    result = fedsim.run(**SMALL, algorithm=cls(participants=2, **STEPS))
    n_scalars = cls is papers.FedCM
    assert result.last("bytes_down") == 3 * 2 * 8 * (5 * n_vectors + n_scalars)
    # As in SCAFFOLD, they travel with the model.
    assert (result.last("messages"), result.last("communications")) == (3 * 2 * 2, 3 * 2 * 2)
    assert not [note for note in result.facts["notes"] if "receive" in note]


def smoo(folder, **sections):
    scenario = {
        "topology": {"kind": "server", "n": 7},
        "problem": {
            "kind": "multinomial",
            "data": {"kind": "iris", "normalise": "columns"},
            "partition": {"kind": "dirichlet", "alpha": 0.5},
        },
        "algorithm": {
            "kind": f"{papers.__file__}:FedSMOO",
            "lr": ETA,
            "epochs": 1,
            "batch": {"size": 8},
            "participants": 0.4,
        },
        "schedule": {"horizon": 6},
    }
    file = folder / "smoo.yaml"
    file.write_text(yaml.safe_dump(scenario | sections))
    return file


@pytest.mark.slow
def test_blocks_a_resume_and_a_cluster_keep_the_variables(tmp_path):
    """On a cluster, both gradients of a step take their time."""
    whole = fedsim.run(smoo(tmp_path), folder=tmp_path / "whole")
    assert fedsim.run(smoo(tmp_path, engine={"block": 1}), folder=tmp_path / "blocks").digest == whole.digest
    interrupted_run(smoo(tmp_path, checkpoint={"every": 2}), at=5, folder=tmp_path / "resumed")
    assert fedsim.resume(tmp_path / "resumed").digest == whole.digest

    cluster = {"compute": {"gradient_seconds": 1}, "links": {"upload": 1e9}}
    on_cluster = fedsim.run(smoo(tmp_path, cluster=cluster), folder=tmp_path / "cluster")
    assert on_cluster.last("loss") == whole.last("loss")
    plain = fedsim.run(smoo(tmp_path, cluster=cluster), overrides=["algorithm.kind=fedavg"], folder=tmp_path / "plain")
    assert on_cluster.last("cluster_seconds") == pytest.approx(2 * plain.last("cluster_seconds"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [pytest.param("mpi", marks=needs_mpi), "torch"])
def test_ranks_keep_the_variables(kind, tmp_path):
    """With two participants, one of three ranks has no client, and must still make every request."""
    overrides = [f"algorithm.kind={papers.__file__}:MoFedSAM", "algorithm.participants=2"]
    for number, changes in enumerate(([], overrides)):
        folder = tmp_path / f"job{number}"
        done = launch(kind, 2 + number, "run", smoo(tmp_path), *changes, "--folder", folder, "--no-plot", cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        alone = fedsim.run(smoo(tmp_path), overrides=changes, folder=tmp_path / f"alone{number}")
        assert json.loads((folder / "run.json").read_text())["digest"] == alone.digest


@pytest.mark.slow
def test_only_clients_that_have_taken_part_store_their_variables(tmp_path):
    """A checkpoint has the stored rows."""
    scenario = SMALL | {"topology": {"kind": "server", "n": 5000}, "checkpoint": {"every": 2}}
    interrupted_run(**scenario, algorithm=papers.FedLESAM(participants=4, **STEPS), at=3, folder=tmp_path / "run")
    (file,) = [*(tmp_path / "run").rglob("*.npz")][-1:]
    with np.load(file) as saved:
        assert 4 <= len(saved["state.old"]) <= 12


@pytest.mark.slow
@pytest.mark.parametrize("participants", [20, 0.2, {"kind": "poisson", "rate": 0.05}])
def test_the_guard_notices_a_norm_over_all_clients(participants):
    """The trial has far fewer clients than the run."""

    @dataclass(frozen=True, kw_only=True)
    class Mixing(FedAvg):
        def direction(self, s, x, local):
            g = local.gradient(x)
            return local.gradient(x + 0.1 * g / g.norm())

    large = {
        "topology": {"kind": "server", "n": 100},
        "problem": {"kind": "quadratic", "dim": 1001, "shape": "diagonal"},
    }
    report = fedsim.check(**SMALL | large, algorithm=Mixing(participants=participants, **STEPS))
    assert "the result may depend on engine.block" in str(report)


@pytest.mark.parametrize(
    ("step", "message"),
    [
        (lambda s, g: setattr(s, "mu", g), r'cannot assign to s.mu. Write `return d, \{"mu": value\}`'),
        (lambda s, g: (g, {"nu": g}), "uses 'nu', which is no variable"),
        (lambda s, g: g + s.nu, "uses 'nu', which is no variable"),
        (lambda s, g: None, "has returned NoneType for models of the shape"),
        (lambda s, g: g[:, :1], "has returned the shape"),
    ],
)
def test_a_wrong_direction_gets_its_remedy(step, message):
    @dataclass(frozen=True, kw_only=True)
    class Wrong(FedAvg):
        variables = {"mu": Rows}

        def direction(self, s, x, local):
            return step(s, local.gradient(x))

    with pytest.raises((fedsim.RunError, AttributeError), match=message):
        fedsim.run(**SMALL, algorithm=Wrong(**STEPS))


@pytest.mark.parametrize("base", [Ditto, DPFedAvg, DFedAvg])
@pytest.mark.parametrize("members", [{"direction": Twice.direction}, {"variables": {"mu": Rows}}])
def test_a_base_class_that_would_ignore_the_step_says_so(base, members):
    cls = dataclass(frozen=True, kw_only=True)(type("Mine", (base,), members))
    with pytest.raises(
        fedsim.InputError, match=f"Mine has {next(iter(members))}, which its base class {base.__name__} cannot"
    ):
        fedsim.run(**SMALL, algorithm={"kind": cls, "lr": ETA})


def test_a_direction_is_refused_with_privacy():
    with pytest.raises(fedsim.InputError, match="is not differentially private"):
        fedsim.run(**SMALL, algorithm=Twice(**STEPS), privacy={"epsilon": 1, "delta": 1e-6})


@pytest.mark.parametrize("kind", ["fedavg", "heterofl", "decomfl"])
@pytest.mark.parametrize(("share", "number"), [(0.29, 29), (0.001, 1)])
def test_a_share_of_the_clients_is_their_nearest_number(kind, share, number):
    """0.29 times 100 is slightly below 29, and a round has at least one client."""
    keys = {"heterofl": {"rates": [1]}, "decomfl": {"mu": 0.01}}.get(kind, {})
    scenario = SMALL | {"topology": {"kind": "server", "n": 100}}
    if kind == "heterofl":
        scenario["problem"] = {"kind": "module", "hidden": [2], "data": {"kind": "iris"}}
    runs = [
        fedsim.run(**scenario, algorithm={"kind": kind, "lr": 0.01, "participants": who, **keys})
        for who in (share, number)
    ]
    assert runs[0].digest == runs[1].digest


def test_a_custom_method_refuses_the_participants_1_0():
    """It would silently be one client."""
    with pytest.raises(fedsim.InputError, match=r"participants: got 1\.0\. Give a whole number"):
        fedsim.run(**SMALL, algorithm=replace(Twice(**STEPS), participants=1.0))


def test_an_exponential_schedule_equals_that_of_torch():
    optimiser = torch.optim.SGD([torch.zeros(1)], 0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimiser, 0.9)
    steps = []
    for _ in range(3):
        steps += scheduler.get_last_lr()
        optimiser.step()
        scheduler.step()
    losses = [
        fedsim.run(**SMALL, algorithm={"kind": "fedavg", "lr": lr}).last("loss")
        for lr in (steps, {"kind": "exponential", "from": 0.1, "factor": 0.9})
    ]
    assert losses[0] == pytest.approx(losses[1], rel=1e-14)


@dataclass(frozen=True, kw_only=True)
class LookAhead(FedAvg):
    """FedACG, whose clients get the look-ahead model in place of the server's."""

    variables = {"m": Shared}

    def train_clients(self, s, k, f, rng):
        return super().train_clients(replace(s, x=s.x + 0.85 * s.m), k, f, rng)

    def direction(self, s, x, local):
        return local.gradient(x) + 0.5 * (x - s.x)

    def target(self, s, received, f):
        return s.x + received[0], {"m": received[0]}


@dataclass(frozen=True, kw_only=True)
class StoresLookAhead(FedAvg):
    """The same method, whose state has the look-ahead model."""

    variables = {"m": Shared}
    direction = LookAhead.direction

    def target(self, s, received, f):
        m = 0.85 * s.m + received[0]
        return s.x + received[0] + 0.85 * m, {"m": m}

    def local_model(self, s, f):
        return s.x - 0.85 * s.m


class WithFinalModel(StoresLookAhead):
    local_model = FedAvg.local_model

    async def final_model(self, s, f):
        return s.x - 0.85 * s.m


class Centres(fedsim.Problem):
    n, dim, records = 4, 2, np.zeros(4, np.int64)
    centres = torch.tensor([[1.0, 2], [3, -1], [0, 4], [2, 3]], dtype=torch.float64)

    def gradient(self, x, nodes, batch=None):
        return x - self.centres[nodes]

    def loss(self, x, nodes):
        return (x - self.centres[nodes]).square().sum(1) / 2


@pytest.mark.parametrize("method", [LookAhead, StoresLookAhead, WithFinalModel])
def test_all_forms_of_a_look_ahead_equal_a_plain_loop(method):
    """`direction` sees the state that `train_clients` passes on, and an output model with one row stands for all."""
    centres = Centres.centres.numpy()
    x = m = np.zeros(2)
    for _ in range(3):
        local = ahead = x + 0.85 * m
        for _ in range(2):
            local = local - ETA * (local - centres + 0.5 * (local - ahead))
        x, m = local.mean(0), local.mean(0) - x
    result = fedsim.run(
        topology={"kind": "server", "n": 4}, problem=Centres(), algorithm=method(**STEPS), schedule={"horizon": 3}
    )
    np.testing.assert_allclose(result.model(), x, rtol=1e-12)
    assert result.last("loss") == pytest.approx(np.square(x - centres).sum(1).mean() / 2, rel=1e-12)


def test_an_output_model_without_rows_is_an_error():
    """A vector in place of rows would be read as the models of `dim` nodes."""

    class Flat(StoresLookAhead):
        def local_model(self, s, f):
            return s.x[0]

    with pytest.raises(fedsim.FedsimError, match=r"has the shape \[5\]. Return a tensor with a row for each node"):
        fedsim.run(**SMALL, algorithm=Flat(**STEPS))
