"""The custom code that scenarios of the search name: a network, a client, a choice of clients and an augmentation."""

import torch
from torch import nn


class Layers(nn.Module):
    """A small network whose batch norm, dropout and frozen layer are optional."""

    def __init__(self, features, outputs, norm=False, dropout=0.0, frozen=False):
        super().__init__()
        self.first = nn.Linear(features, 4).requires_grad_(not frozen)
        self.norm = nn.BatchNorm1d(4) if norm else nn.Identity()
        self.drop = nn.Dropout(dropout) if dropout else nn.Identity()
        self.middle, self.head = nn.Linear(4, 4), nn.Linear(4, outputs)

    def forward(self, x):
        return self.head(torch.tanh(self.middle(self.drop(torch.tanh(self.norm(self.first(x)))))))


def train(model, data, rng):
    """Take one step on six records."""
    chosen = rng.permutation(len(data.labels))[:6]
    inputs = torch.as_tensor(data.features[chosen]).to(next(model.parameters()))
    nn.functional.cross_entropy(model(inputs), torch.as_tensor(data.labels[chosen])).backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    return model, len(chosen)


def choose(k, n, rng):
    """Return three clients that change with the round."""
    return [k % n, (k + 1) % n, (k + 3) % n]


def jitter(inputs):
    """Add noise to the inputs."""
    return inputs + 0.1 * torch.randn_like(inputs)
