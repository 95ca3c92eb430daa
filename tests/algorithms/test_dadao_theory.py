"""The constants of DADAO, its guarantee, and its exact mean-square rates."""

import math
import tempfile

import numpy as np
import pytest
from scipy.linalg import expm
from support.cases import quadratic, without_proofs
from support.exact_rates import GRAPHS, abscissa, events_of, golden_setting, setting

import fedsim
from fedsim.algorithms.dadao import DADAO
from fedsim.api.algorithm import Sampling
from fedsim.engine.events.flow import Flow
from fedsim.errors import InputError

Z, ZT = np.eye(6)[4], np.eye(6)[5]


@pytest.mark.parametrize(
    ("graph", "largest", "rate"),
    [
        ("path2", 4, -0.081980), ("path3", 4, -0.072738), ("complete3", 4, -0.070885), ("star4", 4, -0.068817),
        ("cycle4", 4, -0.069671), ("complete4", 4, -0.068830), ("path2", 100, -0.017623), ("path3", 100, -0.014662),
        ("complete3", 100, -0.014218), ("star4", 100, -0.013657), ("cycle4", 100, -0.013853),
    ],
)  # fmt: skip
def test_dadao_has_its_exact_mean_square_rate(graph, largest, rate):
    """The table's second moment falls at the exactly known rate, and at least as fast as the guarantee says."""
    where = setting(GRAPHS[graph], np.linspace(1, largest, len(GRAPHS[graph])))
    algorithm = DADAO().resolve(where)
    exact = abscissa(algorithm.dynamics(where), where, where.problem.L, (Z, ZT))
    assert exact == pytest.approx(rate, rel=2e-4)
    assert -exact >= algorithm.guarantee(where).rate


@pytest.mark.parametrize(("slower", "rate"), [(1, -0.0146616), (2, -0.0073308), (4, -0.0036654)])
def test_dadao_slows_down_by_c_when_the_network_is_slow(slower, rate):
    """With 1/2 and 1/4 of the rates, c = 2 and 4 keep DADAO stable, and the exact rate is divided by c."""
    where = setting(GRAPHS["path3"], np.linspace(1, 100, 3), 1 / slower)
    exact = abscissa(DADAO().resolve(where).dynamics(where), where, where.problem.L, (Z, ZT))
    assert exact == pytest.approx(rate, rel=2e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "largest", "threshold"), [("path2", 4, 0.7717), ("path3", 100, 0.9032), ("star4", 4, 0.8054)]
)
def test_fixed_constants_diverge_below_the_known_gossip_rates(graph, largest, threshold):
    """With the constants of c = 1, too little gossip means divergence: the threshold is where it is known to be."""
    a = np.linspace(1, largest, len(GRAPHS[graph]))
    enough = setting(GRAPHS[graph], a)
    for factor, stable in ((threshold + 0.002, True), (threshold - 0.002, False), (0.7, False), (2.0, True)):
        where = setting(GRAPHS[graph], a, factor)
        fixed = DADAO().resolve(enough)
        beta_t = 2 * where.chi1 * math.sqrt(where.L / (where.mu / 2))
        table = DADAO(**{**fixed.__dict__, "beta_t": beta_t}).dynamics(where)
        assert (abscissa(table, where, a, (Z, ZT)) < 0) == stable


def test_the_printed_alpha_would_violate_the_bound():
    """Half of alpha, as the journal prints it, loses against the printed rate where ours keeps its own."""
    where = setting(GRAPHS["path2"], [100, 100])
    where.problem.mu = np.array([1.0, 1.0])
    printed = DADAO(alpha=DADAO().resolve(where).alpha / 2).resolve(where)
    assert -abscissa(printed.dynamics(where), where, [100, 100], (Z, ZT)) == pytest.approx(0.011807, rel=1e-3)
    assert -abscissa(DADAO().resolve(where).dynamics(where), where, [100, 100], (Z, ZT)) > 1 / (8 * math.sqrt(200))


@pytest.mark.parametrize(("largest", "error"), [(4, 0.027124), (16, 0.010728), (64, 0.005018)])
def test_gradient_noise_leaves_the_exactly_known_bias(largest, error):
    """With unit-variance noise the stationary error of path 2 is what the second-moment equation gives."""
    where = setting(GRAPHS["path2"], [1.0, 1.0])
    where.problem.L = np.array([float(largest)] * 2)
    table, n, k = DADAO().resolve(where).dynamics(where), 2, 6
    constraints = np.stack([np.tile(Z, n), np.tile(ZT, n)])
    basis = np.linalg.svd(constraints)[2][2:].T
    drift = basis.T @ np.kron(np.eye(n), table.flow) @ basis
    one = np.eye(len(drift))
    generator = np.kron(drift, one) + np.kron(one, drift)
    for rate, jump in events_of(table, where, [1.0, 1.0]):
        inner = basis.T @ jump @ basis
        generator += rate * (np.kron(inner, one) + np.kron(one, inner) + np.kron(inner, inner))
    noise = np.kron(np.eye(n), np.outer(table.gradient_jump, table.gradient_jump))
    moment = basis @ np.linalg.solve(generator, -(basis.T @ noise @ basis).ravel()).reshape(one.shape) @ basis.T
    assert np.mean([moment[i * k, i * k] for i in range(n)]) == pytest.approx(error, rel=1e-3)


@pytest.mark.parametrize("scale", [1.0, 0.25])
def test_the_flow_is_the_matrix_exponential(scale):
    """exp(A t) of DADAO equals scipy's to 1e-12 for short and long times, and composes."""
    where = setting(GRAPHS["path3"], np.linspace(1, 100, 3), scale)
    a = DADAO().resolve(where).dynamics(where).flow
    flow = Flow.of(a)
    for t in (1e-6, 0.01, 1.0, 30.0):
        reference = expm(a * t)
        assert np.abs(flow.at(t) - reference).max() <= 1e-12 * np.abs(reference).max()
    assert np.allclose(flow.at(0.3) @ flow.at(0.5), flow.at(0.8), rtol=0, atol=1e-12 * np.abs(flow.at(0.8)).max())


