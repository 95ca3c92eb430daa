"""Small runs of the methods that use the public interface only, with stored values and bytes.

`algorithms/test_public_interface_loops.py` has their reference programs.
All have 6 nodes. Node i has 8 records j with the features `w(i, j, k) = sin((i + 1)(j + 2)(k + 3))`, k < 4.
"""

import os
import sys
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

import fedsim
from fedsim import Formula

_i, _j, _k = np.indices((6, 8, 5))
W = np.sin((_i + 1) * (_j + 2) * (_k + 3))
FEATURES, NUMBERS = W[..., :4].reshape(48, 4), (W[..., 0] - W[..., 1] + W[..., 4]).ravel()
PARTS = np.arange(48).reshape(6, 8).tolist()
SERVER, RING = {"kind": "server", "n": 6}, {"kind": "ring", "n": 6}
SGD = {"kind": "sgd", "step": 0.5}


def on_records(kind, labels, **keys):
    return {"kind": kind, "data": (FEATURES, labels), "partition": PARTS, **keys}


def vertical():
    """Return ridge regression in which every node has two other features of five records, and node 0 the labels."""
    a, b = torch.from_numpy(W[:, :5, :2]), torch.from_numpy(W[0, :5, 2])
    whole = torch.cat(list(a), 1)
    best = torch.linalg.solve(whole.T @ whole + torch.eye(12), whole.T @ b)
    solution = torch.cat([(whole @ best - b).expand(6, -1), best.view(6, 2)], 1)

    def value(i, y, x):
        return x @ x / 2 + y @ a[i] @ x - (i == 0) * (y @ b + y @ y / 2)

    return Formula(value, 6, {"y": 5, "x": 2}, maximised=["y"], private=True, solution=solution)


class Case(NamedTuple):
    """The sections of a run, the bytes of its last round, and the last value of a metric."""

    sections: dict
    size: int
    value: float
    metric: str

    def run(self, folder, **changes):
        """Return the result of the run. Separate starting points need a file."""
        sections = self.sections | changes
        if isinstance(sections["start"].get("value"), np.ndarray):
            # All processes of a job write the file, so each one replaces it as a whole.
            file, part = folder.with_suffix(".npy"), folder.with_suffix(f".{os.getpid()}.npy")
            folder.parent.mkdir(exist_ok=True)
            np.save(part, sections["start"]["value"])
            part.replace(file)
            sections["start"] = {"kind": "given", "value": str(file)}
        return fedsim.run(**sections, folder=folder)


LOGISTIC = on_records("logistic", np.where(NUMBERS > 0, 1, -1), l2=0.01, weights="uniform")


def case(size, value, kind, keys, metric="loss", rounds=10, **sections):
    usual = {"topology": SERVER, "problem": LOGISTIC, "start": {"kind": "zeros"}, "record": {"metrics": [metric]}}
    run = {**usual, "algorithm": {"kind": kind, **keys}, "schedule": {"horizon": rounds}, **sections}
    return Case(run, size, value, metric)


def flipped(strength):
    return {"nodes": [5], "kind": "sign_flip", "strength": strength}


