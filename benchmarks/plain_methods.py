"""Plain scripts of the five methods, as a user would write them. They are the baselines of `five_methods.py`.

Each is a generator that yields after every round, with its latest metrics. The data are random, and have the shapes of
the scenario. DADAO's constants and graph are not those of the scenario, because they do not affect the time.
"""

import math
from itertools import count, pairwise

import numpy as np
import torch
from scipy.linalg import cho_factor, cho_solve, lapack, solve_triangular
from torch.nn import functional


def ring(v):
    """Mix the rows of v on a ring."""
    out = v.copy()
    out[1:] += v[:-1]
    out[:-1] += v[1:]
    out[0] += v[-1]
    out[-1] += v[0]
    out *= 1 / 3
    return out


def softmax_slopes(z, labels):
    z -= z.max(-1, keepdims=True)
    p = np.exp(z, out=z)
    p /= p.sum(-1, keepdims=True)
    flat = p.reshape(-1, p.shape[-1])
    flat[np.arange(len(flat)), labels.ravel()] -= 1
    p /= p.shape[-2]
    return p


def log_loss(z, labels):
    z = z - z.max(1, keepdims=True)
    return (np.log(np.exp(z).sum(1)) - z[np.arange(len(z)), labels]).mean()


def epochs(rng, n, each, size):
    """Yield record numbers [n, size], from a new permutation of each node's records in every epoch."""
    order = np.arange(n * each).reshape(n, each)
    while True:
        order = rng.permuted(order, axis=1)
        for begin in range(0, each, size):
            yield order[:, begin : begin + size]


def dadao(n, exchanges, dim=10, records=100):
    """A round is one unit of time: about n gradients and `exchanges` exchanges, each after the nodes' linear flow."""
    rng = np.random.default_rng(0)
    a, b = rng.normal(size=(n, records, dim)), rng.normal(size=(n, records))
    hessians, offsets = 2 / records * a.mT @ a, 2 / records * np.einsum("nrd,nr->nd", a, b)
    nu, root = 0.25, math.sqrt(0.25 / 4)
    eta, alpha, alpha_t, theta = root / 8, root / 4, root / 8, 0.5 / root
    flow = np.array(
        [
            [-eta, eta, 0, 0, 0, 0],
            [eta, -eta, 0, 0, 0, 0],
            [0, 0, -alpha, alpha, 0, 0],
            [0, -theta * nu, -theta, 0, -theta, 0],
            [0, 0, 0, 0, -alpha, alpha],
            [0, 0, 0, 0, alpha_t, -alpha_t],
        ]
    )
    roots, right = np.linalg.eig(flow - 1e-6 * np.diag(np.arange(6)))  # separates the double root
    left = np.linalg.inv(right)
    gradient_steps = np.array([-0.01, -0.01, 0, 0.01, 0, 0])[:, None]  # The constants do not affect the time.
    gossip_steps = np.array([1e-3, 1e-3])[:, None]
    v, last = np.zeros((n, 6, dim)), [0.0] * n

    def moved(i, now):
        v[i] = ((right * np.exp(roots * (now - last[i]))) @ left).real @ v[i]
        last[i] = now
        return v[i]

    for k in count():
        events = rng.poisson(n + exchanges)
        times = np.sort(k + rng.random(events)).tolist()
        is_gradient = (rng.random(events) < n / (n + exchanges)).tolist()
        for now, gradient, i in zip(times, is_gradient, rng.integers(n, size=events).tolist(), strict=True):
            u = moved(i, now)
            if gradient:
                u += gradient_steps * (hessians[i] @ u[0] - offsets[i] - nu * u[0] - u[3])
            else:
                w = moved(i - 1, now)
                message = gossip_steps * (u[2] + u[4] - w[2] - w[4])
                u[4:] -= message
                w[4:] += message
        yield (v[:, 0] ** 2).sum(1).mean()


