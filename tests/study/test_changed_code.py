"""A sweep repeats the runs whose code has changed, and is not affected by edits while it runs."""

import importlib
import json
import sys
import tempfile
from concurrent.futures import Future
from functools import cache

import pytest
from support.cases import without_trials
from support.runs import interrupted_run

import fedsim
from fedsim.errors import InputError, RunError
from fedsim.results.folder import RunFolder
from fedsim.scenario.load import load_study
from fedsim.study.execution.pending import read_pending_run, write_pending_run

METHOD = """
import importlib
from dataclasses import dataclass
from fedsim.algorithms.sgd import DecentralizedSGD
{top}

@dataclass(frozen=True)
class Mine(DecentralizedSGD):
    def resolve(self, setting):
        {inside}
        return DecentralizedSGD.resolve(self.derived(eta=self.eta * FACTOR), setting)
"""
# How the method gets its factor, and the files on the way to it. The last file defines it.
WAYS = {
    "import": ("mine.py:Mine", "from rules import FACTOR", "", {"rules.py": ""}),
    "module": ("mine:Mine", "", "", {"mine.py": ""}),
    "in a function": ("mine.py:Mine", "", "from rules import FACTOR", {"rules.py": ""}),
    "package": (
        "mine.py:Mine",
        "from lab import FACTOR",
        "",
        {"lab/__init__.py": "from .deep import rules\nFACTOR = rules.FACTOR\n", "lab/deep/rules.py": ""},
    ),
    "by name": ("mine.py:Mine", "", "FACTOR = importlib.import_module('ru' + 'les').FACTOR", {"rules.py": ""}),
}
BASE = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "schedule": {"horizon": 4},
}


class Inline:
    def __init__(self, before=lambda: None):
        self.before = before

    def submit(self, function, *arguments):
        self.before()
        future = Future()
        future.set_result(function(*arguments))
        return future


def write(folder, way, factor):
    """Write the files of a method, and return its scenario."""
    kind, top, inside, files = WAYS[way]
    texts = dict.fromkeys(["mine.py"], "") | files
    texts["mine.py"] = METHOD.format(top=top, inside=inside)
    texts[[*files][-1]] += f"FACTOR = {factor}\n"
    for name, text in texts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    variants = {"mine": {"algorithm": {"kind": kind, "eta": 0.01}}, "built in": {}}
    return BASE | {"algorithm": {"kind": "decentralized_sgd", "eta": 0.01}, "variants": variants}


@cache
def distance(eta):
    """Return the final distance of the built-in method with this step size."""
    with tempfile.TemporaryDirectory() as folder:
        return fedsim.run(BASE, algorithm={"kind": "decentralized_sgd", "eta": eta}, folder=folder).last("distance")


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])


@pytest.fixture
def without_block_trials():
    """Skip the trial of a custom class with several block sizes, which takes longer than these runs."""
    with without_trials:
        yield


@pytest.mark.slow
@pytest.mark.usefixtures("without_block_trials")
@pytest.mark.parametrize("way", WAYS)
def test_a_sweep_repeats_the_runs_whose_code_has_changed(way, tmp_path, capsys):
    """It says so, and keeps the other variant. The edit keeps the size of the file, and happens within a second."""
    first = fedsim.sweep(write(tmp_path, way, 2), folder="study", executor=Inline())
    kept = (first.runs[1].folder / "run.json").stat().st_mtime_ns
    assert first.runs[0].last("distance") == distance(0.02)
    second = fedsim.sweep(write(tmp_path, way, 4), folder="study", executor=Inline())
    assert second.runs[0].last("distance") == distance(0.04)
    assert (second.runs[1].folder / "run.json").stat().st_mtime_ns == kept
    assert "changed since the last sweep in this folder, so 1 run is repeated" in capsys.readouterr().err
    fedsim.sweep(write(tmp_path, way, 4), folder="study", executor=Inline(lambda: pytest.fail("nothing has changed")))


@pytest.mark.long
def test_a_module_that_one_variant_imports_by_name_and_another_by_a_statement(tmp_path):
    """Both are repeated after an edit."""
    (tmp_path / "other.py").write_text(METHOD.format(top="from rules import FACTOR", inside=""))
    for factor in (2, 4):
        scenario = write(tmp_path, "by name", factor)
        scenario["variants"]["other"] = {"algorithm": {"kind": "other.py:Mine", "eta": 0.01}}
        study = fedsim.sweep(scenario, folder="study", executor=Inline())
    assert study.runs[0].last("distance") == study.runs[2].last("distance") == distance(0.04)


