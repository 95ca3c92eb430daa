"""Black boxes: synthetic ones, attacks, metrics, users' own code; queries counted, logged, ended exactly."""

import json
import sys
import time
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from support.launching import cli, launch, needs_mpi
from support.runs import interrupted_run

import fedsim
from fedsim import testing
from fedsim.columns import Counts
from fedsim.engine.bounds import Spent
from fedsim.engine.feature_calls import FeatureCalls
from fedsim.engine.features.queries import FunctionValues
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.streams import Streams
from fedsim.errors import InputError, RunError, Unsupported
from fedsim.problems.black_boxes import image_attack, tanh_network
from fedsim.problems.black_boxes.base import BlackBox
from fedsim.problems.black_boxes.functions import STANDARD
from fedsim.problems.black_boxes.metric_objective import score
from fedsim.problems.build import build
from fedsim.results.folder import write_facts

DIGITS = {"data": {"kind": "digits"}, "partition": {"kind": "shards", "shards": 7, "seed": 0}}


def problem(n=5, base=None, **section):
    """Return a problem by its section."""
    return build(section, n, 3, base or Path())


def oracle(p, budget=None, nodes=None):
    """Return an oracle of all nodes, and what it counts."""
    counts = Counts()
    f = BlockOracle(p, np.arange(p.n) if nodes is None else nodes, Streams(0), counts)
    f.hooks = FeatureCalls()
    f.hooks.query = (FunctionValues(budget).query,)
    return f, counts


@pytest.mark.parametrize("C", [0.5, 5.0, 50.0])
def test_the_mean_of_the_quadratics_does_not_depend_on_heterogeneity(C):
    """mean_i f_i = (1/(10 d)) [sum_j (u_j^2 + u_j) + 1]; the start is that of the authors' draws; F* at 0.475."""
    p = problem(kind="synthetic_quadratic", heterogeneity=C, seed=1234)
    x = torch.rand(4, 300, generator=torch.Generator().manual_seed(0)).double()
    mean = p.values(x.expand(5, -1, -1), np.arange(5)).mean(dim=0)
    u = 20 * x - 10
    assert torch.allclose(mean, ((u * u + u).sum(1) + 1) / 3000, rtol=1e-12, atol=1e-12)
    start = float(p.loss(p.start(np.arange(5)), np.arange(5)).mean())
    assert start == pytest.approx(3.34177, abs=5e-6)
    best = float(p.loss(p.optimum()[None], np.arange(5)).mean())
    assert best == pytest.approx(-0.025 + 0.1 / 300, abs=1e-12)


@pytest.mark.parametrize(("name", "at_two"), [("ackley", 6.593599), ("levy", 0.625), ("rastrigin", 4.0)])
def test_standard_functions_in_one_dimension(name, at_two):
    """A line is enough for all that join no coordinates: their values at 2, worked out by hand."""
    assert float(STANDARD[name].function(torch.full((1, 1), 2.0).double())) == pytest.approx(at_two, abs=1e-6)
    p = problem(kind="test_function", function=name, dim=1)
    assert (p.loss(p.start(np.arange(5)), np.arange(5)) > 0).all()


@pytest.mark.parametrize("name", STANDARD)
def test_standard_functions_are_least_where_they_say(name):
    """Each is 0 at its minimiser, shifted and rotated: f_i is 0 at its own; values have the same bits in any block."""
    function = STANDARD[name]
    assert function.function(torch.full((1, 6), function.minimiser).double()).abs() < 1e-12
    p = problem(kind="test_function", function=name, dim=6, shift=0.1)
    low, high = function.box
    own = (function.minimiser + p._shifts - low) / (high - low)
    assert p.loss(own, np.arange(5)).abs().max() < 1e-9
    x = torch.rand(5, 6, generator=torch.Generator().manual_seed(1)).double()
    assert (p.loss(x, np.arange(5)) > 0).all()
    whole = p.values(x[:, None], np.arange(5))
    assert torch.equal(whole[2:4], p.values(x[2:4, None], np.arange(2, 4)))


def test_any_dimension_needs_no_square_matrix():
    """A rotated function in dimension 20,000 is made and evaluated."""
    p = problem(2, kind="test_function", function="levy", dim=20_000)
    assert p.loss(p.start(np.arange(2)), np.arange(2)).isfinite().all()


@pytest.mark.parametrize("metric", ["precision", "recall", "f1", "jaccard"])
def test_metrics_are_those_of_scikit_learn(metric):
    """The macro mean over the classes that occur, 0 for 0/0."""
    import sklearn.metrics

    rng = np.random.default_rng(0)
    reference = getattr(sklearn.metrics, f"{metric}_score")
    for _ in range(20):
        labels, predicted = rng.integers(0, rng.integers(2, 6), 30), rng.integers(0, 5, 30)
        expected = reference(labels, predicted, average="macro", zero_division=0)
        assert score(metric, labels, predicted, 7) == pytest.approx(expected, abs=1e-12)


