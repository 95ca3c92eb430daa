"""The invariants of algorithms and problems: built-in classes satisfy them, and errors name violations."""

from __future__ import annotations

import random
from dataclasses import MISSING, dataclass, fields
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
import torch
from golden.cases import CASES, NETWORK, NORMED
from hypothesis import given, settings
from hypothesis import strategies as st
from support.cases import Tracking, TrackingState, bits, check_laws, quadratic
from support.kinds import assert_covered
from support.runs import started_runner

from fedsim import testing
from fedsim.algorithms.estimators import FiniteDifferences
from fedsim.algorithms.fedzo import OnValues
from fedsim.algorithms.optimisers import SGD, Adam
from fedsim.api.algorithm import EventAlgorithm, Sampling, SyncAlgorithm
from fedsim.api.problem import Problem
from fedsim.api.requests import Gather, Mean, Mix, Rows, Sum
from fedsim.components import factory, registry
from fedsim.errors import InputError
from fedsim.parallel.layout import Layout
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.problems.build import build
from fedsim.topology.mixing import mixing_matrix
from fedsim.topology.topology import Topology

CLASSES = {"kind": "synthetic_classification", "samples": 10, "dim": 5}
NUMBERS = {"kind": "synthetic_regression", "samples": 10, "dim": 5}
SIZES = {"kind": "dirichlet_sizes", "alpha": 5.0, "min_size": 3}
PROBLEMS = {
    "least_squares": {"kind": "least_squares", "data": {**NUMBERS, "samples": 20}, "partition": SIZES},
    "ridge": {"kind": "ridge", "l2": 0.1, "data": NUMBERS, "partition": SIZES},
    "ridge by samples": {"kind": "ridge", "l2": 0.1, "weights": "samples", "data": NUMBERS, "partition": SIZES},
    "logistic": {"kind": "logistic", "l2": 0.1, "data": CLASSES, "partition": SIZES},
    "nonconvex logistic": {"kind": "nonconvex_logistic", "penalty": 0.1, "data": CLASSES, "partition": SIZES},
    **{
        loss: {"kind": "linear", "loss": loss, "l2": 0.1, "data": data, "partition": SIZES}
        for data, losses in ((NUMBERS, ("huber", "quantile")), (CLASSES, ("squared_hinge", "squared_sigmoid", "hinge")))
        for loss in losses
    },
    "multinomial": {"kind": "multinomial", "l2": 0.1, "data": {**CLASSES, "classes": 4}, "partition": SIZES},
    "quadratic": {"kind": "quadratic", "dim": 7},
    "diagonal quadratic": {"kind": "quadratic", "dim": 7, "shape": "diagonal"},
    "consensus": {"kind": "consensus", "dim": 3},
    "shared curvature": {"kind": "shared_curvature", "records": 97, "dim": 5},
    "softplus network": {
        "kind": "module",
        "hidden": [6],
        "activation": "softplus",
        "data": NUMBERS,
        "partition": SIZES,
    },
    "synthetic_quadratic": {"kind": "synthetic_quadratic", "dim": 4},
    **{f: {"kind": "test_function", "function": f, "dim": 5} for f in ("rosenbrock", "levy", "rastrigin")},
    "network of classes": {"kind": "module", "model": "mlp", "hidden": [6], "data": CLASSES, "partition": SIZES},
    "network of numbers": {"kind": "module", "model": "mlp", "hidden": [5, 3], "data": NUMBERS, "partition": SIZES},
}
# What an algorithm cannot do without: step sizes where the theory has none.
STEPS = ("dproxsgt", "cdproxsgt", "gradient_tracking", "prox_gt_sa", "deepstorm", "decentralized_sgd", "allreduce_sgd")
BASELINES = (
    *("extra", "exact_diffusion", "nids", "led", "proxskip", "k_gt", "dlm", "lt_admm", "decentlam", "qg_dsgdm", "lead"),
    *("sgp", "push_diging", "ab"),
)
SERVERS = ("fedavg", "fedprox", "scaffold", "fedasync", "fedbuff", "local_only", "centralised")
CLIPPED = {"eta": 0.2, "clip_grad": 0.5}
PERSONAL = ("ditto", "pfedme", "fedper", "fedbn", "moon", "fedproto", "ifca")
PARAMETERS: dict[str, dict] = {
    "gossip_sgd": {"step": 0.01},
    "a2cid2": {"step": 0.01},
    "fd_sgd": {"step": 0.01, "estimator": FiniteDifferences("sphere", 2, 0.001)},
    "fzoos": {"features": 40, "local_steps": 3, "candidates": 9, "server_candidates": 9, "server_active": 5},
    **{kind: {"optimiser": SGD("sgd", 0.05), "local_steps": 3} for kind in SERVERS},
    "diloco": {"optimiser": Adam("adamw", 0.05), "local_steps": 3, "participants": 3},
    "own_client": {"client": lambda x, data, rng: (0.5 * x + 0.1 * rng.random(), 1), "participants": 3},
    "fednova": {"optimiser": SGD("sgd", 0.05, momentum=0.5), "local_steps": 3, "participants": 3},
    **{kind: {"eta": 0.05, "participants": 3} for kind in ("ef21", "diana")},
    "feddyn": {"optimiser": SGD("sgd", 0.05), "local_steps": 3, "alpha": 1.0, "participants": 3},
    **{kind: {"optimiser": SGD("sgd", 0.05), "local_steps": 2, "participants": 3} for kind in PERSONAL},
    **{kind: {"optimiser": SGD("sgd", 0.05), "local_steps": 2, "tune_steps": 2} for kind in ("fedavg_ft", "fedrep")},
    "dfedavg": {"eta": 0.01, "momentum": 0.5},
    "diff2_gd": {**CLIPPED, "restart_period": 3, "clip_diff": 0.4},
    "diff2_bvr_l_sgd": {
        **CLIPPED,
        "restart_period": 3,
        "clip_diff": 0.4,
        "clip_local": 0.4,
        "local_steps": 3,
        "batch_rate": 0.6,
    },
    "dp_gd": {**CLIPPED, "clipping": "per_layer"},
    "dp_sgd": {**CLIPPED, "batch_rate": 0.5},
    "diff2_gossip": {**CLIPPED, "restart_period": 3, "clip_diff": 0.4},
    "dp_gossip": {**CLIPPED, "batch_rate": 0.5},
    "fzoos_gossip": {"features": 40, "local_steps": 2, "candidates": 9, "server_candidates": 9, "server_active": 5},
    "fedzo_gossip": {"local_steps": 2},
    "dp_srm": {**CLIPPED, "clip_diff": 0.4, "batch_rate": 0.5},
    "dp_fedavg": {"eta": 0.05, "local_steps": 3, "clip_model": 0.5, "client_rate": 0.5},
    **{kind: {"eta": 0.01} for kind in (*STEPS, *BASELINES, "choco_sgd", "beer", "asy_sonata", "swift")},
    "clipped_gossip": {"eta": 0.01, "radius": 0.1},
    **{kind: {"eta": 0.01} for kind in ("fltrust", "sign_sgd", "extragradient")},
    "dane": {"mu": 30.0},
    "heterofl": {"eta": 0.05, "rates": [1.0, 0.5], "participants": 3},
    "hierarchical_fedavg": {"eta": 0.01, "group": 2},
    "median_sgd": {"eta": 0.01, "tau": 0.5},
    "fednest": {"alpha": 0.1, "beta": 0.05, "smoothness": 10.0, "terms": 2},
    "dual_diffusion": {"primal": 0.3, "dual": 0.5},
    "cbo": {"alpha": 0.1, "dt": 0.1, "sigma": 1.0, "graph": True},
    "zo_rank_sgd": {"eta": 0.05, "mu": 0.01, "m": 4, "k": 2},
    "decomfl": {"eta": 0.01, "mu": 0.01, "directions": 2, "participants": 3},
}
# What an algorithm is played on where it is not made for every problem.
PLAYED_ON: dict[str, dict] = {
    **dict.fromkeys(("heterofl", "zo_rank_sgd", "decomfl"), PROBLEMS["softplus network"]),
    **dict.fromkeys(("moon", "fedproto", "ifca"), NETWORK),
    **{kind: {**NETWORK, "local": ["2"]} for kind in ("fedper", "fedrep")},
    "fedbn": {**NORMED, "local": ["BatchNorm*"]},
    "fednest": {"kind": "ridge_tuning", "data": NUMBERS},
    "dual_diffusion": {"kind": "allocation"},
    "router_replay": {"kind": "router_scores", "tokens": 47, "fresh": True, "layers": 2},
    "moe_training": {"kind": "byte_language", "sequence": 9, "validation": 2, "moe_num_experts": 10, "d_model": 12},
}


