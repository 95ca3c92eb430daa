"""DProxSGT and its relatives: published-form traces on a lasso without random numbers, invariants, special cases."""

import weakref
from dataclasses import dataclass
from types import SimpleNamespace, coroutine

import numpy as np
import pytest
import torch
from support.runs import final_result, started_runner

import fedsim
from fedsim.algorithms.cdproxsgt import BEER, CDProxSGT, ChocoSGD, allowed_gamma
from fedsim.algorithms.dproxsgt import DProxSGT, GradientTracking, ProxGTSA
from fedsim.algorithms.sgd import AllReduceSGD, DecentralizedSGD, Deepstorm
from fedsim.api.algorithm import Sampling
from fedsim.api.problem import Problem
from fedsim.compression import QSGD, Identity, LowPrecision, Natural, RandomK, Sign, TopK
from fedsim.parallel.layout import Layout
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.problems.composite import L1, Box, Nothing, Term
from fedsim.problems.regularised import Regularised
from fedsim.runtime.setting import RunSetting
from fedsim.topology.build import build
from fedsim.topology.mixing import mixing_matrix

STAR = np.array([1.41415816, 0.90654168, 0.0, 1.43982354, 0.0, 0.0])  # by an independent conic solver


class Lasso(Problem):
    """`f_i(x) = ||A_i x - b_i||^2 / 16` with sines for entries: five nodes whose data differ."""

    kind = "lasso"

    def __init__(self):
        self.n, self.dim = 5, 6
        self.records = np.full(5, 8)
        i, r, c = np.ogrid[:5, :8, :6]
        self.A = np.sin(1.0 + 7 * i + 3 * r + 2 * c * (r + 1))
        target = np.where(np.arange(6) % 3 == 0, 1.5, 0.0) + 0.5 * np.arange(5)[:, None] * (np.arange(6) == 1)
        self.b = np.einsum("irc,ic->ir", self.A, target) + 0.1 * np.cos(np.arange(8)[None] + np.arange(5)[:, None])
        values = np.linalg.eigvalsh(np.einsum("irc,ird->icd", self.A, self.A) / 8)
        self.L, self.mu = values[:, -1], values[:, 0]

    def gradient(self, x, nodes, batch=None):
        A, b, x = self.A[nodes], self.b[nodes], x.numpy()
        if batch is None:
            return torch.from_numpy(np.einsum("irc,ir->ic", A, np.einsum("irc,ic->ir", A, x) - b) / 8)
        rows = np.arange(len(nodes))[:, None]
        A, b = A[rows, batch.indices], b[rows, batch.indices]
        error = np.einsum("irc,ic->ir", A, x) - b
        return torch.from_numpy(np.einsum("ir,irc,ir->ic", batch.weights, A, error))

    def loss(self, x, nodes):
        error = np.einsum("irc,ic->ir", self.A[nodes], np.broadcast_to(x.numpy(), (len(nodes), 6))) - self.b[nodes]
        return torch.from_numpy((error**2).sum(axis=1) / 16)


SMOOTH = Lasso()
LASSO = Regularised(SMOOTH, L1(0.05))


def optimum(problem):
    """Return the minimiser `[dim]`, which these problems have."""
    found = problem.optimum()
    assert found is not None
    return found


def played(algorithm, rounds, problem=LASSO, topology="ring:5", W=None, seed=0, watch=None):
    """Return the player after some rounds from 0; `watch` sees the state after every one."""
    graph = build(topology)
    W = mixing_matrix(graph) if W is None else W
    algorithm = algorithm.resolve(RunSetting(problem, graph, None, None, W))
    x0 = torch.zeros(problem.n, problem.dim, dtype=torch.float64)
    order = Layout(graph)
    player = started_runner(algorithm, problem, order, {"W": W}, x0, seed)
    for k in range(rounds if watch else 0):
        player.advance(k + 1)
        watch(k, Fields(player))
    player.advance(rounds)
    return player


class Fields:
    """A state's fields by node number."""

    def __init__(self, player):
        place = player._layout.topology.position
        for name, value in player.final().items():
            setattr(self, name, value[place])


def x_after(algorithm, rounds, **how):
    """Return the models by node number after some rounds."""
    return Fields(played(algorithm, rounds, **how)).x


