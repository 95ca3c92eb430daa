"""Interrupted, killed, moved and damaged runs and studies are resumed, or the error says why not."""

import errno
import json
import os
import shutil

import networkx as nx
import pytest
from support.cases import quadratic
from support.runs import interrupted_run
from support.small_runs import BATCHES, EVENTS, ROUNDS

import fedsim
from fedsim.errors import InputError
from fedsim.results.recorder import Recorder
from fedsim.scenario.load import load_study
from fedsim.study.execution.pending import write_pending_run


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [EVENTS, ROUNDS, BATCHES], ids=lambda s: s["name"])
def test_a_resumed_run_equals_an_uninterrupted_one(tmp_path, scenario):
    """Killed after its second checkpoint and resumed, a run ends with the same digest, counts and metrics."""
    straight = fedsim.run(scenario, folder=tmp_path / "straight")
    seen = []

    def kill(name, now, horizon, row):
        seen.append(now)
        if now == 11:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fedsim.run(scenario, folder=tmp_path / "killed", progress=kill)
    assert fedsim.load(tmp_path / "killed").status == "interrupted"
    assert len(fedsim.load(tmp_path / "killed").metrics) == 12
    resumed = fedsim.resume(tmp_path / "killed")
    assert (resumed.status, resumed.digest) == ("finished", straight.digest)
    columns = [c for c in straight.metrics if c != "wall_seconds"]
    assert resumed.metrics[columns].equals(straight.metrics[columns])


@pytest.mark.slow
def test_an_interrupted_study_is_read_and_resumed_to_its_own_digest(tmp_path):
    """Stopped in its second run of three: it can be loaded, the third waits, and resume ends all with one digest."""
    given = {**EVENTS, "seeds": 3}
    (tmp_path / "s.yaml").write_text(json.dumps(given))
    whole = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "whole")

    def stop(name, now, horizon, row):
        if name.endswith("1") and now == 7:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "out", progress=stop)
    found = fedsim.load(tmp_path / "out")
    assert [run.status for run in found.runs] == ["finished", "interrupted", "waiting"]
    assert len(found.metrics) == 13 + 8
    assert fedsim.resume(tmp_path / "out").digest == whole.digest


@pytest.mark.slow
def test_a_study_killed_before_its_first_run_is_no_study_yet(tmp_path, monkeypatch):
    """Killed while the folders of its runs are made, it leaves no study of which half cannot be read: run it again."""
    from fedsim.study import study_files

    write = study_files.write_pending_run

    def kill(scenario, folder):
        if scenario.seed == 1:
            raise KeyboardInterrupt
        write(scenario, folder)

    monkeypatch.setattr(study_files, "write_pending_run", kill)
    with pytest.raises(KeyboardInterrupt):
        fedsim.run({**EVENTS, "seeds": 3}, folder=tmp_path / "out")
    monkeypatch.setattr(study_files, "write_pending_run", write)
    assert fedsim.run({**EVENTS, "seeds": 3}, folder=tmp_path / "out").status == "finished"


@pytest.mark.slow
def test_a_run_killed_before_its_folder_was_complete_is_resumed_or_run_again(tmp_path):
    """Whichever of `scenario.yaml` and `run.json` the killed process had written, the folder is of use."""
    digest = fedsim.run(EVENTS, folder=tmp_path / "whole").digest
    (scenario,) = load_study(EVENTS).runs
    write_pending_run(scenario, tmp_path / "renamed")
    (tmp_path / "renamed/scenario.yaml").rename(tmp_path / "renamed/scenario.yaml.tmp")
    assert fedsim.resume(tmp_path / "renamed").digest == digest
    write_pending_run(scenario, tmp_path / "alone")
    (tmp_path / "alone/run.json").unlink()
    with pytest.raises(InputError, match=r"interrupted before its first run started\. Repeat its command"):
        fedsim.resume(tmp_path / "alone")
    with pytest.raises(InputError, match="this folder already contains results"):
        fedsim.run(EVENTS, overrides={"seed": 1}, folder=tmp_path / "alone")
    assert fedsim.run(EVENTS, folder=tmp_path / "alone").digest == digest


