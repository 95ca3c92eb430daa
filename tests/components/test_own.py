"""Custom components in a file next to the scenario: they work, and errors explain what is wrong."""

import ast
import json
import re
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import networkx as nx
import numpy as np
import pytest
import torch
from support.cases import quadratic
from support.launching import cli

import fedsim
import fedsim.testing
from fedsim.algorithms.fedavg import FedAvg
from fedsim.algorithms.optimisers import SGD
from fedsim.cli.describe import describe, kinds_by_section
from fedsim.cli.listing import list_
from fedsim.errors import FedsimError, InputError, RunError
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.scenario.load import load_study
from fedsim.scenario.overrides import override

HUBER = """
import numpy as np
import torch
import fedsim

class Base(fedsim.Problem):
    kind = "absolute"
    def gradient(self, x, nodes, batch=None):
        return torch.stack([self.A[i].T @ torch.sign(self.A[i] @ r - self.b[i]) for i, r in zip(nodes, x)])
    def loss(self, x, nodes):
        return torch.stack([(self.A[i] @ r - self.b[i]).abs().sum() for i, r in zip(nodes, x.expand(len(nodes), -1))])

class Absolute(Base):
    @classmethod
    def from_records(cls, data, parts, scale=1.0):
        made = cls()
        made.A = [scale * torch.from_numpy(data.features[p]) for p in parts]
        made.b = [scale * torch.from_numpy(data.labels[p]) for p in parts]
        made.n, made.dim = len(parts), data.features.shape[1]
        made.records = np.zeros(made.n, np.int64)
        return made

class Forgetful(Absolute):
    @classmethod
    def from_records(cls, data, parts):
        made = super().from_records(data, parts)
        del made.records
        return made

class Needy(Absolute):
    @classmethod
    def from_records(cls, data, parts, scale):
        return super().from_records(data, parts, scale)

class Lossless(fedsim.Problem):
    def gradient(self, x, nodes, batch=None):
        return x

class Unmade(Base):
    pass

class Failing(Absolute):
    def gradient(self, x, nodes, batch=None):
        raise ZeroDivisionError("of the user's own")

class Startless(fedsim.SyncAlgorithm):
    async def round(self, s, k, f, rng):
        return s
"""

BREAKS = """
from dataclasses import dataclass
import numpy as np
import torch
import fedsim

class Breaks(fedsim.Problem):
    kind = "breaks"
    n, dim, records = 6, 3, np.zeros(6, np.int64)
    def gradient(self, x, nodes, batch=None):
        return x * (1 + 1e-15 * len(nodes))
    def loss(self, x, nodes):
        return (x.expand(len(nodes), -1) ** 2).sum(1) / 2

@dataclass
class State:
    x: fedsim.Rows

@dataclass(frozen=True)
class Wrong(fedsim.SyncAlgorithm):
    bad: bool = True
    async def start(self, x0, f, rng):
        return State(x0)
    async def round(self, s, k, f, rng):
        return State(await fedsim.Mix(s.x - 0.1 * f.gradient(s.x) + (1e-9 * len(s.x) if self.bad else 0.0)))

class Event(fedsim.EventAlgorithm):
    variables = ("x",)
    def start(self, x0, gradient, mean_gradient):
        return {"x": x0}
    def gradient(self, v, g, count):
        return {"x": v["x"] - 0.1 * g - 1e-9 * len(g)}
    def message(self, v):
        return v["x"]
    def gossip(self, v, own, other):
        return {"x": v["x"] - (own - other) / 2}

class Plain(Event):
    def start(self, x0):
        return {"x": x0}
"""

SCENARIO = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "own.py:Absolute", "data": {"kind": "csv", "file": "lab.csv", "label": "y"}},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.01, "batch": None},
    "schedule": {"horizon": 3},
}


@dataclass
class State:
    x: fedsim.Rows


class Averaging(fedsim.SyncAlgorithm):
    kind, paper, provenance = "averaging", "none", "reconstruction"

    async def start(self, x0, f, rng):
        return State(x0)


