"""Each node has its own term: a `Program` in cvxpy, or a `Term` that names `nodes`."""

import copy
import json
import pickle
import re
from dataclasses import dataclass
from pathlib import Path

import cvxpy as cp
import networkx as nx
import numpy as np
import pytest
import torch
from support.launching import cli
from support.runs import interrupted_run, prepared_run

import fedsim
import fedsim.testing
from fedsim import InputError, Program
from fedsim.components import registry
from fedsim.errors import Diverged, RunError, Unsupported
from fedsim.problems.composite import Term
from fedsim.scenario.fingerprint import fingerprint

slow = pytest.mark.slow
N, DIM = 4, 3
RING = {"kind": "ring", "n": N}
rng = np.random.default_rng(0)
A, B = rng.normal(size=(N, 5, DIM)), 3 * rng.normal(size=(N, 5))
C, D = rng.normal(size=(N, 2, DIM)), rng.uniform(0.05, 0.3, (N, 2))
a, b = rng.uniform(0.5, 2, N), rng.uniform(0, 3, N)
MOST, DEMAND = np.array([0.9, 2.0, 1.1, 1.6]), rng.uniform(0.7, 1.3, N)


def polytope(node, x):
    return cp.sum_squares(A[node] @ x - B[node]) / 5, [C[node] @ x <= D[node]]


def generator(node, p):
    return a[node] * p**2 + b[node] * p, [p >= 0.2, p <= MOST[node]], [cp.Zero(p - DEMAND[node])]


def polytopes(n=N):
    return Program(polytope, n, DIM, unique=True)


def dispatch(n=N):
    return Program(generator, n, 1, unique=True)


@dataclass(frozen=True)
class HalfSpaces(Term):
    """One half-space for each node, written as an indicator."""

    shift: float = 0.0

    def _excess(self, x, nodes):
        return (torch.from_numpy(C[nodes, 0]) * x).sum(dim=1) - torch.from_numpy(D[nodes, 0]) - self.shift

    def value(self, x, nodes):
        return torch.where(self._excess(x, nodes) > 1e-12, torch.inf, 0.0).to(x)

    def prox(self, v, step, *, nodes):
        normals = torch.from_numpy(C[nodes, 0])
        return v - (self._excess(v, nodes).relu() / normals.square().sum(dim=1))[:, None] * normals


@dataclass(frozen=True)
class Points(Term):
    """Sets without a common point."""

    def value(self, x, nodes):
        return x.new_zeros(len(x))

    def prox(self, v, step, nodes):
        return torch.from_numpy(nodes).to(v)[:, None].expand_as(v).clone()


def with_term(term=None):
    centres = A[:, 0] + 2 * C[:, 0].sum(axis=0)
    return {
        "kind": "quadratic",
        "centres": centres.tolist(),
        "curvatures": a.tolist(),
        "composite": term or HalfSpaces(),
    }


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(problem, algorithm="admm", horizon=4, **sections):
    algorithm = {"kind": algorithm} if isinstance(algorithm, str) else algorithm
    defaults = {"topology": RING, "schedule": {"horizon": horizon}, "record": {"every": horizon}}
    return fedsim.run(problem=problem, algorithm=algorithm, **defaults | sections)


def least(cost, constraints):
    return cp.Problem(cp.Minimize(cost), constraints).solve(solver=cp.SCS, eps_abs=1e-10, eps_rel=1e-10)


def models(result):
    return np.array([result.model(node) for node in range(N)])


def notes(result):
    return "\n".join(result.facts["notes"])