@pytest.mark.slow
def test_a_study_is_resumed_beyond_a_run_that_diverged(tmp_path):
    """Diverged runs are named again, but not repeated. Interrupted and pending runs are simulated."""
    wild = {"algorithm": {"kind": "gossip_sgd", "step": 1e6}, "schedule.horizon": 400}
    given = {**EVENTS, "variants": {"wild": wild, "cut": {}, "waits": {}}}

    def stop(name, now, horizon, row):
        if name.startswith("cut") and now == 7:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fedsim.run(given, folder=tmp_path / "out", progress=stop)
    assert [run.status for run in fedsim.load(tmp_path / "out").runs] == ["failed", "interrupted", "waiting"]
    played = set()
    for _ in range(2):  # the second time nothing is left to play
        study = fedsim.resume(tmp_path / "out", progress=lambda name, *rest: played.add(name))
        assert [run.variant for run in study.runs if run.outcome == "diverged"] == ["wild"]
    assert played == {"cut-seed0", "waits-seed0"}
    assert [run.status for run in fedsim.load(tmp_path / "out").runs] == ["failed", "finished", "finished"]


@pytest.mark.slow
def test_a_run_killed_at_any_moment_is_read_and_resumed(tmp_path, monkeypatch):
    """Whatever the disk held when the process died, the folder loads, and resume ends with the same digest.

    While the process lives the run is running; what it left behind was interrupted, on another host who knows.
    """
    from fedsim.results.journal import Journal

    seen = set()

    def keep(name):
        shutil.copytree(tmp_path / "run", tmp_path / "killed" / name)
        seen.add(fedsim.load(tmp_path / "run").status)

    begin = Journal.begin
    monkeypatch.setattr(Journal, "begin", lambda *given: (keep("before"), begin(*given))[1])
    whole = fedsim.run(EVENTS, folder=tmp_path / "run", progress=lambda name, now, *rest: keep(f"at {now:g}"))
    monkeypatch.setattr(Journal, "begin", begin)
    assert seen == {"waiting", "running"}
    for moment, rows in (("before", 0), ("at 0", 1), ("at 4", 5), ("at 12", 13)):
        found = fedsim.load(tmp_path / "killed" / moment)
        assert (found.status, len(found.metrics)) == ("waiting" if moment == "before" else "interrupted", rows)
        if moment != "before":
            with monkeypatch.context() as elsewhere:
                elsewhere.setattr("platform.node", lambda: "another host")
                assert found.status == "running"
        assert fedsim.resume(found.folder).digest == whole.digest


