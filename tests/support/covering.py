"""Divides the combinations of a test's arguments between CI and `make test-long`."""

from collections import Counter

import pytest


def covering(cases):
    """Return the cases, which are tuples, as parameters. CI gets a few that have every value of every argument."""
    cases = list(cases)
    values = [list(enumerate(map(str, case))) for case in cases]
    unseen, uses, chosen = set().union(*values), Counter(), set()
    while unseen:
        # Among the cases with the most new values, the one whose other values are rarest spreads the choice.
        ranks = [(-len(unseen.intersection(own)), sum(uses[value] for value in own)) for own in values]
        best = ranks.index(min(ranks))
        chosen.add(best)
        unseen.difference_update(values[best])
        uses.update(values[best])
    return [pytest.param(*case, marks=() if i in chosen else pytest.mark.long) for i, case in enumerate(cases)]
