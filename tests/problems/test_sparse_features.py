"""Sparse features give the results of the same dense ones."""

import numpy as np
import pandas as pd
import pytest
import torch
from scipy import sparse
from scipy.special import expit
from sklearn.datasets import dump_svmlight_file
from support.runs import prepared_run

import fedsim
from fedsim.data import sparse_features

RECORDS, DIM = 60, 41
TOP = {"kind": "top_k", "ratio": 0.2}


def records(dim=DIM, has_unused=True):
    generator = np.random.default_rng(3)
    features = generator.normal(size=(RECORDS, dim)) * (generator.random((RECORDS, dim)) < 0.3)
    features[:, 5] *= not has_unused
    return features, np.sign(features @ generator.normal(size=dim) + generator.normal(size=RECORDS))


@pytest.fixture(autouse=True)
def always_sparse(monkeypatch):
    monkeypatch.setattr(sparse_features, "MAX_ENTRIES_KEPT_DENSE", 0)
    monkeypatch.setattr(sparse_features, "MAX_FEATURES_KEPT_DENSE", 0)
    monkeypatch.setattr(sparse_features, "MAX_SPARSE_DENSITY", 1.0)


def scenario(problem, features, labels, algorithm=None, n=4, topology="ring"):
    task = "regression" if problem["kind"] in ("ridge", "least_squares", "linear") else "classification"
    return {
        "topology": {"kind": topology, "n": n},
        "problem": {**problem, "data": (features, labels, {"task": task})},
        "algorithm": algorithm or {"kind": "gradient_tracking", "eta": 0.02},
        "schedule": {"horizon": 6},
    }


def built(*arguments, **options):
    return prepared_run(scenario(*arguments, **options)).problem


@pytest.mark.parametrize("kind", ["logistic", "ridge", "multinomial"])
@pytest.mark.parametrize(
    "algorithm",
    [
        {"kind": "choco_sgd", "eta": 0.02, "gamma": 0.2, "compress": TOP, "batch": {"size": 3}},
        {"kind": "gossip_sgd", "step": 0.02},
    ],
    ids=lambda algorithm: algorithm["kind"],
)
def test_runs_equal_those_on_dense_features(kind, algorithm, tmp_path):
    """The digests are equal, and so are the distances to the optimum up to rounding."""
    features, labels = records()
    dense, kept = (
        fedsim.run(scenario({"kind": kind, "l2": 0.1}, matrix, labels, algorithm), folder=tmp_path / name)
        for name, matrix in (("dense", features), ("sparse", sparse.coo_array(features)))
    )
    assert kept.digest == dense.digest
    np.testing.assert_allclose(kept.column("distance"), dense.column("distance"), rtol=1e-10)


@pytest.mark.slow
@fedsim.linear_loss(curvature=(2, 2))
def squared(z, y):
    return (z - y) ** 2, 2 * (z - y), 2.0


@pytest.mark.slow
def test_values_on_minibatches_and_mu_equal_those_of_dense_features():
    """The records of a `linear` problem add their curvature to mu, and a value only counts the sampled records."""
    features, labels = records(dim=6, has_unused=False)
    labels = labels + features[:, 0]
    section = {"kind": "linear", "loss": squared, "l2": 0.01}
    dense, of_sparse = (built(section, form, labels, n=3) for form in (features, sparse.csr_array(features)))
    assert sparse.issparse(of_sparse.features)
    assert of_sparse.mu.tolist() == dense.mu.tolist()
    assert dense.mu.min() > 0.02
    points = torch.tensor(np.random.default_rng(0).normal(size=(1, 3, 6)))
    batch = fedsim.Minibatch(np.array([[7, 2, 9, 2, 0]]), np.array([[0.1, 0.2, 0.3, 0.4, 0]]))
    assert of_sparse.sampled_values(points, np.array([1]), batch).equal(
        dense.sampled_values(points, np.array([1]), batch)
    )