def on_links(folder, file, mbit):
    """Write the links of a ring, and a cluster that names them. Return a scenario with this cluster."""
    (folder / "topologies").mkdir(exist_ok=True)
    rows = "".join(f"{pair},{mbit},30\n" for pair in ("A,B", "B,C", "C,D", "D,A"))
    (folder / file).write_text("from,to,mbit,rtt_ms\n" + rows)
    (folder / "lab.yaml").write_text("compute: {gradient_seconds: 0.25}\nnetwork: {file: links.csv}\n")
    return BASE | {"algorithm": {"kind": "decentralized_sgd", "eta": 0.01}, "cluster": {"file": "lab.yaml"}}


@pytest.mark.slow
@pytest.mark.parametrize("file", ["links.csv", "topologies/links.csv"])
def test_a_sweep_notices_the_files_that_a_cluster_file_names(file, tmp_path):
    """A round takes a gradient, the latency, and the transfer of 24 bytes."""
    for mbit in (0.001, 0.002):
        scenario = on_links(tmp_path, file, mbit) | {"sweep": {"algorithm.eta": [0.01]}}
        study = fedsim.sweep(scenario, folder="study", executor=Inline())
        assert study.runs[0].last("cluster_seconds") == pytest.approx(4 * (0.25 + 0.015 + 24 * 8e-6 / mbit))


@pytest.mark.slow
def test_a_sweep_notices_a_graph_on_the_search_path(tmp_path):
    """The scenario does not have the folder of the file."""
    (tmp_path / "topologies").mkdir()
    scenario = BASE | {"topology": {"file": "graph.txt"}, "algorithm": {"kind": "decentralized_sgd"}}
    for edges in (["a b", "b c"], ["a b", "b c", "c a"]):
        (tmp_path / "topologies" / "graph.txt").write_text("\n".join(edges))
        study = fedsim.sweep(scenario, sweep={"algorithm.eta": [0.01]}, folder="study", executor=Inline())
        assert study.runs[0].last("messages") == 4 * 2 * len(edges)


def test_a_run_resumes_without_the_hashes_that_released_versions_lack(tmp_path):
    """With the hash of the network, an edit is rejected."""
    interrupted_run(on_links(tmp_path, "links.csv", 1), folder="run", at=2)
    on_links(tmp_path, "links.csv", 2)
    with pytest.raises(InputError, match=r"links\.csv changed since the run started"):
        fedsim.resume("run")
    facts = json.loads((tmp_path / "run" / "run.json").read_text())
    del facts["inputs"]["file links.csv"]
    del facts["sha256"]
    (tmp_path / "run" / "run.json").write_text(json.dumps(facts))
    assert fedsim.resume("run").status == "finished"


@pytest.mark.slow
def test_a_single_cell_of_variants_that_lacks_memory_is_an_error(tmp_path):
    """A sweep without axes reports the missing run, too."""
    scenario = write(tmp_path, "module", 2)
    with (tmp_path / "mine.py").open("a") as file:
        file.write("async def round(*_):\n    raise MemoryError\nMine.round = round\n")
    with pytest.raises(RunError, match="1 of 1 runs are missing"):
        fedsim.sweep(scenario, folder="study", cell=0)


@pytest.mark.slow
def test_two_folders_have_their_own_modules(tmp_path, monkeypatch):
    """A module of the same name from an earlier scenario is not used."""
    for factor in (2, 4):
        folder = tmp_path / str(factor)
        scenario = write(folder, "import", factor)
        monkeypatch.chdir(folder)
        study = fedsim.run(scenario, folder="study")
        assert study.runs[0].last("distance") == distance(0.01 * factor)


@pytest.mark.slow
def test_a_module_that_the_script_has_imported_is_noticed(tmp_path):
    """After an edit, the run has the new code, although Python has cached the old one."""
    scenario = write(tmp_path, "import", 2)
    for name in ("rules", "mine"):
        sys.modules.pop(name, None)
    sys.path.insert(0, str(tmp_path))
    importlib.import_module("rules")
    fedsim.run(scenario, folder="first")
    second = fedsim.run(write(tmp_path, "import", 4), folder="second")
    assert second.runs[0].last("distance") == distance(0.04)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["import", "module", "by name"])
