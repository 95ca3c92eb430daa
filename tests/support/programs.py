"""Small problems with a term for each node, which scenarios can name."""

from dataclasses import dataclass

import cvxpy as cp
import numpy as np
import torch

import fedsim
from fedsim.problems.composite import Term


def dispatch(n):
    """Return generators that together meet the demand."""

    def generator(node, power):
        cost = (1 + node / 3) * power**2 + node % 3 * power
        return cost, [power >= 0.2, power <= 1.4], [cp.Zero(power - (0.7 + node % 2 / 2))]

    return fedsim.Program(generator, n, 1, unique=True)


def links(n):
    """Return rates that share links. Link r serves the nodes r and r + 2, which are no neighbours on a ring."""
    uses = np.eye(n - 2, n) + np.eye(n - 2, n, 2)

    def user(node, rate):
        return (1 + node % 3) * (rate - 2) ** 2, [rate >= 0], [uses[:, node] * rate[0] <= uses[:, node] * 0.8]

    return fedsim.Program(user, n, 1, unique=True)


def polytopes(n):
    """Return a projection onto the intersection of the nodes' polytopes."""
    numbers = np.cos(np.arange(9.0 * n) ** 2).reshape(n, 3, 3)

    def local(node, x):
        return cp.sum_squares(x - 1 - numbers[node, 0]), [numbers[node, 1:] @ x <= 0.2]

    return fedsim.Program(local, n, 3, unique=True)


@dataclass(frozen=True)
class Balls(Term):
    """A ball for each node, all of which contain 0."""

    def value(self, x, nodes):
        return x.new_zeros(len(x))

    def prox(self, v, step, nodes):
        centres = torch.from_numpy(nodes % 3 - 1.0).to(v)[:, None] / 20
        offset = v - centres
        # A point inside stays exactly where it is, so that its violation is 0 on every processor.
        return v - offset * (1 - 0.3 / offset.square().sum(dim=1, keepdim=True).sqrt()).clamp(min=0)
