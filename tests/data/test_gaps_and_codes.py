"""Without privacy, a gap has one meaning with and without ranges: the training mean, and on request its own weight."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline
from support.clinic import PRIVACY, patients
from support.launching import launch, needs_mpi
from support.runs import interrupted_run, prepared_run

import fedsim
from fedsim.results.folder import write_facts

pytestmark = pytest.mark.filterwarnings("ignore:predict. missing cells are filled")
INPUTS = ["age", "dose"]
RANGES = {"age": [0, 400], "dose": [-1000, 3000]}
FIT = {"topology": {"kind": "server", "n": 2}, "algorithm": {"kind": "fednl"}, "schedule": {"horizon": 3}}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def tables():
    """Return training rows whose gaps in `age` tell something about the label, and rows with gaps in both columns."""
    table = patients(120)[[*INPUTS, "days"]]
    table.loc[::4, "days"] += 15
    table.loc[::4, "age"] = np.nan
    table.loc[81::5, "dose"] = np.nan
    return table[:80], table[80:]


def problem_on(train, test, form, **keys):
    """Return a regression on the rows in one form. The keys of arrays get their names of the columns."""
    if form in ("array", "t.npz"):
        names = {"age": "X[0]", "dose": "X[1]"}
        keys = {
            key: {names[one]: value[one] for one in value} if isinstance(value, dict) else value
            for key, value in keys.items()
        }
        keys["bias"] = True
    if form in ("frame", "array"):
        data = train[INPUTS] if form == "frame" else train[INPUTS].to_numpy(), train.days, keys
    elif form == "t.npz":
        for name, rows in {"t": train, "u": test}.items():
            np.savez(name, X=rows[INPUTS].to_numpy(), y=rows.days.to_numpy())
        data = {"file": form, "test_file": "u.npz", **keys}
    else:
        for name, rows in {"t": train, "t0": train[:30], "t1": train[30:], "u": test}.items():
            rows.to_csv(f"{name}.csv", index=False)
        data = {"file": form, "test_file": "u.csv", "label": "days", **keys}
    return {"kind": "least_squares", "weights": "samples", "data": data}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "keys", "codes"),
    [
        ("t.csv", {"ranges": RANGES}, None),
        ("t{node}.csv", {"ranges": RANGES, "missing": "mean"}, [-999]),
        ("t.npz", {"ranges": RANGES}, [-99.9]),
        ("frame", {"ranges": {"age": [0, 400]}, "missing": "mark"}, ["unknown"]),
        ("t.csv", {"missing": "mark"}, ["unknown"]),
        ("t{node}.csv", {"ranges": RANGES, "missing": "mark"}, None),
        ("array", {"missing": "mark"}, {"age": [999], "dose": [999, 60]}),
    ],
)
def test_gaps_and_their_codes_give_the_fit_of_scikit_learn_in_training_test_and_new_rows(form, keys, codes):
    train, test = tables()
    is_marked = keys.get("missing") == "mark"
    fit = make_pipeline(SimpleImputer(add_indicator=is_marked), LinearRegression()).fit(train[INPUTS], train.days)
    expected = fit.predict(test[INPUTS])
    if codes:
        code = 999 if isinstance(codes, dict) else codes[0]
        train, test = (
            rows.apply(lambda cells: cells.map(lambda x: code if np.isnan(x) else x)) for rows in (train, test)
        )

    problem = problem_on(train, test, form, **keys, missing_values=codes)
    has_tests = isinstance(problem["data"], dict)
    result = fedsim.run(FIT, problem=problem, record={"metrics": ["test_mae"] * has_tests})
    assert result.coefficients().to_numpy() == pytest.approx([*fit[-1].coef_, fit[-1].intercept_], rel=1e-6)
    assert result.coefficients().index[-2].endswith("=(missing)") == is_marked
    new_rows = {"frame": test, "array": test[INPUTS].to_numpy(), "t.npz": "u.npz"}.get(form, "u.csv")
    assert result.predict(new_rows) == pytest.approx(expected)
    if has_tests:
        assert result.last("test_mae") == pytest.approx(np.abs(expected - test.days).mean())


def test_only_the_records_that_train_decide_the_mean_and_drop_drops():
    train, test = tables()
    problem = problem_on(train, test, "t.csv", ranges=RANGES) | {"partition": {"kind": "iid", "held_out": 0.4}}
    built = prepared_run(FIT | {"problem": problem}).problem
    assert built.data.preparation.filled["age"] == pytest.approx(train.age[np.concatenate([*built.parts])].mean())
    dropping = problem_on(train, test, "t.csv", ranges=RANGES, missing="drop")
    assert prepared_run(FIT | {"problem": dropping}).problem.records.sum() == 60


@pytest.mark.slow
def test_the_terminal_and_predictions_say_that_a_gap_gets_the_middle(capsys):
    train, test = tables()
    result = fedsim.run(FIT, problem=problem_on(train, test, "t.csv", ranges=RANGES, gap_fill="middle"))
    assert "10 of 40 in 'age' of u.csv (test)" in (said := capsys.readouterr().err)
    assert "get the middle of their range" in said
    fit = LinearRegression().fit(train[INPUTS].fillna(200), train.days)
    with pytest.warns(fedsim.FedsimWarning, match="gets the middle"):
        assert result.predict(train) == pytest.approx(fit.predict(train[INPUTS].fillna(200)))


@pytest.mark.slow
@pytest.mark.parametrize("form", ["t.csv", "frame"])
def test_a_run_of_the_previous_format_resumes_with_the_middle(form):
    train, test = tables()
    problem = problem_on(train, test, form, ranges=RANGES)
    run = FIT | {"problem": problem, "algorithm": {"kind": "fedavg", "lr": 0.1}, "record": {"every": 1}}
    interrupted_run(run, at=1, folder="old")
    write_facts(Path("old/run.json"), fedsim.load("old").facts | {"format": 3})
    result = fedsim.resume("old", **{"problem": problem} if form == "frame" else {})
    assert json.loads((result.folder / "preparation.json").read_text())["filled"]["age"] == 200


def test_codes_need_a_known_column_and_a_treatment_of_gaps():
    train, test = (rows.fillna(-999) for rows in tables())
    for codes, words in [({"agee": [-999]}, "no column 'agee'"), ([-999], "'age' has 20 missing.*missing: mean")]:
        with pytest.raises(fedsim.InputError, match=words):
            prepared_run(FIT | {"problem": problem_on(train, test, "t.csv", missing_values=codes)})


@pytest.mark.parametrize(("file", "privacy"), [("t.parquet", PRIVACY), ("t.json", None)])
def test_a_column_of_lists_keeps_its_error(file, privacy):
    frame = pd.DataFrame({"doses": [[1], [2, 3]] * 9, "ill": [0, 1] * 9})
    frame.to_parquet("t.parquet")
    frame.to_json("t.json", orient="records")
    problem = {"kind": "logistic", "data": {"file": file, "label": "ill", "missing_values": [9]}}
    with pytest.raises(fedsim.InputError, match="inputs are numbers or text"):
        prepared_run(FIT | {"problem": problem, "algorithm": {"kind": "dp_gd"}, "privacy": privacy})


def test_codes_apply_to_categories_and_labels():
    frame = pd.DataFrame({"ward": ["a", "?", "b", "a", "b"], "stage": [1, 2, 9, 1, 2]})
    keys = {"missing": "mean", "categorical": ["stage"], "missing_values": ["?", 9]}
    problem = {"kind": "logistic", "data": (frame, pd.Series([0, 1, 1, 0, 9], name="ill"), keys)}
    data = prepared_run(FIT | {"problem": problem}).problem.data
    assert (data.preparation.columns, data.classes) == ({"ward": ("a", "b"), "stage": ("1", "2")}, ("0", "1"))


@pytest.mark.slow
@pytest.mark.parametrize("by_function", [False, True])
def test_a_network_on_frames_gets_the_marks_as_further_inputs(by_function):
    train, test = tables()
    records = {"clients": lambda node: train[node::2]} if by_function else {"train": train}
    network = fedsim.Network(torch.nn.Linear(3, 1), **records, label="days", missing="mark")
    result = fedsim.run(FIT, problem=network, algorithm={"kind": "fedavg", "lr": 1e-6})
    rows = SimpleImputer(add_indicator=True).fit(train[INPUTS]).transform(test[INPUTS])
    expected = result.model()(torch.tensor(rows, dtype=torch.float32)).detach().ravel()
    assert result.predict(test) == pytest.approx(expected, rel=1e-4)


@pytest.mark.slow
@needs_mpi
def test_ranks_agree_if_only_one_of_them_has_gaps_or_clipped_cells():
    train, test = tables()
    train = train.assign(age=train.age.mask(train.index < 30, 50), dose=train.dose.mask(train.index > 73, 9999))
    run = FIT | {"problem": problem_on(train, test, "t{node}.csv", ranges=RANGES, missing="mark")}
    Path("s.json").write_text(json.dumps(run))
    done = launch("mpi", 2, "run", "s.json", "--folder", "job", "--no-plot", cwd=Path())
    assert done.stderr.count("(6 of 120 in 'dose') are clipped, and 6 of 'dose' are 9999") == 1, done.stderr
    assert fedsim.load("job").digest == fedsim.run(run).digest
