"""Ten cheap objectives on four or five sites, in their natural units. `benchmarks.black_boxes` minimises them."""

from __future__ import annotations

from typing import NamedTuple

import numba
import numpy as np
import sklearn
from sklearn.datasets import load_breast_cancer, load_diabetes, make_friedman1
from sklearn.svm import SVR
from sklearn.tree import DecisionTreeRegressor

sklearn.set_config(skip_parameter_validation=True, assume_finite=True)


class Range(NamedTuple):
    low: float
    high: float
    log: bool = False
    integer: bool = False


SPACES = {
    "tree": {
        "max_depth": Range(1, 20, integer=True),
        "min_samples_leaf": Range(1, 50, log=True, integer=True),
        "min_impurity_decrease": Range(1e-5, 1, log=True),
        "max_features": Range(1, 6, integer=True),
    },
    "ridge": {
        "alpha": Range(1e-6, 100, log=True),
        "gamma": Range(1e-4, 10, log=True),
        "features": Range(4, 96, log=True, integer=True),
    },
    "seir": {
        "beta": Range(0.05, 2),
        "incubation_days": Range(1, 14),
        "infectious_days": Range(1, 21),
        "first_cases": Range(1, 1000, log=True, integer=True),
        "reported_share": Range(1e-3, 1, log=True),
    },
    "svr": {
        "C": Range(1e-2, 1e2, log=True),
        "gamma": Range(1e-4, 10, log=True),
        "epsilon": Range(1e-3, 1, log=True),
    },
    "drug": {
        "absorption": Range(0.05, 20, log=True),
        "clearance": Range(0.1, 100, log=True),
        "volume": Range(1, 500, log=True),
        "delay": Range(0, 0.5),
    },
    "network": {
        "step": Range(1e-4, 1, log=True),
        "momentum": Range(0, 0.95),
        "decay": Range(1e-6, 1, log=True),
        "width": Range(2, 32, log=True, integer=True),
        "batch": Range(2, 64, log=True, integer=True),
        "steps": Range(5, 40, integer=True),
        "initial_scale": Range(1e-3, 3, log=True),
        "input_dropout": Range(0, 0.8),
    },
}
for _name in ("bowl20", "bowl50", "valley20", "valley50"):
    SPACES[_name] = {f"x{j}": Range(-5, 5) for j in range(int(_name[-2:]))}
SITES = dict.fromkeys(SPACES, 4) | {"seir": 5}
NOISY = ("network",)  # These take a generator as their third argument.


def _standardised(values: np.ndarray) -> np.ndarray:
    return (values - values.mean(axis=0)) / values.std(axis=0)


def _friedman(site: int) -> tuple[np.ndarray, np.ndarray]:
    inputs, targets = make_friedman1(300, 6, noise=0.5 + 0.4 * site, random_state=site)
    return inputs.astype(np.float32), _standardised(targets)


FRIEDMAN = [_friedman(site) for site in range(4)]


def tree(x: np.ndarray, node: int) -> float:
    """Return the validation error of a regression tree."""
    inputs, targets = FRIEDMAN[node]
    model = DecisionTreeRegressor(
        max_depth=round(x[0]),
        min_samples_leaf=round(x[1]),
        min_impurity_decrease=float(x[2]),
        max_features=round(x[3]),
        random_state=np.random.RandomState(np.random.PCG64(0)),
    )
    model.fit(inputs[:150], targets[:150], check_input=False)
    return float(np.mean((model.predict(inputs[150:], check_input=False) - targets[150:]) ** 2))


def svr(x: np.ndarray, node: int) -> float:
    """Return the validation error of support vector regression."""
    inputs, targets = FRIEDMAN[node]
    model = SVR(C=x[0], gamma=x[1], epsilon=x[2]).fit(inputs[:60], targets[:60])
    return float(np.mean((model.predict(inputs[150:230]) - targets[150:230]) ** 2))


_rng = np.random.default_rng(0)
_patients, _progress = map(_standardised, load_diabetes(return_X_y=True))
_frequencies = _rng.normal(size=(10, 96))
PHASES = _rng.uniform(0, 2 * np.pi, 96)
_by_age = map(_rng.permutation, np.array_split(np.argsort(_patients[:, 0]), 4))
CLINICS = [(_patients[part] @ _frequencies, _progress[part]) for part in _by_age]


def ridge(x: np.ndarray, node: int) -> float:
    """Return the validation error of ridge regression on random Fourier features. The sites differ in age."""
    m = round(x[2])
    projected, y = CLINICS[node]
    z = np.sqrt(2 / m) * np.cos(np.sqrt(2 * x[1]) * projected[:, :m] + PHASES[:m])
    z -= z[:70].mean(axis=0)
    y = y - y[:70].mean()
    weights = np.linalg.solve(z[:70].T @ z[:70] + x[0] * np.eye(m), z[:70].T @ y[:70])
    return float(np.mean((z[70:] @ weights - y[70:]) ** 2))