def test_metric_optimisation_starts_from_the_trained_model():
    """x = 0.5 is the model trained on the other half; clients' values are 1 - metric; a change changes them."""
    p = problem(kind="metric_optimisation", data={"kind": "wine", "normalise": "columns"}, metric="f1")
    x = torch.full((1, p.dim), 0.5).double()
    assert p.metrics()["f1"](x) > 0.9
    other = torch.rand(1, p.dim, generator=torch.Generator().manual_seed(0)).double()
    assert p.loss(other, np.arange(5)).mean() != p.loss(x, np.arange(5)).mean()
    assert sum(p.facts()["records"]) == pytest.approx(89, abs=5)


@pytest.fixture(scope="module")
def attack():
    return problem(4, kind="attack", image=2, **DIGITS)


@pytest.mark.slow
def test_an_attack_starts_at_an_image_that_is_classified_rightly(attack):
    """The mean margin is positive at the image; clients know different classes; another image is another record."""
    x = torch.full((1, 64), 0.5).double()
    assert attack.loss(x, np.arange(4)).mean() > 0
    assert attack.metrics()["success"](x) == 0.0
    assert len({tuple(c) for c in attack.facts()["classes"]}) > 1
    with pytest.raises(InputError, match="Use images with classes"):
        problem(kind="attack", data={"kind": "diabetes"})


@pytest.mark.slow
def test_no_classifier_is_trained_twice(monkeypatch):
    """Further images reuse the classifiers, also after other attacks. Other seeds, widths and records do not."""
    training = Mock(wraps=tanh_network.trained)
    monkeypatch.setattr(tanh_network, "trained", training)
    monkeypatch.setattr(image_attack, "_classifiers", {})

    def n_trained(n=1, **keys):
        training.reset_mock()
        problem(n, **{"kind": "attack", "hidden": [3], "data": {"kind": "iris"}, **keys})
        return training.call_count

    assert [n_trained(), n_trained(seed=1), n_trained(hidden=[2]), n_trained(2), n_trained(image=4)] == [1, 1, 1, 2, 0]
    monkeypatch.setattr(image_attack, "KEPT_BYTES", 0)
    assert [n_trained(2), n_trained(2), n_trained()] == [0, 0, 1]


@pytest.mark.long
def test_an_attack_succeeds_within_a_budget(attack, tmp_path):
    """FZooS misleads the mean of the classifiers; the run says at which query."""
    run = fedsim.run(
        topology={"kind": "server", "n": 4},
        problem=attack,
        start={"kind": "problem"},
        algorithm={"kind": "fzoos", "features": 500, "local_steps": 5, "server_active": 20},
        schedule={"horizon": 12},
        record={"metrics": ["loss", "success"]},
        folder=tmp_path / "a",
    )
    assert run.metrics.success.iloc[0] == 0
    assert run.metrics.success.iloc[-1] == 1


@pytest.mark.slow
def test_black_boxes_keep_the_laws(attack, tmp_path):
    """No value depends on the block; there are no gradients."""
    (tmp_path / "mine.py").write_text("def f(x, node):\n    return float(((x - node) ** 2).sum())\n")
    boxes = [
        attack,
        problem(kind="metric_optimisation", data={"kind": "wine", "normalise": "columns"}),
        problem(kind="test_function", function="ackley", dim=5),
        problem(3, tmp_path, kind="function", function="mine.py:f", dim=2),
    ]
    for p in boxes:
        if not p.has_gradient:
            assert "loss" in str(testing.check(p))
            with pytest.raises(Unsupported, match="is a black box without gradients"):
                p.gradient(torch.zeros(p.n, p.dim).double(), np.arange(p.n))


def test_a_custom_black_box_can_have_gradients():
    """With `has_gradient`, fedsim differentiates the function of a custom class."""

    class Smooth(BlackBox):
        kind, has_gradient = "smooth", True

        def evaluate(self, points, node):
            return ((points - 0.25 * node) ** 2).sum(dim=1)

    x = torch.full((2, 3), 0.5).double()
    assert Smooth(2, 3, 0.0).gradient(x, np.arange(2)).tolist() == [[1.0] * 3, [0.5] * 3]


