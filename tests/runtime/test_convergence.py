"""A run without a horizon ends at the minimiser, or fails with the true reason."""

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.optimize import minimize
from scipy.special import expit
from support.launching import cli
from support.runs import interrupted_run, prepared_run

import fedsim

RING = {"kind": "ring", "n": 4}
SERVER = {"kind": "server", "n": 4}
QUADRATIC = {"topology": RING, "problem": {"kind": "quadratic"}, "algorithm": {"kind": "dproxsgt"}}
METHODS = ["dadao", "dproxsgt", "cdproxsgt"]
RNG = np.random.default_rng(0)
X = RNG.normal(size=(120, 3))
Y = X @ [2.0, -1.0, 0.5] + RNG.normal(size=120)
SOLUTION = np.linalg.lstsq(X, Y)[0]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fit(method="dproxsgt", data=(X, Y), kind="least_squares", keys=None, **sections):
    algorithm = {"kind": method} if isinstance(method, str) else method
    return fedsim.run(
        {"topology": RING} | sections, problem={"kind": kind, "data": data, **(keys or {})}, algorithm=algorithm
    )


def pooled_predictions(frame, y, is_logistic, l2, l1):
    """Minimise the objective on scaled columns with SciPy. The coefficients are differences of positive parts."""
    A = ((frame - frame.mean()) / frame.std(ddof=0)).to_numpy()
    d = A.shape[1]

    def objective(v):
        w = v[:d] - v[d:-1]
        z = A @ w + v[-1]
        losses, slopes = (np.logaddexp(0, z) - y * z, expit(z) - y) if is_logistic else ((z - y) ** 2, 2 * (z - y))
        gradient = A.T @ slopes / len(y) + l2 * w
        value = losses.mean() + l2 / 2 * w @ w + l1 * v[:-1].sum()
        return value, np.r_[gradient + l1, l1 - gradient, slopes.mean()]

    bounds = [(0, None)] * (2 * d) + [(None, None)]
    v = minimize(objective, np.zeros(2 * d + 1), jac=True, bounds=bounds, options={"ftol": 0, "gtol": 1e-11}).x
    z = A @ (v[:d] - v[d:-1]) + v[-1]
    return expit(z) if is_logistic else z


@pytest.mark.slow
@settings(max_examples=25, derandomize=True, deadline=None, database=None)
@given(st.integers(0, 10**6))
def test_no_run_converges_to_a_wrong_model(seed):
    """The tables have unequal sites and odd units. Only the biased method may give up."""
    rng = np.random.default_rng(seed)
    n, d, is_logistic = int(rng.integers(3, 7)), int(rng.integers(1, 6)), rng.random() < 0.5
    sites = np.repeat(np.arange(n), rng.choice([3, 20, 80], n) + 40 * (np.arange(n) == 0))
    Z = rng.normal(size=(len(sites), d)) + rng.normal(size=(len(sites), 1)) + rng.normal(size=(n, d))[sites] / 2
    frame = pd.DataFrame((Z + rng.normal(size=d) * 10) * 10 ** rng.uniform(-6, 6, d)).add_prefix("c")
    signal = Z @ rng.normal(size=d) / 2 + rng.logistic(size=len(sites))
    y = (signal > np.quantile(signal, 0.7)) * 1.0 if is_logistic else signal + 5
    unit = 1.0 if is_logistic else 10 ** rng.uniform(-12, 12)
    method = str(rng.choice([*METHODS, *METHODS, "nids", "decentralized_sgd"]))
    l2, l1 = float(rng.choice([0.03, 0.3])), 0.05 * ("prox" in method and rng.random() < 0.5)
    frame.assign(y=y * unit, site=sites).to_csv(f"{seed}.csv", index=False)
    problem = {
        "kind": "logistic" if is_logistic else "ridge",
        "l2": l2,
        "data": {"file": f"{seed}.csv", "label": "y", "drop": ["site"]},
        "partition": {"kind": "column", "column": "site"},
        **({"composite": {"kind": "l1", "weight": float(l1 * unit)}} if l1 else {}),
    }
    is_biased = method == "decentralized_sgd"
    try:
        result = fedsim.run(
            topology={"kind": str(rng.choice(["ring", "star", "path", "complete"])), "n": n},
            problem=problem,
            algorithm={"kind": method, **({"eta": 0.02} if is_biased else {})},
        )
    except fedsim.RunError as error:
        assert is_biased and "not known to reach the minimiser" in str(error)  # noqa: PT017, PT018
        return
    assert result.ending.cause == "converged"
    predictions = np.asarray(result.predict_proba(frame))[:, 1] if is_logistic else result.predict(frame) / unit
    np.testing.assert_allclose(predictions, pooled_predictions(frame, y, is_logistic, l2, l1), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_a_warm_start_and_a_solution_at_zero_converge(method):
    assert fit(method, start=SOLUTION.tolist()).metrics.iloc[-1, 0] < fit(method).metrics.iloc[-1, 0]
    for labels in Y - X @ SOLUTION, 0 * Y:
        assert np.abs(fit(method, (X, labels), start={"kind": "normal"}).model()).max() < 1e-8


@pytest.mark.slow
def test_a_distant_start_hides_no_error():
    """The start is a million times as large as the solution."""
    result = fit(data=(X, 1e-6 * Y), start={"kind": "normal"})
    np.testing.assert_allclose(result.model(), 1e-6 * SOLUTION, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_sparse_features_and_clusters_converge(method):
    features = scipy.sparse.random_array((120, 40), density=0.05, rng=0, format="csr")
    expected = np.linalg.solve((features.T @ features).toarray() + 120 * 0.05 * np.eye(40), features.T @ Y)
    cluster = {"compute": {"gradient_seconds": 0.1, "speed": [1, 2, 0.5, 1]}, "links": {"upload": 1, "latency": 0.001}}
    result = fit(method, (features, Y), "ridge", {"l2": 0.1}, cluster=cluster)
    assert result.ending.cause == "converged"
    assert result.last("cluster_seconds") > 0
    np.testing.assert_allclose(result.model(), expected, atol=1e-7)


@pytest.mark.long
def test_a_plateau_is_no_reason_to_give_up():
    """Far from the minimiser, the gradient of the Huber loss is constant for thousands of rounds."""
    result = fit(data=(np.ones((120, 1)), Y + 2000), kind="linear", keys={"loss": {"kind": "huber", "delta": 1}})
    assert result.last("round") > 3000
    assert abs(np.clip(result.model()[0] - Y - 2000, -1, 1).mean()) < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (
            {"method": {"kind": "decentralized_sgd", "eta": 0.1}},
            "decentralized_sgd is not known to reach the minimiser",
        ),
        ({"kind": "logistic", "data": (np.sign(X) + X, X[:, 0] > 0)}, "the classes are separable"),
        ({"method": {"kind": "dproxsgt", "eta": 1e-8}}, "Use another step size"),
    ],
)
def test_a_hopeless_run_fails_early_with_its_cause(arguments, cause):
    with pytest.raises(fedsim.RunError, match=cause) as caught:
        fit(**arguments)
    result = caught.value.result
    assert not isinstance(caught.value, fedsim.Diverged)
    assert result.outcome == "gave up"
    assert 200 <= result.last("round") < 2000


