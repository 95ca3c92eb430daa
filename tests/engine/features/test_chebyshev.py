"""`mixing.chebyshev`: its polynomial, its costs, its refusals, and the advice that leads to it."""

import json
from dataclasses import dataclass

import networkx as nx
import numpy as np
import pytest
import torch
from scipy.special import eval_jacobi
from support.launching import cli
from support.runs import interrupted_run, prepared_run

import fedsim
from fedsim.api.requests import Attacked
from fedsim.errors import InputError, Unsupported
from fedsim.scenario.load import load_study
from fedsim.study.notes import notes
from fedsim.topology import chebyshev, spectral

GRAPH = nx.lollipop_graph(4, 5)
RING = {"kind": "ring", "n": 32}
AUTO = {"chebyshev": "auto"}
RNG = np.random.default_rng(0)
CURVATURES, CENTRES, START = RNG.uniform(1, 3, (9, 2)), RNG.normal(size=(9, 2)), RNG.normal(size=(9, 2))


class Bowls(fedsim.Problem):
    n, dim, records = 9, 2, np.zeros(9, np.int64)

    def loss(self, x, nodes, batch=None):
        return (self.gradient(x, nodes) * (x - torch.from_numpy(CENTRES[nodes]))).sum(dim=1) / 2

    def gradient(self, x, nodes, batch=None):
        return torch.from_numpy(CURVATURES[nodes]) * (x - torch.from_numpy(CENTRES[nodes]))


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Averaging(fedsim.SyncAlgorithm):
    request: str = "plain"

    async def start(self, x0, f, rng):
        return State(torch.from_numpy(START[f.nodes]))

    async def round(self, s, k, f, rng):
        if self.request == "gather":
            await fedsim.Gather(s.x)
        if self.request == "attacked":
            x = await Attacked(s.x, covers=2)
            return State((await fedsim.Mix(x) + await fedsim.Mix(x)) / 2)
        options = {"row": {"matrix": "row"}, "rows": {"rows": np.arange(9) > 0}}.get(self.request, {})
        x, _ = await fedsim.Mix((s.x, s.x.float() if self.request == "types" else s.x), **options)
        return State(x)


def scenario(**sections):
    common = {"topology": RING, "problem": {"kind": "quadratic", "dim": 2}, "schedule": {"horizon": 6}}
    return common | {"algorithm": {"kind": "dproxsgt", "eta": 0.02}, "mixing": AUTO} | sections


def metropolis(graph):
    W = np.zeros((len(graph), len(graph)))
    for u, v in graph.edges:
        W[u, v] = W[v, u] = 1 / (1 + max(graph.degree[u], graph.degree[v]))
    return W + np.diag(1 - W.sum(axis=1))


def width_of(W):
    return round(1 - np.linalg.eigvalsh(W)[0], 6) + 1e-6


def polynomial(W, degree):
    """The Chebyshev polynomials of the fourth kind are those of Jacobi with the parameters 1/2 and -1/2."""
    values, vectors = np.linalg.eigh(W)
    mapped = eval_jacobi(degree, 0.5, -0.5, 1 - 2 * (1 - values) / width_of(W)) / eval_jacobi(degree, 0.5, -0.5, 1)
    return vectors * mapped @ vectors.T


def final_models(**sections):
    runner = prepared_run(scenario(topology=GRAPH, problem=Bowls(), **sections)).runner()
    runner.start()
    runner.advance(6)
    return np.asarray(runner.outputs())[fedsim.Topology.from_networkx(GRAPH).position]


@pytest.mark.parametrize(("degree", "lazy"), [(1, False), (5, False), (3, True)])
def test_accelerated_tracking_equals_a_loop_with_the_polynomial(degree, lazy):
    """The reference takes the polynomial from SciPy."""
    P = polynomial(metropolis(GRAPH), degree)
    P = (np.eye(9) + P) / 2 if lazy else P
    x = y = g = np.zeros((9, 2))
    for _ in range(6):
        g, old = CURVATURES * (x - CENTRES), g
        y = P @ (y + g - old)
        x = P @ (x - 0.02 * y)
    np.testing.assert_allclose(final_models(mixing={"chebyshev": degree, "lazy": lazy}), x, atol=1e-13)


def test_a_custom_method_with_a_tuple_is_accelerated():
    """It knows nothing of the key."""
    expected = np.linalg.matrix_power(polynomial(metropolis(GRAPH), 4), 6) @ START
    np.testing.assert_allclose(final_models(algorithm=Averaging(), mixing={"chebyshev": 4}), expected, atol=1e-13)


