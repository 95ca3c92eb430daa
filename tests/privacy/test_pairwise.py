"""Noise that cancels along edges: its guarantee against exact likelihood ratios, its runs, and its refusals."""

import math
from dataclasses import dataclass, replace
from itertools import combinations

import networkx as nx
import numpy as np
import pytest
import torch
from support.private_cases import NETWORK, prepared
from support.runs import interrupted_run, prepared_run

import fedsim
from fedsim.algorithms.private_gossip import DPGossip
from fedsim.api.privacy import Charge, Perturb, Release, Spend
from fedsim.engine.features.noise import Noise
from fedsim.errors import InputError, RunError
from fedsim.privacy import pairwise
from fedsim.privacy.statement import statement
from fedsim.report.sources import privacy as privacy_in_report
from fedsim.scenario.load import load_study
from fedsim.tools.audit.audit import audit, audit_run

DP = {"kind": "dp_gossip", "eta": 0.1, "clip_grad": 0.7}
DIFF2 = {**DP, "kind": "diff2_gossip", "clip_diff": 0.4, "restart_period": 3}
PAIRWISE = {"epsilon": 3, "delta": 1e-5, "trust": "pairwise"}
CLUSTER = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 10}}
SMALL = {
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "shared_curvature", "records": 1200, "dim": 3},
    "algorithm": DIFF2,
    "privacy": PAIRWISE,
    "schedule": {"horizon": 8},
}


def started(sections):
    runner = prepared_run(sections).runner()
    runner.start()
    return runner


def calibrated(graph, colluding, excess=0.4):
    edges = np.unique(np.sort(np.array(nx.convert_node_labels_to_integers(graph).edges), axis=1), axis=0)
    return pairwise._calibrated(len(graph), edges.astype(np.int64).tobytes(), colluding, excess)


@pytest.mark.parametrize(
    ("graph", "colluding", "own", "edge"),
    [
        (nx.complete_graph(4), 1, 4 * 0.466667, 0.622222),
        (nx.cycle_graph(6), 0, 1.4, 1.522018),
        (nx.cycle_graph(6), 1, 6 * 0.28, 3.597327),
        (nx.cycle_graph(16), 1, 16 * 0.0933333, 14.293374),
        (nx.grid_2d_graph(4, 4, periodic=True), 2, 1.6, 1.900977),
        (nx.star_graph(5), 1, 5.28, 0.219512),
        (nx.barbell_graph(4, 0), 1, 2 * 0.35 + 6 * 0.466667, 0.622222),
        (nx.karate_club_graph(), 1, 3.842424, 4.272713),
    ],
)
def test_the_variances_have_their_reference_values(graph, colluding, own, edge):
    """The sum of the own variances, and the variance of an edge, agree to 1e-5."""
    secrets = calibrated(graph, colluding)
    assert (secrets.own.sum(), secrets.edge) == pytest.approx((own, edge), rel=1e-5)


def worst_mu(rows_of_normals, known_to, shifts, colluding):
    """Return the largest mu of any coalition, from the joint Gaussian of all rows and of the normals that it knows.

    The rows are `rows_of_normals @ g` for independent normals g, and node i's record moves row i by `shifts[i]`.
    """
    n, n_normals = rows_of_normals.shape
    worst = 0.0
    for coalition in combinations(range(n), colluding):
        known = [k for k in range(n_normals) if known_to[k] & set(coalition)]
        view = np.vstack([rows_of_normals, np.eye(n_normals)[known]])
        for victim in set(range(n)) - set(coalition):
            # Mu is the length of the smallest change of g that imitates the record.
            target = shifts[victim] * np.eye(len(view))[victim]
            change = np.linalg.lstsq(view, target, rcond=None)[0]
            assert np.allclose(view @ change, target, rtol=0, atol=1e-9 * shifts[victim])
            worst = max(worst, np.linalg.norm(change))
    return worst