def _fields(kind: str):
    return fields(registry.find("algorithm", kind, Path()))


def _made(kind: str):
    """Return a method with its `PARAMETERS`. If it has required keys and no entry there, its golden case has them."""
    if kind in PARAMETERS or all(each.default is not MISSING for each in _fields(kind) if each.init):
        return registry.find("algorithm", kind, Path())(**PARAMETERS.get(kind, {}))
    assert kind in CASES, f"add a case with the name {kind} to tests/golden/cases.py"
    case = CASES[kind][0] if isinstance(CASES[kind], list) else CASES[kind]
    return factory.build("algorithm", case["algorithm"])


LONG = (
    "fzoos",
    "fzoos_gossip",
    "fedzo_gossip",
    "moe_training",
    "fedzo",
    "scaffold_zo",
    "fedprox_zo",
    "adom_plus",
    "fednest",
    "heterofl",
    "fedrep",
    "router_replay",
    "admm",
    "dane",
    "zo_rank_sgd",
    "decomfl",
    "fednl",
    "diff2_bvr_l_sgd",
    *PERSONAL,
)  # with the slow proofs


ON_VALUES = ("fedzo", "fedzo_gossip", "fedprox_zo", "scaffold_zo")  # They sample batches as fd_sgd does.
AS_OTHERS = ("fedper", "fedbn", "fedrep", "fedproto", "ifca")  # they sample batches as fedavg, ditto and moon do
WAYS = (Sampling(3), Sampling(3, "epoch"), Sampling(3, "poisson"))
WITH_BATCHES = [
    k
    for k in registry.kinds("algorithm")
    if any(each.name == "batch" for each in _fields(k)) and k not in (*ON_VALUES, *AS_OTHERS)
]
# These get the whole check with its defaults: eleven nodes, and the search for a proof.
WITH_DEFAULTS = ("nids", "scaffold")
# CI checks most methods with minibatches only. These stand for their families with exact gradients, too.
ALSO_EXACT = (*WITH_DEFAULTS, "gradient_tracking", "fedavg", "fedbuff", "gossip_sgd", "dadao")
MARKS_IF_EXACT = (
    dict.fromkeys(LONG, pytest.mark.slow)
    | dict.fromkeys(WITH_BATCHES - PLAYED_ON.keys(), pytest.mark.long)
    | dict.fromkeys(ALSO_EXACT, ())
)


