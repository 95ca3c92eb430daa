"""Tables as people have them: forms that pandas or a plain CSV reader would misread, and formats other than CSV."""

from __future__ import annotations

import bz2
import gzip
import lzma
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from support.cases import records as load

from fedsim.data.files import Arrays
from fedsim.data.readers.csv_table import csv_columns
from fedsim.data.readers.formats import table_columns
from fedsim.data.source import LoadContext
from fedsim.data.table import Data, summary
from fedsim.errors import InputError
from fedsim.formats.text import rows


def read(folder: Path, text: str, file: str = "t.csv", **keys: Any) -> Data:
    """Write a table and read it."""
    (folder / file).write_text(text, encoding="utf-8", newline="")
    return load({"kind": "csv", "file": file, "label": "y", **keys}, folder)


SEEDS = "15.2,14.8,Kama\n14.9,14.6,Kama\n17.1,15.9,Rosa\n18.3,16.2,Rosa\n"


@pytest.mark.parametrize(
    ("text", "keys", "names", "first"),
    [
        (SEEDS, {"label": 2}, ("0", "1"), [15.2, 14.8]),
        ("u,v,g\nu,w,g\nx,v,b\nx,w,b\n", {"label": "2"}, ("0=u", "0=x", "1=v", "1=w"), [1, 0, 1, 0]),
        ("39,13,yes\n28,9,no\n28,10,no\n", {"label": 2}, ("0", "1"), [39, 13]),
        ("3,9\n5,8\n7,6\n", {"label": 1, "header": False, "task": "regression"}, ("0",), [3]),
        ("3,9\n5,8\n7,6\n", {"label": 9, "header": True, "task": "regression"}, ("3",), [5]),
        ("2019,2020,2021,y\n3,4,5,1.5\n4,6,6,2.5\n", {}, ("2019", "2020", "2021"), [3, 4, 5]),
        (
            "place,1952,1960,y\nBonn,3,4,1.5\nKiel,4,6,2.5\n",
            {},
            ("place=Bonn", "place=Kiel", "1952", "1960"),
            [1, 0, 3, 4],
        ),
        ('"a" "y"\n"r1" 1.5 2\n"r2" 2.5 3.5\n', {}, ("a",), [1.5]),
        ('"a","b","y"\n"4",1.5,2,0.5\n"7",2.5,3,1.5\n', {}, ("a", "b"), [1.5, 2]),
        ("a,b,y\n1.5,2,0.5,,\n2.5,3,1.5,,\n", {}, ("a", "b"), [1.5, 2]),
        ("a  b   y\n1.5 2  0.5\n 2.5 -3 1.5\n", {}, ("a", "b"), [1.5, 2]),
        ("a;b;y\n−1,5;'x';2,5\n2,5;'z';−3,5\n", {}, ("a", "b=x", "b=z"), [-1.5, 1, 0]),
        ("'a','b','y'\n'1.5','x, z','2'\n'2.5','w','3.5'\n", {}, ("a", "b=w", "b=x, z"), [1.5, 0, 1]),
        ("a;y;note\n1,5;250,5;v1.2\n2,5;410,25;2.5\n", {"drop": ["note"]}, ("a",), [1.5]),
        ("a|b|y\n1,2,3|1|0.5\n1,3,3|2|1.5\n", {}, ("a=1,2,3", "a=1,3,3", "b"), [1, 0, 1]),
    ],
)
def test_what_stands_around_the_records_is_recognised(
    tmp_path: Path, text: str, keys: dict[str, Any], names: tuple[str, ...], first: list[float]
) -> None:
    """Missing headers, labels of rows, trailing separators, blanks, quotes and signs leave names and numbers right."""
    data = read(tmp_path, text, **keys)
    assert data.feature_names == names
    assert data.features[0].tolist() == first


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("3,9\n5,8\n7,6\n", ["data.header: the first line", "'3', '9'", "header: true"]),
        ("Size,,Price\na,b,y\n1.5,2,3\n2.5,3,4\n", ["two header lines", "'a', 'b', 'y'"]),
        ("a,b,y\nkg,m,s\n1.5,2,3\n2.5,3,4\n", ["two header lines", "'kg', 'm', 's'"]),
        ("w,x,y\n80 kg,1,2.5\n75.5 kg,2,3\n91 kg,3,1\n", ["'w' has numbers with a unit", "drop: [w]"]),
        ("d,x,y\n05.03.2024,1,2\n17.03.2024,2,3\n", ["'d' contains dates such as '05.03.2024'", "drop: [d]"]),
        ("d,x,y\n5 Mar 2024,1,2\n17 April 2024,2,3\n", ["'d' contains dates"]),
        ("a;y;b\n1,5;250,5;1.2\n2,5;410,25;2.5\n", ["'1,5' in column 'a' has a decimal comma", "'1.2' in column 'b'"]),
        (",a,y\n0,Bonn,1.5,2\n1,Kiel,2.5,4\n", ["row 1 has 4 cells under 3 names"]),
        ("a,b,y\n1,2,3\nx, z,4,5,6\n", ["5 cells under 3 names"]),
        ("Y2,x\n1,2\n2,3\n", ["did you mean 'Y2'"]),
        (SEEDS, ["no column 'y'", "The columns have no names", "label: 2"]),
    ],
)
def test_what_can_be_read_in_two_ways_is_an_error(tmp_path: Path, text: str, words: list[str]) -> None:
    """The message names the cells that contradict each other, and what to do."""
    with pytest.raises(InputError) as error:
        read(tmp_path, text)
    for word in words:
        assert word in str(error.value)


