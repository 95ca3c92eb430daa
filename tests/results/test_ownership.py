"""Folders of results that were copied, or are another user's: they are read, and run nothing unasked."""

import json
import shutil
from pathlib import Path

import pytest
from support.runs import interrupted_run

import fedsim
from fedsim.errors import InputError
from fedsim.report.page import write

OWN = """
from dataclasses import dataclass
from pathlib import Path

from fedsim.algorithms.dproxsgt import GradientTracking

Path(__file__).with_name("ran").touch()


@dataclass(frozen=True)
class Mine(GradientTracking):
    pass
"""
SCENARIO = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "own.py:Mine", "eta": 0.01},
    "schedule": {"horizon": 6},
    "checkpoint": {"every": 2},
}


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """An interrupted run with custom code, and the digest of the uninterrupted one."""
    place = tmp_path_factory.mktemp("made")
    (place / "own.py").write_text(OWN)
    (place / "s.yaml").write_text(json.dumps(SCENARIO))
    interrupted_run(place / "s.yaml", folder=place / "out", at=4)
    return place, fedsim.run(place / "s.yaml", folder=place / "whole").digest


def from_elsewhere(made, to):
    """Copy the run and its code, as somebody would send them: the scenario finds the code in the copy."""
    place, _ = made
    shutil.copytree(place / "out", to / "out")
    shutil.copy(place / "own.py", to / "out")
    run = to / "out/run.json"
    facts = json.loads(run.read_text())
    del facts["sha256"]
    run.write_text(json.dumps({**facts, "base": str(to / "out")}))
    return to / "out"


@pytest.mark.long
def test_a_copied_folder_runs_its_code_only_where_it_is_trusted(made, tmp_path):
    """Pictures, tables and the report need none of it; resume names it, and how to allow it; one is asked once."""
    folder = from_elsewhere(made, tmp_path)
    fedsim.plot(fedsim.load(folder))
    write(folder)
    fedsim.compare([folder])
    with pytest.raises(InputError, match=r"would run this code: own.py:Mine. .*fedsim resume --trust"):
        fedsim.resume(folder)
    with pytest.raises(InputError, match="would run this code"):
        fedsim.run(folder, overrides=["seed=1"], folder=tmp_path / "other")
    with pytest.raises(InputError, match="would run this code"):
        fedsim.events(folder)
    assert not (folder / "ran").exists()
    assert fedsim.resume(folder, trust=True).digest == made[1]
    assert (folder / "ran").exists()
    assert fedsim.resume(folder).digest == made[1]


@pytest.mark.slow
def test_what_is_drawn_of_a_copied_folder_stays_in_it(made, tmp_path):
    """A link that leads elsewhere is rejected; pictures still go where one says. Nor are runs named outside a study."""
    folder, elsewhere = from_elsewhere(made, tmp_path), tmp_path / "elsewhere"
    elsewhere.mkdir()
    (folder / "plots").symlink_to(elsewhere)
    with pytest.raises(InputError, match=r"its link .*plots points outside of it"):
        fedsim.plot(fedsim.load(folder))
    with pytest.raises(InputError, match=r"its link .*plots points outside of it"):
        write(folder)
    assert fedsim.plot(fedsim.load(folder), out=tmp_path / "a.svg")
    assert not list(elsewhere.iterdir())
    (tmp_path / "study.json").write_text('{"name": "a", "runs": ["../made"]}')
    with pytest.raises(InputError, match=r"study.json: it lists runs that are not in its folder"):
        fedsim.load(tmp_path).runs  # noqa: B018


@pytest.mark.slow
def test_ones_own_folder_goes_on_without_a_question(made):
    """fedsim does not ask users about their own runs, even if the folder was moved."""
    place, digest = made
    (place / "out").rename(place / "moved")
    assert fedsim.resume(place / "moved").digest == digest


