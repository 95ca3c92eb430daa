"""Raw tables of patients at several sites, and short runs on them in the current folder."""

import numpy as np
import pandas as pd

import fedsim


def patients(size=120, seed=0):
    """Return a table with unscaled inputs, and with a label for each task: `cost`, `ill` and `grade`."""
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"height": rng.normal(1.7, 0.1, size).round(3), "sex": rng.choice(["F", "M"], size)})
    table["age"] = rng.integers(20, 81, size)
    table["ward"] = rng.choice(["west", "east", "old"], size, p=[0.5, 0.3, 0.2])
    risk = 12 * (table.height - 1.7) + (table.age - 50) / 20 + (table.ward == "old") + rng.normal(0, 0.7, size)
    table["cost"] = (9000 + 1500 * risk).round(1)
    table["ill"] = np.where(risk > 0, "yes", "no")
    table["grade"] = np.select([risk < -0.7, risk < 0.8], [-1, 3], 10)
    return table


def save(tables, name="site{}.csv"):
    for node, table in enumerate(tables):
        table.to_csv(name.format(node), index=False)


def scenario(kind="logistic", /, n=4, problem=(), **data):
    label = data.get("label", {"logistic": "ill", "multinomial": "grade"}.get(kind, "cost"))
    source = {"kind": "csv", "file": "site{node}.csv", "label": label, "normalise": "columns", "bias": True}
    source["drop"] = sorted({"cost", "ill", "grade"} - {label})
    return {
        "topology": {"kind": "ring", "n": n},
        "problem": {"kind": kind, "l2": 0.05, "data": source | data, **dict(problem)},
        "algorithm": {"kind": "allreduce_sgd", "eta": 0.2},
        "schedule": {"horizon": 4},
    }


def trained(*arguments, horizon=4, folder=None, **keys):
    sections = {"schedule": {"horizon": horizon}, "record": {"every": horizon}}
    return fedsim.run(scenario(*arguments, **keys) | sections, folder=folder)


PRIVATE = {
    "topology": {"kind": "server", "n": 4},
    "algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1},
    "privacy": {"epsilon": 2, "delta": 1e-5, "secure_noise": False},
}
RANGES = {"height": [1.5, 1.9], "age": [10, 100], "sex": ["M", "F"], "ward": ["west", "old", "east"]}