def test_the_problem_is_the_published_one():
    """Constants, gradients at 0 and the minimiser of the golden lasso."""
    assert np.max(SMOOTH.L) == pytest.approx(0.984907697077, abs=1e-11)
    g = SMOOTH.gradient(torch.zeros(5, 6, dtype=torch.float64), np.arange(5)).numpy()
    first = [-0.362445809414, 0.082210604430, 0.265464303430, -0.685204885736, 0.071926897804, 0.085500779685]
    assert g[0] == pytest.approx(first, abs=1e-11)
    assert optimum(LASSO).numpy() == pytest.approx(STAR, abs=1e-8)
    x = optimum(LASSO)[None]
    value = SMOOTH.loss(x, np.arange(5)).mean() + LASSO.composite(x)[0]
    assert float(value) == pytest.approx(0.315675026455, abs=1e-11)


# First node, sum and norm of all models. No norm at C, 10: the 2.036706740 at hand does not fit its own row and sum.
TRACES = {
    ("A", 1): (
        "0.062609188155 0.024450044263 -0.021401968870 0.076677138666 0.002301730378 -0.001686319085",
        0.898577065924,
        0.267533277477,
    ),
    ("A", 2): (
        "0.132047167165 0.057331724304 -0.036193060563 0.155223123477 0.005301355114 -0.001734285941",
        1.746025307545,
        0.513476384356,
    ),
    ("A", 10): (
        "0.580815816417 0.286280763627 -0.087419290557 0.651016455031 0.010304989102 0",
        7.188059692249,
        2.059310937425,
    ),
    ("B", 1): (
        "0.054466737294 0.025771651135 -0.031587998340 0.068606914109 0.000528266997 -0.003085277728",
        0.898276181406,
        0.279081672528,
    ),
    ("B", 3): (
        "0.192878618288 0.087060366430 -0.053321165199 0.226457694458 0.009164657194 -0.002106582177",
        2.551912025461,
        0.748740729799,
    ),
    ("C", 1): (
        "0.040563170924 0.007100803925 -0.021546430343 0.066840885807 -0.002192689780 -0.003550077968",
        0.892943640464,
        0.292745192200,
    ),
    ("C", 3): (
        "0.149975785140 0.041359249161 -0.068628441123 0.193075361377 -0.004576274086 -0.004494518082",
        2.534174241009,
        0.782756584353,
    ),
    ("C", 10): (
        "0.521566021591 0.232102996022 -0.123671607161 0.617153545143 0.022723679232 0",
        7.116645164904,
        None,
    ),
}
VARIANTS = {
    "A": DProxSGT(eta=0.1),
    "B": DProxSGT(eta=0.1, order="semi_atc"),
    "C": CDProxSGT(eta=0.1, compress=TopK(k=2), gamma_x=0.3, gamma_y=0.3),
}


@pytest.mark.parametrize(("variant", "rounds"), TRACES)
def test_golden_traces(variant, rounds):
    """Both forms and the compressed method give the published numbers: only the right order of operations does."""
    first, total, norm = TRACES[variant, rounds]
    x = x_after(VARIANTS[variant], rounds)
    assert x[0] == pytest.approx([float(v) for v in first.split()], abs=1e-11)
    assert x.sum() == pytest.approx(total, abs=1e-10)
    assert norm is None or np.linalg.norm(x) == pytest.approx(norm, abs=1e-10)


COMPRESSORS = [TopK(k=1), RandomK(ratio=0.5), QSGD(levels=4), Sign(), Natural(), LowPrecision()]


@pytest.mark.filterwarnings("ignore:compressed messages cost")
@pytest.mark.parametrize("graph", ["ring:5", "star:5", "random_geometric:n=5,radius=0.8,seed=2"])
@pytest.mark.parametrize("how", [*VARIANTS.values(), *COMPRESSORS], ids=str)
def test_means_are_kept_by_any_compressor(how, graph):
    """At every round the mean tracker is the mean gradient, and mixing keeps the mean model."""
    algorithm = how if how not in COMPRESSORS else CDProxSGT(eta=0.02, compress=how, gamma_x=0.2, gamma_y=0.2)

    def watch(k, s):
        assert np.abs(s.y.mean(axis=0) - s.g.mean(axis=0)).max() < 1e-12
        assert np.abs(s.x.mean(axis=0) - s.half.mean(axis=0)).max() < 1e-13

    played(algorithm, 12, topology=graph, watch=watch)


