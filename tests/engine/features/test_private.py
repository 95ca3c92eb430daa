"""Private algorithms and their guard: limits without noise, noise sizes, sensitivity, trust, budget, books."""

import json
import math
import shutil

import numpy as np
import pytest
import torch
from support.private_cases import (
    BVR,
    CLIPPED,
    GD,
    LOGISTIC,
    Silent,
    answer,
    gd,
    played,
    prepared,
    problem,
    run,
    scenario,
)

import fedsim
from fedsim.api.privacy import Charge, Release, Spend
from fedsim.api.problem import Problem
from fedsim.engine.features.guard import Guard
from fedsim.engine.features.noise import system_normal
from fedsim.errors import InputError, RunError
from fedsim.parallel.layout import Layout
from fedsim.privacy.ledger import FILE, read
from fedsim.problems.dense_per_record import DenseRecords, Layer, cross_entropy_slope
from fedsim.results.folder import from_json, to_json
from fedsim.tools.audit.canaries import Canaries

UNEQUAL = {**LOGISTIC, "partition": {"kind": "dirichlet_sizes", "alpha": 1.0, "min_size": 20}}


@pytest.mark.parametrize("weights", ["uniform", "samples"])
def test_without_noise_federated_averaging_is_federated_averaging(weights):
    """q = 1, no radius: local steps on each client's own mean loss, a mean by the objective's weights; to 1e-11.

    One step is gradient descent on the objective; by samples, clients count by their numbers of records once.
    """
    p, plain = (problem({**UNEQUAL, "weights": w}) for w in (weights, "uniform"))
    shares = p.records / p.records.sum() if weights == "samples" else np.full(5, 0.2)
    x = torch.zeros(p.dim, dtype=torch.float64)
    for _ in range(6):
        y = x.expand(5, -1).contiguous()
        for _ in range(3):
            y = y - 0.25 * plain.gradient(y, np.arange(5))
        x = torch.from_numpy(shares) @ y
    found = {
        steps: answer(played(prepared({"kind": "dp_fedavg", "eta": 0.25, "local_steps": steps}, live=p, rounds=6), 6))
        for steps in (1, 3)
    }
    assert float((found[3] - x).norm() / x.norm()) < 1e-11
    descended = gd(p, 6, 0.25)
    assert float((found[1] - descended).norm() / descended.norm()) < 1e-11


@pytest.mark.parametrize("kind", ["dp_sgd", "dp_srm"])
def test_without_noise_and_with_all_records_private_sgd_is_gradient_descent(kind):
    """q = 1 and no radii: GD to 1e-11, with recursive momentum, too."""
    p = prepared({"kind": kind, "eta": 0.25, "batch_rate": 1.0}, rounds=10)
    plain = gd(p.problem, 10, 0.25)
    assert float((answer(played(p, 10)) - plain).norm() / plain.norm()) < 1e-11


