"""Check that examples have a shape that a convolutional model accepts."""

from __future__ import annotations

from fedsim.core import ScenarioError


def require_image_shape(model: str, input_shape: tuple[int, ...], smallest: int) -> tuple[int, int, int]:
    """Check that examples are images of at least `smallest` pixels per side, and return (channels, height, width).

    Raises
    ------
    ScenarioError : the examples are not images with channels first, or are too small.
    """
    if len(input_shape) != 3:
        raise ScenarioError(
            f"model.name: {model} needs images (channels, height, width), got examples of shape {input_shape}; "
            "linear and mlp accept any shape"
        )
    channels, height, width = input_shape
    if width in (1, 3, 4) and min(channels, height) > 4:
        raise ScenarioError(
            f"data: examples of shape {input_shape} look like images with channels last; "
            f"transpose them to ({width}, {channels}, {height})"
        )
    if min(height, width) < smallest:
        raise ScenarioError(
            f"model.name: {model} needs images of at least {smallest}x{smallest}, the data has {height}x{width}; "
            "use linear, mlp, or cnn with fewer entries in `channels`"
        )
    return channels, height, width
