"""The open search on functions whose best values are known."""

import math

import pytest

import fedsim
from fedsim import Around, InputError
from fedsim.scenario.grid import Range
from fedsim.study.searches.line_search import is_enclosed
from fedsim.study.searches.surrogate_search import LINE_TRIALS, next_cell


def searched(axes, score, trials=64):
    """Return the cells of a search, the best one first."""
    history = []
    while len(history) < trials and (cell := next_cell(axes, history)) is not None:
        history.append((cell, [score(**cell)]))
    assert len({repr(cell) for cell, _ in history}) == len(history)
    return [cell for cell, _ in sorted(history, key=lambda pair: pair[1])]


@pytest.mark.parametrize("border", [3e-9, 0.07, 4e5])
def test_the_step_just_below_divergence_is_found_at_any_scale(border):
    """The search converges within 5 % of the border, although its start is wrong by many powers of ten."""
    cells = searched({"eta": Around(0.1)}, lambda eta: 1 / eta if eta < border else math.inf)
    assert 0.95 * border < cells[0]["eta"] < border
    assert len(cells) <= 24


@pytest.mark.parametrize("best", [1e-3, 30.0])
def test_a_good_step_is_found_between_a_plateau_and_divergence(best):
    """Too small steps all have the score of chance, as accuracies do, and large ones diverge."""

    def error(eta):
        distance = math.log2(eta / best)
        return math.inf if distance > 1.5 else min(abs(distance), 2.5)

    assert searched({"eta": Around(0.1)}, error)[0]["eta"] == pytest.approx(best, rel=0.1)


@pytest.mark.slow
def test_numbers_counts_and_choices_are_tuned_together():
    """The best step depends on the count, and the best choice is the last one."""

    def cost(eta, steps, momentum, order):
        coupled = math.log2(eta * steps / 0.8) ** 2 + math.log2(steps / 4) ** 2 + math.log2((1 - momentum) / 0.25) ** 2
        return 20 + coupled + 5 * (order != "c")

    axes = {"eta": Around(0.1), "steps": Around(1, 1, 16), "momentum": Around(0.0, high=0.99, momentum=True)}
    cells = searched(axes | {"order": ("a", "b", "c")}, cost, trials=100)
    assert cost(**cells[0]) < 21
    assert all(type(cell["steps"]) is int and 1 <= cell["steps"] <= 16 and 0 <= cell["momentum"] < 1 for cell in cells)


@pytest.mark.slow
@pytest.mark.parametrize("best", [0.0, 12.0])
def test_a_method_is_no_worse_than_the_one_that_it_contains(best):
    """A penalty is neutral during the line search. Later trials keep it so, or move it far above its start."""
    axes = {"eta": Around(0.1), "gamma": Around(1.0, neutral=0.0)}

    def error(eta, gamma):
        return 1 + math.log(eta / 0.7) ** 2 + abs(math.sqrt(gamma) - math.sqrt(best))

    assert {cell["gamma"] for cell in searched(axes, error, LINE_TRIALS)} == {0}
    assert error(**searched(axes, error)[0]) < 1.03


@pytest.mark.slow
def test_a_narrow_valley_is_followed_next_to_diverged_and_maximised_values():
    """The best step falls as the other number grows, which is best at 60 times its start. Scores may be negative."""

    def score(eta, ratio):
        across = math.log2(eta * ratio / 0.3)
        return math.inf if across > 1 else across**2 + 0.05 * math.log2(ratio / 60) ** 2 - 1

    assert score(**searched({"eta": Around(0.1), "ratio": Around(1.0)}, score)[0]) < -0.97


@pytest.mark.slow
def test_several_ranges_and_counts_keep_their_limits():
    """A search ends if no cell is left, or if all have failed."""
    axes = {"shift": Range("uniform", -1.0, 1.0), "size": Range("integers", -3, 4), "fixed": ("a",)}
    best = searched(axes, lambda shift, size, fixed: abs(shift + 0.4) - size)[0]
    assert best == {"shift": pytest.approx(-0.4, abs=0.03), "size": 4, "fixed": "a"}
    counts = {"a": Around(1, high=2), "b": Around(2, high=3)}
    assert len(searched(counts, lambda a, b: a + b)) == 6
    assert len(searched({"a": Around(0.1), "b": Around(0.1)}, lambda a, b: math.inf)) < 30


def test_ranges_keep_their_limits_and_long_lists_are_tried_completely():
    """Axes of other searches can be mixed with open ones."""
    axes = {"shift": Range("uniform", -1.0, 1.0), "size": tuple(range(12))}
    cells = searched(axes, lambda shift, size: shift - size)
    assert cells[0] == {"shift": -1.0, "size": 11}
    assert {cell["size"] for cell in cells} == set(range(12))