@slow
@pytest.mark.parametrize("kind", ["admm", "extra", "nids", "exact_diffusion"])
def test_a_dispatch_finds_the_outputs_and_the_price_of_the_pooled_program(kind):
    """Only the price is sent, it is minus the marginal cost, and each solve counts once and not as a gradient."""
    p = cp.Variable(N)
    minimum = least((a @ p**2 + b @ p) / N, [p >= 0.2, p <= MOST, cp.sum(p) == DEMAND.sum()])
    is_free = (p.value > 0.21) & (p.value < MOST - 0.01)
    assert 0 < is_free.sum() < N
    result = run(dispatch(), section_of(kind, 1.0) | ({"penalty": 0.2} if kind == "admm" else {}), 120)
    np.testing.assert_allclose(models(result)[:, 1], p.value, atol=1e-5)
    np.testing.assert_allclose(result.model(), [-(2 * a * p.value + b)[is_free][0]], atol=1e-5)
    assert result.last("loss") == pytest.approx(minimum, abs=1e-5)
    assert max(result.last(name) for name in ("distance", "suboptimality", "infeasibility")) < 1e-5
    assert (result.last("gradients"), result.last("dual_gradients")) == (0, 120 * N)
    assert result.last("bytes") == 8 * result.last("messages")
    assert not notes(result)


@slow
def test_vehicles_approach_the_pooled_linear_programme():
    """The limit binds in the cheap hours, where its price is positive."""
    tariff, needed = np.array([0.3, 0.1, 0.2]), np.array([1.0, 2.5, 1.5, 2.0])

    def vehicle(node, u):
        return tariff @ u, [u >= 0, u <= MOST[node], cp.sum(u) >= needed[node]], [u <= 0.7]

    u = cp.Variable((N, 3))
    own = [u >= 0, u <= np.tile(MOST[:, None], 3), cp.sum(u, axis=1) >= needed]
    minimum = least(cp.sum(u @ tariff) / N, [*own, cp.sum(u, axis=0) <= 0.7 * N])
    result = run(Program(vehicle, N, 3), {"kind": "admm", "penalty": 3}, 100)
    assert result.last("loss") == pytest.approx(minimum, abs=1e-6)
    assert result.last("suboptimality") < 1e-6
    np.testing.assert_allclose(result.model(), [0, 0.2, 0.1], atol=1e-5)
    assert not result.has("distance")


@slow
def test_polytopes_approach_the_pooled_program():
    """The constraints of several nodes are active."""
    x = cp.Variable(DIM)
    least(cp.sum_squares(A.reshape(-1, DIM) @ x - B.ravel()), [C.reshape(-1, DIM) @ x <= D.ravel()])
    assert (C @ x.value > D - 1e-7).any(axis=1).sum() > 1
    np.testing.assert_allclose(run(polytopes(), {"kind": "admm", "penalty": 3}, 250).model(), x.value, atol=1e-5)


def semidefinite(node, X):
    return cp.sum_squares(X - A[node, :3]), [X == X.T, X >> 0, X[0, 1] >= 0.1 * node, cp.trace(X) <= 1 + node]


@slow
def test_an_sdp_approaches_the_pooled_program():
    """Its variable is a matrix."""
    X = cp.Variable((3, 3), PSD=True)
    minimum = least(sum(cp.sum_squares(X - A[i, :3]) for i in range(N)) / N, [X[0, 1] >= 0.3, cp.trace(X) <= 1])
    result = run(Program(semidefinite, N, (3, 3)), {"kind": "admm", "penalty": 3}, 200)
    np.testing.assert_allclose(result.model().reshape(3, 3), X.value, atol=1e-4)
    assert result.last("loss") == pytest.approx(minimum, abs=1e-4)


@slow
def test_matrices_and_several_coupled_constraints_keep_their_order_and_signs():
    """For squared distances, the mean of x is the projection of the mean target, and the price is twice the shift."""
    targets = A[:, :2]
    mean = targets.mean(axis=0)

    def local(node, X):
        return cp.sum_squares(X - targets[node]), [], [cp.Zero(X[:, :2] - 1), X[0, 2] >= 2, X[1, 2] <= 50]

    result = run(Program(local, N, (2, 3), unique=True), {"kind": "admm", "penalty": 0.3}, 60)
    shift = np.array([[1, 1, 2], [1, 1, mean[1, 2]]]) - mean
    np.testing.assert_allclose(result.model(), [*-2 * shift[:, :2].ravel(), 2 * shift[0, 2], 0], atol=1e-6)
    np.testing.assert_allclose(result.model(2)[-6:].reshape(2, 3), targets[2] + shift, atol=1e-6)
    assert result.last("distance") < 1e-10


