"""The residual network of CIFAR-10 with batch norm."""

from __future__ import annotations

import torch
from torch import nn

from fedsim.api.ranges import Count
from fedsim.problems.models.images import shape


class Block(nn.Module):
    """`relu(skip(x) + bn(conv(relu(bn(conv(x))))))`.

    If the width increases, the skip connection takes every second pixel, and pads with channels of 0.
    """

    def __init__(self, in_channels: int, out_channels: int, stride: int) -> None:
        super().__init__()
        self._stride = stride
        self._added_channels = out_channels - in_channels
        self.conv1 = nn.Conv2d(in_channels, out_channels, 3, stride, padding=1, bias=False)
        self.bn1 = nn.BatchNorm2d(out_channels)
        self.conv2 = nn.Conv2d(out_channels, out_channels, 3, padding=1, bias=False)
        self.bn2 = nn.BatchNorm2d(out_channels)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return `[batch, out_channels, side / stride, side / stride]` for `x [batch, in_channels, side, side]`."""
        subsampled = x[:, :, :: self._stride, :: self._stride]
        # Append channels of zeros. The pairs of `pad` are (before, after) for the columns, rows and channels.
        skip = nn.functional.pad(subsampled, (0, 0, 0, 0, 0, self._added_channels))
        return torch.relu(skip + self.bn2(self.conv2(torch.relu(self.bn1(self.conv1(x))))))


class ResNet(nn.Module):
    """A convolution, three stages of residual blocks, a mean over the pixels, and a linear layer.

    With the default arguments, this is ResNet-20 (He, Zhang, Ren & Sun, CVPR 2016, section 4.2, shortcuts without
    parameters). It has 269,722 parameters for CIFAR-10. The initial weights are torch's default.

    Args:
        features: number of pixels of an image, times the number of colours.
        outputs: number of classes.
        depth: number of blocks in each stage.
        width: number of channels in the first stage. The second stage has twice, and the third four times this number.

    Raises:
        InputError: the records are not square images of at least 8 x 8 pixels.
    """

    def __init__(self, features: int, outputs: int, depth: Count = 3, width: Count = 16) -> None:
        super().__init__()
        self._colours, self._side = shape(features, "resnet", least=8)
        self.conv = nn.Conv2d(self._colours, width, 3, padding=1, bias=False)
        self.bn = nn.BatchNorm2d(width)
        blocks = []
        in_channels = width
        # Each stage after the first doubles the width, and its first block halves the sides of the image.
        for stage in range(3):
            out_channels = width * 2**stage
            for place in range(depth):
                stride = 2 if stage > 0 and place == 0 else 1
                blocks.append(Block(in_channels, out_channels, stride))
                in_channels = out_channels
        self.blocks = nn.Sequential(*blocks)
        self.linear = nn.Linear(4 * width, outputs)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the scores `[m, outputs]` of images. They may have any shape with the right number of pixels."""
        x = torch.relu(self.bn(self.conv(x.reshape(len(x), self._colours, self._side, self._side))))
        return self.linear(self.blocks(x).mean(dim=(2, 3)))
