"""The ledger's sums and shortcuts, against counts by hand. A simple cost stands for the slow accountant."""

import json
import math
from collections import Counter

import pytest

from fedsim.errors import RunError
from fedsim.privacy import ledger as module
from fedsim.privacy.gaussian import epsilon_of
from fedsim.privacy.joint_spending import composed, refuse_mixtures
from fedsim.privacy.ledger import FILE, Entry, Ledger, read

EXPOSURE = [0.5, 1.0, 0.8]
HEADER = {"unit": "record", "relation": "zero_out", "delta": 1e-5, "exposure": EXPOSURE}
# Noise multiplier, rate and worker of each release.
MIXED = [
    (2.0, 1.0, None),
    (3.0, 0.1, None),
    (0.5, 1.0, 0),
    (1.5, 0.2, 2),
    (1.5, 0.2, 2),
    (1.5, 0.2, 0),
    (3.0, 0.1, None),
]
GAUSSIAN = [(2.0, 1.0, None), (0.5, 1.0, 0), (4.0, 1.0, None), (3.0, 1.0, 2)]


@pytest.fixture(autouse=True)
def accountant_calls(monkeypatch):
    """Let epsilon be the sum of `rate / z^2`, which grows like the real one. `test_accounting` has the real one."""
    calls = []

    def total(events, delta, relation, refines):
        calls.append(events)
        return sum(count * rate / z**2 for z, rate, count in events)

    monkeypatch.setattr(module, "total_epsilon", total)
    return calls


def entries(releases, first=0):
    return [Entry(number, "r", 0, *release) for number, release in enumerate(releases, first)]


def ledger_of(releases, **options):
    ledger = Ledger(1e-5, "zero_out", EXPOSURE, **options)
    ledger.write(entries(releases))
    return ledger


def by_hand(releases):
    """Return the epsilon of each worker."""
    sums = [0.0] * 3
    for z, rate, only in releases:
        for worker, exposure in enumerate(EXPOSURE):
            sums[worker] += rate / z**2 * (exposure**2 if only is None else only == worker)
    if any(rate < 1 for _, rate, _ in releases):
        return sums
    return [epsilon_of(math.sqrt(square), 1e-5) for square in sums]


def text_of(written):
    return json.dumps(HEADER) + "\n" + "".join(map(module._line, written))


@pytest.mark.parametrize("releases", [MIXED, GAUSSIAN, [*MIXED, *[(0.3, 0.2, 2)] * 9], MIXED[1:2]])
def test_every_worker_pays_for_common_releases_by_its_exposure_and_for_its_own_in_full(releases):
    """The epsilon of the run is that of the worker who pays most, which need not be the most exposed one."""
    ledger = ledger_of(releases)
    assert ledger.by_worker() == pytest.approx(by_hand(releases))
    assert ledger.epsilon() == pytest.approx(max(by_hand(releases)))


def test_the_bound_for_a_study_has_the_largest_count_of_each_kind():
    """Worker 0 has the most Gaussian loss, and worker 2 the most sampled releases of its own."""
    gaussian, *sampled = ledger_of(MIXED).bound()
    assert gaussian == pytest.approx(((0.5**2 / 4 + 4) ** -0.5, 1, 1))
    assert sorted(sampled) == [(1.5, 0.2, 2), (3.0, 0.1, 2), (3.75, 0.1, 2), (6.0, 0.1, 2)]


@pytest.mark.parametrize("releases", [MIXED, GAUSSIAN])
@pytest.mark.parametrize("extra", [(0.4, 1.0, None), (0.4, 0.5, None), (0.3, 0.5, 2)])
def test_a_release_fits_up_to_a_rounding_error_above_the_budget(releases, extra):
    """This holds whether the ledger or the new release has sampling, or both."""
    needed = max(by_hand([*releases, extra]))
    new = entries([extra], first=99)
    assert ledger_of(releases).fits(new, needed * (1 - 5e-10))
    assert not ledger_of(releases).fits(new, needed * (1 - 1e-6))


def test_remembered_answers_end_at_the_budget(accountant_calls):
    """Each round has two releases that cost 0.05 together, and the accountant is asked for few of the 100 rounds."""
    ledger = ledger_of([])
    rounds = 0
    while rounds < 200 and ledger.fits(new := entries([(2.0, 0.1, None)] * 2, 2 * rounds), 5.01):
        ledger.write(new)
        rounds += 1
    assert rounds == 100
    assert len(accountant_calls) < 20


@pytest.mark.parametrize(
    ("releases", "is_promised"),
    [
        ([(2.0, 0.1, None)] * 2 + [(2.0, 0.1, 0), (2.0, 0.1, 1)], True),
        ([(2.0, 0.1, None)] * 2 + [(2.0, 0.1, 0)] * 2, False),
        ([(2.0, 0.2, None)], False),
        ([(2.0, 0.1, None), *[(6.0, 1.0, None)] * 3], True),
        ([(2.0, 0.1, None), *[(6.0, 1.0, None)] * 5], False),
        ([(2.0, 0.1, None), (2.9, 1.0, None)], False),
    ],
)
def test_only_releases_within_the_calibrated_plan_need_no_accountant(releases, is_promised):
    """The plan has three sampled releases and a Gaussian one. The budget alone would allow nothing."""
    ledger = ledger_of([])
    ledger.promised = ((3.0, 1.0, 1), (2.0, 0.1, 3))
    assert ledger.fits(entries(releases), 1e-6) == is_promised


