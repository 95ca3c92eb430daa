"""Records: what is read, how it is scaled, what is rejected."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import sklearn.datasets
from support.cases import records as load
from support.kinds import assert_covered

from fedsim.data.encoding import encode_labels
from fedsim.data.known import read_idx
from fedsim.data.source import LoadContext, Source
from fedsim.data.table import Data, normalised
from fedsim.errors import InputError

HERE = Path(".")


def refusal(spec: dict[str, Any], base: Path = HERE, n: int | None = None) -> str:
    """Return the message with which `spec` is rejected."""
    with pytest.raises(InputError) as error:
        load(spec, base, n)
    return str(error.value)


def csv(folder: Path, text: str, **keys: Any) -> dict[str, Any]:
    """Write a CSV file and return the spec that reads it."""
    (folder / "t.csv").write_text(text)
    return {"kind": "csv", "file": "t.csv", "label": "y", **keys}


BUNDLED = ["breast_cancer", "diabetes", "digits", "iris", "wine"]
GENERATED = ["teacher_network", "synthetic_lasso", "python_docs"]


def test_every_source_has_a_case() -> None:
    """Files and downloads have their tests in other files."""
    elsewhere = {
        "data/test_data_catalogue.py": "adult california_housing bike mnist fashion_mnist king_james presidents",
        "data/test_cifar.py": "cifar10 cifar100",
        "data/test_hugging_face.py": "huggingface",
        "data/test_missing.py": "csv parquet npz",
        "data/test_data.py": "text libsvm",
    }
    place = "BUNDLED, SYNTHETIC or GENERATED in tests/data/test_data.py"
    assert_covered("data", [*BUNDLED, *SYNTHETIC, *GENERATED], place, elsewhere)


@pytest.mark.parametrize("kind", GENERATED)
def test_generated_sets_are_finite_and_repeatable(kind: str) -> None:
    """Each record has a label, and the records differ."""
    first, second = (load({"kind": kind}, HERE, n=2) for _ in range(2))
    assert len(first.features) == len(first.labels)
    assert np.isfinite(first.features).all() & np.isfinite(first.labels).all()
    assert not np.array_equal(first.features[0], first.features[1])
    assert np.array_equal(first.features, second.features) & np.array_equal(first.labels, second.labels)


# bundled sets and scaling


@pytest.mark.parametrize("kind", BUNDLED)
def test_bundled_sets(kind: str) -> None:
    """Records, labels and names of the sets that scikit-learn carries are those of its loaders, to the last bit."""
    data = load({"kind": kind}, HERE)
    theirs = getattr(sklearn.datasets, f"load_{kind}")(**{"scaled": False} if kind == "diabetes" else {})
    assert data.features.dtype == np.float64
    assert np.array_equal(data.features, theirs.data)
    assert np.array_equal(data.labels, theirs.target)
    assert data.feature_names == tuple(theirs.feature_names)
    assert data.classes == tuple(map(str, theirs.get("target_names", ())))
    assert data.task == {"breast_cancer": "binary", "diabetes": "regression"}.get(kind, "multiclass")
    assert data.labels.dtype == (np.float64 if kind == "diabetes" else np.int64)


def test_held_out_records_are_those_that_scikit_learn_takes() -> None:
    """`held_out: 0.2` is `train_test_split(test_size=0.2)`, record for record."""
    from sklearn.model_selection import train_test_split

    whole, split = load({"kind": "iris"}, HERE), load({"kind": "iris", "held_out": 0.2, "held_out_seed": 3}, HERE)
    kept, other = train_test_split(whole.features, test_size=0.2, random_state=3)
    assert split.held_out is not None
    assert np.array_equal(split.features, kept)
    assert np.array_equal(split.held_out.features, other)


def test_normalise_columns() -> None:
    """`columns` gives every column mean 0 and deviation 1."""
    data = load({"kind": "wine", "normalise": "columns"}, HERE)
    np.testing.assert_allclose(data.features.mean(axis=0), 0, atol=1e-12)
    np.testing.assert_allclose(data.features.std(axis=0), 1, atol=1e-12)


@pytest.mark.parametrize("how", ["rows", "both"])
def test_normalise_rows(how: str) -> None:
    """`rows` and `both` give every record Euclidean norm 1."""
    data = load({"kind": "wine", "normalise": how}, HERE)
    np.testing.assert_allclose(np.linalg.norm(data.features, axis=1), 1, atol=1e-12)


@pytest.mark.parametrize("how", ["columns", "channels"])
def test_whole_numbers_are_scaled_as_others(tmp_path: Path, how: str) -> None:
    """Images of int64 have mean 0 and deviation 1 over each column, or channel, to the last digits."""
    np.savez(tmp_path / "t.npz", X=np.arange(24).reshape(4, 2, 3) % 5, y=np.array([0, 1, 0, 1]))
    features = load({"kind": "npz", "file": "t.npz", "normalise": how}, tmp_path).features
    over = (0, 2) if how == "channels" else 0
    np.testing.assert_allclose(features.mean(axis=over), 0, atol=1e-12)
    np.testing.assert_allclose(features.std(axis=over), 1, atol=1e-12)
    assert "leave it out" in refusal({"kind": "npz", "file": "t.npz", "bias": True}, tmp_path)


def test_bias_is_added_after_scaling() -> None:
    """The intercept is a last column of ones, whatever the scaling."""
    data = load({"kind": "wine", "normalise": "both", "bias": True}, HERE)
    assert data.features.shape == (178, 14)
    assert np.all(data.features[:, -1] == 1.0)
    assert data.feature_names[-1] == "bias"


def test_pixels_that_never_vary_stay_zero() -> None:
    """Standardised digits have no NaN: pixels that never vary are 0."""
    raw, scaled = load({"kind": "digits"}, HERE), load({"kind": "digits", "normalise": "columns"}, HERE)
    flat = np.ptp(raw.features, axis=0) == 0
    assert flat.any()
    assert np.all(scaled.features[:, flat] == 0)
    assert np.isfinite(scaled.features).all()


def test_signs() -> None:
    """A binary set gives its labels as -1 and +1 in class order; a multiclass set refuses to."""
    data = load({"kind": "breast_cancer"}, HERE)
    assert data.classes == ("malignant", "benign")
    assert set(data.signs) == {-1.0, 1.0}
    assert np.array_equal(data.signs > 0, data.labels == 1)
    with pytest.raises(InputError, match="multiclass"):
        _ = load({"kind": "iris"}, HERE).signs


# the user's files


def test_csv_with_text(tmp_path: Path) -> None:
    """Text columns become one column per value in sorted order; text labels become classes in sorted order."""
    data = load(csv(tmp_path, "a,colour,y\n1,red,no\n2,blue,yes\n3.5,red,no\n"), tmp_path)
    assert data.feature_names == ("a", "colour=blue", "colour=red")
    assert np.array_equal(data.features, [[1, 0, 1], [2, 1, 0], [3.5, 0, 1]])
    assert (data.task, data.classes, data.labels.tolist()) == ("binary", ("no", "yes"), [0, 1, 0])
    assert list(data.columns["colour"]) == ["red", "blue", "red"]


def test_csv_drop_keeps_the_column_for_partitions(tmp_path: Path) -> None:
    """A dropped column is no feature, but is still there to split by."""
    data = load(csv(tmp_path, "a,site,y\n1,u,0.5\n2,v,0.25\n4,v,1.5\n", drop=["site"]), tmp_path)
    assert data.feature_names == ("a",)
    assert data.task == "regression"
    assert list(data.columns["site"]) == ["u", "v", "v"]


def test_parquet_equals_csv(tmp_path: Path) -> None:
    """The same table gives the same records from CSV and from Parquet, without the index that pandas adds."""
    import pyarrow.csv
    import pyarrow.parquet

    spec = csv(tmp_path, "a,b,c,y\n1,true,x,1\n2,false,z,0\n3,true,x,1\n")
    table = pyarrow.csv.read_csv(tmp_path / "t.csv").append_column("__index_level_0__", [[7, 3, 9]])
    pyarrow.parquet.write_table(table, tmp_path / "t.parquet")
    one = load(spec, tmp_path)
    two = load({"kind": "parquet", "file": "t.parquet", "label": "y"}, tmp_path)
    assert np.array_equal(one.features, two.features)
    assert np.array_equal(one.labels, two.labels)
    assert one.feature_names == two.feature_names == ("a", "b", "c=x", "c=z")


def test_npz(tmp_path: Path) -> None:
    """An archive gives features, labels, and every other array of the same length as a column."""
    X = np.arange(8.0).reshape(4, 2)
    np.savez(tmp_path / "t.npz", X=X, y=np.array(["b", "a", "a", "b"]), client=np.array([0, 0, 1, 1]), other=np.eye(3))
    data = load({"kind": "npz", "file": "t.npz"}, tmp_path)
    assert np.array_equal(data.features, X)
    assert (data.classes, data.labels.tolist()) == (("a", "b"), [1, 0, 0, 1])
    assert list(data.columns) == ["client"]


def test_npz_with_training_arrays_as_test(tmp_path: Path) -> None:
    """A test set that names the training arrays is rejected with the reason."""
    np.savez(tmp_path / "t.npz", X=np.arange(8.0).reshape(4, 2), y=np.array([1, 0, 0, 1]))
    assert "Name two other arrays" in refusal({"kind": "npz", "file": "t.npz", "test": ["X", "y"]}, tmp_path)


def test_libsvm(tmp_path: Path) -> None:
    """LIBSVM lines become dense rows; indices start at 1; labels -1 and +1 are two classes."""
    (tmp_path / "t.svm").write_text("+1 1:0.5 3:2 # a comment\n-1 2:1\n\n+1 1:1 2:4 3:1\n")
    data = load({"kind": "libsvm", "file": "t.svm"}, tmp_path)
    assert np.array_equal(data.features, [[0.5, 0, 2], [0, 1, 0], [1, 4, 1]])
    assert (data.classes, data.signs.tolist()) == (("-1", "1"), [1, -1, 1])
    wide = load({"kind": "libsvm", "file": "t.svm", "dim": 5, "constant": "keep"}, tmp_path)
    assert wide.features.shape == (3, 5)


def test_task_can_be_said(tmp_path: Path) -> None:
    """Whole-numbered labels are rejected until the task is said, then taken as said."""
    spec = csv(tmp_path, "a,y\n1,1\n2,2\n3,3\n")
    assert "task: classification or task: regression" in refusal(spec, tmp_path)
    assert load({**spec, "task": "classification"}, tmp_path).task == "multiclass"
    assert load({**spec, "task": "regression"}, tmp_path).labels.tolist() == [1.0, 2.0, 3.0]


def test_constant_columns_can_be_dropped(tmp_path: Path) -> None:
    """A constant column is rejected, and the error names it, and left out or kept where that is said."""
    spec = csv(tmp_path, "a,b,y\n1,7,0.5\n2,7,1.5\n")
    assert "'b'" in refusal(spec, tmp_path)
    assert "constant: drop" in refusal(spec, tmp_path)
    assert load({**spec, "constant": "drop"}, tmp_path).feature_names == ("a",)
    assert load({**spec, "constant": "keep"}, tmp_path).feature_names == ("a", "b")


@pytest.mark.parametrize(
    ("text", "keys", "words"),
    [
        ("a,b,y\n1,2,0\n,3,1\n2,4,1\n", {}, ["'a'", "1 missing", "record 1"]),
        ("a,b,y\n1,u,0\n2,,1\n", {}, ["'b'", "missing", "drop: [b]"]),
        ("a,y\n1,0\n2,\n", {}, ["'y'", "missing"]),
        ("a,y\n1,0\ninf,1\n", {}, ["'a'", "infinite"]),
        ("a,y\n1,no\n2,no\n", {}, ["belong to the class", "'no'"]),
        ("a,y\n", {}, ["no records"]),
        ("y\n1\n0\n", {}, ["no columns except for the label 'y'"]),
        ("a,y\n1,0\n2,1\n", {"label": "Y"}, ["no column 'Y'", "'a', 'y'"]),
        ("age,y\n1,0\n2,1\n", {"drop": ["aje"]}, ["drop", "did you mean 'age'"]),
        ("a,a,y\n1,2,0\n2,3,1\n", {}, ["two columns", "'a'"]),
        ("a,b,y\n1,2020-01-01,0\n2,2020-01-02,1\n", {}, ["'b'", "contains dates, but inputs are numbers or text"]),
        ("a,y\n1,no\n2,yes\n", {"task": "regression"}, ["contains text", "needs numbers"]),
        ("a,y\n1,2,3\n", {}, ["not a readable CSV"]),
    ],
)
def test_tables_that_are_refused(tmp_path: Path, text: str, keys: dict[str, Any], words: list[str]) -> None:
    """A table that cannot be learned from is rejected, naming the column and what is wrong with it."""
    message = refusal({**csv(tmp_path, text), **keys}, tmp_path)
    for word in words:
        assert word in message


def test_identifiers_are_refused(tmp_path: Path) -> None:
    """A text column with thousands of values is taken for an identifier, not blown up to thousands of features."""
    lines = "".join(f"{i},id{i},{i % 2}\n" for i in range(1500))
    assert "1500 different values" in refusal(csv(tmp_path, "a,b,y\n" + lines), tmp_path)


def test_arrays_that_are_refused(tmp_path: Path) -> None:
    """NPZ files with NaN, wrong shapes, pickles or missing arrays are rejected with the reason."""
    X, y = np.arange(6.0).reshape(3, 2), np.array([0, 1, 1])
    bad = X.copy()
    bad[1, 0] = np.nan
    cases = {
        "record 1": {"X": bad, "y": y},
        "Use the shapes": {"X": X, "y": y[:2]},
        "no array 'X'": {"features": X, "y": y},
        "not an NPZ file": {"X": X, "y": np.array([{}, {}, {}], dtype=object)},
    }
    for words, arrays in cases.items():
        np.savez(tmp_path / "t.npz", **arrays)  # pyright: ignore[reportArgumentType]
        assert words in refusal({"kind": "npz", "file": "t.npz"}, tmp_path)
    (tmp_path / "t.npz").write_text("no archive")
    assert "not an NPZ file" in refusal({"kind": "npz", "file": "t.npz"}, tmp_path)


@pytest.mark.parametrize(
    ("line", "word"), [("1 a:2", "'label index:value ...'"), ("1 3:1 3:2", "unique"), ("1 -1:1", "index -1")]
)
def test_libsvm_lines_that_are_refused(tmp_path: Path, line: str, word: str) -> None:
    """A broken LIBSVM file is rejected with what is wrong, and what a line needs."""
    (tmp_path / "t.svm").write_text(f"0 1:1\n{line}\n")
    assert word in refusal({"kind": "libsvm", "file": "t.svm"}, tmp_path)


def test_missing_file(tmp_path: Path) -> None:
    """A file that does not exist is rejected with the full path that was tried."""
    message = refusal({"kind": "csv", "file": "none.csv", "label": "y"}, tmp_path)
    assert str(tmp_path / "none.csv") in message


# the spec itself


def test_unknown_kind_and_keys() -> None:
    """Wrong names and values are all reported at once, with the nearest right name."""
    assert "did you mean 'breast_cancer'" in refusal({"kind": "breast_canser"})
    message = refusal({"kind": "csv", "fil": "a.csv", "label": "y", "normalise": "cols"})
    assert "did you mean 'file'" in message
    assert "data.normalise" in message
    assert "data.file: this key is missing" in message


# synthetic sets


SYNTHETIC = ["synthetic_regression", "synthetic_classification", "dadao_regression", "dadao_classification"]


@pytest.mark.parametrize("kind", SYNTHETIC)
def test_synthetic_depends_on_seed_and_node_only(kind: str) -> None:
    """A node's records do not depend on the number of nodes; another seed gives others; global state is not used."""
    np.random.seed(0)  # noqa: NPY002
    before = np.random.get_state()[1].copy()  # noqa: NPY002  # pyright: ignore
    few, many = load({"kind": kind}, HERE, n=2), load({"kind": kind}, HERE, n=5)
    assert np.array_equal(few.features, many.features[:200])
    assert np.array_equal(few.labels, many.labels[:200])
    assert np.array_equal(many.columns["node"], np.repeat(np.arange(5), 100))
    assert not np.array_equal(few.features, load({"kind": kind, "seed": 1}, HERE, n=2).features)
    assert np.array_equal(np.random.get_state()[1], before)  # noqa: NPY002  # pyright: ignore


