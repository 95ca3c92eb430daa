"""The term `by_column`: cvxpy's solutions, all forms of data, all proximal methods, and its errors."""

import json
import re

import cvxpy as cp
import numpy as np
import pandas as pd
import pytest
import torch
from scipy.sparse import csr_array
from sklearn.datasets import dump_svmlight_file
from support.launching import launch, needs_mpi

import fedsim
from fedsim.errors import InputError
from fedsim.problems.build import build

N = 120
SCALED = {"normalise": "columns", "bias": True}
TERM = {"l1": 0.06, "l2": 0.05, "factors": {"age": 0, "ward=c": 2}, "high": {"chol": 1.0}, "low": {"dose": 0}}
GROUPED = {"l1": 0.06, "l2": 0.05, "factors": {"age": 0}, "low": {"dose": 0}, "grouped": True}


def patients(kind="logistic", seed=0):
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"age": rng.normal(55, 12, N), "ward": rng.choice(list("abc"), N)})
    table["dose"] = rng.uniform(0, 200, N)
    table["sex"] = rng.choice(["f", "m"], N)
    table["chol"] = rng.normal(2, 0.2, N)
    table["noise"] = rng.normal(size=N)
    score = 0.04 * (table.age - 55) - 0.01 * (table.dose - 100) + 2 * (table.ward == "b") + 5 * (table.chol - 2)
    labels = {
        "least_squares": 7 + score + rng.normal(size=N),
        "logistic": (score - 1.5 + rng.logistic(size=N) > 0).astype(int),
        "multinomial": np.argmax(np.c_[0 * score, score - 1, -score] + rng.gumbel(size=(N, 3)), axis=1),
    }
    return table.assign(y=labels[kind])


def assert_optimal(result, table, kind, term, target_scale=1.0, is_scaled=True, tolerance=2e-4):
    """Compare a run with cvxpy's solution, for which pandas encodes the table."""
    frames = [pd.get_dummies(table[[name]], prefix_sep="=", dtype=float) for name in table.columns.drop("y")]
    X = pd.concat(frames, axis=1)
    columns = np.array([name.split("=")[0] for name in X])
    deviations = X.std(ddof=0).to_numpy() if is_scaled else np.ones(X.shape[1])
    y = table.y.to_numpy()

    def by_feature(key, default):
        given = term.get(key, {})
        return [given.get(name, given.get(name.split("=")[0], given.get("*", default))) for name in X]

    n_outputs = 3 if kind == "multinomial" else 1
    w = cp.Variable((X.shape[1], n_outputs))
    outputs = (X - X.mean()).to_numpy() / deviations @ w + np.ones((N, 1)) @ cp.Variable((1, n_outputs))
    if kind == "least_squares":
        loss = cp.sum_squares(outputs[:, 0] - y / target_scale)
    elif kind == "logistic":
        loss = cp.sum(cp.logistic(cp.multiply(1 - 2 * y, outputs[:, 0])))
    else:
        loss = cp.sum(cp.log_sum_exp(outputs, axis=1)) - cp.sum(cp.multiply(np.eye(3)[y], outputs))
    factors = np.array(by_feature("factors", 1.0))
    if term.get("grouped"):
        groups = [np.flatnonzero(columns == name) for name in dict.fromkeys(columns)]
        norm = sum(factors[g[0]] * (n_outputs * len(g)) ** 0.5 * cp.norm(w[g], "fro") for g in groups)
    else:
        norm = cp.sum(factors @ cp.abs(w))
    units = target_scale / deviations
    bounds = [w[j] >= low / units[j] for j, low in enumerate(by_feature("low", None)) if low is not None]
    bounds += [w[j] <= high / units[j] for j, high in enumerate(by_feature("high", None)) if high is not None]
    objective = loss / N + term["l1"] * norm + term.get("l2", 0) / 2 * cp.sum(factors @ cp.square(w))
    cp.Problem(cp.Minimize(100 * objective), bounds).solve(solver="CLARABEL", tol_gap_abs=1e-9, tol_gap_rel=1e-9)

    actual = result.coefficients().loc[X.columns].to_numpy().reshape(w.shape) / units[:, None]
    expected = w.value
    if kind == "multinomial":  # The loss does not see a number that is added to a free feature of all classes.
        for coefficients in (actual, expected):
            coefficients[factors == 0] -= coefficients[factors == 0, :1]
    np.testing.assert_allclose(actual, expected, atol=tolerance)
    assert (np.abs(actual) > 1e-9).tolist() == (np.abs(expected) > 1e-5).tolist()
    assert result.last("loss") == pytest.approx(objective.value, abs=1e-6)
    return actual