@pytest.mark.slow
def test_a_users_function_is_mapped_from_its_box(tmp_path, monkeypatch):
    """The function sees its own units; worker processes give the same values; start is given in the user's units."""
    (tmp_path / "mine.py").write_text("def f(x, node):\n    return float(100 * node + x[0] + 10 * x[1])\n")
    section = {"function": "mine.py:f", "dim": 2, "lower": [-1, 0], "upper": [1, 5], "start": [0.0, 1.0]}
    p = problem(3, tmp_path, kind="function", **section)
    x = torch.tensor([[[0.0, 0.0], [1.0, 1.0], [2.0, -3.0]]]).double()
    assert p.values(x, np.array([2])).tolist() == [[199.0, 251.0, 201.0]]
    assert p.start(np.arange(3))[1].tolist() == [0.5, 0.2]
    (tmp_path / "script.py").write_text("raise SystemExit('run once more')")  # as a script without a guard would be
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(tmp_path / "script.py"), raising=False)
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", None)
    many = problem(3, tmp_path, kind="function", workers=2, **section)
    assert torch.equal(many.values(x.expand(3, -1, -1), np.arange(3)), p.values(x.expand(3, -1, -1), np.arange(3)))


@pytest.mark.slow
def test_points_come_back_in_the_users_units(tmp_path):
    """Last and best model, the exported one and the log of queries are points that the function can be asked for."""
    (tmp_path / "far.py").write_text(
        "import numpy as np\n\n"
        "def f(x, node):\n    return float(((x - [700, 3 + node]) ** 2 / [1e4, 1]).sum())\n\n"
        "def whole(x):\n    return np.array([x[0], round(x[1])])\n"
    )
    section = {"kind": "function", "function": "far.py:f", "dim": 2, "lower": [0, -5], "upper": [1000, 20]}
    scenario = {
        "topology": {"kind": "server", "n": 2},
        "problem": {**section, "constraints": {"kind": "projection", "function": "far.py:whole"}},
        "algorithm": {"kind": "fedzo", "estimator": {"kind": "gaussian", "directions": 4}},
        "schedule": {"horizon": 4},
        "record": {"metrics": ["loss", "x.*"]},
        "keep": {"best": "loss"},
    }
    (tmp_path / "s.yaml").write_text(json.dumps(scenario))
    run = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "run")
    f, best = problem(2, tmp_path, **section)._evaluate, run.metrics.loss.idxmin()
    for which, row in (("mean", run.metrics.iloc[-1]), ("best", run.metrics.iloc[best])):
        assert run.model(which).tolist() == [row["x.0"], row["x.1"]]
        assert np.mean([f(run.model(which), node, 0) for node in range(2)]) == row.loss
    assert cli("export", "run", "best.pt", "--best", cwd=tmp_path).returncode == 0
    assert torch.load(tmp_path / "best.pt")["x"].tolist() == run.model("best").tolist()
    log = run.queries
    assert [f(np.array(x), node, 0) for x, node in zip(log.x, log.node, strict=True)] == log.value.tolist()
    (tmp_path / "run/points.npz").unlink()  # as in folders of version 0.1.0
    write_facts(tmp_path / "run/run.json", run.facts | {"format": 0, "versions": {"fedsim": "0.1.0"}, "inputs": {}})
    assert run.model("best") == pytest.approx(run.metrics[["x.0", "x.1"]].iloc[best].to_numpy(), abs=0.5)


FUNCTION = {"kind": "function", "function": "mine.py:f", "dim": 2}
REFUSED = [
    ({**FUNCTION, "upper": [1.0]}, "problem.upper: got 1 numbers for dim = 2"),
    ({**FUNCTION, "upper": -1.0}, "problem.upper: got -1 at coordinate 0, which is not above lower = 0"),
    ({**FUNCTION, "start": [0.5, 7.0]}, "problem.start: a coordinate is outside the bounds"),
    ({**FUNCTION, "function": "f"}, "Use package.module:name or file.py:name"),
    ({**FUNCTION, "function": "mine.py:g"}, "problem.function: .*has no 'g'"),
    ({**FUNCTION, "function": "nowhere:f"}, "problem.function: 'nowhere:f': No module named 'nowhere'. Use"),
    ({**FUNCTION, "function": "lost.py:f"}, "No module named 'nowhere_at_all'. Your code imports"),
    (
        {"kind": "test_function", "function": "rosenbrock", "dim": 1},
        "problem.dim: got 1, but rosenbrock needs at least 2",
    ),
    ({**FUNCTION, "function": "mine.py:one"}, "is not a function"),
    ({**FUNCTION, "constraints": {"kind": "linear", "matrix": [[1]], "upper": [1]}}, "a row of dim = 2 numbers"),
    (
        {**FUNCTION, "constraints": {"kind": "linear", "matrix": [[1, 1]], "upper": [-1]}},
        "no point between lower and upper",
    ),
    ({**FUNCTION, "constraints": {"kind": "projection", "function": "mine.py:g"}}, "constraints.function: .*no 'g'"),
    (
        {**FUNCTION, "start": [1, 1], "constraints": {"kind": "linear", "matrix": [[1, 1]], "upper": [1]}},
        r"problem.start: it violates problem.constraints. The nearest feasible point is \[0.5 0.5\]",
    ),
    ({"kind": "command", "command": " ", "dim": 2}, "problem.command: it is empty"),
    ({"kind": "command", "command": "'a", "dim": 2}, "No closing quotation"),
]


