"""Test and validation sets from files and shares, and columns of codes."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy import sparse
from sklearn.compose import make_column_transformer
from sklearn.datasets import dump_svmlight_file, load_iris, load_svmlight_files
from sklearn.impute import SimpleImputer
from sklearn.model_selection import train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from support.cases import records as load

import fedsim
from fedsim.components.factory import as_data, build
from fedsim.data import in_memory, sparse_features
from fedsim.data.files import Arrays
from fedsim.data.known import Iris
from fedsim.data.source import LoadContext
from fedsim.data.table import Data, summary
from fedsim.errors import InputError
from fedsim.problems.analytic.least_squares import LeastSquares
from fedsim.scenario.load import load_study

TRAIN = "a,b,y\n1.5,u,no\n2.5,v,yes\n4,u,yes\n"


def read(folder: Path, train: str, test: str | None = None, **keys: Any) -> Data:
    """Write a training file and a test file, and read them."""
    (folder / "train").write_text(train)
    if test is not None:
        (folder / "test").write_text(test)
        keys["test_file"] = "test"
    label = {} if keys.get("kind") == "libsvm" else {"label": "y"}
    return load({"kind": "csv", "file": "train", **label, **keys}, folder)


def patients(count: int, seed: int, towns: str) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    return pd.DataFrame({
        "age": np.where(rng.random(count) < 0.2, np.nan, rng.normal(50 + seed, 9, count)),
        "town": rng.choice([*towns, None], count),
        "ward": rng.choice([2, 10, 7], count),
        "dose": np.where(rng.random(count) < 0.2 * seed, np.nan, rng.random(count)),
        "same": 1.0 + seed,
        "y": rng.choice(["ill", "well", "cured"][seed:], count),
    })  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_tables_are_encoded_as_by_a_pipeline_that_was_fitted_on_the_training_file(tmp_path: Path, kind: str) -> None:
    """The other files have other orders, separators, categories, classes, gaps and constant columns."""
    frames = {"train": patients(60, 0, "abbbc"), "test": patients(30, 1, "bcd"), "validation": patients(20, 2, "ca")}
    for (name, frame), separator, decimal in zip(frames.items(), ",;\t", ".,.", strict=True):
        written = frame if name == "train" else frame.iloc[:, ::-1].assign(extra=1)
        if kind == "csv":
            written.to_csv(tmp_path / name, index=False, sep=separator, decimal=decimal)
        else:
            written.to_parquet(tmp_path / name)
    keys = {"label": "y", "missing": "mean", "constant": "drop", "normalise": "columns", "categorical": ["ward"]}
    data = load({"kind": kind, "file": "train", "test_file": "test", "validation_file": "validation", **keys}, tmp_path)

    one_hot = OneHotEncoder(handle_unknown="ignore", sparse_output=False)
    texts = make_pipeline(SimpleImputer(strategy="most_frequent"), one_hot)
    columns = (SimpleImputer(), ["age"]), (texts, ["town"]), (one_hot, ["ward"]), (SimpleImputer(), ["dose"])
    frames = {name: frame.fillna(np.nan) for name, frame in frames.items()}
    pipeline = make_pipeline(make_column_transformer(*columns), StandardScaler()).fit(frames["train"])
    for records, frame in zip((data, data.held_out, data.validation), frames.values(), strict=True):
        np.testing.assert_allclose(records.features, pipeline.transform(frame), atol=1e-12)
        assert [data.classes[label] for label in records.labels] == list(frame["y"])
    assert any(note.startswith("data.test_file: column 'town' has categories") and "'d'" in note for note in data.notes)
    assert summary(data)["records"] == 60


@pytest.mark.parametrize("padding", [1, pytest.param(70_000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("separator", [",", " "])
def test_codes_keep_their_spelling_in_all_files(tmp_path: Path, separator: str, padding: int) -> None:
    """01 is not 1, even if the test file has only numbers. 2.0 is 2, since no other code has this value."""
    train = "c,y\n01,1\n1,2\n2,x\nA,x\nB,x\nC,z\n".replace(",", separator)
    test = ("c,y\n" + "01,2.0\n1,1\n2.0,+1\n" * padding).replace(",", separator)
    data = read(tmp_path, train, test)
    assert data.held_out.features[:3].argmax(axis=1).tolist() == [0, 1, 2]
    assert data.held_out.labels[:3].tolist() == [1, 0, 0]


def test_records_with_missing_cells_are_dropped_from_each_file(tmp_path: Path) -> None:
    data = read(tmp_path, TRAIN, "a,b,y\n,u,no\n7,v,no\n8,u,\n", missing="drop")
    assert (data.held_out.features.tolist(), data.held_out.labels.tolist()) == ([[7, 0, 1]], [0])
    assert data.notes == ("data.test_file: 2 of 3 records have missing cells and are left out",)


@pytest.mark.parametrize(
    ("test", "words"),
    [
        ("a,y\n1,no\n2,no\n", "lacks the training file's column(s) 'b'"),
        ("a,b,y\n1,u,no\n2,u,maybe\n", "classes that the training file lacks: 'maybe'"),
        ("a,b,y\n1,u,no\n3,u,no\nten,u,no\n", "'ten' in record 2 is text"),
        ("a,b,y\n1,u,no\n,u,no\n", "column 'a' has 1 missing"),
        ("a,b,y\n1e200,u,no\n", "too large"),
        ("a,b,y\n", "no records"),
        ("a,a,y\n1,2,no\n", "two columns have one name"),
        ("\0\0", "not a text file"),
    ],
)
def test_an_error_in_a_test_file_names_the_key_the_file_and_the_cause(tmp_path: Path, test: str, words: str) -> None:
    with pytest.raises(InputError) as error:
        read(tmp_path, TRAIN, test)
    assert str(error.value).startswith(f"data.test_file: {tmp_path / 'test'}")
    assert words in str(error.value)


def test_columns_without_names_must_be_equally_many(tmp_path: Path) -> None:
    with pytest.raises(InputError, match="it has 3 columns, and the training file has 2"):
        read(tmp_path, "1.5,0.5\n2.5,3.5\n4.5,1.5\n", "7,1.5,0.5\n8,2.5,3.5\n", label=1)


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"test_file": "train", "held_out": 0.3}, "data.test_file: data.held_out gives the same set"),
        ({"validation_file": "train", "validation": 0.3}, "data.validation_file: data.validation gives the same set"),
        ({"validation_file": "absent"}, "data.validation_file: there is no file"),
        ({"validation": 0.9}, "data.validation: 0.9 of the 3 records"),
        ({"categorical": ["aa"]}, "categorical: no column 'aa'"),
    ],
)
def test_keys_that_cannot_work_are_errors(tmp_path: Path, keys: dict[str, Any], words: str) -> None:
    with pytest.raises(InputError, match=words):
        read(tmp_path, TRAIN, **keys)


@pytest.mark.parametrize("zero_based", [True, False])
@pytest.mark.parametrize("sparse_from", [0, 300, 10**6])  # both files, only the test file, or none stays sparse
def test_a_libsvm_test_file_gives_the_accuracy_of_scikit_learns_reader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, zero_based: bool, sparse_from: int
) -> None:
    """It lacks the first feature, and has one more than the training file."""
    monkeypatch.setattr(sparse_features, "MAX_ENTRIES_KEPT_DENSE", sparse_from)
    monkeypatch.setattr(sparse_features, "MAX_FEATURES_KEPT_DENSE", 0)
    monkeypatch.setattr(sparse_features, "MAX_SPARSE_DENSITY", 1)
    rng = np.random.default_rng(0)
    X = rng.normal(size=(140, 6)).round(3)
    y = np.sign(X @ rng.normal(size=6) + rng.normal(size=140))
    X[:40, -1] = X[40:, 0] = 0
    files = [str(tmp_path / "a"), str(tmp_path / "a.t")]
    dump_svmlight_file(X[:40], y[:40].astype(int), files[0], zero_based=zero_based)
    dump_svmlight_file(X[40:], y[40:], files[1], zero_based=zero_based)
    section = {"kind": "libsvm", "file": files[0], "test_file": files[1], "normalise": "rows", "bias": True}
    data = load(section, tmp_path)
    assert (sparse.issparse(data.features), sparse.issparse(data.held_out.features)) == (
        not sparse_from,
        sparse_from < 500,
    )
    result = fedsim.run(
        topology={"kind": "ring", "n": 4},
        problem={"kind": "logistic", "l2": 0.1, "data": section},
        algorithm={"kind": "extra"},
        schedule={"horizon": 5},
        folder=tmp_path / "run",
    )
    _, _, inputs, labels = load_svmlight_files(files)
    inputs = inputs.toarray()[:, :5]
    margins = labels * (inputs / np.linalg.norm(inputs, axis=1, keepdims=True) @ result.model()[:5] + result.model()[5])
    assert result.last("test_accuracy") == pytest.approx(np.mean(margins > 0))
    assert result.last("test_loss") == pytest.approx(np.logaddexp(0, -margins).mean())


def test_the_training_file_decides_the_indices_and_classes_of_libsvm(tmp_path: Path) -> None:
    train = "+1 1:2 3:1\n-1 2:5\n"
    data = read(tmp_path, train, "1.0 0:9 1:3\n1 2:4 7:1\n", kind="libsvm")
    assert (data.held_out.features.tolist(), data.held_out.labels.tolist()) == ([[3, 0, 0], [0, 4, 0]], [1, 1])
    assert data.notes == (
        "data.test_file: the training file has the indices 1 to 3, so these features are left out: 0, 7",
    )
    assert read(tmp_path, train, "1 1:3\n", kind="libsvm", dim=4).held_out.features.tolist() == [[3, 0, 0, 0]]
    with pytest.raises(InputError, match="classes that the training file lacks: '0'"):
        read(tmp_path, train, "0 1:3\n", kind="libsvm")


def test_archives_of_tables_are_filled_and_scaled_by_the_training_file(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", X=[[1, 5], [2, 6], [6, 7]], y=[0.5, -4.0, 1.0])
    np.savez(tmp_path / "b.npz", X=[[np.nan, 9]], y=[8])
    section = {"kind": "npz", "file": "a.npz", "validation_file": "b.npz", "missing": "mean", "target": "max"}
    data = load(section, tmp_path)
    assert (data.validation.features.tolist(), data.validation.labels.tolist()) == ([[3, 9]], [2])
    np.savez(tmp_path / "b.npz", X=[[1, 2, 3]], y=[8])
    with pytest.raises(InputError, match=r"b\.npz: its features have the shape \[1, 3\]"):
        load(section, tmp_path)


def test_archives_of_images_have_the_scale_and_the_classes_of_the_training_file(tmp_path: Path) -> None:
    images = np.arange(24, dtype=np.uint8).reshape(3, 2, 4)
    np.savez(tmp_path / "a.npz", X=images, y=[0, 2, 1], Xt=images, yt=[0, 0, 0])

    def with_test(X: Any, y: Any, **keys: Any) -> Data:
        np.savez(tmp_path / "b.npz", X=X, y=y)
        return load({"kind": "npz", "file": "a.npz", "test_file": "b.npz", **keys}, tmp_path)

    data = with_test(images[1:], [[1.0], [0.0]])
    assert np.array_equal(data.held_out.features, data.features[1:])
    assert (data.held_out.labels.tolist(), data.held_out.classes) == ([1, 0], ("0", "1", "2"))
    for X, y, keys, words in (
        (images, [0, 1, 3], {}, "lacks: '3'"),
        (images / 255, [0, 1, 2], {}, "its inputs are float64, and those of the training file uint8"),
        (images, [0, 1], {}, "3 inputs and 2 labels"),
        (images, [0, 1, 2], {"test": ["Xt", "yt"]}, "data.test gives the same set"),
    ):
        with pytest.raises(InputError, match=words):
            with_test(X, y, **keys)


def test_a_share_for_validation_is_a_second_split_of_scikit_learn(tmp_path: Path) -> None:
    """Neither set affects the scaling, and a run scores the validation records."""
    section = {"kind": "iris", "held_out": 0.2, "validation": 0.25, "held_out_seed": 3, "normalise": "columns"}
    data = load(section, tmp_path)
    X, y = load_iris(return_X_y=True)
    rest, test, rest_labels, _ = train_test_split(X, y, test_size=0.2, random_state=3)
    train, validation, _, labels = train_test_split(rest, rest_labels, test_size=0.25, random_state=3)
    scaler = StandardScaler().fit(train)
    for records, expected in ((data, train), (data.held_out, test), (data.validation, validation)):
        np.testing.assert_allclose(records.features, scaler.transform(expected), atol=1e-12)
    result = fedsim.run(
        topology={"kind": "ring", "n": 3},
        problem={"kind": "multinomial", "l2": 0.1, "data": section},
        algorithm={"kind": "extra"},
        schedule={"horizon": 3},
        record={"metrics": ["validation_accuracy"]},
        folder=tmp_path,
    )
    predicted = (scaler.transform(validation) @ result.model().reshape(3, 4).T).argmax(axis=1)
    assert result.last("validation_accuracy") == pytest.approx(np.mean(predicted == labels))


def test_a_custom_source_keeps_its_own_key_validation(tmp_path: Path) -> None:
    @dataclass(frozen=True, kw_only=True)
    class Own(Iris):
        validation: str = "folds.txt"

    assert len(Own().load(LoadContext(tmp_path))) == 150


def test_a_sweep_notices_the_files_and_keys_that_are_not_set_change_no_hash(tmp_path: Path) -> None:
    section = {"kind": "csv", "file": "train", "label": "y"}
    assert not as_data(build("data", section)).keys() & {"test_file", "validation_file", "validation", "categorical"}
    problem = {"kind": "logistic", "data": {**section, "test_file": "test", "validation_file": "validation"}}
    scenario = {"topology": {"kind": "ring", "n": 3}, "problem": problem, "algorithm": {"kind": "extra"}}
    for name in ("train", "test", "validation"):
        (tmp_path / name).write_text(TRAIN)
    run = load_study({**scenario, "schedule": {"horizon": 1}}, base=tmp_path).runs[0]
    keys = {run.key()}
    for name in ("test", "validation"):
        (tmp_path / name).write_text(TRAIN + "5,u,no\n")
        keys.add(run.key())
    assert len(keys) == 3


@pytest.mark.parametrize("smallest", ["1", "0.5"])
@pytest.mark.parametrize("order", [1, -1])
def test_numbers_among_many_words_are_categories_if_the_user_confirms_it(
    tmp_path: Path, smallest: str, order: int
) -> None:
    """Neither the order of the rows nor the form of the smallest number decides. `categorical` removes the note."""
    cells = [smallest, "250.83", "428", "V57"][::order] * 3
    text = "code,y\n" + "".join(f"{cell},{place % 2}\n" for place, cell in enumerate(cells))
    with pytest.raises(InputError, match=r"'V57'.*data.allow: \[mixed_column\]"):
        read(tmp_path, text)
    data, declared = read(tmp_path, text, allow=["mixed_column"]), read(tmp_path, text, categorical=["code"])
    assert data.feature_names == declared.feature_names == (f"code={smallest}", "code=250.83", "code=428", "code=V57")
    (note,) = data.notes
    assert "'V57'" in note
    assert "data.categorical: [code]" in note
    assert declared.notes == ()


def test_declared_codes_are_never_read_as_amounts(tmp_path: Path) -> None:
    """Codes with few words, equal values or dates stay distinct. The error without the key names it."""
    rows = "".join(f"{k % 5}.5,{'1.10' if k % 2 else '1.1'},2024-01-0{1 + k % 3},{k % 3}\n" for k in range(20))
    text = f"a,b,c,y\n{rows}V1,1.1,2024-01-01,0\n"
    with pytest.raises(InputError, match=r"'V1' in record 20 .* data.categorical: \[b, c, y, a\]"):
        read(tmp_path, text, categorical=["b", "c", "y"])
    data = read(tmp_path, text, categorical=["a", "b", "c", "y"])
    assert (data.one_hot, data.classes) == ((("a", 6), ("b", 2), ("c", 3)), ("0", "1", "2"))


def test_arrays_and_frames_have_columns_of_codes(tmp_path: Path) -> None:
    X = np.array([[0.5, 10], [1.5, 2], [2.5, np.nan], [3.5, 2]])
    for given, key in ((X, 1), (pd.DataFrame(X, columns=["a", "b"]), "b")):
        data = Arrays(given=(given, [0, 1, 0, 1]), categorical=(key,), missing="mean").load(LoadContext(tmp_path))
        assert data.features.tolist() == [[0.5, 0, 1], [1.5, 1, 0], [2.5, 1, 0], [3.5, 1, 0]]


def test_test_rows_without_a_label_move_no_validation_record_into_the_test_set() -> None:
    train = pd.DataFrame({"a": [1.0, 2.0, 3.0], "y": [0.5, 1.5, 2.5]})
    test = pd.DataFrame({"a": [4.0, 5.0], "y": [np.nan, 3.5]})
    data = in_memory.as_data(train, test, label="y", missing="mean", validation=train + 10)
    assert (data.held_out.labels.tolist(), data.validation.labels.tolist()) == ([3.5], [10.5, 11.5, 12.5])


def test_the_error_on_numbers_shows_a_cell_that_cannot_be_read(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"'1,200\.25%' in record 1"):
        read(tmp_path, 'a,y\n-0.75,0\n"1,200.25%",1\n')


def test_long_codes_between_blanks_stay_different(tmp_path: Path) -> None:
    data = read(tmp_path, f"a y\n{2**70} 0\n{2**70 + 1} 1\n")
    assert data.feature_names == (f"a={2**70}", f"a={2**70 + 1}")


def test_least_squares_stay_sparse_if_the_test_file_is_too_large(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The training records alone would fit into memory, and would become dense for an exact mu."""
    monkeypatch.setattr(sparse_features, "memory", lambda: 1000)
    features = sparse.csr_array(np.eye(2)[np.arange(100) % 2])
    test = Data(features, np.ones(100), {}, "test", "regression")
    train = Data(features[:4], np.arange(4.0), {}, "train", "regression", held_out=test)
    problem = LeastSquares(train, [np.arange(4)], 0.1)
    assert sparse.issparse(problem.data.held_out.features)
