"""Outputs show settings exactly, round guarantees up, and lose no values."""

from dataclasses import replace

import pandas as pd
from support import written_results

import fedsim
from fedsim.cli.printing import _result_lines, print_result
from fedsim.columns import rounded_up
from fedsim.report import runs, sources, sweeps
from fedsim.report.page import _headlines
from fedsim.results import clients
from fedsim.results.comparison.notes import privacy_notes
from fedsim.results.comparison.tables import swept_values_text
from fedsim.study.check import _guarantee_lines


def test_epsilon_is_rounded_up(tmp_path):
    """No text or table claims more privacy than the run has. Exact values stay."""
    total = {"runs": 2, "epsilon_of_private_runs": 10.0004, "delta": 1e-5, "unprotected_runs": 0}
    total |= {"unit": "record", "relation": "zero_out", "trust": "central"}
    options = {"privacy": {"epsilon": 10.0004, "epsilon_server": 0.1}, "others": {"epsilon": 10.0004}}
    study = written_results.study(tmp_path, [("A", 0, [9, 1], options)], privacy=total)
    assert "(10.01, 1e-05)-DP" in sources._total_privacy_lines(total)[0]
    assert [row[1] for row in sources._privacy_table({"A": study.runs[0]}).rows[:2]] == ["10.01", "0.1"]
    assert "| 10.1 |" in repr(study.compare(columns="epsilon"))
    assert "10.1" in str(fedsim.answer(study)).split()
    assert "epsilon 10.01;" in dict(_result_lines(study.runs[0]))["costs"]
    study.facts["select"] = {}
    assert "(10.01, 1e-05)-DP" in privacy_notes(study)[0]


def test_a_rounding_error_does_not_raise_epsilon():
    """A run that is calibrated to 3 does not seem to exceed its budget, but one that exceeds it by 1e-9 does."""
    assert rounded_up(3.0000000000000013, digits=3) == 3
    assert rounded_up(3.000000001, digits=3) == 3.01


def test_settings_keep_their_digits(tmp_path):
    """A momentum of 0.99999 is not shown as 1."""
    cell = {"algorithm.momentum": 0.99999}
    grid = {"axes": {"A": {"algorithm.momentum": [0.9, 0.99999]}}}
    study = written_results.study(tmp_path, [("A", 0, [9, 1])], sweep=grid)
    (study.runs[0].folder / "scenario.yaml").write_text("algorithm: {momentum: 0.99999}\n")
    choice = {"variant": "A", "cell": cell, "edges": [], "cells": 2, "value": 1, "failed": 0}
    assert runs.settings({"A": study.runs[0].settings})[0].rows == [["algorithm.momentum", "0.99999"]]
    assert sweeps.axes(study).rows[0][1] == "0.9, 0.99999"
    assert sweeps._choice_row(choice, "loss")[1] == "algorithm.momentum: 0.99999"
    assert swept_values_text(cell) == "momentum=0.99999"
    bound = {"metric": "distance", "rate": 0.5, "prefactor": 2, "source": "", "broken": []}
    assert "to 1.4e-06 of the start" in _guarantee_lines(bound, {"precision": 1.4e-6, "time": 3})[-1]


def test_small_values_of_clients_keep_three_digits():
    """Larger values, such as accuracies, have three decimals."""
    columns = {"records": 9, "tests": 3, "A": [4e-4, 0.5], "A_vs": [3.12e-4, 0.25], "A_vs_error": [2e-5, 0.01]}
    frame = pd.DataFrame(columns)
    frame.attrs = {"baselines": {"A": "alone"}, "notes": [], "metric": "loss"}
    text = clients.written(frame)
    assert "| 0.0004 | +0.000312 ± 2e-05 |" in text
    assert "| 0.500 | +0.250 ± 0.010 |" in text


def test_a_run_without_totals_shows_all_counts_so_far(tmp_path):
    """They come from its last observation."""
    written_results.run(tmp_path, "A", 0, [9, 1], status="running")
    run = fedsim.load(tmp_path)
    assert {"samples", "messages", "queries"} <= runs._total_costs(run).keys()


def test_a_pipe_gets_metrics_of_zero_and_exact_counts(tmp_path, capsys):
    """Only unused costs are left out."""
    written_results.run(tmp_path, "A", 0, [9, 0], bytes_each=123_456_789)
    print_result(fedsim.load(tmp_path), as_json=False, with_figures=False)
    lines = capsys.readouterr().out.splitlines()
    assert lines[:2] == [
        "result   loss went from 9 to 0",
        "costs    1 round; 1 gradient; 123 MB sent; 0.5 s of real time",
    ]


def test_a_headline_names_the_variant_whose_value_it_shows(tmp_path):
    """Without a verdict, the value of one of several variants is not that of the study."""
    answer = fedsim.answer(written_results.study(tmp_path, [("slow", 0, [9, 2]), ("fast", 0, [9, 1])]))
    without_verdict = replace(answer, views=[replace(answer.views[0], verdict=None)])
    (headline,) = _headlines(without_verdict, has_ended=True, status_sentence="")
    assert headline.sentence.startswith("fast: Final objective: 1,")


def test_swept_keys_have_distinct_names():
    """A swept key is shortened only as far as it still differs from the others."""
    cell = {"algorithm.kind": 1, "topology.kind": 2, "algorithm.batch.kind": 3, "algorithm.eta": 4}
    assert swept_values_text(cell) == "algorithm.kind=1, topology.kind=2, batch.kind=3, eta=4"
    assert swept_values_text({"topology": 1, "cluster.topology": 2}) == "topology=1, cluster.topology=2"
