"""Compares generated custom methods with a plain loop: `python -m search.methods --count 500`, with tests on the path.

Each number stands for a method with ordinary traits that begin in random rounds, and for its run. The loop shares no
code with fedsim. It takes only the initial model and the random numbers from the run, and the latter must all differ.
"""

import argparse
import os
import random
import sys
import tempfile
import traceback
from pathlib import Path

import numpy as np
import torch
from search import examples, generated

import fedsim

FILE = Path(__file__).with_name("generated.py")
N = 5
RECORDS = 4  # of each node
FEATURES = 2
HEAD = 3 * 2 + 2  # parameters of the last layer
TRAITS = ("type", "restart", "state in place", "view in place", "draws", "parts", "collect", "serve")
ON_GRAPHS = ("gather", "answer in place")


def drawn(number, folder):
    """Return the scenario of a number, and its records."""
    rng = random.Random(number)
    horizon = rng.randint(6, 14)
    is_sampled = rng.random() < 0.35
    names = rng.sample(TRAITS if is_sampled else TRAITS + ON_GRAPHS, rng.randint(2, 6))
    traits = {name: [rng.randrange(horizon - 1), rng.randint(1, 3)] for name in names}
    numbers = np.random.default_rng(number)
    inputs = numbers.standard_normal((N * RECORDS, FEATURES))
    labels = np.arange(N * RECORDS) % 2
    if rng.random() < 0.5:
        # Only such problems would let the cells of a sweep share their rounds.
        problem = {"kind": "quadratic", "centres": inputs[:N].tolist()}
    else:
        np.savez(folder / "records.npz", X=inputs, y=labels)
        problem = {"kind": "module", "model": f"{FILE}:network", "dtype": rng.choice(["float32", "float64"])}
        problem |= {"data": {"kind": "npz", "file": str(folder / "records.npz")}, "partition": {"kind": "round_robin"}}
        problem |= {"local": ["2"]} if not is_sampled and rng.random() < 0.6 else {}
    kind = f"{FILE}:{'Sampled' if is_sampled else 'OnGraph'}"
    scenario = {
        "seed": number,
        "topology": {"kind": "server" if is_sampled else "ring", "n": N},
        "problem": problem,
        "algorithm": {"kind": kind, "eta": 0.1, "decay": rng.choice([None, 0.5]), "traits": traits},
        "schedule": {"horizon": horizon},
        "record": {"metrics": ["loss", "consensus"]},
        "engine": {"block": rng.choice(["auto", "auto", 1, 2])},
    }
    if rng.random() < 0.3:
        # The last round exceeds this budget, and is undone.
        scenario["stop"] = {"gradients": (3 if is_sampled else N) * horizon - 1}
    return scenario, inputs, labels


def plain_gradient(x, node, problem, inputs, labels):
    if problem["kind"] == "quadratic":
        return x - inputs[node]
    w = torch.tensor(x, requires_grad=True)
    first, bias, last, last_bias = w.split([3 * FEATURES, 3, 6, 2])
    hidden = torch.tanh(torch.tensor(inputs[node::N]) @ first.view(3, FEATURES).T + bias)
    loss = torch.nn.functional.cross_entropy(hidden @ last.view(2, 3).T + last_bias, torch.tensor(labels[node::N]))
    return torch.autograd.grad(loss, w)[0].numpy()