def scenario(data, term=TERM, kind="logistic", horizon=500, algorithm=None):
    return {
        "name": "columns",
        "topology": {"kind": "complete", "n": 3},
        "problem": {"kind": kind, "data": data, "composite": {"kind": "by_column", **term}},
        "algorithm": algorithm or {"kind": "dproxsgt", "eta": 0.5},
        "schedule": {"horizon": horizon},
        "record": {"every": 10 if horizon < 100 else horizon, "metrics": ["loss"]},
    }


def written(table, folder, **keys):
    table.to_csv(folder / "table.csv", index=False)
    return {"kind": "csv", "file": str(folder / "table.csv"), "label": "y", **SCALED, **keys}


def written_by_site(table, folder):
    """Write a file for each node. The first and the last one each lack a category."""
    table = table.sort_values("ward")
    for node in range(3):
        table[40 * node : 40 * node + 40].to_csv(folder / f"site{node}.csv", index=False)
    return {"kind": "csv", "file": str(folder / "site{node}.csv"), "label": "y", **SCALED}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_random_terms_have_the_solution_of_cvxpy(tmp_path, seed):
    """Value, coefficients and support agree for random tables, factors, bounds and groups, with all three losses."""
    rng = np.random.default_rng([1, seed])
    kind = ("least_squares", "logistic", "multinomial")[seed % 3]
    table = patients(kind, seed)
    is_grouped = seed % 2 == 1
    free, below, above = map(str, rng.permutation(["age", "dose", "chol"]))
    term = {"l1": rng.uniform(0.03, 0.1), "l2": rng.uniform(0.05, 0.2), "grouped": is_grouped}
    term["factors"] = {free: 0, "sex": rng.uniform(1, 3), "ward" if is_grouped else "ward=b": rng.uniform(0.2, 1)}
    size = 0 if is_grouped else rng.uniform(0.05, 0.2)
    term["low"] = {below: float(size / table[below].std()), "ward=a": 0}
    term["high"] = {above: float(size / table[above].std())}
    scales_target = seed in (6, 9)
    term["l1"] /= 5 if scales_target else 1
    data = written(table, tmp_path, **({"target": "max"} if scales_target else {}))
    eta = 0.1 if kind == "least_squares" else 0.4
    result = fedsim.run(scenario(data, term, kind, algorithm={"kind": "dproxsgt", "eta": eta}), folder=tmp_path / "run")
    actual = assert_optimal(result, table, kind, term, table.y.abs().max() if scales_target else 1.0)
    assert 0 < (np.abs(actual) > 1e-9).sum() < actual.size


MOMENTUM = {"kind": "sgd", "momentum": 0.7}
ADAM = {"kind": "adam"}
METHODS = {
    "momentum": (GROUPED, {"kind": "dproxsgt", "eta": 0.1, "optimiser": MOMENTUM}),
    "Adam": (TERM, {"kind": "dproxsgt", "eta": 0.02, "optimiser": ADAM}),
    "final prox": (GROUPED, {"kind": "dproxsgt", "eta": 0.5, "final": "prox"}),
    "SAGA": (TERM, {"kind": "dproxsgt", "eta": 0.3, "batch": {"size": 8}, "estimator": {"kind": "saga"}}),
    "cdproxsgt": (TERM, {"kind": "cdproxsgt", "eta": 0.25}),
    "allreduce_sgd": (TERM, {"kind": "allreduce_sgd", "eta": 0.5}),
    "extra": (GROUPED, {"kind": "extra", "eta": 0.4}),
    "nids": (TERM, {"kind": "nids", "eta": 0.5}),
    "exact_diffusion": (GROUPED, {"kind": "exact_diffusion", "eta": 0.5}),
    "prox_gt_sa": (TERM, {"kind": "prox_gt_sa", "eta": 0.4}),
    "deepstorm": (GROUPED, {"kind": "deepstorm", "eta": 0.4}),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_proximal_methods_find_the_solution_with_a_file_for_each_node(tmp_path, name):
    """Optimisers, estimators and compression keep the minimiser, also if sites have different categories."""
    term, algorithm = METHODS[name]
    data = written_by_site(patients(), tmp_path)
    result = fedsim.run(scenario(data, term, algorithm=algorithm), folder=tmp_path / "run")
    assert_optimal(result, patients(), "logistic", term)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["decentralized_sgd", "choco_sgd", "extragradient"])
