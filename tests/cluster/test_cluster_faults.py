"""Exchanges that fail, nodes that leave and come back, a server with a deadline: one weather for all methods."""

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pytest
import torch
from support.cases import without_trials
from support.runs import prepared_run
from support.threads import in_ranks, local_shard
from torch import nn

import fedsim
from fedsim import Rows, Shared, SyncAlgorithm
from fedsim.algorithms.baselines import LocalOnly
from fedsim.api.requests import Mean
from fedsim.cluster.churn import availability, next_available_times, presence, read_spells
from fedsim.cluster.faults import Outages
from fedsim.cluster.sections import Bursts, Churn
from fedsim.errors import InputError
from fedsim.parallel.collectives import reduce_counts
from fedsim.parallel.layout import Layout
from fedsim.topology.build import build

SLOW = {"gradient_seconds": 0.1, "speed": [1.0] * 6 + [0.1] * 2}
CLUSTER = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 100, "latency": 0.01}}
CHURN = {"up": 3, "down": 1}
BASE = {
    "topology": {"kind": "ring", "n": 8},
    "problem": {"kind": "quadratic", "dim": 5, "shape": "diagonal"},
    "algorithm": {"kind": "gradient_tracking", "eta": 0.05},
    "schedule": {"horizon": 60},
    "record": {"every": 60, "metrics": ["consensus"]},
}
SGD = {"kind": "sgd", "step": 0.05}
SERVER = {
    "topology": {"kind": "server", "n": 8},
    "algorithm": {"kind": "scaffold", "local_steps": 3, "optimiser": SGD},
}
ONE_WAY = {"topology": {"kind": "exponential", "n": 8, "directed": True}}
GOSSIP = {"algorithm": {"kind": "a2cid2", "step": 0.05, "eta": 0.3, "alpha_t": 0.8}}


def prepared(cluster, **changes):
    return prepared_run({**BASE, **changes, "cluster": {**CLUSTER, **cluster}})


def played(until, cluster, **changes) -> Any:
    made = prepared(cluster, **changes).runner()
    made.start()
    made.advance(until)
    return made


def test_failures_come_as_often_as_they_should():
    """Independent losses and bursts have the share that their keys give, and a burst lasts 1/r rounds."""
    for given, share in ((0.3, 0.3), (Bursts(p=0.05, r=0.2), 0.2)):
        outages = Outages("lost exchange", 500, given, seed=1)
        failed = np.array([outages.at(k) for k in range(200)])
        assert failed.mean() == pytest.approx(share, abs=0.02)
        assert (outages.at(50) == failed[50]).all()
    ends = failed[:-1] & ~failed[1:]
    assert failed[:-1].sum() / ends.sum() == pytest.approx(5, rel=0.1)


@pytest.mark.slow
def test_nodes_leave_and_come_back_after_their_mean_seconds():
    """Of 2,000 nodes three quarters are there at any time; who is away comes back after a second on average."""
    churn, moments = Churn(up=3, down=1), np.arange(0, 20, 0.5)
    who = presence(churn, 2000, seed=3)
    back = np.array([next_available_times(who, t) for t in moments])
    away = back > moments[:, None]
    assert 1 - away.mean(axis=1) == pytest.approx(0.75, abs=0.04)
    assert (back - moments[:, None])[away].mean() == pytest.approx(1, rel=0.05)
    assert availability(churn, 2).tolist() == [0.75, 0.75]
    some = Churn(up=3, down=1, nodes=[1])
    assert availability(some, 3).tolist() == [1, 0.75, 1]
    assert (next_available_times(presence(some, 2000, seed=3), 1e6)[2:] == 1e6).all()


def test_a_trace_says_when_nodes_are_there(tmp_path):
    """Times come from the table, and begin anew after its last one; a table that is wrong is rejected by its line."""
    file, path = tmp_path / "trace.csv", build("path:2")
    file.write_text("node,start,end\n1,0,2\n0,1,3\n1,5,10\n")
    found = read_spells(file, path)
    who = presence(found, 2, seed=0)
    assert [next_available_times(who, t).tolist() for t in (0.0, 2.5, 4.0, 10.0, 13.5)] == [
        [1, 0], [2.5, 5], [11, 5], [11, 10], [21, 15],
    ]  # fmt: skip
    assert availability(found, 2).tolist() == [0.2, 0.7]
    bad = {
        "node,start,end\n0,1,2\n": "no line for node '1'",
        "node,start,end\n0,2,1\n": "trace.csv:2: the period from '2' to '1'",
    }
    bad |= {"node,from\n0,1\n": "columns node, start and end", "node,start,end\n0,1,3\n0,2,4\n1,0,1\n": "overlap"}
    for text, message in bad.items():
        file.write_text(text)
        with pytest.raises(InputError, match=message):
            read_spells(file, path)


