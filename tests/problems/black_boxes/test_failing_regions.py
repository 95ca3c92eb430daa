"""Methods follow the edge of a region in which the function fails, and spend no budget that cannot suffice."""

import numpy as np
import pytest

import fedsim

CENTRE = np.array([0.3, 0.8, 0.6])
# Each region has the distance of the centre to its outside. The start has the value 0.14.
REGIONS = {
    "flat": (lambda x: x[0] < 0.4, 0.1),
    "oblique": (lambda x: x[1] - x[0] > 0.3, 0.2 / 2**0.5),
    "hole": (lambda x: np.linalg.norm(x - CENTRE) < 0.2, 0.2),
    "sporadic": (lambda x: int(1e9 * x.sum()) % 5 == 1, 0.0),
}
METHODS = {
    "fzoos": ({"kind": "fzoos"}, 400),
    "fedzo": ({"kind": "fedzo", "estimator": {"kind": "gaussian", "directions": 3}}, 1200),
    "decomfl": ({"kind": "decomfl", "eta": 0.05, "mu": 0.01, "directions": 3}, 1200),
}


def run_on(function, algorithm, queries, n=2, **sections):
    problem = {"kind": "function", "function": function, "dim": 3}
    sections |= {"algorithm": algorithm, "stop": {"queries": queries}}
    return fedsim.run(topology={"kind": "server", "n": n}, problem=problem, **sections)


def failing_in(region):
    is_inside, _ = REGIONS[region]
    return lambda x, node: np.nan if is_inside(np.asarray(x)) else float(np.sum((x - CENTRE) ** 2))


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::fedsim.FedsimWarning")
@pytest.mark.parametrize("region", REGIONS)
@pytest.mark.parametrize("method", METHODS)
def test_a_method_reaches_the_best_point_outside_of_a_failing_region(method, region):
    cost = failing_in(region)
    value = cost(np.array(run_on(cost, *METHODS[method]).model()), 0)
    assert value - REGIONS[region][1] ** 2 < 0.005


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::fedsim.FedsimWarning")
@pytest.mark.parametrize("method", METHODS)
def test_the_steps_after_failures_do_not_depend_on_the_blocks(method):
    cost = failing_in("flat")
    first, second = (run_on(cost, *METHODS[method], engine={"block": block}) for block in (1, 2))
    assert first.facts["totals"]["failures"] > 0
    assert first.digest == second.digest


def test_a_budget_below_the_start_is_refused_before_the_first_call():
    calls = []
    with pytest.raises(fedsim.InputError, match=r"stop\.queries: got 150, .* at least 224"):
        run_on(lambda x, node: calls.append(node) or 0.0, {"kind": "fzoos", "participants": 2}, 150, n=30)
    assert not calls