class UnitNoise(Noise):
    """Gives normal number k the value 1 in coordinate k, so that a run's noise shows the factor of each normal."""

    def normal(self, purpose, step, count, nodes):
        return np.eye(count)[nodes]

    def of_edges(self, purpose, step, count, edges):
        return np.eye(count)[self._layout.n + edges]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_no_coalition_sees_more_than_the_ledger_says(seed):
    """On random graphs with unequal radii, weights and records, the exact mu of each release is at most 1 / z."""
    rng = np.random.default_rng(seed)
    n, colluding = int(rng.integers(5, 8)), seed % 3
    graph = nx.gnp_random_graph(n, 0.75 if colluding == 2 else 0.4, seed=seed)
    nx.add_cycle(graph, rng.permutation(n).tolist())
    edges = sorted(map(sorted, graph.edges))
    is_equal = seed >= 9
    sizes = np.full(n, 5) if is_equal else rng.integers(3, 30, n)
    weights = np.ones(n) if is_equal else rng.uniform(0.3, 3, n)
    dim = n + len(edges)
    problem = {
        "kind": "logistic",
        "data": (rng.normal(size=(sizes.sum(), dim)), np.arange(sizes.sum()) % 2),
        "partition": [part.tolist() for part in np.split(np.arange(sizes.sum()), sizes.cumsum()[:-1])],
        "weights": weights.tolist(),
    }
    privacy = PAIRWISE | {"colluding": colluding, "excess": rng.uniform(0.05, 0.9)}
    runner = started(SMALL | {"topology": graph, "problem": problem, "privacy": privacy})
    guard = runner.feature("guard")
    guard.noise = UnitNoise(guard._layout, 0)
    rows = np.argsort(guard._network.nodes)
    releases, radii = [], []
    guard.audit_callbacks.append(lambda request, noisy: releases.append((request, (noisy - request.v.numpy())[rows])))
    oracle = type(runner._oracles[0])
    clipped = oracle.clipped
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(oracle, "clipped", lambda f, x, clip, **k: radii.append(clip.radius) or clipped(f, x, clip, **k))
        runner.advance(3)

    assert len(releases) == len(radii) == 3
    assert radii[1].max() > 1.02 * radii[1].min()
    known_to = [{node} for node in range(n)] + [set(edge) for edge in edges]
    for (request, noise), radius in zip(releases, radii, strict=True):
        shifts = 2 * radius.numpy()[rows, 0] / sizes
        mu = worst_mu(noise, known_to, shifts, colluding) * guard.multipliers[request.charge.name]
        assert mu <= 1
        if is_equal and request.charge.name == "refresh":
            assert mu == pytest.approx(1, rel=1e-5)
        # The noise of the edges cancels in the weighted sum.
        np.testing.assert_allclose(weights @ noise[:, n:], 0, atol=1e-12 * np.abs(noise).max())


def test_noise_that_follows_each_nodes_own_radius_fails_that_test():
    """On a ring of six, one radius is twice the others, and each edge takes its larger one. Then mu is 1.43 / z."""
    secrets, radii = calibrated(nx.cycle_graph(6), 1), np.array([2.0, 1, 1, 1, 1, 1])
    of_edges = nx.incidence_matrix(nx.cycle_graph(6), edgelist=secrets.edges.tolist(), oriented=True).toarray()
    noise = np.hstack([np.diag(secrets.own**0.5 * radii), secrets.edge**0.5 * of_edges * radii[secrets.edges].max(1)])
    known_to = [{node} for node in range(6)] + [set(edge) for edge in secrets.edges.tolist()]
    assert worst_mu(noise, known_to, radii, 1) == pytest.approx(1.425966, rel=1e-5)


@pytest.mark.slow
def test_the_models_of_a_run_have_the_covariance_of_the_noise(tmp_path):
    """Zero features have no gradient, so one step leaves `-eta W noise` in 3,000 independent coordinates."""
    graph, dim = nx.cycle_graph(5), 3000
    result = fedsim.run(
        topology=graph,
        problem={"kind": "ridge", "l2": 0.1, "data": (np.zeros((15, dim)), np.linspace(0.1, 1, 15))},
        algorithm=DP,
        privacy={"multipliers": {"gradient": 1.3}, "delta": 1e-5, "trust": "pairwise"},
        schedule={"horizon": 1},
        record={"metrics": ["consensus"]},
        folder=tmp_path / "run",
    )
    laplacian = nx.laplacian_matrix(graph).toarray()
    noise = np.linalg.solve(np.eye(5) - laplacian / 3, np.stack([result.model(node) for node in range(5)])) / -0.1
    variances = result.facts["privacy"]["variances"]
    assert variances["own"] == pytest.approx([1.4 / 4] * 5)
    expected = (1.3 * 2 * 0.7 / 3) ** 2 * (np.diag(variances["own"]) + variances["edge"] * laplacian)
    whitened = np.linalg.solve(np.linalg.cholesky(expected), noise)
    np.testing.assert_allclose(whitened @ whitened.T / dim, np.eye(5), atol=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [DP | {"batch_rate": 0.5}, DIFF2])