@pytest.mark.parametrize(
    "kind", [pytest.param(k, marks=MARKS_IF_EXACT.get(k, [])) for k in registry.kinds("algorithm")]
)
def test_every_algorithm_keeps_the_laws(kind):
    """Blocks, players, observation, interruption and global generators change no bit of any shipped algorithm."""
    check = testing.check if kind in WITH_DEFAULTS else check_laws
    check(_made(kind), build(PLAYED_ON[kind], 5, 1, Path()) if kind in PLAYED_ON else None)


@pytest.mark.parametrize(
    ("kind", "sampling"),
    [
        pytest.param(
            kind,
            way,
            id=f"{kind}-{way.kind}",
            marks=pytest.mark.long if (turn + i) % len(WAYS) else pytest.mark.slow if kind in PLAYED_ON else [],
        )
        for turn, kind in enumerate(WITH_BATCHES)
        for i, way in enumerate(WAYS)
    ],
)
def test_every_algorithm_keeps_the_laws_with_minibatches(kind, sampling):
    """The same with records drawn for every gradient, by each way of drawing; CI takes these in turn."""
    made = _made(kind).derived(batch=sampling)
    network = build(PROBLEMS["softplus network"], 5, 1, Path()) if isinstance(made, OnValues) else None
    check_laws(made, build(PLAYED_ON[kind], 5, 1, Path()) if kind in PLAYED_ON else network)