MLP = {"model": "mlp", "hidden": [4], "activation": "tanh", "dtype": "float64", "weights": "uniform"}
GRAPH = {"topology": RING, "mixing": {"kind": "metropolis"}, "metric": "distance"}
PARTICLES = {
    "problem": {"kind": "test_function", "function": "rastrigin", "dim": 3, "shift": 0, "rotate": False},
    "start": {"kind": "given", "value": 0.5 + 0.4 * W[:, :3, 0]},
}
MIXED = {"kind": "nearest_neighbours", "bad": 1, "then": {"kind": "trimmed", "bad": 1}}
CASES = {
    "fednl": case(672, 4.190221478e-01, "fednl", {"rank": 1, "spectral": False}, rounds=3),
    "heterofl": case(
        656,
        9.027185895e-01,
        "heterofl",
        {"eta": 0.2, "rates": [1, 0.5, 0.25, 0.5, 0.25, 0.25], "participants": 3, "local_steps": 2},
        problem=on_records("module", FEATURES[:, :3].argmax(1), **MLP),
        start={"kind": "given", "value": (0.5 * np.sin(1 + np.arange(35) ** 2)).tolist()},
    ),
    "fltrust": case(320, 4.643774394e-01, "fltrust", {"eta": 0.5, "local_steps": 2, "alpha": 1}, adversary=flipped(3)),
    "nearest neighbours": case(
        384,
        5.021619792e-01,
        "fedavg",
        {"local_steps": 1, "optimiser": SGD, "robust": MIXED},
        adversary={"nodes": [5], "kind": "ipm", "strength": 3},
    ),
    "sign_sgd": case(12, 5.059931336e-01, "sign_sgd", {"eta": 0.1}),
    "hierarchical_fedavg": case(
        320,
        4.521500008e-01,
        "hierarchical_fedavg",
        {"eta": 0.5, "group": 3, "local_steps": 2, "every": 2},
        topology={"kind": "complete", "n": 6},
    ),
    "extragradient": case(576, 6.569135253e-01, "extragradient", {"eta": 0.2}, problem={"kind": "game"}, **GRAPH),
    "descent-ascent": case(
        576,
        6.998734444e-01,
        "fedavg",
        {"local_steps": 3, "optimiser": {"kind": "sgd", "step": 0.05}},
        "distance",
        problem={"kind": "game"},
    ),
    "fednest": case(
        2688,
        4.030543778e-01,
        "fednest",
        {"alpha": 1, "beta": 0.2, "smoothness": 3, "inner_rounds": 1, "local_steps": 2, "terms": 3},
        "outer_loss",
        problem=on_records("ridge_tuning", NUMBERS, l2=0.01),
    ),
    "dane": case(768, 4.233986599e-01, "dane", {"mu": 0.1, "eta": 1}, rounds=3),
    "allocation": case(
        192, 4.362933167e-02, "dual_diffusion", {"primal": 0.3, "dual": 0.5}, problem={"kind": "allocation"}, **GRAPH
    ),
    "vertical": case(480, 2.096951832e-02, "dual_diffusion", {"primal": 0.3, "dual": 0.2}, problem=vertical(), **GRAPH),
    "cbo": case(336, 3.580345931e01, "cbo", {"alpha": 0.1, "dt": 0.1, "sigma": 0, "drift": 1}, **PARTICLES),
    "cbo with noise": case(336, 5.825756430e01, "cbo", {"alpha": 0.1, "dt": 0.1, "sigma": 1}, **PARTICLES),
    "cbo on a ring": case(
        384, 3.273664349e01, "cbo", {"alpha": 0.1, "dt": 0.1, "sigma": 0, "graph": True}, topology=RING, **PARTICLES
    ),
    "fednl, spectral": case(672, 4.187031963e-01, "fednl", {"spectral": True}, rounds=3),
    "zo_rank_sgd": case(384, 4.391583484e-01, "zo_rank_sgd", {"eta": 0.2, "mu": 0.01, "m": 5, "k": 3}),
    "median_sgd": case(
        64, 5.274255047e-01, "median_sgd", {"eta": 0.5, "tau": 0.1, "by_coordinate": False}, adversary=flipped(100)
    ),
    "decomfl": case(576, 4.971262788e-01, "decomfl", {"eta": 0.2, "mu": 0.01, "local_steps": 2, "directions": 3}),
}
ON_PROCESSES = CASES | {
    "sampled decomfl": case(0, 0, "decomfl", {"eta": 0.2, "mu": 0.01, "participants": 2}),
    "forged signs": case(0, 0, "sign_sgd", {"eta": 0.1}, adversary={"nodes": [1], "kind": "alie"}),
}

if __name__ == "__main__":
    for name, each in ON_PROCESSES.items():
        cluster = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 1}}
        each.run(Path(sys.argv[1]) / name, cluster=cluster, schedule={"horizon": 4})