@slow
def test_rates_with_a_logarithmic_utility_start_outside_of_its_domain():
    """The loss is infinite at first, which is no divergence. Proportional fairness divides the link by the weights."""
    flows = Program(lambda node, x: (-a[node] * cp.log(x), [], [x <= 1]), N, 1)
    result = run(flows, "admm", 60, start={"kind": "normal"})
    assert result.metrics["loss"].iloc[0] == np.inf
    np.testing.assert_allclose(models(result)[:, 1], N * a / a.sum(), atol=1e-4)


@slow
def test_admm_on_a_dispatch_is_dual_consensus_admm():
    """The loop has the local solve of Chang, Hong and Wang (2015) in closed form."""
    c, y, multiplier = 0.7, np.zeros(N), np.zeros(N)
    for _ in range(6):
        others = np.roll(y, 1) + np.roll(y, -1)
        multiplier = multiplier + c * (2 * y - others)
        centre = (c * (2 * y + others) - multiplier - DEMAND) / (4 * c)
        p = np.clip(-(b + centre) / (2 * a + 1 / (4 * c)), 0.2, MOST)
        y = centre + p / (4 * c)
    result = run(dispatch(), {"kind": "admm", "penalty": c}, 6)
    np.testing.assert_allclose(models(result), np.c_[y, p], atol=1e-8)
    assert result.last("infeasibility") == pytest.approx(abs((p - DEMAND).mean()), abs=1e-8)
    assert result.last("loss") == pytest.approx(np.mean(a * p**2 + b * p), abs=1e-8)


@slow
@pytest.mark.parametrize("is_program", [False, True])
def test_extra_is_pg_extra(is_program):
    """The loop has the two-step form of Shi et al. (2015). In a Program, the cost belongs to the prox."""
    eta, centres, normals = 0.3, np.array(with_term()["centres"]), C[:, 0]
    W = (np.eye(N) + np.roll(np.eye(N), 1, 0) + np.roll(np.eye(N), -1, 0)) / 3

    def gradient(x):
        return 0 * x if is_program else a[:, None] * (x - centres)

    def prox(v):
        v = (v + eta * a[:, None] * centres) / (1 + eta * a[:, None]) if is_program else v
        return v - (np.maximum((normals * v).sum(1) - D[:, 0], 0) / (normals**2).sum(1))[:, None] * normals

    before = np.zeros((N, DIM))
    half = W @ before - eta * gradient(before)
    x = prox(half)
    for _ in range(6):
        half = W @ x + half - (before + W @ before) / 2 - eta * (gradient(x) - gradient(before))
        before, x = x, prox(half)
    program = Program(lambda i, x: (a[i] / 2 * cp.sum_squares(x - centres[i]), [normals[i] @ x <= D[i, 0]]), N, DIM)
    result = run(
        program if is_program else with_term(), {"kind": "extra", "eta": eta}, 7, mixing={"matrix": W.tolist()}
    )
    np.testing.assert_allclose(models(result), x, atol=1e-8)


def section_of(kind, eta=0.1):
    compress = {"compress": {"kind": "low_precision", "to": "float16"}} if kind in ("cdproxsgt", "choco_sgd") else {}
    return {"kind": kind} if "admm" in kind else {"kind": kind, "eta": eta, **compress}


@pytest.mark.long
@slow
def test_every_proximal_method_is_exact_or_declared_inexact_or_rejected(monkeypatch):
    """Those that need a common term do miss cvxpy's solution when they are forced to run."""
    x = cp.Variable(DIM)
    centres = with_term()["centres"]
    least(sum(a[i] * cp.sum_squares(x - centres[i]) for i in range(N)), [C[:, 0] @ x <= D[:, 0]])
    classes = {kind: registry.find("algorithm", kind, Path()) for kind in registry.kinds("algorithm")}
    rejected = [kind for kind, cls in classes.items() if cls.proximal and cls.needs_common_term]
    for kind in rejected:
        with pytest.raises(InputError, match=f"its own term or constraints, so {kind} would miss the solution"):
            run(with_term(), section_of(kind))
    for kind in rejected:
        monkeypatch.setattr(classes[kind], "needs_common_term", False)
    for kind, cls in classes.items():
        if cls.proximal:
            result = run(with_term(), section_of(kind), 1500)
            error = np.square(models(result) - x.value).sum(axis=1).mean()
            assert (error < 1e-12) == (kind not in rejected and cls.traits.exact), kind
            assert result.last("distance") == pytest.approx(error, abs=1e-7)
            assert np.isfinite(result.last("loss"))


