"""Public ranges, and the notes on preparations that may spoil a result."""

import numpy as np
import pandas as pd
import pytest
import torch
from support.runs import prepared_run

import fedsim
from fedsim.problems.build import OnArrays, build, uncovered_preparation
from fedsim.tools.audit.audit import audit

RANGES = {"age": [20, 60], "ward": ["west", "east", "north"], "code": ["7", "9"], "cost": [100, 300]}
TABLE = "age,ward,code,cost\n30,east,7,150\n,west,,400\n90,,9,200\n55,south,9,0\n"


def ridge(folder, text=TABLE, n=1, partition="round_robin", **keys):
    (folder / "table.csv").write_text(text)
    data = {"kind": "csv", "file": "table.csv", "label": "cost", "task": "regression", **keys}
    return build({"kind": "ridge", "l2": 0.1, "data": data, "partition": partition}, n, 0, folder)


def test_ranges_clip_scale_fill_and_encode(tmp_path):
    """Training and test records have the values of a calculation on paper. Only test targets are not clipped."""
    problem = ridge(
        tmp_path, ranges=RANGES, test_file="table.csv", allow=["trained_tests"], bias=True, gap_fill="middle"
    )
    expected = [[-0.5, 0, 1, 0, 1, 0, 1], [0, 1, 0, 0, 0, 0, 1], [1, 0, 0, 0, 0, 1, 1], [0.75, 0, 0, 0, 0, 1, 1]]
    assert problem.data.features.tolist() == problem.data.held_out.features.tolist() == expected
    assert problem.data.labels.tolist() == [-0.5, 1, 0, -1]
    assert problem.data.held_out.labels.tolist() == [-0.5, 2, 0, -2]
    assert not uncovered_preparation(problem)
    assert any("also has 'south'" in note for note in problem.notes)
    assert len(ridge(tmp_path, ranges=RANGES, missing="drop").data) == 2


@pytest.mark.parametrize(
    ("listed", "expected"), [([True, False], [[1], [-1], [0]]), (["True", "False"], [[1, 0], [0, 1], [0, 0]])]
)
def test_ranges_of_truth_values(tmp_path, listed, expected):
    """They may be written with or without quotes."""
    problem = ridge(tmp_path, "smoker,cost\nTrue,1\nFalse,5\n,2\n", ranges={"smoker": listed})
    assert problem.data.features.tolist() == expected


def test_ranges_of_arrays(tmp_path):
    """A star stands for the other features, but not for the target."""
    data = np.array([[1, np.nan], [9, 5]]), np.array([3.5, 8.5]), {"ranges": {"X[0]": [0, 4], "*": [0, 20]}}
    problem = OnArrays({"kind": "ridge", "l2": 0.1, "data": data}).problem(1, 0, tmp_path)
    assert problem.data.features.tolist() == [[-0.5, -0.5], [1, -0.5]]
    assert problem.data.labels.tolist() == [3.5, 8.5]


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ({"agee": [0, 1]}, "no column 'agee'.*age"),
        ({"age": [5, 5]}, "smallest, largest"),
        ({"ward": []}, "Fill in"),
        ({"code": [7, 8, 9]}, "in quotes"),
        ({"ward": [0, 1]}, "text column 'ward'"),
        ({"*": ["low", "high"]}, "got categories"),
    ],
)
def test_unsuitable_ranges_are_errors(tmp_path, entry, message):
    """No entry is ignored."""
    with pytest.raises(fedsim.InputError, match=message):
        ridge(tmp_path, ranges=RANGES | entry, missing="mean")


def test_the_preparation_lists_all_statistics(tmp_path):
    """Each step that lets records affect each other is named."""
    problem = ridge(tmp_path, missing="mean", normalise="columns", target="max", constant="drop")
    steps = "; ".join(uncovered_preparation(problem))
    for step in ("categories of 'ward'", "missing: mean", "normalise: columns", "target: max", "constant: drop"):
        assert step in steps


@pytest.mark.slow
def test_check_and_audit_refuse_statistics_of_arrays():
    """The error comes from the data, and not from the keys of a file."""
    data = np.random.default_rng(0).normal(size=(20, 2)), np.arange(20) % 2, {"normalise": "columns"}
    scenario = {
        "topology": {"kind": "server", "n": 2},
        "problem": {"kind": "logistic", "data": data},
        "algorithm": {"kind": "dp_gd", "eta": 1.0, "clip_grad": 1.0},
        "privacy": {"epsilon": 1, "delta": 1e-5},
        "schedule": {"horizon": 2},
    }
    with pytest.raises(fedsim.InputError, match=r"Cause: data\.normalise"):
        fedsim.check(scenario)
    assert "epsilon does not cover data.normalise" in audit(prepared_run(scenario), trials=50).broken


def test_a_site_without_complete_records_is_named(tmp_path):
    """Key and site are in the error, or in a note if enough other sites remain."""
    text = "site,dose,cost\neast,1,2\nnorth,,3\nwest,4,7\n"
    keys = {"partition": {"kind": "column", "column": "site"}, "missing": "drop", "drop": ["site"]}
    message = "missing: drop leaves no record whose 'site' is 'north'"
    with pytest.raises(fedsim.InputError, match=message) as raised:
        ridge(tmp_path, text + "west,5,9\n", n=3, **keys)
    assert "held_out" not in str(raised.value)
    assert any(message in note for note in ridge(tmp_path, text, n=2, **keys).notes)


def folder_of(*classes):
    dataset = torch.utils.data.TensorDataset(torch.eye(3)[: len(classes)], torch.arange(len(classes)))
    dataset.class_to_idx = {name: number for number, name in enumerate(classes)}
    return dataset


def joined(folder, **data):
    return fedsim.Network("softmax", **data).problem(2, 0, folder)


def test_other_class_numbers_are_an_error(tmp_path):
    """It names both sites or splits, also inside a Subset. A site may lack the last class, or transform its labels."""
    whole, shifted = folder_of("ash", "birch", "elm"), torch.utils.data.Subset(folder_of("ash", "elm"), [0, 1])
    with pytest.raises(fedsim.InputError, match=r"'elm': 2 in client north \(train\), but 'elm': 1 in client east"):
        joined(tmp_path, clients={"north": whole, "east": shifted}, test=whole)
    with pytest.raises(fedsim.InputError, match="in train, but 'elm': 1 in test"):
        joined(tmp_path, train=whole, test=shifted)
    joined(tmp_path, clients=[whole, folder_of("ash", "birch")])
    shifted.dataset.target_transform = abs
    joined(tmp_path, clients=[whole, shifted])


def test_other_column_names_are_an_error(tmp_path):
    """It names both sites and their columns. An array, or a frame without names, confirms the positions."""
    first, second = ((pd.DataFrame(np.eye(2), columns=["age", name]), np.arange(2)) for name in ("dose", "pulse"))
    with pytest.raises(fedsim.InputError, match=r"client 0 \(train\) has 'dose' where client 1 \(train\) has 'pulse'"):
        joined(tmp_path, clients=[first, second])
    for features in first[0], np.eye(2), pd.DataFrame(np.eye(2)):
        joined(tmp_path, clients=[first, (features, np.arange(2))])
