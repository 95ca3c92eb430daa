"""Relaxed ADMM equals a loop over its edges, needs no tuning, and survives lost and late messages."""

import json

import cvxpy as cp
import networkx as nx
import numpy as np
import pytest
from support import programs
from support.runs import interrupted_run

import fedsim

pytestmark = pytest.mark.slow
N = 5
PATH = {"kind": "path", "n": N}
WEIGHT = 1.0 + np.arange(N) % 3
USES = np.eye(N - 2, N) + np.eye(N - 2, N, 2)  # of `programs.links`
HOLDS = (USES + np.eye(N - 2, N, 1)).T > 0  # On a path, the node between the two users relays the price.


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(problem, horizon, topology=PATH, keys=(), **sections):
    algorithm = {"kind": "relaxed_admm", **dict(keys)}
    sections = {"schedule": {"horizon": horizon}, "record": {"every": horizon}} | sections
    return fedsim.run(problem=problem, topology=topology, algorithm=algorithm, **sections)


def models(result):
    return np.array([result.model(node) for node in range(N)])


def loop(solve, links, first_rho, rounds):
    """Return the shared values `[N, prices]` and the levels. A link is a node, its neighbour and a price."""
    z, level = dict.fromkeys(links, 0.0), dict.fromkeys(links, 0)
    earlier = dict.fromkeys(links, (0.0, 0.0))
    y = None
    for k in range(rounds):
        rho = {link: first_rho[link[2]] * 2 ** (level[link] / 2) for link in links}
        curvature, pull = np.zeros((2, N, len(first_rho)))
        for i, j, r in links:
            curvature[i, r] += rho[i, j, r]
            pull[i, r] += z[i, j, r]
        y = solve(curvature, pull)
        sent = {(i, j, r): (2 * rho[i, j, r] * y[i, r] - z[i, j, r], level[i, j, r]) for i, j, r in links}
        for link in links:
            i, j, r = link
            message, their_level = sent[j, i, r]
            flow = z[link] - rho[link] * y[i, r]
            change = message - first_rho[r] * 2 ** (their_level / 2) * y[i, r] - flow
            if j < i:
                level[link] = their_level
            elif k % 10 == 9:
                value, mean_flow = y[i, r] + change / (2 * rho[link]), flow + change / 2
                ratio = abs(mean_flow - earlier[link][1]) / (rho[link] * abs(value - earlier[link][0]))
                level[link] = np.clip(level[link] + np.clip(np.round(np.log2(ratio)), -2, 2), -4, 6)
                earlier[link] = value, mean_flow
            z[link] = flow + 0.75 * change + first_rho[r] * 2 ** (level[link] / 2) * y[i, r]
    return y, level


@pytest.mark.parametrize("delay", [0, 2])
def test_a_quadratic_follows_the_recursion_of_the_paper(delay):
    """The degrees differ."""
    graph, centres = nx.lollipop_graph(3, 2), np.cos(np.arange(2.0 * N)).reshape(N, 2)
    rho, a = 0.7, 0.6
    z, sent = {arc: np.zeros(2) for arc in graph.to_directed().edges}, []
    for k in range(9):
        x = [
            (WEIGHT[i] * centres[i] + sum(z[i, j] for j in graph[i])) / (WEIGHT[i] + rho * len(graph[i])) for i in graph
        ]
        sent.append({(i, j): 2 * rho * x[i] - z[i, j] for i, j in z})
        if k >= delay:
            z = {(i, j): (1 - a) * z[i, j] + a * sent[k - delay][j, i] for i, j in z}
    problem = {"kind": "quadratic", "centres": centres.tolist(), "curvatures": WEIGHT.tolist()}
    result = run(problem, 9, graph, {"penalty": rho, "relaxation": a}, channel={"delay": delay})
    np.testing.assert_allclose(models(result), x, atol=1e-12)


