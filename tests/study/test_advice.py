"""The checks give advice that fits, and give it once."""

from dataclasses import dataclass

import pytest
from support.launching import cli

import fedsim.testing
from fedsim.algorithms.sgd import DecentralizedSGD

SCENARIO = """
name: advice
topology: {kind: ring, n: 4}
problem: {kind: least_squares, data: {kind: synthetic_regression, samples: 2, dim: 5}}
schedule: {horizon: %s}
variants: {one: {algorithm: {kind: dgd, eta: 0.01}}, two: {algorithm: {kind: dgd, eta: 0.02}}}
"""


@pytest.mark.slow
def test_check_prints_a_common_note_once(tmp_path):
    """A note of all variants stands once, below them."""
    (tmp_path / "s.yaml").write_text(SCENARIO % 5)
    above, _, below = cli("check", "s.yaml", cwd=tmp_path).stdout.partition("all variants:")
    assert (above.count("note: mu = 0"), below.count("note: mu = 0")) == (0, 1)


@pytest.mark.parametrize(
    ("typed", "advice"), [("1_000", "as 1000"), ("10k", "plain number"), ("'5'", "without quotes")]
)
def test_only_quoted_numbers_get_advice_on_quotes(typed, advice, tmp_path):
    """The advice for a text in place of a number depends on how it was typed."""
    (tmp_path / "s.yaml").write_text(SCENARIO % typed)
    with pytest.raises(fedsim.InputError, match=advice):
        fedsim.run(tmp_path / "s.yaml")


@pytest.mark.slow
@pytest.mark.parametrize("goal", ["bilevel", "equilibrium"])
def test_a_method_is_checked_on_a_problem_with_its_goal(goal):
    """Without a problem, `testing.check` chooses one that the method can solve."""

    @dataclass(frozen=True)
    class Special(DecentralizedSGD):
        goals = (goal,)

    assert fedsim.testing.check(Special(eta=0.01), length=1).held


@pytest.mark.slow
def test_differences_in_the_last_digits_get_advice_on_products():
    """If blocks only change the rounding, the error says how to compute a matrix product."""

    @dataclass(frozen=True)
    class Rounding(DecentralizedSGD):
        async def round(self, s, k, f, rng):
            new = await super().round(s, k, f, rng)
            new.x = new.x * (1 + len(new.x) * 2e-16)
            return new

    with pytest.raises(AssertionError, match="row by row"):
        fedsim.testing.check(Rounding(eta=0.01), length=1)
