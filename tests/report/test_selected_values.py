"""The texts about the values that a sweep has selected."""

import pytest

from fedsim.cli.printing import _choice_line
from fedsim.scenario.grid import UNSETTLED_CAVEAT


@pytest.mark.parametrize(
    ("edges", "remarks"),
    [
        ([], ""),
        (["a", "b"], "; at the edge of its grid: a, b"),
        ([UNSETTLED_CAVEAT], f"; {UNSETTLED_CAVEAT}"),
        (["a", UNSETTLED_CAVEAT], f"; at the edge of its grid: a; {UNSETTLED_CAVEAT}"),
    ],
)
def test_an_unsettled_search_is_a_separate_remark(edges, remarks):
    """The caveat of an unsettled search is never listed among the keys at the edge of the grid."""
    choice = {"variant": "A", "cell": {"a": 1}, "value": 2, "edges": edges}
    assert _choice_line(choice, "loss") == f"picked for A: a=1 (loss: 2{remarks})"
