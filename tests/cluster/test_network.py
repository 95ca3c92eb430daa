"""Messages over a network of sites. Every expected time follows from the tables of links by a short calculation."""

from dataclasses import dataclass, replace

import numpy as np
import pytest
from support.runs import prepared_run
from support.threads import in_ranks, local_shard

import fedsim
from fedsim.cluster.activity import COMPUTE, DOWN, NOTHING, ROUND, UP, Step
from fedsim.cluster.clock import NodeClocks
from fedsim.cluster.platform import platform_of
from fedsim.parallel.layout import Layout
from fedsim.study.check import as_text
from fedsim.topology.build import build

FILES = {
    "line.csv": "from,to,mbit,latency_ms\na,b,80,10\nb,c,8,20\nc,d,40,30\n",
    "full.csv": "from,to,mbit,rtt_ms\na,b,80,20\na,c,16,200\na,d,8,100\nb,c,10,40\nb,d,40,60\nc,d,80,20\n",
    "speeds.csv": ",a,b,c,d\na,,80,16,8\nb,80,,10,40\nc,16,10,,80\nd,8,40,80,\n",
    "ping.csv": "site,a,b,c,d\na,0,20,200,100\nb,,0,40,60\nc,,,0,20\nd,,,,0\n",
}
LINE = {"file": "line.csv"}
FULL = {"file": "full.csv"}
RING, PATH, SERVER = ({"kind": kind, "n": 4} for kind in ("ring", "path", "server"))
BEST_RING = {"kind": "fastest_ring", "network": "full.csv", "megabytes": 1}
BEST_TREE = {**BEST_RING, "kind": "fastest_tree"}
GOSSIP = {"kind": "decentralized_sgd", "eta": 0.01}
FEDAVG = {"kind": "fedavg", "local_steps": 2, "optimiser": {"kind": "sgd", "step": 0.01}}


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Averaged(fedsim.SyncAlgorithm):
    """One gradient and one mean in each round, and no message at the start."""

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(s.x - 0.01 * await fedsim.Mean(f.gradient(s.x)))


@dataclass(frozen=True)
class Median(Averaged):
    """Its messages have the sizes of a mean, but cannot be added on their way."""

    async def round(self, s, k, f, rng):
        return State(s.x - 0.01 * await fedsim.Collect(f.gradient(s.x), lambda rows: rows.median(dim=0).values))


MEAN = Averaged()


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)


def scenario(topology, algorithm, network, horizon=1, links=None, **cluster):
    """A message has 1,000 bytes on links that are 1,000 times slower, so it takes 1 s at 8 Mbit/s."""
    cluster = {"compute": {"gradient_seconds": 0.1}, "links": {"slowdown": 1000, **(links or {})}, **cluster}
    return {
        "topology": topology,
        "problem": {"kind": "quadratic", "dim": 125, "shape": "diagonal"},
        "algorithm": algorithm,
        "schedule": {"horizon": horizon},
        "record": {"metrics": ["consensus"]},
        "cluster": cluster | ({"network": network} if network else {}),
    }


def prepared(*arguments, **named):
    return prepared_run(scenario(*arguments, **named))


def seconds(*arguments, horizon=1, **named):
    runner = prepared(*arguments, horizon=horizon, **named).runner()
    runner.start()
    runner.advance(horizon)
    return runner.state_metrics()["cluster_seconds"]


@pytest.mark.parametrize(
    ("topology", "algorithm", "network", "expected"),
    [
        (PATH, GOSSIP, LINE, 1.12),
        (RING, GOSSIP, LINE, 2.12),
        (SERVER, MEAN, {**LINE, "server": "a"}, 4.16),
        (SERVER, MEAN, LINE, 4.14),
        (SERVER, MEAN, {**LINE, "sum": "tree"}, 2.36),
        (RING, GOSSIP, FULL, 1.15),
        (RING, GOSSIP, {"mbit": "speeds.csv", "rtt_ms": "ping.csv"}, 1.15),
        (BEST_RING, GOSSIP, FULL, 0.7),
        (BEST_TREE, GOSSIP, FULL, 0.33),
        (SERVER, MEAN, {**FULL, "server": "a"}, 2.2),
        (SERVER, MEAN, FULL, 1.74),
        (SERVER, MEAN, {**FULL, "sum": "ring"}, 1.05),
        (SERVER, MEAN, {**FULL, "sum": "tree"}, 0.78),
        (RING, MEAN, {**FULL, "sum": "tree"}, 0.78),
        # Both edges between the sites b and c share their link.
        (RING, GOSSIP, {**LINE, "sites": ["b", "b", "c", "c"]}, 2.12),
    ],
)
def test_a_round_takes_the_calculated_time(topology, algorithm, network, expected):
    """Gossip and sums are routed over the links, and share them."""
    assert seconds(topology, algorithm, network) == pytest.approx(expected, abs=1e-9)


