"""CPU time of custom problems and of gradient noise, as ratios to the built-in logistic regression.

    python -m benchmarks.losses

Each node has 50 records with 20 features. A time starts at the first observation of a run, so it leaves out the
compilation. The rivals take turns, and the fastest of their repetitions counts.
"""

import math
import tempfile
import time
import warnings

import fedsim

PRIVACY = {"epsilon": 3, "delta": 1e-5, "trust": "local"}
DIFF2 = {"kind": "diff2_gossip", "eta": 0.1, "restart_period": 7, "clip_grad": 1, "clip_diff": 1}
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


if __name__ == "__main__":
    main()