@pytest.mark.slow
@pytest.mark.parametrize("trust", ["central", "secagg", "local"])
def test_noise_has_the_size_that_was_promised(trust):
    """Zero gradients: refreshes have std z1 2 C1/(P n_min), differences z2 2 C2 rho/(P n_min); local sqrt(P) times.

    Of 20 rounds and dim 4,000, within 4 standard errors; rounds are uncorrelated.
    """
    n, dim, records = 10, 4000, 100
    p = prepared(
        {**GD, "restart_period": 4, "clip_grad": 2.0, "clip_diff": 3.0},
        n=n,
        rounds=20,
        live=Silent(n, records, dim),
        privacy={"multipliers": {"refresh": 2.0, "difference": 3.0}, "trust": trust},
    )
    heard = []
    played(p, 20, taps=[lambda release, seen: heard.append((release, seen))])
    scale = 2 / (n * (records // n)) * (math.sqrt(n) if trust == "local" else 1)
    rows = []
    for release, seen in heard:
        z = {"refresh": 2.0, "difference": 3.0}[release.charge.name]
        rows.append((seen.mean(axis=0) if trust == "local" else seen[0]) / (z * scale * release.radius))
    assert len(rows) == 20
    for row in rows:
        assert abs(row.std() - 1) < 4 / math.sqrt(2 * dim)
        assert abs(row.mean()) < 4 / math.sqrt(dim)
    correlation = np.corrcoef(rows) - np.eye(20)
    assert np.abs(correlation).max() < 4.5 / math.sqrt(dim)
    radii = [release.radius for release, _ in heard if release.charge.name == "difference"]
    assert max(radii) > 2 * min(radii)


def test_workers_noises_are_independent():
    """With local trust, every message has separate noise, uncorrelated over workers and coordinates."""
    p = prepared(
        {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1.0}, n=4, rounds=1, live=Silent(4, 40, 5000),
        privacy={"multipliers": {"refresh": 1.0}, "trust": "local"},
    )  # fmt: skip
    heard = []
    played(p, 1, taps=[lambda release, seen: heard.append(seen)])
    assert np.abs(np.corrcoef(heard[0]) - np.eye(4)).max() < 4 / math.sqrt(5000)
    assert abs(np.corrcoef(heard[0][:, :-1].ravel(), heard[0][:, 1:].ravel())[0, 1]) < 4 / math.sqrt(20_000)


@pytest.mark.parametrize("weights", ["uniform", "samples"])
@pytest.mark.parametrize("relation", ["replace_one", "zero_out"])
def test_sensitivity_by_brute_force(weights, relation):
    """Noise off, data sets that differ in one record, unequal sizes: no release moves more than k C max(w/n).

    Opposite saturated records of the worst worker reach it to 1e-3.
    """
    rng = np.random.default_rng(1)
    sizes, worst = np.array([7, 19, 4]), 2
    shares = sizes / sizes.sum() if weights == "samples" else np.full(3, 1 / 3)
    bound = (2 if relation == "replace_one" else 1) * float((shares / sizes).max())
    largest = 0.0
    for trial in range(40):
        worker = worst if trial < 5 else int(rng.integers(3))
        base = Canaries(sizes, shares, np.ones(3), np.array([0, 1, 2]))
        other = np.ones(3)
        other[worker] = -1.0 if relation == "replace_one" else 0.0
        moved = Canaries(sizes, shares, other, np.array([0, 1, 2]))
        x, y = (torch.from_numpy(0.1 * rng.normal(size=(1, 3))) for _ in range(2))
        for radius, before in ((0.8, None), (0.05, y)):
            a, b = (released(p, x, radius, before) for p in (base, moved))
            ratio = float((a - b).norm()) / (bound * radius)
            assert ratio <= 1 + 1e-6
            largest = max(largest, ratio) if worker == worst or weights == "samples" else largest
    assert largest > 1 - 1e-3


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["diff2_gd", "dp_fedavg"])
def test_no_record_makes_a_release_infinite(kind):
    """A record of 1e200 in a network: releases stay finite, and within their radii of those without it."""
    features = np.random.default_rng(0).normal(size=(12, 3))
    plain, odd = features.copy(), features.copy()
    odd[5] = 1e200
    plain[5] = 0.0
    user = {"kind": "dp_fedavg", "eta": 0.1, "clip_model": 0.5}
    algorithm, radius = (user, 0.5) if kind == "dp_fedavg" else ({**CLIPPED, "restart_period": 3}, 0.5)
    heard = []
    for table in (plain, odd):
        p = prepared(algorithm, live=regression(table), n=2, rounds=4)
        played(p, 4, taps=[lambda release, seen: heard.append(seen[0])])
    assert np.isfinite(heard).all()
    bound = 2 * radius * (1 / 2 if kind == "dp_fedavg" else 1 / 12)
    assert np.linalg.norm(heard[0] - heard[4]) <= bound * (1 + 1e-9)


def regression(features):
    from fedsim.data.table import Data
    from fedsim.problems.models.mlp import mlp
    from fedsim.problems.networks.module import ModuleProblem

    data = Data(features, np.arange(12) / 10, {}, "made", "regression", (), ("a", "b", "c"))
    return ModuleProblem(mlp(3, 1, [4], 0, "relu"), data, [np.arange(6), np.arange(6, 12)], "mean_square")


def released(p, x, radius, before):
    """Return the exact mean that a release would add noise to."""
    from fedsim.api.privacy import Clip
    from fedsim.columns import Counts
    from fedsim.engine.oracle import BlockOracle
    from fedsim.engine.streams import Streams

    f = BlockOracle(p, np.arange(p.n), Streams(0), Counts())
    return (torch.from_numpy(p.shares)[:, None] * f.clipped(x, Clip(radius), before)).sum(dim=0)


class Network(Problem):
    """Two workers with separate records, for the gradients of a small network."""

    def __init__(self, features, labels):
        self.features, self.labels = features, labels
        self.layers = [Layer(4, 6), Layer(6, 3)]
        self.n, self.dim = len(features), sum(layer.size for layer in self.layers)
        self.records = np.array([len(part) for part in features])

    def gradient(self, x, nodes, batch=None):
        raise NotImplementedError

    def loss(self, x, nodes):
        raise NotImplementedError

    def per_record(self):
        def of(node, chosen):
            return self.features[node][chosen], self.labels[node][chosen]

        return DenseRecords(self.layers, "softplus", cross_entropy_slope, of)


@pytest.mark.slow
def test_random_neighbours_never_move_a_release_further():
    """A network's records, one replaced by a random other: within 2 C/(P n_min) for gradients and differences."""
    rng = np.random.default_rng(0)
    sizes = (9, 30)
    features = [torch.from_numpy(rng.normal(size=(size, 4))) for size in sizes]
    labels = [torch.from_numpy(rng.integers(0, 3, size)) for size in sizes]
    p = Network(features, labels)
    bound = 2 * float((p.shares / p.records).max())
    for trial in range(60):
        node, record = trial % 2, int(rng.integers(9))
        changed, others = [part.clone() for part in features], [part.clone() for part in labels]
        changed[node][record] = torch.from_numpy(rng.normal(size=4) * 10 ** rng.uniform(-2, 3))
        others[node][record] = int(rng.integers(3))
        x, y = (torch.from_numpy(rng.normal(size=(1, p.dim))) for _ in range(2))
        for radius, before in ((0.3, None), (1e-2, y)):
            moved = released(p, x, radius, before) - released(Network(changed, others), x, radius, before)
            assert float(moved.norm()) <= bound * radius * (1 + 1e-6)


REFUSED = [
    ({**CLIPPED, "clip_diff": None}, {"epsilon": 1.0}, "clip_diff: missing. Set a clipping radius"),
    (CLIPPED, {}, "got neither of epsilon and multipliers"),
    (CLIPPED, {"epsilon": 1.0, "multipliers": {"refresh": 1.0}}, "got both of epsilon and multipliers"),
    (CLIPPED, {"epsilon": 1.0, "unit": "user"}, "diff2_gd protects single records. Set unit: record"),
    ({"kind": "dp_fedavg", "eta": 1.0, "clip_model": 1.0}, {"epsilon": 1.0}, "protects single users. Set unit: user"),
    (CLIPPED, {"epsilon": 1.0, "trust": "secagg", "honest": 9}, "got 9 with trust 'secagg' and 5 workers"),
    (CLIPPED, {"epsilon": 1.0, "honest": 2}, "honest: got 2 with trust 'central'"),
    ({**BVR, "clip_local": None}, {"epsilon": 1.0, "relation": "zero_out"}, "clip_local: missing"),
    (
        {"kind": "dp_fedavg", "eta": 1.0, "clip_model": 1.0, "client_rate": 0.5},
        {"epsilon": 1.0, "unit": "user", "trust": "secagg", "relation": "add_remove"},
        "client_rate: got 0.5 with trust 'secagg'",
    ),
    (
        {"kind": "dp_fedavg", "eta": 1.0, "clip_model": 1.0, "client_rate": 0.01},
        {"epsilon": 1.0, "unit": "user", "relation": "add_remove", "delta": 0.5},
        "sampled only with probability 0.11, so no noise would be needed",
    ),
    ({"kind": "gradient_tracking", "eta": 0.1}, {"epsilon": 1.0}, "is not differentially private. Use one of diff2"),
    ({**CLIPPED, "restart_period": "auto"}, {"multipliers": {"refresh": 1.0, "difference": 1.0}}, "auto needs"),
]  # fmt: skip


@pytest.mark.parametrize(("algorithm", "privacy", "words"), REFUSED, ids=lambda v: v if isinstance(v, str) else "")
def test_promises_that_cannot_be_kept_are_refused(algorithm, privacy, words, tmp_path):
    """Each contradiction is named before anything is released."""
    content = scenario(algorithm)
    content["privacy"] = {"delta": 1e-5, **privacy}
    with pytest.raises(InputError, match=words):
        fedsim.run(content, folder=tmp_path / "out")
    assert not (tmp_path / "out" / FILE).exists()


@pytest.mark.slow
def test_secure_aggregation_adds_shares_that_make_the_central_noise():
    """The sum's variance is the central one to 2 %; with h honest workers the shares are sqrt(P/h) larger."""
    n, dim = 8, 40_000
    for honest, factor in ((None, 1.0), (4, math.sqrt(2))):
        p = prepared(
            {"kind": "dp_gd", "eta": 1.0, "clip_grad": 1.0}, n=n, rounds=1, live=Silent(n, 80, dim),
            privacy={"multipliers": {"refresh": 1.0}, "trust": "secagg", **({"honest": honest} if honest else {})},
        )  # fmt: skip
        heard = []
        played(p, 1, taps=[lambda release, seen, heard=heard: heard.append(seen)])
        assert heard[0].shape == (1, dim)  # the sum is all that is seen
        assert heard[0].std() == pytest.approx(factor * 2 / 80, rel=0.02)


def test_missing_workers_are_refused_unless_provided_for():
    """Under secagg a release without all shares raises; with `honest` at most so many, it does not."""
    rows = np.array([True, True, True, False])
    for honest, refused in ((None, True), (3, False)):
        p = prepared(
            {"kind": "dp_gd", "eta": 1.0, "clip_grad": 1.0}, n=4, rounds=1, live=Silent(4, 8, 3),
            privacy={"multipliers": {"refresh": 1.0}, "trust": "secagg", **({"honest": honest} if honest else {})},
        )  # fmt: skip
        made = played(p, 0)
        made._network.answer([Spend(0, (Charge("refresh"),))])
        release = Release(0, torch.zeros(4, 3, dtype=torch.float64), Charge("refresh"), 1.0, rows)
        if refused:
            with pytest.raises(RunError, match="3 of 4 workers take part"):
                made._network.answer([release])
        else:
            assert made._network.answer([release])[0].shape == (1, 3)


def test_nothing_is_released_that_was_not_spent_for():
    """A release without leave is a mistake of the algorithm, and named; so is a second one for the same charge.

    Two releases with one noise would give the noise away.
    """
    p = prepared({"kind": "dp_gd", "eta": 1.0, "clip_grad": 1.0}, privacy={"epsilon": 1.0})
    made = played(p, 0)
    release = Release(0, torch.zeros(5, 30, dtype=torch.float64), Charge("refresh"), 1.0)
    with pytest.raises(RunError, match="release 'refresh' of round 0 has no budget reserved"):
        made._network.answer([release])
    made._network.answer([Spend(0, (Charge("refresh"),))])
    made._network.answer([release])
    with pytest.raises(RunError, match="release 'refresh' of round 0 has no budget reserved"):
        made._network.answer([release])


@pytest.mark.parametrize(("number", "step"), [(1 << 24, 0), (0, 1 << 8)])
def test_places_without_noise_of_their_own_are_refused(number, step):
    """Rounds and steps without a separate random stream would share noise, so they raise an error."""
    p = prepared({"kind": "dp_gd", "eta": 1.0, "clip_grad": 1.0}, privacy={"epsilon": 1.0})
    made, charge = played(p, 0), Charge("refresh", step)
    made._network.answer([Spend(number, (charge,))])
    with pytest.raises(RunError, match="independent noise"):
        made._network.answer([Release(number, torch.zeros(5, 30, dtype=torch.float64), charge, 1.0)])


@pytest.mark.slow
@pytest.mark.parametrize("trust", ["central", "secagg", "local"])
def test_blocks_change_no_bit_of_a_private_run(trust):
    """Blocks of 1, 2, 3 rows and all give the same bits under every trust model, sampling included."""
    for algorithm, relation in ((CLIPPED, "replace_one"), (BVR, "zero_out")):
        p = prepared(algorithm, privacy={"epsilon": 2.0, "trust": trust, "relation": relation}, rounds=6)
        first, *others = [answer(played(p, 6, block)) for block in ("auto", 1, 2, 3)]
        assert all(torch.equal(first, other) for other in others)


@pytest.mark.slow
def test_the_result_says_what_was_spent_and_against_whom(tmp_path):
    """Columns epsilon and epsilon_server, run.json per worker and observer, non-private columns, the ledger's sum."""
    for trust in ("central", "secagg", "local"):
        result = run(tmp_path, trust, privacy={"trust": trust})
        facts, last = result.facts["privacy"], result.metrics.iloc[-1]
        assert last["epsilon"] == pytest.approx(2.0, rel=1e-6)
        assert math.isinf(last["epsilon_server"]) == (trust == "central")
        assert (facts["relation"], facts["unit"], facts["trust"]) == ("replace_one", "record", trust)
        assert max(facts["epsilon_by_worker"]["broadcasts"]) == facts["epsilon"]
        assert not facts["secure_noise"]
        assert result.facts["non_private"]["columns"] == ["distance", "consensus", "loss"]
        _, entries = read((result.folder / FILE).read_text())
        assert len(entries) == facts["releases"] == 12


def test_a_budget_ends_the_run_with_what_it_has(tmp_path):
    """`stop: {epsilon}` refuses the release that would pass it: nothing of that round is computed, the run finishes."""
    result = run(tmp_path, "out", stop={"epsilon": 1.0}, rounds=40, record={"every": 1})
    assert result.status == "finished"
    assert result.facts["stopped_by"].startswith("epsilon: round ")
    rounds = int(result.metrics["round"].iloc[-1])
    assert result.metrics["epsilon"].iloc[-1] <= 1.0
    assert len(read((result.folder / FILE).read_text())[1]) == rounds < 40
    differences = rounds - math.ceil(rounds / 5)
    assert result.metrics["gradients"].iloc[-1] == 5 * (rounds + differences)  # none of the refused round


@pytest.mark.slow
def test_resuming_spends_nothing_twice_and_forgets_nothing(tmp_path, monkeypatch):
    """Killed after a checkpoint and resumed: the same digest, and the ledger charges replayed rounds once.

    With secure noise replayed rounds are other releases: they are charged again, and the budget ends the run.
    """
    from fedsim.privacy import ledger

    whole = run(tmp_path, "whole", rounds=12, checkpoint={"every": 4}, record={"every": 1})
    kept = ledger.Ledger.write

    for secure in (False, True):
        name, count = f"killed-{secure}", 0

        def write(self, entries):
            nonlocal count
            kept(self, entries)
            count += 1
            if count == 11:
                raise KeyboardInterrupt

        monkeypatch.setattr(ledger.Ledger, "write", write)
        with pytest.raises(KeyboardInterrupt):
            run(
                tmp_path,
                name,
                privacy={"secure_noise": secure},
                rounds=12,
                checkpoint={"every": 4},
                record={"every": 1},
            )
        monkeypatch.setattr(ledger.Ledger, "write", kept)
        again = fedsim.resume(tmp_path / name)
        _, entries = read((again.folder / FILE).read_text())
        if secure:
            assert again.facts["stopped_by"].startswith("epsilon: round 9")
            assert max(entry.attempt for entry in entries) == 1
            assert again.facts["privacy"]["epsilon"] <= 2.0
        else:
            assert again.digest == whole.digest
            assert len(entries) == 12
            assert again.facts["privacy"]["epsilon"] == whole.facts["privacy"]["epsilon"]


@pytest.mark.slow
def test_a_ledger_that_is_gone_or_of_another_promise_stops_a_resume(tmp_path, monkeypatch):
    """Deleting the ledger, changing it, the weights or the promise does not give the budget back."""
    from fedsim.privacy import ledger

    kept, count = ledger.Ledger.write, 0

    def write(self, entries):
        nonlocal count
        kept(self, entries)
        count += 1
        if count == 9:
            raise KeyboardInterrupt

    monkeypatch.setattr(ledger.Ledger, "write", write)
    with pytest.raises(KeyboardInterrupt):
        run(tmp_path, "out", checkpoint={"every": 4}, record={"every": 1})
    monkeypatch.setattr(ledger.Ledger, "write", kept)
    file = tmp_path / "out" / FILE
    text = file.read_text()
    file.write_text(text.replace('"delta": 1e-05', '"delta": 1e-06', 1))
    with pytest.raises(RunError, match=r"started under .*, but the scenario now says"):
        fedsim.resume(tmp_path / "out")
    header, _ = read(text)
    file.write_text(text.replace(json.dumps(header["exposure"]), json.dumps([0.5, *header["exposure"][1:]]), 1))
    with pytest.raises(RunError, match="numbers or weights of records have changed"):
        fedsim.resume(tmp_path / "out")
    file.write_text(text.replace('"release": "refresh", "z": ', '"release": "refresh", "z": 1', 1))
    with pytest.raises(RunError, match="releases are not those that the checkpoint has counted"):
        fedsim.resume(tmp_path / "out")
    file.unlink()
    with pytest.raises(RunError, match="contains 0 releases, but the checkpoint has counted"):
        fedsim.resume(tmp_path / "out")
    shutil.rmtree(tmp_path / "out/checkpoint")  # no checkpoint remembers; the metrics do
    for lines in (1, 5):
        file.write_text("\n".join(text.split("\n")[:lines]) + "\n")
        with pytest.raises(RunError, match="releases are missing"):
            fedsim.resume(tmp_path / "out")


def test_a_release_is_on_disk_before_its_noise_is_drawn(tmp_path, monkeypatch):
    """Every line has left the process; with secure noise, one call per round forces it to disk."""
    from fedsim.engine.features.noise import Noise
    from fedsim.privacy import ledger

    forced, drawn = [], []
    monkeypatch.setattr(ledger.os, "fsync", lambda descriptor: forced.append(descriptor))
    kept = Noise.common_normal

    def noise(self, name, step, dim):
        _, entries = read((tmp_path / where / FILE).read_text())
        drawn.append((len(entries), len(forced)))
        return kept(self, name, step, dim)

    monkeypatch.setattr(Noise, "common_normal", noise)
    for where, secure in (("plain", False), ("secure", True)):
        forced.clear()
        drawn.clear()
        run(tmp_path, where, privacy={"secure_noise": secure}, rounds=6, checkpoint={"minutes": 0})
        releases = list(range(1, 7))
        assert [entries for entries, _ in drawn] == releases
        assert len(drawn) == 6
        assert [calls - drawn[0][1] for _, calls in drawn] == ([0, 1, 2, 3, 4, 5] if secure else [0] * 6)


def test_infinite_epsilons_are_json_that_any_program_reads(tmp_path):
    """`run.json` and what `--json` prints hold the word inf, not a bare Infinity, and are read back as numbers."""

    def strict(name):
        raise AssertionError(f"{name} is no JSON")

    result = run(tmp_path, "out", rounds=2)
    plain = json.loads((result.folder / "run.json").read_text(), parse_constant=strict)
    assert plain["privacy"]["epsilon_server"] == "inf"
    assert result.facts["privacy"]["epsilon_server"] == math.inf
    assert result.facts["privacy"]["epsilon_by_worker"]["server"] == [math.inf] * 5
    summary = result.summary()
    printed = json.loads(to_json(summary), parse_constant=strict)
    assert (printed["last"]["epsilon_server"], summary["last"]["epsilon_server"]) == ("inf", math.inf)
    odd = {"name": "inf", "x": [math.nan, -math.inf, 1.5, 2, None, True], "y": {"z": np.float64(math.inf)}}
    back = from_json(to_json(odd))
    assert repr(back) == repr({**odd, "y": {"z": math.inf}})


@pytest.mark.slow
def test_secure_noise_is_not_reproducible_and_says_so(tmp_path):
    """Two runs from the operating system's entropy differ; the result says where its noise is from."""
    one, other = (run(tmp_path, name, privacy={"secure_noise": True}) for name in ("one", "other"))
    assert one.digest != other.digest
    assert one.facts["privacy"]["secure_noise"]
    draws = system_normal(200_001)
    assert abs(draws.mean()) < 4 / math.sqrt(200_000)
    assert abs(draws.var() - 1) < 4 * math.sqrt(2 / 200_000)


def test_runs_never_share_noise(tmp_path):
    """Two scenarios with one seed draw different noise: the difference of their first releases is not noise-free."""
    one = run(tmp_path, "one", privacy={"epsilon": 1.0}, rounds=1)
    other = run(tmp_path, "other", {**CLIPPED, "eta": 0.5}, {"epsilon": 1.0}, rounds=1)
    keys = [read((r.folder / FILE).read_text())[1][0].key for r in (one, other)]
    assert keys[0] != keys[1]


@pytest.mark.slow
def test_a_study_is_composed_and_must_promise_one_thing(tmp_path):
    """Four seeds spend four budgets; variants that mix relations or units are refused; unprotected runs are named.

    Tables have epsilon beside the loss, infinite where nothing was promised.
    """
    from fedsim.privacy.gaussian import epsilon_of, mu_of

    content = scenario(CLIPPED, privacy={"epsilon": 1.0}, seeds=4)
    study = fedsim.run(content, folder=tmp_path / "seeds")
    together = study.facts["privacy"]
    assert together["epsilon"] == pytest.approx(epsilon_of(2 * mu_of(1.0, 1e-5), 1e-5), rel=1e-6)
    mixed = {**content, "seeds": 1, "variants": {"a": {}, "b": {"privacy.relation": "zero_out"}}}
    with pytest.raises(InputError, match="relation: got 'replace_one' in a, and 'zero_out' in b"):
        fedsim.run(mixed, folder=tmp_path / "mixed")
    plain = {**content, "seeds": 1, "variants": {"a": {}, "b": {"privacy": None}}}
    study = fedsim.run(plain, folder=tmp_path / "plain")
    together = study.facts["privacy"]
    assert (together["unprotected_runs"], math.isinf(together["epsilon"])) == (1, True)
    assert together["epsilon_of_private_runs"] == pytest.approx(1.0, rel=1e-6)
    for question in ({"at": ("round", 12)}, {"to": ("loss", 10)}):
        assert study.compare(**question)["epsilon"].tolist() == pytest.approx(
            [1.0 if "at" in question else 0.0, math.inf], rel=1e-6
        )


@pytest.mark.slow
def test_check_tells_epsilon_for_noise_and_noise_for_epsilon():
    """The multipliers that an epsilon needs spend that epsilon, with sampling, too."""
    sampled = {"kind": "dp_sgd", "eta": 0.1, "clip_grad": 1.0, "batch_rate": 0.3}
    for algorithm, relation in ((CLIPPED, "replace_one"), (sampled, "zero_out")):
        wanted = scenario(algorithm, privacy={"epsilon": 2.0, "relation": relation})
        needed = {c["name"][2:]: c["value"] for c in fedsim.check(wanted)[0]["constants"] if c["name"][:2] == "z "}
        given = scenario(algorithm, privacy={"multipliers": needed, "relation": relation})
        found = {c["name"]: c["value"] for c in fedsim.check(given)[0]["constants"]}
        assert found["epsilon"] == pytest.approx(2.0, rel=1e-3)


@pytest.mark.parametrize(
    ("algorithm", "unit", "units"),
    [(CLIPPED, "record", 569), ({"kind": "dp_fedavg", "eta": 1.0, "clip_model": 1.0}, "user", 5)],
)
def test_a_delta_that_allows_publishing_a_unit_is_told(algorithm, unit, units):
    """From one over the number of units on, the promise would be kept by publishing one of them at random."""
    for delta, told in ((1 / units, True), (0.9 / units, False)):
        given = scenario(algorithm, privacy={"epsilon": 2.0, "unit": unit, "delta": delta})
        (facts,) = fedsim.check(given)
        assert any(f"sampled at random from {units}" in note for note in facts["warnings"]) is told


@pytest.mark.slow
def test_unequal_workers_pay_by_their_weight(tmp_path):
    """The record of the smallest worker counts; with weights by samples all records pay the same."""
    sizes = {**LOGISTIC, "partition": {"kind": "dirichlet_sizes", "alpha": 1.0, "min_size": 20}}
    by_worker = run(tmp_path, "a", section=sizes).facts["privacy"]["epsilon_by_worker"]["broadcasts"]
    assert max(by_worker) == pytest.approx(2.0, rel=1e-6)
    assert min(by_worker) < 1.5
    equal = run(tmp_path, "b", section={**sizes, "weights": "samples"}).facts["privacy"]["epsilon_by_worker"]
    assert equal["broadcasts"] == pytest.approx([2.0] * 5, rel=1e-6)


def test_guard_without_privacy_is_a_plain_sum():
    """Without a section releases are sums with the objective's weights, and nothing is written."""
    p = problem(LOGISTIC)
    from fedsim.topology.build import build

    guard = Guard(None, {}, p, Layout(build("server:n=5")), 0)
    assert guard.ledger is None
    assert guard.columns() == guard.facts() == {}