def test_the_connections_of_nodes_apply_in_addition():
    """Node b divides 4 Mbit/s between two messages, which take 4 s after the two latencies."""
    assert seconds(PATH, GOSSIP, LINE, links={"upload": 4, "latency": 0.5}) == pytest.approx(4.63, abs=0.02)


def test_buffered_messages_overlap_with_computations():
    """On a directed ring, a sender continues before its message arrives, so that latencies do not add up."""
    ring = {"kind": "ring", "n": 4, "directed": True}
    method = {"kind": "sgp", "eta": 0.01}

    def round_seconds(**links):
        later, earlier = (seconds(ring, method, FULL, horizon=horizon, links=links) for horizon in (21, 11))
        return (later - earlier) / 10

    # The slowest link, from d to a, takes 1.008 s for a model and its weight, and has a latency of 0.05 s.
    assert round_seconds() == pytest.approx(0.1 + 1.008 + 0.05)
    assert round_seconds(buffered=True) == pytest.approx(0.1 + 1.008)


def test_sums_use_the_speeds_of_edges():
    """With `links.edges`, a sum is routed over the edges of a file, or limited to the one speed of all edges."""
    assert seconds(LINE, MEAN, None, links={"edges": "graph"}) == pytest.approx(4.14)
    assert seconds(RING, MEAN, None, links={"edges": 8}) == pytest.approx(2.1)
    assert seconds(LINE, GOSSIP, None, links={"edges": "graph"}) == pytest.approx(1.12)


def test_late_clients_release_their_links():
    """The upload of d ends at the deadline, so that it does not delay the next upload of c over the same link."""
    cluster = {"compute": {"gradient_seconds": 0.1}, "network": {**LINE, "server": "b"}, "deadline": 2.0}
    clocks = NodeClocks(platform_of(cluster, build(SERVER), seed=0), seed=0)
    for client, size in ((3, 10**8), (2, 10**6)):
        node = np.array([client])
        clocks.play(Step(ROUND, NOTHING, NOTHING, NOTHING))
        clocks.play(Step(DOWN, node, NOTHING, np.array([0])))
        clocks.play(Step(COMPUTE, node, np.array([1]), np.array([1])))
        clocks.play(Step(UP, node, NOTHING, np.array([size])))
    assert clocks.n_late_messages == 1
    assert clocks.server_time == pytest.approx(2 + 0.02 + 0.1 + 0.02 + 1)


@pytest.mark.slow
def test_the_rates_of_dadao_respect_the_links():
    """An exchange over the link of 8 Mbit/s takes 2.04 s, so its edge cannot have a higher rate."""
    p = prepared(PATH, {"kind": "dadao"}, LINE)
    per_second = p.setting.rates / p.gossip.unit
    assert 0.5 / 2.04 < per_second[1] <= 1.01 / 2.04
    fast = prepared(PATH, {"kind": "dadao"}, LINE, links={"slowdown": 1})
    assert fast.setting.rates[1] / fast.gossip.unit > 5 * per_second[1]


@pytest.mark.slow
def test_asynchronous_clients_queue_on_a_link():
    """Clients c and d share 8 Mbit/s to the server at b, so together they train at most once in a second."""
    method = {**FEDAVG, "kind": "fedasync"}
    runner = prepared(SERVER, method, {**LINE, "server": "b"}).runner()
    runner.start()
    runner.advance(1000)
    a, b, c, d = runner.final()["trainings"][runner._layout.topology.position]
    assert b == pytest.approx(100 / 0.2, abs=2)
    assert a == pytest.approx(100 / (0.2 + 2 * 0.11), abs=2)
    assert 70 < c + d <= 102


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "algorithm", "network", "cluster"),
    [
        (RING, GOSSIP, LINE, {"links": {"buffered": True}}),
        (SERVER, FEDAVG, LINE, {"deadline": 3.0}),
        (SERVER, {**FEDAVG, "kind": "diloco", "local_steps": 4, "delay": 2}, {**FULL, "sum": "ring"}, {}),
        (SERVER, {**FEDAVG, "kind": "fedasync"}, LINE, {}),
        (RING, {"kind": "a2cid2", "step": 0.01}, LINE, {}),
    ],
)
def test_ranks_and_resumed_runs_have_the_times_of_one_process(topology, algorithm, network, cluster):
    """Checkpoints contain the times at which the links are free."""
    compute = {"gradient_seconds": 0.1, "speed": [1, 0.2, 3, 0.5], "straggler": {"lognormal": 1.0}}
    whole = prepared(topology, algorithm, network, horizon=18, compute=compute, **cluster)

    def run(transport=None, saved=None):
        layout = Layout(whole.topology, transport=transport)
        runner = replace(whole, layout=layout, gossip=whole.gossip and replace(whole.gossip, layout=layout)).runner()
        runner.start()
        if saved:
            runner.load(local_shard(saved, runner.row_names, layout))
        runner.advance(7)
        middle = None if transport else {name: value.copy() for name, value in runner.save().items()}
        runner.advance(18)
        return runner.outputs().numpy(), runner.state_metrics(), middle

    rows, metrics, middle = run()
    for saved in (None, middle):
        parts = in_ranks(2, lambda transport, saved=saved: run(transport, saved))
        assert np.concatenate([part[0] for part in parts]).tobytes() == rows.tobytes()
        assert [part[1] for part in parts] == [metrics] * 2