@slow
@pytest.mark.parametrize(
    "topology", [RING, {"kind": "server", "n": N}, nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2)])], ids=str
)
def test_a_refusal_only_recommends_methods_that_run(topology):
    """This holds for common terms, terms for each node, both forms of programs, and privacy."""
    common = {"kind": "quadratic", "composite": {"kind": "box", "low": -1, "high": 1}}
    for problem in common, with_term(), polytopes(), dispatch():
        with pytest.raises(InputError, match=r"Use one of|No built-in method") as refusal:
            run(problem, section_of("sgp"), topology=topology)
        listed = re.search(r"Use one of ([\w, ]+)\.", str(refusal.value))
        assert listed or topology != RING
        for kind in listed[1].split(", ") if listed else ():
            run(problem, section_of(kind), 1, topology=topology)
        with pytest.raises(InputError, match="No built-in method solves this problem with privacy"):
            run(problem, section_of("nids"), topology=topology, privacy={"epsilon": 1, "delta": 1e-5})
    if isinstance(topology, nx.DiGraph):
        with pytest.raises(InputError, match=r"Use an undirected graph\. If"):
            run(polytopes(), "nids", topology=topology)


@slow
@pytest.mark.filterwarnings("ignore::fedsim.FedsimWarning")
@pytest.mark.parametrize("kind", ["function", "ranking"])
@pytest.mark.parametrize("topology", [RING, {"kind": "server", "n": N}, nx.DiGraph([*nx.cycle_graph(N).edges, (3, 0)])])
def test_the_refusal_of_gradients_only_recommends_methods_that_run(kind, topology, tmp_path):
    """Gossip needs edges and a matrix that preserves the mean, and only one method can use ranks."""
    file = tmp_path / "boxes.py"
    file.write_text("def function(x, node):\n    return x @ x\ndef ranking(points, node):\n    return [0, 1]\n")
    problem = {"kind": kind, "function": f"{file}:{kind}", "dim": 2, "lower": -1, "upper": 1}
    with pytest.raises(InputError, match="is a black box") as refusal:
        run(problem, {"kind": "fedavg", "lr": 0.1}, topology=topology)
    listed = re.findall(r"\w*zo\w*", str(refusal.value).partition("; use")[2])
    assert len(listed) == (1 if kind == "ranking" else 6 if topology == RING else 4)
    keys = {"mu": 0.01, "m": 4, "k": 2} if kind == "ranking" else {}
    for method in listed:
        run(problem, {"kind": method, "lr": 0.1, **keys}, 1, topology=topology)


@slow
@pytest.mark.parametrize("kind", ["extra", "nids", "exact_diffusion"])
def test_exact_methods_warn_of_a_directed_ring(kind):
    """They diverge on it even with small steps, and a refusal may have recommended them."""
    ring = nx.cycle_graph(N, nx.DiGraph)
    notes = run(dispatch(), {"kind": kind, "eta": 0.5}, 1, topology=ring).facts["notes"]
    assert [f"not symmetric, so {kind} may diverge at any step" in note for note in notes] == [True]


@slow
def test_check_offers_no_automatic_penalty_for_a_program():
    """It would need L."""
    p = prepared_run(
        {"problem": dispatch(), "topology": RING, "algorithm": {"kind": "admm"}, "schedule": {"horizon": 1}}
    )
    assert "has no auto" in repr(p.algorithm.constants(p.setting))