@pytest.mark.parametrize(
    ("sections", "reason"),
    [
        ({"algorithm": {"kind": "fzoos_gossip"}, "stop": {"seconds": 9}}, "a method without gradients"),
        ({"algorithm": {"kind": "dproxsgt", "eta": 0.1, "batch": {"size": 2}}}, "minibatches"),
        ({"problem": {"kind": "quadratic", "gradient_noise": 1}, "algorithm": {"kind": "dadao"}}, "noise"),
        ({"algorithm": {"kind": "dproxsgt", "eta": {"kind": "cosine", "from": 0.1}}}, "follows a schedule"),
        ({"sweep": {"algorithm.eta": [0.1, 0.2]}}, "a sweep"),
        ({"algorithm": {"kind": "dadao"}, "schedule": {"kind": "live"}}, "real clocks"),
        ({"problem": {"kind": "game"}, "algorithm": {"kind": "extragradient", "eta": 0.1}}, "problem.L"),
        ({"topology": SERVER, "algorithm": {"kind": "ditto", "lr": 0.1}}, "no common solution"),
        (
            {"topology": SERVER, "problem": {"kind": "synthetic_quadratic"}, "algorithm": {"kind": "fzoos"}},
            "no gradients",
        ),
        (
            {
                "problem": fedsim.Network(torch.nn.Linear(3, 2), (torch.tensor(X).float(), torch.tensor(Y > 0).long())),
                "algorithm": {"kind": "dproxsgt", "eta": 0.1},
            },
            "a network",
        ),
    ],
)
def test_a_run_that_cannot_converge_is_refused(sections, reason):
    with pytest.raises(fedsim.InputError, match=f"schedule.horizon: missing, but .*{reason}"):
        fedsim.run(**QUADRATIC | {"problem": {"kind": "least_squares", "data": (X, Y)}} | sections)


@pytest.mark.slow
def test_a_cost_in_stop_is_a_budget_and_a_metric_is_a_goal():
    result = fedsim.run(QUADRATIC, stop={"gradients": 4000})
    assert (result.last("round"), result.has("convergence_error")) == (1000, False)
    black_box = {"topology": SERVER, "problem": {"kind": "synthetic_quadratic", "dim": 2}}
    assert (
        fedsim.run(black_box, algorithm={"kind": "fedzo", "lr": 0.01}, stop={"queries": 2000}).last("queries") == 2000
    )

    assert "before convergence" in str(fedsim.run(QUADRATIC, stop={"distance": 1e-2}))
    assert "missed the goal 1e-08" in str(fedsim.run(QUADRATIC, stop={"distance": 1e-8}, schedule={"horizon": 3}))


