"""Formulas, mixing functions, attacks and metrics get the arguments that they name."""

import re
import subprocess
import tempfile
import zlib
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.launching import MPIRUN, command

import fedsim

PAGE = Path(fedsim.__file__).parent.parent / "docs/guide/custom-problems.md"
EXAMPLES = re.findall(r"^```python\n(.*?)^```", PAGE.read_text().partition("\n## Custom functions")[2], re.M | re.S)
RING = (np.eye(4) + np.roll(np.eye(4), 1, 0) + np.roll(np.eye(4), -1, 0)) / 3
CENTRES = np.random.default_rng(0).normal(size=(6, 3))
USUAL = {
    "topology": {"kind": "complete", "n": 6},
    "problem": {"kind": "quadratic", "centres": CENTRES.tolist()},
    "algorithm": {"kind": "dgd", "eta": 0.1},
    "schedule": {"horizon": 4},
}
SERVER = {"kind": "server", "n": 6}
METHODS = {
    "graph": {},
    "clients": {"topology": SERVER, "algorithm": {"kind": "fedavg", "lr": 0.1, "local_steps": 2, "participants": 3}},
    "values": {"topology": SERVER, "algorithm": {"kind": "fedzo", "local_steps": 1}},
    "pooled": {"algorithm": {"kind": "centralised", "lr": 0.1}},
    "gossip": {"algorithm": {"kind": "gossip_sgd", "step": 0.1}},
    "buffered": {
        "topology": SERVER,
        "algorithm": {"kind": "fedbuff", "lr": 0.1, "local_steps": 2, "buffer": 2},
        "cluster": {"compute": {"gradient_seconds": 1}, "links": {"upload": 100}},
    },
}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(**sections):
    return fedsim.run(**USUAL | sections, folder=tempfile.mkdtemp(dir="."))


def example(number):
    variables = {"__name__": "__main__"}
    exec(EXAMPLES[number], variables)
    return SimpleNamespace(**variables)


def stream(purpose, *numbers):
    return np.random.default_rng([0, zlib.crc32(purpose.encode()), *numbers])


def models_of(result, n):
    return np.array([result.model(node) for node in range(n)])


def pairs(order):
    w = np.zeros((6, 6))
    for pair in order.reshape(3, 2):
        w[np.ix_(pair, pair)] = 0.5
    return w


@pytest.mark.slow
def test_sparse_recovery_equals_a_loop():
    """The example records the distance to the truth of a plain loop, and stops by it."""
    page = example(0)
    a = page.features.reshape(4, 10, 60)
    x = y = g = np.zeros((4, 60))
    errors = [np.linalg.norm(page.truth)]
    while errors[-1] > 0.1:
        for _ in range(50):
            new = np.array([a[i].T @ (a[i] @ (x[i] - page.truth)) / 5 for i in range(4)])
            y, g = RING @ (y + new - g), new
            v = x - 0.02 * y
            x = RING @ (v - v.clip(-0.001, 0.001))
        errors.append(np.linalg.norm(x - page.truth, axis=1).mean())
    np.testing.assert_allclose(page.result.metrics["error"], errors, rtol=1e-9)


@pytest.mark.slow
def test_the_online_problem_equals_a_loop():
    """The example has the models and the regret of a plain loop with new data for every node and round."""
    page = example(1)
    x, regret = np.zeros((4, 2)), 0
    for k in range(60):
        a = np.array([stream("formula", node, k, 0).normal(size=2) for node in range(4)])
        residuals = (a * (x - [np.cos(k / 50), np.sin(k / 50)])).sum(1)
        regret += (residuals**2).mean()
        x = RING @ x - 0.2 * residuals[:, None] * a
    np.testing.assert_allclose(models_of(page.result, 4), x, rtol=1e-12)
    assert page.regret == pytest.approx(regret, rel=1e-12)


@pytest.mark.slow
def test_moving_nodes_equal_a_loop():
    """The example has the models of a plain loop of gradient tracking on the same random graphs."""
    page = example(2)
    x, y = np.zeros((20, 3)), -page.centres
    for k in range(60):
        w = page.nearby(k, SimpleNamespace(n=20), stream("mixing", k, 0))
        new = w @ x - 0.1 * y
        x, y = new, w @ y + new - x
    np.testing.assert_allclose(models_of(page.result, 20), x, atol=1e-13)


@pytest.mark.slow
@pytest.mark.skipif(not MPIRUN, reason="needs MPI")
def test_the_examples_have_one_digest_on_two_processes(tmp_path):
    """Digests and metrics do not depend on the processes, also if the graphs come from a global generator."""
    from_global = EXAMPLES[2].replace("rng.random", "np.random.random").replace('"moving"', '"global"')
    script = "\n".join([*EXAMPLES, from_global])
    exec(script, {"__name__": "__main__"})
    (job := tmp_path / "job").mkdir()
    (job / "script.py").write_text(script)
    subprocess.run(command("mpi", 2, "script.py"), cwd=job, check=True, timeout=200)
    for name in ("sparse", "online", "moving", "global"):
        one, two = fedsim.load(name), fedsim.load(job / name)
        assert one.digest == two.digest
        assert one.metrics.drop(columns="wall_seconds").equals(two.metrics.drop(columns="wall_seconds"))