@pytest.mark.long
@slow
def test_all_baselines_of_a_program_are_different_methods():
    """Those that are left out as equal have the same iterates, and solves count the work of all."""
    select = {"to": "suboptimality=1e-2", "cost": "dual_gradients", "trials": 1}
    study = fedsim.run(problem=dispatch(), topology=RING, baselines="all", select=select, schedule={"horizon": 5})
    kinds = {each.facts["algorithm"] for each in study.runs}
    assert kinds == {"admm", "relaxed_admm", "nids", "decentralized_sgd", "choco_sgd"}
    for kind, same in ("extra", "nids"), ("exact_diffusion", "nids"), ("extragradient", "decentralized_sgd"):
        np.testing.assert_allclose(*(models(run(dispatch(), section_of(k, 0.4))) for k in (kind, same)), atol=1e-8)


@pytest.mark.long
@slow
def test_decisions_use_feasibility_and_never_the_loss():
    """`stop` and `select` accept the other metrics."""
    for problem in dispatch(), with_term():
        with pytest.raises(InputError, match=r"select: got loss, which is lowest .* Use suboptimality"):
            run(problem, "nids", sweep={"algorithm.eta": [0.1, 0.2]}, select={"metric": "loss"})
    with pytest.raises(InputError, match="stop or keep: got loss"):
        run(dispatch(), stop={"loss": 3})
    for metric in "infeasibility", "suboptimality":
        result = run(dispatch(), "admm", 200, stop={metric: 1e-2}, record={"every": 1})
        assert result.last(metric) <= 1e-2 < result.metrics[metric].iloc[-2]
        assert "advice" not in result.facts
        run(dispatch(), sweep={"algorithm.penalty": [0.1, 1]}, select={"metric": metric})


def raw_units(n):
    a, b, most = [0.001562, 0.00194, 0.00482], [7.92, 7.85, 7.97], [600, 400, 200]
    return Program(lambda i, p: (a[i] * p**2 + b[i] * p + 300, [p >= 50, p <= most[i]], [cp.Zero(p - 850 / 3)]), n, 1)


def scenario_file(function, **sections):
    scenario = {"topology": RING, "problem": {"kind": f"{__file__}:{function}"}, "algorithm": {"kind": "admm"}}
    Path("s.yaml").write_text(json.dumps(scenario | {"schedule": {"horizon": 60}} | sections))
    return "s.yaml"


@pytest.mark.long
@slow
def test_a_default_penalty_that_misses_the_units_gets_a_tuning_that_works():
    """The growth of the loss from its infeasible start is no divergence."""
    file = scenario_file(
        "raw_units", topology={"kind": "path", "n": 3}, record={"every": 50}, schedule={"horizon": 200}
    )
    result = fedsim.run(file)
    assert result.last("suboptimality") > 0.1
    assert "the default penalty of 1" in notes(result)
    assert "diverge" not in notes(result)
    assert fedsim.run(file, overrides=result.facts["advice"]).last("suboptimality") < 1e-3


@slow
@pytest.mark.parametrize("problem", [dispatch, polytopes, with_term])
def test_blocks_and_a_resume_keep_the_digest(problem):
    """The channel loses and disturbs messages."""
    sections = {"topology": RING, "algorithm": section_of("nids"), "schedule": {"horizon": 6}, "record": {"every": 1}}
    sections |= {"channel": {"drop": 0.2, "noise": 0.01}, "checkpoint": {"every": 2}}
    digest = fedsim.run(problem=problem(), **sections).digest
    assert fedsim.run(problem=problem(), engine={"block": 1}, **sections).digest == digest
    assert fedsim.run(problem=problem(), **sections | {"channel": None}).digest != digest
    if problem is not with_term:
        file = scenario_file(problem.__name__, **sections)
        whole = fedsim.run(file)
        interrupted_run(file, at=3, folder="cut")
        assert fedsim.resume("cut").digest == whole.digest


def test_a_solve_changes_neither_the_pickle_nor_later_solves():
    """A copy in another process gets the same bits."""
    program, v, nodes = polytopes(), torch.from_numpy(A[:, 0]), np.arange(N)
    before = fingerprint(program)
    program.prox(2 * v, 3.0, nodes)
    program.optimum()
    assert fingerprint(program) == before
    for other in pickle.loads(pickle.dumps(program)), copy.copy(program):
        assert torch.equal(other.prox(v, 0.3, nodes), program.prox(v, 0.3, nodes))


