"""A run that asks for the fit of a table needs few rounds, and has true coefficients or a true reason."""

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from sklearn.datasets import dump_svmlight_file
from sklearn.linear_model import LogisticRegression, PoissonRegressor
from support.launching import cli
from support.runs import interrupted_run, prepared_run

import fedsim
from fedsim.results.folder import RunFolder

LONG = pytest.mark.long
RING = {"kind": "ring", "n": 4}
RNG = np.random.default_rng(0)
YEAR = RNG.integers(2000, 2021, 200).astype(float)
TABLE = pd.DataFrame({"year": YEAR, "square": YEAR**2, "load": RNG.normal(size=200)})
SIGNAL = ((YEAR - 2010) / 10) ** 2 + TABLE["load"].to_numpy() / 2
Y = SIGNAL + 0.1 * RNG.normal(size=200)
CLASSES = (SIGNAL + RNG.logistic(size=200) > 0) * 1
CENTRED = np.c_[YEAR - 2010, (YEAR - 2010) ** 2, TABLE["load"]]  # the same model, without collinear columns
CLOSE = RNG.normal(size=(200, 1)) + 0.3 * RNG.normal(size=(200, 3))
SQUARES = {"kind": "least_squares", "data": (TABLE, Y)}
BY_NAME = (
    "dadao dproxsgt cdproxsgt gradient_tracking prox_gt_sa extra nids exact_diffusion proxskip dlm admm relaxed_admm"
    " opapc adom_plus msda continuized"
)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def scenario(problem, method="dproxsgt", **sections):
    algorithm = {"kind": method} if isinstance(method, str) else method
    return {"topology": RING, "problem": problem, "algorithm": algorithm} | sections


def least_squares(columns, labels):
    design = np.c_[columns, np.ones(len(labels))]
    return design @ np.linalg.lstsq(design, labels)[0]


@pytest.mark.slow
@pytest.mark.parametrize("method", BY_NAME.split())
def test_every_method_fits_a_year_and_its_square(method):
    """The condition number is 2e6. A run with a horizon states the same L and mu."""
    result = fedsim.run(scenario(SQUARES, method))
    assert result.facts["whitened"] == {"columns": 4, "numbers": 10}
    assert result.metrics.iloc[-1, 0] < 2000
    np.testing.assert_allclose(result.predict(TABLE), least_squares(CENTRED, Y), atol=1e-6)
    checked = [fedsim.check(scenario(SQUARES, method, schedule=schedule))[0] for schedule in ({}, {"horizon": 1})]
    assert checked[0]["problem"] == checked[1]["problem"]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["dadao", "dproxsgt", "admm"])
def test_counts_are_fitted_by_name(method):
    counts = np.random.default_rng(1).poisson(np.exp(2 + SIGNAL)).astype(float)
    expected = PoissonRegressor(alpha=0, solver="newton-cholesky", tol=1e-12).fit(CENTRED, counts).predict(CENTRED)
    result = fedsim.run(scenario({"kind": "linear", "loss": "poisson", "data": (TABLE, counts)}, method))
    np.testing.assert_allclose(result.predict(TABLE), expected, rtol=1e-5)


@pytest.mark.slow
def test_counts_also_converge_in_a_comparison_and_on_sparse_features():
    features = scipy.sparse.random_array((200, 6), density=0.4, rng=0, format="csr")
    counts = np.random.default_rng(1).poisson(np.exp(features @ np.ones(6))).astype(float)
    expected = PoissonRegressor(alpha=0.1, fit_intercept=False, solver="newton-cholesky", tol=1e-12).fit(
        features, counts
    )
    problem = {"kind": "linear", "loss": "poisson", "l2": 0.1, "data": (features, counts)}
    for run in fedsim.run(scenario(problem, variants={"a": {}, "b": {"algorithm.kind": "dadao"}})).runs:
        np.testing.assert_allclose(run.model(), expected.coef_, atol=1e-6)


@pytest.mark.slow
def test_redundant_columns_keep_the_solution_nearest_to_the_start():
    """The columns have very different units, and the last one is the sum of two others."""
    features = np.c_[CLOSE, CLOSE[:, 0] + CLOSE[:, 1]] * [1, 100, 1e-3, 7]
    start = np.array([1.0, -2, 3, 4])
    result = fedsim.run(scenario({"kind": "least_squares", "data": (features, Y)}, start=start.tolist()))
    assert "whitened" in result.facts
    assert result.column("loss")[0] == pytest.approx(np.mean((features @ start - Y) ** 2))
    np.testing.assert_allclose(result.model(), start + np.linalg.lstsq(features, Y - features @ start)[0], rtol=1e-6)