def test_every_problem_has_a_case():
    """Games, rankings and black boxes lack an optimum or a gradient, and have their tests in other files."""
    tested = {section["kind"] for section in (*PROBLEMS.values(), *PLAYED_ON.values())}
    elsewhere = {
        "problems/test_formula.py": "game ranking",
        "problems/black_boxes/test_black_boxes.py": "attack metric_optimisation function command",
    }
    assert_covered("problem", tested, "PROBLEMS in tests/invariants/test_invariants.py", elsewhere)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROBLEMS)
def test_every_problem_keeps_the_laws_and_its_word(name):
    """No row's gradient, loss or prox depends on its block; L, mu, optimum and dual are what they say."""
    # Networks compute their rows one after the other, so further nodes only repeat the same work.
    n = 4 if PROBLEMS[name]["kind"] == "module" else 8
    report = testing.check(build(PROBLEMS[name], n, 1, Path()))
    assert "holds: the gradient is that of the loss" in str(report)


@pytest.mark.parametrize("kind", ["ridge", "logistic", "multinomial"])
def test_the_gradient_for_the_optimum_leaves_free_intercepts_alone(kind):
    """It is the mean of the nodes' gradients, whose compiled code is separate."""
    section = PROBLEMS[kind] | {"l2": 0.3, "penalise_bias": False, "data": PROBLEMS[kind]["data"] | {"bias": True}}
    problem = build(section, 8, 1, Path())
    x = torch.linspace(-1, 2, problem.dim, dtype=torch.float64)
    of_nodes = problem.gradient(x.repeat(8, 1), np.arange(8))
    assert problem.pooled_gradient(x.numpy()) == pytest.approx(of_nodes.mean(0).numpy())


def test_a_problem_with_records_but_without_gradients_is_asked_for_none(monkeypatch):
    """Its records allow minibatches of function values only."""
    problem = build(PROBLEMS["logistic"], 8, 1, Path())
    monkeypatch.setattr(type(problem), "has_gradient", False)
    monkeypatch.setattr(type(problem), "gradient", None)
    assert "minibatch gradient" not in str(testing.check(problem))