@pytest.mark.parametrize("request_", ["plain", "attacked"])
def test_an_adversary_forges_every_step_once(request_):
    """`Attacked` only covers the first step of each of its requests."""
    W, signs = metropolis(GRAPH), np.where(np.arange(9) == 2, -0.5, 1)[:, None]
    x = START
    for _ in range(6):
        x, d = x * signs if request_ == "attacked" else x, 0
        for k in 1, 2, 3:
            sent = x if request_ == "attacked" and k == 1 else signs * x
            d = (2 * k - 3) / (2 * k + 1) * d + (8 * k - 4) / (2 * k + 1) / width_of(W) * (W @ sent - x)
            x = x + d
    adversary = {"kind": "sign_flip", "nodes": [2], "strength": 0.5}
    models = final_models(algorithm=Averaging(request_), mixing={"chebyshev": 3}, adversary=adversary)
    np.testing.assert_allclose(models, x, atol=1e-12)


@pytest.mark.parametrize("graph", [nx.cycle_graph(32), nx.barbell_graph(10, 0), nx.complete_bipartite_graph(5, 5)])
@pytest.mark.parametrize("is_large", [False, True])
def test_auto_is_the_least_degree_that_halves_the_disagreement(graph, is_large, monkeypatch):
    """Methods see the polynomial's eigenvalues, or bounds on a large graph, and `gossip: auto` is two exchanges."""
    if is_large:
        monkeypatch.setattr(spectral, "DENSE", 0)
    p = prepared_run(scenario(topology=graph, algorithm={"kind": "prox_gt_sa", "eta": 0.02}))
    W, degree = metropolis(graph), p.setting.mixing_steps
    smallest, *_, slowest, _ = np.linalg.eigvalsh(polynomial(W, degree))
    assert slowest <= 0.5 < np.linalg.eigvalsh(polynomial(W, degree - 1))[-2]
    low, high = p.setting.mixing_eigenvalues
    assert -1 / 3 < low <= smallest + 1e-9
    assert high == pytest.approx(slowest)
    assert is_large or low == pytest.approx(smallest)
    assert p.algorithm.gossip == 2


def test_auto_keeps_weights_that_are_good_enough():
    """A polynomial would spoil the exact average of a complete graph."""
    setting = prepared_run(scenario(topology={"kind": "complete", "n": 6})).setting
    assert (setting.mixing_steps, setting.mixing_gap) == (1, pytest.approx(1))


@pytest.mark.slow
def test_every_step_costs_as_much_as_a_plain_mixing():
    """This holds for communications, messages, bytes and simulated seconds."""
    cluster = {"compute": {"gradient_seconds": 0.001}, "links": {"latency": 0.02, "upload": 1, "download": 1}}
    accelerated = fedsim.run(scenario(mixing={"chebyshev": 7}, cluster=cluster))
    plain = fedsim.run(scenario(mixing={}, cluster=cluster, algorithm={"kind": "dproxsgt", "eta": 0.02, "gossip": 7}))
    assert accelerated.last("communications") == 6 * 2 * 7 * 32
    for cost in "communications", "messages", "bytes", "cluster_seconds":
        assert accelerated.last(cost) == plain.last(cost)


@pytest.mark.slow
def test_blocks_and_a_resume_keep_the_digest(tmp_path, monkeypatch):
    """The resumed run keeps its polynomial, although a new run would get another one."""
    sections = scenario(record={"every": 2}, checkpoint={"every": 2})
    digest = fedsim.run(sections).digest
    assert {fedsim.run(sections, engine={"block": block}).digest for block in (1, 5)} == {digest}
    interrupted_run(sections, at=4, folder=tmp_path)
    monkeypatch.setattr(chebyshev, "_DIGITS", 1)
    assert fedsim.resume(tmp_path).digest == digest != fedsim.run(sections).digest


@pytest.mark.slow
def test_check_shows_the_degree_and_certifies_the_polynomial(tmp_path):
    """A matrix with the same eigenvalues gets the same certificate."""
    small = scenario(topology={"kind": "ring", "n": 12}, mixing={"chebyshev": 4})
    P = polynomial(metropolis(nx.cycle_graph(12)), 4)
    (tmp_path / "s.yaml").write_text(json.dumps(small))
    text = cli("check", "s.yaml", cwd=tmp_path).stdout
    assert f"spectral gap {1 - np.linalg.eigvalsh(P)[-2]:.6g}, with Chebyshev steps of degree K = 4" in text
    (as_matrix,) = fedsim.check(small, topology={"kind": "complete", "n": 12}, mixing={"matrix": P})
    assert "contracts by" in as_matrix["certified"]["proved"]
    assert as_matrix["certified"]["proved"] in text


