"""Methods on the public interface against loops in NumPy that follow their formulas. No option has a neutral value.

`test_common_round.py` has the loops of methods with local training. Only random numbers come from fedsim.
"""

from itertools import permutations

import numpy as np
import pytest
import torch
from support.public_interface_cases import FEATURES, LOGISTIC, NUMBERS, RING, SERVER, W, vertical

import fedsim
from fedsim import Formula
from fedsim.engine.streams import Streams

N, DIM, ROUNDS, SEED, L2 = 6, 4, 4, 5, 0.01
NODES = np.arange(N)
START = np.array([0.3, -0.2, 0.5, 0.1])
SIGNED = (FEATURES * np.where(NUMBERS > 0, 1, -1)[:, None]).reshape(N, 8, DIM)
MIXING = (np.eye(N) + np.roll(np.eye(N), 1, 0) + np.roll(np.eye(N), -1, 0)) / 3
ON_A_RING = {"topology": RING, "mixing": {"kind": "metropolis"}}
RANDOM = Streams(SEED)


def loss(i, x):
    return np.logaddexp(0, -SIGNED[i] @ x).mean() + L2 / 2 * x @ x


def gradient(i, x):
    return -SIGNED[i].T @ (1 / (1 + np.exp(SIGNED[i] @ x))) / 8 + L2 * x


def hessian(i, x):
    p = 1 / (1 + np.exp(SIGNED[i] @ x))
    return SIGNED[i].T @ ((p * (1 - p))[:, None] * SIGNED[i]) / 8 + L2 * np.eye(DIM)


def assert_ends_at(expected, kind, keys, **sections):
    """Assert that fedsim's models after `ROUNDS` rounds are the expected ones."""
    usual = {"topology": SERVER, "problem": LOGISTIC, "start": {"kind": "given", "value": START.tolist()}}
    usual |= {"schedule": {"horizon": ROUNDS}, "record": {"metrics": ["consensus"]}, "seed": SEED}
    *_, last = fedsim.steps(**usual | sections, algorithm={"kind": kind, **keys})
    models = last.state.x.numpy()
    np.testing.assert_allclose(models, np.broadcast_to(expected, models.shape), rtol=1e-9, atol=1e-11)


@pytest.mark.parametrize("keys", [{"spectral": False}, {"spectral": True}, {"option": 1}], ids=str)
def test_fednl(keys):
    """Clients correct their learned Hessians by two eigenpairs, after the server has used the old ones."""
    x = START
    learned = [hessian(i, x) for i in range(N)]
    for _ in range(ROUNDS):
        errors = [hessian(i, x) - learned[i] for i in range(N)]
        matrix = np.mean(learned, axis=0)
        if "option" in keys:
            values, vectors = np.linalg.eigh(matrix)
            matrix = vectors @ np.diag(np.maximum(values, L2)) @ vectors.T
        else:
            matrix += np.mean([np.linalg.norm(e, 2 if keys["spectral"] else "fro") for e in errors]) * np.eye(DIM)
        x = x - np.linalg.solve(matrix, np.mean([gradient(i, x) for i in range(N)], axis=0))
        for i, error in enumerate(errors):
            left, singular, right = np.linalg.svd(error)
            learned[i] = learned[i] + left[:, :2] * singular[:2] @ right[:2]
    assert_ends_at(x, "fednl", {"rank": 2, **keys})


def test_sign_sgd():
    """Clients vote with the signs of their momentum, and a tie counts as positive."""
    x = START
    momentum = np.zeros((N, DIM))
    for _ in range(ROUNDS):
        momentum = 0.7 * momentum + 0.3 * np.array([gradient(i, x) for i in range(N)])
        x = x - 0.6 * np.where(np.sign(momentum).sum(axis=0) >= 0, 1, -1)
    assert_ends_at(x, "sign_sgd", {"eta": 0.6, "momentum": 0.7})


def test_dane():
    """Clients minimise their corrected objectives, here by Newton's method."""
    x = START
    for _ in range(ROUNDS):
        gradients = np.array([gradient(i, x) for i in range(N)])
        solutions = np.tile(x, (N, 1))
        for i, u in enumerate(solutions):
            for _ in range(20):
                slope = gradient(i, u) - gradients[i] + 0.7 * gradients.mean(axis=0) + 0.3 * (u - x)
                u -= np.linalg.solve(hessian(i, u) + 0.3 * np.eye(DIM), slope)
        x = solutions.mean(axis=0)
    assert_ends_at(x, "dane", {"mu": 0.3, "eta": 0.7})


