"""A resumed job sends each process only its own rows."""

import numpy as np
from support.threads import in_ranks

from fedsim.parallel.collectives import scatter_state
from fedsim.parallel.layout import Layout
from fedsim.topology.build import build


def test_a_rank_gets_its_rows_and_its_clients():
    """Other arrays reach every rank whole, and rank 0 sends each row once."""
    ring = build({"kind": "ring", "n": 6, "order": "given"})
    rows = np.arange(6000.0).reshape(6, 1000)
    whole = {"state.x": rows, "clients.c": np.array([0, 4, 5]), "state.c": -rows[:3], "round": np.array([7])}

    def play(transport):
        given = dict(whole) if transport.rank == 0 else None
        shard = scatter_state(given, frozenset({"x", "state.x", "c"}), Layout(ring, transport=transport))
        return shard, transport.bytes_sent

    ranks = in_ranks(3, play)
    for rank, clients in enumerate([[0], [], [1, 2]]):
        shard, _ = ranks[rank]
        expected = {name: whole[name][clients] for name in ("clients.c", "state.c")}
        np.testing.assert_equal(shard, whole | expected | {"state.x": rows[2 * rank : 2 * rank + 2]})
    assert ranks[0][1] == (4 + 2) * 8000 + 2 * 8


def test_only_the_runner_decides_what_is_split():
    """Every rank gets the whole state of a pooled node and a feature's own `clients.` entry, unless it has rows."""
    ring = build({"kind": "ring", "n": 6, "order": "given"})
    pooled = {"clients.c": np.array([0]), "state.c": np.ones((1, 3)), "others.c": np.zeros((1, 3))}
    whole = pooled | {"clients.banned": np.array([5, 1]), "clients.visits": np.arange(10, 16)}

    def play(transport):
        given = dict(whole) if transport.rank == 0 else None
        return scatter_state(given, frozenset({"clients.visits"}), Layout(ring, transport=transport))

    for rank, shard in enumerate(in_ranks(3, play)):
        np.testing.assert_equal(shard, whole | {"clients.visits": whole["clients.visits"][2 * rank : 2 * rank + 2]})
