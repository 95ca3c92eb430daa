"""`problem.kind: linear` against cvxpy, scikit-learn and `logistic`, on real tables with raw columns."""

import copy
import math
import pickle
from pathlib import Path

import cvxpy as cp
import numba
import numpy as np
import pandas as pd
import pytest
import torch
import yaml
from scipy.optimize import minimize_scalar
from scipy.sparse import csr_array
from sklearn import datasets
from sklearn.linear_model import PoissonRegressor
from sklearn.metrics import mean_poisson_deviance
from support import sites
from support.kinds import assert_covered
from support.launching import launch, needs_mpi
from support.runs import interrupted_run, prepared_run

import fedsim
from fedsim.api.privacy import Clip
from fedsim.columns import Counts
from fedsim.components import registry
from fedsim.engine import clipped_gradients
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.streams import Streams
from fedsim.errors import InputError
from fedsim.problems.build import OnArrays
from fedsim.problems.parameters import OnRecords
from fedsim.runtime.advice.advisor import findings_at_start
from fedsim.runtime.advice.outcome import constant_scores

pytestmark = pytest.mark.slow  # Each loss takes a quarter of a second to compile.

PATIENTS, PROGRESSION = datasets.load_diabetes(return_X_y=True, scaled=False)
TUMOURS, BENIGN = datasets.load_breast_cancer(return_X_y=True)
SIGNS = 2 * BENIGN - 1
HUBER = {"kind": "huber", "delta": 30}
QUANTILE = {"kind": "quantile", "level": 0.8}
RING = {"kind": "ring", "n": 4}
OWN = f"{__file__}:logistic"
FREE = {"l2": 0.05, "penalise_bias": False}


@fedsim.linear_loss(curvature=(0, 0.25), labels="signs", inverse_link="sigmoid")
def logistic(z, y):
    q = 1 / (1 + math.exp(y * z))
    return max(-y * z, 0) + math.log1p(math.exp(-abs(z))), -y * q, q * (1 - q)


@fedsim.linear_loss(curvature=lambda weight: (weight, weight))
def square(z, y, weight=2, *, shift=0.0):
    return weight / 2 * (z - y - shift) ** 2, weight * (z - y - shift), weight


def section(loss, /, features=PATIENTS, labels=PROGRESSION, data=(), **keys):
    of_loss = {"kind": "linear", "loss": loss} if loss else {}
    return of_loss | {"data": (features, labels, {"bias": True, **dict(data)}), "weights": "samples", **keys}


def problem(*arguments, **keys):
    return OnArrays(section(*arguments, **keys)).problem(4, 0, Path())


def played(problem, algorithm, horizon, **sections):
    record = {"every": horizon} | sections.pop("record", {})
    sections = {"topology": RING, "schedule": {"horizon": horizon}, "record": record} | sections
    return fedsim.run(problem=problem, algorithm=algorithm, **sections)


def solved(losses, features, l2=0.0, penalise_bias=True, l1=0.0):
    """Return cvxpy's minimiser, with the intercept last, and its optimal value."""
    x = cp.Variable(features.shape[1] + 1)
    penalty = l2 / 2 * cp.sum_squares(x if penalise_bias else x[:-1]) + l1 * cp.norm1(x)
    program = cp.Problem(cp.Minimize(cp.sum(losses(features @ x[:-1] + x[-1])) / len(features) + penalty))
    program.solve(cp.CLARABEL, tol_gap_abs=1e-11, tol_gap_rel=1e-11, tol_feas=1e-11)
    return x.value, program.value


def standardised(features):
    return (features - features.mean(axis=0)) / features.std(axis=0)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


# Optima and predictions


@pytest.mark.parametrize("keys", [{}, {"l2": 0.05}, FREE], ids=str)
@pytest.mark.parametrize("delta", [1, 30])
def test_the_optimum_of_huber_is_that_of_cvxpy(delta, keys):
    """The optimum is right on raw columns, also if the loss is linear for all records at the start."""
    expected, _ = solved(lambda z: cp.huber(z - PROGRESSION, delta) / 2, PATIENTS, **keys)
    found = problem({"kind": "huber", "delta": delta}, **keys).optimum()
    assert found.numpy() == pytest.approx(expected, rel=1e-6, abs=1e-7)


