"""CPU time of custom problems and of gradient noise, as ratios to the built-in logistic regression.

    python -m benchmarks.losses

Each node has 50 records with 20 features. A time starts at the first observation of a run, so it leaves out the
compilation. The rivals take turns, and the fastest of their repetitions counts.
"""

import math
import tempfile
import time
import warnings

import numpy as np
import torch

import fedsim

PRIVACY = {"epsilon": 3, "delta": 1e-5, "trust": "local"}
DIFF2 = {"kind": "diff2_gossip", "eta": 0.01, "restart_period": 7, "clip_grad": 1, "clip_diff": 0.1}
# The sections of each method, and its horizon times the number of nodes.
METHODS = {
    "DProxSGT": ({"algorithm": {"kind": "dproxsgt", "eta": 0.1}}, 100_000),
    "DADAO": ({"algorithm": {"kind": "dadao"}}, 200_000),
    "DIFF2": ({"algorithm": DIFF2, "privacy": PRIVACY}, 30_000),
}


@fedsim.linear_loss(curvature=(0, 0.25), labels="signs")
def logistic(z, y):
    q = 1 / (1 + math.exp(y * z))
    return max(-y * z, 0) + math.log1p(math.exp(-abs(z))), -y * q, q * (1 - q)


def formula(data, parts, vectorised):
    a, y = (torch.from_numpy(array[np.array(parts)]) for array in (data.features, data.signs))

    def losses(node, x):
        return torch.nn.functional.softplus(-y[node] * (a[node] @ x)) + 0.005 * x @ x

    return fedsim.Formula(losses, len(a), {"x": a.shape[2]}, records=a.shape[1], vectorised=vectorised)


def layer(features, outputs):
    return torch.nn.Linear(features, outputs, bias=False, dtype=torch.float64)


def cross_entropy(outputs, labels):
    return -outputs.log_softmax(dim=1).gather(1, labels[:, None])[:, 0]


class Subclass(fedsim.Problem):
    def __init__(self, a, y):
        self.a, self.y = a, y
        self.n, self.dim, self.records = len(a), a.shape[2], np.zeros(len(a), np.int64)

    def gradient(self, x, nodes, batch=None):
        a, y, x = self.a[nodes], self.y[nodes], x.numpy()
        slopes = -y / (1 + np.exp(y * (a @ x[:, :, None])[:, :, 0]))
        return torch.from_numpy((slopes[:, None] @ a)[:, 0] / a.shape[1] + 0.01 * x)

    def loss(self, x, nodes):
        x = x.numpy()
        margins = self.y[nodes] * (self.a[nodes] @ x[:, :, None])[:, :, 0]
        return torch.from_numpy(np.logaddexp(0, -margins).mean(axis=1) + 0.005 * (x * x).sum(axis=1))


def subclass(data, parts):
    return Subclass(*(array[np.array(parts)] for array in (data.features, data.signs)))


def stream(n, vectorised):
    def value(node, x, rng):
        return (torch.as_tensor(rng.normal(size=20)) @ x - 1) ** 2 / 200

    return fedsim.Formula(value, n, {"x": 20}, vectorised=vectorised)


def gain_of_vectorising(n):
    """Print the time of all nodes' gradients row by row, divided by that in tiles, for a robust regression game."""
    rng = np.random.default_rng(0)
    a, b, points = (torch.from_numpy(rng.normal(size=shape)) for shape in ((n, 50, 20), (n, 50), (n, 40)))

    def value(node, x, y):
        return torch.log1p(((a[node] + y) @ x - b[node]) ** 2 / 2).mean() - 0.05 * y @ y

    games = [fedsim.Formula(value, n, {"x": 20, "y": 20}, vectorised=choice) for choice in (False, True)]
    times = np.empty((30, 2))
    for repetition, k in np.ndindex(times.shape):
        begun = time.process_time()
        games[k].gradient(points, np.arange(n))
        times[repetition, k] = time.process_time() - begun
    print(f"gradients of {n} nodes: vectorised=True is {np.divide(*times.min(axis=0)):.1f} times as fast")


def seconds(problem, method, n, horizon):
    """Return the CPU time from the first observation of a run to its last one."""
    clock = []
    with tempfile.TemporaryDirectory() as folder:
        fedsim.run(
            topology={"kind": "complete" if method == "DADAO" else "ring", "n": n},
            problem=problem,
            schedule={"horizon": horizon},
            record={"every": horizon, "metrics": ["consensus"]},
            folder=folder,
            progress=lambda *_: clock.append(time.process_time()),
            **METHODS[method][0],
        )
    return (clock[-1] - clock[0]) / horizon


def compare(problems, method, n, repetitions=5):
    """Print the time of the first problem, and the ratios of the others. Each has a divisor of its horizon."""
    times = {name: [] for name in problems}
    for _ in range(repetitions):
        for name, (problem, divisor) in problems.items():
            times[name].append(seconds(problem, method, n, METHODS[method][1] // n // divisor))
    (first, baseline), *others = ((name, min(values)) for name, values in times.items())
    ratios = ", ".join(f"{name} {value / baseline:.2f}" for name, value in others)
    print(f"{method}, {n} nodes: {first} {1e6 * baseline:.0f} us, {ratios}", flush=True)


def main():
    warnings.simplefilter("ignore")
    for n in 20, 200:
        data = {"kind": "synthetic_classification", "samples": 50, "dim": 20}
        built_in = {"kind": "logistic", "l2": 0.01, "data": data}
        problems = {"logistic": (built_in, 1), "custom loss": (built_in | {"kind": "linear", "loss": logistic}, 1)}
        for method in METHODS:
            compare(problems, method, n)
        student = {"kind": "student", "scale": 0.5, "tail": 3}
        network = built_in | {"kind": "module", "model": layer}
        others = {
            "logistic": (built_in, 1),
            "normal noise": (built_in | {"gradient_noise": 0.5}, 1),
            "Student's noise": (built_in | {"gradient_noise": student}, 1),
            "module": (network, 10),
            "module with a custom loss": (network | {"loss": cross_entropy}, 100),
            "Formula": ({"kind": formula, "data": data, "vectorised": False}, 100),
            "vectorised": ({"kind": formula, "data": data, "vectorised": True}, 10),
            "subclass": ({"kind": subclass, "data": data}, 4),
        }
        compare(others, "DProxSGT", n)
        gain_of_vectorising(n)
        in_tiles, in_rows = ({"kind": stream, "vectorised": choice} for choice in (True, False))
        compare({"rng in tiles": (in_tiles, 20), "row by row": (in_rows, 100)}, "DProxSGT", n)


if __name__ == "__main__":
    main()
