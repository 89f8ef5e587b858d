"""ResNet-18 with group normalization."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import Ge

from fedsim.models.config import NeuralNetwork
from fedsim.models.image_shape import require_image_shape

if TYPE_CHECKING:
    from torch import Tensor, nn


@dataclass(frozen=True, kw_only=True)
class ResNet18(NeuralNetwork):
    """ResNet-18 for small images, with GroupNorm instead of BatchNorm (He et al. 2016; Hsieh et al. 2020).

    He et al., "Deep residual learning for image recognition", CVPR 2016. Hsieh et al., "The non-IID data quagmire of
    decentralized machine learning", ICML 2020, show that BatchNorm loses accuracy on non-IID clients. GroupNorm has no
    running statistics, so this model has no buffers.
    """

    name: Literal["resnet18-gn"] = "resnet18-gn"
    groups: Annotated[int, Ge(1)] = 32
    """The number of groups in each normalization layer; must divide 64."""
    is_convolutional: ClassVar[bool] = True

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if ResNet-18's number of GroupNorm groups does not divide 64."""
        if 64 % self.groups:
            yield (
                "groups",
                f"the number of GroupNorm groups must divide 64 (1, 2, 4, 8, 16, 32 or 64), got {self.groups}",
            )

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build the network, which maps images (batch, channels, height, width) to logits (batch, classes).

        As is usual for CIFAR, a 3x3 convolution without pooling comes before the four residual stages.
        """
        from torch import nn

        groups = self.groups
        channels, _, _ = require_image_shape(self.name, input_shape, self.min_image_side)

        class Block(nn.Module):
            # Two 3x3 convolutions and a shortcut. The stride divides the height and the width.
            def __init__(self, in_channels: int, out_channels: int, stride: int) -> None:
                super().__init__()
                self.conv1 = nn.Conv2d(in_channels, out_channels, 3, stride, padding=1, bias=False)
                self.norm1 = nn.GroupNorm(groups, out_channels)
                self.conv2 = nn.Conv2d(out_channels, out_channels, 3, padding=1, bias=False)
                self.norm2 = nn.GroupNorm(groups, out_channels)
                self.shortcut: nn.Module = nn.Identity()
                if stride != 1 or in_channels != out_channels:
                    self.shortcut = nn.Sequential(
                        nn.Conv2d(in_channels, out_channels, 1, stride, bias=False), nn.GroupNorm(groups, out_channels)
                    )

            def forward(self, x: Tensor) -> Tensor:
                h = self.norm1(self.conv1(x)).relu()
                h = self.norm2(self.conv2(h))
                out: Tensor = (h + self.shortcut(x)).relu()
                return out

        class ResNetModule(nn.Module):
            def __init__(self) -> None:
                super().__init__()
                self.stem = nn.Conv2d(channels, 64, 3, padding=1, bias=False)
                self.norm = nn.GroupNorm(groups, 64)
                # There are eight blocks. A block that widens the channels also halves the image.
                widths = [64, 64, 64, 128, 128, 256, 256, 512, 512]
                self.blocks = nn.Sequential(*(Block(a, b, 1 if a == b else 2) for a, b in pairwise(widths)))
                self.output = nn.Linear(512, num_outputs)

            def forward(self, x: Tensor) -> Tensor:
                h = self.blocks(self.norm(self.stem(x)).relu())
                # Use a mean, because adaptive pooling has no deterministic backward pass on a GPU.
                logits: Tensor = self.output(h.mean(dim=(2, 3)))
                return logits

        return ResNetModule()