@pytest.mark.slow
def test_results_that_one_can_only_read_are_drawn_elsewhere(made, tmp_path):
    """Where a picture, a table or a page cannot be written, one sentence names the place and the way out."""
    (tmp_path / "file").touch()
    found = fedsim.load(made[0] / "whole")
    for write_to in (lambda out: fedsim.plot(found, out=out), lambda out: write(found.folder, out)):
        with pytest.raises(InputError, match=r"file.* cannot be written: .*; give another place \(--out\)"):
            write_to(tmp_path / "file" / "a.svg")


MARK = """
from pathlib import Path

from fedsim.algorithms.dproxsgt import GradientTracking as Mine

Path(__file__).with_name("ran").touch()


def clients(k, n, rng):
    return [0]
"""
PLAIN = {**SCENARIO, "algorithm": {"kind": "gradient_tracking", "eta": 0.01}, "sweep": {"algorithm.eta": [0.01]}}


@pytest.fixture
def marked(tmp_path, monkeypatch):
    """Work in a folder with code that leaves a mark, and return the mark."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mark.py").write_text(MARK)
    return tmp_path / "ran"


@pytest.mark.slow
def test_code_in_a_cell_of_a_copied_sweep_does_not_run(marked):
    """Neither `run`, `resume` nor `sweep` runs it, even if the file of the study is missing."""
    fedsim.sweep(PLAIN, folder="one")
    copy = Path(shutil.copytree("one", "copy"))
    (file,) = copy.glob("*/scenario.yaml")
    file.write_text(file.read_text().replace("kind: gradient_tracking", "kind: mark.py:Mine"))
    calls = [lambda: fedsim.resume(copy), lambda: fedsim.run(copy, overrides=["record.every=2"], folder="new")]
    calls += [lambda: fedsim.sweep(PLAIN, folder=copy), lambda: (copy / "study.json").unlink() or calls[2]()]
    for call in calls:
        with pytest.raises(InputError, match=r"would run this code: mark\.py:Mine"):
            call()
    assert not marked.exists()


SERVER = {"topology": {"kind": "server", "n": 2}, "problem": {"kind": "quadratic", "dim": 2}}
FEDAVG = {"kind": "fedavg", "local_steps": 1, "optimiser": {"kind": "sgd", "step": 0.1}}


@pytest.mark.parametrize(
    "sections",
    [
        {"algorithm": {**FEDAVG, "participants": "mark.py:clients"}},
        {"algorithm": {"kind": "fedzo"}, "problem": {"kind": "command", "command": "touch ran", "dim": 1}},
        {"problem": {"kind": "flower", "app": "."}},
    ],
    ids=["function", "command", "app"],
)
def test_code_is_stopped_where_it_would_start(sections, marked, monkeypatch):
    """This holds if the look ahead misses it, and for later attempts. The user's own overrides need no trust."""
    fedsim.run(**SERVER, algorithm=FEDAVG, schedule={"horizon": 1}, folder="one")
    copy = Path(shutil.copytree("one", "copy"))
    fedsim.run(copy, overrides={"algorithm.participants": "mark.py:clients"}, folder="mine")
    marked.unlink()
    (copy / "scenario.yaml").write_text(json.dumps(SERVER | {"schedule": {"horizon": 1}} | sections))
    monkeypatch.setattr("fedsim.results.ownership._code_in_scenarios", lambda _: ())
    for _ in range(2):
        with pytest.raises(InputError, match="would run this code"):
            fedsim.run(copy, overrides=["seed=1"], folder="new")
    assert not marked.exists()


@pytest.mark.slow
def test_a_variant_called_name_needs_trust_but_the_same_sweep_of_the_user_does_not(marked):
    """The printed command is quoted for the shell, and the user's sweep does not make the copy trusted."""
    mine = PLAIN | {"variants": {"name": {"algorithm": {"kind": "mark.py:Mine", "eta": 0.01}}}}
    fedsim.sweep(mine, folder="one")
    shutil.copytree("one", "a b;c")
    assert fedsim.sweep(mine, overrides={"sweep.algorithm.eta": [0.01, 0.02]}, folder="a b;c").status == "finished"
    marked.unlink()
    with pytest.raises(InputError, match=r"mark.py:Mine. .*`fedsim resume --trust 'a b;c'`"):
        fedsim.resume("a b;c")
    assert not marked.exists()
