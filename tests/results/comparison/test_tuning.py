"""How the cell of a variant is selected, tested with written results."""

import math

import pytest
from support.written_results import run

import fedsim
from fedsim.errors import InputError
from fedsim.results.comparison.tuning import as_facts, choose, score_at
from fedsim.results.result import Result
from fedsim.scenario.load import load_study
from fedsim.scenario.selection import Select


def pick(folder, cells, metric="distance", **select):
    """Return the choice among cells, given as {eta: [values of a seed, values of another one, ...]}."""
    runs = []
    for eta, seeds in cells.items():
        for seed, values in enumerate(seeds):
            place = folder / f"{metric}-{len(list(folder.iterdir()))}"
            place.mkdir()
            run(place, "A", seed, values, metric=metric, topology={"n": 2}, **{"outcome": ""})
            runs.append(({"algorithm.eta": eta}, Result(place)))
    wanted = Select(seeds=[7], **({"metric": metric} if "to" not in select else {}), **select)
    (choice,) = choose(wanted, {"A": runs}, {"A": {"algorithm.eta": tuple(cells)}})
    assert as_facts(wanted, [7], {})["metric"] == metric
    return choice


def test_rounding_errors_are_ties_and_the_cheaper_run_wins(tmp_path):
    """Of cells that end at the rounding floor, or at one loss up to rounding, the one that came there first wins."""
    slow, fast, worse = [1, 1e-9, 1e-20, 8e-31], [1, 1e-26, 8e-29, 8e-29], [1, 1e-2, 1e-3, 1e-4]
    for at in ("end", {"gradients": 3}, {"gradients_per_node": 1.5}, {"round": 3}):
        choice = pick(tmp_path, {1: [slow], 2: [fast], 3: [worse]}, at=at)
        assert (choice.cell, choice.ties) == ({"algorithm.eta": 2}, [{"algorithm.eta": 1}])
        assert choice.decided.endswith(" to get there")
        assert choice.value == 8e-29
    end = 0.3141592653589793
    cells = {1: [[1, 0.5, end]], 2: [[1, end + 1e-16, end + 1e-16]], 3: [[1, end + 1e-9, end + 1e-9]]}
    assert pick(tmp_path, cells, "loss").cell == {"algorithm.eta": 2}


def test_a_cell_that_reaches_the_target_on_one_seed_beats_those_that_never_do(tmp_path):
    """No cell has a median cost. The cell that diverges on most seeds has no value at all."""
    reaches, near, far, diverges = [1, 1e-5], [1, 2e-4], [1, 1e-2], [1, math.nan]
    cells = {1: [near] * 3, 2: [reaches, far, far], 3: [reaches, diverges, diverges]}
    assert pick(tmp_path, cells, to="distance=1e-4", cost="gradients").cell == {"algorithm.eta": 2}


@pytest.mark.parametrize(
    ("metric", "goal", "slow", "fast"),
    [("loss", 2, [9, 5, 3, 1.0], [9, 1.9]), ("test_accuracy", 0.9, [0.1, 0.5, 0.8, 0.99], [0.1, 0.9])],
)
def test_runs_that_stop_at_a_goal_are_tuned_by_their_costs(tmp_path, metric, goal, slow, fast):
    """The cheaper run wins, even if the other one ends further beyond the target."""
    runs = []
    for eta, values in ((1, slow), (2, fast)):
        run(tmp_path / str(eta), "A", 0, values, metric=metric)
        (tmp_path / str(eta) / "scenario.yaml").write_text(f"stop: {{{metric}: {goal}}}")
        runs.append(({"algorithm.eta": eta}, Result(tmp_path / str(eta))))
    (choice,) = choose(Select(seeds=[7], metric=metric), {"A": runs}, {"A": {"algorithm.eta": (1, 2)}})
    assert (choice.cell, choice.decided) == ({"algorithm.eta": 2}, "gradients to get there")


def test_the_precision_keeps_its_digits():
    """Tables read the precision from `study.json`. A rounded one may be below the optimal loss."""
    select = Select(seeds=[7], to="loss=0.325083391", cost="gradients")
    assert as_facts(select, [7], {})["to"] == "loss=0.325083391"


def test_a_cell_that_converges_on_more_seeds_wins_a_tie(tmp_path):
    """At one median, a run that stays far from the optimum counts more than a low cost."""
    fast, slow, far = [1, 1e-30, 1e-30], [1, 1e-3, 1e-30], [1, 1, 1]
    choice = pick(tmp_path, {1: [fast, fast, far], 2: [slow] * 3})
    assert (choice.cell, choice.decided) == ({"algorithm.eta": 2}, "mean over seeds")