def test_a_finished_run_is_timed_on_another_network(tmp_path):
    """The times and the notes are those of a new run, also with another way to compute sums."""
    (tmp_path / "priced.csv").write_text(FILES["line.csv"].replace("_ms\na,b,80,10", "_ms,price\na,b,80,10,7"))
    first = fedsim.run(scenario(SERVER, FEDAVG, {"file": "priced.csv"}, horizon=3), folder="first")
    assert any("price" in note for note in first.facts["notes"])
    network = {**FULL, "sum": "tree"}
    retimed = fedsim.run("first", overrides={"cluster.network": network}, folder="retimed")
    new = fedsim.run(scenario(SERVER, FEDAVG, network, horizon=3), folder="new")
    assert "retimed_from" in retimed.facts
    assert retimed.metrics["cluster_seconds"].tolist() == new.metrics["cluster_seconds"].tolist()
    assert retimed.facts["notes"] == new.facts["notes"]


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "notes"), [(GOSSIP, 2), ({"kind": "dadao"}, 2), (MEAN, 0), (FEDAVG, 0)])
def test_keys_of_a_server_get_a_note_if_a_run_uses_none(algorithm, notes):
    """A mean on a graph uses the server."""
    links = {"server": {"upload": 5, "download": 5}}
    result = fedsim.run(scenario(RING, algorithm, {**FULL, "server": "c"}, links=links), folder="run")
    assert sum("server has no effect" in note for note in result.facts["notes"]) == notes


def test_a_run_on_a_graph_has_no_note_on_the_default_of_sum():
    """It computes no sum, and the user has not asked for one."""
    assert fedsim.run(scenario(RING, GOSSIP, FULL), folder="run").facts["notes"] == []


def test_numbered_nodes_are_at_the_sites_of_their_numbers(tmp_path):
    """The matrix lists the sites in another order."""
    (tmp_path / "numbers.csv").write_text(",2,0,3,1\n2,,8,16,80\n0,8,,,40\n3,16,,,\n1,80,40,,\n")
    sites = prepared(PATH, GOSSIP, {"mbit": "numbers.csv", "latency_ms": 0, "server": 3}).platform.sites
    assert [sites.network.names[site] for site in (*sites.of_nodes, sites.server)] == list("01233")


def test_new_times_have_the_notes_on_their_own_keys_of_a_server():
    """The note on the old key is dropped."""
    links = {"server": {"upload": 5, "download": 5}}
    fedsim.run(scenario(RING, GOSSIP, FULL, links=links), folder="first")
    retimed = fedsim.run("first", overrides={"cluster.links.server": None, "cluster.network.sum": "ring"}, folder="new")
    assert "retimed_from" in retimed.facts
    assert [note.split()[0] for note in retimed.facts["notes"]] == ["cluster.network.sum"]


def test_gradients_are_measured_again_if_the_file_of_the_cluster_says_so(tmp_path):
    """New times without a run would take a second for each gradient."""
    (tmp_path / "own.yaml").write_text("compute: {gradient_seconds: measured}\nlinks: {upload: 10}\n")
    fedsim.run(scenario(RING, GOSSIP, FULL) | {"cluster": {"file": "own.yaml"}}, folder="first")
    second = fedsim.run("first", overrides={"cluster.links.upload": 20}, folder="second")
    assert "retimed_from" not in second.facts
    assert second.facts["gradient_seconds"] != 1