@pytest.fixture
def beside(tmp_path, monkeypatch):
    """Return a folder with a table and classes of the user's own, as the current one."""
    rng = np.random.default_rng(0)
    lines = [",".join(f"{v:.3f}" for v in row) for row in rng.normal(size=(22, 3))]
    (tmp_path / "lab.csv").write_text("\n".join(["a,b,y", *lines]))
    (tmp_path / "own.py").write_text(HUBER)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def problem(**changes):
    return SCENARIO | {"problem": SCENARIO["problem"] | changes}


def test_records_are_loaded_and_split_for_ones_own_problem(beside):
    """`from_records` gets the loaded table, every node's record numbers and the section's other keys."""
    result = fedsim.run(problem(scale=2.0), folder=beside / "out")
    assert result.status == "finished"
    assert fedsim.check(problem())[0]["problem"]["dim"] == 2


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        (
            {"scall": 2.0},
            r"problem.scall: unknown key \(did you mean 'scale'\?\); known: composite, L, mu, .* scale",
        ),
        ({"data": None}, "problem.data: got None. Write a section with keys"),
        ({"kind": "own.py:Needy"}, "problem.scale: this key is missing"),
        ({"kind": "own.py:Forgetful"}, "Forgetful does not set 'records'. A Problem needs n"),
        ({"kind": "own.py:Lossless"}, "own.py:Lossless does not define loss"),
        ({"kind": "own.py:Unmade"}, "needs a class method from_records"),
    ],
)
def test_a_mistake_in_ones_own_problem_is_named(beside, changes, words):
    """Missing methods and unknown keys of a custom class are reported before the run starts."""
    with pytest.raises(InputError, match=words):
        fedsim.run(problem(**changes), folder=beside / "out")


def test_constants_of_a_wrong_shape_are_refused():
    """L and mu have one number per node."""
    wrong = quadratic()
    wrong.L = np.ones(3)
    with pytest.raises(InputError, match=r"Quadratic.L has the shape \[3\]. Use \[12\]"):
        fedsim.testing.check(wrong)


def test_methods_that_an_algorithm_lacks_are_named(beside):
    """A custom algorithm without `start` is rejected with an error that names this method."""
    with pytest.raises(InputError, match=r"own\.py:Startless does not define start"):
        load_study(SCENARIO | {"algorithm": {"kind": "own.py:Startless"}})


def test_the_traceback_of_ones_own_mistake_begins_in_fedsim(beside):
    """An exception in the user's code leaves with its traceback, without the frames of the command line's library."""
    import yaml

    (beside / "s.yaml").write_text(yaml.safe_dump(problem(kind="own.py:Failing")))
    done = cli("run", "s.yaml", cwd=beside)
    assert done.returncode == 1
    assert "ZeroDivisionError: of the user's own" in done.stderr
    assert "own.py" in done.stderr
    assert "typer/" not in done.stderr


def test_a_state_without_a_row_per_node_is_refused_by_name(tmp_path):
    """If a round loses the axis of the nodes, the error and run.json name the field, its shape and the rows."""

    class Flat(Averaging):
        async def round(self, s, k, f, rng):
            return State((await fedsim.Mix(s.x)).mean(dim=0))

    given = {"topology": {"kind": "ring", "n": 6}, "problem": {"kind": "quadratic", "dim": 3}}
    words = r"State.x has shape \(3,\) after round 1. Return one row for each of the 6 nodes"
    with pytest.raises(RunError, match=words):
        fedsim.run(**given, algorithm=Flat(), schedule={"horizon": 2}, folder=tmp_path / "run")
    assert "State.x has shape" in fedsim.load(tmp_path / "run").facts["error"]


@dataclass
class Weights:
    """A state that calls the model w."""

    w: fedsim.Rows


@dataclass(frozen=True)
class Unnamed(fedsim.SyncAlgorithm):
    """Averages models of unknown nodes."""

    async def start(self, x0, f, rng):
        return Weights(x0)

    async def round(self, s, k, f, rng):
        return Weights(await fedsim.Mix(s.w))