def test_names_of_64_bits_stay_different(tmp_path: Path) -> None:
    """Hashes and longer numbers give as many clients as there are names."""
    for digits in ("14627333968358193854 14627333968358193855 7", f"{10**24} {10**24 + 1} 5"):
        names = digits.split()
        (tmp_path / "t.csv").write_text("client,y\n" + "".join(f"{name},0\n" for name in names))
        assert [str(name) for name in csv_columns(tmp_path / "t.csv")["client"]] == names
    (tmp_path / "t.csv").write_text(f"client,y\n{2**60 + 1},0\n,1\n")
    assert list(csv_columns(tmp_path / "t.csv")["client"]) == [str(2**60 + 1), None]


@pytest.mark.parametrize("separator", [",", " "])
@pytest.mark.parametrize("header", ["", "0 1\n"])
@pytest.mark.parametrize("row", [0, 1])
def test_integers_beyond_the_largest_float_keep_their_digits(separator: str, header: str, row: int) -> None:
    """A cell with 400 digits is read as text, also in the first line, which might be a header."""
    names = ["7", "5", "3"]
    names[row] = "9" * 400
    text = header + "".join(f"{name} 1\n" for name in names)
    assert list(csv_columns(text.replace(" ", separator).encode())["0"]) == names


@pytest.mark.slow
def test_a_large_file_is_read_as_pandas_reads_it(tmp_path: Path) -> None:
    """Line breaks in quotes, gaps, and columns whose type changes far below the beginning do not move any cell."""
    n = 40_000
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({
        "x": rng.normal(size=n),
        "k": rng.integers(0, 9, n),
        "review": np.where(rng.random(n) < 0.5, "Good.\nWorks, well", 'He said "no"'),
        "late": np.where(np.arange(n) < n - 5, "3", "2.5"),
        "gap": np.where(rng.random(n) < 0.1, np.nan, rng.integers(0, 9, n)),
        "y": rng.normal(size=n),
    })  # fmt: skip
    for dropped in ([], ["late"]):
        frame.drop(columns=dropped).to_csv(tmp_path / "t.csv", index=False)
        columns, expected = csv_columns(tmp_path / "t.csv", label="y"), pd.read_csv(tmp_path / "t.csv")
        assert list(columns) == list(expected)
        for name, values in columns.items():
            assert np.array_equal(values, expected[name].to_numpy(values.dtype), equal_nan=values.dtype.kind == "f")
    keys = {"drop": ["review"], "missing": "mean", "task": "regression"}
    data = load({"kind": "csv", "file": "t.csv", "label": "y", **keys}, tmp_path)
    filled = frame["gap"].fillna(frame["gap"].mean())
    np.testing.assert_allclose(data.features, np.column_stack([frame["x"], frame["k"], filled]))


