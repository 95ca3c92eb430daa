"""The key `data.keep_classes`."""

from pathlib import Path

import numpy as np
import pytest
from sklearn.datasets import load_digits

from fedsim import InputError
from fedsim.components.factory import build
from fedsim.data.source import LoadContext


def load(base=Path(), **keys):
    return build("data", keys, base).load(LoadContext(base))


def test_two_digits_are_a_binary_data_set():
    """The records of other digits are removed, and the two classes are numbered in their original order."""
    labels = load_digits().target
    is_kept = np.isin(labels, [3, 8])
    data = load(kind="digits", keep_classes=[8, 3])
    assert (data.task, data.classes) == ("binary", ("3", "8"))
    assert np.array_equal(data.labels, labels[is_kept] == 8)
    assert np.array_equal(data.features, load(kind="digits").features[is_kept])


@pytest.mark.parametrize("kept", [["ant", "cat"], [0, 2]])
def test_removed_records_affect_nothing(kept, tmp_path):
    """Filled values, scaling and test records are those of files that never had the other classes."""
    lines = ["1,ant", "90,bee", ",cat", "4,cat", "8,ant"]
    (tmp_path / "all.csv").write_text("\n".join(["a,y", *lines]))
    (tmp_path / "few.csv").write_text("\n".join(["a,y", lines[0], *lines[2:]]))
    keys = {"kind": "csv", "label": "y", "missing": "mean", "normalise": "columns", "allow": ["trained_tests"]}
    got = load(tmp_path, file="all.csv", test_file="all.csv", keep_classes=kept, **keys)
    expected = load(tmp_path, file="few.csv", test_file="few.csv", **keys)
    for one, other in ((got, expected), (got.held_out, expected.held_out)):
        assert np.array_equal(one.features, other.features)
        assert np.array_equal(one.labels, other.labels)


@pytest.mark.parametrize(
    ("kind", "kept", "message"),
    [("digits", [3, 10], "the class 10"), ("digits", [3, "3"], "repeats"), ("diabetes", [0, 1], "one class each")],
)
def test_unusable_classes_are_rejected(kind, kept, message):
    """Unknown and repeated classes are errors, and so are data without classes."""
    with pytest.raises(InputError, match=message):
        load(kind=kind, keep_classes=kept)