def test_the_lowest_cost_to_a_precision_is_picked(tmp_path):
    """Cells that reach the precision come first. Among them, the cost decides, and not the final value."""
    first, later, never = [1, 1e-5, 1e-5, 1e-5], [1, 1e-2, 1e-5, 1e-25], [1, 2e-4, 2e-4, 2e-4]
    goal = {"to": "distance=1e-4", "cost": "gradients_per_node"}
    choice = pick(tmp_path, {1: [later], 2: [first], 3: [never]}, **goal)
    assert (choice.cell, choice.value) == ({"algorithm.eta": 2}, 0.5)
    assert choice.judged == "gradients_per_node to distance = 0.0001"
    assert pick(tmp_path, {1: [never], 2: [later]}, **goal).cell == {"algorithm.eta": 2}
    assert pick(tmp_path, {1: [first, first, never], 2: [later] * 3}, **goal).cell == {"algorithm.eta": 2}
    nearest = pick(tmp_path, {1: [[1, 1, 0.5]], 2: [never]}, **goal)
    assert (nearest.cell, nearest.value, nearest.judged) == ({"algorithm.eta": 2}, 2e-4, "distance")
    tied = pick(tmp_path, {1: [first], 2: [[1, 1e-9, 1e-5, 1e-5]]}, **goal)
    assert (tied.cell, tied.decided) == ({"algorithm.eta": 2}, "distance at this cost")


SMALL = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "extra"},
    "schedule": {"horizon": 5},
    "sweep": {"algorithm.eta": [0.1, 0.2]},
}


@pytest.mark.parametrize(
    ("select", "message"),
    [
        ({}, "select.metric: missing"),
        ({"to": "distance=1"}, "select.cost: missing"),
        ({"to": "distance=1", "cost": "gradient"}, "select.cost: got 'gradient' (did you mean 'gradients'?)"),
        ({"to": "distance", "cost": "bytes"}, "select.to: got 'distance'. Give one metric"),
        ({"to": "bytes=3", "cost": "bytes"}, "select.to: bytes is a cost"),
        ({"to": {"distance": 1, "loss": 1}, "cost": "bytes"}, "Give one metric"),
        ({"to": "distance=1", "cost": "bytes", "metric": "loss"}, "select.metric: does not go with to"),
        ({"to": "distance=1", "cost": "bytes", "at": {"bytes": 3}}, "select.at: does not go with to"),
        ({"metric": "loss", "cost": "bytes"}, "select.cost: is for a precision to reach"),
    ],
)
def test_keys_that_do_not_fit_together_are_errors(select, message):
    """Each combination that means nothing has its own message, which names the key."""
    with pytest.raises(InputError) as error:
        load_study(SMALL | {"select": {"seeds": 1, **select}})
    assert message in str(error.value)


def test_a_metric_that_is_not_recorded_is_an_error_before_the_tuning(tmp_path):
    """If no cell can be selected, the study ends at once."""
    select = {"to": "distance=1", "cost": "bytes", "seeds": 1}
    with pytest.raises(InputError, match=r"select\.to: distance is not recorded\. Add it to record\.metrics"):
        fedsim.sweep(SMALL | {"select": select, "record": {"metrics": ["loss"]}}, folder=tmp_path)


def test_a_budget_per_node_ends_tuning_runs(tmp_path):
    """Tuning runs end at the budget of all nodes together, whatever the size of the graph."""
    select = {"metric": "loss", "seeds": 1, "at": {"communications_per_node": 10}}
    study = load_study(SMALL | {"select": select, "report": {"topology.n": [4, 8]}})
    assert [run.stop for run in study.tuning] == [{"communications": 40}] * 2 + [{"communications": 80}] * 2


def test_test_records_decide_no_tie_of_a_selection_on_other_records(tmp_path):
    """Cells with equal validation accuracy keep their order, whichever has the better test accuracy."""
    runs = []
    for eta, test_accuracy in ((0.1, 0.2), (0.3, 0.9)):
        run(tmp_path / str(eta), "A", 0, [0.5, 1.0], metric="validation_accuracy")
        result = fedsim.load(tmp_path / str(eta))
        result.metrics["test_accuracy"] = test_accuracy
        runs.append(({"eta": eta}, result))
    (choice,) = choose(Select(metric="validation_accuracy"), {"A": runs}, {"A": {"eta": (0.1, 0.3)}})
    assert (choice.cell, choice.decided) == ({"eta": 0.1}, "their order alone")


def test_halving_uses_the_last_value_of_a_rarely_computed_metric(tmp_path):
    """A budget between two values of `record.intervals` does not make all cells equally bad."""
    run(tmp_path, "A", 0, [9, float("nan"), 4, float("nan"), 1])
    (tmp_path / "scenario.yaml").write_text("record: {intervals: {loss: 2}}")
    select = Select(metric="loss")
    assert score_at(select, [Result(tmp_path)], "round", 3) == [4]
    with pytest.raises(InputError, match=r"record\.intervals"):
        score_at(select, [Result(tmp_path)], "round", 1)


def test_a_metric_with_gaps_counts_with_its_last_known_value(tmp_path):
    """The last row within the budget need not have the metric, as with `record.intervals`."""
    cells = {1: [[9, 4, math.nan, 1]], 2: [[9, 3, math.nan, 2]]}
    choice = pick(tmp_path, cells, "loss", at={"gradients": 2})
    assert (choice.cell, choice.value) == ({"algorithm.eta": 2}, 3)