def test_methods_without_tracking_find_the_solution_if_nodes_have_equal_records(tmp_path, kind):
    """With different records, they only reach a neighbourhood of the minimiser of any objective."""
    table = patients()
    for node in range(3):
        table.to_csv(tmp_path / f"{node}.csv", index=False)
    data = {"kind": "csv", "file": str(tmp_path / "{node}.csv"), "label": "y", **SCALED}
    given = scenario(data, algorithm={"kind": kind, "eta": 0.5})
    assert_optimal(fedsim.run(given, folder=tmp_path / "run"), table, "logistic", TERM)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["frame", "array", "sparse", "libsvm"])
def test_the_names_are_those_of_the_coefficients(tmp_path, form):
    """Frames have their columns, arrays `X[j]`, and LIBSVM files their indices, which YAML reads as numbers."""
    table = patients()
    if form == "frame":
        term = TERM
        data = (table.drop(columns="y"), table.y, SCALED)
    else:
        X = table[["age", "dose", "chol", "noise"]].to_numpy()
        X = np.maximum((X - X.mean(axis=0)) / X.std(axis=0), 0)
        names = [1, 2, 3, 4] if form == "libsvm" else [f"X[{j}]" for j in range(4)]
        term = {"l1": 0.02, "l2": 0.05, "factors": {names[0]: 0.1}, "low": {names[1]: 0}, "high": {names[2]: 0.2}}
        data = (csr_array(X) if form == "sparse" else X, table.y.to_numpy(), {"bias": True})
        if form == "libsvm":
            dump_svmlight_file(X, table.y, str(tmp_path / "table.svm"), zero_based=False)
            data = {"kind": "libsvm", "file": str(tmp_path / "table.svm"), "bias": True}
        table = pd.DataFrame(X, columns=[*map(str, names)]).assign(y=table.y)
    result = fedsim.run(**scenario(data, term), folder=tmp_path / "run")
    assert_optimal(result, table, "logistic", json.loads(json.dumps(term)), is_scaled=form == "frame")


@pytest.mark.slow
def test_bounds_have_raw_units_with_ranges_and_constant_columns(tmp_path):
    """A dropped column does not shift the names, and public ranges scale a bound as `normalise` does."""
    table = patients()[["age", "dose", "chol", "y"]]
    table.insert(0, "site", 1.0)
    term = {"low": {"dose": -0.002}, "high": {"chol": 0.5, "site": 1}}
    ranges = {"site": [0, 2], "age": [0, 110], "dose": [0, 200], "chol": [1, 3]}
    for name, keys in {"columns": {"constant": "drop"}, "ranges": {"normalise": "none", "ranges": ranges}}.items():
        result = fedsim.run(scenario(written(table, tmp_path, **keys), term, horizon=100), folder=tmp_path / name)
        assert result.coefficients()[["dose", "chol"]].tolist() == pytest.approx([-0.002, 0.5])


def problem_of(folder, term, kind="logistic", **keys):
    table = patients(kind).assign(site=1.0)
    return build(scenario(written(table, folder, constant="keep", **keys), term, kind)["problem"], 3, 0, folder)


def test_the_most_specific_name_applies_in_any_order(tmp_path):
    """A category precedes its column, a column precedes patterns, and a longer pattern precedes a shorter one."""
    factors = {"ward=b": 1, "ward": 2, "ward=*": 7, "*o*": 3, "*": 4}
    for given in (factors, dict(reversed(factors.items()))):
        problem = problem_of(tmp_path, {"l1": 1, "factors": given})
        shrinkage = 10 - problem.prox(torch.full((1, problem.dim), 10.0).double(), 1.0)[0]
        by_name = dict(zip(problem.data.feature_names, shrinkage.tolist(), strict=True))
        names = "ward=a", "ward=b", "dose", "age", "bias"
        assert [by_name[name] for name in names] == [2, 1, 3, 4, 0]