@pytest.mark.slow
def test_several_classes_with_l2_have_the_fit_of_scikit_learn():
    labels = np.digitize(SIGNAL + np.random.default_rng(1).logistic(size=200), [0, 1.5])
    scaled = (TABLE - TABLE.mean()) / TABLE.std(ddof=0)
    expected = LogisticRegression(alpha=0.001 * 200, solver="newton-cholesky", tol=1e-12).fit(scaled, labels)
    result = fedsim.run(scenario({"kind": "multinomial", "l2": 0.001, "data": (TABLE, labels)}))
    assert "whitened" in result.facts
    np.testing.assert_allclose(result.predict_proba(TABLE), expected.predict_proba(scaled), atol=1e-6)


@pytest.mark.parametrize(
    "sections",
    [
        {"schedule": {"horizon": 5}},
        {"stop": {"loss": 0.1}},
        {"stop": {"gradients": 100}},
        {"algorithm": {"kind": "dproxsgt", "eta": 0.1}},
        {"variants": {"a": {}, "b": {"algorithm.kind": "nids"}}},
        {"problem": SQUARES | {"composite": {"kind": "l1", "weight": 0.1}}},
        {"problem": SQUARES | {"data": (TABLE[["year", "load"]], Y)}},
    ],
)
def test_experiments_and_independent_columns_are_not_whitened(sections):
    assert prepared_run(scenario(SQUARES)).whitened
    assert not prepared_run(scenario(SQUARES) | sections).whitened


@pytest.mark.slow
def test_momentum_on_classes_is_not_whitened_if_the_penalty_bounds_the_condition_number():
    """The classes of the guide's first example are nearly separable, so whitening would double its gradients."""
    for l2, is_whitened in (0.01, False), (1e-5, True):
        problem = {"kind": "logistic", "l2": l2, "data": {"kind": "breast_cancer", "normalise": "columns"}}
        assert bool(prepared_run(scenario(problem, "dadao")).whitened) == is_whitened


@pytest.mark.slow
def test_a_wide_sparse_table_is_only_whitened_if_its_condition_number_pays_for_it():
    features = scipy.sparse.random_array((400, 500), density=0.004, rng=0, format="csr")
    for l2, is_whitened in (1e-3, False), (1e-6, True):
        problem = {"kind": "logistic", "l2": l2, "data": (features, np.arange(400) % 2)}
        assert bool(prepared_run(scenario(problem)).whitened) == is_whitened


def test_a_whitening_that_cannot_pay_is_rejected_before_any_work_for_the_nodes(monkeypatch):
    features = scipy.sparse.random_array((3000, 400), density=0.01, rng=0, format="csr")
    problem = {"kind": "logistic", "l2": 0.01, "data": (features, np.arange(3000) % 2)}
    monkeypatch.setattr("fedsim.runtime.whitening.Whitened", lambda *_: pytest.fail("the nodes were whitened"))
    assert not prepared_run(scenario(problem)).whitened


@pytest.mark.slow
@pytest.mark.parametrize("method", ["dadao", "cdproxsgt"])
def test_a_resumed_run_keeps_its_coordinates(method):
    """A run of an earlier version lacks the entry `whitened`, and its state has the given coordinates."""
    pd.DataFrame(CLOSE).add_prefix("c").assign(y=Y).to_csv("t.csv", index=False)
    task = scenario(
        {"kind": "least_squares", "data": {"file": "t.csv", "label": "y"}}, method, checkpoint={"every": 10}
    )
    for folder, least_saving in ("new", 1.5), ("old", np.inf):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("fedsim.runtime.whitening.LEAST_SAVING", least_saving)
            whole = fedsim.run(task)
            interrupted_run(task, at=whole.metrics.iloc[-9, 0], folder=folder)
        assert fedsim.resume(folder).digest == whole.digest
        assert ("whitened" in RunFolder(fedsim.load(folder).folder).read_run()) == (folder == "new")
    assert "sum a matrix of 10 numbers" in " ".join(
        cli("run", "new/scenario.yaml", "--no-plot", cwd=".").stdout.split()
    )


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"eta": 0.08}], ids=["whitened", "given step"])
@pytest.mark.parametrize("huge", [[0, 0, 0, 1.7e9], [0, 0, 1e9, 0]], ids=["intercept", "slope"])
def test_small_coefficients_are_right_next_to_a_huge_one(keys, huge):
    design, small = np.c_[CLOSE, np.ones(200)], CLOSE @ [3, -3, 0] + Y
    problem = {"kind": "least_squares", "data": (pd.DataFrame(CLOSE).add_prefix("c"), design @ huge + small)}
    result = fedsim.run(scenario(problem, {"kind": "dproxsgt", **keys}))
    np.testing.assert_allclose(result.coefficients() - huge, np.linalg.lstsq(design, small)[0], atol=2e-5)


