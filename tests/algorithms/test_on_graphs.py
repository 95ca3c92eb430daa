"""DIFF2, FZooS, their baselines and the balancing of experts on graphs: plain loops, published forms, messages."""

from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
from golden.cases import CASES
from support.runs import prepared_run
from support.threads import in_ranks

import fedsim
from fedsim.errors import Diverged, InputError
from fedsim.parallel.layout import Layout
from fedsim.runtime.unused_keys import unused_graph_notes

N = 5
RING, COMPLETE, SERVER = ({"kind": kind, "n": N} for kind in ("ring", "complete", "server"))
W = (np.eye(N) + np.roll(np.eye(N), 1, 0) + np.roll(np.eye(N), -1, 0)) / 3
LOCAL = {"epsilon": 3.0, "delta": 1e-5, "trust": "local"}
RECORDS = {
    "kind": "logistic",
    "l2": 0.1,
    "weights": "samples",
    "data": {"kind": "breast_cancer", "normalise": "both"},
    "partition": {"kind": "dirichlet_sizes", "alpha": 5.0, "min_size": 3},
}
BOX = {"kind": "synthetic_quadratic", "dim": 4, "heterogeneity": 5}
SCORES = {"kind": "router_scores", "tokens": 40, "fresh": True, "shard": "favourite", "layers": 2}
LANGUAGE = {"kind": "byte_language", "sequence": 9, "validation": 2, "moe_num_experts": 10, "d_model": 12}
DP = {"kind": "dp_gossip", "eta": 0.3, "clip_grad": 0.4}
DIFF2 = {**DP, "kind": "diff2_gossip", "restart_period": 3, "clip_diff": 0.15}
FEDZO = {"kind": "fedzo_gossip", "local_steps": 2}
FZOOS = {**FEDZO, "kind": "fzoos_gossip", "features": 40, "feature_scale": 0.8, "server_active": 4, "noise": 1e-3}
REPLAY = {"kind": "router_replay", "bias_sync": "gossip", "bias_update_rate": 0.05, "oracle": "none"}
TRAINING = {"kind": "moe_training", "bias_sync": "gossip", "bias_update_rate": 0.05, "sequences": 2}
CLUSTER = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 10}}


def scenario(algorithm, problem, topology=RING, rounds=5, **more):
    return {"topology": topology, "problem": problem, "algorithm": algorithm, "schedule": {"horizon": rounds}, **more}


def prepared(*arguments, **more):
    return prepared_run(scenario(*arguments, **more))


def states(*arguments, **more):
    return [step.state for step in fedsim.steps(scenario(*arguments, **more))]


def clipped_mean(terms, radius):
    return (terms * np.minimum(1, radius / np.linalg.norm(terms, axis=1, keepdims=True))).mean(0)


@pytest.mark.parametrize("algorithm", [DIFF2, DP], ids=["diff2", "dp"])
def test_private_methods_on_a_ring_equal_plain_loops(algorithm, tmp_path):
    """With unequal weights, different starts, active clipping and two mixings, the models are those of NumPy."""
    rng = np.random.default_rng(0)
    A, b = rng.normal(size=(30, 3)), rng.choice([-1, 1], 30)
    np.savetxt(tmp_path / "records.csv", np.c_[A, b], delimiter=",", header="a,b,c,label", comments="")
    parts = np.split(np.arange(30), [3, 8, 12, 22])
    data = {"kind": "csv", "file": str(tmp_path / "records.csv"), "label": "label", "bias": False}
    problem = {**RECORDS, "data": data, "partition": {"kind": "listed", "records": [p.tolist() for p in parts]}}
    run = states({**algorithm, "gossip": 2}, problem, rounds=7, start={"kind": "normal"})

    def gradients(i, point):
        signed = (b[:, None] * A)[parts[i]]
        return -signed / (1 + np.exp(signed @ point))[:, None]

    weights = N * np.array([[len(part)] for part in parts]) / 30
    x = before = run[0].x.numpy()
    y = v = np.zeros_like(x)
    for k in range(7):
        new = np.zeros_like(x)
        for i in range(N):
            if algorithm is DP or k % 3 == 0:
                new[i] = clipped_mean(gradients(i, x[i]), 0.4)
            else:
                radius = 0.15 * np.linalg.norm(x[i] - before[i])
                new[i] = v[i] + clipped_mean(gradients(i, x[i]) - gradients(i, before[i]), radius)
        y = weights * new if algorithm is DP else W @ W @ (y + weights * (new - v))
        v, before = new, x
        x = W @ W @ (x - 0.3 * (y + 0.1 * x))
        np.testing.assert_allclose(run[k + 1].x, x, rtol=1e-11)


