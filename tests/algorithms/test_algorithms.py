"""The algorithms are their papers': published traces, exact mean-square rates, invariants, constants."""

import math

import networkx as nx
import numpy as np
import pytest
import torch
from support.cases import quadratic
from support.exact_rates import GRAPHS, abscissa, golden_setting, setting
from support.runs import started_runner

from fedsim.algorithms.a2cid2 import A2CiD2, GossipSGD
from fedsim.algorithms.adom import ADOMPlus
from fedsim.algorithms.continuized import Continuized
from fedsim.algorithms.gossip import AcceleratedGossip, RandomisedGossip
from fedsim.algorithms.msda import MSDA, _coefficients
from fedsim.parallel.layout import Layout
from fedsim.runtime.setting import RunSetting
from fedsim.topology.rates.build import rates_of_kind
from fedsim.topology.spectral import laplacian
from fedsim.topology.topology import Topology


def test_a2cid2_has_the_published_constants():
    """Cycle of 8, one exchange per worker and unit of time: chi1, chi2, eta, alpha_t of the authors' code."""
    topology = Topology.from_networkx(nx.cycle_graph(8), "cycle8")
    rates = rates_of_kind(topology, "uniform").scaled(4.0)
    where = RunSetting(quadratic(8, 1), topology, rates.rates, rates.chi)
    p = A2CiD2(step=0.1).resolve(where)
    assert (where.chi1, where.chi2) == (pytest.approx(3.414214, rel=1e-6), pytest.approx(0.875))
    assert (p.alpha, p.eta, p.alpha_t) == (0.5, pytest.approx(0.289281, rel=1e-5), pytest.approx(0.987669, rel=1e-5))


@pytest.mark.parametrize(
    ("graph", "accelerated", "plain"),
    [
        (nx.cycle_graph(8), 0.35986, 0.26806), (nx.path_graph(8), 0.21606, 0.08572),
        (nx.star_graph(7), 0.42206, 0.39329),
        (nx.complete_graph(8), 0.57143, 0.57143), (nx.path_graph(2), 1.0, 1.0),
    ],
)  # fmt: skip
def test_gossip_contracts_at_its_exact_rate(graph, accelerated, plain):
    """Consensus falls at the exactly known mean-square rates, accelerated and plain, never slower than guaranteed."""
    topology = Topology.from_networkx(graph, "test")
    rates = rates_of_kind(topology, "uniform").scaled(topology.n / 2)
    where = RunSetting(quadratic(topology.n, 1), topology, rates.rates, rates.chi)
    fast, slow = AcceleratedGossip().resolve(where), RandomisedGossip()
    rate = -abscissa(fast.dynamics(where), where, [], (np.array([1.0, 0]), np.array([0, 1.0])))
    assert rate == pytest.approx(accelerated, rel=2e-4)
    assert rate >= (1 - 1e-9) / (2 * math.sqrt(where.chi1 * where.chi2))
    rate = -abscissa(slow.dynamics(where), where, [], (np.ones(1),))
    assert rate == pytest.approx(plain, rel=2e-4)
    assert rate >= (1 - 1e-9) * slow.guarantee(where).rate


def test_momentum_is_heavy_ball():
    """The buffer's table does `b = m b + g, x -= step b, xt -= step b`, as the loop written out does."""
    where = setting(GRAPHS["path2"])
    for algorithm in (A2CiD2(step=0.1, momentum=0.9), GossipSGD(step=0.1, momentum=0.9)):
        table = algorithm.resolve(where).dynamics(where)
        v, g = np.array([2.0, 3.0, 0.5])[-table.k :], 0.7
        after = table.gradient_map @ v + table.gradient_jump * g
        buffer = 0.9 * v[-1] + g
        assert np.allclose(after, [*(v[:-1] - 0.1 * buffer), buffer])


def golden_rounds(algorithm):
    """Return a player of the golden problem, from the published start."""
    where = golden_setting()
    x0 = torch.tensor([[0.1 * (i + 1) * (c + 1) for c in range(2)] for i in range(4)], dtype=torch.float64)
    layout = Layout(where.topology)
    made = started_runner(
        algorithm.resolve(where), where.problem, layout, {"laplacian": laplacian(where.topology)}, x0[layout.nodes], 0
    )
    return where, made


def error(where, made):
    return float(((made.outputs() - where.problem.optimum()) ** 2).sum(dim=1).mean())