def test_blocks_and_a_resumed_run_have_one_digest(tmp_path, monkeypatch, algorithm):
    """A resumed run takes its variances from the ledger, even if this machine would round them differently."""
    sections = SMALL | {"algorithm": algorithm, "checkpoint": {"every": 2}}
    whole = fedsim.run(sections, folder=tmp_path / "whole")
    assert fedsim.run(sections | {"engine": {"block": 1}}, folder=tmp_path / "blocks").digest == whole.digest
    interrupted_run(sections, folder=tmp_path / "resumed", at=5)
    calibration = pairwise._calibrated
    monkeypatch.setattr(pairwise, "_calibrated", lambda *keys: replace(calibration(*keys), edge=3.7))
    resumed = fedsim.resume(tmp_path / "resumed")
    assert resumed.digest == whole.digest
    assert resumed.facts["privacy"]["variances"] == whole.facts["privacy"]["variances"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"channel": {"drop": 0.2, "delay": 1}},
        {"mixing": {"kind": "matchings"}},
        {"cluster": CLUSTER | {"loss": 0.2}},
        {"cluster": CLUSTER | {"offline": 0.2}, "algorithm": DP},
        {"problem": NETWORK | {"dtype": "float32", "hidden": [3]}},
    ],
)
def test_faults_and_networks_keep_the_variances_and_the_budget(tmp_path, changes):
    """The secrets belong to the edges of the topology, whichever messages arrive."""
    result = fedsim.run(SMALL | changes, folder=tmp_path / "run")
    assert result.status == "finished"
    assert result.facts["privacy"]["epsilon"] == pytest.approx(3)
    assert result.facts["privacy"]["variances"]["edge"] == pytest.approx(3.597327, rel=1e-5)


@pytest.mark.slow
def test_the_largest_radius_is_counted(tmp_path):
    """Each of the five rounds of differences has one more sum, of 8 bytes up and down for each node."""
    local, paired = (
        fedsim.run(SMALL | {"privacy": PAIRWISE | {"trust": trust}}, folder=tmp_path / trust)
        for trust in ("local", "pairwise")
    )
    assert paired.last("bytes") - local.last("bytes") == 5 * 6 * 2 * 8
    assert paired.last("epsilon") == pytest.approx(local.last("epsilon"))


@pytest.mark.slow
def test_the_guarantee_names_its_observers(tmp_path):
    """Terminal and page state `colluding` and the simulation."""
    variants = {"none": {"privacy.colluding": 0}, "one": {}, "local": {"privacy.trust": "local"}}
    study = fedsim.run(SMALL | {"variants": variants}, folder=tmp_path / "study")
    none, one, _ = study.runs
    assert none.last("epsilon_server") == none.facts["privacy"]["epsilon_server"] == math.inf
    assert one.last("epsilon_server") == pytest.approx(3)
    texts = ["\n".join(statement(result.facts)) for result in (none, one, study)]
    assert "no node is protected from another (trust: pairwise, colluding: 0)" in texts[0]
    assert "any one curious node that also reads all messages (trust: pairwise, colluding: 1)" in texts[1]
    assert "no node is protected from another (weakest trust: pairwise, colluding: 0)" in texts[2]
    texts += [str(privacy_in_report(result)) for result in (none, one)]
    assert "colluding: 0, pairwise noise protects from an outsider" in texts[3]
    assert "colluding: 1" in texts[4]
    assert all("simulation that protects nobody" in text for text in texts)


@pytest.mark.parametrize(
    ("changes", "note"),
    [
        ({}, "only cancels after about 3 mixings"),
        ({"algorithm": DIFF2 | {"gossip": "auto"}}, None),
        ({"topology": {"kind": "star", "n": 6}}, "5.28 times a trusted server's variance, and 6 times"),
    ],
)
def test_few_mixings_and_stars_get_a_note(changes, note):
    """Enough mixings on a ring get none."""
    p = prepared_run(SMALL | changes)
    notes = [text for text in p.algorithm.notes(p.setting) if "pairwise" in text]
    assert [note in text for text in notes] == [True] * bool(note)


@pytest.mark.parametrize(("trust", "gossip"), [("pairwise", "auto"), ("local", None)])
def test_a_baseline_with_pairwise_noise_mixes_as_often_as_the_method(trust, gossip):
    """With its default of one mixing, it would keep much of the noise of the edges."""
    changes = {"algorithm": DIFF2 | {"gossip": "auto"}, "privacy": PAIRWISE | {"trust": trust}}
    study = load_study(SMALL | changes | {"baselines": ["dp_gossip"], "select": {"metric": "loss"}})
    baseline = next(run for run in study.tuning if run.parent_variant == "dp_gossip")
    assert baseline.privacy["trust"] == trust
    assert baseline.sections["algorithm"].get("gossip") == gossip


