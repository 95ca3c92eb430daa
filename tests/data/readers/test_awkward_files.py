"""Long cells, stray quotes and deep JSON give the right table, or an error with their place."""

import gzip

import pytest

from fedsim.data.readers.formats import table_columns
from fedsim.errors import InputError


def table(tmp_path, texts, n_rows=40, file="t.csv"):
    """Write a table whose last column has these texts, by row."""
    rows = [f"{k},{k % 3},{texts.get(k, 'short')}" for k in range(n_rows)]
    content = "\n".join(["a,y,text", *rows, ""]).encode()
    (tmp_path / file).write_bytes(gzip.compress(content) if file.endswith(".gz") else content)
    return tmp_path / file


@pytest.mark.parametrize("n_rows", [40, 150_000])
@pytest.mark.parametrize("text", ["word " * 40_000, '5" disk', '"a" b', '"two\nlines, ""quoted"""'], ids=range(4))
def test_long_cells_and_harmless_quotes_lose_no_row(tmp_path, text, n_rows):
    """A quote inside a cell is a character, and a quoted cell may have any length and span lines."""
    assert table_columns(table(tmp_path, {4: text}, n_rows))["a"].tolist() == list(range(n_rows))


@pytest.mark.parametrize(("n_rows", "row"), [(40, 4), (150_000, 4), (150_000, 149_990)])
@pytest.mark.parametrize("later", ["short", '"a, b"'])
@pytest.mark.parametrize("file", ["t.csv", "t.csv.gz"])
def test_a_stray_quote_is_refused_with_its_line(tmp_path, n_rows, row, later, file):
    """It would swallow the rows up to the next quote, or to the end of the file."""
    with pytest.raises(InputError, match=f"{file}, line {row + 2}: the quote of '\"oops' is not closed"):
        table_columns(table(tmp_path, {row: '"oops', row + 5: later}, n_rows, file))


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("head", ["", "text,a,y"])
@pytest.mark.parametrize("n_rows", [40, 80_000])
def test_quoted_cells_are_read_with_any_line_end(tmp_path, end, head, n_rows):
    """The first cell may follow a byte order mark, and the breaks inside cells may differ from those of the rows."""
    rows = ['"one,",0,0', *(f'"two\n",{k},{k % 3}' for k in range(1, n_rows))]
    (tmp_path / "t.csv").write_bytes(end.join([*filter(None, [head]), *rows, ""]).encode("utf-8-sig"))
    assert list(table_columns(tmp_path / "t.csv").values())[1].tolist() == list(range(n_rows))


@pytest.mark.parametrize(("file", "before", "after"), [("t.json", '[{"a": 1},', "]"), ("t.jsonl", '{"a": 1}', "")])
def test_deep_json_is_refused_with_its_place(tmp_path, file, before, after):
    """Brackets in strings do not count."""
    (tmp_path / file).write_text(f'{before}\n{{"b": "{"]" * 9}", "c": {"[" * 10**5}{"]" * 10**5}}}{after}\n')
    with pytest.raises(InputError, match=rf"{file}, line 2, column 52\d: the JSON is nested"):
        table_columns(tmp_path / file)