@pytest.mark.parametrize("term", [TERM, GROUPED])
def test_a_row_does_not_depend_on_the_other_rows(tmp_path, term):
    """Value and prox are identical bit for bit. The prox has no negative zeros, and does not hide a nan."""
    problem = problem_of(tmp_path, term, "multinomial")
    v = torch.from_numpy(np.random.default_rng(0).normal(size=(7, problem.dim)))
    x = problem.prox(v, 9.0)
    assert torch.equal(x, torch.cat([problem.prox(row[None], 9.0) for row in v]))
    assert torch.equal(problem.composite(x), torch.cat([problem.composite(row[None]) for row in x]))
    assert problem.composite(x - 1e-23).isfinite().all()
    assert problem.composite(x - 10).isinf().all()
    assert not x[x == 0].signbit().any()
    assert problem.prox(v * np.nan, 9.0).isnan().all()


@pytest.mark.parametrize(
    ("term", "keys", "message"),
    [
        ({"factors": {"Agee": 0}}, {}, "factors: 'Agee' matches no column. Use a name such as the closest ones: age"),
        ({"low": {"ward=d": 0}}, {}, "closest ones: ward=c, ward=b, ward=a"),
        ({"high": {"q*": 0}}, {}, "high: 'q*' matches no column. Use one of age, "),
        ({"factors": {"intercept": 1}}, {}, "always leaves free"),
        ({"factors": {"a*": 1, "*e": 2}}, {}, "patterns that do not overlap"),
        ({"factors": {"age": -1}}, {}, "composite.factors.age"),
        ({"low": {"age": 2}, "high": {"*": 1}}, {}, "'age' has low = 2 and high = 1, which no number satisfies"),
        ({"low": {"age": np.nan}}, {}, "which no number satisfies"),
        ({"low": {"site": 1}}, {}, "it is constant"),
        ({"high": {"age": 1}, "grouped": True}, {}, "with grouped: true, a bound can only be 0"),
        ({"high": {"age": 1}}, {"normalise": "rows"}, "with normalise: rows, a bound can only be 0"),
        ({"low": {"age": -1}}, {"normalise": "both"}, "with normalise: both, a bound can only be 0"),
        ({"factors": {"ward=a": 0}, "grouped": True}, {}, "the categories of 'ward' have different factors"),
        ({"parameters": ["bias"]}, {}, "Remove parameters"),
    ],
)
def test_wrong_terms_are_refused(tmp_path, term, keys, message):
    """The error names the key or the column, and a remedy."""
    with pytest.raises(InputError, match=re.escape(message)):
        problem_of(tmp_path, term, **keys)


@pytest.mark.slow
@pytest.mark.parametrize(
    "section",
    [
        {"kind": "quadratic"},
        {"kind": "module", "hidden": [3], "data": {"kind": "iris"}},
    ],
)
def test_problems_without_named_coefficients_are_refused(tmp_path, section):
    """The error names the models that have them."""
    with pytest.raises(InputError, match="by_column needs a built-in linear"):
        build(section | {"composite": {"kind": "by_column", "l1": 0.1}}, 2, 0, tmp_path)