@dataclass(frozen=True)
class Subclass(DPGossip):
    pass


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"topology": {"kind": "server", "n": 6}, "algorithm": DP | {"kind": "dp_gd"}}, "only serves the built-in"),
        ({"algorithm": Subclass(eta=0.1, clip_grad=1)}, "only serves the built-in"),
        ({"privacy": PAIRWISE | {"trust": "local", "excess": 1}}, "privacy.excess: has no effect"),
        ({"privacy": PAIRWISE | {"colluding": 6}}, "privacy.colluding: got 6 for 6 nodes"),
        ({"privacy": PAIRWISE | {"colluding": 2}}, "needs the full noise"),
        ({"topology": {"kind": "ring", "n": 200}, "privacy": PAIRWISE | {"colluding": 2}}, "would take too long"),
        ({"topology": {"kind": "ring", "n": 1001}}, "supports 1,000 nodes"),
        ({"topology": nx.cycle_graph(6, nx.DiGraph)}, "pairwise needs an undirected graph"),
        ({"adversary": {"kind": "sign_flip", "nodes": [1]}}, "does not support an adversary"),
        (
            {"problem": NETWORK | {"local": ["2"]}},
            "problem.local: diff2_gossip always sends whole models. Remove the key$",
        ),
        ({"problem": {"kind": "logistic", "data": {"kind": "breast_cancer"}, "weights": [0, *[1] * 5]}}, "weight 0"),
    ],
)
def test_cases_without_a_proof_are_refused(changes, message):
    """The error comes before the run starts."""
    with pytest.raises(InputError, match=message):
        prepared_run(SMALL | changes)


def test_the_guard_refuses_releases_that_the_proof_does_not_cover():
    """A `Release` would get no noise, and unequal radii too little."""
    guard = started(SMALL).feature("guard")
    v, radii = torch.zeros(6, 3), torch.arange(1.0, 7)[:, None]
    for request, message in (
        (Release(0, v, Charge("refresh"), 1.0), "adds no noise to a Release"),
        (Perturb(1, v, Charge("difference"), radii), "with the same radius"),
    ):
        guard.answer([Spend(request.round, (request.charge,))], None)
        with pytest.raises(RunError, match=message):
            guard.answer([request], None)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [DP, DIFF2])
def test_the_audit_confirms_the_guarantee_against_the_worst_coalition(algorithm):
    """The best statistic reaches the claimed mu, and the whitened noise is independent."""
    p = prepared(algorithm, SMALL["problem"], PAIRWISE | {"epsilon": 20.0}, rounds=4, topology={"kind": "ring", "n": 6})
    verdict = audit(p, 2000)
    assert verdict.broken is None
    assert max(verdict.reach.values()) == pytest.approx(1, rel=1e-5)
    assert verdict.mu_measured == pytest.approx(verdict.mu_claimed, rel=0.1)
    assert verdict.noise == pytest.approx(dict.fromkeys(verdict.noise, 1), abs=0.04)
    assert abs(verdict.correlation["workers"]) < 0.05


@pytest.mark.slow
def test_the_audit_finds_the_heaviest_node_if_rows_are_not_in_its_order():
    """Node 2 has the largest weight and another row. Its canaries reach the claimed sensitivity, and no more."""
    graph = nx.Graph()
    graph.add_nodes_from(range(6))
    nx.add_cycle(graph, [0, 3, 1, 5, 2, 4])
    problem = {"kind": "logistic", "data": {"kind": "breast_cancer"}, "weights": [1, 1, 3, 1, 2, 1]}
    p = prepared_run(SMALL | {"topology": graph, "problem": problem, "schedule": {"horizon": 2}})
    assert p.topology.position[2] != 2
    verdict = audit(p, 160)
    assert verdict.broken is None
    assert verdict.reach["refresh"] == pytest.approx(1, rel=1e-4)


@pytest.mark.slow
def test_the_audit_detects_noise_that_only_hides_from_an_eavesdropper(tmp_path, monkeypatch):
    """On a ring of six, one curious node then sees a mu that is 1.205 times the claimed one."""
    sections = SMALL | {"algorithm": DP, "privacy": PAIRWISE | {"epsilon": 20}, "schedule": {"horizon": 2}}
    too_small = replace(calibrated(nx.cycle_graph(6), 0), colluding=1)
    with monkeypatch.context() as patch:
        patch.setattr(pairwise, "_calibrated", lambda *_: too_small)
        fedsim.run(sections, folder=tmp_path / "run")
    verdict = audit_run(tmp_path / "run", 2000)
    assert verdict.reach["gradient"] == pytest.approx(1.205279, rel=1e-5)
    assert verdict.mu_measured == pytest.approx(1.205 * verdict.mu_claimed, rel=0.06)
    assert "times the claimed value" in verdict.broken


@pytest.mark.slow
def test_a_comparison_says_once_which_variants_use_no_differences(tmp_path):
    """The period 1 is marked below the table, and other periods are not."""
    variants = {"off": {"algorithm.restart_period": 1}, "on": {}}
    study = fedsim.run(SMALL | {"variants": variants, "seeds": 2}, folder=tmp_path / "study")
    assert str(study).count("off: restart_period=1 uses no differences") == str(study).count("uses no diff") == 1
    notes = [str(run.facts["notes"]) for run in study.runs]
    assert ["no differences are used" in text for text in notes] == [True, True, False, False]
