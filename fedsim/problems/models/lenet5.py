"""LeNet5 for grey or coloured images."""

from __future__ import annotations

import torch
from torch import nn

from fedsim.problems.models.images import shape


class LeNet5(nn.Module):
    """LeNet-5: two convolutions with 6 and 16 channels, and three linear layers of 120, 84 and `outputs` units.

    The convolutions are 5 x 5. Each one is followed by relu and max-pooling of 2 x 2. There is a relu between the
    linear layers. For grey images of 28 x 28 pixels and ten classes, the model has 44,426 parameters, as in the
    experiments of DProxSGT (arXiv 2302.14252). The initial weights are torch's default.

    Args:
        features: number of pixels of an image, times the number of colours.
        outputs: number of classes.

    Raises:
        InputError: the records are not square images of at least 16 x 16 pixels.
    """

    def __init__(self, features: int, outputs: int) -> None:
        super().__init__()
        self._colours, self._side = shape(features, "lenet5", least=16)
        # Each 5 x 5 convolution takes 4 pixels from the side, and each pooling halves it.
        final_side = ((self._side - 4) // 2 - 4) // 2
        self.conv1 = nn.Conv2d(self._colours, 6, 5)
        self.conv2 = nn.Conv2d(6, 16, 5)
        self.linear1 = nn.Linear(16 * final_side * final_side, 120)
        self.linear2 = nn.Linear(120, 84)
        self.linear3 = nn.Linear(84, outputs)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the scores `[m, outputs]` of images `[m, pixels]`."""
        x = x.reshape(len(x), self._colours, self._side, self._side)
        x = nn.functional.max_pool2d(torch.relu(self.conv1(x)), 2)
        x = nn.functional.max_pool2d(torch.relu(self.conv2(x)), 2)
        x = torch.relu(self.linear1(x.flatten(1)))
        return self.linear3(torch.relu(self.linear2(x)))
