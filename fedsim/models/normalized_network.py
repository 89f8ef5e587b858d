"""The base class of image models with a choice of BatchNorm or GroupNorm."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import gcd
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import Ge

from fedsim.models.config import BufferMode, NeuralNetwork
from fedsim.models.initialization import InitScheme, WeightsFile

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class NormalizedNetwork(NeuralNetwork):
    """A convolutional network with a normalization layer after each convolution."""

    init: InitScheme | WeightsFile = "module"
    """How the weights are initialized. `module` is PyTorch's default for each layer. `glorot`, `xavier`, `torch`,
    `kaiming`, `kaiming_hidden` and `caffe_xavier` are as for `cnn`. `{file: w.safetensors}` loads a file."""
    norm: Literal["batch", "group"] = "batch"
    """BatchNorm, or GroupNorm, which has no running statistics."""
    groups: Annotated[int, Ge(1)] | None = None
    """With `norm: group`, a layer of c channels has gcd(groups, c) groups. The default is 32 for `resnet18` and
    `vgg11`, 8 for `mobilenet_v2`, and 2 for `resnet20`."""
    buffers: BufferMode = "average"
    """How to treat BatchNorm's statistics. `average` takes the mean over the participants, with the clients' weights in
    the objective. `local` keeps each client's own. `frozen` keeps the initial values, and trains with them. `reset`
    keeps them too, but trains with batch statistics."""

    default_groups: ClassVar[int] = 32
    is_convolutional: ClassVar[bool] = True
    is_custom_module: ClassVar[bool] = True

    @property
    def buffer_mode(self) -> BufferMode:
        """The option `buffers`."""
        return self.buffers

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for an option of the other kind of normalization."""
        if self.norm == "batch" and self.groups is not None:
            yield "groups", "applies only to `norm: group`; set that, or remove this key"
        if self.norm == "group" and self.buffers == "local":
            yield "buffers", "GroupNorm has no buffers to keep local; use `norm: batch`, or remove this key"

    def create_norm(self, channels: int) -> nn.Module:
        """Return a normalization layer."""
        from torch import nn

        if self.norm == "batch":
            return nn.BatchNorm2d(channels)
        return nn.GroupNorm(gcd(self.groups or self.default_groups, channels), channels)