@pytest.mark.parametrize("by_coordinate", [False, True])
def test_median_sgd(by_coordinate):
    """The clients take turns, and each moves the estimate by at most tau."""
    x = START
    estimate = np.zeros(DIM)
    for k in range(ROUNDS):
        gap = gradient(k % N, x) - estimate
        if by_coordinate:
            estimate = estimate + np.clip(gap, -0.1, 0.1)
        else:
            estimate = estimate + gap * min(1, 0.1 / np.linalg.norm(gap))
        x = x - 0.4 * estimate
    assert_ends_at(x, "median_sgd", {"eta": 0.4, "tau": 0.1, "by_coordinate": by_coordinate})


def test_nearest_neighbours_under_an_attack():
    """Every change is replaced by the mean of its five nearest ones, before the trimmed mean."""
    x = START
    for _ in range(ROUNDS):
        changes = np.array([-0.4 * gradient(i, x) for i in range(N)])
        changes[5] = -3 * changes[:5].mean(axis=0)
        mixed = [changes[np.argsort(np.linalg.norm(changes - own, axis=1))[:5]].mean(axis=0) for own in changes]
        x = x + np.sort(mixed, axis=0)[1:-1].mean(axis=0)
    rule = {"kind": "nearest_neighbours", "bad": 1, "then": {"kind": "trimmed", "bad": 1}}
    keys = {"local_steps": 1, "optimiser": {"kind": "sgd", "step": 0.4}, "robust": rule}
    assert_ends_at(x, "fedavg", keys, adversary={"nodes": [5], "kind": "ipm", "strength": 3})


def test_zo_rank_sgd():
    """A direction is the mean over all pairs whose better point is one of the best three."""
    x = START
    for k in range(ROUNDS):
        directions = []
        for i, xi in enumerate(RANDOM.normal("directions", NODES, k, 5 * DIM).reshape(N, 5, DIM)):
            ranked = xi[np.argsort([loss(i, x + 0.3 * z) for z in xi])]
            pairs = [(better, worse) for better, worse in permutations(range(5), 2) if better < min(worse, 3)]
            directions.append(np.mean([ranked[worse] - ranked[better] for better, worse in pairs], axis=0))
        x = x - 0.2 * np.mean(directions, axis=0)
    assert_ends_at(x, "zo_rank_sgd", {"eta": 0.2, "mu": 0.3, "m": 5, "k": 3})


def test_decomfl():
    """The server's model is the mean of those that two sampled clients reach along shared directions."""
    x = START
    for k in range(ROUNDS):
        models = []
        for i in RANDOM.shared("clients", k).permutation(N)[:2]:
            u = x
            for directions in RANDOM.shared("directions", k).standard_normal((2, 3, DIM)):
                u = u - 0.2 * np.mean([(loss(i, u + 0.05 * z) - loss(i, u)) / 0.05 * z for z in directions], axis=0)
            models.append(u)
        x = np.mean(models, axis=0)
    assert_ends_at(x, "decomfl", {"eta": 0.2, "mu": 0.05, "local_steps": 2, "directions": 3, "participants": 2})


@pytest.mark.parametrize("on_a_graph", [False, True])
def test_cbo(on_a_graph):
    """Scattered particles drift to the weighted mean of all, or of their neighbourhood."""
    x = START + RANDOM.normal("scatter", NODES, 2**32 - 1, DIM)
    sees = MIXING > 0 if on_a_graph else np.ones((N, N))
    for k in range(ROUNDS):
        weights = sees * np.exp([-3 * loss(i, x[i]) for i in range(N)])
        away = x - weights @ x / weights.sum(axis=1, keepdims=True)
        x = x - 1.5 * 0.1 * away + 0.8 * np.sqrt(0.1) * RANDOM.normal("particles", NODES, k, DIM) * away
    keys = {"alpha": 3, "dt": 0.1, "sigma": 0.8, "drift": 1.5, "graph": on_a_graph}
    assert_ends_at(x, "cbo", keys, topology=RING if on_a_graph else SERVER)