def test_synthetic_needs_nodes() -> None:
    """A synthetic set without the number of nodes is rejected."""
    assert "number of nodes" in refusal({"kind": "synthetic_regression"})


def test_heterogeneity_moves_local_minimisers() -> None:
    """Without heterogeneity or noise all nodes have one least-squares solution; with it they lie about h apart."""

    def solutions(h: float) -> np.ndarray:
        data = load({"kind": "synthetic_regression", "noise": 0, "dim": 5, "heterogeneity": h}, HERE, n=40)
        pairs = zip(np.split(data.features, 40), np.split(data.labels, 40), strict=True)
        return np.stack([np.linalg.lstsq(a, c, rcond=None)[0] for a, c in pairs])

    same, apart = solutions(0.0), solutions(3.0)
    np.testing.assert_allclose(same, same[:1].repeat(40, axis=0), atol=1e-10)
    assert 2.0 < apart.std(axis=0).mean() < 4.0


def test_shift_moves_features() -> None:
    """`shift` moves the mean of a node's features by about that much per coordinate."""
    spec = {"kind": "synthetic_classification", "samples": 400, "shift": 2.0, "classes": 3}
    data = load(spec, HERE, n=50)
    means = np.stack([part.mean(axis=0) for part in np.split(data.features, 50)])
    assert 1.7 < means.std() < 2.3
    assert data.task == "multiclass"


