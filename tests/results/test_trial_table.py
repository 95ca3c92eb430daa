"""The table of trials keeps the last intact row of each name."""

import json
import math

import numpy as np

from fedsim.results.folder import to_json
from fedsim.results.recorder import Recorder, read_metrics, table_of
from fedsim.results.trials import TABLE, Row, append, row_of


def row(name, status):
    return Row(json.dumps({"name": name, "facts": {"status": status, "metrics": {}}}), '{"round": [0, 1]}')


def test_a_line_that_is_cut_anywhere_loses_only_itself(tmp_path):
    """The earlier row of its name stays valid, and later rows are found."""
    append(tmp_path, [row("a", "waiting")])
    first = (tmp_path / TABLE).read_bytes()
    append(tmp_path, [row("a", "finished")])
    both = (tmp_path / TABLE).read_bytes()
    for length in range(len(first), len(both) - 1, 7):
        (tmp_path / TABLE).write_bytes(both[:length])
        assert row_of(tmp_path / "a") == row("a", "waiting")
        append(tmp_path, [row("b", "waiting")])
        assert [row_of(tmp_path / name) for name in "abc"] == [row("a", "waiting"), row("b", "waiting"), None]


def test_a_damaged_or_replaced_table_is_noticed_after_it_was_read(tmp_path):
    """A changed digit must never pass for a result."""
    append(tmp_path, [row("a", "waiting"), row("a", "finished"), row("b", "waiting")])
    assert row_of(tmp_path / "a") == row("a", "finished")
    lines = (tmp_path / TABLE).read_text().splitlines(keepends=True)
    (tmp_path / TABLE).write_text(lines[0] + lines[1].replace("[0, 1]", "[0, 2]") + lines[2])
    assert row_of(tmp_path / "a") == row("a", "waiting")
    (tmp_path / TABLE).unlink()
    append(tmp_path, [row(name, "pending") for name in "cdef"])
    assert (row_of(tmp_path / "a"), row_of(tmp_path / "c")) == (None, row("c", "pending"))


def test_metrics_in_the_table_equal_those_in_a_file(tmp_path):
    """This includes the types, missing values, and numbers that JSON lacks."""
    recorder = Recorder(tmp_path, is_in_memory=True)
    for k, value in enumerate([None, 1 / 3, math.inf, -math.inf, math.nan, np.float32(0.1), 5e-324, 2]):
        recorder.append({"round": k, "bytes": 2**60 + k, "loss": value})
    assert not any(tmp_path.iterdir())
    in_table = table_of(json.loads(to_json(recorder.columns())))
    recorder.leave_memory()
    recorder.close()
    in_file = read_metrics(tmp_path)
    assert in_table.schema == in_file.schema
    for name in in_file.column_names:
        np.testing.assert_array_equal(in_table[name].to_numpy(), in_file[name].to_numpy(), strict=True)
