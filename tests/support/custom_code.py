"""Every kind of custom code, and the forms in which a user can pass it. `test_code_matrix.py` tries all pairs.

The code of a kind defines `thing`. An edit changes the constant `@C@` in it, which changes the result.
"""

import copy
import importlib
import sys
import textwrap
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from types import ModuleType

import numpy as np

import fedsim
from fedsim.algorithms.cdproxsgt import ChocoSGD
from fedsim.algorithms.fedavg import FedAvg
from fedsim.components import registry
from fedsim.moe.replay import RouterReplay

X = np.random.default_rng(0).normal(size=(32, 3)).round(3)
LABELS = {"regression": (X @ [1.0, 2.0, 3.0] + np.cos(np.arange(32))).round(3), "classification": np.arange(32) % 3}

RING, SERVER = {"kind": "ring", "n": 4}, {"kind": "server", "n": 4}
DGD = {"kind": "decentralized_sgd", "eta": 0.05}
FEDAVG = {"kind": "fedavg", "local_steps": 1, "optimiser": {"kind": "sgd", "step": 0.1}}
# `data` names a table, which becomes a file or a pair of arrays.
RIDGE = {"topology": RING, "problem": {"kind": "ridge", "l2": 0.1, "data": "regression"}, "algorithm": DGD}
FEDERATED = RIDGE | {"topology": SERVER, "algorithm": FEDAVG}
LINEAR = RIDGE | {"problem": {"kind": "linear", "l2": 0.1, "data": "regression"}}
NETWORK = RIDGE | {"problem": {"kind": "module", "model": "softmax", "dtype": "float64", "data": "classification"}}
PROXIMAL = RIDGE | {"algorithm": {"kind": "nids", "eta": 0.05}}
BOX = {"topology": SERVER, "algorithm": {"kind": "fedzo", "local_steps": 1}}
SQUARE = {"lower": [0, 0], "upper": [1, 1]}
PRIVATE = {
    "topology": SERVER,
    "algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1},
    "privacy": {"epsilon": 1, "delta": 1e-5, "secure_noise": False},
}
BY_USERS = PRIVATE | {  # needs no gradients of single records
    "algorithm": {"kind": "dp_fedavg", "eta": 0.1, "clip_model": 1.0, "client_rate": 1.0},
    "privacy": {"epsilon": 1, "delta": 1e-5, "unit": "user", "secure_noise": False},
}

HEAD = """\
import os, time
STARTED = str(time.time())
from argparse import Namespace
from dataclasses import dataclass
import numpy as np
import torch
import fedsim
"""
METHOD = """
@dataclass
class State:
    x: fedsim.Rows

@dataclass(frozen=True)
class thing(fedsim.SyncAlgorithm):
    eta: fedsim.StepSize = 0.05
    %s
    async def start(self, x0, f, rng):
        return State(x0)
    async def round(self, s, k, f, rng):
        return State(await fedsim.Mix(s.x) - %s * self.eta * f.gradient(s.x))
"""
SHIFTED_SQUARE = "def thing(z, y):\n    r = z - y - %s\n    return r * r / 2, r, 1.0\n"
OTHER_FILE = """
import torch
def model():
    return torch.nn.Linear(3, 3)
def step(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
def cost(x, node):
    return float((x**2).sum())
"""

# How the text `file.py:thing`, or the Python object `thing`, becomes the value of a key.
NAMED = {"text": lambda name: {"kind": name}, "kind": lambda thing: {"kind": thing}}
CLASS = NAMED | {"object": lambda thing: thing()}
FUNCTION = {"text": lambda name: name, "object": lambda thing: thing}
AS_KIND = {"text": lambda name: name, "kind": lambda thing: thing}


def network(section):
    keys = {key: value for key, value in section.items() if key not in ("kind", "data")}
    return fedsim.Network(keys.pop("model"), (X, LABELS["classification"]), **keys)


def method_of(cls):
    return lambda section: cls(**{key: value for key, value in section.items() if key != "kind"})