def test_other_formats_are_read_as_their_csv_file(tmp_path: Path) -> None:
    """Compressed files, JSON, Stata, Arrow and ARFF give the same features and labels."""
    frame = pd.DataFrame({"a": [1.5, 2.5, 4.0], "b": ["u", "v", "u"], "y": [0.5, 1.0, 2.5]})
    text = frame.to_csv(index=False)
    for ending, packed in (("gz", gzip.compress), ("bz2", bz2.compress), ("xz", lzma.compress)):
        (tmp_path / f"t.csv.{ending}").write_bytes(packed(text.encode()))
    with zipfile.ZipFile(tmp_path / "t.csv.zip", "w") as archive:
        archive.writestr("folder/t.csv", text)
    frame.to_json(tmp_path / "t.jsonl", orient="records", lines=True)
    frame.to_json(tmp_path / "t.json", orient="records")
    frame.to_stata(tmp_path / "t.dta")
    frame.to_feather(tmp_path / "t.feather")
    attributes = "% flowers\n@relation t\n@attribute a numeric\n@ATTRIBUTE 'b' {u, v}\n@attribute y real\n@data\n"
    (tmp_path / "t.arff").write_text(attributes + "1.5,u,0.5\n2.5,'v',1\n% a comment\n4,u,2.5\n")
    expected = read(tmp_path, text)
    names = [path.name for path in tmp_path.iterdir()]
    assert len(names) == 10
    for name in names:
        data = load({"kind": "csv", "file": name, "label": "y"}, tmp_path)
        assert (data.feature_names, data.features.tolist()) == (expected.feature_names, expected.features.tolist()), (
            name
        )
        assert data.labels.tolist() == [0.5, 1.0, 2.5]
    np.save(tmp_path / "t.npy", frame[["a", "y"]].to_numpy())
    assert load({"kind": "csv", "file": "t.npy", "label": 1}, tmp_path).features.tolist() == [[1.5], [2.5], [4.0]]


def test_a_format_that_is_not_read_comes_with_its_conversion(tmp_path: Path) -> None:
    """The message is a command, or names the package that is needed."""
    for name, words in {
        "t.rds": "Rscript -e \"write.csv(readRDS('t.rds'), 't.csv', row.names=FALSE)\"",
        "t.pkl": "pandas.read_pickle('t.pkl').to_parquet('t.parquet')",
        "t.npz": "data.kind: npz",
        "t.csv": "not a text file",
    }.items():
        (tmp_path / name).write_bytes(b"\0\1\2\3" * 9)
        with pytest.raises(InputError) as error:
            load({"kind": "csv", "file": name, "label": "y"}, tmp_path)
        assert words in str(error.value)
    np.savez(tmp_path / "o.npz", X=np.eye(3), y=np.array(["a", "b", "a"], object))
    with pytest.raises(InputError, match=r"'y' contains Python objects. Save text as y.astype\(str\)"):
        load({"kind": "npz", "file": "o.npz"}, tmp_path)


def test_notes_on_names_and_totals_and_the_line_of_check(tmp_path: Path) -> None:
    """A column with a value for each record, and allowed totals, are notes. The summary lists all columns."""
    rows = "".join(f"Street {chr(65 + k)},{'uv'[k % 2]},{k + 0.5},{2 * k}.5\n" for k in range(6))
    data = read(tmp_path, "street,kind,area,y\n" + rows + "Total,,18,33\n", missing="drop", allow=["total_row"])
    assert len(data) == 6
    assert any("'street' has 6 different values in 6 records" in note for note in data.notes)
    assert any("begins with 'Total'" in note for note in data.notes)
    assert summary(data) == {
        "name": "t.csv",
        "records": 6,
        "label": "y",
        "task": "numbers",
        "numbers": ["area"],
        "one_hot": {"street": 6, "kind": 2},
    }


@pytest.mark.parametrize(
    ("head", "row", "label", "names"),
    [
        ("genre,y", "A|{0},{0}", "y", ("genre=A|0", "genre=A|1")),
        ("a,page,y", "{0},x&amp;{0},{0}", "y", ("a", "page=x&amp;0", "page=x&amp;1")),
        ("400.5,400.1,kind", "{0}.5,{0},k{0}", "kind", ("400.5", "400.1")),
        ("a,b,y", "a,{0}b,y{0}", "y", ("a=a", "b=0b", "b=1b")),
    ],
)
def test_marks_within_text_and_unusual_names_leave_the_header(
    tmp_path: Path, head: str, row: str, label: str, names: tuple[str, ...]
) -> None:
    """A mark in the text of every record is no separator, and the line with the label's name is the header."""
    text = "\n".join([head, *(row.format(k % 2) for k in range(30))])
    assert read(tmp_path, text, label=label, constant="keep").feature_names == names


