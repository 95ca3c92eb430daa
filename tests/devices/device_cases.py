"""Scenarios for the imitated device. All have nodes of different sizes.

Every registered method has a case here through its golden case, unless a line of the same name replaces it.
An option or a feature needs one line in `CASES`.
"""

import torch
from golden.cases import CASES as GOLDEN
from torch import nn

import fedsim

# These methods need constants, dual gradients or a special problem, or reject a GPU because they clip the gradients
# of single records.
WITHOUT_NETWORKS = {"dadao", "continuized", "msda", "adom_plus", "admm", "moe_training", "router_replay"}
WITHOUT_NETWORKS |= {"diff2_gd", "diff2_bvr_l_sgd", "dp_gd", "dp_sgd", "dp_srm"}
# DANE needs L. The others need the problems ridge_tuning and allocation, and only networks compute on a device.
WITHOUT_NETWORKS |= {"dane", "fednest", "dual_diffusion"}
DATA = {"kind": "synthetic_classification", "samples": 12, "dim": 6, "classes": 3}
UNEQUAL = {"kind": "dirichlet", "alpha": 1, "min_size": 4}
MLP = {"kind": "module", "model": "mlp", "hidden": [4, 4], "data": DATA, "partition": UNEQUAL}
RING, SERVER = {"kind": "ring", "n": 5}, {"kind": "server", "n": 5}
SGD, B = {"kind": "sgd", "step": 0.1}, {"size": 4}
TOP = {"kind": "top_k", "ratio": 0.3}
CLUSTER = {"compute": {"gradient_seconds": 0.1, "speed": {"lognormal": 1.0}}, "links": {"upload": 10}}
FEDAVG = {"kind": "fedavg", "local_steps": 2, "optimiser": SGD, "batch": B}
DILOCO = {"kind": "diloco", "local_steps": 4, "batch": B, "optimiser": {"kind": "adamw", "step": 0.01}}
DSGD = {"kind": "decentralized_sgd", "eta": 0.1}
TRAITS = {name: [0, 1] for name in ("state in place", "draws", "parts", "collect", "serve", "gather")}
USER = {"unit": "user", "epsilon": 8.0, "delta": 1e-3}


class Words(nn.Module):
    """An embedding, an LSTM or GRU, and a last layer."""

    def __init__(self, layer=nn.LSTM, dropout=0.0):
        super().__init__()
        self.embed, self.recurrent = nn.Embedding(5, 4), layer(4, 8, batch_first=True)
        self.drop, self.last = nn.Dropout(dropout), nn.Linear(8, 5)

    def forward(self, tokens):
        return self.last(self.drop(self.recurrent(self.embed(tokens))[0][:, -1]))


def network(make, inputs="numbers", **more):
    """Return a function that makes the problem anew, because a problem stays on its device."""

    def problem():
        torch.manual_seed(0)
        a = torch.randint(5, (70, 3)) if inputs == "tokens" else torch.randn(70, 6, dtype=torch.float64)
        b = a[:, 0].clone() if inputs == "tokens" else a[:, :3].argmax(1)
        train = (a[:60], b[:60])
        train = torch.utils.data.TensorDataset(*train) if inputs == "dataset" else train
        return fedsim.Network(make().double(), train, test=(a[60:], b[60:]), partition=UNEQUAL, **more)

    return problem


class Counting(nn.Linear):
    """A layer with Python state: a number, and a tensor of its last step."""

    calls, last = 0, 0.0

    def forward(self, x):
        outputs = super().forward(x) + self.last / (1 + self.calls)
        if self.training:
            self.calls, self.last = self.calls + 1, outputs.detach().mean(0)
        return outputs


def step(model, batch):
    outputs = model(batch["x"])
    return {"loss": nn.functional.cross_entropy(outputs, batch["y"]), "outputs": outputs, "labels": batch["y"]}


def collate(records):
    return dict(zip("xy", torch.utils.data.default_collate(records), strict=True))


STEP = {"step": step, "collate": collate, "task": "classes"}


def normed():
    return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 3))


def plain():
    return nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 3))


def with_unused(model):
    model.unused = nn.Parameter(torch.ones(2))
    return model


def frozen():
    model = plain()
    model[0].requires_grad_(False)
    return model


def train(model, data, rng):
    """A custom client, which moves its records to the device of the model."""
    device = next(model.parameters()).device
    a, b = (torch.from_numpy(part).to(device) for part in (data.features, data.labels))
    nn.functional.cross_entropy(model(a), b).backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    return model, len(b)


def case(algorithm, topology=SERVER, problem=MLP, **more):
    return {"topology": topology, "problem": problem, "algorithm": algorithm, **more}


def mlp(**more):
    return {**MLP, **more}


