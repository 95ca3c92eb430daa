"""Random augmentation of training records in every step: `inputs [m, ...] -> inputs [m, ...]`.

The functions use the global generators of torch, NumPy or Python. fedsim seeds them before, depending on run, node and
step.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from fedsim.errors import InputError
from fedsim.system.generators import seeded

Augment = Callable[[torch.Tensor], torch.Tensor]
PADDING = 4


def crop_and_flip(images: torch.Tensor) -> torch.Tensor:
    """Return randomly shifted and mirrored images `[m, colours, height, width]`.

    Shifts are at most 4 pixels, with zeros as padding, and half of the images are mirrored. This is the usual
    augmentation for CIFAR (He, Zhang, Ren & Sun, CVPR 2016, section 4.2).
    """
    m, _, height, width = images.shape
    padded = torch.nn.functional.pad(images, (PADDING,) * 4)
    # Each result is a window of the padded image, with a random top left corner.
    top, left = torch.randint(2 * PADDING + 1, (2, m), device=images.device)
    mirrored = torch.rand(m, device=images.device) < 0.5
    # For each image, these are the rows and columns of the padded image that it shows.
    rows = top[:, None] + torch.arange(height, device=images.device)  # `[m, height]`
    left_to_right = torch.arange(width, device=images.device).expand(m, -1)
    right_to_left = width - 1 - left_to_right
    columns = left[:, None] + torch.where(mirrored[:, None], right_to_left, left_to_right)  # `[m, width]`
    # Select the rows first, and then the columns. `gather` needs an index in the shape of its result.
    _, colours, _, padded_width = padded.shape
    row_index = rows[:, None, :, None].expand(-1, colours, -1, padded_width)
    column_index = columns[:, None, None, :].expand(-1, colours, height, -1)
    return padded.gather(2, row_index).gather(3, column_index)


def refuse_misfit(augment: Augment, images: torch.Tensor) -> None:
    """Check that an augmentation function returns as many records as it receives.

    Raises:
        InputError: the function fails, or returns something else.
    """
    try:
        with seeded(0):
            result = augment(images)
    except (RuntimeError, IndexError, ValueError, TypeError, AttributeError) as error:
        raise InputError(f"problem.augment: it fails on inputs of the shape {list(images.shape)}: {error}") from None
    if not isinstance(result, torch.Tensor) or len(result) != len(images):
        if isinstance(result, torch.Tensor):
            returned = list(result.shape)
        else:
            returned = type(result).__name__
        raise InputError(
            f"problem.augment: it returns {returned} for inputs of the shape {list(images.shape)}. Return "
            "the same number of records"
        )


AUGMENTS: dict[str, Augment] = {"crop_and_flip": crop_and_flip}
