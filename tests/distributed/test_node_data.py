"""Ranks that only have the data of their own nodes."""

import json
import platform
import re

import numpy as np
import pytest
from support.launching import needs_mpi, run_helper
from support.node_cases import CASES, ERRORS, N, outcome, run, write

from fedsim.results.result import Result

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("kind", "size", "names"),
    [
        pytest.param("mpi", 3, [*CASES, *ERRORS], marks=needs_mpi),
        pytest.param("torch", 5, [*CASES], marks=pytest.mark.long),
    ],
)
def test_a_job_without_a_shared_disk_equals_one_process(tmp_path, monkeypatch, kind, size, names):
    """Digests, metrics and facts are identical. A fault in one file gives all ranks the same error."""
    for rank, nodes in enumerate(np.array_split(range(N), size)):
        write(tmp_path / f"host{rank}", nodes)
    run_helper(kind, size, "node_cases", tmp_path, *names)

    errors, *of_others = (json.loads((tmp_path / f"host{rank}/errors.json").read_text()) for rank in range(size))
    assert of_others == [errors] * (size - 1)
    host = re.escape(platform.node())
    expected = {
        "other columns": rf"node 3 \(bad3.csv\) on host {host}: .* lacks 'age' and has 'Alter'",
        "missing cells": rf"node 4 \(4.csv\) on host {host}: column 'dose' has 45 missing",
        "other order": rf"node 3 \(./test4.csv\) on host {host}: there is no file .* `order: given`",
        "pooled": r"node 2 \(2.csv\) .*centralised needs the records of all nodes",
    }
    assert errors.keys() == expected.keys() & names, errors
    for name, message in errors.items():
        assert re.search(expected[name], message)

    write(tmp_path)
    monkeypatch.chdir(tmp_path)
    alone = {name: outcome(run(CASES[name], folder=name)) for name in CASES}
    assert {name: outcome(Result(tmp_path / "host0" / name)) for name in CASES} == alone
