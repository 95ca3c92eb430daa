"""A user's own client, for the case that plays one."""


def client(x, data, rng):
    """Return a shorter model with some noise, and its weight."""
    return 0.5 * x + 0.1 * rng.random(), 1


def normed(features, outputs):
    """Return a network with batch norm."""
    from torch import nn

    return nn.Sequential(nn.Linear(features, 4, bias=False), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, outputs))


def rule(error, memory, decay):
    """Return the direction and the next memory of a balancing rule."""
    return error + memory, decay * (memory + error)