@pytest.mark.slow
def test_identity_compression_is_the_uncompressed_method():
    """gamma = 1 gives DProxSGT, gamma = 1/2 gives it with (I + W)/2, to rounding."""
    identity = {"compress": Identity(), "gamma_x": 1.0, "gamma_y": 1.0}
    assert np.abs(x_after(CDProxSGT(eta=0.3, **identity), 40) - x_after(DProxSGT(eta=0.3), 40)).max() < 1e-12
    W = mixing_matrix(build("ring:5"))
    lazy = (W + np.eye(5)) / 2
    from scipy.sparse import csr_array

    half = x_after(CDProxSGT(eta=0.3, compress=Identity()), 40)
    assert np.abs(half - x_after(DProxSGT(eta=0.3), 40, W=csr_array(lazy))).max() < 1e-12


def ista(rounds, eta, problem):
    """Return centralised proximal gradient from 0."""
    x = torch.zeros(1, 6, dtype=torch.float64)
    for _ in range(rounds):
        g = problem.gradient(x.expand(5, -1), np.arange(5)).mean(dim=0, keepdim=True)
        x = problem.prox(x - eta * g, eta)
    return x.numpy()[0]


@pytest.mark.slow
def test_with_the_complete_average_it_is_centralised_proximal_gradient():
    """W = J: the paper's form is ISTA; the other form is so only without a term; so is all-reduce."""
    from scipy.sparse import csr_array

    J = csr_array(np.full((5, 5), 0.2))
    for problem in (LASSO, Regularised(SMOOTH, Nothing())):
        exact = ista(50, 0.3, problem)
        assert np.abs(x_after(DProxSGT(eta=0.3), 50, problem=problem, topology="complete:5", W=J) - exact).max() < 1e-14
        assert np.abs(x_after(AllReduceSGD(eta=0.3), 50, problem=problem) - exact).max() < 1e-14
    other = x_after(DProxSGT(eta=0.3, order="semi_atc"), 50, topology="complete:5", W=J)
    assert 1e-7 < np.abs(other - ista(50, 0.3, LASSO)).max() < 1e-4


def distance(x):
    """Return `||X - 1 x*'||`."""
    return float(np.linalg.norm(x - optimum(LASSO).numpy()))


@pytest.mark.slow
def test_tracking_is_exact_where_nodes_differ_and_averaging_is_not():
    """DProxSGT, ProxGT-SA, DEEPSTORM and compressed tracking reach the minimiser. D-PSGD and CHOCO do not."""
    assert distance(x_after(DProxSGT(eta=0.1), 1000)) < 1e-12
    assert distance(x_after(ProxGTSA(eta=0.1), 1000)) < 1e-12
    assert distance(x_after(Deepstorm(eta=0.1), 700)) < 1e-10
    assert distance(x_after(CDProxSGT(eta=0.1, compress=TopK(k=1), gamma_x=0.3, gamma_y=0.3), 800)) < 1e-12
    assert distance(x_after(DecentralizedSGD(eta=0.1), 400)) == pytest.approx(0.0800, abs=2e-4)
    assert distance(x_after(DecentralizedSGD(eta=0.01), 3500)) == pytest.approx(0.00859, abs=2e-5)
    choco = ChocoSGD(eta=0.1, compress=TopK(k=2), gamma=0.3)
    assert distance(x_after(choco, 600)) == pytest.approx(0.335, abs=2e-3)
    reference = x_after(AllReduceSGD(eta=0.1, order="prox_first"), 600)
    assert np.linalg.norm(reference[0] - STAR) == pytest.approx(0.0056, abs=1e-4)
    smooth = x_after(GradientTracking(eta=0.2), 1500, problem=SMOOTH)
    assert SMOOTH.gradient(torch.from_numpy(smooth), np.arange(5)).mean(dim=0).abs().max() < 1e-12