@pytest.mark.slow
@pytest.mark.parametrize(
    "method", [{"kind": "dadao"}, {"kind": "cdproxsgt"}, {"kind": "decentralized_sgd", "eta": 0.02}]
)
def test_a_resumed_run_has_the_same_rows_and_the_same_end(method):
    def ended(call, *arguments, **options):
        try:
            return call(*arguments, **options)
        except fedsim.RunError as error:
            return error.result

    scenario = QUADRATIC | {"algorithm": method, "checkpoint": {"every": 37}}
    whole = ended(fedsim.run, scenario)
    interrupted_run(scenario, at=whole.metrics.iloc[-6, 0], folder="run")
    resumed = ended(fedsim.resume, "run")
    pd.testing.assert_frame_equal(*(run.metrics.drop(columns="wall_seconds") for run in (whole, resumed)))
    assert (resumed.ending, resumed.facts["digest"]) == (whole.ending, whole.facts["digest"])


@pytest.mark.slow
def test_the_command_says_converged_and_ranks_variants_by_their_cost(tmp_path):
    text = "topology: {kind: ring, n: 4}\nproblem: {kind: quadratic}\nalgorithm: {kind: nids}\n"
    biased = "{kind: decentralized_sgd, eta: 0.02}"
    (tmp_path / "one.yaml").write_text(text)
    (tmp_path / "study.yaml").write_text(
        f"{text}variants: {{biased: {{algorithm: {biased}}}, slow: {{algorithm.eta: 0.01}}, fast: {{}}}}"
    )
    assert "converged after" in cli("run", "one.yaml", "--no-plot", cwd=tmp_path).stdout

    failed = cli("run", "one.yaml", f"algorithm={biased}", "--no-plot", cwd=tmp_path)
    assert failed.returncode == 1
    assert "fedsim resume" not in failed.stderr

    assert cli("run", "study.yaml", "--no-plot", "--folder", "study", cwd=tmp_path).returncode == 0
    study = fedsim.load("study")
    assert {run.variant: run.outcome for run in study.runs} == {
        "biased": "gave up",
        "slow": "finished",
        "fast": "finished",
    }
    answer = str(fedsim.answer(study))
    assert answer.index("fast") < answer.index("slow") < answer.index("biased")


@pytest.mark.parametrize(
    ("file", "kind"), [("a.parquet", "parquet"), ("a.csv.gz", "csv"), ("a.npz", "npz"), ("a.svm", "libsvm")]
)
def test_the_ending_of_a_file_gives_its_kind(file, kind):
    from fedsim.scenario.load import load_study

    data = {"file": file, **({"label": "y"} if kind in ("csv", "parquet") else {})}
    with open(file, "w"):
        (run,) = load_study(QUADRATIC | {"problem": {"kind": "least_squares", "data": data}}).runs
    assert run.sections["problem"]["data"]["kind"] == kind


def test_the_automatic_step_follows_from_the_graph_and_the_mean_objective():
    """Metropolis weights on a ring have the eigenvalues `(1 + 2 cos(2 pi k / n)) / 3`."""
    smallest, *_, largest = np.linalg.eigvalsh(2 * X.T @ X / len(X))
    expected = (2 - 2 * np.cos(2 * np.pi / 40)) / 3 / np.sqrt(smallest * largest)
    scenario = {"topology": {"kind": "ring", "n": 40}, "problem": {"kind": "least_squares", "data": (X, Y)}}
    for kind, gamma in ("dproxsgt", 1), ("cdproxsgt", 0.5):
        assert prepared_run(scenario | {"algorithm": {"kind": kind}}).algorithm.eta == pytest.approx(
            gamma * expected, rel=0.01
        )
    dense = prepared_run(scenario | {"topology": {"kind": "complete", "n": 4}, "algorithm": {"kind": "dproxsgt"}})
    assert dense.algorithm.eta == pytest.approx(0.5 / dense.setting.L, rel=0.01)


def test_dadao_takes_nu_from_the_mean_objective_if_a_node_is_flat():
    """Nodes with three records have a tiny mu. That value then has no guarantee, and causes no warning."""
    scenario = {"problem": {"kind": "least_squares", "data": (X, Y)}, "schedule": {"horizon": 5}}
    small, large = ({"topology": {"kind": "ring", "n": n}} | scenario for n in (40, 3))
    p = prepared_run(small | {"algorithm": {"kind": "dadao"}})
    assert p.algorithm.nu == pytest.approx(np.linalg.eigvalsh(X.T @ X / len(X))[0], rel=0.01)
    assert p.algorithm.guarantee(p.setting) is None
    (facts,) = fedsim.check(small, algorithm={"kind": "dadao"})
    assert "mean objective" in str(facts["constants"])
    assert not facts["warnings"]

    for sections in (
        small | {"algorithm": {"kind": "dadao", "nu": "theorem4"}},
        large | {"algorithm": {"kind": "dadao"}},
    ):
        p = prepared_run(sections)
        assert (p.algorithm.nu, p.algorithm.init) == (p.setting.mu / 2, "centred")
        assert not p.algorithm.guarantee(p.setting).broken