def test_the_data_of_dadao() -> None:
    """The DADAO regression nodes have unrelated positive coefficients up to 100, times a factor up to 5."""
    data = load({"kind": "dadao_regression", "dim": 3, "noise": 0, "samples": 50}, HERE, n=200)
    pairs = zip(np.split(data.features, 200), np.split(data.labels, 200), strict=True)
    found = np.stack([np.linalg.lstsq(a, c, rcond=None)[0] for a, c in pairs])
    assert found.min() >= -1e-9
    assert found.max() <= 500
    assert 110 < found.mean() < 142  # 50 * 2.505 = 125, four standard errors of 200 nodes


def test_idx_files(tmp_path: Path) -> None:
    """An idx file of bytes is read in its own shape, gzipped or not."""
    import gzip

    images = np.arange(24, dtype=np.uint8).reshape(2, 3, 4)
    content = bytes([0, 0, 8, 3]) + np.array([2, 3, 4], dtype=">u4").tobytes() + images.tobytes()
    (tmp_path / "a").write_bytes(content)
    (tmp_path / "a.gz").write_bytes(gzip.compress(content))
    assert np.array_equal(read_idx(tmp_path / "a"), images)
    assert np.array_equal(read_idx(tmp_path / "a.gz"), images)


@pytest.mark.parametrize(
    ("change", "encoding"),
    [
        (lambda text: text, "utf-16"),
        (lambda text: "sep=,\n" + text, "utf-8-sig"),
        (lambda text: text.replace("\n", ",\n") + ",,,\n  \n", "utf-8"),
        (lambda text: text.replace(",", ", "), "utf-8"),
        (lambda text: "Survey; 2026\n\n" + text.replace(",", ";").replace(".", ","), "utf-8"),
        (lambda text: "# " + text, "utf-8"),
        (lambda text: "".join(f"{i},{line}\n" for i, line in zip(["", 0, 1], text.split(), strict=True)), "utf-8"),
    ],
    ids=["UTF-16", "separator in the first line", "empty column and rows", "blanks", "title", "savetxt", "index"],
)
def test_what_spreadsheets_leave_around_a_table_is_no_part_of_it(tmp_path: Path, change, encoding) -> None:
    """The same numbers, names and classes, however the file was saved."""
    text, section = "a,city,y\n1.5,Bonn,no\n2.5,K\u00f6ln,yes\n", {"kind": "csv", "file": "t.csv", "label": "y"}
    (tmp_path / "t.csv").write_text(change(text), encoding=encoding)
    data = load(section, tmp_path)
    assert data.features.tolist() == [[1.5, 1, 0], [2.5, 0, 1]]
    assert (data.feature_names, data.classes) == (("a", "city=Bonn", "city=K\u00f6ln"), ("no", "yes"))


