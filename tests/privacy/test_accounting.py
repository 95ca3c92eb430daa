"""What is spent: closed forms, published tables, other accountants, the ledger and its budget."""

import json
import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.stats import norm

from fedsim.api.privacy import Privacy
from fedsim.errors import InputError, RunError
from fedsim.privacy.bounds import simulated_delta
from fedsim.privacy.gaussian import delta_of, epsilon_of, mu_of
from fedsim.privacy.ledger import FILE, Entry, Ledger, read
from fedsim.privacy.noise_multipliers import Planned, multipliers, paper
from fedsim.privacy.restart_period import advise
from fedsim.privacy.sampled import epsilon_of_events

DELTA = 1e-5
SEQUENCES = {
    2.25815: ((10, 20), (40, 180)),
    2.32825: ((19.365, 100), (173.205, 1900)),
    6.04385: ((3, 10), (12, 90)),
}


@pytest.mark.parametrize("z", [2e-3, 5e-4, 1e-10, 1e-100])
def test_almost_no_noise_has_a_huge_but_right_epsilon(z):
    """The privacy loss is normal, and epsilon tends to its quantile minus 1. Sampling gets the same bound."""
    mu = 1 / z
    epsilon = epsilon_of(mu, DELTA)
    assert epsilon == pytest.approx(mu**2 / 2 + mu * norm.isf(DELTA) - 1, rel=1e-13, abs=0.01)
    assert mu_of(epsilon, DELTA) == pytest.approx(mu, rel=1e-11)
    assert epsilon_of_events(((z, 0.1, 1),), DELTA, "zero_out") == pytest.approx(epsilon)


@pytest.mark.parametrize("z", [1e-200, 1e200])
def test_a_multiplier_whose_square_is_out_of_range_is_an_error(z):
    with pytest.raises(InputError, match=r"privacy\.multipliers\.model: got 1e.200"):
        multipliers(Privacy(delta=DELTA, multipliers={"model": z}), [Planned("model", 3)])


@pytest.mark.parametrize(("epsilon", "sequence"), SEQUENCES.items(), ids=str)
def test_two_kinds_of_gaussians_cost_what_exact_accounting_says(epsilon, sequence):
    """The three published sequences have their exact epsilon to 1e-4; PLD agrees to 1e-3, Renyi DP is above."""
    own = epsilon_of(math.sqrt(sum(count / z**2 for z, count in sequence)), DELTA)
    assert own == pytest.approx(epsilon, abs=1e-4)
    pld = epsilon_of_events(tuple((z, 1.0, count) for z, count in sequence), DELTA, "add_remove")
    assert pld == pytest.approx(own, abs=1e-3)
    assert renyi(sequence) >= own


def renyi(sequence):
    from dp_accounting import dp_event
    from dp_accounting.rdp import RdpAccountant

    accountant = RdpAccountant()
    for z, count in sequence:
        accountant.compose(dp_event.GaussianDpEvent(z), count)
    return accountant.get_epsilon(DELTA)


def test_forward_values():
    """epsilon(mu = 1) and (mu = 2) at delta 1e-5 to 1e-6; mu = 0 costs nothing, infinite mu everything."""
    assert epsilon_of(1.0, DELTA) == pytest.approx(4.377178, abs=1e-6)
    assert epsilon_of(2.0, DELTA) == pytest.approx(9.997256, abs=1e-6)
    assert (epsilon_of(0.0, DELTA), epsilon_of(math.inf, DELTA), delta_of(1.0, 0.0)) == (0.0, math.inf, 0.0)


@pytest.mark.parametrize(
    ("epsilon", "mu"),
    [(0.1, 0.0325), (0.5, 0.1422), (1, 0.26805), (2, 0.5016), (3, 0.719117), (5, 1.12124), (8, 1.666), (10, 2.00045)],
)
def test_mu_of_epsilon(epsilon, mu):
    """mu* of the published table, and back to 1e-8."""
    assert mu_of(epsilon, DELTA) == pytest.approx(mu, rel=1e-3)
    assert epsilon_of(mu_of(epsilon, DELTA), DELTA) == pytest.approx(epsilon, rel=1e-8)


