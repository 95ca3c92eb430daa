"""Sums and optima over nodes whose records are on different ranks."""

from functools import partial, reduce

import cvxpy as cp
import numpy as np
import pytest
from support.runs import prepared_run
from support.threads import in_ranks

from fedsim.data import holding
from fedsim.engine import sums
from fedsim.errors import InputError
from fedsim.problems import minimiser
from fedsim.runtime.observing.gauge import observer_of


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
        return held.total(start, own.__getitem__)

    for total in in_ranks(5, of_rank):
        assert np.array_equal(total, reduce(np.add, terms, start))


@pytest.mark.parametrize("owners", [[0, 0], MIXED])
@pytest.mark.parametrize("shape", [(1,), (1, 3, 1), (5000,)])
def test_every_rank_gets_the_extremes_of_all_nodes(owners, shape):
    """For wide records, a rank sends its own extremes and one result, however many nodes and ranks there are."""
    records = np.random.default_rng(0).normal(size=(len(owners), *shape)).astype(np.float32)

    def of_rank(transport):
        held = placement(transport, owners).hold()
        return held.extremes(records[held.nodes].min(axis=0), records[held.nodes].max(axis=0)), transport.bytes_sent

    for (low, high), n_bytes in in_ranks(max(owners) + 1, of_rank):
        assert np.array_equal(low, records.min(axis=0))
        assert np.array_equal(high, records.max(axis=0))
        assert n_bytes < 2 * (low.nbytes + high.nbytes) + 5000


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


def on_files(folder, kind, width, problem=None, **sections):
    """Return a run on five unequal files with badly scaled columns, and their records."""
    rng = np.random.default_rng(1)
    records = []
    for node in range(5):
        X = rng.normal(node / 5, np.geomspace(0.2, 4, width), (12 + 9 * node, width))
        y = (X[:, -3:] + rng.normal(size=(len(X), 3)))[:, : 2 if kind == "logistic" else 3].argmax(axis=1)
        np.savez(folder / f"{node}.npz", X=X, y=y)
        records.append((X, y))
    task = "regression" if kind == "ridge" else "classification"
    data = {"kind": "npz", "file": str(folder / "{node}.npz"), "task": task}
    scenario = {
        "topology": {"kind": "ring", "n": 5},
        "problem": {"kind": kind, "l2": 0.02, "weights": "samples", "data": data, **(problem or {})},
        "algorithm": {"kind": "dproxsgt", "eta": 0.01},
        "schedule": {"horizon": 1},
    }
    return prepared_run(scenario | sections), records


L1 = {"composite": {"kind": "l1", "weight": 0.08}}


@pytest.fixture
def totals(monkeypatch):
    """The sums over nodes so far."""
    calls = []
    total = holding.Holding.total
    monkeypatch.setattr(holding.Holding, "total", lambda *arguments: calls.append(1) or total(*arguments))
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ridge", "logistic", "multinomial"])
@pytest.mark.parametrize("n_honest", [5, 4])
def test_the_optimum_with_l1_is_that_of_cvxpy_after_few_sums(tmp_path, totals, kind, n_honest):
    """So is the optimum of the honest nodes, which comes after that of all nodes."""
    attack = {"adversary": {"nodes": [4], "kind": "sign_flip"}} if n_honest < 5 else {}
    p, records = on_files(tmp_path, kind, 6, L1, **attack)
    optimum = observer_of(p).optimum.numpy()
    assert len(totals) <= (8 if kind == "ridge" else 24) * (1 + bool(attack))

    X, y = map(np.concatenate, zip(*records[:n_honest], strict=True))
    x = cp.Variable((3, 6) if kind == "multinomial" else 6)
    if kind == "multinomial":
        losses = cp.log_sum_exp(X @ x.T, axis=1) - (X @ x.T)[np.arange(len(y)), y]
    else:
        losses = cp.square(X @ x - y) if kind == "ridge" else cp.logistic(cp.multiply(1 - 2 * y, X @ x))
    objective = cp.sum(losses) / len(y) + 0.01 * cp.sum_squares(x) + 0.08 * cp.sum(cp.abs(x))
    cp.Problem(cp.Minimize(objective)).solve(cp.CLARABEL, tol_gap_abs=1e-10, tol_gap_rel=1e-10)
    assert optimum == pytest.approx(x.value.ravel(), abs=2e-5)
    assert 0 < np.count_nonzero(optimum) < len(optimum)


@pytest.mark.slow
@pytest.mark.parametrize("width", [40, 200])
def test_merged_factors_give_the_solution_of_the_normal_equations(tmp_path, width):
    """Some nodes, or all of them together, have fewer records than features."""
    p, records = on_files(tmp_path, "ridge", width)
    X, y = map(np.concatenate, zip(*records, strict=True))
    expected = np.linalg.solve(X.T @ X + 0.01 * len(y) * np.eye(width), X.T @ y)
    assert p.problem.optimum().numpy() == pytest.approx(expected, abs=1e-11)


@pytest.mark.slow
def test_a_wide_optimum_has_a_note_whose_advice_avoids_it(tmp_path, monkeypatch, capsys, totals):
    """The note bounds the sums, and the optimum equals that of Newton's method."""
    expected = on_files(tmp_path, "logistic", 6, L1)[0].problem.optimum().numpy()
    monkeypatch.setattr(minimiser, "MAX_NEWTON_DIM", 5)
    monkeypatch.setattr(minimiser, "has_all_records", lambda _: False)
    totals.clear()
    observer = observer_of(on_files(tmp_path, "logistic", 6, L1, record={"metrics": ["loss", "consensus"]})[0])
    assert (observer.notes, totals, capsys.readouterr().err) == ([], [], "")

    p, _ = on_files(tmp_path, "logistic", 6, L1, record={"metrics": ["distance"]})
    (note,) = observer_of(p).notes
    assert observer_of(p).optimum.numpy() == pytest.approx(expected, abs=1e-11)
    assert capsys.readouterr().err.count(note) == 1
    assert note.endswith("set record.metrics: [loss, consensus]")
    assert 50 < len(totals) <= int(note.partition("may take ")[2].split()[0].replace(",", ""))
