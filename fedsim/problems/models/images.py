"""Shape of the images for convolutional models: square, with one or three colours, and pixels row by row."""

from __future__ import annotations

from math import isqrt, prod

from fedsim.errors import InputError

MODELS = ("lenet5", "residual_cnn", "resnet", "simple_cnn")


def shape(features: int, model: str, least: int) -> tuple[int, int]:
    """Return (colours, side) of square images with this many pixels.

    Raises:
        InputError: no square image has this number of pixels, or its side is shorter than `least`.
    """
    for colours in (1, 3):
        side = isqrt(features // colours)
        if colours * side * side == features:
            if side < least:
                raise InputError(
                    f"problem.model: {model} needs images of at least {least} x {least} pixels, and "
                    f"these have {side} x {side}"
                )
            return colours, side
    raise InputError(
        f"problem.model: {model} needs square images, and {features} features are neither side^2 nor 3 side^2"
        " (leave data.bias out)"
    )


def refuse_other_layout(record: tuple[int, ...], model: str) -> None:
    """Raise an InputError if reading records of the shape `record` as square images would mix up their pixels.

    The shape must be `[colours, side, side]`, or this with neighbouring axes merged, which keeps the order of pixels.
    """
    axes = [length for length in record if length != 1]
    if len(axes) < 2:  # A flat record does not show its layout.
        return
    colours, side = shape(features=prod(axes), model=model, least=1)
    unmerged = [side, side] if colours == 1 else [colours, side, side]
    pixels_merged = [colours, side * side]
    colours_and_rows_merged = [colours * side, side]
    if axes not in (unmerged, pixels_merged, colours_and_rows_merged):
        raise InputError(
            f"problem.model: {model} needs square images [colours, side, side] with 1 or 3 colours, and these have "
            f"the shape {list(record)}. If the colours come last, use images.transpose(0, 3, 1, 2) of NumPy"
        )