def test_fedzo_on_a_ring_equals_a_plain_loop():
    """Two local steps along forward differences, and then `auto`, which is three mixings on this ring."""
    estimator = {"kind": "coordinate", "smoothing": 1e-3}
    algorithm = {**FEDZO, "estimator": estimator, "optimiser": {"kind": "sgd", "step": 0.01}}
    run = states(algorithm, BOX, rounds=3, start={"kind": "problem"})
    problem = prepared(algorithm, BOX).problem
    x = run[0].x.numpy()
    for _ in range(3):
        for _ in range(2):
            points = x[:, None] + 1e-3 * np.r_[np.zeros((1, 4)), np.eye(4)]
            values = problem.values(torch.from_numpy(points), np.arange(N)).numpy()
            x = np.clip(x - 0.01 * (values[:, 1:] - values[:, :1]) / 1e-3, 0, 1)
        x = W @ W @ W @ x
    np.testing.assert_allclose(run[-1].x, x, rtol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 2])
@pytest.mark.parametrize(("algorithm", "problem"), [(REPLAY, SCORES), (TRAINING, LANGUAGE)], ids=["replay", "training"])
def test_balancing_on_a_ring_equals_a_plain_loop(algorithm, problem, delay):
    """The biases follow from the hosts' loads by tracking and mixing, and stay constant once they are frozen."""
    rule = {"bias_rule": "prop", "error_unit": "tokens", "bias_delay": delay, "bias_freeze_step": 6}
    run = states({**algorithm, **rule, "bias_update_rate": 0.002}, problem, rounds=7)
    # A replay routes its first batch at the start, and training in its first round.
    first = 0 if algorithm is REPLAY else 1
    y = old = bias = np.zeros(run[0].bias.shape)
    for k in range(7):
        loads = run[max(0, k + first - delay)].own.numpy()
        y = np.tensordot(W, y + loads - old, 1)
        old = loads
        if k + 1 < 6:
            bias = np.tensordot(W, bias, 1) + 0.002 * N * (y.mean(-1, keepdims=True) - y)
        np.testing.assert_allclose(run[k + 1].bias, bias, atol=1e-13)
    assert np.ptp(bias, axis=0).max() > 1e-3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "published", "problem", "field"),
    [
        (DIFF2, {"kind": "diff2_gd"}, RECORDS, "x"),
        ({**DIFF2, "returned": "random", "inner_clip": True}, {"kind": "diff2_gd"}, RECORDS, "candidate"),
        (DP, {"kind": "dp_gd"}, RECORDS, "x"),
        (FZOOS, {"kind": "fzoos"}, BOX, "x"),
        ({**FZOOS, "server_active": 0, "gamma": "learned"}, {"kind": "fzoos"}, BOX, "x"),
        (FEDZO, {"kind": "fedzo"}, BOX, "x"),
        (REPLAY, {"bias_sync": "global"}, SCORES, "bias"),
        ({**TRAINING, "bias_delay": 1}, {"bias_sync": "global"}, LANGUAGE, "bias"),
    ],
)
def test_a_complete_graph_gives_the_published_method(algorithm, published, problem, field):
    """This includes the rule `sign` on exactly balanced loads, whose trackers have rounding errors."""
    on_graph = getattr(states(algorithm, problem, COMPLETE)[-1], field)
    with_server = getattr(states(algorithm | published, problem, SERVER)[-1], field)
    assert with_server.abs().max() > 0.01
    torch.testing.assert_close(on_graph, with_server.expand_as(on_graph), rtol=1e-7, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "problem", "more"),
    [
        (DIFF2, RECORDS, {"privacy": {**LOCAL, "secure_noise": True}}),
        ({**DP, "batch_rate": 0.5}, RECORDS, {}),
        (FZOOS, BOX, {}),
        (FEDZO, BOX, {}),
        (REPLAY, SCORES, {}),
    ],
)
def test_ranks_with_one_node_only_send_to_neighbours(algorithm, problem, more):
    """Neither the start from different points nor a round uses a collective, and secure noise stays in its process."""
    runs = [prepared(algorithm, problem, start={"kind": "normal"}, **more) for _ in range(N)]

    def receivers(transport):
        p = runs[transport.rank]
        runner = replace(p, layout=Layout(p.topology, transport=transport)).runner()
        peers, send = set(), transport.start
        transport.start = lambda sends, receives: peers.update(sends) or send(sends, receives)
        transport.all_gather = transport.all_to_all = None
        runner.start()
        runner.advance(2)
        order = p.topology.order
        return {(order[peer] - order[transport.rank]) % N for peer in peers}

    assert in_ranks(N, receivers) == [{1, N - 1}] * N