@pytest.mark.parametrize(("section", "words"), REFUSED, ids=lambda v: "" if isinstance(v, dict) else v)
def test_an_own_black_box_that_cannot_be_used_is_refused(tmp_path, section, words):
    """Boxes, starts and names that make no sense are rejected before anything runs."""
    (tmp_path / "mine.py").write_text("one = 1\n\ndef f(x, node):\n    return 0.0\n")
    (tmp_path / "lost.py").write_text("import nowhere_at_all\n")
    with pytest.raises(InputError, match=words):
        problem(3, tmp_path, **section)


def own(tmp_path, body, n=1, dim=1, **section):
    """Return the problem of a function `f(x, node)` with this body."""
    name = f"own_{abs(hash(body))}.py"
    (tmp_path / name).write_text(f"import os, pathlib, time\n\ndef f(x, node):\n    {body}\n")
    return problem(n, tmp_path, kind="function", function=f"{name}:f", dim=dim, **section)


def answers(p, points=1, node=0):
    """Return what client `node` answers at points from 0 to 1 on the diagonal, and how many evaluations failed."""
    x = torch.linspace(0, 1, points).double()[None, :, None].expand(1, -1, p.dim)
    values, failed = p.answers(x, np.array([node]))
    return values[0].tolist(), failed


def test_an_evaluation_without_a_value_is_named_and_counted(tmp_path):
    """Invalid results and errors are reported once, with client and point, and the run continues."""
    for value in ("None", "float('nan')", "'a'"):
        p = own(tmp_path, f"return {value}", n=2)
        with pytest.warns(UserWarning, match=r"a finite number is needed, for client 1 at x = \[0.0\]; further"):
            assert np.isnan(answers(p, node=1)[0]).all()
    p = own(tmp_path, "return {}['boom']", dim=12)
    with pytest.warns(UserWarning, match=r"raised KeyError: 'boom' \(.*own_.*py, line 4\), for client 0 at x = \["):
        assert answers(p)[1] == 1


@pytest.mark.filterwarnings("ignore:.*further failures")
def test_failures_are_tried_again_or_penalised_as_the_user_says(tmp_path):
    """Each attempt counts; a value that comes later is the value; what never comes is the penalty, if there is one."""
    moody = (
        "file = pathlib.Path(__file__).with_name(f'{x[0]:.1f}'); seen = file.exists(); file.touch(); return 1 / seen"
    )
    assert answers(own(tmp_path, moody, failures={"retries": 2}), 3) == ([1.0, 1.0, 1.0], 3)
    half = "return 1 / (x[0] > 0.4)"
    assert answers(own(tmp_path, half, failures={"retries": 2, "penalty": 7}), 3) == ([7.0, 1.0, 1.0], 3)
    p = own(tmp_path, half)
    assert str(answers(p, 3)) == "([nan, 1.0, 1.0], 1)"
    assert p.evaluations == 3  # what tells the watch over ranks that a long call is at work


@pytest.mark.filterwarnings("ignore:.*further failures")
def test_a_client_without_any_value_ends_the_run(tmp_path):
    """A function that is broken is no function that fails now and then."""
    with pytest.raises(RunError, match=r"client 1 returned no value in 10 evaluations.*ZeroDivisionError"):
        answers(own(tmp_path, "return 1 / 0", n=2), 10, node=1)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*further failures")
def test_functions_that_crash_or_hang_take_nothing_along(tmp_path):
    """With a time limit, functions run in separate processes. The other values are kept, and the next ones arrive."""
    body = "return os._exit(3) if x[0] == 0 else time.sleep(60) if x[0] == 1 else x[0]"
    p = own(tmp_path, body, workers=2, failures={"timeout": 1.0})
    assert str(answers(p, 3)) == "([nan, 0.5, nan], 2)"
    assert "exit code 3" in p.reason or "within 1 seconds" in p.reason
    assert answers(p, 3)[0][1] == 0.5