@pytest.mark.parametrize(
    ("rounds", "period", "epsilon", "z1", "z2"),
    [
        (200, 10, 1, 18.6532, 111.9189), (200, 10, 3, 6.9530, 41.7178), (200, 10, 10, 2.4994, 14.9967),
        (2000, 20, 3, 15.5473, 135.5383), (2000, 200, 3, 4.9165, 138.7113), (2000, 6, 5, 18.2234, 81.3998),
    ],
)  # fmt: skip
def test_calibration(rounds, period, epsilon, z1, z2):
    """Multipliers of the published table to 1e-3; what they cost is epsilon to 1e-8."""
    refreshes = math.ceil(rounds / period)
    plan = (Planned("refresh", refreshes, 0.8), Planned("difference", rounds - refreshes, 0.2))
    z = multipliers(Privacy(DELTA, epsilon), plan)
    assert (z["refresh"], z["difference"]) == (pytest.approx(z1, rel=1e-3), pytest.approx(z2, rel=1e-3))
    mu = math.sqrt(refreshes / z["refresh"] ** 2 + (rounds - refreshes) / z["difference"] ** 2)
    assert epsilon_of(mu, DELTA) == pytest.approx(epsilon, rel=1e-8)


def test_the_papers_closed_form_wastes_a_fifth():
    """R = 2000, epsilon 3: z1^2 = 7500/T, z2^2 = 30000, mu = 0.5774, a true epsilon of 2.341; T = 1 has no u."""
    z = paper(3, DELTA, (Planned("refresh", 100, 0.8), Planned("difference", 1900, 0.2)))
    assert (z["refresh"] ** 2, z["difference"] ** 2) == (pytest.approx(7500 / 20), pytest.approx(30_000))
    mu = math.sqrt(100 / z["refresh"] ** 2 + 2000 / z["difference"] ** 2)  # the form charges R differences
    assert mu == pytest.approx(0.5774, abs=1e-4)
    assert epsilon_of(mu, DELTA) == pytest.approx(2.341, abs=1e-3)
    assert paper(3, DELTA, (Planned("refresh", 100),))["refresh"] ** 2 == pytest.approx(9 * 100 / 3)


def test_releases_that_never_happen_need_no_multiplier():
    """With a period of 1 all releases are refreshes."""
    privacy = Privacy(DELTA, multipliers={"refresh": 3.0})
    assert multipliers(privacy, (Planned("refresh", 5), Planned("difference", 0))) == {"refresh": 3.0}


@pytest.mark.slow
def test_a_tiny_epsilon_has_its_noise():
    """Where more noise spends nothing at all, the noise that spends just epsilon is found all the same."""
    z = multipliers(Privacy(0.01, 1e-3, relation="zero_out"), (Planned("gradient", 5, rate=0.1),))["gradient"]
    assert 0.9e-3 < epsilon_of_events(((z, 0.1, 5),), 0.01, "zero_out") <= 1e-3


def test_the_papers_closed_form_follows_the_share_for_refreshes():
    """Half of the budget each: a refresh takes sqrt(0.8 / 0.5) times the noise that it takes with 80 %."""
    z = [paper(3, DELTA, (Planned("refresh", 10, s), Planned("difference", 90, 1 - s)))["refresh"] for s in (0.5, 0.8)]
    assert z[0] / z[1] == pytest.approx(math.sqrt(1.6))


@pytest.mark.parametrize(("epsilon", "times"), [(1, 1.34), (3, 1.246), (8, 1.178), (10, 1.265)])
def test_how_much_more_noise_the_papers_closed_form_takes(epsilon, times):
    """34 % more at epsilon 1, which is 25 % less for the exact calibration; 15 to 25 % less at epsilon 1 to 10."""
    plan = (Planned("refresh", 100, 0.8), Planned("difference", 1900, 0.2))
    ratio = paper(epsilon, DELTA, plan)["refresh"] / multipliers(Privacy(DELTA, epsilon), plan)["refresh"]
    assert ratio == pytest.approx(times, abs=2e-3)
    assert 0.15 <= 1 - 1 / ratio <= 0.255


@given(
    st.lists(st.tuples(st.floats(1, 50), st.integers(1, 300)), min_size=2, max_size=2),
    st.floats(1e-8, 1e-2),
    st.floats(1.01, 3),
)
@settings(max_examples=60, deadline=None)
def test_accounting_is_monotone(kinds, delta, more):
    """More releases, less noise, or a smaller delta never cost less."""

    def spent(kinds, delta):
        return epsilon_of(math.sqrt(sum(count / z**2 for z, count in kinds)), delta)

    (z, count), other = kinds
    own = spent(kinds, delta)
    assert spent([(z, count + 1), other], delta) >= own
    assert spent([(z * more, count), other], delta) <= own
    assert spent(kinds, delta / more) >= own


PUBLISHED = {
    "P1": (((1.0, 0.01, 1000),), 1.8289),
    "P2": (((3.0, 0.1, 200),), 2.0038),
    "P3": (((8.0, 1.0, 10), (2.0, 0.05, 490)), 3.0323),
}