@pytest.mark.slow
def test_beer_shifted_by_half_a_round_is_the_compressed_method():
    """With BEER's gradient and tracker moved behind gossip, and no prox, CDProxSGT's bits come out to 1e-11."""
    top = TopK(k=2)
    gamma, eta, W = 0.3, 0.1, mixing_matrix(build("ring:5")).toarray()
    mine = x_after(CDProxSGT(eta=eta, compress=top, gamma_x=gamma, gamma_y=gamma), 300, problem=SMOOTH)

    def top2(v):
        out = np.zeros_like(v)
        place = np.argsort(-np.abs(v), axis=1, kind="stable")[:, :2]
        np.put_along_axis(out, place, np.take_along_axis(v, place, 1), 1)
        return out

    X, H, V, G, g = (np.zeros((5, 6)) for _ in range(5))
    for _ in range(300):
        point = X + gamma * (W - np.eye(5)) @ H  # behind gossip
        new = SMOOTH.gradient(torch.from_numpy(point), np.arange(5)).numpy()
        V = V + gamma * (W - np.eye(5)) @ G + new - g
        G = G + top2(V - G)
        X = point - eta * (V + gamma * (W - np.eye(5)) @ G)
        H = H + top2(X - H)
        g = new
    assert np.abs(mine - (X + gamma * (W - np.eye(5)) @ H)).max() < 1e-11


@pytest.mark.long
def test_beer_reaches_the_minimiser_without_a_term():
    """The published method, exact gradients, top-2: the mean gradient vanishes."""
    x = x_after(BEER(eta=0.1, compress=TopK(k=2), gamma=0.3), 3000, problem=SMOOTH)
    assert SMOOTH.gradient(torch.from_numpy(x), np.arange(5)).mean(dim=0).abs().max() < 1e-10


@pytest.mark.slow
def test_zeros_are_exact_before_mixing():
    """At rounds 20, 60 and 200 every node's point before mixing has exactly three zeros."""
    seen = {}
    played(DProxSGT(eta=0.3), 200, watch=lambda k, s: seen.update({k + 1: (s.half == 0).sum(axis=1)}))
    assert [seen[t].tolist() for t in (20, 60, 200)] == [[3] * 5] * 3


@pytest.mark.long
def test_too_bold_compression_is_reported_as_divergence():
    """Top-1 with gamma = 1 overflows: the run says so and gives no NaN."""
    from fedsim.errors import Diverged

    bold = CDProxSGT(eta=0.1, compress=TopK(k=1), gamma_x=1.0, gamma_y=1.0)
    with pytest.raises(Diverged):
        played(bold, 5000)


@pytest.mark.slow
def test_a_coarse_compressor_gossips_by_the_step_that_it_allows(tmp_path):
    """Nodes that send 1 % of their coordinates stay together by default; gamma = 0.5 tears them apart, with a note."""
    scenario = {
        "topology": {"kind": "complete", "n": 6},
        "problem": {"kind": "quadratic", "dim": 200},
        "algorithm": {"kind": "choco_sgd", "eta": 0.01, "compress": {"kind": "top_k", "ratio": 0.01}},
        "schedule": {"horizon": 300},
        "record": {"every": 300},
    }
    derived = fedsim.run(scenario, folder=tmp_path / "derived")
    assert {c["name"]: c["value"] for c in derived.constants}["gamma"] == 0.025
    bold = final_result(fedsim.run, scenario, overrides=["algorithm.gamma=0.5"], folder=tmp_path / "bold")
    assert any("may diverge; gamma: 0.025 is safer" in note for note in bold.facts["notes"])
    ends = [run.metrics["consensus"].iloc[-1] for run in (derived, bold)]
    assert ends[0] < 100 < 1e6 < ends[1]


def test_fine_compressors_keep_their_step():
    """Where little is lost gamma is 0.5; drawn coordinates allow less than the largest, wild variance nothing."""
    sizes = (200,)
    allowed = {
        "top_k 30 %": allowed_gamma(TopK(ratio=0.3), sizes),
        "random_k 5 %": allowed_gamma(RandomK(ratio=0.05), sizes),
        "sign": allowed_gamma(Sign(), sizes),
        "unbiased": allowed_gamma(RandomK(ratio=0.01, unbiased=True), sizes),
    }
    assert allowed == pytest.approx({"top_k 30 %": 0.75, "random_k 5 %": 0.05, "sign": 1.0, "unbiased": 0.0})