@dataclass(frozen=True)
class UnnamedEvents(fedsim.EventAlgorithm):
    """The same by events."""

    variables: ClassVar[tuple[str, ...]] = ("w",)

    def start(self, x0):
        return {"w": x0}

    def flow(self, v, elapsed):
        return v

    def point(self, v):
        return v["w"]

    def gradient(self, v, g, count):
        return v

    def message(self, v):
        return v["w"]

    def gossip(self, v, own, other):
        return v


@pytest.mark.parametrize("own", [Unnamed(), UnnamedEvents()], ids=lambda own: type(own).__name__)
def test_a_state_without_the_model_is_refused_before_a_run(own, tmp_path):
    """`check`, `testing.check` and runs say that x is each node's model; a class may compute it instead."""
    words = r"state of Unnamed\w* has no field x\. x is the model of each node"
    given = {
        "topology": {"kind": "ring", "n": 6},
        "problem": {"kind": "quadratic", "dim": 3},
        "schedule": {"horizon": 1},
    }
    with pytest.raises(InputError, match=words):
        fedsim.check({**given, "algorithm": own})
    with pytest.raises(InputError, match=words):
        fedsim.testing.check(own)
    if isinstance(own, Unnamed):
        named = type("Named", (Unnamed,), {"local_model": lambda self, s, f: s.w})()
        assert fedsim.run(**given, algorithm=named, folder=tmp_path / "run").status == "finished"


@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        ("async def round(self, s, k, f, rng): return State(fedsim.Mix(s.x) - f.gradient(s.x))", "Write `await Mix"),
        ("async def round(self, s, k, f, rng): return State(fedsim.Mix(s.x))", r"x is Mix after round 1\. .* await"),
        ("async def round(self, s, k, f, rng): return State(s.x.numpy())", "x is ndarray after .* torch.from_numpy"),
        ("def round(self, s, k, f, rng): return s", "State returned by start or round. Define them by `async def`"),
    ],
)
def test_first_mistakes_with_requests_are_told_apart(mistake, words, tmp_path):
    """A forgotten `await` or `async`, or NumPy's arrays in a state, are named with what to write."""
    body: dict = {"fedsim": fedsim, "State": State}
    exec(mistake, body)
    own = type("Own", (Averaging,), {"round": body["round"]})()
    given = {"topology": {"kind": "ring", "n": 6}, "problem": {"kind": "quadratic", "dim": 3}}
    with pytest.raises(FedsimError, match=words):
        fedsim.run(**given, algorithm=own, schedule={"horizon": 2}, folder=tmp_path / "run")


def test_values_in_place_of_sections_are_refused_with_the_section():
    """Numbers and classes where keys are needed: the message says what to write."""
    given = {"problem": {"kind": "quadratic"}, "algorithm": {"kind": "extra", "batch": 5}, "schedule": 20}
    with pytest.raises(InputError) as refused:
        fedsim.run(given, topology="ring:8")
    for words in ("schedule: {horizon: 20}", "batch: {size: 5}"):
        assert words in str(refused.value)
    with pytest.raises(InputError, match=r"Averaging\w* does not define round(.*\n)+.*topology: \{kind: ring\}"):
        fedsim.run(given | {"schedule": {"horizon": 5}}, topology="ring:8", algorithm={"kind": Averaging})


def test_an_algorithm_made_in_python_takes_dictionaries_for_its_parts(tmp_path):
    """`optimiser={...}` is the optimiser that it describes, held to the same keys as in a scenario."""
    given = {
        "topology": {"kind": "server", "n": 3},
        "problem": {"kind": "quadratic", "dim": 2},
        "schedule": {"horizon": 2},
    }
    made = [FedAvg(optimiser=part) for part in ({"kind": "sgd", "step": 0.1}, SGD(step=0.1))]  # pyright: ignore
    digests = [fedsim.run(**given, algorithm=one, folder=tmp_path / str(i)).digest for i, one in enumerate(made)]
    assert digests[0] == digests[1]
    with pytest.raises(InputError, match=r"algorithm\.optimiser\.stp: unknown key \(did you mean 'step'"):
        fedsim.run(**given, algorithm=FedAvg(optimiser={"kind": "sgd", "stp": 0.1}))  # pyright: ignore