@pytest.mark.parametrize("name", PUBLISHED)
@pytest.mark.parametrize("relation", ["add_remove", "zero_out"])
def test_sampled_compositions(name, relation):
    """The published mixtures with Poisson sampling, to 1e-3, under both relations."""
    events, expected = PUBLISHED[name]
    assert epsilon_of_events(events, DELTA, relation) == pytest.approx(expected, abs=1e-3)


def test_the_two_meanings_of_replace_one_in_dp_accounting():
    """100 Gaussians of z = 10: PLD 4.377 by addition and 9.997 by replacement, where Renyi DP says 4.73."""
    from dp_accounting import dp_event
    from dp_accounting.pld import PLDAccountant
    from dp_accounting.privacy_accountant import NeighboringRelation

    replaced = PLDAccountant(NeighboringRelation.REPLACE_ONE, value_discretization_interval=1e-3)
    replaced.compose(dp_event.GaussianDpEvent(10), 100)
    assert replaced.get_epsilon(DELTA) == pytest.approx(9.9973, abs=2e-3)
    assert epsilon_of_events(((10.0, 1.0, 100),), DELTA, "add_remove") == pytest.approx(4.3772, abs=1e-3)
    assert renyi(((10, 100),)) == pytest.approx(4.7285, abs=1e-3)


@pytest.mark.slow
def test_the_published_local_schedule_costs_three():
    """R = 300, T = 20, K = 4, q = 0.1 on ten workers: epsilon 3 by PLD, and calibration finds the same noise."""
    assert epsilon_of_events(((6.986, 1.0, 15), (52.74, 1.0, 285), (3.045, 0.1, 90)), DELTA, "zero_out") == (
        pytest.approx(3.0, abs=0.02)
    )
    plan = (Planned("refresh", 15, 0.6), Planned("difference", 285, 0.2), Planned("local", 90, 0.2, 0.1))
    z = multipliers(Privacy(DELTA, 3.0, relation="zero_out"), plan)
    assert list(z.values()) == [
        pytest.approx(6.986, rel=2e-3),
        pytest.approx(52.74, rel=2e-3),
        pytest.approx(3.045, rel=2e-3),
    ]
    events = tuple((z[kind.name], kind.rate, kind.count) for kind in plan)
    assert 2.999 < epsilon_of_events(events, DELTA, "zero_out") <= 3.0


@pytest.mark.slow
def test_replacement_with_sampling_has_the_delta_of_its_two_densities():
    """One sampled release has the hockey-stick divergence of records at +C and -C. The sensitivity is 2 C."""
    z = multipliers(Privacy(1e-3, 1.5), (Planned("gradient", 1, rate=0.2),))["gradient"]
    x, step = np.linspace(-20, 20, 400_001, retstep=True)
    up, down = (0.8 * norm.pdf(x, 0, 2 * z) + 0.2 * norm.pdf(x, record, 2 * z) for record in (1, -1))
    assert np.maximum(up - math.exp(1.5) * down, 0).sum() * step == pytest.approx(1e-3, rel=0.01)


@pytest.mark.slow
def test_replacement_composes_sampled_releases_with_others():
    """Releases without sampling cost as much as their closed formula says, and a mixture as much as a simulation."""
    assert epsilon_of_events(((10.0, 1.0, 100),), DELTA, "replace_one") == pytest.approx(4.3772, abs=1e-3)
    epsilon = epsilon_of_events(((3.0, 1.0, 2), (0.6, 0.1, 10)), 0.01, "replace_one")
    releases = [(3.0, 1.0)] * 2 + [(0.6, 0.1)] * 10
    delta, error = simulated_delta(releases, epsilon, 100_000, np.random.default_rng(0), replaced=True)
    assert delta == pytest.approx(0.01, abs=4 * error)


def test_given_multipliers_are_checked_by_name():
    """A misspelt or missing kind of release is rejected."""
    plan = (Planned("refresh", 2), Planned("difference", 8))
    with pytest.raises(InputError, match=r"multipliers.refrsh: unknown release \(did you mean 'refresh'\?\)"):
        multipliers(Privacy(DELTA, multipliers={"refrsh": 1.0}), plan)
    with pytest.raises(InputError, match=r"difference missing\. Every kind"):
        multipliers(Privacy(DELTA, multipliers={"refresh": 1.0}), plan)