def test_relayed_prices_and_their_adapting_penalties_follow_a_loop():
    """A node reports the holders' mean for other prices, and sends nine bytes for each price that an edge needs."""
    program = fedsim.Program(
        lambda i, x: (WEIGHT[i] * (x - 2) ** 2, [], [cp.Zero(USES[:, i] * (x[0] - 0.8))]), N, 1, unique=True
    )
    links = [(i, j, r) for i, j in nx.path_graph(N).to_directed().edges for r in np.flatnonzero(HOLDS[i] & HOLDS[j])]

    def solve(curvature, pull):
        step = 1 / np.where(HOLDS, curvature, 1)
        x = (4 * WEIGHT - (USES.T * step * (pull - 0.8)).sum(1)) / (2 * WEIGHT + (USES.T * step).sum(1))
        return step * (pull + USES.T * (x[:, None] - 0.8))

    y, level = loop(solve, links, 2 * program._pooled.penalties, 25)
    assert any(level.values())
    result = run(program, 25)
    mean = (y * HOLDS).sum(axis=0) / HOLDS.sum(axis=0)
    np.testing.assert_allclose(models(result)[:, :-1], np.where(HOLDS, y, mean), atol=1e-7)
    assert result.last("consensus") == pytest.approx(np.square((y - mean) * HOLDS).sum() / N, rel=1e-3)
    assert result.last("bytes") == 25 * 9 * len(links)
    assert result.last("messages") == 2 * result.last("communications") == 25 * 2 * (N - 1)


@pytest.mark.parametrize("channel", [None, {"drop": 0.3}, {"drop": 0.1, "delay": 1}])
@pytest.mark.parametrize("unit", [1, 1e6])
def test_a_dispatch_is_solved_without_tuning(unit, channel):
    """All generators have the same marginal cost."""
    a, b, demand = WEIGHT / 50, np.linspace(1, 3, N), np.array([0, 40, 20, 90, 30.0])
    price = (demand.sum() + (b / (2 * a)).sum()) / (1 / (2 * a)).sum()

    def generator(i, p):
        return a[i] * (p / unit) ** 2 + b[i] * p / unit, [p >= 0, p <= 100 * unit], [cp.Zero(p - demand[i] * unit)]

    result = run(fedsim.Program(generator, N, 1), 150, channel=channel)
    np.testing.assert_allclose(models(result)[:, 1] / unit, (price - b) / (2 * a), atol=1e-3)
    assert result.last("suboptimality") < 1e-3


def test_a_price_may_have_one_holder_or_none():
    """No advice replaces the automatic penalty by a number."""
    program = fedsim.Program(lambda i, x: ((x - 1) ** 2, [], [0 * x <= 0, (i == 2) * x <= (i == 2) / 4]), N, 1)
    assert not run(program, 3).facts["notes"]
    result = run(program, 60)
    np.testing.assert_allclose(result.model(), [0, 1.5], atol=1e-6)
    assert result.last("bytes") == 60 * 9 * 2


@pytest.mark.long
@pytest.mark.parametrize("kind", ["ridge", "logistic"])
def test_problems_on_data_reach_their_optimum_although_messages_are_lost(kind):
    """`admm` does not."""
    data = {"kind": "synthetic_regression" if kind == "ridge" else "synthetic_classification", "dim": 3}
    sections = {"problem": {"kind": kind, "l2": 0.1, "data": data}, "horizon": 150, "channel": {"drop": 0.2}}
    assert run(**sections).last("distance") < 1e-12
    assert run(**sections, keys={"kind": "admm"}).last("distance") > 1e-6


def test_losses_change_the_digest_but_blocks_and_a_resume_do_not(tmp_path):
    """The penalties adapt before and after the interruption."""
    scenario = {"problem": {"kind": f"{programs.__file__}:links"}, "topology": PATH, "schedule": {"horizon": 24}}
    scenario |= {"algorithm": {"kind": "relaxed_admm"}, "record": {"every": 1}, "checkpoint": {"every": 4}}
    (tmp_path / "s.yaml").write_text(json.dumps(scenario | {"channel": {"drop": 0.2}}))
    digest = fedsim.run("s.yaml").digest
    assert fedsim.run(**scenario).digest != digest
    assert fedsim.run("s.yaml", overrides={"engine.block": 2}).digest == digest
    interrupted_run("s.yaml", at=14, folder="cut")
    assert fedsim.resume("cut").digest == digest
