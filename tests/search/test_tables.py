"""The section `problem` alone decides the problem of a table. `make search SEARCH=--tables` tries further tables."""

import pytest
from search.tables import check_side_keys, check_table, quietly_in_new_folder, side_changes, table_of

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.parametrize("seed", range(0, 8 * 49, 49))
def test_a_generated_table_has_the_predictions_of_scikit_learn_in_every_form(seed):
    """They do not depend on names, order, units, the form of the file, or the partition."""
    check_table(seed)


@pytest.mark.long
def test_no_other_key_of_the_schema_changes_the_problem():
    """This holds for the variant with the key, and for another one. Most keys are accepted without further ones."""
    with quietly_in_new_folder():
        assert check_side_keys(table_of(6), "frame", side_changes()) > 0.7 * len(side_changes())