def test_a_graph_is_designed_again_after_its_network_has_changed(tmp_path):
    """The messages of the old graph would give a wrong time."""
    fedsim.run(scenario(BEST_TREE, GOSSIP, FULL), folder="first")
    (tmp_path / "full.csv").write_text(FILES["full.csv"].replace("a,d,8,", "a,d,800,").replace("b,d,40", "b,d,1"))
    again = fedsim.run("first", overrides={"cluster.compute.gradient_seconds": 1}, folder="again")
    assert again.metrics["cluster_seconds"].iloc[-1] == pytest.approx(1.11)


@pytest.mark.slow
def test_check_names_the_server_and_the_slowest_link():
    """It also counts the pairs without a link, for synchronous and asynchronous methods."""
    for method in (FEDAVG, {**FEDAVG, "kind": "fedbuff", "buffer": 2}):
        text = as_text(*fedsim.check(scenario(SERVER, method, LINE)))
        assert "sums use a server at b" in text
        assert "1 of the 3 pairs that communicate are routed" in text
        assert "slowest link in use: from b to c, 0.008 Mbit/s, 20 ms" in text
    text = as_text(*fedsim.check(scenario(RING, {"kind": "dadao"}, LINE)))
    assert "1 of the 4 pairs that communicate are routed" in text
    assert "sums use" not in text


@pytest.mark.parametrize(
    ("algorithm", "reason"),
    [
        (Median(), "need a server that sees each of them"),
        ({**FEDAVG, "robust": {"kind": "median"}}, "needs the message of every node"),
        ({**FEDAVG, "kind": "diloco", "compress": {"kind": "top_k", "k": 5}}, "messages are compressed"),
        ({**FEDAVG, "participants": 2}, "only 2 of the 4 nodes take part"),
        ({**FEDAVG, "kind": "fedasync"}, "asynchronous server"),
    ],
)
def test_an_all_reduce_is_rejected_if_a_method_needs_a_server(algorithm, reason):
    """Both `check` and `run` report the reason."""
    content = scenario(SERVER, algorithm, {**FULL, "sum": "ring"})
    for command in (fedsim.check, lambda content: fedsim.run(content, folder="run")):
        with pytest.raises(fedsim.InputError, match=f"cluster.network.sum: got ring, .*{reason}"):
            command(content)


def test_all_ranks_report_that_an_all_reduce_does_not_fit():
    """Only the first rank moves the clocks, and the others must not wait for it."""
    whole = prepared(SERVER, Median(), {**FULL, "sum": "tree"})

    def run(transport):
        runner = replace(whole, layout=Layout(whole.topology, transport=transport)).runner()
        runner.start()
        with pytest.raises(fedsim.InputError, match="Use sum: server"):
            runner.advance(1)

    in_ranks(2, run)


@pytest.mark.parametrize(
    ("topology", "network", "cluster", "message"),
    [
        ({"kind": "ring", "n": 5}, LINE, {}, "sites: missing, but the network has 4 sites for 5 nodes"),
        (RING, {**LINE, "sites": ["a", "b"]}, {}, "got 2 sites for 4 nodes"),
        (RING, {**LINE, "sites": ["a", "b", "c", "e"]}, {}, "no site 'e'"),
        ({"file": "abilene"}, LINE, {}, "no site has the name of node"),
        (BEST_RING, {**FULL, "sites": ["d", "b", "c", "a"]}, {}, "designed for other sites"),
        (RING, {**LINE, "server": "e"}, {}, "network.server: the network has no site 'e'"),
        (RING, {**LINE, "server": "a", "sum": "ring"}, {}, "has no server"),
        (RING, {**LINE, "sum": "ring"}, {"offline": 0.1}, "needs all nodes in every round"),
        (RING, LINE, {"links": {"edges": 5}}, "links.edges also describes the links"),
    ],
)
def test_a_network_must_fit_the_topology_and_the_cluster(topology, network, cluster, message):
    """The error names the key."""
    with pytest.raises(fedsim.InputError, match=message):
        prepared(topology, GOSSIP, network, **cluster)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "algorithm", "network", "links", "note"),
    [
        (LINE, GOSSIP, None, {"upload": 10}, "speeds and latencies in the topology's file have no effect"),
        (RING, GOSSIP, {**LINE, "sites": ["a", "a", "b", "c"]}, {}, "at one site take no time"),
        (RING, {"kind": "dadao"}, LINE, {"buffered": True}, "buffered has no effect"),
    ],
)
def test_settings_without_an_effect_get_a_note(topology, algorithm, network, links, note):
    """Otherwise, users would believe that the times include them."""
    (facts,) = fedsim.check(scenario(topology, algorithm, network, links=links))
    assert any(note in warning for warning in facts["warnings"])