@pytest.mark.slow
def test_who_is_away_neither_computes_nor_is_heard():
    """Absent nodes keep their rows and count no gradients, trackers keep their mean, and a seed has one weather."""
    counts = {}
    for eta in (0.05, 0.01):
        made = played(
            60, {"offline": {"p": 0.1, "r": 0.2}, "loss": 0.1}, algorithm={"kind": "gradient_tracking", "eta": eta}
        )
        state, counts[eta] = made._states[0], made.counts.as_dict()
        assert abs((state.y - state.g).sum(dim=0)).max() < 1e-12
    assert counts[0.05] == counts[0.01]
    assert 0.5 < (counts[0.01]["gradients"] - 8) / (60 * 8) < 0.85
    made, before = played(1, {"offline": 0.5}), played(0, {"offline": 0.5})
    away = ~before.feature("clock").present()[before._layout.nodes]
    assert 0 < away.sum() < 8
    assert ((made.outputs() == before.outputs()).all(dim=1).numpy() == away).all()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cluster", "changes"),
    [({"churn": CHURN}, {}), ({"churn": CHURN, "deadline": 1.0, "compute": SLOW}, SERVER), ({"churn": CHURN}, GOSSIP)],
)
def test_ranks_and_resumed_runs_have_the_same_weather(cluster, changes):
    """Three ranks, from the start or from a checkpoint, end with the state, counts and seconds of one process."""
    whole = prepared({**cluster, **({"loss": {"p": 0.1, "r": 0.3}} if changes is not SERVER else {})}, **changes)

    def run(transport=None, saved=None) -> Any:
        layout = Layout(whole.topology, transport=transport)
        gossip = whole.gossip and replace(whole.gossip, layout=layout)
        made = replace(whole, layout=layout, gossip=gossip).runner()
        made.start()
        if saved:
            made.load(local_shard(saved, made.row_names, layout))
        made.advance(9)
        middle = None if transport else {name: value.copy() for name, value in made.save().items()}
        made.advance(22)
        counts = reduce_counts(made.counts.as_dict(), layout)
        return made.outputs().numpy(), {**counts, **made.state_metrics()}, middle

    rows, costs, middle = run()
    for saved in (None, middle):
        parts: Any = in_ranks(3, lambda transport, saved=saved: run(transport, saved))
        assert np.concatenate([part[0] for part in parts]).tobytes() == rows.tobytes()
        assert [part[1] for part in parts] == [costs] * 3
    assert 0 < costs["gradients"] < 22 * 8 * (3 if changes is SERVER else 1)


@pytest.mark.slow
def test_a_server_goes_on_without_late_clients(tmp_path):
    """At a deadline of 1 s two clients that need 3 s are left out, and charged what they finished and received."""
    made = played(20, {"deadline": 1.0, "compute": SLOW}, **SERVER)
    assert made.state_metrics()["late"] == 40
    assert made.state_metrics()["cluster_seconds"] == pytest.approx(20, rel=0.01)
    (tmp_path / "who.py").write_text("def first_six(k, n, rng):\n    return range(6)\n")
    without = {**SERVER["algorithm"], "participants": f"{tmp_path}/who.py:first_six"}
    fewer = played(20, {}, **{**SERVER, "algorithm": without})
    assert (made.outputs() == fewer.outputs()).all()
    quicker = {"compute": {**SLOW, "speed": [1.0] * 6 + [0.25] * 2}}  # a gradient in 0.4 s: two of three by then
    assert played(20, {"deadline": 1.0, **quicker}, **SERVER).counts.gradients == 20 * (6 * 3 + 2 * 2)
    assert made.counts.messages == 20 * (6 + 8)
    values = {**SERVER["algorithm"], "kind": "fedzo", "estimator": {"kind": "gaussian", "directions": 4}}
    asking = played(20, {"deadline": 5.0, **quicker}, **{**SERVER, "algorithm": values})  # 15 values, or 12 by then
    assert asking.counts.queries == 20 * (6 * 15 + 2 * 12) == len(asking.feature("function_values").log()["value"])
    nobody = played(5, {"deadline": 0.1}, **SERVER)
    assert nobody.state_metrics() == {"cluster_seconds": pytest.approx(0.5), "late": 40}
    robust = {**SERVER["algorithm"], "kind": "fedavg", "robust": {"kind": "trimmed", "bad": 3}}
    few = played(5, {"deadline": 1.0, "compute": SLOW}, **{**SERVER, "algorithm": robust})  # 6 in time, 7 needed
    assert (few.outputs() == nobody.outputs()).all()