@pytest.mark.filterwarnings("ignore:.*raised ValueError")
def test_every_kind_of_black_box_may_fail(tmp_path):
    """A user's own class that raises at one point loses that value alone."""

    class Moody(BlackBox):
        def evaluate(self, points, node):
            if (points == 0.5).any():
                raise ValueError("no convergence")
            return points[:, 0]

    assert str(answers(Moody(1, 1), 3)) == "([0.0, nan, 1.0], 1)"


FEW = {
    "kind": "fzoos",
    "features": 100,
    "local_steps": 3,
    "server_active": 5,
    "optimiser": {"kind": "adam", "step": 0.03},
}
ZO = {
    "kind": "fedzo",
    "safeguard": True,
    "local_steps": 3,
    "estimator": {"kind": "gaussian", "directions": 8},
    "optimiser": {"kind": "adam", "step": 0.03},
}
FAILING = """
import hashlib

def f(x, node):
    if hashlib.sha256(x.tobytes()).digest()[0] < 60:
        raise ValueError("no convergence")
    return float(((x - 0.2 * node) ** 2).sum())
"""


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*raised ValueError")
def test_methods_live_with_gaps(tmp_path):
    """A quarter of all evaluations fails: every method still finds the minimum, and counts what failed."""
    (tmp_path / "mine.py").write_text(FAILING)
    study = {
        **RUN,
        "problem": {"kind": "function", "function": "mine.py:f", "dim": 3},
        "schedule": {"horizon": 12},
        "checkpoint": None,
        "record": {"every": 12, "metrics": []},
        "variants": {
            "fzoos": {"algorithm": FEW},
            "fedzo": {"algorithm": ZO},
            "blocks": {"algorithm": ZO, "engine.block": 2},
        },
    }
    (tmp_path / "s.yaml").write_text(json.dumps(study))
    runs = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "out").runs
    for run in runs:
        last = run.metrics.iloc[-1]
        assert last.failures == run.queries.value.isna().sum()
        assert last.failures == pytest.approx(last.queries * 60 / 256, rel=0.3)
        assert np.abs(run.model() - 0.4).max() < 0.05
    assert runs[1].digest == runs[2].digest


def test_constraints_move_points_to_the_nearest_ones_that_meet_them(tmp_path):
    """Projections agree with a general solver, in custom units, with equalities and with custom projections."""
    from scipy.optimize import minimize

    rng = np.random.default_rng(0)
    matrix = [*rng.normal(size=(2, 3)).tolist(), [1, 1, 1], [-1, -1, -1]]
    upper = [0.1, 0.2, 1, -1]
    linear = {"kind": "linear", "matrix": matrix, "upper": upper}
    p = own(tmp_path, "return x.sum()", dim=3, lower=[-1, 0, 0], upper=[1, 4, 1], constraints=linear)
    points = torch.from_numpy(rng.random((20, 3)))
    found = p.inside(points).numpy()
    meets = {"type": "ineq", "fun": lambda z: np.array(upper)[:3] - np.array(matrix)[:3] @ p.to_user_units(z)}
    equal = {"type": "eq", "fun": lambda z: p.to_user_units(z).sum() - 1}
    for z, nearest in zip(points.numpy(), found, strict=True):
        assert (np.array(matrix) @ p.to_user_units(nearest) <= np.array(upper) + 1e-9).all()
        best = minimize(lambda v, z=z: ((v - z) ** 2).sum(), nearest, bounds=[(0, 1)] * 3, constraints=[meets, equal])
        assert ((nearest - z) ** 2).sum() <= best.fun + 1e-9
    assert torch.equal(p.inside(torch.from_numpy(found)), torch.from_numpy(found))
    assert answers(p, 2)[0] == pytest.approx([1.0, 1.0])
    (tmp_path / "round.py").write_text("def whole(x):\n    return x.round()\n")
    rounded = own(tmp_path, "return x[0]", upper=9, constraints={"kind": "projection", "function": "round.py:whole"})
    assert answers(rounded, 4)[0] == [0.0, 3.0, 6.0, 9.0]
    assert rounded.inside(torch.tensor([[0.3]]).double()).item() == pytest.approx(1 / 3)