@pytest.mark.parametrize("stored", [np.array, csr_array])
def test_the_optimum_of_the_squared_hinge_is_that_of_cvxpy(stored):
    """Raw columns whose sizes differ by a factor of 100,000 do not disturb it, in either storage."""
    expected, _ = solved(lambda z: cp.square(cp.pos(1 - cp.multiply(SIGNS, z))), TUMOURS, **FREE)
    found = problem("squared_hinge", stored(TUMOURS), BENIGN, **FREE).optimum()
    assert found.numpy() == pytest.approx(expected, rel=1e-5, abs=1e-7)


def test_optima_with_a_composite_term_and_of_a_wide_table_are_those_of_cvxpy():
    """An l1 term has its zeros, and a model without a stored Hessian has its free intercept."""
    features, labels = standardised(PATIENTS), PROGRESSION - 150
    expected, _ = solved(lambda z: cp.huber(z - labels, 30) / 2, features, l2=0.05, l1=3)
    found = problem(HUBER, features, labels, l2=0.05, composite={"kind": "l1", "weight": 3}).optimum()
    assert found.numpy() == pytest.approx(expected, abs=1e-6)
    assert (found == 0).any()

    wide = np.random.default_rng(0).normal(size=(24, 1010))
    expected, _ = solved(lambda z: cp.huber(z - PROGRESSION[:24], 1) / 2, wide, **FREE)
    assert problem("huber", wide, PROGRESSION[:24], **FREE).optimum().numpy() == pytest.approx(expected, abs=1e-5)


def test_a_poisson_regression_predicts_as_scikit_learn_does():
    """The optimum, the coefficients in raw units, the predictions and the test scores use the link."""
    table = pd.DataFrame(PATIENTS).add_prefix("x").assign(y=PROGRESSION)
    table[:340].to_csv("train.csv", index=False)
    table[340:].to_csv("test.csv", index=False)
    model = PoissonRegressor(alpha=0, solver="newton-cholesky", tol=1e-12).fit(PATIENTS[:340], PROGRESSION[:340])
    coefficients, predicted = [*model.coef_, model.intercept_], model.predict(PATIENTS[340:])
    raw = problem("poisson", PATIENTS[:340], PROGRESSION[:340])
    assert raw.optimum().numpy() == pytest.approx(coefficients, rel=1e-8)

    data = {"kind": "csv", "file": "train.csv", "test_file": "test.csv", "label": "y"}
    result = played(
        {"kind": "linear", "loss": "poisson", "data": data | {"normalise": "columns", "bias": True}},
        {"kind": "allreduce_sgd", "eta": 0.001, "optimiser": {"kind": "sgd", "momentum": 0.9}},
        1500,
        record={"metrics": ["distance", "test_loss", "test_mae"]},
    )
    assert result.last("distance") < 1e-18
    assert result.coefficients().to_numpy() == pytest.approx(coefficients, rel=1e-6)
    assert result.predict(table[340:]) == pytest.approx(predicted, rel=1e-8)
    assert result.last("test_loss") == pytest.approx(mean_poisson_deviance(PROGRESSION[340:], predicted) / 2)
    assert result.last("test_mae") == pytest.approx(np.abs(predicted - PROGRESSION[340:]).mean())


@pytest.mark.parametrize("kind", ["hinge", "quantile"])
def test_subgradients_approach_the_optimal_value_of_cvxpy(kind):
    """DProxSGT with an l1 term and falling steps ends within a percent of it."""
    if kind == "hinge":
        loss, features, labels = kind, standardised(TUMOURS), BENIGN
        _, best = solved(lambda z: cp.pos(1 - cp.multiply(SIGNS, z)), features, l2=0.01, l1=0.01)
    else:
        loss, features, labels = QUANTILE, standardised(PATIENTS), PROGRESSION / 100
        _, best = solved(lambda z: cp.maximum(0.8 * (labels - z), 0.2 * (z - labels)), features, l2=0.01, l1=0.01)
    given = section(loss, features, labels, l2=0.01, composite={"kind": "l1", "weight": 0.01})
    result = played(given, {"kind": "dproxsgt", "eta": {"kind": "inverse", "from": 0.3, "offset": 100}}, 1000)
    assert best - 1e-8 < result.last("loss") < 1.01 * best