@pytest.mark.slow
@pytest.mark.long
def test_noise_leaves_a_consensus_of_the_order_of_the_step_squared():
    """One random record a node: consensus / eta^2 is one constant over a factor four of steps."""
    ratios = []
    for eta in (0.1, 0.05, 0.025):
        seen = []
        algorithm = DProxSGT(eta=eta, batch=Sampling(1))

        def watch(k, s, seen=seen):
            if k > 500:
                seen.append(((s.x - s.x.mean(axis=0)) ** 2).sum())

        played(algorithm, 6000, watch=watch)
        ratios.append(np.mean(seen) / eta**2)
    assert max(ratios) / min(ratios) < 1.1


def test_one_gradient_a_round_each():
    """T rounds of n nodes cost n T gradients; DEEPSTORM two a round and one to start."""
    assert played(DProxSGT(eta=0.1), 7).counts.gradients == 35
    assert played(Deepstorm(eta=0.1), 7).counts.gradients == 75


def test_a_box_is_never_left():
    """Averages of feasible points are feasible: every model of every round lies in the box."""
    boxed = Regularised(SMOOTH, Box(-0.2, 0.4))
    played(DProxSGT(eta=0.3), 100, problem=boxed, watch=lambda k, s: _inside(s.x))


def _inside(x):
    assert x.min() >= -0.2
    assert x.max() <= 0.4


def test_the_answer_by_prox_is_sparse_and_costs_nothing():
    """`final: prox` answers with three exact zeros where averages have filled them, and charges no observation."""
    player = played(DProxSGT(eta=0.3, final="prox"), 30)
    before = player.counts.as_dict()
    assert (player.outputs()[0] == 0).sum() == 3
    assert player.counts.as_dict() == before


@dataclass(frozen=True)
class Half(Term):
    """A custom term: half the squared norm."""

    def value(self, x):
        return 0.5 * (x * x).sum(dim=1)

    def prox(self, v, step):
        return v / (1 + step)


def test_the_optimum_of_ones_own_term_is_found():
    """f + (1/2)||x||^2 has the ridge solution as its optimum, to 1e-12."""
    H = np.einsum("irc,ird->cd", SMOOTH.A, SMOOTH.A) / 40 + np.eye(6)
    exact = np.linalg.solve(H, np.einsum("irc,ir->c", SMOOTH.A, SMOOTH.b) / 40)
    assert optimum(Regularised(SMOOTH, Half())).numpy() == pytest.approx(exact, abs=1e-12)


def test_the_shipped_golden_problem_gives_the_traces(tmp_path):
    """As a scenario, least squares on the data without random numbers give the same digits, counts and sparsity."""
    scenario = {
        "topology": {"kind": "ring", "n": 5},
        "problem": {
            "kind": "least_squares",
            "data": {"kind": "synthetic_lasso"},
            "composite": {"kind": "l1", "weight": 0.05},
        },
        "algorithm": {"kind": "dproxsgt", "eta": 0.1},
        "schedule": {"horizon": 10},
    }
    result = fedsim.run(scenario, folder=tmp_path / "a")
    start, end = result.metrics.iloc[0], result.metrics.iloc[-1]
    assert start["loss"] == pytest.approx(1.595724816576, abs=1e-11)
    assert start["distance"] == pytest.approx(float(STAR @ STAR), abs=1e-7)
    last = x_after(DProxSGT(eta=0.1), 10)
    assert end["distance"] == pytest.approx(float(((last - optimum(LASSO).numpy()) ** 2).sum() / 5), abs=1e-12)
    assert end["bytes"] == 10 * 5 * 2 * 2 * 6 * 8
    assert end["gradients"] == 50
    assert end["exchanges"] == 20
    packed = {"algorithm": {"kind": "cdproxsgt", "eta": 0.1, "compress": {"kind": "top_k", "k": 2}, "gamma_x": 0.3}}
    packed = fedsim.run({**scenario, **packed}, overrides=["algorithm.gamma_y=0.3"], folder=tmp_path / "c")
    norm = packed.metrics.iloc[-1]
    last = x_after(CDProxSGT(eta=0.1, compress=TopK(k=2), gamma_x=0.3, gamma_y=0.3), 10)
    assert norm["distance"] == pytest.approx(float(((last - optimum(LASSO).numpy()) ** 2).sum() / 5), abs=1e-12)
    assert packed.facts["compression_ratio"] == pytest.approx(17 / 48)


