"""Every secret row stays, an unusable cell is a gap, and a record without a label adds no gradient."""

import json
import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn.linear_model import LinearRegression
from sklearn.metrics import log_loss
from support.clinic import LABELS, RANGES, patients, scenario
from support.launching import cli, launch, needs_mpi
from support.runs import prepared_run

import fedsim
from fedsim.privacy.standard_units import Units
from fedsim.report import protected

EXACT = {"epsilon": 1e7}
PLAIN = {"algorithm": {"kind": "dp_gd", "eta": 1, "clip_grad": 1}, "schedule": {"horizon": 1}}
MODELS = [("logistic", "ill"), ("multinomial", "stage"), ("least_squares", "days"), ("module", "stage")]
FORMS = "t.csv", "t{node}.csv", "t.parquet", "frame"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def with_gaps(table, share, *columns):
    is_gap = np.random.default_rng(1).random((len(table), len(columns))) < share
    return table.assign(**table[[*columns]].mask(is_gap))


def run_on(table, form, method="dp_gd", kind="logistic", label="ill", data=None, **keys):
    """Return the scenario of a table in one of the `FORMS`."""
    run = scenario(method, kind, label, {"file": form, **(data or {})}, n=2, **keys)
    source = run["problem"]["data"]
    del source["kind"]
    if form == "frame":
        run["problem"]["data"] = table[[*RANGES]], table[label], {"ranges": source["ranges"], **(data or {})}
    elif form == "t.parquet":
        table.apply(lambda cells: cells.map(str, na_action="ignore") if cells.dtype == object else cells).to_parquet(
            form
        )
    else:
        for name, rows in {"t.csv": table, "t0.csv": table[:20], "t1.csv": table[20:]}.items():
            rows.to_csv(name, index=False)
    return run


def sums_over_sensitivities(run, answers):
    """Return the exact releases of two rounds. The run continues from the `answers` of the first table."""
    p = prepared_run(run | {"schedule": {"horizon": 2}})
    runner = p.runner()
    guard, sums = runner.feature("guard"), []
    release = guard._release

    def spied(first, requests):
        exact = p.problem.shares @ np.concatenate([request.v.numpy() for request in requests])
        sums.append(exact / (2 * first.radius * (p.problem.shares / p.problem.records).max()))
        answers.append(release(first, requests))
        return answers[len(sums) - 1]

    guard._release = spied
    runner.start()
    runner.advance(2)
    return sums, (p.problem.dim, p.problem.records.tolist(), runner.counts.as_dict())


CELLS = st.sampled_from([None, ">89", "unknown", "NA", "inf", 1e300, -5, -999, "-999.0", 1, "0x10", True, "east", "b"])


@pytest.mark.slow
@settings(max_examples=50, derandomize=True, deadline=None, database=None)
@given(
    form=st.sampled_from(FORMS),
    model=st.sampled_from([*MODELS, ("module", "days")]),
    row=st.sampled_from([0, 7, 20, 38]),
    cells=st.dictionaries(st.sampled_from([*RANGES, *LABELS]), CELLS) | st.just(dict.fromkeys([*RANGES, *LABELS])),
    missing=st.sampled_from(["refuse", "mark"]),
    codes=st.sampled_from([None, [-999, "unknown"], {"age": [1, -999], "*": ["east", -5]}]),
)
def test_one_record_of_a_messy_table_moves_no_sum_beyond_its_sensitivity_and_no_public_number(
    form, model, row, cells, missing, codes
):
    data = {"held_out": 0.1, "missing": missing, "missing_values": codes}
    table = with_gaps(patients(40), 0.15, *RANGES, *LABELS)
    changed = table.astype(dict.fromkeys(cells, object))
    for name, cell in cells.items():
        changed.loc[row, name] = cell
    answers = []
    (first, public), (second, other_public) = (
        sums_over_sensitivities(run_on(rows, form, "dp_gd", *model, data), answers) for rows in (table, changed)
    )
    assert (len(first), public) == (6, other_public)
    assert max(np.linalg.norm(a - b) for a, b in zip(first, second, strict=True)) <= 1 + 1e-9


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "method", "keys"),
    [
        ("t.csv", "dp_gd", {}),
        ("frame", "diff2_gd", {}),
        ("t{node}.csv", "dp_gossip", {}),
        ("t.csv", "dp_gd", {"eta": 0.05, "clip_grad": 30, "standardise": 0.3}),
    ],
)
def test_a_gap_counts_as_the_mean_in_training_in_predictions_and_in_no_coefficient(form, method, keys):
    table = with_gaps(patients(), 0.2, "age", "dose")
    run = run_on(table, form, method, "least_squares", "days", privacy=EXACT)
    run |= {"topology": {"kind": "complete", "n": 2}} if "gossip" in method else {}
    result = fedsim.run(run | {"algorithm": run["algorithm"] | keys})
    rows = pd.get_dummies(table[[*RANGES]].fillna(table[["age", "dose"]].mean()))
    fit = LinearRegression().fit(rows, table.days)
    with pytest.warns(fedsim.FedsimWarning, match="missing cells are filled"):
        predicted = result.predict(table.assign(age=table.age.astype(object).fillna(">89")))
    assert np.asarray(predicted) == pytest.approx(fit.predict(rows), abs=0.8)
    assert [*result.coefficients().index] == ["age", "dose", *(f"ward={ward}" for ward in RANGES["ward"]), "intercept"]
    assert result.coefficients()[:2].to_numpy() == pytest.approx(fit.coef_[:2], rel=0.03)


