"""Models, losses and data sets that are built from traits, and their comparison with a plain torch loop.

A trait is an effect, the place of its state, and a gate that decides when it is active. Gates defeat trials. Every
fault that a user finds becomes a trait. For a large sample, also under `mpirun`, run:

    PYTHONPATH=tests python -m problems.networks.generated --count 1000 --folder runs/generated
"""

import argparse
import random
import shutil
import sys
import traceback
from collections import Counter, deque
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F

import fedsim

N, RARE, ROUNDS, STEPS, RATE = 110, 47, 3, 2, 0.1
PARTS = [range(0, 12), range(12, 42), range(42, 92), range(92, N)]
# With two ranks, these clients move to the other one.
COHORTS = [[0, 1], [1, 2, 3], [0, 2, 3]]

GATES = {
    "always": lambda m, x: True,
    "training": lambda m, x: m.training,
    "rare record": lambda m, x: (x[:, 0] > 6).any(),
    "large batch": lambda m, x: len(x) > 20,
    "trained": lambda m, x: m.first.bias.detach().abs().sum() > 0.03,
}
EFFECTS = {
    "none": lambda m, h: h,
    "relu": lambda m, h: h.relu(),
    "centred": lambda m, h: h - h.mean(0),
    "softmax over records": lambda m, h: h.softmax(0),
    "scaled by the batch": lambda m, h: h * 10 / h.size(0),
    "rolled": lambda m, h: h.roll(1, 0),
    "detached": lambda m, h: h.detach(),
    "closure": lambda m, h: m.closures["scale"](h),
    "dropout": lambda m, h: F.dropout(h, 0.3, m.training),
    "state": lambda m, h: remembered(m, h),
}


def attribute(make, read, write):
    return lambda m: setattr(m, "s", make()), read, write


@dataclass(slots=True)
class Slots:
    v: float = 0.0


def zero():
    return torch.zeros((), dtype=torch.float64)


# For each place of a state, functions that create, read and write it.
STATES = {
    "number": attribute(float, lambda m: m.s, lambda m, v: setattr(m, "s", float(v))),
    "tensor": attribute(zero, lambda m: m.s.clone(), lambda m, v: m.s.copy_(v)),
    "array": attribute(lambda: np.zeros(2), lambda m: float(m.s[0]), lambda m, v: m.s.fill(float(v))),
    "deque": attribute(lambda: deque([0.0], 2), lambda m: m.s[-1], lambda m, v: m.s.append(float(v))),
    "nested": attribute(lambda: {"a": [0.0]}, lambda m: sum(m.s["a"]) / 4, lambda m, v: m.s["a"].append(v)),
    "object": attribute(lambda: SimpleNamespace(v=0.0), lambda m: m.s.v, lambda m, v: setattr(m.s, "v", v)),
    "slots": attribute(Slots, lambda m: m.s.v, lambda m, v: setattr(m.s, "v", v)),
    "long list": attribute(lambda: [0.0] * 10_001, lambda m: m.s[5], lambda m, v: m.s.__setitem__(5, float(v))),
    "generator": attribute(
        lambda: np.random.default_rng(0), lambda m: m.s.random() if m.training else 0.0, lambda m, v: None
    ),
    "new list": (
        lambda m: None,
        lambda m: getattr(m, "s", [0.0])[-1],
        lambda m, v: vars(m).setdefault("s", []).append(v),
    ),
    "empty cache": (
        lambda m: m.register_buffer("s", None, persistent=False),
        lambda m: 0.0 if m.s is None else m.s,
        lambda m, v: setattr(m, "s", v),
    ),
    "buffer": (lambda m: m.register_buffer("s", zero()), lambda m: m.s.clone(), lambda m, v: m.s.copy_(v)),
    "frozen": attribute(
        lambda: nn.Parameter(zero(), requires_grad=False), lambda m: m.s.clone(), lambda m, v: m.s.data.copy_(v)
    ),
}
AVERAGED = "buffer", "frozen"
WEIGHTS = torch.tensor([1.0, 2.0, 9.0], dtype=torch.float64)


def remembered(m, h):
    _, read, write = STATES[m.case.state]
    before = read(m)
    if m.training:
        write(m, 0.5 * before + h.detach().mean() + 0.3)
        if m.case.state not in AVERAGED:
            m.has_state = True
    return h + before


class Penalised:
    """A loss that holds its model, deep inside."""

    def __init__(self, model):
        self.parts = {"layers": [model.last]}

    def __call__(self, outputs, y):
        return entropy(outputs, y) + 0.1 * self.parts["layers"][0].weight.square().sum()