def test_a_rough_epsilon_counts_at_most_a_tenth_more_releases():
    """It is never below the exact one, and never above that of the horizon."""
    for count in (1, 19, 57, 230):
        ledger = ledger_of([(2.0, 0.1, None)] * count)
        assert ledger.epsilon() <= ledger.rough_epsilon() <= 1.1 * ledger.epsilon()
        assert ledger.rough_epsilon(growth=1.0) == ledger.epsilon()
    assert ledger.epsilon() < ledger.rough_epsilon(growth=1.005) == pytest.approx(231 * 0.025)
    assert len({module._rounded_up(count) for count in range(100, 1000)}) < 30


@pytest.mark.parametrize("releases", [MIXED, GAUSSIAN])
def test_a_resumed_run_reports_the_releases_that_it_has_reached_but_pays_for_all(releases):
    """The checkpoint has counted one release. The others were made before the interruption, and are repeated."""
    ledger = ledger_of([])
    ledger.merge(text_of(entries(releases)), least=1, seal=ledger_of(releases[:1]).seal)
    for reached, entry in enumerate(entries(releases)[1:], 1):
        so_far = max(by_hand(releases[:reached]))
        assert ledger.reached == reached
        assert (ledger.epsilon_so_far(), ledger.rough_epsilon(1.0)) == pytest.approx((so_far, so_far))
        assert ledger.rough_epsilon(1.0, so_far=False) == pytest.approx(max(by_hand(releases)))
        assert ledger.planned([entry]) == []
    assert ledger.epsilon_so_far() == ledger.epsilon() == pytest.approx(max(by_hand(releases)))


@pytest.mark.parametrize(("n_lost_characters", "n_kept"), [(0, 2), (1, 2), (9, 1)])
def test_a_reopened_file_keeps_each_complete_release_on_a_line_of_its_own(tmp_path, n_lost_characters, n_kept):
    """The last release is whole, lacks only its line end, or is cut off. The next release follows it."""
    written = entries(MIXED[:3])
    text = text_of(written[:2])
    (tmp_path / FILE).write_text(text[: len(text) - n_lost_characters])
    ledger = ledger_of([])
    ledger.merge(ledger.open(tmp_path, again=True))
    ledger.write(written[2:])
    ledger.close()
    assert (tmp_path / FILE).read_text() == text_of([*written[:n_kept], written[2]])


def test_a_release_with_other_noise_counts_again_after_a_resume():
    """Both attempts count at once. With secure noise, every release of the file counts as reached."""
    ledger = ledger_of([])
    ledger.merge(text_of(entries(GAUSSIAN)), least=1)
    (again,) = ledger.planned(entries([(0.25, 1.0, 0)], first=1))
    ledger.write([again])
    assert again.attempt == 1
    assert ledger.epsilon_so_far() == pytest.approx(max(by_hand([*GAUSSIAN[:2], (0.25, 1.0, 0)])))
    secure = ledger_of([], fresh=True)
    secure.merge(text_of(entries(GAUSSIAN)), least=1)
    assert secure.reached == 4


def test_many_kinds_of_workers_all_get_the_largest_epsilon():
    """Each kind would need its own call of the accountant."""
    ledger = Ledger(1e-5, "zero_out", [1 / (1 + worker) for worker in range(33)])
    ledger.write(entries(MIXED[1:2]))
    assert Counter(ledger.by_worker()) == {ledger.epsilon(): 33}


@pytest.mark.parametrize("wrong", [{"round": -1}, {"z": 0.0}, {"z": math.inf}, {"rate": 0.0}, {"rate": 1.5}])
def test_a_line_with_an_impossible_value_is_no_release(wrong):
    """Such a value could lower the sum."""
    line = {"round": 0, "release": "r", "step": 0, "z": 2.0, "rate": 0.5} | wrong
    with pytest.raises(RunError, match="line 2"):
        read(f"{json.dumps(HEADER)}\n{json.dumps(line)}\n")


def test_a_study_has_a_guarantee_only_if_all_its_runs_are_private(tmp_path):
    """Two equal runs double the square of mu."""
    folders = [tmp_path / name for name in "abc"]
    for folder in folders[:2]:
        folder.mkdir()
        (folder / FILE).write_text(text_of(entries([(2.0, 1.0, None)])))
    assert composed(folders[:2])["epsilon"] == pytest.approx(epsilon_of(math.sqrt(2) / 2, 1e-5))
    with_plain_run = composed(folders)
    assert (with_plain_run["epsilon"], with_plain_run["unprotected_runs"]) == (math.inf, 1)
    assert composed(folders[2:]) is None
    refuse_mixtures([("a", HEADER), ("b", None), ("c", HEADER)])