def test_a_program_whose_data_have_changed_is_not_rebuilt_silently():
    """A worker would otherwise solve another problem than the script."""
    limits = [1.0]
    program = Program(lambda node, x: (cp.sum(x), [x >= limits[0]]), 2, 1, unique=True)
    limits[0] = 2.0
    with pytest.raises(InputError, match="returns other numbers"):
        copy.deepcopy(program).optimum()


WRONG = {
    "is not convex by cvxpy's rules": lambda x: (-cp.norm(x), []),
    "has an integer variable": lambda x: (cp.sum(x), [x == cp.Variable(2, integer=True)]),
    "has an integer variable, so": lambda x: (cp.sum(x), [cp.FiniteSet(x, [0, 1])]),
    "has a further Variable": lambda x: (cp.sum(x), [x >= cp.Variable(2)]),
    "must return a cost, a list": lambda x: cp.sum(x),
    "needs a single expression": lambda x: (x, []),
    "has an entry that is no constraint": lambda x: (0, [[x >= 0]]),
    "has a coupled constraint without x": lambda x: (0, [], [True]),
    "has a coupled constraint without x,": lambda x: (0, [], [cp.Zero(np.ones(2))]),
    "has a complex coupled constraint": lambda x: (0, [], [cp.Zero(x[0] + 1j * x[1] - 2j)]),
    "has an indicator in its cost": lambda x: (cp.transforms.indicator([x >= 0]), []),
    "needs coupled constraints of the sizes": lambda x: (0, [], [x <= 1]),
}


@pytest.mark.parametrize("text", WRONG)
def test_a_wrong_program_is_rejected_with_its_node(text):
    """The other nodes are right."""
    with pytest.raises(InputError, match=f"the program of node 2 {text}"):
        Program(lambda node, x: WRONG[text](x) if node == 2 else (0, [x >= 0]), N, 2)


def test_coupled_matrices_need_one_shape():
    """A flat share fits every matrix."""
    with pytest.raises(InputError, match=r"node 2 couples the shape \[3, 2\] with \[2, 3\]"):
        Program(lambda node, X: (0, [], [[np.zeros(6) * X[0, 0], X, X.T][node] <= 1]), 3, (2, 3))


def test_a_function_cannot_ask_for_the_round():
    """A parameter of this name that has a value is the user's own."""
    with pytest.raises(InputError, match="its function has a parameter round"):
        Program(lambda node, x, round: (0, []), 2, 1)
    assert Program(lambda node, x, round=3: (cp.sum(x), [x >= round]), 2, 1, unique=True).optimum() == pytest.approx(3)


def test_a_huge_shape_is_rejected_before_the_function_is_called():
    """The solver would crash."""
    with pytest.raises(InputError, match=r"the shape \(100000, 100000\) need over 80 TB.* Use a smaller shape"):
        Program(lambda node, x: 1 / 0, N, (10**5, 10**5))


def market(n, equation=lambda supply, demand: cp.Zero(supply - demand)):
    def trader(node, x):
        cost = (1 + node) * x**2 if node < 2 else cp.square(x - 6)
        return cost, [x >= 0], [equation(x, 0) if node < 2 else equation(0, x)]

    return Program(trader, n, 1)


def market_with_signs(n):
    return market(n, lambda supply, demand: supply - demand == 0)


@slow
def test_a_coupled_equation_has_one_spelling():
    """`0 == x` and `x == 0` are equal objects, so the consumer would become a producer."""
    result = run(market(3), "relaxed_admm", 60, topology={"kind": "complete", "n": 3})
    np.testing.assert_allclose([result.model(node)[1] for node in range(3)], [2.4, 1.2, 3.6], atol=1e-6)
    with pytest.raises(InputError, match=r"node 0 has a coupled equation .* Write cp\.Zero\(left - right\)"):
        run(market(3, lambda supply, demand: supply == demand), topology={"kind": "complete", "n": 3})


