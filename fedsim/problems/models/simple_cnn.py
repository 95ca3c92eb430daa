"""The convolutional network with dropout of pfl-research's CIFAR-10 benchmark."""

from __future__ import annotations

import torch
from torch import nn

from fedsim.problems.models.images import shape


class SimpleCNN(nn.Module):
    """Two convolutions and two linear layers with dropout, as in pfl-research's CIFAR-10 benchmark.

    The layers are: convolution with 32 channels (3 x 3), relu, convolution with 64 channels (3 x 3), relu, max-pooling
    (2 x 2), dropout 1/4, 128 linear units, relu, dropout 1/2, and a linear layer for the classes. This is the
    `simple_cnn` of pfl-research (Granqvist et al., NeurIPS 2024, arXiv 2404.06430), with 1,626,442 parameters for
    CIFAR-10. Initial weights are uniform, with the variance of Glorot & Bengio. Initial biases are torch's default.

    Args:
        features: number of pixels of an image, times the number of colours.
        outputs: number of classes.

    Raises:
        InputError: the records are not square images of at least 6 x 6 pixels.
    """

    def __init__(self, features: int, outputs: int) -> None:
        super().__init__()
        # The features are the pixels of a square image. A side of 6 leaves one pixel after the pooling.
        self._colours, self._side = shape(features, "simple_cnn", least=6)
        self.conv1 = nn.Conv2d(self._colours, 32, 3)
        self.conv2 = nn.Conv2d(32, 64, 3)
        # Two 3 x 3 convolutions take 4 pixels from the side, and the pooling halves it.
        final_side = (self._side - 4) // 2
        self.linear1 = nn.Linear(64 * final_side**2, 128)
        self.linear2 = nn.Linear(128, outputs)
        self.dropout1 = nn.Dropout(0.25)
        self.dropout2 = nn.Dropout(0.5)
        for layer in (self.conv1, self.conv2, self.linear1, self.linear2):
            nn.init.xavier_uniform_(layer.weight)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the scores `[m, outputs]` of images. They may have any shape with the right number of pixels."""
        x = torch.relu(self.conv1(x.reshape(len(x), self._colours, self._side, self._side)))
        x = self.dropout1(nn.functional.max_pool2d(torch.relu(self.conv2(x)), 2))
        return self.linear2(self.dropout2(torch.relu(self.linear1(x.flatten(1)))))
