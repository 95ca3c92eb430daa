"""Tests of the output of `fedsim run` and `fedsim check` for a graph in a CSV file."""

import json

import pytest
from support.launching import cli

import fedsim
from fedsim.cli import compilation

pytestmark = pytest.mark.slow
PROBLEM = {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "columns", "bias": True}}
RUN = {
    "topology": {"file": "links.csv"},
    "rates": {"kind": "sdp"},
    "problem": PROBLEM,
    "algorithm": {"kind": "dadao"},
    "schedule": {"horizon": 300},
}


@pytest.fixture
def printed(tmp_path):
    """Return a function that gives the lines of a command for a scenario, from both streams."""
    (tmp_path / "links.csv").write_text("source,target\nOslo,Bern\nBern,Rome\nRome,Oslo\nRome,Riga\n")

    def lines(command, scenario):
        (tmp_path / "task.yaml").write_text(json.dumps(scenario))
        done = cli(command, "task.yaml", cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        return [line for line in (done.stderr + done.stdout).splitlines() if line != compilation.MESSAGE]

    return lines


def test_a_run_prints_its_subject_result_costs_and_folder(printed):
    """The documented header of the graph's file gets no note."""
    subject, result, costs, saved, _ = printed("run", RUN)
    assert subject == "DADAO with SDP rates on links: 4 nodes, 4 edges"
    assert result.startswith("result   distance went from ")
    assert costs.startswith("costs    300 units of simulated time; ")
    assert "B sent" in costs
    assert saved.startswith("saved    runs/task: plots/distance.png")


def test_a_comparison_prints_little_besides_its_answer_and_table(printed):
    """The searched keys and the count of trials are left to `check` and the page."""
    select = {"to": "distance=1e-3", "cost": "communications"}
    lines = printed("run", RUN | {"baselines": ["extra", "nids"], "select": select})
    assert sum(not line.startswith("†") for line in lines) <= 12  # The footnote depends on the path of the search.
    assert {"dadao", "extra", "nids"} <= {line.split()[0].removesuffix("†") for line in lines if line}
    assert sum(line.startswith("saved") for line in lines) == 1


def test_check_begins_with_the_task_and_ends_with_a_verdict(printed, tmp_path):
    """The constants have one heading, and a note changes the verdict."""
    lines = printed("check", RUN)
    headings = [line[:13].strip() for line in lines if line[:13].strip()]
    assert headings[:5] == ["graph", "data", "clients", "problem", "method"]
    assert lines[1].endswith("569 records")
    assert headings.count("constants") == 1
    assert lines[-1] == "The scenario is valid, and can run."
    (tmp_path / "links.csv").write_text("source,target\nOslo,Bern\nBern,Rome\nRome,Rome\n")
    lines = printed("check", RUN)
    assert lines[-1] == "The scenario can run, but read the note first."
    assert any(line.startswith("  note: ") for line in lines)


def test_dadao_runs_with_an_intercept_that_l2_does_not_cover(tmp_path):
    """It estimates mu, and needs no further key."""
    scenario = RUN | {"topology": {"kind": "ring", "n": 4}, "problem": PROBLEM | {"penalise_bias": False}}
    run = fedsim.run(scenario, overrides=["schedule.horizon=3000"], folder=tmp_path / "run")
    assert run.last("loss") < run.column("loss")[0] / 2