def seconds_of_rounds(rounds, cluster, **changes):
    """Return the time after the start and after each round of a method with a server."""
    runs = (played(k, cluster, **SERVER | changes) for k in range(rounds + 1))
    return [run.state_metrics()["cluster_seconds"] for run in runs]


@pytest.mark.slow
def test_the_first_deadline_counts_from_the_end_of_the_start():
    """The start of FZooS takes 0.5 s, longer than the deadline. Every round then adds one deadline."""
    fzoos = {"kind": "fzoos", "initial": 4, "features": 20, "length_scale": 0.5, "local_steps": 5, "optimiser": SGD}
    seconds = seconds_of_rounds(2, {"deadline": 0.15}, algorithm=fzoos, problem={"kind": "synthetic_quadratic"})
    assert seconds == pytest.approx([0.5, 0.65, 0.8])


@pytest.mark.slow
def test_a_download_for_returning_clients_does_not_use_up_the_deadline():
    """FZooS first sends its model to the two slow clients, which missed the last round. They are then late again."""
    fzoos = {"kind": "fzoos", "features": 20, "active": 0, "server_active": 0, "local_steps": 3, "optimiser": SGD}
    run = played(4, {"deadline": 1.0, "compute": SLOW}, **SERVER | {"algorithm": fzoos})
    assert run.state_metrics()["late"] == 2 * 4


@pytest.mark.slow
def test_late_forward_passes_are_not_taken_for_gradients():
    """A step of MOON is a gradient and further passes. Clients that finish only the first gradient count only that."""
    network = {"kind": "module", "hidden": [3], "data": {"kind": "synthetic_classification", "samples": 12, "dim": 3}}
    moon = {**SERVER["algorithm"], "kind": "moon"}
    counts = played(2, {"deadline": 0.15}, **SERVER | {"algorithm": moon, "problem": network}).counts
    assert (counts.gradients, counts.samples, counts.forwards) == (2 * 8, 2 * 8 * 12, 0)


@dataclass
class Point:
    x: Shared


@dataclass(frozen=True)
class MixedWork(SyncAlgorithm):
    """A round has a gradient, two Hessian products and a dual gradient, in this order."""

    async def cohort(self, k, n, rng):
        return np.arange(n)

    async def start(self, x0, f, rng):
        return Point(x0[:1])

    async def round(self, s, k, f, rng):
        v = f.hessian_product(s.x, f.hessian_product(s.x, f.gradient(s.x)))
        return Point(s.x - 1e-3 * await Mean(f.dual_gradient(v)))


@pytest.mark.parametrize(("speed", "finished"), [(0.09, (0, 0, 0)), (0.25, (1, 1, 0)), (0.35, (1, 2, 0))])
@without_trials
def test_late_clients_are_charged_the_passes_of_every_kind_that_they_finished(speed, finished, tmp_path):
    """Within the deadline of 1 s, two slow clients finish 0, 2 or 3 of their 4 passes."""
    cluster = {**CLUSTER, "deadline": 1.0, "compute": {**SLOW, "speed": [1.0] * 6 + [speed] * 2}}
    scenario = {**BASE, **SERVER, "algorithm": MixedWork(), "schedule": {"horizon": 3}, "cluster": cluster}
    last = fedsim.run(scenario, folder=tmp_path / "run").metrics.iloc[-1]
    expected = [3 * (6 * whole + 2 * part) for whole, part in zip((1, 2, 1), finished, strict=True)]
    assert [last.gradients, last.hessian_products, last.dual_gradients] == expected


@pytest.mark.slow
def test_a_client_that_left_and_returned_between_two_rounds_starts_at_its_return():
    """All clients are often away at once. Every round still takes its three gradients."""
    seconds = seconds_of_rounds(12, {"churn": {"up": 0.1, "down": 2.0}})
    assert np.diff(seconds).min() >= 0.3


