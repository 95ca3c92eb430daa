"""A small residual network for images without batch norm, so that averages of parameters are models too."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn

from fedsim.errors import InputError
from fedsim.problems.models.images import shape


class Block(nn.Module):
    """`relu(skip(x) + scale conv(relu(conv(x) + b1)) + b2)` with scalar biases and scale.

    The second convolution is 0 at the start, so that the block only passes its input on (Fixup, Zhang, Dauphin & Ma,
    ICLR 2019). If the width or the size changes, the skip connection is a strided mean, padded with channels of 0.
    Here, `depth` is the number of blocks in the whole network.
    """

    def __init__(self, in_channels: int, out_channels: int, stride: int, depth: int) -> None:
        super().__init__()
        self._stride = stride
        self._added_channels = out_channels - in_channels
        self.conv1 = nn.Conv2d(in_channels, out_channels, 3, stride, padding=1, bias=False)
        self.conv2 = nn.Conv2d(out_channels, out_channels, 3, padding=1, bias=False)
        self.bias1 = nn.Parameter(torch.zeros(1))
        self.bias2 = nn.Parameter(torch.zeros(1))
        self.scale = nn.Parameter(torch.ones(1))
        # The first convolution has He's initialisation, reduced for depth. The second starts at 0, as in Fixup.
        fan_out = 3 * 3 * out_channels
        nn.init.normal_(self.conv1.weight, std=(2 / fan_out) ** 0.5 * depth**-0.5)
        nn.init.zeros_(self.conv2.weight)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return `[batch, out_channels, side / stride, side / stride]` for `x [batch, in_channels, side, side]`."""
        skip = x
        if self._stride > 1:
            skip = nn.functional.avg_pool2d(x, self._stride, ceil_mode=True)
        if self._added_channels:
            # Append channels of zeros. The pairs of `pad` are (before, after) for the columns, rows and channels.
            skip = nn.functional.pad(skip, (0, 0, 0, 0, 0, self._added_channels))
        hidden = self.conv2(torch.relu(self.conv1(x) + self.bias1))
        return torch.relu(skip + self.scale * hidden + self.bias2)


def _check_sizes(widths: Sequence[int], depth: int) -> None:
    """Raise an InputError unless the depth and the widths are positive, and the widths do not decrease."""
    if not widths or list(widths) != sorted(widths) or min(widths) < 1 or depth < 1:
        raise InputError(
            f"problem.arguments: got widths {list(widths)} and depth {depth}. Use widths that do "
            "not decrease, and a depth of at least 1"
        )


def _stages(widths: Sequence[int], depth: int) -> nn.Sequential:
    """Return `depth` blocks for each width. Each stage after the first halves the sides of the image."""
    total_blocks = depth * len(widths)
    blocks = []
    in_channels = widths[0]
    for stage, out_channels in enumerate(widths):
        for place in range(depth):
            stride = 2 if stage > 0 and place == 0 else 1
            blocks.append(Block(in_channels, out_channels, stride, depth=total_blocks))
            in_channels = out_channels
    return nn.Sequential(*blocks)


class ResidualCNN(nn.Module):
    """A 3 x 3 convolution, stages of residual blocks, a mean over the pixels, and a linear layer.

    From one stage to the next, the images have half the side. With the widths 16, 32 and 64, a depth of 3, and coloured
    images of 32 x 32 pixels, the network has about the size of FixupResNet20 (0.27 million parameters). The default is
    smaller. The initial variance of the weights preserves the scale of signals. The linear layer is 0 at the start.

    Args:
        features: number of pixels of an image, times the number of colours.
        outputs: number of classes.
        widths: number of channels in each stage.
        depth: number of blocks in each stage.

    Raises:
        InputError: the records are not square images of at least 8 x 8 pixels, or the widths decrease.
    """

    def __init__(self, features: int, outputs: int, widths: Sequence[int] = (8, 16), depth: int = 1) -> None:
        super().__init__()
        _check_sizes(widths, depth)
        self._colours, self._side = shape(features, "residual_cnn", least=8)
        self.conv = nn.Conv2d(self._colours, widths[0], kernel_size=3, padding=1)
        fan_in = 3 * 3 * self._colours
        nn.init.normal_(self.conv.weight, std=(2 / fan_in) ** 0.5)  # He's initialisation
        nn.init.zeros_(self.conv.bias)  # pyright: ignore[reportArgumentType]
        self.blocks = _stages(widths, depth)
        self.linear = nn.Linear(widths[-1], outputs)
        nn.init.zeros_(self.linear.weight)
        nn.init.zeros_(self.linear.bias)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the scores `[m, outputs]` of images `[m, pixels]`."""
        x = torch.relu(self.conv(x.reshape(len(x), self._colours, self._side, self._side)))
        return self.linear(self.blocks(x).mean(dim=(2, 3)))