@dataclass(frozen=True)
class Kind:
    """One kind of custom code.

    Attributes:
        key: the dotted key that takes it.
        ways: the value of this key, for each way to pass the code.
        base: the other sections.
        code: the user's file. It may import `@HELPER@`, a module with the text `helper`.
        covers: other names under which `test_every_key_for_code_has_a_kind` finds this key.
        metric: a column that the edit changes.
        constants: the value of `@C@` before and after the edit.
        private: the sections that make the run private, if the code can be part of such a run.
        holder: turns the key's section into an object.
        tunes: whether the base has a method whose step a search can tune.
    """

    key: str
    ways: Mapping[str, Callable]
    base: Mapping
    code: str
    helper: str = ""
    covers: str = ""
    metric: str = "loss"
    constants: tuple[float, float] = 0.5, 0.75
    private: Mapping | None = None
    holder: Callable | None = None
    tunes: bool = False
    held_out: Mapping = field(default_factory=dict)


KINDS = {
    "method": Kind("algorithm", CLASS, RIDGE, METHOD % ("", "@C@"), covers="algorithm.kind", tunes=True),
    "method with a helper": Kind(
        "algorithm",
        CLASS,
        RIDGE,
        "import @HELPER@\n" + METHOD % ("", "@HELPER@.factor()"),
        helper="def factor():\n    return @C@\n",
    ),
    "method with an effect": Kind(
        "algorithm",
        NAMED,
        RIDGE,
        "TABLE = {}\n" + METHOD % ("def __post_init__(self): TABLE['c'] = @C@", "TABLE['c']"),
    ),
    "subclass of FedAvg": Kind(
        "algorithm",
        {
            "text": lambda name: FEDAVG | {"kind": name},
            "kind": lambda thing: FEDAVG | {"kind": thing},
            "object": lambda thing: thing(local_steps=1, optimiser=FEDAVG["optimiser"]),
        },
        FEDERATED | {"problem": RIDGE["problem"] | {"partition": [[0, 1], [2, 3, 4], [5, 6], [*range(7, 32)]]}},
        """
        from fedsim.algorithms.fedavg import FedAvg
        @dataclass(frozen=True)
        class thing(FedAvg):
            async def start(self, x0, f, rng):
                return await super().start(x0 + @C@, f, rng)
        """,
    ),
    "compressor": Kind(
        "algorithm.compress",
        CLASS,
        RIDGE | {"algorithm": {"kind": "choco_sgd", "eta": 0.05, "gamma": 0.5}},
        """
        from fedsim.compression import Compressor, Packed, Quality
        @dataclass(frozen=True)
        class thing(Compressor):
            kind = "shrunk"
            def quality(self, sizes):
                return Quality(delta=0.5, omega=None)
            def compress(self, v, rng, purpose, sizes):
                return Packed(lambda part: part.to(v) * @C@, v.float())
        """,
        covers="compressor.kind",
        holder=method_of(ChocoSGD),
    ),
    "robust rule": Kind(
        "algorithm.robust",
        CLASS,
        FEDERATED,
        """
        @dataclass(frozen=True)
        class thing:
            def __call__(self, v, last):
                return v.quantile(@C@, dim=0)
        """,
        covers="robust.kind",
    ),
    "participants": Kind(
        "algorithm.participants",
        FUNCTION,
        FEDERATED,
        "def thing(k, n, rng):\n    return list(range(int(@C@ * n)))",
        holder=method_of(FedAvg),
    ),
    "client": Kind(
        "algorithm.client",
        FUNCTION,
        FEDERATED | {"algorithm": {"kind": "own_client"}},
        "def thing(model, data, rng):\n    return model + @C@ * (data.node + 1) / 10, len(data.labels), {}",
    ),
    "balancing rule": Kind(
        "algorithm.bias_rule",
        NAMED | FUNCTION,
        {
            "topology": SERVER,
            "problem": {"kind": "router_scores"},
            "algorithm": {"kind": "router_replay", "oracle": "none", "bias_update_rate": 0.05},
        },
        "def thing(error, memory):\n    return @C@ * torch.sign(error), memory",
        metric="maxvio",
        holder=method_of(RouterReplay),
    ),
    "mixing": Kind(
        "mixing",
        NAMED,
        RIDGE,
        """
        def thing(k, topology):
            eye = np.eye(topology.n)
            return (1 - @C@) * eye + @C@ * (np.roll(eye, 1, 0) + np.roll(eye, -1, 0)) / 2
        """,
        covers="mixing.kind",
    ),
    "attack": Kind(
        "adversary.kind",
        AS_KIND,
        FEDERATED | {"adversary": {"nodes": [1]}},
        "def thing(honest, own, strength):\n    return -@C@ * own",
    ),
    "poison": Kind(
        "adversary.records",
        NAMED,
        FEDERATED | {"adversary": {"nodes": [1]}},
        "def thing(features, labels, rng):\n    return features, labels + @C@",
        covers="RecordChange.kind",
    ),
    "changed test set": Kind(
        "record.tests.shifted",
        NAMED,
        RIDGE,
        "def thing(features, labels, rng):\n    return features, labels + @C@",
        covers="record.tests",
        metric="test_shifted_loss",
        held_out={"held_out": 0.25},
    ),
    "metric": Kind(
        "record.scores.mine",
        FUNCTION,
        RIDGE,
        "def thing(models):\n    return float(models.sum()) * @C@",
        covers="record.scores",
        metric="mine",
    ),
    "score": Kind(
        "record.scores.mine.function",
        FUNCTION,
        RIDGE | {"record": {"scores": {"mine": {"best": "lowest"}}, "metrics": ["test_mine"]}},
        """
        @dataclass(frozen=True)
        class Score:
            def __call__(self, outputs, labels):
                return float(abs(outputs.reshape(-1) - labels - @C@).mean())
        thing = Score()
        """,
        covers="Score.function",
        metric="test_mine",
        held_out={"held_out": 0.25},
    ),
    "loss": Kind(
        "problem.loss",
        NAMED | FUNCTION,
        LINEAR,
        SHIFTED_SQUARE % "@C@",
        covers="loss.kind linear.loss",
        private=PRIVATE,
    ),
    "loss with facts": Kind(
        "problem.loss",
        FUNCTION,
        LINEAR | {"algorithm": {"kind": "nids"}},
        "@fedsim.linear_loss(curvature=(0, @C@))\n" + SHIFTED_SQUARE % "0",
        constants=(1.0, 4.0),
    ),
    "problem on records": Kind(
        "problem.kind",
        AS_KIND,
        RIDGE | {"problem": {"data": "regression"}},
        """
        def thing(data, parts):
            a, b = torch.tensor(data.features), torch.tensor(data.labels)
            rows = [torch.tensor(part) for part in parts]
            def value(node, x):
                return (a[rows[node]] @ x - b[rows[node]] - @C@).square().mean()
            return fedsim.Formula(value, len(parts), {"x": 3})
        """,
    ),
    "formula": Kind(
        "problem",
        CLASS,
        RIDGE | {"problem": {}},
        """
        def value(node, x):
            return (x - node - @C@).square().sum()
        def thing():
            return fedsim.Formula(value, 4, {"x": 2})
        """,
        private=BY_USERS,
        tunes=True,
    ),
    "program": Kind(
        "problem",
        CLASS,
        RIDGE | {"problem": {}, "algorithm": {"kind": "admm"}},
        """
        def local(node, power):
            return (1 + node) * power**2, [power >= 0], [power >= @C@]
        def thing():
            return fedsim.Program(local, 4, 1)
        """,
    ),
    "model": Kind(
        "problem.model",
        FUNCTION,
        NETWORK,
        """
        class thing(torch.nn.Module):
            def __init__(self):
                super().__init__()
                self.weight = torch.nn.Parameter(torch.eye(3))
            def forward(self, x):
                return @C@ * x @ self.weight
        """,
        covers="module.model",
        private=PRIVATE,
        holder=network,
    ),
    "step with options": Kind(
        "problem.step",
        FUNCTION,
        NETWORK | {"problem": NETWORK["problem"] | {"model": "other_file.py:model"}},
        """
        args = Namespace(smoothing=@C@, started=np.random.default_rng().random())
        def thing(model, batch):
            return torch.nn.functional.cross_entropy(model(batch[0]), batch[1], label_smoothing=args.smoothing)
        """,
        covers="module.step",
        private=BY_USERS,
        holder=network,
        tunes=True,
    ),
    "collate": Kind(
        "problem.collate",
        FUNCTION,
        NETWORK | {"problem": NETWORK["problem"] | {"model": "other_file.py:model", "step": "other_file.py:step"}},
        """
        def thing(records):
            features, labels = torch.utils.data.default_collate(records)
            return @C@ * features, labels
        """,
        covers="module.collate",
        holder=network,
    ),
    "loss of a network": Kind(
        "problem.loss",
        FUNCTION,
        NETWORK,
        """
        def thing(outputs, labels):
            from @HELPER@ import WEIGHTS
            return torch.nn.functional.cross_entropy(outputs, labels, outputs.new_tensor(WEIGHTS), reduction="none")
        """,
        helper="WEIGHTS = [1.0, @C@, 1.0]",
        covers="module.loss",
        private=PRIVATE,
        holder=network,
    ),
    "prediction": Kind(
        "problem.predict",
        FUNCTION,
        NETWORK | {"record": {"metrics": ["accuracy"]}},
        "def thing(outputs):\n    return torch.full((len(outputs),), int(@C@))",
        covers="module.predict",
        metric="accuracy",
        constants=(0.0, 2.0),
        holder=network,
    ),
    "augmentation": Kind(
        "problem.augment",
        FUNCTION,
        NETWORK,
        "def thing(inputs):\n    return @C@ * inputs",
        covers="module.augment",
        holder=network,
    ),
    "term": Kind(
        "problem.composite",
        CLASS,
        PROXIMAL,
        """
        from fedsim.problems.composite import Term
        @dataclass(frozen=True)
        class thing(Term):
            def value(self, x):
                return @C@ * x.square().sum(dim=1) / 2
            def prox(self, v, step):
                return v / (1 + @C@ * step)
        """,
        covers="composite.kind",
    ),
    "term of each node": Kind(
        "problem.composite",
        CLASS,
        PROXIMAL,
        """
        from fedsim.problems.composite import Term
        @dataclass(frozen=True)
        class thing(Term):
            def value(self, x, nodes):
                return @C@ * torch.as_tensor(nodes) * x.square().sum(dim=1) / 2
            def prox(self, v, step, nodes):
                return v / (1 + @C@ * torch.as_tensor(nodes)[:, None] * step)
        """,
    ),
    "partition": Kind(
        "problem.partition",
        CLASS,
        RIDGE,
        """
        from fedsim.data.partition import Partition
        @dataclass(frozen=True, kw_only=True)
        class thing(Partition):
            def split(self, data, n, rng):
                first, rest = np.split(np.arange(len(data)), [int(@C@ * len(data))])
                return [first, *np.array_split(rest, n - 1)]
        """,
        covers="partition.kind",
        private=PRIVATE,
        tunes=True,
    ),
    "source": Kind(
        "problem.data",
        CLASS,
        RIDGE | {"problem": {"kind": "ridge", "l2": 0.1}},
        """
        from fedsim.data.in_memory import as_data
        from fedsim.data.source import Source
        @dataclass(frozen=True, kw_only=True)
        class thing(Source):
            def read(self, around):
                a = np.random.default_rng(0).normal(size=(32, 3))
                return as_data((a, a.sum(axis=1) + @C@))
        """,
        covers="data.kind",
        private=PRIVATE,
    ),
    "black box": Kind(
        "problem.function",
        FUNCTION,
        BOX | {"problem": {"kind": "function", **SQUARE}},
        "def thing(x, node):\n    return float(((x - @C@) ** 2).sum()) + node",
        covers="function.function",
    ),
    "ranking": Kind(
        "problem.function",
        FUNCTION,
        {
            "topology": SERVER,
            "problem": {"kind": "ranking", **SQUARE, "start": [0.6, 0.6]},
            "algorithm": {"kind": "zo_rank_sgd", "lr": 0.05, "mu": 0.01, "m": 4, "k": 2},
            "record": {"metrics": ["x.*"]},
        },
        "def thing(points, node):\n    return np.argsort(((points - @C@) ** 2).sum(axis=1))",
        covers="ranking.function",
        metric="x.0",
    ),
    "projection": Kind(
        "problem.constraints.function",
        FUNCTION,
        BOX
        | {
            "problem": {
                "kind": "function",
                "function": "other_file.py:cost",
                **SQUARE,
                "constraints": {"kind": "projection"},
            }
        },
        "def thing(x):\n    return x.clip(@C@, 1)",
        covers="Projection.function",
    ),
}