def test_there_is_no_optimum_unless_it_exists_and_is_unique():
    """Separable classes, equal columns and a category without any count have no minimiser, or many."""
    is_first = np.arange(len(PATIENTS)) < 9
    for arguments in [
        (logistic, TUMOURS, BENIGN),
        ("squared_hinge", TUMOURS, BENIGN),
        (HUBER, np.c_[PATIENTS, PATIENTS[:, 0]]),
        ("poisson", np.c_[PATIENTS, is_first], PROGRESSION * ~is_first),
    ]:
        assert problem(*arguments).optimum() is None
        assert problem(*arguments, l2=0.01).optimum() is not None


# The same as the built-in problems

CLASSES = {"kind": "breast_cancer", "normalise": "columns", "bias": True, "held_out": 0.2}
DIFF2 = {"kind": "diff2_gossip", "eta": 0.2, "restart_period": 3, "clip_grad": 1, "clip_diff": 0.3}
BY_COLUMN = {"kind": "by_column", "l1": 0.01, "factors": {"mean radius": 4}}


@pytest.mark.parametrize(
    ("keys", "algorithm", "sections"),
    [
        ({}, {"kind": "dadao", "batch": {"size": 5}}, {}),
        ({"composite": BY_COLUMN}, {"kind": "dproxsgt", "eta": 0.1, "batch": {"size": 5}}, {}),
        (FREE, {"kind": "gradient_tracking", "eta": 0.1, "batch": {"size": 5}, "estimator": {"kind": "saga"}}, {}),
        ({}, DIFF2, {}),
        ({}, {"kind": "fednl"}, {"topology": {"kind": "server", "n": 4}}),
        ({"weights": "uniform"}, {"kind": "fedzo_gossip", "lr": 0.02, "batch": {"size": 5}}, {}),
    ],
    ids=["events", "by_column", "saga", "diff2", "hessians", "values"],
)
def test_a_custom_logistic_loss_gives_the_run_of_the_built_in_one(keys, algorithm, sections):
    """Constants, metrics, coefficients and probabilities agree, with unequal weights of the nodes."""
    common = {"l2": 0.1, "data": CLASSES, "weights": [1, 2, 3, 4]} | keys
    kinds = {"kind": "logistic"}, {"kind": "linear", "loss": logistic}
    expected, found = (played(common | kind, algorithm, 6, **sections) for kind in kinds)
    assert found.metrics.columns.tolist() == expected.metrics.columns.tolist()
    for name in found.metrics.columns.intersection(["distance", "loss", "test_loss", "test_accuracy", "samples"]):
        assert found.last(name) == pytest.approx(expected.last(name), rel=1e-8)
    assert found.coefficients().to_numpy() == pytest.approx(expected.coefficients().to_numpy(), rel=1e-7)
    assert found.predict_proba(TUMOURS).to_numpy() == pytest.approx(expected.predict_proba(TUMOURS).to_numpy())


@pytest.mark.parametrize("penalise_bias", [True, False])
def test_a_positive_lower_bound_gives_the_constants_of_ridge(penalise_bias):
    """The bounds may depend on the keys, and mu includes the curvature of the records."""
    keys = {"l2": 0.05, "penalise_bias": penalise_bias}
    ridge, found = problem(None, kind="ridge", **keys), problem(square, **keys)
    assert (found.L, found.mu) == (pytest.approx(ridge.L), pytest.approx(ridge.mu, rel=1e-5))
    assert found.optimum().numpy() == pytest.approx(ridge.optimum().numpy(), rel=1e-9)