def test_a_term_of_a_gap_is_no_longer_than_the_radius():
    """Otherwise, clipping would shorten the terms of the other cells in its record."""
    p = prepared_run(
        run_on(with_gaps(patients(40), 0.5, "age", "dose", "days"), "t.csv", "dp_gd", "least_squares", "days")
    )
    units: Units = p.algorithm._units
    source = units.terms(p.runner()._oracles[0].record_gradients, units.first_scaling(is_measured=True))
    terms = source.at(0, np.arange(20), torch.zeros(units.n_terms, dtype=torch.float64))
    assert float(terms.squared_norms().max()) == pytest.approx(units.radius**2)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["t.csv", "t{node}.csv", "frame"])
@pytest.mark.parametrize("is_listed", [True, False])
def test_a_record_without_a_label_adds_no_gradient(form, is_listed):
    table = with_gaps(patients(60), 0.3, "ill")
    data = {} if is_listed else {"ranges": RANGES}
    result = fedsim.run(run_on(table, form, data=data, privacy=EXACT) | PLAIN)
    # At zero, the gradient of the intercept is 1/2 minus the label, and no gradient reaches the radius.
    assert float(result.model()[-1]) == pytest.approx((table.ill - 0.5).sum() / 60, abs=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("form", "kind"), [("t.csv", "multinomial"), ("t{node}.csv", "module"), ("t.csv", "module")])
def test_no_score_counts_a_record_without_a_label(form, kind):
    """The label follows from the ward, so every stand-in would lower an accuracy, and raise a loss."""
    table = with_gaps(patients(200).assign(stage=lambda rows: np.where(rows.ward == "east", "b", "c")), 0.3, "stage")
    run = run_on(table, form, "dp_gd", kind, "stage", {"held_out": 0.3}, privacy=EXACT)
    metrics = ["loss", "test_loss", "test_accuracy", "own_accuracy", *["accuracy"] * (kind == "module")]
    result = fedsim.run(run | {"record": {"every": 100, "metrics": metrics}})
    assert [result.last(name) for name in metrics] == pytest.approx([0, 0, 1, 1, 1][: len(metrics)], abs=0.05)
    assert result.facts["covered_accuracy"]["value"] == pytest.approx(1, abs=1e-3)
    assert result.facts["covered_accuracy"]["records"] == 60


@pytest.mark.slow
def test_the_loss_is_the_mean_over_the_labelled_records():
    table = with_gaps(patients(60), 0.3, "ill")
    result = fedsim.run(run_on(table, "t{node}.csv", privacy=EXACT, l2=0) | PLAIN)
    sites = [rows.dropna() for rows in (table[:20], table[20:])]
    losses = [log_loss(rows.ill, result.predict_proba(rows)) for rows in sites]
    assert result.last("loss") == pytest.approx(np.average(losses, weights=[20, 40]))


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "effect"), [({}, "noisy mean of"), (PLAIN, "middle.*leave out the step size")])
def test_only_the_terminal_counts_the_gaps(keys, effect, capsys):
    table = patients(1234)
    table.loc[:716, "age"], table.loc[:10, "ward"], table.loc[:2, "ill"] = np.nan, "south", np.nan
    result = fedsim.run(run_on(table, "t.csv") | keys | {"schedule": {"horizon": 2}})
    expected = f"717 of 1,234 in 'age'.*{effect}.*\n.*11 of 1,234 in 'ward'.*\n.*3 of 1,234 in 'ill'.*no gradient"
    assert re.search(expected, capsys.readouterr().err)
    assert not any(re.search(r"\b717 of", file.read_text()) for file in result.folder.glob("*.json"))