def dproxsgt(n, records=1797, features=65, classes=10, every=50, batch_size=8):
    """Softmax regression with an l1 term on a ring. With `every=0`, there are no metrics."""
    rng = np.random.default_rng(0)
    each = round(records / n)
    a, b = rng.normal(size=(n * each, features)), rng.integers(classes, size=n * each)
    x = np.zeros((n, features, classes))
    y, old, eta, l1 = x.copy(), x.copy(), 0.1, 1e-3
    metrics = None
    for k, batch in enumerate(epochs(rng, n, each, batch_size)):
        inputs = a[batch]
        g = inputs.mT @ softmax_slopes(inputs @ x, b[batch])
        y = ring(y + g - old)
        old = g
        x = x - eta * y
        x -= np.clip(x, -eta * l1, eta * l1)
        x = ring(x)
        if every and k % every == 0:
            mean = x.mean(0)
            z = a @ mean
            loss = log_loss(z, b) + l1 * np.abs(mean).sum()
            moved = mean - a.T @ softmax_slopes(z, b)
            metrics = (
                loss,
                ((mean - moved + np.clip(moved, -l1, l1)) ** 2).sum(),
                ((x - mean) ** 2).sum(),
                np.count_nonzero(mean),
            )
        yield metrics


def cdproxsgt(n, records=1438, tests=359, every=20):
    """A perceptron on a ring, with the largest 30 % of each tensor in a message."""
    rng = np.random.default_rng(0)
    each = round(records / n)
    a, b = rng.normal(size=(n * each + tests, 64)), rng.integers(10, size=n * each + tests)
    ends = np.cumsum([0, 64 * 32, 32, 32 * 10, 10])
    parts = [slice(*pair) for pair in pairwise(ends)]
    x = np.tile(rng.uniform(-0.1, 0.1, ends[-1]), (n, 1))
    y, old, x_hat, y_hat = (np.zeros_like(x) for _ in range(4))

    def forward(x, inputs):
        w1, b1, w2, b2 = (x[:, part] for part in parts)
        hidden = np.tanh(inputs @ w1.reshape(-1, 64, 32) + b1[:, None])
        w2 = w2.reshape(-1, 32, 10)
        return hidden, w2, hidden @ w2 + b2[:, None]

    def gradient(inputs, labels, hidden, w2, z):
        s2 = softmax_slopes(z, labels)
        s1 = (s2 @ w2.mT) * (1 - hidden * hidden)
        return np.concatenate(
            [(inputs.mT @ s1).reshape(len(z), -1), s1.sum(1), (hidden.mT @ s2).reshape(len(z), -1), s2.sum(1)], 1
        )

    def gossip(v, copy):
        change = v - copy
        sizes = np.abs(change)
        for part in parts:
            k = math.ceil(0.3 * (part.stop - part.start))
            change[:, part] *= sizes[:, part] >= np.partition(sizes[:, part], -k, axis=1)[:, -k, None]
        copy += change
        return v + 0.5 * (ring(copy) - copy)

    for k, batch in enumerate(epochs(rng, n, each, 8)):
        inputs = a[batch]
        g = gradient(inputs, b[batch], *forward(x, inputs))
        g *= np.minimum(1, 10 / np.sqrt(np.einsum("ij,ij->i", g, g)))[:, None]
        y = gossip(y + g - old, y_hat)
        old = g
        x = gossip(x - 0.05 * y, x_hat)
        if k % every == 0:
            mean = x.mean(0, keepdims=True)
            train, test = forward(mean, a[None, :-tests]), forward(mean, a[None, -tests:])[2][0]
            metrics = (
                log_loss(train[2][0], b[:-tests]),
                log_loss(test, b[-tests:]),
                (test.argmax(1) == b[-tests:]).mean(),
            )
            metrics += ((x - mean) ** 2).sum(), (gradient(a[None, :-tests], b[:-tests], *train) ** 2).sum()
        yield metrics