@pytest.mark.slow
def test_a_damaged_checkpoint_is_noticed_and_the_one_before_it_serves(tmp_path, capfd):
    """A flipped bit, a cut file, a missing one: said by name, and the same bits in the end; never used in silence."""
    scenario = EVENTS | {"checkpoint": {"every": 2}}
    whole = fedsim.run(scenario, folder=tmp_path / "whole")
    interrupted_run(scenario, folder=tmp_path / "killed", at=9)
    states = sorted((tmp_path / "killed/checkpoint").glob("state-*"))
    assert len(states) == 2
    for damage in (lambda b: b[:200] + bytes([b[200] ^ 1]) + b[201:], lambda b: b[: len(b) // 2], None):
        shutil.copytree(tmp_path / "killed", tmp_path / "copy")
        place = tmp_path / "copy/checkpoint" / states[-1].name
        place.unlink() if damage is None else place.write_bytes(damage(place.read_bytes()))
        assert fedsim.resume(tmp_path / "copy").digest == whole.digest
        assert f"{place} is damaged" in capfd.readouterr().err
        shutil.rmtree(tmp_path / "copy")
    for state in states:
        state.write_bytes(b"")
    with pytest.raises(InputError, match=r"is damaged .*Remove .*checkpoint to start the run again"):
        fedsim.resume(tmp_path / "killed")


@pytest.mark.slow
def test_a_full_disk_ends_the_run_with_a_readable_result(tmp_path, monkeypatch):
    """After a full disk, all written data are readable, the run is marked as failed, and can be resumed."""
    whole, message = fedsim.run(EVENTS, folder=tmp_path / "whole"), Recorder._serialised

    def full(self, row):
        if row["time"] == 7:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return message(self, row)

    monkeypatch.setattr(Recorder, "_serialised", full)
    with pytest.raises(fedsim.RunError, match="results cannot be written: No space left on device") as failure:
        fedsim.run(EVENTS, folder=tmp_path / "run")
    assert failure.value.folder == tmp_path / "run"
    found = fedsim.load(tmp_path / "run")
    assert (found.status, len(found.metrics)) == ("failed", 7)
    monkeypatch.setattr(Recorder, "_serialised", message)
    assert fedsim.resume(found.folder).digest == whole.digest


@pytest.mark.slow
def test_results_moved_with_the_files_that_they_name_are_played_there(tmp_path):
    """A run's own scenario, and resume, find a data file where the run did, or else in a folder above the results."""
    here, there = tmp_path / "here", tmp_path / "there"
    here.mkdir()
    (here / "lab.csv").write_text("a,b,y\n" + "".join(f"{k % 7},{k * k % 5},{k / 8}\n" for k in range(30)))
    problem = {"kind": "ridge", "l2": 1.0, "data": {"kind": "csv", "file": "lab.csv", "label": "y"}}
    (here / "s.yaml").write_text(json.dumps(EVENTS | {"problem": problem}))
    interrupted_run(here / "s.yaml", folder=here / "out" / "run", at=7)
    digest = fedsim.run(here / "out/run/scenario.yaml", folder=tmp_path / "whole").digest
    here.rename(there)
    assert fedsim.run(there / "out/run/scenario.yaml", folder=tmp_path / "again").digest == digest
    assert fedsim.resume(there / "out/run").digest == digest


@pytest.mark.slow
def test_a_run_whose_scenario_code_or_data_changed_is_not_resumed(tmp_path):
    """If a file has changed, `resume` reports an error that names it. With the old file, the run continues."""
    (tmp_path / "own.py").write_text(
        "from dataclasses import dataclass\nfrom fedsim.algorithms.dadao import DADAO\n\n\n"
        "@dataclass(frozen=True)\nclass Mine(DADAO):\n    pass\n"
    )
    (tmp_path / "lab.csv").write_text("a,b,y\n" + "".join(f"{k % 7},{k * k % 5},{k / 8}\n" for k in range(30)))
    problem = {"kind": "ridge", "l2": 1.0, "data": {"kind": "csv", "file": "lab.csv", "label": "y"}}
    given = EVENTS | {"algorithm": {"kind": "own.py:Mine"}, "problem": problem}
    (tmp_path / "s.yaml").write_text(json.dumps(given))
    interrupted_run(tmp_path / "s.yaml", folder=tmp_path / "run", at=7)
    for file, words in (
        (tmp_path / "own.py", "own.py changed since the run started"),
        (tmp_path / "lab.csv", "lab.csv changed since the run started"),
        (tmp_path / "run" / "scenario.yaml", "the scenario changed"),
    ):
        before = file.read_text()
        file.write_text(before.replace("horizon: 12.0", "horizon: 14.0") if file.suffix == ".yaml" else before + "\n")
        with pytest.raises(InputError, match=words):
            fedsim.resume(tmp_path / "run")
        file.write_text(before)
    file = tmp_path / "run" / "scenario.yaml"
    file.write_text(file.read_text().replace("output: flowed", "output: lazy"))
    with pytest.raises(InputError, match="the section record"):
        fedsim.resume(tmp_path / "run")
    file.write_text(file.read_text().replace("output: lazy", "output: flowed"))
    assert fedsim.resume(tmp_path / "run").digest == fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "whole").digest


@pytest.mark.slow
def test_a_run_of_objects_goes_on_once_they_are_handed_back(tmp_path):
    """It is loaded like any other; resume names the call, refuses other objects, and ends as an uninterrupted run."""
    given = {"topology": nx.cycle_graph(12), "problem": quadratic()}
    study = {"algorithm": {"kind": "dadao"}, "schedule": {"horizon": 9}, "checkpoint": {"every": 3}, **given}
    interrupted_run(study, folder=tmp_path / "run", at=7)
    assert fedsim.load(tmp_path / "run").scenario.startswith("# topology, problem: given as objects from Python")
    call = r"fedsim.resume\('.*run', topology=..., problem=...\)"
    with pytest.raises(InputError, match=f"topology, problem were objects from Python, .*{call}"):
        fedsim.resume(tmp_path / "run")
    with pytest.raises(InputError, match=f"already contains results.*{call}"):
        fedsim.run(study, folder=tmp_path / "run")
    with pytest.raises(InputError, match="the graph changed"):
        fedsim.resume(tmp_path / "run", **{**given, "topology": nx.complete_graph(12)})
    with pytest.raises(InputError, match=f"algorithm was not an object. Remove it. .*{call}"):
        fedsim.resume(tmp_path / "run", algorithm=study["algorithm"], **given)
    digest = fedsim.run(study, folder=tmp_path / "whole").digest
    assert fedsim.resume(tmp_path / "run", **given).digest == digest


@pytest.mark.slow
def test_fifty_damaged_folders_are_mended_or_named():
    """Whatever file is cut, changed or gone: the bits of an unbroken run, or an error that names it; no traceback."""
    from support import damage

    assert damage.play(50, seed=26) == []