def with_rng(node, x, rng):
    return (x - torch.from_numpy(rng.normal(size=3))).square().sum()


def with_global(node, x):
    return (x - torch.randn(3)).square().sum()


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS.values(), ids=METHODS)
@pytest.mark.parametrize("value", [with_rng, with_global])
def test_random_formulas_ignore_the_observations(method, value):
    """Observations change no draw of a formula. Blocks change none of `rng`, and global generators get a note."""
    sections = method | {"problem": fedsim.Formula(value, 6, {"x": 3})}
    often = run(**sections)
    engine = {"block": 1} if value is with_rng else {}
    assert run(**sections, record={"every": 4}, engine=engine).digest == often.digest
    assert run(**sections, seed=1).digest != often.digest
    assert any("parameter rng" in note for note in often.facts["notes"]) == (value is with_global)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sections",
    [
        {"problem": fedsim.Formula(with_rng, 6, {"x": 3})},
        {"mixing": {"kind": lambda k, topology: pairs(torch.randperm(6).numpy())}},
        {"adversary": {"nodes": [1], "kind": lambda honest, own, strength: torch.randn_like(own)}},
        {"adversary": {"nodes": [1], "kind": lambda honest, own, strength, rng, receiver: rng.normal(size=3)}},
    ],
)
def test_random_functions_follow_the_seed_and_resume(sections):
    """A run with a random function depends on its seed, but neither on its observations nor on an interruption."""
    half = run(**sections, schedule={"horizon": 2}, checkpoint={})
    whole = fedsim.resume(half.folder, overrides={"schedule.horizon": 4}, problem=sections.get("problem"))
    assert whole.digest == run(**sections, record={"every": 4}).digest != run(**sections, seed=1).digest


def test_only_parameters_without_a_value_are_filled():
    """A part or a default that is called `round` or `rng` keeps its value, and an unknown parameter is an error."""
    formula = fedsim.Formula(lambda node, round, rng=3.0: rng * round.sum(), 1, {"x": 1})
    assert formula.gradient(torch.ones(1, 1).double(), np.arange(1)).item() == 3
    with pytest.raises(fedsim.InputError, match=r"parameter 'noise'.*rng, round, batch"):
        fedsim.Formula(lambda node, x, noise: x.sum(), 1, {"x": 1})
    with pytest.raises(fedsim.InputError, match="asynchronous methods have no rounds"):
        run(**METHODS["gossip"], problem=fedsim.Formula(lambda node, x, round: x @ x, 6, {"x": 1}))


@pytest.mark.slow
@pytest.mark.parametrize("sampling", [{"size": 3}, {"kind": "poisson", "size": 1}])
def test_a_formula_computes_only_its_minibatch(sampling, monkeypatch):
    """With `batch`, a formula differentiates the counted records only, and gives the model of one that has all."""
    points = torch.from_numpy(np.random.default_rng(0).normal(size=(6, 20, 3)))
    sizes = []
    monkeypatch.setattr("fedsim.runtime.inputs.probe", lambda prepared: {})
    monkeypatch.setattr("fedsim.runtime.play.notes_on_growth", lambda *_, **__: [])

    def of_batch(node, x, batch):
        sizes.append(len(batch) * x.requires_grad)
        return (x - points[node, batch]).square().sum(1)

    some, every = (
        run(problem=fedsim.Formula(value, 6, {"x": 3}, records=20), algorithm=USUAL["algorithm"] | {"batch": sampling})
        for value in (of_batch, lambda node, x: (x - points[node]).square().sum(1))
    )
    assert sum(sizes) == some.last("samples") + 4 * 6  # Each node has four checks with one record.
    np.testing.assert_allclose(some.metrics["loss"], every.metrics["loss"], rtol=1e-13)


@pytest.mark.slow
def test_calls_on_one_minibatch_share_their_random_numbers():
    """The noise cancels in the difference of two gradients on one minibatch, and not without one."""
    differences = []

    @dataclass
    class State:
        x: fedsim.Rows

    @dataclass(frozen=True)
    class Twice(fedsim.SyncAlgorithm):
        async def start(self, x0, f, rng):
            return State(x0)

        async def round(self, s, k, f, rng):
            batches = f.sample(fedsim.Sampling(size=1), rng), None
            differences[:] = [f.gradient(s.x, batch) - f.gradient(s.x, batch) for batch in batches]
            return s

    run(problem=fedsim.Formula(with_rng, 6, {"x": 3}, records=1), algorithm=Twice(), schedule={"horizon": 1})
    assert not differences[0].any()
    assert differences[1].all()


