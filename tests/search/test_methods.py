"""Generated custom methods equal a plain loop, and the examples of the guide work in every mode."""

import pytest
from search import examples, methods


@pytest.fixture
def _forked_workers():
    """Here, a worker is a new interpreter, as it is for users."""


@pytest.mark.parametrize("number", [8, 9, *(pytest.param(k, marks=pytest.mark.long) for k in range(10, 14))])
def test_generated_methods_equal_a_plain_loop(number):
    """Traits that begin in any round do what the code says, step by step, in a run and in a sweep, with any blocks."""
    methods.compare(number)


@pytest.mark.long
def test_generated_methods_have_their_own_results_in_a_worker():
    """The cell of a sweep has the digest of the single run."""
    methods.compare(14, in_worker=True)


@pytest.mark.long
def test_the_checks_accept_every_example(tmp_path):
    """Every example passes both checks without a note, and `steps` gives the numbers of its run."""
    count = 0
    for count, scenario in enumerate(examples.scenarios(tmp_path), 1):
        examples.compare(scenario, count, tmp_path)
    assert count > 20
