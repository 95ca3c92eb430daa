"""The audit: passes what is right, and catches halved noise, wrong constants and the published code's weights."""

import importlib
import json
import math
import re

import numpy as np
import pytest
import torch
from support.private_cases import prepared, scenario
from typer.testing import CliRunner

import fedsim
from fedsim.api.per_record import Explicit
from fedsim.cli.main import app
from fedsim.engine import clipped_gradients
from fedsim.engine.features import guard, noise
from fedsim.errors import InputError
from fedsim.privacy import clipping, gaussian, ledger, noise_multipliers
from fedsim.privacy.bounds import certified_epsilon, separation, simulated_delta
from fedsim.privacy.clipping import clipped_sum
from fedsim.privacy.ledger import FILE
from fedsim.problems.analytic.shared_curvature import Same, ShiftedRecords
from fedsim.results.folder import write_facts
from fedsim.tools.audit.audit import audit

ALGORITHM = {"kind": "diff2_gd", "eta": 1.0, "restart_period": 5, "clip_grad": 1.0, "clip_diff": 1.0}
DATA = {"kind": "shared_curvature", "records": 3302, "dim": 5}  # n_p = 1651: nine chunks of 200, the last of 51


FEW = {**DATA, "records": 400}


@pytest.fixture(scope="module", autouse=True)
def _shared_simulations():
    """Audits with the same releases, epsilon and random numbers share their simulation of a million privacy losses."""
    results = {}

    def shared(releases, epsilon, draws, rng, replaced):
        key = tuple(releases), epsilon, draws, str(rng.bit_generator.state), replaced
        if key not in results:
            results[key] = simulated_delta(releases, epsilon, draws, rng, replaced)
        return results[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(importlib.import_module(audit.__module__), "simulated_delta", shared)
        yield


def mechanism(epsilon, data=DATA, rounds=20, **privacy):
    return prepared(ALGORITHM, data, {"epsilon": epsilon, **privacy}, n=2, rounds=rounds)


@pytest.mark.parametrize("epsilon", [1.0, pytest.param(3.0, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("trust", "relation"),
    [
        ("central", "replace_one"),
        pytest.param("central", "zero_out", marks=pytest.mark.slow),
        pytest.param("secagg", "replace_one", marks=pytest.mark.slow),
        pytest.param("local", "replace_one", marks=pytest.mark.slow),
    ],
)
def test_a_right_mechanism_passes(epsilon, trust, relation):
    """One record moves releases as far as their noise is made for, which has its size; less is certified than claimed.

    mu is measured within 4 standard errors of 2,000 trials.
    """
    verdict = audit(mechanism(epsilon, FEW, trust=trust, relation=relation), 2000)
    assert verdict.broken is None
    assert verdict.claimed == pytest.approx(epsilon)
    assert 0 <= verdict.certified < epsilon
    assert verdict.reach == {"refresh": pytest.approx(1), "difference": pytest.approx(1)}
    assert verdict.own_reach == {"refresh": pytest.approx(1), "difference": pytest.approx(1)}
    assert verdict.noise == {"refresh": pytest.approx(1, abs=0.03), "difference": pytest.approx(1, abs=0.03)}
    assert set(verdict.correlation) == {"rounds", "coordinates", *(["workers"] if trust == "local" else [])}
    assert all(abs(value) < 0.2 for value in verdict.correlation.values())
    assert abs(verdict.mu_measured - verdict.mu_claimed) < 4 * 2 / math.sqrt(verdict.trials / 2)


@pytest.mark.slow
@pytest.mark.long
def test_many_trials_measure_mu_within_five_percent():
    """With many trials mu is within 5 % of the claim, and much of the claim is certified."""
    verdict = audit(mechanism(3.0, FEW), 80_000)
    assert verdict.mu_measured == pytest.approx(verdict.mu_claimed, rel=0.05)
    assert 1.5 < verdict.certified <= 3.0


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    [{**ALGORITHM, "kind": "diff2_gossip", "eta": 0.1}, {"kind": "dp_gossip", "eta": 0.1, "clip_grad": 1.0}],
)
def test_the_privacy_loss_on_a_ring_is_the_claimed_one(algorithm, monkeypatch):
    """The measured mu matches although each node has its own model, and doubles in a copy with half the noise."""
    p = prepared(algorithm, FEW, {"epsilon": 20.0, "trust": "local"}, rounds=10, topology={"kind": "ring", "n": 5})
    verdict = audit(p, 4000)
    assert verdict.broken is None
    assert verdict.mu_measured == pytest.approx(verdict.mu_claimed, rel=0.05)
    assert verdict.reach == pytest.approx(dict.fromkeys(verdict.noise, 1))
    assert verdict.own_reach == pytest.approx(dict.fromkeys(verdict.noise, 1))

    normal = noise.Noise.normal
    monkeypatch.setattr(noise.Noise, "normal", lambda *arguments: normal(*arguments) / 2)
    halved = audit(p, 2000)
    assert "times what is claimed" in halved.broken
    assert halved.mu_measured == pytest.approx(2 * verdict.mu_claimed, rel=0.1)


def records_weigh(times):
    """Have the problem take its gradients for so many times shorter than they are: clipping lets more through."""

    def defect(monkeypatch):
        for signals in (Explicit, ShiftedRecords, Same):
            kept = signals.squared_norms
            monkeypatch.setattr(signals, "squared_norms", lambda s, kept=kept: kept(s) / times**2)

    return defect


def weights_believed_a_tenth(monkeypatch):
    """Have the noise made for records that weigh a tenth of what they do."""
    kept = guard.Guard._unit_weights.fget
    monkeypatch.setattr(guard.Guard, "_unit_weights", property(lambda self: kept(self) / 10))


def accountant_off_by_two(monkeypatch):
    """Take half of mu, wherever it is turned into epsilon and back."""
    monkeypatch.setattr(ledger, "epsilon_of", lambda mu, delta: gaussian.epsilon_of(mu / 2, delta))
    monkeypatch.setattr(ledger, "mu_of", lambda epsilon, delta: 2 * gaussian.mu_of(epsilon, delta))
    monkeypatch.setattr(noise_multipliers, "mu_of", lambda epsilon, delta: 2 * gaussian.mu_of(epsilon, delta))
    noise_multipliers._calibrated.cache_clear()


def calibration_off_by_two(monkeypatch):
    """Take half of mu for the noise alone: the ledger then tells."""
    monkeypatch.setattr(noise_multipliers, "mu_of", lambda epsilon, delta: 2 * gaussian.mu_of(epsilon, delta))
    noise_multipliers._calibrated.cache_clear()


def noise_times(factor, kinds=("refresh", "difference")):
    """Multiply the noise of some kinds of releases."""

    def defect(monkeypatch):
        for name in ("common_normal", "normal"):
            kept = getattr(noise.Noise, name)

            def wrong(self, purpose, step, count, *nodes, kept=kept):
                return kept(self, purpose, step, count, *nodes) * (factor if purpose in kinds else 1.0)

            monkeypatch.setattr(noise.Noise, name, wrong)

    return defect


def averages_chunk_means(monkeypatch):
    """Do as the published code: means of chunks of 200 records, averaged with equal weight."""

    def published(gradients, node, records, weights, x, clip, before=None):
        parts = [records[begin : begin + 200] for begin in range(0, len(records), 200)]
        means = [clipped_sum(gradients, node, p, np.full(len(p), 1 / len(p)), x, clip, before) for p in parts]
        return sum(means) / len(means)

    monkeypatch.setattr(clipped_gradients, "clipped_sum", published)


def forgets_replacement(monkeypatch):
    """Take C/n for the sensitivity where a replaced record moves the mean by 2C/n."""
    for name in ("deviation", "message_deviations"):
        kept = getattr(guard.Guard, name)
        monkeypatch.setattr(guard.Guard, name, lambda *a, kept=kept: kept(*a) / 2)


def clips_nothing(monkeypatch):
    """Leave out the clipping."""
    monkeypatch.setattr(clipping, "factors", lambda squared, *_: torch.ones_like(squared))


def repeats_noise(monkeypatch):
    """Use the same noise in every round, as if the generator were created again."""
    for name in ("common_normal", "normal"):
        kept = getattr(noise.Noise, name)
        monkeypatch.setattr(
            noise.Noise, name, lambda self, what, step, count, *nodes, kept=kept: kept(self, what, 0, count, *nodes)
        )


def one_noise_for_all_workers(monkeypatch):
    """Let all workers add the same noise, although it should be independent."""
    kept = noise.Noise.common_normal
    monkeypatch.setattr(noise.Noise, "normal", lambda *a: np.repeat(kept(*a[:4]), 2, axis=0))


def one_noise_for_all_coordinates(monkeypatch):
    """Draw one number where a vector is needed."""
    for name in ("common_normal", "normal"):
        kept = getattr(noise.Noise, name)
        monkeypatch.setattr(
            noise.Noise,
            name,
            lambda s, what, step, n, *nodes, kept=kept: np.repeat(kept(s, what, step, 1, *nodes), n, axis=1),
        )


ALONE = "one noise for all workers"  # which draw noise of their own in the local model only
DEFECTS = {
    "half the noise": (noise_times(0.5), r"noise of a refresh is 0\.\d+ times what is claimed"),
    "nine tenths of the noise": (noise_times(0.9), r"noise of a refresh is 0\.\d+ times what is claimed"),
    "half the noise of differences": (noise_times(0.5, ["difference"]), r"noise of a difference is 0\.[45]"),
    "no noise of differences": (noise_times(0.0, ["difference"]), "noise of a difference is 0 times"),
    "chunk means": (averages_chunk_means, "one record changes a refresh by 3.597 times the sensitivity"),
    "C/n for 2C/n": (forgets_replacement, "one record changes a refresh by 2 times the sensitivity"),
    "no clipping": (clips_nothing, "one record changes a refresh by .* times the sens"),
    "records weigh ten times": (records_weigh(10), "one record of the data changes a refresh by 10 times"),
    "weights taken for a tenth": (weights_believed_a_tenth, "one record changes a refresh by 10 times"),
    "the accountant halves mu": (accountant_off_by_two, "the accountant is wrong: for epsilon .* but delta is"),
    "the calibration halves mu": (calibration_off_by_two, "the schedule uses epsilon .*, but privacy.epsilon is 0.1"),
    "the same noise every round": (repeats_noise, "noises of different rounds are correlated"),
    "one noise for all coordinates": (one_noise_for_all_coordinates, "noises of different coordinates are correlated"),
    ALONE: (one_noise_for_all_workers, "noises of different workers are correlated"),
}


@pytest.mark.parametrize(
    ("name", "trust"),
    [
        *((name, "central") for name in DEFECTS if name != ALONE),
        *(pytest.param(name, "local", marks=[] if name == ALONE else pytest.mark.slow) for name in DEFECTS),
    ],
)
def test_defects_are_caught_at_any_epsilon(monkeypatch, name, trust):
    """Each defect is named, also at epsilon 0.1 and with few trials, where statistics of the attack see nothing."""
    defect, words = DEFECTS[name]
    defect(monkeypatch)
    # 160 trials are one run for each group of canaries. Two defects only show in the noise of several runs.
    trials = {"nine tenths of the noise": 1000, "one noise for all coordinates": 320}.get(name, 160)
    verdict = audit(mechanism(0.1, DATA if name == "chunk means" else FEW, trust=trust), trials)
    noise_multipliers._calibrated.cache_clear()
    assert verdict.broken is not None
    assert re.search(words, verdict.broken)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("defect", "times", "certified"),
    [(noise_times(0.5), 2.0, 2.2), (averages_chunk_means, 3.597, 3.5)],
    ids=["half the noise", "chunk means"],
)
def test_the_attack_itself_certifies_the_worst_defects(monkeypatch, defect, times, certified):
    """Half the noise, and chunk means of equal weight (3.6 times the record's weight): mu is so many times the claim.

    More is certified than the correct mechanism's attack could (epsilon 3, 10,000 trials).
    """
    defect(monkeypatch)
    verdict = audit(mechanism(3.0, FEW if times == 2.0 else DATA, rounds=3), 10_000)
    assert verdict.mu_measured / verdict.mu_claimed == pytest.approx(times, rel=0.08)
    assert verdict.certified > certified
    assert verdict.broken is not None


@pytest.mark.slow
def test_the_certified_bound_is_valid_for_known_gaussians():
    """For two Gaussians mu apart the bound stays below the exact epsilon, and the separation is mu."""
    from fedsim.privacy.gaussian import epsilon_of

    rng = np.random.default_rng(0)
    for mu in (0.5, 1.0, 2.0):
        upper = rng.random(40_000) < 0.5
        statistic = rng.normal(size=40_000) + mu * upper
        bound = certified_epsilon(statistic, upper, 1e-5, 0.05)
        assert 0.3 * epsilon_of(mu, 1e-5) < bound < epsilon_of(mu, 1e-5)
        assert separation(statistic, upper) == pytest.approx(mu, abs=4 * 2 / 200)
    assert certified_epsilon(rng.normal(size=1000), rng.random(1000) < 0.5, 1e-5, 0.05) < 0.2


@pytest.mark.slow
def test_sampled_and_user_level_mechanisms_are_audited():
    """DP-SGD's batches and DP-FedAvg's clients: no contradiction, and something is certified at a large epsilon."""
    sampled = prepared(
        {"kind": "dp_sgd", "eta": 0.1, "clip_grad": 1.0, "batch_rate": 0.3}, DATA,
        {"multipliers": {"gradient": 1.0}, "relation": "add_remove"}, n=2, rounds=10,
    )  # fmt: skip
    verdict = audit(sampled, 4000)
    assert verdict.broken is None
    assert 0.5 < verdict.certified < verdict.claimed
    users = prepared(
        {"kind": "dp_fedavg", "eta": 1e-3, "clip_model": 1.0, "local_steps": 2},
        {**DATA, "records": 400}, {"epsilon": 3.0, "unit": "user"}, n=100, rounds=5,
    )  # fmt: skip
    verdict = audit(users, 4000)
    assert verdict.broken is None
    assert verdict.mu_measured == pytest.approx(verdict.mu_claimed, abs=4 * 2 / math.sqrt(4000))


def local_steps(**privacy):
    return prepared(
        {**ALGORITHM, "kind": "diff2_bvr_l_sgd", "eta": 0.3, "local_steps": 4, "batch_rate": 0.3, "clip_local": 1.0},
        FEW, {"multipliers": {"refresh": 4.0, "difference": 4.0, "local": 1.0}, "relation": "zero_out", **privacy},
        n=2, rounds=10,
    )  # fmt: skip


@pytest.mark.slow
def test_local_releases_are_heard(monkeypatch):
    """BVR-L-SGD's local steps: their shift is the claimed one; half of their noise alone breaks the claim."""
    verdict = audit(local_steps(), 3000)
    assert verdict.broken is None
    assert verdict.mu_measured == pytest.approx(verdict.mu_claimed, abs=4 * 2 / math.sqrt(1500))
    assert verdict.shift_claimed == pytest.approx(0.3 * math.sqrt(5 * 3))  # q/z, five turns of three releases
    assert verdict.shift_measured == pytest.approx(verdict.shift_claimed, rel=0.15)
    assert verdict.reach == {kind: pytest.approx(1) for kind in ("refresh", "difference", "local")}
    kept = noise.Noise.normal
    monkeypatch.setattr(noise.Noise, "normal", lambda *a: kept(*a) / 2)
    verdict = audit(local_steps(), 3000)
    assert verdict.mu_measured == pytest.approx(verdict.mu_claimed, abs=4 * 2 / math.sqrt(1500))
    assert verdict.shift_measured == pytest.approx(2 * verdict.shift_claimed, rel=0.15)
    assert re.search(r"the noise of a local is 0\.[45]", verdict.broken)


@pytest.mark.slow
def test_the_command_audits_a_run_and_its_books(tmp_path):
    """`fedsim audit RUN` ends with 0 and writes audit.json; a doctored ledger or report ends with 1; others with 2."""
    content = scenario(ALGORITHM, DATA, {"epsilon": 1.0}, n=2, rounds=10)
    folder = fedsim.run(content, folder=tmp_path / "run").folder
    ask = ["audit", str(folder), "--trials", "200", "--json"]
    good = CliRunner().invoke(app, ask)
    assert good.exit_code == 0
    assert json.loads(good.output)["broken"] is None
    assert json.loads((folder / "audit.json").read_text())["claimed"] == pytest.approx(1.0)
    text = (folder / FILE).read_text()
    (folder / FILE).write_text("\n".join(text.split("\n")[:-2]) + "\n")
    short = CliRunner().invoke(app, ask)
    assert short.exit_code == 1
    assert "the run reports epsilon 1, but its ledger adds up to" in short.output
    facts = json.loads((folder / "run.json").read_text())
    del facts["privacy"]
    write_facts(folder / "run.json", facts)
    with pytest.raises(InputError, match="this run has no privacy guarantee"):
        CliRunner().invoke(app, ask, catch_exceptions=False)


@pytest.mark.slow
@pytest.mark.parametrize("is_secure", [True, False])
def test_the_audit_tests_the_generator_of_the_run(monkeypatch, is_secure):
    """A fault of the secure generator only breaks a run that uses it."""
    rng = np.random.default_rng(0)
    monkeypatch.setattr("fedsim.engine.features.noise.system_normal", lambda count: rng.normal(0, 0.5, count))
    run = prepared({"kind": "dp_gd", "eta": 0.1, "clip_grad": 1}, privacy={"epsilon": 2, "secure_noise": is_secure})
    assert ("times what is claimed" in str(audit(run, trials=400).broken)) == is_secure
