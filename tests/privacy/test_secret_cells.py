"""In a protecting run, `data.ranges` is the schema, and each cell is read by itself."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from support.runs import prepared_run

import fedsim
from fedsim.data.records import Data
from fedsim.problems.held_out import records_of
from fedsim.results.folder import write_facts
from fedsim.results.saved_scenarios import load_scenario, stored_scenario
from fedsim.runtime.build import prepare

N = 12


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["t.csv", "t{node}.csv"])
def file(request):
    return request.param


def run_on(cells, ranges, file="t.csv", labels=("0", "1"), separator=",", kind="logistic", is_secure=True, **keys):
    """Write a table whose column x starts with these cells, and repeats the last one. Return its scenario."""
    table = pd.DataFrame({"x": [*cells, *[cells[-1]] * (N - len(cells))], "y": np.resize(labels, N)})
    for name, rows in (("t.csv", table), ("t0.csv", table[:6]), ("t1.csv", table[6:])):
        rows.to_csv(name, index=False, sep=separator)
    return {
        "topology": {"kind": "server", "n": 2},
        "problem": {"kind": kind, "data": {"kind": "csv", "file": file, "label": "y", "ranges": ranges, **keys}},
        "algorithm": {"kind": "dp_gd", "eta": 1, "clip_grad": 1},
        "privacy": {"epsilon": 1, "delta": 1e-6, "secure_noise": is_secure},
        "schedule": {"horizon": 1},
    }


def read(*arguments, **keys) -> Data:
    p = prepared_run(run_on(*arguments, **keys))
    p.runner()
    return records_of(p.problem).data


@pytest.mark.parametrize(
    ("separator", "cells", "numbers"),
    [
        (",", ["1.250,5", "1.250", "2.125"], [10, 1.25, 2.125]),
        (";", ["1,5", "2.5", "1.250", "3"], [1.5, 2.5, 1.25, 3]),
        (";", ["1.25", "2.125"], [1.25, 2.125]),
        ("\t", ["1,25", "2,125"], [1.25, 2.125]),
        ("\t", ["1,250.5", "2,125", "true", "NA"], [10, 2.125, 1, 5]),
        (",", ["inf", "-inf", "1e300", "2"], [10, 0, 10, 2]),
        (";", ["inf", "1,5"], [10, 1.5]),
    ],
)
def test_each_number_has_its_own_mark_and_is_clipped(file, separator, cells, numbers):
    data = read(cells, {"x": [0, 10]}, file, separator=separator)
    assert 5 + 5 * data.features[: len(cells), 0] == pytest.approx(numbers)


def test_a_number_that_may_have_thousands_is_an_error_but_a_simulation_reads_it_as_before():
    cells, ranges = ["3.426,5", "1.250"], {"x": [0, 5000]}
    with pytest.raises(fedsim.InputError, match=r"1\.250 in column 'x' may be 1250 or 1\.25.*secure_noise: false"):
        read(cells, ranges, separator=";")
    assert read(cells, ranges, separator=";", is_secure=False).features[1, 0] == -0.5


@pytest.mark.parametrize(
    ("listed", "cells", "places"),
    [
        (["250.1", "250.10", "401.9"], ["250.10", "401.90"], [1, 2]),
        (["250.1", "250.10", "401.9"], ["250.1", "250.100", "250.10"], [0, None, 1]),
        (["1", "2"], ["1.0", "2"], [0, 1]),
        (["Dr.", "Mr.", "Ms."], ["Dr", "Mr", "Ms."], [None, None, 2]),
        (["Dr.", "Mr."], ["Dr.", "Mr"], [0, None]),
    ],
)
def test_a_cell_matches_a_category_by_its_text_or_else_by_a_unique_number(file, listed, cells, places):
    features = read(cells, {"x": listed}, file, categorical=["x"]).features[: len(cells), :-1]
    assert [int(row.argmax()) if row.any() else None for row in features] == places


@pytest.mark.parametrize(
    ("listed", "labels", "numbers"),
    [
        (["1", "2", "3+"], ["1", "2", "3+"], [0, 1, 2]),
        (["1", "2", "3+"], ["2", "1.0"], [1, 0]),
        (["False", "True", "unknown"], ["True", "False"], [1, 0]),
        ([False, True, "unknown"], ["True", "unknown"], [1, 2]),
        (["1.1", "1.10", "2"], ["1.10", "2"], [1, 2]),
        ([1, 2, 5], ["5", "1", "2"], [2, 0, 1]),
    ],
)
@pytest.mark.parametrize("kind", ["multinomial", "module"])
def test_listed_classes_need_no_record(file, kind, listed, labels, numbers):
    data = read(["1", "2"], {"x": [0, 10], "y": listed}, file, labels, kind=kind)
    assert (data.labels[: len(numbers)].tolist(), data.classes) == (numbers, (*map(str, listed),))
    assert data.preparation.has_text_labels == (listed != [1, 2, 5])


@pytest.mark.parametrize(
    ("of_label", "labels", "task"), [([0, 1], [0, 1, 0.5], "binary"), ([2, 4], [2, 4], "regression")]
)
def test_the_range_of_the_label_decides_the_task_of_a_network(of_label, labels, task):
    assert read(["1", "2"], {"x": [0, 10], "y": of_label}, labels=labels, kind="module").task == task


def test_no_label_decides_the_task_of_a_network():
    run = run_on(["1", "2"], {"x": [0, 10]}, labels=[0, 1, 0.5], kind="module")
    with pytest.raises(fedsim.InputError, match=r"data\.task: auto") as caught:
        fedsim.run(run)
    assert caught.value.advice["problem.data.task"] == "regression"
    assert fedsim.run(run, overrides={"problem.data.task": "regression"}).status == "finished"


def test_a_test_file_may_end_its_records_with_a_full_stop():
    Path("test.csv").write_text("x,y\n1,no.\n2,yes.\n")
    data = read(["1", "2"], {"x": [0, 10], "y": ["no", "yes"]}, labels=["no", "yes"], test_file="test.csv")
    assert data.held_out.labels.tolist() == [0, 1]


def stored(scenario, **facts) -> str:
    """Run a scenario, give its folder these facts of an earlier version, and return its `scenario.yaml`."""
    write_facts(Path("old/run.json"), fedsim.run(scenario, folder="old").facts | facts)
    return "old/scenario.yaml"


@pytest.mark.slow
@pytest.mark.parametrize(
    "facts", [{"format": 1}, {"format": 2, "scenario_format": 1, "kept_rules": ["literal_columns"]}]
)
def test_a_new_run_of_an_old_folder_reads_each_cell_by_itself_but_the_old_run_keeps_its_rules(facts):
    """The old reading removes the full stop of the categories, unless a single cell has one."""
    file = stored(run_on(["Dr", "Mr."], {"x": ["Dr.", "Mr."]}), **facts)
    run_on(["Dr", "Mr"], {"x": ["Dr.", "Mr."]})
    new = load_scenario(file).runs[0]
    assert not records_of(prepare(new).problem).data.features[:, :2].any()
    assert records_of(prepare(stored_scenario(fedsim.Result(Path("old")))).problem).data.features[:, :2].any()
    # Each of these is harmless: it does not read records, or only acts in a step that a protecting run refuses.
    assert set(new.rules.facts()["kept_rules"]) == {
        *("allow_in_seed", "slow_optimum", "stretches_every_unit", "returns_last_point", "allows_ignored_weights"),
        *("names_break_ties", "scales_rounding_errors", "amounts_are_categories", "ignores_category_type"),
        "drops_close_columns",
    }


@pytest.mark.slow
def test_a_stored_run_continues_without_its_blank_row():
    scenario = run_on(["1", "2"], {"x": [0, 10]})
    stored(scenario, format=2)
    Path("t.csv").write_text(Path("t.csv").read_text() + ",\n")
    assert prepare(stored_scenario(fedsim.Result(Path("old")))).problem.records.sum() == N