class Short(Lasso):
    """The same in single precision."""

    dtype = torch.float32

    def gradient(self, x, nodes, batch=None):
        return super().gradient(x.double(), nodes, batch).float()


@pytest.mark.long
def test_the_mean_tracker_does_not_drift():
    """After a thousand compressed rounds its mean is that of the gradients as in the first ones, in either precision.

    Neighbours' copies are mixed themselves; a sum of what they sent would be off by 5e-14 here, and by 1e-5 in float32.
    """
    algorithm = CDProxSGT(eta=0.05, batch=Sampling(1), compress=TopK(k=2), gamma_x=0.3, gamma_y=0.3)
    W = mixing_matrix(build("ring:5"))
    for problem, bound in ((Lasso(), 2e-15), (Short(), 1e-6)):
        setting = RunSetting(problem, build("ring:5"), None, None, W)
        player = started_runner(
            algorithm.resolve(setting),
            problem,
            Layout(build("ring:5")),
            {"W": W},
            torch.zeros(5, 6).to(problem.dtype),
            0,
            until=1000,
        )
        s = Fields(player)
        assert np.abs(s.y.mean(axis=0, dtype=np.float64) - s.g.mean(axis=0, dtype=np.float64)).max() < bound


@pytest.mark.parametrize("rounds", [400, pytest.param(1500, marks=pytest.mark.slow)])
def test_compressed_rounds_reach_the_minimiser_to_the_last_digits(rounds):
    """Largest 2 of 6, gamma 0.5: at 1e-14 after 400 rounds, and still there after 1,500."""
    algorithm = CDProxSGT(eta=0.3, compress=TopK(k=2), gamma_x=0.5, gamma_y=0.5)
    assert distance(x_after(algorithm, rounds)) < 2e-14


@pytest.mark.parametrize("kind", ["dproxsgt", "prox_gt_sa", "decentralized_sgd", "choco_sgd"])
@pytest.mark.parametrize(
    ("W", "message"), [("alone", "rho = 1. Averaging with it never makes all models equal"), ("swap", "lazy: true")]
)
def test_a_matrix_that_never_agrees_is_refused(tmp_path, kind, W, message):
    """W = I, and a ring whose two sides swap, have rho = 1; half a step of the latter mixes."""
    swap = np.roll(np.eye(4), 1, axis=1) / 2 + np.roll(np.eye(4), -1, axis=1) / 2
    np.save(tmp_path / "W.npy", np.eye(4) if W == "alone" else swap)
    scenario = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "dim": 2},
        "mixing": {"file": str(tmp_path / "W.npy")},
        "algorithm": {"kind": kind, "eta": 0.1},
        "schedule": {"horizon": 2},
    }
    with pytest.raises(fedsim.InputError, match=message):
        fedsim.run(scenario, folder=tmp_path / "out")
    if W == "swap":
        scenario["mixing"]["lazy"] = True
        assert fedsim.run(scenario, folder=tmp_path / "out").status == "finished"


def test_the_constants_of_both_compressors_are_printed():
    """x and y may be compressed differently, and each has its constant; a note says where gamma is too bold."""
    problem, graph = SMOOTH, build("ring:5")
    setting = RunSetting(problem, graph, None, None, mixing_matrix(graph))
    two = CDProxSGT(eta=0.1, compress=TopK(k=2), compress_y=QSGD(levels=2))
    names = {c.name: c.value for c in two.resolve(setting).constants(setting)}
    assert names["delta of x"] == pytest.approx(1 / 3)
    assert names["omega of y"] == pytest.approx(min(6 / 4, 6**0.5 / 2))
    bold = CDProxSGT(eta=0.1, compress=RandomK(k=1, unbiased=True), gamma_x=0.9)
    assert any("delta = 0 may diverge" in note for note in bold.resolve(setting).notes(setting))


def test_the_pre_mix_variant_sends_both_at_once():
    """Variant B has half the exchanges and messages of A, and the same bytes."""
    a, b = (played(DProxSGT(eta=0.1, order=how), 10).counts for how in ("atc", "semi_atc"))
    assert (a.exchanges, a.messages, a.bytes) == (2 * b.exchanges, 2 * b.messages, b.bytes)


