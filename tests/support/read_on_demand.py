"""Datasets that are read on demand. As a program, it runs protecting jobs on them, in the folder that it gets."""

import os
import sys

import numpy as np
import torch
from torch.utils.data import Dataset

import fedsim

X, Y = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32), np.arange(40) % 2
PROTECTED = {
    "topology": {"kind": "server", "n": 4},
    "algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1},
    "privacy": {"epsilon": 1, "delta": 1e-6},
    "schedule": {"horizon": 4},
    "record": {"metrics": []},
}


class OnDemand(Dataset):
    """Its records have the given order. A generator flips the sign of every second input."""

    def __init__(self, order, rng=None, labels=Y, folder="/data"):
        self.order, self.rng, self.labels, self.folder = order, rng, labels, folder

    def __len__(self):
        return len(self.order)

    def __getitem__(self, position):
        if self.folder is None:
            raise FileNotFoundError(position)
        record = self.order[position]
        sign = 1 if self.rng is None else self.rng.choice([-1, 1]).item()
        return {"x": sign * X[record], "y": self.labels[record], "file": f"{self.folder}/{position}.png"}


def with_step(train=None, **options):
    def step(model, batch):
        return torch.nn.functional.cross_entropy(model(batch["x"]), batch["y"])

    return fedsim.Network(torch.nn.Linear(3, 2), train, step=step, **options)


def of_node(node):
    return OnDemand(range(node, 40, 4))


CORRECT = {
    "other folders": lambda rank: with_step(OnDemand(range(40), folder=f"/host{rank}")),
    "own generator": lambda rank: with_step(OnDemand(range(40), np.random.default_rng(rank))),
    "function": lambda rank: with_step(clients=of_node),
}


def main(folder):
    os.chdir(folder)
    rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
    for name, problem_of in CORRECT.items():
        torch.manual_seed(0)
        fedsim.run(PROTECTED, problem=problem_of(rank), folder=name)
    fedsim.run(PROTECTED, problem=CORRECT["function"](rank), seeds=2, folder="study")


if __name__ == "__main__":
    main(sys.argv[1])