def test_a_point_beside_decimal_commas_is_never_a_decimal_point(tmp_path: Path) -> None:
    """1.250 is 1250 in such a table: it must not become 1.25."""
    with pytest.raises(InputError, match=r"'a' holds numbers, but '1\.250' in record 1"):
        read(tmp_path, "a;b;y\n900;0,25;1,5\n1.250;1,25;2,5\n1.300;2,25;0,5\n")


@pytest.mark.parametrize("form", ["({})", "{}-"])
def test_mostly_negative_amounts_of_accountants_are_no_categories(tmp_path: Path, form: str) -> None:
    rows = [f"{form.format(k + 0.25)},{k % 2}" for k in range(5)]
    with pytest.raises(InputError, match=r"'a' holds numbers, but .*0\.25.* in record 2"):
        read(tmp_path, "\n".join(["a,y", "0.5,0", "3,1", *rows]))


def test_truth_values_of_arff_are_categories(tmp_path: Path) -> None:
    text = "@relation golf\n@attribute windy {TRUE, FALSE}\n@attribute y {1, 2, none}\n@data\nTRUE,1\nFALSE,2\nTRUE,2\n"
    data = read(tmp_path, text, "golf.arff")
    assert (data.feature_names, data.classes) == (("windy=FALSE", "windy=TRUE"), ("1", "2"))


@pytest.mark.parametrize("end", ["", " % a comment", "\n5,6"])
def test_weights_of_arff_records_are_refused(tmp_path: Path, end: str) -> None:
    """They would otherwise become values of the last column."""
    with pytest.raises(InputError, match="weights in braces"):
        read(tmp_path, "@relation t\n@attribute a real\n@attribute y real\n@data\n1,2\n3,4, {0.5}" + end, "t.arff")


def test_long_identifiers_with_gaps_stay_different(tmp_path: Path) -> None:
    """A Parquet file has the same columns under `kind: csv` as under `kind: parquet`."""
    pq.write_table(pa.table({"id": [2**53, 2**53 + 1, None], "y": [0.5, 1.0, 2.5]}), tmp_path / "t.parquet")
    for kind in ("csv", "parquet"):
        data = load({"kind": kind, "file": "t.parquet", "label": "y", "missing": "drop"}, tmp_path)
        assert data.feature_names == (f"id={2**53}", f"id={2**53 + 1}")


def test_frames_that_arrow_cannot_hold_are_read_as_arrays(tmp_path: Path) -> None:
    numbers = np.arange(12.0).reshape(4, 3) % 5
    frame = pd.DataFrame(numbers, columns=["a", "a", "b"])
    for given in (frame, pd.DataFrame(numbers).astype(pd.SparseDtype(float, 0))):
        data = Arrays(given=(given, [0, 1, 0, 1])).read(LoadContext(base=tmp_path))
        np.testing.assert_array_equal(data.features, numbers)


def test_row_numbers_in_json_of_pandas_are_no_feature(tmp_path: Path) -> None:
    text = pd.DataFrame({"a": [1.5, 2.5, 4.0], "y": [0.5, 1.5, 3.5]}).to_json(orient="table")
    assert read(tmp_path, text, "t.json").feature_names == ("a",)


def test_a_group_of_thousands_cannot_follow_a_zero() -> None:
    """If the point is the decimal mark, 0,125 is no number, whereas 1,125 has a thousands separator."""
    assert rows("table.csv", "1.5;0,125;1,125") == [(1, ["1.5", "0,125", "1125"])]


def test_numbers_between_blanks_are_read_exactly(tmp_path: Path) -> None:
    """A table whose cells are separated by runs of blanks gives the numbers that were written, bit for bit."""
    values = np.random.default_rng(0).standard_normal((50, 2))
    (tmp_path / "table.csv").write_text("x   y\n" + "".join(f"{x!r}   {y!r}\n" for x, y in values.tolist()))
    data = load({"kind": "csv", "file": "table.csv", "label": "y"}, tmp_path)
    assert np.array_equal(data.features[:, 0], values[:, 0])


