"""The numbers by which a tuning ranks cells, for metrics of both directions."""

import math

import pytest
from support.written_results import study

from fedsim.errors import RunError
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.tuning import as_facts, cell_value, choose, score_at, score_of
from fedsim.scenario.selection import Select

ACCURACY = {"metric": "validation_accuracy"}
DIVERGED = {"status": "failed", "diverged": True}


def chosen(folder, curves, options, **select):
    """Return the choice among cells that are numbered from 0, with one run each."""
    runs = study(folder, [(f"cell{number}", 0, curve, options) for number, curve in enumerate(curves)]).runs
    cells = [({"algorithm.eta": number}, run) for number, run in enumerate(runs)]
    axes = {"A": {"algorithm.eta": tuple(range(len(runs)))}}
    return choose(Select(**select), {"A": cells}, axes)[0]


def test_a_search_minimises_the_negative_accuracy_and_shows_the_accuracy(tmp_path):
    """For a target, it shows the median cost, and counts the seeds that miss it."""
    curves = [[0.1, 0.6, 0.7], [0.1, 0.3, 0.8], [0.1, 0.2, 0.4]]
    runs = study(tmp_path, [("A", seed, curve, ACCURACY) for seed, curve in enumerate(curves)]).runs
    final = Question("validation_accuracy", True)
    assert score_of(final, runs) == [-0.7]
    assert cell_value(final, runs) == 0.7
    target = Question("validation_accuracy", True, "bytes", target=0.5)
    assert score_of(target, runs) == [1, 20, -0.7]
    assert cell_value(target, runs) == 20


def test_halving_counts_only_a_divergence_before_its_budget(tmp_path):
    """A run that simply ends before the budget keeps its last value."""
    runs = [("diverged", 0, [9, 5, 3, 70], DIVERGED), ("short", 0, [9, 5]), ("empty", 0, [], DIVERGED)]
    diverged, short, empty = study(tmp_path, runs).runs
    select = Select(metric="loss")
    assert score_at(select, [diverged], "round", 2) == [3]
    assert score_at(select, [diverged], "round", 4) == [math.inf]
    assert score_at(select, [short], "round", 4) == [5]
    assert score_at(select, [empty], "round", 4) == [math.inf]


def test_the_highest_accuracy_wins_and_keeps_its_sign(tmp_path):
    """The value of a target is its cost, which is positive, too."""
    curves = [[0.1, 0.6, 0.7], [0.1, 0.3, 0.8]]
    best = chosen(tmp_path / "final", curves, ACCURACY, metric="validation_accuracy")
    assert (best.cell, best.value) == ({"algorithm.eta": 1}, 0.8)
    first = chosen(tmp_path / "target", curves, ACCURACY, to="validation_accuracy=0.5", cost="bytes")
    assert (first.cell, first.value) == ({"algorithm.eta": 0}, 10)


def test_at_equal_costs_the_higher_accuracy_wins(tmp_path):
    """Both cells pass the target in round 1."""
    best = chosen(tmp_path, [[0.1, 0.6, 0.9], [0.1, 0.7, 0.8]], ACCURACY, to="validation_accuracy=0.5", cost="bytes")
    assert (best.cell, best.decided) == ({"algorithm.eta": 1}, "validation_accuracy at this cost")


def test_at_equal_accuracies_the_first_cell_to_get_there_wins(tmp_path):
    """If the lowest accuracy is asked for, getting there has no meaning."""
    curves = [[0.1, 0.3, 0.8], [0.1, 0.8, 0.8]]
    best = chosen(tmp_path / "highest", curves, ACCURACY, metric="validation_accuracy")
    assert best.cell == {"algorithm.eta": 1}
    assert best.decided.endswith("to get there")
    worst = chosen(tmp_path / "lowest", curves, ACCURACY, metric="validation_accuracy", best="lowest")
    assert worst.decided == "their order alone"


@pytest.mark.parametrize(
    ("metric", "ends", "decided"),
    [
        ("validation_accuracy", [0.8, 0.8], "loss"),
        ("test_accuracy", [0.8, 0.8], "test_loss"),
        ("validation_loss", [0.3, 0.3], "loss"),
        ("validation_loss", [0.3, 0.3 + 1e-16], "to get there"),
        ("distance", [1e-31, 1e-31], "to get there"),
    ],
)
def test_other_metrics_decide_exact_ties_and_costs_decide_rounding_errors(tmp_path, metric, ends, decided):
    """Test records only decide if the selection asks for them. The second cell is better in every other respect."""
    start = 0.1 if metric.endswith("accuracy") else 1.0
    others = ["test_loss"] if metric == "test_accuracy" else ["test_loss", "loss"]
    runs = [
        ("slow", 0, [start, start, ends[0]], {"metric": metric, "others": dict.fromkeys(others, 2.0)}),
        ("fast", 0, [start, ends[1], ends[1]], {"metric": metric, "others": dict.fromkeys(others, 1.0)}),
    ]
    cells = [({"algorithm.eta": number}, run) for number, run in enumerate(study(tmp_path, runs).runs)]
    (best,) = choose(Select(metric=metric), {"A": cells}, {"A": {"algorithm.eta": (0, 1)}})
    assert best.cell == {"algorithm.eta": 1}
    assert best.decided == decided or best.decided.endswith(f" {decided}")


@pytest.mark.parametrize(
    ("options", "at", "advice"),
    [({}, {"bytes": 5}, "Increase the budget"), (DIVERGED, {"bytes": 5}, "Extend its grid"), ({}, "end", "Extend its")],
)
def test_a_tuning_without_a_value_names_the_cause(tmp_path, options, at, advice):
    """The first observation after the start is at 10 bytes."""
    with pytest.raises(RunError, match=advice):
        chosen(tmp_path, [[math.nan, math.nan]], options, metric="loss", at=at)


def test_a_missing_cost_is_no_error_for_a_diverged_run(tmp_path):
    """It may have ended before its first observation."""
    (run,) = study(tmp_path, [("A", 0, [], DIVERGED)]).runs
    assert score_of(Question("loss", False, "bytes", target=1.0), [run]) == [1, math.inf, math.inf]


def test_the_stored_selection_has_the_keys_that_apply():
    """A grid has no sampler, and a metric has no target."""
    grid = as_facts(Select(metric="loss"), [7], {})
    assert not {"to", "cost", "sampler", "trials"} & set(grid)
    assert grid["at"] == "end"
    search = as_facts(Select(to="loss=0.5", cost="bytes", trials=9), [7], {})
    assert (search["cost"], search["sampler"], search["seeds"]) == ("bytes", "tpe", [7])


def test_a_missing_last_value_is_a_failure_in_halving_without_intervals(tmp_path):
    """Only `record.intervals` can skip a metric, so the earlier value must not replace it."""
    runs = study(tmp_path, [("A", 0, [9, 5, math.nan])]).runs
    assert score_at(Select(metric="loss"), runs, "round", 2) == [math.inf]


def test_speed_decides_no_tie_for_the_highest_loss(tmp_path):
    """The second cell has this loss first, which is no merit."""
    worst = chosen(tmp_path, [[1, 3, 8], [1, 8, 8]], {}, metric="loss", best="highest")
    assert (worst.cell, worst.decided) == ({"algorithm.eta": 0}, "their order alone")


def test_negative_losses_are_no_rounding_errors(tmp_path):
    """A loss need not tend to zero, so values below zero do not tie."""
    best = chosen(tmp_path, [[9, -1, -1], [9, 4, -5]], {}, metric="loss")
    assert (best.cell, best.value, best.ties) == ({"algorithm.eta": 1}, -5, [])
