"""The section `problem` alone decides the problem of a table. A run that cannot solve it asks for a key."""

from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from golden.cases import CASES
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from support.runs import prepared_run

import fedsim
from fedsim.components import registry
from fedsim.data.sparse_features import is_sparse

RNG = np.random.default_rng(0)
X = pd.DataFrame(RNG.normal(size=(61, 2)), columns=["a", "b"])
Y = X["a"] * np.linspace(-2, 4, 61) + 3
CODES = np.repeat([10, 20, 30], [30, 20, 11])
UNEQUAL = {
    "kind": "listed",
    "records": [[*range(first, end)] for first, end in ((0, 30), (30, 45), (45, 55), (55, 61))],
}
PRIVACY = {"epsilon": 8, "delta": 1e-5}


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def scenario(problem=(), graph="server", **sections):
    if not isinstance(problem, fedsim.Network):
        problem = {"kind": "ridge", "l2": 0.1, "data": (X, Y)} | dict(problem)
    common = {"topology": {"kind": graph, "n": 4}, "problem": problem, "schedule": {"horizon": 2}}
    return common | {"algorithm": {"kind": "allreduce_sgd", "eta": 0.1}} | sections


def least_squares(data, horizon=2):
    return scenario(schedule={"horizon": horizon}) | {"problem": {"kind": "least_squares", "data": data}}


# Weights


@pytest.mark.parametrize(
    "sections",
    [
        {"algorithm": {"kind": "sign_sgd", "eta": 0.1}},
        {"algorithm": {"kind": "median_sgd", "eta": 0.1, "tau": 0.1}},
        {"algorithm": {"kind": "fltrust", "eta": 0.1}},
        {"algorithm": {"kind": "fedavg", "optimiser": {"kind": "sgd", "step": 0.1}, "robust": {"kind": "median"}}},
        {
            "algorithm": {"kind": "dp_fedavg", "eta": 0.1, "clip_model": 1},
            "privacy": PRIVACY | {"unit": "user", "secure_noise": False},
        },
    ],
    ids=lambda sections: sections["algorithm"]["kind"],
)
def test_a_method_with_equal_weights_asks_for_them_if_sites_differ_by_more_than_one_record(sections):
    prepared_run(scenario(**sections))
    with pytest.raises(fedsim.InputError, match=r"Set problem\.weights: uniform"):
        prepared_run(scenario({"partition": UNEQUAL}, **sections))
    assert (prepared_run(scenario({"partition": UNEQUAL, "weights": "uniform"}, **sections)).problem.scale == 1).all()


def models_with(case, weights):
    """Return the models at the end of a golden case, on records if it has none."""
    problem = case["problem"]
    if "data" not in problem:
        problem = {"kind": "ridge", "l2": 0.5, "data": {"kind": "synthetic_regression", "samples": 8, "dim": 4}}
    sections = {name: section for name, section in case.items() if name != "checkpoint"}
    sections |= {"problem": problem | {"weights": weights}, "start": {"kind": "common_normal"}}
    *_, last = fedsim.steps(sections)
    return next(value for value in vars(last.state).values() if isinstance(value, torch.Tensor))


# These methods need two levels, a shared constraint or experts, and so have no records to weight.
WITHOUT_RECORDS = {"fednest", "dual_diffusion", "moe_training", "router_replay"}
# With FedProto, each client trains its own model. A custom client reports its own weight, as a note says.
WITHOUT_WEIGHTS = {"fedproto", "own_client"}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::fedsim.FedsimWarning")
def test_no_method_ignores_the_weights_silently():
    """A method applies them, refuses them, or sets `applies_weights` to false. One that learns alone needs none."""
    ignoring, declared = set(), set()
    for kind in sorted(set(registry.kinds("algorithm")) - WITHOUT_RECORDS - WITHOUT_WEIGHTS):
        cls = registry.find("algorithm", kind, Path())
        case = CASES[kind][0] if isinstance(CASES[kind], list) else CASES[kind]
        if not cls.communicates or case["problem"]["kind"] == "consensus":
            continue
        uniform = models_with(case, "uniform")
        try:
            weighted = models_with(case, [*range(1, 1 + prepared_run(case).topology.n)])
        except fedsim.InputError as error:
            assert "problem.weights" in str(error), kind  # noqa: PT017
            continue
        ignoring |= {kind} if np.allclose(uniform, weighted, rtol=1e-5) else set()
        declared |= set() if cls.applies_weights else {kind}
    assert ignoring == declared


