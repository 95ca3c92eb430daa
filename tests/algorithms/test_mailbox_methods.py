"""ASY-SONATA and SWIFT against plain loops, which take only the data and the ticks of the clocks from fedsim."""

import heapq

import networkx as nx
import numpy as np
import pytest
import torch
from support.runs import prepared_run

from fedsim import Topology
from fedsim.engine.events.clocks import Clocks
from fedsim.engine.streams import Streams

N, DIM, HORIZON = 5, 3, 30
# The degrees of this directed graph differ, so that its weights are not doubly stochastic.
ARCS = [(0, 1), (1, 2), (2, 3), (3, 4), (4, 0), (0, 2), (0, 3), (3, 1)]
W = np.array([[5, 2, 0, 0, 3], [2, 4, 4, 0, 0], [0, 4, 5, 1, 0], [0, 0, 1, 7, 2], [3, 0, 0, 2, 5]]) / 10
RATES = [1.0, 0.4, 2.5, 1.3, 0.7]
HARSH = {
    "compute": {"gradient_seconds": 1.0, "speed": {"lognormal": 0.5}, "straggler": {"lognormal": 0.3}},
    "links": {"upload": 100, "latency": 2.0},
    "loss": 0.3,
}


def finished(algorithm, topology, horizon=HORIZON, **sections):
    """Return the objects of a run, its runner at the end, and its models by node."""
    schedule = {"horizon": horizon, **sections.pop("schedule", {})}
    problem = {"kind": "quadratic", "dim": DIM, "condition": 4}
    scenario = {"topology": topology, "problem": problem, "algorithm": algorithm, "schedule": schedule, "seed": 3}
    p = prepared_run(scenario | sections)
    runner = p.runner()
    runner.start()
    runner.advance(horizon)
    return p, runner, runner.outputs().numpy()[p.topology.position]


def affine_gradients(p):
    """Return the function `(i, x) -> A_i x + b_i` of a quadratic problem."""
    nodes = np.arange(p.topology.n)
    b, *columns = (
        p.problem.gradient(torch.tensor(x).repeat(len(nodes), 1), nodes).numpy() for x in np.eye(DIM + 1, DIM, -1)
    )
    A = np.stack(columns, axis=2) - b[:, :, None]
    return lambda i, x: A[i] @ x + b[i]


def waking_nodes():
    """Return the times and nodes of the gradients of asynchronous gossip, in order."""
    nodes, none = np.arange(N), np.zeros(0, np.int64)
    ticks = Clocks(3, nodes, none, none.reshape(0, 2), np.zeros(0), nodes, node_rates=np.array(RATES)).until(HORIZON)
    return list(zip(ticks.time.tolist(), ticks.first_row.tolist(), strict=True))


X0 = Streams(3).normal("start", np.arange(N), 0, DIM)
ON_POISSON_CLOCKS = {"schedule": {"node_rates": RATES}, "start": {"kind": "normal"}}


def test_asy_sonata_equals_a_plain_loop():
    """On a directed graph with unequal rates and starts, it has the models and the costs of a loop with matrices."""
    graph = nx.DiGraph(ARCS)
    p, runner, models = finished(
        {"kind": "asy_sonata", "eta": 0.03}, Topology.from_networkx(graph), **ON_POISSON_CLOCKS
    )
    gradient = affine_gradients(p)
    receives = np.eye(N) + nx.to_numpy_array(graph, range(N)).T
    weights = p.setting.weights.at(0)
    R, C = weights.row.toarray(), weights.column.toarray()
    assert np.array_equal(R > 0, receives > 0)
    assert np.allclose([R.sum(axis=1), C.sum(axis=0)], 1)
    assert not np.allclose(R, C)

    x, z = X0.copy(), np.array([gradient(i, X0[i]) for i in range(N)])
    v, rho, read, has_sent = np.zeros((N, DIM)), np.zeros((N, DIM)), np.zeros((N, N, DIM)), np.zeros(N, bool)
    wakes = [i for _, i in waking_nodes()]
    for i in wakes:
        v[i], has_sent[i] = x[i] - 0.03 * z[i], True
        new = R[i] @ np.where(has_sent[:, None], v, X0[i])
        for j in graph.predecessors(i):
            z[i] += C[i, j] * (rho[j] - read[i, j])
            read[i, j] = rho[j]
        z[i] += gradient(i, new) - gradient(i, x[i])
        x[i] = new
        rho[i] += z[i]
        z[i] *= C[i, i]

    np.testing.assert_allclose(models, x, rtol=0, atol=1e-12)
    messages = sum(graph.out_degree(i) for i in wakes)
    counts = runner.counts
    assert (counts.gradients, counts.messages, counts.communications) == (N + len(wakes), messages, messages)
    assert counts.bytes == messages * 2 * DIM * 8