@pytest.mark.usefixtures("without_block_trials")
def test_an_interrupted_run_is_not_resumed_with_other_code(way, tmp_path):
    """The error names the module."""
    interrupted_run(write(tmp_path, way, 2), folder="study", at=2)
    write(tmp_path, way, 4)
    with pytest.raises(InputError, match=r"(rules|mine)(\.py)?(, the value .*\.FACTOR)? changed since the run"):
        fedsim.resume("study")
    write(tmp_path, way, 2)
    assert fedsim.resume("study").runs[0].last("distance") == distance(0.02)


@pytest.mark.slow
def test_workers_run_the_code_of_the_start_of_a_sweep(tmp_path):
    """The files are broken after the first cell, and new processes still give the results of the old text."""
    scenario = write(tmp_path, "in a function", 2) | {"sweep": {"algorithm.eta": [0.01, 0.02]}}

    class Editor:
        def start(self, run, configuration):
            (tmp_path / "mine.py").write_text("half a line (")
            (tmp_path / "rules.py").write_text("FACTOR = 0")

        def __call__(self, *_):
            pass

    study = fedsim.sweep(scenario, folder="study", progress=Editor())
    assert [run.last("distance") for run in study.runs[:2]] == [distance(eta) for eta in (0.02, 0.04)]
    assert not list(study.folder.glob(".shipment*"))


@pytest.mark.slow
def test_a_sweep_repeats_the_runs_whose_data_in_the_home_folder_have_changed(tmp_path, monkeypatch):
    """The second sweep has the result of a run on the new file."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    problem = {"kind": "ridge", "l2": 0.1, "data": {"kind": "csv", "file": "~/data.csv", "label": "y"}}
    scenario = BASE | {"problem": problem, "algorithm": {"kind": "decentralized_sgd", "eta": 0.01}}
    for factor in (2, 5):
        (tmp_path / "data.csv").write_text("x,y\n" + "".join(f"{k / 8},{factor * k + 0.5}\n" for k in range(8)))
        study = fedsim.sweep(scenario | {"sweep": {"algorithm.eta": [0.01]}}, folder="study", executor=Inline())
    assert study.runs[0].digest == fedsim.run(scenario, folder="alone").digest


@pytest.mark.parametrize("name", ["first.txt", "added.txt"])
def test_a_folder_of_texts_belongs_to_its_runs(name, tmp_path):
    """A changed or added text gives another key, and prevents a resume, unless an older version has recorded none."""
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts/first.txt").write_text("abba")
    problem = {"kind": "module", "model": "transformer", "data": {"kind": "text", "file": "texts"}}
    scenario = BASE | {"problem": problem, "algorithm": {"kind": "decentralized_sgd", "eta": 0.01}}
    (run,) = load_study(scenario).runs
    key = run.key()
    write_pending_run(run, tmp_path / "run")
    (tmp_path / "texts" / name).write_text("baab")
    assert load_study(scenario).runs[0].key() != key
    with pytest.raises(InputError, match=f"texts/{name} changed"):
        read_pending_run(tmp_path / "run")
    folder = RunFolder(tmp_path / "run")
    folder.write_run(folder.read_run() | {"inputs": {}})
    assert read_pending_run(tmp_path / "run").digest() == run.digest()


@pytest.mark.parametrize("command", ["python -u simulator.py {node} log.txt", "./simulator log.txt", "DIR/simulator"])
def test_the_script_of_a_command_belongs_to_its_runs(command, tmp_path):
    """An edit gives the runs of a sweep another key. A file to which the command writes does not."""
    problem = {"kind": "command", "command": command.replace("DIR", tmp_path.as_posix()), "dim": 2}
    scenario = BASE | {"problem": problem, "algorithm": {"kind": "fedzo"}}
    keys = []
    for code, log in [("first", "first"), ("first", "second"), ("second", "second")]:
        (tmp_path / "simulator.py").write_text(code)
        (tmp_path / "simulator").write_text(code)
        (tmp_path / "log.txt").write_text(log)
        keys.append(load_study(scenario).runs[0].key())
    assert keys[0] == keys[1] != keys[2]
