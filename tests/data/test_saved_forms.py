"""A table has the same features however it was saved, and a stored run keeps those that it had."""

import gzip
from pathlib import Path

import pandas as pd
import pytest

from fedsim.data.files import Csv, Parquet
from fedsim.data.source import LoadContext
from fedsim.errors import InputError
from fedsim.system.kept_rules import Rules, under_rules

FRAME = pd.DataFrame({"patient": [7, 3, 9, 4], "dose": [1.0, 2, 4, 3], "y": [0.5, 1, 2, 7]}).set_index("patient")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(file="t.csv", source=Csv, **keys):
    return source(file=file, label="y", **keys).load(LoadContext(Path()))


def write(cells, file="t.csv", separator=","):
    Path(file).write_text(
        "".join(f"{y}{separator}{x}\n" for y, x in zip(["y", 0.5, 1, 2, 7], ["x", *cells], strict=True))
    )


@pytest.mark.parametrize(("file", "source"), [("t.parquet", Parquet), ("t.parquet.gz", Parquet), ("t.feather", Csv)])
def test_a_saved_index_is_no_input_unless_a_key_lists_it(file, source):
    FRAME.to_parquet("t.parquet")
    FRAME.to_feather("t.feather")
    Path("t.parquet.gz").write_bytes(gzip.compress(Path("t.parquet").read_bytes()))
    assert read(file, source).feature_names == ("dose",)
    assert read(file, source, ranges={"patient": [0, 10]}).feature_names == ("dose", "patient")
    with under_rules(Rules(index_is_input=True)):
        assert read(file, source).feature_names == ("dose", "patient")


def test_a_test_file_needs_no_index():
    FRAME.to_parquet("t.parquet")
    FRAME.to_parquet("test.parquet", index=False)
    assert read("t.parquet", Parquet, test_file="test.parquet").held_out.features.shape == (4, 1)


def test_booleans_after_a_blank_are_one_number():
    write(["true", "False", "TRUE", "0"], separator=", ")
    assert read().features.tolist() == [[1], [0], [1], [0]]
    with under_rules(Rules(blanks_hide_types=True)):
        assert len(read().feature_names) == 4


def test_quotes_after_a_blank_are_no_part_of_a_cell():
    write(['"1.5"', '"2"', '"3"', '"4"'], separator=", ")
    assert read().features.tolist() == [[1.5], [2], [3], [4]]
    write(['"a b"', "c", '"c"', "a b"], separator=", ")
    assert read().feature_names == ("x=a b", "x=c")


@pytest.mark.parametrize("missing", ["refuse", "mean", "drop"])
def test_na_is_a_category_among_the_words_of_a_listed_column(missing):
    write(["EU", "NA", "APAC", "NA"])
    write(["NA"] * 4, "test.csv")
    data = read(categorical=("x",), missing=missing, test_file="test.csv")
    assert data.feature_names == ("x=APAC", "x=EU", "x=NA")
    assert (data.features[:, 2].tolist(), data.held_out.features[:, 2].tolist()) == ([0, 1, 0, 1], [1] * 4)


def test_na_is_a_gap_among_numbers_in_an_unlisted_column_and_in_a_stored_run():
    write(["1", "NA", "2", "2"])
    assert read(categorical=("x",), missing="mean").features.tolist() == [[1, 0], [0, 1], [0, 1], [0, 1]]
    write(["EU", "NA", "APAC", "EU"])
    with pytest.raises(InputError, match=r"NA counts as missing, unless data\.categorical"):
        read()
    with under_rules(Rules(na_is_missing=True)):
        assert len(read(categorical=("x",), missing="drop")) == 3