@pytest.mark.parametrize(
    "keys", [{"start": 0.0}, {"start": 1.0, "momentum": True}, {"start": 2, "high": 1}, {"start": "a"}]
)
def test_an_impossible_start_is_an_error(keys):
    """No search begins outside of its limits."""
    with pytest.raises(InputError, match="start"):
        Around(**keys)


@pytest.mark.parametrize("best", [3, 13, 19, 23])
def test_a_whole_number_is_searched_on_both_sides(best):
    """Places that round to the same number do not hide the gap below it."""
    assert searched({"steps": Around(4, high=50)}, lambda steps: abs(steps - best - 0.2))[0] == {"steps": best}


@pytest.mark.parametrize("start", [0.9995, 0.9999, 0.999999])
def test_a_momentum_near_one_is_tried_first(start):
    """The search can also move from there in both directions."""
    cells = searched({"beta": Around(start, momentum=True)}, lambda beta: abs(beta - start))
    values = [cell["beta"] for cell in cells]
    assert next_cell({"beta": Around(start, momentum=True)}, []) == {"beta": start}
    assert min(values) < start < max(values) < 1


def test_a_search_without_success_looks_behind_a_hill():
    """From the start, higher values do ever less harm, but only much lower ones make progress."""
    history = []
    while len(history) < 10 and (cell := next_cell({"L": Around(16.0)}, history, lambda score: score < 0.5)):
        history.append((cell, 0.1 if 0.5 < cell["L"] < 2 else 1 + 1 / cell["L"]))
    assert min(score for _, score in history) == 0.1


@pytest.mark.slow
@pytest.mark.parametrize("others", [{}, {"momentum": Around(0.5, high=0.99, neutral=0.0, momentum=True)}])
def test_a_factor_of_the_step_only_moves_after_the_other_numbers(others):
    """It then still grows as far as needed. Here, the best product is 0.1, and a local step causes a drift."""
    factors = []

    def error(step, factor, momentum=0.5):
        factors.append(factor)
        return 1 + math.log2(step * factor / 0.1) ** 2 + 100 * step + (momentum - 0.5) ** 2

    best, *_ = searched({"step": Around(0.1), "factor": Around(1.0, multiplies_step=True), **others}, error)
    assert factors[:24] == [1] * 24
    assert error(**best) < 1.3


def test_every_line_search_has_a_trial_on_each_side_of_its_best_cell():
    """The share of a choice is three trials, but the best step of the last one is far below those of the others."""
    best_steps = [0.1] * 8 + [1e-4]

    def error(eta, form):
        return abs(math.log2(eta / best_steps[form])) - 0.1 * form

    cells = searched({"eta": Around(0.1), "form": tuple(range(9))}, error, trials=100)
    assert cells[0] == {"eta": pytest.approx(1e-4, rel=0.1), "form": 8}
    for form in range(9):
        steps = [cell["eta"] for cell in cells if cell["form"] == form]
        assert min(steps) < steps[0] < max(steps)


def test_only_trials_with_the_same_choices_and_limits_enclose_a_cell():
    """Otherwise, a search whose budget has ended gets the mark of an unsettled one."""
    axes = {"eta": Around(0.1, high=0.4), "form": ("a", "b")}
    tried = [{"eta": eta, "form": form} for eta, form in ((0.05, "a"), (0.1, "b"), (0.2, "b"), (0.4, "b"))]
    assert [is_enclosed(axes, cell, tried) for cell in tried] == [False, False, True, True]


@pytest.mark.long
def test_a_trial_that_oscillates_does_not_lead_the_search_to_larger_steps(tmp_path):
    """The step 2.5 of the order semi_atc needs 7,290 communications. Steps near 6 oscillate, and never arrive."""
    data = {"kind": "breast_cancer", "normalise": "columns"}
    study = fedsim.run(
        topology={"kind": "ring", "n": 30},
        mixing={"chebyshev": "auto"},
        problem={"kind": "logistic", "l2": 0.1, "composite": {"kind": "l1", "weight": 0.02}, "data": data},
        algorithm={"kind": "dproxsgt"},
        baselines=[],
        select={"to": "distance=1e-8", "cost": "communications"},
        schedule={"horizon": 600},
        record={"every": 1, "metrics": ["distance"]},
        folder=tmp_path / "study",
    )
    assert study.runs[0].last("communications") <= 1.15 * 7290