@pytest.mark.parametrize("form", ["t.csv", "t{node}.csv"])
@pytest.mark.parametrize(
    ("label", "ranges", "words"),
    [
        ("ill", {"ward": ["East", "West"]}, "no cell of 'ward'"),
        ("ill", {"ward": [0, 3]}, "no cell of 'ward'"),
        ("stage", {"stage": ["A", "B"]}, "'stage' has no usable value"),
        ("stage", {"stage": ["a", "B"]}, "'stage' has only one usable value"),
        ("stage", {"stage": ["A", "b"]}, "'stage' has only one usable value"),
    ],
)
def test_a_typing_mistake_in_the_ranges_is_an_error(form, label, ranges, words):
    with pytest.raises(fedsim.InputError, match=words):
        fedsim.run(run_on(patients(40), form, label=label, data={"ranges": RANGES | ranges}), folder="out")
    assert not Path("out/ledger.jsonl").exists()


def test_whole_users_need_all_labels():
    run = run_on(with_gaps(patients(40), 0.3, "ill"), "t.csv", privacy={"unit": "user"}, weights="uniform")
    with pytest.raises(fedsim.InputError, match="records without a usable label"):
        fedsim.run(run | {"algorithm": {"kind": "dp_fedavg", "eta": 0.1, "clip_model": 1.0}})


@pytest.mark.parametrize("form", ["t.csv", "t.parquet", "frame"])
@pytest.mark.parametrize("listed", [["False", "True"], ["false", "true", "unknown"], ["0", "1"]])
def test_listed_categories_and_classes_match_booleans_by_value(form, listed):
    table = patients(40).assign(ward=lambda rows: rows.ward == "east", ill=lambda rows: rows.ill > 0)
    ranges = RANGES | {"ward": listed, "ill": listed[:2]}
    data = prepared_run(run_on(table, form, data={"ranges": ranges})).problem.data
    assert (data.features[:, 2:4] == np.column_stack([~table.ward, table.ward])).all()
    assert (data.labels == table.ill).all()


def test_only_a_simulation_without_gaps_has_no_features_for_them():
    def size(share, is_secure, **data):
        table = with_gaps(patients(40), share, "age")
        return prepared_run(run_on(table, "t.csv", data=data, privacy={"secure_noise": is_secure})).problem.dim

    assert [size(0, True), size(0.2, False), size(0, False), size(0.2, True, gap_features=False)] == [8, 8, 6, 6]
    with pytest.raises(fedsim.InputError, match=r"data\.gap_features: this needs"):
        size(0, True, gap_features=True, normalise="rows")


@pytest.mark.slow
def test_arrays_and_archives_of_nodes_may_lack_cells_and_labels():
    table = with_gaps(patients(60), 0.2, "age", "ill")
    X, y = table[["age", "dose"]].to_numpy(), table.ill.to_numpy()
    for node in range(2):
        np.savez(f"{node}.npz", X=X[node::2], y=y[node::2])
    keys = {"ranges": {"*": [0, 400], "y": [0, 1]}, "bias": True}
    for data in ((X, y, keys), {"file": "{node}.npz", **keys}):
        result = fedsim.run(scenario(n=2, privacy=EXACT) | PLAIN | {"problem": {"kind": "logistic", "data": data}})
        assert float(result.model()[-1]) == pytest.approx(np.nansum(y - 0.5) / 60, abs=1e-4)
        assert json.loads((result.folder / "preparation.json").read_text())["filled"]["X[0]"] == 200