def test_a_users_module_may_lie_beside_the_scenario_and_is_read_anew(tmp_path):
    """`module:name` and `package.module:name` are found there, and so is what a file imports; edits count."""
    (tmp_path / "own_helper.py").write_text("def half(v):\n    return v / 2\n")
    (tmp_path / "own_function.py").write_text("from own_helper import half\n\ndef f(x, node):\n    return half(x[0])\n")
    (tmp_path / "own_pack").mkdir()
    (tmp_path / "own_pack" / "part.py").write_text("def f(x, node):\n    return 3.0\n")
    at = torch.ones(1, 1, 1).double(), np.array([0])
    for name, value in (("own_function.py:f", 0.5), ("own_function:f", 0.5), ("own_pack.part:f", 3.0)):
        assert problem(1, tmp_path, kind="function", function=name, dim=1).values(*at).tolist() == [[value]]
    (tmp_path / "own_function.py").write_text("def f(x, node):\n    return 7.0\n")
    assert problem(1, tmp_path, kind="function", function="own_function.py:f", dim=1).values(*at).tolist() == [[7.0]]


SIMULATOR = """
import os, subprocess, sys, pathlib
x = [float(line) for line in sys.stdin]
mode, node = sys.argv[1], int(sys.argv[2])
if mode == "slow": subprocess.run(["sleep", "30"])
if mode == "shot": os.kill(os.getpid(), 9)
if mode == "garbled": sys.stdout.buffer.write(b"\\xff\\xfe 1.5\\n"); sys.exit(0)
if mode == "fails": sys.exit("out of memory")
if mode == "silent": sys.exit(0)
if mode == "moody":
    file = pathlib.Path("tried")
    if not file.exists(): file.touch(); sys.exit(3)
print("starting"); print(sum(x) + node)
"""
SAID = {
    "slow": "did not finish within 0.5 seconds",
    "fails": "ended with exit code 1: out of memory",
    "silent": "printed '' as its last line. Print a finite number",
    "moody": r"ended with exit code 3: without an error message, for client 0 at x = \[0.0, 0.0\];",
    "shot": "was ended by signal 9",
    "garbled": "printed '\ufffd\ufffd 1.5' as its last line",
}


def _simulator(tmp_path, mode, **more):
    (tmp_path / "sim.py").write_text(SIMULATOR)
    command = f"{sys.executable} sim.py {mode} {{node}}"
    return problem(3, tmp_path, kind="command", command=command, dim=2, **more)


@pytest.mark.slow
def test_a_command_reads_a_point_and_prints_a_value(tmp_path):
    """The last line is the value, the client's number is put in, several run side by side; a failure may be retried."""
    x = torch.tensor([[[0.25, 0.5]], [[0.5, 0.5]]]).double()
    p = _simulator(tmp_path, "good", workers=2, upper=2.0)
    assert p.values(x, np.array([0, 2])).tolist() == [[1.5], [4.0]]
    with pytest.warns(UserWarning, match="ended with exit code 3"):
        assert answers(_simulator(tmp_path, "moody", failures={"retries": 1})) == ([0.0], 1)


@pytest.mark.parametrize("mode", SAID)
def test_a_command_that_fails_is_quoted(tmp_path, mode):
    """Time-outs, exit codes with their messages, and missing numbers are reported."""
    p = _simulator(tmp_path, mode, failures={"timeout": 0.5 if mode == "slow" else 20.0})
    with pytest.warns(UserWarning, match=SAID[mode]):
        assert answers(p)[1] == 1
    (tmp_path / "binary").write_bytes(b"of another machine")
    (tmp_path / "binary").chmod(0o755)
    with pytest.warns(UserWarning, match="binary: cannot be started"):
        assert answers(problem(3, tmp_path, kind="command", command="./binary", dim=2))[1] == 1


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("no-such-program {node}", "no program no-such-program"),
        ("./sim.py", r"no program \./sim\.py, or it is not executable"),
        ("sh -e gone.sh {node}", r"no file .*gone\.sh"),
        ("sh sim.py --node={client}", r"\{client\} is unknown. Only \{node\} is replaced"),
    ],
)
def test_a_command_that_cannot_work_is_refused_before_the_run(command, words, tmp_path):
    """A missing program or script, or an unknown placeholder, is named when the problem is made."""
    (tmp_path / "sim.py").touch()
    with pytest.raises(InputError, match=words):
        problem(3, tmp_path, kind="command", command=command, dim=2)


@pytest.mark.slow
def test_a_command_that_takes_too_long_ends_with_all_it_started(tmp_path):
    """What a command has started itself does not outlive the time it was given."""
    command = "sh -c 'sleep 60 & echo $! > child; wait; echo 1'"
    p = problem(1, tmp_path, kind="command", command=command, dim=1, failures={"timeout": 0.5})
    with pytest.warns(UserWarning, match=r"did not finish within 0\.5 seconds"):
        answers(p)
    child = Path(f"/proc/{(tmp_path / 'child').read_text().strip()}/stat")
    deadline = time.monotonic() + 5.0
    while child.exists() and child.read_text().split()[2] != "Z" and time.monotonic() < deadline:
        time.sleep(0.01)
    assert not child.exists() or child.read_text().split()[2] == "Z"