def test_run_json_says_what_kind_of_error_ones_own_code_raised(tmp_path):
    """The message of a KeyError is only a key, so `run.json` also names the exception."""

    class Asks(Averaging):
        async def round(self, s, k, f, rng):
            return {}["momentum"]

    given = {"topology": {"kind": "ring", "n": 6}, "problem": {"kind": "quadratic", "dim": 3}}
    with pytest.raises(KeyError):
        fedsim.run(**given, algorithm=Asks(), schedule={"horizon": 2}, folder=tmp_path / "run")
    assert fedsim.load(tmp_path / "run").facts["error"] == "KeyError: 'momentum'"


def test_metrics_of_held_out_records_say_what_they_need():
    """A problem without held-out records that is asked for `test_accuracy` says so, not only that it is unknown."""
    data = {"kind": "breast_cancer"}
    scenario = {
        "topology": {"kind": "ring", "n": 5},
        "problem": {"kind": "logistic", "l2": 0.1, "data": data},
        "algorithm": {"kind": "decentralized_sgd", "eta": 0.1},
        "schedule": {"horizon": 2},
        "record": {"metrics": ["test_accuracy"]},
    }
    with pytest.raises(InputError, match=r"Set problem\.data\.held_out or problem\.partition\.held_out"):
        fedsim.check(scenario)


def test_another_file_keeps_what_reads_it():
    """`problem.data.file=...` only changes the file, whereas `topology.file=...` replaces the topology."""
    content = {"topology": {"kind": "ring", "n": 4}, "problem": dict(SCENARIO["problem"])}
    override(content, "problem.data.file", "other.csv")
    override(content, "topology.file", "graph.txt")
    assert content["problem"]["data"] == {"kind": "csv", "file": "other.csv", "label": "y"}
    assert content["topology"] == {"file": "graph.txt"}


def test_a_name_in_place_of_a_section_is_told_the_section():
    """`mixing: metropolis` is answered by what to write instead."""
    with pytest.raises(InputError, match=r"such as mixing: \{kind: metropolis\}"):
        load_study(SCENARIO | {"mixing": "metropolis"})


@pytest.mark.slow
def test_every_kind_describes_itself():
    """`fedsim list SECTION KIND` works for every registered kind, and names the keys of a CSV table."""
    for section, kinds in kinds_by_section().items():
        for kind in kinds:
            assert kind == "..." or describe(section, kind)
    assert "  label: text or whole number; required\n      name of the column to predict" in describe("data", "csv")
    assert "\n  order: step_first | mix_first; default step_first\n" in describe("algorithm", "decentralized_sgd")
    assert "bandwidth is an assumption" in describe("cluster", "sites")
    assert {"krum", "alie"} <= {*kinds_by_section()["robust"], *kinds_by_section()["adversary"]}
    for section, kind, meant in (("data", "cvs", "csv"), ("adversary", "alei", "alie")):
        with pytest.raises(InputError, match=f"did you mean '{meant}'"):
            describe(section, kind)


@pytest.mark.slow
def test_a_shipped_scenario_is_described_by_its_file(capsys):
    """With --json, the description stands where the summary stands in the list of a section."""
    list_("scenario", "quickstart", as_json=True)
    text = (Path(__file__).parents[2] / "scenarios" / "quickstart.yaml").read_text()
    assert json.loads(capsys.readouterr().out) == {"scenario": {"quickstart": text.rstrip()}}


def test_what_is_sent_is_not_warned_of():
    """Buffers that torch.distributed sends may be read-only; nothing warns."""
    from fedsim.parallel.gloo import sendable

    frozen = np.zeros(3, np.uint8)
    frozen.setflags(write=False)
    assert torch.equal(sendable(frozen), torch.zeros(3, dtype=torch.uint8))


