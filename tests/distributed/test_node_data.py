"""Ranks that only have the data of their own nodes."""

import json
import os
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.launching import needs_mpi, run_helper
from support.node_cases import (
    CASES,
    ERRORS,
    FEDAVG,
    METHODS,
    PRIVATE,
    TABLE,
    N,
    on,
    outcome,
    run,
    write,
)

import fedsim
from fedsim.results.result import Result

pytestmark = pytest.mark.slow


@pytest.mark.long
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
    write(tmp_path)
    run_helper(kind, size, "node_cases", tmp_path, *names)

    errors, *of_others = (json.loads((tmp_path / f"host{rank}/errors.json").read_text()) for rank in range(size))
    assert of_others == [errors] * (size - 1)
    assert "the ranks have different records" in errors.pop("placeholders")
    host = re.escape(platform.node())
    expected = {
        "other columns": rf"node 3 \(bad3.csv\) on host {host}: .* lacks 'age' and has 'Alter'",
        "missing cells": rf"node 4 \(4.csv\) on host {host}: column 'dose' has 45 missing",
        "other order": rf"node 3 \(./test4.csv\) on host {host}: there is no file .* `order: given`",
        "pooled": r"node 2 \(2.csv\) .*centralised needs the records of all nodes",
        # The advice must not be a tuning, which these hosts cannot run.
        "sweep": "0.csv is missing on rank 1. A sweep or tuning needs the files of all nodes",
        "no step": r"Set algorithm\.\w+=0.01$",
        "huge step": r"Set algorithm\.eta=1\S*29$",
    }
    assert errors.keys() == expected.keys() & names, errors
    for name, message in errors.items():
        assert re.search(expected[name], message)

    monkeypatch.chdir(tmp_path)
    alone = {name: outcome(run(CASES[name], folder=name)) for name in CASES}
    assert {name: outcome(Result(tmp_path / "host0" / name)) for name in CASES} == alone

    variants = fedsim.load(tmp_path / "host0/variants").runs
    expected_runs = run(on(), variants={"own": {}, "server": FEDAVG}).runs
    assert [*map(outcome, variants)] == [*map(outcome, expected_runs)]

    # In one study, only the pooled baseline loads all files.
    runs = {one.facts["variant"]: one for one in fedsim.load(tmp_path / "study").runs}
    assert [name for name, one in runs.items() if "loads all" in str(one.facts["notes"])] == ["all"]
    assert runs["all"].digest == run(ERRORS["pooled"]).digest

    if size == N:
        distances = Result(tmp_path / "host0/live").metrics["distance"]
        assert distances.iloc[-1] < distances.iloc[0] / 2


# It takes the place of Python, and gives each host its own disk under the same path.
OWN_DISK = """#!/bin/bash
[[ $* =~ --node-rank\\ ([0-9]+) ]]
exec unshare -m sh -c 'mount --bind host$0 disk && cd disk && exec "$@"' "${{BASH_REMATCH[1]}}" {python} "$@"
"""
KILLED = """
import os, signal, sys
import fedsim

def kill(*_):
    if os.path.exists(f"{killed}/checkpoint/manifest.json"):
        os.kill(os.getpid(), signal.SIGKILL)

resumed, killed = sys.argv[1:]
if resumed != "none":
    fedsim.resume(resumed)
if killed != "none":
    fedsim.run(f"{killed}.yaml", folder=killed, progress=kill)
"""


@pytest.mark.timeout(1500)
@pytest.mark.skipif("FEDSIM_VIRTUAL_HOSTS" not in os.environ, reason="runs on request: set FEDSIM_VIRTUAL_HOSTS=1")
@pytest.mark.skipif(os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")), reason="makes hosts as root")
def test_four_hosts_with_one_file_each_are_killed_and_resume(tmp_path):
    """They end with the digest of one process."""
    common = on(data=TABLE, weights="samples") | {"topology": {"kind": "ring", "n": 4, "order": "given"}}
    common |= {"schedule": {"horizon": 30}, "checkpoint": {"every": 10}}
    for folder, nodes in (*((f"host{node}", [node]) for node in range(4)), ("all", range(4)), ("disk", [])):
        write(tmp_path / folder, nodes)
        for name, method in (METHODS | {"diff2": PRIVATE}).items():
            (tmp_path / folder / f"{name}.yaml").write_text(json.dumps(common | method))
    (tmp_path / "killed.py").write_text(KILLED)
    python = tmp_path / "python"
    python.write_text(OWN_DISK.format(python=sys.executable))
    python.chmod(0o755)

    script = Path(__file__).parents[2] / "launch/limited-hosts.sh"
    for resumed, killed in zip(("none", *METHODS), (*METHODS, "none"), strict=True):
        line = [script, "4", "100", tmp_path / "killed.py", resumed, killed]
        done = subprocess.run(
            line, cwd=tmp_path, env=os.environ | {"PYTHON": str(python)}, capture_output=True, text=True
        )
        assert done.returncode == 0 if killed == "none" else "SIGKILL" in done.stderr, done.stderr[-3000:]
    for name in METHODS:
        assert (
            Result(tmp_path / "host0" / name).digest
            == fedsim.run(tmp_path / f"all/{name}.yaml", folder=tmp_path / name).digest
        )