@numba.njit(cache=True)
def _weekly_cases(beta, incubation, infectious, first, share, people):
    susceptible = people - first
    exposed = 0.0
    ill = first
    cases = np.zeros(20)
    for step in range(1400):  # steps of 0.1 days
        infections = 0.1 * beta * susceptible * ill / people
        onsets = 0.1 * exposed / incubation
        susceptible -= infections
        exposed += infections - onsets
        ill += onsets - 0.1 * ill / infectious
        cases[step // 70] += share * onsets
    return cases


PEOPLE = [5e4, 1e5, 2e5, 5e5, 1e6]
REPORTED = [_rng.poisson(_weekly_cases(0.45 * (0.9 + 0.05 * k), 4.0, 6.0, 20.0, 0.05, n)) for k, n in enumerate(PEOPLE)]


def seir(x: np.ndarray, node: int) -> float:
    """Return the mean squared error of the logarithms of a region's weekly cases in an epidemic model."""
    cases = _weekly_cases(x[0], x[1], x[2], float(round(x[3])), x[4], PEOPLE[node])
    return float(np.mean((np.log1p(cases) - np.log1p(REPORTED[node])) ** 2))


HOURS = np.array([0.5, 1, 1.5, 2, 3, 4, 6, 8, 12, 24])


def _log_concentrations(absorption: float, clearance: float, volume: float, delay: float) -> np.ndarray:
    hours = HOURS - delay
    elimination = clearance / volume
    gap = absorption - elimination or 1e-9
    curve = absorption / gap * (np.exp(-elimination * hours) - np.exp(-absorption * hours))
    return np.log(0.05 + 300 / volume * curve)


MEASURED = [_log_concentrations(1.5, 2.2 + 0.4 * site, 35, 0.2) + _rng.normal(0, 0.15, 10) for site in range(4)]


def drug(x: np.ndarray, node: int) -> float:
    """Return the mean squared error of the log concentrations in a one-compartment model of an oral dose."""
    return float(np.mean((_log_concentrations(*x) - MEASURED[node]) ** 2))


_cells, _is_benign = load_breast_cancer(return_X_y=True)
BIOPSIES = [(_standardised(_cells)[part], _is_benign[part]) for part in np.array_split(_rng.permutation(569), 4)]


def network(x: np.ndarray, node: int, rng: np.random.Generator) -> float:
    """Return the Brier score of a small network after SGD. Its initial weights, batches and dropout are random."""
    step, momentum, decay, width, batch, steps, scale, dropout = x
    inputs, labels = BIOPSIES[node]
    weights = [scale * rng.normal(size=(30, round(width))), scale * rng.normal(size=round(width))]
    velocities = [np.zeros_like(tensor) for tensor in weights]
    for rows in rng.integers(80, size=(round(steps), round(batch))):
        kept = inputs[rows] * (rng.random((len(rows), 30)) >= dropout) / (1 - dropout)
        hidden = np.tanh(kept @ weights[0])
        errors = (0.5 + 0.5 * np.tanh(hidden @ weights[1] / 2) - labels[rows]) / len(rows)
        gradients = kept.T @ (np.outer(errors, weights[1]) * (1 - hidden**2)), errors @ hidden
        for tensor, velocity, gradient in zip(weights, velocities, gradients, strict=True):
            velocity *= momentum
            velocity += gradient + decay * tensor
            tensor -= step * velocity
    probabilities = 0.5 + 0.5 * np.tanh(np.tanh(inputs[80:] @ weights[0]) @ weights[1] / 2)
    return float(np.mean((probabilities - labels[80:]) ** 2))


# The sites of the large objectives have the same function, which each shifts by about 5 % of the box.
CENTRES = _rng.uniform(-3, 3, 50) + _rng.normal(0, 0.5, (4, 50))
ROTATIONS = {dim: np.linalg.qr(_rng.normal(size=(dim, dim)))[0] for dim in (20, 50)}


def bowl(x: np.ndarray, node: int) -> float:
    """Return a rotated quadratic with the condition number 100. The mean over the sites has the minimum 0."""
    dim = len(x)
    at_x, at_best = (ROTATIONS[dim] @ (point - CENTRES[node, :dim]) for point in (x, CENTRES[:, :dim].mean(axis=0)))
    return float(np.mean(np.logspace(-1, 1, dim) * (at_x**2 - at_best**2)))


def valley(x: np.ndarray, node: int) -> float:
    """Return Rosenbrock's function, divided by the dimension."""
    z = 1 + (x - CENTRES[node, : len(x)]) / 4
    return float(np.mean(100 * (z[1:] - z[:-1] ** 2) ** 2 + (1 - z[:-1]) ** 2))


bowl20 = bowl50 = bowl
valley20 = valley50 = valley
