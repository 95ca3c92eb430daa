"""A stored run names the value that has changed, and the user accepts this value and no other."""

import json
import multiprocessing
import runpy
import shlex
import subprocess
from argparse import Namespace
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from support.forked import interpreter
from support.launching import cli, launch
from support.runs import interrupted_run

import fedsim
from fedsim.report.page import write
from fedsim.results.folder import RUN as RUN_FILE
from fedsim.results.inputs import VALUES, of_kind
from fedsim.scenario.fingerprint import content

pytestmark = pytest.mark.slow

RING = {"topology": {"kind": "ring", "n": 4}, "algorithm": {"kind": "dgd", "eta": 0.05}, "schedule": {"horizon": 10}}
BOX = {
    "topology": {"kind": "server", "n": 2},
    "problem": {"kind": "function", "function": "mine.py:error", "dim": 2, "lower": 0, "upper": 1},
    "algorithm": {"kind": "fedzo", "local_steps": 1},
    "schedule": {"horizon": 10},
    "record": {"metrics": ["loss"]},
}
GRID = BOX | {"sweep": {"algorithm.lr": [0.01, 0.1]}}
CODE = """
import numpy as np
target, label = (float(np.loadtxt(name)) for name in ("target.txt", "label.txt"))
def error(x, node):
    return float(((x - target) ** 2).sum()) + 0 * label
"""
NET = """
import numpy, torch
def model():
    layer = torch.nn.Linear(4, 2)
    torch.nn.init.constant_(layer.weight[0], float(numpy.loadtxt("target.txt")))
    return layer
"""


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {"mine.py": CODE, "target.txt": "0.2", "label.txt": "1"}.items():
        Path(name).write_text(text)


def limited(**keys):
    args = Namespace(**{"limit": 600.0, "resume": False, "season": "summer"} | keys)

    def cost(node, x):
        return (x - 100).square().sum() + (x - args.limit).clamp(min=0).square().sum() + 0 * len(vars(args))

    return fedsim.Formula(cost, 4, {"x": 1})


def test_a_name_accepts_its_value_and_no_other():
    """The name of an owner does not cover its attributes either. A text counts like a number."""
    interrupted_run(RING | {"problem": limited()}, folder="out", at=5)
    flag = "problem.value.args.resume"
    for keys in ({"limit": 300.0}, {"season": "winter"}):
        with pytest.raises(fedsim.InputError, match=rf"the value problem\.value\.args\.{next(iter(keys))} changed"):
            fedsim.resume("out", problem=limited(resume=True, **keys), accept_changes=[flag, "problem.value.args"])
    result = fedsim.resume("out", problem=limited(resume=True), accept_changes=[flag])
    assert flag in " ".join(result.facts["notes"])


@pytest.mark.long
def test_the_error_has_the_whole_command_also_for_a_job():
    """One error names an edited file and a changed value. Two ranks stop alike, and continue with that command."""
    interrupted_run(BOX, folder="my run", at=5)
    Path("label.txt").write_text("2")
    Path("mine.py").write_text(CODE.replace("0 * label", "0.0 * label"))
    command = [interpreter(), "-m", "fedsim", "resume", "my run", "--no-plot"]
    error = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    program, *arguments = shlex.split(error.strip().splitlines()[-1])
    assert (program, arguments[:2]) == ("fedsim", ["resume", "my run"])
    assert {"mine.py", "problem.function.error.label"} <= {*arguments}
    stopped = launch("torch", 2, "resume", "my run", "--accept", "mine.py", cwd=Path.cwd())
    assert "problem.function.error.label" in stopped.stderr
    assert launch("torch", 2, *arguments, cwd=Path.cwd()).returncode == 0
    assert fedsim.load("my run").digest == fedsim.run(BOX).digest


@pytest.mark.long
def test_a_sweep_reuses_runs_in_spite_of_an_accepted_value(capsys):
    """It says that it reuses the runs of a black box. They keep a note, and another value still replaces them."""
    first = fedsim.sweep(GRID, folder="out")
    assert "black box" not in capsys.readouterr().err
    Path("label.txt").write_text("2")
    accepted = {"folder": "out", "accept_changes": ["problem.function.error.label"]}
    again = fedsim.sweep(GRID, **accepted)
    assert "reuses 2 runs of a black box" in capsys.readouterr().err
    assert not [*Path("out").glob("outdated*")]
    assert "in spite of changes" in " ".join(fedsim.compare(again).attrs["notes"])
    digest = first.digest
    Path("target.txt").write_text("0.8")
    assert fedsim.sweep(GRID, **accepted).digest != digest
    said = capsys.readouterr().err
    assert "the value problem.function.error.target changed" in said
    assert "black box" not in said