def stamps(days):
    """Return a table whose label depends on the duration between two stamps, and its fit. One column is redundant."""
    rng = np.random.default_rng(2)
    opened = 1.7e9 + rng.uniform(0, days * 86400, 200).round()
    table = pd.DataFrame(
        {"opened": opened, "closed": opened + rng.exponential(1, 200).round(3), "hours": opened / 3600}
    )
    duration = (table["closed"] - opened).to_numpy()
    return table, duration + Y, least_squares(np.c_[(opened - 1.7e9) / 1e6, duration], duration + Y)


@pytest.mark.slow
@pytest.mark.parametrize("days", [30, 3650])
def test_only_columns_that_are_redundant_up_to_rounding_are_dropped(days):
    table, labels, expected = stamps(days)
    result = fedsim.run(scenario({"kind": "least_squares", "data": (table, labels)}))
    assert result.facts["problem"]["dim"] == 3
    np.testing.assert_allclose(result.predict(table), expected, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("problem", "method", "reason"),
    [
        pytest.param(SQUARES, "nids", "(year, square|square, year) are nearly collinear.*kind: ridge", marks=LONG),
        pytest.param(
            {"kind": "logistic", "data": (TABLE, CLASSES)}, "dproxsgt", "collinear.*add problem.l2", marks=LONG
        ),
        ({"kind": "least_squares", "data": stamps(30)[:2]}, "dadao", "closed.* are nearly collinear"),
        pytest.param({"kind": "least_squares", "data": (CLOSE * [1, 1, 1e-5], Y)}, "nids", "larger scale", marks=LONG),
        (
            {"kind": "logistic", "data": (TABLE[["load"]].assign(rare=CLASSES * (np.arange(200) < 30)), CLASSES)},
            "dadao",
            "separable or nearly so by the columns rare,",
        ),
    ],
)
def test_the_reason_for_giving_up_names_the_columns(problem, method, reason):
    """The goal, which is never reached, keeps the given coordinates."""
    with pytest.raises(fedsim.RunError, match=reason):
        fedsim.run(scenario(problem, method, stop={"loss": 1e-9}))


@pytest.mark.slow
def test_the_sites_of_a_libsvm_file_count_by_their_records():
    dump_svmlight_file(CLOSE, CLASSES, "words.svm", zero_based=False)
    sites = [part.tolist() for part in np.split(np.arange(200), [5, 10, 15])]
    result = fedsim.run(scenario({"kind": "logistic", "l2": 0.1, "data": {"file": "words.svm"}, "partition": sites}))
    pooled = LogisticRegression(alpha=0.1 * 200, fit_intercept=False, solver="newton-cholesky", tol=1e-12)
    np.testing.assert_allclose(result.model(), pooled.fit(CLOSE, CLASSES).coef_[0], atol=1e-6)


@pytest.mark.slow
def test_the_constants_of_wide_ridge_need_no_large_decomposition(monkeypatch):
    features = np.random.default_rng(3).normal(size=(20, 300))
    problem = {"kind": "ridge", "l2": 0.1, "data": (features, Y[:20], {"bias": True}), "penalise_bias": False}
    svd, widths = np.linalg.svd, []
    monkeypatch.setattr(np.linalg, "svd", lambda a, **keys: widths.append(a.shape[-1]) or svd(a, **keys))
    ridge = prepared_run(scenario(problem, schedule={"horizon": 1})).problem
    a = ridge.features[ridge.of(0)]
    least, *_, largest = np.linalg.eigvalsh(2 * a.T @ a / 5 + np.diag([0.1] * 300 + [0]))
    assert (ridge.mu[0], ridge.L[0]) == pytest.approx((least, largest), rel=1e-9)
    assert max(widths) == 6