@pytest.mark.parametrize("period", [1, 3])
def test_swift_equals_a_plain_loop(period):
    """With given weights and a schedule that follows the time, it has the models of a loop with a matrix."""
    steps = [0.2 / (1 + k) for k in range(HORIZON)]
    algorithm = {"kind": "swift", "eta": steps, "period": period}
    p, _, models = finished(algorithm, {"kind": "ring", "n": N}, mixing={"matrix": W.tolist()}, **ON_POISSON_CLOCKS)
    gradient = affine_gradients(p)
    x, n_wakes = X0.copy(), np.zeros(N, int)
    for t, i in waking_nodes():
        n_wakes[i] += 1
        known = np.where(n_wakes[:, None] > 0, x, X0[i])
        x[i] = (W[i] @ known if n_wakes[i] % period == 0 else x[i]) - steps[int(t)] * gradient(i, x[i])
    np.testing.assert_allclose(models, x, rtol=0, atol=1e-12)


def test_swift_equals_a_plain_loop_on_a_cluster():
    """With unequal speeds and a latency, a node averages the newest models that have arrived when its call begins."""
    seconds, latency = [1.0, 0.37, 2.11, 1.43, 0.71], 1.234
    cluster = {"compute": {"gradient_seconds": 1, "speed": [1 / s for s in seconds]}}
    cluster["links"] = {"upload": 1e9, "latency": latency}
    sections = {"cluster": cluster, "schedule": {"unit": 1.0}, "start": ON_POISSON_CLOCKS["start"]}
    sections["mixing"] = {"matrix": W.tolist()}
    p, _, models = finished({"kind": "swift", "eta": 0.1}, {"kind": "ring", "n": N}, 20.5, **sections)
    gradient = affine_gradients(p)
    x, shown, sent = X0.copy(), X0.copy(), [[] for _ in range(N)]
    heap = sorted(zip(seconds, range(N), strict=True))
    while heap[0][0] <= 20.5:
        t, i = heap[0]
        shown[i] = x[i]
        known = [[X0[i], *(model for at, model in sent[j] if at + latency <= t)][-1] for j in range(N)]
        known[i] = x[i]
        x[i] = W[i] @ known - 0.1 * gradient(i, x[i])
        sent[i].append((t, x[i].copy()))
        heapq.heapreplace(heap, (t + seconds[i], i))
    np.testing.assert_allclose(models, shown, rtol=0, atol=1e-12)


@pytest.mark.long
def test_asy_sonata_reaches_the_minimiser_despite_losses():
    """The graph is directed, 30 % of the messages get lost, and the speeds differ."""
    graph = {"kind": "exponential", "n": 8, "directed": True}
    p, _, models = finished({"kind": "asy_sonata", "eta": 0.9}, graph, 700, cluster=HARSH)
    assert p.topology.one_way
    gradient = affine_gradients(p)
    assert np.abs(sum(gradient(i, np.zeros(DIM)) for i in range(8))).max() > 0.1
    for x in models:
        assert np.abs(sum(gradient(i, x) for i in range(8))).max() < 1e-6


@pytest.mark.slow
def test_the_limit_of_swift_does_not_depend_on_the_cluster():
    """Despite losses, delays and unequal speeds, it solves x = W x - eta grad f(x)."""
    sections = {"cluster": HARSH, "mixing": {"matrix": W.tolist()}}
    p, _, x = finished({"kind": "swift", "eta": 0.1}, {"kind": "ring", "n": N}, 700, **sections)
    gradient = affine_gradients(p)
    np.testing.assert_allclose(W @ x - 0.1 * np.array([gradient(i, x[i]) for i in range(N)]), x, rtol=0, atol=1e-9)