def plain_loop(scenario, inputs, labels, start, noises):
    """Return the models of all nodes after each round. `noises` has the random numbers of each round."""
    method = scenario["algorithm"]
    problem = scenario["problem"]
    is_sampled = scenario["topology"]["kind"] == "server"
    models = start.copy()
    momenta = np.zeros_like(models)
    history = []

    def sent(common, own):
        result = np.broadcast_to(common, own.shape).copy()
        if "local" in problem:
            result[:, -HEAD:] = own[:, -HEAD:]
        return result

    for k, all_noise in enumerate(noises):
        active = {name for name, (first, period) in method["traits"].items() if k in range(first, k + 1, period)}
        nodes = sorted({k % N, (k + 1) % N, (k + 3) % N}) if is_sampled else list(range(N))
        eta = method["eta"] * (method["decay"] if "type" in active and method["decay"] else 1)
        kept = 0 if "restart" in active else 0.5 if "state in place" in active else 0.7
        m = kept * momenta[nodes] + [plain_gradient(models[i], i, problem, inputs, labels) for i in nodes]
        noise = all_noise[nodes]
        x = models[nodes] - eta * m + 0.01 * (noise[:, 0] - noise[:, 1])
        if is_sampled:
            x = (x + x.mean(axis=0)) / 2
        else:
            x = sent((np.roll(x, 1, 0) + x + np.roll(x, -1, 0)) / 3, x)
        if "answer in place" in active and "gather" not in active:
            x = 0.95 * x
        if "view in place" in active:
            x[:, :-1] *= 1 - method["eta"]
        if "parts" in active:
            x = (x + sent(x.mean(axis=0), x)) / 2
            m = sent(m.mean(axis=0), m) / (1 + np.mean(nodes))
        if "collect" in active:
            x = 0.75 * x + 0.25 * sent(x.max(axis=0), x)
        if "serve" in active:
            x = x + (sent(np.roll(x, 1, 0), x) - x) / len(nodes)
        models[nodes] = x + 0.01 * noise[:, 2]
        momenta[nodes] = m
        history.append(models.copy())
    return history


def compare(number, in_worker=False):
    """Assert that the method of a number equals the plain loop step by step, in `run`, and in a sweep.

    A worker process takes seconds to start. Without `in_worker`, the method is an object, so that none is used.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        scenario, inputs, labels = drawn(number, folder)
        steps = list(fedsim.steps(scenario))
        states = {step.round: step.state for step in steps}
        assert max(states) == scenario["schedule"]["horizon"] - ("stop" in scenario)
        dtype = getattr(torch, scenario["problem"].get("dtype", "float64"))
        assert {field.dtype for state in states.values() for field in vars(state).values()} == {dtype}
        start, *models = (state.x.double().numpy() for state in states.values())
        noises = [state.noise.double().numpy() for state in states.values()][1:]
        expected = plain_loop(scenario, inputs, labels, start, noises)
        np.testing.assert_allclose(models, expected, rtol=0, atol=1e-12 if dtype is torch.float64 else 2e-5)
        if "draws" in scenario["algorithm"]["traits"]:
            first_draws = noises[scenario["algorithm"]["traits"]["draws"][0]].reshape(3 * N, -1)
            rows = first_draws[first_draws.any(axis=1)]
            assert len(np.unique(rows, axis=0)) == len(rows) >= 9, "random numbers repeat"
        alone = fedsim.run({**scenario, "engine": {"block": "auto"}}, folder=folder / "alone")
        for column in ("loss", "consensus", "bytes", "gradients"):
            assert alone.metrics[column].tolist() == [step.metrics[column] for step in steps], column
        if not in_worker:
            keys = dict(scenario["algorithm"])
            scenario["algorithm"] = vars(generated)[keys.pop("kind").rpartition(":")[2]](**keys)
        cells = fedsim.sweep(scenario, sweep={"algorithm.eta": [0.07, 0.1]}, folder=folder / "sweep").cells
        assert cells[1].digest == alone.digest != cells[0].digest
        assert cells[1].metrics["loss"].tolist() == alone.metrics["loss"].tolist()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=random.randrange(10**9), help="default: a new one")
    parser.add_argument("--count", type=int, default=500)
    options = parser.parse_args()
    # A single worker gets all cells of a sweep.
    os.environ["FEDSIM_CORES"] = "1"
    faults = 0
    for number in range(options.first, options.first + options.count):
        try:
            compare(number, in_worker=number % 20 == 0)
        except Exception as error:
            faults += 1
            print(f"FAULT in method {number}:", *traceback.format_exception(error, limit=-3), sep="\n", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        for place, scenario in enumerate(examples.scenarios(Path(folder))):
            examples.compare(scenario, options.first + place, Path(folder))
    print(f"{options.count} methods from {options.first} on and all examples were compared, with {faults} faults.")
    return bool(faults)


if __name__ == "__main__":
    sys.exit(main())
