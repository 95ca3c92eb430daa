"""Custom code runs as Python would run it, and `resume` takes the sections that had objects."""

import gzip
import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import numpy as np
import pytest
from support.runs import interrupted_run

import fedsim
from fedsim.components import registry
from fedsim.results.folder import RunFolder

X = np.random.default_rng(0).normal(size=(16, 2))
PLAIN = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic"},
    "algorithm": {"kind": "nids", "eta": 0.1},
    "schedule": {"horizon": 4},
    "checkpoint": {"every": 1},
}
LOGGING = """
import collections, csv, gzip, io, os, tarfile, zipfile
from dataclasses import dataclass
from fedsim.algorithms.extra import Extra
import shared_log

with open("executions", "a") as executions:
    executions.write("x")
LOG = open("variable.log", "a")
ROWS = csv.DictWriter(open("unnamed.log", "a"), ["k"])
OTHERS = {"log": open("entry.log", "a")}
ZIPPED = gzip.open(f"{os.getpid()}-{os.urandom(4).hex()}.gz", "wt")
ARCHIVE = zipfile.ZipFile(f"{os.getpid()}-{os.urandom(4).hex()}.zip", "w")
with tarfile.open(fileobj=(packed := io.BytesIO()), mode="w") as tar:
    tar.addfile(tarfile.TarInfo("member"))
WITHOUT_FILENO = io.TextIOWrapper(tarfile.open(fileobj=io.BytesIO(packed.getvalue())).extractfile("member"))
MANY = [open(os.devnull) for _ in range(100)] + [open("many.log", "a")]
LAZY = collections.defaultdict(lambda: open("lazy.log", "a"))
closure = (lambda file: lambda k: print(k, file=file))(open("closure.log", "a"))

@dataclass(frozen=True)
class Mine(Extra):
    log = open("class.log", "a")

    async def round(self, s, k, f, rng):
        with open("direct.log", "a") as direct:
            for file in (direct, LOG, self.log, shared_log.LOG, ZIPPED, OTHERS["log"], MANY[-1], LAZY[0]):
                print(k, file=file)
        closure(k)
        ARCHIVE.writestr(os.urandom(8).hex(), f"{k}\\n")
        ROWS.writerow({"k": k})
        return await super().round(s, k, f, rng)
"""


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def total(models):
    return float(models.sum())


def largest(models):
    return float(models.max())


def test_resume_names_a_section_that_it_needs_and_compares_its_keys():
    """Another key or another function is an error. With the original section, the run finishes."""
    record = {"every": 1, "scores": {"mine": total}}
    interrupted_run(PLAIN | {"record": record}, folder="out", at=2)
    registry.SCRIPT_OBJECTS.clear()
    with pytest.raises(fedsim.InputError, match=r"record\.scores\.mine was an object.*resume\('out', record=\.\.\.\)"):
        fedsim.resume("out")
    with pytest.raises(fedsim.InputError, match=r"record\.every: got 2, but the run started with 1"):
        fedsim.resume("out", record=record | {"every": 2})
    with pytest.raises(fedsim.InputError, match=r"got 'largest', but the run started with 'total'"):
        fedsim.resume("out", record={"scores": {"mine": largest}})
    with pytest.raises(fedsim.InputError, match="mixing was not an object"):
        fedsim.resume("out", record=record, mixing={"kind": "metropolis"})
    assert fedsim.resume("out", record=record).last("mine") == fedsim.run(PLAIN, record=record).last("mine")


def test_a_refused_resume_leaves_the_names_of_objects_alone():
    """The process still has the original function."""
    record = {"every": 1, "scores": {"mine": total}}
    interrupted_run(PLAIN | {"record": record}, folder="out", at=2)
    with pytest.raises(fedsim.InputError, match="largest"):
        fedsim.resume("out", record={"scores": {"mine": largest}})
    assert fedsim.resume("out").last("mine") == fedsim.run(PLAIN, record=record).last("mine")