@slow
def test_a_run_that_has_started_with_the_other_spelling_resumes(monkeypatch):
    """It keeps its problem."""
    file = scenario_file("market_with_signs", topology={"kind": "path", "n": 3}, checkpoint={"every": 2})
    with monkeypatch.context() as patch:
        patch.setattr(Program, "_refuse_new_run", lambda self: None)
        interrupted_run(file, at=3, folder="cut")
    assert fedsim.resume("cut").last("loss") == pytest.approx(4.8, abs=1e-2)


def infeasible(n):
    return Program(lambda node, x: (0, [x <= 1], [cp.Zero(x - 2)]), n, 1)


def unbounded(n):
    return Program(lambda node, x: (cp.sum(x), [x <= node]), n, 2)


@slow
@pytest.mark.parametrize("name", ["infeasible", "unbounded"])
def test_check_says_that_the_pooled_program_has_no_solution(name):
    """It does so even if no metric needs the solution."""
    done = cli("check", scenario_file(name, record={"metrics": ["consensus"]}), cwd=Path.cwd())
    assert done.returncode
    assert f"all nodes together are {name}" in " ".join(done.stderr.split())


@slow
def test_parts_that_a_program_does_not_support_are_rejected():
    """None of them is ignored."""
    with pytest.raises(Unsupported, match=r"engine\.device: cvxpy solves a Program on the CPU"):
        dispatch().use("cuda")
    for key, value in {"gradient_noise": 0.1, "L": 2, "composite": {"kind": "l1", "weight": 1}}.items():
        with pytest.raises(InputError, match=rf"problem\.{key}: "):
            run({"kind": polytopes, key: value}, section_of("nids"))
    with pytest.raises(InputError, match="'stationarity' has no meaning"):
        run(polytopes(), record={"metrics": ["stationarity"]})
    with pytest.raises(InputError, match="unless you set unique=True"):
        run(Program(polytope, N, DIM), record={"metrics": ["distance"]})
    with pytest.raises(InputError, match="a term for each node does not support private variables"):
        run({"kind": "allocation", "composite": Points()}, section_of("extragradient"))
    done = cli("certify", scenario_file("polytopes", algorithm={"kind": "nids"}), cwd=Path.cwd())
    assert "certificates assume one common term" in " ".join(done.stderr.split())


@slow
def test_a_diverging_run_on_an_sdp_is_reported_as_such():
    """The solver fails long before the numbers overflow."""

    @dataclass(frozen=True)
    class Growing(fedsim.SyncAlgorithm):
        proximal = True

        async def start(self, x0, f, rng):
            return Growth(x0, x0 + 1)

        async def round(self, s, k, f, rng):
            return Growth(f.prox(s.z, 1.0), -3 * s.z)

    with pytest.raises(Diverged):
        run(Program(semidefinite, N, (3, 3)), Growing(), 70)


@dataclass
class Growth:
    x: fedsim.Rows
    z: fedsim.Rows


def test_the_dual_gradient_minimises_the_lagrangian():
    """It returns the node's excess and x, and says if there is no minimum."""
    p = np.clip((3 - b) / (2 * a), 0.2, MOST)
    got = dispatch().dual_gradient(torch.full((N, 2), -3.0, dtype=torch.float64), np.arange(N))
    np.testing.assert_allclose(got, np.c_[p - DEMAND, p], atol=1e-8)
    with pytest.raises(RunError, match="node 1 is unbounded"):
        Program(lambda node, x: ((2 * node - 1) * cp.sum(x), [x <= node]), 2, 2).dual_gradient(
            torch.zeros(1, 2, dtype=torch.float64), np.array([1])
        )


@pytest.mark.long
@slow
def test_sets_without_a_common_point_have_a_note():
    """The run has no optimum, and stays infeasible."""
    result = run(with_term(Points()), "nids")
    assert "the sets of the nodes may have no common point" in notes(result)
    assert result.last("infeasibility") == pytest.approx(np.sqrt(DIM))


@slow
@pytest.mark.parametrize("problem", [dispatch, polytopes, with_term])
def test_the_checks_of_custom_code_accept_terms_for_each_node(problem):
    """They check the problem, and a method on it."""
    assert "prox" in str(fedsim.testing.check(problem(), topology=RING))
    fedsim.testing.check(section_of("nids"), problem(), RING)