def classes(y):
    """Return the numbers of the classes. It fails if fedsim has changed the shape of the labels."""
    return y[:, 0] if LABELS_NOW[0] == "column" else y.argmax(1) if LABELS_NOW[0] == "one-hot" else y[:]


def entropy(outputs, y, **options):
    return F.cross_entropy(outputs, classes(y), **options)


LABELS_NOW = ["row"]
LABELS = {"row": lambda y: y, "column": lambda y: y[:, None], "one-hot": lambda y: F.one_hot(y, 3).double()}
# For each loss, a function of the model that creates it. None stands for the model's own loss.
LOSSES = {
    "known": lambda m: nn.CrossEntropyLoss(),
    "weights": lambda m: nn.CrossEntropyLoss(WEIGHTS),
    "function": lambda m: entropy,
    "records": lambda m: lambda out, y: entropy(out, y, reduction="none") ** 2,
    "rare class": lambda m: lambda out, y: entropy(out, y) * (1 + (classes(y) == 2).any()),
    "worst half": lambda m: lambda out, y: entropy(out, y, reduction="none").topk(-(-len(y) // 2))[0].mean(),
    "activation": lambda m: lambda out, y: entropy(out, y) + m.activity,
    "object": Penalised,
    "own": lambda m: None,
}
WITH_CLASS_WEIGHTS = "weights", "rare class", "own"


class Case(NamedTuple):
    effect: str
    gate: str
    state: str
    loss: str
    labels: str
    data: str
    form: str
    method: str
    execution: str
    program: tuple = ()


class Gated(nn.Module):
    """A network whose effect is only active if its gate is open. The last input is the turn of a random Dataset."""

    def __init__(self, case):
        super().__init__()
        self.case, self.first, self.last = case, nn.Linear(3, 4), nn.Linear(4, 3)
        self.closures = {"scale": lambda h: h * (2 if self.training else 1)}
        self.has_state = False
        nn.init.zeros_(self.first.bias)
        STATES[case.state][0](self)

    def forward(self, x):
        h = self.first(x[:, :3]).tanh()
        if self.case.loss == "activation":
            self.activity, self.has_state = h.square().mean(), True
        outputs = self.last(EFFECTS[self.case.effect](self, h) if GATES[self.case.gate](self, x) else h)
        return outputs.gather(1, (torch.arange(3) - x[:, 3:].long()) % 3)


class WithLoss(Gated):
    def forward(self, x, labels=None):
        logits = super().forward(x)
        return {"logits": logits, "loss": None if labels is None else entropy(logits, labels, weight=WEIGHTS)}


# Operations of the proof on a tensor [records, 3, 3], with two axes. With the axis 0, most of them mix the records.
OPERATIONS = {
    "tanh": lambda m, h, a, b: h.tanh(),
    "linear": lambda m, h, a, b: m.inner(h),
    "norm": lambda m, h, a, b: m.norm(h),
    "centre": lambda m, h, a, b: h - h.mean(a, keepdim=True),
    "largest": lambda m, h, a, b: h / (2 + h.abs().amax((a, b) if a != b else a, keepdim=True)),
    "softmax": lambda m, h, a, b: F.softmax(h, dim=a - 3 * (b == 2)),
    "length": lambda m, h, a, b: h * 3 / (len(h) if a == 0 else h.shape[a]),
    "first": lambda m, h, a, b: h + (h[:1] if a == 0 else h[:, :1] if a == 1 else h[..., :1]),
    "swap": lambda m, h, a, b: torch.cat([h.chunk(2, a)[1], h.chunk(2, a)[0]], a),
    "view": lambda m, h, a, b: h.transpose(a, b).reshape(h.size(0), 3, 3),
    "product": lambda m, h, a, b: h + (h @ h.transpose(1, 2)).mean(a, keepdim=True) / 3,
}


class Straight(nn.Module):
    """A network without branches, from a random list of operations."""

    has_state = False

    def __init__(self, case):
        super().__init__()
        self.first, self.inner, self.norm, self.last = (
            nn.Linear(4, 9),
            nn.Linear(3, 3),
            nn.LayerNorm(3),
            nn.Linear(9, 3),
        )
        self.program = [(OPERATIONS[name], a, b) for name, a, b in case.program]

    def forward(self, x):
        h = self.first(x).view(-1, 3, 3)
        for operation, a, b in self.program:
            h = operation(self, h, a, b)
        return self.last(h.flatten(1))


def model_of(case):
    torch.manual_seed(0)
    return (Straight if case.program else WithLoss if case.loss == "own" else Gated)(case).double()


class Records(torch.utils.data.Dataset):
    def __init__(self, x, y):
        self.x, self.y = x, y

    def __len__(self):
        return len(self.y)

    def __getitem__(self, i):
        return self.x[i], self.y[i]


class WithTargets(Records):
    """Its attribute `targets` is right for most records."""

    def __init__(self, x, y):
        super().__init__(x, y)
        self.targets = y.clamp(max=1).tolist()


TURNS = []  # all turns that a random Dataset has sampled, with the first input of their record


class Turned(Records):
    """It renumbers the classes of a few records at random. The model undoes this if the label is of the same draw."""

    def __getitem__(self, i):
        if i % 10 != 7:
            return super().__getitem__(i)
        turn = [random.randrange, np.random.randint, lambda k: int(torch.randint(k, ()))][i % 3](3)
        TURNS.append((float(self.x[i, 0]), turn))
        y = self.y[i].roll(turn) if self.y.is_floating_point() else (self.y[i] + turn) % 3
        return torch.cat([self.x[i, :3], torch.tensor([turn])]), y


DATA = {
    "pair": lambda x, y: (x, y),
    "arrays": lambda x, y: (x.numpy(), y.numpy()),
    "list": lambda x, y: list(zip(x, y, strict=True)),
    "dataset": Records,
    "subset": lambda x, y: torch.utils.data.Subset(Records(x.flip(0), y.flip(0)), range(len(y) - 1, -1, -1)),
    "targets": WithTargets,
    "random": Turned,
}
FORMS = "short", "short", "step", "collate"
METHODS = "fedavg", "dsgd"
EXECUTIONS = "whole", "blocks", "resumed"


def case_of(seed):
    """Return the case with this number."""
    rng = random.Random(seed)
    traits = [*EFFECTS, *["state"] * 8], GATES, STATES, LOSSES, LABELS, DATA, FORMS, METHODS, EXECUTIONS
    case = Case(*(rng.choice(list(one)) for one in traits))
    if seed % 4 == 3:
        axes = [0, *[1, 2] * 3]
        program = [(rng.choice(list(OPERATIONS)), rng.choice(axes), rng.choice(axes)) for _ in range(rng.randint(1, 4))]
        data = rng.choice(["pair", "list", "dataset"])
        return case._replace(effect="none", loss="known", labels="row", data=data, form="short", program=tuple(program))
    if case.loss in ("known", "weights") and case.labels == "column":
        case = case._replace(labels="row")
    if case.data == "random" and case.loss in WITH_CLASS_WEIGHTS:
        case = case._replace(loss="function")
    return case


def records(case):
    x = torch.randn(N, 4, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    y = (x[:, 1] > 0).long()
    x[:, 3], x[RARE, 0], y[RARE] = 0, 7.0, 2
    return x, LABELS[case.labels](y)


def objective(case, model, x, y):
    """Return the loss and the scores, as the user's own loop computes them."""
    if case.loss == "own":
        result = model(x, y)
        return result["loss"], result["logits"]
    outputs = model(x)
    return LOSSES[case.loss](model)(outputs, y).mean(), outputs


def mean(models, weights):
    states = [model.state_dict() for model in models]
    return {name: sum(w * s[name] for w, s in zip(weights, states, strict=True)) / sum(weights) for name in states[0]}


def plain(case):
    """Return the final common model of a plain loop, in which every node has its own module."""
    x, y = records(case)
    models = [model_of(case) for _ in PARTS]

    def train(node):
        optimiser = torch.optim.SGD([p for p in models[node].parameters() if p.requires_grad], RATE)
        optimiser.zero_grad()
        objective(case, models[node], x[PARTS[node]], y[PARTS[node]])[0].backward()
        optimiser.step()

    for cohort in COHORTS:
        if case.method == "fedavg":
            for node in cohort * STEPS:
                train(node)
            states = [mean([models[i] for i in cohort], [len(PARTS[i]) for i in cohort])] * 4
        else:
            for node in range(4):
                train(node)
            states = [mean([models[i - 1], models[i], models[(i + 1) % 4]], [1] * 3) for i in range(4)]
        for model, state in zip(models, states, strict=True):
            model.load_state_dict(state)
    common = next((model for model in models if model.has_state), models[0])
    common.load_state_dict(mean(models, [1] * 4))
    return common.eval()


def cohort(k, n, rng):
    return COHORTS[k]


def network(case, model, **options):
    x, y = records(case)

    def step(model, batch):
        inputs, labels = (batch["x"], batch["y"]) if case.form == "collate" else batch
        loss, outputs = objective(case, model, inputs, labels)
        return {"loss": loss, "outputs": outputs, "labels": classes(labels)}

    def collate(batch):
        return dict(zip("xy", torch.utils.data.default_collate(batch), strict=True))

    if case.form == "short":
        options |= {"loss": LOSSES[case.loss](model)}
    else:
        options |= {"step": step, "task": "classes", "collate": collate if case.form == "collate" else None}
    form = DATA[case.data]
    return fedsim.Network(model, clients=[form(x[part], y[part]) for part in PARTS], test=form(x, y), **options)


def run(case, model, folder, **options):
    problem = network(case, model, **options)
    if case.method == "fedavg":
        optimiser = {"kind": "sgd", "step": RATE}
        algorithm = {"kind": "fedavg", "local_steps": STEPS, "optimiser": optimiser, "participants": cohort}
        objects = {"problem": problem, "algorithm": algorithm}
    else:
        algorithm = {"kind": "decentralized_sgd", "eta": RATE}
        objects = {"problem": problem}
    is_resumed = case.execution == "resumed"
    result = fedsim.run(
        topology={"kind": "server" if case.method == "fedavg" else "ring", "n": 4},
        problem=problem,
        algorithm=algorithm,
        schedule={"horizon": 1 if is_resumed else ROUNDS},
        record={"every": 1 if is_resumed else ROUNDS},
        engine={"block": 1} if case.execution == "blocks" else {},
        checkpoint={"every": 1} if is_resumed else None,
        folder=folder,
    )
    return fedsim.resume(folder, overrides={"schedule.horizon": ROUNDS}, **objects) if is_resumed else result


def compare(case, folder):
    """Assert that fedsim gives the numbers of the plain loop, and return how it has computed them."""
    LABELS_NOW[0] = case.labels
    TURNS.clear()
    model = model_of(case)
    try:
        result = run(case, model, folder / "run")
    except fedsim.FedsimError as error:
        # Only a tensor of the state_dict that starts to change late may stop a run.
        is_late = case.effect == "state" and case.state in AVERAGED and case.gate not in ("always", "training")
        if not is_late or "changed its buffer" not in str(error):
            raise
        return "stopped by a late write"
    finally:
        untouched = model_of(case)
        torch.testing.assert_close(model.state_dict(), untouched.state_dict(), rtol=0, atol=0)
        assert (vars(model).keys(), model.has_state) == (vars(untouched).keys(), False)
        assert all(p.grad is None for p in model.parameters())
    if case.data == "random":
        assert len(set(TURNS)) > len(dict(TURNS)), "the random records are frozen"
    if case.effect == "dropout":
        # A plain loop has other random numbers, but they must only depend on the seed of the run.
        model = model_of(case)
        torch.manual_seed(5)
        assert run(case._replace(execution="whole"), model, folder / "again").digest == result.digest
        return "repeated"
    x, y = records(case)
    right, returned, last = plain(case), result.model(), result.metrics.iloc[-1]
    torch.testing.assert_close(returned.state_dict(), right.state_dict(), rtol=0, atol=1e-9)
    loss, outputs = objective(case, right, x, y)
    torch.testing.assert_close(objective(case, returned, x, y)[1], outputs, rtol=0, atol=1e-9)
    assert abs(last["test_loss"] - loss.item()) < 1e-9
    if case.labels != "one-hot" or case.form != "short":
        assert abs(last["test_accuracy"] - (outputs.argmax(1) == classes(y)).double().mean()) < 1e-9
    if "plain loop" in result.facts["problem"]["rows"]:
        return "plain loop"
    # A trial could hide a wrong proof, so the records of a proved model must really be separate.
    torch.testing.assert_close(torch.cat([right(part) for part in x[:12].split([2, 3, 7])]), outputs[:12])
    forced = run(case._replace(execution="whole"), model_of(case), folder / "forced", shortcuts=False)
    torch.testing.assert_close(forced.model().state_dict(), right.state_dict(), rtol=0, atol=1e-9)
    return "shortcuts"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=1000)
    parser.add_argument("--first", type=int, default=0, help="number of the first case")
    parser.add_argument("--folder", type=Path, required=True, help="a new folder, which all ranks share")
    parser.add_argument("--ranks", action="store_true", help="under a launcher: keep the folders, and skip late writes")
    arguments = parser.parse_args()
    outcomes = Counter()
    for seed in range(arguments.first, arguments.first + arguments.count):
        case = case_of(seed)
        if arguments.ranks and case.effect == "state" and case.state in AVERAGED:
            # The error of one rank ends the whole job.
            case = case._replace(gate="always")
        try:
            outcomes[compare(case, arguments.folder / str(seed))] += 1
        except Exception:
            outcomes["different"] += 1
            print(f"case {seed}: {case}\n{traceback.format_exc(limit=-2)}", flush=True)
        if not arguments.ranks:
            shutil.rmtree(arguments.folder / str(seed), ignore_errors=True)
    print(dict(outcomes))
    sys.exit(bool(outcomes["different"]))


if __name__ == "__main__":
    main()