def test_queries_are_counted_per_client_noisy_and_the_same_for_any_holder():
    """Only those in the mask are charged; noise depends on seed, client and its number of queries, on nothing else."""
    p = problem(kind="synthetic_quadratic", dim=3, noise=0.5)
    f, counts = oracle(p)
    x = torch.full((5, 2, 3), 0.3).double()
    mask = np.array([True, False, True, True, False])
    first = f.query(x, mask)
    assert counts.queries == 6
    assert f.memory["function_values"].asked.tolist() == [2, 0, 2, 2, 0]
    assert (first[~mask] == 0).all()
    second = f.query(x)
    assert not torch.equal(first[0], second[0])
    alone, _ = oracle(p, nodes=np.array([2]))
    assert torch.equal(alone.query(x[2:3], mask), first[2:3])
    assert torch.equal(alone.query(x[2:3]), second[2:3])
    errors = f.query(x[:, :1].expand(-1, 4000, -1)) - p.values(x[:, :1], np.arange(5))
    assert float(errors.std()) == pytest.approx(0.5, rel=0.03)


def test_a_budget_that_ends_within_a_call_is_dealt_out_exactly():
    """With 7 queries left for 3 clients and 4 points each, 3, 2 and 2 are evaluated. Then the run ends."""
    p = problem(kind="synthetic_quadratic", dim=3)
    f, counts = oracle(p, budget=12)
    x, mask = torch.full((5, 4, 3), 0.3).double(), np.array([True, True, False, True, False])
    f.query(x[:, :1])
    with pytest.raises(Spent):
        f.query(x, mask)
    assert counts.queries == 12
    assert f.memory["function_values"].asked.tolist() == [4, 3, 1, 3, 1]
    with pytest.raises(Spent):
        f.query(x[:, :1])
    assert counts.queries == 12


RUN = {
    "seed": 3,
    "topology": {"kind": "server", "n": 5},
    "problem": {"kind": "synthetic_quadratic", "dim": 4, "noise": 0.01},
    "start": {"kind": "problem"},
    "algorithm": {"kind": "fzoos", "features": 30, "local_steps": 3, "server_active": 5, "participants": 3},
    "schedule": {"horizon": 6},
    "checkpoint": {"every": 2},
}


@pytest.mark.slow
def test_every_query_is_logged_and_a_budget_is_kept_to_the_query(tmp_path):
    """The log has as many rows as the counter says, with points and values; the run stops at the exact number."""
    run = fedsim.run({**RUN, "stop": {"queries": 200}}, folder=tmp_path / "b")
    assert run.metrics.queries.iloc[-1] == 200
    assert run.facts["stopped_by"] == "queries >= 200"
    log = run.queries
    assert len(log) == 200
    assert run.facts["queries_per_client"] == log.groupby("node").size().tolist()
    assert list(log.columns) == ["node", "number", "round", "value", "x"]
    assert log["round"].min() == -1
    assert all(min(x) >= 0 and max(x) <= 1 for x in log.x)
    quiet = {**RUN, "problem": {**RUN["problem"], "noise": 0.0}}
    again = fedsim.run(quiet, folder=tmp_path / "q").queries
    p = problem(kind="synthetic_quadratic", dim=4)
    one = again.iloc[57]
    assert float(p.loss(torch.tensor([list(one.x)]).double(), np.array([one.node]))[0]) == one.value
    with pytest.raises(InputError, match=r"stop.queries: got 7, but the start of the algorithm needs more"):
        fedsim.run({**RUN, "stop": {"queries": 7}}, folder=tmp_path / "s")


@pytest.mark.slow
def test_other_bounds_hold_where_the_queries_end_a_run(tmp_path):
    """A round that the budget of queries ends midway is not charged for messages that would pass another bound."""
    free = fedsim.run({**RUN, "stop": {"queries": 200}}, folder=tmp_path / "f").metrics
    bound = int(free.bytes.iloc[-1]) - 1
    last = fedsim.run({**RUN, "stop": {"queries": 200, "bytes": bound}}, folder=tmp_path / "b").metrics.iloc[-1]
    assert free.bytes.iloc[-2] <= last.bytes <= bound
    assert last.queries == 200


