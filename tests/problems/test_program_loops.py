"""Each run of a Program solves its present data, also in a closed loop."""

import cvxpy as cp
import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim import InputError, Program
from fedsim.problems.node_program import NodeProgram

pytestmark = pytest.mark.slow
COSTS = np.array([1.0, 2.0, 4.0])
SHARES = 1 / COSTS / (1 / COSTS).sum()  # They give equal marginal costs.


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDSIM_CORES", "1")


def run(problem, n=3, horizon=40, call=fedsim.run, **sections):
    return call(
        problem=problem,
        topology={"kind": "ring", "n": n},
        algorithm={"kind": "relaxed_admm"},
        schedule={"horizon": horizon},
        record={"every": horizon},
        **sections,
    )


def powers(result, n=3):
    return np.array([result.model(node)[-1] for node in range(n)])


def dispatch(demand):
    return Program(lambda i, x: (COSTS[i] * cp.sum_squares(x), [x >= 0], [cp.Zero(x - demand / 3)]), 3, 1)


@pytest.mark.parametrize("is_parameter", [False, True])
@pytest.mark.parametrize("form", ["object", "kind", "sweep"])
def test_a_further_run_solves_the_new_data_and_leaves_the_earlier_result(is_parameter, form):
    """The array is changed in place."""
    demand = cp.Parameter(1, value=[70.0]) if is_parameter else np.array([70.0])
    program = dispatch(demand)
    problem = {"kind": lambda n: program} if form == "kind" else program
    options = {"call": fedsim.sweep, "seeds": 2, "folder": "sweep"} if form == "sweep" else {}
    first = run(problem, **options).runs[0]
    (demand.value if is_parameter else demand)[0] = 140
    second = run(problem, **options).runs[0]
    np.testing.assert_allclose([powers(first), powers(second)], [70 * SHARES, 140 * SHARES], atol=0.01)
    assert second.last("suboptimality") < 1e-3


@pytest.mark.parametrize("index", [int, lambda k: range(k, k + 1), lambda k: pd.Series([0, 1]) == k])
def test_data_that_only_decide_an_index_count(index):
    """All constants stay equal."""
    blocked = [0]
    program = Program(lambda i, x: (cp.sum_squares(x - 1), [x[index(blocked[0])] <= 0]), 3, 2)
    np.testing.assert_allclose(run(program).model(), [0, 1], atol=1e-4)
    blocked[0] = 1
    np.testing.assert_allclose(run(program).model(), [1, 0], atol=1e-4)


def test_equal_data_are_converted_once_and_a_study_reads_them_once(monkeypatch):
    """The function is called when the Program is created, and once for each study."""
    calls, conversions, convert = [], [], NodeProgram.convert
    monkeypatch.setattr(NodeProgram, "convert", lambda self: conversions.append(1) or convert(self))
    program = Program(lambda i, x: calls.append(i) or (cp.sum_squares(x - i), []), 3, 1)
    run(program, horizon=2)
    run(program, horizon=2, seeds=3)
    assert (len(calls), len(conversions)) == (3 * 3, 3)


def test_a_parameter_needs_a_value_only_when_the_run_starts_and_no_declared_sign():
    """By cvxpy's rules, a parameter of unknown sign times a square is not convex."""
    price = cp.Parameter(name="price")
    program = Program(lambda i, x: (price * cp.sum_squares(x) - cp.sum(x), []), 3, 1)
    with pytest.raises(InputError, match="node 0 has the Parameter price without a value"):
        run(program)
    price.value = 2.0
    assert run(program).model() == pytest.approx([0.25], abs=1e-4)


def test_a_function_that_draws_in_each_call_is_refused():
    """Each process would solve another problem."""
    rng = np.random.default_rng(0)
    with pytest.raises(InputError, match="Draw random data outside"):
        run(Program(lambda i, x: (cp.sum_squares(x - rng.normal()), []), 3, 1))


def test_an_extension_refuses_a_limit_that_no_probed_point_reaches():
    """The limit is far from 0."""
    most = np.array([600.0])
    program = Program(lambda i, x: (cp.sum_squares(x - 500), [x <= most]), 3, 1)
    folder = run(program, horizon=2, checkpoint={}).folder
    most[0] = 300
    with pytest.raises(InputError, match="changed since the run started"):
        fedsim.resume(folder, problem=program, overrides={"schedule.horizon": 4})


@pytest.mark.parametrize("price", [1e4, 1e8])
def test_a_price_of_scarcity_is_reached_within_300_rounds(price):
    """The plants fall 1 % short of the demand, so all run at their limits."""
    capacity, marginal = np.array([120.0, 200, 80, 150, 100, 150]), np.array([20.0, 25, 55, 30, 45, 35])
    demand = 1.01 * capacity[::-1]

    def region(i, x):
        own = [x >= 0, x[0] <= capacity[i], x[1] <= demand[i]]
        return marginal[i] * x[0] + price * x[1], own, [cp.Zero(cp.sum(x) - demand[i])]

    result = run(Program(region, 6, 2), n=6, horizon=300)
    assert result.last("loss") == pytest.approx((marginal @ capacity + price * 0.01 * capacity.sum()) / 6, rel=1e-3)


@pytest.mark.long
@pytest.mark.parametrize("megawatt", [1e6, pytest.param(1.0, marks=pytest.mark.long)])
def test_a_day_with_lost_messages_follows_a_pooled_program(megawatt):
    """The fourth generator is often idle, so its last power is a residue. The reference has its own closed loop."""
    squares, prices = np.array([1.6e-3, 1.9e-3, 4.8e-3, 9e-3]), np.array([7.92, 7.85, 7.97, 10])
    most, ramps = np.array([600.0, 400, 200, 150]), np.array([60.0, 80, 100, 150])
    expected = np.array([273.0, 248, 86, 0])
    demand, last = cp.Parameter(), cp.Parameter(4, value=megawatt * expected)

    def generator(i, x):
        own = [x >= 0, x <= megawatt * most[i], cp.abs(x - last[i]) <= megawatt * ramps[i]]
        cost = squares[i] / megawatt**2 * cp.sum_squares(x) + prices[i] / megawatt * cp.sum(x)
        return cost, own, [cp.Zero(x - demand / 4)]

    program, start = Program(generator, 4, 1), None
    for total in 850 - 250 * np.cos(np.arange(24) * np.pi / 12):
        pooled = cp.Variable(4)
        limits = [pooled >= 0, pooled <= most, cp.abs(pooled - expected) <= ramps, cp.sum(pooled) == total]
        cp.Problem(cp.Minimize(squares @ cp.square(pooled) + prices @ pooled), limits).solve(solver=cp.CLARABEL)
        expected = pooled.value

        demand.value = megawatt * total
        result = run(program, n=4, horizon=60, start=start, channel={"drop": 0.2})
        start = np.array([result.model(node) for node in range(4)])
        last.value = start[:, 1]
        np.testing.assert_allclose(last.value / megawatt, expected, atol=0.5)
    assert not [note for note in result.facts["notes"] if "channel.missing" in note]
