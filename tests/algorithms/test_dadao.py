"""DADAO equals a loop that is written from its paper (`paper_loops`), and keeps the paper's invariants.

`test_dadao_theory.py` has its constants and exact rates, and `test_unequal_speeds.py` its rule for slow nodes.
"""

import numpy as np
import pytest
from scipy.linalg import eigh, expm
from support import paper_loops as paper
from support.cases import in_turn
from support.paper_cases import GRAPHS, Case, close

from fedsim.algorithms.dadao import DADAO
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.runtime.setting import RunSetting
from fedsim.topology.topology import Topology

VARIABLES = ("x", "xt", "y", "yt", "z", "zt")


@pytest.mark.parametrize(
    ("graph", "start"),
    in_turn([*GRAPHS], [(1.0, "theorem4"), (0.2, "theorem4"), (0.2, "centred"), (3.0, "local"), (1.0, "authors_code")]),
    ids=str,
)
def test_dadao_is_algorithm_2(graph, start):
    """All six variables, from every start, with too little gossip (c = 5), enough and too much; lazy and flowed."""
    scale, init = start
    case = Case(graph, scale, common=init in ("theorem4", "centred"))
    loop = paper.Dadao(case.mu, case.L, case.chi1, case.chi2)
    expected, last = loop.play(loop.start(case.x0, case.grad, init), case.grad, case.events)
    now = case.events[-1][0]
    flowed = np.array([expm(loop.flow * (now - t)) @ v for v, t in zip(expected, last, strict=True)])
    for output, answer in (("lazy", expected), ("flowed", flowed)):
        run = case.play(DADAO(init=init), output=output)
        found = case.by_node(np.stack([run.final()[name] for name in VARIABLES], axis=1))
        assert close(found, expected)
        assert close(case.by_node(run.outputs().numpy()), answer[:, 0])


def test_dadao_integrated_lazily_is_dadao_integrated_at_every_event():
    """Flowing all nodes at every event changes nothing but rounding."""
    case = Case(common=True)
    loop = paper.Dadao(case.mu, case.L, case.chi1, case.chi2)
    v, _ = loop.play(loop.start(case.x0, case.grad, "centred"), case.grad, case.events, eager=True)
    assert close(case.by_node(case.play(DADAO()).outputs().numpy()), v[:, 0])


def test_dadaos_events_touch_what_they_should_and_conserve_the_sums_of_z():
    """A gradient moves x, xt, yt of its node; an exchange z, zt of its ends, whose messages become equal."""
    case = Case(common=True)
    every = case.events
    for count in (1, 40, 41, 42, 43):
        case.events = every[:count]
        t, i, j = every[count - 1]
        run = case.play(DADAO())
        after = case.by_node(np.stack([run.final()[name] for name in VARIABLES], axis=1))
        loop = paper.Dadao(case.mu, case.L, case.chi1, case.chi2)
        before, last = loop.play(loop.start(case.x0, case.grad, "centred"), case.grad, every[: count - 1])
        at_once = np.array([expm(loop.flow * (t - s)) @ v for v, s in zip(before, last, strict=True)])
        touched = [0, 1, 3] if j is None else [4, 5]
        still = [v for v in range(6) if v not in touched]
        ends = [node for node in (i, j) if node is not None]
        assert close(after[ends][:, still], at_once[ends][:, still])
        if j is not None:
            assert close(after[i, 2] + after[i, 4], after[j, 2] + after[j, 4])
    case.events = every
    run = case.play(DADAO())
    run.advance(1000)
    state = run.final()
    loop = paper.Dadao(case.mu, case.L, case.chi1, case.chi2)
    v = np.stack([state[name] for name in VARIABLES], axis=1)
    v = np.array([expm(loop.flow * (1000 - t)) @ row for row, t in zip(v, state["last event"], strict=True)])
    assert run.events > 5_000
    assert np.abs(v[:, 4:].sum(axis=0)).max() < 1e-12 * np.abs(v[:, 4:]).max()


@pytest.mark.parametrize("largest", [1.0001, 4.0, 100.0])
@pytest.mark.parametrize("graph", ["pair", "K23"])
def test_dadaos_lyapunov_function_falls_at_the_guaranteed_rate(graph, largest):
    """`E Phi` with the corrected weights falls at least at 1.15 times the guarantee's rate, from any state.

    For scalar quadratics Phi is a quadratic form Q, and what events and flow do to its expectation is another: the
    largest generalised eigenvalue of the two is the slowest fall.
    """
    case = Case(graph)
    n, mu, a = case.n, 1.0, np.linspace(1, largest, case.n)
    problem = Quadratic(a[:, None], np.zeros((n, 1)))
    where = RunSetting(problem, case.topology, case.w)
    algorithm = DADAO().resolve(where)
    table, own = algorithm.dynamics(where), np.eye(6 * n).reshape(n, 6, 6 * n)
    Q = np.zeros((6 * n, 6 * n))
    for i in range(n):
        x, xt, y, yt, z, _ = own[i]
        weights = {
            (a[i] - mu / 2) / 2: x,
            mu / 8: xt,
            1 / (16 * largest): y,
            1 / (8 * largest): yt,
            1 / (2 * mu): y + z,
        }
        Q += sum(weight * np.outer(v, v) for weight, v in weights.items())
    inverse = np.linalg.pinv(paper.laplacian(n, case.edges, case.w))
    Q += own[:, 5].T @ inverse @ own[:, 5] / (32 * case.chi1 * largest)
    drift = np.kron(np.eye(n), table.flow)
    falls = drift.T @ Q + Q @ drift
    jumps = [
        (1.0, own[i].T @ np.outer(table.gradient_jump, a[i] * own[i][0] + table.residual @ own[i])) for i in range(n)
    ]
    for (i, j), rate in zip(case.edges, case.w, strict=True):
        m = table.message @ (own[i] - own[j])
        jumps.append((rate, own[i].T @ np.outer(table.gossip_jump, m) - own[j].T @ np.outer(table.gossip_jump, m)))
    for rate, jump in jumps:
        falls += rate * (jump.T @ Q + Q @ jump + jump.T @ Q @ jump)
    sums = own[:, 4:].sum(axis=0)
    free = np.linalg.svd(sums)[2][2:].T
    slowest = eigh(free.T @ falls @ free, free.T @ Q @ free, eigvals_only=True)[-1]
    assert -slowest >= 1.15 * algorithm.guarantee(where).rate


def test_relabelled_nodes_give_relabelled_results():
    """The same events on a renamed graph: node i's answer is that of its new name."""
    case, twin = Case(common=True), Case(common=True)
    name = np.random.default_rng(1).permutation(case.n).tolist()
    old = np.argsort(name)
    twin.topology = Topology.from_edges("twin", case.n, [(name[i], name[j]) for i, j in case.edges])
    rate = {frozenset((name[i], name[j])): w for (i, j), w in zip(case.edges, case.w, strict=True)}
    twin.w = np.array([rate[frozenset(map(int, edge))] for edge in twin.topology.edges])
    twin.problem = Quadratic(case.a[old], case.b[old])
    twin.setting = RunSetting(twin.problem, twin.topology, twin.w)
    twin.events = [(t, name[i], None if j is None else name[j]) for t, i, j in case.events]
    found = twin.by_node(twin.play(DADAO()).outputs().numpy())[name]
    assert close(found, case.by_node(case.play(DADAO()).outputs().numpy()))