def test_large_batches_are_the_same_method():
    """What the paper's figures call ProxGT-SA is DProxSGT at another batch size: equal batches, equal bits."""
    one, other = (x_after(a, 20) for a in (DProxSGT(eta=0.1, batch=HALF), ProxGTSA(eta=0.1, batch=HALF, gossip=1)))
    assert np.array_equal(one, other)


def test_the_number_of_mixings_does_not_hang_on_rounding():
    """On a ring of six rho is 2/3, so that K = 3, though 1 / (1 - rho) is above 3 in double precision."""
    problem = SimpleNamespace(skipped_tensors=(), has_composite=False)
    setting = SimpleNamespace(mixing_gap=1.0 - 0.6666666666666667, require=lambda *_: None, problem=problem)
    fitted = ProxGTSA(eta=0.1).resolve(setting)
    assert fitted.gossip == 3


HALF = Sampling(3)


@pytest.mark.slow
def test_nodes_count_alike_however_many_records_they_have(tmp_path):
    """Sizes from 2 to 30 with minibatches of an epoch: no node waits, and the objective is `(1/n) sum f_i`."""
    sizes = [2, 3, 7, 30, 11]
    rng = np.random.default_rng(0)
    A, owner = rng.normal(size=(sum(sizes), 3)), np.repeat(np.arange(5), sizes)
    b = A @ np.array([1.0, -2.0, 0.5]) + owner
    table = zip(np.column_stack([A, b]).tolist(), owner, strict=True)
    lines = [",".join([*map(repr, row), f"lab {o}"]) for row, o in table]
    (tmp_path / "table.csv").write_text("\n".join(["u,v,w,y,owner", *lines]))
    scenario = {
        "topology": {"kind": "ring", "n": 5},
        "problem": {
            "kind": "ridge",
            "l2": 0.1,
            "data": {
                "kind": "csv",
                "file": str(tmp_path / "table.csv"),
                "label": "y",
                "drop": ["owner"],
                "bias": False,
            },
            "partition": {"kind": "column", "column": "owner"},
            "weights": "uniform",
        },
        "algorithm": {"kind": "dproxsgt", "eta": 0.1},
        "schedule": {"horizon": 800},
        "record": {"every": 800, "metrics": ["distance", "loss"]},
    }
    H = sum(2 * A[owner == i].T @ A[owner == i] / m for i, m in enumerate(sizes)) / 5 + 0.1 * np.eye(3)
    x = np.linalg.solve(H, sum(2 * A[owner == i].T @ b[owner == i] / m for i, m in enumerate(sizes)) / 5)
    loss = sum(((A[owner == i] @ x - b[owner == i]) ** 2).mean() for i in range(5)) / 5 + 0.05 * x @ x
    last = fedsim.run(scenario, folder=tmp_path / "exact").metrics.iloc[-1]
    assert last["distance"] < 1e-12
    assert last["loss"] == pytest.approx(loss, rel=1e-9)
    scenario["algorithm"]["batch"] = {"size": 2, "kind": "epoch"}
    noisy = fedsim.run(scenario, folder=tmp_path / "epochs")
    assert noisy.status == "finished"
    assert noisy.metrics["gradients"].iloc[-1] == 5 * 800


@pytest.mark.parametrize("method", [DecentralizedSGD, DProxSGT, ChocoSGD, CDProxSGT, BEER])
@pytest.mark.parametrize("holds_state", [False, True])
def test_a_round_frees_the_old_state_unless_its_caller_holds_it(method, holds_state):
    """A subclass can read all old fields after the round. Otherwise, their memory is free before the last exchange."""
    is_kept = {}

    class Watched(method):
        @coroutine
        def round(self, s, k, f, rng):
            old = {name: weakref.ref(value) for name, value in vars(s).items() if value is not None}
            inner = super().round(s, k, f, rng)
            if not holds_state:
                del s
            answer = None
            while True:
                try:
                    request = inner.send(answer)
                except StopIteration as end:
                    return end.value
                is_kept.update({name: reference() is not None for name, reference in old.items()})
                answer = yield request

    # The checks of custom methods hold small tensors.
    played(Watched(0.01), 2, problem=Quadratic(np.ones((3, 50_000)), np.ones((3, 50_000))), topology="ring:3")
    assert set(is_kept.values()) == {holds_state}