def test_what_may_be_thousands_or_decimals_is_refused(tmp_path: Path) -> None:
    """With tabs, 1,200 is ambiguous, and so is 1.200 with semicolons, unless other numbers show the meaning."""
    for rows in ("a\ty\n1,200\t1\n3,400\t2\n", "a;y\n1.200;1\n3.400;2\n"):
        assert "3400 or 3.400" in refusal(csv(tmp_path, rows), tmp_path)
    assert load(csv(tmp_path, "a\ty\n1,200\t0,5\n3,400\t1\n"), tmp_path).features.tolist() == [[1.2], [3.4]]


def test_numbers_are_not_taken_for_names_because_one_of_them_is_not_written_as_one(tmp_path: Path) -> None:
    """A remark or a separator of thousands makes a column text: it is named, not given a feature for each number."""
    for odd in ("about 3", "12,34.5", "€3"):
        (tmp_path / "t.csv").write_text(f'a,y\n1.5,0\n2.5,1\n"{odd}",0\n')
        with pytest.raises(InputError, match=f"'a' holds numbers, but '{odd}' in record 2"):
            load({"kind": "csv", "file": "t.csv", "label": "y"}, tmp_path)
    (tmp_path / "t.csv").write_text("floor,y\n1,0\n2,1\nG,0\n")
    with pytest.raises(InputError, match=r"text such as 'G'.*data.categorical: \[floor\]"):
        load({"kind": "csv", "file": "t.csv", "label": "y"}, tmp_path)


