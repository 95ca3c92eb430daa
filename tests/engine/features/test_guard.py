"""The size of the guard's noise for every guarantee, and its records, with workers of different sizes."""

import math

import numpy as np
import pytest
import torch
from support.private_cases import LOGISTIC, played, prepared

from fedsim.api.privacy import Charge, Perturb, Privacy, Release, Spend, Subsample
from fedsim.engine.features.guard import Guard
from fedsim.errors import RunError
from fedsim.parallel.layout import Layout
from fedsim.privacy.gaussian import epsilon_of
from fedsim.privacy.ledger import FILE

UNEQUAL = {**LOGISTIC, "partition": {"kind": "dirichlet_sizes", "alpha": 1.0, "min_size": 20}, "weights": "samples"}
Z = 1.7
RADIUS = 0.3
RATE = 0.4
WIDTH = 4000  # A standard deviation of this many numbers is right to 1 %.
ZEROS = torch.zeros(5, WIDTH, dtype=torch.float64)


@pytest.fixture(scope="module")
def run():
    return prepared({"kind": "dp_gd", "eta": 1.0, "clip_grad": 1.0}, UNEQUAL, privacy={"epsilon": 1.0})


def guarded(run, **options):
    """Return a guard, the function that answers a request, and the list of what an observer has seen."""
    privacy = Privacy(delta=1e-5, multipliers={"r": Z}, **options)
    guard = Guard(privacy, {"r": Z}, run.problem, Layout(run.topology), seed=4)
    seen = []
    network = played(run, 0, guard=guard, taps=[lambda request, values: seen.append(values)])._network
    return guard, lambda request: network.answer([request])[0], seen


def release(ask, request):
    ask(Spend(request.round, (request.charge,)))
    return ask(request)


@pytest.mark.parametrize("unit", ["record", "user"])
@pytest.mark.parametrize(("trust", "honest"), [("central", None), ("secagg", None), ("secagg", 3), ("local", None)])
def test_the_noise_of_a_sum_covers_the_unit_with_the_largest_weight(run, unit, trust, honest):
    """With local trust, each message covers its own units. With secure sums, the honest workers alone suffice."""
    guard, ask, seen = guarded(run, unit=unit, trust=trust, honest=honest)
    records = run.problem.records
    in_message = 1 / records if unit == "record" else np.ones(5)
    in_sum = in_message * records / records.sum()
    request = Release(0, ZEROS, Charge("r", rate=RATE), RADIUS)
    total = release(ask, request)
    expected = Z * 2 * RADIUS / RATE * (in_message if trust == "local" else in_sum.max(keepdims=True))
    assert guard.deviations(request) == pytest.approx(expected)
    assert seen[0].std(axis=1) == pytest.approx(expected * math.sqrt(5 / (honest or 5)), rel=0.05)
    assert total.shape == (1, WIDTH)
    exposure = np.ones(5) if trust == "local" else in_sum / in_sum.max()
    assert guard.ledger.exposure == pytest.approx(exposure)


@pytest.mark.parametrize("unit", ["record", "user"])
@pytest.mark.parametrize("worker", [None, 2])
def test_the_noise_of_a_row_covers_one_unit_of_its_worker(run, unit, worker):
    """Each row has its own radius, and the rows of other workers stay as they are."""
    _, ask, _ = guarded(run, unit=unit, trust="local")
    radii = torch.tensor([[0.1], [0.2], [0.3], [0.5], [0.7]], dtype=torch.float64)
    noisy = release(ask, Perturb(0, ZEROS + 3, Charge("r", rate=RATE, worker=worker), radii))
    expected = Z * 2 * radii[:, 0].numpy() / RATE / (run.problem.records if unit == "record" else 1)
    if worker is not None:
        expected *= np.arange(5) == worker
    assert (noisy - 3).square().mean(dim=1).sqrt().numpy() == pytest.approx(expected, rel=0.05)


def test_records_and_workers_are_sampled_at_the_rate(run):
    """The weights of a node's records give an unbiased mean, and places beyond its last record have none."""
    _, ask, _ = guarded(run)
    charge = Charge("r", rate=0.2)
    weights = np.stack([ask(Subsample(number, charge)) for number in range(60)])
    for node, records in enumerate(run.problem.records):
        assert np.unique(weights[:, node]) == pytest.approx([0, 1 / (0.2 * records)])
        assert not weights[:, node, records:].any()
    assert weights.sum(axis=2).mean() == pytest.approx(1, abs=0.05)
    workers = [ask(Subsample(number, charge, "workers")) for number in range(200)]
    assert np.mean(workers) == pytest.approx(0.2, abs=0.04)


def samples_of_workers(run, rounds):
    """Return the masks `[rounds, 3, workers]` that a new guard draws for three releases in each of these rounds."""
    _, ask, _ = guarded(run)
    charges = [Charge("r", rate=0.5, step=step) for step in range(3)]
    return np.array([[ask(Subsample(number, charge, "workers")) for charge in charges] for number in rounds])


def test_each_release_of_a_round_has_its_own_sample_of_workers(run):
    """Two samples at the rate 0.5 agree on half of the workers. They do not depend on the round of a resume."""
    samples = samples_of_workers(run, range(100))
    for one, other in ((0, 1), (0, 2), (1, 2)):
        assert np.mean(samples[:, one] == samples[:, other]) == pytest.approx(0.5, abs=0.08)
    for first_round in (97, 98, 99):
        assert np.array_equal(samples_of_workers(run, range(first_round, 100)), samples[first_round:])