@pytest.mark.long
@needs_mpi
@pytest.mark.parametrize("algorithm", [{"kind": "dadao", "nu": 0.01}, {"kind": "nids", "eta": 0.3}], ids=str)
def test_files_by_node_have_one_digest_for_all_blocks_and_ranks(algorithm):
    """Two ranks also find the same optimum and the same best constant as one process."""
    Path("mine.py").write_text(
        "import math, fedsim\n@fedsim.linear_loss(curvature=(0, 1))\ndef smooth(z, y, c=1.0):\n"
        "    s = math.sqrt(1 + ((z - y) / c) ** 2)\n    return c * c * (s - 1), (z - y) / s, s**-3\n"
    )
    sites.save([sites.patients(30 + 7 * node, node) for node in range(4)])
    keys = {"loss": {"kind": "mine.py:smooth", "c": 0.1}, "penalise_bias": False}
    scenario = sites.scenario("linear", problem=keys, target="max", held_out=0.2) | {"algorithm": algorithm}
    Path("s.yaml").write_text(yaml.safe_dump(scenario))
    one = fedsim.run("s.yaml", overrides={"engine.block": 1})
    job = launch("mpi", 2, "run", "s.yaml", "--folder", "two", "--no-plot", cwd=Path())
    assert job.returncode == 0, job.stderr
    two = fedsim.load("two")
    assert (two.digest, two.last("distance")) == (one.digest, one.last("distance"))
    assert two.facts["constant"] == one.facts["constant"]


def test_a_run_resumes_and_a_problem_can_be_copied():
    """Neither keeps the addresses of other machine code."""
    scenario = {"topology": RING, "algorithm": {"kind": "dadao"}, "schedule": {"horizon": 6}, "record": {"every": 1}}
    scenario["problem"] = {"kind": "linear", "loss": OWN, "l2": 0.1, "data": CLASSES}
    interrupted_run(scenario, at=3, folder="cut")
    assert fedsim.resume("cut").digest == fedsim.run(scenario).digest
    original, x, nodes = problem(HUBER), torch.ones(4, 11, dtype=torch.float64), np.arange(4)
    for other in copy.deepcopy(original), pickle.loads(pickle.dumps(original)):
        assert torch.equal(other.gradient(x, nodes), original.gradient(x, nodes))


# Keys and compilation


@pytest.mark.parametrize(("loss", "key"), [("huber", "delta"), (square, "shift")], ids=["built in", "function"])
def test_the_keys_of_a_loss_can_be_swept(loss, key):
    """A loss that is given without a section has keys, too, and each cell has its own value."""
    study = played(section(loss), {"kind": "nids", "eta": 1e-6}, 1, sweep={f"problem.loss.{key}": [1, 30]})
    residuals = np.abs(PROGRESSION)
    huber = [np.where(residuals > d, d * (residuals - d / 2), residuals**2 / 2).mean() for d in (1, 30)]
    expected = huber if key == "delta" else [np.square(PROGRESSION + shift).mean() for shift in (1, 30)]
    assert [run.column("loss")[0] for run in study.runs] == pytest.approx(expected)


FACTOR = 1.0


@numba.njit
def compiled_factor():
    return FACTOR


def test_a_loss_is_compiled_again_if_a_value_that_it_reads_has_changed(monkeypatch):
    """This holds for globals, closures and arrays, also within plain and compiled functions that it calls."""
    offset, array = 0.0, np.ones(1)

    def slope():
        return compiled_factor() * array[0] + offset

    def loss(z, y):
        return slope() * z, slope(), 0

    def slope_of_intercept():
        return float(problem(loss, weights="uniform").gradient(torch.zeros(1, 11).double(), np.zeros(1, int))[0, -1])

    assert slope_of_intercept() == pytest.approx(1)
    monkeypatch.setitem(globals(), "FACTOR", 2.0)
    offset, array[0] = 0.5, 3.0
    assert slope_of_intercept() == pytest.approx(6.5)


def declared(function, **facts):
    return fedsim.linear_loss(**facts)(function)


