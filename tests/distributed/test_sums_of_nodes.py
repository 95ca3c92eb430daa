"""Sums and optima over nodes whose records are on different ranks."""

from functools import partial, reduce

import numpy as np
import pytest
from support.threads import in_ranks

from fedsim.data import holding
from fedsim.engine import sums
from fedsim.errors import InputError


def placement(transport, owners):
    def place(_):
        return [*map(str, range(len(owners)))], np.flatnonzero(np.array(owners) == transport.rank)

    total = partial(sums.total_in_order, transport=transport)
    return holding.Placement(place, transport.gather_objects, "", transport.exchange_objects, total)


MIXED = [2, 0, 0, 4, 1, 0, 3, 3, 2, 1, 4, 4, 0]


@pytest.mark.parametrize("owners", [MIXED, sorted(MIXED)])
@pytest.mark.parametrize(("shape", "dtype"), [((3,), np.longdouble), ((7, 9), np.float64)])
@pytest.mark.parametrize(("few", "large"), [(1 << 30, 1 << 30), (0, 1 << 30), (0, 1100), (0, 1)])
def test_a_sum_has_the_bits_of_a_loop(monkeypatch, owners, shape, dtype, few, large):
    """This holds for any placement, for fewer columns than ranks, and if a rank can only keep some of its terms."""
    monkeypatch.setattr(holding, "FEW_BYTES", few)
    monkeypatch.setattr(sums, "LARGE", large)
    start, *terms = np.random.default_rng(0).normal(size=(14, *shape)).astype(dtype) ** 7

    def of_rank(transport):
        held = placement(transport, owners).hold()
        own = {node: terms[node] for node in held.nodes}
        return held.total(start, own.__getitem__), held.total(start, own.__getitem__, np.minimum)

    for total, least in in_ranks(5, of_rank):
        assert np.array_equal(total, reduce(np.add, terms, start))
        assert np.array_equal(least, np.min([start, *terms], axis=0))


@pytest.mark.parametrize("size", [2, 12])
def test_a_rank_sends_its_large_terms_and_one_sum(monkeypatch, size):
    """Its bytes do not grow with the ranks, even if it only has room for one of its three terms."""
    monkeypatch.setattr(sums, "LARGE", 1)
    term = np.ones((100, 100))

    def of_rank(transport):
        placement(transport, np.arange(size).repeat(3)).hold().total(term, lambda _: term)
        return transport.bytes_sent

    assert max(in_ranks(size, of_rank)) < 4 * term.nbytes


@pytest.mark.parametrize("owners", [[0] * 7, [2, 0, 1, 1, 0, 2, 0], range(7)])
def test_values_merge_along_one_tree_for_any_ranks(owners):
    def of_rank(transport):
        held = placement(transport, owners).hold()
        return held.merged(map(str, held.nodes), "({}{})".format)

    assert [*filter(None, in_ranks(max(owners) + 1, of_rank))] == [{4: "(((01)(23))((45)6))"}]


def test_the_error_of_one_rank_reaches_those_that_start_a_large_sum():
    def load(held):
        held.total(np.zeros(9000), float)
        if held.is_held[1]:
            raise InputError("a bad file")
        held.total(np.zeros(9000), float)

    def of_rank(transport):
        own = placement(transport, range(3))
        with pytest.raises(InputError, match="a bad file"), holding.placing(own):
            load(own.hold())
        return True

    assert all(in_ranks(3, of_rank))