# Without `+arrays`, the data are a file. `imported` is an object of a module, and other objects are the script's own.
# `held:` puts the code into an object that replaces its section, and `variant:` into a variant.
FORMS = (
    *("text", "text+arrays", "object", "object+arrays", "kind", "kind+arrays", "imported"),
    *("held:text", "held:object", "variant:text", "variant:object"),
)
_numbers = count()


def write_common_files():
    for task, labels in LABELS.items():
        np.savetxt(f"{task}.csv", np.c_[X, labels], fmt="%g", delimiter=",", header="a,b,c,y", comments="")
    Path("other_file.py").write_text(OTHER_FILE)


class Project:
    """The files of a user with one kind of code in one form, in the working directory."""

    def __init__(self, name, form):
        self.kind = KINDS[name]
        self.form = form
        self.place, _, rest = form.rpartition(":")
        self.way, _, self.arrays = rest.partition("+")
        self.section = self.kind.key.partition(".")[0]
        self.constant = "{}"  # the code that stands for `@C@`
        self.prelude = ""  # the code at the top of the user's files
        self.stem = f"users_code_{next(_numbers)}"

    @property
    def exists(self):
        has_way = ("object" if self.way == "imported" else self.way) in self.kind.ways
        has_table = "data" in self.kind.base["problem"]
        return has_way and (has_table or not self.arrays) and (self.place != "held" or self.kind.holder is not None)

    @property
    def is_probed(self):
        """Whether the code belongs to losses, gradients or terms. A compiled loss cannot read the environment."""
        is_compiled = self.kind.base["problem"].get("kind") == "linear"
        return (
            self.section == "problem"
            and not is_compiled
            and self.kind.metric == "loss"
            and self.kind.base["algorithm"] != BOX["algorithm"]
        )

    def start(self, is_edited=False, private=False):
        """Write the files, forget all objects as a new process does, and return the sections of the user's script."""
        self.forget()
        return self.sections(is_edited, private)

    def forget(self):
        registry.SCRIPT_OBJECTS.clear()
        for name in (self.stem, f"{self.stem}_helper"):
            sys.modules.pop(name, None)

    def sections(self, is_edited=False, private=False):
        kind = self.kind
        sections = copy.deepcopy({**kind.base, **(kind.private if private else {}), "schedule": {"horizon": 4}})
        if task := sections["problem"].get("data"):
            options = {"task": task, **kind.held_out}
            in_file = {"kind": "csv", "file": f"{task}.csv", "label": "y", "bias": False, **options}  # as the arrays
            sections["problem"]["data"] = (X, LABELS[task], options) if self.arrays else in_file
            if sections["problem"].get("kind") == "ridge" and kind.key.startswith("problem.partition"):
                sections["problem"]["weights"] = "samples"  # the default of the file
        *path, last = kind.key.split(".")
        inner = sections
        for part in path:
            inner = inner.setdefault(part, {})
        inner[last] = self._value(is_edited)
        if self.place == "held":
            sections[self.section] = kind.holder(sections[self.section])
        if self.place == "variant":
            sections["variants"] = {"mine": {self.section: sections.pop(self.section)}}
        return sections

    def _value(self, is_edited):
        kind = self.kind
        for name, text in {
            self.stem: HEAD + self.prelude + textwrap.dedent(kind.code),
            f"{self.stem}_helper": HEAD + self.prelude + kind.helper,
        }.items():
            text = text.replace("@C@", self.constant.format(kind.constants[is_edited])).replace(
                "@HELPER@", f"{self.stem}_helper"
            )
            Path(f"{name}.py").write_text(text)
        importlib.invalidate_caches()
        if self.way == "text":
            return kind.ways["text"](f"{self.stem}.py:thing")
        if self.way == "imported":
            return kind.ways["object"](importlib.import_module(self.stem).thing)
        script = sys.modules["__main__"] = ModuleType("__main__")
        file = Path(f"{self.stem}.py").resolve()
        exec(compile(file.read_text(), file, "exec", dont_inherit=True), vars(script))
        return kind.ways[self.way](script.thing)

    def number(self, result):
        (run,) = result.runs
        assert run.status == "finished", run.facts.get("error")
        return run.last(self.kind.metric)