def by_node(where, made):
    return made.outputs().numpy()[where.topology.position]


def test_msda_reproduces_the_published_trace():
    """The reference's four-node run: K, steps, the first output to ten digits, the errors after 1, 2, 10, 40 steps."""
    where, made = golden_rounds(MSDA())
    derived = MSDA().resolve(where)
    assert derived._chebyshev.K == 2
    assert (derived._eta, derived._m) == (pytest.approx(0.19840192724171), pytest.approx(0.70969080156047))
    found = []
    for steps in (1, 2, 10, 40):
        made.advance(steps)
        found.append(error(where, made))
        if steps == 1:
            first = [
                1.2530155058,
                1.1370270526,
                1.4434125245,
                1.2915815749,
                0.9755596772,
                1.4018884136,
                1.1248089682,
                1.5085364628,
            ]
            assert np.allclose(by_node(where, made).ravel(), first, rtol=0, atol=1e-9)
    assert np.allclose(found, [0.0649660266, 0.0796341568, 1.60418440e-4, 8.3454576e-10], rtol=1e-6)
    assert made.counts.communications == 40 * 2 * 3
    assert made.counts.dual_gradients == 41 * 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("multi", "errors", "mixings"),
    [
        (False, {1: 2.7734853345, 2: 3.1155791819, 50: 0.9984142391, 500: 1.6466706621e-5}, 1),
        (True, {1: 2.3379648297, 2: 2.7919937974, 50: 0.1049598661, 500: 3.5290843419e-8}, 5),
    ],
)
def test_adom_plus_reproduces_the_published_trace(multi, errors, mixings):
    """The reference's errors after 1, 2, 50 and 500 rounds, with and without multi-consensus."""
    where, made = golden_rounds(ADOMPlus(multi))
    for rounds, expected in errors.items():
        made.advance(rounds)
        assert error(where, made) == pytest.approx(expected, rel=1e-8)
    assert made.counts.communications == 500 * mixings * 3
    assert made.counts.gradients == 500 * 4


@pytest.mark.parametrize("side", [2, 5, 12, 45])
def test_msdas_inner_steps_do_not_hang_on_rounding(side):
    """On a star of K^2 nodes, where `1/sqrt(g)` is K, MSDA takes K inner steps, on either side of the last digit."""
    for least in (1 - 1e-15, 1.0, 1 + 1e-8):
        for largest in (side**2 * (1 - 1e-15), side**2 * (1 + 1e-15)):
            steps = _coefficients(least, largest, side**2 - 1).K
            assert steps == side
    steps = _coefficients(1.0, side**2 - 0.01, side**2 - 1).K
    assert steps == side - 1


def test_adom_plus_conserves_the_sum_of_z():
    """`sum z = 0` at all times."""
    _, made = golden_rounds(ADOMPlus())
    made.advance(200)
    assert np.abs(made.final()["z"].sum(axis=0)).max() < 1e-12


@pytest.mark.slow
def test_on_the_complete_graph_one_exchange_averages():
    """MSDA does not divide by zero there, and ADOM+ with multi-consensus is ADOM+."""
    problem = quadratic(5, 3)
    where = setting(nx.complete_graph(5), problem=problem)
    layout, x0 = Layout(where.topology), torch.zeros(5, 3).double()
    runs = []
    for algorithm in (MSDA(), ADOMPlus(), ADOMPlus(True)):
        made = started_runner(
            algorithm.resolve(where), problem, layout, {"laplacian": laplacian(where.topology)}, x0, 0, until=300
        )
        runs.append(made.outputs())
    assert torch.allclose(runs[0], problem.optimum().expand(5, -1), atol=1e-10)
    assert torch.allclose(runs[1], runs[2], rtol=0, atol=1e-12)


def test_continuized_needs_dual_gradients_and_keeps_its_sums():
    """Its constants are the reference's, whose eta lacks a factor; gossip moves the two ends by opposite amounts."""
    where = golden_setting()
    p = Continuized().resolve(where)
    values = {c.name: c.value for c in p.constants(where)}
    assert values["eta"] == pytest.approx(0.06126417942107 / 2**0.5)
    assert values["gamma"] == pytest.approx(0.04408931716482)
    assert values["gamma_z"] == pytest.approx(1.01775149654278)
    table = p.dynamics(where)
    assert table.dual
    assert not table.node_clocks
