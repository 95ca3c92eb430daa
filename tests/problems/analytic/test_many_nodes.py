"""Problems with many nodes: fast methods give the results of the plain ones."""

from __future__ import annotations

import weakref
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy.sparse import csr_array

from fedsim.api.rows import alike, repeated, separate
from fedsim.data.draws import fill_with_normals, generators
from fedsim.data.record_lists import RecordLists
from fedsim.data.source import LoadContext
from fedsim.data.synthetic import SyntheticClassification, SyntheticRegression
from fedsim.data.table import Data
from fedsim.problems.analytic import compiled, extreme_constants, least_squares
from fedsim.problems.analytic.least_squares import LeastSquares
from fedsim.problems.analytic.logistic import Logistic
from fedsim.problems.analytic.quadratic import Quadratic, random_quadratic, shuffle
from fedsim.scenario.fingerprint import fingerprint
from fedsim.topology import spectral
from fedsim.topology.build import build


def test_normal_numbers_of_many_nodes_equal_those_of_numpy() -> None:
    """Nodes that are sampled together get the numbers that each node's generator would sample, bit for bit."""
    first, second = np.empty((2100, 3, 50)), np.empty((2100, 7))
    fill_with_normals(2**64 - 1, "test", (first, second))
    for node, rng in enumerate(generators(2**64 - 1, "test", range(2100))):
        assert np.array_equal(first[node], rng.standard_normal((3, 50)))
        assert np.array_equal(second[node], rng.standard_normal(7))


def test_record_lists_are_like_lists_of_arrays() -> None:
    """Sizes, order and indices are those of `np.array_split` and `np.sort`."""
    records = np.random.default_rng(0).permutation(23)
    plain, lists = np.array_split(records, 7), RecordLists.evenly(records, 7)
    for ours in (lists, RecordLists.of(plain), RecordLists.of(iter(plain))):
        assert [part.tolist() for part in ours] == [part.tolist() for part in plain]
        assert [part.tolist() for part in ours.ascending()] == [sorted(part.tolist()) for part in plain]
    assert lists[-1].tolist() == plain[-1].tolist()
    assert [part.tolist() for part in lists[5:]] == [part.tolist() for part in plain[5:]]
    with pytest.raises(IndexError):
        lists[7]
    ordered = RecordLists(np.arange(5), np.array([2, 0, 3]))
    assert ordered.ascending() is ordered


