"""A Program has the same solution, verdict and suboptimality in any units."""

import cvxpy as cp
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.optimize import nnls

import fedsim
from fedsim import InputError, Program

pytestmark = pytest.mark.slow
N, DIM = 3, 4
COSTS = {
    "linear": lambda u, t, M: t @ u,
    "quadratic": lambda u, t, M: cp.sum_squares(M @ u - t),
    "norm": lambda u, t, M: cp.norm(M @ u - t),
    "huber": lambda u, t, M: cp.sum(cp.huber(M @ u - t, 0.5)),
    "log": lambda u, t, M: -np.abs(t) @ cp.log(u),
    "entropy": lambda u, t, M: t @ u - cp.sum(cp.entr(u)),
    "root": lambda u, t, M: -np.abs(t) @ cp.sqrt(u),
    "cubic": lambda u, t, M: cp.sum(cp.power(u, 3)) + t @ u,
    "eigenvalue": lambda u, t, M: cp.lambda_max(M + M.T - cp.diag(u)),
    "shedding": lambda u, t, M: cp.sum_squares(u[1:]) + 1e6 * u[0],
    # The demand exceeds the limit of the sum, so the high price is paid.
    "scarcity": lambda u, t, M: t @ u + 1e4 * cp.pos(3.1 - cp.sum(u)),
}
UNIT = st.floats(-9, 9).map(lambda exponent: 10**exponent)
UNITS = st.lists(UNIT, min_size=DIM, max_size=DIM).map(np.array)
RESIDUE = st.sampled_from([0, 1e-15, 1e-12, 1e-9])
LIMIT = st.floats(3, 19).map(lambda exponent: 10**exponent)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(problem, horizon, algorithm=None, **record):
    return fedsim.run(
        problem=problem,
        topology={"kind": "path", "n": problem.n},
        algorithm=algorithm or {"kind": "relaxed_admm"},
        schedule={"horizon": horizon},
        record={"every": horizon} | record,
    )


@pytest.mark.parametrize("name", COSTS)
@settings(max_examples=6, derandomize=True, deadline=None)
@given(
    seed=st.integers(0, 999),
    sizes=UNITS,
    rows=UNITS,
    money=UNIT,
    limit=LIMIT,
    residue=RESIDUE,
    is_coupled=st.booleans(),
)
def test_a_random_program_has_its_minimum_in_any_units(name, seed, sizes, rows, money, limit, residue, is_coupled):
    """The reference is cvxpy in units near 1, without the limit that is never reached, and without the residue."""
    rng = np.random.default_rng(seed)
    T, M, G = rng.normal(size=(N, DIM)), rng.normal(size=(N, DIM, DIM)), rng.normal(size=(N, 2, DIM))

    def local(i, x):
        u = cp.multiply(1 / sizes, x)
        own = [
            x >= -residue * sizes * (np.arange(DIM) == i),
            rows[0] * cp.sum(u) <= rows[0] * 3,
            x <= np.minimum(limit * sizes, 1e19),
        ]
        g = G[i] @ (u - 0.5)
        coupled = [cp.Zero(rows[1] * g[0]), rows[2] * g[1] <= 0.1 * rows[2], u[0] <= limit]
        cost = money * COSTS[name](u, T[i], M[i])
        return (cost, own, coupled) if is_coupled else (cost, own + coupled[1:])

    us = [cp.Variable(DIM) for _ in range(N)] if is_coupled else [cp.Variable(DIM)] * N
    gs = [G[i] @ (u - 0.5) for i, u in enumerate(us)]
    links = [sum(gs)[0] == 0, sum(gs)[1] <= 0.1 * N] if is_coupled else [g[1] <= 0.1 for g in gs]
    cost = sum(COSTS[name](u, T[i], M[i]) for i, u in enumerate(us)) / N
    own = [each for u in us for each in (u >= 0, cp.sum(u) <= 3)]
    expected = cp.Problem(cp.Minimize(cost), links + own).solve(solver=cp.CLARABEL)
    assert Program(local, N, DIM)._minimum() / money == pytest.approx(expected, rel=1e-5, abs=1e-5)


VERDICTS = {
    "together are infeasible": lambda i, u: (cp.sum_squares(u), [u >= 0, u <= 1], [cp.Zero(cp.sum(u) - 5)]),
    "together are infeasible.": lambda i, u: (cp.sum(u), [cp.norm(u - 3 * i) <= 1]),
    "node 1 is infeasible by itself": lambda i, u: (u[0], [u[1] >= 1, u[1] <= (0 if i == 1 else 2)]),
    "together are unbounded": lambda i, u: (cp.sum(u), [u <= i]),
    "together are unbounded.": lambda i, u: (u[0] + cp.sum_squares(u[1:]), [u[1] <= 1e9]),
}


@pytest.mark.parametrize("verdict", VERDICTS)
@settings(max_examples=4, derandomize=True, deadline=None)
@given(sizes=UNITS, money=UNIT)
def test_a_program_without_a_solution_gets_its_verdict_in_any_units(verdict, sizes, money):
    """The third one is infeasible, although its cost has a direction in which it falls for ever."""

    def local(i, x):
        cost, *constraints = VERDICTS[verdict](i, cp.multiply(1 / sizes, x))
        return money * cost, *constraints

    with pytest.raises(InputError, match=verdict):
        Program(local, N, DIM).use("cpu")


def test_a_far_limit_that_is_reached_bounds_the_program():
    """In the units of the other data, the solver takes it for unbounded."""
    assert Program(lambda i, x: (-x[0], [x >= 0, x <= 1e15]), N, 2)._minimum() == pytest.approx(-1e15)