@pytest.mark.parametrize(("term", "kind"), [(GROUPED, "dproxsgt"), (TERM, "decentralized_sgd")])
def test_an_optimiser_that_would_miss_the_minimiser_is_refused(tmp_path, term, kind):
    """Adam has no prox for groups, or for the nodes' own gradients. No folder is written."""
    algorithm = {"kind": kind, "eta": 0.01, "optimiser": ADAM}
    with pytest.raises(InputError, match=r"algorithm.optimiser: .* miss the minimiser .* Use sgd with momentum"):
        fedsim.run(scenario(written(patients(), tmp_path), term, algorithm=algorithm), folder=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_resumed_runs_and_cells_of_sweeps_equal_single_runs(tmp_path):
    """A sweep can set a key below `factors`, and the saved scenario keeps an infinite bound."""
    data = written(patients(), tmp_path)
    term = GROUPED | {"high": {"*": np.inf}}
    whole = fedsim.run(scenario(data, term, horizon=20), folder=tmp_path / "whole")
    fedsim.run(scenario(data, term, horizon=10) | {"checkpoint": {"every": 5}}, folder=tmp_path / "half")
    resumed = fedsim.resume(tmp_path / "half", overrides=["schedule.horizon=20"])
    assert resumed.facts["digest"] == whole.facts["digest"]

    axes = {"problem.composite.factors.age": [0, 5], "algorithm.eta": [0.5, 0.2]}
    study = fedsim.sweep(scenario(data, term, horizon=20), sweep=axes, folder=tmp_path / "sweep")
    digests = {run.facts["digest"] for run in study.runs}
    assert len(digests) == 4
    assert whole.facts["digest"] in digests


@pytest.mark.slow
@pytest.mark.parametrize(("launcher", "size"), [pytest.param("mpi", 3, marks=needs_mpi), ("torch", 2)])
def test_cdproxsgt_has_one_digest_under_all_launchers(tmp_path, launcher, size):
    """All ranks use the same names and scales, although each one reads other files with other categories."""
    algorithm = {"kind": "cdproxsgt", "eta": 0.2, "batch": {"size": 8}}
    given = scenario(written_by_site(patients(), tmp_path), horizon=20, algorithm=algorithm)
    given["variants"] = {"bounds": {}, "groups": {"problem.composite": {"kind": "by_column", **GROUPED}}}
    (tmp_path / "s.yaml").write_text(json.dumps(given))
    alone = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "alone")
    job = launch(launcher, size, "run", "s.yaml", "--folder", "job", "--no-plot", cwd=tmp_path)
    assert job.returncode == 0, job.stderr
    assert [run.facts["digest"] for run in fedsim.load(tmp_path / "job").runs] == [
        run.facts["digest"] for run in alone.runs
    ]


def test_a_name_with_a_dot_works_in_overrides_panels_and_sweeps(tmp_path):
    """Each gives the run of the same factor in the scenario, and keeps the whole name."""
    table = patients().rename(columns={"age": "PM2.5"})
    sections = scenario(written(table, tmp_path), {"l1": 0.1}, horizon=3)
    key = "problem.composite.factors"
    expected = fedsim.run(sections, overrides={key: {"PM2.5": 0}}, folder=tmp_path / "plain").digest
    assert fedsim.run(sections, overrides=[f"{key}.PM2.5=0"], folder=tmp_path / "override").digest == expected
    for name, more, title in (
        ("sweep", {"sweep": {f"{key}.PM2.5": [0, 2]}}, "PM2.5=0"),
        ("key", {"report": {f"{key}.PM2.5": [0, 2]}}, "PM2.5 = 0"),
        ("section", {"report": {key: [{"PM2.5": 0}, {"PM2.5": 2}]}}, "PM2.5 = 0"),
    ):
        study = fedsim.run(sections | more, folder=tmp_path / name)
        first, second = study.runs
        assert (first.variant, first.digest) == (title, expected)
        assert second.digest != expected
        assert title in str(fedsim.answer(study))


def test_a_series_gives_factors_and_bounds_by_name(tmp_path):
    """Its order does not matter."""
    data = written(patients(), tmp_path)
    term = {"l1": 0.1, "factors": {"dose": 3.0, "age": 0.0}, "low": {"dose": 0.0}}
    as_series = term | {key: pd.Series(term[key]) for key in ("factors", "low")}
    first, second = (
        fedsim.run(scenario(data, each, horizon=3), folder=tmp_path / str(k))
        for k, each in enumerate((term, as_series))
    )
    assert first.digest == second.digest


@pytest.mark.parametrize(
    ("term", "encoded", "note"),
    [
        ({"grouped": True}, True, "no group has two columns, so this is a plain lasso"),
        ({"grouped": True}, False, ""),
        ({"factors": {"*e": 0}}, False, "'*e' also matches the categories ward=village"),
        ({"factors": {"ward*": 0, "*=m": 2}}, False, ""),
    ],
)
def test_a_term_that_may_surprise_gets_a_note(tmp_path, term, encoded, note):
    """Patterns that match whole columns, or that ask for categories, get none."""
    table = patients().replace({"ward": {"a": "village"}})
    table = pd.get_dummies(table, dtype=int) if encoded else table
    notes = build(scenario(written(table, tmp_path), {"l1": 0.1} | term)["problem"], 3, 0, tmp_path).notes
    assert [note in text for text in notes if text.startswith("problem.composite")] == [True] * bool(note)
