"""The custom code that scenarios of the search name: a network, and a function for each key that takes one."""

import math

import numpy as np
import torch
from torch import nn

import fedsim


class Layers(nn.Module):
    """A small network whose batch norm, dropout, frozen layer and counter of steps are optional."""

    def __init__(self, features, outputs, norm=False, dropout=0.0, frozen=False, counts=False):
        super().__init__()
        self.steps = 0 if counts else None
        self.first = nn.Linear(features, 2).requires_grad_(not frozen)
        self.norm = nn.BatchNorm1d(2) if norm else nn.Identity()
        self.drop = nn.Dropout(dropout) if dropout else nn.Identity()
        self.middle, self.head = nn.Linear(2, 2), nn.Linear(2, outputs)

    def forward(self, x):
        if self.steps is not None:
            x = counted(self, x)
        return self.head(torch.tanh(self.middle(self.drop(torch.tanh(self.norm(self.first(x)))))))


def counted(model, x):
    """Scale the inputs by a Python attribute, which every training step changes."""
    model.steps += model.training
    return x * (1 + 1 / (1 + model.steps))


def step(model, batch):
    """Return a loss that is no mean over records, with outputs and labels."""
    outputs = model(batch[0])
    return {"loss": loss_of_batch(outputs, batch[1]), "outputs": outputs, "labels": batch[1]}


def collate(records):
    """Return the records of a batch in the reverse order."""
    return torch.utils.data.default_collate(records[::-1])


def train(model, data, rng):
    """Take one step on six records."""
    chosen = rng.permutation(len(data.labels))[:6]
    inputs = torch.as_tensor(data.features[chosen]).to(next(model.parameters()))
    loss = nn.functional.cross_entropy(model(inputs), torch.as_tensor(data.labels[chosen]))
    loss.backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    return model, len(chosen), {"train_loss": loss.item()}


def choose(k, n, rng):
    """Return three clients that change with the round."""
    return [k % n, (k + 1) % n, (k + 3) % n]


def jitter(inputs):
    """Add noise to the inputs."""
    return inputs + 0.1 * torch.randn_like(inputs)


def loss_of_records(outputs, labels):
    """Return a loss for each record, for classes and for numbers."""
    return (outputs.flatten(1)[:, 0] - labels.flatten()) ** 2 + 0.1 * outputs.flatten(1).square().sum(1)


def loss_of_batch(outputs, labels):
    """Return a loss that is no mean over records."""
    return (1 + loss_of_records(outputs, labels).mean()).log()


def largest(outputs):
    """Predict the class with the largest output."""
    return outputs.argmax(-1)


def cost(outputs, labels):
    """Return a score that depends on all outputs and labels."""
    return abs(outputs).mean() + labels.max()


def bowl(x, node):
    """Return a value with noise from NumPy's global generator."""
    return ((x - 0.1 * node) ** 2).sum() + 0.01 * np.random.standard_normal()  # noqa: NPY002


def rank(points, node):
    """Return the numbers of the points, starting with the best one."""
    return np.argsort([bowl(x, node) for x in points])


def capped(x):
    """Limit the coordinates to 0.6. Whole numbers stay whole, as `problem.integer` requires."""
    return np.minimum(x, np.where(x == np.round(x), 0.0, 0.6))


@fedsim.linear_loss(curvature=(-0.125, 1))
def cauchy(z, y, c=1.0):
    u = ((z - y) / c) ** 2
    return c * c / 2 * math.log1p(u), (z - y) / (1 + u), (1 - u) / (1 + u) ** 2