@pytest.mark.slow
def test_a_network_and_a_private_method_weight_the_records_of_a_table_but_not_of_arrays():
    private = {"algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1}, "privacy": PRIVACY | {"secure_noise": False}}
    for problem, sections in ({"kind": "module"}, {}), ({"kind": "least_squares"}, private):
        for features, sizes in (X, [30, 15, 10, 6]), (X.to_numpy(), [1, 1, 1, 1]):
            problem |= {"data": (features, Y), "partition": UNEQUAL}
            scale = prepared_run(scenario(**sections) | {"problem": problem}).problem.scale
            assert scale == pytest.approx(sizes / np.mean(sizes))


# Other sections


def test_the_error_on_the_length_of_a_start_names_the_keys_of_the_raw_columns():
    with pytest.raises(fedsim.InputError, match=r"Use \[3\].*prepared columns.*data\.bias: false"):
        fedsim.run(scenario(start=[1.0, 2.0]))
    result = fedsim.run(scenario({"data": (X, Y, {"bias": False})}, start=[1.0, 2.0], record={"every": 1}))
    assert result.metrics["loss"][0] == pytest.approx(np.mean((X @ [1, 2] - Y) ** 2) + 0.25, rel=0.02)


@pytest.mark.slow
def test_a_protecting_run_asks_for_public_values_and_then_has_the_problem_of_its_plain_twin():
    def huber(loss, **data):
        return {"kind": "linear", "loss": loss, "l2": 0.1, "data": (X, Y, data)}

    private = {"algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1}, "privacy": PRIVACY}
    with pytest.raises(fedsim.InputError, match=r"(?s)data\.ranges.*data\.normalise: none.*problem\.loss\.delta"):
        fedsim.run(scenario(huber("huber"), **private))
    for data in {"normalise": "none"}, {"ranges": {"a": [-4, 4], "b": [-4, 4]}}:
        problem = huber({"kind": "huber", "delta": 2}, **data)
        assert fedsim.run(scenario(problem, **private)).facts["protects"]
        twins = [prepared_run(scenario(problem, **sections)).problem for sections in (private, {})]
        np.testing.assert_array_equal(*(twin.features for twin in twins))


# Columns


@pytest.mark.slow
def test_the_labels_0_and_1_of_a_file_are_the_numbers_of_a_regression():
    labels = (Y > 3).astype(int)
    X.assign(y=labels).to_csv("table.csv", index=False)
    result = fedsim.run(least_squares({"kind": "csv", "file": "table.csv", "label": "y"}, horizon=150))
    assert result.predict(X) == pytest.approx(LinearRegression().fit(X, labels).predict(X))


@pytest.mark.slow
def test_an_unseen_category_has_the_solution_of_least_norm_in_the_coefficients_and_the_test_loss():
    table = X.assign(code=[f"c{code}" for code in CODES], y=Y)
    table.to_csv("table.csv", index=False)
    table[:9].assign(code="new").to_csv("test.csv", index=False)
    data = {"kind": "csv", "file": "table.csv", "test_file": "test.csv", "label": "y"}
    result = fedsim.run(least_squares(data, horizon=300))
    encoded = pd.get_dummies(table.drop(columns="y"), dtype=float)
    reference = make_pipeline(StandardScaler(), LinearRegression()).fit(encoded, Y)
    errors = reference.predict(encoded[:9] * [1, 1, 0, 0, 0]) - Y[:9]
    assert [*result.coefficients()[:-1]] == pytest.approx(reference[1].coef_ / reference[0].scale_)
    assert result.last("test_loss") == pytest.approx(np.mean(errors**2))


@pytest.mark.parametrize("as_function", [False, True])
def test_the_frames_of_clients_keep_their_categories(as_function):
    """The clients have different ones, and the last has only numbers."""
    table = X.assign(code=CODES, y=Y)
    frames = [table.iloc[rows].astype({"code": "category"}) for rows in UNEQUAL["records"]]
    frames[-1] = frames[-1].astype({"code": int})
    network = fedsim.Network(torch.nn.Linear(5, 1), clients=frames.__getitem__ if as_function else frames, label="y")
    data = prepared_run(scenario(network)).problem.data
    assert data.feature_names == ("a", "b", "code=10", "code=20", "code=30")
    np.testing.assert_array_equal(data.features[:, 2:], pd.get_dummies(CODES))


def test_the_categories_of_polars_may_have_missing_cells():
    """Its frames convert themselves, and its files have unsigned indices."""
    indices = pa.array(CODES // 10 - 1, pa.uint32(), mask=np.arange(61) == 40)
    table = pa.table({"a": X["a"], "doors": pa.DictionaryArray.from_arrays(indices, ["two", "four", "more"])})
    pq.write_table(table.append_column("y", pa.array(Y)), "table.parquet")

    class Frame:
        columns = table.column_names
        to_arrow = staticmethod(lambda: table)
        to_pandas = staticmethod(table.cast(pa.schema({"a": pa.float64(), "doors": pa.string()})).to_pandas)

    file = {"kind": "parquet", "file": "table.parquet", "label": "y", "missing": "mean"}
    for data in file, (Frame(), Y, {"missing": "mean"}):
        fitted = prepared_run(scenario({"data": data})).problem.data.preparation
        assert ([*fitted.columns["doors"]], fitted.filled["doors"]) == (["four", "more", "two"], "two")


@pytest.mark.parametrize(("keys", "stays_sparse"), [({}, True), ({"penalise_bias": True}, False)])
@pytest.mark.slow
def test_rare_categories_stay_sparse_if_a_free_intercept_absorbs_their_means(keys, stays_sparse):
    shops = pd.DataFrame({"shop": [f"shop {k % 200}" for k in range(6000)]})
    problem = prepared_run(scenario({"data": (shops, RNG.normal(size=6000)), **keys})).problem
    assert is_sparse(problem.matrix) == stays_sparse


def test_rare_categories_are_centred_if_the_table_is_dense_anyway():
    """Otherwise, the start would be far from the minimiser in the direction that only the penalty determines."""
    wards = pd.DataFrame({"age": RNG.normal(size=100), "ward": ["a"] * 50 + ["b"] * 45 + ["c"] * 5})
    problem = prepared_run(scenario({"data": (wards, RNG.normal(size=100))})).problem
    np.testing.assert_allclose(problem.features[:, :-1].mean(axis=0), 0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(("unit", "is_advised"), [(1e4, True), (1, False)])
def test_a_network_that_diverges_on_unscaled_columns_gets_the_advice_to_scale_them(unit, is_advised):
    network = fedsim.Network(torch.nn.Linear(2, 1), (X * [unit, 1]).assign(y=Y), label="y")
    with pytest.raises(fedsim.Diverged) as caught:
        fedsim.run(scenario(network, algorithm={"kind": "allreduce_sgd", "eta": 5}, schedule={"horizon": 100}))
    assert ("columns are unscaled ('a' is in" in str(caught.value)) == is_advised