@pytest.mark.parametrize("sampled_step", [0, 1])
def test_a_rate_without_its_own_sample_gets_a_note(run, monkeypatch, sampled_step):
    """The sample of another step does not justify the rate of a custom method's release."""
    monkeypatch.setattr("fedsim.engine.features.guard.comes_with_fedsim", lambda _: False)
    guard, ask, _ = guarded(run)
    ask(Subsample(0, Charge("r", rate=RATE, step=sampled_step)))
    release(ask, Release(0, ZEROS, Charge("r", rate=RATE), RADIUS))
    has_note = any("no Subsample with its charge" in note for note in guard.notes())
    assert has_note == (sampled_step != 0)


def test_a_release_cannot_be_repeated_with_the_same_noise(run):
    """A second reservation does not allow the same round, name and step again."""
    _, ask, _ = guarded(run)
    request = Release(0, ZEROS, Charge("r"), RADIUS)
    release(ask, request)
    with pytest.raises(RunError, match="is repeated"):
        release(ask, request)


def test_an_untrusted_server_must_not_see_which_workers_were_sampled(run):
    """If only the sampled workers send, the sample is not secret, and lowers no epsilon."""
    _, ask, _ = guarded(run, unit="user", trust="local")
    charge = Charge("r", rate=RATE)
    is_sampled = ask(Subsample(0, charge, "workers"))
    with pytest.raises(RunError, match="their sample is not secret"):
        release(ask, Release(0, ZEROS, charge, RADIUS, rows=is_sampled))


def test_every_round_and_step_has_its_own_place():
    """Two releases with one place would have the same noise."""
    places = [(number, step) for number in (0, 1, 2**24 - 1) for step in (0, 1, 255)]
    numbers = [Guard._noise_counter(Subsample(number, Charge("r", step))) for number, step in places]
    assert sorted(numbers) == sorted(number + step * 2**24 for number, step in places)


@pytest.mark.parametrize(("trust", "honest"), [("central", None), ("secagg", 5), ("local", None)])
def test_only_a_trusted_server_has_no_guarantee(run, trust, honest):
    """Columns and facts agree. By default, a secure sum needs all workers."""
    guard, ask, _ = guarded(run, trust=trust)
    release(ask, Release(0, ZEROS, Charge("r"), RADIUS))
    epsilon = epsilon_of(1 / Z, 1e-5)
    expected = {"epsilon": epsilon, "epsilon_server": math.inf if trust == "central" else epsilon}
    facts = guard.facts()["privacy"]
    assert guard.columns() == pytest.approx(expected)
    assert {name: facts[name] for name in expected} == pytest.approx(expected)
    assert facts["honest"] == honest
    assert 0 < facts["accounting_seconds"] < 60


@pytest.mark.parametrize("upper_bound_until", [None, 50])
def test_a_ledger_below_the_recorded_epsilon_is_incomplete(run, tmp_path, upper_bound_until):
    """A difference of the size of rounding errors is allowed."""
    guard, ask, _ = guarded(run)
    guard.open(tmp_path, False, {}, lambda column: 0.0)
    release(ask, Release(0, ZEROS, Charge("r"), RADIUS))
    spent = guard.columns()["epsilon"]
    guard.close()
    resumed, _, _ = guarded(run)
    resumed.upper_bound_until = upper_bound_until
    resumed.open(tmp_path, True, {}, lambda column: spent * (1 + 1e-10))
    resumed.close()
    resumed, _, _ = guarded(run)
    resumed.upper_bound_until = upper_bound_until
    with pytest.raises(RunError, match=f"{FILE}: the ledger contains"):
        resumed.open(tmp_path, True, {}, lambda column: spent * 1.001)
    resumed.close()


def test_a_rough_epsilon_may_grow_up_to_the_horizon(run, monkeypatch):
    """After round 4 of 50, the counts may grow by a factor of 10. Before any release, one round counts."""
    guard, ask, _ = guarded(run)
    guard.upper_bound_until = 50
    monkeypatch.setattr(guard.ledger, "rough_epsilon", lambda growth: growth)
    assert guard.columns()["epsilon"] == 50
    for number in (2, 4):
        release(ask, Release(number, ZEROS, Charge("r"), RADIUS))
    assert guard.columns()["epsilon"] == 10


@pytest.mark.parametrize("trust", ["central", "secagg", "local"])
def test_releases_that_differ_only_in_their_worker_have_independent_noise(run, trust):
    """The difference of two sums has twice the variance of one, and the first keeps the noise that it has alone."""
    _, ask, _ = guarded(run, trust=trust)
    sums = [release(ask, Release(3, ZEROS, Charge("r", worker=worker), RADIUS)) for worker in (0, 1, None)]
    for one, other in ((0, 1), (0, 2), (1, 2)):
        assert float((sums[one] - sums[other]).std()) == pytest.approx(math.sqrt(2) * float(sums[0].std()), rel=0.05)
    _, ask_again, _ = guarded(run, trust=trust)
    assert torch.equal(release(ask_again, Release(3, ZEROS, Charge("r"), RADIUS)), sums[0])


def test_a_release_of_one_worker_shares_neither_noise_nor_sample_with_that_of_all(run):
    """Worker 2 is part of both releases, so their noises are uncorrelated, and their samples differ."""
    _, ask, _ = guarded(run, trust="local")
    charges = [Charge("r", rate=RATE, worker=worker) for worker in (2, None)]
    samples = [ask(Subsample(0, charge))[2] for charge in charges]
    rows = [release(ask, Perturb(0, ZEROS, charge, torch.ones(5, 1)))[2] for charge in charges]
    assert abs(np.corrcoef(rows)[0, 1]) < 0.06
    assert not np.array_equal(*samples)
