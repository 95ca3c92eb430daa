"""An answer only claims what the tuning, the observations and the lengths of the runs have shown."""

import json

import numpy as np
import pytest
from scipy.stats import ttest_rel
from support.written_results import study

import fedsim
from fedsim.cli.printing import print_result
from fedsim.results.comparison.tables import latex

VALUE = {"metric": "loss", "best": "lowest", "at": "end"}
COST = VALUE | {"to": "loss=1", "cost": "bytes"}
ONE = {"by_search": True}
SEVERAL = ONE | {"several_numbers": True}
UNSETTLED = SEVERAL | {"unsettled": True}
GRID = {"within": "grids", "several_numbers": True}
PER_SEED = {"per_seed": True}
EQUAL, NOISY = np.ones(3), np.array([1.0, 0.99, 1.01])


def of_values(folder, tuned, **values):
    runs = [(name, seed, [99, value]) for name, own in values.items() for seed, value in enumerate(own)]
    return study(folder, runs, question=VALUE, tuned=dict(zip(values, tuned, strict=True)))


def outcome(result):
    (view,) = fedsim.answer(result).views
    return {("A", None): "wins", (None, "A"): "ahead", (None, None): "open"}[view.winner, view.ahead]


@pytest.mark.parametrize(
    ("first", "second", "cost", "expected"),
    [
        ({}, {}, 112, "wins"),
        (ONE, ONE, 112, "wins"),
        (SEVERAL, ONE, 108, "open"),
        (SEVERAL, ONE, 124, "ahead"),
        ({}, SEVERAL, 124, "ahead"),
        (SEVERAL, SEVERAL, 126, "wins"),
        (GRID, GRID, 112, "wins"),
        (GRID, ONE, 112, "ahead"),
        (ONE, UNSETTLED, 199, "ahead"),
        (ONE, UNSETTLED, 201, "wins"),
        (UNSETTLED, ONE, 130, "wins"),
        (SEVERAL | PER_SEED, UNSETTLED | PER_SEED, 112, "wins"),
        (SEVERAL | PER_SEED, SEVERAL, 112, "ahead"),
    ],
)
def test_the_margin_of_a_cost_depends_on_both_tunings(tmp_path, first, second, cost, expected):
    """The leader needs 100 bytes. A rival that has spent its cost without reaching the target counts alike."""
    for last in (1, 2):
        runs = [("A", seed, [9, 1], {"bytes_each": 100}) for seed in (0, 1)]
        runs += [("B", seed, [9, last], {"bytes_each": cost, "stopped_by": "horizon"}) for seed in (0, 1)]
        assert outcome(study(tmp_path / str(last), runs, question=COST, tuned={"A": first, "B": second})) == expected


@pytest.mark.parametrize(
    ("first", "second", "values", "expected"),
    [
        ({}, {}, NOISY, "wins"),
        (ONE, ONE, EQUAL, "ahead"),
        ({}, ONE, NOISY, "ahead"),
        (GRID, GRID, EQUAL, "wins"),
        (GRID, GRID, NOISY, "ahead"),
        (GRID, ONE, EQUAL, "ahead"),
        (GRID | PER_SEED, GRID | PER_SEED, NOISY, "wins"),
        (ONE | PER_SEED, {}, NOISY, "wins"),
        (ONE | PER_SEED, ONE, NOISY, "ahead"),
    ],
)
def test_one_tuning_of_a_value_only_wins_on_a_grid_without_noise(tmp_path, first, second, values, expected):
    """Even a factor of 14 may be luck. A win on grids says that it holds for them."""
    result = of_values(tmp_path, [first, second], A=values, B=14 * values)
    assert outcome(result) == expected
    assert ("holds for these grids" in str(fedsim.answer(result))) == (expected == "wins" and "within" in first)


@pytest.mark.slow
def test_all_outputs_say_who_is_ahead(tmp_path, capsys):
    """The sentence has the size of the lead, and the table of a paper its condition."""
    result = of_values(tmp_path, [ONE, ONE], A=NOISY, B=14 * NOISY)
    words = "A is ahead (1), followed by B (14). They differ by a factor of 14."
    words += " One tuning may be lucky, so this only holds with these tuned values."
    print_result(result, as_json=True, with_figures=False)
    (panel,) = json.loads(capsys.readouterr().out)["answer"]["panels"]
    assert panel == {"title": "", "winner": None, "ahead": "A", "sentence": f"By the final loss, {words}"}
    assert fedsim.compare(result).attrs["outcomes"] == ["ahead", "behind"]
    assert "values of one tuning" in latex(fedsim.compare(result))


