"""Options and outputs without which a method would look worse than it is."""

import numpy as np
import pytest
import torch
from scipy.special import expit
from sklearn.datasets import load_breast_cancer
from support.runs import final_result, prepared_run

import fedsim
from fedsim.data.table import Data
from fedsim.problems.analytic import local_logistic
from fedsim.problems.analytic.least_squares import LeastSquares
from fedsim.problems.analytic.multinomial import Multinomial

N = 4
SIZE = 50
L2 = 0.01
RAW, LABELS = (part[: N * SIZE] for part in load_breast_cancer(return_X_y=True))
SCALED = (RAW - RAW.mean(axis=0)) / RAW.std(axis=0)
PARTS = np.arange(N * SIZE).reshape(N, SIZE)


def scenario(features, kind, algorithm, horizon):
    problem = {"kind": "logistic", "l2": L2, "data": (features, LABELS), "partition": PARTS}
    sections = {"problem": problem, "algorithm": algorithm, "schedule": {"horizon": horizon}}
    return sections | {"topology": {"kind": kind, "n": N}}


def gradient(features, rows, x):
    return features[rows].T @ (expit(features[rows] @ x) - LABELS[rows]) / len(rows) + L2 * x


def hessian(rows, x):
    p = expit(SCALED[rows] @ x)
    return (SCALED[rows].T * p * (1 - p)) @ SCALED[rows] / len(rows) + L2 * np.eye(len(x))


@pytest.mark.parametrize("features", [SCALED, RAW])
def test_local_problems_of_logistic_regression_are_solved_at_any_scale(features):
    """Dual gradients and proximal points fulfil their conditions of optimality, also with raw features."""
    problem = prepared_run(scenario(features, "ring", {"kind": "msda"}, 1)).problem
    s = np.random.default_rng(0).normal(size=(N, 30)) * np.array([[1e-3], [0.1], [1], [30]])
    steps = np.array([[1e-9], [0.01], [3.0], [1e3]])
    dual = problem.dual_gradient(torch.from_numpy(s), np.arange(N)).numpy()
    proximal = problem.local_prox(torch.from_numpy(s), torch.from_numpy(steps), np.arange(N)).numpy()
    for i, rows in enumerate(PARTS):
        assert gradient(features, rows, dual[i]) == pytest.approx(s[i], abs=1e-6)
        assert proximal[i] + steps[i] * gradient(features, rows, proximal[i]) == pytest.approx(s[i], abs=1e-5)


def test_fednl_with_option_1_projects_its_hessian(tmp_path):
    """It follows a NumPy loop, and sends no error."""
    x = np.zeros(30)
    learned = [hessian(rows, x) for rows in PARTS]
    for _ in range(6):
        exact = [hessian(rows, x) for rows in PARTS]
        values, vectors = np.linalg.eigh(np.mean(learned, axis=0))
        x = x - vectors @ (vectors.T @ gradient(SCALED, PARTS.ravel(), x) / np.maximum(values, L2))
        for own, wanted in zip(learned, exact, strict=True):
            values, vectors = np.linalg.eigh(wanted - own)
            top = abs(values).argmax()
            own += values[top] * np.outer(vectors[:, top], vectors[:, top])
    result = fedsim.run(scenario(SCALED, "server", {"kind": "fednl", "option": 1}, 6), folder=tmp_path)
    assert result.model() == pytest.approx(x, rel=1e-9)
    assert np.diff(result.column("bytes"))[-1] == N * 8 * (2 * 30 + 31)


def test_dane_without_a_proximal_term_solves_the_corrected_local_problems(tmp_path):
    """On quadratics, a round is a step with the mean of the inverse curvatures."""
    curvatures = np.array([1.0, 2.0, 3.0, 4.0])
    centres = np.array([0.0, 1.0, 5.0, 2.0])
    problem = {"kind": "quadratic", "dim": 1, "curvatures": curvatures, "centres": centres[:, None]}
    sections = scenario(SCALED, "server", {"kind": "dane", "mu": 0, "eta": 0.7}, 1) | {"problem": problem}
    wanted = 0.7 * np.mean(1 / curvatures) * np.mean(curvatures * centres)
    assert fedsim.run(sections, folder=tmp_path).model() == pytest.approx([wanted])