@pytest.mark.long
@given(st.integers(2, 24), st.integers(1, 25), st.integers(1, 9), st.integers(0, 2**32))
@settings(max_examples=40, deadline=None)
def test_no_block_size_on_any_graph_changes_a_bit(n, block, dim, seed):
    """On random trees with extra edges, any block size gives the bits of one block of all rows."""
    rng = random.Random(seed)
    graph = nx.random_labeled_tree(n, seed=seed)
    graph.add_edges_from(tuple(rng.sample(range(n), 2)) for _ in range(n // 2))
    topology = Topology.from_networkx(graph)
    problem, matrices = quadratic(n, dim, seed), {"W": mixing_matrix(topology)}

    def play(size):
        x0 = torch.from_numpy(np.random.default_rng(seed).standard_normal((n, dim)))
        made = started_runner(Tracking(), problem, Layout(topology), matrices, x0, seed, block=size, until=5)
        return bits(made.outputs()), made.counts

    assert play(min(block, n)) == play(n)


@dataclass(frozen=True)
class ReadsOtherRows(Tracking):
    async def round(self, s, k, f, rng):
        g = f.gradient(s.x)
        return TrackingState(await Mix(s.x - 0.1 * g.mean(dim=0)), s.y, g, s.mean)


@dataclass(frozen=True)
class UsesTorchRand(Tracking):
    async def round(self, s, k, f, rng):
        return TrackingState(await Mix(s.x + torch.rand(1).double()), s.y, s.g, s.mean)


@dataclass(frozen=True)
class UsesNumpyRandom(Tracking):
    async def round(self, s, k, f, rng):
        return TrackingState(await Mix(s.x + np.random.random()), s.y, s.g, s.mean)  # noqa: NPY002 - the mistake


@dataclass(frozen=True)
class WritesToAnswers(Tracking):
    async def round(self, s, k, f, rng):
        mean = await Mean(s.x)
        mean += 1.0
        return TrackingState(await Mix(s.x), s.y, s.g, mean)


@dataclass(frozen=True)
class RemembersElsewhere(Tracking):
    async def start(self, x0, f, rng):
        self.__dict__["rounds"] = 0
        return await super().start(x0, f, rng)

    async def round(self, s, k, f, rng):
        self.__dict__["rounds"] += 1
        return TrackingState((await Mix(s.x)) / self.__dict__["rounds"], s.y, s.g, s.mean)


@dataclass(frozen=True)
class WritesBehindTorch(Tracking):
    async def round(self, s, k, f, rng):
        x = await Mix(s.x)
        x.numpy()[:] *= 0.5
        return TrackingState(x, s.y, s.g, s.mean)


@dataclass(frozen=True)
class WritesToTheStart(Tracking):
    async def start(self, x0, f, rng):
        x0.mul_(2.0)
        return await super().start(x0, f, rng)


@dataclass(frozen=True)
class MixesWhereLarge(Tracking):
    async def round(self, s, k, f, rng):
        x = await Mix(s.x) if float(s.x.norm()) > 1.0 else s.x
        return TrackingState(x, s.y, s.g, s.mean)


@dataclass(frozen=True)
class RollsRows(Tracking):
    async def round(self, s, k, f, rng):
        return TrackingState(await Mix(s.x.roll(1, 0)), s.y, s.g, s.mean)


@dataclass(frozen=True)
class SeedsItsOwn(Tracking):
    async def round(self, s, k, f, rng):
        own = [np.random.default_rng([k, node]).standard_normal(s.x.shape[1]) for node in f.nodes]
        return TrackingState(await Mix(s.x + torch.from_numpy(np.stack(own))), s.y, s.g, s.mean)


BREAKERS = [
    (ReadsOtherRows, r"of node \d+ is different .* after round 1 in blocks of 1 rows .* through requests only"),
    (UsesTorchRand, r"global generator of torch was used. Use `rng`"),
    (UsesNumpyRandom, r"global generator of NumPy was used"),
    (WritesToAnswers, r"the answer to Mean was modified in place in round 0; states and answers are read-only"),
    (RemembersElsewhere, r"different .* in blocks of 1 rows"),
    (WritesBehindTorch, r"the answer to Mix was modified in place"),
    (WritesToTheStart, r"start modified the points x0"),
    (MixesWhereLarge, r"blocks disagree.*\. Control flow may depend on the round and on shared values, but not"),
    (RollsRows, r"after round 1 in blocks of 1 rows"),
    (SeedsItsOwn, r"numpy\.random\.default_rng was called, but its numbers do not depend on the seed"),
]


@pytest.mark.parametrize(("breaker", "words"), BREAKERS, ids=lambda b: getattr(b, "__name__", ""))
def test_an_algorithm_that_breaks_a_law_is_told_which(breaker, words):
    """Rows read past a request, randomness, answers written to, hidden state, branches on rows are each named."""
    with pytest.raises(AssertionError, match=words):
        testing.check(breaker, length=4)


@dataclass
class One:
    x: Rows


@dataclass(frozen=True)
class AsksEverything(SyncAlgorithm):
    """Uses every request and every draw once."""

    kind = "asks everything"

    async def start(self, x0, f, rng):
        return One(x0 + rng.normal("start", x0.shape[1]))

    async def round(self, s, k, f, rng):
        near = await Gather(s.x)
        tops = torch.stack([near.values[a:b].amax(0) for a, b in zip(near.offsets, near.offsets[1:], strict=False)])
        total = await Sum(tops, weight=rng.uniform("weight", 1)[:, 0])
        mask = rng.shared("clients").random(f.n) < 0.6
        some = await Mean(s.x, rows=mask)
        one = await Sum(s.x, weight=torch.from_numpy((f.nodes == k).astype(float)))
        shift = rng.integers("shift", 1, 3).double()
        return One((await Mix(s.x - 0.1 * f.gradient(some))) + 0.01 * (total + one + shift))


@pytest.mark.slow
def test_every_request_and_draw_keeps_the_laws():
    """Gather, weighted and masked sums, broadcast, per-node and shared draws: the same bits in any block."""
    # In eleven rounds, each of the eleven nodes broadcasts once.
    testing.check(AsksEverything, length=11)


class SignFlow(EventAlgorithm):
    """Gossip of signs with decaying gradient steps: not linear, so played by functions of rows."""

    kind, paper, provenance, variables = "sign_flow", "none", "reconstruction", ("x", "u")

    def start(self, x0, gradient, mean_gradient):
        return {"x": x0, "u": gradient}

    def flow(self, v, elapsed):
        return {"x": v["x"], "u": v["u"] * torch.exp(-elapsed)}

    def gradient(self, v, g, count):
        return {"x": v["x"] - 0.1 / (1 + count) * g, "u": g}

    def message(self, v):
        return v["x"].clamp(-1, 1)

    def gossip(self, v, own, other):
        return {"x": v["x"] - 0.25 * (own - other), "u": v["u"]}


class CentredFlow(SignFlow):
    """Reads the other rows that happen to share the call."""

    def message(self, v):
        return v["x"] - v["x"].mean(dim=0)


class CentredStart(SignFlow):
    """Starts from what the block's mean leaves."""

    def start(self, x0, gradient, mean_gradient):
        return {"x": x0 - x0.mean(dim=0), "u": gradient}


class ForgetfulFlow(SignFlow):
    """Overwrites what the other node sent."""

    def gossip(self, v, own, other):
        other.zero_()
        return {"x": v["x"] - 0.25 * (own - other), "u": v["u"]}


@pytest.fixture(scope="module")
def report_of_sign_flow():
    return str(testing.check(SignFlow))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("breaker", "words"),
    [
        (CentredFlow, "message: message of node 0 is different in blocks of 1"),
        (CentredStart, "start: x of node 0 is different in blocks of 1"),
        (ForgetfulFlow, "gossip modified what it was given"),
    ],
)
def test_algorithms_of_functions_are_held_to_their_rows(breaker, words, report_of_sign_flow):
    """An event algorithm passes; one whose functions look at other rows, or write to what they get, is named."""
    assert "any block of rows" in report_of_sign_flow
    with pytest.raises(AssertionError, match=words):
        testing.check(breaker)


class Wrong(Problem):
    """A quadratic with one thing wrong: a subclass of `quadratic`'s instance, wrapped."""

    kind = "wrong"

    def __init__(self, **changes):
        self._good = Quadratic(np.linspace(1, 4, 44).reshape(11, 4), np.ones((11, 4)))
        self.n, self.dim, self.records, self.L, self.mu = 11, 4, self._good.records, self._good.L, self._good.mu
        self.__dict__.update(changes)

    def gradient(self, x, nodes, batch=None):
        return self._good.gradient(x, nodes, batch)

    def loss(self, x, nodes):
        return self._good.loss(x, nodes)


def _centred(x, nodes, batch=None):
    return Wrong()._good.gradient(x, nodes) - x.mean(dim=0)


def _noisy(x, nodes, batch=None):
    return Wrong()._good.gradient(x, nodes) + torch.randn(1)


def _in_place(x, nodes, batch=None):
    return Wrong()._good.gradient(x.mul_(1.5), nodes)


def _halves_weights(x, nodes, batch=None):
    if batch is not None:
        batch.weights[:] *= 0.5
    return Wrong()._good.gradient(x, nodes)


def _seeded(x, nodes, batch=None):
    return Wrong()._good.gradient(x, nodes) + 0 * torch.rand(1, generator=torch.Generator().manual_seed(0))


MISTAKES = [
    ({"gradient": _centred}, r"gradient of node \d+ is different .* must not depend on the other rows"),
    ({"gradient": _noisy}, "global generator of torch was used"),
    ({"gradient": _in_place}, "gradient modified the point it was given"),
    ({"gradient": lambda x, nodes, batch=None: 2 * Wrong()._good.gradient(x, nodes)}, "gradient is not that of the lo"),
    ({"L": np.full(11, 0.5)}, r"L of node \d+ is too small"),
    ({"mu": np.full(11, 3.99)}, r"mu of node \d+ is too large"),
    ({"optimum": lambda: torch.zeros(4).double()}, "optimum is not one"),
    ({"dual_gradient": lambda s, nodes: s}, "dual_gradient is not the inverse of gradient"),
    ({"prox": lambda v, step: v - v.mean(dim=0)}, r"prox of node \d+ is different"),
    ({"L": 0.99 * Quadratic(np.linspace(1, 4, 44).reshape(11, 4), np.ones((11, 4))).L}, r"L of node \d+ is too small"),
    ({"gradient": lambda x, nodes, batch=None: Wrong()._good.gradient(x, nodes).float()}, "type torch.float32"),
    ({"loss": lambda x, nodes: Wrong()._good.loss(x, nodes[: len(x)])}, r"all nodes share, .* has shape \(1,\)"),
    ({"records": np.full(11, 4)}, "one record is the exact one on every node: `batch` seems to be ignored"),
    ({"records": np.full(11, 4), "gradient": _halves_weights}, "modified the minibatch it was given"),
    ({"gradient": _seeded}, "torch.Generator was called, but its numbers do not depend on the seed"),
]


def test_the_problem_without_a_mistake_passes():
    """The errors in the next test therefore come from its changes."""
    testing.check(Wrong())


@pytest.mark.parametrize(("changes", "words"), MISTAKES, ids=lambda c: next(iter(c)) if isinstance(c, dict) else "")
def test_a_problem_that_breaks_a_law_or_its_word_is_told_which(changes, words):
    """Rows that depend on rows, global randomness, a wrong gradient, L, mu, optimum, dual, prox are each named."""
    with pytest.raises(AssertionError, match=words):
        testing.check(Wrong(**changes))


def test_the_global_generators_are_given_back():
    """A check leaves the user's generators of Python, NumPy and torch where they were."""
    torch.manual_seed(7)
    before = torch.get_rng_state(), random.getstate(), np.random.get_state()[1].copy()  # noqa: NPY002
    check_laws(Tracking(), length=2)
    assert torch.equal(before[0], torch.get_rng_state())
    assert before[1] == random.getstate()
    assert np.array_equal(before[2], np.random.get_state()[1])  # noqa: NPY002


def test_what_is_neither_algorithm_nor_problem_is_refused():
    """Checking something else says what is needed."""
    with pytest.raises(InputError, match=r"got int\. Give a fedsim Algorithm or Problem"):
        testing.check(3)  # pyright: ignore[reportArgumentType]


@pytest.mark.slow
def test_overrides_apply_to_the_check_of_a_problem() -> None:
    """They change a section. A problem that is already built cannot change, which gives a warning."""
    report = testing.check({"kind": "consensus", "dim": 3}, overrides=["problem.dim=5"])
    assert "dim 5" in str(report)
    with pytest.warns(UserWarning, match="overrides have no effect"):
        testing.check(SinglePrecision(L=0.7), overrides=["problem.dim=5"])


class SinglePrecision(Problem):
    """The loss `0.35 ||x - 0.3||^2` in float32, with a claimed smoothness constant."""

    kind = "single_precision"
    n, dim, dtype = 3, 4, torch.float32

    def __init__(self, L: float) -> None:
        self.records = np.zeros(3, np.int64)
        self.L = np.full(3, L)
        self.mu = np.full(3, 0.5)

    def gradient(self, x, nodes, batch=None):
        assert x.dtype == torch.float32
        return 0.7 * (x - 0.3)

    def loss(self, x, nodes):
        return 0.35 * (x.expand(len(nodes), -1) - 0.3).square().sum(dim=1)


def test_the_tolerances_of_a_check_follow_the_precision_of_the_problem() -> None:
    """Rounding errors of float32 violate no invariant, but a constant that is 1 % too small does."""
    testing.check(SinglePrecision(L=0.7))
    with pytest.raises(AssertionError, match=r"L of node . is too small"):
        testing.check(SinglePrecision(L=0.693))


@pytest.mark.slow
def test_a_wrong_compiled_gradient_is_reported_with_its_node(monkeypatch):
    """The check reverses the nodes, so the number of a node differs from its position."""
    problem = build(PROBLEMS["logistic"], 8, 1, Path())
    compiled = type(problem).compiled
    monkeypatch.setattr(type(problem), "compiled", lambda self, nodes: compiled(self, np.where(nodes == 6, 0, nodes)))
    with pytest.raises(AssertionError, match="the compiled gradient is another one: node 6 "):
        testing.check(problem)


def test_a_negative_length_is_refused():
    """The check names the argument."""
    with pytest.raises(InputError, match="got the length -1"):
        testing.check(Tracking, length=-1)


@dataclass
class Weighted:
    x: Rows


@dataclass(frozen=True)
class OnNetworks(SyncAlgorithm):
    """Averages the models with weights that only a network can give."""

    uses: str

    async def start(self, x0, f, rng):
        return Weighted(x0)

    async def round(self, s, k, f, rng):
        def loss(model, inputs, labels):
            return model.loss(model(inputs), labels).sum()

        if self.uses == "statistic":
            g = f.gradient(s.x) / (1 + f.statistic(loss, s.x)[:, None])
        elif self.uses == "loss":
            g = f.gradient(s.x, loss=loss)
        else:
            g = f.gradient(s.x) * f.mask(self.uses)
        return Weighted(await Mix(s.x - 0.01 * g))


@pytest.mark.slow
@pytest.mark.parametrize("uses", ["statistic", "loss", "*"])
def test_a_method_that_needs_a_network_is_checked_on_one(uses):
    """A problem that the user has chosen is not replaced."""
    assert "on module" in testing.check(OnNetworks(uses), topology={"kind": "ring", "n": 3}, length=1).subject
    with pytest.raises(InputError, match="this needs a network"):
        testing.check(OnNetworks(uses), {"kind": "quadratic", "dim": 2}, length=1)


@pytest.mark.slow
def test_a_failure_on_the_default_network_says_how_to_give_another():
    """The check has no scenario that the user could change."""
    with pytest.raises(InputError, match=r"check\(method, problem="):
        testing.check(OnNetworks("encoder"), length=1)