def unjoined_huber(z, y):
    return ((z - y) ** 2 / 2, z - y, 1) if abs(z - y) < 1 else (abs(z - y), math.copysign(1, z - y), 0)


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (lambda z, y: ((z - y) ** 2, z - y, 1), r"z = 0.019.* y = -3, the slope is 3.019.*, but differences .* 6.038"),
        (lambda z, y: ((z - y) ** 2, 2 * (z - y), 1), "the curvature is 1, but differences of the slope give 2"),
        (declared(lambda z, y: (z * z, 2 * z, 2), curvature=(0, 1)), "curvature is 2, but .* are 0 and 1"),
        (declared(lambda z, y: (math.cos(z), -math.sin(z), -math.cos(z)), curvature=(0, 1)), "curvature is -0.9"),
        (
            declared(lambda z, y: (z * z + abs(z - y) / 1e3, 2 * z + np.sign(z - y) / 1e3, 2), curvature=(0, 9)),
            "z = 0.3 and y = 0.3, the slope jumps from 0.599 to 0.601, .* math.inf as the upper",
        ),
        (declared(lambda z, y: (-abs(z), -np.sign(z), 0), curvature=(0, math.inf)), "-math.inf as the lower"),
        (unjoined_huber, "the value jumps from 1 to 0.5"),
        (declared(lambda z, y: (z, 1, 0), curvature=1), "declares curvature=1. Give a lower and an upper"),
        (lambda z, y: (z - y) ** 2, "numba cannot compile .* Return three numbers"),
        (lambda z, y: (torch.exp(z), 1, 0), "numba cannot compile"),
        (lambda z, y, **keys: (z, 1, 0), "is no plain function"),
        (lambda z, y, mode="a": (z, 1, 0), "has the default mode='a'. Use a number"),
        (lambda z, y, c: (z, 1, 0), "problem.loss.c: this key is missing"),
        ({"kind": square, "wieght": 1}, "problem.loss.wieght: unknown key.*weight"),
        ({"kind": square, "weight": "a"}, "problem.loss.weight: input should be a valid number"),
        ({"kind": "huber", "delta": -1}, "problem.loss.delta: input should be greater than 0"),
        ("hubert", "is not known.*huber.*custom function as file.py:name"),
        ("hinge", "hinge needs two classes, but data .* has 214 classes"),
    ],
)
def test_a_wrong_loss_is_refused_with_the_place_of_its_fault(loss, message):
    """Derivatives, bounds, keys and labels are checked before a run."""
    with pytest.raises(InputError, match=message):
        problem(loss)


def test_right_losses_pass_the_checks():
    """Cancellation at a large threshold, a cusp, a pole and an error outside of the domain refute nothing."""

    @fedsim.linear_loss(curvature=(-0.8, 1))
    def tukey(z, y, c=1e5):
        u = min(((z - y) / c) ** 2, 1)
        return c * c / 6 * (1 - (1 - u) ** 3), (z - y) * (1 - u) ** 2, (1 - u) * (1 - 5 * u)

    @fedsim.linear_loss(curvature=(0, math.inf))
    def power(z, y):
        r = abs(z - y)
        return r**1.5, 1.5 * math.copysign(r**0.5, z - y), 0.75 / r**0.5

    @fedsim.linear_loss(curvature=(0, math.inf), labels="counts")
    def with_domain(z, y):
        if z <= 0:
            raise ValueError
        return z - y * math.log(z), 1 - y / z, y / z**2

    assert problem(tukey).L is not None
    assert problem({"kind": tukey, "c": 0.01}).mu is None
    assert problem(power).has_hessian
    assert problem(with_domain).loss(torch.zeros(1, 11).double(), np.arange(4)).isnan().all()


