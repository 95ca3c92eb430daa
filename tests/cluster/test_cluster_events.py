"""Asynchronous algorithms on the simulated clocks of a cluster: the live protocol, without waiting for it."""

from dataclasses import replace

import numpy as np
import pytest
from support.runs import prepared_run
from support.threads import in_ranks, local_shard

from fedsim.live.node_events import ACCEPT, ANSWER, APPLY, OFFER, READ
from fedsim.live.trace import Trace
from fedsim.parallel.collectives import reduce_counts
from fedsim.parallel.layout import Layout
from fedsim.study.check import check

SLOW = {"gradient_seconds": 0.1, "speed": [1.0] * 3 + [0.2] + [1.0] * 8, "straggler": {"lognormal": 0.3}}
CLUSTER = {"compute": SLOW, "links": {"upload": 10, "latency": 0.01}}
BASE = {
    "topology": {"kind": "ring", "n": 12},
    "problem": {"kind": "least_squares", "data": {"kind": "synthetic_regression", "dim": 4, "samples": 96}},
    "algorithm": {
        "kind": "a2cid2",
        "step": 0.1,
        "batch": {"size": 4},
        "eta": 0.3,
        "alpha_t": 0.8,
        "equalise_speeds": False,
    },
    "schedule": {"horizon": 12},
    "record": {"every": 3},
}


def player(**changes):
    made = prepared_run({**BASE, **changes}).runner()
    made.start()
    return made


def entries_of(made, until):
    """Return all activities of the nodes, as the clocks of the player compute them again."""
    gossip = made._time.gossip()
    parts = []
    while len((part := gossip.until(until)).time):
        parts.append(part)
    return [np.concatenate(column) for column in zip(*parts, strict=True)]


@pytest.mark.slow
def test_the_loop_has_the_bits_of_a_replayed_live_run():
    """What the simulated clocks say, played as the trace of a live run is, ends in the same state, bit for bit."""
    fast = player(cluster=CLUSTER)
    fast.advance(12.0)
    node, kind, time, edge = entries_of(fast, 12.0)
    number = np.full(len(node), -1)
    for which in (OFFER, ACCEPT, ANSWER):
        for e in np.unique(edge[kind == which]):
            number[(kind == which) & (edge == e)] = np.arange(np.count_nonzero((kind == which) & (edge == e)))
    whole = _without_what_is_under_way(node, kind, edge, number)
    live = player(schedule={"horizon": 12, "kind": "live", "unit": 0.1})
    live.replay(Trace(*(column[whole] for column in (node, kind, time, edge, number))), 12.0)
    ended = player(cluster=CLUSTER)
    ended._play_entries(type(ended._gossip.until(0.0))(*(column[whole] for column in (node, kind, time, edge))))
    assert {k: v.tobytes() for k, v in live.final().items()} == {k: v.tobytes() for k, v in ended.final().items()}
    assert fast.counts.communications == np.count_nonzero(kind == ACCEPT) > 50


def _without_what_is_under_way(node, kind, edge, number):
    """Return the entries of gradients and exchanges that end: a live run is drained before it is looked at."""
    keep = np.ones(len(node), bool)
    for i in np.unique(node[kind == READ]):
        keep[np.flatnonzero((node == i) & (kind == READ))[np.count_nonzero((node == i) & (kind == APPLY)) :]] = False
    for e in np.unique(edge[kind == OFFER]):
        keep[(edge == e) & (number >= np.count_nonzero((edge == e) & (kind == ANSWER)))] = False
    return keep


@pytest.mark.slow
@pytest.mark.parametrize("compiled", [True, False])
def test_ranks_and_resumed_runs_have_the_bits_of_one_process(compiled):
    """Three ranks from the start, and three that take over what is under way: states, counts and seconds are the same.

    Gradients are compiled, or computed together for all nodes that are at one.
    """
    prepared = prepared_run({**BASE, "cluster": CLUSTER})

    def played(transport=None, saved=None):
        layout = Layout(prepared.topology, transport=transport)
        made = replace(prepared, layout=layout, gossip=replace(prepared.gossip, layout=layout)).runner()
        made.start()
        made._compiled = made._compiled if compiled else None
        if saved:
            made.load(local_shard(saved, made.row_names, layout))
        made.advance(5.0)
        middle = None if transport else made.save()
        made.advance(12.0)
        counts = reduce_counts(made.counts.as_dict(), layout)
        return made.final(), {**counts, **made.state_metrics()}, middle

    final, counts, middle = played()
    for saved in (None, middle):
        parts = in_ranks(3, lambda transport, saved=saved: played(transport, saved))
        for name, rows in final.items():
            assert np.concatenate([part[0][name] for part in parts]).tobytes() == rows.tobytes()
        assert [part[1] for part in parts] == [counts] * 3
    assert counts["cluster_seconds"] == pytest.approx(12 * prepared.gossip.unit)


@pytest.mark.slow
def test_slow_links_stretch_the_unit_and_keep_the_constants():
    """Only if a given unit is too short, the constants follow from the exchanges that the links allow."""
    narrow = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 0.01, "latency": 0.05}}
    changes = {"problem": {"kind": "ridge", "l2": 0.5, "data": {"kind": "diabetes"}}, "algorithm": {"kind": "dadao"}}
    stretched = check({**BASE, **changes, "schedule": {"horizon": 300}, "cluster": narrow})[0]
    found = check({**BASE, **changes, "schedule": {"horizon": 300, "unit": 0.1}, "cluster": narrow})[0]
    wide = check({**BASE, **changes, "schedule": {"horizon": 300}})[0]
    assert stretched["rates"] == wide["rates"]
    assert stretched["cluster"]["possible"] == stretched["cluster"]["wanted"]
    assert "the unit of time is stretched" in " ".join(stretched["warnings"])
    assert found["cluster"]["possible"] < 0.5 * found["cluster"]["wanted"]
    assert found["rates"]["chi1"] > 2 * wide["rates"]["chi1"]


@pytest.mark.slow
def test_a_run_by_events_stops_within_its_budget():
    """Bounds of gradients, exchanges and simulated seconds hold to the last event."""
    for stop in ({"gradients": 50}, {"communications": 33}, {"cluster_seconds": 0.5}):
        made = player(cluster=CLUSTER, stop=stop)
        made.advance(12.0)
        (name, bound), spent = *stop.items(), {**made.counts.as_dict(), **made.state_metrics()}
        assert made.reached_limit == name
        assert spent[name] == pytest.approx(bound)


def test_nodes_have_rates_of_their_own_in_poisson_time():
    """A node with twice the rate computes twice the gradients, and does not change the clocks of other nodes."""
    usual, faster = player(), player(schedule={"horizon": 200, "node_rates": [2.0] + [1.0] * 11})
    for made in (usual, faster):
        made.advance(200.0)
    node = int(np.flatnonzero(usual._layout.nodes == 0)[0])
    others = np.delete(np.arange(12), node)
    assert faster.state.gradients[node] == pytest.approx(400, abs=60)
    assert (faster.state.gradients[others] == usual.state.gradients[others]).all()
