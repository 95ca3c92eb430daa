"""The costs of a round count once they are committed, and only as far as deadlines and budgets allow."""

import inspect
import sys
import types

import numpy as np
import pytest

from fedsim import columns
from fedsim.columns import Counts
from fedsim.engine.costs import RoundCosts

N = 5


def random_round(seed):
    """Return the costs of a round, and each node's passes in their order, as pairs of a name and an amount."""
    rng = np.random.default_rng(seed)
    costs = RoundCosts()
    passes = [[] for _ in range(N)]
    for name in rng.choice(["gradients", "hessian_products", "queries", "forwards"], 6):
        nodes = rng.permutation(N)[: rng.integers(N + 1)]
        count = int(rng.integers(1, 4))
        each = rng.integers(1, 9, len(nodes))
        costs.charge_nodes(nodes, count, {str(name): count * each})
        for node, amount in zip(nodes, each, strict=True):
            passes[node] += [(name, amount)] * count
    return costs, passes


@pytest.mark.parametrize("seed", range(5))
def test_a_deadline_leaves_out_the_last_passes_of_late_nodes(seed):
    """The totals are those of a loop over the finished passes, whatever their kinds are. Messages stay counted."""
    costs, passes = random_round(seed)
    costs.charge_sum(2, 3, 20, 70)
    unfinished = np.random.default_rng(seed).integers(0, [len(own) + 1 for own in passes])
    expected = Counts(gradients=11, communications=5, messages=5, bytes=90, bytes_up=20, bytes_down=70).as_dict()
    lost_queries = np.zeros(N, int)
    for node, own in enumerate(passes):
        done = len(own) - unfinished[node]
        for name, amount in own[:done]:
            expected[name] += amount
        lost_queries[node] = sum(amount for name, amount in own[done:] if name == "queries")
    counts = Counts(gradients=11)
    cancelled = costs.cut_off(unfinished)
    assert costs.after(counts) == expected
    assert counts == Counts(gradients=11)
    costs.commit(counts)
    costs.commit(counts)
    assert counts.as_dict() == expected
    assert (cancelled.get("queries", 0) == lost_queries).all()


def test_late_nodes_keep_the_mean_number_of_records_of_their_gradients():
    """Two of three gradients on 4, 4 and 1 records take the time of 6 records, and count as that."""
    costs = RoundCosts()
    for records in (4, 4, 1):
        costs.charge_nodes(np.arange(2), 1, {"gradients": 1, "samples": np.full(2, records)})
    costs.cut_off(np.array([1, 0]))
    assert costs.after(Counts()) == Counts(gradients=5, samples=6 + 9).as_dict()


def test_a_cancelled_round_keeps_only_the_named_counts():
    """Function values have been evaluated, so they count although the gradients and messages of the round do not."""
    costs = RoundCosts()
    costs.charge_nodes(np.arange(3), 2, {"queries": 2, "gradients": 1})
    costs.charge(bytes=7)
    costs.cancel(kept=["queries"])
    assert costs.after(Counts(bytes=1)) == Counts(bytes=1, queries=6).as_dict()


def test_data_that_extend_a_message_cost_only_their_bytes():
    """Within `only`, other counts are not collected. Afterwards, they are again."""
    costs = RoundCosts()
    with costs.only(["bytes"]):
        costs.charge_sum(2, 3, 20, 70)
    costs.charge(messages=1)
    assert costs.after(Counts()) == Counts(bytes=90, messages=1).as_dict()


def test_a_line_in_the_table_of_columns_defines_a_count(monkeypatch):
    """The new count follows the released ones, by whose order older checkpoints are read."""
    source = inspect.getsource(columns).replace("TABLE = (\n", 'TABLE = (\n    Column("hops", "cost", "hops"),\n')
    changed = types.ModuleType("changed_columns")
    monkeypatch.setitem(sys.modules, changed.__name__, changed)
    exec(source, vars(changed))
    counts = changed.Counts()
    costs = RoundCosts()
    costs.charge(hops=3, messages=1)
    costs.charge_nodes(np.arange(2), 1, {"hops": 2})
    costs.commit(counts)
    assert list(counts.as_dict().items()) == [*Counts(messages=1).as_dict().items(), ("hops", 7)]


def test_a_cost_without_a_column_is_an_error():
    """It is never dropped."""
    costs = RoundCosts()
    costs.charge(hops=3)
    with pytest.raises(KeyError, match="hops"):
        costs.commit(Counts())