def test_tunings_for_each_seed_give_the_interval_of_the_ratio(tmp_path):
    """It is SciPy's interval for the logarithms. A third method with one tuning still prevents a winner."""
    first, second = np.array([1.0, 3.0, 0.2, 8.0, 2.0]), np.array([2.5, 5.0, 0.5, 11.0, 4.4])
    low, high = np.exp(ttest_rel(np.log(second), np.log(first)).confidence_interval())
    ratio = np.prod(second / first) ** 0.2
    result = of_values(tmp_path, [ONE | PER_SEED, ONE | PER_SEED, ONE], A=first, B=second, C=9 * first)
    assert fedsim.answer(result).sentences == [
        f"By the final loss, A (2) beats B (4.4). With a tuning for each seed, the ratio of B to A is {ratio:.3g} (95 %"
        f" interval: {low:.3g} to {high:.3g}). With these tuned values, A is ahead of C (18)."
    ]
    assert outcome(result) == "ahead"


def test_equal_results_of_all_tunings_are_a_tie_without_an_interval(tmp_path):
    """Quotes enclose a name with a comma, but not its value."""
    values = np.array([1.0, 3.0, 0.2, 8.0, 2.0])
    result = of_values(tmp_path, [ONE | PER_SEED] * 2, **{"A, long": values, "B": values})
    (sentence, *_) = fedsim.answer(result).sentences
    assert "'A, long' (2) and B (2). With a tuning for each seed, B ties with A, long on every seed" in sentence


@pytest.mark.parametrize(("is_open", "expected"), [(True, "ahead"), (False, "wins")])
def test_folders_of_earlier_versions_get_the_same_rules(tmp_path, is_open, expected):
    """They only say whether the open search or a grid has tuned the variants."""
    choices = [{"variant": name, "cell": {"algorithm.eta": 0.1}, "edges": []} for name in "AB"]
    runs = [(name, seed, [99, value]) for name, value in (("A", 1), ("B", 2)) for seed in range(2)]
    assert outcome(study(tmp_path, runs, select=VALUE | {"choices": choices}, sweep={"open": is_open})) == expected


@pytest.mark.parametrize(
    ("rounds_each", "rival", "words"),
    [
        (1, [9, 1], "no clear difference"),
        (200, [9, 1], "no fair comparison of A (10) and B (10)"),
        (200, [9, 8, 7, 1], "Lower record.every for the true saving"),
    ],
)
def test_a_cost_is_only_known_between_two_observations(tmp_path, rounds_each, rival, words):
    """Rare observations prove neither a tie nor the size of a saving."""
    curves = {"A": [9, 1], "B": rival}
    runs = [(name, seed, curve, {"rounds_each": rounds_each}) for name, curve in curves.items() for seed in (0, 1)]
    assert words in str(fedsim.answer(study(tmp_path, runs, question=COST)))


@pytest.mark.parametrize("curve", [[9], [9, 1]])
def test_a_method_without_a_round_in_the_budget_is_not_beaten(tmp_path, curve):
    """A limit may have stopped it before its first round, or it may have run beyond the budget."""
    costly = {"bytes_each": 50, "stopped_by": "bytes: the next step would exceed 20" if len(curve) == 1 else "horizon"}
    runs = [run for seed in (0, 1) for run in (("A", seed, [9, 5, 4]), ("B", seed, curve, costly))]
    result = study(tmp_path, runs, question=VALUE | {"at": {"bytes": 20}})
    assert outcome(result) == "open"
    assert fedsim.answer(result).sentences[0].endswith(". B completed no round within the budget.")


@pytest.mark.slow
@pytest.mark.parametrize(("at", "is_fair"), [("end", False), ({"time": 10}, False), ({"cluster_seconds": 1}, True)])
def test_values_after_unequal_simulated_times_are_no_fair_comparison(tmp_path, at, is_fair):
    """A longer unit of time gives one of two equal methods four times the seconds."""
    result = fedsim.run(
        topology={"kind": "ring", "n": 4},
        problem={"kind": "quadratic", "condition": 4},
        cluster={"compute": {"gradient_seconds": 0.1}, "links": {"upload": 100}},
        algorithm={"kind": "gossip_sgd", "step": 0.01},
        variants={"A": {"schedule.unit": 0.4}, "B": {"schedule.unit": 0.1}},
        select={"metric": "distance", "at": at},
        schedule={"horizon": 12},
        record={"every": 0.25},
        seeds=2,
        folder=tmp_path,
    )
    text = str(fedsim.answer(result))
    assert ("no fair comparison" in text) == ("gives B other simulated seconds" in text) == (not is_fair)


def test_the_sentences_along_a_key_tell_winners_from_leaders(tmp_path):
    """A lead with one tuning is no change of the winner."""
    runs = [
        (f"{name}{n}", seed, [99, value], {"reported_as": {"method": name, "value": f"n = {n}", "numbers": {"n": n}}})
        for name, n, value in (("A", 4, 1), ("B", 4, 2), ("A", 8, 2), ("B", 8, 1))
        for seed in (0, 1)
    ]
    assert fedsim.answer(study(tmp_path, runs, question=VALUE, reported="n", tuned={"B8": ONE})).changes == [
        "Along n, A wins at 4, and the other values have no clear winner.",
        "Along n, with these tuned values, B is ahead at 8.",
    ]