COUPLING, SHIFT = W[:, :2, :2], W[:, 2, :2]


def tensors(i):
    return torch.from_numpy(COUPLING[i]), torch.from_numpy(SHIFT[i])


def game():
    """Return the saddle points of `|x|^2 / 2 + x'A_i y - |y|^2 / 4 + b_i'x`."""

    def value(i, x, y):
        a, b = tensors(i)
        return x @ x / 2 + x @ a @ y - y @ y / 4 + b @ x

    return Formula(value, N, {"x": 2, "y": 2}, maximised=["y"])


def operator(i, z):
    x, y = z[:2], z[2:]
    return np.r_[x + COUPLING[i] @ y + SHIFT[i], y / 2 - COUPLING[i].T @ x]


def test_extragradient():
    """Nodes take two steps with the operator of a point ahead, and then mix."""
    z = np.tile(START, (N, 1))
    for _ in range(ROUNDS):
        for _ in range(2):
            z = np.array([own - 0.2 * operator(i, own - 0.2 * operator(i, own)) for i, own in enumerate(z)])
        z = MIXING @ z
    assert_ends_at(z, "extragradient", {"eta": 0.2, "local_steps": 2}, problem=game(), **ON_A_RING)


def test_fedavg_on_a_game_is_local_descent_ascent():
    """Local steps descend in x, and ascend in y."""
    z = START
    for _ in range(ROUNDS):
        local = np.tile(z, (N, 1))
        for _ in range(3):
            local = np.array([own - 0.1 * operator(i, own) for i, own in enumerate(local)])
        z = local.mean(axis=0)
    assert_ends_at(z, "fedavg", {"local_steps": 3, "optimiser": {"kind": "sgd", "step": 0.1}}, problem=game())


@pytest.mark.slow
def test_fednest():
    """Both levels have corrected local steps, and three terms of a series stand for the inverse Hessian."""

    def outer(i, x, y):
        return (i + 1) * x @ x / 10 + (y - tensors(i)[1]).square().sum() / 2

    def inner(i, x, y):
        return (1 + i / 5) * y @ y / 2 - y @ tensors(i)[0] @ x

    def local_mean(start, curvatures, direction, step):
        local = np.tile(start, (N, 1))
        for _ in range(2):
            local = local - step * (curvatures[:, None] * (local - start) + direction)
        return local.mean(axis=0)

    of_outer, of_inner, coupling = (NODES + 1) / 5, 1 + NODES / 5, COUPLING.mean(axis=0)
    x, y = START[:2], START[2:]
    for _ in range(ROUNDS):
        for _ in range(2):
            y = local_mean(y, of_inner, of_inner.mean() * y - coupling @ x, 0.2)
        p = sum((1 - of_inner.mean() / 3) ** j for j in range(3)) * (y - SHIFT.mean(axis=0)) / 3
        x = local_mean(x, of_outer, of_outer.mean() * x + coupling.T @ p, 0.4)
    keys = {"alpha": 0.4, "beta": 0.2, "smoothness": 3, "inner_rounds": 2, "local_steps": 2, "terms": 3}
    problem = Formula(outer, N, {"x": 2, "y": 2}, functions={"inner": Formula(inner, N, {"x": 2, "y": 2})})
    assert_ends_at(np.r_[x, y], "fednest", keys, problem=problem)


def test_dual_diffusion():
    """Nodes descend in their private weights, and diffuse the multiplier of five shared records."""
    features, labels = W[:, :5, :2], W[0, :5, 2]
    x, y, psi = np.zeros((N, 2)), np.zeros((N, 5)), np.zeros((N, 5))
    for _ in range(ROUNDS):
        x = np.array([x[i] - 0.3 * (x[i] + features[i].T @ y[i]) for i in range(N)])
        ascended = np.array([y[i] + 0.2 * (features[i] @ x[i] - (i == 0) * (labels + y[i])) for i in range(N)])
        y = (np.eye(N) + MIXING) / 2 @ (y + ascended - psi)
        psi = ascended
    sections = {"problem": vertical(), "start": {"kind": "zeros"}, **ON_A_RING}
    assert_ends_at(np.c_[y, x], "dual_diffusion", {"primal": 0.3, "dual": 0.2}, **sections)