@needs_mpi
def test_ranks_agree_if_only_one_of_them_lacks_labels():
    table = patients(60)
    table.loc[30:39, ["ill", "age"]] = np.nan
    run = run_on(table, "t{node}.csv", data={"held_out": 0.2}, privacy=EXACT) | PLAIN
    Path("s.json").write_text(json.dumps(run))
    done = launch("mpi", 2, "run", "s.json", "--folder", "job", "--no-plot", cwd=Path())
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("10 of 60 in 'ill'") == 1
    assert fedsim.load("job").last("test_loss") == pytest.approx(fedsim.run(run).last("test_loss"), abs=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("file", ["t.jsonl", "t.json", "comma.csv"])
def test_a_word_in_json_is_a_gap_and_a_code_may_have_a_decimal_comma(file):
    table = patients(40).assign(ward=np.tile([1, 2, 3, np.nan], 10))
    words = table.assign(age=table.age.astype(object).mask(table.index == 7, ">89"))
    words.to_json("t.jsonl", orient="records", lines=True)
    words.to_json("t.json", orient="records")
    table.assign(age=table.age.mask(table.index == 7)).to_csv("comma.csv", index=False, sep=";", decimal=",")
    data = prepared_run(scenario(data={"file": file, "ranges": RANGES | {"ward": ["1", "2", "3"]}})).problem.data
    assert data.unusable == {"age": (1, 40), "ward": (10, 40)}
    assert data.features[:, 0] == pytest.approx((table.age / 200 - 1).mask(table.index == 7, 0))


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS[:3])
def test_a_word_among_numbers_does_not_hide_the_list_of_ranges(form):
    table = patients(60).assign(age=lambda rows: rows.age.astype(object).mask(rows.index == 7, ">89"))
    with pytest.raises(fedsim.InputError, match=r'"age": \[\], "dose": \[\], "ward": \[\]'):
        fedsim.run(run_on(table, form, data={"ranges": None}))


@pytest.mark.slow
@pytest.mark.parametrize("method", ["dp_gd", "diff2_gd"])
def test_marks_learn_the_difference_between_a_gap_and_the_noisy_mean(method):
    table = with_gaps(patients(), 0.25, "age")
    table["days"] += 20 * table.age.isna()
    result = fedsim.run(run_on(table, "t.csv", method, "least_squares", "days", {"missing": "mark"}, privacy=EXACT))
    rows = pd.get_dummies(table[[*RANGES]].fillna(table[["age"]].mean())).assign(gap=table.age.isna())
    fit = LinearRegression().fit(rows, table.days)
    assert [*result.coefficients().index[-3:]] == ["age=(missing)", "dose=(missing)", "intercept"]
    assert result.coefficients()[["age", "age=(missing)"]].to_numpy() == pytest.approx(fit.coef_[[0, -1]], rel=0.03)


@pytest.mark.slow
def test_a_simulation_has_the_noisy_mean_if_only_its_test_file_has_gaps(capsys):
    table = patients()
    tests = with_gaps(table, 0.3, "dose")
    tests.to_csv("tests.csv", index=False)
    privacy = EXACT | {"secure_noise": False}
    run = run_on(table, "t.csv", "dp_gd", "least_squares", "days", {"test_file": "tests.csv"}, privacy=privacy)
    result = fedsim.run(run | {"record": {"every": 100, "metrics": ["test_loss"]}})
    rows, test_rows = (pd.get_dummies(one[[*RANGES]].fillna(table[["dose"]].mean())) for one in (table, tests))
    errors = LinearRegression().fit(rows, table.days).predict(test_rows) - tests.days
    with pytest.warns(fedsim.FedsimWarning, match="missing cells are filled"):
        assert np.abs(result.predict(tests) - tests.days).mean() == pytest.approx(errors.abs().mean(), rel=0.02)
    assert re.search(r"in 'dose' of tests.csv \(test\)\) count as the noisy mean", capsys.readouterr().err)


@pytest.mark.slow
def test_only_the_terminal_counts_clipped_cells_and_the_page_has_the_values_of_gaps(capsys):
    table = with_gaps(patients(1234), 0.2, "age")
    table.loc[:116, "dose"], table.loc[:2, "age"] = -9999, [401, 402, 403]
    result = fedsim.run(run_on(table, "t{node}.csv", data={"held_out": 0.2}, privacy=EXACT))
    said = capsys.readouterr().err
    assert "set data.missing: mark" in said
    assert "(117 of 1,234 in 'dose', 3 of 1,234 in 'age') are clipped, and 117 of 'dose' are -9999. If" in said
    assert cli("report", result.folder, cwd=Path()).returncode == 0
    assert cli("export", result.folder, result.folder / "model.pt", cwd=Path()).returncode == 0
    files = [*result.folder.glob("*.json"), result.folder / "report.html"]
    assert not any(re.search(r"\b117 of|-9999\b", file.read_text()) for file in files)
    shown = dict(protected.contents(result)["sections"]["Model"][0].rows)
    assert float(shown["value of a gap in age"]) == pytest.approx(table.age.median(), abs=2)
    assert (shown["parameters"], shown["further inputs, which only mark gaps"]) == ("8", "2")
