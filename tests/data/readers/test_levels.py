"""The distinct values of a column."""

import numpy as np
import pytest

from fedsim.data.readers.categories import levels_of


@pytest.mark.parametrize("dtype", ["int8", "uint8", "int64", "uint64", ">i4"])
@pytest.mark.parametrize("numbers", [[], [0], [4, 1, 4, 2, 1], [-1, 0, 1], [100, 3], [127, 0] * 200])
def test_integers_have_the_levels_of_numpy(numbers: list[int], dtype: str) -> None:
    """Levels and codes equal those of `np.unique`, also with gaps, negative numbers and the limit of a type."""
    values = np.array(numbers, np.int64).astype(dtype)
    expected_levels, expected_codes = np.unique(values, return_inverse=True)
    levels, codes = levels_of(values)
    assert levels == expected_levels.tolist()
    np.testing.assert_array_equal(codes, expected_codes.astype(np.int64), strict=True)