def test_the_saddle_point_is_a_fixed_point():
    """x = x*, y = grad f_i(x*) - nu x*, z = -grad f_i(x*) is left alone by flow, gradients and gossip."""
    problem = quadratic(4, 3)
    where = setting(GRAPHS["cycle4"], problem=problem)
    algorithm = DADAO().resolve(where)
    table, best = algorithm.dynamics(where), problem.optimum()
    g = problem.gradient(best.expand(4, -1).contiguous(), np.arange(4)).numpy()
    x = np.tile(best.numpy(), (4, 1))
    v = np.stack([x, x, g - algorithm.nu * x, g - algorithm.nu * x, -g, -g], axis=1)
    assert np.abs(np.einsum("ab,ibd->iad", table.flow, v)).max() < 1e-12
    residual = g + np.einsum("a,iad->id", table.residual, v)
    assert np.abs(residual).max() < 1e-12
    message = np.einsum("a,iad->id", table.message, v)
    assert np.abs(message - message[0]).max() < 1e-12


def test_dadaos_constants_are_those_of_the_published_trace():
    """For the data of the published trace, all constants agree to ten digits."""
    where = golden_setting()
    p = DADAO().resolve(where)
    assert (where.mu, where.L) == (pytest.approx(0.26453590298894), pytest.approx(4.58741662721671))
    assert (where.chi1, float(where.rates.sum())) == (pytest.approx(1.30656296487638), pytest.approx(3.91968889462913))
    assert p.eta == p.eta_t == p.alpha_t == pytest.approx(0.02122527054121)
    assert p.alpha == p.delta == pytest.approx(0.04245054108242)
    assert (p.theta, p.beta_t) == (pytest.approx(2.94460322089416), pytest.approx(15.389238058704))
    assert (p.gamma, p.gamma_t) == (pytest.approx(0.05449690322801), pytest.approx(0.32094351354792))


def test_dadaos_constants_follow_from_a_given_nu():
    """With nu given, every constant that is left is what its printed formula says for that nu."""
    where = setting(GRAPHS["path3"], scale=0.5)
    nu, L, c, chi1 = 0.3, 4.0, 2.0, where.chi1
    values = {k.name: k for k in DADAO(nu=nu, gamma=0.02).resolve(where).constants(where)}
    root = math.sqrt(nu / L)
    expected = {"eta": root / (8 * c), "alpha": root / (4 * c), "theta": 1 / (2 * c * root), "delta": root / (4 * c)}
    expected |= {"gamma_t": 1 / (4 * c * math.sqrt(nu * L)), "beta_t": 2 * chi1 / root / c}
    for name, value in expected.items():
        assert values[name].value == pytest.approx(value, rel=1e-12)
        assert values[name].formula != "from the scenario"
    assert [values[name].formula for name in ("nu", "gamma")] == ["from the scenario"] * 2
    assert DADAO(nu=nu).resolve(where).guarantee(where).broken == ("the scenario overrides Theorem 4's choice of nu",)


@pytest.mark.slow
def test_dadao_plays_merely_convex_problems_by_a_nu_of_ones_own():
    """Without strong convexity a given nu is all that DADAO asks for; it converges, and promises nothing."""
    data = {"kind": "breast_cancer", "normalise": "columns"}
    scenario = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "logistic", "data": data},
        "algorithm": {"kind": "dadao", "nu": 0.1},
        "schedule": {"horizon": 200},
        "record": {"every": 100},
    }
    assert "guarantee" not in fedsim.check(scenario)[0]
    with tempfile.TemporaryDirectory() as folder:
        assert fedsim.run(scenario, folder=f"{folder}/r").metrics["loss"].iloc[-1] < 0.1
    with pytest.raises(InputError, match="auto is half of the strong convexity"):
        fedsim.check(scenario | {"algorithm": {"kind": "dadao", "nu": "theorem4"}})


def test_constants_that_a_user_gives_are_used_and_named_in_the_guarantee():
    """L and mu of a paper, or estimates, take the place of fedsim's bounds; what follows holds if they do."""
    scenario = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "dim": 3, "condition": 5, "L": 20.0},
        "algorithm": {"kind": "dadao"},
        "schedule": {"horizon": 5},
    }
    with without_proofs():
        found = fedsim.check(scenario)[0]
    assert found["problem"]["L"] == 20
    assert next(c["value"] for c in found["constants"] if c["name"] == "gamma") == pytest.approx(1 / 80)
    assert found["guarantee"]["source"].endswith("; if L holds as given")
    with pytest.raises(InputError, match="which is larger than L"):
        fedsim.check({**scenario, "problem": {**scenario["problem"], "mu": 30.0}})


def test_dadaos_guarantee_says_which_hypothesis_is_broken():
    """With another start, stochastic gradients or a custom constant, the bound is only a slope, with a reason."""
    where = setting(GRAPHS["path3"])
    assert DADAO().resolve(where).guarantee(where).broken == ()
    assert "start" in DADAO(init="local").resolve(where).guarantee(where).broken[0]
    assert "stochastic" in DADAO(batch=Sampling(2)).resolve(where).guarantee(where).broken[0]
    assert "gamma" in DADAO(gamma=0.01).resolve(where).guarantee(where).broken[0]
    with pytest.raises(InputError, match="needs a common start"):
        DADAO(init="theorem4").resolve(setting(GRAPHS["path3"], common=False))