@pytest.mark.parametrize(
    ("sections", "reason"),
    [
        ({"topology": RING | {"directed": True}}, "not symmetric"),
        ({"mixing": AUTO | {"kind": "matchings"}}, "time-varying"),
        ({"mixing": AUTO | {"matrix": np.eye(32).tolist()}}, "do not connect"),
        ({"channel": {"drop": 0.1}}, "drop or delay"),
        ({"channel": {"delay": 1}}, "drop or delay"),
        ({"cluster": {"compute": {"gradient_seconds": 1}, "loss": 0.1}}, "loss, offline or churn"),
        ({"cluster": {"compute": {"gradient_seconds": 1}, "offline": 0.1}}, "loss, offline or churn"),
        ({"algorithm": {"kind": "cdproxsgt", "eta": 0.02}}, "compresses"),
        ({"algorithm": {"kind": "lead", "eta": 0.02}}, "compresses"),
        ({"algorithm": {"kind": "clipped_gossip", "eta": 0.02, "radius": 1}}, "gathers"),
        ({"algorithm": {"kind": "push_diging", "eta": 0.02}}, "instead of W"),
        ({"algorithm": {"kind": "swift", "eta": 0.02}}, "no rounds"),
    ],
)
def test_unsuitable_runs_are_rejected_before_their_start(sections, reason):
    """The error names the key and the reason."""
    with pytest.raises(InputError, match=f"mixing.chebyshev: .*{reason}.*[.] (Remove|Connect)"):
        prepared_run(scenario(**sections))


@pytest.mark.parametrize(
    ("request_", "reason"), [("gather", "gathers"), ("row", "'row'"), ("rows", "leaves out"), ("types", "types")]
)
def test_check_rejects_the_unsuitable_requests_of_a_custom_method(request_, reason):
    """Only its first round shows them."""
    with pytest.raises((InputError, Unsupported), match=f"mixing.chebyshev: Averaging .*{reason}"):
        fedsim.check(scenario(topology=GRAPH, problem=Bowls(), algorithm=Averaging(request_)))


PAIRWISE = {
    "problem": {"kind": "shared_curvature", "records": 50, "dim": 2},
    "algorithm": {"kind": "dp_gossip", "eta": 0.5, "clip_grad": 1.0},
    "privacy": {"epsilon": 3, "delta": 1e-5, "trust": "pairwise"},
}


@pytest.mark.parametrize(
    ("sections", "is_named"),
    [
        ({"mixing": {}, "algorithm": {"kind": "prox_gt_sa", "eta": 0.02}}, True),
        (
            {"mixing": {}, "algorithm": {"kind": "prox_gt_sa", "eta": 0.02}, "topology": RING | {"directed": True}},
            False,
        ),
        ({"mixing": {}} | PAIRWISE, True),
        (PAIRWISE, False),
        ({"channel": {"noise": 0.01}}, True),
    ],
)
def test_notes_name_the_key_if_it_helps_or_harms(sections, is_named):
    """Each of these runs has a note on its mixings or its channel."""
    lines = [line for line in notes(prepared_run(scenario(**sections))) if "mixing" in line]
    assert len(lines) == 1
    assert ("mixing.chebyshev" in lines[0]) == is_named


STUDY = {
    "topology": {"kind": "ring", "n": 10},
    "problem": {"kind": "quadratic", "dim": 2, "condition": 3},
    "schedule": {"horizon": 150},
    "select": {"to": "distance=1e-4", "cost": "communications", "trials": 4},
    "baselines": ["nids", "admm", "lead", "adom_plus"],
}


def selected(study):
    return {run.facts["of"]: run for run in study.runs}


@pytest.mark.long
def test_no_baseline_loses_through_the_key(tmp_path):
    """Each has the digest of a study without the key. Those that can take it also run with it."""
    plain = selected(fedsim.sweep(STUDY, folder=tmp_path / "plain"))
    study = fedsim.sweep(STUDY | {"mixing": AUTO, "algorithm": {"kind": "nids"}}, folder=tmp_path / "both")
    both = selected(study)
    assert {name: both[name].digest for name in plain} == {name: run.digest for name, run in plain.items()}
    accelerated = {name for name, run in both.items() if "chebyshev" in run.facts}
    assert accelerated == both.keys() - plain.keys() == {"nids with chebyshev", "adom_plus with chebyshev"}
    assert "compresses" in json.dumps(study.facts["baselines"]["left_out"])


def test_stored_and_swept_baselines_keep_both_forms():
    """Stored values belong to one form, and the other one is tuned."""

    stored = {"nids": {"algorithm.eta": 0.1}, "extra with chebyshev": {"algorithm.eta": 0.2}}
    study = load_study(STUDY | {"sweep": {"mixing.chebyshev": [2, 4]}, "baselines": {"tuned": stored}})
    assert study.baselines["stored"] == [*stored]
    assert {name: "mixing.chebyshev" in axes for name, axes in study.axes.items()} == {
        "nids": False,
        "nids with chebyshev": True,
        "extra": False,
        "extra with chebyshev": True,
    }