@pytest.mark.parametrize(
    ("n", "dim", "rounds", "clip", "expected"),
    [(455, 332, 200, 1.0, 0.08), (1437, 760, 200, 1.0, 0.35), (16512, 101, 2000, 1.0, 35)],
    ids=["breast cancer", "digits", "California"],
)
def test_the_advisor_knows_where_differences_cannot_help(n, dim, rounds, clip, expected):
    """Stable periods at epsilon 3 with eta C2 = 1: below 2 for small tables, where it says DP-GD; 35 for California."""
    advice = advise(Privacy(DELTA, 3.0), rounds, dim, 1 / n, 1.0, clip, 1.0)
    if expected < 2:
        assert advice.stable_period == pytest.approx(expected, rel=0.1)
        assert advice.period == 1
        assert "does not help" in advice.why
    else:
        assert advice.period > 1
        assert 2 <= advice.period <= 0.2 * expected / (1 - 0.8)


def test_prefixes_of_a_schedule():
    """R = 200, T = 10, epsilon 3: stopping early has spent the published prefixes, computed from the ledger alone."""
    z = multipliers(Privacy(DELTA, 3.0), (Planned("refresh", 20, 0.8), Planned("difference", 180, 0.2)))
    ledger, expected = Ledger(DELTA, "replace_one", [1.0]), {
        1: 0.5062, 2: 0.5138, 10: 0.5717, 11: 0.7882, 50: 1.3819, 100: 2.0309, 200: 3.0,
    }  # fmt: skip
    for k in range(200):
        name = "difference" if k % 10 else "refresh"
        ledger.write([Entry(k, name, 0, z[name])])
        if k + 1 in expected:
            assert ledger.epsilon() == pytest.approx(expected[k + 1], abs=1e-4)


def test_a_budget_refuses_the_release_that_would_pass_it():
    """What fits exactly is allowed, one more is not; the tolerance is 1e-9."""
    mu = mu_of(3.0, DELTA)
    ledger = Ledger(DELTA, "zero_out", [1.0, 0.5])
    ledger.write([Entry(k, "refresh", 0, 10 / mu) for k in range(99)])
    assert ledger.fits([Entry(99, "refresh", 0, 10 / mu)], 3.0)
    ledger.write([Entry(99, "refresh", 0, 10 / mu)])
    assert not ledger.fits([Entry(100, "difference", 0, 1000.0)], 3.0)
    assert ledger.by_worker() == [pytest.approx(3.0), pytest.approx(epsilon_of(mu / 2, DELTA))]


@pytest.mark.slow
def test_a_sampled_budget_is_kept_too():
    """With Poisson sampling the refusal comes where the accountant first exceeds, found with few calls of it."""
    ledger, played = Ledger(DELTA, "zero_out", [1.0]), 0
    while ledger.fits([Entry(played, "gradient", 0, 2.0, 0.1)], 1.0):
        ledger.write([Entry(played, "gradient", 0, 2.0, 0.1)])
        played += 1
    assert ledger.epsilon() <= 1.0 < epsilon_of_events(((2.0, 0.1, played + 1),), DELTA, "zero_out")


def test_only_the_worker_of_a_local_release_pays_for_it():
    """Common releases cost all by their exposure, local ones their worker alone."""
    ledger = Ledger(DELTA, "zero_out", [1.0, 1.0, 0.5])
    ledger.write([Entry(0, "refresh", 0, 5.0), Entry(0, "local", 1, 2.0, worker=1)])
    assert ledger.by_worker() == [
        pytest.approx(epsilon_of(0.2, DELTA)),
        pytest.approx(epsilon_of(math.hypot(0.2, 0.5), DELTA)),
        pytest.approx(epsilon_of(0.1, DELTA)),
    ]


def test_the_same_release_is_charged_once_and_another_one_again():
    """Replaying a place with the same noise is free; other noise, another key, or fresh noise is a new release."""
    first = Entry(3, "refresh", 0, 5.0, key="a")
    ledger = Ledger(DELTA, "replace_one", [1.0])
    ledger.write(ledger.planned([first]))
    assert ledger.planned([first]) == []
    for other in (Entry(3, "refresh", 0, 4.0, key="a"), Entry(3, "refresh", 0, 5.0, key="b")):
        (again,) = ledger.planned([other])
        assert again.attempt == 1
    fresh = Ledger(DELTA, "replace_one", [1.0], fresh=True)
    fresh.write(fresh.planned([first]))
    fresh.write(fresh.planned([first]))
    assert fresh.epsilon() == pytest.approx(epsilon_of(math.sqrt(2) / 5, DELTA))