def test_a_run_that_fails_leaves_the_values_it_had(tmp_path):
    """The log keeps all function values, which may have been expensive."""
    (tmp_path / "mine.py").write_text("def f(x, node):\n    return 1.0 if node < 4 else None\n")
    own = {"kind": "function", "function": "mine.py:f", "dim": 2}
    patient = {**RUN["algorithm"], "initial": 0}
    study = {**RUN, "problem": own, "algorithm": patient, "record": {"metrics": []}}
    (tmp_path / "s.yaml").write_text(json.dumps(study))
    with pytest.raises(RunError, match="client 4 returned no value"), pytest.warns(UserWarning, match="returned None"):
        fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "out")
    result = fedsim.load(tmp_path / "out")
    assert result.status == "failed"
    assert len(result.queries) == result.facts["totals"]["queries"] > 5
    assert (result.queries.value == 1.0).sum() >= 4


def test_long_points_are_not_logged(tmp_path):
    """In more than 100 dimensions the log holds values only."""
    wide = {**RUN, "problem": {"kind": "synthetic_quadratic", "dim": 101}, "schedule": {"horizon": 1}}
    assert "x" not in fedsim.run(wide, folder=tmp_path / "w").queries


@pytest.mark.slow
def test_a_resumed_run_has_the_log_of_an_uninterrupted_one(tmp_path):
    """Stopped after a checkpoint and resumed: the same digest, the same log."""
    (tmp_path / "s.yaml").write_text(json.dumps(RUN))
    whole = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "whole")
    interrupted_run(tmp_path / "s.yaml", folder=tmp_path / "part", at=5)
    resumed = fedsim.resume(tmp_path / "part")
    assert resumed.digest == whole.digest
    assert resumed.queries.equals(whole.queries)


@pytest.mark.slow
@needs_mpi
@pytest.mark.filterwarnings("ignore:.*raised ValueError")
@pytest.mark.parametrize("size", [pytest.param(2, marks=pytest.mark.slow), 3])
@pytest.mark.long
def test_every_number_of_processes_gives_one_digest_and_one_log(tmp_path, size):
    """Methods on values, with partial participation and a budget, in one process and under mpirun."""
    study = {
        **RUN,
        "variants": {
            "all": {"algorithm.participants": None},
            "some": {},
            "budget": {"stop": {"queries": 150}},
            "learned": {"algorithm.gamma": "learned", "algorithm.server_active": 0},
            "scaffold": {"algorithm": {"kind": "scaffold_zo", "participants": 4, "local_steps": 2}},
            "fedprox": {"algorithm": {"kind": "fedprox_zo", "safeguard": True, "local_steps": 2}},
            "gaps": {"problem": {"kind": "function", "function": "mine.py:f", "dim": 4, "workers": 2}},
            "blocks": {"engine.block": 2},
        },
    }
    (tmp_path / "mine.py").write_text(FAILING)
    (tmp_path / "s.yaml").write_text(json.dumps(study))
    here = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "here")
    done = launch("mpi", size, "run", tmp_path / "s.yaml", "--json", "--folder", tmp_path / "there", cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    there = fedsim.load(tmp_path / "there")
    assert [r.digest for r in there.runs] == [r.digest for r in here.runs]
    assert all(a.queries.equals(b.queries) for a, b in zip(here.runs, there.runs, strict=True))
    assert here.runs[1].digest == here.runs[-1].digest


def test_data_may_be_drawn_anew_with_every_seed():
    """`data_seed: each` gives every run of a study its own; anything else but a number is rejected."""
    from fedsim.scenario.load import load_study

    study = load_study({**RUN, "seeds": 3, "data_seed": "each"})
    assert [r.data_seed for r in study.runs] == [3, 4, 5]
    with pytest.raises(InputError, match=r"data_seed: got 'all'. Use a whole number .*, or each"):
        load_study({**RUN, "data_seed": "all"})


def test_check_tries_the_gradients_of_a_black_box():
    """It rejects a budget that the start of the method exceeds, as the run does."""
    problem = {"kind": "test_function", "dim": 3, "function": "levy"}
    scenario = {"topology": {"kind": "ring", "n": 6}, "problem": problem, "algorithm": {"kind": "ab", "eta": 0.01}}
    with pytest.raises(InputError, match="the start of the algorithm needs more"):
        fedsim.check(scenario | {"schedule": {"horizon": 6}, "stop": {"gradients": 5}})


def test_a_black_box_is_never_evaluated_outside_its_bounds(tmp_path):
    """The corners of the cube give the bounds, although 0.3 + (0.9 - 0.3) is above 0.9."""
    assert answers(own(tmp_path, "return x[0]", lower=0.3, upper=0.9), 2) == ([0.3, 0.9], 0)


def test_a_point_with_nan_gets_no_penalty(tmp_path):
    """The loss of a method that has diverged is nan."""
    p = own(tmp_path, "return x[0]", failures={"penalty": 7})
    assert p.loss(torch.full((1, 1), torch.nan, dtype=torch.float64), np.array([0])).isnan().all()
