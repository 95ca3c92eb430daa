"""The last line of a study: final values first, and costs only if the best final values are equal."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.written_results import conclusion, study

ACCURACY = {"metric": "test_accuracy"}


def curve(end, steps=30, noise=0.0, seed=0):
    """Return accuracies that rise to `end`."""
    scatter = noise * np.random.default_rng(seed).standard_normal(steps)
    return 0.1 + (end - 0.1) * (1 - np.exp(-np.arange(steps) / 4)) + scatter * (np.arange(steps) > 0)


def test_a_cheap_variant_that_ends_worse_is_no_winner(tmp_path):
    """Training alone costs a tenth of the bytes and ends 4 points lower: the sentence names FedAvg, and its price."""
    runs = [("FedAvg", s, curve(0.637, noise=0.002, seed=s), ACCURACY | {"bytes_each": 100}) for s in range(3)]
    runs += [("alone", s, curve(0.597, noise=0.002, seed=s + 9), ACCURACY) for s in range(3)]
    text = conclusion(study(tmp_path, runs), "test_accuracy", "bytes")
    assert text.startswith("By the final test accuracy, FedAvg is best (0.6")
    assert "followed by alone (0.59" in text
    assert text.endswith(". FedAvg used 10 times as many bytes as alone")


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(better=st.floats(0.3, 0.9), gap=st.floats(0.02, 0.2), seeds=st.integers(1, 4), cheap=st.integers(0, 1))
def test_who_ends_worse_beyond_the_noise_is_never_named_first(tmp_path_factory, better, gap, seeds, cheap):
    """For all costs and all orders of the variants, the one with the higher final value is named."""
    noise, ends = gap / 50, {"high": better, "low": better - gap}
    order = ["high", "low"][:: 1 - 2 * cheap]
    runs = [
        (
            name,
            s,
            curve(ends[name], noise=noise, seed=7 * s + k),
            ACCURACY | {"bytes_each": 10 ** (1 + (name == "high"))},
        )
        for k, name in enumerate(order)
        for s in range(seeds)
    ]
    text = conclusion(study(tmp_path_factory.mktemp("s"), runs), "test_accuracy", "bytes")
    assert text.index("high") < text.index("low")
    assert "bytes to" not in text


def test_variants_that_end_alike_are_compared_by_cost(tmp_path):
    """If final values differ by less than the noise of five seeds, the cheaper variant is named with its savings."""
    runs = [("A", s, curve(0.8, noise=0.01, seed=s), ACCURACY | {"bytes_each": 40}) for s in range(5)]
    runs += [("B", s, curve(0.8, noise=0.01, seed=s + 9), ACCURACY) for s in range(5)]
    text = conclusion(study(tmp_path, runs), "test_accuracy", "bytes")
    assert "no clear difference between A (0.802) and B (0.8)" in text
    assert "To reach a test accuracy of 0.77, B is best. It needs 130 bytes, 78 % fewer than A (600)." in text


def test_rounding_errors_make_no_difference(tmp_path):
    """Distances of 1e-31 and 1e-28 are both solved, and the level that costs are compared at is above them."""
    fall = lambda rate, floor: np.maximum(10.0 ** (-rate * np.arange(40.0)), floor)
    options = {"metric": "distance"}
    runs = [("slow", 0, fall(1, 1e-31), options), ("fast", 0, fall(2, 1e-28), options)]
    text = conclusion(study(tmp_path, runs), "distance", "bytes")
    assert "slow and fast are equal up to rounding errors" in text
    assert "To reach a distance of 1e-23, fast needs 120 bytes, 48 % fewer than slow (230)" in text


def test_costs_to_a_given_goal_are_always_compared(tmp_path):
    """`fedsim.plot(..., goal=3)` asks for them, also if one variant ends better."""
    result = study(tmp_path, [("A", 0, [9, 5, 3, 2]), ("B", 0, [9, 3, 2, 1])])
    assert (
        conclusion(result, "loss", "bytes")
        == "By the final loss, B has the lowest value (1), followed by A (2). This rests on one seed"
    )
    text = conclusion(result, "loss", "bytes", goal=3)
    assert "To reach a loss of 3, B needs 10 bytes, 50 % fewer than A (20). This rests on one seed" in text


def test_negative_losses_are_compared_on_one_scale(tmp_path):
    """A loss that falls below zero is better than a positive one, and differences between negative losses count."""
    runs = [("A", 0, [9, 2, 0.5]), ("B", 0, [9, 1, -0.3]), ("C", 0, [9, 1, -5])]
    text = conclusion(study(tmp_path, runs), "loss", "bytes")
    assert text.startswith("By the final loss, C has the lowest value (-5), followed by B (-0.3) and A (0.5)")


def test_costs_can_be_counts_per_node(tmp_path):
    """A study that was tuned by `gradients_per_node` is compared by this cost, which runs do not record."""
    nodes = {"topology": {"n": 2}}
    runs = [("A", 0, [9, 5, 3, 1], nodes), ("B", 0, [9, 1, 1, 1], nodes)]
    text = conclusion(study(tmp_path, runs), "loss", "gradients_per_node", goal=1)
    assert "To reach a loss of 1, B needs 0.5 gradients per node, 67 % fewer than A (1.5)" in text


def test_what_diverged_takes_no_part(tmp_path):
    """It is named with the reason, also if a run came to its end, with the lowest loss, and its nodes drifted apart."""
    broken, apart = {"status": "failed", "diverged": True}, {"diverged": True}
    runs = [("A", 0, [9, 3, 2, 1]), ("B", 0, [9, 3, 2, 2]), ("C", 0, [9, 0.1], broken), ("D", 0, [9, 1, 0.1], apart)]
    text = conclusion(study(tmp_path, runs), "loss", "bytes")
    assert (
        text
        == "By the final loss, A has the lowest value (1), followed by B (2). C and D diverged. This rests on one seed"
    )


@pytest.mark.parametrize("runs", [[("A", 0, [9, 1])], [("A", 0, [9, 1]), ("B", 0, [9, 1], {"status": "running"})]])
def test_there_is_no_conclusion_without_a_comparison(tmp_path, runs):
    """One variant alone, or runs that are not over, allow none."""
    assert conclusion(study(tmp_path, runs), "loss", "bytes") == ""