def test_each_exchange_can_have_its_matrix():
    """Repeated lazy mixing uses the function's matrix of each exchange, which is computed once."""
    asked = []

    def mixing(k, topology, rng, exchange):
        asked.append((k, exchange))
        return pairs(rng.permutation(6))

    result = run(mixing={"kind": mixing, "lazy": True}, algorithm={"kind": "diging", "eta": 0.1, "gossip": 3})
    x, y = np.zeros((6, 3)), -CENTRES
    for k in range(4):
        w = np.linalg.multi_dot([(np.eye(6) + pairs(stream("mixing", k, e).permutation(6))) / 2 for e in (2, 1, 0)])
        new = w @ x - 0.1 * y
        x, y = new, w @ y + new - x
    np.testing.assert_allclose(models_of(result, 6), x, atol=1e-14)
    assert sorted(call for call in asked if call[0] < 4) == [(k, exchange) for k in range(4) for exchange in range(3)]


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS.values(), ids=METHODS)
def test_a_metric_sees_all_models_by_node_number(method):
    """In every kind of run, a metric gets the clock and a copy of the models, in the order of the user."""

    def weighted(models, time):
        return models.mul_(torch.arange(6)[:, None]).sum() + time

    sections = {"topology": {"kind": "random_regular", "n": 6, "degree": 3}} | method
    result = run(**sections, record={"scores": {"weighted": weighted}})
    assert result.last("weighted") == pytest.approx(np.arange(6) @ models_of(result, 6).sum(1) + 4, rel=1e-12)
    assert result.digest == run(**sections).digest


@pytest.mark.slow
def test_a_metric_from_a_file_decides_a_study():
    """A declared direction holds in `select` and `stop`, and a ratio of 0 / 0 at the start leaves an empty cell."""
    Path("mine.py").write_text("def size(models):\n    return models.norm() ** 2 / models.norm()\n")
    record = {"scores": {"size": {"function": "mine.py:size", "best": "highest"}}}
    study = run(record=record, sweep={"algorithm.eta": [0.01, 0.3, 0.1]}, select={"metric": "size", "seeds": 1})
    assert {one.settings["algorithm"]["eta"] for one in study.runs} == {0.3}
    sizes = run(record=record).metrics["size"]
    assert np.isnan(sizes[0])
    assert run(record=record, stop={"size": float(sizes[2])}).last("round") == 2


@pytest.mark.parametrize(
    ("record", "message"),
    [
        ({"scores": {"loss": lambda models: 0}}, "another column of this name"),
        ({"scores": {"mine": lambda models: models[0]}}, r"got the shape \[3\]"),
        ({"scores": {"mine": lambda outputs, labels, inputs: 0}}, "also needs 'inputs'"),
        ({"scores": {"mine": lambda x: 0}}, "name its parameter `models`"),
        ({"metrics": [lambda models: 0]}, "Define the metric as record.scores"),
    ],
)
def test_unusable_metrics_get_advice(record, message):
    """The error of an unusable metric says what to change."""
    with pytest.raises((fedsim.InputError, fedsim.RunError), match=message):
        run(record=record)


def test_models_beyond_the_memory_are_rejected_before_the_run(monkeypatch):
    """A run does not start if the models of all nodes would not fit into memory."""
    monkeypatch.setattr("fedsim.runtime.observing.model_metrics.memory", lambda: 200)
    with pytest.raises(fedsim.InputError, match="memory for 6 models"):
        run(record={"scores": {"mine": lambda models: 1 / 0}})


def test_a_run_records_the_contraction_of_a_mixing_function_and_reuses_its_matrices(tmp_path):
    """The constant rho is that of the matrices, and the run does not compute them again."""
    rounds = []

    def weights(k, topology):
        rounds.append(k)
        return 0.7 * np.eye(6) + 0.05

    sections = {**USUAL, "algorithm": {"kind": "dproxsgt", "eta": 0.1}, "mixing": {"kind": weights}}
    result = fedsim.run(**sections, folder=tmp_path / "run")
    assert {c["name"]: c["value"] for c in result.constants}["rho"] == pytest.approx(0.7)
    assert rounds.count(2) == 1


def test_a_mixing_function_only_needs_the_rounds_of_the_run(tmp_path):
    """With matrices that were computed in advance, a short run can be checked and run, without a spectral gap."""
    matrices = [0.7 * np.eye(6) + 0.05] * 4
    sections = {**USUAL, "algorithm": {"kind": "dproxsgt", "eta": 0.1}, "mixing": {"kind": lambda k, _: matrices[k]}}
    assert fedsim.check(**sections)[0]["mixing"]["spectral_gap"] is None
    assert [c["name"] for c in fedsim.run(**sections, folder=tmp_path / "run").constants] == ["eta"]