def many(records: list[int], dim: int = 4, seed: int = 0) -> tuple[Data, RecordLists]:
    """Return data with these numbers of records, in which the last feature of some nodes is constant."""
    rng, total = np.random.default_rng(seed), sum(records)
    features = rng.normal(size=(total, dim)) * rng.uniform(0.1, 3, (total, 1))
    features[: total // 8, -1] = features[: total // 8, 0]
    data = Data(features, rng.integers(0, 2, total), {}, "toy", "binary", ("a", "b"))
    return data, RecordLists(rng.permutation(total), np.array(records))


@pytest.mark.slow
@pytest.mark.parametrize("weights", ["uniform", "samples"])
@pytest.mark.parametrize("least", [2, 6])
def test_extreme_constants_are_those_of_all_nodes(monkeypatch: pytest.MonkeyPatch, weights: Any, least: int) -> None:
    """The largest L and the smallest mu equal the extreme entries of the whole arrays exactly."""
    data, parts = many(np.random.default_rng(1).integers(least, 12, 300).tolist())
    numbers = Data(data.features, data.labels * 1.0, {}, "toy", "regression")
    for make in (
        lambda: LeastSquares(numbers, parts, 0.1, weights),
        lambda: LeastSquares(numbers, parts, 0.0, weights),
        lambda: Logistic(data, parts, 0.1, weights),
    ):
        plain = make()
        assert plain.largest_L == plain.L.max()
        with monkeypatch.context() as patch:
            patch.setattr(compiled, "MIN_NODES_FOR_BOUNDS", 1)
            patch.setattr(extreme_constants, "N_EXACT_FIRST", 3)
            fast = make()
            assert (fast.largest_L, fast.smallest_mu) == (plain.L.max(), np.min(plain.mu))  # type: ignore[arg-type]
            assert "L" not in vars(fast)


def test_minimiser_of_many_records_is_as_accurate(monkeypatch: pytest.MonkeyPatch) -> None:
    """The normal equations give the minimiser of the QR decomposition, and leave ill-conditioned problems to it."""
    data, parts = many([6] * 50)
    numbers = Data(data.features * [1.0, 1e-3, 1e5, 1.0], data.labels * 1.0, {}, "toy", "regression")
    problem = LeastSquares(numbers, parts, 0.01)
    exact = problem.optimum()
    monkeypatch.setattr(least_squares, "NORMAL_EQUATIONS_FROM", 0)
    fast = problem.optimum()
    assert exact is not None
    assert fast is not None
    assert np.allclose(fast, exact, rtol=1e-12, atol=0)
    numbers.features[:, 1] = numbers.features[:, 0] * (1 + 1e-6 * numbers.features[:, 3])
    ill_conditioned = LeastSquares(numbers, parts)
    assert ill_conditioned._optimum_by_normal_equations(2 * ill_conditioned.record_weights()) is None


def test_problems_with_the_same_data_are_independent() -> None:
    """Only the first problem stores its numbers next to the features, so that a second one does not change them."""
    data = SyntheticRegression(samples=3, dim=2).read(LoadContext(Path(), 5))
    parts = RecordLists.evenly(np.arange(15), 5)
    first, second = LeastSquares(data, parts, 1.0), LeastSquares(data, parts, 2.0)
    assert first.features.base is data.features.base
    assert (first._reals[-2], second._reals[-2]) == (1.0, 2.0)
    classes = SyntheticClassification(samples=3, dim=2).read(LoadContext(Path(), 5))
    assert set(Logistic(classes, parts).labels) == {-1.0, 1.0}
    assert set(classes.labels) == {0, 1}


def test_a_view_of_the_features_keeps_its_order() -> None:
    """Problems only take over the memory of features that are stored in their order."""
    data = SyntheticRegression(samples=2, dim=3).read(LoadContext(Path(), 4, 0))
    data = replace(data, features=data.features[:, ::-1])
    assert np.array_equal(LeastSquares(data, RecordLists.evenly(np.arange(8), 4)).features, data.features)


def test_a_process_with_one_node_knows_that_all_nodes_start_together() -> None:
    """A common start is recognised even if there is a single row, and rows that can change are not."""
    row = torch.arange(3.0)[None]
    assert all(alike(repeated(row, count)) for count in (1, 4))
    assert not any(alike(separate(repeated(row, count))) for count in (1, 4))
    assert separate(row) is row


def test_quadratics_store_their_coefficients_once() -> None:
    """Random problems need no second copy of their coefficients. Those of the user are copied."""
    problem = random_quadratic(3, 4, 10.0, 1.0, True, np.random.default_rng(0))
    assert problem._reals.base is problem._curvature.base
    given = np.ones((2, 3, 4))
    problem = Quadratic(given[0], given[1])
    given[:] = 5.0
    assert (problem._reals == 1.0).all()


def test_bounds_of_resistances_count_all_common_neighbours(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bounds of all edges together equal those of one edge after another, bit for bit."""
    graph = build({"kind": "gnp_random_graph", "n": 40, "p": 0.4, "seed": 1})
    rates = np.random.default_rng(0).uniform(0.1, 1, graph.m) * (np.arange(graph.m) % 5 > 0)
    weights = np.zeros((40, 40))
    weights[tuple(graph.edges.T)] = weights[tuple(graph.edges[:, ::-1].T)] = rates
    expected = np.zeros(graph.m)
    for edge in np.flatnonzero(rates):
        a, b = weights[graph.edges[edge]]
        common = (a > 0) & (b > 0)
        expected[edge] = 1 / (rates[edge] + (a[common] * b[common] / (a[common] + b[common])).sum())
    for together in (1 << 20, 7):
        monkeypatch.setattr(spectral, "TOGETHER", together)
        assert np.array_equal(spectral.resistance_bounds(graph, rates), expected)


@pytest.mark.parametrize("length", [5, 2**16 + 2, 2**18, 2**18 + 1, 300_001])
def test_fast_shuffle(length: int) -> None:
    """The shuffle of large curvatures gives the order of NumPy, and leaves the generator in the same state."""
    ours, numpys, values = np.random.default_rng(1), np.random.default_rng(1), np.arange(2.0 * length).reshape(2, -1)
    expected = numpys.permuted(values, axis=1)
    for row in values:
        shuffle(row, ours)
    assert np.array_equal(values, expected)
    assert ours.bit_generator.state == numpys.bit_generator.state


@pytest.mark.parametrize("matrix_of", [np.array, csr_array])
def test_shuffled_records_are_stored_once(matrix_of):
    """The matrix that was read is freed, and `data.features` still has its values, their order and their types."""
    generator = np.random.default_rng(0)
    values = generator.normal(size=(12, 5)).clip(min=0).astype(np.float32)
    data = Data(matrix_of(values), np.arange(12) % 2, {}, "toy", "binary", ("a", "b"))
    original = weakref.ref(data.features)
    problem = Logistic(data, RecordLists.evenly(generator.permutation(12), 3))
    del data
    assert original() is None
    again = Logistic(problem.data, RecordLists.evenly(generator.permutation(12), 2))
    assert np.array_equal(compiled.dense_array(again.data.features), values)
    assert problem.data.features.dtype == np.float32
    assert csr_array(problem.data.features).indices.dtype == csr_array(values).indices.dtype
    assert np.array_equal(compiled.dense_array(problem.data.features), values)
    assert np.array_equal(compiled.dense_array(replace(problem.data, name="copy").features), values)
    assert fingerprint(replace(problem.data, features=values)) != fingerprint(replace(problem.data, features=-values))
