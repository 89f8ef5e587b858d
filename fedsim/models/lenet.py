"""The model `lenet`: the convolutional network LeNet-5."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.models.config import NeuralNetwork
from fedsim.models.image_shape import require_image_shape

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class LeNet(NeuralNetwork):
    """LeNet-5 with ReLU and max pooling (LeCun et al. 1998), for images of at least 12x12.

    LeCun, Bottou, Bengio and Haffner, "Gradient-based learning applied to document recognition", 1998, fig. 2:
    convolutions of 6 and 16 filters (5x5), dense layers of 120 and 84. The first convolution is padded by 2, so 28x28
    images give the paper's 400 features.
    """

    name: Literal["lenet"] = "lenet"
    padded: bool = True
    """Whether the first convolution is padded. Without padding, as in NIID-Bench, 28x28 images give 256 features and
    the smallest image is 16x16."""
    is_convolutional: ClassVar[bool] = True

    @property
    def min_image_side(self) -> int:
        """The smallest image height and width that is large enough for two 5x5 convolutions and two poolings."""
        return 12 if self.padded else 16

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build the network, which maps images (batch, channels, height, width) to logits (batch, classes)."""
        from fedsim.models.modules.small_networks import LeNetModule

        channels, height, width = require_image_shape(self.name, input_shape, self.min_image_side)
        padding = 2 if self.padded else 0
        # With padding, a side of 28 becomes 14, 10 and then 5.
        rows, columns = (((side + 2 * padding - 4) // 2 - 4) // 2 for side in (height, width))
        return LeNetModule(channels, padding, 16 * rows * columns, num_outputs)
