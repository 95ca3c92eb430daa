"""Missing cells are left out or filled, from the records that are trained on."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from support.cases import records as load

from fedsim.data.in_memory import as_data
from fedsim.data.partition import shared_out
from fedsim.errors import InputError


@pytest.fixture
def frame(tmp_path: Path) -> pd.DataFrame:
    """A table with gaps in numbers, text and labels, which is also written to `t.csv`."""
    rng = np.random.default_rng(3)
    frame = pd.DataFrame({"a": rng.normal(size=60), "b": rng.choice(["u", "v", "w"], 60), "y": rng.normal(size=60)})
    frame = frame.astype({"b": object})
    frame.loc[rng.permutation(60)[:20], "a"] = np.nan
    frame.loc[rng.permutation(60)[:7], "b"] = None
    frame.loc[[4, 5], "y"] = np.nan
    frame.to_csv(tmp_path / "t.csv", index=False)
    return frame


TABLE = {"kind": "csv", "file": "t.csv", "label": "y"}


def test_drop_is_dropna(tmp_path: Path, frame: pd.DataFrame) -> None:
    """The records are those of pandas, in the file and where record numbers refer to it; gaps in other columns stay."""
    data = load({**TABLE, "missing": "drop", "held_out": 0.2}, tmp_path)
    complete = frame.dropna()
    order = np.random.RandomState(0).permutation(len(complete))
    train = complete.iloc[order[-(-len(complete) // 5) :]]
    assert np.array_equal(data.features[:, 0], train["a"])
    assert data.places is not None
    assert np.array_equal(data.places[train.index], np.arange(len(train)))
    assert "records have missing cells" in data.notes[0]
    assert len(load({**TABLE, "missing": "drop", "drop": ["b"]}, tmp_path)) == len(frame.dropna(subset=["a", "y"]))
    with pytest.raises(InputError, match=r"missing: drop .* or missing: mean"):
        load(TABLE, tmp_path)


@pytest.mark.parametrize("scaled", ["none", "both"])
def test_fillings_follow_from_training_records_only(tmp_path: Path, frame: pd.DataFrame, scaled: str) -> None:
    """Neither held-out records nor those that nodes keep for tests count for the mean or the most frequent value."""
    spec = {**TABLE, "missing": "mean", "held_out": 0.25, "held_out_seed": 2, "normalise": scaled}
    data, parts = shared_out(load(spec, tmp_path), 3, {"kind": "iid", "held_out": 0.3}, seed=1)
    labelled = frame.dropna(subset=["y"])
    order = np.random.RandomState(2).permutation(len(labelled))
    places, other = order[-(-len(labelled) // 4) :], labelled.iloc[order[: -(-len(labelled) // 4)]]
    train = labelled.iloc[places].reset_index(drop=True)
    trained = train.iloc[np.concatenate(parts)]
    expected = train.assign(a=train["a"].fillna(trained["a"].mean()), b=train["b"].fillna(trained["b"].mode()[0]))
    features = np.column_stack([expected["a"], *(expected["b"] == value for value in "uvw")]).astype(float)
    if scaled == "both":
        features = (features - features.mean(axis=0)) / features.std(axis=0)
        features /= np.linalg.norm(features, axis=1, keepdims=True)
    np.testing.assert_allclose(data.features, features, atol=1e-12)
    assert data.held_out is not None
    if scaled == "none":
        np.testing.assert_allclose(data.held_out.features[:, 0], other["a"].fillna(trained["a"].mean()))
    assert data.refill is None


def test_arrays_and_parquet_are_filled_alike(tmp_path: Path, frame: pd.DataFrame) -> None:
    """An archive and a Parquet file with the same gaps have the same features."""
    numbers = frame[["a", "y"]].dropna(subset=["y"])
    np.savez(tmp_path / "t.npz", X=numbers[["a"]], y=numbers["y"])
    numbers.to_parquet(tmp_path / "t.parquet")
    mean = numbers["a"].fillna(numbers["a"].mean())
    for spec in ({"kind": "npz", "file": "t.npz"}, {**TABLE, "kind": "parquet", "file": "t.parquet"}):
        np.testing.assert_allclose(load({**spec, "missing": "mean"}, tmp_path).features[:, 0], mean)
        assert len(load({**spec, "missing": "drop"}, tmp_path)) == len(numbers.dropna())


def test_arrays_of_a_script_take_the_keys_of_data(tmp_path: Path, frame: pd.DataFrame) -> None:
    """A frame or arrays with gaps, and a dictionary after them, give the run of the same table in a file."""
    import fedsim

    labelled = frame.dropna(subset=["y"])
    labelled.to_csv(tmp_path / "t.csv", index=False)
    keys = {"missing": "mean", "normalise": "columns", "held_out": 0.2}
    scenario = {"topology": {"kind": "ring", "n": 3}, "algorithm": {"kind": "extra"}, "schedule": {"horizon": 2}}
    digests = {
        fedsim.run(scenario, problem={"kind": "ridge", "l2": 0.1, "data": data}, folder=tmp_path / name).digest
        for name, data in {
            "file": {**TABLE, "file": str(tmp_path / "t.csv"), **keys},
            "frame": (labelled[["a", "b"]], labelled["y"], keys),
        }.items()
    }
    assert len(digests) == 1
    with pytest.raises(InputError, match="did you mean 'missing'"):
        fedsim.run(scenario, problem={"kind": "ridge", "data": (frame[["a"]], frame["y"], {"mising": "drop"})})


def test_frames_of_a_network_are_filled_from_the_rows_of_train(frame: pd.DataFrame) -> None:
    """Rows of `test` get the values that follow from `train`; with `drop` both lose their incomplete rows."""
    frame = frame.dropna(subset=["y"])
    train, test = frame[:40], frame[40:]
    data = as_data(train, test, "y", missing="mean")
    assert data.held_out is not None
    for part, rows in ((data, train), (data.held_out, test)):
        np.testing.assert_allclose(part.features[:, 0], rows["a"].fillna(train["a"].mean()))
    data = as_data(train, test, "y", missing="drop")
    assert data.held_out is not None
    assert (len(data), len(data.held_out)) == (len(train.dropna()), len(test.dropna()))
    with pytest.raises(InputError, match="missing: drop"):
        as_data(frame, None, "y")


def test_frames_with_validation_are_filled_again_from_the_training_records() -> None:
    """Records that a partition holds out do not enter the mean, and test and validation records stay apart."""
    train = pd.DataFrame({"x": [1.0, 3.0, 50.0, np.nan], "y": [0.5, 1.5, 2.5, 3.5]})
    test = pd.DataFrame({"x": [np.nan], "y": [4.5]})
    validation = pd.DataFrame({"x": [7.0, np.nan], "y": [5.5, 6.5]})
    data = as_data(train, test, label="y", missing="mean", validation=validation)
    refilled = data.refill(np.array([0, 1, 3]), None)
    tables = refilled, refilled.held_out, refilled.validation
    assert [table.features[:, 0].tolist() for table in tables] == [[1, 3, 50, 2], [2], [7, 2]]
