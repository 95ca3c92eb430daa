"""The decisions of a budget just below, at and just above its bounds, for counts that are given directly."""

from types import SimpleNamespace

import numpy as np
import pytest
from support.threads import in_ranks

from fedsim.columns import Counts
from fedsim.engine.costs import RoundCosts
from fedsim.engine.feature import Bound
from fedsim.engine.features.budget import CountBudget
from fedsim.engine.limits import Limits
from fedsim.errors import InputError
from fedsim.parallel.layout import Layout
from fedsim.topology.build import build

RING = build("ring:n=3")
TIMES = np.array([0.5, 1.5, 1.5, 2.5, 4.0])
GRADIENTS = np.array([2, 3, 1, 4, 5])


def just_before(time):
    return np.nextafter(time, 0)


@pytest.mark.parametrize(
    ("in_round", "expected"), [(2, None), (3, Bound("bytes", exceeded=False)), (4, Bound("bytes", exceeded=True))]
)
def test_a_round_that_reaches_a_bound_is_kept_and_one_that_exceeds_it_is_undone(in_round, expected):
    """The costs of the current round are added to those of the earlier rounds."""
    costs = RoundCosts()
    costs.charge(bytes=in_round)
    stop = {"gradients": 5, "bytes": 10}
    feature = CountBudget()
    feature.join(SimpleNamespace(stop=stop, layout=Layout(RING), costs=costs, counts=Counts(gradients=4, bytes=7)))
    assert feature.check_bounds() == expected


def test_the_start_of_an_algorithm_may_use_the_whole_budget():
    """One more gradient is an error that names the key."""
    budget = Limits({"gradients": 6}, Layout(RING))
    budget.refuse_start(Counts(gradients=6))
    with pytest.raises(InputError, match=r"stop\.gradients: got 6,"):
        budget.refuse_start(Counts(gradients=7))


def test_metrics_are_no_bounds_of_this_budget():
    """Observations check them."""
    assert not Limits({"loss": 0.1}, Layout(RING)).bounds


@pytest.mark.parametrize(("most", "expected"), [(2, False), (3, True)])
def test_a_bound_could_be_reached_if_the_next_events_may_use_the_remainder(most, expected):
    """Seven of ten gradients are used."""
    budget = Limits({"gradients": 10}, Layout(RING))
    assert budget.could_be_reached(Counts(gradients=7), {"gradients": most}) == expected


@pytest.mark.parametrize(
    ("bound", "end"),
    [
        (7, -np.inf),
        (8, just_before(0.5)),
        (9, 0.5),
        (12, just_before(1.5)),
        (13, 1.5),
        (14, just_before(2.5)),
        (22, 4.0),
        (23, None),
    ],
)
def test_events_run_as_long_as_their_total_is_within_the_bound(bound, end):
    """After 7 earlier gradients, the totals are 9, 12, 13, 17 and 22. The two simultaneous events count together."""
    budget = Limits({"gradients": bound}, Layout(RING))
    expected = None if end is None else (end, "gradients")
    assert budget.last_allowed(Counts(gradients=7), TIMES, {"gradients": GRADIENTS}) == expected


def test_the_earliest_end_of_any_bound_holds_for_the_events_of_all_ranks():
    """Two ranks have used 3 bytes each, and share the events. The bytes end at 1.5, and the gradients only at 4."""

    def last_allowed(transport):
        budget = Limits({"gradients": 15, "bytes": 66}, Layout(RING, transport=transport))
        share = slice(transport.rank, None, 2)
        costs = {"gradients": GRADIENTS[share], "bytes": 10 * GRADIENTS[share]}
        return budget.last_allowed(Counts(bytes=3), TIMES[share], costs)

    assert in_ranks(2, last_allowed) == [(1.5, "bytes")] * 2