def test_a_libsvm_file_with_unused_features_runs_and_resumes(tmp_path):
    """It needs no further key, and the loss at the start is log 2."""
    dump_svmlight_file(*records(), str(tmp_path / "a.svm"), zero_based=False)
    problem = {"kind": "logistic", "l2": 0.1, "data": {"kind": "libsvm", "file": str(tmp_path / "a.svm")}}
    sections = scenario(problem, None, None) | {"problem": problem, "checkpoint": {}}
    assert sparse.issparse(prepared_run(sections).problem.features)
    whole = fedsim.run(sections, folder=tmp_path / "whole")
    fedsim.run(sections, schedule={"horizon": 3}, folder=tmp_path / "part")
    assert fedsim.resume(tmp_path / "part", overrides=["schedule.horizon=6"]).digest == whole.digest
    assert whole.column("loss")[0] == pytest.approx(np.log(2))


def test_the_optimum_with_an_l1_term_has_its_subgradient():
    """The gradient balances the term at non-zero coordinates, and is smaller at the others."""
    features, labels = records()
    section = {"kind": "logistic", "l2": 0.01, "composite": {"kind": "l1", "weight": 0.02}}
    x = built(section, sparse.csr_array(features), labels, {"kind": "dproxsgt", "eta": 0.1}).optimum().numpy()
    gradient = features.T @ (-labels * expit(-labels * (features @ x))) / RECORDS + 0.01 * x
    assert 0 < np.count_nonzero(x) < DIM
    np.testing.assert_allclose(gradient[x != 0], -0.02 * np.sign(x[x != 0]), atol=1e-13)
    assert np.abs(gradient[x == 0]).max() <= 0.02


@pytest.mark.parametrize(("section", "dim"), [({"kind": "ridge", "l2": 0.1}, DIM), ({"kind": "least_squares"}, 8)])
def test_least_squares_keep_constants_dual_gradients_and_optimum(section, dim):
    """This holds for nodes with fewer records than features, and for those with more."""
    features, labels = records(dim, has_unused=False)
    dense, kept = (built(section, matrix, labels, n=3) for matrix in (features, sparse.csr_array(features)))
    duals = torch.linspace(-1, 2, 3 * dim).double().reshape(3, dim)
    for problem_of in (
        lambda p: p.L,
        lambda p: p.mu,
        lambda p: p.optimum(),
        lambda p: p.dual_gradient(duals, [0, 1, 2]),
    ):
        np.testing.assert_allclose(problem_of(kept), problem_of(dense), rtol=1e-9, atol=1e-12)


def with_gap(features):
    features = features.copy()
    features[3, 4] = np.nan
    return features


def one_step(model, data, rng):
    return model + 0.01 * torch.from_numpy(data.features.T @ data.labels), len(data.labels)


SERVER = {"topology": {"kind": "server", "n": 4}, "algorithm": {"kind": "fedavg", "lr": 0.1, "local_steps": 2}}
OPTIONS = {
    "torch": (records()[0], lambda features: torch.tensor(features).to_sparse(), {}, {}),
    "pandas": (records()[0], lambda features: pd.DataFrame(features).astype(pd.SparseDtype(float, 0.0)), {}, {}),
    "missing": (with_gap(records()[0]), sparse.lil_matrix, {"missing": "mean"}, {}),
    "attack": (records()[0], sparse.csc_array, {}, {"adversary": {"nodes": [1], "records": {"kind": "flip_labels"}}}),
    "client": (records()[0], sparse.dok_array, {}, {"algorithm": {"kind": "own_client", "client": one_step}}),
}


@pytest.mark.parametrize(("shape", "stays_sparse"), [((50_000, 1000), True), ((32_561, 123), False)])
def test_narrow_features_only_become_dense_if_that_form_is_small(monkeypatch, shape, stays_sparse):
    monkeypatch.undo()
    features = sparse.random_array(shape, density=0.003, rng=0)
    assert sparse.issparse(sparse_features.as_csr_or_dense(features)) == stays_sparse


@pytest.mark.parametrize("name", OPTIONS)
def test_other_formats_and_the_options_of_dense_features_work(name, tmp_path):
    """The digests equal those of an array."""
    features, convert, keys, sections = OPTIONS[name]
    digests = set()
    for folder, matrix in (("dense", features), ("sparse", convert(features))):
        problem = {"kind": "logistic", "l2": 0.1, "data": (matrix, records()[1], keys)}
        digests.add(
            fedsim.run(SERVER | sections, problem=problem, schedule={"horizon": 2}, folder=tmp_path / folder).digest
        )
    assert len(digests) == 1
