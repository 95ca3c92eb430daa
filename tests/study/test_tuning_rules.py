"""Rules of a tuning whose violation a whole study would hardly show."""

from types import SimpleNamespace

import numpy as np
import pytest
import scipy.optimize

from fedsim.results.comparison.origins import Tuned
from fedsim.results.comparison.standings import _Field
from fedsim.scenario.tunings import tunings_of
from fedsim.study.searches import capped_trials, surrogate_search


def test_tunings_use_no_reported_seed():
    """This includes confirmations and further tunings, whose seeds follow those of the first one."""
    reported = [2, 7, 8]
    used = [seed for tuning in tunings_of("a", [0], reported, True) for seed in (*tuning.seeds, *tuning.confirming)]
    assert sorted([*used, *reported]) == list(range(18))


def test_the_fit_of_the_surrogate_has_the_right_gradient(monkeypatch):
    """It equals finite differences in all lengths, the shear, the noise and the amplitude."""
    errors = []

    def compare(function, start, **_):
        point = start + np.linspace(-0.4, 0.7, len(start))
        differences = scipy.optimize.approx_fprime(point, lambda parameters: function(parameters)[0], 1e-6)
        errors.extend(function(point)[1] - differences)
        return SimpleNamespace(x=start)

    monkeypatch.setattr(scipy.optimize, "minimize", compare)
    table = np.random.default_rng(1).normal(size=(9, 3))
    surrogate_search._fit(tuple(map(tuple, table[:, :2])), tuple(table[:, 2]), (0.3,))
    assert errors == pytest.approx([0] * 5, abs=1e-3)


@pytest.mark.parametrize(
    ("best", "rival", "is_luck"), [([1, 2], [5, 5], True), ([1, 1], [5, 6], True), ([1, 1], [5, 5], False)]
)
def test_one_noisy_method_can_be_lucky_on_a_grid(best, rival, is_luck):
    """Only without any noise does a grid select the same values on all seeds."""
    readings = {
        name: [SimpleNamespace(run=SimpleNamespace(digest=value), reason="", value=value) for value in values]
        for name, values in (("best", best), ("rival", rival))
    }
    field = SimpleNamespace(ranking=list(readings), readings=readings, _question=SimpleNamespace(compares_costs=False))
    assert _Field.may_be_luck(field, "rival", dict.fromkeys(readings, Tuned(within="grids"))) == is_luck


@pytest.mark.parametrize(("costs", "repeated"), [([1, 10, 2, 10], [1, 3]), ([1, 10, 10, 10], [])])
def test_a_cell_with_half_of_its_seeds_at_the_cap_is_repeated(monkeypatch, costs, repeated):
    """Its median may still be below the cap of 10."""

    def run_with(cost):
        ending = SimpleNamespace(key="distance", bound=0.1)
        return SimpleNamespace(status="finished", outcome="finished", ending=ending, facts={}, last=lambda _: cost)

    monkeypatch.setattr(capped_trials, "Result", run_with)
    assert capped_trials.ended_too_early(SimpleNamespace(cost="bytes"), dict(enumerate(costs)), 10) == repeated
