"""Clipping reads only the non-zero features of sparse records."""

import numpy as np
import pytest
import torch
from scipy import sparse
from scipy.special import expit, softmax
from support.runs import prepared_run

from fedsim.api.privacy import Clip
from fedsim.data import sparse_features
from fedsim.privacy.clipping import clipped_sum

GENERATOR = np.random.default_rng(3)
FEATURES = GENERATOR.normal(size=(60, 41)) * (GENERATOR.random((60, 41)) < 0.2)
LABELS = {
    "logistic": np.sign(GENERATOR.normal(size=60)),
    "ridge": GENERATOR.normal(size=60),
    "multinomial": np.arange(60) % 3,
}


def gradient(kind, x, record):
    a, y = FEATURES[record], LABELS[kind][record]
    if kind == "multinomial":
        return np.outer(softmax(x.reshape(3, -1) @ a) - np.eye(3)[y], a).ravel()
    return 2 * (a @ x - y) * a if kind == "ridge" else -y * expit(-y * (a @ x)) * a


def shortened(g, length):
    return g if length is None else g * min(1, length / np.linalg.norm(g))


@pytest.mark.parametrize("kind", LABELS)
@pytest.mark.parametrize(("has_older_point", "inner"), [(False, None), (True, None), (True, 1.2)])
def test_sparse_records_are_clipped_like_written_down_gradients(kind, has_older_point, inner, monkeypatch):
    """The clipped sum is that of a loop over gradients or their differences, and no record becomes dense."""
    monkeypatch.setattr(sparse_features, "MAX_ENTRIES_KEPT_DENSE", 0)
    monkeypatch.setattr(sparse_features, "MAX_FEATURES_KEPT_DENSE", 0)
    data = sparse.csr_array(FEATURES), LABELS[kind], {"task": "regression" if kind == "ridge" else "classification"}
    scenario = {
        "topology": {"kind": "server", "n": 4},
        "problem": {"kind": kind, "l2": 0.1, "data": data},
        "algorithm": {"kind": "allreduce_sgd", "eta": 0.1},
        "schedule": {"horizon": 1},
    }
    problem = prepared_run(scenario).problem
    x, older = 0.4 * np.random.default_rng(5).normal(size=(2, problem.dim))
    node, chosen = 2, np.array([7, 0, 3, 3, 11])
    weights = np.array([0.1, 0.3, 0.2, 0.2, 0.7])

    records = problem.parts[node][chosen]
    terms = np.array([shortened(gradient(kind, x, record), inner) for record in records])
    if has_older_point:
        terms -= [shortened(gradient(kind, older, record), inner) for record in records]
    radius = np.linalg.norm(terms, axis=1).mean()  # Some terms are clipped, and others are not.
    expected = weights @ [shortened(term, radius) if term.any() else term for term in terms]

    monkeypatch.setattr(sparse.csr_array, "toarray", None)
    before = torch.from_numpy(older) if has_older_point else None
    clip = Clip(float(radius), inner=inner)
    total = clipped_sum(problem.per_record(), node, chosen, weights, torch.from_numpy(x), clip, before)
    np.testing.assert_allclose(total, expected, rtol=1e-12, atol=1e-15)