@pytest.mark.long
def test_a_search_on_an_executor_notices_and_accepts_a_value():
    """Its workers compare the trials themselves. The command `sweep` has the option, too."""
    search = BOX | {"sweep": {"algorithm.lr": {"around": 0.1}}, "select": {"metric": "loss", "trials": 3, "seeds": [9]}}
    Path("search.yaml").write_text(yaml.safe_dump(search))
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        digest = fedsim.sweep("search.yaml", folder="out", executor=pool).digest
        Path("label.txt").write_text("2")
        further = {"overrides": ["select.trials=4"], "accept_changes": ["*.label"]}
        fedsim.sweep("search.yaml", folder="out", executor=pool, **further)
        options = "--folder", "out", "--no-plot", "--accept", "*.label"
        assert "of a black box" in cli("sweep", "search.yaml", *options, cwd=Path.cwd()).stderr
        assert not [*Path("out").rglob("outdated*")]
        Path("target.txt").write_text("0.8")
        repeated = fedsim.sweep("search.yaml", folder="out", executor=pool)
        assert digest != repeated.digest == fedsim.sweep("search.yaml", folder="new").digest


@pytest.mark.long
@pytest.mark.parametrize("is_text", [False, True])
def test_a_script_notices_other_pretrained_weights(is_text):
    """The function of its model loads them, whether the script passes it or names it."""
    Path("net.py").write_text(NET)

    def problem():
        model = "net.py:model" if is_text else runpy.run_path("net.py")["model"]
        return fedsim.Network(model, (torch.eye(4), torch.arange(4) % 2))

    sweep = RING | {"sweep": {"algorithm.eta": [0.1]}}
    interrupted_run(RING | {"problem": problem()}, folder="out", at=5)
    old = fedsim.sweep(sweep, problem=problem(), folder="study").digest
    Path("target.txt").write_text("0.8")
    with pytest.raises(fedsim.InputError, match=r"the value problem\.model.* changed"):
        fedsim.resume("out", problem=problem())
    new = fedsim.sweep(sweep, problem=problem(), folder="study").digest
    assert old != new == fedsim.sweep(sweep, problem=problem(), folder="new").digest


def test_a_run_without_names_compares_the_hash_of_all_values():
    """Format 2 stored only this hash."""
    interrupted_run(RING | {"problem": limited()}, folder="out", at=5)
    file = Path("out", RUN_FILE)
    facts = json.loads(file.read_text())
    inputs = {part: value for part, value in facts["inputs"].items() if not part.startswith("values")}
    inputs["versions"] = "fedsim 0.16.0," + inputs["versions"].partition(",")[2]
    inputs |= {"values problem": content(limited()).hash[:16], "numbers problem": "0"}
    file.write_text(json.dumps(facts | {"format": 2, "inputs": inputs, "sha256": None}))
    with pytest.raises(fedsim.InputError, match=r"the values of problem changed.*accept_changes=\['problem'\]"):
        fedsim.resume("out", trust=True, problem=limited(limit=300.0))
    assert fedsim.resume("out", trust=True, problem=limited()).status == "finished"


def test_no_name_or_hash_of_a_value_leaves_a_protecting_run():
    """A key of a dictionary may be a patient, and the hash of one number is easy to guess."""

    class Net(torch.nn.Module):
        def __init__(self, age):
            super().__init__()
            self.layer, self.ages = torch.nn.Linear(2, 2), {"Mallory": age}

        def forward(self, x):
            return self.layer(x)

    def problem(age):
        torch.manual_seed(0)
        return fedsim.Network(Net(age), (torch.rand(32, 2), np.arange(32) % 2))

    private = {"algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1}, "privacy": {"epsilon": 1, "delta": 1e-5}}
    scenario = RING | private | {"topology": {"kind": "server", "n": 2}}
    interrupted_run(scenario | {"problem": problem(51)}, folder="out", at=5)
    hashes = [*of_kind(fedsim.load("out").facts["inputs"], *VALUES).values()]
    result = fedsim.resume("out", problem=problem(52), accept_changes=["problem.model.ages.Mallory"])
    hashes += of_kind(result.facts["inputs"], *VALUES).values()
    assert result.facts["protects"]
    assert "in spite of changes (the values of problem)" in " ".join(result.facts["notes"])
    Path("shared").mkdir()
    write("out", Path("shared", "page.html"))
    assert cli("export", "out", "shared/model.pt", cwd=Path.cwd()).returncode == 0
    published = b"".join(file.read_bytes() for file in Path("shared").rglob("*") if file.is_file())
    assert not [text for text in ("Mallory", *(each.lstrip("=")[:12] for each in hashes)) if text.encode() in published]