@pytest.mark.parametrize("status", ["PrimalInfeasible", "DualInfeasible", "Solved"])
def test_a_claim_of_the_solver_is_not_believed(status, monkeypatch):
    """Its vectors are neither a solution nor a certificate."""

    def solve(self, *terms, **options):
        m, n = self.A.shape
        return type("Answer", (), {"status": status, "x": np.ones(n), "s": np.ones(m), "z": np.ones(m)})

    monkeypatch.setattr("fedsim.problems.conic.Scaled.solve", solve)
    assert Program(lambda i, x: (cp.sum_squares(x - i) - cp.sum(x), [x >= 0]), N, 2)._minimum() is None


def test_without_a_verified_solution_no_metric_uses_one():
    """The logarithm grows for ever, but along no ray."""
    program = Program(lambda i, x: (-cp.log(x), []), N, 1, unique=True)
    result = run(program, 2)
    assert [result.has(name) for name in ("suboptimality", "distance", "loss")] == [False, False, True]
    assert "could not verify" in result.facts["notes"][0]
    with pytest.raises(InputError, match="could not verify a solution"):
        run(program, 2, metrics=["suboptimality"])


@pytest.mark.parametrize("unit", [1e-9, 1e9])
@pytest.mark.parametrize(("atom", "power"), [(cp.log, 1), (cp.sqrt, 2)])
def test_utilities_of_raw_rates_reach_their_closed_form(unit, atom, power):
    """The atom gets the variable in its raw unit."""
    weight = np.array([1.0, 2.0, 3.0])
    result = run(Program(lambda i, x: (-weight[i] * atom(x), [x <= 1e19], [x <= unit]), N, 1), 100)
    rates = [result.model(i)[1] / unit for i in range(N)]
    np.testing.assert_allclose(rates, N * weight**power / (weight**power).sum(), atol=1e-4)


@pytest.mark.parametrize("unit", [1, 1e6])
def test_least_squares_with_large_labels_are_neither_infeasible_nor_divergent(unit):
    """The data are in the constraints of the converted program, and not in its cost."""
    rng = np.random.default_rng(1)
    A = rng.uniform(0, [1, 250, 6], (N, 20, 3))
    labels = A @ [0.5, 0.03, 0.1] + 0.3 * rng.normal(size=(N, 20))
    result = run(Program(lambda i, x: (cp.sum_squares(A[i] @ x - unit * labels[i]), [x >= 0]), N, 3), 100)
    np.testing.assert_allclose(result.model() / unit, nnls(A.reshape(-1, 3), labels.ravel())[0], rtol=1e-3)


def test_suboptimality_adds_the_violations_at_their_prices():
    """At the solution (1, 2, 3), the balance has the price 2, and the limit of node 0 the price 4."""
    targets = np.array([4.0, 3.0, 4.0])

    def local(i, x):
        return cp.square(x - targets[i]), [1000 * x <= 1000 * [1, 9, 9][i]], [cp.Zero((x - 2) / 1000)]

    x = np.array([1.5, 2.0, 3.4])
    np.save("start.npy", np.c_[np.zeros(N), x])
    sections = {"topology": {"kind": "path", "n": N}, "algorithm": {"kind": "admm"}, "schedule": {"horizon": 1}}
    result = fedsim.run(problem=Program(local, N, 1), start={"kind": "given", "value": "start.npy"}, **sections)
    gap = np.square(x - targets).mean() - 11 / N
    assert result.metrics["suboptimality"].iloc[0] == pytest.approx(abs(gap) + (2 * 0.9 + 4 * 0.5) / N)


def test_a_constraint_without_a_price_is_not_free_to_break():
    """The cost does not depend on the second entry, which starts outside of its bounds."""
    values = []
    for k in 1, 1e6:
        program = Program(lambda i, x, k=k: (cp.square(x[0]), [k * x[1] >= k, x <= 2]), N, 2)
        values.append(run(program, 1).metrics["suboptimality"].iloc[0])
    assert values[0] > 0.01
    assert values[1] == pytest.approx(values[0], rel=0.2)


@pytest.mark.parametrize(
    ("cost", "shape", "point", "expected"),
    [
        (lambda x: cp.sum(cp.kl_div(x, np.array([1.0, 0.0]))), 2, [1, 1e-13], 0),
        (lambda x: -cp.entr(1 - x), 1, [1 + 1e-12], 0),
        (lambda x: -cp.entr(1e6 - x) / 1e6, 1, [1e6 + 1e-6], 0),
        (lambda X: cp.matrix_frac(np.ones(2), X) + cp.trace(X), (2, 2), [0, 0, 0, 0], np.inf),
        (lambda x: 1e-9 * cp.inv_pos(x) + 1e9 * x, 1, [-5e-9], np.inf),
    ],
)
def test_a_cost_has_its_value_at_the_edge_of_its_domain_and_none_beyond(cost, shape, point, expected):
    """The error that a solver may make is relative to the size of x."""
    program = Program(lambda i, x: (cost(x), []), 2, shape)
    value = program._node_terms(torch.tensor([point], dtype=torch.float64), np.array([0]))
    assert float(value) == pytest.approx(expected, abs=1e-6)


def test_old_versions_of_cvxpy_fail_on_this_program():
    """They drop one of the quadratic terms, or raise an error for Huber's loss or the infinite limit."""
    t = np.arange(3.0)

    def local(i, x):
        cost = cp.quad_over_lin(x[:2] - 1, x[2]) + cp.sum_squares(x - t) + cp.sum(cp.huber(x - t, 9))
        return cost, [x <= np.inf]

    z = np.linspace(2, 3, 100_001)  # For a given x[2], the other entries have a closed form.
    assert Program(local, 2, 3)._minimum() == pytest.approx((1 / (z + 0.5) + 2 * (z - 2) ** 2).min())