@pytest.mark.parametrize(
    ("records", "texts"),
    [
        ("1,'a, b'\n% a \"comment\"\n2,'c'", ["a, b", "c"]),
        ("1,'a, b'\n2,'5\" disk'", ["a, b", '5" disk']),
        ("1,'a, b'\n2,\"c,'d',e\"", ["a, b", "c,'d',e"]),
        ("1, 'a, b' \n2, \"c, d\"", ["a, b", "c, d"]),
        ('1,\'it\\\'s, so\'\n2,"a \\"b\\""', ["it's, so", 'a "b"']),
        ("1,'it''s'\n2,O'Brien", ["it's", "O'Brien"]),
        ("1,'C:\\data\\'\n2,?", ["C:\\data\\", None]),
        ("1,a % first, 'of two'\n2,a", ["a", "a"]),
        ("1,'a, b' % it's 'c'\n2,'5 % off'% sale", ["a, b", "5 % off"]),
        ("1,50%\n2,?\t% unknown, {0.5}", ["50%", None]),
    ],
)
def test_each_value_of_arff_has_its_own_quotes(tmp_path: Path, records: str, texts: list[str | None]) -> None:
    """An ARFF value may be in single or double quotes, whatever other values and comments contain."""
    (tmp_path / "t.arff").write_text(f"@relation t\n@attribute x real\n@attribute s string\n@data\n{records}\n")
    columns = table_columns(tmp_path / "t.arff")
    assert (columns["x"].tolist(), columns["s"].tolist()) == ([1, 2], texts)


@pytest.mark.parametrize("file", ["t.parquet", "t.csv"])
def test_long_negative_identifiers_with_gaps_stay_different(tmp_path: Path, file: str) -> None:
    """Whole numbers below -2**53 stay distinct in a column with missing cells."""
    pq.write_table(pa.table({"id": [-(2**53), -(2**53) - 1, None], "y": [0.5, 1.0, 2.5]}), tmp_path / "t.parquet")
    (tmp_path / "t.csv").write_text(f"id,y\n{-(2**53)},0.5\n{-(2**53) - 1},1.0\n,2.5\n")
    assert table_columns(tmp_path / file)["id"].tolist() == [str(-(2**53)), str(-(2**53) - 1), None]


@pytest.mark.slow
@pytest.mark.parametrize(("first", "n_gaps"), [(-(2**53), 1), (-(2**64), 0)])
def test_long_negative_identifiers_of_a_large_file_stay_different(tmp_path: Path, first: int, n_gaps: int) -> None:
    """A file above 1 MiB is read in pieces, and numbers beyond 64 bits are read again as text."""
    rows = f"{first},0.5\n{first - 1},1.0\n" * 40_000 + ",2.5\n" * n_gaps
    (tmp_path / "t.csv").write_text(f"id,y\n{rows}")
    assert table_columns(tmp_path / "t.csv")["id"][:2].tolist() == [str(first), str(first - 1)]


def test_bytes_in_an_array_are_read_as_utf_8(tmp_path: Path) -> None:
    """NumPy alone would only decode ASCII."""
    np.save(tmp_path / "t.npy", np.array([("Zürich".encode(), 1.0), (b"Bern", 2.0)], [("city", "S8"), ("y", "f8")]))
    assert table_columns(tmp_path / "t.npy")["city"].tolist() == ["Zürich", "Bern"]


def test_a_single_column_may_follow_empty_lines() -> None:
    """A file that has nothing but empty cells is an error."""
    assert csv_columns(b"\n\ny\n1\n2\n", label="y")["y"].tolist() == [1, 2]
    for text in (b'\n""\n', b"\n,\n,\n"):
        with pytest.raises(InputError, match="no records"):
            csv_columns(text)


def test_text_labels_of_images_are_no_regression_targets(tmp_path: Path) -> None:
    np.savez(tmp_path / "images.npz", X=np.arange(16.0).reshape(4, 2, 2), y=np.array(list("abab")))
    with pytest.raises(InputError, match="its labels are text, and task: regression needs numbers"):
        load({"kind": "npz", "file": "images.npz", "task": "regression"}, tmp_path)
