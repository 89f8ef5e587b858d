"""A plain convolutional network. With its default widths it is the CIFAR model of the FedAU paper."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import Ge, MinLen

from fedsim.models.config import LayerWidth, NeuralNetwork
from fedsim.models.image_shape import require_image_shape

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class Cnn(NeuralNetwork):
    """A CNN: convolutions with ReLU and 2x2 pooling, then dense layers. The default is the FedAU paper's CIFAR model.

    Wang and Ji, "A lightweight method for tackling unknown participation statistics in federated averaging", ICLR
    2024. `channels: [32, 64], kernel: 5, dense: [512]` is the model of McMahan et al. 2017.
    """

    name: Literal["cnn"] = "cnn"
    channels: Annotated[tuple[LayerWidth, ...], MinLen(1)] = (32, 32)
    """The number of filters in each convolution. Each is followed by ReLU and 2x2 max pooling."""
    kernel: Annotated[int, Ge(1)] = 3
    """The height and width of the convolution kernels, which must be odd. Borders are padded, so only pooling shrinks
    the image."""
    dense: tuple[LayerWidth, ...] = (256, 64)
    """The number of units in each dense layer before the output layer."""
    is_convolutional: ClassVar[bool] = True

    @property
    def min_image_side(self) -> int:
        """The smallest image height and width that the model accepts. Each pooling layer halves the image."""
        return 1 << len(self.channels)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for each invalid CNN option, such as an even kernel size."""
        if self.kernel % 2 == 0:
            yield "kernel", f"the convolution kernel size must be odd, got {self.kernel}"

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build the network, which maps images (batch, channels, height, width) to logits (batch, classes).

        The padded convolutions keep the image size, and each pooling layer halves it. With k pooling layers, the images
        must therefore be at least 2^k pixels high and wide.
        """
        from fedsim.models.modules.small_networks import CnnModule

        channels = self.channels
        image_channels, height, width = require_image_shape(self.name, input_shape, self.min_image_side)
        features = channels[-1] * (height >> len(channels)) * (width >> len(channels))
        return CnnModule([image_channels, *channels], self.kernel, [features, *self.dense, num_outputs])
