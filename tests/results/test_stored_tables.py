"""Runs and studies on tables keep the problem that an earlier version has given them."""

import json
import runpy
import tarfile

import pytest
from support.formats import ARCHIVES

import fedsim

MAKE = runpy.run_path(str(ARCHIVES / "tables" / "make.py"))


@pytest.fixture
def expected(tmp_path, monkeypatch):
    """Unpack the archive into the working directory, and return the numbers of the uninterrupted runs."""
    monkeypatch.chdir(tmp_path)
    with tarfile.open(ARCHIVES / "tables" / "0.15.0.tar.xz") as archive:
        for entry in archive:
            file = tmp_path / entry.name
            file.parent.mkdir(parents=True, exist_ok=True)
            content = archive.extractfile(entry).read()
            file.write_bytes(content.replace(MAKE["ROOT"].encode(), tmp_path.as_posix().encode()))
    return json.loads((tmp_path / "expected.json").read_text())


def assert_has_numbers(name, results, expected):
    found = MAKE["numbers_of"](name, results)
    assert found.keys() == expected[name].keys()
    for variant, numbers in found.items():
        assert numbers == pytest.approx(expected[name][variant], rel=1e-5, abs=1e-7), variant


@pytest.mark.slow
@pytest.mark.parametrize("name", [*MAKE["SCENARIOS"], *MAKE["OF_FRAMES"]])
def test_an_interrupted_run_or_study_ends_with_its_loss_and_predictions(name, expected):
    """This includes the runs that had not started."""
    assert_has_numbers(name, fedsim.resume(name, **MAKE["objects_of"](name)), expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ties and rounding", "huber", "network"])
def test_the_scenario_in_a_folder_keeps_its_problem_but_a_new_one_does_not(name, expected):
    """The repeated run passes the problem on, although its folder has the present format."""
    fedsim.run(f"{name}/scenario.yaml", folder="again")
    assert_has_numbers(name, fedsim.run("again/scenario.yaml", folder="third"), expected)
    new = fedsim.run(MAKE["COMMON"] | MAKE["SCENARIOS"][name], folder="new")
    assert new.last("loss") != pytest.approx(fedsim.load("again").last("loss"), rel=1e-4)