@pytest.mark.parametrize(
    ("given", "algorithm", "metric", "message"),
    [
        (section("poisson", l2=1), "admm", "loss", "poisson declares no finite bounds .* set problem.L"),
        (section(QUANTILE, l2=1), "dadao", "loss", "quantile has a kink; set problem.L"),
        (section(QUANTILE, l2=1), None, "distance", r"\(the loss quantile has a kink\). Remove it\."),
        (section("squared_sigmoid", TUMOURS, BENIGN, l2=1), "dadao", "loss", "not declare a curvature of 0 or more"),
        (section(lambda z, y: (z * z, 2 * z, 2), l2=1), None, "distance", r"as with @fedsim.linear_loss\(curvature"),
        (section("poisson", l2=1, composite={"kind": "l1", "weight": 1}), None, "distance", "it needs problem.L"),
        (section(HUBER, l2=1), "msda", "loss", "dual gradients"),
        (section("poisson", labels=-PROGRESSION), None, "loss", "needs labels of 0 or more, .* has -346"),
        (section("poisson", data={"target": "max"}), None, "loss", "needs the labels as they are"),
        (section(square, TUMOURS, BENIGN, {"task": "classification"}), None, "loss", 'labels="signs"'),
        (section("hinge", TUMOURS, BENIGN, {"held_out": 0.2}), None, "test_perplexity", "perplexity a cross-entropy"),
    ],
)
def test_an_error_names_the_fact_that_is_missing(given, algorithm, metric, message):
    """Without a declared fact, fedsim assumes nothing."""
    algorithm = {"kind": algorithm} if algorithm else {"kind": "dproxsgt", "eta": 1e-6}
    with pytest.raises(InputError, match=message):
        played(given, algorithm, 1, record={"metrics": [metric]})


# Privacy


def wild(z, y):
    """The labels from 1000 on select slopes that no loss should have."""
    if y < 1000:
        return (z - y) ** 2 / 2, z - y, 1.0
    return 0.0, (1e6, 1e150, 1e200, 1e308, math.inf, -math.inf, math.nan)[int(y) - 1000] * (1 + z * z), 0.0


@pytest.mark.parametrize("way", ["together", "alone", "sparse"])
def test_one_record_has_a_bounded_influence_under_any_slope(way, monkeypatch):
    """Replacing a record moves a mean of clipped gradients or differences by at most twice the radius over m."""
    monkeypatch.setattr(clipped_gradients, "SMALL_NODE", 10**6 if way == "together" else 0)
    rng = np.random.default_rng(0)
    features, labels = rng.normal(size=(6, 3)), rng.normal(size=6)
    changes = [(row, size, y) for row in (0, 5) for size in (1, 0, 1e-150, 1e100) for y in range(1000, 1007)]
    # Node 0 has the original records, and each further node a neighbouring set.
    tables, targets = np.tile(features, (len(changes) + 1, 1, 1)), np.tile(labels, (len(changes) + 1, 1))
    for node, (row, size, y) in enumerate(changes, start=1):
        tables[node, row] *= size
        targets[node, row] = y
    stored = (csr_array if way == "sparse" else np.array)(tables.reshape(-1, 3))
    lists = np.arange(targets.size).reshape(-1, 6).tolist()
    given = section(wild, stored, targets.ravel(), {"bias": False}, partition=lists)
    oracle = BlockOracle(OnArrays(given).problem(len(lists), 0, Path()), np.arange(len(lists)), Streams(0), Counts())
    x, before = torch.from_numpy(rng.normal(size=(2, 1, 3)))
    for clip, earlier in (Clip(0.5), None), (Clip(0.5), before), (Clip(0.5, inner=2.0), before):
        means = oracle.clipped(x, clip, earlier)
        influence = (means[1:] - means[0]).norm(dim=1)
        assert 0.4 / 6 < influence.max() <= 2 * 0.5 / 6 * (1 + 1e-12)


