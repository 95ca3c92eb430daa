"""No command replaces a finished study of an earlier version without keeping it."""

import os
from pathlib import Path

import pytest
from support.formats import folders_with, unpack

import fedsim
from fedsim.results.facts import version_of
from fedsim.runtime.play import play
from fedsim.study.execution import driver

STORED = [*map(str, folders_with("*/*/study.json"))]


def files_in(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def content(folder):
    study = fedsim.load(folder)
    return study.facts, [(run.folder.name, run.facts, run.metrics.to_json()) for run in study.cells]


@pytest.mark.parametrize("name", STORED)
def test_resume_changes_no_file_of_a_finished_study(tmp_path, name):
    folder = unpack(name, tmp_path / "study")
    before, digest = files_in(folder), fedsim.load(folder).digest
    assert fedsim.resume(folder).digest == digest
    assert files_in(folder) == before


@pytest.mark.slow
def test_resume_only_retries_the_failed_tuning_cell_of_this_version(tmp_path, monkeypatch, capsys):
    """The failed step is the best one. For the study of another version, a note names the command that retries it."""
    grid = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "curvatures": [[1]] * 4, "centres": [[1]] * 4},
        "algorithm": {"kind": "decentralized_sgd"},
        "schedule": {"horizon": 3},
        "sweep": {"algorithm.eta": [0.1, 0.5]},
        "select": {"metric": "distance"},
    }

    def failing(prepared, *arguments, **options):
        assert prepared.algorithm.eta != 0.5
        return play(prepared, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr("fedsim.study.single_run.play", failing)
        fedsim.run(grid, folder=tmp_path)
        before = files_in(tmp_path)
        patch.setattr("fedsim.study.continuing.earlier_versions.__version__", "99.0.0")
        assert fedsim.resume(tmp_path).runs[0].settings["algorithm"]["eta"] == 0.1
    assert files_in(tmp_path) == before
    assert "run `fedsim sweep SCENARIO --folder" in " ".join(capsys.readouterr().err.split())
    assert fedsim.resume(tmp_path).runs[0].settings["algorithm"]["eta"] == 0.5


def refuse(*_, **__):
    raise OSError("refused")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "has_links"), [("0.8.0/tuned", True), ("0.6.0/search", False), ("0.9.0/sweep", True)])
def test_a_repeated_study_says_so_first_and_keeps_the_earlier_one(tmp_path, monkeypatch, capsys, name, has_links):
    """If the repetition is interrupted, `resume` continues it, and makes no further copy."""
    folder = unpack(name, tmp_path / "study")
    version = Path(name).parent.name
    source = fedsim.load(folder).facts["source"]
    with monkeypatch.context() as patch:
        patch.setattr(driver, "simulate", refuse)
        patch.setattr(os, "link", os.link if has_links else refuse)
        with pytest.raises(OSError, match="refused"):
            fedsim.run(source["source"], overrides=source["overrides"], folder=folder)
    said = " ".join(capsys.readouterr().err.split())
    assert f"fedsim {version} has computed this study" in said
    assert "spent privacy" not in said

    study = fedsim.resume(folder)
    assert {version_of(run.facts) for run in study.cells} == {fedsim.__version__}
    assert "has computed" not in capsys.readouterr().err
    assert [*folder.glob("*earlier*")] == [folder / f"earlier-{version}"]
    assert content(folder / f"earlier-{version}") == content(unpack(name, tmp_path / "original"))


@pytest.mark.slow
def test_a_repeated_private_study_says_that_the_earlier_runs_have_spent_privacy(tmp_path, monkeypatch, capsys):
    """The note stays with the new results, and the earlier epsilon stays readable."""
    sections = {
        "topology": fedsim.Topology.server(3),  # With an object, all runs stay in this process.
        "problem": {"kind": "shared_curvature", "records": 60, "dim": 2},
        "algorithm": {"kind": "diff2_gd", "restart_period": 2, "clip_grad": 1.5, "clip_diff": 1.0},
        "privacy": {"epsilon": 3, "delta": 1e-5},
        "schedule": {"horizon": 2},
        "sweep": {"algorithm.eta": [0.1, 0.2]},
        "select": {"metric": "loss", "seeds": 1},
    }
    earlier = fedsim.run(**sections, folder=tmp_path).facts
    for module in ("scenario.scenario", "study.continuing.earlier_versions"):
        monkeypatch.setattr(f"fedsim.{module}.__version__", "99.0.0")
    kept = f"earlier-{fedsim.__version__}"
    assert fedsim.resume(tmp_path).facts == earlier

    for _ in range(2):
        assert fedsim.run(**sections, folder=tmp_path).facts["privacy"]["runs"] == 2 * earlier["privacy"]["runs"]
    assert fedsim.load(tmp_path / kept).facts["privacy"] == earlier["privacy"]