def lenet(n, records, compress):
    """DProxSGT or CDProxSGT with LeNet5 in torch, one node after another."""
    shapes = [(6, 1, 5, 5), (6,), (16, 6, 5, 5), (16,), (120, 256), (120,), (84, 120), (84,), (10, 84), (10,)]
    sizes = [math.prod(shape) for shape in shapes]
    a, b = torch.randn(records, 1, 28, 28), torch.randint(10, (records,))
    x = (0.05 * torch.randn(sum(sizes))).repeat(n, 1)
    y, old, x_hat, y_hat = (torch.zeros_like(x) for _ in range(4))

    def mixed(v):
        return torch.from_numpy(ring(v.numpy()))

    def gossip(v, copy):
        change = (v - copy).numpy()
        for part in np.split(change, np.cumsum(sizes)[:-1], axis=1):
            k, size = math.ceil(0.3 * part.shape[1]), np.abs(part)
            part *= size >= np.partition(size, -k, axis=1)[:, -k, None]
        copy += torch.from_numpy(change)
        return v + 0.5 * (mixed(copy) - copy)

    for batch in epochs(np.random.default_rng(0), n, records // n, 8):
        g = torch.empty_like(x)
        for i in range(n):
            p = [part.view(shape).requires_grad_() for part, shape in zip(x[i].split(sizes), shapes, strict=True)]
            h = functional.max_pool2d(functional.conv2d(a[batch[i]], p[0], p[1]).relu(), 2)
            h = functional.max_pool2d(functional.conv2d(h, p[2], p[3]).relu(), 2).flatten(1)
            z = functional.linear(
                functional.linear(functional.linear(h, p[4], p[5]).relu(), p[6], p[7]).relu(), p[8], p[9]
            )
            torch.cat(
                [one.flatten() for one in torch.autograd.grad(functional.cross_entropy(z, b[batch[i]]), p)], out=g[i]
            )
        g *= (10 / g.norm(dim=1, keepdim=True)).clamp(max=1)
        if compress:
            y = gossip(y + g - old, y_hat)
            x = gossip(x - 0.01 * y, x_hat)
        else:
            y = mixed(y + g - old)
            x = mixed(functional.softshrink(x - 0.01 * y, 1e-6))
        old = g
        yield


def diff2(records=16_512, every=25):
    """The records of all workers are one matrix, so the time does not depend on the number of workers."""
    rng = np.random.default_rng(0)
    a, b = np.c_[rng.normal(size=(records, 8)), np.ones(records)], rng.random(records)
    squares, x = (a * a).sum(1), rng.uniform(-1, 1, 101) / 3
    v = old = None

    def clipped_mean(first, second, radius):
        norms = np.sqrt(np.einsum("ij,ij->i", first, first) * squares + np.einsum("ij,ij->i", second, second))
        w = np.minimum(1, radius / np.maximum(norms, 1e-300)) / records
        return np.r_[(a.T @ (first * w[:, None])).ravel(), w @ second]

    for k in count():
        e = np.exp(np.minimum(a @ x[:90].reshape(9, 10), 700))
        h = np.c_[np.log1p(e), np.ones(records)]
        r = h @ x[90:] - b
        first, second = 2 * r[:, None] * x[90:100] * (e / (1 + e)), 2 * r[:, None] * h
        if k % every == 0:
            test = np.log1p(np.exp(a[: records // 4] @ x[:90].reshape(9, 10))) @ x[90:100] + x[100] - b[: records // 4]
            metrics = (r * r).mean(), (test * test).mean(), (clipped_mean(first, second, np.inf) ** 2).sum()
        if k % 20 == 0:
            v = clipped_mean(first, second, 3) + rng.normal(size=101) * 15.547 * 6 / records
        else:
            radius = 10 * np.linalg.norm(v) / 16
            v = (
                v
                + clipped_mean(first - old[0], second - old[1], radius)
                + rng.normal(size=101) * 271 * radius / records
            )
        old = first, second
        x = x - v / 16
        yield metrics


def balancing(steps=5, layers=3, tokens=1024, experts=32, top_k=8):
    """Recorded logits, sign steps on the summed loads, and three metrics in every round. The optimum is left out."""
    rng = np.random.default_rng(0)
    logits = rng.normal(size=(steps, layers, tokens, experts)).astype(np.float32)
    all_scores = np.exp(logits) / np.exp(logits).sum(-1, keepdims=True)
    bias, offsets = np.zeros((layers, experts)), experts * np.arange(layers)[:, None, None]
    for k in count():
        scores = all_scores[k % steps]
        chosen = np.argpartition(scores + bias[:, None], -top_k, axis=2)[..., -top_k:]
        loads = np.bincount((chosen + offsets).ravel(), minlength=layers * experts).reshape(layers, experts)
        target = tokens * top_k / experts
        metrics = (loads.max(1) / target - 1).mean(), np.take_along_axis(scores, chosen, 2).sum(), np.ptp(bias)
        step = 1e-3 * np.sign(target - loads)
        bias += step - step.mean(1, keepdims=True)
        yield metrics


def fzoos(n, dim=300, features=10_000, steps=10):
    """With fedsim's defaults: windows of 150 and 500 queries, selection by the trace, and 16 length scales."""
    rng = np.random.default_rng(0)
    square, linear = (1 + 5 * (rng.dirichlet(np.full(n, 1 / n), dim).T - 1 / n) for _ in range(2))
    directions, phases = rng.normal(size=(features, dim)), rng.uniform(0, 2 * np.pi, features)
    amplitude, grid = math.sqrt(2 / features), math.sqrt(dim) * np.logspace(-1.5, 1, 16)
    points, values = [np.empty((0, dim))] * n, [np.empty(0)] * n

    def query(i, new):
        u = 20 * new - 10
        points[i] = np.r_[points[i], new]
        values[i] = np.r_[values[i], (((square[i] * u + linear[i]) * u).sum(1) + 1) / (10 * dim)]

    def around(x, radius, number):
        return np.clip(x + rng.uniform(-radius, radius, (number, dim)), 0, 1)

    def nearest(i, x, number):
        z = points[i] - x
        norms = np.einsum("ij,ij->i", z, z)
        near = np.argsort(norms)[:number]
        v = values[i][near]
        return z[near], norms[near], (v - v.min()) / np.ptp(v), np.ptp(v)

    def factor(distances, scale):
        kernel = np.exp(distances * (-0.5 / scale**2))
        np.fill_diagonal(kernel, 1 + 1e-6)
        return cho_factor(kernel, lower=True, overwrite_a=True, check_finite=False)

    def gradient(i, x):
        z, norms, v, spread = nearest(i, x, 150)
        alpha = cho_solve(factor(norms + norms[:, None] - 2 * (z @ z.T), scale), v, check_finite=False)
        return spread / scale**2 * (np.exp(norms * (-0.5 / scale**2)) * alpha) @ z

    def uncertain(i, x, candidates, keep):
        z, norms, _, _ = nearest(i, x, 150)
        gram, o = z @ z.T, candidates - x
        inverse = np.tril(lapack.dpotri(factor(norms + norms[:, None] - 2 * gram, scale)[0], lower=True)[0])
        inverse += np.tril(inverse, -1).T
        oz, oo = o @ z.T, np.einsum("ij,ij->i", o, o)
        w = np.exp((oo[:, None] - 2 * oz + norms) * (-0.5 / scale**2))
        explained = ((w @ inverse) * (oo[:, None] - 2 * oz) * w + (w @ (inverse * gram)) * w).sum(1)
        return candidates[np.argsort(explained)[:keep]]

    def likelihoods(i, x):
        z, norms, v, _ = nearest(i, x, 150)
        distances = norms + norms[:, None] - 2 * (z @ z.T)
        factors = [factor(distances, s)[0] for s in grid]
        return np.array(
            [
                -0.5 * (solve_triangular(f, v, lower=True, check_finite=False) ** 2).sum() - np.log(f.diagonal()).sum()
                for f in factors
            ]
        )

    def weights(i, x):
        z, _, v, spread = nearest(i, x, 500)
        phi = ((z + x) / scale) @ directions.T
        phi += phases
        phi = fast_cos(phi)
        gram = amplitude**2 * (phi @ phi.T) + 1e-6 * np.eye(len(z))
        return spread * amplitude * cho_solve(cho_factor(gram, check_finite=False), v, check_finite=False) @ phi

    def fast_cos(angles):  # NumPy's cosine in double precision is not vectorised.
        return torch.from_numpy(angles).cos_().numpy()

    x = rng.random(dim)
    for i in range(n):
        query(i, np.r_[x[None], around(x, 0.01, 10)])
    scale, delta = grid[sum(likelihoods(i, x) for i in range(n)).argmax()], None
    while True:
        local, first, second = np.tile(x, (n, 1)), 0, 0
        for t in range(steps):
            g = np.array([gradient(i, local[i]) for i in range(n)])
            if delta is not None:
                g += (
                    amplitude
                    / scale
                    / (t + 1)
                    * (fast_cos(local / scale @ directions.T + phases + np.pi / 2) * delta)
                    @ directions
                )
            first, second = 0.9 * first + 0.1 * g, 0.999 * second + 0.001 * g * g
            local = np.clip(
                local - 0.01 * first / (1 - 0.9 ** (t + 1)) / (np.sqrt(second / (1 - 0.999 ** (t + 1))) + 1e-8), 0, 1
            )
            for i in range(n):
                query(i, local[i][None])
                if t + 1 < steps:
                    query(i, uncertain(i, local[i], around(local[i], 0.01, 100), 5))
        x = local.mean(0)
        joint = sum(likelihoods(i, local[i]) for i in range(n))
        for i in range(n):
            query(i, np.r_[x[None], uncertain(i, x, around(x, 0.5 * np.abs(x - local[i]).mean(), 200), 50)])
        scale = grid[joint.argmax()]
        own = np.array([weights(i, x) for i in range(n)])
        delta = own.mean(0) - own
        yield ((x - 0.475) ** 2).sum()