@pytest.mark.parametrize(
    ("algorithm", "problem", "more", "message"),
    [
        (DIFF2, RECORDS, {"privacy": {**LOCAL, "trust": "central"}}, "has no server that adds noise.*trust: local"),
        (DP, RECORDS, {"privacy": {**LOCAL, "trust": "secagg"}}, "got secagg.*trust: local"),
        ({**DIFF2, "eta": "auto"}, RECORDS, {}, "algorithm.eta"),
        ({**DIFF2, "restart_period": "auto"}, RECORDS, {}, "algorithm.restart_period"),
        ({**DP, "kind": "diff2_gossip"}, RECORDS, {}, "algorithm.restart_period"),
        (DIFF2, RECORDS, {"topology": SERVER}, "needs edges"),
        (DIFF2, RECORDS, {"cluster": {**CLUSTER, "offline": 0.1}}, "misses a full gradient"),
        (FEDZO, RECORDS, {}, "unequal weights"),
        ({**FZOOS, "weights": [1, 2, 3, 4, 5]}, BOX, {}, "the same weight"),
        ({**FZOOS, "participants": 3}, BOX, {}, "no server that selects"),
        ({**FEDZO, "safeguard": True}, BOX, {}, "no server that compares"),
        ({**FZOOS, "preset": "reference_code"}, BOX, {}, "algorithm.preset"),
        ({**FEDZO, "compress": "sign"}, BOX, {}, "mixes whole vectors"),
        (FZOOS, BOX, {"cluster": {**CLUSTER, "offline": 0.1}}, "Remove offline"),
        (FZOOS, BOX, {"mixing": {"kind": "matchings"}}, "gossip: auto, instead of 1"),
        (REPLAY, SCORES, {"topology": SERVER}, "bias_sync: gossip needs edges"),
        ({**REPLAY, "bias_rule": "qb"}, SCORES, {}, "gossip tracks the loads"),
        ({**REPLAY, "bias_sync": "global"}, SCORES, {"mixing": {"lazy": True}}, "Remove this section"),
    ],
)
def test_an_option_that_cannot_be_honoured_is_an_error(algorithm, problem, more, message):
    """The error comes before the run."""
    with pytest.raises(InputError, match=message):
        prepared(algorithm, problem, **more)


def test_a_very_large_automatic_number_of_mixings_gets_a_note():
    """A ring of 100 nodes has the gap (2 - 2 cos(2 pi / 100)) / 3 = 1 / 760.2."""
    for gossip, n_notes in ("auto", 1), (60, 0):
        p = prepared({**FZOOS, "gossip": gossip}, BOX, {"kind": "ring", "n": 100})
        assert sum("auto is 761 mixings" in note for note in p.algorithm.notes(p.setting)) == n_notes