def test_a_deadline_ends_a_slow_download():
    """Clients compute for 0.3 s, and their downloads would take 3.2 s. The time ends at the next deadline instead."""
    slow = {"deadline": 0.5, "links": {"upload": 100, "download": 1e-4}}
    seconds = seconds_of_rounds(4, slow, algorithm=SERVER["algorithm"] | {"kind": "fedavg"})
    assert seconds == pytest.approx([0, 0.8, 0.8, 1.6, 1.6], abs=1e-3)


def test_rounds_without_a_sum_have_no_deadline():
    """Clients that only train their own models take as long as without it."""
    local = SERVER["algorithm"] | {"kind": "local_only"}
    assert seconds_of_rounds(2, {"deadline": 0.1}, algorithm=local) == pytest.approx([0, 0.3, 0.6])


def test_a_deadline_does_not_concern_observations():
    """If clients are averaged only to observe them, as after one-shot training, the mean contains the slow ones."""

    class OneShot(LocalOnly):
        async def final_model(self, s, f):
            return (await Mean(s.x)).expand(len(s.x), -1)

    means = []
    for deadline in ({}, {"deadline": 1.0}):
        p = prepared(
            {**deadline, "compute": SLOW}, **{**SERVER, "algorithm": {**SERVER["algorithm"], "kind": "local_only"}}
        )
        algorithm = OneShot(optimiser=p.algorithm.optimiser, local_steps=3).resolve(p.setting)
        made: Any = replace(p, algorithm=algorithm).runner()
        made.start()
        made.advance(2)
        means.append(made.outputs())
    assert means[0].equal(means[1])


@dataclass
class Numbered:
    x: Rows


class AveragedAtTheEnd(SyncAlgorithm):
    """Node i stays at the point (i, ..., i), and queries it in every round. The result is the mean of all nodes."""

    tolerates_faults = True

    async def start(self, x0, f, rng):
        return Numbered(torch.zeros_like(x0) + torch.as_tensor(f.nodes)[:, None])

    async def round(self, s, k, f, rng):
        f.query(s.x[:, None])
        return Numbered(s.x)

    async def final_model(self, s, f):
        return (await Mean(s.x)).expand(len(s.x), -1)


def test_nodes_that_miss_an_interrupted_round_count_in_the_result():
    """The budget of queries ends within a round in which about half of the nodes are offline."""
    made = played(60, {"offline": 0.5}, algorithm=AveragedAtTheEnd(), stop={"queries": 3})
    assert made.reached_limit == "queries"
    assert made.outputs().unique().tolist() == [3.5]


@pytest.mark.parametrize(
    ("cluster", "changes", "message"),
    [
        ({"loss": 0.1}, {"algorithm": {"kind": "extra", "eta": 0.1}}, "extra does not support failures"),
        ({"churn": CHURN}, {"algorithm": {"kind": "choco_sgd", "eta": 0.1}}, "choco_sgd does not support failures"),
        ({"churn": {"up": 1000, "down": 1}}, ONE_WAY, "These weights are not symmetric"),
        ({"loss": 1e-3}, {**ONE_WAY, "mixing": {"kind": "one_peer"}}, "These weights are not symmetric"),
        ({"deadline": 1}, {}, "gradient_tracking does not select its clients"),
        ({"loss": 0.1}, SERVER, "cluster.offline or cluster.churn"),
        ({"offline": 0.1}, GOSSIP, "Use cluster.churn, with durations in seconds"),
        ({"churn": {"trace": "none.csv"}}, {}, "none.csv: cannot be read"),
        ({"churn": {"up": 3}}, {}, "set up and down .mean durations in seconds., or trace"),
    ],
)
def test_failures_that_a_method_does_not_tolerate_are_refused(cluster, changes, message):
    """Each method declares whether it tolerates missing neighbours. Settings without a meaning are rejected, too."""
    with pytest.raises(InputError, match=message):
        prepared(cluster, **changes)


def with_batch_norm(**keys):
    """Return a small network with running statistics, for eight clients."""
    torch.manual_seed(0)
    clients = [(torch.randn(4, 3).double(), torch.arange(4) % 2) for _ in range(8)]
    model = nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 2)).double()
    return fedsim.Network(model, clients=clients, **keys)