def test_a_ledger_is_on_disk_line_by_line_and_survives_kills(tmp_path):
    """Every entry is in the file when `write` returns; lines cut off by two kills are dropped, no others."""
    ledger = Ledger(DELTA, "replace_one", [1.0])
    assert ledger.open(tmp_path, again=False) == ""
    ledger.begin({"delta": DELTA})
    ledger.write([Entry(0, "refresh", 0, 5.0), Entry(1, "difference", 0, 50.0)])
    file = tmp_path / FILE
    assert read(file.read_text()) == ({"delta": DELTA}, ledger.entries)
    assert json.loads(file.read_text().split("\n")[1])["z"] == 5.0
    ledger.close()
    for kill in range(2):
        with file.open("a") as sink:
            sink.write('{"round": 2, "rel')
        later = Ledger(DELTA, "replace_one", [1.0])
        later.merge(later.open(tmp_path, again=True), least=2 + kill)
        later.write([Entry(2 + kill, "difference", 0, 50.0)])
        later.close()
    whole = Ledger(DELTA, "replace_one", [1.0])
    whole.merge(file.read_text()[:-1])  # an editor took the last end of line
    assert [entry.round for entry in whole.entries] == [0, 1, 2, 3]
    assert whole.epsilon() == later.epsilon() > ledger.epsilon()


def test_a_ledger_that_forgets_or_was_changed_is_refused(tmp_path):
    """Fewer releases than a checkpoint counted, other ones, and lines that are no releases are named."""
    ledger = Ledger(DELTA, "replace_one", [1.0])
    ledger.open(tmp_path, again=False)
    ledger.begin({"delta": DELTA})
    ledger.write([Entry(k, "refresh", 0, 5.0) for k in range(3)])
    ledger.close()
    text = (tmp_path / FILE).read_text()

    def merged(text, **counted):
        Ledger(DELTA, "replace_one", [1.0]).merge(text, **counted)

    merged(text, least=3, seal=ledger.seal)
    with pytest.raises(RunError, match="contains 3 releases, but the checkpoint has counted 4"):
        merged(text, least=4)
    with pytest.raises(RunError, match="the first 3 releases are not those that the checkpoint has counted"):
        merged(text.replace('"z": 5.0', '"z": 50.0', 1), least=3, seal=ledger.seal)
    for damaged in ('{"round": 1, "rel', '"z": -5.0', '"rate": 2.0', '"colour": 1'):
        broken = text.replace(text.split("\n")[2], damaged if "rel" in damaged else f"{{{damaged}}}")
        with pytest.raises(RunError, match=r"line 3: .* is not a release. The file was damaged"):
            merged(broken)
    with pytest.raises(RunError, match="line 1: 'nonsense' is no header"):
        merged("nonsense\n" + text)


def test_two_processes_do_not_play_one_run(tmp_path):
    """Only one process can open a ledger, because two would spend the same remaining budget."""
    one, other = (Ledger(DELTA, "replace_one", [1.0], fresh=True) for _ in range(2))
    one.open(tmp_path, again=False)
    with pytest.raises(RunError, match="another process simulates this run"):
        other.open(tmp_path, again=True)
    one.close()
    other.open(tmp_path, again=True)
    other.close()


def test_many_unequal_workers_cost_one_call_of_the_accountant(monkeypatch):
    """Of 200 workers with as many weights the most exposed one is priced, not all: each call may take a second."""
    from fedsim.privacy import ledger as module

    asked = []
    monkeypatch.setattr(module, "total_epsilon", lambda events, *_: asked.append(events) or 1.0)
    ledger = Ledger(DELTA, "zero_out", [1.0 - k / 400 for k in range(200)])
    ledger.write([Entry(k, "gradient", 0, 3.0, 0.1) for k in range(9)])
    assert ledger.epsilon() == 1.0
    assert asked == [((3.0, 0.1, 9),)]
    ledger.write([Entry(9, "local", 1, 2.0, 0.1, worker=7), Entry(9, "local", 1, 2.0, 0.1, worker=8)])
    asked.clear()
    ledger.epsilon()
    assert sorted(asked) == sorted([((3.0, 0.1, 9),), ((2.0, 0.1, 1), (3.0 / (1 - 7 / 400), 0.1, 9))])


@pytest.mark.slow
@pytest.mark.parametrize(("z", "rate", "count"), [(4, 64 / 60000, 1000), (3.3, 64 / 60000, 9375), (30, 1e-3, 10000)])
def test_small_epsilons_are_tight(z, rate, count):
    """A small epsilon is at most 1 % above that of a far finer grid, and not below it."""
    import dp_accounting as dp

    accountant = dp.pld.PLDAccountant(value_discretization_interval=1e-6)
    finer = accountant.compose(dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(z)), count).get_epsilon(DELTA)
    assert finer <= epsilon_of_events(((z, rate, count),), DELTA, "zero_out") <= 1.01 * finer
