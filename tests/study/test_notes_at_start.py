"""Warnings come before the work."""

import json

import pytest
from support.launching import cli

import fedsim

pytestmark = pytest.mark.slow
RUN = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "dgd", "eta": 0.01},
    "schedule": {"horizon": 3},
}
ENDLESS = RUN | {"schedule": {"horizon": 1e12}, "record": {"every": 1}}


def test_a_single_run_prints_its_notes_before_its_first_row(tmp_path, capsys):
    """A trillion rows get their note at once, in `check` and in a run that would never end."""
    (facts,) = fedsim.check(ENDLESS)
    assert any(note.startswith("record.every: the run records 1e+12 rows") for note in facts["warnings"])

    def interrupt(*_):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fedsim.run(ENDLESS, folder=tmp_path, progress=interrupt)
    assert "the run records 1e+12 rows" in capsys.readouterr().err


@pytest.mark.parametrize("stop", [{"distance": 1e-8}, {"gradients": 1000}])
def test_a_huge_horizon_behind_a_target_or_a_budget_gets_no_note(stop):
    """Such a run ends long before its horizon, and rare observations would make it miss its target."""
    (facts,) = fedsim.check(ENDLESS | {"stop": stop})
    assert not any("horizon" in note for note in facts["warnings"])


def test_few_rows_get_no_note():
    """The number of rows counts, and a limit of rounds in `stop` reduces it."""
    for changes in ({"schedule": {"horizon": 1e9}, "record": {"every": 1e6}}, {"stop": {"round": 1000}}):
        assert not any("rows" in note for note in fedsim.check(ENDLESS | changes)[0]["warnings"])


@pytest.mark.parametrize(("eta", "code"), [(0.01, 0), (1e9, 1)])
def test_a_note_is_printed_once_whether_or_not_the_run_diverges(eta, code, tmp_path):
    """The note comes before the error."""
    (tmp_path / "s.yaml").write_text(
        json.dumps(RUN | {"topology": {"file": "edges.txt"}, "schedule": {"horizon": 100}})
    )
    (tmp_path / "edges.txt").write_text("0 1\n1 2\n2 0\n2 2\n")
    done = cli("run", "s.yaml", f"algorithm.eta={eta}", "--no-plot", cwd=tmp_path)
    assert bool(done.returncode) == bool(code)
    assert (done.stdout + done.stderr).count("to itself") == 1
    assert "to itself" in done.stderr.partition("diverges")[0]


def test_check_says_each_warning_of_a_study_once(tmp_path):
    """The plan of a study with baselines does not repeat the notes of its variants."""
    done = cli(
        "check",
        "suite/quadratic",
        "baselines={tuned: {nids: {algorithm.eta: 0.01}}}",
        "algorithm.kind=dgd",
        cwd=tmp_path,
    )
    assert not done.returncode
    assert (done.stdout + done.stderr).count("the baselines have stored values") == 1