@pytest.mark.slow
def test_late_clients_keep_their_old_personal_layers():
    """The two slow clients never finish a training, so their last layer stays the initial one."""
    changes = SERVER | {"algorithm": SERVER["algorithm"] | {"kind": "fedavg"}, "problem": with_batch_norm(local=["1"])}
    p = prepared({"deadline": 1.0, "compute": SLOW}, **changes)
    run = p.runner()
    run.start()
    personal = slice(p.problem.dim - p.problem.local_dim, p.problem.dim)
    initial = run.outputs()[:, personal].clone()
    run.advance(2)
    assert (run.outputs()[:, personal] != initial).any(dim=1).tolist() == [True] * 6 + [False] * 2


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [{"kind": "fedavg"}, {"kind": "scaffold", "option": 1}], ids=str)
def test_a_deadline_that_nobody_misses_does_not_change_the_time(algorithm):
    """The running statistics take their time on slow links, in rounds with one sum and with two."""
    changes = SERVER | {"algorithm": {**algorithm, "local_steps": 1, "optimiser": SGD}, "problem": with_batch_norm()}
    cluster = {"compute": SLOW, "links": {"upload": 1e-3, "latency": 0.01}}
    without = played(2, cluster, **changes).state_metrics()
    assert played(2, {**cluster, "deadline": 1e3}, **changes).state_metrics() == {**without, "late": 0}


@pytest.mark.slow
def test_a_forecast_allows_rounds_in_which_every_client_is_late():
    """It replays recorded uploads of running statistics with other stragglers, so that no client may be in time."""
    compute = {"gradient_seconds": 1, "straggler": {"probability": 0.3, "factor": 10}}
    algorithm = {"kind": "fedavg", "participants": 1, "local_steps": 1, "optimiser": SGD}
    sections = BASE | SERVER | {"algorithm": algorithm, "problem": with_batch_norm(), "record": {}}
    assert "cluster" in str(fedsim.check(sections | {"cluster": CLUSTER | {"deadline": 2, "compute": compute}}))


@dataclass(frozen=True)
class MeanOfOddClients(MixedWork):
    """All clients compute, but only those with odd numbers take part in the mean."""

    async def round(self, s, k, f, rng):
        return Point(s.x - 1e-3 * await Mean(f.gradient(s.x), rows=np.arange(f.n) % 2 == 1))


@pytest.mark.parametrize(("deadline", "n_uploads"), [(100.0, 4), (0.5, 3)])
def test_a_deadline_charges_no_download_to_clients_outside_a_sum(deadline, n_uploads):
    """The four clients of the mean get its five numbers, also the one that is late."""
    counts = played(1, {"deadline": deadline, "compute": SLOW}, **SERVER | {"algorithm": MeanOfOddClients()}).counts
    assert (counts.bytes_up, counts.bytes_down) == (n_uploads * 5 * 8, 4 * 5 * 8)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [{"kind": "fedasync", "optimiser": SGD}, GOSSIP["algorithm"]], ids=str)
@pytest.mark.parametrize(("kind", "n_records"), [("with_replacement", 64), ("full_batches", 8)])
def test_an_asynchronous_gradient_takes_the_time_of_the_records_in_its_batch(algorithm, kind, n_records):
    """A node with 8 records draws 64 with replacement, but only 8 without."""
    changes = {
        "topology": {"kind": "server" if algorithm["kind"] == "fedasync" else "ring", "n": 8},
        "problem": {"kind": "logistic", "data": {"kind": "synthetic_classification", "samples": 8, "dim": 3}},
        "algorithm": {**algorithm, "batch": {"size": 64, "kind": kind}},
    }
    run = played(1, {"compute": {"sample_seconds": 0.1}}, **changes)
    assert run.state_metrics()["cluster_seconds"] == pytest.approx(0.1 * n_records)


@pytest.mark.slow
def test_statistical_attacks_know_only_the_messages_that_are_sent(tmp_path):
    """With offline nodes, `ipm` equals a custom attack with its formula."""
    (tmp_path / "own.py").write_text("def ipm(honest, own, strength):\n    return -strength * honest.mean(dim=0)\n")
    algorithm = {"kind": "decentralized_sgd", "eta": 0.05}
    built_in, custom = (
        played(6, {"offline": 0.3}, algorithm=algorithm, adversary={"kind": kind, "nodes": [2], "strength": 1.5})
        for kind in ("ipm", f"{tmp_path}/own.py:ipm")
    )
    np.testing.assert_allclose(built_in.outputs(), custom.outputs(), rtol=1e-10)