@pytest.mark.parametrize("stored", [np.array, csr_array])
@pytest.mark.parametrize("penalise_bias", [True, False])
def test_diff2_without_noise_and_clipping_is_gradient_descent_on_the_nonconvex_logistic_loss(penalise_bias, stored):
    """The penalty stays outside of the clipping, and is not lost."""
    features = standardised(TUMOURS)
    a, x = np.c_[features, np.ones(len(features))], np.zeros(31)
    penalised = np.append(np.ones(30), penalise_bias)
    for _ in range(8):
        x -= 0.4 * (-(SIGNS / (1 + np.exp(SIGNS * (a @ x)))) @ a / len(a) + 0.3 * penalised * 2 * x / (1 + x * x) ** 2)
    given = section(None, stored(features), BENIGN, kind="nonconvex_logistic", penalty=0.3, penalise_bias=penalise_bias)
    algorithm = {"kind": "diff2_gd", "eta": 0.4, "restart_period": 3, "clip_grad": None, "clip_diff": None}
    result = played(given, algorithm, 8, topology={"kind": "server", "n": 4})
    assert result.model() == pytest.approx(x, rel=1e-10)


# Facts that texts and advice read

KEYS = {"least_squares": {}, "ridge": {"l2": 1e-3}, "logistic": {}, "nonconvex_logistic": {}, "multinomial": {}}
CONSTANTS = {kind: {"kind": kind, **keys} for kind, keys in KEYS.items()}
CONSTANTS |= {loss: {"kind": "linear", "loss": loss} for loss in registry.kinds("loss")}
CONSTANTS |= {"huber": {"kind": "linear", "loss": HUBER}, "quantile": {"kind": "linear", "loss": QUANTILE}}


def test_every_linear_problem_has_a_case():
    """A new problem on records must join the next test."""
    kinds = {kind: registry.find("problem", kind, Path()) for kind in registry.kinds("problem")}
    others = [kind for kind, cls in kinds.items() if not issubclass(cls, OnRecords)]
    tested = {case["kind"] for case in CONSTANTS.values()} | {*others, "module", "attack", "metric_optimisation"}
    assert_covered("problem", tested, "KEYS in tests/problems/analytic/test_linear.py")


@pytest.mark.parametrize("keys", CONSTANTS.values(), ids=CONSTANTS)
def test_the_constant_with_which_a_run_is_compared_minimises_the_problem_s_own_loss(keys):
    """A search over the intercept, which only calls the problem's losses, finds a model with the reported score."""
    has_classes = OnArrays(section(None, **keys)).options(Path())._task == "classification"
    labels = BENIGN[:442] if has_classes else PROGRESSION + np.random.default_rng(0).random(442)
    given = section(None, PATIENTS, labels, {"held_out": 0.25}, **keys)
    algorithm = {"kind": "dproxsgt", "eta": 1e-9}
    p = prepared_run({"topology": RING, "problem": given, "algorithm": algorithm, "schedule": {"horizon": 1}})

    def model(intercept):
        return torch.eye(p.problem.dim, dtype=torch.float64)[-1:] * intercept

    def training_loss(intercept):
        return sum(float(p.problem.predictions(model(intercept)[0], "training", k).losses.sum()) for k in range(4))

    bounds = (-9, 9) if has_classes else (0, 400)
    best = minimize_scalar(training_loss, bounds=bounds, options={"xatol": 1e-10}).x
    name = "test_accuracy" if has_classes else "test_loss"
    assert constant_scores(p) == {name: pytest.approx(p.problem.metrics()[name](model(best)), rel=1e-6)}


@pytest.mark.parametrize(
    ("loss", "keys", "data", "advised"),
    [
        (HUBER, {}, {"bias": True}, "the columns are unscaled"),
        ("poisson", {}, {"bias": True}, "the columns are unscaled"),
        ("poisson", {"l2": 0.1}, {"bias": True, "normalise": "columns"}, None),
    ],
)
def test_unscaled_arrays_get_advice_with_every_loss(loss, keys, data, advised):
    """Scaled ones get none."""
    given = {"kind": "linear", "loss": loss, "data": (PATIENTS, PROGRESSION, data), **keys}
    algorithm = {"kind": "dproxsgt", "eta": 1e-4}
    p = prepared_run({"topology": RING, "problem": given, "algorithm": algorithm, "schedule": {"horizon": 1}})
    findings = [str(finding) for finding in findings_at_start(p)]
    assert advised in findings[0] if advised else not findings
