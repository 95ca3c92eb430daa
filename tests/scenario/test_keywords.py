"""The sections as keyword arguments."""

import doctest
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.scenario.keywords import Sections
from fedsim.scenario.schema import schema

ROOT = Path(__file__).parents[2]
TASK = {
    "topology": {"kind": "ring", "n": 3},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "extra", "eta": 0.01},
    "schedule": {"horizon": 3},
}


def test_the_declared_keywords_are_the_sections_of_the_schema():
    """Only `short` is missing, which is the name of an argument."""
    assert Sections.__optional_keys__ == schema()["properties"].keys() - {"short"}


def test_mixing_may_be_a_matrix(tmp_path):
    """It means the same as the section with this matrix, and replaces the default weights."""
    W = np.array([[0.7, 0.2, 0.1], [0.2, 0.5, 0.3], [0.1, 0.3, 0.6]])
    forms = W, W.tolist(), {"matrix": W}, None
    *given, default = (fedsim.run(TASK, mixing=form, folder=tmp_path / str(k)).digest for k, form in enumerate(forms))
    assert len(set(given)) == 1
    assert default not in given


def test_a_matrix_in_another_order_than_the_nodes_is_told_their_order(tmp_path):
    """With the names as labels, the same matrix works, and needs no note."""
    (tmp_path / "path.csv").write_text("source,target\nRome,Bern\nRome,Oslo\n")
    task = TASK | {"topology": {"file": str(tmp_path / "path.csv")}}
    W = np.array([[0.4, 0.3, 0.3], [0.3, 0.7, 0], [0.3, 0, 0.7]])
    with pytest.raises(fedsim.InputError, match="must be in the order Bern, Oslo, Rome"):
        fedsim.check(task, mixing=W)
    with pytest.raises(fedsim.InputError, match="needed for the 3 nodes, but it has 2"):
        fedsim.check(task, mixing=np.eye(2))
    names = ["Rome", "Bern", "Oslo"]
    [facts] = fedsim.check(task, mixing=pd.DataFrame(W, names, names))
    assert not facts["warnings"]


@pytest.mark.long
@pytest.mark.skipif(shutil.which("node") is None, reason="pyright needs Node.js")
def test_pyright_accepts_the_examples_and_finds_a_misspelt_section(tmp_path):
    """The examples are those of the README, and of the docstrings of the main functions."""
    programs = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(encoding="utf-8"), re.DOTALL)
    for function in fedsim.run, fedsim.sweep, fedsim.load, fedsim.gossip_rates:
        programs.append("".join(step.source for step in doctest.DocTestParser().get_examples(function.__doc__)))
    for number, program in enumerate(programs):
        (tmp_path / f"example{number}.py").write_text(program)
    calls = [f"fedsim.{name}('a.yaml', stop=None, shedule={{'horizon': 5}})" for name in ("run", "sweep", "check")]
    (tmp_path / "wrong.py").write_text("\n".join(["import fedsim", *calls]))
    (tmp_path / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT)]}))

    # The package's own command would look for a newer version on the internet.
    program = Path(pytest.importorskip("pyright").__file__).parent / "dist" / "index.js"
    call = ["node", program, "--outputjson", "--pythonpath", sys.executable]
    findings = json.loads(subprocess.run(call, cwd=tmp_path, capture_output=True).stdout)["generalDiagnostics"]
    errors = [(Path(each["file"]).name, each["message"]) for each in findings if each["severity"] == "error"]
    assert errors == [("wrong.py", 'No parameter named "shedule"')] * 3