def test_tables_as_europe_writes_them_and_all_holes_at_once(tmp_path: Path) -> None:
    """Semicolons, tabs and decimal commas are seen; every column with missing values is named in one message."""
    for between, point in ((";", ","), (";", "."), ("\t", "."), ("\t", ","), (",", ".")):
        rows = [["a", "b", "y"], [f"1{point}5", "2", "0"], [f"-0{point}25", "3", "1"]]
        (tmp_path / "t.csv").write_text("\n".join(between.join(row) for row in rows))
        assert load({"kind": "csv", "file": "t.csv", "label": "y"}, tmp_path).features.tolist() == [
            [1.5, 2],
            [-0.25, 3],
        ]
    (tmp_path / "t.csv").write_text("a,b,y\n1,,0\n,u,1\n3,v,1\n")
    with pytest.raises(InputError, match=r"'a' has 1 missing.*'b' has 1 missing.*drop the columns \(drop: \[a, b\]\)"):
        load({"kind": "csv", "file": "t.csv", "label": "y"}, tmp_path)


def test_columns_of_float32_are_summed_in_float64() -> None:
    """Many records with a large mean get the scaling of float64, and keep their type."""
    features = np.random.default_rng(0).normal(2000, 5, (200_000, 2)).astype(np.float32)
    exact = features.astype(np.float64)
    scaled = normalised(Data(features, np.zeros(len(features)), {}, "large", "regression"), "columns").features
    assert scaled.dtype == np.float32
    assert np.abs(scaled - (exact - exact.mean(axis=0)) / exact.std(axis=0)).max() < 1e-4


def test_large_whole_numbers_are_different_classes() -> None:
    """Class names have all digits of a whole number."""
    for labels in (np.array([1000001, 1000002]), np.array([1000001.0, 1000002.0])):
        assert encode_labels(labels, "ids", "y")[2] == ("1000001", "1000002")


@pytest.mark.parametrize("stored_shape", [(12,), (4, 3)])
def test_channels_are_those_of_the_given_shape(stored_shape: tuple[int, ...]) -> None:
    """With `shape`, `normalise: channels` scales the channels of the reshaped records."""
    images = np.random.default_rng(0).normal(3, 2, (5, 2, 2, 3))

    class Stored(Source):
        def read(self, around: LoadContext) -> Data:
            return Data(images.reshape(5, *stored_shape), np.zeros(5), {}, "images", "regression")

    scaled = Stored(normalise="channels", shape=[2, 2, 3]).load(LoadContext(Path())).features
    axes = (0, 2, 3)
    assert np.allclose(scaled, (images - images.mean(axes, keepdims=True)) / images.std(axes, keepdims=True))
