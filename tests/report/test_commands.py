"""Every command that a page prints runs, in the printed order and from the named folder."""

import json
import os
import re
import shlex
import subprocess
from html import unescape

import networkx as nx
import pytest
import yaml
from support.launching import cli, launch

import fedsim
from fedsim.report.page import html

METHOD = """
from dataclasses import dataclass
import fedsim

@dataclass
class State:
    x: fedsim.Rows

@dataclass(frozen=True)
class DGD(fedsim.SyncAlgorithm):
    eta: fedsim.StepSize

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(await fedsim.Mix(s.x) - self.eta * f.gradient(s.x))
"""
RUN = {
    "topology": {"kind": "ring", "n": 3},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "dgd.py:DGD", "eta": 0.05},
    "schedule": {"horizon": 9},
    "short": {"schedule.horizon": 4},
}
STUDIES = {
    "one run": {},
    "variants": {"variants": {"it's $mine": {}, "NIDS": {"algorithm": {"kind": "nids"}}}},
    "tuned": {
        "baselines": ["nids"],
        "select": {"metric": "distance", "trials": 3},
        "algorithm": {"kind": "dgd.py:DGD"},
    },
    "grid": {"sweep": {"algorithm.eta": [0.01, 0.02]}},
}


def section_of(result):
    return html(fedsim.load(result.folder)).partition('<details id="again">')[2].partition("<details>")[0]


def commands_of(result):
    """Return the folder that the page names, and its command lines."""
    section = section_of(result)
    lines = [line for block in re.findall(r"<pre[^>]*>(.*?)</pre>", section, re.DOTALL) for line in block.splitlines()]
    return unescape(re.search('<code id="place">(.*?)</code>', section)[1]), [*map(unescape, lines)]


@pytest.mark.long
@pytest.mark.parametrize("name", STUDIES)
def test_all_commands_repeat_their_results(tmp_path, name):
    """The first one gives the digest of the whole study, and the others those of its runs, also under mpirun."""
    (tmp_path / "dgd.py").write_text(METHOD)
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(RUN | STUDIES[name]))
    result = fedsim.run(tmp_path / "s.yaml", short=True, overrides=["problem.dim=3"], folder=tmp_path / "runs" / name)
    place, lines = commands_of(result)
    digests = []
    for words in map(shlex.split, lines):
        arguments = *words[words.index("fedsim") + 1 :], "--json"
        is_job = words[0] == "mpirun"
        done = launch("mpi", int(words[2]), *arguments, cwd=place) if is_job else cli(*arguments, cwd=place)
        assert done.returncode == 0, done.stderr
        digests.append(json.loads(done.stdout)["digest"])
    assert digests == [result.digest] * (name != "one run") + [run.digest for run in result.runs] * 2
    if result.tuning:
        assert fedsim.load(f"{place}/{name}-again").tuning.digest == result.tuning.digest


@pytest.mark.slow
def test_the_loop_over_many_runs_gives_each_one_a_new_folder(tmp_path):
    """The shell passes the scenario and the folder of each run as one word."""
    result = fedsim.run(RUN, algorithm={"kind": "nids"}, seeds=13, folder=tmp_path / "my runs")
    place, (_, loop, _) = commands_of(result)
    script = f'fedsim() {{ printf "%s|%s\\n" "$2" "$4"; }}; {loop}'
    printed = subprocess.check_output(["bash", "-c", script], cwd=place, text=True, env=os.environ).splitlines()
    names = [run.folder.name for run in result.runs]
    assert sorted(printed) == sorted(f"my runs/{name}/scenario.yaml|my runs-alone/{name}" for name in names)


@pytest.mark.slow
@pytest.mark.parametrize("sections", [{}, {"sweep": {"algorithm.eta": [0.01, 0.02]}}])
def test_a_page_of_python_objects_offers_no_command(tmp_path, sections):
    """It says to repeat the script, and the command line refuses the folder."""
    result = fedsim.run(RUN, topology=nx.cycle_graph(3), algorithm={"kind": "nids"}, folder=tmp_path / "a", **sections)
    assert "run their script again" in section_of(result)
    assert "<pre" not in section_of(result)
    with pytest.raises(fedsim.InputError, match="objects"):
        fedsim.run(result.folder, folder=tmp_path / "b")