def test_resume_compares_the_keys_next_to_arrays():
    """The folder's scenario lacks this section."""
    problem = {"kind": "ridge", "l2": 0.1, "data": (X, X.sum(axis=1))}
    interrupted_run(PLAIN | {"problem": problem}, folder="out", at=2)
    with pytest.raises(fedsim.InputError, match=r"problem\.l2 changed since"):
        fedsim.resume("out", problem=problem | {"l2": 0.2})
    assert fedsim.resume("out", problem=problem).digest == fedsim.run(PLAIN, problem=problem).digest


@pytest.mark.slow
def test_a_score_of_0_13_0_is_found_by_its_key():
    """That version had another name for it, without a title."""
    record = {"every": 1, "scores": {"mine": total}}
    interrupted_run(PLAIN | {"record": record}, folder="out", at=2)
    name = fedsim.load("out").settings["record"]["scores"]["mine"]
    old_name, file = "function of a script 0123456789abcdef", Path("out/scenario.yaml")
    file.write_text(file.read_text().replace(name, old_name))
    facts = RunFolder(Path("out")).read_run()
    facts["inputs"]["section record"]["scores"]["mine"] = old_name
    RunFolder(Path("out")).write_run(facts)
    assert fedsim.resume("out", record=record).last("mine") == fedsim.run(PLAIN, record=record).last("mine")


@pytest.mark.long
@pytest.mark.parametrize("study", [{}, {"baselines": [], "select": {"metric": "distance", "trials": 4}}])
def test_open_files_are_complete_after_a_command(study):
    """This also holds for workers. A tuning runs the user's file at most three times for each run."""
    Path("mine.py").write_text(LOGGING)
    Path("shared_log.py").write_text("LOG = open('imported.log', 'a')\nprint('header', file=LOG)")
    algorithm = {"kind": "mine.py:Mine"} | ({} if study else {"eta": 0.1})
    Path("s.yaml").write_text(json.dumps(PLAIN | {"algorithm": algorithm} | study))
    line = [sys.executable, "-m", "fedsim", "run", "s.yaml", "--no-plot", "--folder", "out"]
    subprocess.run(line, env=os.environ | {"FEDSIM_CORES": "2"}, check=True, capture_output=True)

    expected = sorted(Path("direct.log").read_text().split())
    assert len(expected) >= 4
    for name in ("variable", "class", "unnamed", "entry", "many", "lazy", "closure"):
        assert sorted(Path(f"{name}.log").read_text().split()) == expected
    assert sorted(set(Path("imported.log").read_text().split())) == [*sorted(set(expected)), "header"]
    assert sorted(Path("imported.log").read_text().replace("header", "").split()) == expected
    assert (
        sorted(word for file in Path().glob("*.gz") for word in gzip.decompress(file.read_bytes()).decode().split())
        == expected
    )
    in_archives = []
    for file in Path().glob("*.zip"):
        with zipfile.ZipFile(file) as archive:
            in_archives += [archive.read(name).decode().strip() for name in archive.namelist()]
    assert sorted(in_archives) == expected
    if study:
        assert len(Path("executions").read_text()) <= 3 * (len(fedsim.load("out").cells) + 2)


LOGGING_PROBLEM = """
import fedsim

class Value:
    def __init__(self):
        self.log = open("attribute.log", "a")

    def __call__(self, node, x):
        with open("direct.log", "a") as direct:
            for file in (direct, self.log):
                print(node, file=file)
        return (x - node).square().sum()

def problem():
    return fedsim.Formula(Value(), 4, {"x": 2})
"""


@pytest.mark.long
@pytest.mark.parametrize("study", [{}, {"sweep": {"algorithm.eta": [0.1, 0.2, 0.3]}}])
def test_the_open_file_of_a_custom_problem_is_complete_after_a_command(study):
    """A worker keeps this problem for its next runs."""
    Path("mine.py").write_text(LOGGING_PROBLEM)
    Path("s.yaml").write_text(json.dumps(PLAIN | {"problem": {"kind": "mine.py:problem"}} | study))
    line = [sys.executable, "-m", "fedsim", "run", "s.yaml", "--no-plot"]
    subprocess.run(line, env=os.environ | {"FEDSIM_CORES": "2"}, check=True, capture_output=True)
    assert len(Path("attribute.log").read_text()) == len(Path("direct.log").read_text()) > 0