def of_golden_cases():
    """Yield the golden case of every registered method, with a network on unequal nodes as its problem."""
    for name, golden in GOLDEN.items():
        golden = golden[0] if isinstance(golden, list) else golden
        if golden["algorithm"]["kind"] not in WITHOUT_NETWORKS:
            problem = golden["problem"]
            kept = problem if problem["kind"] == "module" else MLP
            problem = {**kept, "data": DATA, "dtype": "float64", "partition": UNEQUAL}
            sections = {key: golden[key] for key in golden.keys() - {"schedule", "record", "checkpoint", "start"}}
            yield name, {**sections, "problem": problem}


HELD = mlp(partition={"kind": "iid", "held_out": 0.3}, data={"kind": "digits"}, hidden=[3])
CASES = {
    **dict(of_golden_cases()),
    **{
        f"custom-{method}": case(
            {"kind": f"search.generated:{method}", "eta": 0.1, "decay": 0.5, "traits": TRAITS},
            topology,
            network(normed, local=local),
        )
        for method, topology, local in (("OnGraph", RING, ["3"]), ("Sampled", SERVER, []))
    },
    "fedavg": case({**FEDAVG, "participants": 3}),
    "own_client": case({"kind": "own_client", "client": train}),
    "proxskip": case({"kind": "proxskip", "eta": 0.1, "probability": 0.5}, RING),
    "dlm": case({"kind": "dlm", "eta": 0.1}, RING),
    "fedavg-epochs": case({"kind": "fedavg", "epochs": 1, "batch": {"size": 5}, "optimiser": SGD, "clip_grad": 0.1}),
    "fedavg-poisson": case({**FEDAVG, "participants": {"kind": "poisson", "rate": 0.2}}),
    "fedavg-yogi": case({**FEDAVG, "server": {"kind": "yogi", "step": 0.01}}),
    "fedavg-safeguard": case({**FEDAVG, "safeguard": True}),
    "fedavg-safeguard-l2": case({**FEDAVG, "safeguard": True}, problem=mlp(l2=0.01)),
    "fedavg-weights": case({**FEDAVG, "participants": 3}, problem=mlp(weights=[1, 2, 3, 4, 5])),
    "fedavg-krum": case({**FEDAVG, "robust": {"kind": "krum", "bad": 1}}, adversary={"nodes": [1], "kind": "alie"}),
    "fedavg-bucketing": case(
        {**FEDAVG, "robust": {"kind": "bucketing", "then": {"kind": "median"}}, "compress": {"kind": "top_k", "k": 5}},
        adversary={"nodes": [1], "kind": "ipm", "records": {"kind": "flip_labels"}},
    ),
    "fedavg-multi_krum": case({**FEDAVG, "robust": {"kind": "multi_krum", "bad": 1}}, adversary={"nodes": [1]}),
    "fedavg-median": case({**FEDAVG, "robust": {"kind": "median"}}, adversary={"nodes": [1]}),
    "fedavg-nearest": case(
        {**FEDAVG, "robust": {"kind": "nearest_neighbours", "bad": 1, "then": {"kind": "median"}}},
        adversary={"nodes": [1]},
    ),
    "fedavg-deadline": case(FEDAVG, cluster={**CLUSTER, "deadline": 0.3}),
    "fedavg-offline": case(FEDAVG, cluster={**CLUSTER, "offline": 0.3}),
    "fedavg-stop": case(FEDAVG, stop={"gradients": 25}),
    "fedavg-own-tests": case(FEDAVG, problem=HELD, keep={"best": "loss"}),
    "fedavg-no-bias-l2": case(FEDAVG, problem=mlp(l2=0.01, penalise_bias=False)),
    "fedavg-no-decay": case(
        {**FEDAVG, "optimiser": {"kind": "adamw", "step": 0.01, "weight_decay": 0.1, "decay_biases": False}}
    ),
    "fedprox": case({**FEDAVG, "kind": "fedprox"}),
    "scaffold-1": case({**FEDAVG, "kind": "scaffold", "option": 1, "participants": 2}),
    "fednova": case({"kind": "fednova", "epochs": 1, "batch": B, "optimiser": SGD}),
    "feddyn": case({**FEDAVG, "kind": "feddyn", "alpha": 0.1, "participants": 3}),
    "local_only": case({**FEDAVG, "kind": "local_only"}, problem=HELD),
    "centralised": case({**FEDAVG, "kind": "centralised"}),
    "centralised-cluster": case({**FEDAVG, "kind": "centralised"}, problem=mlp(l2=0.01), cluster=CLUSTER),
    "centralised-norm": case({**FEDAVG, "kind": "centralised"}, problem=network(normed)),
    "diloco": case(DILOCO),
    "diloco-muon": case(
        {**DILOCO, "optimiser": {"kind": "muon", "step": 0.01, "weight_decay": 0.1, "decay_biases": False}}
    ),
    "diloco-streaming": case({**DILOCO, "fragments": 2, "delay": 1, "keep": 0.5}, cluster=CLUSTER),
    "diloco-top-k": case({**DILOCO, "compress": TOP}),
    "diloco-both-ways": case({**DILOCO, "fragments": 2, "compress": TOP, "compress_down": {"kind": "uniform"}}),
    "diloco-low": case({**DILOCO, "compress": {"kind": "low_precision"}}),
    "diloco-norm": case(DILOCO, problem=network(normed)),
    "fedavg-norm": case({**FEDAVG, "participants": 3}, problem=network(normed)),
    "fedavg-local-norm": case({**FEDAVG, "participants": 3}, problem=network(normed, local=["BatchNorm1d"])),
    "fedavg-local-head": case({**FEDAVG, "participants": 3}, problem=network(plain, local=["2"])),
    "step": case({**FEDAVG, "participants": 3}, problem=network(normed, **STEP)),
    "step-frozen": case(DSGD, RING, network(frozen, **STEP)),
    "step-attributes": case({**FEDAVG, "participants": 3}, problem=network(lambda: Counting(6, 3), **STEP)),
    "frozen": case(FEDAVG, problem=network(frozen)),
    "dataset": case(FEDAVG, problem=network(plain, "dataset")),
    "dropout": case(FEDAVG, problem=network(lambda: nn.Sequential(nn.Dropout(0.2), nn.Linear(6, 3)))),
    "lstm": case({**FEDAVG, "local_steps": 10, "optimiser": {**SGD, "step": 1.0}}, problem=network(Words, "tokens")),
    "gru": case(DSGD, RING, network(lambda: Words(nn.GRU), "tokens")),
    "lstm-eval": case(FEDAVG, problem=network(lambda: Words(dropout=0.1).eval(), "tokens")),
    "class-weights": case(FEDAVG, problem=network(plain, loss=nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 5.0])))),
    "lstm-dropout": case(FEDAVG, problem=network(lambda: Words(dropout=0.1), "tokens")),
    "unused": case(DILOCO, problem=network(lambda: with_unused(plain()))),
    "top-k": case({"kind": "cdproxsgt", "eta": 0.1, "compress": TOP, "compress_y": "natural"}, RING),
    "dp_fedavg": case({"kind": "dp_fedavg", "eta": 0.1, "clip_model": 1.0}, privacy=USER),
    "fedzo": case({"kind": "fedzo", "local_steps": 2, "optimiser": SGD}),
    "fedzo-l2": case({"kind": "fedzo", "local_steps": 2, "optimiser": SGD}, problem=mlp(l2=0.01)),
    "scaffold_zo": case({"kind": "scaffold_zo", "local_steps": 2, "optimiser": SGD}),
    "fd_sgd": case({"kind": "fd_sgd", "step": 0.1}),
    "fedbuff": case({"kind": "fedbuff", "buffer": 2, "local_steps": 2, "optimiser": SGD}, cluster=CLUSTER),
    "fedasync": case({"kind": "fedasync", "local_steps": 2, "optimiser": SGD}, cluster=CLUSTER),
    "ef21": case({"kind": "ef21", "eta": 0.1}),
    "diana": case({"kind": "diana", "eta": 0.1}),
    "dsgd-norm": case({**DSGD, "batch": B}, RING, network(normed)),
    "dsgd-local": case(DSGD, RING, network(plain, local=["2"])),
    "dsgd-faults": case(DSGD, RING, cluster={**CLUSTER, "loss": 0.3, "offline": 0.3}),
    "dsgd-churn": case(DSGD, RING, cluster={**CLUSTER, "churn": {"up": 0.3, "down": 0.3}}),
    "dsgd-measured": case(DSGD, RING, cluster={**CLUSTER, "compute": {"gradient_seconds": "measured"}}),
    "dsgd-matcha": case(DSGD, RING, mixing={"kind": "matcha"}),
    "dsgd-blocks": case(DSGD, RING, engine={"block": 2}),
    "dsgd-ipm": case(DSGD, RING, adversary={"nodes": [1], "kind": "ipm"}),
    "choco-norm": case({"kind": "choco_sgd", "eta": 0.1, "batch": B}, RING, network(normed, local=["3"])),
    "clipped_gossip": case({"kind": "clipped_gossip", "eta": 0.1, "radius": 0.1}, RING, adversary={"nodes": [1]}),
    "gossip_sgd": case({"kind": "gossip_sgd", "step": 0.1}, RING),
    "gossip_sgd-fedbn": case({"kind": "gossip_sgd", "step": 0.1}, RING, network(normed, local=["BatchNorm1d"])),
    "a2cid2": case({"kind": "a2cid2", "step": 0.1}, RING),
    **{
        e: case({"kind": "gradient_tracking", "eta": 0.1, "estimator": {"kind": e}}, RING)
        for e in ("saga", "svrg", "sarah")
    },
    **{
        term["kind"]: case(
            {"kind": "dproxsgt", "eta": 0.1},
            RING,
            mlp(composite=term),
            record={"metrics": ["loss", "consensus", "stationarity"], "step": 0.1},
        )
        for term in (
            {"kind": "l1", "weight": 0.01},
            {"kind": "mcp", "weight": 0.01, "g": 3},
            {"kind": "scad", "weight": 0.01},
            {"kind": "ball", "radius": 1.0},
            {"kind": "box", "low": -0.5, "high": 0.5},
        )
    },
}
