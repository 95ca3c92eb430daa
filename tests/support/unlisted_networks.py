"""Networks whose outputs depend on values that their `state_dict` does not list."""

import numpy as np
import torch
from torch import nn


class Projected(nn.Module):
    """A linear layer on random features, which are an attribute, an array, or a buffer that is not persistent."""

    def __init__(self, features=3, outputs=2, form="buffer"):
        super().__init__()
        waves = torch.randn(features, 8)
        if form == "buffer":
            self.register_buffer("waves", waves, persistent=False)
        else:
            self.waves = waves if form == "attribute" else np.random.normal(size=(features, 8))  # noqa: NPY002
        self.head = nn.Linear(8, outputs)

    def forward(self, x):
        return self.head(torch.cos(x @ torch.as_tensor(self.waves).to(x)))


class Annealed(nn.Linear):
    """A layer whose outputs grow with every step, by a number that is an attribute or a buffer."""

    def __init__(self, features=3, outputs=2, form="attribute"):
        super().__init__(features, outputs)
        if form == "buffer":
            self.register_buffer("scale", torch.ones(()), persistent=False)
        else:
            self.scale = 1.0

    def forward(self, x):
        if self.training:
            self.scale = self.scale + 0.25
        return self.scale * super().forward(x)


def seeded_network():
    torch.manual_seed(4)
    return Projected()