@pytest.mark.parametrize(("privacy", "variance"), [({"trust": "local"}, 5), ({"trust": "secagg", "honest": 2}, 2.5)])
def test_the_advice_on_the_period_allows_for_the_noise_of_the_workers(privacy, variance):
    """The stable period shrinks, and kappa T grows, by the variance of the sum relative to a trusted server's."""

    def constants(changes):
        p = prepared({**DIFF2, "kind": "diff2_gd"}, {"kind": "shared_curvature"}, SERVER, privacy=LOCAL | changes)
        return {constant.name: constant.value for constant in p.algorithm.constants(p.setting)}

    central, other = constants({"trust": "central"}), constants(privacy)
    assert other["stable period"] == pytest.approx(central["stable period"] / variance)
    assert other["kappa T"] == pytest.approx(central["kappa T"] * variance)


@pytest.mark.long
def test_notes_on_unused_edges_agree_with_the_messages_of_every_method():
    """Before its run on a graph, a built-in method has a note exactly if all its bytes then go to or from a server."""
    noted = set()
    for name, case in CASES.items():
        case = case[0] if isinstance(case, list) else case
        if case["topology"]["kind"] == "server":
            case = {**case, "topology": COMPLETE, "privacy": None}
        if name in ("fedasync", "fedbuff") or not (p := prepared_run(case)).kind.in_rounds:
            continue
        runner = p.runner()
        runner.start()
        runner.advance(2)
        counts = runner.counts
        ignores_edges = 0 < counts.bytes == counts.bytes_up + counts.bytes_down or p.algorithm.routes_anywhere
        assert bool(unused_graph_notes(p)) == (ignores_edges and name != "allreduce_sgd"), name
        noted.update(unused_graph_notes(p))
    for form in ("diff2_gossip", "dp_gossip", "fzoos_gossip", "fedzo_gossip", "bias_sync: gossip"):
        assert any(f"use {form}" in note for note in noted)


@dataclass
class Models:
    x: fedsim.Rows


@dataclass(frozen=True)
class MixesOnce(fedsim.SyncAlgorithm):
    at: int

    async def start(self, x0, f, rng):
        return Models(x0)

    async def round(self, s, k, f, rng):
        request = fedsim.Mix if k == self.at else fedsim.Mean
        return Models(await request(s.x) - 0.01 * f.gradient(s.x))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "topology", "n_notes"),
    [(MixesOnce(9), RING, 1), (MixesOnce(4), RING, 0), (MixesOnce(9), SERVER, 0), ({**DP, "kind": "dp_gd"}, RING, 1)],
)
def test_a_run_that_has_sent_nothing_to_neighbours_says_so_once(algorithm, topology, n_notes, tmp_path):
    """For a custom method, the messages of the whole run decide."""
    result = fedsim.run(**scenario(algorithm, RECORDS, topology), folder=tmp_path)
    assert sum("edges of the graph are not used" in note for note in result.facts["notes"]) == n_notes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "mixing", "eta", "names_sdp"),
    [
        ({"kind": "ring", "n": 16}, {"kind": "fastest_mixing"}, 0.05, True),
        ({"kind": "torus", "rows": 4, "columns": 4}, {}, 0.3, True),
        ({"kind": "ring", "n": 16}, {"kind": "fastest_mixing", "lazy": True}, 9.0, False),
        ({"kind": "ring", "n": 16}, {}, 9.0, False),
    ],
)
def test_a_divergence_that_comes_from_the_matrix_names_sdp(topology, mixing, eta, names_sdp, tmp_path):
    """These weights then converge with the same step. A step that is too large for any matrix gets no such advice."""
    problem = {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "heterogeneity": 1}}
    sections = scenario({"kind": "dproxsgt", "eta": eta}, problem, topology, 3000, record={"every": 100})
    with pytest.raises(Diverged) as error:
        fedsim.run(**sections, mixing=mixing, folder=tmp_path / "given")
    assert ("mixing.kind=sdp" in str(error.value)) == names_sdp
    assert "mixing.lazy" not in str(error.value)
    if names_sdp:
        assert fedsim.run(**sections, mixing={"kind": "sdp"}, folder=tmp_path / "sdp").last("distance") < 1e-6