def test_public_functions_outlive_the_import_of_their_modules():
    """`fedsim.study.check` and `fedsim.study.run` stay functions after their modules have been imported."""
    import fedsim.study.check
    import fedsim.study.run

    assert callable(fedsim.check)
    assert callable(fedsim.run)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda own: {"problem": own.Breaks()}, ["Custom problem: gradient of node 0 is different"]),
        (lambda own: {"algorithm": own.Wrong()}, ["Custom algorithm: x of node"]),
        (lambda own: {"algorithm": own.Event()}, ["Custom algorithm: gradient: x of node 0 is different"]),
        (lambda own: {"algorithm": own.Plain()}, ["Custom algorithm: gradient: x of node 0 is different"]),
        (lambda own: {"algorithm": own.Wrong(bad=False)}, []),
        (lambda own: {}, []),
    ],
)
def test_a_class_that_breaks_bit_equality_runs_and_the_result_says_so(tmp_path, change, words):
    """`run.json` and `check` have a note if results depend on other rows, and none for correct classes."""
    from pathlib import Path

    from fedsim.components import registry

    (tmp_path / "own.py").write_text(BREAKS)
    own = sys.modules[registry.find("problem", "own.py:Breaks", Path(tmp_path)).__module__]
    given = {
        "topology": {"kind": "ring", "n": 6},
        "problem": {"kind": "quadratic", "dim": 3},
        "algorithm": {"kind": "decentralized_sgd", "eta": 0.1, "batch": None},
        "schedule": {"horizon": 2},
    }
    result = fedsim.run(**(given | change(own)), folder=tmp_path / "run")
    assert result.status == "finished"
    notes = [note for note in result.facts["notes"] if "may depend on engine.block" in note]
    assert len(notes) == len(words)
    assert all(word in note for word, note in zip(words, notes, strict=True))


@pytest.mark.slow
def test_gradients_that_take_long_are_not_looked_at_before_the_run(tmp_path):
    """A custom problem with gradients of 0.2 s computes two of them for its checks, and not a hundred."""
    asked = []

    class Dear(Quadratic):
        """Takes long, until the run begins."""

        def gradient(self, x, nodes, batch=None):
            asked.append(len(x))
            time.sleep(0.0 if len(asked) > 2 else 0.2)
            return super().gradient(x, nodes, batch)

    problem = Dear(np.tile(np.eye(3), (6, 1, 1)), np.ones((6, 3)))
    given = {"algorithm": {"kind": "decentralized_sgd", "eta": 0.1, "batch": None}, "schedule": {"horizon": 2}}
    fedsim.run(topology=nx.cycle_graph(6), problem=problem, **given, folder=tmp_path / "run")
    assert asked[:2] == [1, 1]
    assert len(asked) == 2 + 6 + 2  # the checks, the probe and the rounds


def test_shipped_baselines_use_what_the_guide_documents():
    """Custom methods can use the same names, requests and arguments as built-in ones."""
    methods = ["extra", "lead", "local_steps", "admm", "momentum", "directed", "clipped_gossip"]
    shared = ["gradient_method", "variance_reduction", "steps"]  # written as methods are, of the same things
    root = Path(fedsim.__file__).parents[1]
    page = (root / "docs/reference/custom-algorithms.md").read_text()
    for example in root.glob("docs/examples/*.py"):
        _, explanation, code = example.read_text().split('"""', 2)
        page += f"{explanation}```{code}```"
    documented = set(re.findall(r"\w+", " ".join(re.findall(r"```.*?```|`[^`]+`", page, re.DOTALL))))
    used = set()
    for name in methods + shared:
        for node in ast.walk(ast.parse((root / f"fedsim/algorithms/{name}.py").read_text())):
            if isinstance(node, ast.ImportFrom) and str(node.module).startswith("fedsim"):
                module = str(node.module).removeprefix("fedsim.")
                if module.removeprefix("algorithms.") not in shared:
                    is_public = module.split(".")[0] in ("api", "compression", "errors") or f"`{node.module}`" in page
                    assert is_public, f"{name} imports {module}"
                    used |= {alias.name for alias in node.names}
            elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
                used |= {node.attr} if node.value.id in ("f", "rng", "setting", "packet", "received") else set()
    assert {"gradient", "Mix", "require", "offsets"} <= used
    assert used <= documented, f"the guide does not say what these are: {sorted(used - documented)}"