@pytest.mark.parametrize("kind", ["admm", "dlm"])
def test_the_automatic_penalty_follows_the_scale_of_the_problem(tmp_path, kind):
    """Multiplying all functions by 1,000 changes no model."""
    distances = []
    for scale in (0.01, 10):
        problem = {
            "kind": "quadratic",
            "dim": 1,
            "curvatures": scale * np.arange(1, 5),
            "centres": [[0], [1], [5], [2]],
        }
        sections = scenario(SCALED, "ring", {"kind": kind, "penalty": "auto"}, 12) | {"problem": problem}
        distances.append(fedsim.run(sections, folder=tmp_path / str(scale)).column("distance"))
    assert distances[0] == pytest.approx(distances[1], rel=1e-8)
    assert distances[0][-1] < 0.01 * distances[0][0]


@pytest.mark.parametrize("graph", [False, True])
def test_cbo_reports_its_consensus_point(tmp_path, graph):
    """The nodes keep their particles, and the observations cost nothing."""
    result = fedsim.run(
        topology={"kind": "ring" if graph else "server", "n": 6},
        problem={"kind": "quadratic", "dim": 2, "centres": [[0.5, 0.5]] * 6},
        algorithm={"kind": "cbo", "alpha": 3, "dt": 0.02, "sigma": 4, "graph": graph},
        schedule={"horizon": 5},
        folder=tmp_path,
    )
    particles = np.array([result.model(i) for i in range(6)])
    weights = np.exp(-3 * ((particles - 0.5) ** 2).sum(axis=1) / 2)
    centre = weights @ particles / weights.sum()
    assert result.model() == pytest.approx(centre)
    assert result.last("loss") == pytest.approx(((centre - 0.5) ** 2).sum() / 2)
    assert result.last("queries") == 5 * 6


def test_a_loss_far_above_its_start_has_a_note(tmp_path):
    """Gradients of logistic regression are bounded, so such a run never overflows."""
    sections = scenario(RAW, "ring", {"kind": "gradient_tracking", "eta": 0.1}, 10)
    sections["problem"] = {"kind": "logistic", "l2": L2, "data": {"kind": "breast_cancer"}}
    notes = final_result(fedsim.run, sections, folder=tmp_path).facts["notes"]
    assert any(note.startswith("loss grew from 0.693") and "problem.data.normalise" in note for note in notes)


@pytest.mark.parametrize("kind", ["ridge", "multinomial"])
@pytest.mark.parametrize("dense", [300, 0])
def test_ill_conditioned_local_problems_are_solved_exactly(kind, dense, monkeypatch):
    """Dual gradients and proximal points satisfy their equations, with a matrix and with conjugate gradients."""
    monkeypatch.setattr(local_logistic, "MAX_DIM_FOR_HESSIAN", dense)
    rng = np.random.default_rng(0)
    features = rng.normal(size=(30, 4)) * [30, 1, 1, 0.03]
    parts = [np.arange(10), np.arange(10, 30)]
    if kind == "ridge":
        problem = LeastSquares(Data(features, rng.normal(size=30), {}, "made", "regression"), parts, 1e-3, "samples")
    else:
        data = Data(features, np.arange(30) % 3, {}, "made", "multiclass", ("a", "b", "c"))
        problem = Multinomial(data, parts, 1e-3, "samples")
    nodes = np.arange(2)
    x = torch.from_numpy(rng.normal(size=(2, problem.dim)))
    slopes = problem.gradient(x, nodes)
    step = torch.tensor([[50.0], [400.0]], dtype=torch.float64)
    torch.testing.assert_close(problem.dual_gradient(slopes, nodes), x, rtol=0, atol=1e-8)
    torch.testing.assert_close(problem.local_prox(x + step * slopes, step, nodes), x, rtol=0, atol=1e-8)
